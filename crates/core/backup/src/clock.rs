//! Keeps a wrong wall clock from erasing backups, and from restoring a wrong moment (B11).

use std::time::Duration;

use prost::Message;

/// A clock that is at most this far behind an earlier reading only differs from another clock, as all do.
pub const CLOCK_TOLERANCE_MS: u64 = 300_000;

/// After a downtime, the clock of an archive gains one second in this many.
const CATCH_UP_DIVISOR: u64 = 4;

/// Whether a stored time is so far ahead of the wall clock that one of both is wrong.
pub(crate) fn is_future(stored_ms: u64, wall_ms: u64) -> bool {
    stored_ms > wall_ms.saturating_add(CLOCK_TOLERANCE_MS)
}

/// The time by which an archive measures the age of its objects. Its index stores it.
///
/// While anything waits for its expiry, this clock follows the wall clock only a little faster than monotonic time. So a wall clock
/// that is a month ahead for a minute takes 15 s from the retention.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct ArchiveClock {
    #[prost(uint64, tag = "1")]
    pub(crate) time_ms: u64,
}

impl ArchiveClock {
    /// This much monotonic time has passed.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn advance(&mut self, elapsed: Duration, wall_ms: u64) {
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(0);
        let most_ms = self.time_ms.saturating_add(elapsed_ms + elapsed_ms / CATCH_UP_DIVISOR);
        // broken ExpiresByWallClock: let most_ms = u64::MAX;
        self.time_ms = wall_ms.clamp(self.time_ms, most_ms);
    }
}

/// The clock of a chain has gone back. Commit times never do, so the changes in between have times at which they did not happen.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct ClockStep {
    /// The lowest time to which it has returned.
    #[prost(uint64, tag = "1")]
    to_ms: u64,
    /// The highest time that it had reached.
    #[prost(uint64, tag = "2")]
    from_ms: u64,
}

impl ClockStep {
    /// One step that covers an earlier one, and the present one if the chain has reached `reached_ms`.
    pub(crate) fn after(earlier: Option<Self>, reached_ms: u64, wall_ms: u64) -> Option<Self> {
        if !is_future(reached_ms, wall_ms) {
            return earlier;
        }
        let to_ms = earlier.map_or(wall_ms, |step| step.to_ms.min(wall_ms));
        Some(Self { to_ms, from_ms: reached_ms })
    }

    /// Whether the state at `time_ms` is uncertain, if its proof is a segment that has ended at `proof_ms`.
    ///
    /// Nothing shows when the clock has jumped ahead. So no segment with a time from that jump proves anything.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn hides(self, time_ms: u64, proof_ms: u64) -> bool {
        // broken TrustsFutureCommitTimes: return false;
        time_ms <= self.from_ms && time_ms.max(proof_ms) >= self.to_ms
    }
}
