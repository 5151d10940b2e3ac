//! What this member knows about all nodes: their records in the system range, and what it observes of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft::{NodeId, RangeSet};
use mvcc::engine::Engine;
use placement::{Disk, Duty, Health, Node};

use super::health::{History, Seen};
use crate::core::range::NodeState;

/// The number of election timeouts after which a node counts as steady, or as down.
const STEADY_AFTER_TIMEOUTS: u32 = 2;

/// What a node reports about itself.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::core) struct Condition {
    pub(in crate::core) has_slow_disk: bool,
    /// Whether a write has hung for long. Its peers then count the node as down, although it answers them.
    pub(in crate::core) has_stuck_disk: bool,
    pub(in crate::core) is_catching_up: bool,
}

/// What a node reports about the disk of its state.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::core) struct DiskUse {
    /// The share that the state uses. Space that other programs use does not count.
    pub(in crate::core) percent: u32,
    pub(in crate::core) size_mib: u64,
}

/// The records of the nodes, and their conditions.
#[derive(Default)]
pub(in crate::core) struct Nodes {
    /// All nodes that were not removed, including this one.
    pub(in crate::core) all: Vec<Node>,
    /// Whether the core has yet to react to a change of `all`, or to a node that accepts leaderships again.
    pub(in crate::core) is_changed: bool,
    /// Whether all nodes send each other heartbeats. Otherwise a node only hears of those with which it shares a range.
    pub(in crate::core) send_heartbeats: bool,
    histories: BTreeMap<NodeId, History>,
    /// The last report of each node, and what this one reports.
    pub(in crate::core) conditions: BTreeMap<NodeId, Condition>,
    /// When the last liveness message of each peer has arrived.
    pub(in crate::core) alive_at: BTreeMap<NodeId, Duration>,
    has_suspect_disk: bool,
    pub(in crate::core) own: Condition,
    /// Whether a write to the log of this node hangs.
    pub(in crate::core) has_hung_disk: bool,
    pub(in crate::core) settings: catalog::Settings,
    /// The last report on the disk of each node.
    pub(in crate::core) disks: BTreeMap<NodeId, DiskUse>,
    /// The size of the smallest of these disks, or 0.
    pub(in crate::core) smallest_disk_bytes: u64,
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

    fn has_slow_disk(&self, id: NodeId) -> bool {
        self.conditions.get(&id).is_some_and(|condition| condition.has_slow_disk)
    }

    /// Whether a leader that may stay should keep its leadership instead of giving it to `to`. A node with a slow disk would
    /// soon lose it again, so not even a drained node gives it one.
    pub(in crate::core) fn is_worse(&self, to: NodeId, own: NodeId) -> bool {
        let is_slower = self.has_slow_disk(to) && !self.own.has_slow_disk;
        is_slower || (self.is_doubted(to) && self.is_serving(own) && !self.is_doubted(own))
    }

    /// Whether a node should get no leaders for now. The controller may have wished that before it knew.
    pub(in crate::core) fn is_doubted(&self, id: NodeId) -> bool {
        self.has_slow_disk(id) || self.get(id).is_some_and(|node| node.health == Health::Doubted)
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
        let Nodes { is_stopping, behind, has_suspect_disk, .. } = &self.nodes;
        *is_stopping || !behind.is_empty() || *has_suspect_disk || self.is_disk_full()
    }

    /// Judges the speed of the own disk. A node whose disk is known to be slow does not decline leaderships, because all
    /// disks may be.
    pub(in crate::core) fn observe_latency(&mut self, now: Duration) {
        let timeout = self.config.replica.election_timeout;
        self.nodes.has_hung_disk = self.latency.hangs(now, timeout);
        self.nodes.own.has_slow_disk = self.latency.is_slow(now, timeout);
        self.nodes.own.has_stuck_disk = self.latency.is_stuck(now, timeout);
        self.nodes.has_suspect_disk =
            !self.nodes.own.has_slow_disk && self.latency.is_suspect(now, timeout);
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

    /// The times of the placement controller.
    pub(in crate::core) fn patience(&self) -> catalog::Patience {
        self.nodes.settings.patience(self.config.dead_after)
    }

    /// Updates the health and the disks of the nodes. The core calls this regularly.
    pub(in crate::core) fn observe_nodes(&mut self, now: Duration) {
        let (own, timeout) = (self.config.node, self.config.replica.election_timeout);
        self.observe_latency(now);
        self.nodes.conditions.insert(own, self.nodes.own);
        let mut all = std::mem::take(&mut self.nodes.all);
        let is_cut_off =
            2 * all.iter().filter(|node| self.reaches(now, NodeId(node.id))).count() <= all.len();
        let times = (STEADY_AFTER_TIMEOUTS * timeout, self.patience());
        for node in &mut all {
            let id = NodeId(node.id);
            let Condition { has_slow_disk, has_stuck_disk, is_catching_up } =
                self.nodes.conditions.get(&id).copied().unwrap_or_default();
            let is_excused = is_cut_off || node.duty != Duty::Serving;
            let is_up = self.reaches(now, id) && (id == own || !has_stuck_disk);
            let seen = Seen { is_up, has_slow_disk, is_catching_up, is_excused };
            let history = self.nodes.histories.entry(id).or_insert_with(|| History::new(now));
            let relay = self.links.relays().get(&id).map_or(0, |relay| relay.node.0);
            let observed = (history.observe(now, seen, times), self.disk_of(id), relay);
            self.nodes.is_changed |= observed != (node.health, node.disk, node.relay);
            (node.health, node.disk, node.relay) = observed;
            if node.refused_keyspaces != self.refused_by(id) {
                node.refused_keyspaces = self.refused_by(id).to_vec();
                self.nodes.is_changed = true;
            }
            if node.unheard != self.links.unheard_by(id) {
                (node.unheard, self.nodes.is_changed) = (self.links.unheard_by(id).to_vec(), true);
            }
        }
        let disks = all.iter().filter_map(|node| self.nodes.disks.get(&NodeId(node.id)));
        let smallest_mib = disks.map(|disk| disk.size_mib).filter(|&mib| mib > 0).min();
        self.nodes.smallest_disk_bytes = smallest_mib.unwrap_or(0).saturating_mul(1 << 20);
        self.nodes.all = all;
    }

    /// Whether frames pass in both directions, directly or through a relay. So a node is only down if no peer can relay.
    fn reaches(&self, now: Duration, id: NodeId) -> bool {
        // With a slow disk, the support of a node lapses again and again. With one that hangs, it sends no liveness messages.
        let patience = STEADY_AFTER_TIMEOUTS * self.config.replica.election_timeout;
        let is_peer_late = self.nodes.has_slow_disk(id) || self.nodes.declining.contains(&id);
        let is_late = (is_peer_late || self.writes_late())
            && self.nodes.alive_at.get(&id).is_some_and(|&at| now < at + patience);
        let is_heard = self.heard_since.contains_key(&id) && (is_late || !self.store.is_gone(id));
        id == self.config.node || (is_heard && !self.links.is_deaf(id))
    }

    /// Whether this node cannot write in time. It then asks for no support, so that of all peers lapses although they are up.
    fn writes_late(&self) -> bool {
        self.nodes.own.has_slow_disk || self.nodes.has_suspect_disk || self.is_disk_full()
    }

    fn disk_of(&self, id: NodeId) -> Disk {
        let is_own = id == self.config.node;
        if (is_own && self.is_disk_full()) || !self.space.has_peer_space(id) {
            return Disk::Full;
        }
        Disk::of_percent(self.nodes.disks.get(&id).map_or(0, |disk| disk.percent))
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
