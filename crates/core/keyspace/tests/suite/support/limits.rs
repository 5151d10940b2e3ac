//! Checks of the limits that protect the leader's thread and the quota. They must also reveal broken variants.

use keyspace::{Error, Evaluated, Limits, Request};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;

use super::users::{by_alice, with_alice};
use super::{Leader, op, put, then};

fn keep(key: &str) -> pb::PutRequest {
    pb::PutRequest { ignore_value: true, ..put(key, "") }
}

/// A request that is long-running because of its permissions passes the same checks as a short one.
pub fn a_long_check_of_permissions_skips_no_other_check() {
    let (mut leader, revision) = with_alice();
    let grant = Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 100, id: 1 });
    leader.request(by_alice(revision, grant)).unwrap();
    let leased = pb::PutRequest { lease: 1, ..put("a", "") };
    leader.request(by_alice(revision, Request::Put(leased.clone()))).unwrap();
    let request =
        || by_alice(revision, Request::Txn(then(vec![op(Op::RequestPut(leased.clone())); 300])));
    assert_eq!(leader.request(request()), Err(Error::TooManyOps));
    leader.machine.set_quota(Some(1_000));
    assert_eq!(leader.request(request()), Err(Error::NoSpace));
    assert_eq!(leader.long, 1, "the check of the lease has exhausted the budget");
}

/// The quota counts the value that a put keeps, on the leader's thread and on another one.
pub fn kept_values_count_for_the_quota() {
    for bytes_at_once in [1_000, 1 << 20] {
        let limits = Limits { quota_bytes: Some(15_000), bytes_at_once, ..Limits::default() };
        let mut leader = Leader::with(limits);
        leader.put(put("k", &"v".repeat(10_000))).unwrap();
        leader.machine.observe_size(1_000);
        leader.put(keep("k")).unwrap();
        leader.machine.observe_size(10_000);
        assert_eq!(leader.put(keep("k")), Err(Error::NoSpace));
        assert_eq!(leader.put(put("other", "")), Err(Error::NoSpace), "the alarm is active");
    }
}

/// Comparisons of single keys scan no rows, but they read values.
pub fn comparisons_of_large_values_are_long_running() {
    let mut leader = Leader::new();
    leader.put(put("k", &"v".repeat(1 << 20))).unwrap();
    let compare = pb::Compare {
        key: "k".into(),
        result: pb::compare::CompareResult::Greater.into(),
        ..Default::default()
    };
    for (count, is_long) in [(4, false), (64, true)] {
        let txn = pb::TxnRequest { compare: vec![compare.clone(); count], ..then(vec![]) };
        let evaluated = leader.machine.evaluate(leader.now, Request::Txn(txn));
        assert_eq!(matches!(evaluated, Evaluated::Long(_)), is_long, "{count} comparisons");
        let work_bytes = leader.machine.take_work_bytes();
        assert!((4 << 20..10 << 20).contains(&work_bytes), "{work_bytes}");
    }
}
