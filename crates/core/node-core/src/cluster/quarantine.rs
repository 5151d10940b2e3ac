//! Keeps a replica that crashes its node from starting, so that the node can serve the other keyspaces.
//!
//! The driver counts the deaths that each range has caused, and passes them to the next process. After [`DEATHS_MAX`] of them, the
//! replica is *quarantined*:
//!
//! 1. The node does not start it. Its log and its state stay on the disk, so to its range it is like a node that is down.
//! 2. The node reports it to the catalog. Then all nodes show the problem, and send it no clients. The planner leaves it where it is.
//! 3. An administrator asks for a *retry*, which increases a counter in its placement. The node forgets the deaths, and starts it.
//!
//! A data replica cannot work without the sequencer on its node, so it is quarantined together with that sequencer.
//!
//! INVARIANT: The node starts a replica for a retry only after the driver has stored the new counter. Otherwise a crash of that
//! replica would let the next process see the same retry again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use control::Replay;
use multiraft::RangeId;
use raft::LogIndex;

/// A replica is quarantined after its node has died this often because of it.
pub const DEATHS_MAX: u32 = 2;

/// A shorter replay does not count as the cause of a kill. Most starts have one, and filling the memory of a node takes longer.
const REPLAY_MIN: Duration = Duration::from_millis(200);

/// What a node remembers about a range that has crashed it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Crashes {
    /// The deaths since the last retry.
    pub deaths: u32,
    /// The value of [`placement::Replica::retries`] at that retry.
    pub retries: u32,
}

/// Whether a replica may start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Start,
    /// The caller must ask again after the next output flush.
    Wait,
    Quarantine,
}

/// The ranges that have crashed this node, and those that it replays.
#[derive(Default)]
pub(crate) struct ReplicaQuarantine {
    crashes: BTreeMap<RangeId, Crashes>,
    /// Those that the driver has not stored yet.
    changed: BTreeSet<RangeId>,
    /// The ranges with the verdict [`Verdict::Wait`], before and after the flush for which they wait.
    waiting: BTreeSet<RangeId>,
    released: BTreeSet<RangeId>,
    /// The end of each log at the start, as long as the replica has not applied it.
    replay_ends: BTreeMap<RangeId, LogIndex>,
    /// Those of these ranges that are applying entries now, each with the first range of its keyspace, and since when.
    replaying: BTreeMap<RangeId, (RangeId, Duration)>,
}

impl ReplicaQuarantine {
    pub(crate) fn new(crashes: BTreeMap<RangeId, Crashes>) -> Self {
        Self { crashes, ..Self::default() }
    }

    /// A replica starts, and has yet to apply its log up to `end`.
    pub(crate) fn replay_begins(&mut self, range: RangeId, end: LogIndex) {
        self.replay_ends.insert(range, end);
    }

    pub(crate) fn replay(&self) -> Replay {
        let mut all = Replay::None;
        for (&suspect, &(first, since)) in &self.replaying {
            all = all.and(Replay::OneKeyspace { first, suspect, since });
            if all == Replay::Several {
                break;
            }
        }
        all
    }

    pub(crate) fn has_crashed(&self, range: RangeId) -> bool {
        self.crashes.contains_key(&range)
    }

    /// Decides about a replica. `causes` are its range and its sequencer, each with the retries in its placement.
    pub(crate) fn verdict(&mut self, range: RangeId, causes: &[(RangeId, u32)]) -> Verdict {
        let mut is_suspect = false;
        for &(cause, retries) in causes {
            // A replica that was quarantined with its sequencer also needs the counter. Otherwise this retry would erase its own first death.
            if retries == 0 && !self.has_crashed(cause) {
                continue;
            }
            let crashes = self.crashes.entry(cause).or_default();
            // After a restart, the catalog replays earlier values of the counter.
            if retries > crashes.retries {
                *crashes = Crashes { deaths: 0, retries };
                self.changed.insert(cause);
            }
            if crashes.deaths >= DEATHS_MAX {
                return Verdict::Quarantine;
            }
            is_suspect = true;
        }
        if is_suspect && !self.changed.is_empty() {
            self.waiting.insert(range);
            return Verdict::Wait;
        }
        Verdict::Start
    }

    /// The replica has ended.
    pub(crate) fn forget(&mut self, range: RangeId) {
        if self.crashes.remove(&range).is_some() {
            self.changed.insert(range);
        }
        self.replay_ends.remove(&range);
        self.replaying.remove(&range);
    }

    /// A replica in another shard has ended. That shard tells the driver.
    pub(crate) fn forget_copy(&mut self, range: RangeId) {
        self.crashes.remove(&range);
    }

    /// Ends a turn. Returns what the driver must store before the next one.
    pub(crate) fn flush(&mut self) -> Vec<(RangeId, Option<Crashes>)> {
        self.released.append(&mut self.waiting);
        let mut changes = Vec::new();
        while let Some(range) = self.changed.pop_first() {
            changes.push((range, self.crashes.get(&range).copied()));
        }
        changes
    }

    pub(crate) fn has_released(&self) -> bool {
        !self.released.is_empty()
    }

    /// The ranges that need a new verdict.
    pub(crate) fn take_released(&mut self) -> BTreeSet<RangeId> {
        std::mem::take(&mut self.released)
    }

    /// Records the progress of a replica whose keyspace has the `first` range. A replica that waits for a leader or for its sequencer is
    /// not applying.
    pub(crate) fn observe(
        &mut self,
        now: Duration,
        (range, first): (RangeId, RangeId),
        applied: LogIndex,
        is_applying: bool,
    ) {
        let Some(&end) = self.replay_ends.get(&range) else { return };
        if applied >= end {
            self.replay_ends.remove(&range);
        }
        if applied < end && is_applying {
            self.replaying.entry(range).or_insert((first, now));
        } else {
            self.replaying.remove(&range);
        }
    }

    /// Returns the range to blame for a kill, if only one keyspace is replaying its logs in this shard and the `others`, and has done so
    /// for [`REPLAY_MIN`].
    pub(crate) fn replayed_alone(&self, now: Duration, others: Replay) -> Option<RangeId> {
        let Replay::OneKeyspace { suspect, since, .. } = self.replay().and(others) else {
            return None;
        };
        (now >= since + REPLAY_MIN).then_some(suspect)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEQUENCER: RangeId = RangeId(5);
    const DATA: RangeId = RangeId(6);

    fn after(deaths: u32, retries: u32) -> ReplicaQuarantine {
        ReplicaQuarantine::new([(SEQUENCER, Crashes { deaths, retries })].into())
    }

    #[test]
    fn the_second_death_quarantines_a_sequencer_with_its_data_ranges() {
        assert_eq!(after(1, 0).verdict(SEQUENCER, &[(SEQUENCER, 0)]), Verdict::Start);
        assert_eq!(after(2, 0).verdict(SEQUENCER, &[(SEQUENCER, 0)]), Verdict::Quarantine);
        assert_eq!(after(2, 0).verdict(DATA, &[(DATA, 0), (SEQUENCER, 0)]), Verdict::Quarantine);
        assert_eq!(after(2, 0).verdict(DATA, &[(DATA, 0)]), Verdict::Start);
    }

    #[test]
    fn a_retry_is_stored_before_it_begins_and_counts_once() {
        let mut quarantine = after(2, 0);
        assert_eq!(quarantine.verdict(DATA, &[(DATA, 1), (SEQUENCER, 1)]), Verdict::Wait);
        assert_eq!(quarantine.verdict(SEQUENCER, &[(SEQUENCER, 1)]), Verdict::Wait);
        assert!(!quarantine.has_released());
        let retried = Crashes { deaths: 0, retries: 1 };
        assert_eq!(quarantine.flush(), [(SEQUENCER, Some(retried)), (DATA, Some(retried))]);
        assert_eq!(quarantine.take_released(), [SEQUENCER, DATA].into());
        assert_eq!(quarantine.verdict(SEQUENCER, &[(SEQUENCER, 1)]), Verdict::Start);

        for replayed in [0, 1] {
            assert_eq!(
                after(2, 1).verdict(SEQUENCER, &[(SEQUENCER, replayed)]),
                Verdict::Quarantine
            );
        }
    }

    #[test]
    fn only_a_long_replay_of_one_keyspace_is_a_suspect() {
        let (other, start) = (RangeId(9), Duration::ZERO);
        let ends = [SEQUENCER, DATA, other].map(|range| (range, LogIndex(9)));
        let mut quarantine =
            ReplicaQuarantine { replay_ends: ends.into(), ..ReplicaQuarantine::default() };
        for ranges in [(SEQUENCER, SEQUENCER), (DATA, SEQUENCER), (other, other)] {
            quarantine.observe(start, ranges, LogIndex(3), true);
        }
        assert_eq!(quarantine.replayed_alone(REPLAY_MIN, Replay::None), None);
        quarantine.observe(start, (other, other), LogIndex(3), false);
        assert_eq!(quarantine.replayed_alone(REPLAY_MIN, Replay::None), Some(SEQUENCER));
        quarantine.observe(start, (SEQUENCER, SEQUENCER), LogIndex(9), true);
        assert_eq!(
            [start, REPLAY_MIN].map(|now| quarantine.replayed_alone(now, Replay::None)),
            [None, Some(DATA)]
        );
        for (first, expected) in [(SEQUENCER, Some(SEQUENCER)), (other, None)] {
            let in_other_shard = Replay::OneKeyspace { first, suspect: other, since: start };
            assert_eq!(quarantine.replayed_alone(REPLAY_MIN, in_other_shard), expected);
        }
    }
}
