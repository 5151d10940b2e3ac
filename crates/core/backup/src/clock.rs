//! Keeps a wrong wall clock from erasing backups, and from restoring a wrong moment (B11).

use std::time::Duration;

use prost::Message;

/// Clocks always differ a little. A clock counts as wrong only if it is more than this far behind an earlier reading.
pub const CLOCK_TOLERANCE_MS: u64 = 300_000;

/// After a downtime, the clock of an archive catches up with the wall clock by one second in every this many seconds.
const CATCH_UP_DIVISOR: u64 = 4;

/// Whether a stored time is so far ahead of the wall clock that one of the two must be wrong.
pub(crate) fn is_future(stored_ms: u64, wall_ms: u64) -> bool {
    stored_ms > wall_ms.saturating_add(CLOCK_TOLERANCE_MS)
}

/// The time by which an archive measures the age of its objects. Its index stores it.
///
/// While any object is waiting to expire, this clock advances towards the wall clock at most a quarter faster than monotonic time. So a
/// wall clock that is a month ahead for one minute shortens the retention by only 15 s.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct ArchiveClock {
    #[prost(uint64, tag = "1")]
    pub(crate) time_ms: u64,
}

impl ArchiveClock {
    /// Advances the clock towards `wall_ms`, after `elapsed` of monotonic time. The clock never goes back.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn advance(&mut self, elapsed: Duration, wall_ms: u64) {
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(0);
        let most_ms = self.time_ms.saturating_add(elapsed_ms + elapsed_ms / CATCH_UP_DIVISOR);
        // broken ExpiresByWallClock: let most_ms = u64::MAX;
        self.time_ms = wall_ms.clamp(self.time_ms, most_ms);
    }
}

/// Records that the wall clock jumped back while a chain was written. Commit times never decrease, so the commit times between the two ends
/// of the jump do not say when the changes really happened.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct ClockStep {
    /// The lowest time to which the clock jumped back.
    #[prost(uint64, tag = "1")]
    to_ms: u64,
    /// The highest time that the chain had reached before a jump.
    #[prost(uint64, tag = "2")]
    from_ms: u64,
}

impl ClockStep {
    /// Returns `earlier`, extended by a new jump if `wall_ms` is far behind `reached_ms`, the time that the chain has reached.
    pub(crate) fn after(earlier: Option<Self>, reached_ms: u64, wall_ms: u64) -> Option<Self> {
        if !is_future(reached_ms, wall_ms) {
            return earlier;
        }
        let to_ms = earlier.map_or(wall_ms, |step| step.to_ms.min(wall_ms));
        Some(Self { to_ms, from_ms: reached_ms })
    }

    /// Whether this jump makes the state at `time_ms` uncertain. `proof_ms` is the end of the segment from which that state was determined.
    ///
    /// It is unknown when the clock had jumped ahead. So a segment whose time lies within the jump proves nothing, even about earlier
    /// times.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn hides(self, time_ms: u64, proof_ms: u64) -> bool {
        // broken TrustsFutureCommitTimes: return false;
        time_ms <= self.from_ms && time_ms.max(proof_ms) >= self.to_ms
    }
}
