//! The commands that a binary contains only if it was built with the feature of the same name.

use crate::exit::{Exit, Result};

/// The arguments of a command that this binary was built without.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct MissingArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    arguments: Vec<String>,
}

impl MissingArgs {
    /// Returns an error that explains how to build the command.
    pub(crate) fn run(&self, command: &str) -> Result<()> {
        let arguments = self.arguments.join(" ");
        Err(Exit::bad_args(format!(
            "this binary was built without the command {command}. In a clone of the repository, run\n  \
             cargo run --release --features {command} -- {command} {arguments}"
        )))
    }
}
