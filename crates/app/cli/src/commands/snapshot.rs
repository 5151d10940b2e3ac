//! `snapshot`: saves, inspects and restores a member's database.

use std::fs::File;
use std::path::{Path, PathBuf};

use catalog::DEFAULT_KEYSPACE;
use client::keyspaces::Freshness;
use client::maintenance::Snapshot;
use client::{Client, Code, Safety};
use proto::quorate::v1 as pb;

use super::Cluster;
use super::restore::RestoreArgs;
use crate::exit::{Exit, Result};
use crate::print::snapshot::Status;
use crate::print::{print, print_text};

/// A warning names at most this many other keyspaces.
const NAMES_MAX: usize = 10;

/// Save, inspect and restore snapshots of a member's database
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
A snapshot is a file with the keys, leases, users and roles of one keyspace, and a checksum at its
end. It has the format of etcd, and so no other keyspaces, guards, settings, rules, boundaries, commit
times or timelines. `quorate backup save` saves all keyspaces with their guards and configuration.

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
    let missing = not_in_snapshot(&cluster.client).await;
    if !missing.is_empty() {
        eprintln!(
            "Warning: a snapshot has the keys, leases, users and roles of one keyspace. This one lacks:"
        );
        for one in missing {
            eprintln!("  - {one}");
        }
        eprintln!(
            "  - the commit times and timelines of the keyspace, and the settings of the cluster"
        );
        eprintln!(
            "With `quorate backup save DIR`, an administrator saves all keyspaces with their guards, settings, rules and boundaries."
        );
    }
    Ok(())
}

/// What the cluster has and the snapshot lacks, as far as the caller may know. What cannot be found out counts as missing.
async fn not_in_snapshot(client: &Client) -> Vec<String> {
    let Surroundings { keyspace, others } = match Surroundings::of(client).await {
        Ok(found) => found,
        // The server is etcd, not Quorate.
        Err(client::Error::Rejected(status)) if status.code == Code::Unimplemented => {
            return Vec::new();
        }
        Err(error) => {
            return vec![format!(
                "any other keyspaces, guards, settings, rules and boundaries, which the node has not listed ({error})"
            )];
        }
    };
    let mut missing = Vec::from_iter(others);
    match client.guards().await {
        Ok(list) if list.guards.is_empty() => {}
        Ok(_) => missing.push("the guards in `quorate guard list`".to_owned()),
        Err(error) => missing.push(format!("any guards, which the node has not listed ({error})")),
    }
    let pb::Keyspace { settings, rules, prefix_rules, data_ranges, follows, .. } = keyspace;
    let design = pb::KeyspaceCreateRequest { settings, rules, prefix_rules, ..Default::default() };
    missing.extend(admin::archives::omissions(&design, data_ranges > 0));
    if !follows.is_empty() {
        missing.push("the source that the keyspace follows".to_owned());
    }
    missing
}

/// The keyspace of a snapshot, and a text that names the other keyspaces, if there are any.
struct Surroundings {
    keyspace: pb::Keyspace,
    others: Option<String>,
}

impl Surroundings {
    /// The caller has saved a snapshot, so it has the role root. In `default`, that makes it an administrator, who may know all names.
    async fn of(client: &Client) -> client::Result<Self> {
        if client.config().keyspace.as_deref().is_none_or(|name| name == DEFAULT_KEYSPACE) {
            match client.keyspaces_with(Freshness::MayBeOutdated).await {
                Ok(all) => return Ok(Self::of_default(all)),
                // The address has selected another keyspace.
                Err(client::Error::Rejected(status))
                    if status.message == keyspace::Error::ConcernsCluster.to_string() => {}
                Err(error) => return Err(error),
            }
        }
        let request = pb::ActivityRequest::default();
        let activity: pb::ActivityResponse =
            client.call(Safety::Read, proto::method::monitor::ACTIVITY, &request).await?;
        let keyspace = activity.keyspace.unwrap_or_default();
        Ok(Self { others: Some(format!("all keyspaces other than {}", keyspace.name)), keyspace })
    }

    fn of_default(mut all: Vec<pb::Keyspace>) -> Self {
        let keyspace =
            all.extract_if(.., |one| one.name == DEFAULT_KEYSPACE).next().unwrap_or_default();
        let mut names: Vec<_> = all.into_iter().map(|one| one.name).collect();
        if names.len() > NAMES_MAX {
            let more = names.split_off(NAMES_MAX).len();
            names.push(format!("and {more} more"));
        }
        let others =
            (!names.is_empty()).then(|| format!("the other keyspaces: {}", names.join(", ")));
        Self { keyspace, others }
    }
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
