//! The memtables of a member whose checkpoints do not keep up.

use super::*;

const BYTES_MAX: usize = 100_000;
const PUTS: u64 = 200;

/// Node 1 leads, and clients write to two ranges for 6 s. No checkpoint of the node `slow` ends. Also returns how many
/// puts did not have to wait.
fn overloaded(slow: u64) -> (Cluster, u64) {
    let mut cluster = Cluster::with_ranges();
    let config = &mut cluster.cores.get_mut(&slow).unwrap().shared.config;
    (config.checkpoints.bytes_max, config.checkpoints.memtable_bytes_max) =
        (BYTES_MAX / 4, BYTES_MAX);
    config.normal_priority.requests_max = None;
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
            Input::Client(RangeId(1 + token % 2), Token(token), Request::Put(put).into()),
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
fn writes_slow_down_and_then_wait_for_a_checkpoint() {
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
        cluster.handle(1, Input::Client(RangeId::FIRST, Token(PUTS), request.into()));
        cluster.deliver_all(&NODES);
        assert!(matches!(cluster.replies.remove(&PUTS), Some(Ok(_))), "only puts wait");
    }
    cluster.run_jobs(1);
    assert!(cluster.cores[&1].next_deadline() <= Some(cluster.now), "the pause continues");
    wait(&mut cluster, 30);
    assert!((0..PUTS).all(|token| is_put(cluster.replies.get(&token))));
}

#[test]
fn a_leader_whose_checkpoint_hangs_transfers_its_leadership() {
    let (mut cluster, _) = overloaded(1);
    assert!(cluster.cores[&1].status().serving);
    wait(&mut cluster, 7_000);
    cluster.put(2, PUTS, "k");
    cluster.deliver_all(&NODES);
    assert!(is_put(cluster.replies.get(&PUTS)));
}

#[test]
fn a_follower_whose_checkpoint_hangs_falls_behind_and_catches_up() {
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
    (config.bytes_at_once, config.normal_priority.requests_max) = (3_000, None);
    cluster.elect(1, &NODES);
    if has_neighbour {
        cluster.put_in_range(1, 1, PUTS);
    }
    for token in 0..20 {
        let put =
            ep::PutRequest { key: "k".into(), value: vec![0; 1_000].into(), ..Default::default() };
        cluster.handle(1, Input::Client(RangeId(2), Token(token), Request::Put(put).into()));
    }
    let proposed = cluster.cores[&1].groups[RangeId(2)].routes.in_flight();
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
