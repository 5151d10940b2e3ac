//! Automatic compaction.
//!
//! Each replica samples the revisions of its keyspace, and the leader compacts it. A new replica or process takes its first samples from
//! the commit times, so a restart does not delay the compaction. Later samples use the monotonic clock. So revisions without a time, or
//! with one in the future, are compacted, too.
//!
//! Each keyspace has its own [mode](AutoCompaction), or follows a default. The compactor remembers the revisions of every keyspace with
//! history, even if its mode is off. So a new mode also reaches a keyspace that hibernates. An idle keyspace wakes at most until its last
//! history is gone.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use catalog::AutoCompaction;
use multiraft::RangeId;

const REVISION_INTERVAL: Duration = Duration::from_secs(5 * 60);
const SAMPLES_PER_RETENTION: u32 = 10;
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(1);
const SAMPLE_INTERVAL_MAX: Duration = Duration::from_secs(6 * 60);

/// The maximum number of keyspaces that one call examines.
const KEYSPACES_AT_ONCE: usize = 256;

/// What the leader of a range should do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    /// Compact at this revision.
    Compact(i64),
    /// Wake the range, so that the compactor can [read its commit times](Compactor::recall) for a new mode.
    Wake,
}

#[derive(Default)]
struct History {
    revision: i64,
    compacted: i64,
    /// The setting of the keyspace, and the mode that applies.
    own: Option<AutoCompaction>,
    mode: AutoCompaction,
    /// Revisions, in the order of the times at which they reach the retention time.
    samples: VecDeque<(Duration, i64)>,
    /// The newest revision that has reached it.
    expired: i64,
    has_read_commit_times: bool,
    /// Whether the mode has changed since the commit times were read.
    has_new_mode: bool,
    /// Its time in [`Compactor::queue`], if it is there.
    due_at: Option<Duration>,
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

    /// When to examine the keyspace next. `None` if its mode leaves nothing to compact. The time is a multiple of the interval, so that
    /// a keyspace that is forgotten in between keeps its rhythm.
    fn next_turn(&self, now: Duration) -> Option<Duration> {
        let (newest, interval) = match self.mode {
            AutoCompaction::Off => return None,
            AutoCompaction::Periodic(time) => (self.revision, time / SAMPLES_PER_RETENTION),
            AutoCompaction::Revision(kept) => {
                (self.revision.saturating_sub(kept), REVISION_INTERVAL)
            }
        };
        let interval = interval.clamp(SAMPLE_INTERVAL_MIN, SAMPLE_INTERVAL_MAX);
        let past_ns = u64::try_from(now.as_nanos() % interval.as_nanos())
            .expect("an interval has at most minutes");
        let turn = (now + interval).saturating_sub(Duration::from_nanos(past_ns));
        (newest > self.compacted.max(1)).then_some(turn)
    }

    /// Moves the keyspace to this time in the queue, or removes it from there.
    fn schedule(&mut self, queue: &mut Queue, range: RangeId, at: Option<Duration>) {
        if let Some(old) = std::mem::replace(&mut self.due_at, at) {
            queue.remove(&(old, range));
        }
        if let Some(at) = at {
            queue.insert((at, range));
        }
    }

    /// Applies the keyspace's own mode, or else the default. The samples of another mode would expire at the wrong times.
    fn choose_mode(
        &mut self,
        now: Duration,
        queue: &mut Queue,
        range: RangeId,
        default: AutoCompaction,
    ) {
        let mode = self.own.unwrap_or(default);
        if mode != self.mode {
            self.mode = mode;
            self.samples.clear();
            self.expired = 0;
            self.has_read_commit_times = false;
            self.has_new_mode = true;
            self.schedule(queue, range, Some(now));
        }
    }
}

type Queue = BTreeSet<(Duration, RangeId)>;

/// The keyspaces that have history.
#[derive(Default)]
pub(crate) struct Compactor {
    /// The mode of the keyspaces without one of their own.
    default: AutoCompaction,
    histories: BTreeMap<RangeId, History>,
    /// The keyspaces whose mode may compact something, by the time of their next turn.
    queue: Queue,
}

impl Compactor {
    pub(super) fn set_default(&mut self, now: Duration, default: AutoCompaction) {
        if std::mem::replace(&mut self.default, default) != default {
            for (&range, history) in &mut self.histories {
                history.choose_mode(now, &mut self.queue, range, default);
            }
        }
    }

    /// Takes note of the setting of a keyspace, which may hibernate.
    pub(crate) fn set_own(&mut self, now: Duration, range: RangeId, own: Option<AutoCompaction>) {
        if let Some(history) = self.histories.get_mut(&range) {
            history.own = own;
            history.choose_mode(now, &mut self.queue, range, self.default);
        }
    }

    /// Takes note of the setting and the revisions of a keyspace that is awake.
    pub(super) fn observe(
        &mut self,
        now: Duration,
        range: RangeId,
        own: Option<AutoCompaction>,
        revision: i64,
        compacted: i64,
    ) {
        if revision <= compacted.max(1) {
            return self.forget(range);
        }
        let mode = own.unwrap_or(self.default);
        let history =
            self.histories.entry(range).or_insert_with(|| History { mode, ..History::default() });
        history.revision = revision;
        history.compacted = compacted;
        history.own = own;
        history.choose_mode(now, &mut self.queue, range, self.default);
        if history.due_at.is_none() {
            history.schedule(&mut self.queue, range, history.next_turn(now));
        }
    }

    /// Adds samples from before this process has observed a keyspace, once for each mode. `revision_of_age` returns its revision that
    /// long ago.
    pub(super) fn recall(
        &mut self,
        now: Duration,
        range: RangeId,
        revision_of_age: impl Fn(Duration) -> Option<i64>,
    ) {
        let Some(history) = self.histories.get_mut(&range) else { return };
        let AutoCompaction::Periodic(retention) = history.mode else { return };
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
        // An operator waits for the effect of a new mode.
        if std::mem::take(&mut history.has_new_mode) {
            history.schedule(&mut self.queue, range, Some(now));
        }
    }

    pub(crate) fn forget(&mut self, range: RangeId) {
        if let Some(mut history) = self.histories.remove(&range) {
            history.schedule(&mut self.queue, range, None);
        }
    }

    /// What the leaders of ranges should do now.
    pub(super) fn due(&mut self, now: Duration) -> Vec<(RangeId, Due)> {
        let mut due = Vec::new();
        for _ in 0..KEYSPACES_AT_ONCE {
            let Some(&(_, range)) = self.queue.first().filter(|&&(at, _)| at <= now) else { break };
            let history = self.histories.get_mut(&range).expect("a queued keyspace has a history");
            history.schedule(&mut self.queue, range, history.next_turn(now));
            let revision = match history.mode {
                AutoCompaction::Periodic(retention) => history.sample(now, retention),
                AutoCompaction::Revision(kept) => history.revision.saturating_sub(kept),
                AutoCompaction::Off => 0,
            };
            if revision > history.compacted.max(1) {
                due.push((range, Due::Compact(revision)));
            } else if history.has_new_mode && matches!(history.mode, AutoCompaction::Periodic(_)) {
                due.push((range, Due::Wake));
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANGE: RangeId = RangeId(7);
    const OTHER: RangeId = RangeId(8);

    fn at(second: i64) -> Duration {
        Duration::from_secs(second.cast_unsigned())
    }

    fn keeps(seconds: i64) -> AutoCompaction {
        AutoCompaction::Periodic(at(seconds))
    }

    /// Reads the commit times of a keyspace that had one write per second, up to revision 500.
    fn recall(compactor: &mut Compactor, now: Duration) {
        compactor.recall(now, RANGE, |age| Some(500 - age.as_secs().cast_signed()));
    }

    #[test]
    fn history_remains_for_the_retention_time() {
        let mut compactor = Compactor::default();
        let mut compacted = 0;
        // One write per second until second 150.
        for second in 1..400 {
            compactor.observe(at(second), RANGE, Some(keeps(100)), second.min(150), compacted);
            for (_, due) in compactor.due(at(second)) {
                compacted = second - 100;
                assert_eq!(due, Due::Compact(compacted));
            }
        }
        assert_eq!(compacted, 150);
        assert!(compactor.histories.is_empty(), "an idle keyspace costs nothing");
        assert!(compactor.queue.is_empty());
    }

    #[test]
    fn a_restart_does_not_delay_the_compaction() {
        let mut compactor = Compactor::default();
        compactor.observe(at(0), RANGE, Some(keeps(100)), 500, 0);
        recall(&mut compactor, at(0));
        for (second, revision) in [(10, 410), (55, 450), (110, 500)] {
            assert_eq!(compactor.due(at(second)), [(RANGE, Due::Compact(revision))]);
        }
    }

    #[test]
    fn many_keyspaces_take_turns() {
        let mut compactor = Compactor::default();
        compactor.set_default(at(0), AutoCompaction::Revision(10));
        (2..302).for_each(|range| compactor.observe(at(0), RangeId(range), None, 50, 0));
        assert_eq!(compactor.due(REVISION_INTERVAL / 2), []);
        let counts = [(); 3].map(|()| compactor.due(REVISION_INTERVAL).len());
        assert_eq!(counts, [256, 44, 0]);
    }

    #[test]
    fn a_new_default_reaches_hibernating_keyspaces_without_their_own_mode() {
        let mut compactor = Compactor::default();
        compactor.observe(at(0), RANGE, None, 500, 0);
        compactor.observe(at(0), OTHER, Some(AutoCompaction::Off), 500, 0);
        assert!(compactor.queue.is_empty());
        compactor.set_default(at(1), keeps(100));
        assert_eq!(compactor.due(at(1)), [(RANGE, Due::Wake)]);
        recall(&mut compactor, at(2));
        assert_eq!(compactor.due(at(2)), [(RANGE, Due::Compact(400))]);
        compactor.set_own(at(3), OTHER, Some(AutoCompaction::Revision(10)));
        assert_eq!(compactor.due(at(3)), [(OTHER, Due::Compact(490))]);
    }

    #[test]
    fn a_longer_retention_discards_the_samples_of_the_shorter_one() {
        let mut compactor = Compactor::default();
        compactor.observe(at(0), RANGE, Some(keeps(10)), 500, 0);
        recall(&mut compactor, at(0));
        assert_eq!(compactor.due(at(1)), [(RANGE, Due::Compact(491))]);
        compactor.set_own(at(2), RANGE, Some(keeps(1000)));
        compactor.recall(at(2), RANGE, |_| None);
        assert!((2..1002).all(|second| compactor.due(at(second)).is_empty()));
        assert_eq!(compactor.due(at(1100)), [(RANGE, Due::Compact(500))]);
    }
}
