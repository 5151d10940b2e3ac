//! Checks that all responses and watch events are consistent with a single store.
//!
//! The crate `history` implements the checks, and shares no code with the simulated members. There are two. The first
//! replays the history in the order of revisions and checks every rule of etcd's contract. The second searches for a
//! linearization of each key's operations, without using any revisions. The search is limited. If it reaches the limit,
//! the result is a violation, not a success.
//!
//! # Caveats
//!
//! - If a machine was suspended, its monotonic clock jumps forward and leases expire early, as they must. Simulations
//!   with such jumps do not check when leases expire.
//! - Responses to membership requests, and the remaining time to live of leases, are not checked.

pub(crate) mod record;

use history::linear::{Bounds, keys};
use history::model::TxnEvents;
use history::record::History;
use history::replay;

use crate::check::Finding;
use crate::plan::{self, Event, Plan};
use crate::tally::Tally;

/// Limits for the search of one key. One seed in some thousands needs more than two million steps.
const SEARCH: Bounds = Bounds { steps_max: 50_000_000, memory_bytes_max: 512 << 20 };
/// The maximum number of possible final states after a window of one key's history.
const CONFIGURATIONS_MAX: usize = 4_096;
/// Keys with more operations of unknown outcome are not searched. The tally counts them.
const UNKNOWN_MAX: usize = 8;

/// Checks the history of a simulation.
pub(crate) fn check(history: &History, plan: &Plan, tally: &mut Tally) -> Result<(), Finding> {
    let settings = replay::Settings {
        txn_events: TxnEvents::Outcome,
        lease_drift_ppm: lease_drift_ppm(plan),
        ..replay::Settings::default()
    };
    let report = replay::check(history, &settings);
    if let Some(first) = report.violations.first() {
        return Err((first.rule.words(), report.to_string()));
    }
    let seen = report.seen;
    tally.add("judged: response", seen.answers);
    tally.add("judged: write acknowledged", seen.writes_acknowledged);
    tally.add("judged: unknown outcome, applied", seen.unknown_applied);
    tally.add("judged: unknown outcome, not applied", seen.unknown_unseen);
    tally.add("judged: lease expired", seen.lease_ends);
    tally.add("judged: watch event", seen.watch_events);
    tally.add("judged: watch resumed", seen.watch_resumed);
    tally.add("judged: watch progress", seen.watch_progress);
    let settings = keys::Settings {
        bounds: SEARCH,
        configurations_max: CONFIGURATIONS_MAX,
        unknown_max: UNKNOWN_MAX,
    };
    match keys::check(&history.operations, &settings) {
        Ok(passed) => {
            tally.add("judged: key searched", passed.keys as u64);
            tally.add("judged: window of a key", passed.windows as u64);
            tally.add("not searched: too many unknown outcomes", passed.wide as u64);
            tally.add("not searched: key with leases", passed.skipped as u64);
            Ok(())
        }
        Err(fault @ keys::Fault::NotLinearizable { .. }) => {
            Err(("keys are linearizable", fault.to_string()))
        }
        Err(fault @ keys::Fault::Unknown { .. }) => {
            Err(("the linearizability search completes", fault.to_string()))
        }
    }
}

/// The maximum time by which leases may expire early, in parts per million. There is no limit if machines were
/// suspended.
fn lease_drift_ppm(plan: &Plan) -> u32 {
    let jumps = |event: &plan::Planned| match event.event {
        Event::Fault(plan::Fault::ClockJump { monotonic_us, .. }) => monotonic_us > 0,
        _ => false,
    };
    if plan.events.iter().any(jumps) {
        return 1_000_000;
    }
    u32::try_from(plan.profile.drift_ppm).unwrap_or(1_000_000)
}
