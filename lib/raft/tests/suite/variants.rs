//! The simulation must reveal every broken variant of the core within a limited number of seeds.

use broken::Search;
use quorate_raft::LogIndex;

use crate::regressions;
use crate::simulation::{profile_of, run};
use crate::simulator::FaultProfile;

/// A broken variant, the number of the known mistake that it stands for, the number of seeds within which the
/// simulation must reveal it, and the change to the fault profile that makes it likely.
type Variant = (&'static str, u8, u64, fn(&mut FaultProfile));

const VARIANTS: &[Variant] = &[
    ("CommitsEarlierTerm", 1, 2_000, frequent_elections),
    ("StoresTermWithoutVote", 2, 10, unchanged),
    ("ClearsVoteOnStepDown", 2, 10, unchanged),
    ("ComparesLogLengthOnly", 3, 500, frequent_elections),
    ("CountsRefusalAsVote", 3, 100, unchanged),
    ("CommitsMiddleOfSorted", 4, 10, four_voters),
    ("KeepsLeadingInHigherTerm", 5, 100, unchanged),
    ("ChangesMembershipBeforeFirstCommit", 6, 500, membership_changes),
    ("CampaignsBeforeApplyingChange", 7, 500, membership_changes),
    ("LeavesJointBeforeCommit", 7, 100, membership_changes),
    ("ReadsBeforeFirstCommit", 9, 100, unchanged),
    ("ReusesReadRound", 9, 100, separated_leaders),
    ("AssumesThatFollowerIsQuorum", 9, 500, separated_leaders_of_five),
    ("LeaseCountsFollowersWithoutSupport", 10, 50, fortified),
    ("AcknowledgesBeforeSync", 11, 10, unchanged),
    ("AcknowledgesEmptyAppendBeforeSync", 15, 500, unchanged),
    ("NeverResendsConflict", 16, 100, unchanged),
    ("IgnoresHalfOfJoint", 17, 200, unchanged),
];

fn unchanged(_: &mut FaultProfile) {}

/// Frequent elections, and one entry at a time, as in figure 8 of the paper.
fn frequent_elections(profile: &mut FaultProfile) {
    *profile = FaultProfile {
        initial_members: 5,
        crash: 250,
        partition: 250,
        drop: 50,
        membership: 0,
        truncate: 0,
        transfer: 0,
        pre_vote: false,
        check_quorum: false,
        small_limits: false,
        one_by_one: true,
        latency_ms_max: 20,
        disk_ms_max: 10,
        election_ms: 100,
        client_ms_max: 40,
        ..*profile
    };
}

/// Leaders are separated from the others, and do not step down.
fn separated_leaders(profile: &mut FaultProfile) {
    *profile = FaultProfile {
        initial_members: 3,
        crash: 0,
        partition: 200,
        check_quorum: false,
        latency_ms_max: 20,
        disk_ms_max: 10,
        election_ms: 100,
        client_ms_max: 10,
        ..*profile
    };
}

/// As [`separated_leaders`]. A leader and a follower are no quorum.
fn separated_leaders_of_five(profile: &mut FaultProfile) {
    separated_leaders(profile);
    profile.initial_members = 5;
    profile.membership = 0;
    profile.partition = 50;
}

/// Followers support their leaders, and the support between their stores often ends.
fn fortified(profile: &mut FaultProfile) {
    profile.fortify = true;
    profile.support_loss = 200;
    profile.crash = profile.crash.max(50);
    profile.partition = profile.partition.max(50);
    profile.initial_members = profile.initial_members.max(3);
    profile.check_quorum = false;
    profile.election_ms = 100;
}

/// Groups with four voters.
fn four_voters(profile: &mut FaultProfile) {
    *profile = FaultProfile { initial_members: 4, membership: 0, ..*profile };
}

/// Frequent membership changes and elections.
fn membership_changes(profile: &mut FaultProfile) {
    *profile = FaultProfile {
        membership: 400,
        partition: 100,
        campaign: 200,
        small_limits: true,
        latency_ms_max: 20,
        election_ms: 100,
        ..*profile
    };
}

/// A random run would need thousands of seeds to add a replica again while one of its earlier acknowledgements is in
/// flight. So this check uses a fixed sequence of steps.
fn stale_acknowledgement(_: u64) -> Result<(), String> {
    match regressions::matched_after_a_rejoin() {
        LogIndex(0) => Ok(()),
        matched => {
            Err(format!("the leader assumes that an empty replica has all entries up to {matched}"))
        }
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    let mut search = Search::new("raft");
    for &(name, mistake, seeds, adapt) in VARIANTS {
        search.variant(name, Some(mistake), 1..=seeds, |seed| {
            let mut profile = profile_of(seed);
            adapt(&mut profile);
            run(seed, profile).map(drop)
        });
    }
    search.variant("AcceptsEarlierSession", Some(8), [1], stale_acknowledgement);
    search.end();
}
