//! Transfer of leadership to another replica (thesis §3.10).
//!
//! 1. The leader refuses new proposals.
//! 2. It sends the missing entries to the other replica.
//! 3. It sends the other replica the message `TimeoutNow`. That replica then campaigns immediately.
//!
//! In the paper, the leader continues to lead until it learns of a later term. If that does not happen within an
//! election timeout, it aborts the transfer and accepts proposals again.
//!
//! With leader support ([`Config::fortify`](crate::Config::fortify)), the leader steps down in step 3 and releases its
//! followers. It does not lead this term again, even if the transfer fails. Otherwise the new candidate's requests for
//! votes could arrive late, when the followers support the old leader again, and the old leader serves reads under its
//! lease.

use std::time::Duration;

use crate::progress::Flow;
use crate::types::{Body, Event, ReplicaId, TransferOutcome};

use super::{Raft, Role};

#[derive(Debug)]
pub(super) struct Transfer {
    pub(super) to: ReplicaId,
    /// When to abort the transfer.
    pub(super) deadline: Duration,
}

impl Raft {
    /// The replica to which this leader is transferring its leadership, if any.
    pub fn transfer_target(&self) -> Option<ReplicaId> {
        let Role::Leader(leader) = &self.role else { return None };
        leader.transfer.as_ref().map(|transfer| transfer.to)
    }

    pub(super) fn on_transfer(&mut self, to: ReplicaId) {
        let is_possible = to != self.config.id && self.membership.voters.contains(&to);
        let deadline = self.now + self.config.election_timeout;
        let leader = match &mut self.role {
            Role::Leader(leader) if is_possible => leader,
            _ => return self.report_transfer(to, TransferOutcome::Refused),
        };
        if leader.transfer.as_ref().is_some_and(|transfer| transfer.to == to) {
            return;
        }
        let replaced = leader.transfer.replace(Transfer { to, deadline });
        if let Some(peer) = leader.peers.get_mut(to) {
            // Check immediately whether appends in flight were lost, instead of after the next heartbeat responses.
            peer.needs_check = peer.flow == Flow::Replicate && !peer.window.is_empty();
        }
        if let Some(replaced) = replaced {
            self.report_transfer(replaced.to, TransferOutcome::Aborted);
        }
        self.transfer_if_caught_up(to);
    }

    /// Asks `peer` to campaign, if it should take over and has the whole log.
    pub(super) fn transfer_if_caught_up(&mut self, peer: ReplicaId) {
        let Role::Leader(leader) = &self.role else { return };
        let takes_over = leader.transfer.as_ref().is_some_and(|transfer| transfer.to == peer);
        let matched = leader.peers.get(peer).map(|peer| peer.matched);
        if !takes_over || matched != Some(self.log.last_index()) {
            return;
        }
        self.send(peer, Body::TimeoutNow);
        if self.config.fortify {
            self.become_follower(self.term, None);
        }
    }

    pub(super) fn abort_late_transfer(&mut self) {
        let now = self.now;
        let Some(leader) = self.as_leader_mut() else { return };
        if let Some(late) = leader.transfer.take_if(|transfer| transfer.deadline <= now) {
            self.report_transfer(late.to, TransferOutcome::Aborted);
        }
    }

    pub(super) fn report_transfer(&mut self, to: ReplicaId, outcome: TransferOutcome) {
        self.out.events.push(Event::TransferEnded { to, outcome });
    }
}
