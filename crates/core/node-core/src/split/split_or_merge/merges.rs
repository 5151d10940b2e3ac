//! Decides which ranges should merge by themselves (P2). The leader of a sequencer observes their rows regularly.
//!
//! A range merges into its left neighbour if all of this holds:
//!
//! - A split by size or by load has created their boundary, and the range has no events (P6).
//! - Together they have less than a quarter of the size at which a range splits, or the range has no keys.
//! - For a *quiet period*, the range has had no write, and the neighbour has not been busy.
//!
//! So the result is neither large nor busy, and does not split again. The sequencer counts all writes that it decides, so compactions
//! hide none. A load may come in bursts, so a boundary that it has caused needs a long period. A merge that fails has copied keys
//! in vain, so each failure doubles the period.
//!
//! A size can also come in bursts: overwritten keys fill a range with history, and each compaction shrinks it again. So if the two
//! ranges have ever had that much *churn*, both must be without any write for the long period.
//!
//! Caveat: the observations are in memory. With a new leader, all periods begin again.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft::RangeId;

/// Two ranges merge if they have less than this part of the size at which a range splits.
const MERGED_SHARE: u64 = 4;
/// Two ranges have had much churn from this part of that size.
const CHURN_SHARE: u64 = 2;
/// The shortest quiet period, in election timeouts.
const QUIET_TIMEOUTS_MIN: u32 = 3;
/// The longest one, which is that of a boundary for load.
const QUIET_TIMEOUTS_MAX: u32 = 600;
/// A range is busy if its log grows by more entries than this in a second.
const BUSY_ENTRIES_PER_S: u32 = 10;
/// The maximum number of merges that a sequencer asks for at a time.
const MERGES_AT_ONCE: usize = 8;

/// Why a range begins where it does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Boundary {
    /// An operator or a rule wants it.
    Fixed,
    Size,
    Load,
}

/// What the sequencer knows about a data range.
#[derive(Clone, Copy, Debug)]
pub(super) struct RangeFacts {
    pub(super) id: RangeId,
    pub(super) size_bytes: u64,
    pub(super) keys: u64,
    pub(super) has_events: bool,
    /// The log index of its last decided write.
    pub(super) decided: u64,
}

impl RangeFacts {
    /// The growth since an earlier observation, unless created or deleted keys explain half of it.
    fn churn_since(&self, before: &Self) -> u64 {
        let growth_bytes = self.size_bytes.saturating_sub(before.size_bytes);
        let bytes_per_key = self.size_bytes / self.keys.max(1);
        let explained_bytes = self.keys.abs_diff(before.keys).saturating_mul(bytes_per_key);
        if explained_bytes < growth_bytes / 2 { growth_bytes } else { 0 }
    }
}

/// The recent writes of a range.
struct Activity {
    written_at: Duration,
    busy_at: Duration,
    /// By how much overwritten keys have made it grow, in total.
    churn_bytes: u64,
    /// Whether the sequencer has asked for its merge since its last write.
    is_asked: bool,
    /// The number of its merges that have failed.
    failures: u32,
}

/// Neighbouring ranges, as if they had merged.
#[derive(Clone, Copy)]
struct Run {
    size_bytes: u64,
    churn_bytes: u64,
    written_at: Duration,
    busy_at: Duration,
}

impl Run {
    fn of(range: &RangeFacts, activity: &Activity) -> Self {
        let Activity { churn_bytes, written_at, busy_at, .. } = *activity;
        Self { size_bytes: range.size_bytes, churn_bytes, written_at, busy_at }
    }

    fn with(self, next: Self) -> Self {
        Self {
            size_bytes: self.size_bytes.saturating_add(next.size_bytes),
            churn_bytes: self.churn_bytes.saturating_add(next.churn_bytes),
            written_at: self.written_at.max(next.written_at),
            busy_at: self.busy_at.max(next.busy_at),
        }
    }
}

/// The result of [`MergePolicy::choose`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Merges {
    /// The ranges that should merge into their left neighbours now, in key order.
    pub(super) due: Vec<RangeId>,
    /// Whether further ones only wait for the end of their quiet periods.
    pub(super) has_waiting: bool,
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct MergePolicy {
    /// The data ranges in key order, at the last observation.
    ranges: Vec<(RangeFacts, Activity)>,
    observed_at: Duration,
}

impl MergePolicy {
    /// Takes the facts about all data ranges, in key order.
    pub(super) fn observe(&mut self, now: Duration, ranges: Vec<RangeFacts>) {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.observed_at, now));
        // A single write is never a load, however short the interval is.
        let entries_max = 2 + elapsed.saturating_mul(BUSY_ENTRIES_PER_S).as_secs();
        let mut known: BTreeMap<_, _> =
            self.ranges.drain(..).map(|(range, activity)| (range.id, (range, activity))).collect();
        for range in ranges {
            let new = Activity {
                written_at: now,
                busy_at: now,
                churn_bytes: 0,
                is_asked: false,
                failures: 0,
            };
            let (before, mut activity) = known.remove(&range.id).unwrap_or((range, new));
            let entries = before.decided.abs_diff(range.decided);
            if entries > 0 {
                activity.written_at = now;
                activity.churn_bytes =
                    activity.churn_bytes.saturating_add(range.churn_since(&before));
                // The steps of a merge are writes. If it succeeds, the range disappears.
                if std::mem::take(&mut activity.is_asked) {
                    activity.failures = activity.failures.saturating_add(1);
                }
            }
            if entries > entries_max {
                activity.busy_at = now;
            }
            self.ranges.push((range, activity));
        }
    }

    /// The merges after the last observation, if ranges split at `range_bytes`. `boundary` describes the start of a range.
    pub(super) fn choose<E>(
        &mut self,
        range_bytes: u64,
        election_timeout: Duration,
        boundary: impl Fn(RangeId) -> Result<Boundary, E>,
    ) -> Result<Merges, E> {
        let mut merges = Merges::default();
        let Some(((first, first_activity), others)) = self.ranges.split_first_mut() else {
            return Ok(merges);
        };
        // The left neighbour, after the merges so far.
        let mut left = Run::of(first, first_activity);
        for (range, activity) in others {
            let own = Run::of(range, activity);
            let together = left.with(own);
            let is_small = range.keys == 0 || together.size_bytes < range_bytes / MERGED_SHARE;
            // An empty range has nothing to copy, and nothing for which the result could split at the same key.
            let has_churn = range.keys > 0 && together.churn_bytes >= range_bytes / CHURN_SHARE;
            let timeouts = if is_small && !range.has_events {
                activity.quiet_timeouts(boundary(range.id)?, has_churn)
            } else {
                None
            };
            let quiet_since =
                if has_churn { together.written_at } else { own.written_at.max(left.busy_at) };
            let is_due = timeouts
                .is_some_and(|count| quiet_since + count * election_timeout <= self.observed_at);
            if is_due && merges.due.len() < MERGES_AT_ONCE {
                merges.due.push(range.id);
                activity.is_asked = true;
                left = together;
            } else {
                merges.has_waiting |= timeouts.is_some();
                left = own;
            }
        }
        Ok(merges)
    }
}

impl Activity {
    /// The quiet period of the range, in election timeouts. `None` if it never merges by itself.
    fn quiet_timeouts(&self, boundary: Boundary, has_churn: bool) -> Option<u32> {
        let backed_off = QUIET_TIMEOUTS_MIN.saturating_mul(2_u32.saturating_pow(self.failures));
        match boundary {
            Boundary::Fixed => None,
            Boundary::Size if !has_churn => Some(backed_off.min(QUIET_TIMEOUTS_MAX)),
            Boundary::Size | Boundary::Load => Some(QUIET_TIMEOUTS_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A keyspace whose ranges split at 400 bytes, and whose client compacts all the time.
    struct Keyspace {
        policy: MergePolicy,
        ranges: Vec<RangeFacts>,
        boundary: Boundary,
        now: Duration,
    }

    impl Keyspace {
        fn new(boundary: Boundary, sizes: &[u64]) -> Self {
            let range = |(id, &size_bytes)| RangeFacts {
                id: RangeId(id),
                size_bytes,
                keys: size_bytes,
                has_events: false,
                decided: 0,
            };
            let ranges = (0..).zip(sizes).map(range).collect();
            Self { policy: MergePolicy::default(), ranges, boundary, now: Duration::ZERO }
        }

        /// A second passes, in which the ranges get these numbers of writes.
        fn second(&mut self, writes: &[u64]) -> Merges {
            self.now += SECOND;
            for (range, count) in self.ranges.iter_mut().zip(writes) {
                range.decided += count;
            }
            self.policy.observe(self.now, self.ranges.clone());
            self.policy.choose(400, SECOND, |_| Ok::<_, ()>(self.boundary)).unwrap()
        }

        /// The first merges within an hour, and the second in which they are due.
        fn first_merges(&mut self, writes: impl Fn(u64) -> [u64; 2]) -> Option<(u64, Vec<u64>)> {
            (0..3600).find_map(|second| {
                let due = self.second(&writes(second)).due;
                (!due.is_empty()).then(|| (second, due.iter().map(|id| id.0).collect()))
            })
        }
    }

    #[test]
    fn a_run_of_merges_stays_below_a_quarter() {
        let mut keyspace = Keyspace::new(Boundary::Size, &[30, 30, 30, 30, 69, 1, 300, 0]);
        assert_eq!(keyspace.first_merges(|_| [0, 0]), Some((3, vec![1, 2, 4, 7])));
    }

    #[test]
    fn fixed_boundaries_and_ranges_with_events_remain_and_let_the_sequencer_hibernate() {
        let mut fixed = Keyspace::new(Boundary::Fixed, &[1, 0]);
        let mut uncompacted = Keyspace::new(Boundary::Size, &[1, 0]);
        uncompacted.ranges[1].has_events = true;
        for _ in 0..1000 {
            assert_eq!(fixed.second(&[]), Merges::default());
            assert_eq!(uncompacted.second(&[]), Merges::default());
        }
        assert!(Keyspace::new(Boundary::Size, &[1, 0]).second(&[]).has_waiting);
    }

    #[test]
    fn a_written_range_or_a_busy_neighbour_prevents_the_merge() {
        for boundary in [Boundary::Size, Boundary::Load] {
            let merges = |writes| Keyspace::new(boundary, &[1, 0]).first_merges(|_| writes);
            assert_eq!(merges([0, 1]), None);
            assert_eq!(merges([50, 0]), None);
            assert!(merges([5, 0]).is_some());
        }
    }

    #[test]
    fn a_boundary_for_load_outlasts_the_pauses_between_bursts() {
        let bursts = |second| [if second % 300 == 0 && second <= 1200 { 1000 } else { 0 }; 2];
        let mut keyspace = Keyspace::new(Boundary::Load, &[1, 1]);
        assert_eq!(keyspace.first_merges(bursts), Some((1800, vec![1])));
    }

    /// The left range grows beyond the limit of 400 bytes, gaining this number of keys a second. Then it is small again.
    fn after_growth(keys_per_s: u64) -> Keyspace {
        let mut keyspace = Keyspace::new(Boundary::Size, &[1, 60]);
        keyspace.ranges[1].has_events = true;
        keyspace.second(&[]);
        for _ in 0..10 {
            keyspace.ranges[0].size_bytes += 40;
            keyspace.ranges[0].keys += keys_per_s;
            keyspace.second(&[1, 0]);
        }
        keyspace.ranges[0].size_bytes = 1;
        keyspace.ranges[0].keys = 1;
        keyspace.ranges[1].has_events = false;
        keyspace
    }

    #[test]
    fn a_range_that_its_history_has_filled_takes_no_keys_while_it_is_written() {
        let now_and_then = |second| [u64::from(second % 300 == 0 && second <= 1200), 0];
        assert_eq!(after_growth(0).first_merges(now_and_then), Some((1800, vec![1])));
        assert_eq!(after_growth(2).first_merges(now_and_then), Some((0, vec![1])));
    }

    #[test]
    fn each_failed_merge_doubles_the_period() {
        let mut keyspace = Keyspace::new(Boundary::Size, &[1, 1]);
        let one_step = |second| [u64::from(second == 0); 2];
        let periods = [(); 10].map(|()| keyspace.first_merges(one_step).unwrap().0);
        assert_eq!(periods, [3, 6, 12, 24, 48, 96, 192, 384, 600, 600]);
    }
}
