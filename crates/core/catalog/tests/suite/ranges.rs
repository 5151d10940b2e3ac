//! Plans and reports that are based on old descriptors, and recoveries.

use catalog::{JobAction, JobChange, JobState, LogEnd};
use placement::{Placement, Rules};

use super::*;

/// A cluster of three with the keyspace `a`, and the descriptor of its range.
fn with_range() -> (Leader, RangeDescriptor) {
    let mut leader = cluster(&THREE, Limits::default());
    leader.change(KeyspaceAction::Create, "a").unwrap();
    let range = leader.range("a");
    (leader, range)
}

fn led_by(range: &RangeDescriptor, leader: u64) -> RangeStep {
    RangeStep::Plan(Placement { leader, ..range.placement.clone() })
}

#[test]
fn a_change_of_an_earlier_placement_has_no_effect() {
    let (mut leader, first) = with_range();
    let generation = first.placement.generation + 1;
    let corrupt = RangeStep::Corrupt(first.placement.replicas[0].id);
    for step in [led_by(&first, 8), led_by(&first, 9), corrupt] {
        leader.step(&first, step);
        assert_eq!(
            leader.range("a").placement,
            Placement { leader: 8, generation, ..first.placement.clone() }
        );
    }
    assert_eq!(leader.range("a").reference(), first.reference(), "requests remain valid");
}

#[test]
fn a_plan_for_earlier_rules_has_no_effect() {
    let (mut leader, first) = with_range();
    let update = KeyspaceChange::new(KeyspaceAction::Update, "a");
    leader.request(KeyspaceChange { rules: Some(Rules::default()), ..update }).unwrap();
    let updated = leader.range("a");
    leader.step(&first, led_by(&first, 0));
    assert_eq!(leader.range("a"), updated);
}

#[test]
fn a_plan_for_a_deleted_range_does_not_affect_a_keyspace_with_the_same_name() {
    let (mut leader, first) = with_range();
    leader.change(KeyspaceAction::Delete, "a").unwrap();
    let create = KeyspaceChange::new(KeyspaceAction::Create, "a");
    leader.request(KeyspaceChange { reuse_name: true, ..create }).unwrap();
    let second = leader.range("a");
    assert!(second.id() > first.id() && second.keyspace() > first.keyspace());
    leader.step(&first, led_by(&first, 0));
    assert_eq!(leader.range("a"), second);
    assert_eq!(leader.view().was_deleted(first.id()), Ok(true));
}

#[test]
fn a_recovery_skips_the_generations_and_replica_ids_of_lost_changes() {
    let (mut leader, before) = with_range();
    observe(&mut leader, &[LEADER]);
    // The system range has removed the others by force.
    leader.facts.replicas = Some([(LEADER, true)].into());
    jobs::advance(&mut leader);
    let (marked, job) = (leader.range("a"), leader.view().counts().unwrap().recovery);
    let (old, new) = (&before.placement, &marked.placement);
    assert_eq!(new.replicas, old.replicas);
    assert!(new.generation > old.generation + 1000 && new.created > old.created + 1000);
    let cancel = JobChange::new(JobAction::Cancel, job);
    assert_eq!(leader.request(cancel), Err(Error::JobCannotBeCancelled));
    let log = |has_quorum| {
        RangeStep::LogEnd(LogEnd {
            is_covered: false,
            node: LEADER,
            term: 2,
            index: 5,
            has_quorum,
            is_provisional: false,
        })
    };
    leader.step(&before, log(true));
    leader.step(&marked, led_by(&marked, 0));
    assert_eq!(leader.range("a"), marked, "neither an old report nor a plan has an effect");
    for name in ["a", "default"] {
        leader.step(&leader.range(name), log(false));
        assert_eq!(leader.range(name).recovery.unwrap().chosen, LEADER);
        leader.step(&leader.range(name), log(true));
    }
    jobs::advance(&mut leader);
    assert_eq!(jobs::job(&leader, job).state(), JobState::Done);
    assert!(leader.range("a").generation > before.generation, "replicas refuse old requests");
}

#[test]
fn a_recovery_ends_only_after_a_split_keyspace_has_bumped_its_revision() {
    let mut leader = cluster(&THREE, Limits::default());
    let create = KeyspaceChange::new(KeyspaceAction::Create, "a");
    leader.request(KeyspaceChange { split_at: vec!["m".into()], ..create }).unwrap();
    observe(&mut leader, &[LEADER]);
    leader.facts.replicas = Some([(LEADER, true)].into());
    jobs::advance(&mut leader);
    let job = leader.view().counts().unwrap().recovery;
    for placed in leader.view().all_placed().unwrap() {
        for has_quorum in [false, true] {
            let range = leader.view().descriptor(placed.range.id()).unwrap().unwrap();
            let log = LogEnd { node: LEADER, term: 2, index: 5, has_quorum, ..LogEnd::default() };
            leader.step(&range, RangeStep::LogEnd(log));
        }
    }
    let recoveries = leader.view().keyspace_named("a").unwrap().unwrap().recoveries;
    assert_eq!(recoveries, 3, "the sequencer and both data ranges were forced");
    jobs::advance(&mut leader);

    leader.step(&leader.range("a"), RangeStep::Bumped(recoveries - 1));
    jobs::advance(&mut leader);
    assert_eq!(jobs::job(&leader, job).status, "waiting for keyspace a to bump its revision");
    leader.step(&leader.range("a"), RangeStep::Bumped(recoveries));
    jobs::advance(&mut leader);
    assert_eq!(jobs::job(&leader, job).state(), JobState::Done);
}
