//! Opens the state engine, which stores the states of all ranges of a member in partitions.
//!
//! # Data of older versions
//!
//! Older versions stored the state with redb. In format 2 of the data directory, all ranges shared the database in
//! `engine`. In format 1, the first range had its own in `state/N`, and all others shared the one in `ranges`. The first
//! start copies their rows. The new directory gets its final name when it is complete, and only then the old ones are
//! deleted. So a start that was interrupted begins again. The disk needs space for both.

use std::fs;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use env::{Disk as _, RealDisk};
use mvcc::engine::mem::MemEngine;
use mvcc::engine::partition::Partition;
use mvcc::engine::{EngineError, Table, Write};
use storage::data_dir::{FORMAT_PREVIOUS, raise_format};
use storage::legacy::Database;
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
    /// The converted state cannot be written.
    #[error("cannot convert the state of the older version, which is unchanged: {0}")]
    Conversion(EngineError),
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
pub(crate) const WHAT_TO_DO: &str = "The disk may be failing. The other members have the data: run `quorate repair` \
    on this host, or remove this member from the cluster and add it again with an empty data directory";

/// The size of the rows that are copied with one write. Every write is synced, so fewer and larger writes are faster.
const COPIED_BYTES: usize = 32 << 20;

/// How often the conversion logs its progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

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
    let [path, old @ ..] = directories(data);
    if !path.exists() && !convert(data, &old, &options)? {
        return Ok(None);
    }
    raise_format(&RealDisk, data.path(), FORMAT_PREVIOUS)?;
    delete(&old)?;
    open_or_create(&path, options).map(Some)
}

/// Deletes everything that a first start, of this or an older version, may have created.
pub(crate) fn remove(data: &DataDir<RealDisk>) -> Result<(), StateEngineError> {
    delete(&directories(data))
}

/// The directory of the engine, followed by those of older versions.
pub(crate) fn directories(data: &DataDir<RealDisk>) -> [PathBuf; 4] {
    let [shared, first, ranges] = ["engine", "state", "ranges"].map(|name| data.path().join(name));
    [data.engine_dir(), shared, first, ranges]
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
    [shared, first, ranges]: &[PathBuf; 3],
    options: &EngineOptions,
) -> Result<bool, StateEngineError> {
    let (first, shared) = match shared.exists() {
        true => (None, shared),
        false => match newest_of_format_1(first)? {
            None => return Ok(false),
            newest => (newest, ranges),
        },
    };
    tracing::info!(
        "converting the state of an older version; afterwards, the older version cannot open it"
    );
    let path = data.engine_dir();
    let new = path.with_extension("new");
    delete(std::slice::from_ref(&new))?;
    let target = open_or_create(&new, options.clone())?;
    let [partition, _] = partitions_of(RangeId::FIRST);
    let into = Partition::new(Arc::clone(&target), partition);
    let copied = first.iter().try_for_each(|first| copy(first, &Table::ALL, &into));
    let copied = copied.and_then(|()| copy(shared, &Table::ALL, &*target));
    drop((into, target));
    if copied.is_err() {
        // The older version may need the disk space.
        delete(std::slice::from_ref(&new))?;
    }
    copied?;
    raise_format(&RealDisk, data.path(), FORMAT_PREVIOUS)?;
    let io = |error| StateEngineError::Io { path: path.clone(), error };
    fs::rename(&new, &path).map_err(io)?;
    RealDisk.sync_dir(data.path()).map_err(io)?;
    tracing::info!("converted the state");
    Ok(true)
}

/// While an older version received a snapshot, there were two directories. The one that has applied more is the state.
fn newest_of_format_1(dir: &Path) -> Result<Option<PathBuf>, StateEngineError> {
    let io = |error| StateEngineError::Io { path: dir.to_owned(), error };
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries.map_err(io)?,
    };
    let mut newest = None;
    for entry in entries {
        let path = entry.map_err(io)?.path();
        let engine = Arc::new(MemEngine::new());
        copy(&path, &[Table::Meta], &*engine)?;
        match mvcc::State::open(engine) {
            Ok(state) => newest = newest.max(Some((state.applied(), path))),
            Err(mvcc::OpenError::ImportUnfinished) => {}
            Err(mvcc::OpenError::Engine(error)) => return Err(failed(&path, error)),
        }
    }
    Ok(newest.map(|(_, path)| path))
}

/// Copies tables of the database in the directory `from`, if there is one.
fn copy<E: mvcc::engine::Engine>(
    from: &Path,
    tables: &[Table],
    to: &E,
) -> Result<(), StateEngineError> {
    let read = |error| failed(from, error);
    let Some(source) = Database::open(from).map_err(read)? else { return Ok(()) };
    let rows_total = source.rows().map_err(read)?;
    let (mut writes, mut bytes, mut rows_done) = (Vec::new(), 0, 0);
    let mut reported_at = Instant::now();
    for &table in tables {
        let mut written = Ok(());
        let mut visit = |key: &[u8], value: &[u8]| {
            bytes += key.len() + value.len();
            let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            writes.push(Write::Put(table, key, value));
            if bytes < COPIED_BYTES {
                return ControlFlow::Continue(());
            }
            (rows_done, bytes) = (rows_done + writes.len() as u64, 0);
            written = to.write(&std::mem::take(&mut writes));
            if reported_at.elapsed() >= REPORT_INTERVAL {
                reported_at = Instant::now();
                let percent = 100 * rows_done / rows_total.max(1);
                tracing::info!(percent, "converting the state");
            }
            if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        source.scan(table, &mut visit).map_err(read)?;
        written.map_err(StateEngineError::Conversion)?;
    }
    to.write(&writes).map_err(StateEngineError::Conversion)
}

#[cfg(test)]
mod tests {
    use mvcc::engine::{Engine as _, Snapshot as _};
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
        let commit = Some(Arc::new(Commit::new(revision, changes)));
        state.apply(Batch { index, term: 1, commit, ..Batch::default() });
        state.freeze().unwrap().run().unwrap();
    }

    fn value(engine: &Arc<Engine>, range: RangeId) -> Bytes {
        let state = open_range(engine, range, mvcc::Limits::default()).unwrap();
        let found = state.view().get(&KEY, state.revision()).unwrap();
        found.expect("the key").value().clone()
    }

    /// Stores the rows like the oldest versions, without checksums. Returns the path of the file.
    fn store(dir: &Path, rows: &MemEngine) -> PathBuf {
        fs::create_dir_all(dir).unwrap();
        let path = dir.join("state.redb");
        let database = redb::Database::create(&path).unwrap();
        let transaction = database.begin_write().unwrap();
        for (table, name) in Table::ALL.into_iter().zip(["latest", "versions", "events", "meta"]) {
            let mut stored =
                transaction.open_table(redb::TableDefinition::<&[u8], &[u8]>::new(name)).unwrap();
            let mut insert = |key: &[u8], value: &[u8]| {
                stored.insert(key, value).unwrap();
                ControlFlow::Continue(())
            };
            rows.snapshot().unwrap().scan(table, b"", None, &mut insert).unwrap();
        }
        transaction.commit().unwrap();
        path
    }

    fn with_checksums(file: &[u8]) -> Vec<u8> {
        let sum = |(page, content): (u64, _)| {
            crc32c::crc32c_append(crc32c::crc32c(&page.to_le_bytes()), content).to_le_bytes()
        };
        let mut sums: Vec<u8> = (0..).zip(file.chunks(4096)).flat_map(sum).collect();
        assert!(sums.len() <= 4096, "one group of pages");
        sums.resize(4096, 0);
        [b"Qck1", &sums[4..], file].concat()
    }

    /// Returns a data directory, and an engine with a range other than the first.
    fn begin(dir: &Path) -> (DataDir<RealDisk>, Arc<MemEngine>) {
        let mut data = DataDir::open(RealDisk, dir).unwrap();
        data.claim(Identity { cluster_id: 1, member_id: 1 }).unwrap();
        assert!(open(&data, EngineOptions::default()).unwrap().is_none());
        // An earlier conversion was interrupted.
        write(
            open_or_create(&dir.join("tables.new"), EngineOptions::default()).unwrap(),
            6,
            b"incomplete",
        );
        let shared = Arc::new(MemEngine::new());
        write(
            Arc::new(Partition::new(Arc::clone(&shared), partitions_of(RangeId(3))[0])),
            9,
            b"of range 3",
        );
        (data, shared)
    }

    fn assert_converts(data: &DataDir<RealDisk>) {
        for _start in 0..2 {
            let engine = open(data, EngineOptions::default()).unwrap().expect("an engine");
            assert_eq!(value(&engine, RangeId::FIRST), "current");
            assert_eq!(value(&engine, RangeId(3)), "of range 3");
            let names = fs::read_dir(data.path()).unwrap().map(|entry| entry.unwrap().file_name());
            let mut names: Vec<_> = names.collect();
            names.sort();
            assert_eq!(names, ["identity", "lock", "tables"]);
        }
    }

    #[test]
    fn the_first_start_converts_format_1() {
        let dir = tempfile::tempdir().unwrap();
        let (data, shared) = begin(dir.path());
        store(&dir.path().join("ranges"), &shared);
        // The member was receiving a snapshot when it stopped, so there are two states.
        for (name, index, value) in [("state/1", 7, "current"), ("state/2", 5, "older")] {
            let rows = Arc::new(MemEngine::new());
            write(Arc::clone(&rows), index, value.as_bytes());
            store(&dir.path().join(name), &rows);
        }
        assert_converts(&data);
    }

    #[test]
    fn the_first_start_converts_format_2_unless_it_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let (data, shared) = begin(dir.path());
        write(
            Arc::new(Partition::new(Arc::clone(&shared), partitions_of(RangeId::FIRST)[1])),
            7,
            b"current",
        );
        let path = store(&dir.path().join("engine"), &shared);
        let intact = with_checksums(&fs::read(&path).unwrap());
        let mut damaged = intact.clone();
        damaged[intact.windows(7).position(|bytes| bytes == b"current").unwrap()] ^= 1;
        for damaged in [&damaged[..], &intact[..intact.len() / 2], &[]] {
            fs::write(&path, damaged).unwrap();
            let opened = open(&data, EngineOptions::default());
            assert!(matches!(opened, Err(StateEngineError::Damaged { .. })));
            assert!(fs::read(&path).unwrap() == damaged && !data.engine_dir().exists());
        }
        fs::write(&path, intact).unwrap();
        assert_converts(&data);
    }
}
