//! KRaft.

use lab::engine::Simulation;
use lab::facade::{Detail, Run, TypedSubject};
use lab::protocol::Setup;
use lab::protocols::kafka::kraft::KRaft;

use crate::support::{breaks, clean, example, holds, subject, variants_are_caught};

/// The logs of the voters at this time.
fn logs(run: &Run, until_us: u64) -> Vec<String> {
    let mut run = run.clone();
    run.script.end.at_us = until_us;
    let mut simulation: Simulation<KRaft> =
        TypedSubject::<KRaft>::new().simulation(&run, false).unwrap();
    simulation.run();
    let log = |node: &lab::protocol::Node<KRaft>| {
        let records: Vec<String> = node.disk.log.from(0).iter().map(ToString::to_string).collect();
        records.join(" ")
    };
    simulation.nodes().iter().map(log).collect()
}

/// All notes and responses of a run.
fn notes(run: &Run) -> Vec<String> {
    let outcome = subject("kraft").run(run, Detail::Trace).unwrap();
    assert_eq!(None, outcome.broken);
    outcome.trace.unwrap().events.into_iter().flat_map(|event| event.texts).collect()
}

#[test]
#[ignore = "ci: slow without optimization"]
fn no_rule_breaks_in_a_thousand_seeds() {
    clean("kraft", &Setup::default(), 1_000);
    let knobs = [("fetch_max".to_owned(), 1)].into();
    clean("kraft", &Setup { n: 5, knobs, ..Setup::default() }, 500);
    clean("kraft", &Setup { n: 1, ..Setup::default() }, 100);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    variants_are_caught(
        "kraft",
        &[
            // The rules of the mechanism prevent these. See below.
            "leader-append-only",
            "log-matching",
        ],
    );
}

/// If the rules of the mechanism do not end the run, the properties of Raft's figure 3 break in the end. The only
/// exception is the second one, which no variant breaks.
#[test]
#[ignore = "night: takes minutes"]
fn a_broken_mechanism_finally_breaks_the_properties_of_raft() {
    for (variant, rule, seeds) in [
        ("forget-vote", "election-safety", 2_000),
        ("vote-twice", "election-safety", 200),
        ("vote-twice", "log-matching", 1_000),
        ("keep-diverging", "log-matching", 2_000),
        ("count-connected", "leader-completeness", 1_000),
        ("count-old-epochs", "leader-completeness", 5_000),
        ("vote-without-log-check", "state-machine-safety", 1_000),
        ("count-connected", "acknowledged-survives", 1_000),
    ] {
        let mut setup = lab::check::setup_of(subject("kraft"), variant).unwrap();
        setup.watched.insert(rule.to_owned());
        let report = lab::check::check(subject("kraft"), &setup, seeds).unwrap();
        println!("{variant}, {rule}: {} seeds", report.seeds);
        assert!(report.found.is_some(), "{variant}, {rule}");
    }
}

#[test]
fn a_record_is_committed_one_round_trip_after_it_was_appended() {
    let run = example("kraft", "pulled");
    let outcome = holds(&run);
    let after: Vec<u64> = outcome.tally.replied.values().map(|it| it.after_us).collect();
    assert_eq!(vec![2_000], after);
    assert_eq!(vec!["leader (epoch 1) v1 (epoch 1)"; 3], logs(&run, 22_000));
}

#[test]
fn an_isolated_leader_truncates_its_log_where_it_diverges() {
    let run = example("kraft", "diverging");
    let before = logs(&run, 60_000);
    assert_eq!("leader (epoch 1) v1 (epoch 1) v2 (epoch 1) v3 (epoch 1)", before[0]);
    assert_eq!(vec!["leader (epoch 1) v1 (epoch 1) leader (epoch 2) v4 (epoch 2)"; 2], before[1..]);
    assert_eq!(vec![before[1].clone(); 3], logs(&run, 120_000));
    let notes = notes(&run);
    assert!(notes.iter().any(|note| note == "truncates its log from 4 to 2"), "{notes:?}");
}

#[test]
fn a_leader_resigns_if_no_voter_fetches() {
    let run = example("kraft", "resigns");
    let notes = notes(&run);
    let resigns = "resigns: no majority fetches any more";
    assert!(notes.iter().any(|note| note == resigns), "{notes:?}");
    let answers: Vec<&String> = notes.iter().filter(|note| note.starts_with("answers")).collect();
    assert_eq!("answers r0: NotLeaderOrFollower", answers[0]);
    assert!(answers[1].starts_with("answers r1: committed: v2 (epoch"), "{answers:?}");
}

/// Raft §5.4.2, with followers that pull.
#[test]
fn figure_8_a_record_of_an_earlier_epoch_on_a_majority_may_be_overwritten() {
    let run = example("kraft", "figure-8");
    holds(&run);
    assert_eq!(vec!["leader (epoch 1)"; 2], logs(&run, 40_000)[1..3]);
    assert!(logs(&run, 40_000)[0].starts_with("leader (epoch 1)"));
    assert_eq!(vec!["leader (epoch 2) leader (epoch 4)"; 3], logs(&run, 100_000)[1..4]);
    breaks(&run.clone().with_variant("count-old-epochs"), "commit-own-epoch");
    breaks(
        &run.with_variant("count-old-epochs").watching("leader-completeness"),
        "leader-completeness",
    );
}
