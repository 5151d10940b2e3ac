//! The decisions about the disks that concern all shards together.
//!
//! | part | decides |
//! |---|---|
//! | `space` | whether a disk is full |
//! | `latency` | whether the disk of the log is slow |
//! | `checkpoints` | when a round of checkpoints begins |
//! | `budget` | how much of the time background work may take |

mod budget;
pub(crate) mod checkpoints;
pub(crate) mod latency;
pub(crate) mod space;

use std::time::Duration;

use multiraft::NodeId;
use mvcc::engine::Merging;

use self::budget::Budget;
use self::checkpoints::{CheckpointFacts, Checkpoints, turn_after};
use crate::{Config, Context, DiskSpace, FullDisk, NodeView, Settings, Usage};

/// The log is long if less than this multiple of its entries is free.
const FREE_BYTES_PER_LOG_BYTE: u64 = 16;

/// Postponed merges leave up to half of this size in garbage.
const ROOM_TO_POSTPONE_BYTES: u64 = 2 << 30;

/// With less room than this part of the disk, background work frees space as fast as it can.
const SHORT_ROOM_PER_DISK: u64 = 3;

impl NodeView {
    /// The room of the disks if it is short, but they are not full yet.
    #[must_use]
    pub fn short_room_bytes(&self) -> Option<u64> {
        let short_bytes = (self.disk_bytes / SHORT_ROOM_PER_DISK).min(ROOM_TO_POSTPONE_BYTES);
        (self.room_bytes < short_bytes && !self.marks.is_disk_full).then_some(self.room_bytes)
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
    facts: CheckpointFacts,
    checkpoints: Checkpoints,
    budget: Budget,
}

impl Disks {
    pub(crate) fn new(Config { settings, checkpoints: config, .. }: Config) -> Self {
        assert!((1..=100).contains(&settings.background_percent), "background work makes progress");
        assert!(
            config.bytes_max <= config.memtable_bytes_max / 4,
            "a checkpoint is due before writes slow down"
        );
        let facts =
            CheckpointFacts { config, memtable_bytes: 0, ranges_awake: 0, is_disk_full: false };
        Self { settings, facts, checkpoints: Checkpoints::default(), budget: Budget::default() }
    }

    pub(crate) fn set_state_bytes(&mut self, bytes: u64) {
        self.checkpoints.state_bytes = bytes;
    }

    pub(crate) fn leader_reports(&mut self, leader: NodeId, progress: u32) {
        self.checkpoints.leader = Some((leader, progress));
    }

    pub(crate) fn checkpoint_progress(&self) -> u32 {
        self.checkpoints.progress
    }

    pub(crate) fn background_percent(&self) -> u32 {
        self.budget.percent()
    }

    pub(crate) fn needed_bytes(&self, disk: FullDisk, view: &NodeView) -> u64 {
        view.space.needed_bytes(disk, self.settings.disk_reserve_bytes, self.facts.memtable_bytes)
    }

    pub(crate) fn measured(&self, found: DiskSpace, view: &mut NodeView) -> DiskUse {
        view.space.measured(found, self.settings.disk_reserve_bytes, self.facts.memtable_bytes);
        view.mark_space();
        view.marks.is_log_long = found.log_live_bytes > found.log_bytes / FREE_BYTES_PER_LOG_BYTE;
        view.marks.measurements += 1;
        let log_room = found.log_bytes.saturating_sub(self.needed_bytes(FullDisk::Log, view));
        view.marks.is_log_too_long = found.log_live_bytes > log_room;
        let state_room = found.state_bytes.saturating_sub(self.needed_bytes(FullDisk::State, view));
        view.room_bytes = log_room.min(state_room);
        let used_bytes = self.checkpoints.state_bytes;
        view.disk_bytes = used_bytes.saturating_add(found.state_bytes);
        let percent = 100 * u128::from(used_bytes) / u128::from(view.disk_bytes.max(1));
        DiskUse {
            percent: percent.try_into().unwrap_or(100),
            size_mib: found.capacity_bytes.unwrap_or(view.disk_bytes) >> 20,
        }
    }

    /// Decides on the budget, and on the merges of the engine.
    pub(crate) fn set_usage(&mut self, now: Duration, usage: &Usage, view: &mut NodeView) {
        let facts = &mut self.facts;
        facts.memtable_bytes = usage.memtable_bytes;
        facts.ranges_awake = usage.ranges_awake;
        facts.is_disk_full = view.marks.is_disk_full;
        // The clients of a leader also wait for its followers, so applied writes count.
        if let Some(at) = usage.request_at.max(usage.applied_at) {
            self.budget.clients_active(at);
        }
        let checkpoints = facts.memtable_bytes / self.checkpoints.due_bytes(facts).max(1);
        self.budget.decide(
            now,
            checkpoints,
            facts.is_disk_full || view.short_room_bytes().is_some() || usage.is_resizing,
            self.settings.background_percent,
        );
        assert!(
            facts.memtable_bytes < facts.config.memtable_bytes_max || self.budget.percent() == 100,
            "writes do not wait for a paced checkpoint"
        );
        self.checkpoints.progress = self.checkpoints.progress_at(now, facts);
        view.merging = if facts.is_disk_full {
            Merging::SaveSpace
        } else if self.checkpoints.has_few_writes(now) {
            Merging::Balanced
        } else if self.budget.are_clients_active(now) && view.room_bytes >= ROOM_TO_POSTPONE_BYTES {
            Merging::Postpone
        } else {
            Merging::SaveWork
        };
    }

    pub(crate) fn begins_round(
        &mut self,
        Context { now, leadership, view, .. }: Context<'_>,
    ) -> bool {
        let turn =
            leadership.leader.map(|leader| (leader, turn_after(leader, view.id, &view.nodes.all)));
        let is_due = self.checkpoints.is_due(now, &self.facts, turn);
        if is_due {
            self.checkpoints.begin(now);
        }
        is_due
    }
}
