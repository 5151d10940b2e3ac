//! Rates the locations of a range's replicas.

use crate::{Node, Rules};

/// How well a set of nodes suits the rules. Less is better, and an earlier field is more important.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Misfit {
    /// The number of replicas that must move elsewhere, so that the range survives the loss of a tier.
    pub(crate) crowded: usize,
    /// The best [`Rules::leader_rank`] of the nodes.
    pub(crate) leader_rank: usize,
    /// The sum of the tiers that each pair of nodes shares. Distant nodes rarely fail together.
    closeness: usize,
}

impl Misfit {
    /// Returns the fields that measure violations of the rules. Closeness is not a rule.
    pub(crate) fn of_rules(self) -> (usize, usize) {
        (self.crowded, self.leader_rank)
    }

    pub(crate) fn of(rules: &Rules, nodes: &[&Node]) -> Self {
        let pairs = nodes
            .iter()
            .enumerate()
            .flat_map(|(at, one)| nodes[..at].iter().map(move |other| one.closeness(other)));
        Self {
            crowded: crowded(rules, nodes),
            leader_rank: nodes.iter().map(|node| rules.leader_rank(node)).min().unwrap_or(0),
            closeness: pairs.sum(),
        }
    }
}

/// The number of replicas that the range may lose without losing its quorum.
#[must_use]
pub fn spare(replicas: usize) -> usize {
    replicas.saturating_sub(1) / 2
}

/// Counts the replicas that must move, so that the range survives the loss of the tier `rules.survive`. A node that lacks this tier could
/// be anywhere, so it always counts.
fn crowded(rules: &Rules, nodes: &[&Node]) -> usize {
    if rules.survive.is_empty() {
        return 0;
    }
    let is_too_many = |&at: &usize| {
        let Some(place) = nodes[at].tiers_to(&rules.survive) else { return true };
        let same = nodes[..at].iter().filter(|other| other.tiers_to(&rules.survive) == Some(place));
        same.count() >= spare(rules.target())
    };
    (0..nodes.len()).filter(is_too_many).count()
}

/// The nodes without `old`, and with `new`.
pub(crate) fn exchange<'a>(
    nodes: &[&'a Node],
    old: Option<u64>,
    new: Option<&'a Node>,
) -> Vec<&'a Node> {
    nodes.iter().copied().filter(|node| Some(node.id) != old).chain(new).collect()
}

/// A hash of two numbers. It uses the finalizer of `SplitMix64`.
pub(crate) fn mixed(a: u64, b: u64) -> u64 {
    random::finalize(a.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(b))
}
