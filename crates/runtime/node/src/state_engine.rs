//! Opens the state engine, which stores the states of all ranges of a member in partitions.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mvcc::engine::EngineError;
use storage::{DataDir, EngineOptions};
use vfs::RealDisk;

use crate::Engine;

/// A reason why the state cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum StateEngineError {
    /// The directory cannot be used.
    #[error("{}: {error}", .path.display())]
    Io {
        /// The directory.
        path: PathBuf,
        /// The error of the file system.
        error: io::Error,
    },
    /// The engine contains corrupt data.
    #[error("{}: {error}. {WHAT_TO_DO}", .path.display())]
    Corrupt {
        /// The directory of the engine.
        path: PathBuf,
        /// The error of the engine.
        error: EngineError,
    },
    /// The engine cannot be opened.
    #[error("{}: {error}", .path.display())]
    Engine {
        /// The directory of the engine.
        path: PathBuf,
        /// The error of the engine.
        error: EngineError,
    },
}

/// What an operator should do if the state on disk is corrupt.
pub(crate) const WHAT_TO_DO: &str = "The disk may be failing. The other members have the data: run `quorate node repair` \
    on this host, or remove this member from the cluster and add it again with an empty data directory";

/// Opens the engine in this directory, or creates an empty one.
pub(crate) fn open_or_create(
    path: &Path,
    options: EngineOptions,
) -> Result<Arc<Engine>, StateEngineError> {
    crate::descriptors::raise_limit();
    let engine = Engine::open(RealDisk, path, options).map_err(|error| failed(path, error))?;
    Ok(Arc::new(engine))
}

/// Opens the engine of a member that has data. Returns `None` if it is missing.
pub(crate) fn open(
    data: &DataDir<RealDisk>,
    options: EngineOptions,
) -> Result<Option<Arc<Engine>>, StateEngineError> {
    let path = data.engine_dir();
    path.exists().then(|| open_or_create(&path, options)).transpose()
}

/// Deletes everything that a first start may have created.
pub(crate) fn remove(data: &DataDir<RealDisk>) -> Result<(), StateEngineError> {
    let path = data.engine_dir();
    match fs::remove_dir_all(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(StateEngineError::Io { path, error })
        }
        _ => Ok(()),
    }
}

/// Adds the directory of the engine to an error, and what an operator should do.
pub(crate) fn failed(path: &Path, error: EngineError) -> StateEngineError {
    let path = path.to_owned();
    match error {
        EngineError::Corrupted(_) => StateEngineError::Corrupt { path, error },
        error => StateEngineError::Engine { path, error },
    }
}
