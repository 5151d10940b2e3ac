//! Transfers of snapshots with broken links, full disks and crashes.

use std::time::Duration;

use quorate_raft_driver::core::{Reply, Request};

use crate::group::Group;

fn received_bytes(group: &Group, id: u64) -> u64 {
    group.status(1).members[&id].snapshot.map_or(0, |progress| progress.received_bytes)
}

#[test]
fn an_interrupted_transfer_continues_and_leaves_no_files() {
    let (mut group, [leader, ..]) = Group::start();
    group.add_learner(leader, 4).unwrap();
    group.until(|group| received_bytes(group, 4) >= 3_000);
    group.isolated = Some(4);
    group.until(|group| group.status(leader).members[&4].snapshot.is_none());
    group.isolated = None;
    group.until(|group| received_bytes(group, 4) > 0);
    assert!(received_bytes(&group, 4) >= 3_000);
    group.call(leader, Request::Promote(4)).unwrap();
    assert_eq!([leader, 4].map(|id| group.snapshot_files(id)), [1, 1]);
}

#[test]
fn both_sides_remove_the_files_of_an_abandoned_transfer() {
    let (mut group, [leader, ..]) = Group::start();
    group.add_learner(leader, 4).unwrap();
    group.until(|group| received_bytes(group, 4) > 0);
    assert_eq!([leader, 4].map(|id| group.snapshot_files(id)), [2, 1]);
    group.isolated = Some(4);
    group.until(|group| [leader, 4].map(|id| group.snapshot_files(id)) == [1, 0]);
}

#[test]
fn the_leader_has_one_file_for_any_number_of_learners() {
    let (mut group, [leader, ..]) = Group::start();
    group.add_learner(leader, 4).unwrap();
    group.until(|group| received_bytes(group, 4) > 0);
    group.add_learner(leader, 5).unwrap();
    group.until(|group| {
        assert!(group.snapshot_files(leader) <= 2);
        group.status(4).applied > 0 && group.status(5).applied > 0
    });
}

#[test]
fn a_full_disk_on_either_side_is_reported_and_stops_no_replica() {
    for (full, problem) in [(1, "cannot write a snapshot"), (4, "cannot store a snapshot")] {
        let (mut group, [leader, ..]) = Group::start();
        group.snapshot_disks[&full].refuse_writes(true);
        group.add_learner(leader, 4).unwrap();
        assert!(group.refusal(leader, Request::Promote(4)).contains(problem));
        group.propose(leader).unwrap();
        group.snapshot_disks[&full].refuse_writes(false);
        group.until(|group| group.status(4).applied > 0);
        assert_eq!(group.propose(4), Ok(Reply::Output(2)));
    }
}

#[test]
fn the_leader_learns_that_its_snapshot_is_too_large() {
    let (mut group, [leader, ..]) = Group::start();
    group.settings = Some(|config| config.snapshot_bytes_max = 1_000);
    group.restart(4);
    group.add_learner(leader, 4).unwrap();
    assert!(group.refusal(leader, Request::Promote(4)).contains("raise snapshot_bytes_max"));
    assert_eq!(group.snapshot_files(4), 0);
    // A minute later, the leader has tried only after 5, 15 and 35 seconds.
    group.rounds(2_500);
    assert!(group.sent["SnapshotRefused"] == 4 && group.has_problem(leader, "snapshot_bytes_max"));
}

#[test]
fn a_slow_link_carries_each_chunk_once() {
    let (mut group, [leader, ..]) = Group::start();
    group.sent.clear();
    group.delay = Duration::from_millis(1_500);
    group.add_learner(leader, 4).unwrap();
    group.until(|group| group.status(4).applied > 0);
    assert!(group.sent["SnapshotChunk"] <= 50);
}

#[test]
fn a_receiver_may_crash_at_each_of_the_last_steps() {
    for rounds in 0..12 {
        let (mut group, [leader, ..]) = Group::start();
        group.propose(leader).unwrap();
        group.add_learner(leader, 4).unwrap();
        group.until(|group| received_bytes(group, 4) >= 4_700);
        group.rounds(rounds);
        group.restart(4);
        assert_eq!(group.propose(4), Ok(Reply::Output(2)));
        assert_eq!(group.snapshot_files(4), 1);
    }
}

#[test]
fn commands_continue_during_a_checkpoint_up_to_a_limit() {
    let (mut group, [other, slow, _]) = Group::start();
    group.settings = Some(|config| {
        config.catch_up_bytes_max = 20_000;
        config.request_timeout = Duration::from_secs(1);
    });
    group.restart(slow);
    // A follower would catch up by a snapshot instead.
    group.call(slow, Request::TransferLeadership(slow)).unwrap();
    group.slow_snapshots = Some(slow);
    group.busy = Some(other);
    group.rounds(280);
    group.busy = None;
    let stuck = group.status(slow);
    assert!((30..200).contains(&(stuck.applied - stuck.checkpoint)), "{stuck:?}");
    assert!(group.refusal(slow, Request::Read).contains("slow checkpoint"));
    group.slow_snapshots = None;
    group.call(slow, Request::Read).unwrap();
}
