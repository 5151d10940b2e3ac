//! Finds the voters that do not keep up, on the leaders of their ranges.
//!
//! A node can answer all heartbeats while its replicas get no entries, for example if the network drops large packets. Such a replica
//! is of no use for a quorum. So a voter must keep proving its progress: it has a limited time to store what its leader has committed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft::{NodeId, RangeId};
use raft::LogIndex;

/// What a leader knows about the other voters of its range.
pub(crate) struct Followers {
    pub(crate) committed: LogIndex,
    /// The last entry that each has stored.
    pub(crate) matched: BTreeMap<NodeId, LogIndex>,
}

/// A voter that has lacked committed entries at the last check.
struct Debt {
    /// The entry that it must store, and the time until which.
    index: LogIndex,
    due: Duration,
    /// Whether it has missed its last deadline.
    is_late: bool,
    /// When this node has last led the range.
    led_at: Duration,
}

/// The voters that are behind, in the ranges that a shard leads or has just led.
#[derive(Default)]
pub(crate) struct Laggards(BTreeMap<(RangeId, NodeId), Debt>);

impl Laggards {
    /// Returns the nodes with a voter that needs longer than `patience` for a committed entry. It examines the `awake` ranges, and those
    /// in which a voter was behind. `observe` returns `None` for a range that this node does not lead.
    pub(crate) fn check(
        &mut self,
        now: Duration,
        patience: Duration,
        awake: impl Iterator<Item = RangeId>,
        observe: impl Fn(RangeId) -> Option<Followers>,
    ) -> BTreeSet<NodeId> {
        let ranges: BTreeSet<_> = self.0.keys().map(|&(range, _)| range).chain(awake).collect();
        let mut before = std::mem::take(&mut self.0);
        let mut led = BTreeSet::new();
        for range in ranges {
            let Some(Followers { committed, matched }) = observe(range) else { continue };
            led.insert(range);
            for (node, matched) in matched.into_iter().filter(|&(_, index)| index < committed) {
                let new =
                    Debt { index: committed, due: now + patience, is_late: false, led_at: now };
                let debt = match before.remove(&(range, node)) {
                    Some(old) if matched >= old.index => Debt { is_late: now > old.due, ..new },
                    Some(old) => Debt { is_late: old.is_late || now > old.due, led_at: now, ..old },
                    None => new,
                };
                self.0.insert((range, node), debt);
            }
        }
        // The next leader needs the same time to find that a voter is late.
        before.retain(|(range, _), debt| {
            !led.contains(range) && debt.is_late && now < debt.led_at + 2 * patience
        });
        self.0.append(&mut before);
        self.0.iter().filter(|(_, debt)| debt.is_late).map(|(&(_, node), _)| node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks one follower once a second, with a patience of 5 s. `progress` has the commit index and the follower's index at a second,
    /// while this node leads. Returns the seconds at which the follower is late.
    fn late_at(seconds: u64, progress: impl Fn(u64) -> Option<(u64, u64)>) -> Vec<u64> {
        let mut laggards = Laggards::default();
        let is_late = |&second: &u64| {
            let observe = |_| {
                let (committed, matched) = progress(second)?;
                let matched = [(NodeId(2), LogIndex(matched))].into();
                Some(Followers { committed: LogIndex(committed), matched })
            };
            let awake = (second == 0).then_some(RangeId(7)).into_iter();
            let [now, patience] = [second, 5].map(Duration::from_secs);
            !laggards.check(now, patience, awake, observe).is_empty()
        };
        (0..seconds).filter(is_late).collect()
    }

    #[test]
    fn a_follower_of_a_busy_leader_may_always_be_a_little_behind() {
        assert_eq!(late_at(60, |second| Some((second + 3, second))), []);
    }

    #[test]
    fn a_follower_that_advances_too_slowly_stays_late() {
        assert_eq!(late_at(60, |second| Some((second + 8, second))), Vec::from_iter(6..60));
    }

    #[test]
    fn a_follower_counts_again_as_soon_as_it_has_all_entries() {
        assert_eq!(late_at(60, |second| Some((9, if second < 8 { 1 } else { 9 }))), [6, 7]);
    }

    #[test]
    fn a_former_leader_remembers_until_its_successor_can_know() {
        assert_eq!(late_at(60, |second| (second < 8).then_some((9, 1))), Vec::from_iter(6..17));
    }
}
