//! Work of additional ranges other than consensus: long reads, garbage collection, cleared partitions, full disks.

use super::*;

const RANGE: RangeId = RangeId(RANGES[0]);

fn in_range(token: u64, request: Request) -> Input<MemEngine> {
    Input::Client(RANGE.into(), Token(token), request.into())
}

fn all_keys() -> Request {
    let range_end = Bytes::from_static(b"\0");
    Request::Range(ep::RangeRequest { key: range_end.clone(), range_end, ..Default::default() })
}

fn kvs(reply: Option<Result<Response, Error>>) -> Vec<(Bytes, i64)> {
    let Some(Ok(Response::Range(range))) = reply else { panic!("{reply:?}") };
    let decode = |kv: Bytes| proto::mvccpb::KeyValue::decode(kv).unwrap();
    range.kvs.into_iter().map(decode).map(|kv| (kv.key, kv.mod_revision)).collect()
}

/// A worker thread executes a long read against the state at which leadership was confirmed. Clients of other members
/// receive the result, too.
#[test]
fn a_long_read_does_not_delay_other_requests() {
    let mut cluster = Cluster::with_ranges();
    cluster.elect(1, &NODES);
    cluster.put_in_range(1, RANGE.0, 1);
    cluster.deliver_all(&NODES);
    cluster.handle(1, in_range(2, all_keys()));
    cluster.handle(2, in_range(3, all_keys()));
    cluster.deliver_all(&NODES);
    assert_eq!(cluster.scans.len(), 2, "the reads are not confirmed");
    cluster.put_in_range(1, RANGE.0, 4);
    cluster.deliver_all(&NODES);
    assert!(is_put(cluster.replies.get(&4)), "the put waits for the reads");
    assert!(!cluster.replies.contains_key(&2) && !cluster.replies.contains_key(&3));
    for (node, scan) in std::mem::take(&mut cluster.scans) {
        assert_eq!(node, 1, "only the leader evaluates reads");
        cluster.handle(1, run(scan));
    }
    cluster.deliver_all(&NODES);
    let [here, there] = [2, 3].map(|token| kvs(cluster.replies.remove(&token)));
    assert_eq!(here, [(Bytes::from_static(b"k"), 2)], "the read sees a later put");
    assert_eq!(there, here);
}

/// A leader that cannot confirm its leadership sends no response.
#[test]
fn a_long_read_waits_for_a_quorum() {
    let mut cluster = Cluster::with_ranges();
    cluster.elect(1, &NODES);
    cluster.put_in_range(1, RANGE.0, 1);
    cluster.deliver_all(&NODES);
    cluster.handle(1, in_range(2, all_keys()));
    assert!(cluster.scans.is_empty(), "leadership is not confirmed");
    cluster.frames.clear();
    cluster.now += Duration::from_secs(8);
    cluster.handle(1, Input::Tick);
    assert!(cluster.scans.is_empty());
    assert!(matches!(cluster.replies.get(&2), Some(Err(_))), "{:?}", cluster.replies.get(&2));
}

/// Reads count towards the maximum number of pending requests of a range.
#[test]
fn the_number_of_pending_reads_is_limited() {
    let mut cluster = Cluster::with_ranges();
    cluster.elect(1, &NODES);
    cluster.put_in_range(1, RANGE.0, 1);
    cluster.deliver_all(&NODES);
    let tokens = 100..100 + RANGE_REQUESTS_MAX as u64 + 1;
    for token in tokens.clone() {
        cluster.step(1, in_range(token, all_keys()));
    }
    cluster.flush(1);
    let last = cluster.replies.get(&(tokens.end - 1));
    assert!(matches!(last, Some(Err(Error::TooManyRequests))), "{last:?}");
    cluster.deliver_all(&NODES);
    assert_eq!(cluster.scans.len(), RANGE_REQUESTS_MAX);
    for (_, scan) in std::mem::take(&mut cluster.scans) {
        cluster.handle(1, run(scan));
    }
    cluster.handle(1, in_range(1000, all_keys()));
    assert!(!cluster.replies.contains_key(&1000), "a new read is refused");
}

/// Every range confirms reads in the same way, on leaders and followers.
#[test]
fn a_read_index_belongs_to_its_range() {
    let mut cluster = Cluster::with_ranges();
    cluster.elect(1, &NODES);
    cluster.put_in_range(1, RANGE.0, 1);
    cluster.deliver_all(&[1, 3]);
    cluster.send_notices(1);
    let entries = cluster.take_frames(1, 2);
    cluster.handle(2, Input::ReadIndex(RANGE.into(), Token(2)));
    cluster.handle(2, Input::ReadIndex(DEFAULT.into(), Token(3)));
    cluster.handle(2, Input::ReadIndex(RangeId(99).into(), Token(4)));
    cluster.deliver_without_range(RANGE.0);
    assert_eq!(cluster.ready, [(3, Ok(())), (4, Err(Error::NoReplica))].into());
    for frame in entries {
        cluster.handle(2, Input::Frame(NodeId(1), frame));
    }
    cluster.deliver_all(&NODES);
    assert_eq!(cluster.ready.get(&2), Some(&Ok(())));
}

/// The two connections to a peer are lost one after the other. Only the second one has carried the request.
#[test]
fn a_forwarded_write_fails_with_its_connection() {
    let mut cluster = Cluster::with_ranges();
    cluster.elect(1, &NODES);
    cluster.put_in_range(2, RANGE.0, 1);
    cluster.handle(2, Input::Unreachable(NodeId(1), Duration::ZERO));
    assert_eq!(cluster.replies.get(&1), None);
    cluster.handle(2, Input::Unreachable(NodeId(1), cluster.now));
    assert_eq!(cluster.replies.get(&1), Some(&Err(Error::TimeoutDueToConnectionLost)));
}

/// A task contains a limited number of ranges. Those of earlier tasks replace their snapshots after the last one.
#[test]
fn many_ranges_are_written_in_several_tasks() {
    use TaskKind::{MemtableFlush, Reload};
    let ranges = crate::disk::backlog::RANGES_AT_ONCE as u64 + 10;
    let raft = raft::Config::new(replica(1), 1);
    let mut core = new_core(config(1, keyspace::Limits::default()), &raft, ranges);
    for range in RANGES[0]..RANGES[0] + ranges {
        core.wake(Duration::ZERO, RangeId(range)).unwrap();
    }
    let mut cluster = Cluster::with([(1, core)].into());
    cluster.flush(1);
    assert_eq!(
        cluster.run_jobs(1),
        [MemtableFlush, MemtableFlush, Reload],
        "the memtables share one limit"
    );
    assert_eq!(cluster.cores[&1].memtable_bytes(), 0);
}

/// Garbage collection removes compacted versions from the engine, and the log is truncated soon.
#[test]
fn compacted_versions_of_a_range_are_collected() {
    let mut cluster = Cluster::with_ranges();
    cluster.elect(1, &NODES);
    for token in 1..=20 {
        cluster.put_in_range(1, RANGE.0, token);
        cluster.deliver_all(&NODES);
    }
    cluster.persist(1);
    let compact = ep::CompactionRequest { revision: 15, physical: false };
    cluster.handle(1, in_range(30, Request::Compact(compact)));
    cluster.deliver_all(&NODES);
    assert!(matches!(cluster.replies.get(&30), Some(Ok(_))), "{:?}", cluster.replies.get(&30));
    let state = |cluster: &Cluster| {
        let state = cluster.cores[&1].machine_of(RANGE).unwrap().state();
        (state.collected(), state.durable() == state.applied())
    };
    assert_eq!(cluster.persist(1), [TaskKind::MemtableFlush, TaskKind::Collect]);
    assert_eq!(state(&cluster), (mvcc::Revision(15), true));
    assert_eq!(cluster.persist(1), []);
    let raft = cluster.cores[&1].store().replica(RANGE).unwrap().raft();
    assert_eq!(raft.last().index.0 - raft.truncated().index.0, RANGE_CATCHUP);
}

/// With a full disk, a member transfers the leadership of its ranges, and keeps no log for followers.
#[test]
fn a_member_with_a_full_disk_transfers_its_ranges() {
    let mut cluster = Cluster::with_ranges();
    cluster.elect(1, &NODES);
    cluster.put_in_range(1, RANGE.0, 1);
    cluster.deliver_all(&NODES);
    cluster.persist(1);
    cluster.handle(1, disk_with(0));
    cluster.deliver_all(&NODES);
    let raft = |cluster: &Cluster, node: u64| {
        let raft = cluster.cores[&node].store().replica(RANGE).unwrap().raft();
        (raft.role() == raft::RoleKind::Leader, raft.truncated())
    };
    assert!(!raft(&cluster, 1).0, "it still leads");
    assert_eq!(NODES.iter().filter(|&&node| raft(&cluster, node).0).count(), 1);
    assert!(raft(&cluster, 1).1 > raft(&cluster, 2).1, "its log is not truncated");
    cluster.put_in_range(1, RANGE.0, 2);
    cluster.deliver_all(&NODES);
    assert!(is_put(cluster.replies.get(&2)), "{:?}", cluster.replies.get(&2));
}

/// A member with a full disk that is elected again, because no other member can campaign, transfers its leadership
/// again. The interval between transfers increases.
#[test]
fn a_member_with_a_full_disk_transfers_its_leadership_again() {
    let mut cluster = Cluster::new();
    let full = |cluster: &mut Cluster| {
        cluster.handle(1, disk_with(0));
        cluster.deliver_all(&NODES);
        !cluster.cores[&1].status().serving
    };
    for time in 1..=3 {
        cluster.handle(1, disk_with(u64::MAX));
        cluster.elect(1, &NODES);
        assert!(full(&mut cluster), "election {time}: it does not transfer its leadership");
    }
    cluster.elect(1, &NODES);
    assert!(!full(&mut cluster), "after 3 of 4 seconds");
    cluster.now += Duration::from_secs(1);
    assert!(full(&mut cluster), "after 4 of 4");
}

/// Installing a snapshot of one range processes the events of all ranges. Evaluations in another range must be proposed
/// before the core processes the loss of its leadership.
#[test]
fn a_snapshot_does_not_affect_proposals_of_other_ranges() {
    let mut cluster = Cluster::with_ranges();
    cluster.elect(1, &NODES);
    let other = RangeId(RANGES[1]);
    for range in [RANGE, other] {
        cluster.put_in_range(1, range.0, 1);
        cluster.deliver_all(&NODES);
    }
    let target = cluster.offer(1, other).unwrap();
    // In one turn, node 1 learns of a later term in one range, evaluates a write there, and receives a snapshot of
    // another range.
    let raft = cluster.cores[&1].store().replica(RANGE).unwrap().raft();
    let (term, commit) = (raft.term().next(), raft.last());
    let message = raft::Message {
        from: replica_in(RANGE, 2),
        to: replica_in(RANGE, 1),
        term,
        body: raft::Body::Heartbeat { commit, round: 1 },
    };
    let envelope = multiraft::Envelope { range: RANGE, message };
    let messages = vec![crate::wire::message::encode(envelope)];
    let frame = frame_with(pb::Section { messages, ..pb::Section::default() }).encode_to_vec();
    cluster.step(1, Input::Frame(NodeId(2), frame.into()));
    let put = ep::PutRequest { key: Bytes::from_static(b"k"), ..Default::default() };
    cluster.step(1, in_range(7, Request::Put(put)));
    cluster.step(1, in_range(8, all_keys()));
    let (view, envelope) = range_snapshots::snapshot(&cluster, other.0);
    let number = target.partition.number();
    let state = range_snapshots::import(&view, target);
    cluster.handle(1, Input::SnapshotStaged(NodeId(1), envelope, state));
    assert!(matches!(cluster.replies.get(&7), Some(Err(_))), "{:?}", cluster.replies.get(&7));
    assert!(!matches!(cluster.replies.get(&8), Some(Ok(_))), "{:?}", cluster.replies.get(&8));
    // Consensus has rejected the snapshot, so its partition is cleared.
    let engine = cluster.cores[&1].machine_of(other).unwrap().state().engine();
    let engine = Arc::clone(engine.inner());
    assert!(crate::boot::partitions_held(&engine).unwrap().contains(&number));
    cluster.persist(1);
    assert!(!crate::boot::partitions_held(&engine).unwrap().contains(&number));
}
