//! Schedules in which a plausible implementation goes wrong. `docs/design/splits.md` has the rules.

use std::sync::Arc;
use std::time::Duration;

use keyspace::split::{RangeRow, WriteId};
use keyspace::{Caller, Command, Error, Identity, Limits, Machine, Proof, Request, Response};
use multiraft::RangeId;
use proto::authpb::{Permission, permission};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request as Op;

use super::harness::{A, B, C, Keyspace, PATIENCE, SEQUENCER, replica};
use crate::support::{self, Leader, get, get_op, op, put_op, then, transcode};

/// The broken variants that one of these tests reveals.
pub(crate) const VARIANTS: &[(&str, fn())] = &[
    ("AnswersFailedCompareAlone", grant_then_put_aborts_nothing_else),
    ("BuildsOnAbortedWrites", no_write_builds_on_an_aborted_one),
    ("KeepsEpochAfterAbortedWrite", no_write_builds_on_an_aborted_one),
    ("TrustsAssumedLeases", no_write_builds_on_an_aborted_one),
    ("ComparesProvisionalRevision", no_provisional_revision_escapes),
    ("CachesUsersOfDataRange", own_requests_of_a_data_range_do_not_end_authentication),
    ("CreatesKeyAgain", no_provisional_revision_escapes),
    ("EvaluatesBeforeApplying", an_old_revision_contains_decided_writes),
    ("ExpiresRenewedLease", a_keep_alive_in_time_stops_an_expiry),
    ("HoldsNothingBack", hot_compare_needs_two_attempts),
    ("IgnoresNewLeasedRanges", a_revocation_includes_a_range_that_has_just_attached_a_key),
    ("KeepsEpochAfterChangeOfUsers", a_write_in_flight_loses_its_permission),
    ("KeepsForgottenEpoch", a_recovered_sequencer_ends_an_epoch_again),
    ("KeepsProvisionalRevisionInOverlay", no_provisional_revision_escapes),
    ("LogsIntentsInAnyOrder", intents_in_opposite_order),
    ("NumbersAttemptsWithoutTerm", an_intent_for_an_earlier_leader_is_aborted),
    ("OrdersEventsByRange", changes_keep_their_positions),
    ("RetriesDecidedTransaction", sequencer_failover_applies_once),
    ("ReturnsProvisionalRevision", no_provisional_revision_escapes),
    ("TrustsAssumedFuture", txn_reads_revision_of_other_range),
    ("TrustsAssumedHistory", a_write_cannot_read_a_compacted_revision),
    ("TrustsEarlierCompare", hot_compare_needs_two_attempts),
    ("TrustsPermissionOfOneRange", each_range_checks_the_keys_of_a_lease),
];

pub(crate) fn put(key: &str, value: &str) -> Request {
    Request::Put(support::put(key, value))
}

pub(crate) fn leased(key: &str) -> Request {
    Request::Put(pb::PutRequest { lease: 1, ..support::put(key, "") })
}

pub(crate) fn grant() -> Request {
    Request::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 5 })
}

fn keep_alive() -> Request {
    Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 1 })
}

fn put_both(value: &str) -> Request {
    Request::Txn(then(vec![put_op("z", value), put_op("a", value)]))
}

fn put_and_read(revision: i64) -> Request {
    Request::Txn(then(vec![
        put_op("aa", ""),
        op(Op::RequestRange(pb::RangeRequest { revision, ..get("a") })),
    ]))
}

fn equals(target: CompareTarget, with: TargetUnion) -> Vec<pb::Compare> {
    vec![pb::Compare {
        key: "a".into(),
        target: target.into(),
        target_union: Some(with),
        ..Default::default()
    }]
}

/// All keys, each as `key=value@revision`.
pub(crate) fn list(keyspace: &mut Keyspace) -> String {
    let Ok(Response::Range(all)) = keyspace.request(Request::Range(support::span("\0", "\0")))
    else {
        panic!()
    };
    let kvs = transcode::<_, pb::RangeResponse>(&all).kvs;
    let shown = kvs.iter().map(|kv| {
        format!("{}={}@{}", kv.key.escape_ascii(), kv.value.escape_ascii(), kv.mod_revision)
    });
    shown.collect::<Vec<_>>().join(" ")
}

/// The first requests of the keyspace have the answers that one range gives.
fn assert_as_unsplit(keyspace: &mut Keyspace, requests: &[Request]) {
    let mut unsplit = Leader::new();
    for (number, request) in requests.iter().enumerate() {
        assert_eq!(keyspace.finish(number), unsplit.request(request.clone()), "{request:?}");
    }
}

/// Runs the waiting transactions until their intents have arrived, but are not evaluated.
fn send_intents(keyspace: &mut Keyspace) {
    keyspace.run(&[SEQUENCER, A, B, C, SEQUENCER]);
}

/// The leader sees a new epoch before it has applied an accepted write.
#[test]
fn new_epoch_repeats_no_accepted_write() {
    let keyspace = &mut Keyspace::new();
    keyspace.send(put("a", "1"));
    keyspace.run(&[A, SEQUENCER]);
    keyspace.send(put("aa", "2"));
    keyspace.send(Request::RoleAdd(pb::AuthRoleAddRequest { name: "new".into() }));
    keyspace.run(&[A, SEQUENCER]);
    while keyspace.learn() {}
    keyspace.evaluate(A);
    keyspace.settle();
    assert_eq!((keyspace.aborted_writes, &*list(keyspace)), (1, "a=1@2 aa=2@3"));
}

/// The former leader's uncommitted write has the index of a decided one.
#[test]
fn former_leader_ignores_decision() {
    let keyspace = &mut Keyspace::new();
    let mut former = replica(A, &Limits::default());
    former.data_range_mut().unwrap().set_sequencer(Some(keyspace.local_sequencer.state().reader()));
    let _if_still_wanted = ["lost", "lost too"].map(|value| keyspace.send(put("a", value)));
    keyspace.evaluate(A);
    let (term, lost) = keyspace.ranges[A].log[4].clone();
    keyspace.fail_over(A);
    keyspace.ranges[A].waiting.clear();
    keyspace.send(put("a", "new"));
    keyspace.run(&[A, A, SEQUENCER]);
    while keyspace.learn() {}
    assert_eq!(
        RangeRow::of(&keyspace.local_sequencer.view(), RangeId(1)).unwrap().decided.index,
        4
    );
    // Even a replica that took its entry for committed would find no decision.
    let (writes, id) = (former.data_range_mut().unwrap(), WriteId { term, index: 4 });
    writes.commit(id, &lost).unwrap();
    assert_eq!(writes.first_undecided(), Ok(Some(id)));
    assert_eq!(list(keyspace), "a=new@2");
}

/// The local sequencer lags, but the revision is not in the future.
#[test]
fn txn_reads_revision_of_other_range() {
    let (keyspace, requests) = (&mut Keyspace::new(), [put("z", "1"), put_and_read(2)]);
    keyspace.send(requests[0].clone());
    keyspace.run(&[C, SEQUENCER]);
    keyspace.send(requests[1].clone());
    keyspace.run(&[A]);
    assert_as_unsplit(keyspace, &requests);
}

#[test]
fn an_old_revision_contains_decided_writes() {
    let (keyspace, requests) = (&mut Keyspace::new(), [put("a", "1"), put_and_read(2)]);
    keyspace.send(requests[0].clone());
    keyspace.run(&[A, SEQUENCER]);
    while keyspace.learn() {}
    keyspace.send(requests[1].clone());
    assert_as_unsplit(keyspace, &requests);
}

#[test]
fn a_write_cannot_read_a_compacted_revision() {
    let keyspace = &mut Keyspace::new();
    keyspace.request(put("z", "1")).unwrap();
    keyspace.send(Request::Compact(pb::CompactionRequest { revision: 2, physical: false }));
    keyspace.run(&[SEQUENCER]);
    assert_eq!(keyspace.request(put_and_read(1)), Err(Error::Compacted));
    assert_eq!([A, C].map(|at| keyspace.ranges[at].machine.view().compacted().0), [0, 2]);
}

/// A creation, a put, a compare and a get are in flight together.
#[test]
fn no_provisional_revision_escapes() {
    let check = Request::Txn(pb::TxnRequest {
        compare: equals(CompareTarget::Create, TargetUnion::CreateRevision(2)),
        success: vec![put_op("a", "3"), get_op("a")],
        failure: vec![get_op("a")],
    });
    let requests = [
        put("a", "1"),
        Request::Put(pb::PutRequest { prev_kv: true, ..support::put("a", "2") }),
        check,
    ];
    for is_first_applied in [false, true] {
        let keyspace = &mut Keyspace::new();
        keyspace.send(requests[0].clone());
        keyspace.run(&[A, SEQUENCER]);
        keyspace.send(requests[1].clone());
        keyspace.evaluate(A);
        while is_first_applied && (keyspace.learn() || keyspace.apply(A)) {}
        keyspace.send(requests[2].clone());
        keyspace.evaluate(A);
        assert_as_unsplit(keyspace, &requests);
    }
}

/// The leader of the data range has not heard of the lease.
#[test]
fn grant_then_put_aborts_nothing_else() {
    let keyspace = &mut Keyspace::new();
    keyspace.send(grant());
    keyspace.run(&[SEQUENCER]);
    let [early, _] = [leased("a"), put("aa", "")].map(|request| keyspace.send(request));
    keyspace.finish(early).unwrap();
    assert_eq!((keyspace.aborted_writes, &*list(keyspace)), (1, "a=@3 aa=@2"));
}

#[test]
fn no_write_builds_on_an_aborted_one() {
    let revoke = Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 });
    let (keyspace, requests) =
        (&mut Keyspace::new(), [grant(), revoke, leased("a"), put("a", "1"), put("a", "2")]);
    keyspace.request(grant()).unwrap();
    (1..3).for_each(|at| _ = keyspace.send(requests[at].clone()));
    keyspace.run(&[A, SEQUENCER]);
    // The sequencer has aborted the first put. The second sees it before the leader knows that, and the third afterwards.
    keyspace.send(requests[3].clone());
    keyspace.evaluate(A);
    while keyspace.learn() || keyspace.apply(A) {}
    keyspace.send(requests[4].clone());
    assert_as_unsplit(keyspace, &requests[..3]);
    let view = keyspace.ranges[A].machine.view();
    assert_eq!(
        view.get(b"a", view.revision())
            .unwrap()
            .map(|record| (record.create_revision.0, record.version)),
        Some((2, 2))
    );
}

/// `ignore_value` fails in one range, and another range has a put.
#[test]
fn failed_intent_changes_nothing() {
    let keyspace = &mut Keyspace::new();
    let keeps = op(Op::RequestPut(pb::PutRequest { ignore_value: true, ..support::put("a", "") }));
    assert_eq!(
        keyspace.request(Request::Txn(then(vec![put_op("z", "1"), keeps]))),
        Err(Error::KeyNotFound)
    );
    assert_eq!((&*list(keyspace), keyspace.local_sequencer.view().revision().0), ("", 1));
}

/// Both transactions finish without a timeout.
#[test]
fn intents_in_opposite_order() {
    let keyspace = &mut Keyspace::new();
    let both = ["1", "2"].map(|value| keyspace.send(put_both(value)));
    send_intents(keyspace);
    keyspace.ranges[C].waiting.swap(0, 1);
    assert!(both.iter().all(|&number| keyspace.finish(number).is_ok()));
    assert!(["a=1@3 z=1@3", "a=2@3 z=2@3"].contains(&&*list(keyspace)));
}

/// Another client keeps changing the result of the compare.
#[test]
fn hot_compare_needs_two_attempts() {
    let keyspace = &mut Keyspace::new();
    let compare = equals(CompareTarget::Value, TargetUnion::Value("1".into()));
    let txn =
        keyspace.send(Request::Txn(pb::TxnRequest { compare, ..then(vec![put_op("z", "")]) }));
    for round in 0..30 {
        keyspace.run(&[SEQUENCER]);
        // The other client's write arrives directly after each step.
        keyspace.send(put("a", ["1", "0"][round % 2]));
        keyspace.run(&[A, C]);
        while keyspace.learn() || keyspace.apply(A) || keyspace.apply(C) {}
    }
    assert!(matches!(keyspace.answers[txn], Some(Ok(_))));
    assert_eq!(keyspace.intents_sent, 4);
}

/// One intent takes five seconds.
#[test]
fn long_delete_completes() {
    let keyspace = &mut Keyspace::new();
    keyspace.request(put_both("1")).unwrap();
    let delete = keyspace.send(Request::DeleteRange(support::del("a", "\0")));
    send_intents(keyspace);
    keyspace.evaluate(C);
    while keyspace.now < Duration::from_secs(5) {
        keyspace.now += PATIENCE / 3;
        keyspace.tick(C);
        keyspace.settle_only(&[SEQUENCER, A, B]);
    }
    assert!(keyspace.answers[delete].is_none());
    keyspace.finish(delete).unwrap();
    assert_eq!((keyspace.aborted_writes, &*list(keyspace)), (0, ""));
}

#[test]
fn a_silent_range_holds_up_others_only_once() {
    let keyspace = &mut Keyspace::new();
    let txn = keyspace.send(put_both("1"));
    send_intents(keyspace);
    for waits in [PATIENCE, Duration::ZERO] {
        let other = keyspace.send(put("aa", ""));
        keyspace.run(&[A]);
        keyspace.now += waits;
        keyspace.settle_only(&[SEQUENCER, A, B]);
        assert!(matches!(keyspace.answers[other], Some(Ok(_))));
    }
    keyspace.finish(txn).unwrap();
    assert_eq!(list(keyspace), "a=1@4 aa=@3 z=1@4");
}

/// The decision either survives its leader, or is lost with it.
#[test]
fn sequencer_failover_applies_once() {
    for survives in [true, false] {
        let keyspace = &mut Keyspace::new();
        let txn = keyspace.send(put_both("1"));
        send_intents(keyspace);
        keyspace.run(&[A, C]);
        keyspace.decide();
        survives.then(|| keyspace.commit(SEQUENCER));
        keyspace.fail_over(SEQUENCER);
        keyspace.finish(txn).unwrap();
        assert_eq!(list(keyspace), "a=1@2 z=1@2");
    }
}

#[test]
fn an_intent_for_an_earlier_leader_is_aborted() {
    let keyspace = &mut Keyspace::new();
    keyspace.send(put_both("old"));
    send_intents(keyspace);
    let late = keyspace.ranges[A].waiting.pop_front().unwrap();
    keyspace.fail_over(SEQUENCER);
    keyspace.run(&[SEQUENCER]);
    keyspace.ranges.iter_mut().for_each(|range| range.waiting.clear());
    let txn = keyspace.send(put_both("new"));
    send_intents(keyspace);
    let own = std::mem::replace(&mut keyspace.ranges[A].waiting[0], late);
    keyspace.settle();
    keyspace.ranges[A].waiting.push_back(own);
    keyspace.finish(txn).unwrap();
    assert_eq!(list(keyspace), "a=new@2 z=new@2");
}

fn with_lease() -> Keyspace {
    let mut keyspace = Keyspace::new();
    for request in [grant(), leased("a"), leased("z")] {
        keyspace.request(request).unwrap();
    }
    keyspace
}

/// A keep-alive gets the TTL 0, and then the sequencer's leader fails.
#[test]
fn expired_lease_stays_expired() {
    let keyspace = &mut with_lease();
    let is_over = |answer| matches!(answer, Ok(Response::LeaseKeepAlive(lease)) if lease.ttl == 0);
    keyspace.lease_time = Duration::from_secs(6);
    keyspace.expire();
    let late = keyspace.send(keep_alive());
    keyspace.settle_only(&[SEQUENCER, A, B]);
    assert!(keyspace.answers[late].is_none(), "a new leader would renew the lease");
    assert!(is_over(keyspace.finish(late)));
    keyspace.fail_over(SEQUENCER);
    assert!(is_over(keyspace.request(keep_alive())));
    assert_eq!((&*list(keyspace), keyspace.local_sequencer.view().revision().0), ("", 4));
}

#[test]
fn a_keep_alive_in_time_stops_an_expiry() {
    let keyspace = &mut with_lease();
    keyspace.lease_time = Duration::from_secs(6);
    keyspace.expire();
    let renewed = keyspace.ranges[SEQUENCER].machine.evaluate_received(
        keyspace.lease_time,
        Duration::from_secs(4),
        keep_alive().into(),
    );
    assert!(matches!(renewed, keyspace::Evaluated::Read(_)));
    keyspace.settle();
    assert_eq!(list(keyspace), "a=@2 z=@3");
}

#[test]
fn a_revocation_includes_a_range_that_has_just_attached_a_key() {
    let keyspace = &mut with_lease();
    let revoke = keyspace.send(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 }));
    keyspace.send(leased("c"));
    keyspace.finish(revoke).unwrap();
    assert_eq!((&*list(keyspace), keyspace.local_sequencer.view().revision().0), ("", 5));
}

#[test]
fn changes_keep_their_positions() {
    let keyspace = &mut Keyspace::new();
    keyspace.request(put_both("1")).unwrap();
    let position = |at: usize| {
        let view = keyspace.ranges[at].machine.view();
        view.events(view.revision()..=view.revision()).unwrap().next().unwrap().unwrap().changes[0]
            .position
    };
    assert!(position(C) < position(A));
}

/// The sequencer has forgotten the decision, and 32 MiB precede its resolution record.
#[test]
fn resolution_beyond_apply_window() {
    let limits = Limits { write_batch_bytes_max: 64 << 20, ..Limits::default() };
    let (keyspace, value) = (&mut Keyspace::with(&limits), "v".repeat(1 << 20));
    (0..33).for_each(|_| _ = keyspace.send(put("a", &value)));
    keyspace.settle();
    assert_eq!(
        RangeRow::of(&keyspace.local_sequencer.view(), RangeId(1)).unwrap().unrecorded.last(),
        None
    );
    assert_eq!(keyspace.ranges[A].log.len(), 3 + 33 + 1);
    keyspace.assert_catches_up(A, replica(A, &limits));
}

/// The snapshot is taken at the applied index.
#[test]
fn snapshot_keeps_undecided_writes() {
    let keyspace = &mut Keyspace::new();
    keyspace.request(put("a", "1")).unwrap();
    keyspace.send(put("a", "2"));
    keyspace.run(&[A]);
    let leader = &keyspace.ranges[A].machine;
    let partition =
        mvcc::engine::partition::Partition::new(mvcc::engine::mem::MemEngine::new().into(), 0);
    let mut import = mvcc::Import::begin(Arc::new(partition), mvcc::Limits::default());
    leader.view().export().for_each(|chunk| import.push(&chunk.unwrap()).unwrap());
    let mut late = Machine::open(import.finish().unwrap(), leader.config().clone());
    late.read_role().unwrap();
    assert_eq!(list(keyspace), "a=2@3");
    keyspace.assert_catches_up(A, late);
}

#[test]
fn the_quota_counts_all_ranges() {
    let keyspace = &mut Keyspace::with(&Limits { quota_bytes: Some(25_000), ..Limits::default() });
    let results =
        ["a", "c", "z"].map(|key| keyspace.request(put(key, &"v".repeat(10_000))).map(drop));
    assert_eq!(results, [Ok(()), Ok(()), Err(Error::NoSpace)]);
    assert_eq!(keyspace.request(put("a", "")), Err(Error::NoSpace), "the alarm stops all ranges");
}

fn by(name: &str, request: Request) -> Command {
    Command::new(
        Caller::User(Arc::new(Identity { name: name.into(), proof: Proof::Certificate })),
        request,
    )
}

/// Lease 1 exists, and `alice` may use the keys before `d`.
fn with_alice() -> Keyspace {
    let mut keyspace = Keyspace::new();
    let perm = Some(Permission {
        perm_type: permission::Type::Readwrite.into(),
        key: "a".into(),
        range_end: "d".into(),
    });
    let user = |name: &str| {
        [
            Request::UserAdd(pb::AuthUserAddRequest { name: name.into(), ..Default::default() }),
            Request::RoleAdd(pb::AuthRoleAddRequest { name: name.into() }),
            Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest {
                name: name.into(),
                perm: perm.clone(),
            }),
            Request::UserGrantRole(pb::AuthUserGrantRoleRequest {
                user: name.into(),
                role: name.into(),
            }),
        ]
    };
    for request in ["root", "alice"]
        .into_iter()
        .flat_map(user)
        .chain([grant(), Request::AuthEnable(pb::AuthEnableRequest {})])
    {
        keyspace.request(request).unwrap();
    }
    keyspace
}

#[test]
fn a_write_in_flight_loses_its_permission() {
    let keyspace = &mut with_alice();
    keyspace
        .send(by("root", Request::RoleDelete(pb::AuthRoleDeleteRequest { role: "alice".into() })));
    keyspace.run(&[SEQUENCER]);
    assert_eq!(keyspace.request(by("alice", put("a", ""))), Err(Error::PermissionDenied));
}

#[test]
fn own_requests_of_a_data_range_do_not_end_authentication() {
    let keyspace = &mut with_alice();
    let compaction = Request::Compact(pb::CompactionRequest { revision: 1, physical: false });
    for own in [Request::BeginCheck(1), compaction] {
        keyspace.fail_over(C);
        keyspace.request(by("root", put_both(""))).unwrap();
        let number = keyspace.send_to(C, own);
        keyspace.finish(number).unwrap();
        assert_eq!(keyspace.request(by("alice", put("z", ""))), Err(Error::PermissionDenied));
    }
}

#[test]
fn each_range_checks_the_keys_of_a_lease() {
    let keyspace = &mut with_alice();
    let requests = [
        leased("a"),
        keep_alive(),
        Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: 1, keys: true }),
        Request::LeaseLeases(pb::LeaseLeasesRequest {}),
        Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 }),
    ];
    for request in [leased("c")].into_iter().chain(requests.clone()).chain([grant()]) {
        keyspace.request(by("alice", request)).unwrap();
    }
    keyspace.send(by("root", leased("z")));
    keyspace.run(&[C, SEQUENCER]);
    for request in requests {
        assert_eq!(keyspace.request(by("alice", request)), Err(Error::PermissionDenied));
    }
}

/// Range C is down, and clients keep asking for it.
#[test]
fn transactions_that_wait_for_a_silent_range_leave_room_for_others() {
    let keyspace = &mut with_alice();
    keyspace.request(by("alice", leased("a"))).unwrap();
    let finish = |keyspace: &mut Keyspace, command| {
        let number = keyspace.send(command);
        keyspace.settle_only(&[SEQUENCER, A, B]);
        keyspace.answers[number].clone().expect("it does not wait for C").map(drop)
    };
    let flood = |keyspace: &mut Keyspace| {
        for _ in 0..Limits::default().max_proposals_in_flight / 2 {
            keyspace.send(by("root", put_both("")));
        }
        keyspace.settle_only(&[SEQUENCER, A, B]);
    };
    let healthy = by("root", Request::Txn(then(vec![put_op("a", ""), put_op("c", "")])));
    flood(keyspace);
    assert_eq!(finish(keyspace, healthy.clone()), Err(Error::TooManyRequests));
    assert_eq!(finish(keyspace, by("alice", keep_alive())), Ok(()));
    keyspace.now += 4 * PATIENCE;
    keyspace.settle_only(&[SEQUENCER, A, B]);
    flood(keyspace);
    assert_eq!(finish(keyspace, healthy), Ok(()));
}

#[test]
fn the_copies_of_operations_for_further_ranges_are_limited() {
    let list = op(Op::RequestRange(support::span("\0", "\0")));
    let nest = |inner, count| op(Op::RequestTxn(then(vec![inner; count])));
    let lists = |count| {
        let inner = nest(nest(list.clone(), 32), 32);
        Request::Txn(then([vec![inner; count], vec![put_op("a", "")]].concat()))
    };
    // Each list has two copies.
    let keyspace = &mut Keyspace::new();
    assert_eq!(keyspace.request(lists(8)).map(drop), Ok(()));
    assert_eq!(keyspace.request(lists(9)), Err(Error::TooManyOps));
}

#[test]
fn a_recovered_sequencer_ends_an_epoch_again() {
    let mut keyspace = Keyspace::new();
    keyspace.request(grant()).unwrap();
    let write = keyspace.send(leased("z"));
    keyspace.evaluate(C);
    keyspace.send(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 }));
    keyspace.settle_only(&[SEQUENCER]);
    keyspace.finish(write).unwrap_err();
    assert_eq!(keyspace.aborted_writes, 1);

    keyspace.recover_sequencer();
    keyspace.request(put("z", "1")).unwrap();
}
