//! The leader: proposals, acknowledgements, and the commit index.
//!
//! 1. The application proposes entries. The leader appends them to its log.
//! 2. The next [`Ready`](crate::Ready) contains the leader's own write, and one append for each peer (`replicate.rs`).
//!    Both proceed in parallel (thesis §10.2.1).
//! 3. Followers acknowledge the entries when they are on their disks. The leader counts itself when its own write
//!    completes.
//! 4. When a quorum has an entry on disk, the leader commits it, if it is an entry of the leader's own term (Raft
//!    §5.4.2). All entries before it are committed with it.
//!
//! The last condition matters because an entry of an earlier term can be on a quorum of disks and still be replaced by
//! a later leader (Raft, figure 8). So every leader begins its term with an empty entry, and commits all earlier
//! entries together with it (Raft §8).

use std::time::Duration;

use crate::error::{MembershipRefused, Refused};
use crate::progress::{Flow, Peers, Progress, Rejection};
use crate::types::{
    Entry, Event, LogIndex, LogPosition, Payload, ReplicaId, Session, Term, TransferOutcome,
};

use super::lease::Lease;
use super::reads::Reads;
use super::transfer::Transfer;
use super::{Raft, Role};

/// The position of accepted proposals in the log, if they are committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "a proposal can still be lost, and only its index and term show whether it was"]
pub struct Proposed {
    /// The index of the first proposal. The others follow it.
    pub first_index: LogIndex,
    /// The term of the proposals. If an entry with another term is committed at one of the indexes, the proposal was
    /// lost.
    pub term: Term,
}

/// The state of a leader.
#[derive(Debug)]
pub(super) struct Leader {
    /// All other members.
    pub(super) peers: Peers,
    /// The first entry of this term.
    pub(super) term_start: LogIndex,
    /// When to send the next heartbeats, if `sends_heartbeats`.
    pub(super) heartbeat_deadline: Duration,
    pub(super) sends_heartbeats: bool,
    /// When to send a heartbeat to peers that do not respond.
    pub(super) slow_heartbeat_deadline: Option<Duration>,
    /// When to leave a joint configuration, if the leader must wait for the end of a lease first.
    pub(super) leave_joint_deadline: Option<Duration>,
    pub(super) lease: Lease,
    pub(super) transfer: Option<Transfer>,
    pub(super) reads: Reads,
    /// The leader accepts a membership change only if this entry is delivered. It is the first entry of the term, or
    /// the last membership change.
    pub(super) change_allowed_from: LogIndex,
    /// The size of the entries of this term that are not delivered yet, in bytes.
    pub(super) undelivered_bytes: usize,
}

impl Leader {
    /// An entry was delivered to the application.
    pub(super) fn on_delivered(&mut self, entry: &Entry) {
        if entry.index >= self.term_start {
            self.undelivered_bytes = self.undelivered_bytes.saturating_sub(entry.size_bytes());
        }
    }
}

/// The beginning and the end of a leadership.
impl Raft {
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn become_leader(&mut self) {
        assert!(matches!(self.role, Role::Candidate(_)), "only a candidate wins an election");
        assert_eq!(self.vote, Some(self.config.id), "a candidate votes for itself");
        let term_start = self.log.last_index().next();
        let own = self.config.id;
        let others = self.membership.members().into_iter().filter(|&id| id != own);
        let mut peers = Peers::default();
        peers.set(others, || Progress::new(Session(term_start), term_start, self.now));
        // The first entry of the term must be committed before the membership can change (see `membership.rs`).
        let change_allowed_from = term_start;
        // broken ChangesMembershipBeforeFirstCommit: let change_allowed_from = LogIndex::ZERO;
        let leader = Leader {
            peers,
            term_start,
            heartbeat_deadline: self.now + self.config.heartbeat_interval,
            sends_heartbeats: true,
            slow_heartbeat_deadline: None,
            leave_joint_deadline: None,
            lease: Lease::default(),
            transfer: None,
            reads: Reads::default(),
            change_allowed_from,
            undelivered_bytes: 0,
        };
        self.releases = None;
        self.enter(self.term, self.vote, Role::Leader(Box::new(leader)));
        self.append_own(vec![Payload::Empty]);
    }

    pub(super) fn on_leadership_ended(&mut self, leader: Leader) {
        self.fail_reads(leader.reads);
        self.release_followers(leader.peers.ids().collect());
        if let Some(transfer) = leader.transfer {
            self.report_transfer(transfer.to, TransferOutcome::Yielded);
        }
    }
}

/// Proposals.
impl Raft {
    /// Appends proposals to the log: all of them in this order, or none.
    ///
    /// A proposal is committed when [`Ready::committed`](crate::Ready::committed) contains an entry with its index *and
    /// term*. If the entry at its index has another term, the proposal was lost.
    ///
    /// # Errors
    /// [`Refused`]. Nothing was appended.
    pub fn propose(&mut self, now: Duration, payloads: Vec<Payload>) -> Result<Proposed, Refused> {
        self.advance_to(now);
        self.check_proposal(&payloads)?;
        let first_index = self.log.last_index().next();
        self.append_own(payloads);
        Ok(Proposed { first_index, term: self.term })
    }

    fn check_proposal(&self, payloads: &[Payload]) -> Result<(), Refused> {
        let (None, Role::Leader(leader)) = (self.stopped, &self.role) else {
            return Err(self.not_leader());
        };
        if let Some(transfer) = &leader.transfer {
            return Err(Refused::Transferring { to: transfer.to });
        }
        if self.is_over_limit(leader, payloads.iter().map(Payload::size_bytes).sum()) {
            return Err(Refused::TooManyUncommitted);
        }
        let mut changes = payloads.iter().filter_map(|payload| match payload {
            Payload::Membership(change) => Some(change),
            _ => None,
        });
        if let Some(change) = changes.next() {
            self.check_change(leader, change)?;
        }
        match changes.next() {
            Some(_) => Err(MembershipRefused::SeveralInBatch.into()),
            None => Ok(()),
        }
    }

    /// Whether proposals of this size would exceed a limit.
    fn is_over_limit(&self, leader: &Leader, bytes: usize) -> bool {
        let undelivered = leader.undelivered_bytes;
        let uncommitted_max = self.config.uncommitted_bytes_max;
        if undelivered > 0 && undelivered + bytes > uncommitted_max {
            return true;
        }
        // If this leader's disk is slower than the others, it also keeps committed entries in memory.
        let waits_for_disk = self.log.durable() < self.log.last_index();
        let memory_max = self.config.recent_bytes_max.saturating_add(uncommitted_max);
        waits_for_disk && self.log.tail_bytes() + bytes > memory_max
    }

    /// Appends entries of this leader's term.
    pub(super) fn append_own(&mut self, payloads: Vec<Payload>) {
        let (first, term) = (self.log.last_index().next(), self.term);
        let index = |offset: usize| LogIndex(first.0 + offset as u64);
        let leader = self.as_leader_mut().expect("only a leader creates entries");
        for (offset, payload) in payloads.iter().enumerate() {
            leader.undelivered_bytes += payload.size_bytes();
            if let Payload::Membership(_) = payload {
                leader.change_allowed_from = index(offset);
            }
        }
        let entry = |(offset, payload)| Entry { index: index(offset), term, payload };
        self.append(payloads.into_iter().enumerate().map(entry));
    }
}

/// Acknowledgements and the commit index.
impl Raft {
    /// Commits all entries that a quorum has on disk, if the last of them is an entry of this term (Raft §5.4.2).
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn maybe_commit(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let (own, durable) = (self.config.id, self.log.durable());
        let committed = self.log.committed();
        if committed == self.log.last_index() {
            return;
        }
        let matched = |id: ReplicaId| {
            if id == own { Some(durable) } else { leader.peers.get(id).map(|p| p.matched) }
        };
        let reached = self.quorums().reached(matched).value();
        // broken CommitsMiddleOfSorted: let reached = {
        //     let mut sorted: Vec<_> = self.membership.voters.iter().map(|&id| matched(id)).collect();
        //     sorted.sort_unstable();
        //     sorted.get(sorted.len() / 2).copied().flatten()
        // };
        let Some(index) = reached.filter(|&index| index > committed) else { return };
        let is_own_term = index >= leader.term_start;
        // broken CommitsEarlierTerm: let is_own_term = true;
        if !is_own_term {
            return;
        }
        let is_first = committed < leader.term_start && index >= leader.term_start;
        self.log.commit_to(index);
        if is_first {
            self.out.events.push(Event::TermCommitted { term: self.term });
        }
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn on_accepted(&mut self, from: ReplicaId, session: Session, matched: LogIndex) {
        let (now, last, truncated) = (self.now, self.log.last_index(), self.log.truncated());
        let Some(peer) = self.peer_mut(from) else { return };
        // broken AcceptsEarlierSession: let session = peer.session;
        if peer.session != session || matched > last {
            return;
        }
        peer.on_response(now);
        let is_new = peer.accepted(matched);
        if peer.flow == Flow::Snapshot && matched >= truncated.index {
            // The peer no longer needs the snapshot: the log contains all entries that it lacks.
            peer.probe_from(peer.matched.next());
            peer.flow = Flow::Replicate;
        }
        if is_new {
            self.maybe_commit();
            self.transfer_if_caught_up(from);
        }
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn on_rejected(
        &mut self,
        from: ReplicaId,
        session: Session,
        rejected: LogIndex,
        hint: LogPosition,
    ) {
        // The last entry at which the two logs can match, given the peer's hint. If it is truncated, continue before
        // the start of the log. The peer then receives a snapshot.
        let truncated = self.log.truncated().index;
        let agree = match self.log.latest_not_after(hint) {
            Some(position) => position.index,
            None => truncated.prev().unwrap_or_default(),
        };
        let now = self.now;
        let patience = self.config.election_timeout;
        let Some(peer) = self.peer_mut(from) else { return };
        if peer.session != session {
            return;
        }
        peer.on_response(now);
        // broken NeverResendsConflict: return;
        let has_lost_entries = peer.rejected(rejected, agree) == Rejection::Lost;
        // A single rejection may be older than the acknowledgement. The peer then accepts the next probe.
        if has_lost_entries && now >= *peer.denies_since.get_or_insert(now) + patience {
            peer.denies_since = Some(now);
            let acknowledged = peer.matched;
            self.out.events.push(Event::EntriesLost { peer: from, acknowledged });
        }
    }

    pub(super) fn on_heartbeat_response(&mut self, from: ReplicaId, round: u64, commit: LogIndex) {
        let now = self.now;
        let Some(leader) = self.as_leader_mut() else { return };
        let last_round = leader.reads.last_round();
        let Some(peer) = leader.peers.get_mut(from) else { return };
        peer.on_response(now);
        peer.commit_reported = peer.commit_reported.max(commit);
        peer.on_heartbeat_response();
        if round > peer.round && round <= last_round {
            peer.round = round;
            self.confirm_reads();
        }
        self.transfer_if_caught_up(from);
    }

    /// The transport could not deliver messages to this peer. Some of the appends are probably lost, so start again
    /// after the last acknowledged entry when the peer responds.
    pub(super) fn on_peer_unreachable(&mut self, id: ReplicaId) {
        if let Some(peer) = self.peer_mut(id)
            && peer.flow == Flow::Replicate
        {
            peer.probe_from(peer.matched.next());
            peer.pause();
        }
    }

    pub(super) fn peer_mut(&mut self, id: ReplicaId) -> Option<&mut Progress> {
        self.as_leader_mut()?.peers.get_mut(id)
    }
}
