//! Decides whether and where a range should split by itself (P1, P2).
//!
//! **Size.** A worker thread searches for the key that divides the bytes evenly. If the smaller half would be tiny, for example because
//! the history of one key fills the range, there is no split, and no further search until the size has changed.
//!
//! **Load.** The policy keeps the [samples](super::sample) of a hot range, and [`load`](super::load) decides.

use std::time::Duration;

use bytes::Bytes;
use catalog::{Placed, SplitMode};
use keyspace::Request;

use super::sample::WriteSample;

/// The smaller half must have at least this part of the size limit.
const SMALLER_HALF_SHARE: u64 = 8;

/// Less growth beyond the limit does no harm, however low that is.
const OUTGROWN_BYTES_MIN: u64 = 64 << 20;

/// What the leader does about the size of its range.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SizeStep {
    Rest,
    /// Flushes the memtables, because the search ignores them.
    Write,
    Search,
    Split(Bytes),
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct SplitPolicy {
    /// `None` if the boundaries do not change by themselves.
    pub(super) range_bytes: Option<u64>,
    /// Whether this is an only range whose size causes a split just to save its disk.
    splits_only_for_space: bool,
    /// The leader sends no request before this time.
    pub(super) asks_at: Duration,
    /// The size with which the range was first found too large, and since when it has grown by its limit in addition.
    excess_from_bytes: Option<u64>,
    outgrown_since: Option<Duration>,
    last_search: Option<Box<Search>>,
    /// Whether the last complete search has found no key.
    pub(super) is_indivisible: bool,
    /// Only a hot range samples its writes. These are the last two complete intervals, and the current one.
    samples: Vec<WriteSample>,
}

/// A search for the middle key.
struct Search {
    /// The size of the range when it began.
    stored_bytes: u64,
    /// `None` while it runs, or if no key divides the range.
    key: Option<Bytes>,
}

impl SplitPolicy {
    pub(crate) fn handle_records(&mut self, Placed { keyspace, range }: &Placed) {
        let mode = keyspace.settings.split();
        let is_automatic = mode != SplitMode::Never && !keyspace.rules.replicated_on_all_members;
        let range_bytes = is_automatic.then(|| keyspace.effective_range_bytes());
        if self.range_bytes != range_bytes {
            self.range_bytes = range_bytes;
            self.forget();
        }
        self.splits_only_for_space =
            mode == SplitMode::OnDemand && !keyspace.is_split() && range.sequencer().is_none();
    }

    /// The span has changed.
    pub(crate) fn forget(&mut self) {
        self.last_search = None;
        self.is_indivisible = false;
        self.excess_from_bytes = None;
        self.outgrown_since = None;
        self.stop_sampling();
        self.asks_at = Duration::ZERO;
    }

    /// The size from which the range splits, on a disk with free space for `disk_bytes`.
    pub(super) fn bytes_max(&self, disk_bytes: u64) -> Option<u64> {
        self.range_bytes
            .map(|bytes| if self.splits_only_for_space { bytes.max(disk_bytes / 4) } else { bytes })
    }

    /// Takes the size of the range. Only growth counts for backpressure, so that a lower limit delays no writes.
    pub(super) fn observe_size(&mut self, now: Duration, bytes: u64, bytes_max: u64) {
        let can_split = bytes > bytes_max && !self.is_indivisible;
        self.excess_from_bytes = can_split.then(|| self.excess_from_bytes.unwrap_or(bytes));
        let growth_bytes = self.excess_from_bytes.map_or(0, |from| bytes.saturating_sub(from));
        self.outgrown_since = (growth_bytes > bytes_max.max(OUTGROWN_BYTES_MIN))
            .then(|| self.outgrown_since.unwrap_or(now));
    }

    /// Since when the writes are faster than the split.
    pub(crate) fn outgrown_since(&self) -> Option<Duration> {
        self.outgrown_since
    }

    /// The next step of a range that is too large, and has `stored_bytes` in the engine.
    pub(super) fn size_step(&mut self, stored_bytes: u64) -> SizeStep {
        if self.range_bytes.is_some_and(|range_bytes| stored_bytes < range_bytes) {
            return SizeStep::Write;
        }
        // A result remains valid until the size has changed by a quarter.
        if let Some(search) = &self.last_search
            && search.stored_bytes.abs_diff(stored_bytes) <= search.stored_bytes / 4
        {
            return search.key.clone().map_or(SizeStep::Rest, SizeStep::Split);
        }
        self.last_search = Some(Box::new(Search { stored_bytes, key: None }));
        SizeStep::Search
    }

    /// Takes the result of [`mvcc::View::middle_key`].
    pub(super) fn found(&mut self, middle: Option<(Bytes, u64)>) {
        // The settings may have changed during the search.
        let (Some(search), Some(range_bytes)) = (&mut self.last_search, self.range_bytes) else {
            return;
        };
        search.key = match middle {
            Some((key, smaller_bytes)) if smaller_bytes > range_bytes / SMALLER_HALF_SHARE => {
                Some(key)
            }
            _ => None,
        };
        self.is_indivisible = search.key.is_none();
    }

    /// The leader evaluates a request.
    pub(crate) fn count(&mut self, request: &Request) {
        if let Some(sample) = self.samples.last_mut() {
            sample.add(request);
        }
    }

    pub(super) fn stop_sampling(&mut self) {
        self.samples = Vec::new();
    }

    /// Begins an interval at this revision of the keyspace. Returns the samples of the two before it.
    pub(super) fn next_sample(&mut self, revision: i64) -> Option<(&WriteSample, &WriteSample)> {
        self.samples.drain(..self.samples.len().saturating_sub(2));
        self.samples.push(WriteSample::new(revision));
        let [earlier, last, _] = &self.samples[..] else { return None };
        Some((earlier, last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy() -> SplitPolicy {
        SplitPolicy { range_bytes: Some(800), ..SplitPolicy::default() }
    }

    #[test]
    fn the_history_of_one_key_causes_no_split_and_few_searches() {
        let mut policy = policy();
        assert_eq!(
            [700, 1000, 1000].map(|bytes| policy.size_step(bytes)),
            [SizeStep::Write, SizeStep::Search, SizeStep::Rest]
        );
        policy.found(Some(("hot".into(), 50)));
        assert_eq!(
            [1200, 1300].map(|bytes| policy.size_step(bytes)),
            [SizeStep::Rest, SizeStep::Search]
        );
        policy.found(Some(("k".into(), 400)));
        assert_eq!(policy.size_step(1300), SizeStep::Split("k".into()));
    }

    #[test]
    fn only_growth_beyond_the_limit_outruns_a_split() {
        let mut policy = policy();
        let since = [(1, 5000), (2, 5400), (3, 5600), (4, 5700), (5, 400)].map(|(second, mib)| {
            policy.observe_size(Duration::from_secs(second), mib << 20, 512 << 20);
            policy.outgrown_since().map(|since| since.as_secs())
        });
        assert_eq!(since, [None, None, Some(3), Some(3), None]);
    }

    #[test]
    fn on_demand_the_only_range_waits_for_a_quarter_of_the_disk() {
        assert_eq!(
            SplitPolicy { splits_only_for_space: true, ..policy() }.bytes_max(40_000),
            Some(10_000)
        );
        assert_eq!(policy().bytes_max(40_000), Some(800));
    }
}
