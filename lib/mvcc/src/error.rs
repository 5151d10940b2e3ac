//! Errors of reads.

use crate::engine::EngineError;
use crate::record::RecordError;
use crate::types::Revision;

/// Why a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The revision was compacted. A retry fails, too.
    #[error("revision compacted: {compacted} is the oldest that can be read")]
    Compacted {
        /// The oldest revision that can be read.
        compacted: Revision,
    },
    /// The view does not contain the revision yet. A later view may.
    #[error("revision in the future: the view ends at {newest}")]
    Future {
        /// The newest revision of the view.
        newest: Revision,
    },
    /// The read would visit more rows than its limit ([`Scan::look_at`](crate::Scan::look_at)).
    #[error("the read exceeds its limit of rows")]
    TooLong,
    /// The [`Monitor`](crate::Monitor) of the view has ended the read.
    #[error("the read was interrupted")]
    Interrupted,
    /// The engine failed, and the store stops.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

impl From<RecordError> for ReadError {
    fn from(error: RecordError) -> Self {
        Self::Engine(error.into())
    }
}

impl From<RecordError> for EngineError {
    fn from(error: RecordError) -> Self {
        Self::Corrupted(error.to_string())
    }
}
