//! The lock service.

use lab::engine::Simulation;
use lab::facade::{Run, TypedSubject};
use lab::protocol::Setup;
use lab::protocols::lock::{FILE_SERVER, File, Lock};

use crate::support::{breaks, clean, example, holds, subject, variants_are_caught};

/// The contents of the file at the end, whatever rules end the run.
fn file(run: &Run) -> File {
    let mut simulation: Simulation<Lock> =
        TypedSubject::<Lock>::new().simulation(run, false).unwrap();
    simulation.run();
    simulation.nodes()[FILE_SERVER.0].disk.file
}

#[test]
fn no_rule_breaks_in_a_thousand_seeds() {
    clean("lock", &Setup::default(), 1_000);
}

#[test]
fn every_variant_is_caught() {
    variants_are_caught("lock", &["no-lost-update", "told-is-done", "ends-when-calm"]);
}

#[test]
fn a_paused_holder_is_refused_and_starts_again() {
    let run = example("lock", "paused-holder");
    let outcome = holds(&run);
    assert_eq!(1, outcome.tally.of_kind("Refused"));
    assert_eq!(File { version: 2, sum: 11 }, file(&run));
}

#[test]
fn without_fencing_a_stale_write_is_accepted_and_an_update_is_lost() {
    let run = example("lock", "paused-holder").with_variant("no-fencing");
    breaks(&run.clone().watching("stale-is-refused"), "stale-is-refused");
    breaks(&run, "no-lost-update");
    assert_eq!(1, file(&run).sum, "n3 got the response that its 10 are in the file");
}

#[test]
fn a_delayed_message_has_the_same_effect_as_a_pause() {
    let run = example("lock", "late-write");
    let outcome = holds(&run);
    assert!(outcome.tally.of_kind("Refused") >= 1, "{:?}", outcome.tally);
    assert_eq!(11, file(&run).sum);
    breaks(&run.with_variant("no-fencing").watching("no-lost-update"), "no-lost-update");
}

/// Without the rules of the mechanism, an update is lost in the end, or was never executed.
#[test]
fn a_broken_mechanism_finally_loses_an_update() {
    for (variant, rule) in [
        ("no-fencing", "no-lost-update"),
        ("reads-not-fenced", "no-lost-update"),
        ("tokens-forgotten", "told-is-done"),
        ("same-token-again", "told-is-done"),
    ] {
        let subject = subject("lock");
        let mut setup = lab::check::setup_of(subject, variant).unwrap();
        setup.watched.insert(rule.to_owned());
        let report = lab::check::check(subject, &setup, 20_000).unwrap();
        println!("{variant}: {} seeds until {rule} breaks", report.seeds);
        assert!(report.found.is_some(), "{variant}");
    }
}
