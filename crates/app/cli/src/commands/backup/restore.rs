//! `backup restore`: its options, and the calls that restore a continuous backup.

use std::path::Path;

use bytes::Bytes;
use proto::quorate::v1::{self as pb, backup_event::Kind};

use super::directory::restore::DirectoryRestore;
use super::options::{MomentArgs, Source, SourceArgs};
use super::receive;
use crate::commands::confirm::Confirmation;
use crate::commands::keyspace::{CreateArgs, DesignArgs, parse_boundary, restore_file};
use crate::commands::lost_ranges::LostRanges;
use crate::commands::time::format_time;
use crate::commands::{Cluster, forks};
use crate::exit::{Exit, Result};
use crate::print::backup::{Report, archive_text, restored_text};
use crate::print::print;

/// Restore a keyspace, some of its keys, or a whole cluster
///
/// The command detects the format of --from. A keyspace returns with its keys, leases, users, settings, boundaries and rules. You can retry the command after any failure: it waits
/// for the jobs that it has begun, and keeps the keyspaces that it has restored.
#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "\
Examples:
  quorate backup restore shop --at 14:02 --as shop-old    beside the running keyspace
  quorate backup restore shop --from etcd.db              from a snapshot of any etcd
  quorate backup restore --all --from s3://bucket/prod    a lost cluster, on new nodes",
    after_long_help = "\
Examples:
  An earlier state, beside the running keyspace:
  quorate backup restore shop --at 14:02 --as shop-old

  Two keyspaces at one moment:
  quorate backup restore orders payments --at 10m --as orders-old,payments-old

  Some old keys, into the running keyspace:
  quorate backup restore shop --at 14:02 --prefix /orders/

  A deleted keyspace:
  quorate backup restore shop --reuse-name

  A snapshot of any etcd, as a new keyspace:
  quorate backup restore shop --from etcd.db --quota 8GiB

  The ranges of a split keyspace that have lost all replicas:
  quorate backup restore shop --lost-ranges

  A lost cluster, after you have started new nodes:
  quorate backup restore --all --from s3://bucket/prod --encryption-key /etc/quorate/backup.key

  A lost cluster, from a directory of `quorate backup save`, on new nodes without keys and users:
  quorate backup restore --all --from backup --accept-privileges

For a directory or a snapshot, the command needs about twice the size of the largest file in TMPDIR."
)]
pub(crate) struct RestoreArgs {
    /// The name that the keyspace has in the backup. For a snapshot, the name of the new keyspace
    #[arg(required_unless_present = "all")]
    pub(super) name: Option<String>,
    /// Further keyspaces, which are restored to the same --at. With commit-wait, their states fit together
    #[arg(value_name = "NAME")]
    others: Vec<String>,
    /// Restore all keyspaces. The command continues after an error, and succeeds only if the cluster has each of them in the end
    #[arg(long, requires = "from", conflicts_with_all = ["name", "new_name", "rev", "chain"])]
    all: bool,
    /// With --all: restore the last state of each keyspace, even if those with commit-wait then do not fit together
    #[arg(long, conflicts_with_all = ["name", "at"], hide_short_help = true)]
    newest: bool,
    /// With --all: keyspaces that the cluster need not have
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', conflicts_with = "name")]
    pub(super) except: Vec<String>,
    /// Give the restored keyspace this name, and no port. For several keyspaces, separate the names with commas
    #[arg(long = "as", value_name = "NEW")]
    pub(super) new_name: Option<String>,
    #[command(flatten)]
    moment: MomentArgs,
    #[command(flatten)]
    source: SourceArgs,
    /// Only write the old keys with this prefix into the running keyspace, as new revisions and not atomically. Locks, sessions and keys
    /// with an ended or another lease are skipped. Write any byte as \xNN
    #[arg(
        long, value_parser = parse_boundary,
        conflicts_with_all = ["all", "new_name", "bump_revision", "drop_constraints", "reuse_name", "anonymous", "replace"]
    )]
    prefix: Option<Bytes>,
    /// With --prefix: also delete the keys that did not exist then
    #[arg(long, hide_short_help = true)]
    delete_newer: bool,
    /// Raise the revision by this number and compact the history. Running watches then end, and their clients list again. With 0, revisions
    /// are used again, and such watches can miss writes [default: the clock gives a revision above those of all earlier restores]
    #[arg(long, value_name = "N")]
    pub(super) bump_revision: Option<u64>,
    /// Grant what the backup names: a quota above the default, a port, published DNS, --check-networks, and the source of a standby
    /// [default: true for an encrypted backup; otherwise the command shows the values, and fails]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(super) accept_privileges: Option<bool>,
    /// Leave out the constraints and leader preferences, for example after the loss of their region. The data may then be stored on any
    /// node, and in the backups of the cluster
    #[arg(long)]
    pub(super) drop_constraints: bool,
    /// Allow the name of a keyspace that was deleted in this cluster. Its certificates and ports give access to the restored one
    #[arg(long)]
    pub(super) reuse_name: bool,
    /// Allow a state without authentication, although the cluster has it. Anyone who can connect can use it. --all needs this only for default
    #[arg(long)]
    pub(super) anonymous: bool,
    /// Discard all keys and users that the keyspace default has now. Other keyspaces must be deleted instead
    #[arg(long)]
    replace: bool,
    /// For a directory: give the existing keyspace default the settings, rules and boundaries that it has in the backup. With rules or
    /// boundaries, it no longer gets a replica on each member
    #[arg(long, conflicts_with = "name", hide_short_help = true)]
    pub(super) configure_default: bool,
    /// Only replace the data ranges that have no replica left, and keep the other keys. Keys with a lease are left out
    #[arg(
        long,
        conflicts_with_all = ["all", "others", "new_name", "prefix", "bump_revision", "drop_constraints", "reuse_name", "anonymous", "replace"]
    )]
    lost_ranges: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    snapshot: SnapshotArgs,
}

/// A snapshot has only the keys, leases and users of a keyspace, so these options say the rest.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Options for a snapshot", mut_args = hide_if_for_snapshots)]
struct SnapshotArgs {
    /// Accept a file without a checksum, such as member/snap/db in a data directory of etcd
    #[arg(long)]
    skip_hash_check: bool,
    #[command(flatten)]
    design: DesignArgs,
}

fn hide_if_for_snapshots(arg: clap::Arg) -> clap::Arg {
    if arg.get_help_heading().is_some() { arg.hide_short_help(true) } else { arg }
}

impl RestoreArgs {
    pub(super) async fn run(&self, cluster: &Cluster, only: Option<&str>) -> Result<()> {
        if self.all && only.is_some() {
            return Err(Exit::bad_args(
                "--all concerns all keyspaces, so omit --keyspace, and unset QUORATE_KEYSPACE",
            ));
        }
        for name in self.name.iter().chain(&self.others) {
            crate::commands::check_selected(only, name)?;
        }
        if let Some(time_ms) = self.moment.at
            && (self.all || !self.others.is_empty())
        {
            // A relative time, such as a duration before now, would select another moment in a retry.
            eprintln!(
                "If you retry this command, use --at {}",
                text::shell::word(format_time(time_ms))
            );
        }
        if self.others.is_empty() {
            self.run_one(cluster).await?;
            if self.all {
                eprintln!(
                    "A backup lacks the settings of its cluster, such as the default for automatic compaction: see `quorate cluster show`."
                );
            }
            return Ok(());
        }
        let commands = self.for_each_name()?;
        self.check_names(&cluster.client, &commands).await?;
        for one in &commands {
            one.run_one(cluster).await?;
            let name = one.target();
            match cluster.client.keyspace(name).await {
                Ok(restored) if restored.settings().commit_wait() => {}
                Ok(_) => {
                    eprintln!("Warning: {name} has no commit-wait, so it may not fit the others")
                }
                Err(error) => eprintln!(
                    "Warning: {name} fits the others only with commit-wait, which is unknown: {error}"
                ),
            }
        }
        Ok(())
    }

    /// The name of the restored keyspace, in a command for one.
    fn target(&self) -> &str {
        self.new_name.as_deref().or(self.name.as_deref()).unwrap_or_default()
    }

    /// Finds wrong names before the first restore begins.
    async fn check_names(&self, client: &client::Client, commands: &[Self]) -> Result<()> {
        let mut targets = std::collections::BTreeSet::new();
        for one in commands {
            let target = one.target();
            catalog::check_keyspace_name(target)
                .map_err(|error| Exit::bad_args(format!("{target:?}: {error}")))?;
            if !targets.insert(target) {
                return Err(Exit::bad_args(format!("the name {target} is given twice")));
            }
            let name = one.name.as_deref();
            match self.source.source()? {
                Source::Targets => drop(receive(client.backup_list(name).await?).await?),
                Source::Directory(dir) => drop(super::snapshot_of(&dir, name.unwrap_or_default())?),
                Source::File(_) => return Err(Exit::bad_args("a snapshot has only one keyspace")),
                // Only the nodes may be able to read this store.
                Source::Store(_) => {}
            }
        }
        Ok(())
    }

    /// Divides a command with several names into one command for each.
    fn for_each_name(&self) -> Result<Vec<Self>> {
        if self.moment.at.is_none()
            && matches!(self.source.source()?, Source::Targets | Source::Store(_))
        {
            return Err(Exit::bad_args("several keyspaces need one --at"));
        }
        let mut new_names = self.new_name.iter().flat_map(|list| list.split(','));
        if self.new_name.is_some() && new_names.clone().count() != 1 + self.others.len() {
            return Err(Exit::bad_args(
                "--as needs one name for each keyspace, separated by commas",
            ));
        }
        let for_name = |name: &String| Self {
            name: Some(name.clone()),
            others: Vec::new(),
            new_name: new_names.next().map(str::to_owned),
            ..self.clone()
        };
        Ok(self.name.iter().chain(&self.others).map(for_name).collect())
    }

    async fn run_one(&self, cluster: &Cluster) -> Result<()> {
        // Clap does not require an option that conflicts with a given one.
        if self.delete_newer && self.prefix.is_none() {
            return Err(Exit::bad_args("--delete-newer needs --prefix"));
        }
        let mut selection = self.moment.selection(self.name.clone());
        selection.archive = self.source.archive.map(|id| id.0);
        let source = self.source.source()?;
        self.check_format(&source)?;
        match source {
            _ if self.lost_ranges => {
                return self.restore_ranges(cluster, &source, &selection).await;
            }
            Source::File(file) => return self.restore_snapshot(cluster, &file).await,
            Source::Directory(dir) => {
                return DirectoryRestore { dir: &dir, args: self }.run(cluster).await;
            }
            Source::Store(location) => selection.location = Some(location),
            Source::Targets => {
                if let (Some(name), Some(time_ms)) = (&self.name, self.moment.at) {
                    super::configure::wait_for_moment(&cluster.client, name, time_ms).await;
                }
            }
        }
        if self.replace {
            self.confirmation
                .ask("This discards all keys and users that the keyspace default has now")?;
        }
        let Some(prefix) = self.prefix.clone() else {
            return self.create(cluster, selection).await;
        };
        // The newest state would only undo the writes of the last seconds.
        if self.moment == MomentArgs::default() && selection.location.is_none() {
            return Err(Exit::bad_args(
                "--prefix needs a moment before the mistake: add --at or --rev",
            ));
        }
        let request = pb::BackupWriteBackRequest {
            selection: Some(selection),
            prefix,
            delete_newer: self.delete_newer,
        };
        print(
            &receive(cluster.client.backup_write_back(&request).await?).await?.restored(),
            cluster.style,
        )
    }

    /// Refuses the first option that has no meaning for the format of the backup.
    fn check_format(&self, source: &Source<'_>) -> Result<()> {
        let is_file = matches!(source, Source::File(_));
        let is_directory = matches!(source, Source::Directory(_));
        let has_history = self.moment != MomentArgs::default() || self.prefix.is_some();
        let has_design = self.snapshot.skip_hash_check || self.snapshot.design.is_given();
        let problem = if (has_history || self.replace) && (is_file || is_directory) {
            "--rev, --at, --chain, --prefix and --replace need a continuous backup"
        } else if self.configure_default && !is_directory {
            "only a directory needs --configure-default"
        } else if has_design && (!is_file || self.lost_ranges) {
            "only a new keyspace from a snapshot takes settings. A backup has its own: change them afterwards with `quorate keyspace update`"
        } else if is_file && self.all {
            "a snapshot has only one keyspace: give it a name instead of --all"
        } else if is_file && (self.drop_constraints || self.accept_privileges.is_some()) {
            "a snapshot has no settings, so omit --drop-constraints and --accept-privileges"
        } else {
            return Ok(());
        };
        Err(Exit::bad_args(problem))
    }

    async fn restore_snapshot(&self, cluster: &Cluster, file: &Path) -> Result<()> {
        let args = CreateArgs {
            design: self.snapshot.design.clone(),
            anonymous: self.anonymous,
            reuse_name: self.reuse_name,
            bump_revision: self.bump_revision,
        };
        restore_file(cluster, self.target(), args, file, self.snapshot.skip_hash_check).await
    }

    async fn restore_ranges(
        &self,
        cluster: &Cluster,
        source: &Source<'_>,
        selection: &pb::BackupSelection,
    ) -> Result<()> {
        let name = self.target();
        let lost = LostRanges::find(cluster, name).await?;
        let scratch = tempfile::tempdir().map_err(Exit::io)?;
        let file = match source {
            Source::File(file) => file.to_path_buf(),
            Source::Directory(dir) => super::snapshot_of(dir, name)?,
            Source::Targets | Source::Store(_) => {
                let file = scratch.path().join("export.db");
                super::inspect::export(&cluster.client, &self.source, selection, &file).await?;
                file
            }
        };
        lost.restore(&file, self.confirmation).await
    }

    async fn create(
        &self,
        Cluster { client, style }: &Cluster,
        selection: pb::BackupSelection,
    ) -> Result<()> {
        // Afterwards, this client may no longer be an administrator.
        let is_backed_up =
            client.backup_targets(None).await?.iter().any(|target| target.is_of_cluster);
        let request = pb::BackupRestoreRequest {
            selection: Some(selection),
            new_name: self.new_name.clone(),
            except: self.except.clone(),
            bump_revision: self.bump_revision,
            accept_privileges: self.accept_privileges,
            drop_constraints: self.drop_constraints,
            reuse_name: self.reuse_name,
            anonymous: self.anonymous,
            replace_default: self.replace,
            allow_different_times: self.newest,
        };
        let mut events = client.backup_restore(&request).await?;
        let mut report = Report::default();
        while let Some(event) = events.next().await.map_err(interrupted)? {
            match &event {
                Kind::Archive(archive) => eprintln!("{}", archive_text(archive)),
                Kind::Restored(restored) if self.all => eprint!("{}", restored_text(restored)),
                _ => {}
            }
            report.add(event);
        }
        if self.new_name.is_none() {
            eprintln!("Writes since the restored moment are lost. {}", forks::LOST_PROTECTION);
        }
        if !self.all {
            forks::warn_of_random_bump(client, self.target()).await;
            return print(&report.restored(), *style);
        }
        print(&report.restored_all(), *style)?;
        if !is_backed_up {
            eprintln!(
                "This cluster has no backup yet: run `quorate backup enable URL`, unless its nodes have --backup-url. It can use the same URL"
            );
        }
        report.check(
            "the cluster lacks the data of",
            "Remove the causes and retry this command, or name these keyspaces in --except. If default has brought users, add --user",
        )
    }
}

fn interrupted(error: client::Error) -> Exit {
    match error {
        client::Error::Unknown(failure) => Exit::failed(format!(
            "{failure}. Jobs that have begun continue: retry this command to complete the restore"
        )),
        other => other.into(),
    }
}
