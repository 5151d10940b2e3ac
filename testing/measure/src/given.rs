//! Parses the options of a task. Each option has the form `--name value`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};

/// The options of the command line that the task has not read yet, by name.
pub(crate) struct Given<'a> {
    options: BTreeMap<&'a str, &'a str>,
    /// The help text of the task; messages about wrong options include it.
    help: &'static str,
}

impl<'a> Given<'a> {
    /// # Errors
    /// If the last option has no value.
    pub(crate) fn parse(args: &'a [String], help: &'static str) -> Result<Self> {
        let mut options = BTreeMap::new();
        for pair in args.chunks(2) {
            match pair {
                [option, value] => options.insert(option.as_str(), value.as_str()),
                _ => bail!("{:?} needs a value\n\n{help}", pair[0]),
            };
        }
        Ok(Self { options, help })
    }

    /// Removes an option and returns its value.
    pub(crate) fn take(&mut self, option: &str) -> Option<&'a str> {
        self.options.remove(option)
    }

    pub(crate) fn path(&mut self, option: &str, default: impl FnOnce() -> PathBuf) -> PathBuf {
        self.take(option).map_or_else(default, PathBuf::from)
    }

    /// # Errors
    /// If the value is not a number, or does not fit the type.
    pub(crate) fn number<N: TryFrom<u64>>(&mut self, option: &str, default: N) -> Result<N> {
        let Some(text) = self.take(option) else { return Ok(default) };
        let number = text.parse().ok().and_then(|number: u64| N::try_from(number).ok());
        number.with_context(|| format!("{option}: bad number {text:?}"))
    }

    /// # Errors
    /// If the command line has an option that the task did not read.
    pub(crate) fn finish(self) -> Result<()> {
        match self.options.keys().next() {
            Some(unknown) => bail!("unknown option {unknown:?}\n\n{}", self.help),
            None => Ok(()),
        }
    }
}
