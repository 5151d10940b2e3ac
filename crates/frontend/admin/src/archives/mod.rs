//! Reads continuous backups for an operator. A node runs this code for the service `Backups`, and the command line runs it without a cluster.
//!
//! - `store` drives the coroutines of the crate `backup` on threads of their own.
//! - This module finds the archive and the state that an operator means, and `own` does so among those of one cluster.
//! - `inspect` lists, verifies and erases chains, and `state` reads one whole state.
//!
//! Errors name the object that could not be used.

mod events;
mod inspect;
mod omissions;
mod own;
mod state;
mod store;

use std::collections::BTreeSet;
use std::sync::Arc;

use api::Failure;
use backup::{Archive, ArchiveId, BackupError, ChainId, Moment, Resolved};
use proto::quorate::v1::{self as pb, backup_selection};

pub use self::events::Events;
pub use self::inspect::{Expected, Inspection, inspect};
pub use self::omissions::omissions;
pub use self::own::OwnArchives;
pub use self::state::export;
pub(crate) use self::state::read_state;
pub use self::store::Store;

/// An error describes at most this many archives, and this many keyspaces of each.
const DESCRIBED_MAX: usize = 8;

/// An archive that may have what an operator looks for.
#[derive(Clone)]
pub struct Candidate {
    /// Where it is.
    pub store: Store,
    /// Its id.
    pub id: ArchiveId,
}

/// An archive with its index and the names of its keyspaces. Clones share them.
#[derive(Clone)]
pub struct OpenArchive {
    pub(crate) store: Store,
    pub(crate) archive: Arc<Archive>,
    pub(crate) keyspaces: Arc<BTreeSet<String>>,
    id: ArchiveId,
}

/// A request that cannot succeed until the operator changes something.
pub(crate) fn refusal(text: impl ToString) -> Failure {
    keyspace::Error::Unsafe(text.to_string()).into()
}

impl std::fmt::Display for Candidate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "archive {} at {}", self.id, self.store.location().url)
    }
}

impl Candidate {
    /// The archives in a store, or only the `wanted` one. There is at least one.
    pub async fn all_in(store: &Store, wanted: Option<ArchiveId>) -> Result<Vec<Self>, Failure> {
        let mut ids = store.run(async |io| Archive::all(&io).await).await?;
        ids.retain(|&id| wanted.is_none_or(|wanted| wanted == id));
        if ids.is_empty() {
            let url = &store.location().url;
            return Err(refusal(match wanted {
                Some(id) => {
                    format!("{url} has no archive {id}: see `quorate backup list --from URL`")
                }
                None => format!(
                    "{url} has no continuous backup: use the URL of `quorate backup enable`"
                ),
            }));
        }
        Ok(ids.into_iter().map(|id| Self { store: store.clone(), id }).collect())
    }

    async fn open(&self) -> Result<OpenArchive, Failure> {
        let Self { store, id } = self.clone();
        let opened = self.store.run(async move |io| {
            let archive = Archive::open(&io, id).await?;
            let keyspaces = archive.keyspaces(&io).await?;
            if let Some(first) = keyspaces.first() {
                archive.check_format(&io, first).await?;
            }
            Ok(OpenArchive { store, id, archive: archive.into(), keyspaces: keyspaces.into() })
        });
        opened.await
    }
}

impl OpenArchive {
    /// Opens the only candidate that has the keyspace, or that has any keyspace if none is named. Fails if there are several, or none.
    ///
    /// An archive that cannot be opened counts as a match, too. Otherwise corruption or a wrong key could select the data of another
    /// cluster.
    pub async fn choose(
        candidates: Vec<Candidate>,
        keyspace: Option<&str>,
    ) -> Result<Self, Failure> {
        let mut chosen = Err(no_backup(keyspace));
        let mut descriptions = Vec::new();
        for candidate in candidates {
            let opened = candidate.open().await;
            descriptions.push(match &opened {
                Ok(open) if open.names(keyspace).is_empty() => continue,
                Ok(OpenArchive { keyspaces, .. }) => {
                    let names: Vec<_> = keyspaces.iter().take(DESCRIBED_MAX).cloned().collect();
                    let more = if names.len() < keyspaces.len() { ", ..." } else { "" };
                    format!("{candidate} with {}{more}", names.join(", "))
                }
                Err(failure) => format!("{candidate}, which cannot be read: {}", failure.message),
            });
            chosen = opened;
            if descriptions.len() == DESCRIBED_MAX {
                break;
            }
        }
        if descriptions.len() > 1 {
            return Err(refusal(format!(
                "several archives are possible. `quorate backup list --from URL` shows their times. Choose one with --from URL --archive ID:\n  {}",
                descriptions.join("\n  ")
            )));
        }
        chosen
    }

    /// The same archive, without its index.
    #[must_use]
    pub fn candidate(&self) -> Candidate {
        Candidate { store: self.store.clone(), id: self.id }
    }

    /// Whether the last index says that a cluster backs up this keyspace.
    #[must_use]
    pub fn is_written(&self, keyspace: &str) -> bool {
        self.archive.is_written(keyspace)
    }

    /// The names of all keyspaces, or only the wanted one.
    fn names(&self, wanted: Option<&str>) -> Vec<String> {
        match wanted {
            Some(name) => Vec::from_iter(self.keyspaces.get(name).cloned()),
            None => self.keyspaces.iter().cloned().collect(),
        }
    }

    pub(crate) fn describe(&self) -> pb::BackupArchive {
        pb::BackupArchive {
            id: self.id.0,
            url: self.store.location().url.clone(),
            complete_ms: self.archive.complete_ms(),
        }
    }

    /// Finds the restore point of one keyspace for a selection: its newest state, or that at a revision or a time.
    pub(crate) async fn resolve(
        &self,
        keyspace: &str,
        selection: &pb::BackupSelection,
    ) -> Result<Resolved, Failure> {
        let moment = match selection.moment {
            None => Moment::Newest,
            Some(backup_selection::Moment::Revision(revision)) => Moment::Revision(revision),
            Some(backup_selection::Moment::TimeMs(time_ms)) => Moment::Time(time_ms),
        };
        let chain =
            selection.chain.as_deref().map(str::parse::<ChainId>).transpose().map_err(refusal)?;
        let archive = Arc::clone(&self.archive);
        let keyspace = keyspace.to_owned();
        self.store.run(async move |io| archive.resolve(&io, &keyspace, moment, chain).await).await
    }
}

/// L7: Refuses to restore by time if the keyspace followed a source at that time. A copy records when each write arrived, so nothing proves
/// that it had all writes that the source had accepted by then.
pub(crate) fn check_time(
    resolved: &Resolved,
    selection: &pb::BackupSelection,
) -> Result<(), Failure> {
    let has_time = matches!(selection.moment, Some(backup_selection::Moment::TimeMs(_)));
    if has_time && resolved.role == backup::Role::Following {
        return Err(refusal(format!(
            "at this time, keyspace {} followed a source, and may have lacked its writes. --rev {} restores what had arrived",
            resolved.point.keyspace(),
            resolved.point.revision
        )));
    }
    Ok(())
}

fn no_backup(keyspace: Option<&str>) -> Failure {
    let whose =
        keyspace.map_or_else(|| "any keyspace".to_owned(), |name| format!("keyspace {name}"));
    BackupError::Absent(format!("there is no backup of {whose}: see `quorate backup list`")).into()
}

/// Builds the event that reports the restored state of a keyspace.
pub(crate) fn restored(keyspace: &str, resolved: &Resolved) -> pb::BackupRestored {
    pb::BackupRestored {
        keyspace: keyspace.to_owned(),
        chain: resolved.chain.to_string(),
        revision: resolved.point.revision,
        time_ms: Some(resolved.time_ms),
        ..Default::default()
    }
}
