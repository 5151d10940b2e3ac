//! Slows down writes when memtable flushes cannot keep up, so that the memtables stay near their limit.
//!
//! | size of the memtables | what this member does |
//! |---|---|
//! | above half of the limit | As leader, it pauses requests that add data: the less space is left, the longer. |
//! | at the limit | These requests wait until a flush has ended. If they time out, it transfers its leaderships. |
//! | a quarter of the limit more | As leader, it pauses deletions and the expiry of leases, unless disks are full. As follower, it ignores new entries, unless full disks leave the range without a quorum. The leader sends them again. |
//!
//! Reads, keep-alives and compactions are never paused, and committed entries are always applied. So a follower with slow
//! flushes is an ordinary slow follower: the others commit without it, and it cannot win an election while it lags.
//!
//! Below the limit, a range does not pause if its memtable has less than half of the average size. So a flood of writes
//! to one keyspace does not slow down the others.
//!
//! One keyspace can reach the limit alone, and can make a flush last for minutes with a large deletion. So *light* ranges,
//! which have less than an eighth of the limit, continue with a reserve: their writes wait an eighth of the limit after the
//! last step, and followers ignore their entries a quarter after it.
//!
//! One entry can exceed a low limit by far. So the last step counts from the size with which the limit was reached.

use std::collections::BTreeSet;
use std::time::Duration;

use multiraft::RangeId;

/// The memtables may grow at the rate that would fill their remaining space in this time.
const FILL_TIME: Duration = Duration::from_secs(5);

/// The longest pause below the limit.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The current pause, and the ranges that wait for its end.
#[derive(Default)]
pub(crate) struct Throttle {
    /// The size of the memtables after the last turn.
    bytes: usize,
    /// A range with a smaller memtable is light.
    light_bytes: usize,
    /// Below the limit, a range with a smaller memtable does not pause.
    small_bytes: usize,
    /// The end of the current pause. [`Duration::MAX`] at the limit.
    until: Duration,
    /// The ranges with requests that wait for the end of the pause.
    waiting: BTreeSet<RangeId>,
    /// When the memtables have reached their limit, and the size from which this member ignores new entries.
    at_limit: Option<(Duration, usize)>,
}

impl Throttle {
    /// Whether a range must wait before it evaluates a request that adds data. If so, the core continues with it after the pause.
    pub(crate) fn holds_back(&mut self, now: Duration, range: RangeId, own_bytes: usize) -> bool {
        let is_paused = match self.at_limit {
            Some((_, far)) => own_bytes >= self.light_bytes || self.bytes >= far + self.light_bytes,
            None => now < self.until && own_bytes >= self.small_bytes,
        };
        if is_paused {
            self.waiting.insert(range);
        }
        is_paused
    }

    /// Whether a range must wait before it deletes keys. Deletions need memory, too, and a short request can cause many.
    pub(crate) fn holds_back_deletions(&mut self, range: RangeId, own_bytes: usize) -> bool {
        let is_paused = self.is_far_above_limit(own_bytes) && own_bytes >= self.small_bytes;
        if is_paused {
            self.waiting.insert(range);
        }
        is_paused
    }

    /// Whether the memtables are so large that a follower should ignore new entries of a range with `own_bytes`.
    pub(crate) fn is_far_above_limit(&self, own_bytes: usize) -> bool {
        let reserve = if own_bytes < self.light_bytes { 2 * self.light_bytes } else { 0 };
        self.at_limit.is_some_and(|(_, far)| self.bytes >= far + reserve)
    }

    /// Whether the memtables have been at their limit for at least this time.
    pub(crate) fn is_full_for(&self, now: Duration, time: Duration) -> bool {
        self.at_limit.is_some_and(|(since, _)| now >= since + time)
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        (!self.waiting.is_empty()).then_some(self.until)
    }

    /// The next range whose requests may continue, because the pause has ended.
    pub(crate) fn next_resumed(&mut self, now: Duration) -> Option<RangeId> {
        if now >= self.until { self.waiting.pop_first() } else { None }
    }

    /// Decides on a pause, after a turn in which this number of `ranges` have had memtables with this size in total.
    pub(crate) fn observe(&mut self, now: Duration, ranges: usize, bytes: usize, bytes_max: usize) {
        self.small_bytes = bytes / (2 * ranges.max(1));
        let before = std::mem::replace(&mut self.bytes, bytes);
        self.light_bytes = bytes_max / 8;
        let reached = || self.at_limit.unwrap_or((now, bytes + bytes_max / 4));
        self.at_limit = (bytes >= bytes_max).then(reached);
        if bytes >= bytes_max {
            self.until = Duration::MAX;
        } else if bytes <= bytes_max / 2 || bytes < before {
            self.until = Duration::ZERO;
        } else if bytes > before {
            let share = (bytes - before) as f64 / (bytes_max - before) as f64;
            self.until = (self.until.max(now) + FILL_TIME.mul_f64(share)).min(now + PAUSE_MAX);
        }
    }
}
