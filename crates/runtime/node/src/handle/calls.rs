//! Counts the calls of each keyspace, so that operators see where the load is.

use std::collections::BTreeMap;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Duration;

use multiraft::RangeId;

use super::Handle;

/// The rates are averages of this time.
const RATE_INTERVAL: Duration = Duration::from_secs(2);

/// The calls of all keyspaces. The core threads update them.
#[derive(Default)]
pub(crate) struct Calls {
    total: BTreeMap<RangeId, u64>,
    /// The calls of the current interval, and when it began.
    recent: (BTreeMap<RangeId, u64>, Duration),
    per_s: BTreeMap<RangeId, u64>,
}

impl Calls {
    pub(crate) fn add(&mut self, range: RangeId, count: u64) {
        if count > 0 {
            *self.total.entry(range).or_default() += count;
            *self.recent.0.entry(range).or_default() += count;
        }
    }

    /// Computes new rates if an interval has ended.
    pub(crate) fn update_rates(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.recent.1);
        if elapsed >= RATE_INTERVAL {
            (self.per_s, _) = std::mem::replace(&mut self.recent, (BTreeMap::new(), now));
            for count in self.per_s.values_mut() {
                *count = per_second(*count, elapsed);
            }
        }
    }

    /// The number of calls, and their rate.
    pub(crate) fn of(&self, range: RangeId) -> (u64, u64) {
        let [total, per_s] = [&self.total, &self.per_s].map(|map| map.get(&range).copied());
        (total.unwrap_or(0), per_s.unwrap_or(0))
    }

    pub(crate) fn rates(&self) -> Vec<(RangeId, u64)> {
        self.per_s.iter().map(|(&range, &rate)| (range, rate)).collect()
    }

    pub(crate) fn forget(&mut self, range: RangeId) {
        self.total.remove(&range);
    }
}

fn per_second(count: u64, elapsed: Duration) -> u64 {
    (count * 1000).div_ceil(u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX).max(1))
}

impl Handle {
    /// Counts a call of a client.
    pub fn count_call(&self) {
        self.served.calls.fetch_add(1, Ordering::Relaxed);
    }

    /// The keyspaces that this member has served in the last seconds, with their calls per second.
    #[must_use]
    pub fn busy_ranges(&self) -> Vec<(RangeId, u64)> {
        self.shared.calls.lock().unwrap_or_else(PoisonError::into_inner).rates()
    }
}
