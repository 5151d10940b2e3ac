//! `quorate backup`: continuous backups in object stores, and single backups in a directory.
//!
//! | module | commands |
//! |---|---|
//! | `configure` | `enable`, `disable`, `restart` and `status` |
//! | `restore` | `restore`. The nodes read a continuous backup themselves |
//! | `inspect` | `list`, `verify`, `forget` and `export`, which also work without a cluster |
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
use self::inspect::{ExportArgs, ForgetArgs, InspectArgs};
use self::restore::RestoreArgs;
use super::Cluster;
use crate::exit::Result;
use crate::print::backup::Report;

/// Back up all keyspaces continuously, and restore any moment
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
After `enable`, the nodes upload the changes of each keyspace every few seconds. `save` makes a single
backup instead. If the keyspace default has authentication, these commands need its role root.

Examples:
  quorate backup enable s3://bucket/prod                  protect all present and future keyspaces
  quorate backup status                                   how old is each backup?
  quorate backup restore shop --time 14:02 --as shop-old  look at an earlier state
  quorate backup restore shop --time 14:02 --prefix /a/   undo a mistake in the running keyspace
  quorate backup restore --all --from s3://bucket/prod    rebuild a lost cluster on new nodes
  quorate backup save /var/backups/monday                 save a snapshot of each keyspace")]
pub(crate) enum BackupCommand {
    Enable(EnableArgs),
    /// End the backups to the target of the cluster, or those of one keyspace
    ///
    /// The objects remain, and `--from URL` can still restore them. Keyspaces with their own target continue.
    Disable {
        /// Only this keyspace. `quorate backup enable --only KEYSPACE` undoes that
        #[arg(long, value_name = "KEYSPACE")]
        only: Option<String>,
        /// Instead, remove a target whose keyspaces were all deleted. Its objects then no longer expire
        #[arg(long, conflicts_with = "only")]
        url: Option<String>,
    },
    /// Upload the whole state again, after objects were lost or corrupted
    ///
    /// Each keyspace begins a new chain. The old one remains for the retention time.
    Restart {
        /// Only this keyspace
        #[arg(long, value_name = "KEYSPACE")]
        only: Option<String>,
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
    Forget(ForgetArgs),
    /// Make a single backup: a snapshot and the settings of each keyspace
    ///
    /// If the command must leave out a keyspace, it saves the others, names it, and fails. `restore`, `list` and `verify` read the
    /// backup with --from DIR.
    Save {
        /// A new or empty directory on this machine
        dir: PathBuf,
    },
}

impl BackupCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If any part of it fails. Each command can be retried.
    pub(crate) async fn run(self, cluster: &Cluster) -> Result<()> {
        match self {
            Self::Enable(args) => args.run(cluster).await,
            Self::Disable { only, url } => configure::disable(cluster, only, url).await,
            Self::Restart { only, no_wait } => configure::restart(cluster, only, no_wait).await,
            Self::Status => configure::status(cluster).await,
            Self::List(args) => args.run(cluster, Inspection::List).await,
            Self::Verify(args) => args.run(cluster, Inspection::Verify).await,
            Self::Restore(args) => args.run(cluster).await,
            Self::Export(args) => args.run(cluster).await,
            Self::Forget(args) => args.run(cluster).await,
            Self::Save { dir } => directory::run(cluster, &dir).await,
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
