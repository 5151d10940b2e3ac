//! Counts the calls of each keyspace, and samples their keys, so that operators see where the load is.

use std::collections::{BTreeMap, VecDeque};
use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use multiraft::RangeId;

use super::Handle;

/// The rates are averages of this time.
const RATE_INTERVAL: Duration = Duration::from_secs(2);

/// One in this many calls is a sample. The number is prime, so that a client with a short cycle of keys shows all of them.
const SAMPLE_ONE_IN: u64 = 61;

/// The maximum number of samples, their maximum age, and the length at which their keys are cut.
const SAMPLES_MAX: usize = 4096;
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(10);
const KEY_BYTES_MAX: usize = 256;

/// The keys of some recent calls, with their times and ranges.
pub(crate) type Samples = VecDeque<(Duration, RangeId, Bytes)>;

/// The calls of all keyspaces. The core thread updates them.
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
            self.per_s.values_mut().for_each(|count| *count = per_second(*count, elapsed));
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
    /// Counts a call of a client. `key` returns its first key, if it has one.
    pub fn count_call<'a>(&self, key: impl FnOnce() -> Option<&'a [u8]>) {
        let before = self.served.calls.fetch_add(1, Ordering::Relaxed);
        if before % SAMPLE_ONE_IN == SAMPLE_ONE_IN - 1
            && let Some(key) = key()
        {
            let key = Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]);
            let mut samples = self.shared.samples.lock().unwrap_or_else(PoisonError::into_inner);
            if samples.len() == SAMPLES_MAX {
                samples.pop_front();
            }
            samples.push_back((self.now(), self.served.range, key));
        }
    }

    /// The keys that this member's clients have used most in the last seconds, with estimates of their calls per second.
    #[must_use]
    pub fn busy_keys(&self) -> BTreeMap<(RangeId, Bytes), u64> {
        let samples = self.shared.samples.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let now = self.now();
        let oldest = samples.front().map_or(now, |sample| sample.0);
        let elapsed = now.saturating_sub(oldest).min(SAMPLE_AGE_MAX);
        let mut keys = BTreeMap::new();
        for (_, range, key) in samples.into_iter().filter(|sample| sample.0 + elapsed >= now) {
            *keys.entry((range, key)).or_default() += 1;
        }
        // Among many rare keys, some are sampled once or twice by chance.
        keys.retain(|_, count| *count > 2);
        keys.values_mut().for_each(|count| *count = per_second(*count * SAMPLE_ONE_IN, elapsed));
        keys
    }

    /// The keyspaces that this member has served in the last seconds, with their calls per second.
    #[must_use]
    pub fn busy_ranges(&self) -> Vec<(RangeId, u64)> {
        self.shared.calls.lock().unwrap_or_else(PoisonError::into_inner).rates()
    }
}
