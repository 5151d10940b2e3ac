//! Decides which split keyspaces are *busy*. The data ranges of a busy keyspace are spread over the nodes by their load. Other keyspaces
//! keep all their leaders on the node of the sequencer's leader.
//!
//! A keyspace becomes busy when the leader of one of its ranges is saturated. Spreading ends that saturation, so the end of the saturation
//! cannot be the signal to stop spreading. Instead, the sequencer's placement [stores](placement::Placement::saturated_at_per_s) the
//! request rate at which a node was saturated. The keyspace stops being busy when the sequencer's leader would get less than half of that
//! rate, even if it led all data ranges. Moves do not change this estimate, and a new controller finds the stored rate in the catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use placement::{Range, Role};

/// A keyspace stays busy until its load has been low for this time. The load also falls during splits, moves and elections.
const CALM_AFTER: Duration = Duration::from_secs(60);

/// See the [module](self).
#[derive(Clone, Default)]
pub(crate) struct BusyKeyspaces {
    /// The sequencers of the busy keyspaces whose load is low, and since when.
    low_since: BTreeMap<u64, Duration>,
}

/// The load of one split keyspace, in requests per second.
#[derive(Default)]
struct KeyspaceLoad {
    /// The total load of its data ranges.
    data: u64,
    /// The load of its sequencer and its data ranges, by the node that leads them.
    by_leader: BTreeMap<u64, u64>,
    /// The highest total load, over all keyspaces, of a node that leads a saturated range of this keyspace.
    saturated_at: Option<u64>,
}

impl BusyKeyspaces {
    /// Whether the next update would end the busy state of a keyspace.
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        self.low_since.values().any(|&since| now >= since + CALM_AFTER)
    }

    /// Updates the saturation rate in the placement of each sequencer. Returns the indexes in `ranges` of those that have changed.
    /// `saturated` has the ids of the ranges whose leaders are saturated.
    pub(crate) fn update(
        &mut self,
        now: Duration,
        ranges: &mut [Range],
        saturated: &BTreeSet<u64>,
    ) -> BTreeSet<usize> {
        let mut led = BTreeMap::<u64, u64>::new();
        for range in &*ranges {
            *led.entry(range.placement.leader).or_default() += range.load;
        }
        let mut keyspaces = BTreeMap::<u64, KeyspaceLoad>::new();
        for range in &*ranges {
            let (sequencer, data) = match range.role {
                Role::Whole => continue,
                Role::Sequencer => (range.id, 0),
                Role::Data { sequencer } => (sequencer, range.load),
            };
            let leader = range.placement.leader;
            let keyspace = keyspaces.entry(sequencer).or_default();
            keyspace.data += data;
            *keyspace.by_leader.entry(leader).or_default() += range.load;
            if saturated.contains(&range.id) {
                keyspace.saturated_at = keyspace.saturated_at.max(Some(led[&leader]));
            }
        }

        let were_low = std::mem::take(&mut self.low_since);
        let mut changed = BTreeSet::new();
        for (at, sequencer) in
            ranges.iter_mut().enumerate().filter(|(_, one)| one.role == Role::Sequencer)
        {
            let keyspace = &keyspaces[&sequencer.id];
            let home = sequencer.placement.leader;
            let load_at_home = led[&home] - keyspace.by_leader[&home] + keyspace.data;
            let stored = sequencer.placement.saturated_at_per_s;
            let next = match (stored, keyspace.saturated_at) {
                // Raise the limit only by more than a quarter, because each change is a write to the catalog.
                (Some(limit), Some(found)) if found <= limit + limit / 4 => stored,
                (_, Some(found)) => Some(found.max(1)),
                (Some(limit), None) if 2 * load_at_home < limit => {
                    let since = were_low.get(&sequencer.id).copied().unwrap_or(now);
                    self.low_since.insert(sequencer.id, since);
                    if now < since + CALM_AFTER { stored } else { None }
                }
                (_, None) => stored,
            };
            if next != stored {
                sequencer.placement.saturated_at_per_s = next;
                changed.insert(at);
            }
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use placement::Placement;

    use super::*;

    /// A sequencer and its two data ranges, and another keyspace. Node 1 leads all.
    fn ranges() -> Vec<Range> {
        let data = Role::Data { sequencer: 0 };
        let range = |(id, role)| Range {
            id,
            role,
            placement: Placement::bootstrapped(&[1, 2]),
            ..Range::default()
        };
        (0..).zip([Role::Sequencer, data, data, Role::Whole]).map(range).collect()
    }

    /// Gives each data range this load, and returns the stored limit.
    fn limit_after(
        (busy, ranges): &mut (BusyKeyspaces, Vec<Range>),
        now_s: u64,
        load: u64,
        is_saturated: bool,
    ) -> Option<u64> {
        ranges[1].load = load;
        ranges[2].load = load;
        let saturated = BTreeSet::from_iter(is_saturated.then_some(1));
        busy.update(Duration::from_secs(now_s), ranges, &saturated);
        ranges[0].placement.saturated_at_per_s
    }

    #[test]
    fn a_keyspace_is_busy_from_its_saturation_until_its_load_has_halved_for_a_minute() {
        let mut state = (BusyKeyspaces::default(), ranges());
        assert_eq!(limit_after(&mut state, 0, 100_000, false), None, "no rate is too high");
        assert_eq!(limit_after(&mut state, 5, 20, true), Some(40), "or too low");
        state.1[2].placement.leader = 2;
        for (now_s, load) in [(10, 20), (100, 10), (200, 9), (250, 10), (300, 9), (359, 0)] {
            assert_eq!(limit_after(&mut state, now_s, load, false), Some(40), "at {now_s}");
        }
        assert!(state.0.is_due(Duration::from_secs(360)));
        assert_eq!(limit_after(&mut state, 360, 9, false), None);
        assert_eq!(limit_after(&mut state, 361, 9, false), None);
        assert!(!state.0.is_due(Duration::from_secs(361)));
    }

    #[test]
    fn other_keyspaces_on_the_node_of_the_sequencer_count() {
        let mut state = (BusyKeyspaces::default(), ranges());
        state.1[3].load = 1000;
        assert_eq!(limit_after(&mut state, 0, 10, true), Some(1020));
        for now_s in [100, 200] {
            assert_eq!(limit_after(&mut state, now_s, 10, false), Some(1020));
        }
        state.1[3].placement.leader = 2;
        assert_eq!([300, 400].map(|s| limit_after(&mut state, s, 10, false)), [Some(1020), None]);
    }
}
