//! Keeps the credentials of this cluster's administrators away from a source, which a tenant may run (M11).
//!
//! An administrator needs only one wrong option to send them: `--user root --keyspace NAME` logs in to that keyspace.

use bytes::Bytes;
use catalog::DEFAULT_KEYSPACE;
use keyspace::Error;
use proto::etcdserverpb::AuthenticateRequest;

use crate::call::Call;
use crate::context::Context;
use crate::failure::Failure;
use crate::forward::{Outgoing, Route, Target};
use crate::message::decode;

/// The users of the source of `default` are the administrators. And a client that may not reach the catalog must not test passwords there.
fn may_be_mistaken(context: &Context, keyspace: &str) -> bool {
    keyspace != DEFAULT_KEYSPACE && context.client().selector.may_administer()
}

/// Refuses the name and the password of an administrator, unless the copy shows that the source has the same ones.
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
    let sender = (account.address(), context.api.party_of(account));
    if !catalog.authenticator.passwords.verify(sender, password, hash).await? {
        return Ok(());
    }
    // The client gets the error of the copy, which is also that of the source unless its users have just changed.
    let node = context.api.own_client();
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
