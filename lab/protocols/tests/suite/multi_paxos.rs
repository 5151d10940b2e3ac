//! Multi-Paxos.

use std::collections::BTreeSet;

use lab::check::{check, setup_of};
use lab::engine::{InFlight, Simulation};
use lab::facade::{Run, Subject, TypedSubject};
use lab::process::NodeId;
use lab::protocol::Setup;
use lab::protocols::multi_paxos::{Disk, Message, Multi, Slot, State};
use lab::script::{Act, Action, When};

use crate::support::{breaks, clean, example, holds, subject, variants_are_caught};

/// Runs a script in which no rule may break, and returns the final state of the simulation.
fn finish(run: &Run) -> Simulation<Multi> {
    let mut simulation: Simulation<Multi> =
        TypedSubject::<Multi>::new().simulation(run, false).unwrap();
    simulation.run();
    assert_eq!(None, simulation.broken());
    simulation
}

/// The state of each replica: the first slot that is not applied, and the written values.
fn states(simulation: &Simulation<Multi>) -> Vec<Option<(Slot, Vec<u64>)>> {
    let values = |state: &State| state.written.iter().map(|(_, it)| it.value).collect();
    let state = |state: &State| (state.next, values(state));
    simulation
        .nodes()
        .iter()
        .map(|node| node.process.as_ref().map(|it| state(it.state())))
        .collect()
}

fn disks(simulation: &Simulation<Multi>) -> Vec<&Disk> {
    simulation.nodes().iter().map(|node| &node.disk).collect()
}

#[test]
#[ignore = "ci: slow without optimization"]
fn no_rule_breaks_in_a_thousand_seeds() {
    clean("multi-paxos", &Setup::default(), 1_000);
    clean("multi-paxos", &Setup { n: 3, ..Setup::default() }, 1_000);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn no_rule_breaks_with_other_settings() {
    for n in [1, 2, 4, 9] {
        clean("multi-paxos", &Setup { n, ..Setup::default() }, 100);
    }
    for (alpha, snapshot_slots) in [(1, 1), (1, 1_000), (10, 1), (100, 1_000)] {
        let knobs = [("alpha", alpha), ("snapshot_slots", snapshot_slots)];
        let knobs = knobs.map(|(knob, value)| (knob.to_owned(), value)).into();
        clean("multi-paxos", &Setup { n: 3, knobs, ..Setup::default() }, 200);
    }
}

/// Checks that generated runs cover the interesting cases. Otherwise, the tests above would mean little.
#[test]
#[ignore = "ci: slow without optimization"]
fn generated_runs_change_leaders_fill_gaps_and_send_snapshots() {
    let subject = TypedSubject::<Multi>::new();
    let [mut leaders, mut gaps, mut snapshots, mut answered] = [0_usize; 4];
    for seed in 0..200 {
        let mut simulation =
            subject.simulation(&subject.generate(&setup(seed)).unwrap(), false).unwrap();
        let mut led = BTreeSet::new();
        let mut noops = false;
        while simulation.step().is_ok() {
            for (node, place) in simulation.nodes().iter().zip(0..) {
                led.extend(node.process.as_ref().filter(|it| it.leads()).map(|_| place));
            }
            noops |=
                simulation.in_flight().any(|it| it.message.to_string().contains(": no-op (ballot"));
        }
        let tally = simulation.tally();
        leaders += usize::from(led.len() > 1);
        gaps += usize::from(noops);
        snapshots += usize::from(tally.of_kind("Snapshot") > 0);
        answered += tally.replied.len();
    }
    println!(
        "{leaders} with several leaders, {gaps} with no-ops, {snapshots} with snapshots, \
         {answered} responses"
    );
    assert!(leaders > 60 && gaps >= 3 && snapshots > 60 && answered > 1_000);
}

fn setup(seed: u64) -> Setup {
    TypedSubject::<Multi>::new().setup(&Setup { seed, ..Setup::default() }).unwrap()
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    variants_are_caught(
        "multi-paxos",
        &[
            // The rules of the mechanism prevent this. See the next test.
            "chosen-once",
            // No variant invents values.
            "proposed",
            "ends-when-calm",
        ],
    );
}

/// Without the rules of the mechanism, these promises break.
#[test]
#[ignore = "ci: slow without optimization"]
fn a_broken_mechanism_finally_breaks_a_promise() {
    for (variant, rule) in [
        ("commonest-value", "chosen-once"),
        ("own-values", "chosen-once"),
        ("forget-promise", "chosen-once"),
        ("forget-accepted", "chosen-once"),
        ("forget-below-snapshot", "chosen-once"),
        ("commit-any-ballot", "same-prefix"),
        ("apply-when-accepted", "same-prefix"),
        ("apply-out-of-order", "same-prefix"),
        ("apply-out-of-order", "acknowledged"),
        ("snapshot-beyond", "same-prefix"),
        ("snapshot-beyond", "acknowledged"),
        ("skip-gaps", "ends-when-calm"),
    ] {
        let subject = subject("multi-paxos");
        let mut setup = setup_of(subject, variant).unwrap();
        setup.watched.insert(rule.to_owned());
        let report = check(subject, &setup, 20_000).unwrap();
        println!("{variant}: {rule}, {} seeds", report.seeds);
        assert!(report.found.is_some(), "{variant}: {rule}");
    }
}

/// *Paxos Made Simple*, section 3: with a stable leader, a command needs only phase 2.
#[test]
fn a_stable_leader_does_not_repeat_phase_1() {
    // Messages of a replica to itself do not count.
    let (others, writes) = (2, 10);
    let outcome = holds(&example("multi-paxos", "steady-state"));
    // The run ends 57 ms after the election. The leader sends heartbeats immediately and then every 15 ms.
    let heartbeats = (1 + 57 / 15) * others;
    let counted = [
        ("Prepare", others),
        ("Promise", others),
        ("Accept", writes * others),
        ("Accepted", writes * others),
        ("Heartbeat", heartbeats),
    ];
    let counted = counted.map(|(kind, count)| (kind.to_owned(), count));
    assert_eq!(outcome.tally.sent_by_kind, counted.into());
    // Each write takes one round trip.
    let after: Vec<u64> = outcome.tally.replied.values().map(|it| it.after_us).collect();
    assert_eq!(vec![2_000; 10], after);
    breaks(
        &example("multi-paxos", "steady-state").with_variant("prepare-each-slot"),
        "one-prepare",
    );
}

#[test]
fn at_most_alpha_slots_are_in_progress() {
    for alpha in [1, 4, 10] {
        let mut run = example("multi-paxos", "steady-state").with("alpha", alpha);
        for act in &mut run.script.acts {
            // Send all ten requests at once.
            if matches!(act.what, Action::Client { .. }) {
                *act = Act::at_ms(10, act.what.clone());
            }
        }
        let outcome = holds(&run);
        let last = outcome.tally.replied.values().map(|it| it.after_us).max();
        assert_eq!(Some(10_u64.div_ceil(alpha) * 2_000), last, "alpha {alpha}");
        assert_eq!(20, outcome.tally.of_kind("Accept"));
    }
}

#[test]
fn a_new_leader_fills_gaps_and_keeps_chosen_values() {
    let run = example("multi-paxos", "fill-a-gap");
    let simulation = finish(&run);
    // The log contains A, a no-op instead of B, and C.
    let all = Some((Slot(4), vec![1, 3]));
    assert_eq!(vec![all.clone(), all.clone(), all], states(&simulation));
    // Only A got a response. B is lost, and so is the response for C, because n0 crashed.
    assert_eq!(1, simulation.tally().replied.len());
    breaks(&run.clone().with_variant("skip-gaps"), "fills-gaps");
    // As a consequence, C and all later slots are never applied.
    let mut run = run.with_variant("skip-gaps").watching("ends-when-calm");
    let write = Action::Client { node: NodeId(1), op: "write".to_owned(), args: vec![9] };
    run.script.acts.push(Act::at_ms(50, write));
    breaks(&run, "ends-when-calm");
}

#[test]
fn a_chosen_value_above_a_gap_is_not_applied() {
    let run = example("multi-paxos", "fill-a-gap");
    let mut simulation: Simulation<Multi> =
        TypedSubject::<Multi>::new().simulation(&run, false).unwrap();
    while simulation.now_us() < 24_000 {
        simulation.step().unwrap();
    }
    // n0 has learned that C is chosen in slot 3: n0 and n1 have accepted it in one ballot.
    assert_eq!(Some((Slot(2), vec![1])), states(&simulation)[0]);
    assert_eq!(disks(&simulation)[0].accepted[&Slot(3)], disks(&simulation)[1].accepted[&Slot(3)]);
    breaks(&run.with_variant("apply-out-of-order"), "in-order");
}

#[test]
fn a_new_leader_proposes_the_value_of_the_highest_ballot_not_the_most_common_one() {
    let run = example("multi-paxos", "highest-not-commonest");
    assert_eq!(Some((Slot(2), vec![2])), states(&finish(&run))[0]);
    breaks(&run.clone().with_variant("commonest-value"), "highest-ballot");
    breaks(&run.with_variant("commonest-value").watching("chosen-once"), "chosen-once");
}

#[test]
fn a_replica_that_lags_behind_receives_a_snapshot() {
    let run = example("multi-paxos", "lagging-replica");
    let simulation = finish(&run);
    let all = Some((Slot(7), (1..=6).collect()));
    assert_eq!(vec![all.clone(), all.clone(), all], states(&simulation));
    for disk in disks(&simulation) {
        assert_eq!(Slot(5), disk.snapshot.next);
        assert!(disk.accepted.keys().all(|&slot| slot >= Slot(5)), "the old slots are discarded");
    }
    for kind in ["Ask", "Snapshot", "Chosen"] {
        assert_eq!(1, simulation.tally().of_kind(kind), "{kind}");
    }
}

#[test]
fn a_promise_contains_a_snapshot_of_discarded_slots() {
    let run = example("multi-paxos", "candidate-lags");
    let simulation = finish(&run);
    let all = Some((Slot(6), vec![1, 2, 3, 4, 5]));
    assert_eq!(vec![all.clone(), all.clone(), all], states(&simulation));
    breaks(&run.clone().with_variant("forget-below-snapshot"), "promise-tells-all");
    // As a consequence, D is chosen in slot 1 instead of A.
    breaks(&run.with_variant("forget-below-snapshot").watching("chosen-once"), "chosen-once");
}

/// A leader was replaced without noticing it. It has proposed B in slot 2, and n0 and n1 have accepted it. n4 then
/// reports that C is chosen there. If the leader passed this on in its own ballot, n1 would conclude that B is
/// chosen. This happens too rarely to be found with generated runs.
#[test]
fn a_leader_ignores_chosen_values_from_other_replicas() {
    let write = |node, value| Action::Client {
        node: NodeId(node),
        op: "write".to_owned(),
        args: vec![value],
    };
    let split = |some: &[usize]| Action::Split(some.iter().copied().map(NodeId).collect());
    let at_us = |us, what| Act { when: When::Us(us), what };
    let (a, b, c) = (1, 2, 3);
    let mut run = example("multi-paxos", "highest-not-commonest");
    run.script.end.at_us = 80_000;
    run.script.acts = vec![
        // n4 leads, and A is chosen in slot 1 while n0 is isolated. n0 requests it at 34 ms.
        at_us(1_000, Action::Expire(NodeId(4))),
        at_us(5_000, split(&[0])),
        at_us(5_000, write(4, a)),
        at_us(20_000, Action::Heal),
        // n0 leads in 2.0, promised by n1 and n2, and proposes B in slot 2. n0 and n1 accept it.
        at_us(35_000, split(&[3, 4])),
        at_us(35_100, Action::Expire(NodeId(0))),
        at_us(40_000, Action::Cut { from: NodeId(0), to: NodeId(2) }),
        at_us(40_000, write(0, b)),
        // n3 leads in 2.3, and n2, n3 and n4 choose C in slot 2. n0 receives none of these messages.
        at_us(42_000, Action::Heal),
        at_us(42_000, split(&[0, 1])),
        at_us(42_500, write(3, c)),
        at_us(42_500, Action::Expire(NodeId(3))),
        at_us(61_000, Action::Mend { from: NodeId(4), to: NodeId(0) }),
        at_us(61_000, Action::Mend { from: NodeId(0), to: NodeId(4) }),
        at_us(62_000, Action::Cut { from: NodeId(0), to: NodeId(4) }),
    ];
    let mut simulation: Simulation<Multi> =
        TypedSubject::<Multi>::new().simulation(&run, false).unwrap();
    while simulation.now_us() < 34_000 || simulation.tally().of_kind("Ask") == 0 {
        simulation.step().unwrap();
    }
    let request = |it: &InFlight<'_, Message>| matches!(it.message, Message::Ask { .. });
    let request = simulation.in_flight().find(request).unwrap().id;
    // n0's request reaches n4 only now, when n4 has learned about C.
    run.script.acts.push(at_us(34_500, Action::Hold(request)));
    run.script.acts.push(at_us(61_500, Action::Deliver(request)));
    let simulation = finish(&run);
    assert_eq!(1, simulation.tally().of_kind("Chosen"));
    let states = states(&simulation);
    let (before, after) = (Some((Slot(2), vec![a])), Some((Slot(3), vec![a, c])));
    assert_eq!([before.clone(), before], states[..2]);
    assert_eq!([after.clone(), after.clone(), after], states[2..]);
}

/// n0 begins ballot 1.0, crashes before the promises arrive, and begins a new ballot.
#[test]
fn a_restart_never_uses_a_ballot_again() {
    let mut run = example("multi-paxos", "steady-state");
    let acts = [Action::Expire, Action::Crash, Action::Restart, Action::Expire];
    let acts = acts.into_iter().zip(1..).map(|(what, ms)| Act::at_ms(ms, what(NodeId(0))));
    run.script.acts = acts.collect();
    assert_eq!(2, disks(&finish(&run))[0].round);
    breaks(&run.with_variant("reuse-ballot"), "ballot-once");
}

/// If n1 forgot its promise to n2, it would accept a proposal in ballot 1.0.
#[test]
fn a_restart_keeps_the_promise() {
    let mut run = example("multi-paxos", "steady-state");
    let write =
        |value| Action::Client { node: NodeId(0), op: "write".to_owned(), args: vec![value] };
    let cut = |from, to| Action::Cut { from: NodeId(from), to: NodeId(to) };
    run.script.acts = vec![
        Act::at_ms(1, Action::Expire(NodeId(0))),
        // n1 and n2 promise ballot 2.2. Then no message of n2 arrives any more.
        Act::at_ms(10, cut(2, 0)),
        Act::at_ms(10, Action::Expire(NodeId(2))),
        Act::at_ms(12, cut(2, 1)),
        Act::at_ms(12, Action::Restart(NodeId(1))),
        Act::at_ms(13, write(1)),
    ];
    holds(&run);
    breaks(&run.with_variant("forget-promise"), "keeps-promises");
}

#[test]
fn messages_are_displayed_in_the_words_of_the_paper() {
    let state = State::default();
    assert_eq!("Snapshot below slot 1: []", Message::Snapshot(state).to_string());
    assert_eq!("Ask, slots 3 on", Message::Ask { from: Slot(3) }.to_string());
}
