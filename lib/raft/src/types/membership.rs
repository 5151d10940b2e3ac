//! The members of a group, and changes of the membership.
//!
//! The functions that apply a change are in `membership.rs`.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;

use super::ids::ReplicaId;

/// The members of a group, as of one entry of its log.
///
/// While `voters_outgoing` is not empty, the configuration is *joint* (Raft §6): every decision needs a majority of
/// `voters` and a majority of `voters_outgoing`.
///
/// INVARIANT, checked by [`Membership::check`]:
///
/// - A learner is not in `voters` or `voters_outgoing`.
/// - A replica in `learners_next` is in `voters_outgoing`, and not in `voters`.
/// - If the configuration is not joint, `learners_next` is empty and `auto_leave` is false.
/// - If it is joint, `voters` is not empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The voters. In a joint configuration, the voters of the new configuration.
    pub voters: BTreeSet<ReplicaId>,
    /// In a joint configuration, the voters of the old configuration. Otherwise empty.
    pub voters_outgoing: BTreeSet<ReplicaId>,
    /// Replicas that receive the log but have no vote.
    pub learners: BTreeSet<ReplicaId>,
    /// Voters of the old configuration that become learners when the group leaves the joint configuration.
    pub learners_next: BTreeSet<ReplicaId>,
    /// Whether the leader proposes to leave the joint configuration as soon as possible.
    pub auto_leave: bool,
}

impl Membership {
    /// A configuration that consists of these voters.
    pub fn of_voters(voters: impl IntoIterator<Item = ReplicaId>) -> Self {
        Self { voters: voters.into_iter().collect(), ..Self::default() }
    }

    /// Whether the configuration is joint, so that decisions need two majorities.
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Whether the replica is a voter of the new or the old configuration.
    pub fn is_voter(&self, id: ReplicaId) -> bool {
        self.voters.contains(&id) || self.voters_outgoing.contains(&id)
    }

    /// Whether the replica is a member, as a voter or as a learner.
    pub fn contains(&self, id: ReplicaId) -> bool {
        self.is_voter(id) || self.learners.contains(&id) || self.learners_next.contains(&id)
    }

    /// All members: voters and learners.
    pub fn members(&self) -> BTreeSet<ReplicaId> {
        let mut members = self.voters.clone();
        members.extend(&self.voters_outgoing);
        members.extend(&self.learners);
        members.extend(&self.learners_next);
        members
    }

    /// Checks the invariant of [`Membership`].
    ///
    /// # Errors
    /// A description of the first violation.
    pub fn check(&self) -> Result<(), &'static str> {
        if !self.learners.is_disjoint(&self.voters)
            || !self.learners.is_disjoint(&self.voters_outgoing)
        {
            return Err("a learner is a voter as well");
        }
        if !self.learners_next.is_subset(&self.voters_outgoing) {
            return Err("a voter to be demoted is not an outgoing voter");
        }
        if !self.learners_next.is_disjoint(&self.voters) {
            return Err("a voter to be demoted is an incoming voter as well");
        }
        if !self.is_joint() && self.auto_leave {
            return Err("auto_leave is set, but the configuration is not joint");
        }
        if self.is_joint() && self.voters.is_empty() {
            return Err("a joint configuration without incoming voters");
        }
        Ok(())
    }
}

impl fmt::Display for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "voters={}", Ids(&self.voters))?;
        if self.is_joint() {
            write!(f, "&&{}", Ids(&self.voters_outgoing))?;
        }
        if !self.learners.is_empty() {
            write!(f, " learners={}", Ids(&self.learners))?;
        }
        if !self.learners_next.is_empty() {
            write!(f, " learners_next={}", Ids(&self.learners_next))?;
        }
        if self.auto_leave {
            write!(f, " auto_leave")?;
        }
        Ok(())
    }
}

struct Ids<'a>(&'a BTreeSet<ReplicaId>);

impl fmt::Display for Ids<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "(")?;
        for (n, id) in self.0.iter().enumerate() {
            if n > 0 {
                write!(f, " ")?;
            }
            write!(f, "{id}")?;
        }
        write!(f, ")")
    }
}

/// One step of a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MembershipStep {
    /// Add the replica as a voter, or promote it if it is a learner.
    AddVoter(ReplicaId),
    /// Add the replica as a learner, or demote it if it is a voter.
    AddLearner(ReplicaId),
    /// Remove the replica.
    Remove(ReplicaId),
}

/// How the steps of a membership change take effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Transition {
    /// Directly, if at most one voter is added or removed. Otherwise as with `JointImplicit`.
    #[default]
    Auto,
    /// Through a joint configuration, which the leader leaves automatically.
    JointImplicit,
    /// Through a joint configuration. The group leaves it when the application proposes [`Transition::LeaveJoint`].
    JointExplicit,
    /// Leave the joint configuration. Such a change has no steps.
    LeaveJoint,
}

/// A change of the group's membership (Raft §6, thesis §4). The steps and transitions work as in etcd's `ConfChangeV2`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipChange {
    /// How the steps take effect.
    pub transition: Transition,
    /// The steps, in order. If several steps concern the same replica, the last one decides.
    pub steps: Vec<MembershipStep>,
    /// Data of the application, which receives it with the committed entry.
    pub context: Bytes,
}

impl MembershipChange {
    /// A change with these steps, [`Transition::Auto`] and no context.
    pub fn of(steps: impl IntoIterator<Item = MembershipStep>) -> Self {
        Self { steps: steps.into_iter().collect(), ..Self::default() }
    }

    /// The change that leaves a joint configuration.
    pub fn leave_joint() -> Self {
        Self { transition: Transition::LeaveJoint, ..Self::default() }
    }

    /// The size that counts towards limits, in bytes.
    pub fn size_bytes(&self) -> usize {
        16 * self.steps.len() + self.context.len()
    }
}
