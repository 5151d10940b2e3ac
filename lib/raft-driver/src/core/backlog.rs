//! The tasks that the state machine has yet to finish.
//!
//! A task waits here until its entries are in this replica's own log on disk. Raft does not need that. But a state machine on disk
//! is then never ahead of the log, so a start can check that the two belong together, and a recovery knows all applied entries.

use std::collections::VecDeque;

use raft::{LogIndex, LogPosition};

use super::applier::{Task, TaskKind};

/// Five election timeouts.
pub(super) const STALLED_TICKS: u64 = 50;

pub(super) struct Backlog {
    /// Each task, with the index of the entry that must be durable before it runs. Raft's limit for delivered entries bounds this queue.
    waiting: VecDeque<(LogIndex, TaskKind)>,
    /// The position of the state machine after all tasks (`delivered`), and now (`applied`).
    delivered: LogPosition,
    applied: LogPosition,
    /// The last snapshot from a leader.
    installed: LogIndex,
    /// The first checkpoint, if this process has bootstrapped the group.
    bootstrapped: Option<LogIndex>,
    /// For how long the oldest entry has waited.
    busy_ticks: u64,
}

impl Backlog {
    pub(super) fn new(applied: LogPosition) -> Self {
        Self {
            waiting: VecDeque::new(),
            delivered: applied,
            applied,
            installed: LogIndex::ZERO,
            bootstrapped: None,
            busy_ticks: 0,
        }
    }

    pub(super) fn on_bootstrap(&mut self, first: LogIndex) {
        self.bootstrapped = Some(first);
    }

    pub(super) fn delivered(&self) -> LogPosition {
        self.delivered
    }

    pub(super) fn applied(&self) -> LogPosition {
        self.applied
    }

    pub(super) fn is_restoring(&self) -> bool {
        self.applied.index < self.installed
    }

    /// Returns whether entries have waited for long without any progress. A restore may take any time.
    pub(super) fn tick(&mut self) -> bool {
        if self.applied != self.delivered && !self.is_restoring() {
            self.busy_ticks += 1;
        }
        self.busy_ticks >= STALLED_TICKS
    }

    pub(super) fn push(&mut self, task: TaskKind) {
        match task {
            TaskKind::Apply { position, .. } => self.delivered = position,
            TaskKind::Restore { position, .. } => {
                self.delivered = position;
                self.installed = position.index;
            }
            TaskKind::Capture(_) => {}
        }
        // Raft assumes that the initial member's checkpoint is durable from the start. It is known to be durable only when the entry after
        // it is.
        let index = self.delivered.index;
        let needed = if Some(index) == self.bootstrapped { index.next() } else { index };
        self.waiting.push_back((needed, task));
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn release(&mut self, durable: LogIndex) -> Vec<Task> {
        let count = self.waiting.partition_point(|(index, _)| *index <= durable);
        // broken AppliesBeforeOwnSync: let count = self.waiting.len();
        self.waiting.drain(..count).map(|(_, task)| Task(task)).collect()
    }

    pub(super) fn on_applied(&mut self, position: LogPosition) {
        assert!(self.applied.index < position.index, "tasks are finished in order");
        assert!(position.index <= self.delivered.index, "only delivered entries are applied");
        self.applied = position;
        self.busy_ticks = 0;
    }
}
