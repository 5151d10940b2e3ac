//! Automatic compaction.
//!
//! Each replica samples the revisions of its keyspace, and the leader compacts it. A new replica or process takes its first samples from
//! the commit times, so a restart does not delay the compaction. Later samples use the monotonic clock. So revisions without a time, or
//! with one in the future, are compacted, too.
//!
//! The compactor forgets a keyspace that has nothing to compact, so an idle one wakes at most until its last history is gone.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use multiraft::RangeId;

const REVISION_INTERVAL: Duration = Duration::from_secs(5 * 60);
const SAMPLES_PER_RETENTION: u32 = 10;
const SAMPLE_INTERVAL_MAX: Duration = Duration::from_secs(6 * 60);

/// The maximum number of keyspaces that one call examines.
const KEYSPACES_AT_ONCE: usize = 256;

/// Which history the leader of a keyspace compacts on its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AutoCompaction {
    /// None.
    #[default]
    Off,
    /// The history that is older than this time. It may remain for a tenth longer, and at most for six minutes unless the
    /// node has restarted.
    Periodic(Duration),
    /// All but this number of revisions, every five minutes.
    Revision(i64),
}

#[derive(Default)]
struct History {
    revision: i64,
    compacted: i64,
    /// Revisions, in the order of the times at which they reach the retention time.
    samples: VecDeque<(Duration, i64)>,
    /// The newest revision that has reached it.
    expired: i64,
    has_read_commit_times: bool,
}

impl History {
    /// Records the current revision. Returns the newest one that is older than the retention time.
    fn sample(&mut self, now: Duration, retention: Duration) -> i64 {
        if self.samples.back().is_none_or(|&(_, last)| last != self.revision) {
            self.samples.push_back((now.saturating_add(retention), self.revision));
        }
        let old = self.samples.partition_point(|&(expires_at, _)| expires_at <= now);
        for (_, revision) in self.samples.drain(..old) {
            self.expired = self.expired.max(revision);
        }
        self.expired
    }
}

/// The keyspaces that have history to compact.
#[derive(Default)]
pub(crate) struct Compactor {
    histories: BTreeMap<RangeId, History>,
    /// When the last pass over them has begun, and where it continues.
    began: Duration,
    next: Option<RangeId>,
}

impl Compactor {
    pub(super) fn observe(
        &mut self,
        mode: AutoCompaction,
        range: RangeId,
        revision: i64,
        compacted: i64,
    ) {
        let newest = match mode {
            AutoCompaction::Off => return,
            AutoCompaction::Periodic(_) => revision,
            AutoCompaction::Revision(kept) => revision.saturating_sub(kept),
        };
        if newest <= compacted.max(1) {
            return self.forget(range);
        }
        let history = self.histories.entry(range).or_default();
        history.revision = revision;
        history.compacted = compacted;
    }

    /// Adds samples from before this process has observed a keyspace, once. `revision_of_age` returns its revision that long ago.
    pub(super) fn recall(
        &mut self,
        now: Duration,
        mode: AutoCompaction,
        range: RangeId,
        revision_of_age: impl Fn(Duration) -> Option<i64>,
    ) {
        let AutoCompaction::Periodic(retention) = mode else { return };
        let Some(history) = self.histories.get_mut(&range) else { return };
        if std::mem::replace(&mut history.has_read_commit_times, true) {
            return;
        }
        for number in 0..SAMPLES_PER_RETENTION {
            let left = retention / SAMPLES_PER_RETENTION * number;
            if let Some(revision) = revision_of_age(retention.saturating_sub(left)) {
                history.samples.push_back((now.saturating_add(left), revision));
            }
        }
        history.samples.make_contiguous().sort_unstable();
    }

    pub(crate) fn forget(&mut self, range: RangeId) {
        self.histories.remove(&range);
    }

    /// The ranges that their leaders should compact now, with the revisions.
    pub(super) fn due(&mut self, now: Duration, mode: AutoCompaction) -> Vec<(RangeId, i64)> {
        let interval = match mode {
            AutoCompaction::Periodic(time) => {
                (time / SAMPLES_PER_RETENTION).min(SAMPLE_INTERVAL_MAX)
            }
            AutoCompaction::Off | AutoCompaction::Revision(_) => REVISION_INTERVAL,
        };
        if self.next.is_none() && now >= self.began + interval {
            self.began = now;
            self.next = Some(RangeId::FIRST);
        }
        let Some(first) = self.next.take() else { return Vec::new() };
        let mut due = Vec::new();
        for (count, (&range, history)) in self.histories.range_mut(first..).enumerate() {
            if count == KEYSPACES_AT_ONCE {
                self.next = Some(range);
                break;
            }
            let revision = match mode {
                AutoCompaction::Periodic(retention) => history.sample(now, retention),
                AutoCompaction::Revision(kept) => history.revision.saturating_sub(kept),
                AutoCompaction::Off => 0,
            };
            due.extend((revision > history.compacted.max(1)).then_some((range, revision)));
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANGE: RangeId = RangeId(7);

    #[test]
    fn history_remains_for_the_retention_time() {
        let (mut compactor, mode) =
            (Compactor::default(), AutoCompaction::Periodic(Duration::from_secs(100)));
        let mut compacted = 0;
        // One write per second until second 150.
        for second in 1..400 {
            compactor.observe(mode, RANGE, second.min(150), compacted);
            for (_, revision) in compactor.due(Duration::from_secs(second.cast_unsigned()), mode) {
                assert_eq!(revision, second - 100);
                compacted = revision;
            }
        }
        assert_eq!(compacted, 150);
        assert!(compactor.histories.is_empty(), "an idle keyspace costs nothing");
    }

    #[test]
    fn a_restart_does_not_delay_the_compaction() {
        let mut compactor = Compactor::default();
        let mode = AutoCompaction::Periodic(Duration::from_secs(100));
        // The keyspace had one write per second before this process started.
        compactor.observe(mode, RANGE, 500, 0);
        compactor
            .recall(Duration::ZERO, mode, RANGE, |age| Some(500 - age.as_secs().cast_signed()));
        for (second, revision) in [(10, 410), (55, 450), (110, 500)] {
            assert_eq!(compactor.due(Duration::from_secs(second), mode), [(RANGE, revision)]);
        }
    }

    #[test]
    fn many_keyspaces_take_turns() {
        let (mut compactor, mode) = (Compactor::default(), AutoCompaction::Revision(10));
        (2..302).for_each(|range| compactor.observe(mode, RangeId(range), 50, 0));
        assert_eq!(compactor.due(REVISION_INTERVAL / 2, mode), []);
        let counts = [(); 3].map(|()| compactor.due(REVISION_INTERVAL, mode).len());
        assert_eq!(counts, [256, 44, 0]);
    }
}
