//! Members: their IDs, and the checks for membership changes.

#![expect(clippy::unwrap_used, reason = "a failed test panics")]

mod support;

use std::collections::BTreeSet;
use std::time::Duration;

use etcd::{
    Check, ClusterFacts, Error, Evaluated, FoundingMember, HashReport, KeyspaceAction,
    KeyspaceChange, Keyspaces, Limits, Machine, MemberChange, Publish, Removal, Request, Response,
    cluster_id, member_id, parse_urls,
};
use etcd::{NodeAction, NodeChange, PlacementChange, PlacementChanges, PlacementStep};
use mvcc::engine::mem::MemEngine;
use placement::{Disk, Health, Placement};
use proto::etcdserverpb as pb;
use support::{LEADER, Leader};

fn urls(urls: &[&str]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}

fn url(port: u64) -> Vec<String> {
    vec![format!("http://127.0.0.1:{port}")]
}

/// The leader of a cluster with these members. All of them are started and connected.
fn cluster(ids: &[u64], limits: Limits) -> Leader {
    let founder = |id: &u64| FoundingMember { id: *id, name: String::new(), peer_urls: url(*id) };
    let founders: Vec<_> = ids.iter().map(founder).collect();
    let mut leader = Leader::with(limits);
    leader.machine.follow();
    leader.term = 2;
    let founding = Machine::<MemEngine>::founding(2, &founders);
    assert!(leader.apply(founding).members_changed);
    leader.machine.lead(leader.now, 2).unwrap();
    for id in ids {
        start(&mut leader, *id);
    }
    observe(&mut leader, ids);
    leader
}

fn start(leader: &mut Leader, member_id: u64) {
    let client_urls = url(member_id + 1000);
    let publish = Publish {
        member_id,
        name: format!("m{member_id}"),
        client_urls,
        feature_level: etcd::FEATURE_LEVEL,
        locality: Vec::new(),
    };
    assert_eq!(leader.request(Request::Publish(publish)), Ok(Response::Stored));
}

/// Reports that these members are connected and have the whole log.
fn observe(leader: &mut Leader, connected: &[u64]) {
    let others = connected.iter().filter(|id| **id != LEADER);
    leader.machine.observe_cluster(ClusterFacts {
        conditions: Default::default(),
        unix_time_s: 1_700_000_000,
        connected_for: others.clone().map(|id| (*id, Duration::from_secs(5))).collect(),
        matched: others.map(|id| (*id, 100)).collect(),
        last_index: 100,
    });
}

fn add(leader: &mut Leader, port: u64, is_learner: bool) -> Result<u64, Error> {
    let peer_urls = url(port);
    match leader.request(Request::MemberAdd(pb::MemberAddRequest { peer_urls, is_learner }))? {
        Response::MemberAdd(response) => {
            assert_eq!(response.header.unwrap().revision, 0);
            let member = response.member.unwrap();
            assert!(response.members.contains(&member) && member.name.is_empty());
            assert_eq!(member.is_learner, is_learner);
            Ok(member.id)
        }
        other => panic!("{other:?}"),
    }
}

fn remove(leader: &mut Leader, id: u64) -> Result<Vec<u64>, Error> {
    match leader.request(Request::MemberRemove(pb::MemberRemoveRequest { id }))? {
        Response::MemberRemove(response) => {
            Ok(response.members.iter().map(|member| member.id).collect())
        }
        other => panic!("{other:?}"),
    }
}

fn promote(leader: &mut Leader, id: u64) -> Result<(), Error> {
    match leader.request(Request::MemberPromote(pb::MemberPromoteRequest { id }))? {
        Response::MemberPromote(response) => {
            assert!(response.members.iter().any(|member| member.id == id && !member.is_learner));
            Ok(())
        }
        other => panic!("{other:?}"),
    }
}

fn update(leader: &mut Leader, id: u64, port: u64) -> Result<(), Error> {
    let peer_urls = url(port);
    leader.request(Request::MemberUpdate(pb::MemberUpdateRequest { id, peer_urls })).map(|_| ())
}

#[test]
fn ids_are_equal_to_those_of_etcd() {
    // From two single-member etcd clusters with these peer URLs.
    for (port, member, cluster) in [
        (12380, 15_985_099_378_392_235_387, 12_101_053_776_118_486_841),
        (12390, 3_544_609_687_393_156_342, 7_249_742_258_938_824_516),
    ] {
        let id = member_id(&url(port), "etcd-cluster", None);
        assert_eq!(id, member);
        assert_eq!(cluster_id(&BTreeSet::from([id])), cluster);
    }
    let mut two = urls(&["http://b:1", "http://a:1"]);
    let id = member_id(&two, "", Some(17));
    two.reverse();
    assert_eq!(member_id(&two, "", Some(17)), id);
    assert_ne!(member_id(&two, "", Some(18)), id);
}

#[test]
fn urls_are_validated() {
    for good in [
        "http://127.0.0.1:2380",
        "https://host.example:1",
        "http://[::1]:2380",
        "http://:2380",
        "HTTP://a:1",
        " http://a:1 ",
        "unix:///tmp/x",
        "unixs://a:1",
    ] {
        assert!(parse_urls(&urls(&[good])).is_ok(), "{good}");
    }
    for bad in [
        "",
        "abc",
        "127.0.0.1:2380",
        "ftp://a:1",
        "http://a",
        "http://a:1/",
        "http://a:1/p",
        "http://a:b",
        "http://::1:2",
        "http://a b:1",
        "http:/a:1",
        "http://[::1:2380",
    ] {
        assert_eq!(parse_urls(&urls(&[bad])), Err(Error::MemberBadUrls), "{bad}");
    }
    assert_eq!(parse_urls(&[]), Err(Error::MemberBadUrls));
    assert_eq!(
        parse_urls(&urls(&["http://b:1", "HTTP://a:1"])),
        Ok(urls(&["http://a:1", "http://b:1"]))
    );
}

#[test]
fn a_membership_change_has_a_write_batch() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let request = pb::MemberAddRequest { peer_urls: url(50), is_learner: true };
    let Evaluated::Membership { change, write_batch, outcome } =
        leader.machine.evaluate(leader.now, Request::MemberAdd(request))
    else {
        panic!("an addition changes Raft's configuration")
    };
    let id = member_id(&url(50), "", Some(1_700_000_000));
    assert_eq!(change, MemberChange::AddLearner(id));
    assert!(outcome.is_ok());
    assert!(leader.apply(write_batch).members_changed);
    let members = leader.machine.members().unwrap();
    assert_eq!(members.iter().find(|member| member.id == id).unwrap().peer_urls, url(50));
    assert_eq!(leader.revision(), 1, "members need no revision");
}

#[test]
fn the_id_of_a_removed_member_is_never_used_again() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let id = add(&mut leader, 50, true).unwrap();
    assert_eq!(add(&mut leader, 50, true), Err(Error::MemberExist));
    observe(&mut leader, &[LEADER, id]);
    start(&mut leader, id);
    promote(&mut leader, id).unwrap();
    assert_eq!(promote(&mut leader, id), Err(Error::MemberNotLearner));
    update(&mut leader, id, 51).unwrap();
    assert_eq!(update(&mut leader, id, LEADER), Err(Error::PeerUrlExist));
    assert_eq!(remove(&mut leader, id), Ok(vec![LEADER]));
    observe(&mut leader, &[LEADER]);
    assert_eq!(add(&mut leader, 50, true), Err(Error::MemberNotFound));
    for error in
        [remove(&mut leader, id).map(|_| ()), promote(&mut leader, id), update(&mut leader, id, 52)]
    {
        assert_eq!(error, Err(Error::MemberNotFound));
    }
}

#[test]
fn two_members_cannot_have_the_same_url() {
    let mut leader = cluster(&[LEADER, 8, 9], Limits::default());
    assert_eq!(add(&mut leader, 8, false), Err(Error::PeerUrlExist));
    assert_eq!(update(&mut leader, 9, 8), Err(Error::PeerUrlExist));
    update(&mut leader, 9, 9).unwrap();
}

#[test]
fn the_number_of_learners_is_limited() {
    let mut leader = cluster(&[LEADER], Limits::default());
    add(&mut leader, 50, true).unwrap();
    assert_eq!(add(&mut leader, 51, true), Err(Error::TooManyLearners));
    let mut leader = cluster(&[LEADER], Limits { max_learners: 2, ..Limits::default() });
    add(&mut leader, 50, true).unwrap();
    add(&mut leader, 51, true).unwrap();
}

#[test]
fn a_learner_is_promoted_at_90_percent() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let id = add(&mut leader, 50, true).unwrap();
    let mut holds = |matched| {
        let matched = [(id, matched)].into();
        leader.machine.observe_cluster(ClusterFacts {
            matched,
            last_index: 200,
            ..Default::default()
        });
        promote(&mut leader, id)
    };
    assert_eq!(holds(179), Err(Error::LearnerNotReady));
    assert_eq!(holds(180), Ok(()));
}

#[test]
fn a_quorum_must_have_started() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let second = add(&mut leader, 50, false).unwrap();
    assert_eq!(add(&mut leader, 51, false), Err(Error::MemberNotEnoughStarted));
    assert_eq!(remove(&mut leader, LEADER), Err(Error::MemberNotEnoughStarted));
    start(&mut leader, second);
    observe(&mut leader, &[LEADER, second]);
    add(&mut leader, 51, false).unwrap();
    let mut leader = cluster(&[LEADER], Limits::default());
    assert_eq!(remove(&mut leader, LEADER), Err(Error::MemberNotEnoughStarted), "the last member");
}

#[test]
fn a_quorum_must_be_connected() {
    let all = [LEADER, 8, 9];
    let mut leader = cluster(&all, Limits::default());
    observe(&mut leader, &[LEADER, 8]);
    assert_eq!(add(&mut leader, 50, false), Err(Error::Unhealthy));
    assert_eq!(add(&mut leader, 50, true), Err(Error::Unhealthy));
    assert_eq!(remove(&mut leader, 8), Err(Error::Unhealthy));
    assert_eq!(remove(&mut leader, LEADER), Err(Error::Unhealthy));
    // The member that is not connected can be removed.
    assert_eq!(remove(&mut leader, 9), Ok(vec![LEADER, 8]));
    let mut leader = cluster(&all, Limits::default());
    add(&mut leader, 50, false).unwrap();
    let lax = Limits { strict_reconfig_check: false, ..Limits::default() };
    let mut leader = cluster(&all, lax);
    observe(&mut leader, &[]);
    add(&mut leader, 50, false).unwrap();
    remove(&mut leader, 9).unwrap();
}

/// A member that was just removed may still be connected, while the connections of the others are new.
#[test]
fn removing_an_unknown_member_always_fails_with_not_found() {
    let mut leader = cluster(&[LEADER, 2, 3], Limits::default());
    remove(&mut leader, 2).unwrap();
    observe(&mut leader, &[LEADER, 2]);
    assert_eq!(remove(&mut leader, 2), Err(Error::MemberNotFound));
    assert_eq!(remove(&mut leader, 1234), Err(Error::MemberNotFound));
}

#[test]
fn the_list_contains_names_and_urls() {
    let mut leader = cluster(&[8, LEADER], Limits::default());
    let Ok(Response::MemberList(response)) =
        leader.request(Request::MemberList(pb::MemberListRequest { linearizable: true }))
    else {
        panic!("the response contains the members")
    };
    assert_eq!(response.header.unwrap().revision, 0);
    let ids: Vec<u64> = response.members.iter().map(|member| member.id).collect();
    assert_eq!(ids, [LEADER, 8]);
    let member = &response.members[0];
    assert_eq!((member.name.as_str(), &member.client_urls), ("m7", &url(1007)));
    let stranger = Publish {
        member_id: 99,
        name: "x".into(),
        client_urls: vec![],
        feature_level: etcd::FEATURE_LEVEL,
        locality: Vec::new(),
    };
    assert_eq!(leader.request(Request::Publish(stranger)), Err(Error::MemberNotFound));
}

#[test]
fn later_changes_see_a_change_in_flight_until_it_is_retracted() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let request = pb::MemberAddRequest { peer_urls: url(50), is_learner: false };
    let first = leader.machine.evaluate(leader.now, Request::MemberAdd(request));
    assert!(matches!(first, Evaluated::Membership { .. }));
    assert_eq!(add(&mut leader, 50, false), Err(Error::MemberNotEnoughStarted));
    leader.machine.retract(1);
    add(&mut leader, 50, false).unwrap();
}

/// Begins a corruption check.
fn begin_check(leader: &mut Leader) -> u64 {
    leader.request(Request::BeginCheck).unwrap();
    Check::of(&leader.machine.view()).unwrap().number
}

/// Reports a hash. Returns the damaged members, and whether writes are possible.
fn report(leader: &mut Leader, check: u64, member_id: u64, hash: u32) -> (Vec<u64>, bool) {
    leader.request(Request::ReportHash(HashReport { check, member_id, hash })).unwrap();
    let write = leader.put(support::put("k", "v")).map(drop);
    assert!(matches!(write, Ok(()) | Err(Error::Corrupt)), "{write:?}");
    (Check::of(&leader.machine.view()).unwrap().damaged, write.is_ok())
}

#[test]
fn writes_stop_until_a_majority_has_the_same_hash() {
    let leader = &mut cluster(&[LEADER, 8, 9], Limits::default());
    let check = begin_check(leader);
    assert_eq!(report(leader, check, LEADER, 1), (vec![], true));
    assert_eq!(report(leader, check, 8, 2), (vec![], false));
    // Neither a second report of a member nor that of a stranger decides.
    assert_eq!(report(leader, check, 8, 1), (vec![], false));
    assert_eq!(report(leader, check, 55, 1), (vec![], false));
    assert_eq!(report(leader, check, 9, 1), (vec![8], true));
    // A member remains damaged until it is removed.
    let next = begin_check(leader);
    assert_eq!(report(leader, next, 9, 5), (vec![8], true));
    assert_eq!(report(leader, check, LEADER, 6), (vec![8], true));
    remove(leader, 8).unwrap();
    assert_eq!(report(leader, next, LEADER, 5), (vec![], true));
}

#[test]
fn a_learner_has_no_vote_on_the_correct_hash() {
    let leader = &mut cluster(&[LEADER, 8, 9], Limits::default());
    let learner = add(leader, 10, true).unwrap();
    let check = begin_check(leader);
    assert_eq!(report(leader, check, learner, 2), (vec![], true));
    assert_eq!(report(leader, check, LEADER, 1), (vec![], true));
    assert_eq!(report(leader, check, 8, 2), (vec![], false));
    let mut damaged = vec![8, learner];
    damaged.sort_unstable();
    assert_eq!(report(leader, check, 9, 1), (damaged, true));
}

fn change(leader: &mut Leader, action: KeyspaceAction, name: &str) -> Result<(), Error> {
    leader
        .request(Request::Keyspace(
            KeyspaceChange { node: 1, ..KeyspaceChange::new(action, name) }.into(),
        ))
        .map(drop)
}

#[test]
fn keyspaces_wait_for_the_end_of_a_rolling_upgrade() {
    let mut leader = cluster(&[1, 2, 3], Limits::default());
    let old =
        Publish { member_id: 3, name: "m3".into(), client_urls: url(3), ..Publish::default() };
    leader.request(Request::Publish(old)).unwrap();
    assert_eq!(change(&mut leader, KeyspaceAction::Create, "a"), Err(Error::UpgradeUnfinished));
    start(&mut leader, 3);
    assert_eq!(change(&mut leader, KeyspaceAction::Create, "a"), Ok(()));
}

#[test]
fn a_failed_creation_deletes_only_an_incomplete_keyspace() {
    use KeyspaceAction::{Abort, Advance, Begin};
    let mut leader = cluster(&[1], Limits::default());
    for (action, name) in [
        (Begin, "a"),
        (Begin, "b"),
        (Advance, "b"),
        (Advance, "b"),
        (Advance, "b"),
        (Abort, "a"),
        (Abort, "b"),
    ] {
        change(&mut leader, action, name).unwrap();
    }
    let left = Keyspaces(&leader.machine.view()).all().unwrap();
    assert_eq!(left.iter().map(|keyspace| &keyspace.name).collect::<Vec<_>>(), ["b"]);
}

#[test]
fn only_a_keyspace_that_was_ready_uses_up_its_name() {
    use KeyspaceAction::{Abort, Begin, Create, Delete};
    let leader = &mut cluster(&[1], Limits::default());
    let reuse = |leader: &mut Leader, action| {
        let change =
            KeyspaceChange { node: 1, reuse_name: true, ..KeyspaceChange::new(action, "a") };
        leader.request(Request::Keyspace(change.into())).map(drop)
    };
    for action in [Begin, Abort, Begin, Delete, Create, Delete] {
        change(leader, action, "a").unwrap();
    }
    for action in [Begin, Create] {
        assert_eq!(change(leader, action, "a"), Err(Error::KeyspaceNameUsed));
        reuse(leader, action).unwrap();
        change(leader, Delete, "a").unwrap();
    }
    let names = |prefix| (0..2000).map(move |number| format!("{prefix}{number}"));
    for name in names("used") {
        change(leader, Create, &name).unwrap();
        change(leader, Delete, &name).unwrap();
    }
    let view = leader.machine.view();
    assert!(names("used").all(|name| Keyspaces(&view).was_used(&name).unwrap()));
    assert!(!names("new").any(|name| Keyspaces(&view).was_used(&name).unwrap()));
}

#[test]
fn a_removal_does_not_begin_unless_all_keyspaces_can_follow() {
    let mut leader =
        cluster(&[1, 2, 3], Limits { strict_reconfig_check: false, ..Limits::default() });
    change(&mut leader, KeyspaceAction::Create, "a").unwrap();
    let command = Request::MemberRemove(pb::MemberRemoveRequest { id: 3 }).into();
    let mut begin = |down: &[u64]| {
        let conditions = down.iter().map(|&id| (id, (Health::Down, Disk::Ample))).collect();
        let connected_for = [2, 3].map(|id| (id, Duration::MAX)).into();
        leader.machine.observe_cluster(ClusterFacts {
            conditions,
            connected_for,
            ..ClusterFacts::default()
        });
        leader.machine.begin_removal(&command, 3, false)
    };
    assert_eq!(begin(&[2, 3]), Err(Error::KeyspaceWithoutQuorum));
    assert!(matches!(begin(&[3]), Ok(Removal::Begins(_))));
}

#[test]
fn a_change_of_an_earlier_placement_has_no_effect() {
    let mut leader = cluster(&[1, 2, 3], Limits::default());
    change(&mut leader, KeyspaceAction::Create, "a").unwrap();
    let current =
        |leader: &Leader| Keyspaces(&leader.machine.view()).by_id(2).unwrap().unwrap().placement;
    let first = current(&leader);
    for node in [1, 2] {
        let step = Some(PlacementStep::Plan(Placement { leader: node, ..first.clone() }));
        let changes = vec![PlacementChange { range: 2, generation: first.generation, step }];
        leader.request(Request::Placement(PlacementChanges { changes })).unwrap();
        assert_eq!(
            current(&leader),
            Placement { leader: 1, generation: first.generation + 1, ..first.clone() }
        );
    }
    assert!(leader.machine.change_replicas(5).unwrap().is_some());
    assert_eq!(leader.machine.change_replicas(4), Ok(None), "the range knows a later placement");
}

#[test]
fn a_node_joins_once_with_a_token_that_has_not_expired() {
    let mut leader = cluster(&[1], Limits::default());
    let mut at = |unix_time_s, action, token: &str| {
        leader.machine.observe_cluster(ClusterFacts { unix_time_s, ..ClusterFacts::default() });
        let change = NodeChange {
            token: token.into(),
            ttl_s: 10,
            peer_urls: url(7),
            ..NodeChange::new(action, 0)
        };
        leader.request(Request::Node(change)).map(|_| leader.machine.members().unwrap().len())
    };
    assert_eq!(at(100, NodeAction::AddToken, "secret"), Ok(1));
    assert_eq!(at(101, NodeAction::Join, "guess"), Err(Error::JoinTokenInvalid));
    assert_eq!(at(102, NodeAction::Join, "secret"), Ok(2));
    assert_eq!(at(103, NodeAction::Join, "secret"), Ok(2), "the first response may have been lost");
    assert_eq!(at(110, NodeAction::Join, "secret"), Err(Error::JoinTokenInvalid));
}

#[test]
fn a_member_that_starts_without_a_locality_keeps_its_last_one() {
    let mut leader = cluster(&[1], Limits::default());
    let with = |tiers| Publish { member_id: 1, locality: urls(tiers), ..Publish::default() };
    let is_published =
        |leader: &Leader, tiers| etcd::is_published(&leader.machine.view(), &with(tiers)).unwrap();
    leader.request(Request::Publish(with(&["zone=a"]))).unwrap();
    leader.request(Request::Publish(with(&[]))).unwrap();
    assert!(is_published(&leader, &["zone=a"]) && !is_published(&leader, &["zone=b"]));
    assert!(is_published(&leader, &[]), "otherwise the member would publish again and again");
}

#[test]
fn a_recovery_skips_the_generations_and_replica_ids_of_lost_changes() {
    let mut leader = cluster(&[1, 2, 3], Limits::default());
    change(&mut leader, KeyspaceAction::Create, "a").unwrap();
    let current =
        |leader: &Leader| Keyspaces(&leader.machine.view()).by_id(2).unwrap().unwrap().placement;
    let before = current(&leader);
    leader.request(Request::Node(NodeChange::new(NodeAction::SkipLostChanges, 0))).unwrap();
    let after = current(&leader);
    assert_eq!(after.replicas, before.replicas);
    assert!(after.generation > before.generation + 1000 && after.created > before.created + 1000);
}
