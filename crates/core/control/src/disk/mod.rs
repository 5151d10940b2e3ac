//! The decisions about the disks that concern all shards together.
//!
//! | part | decides |
//! |---|---|
//! | `space` | whether a disk is full |
//! | `size` | which size the node reports for its disk |
//! | `latency` | whether the disk of the log is slow |
//! | `memtable_flushes` | when a round of flushes begins |
//! | `budget` | how much of the time background work may take |

mod budget;
pub(crate) mod latency;
pub(crate) mod memtable_flushes;
mod size;
pub(crate) mod space;

use std::time::Duration;

use multiraft::NodeId;
use mvcc::engine::LsmCompactionMode;

use self::budget::Budget;
use self::memtable_flushes::{MemtableFlushFacts, MemtableFlushes, turn_after};
use self::size::DiskSize;
use crate::{Config, Context, DiskSpace, FullDisk, NodeView, Settings, Usage};

/// The log counts as long if the free space is less than this multiple of the size of its entries.
const FREE_BYTES_PER_LOG_BYTE: u64 = 16;

/// LSM compactions are only postponed with this much free space, because that can leave half as much garbage.
const FREE_SPACE_TO_POSTPONE_BYTES: u64 = 2 << 30;

/// If the free space is below the size of the disk divided by this number, background work frees space as fast as it can.
const LOW_FREE_SPACE_PER_DISK: u64 = 3;

impl NodeView {
    /// Returns the free space if it is low, but the disks are not full yet. Otherwise `None`.
    #[must_use]
    pub fn low_free_space_bytes(&self) -> Option<u64> {
        let short_bytes =
            (self.disk_bytes / LOW_FREE_SPACE_PER_DISK).min(FREE_SPACE_TO_POSTPONE_BYTES);
        (self.free_space_bytes < short_bytes && !self.marks.is_disk_full)
            .then_some(self.free_space_bytes)
    }
}

/// What a node reports about the disk of its state.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskUse {
    /// The share that the state uses. Space that other programs use does not count.
    pub(crate) percent: u32,
    pub(crate) size_mib: u64,
}

/// See the [module](self).
pub(crate) struct Disks {
    settings: Settings,
    facts: MemtableFlushFacts,
    memtable_flushes: MemtableFlushes,
    budget: Budget,
    size: DiskSize,
}

impl Disks {
    pub(crate) fn new(Config { settings, memtable_flushes: config, .. }: Config) -> Self {
        assert!((1..=100).contains(&settings.background_percent), "background work makes progress");
        assert!(
            config.bytes_max <= config.memtable_bytes_max / 4,
            "a flush is due before writes slow down"
        );
        let facts =
            MemtableFlushFacts { config, memtable_bytes: 0, ranges_awake: 0, is_disk_full: false };
        Self {
            settings,
            facts,
            memtable_flushes: MemtableFlushes::default(),
            budget: Budget::default(),
            size: DiskSize::default(),
        }
    }

    pub(crate) fn set_state_bytes(&mut self, bytes: u64) {
        self.memtable_flushes.state_bytes = bytes;
    }

    pub(crate) fn leader_reports(&mut self, leader: NodeId, progress: u32) {
        self.memtable_flushes.leader = Some((leader, progress));
    }

    pub(crate) fn memtable_flush_progress(&self) -> u32 {
        self.memtable_flushes.progress
    }

    pub(crate) fn background_percent(&self) -> u32 {
        self.budget.percent()
    }

    pub(crate) fn needed_bytes(&self, disk: FullDisk, view: &NodeView) -> u64 {
        view.space.needed_bytes(disk, self.settings.disk_reserve_bytes, self.facts.memtable_bytes)
    }

    pub(crate) fn measured(&mut self, found: DiskSpace, view: &mut NodeView) -> DiskUse {
        view.space.measured(found, self.settings.disk_reserve_bytes, self.facts.memtable_bytes);
        view.mark_space();
        view.marks.is_log_long = found.log_live_bytes > found.log_bytes / FREE_BYTES_PER_LOG_BYTE;
        view.marks.measurements += 1;
        let log_free_space = found.log_bytes.saturating_sub(self.needed_bytes(FullDisk::Log, view));
        view.marks.is_log_too_long = found.log_live_bytes > log_free_space;
        let state_free_space =
            found.state_bytes.saturating_sub(self.needed_bytes(FullDisk::State, view));
        view.free_space_bytes = log_free_space.min(state_free_space);
        let used_bytes = self.memtable_flushes.state_bytes;
        view.disk_bytes = used_bytes.saturating_add(found.state_bytes);
        let percent = 100 * u128::from(used_bytes) / u128::from(view.disk_bytes.max(1));
        let size = |capacity| self.size.measured(capacity, view.disk_bytes);
        DiskUse {
            percent: percent.try_into().unwrap_or(100),
            size_mib: found.capacity_bytes.map_or(view.disk_bytes, size) >> 20,
        }
    }

    /// Decides on the budget, and on the LSM compactions of the engine.
    pub(crate) fn set_usage(&mut self, now: Duration, usage: &Usage, view: &mut NodeView) {
        let facts = &mut self.facts;
        facts.memtable_bytes = usage.memtable_bytes;
        facts.ranges_awake = usage.ranges_awake;
        facts.is_disk_full = view.marks.is_disk_full;
        // The clients of a leader also wait for its followers, so applied writes count.
        if let Some(at) = usage.request_at.max(usage.applied_at) {
            self.budget.clients_active(at);
        }
        let memtable_flushes = facts.memtable_bytes / self.memtable_flushes.due_bytes(facts).max(1);
        self.budget.decide(
            now,
            memtable_flushes,
            facts.is_disk_full
                || view.low_free_space_bytes().is_some()
                || usage.is_splitting_or_merging,
            self.settings.background_percent,
        );
        assert!(
            facts.memtable_bytes < facts.config.memtable_bytes_max || self.budget.percent() == 100,
            "writes do not wait for a paced flush"
        );
        self.memtable_flushes.progress = self.memtable_flushes.progress_at(now, facts);
        view.lsm_compaction_mode = if facts.is_disk_full {
            LsmCompactionMode::SaveSpace
        } else if self.memtable_flushes.has_few_writes(now) {
            LsmCompactionMode::Balanced
        } else if self.budget.are_clients_active(now)
            && view.free_space_bytes >= FREE_SPACE_TO_POSTPONE_BYTES
        {
            LsmCompactionMode::Postpone
        } else {
            LsmCompactionMode::SaveWork
        };
    }

    pub(crate) fn begins_round(
        &mut self,
        Context { now, leadership, view, .. }: Context<'_>,
    ) -> bool {
        let turn =
            leadership.leader.map(|leader| (leader, turn_after(leader, view.id, &view.nodes.all)));
        let is_due = self.memtable_flushes.is_due(now, &self.facts, turn);
        if is_due {
            self.memtable_flushes.begin(now);
        }
        is_due
    }
}
