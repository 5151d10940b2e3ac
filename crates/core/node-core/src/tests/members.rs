//! A membership change that arrives soon after another one waits until the leader can propose it.

use super::hung_disk::cluster_with_liveness;
use super::quorum::{run, run_step};
use super::*;

fn add(host: &str, is_learner: bool) -> Request {
    let peer_urls = vec![format!("http://{host}:1")];
    Request::MemberAdd(ep::MemberAddRequest { peer_urls, is_learner })
}

/// A cluster that has run for some time, and its leader. The leader has a range lease.
fn cluster() -> (Cluster, u64) {
    let mut cluster = Cluster { runs_plans: true, ..cluster_with_liveness() };
    cluster.begin();
    run(&mut cluster, &NODES, 10);
    let leader = cluster.cores[&1].leader_of(SYSTEM_RANGE).unwrap().0;
    let now = cluster.now;
    assert!(cluster.cores.get_mut(&leader).unwrap().lease(SYSTEM_RANGE, now).is_some());
    (cluster, leader)
}

/// An operator replaces a dead member. The lease under the old membership may still last.
#[test]
fn a_member_can_be_added_immediately_after_another_was_removed() {
    let (mut cluster, leader) = cluster();
    let dead = NODES.into_iter().find(|&node| node != leader).unwrap();
    let others: Vec<u64> = NODES.into_iter().filter(|&node| node != dead).collect();
    run(&mut cluster, &others, 1);
    let remove = Request::MemberRemove(ep::MemberRemoveRequest { id: dead });
    cluster.step(leader, Input::Client(SYSTEM_RANGE.into(), Token(1), remove.into()));
    while !cluster.replies.contains_key(&1) {
        let now = cluster.now;
        cluster.cores.get_mut(&leader).unwrap().lease(SYSTEM_RANGE, now);
        run_step(&mut cluster, &others);
    }
    assert!(cluster.replies[&1].is_ok(), "{:?}", cluster.replies[&1]);
    cluster.step(leader, Input::Client(SYSTEM_RANGE.into(), Token(2), add("n4", false).into()));
    run(&mut cluster, &others, 2);
    assert!(matches!(cluster.replies.get(&2), Some(Ok(_))), "{:?}", cluster.replies.get(&2));
}

/// Clients of etcd give up their watches if a member answers that it is a learner.
#[test]
fn a_removed_member_is_no_learner() {
    let (mut cluster, leader) = cluster();
    let removed = NODES.into_iter().find(|&node| node != leader).unwrap();
    let remove = Request::MemberRemove(ep::MemberRemoveRequest { id: removed });
    cluster.step(leader, Input::Client(SYSTEM_RANGE.into(), Token(1), remove.into()));
    run(&mut cluster, &NODES, 2);
    let core = &cluster.cores[&removed];
    assert!(core.shared.node.nodes.get(NodeId(removed)).is_none(), "it has applied its removal");
    assert!(!core.status().is_learner);
}

#[test]
fn changes_that_arrive_together_are_executed_one_after_the_other() {
    let (mut cluster, leader) = cluster();
    cluster.step(leader, Input::Client(SYSTEM_RANGE.into(), Token(4), add("n4", true).into()));
    cluster.step(leader, Input::Client(SYSTEM_RANGE.into(), Token(5), add("n5", false).into()));
    run(&mut cluster, &NODES, 2);
    for token in [4, 5] {
        let reply = cluster.replies.get(&token);
        assert!(matches!(reply, Some(Ok(_))), "{token}: {reply:?}");
    }
}

/// With a dead member, the other two are the only quorum.
#[test]
fn a_refused_removal_of_the_leader_does_not_move_the_leadership() {
    let (mut cluster, leader) = cluster();
    let dead = NODES.into_iter().find(|&node| node != leader).unwrap();
    let others: Vec<u64> = NODES.into_iter().filter(|&node| node != dead).collect();
    for &node in &others {
        cluster.handle(node, Input::Unreachable(NodeId(dead), cluster.now));
    }
    let remove = Request::MemberRemove(ep::MemberRemoveRequest { id: leader });
    cluster.step(leader, Input::Client(SYSTEM_RANGE.into(), Token(1), remove.into()));
    run(&mut cluster, &others, 2);
    assert_eq!(cluster.replies.get(&1), Some(&Err(Error::Unhealthy)));
    assert!(cluster.cores[&leader].groups[SYSTEM_RANGE].serving);
}

/// No later entry may follow, with which the log would store that the change is committed.
#[test]
fn a_change_of_a_member_causes_a_memtable_flush() {
    let (mut cluster, leader) = cluster();
    for node in NODES {
        cluster.persist(node);
    }
    let publish = catalog::Publish { node: 1, name: "renamed".to_owned(), ..Default::default() };
    cluster
        .step(leader, Input::Client(SYSTEM_RANGE.into(), Token(1), Request::from(publish).into()));
    run(&mut cluster, &NODES, 1);
    for node in NODES {
        assert_eq!(cluster.run_jobs(node), [TaskKind::MemtableFlush]);
        let state = cluster.cores[&node].as_first().unwrap().machine().state();
        assert_eq!(state.durable(), state.applied());
    }
}
