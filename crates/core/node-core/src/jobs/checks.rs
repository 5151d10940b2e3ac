//! The part of a node in corruption checks. [`keyspace::Check`] decides about their results.
//!
//! The leader of a range that is awake begins a check when one is due. Every replica then hashes its state, and reports the
//! hash until the range has counted it. A node hashes one state at a time.
//!
//! The state of a check keeps its memtables in memory, also after their flush. One hash can take hours. So if the waiting states
//! pin too much, the node leaves those checks to the other replicas.

use crate::ShardCount;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use keyspace::{Check, HashReport};
use multiraft::RangeId;
use mvcc::{View, WeakView};

/// The maximum number of states that wait for their hash. Each keeps old files of the engine. A node takes no part in further
/// checks.
const WAITING_MAX: usize = 256;

/// The number of checks that a node begins at once.
const CHECKS_AT_ONCE: usize = 8;

/// After a hash, a node begins no check for this many times as long as the hash took.
const PAUSE_FACTOR: u32 = 50;

/// The maximum number of times that a replica sends its hash.
const REPORT_ATTEMPTS: u32 = 10;

/// When the leader of a range begins a corruption check. Both times count from the last check, in whole seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckSchedule {
    /// After this time.
    pub interval: Option<Duration>,
    /// After this time, if the history was compacted meanwhile.
    pub after_compaction: Option<Duration>,
}

impl CheckSchedule {
    pub(super) fn is_due(&self, unix_time_s: u64, last: &Check, compacted: i64) -> bool {
        // The clock of the last leader may have been far ahead.
        let elapsed = Duration::from_secs(unix_time_s.abs_diff(last.began_s));
        let is_over = |time: Option<Duration>| time.is_some_and(|time| elapsed >= time);
        is_over(self.interval) || (compacted > last.compacted && is_over(self.after_compaction))
    }
}

/// The hashes that this node has yet to compute or to report.
#[derive(Default)]
pub(crate) struct Checks {
    waiting: VecDeque<(RangeId, HashReport, View)>,
    hashing: Option<(RangeId, WeakView)>,
    /// The memory that the states of all checks have pinned, as last measured.
    pinned_bytes: usize,
    /// When the last hash began.
    began_at: Duration,
    rests_until: Duration,
    /// For each report, when to send it, and how often it was sent.
    reports: BTreeMap<RangeId, (HashReport, Duration, u32)>,
    /// The ranges whose replicas differ without a majority for one hash.
    unclear: BTreeSet<RangeId>,
    hashes_computed: u64,
}

impl Checks {
    /// The latest check of a range has changed. `state` is the state directly after that change, if the replica had it.
    pub(crate) fn observe(
        &mut self,
        range: RangeId,
        replica: u64,
        check: &Check,
        state: Option<View>,
    ) {
        if check.is_unclear {
            self.unclear.insert(range);
        } else {
            self.unclear.remove(&range);
        }
        let is_needed = |report: &HashReport| {
            report.check == check.number && !check.hashes.contains_key(&replica)
        };
        if self.reports.get(&range).is_some_and(|(report, ..)| !is_needed(report)) {
            self.reports.remove(&range);
        }
        self.waiting.retain(|(other, report, _)| *other != range || is_needed(report));
        let begins =
            check.number > 0 && check.hashes.is_empty() && self.waiting.len() < WAITING_MAX;
        // After a full disk, a later compaction may already be in effect: see `mvcc::Job::omit_compacted`.
        if let Some(view) =
            state.filter(|view| begins && view.protected_from().0 <= check.protected_from)
        {
            self.waiting.push_back((
                range,
                HashReport { check: check.number, replica, ..HashReport::default() },
                view,
            ));
        }
    }

    /// Whether the range must stay awake for a report.
    pub(crate) fn concerns(&self, range: RangeId) -> bool {
        self.hashing.as_ref().is_some_and(|(hashed, _)| *hashed == range)
            || self.reports.contains_key(&range)
            || self.waiting.iter().any(|one| one.0 == range)
    }

    pub(crate) fn forget(&mut self, range: RangeId) {
        self.waiting.retain(|one| one.0 != range);
        self.reports.remove(&range);
        self.unclear.remove(&range);
    }

    /// The ranges that refuse writes, because their correct replica is unclear.
    pub(crate) fn unclear(&self) -> impl ExactSizeIterator<Item = RangeId> {
        self.unclear.iter().copied()
    }

    /// The number of hashes since the process started.
    pub(crate) fn hashes_computed(&self) -> u64 {
        self.hashes_computed
    }

    /// The memory of the written memtables that the states of checks keep.
    pub(crate) fn pinned_bytes(&self) -> usize {
        self.pinned_bytes
    }

    /// Gives up the waiting checks that pin the most, until the others pin at most `bytes_max`. Returns their states, which may be large.
    pub(super) fn limit_pinned(&mut self, bytes_max: usize) -> Vec<View> {
        let pinned = |view: &WeakView| view.flushed_memtables().iter().map(|one| one.bytes).sum();
        let mut sizes: Vec<usize> =
            self.waiting.iter().map(|(.., view)| pinned(&view.downgrade())).collect();
        let mut given_up = Vec::new();
        while sizes.iter().sum::<usize>() > bytes_max
            && let Some(largest) = (0..sizes.len()).max_by_key(|&at| sizes[at])
        {
            sizes.remove(largest);
            given_up.extend(self.waiting.remove(largest).map(|(.., view)| view));
        }
        let of_hash: usize = self.hashing.as_ref().map_or(0, |(_, view)| pinned(view));
        self.pinned_bytes = of_hash + sizes.iter().sum::<usize>();
        given_up
    }

    /// How many checks this node may begin now.
    pub(super) fn free_places(&self, now: Duration) -> usize {
        if self.hashing.is_none() && now >= self.rests_until { CHECKS_AT_ONCE } else { 0 }
    }

    /// The next state to hash, and its report without the hash.
    pub(super) fn next_hash(
        &mut self,
        now: Duration,
        may_begin: impl FnOnce() -> bool,
    ) -> Option<(RangeId, HashReport, View)> {
        if self.hashing.is_some() || self.waiting.is_empty() || !may_begin() {
            return None;
        }
        let next = self.waiting.pop_front()?;
        self.hashing = Some((next.0, next.2.downgrade()));
        self.began_at = now;
        Some(next)
    }

    /// Queues the report of a finished hash, and begins the pause. The pause grows with the number of shards, so that all shards together
    /// hash no more than one would.
    pub(super) fn hashed(
        &mut self,
        now: Duration,
        range: RangeId,
        report: HashReport,
        shards: ShardCount,
    ) {
        let hashed = self.hashing.take().map(|(range, _)| range);
        assert_eq!(hashed, Some(range), "one hash runs at a time");
        self.hashes_computed += 1;
        let factor = PAUSE_FACTOR * u32::try_from(shards.get()).expect("there are few shards");
        self.rests_until = now + factor * now.saturating_sub(self.began_at);
        self.reports.insert(range, (report, now, 0));
    }

    /// The reports to send now.
    pub(super) fn reports(&mut self, now: Duration, pause: Duration) -> Vec<(RangeId, HashReport)> {
        let mut due = Vec::new();
        self.reports.retain(|&range, (report, at, sent)| {
            if *at <= now {
                due.push((range, report.clone()));
                *at = now + pause;
                *sent += 1;
            }
            *sent < REPORT_ATTEMPTS
        });
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_is_due_after_the_interval_or_a_compaction() {
        let [interval, after_compaction] =
            [100, 10].map(|seconds| Some(Duration::from_secs(seconds)));
        let (schedule, last) = (
            CheckSchedule { interval, after_compaction },
            Check { began_s: 1000, compacted: 5, ..Check::default() },
        );
        let due = [(1050, 5), (1100, 5), (1005, 6), (1010, 6)]
            .map(|(time, compacted)| schedule.is_due(time, &last, compacted));
        assert_eq!(due, [false, true, false, true]);
    }

    #[test]
    fn a_report_is_resent_until_it_is_counted() {
        let (mut checks, range, second) = (Checks::default(), RangeId(7), Duration::from_secs(1));
        let mut check = Check { number: 3, ..Check::default() };
        let state =
            mvcc::State::open(std::sync::Arc::new(mvcc::engine::mem::MemEngine::new())).unwrap();
        checks.observe(range, 101, &check, Some(state.view()));
        let (_, report, _) = checks.next_hash(second / 2, || true).unwrap();
        checks.hashed(second, range, report, ShardCount::ONE);
        assert_eq!([1, 1, 2].map(|time| checks.reports(time * second, second).len()), [1, 0, 1]);
        assert_eq!([25, 26].map(|time| checks.free_places(time * second)), [0, CHECKS_AT_ONCE]);
        check.hashes.insert(101, 0);
        checks.observe(range, 101, &check, Some(state.view()));
        assert!(!checks.concerns(range));
        assert_eq!(checks.hashes_computed(), 1);
    }

    #[test]
    fn a_node_gives_up_the_waiting_checks_that_pin_the_most() {
        let mut checks = Checks::default();
        for (range, bytes) in [(7, 900_000), (8, 500_000), (9, 100_000)] {
            let engine = std::sync::Arc::new(mvcc::engine::mem::MemEngine::new());
            let mut state = mvcc::State::open(engine).unwrap();
            let revision = state.view().revision().next();
            let record = mvcc::Record::new(b"key", revision, revision, 1, &vec![0; bytes], None);
            let changes =
                vec![mvcc::Change { key: record.key(), record: Some(record), position: 0 }];
            let commit = Some(mvcc::Commit::new(revision, changes).into());
            state.apply(mvcc::Batch { index: 1, term: 1, commit, ..Default::default() });
            let check = Check { number: 1, ..Check::default() };
            checks.observe(RangeId(range), 101, &check, Some(state.view()));
            let done = state.freeze().unwrap().run().unwrap();
            drop(state.finish(done));
        }
        let _running = checks.next_hash(Duration::ZERO, || true).unwrap();
        assert_eq!(checks.limit_pinned(200_000).len(), 1);
        assert_eq!([7, 8, 9].map(|range| checks.concerns(RangeId(range))), [true, false, true]);
        assert_eq!(checks.pinned_bytes() / 100_000, 10);
    }

    #[test]
    fn a_range_counts_as_unclear_until_a_check_decides_or_its_replica_is_erased() {
        let (mut checks, unclear) =
            (Checks::default(), Check { is_unclear: true, ..Check::default() });
        for range in [7, 8, 8] {
            checks.observe(RangeId(range), 101, &unclear, None);
        }
        assert_eq!(checks.unclear().len(), 2);
        checks.observe(RangeId(7), 101, &Check::default(), None);
        checks.forget(RangeId(8));
        assert_eq!(checks.unclear().len(), 0);
    }
}
