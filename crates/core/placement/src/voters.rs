//! Chooses the voters of the system range. All other nodes are its learners.
//!
//! INVARIANT: If the nodes permit it, the voters survive the loss of every tier that a keyspace must survive. Three voters
//! in three regions do so, whereas five of which three share a region do not.

use std::collections::BTreeSet;

use crate::fit::{Misfit, exchange};
use crate::{Duty, Health, Node, Rules};

/// The highest number of voters that the cluster chooses by itself.
pub const VOTERS_MAX: usize = 5;

/// A change of one node's role in the system range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoterChange {
    /// This learner becomes a voter.
    Promote(u64),
    /// This voter becomes a learner.
    Demote(u64),
}

/// How well voters suit a goal of `target` voters. The first number is 0 if they survive the loss of each of `tiers`.
fn misfit(voters: &[&Node], target: usize, tiers: &BTreeSet<String>) -> (usize, Misfit) {
    let replicas = u32::try_from(target).unwrap_or(u32::MAX);
    let rules = |tier: &String| Rules { replicas, survive: tier.clone(), ..Rules::default() };
    let crowded = tiers.iter().map(|tier| Misfit::of(&rules(tier), voters).crowded).sum();
    (crowded, Misfit::of(&Rules::default(), voters))
}

/// Whether some `target` of these nodes survive the loss of each of `tiers`.
fn can_survive(mut left: Vec<&Node>, target: usize, tiers: &BTreeSet<String>) -> bool {
    let mut chosen = Vec::new();
    while chosen.len() < target {
        let with = |at: &usize| misfit(&exchange(&chosen, None, Some(left[*at])), target, tiers);
        let Some(best) = (0..left.len()).min_by_key(with) else { return false };
        chosen.push(left.swap_remove(best));
    }
    misfit(&chosen, target, tiers).0 == 0
}

/// Returns the number of voters to aim for, and those of the `wanted` tiers whose loss they can survive. A tier that the nodes cannot
/// satisfy is skipped, so that the others still apply. Wider tiers have precedence.
fn goal(nodes: &[&Node], usual: usize, wanted: &BTreeSet<String>) -> (usize, BTreeSet<String>) {
    let depth = |tier: &str| nodes.iter().filter_map(|node| Some(node.tiers_to(tier)?.len())).min();
    let mut known: Vec<_> = wanted.iter().filter_map(|tier| Some((depth(tier)?, tier))).collect();
    known.sort_unstable();
    let (mut target, mut tiers) = (usual, BTreeSet::new());
    for (_, tier) in known {
        tiers.insert(tier.clone());
        let mut counts = [usual, VOTERS_MAX, 3].into_iter().filter(|&count| count <= usual);
        match counts.find(|&count| can_survive(nodes.to_vec(), count, &tiers)) {
            Some(count) => target = count,
            None => drop(tiers.remove(tier)),
        }
    }
    (target, tiers)
}

/// The next change towards five voters in distant locations, or three in a cluster of three or four nodes. In a cluster
/// that no node has joined with a token, all members except learners vote, as in etcd. There are fewer voters if only
/// that survives the loss of each of `tiers`, which are keys like `region`. The `leader` remains a voter.
#[must_use]
pub fn plan_voters(nodes: &[Node], leader: u64, tiers: &BTreeSet<String>) -> Option<VoterChange> {
    let stays = |node: &&Node| matches!(node.duty, Duty::Serving | Duty::Draining);
    let alive = nodes.iter().filter(stays).filter(|node| node.health < Health::Dead);
    let has_grown = nodes.iter().any(|node| node.has_joined);
    let usual = match alive.clone().count() {
        count if !has_grown => count,
        VOTERS_MAX.. => VOTERS_MAX,
        count => count.min(3),
    };
    let (target, tiers) = &goal(&alive.clone().collect::<Vec<_>>(), usual, tiers);
    let target = *target;
    let voters: Vec<&Node> = alive.clone().filter(|node| node.is_voter).collect();
    let misfit = |old, new| misfit(&exchange(&voters, old, new), target, tiers);
    let learners = alive.filter(|node| !node.is_voter && node.health <= Health::Suspect);
    if voters.len() < target {
        let new = learners.min_by_key(|new| (misfit(None, Some(new)), new.health))?;
        return Some(VoterChange::Promote(new.id));
    }
    if !has_grown && target == usual {
        return None;
    }
    let is_dead = |node: &&Node| node.is_voter && node.health == Health::Dead;
    if let Some(dead) = nodes.iter().filter(stays).find(is_dead) {
        return (voters.len() >= 3).then_some(VoterChange::Demote(dead.id));
    }
    if voters.iter().any(|voter| voter.health > Health::Suspect) {
        return None;
    }
    let others = voters.iter().filter(|voter| voter.id != leader);
    if voters.len() > target {
        let old = others.min_by_key(|old| (misfit(Some(old.id), None), !old.has_joined))?;
        return Some(VoterChange::Demote(old.id));
    }
    // The next call demotes the voter that this learner replaces.
    let replacing =
        |new| Some((others.clone().map(|old| misfit(Some(old.id), Some(new))).min()?, new));
    let learners = learners.filter(|node| node.health == Health::Steady);
    let (after, new) = learners.filter_map(replacing).min_by_key(|&(after, _)| after)?;
    (after < misfit(None, None)).then_some(VoterChange::Promote(new.id))
}
