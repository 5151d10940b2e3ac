//! What only a node with many groups needs. The crate `quorate-multiraft` builds on it, and a single group can ignore it.
//!
//! Such a node cannot afford heartbeats and memory for each idle group. So its *store*, which hosts the replicas, promises support
//! to other stores, and followers rely on that ([`Config::fortify`]). The store also schedules the elections of its replicas.

use std::sync::Arc;
use std::time::Duration;

pub use crate::types::ids::{Epoch, GroupId};
pub use crate::types::io::LeaderSupport;
use crate::{Config, LogPosition, Raft, ReplicaId, RestoreError, Restored, Term};

/// What a store tells a replica about the support between stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SupportInput {
    /// The response to [`Event::SupportRequested`](crate::Event::SupportRequested): this replica's store supports the leader's store in this epoch,
    /// durably. The replica promises its support to the leader if that leader still leads the replica's term.
    Supported {
        /// The term of the event.
        term: Term,
        /// The leader of the event.
        leader: ReplicaId,
        /// The epoch.
        epoch: Epoch,
    },
    /// This replica's store no longer supports the store of this replica's leader, in this epoch and all earlier ones.
    /// This is durable. A replica that does not support its leader, or does so in a later epoch, ignores this input.
    SupportWithdrawn {
        /// The epoch.
        epoch: Epoch,
    },
    /// The store of this peer no longer supports this replica's store. The leader assumes that the peer is down. It
    /// sends no heartbeats to the peer until the support returns or a message from the peer arrives.
    PeerAbsent(ReplicaId),
    /// The store of an absent peer has sent support that had already expired, so it is running. The peer relies on that support
    /// and sends nothing by itself. The leader treats this input like a message from the peer, and like a response if the peer
    /// has made its promise in this epoch.
    PeerLate {
        /// The peer.
        id: ReplicaId,
        /// The epoch of the expired support.
        epoch: Epoch,
    },
    /// The store of this peer runs, but has never given support. It may be new, and have neither a membership nor an election timer. The
    /// leader treats this input like a message from the peer, so it sends heartbeats at the normal pace.
    PeerStarted(ReplicaId),
    /// The store of this peer supports this replica's store in this epoch.
    PeerPresent {
        /// The peer.
        id: ReplicaId,
        /// The epoch.
        epoch: Epoch,
    },
}

/// The methods of [`Raft`] for the store that hosts it. No other type can implement them.
pub trait Hosted: Sized + sealed::Sealed {
    /// Starts a replica that shares its settings with other replicas. `seed` replaces [`Config::seed`].
    ///
    /// # Errors
    /// As for [`Raft::new`].
    fn with_shared_config(
        now: Duration,
        config: Arc<Config>,
        seed: u64,
        restored: Restored,
    ) -> Result<Self, RestoreError>;

    /// Uses the same memory for the membership as `other`, if the memberships are equal. They still change
    /// independently.
    fn share_membership(&mut self, other: &Self);

    /// Frees the memory of all entries that are durable and committed, and all unused memory. If entries are needed
    /// again, the replica reads them from the stored log.
    fn free_memory(&mut self);

    /// Turns an [uninitialized](crate::Restored::uninitialized) replica into an initial member, because its first state has arrived in another way
    /// than by a snapshot. A range that is split from another one begins like this. The replica keeps its term and its vote, and the
    /// next write reports a snapshot at [`Restored::BOOTSTRAPPED_AT`](crate::Restored::BOOTSTRAPPED_AT).
    ///
    /// Does nothing if the replica has a log already, or is no member.
    fn bootstrap(&mut self, now: Duration, membership: crate::Membership);

    /// Delivers one more batch of committed entries, even above [`Config::applying_bytes_max`](crate::Config::applying_bytes_max).
    /// This is for an application that cannot apply an entry before it has seen a later one.
    fn read_ahead(&mut self);

    /// The application knows from another source that this entry is committed. That has the effect of a commit notice from the
    /// leader of the entry's term. So it has none if this replica is in another term, does not follow, or lacks the entry.
    fn learn_commit_in_term(&mut self, now: Duration, entry: LogPosition);

    /// Sets the time at which this replica campaigns for the first time, if it receives nothing from a leader until
    /// then.
    ///
    /// The deadline is `after` from now, plus a random time of up to a quarter of the election timeout. A driver can
    /// use this after the start of all replicas, to let one voter campaign before the others. A replica that already
    /// has a leader ignores the call.
    fn campaign_after(&mut self, now: Duration, after: Duration);

    /// The time at which [`Input::Timeout`](crate::Input::Timeout) makes this replica campaign. `None` if it would not, because the replica
    /// leads, supports a leader, or has no vote.
    fn campaign_deadline(&self) -> Option<Duration>;

    /// When to call [`Hosted::resend_releases`], or `None` if all followers have responded.
    ///
    /// [`Raft::next_deadline`] includes this time. A driver needs this method only if it does not step
    /// [`Input::Timeout`](crate::Input::Timeout), because no election can be won at the moment.
    fn release_deadline(&self) -> Option<Duration>;

    /// Resends the release for all followers that have not responded, if its time has come.
    fn resend_releases(&mut self, now: Duration);

    /// Whether this replica leads, and is supported by a quorum whose stores support its store. If so, it leads even if
    /// it receives no messages.
    fn has_quorum_support(&self) -> bool;

    /// This replica's promise to support the leader of the current term, while it is valid.
    fn leader_support(&self) -> Option<LeaderSupport>;

    /// Whether this replica's store has withdrawn its support for the store of the current term's leader, and this
    /// replica has not supported the leader again since. If so, it can campaign although it receives messages from the
    /// leader.
    fn has_withdrawn_support(&self) -> bool;

    /// Whether this replica campaigns, and at least one voter has refused its vote. It can still win.
    fn has_refused_vote(&self) -> bool;

    /// Returns the end of this replica's range lease, or `None` if it has no lease.
    ///
    /// `support` returns the time until which the store of a replica supports this replica's store in an epoch. It
    /// returns `None` if there is no such support.
    ///
    /// To serve a read, first read the applied state, then take the time, and then check that the lease has not ended
    /// at that time. Call this method again for every read: the lease ends early if this replica stops leading.
    ///
    /// The replica's support for itself ends an election timeout after `now`. This only matters if it is the only
    /// voter.
    fn lease(
        &mut self,
        now: Duration,
        support: impl Fn(ReplicaId, Epoch) -> Option<Duration>,
    ) -> Option<Duration>;
}

mod sealed {
    pub trait Sealed {}
    impl Sealed for crate::Raft {}
}

impl Hosted for Raft {
    fn with_shared_config(
        now: Duration,
        config: Arc<Config>,
        seed: u64,
        restored: Restored,
    ) -> Result<Self, RestoreError> {
        Raft::with_shared_config(now, config, seed, restored)
    }

    fn share_membership(&mut self, other: &Self) {
        Raft::share_membership(self, other)
    }

    fn free_memory(&mut self) {
        Raft::free_memory(self)
    }

    fn bootstrap(&mut self, now: Duration, membership: crate::Membership) {
        Raft::bootstrap(self, now, membership)
    }

    fn read_ahead(&mut self) {
        Raft::read_ahead(self)
    }

    fn learn_commit_in_term(&mut self, now: Duration, entry: LogPosition) {
        Raft::learn_commit_in_term(self, now, entry)
    }

    fn campaign_after(&mut self, now: Duration, after: Duration) {
        Raft::campaign_after(self, now, after)
    }

    fn campaign_deadline(&self) -> Option<Duration> {
        Raft::campaign_deadline(self)
    }

    fn release_deadline(&self) -> Option<Duration> {
        Raft::release_deadline(self)
    }

    fn resend_releases(&mut self, now: Duration) {
        Raft::resend_releases(self, now)
    }

    fn has_quorum_support(&self) -> bool {
        Raft::has_quorum_support(self)
    }

    fn leader_support(&self) -> Option<LeaderSupport> {
        Raft::leader_support(self)
    }

    fn has_withdrawn_support(&self) -> bool {
        Raft::has_withdrawn_support(self)
    }

    fn has_refused_vote(&self) -> bool {
        Raft::has_refused_vote(self)
    }

    fn lease(
        &mut self,
        now: Duration,
        support: impl Fn(ReplicaId, Epoch) -> Option<Duration>,
    ) -> Option<Duration> {
        Raft::lease(self, now, support)
    }
}
