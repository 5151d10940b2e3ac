//! Connects the crate [`backup`] with the ranges of a shard. `docs/design/backups.md` has the whole picture.
//!
//! | part | work |
//! |---|---|
//! | [`Streams`] | backs up the keyspaces that this shard leads |
//! | `indexers` | on the leader of the catalog: keeps the index of each target |
//! | `coroutines` | runs their coroutines, and those of restores |
//! | `problems` | tells the operator of backups that fail or lag |

mod coroutines;
mod indexers;
mod problems;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use backup::{Action, ArchiveId, Author, Leader, Report, Status, Streams};
use catalog::{BackupAction, BackupChange, BackupSettings, Catalog as _, Coverage, SYSTEM_RANGE};
use cluster_version::ClusterVersion;
use control::Problem;
use keyspace::{Error, Request};
use multiraft::RangeId;
use mvcc::View;
use mvcc::engine::Engine;
use prost::Message as _;

use self::coroutines::Coroutines;
pub use self::coroutines::StoreCall;
use self::indexers::Indexers;
use super::range::table::state_error;
use super::shards::Notice;
use super::task::Then;
use super::{CoreConfig, Fatal, Lane, Shard, TaskKind};

/// The number of streams that one turn assigns, and the number that it reconciles.
const STREAMS_AT_ONCE: usize = 64;

/// The backups of one shard.
pub(super) struct Backups<E: Engine> {
    catalog: catalog::Backups,
    /// The active cluster version when the targets were read. Assignments depend on it.
    version: ClusterVersion,
    /// The ranges whose leader or records have changed since their stream was assigned.
    changed: BTreeSet<RangeId>,
    /// The names of the led keyspaces whose constraints prevent a backup.
    constrained: BTreeMap<RangeId, String>,
    pub(super) streams: Streams,
    indexers: Indexers,
    coroutines: Coroutines<E>,
}

impl<E: Engine> Backups<E> {
    pub(super) fn new(config: &CoreConfig) -> Self {
        Self {
            catalog: catalog::Backups::default(),
            version: ClusterVersion::FIRST,
            changed: BTreeSet::new(),
            constrained: BTreeMap::new(),
            streams: Streams::new(config.machine.seed, config.settings.backup),
            indexers: Indexers::default(),
            coroutines: Coroutines::default(),
        }
    }

    /// The records of a range have changed. A cluster that has never had a backup needs no streams.
    pub(super) fn range_changed(&mut self, range: RangeId) {
        if self.catalog.settings.version > 0 {
            self.changed.insert(range);
        }
    }

    /// The role or the term of a replica has changed, or the replica has ended.
    pub(super) fn role_changed(&mut self, now: Duration, range: RangeId) {
        self.streams.remove(now, range);
        self.range_changed(range);
    }

    /// Reads the targets if they may have changed.
    pub(super) fn handle_catalog(
        &mut self,
        catalog: &View,
        is_replaced: bool,
        led: &BTreeSet<RangeId>,
    ) -> Result<(), Error> {
        let version = catalog.version_record()?.active();
        let is_finalized = std::mem::replace(&mut self.version, version) != version;
        if BackupSettings::of(catalog)? != self.catalog.settings
            || ((is_replaced || is_finalized) && self.catalog.settings.version > 0)
        {
            self.catalog = catalog::Backups::of(catalog)?;
            self.changed.extend(led);
        }
        Ok(())
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        if !self.changed.is_empty() {
            return Some(Duration::ZERO);
        }
        self.streams.next_deadline().into_iter().chain(self.coroutines.next_deadline()).min()
    }

    /// A shard or a peer has sent reports for the leader of the catalog.
    pub(super) fn receive(&mut self, reports: Vec<Report>) {
        for report in reports {
            self.indexers.receive(report);
        }
    }
}

impl<E: Engine> Shard<E> {
    /// Reconciles the streams and uploads the packs that are due. The core calls this in each turn.
    pub(super) fn run_backups(&mut self, now: Duration) -> Result<(), Fatal> {
        for _ in 0..STREAMS_AT_ONCE {
            let Some(range) = self.backups.changed.pop_first() else { break };
            self.assign_stream(now, range)?;
        }
        for _ in 0..STREAMS_AT_ONCE {
            let Some(range) = self.backups.streams.take_due(now) else { break };
            self.reconcile_stream(now, range)?;
        }
        for (target, coroutine) in self.backups.streams.begin_packs(now) {
            let coroutine = coroutine.map(|uploaded| -> Then<E> {
                Box::new(move |core, now| {
                    core.backups.streams.finish_pack(now, uploaded);
                    Ok(())
                })
            });
            self.start_coroutine(TaskKind::Urgent, Arc::new(target.location.clone()), coroutine);
        }
        Ok(())
    }

    fn assign_stream(&mut self, now: Duration, range: RangeId) -> Result<(), Fatal> {
        self.backups.constrained.remove(&range);
        let placed = if self.ranges.led.contains(&range) { self.placed(range)? } else { None };
        let Some(placed) = placed.filter(|placed| placed.range.sequencer().is_none()) else {
            self.backups.streams.remove(now, range);
            return Ok(());
        };
        if catalog::Backups::is_paused(&self.catalog(), &placed.keyspace).map_err(state_error)? {
            self.backups.streams.remove(now, range);
            return Ok(());
        }
        let assignment = self
            .backups
            .catalog
            .assignment(&self.catalog(), &placed.keyspace)
            .map_err(state_error)?;
        let term = self.raft_of(range).term().0;
        self.backups.streams.assign(now, range, term, assignment);
        if matches!(self.backups.catalog.coverage(&placed.keyspace), Coverage::Constrained) {
            self.backups.constrained.insert(range, placed.keyspace.name);
        }
        Ok(())
    }

    /// Whether it is certain that no other node has become the leader of a range by `now`. A node without store liveness has no range
    /// leases, and must trust its role.
    fn certainly_leads(&mut self, now: Duration, range: RangeId) -> bool {
        !self.shared.config.replica.fortify || self.shared.store.lease(range, now).is_some()
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn reconcile_stream(&mut self, now: Duration, range: RangeId) -> Result<(), Fatal> {
        if !self.ranges.led.contains(&range) {
            self.backups.role_changed(now, range);
            return Ok(());
        }
        let time_ms = self.shared.node.unix_time_ms(now);
        let is_certain = self.certainly_leads(now, range);
        let group = self.groups.get(range);
        if time_ms == 0
            || self.backups.changed.contains(&range)
            || group.is_some_and(|group| !group.serving || group.is_corrupt)
        {
            return Ok(());
        }
        // A group that may propose has no long evaluation. A stream does not wait for that, because a tenant may always have one.
        let has_applied_all =
            group.is_none_or(|group| group.may_propose() && group.machine.in_flight() == 0);
        // broken ConfirmsDespiteProposals: let has_applied_all = true;
        let interval = self.shared.node.clock.interval(now);
        let leader = Leader {
            time_ms,
            earliest_ms: interval
                .and_then(|interval| interval.earliest.as_millis().try_into().ok()),
            is_quiet: is_certain && has_applied_all,
            state: group.map(|group| group.machine.state().reader()),
        };
        for action in self.backups.streams.reconcile(now, range, &leader).map_err(state_error)? {
            match action {
                Action::Wake => self.wake(now, range)?,
                Action::Propose(request) => self.ask(now, range, Request::Protect(request)),
                Action::Run(purpose, target, coroutine) => {
                    let coroutine = coroutine.map(move |finished| -> Then<E> {
                        Box::new(move |core, now| {
                            core.backups.streams.finish(now, range, finished);
                            Ok(())
                        })
                    });
                    self.start_for_stream(
                        now,
                        range,
                        purpose,
                        Arc::new(target.location.clone()),
                        coroutine,
                    );
                }
                Action::Leave(archive) => self.leave_archive(now, archive),
                Action::Log(reason) => {
                    tracing::warn!(
                        keyspace = self.groups[range].keyspace,
                        reason,
                        "the backup has a gap, and begins a new chain"
                    );
                }
            }
        }
        Ok(())
    }

    /// Reports the progress of the streams. The leader of the catalog also begins the rounds of its indexers.
    pub(super) fn reconcile_indexes(&mut self, now: Duration) {
        for report in self.backups.streams.take_reports() {
            self.notify(now, Notice::Backups(report));
        }
        let Some(catalog) = self.groups.get(SYSTEM_RANGE).filter(|group| group.serving) else {
            self.backups.indexers = Indexers::default();
            return;
        };
        let author = Author {
            recovery_epoch: self.backups.catalog.settings.recovery_epoch,
            term: catalog.term.0,
            process: self.shared.config.machine.seed,
        };
        if self.backups.indexers.author != author {
            self.backups.indexers = Indexers::new(author);
        }
        let catalog = catalog.machine.view();
        let time_ms = self.shared.node.unix_time_ms(now);
        if self.backups.catalog.settings.version == 0
            || time_ms == 0
            || !self.certainly_leads(now, SYSTEM_RANGE)
        {
            return;
        }
        for (location, coroutine) in
            self.backups.indexers.begin_rounds(now, time_ms, &self.backups.catalog, &catalog)
        {
            let coroutine = coroutine.map(|ended| -> Then<E> {
                Box::new(move |core, now| {
                    core.round_ended(now, ended);
                    Ok(())
                })
            });
            self.start_coroutine(TaskKind::Urgent, location, coroutine);
        }
    }

    fn round_ended(&mut self, now: Duration, ended: indexers::Ended) {
        // While the author has the lease, this cluster has had no later leader.
        if let Some(archive) = ended.shared_archive()
            && self.raft_of(SYSTEM_RANGE).term().0 == self.backups.indexers.author.term
            && self.shared.store.lease(SYSTEM_RANGE, now).is_some()
        {
            self.leave_archive(now, archive);
        }
        self.backups.indexers.finish(ended);
    }

    fn leave_archive(&mut self, now: Duration, archive: ArchiveId) {
        tracing::warn!(%archive, "this archive has another history, so the backups continue in a new one");
        let change = BackupChange {
            action: BackupAction::Leave.into(),
            archive: Some(archive.0),
            nonce: self.shared.config.machine.seed,
            ..BackupChange::default()
        };
        self.notify(now, Notice::Ask(Box::new(change.into())));
    }

    /// In the first shard: passes a report to the leader of the catalog.
    pub(super) fn send_backup_report(&mut self, report: Report) {
        match self.groups[SYSTEM_RANGE].leader {
            Some(leader) if leader != self.shared.config.node => {
                self.shared
                    .frames
                    .head(leader, Lane::Bulk, report.encoded_len())
                    .backups
                    .push(report);
            }
            _ => self.backups.indexers.receive(report),
        }
    }

    /// The time that this shard gives to commits and backups, in milliseconds since 1970, or 0 while it is unknown.
    #[must_use]
    pub fn unix_time_ms(&self, now: Duration) -> u64 {
        self.shared.node.unix_time_ms(now)
    }

    /// The status of a keyspace's backup, if this shard leads it. `range` is its first range.
    #[must_use]
    pub fn backup_status(&self, now: Duration, range: RangeId) -> Option<Status> {
        self.backups.streams.status(range, self.shared.node.unix_time_ms(now))
    }

    pub(super) fn backup_problems(&self, now: Duration) -> Vec<Problem> {
        let time_ms = self.shared.node.unix_time_ms(now);
        let mut found = problems::of_streams(time_ms, self.backups.streams.statuses(time_ms));
        found.extend(problems::of_constraints(self.backups.constrained.values()));
        found.extend(self.backups.indexers.failures(now).map(problems::of_index));
        found
    }
}
