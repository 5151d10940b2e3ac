//! Members and nodes: their IDs, and the checks for membership changes.

use std::collections::BTreeSet;

use catalog::{NodeAction, NodeChange, VoteChange, cluster_id, member_id};
use placement::ReplicaState;
use proto::etcdserverpb as pb;

use super::*;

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

/// The ranges give up their replicas between the two steps of the removal.
fn remove(leader: &mut Leader, id: u64) -> Result<Vec<u64>, Error> {
    let request = Request::MemberRemove(pb::MemberRemoveRequest { id });
    assert_eq!(leader.attempt(request.clone())?, None);
    assert_eq!(leader.attempt(request.clone())?, None, "`default` still has a replica there");
    leader.converge_default();
    leader.facts.survey.empty.insert(id);
    match leader.request(request)? {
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
    let mut two = ["http://b:1", "http://a:1"].map(String::from);
    let id = member_id(&two, "", Some(17));
    two.reverse();
    assert_eq!(member_id(&two, "", Some(17)), id);
    assert_ne!(member_id(&two, "", Some(18)), id);
}

#[test]
fn a_membership_change_has_a_write_batch() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let request = pb::MemberAddRequest { peer_urls: url(50), is_learner: true };
    let (outcome, write_batch) = leader.propose(Request::MemberAdd(request)).unwrap();
    let id = member_id(&url(50), "", Some(NOW_S));
    assert_eq!(outcome.votes, Some(VoteChange::AddLearner(id)));
    leader.apply(&write_batch.unwrap());
    let members = leader.view().members().unwrap();
    assert_eq!(members.iter().find(|member| member.id == id).unwrap().peer_urls, url(50));
    let replica = *leader.range("default").placement.on(id).unwrap();
    assert_eq!((replica.state(), replica.is_learner), (ReplicaState::Joining, true));
}

#[test]
fn the_id_of_a_removed_member_is_never_used_again() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let id = add(&mut leader, 50, true).unwrap();
    assert_eq!(add(&mut leader, 50, true), Err(Error::MemberExist));
    observe(&mut leader, &[LEADER, id]);
    start(&mut leader, id);
    assert_eq!(promote(&mut leader, id), Err(Error::LearnerNotReady), "it lacks `default`");
    leader.converge_default();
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
    let mut leader = cluster(&[LEADER], Limits { learners_max: 2, ..Limits::default() });
    add(&mut leader, 50, true).unwrap();
    add(&mut leader, 51, true).unwrap();
}

#[test]
fn a_learner_is_promoted_at_90_percent() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let id = add(&mut leader, 50, true).unwrap();
    observe(&mut leader, &[LEADER, id]);
    leader.converge_default();
    let mut holds = |matched| {
        (leader.facts.matched, leader.facts.last_index) = ([(id, matched)].into(), 200);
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
    let unknown_node = Publish { node: 99, name: "x".into(), ..Publish::default() };
    assert_eq!(leader.request(unknown_node), Err(Error::MemberNotFound));
}

#[test]
fn later_changes_see_a_change_in_flight_until_it_is_retracted() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let request = pb::MemberAddRequest { peer_urls: url(50), is_learner: false };
    let (_, in_flight) = leader.propose(Request::MemberAdd(request)).unwrap();
    assert!(in_flight.is_some());
    assert_eq!(add(&mut leader, 50, false), Err(Error::MemberNotEnoughStarted));
    leader.machine.retract(1);
    add(&mut leader, 50, false).unwrap();
}

#[test]
fn a_removal_does_not_begin_unless_all_keyspaces_can_follow() {
    let mut leader = cluster(&THREE, Limits::default());
    let mut begin = |revision, stuck: &[u64]| {
        (leader.facts.survey.revision, leader.facts.survey.stuck) =
            (revision, stuck.iter().copied().collect());
        leader.attempt(Request::MemberRemove(pb::MemberRemoveRequest { id: 9 }))?;
        Ok(leader.view().node_record(9)?.unwrap().is_leaving)
    };
    assert_eq!(begin(0, &[]), Ok(false), "there is no survey yet");
    assert_eq!(begin(1, &[8, 9]), Err(Error::KeyspaceWithoutQuorum));
    assert_eq!(begin(1, &[8]), Ok(true));
}

#[test]
fn a_removal_is_refused_if_a_keyspace_has_no_other_place() {
    let mut leader = cluster(&THREE, Limits::default());
    (leader.facts.survey.revision, leader.facts.survey.indispensable) = (1, [9].into());
    let refused = leader.attempt(Request::MemberRemove(pb::MemberRemoveRequest { id: 9 }));
    assert_eq!(refused, Err(Error::NodeIsIndispensable));
    assert!(!leader.view().node_record(9).unwrap().unwrap().is_leaving);
}

#[test]
fn a_node_joins_once_with_a_token_that_has_not_expired() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let mut at = |unix_time_s, action, token: &str| {
        leader.facts.unix_time_s = unix_time_s;
        let change = NodeChange {
            token: token.into(),
            ttl_s: 10,
            peer_urls: url(50),
            ..NodeChange::new(action, 0)
        };
        leader.request(change).map(|_| leader.view().members().unwrap().len())
    };
    assert_eq!(at(100, NodeAction::AddToken, "secret"), Ok(1));
    assert_eq!(at(101, NodeAction::Join, "guess"), Err(Error::JoinTokenInvalid));
    assert_eq!(at(102, NodeAction::Join, "secret"), Ok(2));
    assert_eq!(at(103, NodeAction::Join, "secret"), Ok(2), "the first response may have been lost");
    assert_eq!(at(110, NodeAction::Join, "secret"), Err(Error::JoinTokenInvalid));
}

#[test]
fn a_member_that_starts_without_a_locality_keeps_its_last_one() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let with = |tiers: &[&str]| {
        let locality = tiers.iter().map(ToString::to_string).collect();
        Publish { node: LEADER, locality, ..Publish::default() }
    };
    leader.request(with(&["zone=a"])).unwrap();
    leader.request(with(&[])).unwrap();
    let record = leader.view().node_record(LEADER).unwrap().unwrap();
    assert!(record.includes(&with(&["zone=a"])) && !record.includes(&with(&["zone=b"])));
    assert!(record.includes(&with(&[])), "otherwise the member would publish again and again");
}
