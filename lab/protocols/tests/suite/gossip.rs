//! Gossip with hash slots.

use lab::compare::compare;
use lab::engine::Simulation;
use lab::facade::{Run, TypedSubject};
use lab::process::NodeId;
use lab::protocol::Setup;
use lab::protocols::gossip::{Gossiping, Owner, slot_of};
use lab::script::{Act, Action, When};

use crate::support::{clean, example, holds, subject, variants_are_caught};

/// The number of lost acknowledged writes at the end, and the master of the first share.
fn end(run: &Run) -> (u64, Owner) {
    let mut simulation: Simulation<Gossiping> =
        TypedSubject::<Gossiping>::new().simulation(run, false).unwrap();
    simulation.run();
    assert_eq!(None, simulation.broken());
    (simulation.lost().unwrap(), simulation.nodes()[1].disk.owners[0])
}

#[test]
fn slots_agree_with_redis() {
    assert_eq!([12_182, 5_061, 866], ["foo", "bar", "hello"].map(slot_of));
}

#[test]
#[ignore = "ci: slow without optimization"]
fn no_rule_breaks_in_a_thousand_seeds() {
    clean("gossip", &Setup::default(), 1_000);
    clean("gossip", &Setup { n: 9, ..Setup::default() }, 100);
}

#[test]
fn every_variant_is_caught() {
    variants_are_caught("gossip", &["one-owner-an-epoch", "agree-when-calm"]);
}

/// If a master votes twice in an epoch, two replicas can own the same slots.
#[test]
fn voting_twice_leads_to_two_owners() {
    let subject = subject("gossip");
    let mut setup = lab::check::setup_of(subject, "vote-again").unwrap();
    setup.watched.insert("one-owner-an-epoch".to_owned());
    let report = lab::check::check(subject, &setup, 2_000).unwrap();
    println!("{} seeds", report.seeds);
    assert!(report.found.is_some());
}

#[test]
fn a_replica_takes_over_and_the_old_master_becomes_its_replica() {
    let run = example("gossip", "failover");
    let outcome = holds(&run);
    assert!(outcome.tally.of_kind("AuthAck") >= 2, "{:?}", outcome.tally);
    let (lost, owner) = end(&run);
    assert_eq!((0, 3), (lost, owner.node.0));
}

/// The documentation permits these losses, so no rule breaks.
#[test]
fn acknowledged_writes_are_lost_in_the_documented_cases() {
    for name in ["acknowledged-and-lost", "minority"] {
        let (lost, owner) = end(&example("gossip", name));
        assert_eq!((1, 3), (lost, owner.node.0), "{name}");
    }
}

/// Runs protocols that wait for a quorum with the same script.
#[test]
fn quorum_protocols_lose_no_write_where_gossip_does() {
    let mut script = example("gossip", "acknowledged-and-lost").script;
    // The other protocols must elect a leader first, and need time to continue after the crash.
    const LATER_US: u64 = 2_000_000;
    for act in &mut script.acts {
        if let When::Us(us) = &mut act.when {
            // The crashed process restarts only after its replica has taken over.
            let taken_over = matches!(act.what, Action::Restart(_));
            *us += if taken_over { LATER_US + 1_000_000 } else { LATER_US };
        }
    }
    script.calm_from_us = script.calm_from_us.map(|us| us + LATER_US + 1_000_000);
    script.end.at_us += LATER_US + 3_000_000;
    script.end.events = 100_000;
    // Earlier writes must not be lost either.
    let write = |nth| Action::Client { node: NodeId(0), op: "write".to_owned(), args: vec![nth] };
    script.acts.extend((1..=5).map(|nth| Act::at_ms(1_500 + 100 * nth, write(10 + nth))));
    let names = ["gossip", "raft", "multi-paxos", "zab", "kraft"];
    let subjects = names.map(|name| (subject(name), Setup { n: 6, ..Setup::default() }));
    let rows = compare(&subjects, &script).unwrap();
    assert_eq!(Some(1), rows[0].lost, "{rows:#?}");
    for row in &rows[1..] {
        assert!(row.answered >= 5 && row.messages > 100, "{row:#?}");
        assert_eq!((Some(0), &None), (row.lost, &row.broken), "{row:#?}");
    }
}
