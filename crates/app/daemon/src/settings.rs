//! Where the options of a node come from: the command line, the environment and a file.

use std::path::Path;

use super::beside::Beside;
use super::config::{self, Defaults, StartConfig};
use super::flags::Flags;
use super::{file, variables};
use crate::error::{DaemonError, Result};

/// The options of a member, and the file that can contain them.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Settings {
    // This field is the first, because the others take their values out of what clap has parsed.
    #[command(flatten)]
    beside: Beside,
    #[command(flatten)]
    pub(crate) flags: Flags,
    /// Read settings from this YAML file, with the keys of etcd's. Options and QUORATE_ variables may add to it, but not contradict it
    #[arg(long, env = "ETCD_CONFIG_FILE", hide_env = true, value_name = "FILE")]
    pub(crate) config_file: Option<String>,
}

impl Settings {
    /// Reads the file, if there is one, and checks the settings. Warns about settings that do not exist.
    ///
    /// # Errors
    /// The first problem that it finds.
    pub fn check(&self, defaults: Defaults) -> Result<StartConfig> {
        let (flags, warnings) = match self.config_file.as_deref() {
            None => (self.flags.clone(), Vec::new()),
            Some(path) => self.with_file(path, defaults).map_err(|problem| {
                DaemonError::failed(format!("--config-file {path}: {problem}"))
            })?,
        };
        variables::check_root_password(&flags).map_err(DaemonError::failed)?;
        let mut config = StartConfig::new(&flags, defaults)?;
        config.warnings.extend(warnings);
        config.warnings.extend(variables::unknown_of_etcd());
        Ok(config)
    }

    fn with_file(
        &self,
        path: &str,
        defaults: Defaults,
    ) -> std::result::Result<(Flags, Vec<String>), String> {
        let text = text::file::read(path).map_err(|error| error.to_string())?;
        let (of_file, warnings) = file::read(&text)?;
        let dir_of_file = config::data_dir(&file::parse(&of_file)?, defaults);
        let flags = file::parse(&self.beside.add_to(&of_file)?)?;
        // A node that has run with the file alone must not continue with an empty directory.
        let existing = |dir: &str| Path::new(dir).canonicalize().ok();
        let dir = config::data_dir(&flags, defaults);
        if existing(&dir_of_file).is_some_and(|found| Some(found) != existing(&dir)) {
            return Err(format!(
                "the options beside the file select the data directory {dir}, but the file alone selects {dir_of_file}, which \
                 exists. Write the right one into the file, as `data-dir`"
            ));
        }
        Ok((flags, warnings))
    }
}
