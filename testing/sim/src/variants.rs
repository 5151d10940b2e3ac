//! Known mistakes in the members' code, which the simulator can activate to test its checks.
//!
//! The crate [`broken`] describes how they are compiled. This list contains those of `raft`, `storage`, `multiraft`,
//! `placement`, `catalog` and `node-core`, and of the simulated frontends.
//! Some of them only cause damage in rare situations, so the tests of their own crates are more likely to
//! reveal them than the simulator.

use crate::plan::{Event, Fault, Plan, Planned};
use crate::profile::{CommitWaitProfile, Support};

/// A broken variant.
#[derive(Clone, Copy, Debug)]
pub struct Variant {
    /// The name in the comment that describes the mistake.
    pub name: &'static str,
    /// The number of the known mistake in `docs/internals/verification.md`.
    pub mistake: Option<u8>,
    /// Changes the settings of a run so that the mistake can have an effect.
    prepare: fn(&mut Plan),
}

const fn variant(name: &'static str, mistake: u8) -> Variant {
    Variant { name, mistake: Some(mistake), prepare: |_| () }
}

const fn prepared(name: &'static str, mistake: u8, prepare: fn(&mut Plan)) -> Variant {
    Variant { name, mistake: Some(mistake), prepare }
}

fn with_keyspaces(plan: &mut Plan) {
    plan.profile.with_keyspaces(2);
}

/// There are more nodes than replicas, and memtable flushes are rare, so that a restart repeats many changes of the list.
fn with_moves(plan: &mut Plan) {
    with_keyspaces(plan);
    (plan.profile.members, plan.profile.memtable_flush_us) =
        (plan.profile.members.max(4), 30_000_000);
}

/// The only fault is the long absence of a node, which begins while the first keyspaces are loaded.
fn with_early_death(plan: &mut Plan) {
    with_moves(plan);
    plan.profile.with_keyspaces(4);
    plan.events.retain(|planned| !matches!(planned.event, Event::Fault(_)));
    let event = Event::Fault(Fault::Kill { at: plan.seed, for_us: 25_000_000 });
    plan.events.push(Planned { at_us: 2 * plan.profile.election_us + 1_000_000, event });
    plan.events.sort_by_key(|planned| planned.at_us);
}

/// One keyspace is deleted and created again many times. Neither a fault nor an old lease delays its successor, so a shard
/// can miss both changes in one stall.
fn with_one_name(Plan { profile, events, .. }: &mut Plan) {
    profile.with_keyspaces(1);
    (profile.members, profile.seconds, profile.support) = (3, 60, Support::Fortified);
    events.clear();
}

/// An operator upgrades all members, returns some, and finalizes.
fn with_upgrade(plan: &mut Plan) {
    plan.add_rolling_upgrade();
}

/// The keyspaces have several ranges.
fn with_splits(plan: &mut Plan) {
    *plan = Plan::draw_split(plan.seed);
}

/// Their ranges split and merge.
fn with_splits_and_merges(plan: &mut Plan) {
    *plan = Plan::draw_split_merge(plan.seed);
}

/// `default` is one of them.
fn with_split_default(plan: &mut Plan) {
    with_splits_and_merges(plan);
    plan.profile.splits_default = true;
}

/// The keyspaces have backups, unless they have constraints.
fn with_backups(plan: &mut Plan) {
    with_keyspaces(plan);
    plan.add_backups(1);
    if let Some(backups) = &mut plan.profile.backups {
        backups.allows_constrained = false;
    }
}

/// A range can hibernate between two segments.
fn with_rare_segments(plan: &mut Plan) {
    with_backups(plan);
    plan.profile.memtable_flush_us = 50_000;
    if let Some(backups) = &mut plan.profile.backups {
        backups.interval_ms = 3_000;
    }
}

/// All clocks agree, and the index follows quickly.
fn with_exact_backups(plan: &mut Plan) {
    with_backups(plan);
    with_leases(plan);
    plan.profile.wall_error_s = 0;
    plan.profile.drift_ppm = 0;
    plan.events.retain(|planned| !matches!(planned.event, Event::Fault(Fault::ClockJump { .. })));
    if let Some(backups) = &mut plan.profile.backups {
        backups.interval_ms = 100;
    }
}

/// The clocks keep their bounds, which are larger than most delays.
fn with_commit_wait(plan: &mut Plan) {
    plan.set_commit_wait(CommitWaitProfile { error_us: 50_000, are_bounds_true: true });
}

/// The time of a write passes before it is committed.
fn with_short_commit_wait(plan: &mut Plan) {
    plan.set_commit_wait(CommitWaitProfile { error_us: 200, are_bounds_true: true });
}

/// A quorum confirms reads.
fn without_leases(Plan { profile, .. }: &mut Plan) {
    profile.support = Support::Timers;
}

fn with_leases(Plan { profile, .. }: &mut Plan) {
    profile.support = Support::Leased;
    // Range leases do not tolerate this, so no drawn plan has both.
    profile.clocks_stop_in_pauses = false;
}

fn with_heartbeats(plan: &mut Plan) {
    with_moves(plan);
    with_leases(plan);
}

/// A run ends with partial failures if its seed is a multiple of three. Without the events before them, it takes much less time.
fn with_only_partial_failures(plan: &mut Plan) {
    with_heartbeats(plan);
    plan.seed = plan.seed % (u64::MAX / 3) * 3;
    plan.events.clear();
    plan.profile.backups = None;
    plan.profile.seconds = 3;
}

/// A run tries a promise if its seed leaves the remainder two. Three nodes have the least margin.
fn with_only_a_promise(plan: &mut Plan) {
    with_only_partial_failures(plan);
    plan.seed += 2;
    plan.profile.members = 3;
}

/// A leader and a follower are no quorum.
fn with_five_members(plan: &mut Plan) {
    without_leases(plan);
    plan.profile.members = 5;
}

fn with_disk_reserve(Plan { profile, .. }: &mut Plan) {
    profile.disk_reserve_bytes = 8_000;
}

/// All faults are full disks. The log soon needs another file, and members use all free space.
fn with_full_logs(Plan { profile, events, .. }: &mut Plan) {
    (profile.segment_bytes, profile.value_bytes_max) = (8 << 10, 2_000);
    profile.disk_reserve_bytes = 0;
    for (at, planned) in (0..).zip(events) {
        if let Event::Fault(fault) = &mut planned.event {
            *fault = Fault::FullDisk { at, for_us: 10_000_000, left_bytes: 0 };
        }
    }
}

/// A follower that lags needs a snapshot.
fn with_short_logs(Plan { profile, .. }: &mut Plan) {
    (profile.catchup_entries, profile.memtable_flush_us) = (0, 50_000);
}

/// Memtable flushes often find the disk full.
fn with_full_states(plan: &mut Plan) {
    with_full_logs(plan);
    with_short_logs(plan);
}

fn with_slow_memtable_flushes(Plan { profile, .. }: &mut Plan) {
    (profile.memtable_flush_takes_us, profile.flush_write_bytes) = (2_000_000, 10_000);
}

/// A missing memtable flush is noticed only after many turns.
fn with_many_memtable_flushes(Plan { profile, .. }: &mut Plan) {
    (profile.memtable_flush_us, profile.requests) = (500_000, 4_000);
}

/// All variants that the simulator can activate.
pub const VARIANTS: &[Variant] = &[
    // raft
    variant("CommitsEarlierTerm", 1),
    variant("StoresTermWithoutVote", 2),
    variant("ClearsVoteOnStepDown", 2),
    variant("ComparesLogLengthOnly", 3),
    variant("CountsRefusalAsVote", 3),
    variant("CommitsMiddleOfSorted", 4),
    variant("KeepsLeadingInHigherTerm", 5),
    variant("ChangesMembershipBeforeFirstCommit", 6),
    variant("CampaignsBeforeApplyingChange", 7),
    variant("LeavesJointBeforeCommit", 7),
    variant("AcceptsEarlierSession", 8),
    prepared("ReadsBeforeFirstCommit", 9, without_leases),
    prepared("ReusesReadRound", 9, without_leases),
    prepared("AssumesThatFollowerIsQuorum", 9, with_five_members),
    prepared("LeaseCountsFollowersWithoutSupport", 10, with_leases),
    variant("AcknowledgesBeforeSync", 11),
    variant("AcknowledgesEmptyAppendBeforeSync", 15),
    variant("NeverResendsConflict", 16),
    variant("IgnoresHalfOfJoint", 17),
    // storage
    Variant { name: "SkipsSyncOfSortedFile", mistake: None, prepare: |_| () },
    Variant { name: "RenamesUnsyncedManifest", mistake: None, prepare: |_| () },
    Variant { name: "DropsTombstonesTooEarly", mistake: None, prepare: |_| () },
    Variant { name: "IgnoresBlockChecksum", mistake: None, prepare: |_| () },
    variant("RetriesFailedSync", 11),
    variant("SkipsDirectorySync", 11),
    variant("TreatsCorruptionAsTornWrite", 13),
    variant("ReplaysOverwrittenEntries", 13),
    variant("TreatsReadErrorAsEndOfLog", 14),
    // store
    prepared("IgnoresClockDrift", 10, with_leases),
    prepared("PromisesWithoutWriting", 11, with_leases),
    Variant { name: "TrustsHangingDisk", mistake: None, prepare: with_leases },
    // node and placement
    Variant { name: "WritesMemtableFlushBeforeLog", mistake: None, prepare: |_| () },
    Variant { name: "WaitsForReportOfLeader", mistake: None, prepare: with_many_memtable_flushes },
    Variant { name: "StaysFull", mistake: None, prepare: with_disk_reserve },
    Variant { name: "NeverReportsLogSpace", mistake: None, prepare: with_full_logs },
    Variant { name: "NeverRetriesMemtableFlush", mistake: None, prepare: with_full_states },
    Variant { name: "IgnoresFailedSnapshot", mistake: None, prepare: with_short_logs },
    Variant { name: "IgnoresFailedImport", mistake: None, prepare: with_short_logs },
    Variant { name: "LeavesSnapshotInStaging", mistake: None, prepare: with_short_logs },
    Variant {
        name: "PacesLateMemtableFlushes",
        mistake: None,
        prepare: with_slow_memtable_flushes,
    },
    Variant { name: "ConfusesReplicaAndNode", mistake: None, prepare: with_keyspaces },
    Variant { name: "ForgetsReplicaTooEarly", mistake: None, prepare: with_keyspaces },
    Variant { name: "BootstrapsReplicaAgain", mistake: None, prepare: with_keyspaces },
    Variant { name: "RemovesMemberWithReplicas", mistake: None, prepare: with_keyspaces },
    Variant { name: "HibernatesWithLeases", mistake: None, prepare: with_keyspaces },
    Variant { name: "AddsReplicaTooEarly", mistake: None, prepare: with_moves },
    Variant { name: "BalancesWithoutMargin", mistake: None, prepare: with_moves },
    Variant { name: "ErasesReplicaTooEarly", mistake: None, prepare: with_moves },
    Variant { name: "RemovesVoterFirst", mistake: None, prepare: with_moves },
    Variant { name: "ReportsMoveTooEarly", mistake: None, prepare: with_moves },
    Variant { name: "ReusesReplicaId", mistake: None, prepare: with_moves },
    Variant { name: "ServesReplacedReplica", mistake: None, prepare: with_moves },
    Variant { name: "TransfersToLaggingReplica", mistake: None, prepare: with_moves },
    Variant { name: "ReadsBeforeApplying", mistake: None, prepare: |_| () },
    Variant { name: "ResendsForwardedRequest", mistake: None, prepare: |_| () },
    Variant { name: "RetriesAfterLostConnection", mistake: None, prepare: |_| () },
    Variant { name: "RetriesInNextTerm", mistake: None, prepare: |_| () },
    Variant { name: "NeverRelays", mistake: None, prepare: with_only_partial_failures },
    Variant { name: "IgnoresReportsOnDistantPeers", mistake: None, prepare: with_heartbeats },
    Variant { name: "KeepsRefusalForEver", mistake: None, prepare: with_heartbeats },
    Variant { name: "ReadWaitsForNotice", mistake: None, prepare: with_keyspaces },
    Variant { name: "WatchWaitsForNotice", mistake: None, prepare: with_keyspaces },
    Variant { name: "NeverReadsAhead", mistake: None, prepare: with_splits },
    Variant { name: "ReusesNameBeforeOtherShard", mistake: None, prepare: with_one_name },
    Variant { name: "ShardActsBeforeMemtableFlush", mistake: None, prepare: with_moves },
    Variant { name: "StalledShardKeepsLeaders", mistake: None, prepare: with_moves },
    Variant { name: "TrustsOtherShardOfPeer", mistake: None, prepare: with_moves },
    Variant { name: "LeavesSilentShardBehind", mistake: None, prepare: with_splits_and_merges },
    Variant { name: "StartsWithoutNodes", mistake: None, prepare: with_splits_and_merges },
    Variant { name: "FollowedSequencerHibernates", mistake: None, prepare: with_splits },
    Variant { name: "KeepsViewOfIdleSequencer", mistake: None, prepare: with_splits },
    Variant { name: "LeadsBesideStalledSequencer", mistake: None, prepare: with_splits },
    Variant { name: "LeadsWithoutFirstShard", mistake: None, prepare: with_splits },
    Variant { name: "LendsPartitionInUse", mistake: None, prepare: with_splits_and_merges },
    Variant { name: "AnswersFenceOnce", mistake: None, prepare: with_moves },
    Variant { name: "CopyKeepsBackups", mistake: None, prepare: with_backups },
    Variant { name: "CopyKeepsTimelines", mistake: None, prepare: with_keyspaces },
    Variant { name: "AwaitsResponseOnBrokenLink", mistake: None, prepare: with_moves },
    Variant { name: "RouterHibernatesThroughElection", mistake: None, prepare: with_splits },
    Variant { name: "ImportsIntoLentRightHand", mistake: None, prepare: with_splits_and_merges },
    Variant { name: "ReloadsLentRightHand", mistake: None, prepare: with_splits_and_merges },
    Variant { name: "AnswersAheadOfSequencer", mistake: None, prepare: with_splits },
    Variant { name: "WaitsForTimeoutAtSilentNode", mistake: None, prepare: with_splits },
    Variant { name: "WritesDuringFirstSplit", mistake: None, prepare: with_splits_and_merges },
    Variant { name: "OverwritesNewerRightHand", mistake: None, prepare: with_splits_and_merges },
    Variant { name: "SendsSnapshotDuringSplit", mistake: None, prepare: with_splits_and_merges },
    Variant { name: "EndsMergeBeforeLastStep", mistake: None, prepare: with_splits_and_merges },
    Variant { name: "BootstrapsWithLatestSpan", mistake: None, prepare: with_splits_and_merges },
    Variant { name: "HibernatesBeforeUpload", mistake: None, prepare: with_rare_segments },
    Variant { name: "ConfirmsDespiteProposals", mistake: None, prepare: with_exact_backups },
    Variant { name: "SkipsCommitWait", mistake: None, prepare: with_commit_wait },
    Variant { name: "ShowsWriteEarlyToWatch", mistake: None, prepare: with_commit_wait },
    Variant { name: "ReadsAtTimeWithReadIndex", mistake: None, prepare: with_short_commit_wait },
    // catalog
    Variant { name: "BacksUpConstrainedKeyspace", mistake: None, prepare: with_backups },
    Variant { name: "SplitsWhileOnAllMembers", mistake: None, prepare: with_split_default },
    Variant { name: "IgnoresNewMembers", mistake: None, prepare: |_| () },
    Variant { name: "AlarmsForOneDeadNode", mistake: None, prepare: with_heartbeats },
    Variant { name: "CountsLaggingReplicas", mistake: None, prepare: with_only_a_promise },
    Variant { name: "MarginIgnoresRelays", mistake: None, prepare: with_only_a_promise },
    Variant { name: "HidesFullDisks", mistake: None, prepare: with_heartbeats },
    Variant { name: "WaitsForDeadLoader", mistake: None, prepare: with_early_death },
    Variant { name: "ReusesLostIds", mistake: None, prepare: with_splits },
    Variant { name: "BumpWaitsForAllRanges", mistake: None, prepare: with_splits },
    Variant { name: "CountsOnlyEndedRecoveries", mistake: None, prepare: with_splits },
    Variant { name: "RecoversFromAnyReplica", mistake: None, prepare: with_moves },
    // upgrades
    Variant { name: "WritesNewFieldTooEarly", mistake: None, prepare: with_upgrade },
    Variant { name: "StoresNewFieldTooEarly", mistake: None, prepare: with_upgrade },
    Variant { name: "OldLeaderDropsField", mistake: None, prepare: with_upgrade },
    Variant { name: "FinalizesWithOldNode", mistake: None, prepare: with_upgrade },
    Variant { name: "HashesWithNewestFunction", mistake: None, prepare: with_upgrade },
    // the simulated frontends
    Variant { name: "SkipsReadIndexOutsideDefault", mistake: None, prepare: with_keyspaces },
    Variant { name: "WatchesMovedReplica", mistake: None, prepare: with_moves },
];

/// The variant with this name.
#[must_use]
pub fn find(name: &str) -> Option<&'static Variant> {
    VARIANTS.iter().find(|variant| variant.name == name)
}

impl Variant {
    /// Changes a plan so that the mistake can have an effect.
    pub fn prepare(&self, plan: &mut Plan) {
        (self.prepare)(plan);
    }
}
