//! Begins and cancels jobs, and checks the keyspaces that they load.
//!
//! A copy must contain every write that was acknowledged before its request. Its history continues that of its source, so the
//! judge checks its content, too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catalog::{Catalog as _, JobAction, JobChange, JobState, KeyspaceChange, Load, Work};
use keyspace::split::history::{Builder, planned_layout};
use keyspace::split::{DataSpan, Layout};
use keyspace::{Check, Error, HashReport, Origin, Request, Response};
use multiraft::{NodeId, RangeId};
use mvcc::View;
use mvcc::engine::mem::MemEngine;
use node_core::NodeInput;
use node_core::ShardId;
use node_core::{Input, Loader, Token};
use raft::{RoleKind, Term};

use super::catalog::{Catalog, Keyspace};
use super::disks::LOAD_TAKES_US;
use super::host::Engine;
use super::{Cluster, ProcessAction};
use crate::check::{Finding, in_range, unreadable};

/// The number of election timeouts in which the catalog's leader must notice that a loader is down.
const NOTICE_TIMEOUTS: u32 = 10;

/// The time for the next step of a job after that. The leader begins one twice a second.
const STEP_TAKES: Duration = Duration::from_secs(3);

/// A request for a copy or a restore.
#[derive(Clone, Copy)]
struct Asked {
    source: Keyspace,
    at: Duration,
    /// The revision of the source that clients had seen by then.
    revision: i64,
}

/// What the simulator has observed of jobs.
#[derive(Default)]
pub(crate) struct Observed {
    /// The origin of a loaded keyspace is its place in this list, counted from 1.
    asked: Vec<Asked>,
    /// The ranges that have run on any node.
    started: BTreeSet<RangeId>,
    ended: BTreeSet<u64>,
    /// The data of restores, for the data ranges whose nodes have not asked for it yet.
    unsent: BTreeMap<RangeId, View>,
    /// The latest revision of the catalog in which the ended jobs were counted.
    counted_at: i64,
    /// The compacted revisions that any replica of a range has had.
    compacted: BTreeMap<RangeId, BTreeSet<i64>>,
    /// The last check of each range that has received a wrong hash.
    misled: BTreeMap<RangeId, u64>,
    /// The replica that this hash has blamed.
    blamed: BTreeMap<RangeId, u64>,
    /// For each range whose loader has no process: the term of the catalog, and since when its leader could have reacted.
    orphaned: BTreeMap<RangeId, (Term, Duration)>,
    /// The node and the applied index at which the running jobs were last read, and these jobs.
    running: (Option<(NodeId, u64)>, Vec<catalog::Job>),
}

impl Observed {
    /// A recovery may lose writes of a source, so the history of a running copy is no longer known.
    pub(super) fn forget_sources(&mut self) {
        self.asked.clear();
    }
}

impl Cluster {
    /// Creates an empty keyspace, a copy, or a restored one. Or cancels a job, which may be loading this keyspace.
    pub(super) fn create_keyspace(
        &mut self,
        id: NodeId,
        mut change: KeyspaceChange,
    ) -> Result<(), Finding> {
        let (source, kind) = (self.draw_keyspace(id)?, self.net.draw(48));
        let asked = Asked { source, at: self.now, revision: self.clients.newest(source) };
        let mut data = None;
        change.split_at = self.draw_boundaries();
        self.draw_splitting(&mut change);
        change.settings.commit_wait = self.draw_commit_wait();
        match kind {
            // A loaded keyspace has a single replica at first.
            _ if self.loses_disks() && self.repair.is_some() => {}
            0 => {
                let jobs = self.catalog(id).expect("the node is running").running_jobs()?;
                let load = jobs.iter().find(|job| matches!(job.work, Some(Work::Load(_))));
                return self.change_catalog(
                    id,
                    JobChange::new(JobAction::Cancel, load.map_or(0, |job| job.id)).into(),
                );
            }
            1..=4 => change.load = Some(Load::default()),
            5..=14 => change.load = Some(Load { source: source.id, ..Load::default() }),
            15..=20 => {
                let committed =
                    self.rules.get(&source.range).map_or(0, |rules| rules.max_committed());
                let mut views = self.hosts.keys().filter_map(|&node| self.view(node, source.range));
                data = views.find(|view| view.applied().index >= committed.max(1));
                // A client restores a snapshot, which has no boundaries.
                data.take_if(|view| Layout::of(view) != Ok(None));
                let process = self.core(id).map(|core| core.first().process());
                change.load = data.as_ref().map(|_| Load {
                    is_streamed: true,
                    node: id.0,
                    process,
                    ..Load::default()
                });
            }
            _ => {}
        }
        if change.load.as_ref().is_some_and(|load| load.is_streamed || load.source != 0) {
            if !change.split_at.is_empty() && self.net.draw(3) == 0 {
                change.split_at.clear();
            }
            self.jobs.asked.push(asked);
            change.origin = self.jobs.asked.len() as u64;
        }
        let Some(process) = self.process(id) else { return Ok(()) };
        let token = process.next_token();
        process.restores.extend(data.map(|view| (token, view)));
        self.step(id, Input::Client(Catalog::RANGE.into(), token, Request::from(change).into()))
    }

    /// Sends a request to refill a lost range. Half of them come with a state, so that a job loads it.
    pub(super) fn refill(
        &mut self,
        id: NodeId,
        mut change: KeyspaceChange,
        span: &keyspace::split::DataSpan,
    ) -> Result<(), Finding> {
        let has_data = self.net.draw(2) == 0;
        let Some(process) = self.process(id) else { return Ok(()) };
        let token = process.next_token();
        if has_data {
            let process_id = Some(process.core.first().process());
            change.load = Some(Load {
                is_streamed: true,
                node: id.0,
                process: process_id,
                ..Load::default()
            });
            let cut = keyspace::split::history::Cut { revision: 7, compacted: 7 };
            let built =
                Builder::begin(MemEngine::new().into(), mvcc::Limits::default(), cut, Some(span));
            let state = built.and_then(Builder::finish).map_err(unreadable)?;
            process.restores.insert(token, state.view());
        }
        self.step(id, Input::Client(Catalog::RANGE.into(), token, Request::from(change).into()))
    }

    /// Asks for the loader of a restore, if the token belongs to the request that has begun one.
    pub(super) fn restore_begun(
        &mut self,
        id: NodeId,
        token: Token,
        reply: &Result<Response, Error>,
    ) -> Result<(), Finding> {
        let Some(process) = self.process(id) else { return Ok(()) };
        let (Some(view), Ok(Response::Created(job))) = (process.restores.remove(&token), reply)
        else {
            return Ok(());
        };
        let token = process.next_token();
        process.restores.insert(token, view);
        self.step(id, NodeInput::LoadBegins(*job, token))
    }

    /// Writes the data of a restore. Sometimes its client goes away.
    pub(super) fn restore_data(
        &mut self,
        id: NodeId,
        token: Token,
        loader: Option<Loader<Engine>>,
    ) {
        let view = self.process(id).and_then(|process| process.restores.remove(&token));
        let Some((view, loader)) = view.zip(loader) else { return };
        let Some(view) = self.divide(id, loader.range(), view) else {
            let ended = ProcessAction::LoadEnded(loader.range(), Err(Error::JobCancelled.into()));
            return self.post_within(id, self.now, ended);
        };
        let (range, chunks) = (loader.range(), if self.net.draw(8) == 0 { 0 } else { usize::MAX });
        let result = loader.load(
            &mut view.export_copy().take(chunks).map(|chunk| Ok(chunk?)),
            Origin::Outside,
            &|| {},
        );
        let at = self.now + self.draw_us(self.load_takes_us());
        self.post_within(id, at, ProcessAction::LoadEnded(range, result));
    }

    /// The longest time for one task of a load. A split keyspace needs several tasks for each of its ranges.
    pub(super) fn load_takes_us(&self) -> u64 {
        if self.plan.profile.boundaries == 0 { LOAD_TAKES_US } else { LOAD_TAKES_US / 40 }
    }

    /// Returns the state for a restored range. For a sequencer, also prepares those of its data ranges. `None` if the range was deleted.
    fn divide(&mut self, id: NodeId, range: RangeId, view: View) -> Option<View> {
        let catalog = self.catalog(id)?;
        let placed = catalog.records().placed(range).ok()??;
        if !placed.is_sequencer() {
            return Some(view);
        }
        let layout = planned_layout(&catalog.records().boundaries(&placed.keyspace).ok()?).ok()?;
        let part = |span| {
            Builder::divide::<node_core::LoadError>(MemEngine::new().into(), &view, &layout, span)
                .ok()
                .map(|state| state.view())
        };
        for (range, span) in placed.keyspace.data_ranges().zip(layout.ranges()) {
            self.jobs.unsent.insert(range, part(Some(span))?);
        }
        part(None)
    }

    /// Asks for the loaders of the data ranges that a node has claimed for restores.
    fn continue_restores(&mut self, id: NodeId, catalog: &Catalog) -> Result<(), Finding> {
        self.jobs.unsent.retain(|&range, _| !catalog.was_deleted(range));
        if self.jobs.unsent.is_empty() {
            return Ok(());
        }
        for job in catalog.running_jobs()? {
            if let Some(Work::Load(load)) = job.work
                && load.node == id.0
                && load.process.is_some()
                && let Some(view) = self.jobs.unsent.remove(&RangeId(load.range))
                && let Some(process) = self.process(id)
            {
                let token = process.next_token();
                process.restores.insert(token, view);
                self.post_within(id, self.now, ProcessAction::LoadBegins(job.id, token));
            }
        }
        Ok(())
    }

    /// Makes a replica seem corrupt, so that a job repairs it. Really corrupt data would break all other rules.
    pub(super) fn report_wrong_hash(
        &mut self,
        id: NodeId,
        keyspace: Keyspace,
    ) -> Result<(), Finding> {
        let (range, Some(view)) = (keyspace.range, self.view(id, keyspace.range)) else {
            return Ok(());
        };
        let voters = self.hosts[&id]
            .raft_of(range)
            .map(|raft| raft.membership().voters.clone())
            .unwrap_or_default();
        let check = Check::of(&view).map_err(unreadable)?.number + 1;
        let is_possible = self.plan.profile.check_interval().is_some()
            && !self.removes_nodes()
            && voters.len() >= 3;
        if !is_possible || self.jobs.misled.get(&range) >= Some(&check) {
            return Ok(());
        }
        self.jobs.misled.insert(range, check);
        let replica = voters.iter().nth(self.pick(voters.len())).map_or(0, |id| id.get());
        // With two corrupt voters, no intact replica may have the committed entries, and only a recovery could help.
        let earlier = self.jobs.blamed.get(&range).copied();
        let replica =
            earlier.filter(|&one| voters.iter().any(|id| id.get() == one)).unwrap_or(replica);
        self.jobs.blamed.insert(range, replica);
        self.trace.story(
            self.now,
            format_args!("FAULT: a wrong hash of replica {replica} of range {}", range.0),
        );
        let unix_s = self.hosts[&id].clock.unix_s(self.now);
        for request in [
            Request::BeginCheck(unix_s),
            Request::ReportHash(HashReport { check, replica, ..HashReport::default() }),
        ] {
            let Some(process) = self.process(id) else { break };
            let token = process.next_token();
            self.step(id, Input::Client(range.into(), token, request.into()))?;
        }
        Ok(())
    }

    pub(super) fn disarm_single_replicas(&mut self) -> Result<(), Finding> {
        for range in self.jobs.misled.keys().copied().collect::<Vec<_>>() {
            self.disarm_single_replica(range)?;
        }
        Ok(())
    }

    /// A range may shrink to one replica while its hashes disagree. No check can decide then, so an operator ends the alarm.
    pub(super) fn disarm_single_replica(&mut self, range: RangeId) -> Result<(), Finding> {
        use proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
        let leader = self.leader_of(range).filter(|_| self.jobs.misled.contains_key(&range));
        let is_alone = |id: &NodeId| {
            self.hosts[id].raft_of(range).is_some_and(|raft| raft.membership().members().len() == 1)
        };
        let Some(id) = leader.filter(is_alone) else { return Ok(()) };
        let Some(process) = self.process(id) else { return Ok(()) };
        let (action, alarm) = (AlarmAction::Deactivate.into(), AlarmType::Corrupt.into());
        let request = Request::Alarm(AlarmRequest { action, alarm, ..AlarmRequest::default() });
        let token = process.next_token();
        self.step(id, Input::Client(range.into(), token, request.into()))
    }

    /// Observes the ranges and the jobs of a node after a flush.
    pub(super) fn check_jobs(&mut self, id: NodeId, shard: ShardId) -> Result<(), Finding> {
        let Some(flushed) = self.core(id).map(|core| core.shard(shard)) else { return Ok(()) };
        let catalog = Catalog::of_shard(flushed);
        for range in flushed.store().replicas().map(|(range, _)| range).collect::<Vec<_>>() {
            let Some(view) = self.view(id, range) else { continue };
            self.jobs.compacted.entry(range).or_default().insert(view.compacted().0);
            if view.applied().index > 0
                && self.jobs.started.insert(range)
                && view.span_version() == 0
            {
                self.check_loaded(&catalog, range, &view).map_err(in_range(id, range))?;
            }
        }
        if shard != ShardId::FIRST {
            return Ok(());
        }
        self.check_loaders(id, &catalog)?;
        self.continue_restores(id, &catalog)?;
        if catalog.records().revision().0 <= self.jobs.counted_at {
            return Ok(());
        }
        self.jobs.counted_at = catalog.records().revision().0;
        for job in catalog.records().ended_jobs().map_err(unreadable)? {
            if self.jobs.ended.insert(job.id) {
                self.check_ended_restore(&job)?;
                let attempts =
                    if let Some(Work::Load(load)) = &job.work { load.attempts } else { 0 };
                self.tally.add(
                    "job done after several attempts",
                    u64::from(attempts > 1 && job.state() == JobState::Done),
                );
                self.tally.count(match (job.state(), job.kind()) {
                    (JobState::Done, "copy") => "job done: copy",
                    (JobState::Done, "create") => "job done: create",
                    (JobState::Done, "restore") => "job done: restore",
                    (JobState::Done, "repair") => "job done: repair",
                    (JobState::Done, "recovery") => "job done: recovery",
                    (JobState::Done, _) => "job done: replacement",
                    (JobState::Cancelled, _) => "job cancelled",
                    _ => "job failed",
                });
            }
        }
        Ok(())
    }

    /// A load must not wait for its node to return. The rule for liveness cannot show that, because all nodes return in the end.
    fn check_loaders(&mut self, id: NodeId, catalog: &Catalog) -> Result<(), Finding> {
        let host = &self.hosts[&id];
        let raft = host.raft_of(Catalog::RANGE).filter(|raft| raft.role() == RoleKind::Leader);
        let Some(raft) = raft else { return Ok(()) };
        let is_hindered = raft.last().index.0 > catalog.applied()
            || self.core(id).is_some_and(|core| !core.as_first().full_disks().is_empty());
        let patience = NOTICE_TIMEOUTS * self.plan.profile.election() + STEP_TAKES;
        let before = std::mem::take(&mut self.jobs.orphaned);
        if self.jobs.running.0 != Some((id, catalog.applied())) {
            self.jobs.running = (Some((id, catalog.applied())), catalog.running_jobs()?);
        }
        for job in &self.jobs.running.1 {
            let Some(Work::Load(load)) = &job.work else { continue };
            let is_down = self.hosts.get(&NodeId(load.node)).is_some_and(|host| !host.is_up());
            if load.is_loaded || !is_down {
                continue;
            }
            let range = RangeId(load.range);
            let known = before.get(&range).filter(|(term, _)| *term == raft.term());
            let since = known.map_or(self.now, |&(_, since)| since.max(host.paused_until));
            if self.now > since + patience && !is_hindered {
                let what = format!("job {} waits for node {} since {since:?}", job.id, load.node);
                return Err(("a load does not wait for a node that is down", what));
            }
            self.jobs.orphaned.insert(range, (raft.term(), since));
        }
        Ok(())
    }

    /// The first replica of a range has started with this state.
    fn check_loaded(
        &mut self,
        catalog: &Catalog,
        range: RangeId,
        view: &View,
    ) -> Result<(), Finding> {
        let Some(placed) = catalog.records().placed(range).map_err(unreadable)? else {
            return Ok(());
        };
        let place =
            usize::try_from(placed.keyspace.origin).ok().and_then(|origin| origin.checked_sub(1));
        let Some(&asked) = place.and_then(|place| self.jobs.asked.get(place)) else {
            return Ok(());
        };
        let revision = view.revision().0;
        if revision < asked.revision {
            return Err((
                "a copy contains all acknowledged writes",
                format!("revision {revision} of {}", asked.revision),
            ));
        }
        let commits = self.commits_of(asked.source.range);
        let is_source_split = self.ranges_of(asked.source.range).nth(1).is_some();
        if !placed.is_sequencer() && (placed.keyspace.is_split() || is_source_split) {
            check_events(
                view,
                commits.range(view.compacted().0..=revision).map(|(_, (commit, _))| &**commit),
            )?;
            self.tally.count(match (is_source_split, placed.keyspace.is_split()) {
                (true, true) => "split: range loaded from many",
                (true, false) => "split: ranges joined",
                (false, _) => "split: range loaded from one",
            });
        }
        if placed.range.sequencer().is_some() {
            // The sequencer inherits the changes.
            let empty = |(_, at): &(_, Duration)| {
                (revision, (mvcc::Commit::new(view.revision(), Vec::new()).into(), *at))
            };
            self.rules.entry(range).or_default().commits.extend(commits.get(&revision).map(empty));
            return Ok(());
        }
        let inherited = commits
            .range(..=revision)
            .map(|(&revision, commit)| (revision, commit.clone()))
            .collect();
        self.rules.entry(range).or_default().commits = inherited;
        self.clients.inherit(Keyspace::of(&placed), asked.source, asked.at);
        Ok(())
    }

    /// Tells the judge of the compactions that may have been automatic.
    pub(super) fn imply_compactions(&mut self, keyspace: Keyspace) {
        if self.plan.profile.auto_compaction() == node_core::AutoCompaction::Off {
            return;
        }
        let commits = self.commits_of(keyspace.range);
        for &revision in self.jobs.compacted.get(&keyspace.range).into_iter().flatten() {
            // The first revision exists from the start, without a commit.
            let first = (revision == mvcc::Revision::FIRST.0).then_some(Duration::ZERO);
            if let Some(applied_at) = commits.get(&revision).map(|&(_, at)| at).or(first) {
                self.tally.count("compacted automatically");
                self.clients.imply_compaction(keyspace, revision, applied_at);
            }
        }
    }
}

/// A loaded range must have the changes of its span in the `commits` of its source, in their order.
fn check_events<'a>(
    view: &View,
    commits: impl Iterator<Item = &'a mvcc::Commit>,
) -> Result<(), Finding> {
    let span = DataSpan::of(view).map_err(unreadable)?.unwrap_or_default().keys();
    let changes = |commit: &mvcc::Commit| -> Vec<_> {
        commit
            .changes
            .iter()
            .map(|one| (commit.revision, one.key.clone(), one.record.clone()))
            .collect()
    };
    let expected: Vec<_> =
        commits.flat_map(changes).filter(|(_, key, _)| span.contains(key)).collect();
    let mut found = Vec::new();
    for part in view.events(view.compacted()..=view.revision()).map_err(unreadable)? {
        found.extend(changes(&part.map_err(unreadable)?.commit));
    }
    match (0..found.len().max(expected.len())).find(|&at| found.get(at) != expected.get(at)) {
        Some(at) => Err((
            "a copy has the history of its source",
            format!("{:?} instead of {:?}", found.get(at), expected.get(at)),
        )),
        None => Ok(()),
    }
}
