//! `snapshot restore`: creates the data directory of a member from a snapshot.
//!
//! A snapshot is an etcd database, which stores versions by revision. Quorate stores them by key. So this module reads
//! the file once in order and writes the changes of each revision. It also passes the versions to an external sort,
//! which returns them by key, newest first.
//!
//! Memory is limited to the buffer of the sort, the versions of one revision, and the ids of the leases. The disk needs
//! three times the size of the file: for the file, the temporary data of the sort, and the restored state.
//!
//! As with etcdutl, the restored state contains all keys with their history, leases (each with its full time to live),
//! users, roles and alarms. It does not contain the members and other data of the old cluster. The command line defines the new
//! cluster.
//!
//! Quorate represents two cases differently than etcd:
//!
//! - If a transaction puts and deletes the same key, etcd stores two versions with the same revision. Quorate stores
//!   only the deletion, or nothing if the key did not exist before.
//! - After a restore with `--bump-revision`, etcd's database contains an empty version without a key at the new
//!   revision. Quorate counts this revision, but stores no change.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bolt::etcd::{Auth, Digest, Named, Snapshot, VerifyError, Version};
use bolt::sort::Sorter;
use bytes::Bytes;
use mvcc::{LeaseId, Record, Revision, version_place};
use node::{Restore, RestoredRevisions};
use prost::Message as _;

use crate::exit::{Exit, Result};
use crate::print::{print_text, text};
use crate::start::config::Defaults;
use crate::start::{Flags, StartConfig, node_config};

/// The size of the buffer in which versions are sorted.
const SORT_BYTES: usize = 64 << 20;
/// How often the command prints its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The snapshot, and the settings of the new member.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct RestoreArgs {
    /// The snapshot file, written by `quorate snapshot save` or by etcd 3.4 to 3.7
    file: PathBuf,
    /// The data directory to create; it must not exist, or must be empty
    #[arg(long, value_name = "DIR", default_value = "quorate.data")]
    data_dir: String,
    /// Directory for the log [default: in the data directory]
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<String>,
    /// Name of the member, as used in --initial-cluster
    #[arg(long, value_name = "NAME", default_value = "default")]
    name: String,
    /// All members of the new cluster with their peer URLs, such as a=http://host:2380,b=... [default: only this
    /// member]
    #[arg(long, value_name = "NAME=URL,...")]
    initial_cluster: Option<String>,
    /// Text that distinguishes this cluster from others with the same addresses
    #[arg(long, value_name = "TEXT", default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// URLs at which the other members will reach this member
    #[arg(long, value_name = "URL,...", default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,
    /// Accept a file without a checksum, or with a wrong one. Files that were copied from a data directory
    /// (member/snap/db) have no checksum. The command then checks the pages of the database
    #[arg(long)]
    skip_hash_check: bool,
    /// Increase the revision by this number, so that the new cluster does not reuse revisions that clients have seen
    /// after the snapshot; requires --mark-compacted
    #[arg(long, value_name = "N", default_value_t = 0)]
    bump_revision: u64,
    /// Compact the whole history, so that clients discard their caches and restart their watches; requires
    /// --bump-revision
    #[arg(long)]
    mark_compacted: bool,
    /// Highest cost of a password's hash to accept. Start the member with the same value
    #[arg(long, value_name = "N", default_value_t = etcd::Limits::default().bcrypt_cost_max)]
    bcrypt_cost_max: u32,
}

impl RestoreArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If the snapshot or the arguments are invalid, or a file operation fails. The command then deletes what it has
    /// written.
    pub(crate) fn run(self) -> Result<()> {
        match (self.bump_revision > 0, self.mark_compacted) {
            (true, false) => {
                return Err(Exit::bad_args("--mark-compacted required if --bump-revision is set"));
            }
            (false, true) => {
                return Err(Exit::bad_args("--mark-compacted needs a --bump-revision above 0"));
            }
            _ => {}
        }
        let config = StartConfig::new(&self.flags(), Defaults::Quorate)?;
        let backup = Backup::open(&self.file, self.skip_hash_check)?;
        for user in backup.accounts()?.users {
            let name = String::from_utf8_lossy(&user.name);
            etcd::check_password_cost(&user.password, self.bcrypt_cost_max)
                .map_err(|error| Exit::failed(format!("user {name}: {error}")))?;
        }
        let revisions = backup.revisions(self.bump_revision)?;
        let mut report = Report::default();
        let identity = node::restore(&node_config(&config), revisions, |restore| {
            backup.fill(restore, &mut report)
        })?;
        print_text(&format!(
            "Restored {} versions of keys up to revision {}, and {} leases, to {}\n\
             Member {:x} of cluster {:x}: start it with `quorate start` and the same values of --data-dir,\n\
             --name, --initial-cluster, --initial-cluster-token and --initial-advertise-peer-urls\n",
            report.versions,
            revisions.revision.0,
            report.leases,
            config.data_dir.display(),
            identity.member_id,
            identity.cluster_id,
        ))
    }

    /// Converts the settings to flags of `quorate start`, so that they have the same meaning.
    fn flags(&self) -> Flags {
        Flags {
            name: Some(self.name.clone()),
            data_dir: Some(self.data_dir.clone()),
            wal_dir: self.wal_dir.clone(),
            initial_cluster: self.initial_cluster.clone(),
            initial_cluster_token: Some(self.initial_cluster_token.clone()),
            initial_advertise_peer_urls: Some(self.initial_advertise_peer_urls.clone()),
            ..Flags::default()
        }
    }
}

/// Converts a snapshot to a state in the empty directory `dir`, for a keyspace.
///
/// # Errors
/// If the snapshot is invalid, or a file operation fails.
pub(super) fn temporarily(
    file: &Path,
    skip_hash_check: bool,
    bump_revision: u64,
    dir: &Path,
) -> Result<mvcc::View> {
    let backup = Backup::open(file, skip_hash_check)?;
    let fill = |restore: &mut Restore| backup.fill(restore, &mut Report::default());
    node::restore_temporarily(dir, backup.revisions(bump_revision)?, fill)
}

/// The number of restored objects.
#[derive(Debug, Default)]
struct Report {
    versions: u64,
    leases: u64,
}

/// A verified snapshot.
struct Backup {
    path: PathBuf,
    snapshot: Snapshot<File>,
    bytes: u64,
}

impl Backup {
    fn open(path: &Path, skip_hash_check: bool) -> Result<Self> {
        let failed = |e: &dyn std::fmt::Display| Exit::failed(format!("{}: {e}", path.display()));
        let file = File::open(path).map_err(|e| failed(&e))?;
        let bytes = file.metadata().map_err(|e| failed(&e))?.len();
        if !skip_hash_check {
            match bolt::etcd::verify(&file) {
                Ok(Digest::Verified) => {}
                Ok(Digest::Absent) => {
                    return Err(failed(
                        &"it does not end with the checksum that `snapshot save` writes. If the file \
                          was copied from a data directory, add --skip-hash-check",
                    ));
                }
                Err(error @ (VerifyError::Length { .. } | VerifyError::Mismatch)) => {
                    return Err(failed(&format!(
                        "{error}. Use another snapshot, or add --skip-hash-check to restore the readable part"
                    )));
                }
                Err(error) => return Err(failed(&error)),
            }
        }
        let snapshot =
            Snapshot::open(file, bolt::Limits::default()).map_err(|error| failed(&error))?;
        if skip_hash_check {
            snapshot.reader().check().map_err(|error| failed(&error))?;
        }
        Ok(Self { path: path.to_owned(), snapshot, bytes })
    }

    fn failed(&self, error: &dyn std::fmt::Display) -> Exit {
        Exit::failed(format!("{}: {error}", self.path.display()))
    }

    /// The revisions of the restored state. If the snapshot contains an unfinished compaction, it is completed.
    fn revisions(&self, bump: u64) -> Result<RestoredRevisions> {
        let meta = self.snapshot.meta().map_err(|e| self.failed(&e))?;
        let compacted = meta.finished_compact.max(meta.scheduled_compact).unwrap_or(0);
        let last = self.snapshot.revision().map_err(|e| self.failed(&e))?.max(compacted);
        let bumped = i64::try_from(bump).ok().and_then(|bump| last.checked_add(bump));
        let revision = bumped.ok_or_else(|| Exit::bad_args("--bump-revision is too large"))?;
        let compacted = if bump > 0 { revision } else { compacted };
        Ok(RestoredRevisions { revision: Revision(revision), compacted: Revision(compacted) })
    }

    fn accounts(&self) -> Result<etcd::Accounts> {
        fn decode<M: prost::Message + Default>(
            all: Vec<Named>,
        ) -> std::result::Result<Vec<M>, String> {
            let decode = |Named { name, encoded }| {
                M::decode(encoded)
                    .map_err(|error| format!("invalid user or role {name:?}: {error}"))
            };
            all.into_iter().map(decode).collect()
        }
        let Auth { enabled, revision, users, roles } =
            self.snapshot.auth().map_err(|e| self.failed(&e))?;
        let users = decode(users).map_err(|e| self.failed(&e))?;
        let roles = decode(roles).map_err(|e| self.failed(&e))?;
        Ok(etcd::Accounts { enabled, revision, users, roles })
    }

    fn fill(&self, restore: &mut Restore, report: &mut Report) -> Result<()> {
        for lease in self.snapshot.leases().map_err(|e| self.failed(&e))? {
            let lease = lease.map_err(|e| self.failed(&e))?;
            restore.lease(LeaseId(lease.id), lease.ttl_s)?;
            report.leases += 1;
        }
        for alarm in self.snapshot.alarms().map_err(|e| self.failed(&e))? {
            restore.alarm(alarm.alarm, alarm.member_id)?;
        }
        let accounts = self.accounts()?;
        restore.accounts(&accounts)?;
        if !accounts.users.is_empty() {
            let state = if accounts.enabled { "enabled" } else { "disabled" };
            let (users, roles) = (accounts.users.len(), accounts.roles.len());
            eprintln!(
                "The snapshot has {users} users and {roles} roles. Authentication is {state}"
            );
        }
        let scratch = restore.scratch_dir().to_owned();
        let mut sorter = Sorter::new(SORT_BYTES, || tempfile::tempfile_in(&scratch));
        let mut progress = Progress::new("read", self.bytes);
        let mut sorted_bytes = 0;
        let mut revision = PerRevision::default();
        for version in self.snapshot.versions().map_err(|e| self.failed(&e))? {
            let version = version.map_err(|e| self.failed(&e))?;
            progress.add(version.encoded.len() as u64);
            if version.revision.main != revision.main {
                sorted_bytes += revision.take(restore, &mut sorter)?;
                revision.main = version.revision.main;
            }
            revision.operation(&version).map_err(|e| self.failed(&e))?;
        }
        sorted_bytes += revision.take(restore, &mut sorter)?;
        let mut progress = Progress::new("written", sorted_bytes);
        for pair in sorter.finish().map_err(sort_error)? {
            let (place, encoded) = pair.map_err(sort_error)?;
            progress.add((place.len() + encoded.len()) as u64);
            // A record is never empty, so an empty value marks a deletion.
            let encoded = Some(encoded).filter(|encoded| !encoded.is_empty()).map(Bytes::from);
            report.versions += 1;
            restore.version(place.into(), encoded)?;
        }
        Ok(())
    }
}

fn sort_error(error: std::io::Error) -> Exit {
    Exit::io(format!("cannot sort the history in the data directory: {error}"))
}

/// A put or a deletion.
#[derive(Debug, Clone, PartialEq)]
struct Operation {
    key: Bytes,
    /// `None` for a deletion.
    record: Option<Record>,
    /// Whether this is the last operation on its key in this revision.
    is_last: bool,
}

/// The operations of one revision, in order.
#[derive(Debug, Default)]
struct PerRevision {
    main: i64,
    operations: Vec<Operation>,
}

impl PerRevision {
    fn operation(&mut self, version: &Version) -> std::result::Result<(), String> {
        let bad = |error: &dyn std::fmt::Display| {
            format!("revision {}: invalid version: {error}", version.revision.main)
        };
        let (key, record) = if version.revision.tombstone {
            let gone = proto::mvccpb::KeyValue::decode(version.encoded.clone());
            (gone.map_err(|error| bad(&error))?.key, None)
        } else if version.encoded.is_empty() {
            return Ok(());
        } else {
            let record = Record::decode(version.encoded.clone()).map_err(|error| bad(&error))?;
            (record.key(), Some(record))
        };
        self.operations.push(Operation { key, record, is_last: true });
        Ok(())
    }

    /// Writes the changes of this revision, and passes its versions to the sort. Returns the number of bytes passed.
    /// Does nothing before the first revision.
    fn take<M: FnMut() -> std::io::Result<File>>(
        &mut self,
        restore: &mut Restore,
        sorter: &mut Sorter<File, M>,
    ) -> Result<u64> {
        if self.main == 0 {
            return Ok(0);
        }
        let operations = without_replaced_operations(std::mem::take(&mut self.operations));
        let revision = Revision(self.main);
        let mut bytes = 0;
        for operation in operations.iter().filter(|operation| operation.is_last) {
            let place = version_place(&operation.key, revision);
            let encoded = operation.record.as_ref().map_or(&[][..], |record| &record.encoded);
            sorter.push(&place, encoded).map_err(sort_error)?;
            bytes += (place.len() + encoded.len()) as u64;
        }
        let changes = operations.into_iter().map(|o| (o.key, o.record.is_none())).collect();
        restore.commit(revision, changes)?;
        Ok(bytes)
    }
}

/// Removes puts that a later operation of the same revision replaces, and deletions of keys that this revision has
/// created. Marks the last operation on each key.
fn without_replaced_operations(mut operations: Vec<Operation>) -> Vec<Operation> {
    if operations.len() <= 1 {
        return operations;
    }
    let mut last = BTreeMap::new();
    for (at, operation) in operations.iter().enumerate() {
        last.insert(operation.key.clone(), at);
    }
    let (mut deleted, mut created_and_deleted) = (BTreeSet::new(), BTreeSet::new());
    let mut at = 0;
    operations.retain_mut(|operation| {
        operation.is_last = last.get(&operation.key) == Some(&at);
        at += 1;
        match &operation.record {
            Some(record) if !operation.is_last => {
                if record.version == 1 && !deleted.contains(&operation.key) {
                    created_and_deleted.insert(operation.key.clone());
                }
                false
            }
            Some(_) => true,
            None if created_and_deleted.remove(&operation.key) => false,
            None => {
                deleted.insert(operation.key.clone());
                true
            }
        }
    });
    operations
}

/// Prints the progress to stderr.
struct Progress {
    what: &'static str,
    done: u64,
    total: u64,
    next: Instant,
}

impl Progress {
    fn new(what: &'static str, total: u64) -> Self {
        Self { what, done: 0, total: total.max(1), next: Instant::now() + PROGRESS_INTERVAL }
    }

    fn add(&mut self, bytes: u64) {
        self.done += bytes;
        if self.next.elapsed().is_zero() {
            return;
        }
        self.next = Instant::now() + PROGRESS_INTERVAL;
        let percent = (u128::from(self.done) * 100 / u128::from(self.total)).min(100);
        eprintln!("{}: {percent} % of {}", self.what, text::size(self.total));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str, version: i64) -> Operation {
        let record = Record::new(key.as_bytes(), Revision(3), Revision(7), version, b"v", None);
        Operation { key: key.into(), record: Some(record), is_last: true }
    }

    fn delete(key: &'static str) -> Operation {
        Operation { key: key.into(), record: None, is_last: true }
    }

    fn not_last(operation: Operation) -> Operation {
        Operation { is_last: false, ..operation }
    }

    #[test]
    fn only_the_last_operation_on_a_key_is_stored() {
        let plain = vec![put("a", 1), put("b", 2), delete("c")];
        assert_eq!(without_replaced_operations(plain.clone()), plain);
        assert_eq!(without_replaced_operations(vec![]), []);
        // Put, then deleted: only the deletion remains, or nothing if the key did not exist before.
        assert_eq!(without_replaced_operations(vec![put("a", 2), delete("a")]), [delete("a")]);
        assert_eq!(
            without_replaced_operations(vec![put("a", 1), delete("a"), put("b", 1)]),
            [put("b", 1)]
        );
        // Deleted, then put or deleted again: all operations are reported, but only the last is stored.
        let again = vec![delete("a"), put("a", 1)];
        assert_eq!(without_replaced_operations(again), [not_last(delete("a")), put("a", 1)]);
        let twice = vec![delete("a"), delete("b"), delete("a")];
        assert_eq!(
            without_replaced_operations(twice),
            [not_last(delete("a")), delete("b"), delete("a")]
        );
        let thrice = vec![delete("a"), put("a", 1), delete("a")];
        assert_eq!(without_replaced_operations(thrice), [not_last(delete("a")), delete("a")]);
    }
}
