//! Explains what keeps a range from having the replicas that its rules demand.

use std::collections::BTreeSet;
use std::fmt;

use crate::fit::{Misfit, spare};
use crate::{Duty, Node, Placement, ReplicaState, Rules};

/// A violated rule, or a missing replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Problem {
    /// All nodes with the data were removed.
    Lost,
    /// The node with this name has a replica, but cannot be reached.
    NodeDown(String),
    /// The replica on the node with this name has wrong data.
    Corrupt(String),
    /// The node with this name does not start its replica, because the replica has crashed the node.
    Quarantined(String),
    /// The range has fewer replicas than its rules demand.
    TooFew {
        /// The number of replicas.
        has: usize,
        /// The number in the rules.
        needs: usize,
        /// The number of nodes that pass the constraints.
        nodes: usize,
    },
    /// The node with this name has a replica, but violates a constraint.
    Constraint(String),
    /// The node with this name cannot leave, because no other one can receive its replica.
    NoSuccessor(String),
    /// The range would lose its quorum together with one zone, region or other tier.
    Survival {
        /// The key of the tier.
        tier: String,
        /// In how many of them the range needs replicas.
        needs: usize,
        /// How many of them have nodes that pass the constraints.
        found: usize,
    },
    /// The node with this name could take a replica that the range lacks, but it is drained.
    Drained(String),
    /// The leader does not pass the first preference, which is this filter.
    LeaderPreference(String),
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost => write!(f, "all replicas are lost"),
            Self::NodeDown(node) => write!(f, "node {node} is down"),
            Self::Corrupt(node) => write!(f, "the replica on node {node} has wrong data"),
            Self::Quarantined(node) => write!(f, "the replica on node {node} is quarantined"),
            Self::TooFew { has, needs, nodes } if nodes < needs => {
                write!(f, "has {has} of {needs} replicas: only {nodes} nodes are suitable")
            }
            Self::TooFew { has, needs, .. } => write!(f, "has {has} of {needs} replicas"),
            Self::Constraint(node) => write!(f, "node {node} violates the constraints"),
            Self::NoSuccessor(node) => write!(f, "no node can take the replica of node {node}"),
            Self::Survival { tier, needs, found } if found >= needs => {
                write!(
                    f,
                    "would not survive the loss of a {tier} until it has replicas in {needs} of them"
                )
            }
            Self::Survival { tier, needs, found } => write!(
                f,
                "would not survive the loss of a {tier}: this needs replicas in {needs} of them, and {found} have \
                 suitable nodes"
            ),
            Self::Drained(node) => write!(f, "node {node} takes no replica while it is drained"),
            Self::LeaderPreference(filter) => write!(f, "the leader is not in {filter}"),
        }
    }
}

/// All problems of a range. `leader` is the node that leads it now, or 0. `nodes` lacks the removed nodes.
#[must_use]
pub fn problems(rules: &Rules, placement: &Placement, leader: u64, nodes: &[Node]) -> Vec<Problem> {
    let node = |id: u64| nodes.iter().find(|node| node.id == id);
    let with_data =
        placement.with(ReplicaState::Active).chain(placement.with(ReplicaState::Leaving));
    let own: Vec<&Node> = with_data.filter_map(|replica| node(replica.node)).collect();
    if own.is_empty() {
        return vec![Problem::Lost];
    }
    let stays = |node: &&Node| matches!(node.duty, Duty::Serving | Duty::Draining);
    let suitable = nodes.iter().filter(stays).filter(|node| rules.allow(&node.locality));
    let mut problems = Vec::new();
    for node in &own {
        let name = || node.name.clone();
        let is_stuck = node.duty == Duty::Leaving && suitable.clone().next().is_none();
        problems.extend((!node.is_up()).then(|| Problem::NodeDown(name())));
        let is_corrupt = placement.on(node.id).is_some_and(|replica| replica.is_corrupt);
        problems.extend(is_corrupt.then(|| Problem::Corrupt(name())));
        problems.extend(placement.is_quarantined_on(node.id).then(|| Problem::Quarantined(name())));
        problems.extend((!rules.allow(&node.locality)).then(|| Problem::Constraint(name())));
        problems.extend(is_stuck.then(|| Problem::NoSuccessor(name())));
    }
    let needs = match rules.replicas {
        0 => rules.target().min(nodes.iter().filter(stays).count()),
        _ => rules.target(),
    };
    // A drained node gets no new replica.
    let unused = suitable.clone().filter(|node| own.iter().all(|own| own.id != node.id));
    let drained = |helps: &dyn Fn(&Node) -> bool| {
        let mut helpful = unused.clone().filter(|node| helps(node));
        let first = helpful.clone().next()?;
        helpful
            .all(|node| node.duty == Duty::Draining)
            .then(|| Problem::Drained(first.name.clone()))
    };
    if own.len() < needs {
        problems.push(Problem::TooFew { has: own.len(), needs, nodes: suitable.clone().count() });
        problems.extend(drained(&|_| true));
    }
    if !rules.survive.is_empty() && (Misfit::of(rules, &own).crowded > 0 || own.len() < 3) {
        let places: BTreeSet<_> =
            suitable.filter_map(|node| node.tiers_to(&rules.survive)).collect();
        let needs = rules.target().div_ceil(spare(rules.target()).max(1));
        problems.push(Problem::Survival {
            tier: rules.survive.clone(),
            needs,
            found: places.len(),
        });
        let is_elsewhere = |node: &Node| {
            own.iter().all(|own| own.tiers_to(&rules.survive) != node.tiers_to(&rules.survive))
        };
        let cause = drained(&is_elsewhere).filter(|cause| !problems.contains(cause));
        problems.extend(cause);
    }
    if node(leader).is_some_and(|leader| rules.leader_rank(leader) > 0) {
        problems.push(Problem::LeaderPreference(rules.leader_preferences[0].clone()));
    }
    problems
}
