//! The commits of a memtable in the order of their revisions: a list with one writer, and readers that never wait.
//!
//! The list consists of chunks, each twice as long as the one before. So it grows without moving an element.

use std::sync::{Arc, OnceLock};

use crate::types::{Commit, Revision};

const FIRST_CHUNK_LEN: usize = 4;

/// A chunk, and those after it. All chunks except the last one are full.
pub(crate) struct Commits {
    slots: Box<[OnceLock<Arc<Commit>>]>,
    next: OnceLock<Box<Commits>>,
}

impl Default for Commits {
    fn default() -> Self {
        Self::with_slots(FIRST_CHUNK_LEN)
    }
}

impl Commits {
    fn with_slots(count: usize) -> Self {
        Self { slots: vec![OnceLock::new(); count].into(), next: OnceLock::new() }
    }

    fn chunks(&self) -> impl Iterator<Item = &Commits> {
        std::iter::successors(Some(self), |chunk| chunk.next.get().map(Box::as_ref))
    }

    /// Appends a commit. Only one thread may write at a time.
    pub(crate) fn push(&self, commit: Arc<Commit>) {
        let last = self.chunks().last().unwrap_or(self);
        match last.slots.get(last.slots.partition_point(|slot| slot.get().is_some())) {
            Some(slot) => slot.set(commit).expect("there is one writer"),
            None => {
                last.next.get_or_init(|| Self::with_slots(2 * last.slots.len()).into()).push(commit)
            }
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Commit>> {
        self.chunks().flat_map(|chunk| &chunk.slots).map_while(OnceLock::get)
    }

    /// The first commit at or after `from`, if all earlier ones were added before this call.
    pub(crate) fn first_from(&self, from: Revision) -> Option<&Arc<Commit>> {
        let is_earlier =
            |slot: &OnceLock<Arc<Commit>>| slot.get().is_some_and(|commit| commit.revision < from);
        let chunk = self.chunks().find(|chunk| !chunk.slots.last().is_some_and(is_earlier))?;
        chunk.slots.get(chunk.slots.partition_point(is_earlier))?.get()
    }
}
