//! Commit wait.

use lab::facade::Detail;
use lab::process::NodeId;
use lab::protocol::Setup;
use lab::script::{Action, Map, Network, When};

use crate::support::{breaks, clean, example, holds, subject, variants_are_caught};

#[test]
fn no_rule_breaks_in_a_thousand_seeds() {
    clean("commit-wait", &Setup::default(), 1_000);
}

#[test]
fn every_variant_is_caught() {
    variants_are_caught("commit-wait", &["external-consistency", "ends-when-calm"]);
}

#[test]
fn a_transaction_has_a_higher_timestamp_than_all_that_were_answered_before_it() {
    holds(&example("commit-wait", "two-clocks"));
}

/// Without the rules of the mechanism, the order of the timestamps can be wrong.
#[test]
fn a_broken_mechanism_finally_breaks_external_consistency() {
    for variant in ["no-wait", "wait-to-latest", "stamp-of-the-wall", "understated"] {
        let subject = subject("commit-wait");
        let mut setup = lab::check::setup_of(subject, variant).unwrap();
        setup.watched.insert("external-consistency".to_owned());
        let report = lab::check::check(subject, &setup, 20_000).unwrap();
        println!("{variant}: {} seeds", report.seeds);
        assert!(report.found.is_some(), "{variant}");
    }
}

#[test]
fn an_understated_uncertainty_is_caught() {
    let run = example("commit-wait", "two-clocks").with_variant("understated");
    breaks(&run, "commit-wait");
}

/// How long a transaction takes in microseconds, for this round trip to the quorum, this uncertainty of all clocks,
/// and this error of the leader's clock.
fn latency_us(round_trip_us: u64, epsilon_us: u64, offset_us: i64) -> u64 {
    let mut run = example("commit-wait", "two-clocks").with("epsilon_us", epsilon_us);
    let ms = round_trip_us / 1_000;
    let rows = (0..3).map(|from| (0..3).map(|to| ms * u64::from(from != to)).collect());
    run.script.network = Network {
        delay_us_min: 0,
        delay_us_max: 0,
        map: Map::RoundTripsMs(rows.collect()),
        ..Network::lockstep()
    };
    run.script.end.at_us = 2_000_000;
    for act in &mut run.script.acts {
        match &mut act.what {
            Action::Clock { node: NodeId(0), offset_us: wrong, .. } => *wrong = offset_us,
            Action::Clock { offset_us: wrong, .. } => *wrong = 0,
            // Start later than the largest clock error.
            _ => act.when = When::Us(500_000),
        }
    }
    let outcome = subject("commit-wait").run(&run, Detail::Outcome).unwrap();
    assert_eq!(None, outcome.broken);
    outcome.tally.replied.values().next().unwrap().after_us
}

/// The resolution of a clock. A timestamp has passed one tick after its time.
const TICK_US: u64 = 1;

/// The wait lasts from `latest`, when the leader assigns the timestamp, until `earliest` has passed it. This takes 2
/// epsilon, where epsilon is half the interval (Corbett and others, §3 and §4.2.1). The round trip to the quorum
/// happens at the same time.
#[test]
fn the_wait_costs_nothing_while_two_epsilon_is_less_than_the_round_trip() {
    for round_trip_us in [10_000, 60_000, 150_000] {
        let latency = |epsilon_us: u64| {
            let wrong = epsilon_us.cast_signed();
            let [right, fast, slow] =
                [0, wrong, -wrong].map(|offset| latency_us(round_trip_us, epsilon_us, offset));
            assert!(
                right == fast && right == slow,
                "the error of the leader's clock makes no difference"
            );
            right
        };
        // Below the limit, the wait is not visible.
        for epsilon_us in [0, 1_000, round_trip_us / 4, round_trip_us / 2 - TICK_US] {
            assert_eq!(round_trip_us, latency(epsilon_us), "{epsilon_us}");
        }
        // From the limit on, it costs the difference, even if epsilon itself is less than the round trip.
        for epsilon_us in
            [round_trip_us / 2, round_trip_us / 4 * 3, round_trip_us - 1, round_trip_us]
        {
            assert_eq!(2 * epsilon_us + TICK_US, latency(epsilon_us), "{epsilon_us}");
        }
    }
}
