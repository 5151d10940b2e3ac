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

use catalog::{Catalog as _, KeyspacePhase, Placed, RangeChange, RangeStep, Survey};
use etcd::Error;
use multiraft::RangeId;
use mvcc::View;
use placement::{Duty, Node, ReplicaState};

use crate::wire::pb;

/// The pause after a plan is at least this long, and this many times as long as the plan took.
const PLAN_PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_PER_PLAN: u32 = 4;

/// How often a member measures the load of the ranges that it leads.
const LOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The controller remembers a load for this time. A new leader needs a while to measure it again.
const LOAD_AGE_MAX: Duration = Duration::from_secs(30);

/// A range is busy from this number of requests per second. A member reports at most this many of them.
const BUSY_PER_S: u64 = 200;
const BUSY_RANGES_MAX: usize = 32;

/// A data range is reported from this number of requests per second, because many of them add up on the leader of their root.
const DATA_RANGE_PER_S: u64 = 5;

/// The limits for large ranges, which are balanced by their size.
const LARGE_BYTES: u64 = 32 << 20;
const LARGE_RANGES_MAX: usize = 1024;

/// The client that has asked for a removal can complete it within this time after the node is empty. Otherwise it would
/// often receive the error that the member does not exist.
const CLIENT_FIRST: Duration = Duration::from_secs(1);

/// When the controller plans next, and what it knows in addition to the catalog.
#[derive(Default)]
pub(in crate::core) struct Controller {
    /// Whether this node leads the system range.
    is_active: bool,
    /// Whether anything has changed since the last plan began.
    pub(in crate::core) is_outdated: bool,
    is_planning: bool,
    plans_from: Duration,
    /// The loads of the busy and the large ranges, and when each was reported.
    loads: BTreeMap<RangeId, (pb::Load, Duration)>,
    /// When to ask for the removal of each empty node.
    removals: BTreeMap<u64, Duration>,
    /// When this member has last measured its load.
    measured_at: Duration,
}

impl Controller {
    pub(in crate::core) fn next_deadline(&self) -> Option<Duration> {
        (self.is_active && self.is_outdated && !self.is_planning).then_some(self.plans_from)
    }

    /// Returns whether this node has begun or ended to lead the system range.
    pub(in crate::core) fn set_active(&mut self, is_active: bool) -> bool {
        let has_changed = std::mem::replace(&mut self.is_active, is_active) != is_active;
        self.is_outdated |= has_changed;
        has_changed
    }

    /// The work for another thread. The plan `must_be_repeated` if it rests on assumptions about the nodes.
    pub(in crate::core) fn begin_plan(
        &mut self,
        catalog: View,
        nodes: Vec<Node>,
        must_be_repeated: bool,
    ) -> impl FnOnce() -> Result<Plan, Error> + use<> {
        (self.is_planning, self.is_outdated) = (true, must_be_repeated);
        let loads = self.loads.clone();
        move || plan(&catalog, &nodes, &loads)
    }

    pub(in crate::core) fn planned(&mut self, now: Duration, took: Duration, plan: &Plan) {
        (self.is_planning, self.plans_from) =
            (false, now + (PAUSE_PER_PLAN * took).clamp(PLAN_PAUSE_MIN, LOAD_INTERVAL));
        // The proposal may be lost.
        self.is_outdated |= !plan.changes.is_empty();
    }

    /// Those of the `empty` nodes whose removal the controller should complete now. It asks again after the pause.
    pub(in crate::core) fn due_removals(
        &mut self,
        now: Duration,
        empty: &BTreeSet<u64>,
        pause: Duration,
    ) -> Vec<u64> {
        self.removals.retain(|node, _| empty.contains(node));
        let is_due = |node: &u64| {
            let at = self.removals.entry(*node).or_insert(now + CLIENT_FIRST);
            (*at <= now).then(|| *at = now + pause).is_some()
        };
        empty.iter().copied().filter(is_due).collect()
    }

    /// If a measurement is due, returns the time since the last one.
    pub(in crate::core) fn begin_measurement(&mut self, now: Duration) -> Option<Duration> {
        let before = self.loads.len();
        self.loads.retain(|_, (_, at)| now < *at + LOAD_AGE_MAX);
        self.is_outdated |= self.loads.len() < before;
        let elapsed =
            Some(now.saturating_sub(self.measured_at)).filter(|&time| time >= LOAD_INTERVAL);
        elapsed.inspect(|_| self.measured_at = now)
    }

    pub(in crate::core) fn loads_reported(&mut self, now: Duration, loads: Vec<pb::Load>) {
        let loads = loads.into_iter().take(BUSY_RANGES_MAX + LARGE_RANGES_MAX);
        for load in loads.filter(|_| self.is_active) {
            let before = self.loads.insert(RangeId(load.range), (load, now));
            self.is_outdated |= before.is_none_or(|(before, _)| before != load);
        }
    }
}

pub(in crate::core) fn is_large(bytes: u64) -> bool {
    bytes >= LARGE_BYTES
}

/// The busiest and the largest of these ranges, each of which comes with its requests per second, its size, and whether it is
/// a data range.
pub(in crate::core) fn notable(mut ranges: Vec<(RangeId, u64, u64, bool)>) -> Vec<pb::Load> {
    ranges.retain(|&(_, per_s, bytes, _)| per_s >= DATA_RANGE_PER_S || is_large(bytes));
    ranges.sort_by_key(|&(_, per_s, ..)| Reverse(per_s));
    let load = |(rank, (range, per_s, bytes, is_data)): (usize, (RangeId, u64, u64, bool))| {
        let is_busy = (rank < BUSY_RANGES_MAX && per_s >= BUSY_PER_S)
            || (is_data && per_s >= DATA_RANGE_PER_S);
        let requests_per_s = if is_busy { per_s.try_into().unwrap_or(u32::MAX) } else { 0 };
        pb::Load { range: range.0, requests_per_s, bytes: if is_large(bytes) { bytes } else { 0 } }
    };
    let mut loads: Vec<_> = ranges.into_iter().enumerate().map(load).collect();
    loads.retain(|load| load.requests_per_s > 0 || load.bytes > 0);
    loads.sort_by_key(|load| Reverse((load.requests_per_s, load.bytes)));
    loads.truncate(BUSY_RANGES_MAX + LARGE_RANGES_MAX);
    loads
}

/// The result of the worker thread.
pub(in crate::core) struct Plan {
    pub(in crate::core) changes: Vec<RangeChange>,
    pub(in crate::core) survey: Survey,
}

/// The node with the only replica of a range, if no other node could take it.
fn only_home(placed: &Placed, nodes: &[Node]) -> Option<u64> {
    let placement = placed.ruled();
    let mut serving = placement.serving();
    let (only, None) = (serving.next()?.node, serving.next()) else { return None };
    let rules = placed.rules();
    let could_take =
        |node: &Node| node.id != only && node.duty != Duty::Leaving && rules.allow(&node.locality);
    (!nodes.iter().any(could_take)).then_some(only)
}

fn plan(
    view: &View,
    nodes: &[Node],
    loads: &BTreeMap<RangeId, (pb::Load, Duration)>,
) -> Result<Plan, Error> {
    let leaving = nodes.iter().filter(|node| node.duty == Duty::Leaving);
    let empty = leaving.map(|node| node.id).collect();
    let (revision, last_event) = (view.revision().0, view.counts()?.last_event);
    let mut survey = Survey { revision, last_event, empty, ..Survey::default() };
    let (mut ranges, mut dependents) = (Vec::new(), catalog::Dependents::default());
    let all = view.all_placed()?;
    let examined = all.iter().filter(|placed| placed.range.recovery.is_some());
    let recovering: BTreeSet<_> = examined.map(|placed| placed.keyspace.id()).collect();
    let (mut changes, mut resized) = (Vec::new(), BTreeSet::new());
    for placed in all {
        dependents.add(&placed);
        changes.extend(advance_resizes(view, &placed, nodes)?);
        resized.extend(
            placed.keyspace.resizes.concerns(placed.range.id()).then_some(placed.range.id().0),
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
        let (Placed { keyspace, range }, tier) = (&placed, &placed.rules().survive);
        if !tier.is_empty() && !survey.tiers.contains(tier) {
            survey.tiers.insert(tier.clone());
        }
        if !placed.is_loading()
            && keyspace.resizes.reserved() != Some(range.id())
            && !recovering.contains(&keyspace.id())
        {
            let load = loads.get(&range.id()).map(|&(load, _)| load).unwrap_or_default();
            // A sleeping root reports the size of its data ranges.
            let bytes = if placed.is_root() { 0 } else { load.bytes.min(1 << 50) };
            let load = load.requests_per_s.into();
            for replica in placement.wanted().filter(|_| load > 0 && !placed.is_root()) {
                *survey.loads.entry(replica.node).or_default() += load;
            }
            ranges.push(placement::Range { load, bytes, ..placed.for_planner() });
        }
    }
    survey.dependents = Arc::new(dependents);
    let plan = if view.settings()?.is_paused { placement::plan_leaders } else { placement::plan };
    let changed = plan(nodes, &mut ranges);
    let change = |at: usize| {
        let placement::Range { id, placement, .. } = std::mem::take(&mut ranges[at]);
        let generation = placement.generation;
        RangeChange { range: id, generation, step: Some(RangeStep::Plan(placement)) }
    };
    changes.extend(changed.into_iter().map(change).filter(|one| !resized.contains(&one.range)));
    Ok(Plan { changes, survey })
}

/// For the first range of a keyspace: the report that lets a queued split or merge begin, if nothing holds it up any more.
fn advance_resizes(
    view: &View,
    Placed { keyspace, range }: &Placed,
    nodes: &[Node],
) -> Result<Option<RangeChange>, Error> {
    let is_due = range.root().is_none()
        && !keyspace.resizes.queue.is_empty()
        && keyspace.resize_waits_for(view, nodes)?.is_none();
    let step = Some(RangeStep::Resize(catalog::ResizeReport::default()));
    Ok(is_due.then_some(RangeChange { range: range.id().0, generation: 0, step }))
}
