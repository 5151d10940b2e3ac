//! Decides whether the disk of the log is slow.
//!
//! A single slow write says little, because the whole process may have paused. The disk is slow after several of them in a row,
//! or while one write hangs. Fast writes in between prove nothing, because not every write needs a sync.

use std::collections::VecDeque;
use std::time::Duration;

use multiraft::WriteId;

/// A write is slow if it takes this percentage of an election timeout.
const SLOW_PERCENT: u32 = 30;

/// The number of slow syncs that make a slow disk.
const SLOW_SYNCS: u32 = 5;

/// The number of election timeouts for which one slow sync makes a disk suspect.
const SUSPECT_FOR_TIMEOUTS: u32 = 2;

/// The number of election timeouts after which a slow sync is forgotten, and after which a write hangs.
const FORGET_AFTER_TIMEOUTS: u32 = 10;
const HANGS_AFTER_TIMEOUTS: u32 = 3;
/// The number of election timeouts after which a write that hangs makes its node count as down.
const STUCK_AFTER_TIMEOUTS: u32 = 10;

/// The times of the recent writes to the log.
#[derive(Default)]
pub(crate) struct Latency {
    /// The writes that are not durable yet, and when each began.
    pending: VecDeque<(WriteId, Duration)>,
    slow_syncs: u32,
    last_slow_at: Duration,
}

impl Latency {
    pub(crate) fn begins(&mut self, now: Duration, id: WriteId) {
        self.pending.push_back((id, now));
    }

    /// This write and all earlier ones are durable.
    pub(crate) fn ends(&mut self, now: Duration, id: WriteId, election_timeout: Duration) {
        let limit = election_timeout * SLOW_PERCENT / 100;
        let Some(&(_, began)) = self.pending.front().filter(|first| first.0 <= id) else { return };
        self.pending.drain(..self.pending.partition_point(|write| write.0 <= id));
        let since_last = now.saturating_sub(self.last_slow_at);
        // One sync completes many writes, so slow writes that end close together count as one slow sync.
        if now >= began + limit && since_last >= limit / 2 {
            let is_forgotten = since_last >= FORGET_AFTER_TIMEOUTS * election_timeout;
            self.slow_syncs = if is_forgotten { 1 } else { self.slow_syncs.saturating_add(1) };
            self.last_slow_at = now;
        }
    }

    /// Whether the disk may be about to count as slow. Its node may already lose leaderships, and should not get them back.
    pub(crate) fn is_suspect(&self, now: Duration, election_timeout: Duration) -> bool {
        self.slow_syncs > 0 && now < self.last_slow_at + SUSPECT_FOR_TIMEOUTS * election_timeout
    }

    pub(crate) fn is_slow(&self, now: Duration, election_timeout: Duration) -> bool {
        let is_recent = now < self.last_slow_at + FORGET_AFTER_TIMEOUTS * election_timeout;
        (self.slow_syncs >= SLOW_SYNCS && is_recent) || self.hangs(now, election_timeout)
    }

    pub(crate) fn hangs(&self, now: Duration, election_timeout: Duration) -> bool {
        self.has_write_older_than(now, HANGS_AFTER_TIMEOUTS * election_timeout)
    }

    pub(crate) fn is_stuck(&self, now: Duration, election_timeout: Duration) -> bool {
        self.has_write_older_than(now, STUCK_AFTER_TIMEOUTS * election_timeout)
    }

    fn has_write_older_than(&self, now: Duration, age: Duration) -> bool {
        let oldest = self.pending.front();
        oldest.is_some_and(|&(_, began)| now >= began + age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    #[test]
    fn several_slow_syncs_or_one_that_hangs() {
        let (mut latency, at) = (Latency::default(), Duration::from_millis);
        for sync in 1..=5 {
            assert!(!latency.is_slow(at(sync * 400), TIMEOUT));
            assert_eq!(latency.is_suspect(at(sync * 400), TIMEOUT), sync > 1);
            let ids = [WriteId(2 * sync), WriteId(2 * sync + 1)];
            ids.into_iter().for_each(|id| latency.begins(at(sync * 400), id));
            ids.into_iter().for_each(|id| latency.ends(at(sync * 400 + 400), id, TIMEOUT));
        }
        assert_eq!([2400, 12_400].map(|ms| latency.is_slow(at(ms), TIMEOUT)), [true, false]);
        latency.begins(at(20_000), WriteId(20));
        assert_eq!([22_000, 23_000].map(|ms| latency.is_slow(at(ms), TIMEOUT)), [false, true]);
    }
}
