//! The state engine: [`RedbEngine`] implements the storage trait of `mvcc` with redb.
//!
//! A put does not wait for the engine. Applied batches remain in memory, where the log protects them. From time to
//! time, the node writes them to the engine as one large, sorted and deduplicated batch, together with the applied
//! index. So the engine must mainly be good at reads, at fast restarts, and at cheap snapshots.
//! `docs/decisions/0001-state-engine.md` compares the candidates.
//!
//! Each [`Table`] is a redb table of byte strings. Two more tables store the number of bytes in use (`account`).
//!
//! # Durability
//!
//! A batch is one transaction with `Durability::Immediate` and quick repair: redb stores the state of its allocator
//! with every commit, and the commit has two phases. So opening the file after a crash takes milliseconds, without a
//! scan of the whole file.
//!
//! # Shrinking
//!
//! redb's own compaction needs exclusive access to the file. Instead, [`RedbEngine::shrink`] copies the rows of a
//! snapshot into a new file, in the order of their keys, which also fills the pages better. Meanwhile, batches are
//! written to the old file, and the engine copies the keys that they changed again, in several rounds. Only the last
//! and small round blocks writers. Readers are never blocked: a snapshot keeps the old file open. The disk needs
//! space for both files. If it does not have enough, the engine keeps the old file unchanged.
//!
//! # Damage
//!
//! Every page has a checksum, which is verified when the page is read (`pages`). If it is wrong, the engine returns
//! [`EngineError::Corrupted`], and [`RedbEngine::damage`] describes the damage. redb panics on some kinds of damage. The
//! engine catches these panics and returns the same error. After any failed write, the engine refuses all further writes,
//! and redb refuses reads, too.
//!
//! # A full disk
//!
//! redb cannot continue after a write that ran out of disk space. So the engine estimates generously how much space a
//! batch needs, and reserves it in [`Room`] until the batch is written. Unused space inside the file counts, too. If
//! there is not enough space, the engine returns [`EngineError::Full`] before it begins to write, and the caller may
//! retry.
//!
//! Another program may use up the reserved space during the write. Then the write waits until there is space again
//! ([`RedbEngine::repeat_when_full`]). redb only notices that a sync takes long, and readers do not wait (`backend`).
//!
//! # Caveats
//!
//! - A snapshot keeps all pages that it can read. So the file grows by everything that is overwritten meanwhile.
//! - A disk that loses a write returns an older page together with its older checksum. This is found by comparing the
//!   hashes of replicas (`HashKV`), which cover the newest version of each key.

mod account;
mod backend;
mod pages;
mod shrink;

#[cfg(test)]
mod tests;

use std::any::Any;
use std::collections::BTreeSet;
use std::io;
use std::ops::{Bound, ControlFlow};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use bytes::Bytes;
use env::{Disk, DiskFile};
use mvcc::engine::{Engine, EngineError, Snapshot, Table, Write};
use redb::{ReadableDatabase, TableDefinition};

use crate::room::{Claim, Room};
use account::Account;
use backend::{Backend, Patience};
use pages::{Damage, Pages};

pub use backend::OnFull;

type Rows = TableDefinition<'static, &'static [u8], &'static [u8]>;
type RowRange = redb::Range<'static, &'static [u8], &'static [u8]>;
type OpenTable = redb::ReadOnlyTable<&'static [u8], &'static [u8]>;

/// The tables in redb, in the order of [`slot`].
const TABLES: [Rows; 4] = [
    TableDefinition::new("latest"),
    TableDefinition::new("versions"),
    TableDefinition::new("events"),
    TableDefinition::new("meta"),
];

const FILE: &str = "state.redb";
const NEW_FILE: &str = "state.redb.new";

/// The maximum disk space for one byte of a row. Pages are not full, and redb copies them when they change. A long
/// value has its own pages, and their number is a power of two.
const BYTES_A_BYTE: u64 = 2;

/// The maximum disk space that a batch needs in addition to its rows.
const SLACK_BYTES: u64 = 2 << 20;

const fn slot(table: Table) -> usize {
    match table {
        Table::Latest => 0,
        Table::Versions => 1,
        Table::Events => 2,
        Table::Meta => 3,
    }
}

/// The options of the engine.
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// The size of redb's page cache. Up to half of it holds modified pages. A batch that modifies more is written in
    /// several parts, which costs almost twice as much.
    pub cache_bytes: usize,
    /// Reservations of disk space, shared with the log and other engines on the same disk.
    pub room: Room,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self { cache_bytes: 128 << 20, room: Room::default() }
    }
}

/// A database file. A shrink replaces it by a new one.
struct Generation<D: Disk> {
    database: redb::Database,
    // A second handle of the file, to read its length.
    file: D::File,
    patience: Patience,
    has_checksums: bool,
    account: Account,
}

/// The state that only one writer at a time may use.
struct Writer {
    /// The first error of a write.
    failed: Option<String>,
    /// During a shrink: the keys that were written since it began.
    touched: Option<BTreeSet<(Table, Bytes)>>,
}

/// The state engine. See the [module](self).
pub struct RedbEngine<D: Disk> {
    disk: D,
    dir: PathBuf,
    options: EngineOptions,
    current: RwLock<Arc<Generation<D>>>,
    writer: Mutex<Writer>,
    /// Locked during a shrink.
    shrinking: Mutex<()>,
    on_full: Mutex<Option<OnFull>>,
    damage: Damage,
}

/// An immutable snapshot of a [`RedbEngine`].
pub struct RedbSnapshot<D: Disk> {
    tables: [OpenTable; 4],
    // Dropped last, because the tables need the open file.
    _generation: Arc<Generation<D>>,
}

impl<D: Disk> RedbEngine<D> {
    /// Opens the engine in `dir`, or creates an empty one.
    ///
    /// # Errors
    /// `Io` if the file system returns an error or the file is in use, `Corrupted` if the file is damaged.
    pub fn open(disk: D, dir: &Path, options: EngineOptions) -> Result<Self, EngineError> {
        disk.create_dir_all(dir)?;
        // An interrupted shrink or creation left this file behind.
        match disk.remove(&dir.join(NEW_FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
        let exists = match disk.open(&dir.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            other => other.map(|_| true)?,
        };
        let damage = Damage::default();
        let generation = if exists {
            Generation::open(&disk, dir, FILE, &options, &damage)?
        } else {
            // The file gets its final name only when it is complete, so that a crash leaves no file that looks
            // damaged.
            let generation = Generation::open(&disk, dir, NEW_FILE, &options, &damage)?;
            disk.rename(&dir.join(NEW_FILE), &dir.join(FILE))?;
            generation
        };
        disk.sync_dir(dir)?;
        Ok(Self {
            disk,
            dir: dir.to_path_buf(),
            options,
            current: RwLock::new(Arc::new(generation)),
            writer: Mutex::new(Writer { failed: None, touched: None }),
            shrinking: Mutex::new(()),
            on_full: Mutex::new(None),
            damage,
        })
    }

    /// From now on, a batch whose space disappears while it is being written waits as long as `on_full` returns true.
    /// Without this function, or when `on_full` returns false, the write fails, and the engine must be opened again.
    ///
    /// This does not apply to [`Engine::shrink`], because its failure is harmless and frees space.
    pub fn repeat_when_full(&self, on_full: OnFull) {
        *self.on_full.lock().unwrap_or_else(PoisonError::into_inner) = Some(on_full);
    }

    /// The first damage that a read has found in the file. The process should stop then: the damaged data cannot be read,
    /// and more may be damaged.
    #[must_use]
    pub fn damage(&self) -> Option<String> {
        self.damage.get().cloned()
    }

    /// Whether the file has checksums. An older version may have created it without them. [`Engine::shrink`] adds them.
    #[must_use]
    pub fn has_checksums(&self) -> bool {
        self.current().has_checksums
    }

    /// The size of the rows in one [partition](mvcc::engine::partition), in bytes.
    #[must_use]
    pub fn partition_bytes(&self, number: u64) -> u64 {
        self.current().account.partition_bytes(number)
    }

    fn current(&self) -> Arc<Generation<D>> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn writer(&self) -> Result<MutexGuard<'_, Writer>, EngineError> {
        let writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        match &writer.failed {
            None => Ok(writer),
            Some(reason) => {
                Err(io::Error::other(format!("an earlier write failed: {reason}")).into())
            }
        }
    }
}

impl<D: Disk> RedbEngine<D> {
    /// Reserves the disk space for a batch of `batch_bytes` until the returned value is dropped.
    fn claim(
        &self,
        batch_bytes: usize,
        free: impl Fn() -> Result<u64, EngineError>,
    ) -> Result<Claim<'_>, EngineError> {
        let needed_bytes = BYTES_A_BYTE * batch_bytes as u64 + SLACK_BYTES;
        let claim = self.options.room.claim(needed_bytes, free)?;
        claim.map_err(|free_bytes| EngineError::Full { needed_bytes, free_bytes })
    }

    /// The number of bytes by which the state can still grow: the free space of the disk, and unused space inside the
    /// file. Only half of the unused space counts, because some of it is fragmented or kept by snapshots.
    ///
    /// # Errors
    /// See [`Engine::size_bytes`].
    pub fn room_bytes(&self) -> Result<u64, EngineError> {
        let file_bytes = self.current().file.allocated_bytes()?;
        let (_, used_bytes) = self.size_bytes()?;
        let unused_bytes = file_bytes.saturating_sub(BYTES_A_BYTE * used_bytes);
        Ok(self.disk.free_bytes(&self.dir)? + unused_bytes / 2)
    }
}

impl<D: Disk> Generation<D> {
    fn open(
        disk: &D,
        dir: &Path,
        name: &str,
        options: &EngineOptions,
        damage: &Damage,
    ) -> Result<Self, EngineError> {
        let path = dir.join(name);
        let open = || match disk.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(&path),
            other => other,
        };
        let (stored, file) = (open()?, open()?);
        fenced(|| {
            let mut builder = redb::Builder::new();
            builder.set_cache_size(options.cache_bytes);
            let room = options.room.clone();
            let (disk, dir) = (disk.clone(), dir.to_path_buf());
            let patience = Patience::default();
            let pages = Pages::open(stored, Arc::clone(damage))?;
            let has_checksums = pages.has_checksums();
            let backend = Backend::new(pages, disk, dir, room, patience.clone());
            let database = builder.create_with_backend(backend).map_err(wrong)?;
            let stored = Account::read(&database.begin_read().map_err(wrong)?)?;
            let (is_new, account) = (stored.is_none(), stored.unwrap_or_default());
            let generation = Self { database, file, patience, has_checksums, account };
            if is_new {
                // The first write creates all tables.
                generation.write(std::iter::empty())?;
            }
            Ok(generation)
        })
    }

    fn begin(&self) -> Result<redb::WriteTransaction, EngineError> {
        let mut transaction = self.database.begin_write().map_err(wrong)?;
        transaction.set_durability(redb::Durability::Immediate).map_err(wrong)?;
        transaction.set_quick_repair(true);
        Ok(transaction)
    }

    /// Writes the rows in one transaction. `None` removes a row.
    fn write<'a>(
        &self,
        rows: impl Iterator<Item = (Table, &'a [u8], Option<&'a [u8]>)>,
    ) -> Result<(), EngineError> {
        let transaction = self.begin()?;
        let mut update = self.account.update();
        {
            let [a, b, c, d] = TABLES;
            let open = |table| transaction.open_table(table).map_err(wrong);
            let mut tables = [open(a)?, open(b)?, open(c)?, open(d)?];
            for (table, key, value) in rows {
                let table = &mut tables[slot(table)];
                let old = match value {
                    Some(value) => table.insert(key, value).map_err(wrong)?,
                    None => table.remove(key).map_err(wrong)?,
                };
                update.replace(key, old.as_ref().map(redb::AccessGuard::value), value);
            }
        }
        update.commit(transaction)
    }

    fn snapshot(self: Arc<Self>) -> Result<RedbSnapshot<D>, EngineError> {
        let read = self.database.begin_read().map_err(wrong)?;
        let open = |table| read.open_table(table).map_err(wrong);
        let [a, b, c, d] = TABLES;
        let tables = [open(a)?, open(b)?, open(c)?, open(d)?];
        Ok(RedbSnapshot { tables, _generation: self })
    }
}

impl<D: Disk> Engine for RedbEngine<D> {
    type Snapshot = RedbSnapshot<D>;

    fn write(&self, batch: &[Write]) -> Result<(), EngineError> {
        let mut writer = self.writer()?;
        let bytes = |write: &Write| match write {
            Write::Put(_, key, value) => key.len() + value.len(),
            Write::Delete(_, key) => key.len(),
        };
        let _claim = self.claim(batch.iter().map(bytes).sum(), || self.room_bytes())?;
        let current = self.current();
        let rows = batch.iter().map(|write| match write {
            Write::Put(table, key, value) => (*table, &key[..], Some(&value[..])),
            Write::Delete(table, key) => (*table, &key[..], None),
        });
        let on_full = self.on_full.lock().unwrap_or_else(PoisonError::into_inner).clone();
        current.patience.set(on_full);
        let written = fenced(|| current.write(rows));
        current.patience.set(None);
        if let Err(error) = &written {
            writer.failed = Some(error.to_string());
        } else if let Some(touched) = &mut writer.touched {
            touched.extend(batch.iter().map(|write| match write {
                Write::Put(table, key, _) | Write::Delete(table, key) => (*table, key.clone()),
            }));
        }
        written
    }

    fn snapshot(&self) -> Result<RedbSnapshot<D>, EngineError> {
        fenced(|| self.current().snapshot())
    }

    fn size_bytes(&self) -> Result<(u64, u64), EngineError> {
        let current = self.current();
        let total = current.file.len()?;
        Ok((total, current.account.total_bytes().min(total)))
    }

    fn shrink(&self) -> Result<(), EngineError> {
        self.copy_and_swap()
    }
}

impl<D: Disk> RedbSnapshot<D> {
    fn range(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Result<Option<RowRange>, EngineError> {
        if end.is_some_and(|end| end <= start) {
            return Ok(None);
        }
        let end = end.map_or(Bound::Unbounded, Bound::Excluded);
        let range = self.tables[slot(table)].range::<&[u8]>((Bound::Included(start), end));
        Ok(Some(range.map_err(wrong)?))
    }
}

impl<D: Disk> Snapshot for RedbSnapshot<D> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        fenced(|| {
            let value = self.tables[slot(table)].get(key).map_err(wrong)?;
            Ok(value.map(|value| Bytes::copy_from_slice(value.value())))
        })
    }

    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let Some(mut range) = fenced(|| self.range(table, start, end))? else { return Ok(()) };
        while let Some((key, value)) = fenced(|| range.next().transpose().map_err(wrong))? {
            // Not fenced: a panic of `visit` is a bug of the caller, not damage.
            if visit(key.value(), value.value()).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn scan_back(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let Some(mut range) = fenced(|| self.range(table, start, end))? else { return Ok(()) };
        while let Some((key, value)) = fenced(|| range.next_back().transpose().map_err(wrong))? {
            if visit(key.value(), value.value()).is_break() {
                break;
            }
        }
        Ok(())
    }
}

/// Runs `work` and returns a panic as an error. redb panics only if the file is damaged.
///
/// This is safe although the panic may interrupt redb at any point. After a failed write, the engine refuses all
/// further writes. Reads do not change the state of a snapshot.
fn fenced<T>(work: impl FnOnce() -> Result<T, EngineError>) -> Result<T, EngineError> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        Err(EngineError::Corrupted(format!("redb panicked: {}", message(&*panic))))
    })
}

fn message(panic: &(dyn Any + Send)) -> &str {
    panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("without a message")
}

/// Converts an error of redb.
fn wrong(error: impl Into<redb::Error>) -> EngineError {
    match error.into() {
        redb::Error::Io(error) if error.kind() == io::ErrorKind::InvalidData => {
            EngineError::Corrupted(error.to_string())
        }
        redb::Error::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            EngineError::Corrupted(format!("the file is shorter than it should be: {error}"))
        }
        redb::Error::Io(error) => EngineError::Io(error),
        redb::Error::Corrupted(what) => EngineError::Corrupted(what),
        other => EngineError::Io(io::Error::other(other)),
    }
}
