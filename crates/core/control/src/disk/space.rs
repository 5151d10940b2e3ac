//! Decides when a member refuses writes because of full disks.
//!
//! The driver measures the free space ([`DiskSpace`]). A disk is *full* if less is free than the reserve and what the
//! next flush needs. The reserve is for deletions and compactions, which free space. A member tells its peers
//! whether its disk is full.
//!
//! | full disks | what the leader does |
//! |---|---|
//! | its own | transfers its leadership to a voter with free space, and refuses writes if there is none |
//! | those of a minority | accepts writes; the full members follow as long as their reserve lasts |
//! | so many that no quorum runs and has free space | refuses writes, before all of these members use up their reserve |
//!
//! Before a disk is full, it counts as full for the keyspaces that have grown most.
//!
//! A refused write is not proposed, so the refusal is definite. Only requests that make the state grow are refused.
//!
//! While no quorum has free space, followers accept all entries, however large their memtables are (`throttle`). The
//! leader only proposes deletions then, and the flush of a deletion may not fit before a later compaction.
//!
//! A follower that has used up its reserve cannot write its log, so it falls behind. Its clients must use other members.
//! etcd ends such a member; this one continues when there is space.

use std::collections::{BTreeMap, BTreeSet};

use multiraft::NodeId;

/// The maximum number of keyspaces that a node refuses. Each of its reports lists them.
pub const REFUSED_KEYSPACES_MAX: usize = 64;

/// The maximum space in the state engine for each byte in the memtable. A flush also copies the version that a
/// write replaces.
pub const ENGINE_BYTES_A_BYTE: u64 = 2;

/// A full disk counts as full until it has an additional margin free: the reserve divided by this number. Without this hysteresis, each
/// flush could change the decision, because it turns an estimated size into the real one.
const RESERVE_TO_RESUME: u64 = 3;

/// The free space of a member, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The free space of the file system with the log.
    pub log_bytes: u64,
    /// The size of the entries that the log must keep.
    pub log_live_bytes: u64,
    /// By how much the state can still grow.
    pub state_bytes: u64,
    /// The size of the file system with the state, if it is known.
    pub capacity_bytes: Option<u64>,
}

/// Why a member refuses writes that make the state grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FullDisk {
    /// There is too little free space where the log is.
    Log,
    /// There is too little free space where the state is.
    State,
    /// This member leads and has free space, but the other members with free space are too few for a quorum.
    Peers,
}

impl FullDisk {
    /// Whether it is a disk of this member.
    #[must_use]
    pub fn is_own(self) -> bool {
        self != Self::Peers
    }
}

/// What the core knows about free space.
#[derive(Clone, Default)]
pub struct Space {
    /// Whether the log has refused an entry, and has accepted none since.
    log_refuses: bool,
    /// Whether the running task of the state engine waits for space.
    state_refuses: bool,
    /// The disk with too little free space at the last measurement.
    short: Option<FullDisk>,
    /// The peers that have reported a full disk.
    peers: BTreeSet<NodeId>,
    /// The keyspaces that peers refuse, for the peers that refuse any.
    refused_by_peers: BTreeMap<NodeId, Vec<u64>>,
}

impl Space {
    /// The full disk of this member, if there is one.
    pub fn full_disk(&self) -> Option<FullDisk> {
        if self.log_refuses {
            Some(FullDisk::Log)
        } else {
            self.short.or(self.state_refuses.then_some(FullDisk::State))
        }
    }

    /// Whether this member falls behind because its log has no space.
    pub(crate) fn log_refuses(&self) -> bool {
        self.log_refuses
    }

    /// Whether the running task of the state engine waits for space.
    pub fn state_refuses(&self) -> bool {
        self.state_refuses
    }

    pub(crate) fn set_log_refuses(&mut self, refuses: bool) {
        self.log_refuses = refuses;
    }

    pub(crate) fn set_state_refuses(&mut self, refuses: bool) {
        self.state_refuses = refuses;
    }

    /// The free space that a disk needs so that it is not full.
    pub(crate) fn needed_bytes(
        &self,
        disk: FullDisk,
        reserve_bytes: u64,
        memtable_bytes: usize,
    ) -> u64 {
        let more_bytes = if self.short.is_some() { reserve_bytes / RESERVE_TO_RESUME } else { 0 };
        let memtable_bytes = if disk == FullDisk::State { memtable_bytes as u64 } else { 0 };
        reserve_bytes + more_bytes + ENGINE_BYTES_A_BYTE * memtable_bytes
    }

    /// The driver has measured the free space.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn measured(&mut self, found: DiskSpace, reserve_bytes: u64, memtable_bytes: usize) {
        let free = [(FullDisk::Log, found.log_bytes), (FullDisk::State, found.state_bytes)];
        let short = free
            .into_iter()
            .find(|&(disk, bytes)| bytes < self.needed_bytes(disk, reserve_bytes, memtable_bytes));
        // broken StaysFull: if short.is_none() { return; }
        self.short = short.map(|(disk, _)| disk);
    }

    /// The peers that have reported a full disk.
    pub fn full_peers(&self) -> &BTreeSet<NodeId> {
        &self.peers
    }

    /// Whether this peer has free space, as far as this member knows.
    pub(crate) fn has_peer_space(&self, peer: NodeId) -> bool {
        !self.peers.contains(&peer)
    }

    /// The ids of the keyspaces for which the disk of a peer counts as full.
    pub(crate) fn refused_by(&self, peer: NodeId) -> &[u64] {
        self.refused_by_peers.get(&peer).map_or(&[], Vec::as_slice)
    }

    /// Whether all peers have space for all keyspaces.
    #[inline]
    pub(crate) fn have_all_peers_space(&self) -> bool {
        self.peers.is_empty() && self.refused_by_peers.is_empty()
    }

    /// A peer has reported whether its disk is full, and which keyspaces it refuses.
    pub(crate) fn peer_reports(&mut self, peer: NodeId, is_full: bool, mut refused: Vec<u64>) {
        refused.truncate(REFUSED_KEYSPACES_MAX);
        if refused.is_empty() {
            self.refused_by_peers.remove(&peer);
        } else {
            self.refused_by_peers.insert(peer, refused);
        }
        if is_full {
            self.peers.insert(peer);
        } else {
            self.peers.remove(&peer);
        }
    }
}
