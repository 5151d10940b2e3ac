//! Shortens the interval of a very busy keyspace.
//!
//! A stream reads recent changes from the memtable. After a flush, it must look up each change in the engine, which takes several times as
//! long. With shorter intervals, it reads most changes before the flush. This adds few requests, because a large segment needs several
//! objects anyway.

use std::time::Duration;

use crate::{Limits, summary};

/// No interval is shortened below this time.
const SHORTENED_MIN: Duration = Duration::from_millis(250);

/// See the [module](self).
#[derive(Default)]
pub(crate) struct Pace {
    halvings: u32,
}

impl Pace {
    /// The time between two segments, for a target with this `interval`.
    pub(crate) fn of(&self, interval: Duration) -> Duration {
        (interval / (1 << self.halvings)).max(SHORTENED_MIN.min(interval))
    }

    /// Whether the recent segments are too large for a summary.
    pub(crate) fn is_fast(&self) -> bool {
        self.halvings > 0
    }

    /// Adapts the pace to the size of the last segment: a large one halves the interval, and a small one undoes one halving.
    pub(crate) fn observe(&mut self, bytes: u64, interval: Duration, limits: &Limits) {
        let large_bytes = limits.summary_bytes / summary::FANOUT;
        if bytes < large_bytes {
            self.halvings = self.halvings.saturating_sub(1);
        } else if bytes > 3 * large_bytes && self.of(interval) > SHORTENED_MIN {
            self.halvings += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_segments_shorten_the_interval_and_only_while_they_last() {
        let interval = Duration::from_secs(1);
        let mut pace = Pace::default();
        let intervals_ms = [2, 9, 9, 9, 2, 1, 1, 1].map(|mebibytes| {
            pace.observe(mebibytes << 20, interval, &Limits::default());
            pace.of(interval).as_millis()
        });
        assert_eq!(intervals_ms, [1000, 500, 250, 250, 250, 500, 1000, 1000]);
    }
}
