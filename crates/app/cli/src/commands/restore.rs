//! `snapshot restore`: creates the data directory of a member from a snapshot.
//!
//! A snapshot is an etcd database. [`SnapshotFile`] converts its versions, with a fixed amount of memory.
//! The disk needs three times the size of the file: for the file, temporary data, and the restored state.
//!
//! As with etcdutl, the restored state contains all keys, leases (each with its full time to live),
//! users, roles and alarms. It does not contain the members and other data of the old cluster. The command line defines the new
//! cluster. Its first start drops the history, unless `--bump-revision 0` keeps it.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bolt::etcd::{Digest, VerifyError};
use daemon::{Defaults, Flags, StartConfig, node_config};
use etcd_snapshot::SnapshotFile;
use keyspace::BUMPED_REVISION_MAX;
use mvcc::Revision;
use node::{FirstStart, Restore, RestoredRevisions};

use crate::exit::{Exit, Result};
use crate::print::json::{self, Object};
use crate::print::{Style, print_outcome, text};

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
    /// Add this number to the revision, which needs --mark-compacted. 0 keeps the revisions and the history, so clients that have seen later
    /// revisions can miss writes [default: the first start takes a revision from the clock, and drops the history]
    #[arg(long, value_name = "N")]
    bump_revision: Option<u64>,
    /// Compact the whole history, so that clients discard their caches and restart their watches; requires
    /// --bump-revision
    #[arg(long)]
    mark_compacted: bool,
    /// Highest cost of a password's hash to accept. Start the member with the same value
    #[arg(long, value_name = "N", default_value_t = keyspace::Limits::default().bcrypt_cost_max)]
    bcrypt_cost_max: u32,
}

impl RestoreArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If the snapshot or the arguments are invalid, or a file operation fails. The command then deletes what it has
    /// written.
    pub(crate) fn run(self, style: Style) -> Result<()> {
        match (self.bump_revision.is_some_and(|bump| bump > 0), self.mark_compacted) {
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
        for user in backup.0.users()? {
            let user = user?;
            let name = ::text::printable(&user.name);
            keyspace::check_password_cost(&user.password, self.bcrypt_cost_max)
                .map_err(|error| Exit::failed(format!("user {name}: {error}")))?;
        }
        needs_bump(&self.file, self.bump_revision)?;
        let revisions = backup.revisions(self.bump_revision.unwrap_or(0))?;
        let first_start =
            self.bump_revision.map_or(FirstStart::BeginsTimeline, |_| FirstStart::KeepsRevisions);
        let mut report = Report::default();
        let identity = node::restore(&node_config(&config), revisions, first_start, |restore| {
            fill_guards(&self.file, restore, revisions)?;
            backup.fill_accounts(restore)?;
            backup.fill(restore, revisions, &mut report)
        })?;
        if super::backup::had_commit_wait(&self.file) {
            eprintln!(
                "Warning: this keyspace had commit-wait. After the start, run `quorate keyspace update default --commit-wait`"
            );
        }
        eprintln!("{}", about_revisions(self.bump_revision, revisions.revision));
        let text = format!(
            "Restored {} versions of keys up to revision {}, and {} leases, to {}\n\
             Member {:x} of cluster {:x}: start it with `quorate start` and the same values of --data-dir,\n\
             --name, --initial-cluster, --initial-cluster-token and --initial-advertise-peer-urls\n",
            report.versions,
            revisions.revision.0,
            report.leases,
            ::text::printable(config.data_dir().as_os_str().as_encoded_bytes()),
            identity.member_id,
            identity.cluster_id,
        );
        let object = Object::default()
            .with("revision", revisions.revision.0)
            .with("begins_timeline", first_start == FirstStart::BeginsTimeline)
            .with("data_dir", config.data_dir().display().to_string())
            .with("member_id", json::id(identity.member_id))
            .with("cluster_id", json::id(identity.cluster_id));
        print_outcome(text, object, style)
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

/// What the choice of `--bump-revision` means for clients.
fn about_revisions(bump: Option<u64>, Revision(revision): Revision) -> String {
    match bump {
        None => "At its first start the cluster jumps to a revision from the clock, and drops the history. So watches start again, and no \
                 revision or fencing token repeats. To keep the revisions and the history, restore with --bump-revision 0"
            .to_owned(),
        Some(0) => format!(
            "Warning: the revisions after {revision} will be used again, as in etcd. If clients have seen them, their watches can miss \
             writes. Restart these clients, or restore without --bump-revision"
        ),
        Some(_) => "If this data was restored, recovered or promoted since the snapshot, clients have seen higher revisions. Restore \
                    without --bump-revision and --mark-compacted then"
            .to_owned(),
    }
}

/// Whether the restore of a snapshot needs a bump. Guards do, or the fencing tokens since the backup would be given out again.
///
/// # Errors
/// If the snapshot is part of a corrupt backup.
pub(super) fn needs_bump(file: &Path, given: Option<u64>) -> Result<bool> {
    if super::backup::guards_of(file)?.list().is_empty() {
        return Ok(false);
    }
    if given == Some(0) {
        eprintln!(
            "Warning: without a bump, the guards can accept the fencing token of a former holder"
        );
    }
    Ok(true)
}

/// Adds the guards that a backup has for one of its snapshots.
fn fill_guards(file: &Path, restore: &mut Restore, revisions: RestoredRevisions) -> Result<()> {
    let guards = super::backup::guards_of(file)?;
    if !guards.list().is_empty() {
        eprintln!(
            "The backup has {} guards for this snapshot. Their locks will be free",
            guards.list().len()
        );
    }
    for row in guards.restored_rows(revisions.revision) {
        restore.row(row)?;
    }
    Ok(())
}

/// Converts a snapshot to a state in the empty directory `dir`, for a keyspace.
///
/// # Errors
/// If the snapshot is invalid, or a file operation fails.
pub(super) fn temporarily(file: &Path, skip_hash_check: bool, dir: &Path) -> Result<mvcc::View> {
    let backup = Backup::open(file, skip_hash_check)?;
    let revisions = backup.revisions(0)?;
    node::restore_temporarily(dir, revisions, node::Restore::MEMORY_BYTES, |restore| {
        fill_guards(file, restore, revisions)?;
        backup.fill_accounts(restore)?;
        backup.fill(restore, revisions, &mut Report::default())
    })
}

/// Like [`temporarily`], but the state has only the newest version of each key, and no users.
///
/// # Errors
/// See [`temporarily`].
pub(super) fn without_history(file: &Path, dir: &Path) -> Result<mvcc::View> {
    let backup = Backup::open(file, false)?;
    let revisions = backup.revisions(1)?;
    node::restore_temporarily(dir, revisions, node::Restore::MEMORY_BYTES, |restore| {
        backup.fill(restore, revisions, &mut Report::default())
    })
}

/// Passes the chunks of a restored state to `send`, until that returns false. With boundaries, these are the states of the sequencer and of
/// the data ranges, with an empty chunk between two. The temporary directory has one of them at a time.
///
/// # Errors
/// If the boundaries are invalid, or a temporary file cannot be used.
pub(super) fn export(
    whole: &mvcc::View,
    split_at: &[bytes::Bytes],
    send: &dyn Fn(bytes::Bytes) -> bool,
) -> Result<()> {
    let send_all = |view: &mvcc::View| {
        let refused =
            view.export().map(|chunk| chunk.map(send)).find(|sent| !matches!(sent, Ok(true)));
        refused.unwrap_or(Ok(true)).map_err(Exit::io)
    };
    if split_at.is_empty() {
        return send_all(whole).map(drop);
    }
    catalog::check_boundaries(split_at).map_err(Exit::bad_args)?;
    let layout = keyspace::split::history::planned_layout(split_at).map_err(Exit::bad_args)?;
    for span in std::iter::once(None).chain(layout.ranges().iter().map(Some)) {
        let dir = tempfile::tempdir().map_err(Exit::io)?;
        let is_open = span.is_none() || send(bytes::Bytes::new());
        if !is_open || !send_all(&node::divide_temporarily(dir.path(), whole, &layout, span)?)? {
            break;
        }
    }
    Ok(())
}

/// Verifies the checksum of a snapshot, and returns its revision.
///
/// # Errors
/// If the snapshot is corrupt, or cannot be read.
pub(super) fn verified_revision(file: &Path) -> Result<i64> {
    Ok(Backup::open(file, false)?.revisions(0)?.revision.0)
}

/// The number of restored objects.
#[derive(Debug, Default)]
struct Report {
    versions: u64,
    leases: u64,
}

/// A verified snapshot.
struct Backup(SnapshotFile);

impl Backup {
    fn open(path: &Path, skip_hash_check: bool) -> Result<Self> {
        let failed = |e: &dyn std::fmt::Display| Exit::failed(format!("{}: {e}", path.display()));
        let file = File::open(path).map_err(|e| failed(&e))?;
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
        Ok(Self(SnapshotFile::open(file, &path.to_string_lossy())?))
    }

    /// The revisions of the restored state.
    fn revisions(&self, bump: u64) -> Result<RestoredRevisions> {
        let RestoredRevisions { revision: Revision(last), compacted: Revision(compacted) } =
            self.0.revisions()?;
        let bumped = i64::try_from(bump).ok().and_then(|bump| last.checked_add(bump));
        let revision = bumped.filter(|&bumped| bump == 0 || bumped <= BUMPED_REVISION_MAX);
        let revision = revision.ok_or_else(|| {
            Exit::bad_args(format!(
                "--bump-revision is too large: the new revision can be at most {BUMPED_REVISION_MAX}"
            ))
        })?;
        let compacted = if bump > 0 { revision } else { compacted };
        Ok(RestoredRevisions { revision: Revision(revision), compacted: Revision(compacted) })
    }

    fn fill(
        &self,
        restore: &mut Restore,
        revisions: RestoredRevisions,
        report: &mut Report,
    ) -> Result<()> {
        let mut reported = Instant::now();
        let mut progress = |step, done: u64, total: u64| {
            if reported.elapsed() >= PROGRESS_INTERVAL {
                reported = Instant::now();
                let percent = (u128::from(done) * 100 / u128::from(total.max(1))).min(100);
                eprintln!("{step}: {percent} % of {}", text::size(total));
            }
        };
        report.leases = self.0.write_leases(restore)?;
        self.0.write_alarms(restore)?;
        report.versions = self.0.write_history(restore, revisions.compacted, &mut progress)?;
        Ok(())
    }

    fn fill_accounts(&self, restore: &mut Restore) -> Result<()> {
        if let Some(summary) = self.0.write_accounts(restore)? {
            eprintln!("{summary}");
        }
        Ok(())
    }
}
