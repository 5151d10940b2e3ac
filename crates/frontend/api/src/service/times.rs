//! The service Times, and the metadata `quorate-time` of reads and watches. Both use the [table](keyspace::times) of the first range.
//!
//! Any user of a keyspace may make these calls. Times reveal nothing about keys, and each response already shows how fast the revision
//! grows.
//!
//! With commit-wait, a time must always map to the same revision. So even a serializable or stale read asks the leader to *close* its time,
//! which rules out further writes up to that time. That is skipped if the local state shows that the time is already closed.

use std::rc::Rc;

use catalog::Catalog as _;
use keyspace::timelines::{Lineage, client_cluster_id};
use keyspace::{Caller, Code, Command, Error, Need, Request, times};
use mvcc::{Revision, View};
use node::{Cost, Handle};
use proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use proto::quorate::v1 as pb;

use crate::call::Call;
use crate::context::Context;
use crate::failure::Failure;
use crate::forward::Outgoing;
use crate::read_index::linearizable_view;

/// One call asks for the times of at most this many revisions.
const REVISIONS_MAX: usize = 128;

/// The estimated number of rows that one search in a large table reads, for the rate limit.
const SEARCH_ROWS: usize = 20;

pub(crate) async fn revision_at(
    context: Rc<Context>,
    request: pb::RevisionAtRequest,
) -> Result<pb::RevisionAtResponse, Failure> {
    let caller = context.caller().await?;
    let view = view_for(&context, &caller, request.time_ms, !request.serializable).await?;
    Ok(pb::RevisionAtResponse { revision: times::revision_at(&view, request.time_ms)?.0 })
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
    let node = &context.keyspace.node;
    let has_commit_wait = commit_wait_of(node)?.applies(&node.view())?;
    Ok(pb::CommitTimesResponse { times_ms, has_commit_wait })
}

pub(crate) async fn timelines(
    context: Rc<Context>,
    request: pb::TimelinesRequest,
) -> Result<pb::TimelinesResponse, Failure> {
    let view = context.view(!request.serializable).await?;
    context.require(Need::User).await?;
    let node = &context.keyspace.node;
    let record = node.catalog().view().keyspace(node.keyspace_id())?.unwrap_or_default();
    let backups = catalog::Backups::of_keyspace(&node.catalog().view(), &record)?;
    let is_encrypted = record.backup.needs_encryption
        || backups.chosen_for(Some(&record)).is_some_and(|one| one.is_encrypted());
    let catalog::Keyspace { origin, settings, .. } = record;
    let caller = context.caller().await?;
    let is_root =
        context.keyspace.permissions.borrow_mut().check(&view, &caller, Need::Root).is_ok();
    let timelines = Lineage::of(&view)?.or_first(origin).timelines().to_vec();
    let cluster_id = node.cluster_id();
    // Take the timeline for the cluster id from the view, because the status of the replica can be slightly older.
    let mut header = context.keyspace.header(view.revision()).unwrap_or_default();
    header.cluster_id = client_cluster_id(cluster_id, timelines[0].id);
    Ok(pb::TimelinesResponse {
        header: Some(header),
        timelines,
        cluster_id,
        settings: is_root.then_some(settings),
        has_encrypted_backup: is_root && is_encrypted,
        cluster_version: node.catalog().view().version_record()?.active().get(),
    })
}

/// Checks that the caller is a user, and returns a view in which to look up `time_ms`. With commit-wait, the view has all writes up to that
/// time.
async fn view_for(
    context: &Context,
    caller: &Caller,
    time_ms: u64,
    is_linearizable: bool,
) -> Result<View, Failure> {
    let keyspace = &context.keyspace;
    let view = context.view(is_linearizable).await?;
    keyspace.permissions.borrow_mut().check(&view, caller, Need::User)?;
    context.charge_rate(|| Cost::of_rows(SEARCH_ROWS));
    if times::is_closed(&view, time_ms)? || !commit_wait_of(&keyspace.node)?.applies(&view)? {
        return Ok(view);
    }
    // A waiting read must pin no view.
    drop(view);
    execute_as_node(&keyspace.node, Request::CloseTime(time_ms)).await?;
    // Catch up again, because a lagging replica may return the leader's response before it has applied the writes.
    linearizable_view(keyspace).await
}

/// Returns the commit-wait setting of a keyspace, from this node's catalog.
pub fn commit_wait_of(keyspace: &Handle) -> Result<times::CommitWaitSetting, Error> {
    let catalog = keyspace.catalog().view();
    let placed = catalog.placed_keyspace(keyspace.keyspace_id())?;
    Ok(placed.map(|placed| placed.commit_wait(catalog.revision())).unwrap_or_default())
}

async fn execute_as_node(keyspace: &Handle, request: Request) -> Result<(), Error> {
    keyspace.execute_as(Command { caller: Caller::Node, ..request.into() }).await.map(drop)
}

/// Returns the view for a read. If the call has a time and the request has no revision, sets the request's revision to the one at that
/// time.
pub(super) async fn resolve_read(
    context: &Context,
    caller: &Caller,
    request: &mut RangeRequest,
) -> Result<View, Failure> {
    match context.options.time_ms {
        Some(time_ms) if request.revision <= 0 => {
            let view = view_for(context, caller, time_ms, !request.serializable).await?;
            request.revision = times::revision_at(&view, time_ms)?.0;
            Ok(view)
        }
        _ => context.view(!request.serializable).await,
    }
}

/// If the stream has a time and the watch has no start revision, sets the start revision to the first one after that time.
///
/// The client's own node does this, even without a replica, because it needs the revision to continue the watch at another node.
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
