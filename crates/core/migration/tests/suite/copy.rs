//! The rules of the copy and of its record that the simulation rarely reaches.

use keyspace::replay::{Accounts, Replayed, ReplayedLeases, ReplayedRevision};
use keyspace::{Error, Request};
use migration::{Action, Change, Follow, Stage};
use mvcc::{LeaseId, Revision};
use proto::etcdserverpb as pb;

use crate::executor::ms;
use crate::store::{Store, put};

/// A source with a key of the lease 7, which has a TTL of 5 s, and its copy.
fn pair() -> (Store, Store) {
    let mut source = Store::new();
    source.execute(Request::LeaseGrant(pb::LeaseGrantRequest { id: 7, ttl: 5 })).unwrap();
    source.execute(Request::Put(put("a", 7))).unwrap();
    let copy = Store::copy_of(&source.view());
    (source, copy)
}

fn lease(id: i64, ttl_s: i64) -> Replayed {
    Replayed::Leases(ReplayedLeases { ttls_s: [(id, ttl_s)].into() })
}

#[test]
pub(crate) fn a_deposed_job_cannot_change_the_copy() {
    let (_, mut copy) = pair();
    copy.replay(2, lease(8, 9)).unwrap();
    assert_eq!(copy.replay(1, lease(8, 0)), Err(Error::ReplayDeposed));
    copy.replay(2, Replayed::End(())).unwrap();
    assert_eq!(copy.replay(3, lease(8, 0)), Err(Error::ReplayDeposed));
}

#[test]
pub(crate) fn a_deposed_session_cannot_take_over() {
    let mut record = Follow::default();
    let mut apply = |action: Action, epoch| record.apply(&Change { epoch, ..action.into() });
    for action in [Action::Progress, Action::Promote, Action::Freeze, Action::Claim] {
        apply(action, 0).unwrap();
    }
    apply(Action::Freeze, 1).unwrap();
    assert_eq!(apply(Action::Cutover, 0), Err(Error::ReplayDeposed));
    assert_eq!(record.stage(), Stage::Freezing);
}

#[test]
fn clients_and_time_change_a_copy_only_after_its_end() {
    let (_, mut copy) = pair();
    assert_eq!(copy.at(ms(100_000)).execute(Request::Put(put("b", 0))), Err(Error::KeyspaceIsCopy));
    copy.replay(1, Replayed::End(())).unwrap();
    copy.at(ms(100_000)).execute(Request::Put(put("b", 0))).unwrap();
    assert_eq!(copy.at(ms(105_000)).content().keys.len(), 2);
    assert_eq!(copy.at(ms(106_000)).content().keys.len(), 1);
}

#[test]
fn a_missing_event_is_noticed_at_the_next_change_of_its_key() {
    let (mut source, mut copy) = pair();
    for _ in 3..=4 {
        source.execute(Request::Put(put("a", 0))).unwrap();
    }
    let fourth = Replayed::Revision(ReplayedRevision { revision: 4, events: source.events(4) });
    assert_eq!(copy.replay(1, fourth.clone()), Err(Error::FutureRev));
    copy.replay(1, Replayed::Revision(ReplayedRevision { revision: 3, events: Vec::new() }))
        .unwrap();
    assert_eq!(copy.replay(1, fourth), Err(Error::ReplayDiverged));
}

#[test]
fn a_forced_end_bumps_the_revision_and_leaves_no_key_without_its_lease() {
    let (mut source, mut copy) = pair();
    source.execute(Request::LeaseGrant(pb::LeaseGrantRequest { id: 8, ttl: 5 })).unwrap();
    source.execute(Request::Put(put("b", 8))).unwrap();
    copy.replay(1, Replayed::Revision(ReplayedRevision { revision: 3, events: source.events(3) }))
        .unwrap();
    copy.replay(1, lease(7, 0)).unwrap();
    copy.replay(
        1,
        Replayed::Fork(keyspace::timelines::Fork {
            bump: Some(1_000_000_000),
            ..Default::default()
        }),
    )
    .unwrap();
    assert_eq!([copy.view().revision(), copy.view().compacted()], [Revision(1_000_000_003); 2]);
    assert_eq!(
        copy.content().leases,
        [(LeaseId(7), 5), (LeaseId(8), keyspace::replay::UNKNOWN_LEASE_TTL_S)]
    );
}

#[test]
fn invalid_accounts_have_no_effect() {
    let (_, mut copy) = pair();
    let user = |name: &'static str, roles: [&str; 2]| proto::authpb::User {
        name: name.into(),
        roles: roles.map(str::to_owned).into(),
        ..Default::default()
    };
    for (revision, user) in
        [(2, user("", ["a", "b"])), (2, user("u", ["b", "a"])), (u64::MAX, user("u", ["a", "b"]))]
    {
        let accounts = Accounts { revision, users: vec![user], ..Accounts::default() };
        assert_eq!(
            copy.replay(1, Replayed::Accounts(accounts.into())),
            Err(Error::InvalidAuthMgmt)
        );
    }
    assert_eq!(Accounts::of(&copy.view()).unwrap().users, []);
}

#[test]
fn a_frozen_keyspace_expires_no_lease() {
    use pb::alarm_request::AlarmAction;
    let (mut source, _) = pair();
    let alarm = |action: AlarmAction| {
        Request::Alarm(pb::AlarmRequest {
            action: action.into(),
            member_id: 3,
            alarm: pb::AlarmType::Corrupt.into(),
        })
    };
    source.execute(alarm(AlarmAction::Activate)).unwrap();
    let late =
        source.at(ms(9000)).execute(Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 7 }));
    assert_eq!((late, source.content().keys.len()), (Err(Error::Corrupt), 1));
    source.execute(alarm(AlarmAction::Deactivate)).unwrap();
    assert_eq!(source.at(ms(9001)).content().keys, []);
}
