//! PBFT.

use lab::engine::Simulation;
use lab::facade::{Detail, Run, TypedSubject};
use lab::process::NodeId;
use lab::protocol::Setup;
use lab::protocols::pbft::{Pbft, State};
use lab::script::{Act, Action, Conduct, End, Network, Script};

use crate::support::{breaks, clean, example, holds, subject, variants_are_caught};

/// The final state and view of each replica.
fn states(run: &Run) -> Vec<(State, u64)> {
    let mut simulation: Simulation<Pbft> =
        TypedSubject::<Pbft>::new().simulation(run, false).unwrap();
    simulation.run();
    assert_eq!(None, simulation.broken());
    let logs = simulation.nodes()[..run.setup.n].iter().map(|node| &node.disk.log);
    logs.map(|log| (log.state.clone(), log.view.0)).collect()
}

/// The latency of each response, in microseconds.
fn latencies(run: &Run) -> Vec<u64> {
    holds(run).tally.replied.values().map(|replied| replied.after_us).collect()
}

#[test]
#[ignore = "ci: slow without optimization"]
fn no_rule_breaks_in_a_thousand_seeds_with_f_traitors() {
    clean("pbft", &Setup::default(), 1_000);
}

#[test]
#[ignore = "night: takes minutes"]
fn no_rule_breaks_with_up_to_three_traitors_of_up_to_ten() {
    clean("pbft", &Setup { n: 7, ..Setup::default() }, 150);
    clean("pbft", &Setup { n: 10, ..Setup::default() }, 50);
    // These sizes are not of the form 3f+1, so quorums must be larger than 2f+1.
    clean("pbft", &Setup { n: 5, ..Setup::default() }, 150);
    clean("pbft", &Setup { n: 6, ..Setup::default() }, 150);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn no_rule_breaks_with_a_checkpoint_after_every_request() {
    let knobs = [("checkpoint".to_owned(), 1)];
    clean("pbft", &Setup { knobs: knobs.into(), ..Setup::default() }, 300);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    variants_are_caught("pbft", &[]);
}

#[test]
fn a_write_takes_five_messages_in_a_row() {
    let run = example("pbft", "three-phases");
    let outcome = holds(&run);
    let kinds = ["request", "pre-prepare", "prepare", "commit", "reply"];
    assert_eq!([1, 3, 9, 12, 4], kinds.map(|kind| outcome.tally.of_kind(kind)));
    assert_eq!(vec![5_000], latencies(&run));
    assert!(states(&run).iter().all(|(state, view)| (state.value, *view) == (7, 0)));
}

#[test]
fn a_silent_primary_is_replaced_and_the_client_gets_its_reply() {
    let run = example("pbft", "silent-primary");
    assert_eq!(1, latencies(&run).len());
    assert!(states(&run)[1..].iter().all(|(state, view)| (state.value, *view) == (7, 1)));
    breaks(&run.with_variant("no-view-change"), "answered");
}

#[test]
fn a_crashed_primary_is_replaced_and_the_client_gets_its_reply() {
    let mut run = example("pbft", "silent-primary");
    run.script.acts[0].what = Action::Crash(NodeId(0));
    assert_eq!(1, latencies(&run).len());
    assert!(states(&run)[1..].iter().all(|(state, view)| (state.value, *view) == (7, 1)));
}

#[test]
fn an_equivocating_primary_does_no_harm() {
    let run = example("pbft", "equivocating-primary");
    assert_eq!(2, latencies(&run).len());
    let states = states(&run);
    assert_eq!(states[1], states[2]);
    assert_eq!(states[1], states[3]);
    assert_eq!((2, 1), (states[1].0.writes, states[1].1));
}

#[test]
fn with_quorums_of_2f_an_equivocating_primary_makes_loyal_replicas_diverge() {
    let run = example("pbft", "equivocating-primary").with_variant("small-quorum");
    breaks(&run, "prepared-once");
    breaks(&run.watching("agreement"), "agreement");
}

/// Shows why 3f+1 replicas are necessary: with fewer replicas per traitor, the correct protocol breaks in the same way.
#[test]
fn two_traitors_of_four_make_loyal_replicas_diverge() {
    let mut run = example("pbft", "equivocating-primary");
    // Both traitors send one request to n2 and a different one to n3.
    let [even, odd] = [2, 1].map(|lie| Conduct::Script(vec![lie; 30]));
    run.script.acts[0].what = Action::Traitor { node: NodeId(0), conduct: even };
    let second = Action::Traitor { node: NodeId(1), conduct: odd };
    run.script.acts.insert(0, Act::at_ms(0, second));
    breaks(&run.clone(), "prepared-once");
    breaks(&run.watching("agreement"), "agreement");
}

#[test]
fn a_view_change_preserves_a_prepared_request() {
    let run = example("pbft", "carried-over");
    assert_eq!(1, latencies(&run).len(), "the first client is paused");
    for (state, view) in &states(&run)[1..] {
        assert_eq!((2, 2, 1), (state.value, state.writes, *view), "first 1 is written, then 2");
    }
    // Without the certificates, n1 assigns the number to a different request, but n3 has already executed the first
    // one.
    let run = run.with_variant("forget-certificates");
    breaks(&run, "tells-prepared");
    breaks(&run.clone().watching("survives"), "survives");
    breaks(&run.watching("agreement"), "agreement");
}

#[test]
fn a_new_primary_that_omits_a_prepared_request_is_rejected() {
    let run = example("pbft", "lying-new-primary");
    let states = states(&run);
    assert_eq!((2, 2), (states[2].0.writes, states[2].1));
    assert_eq!(states[2], states[3]);
    let run = run.with_variant("unchecked-o");
    breaks(&run, "survives");
    breaks(&run.watching("agreement"), "agreement");
}

#[test]
fn a_client_does_not_accept_a_single_reply() {
    let run = example("pbft", "false-reply");
    assert_eq!(vec![5_000], latencies(&run));
    breaks(&run.with_variant("first-reply"), "believed-is-computed");
}

/// Without the rules of the mechanism, loyal replicas diverge in the end.
#[test]
#[ignore = "ci: slow without optimization"]
fn a_broken_mechanism_finally_causes_divergence() {
    for variant in [
        "small-quorum",
        "small-prepare-quorum",
        "no-commit-phase",
        "forget-certificates",
        "unchecked-o",
        "unsigned-certificates",
        "stay-in-view",
        "forget-on-restart",
    ] {
        let subject = subject("pbft");
        let mut setup = lab::check::setup_of(subject, variant).unwrap();
        setup.watched.insert("agreement".to_owned());
        let report = lab::check::check(subject, &setup, 1_000).unwrap();
        println!("{variant}: {} seeds until agreement breaks", report.seeds);
        assert!(report.found.is_some(), "{variant}");
    }
}

/// Each request is executed exactly once, even if links lose and duplicate messages.
#[test]
#[ignore = "ci: slow without optimization"]
fn every_request_takes_effect_exactly_once() {
    let network = Network {
        drop_per_mille: 100,
        duplicate_per_mille: 300,
        delay_us_max: 20_000,
        ..Network::calm()
    };
    let client = |nth: u64| NodeId(4 + usize::try_from(nth % 2).unwrap());
    let write = |nth| Action::Client { node: client(nth), op: "write".into(), args: vec![nth + 1] };
    let mut acts: Vec<Act> = (0..20).map(|nth| Act::at_ms(nth * 5, write(nth))).collect();
    acts.push(Act::at_ms(5_000, Action::Network(Network::calm())));
    for seed in 0..50 {
        let end = End { events: 100_000, at_us: 20_000_000 };
        let network = network.clone();
        let script = Script { network, acts: acts.clone(), end, calm_from_us: Some(5_000_000) };
        let run = Run::by_hand("pbft", 4, script).seeded(seed);
        let outcome = subject("pbft").run(&run, Detail::Outcome).unwrap();
        assert_eq!((None, 20), (outcome.broken, outcome.tally.replied.len()), "seed {seed}");
        let most = states(&run).into_iter().map(|(state, _)| state.writes).max();
        assert_eq!(Some(20), most, "seed {seed}");
    }
}

/// Scripts of other protocols send requests to replicas. A replica forwards them to a client.
#[test]
fn a_replica_forwards_a_users_request_to_a_client() {
    let mut run = example("pbft", "three-phases");
    if let Action::Client { node, .. } = &mut run.script.acts[0].what {
        *node = NodeId(2);
    }
    // One message to the client, the five messages of a write, and one message back.
    assert_eq!(vec![7_000], latencies(&run));
}
