//! Runs Helm on the chart of this repository.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use yaml_rust2::{Yaml, YamlLoader};

/// The directory of the chart.
pub const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/helm/quorate");
/// The namespace of all releases.
pub const NAMESPACE: &str = "store";

/// A command of Helm, whose words are separated by spaces. The word `CHART` stands for the chart. It knows no cluster of the user.
pub fn helm(line: &str) -> Result<Command> {
    let mut command = Command::new(crate::tools::helm()?);
    command.args(line.split_whitespace().map(|word| if word == "CHART" { CHART } else { word }));
    command.args(["--namespace", NAMESPACE]).env_clear().env("KUBECONFIG", "/dev/null");
    Ok(command)
}

/// The objects of a release.
pub struct Objects(pub Vec<Value>);

impl Objects {
    /// Renders the release `quorate` with these options of `helm template`.
    pub fn render(options: &str) -> Result<Self> {
        let output = helm(&format!("template quorate CHART {options}"))?.output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(Self(
            YamlLoader::load_from_str(&String::from_utf8(output.stdout)?)?
                .into_iter()
                .map(to_json)
                .collect(),
        ))
    }

    /// The first object of this kind with this name.
    pub fn get(&self, kind: &str, name: &str) -> Result<&Value> {
        let found = self
            .0
            .iter()
            .find(|object| object["kind"] == kind && object["metadata"]["name"] == name);
        found.with_context(|| format!("there is no {kind} {name}"))
    }
}

fn to_json(yaml: Yaml) -> Value {
    match yaml {
        Yaml::String(text) | Yaml::Real(text) => text.into(),
        Yaml::Integer(number) => number.into(),
        Yaml::Boolean(flag) => flag.into(),
        Yaml::Array(items) => items.into_iter().map(to_json).collect(),
        Yaml::Hash(fields) => fields
            .into_iter()
            .map(|(name, value)| (name.into_string().unwrap_or_default(), to_json(value)))
            .collect(),
        Yaml::Alias(_) | Yaml::Null | Yaml::BadValue => Value::Null,
    }
}

/// The items of a list, or none.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The content of a string, or an empty text.
#[must_use]
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
