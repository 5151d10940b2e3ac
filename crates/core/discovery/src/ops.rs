//! The parts of etcd's transactions.

use bytes::Bytes;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::response_op::Response;
use proto::mvccpb::KeyValue;

/// One key or a range of keys, as in etcd's requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The first key.
    pub key: Bytes,
    /// The first key after the range. Empty for one key.
    pub end: Bytes,
}

impl Span {
    /// One key.
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), end: Bytes::new() }
    }

    /// All keys with a prefix, which must be UTF-8. So its last byte has a successor.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let key = prefix.into();
        let mut end = key.to_vec();
        if let Some(last) = end.last_mut() {
            *last = last.saturating_add(1);
        }
        Self { key, end: end.into() }
    }

    /// The request that reads these keys.
    #[must_use]
    pub fn range(self) -> pb::RangeRequest {
        pb::RangeRequest { key: self.key, range_end: self.end, ..Default::default() }
    }
}

/// The first key after this one.
#[must_use]
pub fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Reads keys.
#[must_use]
pub fn get(range: pb::RangeRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(Request::RequestRange(range)) }
}

/// Writes a key.
#[must_use]
pub fn put(key: Bytes, value: Bytes, lease: Option<i64>) -> pb::RequestOp {
    let put = pb::PutRequest { key, value, lease: lease.unwrap_or(0), ..Default::default() };
    pb::RequestOp { request: Some(Request::RequestPut(put)) }
}

/// Deletes keys.
#[must_use]
pub fn delete(Span { key, end }: Span) -> pb::RequestOp {
    let delete = pb::DeleteRangeRequest { key, range_end: end, prev_kv: false };
    pb::RequestOp { request: Some(Request::RequestDeleteRange(delete)) }
}

/// An inner transaction.
#[must_use]
pub fn nested(txn: pb::TxnRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(Request::RequestTxn(txn)) }
}

/// A transaction that runs these operations if all comparisons hold.
#[must_use]
pub fn txn(compare: Vec<pb::Compare>, success: Vec<pb::RequestOp>) -> pb::TxnRequest {
    pb::TxnRequest { compare, success, failure: Vec::new() }
}

/// A transaction that needs the permissions for these operations, but does not run them: etcd's API checks both branches.
#[must_use]
pub fn permission_for(operations: Vec<pb::RequestOp>) -> pb::TxnRequest {
    pb::TxnRequest { failure: operations, ..Default::default() }
}

/// Holds if the last change of a key has this revision, or with `None` if the key does not exist.
#[must_use]
pub fn unchanged(key: Bytes, revision: Option<i64>) -> pb::Compare {
    pb::Compare {
        key,
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision.unwrap_or(0))),
        ..Default::default()
    }
}

/// Compares the value of a key. It never holds for a missing key.
#[must_use]
pub fn value_is(key: Bytes, result: CompareResult, value: Bytes) -> pb::Compare {
    pb::Compare {
        key,
        result: result.into(),
        target: CompareTarget::Value.into(),
        target_union: Some(TargetUnion::Value(value)),
        ..Default::default()
    }
}

/// The revision of the keyspace after a transaction.
#[must_use]
pub fn revision(response: &pb::TxnResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

/// The response to each read of a transaction.
pub fn ranges(response: pb::TxnResponse) -> impl Iterator<Item = pb::RangeResponse> {
    response.responses.into_iter().filter_map(|one| match one.response {
        Some(Response::ResponseRange(range)) => Some(range),
        _ => None,
    })
}

/// The keys that each read of a transaction has found.
pub fn found(response: pb::TxnResponse) -> impl Iterator<Item = Vec<KeyValue>> {
    ranges(response).map(|range| range.kvs)
}

/// The lease of a key.
#[must_use]
pub fn lease_of(stored: &KeyValue) -> Option<i64> {
    (stored.lease != 0).then_some(stored.lease)
}
