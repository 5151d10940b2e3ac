//! Decides whether and where a range should split by itself (P1, P2).
//!
//! **Size.** A worker thread searches for the key that divides the bytes evenly. If the smaller half would be tiny, for example because
//! the history of one key fills the range, there is no split, and no further search until the size has changed.
//!
//! **Load.** The leader samples the keys of its writes in one interval. Their median must then divide the writes of the *next* interval
//! evenly. One hot key fails this test, and so do keys that only grow, and transactions that would cross the boundary.

use std::time::Duration;

use bytes::Bytes;
use catalog::{BOUNDARY_BYTES_MAX, Placed, SplitMode};
use etcd::Request;

/// The smaller half must have at least this part of the size limit.
const SMALLER_HALF_SHARE: u64 = 8;
/// The number of keys from which a median is chosen.
const SAMPLES: u64 = 64;

/// What the leader does about the size of its range.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SizeStep {
    Rest,
    /// Writes a checkpoint, because the search ignores the memtables.
    Write,
    Search,
    Split(Bytes),
}

/// See the [module](self).
#[derive(Default)]
pub(in crate::core) struct SplitPolicy {
    /// `None` if the boundaries do not change by themselves.
    pub(super) range_bytes: Option<u64>,
    /// Whether this is an only range that splits just to save its disk.
    splits_only_for_space: bool,
    /// The leader sends no request before this time.
    pub(super) asks_at: Duration,
    last_search: Option<Box<Search>>,
    /// Whether the last complete search has found no key.
    pub(super) is_indivisible: bool,
    /// Only a hot range samples its writes.
    writes: Option<Box<WriteSample>>,
}

/// A search for the middle key.
struct Search {
    /// The size of the range when it began.
    stored_bytes: u64,
    /// `None` while it runs, or if no key divides the range.
    key: Option<Bytes>,
}

/// The writes of one interval.
#[derive(Default)]
struct WriteSample {
    /// One in this many writes adds its first key to the samples.
    stride: u64,
    count: u64,
    samples: Vec<Bytes>,
    /// The median of the previous interval.
    candidate: Bytes,
    /// The number of writes that have keys only before the candidate.
    before: u64,
    /// The number of writes that have keys only from the candidate on.
    after: u64,
}

impl SplitPolicy {
    pub(in crate::core) fn follow(&mut self, Placed { keyspace, range }: &Placed) {
        let mode = keyspace.settings.split();
        let is_automatic = mode != SplitMode::Never && !keyspace.rules.follows_members;
        let range_bytes = is_automatic.then(|| keyspace.effective_range_bytes());
        if self.range_bytes != range_bytes {
            self.range_bytes = range_bytes;
            self.forget();
        }
        self.splits_only_for_space =
            mode == SplitMode::OnDemand && !keyspace.is_split() && range.root().is_none();
    }

    /// The span has changed.
    pub(in crate::core) fn forget(&mut self) {
        self.last_search = None;
        self.is_indivisible = false;
        self.writes = None;
        self.asks_at = Duration::ZERO;
    }

    /// The size from which the range splits, on a disk with room for `disk_bytes`.
    pub(super) fn bytes_max(&self, disk_bytes: u64) -> Option<u64> {
        self.range_bytes
            .map(|bytes| if self.splits_only_for_space { bytes.max(disk_bytes / 4) } else { bytes })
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
    pub(in crate::core) fn count(&mut self, request: &Request) {
        let Some(writes) = &mut self.writes else { return };
        let mut first = None;
        let mut is_before = true;
        let mut is_after = true;
        request.visit_keys(|key, end| {
            first.get_or_insert(key);
            is_before &= key < writes.candidate && end != [0] && end <= writes.candidate;
            is_after &= key >= writes.candidate;
        });
        let Some(key) = first else { return };
        writes.before += u64::from(is_before);
        writes.after += u64::from(is_after);
        writes.count += 1;
        if writes.count % writes.stride == 0 && writes.count / writes.stride <= 2 * SAMPLES {
            writes.samples.push(Bytes::copy_from_slice(&key[..key.len().min(BOUNDARY_BYTES_MAX)]));
        }
    }

    /// Ends an interval with this number of `requests`. Returns the key at which a range that `is_hot` should split.
    pub(super) fn end_interval(&mut self, requests: u64, is_hot: bool) -> Option<Bytes> {
        let last = self.writes.take();
        if !is_hot || self.splits_only_for_space || self.range_bytes.is_none() {
            return None;
        }
        let WriteSample { count, mut samples, candidate, before, after, .. } =
            *last.unwrap_or_default();
        samples.sort();
        let median = samples.get(samples.len() / 2).cloned().unwrap_or_default();
        // An odd stride does not lock onto one of two alternating keys.
        self.writes = Some(
            WriteSample {
                stride: (requests / SAMPLES) | 1,
                candidate: median,
                ..WriteSample::default()
            }
            .into(),
        );
        // Each side has more than a quarter of the writes, and at most a tenth would become transactions over both.
        let is_even = 4 * before.min(after) > count && 10 * (before + after) >= 9 * count;
        // Any replica serves reads, so they gain nothing from a split.
        (is_even && 4 * count >= requests).then_some(candidate)
    }
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::DeleteRangeRequest;

    use super::*;

    fn policy() -> SplitPolicy {
        SplitPolicy { range_bytes: Some(800), ..SplitPolicy::default() }
    }

    /// The first split key in ten intervals. `span` returns the keys of the nth write.
    fn split_by_load(span: impl Fn(u64) -> (u64, u64)) -> Option<u64> {
        let mut policy = policy();
        let found = (0..10).find_map(|interval| {
            for (start, end) in (interval * 1000..(interval + 1) * 1000).map(&span) {
                let [key, range_end] =
                    [start, end].map(|key| Bytes::from(key.to_be_bytes().to_vec()));
                policy.count(&Request::DeleteRange(DeleteRangeRequest {
                    key,
                    range_end,
                    prev_kv: false,
                }));
            }
            policy.end_interval(1000, true)
        });
        found.map(|key| u64::from_be_bytes(key[..].try_into().unwrap()))
    }

    #[test]
    fn only_a_load_that_a_boundary_divides_causes_a_split() {
        let one = |key| (key, key + 1);
        let random = |nth| nth * 7919 % 1009;
        assert!((400..600).contains(&split_by_load(|nth| one(random(nth))).unwrap()));
        assert_eq!(
            split_by_load(|nth| one(if nth % 4 == 0 { random(nth) } else { 500 })),
            None,
            "a hot key"
        );
        assert_eq!(split_by_load(one), None, "keys that only grow");
        assert_eq!(
            split_by_load(|nth| (random(nth), random(nth) + 200)),
            None,
            "many writes would cross it"
        );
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
    fn on_demand_the_only_range_waits_for_a_quarter_of_the_disk() {
        assert_eq!(
            SplitPolicy { splits_only_for_space: true, ..policy() }.bytes_max(40_000),
            Some(10_000)
        );
        assert_eq!(policy().bytes_max(40_000), Some(800));
    }
}
