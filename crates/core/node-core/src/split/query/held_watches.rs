//! Finds the data ranges that hold up the watches of this node (R6).
//!
//! A watch hub retries a failed query for as long as it has watchers of the range. So a range holds up watches from the first
//! query for events that it leaves unanswered, until it answers one or none has been asked for a while.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft::RangeId;

/// The times of the queries for events since the last answer of a range.
struct Unanswered {
    first: Duration,
    last: Duration,
}

/// See the [module](self).
#[derive(Default)]
pub(super) struct HeldWatches(BTreeMap<RangeId, Unanswered>);

impl HeldWatches {
    pub(super) fn asked(&mut self, now: Duration, range: RangeId) {
        self.0.entry(range).or_insert(Unanswered { first: now, last: now }).last = now;
    }

    pub(super) fn answered(&mut self, range: RangeId) {
        self.0.remove(&range);
    }

    /// The ranges that have not answered for `patience`. A query fails after `timeout`.
    pub(super) fn ranges(
        &mut self,
        now: Duration,
        patience: Duration,
        timeout: Duration,
    ) -> Vec<RangeId> {
        self.0.retain(|_, times| now < times.last + timeout + patience);
        self.0
            .iter()
            .filter(|(_, times)| now >= times.first + patience)
            .map(|(id, _)| *id)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_named_until_it_answers_or_is_no_longer_asked() {
        let mut held = HeldWatches::default();
        let s = Duration::from_secs;
        (1..=3).for_each(|range| held.asked(s(0), RangeId(range)));
        assert_eq!(held.ranges(s(2), s(3), s(7)), []);
        held.answered(RangeId(1));
        held.asked(s(7), RangeId(2));
        assert_eq!(held.ranges(s(8), s(3), s(7)), [RangeId(2), RangeId(3)]);
        assert_eq!(held.ranges(s(10), s(3), s(7)), [RangeId(2)]);
    }
}
