//! Transfers of leadership: on request, for placement, or because this node cannot write. Changes of the replicas.

use std::time::Duration;

use keyspace::Error;
use multiraft::NodeId;
use mvcc::engine::Engine;
use prost::Message as _;
use raft::{MembershipChange, MembershipStep, Payload, ReplicaId, RoleKind};
use random::Backoff;

use crate::range::table::state_error;
use crate::range::{Group, Turn};
use crate::wire::pb;
use crate::{Fatal, Origin, Token};

/// A leader with a full disk that is elected again soon after a transfer keeps its leadership for this time, because it
/// may be the only member that can win an election. The time doubles with each transfer.
const KEPT: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(30));

/// The number of leases whose remaining time a transfer keeps. The others, which end later, get their whole time again.
const HANDED_LEASES_MAX: usize = 100_000;

/// A transfer of leadership because of a full disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HandedOver {
    at: Duration,
    /// How long leadership is not transferred again.
    kept: Duration,
}

impl HandedOver {
    fn again(before: Option<HandedOver>, now: Duration) -> HandedOver {
        let lately = before.filter(|before| now < before.at + 2 * KEPT.max());
        let kept = lately.map_or(KEPT.first(), |before| KEPT.after(before.kept));
        HandedOver { at: now, kept }
    }
}

impl<E: Engine> Group<E> {
    /// Stops evaluating requests, and transfers the leadership when all evaluated ones that only read have their responses.
    /// These would fail otherwise.
    pub(crate) fn transfer_soon(&mut self, to: ReplicaId) {
        assert!(self.may_propose(), "one transfer runs at a time");
        self.transfers.push((Origin::None, to));
        self.transfer_waits = Some(to);
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Proposes the steps together with the generation on which they are based. There may be no steps.
    pub(crate) fn change_replicas(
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

    /// Tells the target of a transfer how long the leases have left. This leader no longer renews them.
    pub(crate) fn hand_over_leases(&mut self, now: Duration) {
        let Some(&(_, to)) = self.group.transfers.last() else { return };
        let deadlines = self.group.machine.lease_deadlines().take(HANDED_LEASES_MAX);
        let left = |(id, deadline): (mvcc::LeaseId, Duration)| {
            let left_ms = deadline.saturating_sub(now).as_nanos().div_ceil(1_000_000);
            (id.0, u64::try_from(left_ms).unwrap_or(u64::MAX))
        };
        let (ids, left_ms): (Vec<_>, _) = deadlines.map(left).unzip();
        let node = self.shared.replica(self.group.range).node_of(to);
        if let Some(node) = node
            && !ids.is_empty()
        {
            let times =
                pb::LeaseTimes { range: self.group.range.0, term: self.group.term.0, ids, left_ms };
            self.shared
                .frames
                .first(node, self.group.address(), times.encoded_len())
                .lease_times
                .push(times);
        }
    }

    /// Lets the leases keep the time that they had under the previous leader, if that has reported it in time.
    ///
    /// INVARIANT: The report is from the directly preceding term, so no other leader has renewed a lease since.
    pub(crate) fn take_over_leases(&mut self) {
        let Some((received, times)) = self.group.lease_times.take().map(|both| *both) else {
            return;
        };
        if times.term.checked_add(1) == Some(self.group.term.0) {
            for (id, left_ms) in times.ids.into_iter().zip(times.left_ms) {
                let deadline = received.saturating_add(Duration::from_millis(left_ms));
                self.group.machine.inherit_lease(mvcc::LeaseId(id), deadline);
            }
        }
    }

    /// Continues [`Group::transfer_soon`].
    pub(crate) fn begin_transfer(&mut self, now: Duration) -> Result<(), Fatal> {
        let Group { transfer_waits, reads, .. } = &mut *self.group;
        let Some(to) = transfer_waits.take_if(|_| !reads.has_speculative()) else { return Ok(()) };
        self.group.transfers.push((Origin::None, to));
        Ok(self.raft_mut().step(now, raft::Input::TransferLeadership { to })?)
    }

    /// Transfers the leadership, because the operator wants no leaders on this node, or because its disk is slow.
    pub(crate) fn hand_over_to_serving_node(&mut self, now: Duration) {
        let recently = self.group.handed_over.is_some_and(|before| now < before.at + before.kept);
        let nodes = &self.shared.node.nodes;
        let is_better = |&to: &ReplicaId| {
            let is_leaving =
                |node| nodes.get(node).is_none_or(|node| node.duty == placement::Duty::Leaving);
            let own = self.shared.config.node;
            let to = self.node_of(to);
            let is_steady = nodes.get(to).is_some_and(|to| to.health == placement::Health::Steady);
            (nodes.is_serving(to) || is_leaving(own) && !is_leaving(to))
                && (is_steady || !nodes.is_serving(own))
                && (is_leaving(own) || !nodes.is_worse(to, own))
                && nodes.accepts_leadership(to)
        };
        if let Some(to) = self.successor().filter(is_better)
            && !recently
            && self.group.may_propose()
        {
            self.group.handed_over = Some(HandedOver::again(self.group.handed_over, now));
            self.group.transfer_soon(to);
        }
    }

    /// Transfers the leadership if this member cannot write and a voter has free space, because that voter can accept
    /// writes. If this member is elected again and again, transfers become less and less frequent. Returns whether a
    /// transfer has begun.
    pub(crate) fn hand_over_if_full(&mut self, now: Duration) -> Result<bool, Fatal> {
        let recently = self.group.handed_over.is_some_and(|before| now < before.at + before.kept);
        let leads = self.group.serving && self.group.transfers.is_empty();
        let Some(reason) = self.shared.cannot_write(now) else {
            // This leader can write, so it does not lead merely because no other voter could. If its disk fills again, it must yield at
            // once.
            if leads {
                self.group.handed_over = None;
            }
            return Ok(false);
        };
        if !leads || recently {
            return Ok(false);
        }
        let Some(to) = self.successor().filter(|&to| self.has_space(to)) else { return Ok(false) };
        assert_ne!(to, self.raft().id(), "leadership goes to another replica");
        if self.is_logged() {
            let to = self.node_of(to).0;
            let to = format_args!("{to:x}");
            tracing::warn!(
                keyspace = self.group.keyspace,
                range = self.group.range.0,
                to,
                "{reason}: transferring leadership"
            );
        }
        self.group.handed_over = Some(HandedOver::again(self.group.handed_over, now));
        self.group.transfers.push((Origin::None, to));
        self.raft_mut().step(now, raft::Input::TransferLeadership { to })?;
        Ok(true)
    }

    fn has_space(&self, peer: ReplicaId) -> bool {
        self.shared.node.has_space(self.node_of(peer))
    }

    /// The reachable voter that has most of the log. A voter that drains, leaves or has a full disk is the last choice.
    pub(crate) fn successor(&self) -> Option<ReplicaId> {
        let raft = self.raft();
        let voters = &raft.membership().voters;
        let heard =
            |id: ReplicaId| self.shared.contacts.connected_since(self.node_of(id)).is_some();
        let peers = raft.peers().filter(|peer| voters.contains(&peer.id) && heard(peer.id));
        let stays = |id: ReplicaId| self.shared.node.nodes.is_serving(self.node_of(id));
        let is_trusted = |id: ReplicaId| !self.shared.node.nodes.is_suspect(self.node_of(id));
        peers
            .max_by_key(|peer| {
                (stays(peer.id), self.has_space(peer.id), is_trusted(peer.id), peer.matched)
            })
            .map(|peer| peer.id)
    }

    /// Transfers the leadership to a voter, on request. If this member is the voter, there is nothing to do.
    pub(crate) fn move_leader(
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
            Some(_) if to == self.shared.config.node => Ok(keyspace::Response::Stored),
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
