//! Users, roles and permissions, with the rules of etcd 3.7.
//!
//! A role is a set of permissions for keys, and a user has roles. While authentication is enabled, a request needs the
//! permissions for all keys that it names. The role `root` may do everything. Each change of a user or a role increases
//! the *auth revision*, which is independent of the revisions of keys.
//!
//! - `admin` evaluates the requests that read and change users and roles.
//! - `permissions` decides whether a [`Caller`] may execute a request.
//! - `administrators` copies the users with the role `root` to another keyspace.
//! - `accounts` replaces all users and roles by those of another store.
//! - `cost` limits the work that a stored password causes.
//! - `grants` finds out whether the permissions of a user cover some keys.
//!
//! The frontend verifies passwords, tokens and certificates, because this needs clocks and takes long. It passes the
//! result on as a [`Caller`].
//!
//! INVARIANT: A request is checked against the state that it is evaluated in. For a write, this includes the proposals in
//! flight. So when the revocation of a permission is acknowledged, no later write or linearizable read can use it,
//! whichever member receives the request.
//!
//! Sources: `server/auth` and `server/etcdserver/apply/auth.go` of etcd 3.7.3.

mod accounts;
mod admin;
mod administrators;
mod cost;
mod grants;
mod permissions;

use std::sync::Arc;

use bytes::Bytes;
use cluster_version::ClusterVersion;
use mvcc::View;
use prost::Message;
use proto::authpb;

pub use accounts::Accounts;
pub(crate) use admin::{evaluate, set_root};
pub use administrators::Administrators;
pub(crate) use administrators::replace_users;
pub use cost::{check_password_cost, user_with_costly_password};
pub use permissions::{Need, Permissions};

use crate::error::Error;
use crate::kv::draft::Draft;
use crate::meta::{self, AuthRow, UserRow};

/// The name of the user and of the role that may do everything.
const ROOT: &str = "root";

/// The auth revision before the first change.
pub(crate) const FIRST_REVISION: u64 = 1;

/// Who has sent a request. It only matters while authentication is enabled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Caller {
    /// A client without credentials.
    #[default]
    Anonymous,
    /// A node itself, for example for the automatic compaction. It may do everything.
    Node,
    /// A client whose credentials the frontend has verified.
    User(Arc<Identity>),
}

/// The user that a client has proven to be. The user may no longer exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The name of the user.
    pub name: String,
    /// How the client has proven it.
    pub proof: Proof,
}

/// The kinds of credentials. Each token contains the auth revision at which it was issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proof {
    /// The common name of a client certificate.
    Certificate,
    /// A simple token. It is valid until the user's password changes, the user is deleted, or authentication is disabled.
    SimpleToken(u64),
    /// A JSON Web Token. It is valid until the user's password changes, or the user is deleted. It gives access to keys only until any
    /// user or role changes.
    Jwt(u64),
}

/// What a frontend needs to check a password and to issue a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Login {
    /// The bcrypt hash of the user's password. For an unknown user it is that of `root`, so that the check takes as long.
    pub hash: Bytes,
    /// Whether the user exists.
    pub is_known: bool,
    /// The auth revision for the token.
    pub revision: u64,
}

/// Looks up the password of a user.
///
/// # Errors
/// [`Error::AuthNotEnabled`], [`Error::NoPasswordUser`], or an error of the state.
pub fn login(view: &View, name: &str) -> Result<Login, Error> {
    let state = Draft::new(view, None);
    let AuthRow { enabled, revision, .. } = auth_row(&state)?;
    if !enabled {
        return Err(Error::AuthNotEnabled);
    }
    // A login may wait for long, so it must not keep the row of its user. A hash has 60 bytes, and a longer one is malformed.
    let copy = |hash: Bytes| Bytes::copy_from_slice(&hash[..hash.len().min(128)]);
    match user(&state, name)? {
        Some(user) if !user.has_password() => Err(Error::NoPasswordUser),
        Some(user) => Ok(Login { hash: copy(user.password), is_known: true, revision }),
        None => {
            let hash = user(&state, ROOT)?.map(|root| copy(root.password)).unwrap_or_default();
            Ok(Login { hash, is_known: false, revision })
        }
    }
}

/// Returns the hash of a user's password, or `None` if there is no such user. The hash is empty if the user has no password.
///
/// # Errors
/// If the state cannot be read.
pub fn password_hash(view: &View, name: &str) -> Result<Option<Bytes>, Error> {
    let user = user(&Draft::new(view, None), name)?;
    Ok(user.map(|user| if user.has_password() { user.password } else { Bytes::new() }))
}

/// Whether all nodes of a cluster with this active version bind their simple tokens to the password of the login.
#[must_use]
pub fn binds_tokens_to_passwords(active: ClusterVersion) -> bool {
    active >= ClusterVersion::SECOND
}

/// Reads the users as a snapshot of etcd contains them, one at a time, in the order of their names.
///
/// # Errors
/// If the state cannot be read. Also from the iterator.
pub fn users(view: &View) -> Result<impl Iterator<Item = Result<authpb::User, Error>>, Error> {
    Ok(view.meta_scan(meta::USERS)?.map(|row| decode(row?.1)))
}

/// Like [`users`], for the roles.
///
/// # Errors
/// If the state cannot be read. Also from the iterator.
pub fn roles(view: &View) -> Result<impl Iterator<Item = Result<authpb::Role, Error>>, Error> {
    Ok(view.meta_scan(meta::ROLES)?.map(|row| decode(row?.1)))
}

fn decode<M: Message + Default>(row: Bytes) -> Result<M, Error> {
    M::decode(row).map_err(|error| Error::Storage(format!("invalid user or role: {error}")))
}

fn all<M: Message + Default>(state: &Draft<'_>, prefix: &[u8]) -> Result<Vec<M>, Error> {
    state.meta_rows(prefix)?.map(|row| decode(row?.1)).collect()
}

pub(crate) fn auth_row(state: &Draft<'_>) -> Result<AuthRow, Error> {
    let first = AuthRow { revision: FIRST_REVISION, ..AuthRow::default() };
    state.meta_get(meta::AUTH)?.map_or(Ok(first), decode)
}

/// Removes the key for simple tokens, which makes them invalid. The next login creates a new one.
pub(crate) fn forget_token_key(draft: &mut Draft<'_>) -> Result<(), Error> {
    let row = auth_row(draft)?;
    if !row.token_key.is_empty() {
        let row = AuthRow { token_key: bytes::Bytes::new(), ..row };
        draft.set(meta::AUTH.into(), Some(prost::Message::encode_to_vec(&row).into()));
    }
    Ok(())
}

/// Replaces the key for simple tokens by one that depends on the old key and on `nonce`. A missing key would need a quorum at the next
/// login, which an administrator may not have after a recovery.
pub(crate) fn change_token_key(draft: &mut Draft<'_>, nonce: u64) -> Result<(), Error> {
    let mut row = auth_row(draft)?;
    if !row.token_key.is_empty() {
        // This is a permutation, so the key remains as secret as it was.
        let summands = nonce.to_be_bytes().into_iter().cycle();
        row.token_key =
            row.token_key.iter().zip(summands).map(|(old, more)| old.wrapping_add(more)).collect();
        row.administrators_version += 1;
        draft.set(meta::AUTH.into(), Some(prost::Message::encode_to_vec(&row).into()));
    }
    Ok(())
}

fn user(state: &Draft<'_>, name: &str) -> Result<Option<UserRow>, Error> {
    state.meta_get(&meta::user(name.as_bytes()))?.map(decode).transpose()
}

fn role(state: &Draft<'_>, name: &str) -> Result<Option<authpb::Role>, Error> {
    state.meta_get(&meta::role(name.as_bytes()))?.map(decode).transpose()
}

impl UserRow {
    fn has_password(&self) -> bool {
        self.options.is_none_or(|options| !options.no_password)
    }

    fn has_role(&self, name: &str) -> bool {
        self.roles.iter().any(|role| role == name)
    }
}
