//! Reads the data directory of a stopped node without changing it, for `quorate debug inspect`.
//!
//! An [`Inspector`] reads through a [`ReadOnlyDisk`], so it cannot write. It holds a shared lock on the directory: it
//! refuses the directory of a running node, and no node starts meanwhile. It runs the same code as a starting node, up to
//! the first write. Where a node stops at the first corruption, [`Inspector::verify`] continues to find the rest.
//!
//! # Caveats
//!
//! - The inspector does not apply the log. The state of a range is that of its last flush.
//! - A corrupt key block of the engine hides the blocks below it, and a corrupt manifest hides all files.
//! - Correct checksums show that the disk returns what the node wrote. Only a corruption check compares replicas.
//!
//! # Sources
//!
//! - Pebble's `tool`, and TigerBeetle's `inspect`

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use mvcc::engine::partition::Partition;
use mvcc::{AppliedMark, OpenError, Revision, State};
use raft::LogIndex;
use raft::multi::GroupId;
use vfs::ReadOnlyDisk;

use crate::data_dir::{self, DataDirError, Identity};
pub use crate::engine::inspect::EngineFile;
pub use crate::log::inspect::{LogRecord, LogSummary};
use crate::log::{self, RecoveredGroup};
use crate::{LsmEngine, engine};

/// The group of the log that holds the liveness record of the node. It has no state.
const LIVENESS: GroupId = GroupId(0);

/// The log of a deleted replica is reset to this index.
const DELETED_AT: LogIndex = LogIndex(1 << 61);

/// A place that differs from what the node wrote, or that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Corruption {
    /// The file, or its directory if the file is unknown.
    pub path: PathBuf,
    /// The first byte of the corrupt block, frame or header. `None` if the corruption has no single place.
    pub offset: Option<u64>,
    /// What is wrong.
    pub what: String,
}

impl Corruption {
    pub(crate) fn of(path: &Path, what: impl fmt::Display) -> Self {
        Self { path: path.to_owned(), offset: None, what: what.to_string() }
    }

    pub(crate) fn at(path: &Path, offset: u64, what: impl fmt::Display) -> Self {
        Self { offset: Some(offset), ..Self::of(path, what) }
    }
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let offset = self.offset.map(|offset| format!(" at byte {offset}")).unwrap_or_default();
        write!(f, "{}{offset}: {}", self.path.display(), self.what)
    }
}

/// The result of [`Inspector::verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// The number of files that were read.
    pub files: u64,
    /// The size of these files.
    pub bytes: u64,
    /// All corruption that was found.
    pub corruption: Vec<Corruption>,
}

/// The replica of a range on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replica {
    /// Its Raft state; `None` if the log has no record of it.
    pub raft: Option<RecoveredGroup>,
    /// Its state at the last flush; `None` if the engine has no complete state of it.
    pub flushed_state: Option<FlushedState>,
}

impl Replica {
    /// Whether the replica was deleted or has moved, and only waits until its data is erased.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.raft.as_ref().is_some_and(|raft| raft.truncated.index == DELETED_AT)
    }
}

/// The state of a range in the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlushedState {
    /// The last entry that it contains.
    pub applied: AppliedMark,
    /// The newest revision.
    pub revision: Revision,
    /// The oldest revision that can be read.
    pub compacted: Revision,
    /// The number of live keys.
    pub keys: u64,
    /// The size of its rows before compression, including the history.
    pub row_bytes: u64,
}

/// Why a directory cannot be inspected.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// The directory does not exist, or no node has used it.
    #[error("{} is not a data directory: it has no file `identity`", .0.display())]
    NoData(PathBuf),
    /// A node uses the directory, it has another format, or the file system has returned an error.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// The data directory of a stopped node. No node can start on it until this value is dropped.
#[derive(Debug)]
pub struct Inspector {
    identity: Result<Identity, Corruption>,
    log_dir: PathBuf,
    log_end: PathBuf,
    engine_dir: PathBuf,
    /// A copy of a directory may lack the file.
    _lock: Option<File>,
}

impl Inspector {
    /// Locks `dir`. `log_dir` is the directory of the log, if it is not inside of `dir`.
    ///
    /// # Errors
    /// See [`InspectError`]. Corruption is no error here.
    pub fn open(dir: &Path, log_dir: Option<&Path>) -> Result<Self, InspectError> {
        let lock = match data_dir::lock(&ReadOnlyDisk, dir) {
            Err(DataDirError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                None
            }
            other => Some(other?),
        };
        let engine_dir = dir.join(data_dir::ENGINE);
        let identity = match data_dir::read_owner(&ReadOnlyDisk, dir) {
            Ok(Some((identity, _))) => Ok(identity),
            Ok(None) if engine_dir.exists() => {
                Err(Corruption::of(&dir.join(data_dir::IDENTITY), "the file is missing"))
            }
            Ok(None) => return Err(InspectError::NoData(dir.to_owned())),
            Err(DataDirError::Corrupted { path, what }) => Err(Corruption::at(&path, 0, what)),
            Err(error) => return Err(error.into()),
        };
        let log_dir = log_dir.map_or_else(|| dir.join(data_dir::LOG), Path::to_owned);
        let log_end = dir.join(data_dir::LOG_END);
        Ok(Self { identity, log_dir, log_end, engine_dir, _lock: lock })
    }

    /// The owner of the directory.
    ///
    /// # Errors
    /// If its file is corrupt.
    pub fn identity(&self) -> Result<Identity, Corruption> {
        self.identity.clone()
    }

    /// What the next start would recover from the log.
    ///
    /// # Errors
    /// The corruption at which that start would stop.
    pub fn log(&self) -> Result<LogSummary, Corruption> {
        log::inspect::summary(&self.log_dir, &self.log_end)
    }

    /// Calls `visit` for each intact record in the order of the log, also after corruption. This includes records that later
    /// ones have replaced.
    ///
    /// # Errors
    /// The first error of `visit`.
    pub fn records<E>(
        &self,
        mut visit: impl FnMut(&LogRecord<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut result = Ok(());
        log::inspect::walk(&self.log_dir, &mut |record| {
            result = visit(record);
            result.is_ok()
        });
        result
    }

    /// The files of the engine, by table and number.
    ///
    /// # Errors
    /// If the manifest is corrupt, or a file is missing.
    pub fn files(&self) -> Result<Vec<EngineFile>, Corruption> {
        Ok(engine::inspect::files(&engine::inspect::open(&self.engine_dir)?))
    }

    /// The replicas in `log` and in the engine, by the ids of their ranges.
    ///
    /// # Errors
    /// If the engine is corrupt.
    pub fn replicas(&self, log: &LogSummary) -> Result<BTreeMap<u64, Replica>, Corruption> {
        let mut replicas: BTreeMap<u64, Replica> = BTreeMap::new();
        for (range, flushed_state) in self.flushed_states()? {
            replicas.entry(range).or_default().flushed_state = Some(flushed_state);
        }
        for (&group, raft) in &log.groups {
            if group != LIVENESS || replicas.contains_key(&group.0) {
                replicas.entry(group.0).or_default().raft = Some(raft.clone());
            }
        }
        Ok(replicas)
    }

    /// A view of the flushed state of a range. `None` if it cannot be read.
    #[must_use]
    pub fn view(&self, range: u64, flushed_state: &FlushedState) -> Option<mvcc::View> {
        let engine = Arc::new(engine::inspect::open(&self.engine_dir).ok()?);
        let open = |number| {
            let partition = Partition::new(Arc::clone(&engine), number);
            State::open_with(Arc::new(partition), mvcc::Limits::default()).ok()
        };
        let mut states = [2 * range, 2 * range + 1].into_iter().filter_map(open);
        states.find(|state| state.applied() == flushed_state.applied).map(|state| state.view())
    }

    /// Range `r` has the partitions `2r` and `2r + 1`. Its state is the one that has applied more.
    fn flushed_states(&self) -> Result<BTreeMap<u64, FlushedState>, Corruption> {
        let engine = Arc::new(engine::inspect::open(&self.engine_dir)?);
        let corruption = |error: &dyn fmt::Display| Corruption::of(&self.engine_dir, error);
        let mut flushed_states: BTreeMap<u64, FlushedState> = BTreeMap::new();
        for number in Partition::numbers(&*engine).map_err(|error| corruption(&error))? {
            if number == u64::MAX {
                return Err(corruption(&"a row is in no partition"));
            }
            let found = match flushed_state(&engine, number) {
                Err(OpenError::ImportUnfinished) => continue,
                other => other.map_err(|error| corruption(&error))?,
            };
            let known = flushed_states.entry(number / 2).or_insert(found);
            if known.applied < found.applied {
                *known = found;
            }
        }
        Ok(flushed_states)
    }

    /// Reads all files, and verifies every checksum. An incomplete write at the end of the log is not corruption.
    #[must_use]
    pub fn verify(&self) -> Verified {
        let mut verified = Verified::default();
        verified.corruption.extend(self.identity().err());
        log::inspect::verify(&self.log_dir, &self.log_end, &mut verified);
        let before = verified.corruption.len();
        engine::inspect::verify(&self.engine_dir, &mut verified);
        if verified.corruption.len() == before {
            verified.corruption.extend(self.flushed_states().err());
        }
        verified
    }
}

fn flushed_state(
    engine: &Arc<LsmEngine<ReadOnlyDisk>>,
    number: u64,
) -> Result<FlushedState, OpenError> {
    let limits = mvcc::Limits { memtable_root_bits: 1, ..mvcc::Limits::default() };
    let state = State::open_with(Arc::new(Partition::new(Arc::clone(engine), number)), limits)?;
    Ok(FlushedState {
        applied: state.applied(),
        revision: state.revision(),
        compacted: state.compacted(),
        keys: state.live_keys(),
        row_bytes: state.row_bytes()?,
    })
}
