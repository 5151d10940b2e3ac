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
//! 3. The last write contains the mark, removes `PENDING`, and contains the events and all meta rows, because the
//!    engine does not keep their old values.
//!
//! After a crash, a reopened state ignores the versions that are too new (see [`crate::disk`]) and replays the log from
//! its mark. This creates the same versions and commits again, so the next checkpoint overwrites the rows that the
//! interrupted one has written. The next checkpoint may end at an earlier entry. It can then replace a row of `Latest`
//! by an older version. The newer version is not lost: the log still contains it.

use std::cell::Cell;

use bytes::{BufMut, Bytes, BytesMut};

use crate::chain::Newest;
use crate::disk::read_record;
use crate::engine::{Engine, EngineError, Sink, Table, Write};
use crate::job::Job;
use crate::layout;
use crate::memtable::{Memtable, Slot};
use crate::types::{KeySpan, Revision};

impl<E: Engine> Job<E> {
    /// Executes all writes of a checkpoint except the last one.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn write_parts(&self, frozen: &Memtable) -> Result<(), EngineError> {
        // broken StoresAppliedIndexBeforeData: {
        //     let mark = Write::Put(Table::Meta, layout::MARK.into(), self.mark.encode());
        //     self.engine.write(&[mark])?;
        // }
        let pending = [pending_row(self.disk.newest.max(self.mark.revision))];
        let next = Cell::new((!self.is_one_write()).then(Bytes::new));
        while let Some(start) = next.take() {
            self.engine.write_with(&[], &|sink| {
                next.set(self.write_keys(frozen, start.clone(), sink)?);
                Write::all(&pending, sink)
            })?;
        }
        Ok(())
    }

    /// Writes the versions of the keys from `start` on. Returns the first key that does not fit into this write.
    pub(crate) fn write_keys(
        &self,
        frozen: &Memtable,
        start: Bytes,
        sink: &mut dyn Sink,
    ) -> Result<Option<Bytes>, EngineError> {
        let compacted = if self.is_one_write() { self.mark.compacted } else { Revision(0) };
        let mut keys =
            Newest::new(&frozen.versions, &KeySpan { start, end: None }, u64::MAX, false);
        let mut bytes = 0;
        while let Some((key, _)) = keys.head() {
            if bytes > self.limits.checkpoint_write_bytes {
                return Ok(Some(Bytes::copy_from_slice(key)));
            }
            write_key(&keys, compacted, sink)?;
            bytes += keys
                .chain()
                .map(|version| version.value.as_deref().unwrap_or(key).len())
                .sum::<usize>();
            keys.advance();
        }
        Ok(None)
    }

    /// Writes the rows of `Events` and `Meta`.
    pub(crate) fn write_rest(
        &self,
        frozen: &Memtable,
        sink: &mut dyn Sink,
    ) -> Result<(), EngineError> {
        for (key, row) in frozen.events_rows(self.limits.events_row_bytes) {
            sink.set(Table::Events, &key, Some(&row))?;
        }
        sink.set(Table::Meta, layout::MARK, Some(&self.mark.encode()))?;
        match self.disk.newest > self.mark.revision {
            true => Write::all(&[pending_row(self.disk.newest)], sink)?,
            false => sink.set(Table::Meta, layout::PENDING, None)?,
        }
        let mut keys = Newest::new(&frozen.meta, &KeySpan::all(), u64::MAX, false);
        while let Some((key, value)) = keys.head() {
            sink.set(Table::Meta, &layout::meta_row(key), value.as_deref())?;
            keys.advance();
        }
        Ok(())
    }
}

/// Writes the versions of the current key, except those that a compaction at `compacted` makes unreachable.
fn write_key(
    keys: &Newest<'_, Slot>,
    compacted: Revision,
    sink: &mut dyn Sink,
) -> Result<(), EngineError> {
    let (key, newest) = keys.head().expect("the cursor is at a key");
    let mut row = layout::VersionRow::of(key);
    let mut oldest = None;
    // Newest first, which is also the order of the rows.
    for version in keys.chain() {
        let (revision, value) = (version.revision(), version.value.as_deref());
        if oldest.replace(revision).is_some() || value.is_none() {
            sink.set(Table::Versions, row.at(revision), Some(value.unwrap_or_default()))?;
        }
        if revision <= compacted {
            return sink.set(Table::Latest, key, newest.as_deref());
        }
    }
    let Some(old) = sink.swap(Table::Latest, key, newest.as_deref())? else { return Ok(()) };
    let old = read_record(key, old)?;
    // Otherwise an interrupted checkpoint has written this row, and has moved the previous one.
    if Some(old.mod_revision) < oldest {
        sink.set(Table::Versions, row.at(old.mod_revision), Some(&old.encoded))?;
    }
    Ok(())
}

pub(crate) fn pending_row(newest: Revision) -> Write {
    let mut row = BytesMut::new();
    row.put_i64(newest.0);
    Write::Put(Table::Meta, layout::PENDING.into(), row.freeze())
}
