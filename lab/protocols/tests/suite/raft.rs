//! Raft: the crate of the store, and the broken variants of the same sources.

use lab::facade::{Detail, Run};
use lab::protocol::Setup;

use crate::support::{breaks, clean, example, subject, variants_are_caught};

#[test]
#[ignore = "ci: slow without optimization"]
fn no_rule_breaks_in_a_thousand_seeds() {
    clean("raft", &Setup::default(), 1_000);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn no_rule_breaks_if_leaders_change_often() {
    for variant in ["commit-old-term", "change-too-soon"] {
        let setup = lab::check::setup_of(subject("raft"), variant).unwrap();
        clean("raft", &Setup { variants: [].into(), ..setup }, 150);
    }
}

/// Servers that are added and removed all the time install snapshots, which replace their logs.
#[test]
#[ignore = "ci: slow without optimization"]
fn installing_snapshots_breaks_no_rule() {
    let knobs = [("initial_members".to_owned(), 1), ("changes".to_owned(), 80)].into();
    clean("raft", &Setup { n: 5, knobs, ..Setup::default() }, 200);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    variants_are_caught(
        "raft",
        &[
            // The rules of the mechanism prevent these.
            "leader-append-only",
            "log-matching",
            "state-machine-safety",
            "one-vote",
            "commit-is-final",
            "no-evidence",
            "ends-when-calm",
        ],
    );
}

/// If the rules of the mechanism do not end the run, each property of figure 3 breaks in the end.
#[test]
#[ignore = "ci: slow without optimization"]
fn a_broken_mechanism_finally_breaks_the_five_properties() {
    for (variant, rule, seeds) in [
        ("forget-vote", "one-vote", 200),
        ("count-refusals", "election-safety", 200),
        ("count-refusals", "log-matching", 200),
        ("count-refusals", "no-evidence", 200),
        ("commit-without-quorum", "leader-completeness", 500),
        ("commit-without-quorum", "state-machine-safety", 500),
        ("commit-without-quorum", "commit-is-final", 500),
    ] {
        let subject = subject("raft");
        let mut setup = lab::check::setup_of(subject, variant).unwrap();
        setup.watched.insert(rule.to_owned());
        let report = lab::check::check(subject, &setup, seeds).unwrap();
        println!("{variant}, {rule}: {} seeds", report.seeds);
        assert!(report.found.is_some(), "{variant}, {rule}");
    }
}

/// Raft §5.4.2.
#[test]
fn figure_8_an_entry_of_an_earlier_term_on_a_majority_may_be_overwritten() {
    let run = example("raft", "figure-8");
    let outcome = subject("raft").run(&run, Detail::Trace).unwrap();
    assert_eq!(None, outcome.broken);
    // Before its second crash, n0 had replicated 2@2 to n1 and n2.
    let trace = outcome.trace.unwrap();
    let at = trace.events.iter().position(|event| event.at_us == 40_000).unwrap();
    let log = |place: usize, up_to: usize| {
        let mut frames =
            trace.events[..up_to].iter().filter_map(|event| event.now.clone().zip(event.node));
        let (frame, _) = frames.rfind(|(_, node)| node.0 == place).unwrap();
        frame.view.log.iter().map(|cell| cell.text.clone()).collect::<Vec<_>>()
    };
    for place in 0..3 {
        assert_eq!("empty (term 2)", log(place, at)[0], "n{place}");
    }
    for place in 1..4 {
        assert_eq!("empty (term 3)", log(place, trace.events.len())[0], "n{place}");
    }
    // The example continues until a promise breaks. If all rules end the run, the rule of the mechanism breaks first.
    let broken = run.with_variant("commit-old-term");
    breaks(&broken, "leader-completeness");
    let mut whole = broken;
    whole.setup.watched.clear();
    breaks(&whole, "commit-own-term");
}

/// The last view of each process.
fn last_views(run: &Run) -> Vec<lab::view::View> {
    let outcome = subject("raft").run(run, Detail::Trace).unwrap();
    assert_eq!(None, outcome.broken);
    let trace = outcome.trace.unwrap();
    let mut nodes: Vec<_> = trace.keyframes[0].nodes.clone();
    for event in trace.events {
        if let Some((frame, node)) = event.now.zip(event.node) {
            nodes[node.0] = frame;
        }
    }
    nodes.into_iter().map(|frame| frame.view).collect()
}

#[test]
fn a_crashed_leader_is_replaced_and_becomes_a_follower_after_its_restart() {
    let views = last_views(&example("raft", "election"));
    assert_eq!(1, views.iter().filter(|view| view.role == "leader").count());
    assert_eq!("follower", views[0].role);
    let committed =
        |view: &lab::view::View| view.log.iter().any(|cell| cell.text.starts_with("v1"));
    assert!(views.iter().all(committed), "{views:#?}");
    assert!(views.iter().all(|view| view.term == views[0].term), "one term");
}

#[test]
fn an_isolated_follower_receives_the_missed_entries_later() {
    let outcome = subject("raft").run(&example("raft", "replication"), Detail::Outcome).unwrap();
    assert_eq!(4, outcome.tally.replied.len(), "a majority was enough");
    let views = last_views(&example("raft", "replication"));
    assert!(views.iter().all(|view| view.log.len() == views[0].log.len() && view.log.len() >= 5));
}

/// D. Ongaro, *bug in single-server membership changes*, raft-dev, 2015.
#[test]
fn a_new_leader_changes_the_membership_only_after_an_entry_of_its_own_term() {
    let run = example("raft", "change-too-soon");
    let ours = subject("raft").run(&run, Detail::Trace).unwrap();
    assert_eq!(None, ours.broken);
    let texts = ours.trace.unwrap().events.into_iter().flat_map(|event| event.texts);
    let refused = "answers r1: refused: another membership change is pending";
    assert_eq!(1, texts.filter(|text| text == refused).count());
    breaks(&run.clone().with_variant("change-too-soon"), "one-change");
    breaks(
        &run.with_variant("change-too-soon").watching("leader-completeness"),
        "leader-completeness",
    );
}
