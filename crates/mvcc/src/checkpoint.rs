//! Checkpoints: write a frozen memtable to the engine.
//!
//! A checkpoint writes the newest version of each key to `Latest`. Older versions go to `Versions`, including the one
//! that was in `Latest` before. Versions that compaction has made unreachable are not written. The keys that each
//! commit changed go to `Events`. The checkpoint also stores a mark with the index of the last log entry that it
//! contains; after a restart, only later entries are replayed.
//!
//! All of this is one atomic write, unless the memtable is larger than `Limits::checkpoint_write_bytes`. Then there
//! are several writes, and a crash between them must do no harm:
//!
//! 1. The first write also stores the row `PENDING`. From then on, the tables may contain versions up to the revision
//!    in it.
//! 2. Each write contains the rows of `Latest` and of `Versions` for the same keys. So an old version is removed from
//!    `Latest` in the same write that adds it to `Versions`. These writes keep versions that compaction has made
//!    unreachable, because the mark in the engine still has the old compacted revision, and a state that is reopened
//!    must serve it.
//! 3. The last write contains the mark, removes `PENDING`, and contains all meta rows, because the engine does not keep
//!    their old values.
//!
//! After a crash, a reopened state ignores the versions that are too new (see [`crate::disk`]) and replays the log from
//! its mark. This creates the same versions and commits again, so the next checkpoint overwrites the rows that the
//! interrupted one has written. The next checkpoint may end at an earlier entry. It can then replace a row of `Latest`
//! by an older version. The newer version is not lost: the log still contains it. If the next checkpoint groups the
//! commits into other rows of `Events`, the old rows remain. They do no harm, because they contain the same commits.

use bytes::{BufMut, Bytes, BytesMut};

use crate::chain::Versions;
use crate::disk::read_record;
use crate::engine::{Engine, EngineError, Getter, Table, Write};
use crate::job::Job;
use crate::layout::{self, EventsWriter};
use crate::memtable::{Memtable, Slot};
use crate::types::{Record, Revision};

impl<E: Engine> Job<E> {
    /// Executes all writes of a checkpoint except the last one, which it returns.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn checkpoint(&self, frozen: &Memtable) -> Result<Vec<Write>, EngineError> {
        let whole = self.is_one_write();
        // broken StoresAppliedIndexBeforeData: {
        //     let mark = Write::Put(Table::Meta, layout::MARK.into(), self.mark.encode());
        //     self.engine.write(&[mark])?;
        // }
        let newest = self.disk.newest.max(self.mark.revision);
        let mut writer = Writer {
            engine: &*self.engine,
            bytes_max: if whole { usize::MAX } else { self.limits.checkpoint_write_bytes },
            pending: newest,
            batch: Batch::default(),
        };
        let covered_from = if whole { self.mark.compacted } else { Revision(0) };
        self.write_versions(frozen, &mut writer, covered_from)?;
        self.write_events(frozen, &mut writer)?;
        self.fill_meta(frozen, &mut writer.batch, newest);
        Ok(writer.batch.sorted())
    }

    fn write_versions(
        &self,
        frozen: &Memtable,
        writer: &mut Writer<'_, E>,
        covered_from: Revision,
    ) -> Result<(), EngineError> {
        let mut versions = frozen.versions.versions(u64::MAX);
        let mut latest = self.disk.snapshot.getter(Table::Latest);
        while self.write_key(&mut versions, &mut latest, &mut writer.batch, covered_from)? {
            writer.write_if_full()?;
        }
        Ok(())
    }

    /// Adds all versions of the next key to the batch. Returns `false` if there are no more keys.
    fn write_key(
        &self,
        versions: &mut Versions<'_, Slot>,
        latest: &mut Getter<'_>,
        batch: &mut Batch,
        covered_from: Revision,
    ) -> Result<bool, EngineError> {
        let Some((key, newest)) = versions.head() else { return Ok(false) };
        let key = key.clone();
        let newest_revision = newest.value().revision();
        let mut recreated = newest.value().follows_deletion();
        let newest = newest.value().record().cloned();
        let mut oldest = (newest_revision, newest.clone());
        // Whether compaction has made all older versions unreachable.
        let mut covered = newest_revision <= covered_from;
        // Newest first, which is also the order of the rows.
        let mut superseded = Vec::new();
        loop {
            versions.advance();
            let Some((_, version)) = versions.head().filter(|(other, _)| **other == key) else {
                break;
            };
            let slot = version.value();
            oldest = (slot.revision(), slot.record().cloned());
            recreated = slot.follows_deletion();
            if !covered {
                superseded.push(oldest.clone());
            }
            covered |= slot.revision() <= covered_from;
        }
        let old = self.old_latest(latest, &key, oldest.1.as_ref().filter(|_| !recreated))?;
        match newest {
            Some(record) => batch.latest(&key, record),
            None => {
                batch.version(&key, newest_revision, None);
                if old.is_some() {
                    batch.latest.push(Write::Delete(Table::Latest, key.clone()));
                }
            }
        }
        for (revision, record) in &superseded {
            batch.version(&key, *revision, record.as_ref());
        }
        if let Some(old) = old
            && old.mod_revision < oldest.0
            && !covered
        {
            batch.version(&key, old.mod_revision, Some(&old));
        }
        Ok(true)
    }

    /// The version of `key` in `Latest`, which the checkpoint replaces. `oldest` is the oldest version of the key in
    /// the memtable.
    fn old_latest(
        &self,
        latest: &mut Getter<'_>,
        key: &[u8],
        oldest: Option<&Record>,
    ) -> Result<Option<Record>, EngineError> {
        let clean = self.disk.newest == self.disk.mark.revision;
        if clean && oldest.is_some_and(|oldest| oldest.version == 1) {
            // This memtable contains the creation of the key, so `Latest` has no version of it.
            return Ok(None);
        }
        latest(key)?.map(|row| read_record(key, row)).transpose()
    }

    fn write_events(
        &self,
        frozen: &Memtable,
        writer: &mut Writer<'_, E>,
    ) -> Result<(), EngineError> {
        let mut row = EventsWriter::default();
        for commit in frozen.commits.iter() {
            row.push(commit);
            if row.len() >= self.limits.events_row_bytes {
                writer.batch.events(row.take());
                writer.write_if_full()?;
            }
        }
        writer.batch.events(row.take());
        Ok(())
    }

    fn fill_meta(&self, frozen: &Memtable, batch: &mut Batch, newest: Revision) {
        batch.meta.push(Write::Put(Table::Meta, layout::MARK.into(), self.mark.encode()));
        if newest > self.mark.revision {
            batch.meta.push(pending_row(newest));
        } else if self.disk.newest > self.disk.mark.revision || batch.is_late {
            batch.meta.push(Write::Delete(Table::Meta, layout::PENDING.into()));
        }
        let mut keys = frozen.meta.versions(u64::MAX);
        while let Some((key, newest)) = keys.head() {
            let row = layout::meta_row(key);
            batch.meta.push(match newest.value() {
                Some(value) => Write::Put(Table::Meta, row, value.clone()),
                None => Write::Delete(Table::Meta, row),
            });
            keys.advance_key();
        }
    }
}

pub(crate) fn pending_row(newest: Revision) -> Write {
    let mut row = BytesMut::new();
    row.put_i64(newest.0);
    Write::Put(Table::Meta, layout::PENDING.into(), row.freeze())
}

/// Collects rows and writes them to the engine whenever there are enough.
struct Writer<'a, E> {
    engine: &'a E,
    bytes_max: usize,
    pending: Revision,
    batch: Batch,
}

impl<E: Engine> Writer<'_, E> {
    fn write_if_full(&mut self) -> Result<(), EngineError> {
        self.engine.pause();
        if self.batch.bytes < self.bytes_max {
            return Ok(());
        }
        self.batch.meta.push(pending_row(self.pending));
        self.write()?;
        self.batch.is_late = true;
        Ok(())
    }

    fn write(&mut self) -> Result<(), EngineError> {
        self.engine.write(&std::mem::take(&mut self.batch).sorted())
    }
}

/// The rows of one write: a sorted list for each table.
#[derive(Default)]
struct Batch {
    latest: Vec<Write>,
    versions: Vec<Write>,
    events: Vec<Write>,
    meta: Vec<Write>,
    bytes: usize,
    /// Whether the job has already written another batch.
    is_late: bool,
}

impl Batch {
    fn latest(&mut self, key: &Bytes, record: Record) {
        self.bytes += key.len() + record.encoded.len() + size_of::<Write>();
        self.latest.push(Write::Put(Table::Latest, key.clone(), record.encoded));
    }

    fn version(&mut self, key: &[u8], revision: Revision, record: Option<&Record>) {
        let value = record.map_or_else(Bytes::new, |record| record.encoded.clone());
        let row = layout::version_row(key, revision);
        self.bytes += row.len() + value.len() + size_of::<Write>();
        self.versions.push(Write::Put(Table::Versions, row, value));
    }

    fn events(&mut self, row: Option<(Bytes, Bytes)>) {
        let Some((key, value)) = row else { return };
        self.bytes += key.len() + value.len() + size_of::<Write>();
        self.events.push(Write::Put(Table::Events, key, value));
    }

    fn sorted(self) -> Vec<Write> {
        let tables = [self.latest, self.versions, self.events, self.meta];
        let mut writes = Vec::with_capacity(tables.iter().map(Vec::len).sum());
        writes.extend(tables.into_iter().flatten());
        writes
    }
}
