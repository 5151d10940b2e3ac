//! Samples the keys of requests, for the rankings and heat maps of the console.

use keyspace::{Caller, Need, Request};
use proto::etcdserverpb::request_op::Request as Operation;

use crate::call::Call;
use crate::context::Context;
use crate::monitor::{samples, unix_time};

/// Counts a request for the samples.
pub(super) fn count(context: &Context, caller: &Caller, request: &Request) {
    let is_own = context.client().is_node || context.call == Call::PrefixList;
    if is_own {
        return;
    }
    let Some(key) = first_key(request) else { return };
    context.keyspace.next_sample.count(|weight| {
        // Do not sample unauthenticated clients, because their keys would appear on the tenant's page of the console.
        let view = context.keyspace.node.view();
        if context.keyspace.permissions.borrow_mut().check(&view, caller, Need::User).is_err() {
            return 1;
        }
        let sample = samples::sample(unix_time().as_secs(), key, weight);
        context.api.monitor.samples().add(context.keyspace.node.keyspace_id().0, sample)
    });
}

/// The key by which operators recognize a request.
fn first_key(request: &Request) -> Option<&[u8]> {
    let key = match request {
        Request::Range(range) => &range.key,
        Request::Put(put) => &put.key,
        Request::DeleteRange(delete) => &delete.key,
        Request::Txn(txn) if !txn.compare.is_empty() => &txn.compare[0].key,
        Request::Txn(txn) => match txn.success.first()?.request.as_ref()? {
            Operation::RequestRange(range) => &range.key,
            Operation::RequestPut(put) => &put.key,
            Operation::RequestDeleteRange(delete) => &delete.key,
            Operation::RequestTxn(_) => return None,
        },
        _ => return None,
    };
    Some(key)
}
