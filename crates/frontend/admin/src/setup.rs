//! What a node sets up in its cluster because its options ask for it, without a command of an administrator.
//!
//! All nodes may do this at the same time, and any of them may crash. So each step is idempotent.

use api::{Failure, Passwords};
use catalog::DEFAULT_KEYSPACE;
use keyspace::{Code, Error, Permissions, Request};
use node::Handle;
use proto::etcdserverpb as pb;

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
