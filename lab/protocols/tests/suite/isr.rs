//! In-sync replicas.

use lab::compare::compare;
use lab::engine::Simulation;
use lab::facade::{Detail, Run, TypedSubject};
use lab::process::NodeId;
use lab::protocol::Setup;
use lab::protocols::kafka::isr::{Isr, Server};
use lab::script::{Act, Action};

use crate::support::{breaks, clean, example, holds, subject, variants_are_caught};

/// The logs of the brokers at the end, whatever rules break.
fn logs(run: &Run) -> Vec<String> {
    let mut simulation: Simulation<Isr> =
        TypedSubject::<Isr>::new().simulation(run, false).unwrap();
    simulation.run();
    let brokers = simulation.nodes().iter().filter_map(|node| node.process.as_ref()?.broker());
    let log = |log: &lab::protocols::kafka::Log| {
        let records: Vec<String> = log.from(0).iter().map(ToString::to_string).collect();
        records.join(" ")
    };
    brokers.map(|broker| log(broker.log())).collect()
}

/// The responses to clients, in order.
fn responses(run: &Run) -> Vec<String> {
    let outcome = subject("isr").run(run, Detail::Trace).unwrap();
    let texts = outcome.trace.unwrap().events.into_iter().flat_map(|event| event.texts);
    texts.filter_map(|text| text.strip_prefix("answers ").map(ToOwned::to_owned)).collect()
}

#[test]
#[ignore = "ci: slow without optimization"]
fn no_rule_breaks_in_a_thousand_seeds() {
    clean("isr", &Setup::default(), 1_000);
    clean("isr", &Setup { n: 2, ..Setup::default() }, 500);
    let knobs = [("min_insync".to_owned(), 2)].into();
    clean("isr", &Setup { n: 5, knobs, ..Setup::default() }, 300);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    // If an in-sync replica lacks committed records, these rules break as well. See below.
    variants_are_caught("isr", &["committed-once", "ends-when-calm"]);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn a_broken_mechanism_finally_causes_loss_and_divergence() {
    for (variant, rule, seeds) in [
        ("truncate-by-high-watermark", "acknowledged-survives", 1_000),
        ("truncate-by-high-watermark", "committed-once", 1_000),
        ("truncate-by-high-watermark", "one-lineage", 1_000),
        ("watermark-by-majority", "acknowledged-survives", 1_000),
        ("shrink-before-confirmed", "acknowledged-survives", 1_000),
        ("epoch-not-raised", "one-lineage", 1_000),
    ] {
        let mut setup = lab::check::setup_of(subject("isr"), variant).unwrap();
        setup.watched.insert(rule.to_owned());
        let report = lab::check::check(subject("isr"), &setup, seeds).unwrap();
        println!("{variant}, {rule}: {} seeds", report.seeds);
        assert!(report.found.is_some(), "{variant}, {rule}");
    }
}

/// KIP-101, scenario 1.
#[test]
fn truncating_to_the_high_watermark_loses_acknowledged_records() {
    let run = example("isr", "watermark-is-no-truncation-point");
    holds(&run);
    assert_eq!(vec!["v1 (epoch 1) v2 (epoch 1) v3 (epoch 2) v4 (epoch 2)"; 2], logs(&run));
    let broken = run.with_variant("truncate-by-high-watermark");
    breaks(&broken, "isr-has-committed");
    breaks(&broken.clone().watching("acknowledged-survives"), "acknowledged-survives");
    assert!(
        responses(&broken.clone().watching("ends-when-calm"))
            .contains(&"r1: acknowledged: v2 (epoch 1) at 1".to_owned())
    );
    // Then the logs diverge, even below both high watermarks.
    breaks(&broken.clone().watching("committed-once"), "committed-once");
    breaks(&broken.clone().watching("one-lineage"), "one-lineage");
    assert_eq!(
        vec!["v1 (epoch 1) v2 (epoch 1) v4 (epoch 2)", "v1 (epoch 1) v3 (epoch 2) v4 (epoch 2)"],
        logs(&broken.watching("ends-when-calm"))
    );
}

/// KIP-101, scenario 2.
#[test]
fn after_a_power_failure_only_epochs_prevent_divergent_logs() {
    let run = example("isr", "power-failure");
    holds(&run);
    assert_eq!(vec!["v1 (epoch 1) v3 (epoch 2) v4 (epoch 2)"; 2], logs(&run));
    let broken = run.with_variant("truncate-by-high-watermark");
    breaks(&broken, "one-lineage");
    let mut to_the_end = broken;
    to_the_end.setup.watched = ["ends-when-calm".to_owned()].into();
    assert_eq!(
        vec!["v1 (epoch 1) v2 (epoch 1) v4 (epoch 2)", "v1 (epoch 1) v3 (epoch 2) v4 (epoch 2)"],
        logs(&to_the_end)
    );
}

/// KIP-279.
#[test]
fn an_epoch_that_the_leader_does_not_have_is_truncated_completely() {
    let run = example("isr", "two-fast-failovers");
    holds(&run);
    assert_eq!(vec!["v1 (epoch 1) v2 (epoch 1) v4 (epoch 3)"; 2], logs(&run));
    let broken = run.with_variant("truncate-once");
    breaks(&broken, "isr-has-committed");
    breaks(&broken.watching("one-lineage"), "one-lineage");
}

#[test]
fn writes_are_refused_if_too_few_replicas_are_in_sync() {
    let run = example("isr", "min-insync");
    holds(&run);
    assert_eq!(
        vec![
            "r0: NotEnoughReplicasAfterAppend",
            "r1: NotEnoughReplicas",
            "r2: acknowledged: v3 (epoch 1) at 1"
        ],
        responses(&run)
    );
    breaks(&run.with_variant("ignore-min-insync"), "min-insync");
}

#[test]
fn an_unclean_election_loses_acknowledged_records_and_a_clean_one_waits() {
    let run = example("isr", "unclean-election");
    holds(&run);
    assert_eq!(vec!["r0: acknowledged: v1 (epoch 1) at 0"], responses(&run));
    assert_eq!(vec!["v1 (epoch 1)"; 2], logs(&run));
    let unclean = run.with_variant("unclean-election");
    breaks(&unclean.clone().watching("acknowledged-survives"), "acknowledged-survives");
    assert_eq!(vec![""; 2], logs(&unclean.watching("ends-when-calm")));
}

/// The same thousand seeds, with unclean elections and without them.
#[test]
#[ignore = "night: takes minutes"]
fn acknowledged_records_are_lost_only_with_unclean_elections() {
    let mut setup = lab::check::setup_of(subject("isr"), "unclean-election").unwrap();
    setup.watched.insert("acknowledged-survives".to_owned());
    let mut lost = 0;
    for seed in 0..1_000 {
        let unclean = subject("isr").generate(&Setup { seed, ..setup.clone() }).unwrap();
        let mut clean = unclean.clone();
        clean.setup.variants.clear();
        let outcome = subject("isr").run(&unclean, Detail::Outcome).unwrap();
        lost += usize::from(outcome.broken.is_some());
        holds(&clean);
    }
    println!("{lost} of 1000 seeds lose acknowledged writes");
    assert!(lost > 0);
}

#[test]
fn the_slowest_in_sync_replica_determines_the_latency() {
    let run = example("isr", "slowest-in-sync");
    let outcome = holds(&run);
    let after: Vec<u64> = outcome.tally.replied.values().map(|it| it.after_us).collect();
    // The first write takes the round trip to n2. The second one waits until n2 is removed from the ISR. The third
    // one takes the round trip to n1.
    assert_eq!((22_000, 2_000), (after[0], after[2]));
    assert!((30_000..200_000).contains(&after[1]), "{after:?}");
}

/// With the same delays and one write, Raft and KRaft do not wait for the distant replica.
#[test]
fn a_majority_does_not_wait_for_the_slowest() {
    let mut script = example("isr", "slowest-in-sync").script;
    let leads = Act::at_ms(1, Action::Expire(NodeId(0)));
    script.acts = vec![leads, script.acts.remove(0)];
    script.end.at_us = 90_000;
    let at_once = Setup { knobs: [("write_us".to_owned(), 0)].into(), ..Setup::default() };
    let subjects = [
        (subject("isr"), Setup::default()),
        (subject("kraft"), Setup::default()),
        (subject("raft"), at_once),
    ];
    let rows = compare(&subjects, &script).unwrap();
    let latency: Vec<_> = rows.iter().map(|row| row.latency_us.map(|(median, _)| median)).collect();
    assert_eq!(vec![Some(22_000), Some(2_000), Some(2_000)], latency);
}

#[test]
fn the_controller_is_numbered_after_the_brokers() {
    let run = example("isr", "min-insync");
    let mut simulation: Simulation<Isr> =
        TypedSubject::<Isr>::new().simulation(&run, false).unwrap();
    simulation.run();
    assert_eq!(4, simulation.nodes().len());
    assert!(matches!(simulation.nodes()[3].process, Some(Server::Controller(_))));
    assert_eq!(Some(NodeId(0)), simulation.nodes()[3].disk.partition.leader);
}
