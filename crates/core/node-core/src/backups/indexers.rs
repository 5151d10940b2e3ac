//! Collects the reports for the [`Indexer`] of each target, and begins its rounds.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use backup::store::Location;
use backup::{ArchiveId, Author, BackupError, Coroutine, Indexer, Report, Roster, Round, Running};
use mvcc::{AppliedMark, View};
use prost::Message as _;

use super::problems::FAILING_AFTER;

/// The time between two rounds is the interval of their target, but at most this. Reports arrive at any time of a long interval.
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// Beyond this size, the oldest reports for a target are dropped. It suffices for the tips of 100,000 keyspaces.
const REPORTS_BYTES_MAX: usize = 16 << 20;

/// The result of a round.
pub(super) struct Ended {
    archive: ArchiveId,
    indexer: Indexer,
    result: Result<(), BackupError>,
}

/// The indexer of one target.
#[derive(Default)]
struct Slot {
    url: String,
    /// `None` while a round is running, because the round owns the indexer.
    indexer: Option<Indexer>,
    running: Option<Running>,
    began: Duration,
    reports: VecDeque<Report>,
    reports_bytes: usize,
    /// Since when all rounds have failed, and why the last one has.
    failure: Option<(Duration, String)>,
}

/// See the [module](self). Dropping it cancels the rounds.
#[derive(Default)]
pub(super) struct Indexers {
    slots: BTreeMap<ArchiveId, Slot>,
    /// The first round in a state of the catalog reads the roster for all others.
    roster: Arc<OnceLock<Result<Arc<Roster>, keyspace::Error>>>,
    roster_of: AppliedMark,
    pub(super) author: Author,
}

impl Ended {
    /// The archive, if a later or another leader of a catalog has written its index.
    pub(super) fn shared_archive(&self) -> Option<ArchiveId> {
        (self.result == Err(BackupError::SharedArchive)).then_some(self.archive)
    }
}

impl Indexers {
    pub(super) fn new(author: Author) -> Self {
        Self { author, ..Self::default() }
    }

    pub(super) fn receive(&mut self, report: Report) {
        let Some(slot) = self.slots.get_mut(&ArchiveId(report.archive)) else { return };
        slot.reports_bytes += report.encoded_len();
        slot.reports.push_back(report);
        while slot.reports_bytes > REPORTS_BYTES_MAX
            && let Some(oldest) = slot.reports.pop_front()
        {
            slot.reports_bytes -= oldest.encoded_len();
        }
    }

    /// Returns the rounds that are due. The view must be the newest state of the catalog at this wall-clock time.
    pub(super) fn begin_rounds(
        &mut self,
        now: Duration,
        time_ms: u64,
        backups: &catalog::Backups,
        catalog: &View,
    ) -> Vec<(Arc<Location>, Coroutine<Ended>)> {
        if std::mem::replace(&mut self.roster_of, catalog.applied()) != catalog.applied() {
            self.roster = Arc::default();
        }
        let mut earlier = std::mem::take(&mut self.slots);
        let mut rounds = Vec::new();
        for target in backups.targets.values().map(|record| backups.target(record)) {
            let archive = target.archive;
            let slot =
                self.slots.entry(archive).or_insert(earlier.remove(&archive).unwrap_or_default());
            if slot.running.is_some() || now < slot.began + target.interval.min(PAUSE_MAX) {
                continue;
            }
            slot.url.clone_from(&target.location.url);
            slot.began = now;
            slot.reports_bytes = 0;
            let reports = std::mem::take(&mut slot.reports).into();
            let mut indexer =
                slot.indexer.take().unwrap_or_else(|| Indexer::new(archive, self.author));
            let retention_ms = target.retention.as_secs() * 1000;
            let cache = Arc::clone(&self.roster);
            let catalog = catalog.clone();
            // The next round retries a failed request.
            let coroutine = Coroutine::new(1, async move |io| {
                let result = match cache
                    .get_or_init(move || catalog::Backups::roster(&catalog).map(Arc::new))
                    .clone()
                {
                    Ok(roster) => {
                        indexer
                            .run(&io, Round { reports, roster, time_ms, now, retention_ms })
                            .await
                    }
                    Err(error) => Err(error.into()),
                };
                Ended { archive, indexer, result }
            });
            slot.running = Some(coroutine.running());
            rounds.push((Arc::new(target.location.clone()), coroutine));
        }
        rounds
    }

    pub(super) fn finish(&mut self, Ended { archive, indexer, result }: Ended) {
        let slot = self.slots.get_mut(&archive).expect("a round ends with its target");
        slot.running = None;
        slot.indexer = Some(indexer);
        let since = slot.failure.take().map_or(slot.began, |(since, _)| since);
        slot.failure = result.err().map(|error| (since, error.to_string()));
    }

    /// The URLs of the targets whose rounds keep failing, with the last errors.
    pub(super) fn failures(&self, now: Duration) -> impl Iterator<Item = (&str, &str)> {
        self.slots.values().filter_map(move |slot| {
            let (since, error) = slot.failure.as_ref()?;
            (now >= *since + FAILING_AFTER).then_some((slot.url.as_str(), error.as_str()))
        })
    }
}
