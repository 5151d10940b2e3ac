//! Lists, verifies or erases the chains of keyspaces. Corruption in one keyspace or archive does not stop the work on the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::Failure;
use backup::{BackupError, ChainInfo, Io, Moment};
use proto::quorate::v1 as pb;
use proto::quorate::v1::backup_event::Kind;
use tokio::task::JoinSet;

use super::{Candidate, Events, OpenArchive, no_backup, read_state};

/// What to do with the backups of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inspection {
    /// Reports its chains.
    List,
    /// Reads all objects, and the newest state.
    Verify,
    /// Erases its chains. The caller has checked that no cluster writes them.
    Delete,
}

impl Inspection {
    /// The number of keyspaces to inspect concurrently. It is low except for a list, because a verification needs as much memory as a
    /// restore.
    fn keyspaces_at_once(self) -> usize {
        if self == Self::List { 8 } else { 2 }
    }
}

/// The keyspaces that a cluster backs up to each archive. Without this list, a verification could not notice that their objects were
/// deleted.
pub type Expected = BTreeMap<backup::ArchiveId, BTreeSet<String>>;

/// Inspects one keyspace, or all, in each of these archives. Returns an error only if no archive has the keyspace. Other failures are
/// reported as events.
pub async fn inspect(
    inspection: Inspection,
    candidates: Vec<Candidate>,
    keyspace: Option<&str>,
    mut expected: Expected,
    events: Events,
) -> Result<(), Failure> {
    let mut is_absent = true;
    for candidate in candidates {
        let expected = expected.remove(&candidate.id).unwrap_or_default();
        let mut opened = candidate.open().await;
        if let Ok(open) = &mut opened {
            Arc::make_mut(&mut open.keyspaces).extend(expected.iter().cloned());
        }
        let result = match opened {
            Ok(open) if keyspace.is_some_and(|name| !open.keyspaces.contains(name)) => continue,
            Ok(open) => {
                inspect_archive(inspection, &open, open.names(keyspace), &expected, &events).await
            }
            Err(failure) => Err(failure),
        };
        is_absent = false;
        if let Err(failure) = result {
            events.fail(&candidate.to_string(), failure).await;
        }
    }
    if is_absent { Err(no_backup(keyspace)) } else { Ok(()) }
}

/// Inspects the named keyspaces of one archive. Stops at the first failure of the object store, which would recur for each keyspace.
async fn inspect_archive(
    inspection: Inspection,
    open: &OpenArchive,
    names: Vec<String>,
    expected: &BTreeSet<String>,
    events: &Events,
) -> Result<(), Failure> {
    events.send(Kind::Archive(open.describe())).await;
    let count = names.len();
    let mut names = names.into_iter();
    let mut running = JoinSet::new();
    loop {
        for name in names.by_ref().take(inspection.keyspaces_at_once() - running.len()) {
            let store = open.store.clone();
            let visit = Visit {
                open: open.clone(),
                is_expected: expected.contains(&name),
                name,
                events: events.clone(),
                found: Vec::new(),
            };
            running.spawn(async move { store.run(|io| visit.run(io, inspection)).await });
        }
        let Some(found) = running.join_next().await else { return Ok(()) };
        for event in found.map_err(|error| Failure::internal(error.to_string()))?? {
            events.send(event).await;
        }
        events.progress(|| format!("{} of {count} keyspaces", count - names.len() - running.len()));
    }
}

/// The work on one keyspace.
struct Visit {
    open: OpenArchive,
    name: String,
    /// Whether it is a failure if the keyspace has no base.
    is_expected: bool,
    events: Events,
    found: Vec<Kind>,
}

impl Visit {
    async fn run(mut self, io: Io, inspection: Inspection) -> Result<Vec<Kind>, BackupError> {
        let result = match inspection {
            Inspection::List => self.list(&io).await,
            Inspection::Verify => self.verify(&io).await,
            Inspection::Delete => self.forget(&io).await,
        };
        match result {
            Err(error) if error.is_temporary() => return Err(error),
            Err(error) => self.fail(&error),
            Ok(()) => {}
        }
        Ok(self.found)
    }

    fn fail(&mut self, error: &BackupError) {
        self.found.push(Kind::Failure(pb::BackupFailure {
            subject: self.name.clone(),
            error: error.to_string(),
        }));
    }

    /// Returns the chains of the keyspace whose ends are intact, and reports the others as failures.
    async fn chains(&mut self, io: &Io) -> Result<Vec<ChainInfo>, BackupError> {
        let all = self.open.archive.chains(io, &self.name).await?;
        if all.is_empty() {
            let text =
                format!("keyspace {} has no full backup, so it cannot be restored", self.name);
            if self.is_expected {
                return Err(BackupError::Absent(text));
            }
            self.found.push(Kind::Warning(text));
        }
        let mut intact = Vec::new();
        for chain in all {
            match chain {
                Ok(chain) => intact.push(chain),
                Err(error) => self.fail(&error),
            }
        }
        Ok(intact)
    }

    async fn list(&mut self, io: &Io) -> Result<(), BackupError> {
        let mut previous: Option<ChainInfo> = None;
        for chain in self.chains(io).await? {
            let first = chain.bases[0];
            let is_before_gap =
                |one: &ChainInfo| one.id.range == chain.id.range && one.complete_ms < first.time_ms;
            self.found.push(Kind::Chain(pb::BackupChain {
                archive: self.open.id.0,
                keyspace: self.name.clone(),
                id: chain.id.to_string(),
                first_revision: first.revision,
                last_revision: chain.revision,
                first_ms: first.time_ms,
                last_ms: chain.complete_ms.max(first.time_ms),
                deleted_ms: chain.deleted_ms,
                gap_since_ms: previous.filter(is_before_gap).map(|one| one.complete_ms),
            }));
            previous = Some(chain);
        }
        Ok(())
    }

    async fn verify(&mut self, io: &Io) -> Result<(), BackupError> {
        let mut total = pb::BackupVerified { keyspace: self.name.clone(), ..Default::default() };
        for chain in self.chains(io).await? {
            let progress = |done, all| {
                self.events.progress(|| format!("{}: {done} of {all} segments", self.name))
            };
            let verified = chain.verify(io, progress).await?;
            total.objects += verified.objects;
            total.bytes = total.bytes.saturating_add(verified.bytes);
            for error in &verified.errors {
                self.fail(error);
            }
        }
        // Skip the state if corruption was found, because reading it would only report the same object again.
        if self.found.is_empty() {
            let point =
                self.open.archive.resolve(io, &self.name, Moment::Newest, None).await?.point;
            let keys = read_state(io, &self.name, &point, &self.open.store.limits, &self.events)
                .await?
                .keys;
            self.found.push(Kind::Verified(pb::BackupVerified {
                revision: point.revision,
                keys,
                ..total
            }));
        }
        Ok(())
    }

    async fn forget(&mut self, io: &Io) -> Result<(), BackupError> {
        let chains = self.open.archive.forget(io, &self.name).await?;
        self.found.push(Kind::Forgotten(chains as u64));
        Ok(())
    }
}
