//! Chooses the voters of the system range. All other nodes are its learners.

use crate::fit::{Misfit, exchange};
use crate::{Duty, Health, Node, Rules};

/// A change of one node's role in the system range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoterChange {
    /// This learner becomes a voter.
    Promote(u64),
    /// This voter becomes a learner.
    Demote(u64),
}

/// The next change towards five voters in distant locations, or three in a cluster of three or four nodes. The `leader`
/// remains a voter. A cluster without managed nodes never changes, because its operator chooses the voters, as in etcd.
#[must_use]
pub fn plan_voters(nodes: &[Node], leader: u64) -> Option<VoterChange> {
    if !nodes.iter().any(|node| node.is_managed) {
        return None;
    }
    let stays = |node: &&Node| matches!(node.duty, Duty::Serving | Duty::Draining);
    let alive = nodes.iter().filter(stays).filter(|node| node.health < Health::Dead);
    let target = match alive.clone().count() {
        5.. => 5,
        count => count.min(3),
    };
    let voters: Vec<&Node> = alive.clone().filter(|node| node.is_voter).collect();
    let misfit = |old, new| Misfit::of(&Rules::default(), &exchange(&voters, old, new));
    let learners = alive.filter(|node| !node.is_voter && node.health == Health::Steady);
    if voters.len() < target {
        let new = learners.min_by_key(|new| misfit(None, Some(new)))?;
        return Some(VoterChange::Promote(new.id));
    }
    let is_dead = |node: &&Node| node.is_voter && node.health == Health::Dead;
    if let Some(dead) = nodes.iter().filter(stays).find(is_dead) {
        return (voters.len() >= 3).then_some(VoterChange::Demote(dead.id));
    }
    if voters.iter().any(|voter| voter.health != Health::Steady) {
        return None;
    }
    let others = voters.iter().filter(|voter| voter.id != leader);
    if voters.len() > target {
        let old = others.min_by_key(|old| (misfit(Some(old.id), None), !old.is_managed))?;
        return Some(VoterChange::Demote(old.id));
    }
    // The next call demotes the voter that this learner replaces.
    let replacing =
        |new| Some((others.clone().map(|old| misfit(Some(old.id), Some(new))).min()?, new));
    let (after, new) = learners.filter_map(replacing).min_by_key(|&(after, _)| after)?;
    (after < misfit(None, None)).then_some(VoterChange::Promote(new.id))
}
