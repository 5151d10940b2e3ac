//! What `cargo metadata` says of the workspace, reduced to what the checks need.

use anyhow::{Context, Result};
use serde_json::Value;

use crate::run::cargo;

/// A package of the workspace and its direct dependencies.
pub(crate) struct Package {
    /// The name of its directory.
    pub(crate) directory: String,
    /// Its name, if it may be published.
    pub(crate) published: Option<String>,
    pub(crate) dependencies: Vec<Dependency>,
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
    let mut packages = Vec::new();
    for package in array(&metadata, "packages")? {
        let mut dependencies = Vec::new();
        for dependency in array(package, "dependencies")? {
            dependencies.push(Dependency {
                package: text(dependency, "name")?,
                directory: dependency["path"].as_str().map(directory_of),
            });
        }
        let directory = directory_of(&text(package, "manifest_path")?);
        packages.push(Package {
            published: package["publish"].is_null().then_some(text(package, "name")?),
            directory,
            dependencies,
        });
    }
    Ok(packages)
}
