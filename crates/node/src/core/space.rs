//! Decides when a member refuses writes because of full disks.
//!
//! The driver measures the free space ([`DiskSpace`]). A disk is *full* if less is free than the reserve and what the
//! next checkpoint needs. The reserve is for deletions and compactions, which free space. A member tells its peers
//! whether its disk is full.
//!
//! | full disks | what the leader does |
//! |---|---|
//! | its own | transfers its leadership to a voter with free space, and refuses writes if there is none |
//! | those of a minority | accepts writes; the full members follow as long as their reserve lasts |
//! | so many that no quorum has free space | refuses writes, before all of these members use up their reserve |
//!
//! A refused write is not proposed, so the refusal is definite. Only requests that make the state grow are refused.
//!
//! While no quorum has free space, followers accept all entries, however large their memtables are (`throttle`). The
//! leader only proposes deletions then, and the checkpoint of a deletion may not fit before a later compaction.
//!
//! A follower that has used up its reserve cannot write its log, so it falls behind. Its clients must use other members.
//! etcd ends such a member; this one continues when there is space.

use std::collections::BTreeSet;
use std::time::Duration;

use mvcc::engine::Engine;
use raft::ReplicaId;
use raft::quorum::{Joint, Verdict};
use store::{NodeId, RangeId};

use super::group::{Shared, Turn};
use super::replicas::node_of;
use super::{Core, Fatal};

/// The maximum space in the state engine for each byte in the memtable. A checkpoint also copies the version that a
/// write replaces.
pub const ENGINE_BYTES_A_BYTE: u64 = 2;

/// A full disk is full until this fraction of the reserve is free in addition. Otherwise each checkpoint, which turns
/// an estimated size into the real one, could change the decision.
const RESERVE_TO_RESUME: u64 = 3;

/// How often the driver measures disks and the wall-clock time.
const MEASURE_INTERVAL: Duration = Duration::from_millis(500);

/// The driver also measures after this amount of data has been applied.
const MEASURE_BYTES: usize = 4 << 20;

/// The free space of a member, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The free space of the file system with the log.
    pub log_bytes: u64,
    /// By how much the state can still grow.
    pub state_bytes: u64,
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
#[derive(Default)]
pub(super) struct Space {
    /// Whether the log has refused an entry, and has accepted none since.
    log_refuses: bool,
    /// Whether the running task of the state engine waits for space.
    state_refuses: bool,
    /// The disk with too little free space at the last measurement.
    short: Option<FullDisk>,
    /// The peers that have reported a full disk.
    peers: BTreeSet<NodeId>,
    /// The time of the next regular measurement.
    measures_at: Duration,
    /// The size of the memtables at the last measurement.
    measured_bytes: usize,
}

impl Space {
    pub(super) fn measures_at(&self) -> Duration {
        self.measures_at
    }

    /// The full disk of this member, if there is one.
    fn own(&self) -> Option<FullDisk> {
        if self.log_refuses {
            Some(FullDisk::Log)
        } else {
            self.short.or(self.state_refuses.then_some(FullDisk::State))
        }
    }

    /// Whether this member falls behind because its log has no space.
    pub(super) fn log_refuses(&self) -> bool {
        self.log_refuses
    }

    /// Whether this peer has free space, as far as this member knows.
    pub(super) fn has_peer_space(&self, peer: NodeId) -> bool {
        !self.peers.contains(&peer)
    }

    /// A peer has reported whether its disk is full.
    pub(super) fn peer_reports(&mut self, peer: NodeId, is_full: bool) {
        if is_full {
            self.peers.insert(peer);
        } else {
            self.peers.remove(&peer);
        }
    }
}

impl<E: Engine> Shared<E> {
    /// Whether the disk of this member is full.
    pub(super) fn is_disk_full(&self) -> bool {
        self.space.own().is_some()
    }

    /// Why another member would be a better leader, as a message for the operator.
    pub(super) fn cannot_write(&self, now: Duration) -> Option<&'static str> {
        if self.is_disk_full() {
            return Some("the disk is full");
        }
        self.throttle
            .is_full_for(now, self.config.request_timeout)
            .then_some("checkpoints do not keep up")
    }

    /// Whether this member would ignore the entries of a range if its memtable were large.
    fn ignores_some_entries(&self, range: RangeId) -> bool {
        self.throttle.is_far_above_limit(usize::MAX) && !self.lacks_quorum(range)
    }

    /// Whether the voters with free space do not form a quorum.
    fn lacks_quorum(&self, range: RangeId) -> bool {
        if self.space.peers.is_empty() && !self.is_disk_full() {
            return false;
        }
        let Some(own) = self.store.replica(range) else { return false };
        let membership = own.raft().membership();
        let quorums = Joint { incoming: &membership.voters, outgoing: &membership.voters_outgoing };
        let has_space = |voter: ReplicaId| match voter == own.raft().id() {
            true => Some(!self.is_disk_full()),
            false => Some(self.space.has_peer_space(node_of(own, voter))),
        };
        quorums.verdict(has_space) != Verdict::Won
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Whether full disks forbid requests that make the state grow.
    pub(super) fn is_short_of_space(&self) -> bool {
        self.shared.is_disk_full() || self.shared.lacks_quorum(self.group.range)
    }
}

impl<E: Engine> Core<E> {
    /// Why this member refuses writes, if it does. A follower with a full disk would refuse them as leader.
    #[must_use]
    pub fn full_disk(&self) -> Option<FullDisk> {
        let lacks_quorum = || {
            self.system_group().serving && self.shared.lacks_quorum(self.shared.config.system_range)
        };
        self.shared.space.own().or_else(|| lacks_quorum().then_some(FullDisk::Peers))
    }

    /// The members whose disks are full, as far as this member knows.
    #[must_use]
    pub fn full_disks(&self) -> Vec<NodeId> {
        let Space { peers, .. } = &self.shared.space;
        let own = self.shared.is_disk_full().then_some(self.shared.config.node);
        if own.is_none() && peers.is_empty() {
            return Vec::new();
        }
        let membership = self.raft().membership();
        let is_member = |node: &NodeId| {
            ReplicaId::new(node.0).is_some_and(|replica| membership.contains(replica))
        };
        own.into_iter().chain(peers.iter().copied().filter(is_member)).collect()
    }

    /// Whether this member ignores the entries that the leader of a range sends, until a checkpoint has ended.
    pub(super) fn ignores_entries(&self, range: RangeId) -> bool {
        // A sleeping range has no memtable.
        let own_bytes = || self.groups.get(range).map_or(0, |group| group.memtable_bytes);
        self.shared.ignores_some_entries(range)
            && self.shared.throttle.is_far_above_limit(own_bytes())
    }

    /// Whether clients should use other members, because this one cannot follow its leader.
    pub(super) fn turns_clients_away(&self) -> bool {
        let is_led =
            self.system_group().leader.is_some_and(|leader| leader != self.shared.config.node);
        let Space { log_refuses, state_refuses, .. } = self.shared.space;
        let waits_for_state =
            state_refuses && self.shared.ignores_some_entries(self.shared.config.system_range);
        is_led && (log_refuses || waits_for_state)
    }

    /// The free space that this disk needs so that it is not full, in bytes.
    #[must_use]
    pub fn needed_bytes(&self, disk: FullDisk) -> u64 {
        let reserve_bytes = self.shared.config.disk_reserve_bytes;
        let is_full = self.shared.space.short.is_some();
        let more_bytes = if is_full { reserve_bytes / RESERVE_TO_RESUME } else { 0 };
        let memtable_bytes = match disk {
            FullDisk::State => self.memtable_bytes() as u64,
            FullDisk::Log | FullDisk::Peers => 0,
        };
        reserve_bytes + more_bytes + ENGINE_BYTES_A_BYTE * memtable_bytes
    }

    /// Whether the driver must measure now.
    pub(super) fn measures(&mut self, now: Duration) -> bool {
        let (bytes, space) = (self.memtable_bytes(), &mut self.shared.space);
        let is_due = now >= space.measures_at || bytes > space.measured_bytes + MEASURE_BYTES;
        if is_due {
            (space.measures_at, space.measured_bytes) = (now + MEASURE_INTERVAL, bytes);
        }
        is_due
    }

    /// The driver has measured the free space.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn measured(&mut self, now: Duration, found: DiskSpace) -> Result<(), Fatal> {
        let free = [(FullDisk::Log, found.log_bytes), (FullDisk::State, found.state_bytes)];
        let short = free.into_iter().find(|&(disk, bytes)| bytes < self.needed_bytes(disk));
        // broken StaysFull: if short.is_none() { return Ok(()); }
        self.space_changes(now, |space| space.short = short.map(|(disk, _)| disk))?;
        self.observe_engine(now);
        let used = u128::from(self.shared.checkpoints.state_bytes);
        let percent = (100 * used / (used + u128::from(found.state_bytes)).max(1)).try_into();
        self.shared.nodes.disk_percent.insert(self.shared.config.node, percent.unwrap_or(100));
        self.control_regularly(now);
        self.put_idle_ranges_to_sleep(now)?;
        self.shared.output.shrink_log = self.shared.is_disk_full();
        Ok(())
    }

    /// The log has refused an entry because its disk is full, or has accepted one again.
    pub(super) fn log_refuses(&mut self, now: Duration, refuses: bool) -> Result<(), Fatal> {
        self.space_changes(now, |space| space.log_refuses = refuses)?;
        if refuses {
            self.answer_without_applying();
        }
        Ok(())
    }

    /// The state engine has no space for its task, or has completed it. A checkpoint of a deletion copies the deleted
    /// values, so it may need much more space than the size of its memtable suggests.
    pub(super) fn state_refuses(&mut self, now: Duration, refuses: bool) -> Result<(), Fatal> {
        if self.shared.space.state_refuses == refuses {
            return Ok(());
        }
        self.space_changes(now, |space| space.state_refuses = refuses)
    }

    fn space_changes(
        &mut self,
        now: Duration,
        change: impl FnOnce(&mut Space),
    ) -> Result<(), Fatal> {
        let was_full = self.shared.is_disk_full();
        change(&mut self.shared.space);
        if self.shared.cannot_write(now).is_some() {
            self.hand_over_ranges(now)?;
        }
        if self.shared.is_disk_full() && !was_full {
            self.shared.pins.clear();
            // Slow followers receive a snapshot instead.
            for range in self.groups() {
                self.cut(now, range)?;
            }
        }
        Ok(())
    }
}
