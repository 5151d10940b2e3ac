//! Decides how much of the time background work may take.
//!
//! Flushes, garbage collection, LSM compactions, snapshots and the cleaning of the log share one *budget*. It counts the time
//! in which any of them computes or waits for the disk, so it limits their use of both. The driver enforces it with short
//! pauses.
//!
//! | situation | budget |
//! |---|---|
//! | clients are active | [`Settings::background_percent`](crate::Settings::background_percent) |
//! | no client is active | unlimited |
//! | flushes fall behind, the disk is nearly full, or a range splits | unlimited, because clients would soon wait for this work |
//!
//! INVARIANT: The budget is unlimited before this member slows down writes (`throttle`).

use std::time::Duration;

/// Clients count as active for this time after a request or an applied write.
const ACTIVE_FOR: Duration = Duration::from_millis(500);

/// Flushes have fallen behind if the memtables are this many times as large as the size at which a flush is due.
const MEMTABLE_FLUSHES_BEHIND: usize = 2;

/// The current budget, and whether clients are active.
#[derive(Default)]
pub(crate) struct Budget {
    active_until: Duration,
    percent: Option<u32>,
}

impl Budget {
    pub(crate) fn clients_active(&mut self, now: Duration) {
        self.active_until = now + ACTIVE_FOR;
    }

    pub(crate) fn are_clients_active(&self, now: Duration) -> bool {
        now < self.active_until
    }

    pub(crate) fn percent(&self) -> u32 {
        self.percent.unwrap_or(100)
    }

    /// Sets the budget until the next turn. `memtables` is the size of the memtables, in multiples of the size at which a flush is due.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn decide(
        &mut self,
        now: Duration,
        memtables: usize,
        is_urgent: bool,
        percent: u32,
    ) {
        let is_behind = memtables >= MEMTABLE_FLUSHES_BEHIND;
        // broken PacesLateMemtableFlushes: let is_behind = false;
        self.percent =
            (self.are_clients_active(now) && !is_behind && !is_urgent).then_some(percent);
    }
}
