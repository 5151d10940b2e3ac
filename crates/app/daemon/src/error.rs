//! The errors of this crate.

/// The result of checking the settings of a node, or of running it.
pub type Result<T> = std::result::Result<T, DaemonError>;

/// Why a node cannot start or continue. The text is a message for the operator.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// A setting is invalid, or the node has failed.
    #[error("{0}")]
    Failed(String),
    /// A call to the operating system has failed.
    #[error("{0}")]
    Io(String),
    /// The data of the node is corrupt, so another start would not help.
    #[error("{0}")]
    Corrupt(String),
}

impl DaemonError {
    pub(crate) fn failed(error: impl std::fmt::Display) -> Self {
        Self::Failed(error.to_string())
    }

    pub(crate) fn io(error: impl std::fmt::Display) -> Self {
        Self::Io(error.to_string())
    }

    pub(crate) fn corrupt(error: impl std::fmt::Display) -> Self {
        Self::Corrupt(error.to_string())
    }
}
