//! Runs the job, the gates and the state machine of the copy without a network.

#![expect(clippy::unwrap_used, reason = "a failed test panics")]

mod copy;
mod executor;
mod handover;
mod network;
mod simulation;
mod store;
mod world;

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    let mut search = broken::Search::new("migration");
    for name in [
        "ExpiresLeasesOfCopy",
        "LiftsAlarmOfSuccessor",
        "RetriesLostWriteAtSource",
        "ReplaysFragmentAsRevision",
        "TakesOverBeforeLastEvents",
        "TakesOverWithOldUsers",
        "TakesOverWithoutLastLeases",
        "TrustsOldStage",
    ] {
        search.variant(name, None, 0..1000, |seed| {
            simulation::migrate(seed);
            Ok(())
        });
    }
    let late_alarm = simulation::a_late_alarm_only_delays_a_write_but_a_foreign_one_refuses_it;
    let scenarios: [(_, fn()); 8] = [
        ("LeavesLateAlarmWhileBusy", late_alarm),
        ("PassesOnLateAlarm", late_alarm),
        ("FollowsOtherTimeline", simulation::a_source_on_another_timeline_halts_the_job),
        (
            "LiftsInheritedFreeze",
            simulation::a_survivor_that_has_missed_the_cutover_keeps_the_freeze,
        ),
        (
            "ReadsSupersededSource",
            simulation::a_survivor_that_has_missed_the_cutover_keeps_the_freeze,
        ),
        ("FollowsRebuiltSource", simulation::a_rebuilt_source_does_not_change_the_copy),
        ("AcceptsDeposedSession", copy::a_deposed_session_cannot_take_over),
        ("ReplaysForDeposedJob", copy::a_deposed_job_cannot_change_the_copy),
    ];
    for (name, scenario) in scenarios {
        search.variant(name, None, 0..=0, |_| {
            scenario();
            Ok(())
        });
    }
    search.end();
}
