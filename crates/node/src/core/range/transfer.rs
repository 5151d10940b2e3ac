//! Transfers of leadership: on request, for placement, or because this node cannot write. Changes of the replicas.

use std::time::Duration;

use etcd::Error;
use multiraft::NodeId;
use mvcc::engine::Engine;
use raft::{MembershipChange, MembershipStep, Payload, ReplicaId, RoleKind};

use crate::core::range::table::state_error;
use crate::core::range::{Group, Turn};
use crate::core::{Fatal, Origin, Token};

/// A leader with a full disk that is elected again soon after a transfer keeps its leadership for this time, because it
/// may be the only member that can win an election.
const KEPT_AT_FIRST: Duration = Duration::from_secs(1);
/// The time doubles with each transfer, up to this maximum.
const KEPT_AT_MOST: Duration = Duration::from_secs(30);

/// A transfer of leadership because of a full disk.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct HandedOver {
    at: Duration,
    /// How long leadership is not transferred again.
    kept: Duration,
}

impl HandedOver {
    fn again(before: Option<HandedOver>, now: Duration) -> HandedOver {
        let lately = before.filter(|before| now < before.at + 2 * KEPT_AT_MOST);
        let kept = lately.map_or(KEPT_AT_FIRST, |before| KEPT_AT_MOST.min(2 * before.kept));
        HandedOver { at: now, kept }
    }
}

impl<E: Engine> Group<E> {
    /// Stops evaluating requests, and transfers the leadership when all evaluated ones that only read have their responses.
    /// These would fail otherwise.
    pub(in crate::core) fn transfer_soon(&mut self, to: ReplicaId) {
        assert!(self.may_propose(), "one transfer runs at a time");
        self.transfers.push((Origin::None, to));
        self.transfer_waits = Some(to);
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Proposes the steps together with the generation on which they are based. There may be no steps.
    pub(in crate::core) fn change_replicas(
        &mut self,
        now: Duration,
        generation: u64,
        steps: Vec<MembershipStep>,
    ) -> Result<(), Fatal> {
        // A lease under the current membership usually lasts as long as earlier ones, and then permits the change at once.
        let _lease = self.shared.store.lease(self.group.range, now);
        let is_possible =
            self.raft_mut().membership_change_possible_at(now).is_some_and(|at| at <= now);
        if !is_possible || !self.group.may_propose() {
            return Ok(());
        }
        if let Some(context) =
            self.group.machine.change_replicas(generation).map_err(state_error)?
        {
            let change = MembershipChange { steps, context, ..MembershipChange::default() };
            self.propose(now, vec![Payload::membership(change)], None);
        }
        Ok(())
    }

    /// Continues [`Group::transfer_soon`].
    pub(in crate::core) fn begin_transfer(&mut self, now: Duration) -> Result<(), Fatal> {
        let Group { transfer_waits, reads, .. } = &mut *self.group;
        let Some(to) = transfer_waits.take_if(|_| !reads.has_speculative()) else { return Ok(()) };
        self.group.transfers.push((Origin::None, to));
        Ok(self.raft_mut().step(now, raft::Input::TransferLeadership { to })?)
    }

    /// Transfers the leadership, because the operator wants no leaders on this node.
    pub(in crate::core) fn hand_over_to_serving_node(&mut self, now: Duration) {
        let recently = self.group.handed_over.is_some_and(|before| now < before.at + before.kept);
        let nodes = &self.shared.nodes;
        let is_better = |&to: &ReplicaId| {
            let is_leaving =
                |node| nodes.get(node).is_none_or(|node| node.duty == placement::Duty::Leaving);
            let (own, to) = (self.shared.config.node, self.node_of(to));
            (nodes.is_serving(to) || is_leaving(own) && !is_leaving(to))
                && nodes.accepts_leadership(to)
        };
        if let Some(to) =
            self.successor().filter(is_better).filter(|_| !recently && self.group.may_propose())
        {
            self.group.handed_over = Some(HandedOver::again(self.group.handed_over, now));
            self.group.transfer_soon(to);
        }
    }

    /// Transfers the leadership if this member cannot write and a voter has free space, because that voter can accept
    /// writes. If this member is elected again and again, transfers become less and less frequent. Returns whether a
    /// transfer has begun.
    pub(in crate::core) fn hand_over_if_full(&mut self, now: Duration) -> Result<bool, Fatal> {
        let recently = self.group.handed_over.is_some_and(|before| now < before.at + before.kept);
        let leads = self.group.serving && self.group.transfers.is_empty();
        let Some(reason) = self.shared.cannot_write(now).filter(|_| leads && !recently) else {
            return Ok(false);
        };
        let Some(to) = self.successor().filter(|&to| self.has_space(to)) else { return Ok(false) };
        assert_ne!(to, self.raft().id(), "leadership goes to another replica");
        if self.is_logged() {
            let to = format_args!("{:x}", self.node_of(to).0);
            tracing::warn!(to, "{reason}: transferring leadership");
        }
        self.group.handed_over = Some(HandedOver::again(self.group.handed_over, now));
        self.group.transfers.push((Origin::None, to));
        self.raft_mut().step(now, raft::Input::TransferLeadership { to })?;
        Ok(true)
    }

    fn has_space(&self, peer: ReplicaId) -> bool {
        self.shared.space.has_peer_space(self.node_of(peer))
    }

    /// The reachable voter that has most of the log. A voter that drains, leaves or has a full disk is the last choice.
    pub(in crate::core) fn successor(&self) -> Option<ReplicaId> {
        let raft = self.raft();
        let voters = &raft.membership().voters;
        let heard = |id: ReplicaId| self.shared.heard_since.contains_key(&self.node_of(id));
        let peers = raft.peers().filter(|peer| voters.contains(&peer.id) && heard(peer.id));
        let stays = |id: ReplicaId| self.shared.nodes.is_serving(self.node_of(id));
        peers
            .max_by_key(|peer| (stays(peer.id), self.has_space(peer.id), peer.matched))
            .map(|peer| peer.id)
    }

    /// Transfers the leadership to a voter, on request. If this member is the voter, there is nothing to do.
    pub(in crate::core) fn move_leader(
        &mut self,
        now: Duration,
        token: Token,
        to: NodeId,
    ) -> Result<(), Fatal> {
        let origin = Origin::Local(token);
        let is_voter = |id: &ReplicaId| self.raft().membership().voters.contains(id);
        let answer = match self.replica_on(to).filter(is_voter) {
            _ if self.group.role != RoleKind::Leader => Err(Error::NotLeader),
            None => Err(Error::BadLeaderTransferee),
            Some(_) if to == self.shared.config.node => Ok(etcd::Response::Stored),
            Some(target) => {
                self.group.transfers.push((origin, target));
                let input = raft::Input::TransferLeadership { to: target };
                return Ok(self.raft_mut().step(now, input)?);
            }
        };
        self.answer(origin, answer);
        Ok(())
    }
}
