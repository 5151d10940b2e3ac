//! Decides how much of the time background work may take.
//!
//! Checkpoints, garbage collection, merges, snapshots and the cleaning of the log share one *budget*. It counts the time
//! in which any of them computes or waits for the disk, so it limits their use of both. The driver enforces it with short
//! pauses.
//!
//! | situation | budget |
//! |---|---|
//! | clients are active | [`CoreConfig::background_percent`](super::CoreConfig::background_percent) |
//! | no client is active | unlimited |
//! | checkpoints fall behind, or the disk is full | unlimited, because clients would soon wait for this work |
//!
//! INVARIANT: The budget is unlimited before this member slows down writes (`throttle`).

use std::time::Duration;

use mvcc::engine::Engine;

use super::Core;

/// Clients count as active for this time after a request or an applied write.
const ACTIVE_FOR: Duration = Duration::from_millis(500);

/// Checkpoints have fallen behind if the memtables are large enough for this many.
const CHECKPOINTS_BEHIND: usize = 2;

/// See the module.
#[derive(Default)]
pub(super) struct Budget {
    active_until: Duration,
    percent: Option<u32>,
}

impl Budget {
    pub(super) fn clients_active(&mut self, now: Duration) {
        self.active_until = now + ACTIVE_FOR;
    }

    pub(super) fn are_clients_active(&self, now: Duration) -> bool {
        now < self.active_until
    }
}

impl<E: Engine> Core<E> {
    /// The share of the time that background work may take until the next flush. 100 means that there is no limit.
    #[must_use]
    pub fn background_percent(&self) -> u32 {
        self.budget.percent.unwrap_or(100)
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn decide_budget(&mut self, now: Duration) {
        // The clients of the leader also wait for its followers.
        if !self.shared.output.published.is_empty() {
            self.budget.clients_active(now);
        }
        let is_behind = self.memtable_bytes() >= CHECKPOINTS_BEHIND * self.checkpoint_bytes();
        // broken PacesLateCheckpoints: let is_behind = false;
        let yields =
            self.budget.are_clients_active(now) && !is_behind && !self.shared.is_disk_full();
        self.budget.percent = yields.then_some(self.shared.config.background_percent);
    }
}
