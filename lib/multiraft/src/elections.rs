//! Limits how many elections a store has under way at the same time.
//!
//! Slow elections cause additional work. If an election takes longer than a heartbeat interval, the candidate asks
//! for votes again, the voter that ranks next begins its own campaign, and the winner sends heartbeats until its
//! followers support it. This makes all elections slower still. So if many ranges need leaders at once, a store that
//! begins elections at a fixed rate may never recover. Instead, a store begins an election when another one ends.
//!
//! The limit adapts like the congestion window of TCP:
//!
//! - An election that ends soon increases the limit.
//! - An election that ends later, but before its deadline, does not change the limit: its messages have probably
//!   waited in a queue.
//! - An election that misses its deadline halves the limit. It no longer counts, so elections without any response do
//!   not block others.
//!
//! # Sources
//!
//! - The window: Jacobson, *Congestion Avoidance and Control*, 1988
//! - Detecting a queue before anything is lost: Brakmo and Peterson, *TCP Vegas*, 1995
//! - Overload that sustains itself: Bronson et al., *Metastable Failures in Distributed Systems*, 2021

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raft::multi::Hosted as _;
use raft::{Raft, RoleKind};

use crate::types::RangeId;

/// The limit before any election has ended.
const FIRST: usize = 16;
/// The lowest value of the limit.
const LEAST: usize = 8;

/// The elections that this store has under way.
#[derive(Debug)]
pub(crate) struct Elections {
    /// The elections that count, with their deadlines.
    under_way: BTreeMap<RangeId, Time>,
    /// The same elections in the order in which they began. Some of them may have ended.
    begun: VecDeque<(RangeId, Time)>,
    /// The current limit.
    at_once: usize,
    /// When the limit was last reached.
    full: Duration,
    /// When the limit was last reduced. Elections that began earlier do not reduce it again.
    slowed: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Time {
    begun: Duration,
    /// An election that ends by then increases the limit.
    soon: Duration,
    /// An election that has not ended by then is late.
    late: Duration,
}

impl Default for Elections {
    fn default() -> Elections {
        Elections {
            under_way: BTreeMap::new(),
            begun: VecDeque::new(),
            at_once: FIRST,
            full: Duration::ZERO,
            slowed: Duration::ZERO,
        }
    }
}

impl Elections {
    /// The replica of `range` begins a campaign. `messages` is how long the election takes if nothing delays it. It
    /// is late after another `patience`. A repeated campaign keeps its first deadlines.
    pub(crate) fn begin(
        &mut self,
        now: Duration,
        range: RangeId,
        messages: Duration,
        patience: Duration,
    ) {
        let unhindered = now + messages;
        let time =
            Time { begun: now, soon: unhindered + patience / 4, late: unhindered + patience };
        self.under_way.entry(range).or_insert_with(|| {
            self.begun.push_back((range, time));
            time
        });
    }

    /// Ends the election of `range` if `raft` no longer needs it.
    pub(crate) fn look_at(&mut self, now: Duration, range: RangeId, raft: &Raft) {
        if !self.under_way.is_empty() && is_over(raft) {
            self.end(now, range);
        }
    }

    /// Removes an election and increases the limit if it was fast, even if the candidate lost. Only elections during
    /// which the limit was reached count: the others do not show how the cluster behaves at the limit.
    fn end(&mut self, now: Duration, range: RangeId) {
        let is_quick = |time: Time| now <= time.soon && time.begun <= self.full;
        if self.under_way.remove(&range).is_some_and(is_quick) {
            self.at_once += 1;
        }
    }

    /// Whether another election may begin. `most` is an upper bound of the limit.
    pub(crate) fn has_room(&mut self, now: Duration, most: usize) -> bool {
        self.give_up_late(now);
        assert!(self.under_way.len() <= self.begun.len(), "every election has a time limit");
        self.at_once = self.at_once.min(most);
        let room = self.under_way.len() < self.at_once;
        if !room {
            self.full = now;
        }
        room
    }

    fn give_up_late(&mut self, now: Duration) {
        while let Some(&(range, time)) = self.begun.front() {
            let is_under_way = self.under_way.get(&range) == Some(&time);
            if is_under_way && now < time.late {
                break;
            }
            self.begun.pop_front();
            if is_under_way {
                self.under_way.remove(&range);
                if time.begun >= self.slowed {
                    self.slowed = now;
                    self.at_once = (self.at_once / 2).max(LEAST);
                }
            }
        }
    }
}

/// Whether an election has ended: the replica leads, has committed an entry of its term, and needs no heartbeats to
/// stay leader; or it lost; or it stopped campaigning.
fn is_over(raft: &Raft) -> bool {
    match raft.role() {
        RoleKind::Leader => raft.is_term_committed() && raft.has_quorum_support(),
        RoleKind::PreCandidate | RoleKind::Candidate => raft.has_refused_vote(),
        RoleKind::Follower => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Begins as many elections as the limit allows. Returns how many are under way.
    fn fill(
        elections: &mut Elections,
        now: Duration,
        ranges: &mut std::ops::RangeFrom<u64>,
    ) -> usize {
        while elections.has_room(now, 1_000) {
            let range = ranges.next().map(RangeId).expect("the range is unbounded");
            elections.begin(now, range, SECOND, SECOND * 4);
        }
        elections.under_way.len()
    }

    fn end_all(elections: &mut Elections, now: Duration) {
        for range in elections.under_way.keys().copied().collect::<Vec<_>>() {
            elections.end(now, range);
        }
    }

    #[test]
    fn a_range_counts_once_and_not_forever() {
        let mut elections = Elections::default();
        elections.begin(SECOND, RangeId(1), SECOND, SECOND);
        elections.begin(SECOND, RangeId(2), SECOND, SECOND * 2);
        elections.begin(SECOND * 2, RangeId(1), SECOND, SECOND);
        let room = [1, 2, 3, 4].map(|seconds| elections.has_room(SECOND * seconds, 2));
        assert_eq!([false, false, true, true], room);
        assert!(elections.under_way.is_empty() && elections.begun.is_empty());
    }

    #[test]
    fn the_limit_grows_after_fast_elections_and_halves_after_a_late_one() {
        let (mut elections, mut ranges) = (Elections::default(), 1..);
        assert_eq!(FIRST, fill(&mut elections, SECOND, &mut ranges));
        end_all(&mut elections, SECOND * 3);
        assert_eq!(FIRST * 2, fill(&mut elections, SECOND * 3, &mut ranges), "all were fast");
        end_all(&mut elections, SECOND * 6);
        assert_eq!(
            FIRST * 2,
            fill(&mut elections, SECOND * 6, &mut ranges),
            "none was fast or late"
        );
        assert_eq!(FIRST, fill(&mut elections, SECOND * 11, &mut ranges), "all were late");
        for late in 4..9 {
            fill(&mut elections, SECOND * 4 * late, &mut ranges);
        }
        assert_eq!(LEAST, elections.under_way.len());
    }

    #[test]
    fn single_elections_do_not_change_the_limit() {
        let (mut elections, mut ranges) = (Elections::default(), 1..);
        for _ in 0..100 {
            elections.begin(SECOND, RangeId(0), SECOND, SECOND);
            end_all(&mut elections, SECOND);
        }
        assert_eq!(FIRST, fill(&mut elections, SECOND, &mut ranges));
    }
}
