//! Paxos.

use lab::engine::Simulation;
use lab::facade::{Detail, Run, TypedSubject};
use lab::protocol::Setup;
use lab::protocols::paxos::{Paxos, Value};

use crate::support::{breaks, clean, example, holds, subject, variants_are_caught};

/// The value that each process has learned.
fn learned(run: &Run) -> Vec<Option<Value>> {
    let mut simulation: Simulation<Paxos> =
        TypedSubject::<Paxos>::new().simulation(run, false).unwrap();
    simulation.run();
    assert_eq!(None, simulation.broken());
    let chosen =
        |node: &lab::protocol::Node<Paxos>| node.process.as_ref().and_then(|it| it.chosen());
    simulation.nodes().iter().map(chosen).collect()
}

#[test]
#[ignore = "ci: slow without optimization"]
fn no_rule_breaks_in_a_thousand_seeds() {
    clean("paxos", &Setup::default(), 1_000);
    clean("paxos", &Setup { n: 3, ..Setup::default() }, 1_000);
}

#[test]
fn every_variant_is_caught() {
    variants_are_caught("paxos", &["proposed", "ends-when-calm"]);
}

#[test]
fn a_proposer_uses_the_value_of_the_highest_ballot_not_the_most_common_one() {
    let run = example("paxos", "highest-not-commonest");
    assert_eq!(Some(Value(2)), learned(&run)[0]);
    breaks(&run.clone().with_variant("commonest-value"), "highest-ballot");
    // If this rule does not end the run, two values are chosen.
    breaks(&run.with_variant("commonest-value").watching("chosen-once"), "chosen-once");
}

#[test]
fn a_value_that_only_a_minority_accepted_may_come_back() {
    let run = example("paxos", "minority-comes-back");
    assert_eq!(vec![Some(Value(1)), Some(Value(1)), None], learned(&run));
}

#[test]
fn a_value_is_not_chosen_if_a_majority_accepted_it_in_different_ballots() {
    let run = example("paxos", "mixed-ballots");
    let learned = learned(&run);
    assert_eq!((Some(Value(2)), Some(Value(2))), (learned[0], learned[2]));
    breaks(&run.with_variant("mixed-ballots"), "learned-is-chosen");
}

#[test]
fn accepting_a_ballot_promises_it() {
    let run = found("accept-without-promising");
    breaks(&run, "accepting-promises");
}

#[test]
fn a_restart_never_uses_a_ballot_again() {
    let run = found("reuse-ballot");
    breaks(&run, "ballot-once");
}

/// A run that breaks a rule with this variant.
fn found(variant: &str) -> Run {
    let subject = subject("paxos");
    let setup = lab::check::setup_of(subject, variant).unwrap();
    lab::check::check(subject, &setup, 1_000).unwrap().found.unwrap().run
}

/// Without the rules of the mechanism, two values are chosen in the end.
#[test]
fn a_broken_mechanism_finally_chooses_two_values() {
    for variant in ["commonest-value", "own-value", "forget-accepted", "accept-anything"] {
        let subject = subject("paxos");
        let mut setup = lab::check::setup_of(subject, variant).unwrap();
        setup.watched.insert("chosen-once".to_owned());
        let report = lab::check::check(subject, &setup, 20_000).unwrap();
        println!("{variant}: {} seeds", report.seeds);
        assert!(report.found.is_some(), "{variant}");
    }
}

#[test]
fn competing_proposers_overtake_each_other_forever() {
    let outcome = holds(&example("paxos", "duel"));
    assert_eq!(0, outcome.tally.decided);
    assert!(outcome.tally.of_kind("Prepare") > 1_000, "{:?}", outcome.tally);
}

#[test]
fn a_distinguished_proposer_ends_the_competition() {
    let outcome = holds(&example("paxos", "leader-ends-it"));
    assert_eq!(3, outcome.tally.decided);
    let first = outcome.tally.replied.values().next().unwrap();
    // Four messages: Prepare, Promise, Accept, Accepted. n0's messages to itself take no time.
    assert_eq!(4_000, first.after_us);
}

#[test]
fn random_delays_also_end_the_competition() {
    let mut run = example("paxos", "duel");
    run.setup.knobs.clear();
    let ended = (0..20).filter(|&seed| {
        let outcome = subject("paxos").run(&run.clone().seeded(seed), Detail::Outcome).unwrap();
        outcome.tally.decided == 3
    });
    assert_eq!(20, ended.count());
}
