//! Decides whether a shard is *saturated*: writes queue up, because its thread cannot keep up with them.
//!
//! The driver reports twice a second for which share of the time the shard has had work, or has waited for a processor
//! ([`Input::Busy`](crate::Input::Busy)). Such a *reading* is high if the share is high, and if several writes were under way together.
//! Neither suffices alone:
//!
//! | situation | share of the time | writes under way | high readings |
//! |---|---|---|---|
//! | a full core, or a control group that stops the process | high | many | most |
//! | a slow disk, distant followers | low | many | none |
//! | one fast client; a light load on a noisy machine | may be high | few | none |
//! | a pause of the process | high | many | one, however long it is |
//!
//! No rate of requests occurs here, because what a node can serve depends on its processors and on the requests.

use std::time::Duration;

/// How often the driver reports. The windows below count readings.
pub const READING_INTERVAL: Duration = Duration::from_millis(500);

/// A reading is high from this share of the time, and from this number of writes that a new one finds under way.
const BUSY_PERCENT: u32 = 70;
const WRITES_AHEAD: u64 = 4;

/// A shard is saturated with 6 high seconds among the last 10.
const RECENT_READINGS: u32 = 20;
const RECENT_HIGH: u32 = 12;

/// The saturation lasts with 30 high seconds in the last minute.
const LASTING_READINGS: u32 = 120;
const LASTING_HIGH: u32 = 60;

/// How many writes the new writes of one range have found under way, since the last reading.
#[derive(Default)]
pub(crate) struct WritesAhead {
    writes: u64,
    sum: u64,
}

impl WritesAhead {
    pub(crate) fn count(&mut self, in_flight: usize) {
        self.writes += 1;
        self.sum += in_flight as u64;
    }
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct Saturation {
    /// One bit for each reading, which is set if it was high. The newest is the lowest.
    readings: u128,
    has_queue: bool,
}

impl Saturation {
    /// Takes a reading, and the counts of all ranges.
    pub(super) fn observe(&mut self, busy_percent: u32, ranges: impl Iterator<Item = WritesAhead>) {
        // Many ranges can have less than one write each.
        let hundredths: u64 =
            ranges.filter_map(|one| (100 * one.sum).checked_div(one.writes)).sum();
        self.has_queue = hundredths >= 100 * WRITES_AHEAD;
        let is_high = self.has_queue && busy_percent >= BUSY_PERCENT;
        self.readings = self.readings << 1 | u128::from(is_high);
    }

    fn high_among(&self, last: u32) -> u32 {
        (self.readings << (u128::BITS - last)).count_ones()
    }

    /// Whether several writes were under way at the last reading.
    pub(super) fn has_queue(&self) -> bool {
        self.has_queue
    }

    /// Whether any recent reading was high.
    pub(super) fn is_suspected(&self) -> bool {
        self.high_among(RECENT_READINGS) > 0
    }

    pub(crate) fn is_saturated(&self) -> bool {
        self.high_among(RECENT_READINGS) >= RECENT_HIGH
    }

    /// Whether this is more than a burst.
    pub(super) fn lasts(&self) -> bool {
        self.is_suspected() && self.high_among(LASTING_READINGS) >= LASTING_HIGH
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the shard is saturated afterwards, and whether that lasts. In each range, a write finds `ahead` others.
    fn after(shard: &mut Saturation, seconds: u32, percent: u32, ahead: &[u64]) -> [bool; 2] {
        for _ in 0..2 * seconds {
            let counts = ahead.iter().map(|ahead| WritesAhead { writes: 10, sum: 10 * ahead });
            shard.observe(percent, counts.chain([WritesAhead::default()]));
        }
        [shard.is_saturated(), shard.lasts()]
    }

    #[test]
    fn saturation_needs_a_busy_thread_and_a_queue() {
        let hour = |percent, ahead| after(&mut Saturation::default(), 3600, percent, ahead);
        assert_eq!(hour(80, &[100]), [true; 2]);
        assert_eq!(hour(80, &[1; 9]), [true; 2], "the queues of all ranges count");
        assert_eq!(hour(30, &[100]), [false; 2], "a slow disk");
        assert_eq!(hour(100, &[0; 9]), [false; 2], "one fast client");
        assert_eq!(hour(100, &[2]), [false; 2], "a light load on a noisy machine");
    }

    #[test]
    fn bursts_do_not_last_but_a_gap_is_forgiven() {
        let shard = &mut Saturation::default();
        for _ in 0..10 {
            assert_eq!(after(shard, 5, 100, &[50]), [false; 2]);
            assert_eq!(after(shard, 20, 100, &[50]), [true, false]);
            assert_eq!(after(shard, 40, 10, &[0]), [false; 2]);
        }
        assert_eq!(after(shard, 40, 100, &[50]), [true; 2]);
        assert_eq!(after(shard, 15, 0, &[]), [false; 2]);
        assert_eq!(after(shard, 6, 100, &[50]), [true; 2]);
    }
}
