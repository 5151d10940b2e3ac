//! What `cargo metadata` says of the workspace, reduced to what the checks need.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::run::cargo;

/// A package of the workspace and its direct dependencies.
pub(crate) struct Package {
    /// The name of its directory.
    pub(crate) directory: String,
    /// The path of its directory in the workspace: `lib/raft`.
    pub(crate) path: String,
    /// Its name, if it may be published.
    pub(crate) published: Option<String>,
    pub(crate) dependencies: Vec<Dependency>,
}

impl Package {
    /// The folder that contains its directory: `crates/core`.
    pub(crate) fn folder(&self) -> &str {
        self.path.rsplit_once('/').map_or("", |(folder, _)| folder)
    }
}

/// One `[dependencies]`, `[dev-dependencies]` or `[build-dependencies]` entry.
pub(crate) struct Dependency {
    pub(crate) package: String,
    /// The name of its directory, if it belongs to this workspace.
    pub(crate) directory: Option<String>,
}

fn text(value: &Value, key: &str) -> Result<String> {
    value[key].as_str().map(str::to_owned).with_context(|| format!("cargo metadata: no {key}"))
}

fn array<'a>(value: &'a Value, key: &str) -> Result<&'a Vec<Value>> {
    value[key].as_array().with_context(|| format!("cargo metadata: no {key}"))
}

/// The name of the directory of a manifest or of a `path` dependency.
fn directory_of(path: &str) -> String {
    let directory = path.strip_suffix("/Cargo.toml").unwrap_or(path);
    directory.rsplit('/').next().unwrap_or(directory).to_owned()
}

/// The workspace's own packages.
pub(crate) fn workspace() -> Result<Vec<Package>> {
    let json = cargo(&["metadata", "--no-deps", "--format-version", "1", "--locked"]).output()?;
    let metadata: Value = serde_json::from_str(&json)?;
    let root = text(&metadata, "workspace_root")?;
    let mut packages = Vec::new();
    for package in array(&metadata, "packages")? {
        let mut dependencies = Vec::new();
        for dependency in array(package, "dependencies")? {
            dependencies.push(Dependency {
                package: text(dependency, "name")?,
                directory: dependency["path"].as_str().map(directory_of),
            });
        }
        let manifest = text(package, "manifest_path")?;
        let directory = directory_of(&manifest);
        let path = manifest.trim_start_matches(&root).trim_end_matches("Cargo.toml");
        packages.push(Package {
            path: path.trim_matches(['/', '\\']).to_owned(),
            published: package["publish"].is_null().then_some(text(package, "name")?),
            directory,
            dependencies,
        });
    }
    Ok(packages)
}

/// The paths of the packages with these directory names, and of all packages of the workspace that they or their tests use.
pub(crate) fn paths_of(packages: &[Package], directories: &[&str]) -> Result<Vec<String>> {
    let mut paths = BTreeSet::new();
    let mut open = directories.to_vec();
    while let Some(directory) = open.pop() {
        let package = packages.iter().find(|package| package.directory == directory);
        let package = package.with_context(|| format!("there is no crate {directory}"))?;
        if paths.insert(package.path.clone()) {
            open.extend(package.dependencies.iter().filter_map(|used| used.directory.as_deref()));
        }
    }
    Ok(paths.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crate_depends_on_the_paths_below_it() {
        let paths = paths_of(&workspace().unwrap(), &["multiraft"]).unwrap();
        for path in ["lib/multiraft", "lib/raft", "lib/broken-macros"] {
            assert!(paths.contains(&path.to_owned()), "{path}: {paths:?}");
        }
        assert!(!paths.contains(&"crates/runtime/node".to_owned()), "{paths:?}");
    }
}
