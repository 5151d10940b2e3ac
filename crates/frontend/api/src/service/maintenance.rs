//! Maintenance: status, alarms, snapshots, and other requests of operators.

use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use catalog::Catalog as _;
use keyspace::{Error, Need, Request, Response};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::AlarmType;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::downgrade_request::DowngradeAction;
use serde_json::{Value, json};

use super::requests;
use crate::context::Context;
use crate::failure::Failure;
use crate::keyspace::Keyspace;
use crate::message::encode;
use crate::protocol::{MessageSender, ResponseStream, Stalled};
use crate::scratch::Scratch;
use crate::status::ReplicaStatus;
use crate::version::{API_VERSION, CLUSTER_VERSION, VERSION};
use crate::{audit, snapshot};

pub(crate) async fn status(
    context: Rc<Context>,
    _: pb::StatusRequest,
) -> Result<pb::StatusResponse, Failure> {
    context.require(Need::User).await?;
    let keyspace = &context.keyspace;
    let raft_status = keyspace.raft_status();
    let status = status_of(keyspace).await?;
    let header = keyspace.header(keyspace.node.view().revision());
    let mut errors = Vec::new();
    if raft_status.leader.is_none() {
        errors.push(Error::NoLeader.to_string());
    }
    for alarm in alarms(keyspace)? {
        errors.push(format!("memberID:{} alarm:{} ", alarm.member_id, alarm.alarm().as_str_name()));
    }
    let version = if context.options.wants_version {
        format!("{API_VERSION}+quorate.{VERSION}")
    } else {
        API_VERSION.to_owned()
    };
    Ok(pb::StatusResponse {
        header,
        version,
        db_size: signed(status.db_size_bytes),
        leader: raft_status.leader.unwrap_or(0),
        raft_index: status.committed,
        raft_term: raft_status.term,
        raft_applied_index: status.applied,
        errors,
        db_size_in_use: signed(status.db_in_use_bytes),
        is_learner: raft_status.is_learner,
        storage_version: CLUSTER_VERSION.to_owned(),
        db_size_quota: status.quota_bytes.map_or(0, signed),
        downgrade_info: Some(pb::DowngradeInfo::default()),
    })
}

/// A response of another node to `Status`, with the id of this one. Operators use this call to identify an endpoint.
pub(crate) fn with_own_id(context: &Context, response: &Bytes) -> Result<Bytes, Failure> {
    let mut status: pb::StatusResponse = crate::message::decode_response(response)?;
    let own = context.keyspace.raft_status();
    status.header.get_or_insert_default().member_id = own.member_id;
    status.is_learner = own.is_learner;
    encode(&status)
}

/// The status with the size and the quota of the keyspace. If it follows the members, the size is that of the whole node.
async fn status_of(keyspace: &Keyspace) -> Result<ReplicaStatus, Failure> {
    let mut status = keyspace.status();
    let handle = &keyspace.node;
    let Some(record) = handle.catalog().view().keyspace(handle.keyspace_id())? else {
        return Ok(status);
    };
    status.quota_bytes = Some(record.effective_quota(handle.limits())).filter(|&bytes| bytes > 0);
    if !record.rules.follows_members {
        let bytes = handle.describe(vec![handle.range()]).await?.remove(0).size_bytes;
        status.db_size_bytes = bytes;
        status.db_in_use_bytes = bytes;
    }
    Ok(status)
}

/// Lists, activates or deactivates alarms.
pub(crate) async fn alarm(
    context: Rc<Context>,
    request: pb::AlarmRequest,
) -> Result<pb::AlarmResponse, Failure> {
    let keyspace = &context.keyspace;
    let lists = |kind| {
        request.action() == AlarmAction::Get && [AlarmType::None, kind].contains(&request.alarm())
    };
    match requests::execute(&context, Request::Alarm(request)).await? {
        Response::Alarm(mut response) => {
            if lists(AlarmType::Nospace) {
                for member in keyspace.node.full_disks() {
                    add_full_disk(member, &mut response.alarms);
                }
            }
            // A damaged replica is not an alarm of the state machine, because the others continue to write.
            if lists(AlarmType::Corrupt) {
                let alarm = AlarmType::Corrupt as i32;
                for member_id in damaged_members(&keyspace.node)? {
                    response.alarms.push(pb::AlarmMember { member_id, alarm });
                }
            }
            Ok(response)
        }
        _ => Err(requests::wrong_response_type()),
    }
}

/// The members with a damaged replica of any range of a keyspace.
fn damaged_members(handle: &node::Handle) -> Result<BTreeSet<u64>, Error> {
    let catalog = handle.catalog().view();
    let record = catalog.keyspace(handle.keyspace_id())?.unwrap_or_default();
    let ranges = catalog.ranges_of(&record)?;
    let replicas = ranges.iter().flat_map(|range| &range.placement.replicas);
    Ok(replicas.filter(|replica| replica.is_damaged).map(|replica| replica.node).collect())
}

/// The active alarms, as far as this member has applied them. Unlike the call `Alarm`, does not include full disks of other
/// members, because this member still works. Its own disk counts only for `default`: other keyspaces may not depend on it.
pub fn alarms(keyspace: &Keyspace) -> Result<Vec<pb::AlarmMember>, Error> {
    let request = Request::Alarm(pb::AlarmRequest::default());
    match keyspace::read(&keyspace.node.view(), &request, &keyspace.config.limits)? {
        Response::Alarm(mut response) => {
            let raft_status = keyspace.raft_status();
            if raft_status.is_disk_full && keyspace.is_reserved() {
                add_full_disk(raft_status.member_id, &mut response.alarms);
            }
            Ok(response.alarms)
        }
        _ => Ok(Vec::new()),
    }
}

/// Reports a full disk like an exceeded quota, as etcd's tools expect. This alarm is not part of the replicated state.
/// So it forbids nothing to other members, and ends when there is free space.
fn add_full_disk(member_id: u64, alarms: &mut Vec<pb::AlarmMember>) {
    let alarm = pb::AlarmMember { member_id, alarm: AlarmType::Nospace as i32 };
    if !alarms.contains(&alarm) {
        alarms.insert(0, alarm);
    }
}

/// Begins a call that needs the role `root`, and that the audit log records.
async fn administer(context: &Context, arguments: Value) -> Result<(), Failure> {
    context.audit(|| Some(arguments));
    context.require(Need::Root).await
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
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
    request: snapshot::SnapshotRequest,
) -> Result<(), Failure> {
    administer(&context, json!({})).await?;
    let keyspace = &context.keyspace;
    if context.client().is_node {
        // A backup must not be older than its command.
        crate::read_index::linearizable_view(keyspace).await?;
    }
    let slot = keyspace.pools.snapshot(keyspace.party(), context.client().is_node).await;
    let status = status_of(keyspace).await?;
    let (cancel, view) = keyspace.pools.running.begin(keyspace.party(), &keyspace.node.view());
    let header = keyspace.header(view.revision());
    let members = context.api.keyspaces.catalog().node.view().members()?;
    let description = snapshot::Description {
        members,
        cluster_version: Some(CLUSTER_VERSION.to_owned()),
        size_bytes: status.db_in_use_bytes,
    };
    let ranges = snapshot::Ranges::hold(&keyspace.node, &view).await?;
    let source = snapshot::HistorySource { view, ranges };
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
                version: snapshot::STORAGE_VERSION.to_owned(),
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
            return snapshot::page_chunks(&source.view, pages, description, chunk_bytes, &mut send);
        }
        let mut chunks = snapshot::chunks(&source.view, pages, description, chunk_bytes, scratch)?;
        // The views prevent the state engines from freeing disk space.
        drop(source);
        chunks.try_for_each(|chunk| send(chunk.map_err(snapshot::SnapshotError::from)?))
    };
    let queue_len = keyspace.config.stream_queue_len;
    let stall_max = keyspace.config.pools.snapshot_stall_max;
    context.is_resumable.set(false);
    let sent = responses.send_from_thread(queue_len, stall_max, work).await;
    let sent = sent.unwrap_or_else(|Stalled| Err(stalled(&context, stall_max)));
    sent.map_err(|failure| cancel.check().err().unwrap_or(failure))
}

/// Reports a client that has lost the slot for its snapshot.
fn stalled(context: &Context, after: std::time::Duration) -> Failure {
    let keyspace = context.keyspace.node.keyspace_name();
    let peer = context.client().peer;
    context.keyspace.pools.stalled_snapshots.inc();
    tracing::warn!(keyspace, %peer, "ended a snapshot, because its client does not read it");
    let text = format!(
        "quorate: the client has hardly read the snapshot for {after:?}: read it without pauses, or \
         raise --snapshot-stall-timeout"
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
