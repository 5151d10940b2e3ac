//! The log is kept for followers that receive a snapshot.

use raft::{LogIndex, PeerFlow, SnapshotOutcome};

use super::range_snapshots::import;
use super::*;

/// The number of entries that are written in addition to those that are kept for slow followers.
const MANY: u64 = 10;

/// A cluster in which node 1 leads a range, and node 2 needs a snapshot of it.
struct Behind {
    cluster: Cluster,
    range: RangeId,
    token: u64,
}

impl Behind {
    fn new(range: u64) -> Behind {
        let mut cluster = Cluster::with_ranges();
        cluster.elect(1, &NODES);
        let mut behind = Behind { cluster, range: RangeId(range), token: 0 };
        behind.put();
        behind.cluster.deliver_all(&NODES);
        behind.writes();
        behind.exchange_heartbeats();
        assert_eq!(behind.flow(), PeerFlow::Snapshot, "node 2 does not need a snapshot");
        behind
    }

    fn put(&mut self) {
        self.token += 1;
        self.cluster.put_in_range(1, self.range.0, self.token);
    }

    /// Writes more entries than are kept, and flushes the memtable. Node 2 does not receive them.
    fn writes(&mut self) {
        let kept = if self.range == DEFAULT { CATCHUP } else { RANGE_CATCHUP };
        for _ in 0..kept + MANY {
            self.put();
            self.deliver_without_node_2();
        }
        self.flush_memtable();
    }

    fn flush_memtable(&mut self) {
        self.cluster.persist(1);
        self.deliver_without_node_2();
    }

    fn deliver_without_node_2(&mut self) {
        self.cluster.deliver_all(&[1, 3]);
        self.cluster.frames.clear();
    }

    fn exchange_heartbeats(&mut self) {
        for _ in 0..3 {
            self.cluster.now += Duration::from_millis(100);
            self.cluster.handle(1, Input::Tick);
            self.cluster.deliver_all(&NODES);
        }
    }

    fn raft(&self) -> &Raft {
        self.cluster.cores[&1].store().replica(self.range).unwrap().raft()
    }

    fn flow(&self) -> PeerFlow {
        self.raft().peers().find(|peer| peer.id == replica_in(self.range, 2)).unwrap().flow
    }

    fn truncated(&self) -> LogIndex {
        self.raft().truncated().index
    }

    /// Whether the log is truncated as if there was no snapshot.
    fn is_truncated(&self) -> bool {
        let kept = if self.range == DEFAULT { CATCHUP } else { RANGE_CATCHUP };
        let core = &self.cluster.cores[&1];
        let durable = core.machine_of(self.range).unwrap().state().durable();
        self.truncated().0 + kept >= durable.index
    }

    fn pinned(&self) -> Option<LogIndex> {
        self.cluster.cores[&1].pinned(self.range, replica_in(self.range, 2))
    }

    /// Begins to send a snapshot to node 2.
    fn send(&mut self) -> (SnapshotOut, mvcc::View) {
        let out = self.out();
        let core = self.cluster.cores.get_mut(&1).unwrap();
        let priority = core.shared.store.priority(self.range);
        core.outgoing.push(priority, out.clone());
        let (_, view) = core.next_snapshot(Duration::ZERO).unwrap().unwrap();
        assert_eq!(self.pinned(), Some(LogIndex(view.applied().index)));
        (out, view)
    }

    fn out(&self) -> SnapshotOut {
        let send = raft::SendSnapshot {
            to: replica_in(self.range, 2),
            term: self.raft().term(),
            session: raft::Session(LogIndex(2)),
            at_least: self.truncated(),
        };
        SnapshotOut {
            range: self.range,
            node: NodeId(2),
            send,
            from: replica_in(self.range, 1),
            is_move: false,
        }
    }

    /// Delivers the snapshot.
    fn deliver(&mut self, (out, view): (SnapshotOut, mvcc::View)) -> LogIndex {
        let (position, envelope) = snapshot_message(&out, &view).unwrap();
        self.cluster.run_jobs(2);
        let target = self.cluster.offer(2, self.range).unwrap();
        let staged = Input::SnapshotStaged(NodeId(1), envelope, import(&view, target));
        self.cluster.handle(2, staged);
        self.ended(SnapshotOutcome::Delivered(position.index));
        position.index
    }

    fn ended(&mut self, outcome: SnapshotOutcome) {
        let out = self.out();
        self.cluster.handle(1, Input::SnapshotSent(out, outcome));
    }
}

/// The range of `default` and an additional one.
const BOTH: [u64; 2] = [DEFAULT.0, RANGES[0]];

/// A follower never needs a second snapshot, regardless of how much is written while it receives the first. When it has
/// caught up, the log is truncated.
#[test]
fn a_snapshot_pins_the_log_after_it() {
    for range in BOTH {
        let mut behind = Behind::new(range);
        let snapshot = behind.send();
        behind.writes();
        let position = behind.deliver(snapshot);
        behind.cluster.frames.clear();
        assert!(behind.truncated() <= position);
        // The follower's response is lost, and more entries are written before its next message.
        behind.writes();
        assert!(behind.truncated() <= position, "{} of {position}", behind.truncated());
        behind.exchange_heartbeats();
        assert_eq!(behind.flow(), PeerFlow::Replicate, "node 2 needs another snapshot");
        let caught_up = behind.cluster.cores[&2].store().replica(behind.range).unwrap().raft();
        assert_eq!(caught_up.applied(), behind.raft().applied());
        assert_eq!(behind.pinned(), None);
        assert!(behind.is_truncated(), "the log is not truncated");
    }
}

#[test]
fn a_failed_snapshot_unpins_the_log() {
    for range in BOTH {
        let mut behind = Behind::new(range);
        let _lost = behind.send();
        behind.writes();
        assert!(!behind.is_truncated());
        behind.ended(SnapshotOutcome::Failed);
        assert_eq!(behind.pinned(), None);
        assert!(behind.is_truncated());
    }
}

/// While a snapshot is being sent, its stream reports the loss of the peer. Afterwards the connection loss ends the
/// pin.
#[test]
fn an_unreachable_peer_unpins_the_log() {
    for range in BOTH {
        let mut behind = Behind::new(range);
        let snapshot = behind.send();
        behind.writes();
        behind.cluster.handle(1, Input::Unreachable(NodeId(2), Duration::MAX));
        assert!(behind.pinned().is_some() && !behind.is_truncated());
        behind.deliver(snapshot);
        behind.cluster.frames.clear();
        behind.cluster.handle(1, Input::Unreachable(NodeId(3), Duration::MAX));
        assert!(behind.pinned().is_some() && !behind.is_truncated());
        behind.cluster.handle(1, Input::Unreachable(NodeId(2), Duration::MAX));
        assert_eq!(behind.pinned(), None);
        assert!(behind.is_truncated());
    }
}

#[test]
fn the_removal_of_the_follower_unpins_the_log() {
    let mut behind = Behind::new(DEFAULT.0);
    let _lost = behind.send();
    behind.writes();
    assert!(!behind.is_truncated());
    let now = behind.cluster.now;
    let change =
        raft::MembershipChange::of([raft::MembershipStep::Remove(replica_in(behind.range, 2))]);
    let core = behind.cluster.cores.get_mut(&1).unwrap();
    let raft = core.shared.store.raft_mut(DEFAULT).unwrap();
    let _position = raft.propose(now, vec![raft::Payload::membership(change)]).unwrap();
    behind.cluster.flush(1);
    behind.deliver_without_node_2();
    assert_eq!(behind.pinned(), None);
    assert!(behind.is_truncated());
}

#[test]
fn the_end_of_leadership_unpins_the_log() {
    for range in BOTH {
        let mut behind = Behind::new(range);
        let _lost = behind.send();
        behind.writes();
        assert!(!behind.is_truncated());
        let now = behind.cluster.now;
        // The leader receives no responses.
        behind.cluster.now = now + Duration::from_secs(10);
        behind.cluster.handle(1, Input::Tick);
        behind.cluster.handle(1, Input::Tick);
        behind.cluster.frames.clear();
        assert_ne!(behind.raft().role(), raft::RoleKind::Leader);
        assert_eq!(behind.pinned(), None);
        assert!(behind.is_truncated());
    }
}

/// With a full disk, the log is not kept for followers.
#[test]
fn a_full_disk_unpins_the_log() {
    for range in BOTH {
        let mut behind = Behind::new(range);
        let _lost = behind.send();
        behind.writes();
        assert!(!behind.is_truncated());
        behind.cluster.handle(1, disk_with(0));
        assert_eq!(behind.pinned(), None);
        assert!(behind.is_truncated());
    }
}

/// The pinned logs of all ranges together have a maximum size.
#[test]
fn a_pin_ends_when_the_log_grows_too_long() {
    for range in BOTH {
        let mut behind = Behind::new(range);
        let _lost = behind.send();
        let from = behind.truncated();
        let mut bytes = 0;
        while behind.pinned().is_some() {
            assert!(bytes <= 2 * PINNED_BYTES_MAX, "the log is still pinned");
            assert!(behind.truncated() <= behind.pinned().unwrap());
            let before = behind.raft().last().index;
            behind.writes();
            // These entries are only slightly larger than the overhead of an entry.
            bytes += usize::try_from(behind.raft().last().index.0 - before.0).unwrap() * 32;
        }
        assert!(behind.truncated() > from && behind.is_truncated());
    }
}
