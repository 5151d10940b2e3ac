//! Decides which nodes are up, and what this node reports about itself.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft::{NodeId, WriteId};
use placement::{Disk, Duty};

use super::health::{History, Seen};
use super::lag::Lag;
use super::{Condition, Nodes, STEADY_AFTER_TIMEOUTS};
use crate::disk::DiskUse;
use crate::disk::latency::Latency;
use crate::reports::StalledShards;
use crate::{Config, NodeReport, NodeView};

/// A node reports a shard that has been stalled for this many election timeouts. An overloaded one recovers earlier.
const REPORTED_AFTER_TIMEOUTS: u32 = 2;

/// What store liveness knows about a peer from which frames arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    /// The peer supports this node, or has recently sent other messages of consensus.
    Alive,
    /// The peer neither supports this node, nor has recently sent such messages.
    Gone,
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct Observer {
    pub(crate) is_stopping: bool,
    /// Whether a range has many committed entries to apply.
    pub(crate) is_behind: bool,
    /// The shards that do not answer, and since when.
    pub(crate) stalled_shards: BTreeMap<usize, Duration>,
    pub(crate) deleted_keyspaces: u64,
    pub(crate) lag: Lag,
    /// Whether a node has changed, or accepts leaderships again.
    is_changed: bool,
    histories: BTreeMap<NodeId, History>,
    /// When the last liveness message of each peer has arrived.
    alive_at: BTreeMap<NodeId, Duration>,
    latency: Latency,
    has_suspect_disk: bool,
    own_disk: DiskUse,
    disks: BTreeMap<NodeId, DiskUse>,
}

impl Observer {
    pub(crate) fn set_changed(&mut self) {
        self.is_changed = true;
    }

    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.is_changed)
    }

    pub(crate) fn is_alive(&mut self, now: Duration, peer: NodeId) {
        self.alive_at.insert(peer, now);
    }

    pub(crate) fn set_own_disk(&mut self, disk: DiskUse) {
        self.own_disk = disk;
    }

    pub(crate) fn write_begins(&mut self, now: Duration, id: WriteId) {
        self.latency.begins(now, id);
    }

    pub(crate) fn write_ends(
        &mut self,
        now: Duration,
        id: WriteId,
        config: &Config,
        nodes: &mut Nodes,
    ) {
        self.latency.ends(now, id, config.election_timeout);
        self.observe_self(now, config, nodes);
    }

    /// Updates the condition of this node: its stalled shards and the speed of its disk. A disk that may be becoming slow makes the node
    /// decline leaderships. One that is known to be slow does not, because the disks of all nodes may be slow.
    fn observe_self(&mut self, now: Duration, config: &Config, nodes: &mut Nodes) {
        let timeout = config.election_timeout;
        let reported = self
            .stalled_shards
            .iter()
            .filter(|&(_, &since)| now >= since + REPORTED_AFTER_TIMEOUTS * timeout);
        let bits: u64 = reported.map(|(shard, _)| 1 << shard).sum();
        self.is_changed |= update(
            &mut nodes.own.stalled_shards,
            (bits != 0).then_some(StalledShards { bits, of: config.shards as u64 }),
        );
        nodes.has_hung_disk = self.latency.hangs(now, timeout);
        nodes.own.has_slow_disk = self.latency.is_slow(now, timeout);
        nodes.own.has_stuck_disk = self.latency.is_stuck(now, timeout);
        self.has_suspect_disk = !nodes.own.has_slow_disk && self.latency.is_suspect(now, timeout);
    }

    /// The report of this node, without its flush progress and its clock.
    pub(crate) fn report(&self, view: &NodeView) -> NodeReport {
        let Condition { has_slow_disk, has_stuck_disk, stalled_shards, is_catching_up } =
            view.nodes.own;
        NodeReport {
            is_disk_full: view.marks.is_disk_full,
            memtable_flush_progress: 0,
            unix_time_ms: None,
            clock_bound: None,
            // A new leader serves nothing before it has applied its whole log.
            declines_leadership: self.is_stopping || self.is_behind || self.is_impaired(view),
            disk_percent: self.own_disk.percent,
            disk_mib: self.own_disk.size_mib,
            deleted_keyspaces: self.deleted_keyspaces,
            has_slow_disk,
            has_stuck_disk,
            stalled_shards,
            is_catching_up,
            refused_keyspaces: view.refused_keyspaces.clone(),
            lagging: Vec::from_iter(self.lag.own()),
        }
    }

    fn is_impaired(&self, view: &NodeView) -> bool {
        self.has_suspect_disk || view.marks.is_disk_full || !self.stalled_shards.is_empty()
    }

    pub(crate) fn peer_reports(&mut self, peer: NodeId, report: NodeReport, view: &mut NodeView) {
        let NodeReport { has_slow_disk, has_stuck_disk, stalled_shards, is_catching_up, .. } =
            report;
        view.space.peer_reports(peer, report.is_disk_full, report.refused_keyspaces);
        self.disks
            .insert(peer, DiskUse { percent: report.disk_percent, size_mib: report.disk_mib });
        let nodes = &mut view.nodes;
        let deleted = nodes.deleted_by_peers.entry(peer).or_default();
        *deleted = report.deleted_keyspaces.max(*deleted);
        // Leaders may have waited until they can transfer to this peer.
        if report.declines_leadership {
            nodes.declining.insert(peer);
        } else {
            self.is_changed |= nodes.declining.remove(&peer);
        }
        let before = nodes.conditions.insert(
            peer,
            Condition { has_slow_disk, has_stuck_disk, stalled_shards, is_catching_up },
        );
        self.is_changed |= before.is_some_and(|before| before.has_slow_disk && !has_slow_disk);
        self.is_changed |= before.and_then(|before| before.stalled_shards) != stalled_shards;
    }

    /// Updates the health and the disks of all nodes.
    pub(crate) fn observe(
        &mut self,
        now: Duration,
        config: &Config,
        contacts: &BTreeMap<NodeId, Contact>,
        view: &mut NodeView,
    ) {
        let own = config.node;
        let settle = STEADY_AFTER_TIMEOUTS * config.election_timeout;
        self.observe_self(now, config, &mut view.nodes);
        view.nodes.conditions.insert(own, view.nodes.own);
        self.disks.insert(own, self.own_disk);

        // Treat a peer without recent liveness messages as declining leaderships, until its next report. If its first shard is stalled, it
        // cannot report that, and the messages of its other shards make it seem up.
        for (&peer, &at) in &self.alive_at {
            if now >= at + 2 * settle {
                view.nodes.declining.insert(peer);
            }
        }

        // Frames must pass in both directions, directly or through a relay. So a node is only down if no peer can relay.
        let reaches = |id| match contacts.get(&id) {
            _ if id == own => true,
            Some(_) if view.links.is_deaf(id) => false,
            Some(Contact::Alive) => true,
            Some(Contact::Gone) => self.is_only_late(now, id, settle, view),
            None => false,
        };
        let reached: Vec<bool> =
            view.nodes.all.iter().map(|node| reaches(NodeId(node.id))).collect();
        let is_cut_off =
            2 * reached.iter().filter(|&&is_reached| is_reached).count() <= reached.len();

        let lagging = self.lag.all(now, config.election_timeout);
        let mut all = std::mem::take(&mut view.nodes.all);
        for (node, is_reached) in all.iter_mut().zip(reached) {
            let id = NodeId(node.id);
            let Condition { has_slow_disk, has_stuck_disk, stalled_shards, is_catching_up } =
                view.nodes.conditions.get(&id).copied().unwrap_or_default();
            let is_excused = is_cut_off || node.duty != Duty::Serving;
            let is_up = is_reached && (id == own || !has_stuck_disk);
            let is_slow = has_slow_disk || stalled_shards.is_some();
            let seen = Seen { is_up, is_slow, is_catching_up, is_excused };
            let history = self.histories.entry(id).or_insert_with(|| History::new(now));
            let percent = self.disks.get(&id).map_or(0, |disk| disk.percent);
            let disk = if view.has_space(id) { Disk::of_percent(percent) } else { Disk::Full };
            self.is_changed |=
                update(&mut node.health, history.observe(now, seen, (settle, view.patience)));
            self.is_changed |= update(&mut node.disk, disk);
            self.is_changed |= update(
                &mut node.relay,
                view.links.relays().get(&id).map_or(0, |relay| relay.node.0),
            );
            self.is_changed |= update(&mut node.refused_keyspaces, view.refused_by(id).to_vec());
            self.is_changed |= update(&mut node.unheard, view.links.unheard_by(id).to_vec());
            // The replicas of a stalled shard miss no entries while their keyspaces are idle, but they could not take any.
            let is_lagging = lagging.contains(&node.id) || stalled_shards.is_some();
            self.is_changed |= update(&mut node.is_lagging, is_lagging);
        }
        let disks = all.iter().filter_map(|node| self.disks.get(&NodeId(node.id)));
        let smallest_mib = disks.map(|disk| disk.size_mib).filter(|&mib| mib > 0).min();
        view.nodes.smallest_disk_bytes = smallest_mib.unwrap_or(0).saturating_mul(1 << 20);
        view.nodes.all = all;
    }

    /// Whether a peer is up although its support has lapsed: one of the two nodes is known to be slow, and liveness messages still arrive.
    /// A node whose disk hangs sends none at all, so it counts as down.
    fn is_only_late(
        &self,
        now: Duration,
        peer: NodeId,
        patience: Duration,
        view: &NodeView,
    ) -> bool {
        let is_peer_late = view.nodes.has_slow_disk(peer) || view.nodes.declining.contains(&peer);
        let asks_late = view.nodes.own.has_slow_disk || self.is_impaired(view);
        (is_peer_late || asks_late)
            && self.alive_at.get(&peer).is_some_and(|&at| now < at + patience)
    }
}

/// Returns whether the value has changed.
fn update<T: PartialEq>(value: &mut T, new: T) -> bool {
    std::mem::replace(value, new) != *value
}
