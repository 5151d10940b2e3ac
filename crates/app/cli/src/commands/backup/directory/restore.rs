//! `quorate backup restore --from DIR`: creates the keyspaces of a backup that a cluster lacks.
//!
//! The command keeps no record of its progress. It compares each keyspace with the backup, so it can be retried after any
//! failure. [`catalog::restore`] has the decisions. The command keeps a keyspace that this table refuses, and counts it as missing.
//! If an incomplete keyspace has become ready meanwhile, the cluster refuses its replacement.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use catalog::DEFAULT_KEYSPACE;
use catalog::restore::{Action, Condition, Existing, Obstacle, Request, Source, decide};
use client::Client;
use proto::quorate::v1::{self as pb, KeyspaceState, backup_event::Kind};

use super::manifest::{Content, Entry, snapshot_file};
use super::{ATTEMPTS, check_revision, entries, failure, is_not_found};
use crate::commands::backup::restore::RestoreArgs;
use crate::commands::keyspace::{allowed_endpoints, send};
use crate::commands::range::add_boundaries;
use crate::commands::{Cluster, restore};
use crate::exit::{Exit, Result};
use crate::print::backup::Report;
use crate::print::print;

/// How often the command asks for a keyspace that has no leader.
const POLL: Duration = Duration::from_millis(250);

/// One run of the command.
pub(crate) struct DirectoryRestore<'a> {
    pub(crate) dir: &'a Path,
    pub(crate) args: &'a RestoreArgs,
}

/// Why the cluster has a keyspace now.
enum Outcome {
    Restored,
    Existed,
}

impl DirectoryRestore<'_> {
    pub(crate) async fn run(self, Cluster { client, style }: &Cluster) -> Result<()> {
        let args = self.args;
        let mut entries = entries(self.dir, args.name.as_deref())?;
        if let Some(name) = args.except.iter().find(|&n| entries.iter().all(|e| e.name != *n)) {
            return Err(Exit::bad_args(format!("--except: the backup has no keyspace {name}")));
        }
        entries.retain(|entry| !args.except.contains(&entry.name));
        // Restore `default` last, because the caller may no longer be an administrator afterwards.
        entries.sort_by_key(|entry| entry.name == DEFAULT_KEYSPACE);
        super::warn_of_different_moments(&entries);
        // A wrong endpoint or user should fail once, not for each keyspace.
        client.keyspace(DEFAULT_KEYSPACE).await?;
        let mut report = Report::default();
        let mut has_restored = false;
        for mut entry in entries {
            let file = snapshot_file(self.dir, &entry.name);
            let adapted = self.adapt(client, &mut entry).await;
            let mut state = pb::BackupRestored {
                keyspace: entry.name.clone(),
                revision: entry.revision().unwrap_or(0),
                ..Default::default()
            };
            match self.ensure(client, &entry, adapted, file).await {
                Ok(Outcome::Restored) => {
                    eprintln!("Restored {}", entry.name);
                    restore_port(client, &entry).await;
                    has_restored = true;
                }
                Ok(Outcome::Existed) => state.was_present = true,
                Err(error) if args.name.is_some() => {
                    return Err(Exit::failed(format!("{}: {error}", entry.name)));
                }
                Err(error) => {
                    // Stop if the cluster does not respond. The remaining keyspaces would be reported as failed, although they may exist.
                    client.keyspace(DEFAULT_KEYSPACE).await.inspect_err(|_| {
                        eprintln!("Stopped at {}. Retry this command later", entry.name);
                    })?;
                    report.add(failure(&entry, &error));
                    continue;
                }
            }
            report.add(Kind::Restored(state));
        }
        if has_restored {
            eprintln!(
                "Writes since the backup are lost. {}",
                crate::commands::forks::LOST_PROTECTION
            );
        }
        print(
            &if args.name.is_some() { report.restored() } else { report.restored_all() },
            *style,
        )?;
        report.check(
            "the cluster lacks the data of",
            "Remove the causes and retry this command, or name these keyspaces in --except. If default has brought users, add --user",
        )
    }

    /// Applies the options to a saved keyspace. Fails if its privileges need consent.
    async fn adapt(&self, client: &Client, entry: &mut Entry) -> Result<()> {
        let original = client.keyspace(&entry.name).await.ok().map(|found| found.settings());
        let mut proposed = catalog::Inheritance::of(entry.settings.clone());
        if self.args.drop_constraints {
            entry.drop_constraints();
        }
        if let Some(name) = &self.args.new_name {
            entry.name.clone_from(name);
            proposed = proposed.renamed();
        }
        let quota_bytes =
            client.keyspace_defaults(&pb::KeyspaceDefaultsRequest::default()).await?.quota_bytes;
        entry.settings = proposed
            .restored(self.args.accept_privileges, original, quota_bytes)
            .map_err(Exit::failed)?;
        Ok(())
    }

    async fn ensure(
        &self,
        client: &Client,
        entry: &Entry,
        adapted: Result<()>,
        file: PathBuf,
    ) -> Result<Outcome> {
        let is_of_all = self.args.name.is_none();
        if is_present(client, entry, &file, !is_of_all).await? {
            if is_of_all && entry.name == DEFAULT_KEYSPACE {
                if self.args.configure_default {
                    adapted?;
                }
                self.configure(client, entry).await?;
            }
            return Ok(Outcome::Existed);
        }
        adapted?;
        let scratch = tempfile::tempdir().map_err(Exit::io)?;
        let view = convert(file.clone(), entry.revision()?, scratch.path()).await?;
        let mut create = pb::KeyspaceCreateRequest {
            reuse_name: self.args.reuse_name,
            anonymous: is_of_all || self.args.anonymous,
            bump_revision: self.args.bump_revision,
            had_clients: true,
            copy_of: self.protected_original(client, entry).await?.unwrap_or_default(),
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
                Err(_) if is_present(client, entry, &file, false).await? => {
                    return Ok(Outcome::Restored);
                }
                Err(error) if error.is(&keyspace::Error::KeyspaceNameUsed) => {
                    return Err(Exit::failed(
                        "a deleted keyspace had this name, and its certificates and ports would give access. If they \
                         may, add --reuse-name",
                    ));
                }
                Err(error) if attempts_left == 0 => return Err(error),
                Err(error) if error.to_string().contains(catalog::OverQuota::TEXT) => {
                    if self.args.accept_privileges != Some(true) {
                        return Err(Exit::failed(
                            "its data exceeds its quota. To grant one that fits, add --accept-privileges",
                        ));
                    }
                    eprintln!("Warning: {} exceeds its quota, and gets one that fits", entry.name);
                    create.settings.get_or_insert_default().quota_bytes = None;
                }
                Err(_) => {}
            }
        }
    }

    /// The name of a keyspace in the backup, if the cluster has targets that may have been its own encrypted one. The cluster gives that to
    /// the restored keyspace, too.
    async fn protected_original(&self, client: &Client, entry: &Entry) -> Result<Option<String>> {
        let name = self.args.name.as_ref().unwrap_or(&entry.name);
        let answer = client.backup_archives(None).await?;
        let is_protected = |target: &pb::BackupTarget| {
            !target.is_of_cluster
                && target.location.as_ref().is_some_and(|one| !one.key_file.is_empty())
        };
        Ok(answer.targets.iter().any(is_protected).then(|| name.clone()))
    }

    /// Adds the saved configuration to an existing `default`, or says that it is missing.
    async fn configure(&self, client: &Client, entry: &Entry) -> Result<()> {
        let missing = entry.missing_in(&client.keyspace(&entry.name).await?);
        let kinds = missing.kinds().join(", ");
        if kinds.is_empty() {
            return Ok(());
        }
        if !self.args.configure_default {
            eprintln!(
                "Warning: default differs from the backup in its {kinds}. To use those of the backup, retry this command with \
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
        check_revision(&file, view.revision().0, revision).map(|()| view)
    };
    tokio::task::spawn_blocking(convert).await.map_err(Exit::failed)?
}

/// Whether clients can use the keyspace. If the operator has named it, the original of the backup does not count.
///
/// # Errors
/// If it exists without the data of the backup, and this command may not replace it.
async fn is_present(client: &Client, entry: &Entry, file: &Path, is_named: bool) -> Result<bool> {
    let Entry { name, content, .. } = entry;
    let saved = match content {
        Content::Saved { revision } => *revision,
        Content::LeftOut { .. } => mvcc::Revision::FIRST.0,
    };
    let request = Request {
        source: Source::Directory,
        is_default: name == DEFAULT_KEYSPACE,
        is_named,
        may_replace_default: false,
    };
    let began = Instant::now();
    loop {
        let keyspace = match client.keyspace(name).await {
            Err(error) if is_not_found(&error) => return Ok(false),
            found => found?,
        };
        let mut existing = Existing {
            is_ready: keyspace.is_ready,
            history: entry.history_of(&keyspace),
            condition: condition(&keyspace, saved),
        };
        if request.is_default
            && keyspace.is_ready
            && keyspace.revision == mvcc::Revision::FIRST.0
            && matches!(existing.condition, Condition::Sound | Condition::Behind)
            && entry.revision().is_ok()
        {
            existing.condition = condition_without_keys(client, file, saved).await?;
        }
        // Without a leader, the report may come from a replica that is behind.
        let may_catch_up =
            keyspace.leader == 0 && began.elapsed() < client.config().request_timeout;
        match decide(request, Some(existing)) {
            Action::Keep => return Ok(true),
            Action::Create | Action::Replace | Action::ReplaceIfUnused => return Ok(false),
            Action::Refuse(Obstacle::Behind) if may_catch_up => tokio::time::sleep(POLL).await,
            Action::Refuse(obstacle) => {
                return Err(Exit::failed(explain(obstacle, name, &keyspace, saved)));
            }
            Action::AwaitJob => unreachable!("only a continuous backup has a job to wait for"),
        }
    }
}

/// The condition of a `default` that has never had a key. Many clusters use it only for their administrators, so its users count, too.
async fn condition_without_keys(client: &Client, file: &Path, saved: i64) -> Result<Condition> {
    let failed =
        |error: &dyn std::fmt::Display| Exit::failed(format!("{}: {error}", file.display()));
    let opened = std::fs::File::open(file).map_err(|error| failed(&error))?;
    let snapshot = bolt::etcd::Snapshot::open(opened, bolt::Limits::default());
    let auth = snapshot.and_then(|snapshot| snapshot.auth()).map_err(|error| failed(&error))?;
    let request = proto::etcdserverpb::AuthStatusRequest {};
    let status: proto::etcdserverpb::AuthStatusResponse =
        client.call(client::Safety::Read, proto::method::auth::STATUS, &request).await?;
    // The revision of the users begins at 1, too.
    Ok(if saved == mvcc::Revision::FIRST.0 && auth.revision <= status.auth_revision.max(1) {
        Condition::Sound
    } else if status.auth_revision <= 1 {
        Condition::Unused
    } else {
        Condition::Behind
    })
}

fn condition(keyspace: &pb::Keyspace, saved: i64) -> Condition {
    match keyspace.state() {
        KeyspaceState::Quarantined => Condition::Quarantined,
        KeyspaceState::Lost if keyspace.failing_ranges.is_empty() => Condition::Lost,
        // The revision is that of the sequencer, which may have survived a data range.
        KeyspaceState::Lost => Condition::LostDataRange,
        _ if keyspace.revision < saved => Condition::Behind,
        _ => Condition::Sound,
    }
}

/// Tells the operator why the command leaves a keyspace as it is, and what to do.
fn explain(obstacle: Obstacle, name: &str, keyspace: &pb::Keyspace, saved: i64) -> String {
    const REPLACE: &str = "To replace it by the backup, delete it and add --reuse-name";
    let is_default = name == DEFAULT_KEYSPACE;
    match obstacle {
        Obstacle::Exists => {
            "it exists. Restore beside it with --as NEW, or delete it and add --reuse-name"
                .to_owned()
        }
        Obstacle::OtherHistory if is_default => {
            "it has another history than the backup. To keep it, add --except default".to_owned()
        }
        Obstacle::OtherHistory => format!("another keyspace has this name. {REPLACE}"),
        Obstacle::Quarantined => {
            "its replicas are quarantined: see \"A keyspace is quarantined\" in docs/guides/runbooks.md"
                .to_owned()
        }
        Obstacle::Lost => match keyspace.failing_ranges.first() {
            Some(range) => format!(
                "range {range} has lost all its replicas. To keep the other ranges, run `quorate backup restore {name} --lost-ranges --from BACKUP`"
            ),
            None => format!("all its replicas are lost. {REPLACE}"),
        },
        Obstacle::Behind => {
            let problem = match keyspace.revision {
                0 => "it exists, but none of its replicas responds".to_owned(),
                found if found == saved => "it lacks changes of users that the backup has".to_owned(),
                found => {
                    format!("it exists at revision {found}, but the backup has revision {saved}")
                }
            };
            if is_default {
                format!(
                    "{problem}. Restore into a new cluster without keys and users, or create the cluster with `quorate snapshot restore` from {name}.db"
                )
            } else {
                format!("{problem}. {REPLACE}")
            }
        }
    }
}
