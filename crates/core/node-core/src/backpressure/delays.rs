//! Turns lags into delays, and holds the delayed writes.
//!
//! The delay grows with the square of the lag beyond its tolerance. So it is gentle near the limit, and still slows thousands of clients,
//! each of which waits for its last write. It has a maximum, so backpressure alone never makes a write time out.
//!
//! A delay rises at once, but fades slowly. A lag shows an overload only afterwards, so writers that were released at once would fill the
//! queue again before its lag had risen.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft::RangeId;

use super::lag::{Lag, Queue};

/// The delay for a lag of twice its tolerance.
const DELAY_AT_DOUBLE: Duration = Duration::from_millis(25);

/// Several threads report the same queue. The longest lag hides shorter ones for this time.
const HIDES_FOR: Duration = Duration::from_millis(150);

/// A delay that its lag no longer demands halves in about this time, and ends below the minimum.
const HALF_LIFE: Duration = Duration::from_millis(500);
const DELAY_MIN: Duration = Duration::from_micros(100);

/// One queue of one range.
#[derive(Default)]
struct Pressure {
    lag: Lag,
    reported_at: Duration,
    delay: Duration,
}

fn delay_for(queue: Queue, lag: Lag, delay_max: Duration) -> Duration {
    let excess = lag.own.saturating_sub(queue.tolerance()).div_duration_f64(queue.tolerance());
    DELAY_AT_DOUBLE.mul_f64((excess * excess).min(delay_max.div_duration_f64(DELAY_AT_DOUBLE)))
}

/// See the [module](self).
pub(crate) struct Delays<W> {
    delay_max: Duration,
    lags: BTreeMap<(RangeId, Queue), Pressure>,
    faded_at: Duration,
    /// The delayed writes, by the end of their delay and their sequence number. Their senders limit how many there are.
    held: BTreeMap<(Duration, u64), W>,
    /// The number of writes that were held so far.
    count: u64,
}

impl<W> Delays<W> {
    pub(crate) fn new(delay_max: Duration) -> Self {
        Self {
            delay_max,
            lags: BTreeMap::new(),
            faded_at: Duration::ZERO,
            held: BTreeMap::new(),
            count: 0,
        }
    }

    pub(crate) fn report(&mut self, now: Duration, range: RangeId, queue: Queue, lag: Lag) {
        let old = self.lags.entry((range, queue)).or_default();
        if (lag.own, lag.total) >= (old.lag.own, old.lag.total)
            || now >= old.reported_at + HIDES_FOR
        {
            *old = Pressure {
                lag,
                reported_at: now,
                delay: old.delay.max(delay_for(queue, lag, self.delay_max)),
            };
        }
    }

    /// Forgets old reports, and lowers the delays. Call it regularly.
    pub(super) fn fade(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.faded_at, now));
        let factor = (1.0 - elapsed.div_duration_f64(2 * HALF_LIFE)).max(0.0);
        self.lags.retain(|&(_, queue), one| {
            if now >= one.reported_at + Lag::VALID_FOR {
                one.lag = Lag::default();
            }
            let faded = Some(one.delay.mul_f64(factor)).filter(|delay| *delay >= DELAY_MIN);
            one.delay = faded.unwrap_or_default().max(delay_for(queue, one.lag, self.delay_max));
            one.lag != Lag::default() || !one.delay.is_zero()
        });
    }

    /// All reported lags, each with the delay that it causes.
    pub(super) fn lags(&self) -> impl Iterator<Item = (RangeId, Queue, Lag, Duration)> {
        self.lags.iter().map(|(&(range, queue), one)| (range, queue, one.lag, one.delay))
    }

    /// The delay for a write to a range, which adds work to these queues.
    pub(crate) fn delay(&self, range: RangeId, queues: &[Queue]) -> Duration {
        let delay = |&queue| self.lags.get(&(range, queue)).map(|one| one.delay);
        queues.iter().filter_map(delay).max().unwrap_or_default()
    }

    pub(super) fn hold(&mut self, until: Duration, write: W) {
        self.count += 1;
        self.held.insert((until, self.count), write);
    }

    pub(super) fn release(&mut self, now: Duration) -> Option<W> {
        Some(self.held.first_entry().filter(|first| first.key().0 <= now)?.remove())
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.held.first_key_value().map(|(&(until, _), _)| until)
    }
}

#[cfg(test)]
mod tests {
    use super::super::LagMeter;
    use super::*;

    const RANGE: RangeId = RangeId(7);
    const MS: Duration = Duration::from_millis(1);

    /// Each client writes 1 ms after its last write, and the queue finishes five writes in that time. Returns the writes in the second
    /// of two minutes, and the longest lag in it.
    fn run(clients: u32, queue: Queue) -> (u32, Duration) {
        let mut delays = Delays::new(875 * MS);
        let mut meter = LagMeter::default();
        let mut waiting = std::collections::VecDeque::new();
        let mut writes = 0;
        let mut longest = Duration::ZERO;
        for client in 0..clients {
            delays.hold(client * 20 * MS, ());
        }
        for ms in 0..120_000 {
            let now = ms * MS;
            while delays.release(now).is_some() {
                waiting.push_back(now);
                writes += u32::from(ms >= 60_000);
                delays.hold(now + MS + delays.delay(RANGE, &[queue]), ());
            }
            for _ in waiting.drain(..waiting.len().min(5)) {
                meter.add_work(MS / 5);
            }
            if ms % 100 == 0 {
                let lag = meter.measure(now, now - *waiting.front().unwrap_or(&now));
                delays.report(now, RANGE, queue, lag);
                delays.fade(now);
                longest = if ms < 60_000 { lag.total } else { longest.max(lag.total) };
            }
        }
        (writes, longest)
    }

    #[test]
    fn the_lag_stays_bounded_and_the_queue_mostly_busy() {
        for (clients, queue) in
            [(10, Queue::Watch), (64, Queue::Watch), (1000, Queue::Watch), (10, Queue::Backup)]
        {
            let (writes, lag) = run(clients, queue);
            assert!(
                (180_000..330_000).contains(&writes) && lag < 15 * queue.tolerance(),
                "{clients} clients: {writes} writes, {lag:?}"
            );
        }
    }

    #[test]
    fn only_the_own_lag_delays_and_only_its_range_while_it_is_reported() {
        let mut delays = Delays::<()>::new(800 * MS);
        let hour = Duration::from_secs(3600);
        delays.report(hour, RANGE, Queue::Backup, Lag { total: hour, own: Duration::ZERO });
        assert_eq!(delays.delay(RANGE, &Queue::ALL), Duration::ZERO);
        delays.report(hour, RANGE, Queue::Watch, Lag { total: hour, own: hour });
        delays.report(hour + MS, RANGE, Queue::Watch, Lag::default());
        assert_eq!(delays.delay(RANGE, &Queue::ALL), 800 * MS);
        assert_eq!(delays.delay(RangeId(8), &Queue::ALL), Duration::ZERO);
        delays.fade(hour + Lag::VALID_FOR);
        assert_eq!(delays.delay(RANGE, &Queue::ALL), Duration::ZERO);
    }
}
