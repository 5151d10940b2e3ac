//! Keeps the credentials of this cluster's administrators away from a source, which a tenant may run (M11).
//!
//! One wrong option is enough for an administrator to send them by mistake: `--user root --keyspace NAME` logs in to that keyspace.

use bytes::Bytes;
use catalog::DEFAULT_KEYSPACE;
use keyspace::Error;
use proto::etcdserverpb::AuthenticateRequest;

use crate::call::Call;
use crate::context::Context;
use crate::failure::Failure;
use crate::forward::{Outgoing, Route, Target};
use crate::message::decode;

/// Whether a login must be checked for the credentials of an administrator. There are two exceptions. The users of the source of `default`
/// are the administrators themselves. And a client that may not reach the catalog must not be able to test passwords against it.
fn may_be_mistaken(context: &Context, keyspace: &str) -> bool {
    keyspace != DEFAULT_KEYSPACE && context.client().selector.may_administer()
}

/// Refuses a login with the name and password of an administrator, unless the local copy shows that the source has the same credentials.
pub(super) async fn check_login(
    context: &Context,
    keyspace: &str,
    request: &Bytes,
) -> Result<(), Failure> {
    if !may_be_mistaken(context, keyspace) {
        return Ok(());
    }
    let AuthenticateRequest { name, password } = decode(request.clone())?;
    let catalog = context.api.keyspaces.catalog();
    let hash = match keyspace::login(&catalog.node.view(), &name) {
        Ok(login) if login.is_known => login.hash,
        Ok(_) | Err(Error::AuthNotEnabled | Error::NoPasswordUser) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    let account = &context.client().account;
    let sender = (account.address(), context.api.tenant_id_of(account));
    if !catalog.authenticator.passwords.verify(sender, password, hash).await? {
        return Ok(());
    }
    // Try the login against the local copy. Its error is the one that the source would return, unless the users there have just changed.
    let node = context.api.own_client_in(keyspace);
    let outgoing = Outgoing::new(&node, Target::Keyspace(keyspace), Call::Authenticate);
    Route::new(&context.api, &outgoing).exchange(request.clone()).await.map(drop)
}

/// Refuses a token that this cluster has issued to an administrator.
pub(crate) fn check_token(context: &Context, keyspace: &str) -> Result<(), Failure> {
    let Some(token) = context.options.token.as_deref() else { return Ok(()) };
    if keyspace != DEFAULT_KEYSPACE
        && crate::auth::is_of_administrator(context.api.keyspaces.catalog(), token)?
    {
        return Err(Error::InvalidAuthToken.into());
    }
    Ok(())
}
