//! Situations in which a group must make progress.

use quorate_raft_driver::core::{Reply, Request};
use quorate_raft_driver::{CommandId, Error, Reason};

use crate::group::Group;

#[test]
fn a_learner_catches_up_while_the_leader_takes_further_snapshots() {
    let (mut group, [leader, ..]) = Group::start();
    group.busy = Some(leader);
    group.add(leader, 4).unwrap();
}

#[test]
fn a_follower_remembers_a_removal_without_a_leader() {
    let (mut group, [_, follower, other]) = Group::start();
    group.call(follower, Request::Remove(other)).unwrap();
    group.isolated = Some(follower);
    group.restart(follower);
    assert_eq!(group.status(follower).members.len(), 2);
}

#[test]
fn a_removal_does_not_rely_on_a_hanging_disk() {
    let (mut group, [leader, hanging, healthy]) = Group::start();
    group.hanging = Some(hanging);
    group.busy = Some(leader);
    group.rounds(20);
    assert!(matches!(group.call(leader, Request::Remove(healthy)), Err(Error::NoEffect(_))));
    group.call(leader, Request::Remove(hanging)).unwrap();
}

#[test]
fn a_lost_proposal_is_sent_again() {
    let (mut group, [_, follower, _]) = Group::start();
    let number = group.send(follower, Request::Propose("x".into()));
    group.isolated = Some(follower);
    group.round();
    group.isolated = None;
    group.wait(number).unwrap();
}

#[test]
fn refused_commands_wait_until_the_leader_accepts_one() {
    // The leader refuses commands until it gives up this transfer, after an election timeout.
    let (mut group, [leader, follower, target]) = Group::start();
    group.isolated = Some(target);
    group.send(leader, Request::TransferLeadership(target));
    group.sent.clear();
    let all: Vec<_> =
        (0..200).map(|_| group.send(follower, Request::Propose("x".into()))).collect();
    group.rounds(40);
    assert!(group.answers.keys().all(|number| !all.contains(number)));
    assert!((200..220).contains(&group.sent["Propose"]), "{:?}", group.sent);

    // One command in each tick would be too slow for their timeout.
    for number in all {
        group.wait(number).unwrap();
    }
}

#[test]
fn the_state_machine_gets_a_burst_in_parts() {
    let (mut group, [leader, ..]) = Group::start();
    let all: Vec<_> =
        (0..3_000).map(|_| group.send(leader, Request::Propose("x".into()))).collect();
    group.answers.clear();
    group.wait(all[0]).unwrap();
    assert!(group.answers.len() < 1_600);
    group.wait(all[2_999]).unwrap();
}

#[test]
fn replicas_that_have_lost_their_disks_found_no_second_group() {
    let (mut group, [first, second, third]) = Group::start();
    group.kill(third);
    for id in [first, second] {
        group.lose_disk(id);
        group.restart(id);
    }
    let refused = group.call(first, Request::Propose("x".into())).unwrap_err();
    assert!(matches!(refused, Error::NoEffect(_)) && refused.to_string().contains("is empty"));

    // Even if an operator bootstraps again, the old replica takes no part in the new group.
    group.call(first, Request::Bootstrap).unwrap();
    group.add(first, second).unwrap();
    group.restart(third);
    assert!(group.add(first, third).is_err() && group.call(third, Request::Read).is_err());
    assert!(group.has_problem(third, "another group"));
    assert_ne!(group.status(first).group, group.status(third).group);
}

#[test]
fn a_replica_that_has_lost_its_disk_elects_no_leader_that_lacks_a_write() {
    let (mut group, [leader, behind, intact]) = Group::start();
    group.kill(behind);
    group.call(leader, Request::Propose("x".into())).unwrap();
    let written = group.status(leader).applied;
    group.kill(intact);
    group.lose_disk(leader);
    group.restart(leader);
    group.restart(behind);
    assert!(group.call(behind, Request::Read).is_err());
    assert!(group.has_problem(behind, "lost its log"));

    // The intact replica brings the write back. The empty one gets no snapshot, and can be replaced.
    group.restart(intact);
    group.call(behind, Request::Read).unwrap();
    assert!(group.status(behind).applied > written);
    assert!(
        group.call(leader, Request::Read).is_err()
            && group.call(leader, Request::Bootstrap).is_err()
    );
    assert_eq!(group.status(leader).group, None);
    group.call(behind, Request::Remove(leader)).unwrap();
    group.add(behind, 4).unwrap();
}

#[test]
fn a_group_is_bootstrapped_once_and_durably() {
    let (mut group, [.., member]) = Group::start();
    assert!(matches!(group.call(member, Request::Bootstrap), Err(Error::NoEffect(_))));
    group.call(4, Request::Bootstrap).unwrap();
    let identity = group.status(4).group.unwrap();
    group.kill(4);
    group.restart(4);
    assert_eq!(group.status(4).group, Some(identity));
    group.call(4, Request::Propose("x".into())).unwrap();
}

#[test]
fn a_learner_that_has_lost_its_disk_gets_no_vote() {
    let (mut group, [leader, ..]) = Group::start();
    group.call(leader, Request::AddLearner(4, "4".to_owned())).unwrap();
    group.call(4, Request::Read).unwrap();
    group.lose_disk(4);
    group.restart(4);
    group.rounds(20);
    let is_promoted = group.call(leader, Request::Promote(4)).is_ok();
    assert!(!is_promoted || group.status(4).group.is_some());
}

#[test]
fn a_slow_state_machine_keeps_its_leadership_and_a_hanging_one_hands_over() {
    let (mut group, [leader, follower, _]) = Group::start();
    let term = group.status(leader).term;
    group.slow_machine = Some(leader);
    assert_eq!(group.propose(follower), Ok(Reply::Output(1)));
    group.rounds(200);
    assert_eq!(group.status(leader).term, term);
    assert!(group.refusal(leader, Request::ReadLocal).contains("makes no progress"));
    group.call(follower, Request::Read).unwrap();
    group.slow_machine = None;
    assert_eq!(group.propose(leader), Ok(Reply::Output(2)));
    assert_eq!(group.status(leader).term, term + 1);
}

#[test]
fn a_proposal_that_waits_for_the_state_machine_is_not_sent_again() {
    let (mut group, [_, follower, _]) = Group::start();
    group.slow_machine = Some(follower);
    assert!(matches!(group.propose(follower), Err(Error::Unknown(_))));
    assert_eq!(group.sent["Propose"], 1);
}

#[test]
fn any_member_transfers_the_leadership_to_a_voter_that_keeps_up() {
    let (mut group, [first, second, third]) = Group::start();
    for (through, to) in [(second, third), (third, first), (second, second), (first, second)] {
        group.call(through, Request::TransferLeadership(to)).unwrap();
        assert_eq!(group.status(through).leader, Some(to));
    }
    assert!(group.refusal(first, Request::TransferLeadership(9)).contains("no voter"));
    group.kill(third);
    group.rounds(60);
    assert!(group.refusal(first, Request::TransferLeadership(third)).contains("down or behind"));
}

#[test]
fn a_local_read_needs_a_state_but_no_majority() {
    let (mut group, [_, follower, _]) = Group::start();
    group.isolated = Some(follower);
    let linearizable = group.send(follower, Request::Read);
    group.call(follower, Request::ReadLocal).unwrap();
    assert!(group.wait(linearizable).is_err());
    assert!(group.refusal(4, Request::ReadLocal).contains("is empty"));
}

#[test]
fn a_session_survives_its_replica_and_reaches_a_new_one() {
    let (mut group, [leader, follower, _]) = Group::start();
    let Ok(Reply::Session(session)) = group.call(leader, Request::OpenSession) else { panic!() };
    let command = |session, serial| Request::ProposeOnce(CommandId { session, serial }, "x".into());
    assert_eq!(group.call(leader, command(session, 1)), Ok(Reply::Output(1)));
    group.kill(leader);
    group.add(follower, 4).unwrap();
    group.restart(4);
    assert_eq!(group.call(4, command(session, 1)), Ok(Reply::Output(1)));
    assert_eq!(group.call(4, command(session, 2)), Ok(Reply::Output(2)));
    assert_eq!(group.call(4, command(session, 1)), Err(Error::Unknown(Reason::Superseded)));
    assert_eq!(group.call(4, command(0, 3)), Err(Error::Unknown(Reason::SessionExpired)));
    assert_eq!(group.propose(follower), Ok(Reply::Output(3)));
}

#[test]
fn a_replica_reports_its_own_removal_and_then_refuses() {
    let (mut group, [leader, ..]) = Group::start();
    group.call(leader, Request::Remove(leader)).unwrap();
    assert_eq!(group.propose(leader), Err(Error::NoEffect(Reason::Removed)));
}

#[test]
fn a_learner_that_has_just_failed_gets_no_vote() {
    let (mut group, _) = Group::start();
    group.call(4, Request::Bootstrap).unwrap();
    group.add_learner(4, 5).unwrap();
    group.call(5, Request::Read).unwrap();
    group.rounds(20);
    group.kill(5);
    assert!(group.refusal(4, Request::Promote(5)).contains("has not caught up"));
    group.propose(4).unwrap();
}

#[test]
fn a_removal_does_not_rely_on_a_voter_that_has_just_failed() {
    let (mut group, [leader, failed, healthy]) = Group::start();
    group.kill(failed);
    assert!(group.refusal(leader, Request::Remove(healthy)).contains("too few"));
    group.propose(leader).unwrap();
}
