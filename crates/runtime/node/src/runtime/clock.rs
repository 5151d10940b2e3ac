//! The clock of the core. It is monotonic, and continues while the machine sleeps.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

#[cfg(any(target_os = "linux", target_os = "android"))]
const CLOCK: ClockId = ClockId::Boottime;
/// On macOS this clock continues during sleep, unlike that of the standard library.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const CLOCK: ClockId = ClockId::Monotonic;

fn monotonic() -> Duration {
    let time = clock_gettime(CLOCK);
    let (Ok(seconds), Ok(nanos)) = (u64::try_from(time.tv_sec), u32::try_from(time.tv_nsec)) else {
        return Duration::ZERO;
    };
    Duration::new(seconds, nanos)
}

/// Measures the time since it was started.
///
/// Range leases depend on this clock. For the holder of a lease, time must not pass more slowly than for the members
/// that support it. That would happen with a clock that stops while the machine sleeps, such as `CLOCK_MONOTONIC` on
/// Linux, which [`std::time::Instant`] uses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    start: Duration,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self { start: monotonic() }
    }

    pub(crate) fn now(self) -> Duration {
        monotonic().saturating_sub(self.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_advances() {
        let clock = Clock::start();
        let first = clock.now();
        std::thread::sleep(Duration::from_millis(2));
        assert!(clock.now() >= first + Duration::from_millis(2));
        assert!(clock.now() < Duration::from_secs(3600), "the clock must start at zero");
    }
}
