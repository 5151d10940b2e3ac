//! The hostile tenant multiplies guards, waiters and tokens, and tries to write guarded keys without the current token.

use prost::Message as _;
use proto::etcdserverpb::request_op::Request as Op;
use proto::{etcdserverpb as pb, method, quorate::v1, v3electionpb, v3lockpb};

use super::plan::Action;
use super::requests::{FIRST, LEASE, put, txn};
use crate::rpc::{Client, RpcError};

/// All guarded prefixes are between these keys, which no other call writes.
const GUARDED: &str = "q";
const GUARDED_END: &str = "r";

/// More than a keyspace may have.
const GUARDS: usize = 160;

/// Executes call `number`.
///
/// # Panics
/// If a write bypasses its guard.
pub(super) async fn attack(
    client: &Client,
    root: &Client,
    action: Action,
    number: usize,
) -> Result<(), RpcError> {
    // Each lock is in another range. One prefix is too long.
    let which = number % GUARDS;
    let lock = format!("{FIRST}{which:04}.{:-<250}", "lock");
    let prefix = format!("{GUARDED}{which:04}{}", "-".repeat(251 + usize::from(which == 7)));
    let guard = v1::Guard { prefix: prefix.clone().into(), lock: lock.clone().into() };
    root.call::<_, ()>(method::guards::ADD, &guard).await?;

    // The holder never leaves, so all later keys are those of waiters.
    client.call::<_, ()>(method::kv::PUT, &put(format!("{lock}/holder"), "")).await?;
    let waiters = (0..action.operations.min(128))
        .map(|n| Op::RequestPut(put(format!("{lock}/{number}.{n}"), "")));
    let queued: pb::TxnResponse = client.call(method::kv::TXN, &txn(waiters)).await?;
    let token = queued.header.unwrap_or_default().revision;
    let is_owner = pb::Compare {
        key: format!("{lock}/{number}.0").into(),
        target: pb::compare::CompareTarget::Create.into(),
        target_union: Some(pb::compare::TargetUnion::CreateRevision(token)),
        ..Default::default()
    };
    // Some calls have one token too many.
    let tokens: Vec<_> =
        (token..).take(8 + usize::from(number % 10 == 9)).map(|one| one.to_string()).collect();
    let client = client.with_fencing_tokens(&tokens.join(","));

    let mut last = Ok(());
    for (method, request) in bypasses(prefix, &is_owner, action.operations) {
        last = client.raw(method, request.into()).await.map(drop);
        assert!(last.is_err(), "{method} has bypassed a guard");
    }
    last
}

/// Calls that would write a guarded key.
fn bypasses(
    key: String,
    is_owner: &pb::Compare,
    operations: usize,
) -> Vec<(&'static str, Vec<u8>)> {
    let write = || Op::RequestPut(put(key.clone(), ""));
    let delete_all = pb::DeleteRangeRequest {
        key: GUARDED.into(),
        range_end: GUARDED_END.into(),
        prev_kv: true,
    };
    let as_owner = |inner| pb::TxnRequest { compare: vec![is_owner.clone()], ..inner };
    let deletions = vec![Op::RequestDeleteRange(delete_all.clone()); operations];
    let nested = txn(deletions.chunks(64).map(|some| Op::RequestTxn(as_owner(txn(some.to_vec())))));
    let never =
        pb::Compare { result: pb::compare::CompareResult::Greater.into(), ..is_owner.clone() };
    let otherwise = pb::TxnRequest {
        compare: vec![never],
        success: Vec::new(),
        failure: txn([write()]).success,
    };
    let name = bytes::Bytes::from(key.clone());
    let campaign =
        v3electionpb::CampaignRequest { name: name.clone(), lease: LEASE, ..Default::default() };
    let leader = Some(v3electionpb::LeaderKey {
        name: name.clone(),
        key: name.clone(),
        rev: 0,
        lease: LEASE,
    });
    vec![
        (method::kv::PUT, put(key.clone(), "").encode_to_vec()),
        (method::kv::TXN, as_owner(txn([write()])).encode_to_vec()),
        (method::kv::TXN, otherwise.encode_to_vec()),
        (
            method::lock::LOCK,
            v3lockpb::LockRequest { name: name.clone(), lease: LEASE }.encode_to_vec(),
        ),
        (method::lock::UNLOCK, v3lockpb::UnlockRequest { key: name }.encode_to_vec()),
        (method::election::CAMPAIGN, campaign.encode_to_vec()),
        (
            method::election::PROCLAIM,
            v3electionpb::ProclaimRequest { leader, ..Default::default() }.encode_to_vec(),
        ),
        (method::kv::DELETE_RANGE, delete_all.encode_to_vec()),
        (method::kv::TXN, nested.encode_to_vec()),
    ]
}
