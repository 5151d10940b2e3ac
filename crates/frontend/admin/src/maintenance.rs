//! The methods of etcd's service Maintenance that need the role `root` in their keyspace.

use std::rc::Rc;

use api::message::encode;
use api::{
    CLUSTER_VERSION, Context, Failure, MessageSender, ResponseStream, Stalled, audit,
    linearizable_view,
};
use catalog::Catalog as _;
use etcd_snapshot::SnapshotError;
use etcd_snapshot::scratch::Scratch;
use keyspace::{Error, Need};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::downgrade_request::DowngradeAction;
use serde_json::{Value, json};

/// etcd's request for a snapshot has no fields. This one has a field that only nodes may use.
#[derive(Clone, Copy, prost::Message)]
pub(crate) struct SnapshotRequest {
    /// See [`etcd_snapshot::page_chunks`].
    #[prost(bool, tag = "1000")]
    pub(crate) as_pages: bool,
}

/// Begins a call that needs the role `root`, and that the audit log records.
async fn administer(context: &Context, arguments: Value) -> Result<(), Failure> {
    context.audit(|| Some(arguments));
    context.require(Need::Root).await
}

pub(crate) async fn defragment(
    context: Rc<Context>,
    _: pb::DefragmentRequest,
) -> Result<pb::DefragmentResponse, Failure> {
    administer(&context, json!({})).await?;
    context.keyspace.node.defragment().await?;
    Ok(pb::DefragmentResponse::default())
}

pub(crate) async fn move_leader(
    context: Rc<Context>,
    request: pb::MoveLeaderRequest,
) -> Result<pb::MoveLeaderResponse, Failure> {
    administer(&context, json!({ "member": audit::member(request.target_id) })).await?;
    let node = &context.keyspace.node;
    let raft_status = context.keyspace.raft_status();
    if raft_status.leader != Some(raft_status.member_id) {
        return Err(Error::NotLeader.into());
    }
    node.move_leader(request.target_id).await?;
    Ok(pb::MoveLeaderResponse::default())
}

/// Checks whether the version can be the target of a downgrade, as etcd does: it must be the previous minor version.
/// The downgrade itself is refused, because only a snapshot can move the data to an older version of etcd.
pub(crate) async fn downgrade(
    context: Rc<Context>,
    request: pb::DowngradeRequest,
) -> Result<pb::DowngradeResponse, Failure> {
    let arguments = json!({ "action": request.action, "version": audit::short(&request.version) });
    administer(&context, arguments).await?;
    let action = DowngradeAction::try_from(request.action)
        .map_err(|_| Failure::new(keyspace::Code::Unknown, "etcdserver: unknown method"))?;
    let target = minor_version(&request.version);
    if action != DowngradeAction::Cancel && target.is_none() {
        return Err(Error::WrongDowngradeVersionFormat.into());
    }
    let current = minor_version(CLUSTER_VERSION).ok_or(Error::ClusterVersionUnavailable)?;
    let is_valid = target == current.1.checked_sub(1).map(|minor| (current.0, minor));
    if action == DowngradeAction::Enable || (action == DowngradeAction::Validate && !is_valid) {
        return Err(Error::InvalidDowngradeTargetVersion.into());
    }
    let header = context.keyspace.header(context.keyspace.node.view().revision());
    let version = format!("{}.{}", current.0, current.1);
    Ok(pb::DowngradeResponse { header, version })
}

/// The first two numbers of a version of the form `X.Y` or `X.Y.Z`.
fn minor_version(text: &str) -> Option<(u32, u32)> {
    let parts: Option<Vec<u32>> = text.split('.').map(|part| part.parse().ok()).collect();
    match parts?[..] {
        [major, minor] | [major, minor, _] => Some((major, minor)),
        _ => None,
    }
}

/// Sends the state as an etcd database. The database is first written to a temporary file on a separate thread. This
/// needs about twice as much disk space as the state without compression.
pub(crate) async fn snapshot(
    context: Rc<Context>,
    responses: Rc<dyn ResponseStream>,
    request: SnapshotRequest,
) -> Result<(), Failure> {
    administer(&context, json!({})).await?;
    let keyspace = &context.keyspace;
    if context.client().is_node {
        // Catch up first, because a backup must contain all writes that were acknowledged before its command began.
        linearizable_view(keyspace).await?;
    }
    let slot = keyspace.pools.snapshot(keyspace.tenant_id(), context.client().is_node).await;
    let status = keyspace.sized_status().await?;
    let (cancel, view) = keyspace.pools.running.begin(keyspace.tenant_id(), &keyspace.node.view());
    // The caller may have lost its role while it was waiting for the slot, and the view has the writes since then.
    context.require(Need::Root).await?;
    let header = keyspace.header(view.revision());
    let members = context.api.keyspaces.catalog().node.view().members()?;
    let description = etcd_snapshot::Description {
        members,
        cluster_version: Some(CLUSTER_VERSION.to_owned()),
        size_bytes: status.db_in_use_bytes,
    };
    let ranges = etcd_snapshot::Ranges::hold(&keyspace.node, &view).await?;
    let source = etcd_snapshot::HistorySource { view, ranges };
    let as_pages = request.as_pages && context.client().is_node;
    let config = std::sync::Arc::clone(&keyspace.config);
    let metrics = std::sync::Arc::clone(&keyspace.metrics);
    let call = context.call;
    let pacer = keyspace.node.pacer();
    let limited = context.rate_limited().cloned();
    let work = move |sender: MessageSender| {
        let _slot = slot;
        let scratch = Scratch {
            dir: &config.snapshot_dir,
            reserve_bytes: config.snapshot_reserve_bytes,
            is_disconnected: &|| sender.is_closed(),
            pacer: &*pacer,
        };
        let chunk_bytes = config.snapshot_chunk_bytes;
        let mut send = |chunk: bolt::etcd::Chunk| {
            let bytes = encode(&pb::SnapshotResponse {
                header,
                remaining_bytes: chunk.remaining_bytes,
                blob: chunk.blob,
                version: etcd_snapshot::STORAGE_VERSION.to_owned(),
            })?;
            metrics.sent(call, bytes.len());
            if let Some(handle) = &limited {
                handle.rate().charge(node::Lane::Calls, node::Cost::of_bytes(bytes.len()));
            }
            pacer.pause();
            sender.send(bytes).map_err(|_| Error::Canceled)?;
            pacer.resume();
            Ok(())
        };
        let pages = source.pages(&*pacer);
        if as_pages {
            return etcd_snapshot::page_chunks(
                &source.view,
                pages,
                description,
                chunk_bytes,
                &mut send,
            );
        }
        let mut chunks =
            etcd_snapshot::chunks(&source.view, pages, description, chunk_bytes, scratch)
                .map_err(failure_of)?;
        // Drop the views before sending, because they prevent the state engines from freeing disk space.
        drop(source);
        chunks.try_for_each(|chunk| send(chunk.map_err(|error| failure_of(error.into()))?))
    };
    let queue_len = keyspace.config.stream_queue_len;
    let stall_max = keyspace.config.pools.snapshot_stall_max;
    context.is_resumable.set(false);
    let sent = responses.send_from_thread(queue_len, stall_max, work).await;
    let sent = sent.unwrap_or_else(|Stalled| Err(stalled(&context, stall_max)));
    sent.map_err(|failure| cancel.check().err().unwrap_or(failure))
}

fn failure_of(error: SnapshotError) -> Failure {
    match error {
        SnapshotError::State(error) => error.into(),
        SnapshotError::Io(error) | SnapshotError::Write(bolt::WriteError::Io(error))
            if error.kind() == std::io::ErrorKind::StorageFull =>
        {
            Failure::new(keyspace::Code::ResourceExhausted, error.to_string())
        }
        other => Failure::internal(other.to_string()),
    }
}

/// Counts and logs a snapshot that was aborted because its client stopped reading. Returns the failure for that client.
fn stalled(context: &Context, after: std::time::Duration) -> Failure {
    let keyspace = context.keyspace.node.keyspace_name();
    let peer = context.client().peer;
    context.keyspace.pools.stalled_snapshots.inc();
    tracing::warn!(keyspace, %peer, "ended a snapshot, because its client does not read it");
    let text = format!(
        "quorate: the client has hardly read the snapshot for {after:?}: read it without pauses, or \
         raise --limit snapshot_stall_timeout"
    );
    Failure::new(keyspace::Code::DeadlineExceeded, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_versions_are_accepted() {
        for good in ["3.5", "3.5.0"] {
            assert!(minor_version(good).is_some(), "{good}");
        }
        for bad in ["", "3", "3.", "3.5.0.1", "x.y", "3.-5"] {
            assert!(minor_version(bad).is_none(), "{bad}");
        }
    }
}
