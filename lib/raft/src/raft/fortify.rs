//! Leader support: a group that is idle needs no heartbeats and no election timers.
//!
//! # The problem
//!
//! In the paper, each leader sends heartbeats to its followers all the time, and each follower has an election timer.
//! An idle group costs as much as a busy one. A node that leads 50,000 groups of three replicas would send a million
//! heartbeats per second (one to each follower every 100 ms), only to report that nothing has happened.
//!
//! # The idea
//!
//! All replicas of a node belong to one *store*. The stores exchange heartbeats once for all of their groups (the
//! module `liveness` of the crate `multiraft`). With each exchange, a store promises to *support* another store for a short
//! time. Every such promise has an *epoch*. If a store withdraws its support, it never gives support in this epoch
//! again.
//!
//! A leader uses these promises. It requests the support of each follower once. A follower that *supports its leader*
//! does the following, as long as its store supports the leader's store in the same epoch:
//!
//! - It does not campaign.
//! - It votes for no other replica, and ignores candidates of later terms.
//!
//! So this follower needs no election timer. The leader sends it no heartbeats when it has the whole log and has
//! reported the commit index. If this is the case for all followers, no replica of the group waits for a time any more.
//! A leader that is supported by a quorum is *fortified*. It can also serve reads without asking its followers: see
//! `lease.rs`.
//!
//! If a part of this is missing, for example because a follower runs an older version, heartbeats and election timers
//! work as in the paper.
//!
//! # Messages
//!
//! ```text
//!   leader                                    follower
//!          --- Fortify ------------------>    Event::SupportRequested: checks with its store
//!                                             SupportInput::Supported: its store supports the leader's store in epoch e
//!                                             writes its promise to disk, as a `LeaderSupport` (leader, e)
//!          <-- Fortified(e) --------------
//!   relies on the promise
//!          --- Counted(e) --------------->    stops its election timer
//!                      ...
//!   no longer leads
//!          --- Release ------------------>    ends its support, starts its election timer
//!          <-- Released ------------------
//! ```
//!
//! # When the support ends
//!
//! A follower's promise is valid in one term. It ends earlier in these cases:
//!
//! 1. The follower's store withdraws its support for the leader's store (`SupportInput::SupportWithdrawn`).
//! 2. The leader sends a release, because it no longer leads. A release is final: the follower makes no new promise to
//!    this leader in this term. So a release that arrives late does no harm.
//! 3. The leader shows in another way that it no longer leads. It requests a pre-vote, it sends a message of a later
//!    term, or it transfers its leadership to this follower or another replica.
//! 4. A leader of a later term sends a message.
//! 5. The follower learns that the leader was removed from the group.
//!
//! # Every wait has an end
//!
//! Messages can be lost, and replicas can crash. Since a follower that supports its leader has no election timer,
//! another component must notice each failure:
//!
//! - *The request for support is lost.* The leader sends heartbeats to each follower that does not support it, and
//!   resends the request with each of them.
//! - *The promise or its confirmation is lost, or the leader no longer leads.* The follower resends its promise after
//!   each election timeout until the leader confirms it. It also resends it after a restart, and when a candidate
//!   appears. A replica that leads responds with a confirmation, and a replica that does not lead responds with a
//!   release.
//! - *The release is lost.* The former leader resends it, with growing intervals, until the follower responds or
//!   another replica leads. If the former leader restarts instead, its store requests support in a new epoch. The
//!   support in the earlier epoch then ends.
//! - *The leader's node fails.* Its store can no longer renew its support, and the followers' stores withdraw it.
//! - *The leader's disk hangs.* The result is the same, because a store writes to its disk before it requests support.
//!   The leader can still send messages, and the followers can still write its entries. So these messages no longer
//!   reset the followers' election timers, until a follower supports the leader again or a new term begins. In
//!   addition, a leader steps down if one of its own writes takes longer than an election timeout and the other
//!   replicas are a quorum without it.
//! - *A follower's disk hangs*, but its store still supports the leader's store. The leader sends heartbeats to this
//!   follower at long intervals, until a message from it arrives.
//!
//! # Caveats
//!
//! - A replica that led and was then removed must continue to run until the followers have responded to its releases. A
//!   store sends releases on behalf of replicas that it no longer hosts.
//! - Learners support the leader as well, because they can become voters.
//! - A leader that loses the support of a quorum continues to lead for up to an election timeout, until check-quorum
//!   ends its leadership. It has no lease during this time.
//! - If a round trip takes about as long as the support lasts, the support expires on its way. The leader then has no
//!   lease, and sends heartbeats as in the paper (`SupportInput::PeerLate`).
//!
//! # Sources
//!
//! CockroachDB introduced fortified leaders and leader leases in 2024. There, each group still has a timer, and a
//! leader can regain the support of its followers after a failed transfer. Here, a release is final.

use std::time::Duration;

use crate::progress::Progress;
use crate::types::{Body, Epoch, Event, LeaderSupport, Message, ReplicaId, Term};

use super::leader::Leader;
use super::receive::is_from_leader;
use super::{Raft, Role};

/// A follower's support for the leader of the current term. Each term begins with the default value: no support.
#[derive(Debug, Default)]
pub(super) struct Support {
    /// The promise, while it is valid. It is stored together with the term and the vote.
    leader_support: Option<LeaderSupport>,
    /// Whether the leader has confirmed the promise since this replica started.
    is_confirmed: bool,
    /// Whether this replica's store has withdrawn its support for the leader's store, and this replica has made no new
    /// promise since then.
    is_withdrawn: bool,
    /// Whether the leader has released this replica. If so, this replica makes no new promise in this term.
    is_released: bool,
}

impl Support {
    pub(super) fn restored(leader_support: Option<LeaderSupport>) -> Self {
        Self { leader_support, ..Self::default() }
    }

    pub(super) fn leader_support(&self) -> Option<LeaderSupport> {
        self.leader_support
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        self.is_withdrawn
    }
}

/// The follower's part.
impl Raft {
    /// Whether this replica supports the leader of its term.
    pub(super) fn supports_leader(&self) -> bool {
        self.support.leader_support.is_some()
    }

    /// The leader requests support. This replica checks with its store.
    pub(super) fn on_fortify(&mut self, from: ReplicaId) {
        if self.config.fortify && !self.support.is_released {
            self.out.events.push(Event::SupportRequested { term: self.term, leader: from });
        }
    }

    /// This replica's store supports the leader's store, so this replica can promise its support.
    pub(super) fn on_supported(&mut self, term: Term, leader: ReplicaId, epoch: Epoch) {
        if term != self.term || !self.follows(leader) || self.support.is_released {
            return;
        }
        if self.support.leader_support.is_some_and(|leader_support| leader_support.epoch > epoch) {
            return;
        }
        self.support.leader_support = Some(LeaderSupport { leader, epoch });
        self.support.is_withdrawn = false;
        if let Role::Follower(follower) = &mut self.role {
            follower.pre_votes = None;
        }
        self.send_promise();
    }

    fn follows(&self, id: ReplicaId) -> bool {
        matches!(&self.role, Role::Follower(follower) if follower.leader == Some(id))
    }

    /// Sends the promise to the leader, and waits for its confirmation again.
    fn send_promise(&mut self) {
        let Some(LeaderSupport { leader, epoch }) = self.support.leader_support else { return };
        self.support.is_confirmed = false;
        self.reset_election_deadline();
        assert!(self.follows(leader), "a follower supports only its leader");
        assert!(!self.support.is_released, "a released follower promises nothing more in its term");
        self.send_when_durable(leader, Body::Fortified { epoch });
    }

    /// The leader confirms the promise.
    pub(super) fn on_counted(&mut self, from: ReplicaId, epoch: Epoch) {
        if self.support.leader_support == Some(LeaderSupport { leader: from, epoch }) {
            self.support.is_confirmed = true;
        }
    }

    /// When to resend the promise, if the leader has not confirmed it.
    pub(super) fn support_deadline(&self) -> Option<Duration> {
        (!self.support.is_confirmed).then_some(self.election_deadline)
    }

    pub(super) fn on_support_timeout(&mut self) {
        if self.support_deadline().is_some_and(|deadline| self.now >= deadline) {
            self.send_promise();
        }
    }

    /// Another replica campaigns. Asks the supported leader whether it still leads, by resending the promise.
    pub(super) fn check_leader(&mut self) {
        if self.support.is_confirmed {
            self.send_promise();
        }
    }

    /// Whether this replica's support for its leader forbids to enter the later term of this message. In the later term
    /// it could vote for another replica.
    ///
    /// It may enter the term if the message shows that its leader no longer leads:
    ///
    /// - The message comes from a leader of the later term, which was elected without this replica's vote.
    /// - The message is part of a transfer, which ended the leadership.
    /// - The message comes from the supported leader itself.
    pub(super) fn support_forbids(&self, from: ReplicaId, body: &Body) -> bool {
        let Some(leader_support) = self.support.leader_support else { return false };
        let is_transfer = matches!(body, Body::TimeoutNow | Body::Vote { transfer: true, .. });
        !is_from_leader(body) && !is_transfer && from != leader_support.leader
    }

    pub(super) fn on_support_withdrawn(&mut self, epoch: Epoch) {
        if self.support.leader_support.is_some_and(|leader_support| leader_support.epoch <= epoch) {
            self.end_support();
            self.support.is_withdrawn = true;
        }
    }

    /// A replica requests a pre-vote in `term`. If it is the supported leader, it no longer leads.
    ///
    /// Pre-votes of an earlier term prove nothing: the leader requested some before it was elected.
    pub(super) fn end_support_of_campaigning_leader(&mut self, from: ReplicaId, term: Term) {
        let is_leader =
            self.support.leader_support.is_some_and(|leader_support| leader_support.leader == from);
        if is_leader && term >= self.term {
            self.end_support();
        }
    }

    /// Ends the support if the leader was removed from the group. A leader that has removed itself steps down when it
    /// delivers its removal, and has no lease from the time when it commits it.
    ///
    /// A membership without the leader is not sufficient. After a restart, old membership changes are delivered again,
    /// and the leader may have been added again by a later one. So the replica must also have delivered all committed
    /// changes, and an entry of the current term must be known to be committed.
    pub(super) fn end_support_of_removed_leader(&mut self) {
        let Some(leader_support) = self.support.leader_support else { return };
        let is_removed = !self.membership.voters.is_empty()
            && !self.membership.is_voter(leader_support.leader)
            && !self.has_undelivered_change()
            && self.log.committed_position().term == self.term;
        if is_removed {
            self.end_support();
        }
    }

    /// A former leader releases its followers.
    pub(super) fn on_release(&mut self, from: ReplicaId) {
        self.send(from, Body::Released);
        if self.follows(from) {
            self.support.is_released = true;
            self.support.leader_support = None;
            self.forget_leader();
        }
    }

    /// Ends the support within its term.
    pub(super) fn end_support(&mut self) {
        if self.support.leader_support.take().is_some() {
            self.forget_leader();
        }
    }

    /// The leader no longer leads, or may no longer lead. Starts the election timer.
    fn forget_leader(&mut self) {
        self.support.is_confirmed = false;
        // The next write does not contain the promise any more.
        let is_promise = |message: &Message| matches!(message.body, Body::Fortified { .. });
        self.messages_after_write.retain(|message| !is_promise(message));
        self.reset_election_deadline();
        if let Role::Follower(follower) = &mut self.role
            && follower.leader.take().is_some()
        {
            self.report_role();
        }
    }
}

/// The leader's part.
impl Raft {
    /// Requests the support of the peers that need a new request.
    pub(super) fn request_support(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        if !self.config.fortify {
            return;
        }
        let mut peers = Vec::new();
        for (id, peer) in leader.peers.iter_mut() {
            if std::mem::take(&mut peer.needs_support_request) {
                peers.push(id);
            }
        }
        for to in peers {
            self.send(to, Body::Fortify);
        }
    }

    /// A follower promises its support. A leader confirms that it relies on the promise.
    pub(super) fn on_fortified(&mut self, from: ReplicaId, epoch: Epoch) {
        if !self.is_leader() {
            return self.send_release(from);
        }
        let (now, commit) = (self.now, self.log.committed_position());
        let Some(peer) = self.peer_mut(from) else { return };
        peer.support = peer.support.max(Some(epoch));
        peer.on_response(now);
        self.send(from, Body::Counted { epoch, commit });
    }

    /// A replica has requested a pre-vote in this term, or a vote in a later one. Whatever it promised before, it does
    /// not support this leader. The leader requests its support again.
    pub(super) fn forget_support_of(&mut self, from: ReplicaId, term: Term) {
        if term == self.term
            && let Some(peer) = self.peer_mut(from)
        {
            peer.support = None;
            peer.needs_support_request = true;
        }
    }

    pub(super) fn on_peer_absent(&mut self, id: ReplicaId) {
        let now = self.now;
        if let Some(peer) = self.peer_mut(id) {
            peer.on_store_absent(now);
        }
    }

    pub(super) fn on_peer_started(&mut self, id: ReplicaId) {
        let now = self.now;
        if let Some(peer) = self.peer_mut(id) {
            peer.on_message(now);
        }
    }

    pub(super) fn on_peer_late(&mut self, id: ReplicaId, epoch: Epoch) {
        let now = self.now;
        if let Some(peer) = self.peer_mut(id) {
            peer.on_store_late(now, epoch);
        }
    }

    pub(super) fn on_peer_present(&mut self, id: ReplicaId, epoch: Epoch) {
        if let Some(peer) = self.peer_mut(id) {
            peer.on_store_present(epoch);
        }
    }

    /// See [`Hosted::has_quorum_support`](crate::multi::Hosted::has_quorum_support).
    pub(crate) fn has_quorum_support(&self) -> bool {
        self.as_leader().is_some_and(|leader| self.is_supported_by_quorum(leader))
    }

    pub(super) fn is_supported_by_quorum(&self, leader: &Leader) -> bool {
        self.is_quorum(|id| {
            let supports = |peer: &Progress| peer.supports_leader();
            id == self.config.id || leader.peers.get(id).is_some_and(supports)
        })
    }
}
