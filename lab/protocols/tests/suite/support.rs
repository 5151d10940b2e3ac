//! Helpers for the tests of all protocols.

use std::collections::BTreeSet;

use lab::check::{self, check};
use lab::facade::{Detail, Outcome, Run, Subject};
use lab::protocol::Setup;
use lab::registry::find;

/// Returns the protocol with this name.
pub(crate) fn subject(name: &str) -> &'static dyn Subject {
    find(name).unwrap()
}

/// Returns the example with this name.
pub(crate) fn example(name: &str, example: &str) -> Run {
    let examples = subject(name).about().examples;
    (examples.iter().find(|known| known.name == example).unwrap().run)()
}

/// Checks that no rule breaks in a run.
pub(crate) fn holds(run: &Run) -> Outcome {
    let outcome = subject(&run.protocol).run(run, Detail::Outcome).unwrap();
    assert_eq!(None, outcome.broken);
    outcome
}

/// Checks that this rule ends a run.
pub(crate) fn breaks(run: &Run, rule: &str) -> Outcome {
    let outcome = subject(&run.protocol).run(run, Detail::Outcome).unwrap();
    assert_eq!(Some(rule), outcome.broken.as_ref().map(|broken| broken.rule.as_str()));
    outcome
}

/// Checks that the correct protocol breaks no rule in this many seeds.
pub(crate) fn clean(name: &str, setup: &Setup, seeds: u64) {
    let report = check(subject(name), setup, seeds).unwrap();
    if let Some(found) = report.found {
        panic!("{name}, seed {}: {}", found.run.setup.seed, found.broken);
    }
    assert_eq!(seeds, report.seeds);
    println!("{name}: {seeds} seeds, {} events", report.events);
}

/// Checks that each variant breaks a rule within its number of seeds, and that the same run breaks no rule without the
/// variant. Together, the variants must break all rules except those in `unbroken`.
pub(crate) fn variants_are_caught(name: &str, unbroken: &[&str]) {
    let subject = subject(name);
    let mut caught: BTreeSet<String> = BTreeSet::new();
    let mut undetected = Vec::new();
    for variant in subject.about().variants {
        let setup = check::setup_of(subject, variant.name).unwrap();
        let report = check(subject, &setup, variant.seeds_max).unwrap();
        let Some(found) = report.found else {
            undetected.push(variant.name);
            continue;
        };
        println!("{name} {}: {} seeds, {}", variant.name, report.seeds, found.broken);
        // `broken` names only the worst rule of an event, so collect all of them.
        let outcome = subject.run(&found.run, Detail::Outcome).unwrap();
        caught.extend(outcome.all_broken.into_iter().map(|first| first.broken.rule));
        // Only the variant may cause this, not the faults of the run.
        let mut correct = found.run.clone();
        correct.setup.variants.clear();
        holds(&correct);
    }
    assert_eq!(Vec::<&str>::new(), undetected, "{name}: variants that break no rule");
    let known = subject.about().rules.iter().map(|rule| rule.name);
    let rest: Vec<&str> = known.filter(|rule| !caught.contains(*rule)).collect();
    assert_eq!(unbroken, rest, "{name}: rules that no variant breaks");
}
