//! Consensus refuses a proposal because too much is uncommitted. This must not affect other requests of the same turn.

use super::*;

const UNCOMMITTED_MAX: usize = 100 << 10;

fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    for node in NODES {
        let mut raft = raft::Config::new(replica(node), 11 * node);
        raft.uncommitted_bytes_max = UNCOMMITTED_MAX;
        cluster.cores.insert(node, new_core(config(node, keyspace::Limits::default()), &raft, 0));
    }
    cluster.elect(1, &NODES);
    // Membership changes require that all members have been connected for some time.
    for _ in 0..120 {
        cluster.now += Duration::from_millis(50);
        for node in NODES {
            if cluster.cores[&node].next_deadline().is_some_and(|due| due <= cluster.now) {
                cluster.handle(node, Input::Tick);
            }
        }
        cluster.deliver_all(&NODES);
    }
    assert!(cluster.cores[&1].status().serving);
    cluster
}

fn put_of(bytes: usize, token: u64) -> Input<MemEngine> {
    let put = ep::PutRequest {
        key: Bytes::from(format!("k{token}")),
        value: Bytes::from(vec![b'x'; bytes]),
        ..Default::default()
    };
    Input::Client(DEFAULT.into(), Token(token), Request::Put(put).into())
}

fn overload_and_add_member(cluster: &mut Cluster) {
    // Half of the limit is uncommitted.
    cluster.handle(1, put_of(UNCOMMITTED_MAX / 2, 1));
    // Two requests in one turn of the core: a put that exceeds the limit, and the addition of a member.
    cluster.step(1, put_of(UNCOMMITTED_MAX * 6 / 10, 2));
    let add = ep::MemberAddRequest { peer_urls: vec!["http://n4:1".to_owned()], is_learner: true };
    cluster.step(1, Input::Client(SYSTEM_RANGE.into(), Token(3), Request::MemberAdd(add).into()));
    cluster.flush(1);
    assert_eq!(cluster.replies.get(&2), Some(&Err(Error::TooManyRequests)));
    assert_eq!(cluster.replies.get(&3), None, "the membership change is in the log");
    // Another write arrives before the membership change is applied.
    cluster.handle(1, put_of(10, 4));
}

/// The leader can apply the membership change.
#[test]
fn a_refused_put_does_not_affect_a_membership_change() {
    let mut cluster = cluster();
    overload_and_add_member(&mut cluster);
    cluster.deliver_all(&NODES);
    assert!(matches!(cluster.replies.get(&3), Some(Ok(_))), "{:?}", cluster.replies.get(&3));
    assert!(is_put(cluster.replies.get(&4)), "{:?}", cluster.replies.get(&4));
}

/// If the leader is lost, the next one can apply it, too.
#[test]
fn the_next_leader_can_apply_the_membership_change() {
    let mut cluster = cluster();
    overload_and_add_member(&mut cluster);
    for to in [2, 3] {
        for frame in cluster.take_frames(1, to) {
            cluster.handle(to, Input::Frame(NodeId(1), frame));
        }
    }
    // The responses are lost, and then the leader.
    cluster.frames.clear();
    cluster.elect(2, &[2, 3]);
    cluster.deliver_all(&[2, 3]);
    assert!(cluster.cores[&2].status().serving);
}
