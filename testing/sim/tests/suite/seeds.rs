//! Runs some seeds and the stored plans, and checks that simulations are reproducible.
//!
//! `cargo xtask ci` and `cargo xtask night` run many new seeds with the simulator's program.

use std::path::Path;
use std::process::Command;

use sim::profile::{RequestWeights, Support};
use sim::{Detail, Plan, Profile, Tally};

fn assert_clean(name: &str, plan: &Plan) {
    let outcome = sim::run(plan, Detail::Nothing);
    if let Some(violation) = outcome.violation {
        panic!("{violation}\nreplay: cargo xtask sim replay {name}");
    }
    assert!(outcome.tally.of("converged") > 0, "{name} did not recover");
}

#[test]
fn some_seeds_are_clean() {
    for seed in 1..=3 {
        assert_clean(&seed.to_string(), &Plan::draw(seed));
    }
}

#[test]
fn a_seed_with_splits_and_merges_is_clean() {
    assert_clean("3 --split-merge", &Plan::draw_split_merge(3));
}

/// The search ends with the first seed in which the members change while `default` is split.
#[test]
#[ignore = "ci: slow without optimization"]
fn seeds_with_splits_also_split_default() {
    let plans = (1..=100).map(Plan::draw_split).filter(|plan| plan.profile.splits_default);
    for plan in plans {
        let outcome = sim::run(&plan, Detail::Nothing);
        if let Some(violation) = outcome.violation {
            panic!("{violation}\nreplay: cargo xtask sim replay {} --split", plan.seed);
        }
        let events = ["split default: first split", "split default: member added"];
        if events.iter().all(|event| outcome.tally.of(event) > 0) {
            return;
        }
    }
    panic!("no seed has added a member to a split default");
}

/// Even with short entries, a request or an expired lease deletes any number of keys, and all members delete the same.
#[test]
#[ignore = "night: takes a minute"]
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
#[ignore = "night: takes a minute"]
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

/// These plans have once violated a rule. docs/internals/invariants.md names it.
#[test]
#[ignore = "ci: simulates many clusters"]
fn stored_plans_are_clean() {
    let kept = Path::new(env!("CARGO_MANIFEST_DIR")).join("kept");
    let reasons =
        std::fs::read_to_string(kept.join("../../../docs/internals/invariants.md")).unwrap();
    let mut count = 0;
    for file in std::fs::read_dir(kept).unwrap() {
        let path = file.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        let Some(stem) = name.strip_suffix(".json") else { continue };
        assert!(reasons.contains(&format!("`{stem}`")), "invariants.md does not explain {name}");
        let plan: Plan = serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
        assert_clean(&format!("testing/sim/kept/{name}"), &plan);
        count += 1;
    }
    assert!(count > 0, "there are no stored plans");
}

/// A seed must have the same result in every process.
#[test]
#[ignore = "ci: slow without optimization"]
fn a_seed_has_the_same_result_in_every_process() {
    let hash = |seed: u64| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-sim"));
        let output = command.args(["hash", &seed.to_string()]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    for seed in 1..=4 {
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
