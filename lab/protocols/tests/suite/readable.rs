//! For every broken variant, a search finds a run that breaks a promise, if there is one. After shrinking, this run is
//! short enough to be read as a story.

#![expect(clippy::disallowed_methods, reason = "a test measures real time")]

use std::time::Instant;

use lab::check::{check, search, setup_of};
use lab::facade::Detail;
use lab::protocol::RuleKind;
use lab::shrink;
use lab::story::{self, Events};

use crate::promises::MECHANISM_ONLY;
use crate::support::subject;

/// The maximum number of events in a story. Idle events do not count.
const EVENTS_MAX: usize = 500;

fn can_be_read(name: &str) {
    let subject = subject(name);
    let mut too_long = Vec::new();
    for variant in subject.about().variants {
        let begun = Instant::now();
        let setup = setup_of(subject, variant.name).unwrap();
        // For these variants, a longer search has not found a broken promise, so it is not repeated here.
        let ends_at_mechanism = MECHANISM_ONLY.contains(&(name, variant.name));
        let found = if ends_at_mechanism { check } else { search };
        let found = found(subject, &setup, 10_000).unwrap().found.unwrap();
        let kind = subject.about().kind_of(&found.broken.rule);
        let follows = if ends_at_mechanism { RuleKind::Mechanism } else { RuleKind::Promise };
        assert_eq!(Some(follows), kind, "{name} {}: {}", variant.name, found.broken);
        let smallest = shrink::shrink(subject, &found, 3_000).unwrap();
        let outcome = subject.run(&smallest.run, Detail::Trace).unwrap();
        assert_eq!(Some(&smallest.broken), outcome.broken.as_ref());
        let trace = outcome.trace.unwrap();
        let events = trace.events.iter().filter(|event| !event.idle).count();
        let story = story::format_trace(&trace, &[], Events::Changes);
        println!(
            "| {name} | {} | {} | {} | {} | {} | {events} | {} | {:.1} s |",
            variant.name,
            smallest.broken.rule,
            found.events,
            smallest.events,
            smallest.run.script.acts.len(),
            story.lines().count(),
            begun.elapsed().as_secs_f64()
        );
        if events > EVENTS_MAX {
            too_long.push((variant.name, events));
        }
    }
    assert!(too_long.is_empty(), "{name}: {too_long:?}");
}

macro_rules! can_be_read {
    ($($test:ident: $name:literal,)*) => {
        $(
            #[test]
            #[ignore = "night: takes minutes"]
            fn $test() {
                can_be_read($name);
            }
        )*

        #[test]
        fn all_protocols_are_covered() {
            let all: Vec<&str> = lab::registry::PROTOCOLS.iter().map(|one| one.about().name).collect();
            assert_eq!(all, [$($name),*]);
        }
    };
}

can_be_read! {
    generals_oral: "generals-oral",
    generals_signed: "generals-signed",
    pbft: "pbft",
    paxos: "paxos",
    multi_paxos: "multi-paxos",
    raft: "raft",
    multi_raft: "multi-raft",
    zab: "zab",
    isr: "isr",
    kraft: "kraft",
    ben_or: "ben-or",
    wait_for_all: "wait-for-all",
    gossip: "gossip",
    lock: "lock",
    commit_wait: "commit-wait",
    bank: "bank",
}
