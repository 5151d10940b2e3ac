//! The counters of one keyspace, which its calls increase, and the totals into which they are drained.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::call::Call;
use crate::monitor::cause::Cause;
use crate::monitor::history::CallTimes;

/// The upper bounds of the buckets for durations. One more bucket has all longer calls.
pub(super) const BOUNDS_US: [u32; 8] =
    [250, 1000, 5000, 25_000, 100_000, 250_000, 1_000_000, 5_000_000];
const BUCKETS: usize = BOUNDS_US.len() + 1;

/// The types of calls that have their own histograms, in the order of [`type_of`].
pub(super) const TYPES: [&str; 3] = ["read", "write", "other"];

fn type_of(call: Call) -> usize {
    match call {
        Call::Range => 0,
        Call::Put | Call::DeleteRange | Call::Txn => 1,
        _ => 2,
    }
}

/// What has happened in a keyspace since the last drain. Counting takes no lock.
#[derive(Default)]
pub(crate) struct Counters {
    buckets: [[AtomicU32; BUCKETS]; TYPES.len()],
    took_us: [AtomicU64; TYPES.len()],
    /// Streams, and calls that wait for other clients. Their duration says nothing about the service.
    untimed: AtomicU32,
    errors: [AtomicU32; Cause::NAMES.len()],
    rate_limited: AtomicU32,
    /// The calls that the rate limit of this node has refused. The node of their client counts them as errors.
    pub(super) rate_refusals: AtomicU32,
    /// Finer buckets, for the charts.
    pub(super) times: CallTimes,
}

/// The sums of all drains.
#[derive(Clone, Default)]
pub(super) struct Totals {
    pub(super) buckets: [[u64; BUCKETS]; TYPES.len()],
    pub(super) took_us: [u64; TYPES.len()],
    pub(super) calls: u64,
    pub(super) errors: [u64; Cause::NAMES.len()],
    pub(super) rate_limited: u64,
}

impl Counters {
    /// Counts the end of a call.
    pub(crate) fn count(&self, call: Call, took: Duration, cause: Option<Cause>) {
        if call.may_wait() {
            self.untimed.fetch_add(1, Relaxed);
            // A cancellation is the normal end of a stream.
            if cause == Some(Cause::Canceled) {
                return;
            }
        } else {
            let us = u32::try_from(took.as_micros()).unwrap_or(u32::MAX);
            let bucket = BOUNDS_US.iter().position(|&bound| us <= bound).unwrap_or(BUCKETS - 1);
            self.buckets[type_of(call)][bucket].fetch_add(1, Relaxed);
            self.took_us[type_of(call)].fetch_add(us.into(), Relaxed);
            self.times.count(took, cause);
        }
        if let Some(cause) = cause {
            self.errors[cause as usize].fetch_add(1, Relaxed);
        }
    }

    /// Counts a request that must wait for the rate limit of this node.
    pub(crate) fn count_rate_limited(&self) {
        self.rate_limited.fetch_add(1, Relaxed);
    }

    /// Counts a call that has waited for the rate limit of this node in vain.
    pub(crate) fn count_rate_refusal(&self) {
        self.rate_refusals.fetch_add(1, Relaxed);
    }

    /// Whether a drain would find nothing.
    pub(super) fn is_empty(&self) -> bool {
        let mut all = self.buckets.iter().flatten().chain([&self.untimed, &self.rate_limited]);
        all.all(|counter| counter.load(Relaxed) == 0)
    }

    /// Moves the counts to `totals`.
    pub(super) fn drain(&self, totals: &mut Totals) {
        let take = |counter: &AtomicU32| u64::from(counter.swap(0, Relaxed));
        let buckets = totals.buckets.iter_mut().flatten();
        for (total, counter) in buckets.zip(self.buckets.iter().flatten()) {
            let calls = take(counter);
            *total += calls;
            totals.calls += calls;
        }
        for (total, counter) in totals.took_us.iter_mut().zip(&self.took_us) {
            *total = total.saturating_add(counter.swap(0, Relaxed));
        }
        for (total, counter) in totals.errors.iter_mut().zip(&self.errors) {
            *total += take(counter);
        }
        totals.calls += take(&self.untimed);
        totals.rate_limited += take(&self.rate_limited);
    }
}
