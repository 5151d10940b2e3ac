//! The nodes of the cluster, and where the replicas are.
//!
//! | part | decides |
//! |---|---|
//! | `nodes`, `health` | how healthy each node is |
//! | `catch_up` | when this node has caught up after its start |
//! | `quorum` | when the log reports that there is no leader |
//! | `controller` | on the leader of the catalog: where replicas and leaders should be |
//! | `moves` | on the leader of a range: its next step towards that placement |
//! | `stalls` | on the same leader: which moves make no progress |
//! | `recovery` | what a replica does after the loss of its quorum |
//! | `erase` | when a replica that has moved is erased |
//! | `isolation` | which replicas do not start, because they have crashed this node |
//! | `lifecycle` | when replicas begin and end, as the catalog changes |
//!
//! All parts but the life cycle are closed types or functions, which take facts and return decisions. This module collects the
//! facts, and applies the decisions.

pub(super) mod catch_up;
pub(super) mod controller;
pub(super) mod erase;
mod health;
pub(super) mod isolation;
pub(super) mod lifecycle;
pub(super) mod moves;
pub(super) mod nodes;
pub(super) mod quorum;
pub(super) mod recovery;
mod stalls;

use std::time::Duration;

use bytes::Bytes;
use catalog::{
    Catalog as _, JobAction, JobChange, NodeAction, NodeChange, Placed, RangeChange, RangeChanges,
    RangeStep, SYSTEM_RANGE, Settled, Survey,
};
use etcd::{Error, Request};
use multiraft::{NodeId, RangeId, Replica};
use mvcc::engine::Engine;
use placement::{Duty, VoterChange};
use proto::etcdserverpb::CompactionRequest;
use raft::{MembershipStep, PeerFlow, ReplicaId};

use self::controller::Plan;
use self::moves::Step;
use self::nodes::peer_urls;
use self::recovery::{RecoveryStep, must_remove};
use self::stalls::Progress;
use crate::core::range::table::state_error;
use crate::core::{Core, Fatal, Problem, ProblemKind, Task, TaskKind, Token};

/// The catalog keeps between one and two times this number of revisions, for its watchers.
const CATALOG_REVISIONS: i64 = 1000;

impl<E: Engine> Core<E> {
    /// Reads the records of the nodes, and reports them to the driver and the store.
    pub(super) fn follow_nodes(&mut self, now: Duration) -> Result<(), Fatal> {
        let view = self.machine().view();
        let peers = peer_urls(view.members().map_err(state_error)?);
        let own = self.shared.config.node;
        let others: Vec<_> = peers.keys().copied().filter(|&node| node != own).collect();
        self.shared.links.set_peers(now, &others);
        self.shared.store.set_peers(now, others.into_iter().collect());
        self.shared.nodes.settings = view.settings().map_err(state_error)?;
        if !peers.is_empty() {
            self.shared.output.peers = Some(peers);
        }
        if view.node_record(own.0).map_err(state_error)?.is_some_and(|own| own.is_removed) {
            self.removed(now);
        }
        self.shared.set_nodes(now, view.nodes().map_err(state_error)?);
        Ok(())
    }

    /// All nodes, as this one observes them.
    #[must_use]
    pub fn nodes(&self) -> &[placement::Node] {
        &self.shared.nodes.all
    }

    /// Reacts to changes of the nodes, and begins a plan if one is due. The core calls this in each turn.
    pub(super) fn control(&mut self, now: Duration) {
        let is_active = self.system_group().serving;
        if self.controller.set_active(is_active) {
            self.shared.nodes.controls_since = is_active.then_some(now);
            self.shared.nodes.survey = Survey::default();
        }
        if std::mem::take(&mut self.shared.nodes.is_changed) {
            self.moves.unsettled.extend(&self.ranges.led);
            (self.controller.is_outdated, self.problems.is_outdated) = (true, true);
            self.shared.output.nodes = Some(self.shared.nodes.all.clone());
            self.leave_if_unwanted(now);
        }
        if self.controller.next_deadline().is_some_and(|at| at <= now) {
            self.begin_plan(now);
        }
    }

    fn begin_plan(&mut self, now: Duration) {
        let nodes = self.shared.trusted_nodes(now);
        let (catalog, is_assumed) = (self.machine().view(), nodes != self.shared.nodes.all);
        let work = self.controller.begin_plan(catalog, nodes, is_assumed);
        self.shared.output.tasks.push(Task::once(TaskKind::Plan, move || {
            let planned = work();
            Box::new(move |core, ended| {
                core.planned(ended, ended.saturating_sub(now), planned.map_err(state_error)?);
                Ok(())
            })
        }));
    }

    fn planned(&mut self, now: Duration, took: Duration, plan: Plan) {
        self.controller.planned(now, took, &plan);
        if !self.system_group().serving {
            return;
        }
        self.shared.nodes.survey = plan.survey;
        self.change_placements(now, plan.changes);
        self.ask(now, SYSTEM_RANGE, JobChange::new(JobAction::Advance, 0));
    }

    /// The duties that are not urgent. The core calls this regularly.
    pub(super) fn control_regularly(&mut self, now: Duration) -> Result<(), Fatal> {
        self.shared.observe_nodes(now);
        self.measure_load(now)?;
        if !self.system_group().may_propose() {
            return Ok(());
        }
        for id in self.controller.due_removals(
            now,
            &self.shared.nodes.survey.empty,
            self.shared.config.request_timeout,
        ) {
            self.ask(now, SYSTEM_RANGE, NodeChange::new(NodeAction::Remove, id));
        }
        let view = self.machine().view();
        if view.counts().map_err(state_error)?.running_jobs > 0 {
            self.ask(now, SYSTEM_RANGE, JobChange::new(JobAction::Advance, 0));
        }
        if view.revision().0 - view.compacted().0 > 2 * CATALOG_REVISIONS {
            let revision = view.revision().0 - CATALOG_REVISIONS;
            self.ask(
                now,
                SYSTEM_RANGE,
                Request::Compact(CompactionRequest { revision, physical: false }),
            );
        }
        let survey = Some(&self.shared.nodes.survey).filter(|survey| survey.revision > 0);
        let (nodes, own) = (self.shared.trusted_nodes(now), self.shared.config.node.0);
        if let Some(change) =
            survey.and_then(|survey| placement::plan_voters(&nodes, own, &survey.tiers))
        {
            let change = match change {
                VoterChange::Promote(id) => NodeChange::new(NodeAction::AddVote, id),
                VoterChange::Demote(id) => NodeChange::new(NodeAction::RemoveVote, id),
            };
            self.ask(now, SYSTEM_RANGE, change);
        }
        self.leave_if_unwanted(now);
        Ok(())
    }

    /// Transfers the leadership of the system range if the operator wants no leaders on this node, or if its disk is slow.
    fn leave_if_unwanted(&mut self, now: Duration) {
        let duty = self.shared.nodes.get(self.shared.config.node).map(|node| node.duty);
        let is_unwanted = matches!(duty, Some(Duty::Draining | Duty::Leaving));
        if (is_unwanted || self.shared.nodes.own.has_slow_disk) && self.system_group().may_propose()
        {
            self.turn(SYSTEM_RANGE)
                .expect("the system range is awake")
                .hand_over_to_serving_node(now);
        }
    }

    /// Reports the busiest and the largest ranges that this member leads to the controller.
    fn measure_load(&mut self, now: Duration) -> Result<(), Fatal> {
        let Some(elapsed) = self.controller.begin_measurement(now) else { return Ok(()) };
        self.split_hot_ranges(now, elapsed)?;
        let mut measured: Vec<_> =
            self.ranges.led_asleep().map(|(range, bytes)| (range, 0, bytes, false)).collect();
        for (range, group) in self.groups.iter_mut() {
            let requests = std::mem::take(&mut group.requests);
            if group.serving {
                let bytes = group.size_bytes_near(controller::is_large).map_err(state_error)?;
                let is_data = group.machine.data_range().is_some();
                measured.push((range, requests / elapsed.as_secs(), bytes, is_data));
            }
        }
        let mut loads = controller::notable(measured);
        match self.system_group().leader.filter(|_| !loads.is_empty()) {
            Some(leader) if leader != self.shared.config.node => {
                self.shared.frames.first(leader, 16 * loads.len()).loads.append(&mut loads);
            }
            _ => self.controller.loads_reported(now, loads),
        }
        Ok(())
    }

    /// Reports the moves that have made no progress for too long to the catalog. Returns those that are about to, as problems.
    pub(super) fn cancel_stalled_moves(&mut self, now: Duration) -> Result<Vec<Problem>, Fatal> {
        let catalog = self.machine().view();
        let joining = |range, id: ReplicaId| {
            let Placed { keyspace, range } = catalog.placed(range).ok()??;
            let own = range.placement.wanted().find(|one| one.is_joining() && one.id == id.get());
            own.copied().map(|own| (keyspace, range.placement.generation, own))
        };
        let observe = |range, id| {
            let raft = self.shared.store.replica(range)?.raft();
            joining(range, id).filter(|_| raft.is_leader())?;
            let peer = raft.peers().find(|peer| peer.id == id);
            let matched = peer.as_ref().map(|peer| peer.matched.0).filter(|&index| index > 0);
            Some(Progress {
                lag: matched.map_or(u64::MAX, |index| raft.committed().0.saturating_sub(index)),
                has_snapshot_under_way: peer.is_some_and(|peer| peer.flow == PeerFlow::Snapshot),
            })
        };
        let (limit, mut problems) = (self.shared.patience().stalled_after, Vec::new());
        let stalls = self.moves.stalls.check(now, observe);
        for (range, id, lasts) in stalls.into_iter().filter(|stall| stall.2 >= limit / 2) {
            let Some((keyspace, generation, replica)) = joining(range, id) else { continue };
            if lasts >= limit && !replica.is_stalled {
                self.moves.report(range, generation, RangeStep::Stalled(id.get()));
            }
            let node = self.shared.nodes.get(NodeId(replica.node)).map(placement::Node::label);
            let (name, node) = (&keyspace.name, node.unwrap_or_default());
            let text =
                format!("the new replica of keyspace {name} on node {node} makes no progress");
            let remedy = format!(
                "read the log of {node}. The move is cancelled after {limit:?}, if another node can take it"
            );
            problems.push(Problem::new(ProblemKind::StuckMove, name, text, remedy).of([name]));
        }
        Ok(problems)
    }

    /// Takes the next steps, if a check is due.
    pub(super) fn move_replicas(&mut self, now: Duration) -> Result<(), Fatal> {
        let raft::Config { heartbeat_interval, election_timeout, .. } = self.shared.config.replica;
        let Some(ranges) = self.moves.begin_check(now, heartbeat_interval) else { return Ok(()) };
        for range in ranges {
            if self.moves.ends_before(range) {
                break;
            }
            if self.take_step(now, range)? {
                self.moves.unsettled.remove(&range);
            }
        }
        let reports = self.moves.due_reports(now, election_timeout);
        self.change_placements(now, reports);
        Ok(())
    }

    /// Returns whether the range needs no further check.
    fn take_step(&mut self, now: Duration, range: RangeId) -> Result<bool, Fatal> {
        let Some(placed) = self.placed(range)? else { return Ok(true) };
        if placed.range.recovery.is_some() {
            return self.recover_range(now, &placed);
        }
        Ok(self.take_resize_step(now, &placed)? & self.take_move_step(now, &placed)?)
    }

    fn take_move_step(&mut self, now: Duration, placed: &Placed) -> Result<bool, Fatal> {
        let range = placed.range.id();
        let replica = self.shared.store.replica(range).filter(|own| own.raft().is_leader());
        let (Some(replica), placement) = (replica, &placed.range.placement) else {
            return Ok(true);
        };
        // As in etcd, a new member may take as long as it likes.
        if !placed.keyspace.rules.follows_members {
            let joining = placement
                .wanted()
                .filter(|one| one.is_joining())
                .filter_map(|one| ReplicaId::new(one.id));
            joining.for_each(|id| self.moves.stalls.joins(now, range, id));
        }
        let damaged = self.groups.get(range).map_or(&[][..], |group| &group.check.damaged);
        let root = placed.range.root().map(|root| self.placed(root)).transpose()?.flatten();
        let root = root.as_ref().map(|root| &root.range.placement);
        match self.moves.next_step(replica, placed, root, damaged, &self.shared.nodes) {
            Step::Rest => return Ok(true),
            Step::Transfer(to) if self.moves.may_transfer(range) => {
                self.transfer(now, range, to)?
            }
            Step::Wait | Step::Transfer(_) => self.touched.insert(range),
            Step::Change(steps) => self.change_replicas(now, range, placement.generation, steps)?,
            Step::Report(behind) => {
                return self.report_settled(now, range, placement.generation, behind);
            }
        }
        Ok(false)
    }

    fn report_settled(
        &mut self,
        now: Duration,
        range: RangeId,
        generation: u64,
        behind: Vec<u64>,
    ) -> Result<bool, Fatal> {
        self.wake(now, range)?;
        let Some(machine) = self.machine_of(range) else { return Ok(true) };
        if etcd::known_generation(&machine.view()).map_err(state_error)? < generation {
            // Otherwise each check would propose another entry, for as long as the replica is slow to apply the first.
            let raft = self.raft_of(range);
            if raft.applied() >= raft.membership_index() {
                self.change_replicas(now, range, generation, Vec::new())?;
            }
            return Ok(false);
        }
        self.moves.report(range, generation, RangeStep::Settled(Settled { behind }));
        Ok(true)
    }

    fn change_replicas(
        &mut self,
        now: Duration,
        range: RangeId,
        generation: u64,
        steps: Vec<MembershipStep>,
    ) -> Result<(), Fatal> {
        self.wake(now, range)?;
        self.turn(range).map_or(Ok(()), |mut turn| turn.change_replicas(now, generation, steps))
    }

    /// Begins a transfer. A sleeping range need not wake for it.
    fn transfer(&mut self, now: Duration, range: RangeId, to: ReplicaId) -> Result<(), Fatal> {
        self.touched.insert(range);
        match self.groups.get_mut(range) {
            Some(group) if group.may_propose() => group.transfer_soon(to),
            Some(_) => return Ok(()),
            None => self.raft_input(range, now, raft::Input::TransferLeadership { to })?,
        }
        self.moves.transfer_begins(now, range, self.shared.config.replica.election_timeout);
        Ok(())
    }

    /// Sends changes to the leader of the system range. They may be lost.
    pub(super) fn change_placements(&mut self, now: Duration, changes: Vec<RangeChange>) {
        if !changes.is_empty() {
            self.ask(now, SYSTEM_RANGE, RangeChanges { changes });
        }
    }

    pub(super) fn recover_catalog(
        &mut self,
        now: Duration,
        token: Token,
        lost: &[NodeId],
    ) -> Result<(), Fatal> {
        self.shared.observe_nodes(now);
        let nodes = &self.shared.nodes;
        let replica = self.replica_with_data(SYSTEM_RANGE).ok_or(Error::NoReplica);
        let replica = replica.and_then(|own| match lost.iter().any(|&node| nodes.is_up(node)) {
            true => Err(Error::NodeIsRunning),
            false => Ok(own),
        });
        let result = replica
            .map(|own| must_remove(own, |node| lost.contains(&node) || nodes.get(node).is_none()));
        if let Ok(Some(replicas)) = &result {
            let named = lost.iter().filter_map(|node| ReplicaId::new(node.0));
            self.remove_by_force(
                now,
                SYSTEM_RANGE,
                &replicas.iter().copied().chain(named).collect::<Vec<_>>(),
            )?;
        }
        self.shared.output.ready.push((token, result.map(drop)));
        Ok(())
    }

    /// Reports the end of this node's log, or removes the lost replicas if the catalog has chosen this node. Returns whether
    /// the range needs no further check before its descriptor changes.
    pub(super) fn recover_range(&mut self, now: Duration, placed: &Placed) -> Result<bool, Fatal> {
        let range = &placed.range;
        let (id, Some(recovery)) = (range.id(), &range.recovery) else { return Ok(true) };
        if range.heirs > 0 && self.replica_with_data(id).is_none() {
            let Some(log) = self.blank_heir(now, placed)? else { return Ok(false) };
            if recovery.logs.get(&log.node) != Some(&log) {
                self.moves.report(id, range.placement.generation, RangeStep::LogEnd(log));
            }
            return Ok(true);
        }
        // The writes of a data range get no decisions before it has a leader again.
        let waiting = self
            .groups
            .get(id)
            .filter(|group| group.applying.lacks_decision())
            .and_then(|group| group.applying.last());
        match recovery::next_step(
            recovery,
            self.shared.config.node,
            self.replica_with_data(id),
            waiting,
            &self.shared.nodes,
        ) {
            RecoveryStep::Rest => {}
            RecoveryStep::Wait => return Ok(false),
            RecoveryStep::Report(log) => {
                self.moves.report(id, range.placement.generation, RangeStep::LogEnd(log))
            }
            RecoveryStep::RemoveByForce(mut lost) => {
                if range.root().is_some() {
                    // A data range continues with one replica, and the catalog has marked the others as damaged.
                    let others = range
                        .placement
                        .replicas
                        .iter()
                        .filter(|one| one.node != self.shared.config.node.0);
                    lost.extend(others.filter_map(|one| ReplicaId::new(one.id)));
                }
                return self.remove_by_force(now, id, &lost).map(|()| false);
            }
        }
        Ok(true)
    }

    fn replica_with_data(&self, range: RangeId) -> Option<&Replica> {
        let replica = self.shared.store.replica(range).filter(|_| !self.erasures.is_running(range));
        replica.filter(|own| !own.raft().membership().voters.is_empty())
    }

    fn remove_by_force(
        &mut self,
        now: Duration,
        range: RangeId,
        lost: &[ReplicaId],
    ) -> Result<(), Fatal> {
        tracing::warn!(range = range.0, "removing the lost replicas of a range without a quorum");
        let placed = self.placed(range)?;
        // Clients may have seen revisions that are lost now. The revisions of a data range are those of its root.
        let bump = match &placed {
            Some(placed) if placed.range.root().is_none() => {
                etcd::revision_bump(etcd::REVISION_BUMP)
            }
            _ => Bytes::new(),
        };
        let is_split = placed.is_some_and(|placed| {
            placed.keyspace.is_split() || placed.keyspace.resizes.running.is_some()
        });
        let raft = self.shared.store.raft_mut(range).expect("this node has a replica");
        if is_split {
            raft.skip_terms(now, recovery::SKIPPED_TERMS);
        }
        raft.remove_by_force(now, lost, bump);
        Ok(raft.step(now, raft::Input::Campaign)?)
    }
}
