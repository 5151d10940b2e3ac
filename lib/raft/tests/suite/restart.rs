//! Restarts that a replica must refuse, because it would break promises that it made before.

use std::time::Duration;

use quorate_raft::{
    Config, HardState, LogIndex, Membership, Raft, ReplicaId, RestoreError, Restored, Term,
};

use crate::cluster::{Cluster, id};

/// The disk of replica 1 after it has voted for itself in term 2 and led that term.
fn disk_of_a_leader() -> Restored {
    let mut cluster = Cluster::of(3);
    cluster.elect(1);
    let member = cluster.member(1);
    assert_eq!((Term(2), Some(id(1))), (member.hard_state.term, member.hard_state.vote));
    Restored {
        written_by: Some(id(1)),
        hard_state: member.hard_state,
        terms: vec![(LogIndex(2), Term(2))],
        last_index: LogIndex(2),
        ..Restored::bootstrap(cluster.raft(1).membership().clone())
    }
}

fn start(replica: ReplicaId, restored: Restored) -> Result<(), RestoreError> {
    Raft::new(Duration::ZERO, Config::new(replica, 1), restored).map(drop)
}

#[test]
fn a_replica_restarts_from_its_own_disk() {
    assert_eq!(Ok(()), start(id(1), disk_of_a_leader()));
    let unknown = Restored { written_by: None, ..disk_of_a_leader() };
    assert_eq!(Ok(()), start(id(1), unknown));
}

/// Replica 2 would otherwise forget its own vote, and take that of replica 1 for its own.
#[test]
fn the_disk_of_another_replica_is_refused() {
    let error = RestoreError::OtherReplica { written_by: id(1), started: id(2) };
    assert_eq!(Err(error), start(id(2), disk_of_a_leader()));
}

/// The log survived, but the hard state is lost or from an older copy. The replica could vote a second time in term 2.
#[test]
fn a_lost_vote_is_refused() {
    let initial = Restored::bootstrap(Membership::default()).hard_state;
    for hard_state in [HardState::default(), initial] {
        let error = RestoreError::VoteLost { log: Term(2), stored: hard_state.term };
        assert_eq!(Err(error), start(id(1), Restored { hard_state, ..disk_of_a_leader() }));
    }
}

#[test]
fn an_empty_membership_is_refused() {
    let membership = Membership::default();
    let error = RestoreError::NoVoters { applied: LogIndex(1) };
    let restored = Restored { membership: membership.clone(), ..disk_of_a_leader() };
    assert_eq!(Err(error.clone()), start(id(1), restored));
    assert_eq!(Err(error), start(id(1), Restored::bootstrap(membership)));
}

/// A replica that waits for its first snapshot does not know the membership. It may have seen a term already.
#[test]
fn a_replica_without_data_restarts_without_a_membership() {
    let hard_state = HardState { term: Term(7), ..HardState::default() };
    assert_eq!(Ok(()), start(id(4), Restored { hard_state, ..Restored::uninitialized() }));
}
