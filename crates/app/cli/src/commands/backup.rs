//! `quorate backup`: continuous backups in object stores, and single backups in a directory.
//!
//! | module | commands |
//! |---|---|
//! | `configure` | `enable`, `disable`, `full` and `status` |
//! | `restore` | `restore`. The nodes read a continuous backup themselves |
//! | `inspect` | `list`, `verify`, `delete` and `export`, which also work without a cluster |
//! | `directory` | `save`, and the other commands for its result |

mod configure;
mod directory;
mod inspect;
mod options;
mod restore;

use std::path::PathBuf;

use admin::archives::Inspection;
use client::backups::BackupEvents;

use self::configure::EnableArgs;
pub(super) use self::configure::wait_for_upload;
pub(super) use self::directory::{guards_of, had_commit_wait, keyspace_of, snapshot_of};
use self::inspect::{DeleteArgs, ExportArgs, InspectArgs};
use self::restore::RestoreArgs;
use super::Cluster;
use crate::exit::Result;
use crate::print::backup::Report;

/// Back up all keyspaces continuously, and restore any moment
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
After `enable`, the nodes upload the changes of each keyspace every few seconds. `save` makes a single
backup instead. If the keyspace default has authentication, these commands need its role root.
--keyspace limits a command to one keyspace.

Examples:
  quorate backup enable s3://bucket/prod                  protect all present and future keyspaces
  quorate backup status                                   how old is each backup?
  quorate backup restore shop --at 14:02 --as shop-old    look at an earlier state
  quorate backup restore shop --at 14:02 --prefix /a/     undo a mistake in the running keyspace
  quorate backup restore --all --from s3://bucket/prod    rebuild a lost cluster on new nodes
  quorate backup save /var/backups/monday                 save a snapshot of each keyspace")]
pub(crate) enum BackupCommand {
    Enable(EnableArgs),
    /// End the backups to the target of the cluster, or those of --keyspace
    ///
    /// The objects remain, and `restore` still finds them. Keyspaces with their own target continue.
    /// `quorate backup enable --keyspace NAME` undoes this for a keyspace.
    Disable {
        /// Instead, forget the earlier archives at this URL, and its targets whose keyspaces were all deleted. Their objects remain, and no longer expire
        #[arg(long, value_parser = options::parse_url)]
        url: Option<String>,
    },
    /// Upload a full backup of all keyspaces or of --keyspace now, for example after objects were lost
    ///
    /// Each keyspace begins a new chain. The old one remains for the retention time.
    Full {
        /// Return before the upload is complete
        #[arg(long)]
        no_wait: bool,
    },
    /// Show the targets, and how old the backup of each keyspace is
    Status,
    /// Show the moments that can be restored
    ///
    /// A chain can restore each revision and time between its ends. With --from, the command needs no cluster.
    List(InspectArgs),
    /// Read and check all objects, and fail if one is missing or corrupt
    ///
    /// The command also reads the newest state of each keyspace, as a restore does. With --from, it needs no cluster.
    Verify(InspectArgs),
    Restore(Box<RestoreArgs>),
    Export(ExportArgs),
    Delete(DeleteArgs),
    /// Make a single backup: a snapshot and the settings of each keyspace
    ///
    /// If the command must leave out a keyspace, it saves the others, names it, and fails. `restore`, `list` and `verify` read the
    /// backup with --from DIR.
    Save {
        /// A new or empty directory on this machine
        #[arg(value_parser = options::parse_directory)]
        dir: PathBuf,
    },
}

impl BackupCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If any part of it fails. Each command can be retried.
    pub(crate) async fn run(self, cluster: &Cluster) -> Result<()> {
        let (cluster, only) = cluster.as_administrator();
        let cluster = &cluster;
        let is_narrowed = !matches!(self, Self::Restore(_) | Self::Export(_) | Self::Delete(_));
        if is_narrowed
            && let Some(name) = only.as_deref()
            && std::env::var("QUORATE_KEYSPACE").is_ok_and(|variable| variable == name)
        {
            // The user may have forgotten the variable, and must not believe that all keyspaces are protected.
            eprintln!("This concerns only keyspace {name}, because of QUORATE_KEYSPACE.");
        }
        match self {
            Self::Enable(args) => args.run(cluster, only).await,
            Self::Disable { url } => configure::disable(cluster, only, url).await,
            Self::Full { no_wait } => configure::upload_full(cluster, only, no_wait).await,
            Self::Status => configure::status(cluster, only.as_deref()).await,
            Self::List(args) => args.run(cluster, only.as_deref(), Inspection::List).await,
            Self::Verify(args) => args.run(cluster, only.as_deref(), Inspection::Verify).await,
            Self::Restore(args) => args.run(cluster, only.as_deref()).await,
            Self::Export(args) => args.run(cluster, only.as_deref()).await,
            Self::Delete(args) => args.run(cluster, only.as_deref()).await,
            Self::Save { dir } => directory::run(cluster, &dir, only.as_deref()).await,
        }
    }
}

/// Collects the events of a call.
async fn receive(mut events: BackupEvents) -> Result<Report> {
    let mut report = Report::default();
    while let Some(event) = events.next().await? {
        report.add(event);
    }
    Ok(report)
}
