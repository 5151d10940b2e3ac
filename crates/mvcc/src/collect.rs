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
//! A step only considers compactions that are part of the engine's [`Mark`]. After a crash, the state starts with the
//! compacted revision of that mark and must be able to serve it.

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::engine::{Engine, EngineError, Table, Write};
use crate::events::next_on_disk;
use crate::job::Job;
use crate::layout::{self, Mark};
use crate::types::Revision;

impl<E: Engine> Job<E> {
    /// Returns the write of one step, and the mark after it.
    pub(crate) fn collect(&self) -> Result<(Vec<Write>, Mark), EngineError> {
        let (keys, collected) = self.walk()?;
        let mut batch = Vec::new();
        for (key, changed) in &keys {
            self.versions_behind(key, changed, &mut batch)?;
            self.engine.pause();
        }
        self.events_behind(collected, &mut batch)?;
        let mark = Mark { collected, ..self.disk.mark };
        batch.push(Write::Put(Table::Meta, layout::MARK.into(), mark.encode()));
        Ok((batch, mark))
    }

    /// Returns the keys that the next commits changed, each with its last change, and the last revision that was read.
    fn walk(&self) -> Result<(BTreeMap<Bytes, LastChange>, Revision), EngineError> {
        let mark = &self.disk.mark;
        let mut keys = BTreeMap::new();
        let mut changes = 0;
        let mut row = VecDeque::new();
        let mut next = mark.collected.next();
        while changes < self.limits.collect_changes {
            let commit = next_on_disk(&self.disk, &mut row, next)?;
            let Some(commit) = commit.filter(|commit| commit.revision <= mark.compacted) else {
                return Ok((keys, mark.compacted));
            };
            let revision = commit.revision;
            changes += commit.changes.len();
            for change in commit.changes {
                keys.insert(change.key, LastChange { revision, deleted: change.deleted });
            }
            next = revision.next();
        }
        Ok((keys, next.previous()))
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn versions_behind(
        &self,
        key: &[u8],
        last: &LastChange,
        batch: &mut Vec<Write>,
    ) -> Result<(), EngineError> {
        let newest = if last.deleted { last.revision } else { last.revision.previous() };
        // broken CollectsReadableVersion: let newest = last.revision;
        let (start, end) = (layout::version_row(key, newest), layout::versions_end(key));
        self.disk.snapshot.scan_keys(Table::Versions, &start, Some(&end), &mut |row| {
            batch.push(Write::Delete(Table::Versions, Bytes::copy_from_slice(row)));
            ControlFlow::Continue(())
        })
    }

    fn events_behind(
        &self,
        collected: Revision,
        batch: &mut Vec<Write>,
    ) -> Result<(), EngineError> {
        let keep_from = collected.next().min(self.disk.mark.compacted);
        let end = layout::events_row(keep_from);
        self.disk.snapshot.scan_keys(Table::Events, &[], Some(&end), &mut |row| {
            batch.push(Write::Delete(Table::Events, Bytes::copy_from_slice(row)));
            ControlFlow::Continue(())
        })
    }
}

struct LastChange {
    revision: Revision,
    deleted: bool,
}
