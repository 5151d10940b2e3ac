//! The changes that a cluster administrator makes inside a keyspace, without being one of its users: compactions, alarms, the password
//! of its root, and the key for its tokens. The node makes the calls in its own name, so they work wherever the replicas are.
//!
//! INVARIANT: No response has a value of the keyspace. A new password gives access to all values, so it is never set without an event.
//! The audit log is optional, and a crash can lose its last lines. See `docs/design/security.md#administrators`.

use std::rc::Rc;

use api::audit::short;
use api::forward::{Outgoing, Target};
use api::{Call, Context, Dispatcher, Failure, with_name};
use catalog::KeyspacePhase;
use keyspace::{Caller, Code, Command, Error, Request};
use node::Handle;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, AuthUserChangePasswordRequest, CompactionRequest,
};
use proto::quorate::v1 as pb;
use serde_json::json;

use crate::keyspaces::{administer, find};

const ROOT: &str = "root";

/// Returns a dispatcher that changes a keyspace with all permissions. `catalog` is the handle of the catalog.
fn enter(context: &Context, catalog: &Handle, name: &str) -> Result<Dispatcher, Failure> {
    let keyspace = find(catalog, name)?.keyspace;
    // The calls of a node go to the local copy, which would then differ from its source.
    if keyspace.follow_job != 0 {
        let text = format!("quorate: keyspace {name} follows a source, so do this at the source");
        return Err(Failure::new(Code::FailedPrecondition, text));
    }
    if keyspace.phase() != KeyspacePhase::Ready {
        return Err(with_name(Error::KeyspaceNotReady, name));
    }
    Ok(Dispatcher::of_node(&context.api, name))
}

/// Tells the client that nothing has changed, which etcd's code for this failure does not say.
fn without_effect(failure: Failure) -> Failure {
    Failure { is_without_effect: true, ..failure }
}

pub(crate) async fn compact(
    context: Rc<Context>,
    pb::KeyspaceCompactRequest { name, mut revision }: pb::KeyspaceCompactRequest,
) -> Result<pb::KeyspaceCompactResponse, Failure> {
    let arguments = json!({ "keyspace": short(&name), "revision": revision });
    let (catalog, _) = administer(&context, Some(arguments)).await?;
    if revision < 0 {
        return Err(Failure::new(Code::InvalidArgument, "quorate: a revision is not negative"));
    }
    let tenant = enter(&context, &catalog, &name)?;
    if revision == 0 {
        // Listing the alarms is linearizable, and needs no data range.
        let listed = tenant.alarm(&AlarmRequest::default()).await?;
        revision = listed.header.unwrap_or_default().revision;
    }
    let was_compacted = match tenant.compact(&CompactionRequest { revision, physical: false }).await
    {
        Ok(_) => false,
        Err(failure) if failure.is(Error::Compacted) => true,
        Err(failure) if failure.is(Error::Corrupt) => return Err(without_effect(failure)),
        Err(failure) => return Err(failure),
    };
    Ok(pb::KeyspaceCompactResponse { revision, was_compacted })
}

pub(crate) async fn disarm(
    context: Rc<Context>,
    pb::KeyspaceDisarmRequest { name, corrupt }: pb::KeyspaceDisarmRequest,
) -> Result<pb::KeyspaceDisarmResponse, Failure> {
    let arguments = json!({ "keyspace": short(&name), "corrupt": corrupt });
    let (catalog, _) = administer(&context, Some(arguments)).await?;
    let tenant = enter(&context, &catalog, &name)?;
    let list = AlarmRequest::default();
    let mut cleared = Vec::new();
    for AlarmMember { member_id, alarm } in tenant.alarm(&list).await?.alarms {
        if corrupt || alarm != i32::from(AlarmType::Corrupt) {
            let action = AlarmAction::Deactivate.into();
            cleared.extend(tenant.alarm(&AlarmRequest { action, member_id, alarm }).await?.alarms);
        }
    }
    Ok(pb::KeyspaceDisarmResponse { cleared, remaining: tenant.alarm(&list).await?.alarms })
}

pub(crate) async fn reset_root(
    context: Rc<Context>,
    pb::KeyspaceResetRootRequest { name, password }: pb::KeyspaceResetRootRequest,
) -> Result<pb::KeyspaceResetRootResponse, Failure> {
    let (catalog, caller) = administer(&context, Some(json!({ "keyspace": short(&name) }))).await?;
    if password.is_empty() {
        return Err(Failure::new(Code::InvalidArgument, "quorate: the password is empty"));
    }
    let tenant = enter(&context, &catalog, &name)?;

    // 1. Like etcd, a keyspace reports success even if the user cannot have a password. So check that first.
    require_root_login(&context, &name).await?;
    let hashed_password = api::hash_password(&context, password).await.map_err(without_effect)?;

    // 2. The event precedes the change, so that no crash leaves a change without an event.
    let who = match &caller {
        Caller::User(identity) => format!("administrator {}", short(&identity.name).escape_debug()),
        Caller::Anonymous | Caller::Node => "a client without a user".to_owned(),
    };
    let event = catalog::Event {
        time_s: api::monitor::unix_time().as_secs(),
        kind: "keyspace".to_owned(),
        text: format!("the password of root in keyspace {name} is being reset by {who}"),
        ..catalog::Event::default()
    };
    let report = catalog::EventReport { events: vec![event] };
    catalog.execute_as(Command::new(caller, report.into())).await?;

    // 3. Only the hash leaves this node.
    let change = AuthUserChangePasswordRequest {
        name: ROOT.to_owned(),
        hashed_password,
        ..Default::default()
    };
    tenant.change_password(&change).await?;
    Ok(pb::KeyspaceResetRootResponse {})
}

/// Makes a call at the nodes of a keyspace in turn, until one succeeds or returns one of the `verdicts` of the keyspace. Returns that verdict.
async fn ask_replicas(
    context: &Context,
    name: &str,
    call: Call,
    verdicts: &[Error],
) -> Result<Option<Error>, Failure> {
    let api = &context.api;
    let client = api.own_client();
    let request = pb::KeyspaceRequest { name: name.to_owned() };
    let mut reason = Failure::from(Error::NoReplica);
    for node in api.nodes_for(&context.keyspace.node, name)? {
        match api.ask(&Outgoing::new(&client, Target::Node(node), call), &request).await {
            Ok(pb::Done {}) => return Ok(None),
            Err(failure) => reason = failure,
        }
        if let Some(verdict) = verdicts.iter().find(|one| reason.message == one.to_string()) {
            return Ok(Some(verdict.clone()));
        }
    }
    Err(reason)
}

/// Fails unless the user root of a keyspace logs in with a password.
async fn require_root_login(context: &Context, name: &str) -> Result<(), Failure> {
    let verdicts = [Error::AuthNotEnabled, Error::NoPasswordUser];
    let text = match ask_replicas(context, name, Call::PeerRootLogin, &verdicts).await? {
        None => return Ok(()),
        Some(Error::AuthNotEnabled) => {
            format!("quorate: keyspace {name} has no authentication, so it needs no password")
        }
        Some(_) => format!(
            "quorate: the user root of keyspace {name} logs in only with a certificate. Create one with \
             `quorate cert client root --only-keyspaces {name}`"
        ),
    };
    Err(Failure::new(Code::FailedPrecondition, text))
}

/// The part of [`require_root_login`] that needs a replica.
pub(crate) async fn check_root_login(
    context: Rc<Context>,
    request: pb::KeyspaceRequest,
) -> Result<pb::Done, Failure> {
    let tenant = crate::peer::node_of(&context)?.keyspace(&request.name).await?;
    keyspace::login(&tenant.read_index().await?, ROOT)?;
    Ok(pb::Done {})
}

pub(crate) async fn rotate_token_key(
    context: Rc<Context>,
    pb::KeyspaceRequest { name }: pb::KeyspaceRequest,
) -> Result<pb::KeyspaceRotateTokenKeyResponse, Failure> {
    let (catalog, _) = administer(&context, Some(json!({ "keyspace": short(&name) }))).await?;
    if context.api.config.auth.jwt.is_some() {
        let text = "quorate: this node signs tokens with the key in --auth-token: see docs/guides/rotation.md";
        return Err(Failure::new(Code::FailedPrecondition, text));
    }
    enter(&context, &catalog, &name)?;
    let refusal =
        ask_replicas(&context, &name, Call::PeerRotateTokenKey, &[Error::AuthNotEnabled]).await?;
    Ok(pb::KeyspaceRotateTokenKeyResponse { had_key: refusal.is_none() })
}

/// The part of [`rotate_token_key`] that needs a replica.
pub(crate) async fn replace_token_key(
    context: Rc<Context>,
    request: pb::KeyspaceRequest,
) -> Result<pb::Done, Failure> {
    let tenant = crate::peer::node_of(&context)?.keyspace(&request.name).await?;
    tenant.execute(Request::ReplaceTokenKey(api::random_token_key()?)).await?;
    Ok(pb::Done {})
}
