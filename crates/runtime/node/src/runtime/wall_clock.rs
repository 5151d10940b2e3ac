//! Reads the wall clock, together with a bound for its distance from the true time. Only commit-wait needs this bound.
//!
//! A daemon such as chrony tells the kernel how wrong the clock can be, and the kernel raises that number until the next update
//! (`maxerror` in adjtimex(2)). An operator can declare a bound instead. Caveat: one node cannot check either of them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Where a node gets the bound for the error of its wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockErrorSource {
    /// From the kernel, while the clock is synchronized.
    Kernel,
    /// An operator has declared it.
    Declared(Duration),
    /// The node has no bound.
    Absent,
}

impl ClockErrorSource {
    fn bound(self) -> Option<Duration> {
        match self {
            Self::Kernel => kernel::bound(),
            Self::Declared(bound) => Some(bound),
            Self::Absent => None,
        }
    }
}

/// What the wall clock has shown at one monotonic time.
pub(super) struct WallReading {
    pub(super) now: Duration,
    pub(super) unix_time: Duration,
    /// The bound for the clock itself.
    pub(super) bound: Option<Duration>,
    /// The wall clock was read at most this long before `now`.
    delay: Duration,
}

impl WallReading {
    pub(super) fn take(source: ClockErrorSource, mut monotonic: impl FnMut() -> Duration) -> Self {
        // A daemon may correct the clock and lower the bound at any time. The new bound would not hold for an earlier reading.
        let bound = source.bound();
        let mut read = || {
            let before = monotonic();
            let unix_time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let now = monotonic();
            Self { now, unix_time, bound, delay: now.saturating_sub(before) }
        };
        // The thread may be preempted between the two clocks. That rarely happens twice.
        std::cmp::min_by_key(read(), read(), |reading| reading.delay)
    }

    /// By how much `unix_time` can differ from the true time at `now`.
    pub(super) fn error(&self) -> Option<Duration> {
        self.bound.map(|bound| bound + self.delay)
    }
}

#[cfg(target_os = "linux")]
mod kernel {
    use std::time::Duration;

    /// The kernel raises its bound by this much at the end of each second, so the bound lags by up to one step.
    const STEP: Duration = Duration::from_micros(500);

    pub(super) fn bound() -> Option<Duration> {
        #[expect(unsafe_code, reason = "neither rustix nor nix has adjtimex")]
        // SAFETY: `timex` consists of integers, so zeros are valid. With `modes` 0, the call only fills this struct.
        let (state, error_us) = unsafe {
            let mut timex: libc::timex = std::mem::zeroed();
            let state = libc::adjtimex(&raw mut timex);
            (state, timex.maxerror)
        };
        interpret(state, error_us.try_into().ok()?)
    }

    /// The call fails in a sandbox that forbids it. During a leap second (`TIME_OOP`), the clock repeats earlier times.
    fn interpret(state: libc::c_int, error_us: u64) -> Option<Duration> {
        let is_synchronized =
            matches!(state, libc::TIME_OK | libc::TIME_INS | libc::TIME_DEL | libc::TIME_WAIT);
        is_synchronized.then(|| Duration::from_micros(error_us) + STEP)
    }

    #[test]
    fn only_a_synchronized_clock_has_a_bound() {
        assert_eq!(interpret(libc::TIME_OK, 1500), Some(Duration::from_millis(2)));
        for state in [-1, libc::TIME_ERROR, libc::TIME_OOP] {
            assert_eq!(interpret(state, 0), None);
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod kernel {
    pub(super) fn bound() -> Option<std::time::Duration> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_faster_reading_counts_and_its_duration_adds_to_the_error() {
        let ms = Duration::from_millis;
        let mut times = [10, 50, 51, 53].into_iter();
        let source = ClockErrorSource::Declared(ms(5));
        let reading = WallReading::take(source, || ms(times.next().unwrap()));
        assert_eq!(reading.now, ms(53));
        assert_eq!(reading.error(), Some(ms(7)));
    }
}
