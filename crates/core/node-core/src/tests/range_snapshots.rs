//! Snapshots of additional ranges.

use mvcc::engine::partition::Partition;

use super::*;

/// Imports a snapshot as a receiving member does.
pub(super) fn import(
    view: &mvcc::View,
    target: ImportTarget<MemEngine>,
) -> Box<mvcc::State<Partition<MemEngine>>> {
    let mut import = mvcc::Import::begin(target.partition, target.limits);
    for chunk in view.export() {
        import.push(&chunk.unwrap()).unwrap();
    }
    Box::new(import.finish().unwrap())
}

/// A snapshot of a range that node 1 sends to node 2.
pub(super) fn snapshot(cluster: &Cluster, range: u64) -> (mvcc::View, multiraft::Envelope) {
    let core = &cluster.cores[&1];
    let view = core.machine_of(RangeId(range)).unwrap().view();
    let term = core.store().replica(RangeId(range)).unwrap().raft().term();
    let send = raft::SendSnapshot {
        to: replica_in(RangeId(range), 2),
        term,
        session: raft::Session(raft::LogIndex(2)),
        at_least: raft::LogIndex(1),
    };
    let out = SnapshotOut {
        is_move: false,
        range: RangeId(range),
        node: NodeId(2),
        send,
        from: replica_in(RangeId(range), 1),
    };
    let (_, envelope) = snapshot_message(&out, &view).unwrap();
    (view, envelope)
}

impl Cluster {
    /// Writes to a range. Node 2 does not receive the entries.
    fn leave_behind(&mut self, range: u64, ids: std::ops::Range<u64>) {
        for id in ids {
            self.put_in_range(1, range, id);
            self.deliver_all(&[1, 3]);
            self.frames.clear();
        }
    }

    /// Node 2 receives a snapshot of node 1.
    fn receive(&mut self, range: u64, target: ImportTarget<MemEngine>) {
        let (view, envelope) = snapshot(self, range);
        let state = import(&view, target);
        self.handle(2, Input::SnapshotStaged(NodeId(1), envelope, state));
        self.frames.clear();
        assert_eq!(self.applied(2, range), view.applied());
    }

    fn applied(&self, node: u64, range: u64) -> mvcc::AppliedMark {
        self.cores[&node].machine_of(RangeId(range)).unwrap().applied()
    }
}

/// A member receives two snapshots while a memtable flush is running. The first one moves after the memtable flush, and
/// the second one waits for that.
#[test]
fn a_snapshot_is_not_received_into_a_partition_in_use() {
    let mut cluster = Cluster::with_ranges();
    cluster.elect(1, &NODES);
    let range = RANGES[0];
    cluster.put_in_range(1, range, 1);
    cluster.deliver_all(&NODES);
    cluster.handle(2, Input::Persist(Token(2)));
    cluster.leave_behind(range, 10..15);
    let target = cluster.offer(2, RangeId(range)).expect("the other partition is free");
    cluster.receive(range, target);
    cluster.leave_behind(range, 15..20);
    assert!(cluster.offer(2, RangeId(range)).is_none(), "the first one is still in staging");
    assert_eq!(cluster.run_jobs(2), [TaskKind::MemtableFlush, TaskKind::Move]);
    cluster.now += std::time::Duration::from_millis(250);
    let target = cluster.imports.remove(&2).flatten().expect("the snapshot has waited");
    cluster.receive(range, target);
    let view = |node: u64| cluster.cores[&node].machine_of(RangeId(range)).unwrap().view();
    assert_eq!(view(1).hash().unwrap(), view(2).hash().unwrap());
    // After a crash, the member would open the state of the second snapshot.
    let engine = cluster.cores[&2].machine_of(RangeId(range)).unwrap().state().engine();
    let limits = mvcc::Limits::default();
    let found = crate::boot::open_range(engine.inner(), RangeId(range), limits).unwrap();
    assert_eq!(found.applied(), cluster.applied(2, range));
    // The move empties the staging partition.
    let held = |cluster: &Cluster| {
        let engine = cluster.cores[&2].machine_of(RangeId(range)).unwrap().state().engine();
        crate::boot::partitions_held(engine.inner()).unwrap()
    };
    assert_eq!(held(&cluster), [2, 4, 6, 7].into());
    cluster.run_jobs(2);
    assert_eq!(held(&cluster), [2, 4, 6].into());
}

/// Snapshots wait only for those of ranges with the same priority, and not for ever.
#[test]
fn one_snapshot_of_each_priority_is_received_at_a_time() {
    let mut cluster = Cluster::with_ranges();
    let [first, second, third] = RANGES.map(RangeId);
    assert!(cluster.offer(2, first).is_some());
    assert!(cluster.offer(2, second).is_none() && cluster.offer(2, third).is_none());
    assert!(cluster.offer(2, DEFAULT).is_some());
    cluster.handle(2, Input::ImportFailed(first));
    let next = cluster.imports.remove(&2).flatten().unwrap();
    assert_eq!(crate::boot::range_of(next.partition.number()), second);
    cluster.now += Duration::from_secs(21);
    cluster.flush(2);
    assert!(matches!(cluster.imports.remove(&2), Some(None)), "the third one is refused");
}

/// If a member accepted the message without the data, it would acknowledge entries that it does not have.
#[test]
fn a_snapshot_message_without_data_is_ignored() {
    let mut cluster = Cluster::with_ranges();
    cluster.elect(1, &NODES);
    for range in [RANGES[0], RANGES[1]] {
        cluster.put_in_range(1, range, 1);
        cluster.deliver_all(&[1, 3]);
        cluster.frames.clear();
        cluster.leave_behind(range, 10..15);
        // On node 2, one of the ranges is awake and the other is not.
        if range == RANGES[1] {
            cluster.offer(2, RangeId(range)).unwrap();
        }
        let before = cluster.cores[&2].store().replica(RangeId(range)).unwrap().raft().applied();
        let (_, envelope) = snapshot(&cluster, range);
        let messages = vec![crate::wire::message::encode(envelope)];
        let frame = frame_with(pb::Section { messages, ..pb::Section::default() });
        cluster.handle(2, Input::Frame(NodeId(1), frame.encode_to_vec().into()));
        let after = cluster.cores[&2].store().replica(RangeId(range)).unwrap().raft().applied();
        assert_eq!(after, before);
    }
}
