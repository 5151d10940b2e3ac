//! quoratepb.Keyspaces: creates, lists, changes and deletes keyspaces. All calls need a *cluster administrator*: a user of
//! the keyspace `default` with the role `root`.

use std::rc::Rc;

use bytes::Bytes;
use etcd::{
    Caller, Code, DEFAULT_KEYSPACE, Error, KeyspaceAction, KeyspaceChange, KeyspacePhase,
    Keyspaces, Need,
};
use node::{Access, Content, Handle, LoadError, RangeId};
use proto::quoratepb as pb;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::audit::short;
use crate::backend::Backend;
use crate::connection::ResponseStream;
use crate::grpc::{Messages, Status};
use crate::keyspace::with_name;
use crate::read_index::linearizable_view;
use crate::route::Context;

/// The number of keyspaces in one response. The core measures their sizes between two turns.
const PAGE_LEN: usize = 256;

/// The number of received chunks that wait for the disk.
const CHUNKS_QUEUE_LEN: usize = 4;

/// Checks the caller against the newest users and roles. `arguments` are those for the audit log.
async fn administer<B: Backend>(
    context: &Context<B>,
    arguments: Option<Value>,
) -> Result<(Handle, Caller), Status> {
    assert!(context.keyspace.is_default(), "other keyspaces do not serve these calls");
    context.audit(|| arguments);
    linearizable_view(&context.keyspace).await?;
    context.require(Need::Root).await?;
    let member = context.keyspace.backend.member().ok_or(Error::NotCapable)?;
    Ok((member.clone(), context.caller().await?))
}

fn arguments(request: &pb::KeyspaceCreateRequest) -> Value {
    let (name, copy_of) = (short(&request.name), short(&request.copy_of));
    let (quota_bytes, anonymous) = (request.quota_bytes, request.anonymous);
    json!({ "keyspace": name, "quota_bytes": quota_bytes, "copy_of": copy_of, "anonymous": anonymous })
}

/// A cluster with authentication must not become open to everyone by accident.
async fn access<B: Backend>(
    context: &Context<B>,
    request: &pb::KeyspaceCreateRequest,
) -> Result<Access, Status> {
    Ok(match request.root_password.clone() {
        password if !password.is_empty() => {
            Access::Root(super::auth::hash(context, password).await?)
        }
        _ if request.anonymous || !context.keyspace.is_auth_enabled()? => Access::Unchanged,
        _ => Access::Protected,
    })
}

pub(crate) async fn create<B: Backend>(
    context: Rc<Context<B>>,
    request: pb::KeyspaceCreateRequest,
) -> Result<pb::Keyspace, Status> {
    let (member, caller) = administer(&context, Some(arguments(&request))).await?;
    let pb::KeyspaceCreateRequest { name, quota_bytes, copy_of, .. } = &request;
    let access = access(&context, &request).await?;
    let content = match &access {
        _ if !copy_of.is_empty() => {
            etcd::check_keyspace_name(copy_of)?;
            let view = async { member.keyspace(copy_of).await?.read_index().await };
            Content::Copy(view.await.map_err(|error| with_name(error, copy_of))?)
        }
        Access::Root(_) => Content::Empty,
        Access::Protected => return Err(Error::KeyspaceUnprotected.into()),
        Access::Unchanged => {
            let created = member.create_keyspace(caller, name, *quota_bytes).await;
            return describe_one(&member, created.map_err(|error| with_name(error, name))?).await;
        }
    };
    load(member, caller, request, (content, access)).await
}

pub(crate) async fn import<B: Backend>(
    context: Rc<Context<B>>,
    responses: Rc<ResponseStream>,
    mut messages: Messages,
) -> Result<(), Status> {
    let first: pb::KeyspaceImportRequest = context.next(&mut messages).await?.unwrap_or_default();
    let request = first.create.unwrap_or_default();
    let (member, caller) = administer(&context, Some(arguments(&request))).await?;
    if !request.copy_of.is_empty() {
        return Err(Status::new(Code::InvalidArgument, "quorate: an import cannot be a copy"));
    }
    let access = access(&context, &request).await?;
    let (sender, mut chunks) = mpsc::channel::<Bytes>(CHUNKS_QUEUE_LEN);
    let receive = async {
        let (sender, mut chunk) = (sender, first.chunk);
        while !chunk.is_empty() && sender.send(chunk).await.is_ok() {
            let next: Option<pb::KeyspaceImportRequest> = context.next(&mut messages).await?;
            chunk = next.unwrap_or_default().chunk;
        }
        Ok(())
    };
    let chunks = std::iter::from_fn(move || chunks.blocking_recv().map(Ok));
    let loading = load(member, caller, request, (Content::Chunks(Box::new(chunks)), access));
    let ((), created) = tokio::try_join!(receive, loading)?;
    responses.send(context.encode(&created)?).await;
    Ok(())
}

/// Runs a copy or an import in a task of its own, so that it is completed or undone even if the client disconnects.
async fn load(
    member: Handle,
    caller: Caller,
    request: pb::KeyspaceCreateRequest,
    content: (Content, Access),
) -> Result<pb::Keyspace, Status> {
    let task = tokio::task::spawn_local(async move {
        match member.load_keyspace(caller, &request.name, request.quota_bytes, content).await {
            Ok(created) => describe_one(&member, created).await,
            Err(LoadError::Cluster(error)) => Err(with_name(error, &request.name)),
            Err(invalid) => Err(Status::new(Code::InvalidArgument, invalid.to_string())),
        }
    });
    task.await.map_err(|error| Status::internal(error.to_string()))?
}

pub(crate) async fn get<B: Backend>(
    context: Rc<Context<B>>,
    request: pb::KeyspaceRequest,
) -> Result<pb::Keyspace, Status> {
    let (member, _) = administer(&context, None).await?;
    describe_one(&member, find(&member, &request.name)?).await
}

pub(crate) async fn list<B: Backend>(
    context: Rc<Context<B>>,
    request: pb::KeyspaceListRequest,
) -> Result<pb::KeyspaceListResponse, Status> {
    let (member, _) = administer(&context, None).await?;
    let mut page = Keyspaces(&member.view()).page(&request.after, PAGE_LEN)?;
    let next = page.get(PAGE_LEN - 1).map(|last| last.name.clone()).unwrap_or_default();
    if request.after.is_empty() {
        page.insert(0, find(&member, DEFAULT_KEYSPACE)?);
    }
    Ok(pb::KeyspaceListResponse { keyspaces: describe(&member, page).await?, next })
}

pub(crate) async fn update<B: Backend>(
    context: Rc<Context<B>>,
    pb::KeyspaceUpdateRequest { name, quota_bytes }: pb::KeyspaceUpdateRequest,
) -> Result<pb::Keyspace, Status> {
    let arguments = json!({ "keyspace": short(&name), "quota_bytes": quota_bytes });
    let (member, caller) = administer(&context, Some(arguments)).await?;
    let change =
        KeyspaceChange { quota_bytes, ..KeyspaceChange::new(KeyspaceAction::SetQuota, &name) };
    member.change_keyspace(caller, change).await.map_err(|error| with_name(error, &name))?;
    describe_one(&member, find(&member, &name)?).await
}

pub(crate) async fn delete<B: Backend>(
    context: Rc<Context<B>>,
    pb::KeyspaceRequest { name }: pb::KeyspaceRequest,
) -> Result<pb::KeyspaceDeleteResponse, Status> {
    let (member, caller) = administer(&context, Some(json!({ "keyspace": short(&name) }))).await?;
    let change = KeyspaceChange::new(KeyspaceAction::Delete, &name);
    member.change_keyspace(caller, change).await.map_err(|error| with_name(error, &name))?;
    Ok(pb::KeyspaceDeleteResponse {})
}

/// The record of a keyspace, or what it would contain for `default`.
pub(crate) fn find(member: &Handle, name: &str) -> Result<etcd::Keyspace, Status> {
    etcd::check_keyspace_name(name)?;
    let cluster = member.default_keyspace();
    if name == DEFAULT_KEYSPACE {
        let (id, quota_bytes) = (cluster.keyspace_id(), member.limits().quota_bytes.unwrap_or(0));
        return Ok(etcd::Keyspace { id, name: name.to_owned(), quota_bytes, ..Default::default() });
    }
    Keyspaces(&cluster.view())
        .by_name(name)?
        .ok_or_else(|| with_name(Error::KeyspaceNotFound, name))
}

pub(crate) async fn describe_one(
    member: &Handle,
    keyspace: etcd::Keyspace,
) -> Result<pb::Keyspace, Status> {
    Ok(describe(member, vec![keyspace]).await?.remove(0))
}

/// Combines the records of keyspaces with the state of this member's replicas.
async fn describe(
    member: &Handle,
    keyspaces: Vec<etcd::Keyspace>,
) -> Result<Vec<pb::Keyspace>, Status> {
    let ranges = keyspaces.iter().map(|keyspace| RangeId(keyspace.id)).collect();
    let reports = member.describe(ranges).await?;
    let ids = |nodes: Vec<node::NodeId>| {
        let mut ids: Vec<u64> = nodes.into_iter().map(|node| node.0).collect();
        ids.sort_unstable();
        ids
    };
    let combine = |(keyspace, report): (etcd::Keyspace, node::RangeReport)| pb::Keyspace {
        is_ready: keyspace.phase() == KeyspacePhase::Ready,
        name: keyspace.name,
        id: keyspace.id,
        quota_bytes: keyspace.quota_bytes,
        leader: report.leader.map_or(0, |node| node.0),
        voters: ids(report.voters),
        learners: ids(report.learners),
        size_bytes: report.size_bytes,
        revision: report.revision,
        keys: report.keys,
    };
    Ok(keyspaces.into_iter().zip(reports).map(combine).collect())
}
