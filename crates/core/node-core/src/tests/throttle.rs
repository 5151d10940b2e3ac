//! The memtables of a member whose flushes do not keep up.

use super::*;
use crate::{Lag, Queue};

const BYTES_MAX: usize = 100_000;
const PUTS: u64 = 200;

/// Node 1 leads, and clients write to two ranges for 6 s. No memtable flush of the node `slow` ends. Also returns how many
/// puts did not have to wait.
fn overloaded(slow: u64) -> (Cluster, u64) {
    let mut cluster = Cluster::with_ranges();
    let config = &mut cluster.cores.get_mut(&slow).unwrap().shared.config;
    (config.memtable_flushes.bytes_max, config.memtable_flushes.memtable_bytes_max) =
        (BYTES_MAX / 4, BYTES_MAX);
    config.normal_priority.requests_max = None;
    let mut cluster = cluster.and_ranges();
    cluster.elect(1, &NODES);
    let mut immediate = 0;
    for token in 0..PUTS {
        let put = ep::PutRequest {
            key: token.to_string().into(),
            value: vec![0; 450].into(),
            ..Default::default()
        };
        cluster.handle(
            1,
            Input::Client(
                RangeId(DEFAULT.0 + token % 2).into(),
                Token(token),
                Request::Put(put).into(),
            ),
        );
        cluster.deliver_all(&NODES);
        immediate += u64::from(cluster.replies.contains_key(&token));
        wait(&mut cluster, 30);
    }
    (cluster, immediate)
}

fn wait(cluster: &mut Cluster, millis: u64) {
    for _ in 0..millis / 30 {
        cluster.now += Duration::from_millis(30);
        cluster.step(1, disk_with(u64::MAX));
        cluster.handle(1, Input::Tick);
        cluster.deliver_all(&NODES);
    }
}

#[test]
fn writes_slow_down_and_then_wait_for_a_memtable_flush() {
    let (mut cluster, immediate) = overloaded(1);
    let (core, answered) = (&cluster.cores[&1], cluster.replies.len() as u64);
    assert!(
        (BYTES_MAX..BYTES_MAX * 12 / 10).contains(&core.memtable_bytes()),
        "{}",
        core.memtable_bytes()
    );
    assert!(0 < immediate && immediate < answered && answered < PUTS, "{immediate} of {answered}");
    assert!(core.next_deadline() > Some(cluster.now), "the core spins while it waits");
    let delete = ep::DeleteRangeRequest { key: "0".into(), ..Default::default() };
    for request in [Request::DeleteRange(delete), Request::LeaseKeepAlive(Default::default())] {
        cluster.handle(1, Input::Client(DEFAULT.into(), Token(PUTS), request.into()));
        cluster.deliver_all(&NODES);
        assert!(matches!(cluster.replies.remove(&PUTS), Some(Ok(_))), "only puts wait");
    }
    cluster.run_jobs(1);
    assert!(cluster.cores[&1].next_deadline() <= Some(cluster.now), "the pause continues");
    wait(&mut cluster, 30);
    assert!((0..PUTS).all(|token| is_put(cluster.replies.get(&token))));
}

#[test]
fn one_range_that_fills_the_memtables_does_not_stop_a_light_one() {
    // On the follower 2, the limit is so low that it ignores the entries of the large range.
    let mut cluster = Cluster::with_ranges();
    for (node, bytes_max) in [(1, BYTES_MAX), (2, BYTES_MAX / 2)] {
        let config = &mut cluster.cores.get_mut(&node).unwrap().shared.config;
        (config.memtable_flushes.bytes_max, config.memtable_flushes.memtable_bytes_max) =
            (bytes_max / 4, bytes_max);
    }
    let mut cluster = cluster.and_ranges();
    cluster.elect(1, &NODES);
    let mut put = |range, token: u64| {
        let (key, value) = (token.to_string().into(), vec![0; 2_000].into());
        let put = Request::Put(ep::PutRequest { key, value, ..Default::default() });
        cluster.handle(1, Input::Client(RangeId(range).into(), Token(token), put.into()));
        cluster.deliver_all(&NODES);
        for _ in 0..20 {
            if !cluster.replies.contains_key(&token) {
                wait(&mut cluster, 30);
            }
        }
        is_put(cluster.replies.get(&token))
    };
    let large = (0..PUTS).take_while(|&token| put(RANGES[0], token)).count();
    assert!((BYTES_MAX / 3_000..BYTES_MAX / 2_000).contains(&large), "{large}");
    let light = (PUTS..2 * PUTS).take_while(|&token| put(DEFAULT.0, token)).count();
    assert!((2..=BYTES_MAX / 8 / 2_000).contains(&light), "{light}");
    let applied = |node| cluster.cores[&node].groups[DEFAULT].memtable_bytes;
    assert!(applied(2) >= 2 * 2_000, "the follower has ignored the light range");
}

#[test]
fn deletions_wait_far_above_the_limit() {
    let mut cluster = Cluster::new();
    cluster.elect(1, &NODES);
    let key = |token: u64| Bytes::from(format!("{token:05000}"));
    let request = |cluster: &mut Cluster, token, request: Request| {
        cluster.handle(1, Input::Client(DEFAULT.into(), Token(token), request.into()));
        cluster.deliver_all(&NODES);
    };
    for token in 0..PUTS {
        request(
            &mut cluster,
            token,
            Request::Put(ep::PutRequest { key: key(token), ..Default::default() }),
        );
    }
    let core = cluster.cores.get_mut(&1).unwrap();
    let bytes_max = core.memtable_bytes();
    core.shared.config.memtable_flushes.memtable_bytes_max = bytes_max;
    core.shared.config.memtable_flushes.bytes_max = bytes_max / 4;
    cluster.replies.clear();
    for token in 0..PUTS {
        let delete = ep::DeleteRangeRequest { key: key(token), ..Default::default() };
        request(&mut cluster, token, Request::DeleteRange(delete));
    }
    assert!(cluster.cores[&1].memtable_bytes() < bytes_max * 13 / 10);
    assert!((1..PUTS / 2).contains(&(cluster.replies.len() as u64)), "{}", cluster.replies.len());
    cluster.run_jobs(1);
    wait(&mut cluster, 90);
    assert!((0..PUTS).all(|token| cluster.replies[&token].is_ok()));
}

/// Sends 100 writes that each read a large value. Returns how many of them the leader evaluates in the first turn, and
/// how many before a follower has answered.
fn evaluated_at_once(returns_value: bool) -> (usize, usize) {
    let mut cluster = Cluster::new();
    cluster.elect(1, &NODES);
    let put = |value: Vec<u8>| ep::PutRequest {
        key: "k".into(),
        value: value.into(),
        ..Default::default()
    };
    let input =
        |token, request: Request| Input::Client(DEFAULT.into(), Token(token), request.into());
    cluster.handle(1, input(PUTS, Request::Put(put(vec![0; 1 << 20]))));
    cluster.deliver_all(&NODES);
    let read =
        ep::RangeRequest { key: "k".into(), count_only: !returns_value, ..Default::default() };
    let write = ep::PutRequest { key: "other".into(), ..Default::default() };
    let success =
        [ep::request_op::Request::RequestRange(read), ep::request_op::Request::RequestPut(write)];
    let success = success.map(|op| ep::RequestOp { request: Some(op) }).into();
    let txn = ep::TxnRequest { success, ..Default::default() };
    for token in 0..100 {
        cluster.step(1, input(token, Request::Txn(txn.clone())));
    }
    let in_flight = |cluster: &Cluster| cluster.cores[&1].groups[DEFAULT].routes.in_flight();
    let first = in_flight(&cluster);
    (0..100).for_each(|_| cluster.handle(1, Input::Tick));
    assert!(cluster.cores[&1].next_deadline() > Some(cluster.now), "the core spins while it waits");
    let unanswered = in_flight(&cluster);
    for _ in 0..100 {
        cluster.deliver_all(&NODES);
        cluster.handle(1, Input::Tick);
    }
    assert!((0..100).all(|token| cluster.replies[&token].is_ok()));
    (first, unanswered)
}

#[test]
fn a_range_limits_its_work_in_a_turn_and_its_waiting_responses() {
    assert_eq!((evaluated_at_once(false), evaluated_at_once(true)), ((8, 100), (8, 16)));
}

#[test]
fn a_leader_whose_memtable_flush_hangs_transfers_its_leadership() {
    let (mut cluster, _) = overloaded(1);
    assert!(cluster.cores[&1].status().serving);
    wait(&mut cluster, 7_000);
    cluster.put(2, PUTS, "k");
    cluster.deliver_all(&NODES);
    assert!(is_put(cluster.replies.get(&PUTS)));
}

#[test]
fn a_follower_whose_memtable_flush_hangs_falls_behind_and_catches_up() {
    let (mut cluster, immediate) = overloaded(2);
    assert_eq!(immediate, PUTS, "the other members are a quorum");
    assert!(cluster.cores[&2].memtable_bytes() < BYTES_MAX * 13 / 10);
    assert!(
        cluster.cores[&2].status().last < cluster.cores[&3].status().last,
        "it could win an election"
    );
    cluster.run_jobs(2);
    wait(&mut cluster, 1_000);
    assert_eq!(cluster.cores[&2].status().applied, cluster.cores[&1].status().applied);
}

/// Sends 20 puts of 1,000 bytes to one range. Returns how many of them the leader proposes at once.
fn proposed_at_once(has_neighbour: bool) -> usize {
    let mut cluster = Cluster::with_ranges();
    let config = &mut cluster.cores.get_mut(&1).unwrap().shared.config;
    (config.settings.bytes_at_once, config.normal_priority.requests_max) = (3_000, None);
    cluster.elect(1, &NODES);
    if has_neighbour {
        cluster.put(1, PUTS, "k");
    }
    for token in 0..20 {
        let put =
            ep::PutRequest { key: "k".into(), value: vec![0; 1_000].into(), ..Default::default() };
        cluster.handle(
            1,
            Input::Client(RangeId(RANGES[0]).into(), Token(token), Request::Put(put).into()),
        );
    }
    let proposed = cluster.cores[&1].groups[RangeId(RANGES[0])].routes.in_flight();
    cluster.deliver_all(&NODES);
    let revision = |token| match &cluster.replies[&token] {
        Ok(Response::Put(put)) => put.header.as_ref().unwrap().revision,
        other => panic!("{other:?}"),
    };
    assert!((0..20).map(revision).eq(2..22), "the writes keep their order");
    proposed
}

#[test]
fn a_range_limits_its_bytes_in_flight_only_while_another_one_has_clients() {
    assert_eq!((proposed_at_once(false), proposed_at_once(true)), (20, 3));
}

#[test]
fn the_lag_of_a_leader_delays_all_writers_and_that_of_a_follower_only_its_own() {
    for (lagging, expected) in [(1, [false, false, false]), (2, [true, false, true])] {
        let mut cluster = Cluster::new();
        cluster.elect(1, &NODES);
        let own = 3 * Queue::Watch.tolerance();
        cluster.handle(lagging, Input::Lag(DEFAULT, Queue::Watch, Lag { total: own, own }));
        for node in NODES {
            cluster.put(node, node, "key");
        }
        let keep_alive = Request::LeaseKeepAlive(Default::default());
        cluster.handle(lagging, Input::Client(DEFAULT.into(), Token(9), keep_alive.into()));
        cluster.deliver_all(&NODES);
        assert_eq!(NODES.map(|node| is_put(cluster.replies.get(&node))), expected);
        assert!(cluster.replies.contains_key(&9), "a keep-alive waits");
        cluster.now += Duration::from_millis(101);
        cluster.handle(lagging, Input::Tick);
        cluster.deliver_all(&NODES);
        assert!(NODES.iter().all(|node| is_put(cluster.replies.get(node))));
    }
}
