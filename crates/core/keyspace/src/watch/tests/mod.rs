//! Tests of the hub: a simulation whose clients know the complete history, and single cases.

mod cases;
mod client;
mod simulation;
mod split;
mod split_cases;

use broken::Search;

use simulation::{Coverage, Simulation};

/// The number of steps of one run. This is enough for several streams to fill up, fall behind and recover.
const STEPS: usize = 400;

#[test]
#[ignore = "ci: slow without optimization"]
fn clients_receive_the_complete_history() {
    let mut coverage = Coverage::default();
    for seed in 0..300 {
        coverage.add(&Simulation::new(seed).run(STEPS));
    }
    // An event that never occurred was not tested.
    coverage.check(&["fell behind", "jump"]);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn clients_of_a_split_keyspace_receive_the_complete_history() {
    let mut coverage = Coverage::default();
    for seed in 0..300 {
        coverage.add(&Simulation::split(seed).run(STEPS));
    }
    coverage.check(&["parked", "page within a revision"]);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    let mut search = Search::new("watch");
    for name in ["SyncsWatcherBeforeLastCommit", "SendsNewestRevisionDuringCatchUp"] {
        search.variant(name, Some(18), 0..10, |seed| {
            Simulation::new(seed).run(STEPS);
            Ok(())
        });
    }
    for name in [
        "OrdersEventsByRangeOnly",
        "TakesChangedRangeForIdle",
        "SkipsEventsOfSilentRange",
        "TrustsQueriesFromBeforeWatch",
        "ReportsSequencerRevisionAsProgress",
    ] {
        search.variant(name, None, 0..100, |seed| {
            Simulation::split(seed).run(STEPS);
            Ok(())
        });
    }
    search.variant("OutrunsWatchersThatCatchUp", None, 0..1, |_| {
        split_cases::request_progress_during_catch_up();
        Ok(())
    });
    search.end();
}

#[test]
fn the_same_seed_gives_the_same_messages() {
    for seed in 0..5 {
        assert_eq!(Simulation::new(seed).run(STEPS).trace, Simulation::new(seed).run(STEPS).trace);
    }
}
