//! Reads a snapshot, which is an etcd database, and converts it to a state. The file is untrusted input.

mod history;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::File;

use bolt::etcd::{Auth, Named, Snapshot, SnapshotError};
use bytes::Bytes;
use keyspace::replay::Accounts;
use mvcc::{LeaseId, Revision};
use node::{Restore, RestoreError, RestoredRevisions};
use prost::Message;
use proto::authpb;

/// The memory for the lists of one user or role. It suffices for the highest `--max-user-bytes`.
const ACCOUNT_BYTES_MAX: usize = 20 << 20;

/// The bytes that each role of a user, and each permission of a role, counts in addition to its encoding. Even an empty one needs memory.
const ACCOUNT_ITEM_BYTES: usize = 16;

/// Why a snapshot cannot be converted.
#[derive(Debug, thiserror::Error)]
pub enum ConvertError {
    /// The file is corrupt, or cannot be read.
    #[error("{0}")]
    Invalid(String),
    /// A temporary file cannot be used.
    #[error("cannot sort the history in temporary files: {0}")]
    Sort(#[from] std::io::Error),
    /// The state is inconsistent, or cannot be written.
    #[error(transparent)]
    Restore(#[from] RestoreError),
}

type Result<T> = std::result::Result<T, ConvertError>;

/// Receives the name of a step, the bytes that it has processed, and all its bytes.
pub type ConvertProgress<'a> = &'a mut dyn FnMut(&'static str, u64, u64);

/// An open snapshot whose pages are consistent. The caller has verified its checksum.
pub struct SnapshotFile {
    name: String,
    snapshot: Snapshot<File>,
    bytes: u64,
}

impl SnapshotFile {
    /// Checks the pages of a file. Errors begin with `name`.
    ///
    /// # Errors
    /// If the file is no database of etcd.
    pub fn open(file: File, name: &str) -> Result<Self> {
        let invalid = |error: &dyn Display| ConvertError::Invalid(format!("{name}: {error}"));
        let bytes = file.metadata().map_err(|error| invalid(&error))?.len();
        let snapshot =
            Snapshot::open(file, bolt::Limits::default()).map_err(|error| invalid(&error))?;
        // The checksum does not protect against a forged file. Check that no page is used twice, or a small file could cause any amount of
        // work.
        snapshot.reader().check().map_err(|error| invalid(&error))?;
        Ok(Self { name: name.to_owned(), snapshot, bytes })
    }

    fn checked<T>(&self, result: std::result::Result<T, impl Display>) -> Result<T> {
        result.map_err(|error| ConvertError::Invalid(format!("{}: {error}", self.name)))
    }

    /// The revisions of its state. A compaction that has only begun counts as complete.
    ///
    /// # Errors
    /// If the file is corrupt. This also applies to the following functions.
    pub fn revisions(&self) -> Result<RestoredRevisions> {
        let meta = self.checked(self.snapshot.meta())?;
        let compacted = meta.finished_compact.max(meta.scheduled_compact).unwrap_or(0);
        let revision = self.checked(self.snapshot.revision())?.max(compacted);
        Ok(RestoredRevisions { revision: Revision(revision), compacted: Revision(compacted) })
    }

    /// Writes the keys, with their events from `compacted` on. Returns the number of versions.
    ///
    /// # Errors
    /// Also if the state cannot be written.
    pub fn write_history(
        &self,
        restore: &mut Restore,
        compacted: Revision,
        progress: ConvertProgress<'_>,
    ) -> Result<u64> {
        let versions = self.checked(self.snapshot.versions())?.map(|version| self.checked(version));
        history::convert(versions, self.bytes, compacted, restore, progress)
    }

    /// Writes the leases, and returns their number.
    ///
    /// # Errors
    /// See [`Self::write_history`].
    pub fn write_leases(&self, restore: &mut Restore) -> Result<u64> {
        let mut count = 0;
        for lease in self.checked(self.snapshot.leases())? {
            let lease = self.checked(lease)?;
            restore.lease(LeaseId(lease.id), lease.ttl_s)?;
            count += 1;
        }
        Ok(count)
    }

    /// Writes the alarms.
    ///
    /// # Errors
    /// See [`Self::write_history`].
    pub fn write_alarms(&self, restore: &mut Restore) -> Result<()> {
        // The file can contain one alarm in several encodings.
        let alarms = self.checked(self.snapshot.alarms())?.into_iter();
        let rows: BTreeSet<_> =
            alarms.map(|one| keyspace::restore::alarm_row(one.alarm, one.member_id)).collect();
        Ok(rows.into_iter().try_for_each(|row| restore.row(row))?)
    }

    /// Writes the users and roles. If there are users, returns a sentence about them.
    ///
    /// # Errors
    /// See [`Self::write_history`].
    pub fn write_accounts(&self, restore: &mut Restore) -> Result<Option<String>> {
        let Auth { enabled, revision } = self.checked(self.snapshot.auth())?;
        restore.row(keyspace::restore::auth_row(enabled, revision))?;
        let mut users = 0;
        for user in self.users()? {
            restore.row(keyspace::restore::user_row(&user?))?;
            users += 1;
        }
        let mut roles = 0;
        for role in self.roles()? {
            restore.row(keyspace::restore::role_row(&role?))?;
            roles += 1;
        }
        let state = if enabled { "enabled" } else { "disabled" };
        Ok((users > 0).then(|| {
            format!("The snapshot has {users} users and {roles} roles. Authentication is {state}")
        }))
    }

    /// Reads all users and roles, unless they are larger than `bytes_max`.
    pub fn accounts(&self, bytes_max: u64) -> Result<Accounts> {
        let mut bytes = 0;
        let mut count = |more: usize| {
            bytes += more as u64;
            self.checked(if bytes <= bytes_max {
                Ok(())
            } else {
                Err(keyspace::Error::TooManyAccounts)
            })
        };
        for entry in
            self.checked(self.snapshot.users())?.chain(self.checked(self.snapshot.roles())?)
        {
            count(self.checked(entry)?.encoded.len())?;
        }
        let Auth { enabled, revision } = self.checked(self.snapshot.auth())?;
        let mut users = Vec::new();
        for user in self.users()? {
            let user = user?;
            count(ACCOUNT_ITEM_BYTES * user.roles.len())?;
            users.push(user);
        }
        let mut roles = Vec::new();
        for role in self.roles()? {
            let role = role?;
            count(ACCOUNT_ITEM_BYTES * role.key_permission.len())?;
            roles.push(role);
        }
        Ok(Accounts { is_enabled: enabled, revision, users, roles })
    }

    /// The users, one at a time.
    ///
    /// # Errors
    /// See [`Self::revisions`].
    pub fn users(&self) -> Result<impl Iterator<Item = Result<authpb::User>>> {
        Ok(self
            .checked(self.snapshot.users())?
            .map(|entry| self.account(entry, |user: &authpb::User| &user.name)))
    }

    fn roles(&self) -> Result<impl Iterator<Item = Result<authpb::Role>>> {
        Ok(self
            .checked(self.snapshot.roles())?
            .map(|entry| self.account(entry, |role: &authpb::Role| &role.name)))
    }

    /// Decodes a user or a role.
    fn account<M: Message + Default>(
        &self,
        entry: std::result::Result<Named, SnapshotError>,
        name_of: fn(&M) -> &Bytes,
    ) -> Result<M> {
        let Named { name, encoded } = self.checked(entry)?;
        let account = bounded::decode(encoded, ACCOUNT_BYTES_MAX)
            .ok()
            .filter(|account| *name_of(account) == name);
        self.checked(account.ok_or_else(|| {
            format!(
                "the user or role {} is malformed, or has too many roles and permissions",
                mvcc::shown_key(&name)
            )
        }))
    }
}
