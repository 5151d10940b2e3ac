//! Evaluates the requests that read and change users and roles. The caller has checked the permission for them.
//!
//! The order of the checks is that of etcd. A request that changes nothing does not increase the auth revision, except
//! when it grants a permission again.

use base64::Engine as _;
use bytes::Bytes;
use prost::Message;
use proto::authpb::{Permission, Role, permission};
use proto::etcdserverpb as pb;

use super::{ROOT, all, auth_row, role, user};
use crate::error::Error;
use crate::kv::draft::Draft;
use crate::limits::Limits;
use crate::meta::{self, AuthRow, UserRow};
use crate::request::{Request, Response, header};

/// Evaluates a request of the service Auth.
pub(crate) fn evaluate(
    draft: &mut Draft<'_>,
    request: &Request,
    limits: &Limits,
) -> Result<Response, Error> {
    let before = auth_row(draft)?;
    let header = header(draft.base());
    let mut auth = Auth { draft, row: before.clone(), limits, growth_bytes: 0 };
    macro_rules! empty {
        ($kind:ident($message:ident), $change:expr) => {
            $change.map(|()| Response::$kind(pb::$message { header }))?
        };
    }
    let response = match request {
        Request::AuthEnable(_) => empty!(AuthEnable(AuthEnableResponse), auth.enable()),
        Request::AuthDisable(_) => {
            auth.disable();
            Response::AuthDisable(pb::AuthDisableResponse { header })
        }
        Request::SetTokenKey(key) => auth.set_token_key(key).map(|()| Response::Stored)?,
        Request::ReplaceTokenKey(key) => auth.replace_token_key(key).map(|()| Response::Stored)?,
        Request::UserAdd(add) => empty!(UserAdd(AuthUserAddResponse), auth.add_user(add)),
        Request::UserDelete(delete) => {
            empty!(UserDelete(AuthUserDeleteResponse), auth.delete_user(&delete.name))
        }
        Request::UserChangePassword(change) => {
            empty!(UserChangePassword(AuthUserChangePasswordResponse), auth.set_password(change))
        }
        Request::UserGrantRole(grant) => {
            empty!(UserGrantRole(AuthUserGrantRoleResponse), auth.grant_role(grant))
        }
        Request::UserRevokeRole(revoke) => {
            empty!(UserRevokeRole(AuthUserRevokeRoleResponse), auth.revoke_role(revoke))
        }
        Request::RoleAdd(add) => empty!(RoleAdd(AuthRoleAddResponse), auth.add_role(&add.name)),
        Request::RoleDelete(delete) => {
            empty!(RoleDelete(AuthRoleDeleteResponse), auth.delete_role(&delete.role))
        }
        Request::RoleGrantPermission(grant) => {
            empty!(RoleGrantPermission(AuthRoleGrantPermissionResponse), auth.grant(grant))
        }
        Request::RoleRevokePermission(revoke) => {
            empty!(RoleRevokePermission(AuthRoleRevokePermissionResponse), auth.revoke(revoke))
        }
        read => auth.read(read)?,
    };
    assert!(
        auth.row != before || auth.draft.is_clean(),
        "caches of permissions notice every change"
    );
    auth.store(&before).map(|()| response)
}

/// Enables authentication with a new user `root`. etcd's calls cannot give a password to a user that has none.
pub(crate) fn set_root(draft: &mut Draft<'_>, hash: &str, limits: &Limits) -> Result<(), Error> {
    let before = auth_row(draft)?;
    let mut auth = Auth { draft, row: before.clone(), limits, growth_bytes: 0 };
    auth.disable();
    if user(auth.draft, ROOT)?.is_some() {
        auth.delete_user(ROOT)?;
    }
    let (name, hashed_password) = (ROOT.to_owned(), hash.to_owned());
    auth.add_user(&pb::AuthUserAddRequest { name, hashed_password, ..Default::default() })?;
    auth.grant_role(&pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() })?;
    auth.enable()?;
    auth.store(&before)
}

/// The users and roles during one request.
struct Auth<'a, 'd> {
    draft: &'a mut Draft<'d>,
    row: AuthRow,
    limits: &'a Limits,
    /// By how much the request has changed the size of all users and roles.
    growth_bytes: i64,
}

impl Auth<'_, '_> {
    /// Writes the row if it has changed.
    fn store(mut self, before: &AuthRow) -> Result<(), Error> {
        self.count_growth()?;
        let Self { draft, mut row, .. } = self;
        let is_same = (row.enabled, &row.token_key) == (before.enabled, &before.token_key);
        row.administrators_version += u64::from(!is_same);
        if row != *before {
            draft.set(Bytes::from_static(meta::AUTH), Some(row.encode_to_vec().into()));
        }
        Ok(())
    }

    fn read(&self, request: &Request) -> Result<Response, Error> {
        let header = header(self.draft.base());
        Ok(match request {
            Request::AuthStatus(_) => Response::AuthStatus(pb::AuthStatusResponse {
                header,
                enabled: self.row.enabled,
                auth_revision: self.row.revision,
            }),
            Request::UserGet(get) => {
                let roles = self.user(&get.name)?.roles;
                Response::UserGet(pb::AuthUserGetResponse { header, roles })
            }
            Request::UserList(_) => {
                let users = self.names(meta::USERS)?;
                Response::UserList(pb::AuthUserListResponse { header, users })
            }
            Request::RoleGet(get) => {
                let stored = self.role(&get.role)?.key_permission;
                let perm = if get.role == ROOT { vec![everything()] } else { stored };
                Response::RoleGet(pb::AuthRoleGetResponse { header, perm })
            }
            Request::RoleList(_) => {
                let roles = self.names(meta::ROLES)?;
                Response::RoleList(pb::AuthRoleListResponse { header, roles })
            }
            _ => unreachable!("the request belongs to another part"),
        })
    }

    fn names(&self, prefix: &[u8]) -> Result<Vec<String>, Error> {
        let name = |(key, _): (Bytes, _)| String::from_utf8_lossy(&key[prefix.len()..]).into();
        self.draft.meta_rows(prefix)?.map(|row| row.map(name)).collect()
    }

    fn user(&self, name: &str) -> Result<UserRow, Error> {
        user(self.draft, name)?.ok_or(Error::UserNotFound)
    }

    fn role(&self, name: &str) -> Result<Role, Error> {
        role(self.draft, name)?.ok_or(Error::RoleNotFound)
    }

    /// Adds the growth to the size of all users and roles. Only a request that adds something can exceed their limit.
    fn count_growth(&mut self) -> Result<(), Error> {
        if self.growth_bytes == 0 {
            return Ok(());
        }
        let bytes = match self.row.bytes {
            Some(before) => before.saturating_add_signed(self.growth_bytes),
            None => {
                let users = all::<UserRow>(self.draft, meta::USERS)?;
                let roles = all::<Role>(self.draft, meta::ROLES)?;
                let sizes = users.iter().map(user_bytes).chain(roles.iter().map(role_bytes));
                sizes.sum::<i64>().cast_unsigned()
            }
        };
        if self.growth_bytes > 0 && bytes > self.limits.accounts_bytes_max {
            return Err(Error::TooManyAccounts);
        }
        self.row.bytes = Some(bytes);
        Ok(())
    }

    /// Reads a user that the request replaces or deletes.
    fn take_user(&mut self, name: &str) -> Result<UserRow, Error> {
        let user = self.user(name)?;
        self.growth_bytes -= user_bytes(&user);
        self.row.administrators_version += u64::from(user.has_role(ROOT));
        Ok(user)
    }

    /// Reads a role that the request replaces or deletes.
    fn take_role(&mut self, name: &str) -> Result<Role, Error> {
        self.role(name).inspect(|role| self.growth_bytes -= role_bytes(role))
    }

    fn put_user(&mut self, user: &UserRow) {
        self.growth_bytes += user_bytes(user);
        self.row.administrators_version += u64::from(user.has_role(ROOT));
        self.draft.set(meta::user(&user.name), Some(user.encode_to_vec().into()));
    }

    fn put_role(&mut self, role: &Role) {
        self.growth_bytes += role_bytes(role);
        self.draft.set(meta::role(&role.name), Some(role.encode_to_vec().into()));
    }

    /// Counts a change, and returns its auth revision.
    fn next_revision(&mut self) -> u64 {
        self.row.revision += 1;
        self.row.revision
    }

    fn check_name(&self, name: &str, if_empty: Error) -> Result<(), Error> {
        match name.len() {
            0 => Err(if_empty),
            bytes if bytes > self.limits.name_bytes_max => Err(Error::NameTooLong),
            _ => Ok(()),
        }
    }

    fn enable(&mut self) -> Result<(), Error> {
        let root = user(self.draft, ROOT)?.ok_or(Error::RootUserNotExist)?;
        if !root.has_role(ROOT) {
            return Err(Error::RootRoleNotExist);
        }
        self.row.enabled = true;
        Ok(())
    }

    fn disable(&mut self) {
        if self.row.enabled {
            let revision = self.next_revision();
            self.row = AuthRow {
                revision,
                tokens_from: revision,
                bytes: self.row.bytes,
                administrators_version: self.row.administrators_version,
                ..AuthRow::default()
            };
        }
    }

    /// The first key remains, because several members may propose one at the same time.
    fn set_token_key(&mut self, key: &Bytes) -> Result<(), Error> {
        if !self.row.enabled {
            return Err(Error::AuthNotEnabled);
        }
        if self.row.token_key.is_empty() {
            self.row.token_key = key.clone();
        }
        Ok(())
    }

    /// Nodes do not check the signature of a token that they remember. So the auth revision ends the tokens of the old key.
    fn replace_token_key(&mut self, key: &Bytes) -> Result<(), Error> {
        if !self.row.enabled {
            return Err(Error::AuthNotEnabled);
        }
        if self.row.token_key != key {
            self.row.token_key = key.clone();
            self.row.tokens_from = self.next_revision();
        }
        Ok(())
    }

    fn add_user(&mut self, request: &pb::AuthUserAddRequest) -> Result<(), Error> {
        self.check_name(&request.name, Error::UserEmpty)?;
        if user(self.draft, &request.name)?.is_some() {
            return Err(Error::UserAlreadyExist);
        }
        let options = Some(request.options.unwrap_or_default());
        let user = UserRow { name: request.name.clone().into(), options, ..UserRow::default() };
        self.put_with_password(user, &request.hashed_password)
    }

    fn set_password(&mut self, request: &pb::AuthUserChangePasswordRequest) -> Result<(), Error> {
        let user = self.take_user(&request.name)?;
        self.put_with_password(user, &request.hashed_password)
    }

    /// `hash` is encoded in base64. The user's earlier tokens become invalid.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn put_with_password(&mut self, mut user: UserRow, hash: &str) -> Result<(), Error> {
        if user.has_password() {
            let hash = base64::prelude::BASE64_STANDARD.decode(hash);
            user.password = hash.map_err(|_| Error::NoPasswordUser)?.into();
            super::check_password_cost(&user.password, self.limits.bcrypt_cost_max)?;
        }
        let revision = self.next_revision();
        // broken KeepsTokensOfOldPassword: let revision = 0;
        user.tokens_from = revision;
        self.put_user(&user);
        Ok(())
    }

    fn delete_user(&mut self, name: &str) -> Result<(), Error> {
        if self.row.enabled && name == ROOT {
            return Err(Error::InvalidAuthMgmt);
        }
        let user = self.take_user(name)?;
        self.draft.set(meta::user(&user.name), None);
        self.next_revision();
        Ok(())
    }

    /// The role `root` can be granted although it does not exist.
    fn grant_role(&mut self, request: &pb::AuthUserGrantRoleRequest) -> Result<(), Error> {
        let mut user = self.user(&request.user)?;
        if request.role != ROOT {
            self.role(&request.role)?;
        }
        if let Err(at) = user.roles.binary_search(&request.role) {
            self.growth_bytes -= user_bytes(&user);
            user.roles.insert(at, request.role.clone());
            self.put_user(&user);
            self.next_revision();
        }
        Ok(())
    }

    fn revoke_role(&mut self, request: &pb::AuthUserRevokeRoleRequest) -> Result<(), Error> {
        if self.row.enabled && request.name == ROOT && request.role == ROOT {
            return Err(Error::InvalidAuthMgmt);
        }
        let user = self.user(&request.name)?;
        if !user.has_role(&request.role) {
            return Err(Error::RoleNotGranted);
        }
        self.put_without_role(user, &request.role);
        self.next_revision();
        Ok(())
    }

    fn put_without_role(&mut self, mut user: UserRow, name: &str) {
        self.growth_bytes -= user_bytes(&user);
        self.row.administrators_version += u64::from(user.has_role(ROOT));
        user.roles.retain(|role| role != name);
        self.put_user(&user);
    }

    fn add_role(&mut self, name: &str) -> Result<(), Error> {
        self.check_name(name, Error::RoleEmpty)?;
        if role(self.draft, name)?.is_some() {
            return Err(Error::RoleAlreadyExist);
        }
        self.put_role(&Role { name: name.to_owned().into(), key_permission: Vec::new() });
        self.next_revision();
        Ok(())
    }

    fn delete_role(&mut self, name: &str) -> Result<(), Error> {
        if self.row.enabled && name == ROOT {
            return Err(Error::InvalidAuthMgmt);
        }
        let role = self.take_role(name)?;
        self.draft.set(meta::role(&role.name), None);
        for user in all::<UserRow>(self.draft, meta::USERS)? {
            if user.has_role(name) {
                self.put_without_role(user, name);
            }
        }
        self.next_revision();
        Ok(())
    }

    /// Like etcd, this only replaces the first permission with the same first key. So a role can have two permissions for
    /// the same keys.
    fn grant(&mut self, request: &pb::AuthRoleGrantPermissionRequest) -> Result<(), Error> {
        let new = request.perm.clone().ok_or(Error::PermissionNotGiven)?;
        let has_keys = matches!(new.range_end[..], [] | [0]) || new.key < new.range_end;
        if new.key.is_empty() || !has_keys {
            return Err(Error::InvalidAuthMgmt);
        }
        let mut role = self.take_role(&request.name)?;
        let all = &mut role.key_permission;
        let first = all.partition_point(|old| old.key < new.key);
        match all.get_mut(first) {
            Some(old) if old.key == new.key && old.range_end == new.range_end => *old = new,
            _ => all.insert(all.partition_point(|old| old.key <= new.key), new),
        }
        self.put_role(&role);
        self.next_revision();
        Ok(())
    }

    fn revoke(&mut self, request: &pb::AuthRoleRevokePermissionRequest) -> Result<(), Error> {
        let mut role = self.take_role(&request.role)?;
        let before = role.key_permission.len();
        role.key_permission
            .retain(|old| old.key != request.key || old.range_end != request.range_end);
        if role.key_permission.len() == before {
            return Err(Error::PermissionNotGranted);
        }
        self.put_role(&role);
        self.next_revision();
        Ok(())
    }
}

/// What a user counts for [`Limits::accounts_bytes_max`]. A new password of the same kind does not change it.
fn user_bytes(user: &UserRow) -> i64 {
    let roles = user.roles.iter().map(String::len);
    items_bytes(roles.chain([user.name.len() + user.password.len()]))
}

fn role_bytes(role: &Role) -> i64 {
    let permissions = role.key_permission.iter().map(|one| one.key.len() + one.range_end.len());
    items_bytes(permissions.chain([role.name.len()]))
}

fn items_bytes(sizes: impl Iterator<Item = usize>) -> i64 {
    sizes.map(|bytes| bytes as i64 + 32).sum()
}

/// The permission that clients see for the role `root`.
fn everything() -> Permission {
    let perm_type = permission::Type::Readwrite.into();
    Permission { perm_type, key: Bytes::new(), range_end: Bytes::from_static(&[0]) }
}
