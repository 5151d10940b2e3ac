//! Runs the procedures of three nodes against the real state machine, in seeded orders and with crashes.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

mod oracle;
mod scenarios;
mod simulation;
mod world;

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    let mut search = broken::Search::new("discovery");
    for name in [
        "ExpiresDeregisteredInstance",
        "ForgetsDeletions",
        "IgnoresLateHeartbeat",
        "IndexLacksRecentDeletion",
        "LocksForEndedSession",
        "MissesNewLockDelay",
        "ReleasesNextHolder",
        "SessionOutlivesRemovedCheck",
        "SetDropsHolder",
    ] {
        search.variant(name, None, 0..300, |seed| {
            simulation::run(seed);
            Ok(())
        });
    }
    search.end();
}
