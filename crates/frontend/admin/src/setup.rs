//! What a node sets up in its cluster because its options ask for it, without a command of an administrator.
//!
//! All nodes may do this at the same time, and any of them may crash. So each step is idempotent.

use api::{Failure, Passwords};
use backup::Archive;
use backup::store::Location;
use catalog::{Backups, Catalog as _, DEFAULT_KEYSPACE, KeyspacePhase};
use keyspace::{Code, Error, Permissions, Request};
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
        Ok(default) if is_enabled(catalog)? && is_enabled(&default)? => return Ok(()),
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
    // Check again: if another node was first, the requests have written nothing, so this node may not have applied the change yet.
    if is_enabled(catalog)? && is_enabled(&default)? {
        Ok(())
    } else {
        Err(Failure::new(Code::Unavailable, "this node is catching up"))
    }
}

/// Whether an administrator or a client has begun to use the cluster: it has a target for backups, or its `default` was written or
/// replaced. A restore of all keyspaces replaces `default` last. This needs no quorum.
///
/// # Errors
/// If the catalog cannot be read.
pub async fn is_in_use(catalog: &Handle) -> Result<bool, Failure> {
    let view = catalog.view();
    if Backups::of(&view)?.settings.target.is_some() {
        return Ok(true);
    }
    let Some(default) = view.keyspace_named(DEFAULT_KEYSPACE)? else { return Ok(false) };
    if default.phase() != KeyspacePhase::Ready {
        return Ok(false);
    }
    if default.origin != 0 || default.follow_job != 0 {
        return Ok(true);
    }
    let replica = catalog.keyspace(DEFAULT_KEYSPACE).await;
    Ok(replica.is_ok_and(|replica| replica.view().revision().0 > 1))
}

/// The number of clusters that have backups at a location.
///
/// # Errors
/// If the store or its files cannot be read.
pub async fn count_archives(catalog: &Handle, location: Location) -> Result<usize, Failure> {
    let store = Store::open(catalog.stores(), location).await?;
    Ok(store.run(async |io| Archive::all(&io).await).await?.len())
}
