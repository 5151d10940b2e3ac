//! Regression tests: known mistakes of Raft implementations, and bugs of this one.
//!
//! The numbers in the names are those of the known mistakes in `docs/internals/verification.md`. The test for number 4 is in
//! `quorum.rs`.

use quorate_raft::multi::Epoch;
use quorate_raft::multi::Hosted as _;
use quorate_raft::multi::SupportInput;
use quorate_raft::{
    Body, Event, Input, LogIndex, Membership, MembershipChange, MembershipStep, Payload, Refused,
    Restored, RoleKind, Session, SnapshotMeta, SnapshotOutcome, Stopped, Term, Transition,
};

use crate::cluster::{Cluster, Member, at, data, entry, id};

/// Elections without pre-votes and check-quorum, as in the paper.
fn plain(config: &mut quorate_raft::Config) {
    config.pre_vote = false;
    config.check_quorum = false;
}

fn change(steps: impl IntoIterator<Item = MembershipStep>) -> Vec<Payload> {
    vec![Payload::membership(MembershipChange::of(steps))]
}

fn append(prev: (u64, u64), entries: Vec<quorate_raft::Entry>, commit: u64) -> Body {
    let session = Session(LogIndex(2));
    Body::Append { session, prev: at(prev.0, prev.1), entries, commit: LogIndex(commit) }
}

/// Mistake 1: a leader commits an entry of an earlier term because a majority has it (figure 8 of the paper).
#[test]
fn regression_1_figure_8() {
    // (c): S1 leads term 4. Entry 3 of term 2 is on S1, S2 and S3, a majority of five.
    let mut cluster = Cluster::with_logs(&[&[1, 2], &[1, 2], &[1], &[1], &[1, 3]], 3, plain);
    cluster.step(1, Input::Campaign);
    cluster.sync(1);
    for n in [2, 3] {
        cluster.deliver(1, n);
        cluster.sync(n);
        cluster.deliver(n, 1);
    }
    assert_eq!((RoleKind::Leader, Term(4)), (cluster.raft(1).role(), cluster.raft(1).term()));
    // S2 and S3 acknowledge only the old entry. It must not be committed.
    let session = Session(LogIndex(4));
    cluster.sync(1);
    for n in [2, 3] {
        cluster.inject(n, 1, 4, Body::AppendAccepted { session, matched: LogIndex(3) });
    }
    assert_eq!(LogIndex(1), cluster.raft(1).committed());
    // (d): S5 can still be elected, and replaces the entry on all replicas.
    cluster.network.clear();
    cluster.step(5, Input::Campaign);
    cluster.settle_among(&[2, 3, 4, 5]);
    cluster.step(5, Input::Campaign);
    cluster.settle_among(&[2, 3, 4, 5]);
    assert_eq!(RoleKind::Leader, cluster.raft(5).role());
    assert_eq!(cluster.terms(5), cluster.terms(2));
}

/// Mistake 2: a candidate deletes its vote when it steps down, and votes again in the same term.
#[test]
fn regression_2_a_replica_keeps_its_vote_when_it_steps_down() {
    let mut cluster = Cluster::with(3, plain);
    cluster.step(1, Input::Campaign);
    cluster.sync(1);
    // Another replica leads the term. The candidate steps down, and keeps its vote for itself.
    cluster.inject(2, 1, 2, append((1, 1), vec![], 1));
    assert_eq!((RoleKind::Follower, Some(id(1))), (cluster.raft(1).role(), cluster.raft(1).vote()));
    cluster.inject(3, 1, 2, Body::Vote { last: at(9, 1), transfer: false });
    cluster.sync(1);
    assert_eq!((Term(2), Some(id(1))), {
        let stored = cluster.member(1).hard_state;
        (stored.term, stored.vote)
    });
    for persist in &cluster.member(1).writes {
        let state = persist.hard_state.expect("the write contains a hard state");
        assert!(state.vote.is_some(), "the term was written without the vote");
    }
}

/// Mistake 2: a follower that has not voted restarts, and votes for a candidate in a term whose leader it has already
/// followed.
#[test]
fn regression_2_a_follower_does_not_vote_after_a_restart() {
    let mut cluster = Cluster::with(3, plain);
    cluster.inject(2, 1, 5, append((1, 1), vec![entry(2, 5)], 1));
    cluster.sync(1);
    let restored = Restored {
        written_by: Some(id(1)),
        hard_state: cluster.member(1).hard_state,
        membership: cluster.raft(1).membership().clone(),
        truncated: at(1, 1),
        terms: vec![(LogIndex(2), Term(5))],
        last_index: LogIndex(2),
        applied: LogIndex(1),
        entries: vec![],
    };
    cluster.start(1, restored, plain);
    cluster.inject(3, 1, 5, Body::Vote { last: at(9, 5), transfer: false });
    cluster.sync(1);
    let responses = cluster.take(1, 3);
    let refused = matches!(
        responses[..],
        [quorate_raft::Message { body: Body::VoteResponse { granted: false, .. }, .. }]
    );
    assert!(refused, "{responses:?}");
}

/// Mistake 3: a replica votes for a candidate because of its later term, although the candidate's log is not
/// up-to-date.
#[test]
fn regression_3_a_later_term_is_not_sufficient_for_a_vote() {
    let mut cluster = Cluster::with_logs(&[&[1, 2], &[], &[]], 2, plain);
    cluster.inject(2, 1, 7, Body::Vote { last: at(9, 1), transfer: false });
    cluster.sync(1);
    let raft = cluster.raft(1);
    assert_eq!((Term(7), None), (raft.term(), raft.vote()));
    assert_eq!(
        (Term(7), None),
        (cluster.member(1).hard_state.term, cluster.member(1).hard_state.vote)
    );
}

/// Mistake 5: the term changes outside of the main path. A pre-vote does not change it. A refused pre-vote from a later
/// term does, and leads to an event like every other change.
#[test]
fn regression_5_every_change_of_the_term_is_an_event() {
    let mut cluster = Cluster::of(3);
    cluster.inject(2, 1, 8, Body::PreVote { campaign_term: Term(9), last: at(9, 8) });
    assert_eq!((Term(1), None), (cluster.raft(1).term(), cluster.raft(1).vote()));
    cluster.step(1, Input::Campaign);
    let campaign_term = Term(2);
    cluster.inject(
        2,
        1,
        1,
        Body::PreVoteResponse { campaign_term, granted: true, commit: at(1, 1) },
    );
    assert_eq!(Term(2), cluster.raft(1).term());
    let refusal = Body::PreVoteResponse { campaign_term, granted: false, commit: at(1, 1) };
    cluster.inject(3, 1, 6, refusal);
    assert_eq!((Term(6), RoleKind::Follower), (cluster.raft(1).term(), cluster.raft(1).role()));
    let events = &cluster.member(1).events;
    let terms: Vec<Term> = events
        .iter()
        .filter_map(|event| match event {
            Event::Role { term, .. } => Some(*term),
            _ => None,
        })
        .collect();
    assert!(terms.is_sorted(), "the terms of the events ascend: {terms:?}");
}

/// Mistake 6: a leader changes the membership before an entry of its own term is committed. This bug in single-server
/// changes was found in 2015.
#[test]
fn regression_6_no_membership_change_before_the_first_commit() {
    let mut cluster = Cluster::with(4, plain);
    cluster.step(1, Input::Campaign);
    cluster.sync(1);
    for n in [2, 3] {
        cluster.deliver(1, n);
        cluster.sync(n);
        cluster.deliver(n, 1);
    }
    assert_eq!(RoleKind::Leader, cluster.raft(1).role());
    let steps = [MembershipStep::AddVoter(id(5))];
    assert_eq!(Err(Refused::MembershipPending), cluster.propose(1, change(steps)));
    cluster.settle();
    assert!(cluster.propose(1, change(steps)).is_ok());
    // Nor while the previous change is uncommitted.
    assert_eq!(
        Err(Refused::MembershipPending),
        cluster.propose(1, change([MembershipStep::Remove(id(4))]))
    );
}

/// Mistake 7: a replica campaigns although it has not delivered a committed membership change.
#[test]
fn regression_7_no_campaign_with_undelivered_changes() {
    let configure = |config: &mut quorate_raft::Config| {
        plain(config);
        config.recent_bytes_max = 0;
    };
    let initial_members = Membership::of_voters((1..=3).map(id));
    let mut restored = Restored::bootstrap(initial_members);
    restored.hard_state.commit = LogIndex(2);
    restored.hard_state.term = Term(2);
    restored.terms = vec![(LogIndex(2), Term(2))];
    restored.last_index = LogIndex(2);
    let mut cluster = Cluster::empty();
    cluster.start(1, restored, configure);
    cluster.step(1, Input::Campaign);
    assert_eq!(RoleKind::Follower, cluster.raft(1).role(), "entry 2 may change the membership");
    let fetch = cluster.member(1).fetches[0];
    let removal = MembershipChange::of([MembershipStep::Remove(id(1))]);
    let payload = Payload::membership(removal);
    let entries = vec![quorate_raft::Entry { index: LogIndex(2), term: Term(2), payload }];
    cluster.step(1, Input::Fetched { id: fetch.id, entries });
    cluster.step(1, Input::Campaign);
    assert_eq!(RoleKind::Follower, cluster.raft(1).role(), "it is no longer a voter");
    assert_eq!(None, cluster.raft(1).next_deadline());
}

/// A requested campaign that must wait for a membership change starts when the change is delivered. A sole voter that
/// restarts therefore does not wait for its election timeout.
#[test]
fn regression_7_a_postponed_campaign_starts_after_the_delivery() {
    let configure = |config: &mut quorate_raft::Config| config.recent_bytes_max = 0;
    let mut restored = Restored::bootstrap(Membership::of_voters([id(1)]));
    restored.hard_state.commit = LogIndex(2);
    restored.hard_state.term = Term(2);
    restored.terms = vec![(LogIndex(2), Term(2))];
    restored.last_index = LogIndex(2);
    let mut cluster = Cluster::empty();
    cluster.start(1, restored, configure);
    cluster.step(1, Input::Campaign);
    assert_eq!(RoleKind::Follower, cluster.raft(1).role(), "entry 2 may change the membership");
    let fetch = cluster.member(1).fetches[0];
    let learner = MembershipChange::of([MembershipStep::AddLearner(id(2))]);
    let payload = Payload::membership(learner);
    let entries = vec![quorate_raft::Entry { index: LogIndex(2), term: Term(2), payload }];
    cluster.step(1, Input::Fetched { id: fetch.id, entries });
    cluster.settle();
    assert_eq!((RoleKind::Leader, Term(3)), (cluster.raft(1).role(), cluster.raft(1).term()));
}

/// Mistake 7: a leader leaves a joint configuration before it is committed. If the leader fails, the next leader
/// commits it, and leaves it afterwards.
#[test]
fn regression_7_the_next_leader_leaves_a_joint_configuration() {
    let mut cluster = Cluster::of(3);
    cluster.elect(1);
    let joint = MembershipChange {
        transition: Transition::JointImplicit,
        steps: vec![MembershipStep::AddLearner(id(4))],
        ..MembershipChange::default()
    };
    cluster.propose(1, vec![Payload::membership(joint)]).expect("replica 1 leads");
    for n in [2, 3] {
        cluster.deliver(1, n);
        cluster.sync(n);
    }
    assert!(
        !cluster.raft(1).membership().is_joint(),
        "the change is not committed, so it has no effect"
    );
    assert_eq!(vec![2, 2], cluster.terms(1), "the leader has not proposed to leave it");
    cluster.network.clear();
    // The leader fails. Replica 2 has the change in its log, and wins the election.
    for _ in 0..3 {
        cluster.now += std::time::Duration::from_secs(3);
        cluster.step(2, Input::Campaign);
        cluster.settle_among(&[2, 3]);
    }
    assert_eq!(RoleKind::Leader, cluster.raft(2).role());
    let membership = cluster.raft(2).membership();
    assert_eq!("voters=(1 2 3) learners=(4)", membership.to_string());
}

/// One replica does not know that a membership change is committed. By the old membership it cannot win an election,
/// because the logs of the others are longer. The others may not campaign by the new membership. Their responses to its
/// pre-votes contain the commit index, so that it delivers the change and wins.
#[test]
fn regression_7_responses_to_pre_votes_contain_the_commit_index() {
    let mut cluster = Cluster::of(3);
    cluster.elect(1);
    // Replica 1 demotes itself and removes replica 2. Later entries reach only these two.
    let steps = vec![MembershipStep::AddLearner(id(1)), MembershipStep::Remove(id(2))];
    let joint =
        MembershipChange { transition: Transition::JointExplicit, steps, ..Default::default() };
    cluster.propose(1, vec![Payload::membership(joint)]).expect("replica 1 leads");
    cluster.settle();
    let leave = vec![Payload::membership(MembershipChange::leave_joint())];
    cluster.propose(1, leave).expect("the configuration is joint");
    cluster.deliver(1, 3);
    cluster.sync(3);
    cluster.propose(1, vec![data("a"), data("b")]).expect("replica 1 leads");
    cluster.take(1, 3);
    cluster.deliver(1, 2);
    cluster.sync(2);
    cluster.deliver(2, 1);
    cluster.deliver(3, 1);
    assert_eq!(RoleKind::Follower, cluster.raft(1).role(), "it is no longer a voter");
    cluster.network.clear();
    assert!(
        cluster.raft(3).membership().is_joint(),
        "replica 3 does not know that the group has left it"
    );
    for _ in 0..3 {
        cluster.now += std::time::Duration::from_secs(3);
        cluster.step(3, Input::Campaign);
        cluster.settle();
    }
    assert_eq!(RoleKind::Leader, cluster.raft(3).role());
    assert_eq!("voters=(3) learners=(1)", cluster.raft(3).membership().to_string());
}

/// Mistake 8: a leader counts an acknowledgement from before a replica was removed and added again.
#[test]
fn regression_8_acknowledgements_from_before_a_removal_are_ignored() {
    assert_eq!(LogIndex(0), matched_after_a_rejoin());
}

/// Removes a replica and adds it again with an empty disk. Then an old acknowledgement arrives. Returns the last entry
/// that the leader assumes to be on the empty disk.
pub(crate) fn matched_after_a_rejoin() -> LogIndex {
    let mut cluster = Cluster::with(3, plain);
    cluster.elect(1);
    cluster.propose(1, vec![data("a")]).expect("replica 1 leads");
    cluster.deliver(1, 3);
    cluster.sync(3);
    let late = cluster.take(3, 1);
    cluster.settle_among(&[1, 2]);
    for step in [MembershipStep::Remove(id(3)), MembershipStep::AddVoter(id(3))] {
        cluster.propose(1, change([step])).expect("the previous change is committed");
        cluster.settle_among(&[1, 2]);
    }
    for message in late {
        cluster.step(1, Input::Receive(message));
    }
    let peer = cluster.raft(1).peers().find(|peer| peer.id == id(3)).expect("it is a member again");
    peer.matched
}

/// Mistake 9: a response to an earlier heartbeat confirms a read that began later.
#[test]
fn regression_9_reads_are_confirmed_by_their_own_round() {
    let mut cluster = Cluster::with(3, plain);
    cluster.elect(1);
    cluster.step(1, Input::ReadIndex(1));
    let first = cluster.take(1, 2);
    cluster.take(1, 3);
    cluster.settle_among(&[1]);
    assert!(cluster.member(1).reads.is_empty());
    for message in first {
        cluster.step(2, Input::Receive(message));
    }
    let response = cluster.take(2, 1);
    cluster.deliver(2, 1);
    // The next read starts a new round. The response to the first round arrives twice, and confirms only the first
    // read.
    cluster.step(1, Input::ReadIndex(2));
    for _ in 0..2 {
        for message in response.clone() {
            cluster.step(1, Input::Receive(message));
        }
    }
    let ctxs: Vec<u64> = cluster.member(1).reads.iter().map(|read| read.ctx).collect();
    assert_eq!(vec![1], ctxs);
    // When the leadership ends, the other read fails.
    cluster.inject(2, 1, 9, append((2, 2), vec![], 2));
    assert_eq!(vec![2], cluster.member(1).failed_reads);
}

/// A write does not make entries durable that were replaced while it was in progress, even if a later leader has
/// restored the same entries. `writes.rs` explains the example.
#[test]
fn replaced_and_restored_entries_are_not_durable() {
    let mut cluster = replaced_and_restored();
    assert_eq!(LogIndex(1), cluster.raft(1).durable());
    assert_eq!(vec![2, 2], cluster.stored_terms(1), "the next write will remove both");
    cluster.sync_one(1);
    assert_eq!(LogIndex(1), cluster.raft(1).durable());
    cluster.sync_one(1);
    assert_eq!(LogIndex(4), cluster.raft(1).durable());
}

/// Three writes: the second replaces the entries of the first, and the third restores them. Only the first is complete.
fn replaced_and_restored() -> Cluster {
    let mut cluster = Cluster::with(3, plain);
    cluster.inject(2, 1, 2, append((1, 1), vec![entry(2, 2), entry(3, 2)], 1));
    cluster.inject(3, 1, 3, append((1, 1), vec![entry(2, 3)], 1));
    cluster.inject(2, 1, 4, append((1, 1), vec![entry(2, 2), entry(3, 2), entry(4, 4)], 1));
    assert_eq!(3, cluster.member(1).writes.len());
    cluster.sync_one(1);
    cluster
}

/// A replica that receives evidence of broken safety stops permanently, and reports the reason.
#[test]
fn two_leaders_in_one_term_stop_the_replica() {
    let mut cluster = Cluster::with(3, plain);
    cluster.inject(2, 1, 5, append((1, 1), vec![entry(2, 5)], 1));
    let rival = quorate_raft::Message {
        from: id(3),
        to: id(1),
        term: Term(5),
        body: append((1, 1), vec![], 1),
    };
    let stopped = Stopped::TwoLeaders { term: Term(5), known: id(2), other: id(3) };
    assert_eq!(Err(stopped), cluster.try_step(1, Input::Receive(rival)));
    assert_eq!(Err(stopped), cluster.try_step(1, Input::Timeout));
    assert_eq!(Some(stopped), cluster.raft(1).stopped());
    assert_eq!(Err(Refused::Stopped), cluster.propose(1, vec![data("a")]));
    assert_eq!(None, cluster.raft(1).next_deadline());
}

#[test]
fn a_leader_that_contradicts_a_committed_entry_stops_the_replica() {
    let mut cluster = Cluster::with(3, plain);
    cluster.inject(2, 1, 5, append((1, 1), vec![entry(2, 5)], 2));
    assert_eq!(LogIndex(2), cluster.raft(1).committed());
    let body = append((1, 1), vec![entry(2, 6)], 2);
    let message = quorate_raft::Message { from: id(3), to: id(1), term: Term(6), body };
    let stopped = Stopped::CommittedConflict { committed: at(2, 5), other: at(2, 6) };
    assert_eq!(Err(stopped), cluster.try_step(1, Input::Receive(message)));
}

#[test]
fn invalid_messages_are_ignored() {
    let mut cluster = Cluster::of(3);
    cluster.elect(1);
    let before = (cluster.raft(1).term(), cluster.raft(1).last(), cluster.raft(1).committed());
    let session = Session(LogIndex(2));
    let huge = LogIndex(u64::MAX);
    let bodies = [
        Body::AppendAccepted { session, matched: huge },
        Body::AppendAccepted { session, matched: LogIndex(9) },
        Body::AppendRejected { session, rejected: huge, hint: at(u64::MAX, u64::MAX) },
        Body::AppendRejected { session, rejected: LogIndex(0), hint: at(7, 7) },
        Body::HeartbeatResponse { round: u64::MAX, commit: LogIndex(u64::MAX) },
        Body::VoteResponse { granted: true, commit: at(9, 9) },
        Body::PreVoteResponse { campaign_term: Term(u64::MAX), granted: true, commit: at(1, 1) },
        Body::PreVote { campaign_term: Term(u64::MAX), last: at(1, 1) },
        Body::Vote { last: at(u64::MAX, 2), transfer: true },
        Body::TimeoutNow,
    ];
    for body in bodies {
        for from in [2, 9] {
            cluster.inject(from, 1, 2, body.clone());
        }
    }
    cluster.inject(2, 1, u64::MAX, append((1, 1), vec![], 1));
    let gap = append((2, 2), vec![entry(4, 2)], 2);
    cluster.inject(2, 1, 3, gap);
    let descending = append((2, 2), vec![entry(3, 2), entry(4, 1)], 2);
    cluster.inject(2, 1, 3, descending);
    assert_eq!(
        before,
        (cluster.raft(1).term(), cluster.raft(1).last(), cluster.raft(1).committed())
    );
    assert!(cluster.raft(1).is_leader());
}

/// A commit notice has no effect if the replica's log has another entry at the index, or none.
#[test]
fn a_commit_notice_contains_an_index_and_a_term() {
    let mut cluster = Cluster::with_logs(&[&[2, 2, 2], &[], &[]], 5, plain);
    cluster.inject(2, 1, 5, Body::Heartbeat { commit: at(3, 3), round: 0 });
    assert_eq!(LogIndex(1), cluster.raft(1).committed());
    cluster.inject(2, 1, 5, Body::Commit { commit: at(9, 5) });
    assert_eq!(LogIndex(1), cluster.raft(1).committed());
    cluster.inject(2, 1, 5, Body::Commit { commit: at(3, 2) });
    assert_eq!(LogIndex(3), cluster.raft(1).committed());
}

/// The window limits the unacknowledged appends. If all of them are lost, the next heartbeat responses reveal it.
#[test]
fn the_window_is_limited_and_recovers_from_losses() {
    let mut cluster = Cluster::with(3, |config| {
        config.inflight_messages_max = 3;
        config.append_bytes_max = 1;
    });
    cluster.elect(1);
    let payloads = (0..10).map(|n| data(&n.to_string())).collect();
    cluster.propose(1, payloads).expect("replica 1 leads");
    assert_eq!(3, cluster.take(1, 2).len(), "the window allows three appends, which are lost");
    cluster.settle_among(&[1, 3]);
    assert_eq!(LogIndex(12), cluster.raft(1).committed());
    assert_eq!(LogIndex(2), cluster.raft(2).last().index);
    for _ in 0..3 {
        cluster.pass(100);
        cluster.settle();
    }
    assert_eq!(LogIndex(12), cluster.raft(2).committed());
}

/// One batch of proposals is always accepted. Further ones are refused above the limit.
#[test]
fn uncommitted_bytes_are_limited() {
    let mut cluster = Cluster::with(3, |config| config.uncommitted_bytes_max = 200);
    cluster.elect(1);
    assert!(
        cluster.propose(1, vec![data(&"x".repeat(500))]).is_ok(),
        "one batch is always accepted"
    );
    assert_eq!(Err(Refused::TooManyUncommitted), cluster.propose(1, vec![data("y")]));
    cluster.settle();
    for _ in 0..6 {
        assert!(cluster.propose(1, vec![data("y")]).is_ok());
    }
    assert_eq!(Err(Refused::TooManyUncommitted), cluster.propose(1, vec![data("z")]));
}

/// The leader requests another snapshot if the first one fails. After a successful one it sends entries again.
#[test]
fn a_failed_snapshot_is_requested_again() {
    let mut cluster = Cluster::of(3);
    cluster.elect(1);
    cluster.propose(1, vec![data("a"), data("b")]).expect("replica 1 leads");
    cluster.settle();
    cluster.step(1, Input::Truncate(at(4, 2)));
    cluster.start(4, Restored::uninitialized(), |_| ());
    cluster.propose(1, change([MembershipStep::AddLearner(id(4))])).expect("replica 1 leads");
    cluster.settle();
    let requests = |cluster: &Cluster| cluster.member(1).snapshots.len();
    assert_eq!(1, requests(&cluster));
    let request = cluster.member(1).snapshots[0];
    assert_eq!((id(4), LogIndex(5)), (request.to, request.at_least));
    cluster.step(1, Input::SnapshotSent { to: id(4), outcome: SnapshotOutcome::Failed });
    assert_eq!(1, requests(&cluster), "the leader waits for a heartbeat response");
    cluster.pass(100);
    cluster.settle();
    assert_eq!(2, requests(&cluster));
    let membership = cluster.raft(1).membership().clone();
    let snapshot = Box::new(SnapshotMeta { position: at(5, 2), membership });
    let session = request.session;
    cluster.inject(1, 4, 2, Body::InstallSnapshot { session, snapshot });
    let outcome = SnapshotOutcome::Delivered(LogIndex(5));
    cluster.step(1, Input::SnapshotSent { to: id(4), outcome });
    cluster.settle();
    cluster.propose(1, vec![data("c")]).expect("replica 1 leads");
    cluster.settle();
    assert_eq!(LogIndex(6), cluster.raft(4).committed());
}

/// A node can have many thousands of idle replicas, so each of them must need little memory and no timers.
#[test]
fn an_idle_replica_is_small() {
    assert!(size_of::<quorate_raft::Raft>() <= 1_536, "{} bytes", size_of::<quorate_raft::Raft>());
    let mut cluster = Cluster::of(1);
    cluster.elect(1);
    for n in 0..100 {
        cluster.propose(1, vec![data(&n.to_string())]).expect("replica 1 leads");
        cluster.settle();
    }
    assert_eq!(None, cluster.raft(1).next_deadline(), "a sole voter needs no timer");
    assert!(cluster.raft(1).recent_bytes() > 0);
    cluster.raft_mut(1).free_memory();
    assert_eq!(0, cluster.raft(1).recent_bytes());
}

/// A leader reads entries from the stored log if a slow peer needs them and they are no longer in memory.
#[test]
fn entries_that_are_not_in_memory_are_fetched() {
    let mut cluster = Cluster::with(3, |config| config.recent_bytes_max = 0);
    cluster.elect(1);
    cluster.propose(1, vec![data("a"), data("b")]).expect("replica 1 leads");
    cluster.settle_among(&[1, 2]);
    assert_eq!(0, cluster.raft(1).recent_bytes());
    for _ in 0..3 {
        cluster.pass(100);
        cluster.settle();
    }
    let fetch = *cluster.member(1).fetches.last().expect("replica 3 lacks entries");
    assert_eq!(Some(id(3)), fetch.peer);
    let within = |entry: &&quorate_raft::Entry| (fetch.first..=fetch.last).contains(&entry.index);
    let entries = cluster.member(1).stored.iter().filter(within).cloned().collect();
    cluster.step(1, Input::Fetched { id: fetch.id, entries });
    cluster.settle();
    assert_eq!(cluster.terms(1), cluster.terms(3));
}

/// With leader support, a replica sends messages of a new term only when the term is on disk. `Raft::send` describes
/// what could happen otherwise.
#[test]
fn no_message_of_a_term_is_sent_before_the_term_is_durable() {
    for fortify in [false, true] {
        let mut cluster = Cluster::with(3, |config| config.fortify = fortify);
        cluster.elect(1);
        cluster.settle();
        let heartbeat = Body::Heartbeat { commit: at(1, 1), round: 0 };
        cluster.inject(2, 1, 9, heartbeat.clone());
        let of_term_9 = |cluster: &Cluster| cluster.network.iter().any(|m| m.term == Term(9));
        assert_eq!(of_term_9(&cluster), !fortify, "the messages wait only with leader support");
        cluster.sync(1);
        assert!(of_term_9(&cluster));
        // Later messages of this term do not wait.
        cluster.network.clear();
        cluster.inject(2, 1, 9, heartbeat);
        assert!(of_term_9(&cluster));
    }
}

/// A follower no longer supports its leader, and requests votes in later terms without pre-votes. All others ignore it,
/// because they support the leader. The leader must notice that this follower does not support it any more. Otherwise
/// it sends no heartbeats, and the follower never learns of the leader. (Seed 2064456 of the simulation.)
#[test]
fn a_candidate_does_not_count_as_a_supporter() {
    let mut cluster = Cluster::with(3, |config| (config.fortify, config.pre_vote) = (true, false));
    cluster.elect(1);
    cluster.settle();
    for n in [2, 3] {
        let (term, leader) = (cluster.raft(1).term(), id(1));
        cluster.step(n, Input::Support(SupportInput::Supported { term, leader, epoch: Epoch(1) }));
        cluster.sync(n);
    }
    cluster.settle();
    let relies_on = |cluster: &Cluster, n| {
        let peer =
            cluster.raft(1).peers().find(|peer| peer.id == id(n)).expect("a peer of the leader");
        peer.support.is_some()
    };
    assert!(relies_on(&cluster, 2) && relies_on(&cluster, 3));
    let last = cluster.raft(3).last();
    cluster.inject(3, 1, 40, Body::Vote { last, transfer: false });
    assert!(cluster.raft(1).is_leader(), "the leader ignores the candidate");
    assert!(relies_on(&cluster, 2) && !relies_on(&cluster, 3));
    cluster.network.clear();
    cluster.pass(100);
    assert!(
        !cluster.take(1, 3).is_empty(),
        "the leader sends a heartbeat, so that the follower can report its later term"
    );
}

/// A follower supports a leader that was removed from the group, and has not learned of the removal. When it ignores a
/// candidate, it must check whether its leader still leads. Otherwise it supports the removed leader forever. (Seed
/// 12087948 of the simulation, without pre-votes.)
#[test]
fn a_follower_that_ignores_a_candidate_checks_its_leader() {
    let mut cluster = Cluster::with(3, |config| (config.fortify, config.pre_vote) = (true, false));
    cluster.elect(1);
    let (term, leader) = (cluster.raft(1).term(), id(1));
    for n in [2, 3] {
        cluster.step(n, Input::Support(SupportInput::Supported { term, leader, epoch: Epoch(1) }));
    }
    cluster.settle();
    let deadline = cluster.raft(2).next_deadline();
    assert_eq!(None, deadline, "the leader has confirmed its support");
    cluster.now += std::time::Duration::from_secs(60);
    let last = cluster.raft(3).last();
    cluster.inject(3, 2, term.0 + 1, Body::Vote { last, transfer: false });
    cluster.sync(2);
    let sent = cluster.take(2, 1).into_iter().map(|message| message.body);
    assert_eq!(vec![Body::Fortified { epoch: Epoch(1) }], sent.collect::<Vec<_>>());
    // The store responds on behalf of the removed leader.
    cluster.inject(1, 2, term.0, Body::Release);
    cluster.inject(3, 2, term.0 + 1, Body::Vote { last, transfer: false });
    assert_eq!(term.0 + 1, cluster.raft(2).term().0);
}

/// Heartbeats do not queue behind entries. On a slow link, a follower can respond to many heartbeats while an append is
/// in flight.
#[test]
fn a_heartbeat_response_does_not_resend_entries_in_flight() {
    let mut cluster = Cluster::with_logs(&[&[1, 1], &[1, 1], &[]], 1, plain);
    cluster.step(1, Input::Campaign);
    cluster.settle_among(&[1, 2]);
    // Replica 3 responds to a heartbeat, then rejects an append, and then the leader sends the missing entries.
    cluster.pass(100);
    for _ in 0..2 {
        cluster.deliver(1, 3);
        cluster.sync(3);
        cluster.deliver(3, 1);
    }
    let mut in_flight = Vec::new();
    for _ in 0..10 {
        for message in cluster.take(1, 3) {
            match message.body {
                Body::Append { .. } => in_flight.push(message),
                _ => cluster.step(3, Input::Receive(message)),
            }
        }
        cluster.sync(3);
        cluster.deliver(3, 1);
        cluster.pass(100);
    }
    let entries = |message: &quorate_raft::Message| match &message.body {
        Body::Append { entries, .. } => entries.len(),
        _ => 0,
    };
    assert_eq!(
        3,
        in_flight.iter().map(entries).sum::<usize>(),
        "the leader has sent each entry once"
    );
    // The entries are lost. The empty append that followed them reveals it.
    in_flight.retain(|message| entries(message) == 0);
    cluster.network.extend(in_flight);
    cluster.settle();
    assert_eq!(cluster.terms(1), cluster.terms(3));
}

/// The stores' messages about support go through the same log as entries, and must not wait behind a very large write.
#[test]
fn a_leader_limits_its_writes_in_progress() {
    let entry_bytes = data(&"x".repeat(50)).size_bytes();
    let bytes_max = 4 * entry_bytes;
    let mut cluster = Cluster::with(3, |config| config.inflight_bytes_max = bytes_max);
    cluster.elect(1);
    let last = cluster.raft(1).last().index;
    cluster.propose(1, (0..20).map(|_| data(&"x".repeat(50))).collect()).expect("replica 1 leads");
    let mut stored = last;
    while stored < cluster.raft(1).last().index {
        // The followers can have more entries on disk than the leader.
        for n in [2, 3] {
            cluster.deliver(1, n);
            cluster.sync(n);
            cluster.deliver(n, 1);
        }
        let writes = &cluster.member(1).writes;
        let entries = writes.iter().flat_map(|write| &write.entries);
        let bytes: usize = entries.map(quorate_raft::Entry::size_bytes).sum();
        assert!((1..bytes_max + 2 * entry_bytes).contains(&bytes), "{bytes} bytes in progress");
        for write in writes {
            stored = write.entries.last().map_or(stored, |entry| entry.index);
            let commit = write.hard_state.map_or(stored, |state| state.commit);
            assert!(commit <= stored, "the log on disk does not contain the commit index {commit}");
        }
        assert!(cluster.sync_one(1));
    }
    cluster.settle();
    assert_eq!(cluster.stored_terms(1).len(), cluster.terms(1).len());
}

/// A heartbeat can overtake entries. A follower that does not have the entries yet ignores the commit index in the
/// heartbeat, so the leader must send the index again.
#[test]
fn the_commit_index_is_sent_again_if_a_heartbeat_overtook_the_entries() {
    let mut cluster = Cluster::with(3, plain);
    cluster.elect(1);
    cluster.propose(1, vec![data("a")]).expect("replica 1 leads");
    cluster.sync(1);
    cluster.deliver(1, 2);
    cluster.sync(2);
    let accepted = cluster.take(2, 1).into_iter().map(Input::Receive);
    cluster.step_all(1, accepted.chain([Input::ReadIndex(7)]));
    let (heartbeats, others): (Vec<_>, Vec<_>) = cluster
        .take(1, 3)
        .into_iter()
        .partition(|message| matches!(message.body, Body::Heartbeat { .. }));
    assert_eq!(1, heartbeats.len());
    for message in heartbeats.into_iter().chain(others) {
        cluster.step(3, Input::Receive(message));
    }
    assert_eq!(cluster.raft(1).last().index, cluster.raft(3).committed());
}

/// A replica that learns of its removal may stop. If it was one of two, the other one must be able to continue alone,
/// even if it crashes at this moment.
#[test]
fn a_removed_replica_is_informed_when_the_leader_can_restart_without_it() {
    let mut cluster = Cluster::of(2);
    cluster.elect(1);
    cluster.propose(1, change([MembershipStep::Remove(id(2))])).expect("the leader is ready");
    loop {
        cluster.deliver(1, 2);
        if !cluster.raft(2).membership().contains(id(2)) {
            break;
        }
        cluster.sync(2);
        cluster.deliver(2, 1);
        cluster.sync_one(1);
    }
    let Member { hard_state, stored, .. } = cluster.member(1);
    let disk = Restored {
        hard_state: *hard_state,
        terms: vec![(LogIndex(2), Term(2))],
        last_index: LogIndex(3),
        entries: stored.clone(),
        ..Restored::bootstrap(Membership::of_voters([id(1), id(2)]))
    };
    cluster.start(1, disk, |_| ());
    cluster.step(1, Input::Campaign);
    cluster.settle_among(&[1]);
    assert!(cluster.raft(1).is_leader(), "it needs no other vote");
}

/// Without this input, a replica that restarts alone does not deliver the last committed entries again.
#[test]
fn the_commit_index_is_written_on_request() {
    let mut cluster = Cluster::of(3);
    cluster.elect(1);
    cluster.propose(1, vec![data("a")]).unwrap();
    cluster.settle();
    let committed = cluster.raft(1).committed();
    let stored = |cluster: &Cluster| cluster.member(1).hard_state.commit;
    assert!(stored(&cluster) < committed);
    cluster.step(1, Input::WriteCommit);
    cluster.sync(1);
    assert_eq!(committed, stored(&cluster));
}
