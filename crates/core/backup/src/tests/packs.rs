//! The rule B12: the newest changes of many keyspaces share packs.

use std::time::Duration;

use cluster_version::ClusterVersion;
use keyspace::Request;
use keyspace::split::RangeId;
use proto::etcdserverpb as pb;

use super::world::{ARCHIVE, Contents, NAME, RANGE, World, name_of_neighbour};
use super::{assert_newest, lose_no_moment};
use crate::{Archive, BackupError, Limits, Moment, NewRange};

type Variant = (&'static str, fn(u64));

pub(super) const VARIANTS: [Variant; 9] = [
    ("PrefersSegmentOfOtherHistory", |_| disks_that_have_lost_only_pieces_are_noticed()),
    ("ReadsOnlyPacks", |_| a_restore_point_keeps_its_state_while_its_packs_are_deleted()),
    ("RestoresLaterRows", |_| a_restore_point_keeps_its_state_while_its_packs_are_deleted()),
    ("DeletesReplacedPieces", |_| a_restore_point_keeps_its_state_while_its_packs_are_deleted()),
    ("ReadsOnlyIndexedPacks", |_| each_interval_is_restored_with_or_without_reports()),
    ("DeletesUnreportedPack", |_| each_interval_is_restored_with_or_without_reports()),
    ("TakesFailedPackForStored", |_| a_store_that_refuses_packs_gets_segments()),
    ("DropsPiecesOfEndedChain", |_| a_deleted_keyspace_keeps_its_last_changes_without_packs()),
    ("IgnoresLaterPieces", |_| disks_that_have_lost_only_pieces_are_noticed()),
];

/// All changes go to packs if they can.
fn packing() -> World {
    World::with(1, Limits { segments_of_interval: 0, ..Limits::default() })
}

/// Writes in each interval, and waits for the last pack.
fn steady(world: &mut World, intervals: u32) {
    world.steady(intervals);
    world.ticks(2);
}

fn neighbour_is_restored(world: &mut World, range: RangeId) {
    let point = world.resolve_in(name_of_neighbour(range), Moment::Newest).unwrap().point;
    let expected = Contents::of(&world.neighbours[&range].view());
    assert_eq!(world.build(point, NewRange::Whole), Ok(expected));
}

#[test]
fn every_revision_and_time_is_restored_despite_failures() {
    for seed in 0..3 {
        lose_no_moment(World::with_packs(seed));
    }
}

#[test]
fn every_moment_of_an_open_segment_is_restored() {
    let mut world = World::with(2, Limits { segments_of_interval: 0, ..Limits::default() });
    let mut in_packs = 0;
    for _ in 0..6 {
        world.busy(7);
        world.idle(3);
        in_packs += usize::from(world.resolve(Moment::Newest).unwrap().point.open.is_some());
        assert_eq!(world.verify(), Ok(1));
        for (revision, expected) in world.by_revision.clone() {
            assert_eq!(world.restore(Moment::Revision(revision)), Ok(expected), "{revision}");
        }
        for (time_ms, expected) in world.by_time.clone() {
            assert_eq!(world.restore(Moment::Time(time_ms)), Ok(expected), "at {time_ms}");
        }
    }
    assert!(in_packs >= 3);
}

#[test]
fn each_interval_is_restored_with_or_without_reports() {
    for loses_reports in [false, true] {
        let mut world = packing();
        for round in 0..120 {
            world.loses_reports = loses_reports && round > 2;
            world.put("key");
            world.ticks(6);
            assert_newest(&mut world);
            world.ticks(2);
        }
        assert!(world.names_with("/data/").len() < 10);
    }
}

#[test]
fn requests_do_not_grow_with_the_keyspaces() {
    let requests = |neighbours, version| {
        let mut world = World::with(1, Limits::default());
        world.version = version;
        world.add_neighbours(neighbours);
        world.steady(2);
        let before = world.store.requests;
        world.steady(36);
        let requests = world.store.requests - before;
        world.idle(2);
        assert_newest(&mut world);
        neighbour_is_restored(&mut world, RangeId(99 + neighbours));
        assert_eq!(world.names_with("/packs/").is_empty(), version == ClusterVersion::FIRST);
        requests
    };
    let few = requests(10, ClusterVersion::SECOND);
    let many = requests(60, ClusterVersion::SECOND);
    assert!(many <= few + few / 10, "{few} and {many}");
    assert!(requests(10, ClusterVersion::FIRST) > 3 * few);
}

#[test]
fn a_few_keyspaces_need_no_packs_and_idle_ones_leave_none() {
    let mut world = World::with(1, Limits::default());
    world.add_neighbours(3);
    world.steady(10);
    assert_eq!(world.names_with("/packs/"), [""; 0]);
    world.add_neighbours(20);
    world.steady(10);
    assert_ne!(world.names_with("/packs/"), [""; 0]);
    world.idle(40);
    assert_eq!(world.names_with("/packs/"), [""; 0]);
    assert!(world.streams.is_settled(RANGE, world.machine.applied().index));
    assert_newest(&mut world);
}

#[test]
fn a_restore_point_keeps_its_state_while_its_packs_are_deleted() {
    let mut world = packing();
    let grant = |id| Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 1 << 20 });
    world.write(grant(1));
    steady(&mut world, 3);
    let point = world.resolve(Moment::Newest).unwrap().point;
    let expected = Ok(Contents::of(&world.machine.view()));
    assert_eq!(point.version(), ClusterVersion::SECOND);
    world.write(grant(2));
    for _ in 0..120 {
        world.steady(1);
        assert_eq!(world.build(point.clone(), NewRange::Whole), expected);
    }
    world.idle(30);
    assert_eq!(world.names_with("/packs/"), [""; 0]);
    assert_eq!(world.build(point, NewRange::Whole), expected);
}

#[test]
fn a_restore_reads_few_packs() {
    let mut world = packing();
    for _ in 0..120 {
        world.steady(1);
        let point = world.resolve(Moment::Newest).unwrap().point;
        let before = world.store.requests;
        world.build(point, NewRange::Whole).unwrap();
        assert!(world.store.requests - before <= 22);
    }
}

#[test]
fn large_changes_and_a_waiting_compaction_close_the_segment() {
    let large = Request::Put(pb::PutRequest {
        key: "large".into(),
        value: vec![0; 600 << 10].into(),
        ..Default::default()
    });
    let compaction = Request::Compact(pb::CompactionRequest { revision: 4, physical: false });
    for request in [large, compaction] {
        let mut world = packing();
        steady(&mut world, 5);
        assert!(world.resolve(Moment::Newest).unwrap().point.open.is_some());
        world.write(request);
        world.idle(2);
        assert_eq!(world.resolve(Moment::Newest).unwrap().point.open, None);
        assert_eq!(world.machine.view().protected_from(), world.machine.view().compacted());
        assert_newest(&mut world);
    }
}

#[test]
fn a_store_that_refuses_packs_gets_segments() {
    let mut world = packing();
    world.refused = Some("/packs/");
    world.steady(3);
    world.idle(2);
    assert_newest(&mut world);
    assert_eq!(world.streams.status(RANGE, world.time_ms()).unwrap().age_ms, 0);
}

#[test]
fn a_lost_pack_is_named_and_reported_until_its_segment_closes() {
    for replacement in [None, Some(""), Some("other")] {
        let mut world = packing();
        world.steady(3);
        let name = world.names_with("/packs/").remove(0);
        world.store.objects.remove(&name);
        world.store.objects.extend(replacement.map(|content| (name.clone(), content.into())));
        world.steady(1);
        let is_named = |error: BackupError| error.to_string().contains(&name);
        let error = world.restore(Moment::Newest).unwrap_err();
        assert!(error.to_string().ends_with("--rev 1") && is_named(error));
        assert!(world.restore(Moment::Revision(1)).is_ok());
        assert!(world.verify().is_err_and(is_named));
        world.idle(10);
        assert_newest(&mut world);
    }
    let mut world = packing();
    world.steady(17);
    for name in world.names_with("/packs/") {
        world.store.objects.insert(name, "".into());
    }
    world.steady(12);
    assert!(world.index_error.as_ref().is_some_and(|error| error.to_string().contains("/packs/")));
    world.idle(10);
    assert_eq!(world.index_error, None);
}

#[test]
fn a_corrupt_pack_after_the_index_fails_the_newest_state_until_it_is_removed() {
    for content in ["", "other"] {
        let mut world = packing();
        world.steady(3);
        world.loses_reports = true;
        steady(&mut world, 1);
        let name = world.names_with("/packs/").pop().unwrap();
        world.store.objects.insert(name.clone(), content.into());
        let error = world.restore(Moment::Newest).unwrap_err().to_string();
        assert!(error.contains(&name) && error.contains("remove this object"), "{error}");
        world.store.objects.remove(&name);
        assert!(world.restore(Moment::Newest).is_ok());
    }
}

#[test]
fn the_moments_up_to_a_finalization_are_in_closed_segments() {
    let mut world = packing();
    world.finalized_ms = world.time_ms() + 3000;
    world.assign();
    world.steady(10);
    assert_ne!(world.names_with("/packs/"), [""; 0]);
    let point = world.resolve(Moment::Time(world.finalized_ms)).unwrap().point;
    assert_eq!(point.version(), ClusterVersion::FIRST);
}

fn has_secret(world: &World) -> bool {
    let mut objects = world.store.objects.values();
    objects.any(|content| content.windows(8).any(|part| part == b"a secret"))
}

fn delete_keyspace(world: &mut World) {
    world.streams.remove(Duration::ZERO, RANGE);
    world.roster.archives.remove(&RANGE.0);
}

#[test]
fn a_deleted_keyspace_keeps_its_last_changes_without_packs() {
    for loses_reports in [false, true] {
        let mut world = packing();
        world.steady(3);
        let early = world.resolve(Moment::Newest).unwrap().point;
        world.loses_reports = loses_reports;
        steady(&mut world, 10);
        delete_keyspace(&mut world);
        world.idle(30);
        assert_eq!(world.names_with("/packs/"), [""; 0]);
        assert_newest(&mut world);
        assert_eq!(world.verify(), Ok(1));
        let expected = world.by_revision[&early.revision].clone();
        assert_eq!(world.build(early, NewRange::Whole), Ok(expected));
        world.store.objects.retain(|name, _| !name.contains("/index/"));
        assert_newest(&mut world);
    }
}

#[test]
fn an_erased_keyspace_leaves_nothing_in_the_packs_of_its_neighbours() {
    let mut world = packing();
    world.add_neighbours(2);
    world.steady(3);
    world.put("a secret");
    steady(&mut world, 9);
    assert!(has_secret(&world));
    delete_keyspace(&mut world);
    let forgotten =
        world.store.run(async |io| Archive::open(&io, ARCHIVE).await?.forget(&io, NAME).await);
    assert_eq!(forgotten, Ok(1));
    for _ in 0..30 {
        assert!(!has_secret(&world));
        neighbour_is_restored(&mut world, RangeId(100));
        assert_eq!(world.index_error, None);
        world.idle(1);
    }
    assert_eq!(world.names_with("/packs/"), [""; 0]);
}

#[test]
fn disks_that_have_lost_only_pieces_are_noticed() {
    for loses_reports in [false, true] {
        let [mut earlier, mut later] = [packing(), packing()];
        earlier.steady(2);
        later.steady(5);
        later.idle(2);
        earlier.store = later.store.clone();
        let expected = Contents::of(&later.machine.view());
        for world in [&mut earlier, &mut later] {
            world.loses_reports = loses_reports;
            world.elect();
            world.idle(1);
            world.loses_reports = false;
            world.steady(3);
        }
        assert!(earlier.asks_to_leave && !later.asks_to_leave);
        assert_eq!(earlier.restore(Moment::Newest), Ok(expected), "the lost writes remain");
    }
}

#[test]
fn the_piece_of_a_cancelled_stream_is_never_uploaded() {
    let mut world = packing();
    world.add_neighbours(1);
    world.steady(2);
    world.idle(1);
    world.hangs = Some("/packs/");
    world.put_in(RangeId(100), "first");
    world.idle(2);
    world.put("a secret");
    world.idle(2);
    delete_keyspace(&mut world);
    world.hangs = None;
    world.idle(2);
    assert!(!has_secret(&world));
    neighbour_is_restored(&mut world, RangeId(100));
}

#[test]
fn a_release_without_packs_takes_no_time_of_an_open_segment_for_complete() {
    /// The fields of an index that cluster version 1 reads.
    #[derive(prost::Message)]
    struct Object {
        #[prost(uint64, tag = "2")]
        complete_ms: u64,
    }
    let mut world = packing();
    let closed_ms = world.time_ms();
    world.steady(10);
    let newest = world.names_with("/index/").remove(0);
    let old: Object = prost::Message::decode(world.store.objects[&newest].clone()).unwrap();
    let archive = world.store.run(async |io| Archive::open(&io, ARCHIVE).await.unwrap());
    assert!(old.complete_ms <= closed_ms && archive.complete_ms() > closed_ms + 5000);
}
