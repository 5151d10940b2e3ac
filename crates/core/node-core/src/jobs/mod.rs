//! The work that a node does on its own initiative, or for a [job](catalog::Job).
//!
//! | part | work |
//! |---|---|
//! | `loader` | in the first shard, as [`control`] commands: writes the data of new keyspaces: copies, restores, and the first user |
//! | `copies` | reads the data of a copy from the ranges of other nodes |
//! | `checks` | begins corruption checks, and hashes states for them |
//! | `compactor` | compacts the histories of keyspaces |
//! | `protected_revision` | limits what keyspaces keep for their backups |
//!
//! Each part is a closed type that takes facts and returns decisions. This module connects the parts with the ranges.

mod checks;
mod compactor;
mod copies;
mod loader;
mod protected_revision;

use std::collections::BTreeSet;
use std::time::Duration;

use backup::{Coroutine, NewRange};
use catalog::{
    AdministratorsChange, Catalog as _, CopiedAdministrators, JobState, KeyspaceId, LoadedState,
    SYSTEM_RANGE, Work,
};
use control::{LoadError, Permit, Reconciliation};
use keyspace::split::history::{Cut, Holds, Source};
use keyspace::split::{Layout, Totals};
use keyspace::{Administrators, Error, Origin, Request};
use multiraft::RangeId;
use mvcc::View;
use mvcc::engine::Engine;
use proto::etcdserverpb::CompactionRequest;

pub use catalog::AutoCompaction;
pub use checks::CheckSchedule;
pub(super) use checks::Checks;
pub(super) use copies::RangeCopy;
pub use loader::Loader;

use super::{Fatal, Shard, Task, TaskKind, Token};
use crate::ShardId;
use crate::boot::partitions_of;
use crate::disk::backlog::RANGES_AT_ONCE;
use crate::range::long::Busy;
use crate::range::table::state_error;
use crate::shards::{Body, slots::Slot};
use compactor::{Compactor, Due};

/// The tokens from this one on belong to loads. The rest of a token is the job for a read index, and the new range for a query.
const FIRST_LOAD_TOKEN: u64 = 1 << 63;

/// How often a restore sends a request to its store, before the job tries another node.
const RESTORE_ATTEMPTS: u32 = 8;

/// The parts that no single range needs.
#[derive(Default)]
pub(super) struct Jobs {
    pub(super) compactor: Compactor,
    /// The ranges whose read index a copy waits for, by job.
    sources: std::collections::BTreeMap<u64, RangeId>,
    administrators: Reconciliation<CopiedAdministrators>,
    /// The last range of the previous regular visit, if more follow.
    visited: Option<RangeId>,
    /// The size of the flushed memtables that the long evaluations of the ranges up to `visited` keep in memory.
    evaluations_pinned_bytes: usize,
}

/// Keeps the history that the `changed` jobs need, or all jobs.
pub(super) fn handle_holds(
    holds: &mut Holds,
    catalog: &View,
    changed: Option<&BTreeSet<u64>>,
) -> Result<(), Error> {
    let jobs = match changed {
        Some(jobs) => jobs.clone(),
        None => catalog.running_jobs()?.iter().map(|job| job.id).chain(holds.jobs()).collect(),
    };
    for id in jobs {
        holds.set_job(id, held_by(catalog, catalog.job(id)?.as_ref())?);
    }
    Ok(())
}

/// The history that a job still needs, and the ranges that have it.
fn held_by(
    catalog: &View,
    job: Option<&catalog::Job>,
) -> Result<Option<(Cut, Vec<RangeId>)>, Error> {
    let running = job.filter(|job| job.state() == JobState::Running);
    let Some(Work::Load(load)) = running.and_then(|job| job.work.as_ref()) else { return Ok(None) };
    if load.is_loaded {
        return Ok(None);
    }
    let Some(state) = &load.state else { return Ok(None) };
    let source = catalog.keyspace(KeyspaceId(load.source))?;
    Ok(source.map(|source| (state.cut, source.ranges().skip(source.is_split().into()).collect())))
}

impl<E: Engine> Shard<E> {
    /// Sends the requests that are due. The core calls this in each turn.
    pub(super) fn run_jobs(&mut self, now: Duration) -> Result<(), Fatal> {
        let pause = self.shared.config.replica.election_timeout;

        for (range, report) in self.shared.checks.reports(now, pause) {
            self.ask(now, range, Request::ReportHash(report));
        }
        if std::mem::take(&mut self.shared.users_changed) {
            self.copy_administrators(now)?;
        }
        Ok(())
    }

    /// Passes work to other threads. The core calls this when the reads of a turn are complete.
    pub(super) fn start_job_tasks(&mut self, now: Duration) -> Result<(), Fatal> {
        let is_own = |(token, _): &mut (Token, _)| token.0 >= FIRST_LOAD_TOKEN;
        for (token, result) in self.shared.output.ready.extract_if(.., is_own).collect::<Vec<_>>() {
            let job = token.0 - FIRST_LOAD_TOKEN;
            let result = result.and_then(|()| self.source_of(job));
            self.jobs.sources.remove(&job);
            self.tell(now, ShardId::FIRST, Body::Source { job, result })?;
        }
        self.continue_copies();
        let Some((range, mut report, view)) =
            self.shared.checks.next_hash(now, || self.slots.take(Slot::Hash))
        else {
            return Ok(());
        };
        self.shared.output.tasks.push(Task::paced(TaskKind::Hash, move |pause| {
            let hash = keyspace::Check::hash(&view, pause);
            Box::new(move |core, now| {
                report.hash = hash.map_err(state_error)?;
                core.shared.checks.hashed(now, range, report, core.shared.config.settings.shards);
                core.slots.release(Slot::Hash);
                Ok(())
            })
        }));
        Ok(())
    }

    /// Obtains a read index for the source of a copy.
    pub(super) fn read_source(
        &mut self,
        now: Duration,
        job: u64,
        range: catalog::RangeRef,
    ) -> Result<(), Fatal> {
        self.jobs.sources.insert(job, range.id);
        self.read_index(now, range, Token(FIRST_LOAD_TOKEN + job))
    }

    /// The state that a job copies, and its size.
    fn source_of(&mut self, job: u64) -> Result<(View, u64), Error> {
        let group = self
            .jobs
            .sources
            .get(&job)
            .and_then(|&range| self.groups.get_mut(range))
            .ok_or(Error::NoReplica)?;
        let view = group.machine.view();
        let size_bytes = group.size_bytes()?.max(Totals::of(&view)?.size_bytes);
        Ok((view, size_bytes))
    }

    pub(super) fn start_load(
        &mut self,
        now: Duration,
        permit: Permit,
        source: Option<View>,
    ) -> Result<(), Fatal> {
        let Some(loader) = self.loader(now, permit) else { return Ok(()) };
        if let Some(source) = loader.permit.load.backup.clone() {
            self.begin_restore(loader, *source);
            return Ok(());
        }
        let mut is_split = !matches!(loader.role, NewRange::Whole);
        if let Some(view) = &source {
            let needs = Source::needed_revisions(view).map_err(state_error)?;
            is_split |= Layout::of(view).map_err(state_error)?.is_some();
            if is_split {
                loader
                    .permit
                    .progress
                    .state
                    .get_or_init(|| LoadedState { cut: Cut::of(view), needs });
            }
        }
        if is_split && loader.permit.load.source != 0 {
            self.begin_copy(loader, source);
            return Ok(());
        }
        self.shared.output.tasks.push(Task::paced(loader.task_kind(), move |pause| {
            let range = loader.range();
            let result = match source {
                Some(view) => loader.load(
                    &mut view.export_copy().map(|chunk| Ok(chunk?)),
                    Origin::Cluster,
                    pause,
                ),
                None => loader.load_nothing(),
            };
            Box::new(move |core, _| {
                core.load_ended(range, result);
                Ok(())
            })
        }));
        Ok(())
    }

    fn begin_restore(
        &mut self,
        loader: Loader<E>,
        catalog::BackupSource { location, point, .. }: catalog::BackupSource,
    ) {
        let range = loader.range();
        let kind = loader.task_kind();
        let limits = self.shared.config.settings.backup;
        let coroutine = Coroutine::new(RESTORE_ATTEMPTS, async move |io| {
            loader.restore(&io, &point, &limits).await
        });
        let coroutine = coroutine.map(move |result| -> super::task::Then<E> {
            Box::new(move |core, _| {
                core.load_ended(range, result);
                Ok(())
            })
        });
        self.start_coroutine(kind, location.into(), coroutine);
    }

    fn role_and_quota(&self, permit: &Permit) -> Result<(NewRange, catalog::ImportQuota), Error> {
        let catalog = self.catalog();
        let catalog::Placed { keyspace, range } =
            catalog.placed(permit.range)?.ok_or(Error::JobCancelled)?;
        let role = match range.sequencer() {
            Some(_) => NewRange::Data(range.span()),
            None if keyspace.is_split() => NewRange::Sequencer(catalog.layout(&keyspace)?),
            None => NewRange::Whole,
        };
        Ok((role, permit.load.quota(&keyspace, &self.shared.config.machine.limits)))
    }

    /// Returns the loader for a permit. If its range no longer exists, ends the load and returns `None`.
    fn loader(&mut self, now: Duration, mut permit: Permit) -> Option<Loader<E>> {
        if let Some(fork) = &mut permit.load.fork {
            let seed = self.shared.config.machine.seed ^ permit.range.0;
            *fork = fork.at(self.shared.node.unix_time_ms(now), seed);
        }
        let (role, quota) = self
            .role_and_quota(&permit)
            .map_err(|error| self.load_ended(permit.range, Err(error.into())))
            .ok()?;
        // The shard of the range bootstraps the replica on this partition, or clears it.
        let [partition, _] = partitions_of(permit.range);
        match self.shared.config.settings.shards.of_range(&self.catalog(), permit.range) {
            ShardId::FIRST => self.ranges.partitions.insert(partition),
            owner => {
                let siblings = &mut self.shared.node.first_mut()?.siblings;
                siblings.assign(permit.range, owner).partitions.insert(partition)
            }
        };
        let target = self.import_target(permit.range, partition);
        Some(Loader {
            target,
            limits: self.shared.config.machine.limits.clone(),
            permit,
            role,
            quota,
        })
    }

    pub(super) fn hand_out_loader(
        &mut self,
        now: Duration,
        job: u64,
        token: Token,
    ) -> Result<(), Fatal> {
        self.handle_catalog(now)?;
        let first = self.shared.node.first_mut().ok_or(Fatal::WrongShard)?;
        let loader = first.control.permit_restore(job).and_then(|permit| self.loader(now, permit));
        self.shared.output.loaders.push((token, loader));
        Ok(())
    }

    pub(super) fn load_ended(&mut self, range: RangeId, result: Result<(), LoadError>) {
        if let Some(first) = self.shared.node.first_mut() {
            first.control.load_ended(range, result);
        }
        self.engine_was_written();
    }

    /// If this node leads `default`, sends its administrators to the catalog, unless that has them.
    pub(super) fn copy_administrators(&mut self, now: Duration) -> Result<(), Fatal> {
        let group = self.lifecycle.default_range.and_then(|range| self.groups.get(range));
        let Some(group) = group.filter(|group| group.serving && !group.is_corrupt) else {
            return Ok(());
        };
        let view = group.machine.view();
        let range = group.range;
        let generation = group.generation;
        let state = CopiedAdministrators::new(
            range,
            generation,
            Administrators::version_of(&view).map_err(state_error)?,
        );
        let is_copied = self.catalog().administrators().map_err(state_error)?.includes(&state);
        if !is_copied
            && self.jobs.administrators.is_due(
                now,
                &state,
                self.shared.config.replica.election_timeout,
            )
        {
            self.shared.output.tasks.push(Task::once(TaskKind::Plan, move || {
                let found = Administrators::of(&view);
                Box::new(move |core, now| {
                    core.ask(
                        now,
                        SYSTEM_RANGE,
                        AdministratorsChange::new(range, generation, found.map_err(state_error)?),
                    );
                    Ok(())
                })
            }));
        }
        Ok(())
    }

    /// This shard's limit for the flushed memtables that waiting checks pin. Long evaluations may pin as much.
    fn pinned_bytes_max(&self) -> usize {
        let config = &self.shared.config;
        config.memtable_flushes.memtable_bytes_max / 4 / config.settings.shards.get()
    }

    /// Counts the flushed memtables that corruption checks pin, and gives up the waiting checks that exceed the limit.
    pub(crate) fn limit_pinned_by_checks(&mut self) {
        let given_up = self.shared.checks.limit_pinned(self.pinned_bytes_max());
        if !given_up.is_empty() {
            tracing::info!(
                checks = given_up.len(),
                "leaving out corruption checks that keep too much memory while they wait"
            );
            self.free_with_files(given_up);
        }
    }

    /// Restarts the long evaluations that would let those of all ranges pin more than `bytes_max` of flushed memtables.
    fn limit_pinned_by_evaluations(
        &mut self,
        now: Duration,
        next: &[RangeId],
        bytes_max: usize,
    ) -> Result<(), Fatal> {
        if self.jobs.visited.is_none() {
            self.jobs.evaluations_pinned_bytes = 0;
        }
        for &range in next {
            let busy = self.groups.get(range).and_then(|group| group.busy.as_ref());
            let bytes = self.jobs.evaluations_pinned_bytes + busy.map_or(0, Busy::pinned_bytes);
            if bytes <= bytes_max {
                self.jobs.evaluations_pinned_bytes = bytes;
                continue;
            }
            let keyspace = self.placed(range)?.map(|placed| placed.keyspace.name);
            tracing::info!(
                keyspace,
                range = range.0,
                "restarting a long request to free its memtables"
            );
            if let Some(mut turn) = self.turn(range) {
                turn.restart_long(now);
            }
        }
        Ok(())
    }

    /// The work that is not urgent. It visits only ranges that are awake.
    pub(super) fn visit_ranges(&mut self, now: Duration) -> Result<(), Fatal> {
        let super::CoreSettings { auto_compaction, checks, .. } = self.shared.config.settings;
        let of_cluster = self.catalog().settings().map_err(state_error)?.default_compaction;
        self.jobs.compactor.set_default(now, of_cluster.mode().unwrap_or(auto_compaction));
        self.shared.holds.expire(now);
        let unix_time_s = self.shared.node.unix_time_s;
        let mut visited = Vec::new();
        let mut due = Vec::new();
        for (range, group) in self.groups.iter_after(self.jobs.visited).take(RANGES_AT_ONCE) {
            visited.push(range);
            let state = group.machine.state();
            if range != SYSTEM_RANGE && !group.is_data_range() {
                self.jobs.compactor.observe(
                    now,
                    range,
                    group.auto_compaction,
                    state.revision().0,
                    state.compacted().0,
                );
                // Before it hears of a leader, this node may not have compared its clock with any other.
                if group.leader.is_some() {
                    self.jobs.compactor.recall(now, range, |age| {
                        let age_ms = age.as_millis().try_into().ok()?;
                        let time_ms = self.shared.node.unix_time_ms(now).checked_sub(age_ms)?;
                        Some(keyspace::times::revision_at(&state.view(), time_ms).ok()?.0)
                    });
                }
            }
            let has_peers = || self.raft_of(range).peers().next().is_some();
            if group.may_propose()
                && checks.is_due(unix_time_s, &group.check, state.compacted().0)
                && has_peers()
            {
                due.push(range);
            }
        }
        let mut reports = Vec::new();
        for &range in &visited {
            reports.extend(self.observe_refusal(now, range).map_err(state_error)?);
            self.free_compacted_space(range).map_err(state_error)?;
            self.limit_protected_history(now, range).map_err(state_error)?;
        }
        self.change_placements(now, reports);
        self.limit_pinned_by_evaluations(now, &visited, self.pinned_bytes_max())?;
        self.jobs.visited = visited.get(RANGES_AT_ONCE - 1).copied();
        self.limit_pinned_by_checks();
        for range in due.into_iter().take(self.shared.checks.free_places(now)) {
            self.ask(now, range, Request::BeginCheck(unix_time_s));
        }
        self.compact_due_ranges(now)
    }

    fn compact_due_ranges(&mut self, now: Duration) -> Result<(), Fatal> {
        for (range, due) in self.jobs.compactor.due(now) {
            if !self.ranges.led.contains(&range) {
                continue;
            }
            let keyspace = self.placed(range)?.map(|placed| placed.keyspace);
            // A copy repeats the compactions of its source.
            if keyspace.as_ref().is_some_and(|keyspace| keyspace.follow_job != 0) {
                continue;
            }
            self.wake(now, range)?;
            if let Due::Compact(revision) = due {
                let keyspace = keyspace.map(|keyspace| keyspace.name);
                tracing::info!(keyspace, revision, "compacting");
                let request = CompactionRequest { revision, physical: false };
                self.ask(now, range, Request::Compact(request));
            }
        }
        Ok(())
    }
}
