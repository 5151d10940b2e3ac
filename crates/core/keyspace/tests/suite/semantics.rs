//! The behaviour that clients can rely on. Each test was also tried with etcd 3.5.1 and 3.7.3.

use crate::support;
use crate::support::{
    Leader, del, del_op, get, get_op, keys, machine, op, put, put_op, span, then, transcode,
};
use bytes::Bytes;
use keyspace::{Error, Evaluated, Limits, Request, Response};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::compare::TargetUnion;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::response_op::Response as Answer;

fn revision(header: Option<pb::ResponseHeader>) -> i64 {
    header.unwrap().revision
}

/// A state with the keys `a` to `e`, at the revisions 2 to 6.
fn alphabet() -> Leader {
    let mut leader = Leader::new();
    for (position, key) in ["a", "b", "c", "d", "e"].into_iter().enumerate() {
        leader.put(put(key, &position.to_string())).unwrap();
    }
    leader
}

#[test]
fn a_fresh_store_is_at_revision_1() {
    let mut leader = Leader::new();
    let response = leader.range(get("x")).unwrap();
    assert_eq!((revision(response.header), response.count), (1, 0));
    assert!(response.kvs.is_empty());
}

#[test]
fn exactly_one_revision_per_mutating_transaction() {
    let mut leader = Leader::new();
    assert_eq!(revision(leader.put(put("a", "1")).unwrap().header), 2);
    let many = then(vec![put_op("b", ""), put_op("c", ""), del_op("a", "")]);
    assert_eq!(revision(leader.txn(many).unwrap().header), 3);
    let commit = leader.machine.view().get(b"c", mvcc::Revision(3)).unwrap().unwrap();
    assert_eq!((commit.create_revision.0, commit.version), (3, 1));
}

#[test]
fn requests_that_change_no_key_take_no_revision() {
    let mut leader = alphabet();
    let before = leader.revision();
    leader.txn(then(vec![get_op("a")])).unwrap();
    leader.delete(del("nothing", "")).unwrap();
    leader.txn(then(vec![del_op("x", "y")])).unwrap();
    leader.grant(5, 60).unwrap();
    leader.compact(3).unwrap();
    assert_eq!(leader.revision(), before);
    assert_eq!(leader.index, 1 + 5 + 2, "only the grant and the compaction are proposed");
}

#[test]
fn a_range_header_carries_the_current_revision_even_for_a_historic_read() {
    let mut leader = alphabet();
    leader.put(put("a", "new")).unwrap();
    let response = leader.range(pb::RangeRequest { revision: 2, ..get("a") }).unwrap();
    assert_eq!(revision(response.header), 7);
    assert_eq!(response.kvs[0].value, &b"0"[..]);
    assert_eq!(response.kvs[0].mod_revision, 2);
}

#[test]
fn headers_inside_transactions_carry_the_revision_at_that_point() {
    let mut leader = alphabet();
    let inner = op(Op::RequestTxn(then(vec![put_op("y", "")])));
    let ops = vec![get_op("a"), put_op("x", ""), get_op("a"), inner, del_op("none", "")];
    let response = leader.txn(then(ops)).unwrap();
    let header = |op: &pb::ResponseOp| match op.response.as_ref().unwrap() {
        Answer::ResponseRange(response) => revision(response.header),
        Answer::ResponsePut(response) => revision(response.header),
        Answer::ResponseDeleteRange(response) => revision(response.header),
        Answer::ResponseTxn(response) => revision(response.header),
    };
    let headers: Vec<i64> = response.responses.iter().map(header).collect();
    assert_eq!(headers, [6, 7, 7, 0, 7]);
    assert_eq!(revision(response.header), 7);
}

#[test]
fn a_delete_that_matches_nothing_has_the_old_revision() {
    let mut leader = alphabet();
    let response = leader.delete(del("x", "")).unwrap();
    assert_eq!((revision(response.header), response.deleted), (6, 0));
    let response =
        leader.delete(pb::DeleteRangeRequest { prev_kv: true, ..del("b", "d") }).unwrap();
    assert_eq!((revision(response.header), response.deleted), (7, 2));
    assert_eq!(response.prev_kvs.len(), 2);
}

#[test]
fn range_end_empty_is_one_key_and_zero_is_every_key_from_there() {
    let mut leader = alphabet();
    assert_eq!(keys(&leader.range(get("b")).unwrap()), ["b"]);
    assert_eq!(keys(&leader.range(span("b", "\0")).unwrap()), ["b", "c", "d", "e"]);
    assert_eq!(keys(&leader.range(span("\0", "\0")).unwrap()), ["a", "b", "c", "d", "e"]);
    assert_eq!(keys(&leader.range(span("b", "d")).unwrap()), ["b", "c"]);
    assert!(keys(&leader.range(span("d", "b")).unwrap()).is_empty());
}

#[test]
fn an_empty_key_is_an_error_everywhere() {
    let mut leader = alphabet();
    assert_eq!(leader.range(get("")), Err(Error::EmptyKey));
    assert_eq!(leader.put(put("", "x")), Err(Error::EmptyKey));
    assert_eq!(leader.delete(del("", "\0")), Err(Error::EmptyKey));
    for bad in [get_op(""), put_op("", ""), del_op("", "")] {
        assert_eq!(leader.txn(then(vec![bad])), Err(Error::EmptyKey));
    }
    let compare = vec![pb::Compare::default()];
    assert_eq!(leader.txn(pb::TxnRequest { compare, ..then(vec![]) }), Err(Error::EmptyKey));
}

#[test]
fn count_ignores_limit_and_filters() {
    let mut leader = alphabet();
    let all = span("a", "\0");
    let limited = leader.range(pb::RangeRequest { limit: 2, ..all.clone() }).unwrap();
    assert_eq!((limited.kvs.len(), limited.count, limited.more), (2, 5, true));
    let exact = leader.range(pb::RangeRequest { limit: 5, ..all.clone() }).unwrap();
    assert_eq!((exact.kvs.len(), exact.count, exact.more), (5, 5, false));
    let filtered = leader.range(pb::RangeRequest { min_mod_revision: 5, ..all.clone() }).unwrap();
    assert_eq!((filtered.kvs.len(), filtered.count, filtered.more), (2, 5, false));
    let counted = leader.range(pb::RangeRequest { count_only: true, limit: 1, ..all }).unwrap();
    assert_eq!((counted.kvs.len(), counted.count, counted.more), (0, 5, false));
}

#[test]
fn filters_and_sorts_apply_before_the_limit() {
    let mut leader = alphabet();
    let newest = pb::RangeRequest { sort_order: 2, sort_target: 3, limit: 2, ..span("a", "\0") };
    let response = leader.range(newest.clone()).unwrap();
    assert_eq!((keys(&response), response.more), (vec!["e".into(), "d".into()], true));
    let old = pb::RangeRequest { max_mod_revision: 4, ..newest };
    let response = leader.range(old).unwrap();
    assert_eq!((keys(&response), response.more), (vec!["c".into(), "b".into()], true));
    let down = pb::RangeRequest { sort_order: 2, limit: 2, ..span("a", "\0") };
    assert_eq!(keys(&leader.range(down).unwrap()), ["e", "d"]);
}

#[test]
fn a_target_without_an_order_sorts_ascending_what_the_limit_left() {
    let mut leader = alphabet();
    leader.put(put("a", "again")).unwrap();
    let by_version = pb::RangeRequest { sort_target: 1, ..span("a", "\0") };
    assert_eq!(keys(&leader.range(by_version.clone()).unwrap()), ["b", "c", "d", "e", "a"]);
    let limited = pb::RangeRequest { limit: 2, ..by_version };
    assert_eq!(keys(&leader.range(limited).unwrap()), ["b", "c"]);
}

#[test]
fn unknown_sorts_are_refused() {
    let mut leader = alphabet();
    let bad = pb::RangeRequest { sort_order: 3, ..get("a") };
    assert_eq!(leader.range(bad), Err(Error::InvalidSortOption));
    let bad = pb::RangeRequest { sort_target: 5, ..get("a") };
    assert_eq!(leader.range(bad), Err(Error::InvalidSortOption));
}

#[test]
fn keys_only_leaves_out_the_lease_unless_sorted_by_value() {
    let mut leader = Leader::new();
    leader.grant(9, 60).unwrap();
    leader.put(pb::PutRequest { lease: 9, ..put("a", "v") }).unwrap();
    let kv = |leader: &mut Leader, sort_target| {
        let request = pb::RangeRequest { keys_only: true, sort_target, ..get("a") };
        leader.range(request).unwrap().kvs.remove(0)
    };
    assert_eq!((kv(&mut leader, 0).lease, kv(&mut leader, 0).value), (0, Bytes::new()));
    assert_eq!((kv(&mut leader, 4).lease, kv(&mut leader, 4).value), (9, Bytes::new()));
    assert_eq!(kv(&mut leader, 0).version, 1);
}

#[test]
fn a_put_can_keep_the_value_and_the_lease() {
    let mut leader = Leader::new();
    leader.grant(9, 60).unwrap();
    let missing = pb::PutRequest { ignore_value: true, ..put("a", "") };
    assert_eq!(leader.put(missing.clone()), Err(Error::KeyNotFound));
    leader.put(pb::PutRequest { lease: 9, ..put("a", "v") }).unwrap();
    leader.put(pb::PutRequest { lease: 9, ..missing }).unwrap();
    leader.put(pb::PutRequest { ignore_lease: true, ..put("a", "w") }).unwrap();
    let kv = leader.range(get("a")).unwrap().kvs.remove(0);
    assert_eq!((&kv.value[..], kv.lease, kv.version), (&b"w"[..], 9, 3));
    assert_eq!((kv.create_revision, kv.mod_revision), (2, 4));
    let both =
        pb::PutRequest { ignore_value: true, ignore_lease: true, prev_kv: true, ..put("a", "") };
    let response = leader.put(both).unwrap();
    assert_eq!(response.prev_kv.unwrap().version, 3);
    let value = pb::PutRequest { ignore_value: true, ..put("a", "x") };
    assert_eq!(leader.put(value), Err(Error::ValueProvided));
    let lease = pb::PutRequest { ignore_lease: true, lease: 9, ..put("a", "x") };
    assert_eq!(leader.put(lease), Err(Error::LeaseProvided));
}

#[test]
fn a_txn_sees_its_own_writes_and_compares_see_none() {
    let mut leader = alphabet();
    let compare = |value: &'static str| pb::Compare {
        result: 0,
        target: 3,
        key: "a".into(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::Value(value.into())),
    };
    let inner =
        pb::TxnRequest { compare: vec![compare("0")], success: vec![get_op("a")], failure: vec![] };
    let ops = vec![put_op("a", "new"), op(Op::RequestTxn(inner)), del_op("b", "d"), get_op("b")];
    let response = leader.txn(pb::TxnRequest { compare: vec![compare("0")], ..then(ops) }).unwrap();
    assert!(response.succeeded);
    let Answer::ResponseTxn(inner) = response.responses[1].response.clone().unwrap() else {
        panic!("{response:?}")
    };
    assert!(inner.succeeded, "an inner compare reads the state before the transaction");
    let Answer::ResponseRange(read) = inner.responses[0].response.clone().unwrap() else {
        panic!("{inner:?}")
    };
    assert_eq!((&read.kvs[0].value[..], read.kvs[0].mod_revision), (&b"new"[..], 7));
    let Answer::ResponseRange(read) = response.responses[3].response.clone().unwrap() else {
        panic!("{response:?}")
    };
    assert_eq!(read.count, 0);
}

#[test]
fn a_failed_check_fails_the_whole_txn() {
    let mut leader = alphabet();
    for (bad, error) in [
        (op(Op::RequestRange(pb::RangeRequest { revision: 99, ..get("a") })), Error::FutureRev),
        (op(Op::RequestPut(pb::PutRequest { lease: 4, ..put("x", "") })), Error::LeaseNotFound),
        (
            op(Op::RequestPut(pb::PutRequest { ignore_value: true, ..put("x", "") })),
            Error::KeyNotFound,
        ),
    ] {
        assert_eq!(leader.txn(then(vec![put_op("y", ""), bad.clone()])), Err(error));
        let other_branch = pb::TxnRequest { failure: vec![bad], ..then(vec![put_op("a", "")]) };
        leader.txn(other_branch).unwrap();
    }
    assert_eq!(leader.range(get("y")).unwrap().count, 0);
}

#[test]
fn compares_with_a_missing_key() {
    let mut leader = alphabet();
    let holds = |leader: &mut Leader, target: i32, result: i32, with: TargetUnion| {
        let (key, range_end) = ("missing".into(), Bytes::new());
        let compare = pb::Compare { result, target, key, range_end, target_union: Some(with) };
        let txn = pb::TxnRequest { compare: vec![compare], ..Default::default() };
        leader.txn(txn).unwrap().succeeded
    };
    assert!(holds(&mut leader, 0, 0, TargetUnion::Version(0)));
    assert!(holds(&mut leader, 1, 0, TargetUnion::CreateRevision(0)));
    assert!(holds(&mut leader, 2, 2, TargetUnion::ModRevision(1)));
    assert!(holds(&mut leader, 4, 0, TargetUnion::Lease(0)));
    for result in 0..4 {
        assert!(!holds(&mut leader, 3, result, TargetUnion::Value(Bytes::new())));
    }
}

#[test]
fn a_range_compare_must_hold_for_every_key() {
    let mut leader = alphabet();
    let holds = |leader: &mut Leader, end: &'static [u8], below: i64| {
        let compare = pb::Compare {
            result: 2,
            target: 2,
            key: "a".into(),
            range_end: Bytes::from_static(end),
            target_union: Some(TargetUnion::ModRevision(below)),
        };
        let txn = pb::TxnRequest { compare: vec![compare], ..Default::default() };
        leader.txn(txn).unwrap().succeeded
    };
    assert!(holds(&mut leader, b"d", 5) && !holds(&mut leader, b"e", 5));
    assert!(holds(&mut leader, b"\0", 7) && !holds(&mut leader, b"\0", 6));
}

#[test]
fn at_most_128_operations() {
    let mut leader = Leader::new();
    let puts = |n: usize| (0..n).map(|i| put_op(&i.to_string(), "")).collect::<Vec<_>>();
    leader.txn(then(puts(128))).unwrap();
    assert_eq!(leader.txn(then(puts(129))), Err(Error::TooManyOps));
    let failure = pb::TxnRequest { failure: puts(129), ..Default::default() };
    assert_eq!(leader.txn(failure), Err(Error::TooManyOps));
    let mut small = Leader::with(Limits { max_txn_ops: 2, ..Limits::default() });
    assert_eq!(small.txn(then(puts(3))), Err(Error::TooManyOps));
}

#[test]
fn the_last_operation_on_a_key_wins() {
    let inner = |ops| op(Op::RequestTxn(then(ops)));
    let mut leader = alphabet();
    leader
        .txn(then(vec![inner(vec![put_op("new", "1")]), inner(vec![del_op("new", "")])]))
        .unwrap();
    assert_eq!((leader.range(get("new")).unwrap().count, leader.revision()), (0, 7));
    leader.txn(then(vec![inner(vec![put_op("a", "1")]), inner(vec![del_op("a", "")])])).unwrap();
    assert_eq!(leader.range(get("a")).unwrap().count, 0);
    // The check does not compare a deletion to the end of the keyspace with the put.
    leader.txn(then(vec![del_op("b", "\0"), put_op("c", "back")])).unwrap();
    let kv = leader.range(get("c")).unwrap().kvs.remove(0);
    assert_eq!((kv.create_revision, kv.version), (9, 1));
    assert_eq!(keys(&leader.range(span("a", "\0")).unwrap()), ["c"]);
    assert_eq!(leader.machine.state().live_keys(), 1);
}

#[test]
fn the_kept_value_and_lease_of_a_deleted_key_are_empty() {
    // etcd 3.7.3 panics here.
    let mut leader = alphabet();
    leader.grant(9, 60).unwrap();
    leader.put(pb::PutRequest { lease: 9, ..put("c", "v") }).unwrap();
    let keep = pb::PutRequest { ignore_value: true, ignore_lease: true, ..put("c", "") };
    leader.txn(then(vec![del_op("b", "\0"), op(Op::RequestPut(keep))])).unwrap();
    let kv = leader.range(get("c")).unwrap().kvs.remove(0);
    assert_eq!((kv.value.len(), kv.lease, kv.version), (0, 0, 1));
}

#[test]
fn compaction_and_the_revisions_around_it() {
    let mut leader = alphabet();
    assert_eq!(leader.compact(7), Err(Error::FutureRev));
    assert_eq!(leader.compact(4), Ok(6));
    assert_eq!(leader.compact(4), Err(Error::Compacted));
    assert_eq!(leader.compact(3), Err(Error::Compacted));
    let at = |revision| pb::RangeRequest { revision, ..get("a") };
    assert_eq!(leader.range(at(3)), Err(Error::Compacted));
    assert_eq!(leader.range(at(4)).unwrap().count, 1);
    assert_eq!(leader.range(at(7)), Err(Error::FutureRev));
    assert_eq!(leader.range(at(-3)).unwrap().count, 1);
    let inside = |revision| then(vec![op(Op::RequestRange(at(revision)))]);
    assert_eq!(leader.txn(inside(3)), Err(Error::Compacted));
    assert_eq!(leader.txn(inside(-1)), Err(Error::Compacted));
    assert!(leader.txn(inside(4)).is_ok());
    assert_eq!(leader.compact(6), Ok(6));
}

#[test]
fn a_first_compaction_at_0_succeeds_once() {
    let mut leader = alphabet();
    let inside = then(vec![op(Op::RequestRange(pb::RangeRequest { revision: -1, ..get("a") }))]);
    assert!(leader.txn(inside.clone()).is_ok());
    assert_eq!(leader.compact(0), Ok(6));
    assert_eq!(leader.compact(0), Err(Error::Compacted));
    assert_eq!(leader.txn(inside), Err(Error::Compacted));
    assert_eq!(leader.compact(1), Ok(6));
    let mut leader = alphabet();
    assert_eq!(leader.compact(-1), Err(Error::Compacted));
}

#[test]
fn the_size_of_requests_is_limited() {
    let limits = Limits { max_request_bytes: 1000, ..Limits::default() };
    let mut leader = Leader::with(limits);
    leader.put(put("k", &"v".repeat(900))).unwrap();
    assert_eq!(leader.put(put("k", &"v".repeat(990))), Err(Error::RequestTooLarge));
    // The syntax is checked first.
    assert_eq!(leader.put(put("", &"v".repeat(990))), Err(Error::EmptyKey));
    // Reads are not proposed, so they have no limit.
    assert!(leader.range(get(&"k".repeat(2000))).is_ok());
}

/// A leader with a low limit for write batches, and `count` keys.
fn leader_with_low_limit(count: usize) -> Leader {
    let limits = Limits { write_batch_bytes_max: 1000, ..Limits::default() };
    let mut leader = Leader::with(limits);
    for key in 0..count {
        leader.put(put(&format!("key {key:03}"), &"v".repeat(400))).unwrap();
    }
    leader
}

#[test]
fn the_size_of_write_batches_is_limited() {
    let mut leader = leader_with_low_limit(200);
    let before = (leader.revision(), leader.log.len());
    let keep = |key: &str| pb::PutRequest { ignore_value: true, ..put(key, "") };
    let kept = ["key 000", "key 001", "key 002"].map(|key| op(Op::RequestPut(keep(key))));
    assert_eq!(
        leader.txn(then(kept.to_vec())),
        Err(Error::RequestTooLarge),
        "a small request with a large write batch"
    );
    assert_eq!(leader.put(put("k", &"v".repeat(1000))), Err(Error::RequestTooLarge));
    assert_eq!(leader.machine.in_flight(), 0, "a rejected request has no effect");
    assert_eq!((leader.revision(), leader.log.len()), before);
    // Smaller requests succeed.
    assert_eq!(leader.delete(del("key 000", "key 050")).unwrap().deleted, 50);
    assert_eq!(leader.txn(then(kept[..1].to_vec())), Err(Error::KeyNotFound));
    assert_eq!(leader.range(span("\0", "\0")).unwrap().count, 150);
}

/// The names of the deleted keys do not fit into a write batch. All members must delete the same keys as with a high
/// limit.
#[test]
fn any_number_of_keys_can_be_deleted_at_one_revision() {
    let run = |write_batch_bytes_max, rows_at_once| {
        let mut leader =
            Leader::with(Limits { write_batch_bytes_max, rows_at_once, ..Limits::default() });
        for id in [1, 2] {
            leader.grant(id, 100).unwrap();
        }
        for key in 0..600 {
            // The keys of lease 1 are not neighbours.
            let lease = if key < 300 { 0 } else { 1 + i64::from(key % 7 == 0) };
            leader.put(pb::PutRequest { lease, ..put(&format!("key {key:03}"), "v") }).unwrap();
        }
        let revision = leader.revision();
        let deleted =
            leader.delete(pb::DeleteRangeRequest { prev_kv: true, ..del("key 010", "key 200") });
        assert_eq!(deleted.unwrap().prev_kvs.len(), 190);
        // A transaction that also changes a key between the deleted ones, and creates another.
        let ops = vec![
            del_op("key 200", "key 225"),
            put_op("key 225", "new"),
            put_op("key 226", "new"),
            del_op("key 227", "key 300"),
            put_op("key 2", "another"),
        ];
        leader.txn(then(ops)).unwrap();
        leader.revoke(1).unwrap();
        assert_eq!(leader.revision(), revision + 3, "each request has one revision");
        assert!(leader.log.iter().all(|entry| entry.len() <= write_batch_bytes_max));
        let view = leader.machine.view();
        let hash = view.hash().unwrap();
        // Another member applies the same log.
        let mut other = support::machine(Limits::default());
        other.skip(1, 1);
        for (index, entry) in (2..).zip(&leader.log) {
            support::apply(&mut other, leader.now, (index, leader.term), entry);
        }
        assert_eq!(other.view().hash().unwrap(), hash);
        (hash, view.live_keys())
    };
    let expected = run(usize::MAX, 256);
    assert_eq!(
        expected.1,
        10 + 2 + 1 + 43,
        "the first ten keys, three of the transaction, and those of lease 2"
    );
    assert_eq!(run(3_000, 256), expected);
    assert_eq!(run(3_000, 8), expected);
}

#[test]
fn a_write_batch_can_use_the_whole_limit() {
    let mut leader = leader_with_low_limit(0);
    let mut longest = 0;
    for length in 800..1000 {
        match leader.put(put("k", &"v".repeat(length))) {
            Ok(_) => longest = length,
            Err(error) => assert_eq!(error, Error::RequestTooLarge),
        }
    }
    let bytes = leader.log.last().unwrap().len();
    assert!((950..=1000).contains(&bytes), "{bytes} bytes of a value of {longest}");
}

#[test]
fn every_path_has_the_same_checks_and_limits() {
    support::limits::a_long_check_of_permissions_skips_no_other_check();
    support::limits::kept_values_count_for_the_quota();
    support::limits::comparisons_of_large_values_are_long_running();
}

#[test]
fn an_abandoned_request_reads_the_state_at_most_twice() {
    let mut leader = Leader::with(Limits { rows_at_once: 10, ..Limits::default() });
    for key in 0..100 {
        leader.put(put(&format!("k{key}"), &"v".repeat(1_000))).unwrap();
    }
    let mut abandoned = |ops| {
        let request = Request::Txn(then(ops));
        let Evaluated::Long(long) = leader.machine.evaluate(leader.now, request) else {
            panic!("it is short")
        };
        let work = leader.machine.begin_long(leader.now, long);
        leader.machine.abandon_long(leader.machine.state().memtable_bytes() as u64);
        leader.machine.end_long(leader.now, work())
    };
    let lists =
        abandoned([vec![op(Op::RequestRange(span("k", "l"))); 4], vec![put_op("a", "")]].concat());
    assert_eq!(lists, Evaluated::Read(Box::new(Err(Error::Canceled))));
    assert!(matches!(abandoned(vec![del_op("k", "l")]), Evaluated::Propose { .. }));
}

#[test]
fn an_interrupted_request_reads_no_further_row() {
    let mut leader = Leader::with(Limits { rows_at_once: 10, ..Limits::default() });
    for key in 0..100 {
        leader.put(put(&format!("k{key}"), "v")).unwrap();
    }
    let request = Request::Txn(then(vec![del_op("k", "l")]));
    let Evaluated::Long(long) = leader.machine.evaluate(leader.now, request) else {
        panic!("it is short")
    };
    let work = leader.machine.begin_long(leader.now, long);
    leader.machine.interrupt_long();
    let evaluated = leader.machine.end_long(leader.now, work());
    assert_eq!(evaluated, Evaluated::Read(Box::new(Err(Error::Canceled))));
}

#[test]
fn the_quota_counts_proposals_in_flight() {
    let mut leader = Leader::with(Limits { quota_bytes: Some(15_000), ..Limits::default() });
    let request = || Request::Put(put("k", &"v".repeat(10_000)));
    let outcomes = [(); 2].map(|()| match leader.machine.evaluate(leader.now, request()) {
        Evaluated::Propose { outcome, .. } => outcome.err(),
        other => panic!("{other:?}"),
    });
    assert_eq!(outcomes, [None, Some(Error::NoSpace)]);
}

#[test]
fn the_size_of_users_and_roles_is_limited() {
    let mut leader = Leader::with(Limits { accounts_bytes_max: 110, ..Limits::default() });
    let add = |name: &str| Request::RoleAdd(pb::AuthRoleAddRequest { name: name.into() });
    let grant = |role: &str| {
        Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user: "u".into(), role: role.into() })
    };
    let user = Request::UserAdd(pb::AuthUserAddRequest { name: "u".into(), ..Default::default() });
    leader.request(user).unwrap();
    // Each cycle frees exactly what it has added.
    for _ in 0..5 {
        for request in [add("a"), grant("a"), grant("a")] {
            leader.request(request).unwrap();
        }
        assert_eq!(leader.request(add("b")), Err(Error::TooManyAccounts));
        assert_eq!(leader.request(grant("root")), Err(Error::TooManyAccounts));
        leader
            .request(Request::RoleDelete(pb::AuthRoleDeleteRequest { role: "a".into() }))
            .unwrap();
    }
}

/// A transaction sees its own span deletions, and its events have the order of its operations.
#[test]
fn span_deletions_give_the_same_results_as_named_ones() {
    let run = |write_batch_bytes_max| {
        let mut leader = Leader::with(Limits { write_batch_bytes_max, ..Limits::default() });
        leader.grant(1, 100).unwrap();
        for key in 10..70 {
            leader.put(pb::PutRequest { lease: key % 2, ..put(&format!("k{key}"), "v") }).unwrap();
        }
        let ops = vec![
            del_op("k30", "k45"),
            put_op("a", "between"),
            del_op("k12", ""),
            op(Op::RequestRange(span("k", "l"))),
            del_op("k20", "\0"),
            op(Op::RequestPut(pb::PutRequest { lease: 1, ..put("k51", "again") })),
            op(Op::RequestRange(pb::RangeRequest { count_only: true, ..span("k", "l") })),
            get_op("k52"),
        ];
        let response = leader.txn(then(ops)).unwrap();
        let is_short = leader.log.last().unwrap().len() < 300;
        (is_short, (response, leader.time_to_live(1).keys, leader.machine.view().hash().unwrap()))
    };
    let (named, spans) = (run(usize::MAX), run(2_000));
    assert_eq!((named.0, spans.0), (false, true));
    assert_eq!(named.1, spans.1);
}

#[test]
fn the_number_of_proposals_in_flight_is_limited() {
    let mut machine = machine(Limits { max_proposals_in_flight: 2, ..Limits::default() });
    machine.skip(1, 1);
    machine.lead(std::time::Duration::ZERO, 1).unwrap();
    let mut evaluate = |request| machine.evaluate(std::time::Duration::ZERO, request);
    for key in ["a", "b"] {
        assert!(matches!(evaluate(Request::Put(put(key, ""))), Evaluated::Propose { .. }));
    }
    assert_eq!(evaluate(Request::Put(put("c", ""))), Evaluated::Refused(Error::TooManyRequests));
    assert!(matches!(evaluate(Request::Range(get("a"))), Evaluated::Read(_)));
}

#[test]
fn a_follower_evaluates_no_requests() {
    let mut machine = machine(Limits::default());
    let refused = machine.evaluate(std::time::Duration::ZERO, Request::Put(put("a", "")));
    assert_eq!(refused, Evaluated::Refused(Error::NotLeader));
    let view = machine.view();
    let wrong = keyspace::read(&view, &Request::Put(put("a", "")), &Limits::default());
    assert_eq!(wrong, Err(Error::NotLeader));
}

#[test]
fn entries_of_another_term_have_no_effect() {
    let mut leader = Leader::new();
    leader.put(put("a", "1")).unwrap();
    let mut other = machine(Limits::default());
    other.skip(1, 1);
    let applied = other.apply(std::time::Duration::ZERO, 2, 3, &leader.log[0]).unwrap();
    assert!(applied.stale && applied.commit.is_none());
    assert_eq!((other.view().revision().0, other.applied().index), (1, 2));
}

#[test]
fn a_corrupt_entry_is_an_error_and_changes_nothing() {
    let mut leader = Leader::new();
    leader.put(put("a", "1")).unwrap();
    let before = leader.machine.view().hash().unwrap();
    let log = leader.log[0].clone();
    let apply = |leader: &mut Leader, bytes: &Bytes| {
        leader.machine.apply(leader.now, 3, 1, bytes).map(|_| ()).unwrap_err()
    };
    apply(&mut leader, &Bytes::from_static(b"\xff\xff"));
    apply(&mut leader, &log);
    assert_eq!(leader.machine.view().hash().unwrap(), before);
    assert_eq!(leader.machine.applied().index, 2);
}

fn alarm(leader: &mut Leader, action: i32, member_id: u64, alarm: i32) -> Vec<pb::AlarmMember> {
    let request = pb::AlarmRequest { action, member_id, alarm };
    match leader.request(Request::Alarm(request)).unwrap() {
        Response::Alarm(response) => {
            assert_eq!(revision(response.header), leader.revision());
            response.alarms
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn nospace_rejects_writes_that_add_data() {
    let mut leader = alphabet();
    leader.grant(9, 60).unwrap();
    let raised = pb::AlarmMember { member_id: 3, alarm: 1 };
    assert_eq!(alarm(&mut leader, 1, 3, 1), [raised]);
    assert_eq!(alarm(&mut leader, 1, 3, 1), [raised]);
    assert_eq!(alarm(&mut leader, 1, 3, 0), []);
    assert_eq!(leader.put(put("x", "")), Err(Error::NoSpace));
    assert_eq!(leader.put(put("", "")), Err(Error::EmptyKey));
    assert_eq!(leader.grant(10, 60), Err(Error::NoSpace));
    let either = pb::TxnRequest { failure: vec![put_op("x", "")], ..then(vec![del_op("b", "")]) };
    assert_eq!(leader.txn(either), Err(Error::NoSpace));
    leader.txn(then(vec![del_op("b", "")])).unwrap();
    leader.delete(del("a", "")).unwrap();
    leader.compact(3).unwrap();
    leader.revoke(9).unwrap();
    assert_eq!(alarm(&mut leader, 0, 0, 0), [raised]);
    assert_eq!(alarm(&mut leader, 0, 0, 2), []);
    assert_eq!(alarm(&mut leader, 2, 4, 1), []);
    assert_eq!(alarm(&mut leader, 2, 3, 1), [raised]);
    leader.put(put("x", "")).unwrap();
}

#[test]
fn corrupt_rejects_all_writes_but_no_reads() {
    let mut leader = alphabet();
    leader.grant(9, 60).unwrap();
    alarm(&mut leader, 1, 3, 1);
    alarm(&mut leader, 1, 4, 2);
    assert_eq!(leader.put(put("x", "")), Err(Error::Corrupt));
    assert_eq!(leader.delete(del("a", "")), Err(Error::Corrupt));
    assert_eq!(leader.txn(then(vec![del_op("a", "")])), Err(Error::Corrupt));
    assert_eq!(leader.compact(3), Err(Error::Corrupt));
    assert_eq!(leader.grant(10, 60), Err(Error::Corrupt));
    assert_eq!(leader.revoke(9), Err(Error::Corrupt));
    assert_eq!(leader.range(get("a")).unwrap().count, 1);
    leader.txn(then(vec![get_op("a")])).unwrap();
    assert_eq!(leader.keep_alive(9), 60);
    alarm(&mut leader, 2, 4, 2);
    assert_eq!(leader.put(put("x", "")), Err(Error::NoSpace));
}

#[test]
fn an_alarm_in_flight_is_active_until_it_is_retracted() {
    let mut leader = Leader::new();
    let request = pb::AlarmRequest { action: 1, member_id: 3, alarm: 1 };
    let raise = leader.machine.evaluate(leader.now, Request::Alarm(request));
    assert!(matches!(raise, Evaluated::Propose { .. }));
    assert_eq!(leader.put(put("x", "")), Err(Error::NoSpace));
    leader.machine.retract(1);
    leader.put(put("x", "")).unwrap();
}

#[test]
fn the_quota_is_checked_first_and_activates_the_alarm() {
    let mut leader = Leader::with(Limits { quota_bytes: Some(10_000), ..Limits::default() });
    leader.put(put("a", "1")).unwrap();
    leader.machine.observe_size(9_900);
    assert_eq!(leader.put(put("", "")), Err(Error::NoSpace));
    let raised = pb::AlarmMember { member_id: support::LEADER, alarm: 1 };
    assert_eq!(alarm(&mut leader, 0, 0, 0), [raised]);
    let index = leader.index;
    assert_eq!(leader.put(put("b", "")), Err(Error::NoSpace));
    assert_eq!(leader.grant(0, 60), Err(Error::NoSpace));
    assert_eq!(leader.index, index, "the alarm is activated only once");
    leader.delete(del("a", "")).unwrap();
    leader.machine.observe_size(100);
    assert_eq!(leader.put(put("b", "")), Err(Error::NoSpace), "the alarm is still active");
    alarm(&mut leader, 2, support::LEADER, 1);
    leader.put(put("b", "")).unwrap();
}

#[test]
fn a_hash_covers_a_revision() {
    let mut leader = alphabet();
    let hash = |leader: &Leader, revision| {
        let request = Request::HashKv(pb::HashKvRequest { revision });
        match keyspace::read(&leader.machine.view(), &request, &Limits::default()) {
            Ok(Response::HashKv(response)) => Ok(response),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error),
        }
    };
    let before = hash(&leader, 4).unwrap();
    assert_eq!((before.hash_revision, before.compact_revision), (4, -1));
    assert_eq!(revision(before.header), 6);
    leader.put(put("z", "")).unwrap();
    assert_eq!(hash(&leader, 4).unwrap().hash, before.hash);
    assert_ne!(hash(&leader, 0).unwrap().hash, before.hash);
    assert_eq!(hash(&leader, 8), Err(Error::FutureRev));
    leader.delete(del("b", "")).unwrap();
    leader.put(put("c", "new")).unwrap();
    let before = hash(&leader, 8).unwrap();
    leader.compact(8).unwrap();
    assert_eq!(hash(&leader, 7), Err(Error::Compacted));
    let after = hash(&leader, 8).unwrap();
    assert_eq!((after.hash, after.compact_revision), (before.hash, 8));
}

#[test]
fn authentication_is_disabled() {
    let mut leader = alphabet();
    let Ok(Response::AuthStatus(response)) =
        leader.request(Request::AuthStatus(pb::AuthStatusRequest {}))
    else {
        panic!("AuthStatus needs no authentication")
    };
    assert_eq!((response.enabled, response.auth_revision), (false, 1));
    assert_eq!(revision(response.header), 6);
}

#[test]
fn a_range_response_contains_the_stored_bytes() {
    let mut leader = alphabet();
    let Ok(Response::Range(response)) = leader.request(Request::Range(span("a", "\0"))) else {
        panic!("the response is a range")
    };
    let stored = leader.machine.view().get(b"c", mvcc::Revision(6)).unwrap().unwrap().encoded;
    assert_eq!(response.kvs[2].as_ptr(), stored.as_ptr(), "nothing is copied");
    let decoded: pb::RangeResponse = transcode(&response);
    assert_eq!(decoded.kvs[2].key, &b"c"[..]);
}

/// `testing/e2e` compares all other rules for users with a real etcd.
#[test]
fn permissions_and_tokens_end_in_time() {
    support::users::a_revocation_in_flight_counts();
    support::users::a_new_password_ends_simple_tokens();
    support::users::inner_transactions_need_permissions();
}
