//! Automatic compaction.
//!
//! Each replica records the revisions of its keyspace, and the leader compacts it. A new replica or process has no recorded
//! revisions, which delays the compaction. It never causes an earlier one. The compactor forgets a keyspace that has nothing
//! to compact, so an idle one wakes at most until its last history is gone.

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
    /// The history that is older than this time. It may remain for a tenth longer, and at most for six minutes.
    Periodic(Duration),
    /// All but this number of revisions, every five minutes.
    Revision(i64),
}

#[derive(Default)]
struct History {
    revision: i64,
    compacted: i64,
    /// Different revisions, each with the time at which it was first sampled.
    samples: VecDeque<(Duration, i64)>,
}

impl History {
    /// Records the current revision. Returns the newest one that is older than the retention time.
    fn sample(&mut self, now: Duration, retention: Duration) -> i64 {
        if self.samples.back().is_none_or(|&(_, last)| last != self.revision) {
            self.samples.push_back((now, self.revision));
        }
        let old = self.samples.partition_point(|&(seen, _)| now.saturating_sub(seen) >= retention);
        self.samples.drain(..old.saturating_sub(1));
        if old == 0 { 0 } else { self.samples[0].1 }
    }
}

/// The keyspaces that have history to compact.
#[derive(Default)]
pub(in crate::core) struct Compactor {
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
        (history.revision, history.compacted) = (revision, compacted);
    }

    pub(in crate::core) fn forget(&mut self, range: RangeId) {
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
            (self.began, self.next) = (now, Some(RangeId::FIRST));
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
    fn many_keyspaces_take_turns() {
        let (mut compactor, mode) = (Compactor::default(), AutoCompaction::Revision(10));
        (2..302).for_each(|range| compactor.observe(mode, RangeId(range), 50, 0));
        assert_eq!(compactor.due(REVISION_INTERVAL / 2, mode), []);
        let counts = [(); 3].map(|()| compactor.due(REVISION_INTERVAL, mode).len());
        assert_eq!(counts, [256, 44, 0]);
    }
}
