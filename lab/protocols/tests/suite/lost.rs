//! Lost writes: acknowledged, but missing on the disks. This check does not depend on the rules.

use lab::check::setup_of;
use lab::compare::compare;
use lab::facade::Detail;
use lab::protocol::Setup;
use lab::registry;

use crate::support::subject;

/// These protocols send no responses to clients.
const WITHOUT_RESPONSES: &[&str] = &["generals-oral", "generals-signed", "wait-for-all"];
/// This protocol may lose writes, according to its documentation.
const MAY_LOSE: &str = "gossip";

#[test]
#[ignore = "night: takes minutes"]
fn correct_protocols_lose_no_acknowledged_write() {
    const SEEDS: u64 = 300;
    for &subject in registry::PROTOCOLS {
        let name = subject.about().name;
        let mut answered = 0;
        for seed in 0..SEEDS {
            let run = subject.generate(&Setup { seed, ..Setup::default() }).unwrap();
            let outcome = subject.run(&run, Detail::Outcome).unwrap();
            answered += outcome.tally.replied.len();
            let expected = (!WITHOUT_RESPONSES.contains(&name)).then_some(0);
            assert!(
                name == MAY_LOSE || outcome.lost == expected,
                "{name} {seed}: {:?}",
                outcome.lost
            );
        }
        assert_eq!(WITHOUT_RESPONSES.contains(&name), answered == 0, "{name}: {answered} answers");
    }
}

/// The only rule that can end these runs is checked at their end, so the broken variant has its full effect.
#[test]
#[ignore = "ci: slow without optimization"]
fn writes_lost_by_broken_variants_are_counted() {
    let variants = [
        // This needs a crash between the acknowledgement and the write.
        ("raft", "ack-before-durable", "ends-when-calm"),
        ("raft", "commit-without-quorum", "ends-when-calm"),
        ("multi-paxos", "forget-accepted", "ends-when-calm"),
        ("multi-paxos", "answer-early", "ends-when-calm"),
        ("paxos", "forget-promise", "ends-when-calm"),
        ("zab", "ack-before-persisting", "ends-when-calm"),
        ("zab", "commit-without-quorum", "ends-when-calm"),
        ("kraft", "answer-at-append", "ends-when-calm"),
        ("isr", "answer-at-append", "ends-when-calm"),
        ("isr", "power-failure", "ends-when-calm"),
        ("pbft", "small-quorum", "answered"),
        ("ben-or", "majority-of-heard", "all-decide"),
        ("lock", "no-fencing", "ends-when-calm"),
        ("gossip", "answers-without-storing", "agree-when-calm"),
    ];
    for (name, variant, rule) in variants {
        let subject = subject(name);
        let lost_in = |seed| {
            let watched = [rule.to_owned()].into();
            let mut setup = Setup { seed, watched, ..setup_of(subject, variant).unwrap() };
            if variant == "ack-before-durable" {
                setup.knobs.insert("write_us".to_owned(), 20_000);
            }
            let run = subject.generate(&setup).unwrap();
            subject.run(&run, Detail::Outcome).unwrap().lost.unwrap()
        };
        let found = (0..2_000).find(|&seed| lost_in(seed) > 0);
        println!("{name} {variant}: {found:?}");
        assert!(found.is_some(), "{name} {variant}");
    }
}

/// Compares a broken variant with the correct protocol, in a run in which the variant loses writes.
#[test]
#[ignore = "ci: slow without optimization"]
fn a_comparison_counts_lost_writes() {
    let raft = subject("raft");
    let watched = ["ends-when-calm".to_owned()].into();
    let broken = Setup { watched, ..setup_of(raft, "count-refusals").unwrap() };
    let seeds = 0..500;
    let row = seeds.into_iter().find_map(|seed| {
        let broken = Setup { seed, ..broken.clone() };
        let script = raft.generate(&broken).unwrap().script;
        let whole = Setup { seed, ..Setup::default() };
        let rows = compare(&[(raft, broken), (raft, whole)], &script).unwrap();
        assert_eq!(Some(0), rows[1].lost);
        rows[0].lost.filter(|&lost| lost > 0)
    });
    assert!(row.is_some());
}
