//! Opens the state engine, which stores the states of all ranges of a member in partitions.
//!
//! # Data of older versions
//!
//! Until version 0.1, the first range had an engine of its own in `state/N`, and all other ranges shared the one in
//! `ranges`. The first start of a newer version copies both into one engine. The new directory gets its final name when
//! it is complete, and only then the old ones are deleted. So a start that was interrupted begins again. The disk needs
//! space for both.

use std::fs;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use env::{Disk as _, RealDisk};
use mvcc::engine::partition::Partition;
use mvcc::engine::{Engine as _, EngineError, Snapshot as _, Table, Write};
use storage::{DataDir, EngineOptions};
use store::RangeId;

use crate::Engine;
use crate::boot::partitions_of;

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
    /// An error of the data directory.
    #[error(transparent)]
    DataDir(#[from] storage::DataDirError),
    /// The engine contains damaged data.
    #[error("{}: {error}. {WHAT_TO_DO}", .path.display())]
    Damaged {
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

/// What an operator should do if the state on disk is damaged.
pub(crate) const WHAT_TO_DO: &str = "The disk may be failing. The other members have the data: remove this member from \
    the cluster, and add it again with an empty data directory";

/// The directories of an older version.
const OLD_FIRST: &str = "state";
const OLD_RANGES: &str = "ranges";

/// The size of the rows that are copied with one write. Every write is synced, so fewer and larger writes are faster.
const COPIED_BYTES: usize = 32 << 20;

/// How often the conversion logs its progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Opens the engine in this directory, or creates an empty one.
pub(crate) fn open_or_create(
    path: &Path,
    options: EngineOptions,
) -> Result<Arc<Engine>, StateEngineError> {
    let engine = Engine::open(RealDisk, path, options).map_err(|error| failed(path, error))?;
    Ok(Arc::new(engine))
}

/// Opens the engine of a member that has data. Returns `None` if it is missing.
pub(crate) fn open(
    data: &DataDir<RealDisk>,
    options: EngineOptions,
) -> Result<Option<Arc<Engine>>, StateEngineError> {
    let path = data.engine_dir();
    let old = [OLD_FIRST, OLD_RANGES].map(|name| data.path().join(name));
    if !path.exists() && !convert(data, &old, &options)? {
        return Ok(None);
    }
    delete(&old)?;
    open_or_create(&path, options).map(Some)
}

/// Deletes everything that a first start, of this or an older version, may have created.
pub(crate) fn remove(data: &DataDir<RealDisk>) -> Result<(), StateEngineError> {
    let old = [OLD_FIRST, OLD_RANGES].map(|name| data.path().join(name));
    delete(&[&old[..], &[data.engine_dir()]].concat())
}

fn delete(directories: &[PathBuf]) -> Result<(), StateEngineError> {
    for path in directories {
        match fs::remove_dir_all(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(StateEngineError::Io { path: path.clone(), error });
            }
            _ => {}
        }
    }
    Ok(())
}

/// Adds the directory of the engine to an error, and what an operator should do.
pub(crate) fn failed(path: &Path, error: EngineError) -> StateEngineError {
    let path = path.to_owned();
    match error {
        EngineError::Corrupted(_) => StateEngineError::Damaged { path, error },
        error => StateEngineError::Engine { path, error },
    }
}

/// Copies the engines of an older version into one. Returns false if there are none.
fn convert(
    data: &DataDir<RealDisk>,
    [first, ranges]: &[PathBuf; 2],
    options: &EngineOptions,
) -> Result<bool, StateEngineError> {
    let Some(newest) = newest_of_older_version(first, options)? else { return Ok(false) };
    tracing::info!(
        from = %newest.display(),
        "converting the state of an older version; afterwards, the older version cannot open it"
    );
    let path = data.engine_dir();
    let new = path.with_extension("new");
    delete(std::slice::from_ref(&new))?;
    let target = open_or_create(&new, options.clone())?;
    let [partition, _] = partitions_of(RangeId::FIRST);
    let into = Partition::new(Arc::clone(&target), partition);
    copy(&newest, options, &into)?;
    if ranges.exists() {
        copy(ranges, options, &*target)?;
    }
    drop((into, target));
    data.raise_format()?;
    let io = |error| StateEngineError::Io { path: path.clone(), error };
    fs::rename(&new, &path).map_err(io)?;
    RealDisk.sync_dir(data.path()).map_err(io)?;
    tracing::info!("converted the state");
    Ok(true)
}

/// While an older version received a snapshot, there were two directories. The one that has applied more is the state.
fn newest_of_older_version(
    dir: &Path,
    options: &EngineOptions,
) -> Result<Option<PathBuf>, StateEngineError> {
    let io = |error| StateEngineError::Io { path: dir.to_owned(), error };
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries.map_err(io)?,
    };
    let mut newest = None;
    for entry in entries {
        let path = entry.map_err(io)?.path();
        let engine = open_or_create(&path, options.clone())?;
        match mvcc::State::open(engine) {
            Ok(state) => newest = newest.max(Some((state.applied(), path))),
            Err(mvcc::OpenError::ImportUnfinished) => {}
            Err(mvcc::OpenError::Engine(error)) => return Err(failed(&path, error)),
        }
    }
    Ok(newest.map(|(_, path)| path))
}

/// Copies all rows of the engine in the directory `from`.
fn copy<E: mvcc::engine::Engine>(
    from: &Path,
    options: &EngineOptions,
    to: &E,
) -> Result<(), StateEngineError> {
    let source = open_or_create(from, options.clone())?;
    let read = |error| failed(from, error);
    let (_, bytes_total) = source.size_bytes().map_err(read)?;
    let snapshot = source.snapshot().map_err(read)?;
    let (mut writes, mut bytes, mut bytes_done) = (Vec::new(), 0, 0);
    let mut reported_at = Instant::now();
    for table in [Table::Latest, Table::Versions, Table::Events, Table::Meta] {
        let mut written = Ok(());
        let mut visit = |key: &[u8], value: &[u8]| {
            bytes += key.len() + value.len();
            let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            writes.push(Write::Put(table, key, value));
            if bytes < COPIED_BYTES {
                return ControlFlow::Continue(());
            }
            written = to.write(&std::mem::take(&mut writes));
            bytes_done += std::mem::take(&mut bytes) as u64;
            if reported_at.elapsed() >= REPORT_INTERVAL {
                reported_at = Instant::now();
                let percent = 100 * bytes_done / bytes_total.max(1);
                tracing::info!(percent, "converting the state");
            }
            if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        snapshot.scan(table, b"", None, &mut visit).map_err(read)?;
        written.map_err(read)?;
    }
    to.write(&writes).map_err(read)
}

#[cfg(test)]
mod tests {
    use mvcc::{Batch, Change, Commit, Record, State};
    use storage::Identity;

    use super::*;
    use crate::boot::open_range;

    const KEY: Bytes = Bytes::from_static(b"k");

    /// Writes this value of the key.
    fn write<E: mvcc::engine::Engine>(engine: Arc<E>, index: u64, value: &[u8]) {
        let mut state = State::open(engine).unwrap();
        let revision = state.revision().next();
        let record = Some(Record::new(&KEY, revision, revision, 1, value, None));
        let changes = vec![Change { key: KEY, record }];
        let commit = Some(Arc::new(Commit { revision, changes }));
        state.apply(Batch { index, term: 1, commit, ..Batch::default() });
        state.freeze().unwrap().run().unwrap();
    }

    fn value(engine: &Arc<Engine>, range: RangeId) -> Bytes {
        let state = open_range(engine, range, mvcc::Limits::default()).unwrap();
        let found = state.view().get(&KEY, state.revision()).unwrap();
        found.expect("the key").value().clone()
    }

    #[test]
    fn the_first_start_converts_the_state_of_an_older_version() {
        let dir = tempfile::tempdir().unwrap();
        let mut data = DataDir::open(RealDisk, dir.path()).unwrap();
        data.claim(Identity { cluster_id: 1, member_id: 1 }).unwrap();
        assert!(open(&data, EngineOptions::default()).unwrap().is_none());

        let old =
            |name: &str| open_or_create(&dir.path().join(name), EngineOptions::default()).unwrap();
        // The member was receiving a snapshot when it stopped, so there are two states.
        write(old("state/1"), 7, b"current");
        write(old("state/2"), 5, b"older");
        let range = RangeId(3);
        write(Arc::new(Partition::new(old("ranges"), partitions_of(range)[0])), 9, b"of range 3");
        // An earlier conversion was interrupted.
        write(old("engine.new"), 6, b"incomplete");

        for _start in 0..2 {
            let engine = open(&data, EngineOptions::default()).unwrap().expect("an engine");
            assert_eq!(value(&engine, RangeId::FIRST), "current");
            assert_eq!(value(&engine, range), "of range 3");
            let names = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
            let mut names: Vec<_> = names.collect();
            names.sort();
            assert_eq!(names, ["engine", "identity", "lock"]);
        }
    }
}
