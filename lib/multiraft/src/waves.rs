//! Divides work that concerns many replicas into waves.
//!
//! When one of three stores fails, a third of all replicas lose their leader and must campaign. When the store
//! returns, as many leaders ask it for support again. And when a cluster starts, the election timeouts of all
//! replicas end within the same second. If a store did all this at once, it could do nothing else meanwhile, and its
//! peers would be overloaded. So it does a limited amount of work per wave, with a pause between two waves. There are
//! three kinds of work:
//!
//! - *Sweeps* notify replicas of a change between this store and another. A sweep visits the ranges in order,
//!   beginning with the lowest, which contain system data. There are at most two sweeps for each other store: whether
//!   it supports this one, and in which epochs this one has withdrawn its support. If the state changes again during
//!   a sweep, the sweep continues from its current range with the new state, until it has visited all ranges. Waves
//!   alternate between sweeps, and prefer those about withdrawn support. So a store that fails and returns repeatedly
//!   does not delay notifications about another one that has failed.
//! - *Campaigns* of replicas whose time has come. Those that have waited longest go first, so a range that fails
//!   repeatedly does not delay others. Among those that wait equally long, the replicas for which this store ranks
//!   first go first. Ranges with a high priority precede all others, and do not wait for other elections (module
//!   `elections`).
//! - *Releases* are resent: a former leader informs its followers that it has ended its leadership, until they
//!   respond.
//!
//! Safety never depends on the time of a wave. A lease depends on the support between stores, and a replica asks its
//! store whether it may still support its leader before it votes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use raft::Term;

use crate::liveness::Epoch;
use crate::types::{NodeId, RangeId};

/// A change in the support between this store and another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SupportUpdate {
    /// This store has withdrawn its support for the node, up to and including this epoch.
    Withdrawn(NodeId, Epoch),
    /// The support of the node for this store has expired.
    Lapsed(NodeId),
    /// The node supports this store in this epoch.
    Gained(NodeId, Epoch),
    /// The node sends support that expires before it arrives, for example because its disk is slow. Or it is new, and gives none yet.
    Late(NodeId),
}

impl SupportUpdate {
    /// Whether this change makes `older` obsolete.
    fn replaces(self, older: SupportUpdate) -> bool {
        match (self, older) {
            (SupportUpdate::Withdrawn(node, _), SupportUpdate::Withdrawn(other, _))
            | (SupportUpdate::Late(node), SupportUpdate::Late(other)) => node == other,
            (SupportUpdate::Withdrawn(..) | SupportUpdate::Late(_), _)
            | (_, SupportUpdate::Withdrawn(..) | SupportUpdate::Late(_)) => false,
            _ => self.node() == older.node(),
        }
    }

    fn node(self) -> NodeId {
        let (SupportUpdate::Withdrawn(node, _)
        | SupportUpdate::Lapsed(node)
        | SupportUpdate::Gained(node, _)
        | SupportUpdate::Late(node)) = self;
        node
    }
}

/// A change that the store is reporting to all its replicas.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sweep {
    pub(crate) update: SupportUpdate,
    /// The last range that the sweep has visited.
    at: Option<RangeId>,
    /// The sweep ends after this range. `None` if it began with the first range.
    from: Option<RangeId>,
    /// Whether the sweep has continued from the first range after it reached the last one.
    around: bool,
}

impl Sweep {
    /// Returns the next range to visit, or `None` at the end. `next_after` returns the range after another one.
    pub(crate) fn advance(
        &mut self,
        next_after: impl Fn(Option<RangeId>) -> Option<RangeId>,
    ) -> Option<RangeId> {
        let mut next = next_after(self.at);
        if next.is_none() && !self.around {
            self.around = true;
            next = next_after(None);
        }
        if self.around && next > self.from {
            return None;
        }
        self.at = next;
        next
    }
}

/// A campaign that is scheduled for a certain time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retry {
    /// A replica that has lost campaigns again. The number is how many attempts may follow.
    Again(u8),
    /// A replica campaigns if the one on the store that ranks before it has not done so. If the term has changed by
    /// then, another replica has campaigned.
    Next(Term),
}

#[derive(Debug, Default)]
pub(crate) struct Waves {
    /// Sweeps in the order of their turns. `INVARIANT:` there are at most two for each other store.
    sweeps: VecDeque<Sweep>,
    /// Campaigns whose election timeout has passed, ordered by the second in which it passed and by the rank of this
    /// store. Because of the rank, two stores begin with different ranges. Urgent ones have `None`, so they are first.
    due: BTreeSet<(Option<(u64, u32)>, RangeId)>,
    /// The ranges with a high priority.
    pub(crate) urgent: BTreeSet<RangeId>,
    /// The times of scheduled campaigns. `INVARIANT:` there is at most one for each range, and `retry` contains it,
    /// too.
    retries: BTreeSet<(Duration, RangeId)>,
    retry: BTreeMap<RangeId, (Duration, Retry)>,
    /// Ranges that cannot win an election because the remaining stores are no quorum.
    parked: BTreeSet<RangeId>,
    /// When former leaders resend their release.
    releases: BTreeSet<(Duration, RangeId)>,
    next_wave: Duration,
    waves: u64,
}

impl Waves {
    pub(crate) fn tell(&mut self, update: SupportUpdate) {
        let older = self.sweeps.iter_mut().find(|sweep| update.replaces(sweep.update));
        let Some(older) = older else {
            self.sweeps.push_back(Sweep { update, at: None, from: None, around: false });
            return;
        };
        let update = match (older.update, update) {
            (SupportUpdate::Withdrawn(_, before), SupportUpdate::Withdrawn(node, epoch)) => {
                SupportUpdate::Withdrawn(node, before.max(epoch))
            }
            _ => update,
        };
        *older = Sweep { update, at: older.at, from: older.at, around: false };
    }

    /// Returns the sweep whose turn it is. Three of four waves prefer sweeps about withdrawn support, because the
    /// ranges that they visit have no leader. The others only save heartbeats.
    pub(crate) fn next_sweep(&mut self) -> Option<Sweep> {
        let urgent = |sweep: &Sweep| matches!(sweep.update, SupportUpdate::Withdrawn(..));
        let first = self.sweeps.iter().position(urgent).filter(|_| !self.waves.is_multiple_of(4));
        self.sweeps.remove(first.unwrap_or(0))
    }

    /// Puts an unfinished sweep behind the others.
    pub(crate) fn sweep_again(&mut self, sweep: Sweep) {
        assert!(
            self.sweeps.iter().all(|other| !sweep.update.replaces(other.update)),
            "a store has one sweep of each kind"
        );
        self.sweeps.push_back(sweep);
    }

    pub(crate) fn release_at(&mut self, at: Duration, range: RangeId) {
        self.releases.insert((at, range));
    }

    pub(crate) fn next_release(&mut self, now: Duration) -> Option<RangeId> {
        let &(at, range) = self.releases.first()?;
        if at > now {
            return None;
        }
        self.releases.pop_first();
        Some(range)
    }

    pub(crate) fn campaign_due(&mut self, since: Duration, rank: u32, range: RangeId) {
        let place = (!self.urgent.contains(&range)).then_some((since.as_secs(), rank));
        self.due.insert((place, range));
    }

    /// Returns the next campaign whose election timeout has passed. If `room` is false, only urgent ranges may
    /// begin.
    pub(crate) fn next_due(&mut self, room: bool) -> Option<RangeId> {
        let &(place, range) = self.due.first()?;
        if !room && place.is_some() {
            return None;
        }
        self.due.pop_first();
        Some(range)
    }

    /// Schedules a campaign. It replaces one that was scheduled for the same range before.
    pub(crate) fn retry_at(&mut self, at: Duration, range: RangeId, retry: Retry) {
        if let Some((before, _)) = self.retry.insert(range, (at, retry)) {
            self.retries.remove(&(before, range));
        }
        self.retries.insert((at, range));
        assert_eq!(self.retries.len(), self.retry.len(), "a range has one scheduled campaign");
    }

    /// Returns the next scheduled campaign. If `room` is false, only urgent ranges may begin.
    pub(crate) fn next_retry(&mut self, now: Duration, room: bool) -> Option<(RangeId, Retry)> {
        let is_due = |&(at, _): &(Duration, RangeId)| at <= now;
        let mut urgent =
            self.urgent.iter().filter_map(|&range| Some((self.retry.get(&range)?.0, range)));
        let first = self.retries.first().copied().filter(|_| room);
        let next = urgent.find(is_due).or(first.filter(is_due))?;
        self.retries.remove(&next);
        let (at, retry) = self.retry.remove(&next.1).expect("both maps have the campaign");
        assert_eq!(at, next.0, "both maps have the same time");
        Some((next.1, retry))
    }

    pub(crate) fn park(&mut self, range: RangeId) {
        self.parked.insert(range);
    }

    /// Returns all parked ranges and removes them.
    pub(crate) fn unpark(&mut self) -> BTreeSet<RangeId> {
        std::mem::take(&mut self.parked)
    }

    /// Whether scheduled campaigns precede those whose election timeout has passed. This alternates between waves.
    pub(crate) fn retries_first(&self) -> bool {
        self.waves.is_multiple_of(2)
    }

    /// The time of the next wave, or `None` if there is no work.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        let work = !self.sweeps.is_empty() || !self.due.is_empty();
        let retry = self.retries.first().map(|&(at, _)| at.max(self.next_wave));
        let release = self.releases.first().map(|&(at, _)| at.max(self.next_wave));
        work.then_some(self.next_wave).into_iter().chain(retry).chain(release).min()
    }

    /// Returns whether a wave begins now, and schedules the next one. The interval varies by up to a quarter, so that
    /// the waves of different stores do not coincide.
    pub(crate) fn begin(&mut self, now: Duration, interval: Duration, node: NodeId) -> bool {
        if self.next_deadline().is_none_or(|deadline| deadline > now) {
            return false;
        }
        self.waves += 1;
        let jitter = mixed(node.0, self.waves) % 512;
        let per_1024 = u32::try_from(768 + jitter).unwrap_or(1_024);
        self.next_wave = now + interval * per_1024 / 1_024;
        true
    }
}

/// A hash of two numbers, equal on all nodes. It uses the finalizer of `SplitMix64`.
pub(crate) fn mixed(a: u64, b: u64) -> u64 {
    random::finalize(a.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(b).wrapping_add(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn campaigns_are_ordered_by_waiting_time_and_then_by_range() {
        let mut waves = Waves::default();
        for (since, range) in [(2, 3), (1, 9), (1, 4), (3, 2)] {
            waves.campaign_due(SECOND * since, 0, RangeId(range));
        }
        let order: Vec<u64> =
            std::iter::from_fn(|| waves.next_due(true)).map(|range| range.0).collect();
        assert_eq!(vec![4, 9, 3, 2], order);
    }

    #[test]
    fn an_urgent_range_does_not_wait_for_others() {
        let mut waves = Waves::default();
        waves.urgent.insert(RangeId(8));
        for range in [5, 8] {
            waves.campaign_due(Duration::from_secs(range), 0, RangeId(range));
            waves.retry_at(Duration::from_secs(range), RangeId(range), Retry::Again(0));
        }
        assert_eq!(Some(RangeId(8)), waves.next_due(false));
        assert_eq!(None, waves.next_due(false));
        assert_eq!(Some(RangeId(5)), waves.next_due(true));
        let retry = |waves: &mut Waves, room| Some(waves.next_retry(SECOND * 9, room)?.0);
        assert_eq!(Some(RangeId(8)), retry(&mut waves, false));
        assert_eq!(None, retry(&mut waves, false));
        assert_eq!(Some(RangeId(5)), retry(&mut waves, true));
    }

    #[test]
    fn waves_need_work_and_keep_their_interval() {
        let mut waves = Waves::default();
        assert!(!waves.begin(SECOND, SECOND, NodeId(1)), "nothing to do");
        for round in 0..100 {
            waves.campaign_due(SECOND, 0, RangeId(round));
            let now = waves.next_deadline().unwrap().max(SECOND);
            assert!(waves.begin(now, SECOND, NodeId(1)));
            let distance = waves.next_wave - now;
            assert!((SECOND * 3 / 4..SECOND * 5 / 4).contains(&distance), "{distance:?}");
            assert!(!waves.begin(now, SECOND, NodeId(1)), "not yet");
        }
    }

    #[test]
    fn a_scheduled_campaign_waits_for_its_time() {
        let mut waves = Waves::default();
        waves.retry_at(SECOND * 2, RangeId(7), Retry::Again(3));
        assert_eq!(Some(SECOND * 2), waves.next_deadline());
        assert_eq!(None, waves.next_retry(SECOND, true));
        assert_eq!(Some((RangeId(7), Retry::Again(3))), waves.next_retry(SECOND * 2, true));
        assert_eq!(None, waves.next_deadline());
    }

    #[test]
    fn a_new_scheduled_campaign_replaces_the_old_one() {
        let mut waves = Waves::default();
        waves.retry_at(SECOND * 9, RangeId(7), Retry::Next(Term(4)));
        waves.retry_at(SECOND * 2, RangeId(7), Retry::Again(1));
        assert_eq!(Some((RangeId(7), Retry::Again(1))), waves.next_retry(SECOND * 10, true));
        assert_eq!(None, waves.next_retry(SECOND * 10, true));
        assert!(waves.retry.is_empty());
    }

    /// Visits up to `ranges` of the ranges 1 to 10 in one wave. Returns which change was reported to which range.
    fn turn(waves: &mut Waves, ranges: usize) -> Vec<(SupportUpdate, u64)> {
        let mut reported = Vec::new();
        let next = |after: Option<RangeId>| {
            let next = after.map_or(1, |after| after.0 + 1);
            (next <= 10).then_some(RangeId(next))
        };
        waves.waves += 1;
        while let Some(mut sweep) = waves.next_sweep() {
            while let Some(range) = sweep.advance(next) {
                reported.push((sweep.update, range.0));
                if reported.len() == ranges {
                    waves.sweep_again(sweep);
                    return reported;
                }
            }
        }
        reported
    }

    const FLAPPING: NodeId = NodeId(2);
    const FAILED: NodeId = NodeId(3);

    #[test]
    fn a_new_change_replaces_the_old_one_and_reaches_all_ranges() {
        let mut waves = Waves::default();
        waves.tell(SupportUpdate::Lapsed(FLAPPING));
        let ranges = |reported: Vec<(SupportUpdate, u64)>| {
            reported.into_iter().map(|(_, range)| range).collect()
        };
        let visited: Vec<u64> = ranges(turn(&mut waves, 4));
        assert_eq!(visited, [1, 2, 3, 4]);
        let update = SupportUpdate::Gained(FLAPPING, Epoch(5));
        waves.tell(update);
        waves.tell(SupportUpdate::Lapsed(FLAPPING));
        waves.tell(update);
        let reported = turn(&mut waves, usize::MAX);
        assert!(reported.iter().all(|&(what, _)| what == update));
        let visited: Vec<u64> = ranges(reported);
        assert_eq!(visited, [5, 6, 7, 8, 9, 10, 1, 2, 3, 4]);
        assert!(waves.next_sweep().is_none());
    }

    /// The support of one store changes faster than the sweeps can report it. Still, every range is visited
    /// regularly, the number of sweeps is limited, and the failure of another store is reported soon.
    #[test]
    fn a_store_that_keeps_failing_does_not_delay_others() {
        let mut waves = Waves::default();
        let mut visited = [0_u32; 11];
        for round in 0..100 {
            let epoch = Epoch(round + 1);
            let update = if round % 2 == 0 {
                SupportUpdate::Lapsed(FLAPPING)
            } else {
                SupportUpdate::Gained(FLAPPING, epoch)
            };
            waves.tell(update);
            waves.tell(SupportUpdate::Withdrawn(FLAPPING, epoch));
            for (_, range) in turn(&mut waves, 3) {
                visited[usize::try_from(range).unwrap()] += 1;
            }
            assert!(waves.sweeps.len() <= 2);
        }
        assert!(visited[1..].iter().all(|&times| times >= 20), "{visited:?}");
        let failure = SupportUpdate::Withdrawn(FAILED, Epoch(1));
        waves.tell(failure);
        let reported: Vec<_> = (0..15).flat_map(|_| turn(&mut waves, 3)).collect();
        let reports = reported.iter().filter(|&&(update, _)| update == failure).count();
        assert_eq!(reports, 10, "the failure reaches every range");
    }

    #[test]
    fn a_withdrawal_includes_all_earlier_epochs() {
        let mut waves = Waves::default();
        waves.tell(SupportUpdate::Withdrawn(FAILED, Epoch(7)));
        waves.tell(SupportUpdate::Withdrawn(FAILED, Epoch(6)));
        assert_eq!(turn(&mut waves, 1), [(SupportUpdate::Withdrawn(FAILED, Epoch(7)), 1)]);
    }
}
