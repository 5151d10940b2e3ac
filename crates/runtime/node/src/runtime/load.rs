//! Measures how busy the thread of each shard is.
//!
//! A turn counts from the moment at which it was due, so the time includes waiting for a processor. But a control group stops all
//! threads of the process, and new requests then wait in their sockets, where no thread sees them. So a shard with a queue of writes
//! sets a deadline soon after each turn ([`STOP_PROBE`]). A stop makes that deadline late, and so counts as busy.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// The time over which [`ShardLoad::busy_percent`] is averaged.
pub(super) const WINDOW: Duration = Duration::from_secs(1);

/// This much of a stop can go unnoticed. Control groups usually have periods of 100 ms.
pub(super) const STOP_PROBE: Duration = Duration::from_millis(5);

/// The load of one shard of this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardLoad {
    /// The time since the start in which its thread has had work. That includes waiting for a processor or for a read from disk.
    pub busy: Duration,
    /// The busy time as a share of the last second or two, from 0 to 100.
    pub busy_percent: u32,
    /// The number of events in its queue.
    pub queued: usize,
    /// The number of its replicas.
    pub ranges: usize,
    /// How many of them lead.
    pub ranges_led: usize,
}

/// What the thread of a shard shows to the others. Each field has one writer. Times are in nanoseconds on the clock of the node.
#[derive(Default)]
pub(super) struct Meter {
    /// The duration of all complete turns.
    busy: AtomicU64,
    turn_began: AtomicU64,
    turn_ended: AtomicU64,
    ranges: AtomicUsize,
    ranges_led: AtomicUsize,
    /// The first shard writes this. It is 0 unless this shard is stalled.
    stalled_since: AtomicU64,
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl Meter {
    pub(super) fn turn_begins(&self, now: Duration) {
        self.turn_began.store(nanos(now), Relaxed);
    }

    pub(super) fn turn_ends(&self, now: Duration) {
        let took = nanos(now).saturating_sub(self.turn_began.load(Relaxed));
        self.turn_ended.store(nanos(now), Relaxed);
        self.busy.store(self.busy.load(Relaxed) + took, Relaxed);
    }

    pub(super) fn set_ranges(&self, all: usize, led: usize) {
        self.ranges.store(all, Relaxed);
        self.ranges_led.store(led, Relaxed);
    }

    pub(super) fn set_stalled_since(&self, since: Option<Duration>) {
        self.stalled_since.store(since.map_or(0, nanos), Relaxed);
    }

    pub(super) fn stalled_since(&self) -> Option<Duration> {
        Some(self.stalled_since.load(Relaxed)).filter(|&since| since > 0).map(Duration::from_nanos)
    }

    /// The time since the last turn has begun.
    fn silence(&self, now: Duration) -> Duration {
        now.saturating_sub(Duration::from_nanos(self.turn_began.load(Relaxed)))
    }

    /// The load without its percentage. A turn that never ends counts, too.
    pub(super) fn read(&self, now: Duration, queued: usize) -> ShardLoad {
        let mut busy = Duration::from_nanos(self.busy.load(Relaxed));
        if self.turn_began.load(Relaxed) > self.turn_ended.load(Relaxed) {
            busy += self.silence(now);
        }
        ShardLoad {
            busy,
            busy_percent: 0,
            queued,
            ranges: self.ranges.load(Relaxed),
            ranges_led: self.ranges_led.load(Relaxed),
        }
    }
}

/// Derives the percentages from two readings.
#[derive(Default)]
pub(super) struct LoadWindow {
    began: Duration,
    before: Vec<ShardLoad>,
}

impl LoadWindow {
    /// Returns the completed loads for the first reading, and then once in each `window`.
    pub(super) fn advance(
        &mut self,
        now: Duration,
        window: Duration,
        mut loads: Vec<ShardLoad>,
    ) -> Option<Vec<ShardLoad>> {
        let elapsed = now.saturating_sub(self.began);
        if elapsed < window && !self.before.is_empty() {
            return None;
        }
        for (load, before) in loads.iter_mut().zip(&self.before) {
            // A reading at the end of a turn can miss that turn, but a counter must not decrease.
            load.busy = load.busy.max(before.busy);
            let percent = 100 * (load.busy - before.busy).as_nanos() / elapsed.as_nanos();
            load.busy_percent = u32::try_from(percent.min(100)).unwrap_or(100);
        }
        self.began = now;
        self.before.clone_from(&loads);
        Some(loads)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_that_hangs_counts_as_busy() {
        let at = Duration::from_millis;
        let meter = Meter::default();
        let mut window = LoadWindow::default();
        let mut percent =
            |ms| Some(window.advance(at(ms), WINDOW, vec![meter.read(at(ms), 0)])?[0].busy_percent);
        assert_eq!(percent(0), Some(0));
        meter.turn_begins(at(100));
        meter.turn_ends(at(350));
        assert_eq!([percent(500), percent(1000)], [None, Some(25)]);
        meter.turn_begins(at(1500));
        assert_eq!([percent(2000), percent(3000)], [Some(50), Some(100)]);
    }
}
