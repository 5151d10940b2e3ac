//! The range lease: a leader can serve linearizable reads without asking its followers.
//!
//! Normally a leader needs responses from a quorum before it serves a read, because another leader may have been
//! elected in the meantime (`reads.rs`). Leader support excludes that for some time (`fortify.rs`). Followers that
//! support a leader elect no other one while their stores support the leader's store, and the leader's store has the
//! time until which they do. So the lease lasts as long as the stores of a quorum of voters support the leader's store,
//! each in the epoch that its replica has promised. In a joint configuration, this must hold for both sets of voters.
//! [`Hosted::lease`](crate::multi::Hosted::lease) computes the end of the lease when the driver asks for it. Nothing must be renewed for each group.
//!
//! # Why it is safe
//!
//! *Claim.* While L, the leader of term T, has a lease, no replica is elected in a later term.
//!
//! Suppose that this is wrong, and let E be the first replica that is elected in a later term.
//!
//! 1. *A voter V is in both quorums*: the one that elected E, and the one that gives L its lease. E and L use the same
//!    membership or two consecutive ones, because a candidate has delivered all changes that are known to be committed,
//!    and a leader has delivered the previous change before it proposes the next (`membership.rs`). Quorums of
//!    consecutive memberships overlap. V is not L, because L would no longer lead term T after it voted in a later
//!    term.
//! 2. *V had promised to support L in term T, in an epoch e on which L relies now.* So V's store has not acted on a
//!    withdrawal of e. The module `liveness` of the crate `multiraft` ensures that.
//! 3. *V did not enter a later term before this promise.* Terms never decrease, so it could not have made the promise
//!    in term T afterwards.
//! 4. *V did not enter a later term after this promise, before E was elected.* There are only these possibilities:
//!    - V received a message from the leader of a later term. There was none before E.
//!    - V learned that L no longer leads. But L has a lease now, so it leads. It cannot have stopped in between,
//!      because no replica leads the same term twice: it must be a candidate first, and it is a candidate of each term
//!      only once.
//!    - V delivered the removal of L, and knew that a later entry of term T was committed. Only L could commit that
//!      entry, and the removal with it. From then on L had no lease: there is none while a committed change is not
//!      delivered, and L stepped down when it delivered the change.
//! 5. So V did not vote for E, which contradicts step 1. Restarts change nothing, because V's promise was on disk
//!    before L relied on it.
//!
//! It follows that a new leader does not have to wait for the end of an earlier lease. It can serve reads as soon as it
//! has applied the first entry of its own term.
//!
//! # Membership changes
//!
//! While L leads, the driver relies on the end that [`Hosted::lease`](crate::multi::Hosted::lease) returned, even if the membership changes in
//! between. The lease of the new membership may end earlier. After one more change, a quorum that does not overlap with
//! the first one could elect another leader before the first lease has ended. So the leader accepts a membership change
//! only if its lease under the current membership lasts at least as long as every lease that it returned before, or if
//! all of those have ended.

use std::time::Duration;

use crate::types::{Epoch, ReplicaId};

use super::leader::Leader;
use super::{Raft, Role};

/// The ends of the leases that a leader has returned in its term.
#[derive(Debug, Default)]
pub(super) struct Lease {
    /// The latest end of all leases.
    end_max: Duration,
    /// The latest end of the leases under the current membership.
    current_end_max: Duration,
}

impl Lease {
    pub(super) fn on_membership_changed(&mut self) {
        self.current_end_max = Duration::ZERO;
    }
}

impl Raft {
    /// See [`Hosted::lease`](crate::multi::Hosted::lease).
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn lease(
        &mut self,
        now: Duration,
        support: impl Fn(ReplicaId, Epoch) -> Option<Duration>,
    ) -> Option<Duration> {
        self.advance_to(now);
        let (own, own_end) = (self.config.id, self.now + self.config.election_timeout);
        let Role::Leader(leader) = &self.role else { return None };
        let applied =
            self.log.committed() >= leader.term_start && self.log.applied() >= leader.term_start;
        let can_serve = applied
            && leader.transfer.is_none()
            && !self.has_undelivered_change()
            && self.membership.is_voter(own)
            && self.stopped.is_none();
        if !can_serve {
            return None;
        }
        let end_of = |id: ReplicaId| {
            if id == own {
                return Some(own_end);
            }
            let epoch = leader.peers.get(id)?.support;
            // broken LeaseCountsFollowersWithoutSupport: let epoch = Some(Epoch(u64::MAX));
            support(id, epoch?)
        };
        let end = super::election::quorums(&self.membership).reached(end_of).value()?;
        let lease = &mut self.as_leader_mut()?.lease;
        lease.end_max = lease.end_max.max(end);
        lease.current_end_max = lease.current_end_max.max(end);
        Some(end)
    }

    /// When this leader may accept a membership change, if it must wait for the end of a lease. See the introduction of
    /// this module.
    pub(super) fn membership_frozen_until(&self, leader: &Leader) -> Option<Duration> {
        let Lease { end_max, current_end_max } = leader.lease;
        assert!(
            current_end_max <= end_max,
            "the leader remembers every lease that it has returned"
        );
        (current_end_max < end_max && self.now < end_max).then_some(end_max)
    }
}
