//! Finds a moment among all archives of one cluster. A keyspace has its moments in several if its target or its key has changed.

use api::Failure;
use backup::store::Location;
use backup::{ArchiveId, Resolved};
use keyspace::Code;
use proto::quorate::v1::{self as pb, backup_selection::Moment};

use super::{Candidate, OpenArchive, Store, no_backup, refusal};

/// Leaders may still upload to a target for a moment after the catalog has left it, and their clocks differ.
const LATE_UPLOADS_MS: u64 = 10_000;

/// The archives of a cluster that may have a keyspace, or any keyspace.
pub struct OwnArchives {
    /// Those of [`pb::BackupTargets::targets`].
    pub(crate) present: Vec<Candidate>,
    /// The others, the latest first.
    pub(crate) earlier: Vec<Earlier>,
    is_backed_up: bool,
}

/// An archive to which the keyspace is not backed up now.
pub(crate) struct Earlier {
    pub(crate) candidate: Candidate,
    /// The archive has no later moment. `None` if the cluster still writes to it.
    ended_ms: Option<u64>,
}

impl Earlier {
    /// Says why this archive cannot be used, and how to do without it.
    pub(crate) fn unreadable(&self, failure: &Failure) -> String {
        let cause = failure.message.trim_start_matches("quorate: refused: ");
        let mut text = format!("the earlier {} cannot be read: {cause}", self.candidate);
        if self.ended_ms.is_some() {
            let url = text::shell::word(&self.candidate.store.location().url);
            text += &format!(
                ". If you no longer need the earlier archives at this URL, run `quorate backup disable --url {url}`"
            );
        }
        text
    }
}

/// The latest state that the search has found so far.
struct Found {
    open: OpenArchive,
    state: Resolved,
}

impl OwnArchives {
    /// The archives of an answer to `BackupTargetList`.
    pub fn new(answer: pb::BackupTargets, store_at: impl Fn(Location) -> Store) -> Self {
        let candidate = |target: pb::BackupTarget| Candidate {
            store: store_at(target.location.unwrap_or_default()),
            id: ArchiveId(target.archive),
        };
        let earlier = |target: pb::BackupTarget| Earlier {
            ended_ms: target
                .ended_s
                .map(|s| s.saturating_mul(1000).saturating_add(LATE_UPLOADS_MS)),
            candidate: candidate(target),
        };
        Self {
            present: answer.targets.into_iter().map(candidate).collect(),
            earlier: answer.earlier.into_iter().map(earlier).collect(),
            is_backed_up: answer.is_backed_up,
        }
    }

    /// Opens the archive whose chain with the selected moment is the latest.
    ///
    /// # Errors
    /// If none has the moment, or if one that may have it cannot be read. Corruption must not select an older state.
    pub async fn open(self, selection: &pb::BackupSelection) -> Result<OpenArchive, Failure> {
        let Some(name) = selection.keyspace.as_deref() else {
            return OpenArchive::choose(self.present, None).await;
        };
        let mut search = Search { name, selection, found: None, absence: None };
        for candidate in self.present {
            search.look_into(candidate).await?;
        }
        let wants_newest = selection.moment.is_none() && selection.chain.is_none();
        if self.is_backed_up && (wants_newest || search.found.is_some()) {
            return search.result();
        }
        // A time or a chain has only one state, so an archive that has it makes all others irrelevant.
        let is_unique =
            matches!(selection.moment, Some(Moment::TimeMs(_))) || selection.chain.is_some();
        let mut unreadable = None;
        for earlier in self.earlier {
            if let Some(Found { state, .. }) = &search.found
                && (is_unique || earlier.ended_ms.is_some_and(|ended_ms| ended_ms <= state.time_ms))
            {
                continue;
            }
            if let Err(failure) = search.look_into(earlier.candidate.clone()).await {
                let advice = "--from URL --archive ID names another one";
                unreadable = Some(refusal(format!("{}. {advice}", earlier.unreadable(&failure))));
                if !is_unique {
                    search.found = None;
                    break;
                }
            }
        }
        search.result().map_err(|absence| unreadable.unwrap_or(absence))
    }
}

struct Search<'a> {
    name: &'a str,
    selection: &'a pb::BackupSelection,
    found: Option<Found>,
    /// Why the first archive with the keyspace lacks the moment.
    absence: Option<Failure>,
}

impl Search<'_> {
    async fn look_into(&mut self, candidate: Candidate) -> Result<(), Failure> {
        let open = candidate.open().await?;
        if !open.keyspaces.contains(self.name) {
            return Ok(());
        }
        match open.resolve(self.name, self.selection).await {
            Ok(state)
                if self.found.as_ref().is_none_or(|found| found.state.chain < state.chain) =>
            {
                self.found = Some(Found { open, state });
            }
            Ok(_) => {}
            Err(failure) if failure.code == Code::NotFound => {
                self.absence.get_or_insert(failure);
            }
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    fn result(self) -> Result<OpenArchive, Failure> {
        match self.found {
            Some(found) => Ok(found.open),
            None => Err(self.absence.unwrap_or_else(|| no_backup(Some(self.name)))),
        }
    }
}
