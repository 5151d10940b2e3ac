//! A correct protocol keeps its rules with all legal settings, also with the most extreme ones.

#![expect(clippy::disallowed_methods, reason = "a test searches on several threads")]

use std::collections::{BTreeMap, BTreeSet};

use lab::check::check;
use lab::facade::{RunError, Subject};
use lab::protocol::{Knob, Setup};
use lab::registry::PROTOCOLS;

use crate::support::{clean, subject};

/// All setups with one or two settings at their minimum or maximum, for the minimum, the default and the maximum number
/// of processes. A setting that is too low for the others is raised to its minimum.
fn extremes(subject: &dyn Subject) -> Vec<Setup> {
    let about = subject.about();
    let ends = |knob: &Knob| [knob.min, knob.max].map(|value| (knob.name.to_owned(), value));
    let values: Vec<(String, u64)> = about.knobs.iter().flat_map(ends).collect();
    let mut knobs: BTreeSet<BTreeMap<String, u64>> = [BTreeMap::new()].into();
    for one in &values {
        knobs.extend(values.iter().map(|other| [one.clone(), other.clone()].into()));
    }
    let sizes = BTreeSet::from([about.nodes.min, about.nodes.default, about.nodes.max]);
    let setup =
        |n| knobs.iter().map(move |knobs| Setup { n, knobs: knobs.clone(), ..Setup::default() });
    let setups = sizes.into_iter().flat_map(setup).map(|mut setup| {
        while let Err(RunError::TooLow { knob, min, .. }) = subject.setup(&setup) {
            setup.knobs.insert(knob.to_owned(), min);
        }
        subject.setup(&setup).unwrap()
    });
    setups.filter(|setup| is_solvable(about.name, setup)).collect()
}

/// Whether the Byzantine generals can agree at all. The lab also runs cases in which they cannot.
fn is_solvable(protocol: &str, setup: &Setup) -> bool {
    let generals = protocol.starts_with("generals");
    let enough = || protocol == "generals-signed" || setup.n as u64 > 3 * setup.knob("m");
    !generals || setup.knob("traitors") <= setup.knob("m") && enough()
}

/// Checks one protocol, and returns the violations.
fn broken_extremes(subject: &dyn Subject, seeds: u64) -> Vec<String> {
    let name = subject.about().name;
    let (mut setups, mut events, mut broken) = (0, 0, Vec::new());
    for setup in extremes(subject) {
        let report = check(subject, &setup, seeds).unwrap();
        setups += 1;
        events += report.events;
        if let Some(found) = report.found {
            let (n, knobs, seed) = (setup.n, &setup.knobs, found.run.setup.seed);
            broken.push(format!("{name}, n={n}, {knobs:?}, seed {seed}: {}", found.broken));
        }
    }
    println!("{name}: {setups} setups, {events} events, broken: {broken:#?}");
    broken
}

fn check_extremes(seeds: u64) {
    let broken: Vec<String> = std::thread::scope(|scope| {
        let check = |subject| scope.spawn(move || broken_extremes(subject, seeds));
        let threads: Vec<_> = PROTOCOLS.iter().map(|&subject| check(subject)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

#[test]
#[ignore = "ci: slow without optimization"]
fn extreme_settings_break_no_rule() {
    check_extremes(1);
}

#[test]
#[ignore = "night: takes minutes"]
fn extreme_settings_break_no_rule_in_many_seeds() {
    check_extremes(10);
}

/// With these settings, the protocols need more time to recover than with their defaults.
#[test]
#[ignore = "ci: slow without optimization"]
fn slow_protocols_have_enough_time_to_recover() {
    for (name, n, knob, value) in [
        ("pbft", 7, "checkpoint", 1),
        ("pbft", 4, "timeout_ms", 60_000),
        ("lock", 9, "lease_ms", 10_000),
        ("commit-wait", 4, "epsilon_us", 1_000_000),
    ] {
        let knobs = [(knob.to_owned(), value)].into();
        clean(name, &Setup { n, knobs, ..Setup::default() }, 50);
    }
}

#[test]
fn a_timeout_below_the_time_between_two_pings_is_refused() {
    let knobs = [("ping_ms".to_owned(), 200), ("timeout_ms".to_owned(), 100)].into();
    let error = subject("zab").setup(&Setup { knobs, ..Setup::default() }).unwrap_err();
    assert!(
        error.to_string().starts_with("timeout_ms is 100, but it must be at least 400"),
        "{error}"
    );
}
