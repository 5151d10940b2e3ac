//! How `default` splits, and what that means for the members.

use catalog::{
    Keyspace, KeyspaceId, KeyspaceSettings, PrefixRules, SplitMergeReason, SplitMergeReport,
    SplitMergeRequest, SplitMode,
};
use multiraft::RangePriority;
use placement::{ReplicaState, Rules};
use proto::etcdserverpb::MemberAddRequest;

use super::*;

fn members(count: u64) -> Leader {
    cluster(&Vec::from_iter(LEADER..LEADER + count), Limits::default())
}

fn split(key: &'static str, reason: SplitMergeReason) -> SplitMergeRequest {
    let keyspace = KeyspaceId::DEFAULT.0;
    SplitMergeRequest { keyspace, key: key.into(), reason: reason.into(), ..Default::default() }
}

fn update() -> KeyspaceChange {
    KeyspaceChange::new(KeyspaceAction::Update, "default")
}

fn with_mode(mode: SplitMode) -> KeyspaceChange {
    let settings = KeyspaceSettings { split: Some(mode.into()), ..Default::default() };
    KeyspaceChange { settings, ..update() }
}

fn record(leader: &Leader) -> Keyspace {
    leader.view().keyspace(KeyspaceId::DEFAULT).unwrap().unwrap()
}

/// Reports the next step of the running change.
fn advance(leader: &mut Leader) {
    let mut splits_and_merges = record(leader).splits_and_merges;
    let prepared = splits_and_merges.unprepared.pop().unwrap_or(0);
    let report =
        SplitMergeReport { number: splits_and_merges.last_begun, prepared, ..Default::default() };
    leader.step(&leader.range("default"), RangeStep::SplitOrMerge(report));
}

/// Three members, and a `default` with the boundary `g`.
fn with_split_default() -> Leader {
    let mut leader = members(3);
    leader.request(split("g", SplitMergeReason::Operator)).unwrap();
    while !record(&leader).splits_and_merges.queue.is_empty() {
        advance(&mut leader);
    }
    leader
}

/// Changes the placement of the nth range of `default` behind the back of the catalog.
fn overwrite(leader: &mut Leader, nth: usize, change: fn(&mut placement::Placement)) {
    let mut range = leader.view().ranges_of(&record(leader)).unwrap().remove(nth);
    change(&mut range.placement);
    let key = format!("ranges/{:016x}", range.id().0);
    let value = prost::Message::encode_to_vec(&range);
    let command = Request::from(Publish::default()).into();
    let stored = leader.machine.transact(&command, |txn| txn.put(&key.into(), &value));
    leader.apply(&stored.unwrap().1.unwrap());
}

#[test]
fn each_way_to_split_default_keeps_the_number_of_failures_that_it_survives() {
    let prefix = PrefixRules { prefix: "eu/".into(), rules: Some(Rules::default()) };
    let ways: [Request; 3] = [
        split("g", SplitMergeReason::Operator).into(),
        KeyspaceChange { prefix_rules: vec![prefix], ..update() }.into(),
        with_mode(SplitMode::Always).into(),
    ];
    for request in ways {
        for (count, replicas) in [(1, 0), (3, 0), (4, 0), (5, 5), (6, 5), (7, 7), (11, 9)] {
            let mut leader = members(count);
            leader.request(request.clone()).unwrap();
            assert_eq!(record(&leader).rules, Rules { replicas, ..Rules::default() }, "{count}");
        }
    }
}

#[test]
fn default_splits_by_itself_only_after_it_has_stopped_being_on_all_members() {
    let mut leader = members(6);
    leader.request(with_mode(SplitMode::OnDemand)).unwrap();
    leader.request(split("", SplitMergeReason::Operator)).unwrap_err();
    leader.request(split("g", SplitMergeReason::Size)).unwrap();
    assert!(
        record(&leader).rules.replicated_on_all_members
            && record(&leader).splits_and_merges.queue.is_empty()
    );
    leader.request(KeyspaceChange { rules: Some(Rules::default()), ..update() }).unwrap();
    leader.request(split("g", SplitMergeReason::Size)).unwrap();
    assert!(record(&leader).splits_and_merges.running.is_some());
}

/// All first replicas of a right-hand range vote, so a learner must not be among them.
#[test]
fn the_first_split_waits_until_the_replica_of_a_learner_has_left() {
    let mut leader = members(3);
    let add = MemberAddRequest { peer_urls: url(50), is_learner: true };
    leader.request(Request::MemberAdd(add)).unwrap();
    leader.converge_default();
    leader.request(split("g", SplitMergeReason::Operator)).unwrap();
    assert_eq!(leader.range("default").placement.with(ReplicaState::Leaving).count(), 1);
    assert_eq!(record(&leader).splits_and_merges.running, None);
    leader.converge_default();
    advance(&mut leader);
    let right_hand = record(&leader).splits_and_merges.reserved().unwrap();
    assert_eq!(leader.view().descriptor(right_hand).unwrap().unwrap().right_hand_replicas, 3);
}

#[test]
fn only_the_sequencer_of_default_has_the_high_priority() {
    let all = with_split_default().view().all_placed().unwrap();
    assert_eq!(
        Vec::from_iter(all.iter().map(catalog::Placed::priority)),
        [RangePriority::High, RangePriority::Normal, RangePriority::Normal]
    );
}

#[test]
fn a_default_that_replaces_a_split_one_has_only_its_own_ranges() {
    for (split_at, data_ranges) in [(vec![], 0), (vec![Bytes::from("x")], 2)] {
        let mut leader = with_split_default();
        leader.request(split("n", SplitMergeReason::Operator)).unwrap();
        let create = KeyspaceChange {
            split_at: split_at.clone(),
            bump_revision: Some(0),
            ..KeyspaceChange::new(KeyspaceAction::Create, "default")
        };
        overwrite(&mut leader, 1, |placement| placement.replicas.clear());
        assert_eq!(leader.request(create.clone()), Err(Error::KeyspaceExists), "a refill suffices");
        overwrite(&mut leader, 0, |placement| placement.replicas.clear());
        leader.request(create).unwrap();
        let view = leader.view();
        assert_eq!(view.boundaries(&record(&leader)), Ok(split_at));
        assert_eq!(view.counts().unwrap().data_ranges, data_ranges);
        assert_eq!(view.all_placed().unwrap().len() as u64, 1 + data_ranges);
    }
}

#[test]
fn a_forced_restore_replaces_a_default_with_a_quarantined_data_range() {
    let mut leader = with_split_default();
    let restore = KeyspaceChange {
        reuse_name: true,
        split_at: vec!["x".into(), "y".into()],
        load: Some(Load { is_streamed: true, node: LEADER, ..Load::default() }),
        ..KeyspaceChange::new(KeyspaceAction::Create, "default")
    };
    assert_eq!(leader.begin(restore.clone()), Err(Error::KeyspaceExists));
    overwrite(&mut leader, 2, |placement| {
        for replica in &mut placement.replicas {
            replica.is_quarantined = true;
        }
    });
    leader.begin(restore.clone()).unwrap();
    assert_eq!(leader.view().counts().unwrap().data_ranges, 3);
    leader.change(KeyspaceAction::Abort, "default").unwrap();
    assert_eq!(leader.view().counts().unwrap().data_ranges, 0);
    leader.begin(restore).unwrap();
    assert_eq!(leader.view().counts().unwrap().data_ranges, 3);
}

#[test]
fn every_variant_is_caught() {
    let mut search = broken::Search::new("all members");
    search.variant("SplitsWhileOnAllMembers", None, 0..1, |_| {
        with_split_default();
        Ok(())
    });
    search.end();
}
