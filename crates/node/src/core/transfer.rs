//! Transfers of leadership: on request, for placement, or because this member cannot write.

use std::time::Duration;

use etcd::Error;
use mvcc::engine::Engine;
use raft::{ReplicaId, RoleKind};
use store::{NodeId, RangeId};

use super::group::{Group, Turn};
use super::jobs::RANGES_AT_ONCE;
use super::{Core, Fatal, Origin, Token};

/// A leader with a full disk that is elected again soon after a transfer keeps its leadership for this time, because it
/// may be the only member that can win an election.
const KEPT_AT_FIRST: Duration = Duration::from_secs(1);
/// The time doubles with each transfer, up to this maximum.
const KEPT_AT_MOST: Duration = Duration::from_secs(30);

/// The maximum number of ranges that transfer their leadership at once when the disk is full.
const HAND_OVERS_AT_ONCE: usize = 256;

/// A transfer of leadership because of a full disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct HandedOver {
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

impl<E: Engine> Core<E> {
    /// Transfers the leadership of some ranges because this member cannot write, first of those with a high priority.
    /// The next call continues with others.
    pub(super) fn hand_over_ranges(&mut self, now: Duration) -> Result<(), Fatal> {
        let awake = self.groups.iter_after(self.ranges.looked_at).map(|(range, _)| range);
        let next: Vec<RangeId> =
            self.shared.store.high_priority().chain(awake).take(RANGES_AT_ONCE).collect();
        self.ranges.looked_at = next.last().copied().filter(|_| next.len() == RANGES_AT_ONCE);
        let mut handed_over = 0;
        for range in next {
            let Some(mut turn) = self.turn(range) else { continue };
            handed_over += usize::from(turn.hand_over_if_full(now)?);
            if handed_over == HAND_OVERS_AT_ONCE {
                self.ranges.looked_at = Some(range);
                break;
            }
        }
        Ok(())
    }
}

impl<E: Engine> Group<E> {
    /// Stops evaluating requests, and transfers the leadership when all evaluated ones that only read have their responses.
    /// These would fail otherwise.
    pub(super) fn transfer_soon(&mut self, to: ReplicaId) {
        assert!(self.may_propose(), "one transfer runs at a time");
        self.transfers.push((Origin::None, to));
        self.transfer_waits = Some(to);
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Continues [`Group::transfer_soon`].
    pub(super) fn begin_transfer(&mut self, now: Duration) -> Result<(), Fatal> {
        let Group { transfer_waits, reads, .. } = &mut *self.group;
        let Some(to) = transfer_waits.take_if(|_| !reads.has_speculative()) else { return Ok(()) };
        self.group.transfers.push((Origin::None, to));
        Ok(self.raft_mut().step(now, raft::Input::TransferLeadership { to })?)
    }

    /// Transfers the leadership, because the operator wants no leaders on this node.
    pub(super) fn hand_over_to_serving_node(&mut self, now: Duration) {
        let recently = self.group.handed_over.is_some_and(|before| now < before.at + before.kept);
        let nodes = &self.shared.nodes;
        let is_better = |&to: &ReplicaId| {
            nodes.is_serving(self.node_of(to)) && nodes.accepts_leadership(self.node_of(to))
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
    pub(super) fn hand_over_if_full(&mut self, now: Duration) -> Result<bool, Fatal> {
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
    pub(super) fn successor(&self) -> Option<ReplicaId> {
        let raft = self.raft();
        let voters = &raft.membership().voters;
        let heard = |id: ReplicaId| self.shared.heard_since.contains_key(&self.node_of(id));
        let peers = raft.peers().filter(|peer| voters.contains(&peer.id) && heard(peer.id));
        let stays = |id: ReplicaId| self.shared.nodes.is_serving(self.node_of(id));
        peers
            .max_by_key(|peer| (stays(peer.id), self.has_space(peer.id), peer.matched))
            .map(|peer| peer.id)
    }

    /// Transfers the leadership if a client has asked this leader to remove itself. The next leader executes the
    /// request. Otherwise a cluster of two could become unavailable:
    ///
    /// 1. The leader commits its own removal and stops.
    /// 2. The message with the new commit index is lost.
    /// 3. The other member still counts two voters, and needs the vote of the removed one.
    pub(super) fn hand_over_if_leaving(&mut self, now: Duration) -> Result<(), Fatal> {
        let leaving = !self.group.routes.leaving.is_empty();
        if !leaving || !self.group.serving || !self.group.transfers.is_empty() {
            return Ok(());
        }
        let Some(to) = self.successor() else {
            self.stay();
            return Ok(());
        };
        self.group.transfers.push((Origin::None, to));
        Ok(self.raft_mut().step(now, raft::Input::TransferLeadership { to })?)
    }

    /// Transfers the leadership to a voter, on request. If this member is the voter, there is nothing to do.
    pub(super) fn move_leader(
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
