//! The errors of loads. They decide whether another node tries again.

use backup::BackupError;
use keyspace::{Error, StateError};
use mvcc::ImportError;
use mvcc::engine::EngineError;

/// Why the data of a keyspace could not be loaded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    /// The cluster has refused or not completed a step, or the disk is full.
    #[error(transparent)]
    Cluster(#[from] Error),
    /// The chunks are not a complete state.
    #[error("quorate: the data for the keyspace is invalid: {0}")]
    Invalid(String),
    /// A range of the keyspace to copy has not answered.
    #[error(transparent)]
    Source(Error),
    /// The store of a backup has failed, or this node cannot use it.
    #[error("{0}")]
    Store(BackupError),
    /// The data is too large for its keyspace.
    #[error("{0}")]
    OverQuota(catalog::OverQuota),
}

impl From<BackupError> for LoadError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::State(error) => error.into(),
            error if error.is_temporary() => Self::Store(error),
            error => Self::Invalid(error.to_string()),
        }
    }
}

impl From<EngineError> for LoadError {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::Full { .. } => Error::NoSpace.into(),
            error => Error::Storage(error.to_string()).into(),
        }
    }
}

impl From<ImportError> for LoadError {
    fn from(error: ImportError) -> Self {
        match error {
            ImportError::Engine(error) => error.into(),
            error => Self::Invalid(error.to_string()),
        }
    }
}

impl From<StateError> for LoadError {
    fn from(error: StateError) -> Self {
        match error {
            StateError::Read(error) => Error::from(error).into(),
            error => Self::Invalid(error.to_string()),
        }
    }
}
