//! The lag of a queue, and the part of it for which the writers are responsible.
//!
//! A queue may lag because it has too much work, or because it waits for something else: a client, another node, an object store. Only
//! the first reason may slow the writers. So a [`LagMeter`] keeps a balance. Time in which the queue works raises it, and all other
//! time lowers it. The balance never exceeds the lag in either direction, so the meter forgets the past when the queue catches up.
//!
//! For example, an object store is down for 100 s, and the balance falls to -100 s. The backup then works for 40 s without a break to catch
//! up. The balance stays negative, and no writer waits.

use std::time::Duration;

/// Work that follows each write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Queue {
    /// New events for the watches of a frontend thread.
    Watch,
    /// New events for service discovery.
    Mirror,
    /// Changes that the continuous backup lacks.
    Backup,
    /// Expired leases that are not revoked yet.
    Expiry,
    /// The split of a range that keeps growing beyond its limit.
    Split,
}

impl Queue {
    /// All queues, in the order of their numbers.
    pub const ALL: [Self; 5] = [Self::Watch, Self::Mirror, Self::Backup, Self::Expiry, Self::Split];

    /// The name in metrics and problems.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Watch => "watch",
            Self::Mirror => "mirror",
            Self::Backup => "backup",
            Self::Expiry => "expiry",
            Self::Split => "split",
        }
    }

    /// Up to this [own lag](Lag::own), no write waits.
    #[must_use]
    pub fn tolerance(self) -> Duration {
        Duration::from_millis(match self {
            Self::Watch => 200,
            Self::Mirror | Self::Backup | Self::Expiry => 1000,
            Self::Split => 5000,
        })
    }
}

/// How far a [`Queue`] is behind the writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// The age of its oldest item.
    pub total: Duration,
    /// The part that the amount of its work explains. Only this part delays writes.
    pub own: Duration,
}

impl Lag {
    /// The core forgets a lag that is not reported again within this time.
    pub const VALID_FOR: Duration = Duration::from_secs(1);
}

/// Measures the [`Lag`] of one queue.
#[derive(Default)]
pub struct LagMeter {
    measured_at: Option<Duration>,
    /// The time in which the queue has worked since the last measurement.
    worked: Duration,
    balance_s: f64,
}

impl LagMeter {
    /// The queue has spent this time on work that it does once for each write.
    pub fn add_work(&mut self, time: Duration) {
        self.worked += time;
    }

    /// Like [`LagMeter::measure`], for a queue that has either worked or waited during the whole time since the last call.
    pub(crate) fn sample(&mut self, now: Duration, total: Duration, has_worked: bool) -> Lag {
        if has_worked && let Some(last) = self.measured_at {
            self.add_work(now.saturating_sub(last));
        }
        self.measure(now, total)
    }

    /// Returns the lag of a queue whose oldest item has the age `total`. The writers are not responsible for the lag that the first call
    /// finds.
    pub fn measure(&mut self, now: Duration, total: Duration) -> Lag {
        let worked_s = std::mem::take(&mut self.worked).as_secs_f64();
        let elapsed =
            self.measured_at.replace(now).map_or(Duration::MAX, |last| now.saturating_sub(last));
        let waited_s = elapsed.as_secs_f64() - worked_s;
        let total_s = total.as_secs_f64();
        self.balance_s = (self.balance_s + worked_s - waited_s).clamp(-total_s, total_s);
        Lag { total, own: Duration::from_secs_f64(self.balance_s.max(0.0)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each phase has the seconds of work and of waiting, and the lag afterwards. Returns `Lag::own` after each.
    fn own_lags<const N: usize>(first_lag_s: u64, phases: [[u64; 3]; N]) -> [u64; N] {
        let mut meter = LagMeter::default();
        let mut now = Duration::ZERO;
        meter.measure(now, Duration::from_secs(first_lag_s));
        phases.map(|phase| {
            let [worked, waited, lag] = phase.map(Duration::from_secs);
            now += worked + waited;
            meter.add_work(worked);
            meter.measure(now, lag).own.as_secs()
        })
    }

    #[test]
    fn a_queue_that_mostly_works_owns_its_lag() {
        assert_eq!(own_lags(0, [[0, 900, 0], [9, 1, 3], [9, 1, 6], [9, 1, 1]]), [0, 3, 6, 1]);
    }

    #[test]
    fn neither_waiting_nor_its_backlog_counts() {
        assert_eq!(own_lags(0, [[4, 6, 5], [4, 6, 10]]), [0; 2], "a slow store");
        assert_eq!(own_lags(0, [[0, 100, 100], [40, 0, 40], [16, 0, 16]]), [0; 3], "an outage");
        assert_eq!(
            own_lags(100, [[40, 0, 40], [16, 0, 16]]),
            [0; 2],
            "a new leader after an outage"
        );
    }

    #[test]
    fn a_sampled_queue_owns_only_what_its_work_exceeds_its_waiting() {
        let mut meter = LagMeter::default();
        let own = [(0, false), (30, false), (40, true), (65, true)].map(|(seconds, has_worked)| {
            let now = Duration::from_secs(seconds);
            meter.sample(now, now, has_worked).own.as_secs()
        });
        assert_eq!(own, [0, 0, 0, 5]);
    }

    #[test]
    fn a_backlog_does_not_excuse_a_queue_that_never_catches_up() {
        assert_eq!(own_lags(10, [[10, 0, 12], [10, 0, 14]]), [0, 10]);
    }
}
