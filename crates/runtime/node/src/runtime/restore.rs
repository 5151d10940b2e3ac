//! Creates a data directory from a backup, for a member of a new cluster with the history of the old one.
//!
//! Every member builds the same state from the same backup, and needs no other member for this. The caller reads the backup.
//!
//! The ids of the members depend only on the flags, as for a new cluster. The id of the cluster also depends on the restored
//! revision. Operators usually keep their flags, and a member of the old cluster that still runs would otherwise become the
//! leader and undo the restore. Members that were restored from different backups, or not at all, refuse each other, too.
//!
//! # Interrupted restores
//!
//! A later start must detect an incomplete restore. Otherwise it could create a new, empty cluster, and clients would
//! conclude that their data does not exist. So a restore takes these steps:
//!
//! 1. The directory must be empty. The marker file `restoring` is created first.
//! 2. State and log are written and synced.
//! 3. The identity is written. From now on the directory belongs to a member.
//! 4. The marker file is deleted.
//!
//! [`Node::start`](super::Node::start) and another restore refuse a directory that has a marker but no identity. A
//! restore that fails, but is not interrupted, deletes its files.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use keyspace::split::history::Builder;
use keyspace::split::{DataSpan, Layout};
use mvcc::engine::partition::Partition;
use mvcc::{AppliedMark, ImportError, LeaseId, Load, Revision};
use node_core::boot;
use node_core::{initial_members, membership_row};
use raft::{LogIndex, LogPosition, Restored};
use storage::{DataDir, DataDirError, EngineOptions, Identity};
use vfs::RealDisk;

use super::start::{self, StartError};
use crate::Engine;
use crate::config::Config;
use crate::side_files::{RESTORED, RESTORING};
use crate::state_engine::{self, StateEngineError};

/// The position of the restored state in the log. A member that joins later has a shorter log, and receives the state.
const POSITION: LogPosition = LogPosition {
    index: LogIndex(Restored::BOOTSTRAPPED_AT.index.0 + 1),
    term: Restored::BOOTSTRAPPED_AT.term,
};

/// A reason why a restore has failed. Its files have been deleted.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// Invalid settings.
    #[error("{0}")]
    Config(String),
    /// The directory cannot be used for a new member.
    #[error("{}: {why}", .path.display())]
    Occupied {
        /// The directory.
        path: PathBuf,
        /// The reason.
        why: &'static str,
    },
    /// An error of the data directory.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// An error of the state engine.
    #[error("the state cannot be written: {0}")]
    Engine(#[from] StateEngineError),
    /// The history is invalid or could not be written.
    #[error(transparent)]
    History(#[from] ImportError),
    /// The leases, users or alarms are invalid.
    #[error(transparent)]
    State(#[from] keyspace::StateError),
    /// The restored state could not be read again.
    #[error(transparent)]
    Read(#[from] keyspace::Error),
    /// An error of the log.
    #[error("the log cannot be created: {0}")]
    Log(String),
    /// An error of a file or directory.
    #[error("{}: {source}", .path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The error of the file system.
        source: io::Error,
    },
}

impl From<StartError> for RestoreError {
    fn from(error: StartError) -> Self {
        match error {
            StartError::DataDir(error) => Self::DataDir(error),
            StartError::Engine(error) => Self::Engine(error),
            StartError::Log(reason) => Self::Log(reason),
            other => Self::Config(other.to_string()),
        }
    }
}

/// The revisions of a restored state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoredRevisions {
    /// The newest revision.
    pub revision: Revision,
    /// The oldest revision that can be read, or `Revision(0)` if the history is complete.
    pub compacted: Revision,
}

/// What a restored cluster does before it serves clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirstStart {
    /// It begins a timeline, with a revision from the clock and without the history.
    BeginsTimeline,
    /// It continues at the restored revision.
    KeepsRevisions,
}

/// Writes a restored state. Its parts may come in any order.
pub struct Restore {
    load: Load<Partition<Engine>>,
    engine: Arc<Engine>,
    scratch: PathBuf,
    memory_bytes: usize,
}

impl Restore {
    /// The memory of a restore that has the machine to itself.
    pub const MEMORY_BYTES: usize = 256 << 20;

    /// The part of its memory that the caller may use to sort.
    #[must_use]
    pub fn sort_bytes(&self) -> usize {
        self.memory_bytes / 16 * 5
    }

    /// Creates a state engine in `dir`.
    fn begin(
        dir: &Path,
        scratch: &Path,
        revisions: RestoredRevisions,
        memory_bytes: usize,
    ) -> Result<Self, RestoreError> {
        let options = EngineOptions { cache_bytes: memory_bytes / 2, ..EngineOptions::default() };
        let engine = state_engine::open_or_create(dir, options)?;
        let [partition, _] = boot::partitions_of(catalog::FIRST_DEFAULT_RANGE);
        let RestoredRevisions { revision, compacted } = revisions;
        // Every write is synced, so fewer and larger writes are faster.
        let limits =
            mvcc::Limits { import_write_bytes: memory_bytes / 8, ..mvcc::Limits::default() };
        let load = Load::begin(
            Arc::new(Partition::new(Arc::clone(&engine), partition)),
            limits,
            revision,
            compacted,
        )?;
        let mut restore = Restore { load, engine, scratch: scratch.to_owned(), memory_bytes };
        if compacted > Revision(0) {
            restore.row(keyspace::restore::compacted_row(compacted))?;
        }
        Ok(restore)
    }

    /// Completes and checks the state.
    fn finish(self) -> Result<mvcc::View, RestoreError> {
        let applied = AppliedMark { index: POSITION.index.0, term: POSITION.term.0 };
        let view = self.load.finish(applied)?.view();
        node_core::check_imported(&view, keyspace::Origin::Outside, &|| {})?;
        Ok(view)
    }

    /// Writes a lease with its granted time to live in seconds.
    ///
    /// # Errors
    /// Returns an error if the lease cannot be written.
    pub fn lease(&mut self, id: LeaseId, ttl_s: i64) -> Result<(), RestoreError> {
        self.row(keyspace::restore::lease_row(id, ttl_s))
    }

    /// Writes the changes of one revision: see [`Load::commit`].
    ///
    /// # Errors
    /// Returns the errors of [`Load::commit`].
    pub fn commit(
        &mut self,
        revision: Revision,
        changes: Vec<(Bytes, bool)>,
    ) -> Result<(), RestoreError> {
        let event = |(key, deleted)| mvcc::EventKey { key, deleted, position: 0 };
        Ok(self.load.commit(revision, changes.into_iter().map(event).collect())?)
    }

    /// Writes the next version: see [`Load::version`]. Attaches an existing key to its lease.
    ///
    /// # Errors
    /// Returns the errors of [`Load::version`].
    pub fn version(&mut self, place: Bytes, encoded: Option<Bytes>) -> Result<(), RestoreError> {
        let Some(live) = self.load.version(place, encoded)? else { return Ok(()) };
        match live.lease {
            Some(lease) => self.row(keyspace::restore::attached_row(lease, &live.key())),
            None => Ok(()),
        }
    }

    /// A directory for temporary files of the restore.
    #[must_use]
    pub fn scratch_dir(&self) -> &Path {
        &self.scratch
    }

    /// Writes a row of an alarm, a user or a role, from [`keyspace::restore`]. Each row may only be written once.
    ///
    /// # Errors
    /// Returns an error if the row cannot be written.
    pub fn row(&mut self, (key, value): keyspace::restore::Row) -> Result<(), RestoreError> {
        Ok(self.load.meta(&key, value)?)
    }
}

/// Creates the data directory of the member that `config` describes. `fill` writes its state. Returns the ids of the
/// new cluster and of the member.
///
/// # Errors
/// Returns a [`RestoreError`] or the error of `fill`.
pub fn restore<X: From<RestoreError>>(
    config: &Config,
    revisions: RestoredRevisions,
    first_start: FirstStart,
    fill: impl FnOnce(&mut Restore) -> Result<(), X>,
) -> Result<Identity, X> {
    config.validate_initial_cluster().map_err(RestoreError::Config)?;
    let existed = is_free(&config.data_dir, "the data directory")?;
    if let Some(log_dir) = &config.log_dir {
        is_free(log_dir, "the directory of the log")?;
    }
    let mut data = DataDir::open(RealDisk, &config.data_dir).map_err(RestoreError::from)?;
    let built = Building::begin(config, &data, revisions, first_start).map_err(X::from).and_then(
        |mut building| {
            fill(&mut building.restore)?;
            Ok(building.finish(config, &mut data)?)
        },
    );
    if built.is_err() {
        clear(config, &data, existed);
    }
    built
}

/// Builds a state in the empty directory `dir`, so that the caller can [export](mvcc::View::export) it to a new keyspace.
/// `fill` writes the state. The caller must delete the directory.
///
/// # Errors
/// Returns a [`RestoreError`] or the error of `fill`.
pub fn restore_temporarily<X: From<RestoreError>>(
    dir: &Path,
    revisions: RestoredRevisions,
    memory_bytes: usize,
    fill: impl FnOnce(&mut Restore) -> Result<(), X>,
) -> Result<mvcc::View, X> {
    let mut restore = Restore::begin(&dir.join("state"), dir, revisions, memory_bytes)?;
    fill(&mut restore)?;
    Ok(restore.finish()?)
}

/// Builds one range of `layout` from a [restored](restore_temporarily) state, in the empty directory `dir`: the data range with this
/// `span`, or else the sequencer. The caller must delete the directory.
///
/// # Errors
/// If a state cannot be read or written.
pub fn divide_temporarily(
    dir: &Path,
    whole: &mvcc::View,
    layout: &Layout,
    span: Option<&DataSpan>,
) -> Result<mvcc::View, RestoreError> {
    let engine = state_engine::open_or_create(&dir.join("state"), EngineOptions::default())?;
    Ok(Builder::divide::<RestoreError>(Arc::new(Partition::new(engine, 0)), whole, layout, span)?
        .view())
}

/// Builds the data range that replaces a lost one with this `span`, like [`divide_temporarily`]. `whole` must be compacted at its revision.
/// Also returns the number of keys that the range lacks because they have a lease.
///
/// # Errors
/// If a state cannot be read or written.
pub fn refill_temporarily(
    dir: &Path,
    whole: &mvcc::View,
    span: &DataSpan,
) -> Result<(mvcc::View, u64), RestoreError> {
    let engine = state_engine::open_or_create(&dir.join("state"), EngineOptions::default())?;
    let partition = Arc::new(Partition::new(engine, 0));
    let (state, leased) = Builder::refill::<RestoreError>(partition, whole, span)?;
    Ok((state.view(), leased))
}

/// Checks that the directory is empty apart from `lost+found`, or does not exist. Returns whether it exists.
fn is_free(path: &Path, what: &'static str) -> Result<bool, RestoreError> {
    let mut entries = match fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        other => other.map_err(io_error(path))?,
    };
    // The root of a new file system has this directory.
    if entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")) {
        return Ok(true);
    }
    let why = if path.join(RESTORING).exists() {
        "the directory contains an interrupted restore: remove it and restore again"
    } else if what == "the data directory" {
        "the data directory is not empty: a restore creates a new one and never changes another"
    } else {
        "the directory of the log is not empty: a restore creates a new one"
    };
    Err(RestoreError::Occupied { path: path.to_owned(), why })
}

/// A data directory to which a state is being written.
struct Building {
    identity: Identity,
    members: Vec<catalog::InitialMember>,
    restore: Restore,
}

impl Building {
    /// Creates the state, with the members that `config` describes.
    fn begin(
        config: &Config,
        data: &DataDir<RealDisk>,
        revisions: RestoredRevisions,
        first_start: FirstStart,
    ) -> Result<Self, RestoreError> {
        data.side_files().mark(RESTORING)?;
        let (members, mut identity) = start::bootstrap_identity(config)?;
        let mut parts = BTreeSet::from([identity.cluster_id, revisions.revision.0.cast_unsigned()]);
        if first_start == FirstStart::BeginsTimeline {
            data.side_files().mark(RESTORED)?;
            // A member without the mark would serve too early, so it gets another cluster id.
            parts.insert(u64::MAX);
        }
        identity.cluster_id = catalog::cluster_id(&parts);
        let mut restore =
            Restore::begin(&data.engine_dir(), data.path(), revisions, Restore::MEMORY_BYTES)?;
        let ids: Vec<u64> = members.iter().map(|member| member.id).collect();
        if let (key, Some(value)) =
            membership_row(&initial_members(&placement::Placement::bootstrapped(&ids)))
        {
            restore.row((key, value))?;
        }
        Ok(Self { identity, members, restore })
    }

    /// Completes the state, and creates the log after it.
    fn finish(
        self,
        config: &Config,
        data: &mut DataDir<RealDisk>,
    ) -> Result<Identity, RestoreError> {
        let engine = Arc::clone(&self.restore.engine);
        let administrators = keyspace::Administrators::of(&self.restore.finish()?);
        let administrators =
            administrators.map_err(|error| keyspace::StateError::Invalid(error.to_string()))?;
        boot::write_bootstrap_state(&engine, &self.members, Some(administrators))
            .map_err(StartError::from)?;
        drop(engine);
        start::make_log(config, data, self.identity)?;
        data.claim(self.identity)?;
        data.side_files().remove(RESTORING)?;
        Ok(self.identity)
    }
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> RestoreError {
    let path = path.to_owned();
    move |source| RestoreError::Io { path, source }
}

/// Deletes the files of a failed restore. The marker file is the last one.
fn clear(config: &Config, data: &DataDir<RealDisk>, existed: bool) {
    let log = config.log_dir.clone().unwrap_or_else(|| data.log_dir());
    for dir in [log, data.engine_dir()] {
        if let Err(error) = fs::remove_dir_all(&dir)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %dir.display(), %error, "cannot delete the files of the failed restore");
            return;
        }
    }
    let _may_not_be_there = data.side_files().remove(RESTORED);
    let _may_not_be_there = data.side_files().remove(RESTORING);
    let _may_not_be_there = fs::remove_file(data.path().join(storage::data_dir::LOCK));
    if !existed {
        let _may_hold_something = fs::remove_dir(data.path());
    }
}

/// Returns an error if a restore was interrupted in this directory. If only its last step is missing, completes it.
///
/// # Errors
/// Returns [`StartError::Corrupt`] if the restore is incomplete.
pub(super) fn refuse_unfinished(data: &DataDir<RealDisk>) -> Result<(), StartError> {
    if !data.side_files().has(RESTORING)? {
        return Ok(());
    }
    if data.identity().is_none() {
        return Err(StartError::Corrupt(format!(
            "{} contains an interrupted restore: remove it, and run `quorate snapshot \
             restore` again",
            data.path().display()
        )));
    }
    Ok(data.side_files().remove(RESTORING)?)
}
