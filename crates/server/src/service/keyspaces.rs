//! quoratepb.Keyspaces: creates, lists, changes, saves and deletes keyspaces. All calls need a *cluster administrator*: a user of
//! the keyspace `default` with the role `root`.

use std::hash::{BuildHasher as _, RandomState};
use std::rc::Rc;

use bytes::Bytes;
use etcd::{
    Caller, Code, DEFAULT_KEYSPACE, Error, KeyspaceAction, KeyspaceChange, KeyspacePhase,
    Keyspaces, Need,
};
use node::{Access, Content, Handle, LoadError};
use placement::{Node, ReplicaState, Rules};
use proto::quoratepb as pb;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::peer::{self, RANGES_AT_ONCE};
use crate::audit::short;
use crate::backend::Backend;
use crate::call::Call;
use crate::connection::ResponseStream;
use crate::forward::{Outgoing, Target};
use crate::frontend::Frontend;
use crate::grpc::{Messages, Status};
use crate::keyspace::with_name;
use crate::read_index::linearizable_view;
use crate::route::Context;

/// The number of received chunks that wait for the disk.
const CHUNKS_QUEUE_LEN: usize = 4;

/// Checks the caller against the newest users and roles. `arguments` are those for the audit log.
pub(super) async fn administer<B: Backend>(
    context: &Context<B>,
    arguments: Option<Value>,
) -> Result<(Handle, Caller), Status> {
    context.audit(|| arguments);
    linearizable_view(&context.keyspace).await?;
    Ok((administer_locally(context, None).await?, context.caller().await?))
}

/// Checks the caller against the users and roles that this member knows, for calls that must work without a quorum.
pub(super) async fn administer_locally<B: Backend>(
    context: &Context<B>,
    arguments: Option<Value>,
) -> Result<Handle, Status> {
    assert!(context.keyspace.is_default(), "other keyspaces do not serve these calls");
    context.audit(|| arguments);
    context.require(Need::Root).await?;
    Ok(context.keyspace.backend.member().ok_or(Error::NotCapable)?.clone())
}

fn arguments(request: &pb::KeyspaceCreateRequest) -> Value {
    let (name, copy_of) = (short(&request.name), short(&request.copy_of));
    json!({
        "keyspace": name,
        "quota_bytes": request.quota_bytes,
        "rate_limit": request.rate_limit,
        "copy_of": copy_of,
        "anonymous": request.anonymous,
        "reuse_name": request.reuse_name,
        "rules": audited(&request.rules),
    })
}

fn audited(rules: &Option<pb::Rules>) -> Value {
    let Ok(Some(rules)) = checked(rules.clone()) else { return Value::Null };
    let Rules { replicas, constraints, leader_preferences, survive } = rules;
    json!({ "replicas": replicas, "constraints": constraints, "leader_preferences": leader_preferences, "survive": survive })
}

fn checked(rules: Option<pb::Rules>) -> Result<Option<Rules>, Status> {
    let Some(pb::Rules { replicas, constraints, leader_preferences, survive }) = rules else {
        return Ok(None);
    };
    let rules = Rules { replicas, constraints, leader_preferences, survive };
    rules
        .check()
        .map_err(|problem| Status::new(Code::InvalidArgument, format!("quorate: {problem}")))?;
    Ok(Some(rules))
}

/// The name and the settings of a new keyspace.
fn settings(request: &pb::KeyspaceCreateRequest) -> Result<KeyspaceChange, Status> {
    let (quota_bytes, rules) = (Some(request.quota_bytes), checked(request.rules.clone())?);
    Ok(KeyspaceChange {
        quota_bytes,
        rules,
        rate_limit: Some(request.rate_limit),
        reuse_name: request.reuse_name,
        origin: match request.origin {
            0 => RandomState::new().hash_one(()),
            given => given,
        },
        ..KeyspaceChange::new(KeyspaceAction::Create, &request.name)
    })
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
    let pb::KeyspaceCreateRequest { name, copy_of, .. } = &request;
    let mut change = settings(&request)?;
    let mut content = Content::Empty;
    if !copy_of.is_empty() {
        // Data that is pinned to a region must not leave it by accident.
        change.rules = change.rules.or(Some(find(&member, copy_of)?.rules));
        let view = async { member.keyspace(copy_of).await?.read_index().await };
        content = match view.await.map_err(|error| with_name(error, copy_of)) {
            Err(status) if context.may_forward(&status) => {
                return context.outgoing(copy_of).ask(&request).await;
            }
            view => Content::Copy(view?),
        };
    }
    match (content, access(&context, &request).await?) {
        (Content::Empty, Access::Protected) => Err(Error::KeyspaceUnprotected.into()),
        (Content::Empty, Access::Unchanged) => {
            let created = member.create_keyspace(caller, change).await;
            Ok(as_planned(&member, created.map_err(|error| with_name(error, name))?))
        }
        content => load(context, (member, caller), change, content).await,
    }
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
    let change = settings(&request)?;
    let own = member
        .nodes()
        .iter()
        .find(|node| node.id == member.member_id())
        .cloned()
        .unwrap_or_default();
    if change.rules.as_ref().is_some_and(|rules| !rules.allow(&own.locality)) {
        let text = "quorate: this node would store the data, but violates the constraints: use the endpoint of another one";
        return Err(Status::new(Code::FailedPrecondition, text));
    }
    let access = access(&context, &request).await?;
    if first.replace_incomplete {
        remove_incomplete(&member, caller.clone(), &request.name).await?;
    }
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
    let loading = load(
        Rc::clone(&context),
        (member, caller),
        change,
        (Content::Chunks(Box::new(chunks)), access),
    );
    let ((), created) = tokio::try_join!(receive, loading)?;
    responses.send(context.encode(&created)?).await;
    Ok(())
}

/// Deletes the keyspace with this name, unless it is ready by the time that the leader decides.
async fn remove_incomplete(member: &Handle, caller: Caller, name: &str) -> Result<(), Status> {
    let found = Keyspaces(&member.view()).by_name(name)?;
    let Some(found) = found.filter(|found| found.phase() != KeyspacePhase::Ready) else {
        return Ok(());
    };
    let abort = KeyspaceChange { id: found.id, ..KeyspaceChange::new(KeyspaceAction::Abort, name) };
    match member.change_keyspace(caller, abort).await {
        Ok(()) | Err(Error::KeyspaceNotFound) => Ok(()),
        Err(error) => Err(with_name(error, name)),
    }
}

/// Runs a copy or an import in a task of its own, so that it is completed or undone even if the client disconnects.
async fn load<B: Backend>(
    context: Rc<Context<B>>,
    (member, caller): (Handle, Caller),
    change: KeyspaceChange,
    content: (Content, Access),
) -> Result<pb::Keyspace, Status> {
    let (name, frontend) = (change.name.clone(), Rc::clone(&context.frontend));
    let task = tokio::task::spawn_local(async move {
        match member.load_keyspace(caller, change, content).await {
            Ok(created) => Ok(describe(&frontend, &member, vec![created]).await.remove(0)),
            Err(LoadError::Cluster(error)) => Err(with_name(error, &name)),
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
    Ok(describe(&context.frontend, &member, vec![find(&member, &request.name)?]).await.remove(0))
}

pub(crate) async fn list<B: Backend>(
    context: Rc<Context<B>>,
    request: pb::KeyspaceListRequest,
) -> Result<pb::KeyspaceListResponse, Status> {
    let (member, _) = administer(&context, None).await?;
    let mut page = Keyspaces(&member.view()).page(&request.after, RANGES_AT_ONCE)?;
    let next = page.get(RANGES_AT_ONCE - 1).map(|last| last.name.clone()).unwrap_or_default();
    if request.after.is_empty() {
        page.insert(0, find(&member, DEFAULT_KEYSPACE)?);
    }
    Ok(pb::KeyspaceListResponse {
        keyspaces: describe(&context.frontend, &member, page).await,
        next,
    })
}

pub(crate) async fn update<B: Backend>(
    context: Rc<Context<B>>,
    pb::KeyspaceUpdateRequest { name, quota_bytes, rules, rate_limit }: pb::KeyspaceUpdateRequest,
) -> Result<pb::Keyspace, Status> {
    let arguments = json!({
        "keyspace": short(&name),
        "quota_bytes": quota_bytes,
        "rate_limit": rate_limit,
        "rules": audited(&rules),
    });
    let (member, caller) = administer(&context, Some(arguments)).await?;
    let rules = checked(rules)?;
    let unchanged = KeyspaceChange::new(KeyspaceAction::Update, &name);
    let change = KeyspaceChange { quota_bytes, rules, rate_limit, ..unchanged };
    member.change_keyspace(caller, change).await.map_err(|error| with_name(error, &name))?;
    Ok(describe(&context.frontend, &member, vec![find(&member, &name)?]).await.remove(0))
}

/// Sends the snapshot of any keyspace, with all writes before the call. The administrator needs no user in that keyspace.
pub(crate) async fn snapshot<B: Backend>(
    context: Rc<Context<B>>,
    responses: Rc<ResponseStream>,
    pb::KeyspaceRequest { name }: pb::KeyspaceRequest,
) -> Result<(), Status> {
    let (member, _) = administer(&context, Some(json!({ "keyspace": short(&name) }))).await?;
    let target = match find(&member, &name)?.name == DEFAULT_KEYSPACE {
        true => Target::Node(member.member_id()),
        false => Target::Keyspace(&name),
    };
    let client = context.frontend.own_client();
    let outgoing = Outgoing::of_member(&context.frontend, &client, target, Call::Snapshot);
    outgoing.begin(Some(&[])).await?.relay(None, &responses).await.map(drop)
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

/// Describes a keyspace that was just created, from its record alone.
fn as_planned(member: &Handle, keyspace: etcd::Keyspace) -> pb::Keyspace {
    let mut voters: Vec<u64> = keyspace.placement.wanted().map(|replica| replica.node).collect();
    voters.sort_unstable();
    let state = pb::Keyspace {
        leader: keyspace.placement.leader,
        voters,
        revision: 1,
        ..Default::default()
    };
    combine(keyspace, state, &member.nodes())
}

/// Combines the records of keyspaces with what their most recent replicas report.
pub(super) async fn describe<B: Backend>(
    frontend: &Rc<Frontend<B>>,
    member: &Handle,
    keyspaces: Vec<etcd::Keyspace>,
) -> Vec<pb::Keyspace> {
    let ((mut reports, _), nodes) = (
        peer::replicas_of(frontend, member, &keyspaces, &placement::Node::is_up).await,
        member.nodes(),
    );
    let describe = |keyspace: etcd::Keyspace| {
        let reports = reports.remove(&keyspace.id).unwrap_or_default().into_iter();
        let states: Vec<_> = reports
            .map(|(node, one)| (node, one.last_term, one.keyspace.unwrap_or_default()))
            .collect();
        let calls_per_s = states.iter().map(|(.., state)| state.calls_per_s).sum();
        let best = states
            .into_iter()
            .max_by_key(|(node, term, state)| (*term, state.leader == *node, state.revision));
        combine(keyspace, pb::Keyspace { calls_per_s, ..best.unwrap_or_default().2 }, &nodes)
    };
    keyspaces.into_iter().map(describe).collect()
}

fn combine(keyspace: etcd::Keyspace, state: pb::Keyspace, nodes: &[Node]) -> pb::Keyspace {
    let is_ready = keyspace.phase() == KeyspacePhase::Ready;
    let etcd::Keyspace { id, name, quota_bytes, placement, rules, rate_limit, origin, .. } =
        keyspace;
    let problems = match name == DEFAULT_KEYSPACE {
        true => Vec::new(),
        false => placement::problems(&rules, &placement, state.leader, nodes),
    };
    let with = |state| placement.with(state).map(|replica| replica.node).collect();
    let Rules { replicas, constraints, leader_preferences, survive } = rules;
    pb::Keyspace {
        id,
        name,
        quota_bytes,
        rate_limit,
        origin,
        is_ready,
        rules: Some(pb::Rules { replicas, constraints, leader_preferences, survive }),
        problems: problems.iter().map(ToString::to_string).collect(),
        joining: with(ReplicaState::Joining),
        leaving: with(ReplicaState::Leaving),
        move_reason: placement.reason().to_string(),
        ..state
    }
}
