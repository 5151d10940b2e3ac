//! What a driver can query about a replica, and how it saves memory.

use std::sync::Arc;
use std::time::Duration;

use crate::config::Config;
use crate::error::{Refused, Stopped};
use crate::progress::Flow;
use crate::quorum::Verdict;
use crate::types::{
    Epoch, LeaderSupport, LogIndex, LogPosition, Membership, ReplicaId, RoleKind, Term,
};

use super::leader::Leader;
use super::{Raft, Role};

/// Status.
impl Raft {
    /// The id of this replica.
    pub fn id(&self) -> ReplicaId {
        self.config.id
    }

    /// The settings.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The size of this leader's proposals that it has not returned as committed entries yet, in bytes. 0 in other roles.
    pub fn proposed_bytes(&self) -> usize {
        match &self.role {
            Role::Leader(leader) => leader.undelivered_bytes,
            _ => 0,
        }
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.term
    }

    /// The replica that received this replica's vote in the current term.
    pub fn vote(&self) -> Option<ReplicaId> {
        self.vote
    }

    /// See [`Hosted::leader_support`](crate::multi::Hosted::leader_support).
    pub(crate) fn leader_support(&self) -> Option<LeaderSupport> {
        self.support.leader_support()
    }

    /// See [`Hosted::has_withdrawn_support`](crate::multi::Hosted::has_withdrawn_support).
    pub(crate) fn has_withdrawn_support(&self) -> bool {
        self.support.is_withdrawn()
    }

    /// See [`Hosted::has_refused_vote`](crate::multi::Hosted::has_refused_vote).
    pub(crate) fn has_refused_vote(&self) -> bool {
        match &self.role {
            Role::PreCandidate(ballots) | Role::Candidate(ballots) => ballots.has_refusal(),
            Role::Follower(_) | Role::Leader(_) => false,
        }
    }

    /// The current role.
    pub fn role(&self) -> RoleKind {
        self.role.kind()
    }

    /// Whether this replica leads the current term.
    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// The leader of the current term, if it is known.
    pub fn leader(&self) -> Option<ReplicaId> {
        match &self.role {
            Role::Follower(follower) => follower.leader,
            Role::PreCandidate(_) | Role::Candidate(_) => None,
            Role::Leader(_) => Some(self.config.id),
        }
    }

    /// The membership after the last delivered entry.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// An entry since which [`Raft::membership`] has been in effect: the last delivered change, or a later snapshot.
    pub fn membership_index(&self) -> LogIndex {
        self.membership_at
    }

    /// Whether the voters for which `of` returns true are a quorum. In a joint configuration, they must be a majority
    /// of both sets of voters.
    pub fn is_quorum(&self, of: impl Fn(ReplicaId) -> bool) -> bool {
        self.quorums().verdict(|id| Some(of(id))) == Verdict::Won
    }

    /// The position before the first entry of the log.
    pub fn truncated(&self) -> LogPosition {
        self.log.truncated()
    }

    /// The last entry of the log.
    pub fn last(&self) -> LogPosition {
        self.log.last()
    }

    /// The term of the entry at this index, or `None` if the log does not contain it.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.log.term(index)
    }

    /// The commit index: the last entry that is known to be committed.
    pub fn committed(&self) -> LogIndex {
        self.log.committed()
    }

    /// The last entry that is on this replica's disk, as far as the driver has reported.
    pub fn durable(&self) -> LogIndex {
        self.log.durable()
    }

    /// The last entry that was delivered to the application.
    pub fn delivered(&self) -> LogIndex {
        self.log.delivered()
    }

    /// The last entry that the application has applied, as far as the driver has reported.
    pub fn applied(&self) -> LogIndex {
        self.log.applied()
    }

    /// The size of the entries in memory, in bytes.
    pub fn recent_bytes(&self) -> usize {
        self.log.tail_bytes()
    }

    /// Whether this replica leads, and has committed an entry of its term. Its commit index is then at least as high as
    /// that of all earlier leaders.
    pub fn is_term_committed(&self) -> bool {
        self.as_leader().is_some_and(|leader| self.log.committed() >= leader.term_start)
    }

    /// The reason why this replica has stopped, if it has.
    pub fn stopped(&self) -> Option<Stopped> {
        self.stopped
    }

    /// A leader's view of its peers, ordered by id. Empty in other roles.
    pub fn peers(&self) -> impl Iterator<Item = PeerStatus> + '_ {
        self.as_leader().into_iter().flat_map(|leader| leader.peers.iter()).map(|(id, peer)| {
            let (inflight_messages, inflight_bytes) = peer.window.usage();
            PeerStatus {
                id,
                matched: peer.matched,
                next: peer.next,
                flow: match peer.flow {
                    Flow::Probe { .. } => PeerFlow::Probe,
                    Flow::Replicate => PeerFlow::Replicate,
                    Flow::Snapshot => PeerFlow::Snapshot,
                },
                last_response: peer.last_response,
                support: peer.support,
                inflight_messages,
                inflight_bytes,
            }
        })
    }

    pub(super) fn as_leader(&self) -> Option<&Leader> {
        match &self.role {
            Role::Leader(leader) => Some(leader),
            _ => None,
        }
    }

    pub(super) fn as_leader_mut(&mut self) -> Option<&mut Leader> {
        match &mut self.role {
            Role::Leader(leader) => Some(leader),
            _ => None,
        }
    }

    /// The error for requests that only a leader can process.
    pub(super) fn not_leader(&self) -> Refused {
        match self.stopped {
            Some(_) => Refused::Stopped,
            None => Refused::NotLeader { leader: self.leader() },
        }
    }
}

/// Memory, for drivers with many replicas.
impl Raft {
    /// See [`Hosted::share_membership`](crate::multi::Hosted::share_membership).
    pub(crate) fn share_membership(&mut self, other: &Self) {
        if self.membership == other.membership {
            self.membership = Arc::clone(&other.membership);
        }
    }

    /// See [`Hosted::free_memory`](crate::multi::Hosted::free_memory).
    pub(crate) fn free_memory(&mut self) {
        self.out.shrink();
        self.log.evict(0);
        self.log.shrink();
        self.writes.shrink();
        self.delivery.shrink();
        if let Role::Leader(leader) = &mut self.role {
            leader.peers.iter_mut().for_each(|(_, peer)| peer.window.shrink());
        }
    }
}

/// How a leader replicates to a peer. See `progress.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerFlow {
    /// The leader searches for the last matching entry, and sends one append at a time.
    Probe,
    /// The leader sends appends without waiting for responses.
    Replicate,
    /// The leader waits until a snapshot has arrived.
    Snapshot,
}

/// A leader's view of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerStatus {
    /// The id of the peer.
    pub id: ReplicaId,
    /// The peer's log is identical to the leader's up to this entry, and durable.
    pub matched: LogIndex,
    /// The next entry to send.
    pub next: LogIndex,
    /// How the leader replicates to the peer.
    pub flow: PeerFlow,
    /// When the last response from the peer arrived.
    pub last_response: Duration,
    /// The epoch in which the peer has promised to support the leader.
    pub support: Option<Epoch>,
    /// The number of appends that were sent and are not acknowledged.
    pub inflight_messages: usize,
    /// The size of their entries, in bytes.
    pub inflight_bytes: usize,
}
