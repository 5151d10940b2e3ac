//! The sentences with which rules describe how they broke, and their place in the story.

use std::collections::BTreeMap;

use lab::check::{check, search, setup_of};
use lab::facade::{Detail, Outcome, Subject};
use lab::protocol::{RuleKind, Setup};
use lab::registry::PROTOCOLS;
use lab::story::{self, Events};

use crate::support::subject;

/// Runs a seed of a broken variant. Only the last rule ends the run, so that it continues past all other broken rules.
fn broken(subject: &dyn Subject, variant: &str, seed: u64, detail: Detail) -> Outcome {
    let last = subject.about().rules.last().unwrap().name;
    let setup = setup_of(subject, variant).unwrap();
    let setup = Setup { seed, watched: [last.to_owned()].into(), ..setup };
    subject.run(&subject.generate(&setup).unwrap(), detail).unwrap()
}

/// Words for a process. A sentence must use its name instead, for example `n0`.
const FORBIDDEN: &[&str] = &[
    "replica",
    "replicas",
    "server",
    "servers",
    "node",
    "nodes",
    "process",
    "processes",
    "voter",
    "voters",
    "broker",
    "brokers",
    "member",
    "members",
    "leader",
    "leaders",
];

/// Every process has one name, the same everywhere. The first one is `n0`.
#[test]
#[ignore = "ci: slow without optimization"]
fn rules_use_the_names_of_processes() {
    let mut sentences = 0;
    for &subject in PROTOCOLS {
        let (name, most) = (subject.about().name, subject.about().nodes.max);
        for variant in subject.about().variants {
            for seed in 0..20 {
                for first in broken(subject, variant.name, seed, Detail::Outcome).all_broken {
                    sentences += 1;
                    let what = &first.broken.what;
                    let words: Vec<&str> = what
                        .split(|letter: char| !letter.is_ascii_alphanumeric())
                        .filter(|word| !word.is_empty())
                        .collect();
                    let is_number = |word: &str| word.bytes().all(|byte| byte.is_ascii_digit());
                    let by_number = words
                        .windows(2)
                        .find(|two| FORBIDDEN.contains(&two[0]) && is_number(two[1]));
                    assert_eq!(None, by_number, "{name} {}: {what}", variant.name);
                    assert!(!what.contains("voters="), "{name} {}: {what}", variant.name);
                    // Clients and services are numbered after the processes of the protocol.
                    let place = |word: &&str| word.strip_prefix('n')?.parse::<usize>().ok();
                    let beyond = words.iter().filter_map(place).find(|&place| place > most + 3);
                    assert_eq!(None, beyond, "{name} {}: {what}", variant.name);
                }
            }
        }
    }
    assert!(sentences > 1_000, "{sentences}");
}

/// The sentence of a rule, if the rule broke in this run.
fn sentence(outcome: &Outcome, rule: &str) -> Option<String> {
    let first = outcome.all_broken.iter().find(|first| first.broken.rule == rule);
    first.map(|first| first.broken.what.clone())
}

/// Raft numbers its replicas from 1. The sentence must translate these numbers to the names of the processes.
#[test]
#[ignore = "ci: slow without optimization"]
fn a_vote_names_processes_instead_of_replica_numbers() {
    let raft = subject("raft");
    let says = (0..500)
        .find_map(|seed| sentence(&broken(raft, "forget-vote", seed, Detail::Outcome), "one-vote"));
    let says = says.unwrap();
    let (voter, rest) = says.split_once(" votes for ").unwrap();
    let (second, rest) = rest.split_once(" in term ").unwrap();
    let (_, first) = rest.split_once(", in which it has voted for ").unwrap();
    assert!(second != first && ["n0", "n1", "n2"].contains(&voter), "{says}");
    assert!([first, second].iter().all(|who| ["n0", "n1", "n2"].contains(who)), "{says}");
}

#[test]
#[ignore = "ci: slow without optimization"]
fn log_matching_describes_both_entries_and_the_logs_that_have_them() {
    for (name, variants, at) in [
        ("raft", ["count-refusals", "lead-into-next-term"], "entry "),
        ("kraft", ["vote-twice", "lead-into-next-epoch"], " at offset "),
    ] {
        for variant in variants {
            let says = (0..1_000).find_map(|seed| {
                let outcome = broken(subject(name), variant, seed, Detail::Outcome);
                sentence(&outcome, "log-matching")
            });
            let says = says.unwrap_or_else(|| panic!("{name} {variant}"));
            println!("{name} {variant}: {says}");
            assert!(says.contains(at), "{says}");
            assert!(says.contains(" of term ") || says.contains(" of epoch "), "{says}");
            let (one, other) = says.split_once(", and ").unwrap();
            let held = |half: &str| half.contains(" on ") || half.contains(" in the log of ");
            assert!(held(one) && (held(other) || other.contains("no longer")), "{says}");
            assert!(one.contains(" n") && says.contains('v') || says.contains("empty"), "{says}");
        }
    }
}

#[test]
fn gossip_describes_a_lost_write_with_its_acknowledgement() {
    let setup = setup_of(subject("gossip"), "answers-without-storing").unwrap();
    let found = check(subject("gossip"), &setup, 500).unwrap().found.unwrap();
    assert_eq!("lost-only-in-failover", found.broken.rule);
    for part in
        ["at ", " ms n", " acknowledged the write of key ", "request r", " does not have key "]
    {
        assert!(found.broken.what.contains(part), "{}", found.broken.what);
    }
}

/// If a run loses committed data, the search must report this loss, not the missing leader in the end.
#[test]
#[ignore = "ci: slow without optimization"]
fn a_broken_safety_rule_is_reported_before_a_broken_liveness_rule() {
    for (name, variant) in [
        ("raft", "count-refusals"),
        ("raft", "lead-into-next-term"),
        ("zab", "same-epoch"),
        ("kraft", "keep-diverging"),
        ("ben-or", "decide-on-one"),
    ] {
        let subject = subject(name);
        let setup = setup_of(subject, variant).unwrap();
        let found = search(subject, &setup, 10_000).unwrap().found.unwrap();
        assert!(
            subject.about().is_safety(&found.broken.rule),
            "{name} {variant}: {}",
            found.broken
        );
    }
    // If no safety rule breaks, the search reports the broken liveness rule.
    let pbft = subject("pbft");
    let setup = setup_of(pbft, "no-view-change").unwrap();
    let found = search(pbft, &setup, 10_000).unwrap().found.unwrap();
    assert_eq!("answered", found.broken.rule);
    assert!(pbft.about().is_eventual("answered"));
}

/// The rule of the mechanism usually breaks first. If it breaks in the same event as a promise, the promise is
/// reported.
#[test]
fn a_broken_promise_is_reported_before_a_mechanism_rule_of_the_same_event() {
    let multi = subject("multi-paxos");
    let setup = setup_of(multi, "apply-out-of-order").unwrap();
    let found = check(multi, &setup, 100).unwrap().found.unwrap();
    let outcome = multi.run(&found.run, Detail::Outcome).unwrap();
    let broken: BTreeMap<&str, (u64, Option<RuleKind>)> = outcome
        .all_broken
        .iter()
        .map(|first| (first.broken.rule.as_str(), (first.event, first.kind)))
        .collect();
    assert_eq!("same-prefix", found.broken.rule);
    let (mechanism, promise) = (broken["in-order"], broken["same-prefix"]);
    assert_eq!(mechanism.0, promise.0, "both break in one event");
    assert_eq!((Some(RuleKind::Mechanism), Some(RuleKind::Promise)), (mechanism.1, promise.1));
}

/// The story lists every broken rule below the event in which it first broke.
#[test]
#[ignore = "ci: slow without optimization"]
fn a_story_lists_broken_rules_below_their_events() {
    let mut checked = 0;
    for (name, variant) in [
        ("raft", "count-refusals"),
        ("paxos", "shared-ballots"),
        ("pbft", "small-quorum"),
        ("isr", "unclean-election"),
        ("zab", "skip-synchronization"),
    ] {
        for seed in 0..10 {
            let outcome = broken(subject(name), variant, seed, Detail::Trace);
            let story = story::format_outcome(&outcome, Events::Changes)
                .replace("\n    ", "\n")
                .replace('\n', " ");
            let story: Vec<&str> = story.split_whitespace().collect();
            let story = story.join(" ");
            let events = &outcome.trace.as_ref().unwrap().events;
            let mut from = 0;
            for first in &outcome.all_broken {
                let place = usize::try_from(first.event).unwrap();
                let kind = match first.kind {
                    Some(RuleKind::Mechanism) => " (internal rule)",
                    _ => "",
                };
                let line = format!("BREAKS {}{kind}: {}", first.broken.rule, first.broken.what);
                let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
                let at = story[from..].find(&line);
                let at = from + at.unwrap_or_else(|| panic!("{name} {seed}: {line}"));
                let before = &story[..at];
                let Some(event) = events.get(place) else { continue };
                let time = format!("{}.{:03} ms", event.at_us / 1000, event.at_us % 1000);
                let last = before.rfind(&time).unwrap_or_else(|| panic!("{name}: {line}"));
                // No later event comes before the line.
                let later = events[place + 1..].iter().find(|later| later.at_us > event.at_us);
                if let Some(later) = later {
                    let later = format!(" {}.{:03} ms ", later.at_us / 1000, later.at_us % 1000);
                    assert!(!before[last..].contains(&later), "{name} {seed}: {line}");
                }
                assert!(!event.idle, "a rule broke, so the event is not idle");
                from = at;
                checked += 1;
            }
        }
    }
    assert!(checked > 20, "{checked}");
}
