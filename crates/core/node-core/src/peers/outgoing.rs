//! Decides which snapshot to send next.
//!
//! After a long outage a member may need a snapshot of each of thousands of ranges. So there are two lanes to each peer,
//! one for each priority of ranges. Each lane sends one snapshot at a time. Waiting snapshots hold no
//! view, and their state is read when their turn comes.

use std::collections::{BTreeMap, VecDeque};

use multiraft::{NodeId, RangeId, RangePriority};

use crate::SnapshotOut;
use crate::shards::slots::Slot;

/// A peer, and the priority of the ranges. Snapshots of one lane are sent one after the other.
type Lane = (NodeId, RangePriority);

/// Snapshots that wait for their lane. There is at most one for each replica of a peer, because consensus does not
/// request another one before the last has ended.
#[derive(Default)]
pub(crate) struct Outgoing {
    waiting: BTreeMap<Lane, VecDeque<SnapshotOut>>,
    busy: BTreeMap<Lane, RangeId>,
}

impl Outgoing {
    pub(crate) fn push(&mut self, priority: RangePriority, out: SnapshotOut) {
        self.waiting.entry((out.node, priority)).or_default().push_back(out);
    }

    /// The lanes in which snapshots wait.
    pub(crate) fn lanes(&self) -> Vec<Lane> {
        self.waiting.keys().copied().collect()
    }

    pub(crate) fn waits_for(&self, slot: Slot) -> bool {
        matches!(slot, Slot::SendSnapshot(node, priority) if self.waiting.contains_key(&(node, priority)))
    }

    /// If the lane is free, returns its next snapshot and marks the lane as busy.
    pub(crate) fn next(&mut self, lane: Lane) -> Option<SnapshotOut> {
        if self.busy.contains_key(&lane) {
            return None;
        }
        let waiting = self.waiting.get_mut(&lane)?;
        let next = waiting.pop_front();
        if waiting.is_empty() {
            self.waiting.remove(&lane);
        }
        self.busy.extend(next.as_ref().map(|out| (lane, out.range)));
        next
    }

    /// Marks the lane of a snapshot as free, because the snapshot has ended. Its replica may have ended before.
    pub(crate) fn free(&mut self, node: NodeId, range: RangeId) -> Slot {
        let lane = self.busy.iter().find(|&(lane, &sent)| (lane.0, sent) == (node, range));
        let lane = *lane.expect("each snapshot ends once").0;
        self.busy.remove(&lane);
        Slot::SendSnapshot(lane.0, lane.1)
    }
}

#[cfg(test)]
mod tests {
    use raft::{LogIndex, ReplicaId, SendSnapshot, Session, Term};

    use super::*;

    fn out(node: u64, range: RangeId) -> SnapshotOut {
        let replica = |id| ReplicaId::new(id).unwrap();
        let send = SendSnapshot {
            to: replica(node),
            term: Term(1),
            session: Session(LogIndex(1)),
            at_least: LogIndex(1),
        };
        SnapshotOut { range, node: NodeId(node), send, from: replica(9), is_move: false }
    }

    /// Each lane sends one snapshot at a time. Other ranges do not delay one with a high priority.
    #[test]
    fn snapshots_wait_for_their_lane() {
        let mut outgoing = Outgoing::default();
        let sent = [(1, 5), (1, 6), (1, 1), (2, 7), (1, 8)];
        let mut started = Vec::new();
        for (node, range) in sent.map(|(node, range)| (node, RangeId(range))) {
            let out = out(node, range);
            let priority =
                if range == RangeId(1) { RangePriority::High } else { RangePriority::Normal };
            let lane = (out.node, priority);
            outgoing.push(priority, out);
            started.extend(outgoing.next(lane).map(|out| (out.node.0, out.range.0)));
        }
        assert_eq!(started, [(1, 5), (1, 1), (2, 7)]);
        let ranges = (NodeId(1), RangePriority::Normal);
        for (last, next) in [(5, Some(6)), (6, Some(8)), (8, None)] {
            outgoing.free(NodeId(1), RangeId(last));
            assert_eq!(outgoing.next(ranges).map(|out| out.range.0), next);
        }
    }
}
