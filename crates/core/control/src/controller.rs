//! The placement controller, which runs on the leader of the system range.
//!
//! Whenever placements, nodes or loads have changed, a worker thread reads all keyspaces and [plans](placement::plan) the
//! next changes. The controller proposes them, and the leaders of the ranges execute them (`moves`). A new controller needs
//! nothing from the previous one, because the system range contains all running moves.
//!
//! The controller also chooses the voters of the system range, removes leaving nodes when they are empty, advances the jobs,
//! and compacts the catalog.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use catalog::{
    Catalog as _, JobAction, JobChange, KeyspacePhase, NodeAction, NodeChange, Placed, RangeChange,
    RangeChanges, RangeStep, Survey,
};
use keyspace::{Error, Request};
use multiraft::RangeId;
use mvcc::View;
use placement::{Duty, Health, Node, ReplicaState, VoterChange};
use proto::etcdserverpb::CompactionRequest;

use crate::busy::BusyKeyspaces;
use crate::nodes::STEADY_AFTER_TIMEOUTS;
use crate::{Command, Context, Finished, Found, Measured, RangeLoad};

/// The catalog keeps between one and two times this number of revisions, for its watchers.
const CATALOG_REVISIONS: i64 = 1000;

/// The pause after a plan is at least this long, and this many times as long as the plan took.
const PLAN_PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_PER_PLAN: u32 = 4;

/// How often a member measures the load of the ranges that it leads.
pub const LOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The controller remembers a load for this time. A new leader needs a while to measure it again.
const LOAD_AGE_MAX: Duration = Duration::from_secs(30);

/// A range is busy from this number of requests per second. A member reports at most this many of them.
const BUSY_PER_S: u64 = 200;
const BUSY_RANGES_MAX: usize = 32;

/// A data range is reported from this number of requests per second, because many of them add up on the leader of their sequencer.
const DATA_RANGE_PER_S: u64 = 5;

/// The limits for large ranges, which are balanced by their size.
const LARGE_BYTES: u64 = 32 << 20;
const LARGE_RANGES_MAX: usize = 1024;

/// The controller removes an empty node only after this time, so that the client that has asked for the removal can complete it first.
/// Otherwise that client would often receive the error that the member does not exist.
const CLIENT_FIRST: Duration = Duration::from_secs(1);

/// When the controller plans next, and what it knows in addition to the catalog.
#[derive(Default)]
pub(crate) struct Controller {
    /// Since when this node leads the system range, if it does.
    active_since: Option<Duration>,
    survey: Survey,
    /// Whether anything has changed since the last plan began.
    pub(crate) is_outdated: bool,
    is_planning: bool,
    plans_from: Duration,
    /// The loads of the busy and the large ranges, and when each was reported.
    loads: BTreeMap<RangeId, (RangeLoad, Duration)>,
    busy: BusyKeyspaces,
    /// When to ask for the removal of each empty node.
    removals: BTreeMap<u64, Duration>,
}

impl Controller {
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        (self.active_since.is_some() && self.is_outdated && !self.is_planning)
            .then_some(self.plans_from)
    }

    pub(crate) fn set_active(&mut self, now: Duration, is_active: bool) {
        if self.active_since.is_some() != is_active {
            self.active_since = is_active.then_some(now);
            self.survey = Survey::default();
            self.busy = BusyKeyspaces::default();
            self.is_outdated = true;
        }
    }

    pub(crate) fn survey(&self) -> &Survey {
        &self.survey
    }

    /// Plans again if the survey is older than this revision of the catalog.
    pub(crate) fn refresh_survey(&mut self, revision: i64) {
        self.is_outdated |= !self.is_planning && self.survey.revision < revision;
    }

    /// Returns the nodes with the health on which the controller may act. A new controller treats no node as worse than silent, because
    /// this node may have been cut off for long, and the messages of the others have yet to arrive.
    pub(crate) fn trusted_nodes(
        &self,
        Context { now, config, view, .. }: Context<'_>,
    ) -> Vec<Node> {
        let patience = STEADY_AFTER_TIMEOUTS * config.election_timeout;
        let is_new = self.active_since.is_none_or(|since| now < since + patience);
        let worst = if is_new { Health::Silent } else { Health::Dead };
        view.nodes
            .all
            .iter()
            .map(|node| Node { health: node.health.min(worst), ..node.clone() })
            .collect()
    }

    pub(crate) fn begin_plan(&mut self, context: Context<'_>) -> Command {
        let nodes = self.trusted_nodes(context);
        self.is_planning = true;
        // Plan again later if the health of a node was only assumed.
        self.is_outdated = nodes != context.view.nodes.all;
        let loads = self.loads.clone();
        let busy = self.busy.clone();
        let catalog = context.catalog.view();
        let began = context.now;
        Command::Run(Box::new(move || Finished {
            began,
            result: plan(began, &catalog, &nodes, &loads, busy)
                .map(|plan| Found::Plan(plan.into())),
        }))
    }

    pub(crate) fn planned(
        &mut self,
        now: Duration,
        took: Duration,
        plan: Plan,
        commands: &mut Vec<Command>,
    ) {
        self.is_planning = false;
        self.plans_from = now + (PAUSE_PER_PLAN * took).clamp(PLAN_PAUSE_MIN, LOAD_INTERVAL);
        if self.active_since.is_none() {
            return;
        }
        self.survey = plan.survey;
        self.busy = plan.busy;
        if !plan.changes.is_empty() {
            // Plan again, because the proposal may be lost.
            self.is_outdated = true;
            commands.push(Command::Ask(RangeChanges { changes: plan.changes }.into()));
        }
        commands.push(Command::Ask(JobChange::new(JobAction::Advance, 0).into()));
    }

    /// Does the periodic work: expires old loads, removes empty nodes, advances jobs, compacts the catalog, and adjusts its voters.
    pub(crate) fn reconcile(
        &mut self,
        context: Context<'_>,
        commands: &mut Vec<Command>,
    ) -> Result<(), Error> {
        let Context { now, config, .. } = context;
        let known_loads = self.loads.len();
        self.loads.retain(|_, (_, at)| now < *at + LOAD_AGE_MAX);
        self.is_outdated |= self.loads.len() < known_loads || self.busy.is_due(now);
        if !context.leadership.may_propose {
            return Ok(());
        }
        let mut ask = |request: Request| commands.push(Command::Ask(request));

        self.removals.retain(|node, _| self.survey.empty.contains(node));
        for &node in &self.survey.empty {
            let due = self.removals.entry(node).or_insert(now + CLIENT_FIRST);
            if *due <= now {
                *due = now + config.request_timeout;
                ask(NodeChange::new(NodeAction::Remove, node).into());
            }
        }
        let catalog = context.catalog.view();
        if catalog.counts()?.running_jobs > 0 {
            ask(JobChange::new(JobAction::Advance, 0).into());
        }
        if catalog.revision().0 - catalog.compacted().0 > 2 * CATALOG_REVISIONS {
            let revision = catalog.revision().0 - CATALOG_REVISIONS;
            ask(Request::Compact(CompactionRequest { revision, physical: false }));
        }
        // Wait for the first survey of the ranges: the choice of voters depends on the locality tiers that their rules name.
        if self.survey.revision > 0 {
            match placement::plan_voters(
                &self.trusted_nodes(context),
                config.node.0,
                &self.survey.tiers,
            ) {
                Some(VoterChange::Promote(id)) => {
                    ask(NodeChange::new(NodeAction::AddVote, id).into())
                }
                Some(VoterChange::Demote(id)) => {
                    ask(NodeChange::new(NodeAction::RemoveVote, id).into())
                }
                None => {}
            }
        }
        commands.extend(leave_if_unwanted(context));
        Ok(())
    }

    pub(crate) fn loads_reported(&mut self, now: Duration, loads: Vec<RangeLoad>) {
        if self.active_since.is_none() {
            return;
        }
        for mut load in loads.into_iter().take(BUSY_RANGES_MAX + LARGE_RANGES_MAX) {
            // Average with the previous report. Leaders measure at different times, so a short change of the total load would otherwise
            // look like an imbalance.
            if let Some((last, _)) = self.loads.get(&RangeId(load.range))
                && last.span_version == load.span_version
                && last.requests_per_s.min(load.requests_per_s) > 0
            {
                load.requests_per_s = load.requests_per_s.midpoint(last.requests_per_s);
            }
            let before = self.loads.insert(RangeId(load.range), (load, now));
            self.is_outdated |= before.is_none_or(|(before, _)| before != load);
        }
    }
}

/// Gives up the leadership of the catalog if the operator wants no leaders on this node, or if its disk is slow.
pub(crate) fn leave_if_unwanted(Context { view, leadership, .. }: Context<'_>) -> Option<Command> {
    let duty = view.nodes.get(view.id).map(|node| node.duty);
    let is_unwanted =
        matches!(duty, Some(Duty::Draining | Duty::Leaving)) || view.nodes.own.has_slow_disk;
    (is_unwanted && leadership.may_propose).then_some(Command::HandOverCatalog)
}

/// Whether the controller balances a range of this size by its bytes.
pub fn is_large(bytes: u64) -> bool {
    bytes >= LARGE_BYTES
}

/// The busiest and the largest of the ranges that a shard leads. If the shard `is_saturated`, a range is busy at a low rate, too.
pub fn notable(mut ranges: Vec<Measured>, is_saturated: bool) -> Vec<RangeLoad> {
    ranges.retain(|one| one.per_s >= DATA_RANGE_PER_S || is_large(one.bytes));
    ranges.sort_by_key(|one| Reverse(one.per_s));
    let busy_per_s = if is_saturated { DATA_RANGE_PER_S } else { BUSY_PER_S };
    let load = |(rank, measured): (usize, Measured)| {
        let Measured { range, per_s, bytes, is_data, span_version } = measured;
        let is_busy = (rank < BUSY_RANGES_MAX && per_s >= busy_per_s)
            || (is_data && per_s >= DATA_RANGE_PER_S);
        RangeLoad {
            range: range.0,
            requests_per_s: if is_busy { per_s.try_into().unwrap_or(u32::MAX) } else { 0 },
            bytes: if is_large(bytes) { bytes } else { 0 },
            is_saturated: is_saturated && is_busy,
            span_version,
        }
    };
    let mut loads: Vec<_> = ranges.into_iter().enumerate().map(load).collect();
    loads.retain(|load| load.requests_per_s > 0 || load.bytes > 0);
    loads.sort_by_key(|load| Reverse((load.requests_per_s, load.bytes)));
    loads.truncate(BUSY_RANGES_MAX + LARGE_RANGES_MAX);
    loads
}

/// The result of the worker thread.
pub(crate) struct Plan {
    pub(crate) changes: Vec<RangeChange>,
    pub(crate) survey: Survey,
    busy: BusyKeyspaces,
}

/// The node with the only replica of a range, if no other node could take it.
fn only_home(placed: &Placed, nodes: &[Node]) -> Option<u64> {
    let placement = placed.ruled();
    let mut serving = placement.serving();
    let only = serving.next()?.node;
    if serving.next().is_some() {
        return None;
    }
    let rules = placed.rules();
    let could_take =
        |node: &Node| node.id != only && node.duty != Duty::Leaving && rules.allow(&node.locality);
    (!nodes.iter().any(could_take)).then_some(only)
}

fn plan(
    now: Duration,
    view: &View,
    nodes: &[Node],
    loads: &BTreeMap<RangeId, (RangeLoad, Duration)>,
    mut busy: BusyKeyspaces,
) -> Result<Plan, Error> {
    let leaving = nodes.iter().filter(|node| node.duty == Duty::Leaving);
    let empty = leaving.map(|node| node.id).collect();
    let revision = view.revision().0;
    let last_event = view.counts()?.last_event;
    let mut survey = Survey { revision, last_event, empty, ..Survey::default() };
    let mut ranges = Vec::new();
    let mut dependents = catalog::Dependents::default();
    let all = view.all_placed()?;
    let examined = all.iter().filter(|placed| placed.range.recovery.is_some());
    let recovering: BTreeSet<_> = examined.map(|placed| placed.keyspace.id()).collect();
    let mut changes = Vec::new();
    let mut splitting_or_merging = BTreeSet::new();
    let mut saturated = BTreeSet::new();
    for placed in all {
        dependents.add(&placed);
        changes.extend(advance_splits_and_merges(view, &placed, nodes)?);
        splitting_or_merging.extend(
            placed
                .keyspace
                .splits_and_merges
                .concerns(placed.range.id())
                .then_some(placed.range.id().0),
        );
        let placement = &placed.range.placement;
        let has_quorum = placement.has_quorum(nodes);
        for replica in placement.replicas.iter().filter(|one| one.state() != ReplicaState::Removed)
        {
            survey.empty.remove(&replica.node);
            survey.stuck.extend((!has_quorum).then_some(replica.node));
        }
        survey.indispensable.extend(only_home(&placed, nodes));
        let is_ready = placed.keyspace.phase() == KeyspacePhase::Ready && !placement.is_lost(nodes);
        survey.under_replicated += u64::from(is_ready && placed.lacks_replicas(nodes));
        let Placed { keyspace, range } = &placed;
        let tier = &placed.rules().survive;
        if !tier.is_empty() && !survey.tiers.contains(tier) {
            survey.tiers.insert(tier.clone());
        }
        if !placed.is_loading()
            && keyspace.splits_and_merges.reserved() != Some(range.id())
            && !recovering.contains(&keyspace.id())
        {
            let load = loads.get(&range.id()).map(|&(load, _)| load).unwrap_or_default();
            // Ignore the size of a sequencer, because a hibernating one reports the size of its data ranges.
            let bytes = if placed.is_sequencer() { 0 } else { load.bytes.min(1 << 50) };
            let is_current = load.span_version == range.span_version;
            if load.is_saturated && is_current {
                saturated.insert(range.id().0);
            }
            let load = if is_current { load.requests_per_s.into() } else { 0 };
            if load > 0 && !placed.is_sequencer() {
                for replica in placement.wanted() {
                    *survey.loads.entry(replica.node).or_default() += load;
                }
            }
            ranges.push(placement::Range { load, bytes, ..placed.for_planner() });
        }
    }
    survey.dependents = Arc::new(dependents);
    let plan = if view.settings()?.is_paused { placement::plan_leaders } else { placement::plan };
    let mut changed = busy.update(now, &mut ranges, &saturated);
    changed.extend(plan(nodes, &mut ranges));
    let change = |at: usize| {
        let placement::Range { id, placement, .. } = std::mem::take(&mut ranges[at]);
        let generation = placement.generation;
        RangeChange { range: id, generation, step: Some(RangeStep::Plan(placement)) }
    };
    changes.extend(
        changed.into_iter().map(change).filter(|one| !splitting_or_merging.contains(&one.range)),
    );
    Ok(Plan { changes, survey, busy })
}

/// For the first range of a keyspace, returns the change that starts a queued split or merge, if nothing blocks that any more.
fn advance_splits_and_merges(
    view: &View,
    Placed { keyspace, range }: &Placed,
    nodes: &[Node],
) -> Result<Option<RangeChange>, Error> {
    let is_due = range.sequencer().is_none()
        && !keyspace.splits_and_merges.queue.is_empty()
        && keyspace.split_or_merge_waits_for(view, nodes)?.is_none();
    let step = Some(RangeStep::SplitOrMerge(catalog::SplitMergeReport::default()));
    Ok(is_due.then_some(RangeChange { range: range.id().0, generation: 0, step }))
}
