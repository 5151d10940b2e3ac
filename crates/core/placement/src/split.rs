//! What the ranges of a split keyspace need from each other.
//!
//! A data replica applies its writes as the local replica of the *sequencer* decides them. So the sequencer has a learner on each node
//! that has a data replica, but no voter of the sequencer. For example, a data replica moves from d to e:
//!
//! | step | data range | learners of the sequencer |
//! |---|---|---|
//! | one plan | d leaves, e joins | d, and e joins |
//! | the sequencer converges | e may vote from now on | d, e |
//! | the data range converges | d is removed | d, e |
//! | the next plan | | e, and d leaves |
//!
//! The rules of the sequencer apply only to its voters, so the planner sees [`Placement::voting`]. A voter that it removes becomes
//! a learner first, and a learner becomes a voter in place. Both serve clients meanwhile.
//!
//! A write crosses the network four times if one node leads both its data range and the sequencer, and otherwise six times. So the
//! data leaders stay with the leader of the sequencer until the keyspace is [busy](Placement::saturated_at_per_s).

use std::collections::BTreeSet;

use crate::{Duty, Node, Placement, Reason, Replica, ReplicaState};

/// Which part of its keyspace a range is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// The only range.
    #[default]
    Whole,
    /// The sequencer of a split keyspace.
    Sequencer,
    /// A data range.
    Data {
        /// The id of its sequencer.
        sequencer: u64,
    },
}

impl Placement {
    /// The voters of a sequencer as an ordinary placement. A replica joins or leaves it when it gains or loses its vote.
    #[must_use]
    pub fn voting(&self) -> Self {
        let as_voter = |one: &Replica| {
            let state = match (one.state(), one.is_learner, one.changes_role) {
                (_, true, true) => ReplicaState::Leaving,
                (ReplicaState::Active, false, true) => ReplicaState::Joining,
                (state, false, _) => state,
                _ if one.is_wanted() => return None,
                // The node cannot receive a voter before it has erased this learner.
                _ => ReplicaState::Removed,
            };
            Some(Replica { state: state.into(), is_learner: false, changes_role: false, ..*one })
        };
        Self { replicas: self.replicas.iter().filter_map(as_voter).collect(), ..*self }
    }

    /// This placement of a sequencer, with the changes that were planned for its [voters](Self::voting).
    pub(crate) fn with_voting(&self, planned: &Self) -> Self {
        let (leader, reason, is_manual) = (planned.leader, planned.reason, planned.is_manual);
        let mut all = Self { leader, reason, is_manual, ..self.clone() };
        for one in all.replicas.iter_mut().filter(|one| one.is_wanted()) {
            if one.is_learner == planned.on(one.node).is_some_and(Replica::is_wanted) {
                one.change_role();
            }
        }
        let is_new = |one: &&Replica| !self.on(one.node).is_some_and(Replica::is_wanted);
        planned.wanted().filter(is_new).for_each(|new| all.add(new.node));
        all
    }

    /// Whether a node has a replica with the data, and keeps it.
    #[must_use]
    pub fn is_active_on(&self, node: u64) -> bool {
        self.on(node).is_some_and(|one| one.state() == ReplicaState::Active)
    }
}

impl Replica {
    fn change_role(&mut self) {
        (self.is_learner, self.changes_role, self.is_stalled) = (!self.is_learner, true, false);
    }
}

/// The next placement of a sequencer whose data ranges have replicas on the nodes in `needed`, if it should change.
pub(crate) fn plan_learners(
    sequencer: &Placement,
    needed: &BTreeSet<u64>,
    nodes: &[Node],
) -> Option<Placement> {
    if sequencer.voting().is_lost(nodes) {
        return promote_survivor(sequencer, nodes);
    }
    let (mut next, needed) =
        (sequencer.clone(), nodes.iter().filter(|node| needed.contains(&node.id)));
    for learner in sequencer.wanted().filter(|one| one.is_learner && !one.changes_role) {
        if needed.clone().all(|node| node.id != learner.node) {
            next.remove(learner.node);
        }
    }
    for node in needed.filter(|node| node.duty != Duty::Leaving && sequencer.on(node.id).is_none())
    {
        next.add(node.id);
        next.replicas.last_mut().expect("it was added").is_learner = true;
    }
    if next == *sequencer {
        return None;
    }
    if !sequencer.is_moving() {
        next.set_reason(Reason::DataReplicas);
    }
    Some(next)
}

/// A recovery has left only learners. One of them gets a vote, and the planner then adds the other voters.
fn promote_survivor(sequencer: &Placement, nodes: &[Node]) -> Option<Placement> {
    let stays =
        |id| nodes.iter().any(|node| node.id == id && node.is_up() && node.duty != Duty::Leaving);
    let mut next = sequencer.clone();
    let usable = next
        .replicas
        .iter_mut()
        .filter(|one| stays(one.node) && !one.is_corrupt && one.state() != ReplicaState::Removed);
    let best = usable.min_by_key(|one| one.state)?;
    best.change_role();
    if !best.is_wanted() {
        best.set_state(ReplicaState::Joining);
    }
    next.set_reason(Reason::TooFew);
    Some(next)
}
