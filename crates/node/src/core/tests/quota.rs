//! How soon a compaction frees the quota.

use super::*;

/// Uses a tenth of the quota, tries a put of `next_bytes`, then deletes and compacts. Returns the nodes that begin a
/// checkpoint long before the regular one.
fn early_checkpoints(next_bytes: usize) -> Vec<u64> {
    let limits = etcd::Limits { quota_bytes: Some(100_000), ..etcd::Limits::default() };
    let mut cluster = Cluster::with_limits(&limits, 1 << 20);
    cluster.elect(1, &NODES);
    let put = |bytes| {
        let value = vec![0; bytes].into();
        Request::Put(ep::PutRequest { key: "k".into(), value, ..Default::default() })
    };
    let requests = [
        put(10_000),
        put(next_bytes),
        Request::DeleteRange(ep::DeleteRangeRequest { key: "k".into(), ..Default::default() }),
        Request::Compact(ep::CompactionRequest { revision: 3, physical: false }),
    ];
    for (token, request) in (0..).zip(requests) {
        cluster.handle(1, Input::Client(DEFAULT.into(), Token(token), request.into()));
        cluster.deliver_all(&NODES);
    }
    assert!(cluster.replies[&3].is_ok(), "{:?}", cluster.replies);
    for _ in 0..6 {
        cluster.now += Duration::from_millis(500);
        for node in NODES {
            cluster.step(node, disk_with(2 * DISK_RESERVE_BYTES));
            cluster.handle(node, Input::Tick);
        }
        cluster.deliver_all(&NODES);
    }
    let writes = |&node: &u64| cluster.run_jobs(node).contains(&TaskKind::Checkpoint);
    NODES.into_iter().filter(writes).collect()
}

#[test]
fn a_keyspace_with_enough_room_waits_for_the_regular_checkpoint() {
    assert_eq!(early_checkpoints(0), [0; 0]);
}

#[test]
fn a_keyspace_that_uses_half_of_its_quota_frees_space_early() {
    assert_eq!(early_checkpoints(50_000), NODES);
}

#[test]
fn a_keyspace_with_an_alarm_frees_space_early_however_small_it_is() {
    assert_eq!(early_checkpoints(95_000), NODES);
}
