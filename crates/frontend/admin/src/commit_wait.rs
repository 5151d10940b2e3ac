//! Puts a change of a keyspace's setting for commit-wait into effect.

use std::rc::Rc;

use api::forward::{Outgoing, Target};
use api::{Api, Call, Context, Failure, commit_wait_of};
use keyspace::{Caller, Code, Command, Error, Request};
use node::Handle;
use proto::quorate::v1 as pb;

/// Returns once the current leader of a keyspace, and all later ones, apply the catalog's setting for commit-wait. It asks the nodes of the
/// keyspace in turn to write the setting to the keyspace's log.
pub(crate) async fn put_commit_wait_into_effect(
    api: &Rc<Api>,
    catalog: &Handle,
    name: &str,
) -> Result<(), Failure> {
    let client = api.own_client();
    let request = pb::KeyspaceRequest { name: name.to_owned() };
    let mut reason = Failure::from(Error::NoReplica);
    for node in api.nodes_for(catalog, name)? {
        let outgoing = Outgoing::new(&client, Target::Node(node), Call::PeerCommitWait);
        match api.ask(&outgoing, &request).await {
            Ok(pb::Done {}) => return Ok(()),
            Err(failure) => reason = failure,
        }
    }
    let text = format!(
        "quorate: the setting is stored, but keyspace {name} has not confirmed it: {}",
        reason.message
    );
    Err(Failure::new(Code::FailedPrecondition, text))
}

/// The part of [`put_commit_wait_into_effect`] that needs a replica.
pub(crate) async fn store_commit_wait(
    context: Rc<Context>,
    request: pb::KeyspaceRequest,
) -> Result<pb::Done, Failure> {
    let catalog = crate::peer::node_of(&context)?;
    let keyspace = catalog.keyspace(&request.name).await?;
    let before = keyspace.read_index().await?;
    catalog.read_index().await?;
    let setting = commit_wait_of(&keyspace)?.superseding(&before)?;
    drop(before);
    keyspace
        .execute_as(Command { caller: Caller::Node, ..Request::SetCommitWait(setting).into() })
        .await?;
    Ok(pb::Done {})
}
