//! Which attempts may run in a range at the same time (T3).
//!
//! The first attempt of a transaction is optimistic, and shares its ranges with others. Each later attempt is exclusive. The coordinator
//! takes all locks of an attempt at once, so there are no deadlocks. The locks exist only in its memory, and safety does not depend on them.

use std::collections::BTreeMap;

use super::RangeId;

/// How an attempt uses its ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockMode {
    Shared,
    Exclusive,
}

struct Lock {
    mode: LockMode,
    /// At least one.
    attempts: usize,
}

/// The ranges that have running attempts.
#[derive(Default)]
pub(super) struct RangeLocks(BTreeMap<RangeId, Lock>);

impl RangeLocks {
    pub(super) fn is_available(&self, range: RangeId, mode: LockMode) -> bool {
        self.0
            .get(&range)
            .is_none_or(|lock| lock.mode == LockMode::Shared && mode == LockMode::Shared)
    }

    pub(super) fn acquire(&mut self, range: RangeId, mode: LockMode) {
        assert!(self.is_available(range, mode), "T3: an exclusive attempt is alone in its ranges");
        self.0.entry(range).or_insert(Lock { mode, attempts: 0 }).attempts += 1;
    }

    pub(super) fn release(&mut self, range: RangeId) {
        let lock = self.0.get_mut(&range).expect("the attempt has locked its ranges");
        lock.attempts -= 1;
        if lock.attempts == 0 {
            self.0.remove(&range);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LockMode::{Exclusive, Shared};
    use super::*;

    #[test]
    fn an_exclusive_attempt_waits_for_all_others_and_then_excludes_them() {
        let mut locks = RangeLocks::default();
        locks.acquire(RangeId(1), Shared);
        locks.acquire(RangeId(1), Shared);
        locks.release(RangeId(1));
        assert!(!locks.is_available(RangeId(1), Exclusive));
        locks.release(RangeId(1));
        locks.acquire(RangeId(1), Exclusive);
        assert!(!locks.is_available(RangeId(1), Shared));
        assert!(locks.is_available(RangeId(2), Exclusive));
    }
}
