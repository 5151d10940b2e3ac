//! Protected history: versions and events that clients have compacted, but that a backup has not read yet.
//!
//! A state has two boundaries. Reads fail below [`View::compacted`], but rows are removed only below [`View::protected_from`]. The two
//! differ after a compaction with [`Batch::keep_from`](crate::Batch::keep_from).
//!
//! ```text
//!     collected      protected_from             compacted              revision
//!   ------|--- garbage ----|--- protected history --|--- clients read -----|
//! ```
//!
//! Protected history must not count for a quota. So the job that would have removed its versions adds up their sizes instead, in
//! equally small steps, and stores the sum in the mark. Meta rows with the [`PREFIX`] do not count either.
//!
//! Caveat: a state counts again after an import or a split. Until then, it takes all its old versions for protected ones.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use crate::disk::Disk;
use crate::engine::{Engine, EngineError, Table};
use crate::events::{EventPosition, next_on_disk};
use crate::layout::{self, EventKey, Mark};
use crate::{Job, KeySpan, Revision, State, View};

/// The prefix of the meta rows that exist only for a backup. [`View::export_copy`] omits them.
pub const PREFIX: &[u8] = b"protected/";

/// What the engine on disk adds to the size of a row: the number of its partition, and 8 more bytes.
const ROW_OVERHEAD_BYTES: usize = 16;

/// The size of the compacted versions that are still in the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tally {
    /// The tally includes the versions that the commits after [`Mark::collected`] and up to this revision have made obsolete.
    pub(crate) revision: Revision,
    /// The tally also includes this number of changes of the next revision.
    pub(crate) changes: u64,
    pub(crate) bytes: u64,
    /// An earlier tally had reached this revision, before an import or a split.
    pub(crate) repeats_until: Revision,
}

impl Tally {
    /// The tally of a state that has counted nothing after the revision `collected`.
    pub(crate) const fn at(collected: Revision) -> Self {
        Self { revision: collected, changes: 0, bytes: 0, repeats_until: Revision(0) }
    }

    /// The tally of a state that must count the revisions after `collected` and up to `until` again.
    pub(crate) fn repeating(collected: Revision, until: Revision) -> Self {
        let empty = Self::at(collected);
        if until > collected { Self { repeats_until: until, ..empty } } else { empty }
    }

    /// Returns the tally after a step of garbage collection has reached the revision `collected`, and has removed `removed_bytes`.
    pub(crate) fn after_collection(self, collected: Revision, removed_bytes: u64) -> Self {
        if (collected, 0) >= (self.revision, self.changes) {
            Self::repeating(collected, self.repeats_until)
        } else {
            Self { bytes: self.bytes.saturating_sub(removed_bytes), ..self }
        }
    }

    fn is_repeating(&self) -> bool {
        self.revision < self.repeats_until
    }
}

/// What a row of `Versions` adds to a tally.
pub(crate) fn version_bytes(row: &[u8], value_bytes: usize) -> u64 {
    (row.len() + value_bytes + ROW_OVERHEAD_BYTES) as u64
}

impl<E: Engine> Job<E> {
    /// Counts the next changes of the protected history, and returns the mark after this step.
    pub(crate) fn count_protected(&self) -> Result<Mark, EngineError> {
        let mark = self.disk.mark;
        let mut tally = mark.tally;
        let mut next = EventPosition::new(tally.revision.next(), tally.changes);
        let mut row = VecDeque::new();
        let mut changes = 0;
        let bytes_max = tally.bytes + 16 * self.limits.collect_bytes as u64;
        while changes < self.limits.collect_changes && tally.bytes < bytes_max {
            let part = next_on_disk(&self.disk, &mut row, &next)?;
            let Some(part) = part.filter(|part| part.revision <= mark.compacted) else {
                next = mark.compacted.next().into();
                break;
            };
            for change in &part.changes {
                tally.bytes += self.obsolete_bytes(change, part.revision)?;
                self.engine.pause();
            }
            changes += part.changes.len();
            next = EventPosition::after(&part);
        }
        tally.revision = next.revision().previous();
        tally.changes = next.offset();
        Ok(Mark { tally, ..mark })
    }

    /// The size of the version that a change has replaced, and of its tombstone.
    fn obsolete_bytes(&self, change: &EventKey, revision: Revision) -> Result<u64, EngineError> {
        let snapshot = &self.disk.snapshot;
        let mut bytes = 0;
        if change.deleted {
            let row = layout::version_row(&change.key, revision);
            if snapshot.get(Table::Versions, &row)?.is_none_or(|value| !value.is_empty()) {
                // The next change creates the key again, and counts the replaced version.
                return Ok(0);
            }
            bytes += version_bytes(&row, 0);
        }
        let start = layout::version_row(&change.key, revision.previous());
        let end = layout::versions_end(&change.key);
        snapshot.scan(Table::Versions, &start, Some(&end), &mut |row, value| {
            // An earlier deletion has counted its tombstone.
            if !value.is_empty() {
                bytes += version_bytes(row, value.len());
            }
            ControlFlow::Break(())
        })?;
        Ok(bytes)
    }
}

impl<E: Engine> State<E> {
    /// The part of [`State::row_bytes`] that exists only for a backup. The estimate may exceed the whole.
    ///
    /// # Errors
    /// Those of the engine.
    pub fn protected_row_bytes(&self) -> Result<u64, EngineError> {
        Ok(self.view().levels().disk.sizes()?.protected_bytes)
    }

    /// Whether the next job may lower [`State::protected_row_bytes`] by more than it removes.
    #[must_use]
    pub fn has_protected_versions(&self) -> bool {
        let tally = self.view().levels().disk.mark.tally;
        tally.is_repeating() || tally.bytes > 0
    }
}

impl View {
    /// The approximate size of the versions in the protected history, as far as they are counted. This reads nothing.
    #[must_use]
    pub fn protected_history_bytes(&self) -> u64 {
        let Mark { tally, collected, .. } = self.levels().disk.mark;
        if self.protected_from() >= tally.revision {
            return 0;
        }
        // The tally also has the revisions that were released, but not collected yet.
        let protected = u128::from(tally.revision.0.abs_diff(self.protected_from().0));
        let all = u128::from(tally.revision.0.abs_diff(collected.0));
        u64::try_from(u128::from(tally.bytes) * protected / all)
            .expect("a part is at most the whole")
    }

    /// The size of the meta rows of a span at the last flush.
    ///
    /// # Errors
    /// Those of the engine.
    pub fn stored_meta_bytes(&self, span: &KeySpan) -> Result<u64, EngineError> {
        self.levels().disk.meta_bytes(span)
    }
}

impl Disk {
    fn meta_bytes(&self, span: &KeySpan) -> Result<u64, EngineError> {
        let start = layout::meta_row(&span.start);
        let end = span.end.as_deref().map_or(layout::META_END.into(), layout::meta_row);
        self.snapshot.row_bytes(Table::Meta, &start, Some(&end))
    }

    /// See [`State::protected_row_bytes`].
    pub(crate) fn protected_bytes(&self) -> Result<u64, EngineError> {
        let Mark { tally, collected, .. } = self.mark;
        let mut bytes = self.meta_bytes(&KeySpan::prefix(PREFIX))?;
        let counted = tally.revision.max(tally.repeats_until);
        if counted > collected {
            let end = layout::events_row(counted, 0);
            bytes += self.snapshot.row_bytes(Table::Events, &[], Some(&end))?;
        }
        if tally.is_repeating() {
            Ok(bytes + self.snapshot.row_bytes(Table::Versions, &[], None)?)
        } else {
            Ok(bytes + tally.bytes)
        }
    }
}
