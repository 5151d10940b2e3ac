//! What control tells the ranges of its node.

use std::time::Duration;

use cluster_version::ClusterVersion;
use multiraft::NodeId;
use mvcc::engine::LsmCompactionMode;

use crate::{ClockBound, Config, Links, Nodes, Space};

/// What the ranges of a node may rely on. The first shard reads the original, and the others get copies.
#[derive(Clone)]
pub struct NodeView {
    pub(crate) id: NodeId,
    /// All nodes and their health.
    pub nodes: Nodes,
    /// The ways to the peers.
    pub links: Links,
    /// Which disks are full.
    pub space: Space,
    /// The ids of the keyspaces for which the disk of this node counts as full, in order.
    pub refused_keyspaces: Vec<u64>,
    /// How much could still be written at the last measurement before a disk counts as full.
    pub free_space_bytes: u64,
    /// The size of the state and the free space beside it.
    pub disk_bytes: u64,
    /// How eagerly the engine should run LSM compactions.
    pub lsm_compaction_mode: LsmCompactionMode,
    /// The times of the placement controller.
    pub patience: catalog::Patience,
    /// The wall-clock time, in seconds since 1970. Safety does not depend on it.
    pub unix_time_s: u64,
    /// The time since 1970 at which the monotonic clock was zero. If the clock of this node is wrong, this follows its peers.
    pub clock_origin: Option<Duration>,
    /// The clock for commit-wait.
    pub clock: ClockBound,
    /// The active cluster version. It may be outdated, which does no harm, because all nodes also read the earlier formats.
    pub cluster_version: ClusterVersion,
    /// What a shard must react to.
    pub marks: Marks,
}

/// The events to which ranges react, as counters and flags. A shard compares them with the last values that it has seen, so it misses no
/// event if it skips a view.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// Increases when a node changes, or accepts leaderships again.
    pub nodes: u64,
    /// Increases when the frames for a peer take a new relay.
    pub relays: u64,
    /// Increases when the wall clock jumps.
    pub clock_jumps: u64,
    /// The number of measurements of the disks.
    pub measurements: u64,
    /// The number of rounds of memtable flushes. In a round, each range with new data writes it.
    pub rounds: u64,
    /// Whether a disk of this node is full.
    pub is_disk_full: bool,
    /// Whether the log is so large for its disk that it should keep no entries for followers which are down.
    pub is_log_long: bool,
    /// Whether the log has taken half of its free space, so that it must keep no entries for any follower.
    pub is_log_too_long: bool,
    /// Whether this node falls behind because its log has no space.
    pub log_refuses: bool,
    /// Whether this node was removed from the cluster.
    pub is_removed: bool,
}

impl NodeView {
    pub(crate) fn new(config: &Config) -> Self {
        let nodes = Nodes::new(config.heartbeat_interval.is_some());
        Self {
            id: config.node,
            patience: nodes.settings.patience(config.settings.dead_after),
            nodes,
            links: Links::default(),
            space: Space::default(),
            refused_keyspaces: Vec::new(),
            free_space_bytes: u64::MAX,
            disk_bytes: u64::MAX,
            lsm_compaction_mode: LsmCompactionMode::default(),
            unix_time_s: 0,
            clock_origin: None,
            clock: ClockBound::default(),
            cluster_version: cluster_version::supported().oldest,
            marks: Marks::default(),
        }
    }

    /// The time of the clock for commit times, in milliseconds since 1970, or 0 while it is unknown.
    #[must_use]
    pub fn unix_time_ms(&self, now: Duration) -> u64 {
        let time = self.clock_origin.map_or(Duration::ZERO, |origin| origin.saturating_add(now));
        u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
    }

    pub(crate) fn set_clock(&mut self, origin: Option<Duration>) {
        let before = std::mem::replace(&mut self.clock_origin, origin);
        if before.unwrap_or_default().abs_diff(origin.unwrap_or_default()) > Duration::from_secs(1)
        {
            self.marks.clock_jumps += 1;
        }
    }

    pub(crate) fn mark_space(&mut self) {
        self.marks.is_disk_full = self.space.full_disk().is_some();
        self.marks.log_refuses = self.space.log_refuses();
    }

    /// Whether the disk of a node is not full, as far as this one knows.
    #[must_use]
    pub fn has_space(&self, node: NodeId) -> bool {
        if node == self.id { !self.marks.is_disk_full } else { self.space.has_peer_space(node) }
    }

    /// Whether all nodes have space for all keyspaces.
    #[must_use]
    #[inline]
    pub fn have_all_space(&self) -> bool {
        !self.marks.is_disk_full
            && self.refused_keyspaces.is_empty()
            && self.space.have_all_peers_space()
    }

    /// The ids of the keyspaces for which the disk of a node counts as full.
    #[must_use]
    pub fn refused_by(&self, node: NodeId) -> &[u64] {
        if node == self.id { &self.refused_keyspaces } else { self.space.refused_by(node) }
    }
}
