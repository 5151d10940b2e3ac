//! Zab.

use lab::check::{check, setup_of};
use lab::engine::Simulation;
use lab::facade::{Outcome, Run, TypedSubject};
use lab::process::RequestId;
use lab::protocol::Setup;
use lab::protocols::zab::{Disk, Zab, Zxid};

use crate::support::{breaks, clean, example, holds, subject, variants_are_caught};

/// The final state of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Ends {
    /// The zxids of all delivered transactions.
    delivered: Vec<Zxid>,
    state: u64,
}

/// The final states of all running processes, and all disks.
fn ends(run: &Run) -> (Vec<Option<Ends>>, Vec<Disk>) {
    let mut simulation: Simulation<Zab> =
        TypedSubject::<Zab>::new().simulation(run, false).unwrap();
    simulation.run();
    assert_eq!(None, simulation.broken());
    let ends = |node: &lab::protocol::Node<Zab>| {
        node.process.as_ref().map(|process| Ends {
            delivered: process.delivered().iter().map(|txn| txn.zxid).collect(),
            state: process.state(),
        })
    };
    let disks = simulation.nodes().iter().map(|node| node.disk.clone()).collect();
    (simulation.nodes().iter().map(ends).collect(), disks)
}

fn zxid(epoch: u64, counter: u64) -> Zxid {
    Zxid { epoch, counter }
}

fn end(zxids: &[(u64, u64)], state: u64) -> Option<Ends> {
    let delivered = zxids.iter().map(|&(epoch, counter)| zxid(epoch, counter)).collect();
    Some(Ends { delivered, state })
}

/// Whether a client received a response to this request.
fn answered(outcome: &Outcome, request: u64) -> bool {
    outcome.tally.replied.contains_key(&RequestId(request))
}

#[test]
#[ignore = "ci: slow without optimization"]
fn no_rule_breaks_in_a_thousand_seeds() {
    clean("zab", &Setup::default(), 1_000);
    clean("zab", &Setup { n: 5, ..Setup::default() }, 200);
    clean("zab", &Setup { n: 1, ..Setup::default() }, 20);
}

/// Discovery does not rely on the election: every leader starts with the most recent history.
#[test]
#[ignore = "ci: slow without optimization"]
fn no_rule_breaks_if_elections_ignore_the_histories() {
    let setup = setup_of(subject("zab"), "skip-discovery").unwrap();
    clean("zab", &Setup { variants: [].into(), ..setup }, 500);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    variants_are_caught(
        "zab",
        &[
            "integrity",
            // The rules of the mechanism prevent these. They break in the next test.
            "agreement",
            "global-primary-order",
            "one-primary",
            "ends-when-calm",
        ],
    );
}

/// If the rules of the mechanism do not end the run, each property of primary order atomic broadcast breaks in the
/// end, except integrity.
#[test]
#[ignore = "ci: slow without optimization"]
fn a_broken_mechanism_finally_breaks_the_properties() {
    for (variant, rule, seeds) in [
        ("skip-discovery", "no-lost-write", 200),
        ("skip-discovery", "agreement", 200),
        ("longest-history", "total-order", 1_000),
        ("longest-history", "no-lost-write", 1_000),
        ("slot-by-slot", "local-primary-order", 1_000),
        ("slot-by-slot", "global-primary-order", 1_000),
        ("slot-by-slot", "state-as-computed", 1_000),
        ("forget-accepted-epoch", "one-primary", 100),
        ("forget-accepted-epoch", "no-lost-write", 500),
        ("same-epoch", "one-primary", 100),
        ("same-epoch", "agreement", 500),
        ("skip-synchronization", "total-order", 100),
        ("commit-initial-at-once", "agreement", 500),
        ("commit-initial-at-once", "primary-integrity", 500),
        ("commit-without-quorum", "agreement", 100),
        ("commits-overtake", "global-primary-order", 200),
        ("not-fifo", "total-order", 100),
        ("ack-before-persisting", "agreement", 1_000),
        ("epoch-before-history", "no-lost-write", 5_000),
    ] {
        let mut setup = setup_of(subject("zab"), variant).unwrap();
        setup.watched.insert(rule.to_owned());
        let report = check(subject("zab"), &setup, seeds).unwrap();
        println!("{variant}, {rule}: {} seeds", report.seeds);
        assert!(report.found.is_some(), "{variant}, {rule}");
    }
}

/// When the primary changes, Multi-Paxos keeps the total order and loses nothing. But this is not enough.
#[test]
#[ignore = "ci: slow without optimization"]
fn filling_slots_separately_breaks_only_the_primary_order() {
    let mut setup = setup_of(subject("zab"), "slot-by-slot").unwrap();
    for rule in ["integrity", "total-order", "agreement", "no-lost-write", "one-primary"] {
        setup.watched.insert(rule.to_owned());
    }
    clean("zab", &setup, 1_000);
}

#[test]
fn two_writes_in_progress_depend_on_each_other() {
    let run = example("zab", "four-phases");
    let outcome = holds(&run);
    // Messages of n2 to itself do not count.
    for kind in ["CEPOCH", "NEWEPOCH", "ACK-E", "NEWLEADER", "ACK-LD", "COMMIT-LD"] {
        assert_eq!(2, outcome.tally.of_kind(kind), "{kind}");
    }
    for kind in ["PROPOSE", "ACK", "COMMIT"] {
        assert_eq!(4, outcome.tally.of_kind(kind), "{kind}");
    }
    // A request to the primary takes PROPOSE and ACK. The primary's messages to itself take no time.
    assert_eq!(2_000, outcome.tally.replied[&RequestId(0)].after_us);
    // A request to a follower takes REQUEST, PROPOSE, ACK and COMMIT.
    assert_eq!(4_000, outcome.tally.replied[&RequestId(1)].after_us);
    assert!((0..3).all(|place| ends(&run).0[place] == end(&[(1, 1), (1, 2)], 3)));
}

#[test]
fn the_next_primary_keeps_a_proposal_that_one_of_its_quorum_accepted() {
    let run = example("zab", "dies-before-commit");
    let outcome = holds(&run);
    // The client gets no response, although its write was executed.
    assert!(!answered(&outcome, 0) && answered(&outcome, 1));
    assert!((0..3).all(|place| ends(&run).0[place] == end(&[(1, 1), (2, 1)], 3)));
    // n1 has not received the proposal. If it is elected because of its number, it still keeps the proposal, because
    // n0 reports it in ACK-E.
    let elected = run.clone().with("election", 1);
    assert_eq!(ends(&elected).0[0], ends(&run).0[0]);
    breaks(&elected.with_variant("skip-discovery"), "most-recent-history");
}

#[test]
fn an_old_leader_truncates_its_history_when_it_comes_back() {
    let run = example("zab", "old-leader-truncates");
    let outcome = holds(&run);
    assert!(!answered(&outcome, 0) && answered(&outcome, 1) && answered(&outcome, 2));
    let (ends, disks) = ends(&run);
    assert!((0..3).all(|place| ends[place] == end(&[(2, 1), (2, 2)], 6)));
    assert!(disks.iter().all(|disk| disk.history[0].zxid == zxid(2, 1)));
    // Without synchronization, it delivers transactions that only it has accepted.
    breaks(&run.with_variant("skip-synchronization"), "primary-integrity");
}

#[test]
fn the_later_current_epoch_wins_not_the_longer_history() {
    let run = example("zab", "latest-not-longest");
    let (ends, _) = ends(&run);
    assert_eq!((end(&[(2, 1)], 8), end(&[(2, 1)], 8)), (ends[1].clone(), ends[2].clone()));
    let longest = run.with_variant("longest-history");
    breaks(&longest, "most-recent-history");
    // An acknowledged write is lost.
    breaks(&longest.watching("no-lost-write"), "no-lost-write");
}

/// Figure 1 of the paper: C is delivered, and then B, which was computed after A.
#[test]
fn proposals_of_one_primary_are_kept_in_order_or_not_at_all() {
    let run = example("zab", "primary-order");
    let outcome = holds(&run);
    assert!(!answered(&outcome, 0) && !answered(&outcome, 1) && answered(&outcome, 3));
    let (ends, _) = ends(&run);
    assert_eq!(
        (end(&[(2, 1), (3, 1)], 12), end(&[(2, 1), (3, 1)], 12)),
        (ends[1].clone(), ends[2].clone())
    );
    let slots = run.with_variant("slot-by-slot");
    for rule in ["local-primary-order", "global-primary-order", "state-as-computed"] {
        breaks(&slots.clone().watching(rule), rule);
    }
    // All processes have the same wrong state. The other properties do not detect this.
    holds(&slots.watching("total-order").watching("agreement").watching("no-lost-write"));
}

#[test]
fn epochs_distinguish_the_proposals_of_two_primaries() {
    let run = example("zab", "why-epochs");
    let outcome = holds(&run);
    assert!(!answered(&outcome, 0) && answered(&outcome, 1));
    assert!((0..3).all(|place| ends(&run).0[place] == end(&[(2, 1)], 2)));
    breaks(&run.with_variant("same-epoch").watching("one-primary"), "one-primary");
}
