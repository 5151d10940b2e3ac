//! Inserts a batch into the memtable, on the writer's thread or on another one.
//!
//! The versions of a batch have a stamp that readers ignore until the batch is published (see [`crate::chain`]). So
//! another thread can insert a batch with a million changes while readers continue. The writer only has to publish it.

use std::sync::Arc;

use crate::state::{AppliedMark, Batch, Ticket};
use crate::view::{Published, View};

/// Inserts one batch. See [`State::inserter`](crate::State::inserter).
pub struct Inserter {
    ticket: Ticket,
    view: View,
}

/// A batch that was inserted, but is not visible to readers yet.
pub struct Inserted {
    ticket: Ticket,
    published: Published,
}

impl Inserter {
    pub(crate) fn new(ticket: Ticket, view: View) -> Self {
        Self { ticket, view }
    }

    /// The state before the batch.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Inserts the batch. The time depends on the number of keys.
    ///
    /// # Panics
    /// See [`State::apply`](crate::State::apply).
    #[must_use]
    pub fn insert(self, batch: Batch) -> Inserted {
        Inserted { ticket: self.ticket, published: insert(self.view.published(), batch) }
    }
}

impl Inserted {
    pub(crate) fn into_parts(self) -> (Ticket, Published) {
        (self.ticket, self.published)
    }
}

/// Inserts a batch into the active memtable, and returns what the writer must publish.
pub(crate) fn insert(now: &Published, batch: Batch) -> Published {
    assert!(batch.index > now.applied.index, "an entry is applied once");
    assert!(batch.term >= now.applied.term, "terms never decrease");
    let sequence = now.sequence + 1;
    let mut revision = now.revision;
    let mut live_keys = now.live_keys;
    if let Some(commit) = &batch.commit {
        assert!(commit.revision > revision, "revisions always increase");
        revision = commit.revision;
        let grown = now.levels.active.insert(commit, sequence);
        live_keys = live_keys.saturating_add_signed(grown);
    }
    for (key, value) in batch.meta {
        now.levels.active.insert_meta(key, sequence, value);
    }
    let mut compacted = now.compacted;
    let mut protected_from = now.protected_from;
    if let Some(to) = batch.compact {
        assert!(to <= revision, "a future revision cannot be compacted");
        compacted = compacted.max(to);
        protected_from = protected_from.max(batch.keep_from.map_or(to, |from| from.min(to)));
    }
    Published {
        levels: Arc::clone(&now.levels),
        revision,
        compacted,
        protected_from,
        sequence,
        applied: AppliedMark { index: batch.index, term: batch.term },
        live_keys,
    }
}
