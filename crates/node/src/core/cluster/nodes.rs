//! What this member knows about all nodes: their records in the system range, and what it observes of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft::{NodeId, RangeSet};
use mvcc::engine::Engine;
use placement::{Disk, Duty, Health, Node};

use crate::core::range::NodeState;

/// The number of election timeouts after which a node counts as steady, or as down.
const STEADY_AFTER_TIMEOUTS: u32 = 2;

/// A range that would lose its quorum with the next failure waits only for this fraction of
/// [`CoreConfig::dead_after`](crate::core::CoreConfig).
const OVERDUE_DIVISOR: u32 = 5;

/// The records of the nodes, and their conditions.
#[derive(Default)]
pub(in crate::core) struct Nodes {
    /// All nodes that were not removed, including this one.
    pub(in crate::core) all: Vec<Node>,
    /// Whether the core has yet to react to a change of `all`, or to a node that accepts leaderships again.
    pub(in crate::core) is_changed: bool,
    /// Whether all nodes send each other heartbeats. Otherwise a node only hears of those with which it shares a range.
    pub(in crate::core) send_heartbeats: bool,
    /// Whether each node can be reached, and since when that is so.
    reachable: BTreeMap<NodeId, (bool, Duration)>,
    /// The used share of each node's disk space.
    pub(in crate::core) disk_percent: BTreeMap<NodeId, u32>,
    /// The peers that have asked not to receive leaderships.
    declining: BTreeSet<NodeId>,
    /// Whether this member is about to stop.
    pub(in crate::core) is_stopping: bool,
    /// The ranges in which this member has many committed entries to apply.
    pub(in crate::core) behind: RangeSet,
    /// Since when this node leads the system range, if it does.
    pub(in crate::core) controls_since: Option<Duration>,
    /// The latest survey of the ranges. Only the leader of the system range has one.
    pub(in crate::core) survey: catalog::Survey,
    /// The number of keyspaces whose deletion this node has applied, and the same for each peer.
    pub(in crate::core) deleted_keyspaces: u64,
    deleted_by_peers: BTreeMap<NodeId, u64>,
}

impl Nodes {
    pub(in crate::core) fn get(&self, id: NodeId) -> Option<&Node> {
        self.all.iter().find(|node| node.id == id.0)
    }

    pub(in crate::core) fn is_up(&self, id: NodeId) -> bool {
        self.get(id).is_some_and(Node::is_up)
    }

    /// Whether the operator allows leaders on a node.
    pub(in crate::core) fn is_serving(&self, id: NodeId) -> bool {
        self.get(id).is_some_and(|node| node.duty == Duty::Serving)
    }

    /// Whether a peer could serve requests immediately if it became a leader.
    pub(in crate::core) fn accepts_leadership(&self, id: NodeId) -> bool {
        self.is_up(id) && !self.declining.contains(&id)
    }

    pub(in crate::core) fn peer_has_deleted(&mut self, peer: NodeId, keyspaces: u64) {
        let known = self.deleted_by_peers.entry(peer).or_default();
        *known = keyspaces.max(*known);
    }

    /// Whether a peer has deleted a keyspace that may still exist here.
    pub(in crate::core) fn misses_deletion(&self) -> bool {
        let mut peers = self.deleted_by_peers.iter();
        peers.any(|(&peer, &count)| count > self.deleted_keyspaces && self.get(peer).is_some())
    }

    pub(in crate::core) fn peer_declines(&mut self, peer: NodeId, declines: bool) {
        if declines {
            self.declining.insert(peer);
        } else if self.declining.remove(&peer) {
            self.is_changed = true;
        }
    }
}

impl<E: Engine> NodeState<E> {
    /// Whether this member asks its peers not to give it leaderships. A new leader serves nothing before it has applied its
    /// whole log.
    pub(in crate::core) fn declines_leadership(&self) -> bool {
        self.nodes.is_stopping || !self.nodes.behind.is_empty() || self.is_disk_full()
    }

    /// The nodes, as far as the leader of the system range may rely on them. A node that was cut off for long takes all
    /// others for dead, until their messages arrive.
    pub(in crate::core) fn trusted_nodes(&self, now: Duration) -> Vec<Node> {
        let patience = STEADY_AFTER_TIMEOUTS * self.config.replica.election_timeout;
        let is_new = self.nodes.controls_since.is_none_or(|since| now < since + patience);
        let worst = if is_new { Health::Silent } else { Health::Dead };
        self.nodes
            .all
            .iter()
            .map(|node| Node { health: node.health.min(worst), ..node.clone() })
            .collect()
    }

    /// Takes over new records of the nodes.
    pub(in crate::core) fn set_nodes(&mut self, now: Duration, records: Vec<Node>) {
        self.nodes.all = records;
        self.nodes.send_heartbeats = self.config.replica.fortify;
        self.nodes.is_changed = true;
        self.observe_nodes(now);
    }

    /// Updates the health and the disks of the nodes. The core calls this regularly.
    pub(in crate::core) fn observe_nodes(&mut self, now: Duration) {
        let mut all = std::mem::take(&mut self.nodes.all);
        for node in &mut all {
            let id = NodeId(node.id);
            let condition = (self.health_of(now, id), self.disk_of(id));
            self.nodes.is_changed |= condition != (node.health, node.disk);
            (node.health, node.disk) = condition;
        }
        self.nodes.all = all;
    }

    fn health_of(&mut self, now: Duration, id: NodeId) -> Health {
        let is_heard = self.heard_since.contains_key(&id) && !self.store.is_gone(id);
        let is_up = id == self.config.node || is_heard;
        let (was_up, since) = self.nodes.reachable.entry(id).or_insert((is_up, now));
        if std::mem::replace(was_up, is_up) != is_up {
            *since = now;
        }
        let (lasts, dead_after) = (now.saturating_sub(*since), self.config.dead_after);
        match (is_up, lasts >= STEADY_AFTER_TIMEOUTS * self.config.replica.election_timeout) {
            (true, true) => Health::Steady,
            (true, false) => Health::Returned,
            (false, false) => Health::Silent,
            (false, true) if lasts >= dead_after => Health::Dead,
            (false, true) if lasts >= dead_after / OVERDUE_DIVISOR => Health::Overdue,
            (false, true) => Health::Down,
        }
    }

    fn disk_of(&self, id: NodeId) -> Disk {
        let is_own = id == self.config.node;
        if (is_own && self.is_disk_full()) || !self.space.has_peer_space(id) {
            return Disk::Full;
        }
        Disk::of_percent(self.nodes.disk_percent.get(&id).copied().unwrap_or(0))
    }
}

/// The peer URLs of all members. Skips invalid ones.
pub(crate) fn peer_urls(
    members: Vec<proto::etcdserverpb::Member>,
) -> BTreeMap<NodeId, Vec<net::Url>> {
    let of = |member: &proto::etcdserverpb::Member| parse_urls(&member.peer_urls);
    members.iter().map(|member| (NodeId(member.id), of(member))).collect()
}

/// Parses URLs, and skips invalid ones.
pub(crate) fn parse_urls(urls: &[String]) -> Vec<net::Url> {
    urls.iter().filter_map(|url| url.parse().ok()).collect()
}
