//! What a node sets up in its cluster because its options ask for it, without a command of an administrator.
//!
//! All nodes may do this at the same time, and any of them may crash. So each step is idempotent.

use api::{Failure, Passwords};
use backup::Archive;
use backup::store::Location;
use catalog::{Catalog as _, DEFAULT_KEYSPACE, RestoreWait, SettingsChange};
use keyspace::{Caller, Code, Command, Error, Permissions, Request};
use node::Handle;
use proto::etcdserverpb as pb;

use crate::archives::Store;
pub use crate::backups::enable_backups;

const ROOT: &str = "root";

/// Hashes a password for [`enable_authentication`]. Blocks for tens of milliseconds.
///
/// # Errors
/// If the password is too long.
pub fn hash_password(password: &str, cost: u32) -> Result<String, Failure> {
    Passwords::check_length(password)?;
    Passwords::hash_here(password, cost)
}

/// Creates the user `root` in `default` unless it exists, and enables authentication. Returns `Ok` once this node enforces authentication.
/// If it already does, this function needs no quorum, because a recovery must remain possible.
///
/// # Errors
/// Those of the requests. The caller should try again.
pub async fn enable_authentication(catalog: &Handle, root_hash: &str) -> Result<(), Failure> {
    let is_enabled = |handle: &Handle| Permissions::default().is_enabled(&handle.view());
    let default = match catalog.keyspace(DEFAULT_KEYSPACE).await {
        Ok(default) if is_enabled(catalog)? && is_enabled(&default)? => {
            // The node that has enabled authentication may have crashed before this step.
            let _or_the_first_login_needs_a_quorum = prepare_logins(catalog, &default).await;
            return Ok(());
        }
        Ok(default) => default,
        // `default` cannot be opened here, so clients cannot read an old replica without authentication either.
        Err(_) if is_enabled(catalog)? => return Ok(()),
        Err(Error::NoReplica) => {
            let text = "only a node with a replica of default can enable it: restart one, or run `quorate auth enable`";
            return Err(Failure::new(Code::Unavailable, text));
        }
        Err(error) => return Err(error.into()),
    };
    if keyspace::replay::is_copy(&default.view())? {
        let text = "default follows a source, and has its users: enable authentication there";
        return Err(Failure::new(Code::Unavailable, text));
    }
    let root = || ROOT.to_owned();
    for request in [
        Request::UserAdd(pb::AuthUserAddRequest {
            name: root(),
            hashed_password: root_hash.to_owned(),
            ..Default::default()
        }),
        Request::RoleAdd(pb::AuthRoleAddRequest { name: root() }),
        Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user: root(), role: root() }),
        Request::AuthEnable(pb::AuthEnableRequest {}),
    ] {
        match default.execute(request).await {
            Ok(_) | Err(Error::UserAlreadyExist | Error::RoleAlreadyExist) => {}
            Err(error) => return Err(error.into()),
        }
    }
    prepare_logins(catalog, &default).await?;
    // Check again: if another node was first, the requests have written nothing, so this node may not have applied the change yet.
    if is_enabled(catalog)? && is_enabled(&default)? {
        Ok(())
    } else {
        Err(Failure::new(Code::Unavailable, "this node is catching up"))
    }
}

/// Creates the key for simple tokens, unless there is one. That is a write, and the cluster may have no quorum when an administrator first
/// logs in.
async fn prepare_logins(catalog: &Handle, default: &Handle) -> Result<(), Error> {
    if Permissions::default().token_key(&catalog.view())?.is_none() {
        default.execute_as(Command::new(Caller::Node, api::new_token_key()?)).await?;
    }
    Ok(())
}

/// Raises the cluster's wait for a restore to this step. Writes nothing if this node knows that it has got so far.
///
/// # Errors
/// Those of the request.
pub async fn advance_restore_wait(catalog: &Handle, step: RestoreWait) -> Result<(), Failure> {
    if catalog.view().settings()?.restore_wait() < step {
        let change = SettingsChange { restore_wait: step.into(), ..SettingsChange::default() };
        catalog.execute_as(Command::new(Caller::Node, change.into())).await?;
    }
    Ok(())
}

/// Ends the wait for a restore, if there is one, after an administrator has restored all keyspaces or has chosen the backups.
pub(crate) async fn end_restore_wait(catalog: &Handle) -> Result<(), Failure> {
    if catalog.view().settings()?.restore_wait() == RestoreWait::Running {
        advance_restore_wait(catalog, RestoreWait::Ended)
            .await
            .map_err(Failure::after_other_steps)?;
    }
    Ok(())
}

/// The number of clusters that have backups at a location.
///
/// # Errors
/// If the store or its files cannot be read.
pub async fn count_archives(catalog: &Handle, location: Location) -> Result<usize, Failure> {
    let store = Store::open(catalog.stores(), location).await?;
    Ok(store.run(async |io| Archive::all(&io).await).await?.len())
}
