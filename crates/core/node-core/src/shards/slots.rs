//! Lets the shards take turns where a node does one thing at a time. Otherwise each shard would multiply the load on disks and links.
//!
//! A shard asks the [`Arbiter`] in the first shard for a slot, uses it once, and releases it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use multiraft::{NodeId, RangePriority};

use crate::{ShardCount, ShardId};

/// Something that a node does for one range at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Slot {
    SendSnapshot(NodeId, RangePriority),
    ReceiveSnapshot(RangePriority),
    Hash,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlotRequest {
    Acquire(Slot),
    Release(Slot),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Requested,
    Granted,
    InUse,
}

/// The slots that one shard has, or waits for.
pub(crate) struct Slots {
    /// The only shard of a node need not ask.
    is_alone: bool,
    stages: BTreeMap<Slot, Stage>,
    requests: Vec<SlotRequest>,
}

impl Slots {
    pub(crate) fn new(shards: ShardCount) -> Self {
        Self { is_alone: shards == ShardCount::ONE, stages: BTreeMap::new(), requests: Vec::new() }
    }

    /// Returns whether the caller now uses the slot. Otherwise it should try again in each turn.
    pub(crate) fn take(&mut self, slot: Slot) -> bool {
        match self.stages.get(&slot) {
            Some(Stage::Requested | Stage::InUse) => false,
            None if !self.is_alone => {
                self.stages.insert(slot, Stage::Requested);
                self.requests.push(SlotRequest::Acquire(slot));
                false
            }
            Some(Stage::Granted) | None => {
                self.stages.insert(slot, Stage::InUse);
                true
            }
        }
    }

    pub(crate) fn release(&mut self, slot: Slot) {
        assert_eq!(self.stages.remove(&slot), Some(Stage::InUse), "the shard has used the slot");
        if !self.is_alone {
            self.requests.push(SlotRequest::Release(slot));
        }
    }

    pub(super) fn granted(&mut self, slot: Slot) {
        assert_eq!(
            self.stages.insert(slot, Stage::Granted),
            Some(Stage::Requested),
            "the shard has asked"
        );
    }

    /// Returns the granted slots whose work has vanished meanwhile.
    pub(super) fn release_unused(&mut self, is_wanted: impl Fn(Slot) -> bool) {
        self.stages.retain(|&slot, stage| {
            let is_kept = *stage != Stage::Granted || is_wanted(slot);
            if !is_kept {
                self.requests.push(SlotRequest::Release(slot));
            }
            is_kept
        });
    }

    pub(crate) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    pub(super) fn take_requests(&mut self) -> Vec<SlotRequest> {
        std::mem::take(&mut self.requests)
    }
}

/// Grants each slot to one shard at a time.
#[derive(Default)]
pub(crate) struct Arbiter {
    /// The shards that want each slot, in the order of their requests. The first one has it.
    queues: BTreeMap<Slot, VecDeque<ShardId>>,
    /// The slots that were taken from stalled shards, which have yet to release them.
    revoked: BTreeSet<(ShardId, Slot)>,
}

impl Arbiter {
    /// Takes its slots from a stalled shard, and returns the shards that get them. A slot only limits load, so two users do no harm.
    pub(super) fn revoke(&mut self, stalled: ShardId) -> Vec<(ShardId, Slot)> {
        let mut granted = Vec::new();
        for (&slot, queue) in &mut self.queues {
            if queue.len() > 1 && queue[0] == stalled {
                queue.pop_front();
                self.revoked.insert((stalled, slot));
                granted.push((queue[0], slot));
            }
        }
        granted
    }

    /// Returns the shard that gets a slot now.
    pub(super) fn handle(
        &mut self,
        from: ShardId,
        request: SlotRequest,
    ) -> Option<(ShardId, Slot)> {
        match request {
            SlotRequest::Acquire(slot) => {
                let queue = self.queues.entry(slot).or_default();
                assert!(!queue.contains(&from), "a shard asks once");
                queue.push_back(from);
                (queue.len() == 1).then_some((from, slot))
            }
            SlotRequest::Release(slot) if self.revoked.remove(&(from, slot)) => None,
            SlotRequest::Release(slot) => {
                let mut queue = self.queues.remove(&slot).unwrap_or_default();
                assert_eq!(queue.pop_front(), Some(from), "only its holder releases a slot");
                let next = *queue.front()?;
                self.queues.insert(slot, queue);
                Some((next, slot))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_shard_loses_its_slot_and_may_release_it_later() {
        let mut arbiter = Arbiter::default();
        for shard in [1, 2, 0] {
            arbiter.handle(ShardId(shard), SlotRequest::Acquire(Slot::Hash));
        }
        assert_eq!(arbiter.revoke(ShardId(1)), [(ShardId(2), Slot::Hash)]);
        let next =
            [1, 2].map(|shard| arbiter.handle(ShardId(shard), SlotRequest::Release(Slot::Hash)));
        assert_eq!(next, [None, Some((ShardId(0), Slot::Hash))]);
    }

    #[test]
    fn shards_take_turns_and_return_what_they_do_not_need() {
        let mut arbiter = Arbiter::default();
        let mut shards = [(); 3].map(|()| Slots::new(ShardCount::new(3).unwrap()));
        let mut exchange = |shards: &mut [Slots; 3]| {
            for from in 0..3 {
                for request in shards[from].take_requests() {
                    if let Some((to, slot)) = arbiter.handle(ShardId(from), request) {
                        shards[to.0].granted(slot);
                    }
                }
            }
        };
        let take = |shards: &mut [Slots; 3]| shards.each_mut().map(|one| one.take(Slot::Hash));
        assert_eq!(take(&mut shards), [false; 3]);
        exchange(&mut shards);
        assert_eq!(take(&mut shards), [true, false, false]);
        shards[0].release(Slot::Hash);
        exchange(&mut shards);
        shards[1].release_unused(|_| false);
        exchange(&mut shards);
        assert_eq!(take(&mut shards), [false, false, true]);
    }
}
