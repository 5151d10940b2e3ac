//! Removes the rows that compaction has made obsolete.
//!
//! A compaction takes effect when its batch is applied: from then on, reads below its revision fail. The obsolete rows
//! are removed later, in small steps in the background.
//!
//! A step reads the next commits in `Events`, up to the compacted revision. If such a commit changed a key, clients can
//! no longer read older versions of it, so the step removes them from `Versions`. If the commit deleted the key, the
//! step also removes the tombstone. All of this is one write; otherwise an old version could become visible again after
//! the removal of its tombstone. Rows of `Events` are removed if all their commits are below the compacted revision.
//! The commit at the compacted revision stays, because a watch may start there.
//!
//! The removal stops at the [protected history](crate::protected). The further steps only count its size.
//!
//! A step may end within a large commit. The mark then says how many of its changes are done.
//!
//! A step only considers compactions that are part of the engine's [`Mark`]. After a crash, the state starts with the
//! compacted revision of that mark and must be able to serve it.

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use crate::engine::{Engine, EngineError, Table, Write};
use crate::events::{EventPosition, next_on_disk};
use crate::job::Job;
use crate::layout::{self, EventKey, Mark};
use crate::types::Revision;

/// The number of keys whose old versions one scan finds.
const KEYS_PER_PAUSE: usize = 128;

impl<E: Engine> Job<E> {
    /// Returns the write of one step, and the mark after it.
    pub(crate) fn collect(&self) -> Result<(Vec<Write>, Mark), EngineError> {
        let mut batch = Vec::new();
        let has_garbage = self.disk.mark.collected < self.disk.mark.protected_from;
        let mark =
            if has_garbage { self.remove_garbage(&mut batch)? } else { self.count_protected()? };
        batch.push(Write::Put(Table::Meta, layout::MARK.into(), mark.encode()));
        Ok((batch, mark))
    }

    fn remove_garbage(&self, batch: &mut Vec<Write>) -> Result<Mark, EngineError> {
        let (keys, next) = self.walk()?;
        let (collected, collected_changes) = (next.revision().previous(), next.offset());
        let spans = keys.iter().map(|(key, last)| self.versions_behind(key, last));
        let spans = spans.collect::<Result<Vec<_>, _>>()?;
        let mut removed_bytes = 0;
        for some in spans.chunks(KEYS_PER_PAUSE) {
            self.disk.snapshot.scan_spans(Table::Versions, some, &mut |row, value_bytes| {
                removed_bytes += crate::protected::version_bytes(row, value_bytes);
                batch.push(Write::Delete(Table::Versions, Bytes::copy_from_slice(row)));
            })?;
            self.engine.pause();
        }
        self.events_behind(collected, batch)?;
        let tally = self.disk.mark.tally.after_collection(collected, removed_bytes);
        Ok(Mark { collected, collected_changes, tally, ..self.disk.mark })
    }

    /// Returns the keys that the next commits changed, each with its last change, and the position after them.
    fn walk(&self) -> Result<(BTreeMap<Bytes, LastChange>, EventPosition), EngineError> {
        let mark = &self.disk.mark;
        let (mut keys, mut row) = (BTreeMap::new(), VecDeque::new());
        let (mut changes, mut bytes) = (0, 0);
        let mut next = EventPosition::new(mark.collected.next(), mark.collected_changes);
        while changes < self.limits.collect_changes && bytes < self.limits.collect_bytes {
            let part = next_on_disk(&self.disk, &mut row, &next)?;
            let Some(part) = part.filter(|part| part.revision <= mark.protected_from) else {
                return Ok((keys, mark.protected_from.next().into()));
            };
            next = EventPosition::after(&part);
            let (revision, count) = (part.revision, part.changes.len());
            changes += count;
            for (at, EventKey { key, deleted, .. }) in part.changes.into_iter().enumerate() {
                bytes += key.len();
                let may_continue = part.continues && at + 1 == count;
                keys.insert(key, LastChange { revision, deleted, may_continue });
            }
        }
        Ok((keys, next))
    }

    /// The rows of `Versions` that the last change of a key has made obsolete.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn versions_behind(&self, key: &[u8], last: &LastChange) -> Result<Range<Bytes>, EngineError> {
        // The next change of the commit may create the key again. Its version then has the place of the tombstone.
        let row =
            || self.disk.snapshot.get(Table::Versions, &layout::version_row(key, last.revision));
        let is_created = last.may_continue && row()?.is_some_and(|value| !value.is_empty());
        let newest =
            if last.deleted && !is_created { last.revision } else { last.revision.previous() };
        // broken CollectsReadableVersion: let newest = last.revision;
        Ok(layout::version_row(key, newest)..layout::versions_end(key))
    }

    fn events_behind(
        &self,
        collected: Revision,
        batch: &mut Vec<Write>,
    ) -> Result<(), EngineError> {
        let keep_from = collected.next().min(self.disk.mark.protected_from);
        let end = layout::events_row(keep_from, 0);
        self.disk.snapshot.scan_keys(Table::Events, &[], Some(&end), &mut |row| {
            batch.push(Write::Delete(Table::Events, Bytes::copy_from_slice(row)));
            ControlFlow::Continue(())
        })
    }
}

struct LastChange {
    revision: Revision,
    deleted: bool,
    /// Whether it is the last change of a part, and its commit has more.
    may_continue: bool,
}
