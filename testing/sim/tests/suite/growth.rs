//! Saturated nodes split and spread their keyspace when nodes join, and others do not.

use std::collections::BTreeSet;

use catalog::SplitMode;
use placement::Placement;
use sim::cluster::growth::{Growth, Scenario};

/// One range serves about 60 puts per second.
const SATURATED: Scenario = Scenario {
    seed: 1,
    split: SplitMode::OnDemand,
    clients: 24,
    keys: 1000,
    write_us: 8_000,
    sync_us: 500,
    noise_percent: 0,
    has_faults: false,
};

fn data_leaders(placements: &[Placement]) -> usize {
    placements[1..].iter().map(|one| one.leader).collect::<BTreeSet<_>>().len()
}

#[test]
#[ignore = "night: takes minutes"]
fn a_saturated_keyspace_spreads_when_nodes_join_and_stays_until_its_load_ends() {
    let mut growth = Growth::start(SATURATED).unwrap();
    let before = growth.put(50).unwrap();
    assert!(growth.saturation().contains("a gain needs 6 nodes"), "{}", growth.saturation());
    assert_eq!(growth.placements().unwrap().len(), 1);

    growth.add_nodes().unwrap();
    let after = growth.put(80).unwrap();
    let spread = growth.placements().unwrap();
    assert!(after >= 2 * before, "{before} puts per second, and then {after}: {spread:?}");
    assert!(spread.len() >= 8 && data_leaders(&spread) >= 7, "{spread:?}");
    assert_eq!(growth.saturation(), "");

    // No node is saturated any more, and a new controller has never seen one that was.
    growth.put(70).unwrap();
    assert_eq!(growth.placements().unwrap(), spread);
    growth.restart_controller().unwrap();
    growth.put(30).unwrap();
    assert_eq!(growth.placements().unwrap()[0].saturated_at_per_s, spread[0].saturated_at_per_s);

    growth.keep_clients(1);
    growth.put(110).unwrap();
    let calm = growth.placements().unwrap();
    let home = calm[0].leader;
    assert!(calm.iter().all(|one| one.leader == home || one.on(home).is_none()), "{calm:?}");
    growth.finish().unwrap();
}

#[test]
#[ignore = "ci: slow without optimization"]
fn a_keyspace_keeps_its_only_range_if_a_split_is_forbidden_or_gains_nothing() {
    for (scenario, explanation) in [
        (Scenario { split: SplitMode::Never, ..SATURATED }, Some("--split never")),
        (Scenario { keys: 1, ..SATURATED }, Some("one key")),
        (Scenario { write_us: 0, sync_us: 200_000, ..SATURATED }, None),
        (Scenario { write_us: 100, clients: 3, noise_percent: 100, ..SATURATED }, None),
        (Scenario { write_us: 80_000, clients: 1, ..SATURATED }, None),
    ] {
        let mut growth = Growth::start(scenario).unwrap();
        growth.add_nodes().unwrap();
        growth.put(60).unwrap();
        let (ranges, problem) = (growth.placements().unwrap().len(), growth.saturation());
        let is_explained = explanation.map_or(problem.is_empty(), |text| problem.contains(text));
        assert!(ranges == 1 && is_explained, "{scenario:?}: {ranges} ranges; {problem}");
    }
}

#[test]
#[ignore = "night: simulates many clusters"]
fn a_saturated_keyspace_splits_although_the_power_fails() {
    for seed in 1..=4 {
        let mut growth = Growth::start(Scenario { seed, has_faults: true, ..SATURATED }).unwrap();
        growth.add_nodes().unwrap();
        growth.put(150).unwrap_or_else(|found| panic!("seed {seed}: {found:?}"));
        let ranges = growth.placements().map(|all| all.len());
        assert!(ranges.as_ref().is_ok_and(|&count| count > 4), "seed {seed}: {ranges:?}");
        growth.finish().unwrap_or_else(|found| panic!("seed {seed}: {found:?}"));
    }
}
