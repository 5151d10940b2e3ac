//! The interface to the storage engine: a few ordered tables, atomic batches and snapshots.

pub mod conformance;
mod limit;
pub mod mem;
pub mod partition;

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use crate::types::{KeySpan, Revision};
pub use limit::ReadLimit;

pub use crate::layout::Superseded;
pub use crate::record::{revision_of_summary, summary};
use partition::{number_of, shifted};

/// The tables of the engine. The keys of each table are ordered bytewise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Table {
    /// key -> its newest version. Contains only live keys, one row each.
    Latest,
    /// (key, revision) -> a superseded version or a tombstone.
    Versions,
    /// revision -> the keys that it changed. A row contains several revisions, or a part of one.
    Events,
    /// Everything except users' keys: applied index, leases, members, alarms.
    Meta,
}

impl Table {
    /// All tables, in their order.
    pub const ALL: [Table; 4] = [Table::Latest, Table::Versions, Table::Events, Table::Meta];
}

/// One write of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Sets `key` to `value`.
    Put(Table, Bytes, Bytes),
    /// Removes `key`, if it exists.
    Delete(Table, Bytes),
}

impl Write {
    /// The table and the key that it changes. Batches are sorted by them.
    #[must_use]
    pub fn place(&self) -> (Table, &Bytes) {
        match self {
            Write::Put(table, key, _) | Write::Delete(table, key) => (*table, key),
        }
    }

    /// Passes a batch to [`Sink::set`].
    pub fn all(batch: &[Write], sink: &mut dyn Sink) -> Result<(), EngineError> {
        batch.iter().try_for_each(|write| match write {
            Write::Put(table, key, value) => sink.set(*table, key, Some(value)),
            Write::Delete(table, key) => sink.set(*table, key, None),
        })
    }
}

/// Receives the rows of a write one by one, so that they never have to be in memory together. The keys of each table must
/// increase. The tables may alternate.
pub trait Sink {
    /// Writes a row. `None` removes it, if it exists.
    fn set(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) -> Result<(), EngineError>;

    /// Writes a row of [`Table::Latest`], and moves its old record to [`Table::Versions`]. An engine may do that without
    /// decompressing the record.
    fn supersede(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        old: Superseded<'_>,
    ) -> Result<(), EngineError>;
}

/// Produces the rows of a write. An engine may call it several times, and each call must produce the same rows.
pub type Fill<'a> = &'a (dyn Fn(&mut dyn Sink) -> Result<(), EngineError> + 'a);

/// A sink for engines that need a whole batch.
struct Collected<'a> {
    snapshot: &'a dyn Snapshot,
    rows: BTreeMap<(Table, Bytes), Option<Bytes>>,
}

impl Collected<'_> {
    fn add(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) -> Option<Option<Bytes>> {
        self.rows.insert((table, Bytes::copy_from_slice(key)), value.map(Bytes::copy_from_slice))
    }

    fn replace(&mut self, replace: &Replace) -> Result<(), EngineError> {
        let (&Replace { table, ref span, .. }, snapshot) = (replace, self.snapshot);
        snapshot.scan_keys(table, &span.start, span.end.as_deref(), &mut |key| {
            self.add(table, key, None);
            ControlFlow::Continue(())
        })?;
        let Some((span, shift)) = replace.source_span() else { return Ok(()) };
        snapshot.scan(table, &span.start, span.end.as_deref(), &mut |key, value| {
            self.add(table, &shifted(key, shift), Some(value));
            ControlFlow::Continue(())
        })
    }
}

impl Sink for Collected<'_> {
    fn set(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) -> Result<(), EngineError> {
        self.add(table, key, value);
        Ok(())
    }

    fn supersede(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        old: Superseded<'_>,
    ) -> Result<(), EngineError> {
        let written = self.add(Table::Latest, key, value);
        if let Some(record) = written.map_or_else(|| self.snapshot.get(Table::Latest, key), Ok)?
            && let Some(key) = old.key(&summary(&record).concat(), &mut Vec::new())?
        {
            self.add(Table::Versions, key, Some(&record));
        }
        Ok(())
    }
}

/// Replaces all rows of a span.
#[derive(Clone, Debug)]
pub struct Replace {
    /// The table.
    pub table: Table,
    /// The keys of the rows.
    pub span: KeySpan,
    /// The [partition] whose rows in the same span are the new rows. With `None`, the span becomes empty.
    pub source: Option<u64>,
}

impl Replace {
    /// The span of the source's rows, and by how much their keys must be [`shifted`].
    ///
    /// # Panics
    /// If there is a source, and the span does not lie in one partition.
    #[must_use]
    pub fn source_span(&self) -> Option<(KeySpan, u64)> {
        let source = self.source?;
        let KeySpan { start, end } = &self.span;
        let (target, end) = number_of(start).zip(end.as_ref()).expect("the span is in a partition");
        assert!(end[..] <= (target + 1).to_be_bytes()[..], "the span is in one partition");
        let back = |key| shifted(key, source.wrapping_sub(target)).into_owned().into();
        Some((KeySpan::new(back(start), back(end)), target.wrapping_sub(source)))
    }
}

/// How eagerly an engine frees the space of replaced rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LsmCompactionMode {
    /// Like `SaveWork`, but LSM compactions wait as long as they can, because clients are active and the disk has free space.
    Postpone,
    /// When there are enough of them to justify the work.
    #[default]
    SaveWork,
    /// Earlier, because there are few writes.
    Balanced,
    /// As soon as possible.
    SaveSpace,
}

/// Why the engine failed. Only `Full` and `ReadLimit` may be retried; the store stops after any other error.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The file system reported an error.
    #[error("state engine I/O: {0}")]
    Io(#[from] std::io::Error),
    /// The disk has no space for the write. Nothing has changed, and the write may be retried.
    #[error("not enough free space for the state: {free_bytes} bytes are free")]
    Full {
        /// The free space in the file system.
        free_bytes: u64,
    },
    /// The thread has exceeded its [`ReadLimit`]. The read may be retried without one.
    #[error("the read exceeds its limit of bytes")]
    ReadLimit,
    /// The data differs from what was written.
    #[error("state engine corrupted: {0}")]
    Corrupted(String),
    /// A later release has written the data. The text names its format.
    #[error("{0}")]
    Later(String),
}

/// A storage engine. Only one thread writes at a time, and readers never wait for it.
pub trait Engine: Send + Sync + 'static {
    /// A snapshot, which never changes.
    type Snapshot: Snapshot;

    /// Writes the whole batch or nothing, and returns when it is durable. The batch is sorted by (table, key), without
    /// duplicates.
    fn write(&self, batch: &[Write]) -> Result<(), EngineError>;

    /// Like [`Engine::write`], but first replaces spans in the same atomic write. No replaced span may be the source of
    /// a later one.
    fn replace(&self, spans: &[Replace], batch: &[Write]) -> Result<(), EngineError> {
        self.write_with(spans, &|sink| Write::all(batch, sink))
    }

    /// Like [`Engine::replace`], with the rows that `fill` produces.
    ///
    /// The provided implementation collects them in one batch, with all rows of the spans.
    fn write_with(&self, spans: &[Replace], fill: Fill<'_>) -> Result<(), EngineError> {
        let mut sink = Collected { snapshot: &self.snapshot()?, rows: BTreeMap::new() };
        spans.iter().try_for_each(|span| sink.replace(span))?;
        fill(&mut sink)?;
        let batch = sink.rows.into_iter().map(|((table, key), value)| match value {
            Some(value) => Write::Put(table, key, value),
            None => Write::Delete(table, key),
        });
        self.write(&batch.collect::<Vec<_>>())
    }

    /// The state as of the last completed write.
    fn snapshot(&self) -> Result<Self::Snapshot, EngineError>;

    /// The size of the files without compression, and how much of it is in use, in bytes.
    fn size_bytes(&self) -> Result<(u64, u64), EngineError>;

    /// Returns unused space to the file system without blocking readers.
    fn shrink(&self) -> Result<(), EngineError>;

    /// Whether [`Engine::run_lsm_compaction`] has work. Does not wait for the disk or for the writer.
    fn needs_lsm_compaction(&self, _mode: LsmCompactionMode) -> bool {
        false
    }

    /// Does a limited amount of work that makes reads faster or frees space. The rows stay the same.
    fn run_lsm_compaction(&self, _mode: LsmCompactionMode) -> Result<(), EngineError> {
        Ok(())
    }

    /// Tells the engine that its disk will be full after `free_space_bytes` more; `None` if that should not affect LSM compactions.
    /// Garbage, and files that only old snapshots use, may then take only a part of that free space.
    fn set_low_free_space(&self, _free_space_bytes: Option<u64>) {}

    /// The disk space that will return when the due LSM compactions and the readers of old snapshots have ended. Does not wait for the disk or
    /// for the writer.
    fn reclaimable_bytes(&self, _mode: LsmCompactionMode) -> u64 {
        0
    }

    /// Frees the disk space that only dropped snapshots have used. Writes and LSM compactions do this, too. If another thread is
    /// already in this function, the engine may leave the work to it, and return at once.
    fn free_unused(&self) {}

    /// A thread that prepares a write calls this between small pieces of work. The engine may slow it down here.
    fn pause(&self) {}
}

/// Called with the key and the value of each row, until it returns `Break`.
pub type Visit<'a> = &'a mut (dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a);

/// The data of an engine at one point in time.
pub trait Snapshot: Send + Sync + 'static {
    /// The value of `key`.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Like [`Snapshot::get`], for a value that is not worth a place in a cache.
    fn get_once(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get(table, key)
    }

    /// Calls `visit` for the rows with `start <= key < end`, in key order, until it returns `Break`. If `end` is
    /// `None`, the span reaches to the end of the table.
    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), EngineError>;

    /// Like [`Snapshot::scan`], for a caller that keeps the values. They may share their memory with other rows.
    fn scan_shared(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], Bytes) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        self.scan(table, start, end, &mut |key, value| visit(key, Bytes::copy_from_slice(value)))
    }

    /// Like [`Snapshot::scan_shared`] for [`Table::Latest`]. An engine may skip the records that are newer than the revision.
    fn scan_until(
        &self,
        _revision: Revision,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], Bytes) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        self.scan_shared(Table::Latest, start, end, visit)
    }

    /// Like [`Snapshot::scan`], without reading the values.
    fn scan_keys(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        self.scan(table, start, end, &mut |key, _| visit(key))
    }

    /// Calls `visit` with the key and the length of the value of each row in the spans, which are sorted and do not overlap. An engine
    /// may need much less time for that than for a scan of each span.
    fn scan_spans(
        &self,
        table: Table,
        spans: &[Range<Bytes>],
        visit: &mut dyn FnMut(&[u8], usize),
    ) -> Result<(), EngineError> {
        spans.iter().try_for_each(|span| {
            self.scan(table, &span.start, Some(&span.end), &mut |key, value| {
                visit(key, value.len());
                ControlFlow::Continue(())
            })
        })
    }

    /// The [`summary`] of a row of [`Table::Latest`]. An engine may store it with the key, and then reads no value.
    fn get_summary(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        Ok(self.get(Table::Latest, key)?.map(|value| summary(&value).concat()))
    }

    /// Scans [`Table::Latest`], and passes the [`summary`] of each row instead of its value.
    fn scan_summaries(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.scan(Table::Latest, start, end, &mut |key, value| visit(key, &summary(value).concat()))
    }

    /// The uncompressed size of the rows with `start <= key < end`. An engine may add a few bytes for each row.
    ///
    /// The provided implementation reads all these rows.
    fn row_bytes(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Result<u64, EngineError> {
        let mut bytes = 0;
        self.scan(table, start, end, &mut |key, value| {
            bytes += (key.len() + value.len()) as u64;
            ControlFlow::Continue(())
        })?;
        Ok(bytes)
    }

    /// Like [`Snapshot::scan`], in reverse order.
    fn scan_back(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), EngineError>;
}
