//! The pauses between the attempts of an operation that keeps failing.
//!
//! A [`Backoff`] describes how the pauses grow. Its methods return exact pauses, for state machines whose runs a simulator
//! repeats. All other callers add *jitter*, so that the clients of a failed server do not return at the same moment.
//!
//! Jitter changes a pause by up to a quarter in either direction, but never exceeds the longest pause. Below that limit,
//! the mean remains the exact pause. So a caller with a fixed number of attempts still outlasts the same outage, on
//! average. gRPC's connection back-off has a symmetric jitter, too.

use std::time::Duration;

use crate::SplitMix64;

/// A policy for pauses: each is longer than the previous one by a fixed factor, up to a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    /// Each pause, in percent of the previous one.
    growth_percent: u32,
}

impl Backoff {
    /// Pauses that do not grow.
    #[must_use]
    pub const fn constant(pause: Duration) -> Self {
        Self::growing(pause, pause, 100)
    }

    /// Pauses that begin with `first`, and double up to `max`.
    #[must_use]
    pub const fn doubling(first: Duration, max: Duration) -> Self {
        Self::growing(first, max, 200)
    }

    /// Pauses that begin with `first`, and grow up to `max`. Each is `growth_percent` of the previous one. If `first` is
    /// longer than `max`, all pauses are `max`.
    ///
    /// # Panics
    /// If `growth_percent` is less than 100.
    #[must_use]
    pub const fn growing(first: Duration, max: Duration, growth_percent: u32) -> Self {
        assert!(growth_percent >= 100, "pauses do not shrink");
        let first = if first.as_nanos() < max.as_nanos() { first } else { max };
        Self { first, max, growth_percent }
    }

    /// The exact pause after the first failure.
    #[must_use]
    pub const fn first(self) -> Duration {
        self.first
    }

    /// The longest pause, also with jitter.
    #[must_use]
    pub const fn max(self) -> Duration {
        self.max
    }

    /// The exact pause that follows the pause `previous`.
    #[must_use]
    pub fn after(self, previous: Duration) -> Duration {
        let nanos = previous.as_nanos() * u128::from(self.growth_percent) / 100;
        u64::try_from(nanos).map_or(self.max, Duration::from_nanos).min(self.max)
    }

    /// The exact pause after this number of consecutive failures. 0 counts as 1.
    #[must_use]
    pub fn after_failures(self, failures: u32) -> Duration {
        let mut pause = self.first;
        for _ in 1..failures {
            let next = self.after(pause);
            if next == pause {
                break;
            }
            pause = next;
        }
        pause
    }

    /// The exact pause for a caller that counts no failures, but knows the time since its first attempt. The pause is as
    /// long as that time, so it doubles, whatever the growth of this policy is.
    #[must_use]
    pub fn after_waiting(self, waited: Duration) -> Duration {
        waited.clamp(self.first, self.max)
    }

    /// The pause after this number of consecutive failures, with jitter.
    #[must_use]
    pub fn jittered(self, failures: u32, random: &mut SplitMix64) -> Duration {
        let exact = self.after_failures(failures);
        let shortest = exact - exact / 4;
        let longest = exact.saturating_add(exact / 4).min(self.max);
        let spread_ns = u64::try_from((longest - shortest).as_nanos()).unwrap_or(u64::MAX);
        shortest + Duration::from_nanos(random.below(spread_ns.saturating_add(1)))
    }

    /// The pauses of one loop, with jitter. Loops that may fail at the same time need different seeds.
    #[must_use]
    pub const fn pauses(self, seed: u64) -> Pauses {
        Pauses { backoff: self, failures: 0, random: SplitMix64::new(seed) }
    }
}

/// Counts the consecutive failures of one loop, and returns its pauses with jitter.
#[derive(Clone, Debug)]
pub struct Pauses {
    backoff: Backoff,
    failures: u32,
    random: SplitMix64,
}

impl Pauses {
    /// Counts a failure, and returns the pause before the next attempt.
    #[must_use]
    pub fn after_failure(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.backoff.jittered(self.failures, &mut self.random)
    }

    /// Forgets the failures, so that the next pause is short again.
    pub const fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const DOUBLING: Backoff =
        Backoff::doubling(Duration::from_millis(20), Duration::from_millis(500));

    fn first_pauses_us(backoff: Backoff) -> [u128; 4] {
        [1, 2, 3, 4].map(|failures| backoff.after_failures(failures).as_micros())
    }

    #[test]
    fn pauses_grow_up_to_their_limit() {
        assert_eq!(first_pauses_us(Backoff::constant(MS)), [1000; 4]);
        assert_eq!(first_pauses_us(Backoff::doubling(MS, 5 * MS)), [1000, 2000, 4000, 5000]);
        assert_eq!(first_pauses_us(Backoff::growing(MS, 3 * MS, 150)), [1000, 1500, 2250, 3000]);
    }

    #[test]
    fn doubling_matches_its_formula() {
        for failures in 0..100_u32 {
            let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
            assert_eq!(DOUBLING.after_failures(failures), (20 * MS * factor).min(500 * MS));
        }
    }

    #[test]
    fn a_pause_is_as_long_as_the_time_waited_within_the_limits() {
        let pauses = [0, 70, 9000].map(|waited| DOUBLING.after_waiting(waited * MS));
        assert_eq!(pauses, [20 * MS, 70 * MS, 500 * MS]);
    }

    #[test]
    fn extreme_parameters_stay_within_the_limit() {
        let random = &mut SplitMix64::new(1);
        for first in [Duration::ZERO, MS, Duration::MAX] {
            for max in [Duration::ZERO, MS, Duration::MAX] {
                let backoff = Backoff::doubling(first, max);
                assert!(backoff.after_waiting(MS) <= max);
                for failures in [0, 1, u32::MAX] {
                    assert!(backoff.jittered(failures, random) <= max);
                }
            }
        }
    }

    #[test]
    fn jitter_fills_a_quarter_on_each_side_but_respects_the_limit() {
        let random = &mut SplitMix64::new(1);
        for (failures, low, high) in [(1, 15, 25), (5, 240, 400), (6, 375, 500)] {
            let mut pauses: Vec<_> =
                (0..2000).map(|_| DOUBLING.jittered(failures, random)).collect();
            pauses.sort();
            assert!((low * MS..(low + 1) * MS).contains(&pauses[0]));
            assert!(((high - 1) * MS..=high * MS).contains(&pauses[1999]));
        }
    }

    #[test]
    fn the_seed_determines_the_pauses() {
        let first = |seed| DOUBLING.pauses(seed).after_failure();
        assert_eq!(first(1), first(1));
        assert_ne!(first(1), first(2));
    }

    #[test]
    fn pauses_are_short_again_after_a_reset() {
        let mut pauses = DOUBLING.pauses(1);
        let grown = [(); 6].map(|()| pauses.after_failure());
        assert!(grown[5] >= 375 * MS);
        pauses.reset();
        assert!(pauses.after_failure() <= 25 * MS);
    }
}
