//! Converts between the types of a recorded history and the messages of etcd's API.

use bytes::Bytes;
use history::record::{
    Answer, Call, Change, Compare, Delete, Failure, Get, Key, KeyValue, LeaseId, Put, Relation,
    Revision, Span, Target, Txn, TxnStep, WatchEvent,
};
use proto::{etcdserverpb as pb, mvccpb};

/// Returns the fields `key` and `range_end` of a request.
#[must_use]
pub fn span(span: &Span) -> (Bytes, Bytes) {
    match span {
        Span::One(key) => (key.clone(), Bytes::new()),
        Span::Range { from, to } => (from.clone(), to.clone()),
        // etcd rejects an empty key. A single zero byte stands for the first key.
        Span::From(key) if key.is_empty() => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
        Span::From(key) => (key.clone(), Bytes::from_static(b"\0")),
    }
}

fn lease(id: i64) -> Option<LeaseId> {
    (id != 0).then_some(LeaseId(id))
}

fn lease_id(id: Option<LeaseId>) -> i64 {
    id.map_or(0, |id| id.0)
}

pub(super) fn put(put: &Put) -> pb::PutRequest {
    pb::PutRequest {
        key: put.key.clone(),
        value: put.value.clone(),
        lease: lease_id(put.lease),
        prev_kv: put.prev_kv,
        ignore_value: put.ignore_value,
        ignore_lease: put.ignore_lease,
    }
}

pub(super) fn get(get: &Get) -> pb::RangeRequest {
    let (key, range_end) = span(&get.span);
    pb::RangeRequest {
        key,
        range_end,
        limit: get.limit.and_then(|limit| limit.try_into().ok()).unwrap_or_default(),
        revision: get.revision.map_or(0, |revision| revision.0),
        serializable: get.serializable,
        keys_only: get.keys_only,
        count_only: get.count_only,
        ..Default::default()
    }
}

pub(super) fn delete(delete: &Delete) -> pb::DeleteRangeRequest {
    let (key, range_end) = span(&delete.span);
    pb::DeleteRangeRequest { key, range_end, prev_kv: delete.prev_kv }
}

pub(super) fn txn(txn: &Txn) -> pb::TxnRequest {
    pb::TxnRequest {
        compare: txn.compares.iter().map(compare).collect(),
        success: txn.success.iter().map(step).collect(),
        failure: txn.failure.iter().map(step).collect(),
    }
}

fn compare(one: &Compare) -> pb::Compare {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};
    let (key, range_end) = span(&one.span);
    let result = match one.relation {
        Relation::Equal => CompareResult::Equal,
        Relation::NotEqual => CompareResult::NotEqual,
        Relation::Greater => CompareResult::Greater,
        Relation::Less => CompareResult::Less,
    };
    let (target, union) = match &one.target {
        Target::Version(version) => (CompareTarget::Version, TargetUnion::Version(*version)),
        Target::Create(revision) => {
            (CompareTarget::Create, TargetUnion::CreateRevision(revision.0))
        }
        Target::Mod(revision) => (CompareTarget::Mod, TargetUnion::ModRevision(revision.0)),
        Target::Value(value) => (CompareTarget::Value, TargetUnion::Value(value.clone())),
        Target::Lease(id) => (CompareTarget::Lease, TargetUnion::Lease(id.0)),
    };
    pb::Compare {
        result: result.into(),
        target: target.into(),
        key,
        range_end,
        target_union: Some(union),
    }
}

fn step(step: &TxnStep) -> pb::RequestOp {
    use pb::request_op::Request;
    let request = match step {
        TxnStep::Put(one) => Request::RequestPut(put(one)),
        TxnStep::Get(one) => Request::RequestRange(get(one)),
        TxnStep::Delete(one) => Request::RequestDeleteRange(delete(one)),
        TxnStep::Txn(one) => Request::RequestTxn(txn(one)),
    };
    pb::RequestOp { request: Some(request) }
}

/// Converts a key-value pair of a response.
#[must_use]
pub fn pair(kv: mvccpb::KeyValue) -> KeyValue {
    KeyValue {
        key: kv.key,
        value: kv.value,
        create: Revision(kv.create_revision),
        modified: Revision(kv.mod_revision),
        version: kv.version,
        lease: lease(kv.lease),
    }
}

fn number(count: i64) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}

pub(super) fn put_response(response: pb::PutResponse) -> Answer {
    Answer::Put { prev: response.prev_kv.map(pair) }
}

pub(super) fn get_response(response: pb::RangeResponse) -> Answer {
    Answer::Get {
        kvs: response.kvs.into_iter().map(pair).collect(),
        more: response.more,
        count: number(response.count),
    }
}

pub(super) fn delete_response(response: pb::DeleteRangeResponse) -> Answer {
    Answer::Delete {
        deleted: number(response.deleted),
        prev: response.prev_kvs.into_iter().map(pair).collect(),
    }
}

/// Returns `None` if the response to one of the operations is missing.
pub(super) fn txn_response(response: pb::TxnResponse) -> Option<Answer> {
    use pb::response_op::Response as Op;
    let one = |op: pb::ResponseOp| {
        Some(match op.response? {
            Op::ResponseRange(one) => get_response(one),
            Op::ResponsePut(one) => put_response(one),
            Op::ResponseDeleteRange(one) => delete_response(one),
            Op::ResponseTxn(one) => txn_response(one)?,
        })
    };
    let answers = response.responses.into_iter().map(one).collect::<Option<Vec<_>>>()?;
    Some(Answer::Txn { succeeded: response.succeeded, answers })
}

/// Converts an event of a watch. Returns `None` if the event has no key-value pair.
#[must_use]
pub fn event(event: mvccpb::Event) -> Option<WatchEvent> {
    let is_put = event.r#type == i32::from(mvccpb::event::EventType::Put);
    let kv = event.kv?;
    let (revision, key): (Revision, Key) = (Revision(kv.mod_revision), kv.key.clone());
    let change = if is_put {
        let KeyValue { value, create, version, lease, .. } = pair(kv);
        Change::Put { value, create, version, lease }
    } else {
        Change::Delete
    };
    Some(WatchEvent { revision, key, change, prev: event.prev_kv.map(pair) })
}

/// Returns the meaning of an error if it implies that the request had no effect.
///
/// After all other errors, such as a lost connection, a missing leader or a timeout, the outcome is unknown.
#[must_use]
pub fn failure(message: &str) -> Option<Failure> {
    Some(match message {
        "etcdserver: mvcc: required revision has been compacted" => Failure::Compacted,
        "etcdserver: mvcc: required revision is a future revision" => Failure::FutureRevision,
        "etcdserver: requested lease not found" => Failure::LeaseNotFound,
        "etcdserver: lease already exists" => Failure::LeaseExists,
        "etcdserver: key not found" => Failure::KeyNotFound,
        "etcdserver: mvcc: database space exceeded"
        | "etcdserver: too many requests"
        | "etcdserver: corrupt cluster"
        | "etcdserver: rpc not supported for learner" => Failure::Other(message.to_owned()),
        _ if needs_login(message) => Failure::Other(message.to_owned()),
        // No connection could be opened, so the request was never sent.
        _ if message.contains("tcp connect error") => Failure::Other(message.to_owned()),
        // The connector for TLS reports this without a prefix.
        "Connection refused (os error 111)" => Failure::Other(message.to_owned()),
        _ => return None,
    })
}

/// Returns whether a client logs in and retries its call after this error. So the call must have had no effect.
/// A client with a certificate and without a token is denied, because its certificate names no user.
#[must_use]
pub fn needs_login(message: &str) -> bool {
    matches!(
        message,
        "etcdserver: invalid auth token"
            | "etcdserver: user name is empty"
            | "etcdserver: revision of auth store is old"
            | "etcdserver: permission denied"
    )
}

/// Returns the name of a call for the tables that a run prints.
#[must_use]
pub fn name(call: &Call) -> &'static str {
    match call {
        Call::Put(_) => "put",
        Call::Get(get) if get.revision.is_some() => "get at a revision",
        Call::Get(get) if get.serializable => "get, serializable",
        Call::Get(_) => "get",
        Call::Delete(_) => "delete",
        Call::Txn(_) => "txn",
        Call::Compact(_) => "compact",
        Call::LeaseGrant(_) => "lease grant",
        Call::LeaseRevoke(_) => "lease revoke",
        Call::LeaseKeepAlive(_) => "lease keepalive",
        _ => "other",
    }
}
