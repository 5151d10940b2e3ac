//! Runs simulated clusters with random faults.
//!
//! - `RAFT_SEEDS=n` runs n seeds instead of 200.
//! - `RAFT_FIRST_SEED=s` begins with seed s.
//! - `RAFT_TRACE=1` prints all inputs and outputs. Use it with a single seed.

use crate::checks::Violation;
use crate::rng::Rng;
use crate::simulator::{Counts, FaultProfile, Simulator};

/// The number of actions in a run before the faults end.
const STEPS: usize = 3_000;

pub(crate) fn profile_of(seed: u64) -> FaultProfile {
    let mut profile = FaultProfile::draw(&mut Rng::new(seed ^ 0x5eed));
    // A random generator of its own, so that the other settings of recorded seeds remain the same.
    profile.draw_versions(&mut Rng::new(seed ^ 0x7e45));
    profile
}

/// Runs a seed. Returns the number of events, and a digest of all inputs and outputs.
pub(crate) fn run(seed: u64, profile: FaultProfile) -> Result<(Counts, u64), Violation> {
    let mut simulator = Simulator::new(seed, profile);
    for _ in 0..STEPS {
        simulator.step()?;
    }
    simulator.recover()?;
    simulator.become_idle()?;
    Ok((simulator.counts, simulator.trace))
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_property_holds_in_every_seed() {
    let first = setting("RAFT_FIRST_SEED", 1);
    let seeds = setting("RAFT_SEEDS", 200);
    let mut counts = Counts::default();
    for seed in first..first + seeds {
        let result = std::panic::catch_unwind(|| run(seed, profile_of(seed)));
        let replay = format!(
            "seed {seed}; replay: RAFT_FIRST_SEED={seed} RAFT_SEEDS=1 RAFT_TRACE=1 \
             cargo test -p quorate-raft --test suite every_property -- --ignored"
        );
        match result {
            Ok(Ok((events, _))) => counts.merge(&events),
            Ok(Err(violation)) => panic!("{violation}\n{replay}"),
            Err(_) => panic!("the replica panicked\n{replay}"),
        }
    }
    println!("{seeds} seeds: {:#?}", counts.0);
    let common = COMMON.iter().filter(|_| seeds >= 200);
    let rare = RARE.iter().filter(|_| seeds >= 2000);
    for kind in common.chain(rare) {
        assert!(counts.0.contains_key(kind), "{kind} did not happen in {seeds} seeds");
    }
}

/// Events that must happen at least once in 200 seeds. Otherwise the runs do not test what they should.
const COMMON: [&str; 32] = [
    "append rejected",
    "blocked message",
    "conflicting entries replaced",
    "crash",
    "duplicate message",
    "election",
    "fetch for a peer",
    "fetch to apply",
    "idle group",
    "joint membership",
    "leader support",
    "leader support with an old version in the group",
    "lease",
    "lease with an old version in the group",
    "lost message",
    "membership",
    "partition",
    "proposal",
    "proposal refused",
    "read",
    "read confirmed by a follower",
    "read failed",
    "recovery",
    "snapshot installed",
    "snapshot lost",
    "support lost",
    "support withdrawn",
    "transfer",
    "truncation",
    "upgrade",
    "very late message",
    "writes lost in a crash",
];

/// Events that must happen at least once in 2,000 seeds.
const RARE: [&str; 1] = ["wiped replica added again"];

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in 1..=5 {
        assert_eq!(run(seed, profile_of(seed)), run(seed, profile_of(seed)));
    }
}
