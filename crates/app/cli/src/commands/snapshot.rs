//! `snapshot`: saves, inspects and restores a member's database.

use std::fs::File;
use std::path::{Path, PathBuf};

use client::maintenance::Snapshot;

use super::Cluster;
use super::restore::RestoreArgs;
use crate::exit::{Exit, Result};
use crate::print::snapshot::Status;
use crate::print::{print, print_text};

/// Save, inspect and restore snapshots of a member's database
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
A snapshot is a file with the whole database of one member, and a checksum at its end. It has the
format of etcd, and so no guards and no settings such as --commit-wait. `quorate backup` keeps them.

Examples:
  quorate snapshot save backup.db
  quorate snapshot status backup.db -w table
  quorate snapshot restore backup.db --data-dir new.data")]
pub(crate) enum SnapshotCommand {
    /// Save a snapshot to a file
    Save {
        /// The file to write. It appears only when it is complete
        path: PathBuf,
    },
    /// Verify a snapshot and show its contents
    Status {
        /// The snapshot file
        path: PathBuf,
    },
    /// Create the data directory of a member of a new cluster from a snapshot
    ///
    /// The new cluster has the keys, leases, users and alarms of the snapshot, but new members and new revisions, and no history. Run this command for
    /// each member, with the same file and its own --name and --initial-advertise-peer-urls. Then start the members
    /// with the same options. With TLS, use https in the URLs; only `quorate start` needs the certificates.
    #[command(after_help = "\
Examples:
  A cluster with one member:
  quorate snapshot restore backup.db --data-dir new.data
  quorate start --data-dir new.data

  A cluster of three. Run this on each host, with the name and address of that host:
  quorate snapshot restore backup.db --name a --data-dir a.data \\
    --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,c=http://10.0.0.3:2380 \\
    --initial-advertise-peer-urls http://10.0.0.1:2380

  With the revisions and the history, if no client has seen a later revision:
  quorate snapshot restore backup.db --bump-revision 0")]
    Restore(Box<RestoreArgs>),
}

impl SnapshotCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If the arguments or the snapshot are invalid, or a request or file operation fails.
    pub(crate) async fn run(self, cluster: Cluster) -> Result<()> {
        match self {
            Self::Save { path } => save(&path, &cluster).await,
            Self::Status { path } => print(&status(&path)?, cluster.style),
            Self::Restore(restore) => restore.run(cluster.style),
        }
    }
}

async fn save(path: &Path, cluster: &Cluster) -> Result<()> {
    if cluster.client.config().endpoints.len() != 1 {
        return Err(Exit::bad_args(
            "snapshot must be requested to one selected node, not multiple",
        ));
    }
    write(cluster.client.snapshot().await?, path).await?;
    print_text(&format!("Snapshot saved at {}\n", path.display()))?;
    for missing in not_in_snapshot(&cluster.client).await {
        eprintln!(
            "Warning: a snapshot for etcd cannot contain {missing}. Use `quorate backup`, or configure that again after a restore"
        );
    }
    Ok(())
}

/// What the keyspace has, and etcd's format does not.
async fn not_in_snapshot(client: &client::Client) -> Vec<String> {
    let mut missing = Vec::new();
    match client.has_commit_wait().await {
        Ok(true) => missing.push("the option --commit-wait of this keyspace".to_owned()),
        Ok(false) => {}
        // The server is etcd, not Quorate.
        Err(client::Error::Rejected(status)) if status.code == client::Code::Unimplemented => {
            return missing;
        }
        Err(error) => {
            return vec![format!(
                "guards or --commit-wait, which this keyspace may have ({error})"
            )];
        }
    }
    match client.guards().await {
        Ok(list) if list.guards.is_empty() => {}
        Ok(_) => missing.push("the guards in `quorate guard list`".to_owned()),
        Err(error) => missing.push(format!("guards, which this keyspace may have ({error})")),
    }
    missing
}

/// Writes a snapshot to `PATH.part`, syncs it and renames it to `PATH`.
pub(super) async fn write(mut snapshot: Snapshot, path: &Path) -> Result<()> {
    let part_error = |e: std::io::Error| Exit::io(format!("{}.part: {e}", path.display()));
    let mut file = vfs::Replacement::begin_export(path).map_err(part_error)?;
    while let Some(chunk) = snapshot.chunk().await? {
        // Blocking is fine, because no other task needs this thread.
        file.append(&chunk).map_err(part_error)?;
    }
    file.commit().map_err(part_error)
}

/// Verifies the checksum, and then reads the contents.
fn status(path: &Path) -> Result<Status> {
    let failed = |e: &dyn std::fmt::Display| Exit::failed(format!("{}: {e}", path.display()));
    let file = File::open(path).map_err(|e| failed(&e))?;
    bolt::etcd::verify(&file).map_err(|e| failed(&e))?;
    let snapshot =
        bolt::etcd::Snapshot::open(file, bolt::Limits::default()).map_err(|e| failed(&e))?;
    let status = snapshot.status().map_err(|e| failed(&e))?;
    Ok(Status { status })
}
