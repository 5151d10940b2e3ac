//! What this node knows about all nodes: their records in the catalog, and what it observes of them.
//!
//! | part | decides |
//! |---|---|
//! | `observer` | which nodes are up, and what this one reports about itself |
//! | `health` | when a node is trusted again |
//! | `lag` | which nodes have replicas that do not keep up |
//! | `links` | which node relays around a broken link |
//! | `quorum` | when the log reports that the catalog has no leader |

mod health;
pub(crate) mod lag;
pub(crate) mod links;
pub(crate) mod observer;
pub(crate) mod quorum;

use std::collections::{BTreeMap, BTreeSet};

use multiraft::NodeId;
use placement::{Duty, Health, Node};

use crate::reports::StalledShards;

/// The number of election timeouts after which a node counts as steady, or as down.
pub(crate) const STEADY_AFTER_TIMEOUTS: u32 = 2;

/// What a node reports about itself.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Condition {
    pub(crate) has_slow_disk: bool,
    /// Whether a write has hung for long. Its peers then count the node as down, although it answers them.
    has_stuck_disk: bool,
    /// A node with stalled shards is only suspect, and not down, because its other replicas still count for their quorums.
    stalled_shards: Option<StalledShards>,
    pub(crate) is_catching_up: bool,
}

/// The records of the nodes, and their conditions.
#[derive(Clone, Default)]
pub struct Nodes {
    /// All nodes that were not removed, including this one.
    pub all: Vec<Node>,
    /// Whether all nodes send each other heartbeats. Otherwise a node may not notice that another one is up.
    pub send_heartbeats: bool,
    /// Whether a write to the log of this node hangs.
    pub has_hung_disk: bool,
    /// The size of the smallest disk that a node has reported, or 0.
    pub smallest_disk_bytes: u64,
    pub(crate) own: Condition,
    pub(crate) settings: catalog::Settings,
    conditions: BTreeMap<NodeId, Condition>,
    /// The peers that have asked not to receive leaderships.
    declining: BTreeSet<NodeId>,
    pub(crate) with_clock: BTreeSet<NodeId>,
    /// The number of keyspaces whose deletion each peer has applied.
    deleted_by_peers: BTreeMap<NodeId, u64>,
}

impl Nodes {
    pub(crate) fn new(send_heartbeats: bool) -> Self {
        Self { send_heartbeats, ..Self::default() }
    }

    /// A node, unless it is unknown or was removed.
    pub fn get(&self, id: NodeId) -> Option<&Node> {
        self.all.iter().find(|node| node.id == id.0)
    }

    /// Whether this node can reach a node, directly or through a relay.
    pub fn is_up(&self, id: NodeId) -> bool {
        self.get(id).is_some_and(Node::is_up)
    }

    /// Whether the operator allows leaders on a node.
    pub fn is_serving(&self, id: NodeId) -> bool {
        self.get(id).is_some_and(|node| node.duty == Duty::Serving)
    }

    /// Whether a node has reported that its shard with this [address](crate::shard_address) is stalled.
    pub fn is_stalled_for(&self, id: NodeId, address: u64) -> bool {
        let stalled = self.conditions.get(&id).and_then(|condition| condition.stalled_shards);
        stalled.is_some_and(|shards| shards.have(address))
    }

    /// The nodes whose last report has named stalled shards.
    pub(crate) fn stalled_shards(&self) -> BTreeMap<NodeId, StalledShards> {
        self.conditions
            .iter()
            .filter_map(|(&id, condition)| Some((id, condition.stalled_shards?)))
            .collect()
    }

    fn has_slow_disk(&self, id: NodeId) -> bool {
        self.conditions.get(&id).is_some_and(|condition| condition.has_slow_disk)
    }

    /// Whether `to` would be a worse leader than `own`, so that a leader that is free to stay should not transfer to it. A node with a slow
    /// disk would soon lose the leadership again, so it is worse even than a drained node.
    pub fn is_worse(&self, to: NodeId, own: NodeId) -> bool {
        let is_slower = self.has_slow_disk(to) && !self.own.has_slow_disk;
        is_slower || (self.is_suspect(to) && self.is_serving(own) && !self.is_suspect(own))
    }

    /// Whether a node should get no leaders for now, even if a placement asks for that. The controller may have planned before it knew.
    pub fn is_suspect(&self, id: NodeId) -> bool {
        self.has_slow_disk(id) || self.get(id).is_some_and(|node| node.health == Health::Suspect)
    }

    /// Whether a peer could serve requests immediately if it became a leader.
    pub fn accepts_leadership(&self, id: NodeId) -> bool {
        self.is_up(id) && !self.declining.contains(&id)
    }

    /// Whether the clock of a node has a usable bound, so that it can lead a keyspace with commit-wait.
    pub fn has_clock(&self, id: NodeId) -> bool {
        self.with_clock.contains(&id)
    }

    /// Whether a peer has applied more deletions of keyspaces than `deleted_keyspaces`, which means that the local catalog lacks one.
    pub fn misses_deletion(&self, deleted_keyspaces: u64) -> bool {
        let mut peers = self.deleted_by_peers.iter();
        peers.any(|(&peer, &count)| count > deleted_keyspaces && self.get(peer).is_some())
    }
}
