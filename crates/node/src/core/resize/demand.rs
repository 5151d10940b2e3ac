//! Decides whether and where a range should split by itself (P1, P2).
//!
//! **Size.** A worker thread searches for the key that divides the bytes evenly. If the smaller half would be tiny, for example because
//! the history of one key fills the range, there is no split, and no further search until the size has changed.
//!
//! **Load.** The leader samples the keys of its writes in one interval. Their median must then divide the writes of the *next* interval
//! evenly. One hot key fails this test, and so do keys that only grow, and transactions that would cross the boundary.

use std::time::Duration;

use bytes::Bytes;
use catalog::{BOUNDARY_BYTES_MAX, KeyspaceId, Placed, SplitMode};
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
pub(in crate::core) struct Demand {
    /// `None` if the boundaries do not change by themselves.
    pub(super) range_bytes: Option<u64>,
    /// Whether this is an only range that splits just to save its disk.
    is_reluctant: bool,
    /// The leader sends no request before this time.
    pub(super) asks_at: Duration,
    /// The size at the last search, and its result.
    searched: Option<Box<(u64, Option<Bytes>)>>,
    /// Whether the last complete search has found no key.
    pub(super) is_indivisible: bool,
    writes: Option<Box<Writes>>,
}

/// The writes of one interval.
#[derive(Default)]
struct Writes {
    stride: u64,
    count: u64,
    samples: Vec<Bytes>,
    /// The median of the previous interval, and the number of writes that have keys only before it, and only from it on.
    candidate: Bytes,
    sides: [u64; 2],
}

impl Demand {
    pub(in crate::core) fn follow(&mut self, Placed { keyspace, range }: &Placed) {
        let mode = keyspace.resizes.mode();
        let is_automatic = mode != SplitMode::Never && keyspace.id() != KeyspaceId::DEFAULT;
        let range_bytes = is_automatic.then(|| keyspace.resizes.range_bytes());
        if std::mem::replace(&mut self.range_bytes, range_bytes) != range_bytes {
            self.forget();
        }
        self.is_reluctant =
            mode == SplitMode::OnDemand && !keyspace.is_split() && range.root().is_none();
    }

    /// The span has changed.
    pub(in crate::core) fn forget(&mut self) {
        (self.searched, self.writes, self.asks_at, self.is_indivisible) = Default::default();
    }

    /// The size from which the range splits, on a disk with room for `disk_bytes`.
    pub(super) fn bytes_max(&self, disk_bytes: u64) -> Option<u64> {
        self.range_bytes
            .map(|bytes| if self.is_reluctant { bytes.max(disk_bytes / 4) } else { bytes })
    }

    /// The next step of a range that is too large, and has `stored_bytes` in the engine.
    pub(super) fn size_step(&mut self, stored_bytes: u64) -> SizeStep {
        match self
            .searched
            .as_deref()
            .filter(|(before, _)| before.abs_diff(stored_bytes) <= before / 4)
        {
            _ if Some(stored_bytes) < self.range_bytes => SizeStep::Write,
            Some((_, key)) => key.clone().map_or(SizeStep::Rest, SizeStep::Split),
            None => {
                self.searched = Some((stored_bytes, None).into());
                SizeStep::Search
            }
        }
    }

    /// Takes the result of [`mvcc::View::middle_key`].
    pub(super) fn found(&mut self, middle: Option<(Bytes, u64)>) {
        if let Some(((_, key), range_bytes)) = self.searched.as_deref_mut().zip(self.range_bytes) {
            *key = middle
                .filter(|&(_, bytes)| bytes > range_bytes / SMALLER_HALF_SHARE)
                .map(|(key, _)| key);
            self.is_indivisible = key.is_none();
        }
    }

    /// The leader evaluates a request.
    pub(in crate::core) fn count(&mut self, request: &Request) {
        let Some(writes) = &mut self.writes else { return };
        let (mut first, mut is_before, mut is_after) = (None, true, true);
        request.visit_keys(|key, end| {
            first.get_or_insert(key);
            is_before &= key < writes.candidate && end != [0] && end <= writes.candidate;
            is_after &= key >= writes.candidate;
        });
        let Some(key) = first else { return };
        writes.sides =
            [writes.sides[0] + u64::from(is_before), writes.sides[1] + u64::from(is_after)];
        writes.count += 1;
        if writes.count % writes.stride == 0 && writes.count / writes.stride <= 2 * SAMPLES {
            writes.samples.push(Bytes::copy_from_slice(&key[..key.len().min(BOUNDARY_BYTES_MAX)]));
        }
    }

    /// Ends an interval with this number of `requests`. Returns the key at which a range that `is_hot` should split.
    pub(super) fn end_interval(&mut self, requests: u64, is_hot: bool) -> Option<Bytes> {
        let last = self.writes.take();
        if !is_hot || self.is_reluctant || self.range_bytes.is_none() {
            return None;
        }
        let Writes { count, mut samples, candidate, sides: [before, after], .. } =
            *last.unwrap_or_default();
        samples.sort();
        let median = samples.get(samples.len() / 2).cloned().unwrap_or_default();
        // An odd stride does not lock onto one of two alternating keys.
        self.writes = Some(
            Writes { stride: (requests / SAMPLES) | 1, candidate: median, ..Writes::default() }
                .into(),
        );
        let is_even = 4 * before.min(after) > count && 10 * (before + after) >= 9 * count;
        // Any replica serves reads, so they gain nothing from a split.
        (is_even && 4 * count >= requests).then_some(candidate)
    }
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::DeleteRangeRequest;

    use super::*;

    fn demand() -> Demand {
        Demand { range_bytes: Some(800), ..Demand::default() }
    }

    /// The first split key in ten intervals. `span` returns the keys of the nth write.
    fn split_by_load(span: impl Fn(u64) -> (u64, u64)) -> Option<u64> {
        let mut demand = demand();
        let found = (0..10).find_map(|interval| {
            for (start, end) in (interval * 1000..(interval + 1) * 1000).map(&span) {
                let [key, range_end] =
                    [start, end].map(|key| Bytes::from(key.to_be_bytes().to_vec()));
                demand.count(&Request::DeleteRange(DeleteRangeRequest {
                    key,
                    range_end,
                    prev_kv: false,
                }));
            }
            demand.end_interval(1000, true)
        });
        found.map(|key| u64::from_be_bytes(key[..].try_into().unwrap()))
    }

    #[test]
    fn only_a_load_that_a_boundary_divides_causes_a_split() {
        let (one, random) = (|key| (key, key + 1), |nth| nth * 7919 % 1009);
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
        let mut demand = demand();
        assert_eq!(
            [700, 1000, 1000].map(|bytes| demand.size_step(bytes)),
            [SizeStep::Write, SizeStep::Search, SizeStep::Rest]
        );
        demand.found(Some(("hot".into(), 50)));
        assert_eq!(
            [1200, 1300].map(|bytes| demand.size_step(bytes)),
            [SizeStep::Rest, SizeStep::Search]
        );
        demand.found(Some(("k".into(), 400)));
        assert_eq!(demand.size_step(1300), SizeStep::Split("k".into()));
    }

    #[test]
    fn on_demand_the_only_range_waits_for_a_quarter_of_the_disk() {
        assert_eq!(Demand { is_reluctant: true, ..demand() }.bytes_max(40_000), Some(10_000));
        assert_eq!(demand().bytes_max(40_000), Some(800));
    }
}
