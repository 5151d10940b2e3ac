//! Decides which snapshot to send next.
//!
//! After a long outage a member may need a snapshot of each of thousands of ranges. So there are two lanes to each peer,
//! one for each priority of ranges. Each lane sends one snapshot at a time. Waiting snapshots hold no
//! view, and their state is read when their turn comes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mvcc::engine::Engine;
use raft::SnapshotOutcome;
use store::{NodeId, RangePriority};

use super::{Core, Fatal, SnapshotOut};

/// A peer, and the priority of the ranges. Snapshots of one lane are sent one after the other.
type Lane = (NodeId, RangePriority);

/// Snapshots that wait for their lane. There is at most one for each replica of a peer, because consensus does not
/// request another one before the last has ended.
#[derive(Default)]
pub(super) struct Outgoing {
    waiting: BTreeMap<Lane, VecDeque<SnapshotOut>>,
    busy: BTreeSet<Lane>,
}

impl Outgoing {
    pub(super) fn push(&mut self, priority: RangePriority, out: SnapshotOut) {
        self.waiting.entry((out.node, priority)).or_default().push_back(out);
    }

    /// If the lane is free, returns its next snapshot and marks the lane as busy.
    pub(super) fn next(&mut self, lane: Lane) -> Option<SnapshotOut> {
        if self.busy.contains(&lane) {
            return None;
        }
        let waiting = self.waiting.get_mut(&lane)?;
        let next = waiting.pop_front();
        if waiting.is_empty() {
            self.waiting.remove(&lane);
        }
        self.busy.extend(next.is_some().then_some(lane));
        next
    }

    /// Marks the lane as free, because its snapshot has ended.
    pub(super) fn free(&mut self, lane: Lane) {
        let was_busy = self.busy.remove(&lane);
        assert!(was_busy, "each snapshot ends once");
    }
}

impl<E: Engine> Core<E> {
    /// Returns the next snapshot to send, with its state. From now on the log after the snapshot is kept (`pins.rs`).
    /// The driver must report the result with [`Input::SnapshotSent`](super::Input::SnapshotSent).
    ///
    /// # Errors
    /// After [`Fatal`] the core must not be used any more.
    pub fn next_snapshot(
        &mut self,
        now: Duration,
    ) -> Result<Option<(SnapshotOut, mvcc::View)>, Fatal> {
        let lanes: Vec<Lane> = self.outgoing.waiting.keys().copied().collect();
        for lane in lanes {
            while let Some(out) = self.outgoing.next(lane) {
                self.wake(now, out.range)?;
                if let Some(view) = self.snapshot_view(&out) {
                    return Ok(Some((out, view)));
                }
                // The snapshot belongs to an earlier term and is no longer needed.
                self.snapshot_ended(now, &out, SnapshotOutcome::Failed)?;
            }
        }
        Ok(None)
    }

    /// A snapshot was delivered, or has failed. Its result only matters in the same term, because the next leader sends
    /// its own snapshots.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn snapshot_ended(
        &mut self,
        now: Duration,
        out: &SnapshotOut,
        outcome: SnapshotOutcome,
    ) -> Result<(), Fatal> {
        // broken IgnoresFailedSnapshot: if outcome == SnapshotOutcome::Failed { return Ok(()); }
        self.outgoing.free((out.node, self.shared.store.priority(out.range)));
        if self.awaits(out) {
            self.snapshot_sent(now, out.range, out.send.to, outcome)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raft::{LogIndex, ReplicaId, SendSnapshot, Session, Term};
    use store::RangeId;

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
        for next in [Some(6), Some(8), None] {
            outgoing.free(ranges);
            assert_eq!(outgoing.next(ranges).map(|out| out.range.0), next);
        }
    }
}
