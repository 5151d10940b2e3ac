//! The work that a node does on its own initiative, or for a [job](catalog::Job).
//!
//! | part | work |
//! |---|---|
//! | `loads`, `loader` | writes the data of new keyspaces: copies, restores, and the first user |
//! | `copies` | reads the data of a copy from the ranges of other nodes |
//! | `checks` | begins corruption checks, and hashes states for them |
//! | `compactor` | compacts the histories of keyspaces |
//! | `upkeep` | keeps the node's description, and the administrators of `default`, in the catalog |
//!
//! Each part is a closed type that takes facts and returns decisions. This module connects the parts with the ranges.

mod checks;
mod compactor;
mod copies;
mod loader;
mod loads;
mod upkeep;

use std::collections::BTreeSet;
use std::time::Duration;

use catalog::{
    AdministratorsChange, Catalog as _, CopiedAdministrators, JobState, KeyspaceId, LoadedState,
    Publish, SYSTEM_RANGE, Work,
};
use etcd::split::history::{Cut, Holds, Source};
use etcd::split::{Layout, Totals};
use etcd::{Administrators, Error, Origin, Request};
use multiraft::RangeId;
use mvcc::View;
use mvcc::engine::Engine;
use proto::etcdserverpb::CompactionRequest;

pub use checks::CheckSchedule;
pub(super) use checks::Checks;
pub use compactor::AutoCompaction;
pub(super) use copies::RangeCopy;
pub use loader::{LoadError, Loader};

use super::{Core, CoreConfig, Fatal, Task, TaskKind, Token};
use crate::boot::partitions_of;
use crate::core::disk::backlog::RANGES_AT_ONCE;
use crate::core::range::table::state_error;
use compactor::Compactor;
use loader::NewRange;
use loads::{Loads, Permit};
use upkeep::Upkeep;

/// The tokens from this one on belong to loads. The rest of a token is the job for a read index, and the new range for a query.
const FIRST_LOAD_TOKEN: u64 = 1 << 63;

/// The parts that no single range needs.
#[derive(Default)]
pub(super) struct Jobs {
    pub(super) loads: Loads,
    pub(super) compactor: Compactor,
    description: Option<Publish>,
    published: Upkeep<Publish>,
    administrators: Upkeep<CopiedAdministrators>,
    /// The last range of the previous regular visit, if more follow.
    visited: Option<RangeId>,
}

impl Jobs {
    /// Reads the records of the `changed` jobs, or of all.
    pub(super) fn follow(
        &mut self,
        now: Duration,
        catalog: &View,
        changed: Option<BTreeSet<u64>>,
        config: &CoreConfig,
        holds: &mut Holds,
    ) -> Result<(), Error> {
        let all = || {
            Ok::<_, Error>(
                catalog
                    .running_jobs()?
                    .iter()
                    .map(|job| job.id)
                    .chain(self.loads.jobs())
                    .chain(holds.jobs())
                    .collect(),
            )
        };
        for id in changed.map_or_else(all, Ok)? {
            let job = catalog.job(id)?;
            holds.set_job(id, held_by(catalog, job.as_ref())?);
            self.loads.observe(now, id, job, (config.node, config.process));
        }
        Ok(())
    }
}

/// The history that a job still needs, and the ranges that have it.
fn held_by(
    catalog: &View,
    job: Option<&catalog::Job>,
) -> Result<Option<(Cut, Vec<RangeId>)>, Error> {
    let running = job.filter(|job| job.state() == JobState::Running);
    let Some(Work::Load(load)) = running.and_then(|job| job.work.as_ref()) else { return Ok(None) };
    let Some(state) = load.state.as_ref().filter(|_| !load.is_loaded) else { return Ok(None) };
    let source = catalog.keyspace(KeyspaceId(load.source))?;
    Ok(source.map(|source| (state.cut, source.ranges().skip(source.is_split().into()).collect())))
}

impl<E: Engine> Core<E> {
    /// Sends the requests that are due. The core calls this in each turn.
    pub(super) fn run_jobs(&mut self, now: Duration) -> Result<(), Fatal> {
        let pause = self.shared.config.replica.election_timeout;
        for (job, source) in self.jobs.loads.next_copies() {
            let Some(source) = source else {
                self.start_load(job, None)?;
                continue;
            };
            let token = Token(FIRST_LOAD_TOKEN + job);
            match self.machine().view().placed_keyspace(source).map_err(state_error)? {
                Some(source) => self.read_index(now, source.range.reference(), token)?,
                None => self.shared.output.ready.push((token, Err(Error::KeyspaceNotFound))),
            }
        }
        for report in self.jobs.loads.reports(now, pause, self.shared.config.process) {
            self.ask(now, SYSTEM_RANGE, report);
        }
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
            match result.and_then(|()| self.source_of(job)) {
                Ok(source) => self.start_load(job, Some(source))?,
                Err(error) => self.jobs.loads.source_failed(job, &error),
            }
        }
        for job in self.jobs.loads.next_empty() {
            self.start_load(job, None)?;
        }
        self.continue_copies();
        let Some((range, mut report, view)) = self.shared.checks.next_hash(now) else {
            return Ok(());
        };
        self.shared.output.tasks.push(Task::paced(TaskKind::Hash, move |pause| {
            let hash = view.hash_pausing(pause);
            Box::new(move |core, now| {
                report.hash = hash.map_err(state_error)?;
                core.shared.checks.hashed(now, range, report);
                Ok(())
            })
        }));
        Ok(())
    }

    /// The state that a job copies, and its size.
    fn source_of(&mut self, job: u64) -> Result<(View, u64), Error> {
        let source = self.jobs.loads.source(job).unwrap_or(KeyspaceId::SYSTEM);
        let source =
            self.machine().view().placed_keyspace(source)?.ok_or(Error::KeyspaceNotFound)?;
        let group = self.groups.get_mut(source.range.id()).ok_or(Error::NoReplica)?;
        let view = group.machine.view();
        let size_bytes = group.size_bytes()?.max(Totals::of(&view)?.size_bytes);
        Ok((view, size_bytes))
    }

    fn start_load(&mut self, job: u64, source: Option<(View, u64)>) -> Result<(), Fatal> {
        let Some(permit) = self.jobs.loads.begin(job, source.as_ref().map_or(0, |source| source.1))
        else {
            return Ok(());
        };
        let Some(loader) = self.loader(permit) else { return Ok(()) };
        let (source, mut is_split) =
            (source.map(|(view, _)| view), !matches!(loader.role, NewRange::Whole));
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
        self.shared.output.tasks.push(Task::paced(TaskKind::Load, move |pause| {
            let range = loader.range();
            let result = match source {
                Some(view) => {
                    loader.load(&mut view.export().map(|chunk| Ok(chunk?)), Origin::Cluster, pause)
                }
                None => loader.load_nothing(),
            };
            Box::new(move |core, _| {
                core.load_ended(range, result);
                Ok(())
            })
        }));
        Ok(())
    }

    fn role_of(&self, range: RangeId) -> Result<NewRange, Error> {
        let catalog = self.machine().view();
        let catalog::Placed { keyspace, range } =
            catalog.placed(range)?.ok_or(Error::JobCancelled)?;
        Ok(match range.root() {
            Some(_) => NewRange::Data(range.span()),
            None if keyspace.is_split() => NewRange::Root(catalog.layout(&keyspace)?),
            None => NewRange::Whole,
        })
    }

    /// Ends the load instead if its range no longer exists.
    fn loader(&mut self, permit: Permit) -> Option<Loader<E>> {
        let role = self
            .role_of(permit.range)
            .map_err(|error| self.load_ended(permit.range, Err(error.into())))
            .ok()?;
        let target = self.import_target(permit.range, partitions_of(permit.range)[0]);
        Some(Loader { target, limits: self.shared.config.machine.limits.clone(), permit, role })
    }

    pub(super) fn hand_out_loader(
        &mut self,
        now: Duration,
        job: u64,
        token: Token,
    ) -> Result<(), Fatal> {
        self.follow_catalog(now)?;
        let loader = self.jobs.loads.begin(job, 0).and_then(|permit| self.loader(permit));
        self.shared.output.loaders.push((token, loader));
        Ok(())
    }

    pub(super) fn load_ended(&mut self, range: RangeId, result: Result<(), LoadError>) {
        self.jobs.loads.ended(range, result);
        self.engine_changes();
    }

    pub(super) fn publish(&mut self, now: Duration, description: Publish) -> Result<(), Fatal> {
        self.jobs.description = Some(description);
        self.keep_published(now)
    }

    fn keep_published(&mut self, now: Duration) -> Result<(), Fatal> {
        let Some(wanted) = &self.jobs.description else { return Ok(()) };
        let stored = self.machine().view().node_record(wanted.node).map_err(state_error)?;
        let pause = self.shared.config.replica.election_timeout;
        if !stored.is_some_and(|stored| stored.includes(wanted))
            && self.jobs.published.is_due(now, wanted, pause)
        {
            self.ask(now, SYSTEM_RANGE, wanted.clone());
        }
        Ok(())
    }

    /// If this node leads `default`, sends its administrators to the catalog, unless that has them.
    fn copy_administrators(&mut self, now: Duration) -> Result<(), Fatal> {
        let group = self.lifecycle.default_range.and_then(|range| self.groups.get(range));
        let Some(group) = group.filter(|group| group.serving && !group.is_damaged) else {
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
        let is_copied =
            self.machine().view().administrators().map_err(state_error)?.includes(&state);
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

    /// The work that is not urgent. It visits only ranges that are awake.
    pub(super) fn run_jobs_regularly(&mut self, now: Duration) -> Result<(), Fatal> {
        self.keep_published(now)?;
        self.copy_administrators(now)?;
        let CoreConfig { auto_compaction, checks, request_timeout, .. } = self.shared.config;
        self.shared.holds.expire(now);
        self.jobs.loads.expire(now, request_timeout);
        let (mut visited, mut due, unix_time_s) = (Vec::new(), Vec::new(), self.shared.unix_time_s);
        for (range, group) in self.groups.iter_after(self.jobs.visited).take(RANGES_AT_ONCE) {
            visited.push(range);
            let state = group.machine.state();
            if range != SYSTEM_RANGE && !group.is_data_range() {
                self.jobs.compactor.observe(
                    auto_compaction,
                    range,
                    state.revision().0,
                    state.compacted().0,
                );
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
            reports.extend(self.revision_report(now, range));
            self.free_compacted_space(range).map_err(state_error)?;
        }
        self.change_placements(now, reports);
        self.jobs.visited = visited.get(RANGES_AT_ONCE - 1).copied();
        for range in due.into_iter().take(self.shared.checks.free_places(now)) {
            self.ask(now, range, Request::BeginCheck(unix_time_s));
        }
        for (range, revision) in self.jobs.compactor.due(now, auto_compaction) {
            if self.ranges.led.contains(&range) {
                let keyspace = self.placed(range)?.map(|placed| placed.keyspace.name);
                tracing::info!(keyspace, revision, "compacting");
                self.wake(now, range)?;
                self.ask(
                    now,
                    range,
                    Request::Compact(CompactionRequest { revision, physical: false }),
                );
            }
        }
        Ok(())
    }
}
