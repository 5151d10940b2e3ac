//! The work for the driver that accumulates between two calls of [`Raft::ready`](super::Raft::ready).

use std::ops::{Deref, DerefMut};

use crate::types::Ready;

/// The next [`Ready`]. It is allocated when the first part is added, because most replicas of a node are idle.
#[derive(Debug, Default)]
pub(super) struct Output(Option<Box<Ready>>);

static EMPTY: Ready = Ready {
    persist: None,
    messages: Vec::new(),
    committed: Vec::new(),
    reads: Vec::new(),
    failed_reads: Vec::new(),
    fetch: Vec::new(),
    snapshots: Vec::new(),
    events: Vec::new(),
};

impl Output {
    /// Returns the work, if there is any. A [`Ready`] is large, so an empty one is not moved.
    pub(super) fn take(&mut self) -> Option<Ready> {
        self.0.as_deref_mut().filter(|ready| !is_empty(ready)).map(std::mem::take)
    }

    /// Frees the memory if there is no work.
    pub(super) fn shrink(&mut self) {
        self.0.take_if(|ready| is_empty(ready));
    }
}

fn is_empty(ready: &Ready) -> bool {
    let Ready { persist, messages, committed, reads, failed_reads, fetch, snapshots, events } =
        ready;
    persist.is_none()
        && messages.is_empty()
        && committed.is_empty()
        && reads.is_empty()
        && failed_reads.is_empty()
        && fetch.is_empty()
        && snapshots.is_empty()
        && events.is_empty()
}

impl Deref for Output {
    type Target = Ready;

    fn deref(&self) -> &Ready {
        self.0.as_deref().unwrap_or(&EMPTY)
    }
}

impl DerefMut for Output {
    fn deref_mut(&mut self) -> &mut Ready {
        self.0.get_or_insert_default()
    }
}
