//! Sentences of the Raft paper (extended version) and of Ongaro's thesis, with a test for each.
//!
//! The tests are ordered by section. If the implementation does more than the quoted sentence demands, the comment
//! explains it.

use quorate_raft::{Body, Input, LogIndex, RoleKind, Session, Term};

use crate::cluster::{Cluster, at, data, entry, id};

const SESSION: Session = Session(LogIndex(2));

fn plain(config: &mut quorate_raft::Config) {
    config.pre_vote = false;
    config.check_quorum = false;
}

fn append(prev: (u64, u64), entries: Vec<quorate_raft::Entry>, commit: u64) -> Body {
    let commit = LogIndex(commit);
    Body::Append { session: SESSION, prev: at(prev.0, prev.1), entries, commit }
}

/// §5.1: "If one server's current term is smaller than the other's, then it updates its current term to the larger
/// value. If a candidate or leader discovers that its term is out of date, it immediately reverts to follower state."
#[test]
fn s5_1_a_later_term_makes_any_replica_a_follower() {
    for role in [RoleKind::Follower, RoleKind::Candidate, RoleKind::Leader] {
        let mut cluster = Cluster::with(3, plain);
        if role != RoleKind::Follower {
            cluster.step(1, Input::Campaign);
        }
        if role == RoleKind::Leader {
            cluster.settle();
        }
        assert_eq!(role, cluster.raft(1).role());
        cluster.inject(2, 1, 9, append((1, 1), vec![], 1));
        assert_eq!((RoleKind::Follower, Term(9)), (cluster.raft(1).role(), cluster.raft(1).term()));
        assert_eq!(Some(id(2)), cluster.raft(1).leader());
    }
}

/// §5.1: "If a server receives a request with a stale term number, it rejects the request."
#[test]
fn s5_1_a_stale_term_is_rejected() {
    let mut cluster = Cluster::with_logs(&[&[2, 2], &[2, 2], &[2, 2]], 5, plain);
    cluster.inject(2, 1, 4, append((3, 2), vec![entry(4, 4)], 4));
    cluster.inject(2, 1, 4, Body::Vote { last: at(9, 4), transfer: false });
    assert_eq!(vec![2, 2], cluster.terms(1));
    assert_eq!(Term(5), cluster.raft(1).term());
    let responses: Vec<Body> = cluster.take(1, 2).into_iter().map(|message| message.body).collect();
    assert!(matches!(responses[..], [Body::StaleTerm, Body::VoteResponse { granted: false, .. }]));
}

/// §5.2: "Leaders send periodic heartbeats [...] to all followers in order to maintain their authority."
#[test]
fn s5_2_a_leader_sends_heartbeats() {
    let mut cluster = Cluster::of(3);
    cluster.elect(1);
    let deadline = cluster.raft(1).next_deadline().expect("a leader has a deadline");
    assert_eq!(cluster.raft(1).config().heartbeat_interval, deadline - cluster.now);
    cluster.now = deadline;
    cluster.step(1, Input::Timeout);
    for to in [2, 3] {
        let sent = cluster.take(1, to);
        assert!(matches!(sent[..], [quorate_raft::Message { body: Body::Heartbeat { .. }, .. }]));
    }
}

/// §5.2: "If a follower receives no communication over a period of time called the election timeout, then it assumes
/// there is no viable leader and begins an election [...] To begin an election, a follower increments its current term
/// and transitions to candidate state. It then votes for itself and issues RequestVote RPCs in parallel to each of the
/// other servers."
///
/// In addition, the candidate sends the requests only when its vote for itself is durable.
#[test]
fn s5_2_a_follower_without_a_leader_campaigns() {
    let mut cluster = Cluster::with(3, plain);
    let deadline = cluster.raft(1).next_deadline().expect("a follower has a deadline");
    cluster.now = deadline;
    cluster.step(1, Input::Timeout);
    let raft = cluster.raft(1);
    assert_eq!((RoleKind::Candidate, Term(2)), (raft.role(), raft.term()));
    assert_eq!(Some(id(1)), raft.vote());
    assert!(cluster.network.is_empty(), "the requests wait until the vote is durable");
    cluster.sync(1);
    for to in [2, 3] {
        let sent = cluster.take(1, to);
        assert!(matches!(sent[..], [quorate_raft::Message { body: Body::Vote { .. }, .. }]));
    }
}

/// §5.2: "A candidate wins an election if it receives votes from a majority of the servers in the full cluster for the
/// same term."
#[test]
fn s5_2_a_majority_of_votes_wins() {
    // (voters, granted votes, refused votes, resulting role)
    let cases = [
        (1, 0, 0, RoleKind::Leader),
        (3, 1, 0, RoleKind::Leader),
        (3, 0, 1, RoleKind::Candidate),
        (3, 0, 2, RoleKind::Follower),
        (5, 1, 2, RoleKind::Candidate),
        (5, 2, 0, RoleKind::Leader),
        (5, 1, 3, RoleKind::Follower),
        (5, 0, 0, RoleKind::Candidate),
    ];
    for (voters, granted, refused, role) in cases {
        let mut cluster = Cluster::with(voters, plain);
        cluster.step(1, Input::Campaign);
        cluster.sync(1);
        for from in 2..2 + granted + refused {
            let granted = from < 2 + granted;
            cluster.inject(from, 1, 2, Body::VoteResponse { granted, commit: at(1, 1) });
        }
        assert_eq!(
            role,
            cluster.raft(1).role(),
            "{voters} voters, {granted} granted, {refused} refused"
        );
    }
}

/// §5.2: "Each server will vote for at most one candidate in a given term, on a first-come-first-served basis."
#[test]
fn s5_2_a_replica_votes_once_in_a_term() {
    let mut cluster = Cluster::with(3, plain);
    for (from, granted) in [(2, true), (3, false), (2, true)] {
        cluster.inject(from, 1, 2, Body::Vote { last: at(1, 1), transfer: false });
        cluster.sync(1);
        let responses = cluster.take(1, from);
        let [quorate_raft::Message { body: Body::VoteResponse { granted: actual, .. }, .. }] =
            responses[..]
        else {
            panic!("expected one response, not {responses:?}")
        };
        assert_eq!(granted, actual, "to {from}");
    }
    assert_eq!(Some(id(2)), cluster.member(1).hard_state.vote);
}

/// §5.2: "While waiting for votes, a candidate may receive an AppendEntries RPC from another server claiming to be
/// leader. If the leader's term [...] is at least as large as the candidate's current term, then the candidate
/// recognizes the leader as legitimate and returns to follower state. If the term in the RPC is smaller [...] the
/// candidate rejects the RPC and continues in candidate state."
#[test]
fn s5_2_a_candidate_yields_to_a_leader_of_its_term() {
    for (term, role) in [(1, RoleKind::Candidate), (2, RoleKind::Follower), (3, RoleKind::Follower)]
    {
        let mut cluster = Cluster::with(3, plain);
        cluster.step(1, Input::Campaign);
        cluster.inject(2, 1, term, append((1, 1), vec![], 1));
        assert_eq!(role, cluster.raft(1).role(), "after an append of term {term}");
    }
}

/// §5.2: "election timeouts are chosen randomly from a fixed interval".
#[test]
fn s5_2_election_timeouts_are_random_within_an_interval() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..200 {
        let cluster = Cluster::with(1, |config| config.seed = seed);
        let timeout = cluster.raft(1).config().election_timeout;
        let deadline = cluster.raft(1).next_deadline().expect("a follower has a deadline");
        assert!((timeout..2 * timeout).contains(&deadline), "{deadline:?}");
        seen.insert(deadline.as_millis() / 100);
    }
    assert_eq!(10, seen.len(), "each tenth of the interval occurs");
}

/// §5.3: "The leader appends the command to its log as a new entry, then issues AppendEntries RPCs in parallel to each
/// of the other servers to replicate the entry."
#[test]
fn s5_3_a_proposal_is_appended_and_sent_to_all_peers() {
    let mut cluster = Cluster::of(3);
    cluster.elect(1);
    let proposed = cluster.propose(1, vec![data("a")]).expect("replica 1 leads");
    assert_eq!(at(3, 2), proposed);
    for to in [2, 3] {
        let sent = cluster.take(1, to);
        let [quorate_raft::Message { body: Body::Append { prev, entries, .. }, .. }] = &sent[..]
        else {
            panic!("expected one append, not {sent:?}");
        };
        assert_eq!(
            (at(2, 2), vec![at(3, 2)]),
            (*prev, entries.iter().map(|e| e.position()).collect())
        );
    }
}

/// §5.3: "A log entry is committed once the leader that created the entry has replicated it on a majority of the
/// servers. This also commits all preceding entries in the leader's log, including entries created by previous leaders.
/// [...] Once a follower learns that a log entry is committed, it applies the entry to its local state machine (in log
/// order)."
#[test]
fn s5_3_a_majority_commits_everything_up_to_the_entry() {
    for old in [&[][..], &[1], &[1, 1], &[1, 2]] {
        let mut cluster = Cluster::with_logs(&[old, &[], &[]], 2, plain);
        cluster.elect(1);
        cluster.propose(1, vec![data("a")]).expect("replica 1 leads");
        cluster.settle();
        let expected: Vec<u64> = (2..=old.len() as u64 + 3).collect();
        for n in 1..=3 {
            let applied = cluster.member(n).applied.iter().map(|entry| entry.index.0);
            assert_eq!(expected, applied.collect::<Vec<_>>(), "at {n}");
        }
    }
}

/// §5.3: "If the follower does not find an entry in its log with the same index and term, then it refuses the new
/// entries."
#[test]
fn s5_3_an_append_is_rejected_if_prev_is_missing() {
    // (prev, and either the acknowledged index or the hint of the rejection)
    let cases = [
        ((3, 3), Ok(3)),
        ((2, 2), Ok(2)),
        ((1, 1), Ok(1)),
        ((3, 2), Err((2, 2))),
        ((4, 4), Err((3, 3))),
        ((9, 2), Err((2, 2))),
        ((9, 1), Err((1, 1))),
    ];
    for (prev, expected) in cases {
        let mut cluster = Cluster::with_logs(&[&[2, 3], &[], &[]], 5, plain);
        cluster.inject(2, 1, 5, append(prev, vec![], 1));
        cluster.sync(1);
        let responses = cluster.take(1, 2);
        match (&responses[..], expected) {
            (
                [quorate_raft::Message { body: Body::AppendAccepted { matched, .. }, .. }],
                Ok(to),
            ) => {
                assert_eq!(LogIndex(to), *matched);
            }
            (
                [quorate_raft::Message { body: Body::AppendRejected { hint, .. }, .. }],
                Err(best),
            ) => {
                assert_eq!(at(best.0, best.1), *hint, "after {prev:?}");
            }
            _ => panic!("after {prev:?}: {responses:?}"),
        }
    }
}

/// §5.3: "conflicting entries in follower logs will be overwritten with entries from the leader's log". Figure 2: "If
/// an existing entry conflicts with a new one [...] delete the existing entry and all that follow it". Other entries
/// remain.
#[test]
fn s5_3_only_conflicting_entries_are_overwritten() {
    let cases = [
        ((3, 2), vec![], vec![2, 2, 2], vec![2, 2, 2]),
        ((2, 2), vec![entry(3, 2)], vec![2, 2, 2], vec![2, 2, 2]),
        ((2, 2), vec![entry(3, 4)], vec![2, 2, 2], vec![2, 4]),
        ((1, 1), vec![entry(2, 4), entry(3, 4)], vec![2, 2, 2], vec![4, 4]),
        ((4, 2), vec![entry(5, 4)], vec![2, 2, 2], vec![2, 2, 2, 4]),
    ];
    for (prev, entries, before, after) in cases {
        let mut cluster = Cluster::with_logs(&[&before, &[], &[]], 4, plain);
        cluster.inject(2, 1, 4, append(prev, entries, 1));
        cluster.sync(1);
        assert_eq!(after, cluster.terms(1));
        assert_eq!(after, cluster.stored_terms(1));
    }
}

/// Figure 7: "the leader [...] forces the followers' logs to duplicate its own". The followers lack entries, have
/// additional uncommitted entries, or both.
#[test]
fn figure_7_followers_receive_the_log_of_the_leader() {
    let leader: &[u64] = &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6];
    let followers: [&[u64]; 6] = [
        &[1, 1, 1, 4, 4, 5, 5, 6, 6],
        &[1, 1, 1, 4],
        &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
        &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
        &[1, 1, 1, 4, 4, 4, 4],
        &[1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
    ];
    for follower in followers {
        // The third replica has an empty log. It completes the quorum.
        let mut cluster = Cluster::with_logs(&[leader, follower, &[]], 7, plain);
        cluster.step(1, Input::Campaign);
        cluster.settle_among(&[1, 3]);
        assert_eq!(RoleKind::Leader, cluster.raft(1).role());
        cluster.pass(100);
        cluster.settle();
        assert_eq!(cluster.terms(1), cluster.terms(2));
        assert_eq!(cluster.stored_terms(1), cluster.stored_terms(2));
    }
}

/// §5.4.1: "the voter denies its vote if its own log is more up-to-date than that of the candidate. [...] If the logs
/// have last entries with different terms, then the log with the later term is more up-to-date. If the logs end with
/// the same term, then whichever log is longer is more up-to-date."
#[test]
fn s5_4_1_only_candidates_with_an_up_to_date_log_receive_votes() {
    let own: &[u64] = &[2, 3];
    let cases = [((3, 3), true), ((4, 3), true), ((2, 4), true), ((2, 3), false), ((9, 2), false)];
    for (last, expected) in cases {
        let mut cluster = Cluster::with_logs(&[own, &[], &[]], 4, plain);
        cluster.inject(2, 1, 5, Body::Vote { last: at(last.0, last.1), transfer: false });
        cluster.sync(1);
        let responses = cluster.take(1, 2);
        let [quorate_raft::Message { body: Body::VoteResponse { granted, .. }, .. }] =
            responses[..]
        else {
            panic!("expected one response");
        };
        assert_eq!(expected, granted, "for a log that ends with {last:?}");
    }
}

/// §5.4.2: "Only log entries from the leader's current term are committed by counting replicas; once an entry from the
/// current term has been committed in this way, then all prior entries are committed indirectly."
#[test]
fn s5_4_2_entries_of_earlier_terms_are_committed_indirectly() {
    let mut cluster = Cluster::with_logs(&[&[2, 3], &[], &[]], 3, plain);
    cluster.step(1, Input::Campaign);
    cluster.sync(1);
    cluster.inject(2, 1, 4, Body::VoteResponse { granted: true, commit: at(1, 1) });
    cluster.sync(1);
    assert_eq!(at(4, 4), cluster.raft(1).last(), "the first entry of its term");
    let session = Session(LogIndex(4));
    for (matched, committed) in [(2, 1), (3, 1), (4, 4)] {
        cluster.inject(2, 1, 4, Body::AppendAccepted { session, matched: LogIndex(matched) });
        assert_eq!(
            LogIndex(committed),
            cluster.raft(1).committed(),
            "acknowledged up to {matched}"
        );
    }
}

/// §6: "a server that is not in its latest configuration [...] new servers [...] join the cluster as non-voting members
/// (the leader replicates log entries to them, but they are not considered for majorities)".
#[test]
fn s6_learners_receive_the_log_but_do_not_count() {
    let mut cluster = Cluster::of(1);
    cluster.elect(1);
    cluster.start(2, quorate_raft::Restored::uninitialized(), |_| ());
    let change =
        quorate_raft::MembershipChange::of([quorate_raft::MembershipStep::AddLearner(id(2))]);
    cluster.propose(1, vec![quorate_raft::Payload::membership(change)]).expect("replica 1 leads");
    cluster.sync(1);
    assert!(cluster.raft(1).membership().learners.contains(&id(2)));
    let proposed = cluster.propose(1, vec![data("a")]).expect("replica 1 leads");
    cluster.sync(1);
    assert_eq!(
        proposed.index,
        cluster.raft(1).committed(),
        "the leader does not wait for the learner"
    );
}

/// §7: "If an existing log entry has the same index and term as the snapshot's last included entry, retain log entries
/// following it [...] Otherwise discard the entire log" (figure 13).
#[test]
fn s7_a_snapshot_replaces_a_log_that_does_not_contain_its_position() {
    for (terms, kept) in [(&[2, 2, 2][..], true), (&[3, 3, 3], false)] {
        let mut cluster = Cluster::with_logs(&[terms, &[], &[]], 4, plain);
        let membership = cluster.raft(1).membership().clone();
        let snapshot = Box::new(quorate_raft::SnapshotMeta { position: at(3, 2), membership });
        cluster.inject(2, 1, 4, Body::InstallSnapshot { session: SESSION, snapshot });
        let raft = cluster.raft(1);
        assert_eq!(LogIndex(3), raft.committed());
        let expected = if kept { (at(1, 1), at(4, 2)) } else { (at(3, 2), at(3, 2)) };
        assert_eq!(expected, (raft.truncated(), raft.last()));
        cluster.sync(1);
        let responses = cluster.take(1, 2);
        let accepted = Body::AppendAccepted { session: SESSION, matched: LogIndex(3) };
        assert!(responses.iter().any(|message| message.body == accepted), "{responses:?}");
    }
}

/// §8: "a leader must have the latest information on which entries are committed [...] Raft handles this by having each
/// leader commit a blank no-op entry into the log at the start of its term."
#[test]
fn s8_a_leader_starts_with_an_empty_entry() {
    let mut cluster = Cluster::of(3);
    cluster.elect(1);
    assert_eq!(quorate_raft::Payload::Empty, cluster.member(1).applied[0].payload);
    assert!(cluster.raft(1).is_term_committed());
}

/// Thesis §4.2.3: "if a server receives a RequestVote request within the minimum election timeout of hearing from a
/// current leader, it does not update its term or grant its vote."
#[test]
fn thesis_4_2_3_followers_of_a_current_leader_ignore_candidates() {
    let mut cluster = Cluster::of(3);
    cluster.elect(1);
    cluster.inject(3, 2, 9, Body::Vote { last: at(9, 8), transfer: false });
    assert_eq!(Term(2), cluster.raft(2).term());
    assert!(cluster.take(2, 3).is_empty());
    cluster.now += cluster.raft(2).config().election_timeout;
    cluster.inject(3, 2, 9, Body::Vote { last: at(9, 8), transfer: false });
    assert_eq!((Term(9), Some(id(3))), (cluster.raft(2).term(), cluster.raft(2).vote()));
}

/// Thesis §3.10: "the prior leader [...] stops accepting new client requests [...] fully updates the target server's
/// log to match its own [...] sends a TimeoutNow request"; and "if the target server fails [...] the prior leader [...]
/// aborts the transfer and resumes" after an election timeout.
#[test]
fn thesis_3_10_transfer_of_leadership() {
    let mut cluster = Cluster::of(3);
    cluster.elect(1);
    cluster.step(1, Input::TransferLeadership { to: id(2) });
    assert_eq!(
        Err(quorate_raft::Refused::Transferring { to: id(2) }),
        cluster.propose(1, vec![data("a")])
    );
    cluster.settle();
    assert_eq!(RoleKind::Leader, cluster.raft(2).role());
    // The second transfer goes to a replica that does not respond.
    cluster.step(2, Input::TransferLeadership { to: id(3) });
    cluster.take(2, 3);
    cluster.pass(900);
    cluster.settle_among(&[1, 2]);
    cluster.pass(100);
    cluster.settle_among(&[1, 2]);
    assert!(cluster.propose(2, vec![data("a")]).is_ok(), "it continues to lead");
}

/// Thesis §6.2: "a leader in Raft steps down if an election timeout elapses without a successful round of heartbeats to
/// a majority of its cluster".
#[test]
fn thesis_6_2_a_leader_without_a_quorum_steps_down() {
    let mut cluster = Cluster::of(3);
    cluster.elect(1);
    for _ in 0..9 {
        cluster.pass(100);
        cluster.network.clear();
    }
    assert_eq!(RoleKind::Leader, cluster.raft(1).role());
    cluster.pass(100);
    assert_eq!(RoleKind::Follower, cluster.raft(1).role());
    assert_eq!(Some(id(1)), cluster.raft(1).vote(), "it keeps its vote in this term");
}

/// Thesis §6.4: "the leader [...] waits for its state machine to advance at least as far as the readIndex", after "a
/// new round of heartbeats" that "a majority" acknowledged.
#[test]
fn thesis_6_4_reads_wait_for_a_round_of_heartbeats() {
    let mut cluster = Cluster::of(3);
    cluster.elect(1);
    cluster.step(1, Input::ReadIndex(7));
    cluster.step(1, Input::ReadIndex(8));
    assert!(cluster.member(1).reads.is_empty());
    cluster.settle_among(&[1, 3]);
    let reads: Vec<(u64, u64)> =
        cluster.member(1).reads.iter().map(|read| (read.ctx, read.index.0)).collect();
    assert_eq!(vec![(7, 2), (8, 2)], reads);
}

/// A follower's request for a read index counts like its response to a heartbeat.
#[test]
fn thesis_6_4_the_request_of_a_follower_can_confirm_the_leader() {
    let mut cluster = Cluster::of(3);
    assert_eq!(None, cluster.raft(1).read_index_for(id(2), Term(2)), "it does not lead");
    cluster.step(1, Input::Campaign);
    cluster.settle_among(&[1, 2, 3]);
    let index =
        |raft: &quorate_raft::Raft, follower, term| raft.read_index_for(id(follower), Term(term));
    let leader = cluster.raft(1);
    let (term, committed) = (leader.term().0, Some(leader.committed()));
    assert_eq!(committed, index(leader, 2, term));
    assert_eq!(committed, index(leader, 3, term - 1), "it does not know this leader yet");
    assert_eq!(None, index(leader, 2, term + 1), "it may have elected another leader");
    assert_eq!(None, index(leader, 4, term), "it is not a voter");
    let mut cluster = Cluster::of(5);
    cluster.elect(1);
    let leader = cluster.raft(1);
    assert_eq!(None, index(leader, 2, leader.term().0), "two of five are no quorum");
}

/// Thesis §9.6: "a candidate only increments its term if it first learns from a majority of the cluster that they would
/// be willing to grant the candidate their votes".
#[test]
fn thesis_9_6_a_pre_vote_does_not_change_any_term() {
    let mut cluster = Cluster::of(3);
    cluster.elect(1);
    cluster.pass(400);
    // Replica 3 is disconnected and campaigns repeatedly.
    for _ in 0..5 {
        cluster.step(3, Input::Campaign);
        cluster.network.clear();
    }
    assert_eq!((RoleKind::PreCandidate, Term(2)), (cluster.raft(3).role(), cluster.raft(3).term()));
    // When it is connected again, the leader continues to lead.
    cluster.step(3, Input::Campaign);
    cluster.settle();
    assert_eq!((RoleKind::Leader, Term(2)), (cluster.raft(1).role(), cluster.raft(1).term()));
}

/// Thesis §10.2.1: "the leader [...] can write to its disk in parallel with replicating to the followers [...] the
/// leader [may] commit an entry before it has been written to its own disk, if a majority of followers have written it
/// to their disks".
#[test]
fn thesis_10_2_1_the_leader_does_not_wait_for_its_own_write() {
    let mut cluster = Cluster::of(3);
    cluster.elect(1);
    cluster.propose(1, vec![data("a")]).expect("replica 1 leads");
    for n in [2, 3] {
        cluster.deliver(1, n);
        cluster.sync(n);
        cluster.deliver(n, 1);
    }
    assert_eq!(
        (LogIndex(3), LogIndex(2)),
        (cluster.raft(1).committed(), cluster.raft(1).durable())
    );
}
