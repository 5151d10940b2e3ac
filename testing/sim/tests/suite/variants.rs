//! The simulation of whole clusters must reveal some broken variants within a few seeds.
//!
//! The tests of each crate search for all of its variants. This test checks that the rules of the simulator work.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::Path;

use broken::Search;
use sim::plan::{Event, Fault, Planned};
use sim::{Detail, Plan, variants};

/// Searches for a seed with which the simulator reveals a variant.
fn search(name: &'static str, seeds: RangeInclusive<u64>) {
    let variant = variants::find(name).unwrap();
    let mut search = Search::new("sim");
    search.variant(name, variant.mistake, seeds, |seed| {
        let mut plan = Plan::draw(seed);
        variant.prepare(&mut plan);
        let outcome = sim::run(&plan, Detail::Nothing);
        // An assertion of a member may notice the mistake first. That says nothing about the simulator's rules.
        let violation = outcome.violation.filter(|violation| violation.rule != "no panics");
        violation.map_or(Ok(()), |violation| Err(violation.to_string()))
    });
    search.end();
}

/// Defines one test for each variant, so that the searches run in parallel.
macro_rules! searches {
    (#[$ignore:meta] $($test:ident: $name:literal, $seeds:expr;)*) => {$(
        #[test]
        #[$ignore]
        fn $test() {
            search($name, $seeds);
        }
    )*};
}

/// Each variant has the seeds with which the simulator must reveal it. To save time, many begin with a seed that has done so.
mod every_variant_is_caught {
    use super::*;

    // Each change shows that the main checkers still work: those of promises, of Raft, of histories, of moves, of splits, of upgrades
    // and of the margin.
    searches! {
        #[ignore = "ci: searches for seeds"]
        acknowledges_before_sync: "AcknowledgesBeforeSync", 1..=10;
        keeps_leading_in_higher_term: "KeepsLeadingInHigherTerm", 1..=10;
        reads_before_applying: "ReadsBeforeApplying", 1..=10;
        confuses_replica_and_node: "ConfusesReplicaAndNode", 1..=60;
        writes_during_first_split: "WritesDuringFirstSplit", 26..=125;
        writes_new_field_too_early: "WritesNewFieldTooEarly", 1..=20;
        old_leader_drops_field: "OldLeaderDropsField", 1..=40;
        finalizes_with_old_node: "FinalizesWithOldNode", 1..=40;
        counts_lagging_replicas: "CountsLaggingReplicas", 1..=100;
        margin_ignores_relays: "MarginIgnoresRelays", 1..=100;
    }

    searches! {
        #[ignore = "night: searches for seeds"]
        stores_term_without_vote: "StoresTermWithoutVote", 1..=10;
        stores_new_field_too_early: "StoresNewFieldTooEarly", 1..=40;
        hashes_with_newest_function: "HashesWithNewestFunction", 19..=118;
        skips_directory_sync: "SkipsDirectorySync", 6..=15;
        resends_forwarded_request: "ResendsForwardedRequest", 6..=65;
        retries_after_lost_connection: "RetriesAfterLostConnection", 6..=105;
        retries_in_next_term: "RetriesInNextTerm", 45..=144;
        never_relays: "NeverRelays", 17..=1016;
        keeps_refusal_for_ever: "KeepsRefusalForEver", 1..=200;
        alarms_for_one_dead_node: "AlarmsForOneDeadNode", 70..=269;
        hides_full_disks: "HidesFullDisks", 229..=628;
        writes_memtable_flush_before_log: "WritesMemtableFlushBeforeLog", 1..=20;
        waits_for_report_of_leader: "WaitsForReportOfLeader", 101..=300;
        stays_full: "StaysFull", 5..=64;
        never_reports_log_space: "NeverReportsLogSpace", 1..=60;
        never_retries_memtable_flush: "NeverRetriesMemtableFlush", 1..=60;
        ignores_failed_snapshot: "IgnoresFailedSnapshot", 1..=60;
        ignores_failed_import: "IgnoresFailedImport", 10..=69;
        leaves_snapshot_in_staging: "LeavesSnapshotInStaging", 3..=62;
        forgets_replica_too_early: "ForgetsReplicaTooEarly", 207..=306;
        bootstraps_replica_again: "BootstrapsReplicaAgain", 1..=60;
        removes_member_with_replicas: "RemovesMemberWithReplicas", 26..=142;
        hibernates_with_leases: "HibernatesWithLeases", 4..=63;
        adds_replica_too_early: "AddsReplicaTooEarly", 9..=64;
        balances_without_margin: "BalancesWithoutMargin", 1..=60;
        erases_replica_too_early: "ErasesReplicaTooEarly", 139..=238;
        removes_voter_first: "RemovesVoterFirst", 5..=64;
        reports_move_too_early: "ReportsMoveTooEarly", 1..=60;
        reuses_replica_id: "ReusesReplicaId", 13..=67;
        serves_replaced_replica: "ServesReplacedReplica", 1..=60;
        transfers_to_lagging_replica: "TransfersToLaggingReplica", 11..=70;
        paces_late_memtable_flushes: "PacesLateMemtableFlushes", 7..=66;
        ignores_new_members: "IgnoresNewMembers", 5..=64;
        waits_for_dead_loader: "WaitsForDeadLoader", 40..=139;
        bump_waits_for_all_ranges: "BumpWaitsForAllRanges", 22..=421;
        recovers_from_any_replica: "RecoversFromAnyReplica", 71..=170;
        skips_read_index_outside_default: "SkipsReadIndexOutsideDefault", 9..=28;
        watches_moved_replica: "WatchesMovedReplica", 5..=64;
        never_reads_ahead: "NeverReadsAhead", 3..=202;
        reuses_name_before_other_shard: "ReusesNameBeforeOtherShard", 79..=278;
        shard_acts_before_memtable_flush: "ShardActsBeforeMemtableFlush", 37..=236;
        stalled_shard_keeps_leaders: "StalledShardKeepsLeaders", 27..=226;
        trusts_other_shard_of_peer: "TrustsOtherShardOfPeer", 5..=404;
        sends_snapshot_during_split: "SendsSnapshotDuringSplit", 62..=261;
        ends_merge_before_last_step: "EndsMergeBeforeLastStep", 58..=257;
        copy_keeps_backups: "CopyKeepsBackups", 5..=104;
        copy_keeps_timelines: "CopyKeepsTimelines", 1..=100;
        hibernates_before_upload: "HibernatesBeforeUpload", 4..=63;
        confirms_despite_proposals: "ConfirmsDespiteProposals", 5..=104;
        backs_up_constrained_keyspace: "BacksUpConstrainedKeyspace", 1..=60;
    }

    /// Each variant must break the rule that is meant for it.
    #[test]
    #[ignore = "night: searches for seeds"]
    fn each_rule_about_commit_wait_works() {
        let mut search = Search::new("commit-wait");
        for (name, rule) in [
            ("SkipsCommitWait", "a write is hidden until its time has passed"),
            ("ShowsWriteEarlyToWatch", "a write is hidden until its time has passed"),
            ("StampsEarliestTime", "commit times follow real time across keyspaces"),
            ("ReadsAtTimeWithReadIndex", "reads at one time are a consistent cut"),
        ] {
            // The list has no variants of the crate `keyspace`.
            let variant = variants::find(name).or(variants::find("SkipsCommitWait")).unwrap();
            search.variant(name, None, 1..=40, |seed| {
                let mut plan = Plan::draw(seed);
                variant.prepare(&mut plan);
                match sim::run(&plan, Detail::Nothing).violation {
                    Some(found) if found.rule == rule => Err(found.to_string()),
                    _ => Ok(()),
                }
            });
        }
        search.end();
    }

    /// A new leader uses its clock, although that is behind the one of its predecessor.
    #[test]
    #[ignore = "night: searches for seeds"]
    fn forgets_latest_commit_time() {
        let mut search = Search::new("commit times");
        search.variant("ForgetsLatestCommitTime", None, 1..=20, |seed| {
            // The others would outvote a single clock, so all go back.
            let mut plan = Plan::draw(seed);
            let at_us = plan.events[plan.events.len() / 3].at_us;
            for at in 0..plan.profile.members {
                let jump = Fault::ClockJump { at, wall_s: -200_000, monotonic_us: 0 };
                plan.events.push(Planned { at_us, event: Event::Fault(jump) });
            }
            plan.events.sort_by_key(|planned| planned.at_us);
            match sim::run(&plan, Detail::Nothing).violation {
                Some(found) if found.rule == "commit times never decrease" => {
                    Err(found.to_string())
                }
                _ => Ok(()),
            }
        });
        search.end();
    }

    /// The tests of their own crates catch these variants, too. Here each shows that one rule about backups works.
    #[test]
    #[ignore = "night: searches for seeds"]
    fn each_rule_about_backups_works() {
        let mut search = Search::new("simulated backups");
        for (name, first, rule) in [
            ("DataRangeKeepsNothing", 25, "each gap has a reason"),
            ("RestoresWholeSegments", 1, "a listed moment can be restored"),
            ("BacksUpOnlyKeys", 8, "a restore returns the state of its moment"),
            ("TakesSilentKeyspaceForIdle", 1, "a backup is complete up to the time that it claims"),
            ("ExpiresBaseOfKeptMoment", 5, "a moment remains for its retention"),
        ] {
            search.variant(name, None, first..=200, |seed| {
                let mut plan = Plan::draw_split_merge(seed);
                plan.add_backups(1);
                let violation = sim::run(&plan, Detail::Nothing).violation;
                violation
                    .filter(|found| found.rule == rule)
                    .map_or(Ok(()), |found| Err(found.to_string()))
            });
        }
        search.end();
    }

    /// A recovery brings back the key of a former holder, and the guard ignores the token floor.
    #[test]
    #[ignore = "night: searches for seeds"]
    fn the_rule_about_fencing_tokens_works() {
        let mut search = Search::new("fencing");
        search.variant("RevivesOldTokens", None, 47..=446, |seed| {
            match sim::run(&Plan::draw_split(seed), Detail::Nothing).violation {
                Some(found) if found.rule == "an old fencing token stays invalid" => {
                    Err(found.to_string())
                }
                _ => Ok(()),
            }
        });
        search.end();
    }

    /// Another cluster that continues the same data would begin at the same revision.
    #[test]
    #[ignore = "night: searches for seeds"]
    fn a_recovery_takes_its_revision_from_the_clock() {
        let mut search = Search::new("forks");
        search.variant("BumpsByConstant", None, 1..=100, |seed| {
            let violation = sim::run(&Plan::draw_split_merge(seed), Detail::Nothing).violation;
            violation.map_or(Ok(()), |violation| Err(violation.to_string()))
        });
        search.end();
    }

    /// A forwarded watch continues at a follower that is cut off.
    #[test]
    #[ignore = "night: searches for seeds"]
    fn progress_never_goes_back() {
        let mut search = Search::new("bookmarks");
        search.variant("BookmarksFollowLaggingHub", None, 50..=449, |seed| {
            let violation = sim::run(&Plan::draw(seed), Detail::Nothing).violation;
            violation.map_or(Ok(()), |violation| Err(violation.to_string()))
        });
        search.end();
    }

    /// The shard of an uninitialized right-hand range reads the engine after another shard has written the keys. The state notices that
    /// with an assertion.
    #[test]
    #[ignore = "night: searches for seeds"]
    fn lent_right_hand_keeps_its_snapshot() {
        let mut search = Search::new("loans");
        search.variant("ReloadsLentRightHand", None, 1..=60, |seed| {
            let violation = sim::run(&Plan::draw_split_merge(seed), Detail::Nothing).violation;
            violation.map_or(Ok(()), |violation| Err(violation.to_string()))
        });
        search.end();
    }
}

/// Adds the names of all variants in a file or a directory.
fn collect_names(path: &Path, names: &mut BTreeSet<String>) {
    if path.is_dir() {
        for entry in std::fs::read_dir(path).unwrap() {
            collect_names(&entry.unwrap().path(), names);
        }
        return;
    }
    let text = std::fs::read_to_string(path).unwrap();
    let comments = text.lines().filter_map(|line| line.trim_start().strip_prefix("// broken "));
    names.extend(comments.filter_map(|comment| Some(comment.split_once(':')?.0.to_owned())));
}

/// Activating a name that does not exist has no effect, so a mistake in the list would remain unnoticed.
#[test]
fn the_list_contains_all_variants_of_the_sources() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut names = BTreeSet::new();
    for path in [
        "lib/raft",
        "lib/storage",
        "lib/multiraft",
        "crates/core/placement",
        "crates/core/catalog",
        "crates/core/control",
        "crates/core/node-core",
    ] {
        collect_names(&root.join(path).join("src"), &mut names);
    }
    collect_names(&root.join("crates/core/keyspace/src/next.rs"), &mut names);
    // Too few seeds lose a quorum in the moment that it needs, so a test of the catalog has this one.
    names.remove("RecoversEarlierVersion");
    collect_names(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), &mut names);
    // No simulated node belongs to a node set, or opens a connection. These modules search for their variants themselves.
    let mut elsewhere = BTreeSet::new();
    for module in ["control/src/bootstrap", "control/src/identities.rs"] {
        collect_names(&root.join("crates/core").join(module), &mut elsewhere);
    }
    names.retain(|name| !elsewhere.contains(name));
    let listed = variants::VARIANTS.iter().map(|variant| variant.name.to_owned());
    assert_eq!(listed.collect::<BTreeSet<_>>(), names);
}
