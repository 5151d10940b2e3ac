//! Slows down applying when checkpoints cannot keep up, so that the memtables stay within their limit.
//!
//! Up to half of the limit, entries are applied at once. Above it, all ranges pause after each turn that has added data:
//! the less space is left, the longer. So writers notice a higher latency before they have to wait for a whole
//! checkpoint. At the limit, nothing is applied until a checkpoint has ended. The last turn may exceed the limit.
//!
//! Waiting entries are in the log. A follower continues to acknowledge new ones, and a leader limits its proposals.
//!
//! With a full disk there are no pauses, because checkpoints may be impossible and deletions must continue.

use std::collections::BTreeSet;
use std::time::Duration;

use mvcc::engine::Engine;
use store::RangeId;

use super::{Core, Fatal};

/// The memtables may grow at the rate that would fill their remaining space in this time.
const FILL_TIME: Duration = Duration::from_secs(5);

/// The longest pause below the limit.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// See the module.
#[derive(Default)]
pub(super) struct Throttle {
    /// The size of the memtables after the last turn.
    bytes: usize,
    /// The end of the current pause. [`Duration::MAX`] at the limit.
    until: Duration,
    /// The ranges with entries that wait for the end of the pause.
    waiting: BTreeSet<RangeId>,
}

impl Throttle {
    /// Whether a range must wait before it applies entries. If so, the core continues with it after the pause.
    pub(super) fn holds_back(&mut self, now: Duration, range: RangeId) -> bool {
        let is_paused = now < self.until;
        if is_paused {
            self.waiting.insert(range);
        }
        is_paused
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        (!self.waiting.is_empty()).then_some(self.until)
    }

    /// Decides on a pause, after a turn that has ended with memtables of this size.
    fn observe(&mut self, now: Duration, bytes: usize, bytes_max: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if bytes >= bytes_max {
            self.until = Duration::MAX;
        } else if bytes <= bytes_max / 2 || bytes < before {
            self.until = Duration::ZERO;
        } else if bytes > before {
            let share = (bytes - before) as f64 / (bytes_max - before) as f64;
            self.until = now + FILL_TIME.mul_f64(share).min(PAUSE_MAX);
        }
    }
}

impl<E: Engine> Core<E> {
    /// Begins or ends a pause. The core calls this at the end of each turn.
    pub(super) fn throttle(&mut self, now: Duration) {
        let bytes_max = match self.shared.is_disk_full() {
            true => usize::MAX,
            false => self.shared.config.checkpoints.memtable_bytes_max,
        };
        let bytes = self.memtable_bytes();
        self.shared.throttle.observe(now, bytes, bytes_max);
    }

    /// Continues to apply entries if the pause has ended.
    pub(super) fn end_pause(&mut self, now: Duration) -> Result<(), Fatal> {
        while now >= self.shared.throttle.until
            && let Some(range) = self.shared.throttle.waiting.pop_first()
        {
            self.touched.insert(range);
            self.turn(range).expect("a range stays awake").go_on_applying(now)?;
        }
        Ok(())
    }
}
