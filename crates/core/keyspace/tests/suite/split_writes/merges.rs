//! Merges of several steps (P7). In each test, C has the keys `x`, `y` and `z`, and merges into B with one key in each step.

use keyspace::{Evaluated, Limits, Request};
use proto::etcdserverpb as pb;

use super::harness::{A, B, C, Keyspace, SEQUENCER};
use super::splits_and_merges::{compact, toggle};
use super::traps::{grant, leased, list, put};

/// The broken variants that one of these tests reveals.
pub(crate) const VARIANTS: &[(&str, fn())] = &[
    ("DetachesStagedKeys", staged_keys_keep_their_lease),
    ("KeepsStagedKeys", compacted_write_between_steps_survives),
    ("MergesOutdatedKeys", compacted_write_between_steps_survives),
    ("ShowsStagedKeys", no_read_sees_staged_keys),
    ("TrustsOlderCursor", older_cursor_stages_no_key_twice),
];

fn keyspace() -> Keyspace {
    let mut keyspace = Keyspace::with(&Limits { merge_step_bytes: 1, ..Limits::default() });
    for request in [grant(), leased("x"), leased("y"), leased("z")] {
        keyspace.request(request).unwrap();
    }
    compact(&mut keyspace);
    keyspace
}

fn staged_keys(keyspace: &Keyspace) -> u64 {
    keyspace.ranges[B].machine.view().staged().map_or(0, |staged| staged.keys)
}

/// Runs until B has staged this number of keys. The next step has not got its prepare result yet.
fn stage(keyspace: &mut Keyspace, keys: u64) {
    for _ in 0..100 {
        keyspace.run(&[SEQUENCER, C]);
        while keyspace.learn() {}
        keyspace.run(&[B]);
        if staged_keys(keyspace) == keys {
            return;
        }
    }
    panic!("the merge does not advance");
}

fn after_one_step() -> Keyspace {
    let mut keyspace = keyspace();
    keyspace.toggle_boundary("d");
    stage(&mut keyspace, 1);
    keyspace
}

fn assert_is_merged(keyspace: &mut Keyspace, keys: u64) {
    keyspace.settle();
    assert_eq!(keyspace.layout().ranges().len(), 2);
    assert_eq!(keyspace.ranges[B].machine.view().live_keys(), keys);
    assert_eq!(staged_keys(keyspace), 0);
}

#[test]
fn no_read_sees_staged_keys() {
    let mut keyspace = after_one_step();
    // The merge stands still.
    keyspace.change = keyspace::split::LayoutChange::default();
    keyspace.fail_over(SEQUENCER);
    assert_eq!(list(&mut keyspace), "a=@5 x=@2 y=@3 z=@4");
    let left = keyspace.ranges[B].machine.view();
    assert_eq!(left.count(&mvcc::KeySpan::all(), left.revision()).unwrap(), 0);
    assert_eq!(staged_keys(&keyspace), 1);
}

#[test]
fn staged_keys_keep_their_lease() {
    let mut keyspace = after_one_step();
    assert_is_merged(&mut keyspace, 3);
    keyspace.request(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 })).unwrap();
    assert_eq!(list(&mut keyspace), "a=@5");
}

#[test]
fn a_merge_continues_with_new_leaders_and_writes_to_the_left_range() {
    for range in [SEQUENCER, B, C] {
        let mut keyspace = after_one_step();
        keyspace.fail_over(range);
        keyspace.send(put("c", "1"));
        assert_is_merged(&mut keyspace, 4);
        assert_eq!(list(&mut keyspace), "a=@5 c=1@6 x=@2 y=@3 z=@4");
    }
}

/// The write changes a staged key, and leaves no event.
#[test]
fn compacted_write_between_steps_survives() {
    let mut keyspace = after_one_step();
    // Without B, the next step waits for its prepare result.
    keyspace.send(put("x", "new"));
    keyspace.settle_only(&[SEQUENCER, A, C]);
    keyspace.send(put("a", ""));
    keyspace.settle_only(&[SEQUENCER, A, C]);
    keyspace.send(Request::Compact(pb::CompactionRequest { revision: 7, physical: false }));
    keyspace.settle_only(&[SEQUENCER, A, C]);
    assert_eq!(keyspace.ranges[C].machine.view().compacted().0, 7);

    assert_eq!(list(&mut keyspace), "a=@7 x=new@6 y=@3 z=@4");
    assert_eq!(keyspace.layout().ranges().len(), 3);
    assert_eq!(staged_keys(&keyspace), 0);
    assert_eq!(toggle(&mut keyspace, "d"), 2);
    assert_eq!(list(&mut keyspace), "a=@7 x=new@6 y=@3 z=@4");
}

/// A former leader of the left range reports its progress.
#[test]
fn older_cursor_stages_no_key_twice() {
    let mut keyspace = keyspace();
    keyspace.toggle_boundary("d");
    keyspace.decide();
    let (_, question) = keyspace.ranges[B].waiting[0].clone();
    let Evaluated::Read(first_prepare_result) =
        keyspace.ranges[B].machine.evaluate(keyspace.now, question)
    else {
        panic!("a prepare result is no write");
    };
    stage(&mut keyspace, 1);

    // A former leader answers the question of the next step.
    keyspace.run(&[SEQUENCER]);
    let (client, _) = keyspace.ranges[B].waiting.pop_front().unwrap();
    keyspace.answer(client, *first_prepare_result);
    assert_is_merged(&mut keyspace, 3);
}

#[test]
fn a_record_that_fits_into_no_entry_prevents_the_merge() {
    let limits = Limits { write_batch_bytes_max: 64_000, merge_step_bytes: 1, ..Limits::default() };
    for (value_bytes, ranges) in [(limits.request_bytes_max(), 2), (63_000, 3)] {
        let mut keyspace = Keyspace::with(&limits);
        for request in [put("x", ""), put("y", ""), put("z", &"v".repeat(value_bytes))] {
            keyspace.request(request).unwrap();
        }
        compact(&mut keyspace);
        assert_eq!(toggle(&mut keyspace, "d"), ranges);
        assert_eq!(staged_keys(&keyspace), 0);
    }
}

#[test]
fn the_left_range_alone_ends_a_merge_with_a_lost_range() {
    let mut keyspace = after_one_step();
    keyspace.refuses_merge = true;
    keyspace.fail_over(SEQUENCER);
    keyspace.settle_only(&[SEQUENCER, B]);
    let totals = keyspace::split::Totals::of(&keyspace.ranges[SEQUENCER].machine.view()).unwrap();
    assert_eq!(totals.last_change, 1);
    assert_eq!(keyspace.layout().ranges().len(), 3);
    assert_eq!(staged_keys(&keyspace), 0);
}

/// The catalog has the merge, but B has lost its last step.
#[test]
fn a_recovery_keeps_the_earlier_steps_of_a_complete_merge() {
    for (is_merged, keys) in [(true, 1), (false, 0)] {
        let mut keyspace = after_one_step();
        let old = keyspace.layout();
        let merged = old.after(&keyspace.change).unwrap();
        let new = if is_merged { merged } else { (*old).clone() };
        keyspace.change = keyspace::split::LayoutChange::default();
        keyspace.fail_over(SEQUENCER);
        keyspace.ranges[B].waiting.clear();
        keyspace.settle();
        keyspace.reports.restore_layout(&old, new, 1);
        keyspace.settle();
        assert_eq!(staged_keys(&keyspace), 1);

        let txn = keyspace.ranges[SEQUENCER]
            .machine
            .after_recoveries(1, keyspace::timelines::Fork::default())
            .unwrap()
            .unwrap();
        keyspace.coordinator.begin(keyspace.now, txn, None, std::time::Duration::MAX);
        keyspace.settle();
        assert_eq!(keyspace.ranges[B].machine.view().live_keys(), keys);
        assert_eq!(staged_keys(&keyspace), 0);
    }
}

#[test]
fn the_keys_of_a_step_do_not_count_for_the_quota() {
    let mut keyspace = keyspace();
    keyspace.toggle_boundary("d");
    for _ in 0..100 {
        keyspace.run(&[SEQUENCER, C]);
        while keyspace.learn() {}
        keyspace.run(&[B]);
        let left = &keyspace.ranges[B].machine;
        if left.in_flight() > 0 {
            return assert_eq!(left.in_flight_bytes(), 0);
        }
    }
    panic!("the left range proposes no step");
}
