//! Where the replicas of a shard are. [`control`] plans that, and these parts execute the plan.
//!
//! | part | decides |
//! |---|---|
//! | `catch_up` | when the replicas have caught up after a start |
//! | `moves` | on the leader of a range: its next step towards that placement |
//! | `stalls` | on the same leader: which moves make no progress |
//! | `laggards` | on the same leader: which voters do not keep up |
//! | `recovery` | what a replica does after the loss of its quorum |
//! | `erase` | when a replica that has moved is erased |
//! | `quarantine` | which replicas do not start, because they have crashed this node |
//! | `lifecycle` | when replicas begin and end, as the catalog changes |
//!
//! All parts but the life cycle are closed types or functions, which take facts and return decisions. This module collects the
//! facts, and applies the decisions.

pub(super) mod catch_up;

pub(super) mod erase;

pub(super) mod laggards;
pub(super) mod lifecycle;
pub(super) mod moves;
pub(super) mod quarantine;

pub(super) mod recovery;
mod stalls;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use catalog::{
    Catalog as _, Converged, Placed, RangeChange, RangeChanges, RangeStep, SYSTEM_RANGE,
};
use control::Measured;
use keyspace::Error;
use keyspace::timelines::{Fork, Lineage};
use multiraft::{NodeId, RangeId, Replica};
use mvcc::engine::Engine;
use raft::{MembershipStep, PeerFlow, ReplicaId};

use self::laggards::Followers;
use self::moves::MoveStep;
use self::recovery::{RecoveryStep, must_remove};
use self::stalls::Progress;
use crate::range::replicas::node_of;
use crate::range::table::state_error;
use crate::shards::Notice;
use crate::split::split_or_merge::Examined;
use crate::{Fatal, Problem, ProblemKind, Shard, Token};

impl<E: Engine> Shard<E> {
    /// Reports the busiest and the largest ranges that this shard leads to the controller.
    pub(super) fn measure_load(&mut self, now: Duration) -> Result<(), Fatal> {
        let elapsed = now.saturating_sub(self.ranges.measured_at).max(control::LOAD_INTERVAL);
        self.ranges.measured_at = now;
        self.split_hot_ranges(now)?;
        let hibernating =
            |(range, bytes)| Measured { range, per_s: 0, bytes, is_data: false, span_version: 0 };
        let mut measured: Vec<_> = self.ranges.led_hibernating().map(hibernating).collect();
        for (range, group) in self.groups.iter_mut() {
            let per_s = std::mem::take(&mut group.requests) / elapsed.as_secs();
            let before = group.measured_as.take();
            if !group.serving {
                continue;
            }
            let span_version = group.machine.view().span_version();
            group.measured_as = Some((group.term, span_version));
            let is_data = group.machine.data_range().is_some();
            // After a move or a split, the count covers only a part of the interval. Such a load would cause further moves.
            if is_data && per_s > 0 && before != group.measured_as {
                continue;
            }
            let bytes = group.size_bytes_near(control::is_large).map_err(state_error)?;
            measured.push(Measured { range, per_s, bytes, is_data, span_version });
        }
        let loads = control::notable(measured, self.shared.split_merge.saturation.is_saturated());
        if !loads.is_empty() {
            self.notify(now, Notice::Loads(loads));
        }
        Ok(())
    }

    /// Reports the moves that have made no progress for too long to the catalog. Records those that are near this limit as problems.
    pub(super) fn cancel_stalled_moves(&mut self, now: Duration) {
        let catalog = self.catalog();
        let joining = |range, id: ReplicaId| {
            let Placed { keyspace, range } = catalog.placed(range).ok()??;
            let own = range.placement.wanted().find(|one| one.is_joining() && one.id == id.get());
            own.copied().map(|own| (keyspace, range.placement.generation, own))
        };
        let observe = |range, id| {
            let raft = self.shared.store.replica(range)?.raft();
            if !raft.is_leader() || joining(range, id).is_none() {
                return None;
            }
            let peer = raft.peers().find(|peer| peer.id == id);
            let matched = peer.as_ref().map(|peer| peer.matched.0).filter(|&index| index > 0);
            Some(Progress {
                lag: matched.map_or(u64::MAX, |index| raft.committed().0.saturating_sub(index)),
                has_snapshot_under_way: peer.is_some_and(|peer| peer.flow == PeerFlow::Snapshot),
            })
        };
        let limit = self.shared.node.patience.stalled_after;
        let mut problems = Vec::new();
        let stalls = self.moves.stalls.check(now, observe);
        for (range, id, lasts) in stalls.into_iter().filter(|stall| stall.2 >= limit / 2) {
            let Some((keyspace, generation, replica)) = joining(range, id) else { continue };
            if lasts >= limit && !replica.is_stalled {
                self.moves.report(range, generation, RangeStep::Stalled(id.get()));
            }
            let node = self.shared.node.nodes.get(NodeId(replica.node)).map(placement::Node::label);
            let name = &keyspace.name;
            let node = node.unwrap_or_default();
            let text =
                format!("the new replica of keyspace {name} on node {node} makes no progress");
            let remedy = format!(
                "read the log of {node}. The move is cancelled after {limit:?}, if another node can take it"
            );
            problems.push(Problem::new(ProblemKind::StuckMove, name, text, remedy).of([name]));
        }
        self.moves.stalled = problems;
    }

    /// Tells control which nodes have voters that do not keep up.
    pub(super) fn report_laggards(&mut self, now: Duration) {
        let catalog = self.catalog();
        let observe = |range| {
            let replica = self.shared.store.replica(range).filter(|own| own.raft().is_leader())?;
            let raft = replica.raft();
            let behind = raft.peers().filter(|peer| {
                peer.matched < raft.committed() && raft.membership().is_voter(peer.id)
            });
            let mut matched: BTreeMap<_, _> =
                behind.map(|peer| (node_of(replica, peer.id), peer.matched)).collect();
            // The margin knows a quarantined replica, and the other replicas of its node still count.
            if !matched.is_empty()
                && let Ok(Some(placed)) = catalog.placed(range)
            {
                matched.retain(|node, _| !placed.range.placement.is_quarantined_on(node.0));
            }
            Some(Followers { committed: raft.committed(), matched })
        };
        let patience = control::lag_patience(self.shared.config.replica.election_timeout);
        let awake = self.groups.iter_after(None).map(|(range, _)| range);
        let nodes = self.laggards.check(now, patience, awake, observe);
        self.notify(now, Notice::Lagging(nodes));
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
                self.moves.unconverged.remove(&range);
            }
        }
        let reports = self.moves.due_reports(now, election_timeout);
        self.change_placements(now, reports);
        Ok(())
    }

    /// Returns whether the range needs no further check.
    fn take_step(&mut self, now: Duration, range: RangeId) -> Result<bool, Fatal> {
        let has_clock_jumped = self.moves.after_clock_jump.remove(&range);
        let Some(placed) = self.placed(range)? else { return Ok(true) };
        if placed.range.recovery.is_some() {
            return self.recover_range(now, &placed, None);
        }
        // Only a range that is awake reports whether it refuses writes for its clock. A hibernating one would be `ready` until a write
        // fails. And a new leader may have a better clock than the one that has reported a refusal.
        let may_refuse = placed.keyspace.settings.commit_wait()
            && placed.range.sequencer().is_none()
            && (has_clock_jumped || !self.shared.node.nodes.has_clock(self.shared.config.node));
        if (may_refuse || placed.range.refusal().depends_on_clock())
            && self.ranges.led.contains(&range)
        {
            self.wake(now, range)?;
        }
        let has_forked = self.fork_copy(now, &placed)?;
        Ok(has_forked
            & self.take_split_merge_step(now, &placed)?
            & self.take_move_step(now, &placed)?)
    }

    /// In a [copy of the cluster](catalog::Separation): the leader of a keyspace with one range begins a timeline, and reports that.
    /// Returns whether the range needs no further check.
    fn fork_copy(
        &mut self,
        now: Duration,
        Placed { keyspace, range }: &Placed,
    ) -> Result<bool, Fatal> {
        let is_only_range = !keyspace.is_split() && range.sequencer().is_none();
        let range = range.id();
        let Some(nonce) = keyspace.copy_nonce else { return Ok(true) };
        if !is_only_range || !self.ranges.led.contains(&range) {
            return Ok(true);
        }
        self.wake(now, range)?;
        let Some(group) = self.groups.get(range).filter(|group| group.may_propose()) else {
            return Ok(false);
        };
        let view = group.machine.view();
        if Lineage::of(&view).map_err(state_error)?.has_fork(nonce) {
            self.moves.report(range, 0, RangeStep::Bumped(0));
            return Ok(false);
        }
        let fork = Fork { nonce, ..keyspace.recovery_fork(self.shared.node.unix_time_ms(now), 0) };
        if fork.time_ms != 0 && !fork.is_early(view.revision()) {
            self.ask(now, range, keyspace::Request::Fork(fork));
        }
        Ok(false)
    }

    fn take_move_step(&mut self, now: Duration, placed: &Placed) -> Result<bool, Fatal> {
        let range = placed.range.id();
        let replica = self.shared.store.replica(range).filter(|own| own.raft().is_leader());
        let Some(replica) = replica else { return Ok(true) };
        let placement = &placed.range.placement;
        // As in etcd, a new member has no time limit for catching up.
        if !placed.keyspace.rules.replicated_on_all_members {
            let joining = placement
                .wanted()
                .filter(|one| one.is_joining())
                .filter_map(|one| ReplicaId::new(one.id));
            for id in joining {
                self.moves.stalls.joins(now, range, id);
            }
        }
        let corrupt = self.groups.get(range).map_or(&[][..], |group| &group.check.corrupt);
        let sequencer =
            placed.range.sequencer().map(|sequencer| self.placed(sequencer)).transpose()?.flatten();
        let sequencer = sequencer.as_ref().map(|sequencer| &sequencer.range.placement);
        match self.moves.next_step(replica, placed, sequencer, corrupt, &self.shared.node.nodes) {
            MoveStep::Rest => return Ok(true),
            MoveStep::Transfer(to) if self.moves.may_transfer(range) => {
                self.transfer(now, range, to)?
            }
            MoveStep::Wait | MoveStep::Transfer(_) => self.touched.insert(range),
            MoveStep::Change(steps) => {
                self.change_replicas(now, range, placement.generation, steps)?
            }
            MoveStep::Report(behind) => {
                return self.report_converged(now, range, placement.generation, behind);
            }
        }
        Ok(false)
    }

    fn report_converged(
        &mut self,
        now: Duration,
        range: RangeId,
        generation: u64,
        behind: Vec<u64>,
    ) -> Result<bool, Fatal> {
        self.wake(now, range)?;
        let Some(machine) = self.machine_of(range) else { return Ok(true) };
        if keyspace::known_generation(&machine.view()).map_err(state_error)? < generation {
            // Otherwise each check would propose another entry, for as long as the replica is slow to apply the first.
            let raft = self.raft_of(range);
            if raft.applied() >= raft.membership_index() {
                self.change_replicas(now, range, generation, Vec::new())?;
            }
            return Ok(false);
        }
        self.moves.report(range, generation, RangeStep::Converged(Converged { behind }));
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

    /// Begins a transfer. A hibernating range need not wake for it.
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
            self.notify(now, Notice::Ask(Box::new(RangeChanges { changes }.into())));
        }
    }

    pub(super) fn recover_catalog(
        &mut self,
        now: Duration,
        token: Token,
        lost: &[NodeId],
    ) -> Result<(), Fatal> {
        self.shared.observe_nodes(now);
        let nodes = &self.shared.node.nodes;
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
    pub(super) fn recover_range(
        &mut self,
        now: Duration,
        placed: &Placed,
        examined: Option<Examined>,
    ) -> Result<bool, Fatal> {
        let range = &placed.range;
        let (id, Some(recovery)) = (range.id(), &range.recovery) else { return Ok(true) };
        if range.right_hand_replicas > 0 && self.replica_with_data(id).is_none() {
            let Some(log) = self.uninitialized_right_hand(placed, examined) else {
                return Ok(false);
            };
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
            &self.shared.node.nodes,
        ) {
            RecoveryStep::Rest => {}
            RecoveryStep::Wait => return Ok(false),
            RecoveryStep::Report(log) => {
                self.moves.report(id, range.placement.generation, RangeStep::LogEnd(log))
            }
            RecoveryStep::RemoveByForce(mut lost) => {
                if range.sequencer().is_some() {
                    // A data range continues with one replica, and the catalog has marked the others as corrupt.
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
        if self.erasures.is_running(range) {
            return None;
        }
        self.shared.store.replica(range).filter(|own| !own.raft().membership().voters.is_empty())
    }

    fn remove_by_force(
        &mut self,
        now: Duration,
        range: RangeId,
        lost: &[ReplicaId],
    ) -> Result<(), Fatal> {
        let placed = self.placed(range)?;
        // Clients may have seen revisions that are lost now. The revisions of a data range are those of its sequencer.
        let mut write_batch = Bytes::new();
        if let Some(first) = placed.as_ref().filter(|placed| placed.range.sequencer().is_none()) {
            let time_ms = self.shared.node.unix_time_ms(now);
            let fork = first.keyspace.recovery_fork(time_ms, self.shared.config.machine.seed);
            self.wake(now, range)?;
            let revision = self.groups.get(range).map(|group| group.machine.state().revision());
            // The caller tries again.
            if time_ms == 0 || revision.is_some_and(|revision| fork.is_early(revision)) {
                return Ok(());
            }
            write_batch = fork.write_batch();
        }
        let keyspace = placed.as_ref().map_or(catalog::SYSTEM_KEYSPACE, |one| &one.keyspace.name);
        tracing::warn!(
            keyspace,
            range = range.0,
            "removing the lost replicas of a range without a quorum"
        );
        let is_split = placed.is_some_and(|placed| {
            placed.keyspace.is_split() || placed.keyspace.splits_and_merges.running.is_some()
        });
        let raft = self.shared.store.raft_mut(range).expect("this node has a replica");
        if is_split {
            raft.skip_terms(now, recovery::SKIPPED_TERMS);
        }
        raft.remove_by_force(now, lost, write_batch);
        Ok(raft.step(now, raft::Input::Campaign)?)
    }
}
