//! Runs fixed seeds and stored plans, and checks that simulations are reproducible.
//!
//! `SIM_SEEDS` changes the number of seeds, and `SIM_FIRST_SEED` the first one.

use std::path::Path;
use std::process::Command;

use sim::claims;
use sim::profile::{RequestWeights, Support};
use sim::{Detail, Plan, Profile, Tally};

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(otherwise)
}

/// The default number of seeds. All kinds of events occur in them, except for rare ones, which runs with 10,000 seeds
/// must contain.
const SEEDS: u64 = 200;

#[test]
fn seeds_are_clean_and_contain_all_events() {
    let (first, seeds) = (number("SIM_FIRST_SEED", 1), number("SIM_SEEDS", SEEDS));
    let mut tally = Tally::default();
    for seed in first..first + seeds {
        let outcome = sim::run(&Plan::draw(seed), Detail::Nothing);
        if let Some(violation) = outcome.violation {
            panic!("seed {seed}: {violation}\nreplay: cargo run -p quorate-sim -- replay {seed}");
        }
        tally.merge(&outcome.tally);
    }
    let required = match (first, seeds) {
        (1, SEEDS..) => claims::required(claims::SEEDS_FOR_MOST.max(seeds)),
        _ => claims::required(seeds),
    };
    let missing = tally.missing(&required);
    assert!(missing.is_empty(), "these events have not occurred: {missing:?}");
}

/// Even with short entries, a request or an expired lease deletes any number of keys, and all members delete the same.
#[test]
fn entries_need_not_name_all_deleted_keys() {
    let mut tally = Tally::default();
    for seed in 1..=20 {
        let mut profile = Profile::draw(seed);
        (profile.write_batch_bytes_max, profile.ranges) = (Some(200), 0);
        profile.value_bytes_max = 8;
        profile.keys = 100;
        profile.clients = 16;
        profile.requests = 2_000;
        let RequestWeights { put, delete_range, grant, .. } = &mut profile.request_weights;
        (*put, *delete_range, *grant) = (90, 1, 12);
        let outcome = sim::run(&Plan::draw_in(seed, profile), Detail::Nothing);
        if let Some(violation) = outcome.violation {
            panic!("seed {seed}: {violation}");
        }
        tally.merge(&outcome.tally);
    }
    let leases = tally.of("lease with more keys than an entry can name");
    let large = tally.of("deletion of more keys than an entry can name");
    assert!(leases > 10 && large > 10, "{leases} leases, {large} large deletions");
}

/// If clocks stand still during pauses, a leader with a range lease can return stale data. If a quorum confirms the
/// reads, it cannot.
#[test]
fn only_range_leases_need_clocks_that_continue_during_pauses() {
    let violation = |seed, support| {
        let mut profile = Profile::draw(seed);
        profile.support = support;
        profile.clocks_stop_in_pauses = true;
        profile.faults = 40;
        profile.fault_weights.pause = 60;
        sim::run(&Plan::draw_in(seed, profile), Detail::Nothing).violation
    };
    for seed in 1..=60 {
        let found = violation(seed, Support::Fortified);
        assert!(found.is_none(), "seed {seed}: {found:?}");
    }
    assert!((1..=60).any(|seed| violation(seed, Support::Leased).is_some()));
}

/// These plans have once violated a rule. docs/reference/known-bugs.md describes the bug under the name of each file.
#[test]
fn stored_plans_are_clean() {
    let kept = Path::new(env!("CARGO_MANIFEST_DIR")).join("kept");
    let mut count = 0;
    for file in std::fs::read_dir(kept).unwrap() {
        let path = file.unwrap().path();
        let plan: Plan = serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
        let outcome = sim::run(&plan, Detail::Nothing);
        if let Some(violation) = outcome.violation {
            panic!("{}: {violation}", path.display());
        }
        assert!(outcome.tally.of("converged") > 0, "{} did not recover", path.display());
        count += 1;
    }
    assert!(count > 0, "there are no stored plans");
}

/// In seed 3318, a new leader confirms a read of a replica whose removal it has not applied yet. In seed 336, the log of a
/// member hangs for longer than several checkpoint intervals. In seeds 14 and 128, a keyspace is deleted during a write.
/// In seeds 187 and 723, a job ends although a replica violates the constraints. In seed 998, the only healthy replica that a
/// damaged leader can choose is leaving. In seed 1451, a disaster leaves only replicas without data.
#[test]
fn seeds_with_moves_that_have_failed_are_clean() {
    for seed in [14, 128, 187, 336, 723, 998, 1451, 3318] {
        if let Some(violation) = sim::run(&Plan::draw_with(seed, true), Detail::Nothing).violation {
            panic!("seed {seed}: {violation}");
        }
    }
}

/// In seed 4708, a keyspace is copied while its corruption check is unclear. In seed 5162, the only other voter of a data range needs
/// a snapshot, while an undecided write keeps the leader from applying the latest membership.
#[test]
fn seeds_with_several_ranges_that_have_failed_are_clean() {
    for seed in [401, 4708, 5162, 9641, 9702] {
        if let Some(violation) = sim::run(&Plan::draw_split(seed), Detail::Nothing).violation {
            panic!("seed {seed}: {violation}");
        }
    }
}

/// Two compactions ahead of their entries, and three recoveries.
#[test]
fn seeds_with_splits_that_have_failed_are_clean() {
    for seed in [3450, 8093, 4925, 6117, 9604] {
        if let Some(violation) = sim::run(&Plan::draw_resized(seed), Detail::Nothing).violation {
            panic!("seed {seed}: {violation}");
        }
    }
}

/// The check of a move wakes a leader whose disk is full, so it hands over its range at the very end of a turn.
#[test]
fn a_leader_may_step_down_when_it_wakes() {
    if let Some(violation) = sim::run(&Plan::draw(31_517_875_070_191), Detail::Nothing).violation {
        panic!("{violation}");
    }
}

/// A seed must have the same result in every process.
#[test]
fn a_seed_has_the_same_result_in_every_process() {
    let hash = |seed: u64| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-sim"));
        let output = command.args(["hash", &seed.to_string()]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    for seed in 1..=10 {
        let here = format!("{:016x}", sim::run(&Plan::draw(seed), Detail::Nothing).hash);
        assert_eq!([hash(seed), hash(seed)], [here.clone(), here], "seed {seed}");
    }
}

/// Recording the story must not change the simulation.
#[test]
fn recording_a_story_does_not_change_the_simulation() {
    let plan = Plan::draw(3);
    let quiet = sim::run(&plan, Detail::Nothing);
    let loud = sim::run(&plan, Detail::Everything);
    assert_eq!(quiet.hash, loud.hash);
    assert!(quiet.story.is_empty() && loud.story.len() > 100);
}
