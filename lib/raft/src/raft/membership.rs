//! Membership changes (Raft §6, thesis §4).
//!
//! In the paper, a replica uses a new membership as soon as it has appended the entry. Here it uses the new membership
//! when it delivers the committed entry. So a change never has to be undone.
//!
//! # Why it is safe
//!
//! Replicas deliver an entry at different times, so they can use different memberships. Two leaders could be elected if
//! their memberships were so different that a quorum of one does not overlap with a quorum of the other. These rules
//! prevent that:
//!
//! 1. A leader proposes a change only after it has delivered the previous change, and an entry of its own term is
//!    committed. The second condition corrects a mistake in the original algorithm for single-server changes, which was
//!    found in 2015.
//! 2. An append that contains a change also contains a commit index that includes the previous change. A follower
//!    stores both in one write. So if a log contains change n + 1, the replica's commit index includes change n, even
//!    after a restart.
//! 3. A replica whose commit index includes a change does not campaign before it has delivered the change.
//!
//! It follows that the memberships of two replicas that can be elected differ by at most one change. The quorums of two
//! consecutive memberships overlap: see `membership.rs` in the parent directory.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::error::Refused;
use crate::progress::Progress;
use crate::types::{
    Body, Entry, Event, LogIndex, MembershipChange, MembershipStep, Message, Payload, ReplicaId,
    Session, TransferOutcome, Transition,
};

use super::leader::Leader;
use super::{Raft, Role};

impl Raft {
    /// Checks whether this leader can propose the change now.
    pub(super) fn check_change(
        &self,
        leader: &Leader,
        change: &MembershipChange,
    ) -> Result<(), Refused> {
        if !self.may_change_membership(leader) {
            return Err(Refused::MembershipPending);
        }
        crate::membership::after(&self.membership, change)?;
        Ok(())
    }

    /// Returns when this leader can propose a membership change: `now` or earlier if it can do so immediately, and later
    /// if it must wait for the end of a range lease.
    ///
    /// Returns `None` if this replica does not lead, or if an earlier change or the first entry of its term is not
    /// delivered yet. No deadline exists in these cases. Call the method again after the next event of this replica.
    pub fn membership_change_possible_at(&mut self, now: Duration) -> Option<Duration> {
        self.advance_to(now);
        let Role::Leader(leader) = &self.role else { return None };
        self.change_possible_at(leader)
    }

    /// The previous change and an entry of this term must be delivered, and no lease may prevent a change (`lease.rs`).
    fn change_possible_at(&self, leader: &Leader) -> Option<Duration> {
        let is_delivered = self.log.delivered() >= leader.change_allowed_from;
        is_delivered.then(|| self.membership_frozen_until(leader).unwrap_or(self.now))
    }

    fn may_change_membership(&self, leader: &Leader) -> bool {
        self.change_possible_at(leader).is_some_and(|at| at <= self.now)
    }

    /// Removes the `lost` replicas without a quorum, and makes this replica a voter. For disasters only.
    ///
    /// This replica commits its whole log in the next term, followed by entries that change the membership. One of them has
    /// the `context`. It delivers these entries when they are durable, because a crash before that undoes the removal.
    /// Afterwards the remaining voters elect a leader as usual.
    ///
    /// This breaks the guarantees of Raft: entries that only the lost replicas had are lost, even if they were committed.
    /// The lost replicas must never run again. Call this method on one replica only, whose log is at least as up to date
    /// as those of all remaining ones.
    ///
    /// # Panics
    /// If this replica is among the lost ones, or has no membership yet.
    pub fn remove_by_force(&mut self, now: Duration, lost: &[ReplicaId], context: Bytes) {
        assert!(!lost.contains(&self.config.id), "this replica remains");
        assert!(!self.membership.voters.is_empty(), "this replica has the data");
        self.advance_to(now);
        self.become_follower(self.term.next(), None);
        let removals = lost.iter().copied().map(MembershipStep::Remove);
        let steps = removals.chain([MembershipStep::AddVoter(self.config.id)]).collect();
        let change = MembershipChange { transition: Transition::JointExplicit, steps, context };
        // The log may end in a joint configuration. Otherwise the first change has no effect.
        for change in [MembershipChange::leave_joint(), change, MembershipChange::leave_joint()] {
            let (index, payload) = (self.log.last_index().next(), Payload::membership(change));
            self.append([Entry { index, term: self.term, payload }]);
        }
        self.commit_by_force();
    }

    /// Becomes a follower `count` terms later. Before [`Raft::remove_by_force`], this keeps new entries from getting the terms
    /// of entries that only the lost replicas had.
    pub fn skip_terms(&mut self, now: Duration, count: std::num::NonZeroU32) {
        self.advance_to(now);
        self.become_follower(crate::Term(self.term.0 + u64::from(count.get())), None);
    }

    /// The change at `index` is delivered, and takes effect.
    pub(super) fn apply_change(&mut self, index: LogIndex, change: &MembershipChange) {
        assert!(index <= self.log.committed(), "only a committed change takes effect");
        assert!(index > self.membership_at, "changes take effect once, in the order of the log");
        // The leader has checked the change against the same membership. If it is refused nevertheless, all replicas
        // refuse it.
        let Ok(membership) = crate::membership::after(&self.membership, change) else { return };
        self.membership = Arc::new(membership.clone());
        self.membership_at = index;
        self.out.events.push(Event::Membership { index, membership });
        self.update_peers(index);
        self.maybe_commit();
        self.confirm_reads();
    }

    /// The membership changed at `index`. A leader starts to replicate to new members, and stops replicating to removed
    /// ones.
    ///
    /// A removed replica may stop as soon as it learns that its removal is committed. So the leader must not inform it
    /// before the new commit index is on the leader's own disk. Otherwise a group of two could become unavailable: the
    /// leader crashes, restarts with the old membership, and needs the vote of the replica that has stopped.
    fn update_peers(&mut self, index: LogIndex) {
        let commit = self.log.committed_position();
        let next = self.log.last_index().next();
        let (own, term, now) = (self.config.id, self.term, self.now);
        let members = self.membership.members();
        let Role::Leader(leader) = &mut self.role else { return };
        leader.lease.on_membership_changed();
        for (to, peer) in leader.peers.iter() {
            if !members.contains(&to) && peer.prev() >= index {
                // The peer has the entry that removes it.
                let body = Body::Commit { commit };
                self.messages_after_write.push(Message { from: own, to, term, body });
            }
        }
        let others = members.into_iter().filter(|&id| id != own);
        leader.peers.set(others, || Progress::new(Session(index), next, now));
        let transfer = leader.transfer.take_if(|transfer| !self.membership.is_voter(transfer.to));
        if let Some(transfer) = transfer {
            self.report_transfer(transfer.to, TransferOutcome::Aborted);
        }
    }

    /// Proposes to leave a joint configuration, if the group should leave it automatically.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn leave_joint_if_due(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let may_change = self.may_change_membership(leader);
        // broken LeavesJointBeforeCommit: let may_change = true;
        if self.membership.auto_leave && may_change && leader.transfer.is_none() {
            self.append_own(vec![Payload::membership(MembershipChange::leave_joint())]);
        }
    }

    /// A leader that is no longer a voter leads until its removal is committed, and then steps down (Raft §6). It
    /// transfers the leadership to the voter with the most entries.
    pub(super) fn step_down_if_removed(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if self.membership.is_voter(self.config.id) {
            return;
        }
        let voters = leader.peers.iter().filter(|(id, _)| self.membership.voters.contains(id));
        let most_complete: Option<ReplicaId> =
            voters.max_by_key(|(_, peer)| peer.matched).map(|(id, _)| id);
        if let Some(to) = most_complete {
            self.send(to, Body::TimeoutNow);
        }
        self.become_follower(self.term, None);
    }
}
