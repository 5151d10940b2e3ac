//! What an operator demands of the replicas of a range.

use std::collections::BTreeSet;

use crate::{Disk, Duty, Node};

/// The highest number of replicas. Each further one only makes writes slower.
pub const REPLICAS_MAX: u32 = 9;

/// The number of replicas if the rules have none, and the cluster has that many nodes.
const REPLICAS_DEFAULT: usize = 3;

/// The limits for tiers, constraints and preferences: the length of each list, and of each element.
const LIST_LEN_MAX: usize = 8;
const TEXT_BYTES_MAX: usize = 128;

/// The rules of a range. A *filter* is `key=value` or `key!=value`, and refers to the locality of a node.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Rules {
    /// The number of voters. 0 means 3, or fewer while the cluster has fewer nodes.
    #[prost(uint32, tag = "1")]
    pub replicas: u32,
    /// The filters that the node of each replica must pass.
    #[prost(string, repeated, tag = "2")]
    pub constraints: Vec<String>,
    /// Filters for the node of the leader. The first one that an available node passes decides.
    #[prost(string, repeated, tag = "3")]
    pub leader_preferences: Vec<String>,
    /// The key of a tier, such as `zone`. The range must keep its quorum if any one zone fails. Empty if there is no
    /// such rule.
    #[prost(string, tag = "4")]
    pub survive: String,
    /// Whether each member has a replica with its role, as in etcd. No other rule applies then.
    #[prost(bool, tag = "5")]
    pub replicated_on_all_members: bool,
}

impl Rules {
    /// Whether a node could take a replica now.
    #[must_use]
    pub fn can_use(&self, node: &Node) -> bool {
        node.is_up()
            && node.duty == Duty::Serving
            && node.disk != Disk::Full
            && self.allow(&node.locality)
    }

    /// Checks the syntax and the limits.
    ///
    /// # Errors
    /// A sentence about the first problem.
    pub fn check(&self) -> Result<(), String> {
        if self.replicas > REPLICAS_MAX {
            return Err(format!("a keyspace can have at most {REPLICAS_MAX} replicas"));
        }
        for filters in [&self.constraints, &self.leader_preferences] {
            check_pairs(filters, |filter| filter.split_once("!=").or(filter.split_once('=')))?;
        }
        if !self.survive.is_empty() && !is_word(&self.survive) {
            return Err("the tier to survive must be the key of a tier, such as zone".to_owned());
        }
        if !self.survive.is_empty() && self.target() < 3 {
            return Err(format!("surviving the loss of a {} needs 3 replicas", self.survive));
        }
        Ok(())
    }

    /// The number of voters that the range should have.
    #[must_use]
    pub fn target(&self) -> usize {
        if self.replicas == 0 { REPLICAS_DEFAULT } else { self.replicas as usize }
    }

    /// Whether a node with this locality passes all constraints.
    #[must_use]
    pub fn allow(&self, locality: &[String]) -> bool {
        self.constraints.iter().all(|filter| passes(locality, filter))
    }

    /// Checks that the constraints fit a cluster. With a mistyped one, no replica could be replaced, or none would obey it.
    ///
    /// # Errors
    /// A sentence about the first problem.
    pub fn check_nodes(&self, nodes: &[Node]) -> Result<(), String> {
        let staying = nodes.iter().filter(|node| node.duty != Duty::Leaving);
        let tiers: BTreeSet<_> = staying.clone().flat_map(|node| &node.locality).collect();
        let known =
            || match tiers.iter().take(2 * LIST_LEN_MAX).copied().cloned().collect::<Vec<_>>() {
                all if all.is_empty() => "No node was started with --locality".to_owned(),
                all => format!("The nodes have {}", all.join(", ")),
            };
        for filter in &self.constraints {
            let key = filter.split(['!', '=']).next().unwrap_or_default();
            if !staying.clone().any(|node| node.tiers_to(key).is_some()) {
                return Err(format!("no node has a tier {key}, which {filter} needs. {}", known()));
            }
        }
        if !staying.clone().any(|node| self.allow(&node.locality)) {
            let constraints = self.constraints.join(", ");
            return Err(format!("no node passes the constraints {constraints}. {}", known()));
        }
        Ok(())
    }

    /// The number of leader preferences before the first one that the node passes.
    pub(crate) fn leader_rank(&self, node: &Node) -> usize {
        let fails = |filter: &&String| !passes(&node.locality, filter);
        self.leader_preferences.iter().take_while(fails).count()
    }
}

fn passes(locality: &[String], filter: &str) -> bool {
    match filter.split_once("!=") {
        Some(pair) => locality.iter().all(|tier| tier.split_once('=') != Some(pair)),
        None => locality.iter().any(|tier| tier == filter),
    }
}

/// Checks the tiers of a node, such as `region=eu` and `zone=b`.
///
/// # Errors
/// A sentence about the first problem.
pub fn check_locality(tiers: &[String]) -> Result<(), String> {
    check_pairs(tiers, |tier| tier.split_once('='))?;
    let keys: Vec<_> = tiers.iter().filter_map(|tier| Some(tier.split_once('=')?.0)).collect();
    match (1..keys.len()).find(|&at| keys[..at].contains(&keys[at])) {
        Some(at) => Err(format!("the key {} occurs twice", keys[at])),
        None => Ok(()),
    }
}

fn check_pairs(list: &[String], split: fn(&str) -> Option<(&str, &str)>) -> Result<(), String> {
    if list.len() > LIST_LEN_MAX || list.iter().any(|text| text.len() > TEXT_BYTES_MAX) {
        return Err(format!("at most {LIST_LEN_MAX} pairs of {TEXT_BYTES_MAX} bytes are allowed"));
    }
    let is_pair = |text| split(text).is_some_and(|(key, value)| is_word(key) && is_word(value));
    match list.iter().find(|text| !is_pair(text)) {
        Some(text) => Err(format!("{text:?} is not a pair like region=eu")),
        None => Ok(()),
    }
}

fn is_word(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
    (1..=TEXT_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed)
}
