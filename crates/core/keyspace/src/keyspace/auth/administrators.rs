//! The users with the role `root`, as another keyspace needs them to accept their passwords and tokens.

use bytes::Bytes;
use mvcc::View;
use prost::Message;

use super::{ROOT, all, auth_row};
use crate::error::Error;
use crate::kv::draft::Draft;
use crate::meta::{self, AuthRow, UserRow};

/// A copy of the users with the role `root`, of the key for their tokens, and of whether authentication is enabled.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Administrators {
    #[prost(message, required, tag = "1")]
    row: AuthRow,
    #[prost(message, repeated, tag = "2")]
    users: Vec<UserRow>,
}

impl Administrators {
    /// Reads all users of a view.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn of(view: &View) -> Result<Self, Error> {
        let state = Draft::new(view, None);
        let mut users: Vec<UserRow> = all(&state, meta::USERS)?;
        users.retain(|user| user.has_role(ROOT));
        users.iter_mut().for_each(|user| user.roles = vec![ROOT.to_owned()]);
        Ok(Self { row: AuthRow { bytes: None, ..auth_row(&state)? }, users })
    }

    /// The number of changes that this copy contains.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.row.administrators_version
    }

    /// The version of a copy of `view`. This reads only one row.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn version_of(view: &View) -> Result<u64, Error> {
        Ok(auth_row(&Draft::new(view, None))?.administrators_version)
    }
}

pub(crate) fn replace_users(draft: &mut Draft<'_>, new: &Administrators) -> Result<(), Error> {
    for key in draft.meta_scan(meta::USERS)?.into_keys() {
        draft.set(key, None);
    }
    for user in &new.users {
        draft.set(meta::user(&user.name), Some(user.encode_to_vec().into()));
    }
    // Caches of permissions compare this row. After a recovery, other users can come with the numbers of earlier ones.
    let administrators_version = auth_row(draft)?.administrators_version + 1;
    let row = AuthRow { administrators_version, is_copy: true, ..new.row.clone() };
    draft.set(Bytes::from_static(meta::AUTH), Some(row.encode_to_vec().into()));
    Ok(())
}
