//! Long-running work: requests that read many keys, and entries that change many. Only their own range waits for them.

use super::*;

const RANGE: RangeId = RangeId(RANGES[0]);
/// The maximum number of keys that a short request reads.
const ROWS: usize = 4;
const KEYS: u64 = 10;

fn key(number: u64) -> Bytes {
    format!("k{number:02}").into()
}

fn delete_all() -> Request {
    let range_end = Bytes::from_static(b"\0");
    Request::DeleteRange(ep::DeleteRangeRequest {
        key: range_end.clone(),
        range_end,
        prev_kv: true,
    })
}

fn put_request(key: Bytes) -> Request {
    Request::Put(ep::PutRequest { key, ..Default::default() })
}

fn ask(token: u64, request: Request) -> Input<MemEngine> {
    Input::Client(DEFAULT.into(), Token(token), request.into())
}

fn deleted(reply: Option<&Result<Response, Error>>) -> i64 {
    let Some(Ok(Response::DeleteRange(response))) = reply else { panic!("{reply:?}") };
    assert_eq!(usize::try_from(response.deleted), Ok(response.prev_kvs.len()));
    response.deleted
}

impl Cluster {
    /// A cluster in which node 1 leads and the range of `default` contains some keys.
    fn with_keys() -> Cluster {
        let mut cluster = Cluster::with_rows_at_once(ROWS);
        cluster.elect(1, &NODES);
        for number in 0..KEYS {
            cluster.handle(1, ask(number, put_request(key(number))));
            cluster.deliver_all(&NODES);
        }
        assert!(cluster.work.is_empty(), "a put of one key is not long-running");
        cluster
    }

    /// Delivers all frames and runs all work until there is nothing left.
    fn finish_work(&mut self) {
        loop {
            self.deliver_all(&NODES);
            for node in NODES {
                if self.cores[&node].next_deadline() == Some(Duration::ZERO) {
                    self.handle(node, Input::Tick);
                }
            }
            let worked = NODES.map(|node| self.run_work(node));
            if !worked.contains(&true) && self.frames.is_empty() {
                break;
            }
        }
    }

    /// Lets time pass on one node, in steps of 100 ms.
    fn tick_for(&mut self, node: u64, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += Duration::from_millis(100);
            self.handle(node, Input::Tick);
            self.deliver_all(&NODES);
        }
    }

    fn live_keys(&self, node: u64) -> u64 {
        self.cores[&node].data().state().live_keys()
    }
}

/// During a long evaluation, other ranges and reads continue. Writes to the same range are executed afterwards, in
/// their order.
#[test]
fn a_long_request_only_delays_its_own_range() {
    let mut cluster = Cluster::with_rows_at_once(ROWS).and_ranges();
    cluster.elect(1, &NODES);
    let in_range =
        |token, request: Request| Input::Client(RANGE.into(), Token(token), request.into());
    for number in 0..KEYS {
        cluster.handle(1, in_range(number, put_request(key(number))));
        cluster.deliver_all(&NODES);
    }
    cluster.handle(1, in_range(100, delete_all()));
    cluster.handle(2, in_range(101, put_request(key(3))));
    cluster.handle(1, in_range(102, put_request(key(4))));
    cluster.put_in_range(2, RANGES[1], 103);
    cluster.put(3, 104, "k");
    cluster.deliver_all(&NODES);
    assert_eq!(cluster.work.len(), 1);
    for token in [103, 104] {
        assert!(is_put(cluster.replies.get(&token)), "another range waits: {token}");
    }
    for token in [100, 101, 102] {
        assert!(!cluster.replies.contains_key(&token), "{token}");
    }
    assert!(cluster.run_work(1), "no evaluation");
    cluster.deliver_all(&NODES);
    cluster.send_notices(1);
    cluster.deliver_all(&NODES);
    assert_eq!(cluster.work.len(), 3, "each member applies the entry as long-running work");
    assert!(!cluster.replies.contains_key(&100));
    cluster.put_in_range(2, RANGES[1], 105);
    cluster.deliver_all(&NODES);
    assert!(is_put(cluster.replies.get(&105)), "another range waits while the entry is applied");
    cluster.finish_work();
    assert_eq!(deleted(cluster.replies.get(&100)), KEYS.cast_signed());
    assert!(is_put(cluster.replies.get(&101)) && is_put(cluster.replies.get(&102)));
    cluster.send_notices(1);
    cluster.deliver_all(&NODES);
    for node in NODES {
        assert_eq!(cluster.cores[&node].machine_of(RANGE).unwrap().state().live_keys(), 2);
    }
}

/// A long request sees the effect of proposals that were in flight when it arrived.
#[test]
fn a_long_request_waits_for_proposals_in_flight() {
    let mut cluster = Cluster::with_keys();
    cluster.handle(1, ask(100, put_request(key(50))));
    cluster.handle(1, ask(101, delete_all()));
    assert!(cluster.work.is_empty(), "a put is in flight");
    cluster.deliver_all(&NODES);
    assert_eq!(cluster.work.len(), 1);
    cluster.finish_work();
    assert!(is_put(cluster.replies.get(&100)));
    assert_eq!(deleted(cluster.replies.get(&101)), KEYS.cast_signed() + 1);
    assert_eq!(NODES.map(|node| cluster.live_keys(node)), [0; 3]);
}

/// If leadership is lost before the result is proposed, the next leader executes the request, and only once.
#[test]
fn a_long_request_goes_to_the_next_leader() {
    let mut cluster = Cluster::with_keys();
    cluster.handle(1, ask(100, delete_all()));
    assert_eq!(cluster.work.len(), 1);
    let (_, early) = cluster.work.remove(0);
    cluster.elect(2, &[2, 3]);
    cluster.deliver_all(&NODES);
    assert_eq!(cluster.cores[&1].status().leader, Some(NodeId(2)));
    cluster.handle(1, run(early));
    cluster.finish_work();
    assert_eq!(deleted(cluster.replies.get(&100)), KEYS.cast_signed());
    assert_eq!(NODES.map(|node| cluster.live_keys(node)), [0; 3]);
}

#[test]
fn a_long_request_takes_effect_after_its_timeout() {
    let mut cluster = Cluster::with_keys();
    cluster.handle(1, ask(100, delete_all()));
    cluster.handle(1, ask(101, put_request(key(60))));
    cluster.tick_for(1, Duration::from_secs(8));
    assert_eq!(cluster.replies.get(&100), Some(&Err(Error::Timeout)));
    assert_eq!(cluster.replies.get(&101), Some(&Err(Error::Timeout)));
    cluster.handle(1, ask(102, put_request(key(61))));
    assert!(!cluster.replies.contains_key(&102), "the evaluation is still running");
    cluster.finish_work();
    assert!(is_put(cluster.replies.get(&102)));
    assert_eq!(NODES.map(|node| cluster.live_keys(node)), [1; 3]);
}

/// Begins a deletion on the leader, flushes the memtable that it reads, and waits. Returns the first task of the evaluation,
/// and its view.
fn deletion_during_a_flush(
    cluster: &mut Cluster,
    wait: Duration,
) -> (Task<MemEngine>, mvcc::WeakView) {
    let put = ep::PutRequest { key: key(0), value: vec![0; 100_000].into(), ..Default::default() };
    cluster.handle(1, ask(99, Request::Put(put)));
    cluster.deliver_all(&NODES);
    cluster.handle(1, ask(100, delete_all()));
    let (_, first) = cluster.work.remove(0);
    let view = cluster.cores[&1].data().view().downgrade();
    // The regular visits of the ranges begin after the first measurement of the disks.
    cluster.handle(1, disk_with(u64::MAX));
    cluster.tick_for(1, wait);
    assert!(cluster.work.is_empty(), "the limit for memtables counts one that is not flushed");
    cluster.persist(1);
    cluster.tick_for(1, Duration::from_secs(2));
    (first, view)
}

/// With this limit, evaluations may pin less than the memtable of [`deletion_during_a_flush`].
fn with_little_memory() -> Cluster {
    let mut cluster = Cluster::with_keys();
    cluster.cores.get_mut(&1).unwrap().shared.config.memtable_flushes.memtable_bytes_max = 300_000;
    cluster
}

#[test]
fn an_evaluation_that_pins_much_memory_is_restarted_once() {
    let mut cluster = with_little_memory();
    let (first, view) = deletion_during_a_flush(&mut cluster, Duration::ZERO);
    assert_eq!(cluster.work.len(), 1);
    assert_eq!(view.flushed_memtables(), []);
    assert_eq!(cluster.cores[&1].groups[DEFAULT].busy.as_ref().unwrap().pinned_bytes(), 0);
    cluster.handle(1, run(first));
    assert!(!cluster.replies.contains_key(&100), "the first evaluation has no result");
    cluster.finish_work();
    assert_eq!(deleted(cluster.replies.get(&100)), KEYS.cast_signed());
    assert_eq!(NODES.map(|node| cluster.live_keys(node)), [0; 3]);
}

#[test]
fn an_evaluation_that_pins_little_memory_continues() {
    let mut cluster = Cluster::with_keys();
    let (first, _) = deletion_during_a_flush(&mut cluster, Duration::ZERO);
    assert!(cluster.work.is_empty());
    assert!(cluster.cores[&1].groups[DEFAULT].busy.as_ref().unwrap().pinned_bytes() >= 100_000);
    cluster.handle(1, run(first));
    cluster.finish_work();
    assert_eq!(deleted(cluster.replies.get(&100)), KEYS.cast_signed());
}

#[test]
fn a_restarted_evaluation_takes_effect_after_its_timeout() {
    let mut cluster = with_little_memory();
    let _never_runs = deletion_during_a_flush(&mut cluster, Duration::from_secs(8));
    assert_eq!(cluster.replies.get(&100), Some(&Err(Error::Timeout)));
    cluster.finish_work();
    assert_eq!(NODES.map(|node| cluster.live_keys(node)), [0; 3]);
}

/// The evaluation may wait for a thread for a long time, and no limit counts its memtables any more.
#[test]
fn a_former_leader_frees_the_view_of_an_evaluation_that_has_not_begun() {
    let mut cluster = Cluster::with_keys();
    let (_never_runs, view) = deletion_during_a_flush(&mut cluster, Duration::ZERO);
    assert_eq!(view.flushed_memtables().len(), 1);
    cluster.elect(2, &NODES);
    assert_eq!(view.flushed_memtables(), []);
    cluster.finish_work();
    assert_eq!(deleted(cluster.replies.get(&100)), KEYS.cast_signed());
}

/// A snapshot replaces a state while an entry is being inserted into it. The insertion is dropped.
#[test]
fn a_snapshot_replaces_a_long_entry() {
    let mut cluster = Cluster::with_keys();
    cluster.handle(1, ask(100, delete_all()));
    cluster.run_work(1);
    cluster.deliver_all(&NODES);
    let at = cluster.work.iter().position(|(node, _)| *node == 3).unwrap();
    let (_, late) = cluster.work.remove(at);
    while cluster.run_work(1) || cluster.run_work(2) {
        cluster.deliver_all(&[1, 2]);
    }
    assert_eq!((cluster.live_keys(1), cluster.live_keys(3)), (0, KEYS));
    for number in 0..2 * CATCHUP {
        cluster.handle(1, ask(200 + number, put_request(key(number % 3))));
        cluster.deliver_all(&[1, 2]);
    }
    cluster.frames.clear();
    let send = raft::SendSnapshot {
        to: replica_in(DEFAULT, 3),
        term: cluster.cores[&1].status().term,
        session: raft::Session(raft::LogIndex(2)),
        at_least: raft::LogIndex(1),
    };
    let out = SnapshotOut {
        range: DEFAULT,
        node: NodeId(3),
        send,
        from: replica_in(DEFAULT, 1),
        is_move: false,
    };
    let view = cluster.cores[&1].data().view();
    let (_, envelope) = snapshot_message(&out, &view).unwrap();
    let target = cluster.offer(3, DEFAULT).unwrap();
    let state = range_snapshots::import(&view, target);
    cluster.handle(3, Input::SnapshotStaged(NodeId(1), envelope, state));
    assert_eq!(cluster.live_keys(3), 3);
    cluster.handle(3, run(late));
    cluster.finish_work();
    cluster.handle(1, ask(500, put_request(key(9))));
    cluster.finish_work();
    assert_eq!(NODES.map(|node| cluster.live_keys(node)), [4; 3]);
}

#[test]
fn a_deletion_whose_response_cannot_be_forwarded_has_no_effect() {
    let mut cluster = Cluster::new();
    cluster.elect(1, &NODES);
    for number in 0..190 {
        let value = Bytes::from(vec![b'v'; 1_450_000]);
        let put = ep::PutRequest { key: key(number), value, ..Default::default() };
        cluster.handle(1, ask(number, Request::Put(put)));
        cluster.deliver_all(&[1, 2]);
        cluster.frames.clear();
    }
    assert_eq!(cluster.live_keys(1), 190);
    cluster.handle(2, ask(999, delete_all()));
    cluster.deliver_all(&[1, 2]);
    assert_eq!(cluster.live_keys(1), 190);
    let Some(Err(error)) = cluster.replies.get(&999) else {
        panic!("the response is not too long")
    };
    assert_eq!((error, error.effect()), (&Error::ResponseTooLong, keyspace::Effect::NotApplied));
}

/// A transaction that writes one key may read all keys, which must not delay other ranges.
#[test]
fn a_transaction_that_reads_many_keys_is_long_running() {
    use ep::request_op::Request as Op;
    let mut cluster = Cluster::with_keys();
    let op = |request| ep::RequestOp { request: Some(request) };
    let read = ep::RangeRequest { key: key(0), range_end: key(90), ..Default::default() };
    let put = ep::PutRequest { key: key(7), ..Default::default() };
    let compare = ep::Compare {
        key: key(0),
        range_end: key(90),
        result: ep::compare::CompareResult::Greater as i32,
        target: ep::compare::CompareTarget::Version as i32,
        target_union: Some(ep::compare::TargetUnion::Version(0)),
    };
    let reads = ep::TxnRequest {
        success: vec![op(Op::RequestPut(put.clone())), op(Op::RequestRange(read))],
        ..Default::default()
    };
    let compares = ep::TxnRequest {
        compare: vec![compare],
        success: vec![op(Op::RequestPut(put))],
        ..Default::default()
    };
    for (token, txn) in [(100, reads), (101, compares)] {
        cluster.handle(1, ask(token, Request::Txn(txn)));
        assert_eq!(cluster.work.len(), 1);
        cluster.finish_work();
        let Some(Ok(Response::Txn(response))) = cluster.replies.get(&token) else {
            panic!("{token}")
        };
        assert!(response.succeeded);
    }
}

/// A keep-alive that arrives in time is not too late because its range was busy.
#[test]
fn a_keep_alive_may_wait_for_a_long_request() {
    let mut cluster = Cluster::with_keys();
    let grant = ep::LeaseGrantRequest { ttl: 2, id: 7 };
    cluster.handle(1, ask(50, Request::LeaseGrant(grant)));
    cluster.deliver_all(&NODES);
    cluster.tick_for(1, Duration::from_secs(1));
    cluster.handle(1, ask(100, delete_all()));
    cluster.tick_for(1, Duration::from_millis(500));
    let alive = || Request::LeaseKeepAlive(ep::LeaseKeepAliveRequest { id: 7 });
    cluster.handle(1, ask(101, alive()));
    cluster.tick_for(1, Duration::from_secs(1));
    cluster.handle(1, ask(102, alive()));
    assert!(!cluster.replies.contains_key(&101), "the range is busy");
    cluster.finish_work();
    for (token, ttl) in [(101, 2), (102, 2)] {
        let Some(Ok(Response::LeaseKeepAlive(answer))) = cluster.replies.get(&token) else {
            panic!("{:?}", cluster.replies.get(&token))
        };
        assert_eq!(
            answer.ttl, ttl,
            "{token}: the first one extends the lease, and the second one finds it"
        );
    }
}

/// A lease has its full time to live after a change of the leader, and then expires.
#[test]
fn a_lease_expires_under_the_next_leader() {
    let mut cluster = Cluster::with_keys();
    let grant = ep::LeaseGrantRequest { ttl: 2, id: 7 };
    cluster.handle(1, ask(50, Request::LeaseGrant(grant)));
    cluster.deliver_all(&NODES);
    cluster.elect(2, &NODES);
    let leases =
        |cluster: &Cluster| keyspace::leases(&cluster.cores[&2].data().view()).unwrap().len();
    assert_eq!(leases(&cluster), 1);
    cluster.tick_for(2, Duration::from_secs(6));
    assert_eq!(leases(&cluster), 0);
}

/// Many short entries are applied in several turns, even if consensus returns them one by one.
#[test]
fn many_entries_are_applied_in_several_turns() {
    let mut cluster = Cluster::with_rows_at_once(ROWS);
    let limits = cluster.cores[&3].data().config().limits.clone();
    let mut raft = raft::Config::new(replica(3), 33);
    raft.committed_bytes_max = 1;
    let mut config = config(3, limits);
    config.settings.apply_at_once = 10;
    cluster.cores.insert(3, new_core(config, &raft, 0));
    cluster.elect(1, &NODES);
    cluster.finish_work();
    for number in 0..50 {
        cluster.step(1, ask(100 + number, put_request(key(number))));
    }
    cluster.flush(1);
    cluster.deliver_all(&NODES);
    assert_eq!(cluster.live_keys(1), 50);
    let status = cluster.cores[&3].status();
    let behind = status.committed.0 - status.applied.0;
    assert!(behind > 0, "all entries were applied in one turn");
    assert_eq!(cluster.cores[&3].next_deadline(), Some(Duration::ZERO));
    let mut turns = 0;
    while cluster.cores[&3].next_deadline() == Some(Duration::ZERO) {
        cluster.handle(3, Input::Tick);
        turns += 1;
    }
    assert_eq!(cluster.live_keys(3), 50);
    assert!((8..=10).contains(&turns), "each entry counts as itself and one change: {turns}");
}

/// A member that catches up with many long entries must be able to begin a memtable flush between two of them. Otherwise
/// its memtable would grow with everything that it has missed.
#[test]
fn a_memtable_flush_can_begin_between_long_entries() {
    use ep::request_op::Request as Op;
    let mut cluster = Cluster::with_rows_at_once(ROWS);
    let limits = cluster.cores[&3].data().config().limits.clone();
    // Consensus returns the entries one by one, and the next one only after the last was applied, as with entries of 4
    // MiB.
    let mut raft = raft::Config::new(replica(3), 33);
    raft.committed_bytes_max = 1;
    raft.applying_bytes_max = 1;
    cluster.cores.insert(3, new_core(config(3, limits), &raft, 0));
    cluster.elect(1, &NODES);
    cluster.finish_work();
    const ENTRIES: u64 = 50;
    for number in 0..ENTRIES {
        let put =
            |at| ep::PutRequest { key: format!("k{number}-{at}").into(), ..Default::default() };
        let success =
            (0..2 * ROWS).map(|at| ep::RequestOp { request: Some(Op::RequestPut(put(at))) });
        let txn = ep::TxnRequest { success: success.collect(), ..Default::default() };
        cluster.step(1, ask(100 + number, Request::Txn(txn)));
    }
    cluster.flush(1);
    cluster.deliver_all(&NODES);
    while cluster.run_work(1) || cluster.run_work(2) {
        cluster.deliver_all(&NODES);
    }
    cluster.deliver_all(&NODES);
    let (mut worked, mut moments) = (0, 0);
    loop {
        // The driver steps and flushes the core, and then checks whether a memtable flush may begin.
        let did = cluster.run_work(3);
        worked += u64::from(did);
        moments += u64::from(did && !cluster.cores[&3].data().state().is_inserting());
        if !did && cluster.cores[&3].next_deadline() != Some(Duration::ZERO) {
            break;
        }
        if !did {
            cluster.handle(3, Input::Tick);
        }
    }
    assert_eq!(cluster.live_keys(3), ENTRIES * 2 * ROWS as u64);
    assert!(moments > worked / 2, "{moments} moments in {worked} entries");
}
