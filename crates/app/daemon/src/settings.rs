//! Where the options of a node come from: the command line and the environment, or a file.

use super::config::{Defaults, StartConfig};
use super::file;
use super::flags::Flags;
use crate::error::{DaemonError, Result};

/// Variables of etcd's scripts and container images that do not belong to an option.
const KNOWN_VARIABLES: [&str; 3] = ["ETCD_UNSUPPORTED_ARCH", "ETCD_CONFIG_FILE", "ETCD_VERSION"];

/// The options of a member, and the file that can contain them instead.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Settings {
    #[command(flatten)]
    pub(crate) flags: Flags,
    /// Read all settings from this YAML file, with the keys of etcd's. All other options and variables are ignored
    #[arg(long, env = "ETCD_CONFIG_FILE", hide_env = true, value_name = "FILE")]
    pub(crate) config_file: Option<String>,
}

impl Settings {
    /// Reads the file, if there is one, and checks the settings. Warns about settings that do not exist.
    ///
    /// # Errors
    /// The first problem that it finds.
    pub fn check(&self, defaults: Defaults) -> Result<StartConfig> {
        let (from_file, warnings);
        let flags = match &self.config_file {
            Some(path) => {
                let failed = |problem: &dyn std::fmt::Display| {
                    DaemonError::failed(format!("--config-file {path}: {problem}"))
                };
                let text = std::fs::read_to_string(path).map_err(|error| failed(&error))?;
                (from_file, warnings) = file::read(&text).map_err(|error| failed(&error))?;
                &from_file
            }
            None => {
                warnings = unknown_variables();
                &self.flags
            }
        };
        let mut config = StartConfig::new(flags, defaults)?;
        config.warnings.extend(warnings);
        Ok(config)
    }
}

fn unknown_variables() -> Vec<String> {
    std::env::vars_os()
        .filter_map(|(name, _)| name.into_string().ok())
        .filter(|name| name.starts_with("ETCD_"))
        .filter(|name| !Flags::VARIABLES.contains(&name.as_str()))
        .filter(|name| !KNOWN_VARIABLES.contains(&name.as_str()))
        .map(|name| format!("unrecognized environment variable {name}"))
        .collect()
}
