//! Judges the health of one node from what is seen of it over time.
//!
//! A node that has failed once is trusted again soon, so that a restart costs little. Each further failure within
//! [`Patience::dead_after`] doubles that delay. So a node that flaps, or whose disk is slow again and again, does not get
//! its leaders and replicas back each time.

use std::time::Duration;

use catalog::Patience;
use placement::Health;
use random::Backoff;

/// What is seen of a node at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Seen {
    pub(crate) is_up: bool,
    /// Whether it has a slow disk or a stalled shard.
    pub(crate) is_slow: bool,
    pub(crate) is_catching_up: bool,
    /// Whether a failure that begins now should not count against the node: it was drained, or the observing node reaches no majority
    /// itself.
    pub(crate) is_excused: bool,
}

/// The recent past of a node.
pub(crate) struct History {
    /// Whether the node is up, and when that last changed.
    is_up: (bool, Duration),
    /// Since when it is up and fast, if it is.
    good_since: Option<Duration>,
    /// The number of its recent failures.
    failures: u32,
}

impl History {
    pub(crate) fn new(now: Duration) -> Self {
        Self { is_up: (false, now), good_since: None, failures: 0 }
    }

    /// Records an observation, and returns the health of the node. A node counts as steady, or as down, after the time `settle`.
    pub(crate) fn observe(
        &mut self,
        now: Duration,
        seen: Seen,
        (settle, patience): (Duration, Patience),
    ) -> Health {
        if self.is_up.0 != seen.is_up {
            self.is_up = (seen.is_up, now);
        }
        if seen.is_up && !seen.is_slow {
            self.good_since.get_or_insert(now);
        } else if let Some(since) = self.good_since.take() {
            let is_forgotten = now.saturating_sub(since) >= patience.dead_after.saturating_mul(2);
            let earlier = if is_forgotten { 0 } else { self.failures };
            self.failures = earlier.saturating_add((!seen.is_excused).into());
        }
        let delay = match self.failures {
            0 | 1 => settle,
            failures => {
                Backoff::doubling(2 * settle, patience.dead_after).after_failures(failures.min(16))
            }
        };
        let lasts = now.saturating_sub(self.is_up.1);
        match seen.is_up {
            true if lasts < settle || seen.is_catching_up => Health::Returned,
            true if self.good_since.is_none_or(|since| now < since + delay) => Health::Suspect,
            true => Health::Steady,
            false if lasts < settle => Health::Silent,
            false if lasts >= patience.dead_after => Health::Dead,
            false if lasts >= patience.endangered_after => Health::Overdue,
            false => Health::Down,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UP: Seen = Seen { is_up: true, is_slow: false, is_catching_up: false, is_excused: false };

    /// A node that is observed once a second.
    struct Observed(History, u64);

    impl Observed {
        fn new() -> Self {
            Self(History::new(Duration::ZERO), 0)
        }

        /// The number of seconds until the node has this health.
        fn until(&mut self, seen: Seen, health: Health) -> u64 {
            let patience = catalog::Settings::default().patience(Duration::from_secs(100));
            let (began, times) = (self.1, (Duration::from_secs(2), patience));
            while self.0.observe(Duration::from_secs(self.1), seen, times) != health {
                self.1 += 1;
                assert!(self.1 < began + 1000, "the node is never {health:?}");
            }
            self.1 - began
        }

        fn fail(&mut self, is_excused: bool) -> u64 {
            self.until(Seen { is_excused, ..Seen::default() }, Health::Down);
            self.until(UP, Health::Steady)
        }
    }

    #[test]
    fn each_failure_delays_the_trust_until_the_node_has_run_for_long() {
        let mut node = Observed::new();
        assert_eq!(node.until(UP, Health::Steady), 2);
        assert_eq!(
            [false; 7].map(|is_excused| node.fail(is_excused)),
            [2, 8, 16, 32, 64, 100, 100]
        );
        node.1 += 100;
        assert_eq!(
            [false, true, true, false].map(|is_excused| node.fail(is_excused)),
            [2, 2, 2, 8]
        );
    }

    #[test]
    fn a_slow_disk_counts_as_a_failure() {
        let mut node = Observed::new();
        node.until(UP, Health::Steady);
        let delays = [(); 2].map(|()| {
            assert_eq!(node.until(Seen { is_slow: true, ..UP }, Health::Suspect), 0);
            node.until(UP, Health::Steady)
        });
        assert_eq!(delays, [2, 8]);
    }

    #[test]
    fn a_node_is_dead_only_after_the_full_time() {
        let mut node = Observed::new();
        assert_eq!(node.until(Seen::default(), Health::Down), 2);
        let patience = catalog::Settings::default().patience(Duration::from_secs(100));
        let at =
            |s| node.0.observe(Duration::from_secs(s), Seen::default(), (Duration::ZERO, patience));
        assert_eq!([99, 100].map(at), [Health::Down, Health::Dead]);
    }
}
