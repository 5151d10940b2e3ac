//! Finds out what a request to the state machine costs: the rows that it touches, and the memory of its response.
//!
//! A read counts its rows while it runs. A write runs on the leader, which may be another node. So if it can touch or return
//! many keys, the frontend first [previews](keyspace::Request::preview) it in its own state, or in the data ranges of a split
//! keyspace.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use keyspace::split::{ReadKind, ReadStep};
use keyspace::{Command, Error, Need, Request, Response};
use mvcc::{Monitor, View};
use node::{Cost, Handle, Lane};

use super::reading::Reading;
use super::requests::wrong_response_type;
use crate::budget::Meter;
use crate::context::Context;
use crate::failure::Failure;

/// A row counts as one row, plus one for each multiple of this size.
const ROW_BYTES: usize = 1 << 10;

/// A write that returns at most this many keys needs no preview, because its response is small enough to need no reservation.
const RETURNED_KEYS_UNRESERVED: usize = 2;

/// Counts the rows that a view has visited against the rate limit, even if their read was cancelled.
struct Touched {
    node: Handle,
    rows: AtomicUsize,
}

impl Monitor for Touched {
    fn visit(&self, bytes: usize) -> bool {
        self.rows.fetch_add(1 + bytes / ROW_BYTES, Relaxed);
        true
    }
}

impl Drop for Touched {
    fn drop(&mut self) {
        // The base cost of the call covers the first row.
        self.node.rate().charge(Lane::Calls, Cost::of_rows(self.rows.get_mut().saturating_sub(1)));
    }
}

/// Wraps a view, so that the rows read through it count against the rate limit of the call.
pub(crate) fn metered(context: &Context, view: View) -> View {
    match context.rate_limited() {
        Some(node) => view.monitored(Arc::new(Touched { node: node.clone(), rows: 0.into() })),
        None => view,
    }
}

/// Charges for the operations of a request for the leader. Returns whether it needs a [`preview`].
pub(crate) fn needs_preview(context: &Context, request: &Request) -> bool {
    let reach = request.reach();
    context.charge_rate(|| Cost::of_rows(reach.operations.saturating_sub(1)));
    reach.returned_max > RETURNED_KEYS_UNRESERVED
        || (reach.scans && context.rate_limited().is_some())
}

/// Charges for the rows that a request for the leader rewrites, and for the data ranges that take part in it.
pub(crate) fn charge_write(context: &Context, command: &Command) -> Result<(), Error> {
    let Some(node) = context.rate_limited() else { return Ok(()) };
    let sequencer = node.view();
    let bytes = command.request.rewritten_bytes(&sequencer)?;
    context.charge_rate(|| Cost::of_bytes(bytes));
    if node.is_split(&sequencer) {
        let as_root = context.keyspace.permissions.borrow_mut().check(
            &sequencer,
            &command.caller,
            Need::Root,
        );
        let layout = node.layout(&sequencer)?;
        let ranges = match &command.request {
            // After the sequencer compacts, each data range writes a log entry of its own.
            Request::Compact(_) => layout.ranges().len(),
            _ => layout.visits(&sequencer, command, as_root.is_err())?,
        };
        context.charge_rate(|| Cost::of_ranges(ranges));
    }
    Ok(())
}

/// Dry-runs a write in the current state, to charge for its rows and to estimate its response. Waits for the memory of that response, and
/// returns the meter that holds it.
pub(crate) async fn preview(context: &Context, request: &Request) -> Result<Meter, Failure> {
    let keyspace = &context.keyspace;
    // Spend no work on an unauthenticated client, because the leader will refuse its request.
    if !context.is_tenant().await {
        return Ok(Meter::default());
    }
    let (step, _) = Reading::new(context, ReadKind::Preview(request), &|_| Ok(())).next().await?;
    let ReadStep::Previewed(bytes) = step else { return Err(wrong_response_type()) };
    // Cap the estimate at the leader's limit for a response. Do not fail above it, because the leader may take the other branch of a
    // transaction.
    let bytes = bytes.min(keyspace.config.limits.response_bytes_max);
    Meter::expecting(&context.client().account, bytes, keyspace.config.memory_wait_max).await
}

/// Refunds the rate limit for a call that has really released a lease or a lock.
pub(crate) fn refund_release(context: &Context, response: &Response) {
    if let Some(node) = context.rate_limited()
        && context.call.lane() == Some(Lane::Leases)
        && match response {
            Response::DeleteRange(delete) => delete.deleted > 0,
            Response::Txn(txn) => txn.succeeded,
            _ => true,
        }
    {
        node.rate().refund(Lane::Leases);
    }
}
