//! Estimates how much a request adds to the size of the state, with the formula of etcd.

use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;

/// The estimated overhead of a key.
const KEY_BYTES: u64 = 256;

/// The estimated size of a lease.
pub(crate) const LEASE_BYTES: u64 = 64;

pub(crate) fn put(request: &pb::PutRequest) -> u64 {
    KEY_BYTES + request.key.len() as u64 + request.value.len() as u64
}

/// The larger of the two branches. Deletions and reads add nothing.
pub(crate) fn txn(request: &pb::TxnRequest) -> u64 {
    branch(&request.success).max(branch(&request.failure))
}

/// Whether a put of the transaction keeps its value, whose size the formula does not include.
pub(crate) fn keeps_values(request: &pb::TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|op| match &op.request {
        Some(Op::RequestPut(request)) => request.ignore_value,
        Some(Op::RequestTxn(request)) => keeps_values(request),
        _ => false,
    })
}

fn branch(ops: &[pb::RequestOp]) -> u64 {
    let cost = |op: &pb::RequestOp| match &op.request {
        Some(Op::RequestPut(request)) => put(request),
        Some(Op::RequestTxn(request)) => txn(request),
        _ => 0,
    };
    ops.iter().map(cost).sum()
}
