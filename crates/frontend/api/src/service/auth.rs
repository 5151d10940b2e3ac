//! The calls of the service Auth that contain passwords. The others go to the state machine unchanged.
//!
//! A password never leaves the node that has received it.

use std::rc::Rc;

use keyspace::{Error, Need, Request, Response};
use node::{Cost, Lane};
use proto::etcdserverpb as pb;

use super::requests;
use crate::auth::{self, Passwords};
use crate::context::Context;
use crate::failure::Failure;
use crate::read_index::{linearizable_view, view_unless_leaderless};

pub(crate) async fn authenticate(
    context: Rc<Context>,
    request: pb::AuthenticateRequest,
) -> Result<pb::AuthenticateResponse, Failure> {
    context.audit(|| Some(crate::audit::login(None)));
    let keyspace = &context.keyspace;
    // Skip the linearizable read, because an administrator must be able to log in and see the status without a quorum. Calls that need a
    // quorum check the user again.
    let view = if keyspace.is_catalog() {
        view_unless_leaderless(keyspace).await?.unwrap_or_else(|| keyspace.node.view())
    } else {
        linearizable_view(keyspace).await?
    };
    if keyspace::password_hash(&view, &request.name)?.is_some() {
        context.audit(|| Some(crate::audit::login(Some(&request.name))));
    }
    let login = keyspace::login(&view, &request.name)?;
    let passwords = &keyspace.authenticator.passwords;
    let from = sender(&context);
    if !(passwords.verify(from, request.password, login.hash.clone()).await? && login.is_known) {
        return Err(Error::AuthFailed.into());
    }
    context.audit_user(&request.name);
    context.client().account.belongs_to(&keyspace.tenant);
    if let Some(node) = context.rate_limit() {
        node.rate().charge(Lane::Logins, Cost::CALL);
    }
    // If the password has changed meanwhile, the token shows it.
    let subject =
        auth::Subject { user: &request.name, hash: &login.hash, revision: login.revision };
    let token = auth::issue(keyspace, subject).await?;
    Ok(pb::AuthenticateResponse { header: keyspace.header(keyspace.node.view().revision()), token })
}

pub(crate) async fn user_add(
    context: Rc<Context>,
    mut request: pb::AuthUserAddRequest,
) -> Result<pb::AuthUserAddResponse, Failure> {
    let password = std::mem::take(&mut request.password);
    context.audit(|| crate::audit::arguments(&Request::UserAdd(request.clone())));
    if request.options.is_none_or(|options| !options.no_password) {
        request.hashed_password = hash(&context, password).await?;
    }
    match requests::execute(&context, Request::UserAdd(request)).await? {
        Response::UserAdd(response) => Ok(response),
        _ => Err(requests::wrong_response_type()),
    }
}

/// Changes the password of a user. If the request has no password, it may contain a hash instead.
pub(crate) async fn user_change_password(
    context: Rc<Context>,
    mut request: pb::AuthUserChangePasswordRequest,
) -> Result<pb::AuthUserChangePasswordResponse, Failure> {
    let password = std::mem::take(&mut request.password);
    context.audit(|| crate::audit::arguments(&Request::UserChangePassword(request.clone())));
    if !password.is_empty() {
        request.hashed_password = hash(&context, password).await?;
    }
    match requests::execute(&context, Request::UserChangePassword(request)).await? {
        Response::UserChangePassword(response) => Ok(response),
        _ => Err(requests::wrong_response_type()),
    }
}

/// Hashes a new password, unless the leader would refuse the request anyway.
pub async fn hash(context: &Context, password: String) -> Result<String, Failure> {
    Passwords::check_length(&password)?;
    if context.require(Need::Root).await.is_err() {
        // This node may not have applied the caller's role yet.
        linearizable_view(&context.keyspace).await?;
        context.require(Need::Root).await?;
    }
    context.keyspace.authenticator.passwords.hash(sender(context), password).await
}

fn sender(context: &Context) -> auth::Sender {
    (context.client().account.address(), context.keyspace.tenant_id())
}
