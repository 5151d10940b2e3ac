//! A search for a counterexample continues until a broken variant breaks a promise. It does not stop at the rule of the
//! mechanism that describes the mistake itself.

use lab::check::{Search, search, setup_of};
use lab::facade::{Detail, Subject};
use lab::protocol::Setup;
use lab::story::Events;
use lab::{shrink, story};

use crate::support::subject;

/// Variants for which no search has found a broken promise. Their texts mention this, and the reason if it is known.
pub(crate) const MECHANISM_ONLY: &[(&str, &str)] = &[
    ("pbft", "mixed-views"),
    ("pbft", "accept-twice"),
    ("paxos", "reuse-ballot"),
    ("multi-paxos", "reuse-ballot"),
    ("raft", "change-too-soon"),
    ("zab", "accept-old-epoch"),
    ("isr", "believe-late-answers"),
    ("isr", "expand-by-lagging-watermark"),
    ("isr", "fetches-of-any-epoch"),
    ("gossip", "minority-elects"),
];

fn found(subject: &dyn Subject, variant: &str) -> lab::check::Found {
    let setup = setup_of(subject, variant).unwrap();
    let report = search(subject, &setup, 10_000).unwrap();
    let found = report.found.unwrap();
    println!("{} {variant}: {} in {} seeds", subject.about().name, found.broken.rule, report.seeds);
    found
}

/// Searches some of the seeds that `quorate-lab shrink` uses. If a variant breaks a promise, its text is outdated.
#[test]
#[ignore = "night: takes minutes"]
fn some_variants_break_only_rules_of_the_mechanism() {
    const SEEDS: u64 = 500;
    for (name, variant) in MECHANISM_ONLY {
        let subject = subject(name);
        let mut search = Search::new(setup_of(subject, variant).unwrap(), 10_000);
        while search.beyond.as_ref().is_none_or(|beyond| beyond.seeds < SEEDS) {
            search.go_on(subject, 50).unwrap();
            assert!(!search.over, "{name} {variant}: {:?}", search.report.found);
        }
        let mut variants = subject.about().variants.iter();
        let description =
            variants.find(|known| known.name == *variant).map(|known| known.description);
        assert!(description.unwrap().contains("internal rule"), "{name} {variant}");
    }
}

/// Figure 8 of Raft: a committed entry is lost, and the run is short enough to read.
#[test]
#[ignore = "night: takes minutes"]
fn committing_an_entry_of_an_earlier_term_by_counting_loses_it() {
    for (name, variant) in [("raft", "commit-old-term"), ("kraft", "count-old-epochs")] {
        let subject = subject(name);
        let found = found(subject, variant);
        assert!(found.beyond.is_some(), "a rule of the mechanism breaks first");
        let smallest = shrink::shrink(subject, &found, 3_000).unwrap();
        assert_eq!("leader-completeness", smallest.broken.rule);
        let outcome = subject.run(&smallest.run, Detail::Trace).unwrap();
        assert_eq!(Some(&smallest.broken), outcome.broken.as_ref());
        // The list of broken rules also contains the rule of the mechanism.
        assert!(outcome.all_broken.len() > 1);
        let story = story::format_outcome(&outcome, Events::Changes);
        assert!(smallest.events < 250 && story.lines().count() < 700, "{}", smallest.events);
    }
}

#[test]
#[ignore = "night: takes minutes"]
fn a_search_without_a_broken_promise_reports_the_rule_of_the_mechanism() {
    let subject = subject("zab");
    let found = found(subject, "accept-old-epoch");
    assert!(found.fell_back());
    assert_eq!("keeps-promises", found.broken.rule);
    let watched = ["keeps-promises".to_owned()].into();
    let named = Setup { watched, ..setup_of(subject, "accept-old-epoch").unwrap() };
    assert_eq!(None, search(subject, &named, 1_000).unwrap().found.unwrap().beyond);
}
