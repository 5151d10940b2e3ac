//! The errors of coroutines.

use crate::store::StoreError;

/// Why a backup cannot be written or read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// A request for this object or directory has failed, or the object is not the expected one.
    #[error("backup object {0}: {1}")]
    Object(String, StoreError),
    /// A later release has written a needed part of this object.
    #[error("backup object {0} {1}, or restore a moment before the upgrade was finalized")]
    Later(String, cluster_version::Unsupported),
    /// The archive has the layout of a build from before the first release.
    #[error(
        "a development build from before Quorate 0.1.0 has written this backup, and no release reads its format. The backup is unchanged. \
         Restore it with that build, run `quorate backup save DIR` there, and then `quorate backup restore --all --from DIR \
         --accept-privileges` here: see \"Development builds\" in docs/guides/backups.md"
    )]
    DevelopmentBuild,
    /// The archive lacks the keyspace or the moment. The text gives the details.
    #[error("{0}")]
    Absent(String),
    /// The commit times around the moment come from a wrong clock. The keyspace had at least this revision.
    #[error(
        "a clock was wrong around this time, so the backup cannot prove the state. Restore the newest one, or a --rev: the keyspace \
         had reached at least {0}"
    )]
    WrongClock(i64),
    /// The objects are intact, but their content is not a valid state of a keyspace.
    #[error("the backup is invalid: {0}")]
    Impossible(String),
    /// The archive has a second history, so the local cluster must switch to a new archive (B1).
    #[error("this archive has another history: the disks have gone back, or a copy of them runs")]
    SharedArchive,
    /// The keyspace cannot be read or written.
    #[error(transparent)]
    State(#[from] keyspace::Error),
}

impl BackupError {
    pub(crate) fn invalid(name: &str, why: impl ToString) -> Self {
        Self::Object(name.to_owned(), StoreError::Invalid(why.to_string()))
    }

    pub(crate) fn missing(name: &str) -> Self {
        Self::Object(name.to_owned(), StoreError::NotFound)
    }

    /// Adds a sentence to the error for an object that is missing or corrupt.
    pub(crate) fn with_advice(self, advice: &str) -> Self {
        match self {
            Self::Object(name, cause) if !matches!(cause, StoreError::Failed(_)) => {
                Self::invalid(&name, format!("{cause}. {advice}"))
            }
            other => other,
        }
    }

    /// Whether the store has failed, so that another attempt or another node may succeed.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        matches!(self, Self::Object(_, StoreError::Failed(_)))
    }

    /// Whether an object is missing, is corrupt, or belongs to another history.
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::Object(..)) && !self.is_temporary()
    }
}

impl From<mvcc::ImportError> for BackupError {
    fn from(error: mvcc::ImportError) -> Self {
        match error {
            mvcc::ImportError::Engine(error) => keyspace::Error::Storage(error.to_string()).into(),
            other => Self::Impossible(other.to_string()),
        }
    }
}
