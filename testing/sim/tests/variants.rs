//! The simulation of whole clusters must reveal some broken variants within a few seeds.
//!
//! The tests of each crate search for all of its variants. This test checks that the rules of the simulator work.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::Path;

use broken::Search;
use sim::{Detail, Plan, variants};

/// A broken variant, and the seeds with which the simulator must reveal it. To save time, many begin with a seed that has done so.
const VARIANTS: [(&str, RangeInclusive<u64>); 40] = [
    ("AcknowledgesBeforeSync", 1..=10),
    ("StoresTermWithoutVote", 1..=10),
    ("KeepsLeadingInHigherTerm", 1..=10),
    ("SkipsDirectorySync", 6..=15),
    ("ReadsBeforeApplying", 1..=10),
    ("ResendsForwardedRequest", 1..=60),
    ("RepeatsAfterLostConnection", 1..=100),
    ("RepeatsInNextTerm", 22..=121),
    ("NeverRelays", 12..=211),
    ("WritesCheckpointBeforeLog", 1..=20),
    ("WaitsForReportOfLeader", 58..=257),
    ("StaysFull", 5..=64),
    ("NeverReportsLogSpace", 1..=60),
    ("NeverRepeatsCheckpoint", 1..=60),
    ("IgnoresFailedSnapshot", 1..=60),
    ("IgnoresFailedImport", 10..=69),
    ("LeavesSnapshotInStaging", 1..=60),
    ("ConfusesReplicaAndNode", 1..=60),
    ("ForgetsReplicaTooEarly", 107..=206),
    ("FoundsReplicaAgain", 1..=60),
    ("RemovesMemberWithReplicas", 4..=120),
    ("SleepsWithLeases", 1..=60),
    ("AddsReplicaTooEarly", 9..=64),
    ("BalancesWithoutMargin", 1..=60),
    ("ErasesReplicaTooEarly", 102..=201),
    ("RemovesVoterFirst", 1..=60),
    ("ReportsMoveTooEarly", 1..=60),
    ("ReusesReplicaId", 13..=67),
    ("ServesReplacedReplica", 1..=60),
    ("TransfersToLaggingReplica", 6..=65),
    ("PacesLateCheckpoints", 1..=60),
    ("IgnoresNewMembers", 5..=64),
    ("WaitsForDeadLoader", 28..=127),
    ("RecoversFromAnyReplica", 56..=155),
    ("SkipsReadIndexOutsideDefault", 9..=28),
    ("WatchesMovedReplica", 1..=60),
    ("NeverReadsAhead", 1..=200),
    ("RoutesLostWriteAgain", 1..=200),
    ("WritesDuringFirstSplit", 22..=121),
    ("SendsSnapshotDuringSplit", 46..=245),
];

fn run(seed: u64, variant: &variants::Variant) -> Result<(), String> {
    let mut plan = Plan::draw(seed);
    variant.prepare(&mut plan);
    let outcome = sim::run(&plan, Detail::Nothing);
    // An assertion of a member may notice the mistake first. That says nothing about the simulator's rules.
    let violation = outcome.violation.filter(|violation| violation.rule != "no panics");
    violation.map_or(Ok(()), |violation| Err(violation.to_string()))
}

#[test]
fn every_variant_is_caught() {
    let mut search = Search::new("sim");
    for (name, seeds) in VARIANTS {
        let variant = variants::find(name).unwrap();
        search.variant(name, variant.mistake, seeds, |seed| run(seed, variant));
    }
    search.end();
}

/// A node misses a split, receives a snapshot of the heir, and applies the split afterwards. If that overwrites the heir, its next
/// checkpoint notices it with an assertion.
#[test]
fn late_split_keeps_newer_replica() {
    let violation = |seed| sim::run(&Plan::draw_resized(seed), Detail::Nothing).violation;
    let (mut search, last) = (Search::new("late split"), std::cell::Cell::new(0));
    search.variant("OverwritesNewerHeir", None, 19..=218, |seed| {
        last.set(seed);
        violation(seed).map_or(Ok(()), |violation| Err(violation.to_string()))
    });
    search.end();
    assert_eq!(violation(last.get()).map(|violation| violation.to_string()), None);
}

/// Adds the names of all variants in the sources below `directory`.
fn collect_names(directory: &Path, names: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect_names(&path, names);
            continue;
        }
        let text = std::fs::read_to_string(&path).unwrap();
        let comments = text.lines().filter_map(|line| line.trim_start().strip_prefix("// broken "));
        names.extend(comments.filter_map(|comment| Some(comment.split_once(':')?.0.to_owned())));
    }
}

/// Activating a name that does not exist has no effect, so a mistake in the list would remain unnoticed.
#[test]
fn the_list_contains_all_variants_of_the_sources() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../crates");
    let mut names = BTreeSet::new();
    for name in ["raft", "storage", "multiraft", "placement", "catalog", "node"] {
        collect_names(&crates.join(name).join("src"), &mut names);
    }
    collect_names(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), &mut names);
    let listed = variants::VARIANTS.iter().map(|variant| variant.name.to_owned());
    assert_eq!(listed.collect::<BTreeSet<_>>(), names);
}
