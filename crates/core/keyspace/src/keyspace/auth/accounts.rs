//! All users and roles of a keyspace as one value, which a copy takes over from its source.

use bytes::Bytes;
use mvcc::View;
use prost::Message;
use proto::authpb;

use super::{FIRST_REVISION, all, auth_row, check_password_cost, decode};
use crate::IMPORTED_REVISION_MAX;
use crate::error::Error;
use crate::kv::draft::Draft;
use crate::limits::Limits;
use crate::meta::{self, AuthRow, UserRow};

/// The users and roles of a keyspace, as a snapshot of etcd contains them.
#[derive(Clone, PartialEq, Message)]
pub struct Accounts {
    /// Whether authentication is enabled.
    #[prost(bool, tag = "1")]
    pub is_enabled: bool,
    /// The auth revision.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// The users with the hashes of their passwords, in the order of their names.
    #[prost(message, repeated, tag = "3")]
    pub users: Vec<authpb::User>,
    /// The roles, in the order of their names.
    #[prost(message, repeated, tag = "4")]
    pub roles: Vec<authpb::Role>,
}

impl Accounts {
    /// Reads the accounts of a view.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn of(view: &View) -> Result<Self, Error> {
        let state = Draft::new(view, None);
        let row = auth_row(&state)?;
        Ok(Self {
            is_enabled: row.enabled,
            revision: row.revision,
            users: all(&state, meta::USERS)?,
            roles: all(&state, meta::ROLES)?,
        })
    }

    /// Checks what the state machine and the check of a snapshot rely on.
    fn check(&self, limits: &Limits) -> Result<(), Error> {
        if self.encoded_len() as u64 > limits.accounts_bytes_max {
            return Err(Error::TooManyAccounts);
        }
        if self.revision > IMPORTED_REVISION_MAX.cast_unsigned() {
            return Err(Error::InvalidAuthMgmt);
        }
        let of_users = self.users.iter().map(|user| &user.name);
        for name in of_users.chain(self.roles.iter().map(|role| &role.name)) {
            if name.len() > limits.name_bytes_max {
                return Err(Error::NameTooLong);
            }
            if name.is_empty() || str::from_utf8(name).is_err() {
                return Err(Error::InvalidAuthMgmt);
            }
        }
        for user in &self.users {
            check_password_cost(&user.password, limits.bcrypt_cost_max)?;
            if !user.roles.is_sorted_by(|one, next| one < next) {
                return Err(Error::InvalidAuthMgmt);
            }
        }
        Ok(())
    }

    /// Replaces the accounts of a keyspace. The tokens of a user remain valid unless its password has changed.
    pub(crate) fn write(&self, draft: &mut Draft<'_>, limits: &Limits) -> Result<(), Error> {
        self.check(limits)?;
        let revision = self.revision.max(FIRST_REVISION);
        let old_users = draft.meta_scan(meta::USERS)?;
        for key in draft.meta_scan(meta::ROLES)?.keys().chain(old_users.keys()) {
            draft.set(key.clone(), None);
        }
        for role in &self.roles {
            draft.set(meta::role(&role.name), Some(role.encode_to_vec().into()));
        }
        for authpb::User { name, password, roles, options } in self.users.iter().cloned() {
            let key = meta::user(&name);
            let old: Option<UserRow> = old_users.get(&key).cloned().map(decode).transpose()?;
            let unchanged = old.filter(|old| old.password == password);
            let tokens_from = unchanged.map_or(revision, |old| old.tokens_from.min(revision));
            let row = UserRow { name, password, roles, options, tokens_from };
            draft.set(key, Some(row.encode_to_vec().into()));
        }
        let old = auth_row(draft)?;
        let row = AuthRow {
            enabled: self.is_enabled,
            revision,
            tokens_from: old.tokens_from.min(revision),
            bytes: None,
            administrators_version: old.administrators_version + 1,
            ..old
        };
        draft.set(Bytes::from_static(meta::AUTH), Some(row.encode_to_vec().into()));
        Ok(())
    }
}
