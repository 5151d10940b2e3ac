//! Fits the writes for a transaction of Consul into etcd's limit for the operations of a transaction.
//!
//! Both limits are 128, but one operation of Consul can need two writes. etcd counts the longest list of a transaction, plus that of its
//! largest inner transaction. So inner transactions hold more writes than one list. Comparisons cannot be grouped like that.

use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request;

use crate::ops;

/// The default of `--max-txn-ops`. What does not fit is sent anyway, because the node may allow more.
fn operations_max() -> usize {
    keyspace::Limits::default().max_txn_ops
}

/// Whether a transaction with this many comparisons and these operations is within the default limit. Inner transactions must have none of
/// their own.
pub(super) fn fits(compares: usize, success: &[pb::RequestOp]) -> bool {
    let inner_len = |operation: &pb::RequestOp| match &operation.request {
        Some(Request::RequestTxn(inner)) => inner.success.len().max(inner.failure.len()),
        _ => 0,
    };
    let largest = success.iter().map(inner_len).max().unwrap_or(0);
    compares.max(success.len()) + largest <= operations_max()
}

/// Puts `writes` into inner transactions, if they only fit that way beside this many comparisons and reads.
pub(super) fn grouped(
    writes: Vec<pb::RequestOp>,
    compares: usize,
    reads: usize,
) -> Vec<pb::RequestOp> {
    let max = operations_max();
    if reads + writes.len() <= max {
        return writes;
    }
    let fits_with = |size: &usize| compares.max(reads + writes.len().div_ceil(*size)) + size <= max;
    let Some(size) = (2..max).find(fits_with) else { return writes };
    writes.chunks(size).map(|group| ops::nested(ops::txn(Vec::new(), group.to_vec()))).collect()
}
