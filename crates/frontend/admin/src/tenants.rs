//! The changes that a cluster administrator makes inside a keyspace, without being one of its users: compactions, alarms, and the password
//! of its root. The node makes the keyspace's ordinary calls in its own name, so they work wherever the replicas are.
//!
//! INVARIANT: No response has a value of the keyspace. A new password gives access to all values, so it is never set without an event.
//! The audit log is optional, and a crash can lose its last lines. See decision 0089.

use std::rc::Rc;

use api::audit::short;
use api::forward::{Outgoing, Target};
use api::{Call, Context, Dispatcher, Failure, with_name};
use catalog::KeyspacePhase;
use keyspace::{Caller, Code, Command, Error};
use node::Handle;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, AuthUserChangePasswordRequest, CompactionRequest,
};
use proto::quoratepb as pb;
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
    require_root_login(&context, &catalog, &name).await?;
    let hashed_password = api::hash_password(&context, password).await?;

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

/// Fails unless the user root of a keyspace logs in with a password. It asks the nodes of the keyspace in turn.
async fn require_root_login(
    context: &Context,
    catalog: &Handle,
    name: &str,
) -> Result<(), Failure> {
    let api = &context.api;
    let client = api.own_client();
    let request = pb::KeyspaceRequest { name: name.to_owned() };
    let mut reason = Failure::from(Error::NoReplica);
    for node in api.nodes_for(catalog, name)? {
        let outgoing = Outgoing::new(&client, Target::Node(node), Call::PeerRootLogin);
        let problem = match api.ask(&outgoing, &request).await {
            Ok(pb::Done {}) => return Ok(()),
            Err(failure) if failure.message == Error::AuthNotEnabled.to_string() => {
                format!("keyspace {name} has no authentication, so it needs no password")
            }
            Err(failure) if failure.message == Error::NoPasswordUser.to_string() => format!(
                "the user root of keyspace {name} logs in only with a certificate. Create one with \
                 `quorate cert client root --only-keyspaces {name}`"
            ),
            Err(failure) => {
                reason = failure;
                continue;
            }
        };
        return Err(Failure::new(Code::FailedPrecondition, format!("quorate: {problem}")));
    }
    Err(reason)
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
