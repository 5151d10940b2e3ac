//! Chooses the wall clock for commit times.
//!
//! Commit times never decrease. So one leader whose clock is a year ahead would give all writes of the next year the same time. Each
//! node therefore reports its clock to its peers, and uses the median of all clocks if its own is far from that. Of two clocks in the
//! middle it takes the earlier one, because a time that is too early does not affect later writes.
//!
//! A clock is represented by its *origin*: what it showed when the monotonic clock of this node was zero. That stays valid while a peer
//! is silent. A delayed report makes a clock seem behind, never ahead, so the highest of the recent origins is the best estimate.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use multiraft::NodeId;

/// A clock is wrong if it differs from the median by more than this. It is far above the delay of any working network.
pub(crate) const TOLERANCE: Duration = Duration::from_secs(2);

/// A node begins a *round* each time it reads its clock. An estimate covers this many rounds with reports, and a wrong clock is
/// a problem after as many. A paused process completes no rounds, so the old reports that it then receives do not mislead it.
const ROUNDS: usize = 8;

#[derive(Default)]
struct PeerClock {
    /// The highest origin of each recent round, the newest first.
    origins: VecDeque<Duration>,
    has_reported_in_round: bool,
    /// The origin in the last report.
    latest: Duration,
}

impl PeerClock {
    fn origin(&self) -> Option<Duration> {
        self.origins.iter().copied().max()
    }

    /// Returns this peer's origin for the median. Earlier reports can hold the `chosen` origin where it is, but only the latest report can
    /// advance it. Otherwise a clock that was ahead and has been corrected would form a majority with the next clock that jumps.
    fn vote(&self, chosen: Duration) -> Option<Duration> {
        Some(self.origin()?.min(chosen).max(self.latest))
    }
}

/// By how much the clock of this node is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Skew {
    Ahead(Duration),
    Behind(Duration),
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct Clocks {
    own: Option<Duration>,
    peers: BTreeMap<NodeId, PeerClock>,
    chosen: Option<Duration>,
    wrong_rounds: usize,
}

impl Clocks {
    /// Only these nodes count from now on.
    pub(crate) fn set_peers(&mut self, peers: &[NodeId]) {
        let mut known = std::mem::take(&mut self.peers);
        self.peers = peers.iter().map(|&id| (id, known.remove(&id).unwrap_or_default())).collect();
    }

    /// The clock of this node shows `unix_time`. This begins a round.
    pub(crate) fn set_own(&mut self, now: Duration, unix_time: Duration) {
        self.own = Some(unix_time.saturating_sub(now));
        for peer in self.peers.values_mut() {
            peer.has_reported_in_round = false;
        }
        self.choose();
        self.wrong_rounds = if self.chosen == self.own { 0 } else { self.wrong_rounds + 1 };
    }

    /// Returns the local wall clock for a report, in milliseconds since 1970. A node never reports the median, which would then confirm
    /// itself.
    pub(crate) fn own_ms(&self, now: Duration) -> Option<u64> {
        u64::try_from(self.own?.saturating_add(now).as_millis()).ok()
    }

    pub(crate) fn peer_reports(&mut self, now: Duration, peer: NodeId, unix_time_ms: u64) {
        let Some(clock) = self.peers.get_mut(&peer) else { return };
        let origin = Duration::from_millis(unix_time_ms).saturating_sub(now);
        let before = clock.origin();
        clock.latest = origin;
        if std::mem::replace(&mut clock.has_reported_in_round, true) {
            clock.origins[0] = origin.max(clock.origins[0]);
        } else {
            clock.origins.push_front(origin);
            clock.origins.truncate(ROUNDS);
        }
        // Choose again at once, because a node that has just started may become a leader before its next round.
        if clock.origin() != before {
            self.choose();
        }
    }

    fn choose(&mut self) {
        let Some(own) = self.own else { return };
        let chosen = self.chosen.unwrap_or(own);
        let mut all: Vec<_> = self.peers.values().filter_map(|peer| peer.vote(chosen)).collect();
        all.push(own);
        all.sort_unstable();
        let median = all[(all.len() - 1) / 2];
        self.chosen = Some(if own.abs_diff(median) > TOLERANCE { median } else { own });
    }

    /// The origin of the clock that this node uses.
    pub(crate) fn origin(&self) -> Option<Duration> {
        self.chosen
    }

    /// Whether this node uses the median instead of its own clock.
    pub(crate) fn is_outvoted(&self) -> bool {
        self.chosen != self.own
    }

    /// The error of this node's clock, if that has been wrong for a while.
    pub(crate) fn skew(&self) -> Option<Skew> {
        let own = self.own?;
        let chosen = self.chosen?;
        if self.wrong_rounds <= ROUNDS || own == chosen {
            return None;
        }
        let error = own.abs_diff(chosen);
        Some(if own > chosen { Skew::Ahead(error) } else { Skew::Behind(error) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs rounds in which the clocks have these origins, in seconds. Returns the chosen one.
    fn run(clocks: &mut Clocks, rounds: usize, own: u64, peers: &[u64]) -> u64 {
        clocks.set_peers(&[NodeId(2), NodeId(3)]);
        for second in 0..rounds as u64 {
            let now = Duration::from_secs(second);
            clocks.set_own(now, Duration::from_secs(own + second));
            for (id, origin) in (2..).zip(peers) {
                clocks.peer_reports(now, NodeId(id), 1000 * (origin + second));
            }
        }
        clocks.origin().unwrap().as_secs()
    }

    #[test]
    fn the_first_reports_outvote_a_wrong_clock() {
        let chosen = |own, peers: &[u64]| run(&mut Clocks::default(), 1, own, peers);
        assert_eq!(chosen(900, &[]), 900);
        assert_eq!(chosen(900, &[100, 101]), 101);
        assert_eq!(chosen(5, &[100, 101]), 100);
        assert_eq!(chosen(100, &[101, 900]), 100);
        assert_eq!(chosen(900, &[100]), 100, "a tie goes to the earlier clock");
        assert_eq!(chosen(100, &[100, 900, 900, 900]), 100, "only members count");
    }

    #[test]
    fn a_clock_that_jumps_is_never_used_and_becomes_a_problem() {
        let mut clocks = Clocks::default();
        run(&mut clocks, 1, 100, &[100, 100]);
        assert_eq!(run(&mut clocks, ROUNDS, 900, &[]), 100);
        assert_eq!(clocks.skew(), None);
        run(&mut clocks, 1, 900, &[]);
        assert_eq!(clocks.skew(), Some(Skew::Ahead(Duration::from_secs(800))));
        assert_eq!(clocks.own_ms(Duration::ZERO), Some(900_000));
        run(&mut clocks, 1, 100, &[]);
        assert_eq!(clocks.skew(), None);
    }

    #[test]
    fn a_corrected_clock_does_not_confirm_the_next_jump() {
        let mut clocks = Clocks::default();
        assert_eq!(run(&mut clocks, 1, 100, &[900, 100]), 100);
        assert_eq!(run(&mut clocks, 1, 100, &[100, 100]), 100);
        assert_eq!(run(&mut clocks, 1, 900, &[]), 100);
        assert_eq!(run(&mut clocks, 2, 900, &[900, 100]), 900, "two clocks are a majority");
    }

    #[test]
    fn late_reports_count_only_if_they_last() {
        let mut clocks = Clocks::default();
        run(&mut clocks, 1, 100, &[100, 100]);
        assert_eq!(run(&mut clocks, ROUNDS - 1, 100, &[40, 40]), 100);
        assert_eq!(run(&mut clocks, 1, 100, &[40, 40]), 40);
    }
}
