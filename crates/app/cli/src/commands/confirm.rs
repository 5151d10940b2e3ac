//! The question before a change that cannot be undone.

use std::io::IsTerminal as _;

use crate::exit::{Exit, Result};

/// The option `--yes`.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Confirmation {
    /// Do not ask before a change that cannot be undone. Without a terminal, such a change needs this option
    #[arg(long)]
    yes: bool,
}

impl Confirmation {
    /// Whether the user has agreed in advance. A command then need not find out what is lost.
    pub(super) fn is_given(self) -> bool {
        self.yes
    }

    /// Shows the `loss`, which is one or more sentences without the last full stop, and asks whether to continue.
    ///
    /// # Errors
    /// If the user declines, or cannot be asked.
    pub(super) fn ask(self, loss: &str) -> Result<()> {
        if self.yes {
            return Ok(());
        }
        if !std::io::stdin().is_terminal() {
            return Err(Exit::bad_args(format!(
                "{loss}. This cannot be undone: confirm it with --yes"
            )));
        }
        eprint!("{loss}. This cannot be undone. Continue? [y/N] ");
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer).map_err(Exit::io)?;
        match answer.trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(Exit::failed("nothing was changed")),
        }
    }
}
