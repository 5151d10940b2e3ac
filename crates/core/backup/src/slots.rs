//! Lets the streams of a shard take turns, so that their buffers need a bounded amount of memory.

use std::collections::{BTreeSet, VecDeque};

use keyspace::split::RangeId;

use crate::packs::Packer;

/// A fair semaphore for streams.
pub(crate) struct Slots {
    len: usize,
    holders: BTreeSet<RangeId>,
    /// INVARIANT: `queue` and `queued` have the same streams, and have none while a slot is free.
    queue: VecDeque<RangeId>,
    queued: BTreeSet<RangeId>,
}

impl Slots {
    pub(crate) fn new(len: usize) -> Self {
        Self {
            len: len.max(1),
            holders: BTreeSet::new(),
            queue: VecDeque::new(),
            queued: BTreeSet::new(),
        }
    }

    /// Returns `true` if the stream has or gets a slot. Otherwise queues the stream, and returns `false`.
    pub(crate) fn acquire(&mut self, stream: RangeId) -> bool {
        if self.holders.len() < self.len {
            self.holders.insert(stream);
        }
        let has_slot = self.holders.contains(&stream);
        if !has_slot && self.queued.insert(stream) {
            self.queue.push_back(stream);
        }
        self.assert_invariants();
        has_slot
    }

    /// Frees the slot of a stream, if it has one. Returns the waiting stream that gets the slot, which must later release it too.
    pub(crate) fn release(&mut self, stream: RangeId) -> Option<RangeId> {
        self.holders.take(&stream)?;
        let next = self.queue.pop_front()?;
        self.queued.remove(&next);
        self.holders.insert(next);
        self.assert_invariants();
        Some(next)
    }

    fn assert_invariants(&self) {
        assert!(self.holders.len() <= self.len, "the slots bound the uploads");
        assert_eq!(self.queue.len(), self.queued.len(), "a stream waits once");
        let is_full = self.holders.len() == self.len;
        assert!(is_full || self.queue.is_empty(), "no stream waits while a slot is free");
    }
}

/// The slots for one target. Each target has its own, so a store that hangs does not delay other targets. Segments have separate slots, so
/// a long upload of a base does not delay them.
pub(crate) struct TargetSlots {
    pub(crate) segments: Slots,
    /// For bases and summaries.
    pub(crate) background: Slots,
    pub(crate) packer: Packer,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_get_a_slot_in_the_order_of_their_first_requests() {
        let mut slots = Slots::new(1);
        assert_eq!(
            [1, 3, 2, 3, 1].map(|id| slots.acquire(RangeId(id))),
            [true, false, false, false, true]
        );
        assert_eq!(
            [2, 1, 3, 2].map(|id| slots.release(RangeId(id)).map(|next| next.0)),
            [None, Some(3), Some(2), None]
        );
    }
}
