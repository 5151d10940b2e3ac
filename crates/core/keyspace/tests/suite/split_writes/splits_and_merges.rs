//! Splits and merges at chosen moments. The random schedules and the tests of reads have them, too.

use keyspace::{Request, Response};
use multiraft::RangeId;
use proto::etcdserverpb as pb;

use super::harness::{A, B, C, Keyspace, PATIENCE, SEQUENCER};
use super::traps::{grant, leased, list, put};

/// The broken variants that one of these tests reveals.
pub(crate) const VARIANTS: &[(&str, fn())] = &[
    ("FirstSplitForgetsLeasedRanges", a_lease_keeps_its_keys_through_splits_and_merges),
    ("IgnoresNewSpan", a_write_during_a_split_reaches_the_right_hand),
    ("MergesDespiteWrite", write_during_merge_survives),
    ("MergesRangeWithHistory", only_a_range_without_history_is_merged),
    ("SplitOrMergeForgetsLastRevision", a_right_hand_starts_with_the_last_revision_of_its_keys),
    ("WritesDuringSplitOrMerge", a_write_during_a_split_reaches_the_right_hand),
];

/// Writes the key `a`, and compacts there.
pub(super) fn compact(keyspace: &mut Keyspace) {
    let Ok(Response::Put(written)) = keyspace.request(put("a", "")) else { panic!() };
    let revision = written.header.unwrap().revision;
    keyspace
        .request(Request::Compact(pb::CompactionRequest { revision, physical: false }))
        .unwrap();
}

/// Returns the number of data ranges afterwards.
pub(super) fn toggle(keyspace: &mut Keyspace, key: &str) -> usize {
    keyspace.toggle_boundary(key);
    keyspace.settle();
    keyspace.layout().ranges().len()
}

#[test]
fn a_write_during_a_split_reaches_the_right_hand() {
    for steps in 0..6 {
        let mut keyspace = Keyspace::new();
        keyspace.toggle_boundary("n");
        (0..steps).for_each(|_| keyspace.run(&[SEQUENCER, C]));
        let write = keyspace.send(put("z", "1"));
        keyspace.evaluate(C);
        keyspace.finish(write).unwrap();
        assert_eq!(
            (keyspace.ranges[C + 1].machine.view().live_keys(), keyspace.aborted_writes),
            (1, 0)
        );
    }
}

/// Otherwise a watch that begins before the first report of the right-hand range would not look for events in it.
#[test]
fn a_right_hand_starts_with_the_last_revision_of_its_keys() {
    let mut keyspace = Keyspace::new();
    keyspace.request(put("z", "1")).unwrap();
    keyspace.toggle_boundary("n");
    keyspace.settle_only(&[SEQUENCER, A, B, C]);
    let row = keyspace::split::rows::RangeRow::of(
        &keyspace.ranges[SEQUENCER].machine.view(),
        RangeId(C as u64 + 1),
    );
    assert_eq!(row.unwrap().revision, 2);
}

/// The write either prevents the merge, or follows it.
#[test]
fn write_during_merge_survives() {
    let mut outcomes = std::collections::BTreeSet::new();
    for steps in 0..15 {
        let mut keyspace = Keyspace::new();
        keyspace.request(put("z", "old")).unwrap();
        compact(&mut keyspace);
        keyspace.toggle_boundary("d");
        [SEQUENCER, B, C].into_iter().cycle().take(steps).for_each(|at| keyspace.run(&[at]));
        let write = keyspace.send(put("z", "new"));
        // The range no longer holds back writes, but the coordinator still waits.
        keyspace.now += PATIENCE;
        keyspace.evaluate(C);
        keyspace.now -= PATIENCE;
        keyspace.finish(write).unwrap();
        assert_eq!(list(&mut keyspace), "a=@3 z=new@4");
        outcomes.insert(keyspace.layout().ranges().len());
    }
    assert_eq!(
        outcomes,
        [2, 3].into(),
        "an early write prevents the merge, and a late one follows it"
    );
}

#[test]
fn only_a_range_without_history_is_merged() {
    let mut keyspace = Keyspace::new();
    keyspace.request(put("z", "1")).unwrap();
    compact(&mut keyspace);
    keyspace
        .request(Request::DeleteRange(pb::DeleteRangeRequest {
            key: "z".into(),
            ..Default::default()
        }))
        .unwrap();
    assert_eq!(toggle(&mut keyspace, "d"), 3);
    compact(&mut keyspace);
    assert_eq!(toggle(&mut keyspace, "d"), 2);
}

#[test]
fn a_lease_keeps_its_keys_through_splits_and_merges() {
    let mut keyspace = Keyspace::unsplit();
    for request in [grant(), leased("b"), leased("k"), leased("x")] {
        keyspace.send(request);
    }
    // These writes are still in flight.
    keyspace.evaluate(SEQUENCER);
    keyspace.split_first();
    keyspace.settle();
    assert_eq!(keyspace.ranges[A].machine.view().live_keys(), 3);
    compact(&mut keyspace);
    assert_eq!(["g", "n", "g"].map(|key| toggle(&mut keyspace, key)), [2, 3, 2]);
    assert_eq!(list(&mut keyspace), "a=@5 b=@2 k=@3 x=@4");
    keyspace.request(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 })).unwrap();
    assert_eq!(list(&mut keyspace), "a=@5");
}

/// The leader compares the catalog with its applied state, which lacks the decision.
#[test]
fn a_recovery_does_not_undo_a_merge_that_the_sequencer_has_just_accepted() {
    let mut keyspace = Keyspace::new();
    let old = keyspace.layout();
    keyspace.toggle_boundary("d");
    for _ in 0..10 {
        keyspace.decide();
        keyspace.run(&[B, C]);
    }
    assert_eq!(keyspace.layout().ranges().len(), 3);

    keyspace.reports.restore_layout(&old, (*old).clone(), 1);
    keyspace.settle();
    assert_eq!(keyspace.layout().ranges().len(), 2);
}
