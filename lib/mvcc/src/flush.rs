//! Flushes: write a frozen memtable to the engine.
//!
//! A flush writes the newest version of each key to `Latest`. Older versions go to `Versions`, including the one
//! that was in `Latest` before. Versions that compaction has made unreachable are not written. The keys that each
//! commit changed go to `Events`. The flush also stores a mark with the index of the last log entry that it
//! contains; after a restart, only later entries are replayed.
//!
//! A span deletion becomes a tombstone and an event for each of its keys, which the flush finds while it writes.
//!
//! All of this is one atomic write, unless the memtable is larger than `Limits::flush_write_bytes`. Then there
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
//! its mark. This creates the same versions and commits again, so the next flush overwrites the rows that the
//! interrupted one has written. The next flush may end at an earlier entry. It can then replace a row of `Latest`
//! by an older version. The newer version is not lost: the log still contains it.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bytes::{BufMut, Bytes, BytesMut};

use crate::chain::Newest;
use crate::deletion::DeletedKeys;

use crate::engine::{Engine, EngineError, Sink, Table, Write};
use crate::events::Events;
use crate::job::Job;
use crate::layout::{self, EventsWriter, VersionRow};
use crate::memtable::Listed;
use crate::meta::MetaScan;
use crate::span::SpanSet;
use crate::types::{KeySpan, Revision};
use crate::view::Levels;

/// A revision and the encoded record; `None` is a tombstone.
type Version<'a> = (Revision, Option<&'a [u8]>);

impl<E: Engine> Job<E> {
    /// Executes all writes of a flush except the last one.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn write_parts(&self, frozen: &Levels) -> Result<(), EngineError> {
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
        frozen: &Levels,
        start: Bytes,
        sink: &mut dyn Sink,
    ) -> Result<Option<Bytes>, EngineError> {
        let (compacted, bytes_max) = match self.is_one_write() {
            true => (self.mark.protected_from, usize::MAX),
            false => (Revision(0), self.limits.flush_write_bytes),
        };
        let mut deleted = Tombstones::new(frozen, &start)?;
        let span = KeySpan { start, end: None };
        let mut named = Newest::new(&frozen.active.versions, &span, u64::MAX, false);
        let (mut versions, mut bytes) = (Vec::new(), 0);
        let mut row = VersionRow::default();
        loop {
            let (next_named, next_deleted) = (named.head().map(|(key, _)| key), deleted.head());
            let Some(key) = next_named.into_iter().chain(next_deleted.as_deref()).min() else {
                return Ok(None);
            };
            if bytes > bytes_max {
                return Ok(Some(Bytes::copy_from_slice(key)));
            }
            versions.clear();
            if next_named == Some(key) {
                versions.extend(named.chain().map(|one| (one.revision(), one.value.as_deref())));
                named.advance();
            }
            if next_deleted.as_deref() == Some(key) {
                deleted.take(key, &mut versions)?;
            }
            write_key(key, &versions, compacted, &mut row, sink)?;
            bytes += versions.iter().map(|(_, value)| value.unwrap_or(key).len()).sum::<usize>();
        }
    }

    /// Writes the rows of `Events` and `Meta`.
    pub(crate) fn write_rest(
        &self,
        frozen: &Levels,
        sink: &mut dyn Sink,
    ) -> Result<(), EngineError> {
        self.write_events(frozen, sink)?;
        sink.set(Table::Meta, layout::MARK, Some(&self.mark.encode()))?;
        match self.disk.newest > self.mark.revision {
            true => Write::all(&[pending_row(self.disk.newest)], sink)?,
            false => sink.set(Table::Meta, layout::PENDING, None)?,
        }
        write_meta(frozen, sink)
    }

    fn write_events(&self, frozen: &Levels, sink: &mut dyn Sink) -> Result<(), EngineError> {
        let mut writer = EventsWriter::new(self.limits.events_row_bytes);
        let mut flush = |writer: &mut EventsWriter| {
            writer.take().iter().try_for_each(|(key, row)| sink.set(Table::Events, key, Some(row)))
        };
        for commit in frozen.active.commits() {
            match commit {
                Listed::Put(revision, key) => writer.push(revision, [(key, false, 0)]),
                Listed::Other(commit) if commit.is_large() => {
                    let mut parts = Events::new(frozen, commit.revision, commit.revision);
                    while let Some(part) = parts.next_keys()? {
                        writer.push_part(&part);
                        flush(&mut writer)?;
                    }
                }
                Listed::Other(commit) => {
                    let changes = commit.changes.iter();
                    let keys = changes
                        .map(|change| (&change.key[..], change.record.is_none(), change.position));
                    writer.push(commit.revision, keys);
                }
            }
            flush(&mut writer)?;
        }
        writer.finish();
        flush(&mut writer)
    }
}

/// Writes the meta rows of the memtable, and removes the rows of the engine that its span deletions cover.
fn write_meta(frozen: &Levels, sink: &mut dyn Sink) -> Result<(), EngineError> {
    let mut set =
        |key: &[u8], value: Option<&[u8]>| sink.set(Table::Meta, &layout::meta_row(key), value);
    let mut swept = SpanSet::default();
    frozen.deletions().for_each(|deletion| drop(swept.insert(&deletion.attached_rows())));
    let mut named = Newest::new(&frozen.active.meta, &KeySpan::all(), u64::MAX, false);
    for span in swept.spans().map(Some).chain([None]) {
        while let Some((key, value)) = named.head()
            && span.as_ref().is_none_or(|span| span.is_before_end(key))
        {
            if span.as_ref().is_none_or(|span| !span.contains(key)) {
                set(key, value.as_deref())?;
            }
            named.advance();
        }
        span.map_or(Ok(()), |span| MetaScan::changes(frozen, &span, &mut set))?;
    }
    Ok(())
}

/// The keys of all span deletions of a memtable, in key order.
struct Tombstones<'a> {
    deletions: Vec<(Revision, DeletedKeys<'a>)>,
    /// The next key of each deletion that has more, and its index.
    heads: BinaryHeap<Reverse<(Bytes, usize)>>,
}

impl<'a> Tombstones<'a> {
    fn new(frozen: &'a Levels, start: &Bytes) -> Result<Self, EngineError> {
        let deletions =
            frozen.deletions().map(|one| (one.commit.revision, one.keys_from(frozen, start)));
        let mut all = Self { deletions: deletions.collect(), heads: BinaryHeap::new() };
        (0..all.deletions.len()).try_for_each(|index| all.advance(index))?;
        Ok(all)
    }

    fn head(&self) -> Option<Bytes> {
        self.heads.peek().map(|Reverse((key, _))| key.clone())
    }

    /// Adds the tombstones of `key` to its versions, which stay sorted newest first.
    fn take(&mut self, key: &[u8], versions: &mut Vec<Version<'_>>) -> Result<(), EngineError> {
        while let Some(&Reverse((_, index))) = self.heads.peek().filter(|head| head.0.0 == key) {
            self.heads.pop();
            versions.push((self.deletions[index].0, None));
            self.advance(index)?;
        }
        versions.sort_by_key(|(revision, _)| Reverse(*revision));
        Ok(())
    }

    fn advance(&mut self, index: usize) -> Result<(), EngineError> {
        self.heads.extend(self.deletions[index].1.next()?.map(|key| Reverse((key, index))));
        Ok(())
    }
}

/// Writes the versions of a key, except those that a compaction at `compacted` makes unreachable.
fn write_key(
    key: &[u8],
    versions: &[Version<'_>],
    compacted: Revision,
    row: &mut VersionRow,
    sink: &mut dyn Sink,
) -> Result<(), EngineError> {
    let &(_, newest) = versions.first().expect("the key has a version");
    row.set_key(key);
    let mut oldest = None;
    // Newest first, which is also the order of the rows.
    for &(revision, value) in versions {
        if oldest.replace(revision).is_some() || value.is_none() {
            sink.set(Table::Versions, row.at(revision), Some(value.unwrap_or_default()))?;
        }
        if revision <= compacted {
            return sink.set(Table::Latest, key, newest);
        }
    }
    sink.supersede(key, newest, row.superseded_at(oldest.expect("the key has a version")))
}

pub(crate) fn pending_row(newest: Revision) -> Write {
    let mut row = BytesMut::new();
    row.put_i64(newest.0);
    Write::Put(Table::Meta, layout::PENDING.into(), row.freeze())
}
