//! Errors and exit codes of commands. The codes mean the same as those of `quorate`.

use std::fmt::Display;
use std::process::ExitCode;

/// The result of a command.
pub(crate) type Result<T> = std::result::Result<T, Exit>;

/// The exit code for invalid arguments.
pub(crate) const BAD_ARGS: u8 = 128;

/// Why a command failed, and its exit code.
#[derive(Debug)]
pub(crate) struct Exit {
    code: u8,
    /// `None` if the output of the command already states the reason.
    message: Option<String>,
}

impl Exit {
    fn new(code: u8, error: impl Display) -> Self {
        Self { code, message: Some(error.to_string()) }
    }

    /// The command could not do its work.
    pub(crate) fn failed(error: impl Display) -> Self {
        Self::new(1, error)
    }

    /// The command has printed a negative result, such as a broken rule.
    pub(crate) fn negative_result() -> Self {
        Self { code: 1, message: None }
    }

    /// The content of a file is invalid.
    pub(crate) fn invalid_input(error: impl Display) -> Self {
        Self::new(3, error)
    }

    /// Reading or writing a file, pipe or socket failed.
    pub(crate) fn io(error: impl Display) -> Self {
        Self::new(6, error)
    }

    /// The arguments are invalid.
    pub(crate) fn bad_args(error: impl Display) -> Self {
        Self::new(BAD_ARGS, error)
    }

    /// Prints the message, and returns the exit code of the process.
    pub(crate) fn report(self) -> ExitCode {
        if let Some(message) = self.message {
            eprintln!("Error: {message}");
        }
        ExitCode::from(self.code)
    }
}
