//! Leaders that still exchange messages with a quorum, but can no longer commit entries. Others must replace them.

use std::time::Duration;

use quorate_raft::multi::Epoch;
use quorate_raft::multi::SupportInput;
use quorate_raft::{Body, Input};

use crate::cluster::{Cluster, data, id};

/// Three replicas. The first one leads, and the others support it.
pub(crate) fn fortified() -> Cluster {
    let mut cluster = Cluster::with(3, |config| config.fortify = true);
    cluster.elect(1);
    let (term, leader) = (cluster.raft(1).term(), id(1));
    for n in [2, 3] {
        cluster.step(n, Input::Support(SupportInput::Supported { term, leader, epoch: Epoch(1) }));
    }
    cluster.settle();
    cluster
}

/// The disk of a leader hangs, so its store loses its support. The leader still sends messages. The others must be able
/// to elect another leader nevertheless.
#[test]
fn followers_without_support_from_their_store_replace_a_leader_that_still_sends_messages() {
    let mut cluster = fortified();
    let term = cluster.raft(1).term().0;
    let heartbeat = Body::Heartbeat { commit: cluster.raft(1).last(), round: 0 };
    for n in [2, 3] {
        cluster.step(n, Input::Support(SupportInput::SupportWithdrawn { epoch: Epoch(1) }));
        cluster.inject(1, n, term, heartbeat.clone());
    }
    cluster.step(2, Input::Campaign);
    // The old leader's next message arrives before the responses to the pre-vote.
    cluster.inject(1, 2, term, Body::Fortify);
    cluster.settle_among(&[2, 3]);
    assert!(cluster.raft(2).is_leader());
}

/// The followers respond to the leader, but the leader's own write does not complete.
#[test]
fn a_leader_whose_disk_hangs_steps_down() {
    let mut cluster = fortified();
    cluster.propose(1, vec![data("x")]).expect("replica 1 leads");
    for _ in 0..30 {
        for n in [2, 3] {
            cluster.deliver(1, n);
            cluster.sync(n);
            cluster.deliver(n, 1);
        }
        if !cluster.raft(1).is_leader() {
            return;
        }
        let deadline = cluster.raft(1).next_deadline().expect("the leader checks its disk");
        cluster.now = cluster.now.max(deadline);
        cluster.step(1, Input::Timeout);
    }
    panic!("it still leads after {:?}", cluster.now);
}

/// The network between the leader and the others drops large packets, for example because of a wrong MTU. Heartbeats
/// arrive, and entries do not.
#[test]
fn a_leader_whose_entries_do_not_arrive_is_replaced() {
    for fortify in [false, true] {
        let mut cluster = if fortify { fortified() } else { Cluster::of(3) };
        if !fortify {
            cluster.elect(1);
        }
        cluster.propose(1, vec![data("x")]).expect("replica 1 leads");
        let begun_at = cluster.now;
        while cluster.raft(1).is_leader() {
            assert!(cluster.now < begun_at + Duration::from_secs(20), "it still leads");
            exchange_small_messages(&mut cluster);
            cluster.pass(100);
        }
        assert!(cluster.now > begun_at + Duration::from_secs(7), "a slow link is no reason");
        while !(2..=3).any(|n| cluster.raft(n).is_leader()) {
            assert!(cluster.now < begun_at + Duration::from_secs(30), "no other leader");
            assert!(!cluster.raft(1).is_leader(), "the same leader again");
            exchange_small_messages(&mut cluster);
            cluster.pass(100);
        }
    }
}

/// Delivers all messages but those with entries of the first replica.
fn exchange_small_messages(cluster: &mut Cluster) {
    let is_large = |message: &quorate_raft::Message| {
        let has_entries =
            matches!(&message.body, Body::Append { entries, .. } if !entries.is_empty());
        message.from == id(1) && has_entries
    };
    for _ in 0..4 {
        (1..=3).for_each(|n| cluster.sync(n));
        cluster.network.retain(|message| !is_large(message));
        for (from, to) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
            cluster.deliver(from, to);
        }
    }
}

/// Three of five replicas are lost. The most recent one removes them, and the other one receives its entries.
#[test]
fn a_minority_continues_after_a_removal_by_force() {
    let mut cluster = Cluster::of(5);
    cluster.elect(1);
    cluster.propose(1, vec![data("x")]).expect("replica 1 leads");
    cluster.settle_among(&[1, 2, 4]);
    let (now, before) = (cluster.now, cluster.terms(4));
    cluster.raft_mut(4).remove_by_force(now, &[id(1), id(2), id(3)], bytes::Bytes::new());
    cluster.step(4, Input::Timeout);
    cluster.settle_among(&[4, 5]);
    cluster.now += Duration::from_secs(60);
    cluster.step(4, Input::Campaign);
    cluster.settle_among(&[4, 5]);
    cluster.propose(4, vec![data("y")]).expect("replica 4 leads");
    cluster.settle_among(&[4, 5]);
    assert_eq!(cluster.raft(4).committed(), cluster.raft(5).last().index);
    assert_eq!(cluster.raft(5).membership().voters, [id(4), id(5)].into());
    assert!(cluster.terms(5).starts_with(&before));
}

/// A crash before the write would undo the removal, and the application must not have shown its effects.
#[test]
fn a_removal_by_force_is_delivered_when_it_is_durable() {
    let mut cluster = Cluster::of(3);
    cluster.elect(1);
    cluster.settle();
    let (now, before) = (cluster.now, cluster.member(3).applied.len());
    // An operator repeats the command while the disk is slow.
    for _ in 0..2 {
        cluster.raft_mut(3).remove_by_force(now, &[id(1), id(2)], bytes::Bytes::new());
        cluster.step(3, Input::Timeout);
        assert_eq!(cluster.member(3).applied.len(), before);
        assert_eq!(cluster.raft(3).membership().voters.len(), 3);
    }
    cluster.step(3, Input::Campaign);
    cluster.sync(3);
    assert_eq!(cluster.raft(3).membership().voters, [id(3)].into());
    assert!(cluster.raft(3).is_leader());
    assert_eq!(cluster.member(3).applied, cluster.member(3).stored);
}
