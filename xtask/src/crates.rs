//! Dependency directions: each crate may depend on the crates that ARCHITECTURE.md allows, and on no others.
//!
//! The tables in ARCHITECTURE.md are the rule. Their first column names a crate by its directory, the last one lists
//! what it may depend on. The check fails if a manifest has another dependency, if a crate has no row, and if a row has
//! no crate. A row may only list crates of its own [layer](LAYERS) and of lower ones.
//!
//! Only listed crates may use tokio or tonic. The core may not depend on tokio, and `api` not on a library for HTTP or gRPC,
//! not even through other crates.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail};

use crate::metadata::{Package, workspace};
use crate::run::{cargo, root};

/// The folders of crates, each with the other folders that it may use.
const LAYERS: &[(&str, &[&str])] = &[
    ("lib", &[]),
    (CORE, &["lib"]),
    ("crates/runtime", &[CORE, "lib"]),
    ("crates/frontend", &["crates/runtime", CORE, "lib"]),
    ("crates/app", &["crates/frontend", "crates/runtime", CORE, "lib"]),
    ("lab", &["lib"]),
];
const CORE: &str = "crates/core";
/// The folders whose crates may use all layers. `xtask` is in the root.
const ABOVE_ALL: &[&str] = &["testing", ""];
/// The only dependencies that point up.
const UPWARD: &[(&str, &str)] = &[
    // `features` has no code, and only `cargo quick` enables it (`docs/design/tools.md#builds`).
    ("cli", "features"),
    // This crate has only tests, so the lab's binary does not depend on it.
    ("page-tests", "browser"),
];

/// Crates that may use an async runtime.
const TOKIO: &[&str] = &[
    "net",
    "raft-driver",
    "node",
    "backup-store",
    "etcd-snapshot",
    "api",
    "admin",
    "consul",
    "server",
    "daemon",
    "page",
    "terminal",
    "client",
    "bench",
    "cli",
    "launch",
    "e2e",
    "measure",
    "features",
];
/// Crates that may use gRPC.
const TONIC: &[&str] = &["server", "client", "bench", "cli", "e2e"];
/// The families of packages that implement HTTP or gRPC.
const PROTOCOLS: &[&str] = &["http", "hyper", "h2", "tonic", "quorate-http2"];
/// The crate that compiles known mistakes into others, for their tests.
const FOR_ALL: &str = "broken";

/// Allowed dependencies by crate.
type Allowed<'a> = BTreeMap<&'a str, Vec<&'a str>>;

/// Compares all manifests with the tables of ARCHITECTURE.md.
pub(crate) fn check() -> Result<()> {
    let page =
        std::fs::read_to_string(root().join("ARCHITECTURE.md")).context("ARCHITECTURE.md")?;
    let packages = workspace()?;
    let allowed = allowed(&page);
    let mut faults = faults(&allowed, &packages);
    faults.extend(faults_of_layers(&allowed, &packages));
    for name in indirect_dependencies("api", &packages, PROTOCOLS)? {
        faults.push(format!("api may not depend on {name}, not even indirectly"));
    }
    for package in packages.iter().filter(|package| package.folder() == CORE) {
        for name in indirect_dependencies(&package.directory, &packages, &["tokio"])? {
            faults.push(format!("{} may not depend on {name}, not even indirectly", package.path));
        }
    }
    if !faults.is_empty() {
        bail!("{}", faults.join("\n"));
    }
    println!("{} crates, every dependency is allowed by ARCHITECTURE.md", packages.len());
    Ok(())
}

/// Reads the rows that begin with a crate's name in backticks: `| `raft` | purpose | dependencies |`. Rows with a file in
/// the second column describe functions.
fn allowed(page: &str) -> Allowed<'_> {
    page.lines().filter_map(row).collect()
}

fn row(line: &str) -> Option<(&str, Vec<&str>)> {
    let cells: Vec<&str> =
        line.strip_prefix('|')?.strip_suffix('|')?.split('|').map(str::trim).collect();
    let [name, purpose, dependencies] = cells[..] else { return None };
    if purpose.starts_with('`') {
        return None;
    }
    let name = name.strip_prefix('`')?.strip_suffix('`')?;
    Some((name, dependencies.split_whitespace().filter(|&word| word != "-").collect()))
}

fn faults(allowed: &Allowed<'_>, packages: &[Package]) -> Vec<String> {
    let mut faults = Vec::new();
    for package in packages {
        let name = package.directory.as_str();
        let Some(on) = allowed.get(name) else {
            faults.push(format!("{name} has no row in ARCHITECTURE.md"));
            continue;
        };
        for dependency in &package.dependencies {
            if let Some(target) = dependency.directory.as_deref()
                && target != name
                && target != FOR_ALL
                && !on.contains(&target)
            {
                faults.push(format!("ARCHITECTURE.md does not allow {name} to depend on {target}"));
            }
            for (runtime, users) in [("tokio", TOKIO), ("tonic", TONIC)] {
                if is_family(&dependency.package, runtime) && !users.contains(&name) {
                    faults.push(format!("{name} may not depend on {}", dependency.package));
                }
            }
        }
    }
    let exists = |name: &str| packages.iter().any(|package| package.directory == name);
    let gone = allowed.keys().filter(|name| !exists(name));
    faults.extend(
        gone.map(|name| format!("ARCHITECTURE.md has a row for {name}, which does not exist")),
    );
    faults
}

/// Finds the crates outside of all layers, and the rows that allow a dependency on a higher layer.
fn faults_of_layers(allowed: &Allowed<'_>, packages: &[Package]) -> Vec<String> {
    let mut faults = Vec::new();
    for package in packages.iter().filter(|package| !ABOVE_ALL.contains(&package.folder())) {
        let Some((own, lower)) = LAYERS.iter().find(|(layer, _)| *layer == package.folder()) else {
            faults.push(format!("{} is in no layer", package.path));
            continue;
        };
        if package.published.is_some() != (*own == "lib") {
            faults.push(format!("{}: exactly the crates in lib are published", package.path));
        }
        let name = package.directory.as_str();
        let Some(listed) = allowed.get(name) else { continue };
        for target in packages.iter().filter(|target| listed.contains(&target.directory.as_str())) {
            let points_down = target.folder() == *own || lower.contains(&target.folder());
            if !points_down && !UPWARD.contains(&(name, target.directory.as_str())) {
                faults.push(format!(
                    "{} may not depend on {}: wrong layer",
                    package.path, target.path
                ));
            }
        }
    }
    faults
}

/// The packages of these `families` among the direct and indirect dependencies of a crate, without those of its tests.
fn indirect_dependencies(
    directory: &str,
    packages: &[Package],
    families: &[&str],
) -> Result<BTreeSet<String>> {
    let package = packages.iter().find(|package| package.directory == directory);
    let package = package.with_context(|| format!("there is no crate {directory}"))?;
    let manifest = format!("{}/Cargo.toml", package.path);
    let options = ["--edges=normal,build", "--all-features", "--prefix=none", "--locked"];
    let tree = cargo(&[&["tree", "--manifest-path", &manifest], &options[..]].concat());
    let tree = tree.output()?;
    let names = tree.lines().filter_map(|line| line.split_whitespace().next());
    let is_wanted = |name: &&str| families.iter().any(|family| is_family(name, family));
    Ok(names.filter(is_wanted).map(str::to_owned).collect())
}

/// `tokio`, `tokio-stream` and so on are the family of `tokio`.
fn is_family(package: &str, runtime: &str) -> bool {
    package == runtime || package.strip_prefix(runtime).is_some_and(|rest| rest.starts_with('-'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::Dependency;

    const PAGE: &str = "\
| crate | purpose | may depend on |
|---|---|---|
| `raft` | consensus | - |
| `node` | a member | raft |
";

    fn faults_with(name: &str, package: &str, directory: Option<&str>) -> Vec<String> {
        let dependency =
            Dependency { package: package.to_owned(), directory: directory.map(str::to_owned) };
        let package = |name: &str| Package {
            path: String::new(),
            published: None,
            directory: name.to_owned(),
            dependencies: Vec::new(),
        };
        let mut packages = vec![package("raft"), package("node")];
        packages.retain(|package| package.directory != name);
        packages.push(Package { dependencies: vec![dependency], ..package(name) });
        faults(&allowed(PAGE), &packages)
    }

    #[test]
    fn only_listed_dependencies_are_allowed() {
        assert!(faults_with("node", "quorate-raft", Some("raft")).is_empty());
        assert!(faults_with("raft", "quorate-broken", Some("broken")).is_empty());
        assert_eq!(faults_with("raft", "quorate-node", Some("node")).len(), 1);
    }

    #[test]
    fn rows_may_only_point_down() {
        let faults = |raft: &str, node: &str| {
            let package = |folder: &str, name: &str| Package {
                path: format!("{folder}/{name}"),
                published: (folder == "lib").then(String::new),
                directory: name.to_owned(),
                dependencies: Vec::new(),
            };
            faults_of_layers(&allowed(PAGE), &[package(raft, "raft"), package(node, "node")]).len()
        };
        assert_eq!(faults("lib", "crates/runtime"), 0);
        assert_eq!(faults(CORE, CORE), 0);
        assert_eq!(faults("crates/app", "testing"), 0);
        assert_eq!(faults("crates/frontend", "crates/runtime"), 1);
        assert_eq!(faults(CORE, "lab"), 1);
        assert_eq!(faults("lib", "crates"), 1);
    }

    #[test]
    fn crates_and_rows_belong_together() {
        assert_eq!(faults_with("common", "bytes", None), ["common has no row in ARCHITECTURE.md"]);
        let only_raft = [Package {
            path: String::new(),
            published: None,
            directory: "raft".to_owned(),
            dependencies: Vec::new(),
        }];
        assert_eq!(faults(&allowed(PAGE), &only_raft).len(), 1);
    }

    #[test]
    fn indirect_dependencies_on_protocols_are_found() {
        // `server` uses `http-body` only through other packages.
        let found = indirect_dependencies("server", &workspace().unwrap(), PROTOCOLS).unwrap();
        for name in ["http", "http-body", "hyper", "quorate-http2"] {
            assert!(found.contains(name), "{name}");
        }
    }

    #[test]
    fn runtimes_belong_to_the_upper_layers() {
        assert_eq!(faults_with("raft", "tokio", None).len(), 1);
        assert_eq!(faults_with("raft", "tokio-stream", None).len(), 1);
        assert_eq!(faults_with("node", "tonic", None).len(), 1);
        assert!(faults_with("node", "tokio", None).is_empty());
        assert!(faults_with("raft", "tokioish", None).is_empty());
    }
}
