//! A leader's timers: heartbeats, and the end of a leadership that is no longer useful.
//!
//! As in the paper, a leader sends heartbeats at a fixed interval. It steps down if it receives no responses from a
//! quorum for an election timeout (check-quorum, thesis §6.2). Otherwise a leader that is separated from the others
//! would never notice that they have elected another one, and its clients would wait forever.
//!
//! Responses to heartbeats do not prove that a leader is useful. Some network faults let only small packets pass, for
//! example a wrong MTU, so heartbeats arrive and entries do not. The leader therefore also steps down if a quorum has
//! acknowledged none of its entries for [`STALLED_TIMEOUTS`] election timeouts.
//!
//! With leader support (`fortify.rs`), most followers need no heartbeats, and a supporting follower counts as if it had
//! just responded. If no follower needs heartbeats and the leader does not have to wait for anything else, the timer is
//! off.
//!
//! A leader that a quorum supports *backs off* from a voter that does not support it: it resends an unanswered heartbeat only after
//! half an election timeout. That voter may be overloaded, and the heartbeats of thousands of groups would keep it so (Bronson et al.,
//! *Metastable Failures in Distributed Systems*, 2021).
//!
//! A follower does not respond to a new commit index, and the message may be lost. So the leader asks for it with a
//! heartbeat, but only after an election timeout without a response. In a group with occasional proposals, the next
//! append usually repeats the commit index before that.

use std::time::Duration;

use crate::progress::{Flow, Progress};
use crate::types::{Body, Message, ReplicaId};

use super::leader::Leader;
use super::{Raft, Role};

/// How often a leader sends heartbeats to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pace {
    /// Never: the peer is up to date and supports the leader, or it is probably down.
    Never,
    /// Once, by this time: the peer has all entries and supports the leader, but has not reported the commit index that
    /// it was sent. Or the leader backs off.
    Once(Duration),
    /// At every heartbeat interval.
    Normal,
    /// Every [`SLOW_TIMEOUTS`] election timeouts: the peer does not respond, and the leader does not need it for a
    /// quorum.
    Slow,
}

/// The interval of slow heartbeats, in election timeouts.
const SLOW_TIMEOUTS: u32 = 8;

/// A peer is stalled if it acknowledges none of the entries that it lacks for this number of election timeouts. With
/// the default of 1 s, the largest entry of a store like etcd (8 MiB) still passes through a link of 8 Mbit/s.
const STALLED_TIMEOUTS: u32 = 8;

impl Raft {
    pub(super) fn on_leader_timeout(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let slow_due = leader.slow_heartbeat_deadline.is_some_and(|deadline| self.now >= deadline);
        if self.now >= leader.heartbeat_deadline || slow_due {
            let is_useful = self.has_responses_of_quorum(leader) && !self.is_blocked_by_disk();
            if self.config.check_quorum && !is_useful {
                self.become_follower(self.term, None);
                return;
            }
            if self.config.check_quorum && self.is_blocked_by_network(leader) {
                self.become_follower(self.term, None);
                // This replica has the longest log and could win again, so the others campaign first.
                self.election_deadline += 2 * self.config.election_timeout;
                return;
            }
            self.watch_for_stalled_peers();
            self.send_due_heartbeats(slow_due);
        }
        self.abort_late_transfer();
    }

    /// Whether a quorum has responded within the last election timeout, or supports this leader.
    fn has_responses_of_quorum(&self, leader: &Leader) -> bool {
        let last_response = self.quorums().reached(|id| match leader.peers.get(id) {
            Some(peer) if !peer.supports_leader() => Some(peer.last_response),
            Some(_) => Some(self.now),
            None => (id == self.config.id).then_some(self.now),
        });
        let is_recent = |time| self.now < time + self.config.election_timeout;
        last_response.value().is_none_or(is_recent)
    }

    /// Whether a write of this leader has taken longer than an election timeout, and the other replicas are a quorum
    /// without it. The leader cannot predict when the write will complete, and keeps all new entries in memory until
    /// then.
    fn is_blocked_by_disk(&self) -> bool {
        let is_overdue = |begun_at| self.now >= begun_at + self.config.election_timeout;
        let own = self.config.id;
        self.writes.oldest_begun_at().is_some_and(is_overdue) && self.is_quorum(|id| id != own)
    }

    /// Whether the leader's entries do not reach a quorum, although a quorum without the leader responds to it. These
    /// replicas can elect another leader, and its entries may arrive.
    fn is_blocked_by_network(&self, leader: &Leader) -> bool {
        let (now, timeout) = (self.now, self.config.election_timeout);
        let is_stalled = |peer: &Progress| {
            peer.behind_since.is_some_and(|since| now >= since + STALLED_TIMEOUTS * timeout)
        };
        let responds =
            |peer: &Progress| peer.supports_leader() || now < peer.last_response + timeout;
        !self.is_quorum(|id| leader.peers.get(id).is_none_or(|peer| !is_stalled(peer)))
            && self.is_quorum(|id| leader.peers.get(id).is_some_and(responds))
    }

    /// Records since when each peer has lacked entries. An acknowledgement of new entries clears the time. A snapshot
    /// can take long, so it does not count.
    fn watch_for_stalled_peers(&mut self) {
        let (now, last) = (self.now, self.log.last_index());
        let Role::Leader(leader) = &mut self.role else { return };
        for (_, peer) in leader.peers.iter_mut() {
            if peer.matched == last || peer.flow == Flow::Snapshot {
                peer.behind_since = None;
            } else {
                peer.behind_since.get_or_insert(now);
            }
        }
    }

    /// Sends heartbeats to the peers that need them, and requests support from those that do not support this leader.
    fn send_due_heartbeats(&mut self, slow_due: bool) {
        let Role::Leader(leader) = &self.role else { return };
        let is_due = |&id: &ReplicaId| match self.pace(leader, id) {
            Pace::Normal | Pace::Once(_) => true,
            Pace::Slow => slow_due,
            Pace::Never => false,
        };
        let due: Vec<ReplicaId> = leader.peers.ids().filter(is_due).collect();
        self.send_heartbeats(|id| due.contains(&id));
        let deadline = self.now + self.config.heartbeat_interval;
        let Role::Leader(leader) = &mut self.role else { return };
        leader.heartbeat_deadline = deadline;
        if slow_due {
            leader.slow_heartbeat_deadline = None;
        }
        for id in due {
            if let Some(peer) = leader.peers.get_mut(id) {
                peer.needs_support_request |= peer.support.is_none();
                peer.unanswered_since = Some(self.now);
            }
        }
    }

    fn pace(&self, leader: &Leader, id: ReplicaId) -> Pace {
        let Some(peer) = leader.peers.get(id) else { return Pace::Never };
        if !self.config.fortify {
            return Pace::Normal;
        }
        let timeout = self.config.election_timeout;
        let is_idle = peer.supports_leader()
            && peer.has_all(self.log.last_index())
            && !leader.reads.wait_for(peer.round);
        let (committed, ask_at) = (self.log.committed(), peer.last_response + timeout);
        if (is_idle && peer.commit_reported >= committed) || peer.is_absent(self.now, timeout) {
            Pace::Never
        } else if is_idle && peer.commit_sent >= committed && self.now < ask_at {
            Pace::Once(ask_at)
        } else if peer.is_unresponsive(self.now, 2 * timeout) && self.is_supported_by_quorum(leader)
        {
            Pace::Slow
        } else if let Some(end) = self.backoff_end(leader, id, peer) {
            Pace::Once(end)
        } else {
            Pace::Normal
        }
    }

    /// Until when the leader backs off from a peer, if it does.
    fn backoff_end(&self, leader: &Leader, id: ReplicaId, peer: &Progress) -> Option<Duration> {
        // The peer still has an election timer, so the pause must be well below its timeout.
        let end = peer.unanswered_since? + self.config.election_timeout / 2;
        let backs_off = self.now < end
            && !peer.supports_leader()
            && self.membership.is_voter(id)
            && self.is_supported_by_quorum(leader);
        backs_off.then_some(end)
    }

    /// Switches the leader's timers on or off, depending on what it waits for.
    pub(super) fn schedule_heartbeats(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let (mut any_normal, mut any_slow, mut once) = (false, false, None::<Duration>);
        for id in leader.peers.ids() {
            match self.pace(leader, id) {
                Pace::Never => {}
                Pace::Once(at) => once = Some(once.map_or(at, |other| other.min(at))),
                Pace::Normal => any_normal = true,
                Pace::Slow => any_slow = true,
            }
        }
        // Check-quorum needs the timer while the leader depends on responses, or on its own disk.
        let may_step_down =
            || !self.is_supported_by_quorum(leader) || self.writes.oldest_begun_at().is_some();
        let is_on = any_normal || (self.config.check_quorum && may_step_down());
        let frozen_until = self.membership_frozen_until(leader);
        let leave_joint_deadline = frozen_until.filter(|_| self.membership.auto_leave);

        let deadline = self.now + self.config.heartbeat_interval;
        let slow_deadline = self.now + self.config.election_timeout * SLOW_TIMEOUTS;
        let Role::Leader(leader) = &mut self.role else { return };
        if is_on {
            let running = leader.sends_heartbeats.then_some(leader.heartbeat_deadline);
            leader.heartbeat_deadline = running.map_or(deadline, |running| running.min(deadline));
        } else if let Some(at) = once {
            leader.heartbeat_deadline = at;
        }
        leader.sends_heartbeats = is_on || once.is_some();
        leader.slow_heartbeat_deadline =
            any_slow.then(|| leader.slow_heartbeat_deadline.unwrap_or(slow_deadline));
        leader.leave_joint_deadline = leave_joint_deadline;
    }

    /// Sends a heartbeat to these peers. It contains the latest round of read confirmation.
    pub(super) fn send_heartbeats(&mut self, to: impl Fn(ReplicaId) -> bool) {
        let commit = self.log.committed_position();
        let Role::Leader(leader) = &mut self.role else { return };
        let body = Body::Heartbeat { commit, round: leader.reads.last_round() };
        let (from, term) = (self.config.id, self.term);
        for (id, peer) in leader.peers.iter_mut().filter(|&(id, _)| to(id)) {
            // A heartbeat can overtake entries. A peer that does not have them yet ignores the commit index, so the
            // leader must send it again later.
            if peer.matched >= commit.index {
                peer.commit_sent = peer.commit_sent.max(commit.index);
            }
            self.out.messages.push(Message { from, to: id, term, body: body.clone() });
        }
    }
}

impl Leader {
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let sends_heartbeats = self.sends_heartbeats && !self.peers.is_empty();
        let heartbeat = sends_heartbeats.then_some(self.heartbeat_deadline);
        let transfer = self.transfer.as_ref().map(|transfer| transfer.deadline);
        let others = [self.slow_heartbeat_deadline, self.leave_joint_deadline];
        [heartbeat, transfer].into_iter().chain(others).flatten().min()
    }
}
