//! Decides when a checkpoint is due, and when the file of an earlier one may be removed.
//!
//! A checkpoint replaces the beginning of the log. It contains the members and the sessions, and says where the state is: in the
//! file of a snapshot, or on the state machine's own disk. That state is durable before the checkpoint is written.

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU64;

use prost::Message as _;
use raft::encoding::Encode as _;
use raft::{LogPosition, Membership, ReplicaId, Restored};

use super::wire::{CheckpointData, FileInfo, Header, Ticket};
use crate::{Checkpoint, Config};

/// A checkpoint with which a test can begin the empty logs of several voters. Their state machines must be equal.
///
/// A program must use [`Request::Bootstrap`](super::Request::Bootstrap): a voter that gets this checkpoint twice has forgotten its promises.
pub fn first_checkpoint(group: NonZeroU64, voters: BTreeMap<u64, String>) -> Checkpoint {
    let membership = Membership::of_voters(voters.keys().copied().filter_map(ReplicaId::new));
    let header = Header {
        group: group.get(),
        membership: membership.encode(),
        addresses: voters,
        sessions: Vec::new(),
    };
    let data = CheckpointData { header, file: None, synced: 0 };
    Checkpoint { position: Restored::BOOTSTRAPPED_AT, data: data.encode_to_vec().into() }
}

pub(super) struct Checkpoints {
    is_machine_on_disk: bool,
    /// Memory keeps the entries after the previous checkpoint, for slow followers.
    previous: LogPosition,
    latest: LogPosition,
    file: Option<FileInfo>,
    /// For each checkpoint that is not durable yet, the file of the one before it.
    unwritten: VecDeque<Option<FileInfo>>,
    is_capturing: bool,
    /// The size of the entries that were delivered since the last capture began.
    new_bytes: u64,
}

impl Checkpoints {
    pub(super) fn new(
        latest: LogPosition,
        file: Option<FileInfo>,
        is_machine_on_disk: bool,
    ) -> Self {
        Self {
            is_machine_on_disk,
            previous: latest,
            latest,
            file,
            unwritten: VecDeque::new(),
            is_capturing: false,
            new_bytes: 0,
        }
    }

    pub(super) fn previous(&self) -> LogPosition {
        self.previous
    }

    pub(super) fn latest(&self) -> LogPosition {
        self.latest
    }

    pub(super) fn on_delivered(&mut self, bytes: usize) {
        self.new_bytes += bytes as u64;
    }

    pub(super) fn is_due(&self, config: &Config) -> bool {
        if self.is_capturing || !self.unwritten.is_empty() {
            return false;
        }
        // Otherwise the state would be on disk twice, and each start would restore it.
        if self.is_machine_on_disk && self.file.is_some() {
            return true;
        }
        self.new_bytes >= self.interval_bytes(config)
    }

    /// The size of the entries between two checkpoints.
    pub(super) fn interval_bytes(&self, config: &Config) -> u64 {
        let file_bytes = self.file.map_or(0, |file| file.bytes);
        let least = file_bytes.max(config.checkpoint_after_bytes as u64).max(1);
        // The interval depends on the replica's id, so that a majority is rarely busy with checkpoints at the same time.
        least.saturating_add(least / 16 * (config.id % 7))
    }

    /// Whether commands must wait for a slow checkpoint, because their entries would fill the memory.
    pub(super) fn is_overdue(&self, config: &Config) -> bool {
        self.is_capturing && self.new_bytes > config.catch_up_bytes_max as u64
    }

    pub(super) fn begin_capture(&mut self) {
        assert!(!self.is_capturing, "one checkpoint is captured at a time");
        self.is_capturing = true;
        self.new_bytes = 0;
    }

    pub(super) fn end_capture(&mut self) {
        assert!(self.is_capturing, "a capture ends once");
        self.is_capturing = false;
    }

    /// Returns the checkpoint for the next write to the log.
    pub(super) fn add(&mut self, position: LogPosition, data: &CheckpointData) -> Checkpoint {
        assert!(position.index >= self.latest.index, "checkpoints never go back");
        self.unwritten.push_back(self.file);
        self.previous = self.latest;
        self.latest = position;
        self.file = data.file;
        Checkpoint { position, data: data.encode_to_vec().into() }
    }

    /// The oldest `count` checkpoints have become durable. Returns the files that no start will need.
    pub(super) fn on_written(&mut self, count: usize) -> Vec<Ticket> {
        self.unwritten.drain(..count).flatten().map(|file| file.name).collect()
    }
}
