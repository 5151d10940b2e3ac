//! The service Times, and the metadata `quorate-time` of reads and watches. Both use the [table](etcd::times) of the first range.
//!
//! Any user of a keyspace may ask. Times say nothing about keys, and each response already shows how fast the revision grows.

use std::rc::Rc;

use etcd::{Caller, Code, Need, times};
use mvcc::{Revision, View};
use node::Cost;
use proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use proto::quoratepb as pb;

use crate::call::Call;
use crate::context::Context;
use crate::failure::Failure;
use crate::forward::Outgoing;

/// One call asks for the times of at most this many revisions.
const REVISIONS_MAX: usize = 128;

/// About as many rows are read by one search in a large table.
const SEARCH_ROWS: usize = 20;

pub(crate) async fn revision_at(
    context: Rc<Context>,
    request: pb::RevisionAtRequest,
) -> Result<pb::RevisionAtResponse, Failure> {
    let caller = context.caller().await?;
    let view = context.view(!request.serializable).await?;
    Ok(pb::RevisionAtResponse { revision: search(&context, &caller, &view, request.time_ms)?.0 })
}

pub(crate) async fn commit_times(
    context: Rc<Context>,
    request: pb::CommitTimesRequest,
) -> Result<pb::CommitTimesResponse, Failure> {
    if request.revisions.len() > REVISIONS_MAX {
        let text =
            format!("quorate: ask for the times of at most {REVISIONS_MAX} revisions in one call");
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    context.view(!request.serializable).await?;
    context.require(Need::User).await?;
    context.charge_rate(|| Cost::of_rows(SEARCH_ROWS * request.revisions.len()));
    let mut times_ms = Vec::new();
    for revision in request.revisions {
        times_ms
            .push(times::time_of(&context.keyspace.node.view(), Revision(revision))?.unwrap_or(0));
        // A search may read from the disk, and other clients share this thread.
        tokio::task::yield_now().await;
    }
    let has_commit_wait = times::has_commit_wait(&context.keyspace.node.view())?;
    Ok(pb::CommitTimesResponse { times_ms, has_commit_wait })
}

fn search(
    context: &Context,
    caller: &Caller,
    view: &View,
    time_ms: u64,
) -> Result<Revision, Failure> {
    context.keyspace.permissions.borrow_mut().check(view, caller, Need::User)?;
    context.charge_rate(|| Cost::of_rows(SEARCH_ROWS));
    Ok(times::revision_at(view, time_ms)?)
}

/// Lets a read without a revision use the time of its call, if that has one.
pub(super) fn resolve_read(
    context: &Context,
    caller: &Caller,
    view: &View,
    request: &mut RangeRequest,
) -> Result<(), Failure> {
    if let Some(time_ms) = context.options.time_ms
        && request.revision <= 0
    {
        request.revision = search(context, caller, view, time_ms)?.0;
    }
    Ok(())
}

/// Lets a watch without a revision begin after the time of its stream, if that has one.
///
/// The node of the client does this, even without a replica. It must know the revision to continue the watch at another node.
pub(super) async fn resolve_watch(
    context: &Rc<Context>,
    watch: &mut WatchCreateRequest,
) -> Result<(), Failure> {
    if let Some(time_ms) = context.options.time_ms
        && watch.start_revision == 0
    {
        let request = pb::RevisionAtRequest { time_ms, serializable: false };
        watch.start_revision =
            Box::pin(ask_any_replica(context, request)).await?.revision.saturating_add(1);
    }
    Ok(())
}

async fn ask_any_replica(
    context: &Rc<Context>,
    request: pb::RevisionAtRequest,
) -> Result<pb::RevisionAtResponse, Failure> {
    if context.has_replica() && !context.should_try_others() {
        match revision_at(Rc::clone(context), request).await {
            Err(failure) if context.may_forward(&failure) => {}
            outcome => return outcome,
        }
    }
    context.api.ask(&Outgoing { call: Call::RevisionAt, ..context.outgoing() }, &request).await
}
