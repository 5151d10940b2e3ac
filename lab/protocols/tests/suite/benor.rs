//! Ben-Or's protocol.

use lab::facade::{Detail, Run, TypedSubject};
use lab::process::NodeId;
use lab::protocol::Setup;
use lab::protocols::benor::Observer;
use lab::script::{Act, Action, End, Network, Script};

use crate::support::{clean, subject, variants_are_caught};

fn run(inputs: &[u64], crashed: &[usize], seed: u64) -> Run {
    let write = |(node, &bit): (usize, &u64)| {
        let what = Action::Client { node: NodeId(node), op: "write".into(), args: vec![bit] };
        Act::at_ms(0, what)
    };
    let mut acts: Vec<Act> =
        crashed.iter().map(|&node| Act::at_ms(0, Action::Crash(NodeId(node)))).collect();
    acts.extend(inputs.iter().enumerate().map(write));
    let end = End { events: 100_000, at_us: 60_000_000 };
    let network = Network { delay_us_min: 100, delay_us_max: 20_000, ..Network::calm() };
    let script = Script { network, acts, end, calm_from_us: None };
    Run::by_hand("ben-or", inputs.len(), script).seeded(seed)
}

/// The rounds in which the running processes decided.
fn rounds(run: &Run) -> Vec<u64> {
    let mut simulation = TypedSubject::<Observer>::new().simulation(run, false).unwrap();
    simulation.run();
    assert_eq!(None, simulation.broken());
    let up = simulation.nodes().iter().filter_map(|node| node.process.as_ref());
    up.map(|process| process.decided().expect("it decides").0).collect()
}

#[test]
#[ignore = "ci: slow without optimization"]
fn no_rule_breaks_in_a_thousand_seeds() {
    for n in [3, 4, 5, 7] {
        clean("ben-or", &Setup { n, ..Setup::default() }, 1_000);
    }
}

#[test]
fn every_variant_is_caught() {
    variants_are_caught("ben-or", &["validity", "equal-inputs"]);
}

#[test]
fn deciding_with_too_few_messages_finally_breaks_agreement() {
    for variant in ["decide-on-one", "majority-of-heard", "coin-always"] {
        let mut setup = lab::check::setup_of(subject("ben-or"), variant).unwrap();
        setup.watched.insert("agreement".to_owned());
        let report = lab::check::check(subject("ben-or"), &setup, 5_000).unwrap();
        println!("{variant}: {} seeds", report.seeds);
        assert!(report.found.is_some(), "{variant}");
    }
}

#[test]
fn equal_inputs_decide_in_round_1_even_if_processes_crash() {
    for seed in 0..50 {
        for bit in [0, 1] {
            assert_eq!(vec![1; 5], rounds(&run(&[bit; 5], &[], seed)));
            assert_eq!(vec![1; 3], rounds(&run(&[bit; 5], &[1, 4], seed)));
        }
    }
}

#[test]
fn different_inputs_decide_after_a_random_number_of_rounds() {
    let mut all: Vec<u64> =
        (0..300).flat_map(|seed| rounds(&run(&[0, 1, 0, 1], &[], seed))).collect();
    all.sort_unstable();
    println!("rounds: median {}, most {}", all[all.len() / 2], all[all.len() - 1]);
    // Two of four processes are not a majority, so no process sends D in round 1.
    assert!(all[0] == 2 && all[all.len() - 1] > 5);
}

#[test]
fn without_a_majority_no_process_decides() {
    let outcome =
        subject("ben-or").run(&run(&[0, 1, 0, 1, 1], &[0, 1, 2], 1), Detail::Outcome).unwrap();
    assert_eq!((0, None), (outcome.tally.decided, outcome.broken));
}
