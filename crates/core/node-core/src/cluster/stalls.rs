//! Finds the moves that make no progress, on the leaders of their ranges.
//!
//! A joining replica makes progress when it lacks fewer entries than ever before, or while its snapshot waits or is being sent.
//! The transport ends a snapshot that hangs. After several snapshots without a result, further ones do not count.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft::RangeId;
use raft::ReplicaId;

/// The number of snapshots that count as progress, until the replica catches up further.
const SNAPSHOTS_MAX: u32 = 3;

struct Joining {
    progressed_at: Duration,
    lag_min: u64,
    snapshots: u32,
}

/// The joining replicas of the ranges that this node leads.
#[derive(Default)]
pub(crate) struct Stalls(BTreeMap<(RangeId, ReplicaId), Joining>);

/// What a leader sees of a joining replica.
pub(crate) struct Progress {
    /// The number of committed entries that it lacks. `u64::MAX` if it has none.
    pub(crate) lag: u64,
    pub(crate) has_snapshot_under_way: bool,
}

impl Stalls {
    pub(crate) fn joins(&mut self, now: Duration, range: RangeId, id: ReplicaId) {
        let new = Joining { progressed_at: now, lag_min: u64::MAX, snapshots: 0 };
        self.0.entry((range, id)).or_insert(new);
    }

    pub(crate) fn snapshot_ended(&mut self, range: RangeId, id: ReplicaId) {
        self.0.entry((range, id)).and_modify(|one| one.snapshots = one.snapshots.saturating_add(1));
    }

    /// Returns all replicas, each with the time since its last progress. `observe` returns `None` for those that no longer
    /// join under this leader.
    pub(crate) fn check(
        &mut self,
        now: Duration,
        observe: impl Fn(RangeId, ReplicaId) -> Option<Progress>,
    ) -> Vec<(RangeId, ReplicaId, Duration)> {
        let mut all = Vec::new();
        self.0.retain(|&(range, id), one| {
            let Some(Progress { lag, has_snapshot_under_way }) = observe(range, id) else {
                return false;
            };
            if lag < one.lag_min {
                *one = Joining { progressed_at: now, lag_min: lag, snapshots: 0 };
            } else if has_snapshot_under_way && one.snapshots < SNAPSHOTS_MAX {
                one.progressed_at = now;
            }
            all.push((range, id, now.saturating_sub(one.progressed_at)));
            true
        });
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_snapshot_is_progress_but_repeated_ones_are_not() {
        let (mut stalls, range, id) = (Stalls::default(), RangeId(3), ReplicaId::new(104).unwrap());
        stalls.joins(Duration::ZERO, range, id);
        let stalled_s = |stalls: &mut Stalls, now_s, lag| {
            let seen = |_, _| Some(Progress { lag, has_snapshot_under_way: lag == u64::MAX });
            stalls.check(Duration::from_secs(now_s), seen)[0].2.as_secs()
        };
        assert_eq!(stalled_s(&mut stalls, 1000, u64::MAX), 0);
        (0..SNAPSHOTS_MAX).for_each(|_| stalls.snapshot_ended(range, id));
        assert_eq!(stalled_s(&mut stalls, 1010, u64::MAX), 10);
        assert_eq!(stalled_s(&mut stalls, 1020, 500), 0);
        assert_eq!(stalled_s(&mut stalls, 1030, 600), 10);
        assert_eq!(stalls.check(Duration::ZERO, |_, _| None), []);
    }
}
