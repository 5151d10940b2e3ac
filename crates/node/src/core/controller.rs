//! The placement controller, which runs on the leader of the system range.
//!
//! Whenever placements, nodes or loads have changed, a worker thread reads all keyspaces and [plans](placement::plan) the
//! next changes. The controller proposes them, and the leaders of the ranges execute them (`moves`). A new controller needs
//! nothing from the previous one, because the system range contains all running moves.
//!
//! The controller also chooses the voters of the system range, and removes leaving nodes when they are empty.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use etcd::{
    Error, KeyspacePhase, Keyspaces, NodeAction, NodeChange, PlacementChange, PlacementStep,
    Request,
};
use mvcc::View;
use mvcc::engine::Engine;
use placement::{Duty, Health, Node, ReplicaState, VoterChange};
use proto::etcdserverpb::{MemberPromoteRequest, MemberRemoveRequest};
use raft::Payload;
use store::{NodeId, RangeId};

use super::group::Turn;
use super::ranges::state_error;
use super::{Core, Task, TaskKind};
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

/// The client that has asked for a removal can complete it within this time after the node is empty. Otherwise it would
/// often receive the error that the member does not exist.
const CLIENT_FIRST: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Default)]
pub(super) struct Controller {
    /// Since when this member leads the system range, if it does.
    since: Option<Duration>,
    /// Whether anything has changed since the last plan began.
    pub(super) is_outdated: bool,
    is_planning: bool,
    plans_from: Duration,
    /// The requests per second of the busy ranges, and when each was reported.
    loads: BTreeMap<RangeId, (u64, Duration)>,
    /// When to ask for the removal of each empty node.
    removals: BTreeMap<NodeId, Duration>,
    /// When this member has last measured its load.
    measured_at: Duration,
}

impl Controller {
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        (self.since.is_some() && self.is_outdated && !self.is_planning).then_some(self.plans_from)
    }

    pub(super) fn loads_reported(&mut self, now: Duration, loads: Vec<pb::Load>) {
        for load in loads.into_iter().take(BUSY_RANGES_MAX).filter(|_| self.since.is_some()) {
            self.loads.insert(RangeId(load.range), (load.requests_per_s.into(), now));
            self.is_outdated = true;
        }
    }
}

/// The result of the worker thread.
struct Plan {
    changes: Vec<PlacementChange>,
    empty: BTreeSet<NodeId>,
}

#[cfg_attr(feature = "broken", broken::variants)]
fn plan(
    view: &View,
    nodes: &[Node],
    loads: &BTreeMap<RangeId, (u64, Duration)>,
) -> Result<Plan, Error> {
    let leaving = nodes.iter().filter(|node| node.duty == Duty::Leaving);
    let mut empty: BTreeSet<NodeId> = leaving.map(|node| NodeId(node.id)).collect();
    let mut ranges = Vec::new();
    for keyspace in Keyspaces(view).all()? {
        for replica in &keyspace.placement.replicas {
            let is_needed = replica.state() != ReplicaState::Removed;
            // broken RemovesMemberWithReplicas: let is_needed = false;
            empty.retain(|node| !is_needed || node.0 != replica.node);
        }
        if keyspace.phase() <= KeyspacePhase::Replicating {
            let etcd::Keyspace { id, rules, placement, .. } = keyspace;
            let load = loads.get(&RangeId(id)).map_or(0, |&(load, _)| load);
            ranges.push(placement::Range { id, rules, placement, load });
        }
    }
    let changed = placement::plan(nodes, &mut ranges);
    let change = |at: usize| {
        let placement::Range { id, placement, .. } = std::mem::take(&mut ranges[at]);
        let generation = placement.generation;
        PlacementChange { range: id, generation, step: Some(PlacementStep::Plan(placement)) }
    };
    Ok(Plan { changes: changed.into_iter().map(change).collect(), empty })
}

impl<E: Engine> Core<E> {
    /// Reacts to changes of the nodes, and begins a plan if one is due. The core calls this in each turn.
    pub(super) fn control(&mut self, now: Duration) {
        if std::mem::take(&mut self.shared.nodes.is_changed) {
            self.moves.unsettled.clone_from(&self.ranges.led);
            self.moves.unsettled.remove(&self.shared.config.system_range);
            self.controller.is_outdated = true;
            self.shared.output.nodes = Some(self.shared.nodes.all.clone());
        }
        if !self.system_group().serving {
            self.controller.since = None;
        } else if self.controller.since.is_none() {
            (self.controller.since, self.controller.is_outdated) = (Some(now), true);
        }
        if self.controller.next_deadline().is_some_and(|at| at <= now) {
            self.begin_plan(now);
        }
    }

    /// The nodes, as far as the controller may rely on them. A member that was cut off for long takes all others for dead,
    /// until their messages arrive.
    fn trusted_nodes(&self, now: Duration) -> (Vec<Node>, bool) {
        let patience = 2 * self.shared.config.replica.election_timeout;
        let is_new = self.controller.since.is_none_or(|since| now < since + patience);
        let mut nodes = self.shared.nodes.all.clone();
        let doubtful = nodes.iter_mut().filter(|node| is_new && node.health > Health::Silent);
        let is_changed = doubtful.map(|node| node.health = Health::Silent).count() > 0;
        (nodes, is_changed)
    }

    fn begin_plan(&mut self, now: Duration) {
        let (nodes, must_repeat) = self.trusted_nodes(now);
        self.controller.is_outdated = false;
        if !self.lifecycle.has_had_keyspaces() {
            return;
        }
        (self.controller.is_planning, self.controller.is_outdated) = (true, must_repeat);
        let (view, loads) = (self.machine().view(), self.controller.loads.clone());
        self.shared.output.tasks.push(Task::once(TaskKind::Plan, move || {
            let planned = plan(&view, &nodes, &loads);
            Box::new(move |core, ended| {
                core.planned(ended, ended.saturating_sub(now), planned.map_err(state_error)?);
                Ok(())
            })
        }));
    }

    fn planned(&mut self, now: Duration, took: Duration, Plan { changes, empty }: Plan) {
        let pause = (PAUSE_PER_PLAN * took).clamp(PLAN_PAUSE_MIN, LOAD_INTERVAL);
        (self.controller.is_planning, self.controller.plans_from) = (false, now + pause);
        if !self.system_group().serving {
            return;
        }
        // The proposal may be lost.
        self.controller.is_outdated |= !changes.is_empty();
        self.change_placements(now, changes);
        if empty != self.shared.nodes.empty {
            self.shared.nodes.empty = empty;
            let system = self.shared.config.system_range;
            self.touched.insert(system);
            self.turn(system).expect("the system range is awake").route_waiting(now);
        }
    }

    /// The duties that are not urgent. The core calls this regularly.
    pub(super) fn control_regularly(&mut self, now: Duration) {
        self.shared.observe_nodes(now);
        self.measure_load(now);
        let (system, own) = (self.shared.config.system_range, self.shared.config.node);
        if !self.system_group().may_propose() {
            return;
        }
        let before = self.controller.loads.len();
        self.controller.loads.retain(|_, (_, at)| now < *at + LOAD_AGE_MAX);
        self.controller.is_outdated |= self.controller.loads.len() < before;
        self.remove_empty_nodes(now);
        match placement::plan_voters(&self.trusted_nodes(now).0, own.0) {
            Some(VoterChange::Promote(id)) => {
                self.ask_system(now, Request::MemberPromote(MemberPromoteRequest { id }));
            }
            Some(VoterChange::Demote(id)) => {
                self.ask_system(now, Request::Node(NodeChange::new(NodeAction::Demote, id)));
            }
            None => {}
        }
        let duty = self.shared.nodes.get(own).map(|node| node.duty);
        if matches!(duty, Some(Duty::Draining | Duty::Leaving)) {
            self.touched.insert(system);
            self.turn(system).expect("the system range is awake").hand_over_to_serving_node(now);
        }
    }

    fn remove_empty_nodes(&mut self, now: Duration) {
        let before = std::mem::take(&mut self.controller.removals);
        for node in self.shared.nodes.empty.clone() {
            let mut at = before.get(&node).copied().unwrap_or(now + CLIENT_FIRST);
            if at <= now {
                self.ask_system(now, Request::MemberRemove(MemberRemoveRequest { id: node.0 }));
                at = now + self.shared.config.request_timeout;
            }
            self.controller.removals.insert(node, at);
        }
    }

    /// Reports the busiest ranges that this member leads to the controller.
    fn measure_load(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.controller.measured_at);
        if elapsed < LOAD_INTERVAL {
            return;
        }
        self.controller.measured_at = now;
        let mut loads = Vec::new();
        for (range, group) in self.groups.iter_mut() {
            let per_s = std::mem::take(&mut group.requests) / elapsed.as_secs();
            if group.serving && per_s >= BUSY_PER_S && range != self.shared.config.system_range {
                loads.push(pb::Load {
                    range: range.0,
                    requests_per_s: per_s.try_into().unwrap_or(u32::MAX),
                });
            }
        }
        loads.sort_by_key(|load| std::cmp::Reverse(load.requests_per_s));
        loads.truncate(BUSY_RANGES_MAX);
        match self.system_group().leader.filter(|_| !loads.is_empty()) {
            Some(leader) if leader != self.shared.config.node => {
                self.shared.frames.first(leader, 16 * loads.len()).loads.append(&mut loads);
            }
            _ => self.controller.loads_reported(now, loads),
        }
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Whether a command that removes the member `id` must wait until that member is empty.
    pub(super) fn removal_waits(
        &mut self,
        now: Duration,
        command: &etcd::Command,
        id: u64,
    ) -> Result<bool, Error> {
        let is_empty = self.shared.nodes.empty.contains(&NodeId(id));
        let removal = self.group.machine.begin_removal(command, id, is_empty)?;
        if let etcd::Removal::Begins(write_batch) = &removal {
            let member = format_args!("{id:x}");
            tracing::info!(member, "a member leaves: moving its replicas to other nodes");
            self.propose(now, vec![Payload::Data(write_batch.clone())], None);
        }
        Ok(removal != etcd::Removal::Ready)
    }
}
