//! Each rule of backups, with one keyspace. A broken variant shows for each scenario that it can fail.

mod packs;
mod world;

use std::time::Duration;

use self::world::{ARCHIVE, Contents, NAME, RANGE, World};
use crate::{Archive, BackupError, Limits, Moment, NewRange};

fn assert_newest(world: &mut World) {
    assert_eq!(world.restore(Moment::Newest), Ok(Contents::of(&world.machine.view())));
}

fn failures_lose_no_moment(seed: u64) {
    lose_no_moment(World::new(seed));
}

fn lose_no_moment(mut world: World) {
    world.failures = 0.2;
    world.busy(40);
    world.failures = 0.0;
    world.idle(30);
    assert_eq!(world.verify(), Ok(1), "there is no gap");
    assert!(!world.asks_to_leave, "a late request is no clone");
    for (revision, expected) in world.by_revision.clone() {
        assert_eq!(world.restore(Moment::Revision(revision)), Ok(expected), "revision {revision}");
    }
    for (time_ms, expected) in world.by_time.clone() {
        assert_eq!(world.restore(Moment::Time(time_ms)), Ok(expected), "at {time_ms}");
    }
}

#[test]
fn every_revision_and_time_is_restored_despite_failures() {
    for seed in 0..3 {
        failures_lose_no_moment(seed);
    }
}

/// The journal of the new leader's upload is gone when the former leader's plan is applied. That is no reason for a new chain.
#[test]
fn a_plan_that_the_former_leader_forwards_causes_no_gap() {
    let mut world = World::with(1, Limits::default());
    world.put("before");
    world.idle(3);
    world.put("uploaded");
    world.idle(1);
    world.transfer_leadership_with_plan();
    world.idle(5);
    assert_eq!(world.verify(), Ok(1), "there is no gap");
    for (revision, expected) in world.by_revision.clone() {
        assert_eq!(world.restore(Moment::Revision(revision)), Ok(expected), "revision {revision}");
    }
}

#[test]
fn an_earlier_moment_knows_the_last_revision() {
    let mut world = World::new(1);
    world.put("early");
    let early = world.machine.view().revision().0;
    world.put("late");
    world.idle(5);
    assert_eq!(world.resolve(Moment::Revision(early)).unwrap().highest_revision, early + 1);
}

#[test]
fn data_ranges_together_have_all_keys() {
    let mut world = World::new(1);
    world.busy(40);
    world.idle(3);
    let layout = keyspace::split::history::planned_layout(&[
        "key-13".into(),
        "key-5".into(),
        "key-8".into(),
    ])
    .unwrap();
    for (revision, expected) in world.by_revision.clone() {
        let point = world.resolve(Moment::Revision(revision)).unwrap().point;
        let ranges = layout
            .ranges()
            .iter()
            .map(|span| world.build(point.clone(), NewRange::Data(span.clone())).unwrap());
        assert_eq!(ranges.flat_map(|range| range.records).collect::<Vec<_>>(), expected.records);
    }
}

#[test]
fn an_idle_keyspace_causes_no_request_and_no_entry() {
    let mut world = World::new(1);
    world.busy(15);
    world.idle(10);
    let before = (world.store.requests, world.machine.applied());
    world.idle(100);
    assert_eq!((world.store.requests, world.machine.applied()), before);
    assert!(world.streams.is_settled(RANGE, before.1.index));
    assert_eq!(world.streams.status(RANGE, world.time_ms()).unwrap().age_ms, 0);
}

#[test]
fn a_time_after_a_lost_upload_is_refused_until_the_backup_has_caught_up() {
    let mut world = World::new(1);
    world.refused = Some("/data/");
    world.put("late");
    world.idle(3);
    let moment = Moment::Time(world.time_ms());
    world.elect();
    world.idle(30);
    assert!(matches!(world.restore(moment), Err(BackupError::Absent(_))));
    let status = world.streams.status(RANGE, world.time_ms()).unwrap();
    assert!(status.age_ms >= 32_000 && status.error.is_some(), "{status:?}");
    world.refused = None;
    world.idle(10);
    assert_eq!(world.restore(moment).unwrap().records.len(), 1);
}

#[test]
fn with_commit_wait_only_a_time_that_has_passed_is_complete() {
    let mut world = World::new(1);
    world.clock_ahead_ms = Some(10_000);
    world.assign();
    world.put("first");
    world.idle(3);
    let moment = Moment::Time(world.time_ms() + 100);
    assert!(matches!(world.restore(moment), Err(BackupError::Absent(_))));
    world.put("second");
    world.idle(5);
    assert_eq!(world.restore(moment).unwrap().records.len(), 2);
}

#[test]
fn a_missing_or_swapped_object_is_named_and_never_gives_wrong_data() {
    let mut world = World::new(2);
    world.busy(30);
    world.put("last");
    world.idle(5);
    let expected = Contents::of(&world.machine.view());
    let names = world.names_with("/data/");
    let intact = world.store.clone();
    for (name, other) in names.iter().zip(names.iter().cycle().skip(1)) {
        for replacement in [None, Some(intact.objects[other].clone())] {
            world.store = intact.clone();
            world.store.objects.remove(name);
            // A restore can do without a summary.
            let is_corruption = replacement.is_some() || !name.contains("summary");
            world.store.objects.extend(replacement.map(|content| (name.clone(), content)));
            match world.restore(Moment::Newest) {
                Ok(found) => assert_eq!(found, expected, "without {name}"),
                Err(error) => assert!(error.to_string().contains(name), "{name}: {error}"),
            }
            assert_eq!(
                world.verify().is_err_and(|error| error.to_string().contains(name)),
                is_corruption,
                "{name}"
            );
        }
    }
}

/// Two clusters with the same disks and chain, which have then accepted different writes.
fn original_and_clone() -> [World; 2] {
    let mut worlds = [World::new(3), World::new(3)];
    worlds[1].elect();
    worlds[0].put("original");
    worlds[1].put("clone");
    worlds
}

#[test]
fn a_clone_of_the_cluster_leaves_the_chain() {
    let [mut original, mut clone] = original_and_clone();
    original.idle(3);
    clone.store = original.store.clone();
    clone.idle(10);
    assert!(clone.asks_to_leave && !original.asks_to_leave);
    assert_eq!(clone.names_with(NAME), original.names_with(NAME));
    assert_eq!(clone.restore(Moment::Newest), original.restore(Moment::Newest));
}

#[test]
fn a_cluster_leaves_the_index_that_a_clone_has_taken_over() {
    let mut original = World::new(3);
    let mut clone = World::new(3);
    clone.elect();
    clone.idle(5);
    original.store = clone.store.clone();
    original.put("key");
    original.idle(5);
    assert!(original.asks_to_leave && !clone.asks_to_leave);
}

#[test]
fn a_new_chain_repairs_an_erased_store() {
    let mut world = World::new(1);
    world.busy(3);
    world.idle(5);
    world.store.objects.clear();
    world.epoch += 1;
    world.assign();
    world.idle(8);
    assert_newest(&mut world);
    assert!(world.verify().is_err(), "the old moments are lost");
}

#[test]
fn nothing_expires_that_a_restore_reads_or_replaces() {
    let mut world = with_short_retention();
    world.roster.restored.insert(NAME.to_owned());
    world.busy(30);
    world.idle(3);
    assert!(world.restore(Moment::Revision(3)).is_ok());
    world.streams.remove(Duration::ZERO, RANGE);
    world.roster = crate::Roster { permanent: NAME, last_range: RANGE.0, ..Default::default() };
    world.idle(30);
    assert_newest(&mut world);
}

#[test]
fn a_keyspace_that_has_left_an_archive_is_no_part_of_its_newest_state() {
    let mut world = World::new(1);
    let before_ms = world.time_ms() - 3000;
    world.streams.remove(Duration::ZERO, RANGE);
    world.roster.archives.insert(RANGE.0, None);
    world.idle(3);
    world.store.run(async move |io| {
        let archive = Archive::open(&io, ARCHIVE).await.unwrap();
        assert_eq!(archive.has_existed(&io, NAME, Some(before_ms)).await, Ok(true));
        assert_eq!(archive.has_existed(&io, NAME, None).await, Ok(false));
    });
}

#[test]
fn a_segment_of_another_history_is_refused() {
    let mut worlds = original_and_clone();
    for world in &mut worlds {
        world.idle(3);
        world.put("later");
        world.idle(3);
    }
    let name = worlds[0].names_with("/data/000000000001").remove(0);
    worlds[0].store.objects.insert(name.clone(), worlds[1].store.objects[&name].clone());
    assert!(
        worlds[0].restore(Moment::Newest).is_err_and(|error| error.to_string().contains(&name))
    );
}

fn with_short_retention() -> World {
    let mut world = World::new(4);
    world.retention = Duration::from_secs(10);
    world.elect();
    world
}

#[test]
fn only_the_moments_before_the_retention_time_expire() {
    let mut world = with_short_retention();
    world.busy(12);
    for _ in 0..40 {
        world.busy(1);
        let (time_ms, expected) =
            world.by_time.clone().split_off(&(world.time_ms() - 10_000)).pop_first().unwrap();
        assert_eq!(world.restore(Moment::Time(time_ms)), Ok(expected));
    }
    assert!(matches!(world.restore(Moment::Revision(5)), Err(BackupError::Absent(_))));
    world.idle(50);
    assert_eq!(world.names_with("/bases/").len(), 1);
    assert_newest(&mut world);
}

#[test]
fn a_chain_remains_until_the_next_one_has_a_base() {
    let mut world = with_short_retention();
    world.busy(3);
    world.idle(3);
    world.refused = Some("/bases/");
    world.epoch += 1;
    world.elect();
    world.idle(30);
    assert_newest(&mut world);
    world.refused = None;
    world.idle(30);
    assert_eq!(world.verify(), Ok(1));
    assert_newest(&mut world);
}

/// The survivor has missed that its keyspace was deleted, and created again with a higher range.
#[test]
fn a_recovered_catalog_keeps_its_archive_and_its_live_chain() {
    let mut lost = World::new(4);
    lost.streams.remove(Duration::ZERO, RANGE);
    lost.range.0 = 9;
    lost.roster.archives = [(9, Some(ARCHIVE))].into();
    lost.roster.last_range = 9;
    lost.epoch += 1;
    for _ in 0..5 {
        lost.elect();
    }
    lost.put("lost");
    lost.idle(5);

    let mut survivor = with_short_retention();
    survivor.store = lost.store;
    survivor.recovery_epoch = 1000;
    survivor.roster.last_range = 1000;
    survivor.refused = Some("/bases/");
    survivor.elect();
    survivor.idle(40);
    assert_newest(&mut survivor);
    survivor.refused = None;
    survivor.put("after");
    survivor.idle(40);
    assert_newest(&mut survivor);
    assert!(!survivor.asks_to_leave);
}

#[test]
fn a_late_report_brings_no_erased_chain_back() {
    let mut world = with_short_retention();
    world.epoch += 1;
    world.assign();
    world.idle(30);
    world.resend_reports();
    assert_eq!(world.verify(), Ok(1), "after a new chain");

    world.streams.remove(Duration::ZERO, RANGE);
    world.roster.archives.clear();
    world.idle(30);
    world.resend_reports();
    assert_eq!(world.verify(), Ok(0), "after the deletion of the keyspace");
}

#[test]
fn a_deleted_keyspace_can_be_restored_until_it_expires_or_is_forgotten() {
    for is_forgotten in [false, true] {
        let mut world = with_short_retention();
        world.busy(3);
        world.idle(3);
        let before_ms = world.time_ms();
        world.streams.remove(Duration::ZERO, RANGE);
        world.roster.archives.clear();
        world.idle(8);
        assert_newest(&mut world);
        world.store.run(async move |io| {
            let archive = Archive::open(&io, ARCHIVE).await.unwrap();
            assert_eq!(archive.has_existed(&io, NAME, Some(before_ms)).await, Ok(true));
            assert_eq!(archive.has_existed(&io, NAME, None).await, Ok(false));
            if is_forgotten {
                assert_eq!(archive.forget(&io, NAME).await, Ok(1));
            }
        });
        world.idle(if is_forgotten { 0 } else { 7 });
        assert_eq!(world.names_with(NAME), [""; 0]);
        assert_eq!(world.verify(), Ok(0));
        let archive = world.store.run(async |io| Archive::open(&io, ARCHIVE).await.unwrap());
        assert_eq!(archive.expired_ms() > before_ms, !is_forgotten);
    }
}

#[test]
fn a_clock_that_is_ahead_for_a_moment_erases_nothing() {
    let mut world = World::new(1);
    world.streams.remove(Duration::ZERO, RANGE);
    world.roster.archives.clear();
    world.idle(3);
    world.set_clock_error(30);
    world.idle(12);
    world.set_clock_error(0);
    world.idle(3);
    assert_newest(&mut world);
    let archive = world.store.run(async |io| Archive::open(&io, ARCHIVE).await.unwrap());
    assert!(archive.complete_ms() <= world.time_ms());
}

#[test]
fn the_times_after_a_clock_was_ahead_are_refused() {
    let mut world = World::new(1);
    let before_ms = world.time_ms();
    world.idle(1);
    world.put("before");
    world.idle(3);
    world.set_clock_error(30);
    world.put("during");
    world.idle(12);
    world.set_clock_error(0);
    let during_ms = world.time_ms() - 5000;
    world.idle(5);
    assert_eq!(world.restore(Moment::Time(during_ms)), Err(BackupError::WrongClock(2)));
    world.put("after");
    world.idle(5);
    assert_eq!(world.restore(Moment::Time(world.time_ms())), Err(BackupError::WrongClock(2)));
    assert!(world.restore(Moment::Time(before_ms)).is_ok());
    assert!(world.streams.status(RANGE, world.time_ms()).unwrap().has_future_times);
    assert_newest(&mut world);
}

#[test]
fn an_idle_keyspace_notices_deleted_objects_and_uploads_its_state_again() {
    for deleted in ["/", "/bases/", "/data/000000000001", "0000-part-", "nothing"] {
        let mut world = World::new(1);
        world.busy(5);
        world.epoch += 1;
        world.assign();
        world.idle(8);
        world.put("later");
        world.idle(3);
        world.store.objects.retain(|name, _| !name.contains(deleted));
        world.idle(300);
        assert_newest(&mut world);
        let status = world.streams.status(RANGE, world.time_ms()).unwrap();
        assert_eq!(status.gap_ms.is_none(), deleted == "nothing", "{deleted}");
        assert!(status.checked_ms.is_some() && status.unreadable.is_none(), "{deleted}");
    }
}

#[test]
fn an_emptied_segment_counts_as_lost() {
    let mut world = World::with(1, Limits::default());
    for key in ["first", "second"] {
        world.put(key);
        world.idle(3);
    }
    let mut objects = world.store.objects.iter_mut();
    objects.find(|(name, _)| name.contains("/data/000000000001")).unwrap().1.clear();
    world.idle(300);
    assert_newest(&mut world);
}

#[test]
fn a_backup_that_the_store_does_not_return_is_reported_until_it_does() {
    for unreadable in ["/", "/bases/", "/data/", "-part-"] {
        let mut world = World::new(1);
        world.busy(5);
        world.epoch += 1;
        world.assign();
        world.idle(20);
        let status = |world: &World| world.streams.status(RANGE, world.time_ms()).unwrap();
        assert!(status(&world).checked_ms.is_some(), "the first check comes soon");
        world.unreadable = Some(unreadable);
        world.idle(320);
        assert!(status(&world).unreadable.is_some_and(|error| error.contains(unreadable)));
        world.unreadable = None;
        world.idle(20);
        assert_eq!((status(&world).error, status(&world).gap_ms), (None, None));
    }
}

#[test]
fn a_shard_with_many_idle_keyspaces_soon_notices_refused_reads() {
    let mut world = World::with(1, Limits::default());
    world.add_neighbours(60);
    world.unreadable = Some("/bases/");
    world.elect();
    world.idle(70);
    let mut statuses = world.streams.statuses(world.time_ms());
    assert!(statuses.any(|(_, status)| status.unreadable.is_some()));
}

#[test]
fn a_check_that_never_begins_is_reported() {
    let mut world = World::new(1);
    world.hangs = Some("/bases/");
    world.add_neighbours(1);
    let status = |world: &World| world.streams.status(RANGE, world.time_ms()).unwrap();
    world.idle(3000);
    assert_eq!(status(&world).unreadable, None);
    world.idle(1000);
    assert!(status(&world).unreadable.is_some_and(|error| error.contains("no time for a check")));
    world.hangs = None;
    world.idle(30);
    assert_eq!(status(&world).unreadable, None);
}

#[test]
fn an_idle_keyspace_notices_that_its_disks_have_gone_back() {
    let mut later = World::with(3, Limits::default());
    later.put("lost");
    later.idle(20);
    let mut earlier = World::with(3, Limits::default());
    earlier.store = later.store.clone();
    earlier.elect();
    earlier.idle(20);
    assert!(earlier.asks_to_leave && !later.asks_to_leave);
}

/// The most objects besides the base that a restore reads, for the last moments before each summary and the end.
fn most_objects(segments: i64) -> u64 {
    let mut world = World::with(1, Limits::default());
    for _ in 0..segments {
        world.put("key");
        world.idle(1);
    }
    world.idle(3);
    let mut most = 0;
    for revision in (0..segments).step_by(144).skip(1).chain([segments + 1]) {
        let point = world.resolve(Moment::Revision(revision)).unwrap().point;
        let before = world.store.requests;
        assert_eq!(world.build(point, NewRange::Whole).unwrap(), world.by_revision[&revision]);
        most = most.max(world.store.requests - before - 1);
    }
    most
}

#[test]
fn summaries_keep_restores_short() {
    assert!(most_objects(300) <= 26);
}

#[test]
#[ignore = "night: writes the segments of a day"]
fn a_restore_after_a_day_reads_at_most_50_objects() {
    let most = most_objects(24 * 3600 / 3);
    println!("at most {most} objects");
    assert!(most <= 50);
}

#[test]
fn every_variant_is_caught() {
    let variants: [(_, fn(u64)); 18] = [
        ("DropsErrorOfCheck", |_| {
            a_backup_that_the_store_does_not_return_is_reported_until_it_does()
        }),
        ("IgnoresLaterSegments", |_| an_idle_keyspace_notices_that_its_disks_have_gone_back()),
        ("ExpiresByWallClock", |_| a_clock_that_is_ahead_for_a_moment_erases_nothing()),
        ("TrustsFutureCommitTimes", |_| the_times_after_a_clock_was_ahead_are_refused()),
        ("TrustsUploadedObjects", |_| {
            an_idle_keyspace_notices_deleted_objects_and_uploads_its_state_again()
        }),
        ("ExpiresLiveChain", |_| a_recovered_catalog_keeps_its_archive_and_its_live_chain()),
        ("IndexesErasedChain", |_| a_late_report_brings_no_erased_chain_back()),
        ("SharesIndexWithClone", |_| a_cluster_leaves_the_index_that_a_clone_has_taken_over()),
        ("BacksUpOnlyKeys", failures_lose_no_moment),
        ("RestoresWholeSegments", failures_lose_no_moment),
        ("ReleasesHistoryBeforeUpload", failures_lose_no_moment),
        ("TakesExistingObjectForOwn", |_| a_clone_of_the_cluster_leaves_the_chain()),
        ("IgnoresChainOfHashes", |_| a_segment_of_another_history_is_refused()),
        ("TrustsListedSegments", |_| {
            a_missing_or_swapped_object_is_named_and_never_gives_wrong_data()
        }),
        ("TakesSilentKeyspaceForIdle", |_| {
            a_time_after_a_lost_upload_is_refused_until_the_backup_has_caught_up()
        }),
        ("ExpiresBaseOfKeptMoment", |_| only_the_moments_before_the_retention_time_expire()),
        ("ConfirmsUncertainTime", |_| with_commit_wait_only_a_time_that_has_passed_is_complete()),
        ("ExpiresBeforeNextBase", |_| a_chain_remains_until_the_next_one_has_a_base()),
    ];
    let mut search = broken::Search::new("backup");
    for (name, scenario) in variants.into_iter().chain(packs::VARIANTS) {
        search.variant(name, None, 0..=0, |seed| {
            scenario(seed);
            Ok(())
        });
    }
    search.end();
}
