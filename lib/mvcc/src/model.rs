//! The main test of this crate: a simulation that compares a state with a simple model.
//!
//! The model ([`oracle`]) keeps every log entry and answers each read by searching all of them. The [`simulation`]
//! applies commits, meta keys and compactions to a real state. It runs jobs late or interrupts them, restarts the state
//! after crashes, replays the log, and holds views meanwhile. It compares every read with the model. The limits are so
//! small that all rows are split, flushes need several writes, and most keys are neighbours.

mod load;
mod oracle;
mod simulation;

use broken::Search;

use simulation::{Coverage, Simulation};

/// The number of seeds, unless the variable `QUORATE_SEEDS` is set, and the number of steps for each seed.
const SEEDS: u64 = 300;
const STEPS: usize = 120;

fn run(seed: u64) -> Coverage {
    let mut simulation = Simulation::new(seed);
    for _ in 0..STEPS {
        simulation.step();
    }
    simulation.check_everything();
    simulation.coverage
}

#[test]
#[ignore = "ci: slow without optimization"]
fn random_histories_match_the_model() {
    let mut coverage = Coverage::default();
    let seeds = std::env::var("QUORATE_SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        coverage.add(&run(seed));
    }
    coverage.assert_complete();
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    let mut search = Search::new("mvcc");
    for (name, mistake) in [
        ("StoresAppliedIndexBeforeData", Some(12)),
        ("OpensPartialSnapshot", Some(19)),
        ("CollectsReadableVersion", None),
        ("DeletesLaterVersions", None),
        ("ExportsNoProtectedHistory", None),
    ] {
        search.variant(name, mistake, 0..SEEDS, |seed| {
            run(seed);
            Ok(())
        });
    }
    search.end();
}
