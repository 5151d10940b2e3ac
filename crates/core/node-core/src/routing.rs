//! Decides which node serves a call, when to try another one, and when a call may be retried. Frontends and the simulator
//! both follow these decisions. Nothing here does I/O or reads a clock.
//!
//! A node forwards a call if it has no replica of the keyspace, or if its replica has no leader. The other node never forwards
//! the call again. It *refuses* the call for the same two reasons, and the first node continues its [`Search`]:
//!
//! ```text
//!     ask each candidate once --all refuse--> has one a replica without a leader? --yes--> insist on that one
//!            ^                                             | no
//!            `---- pause, and read the placement again ----'
//! ```
//!
//! A replica does not refuse a call that *insists*. The call waits there for the next leader, like that of a local client.
//!
//! INVARIANT: A node retries a call only if the attempt has certainly had no effect, or if the call never has one.

use std::cmp::Reverse;
use std::time::Duration;

use keyspace::{Effect, Error};
use placement::{Health, Node, Placement};
use random::Backoff;

/// The first and the longest pause before a call is retried.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(2), Duration::from_millis(100));

/// The number of election timeouts for which a node tries to get a call served.
const PATIENCE_TIMEOUTS: u32 = 5;

/// The nodes that serve a range, as far as the node `own` reaches them. The best one is first: a working link counts most, then
/// the planned leader, unless the call wants the `nearest` replica.
#[must_use]
pub fn candidates(placement: &Placement, nodes: &[Node], own: u64, nearest: bool) -> Vec<u64> {
    let node = |id| nodes.iter().find(|node| node.id == id);
    let voters = placement.serving().filter(|one| !one.is_learner || one.changes_role);
    let mut all: Vec<_> =
        voters.filter_map(|one| node(one.node)).filter(|one| one.is_up()).collect();
    all.sort_by_key(|other| {
        let closeness = node(own).map_or(0, |own| own.closeness(other));
        let is_leader = other.id == placement.leader;
        let is_sound = other.health == Health::Steady;
        Reverse((other.relay == 0, is_sound, is_leader && !nearest, closeness, is_leader))
    });
    all.into_iter().map(|node| node.id).collect()
}

/// Why a node has not served a call. The call has had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The node has no replica, stops, or cannot be reached.
    Absent,
    /// Its replica has no leader.
    NoLeader,
}

/// Whether a node with a replica refuses a forwarded call.
#[must_use]
pub fn refusal(has_leader: bool, insists: bool) -> Option<Refusal> {
    (!has_leader && !insists).then_some(Refusal::NoLeader)
}

/// Whether the streams of a replica should look for another one, after this many election timeouts without a leader. They do so
/// less and less often, because all replicas may be in the same state.
#[must_use]
pub fn streams_leave(leaderless_timeouts: u32) -> bool {
    leaderless_timeouts >= 2
        && (leaderless_timeouts.is_power_of_two() || leaderless_timeouts.is_multiple_of(32))
}

/// The pause before a request is sent to the same replica again, if it should be. `elapsed` counts from its first failure,
/// because the first attempt may have included a long pause of the process.
#[must_use]
#[cfg_attr(feature = "broken", broken::variants)]
pub fn retry_after(
    error: &Error,
    elapsed: Duration,
    election_timeout: Duration,
) -> Option<Duration> {
    let is_safe = *error == Error::LeaderChanged && error.effect() == Effect::NotApplied;
    // broken RetriesAfterLostConnection: let is_safe = is_safe || *error == Error::TimeoutDueToConnectionLost;
    if is_safe { pause(elapsed, election_timeout) } else { None }
}

fn pause(elapsed: Duration, election_timeout: Duration) -> Option<Duration> {
    (elapsed < PATIENCE_TIMEOUTS * election_timeout).then(|| BACKOFF.after_waiting(elapsed))
}

/// What a node does next with a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteStep {
    /// Sends it to a node, which may be this one.
    Ask {
        /// The node.
        node: u64,
        /// Whether it must accept the call even without a leader.
        insists: bool,
    },
    /// Waits for this time.
    Pause(Duration),
    /// Fails it, because no replica can be reached.
    GiveUp,
}

/// The search for a node that serves one call.
#[derive(Clone, Debug)]
pub struct Search {
    election_timeout: Duration,
    /// The nodes that have refused since the last pause.
    refused: Vec<(u64, Refusal)>,
}

impl Search {
    /// A search in which no node has refused yet.
    #[must_use]
    pub fn new(election_timeout: Duration) -> Self {
        Self { election_timeout, refused: Vec::new() }
    }

    /// A node has refused the call.
    pub fn refused(&mut self, node: u64, refusal: Refusal) {
        self.refused.retain(|&(other, _)| other != node);
        self.refused.push((node, refusal));
    }

    /// The next step, `elapsed` after the search has begun. The [`candidates`] may differ each time.
    pub fn next(&mut self, elapsed: Duration, candidates: &[u64]) -> RouteStep {
        let is_new = |node: &&u64| self.refused.iter().all(|(other, _)| other != *node);
        if let Some(&node) = candidates.iter().find(is_new) {
            return RouteStep::Ask { node, insists: false };
        }
        let waits = |&&(node, why): &&_| why == Refusal::NoLeader && candidates.contains(&node);
        if let Some(&(node, _)) = self.refused.iter().find(waits) {
            return RouteStep::Ask { node, insists: true };
        }
        self.refused.clear();
        pause(elapsed, self.election_timeout).map_or(RouteStep::GiveUp, RouteStep::Pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_search_insists_only_after_all_have_refused() {
        let mut search = Search::new(SECOND);
        let mut steps = Vec::new();
        for refusal in [Refusal::Absent, Refusal::NoLeader, Refusal::Absent] {
            let RouteStep::Ask { node, insists } = search.next(SECOND, &[1, 2]) else { panic!() };
            steps.push((node, insists));
            search.refused(node, refusal);
        }
        assert_eq!(steps, [(1, false), (2, false), (2, true)]);
        assert_eq!(search.next(SECOND, &[1, 2]), RouteStep::Pause(BACKOFF.max()));
        assert_eq!(search.next(SECOND, &[1, 2]), RouteStep::Ask { node: 1, insists: false });
        assert_eq!(search.next(5 * SECOND, &[]), RouteStep::GiveUp);
    }

    #[test]
    fn the_leader_is_first_unless_its_link_is_broken() {
        let placement = Placement::bootstrapped(&[3, 1, 2]);
        let mut nodes: Vec<_> = (1..=4).map(|id| Node { id, ..Node::default() }).collect();
        assert_eq!(candidates(&placement, &nodes, 4, false), [3, 1, 2]);
        (nodes[2].relay, nodes[0].health) = (2, Health::Silent);
        assert_eq!(candidates(&placement, &nodes, 4, false), [2, 3]);
    }

    #[test]
    fn only_a_request_without_effect_is_retried() {
        let errors = [Error::LeaderChanged, Error::Timeout, Error::TimeoutDueToConnectionLost];
        let retries = errors.map(|error| retry_after(&error, SECOND, SECOND).is_some());
        assert_eq!(retries, [true, false, false]);
        assert_eq!(retry_after(&Error::LeaderChanged, 5 * SECOND, SECOND), None);
    }
}
