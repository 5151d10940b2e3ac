//! Recovery after the loss of a majority.

use quorate_raft_driver::core::{Reply, Request};

use crate::group::Group;

#[test]
fn a_recovery_survives_a_crash_at_each_step_and_ignores_the_old_members() {
    for rounds in 0..10 {
        let (mut group, [leader, survivor, other]) = Group::start();
        group.propose(survivor).unwrap();
        let old = group.status(survivor).group;
        group.kill(leader);
        group.kill(other);
        // In the first case its write is lost.
        group.hanging = (rounds == 0).then_some(survivor);
        group.send(survivor, Request::Recover);
        group.until(|group| group.status(survivor).group != old);
        group.hanging = None;
        group.rounds(u32::saturating_sub(rounds, 1));
        group.restart(survivor);
        assert_eq!(group.status(survivor).group == old, rounds == 0);
        if rounds == 0 {
            group.call(survivor, Request::Recover).unwrap();
        }

        group.restart(leader);
        group.restart(other);
        group.propose(leader).unwrap();
        assert_eq!(group.propose(survivor), Ok(Reply::Output(2)));
        group.add(survivor, 4).unwrap();
        assert_eq!(group.propose(4), Ok(Reply::Output(3)));
        assert!(group.status(4).members.keys().eq(&[survivor, 4]));
        assert!(group.has_problem(survivor, "before a recovery"));
    }
}

#[test]
fn a_needless_recovery_is_refused() {
    let (mut group, [leader, follower, other]) = Group::start();
    group.kill(other);
    for id in [leader, follower] {
        assert!(group.refusal(id, Request::Recover).contains("needs no recovery"));
    }
    assert!(group.refusal(4, Request::Recover).contains("no data"));
    group.add_learner(leader, 4).unwrap();
    group.call(4, Request::Read).unwrap();
    assert!(group.refusal(4, Request::Recover).contains("replica 1 leads"));

    // A learner is a good copy, too.
    group.kill(leader);
    group.kill(follower);
    group.call(4, Request::Recover).unwrap();
    group.propose(4).unwrap();
}

#[test]
fn only_the_survivor_with_the_latest_log_recovers() {
    let (mut group, [leader, behind, latest]) = Group::start();
    group.add(leader, 4).unwrap();
    group.add(leader, 5).unwrap();
    group.call(behind, Request::Read).unwrap();
    group.isolated = Some(behind);
    group.propose(latest).unwrap();
    for id in [leader, 4, 5] {
        group.kill(id);
    }
    group.isolated = None;
    assert!(group.refusal(behind, Request::Recover).contains("replica 3 has a later log"));
    group.call(latest, Request::Recover).unwrap();
    assert_eq!(group.propose(latest), Ok(Reply::Output(2)));
}

#[test]
fn a_recovery_overrides_the_changes_that_were_not_committed() {
    for change in [Request::AddLearner(4, "4".to_owned()), Request::Remove(1)] {
        let (mut group, [leader, ..]) = Group::start();
        group.isolated = Some(leader);
        group.send(leader, change);
        let pending = group.send(leader, Request::Propose("x".into()));
        group.call(leader, Request::Recover).unwrap();
        assert_eq!(group.wait(pending), Ok(Reply::Output(1)));
        assert!(group.status(leader).members.keys().eq(&[leader]));
    }
}

#[test]
fn one_reachable_follower_prevents_a_recovery_that_would_lose_commands() {
    let (mut group, [leader, witness, other]) = Group::start();
    group.add_learner(leader, 4).unwrap();
    group.call(4, Request::Read).unwrap();
    group.cut = vec![(leader, 4), (other, 4)];
    group.propose(witness).unwrap();
    assert!(group.refusal(4, Request::Recover).contains("replica 1 leads"));
    group.kill(leader);
    group.kill(other);
    assert!(group.refusal(4, Request::Recover).contains("replica 2 has a later log"));
}

#[test]
fn of_two_survivors_that_reach_each_other_only_one_recovers() {
    // A recovery takes 250 rounds.
    for (first, second) in [(2, 3), (3, 2)] {
        for delay in [0, 1, 5, 80, 90, 95, 245, 250, 255, 400] {
            let (mut group, [leader, ..]) = Group::start();
            group.add(leader, 4).unwrap();
            group.rounds(20);
            group.kill(leader);
            group.kill(4);
            let earlier = group.send(first, Request::Recover);
            group.rounds(delay);
            let later = group.send(second, Request::Recover);
            let answers = [group.wait(earlier), group.wait(later)];
            let recovered = answers.iter().filter(|answer| answer.is_ok()).count();
            assert_eq!(recovered, 1, "{second} begins {delay} rounds after {first}: {answers:?}");
        }
    }
}
