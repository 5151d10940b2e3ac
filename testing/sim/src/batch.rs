//! Runs many seeds on several threads. The seeds are independent, so their order does not matter.

#![expect(clippy::disallowed_methods, reason = "many seeds run in parallel, for a given time")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::{Detail, Plan, Tally, Violation, run};

/// The interval of progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The seeds to run.
#[derive(Clone, Copy, Debug)]
pub struct Batch {
    /// The first seed.
    pub first: u64,
    /// The number of seeds.
    pub seeds: u64,
    /// The number of threads.
    pub jobs: usize,
    /// Whether to continue after a violation.
    pub keep_going: bool,
    /// Draws the plan of a seed.
    pub draw: fn(u64) -> Plan,
    /// One in this many plans has backups.
    pub backups_one_in: u64,
    /// See [`Plan::add_commit_wait`].
    pub always_commit_wait: bool,
    /// Whether each plan has [`Plan::add_rolling_upgrade`].
    pub always_upgrade: bool,
}

/// The results of many seeds.
#[derive(Debug, Default)]
pub struct Results {
    /// The number of seeds that were run.
    pub seeds: u64,
    /// Violations by seed.
    pub violations: BTreeMap<u64, Violation>,
    /// How often each kind of event has occurred.
    pub tally: Tally,
    /// The total simulated time in hours.
    pub simulated_hours: f64,
    /// The duration of the run.
    pub took: Duration,
}

/// Runs many seeds. Calls `report` with the results so far, after each violation and at regular intervals.
///
/// # Panics
/// Panics if a thread panics, which is a bug of the simulator. Panics of the simulated code are reported as violations.
pub fn run_batch(batch: Batch, mut report: impl FnMut(&Results)) -> Results {
    let began = Instant::now();
    let mut reported = began;
    let mut results = Results::default();
    let (next, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let (done, outcomes) = mpsc::channel();
    std::thread::scope(|scope| {
        for _ in 0..batch.jobs.max(1) {
            let (done, next, stop) = (done.clone(), &next, &stop);
            scope.spawn(move || {
                loop {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    if at >= batch.seeds || stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let seed = batch.first.wrapping_add(at);
                    let mut plan = (batch.draw)(seed);
                    plan.add_backups(batch.backups_one_in);
                    plan.add_commit_wait(batch.always_commit_wait);
                    if batch.always_upgrade {
                        plan.add_rolling_upgrade();
                    }
                    if done.send((seed, run(&plan, Detail::Nothing))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(done);
        for (seed, outcome) in outcomes {
            results.seeds += 1;
            let mut is_violated = false;
            results.tally.merge(&outcome.tally);
            #[expect(clippy::cast_precision_loss, reason = "precise enough for a report")]
            let hours = outcome.simulated_us as f64 / 3.6e9;
            results.simulated_hours += hours;
            if let Some(violation) = outcome.violation {
                results.violations.insert(seed, violation);
                is_violated = true;
                stop.store(!batch.keep_going, Ordering::Relaxed);
            }
            results.took = began.elapsed();
            if is_violated || reported.elapsed() >= REPORT_INTERVAL {
                reported = Instant::now();
                report(&results);
            }
        }
    });
    results.took = began.elapsed();
    results
}
