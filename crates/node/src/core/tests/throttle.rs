//! The memtables of a member whose checkpoints do not keep up.

use super::*;

const BYTES_MAX: usize = 100_000;
const PUTS: u64 = 200;

/// Clients write to two ranges, while no checkpoint of the leader ends. Also returns how many puts did not have to wait.
fn overloaded() -> (Cluster, u64) {
    let mut cluster = Cluster::with_ranges();
    let config = &mut cluster.cores.get_mut(&1).unwrap().shared.config;
    (config.checkpoints.bytes, config.checkpoints.memtable_bytes_max) = (BYTES_MAX / 4, BYTES_MAX);
    (config.normal_priority.requests_max, config.request_timeout) =
        (None, Duration::from_secs(600));
    cluster.elect(1, &NODES);
    let mut immediate = 0;
    for token in 0..PUTS {
        let put = ep::PutRequest { key: token.to_string().into(), ..Default::default() };
        cluster.handle(1, Input::Client(RangeId(1 + token % 2), Token(token), Request::Put(put)));
        cluster.deliver_all(&NODES);
        immediate += u64::from(cluster.replies.contains_key(&token));
        wait(&mut cluster);
    }
    (cluster, immediate)
}

fn wait(cluster: &mut Cluster) {
    cluster.now += Duration::from_millis(50);
    cluster.handle(1, Input::Tick);
    cluster.deliver_all(&NODES);
}

#[test]
fn writes_slow_down_and_then_wait_for_a_checkpoint() {
    let (mut cluster, immediate) = overloaded();
    let (core, answered) = (&cluster.cores[&1], cluster.replies.len() as u64);
    assert!(
        (BYTES_MAX..BYTES_MAX * 11 / 10).contains(&core.memtable_bytes()),
        "{}",
        core.memtable_bytes()
    );
    assert!(0 < immediate && immediate < answered && answered < PUTS, "{immediate} of {answered}");
    assert!(core.next_deadline() > Some(cluster.now), "the core spins while it waits");
    cluster.run_jobs(1);
    assert!(cluster.cores[&1].next_deadline() <= Some(cluster.now), "the pause continues");
    wait(&mut cluster);
    assert!((0..PUTS).all(|token| is_put(cluster.replies.get(&token))));
}

#[test]
fn a_full_disk_ends_the_pause() {
    let (mut cluster, _) = overloaded();
    cluster.handle(1, disk_with(0));
    wait(&mut cluster);
    assert!((0..PUTS).all(|token| is_put(cluster.replies.get(&token))));
}
