//! Lets garbage collection keep pace with the writes that cause it.
//!
//! Each change makes one version obsolete. If memtable flushes always went first, a lasting load would leave no time to remove these
//! versions, and the disk would fill despite all compactions. So while there is garbage, each round of flushes *owes* the steps
//! for twice its changes, and the next round waits for them. If the engine cannot do both, the memtables grow, and
//! [`throttle`](super::throttle) slows the writers. The debt lapses when the next round is due by its time, which limits the length of the log.

use std::time::Duration;

/// One large deletion must not hold up the flushes for minutes.
const STEPS_MAX: u64 = 64;

/// See the [module](self).
#[derive(Default)]
pub(crate) struct CollectionDebt {
    /// The changes since the last round has begun.
    changes: u64,
    steps: u64,
    lapses_at: Duration,
}

impl CollectionDebt {
    pub(super) fn applied(&mut self, changes: u64) {
        self.changes += changes;
    }

    /// A round of flushes begins. A step of collection examines `step_changes`.
    pub(super) fn round_begins(&mut self, step_changes: usize, lapses_at: Duration) {
        self.lapses_at = lapses_at;
        self.steps =
            (2 * std::mem::take(&mut self.changes) / step_changes.max(1) as u64).min(STEPS_MAX);
    }

    /// Whether a step of collection must precede the next round. If so, the caller begins it.
    pub(super) fn take_step(&mut self, now: Duration) -> bool {
        let is_owed = self.steps > 0 && now < self.lapses_at;
        self.steps -= u64::from(is_owed);
        is_owed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_owes_twice_its_changes_within_a_limit() {
        let mut debt = CollectionDebt::default();
        let steps = [10, 5_000, 10_000_000, 0].map(|changes| {
            debt.applied(changes);
            debt.round_begins(1000, Duration::MAX);
            assert!(!debt.take_step(Duration::MAX));
            (0..).find(|_| !debt.take_step(Duration::ZERO))
        });
        assert_eq!(steps, [0, 10, STEPS_MAX, 0].map(Some));
    }
}
