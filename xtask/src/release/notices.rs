//! The foreign code in a binary: its software bill of materials (SBOM), and the texts of its licenses.
//!
//! Cargo.lock also has the crates of tests and of other systems, so `cargo tree` selects those of one binary. The C library, Rust's
//! standard library and the scripts of the web pages are no crates, and are added here.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::VERSION;
use super::bundle::Architecture;
use crate::run::{cargo, program, read, root, tool, write};

/// The console and the lab's page contain these libraries from npm.
const VENDOR: &str = "crates/frontend/server/console/vendor";
const SCRIPTS: [(&str, &str); 2] = [("preact", "MIT"), ("htm", "Apache-2.0")];
const C_LIBRARY: &str = "glibc";
/// How the names of the files with terms begin.
const LICENSE_FILES: [&str; 5] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE"];

/// A piece of software by others.
struct Component {
    name: String,
    version: String,
    /// An expression of SPDX.
    license: String,
    /// The package URL, with which scanners look up vulnerabilities.
    purl: String,
    files: Vec<PathBuf>,
}

/// The components of one binary.
pub(crate) struct Notices {
    program: &'static str,
    components: Vec<Component>,
}

impl Notices {
    pub(super) fn of_binary(name: &'static str, architecture: Architecture) -> Result<Self> {
        let mut notices = Self::of(name, architecture.target)?;
        notices.components.push(c_library(architecture)?);
        Ok(notices)
    }

    /// The components of a package for a target without a C library, such as WebAssembly.
    pub(crate) fn of(name: &'static str, target: &str) -> Result<Self> {
        let mut components = crates(name, target)?;
        components.push(standard_library()?);
        let origins = read(format!("{VENDOR}/README.md"))?;
        for (name, license) in SCRIPTS {
            let version = version_after(&origins, name)
                .with_context(|| format!("{VENDOR}/README.md has no version of {name}"))?;
            components.push(Component {
                name: name.to_owned(),
                version: version.to_owned(),
                license: license.to_owned(),
                purl: format!("pkg:npm/{name}@{version}"),
                files: vec![root().join(format!("{VENDOR}/LICENSE-{name}"))],
            });
        }
        Ok(Self { program: name, components })
    }

    /// Lists all components, and then each distinct text with the components that have it.
    ///
    /// # Errors
    /// If a component has no text, and does not offer the terms of our own `LICENSE`.
    pub(crate) fn licenses(&self) -> Result<String> {
        let mut page = format!(
            "{} {VERSION} contains the following software. Their terms follow the list. If a component has no text\n\
             there, we use it under the Apache License 2.0, which is in the file LICENSE.\n\n",
            self.program
        );
        if self.components.iter().any(|component| component.name == C_LIBRARY) {
            page += "The GNU C Library is linked statically. To link with another version of it, build the program from its source.\n\n";
        }
        let mut texts = BTreeMap::<String, BTreeSet<String>>::new();
        for Component { name, version, license, files, .. } in &self.components {
            let offers_ours = license.contains("Apache-2.0") && !license.contains(" AND ");
            ensure!(
                !files.is_empty() || offers_ours,
                "{name} {version} has no file with its license, {license}"
            );
            writeln!(page, "  {name} {version}: {license}")?;
            for file in files {
                let bytes = std::fs::read(file).with_context(|| file.display().to_string())?;
                let text = String::from_utf8_lossy(&bytes).trim().to_owned();
                texts.entry(text).or_default().insert(format!("{name} {version}"));
            }
        }
        for (text, users) in texts {
            let line = "=".repeat(80);
            writeln!(page, "\n{line}\n{}\n{line}\n\n{text}", Vec::from_iter(users).join("\n"))?;
        }
        Ok(page)
    }

    /// Writes the SBOM in the format CycloneDX. Syft must find all components in it.
    pub(super) fn write_sbom(&self, file: &Path) -> Result<()> {
        let component = |Component { name, version, license, purl, .. }: &Component| {
            json!({
                "type": "library", "bom-ref": purl, "name": name, "version": version, "purl": purl,
                "licenses": [{ "expression": license }],
            })
        };
        let own = json!({
            "type": "application", "name": self.program, "version": VERSION,
            "licenses": [{ "expression": "Apache-2.0" }],
        });
        let sbom = json!({
            "bomFormat": "CycloneDX", "specVersion": "1.6", "version": 1, "metadata": { "component": own },
            "components": self.components.iter().map(component).collect::<Vec<_>>(),
        });
        write(file, serde_json::to_string_pretty(&sbom)?)?;
        let syft = program(&tool("syft", "release")?, &["convert", "--quiet", "--output=purls"]);
        let found =
            syft.arg(file).env("SYFT_CHECK_FOR_APP_UPDATE", "false").output()?.lines().count();
        let count = self.components.len();
        ensure!(
            found == count,
            "Syft finds {found} of the {count} components in {}",
            file.display()
        );
        Ok(())
    }
}

/// The crates of other authors that are linked into a binary.
fn crates(name: &str, target: &str) -> Result<Vec<Component>> {
    let tree =
        ["tree", "--locked", "--edges=normal,no-proc-macro", "--prefix=none", "--color=never"];
    let tree = cargo(&[&tree[..], &["--package", name, "--target", target]].concat()).output()?;
    let linked: BTreeSet<&str> = tree.lines().map(|line| line.trim_end_matches(" (*)")).collect();
    let metadata = ["metadata", "--locked", "--format-version=1", "--filter-platform", target];
    let metadata: Value = serde_json::from_str(&cargo(&metadata).output()?)?;
    let packages = metadata["packages"].as_array().context("cargo metadata: no packages")?;
    let mut found = Vec::new();
    for package in packages {
        let text = |key: &str| {
            package[key].as_str().with_context(|| format!("{}: no {key}", package["id"]))
        };
        let name = text("name")?;
        let version = text("version")?;
        // The line of one of our own crates ends with its path, so it differs.
        if linked.contains(format!("{name} v{version}").as_str()) {
            found.push(Component {
                name: name.to_owned(),
                version: version.to_owned(),
                // Old crates separate the choices with a slash.
                license: text("license")?.replace(" / ", "/").replace('/', " OR "),
                purl: format!("pkg:cargo/{name}@{}", version.replace('+', "%2B")),
                files: terms_of(package, packages)?,
            });
        }
    }
    let expected = linked.iter().filter(|line| !line.ends_with(')')).count();
    ensure!(found.len() == expected, "cargo metadata has {} of {expected} crates", found.len());
    Ok(found)
}

/// The files with the terms of a crate. If it has none, they are those of a crate with the same repository and license.
fn terms_of(package: &Value, all: &[Value]) -> Result<Vec<PathBuf>> {
    let is_sibling = |other: &&Value| {
        ["repository", "license"]
            .iter()
            .all(|key| package[key].is_string() && package[key] == other[key])
    };
    for candidate in std::iter::once(package).chain(all.iter().filter(is_sibling)) {
        let manifest = candidate["manifest_path"].as_str().context("a crate has no manifest")?;
        let files = license_files(&Path::new(manifest).with_file_name(""))?;
        if !files.is_empty() {
            return Ok(files);
        }
    }
    Ok(Vec::new())
}

/// Searches all subdirectories, too, because a crate may contain a library in C.
fn license_files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).with_context(|| directory.display().to_string())? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_uppercase();
        if entry.file_type()?.is_dir() {
            found.extend(license_files(&entry.path())?);
        } else if LICENSE_FILES.iter().any(|start| name.starts_with(start))
            && !name.ends_with(".RS")
        {
            found.push(entry.path());
        }
    }
    Ok(found)
}

fn c_library(architecture: Architecture) -> Result<Component> {
    let package = format!("libc6-dev:{}", architecture.name);
    let version =
        program("dpkg-query", &["--show", "--showformat=${Version}", &package]).output()?;
    let escaped = version.replace('+', "%2B");
    Ok(Component {
        name: C_LIBRARY.to_owned(),
        license: "LGPL-2.1-or-later".to_owned(),
        purl: format!(
            "pkg:deb/debian/libc6-dev@{escaped}?arch={}&upstream=glibc",
            architecture.name
        ),
        version,
        files: vec![
            "/usr/share/doc/libc6-dev/copyright".into(),
            "/usr/share/common-licenses/LGPL-2.1".into(),
        ],
    })
}

fn standard_library() -> Result<Component> {
    let line = program("rustc", &["--version"]).output()?;
    let version = version_after(&line, "rustc").context("rustc prints no version")?;
    Ok(Component {
        name: "rust-std".to_owned(),
        version: version.to_owned(),
        license: "MIT OR Apache-2.0".to_owned(),
        purl: format!("pkg:github/rust-lang/rust@{version}"),
        files: Vec::new(),
    })
}

/// The first word that looks like `1.2.3`, in the first line that has this name and such a word.
fn version_after<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| {
        let words = line[line.to_ascii_lowercase().find(name)?..]
            .split(|c: char| !c.is_ascii_digit() && c != '.');
        words.into_iter().find(|word| word.split('.').filter(|part| !part.is_empty()).count() == 3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notices(license: &str, files: &[&str]) -> Notices {
        let component = |name: &str| Component {
            name: name.to_owned(),
            version: "1.0.0".to_owned(),
            license: license.to_owned(),
            purl: String::new(),
            files: files.iter().map(|file| root().join(file)).collect(),
        };
        Notices { program: "quorate", components: vec![component("one"), component("two")] }
    }

    #[test]
    fn equal_texts_appear_once() {
        let page = notices("MIT", &["LICENSE", "lib/raft/LICENSE"]).licenses().unwrap();
        assert_eq!(page.matches("END OF TERMS AND CONDITIONS").count(), 1);
        assert!(page.contains("=\none 1.0.0\ntwo 1.0.0\n="), "{page}");
    }

    #[test]
    fn a_crate_without_a_text_has_that_of_its_repository() {
        let package = |directory: &str, repository: Option<&str>, license: &str| {
            let manifest = root().join(directory).join("Cargo.toml");
            json!({ "manifest_path": manifest, "repository": repository, "license": license })
        };
        let all = [package("lib/raft", Some("a"), "MIT"), package("lib/net", None, "MIT")];
        let terms =
            |repository, license| terms_of(&package("xtask", repository, license), &all).unwrap();
        assert_eq!(terms(Some("a"), "MIT"), [root().join("lib/raft/LICENSE")]);
        assert!(terms(Some("a"), "ISC").is_empty());
        assert!(terms(Some("b"), "MIT").is_empty());
        assert!(terms(None, "MIT").is_empty());
    }

    #[test]
    fn a_component_without_a_text_must_offer_our_license() {
        assert!(notices("MIT OR Apache-2.0", &[]).licenses().is_ok());
        assert!(notices("MIT", &[]).licenses().is_err());
        assert!(notices("Apache-2.0 AND ISC", &[]).licenses().is_err());
    }

    #[test]
    fn each_vendored_script_is_listed_with_its_version() {
        let origins = read(format!("{VENDOR}/README.md")).unwrap();
        assert!(SCRIPTS.iter().all(|(name, _)| version_after(&origins, name).is_some()));
        assert_eq!(license_files(&root().join(VENDOR)).unwrap().len(), SCRIPTS.len());
        assert_eq!(version_after("rustc 1.95.0 (598 2026-04-14)", "rustc"), Some("1.95.0"));
    }
}
