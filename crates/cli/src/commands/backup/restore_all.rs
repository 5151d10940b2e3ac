//! `quorate keyspace restore-all`: creates the keyspaces of a backup that a cluster lacks.
//!
//! The command keeps no record of its progress. It compares each keyspace with the backup, so it can be repeated after any
//! failure:
//!
//! | in the cluster | action |
//! |---|---|
//! | absent, or `default` without any replica | restores it |
//! | incomplete | replaces it. No client has used it; the cluster refuses the replacement if it has become ready meanwhile |
//! | ready, with the history of the backup | keeps it |
//! | ready, but with another origin, at an earlier revision, without a replica that responds, or with a lost range | keeps it, and counts it as missing |

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use catalog::DEFAULT_KEYSPACE;
use client::Client;
use proto::quoratepb::{self as pb, KeyspaceState};

use super::manifest::{Content, Entry, Manifest, snapshot_file};
use super::{ATTEMPTS, is_not_found};
use crate::commands::keyspace::{allowed_endpoints, send};
use crate::commands::range::add_boundaries;
use crate::commands::restore;
use crate::exit::{Exit, Result};
use crate::print::print_text;

/// How often the command asks for a keyspace that has no leader.
const POLL: Duration = Duration::from_millis(250);

/// Restore all keyspaces of a backup that the cluster does not have
///
/// Each keyspace gets its data, users, quota, rate limit, port, boundaries and rules. The command continues after an error, and succeeds only
/// if the cluster has every keyspace of the backup in the end. You can repeat it: it replaces incomplete keyspaces, and never
/// changes the data of one that clients can use.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
The keyspace default begins with its cluster, so this command only restores it after all its replicas were lost.
Its snapshot has no settings, rules or boundaries: --configure-default adds them.

Examples:
  A new cluster from a backup:
  quorate snapshot restore backup/default.db --data-dir new.data \\
    --bump-revision 1000000000 --mark-compacted
  quorate start --data-dir new.data
  quorate keyspace restore-all backup --configure-default

  Into another cluster, and without a tenant that has left:
  quorate keyspace restore-all backup --except default,team-a")]
pub(crate) struct RestoreAllArgs {
    /// The directory of `quorate keyspace backup`. The command needs about twice the size of its largest file in the
    /// temporary directory (TMPDIR)
    dir: PathBuf,
    /// Keyspaces that the cluster need not have
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    except: Vec<String>,
    /// Allow the names of keyspaces that were deleted in this cluster. Their certificates and ports give access to the
    /// restored ones
    #[arg(long)]
    reuse_names: bool,
    /// Restore the keyspaces without their constraints and leader preferences, for example after the loss of their region.
    /// Their data may then be stored on any node
    #[arg(long)]
    drop_constraints: bool,
    /// Give the existing keyspace default the settings, rules and boundaries that it has in the backup. With rules or boundaries, it no
    /// longer gets a replica on each member
    #[arg(long)]
    configure_default: bool,
    /// Raise the revision of each restored keyspace by this number and compact its history. Running watches then end, and their
    /// clients list again. With 0, the history remains, but revisions are used again, and such watches can miss writes.
    /// A new cluster cannot know of restores and recoveries since the backup: add 3000000000 for each
    #[arg(long, value_name = "N", default_value_t = etcd::REVISION_BUMP)]
    bump_revision: u64,
}

/// Why the cluster has a keyspace now.
enum Outcome {
    Restored,
    Existed,
}

impl RestoreAllArgs {
    pub(crate) async fn run(self, client: &Client) -> Result<()> {
        let mut entries = Manifest::read(&self.dir)?.keyspaces;
        if let Some(name) = self.except.iter().find(|&n| entries.iter().all(|e| e.name != *n)) {
            return Err(Exit::bad_args(format!("--except: the backup has no keyspace {name}")));
        }
        entries.retain(|entry| !self.except.contains(&entry.name));
        if self.drop_constraints {
            entries.iter_mut().for_each(Entry::drop_constraints);
        }
        // A wrong endpoint or user should fail once, not for each keyspace.
        client.keyspace(DEFAULT_KEYSPACE).await?;
        let (mut restored, mut existing, mut missing) = (0, 0, Vec::new());
        for entry in &entries {
            match self.ensure(client, entry).await {
                Ok(Outcome::Restored) => {
                    eprintln!("Restored {}", entry.name);
                    restore_port(client, entry).await;
                    restored += 1;
                }
                Ok(Outcome::Existed) => existing += 1,
                Err(error) => {
                    // A cluster that does not respond may have all the others.
                    client.keyspace(DEFAULT_KEYSPACE).await.inspect_err(|_| {
                        eprintln!("Stopped at {}. Repeat this command later", entry.name);
                    })?;
                    eprintln!("Missing {}: {error}", entry.name);
                    missing.push(entry.name.as_str());
                }
            }
        }
        if restored > 0 && self.bump_revision > 0 {
            eprintln!("{}.", super::AFTER_BUMP);
        }
        let summary = format!("Keyspaces restored: {restored}, already present: {existing}");
        if missing.is_empty() {
            return print_text(&format!("{summary}\n"));
        }
        eprintln!("{summary}, missing: {}", missing.len());
        Err(Exit::failed(format!(
            "the cluster lacks the data of {}. Remove the causes and repeat this command, or name these keyspaces in --except",
            missing.join(",")
        )))
    }

    async fn ensure(&self, client: &Client, entry: &Entry) -> Result<Outcome> {
        if is_present(client, entry).await? {
            if entry.name == DEFAULT_KEYSPACE {
                self.configure(client, entry).await?;
            }
            return Ok(Outcome::Existed);
        }
        let revision = match &entry.content {
            Content::Saved { revision } => *revision,
            Content::LeftOut { reason } => {
                return Err(Exit::failed(format!("the backup has left it out: {reason}")));
            }
        };
        let scratch = tempfile::tempdir().map_err(Exit::io)?;
        let view = convert(snapshot_file(&self.dir, &entry.name), revision, scratch.path()).await?;
        let create = pb::KeyspaceCreateRequest {
            reuse_name: self.reuse_names,
            bump_revision: Some(self.bump_revision),
            ..entry.request()
        };
        let mut attempts_left = ATTEMPTS;
        loop {
            attempts_left -= 1;
            let first = pb::KeyspaceImportRequest {
                create: Some(create.clone()),
                replace_incomplete: true,
                ..Default::default()
            };
            let sent =
                async { send(&allowed_endpoints(client, &create).await?, first, &view).await };
            match sent.await {
                Ok(_) => return Ok(Outcome::Restored),
                // Only the response may have been lost.
                Err(_) if is_present(client, entry).await? => return Ok(Outcome::Restored),
                Err(error) if error.to_string().contains("--reuse-name") => {
                    return Err(Exit::failed(
                        "a deleted keyspace had this name, and its certificates and ports would give access. If they \
                         may, add --reuse-names",
                    ));
                }
                Err(error) if attempts_left == 0 => return Err(error),
                Err(_) => {}
            }
        }
    }

    /// Adds the saved configuration to an existing `default`, or says that it is missing.
    async fn configure(&self, client: &Client, entry: &Entry) -> Result<()> {
        let missing = entry.missing_in(&client.keyspace(&entry.name).await?);
        let kinds = missing.kinds().join(", ");
        if kinds.is_empty() {
            return Ok(());
        }
        if !self.configure_default {
            eprintln!(
                "Warning: default differs from the backup in its {kinds}. To take over those of the backup, repeat this command with \
                 --configure-default"
            );
            return Ok(());
        }
        client.keyspace_update(&missing.update).await?;
        for key in missing.boundaries {
            let queued = client.range_split(&entry.name, key.clone()).await?;
            add_boundaries(client, queued, &[key]).await?;
        }
        eprintln!("Configured default: {kinds}");
        Ok(())
    }
}

/// Another keyspace may have the port by now. That must not prevent the restore of the data.
async fn restore_port(client: &Client, Entry { name, settings, .. }: &Entry) {
    let port = settings.port();
    let settings = Some(pb::KeyspaceSettings { port: Some(port), ..Default::default() });
    let update = pb::KeyspaceUpdateRequest { name: name.clone(), settings, ..Default::default() };
    if port != 0
        && let Err(error) = client.keyspace_update(&update).await
    {
        eprintln!(
            "{name} lacks its port {port}: {error}. Set one with `quorate keyspace update {name} --port PORT`"
        );
    }
}

/// Converts a snapshot on another thread, so that the connections stay alive.
async fn convert(file: PathBuf, revision: i64, scratch: &Path) -> Result<mvcc::View> {
    let scratch = scratch.to_owned();
    let convert = move || {
        let view = restore::temporarily(&file, false, &scratch)?;
        if view.revision().0 == revision {
            return Ok(view);
        }
        Err(Exit::failed(format!("{} is not the file that this backup has saved", file.display())))
    };
    tokio::task::spawn_blocking(convert).await.map_err(Exit::failed)?
}

/// Whether clients can use the keyspace.
///
/// # Errors
/// If they can, but it does not have the data of the backup.
async fn is_present(client: &Client, entry: &Entry) -> Result<bool> {
    let Entry { name, content, .. } = entry;
    let saved = match content {
        Content::Saved { revision } => *revision,
        Content::LeftOut { .. } => mvcc::Revision::FIRST.0,
    };
    let began = Instant::now();
    let found = loop {
        let keyspace = match client.keyspace(name).await {
            Err(error) if is_not_found(&error) => return Ok(false),
            found => found?,
        };
        // `default` cannot be deleted, so a restore replaces it if it is lost. A lost data range needs a refill instead.
        if name == DEFAULT_KEYSPACE
            && keyspace.state() == KeyspaceState::Lost
            && keyspace.failing_ranges.is_empty()
        {
            return Ok(false);
        }
        if keyspace.is_ready && !entry.is_origin_of(&keyspace) {
            return Err(Exit::failed(match name == DEFAULT_KEYSPACE {
                true => "it has another history than the backup. To keep it, add --except default",
                false => {
                    "another keyspace has this name. To replace it by the backup, delete it and add --reuse-names"
                }
            }));
        }
        if keyspace.state() == KeyspaceState::Isolated {
            return Err(Exit::failed(
                "its replicas are isolated: see \"A keyspace is isolated\" in docs/guides/runbooks.md",
            ));
        }
        // The revision is that of the root, which may have survived a data range.
        if keyspace.state() == KeyspaceState::Lost {
            return Err(Exit::failed(match keyspace.failing_ranges.first() {
                Some(range) => format!(
                    "range {range} has lost all its replicas. To keep the other ranges, run `quorate recover --refill {name} --from BACKUP`"
                ),
                None => "all its replicas are lost. To replace it by the backup, delete it and add --reuse-names".to_owned(),
            }));
        }
        if !keyspace.is_ready || keyspace.revision >= saved {
            return Ok(keyspace.is_ready);
        }
        // Without a leader, the report may come from a replica that is behind.
        let has_leader = keyspace.leader != 0;
        if has_leader || began.elapsed() >= client.config().request_timeout {
            break keyspace.revision;
        }
        tokio::time::sleep(POLL).await;
    };
    let problem = match found {
        0 => "it exists, but none of its replicas responds".to_owned(),
        _ => format!("it exists at revision {found}, but the backup has revision {saved}"),
    };
    Err(Exit::failed(match name == DEFAULT_KEYSPACE {
        true => {
            format!("{problem}. Create the cluster with `quorate snapshot restore` from {name}.db")
        }
        false => format!("{problem}. To replace it by the backup, delete it and add --reuse-names"),
    }))
}
