//! Limits the calls per second that one node serves for a keyspace.
//!
//! This is the generic cell rate algorithm (ITU-T I.371, annex A), a token bucket that needs only one number. A call above
//! the limit waits instead of failing, because most clients would repeat it at once, and so cause more load.

use std::sync::PoisonError;
use std::time::Duration;

use super::Handle;

/// A keyspace that has not used its limit for this time can make up for it at once.
const BURST: Duration = Duration::from_secs(1);

/// The longest wait of a call. Clients of etcd usually give up after five seconds.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// Waiting calls begin together, at multiples of this time. Otherwise each would need its own messages and its own sync.
const STEP: Duration = Duration::from_millis(20);

/// A large message delays later calls by at most this time, so that one list cannot block its keyspace for minutes.
const DEBT_MAX: Duration = Duration::from_secs(10);

/// A request or response counts as one more call for each of these numbers of bytes.
const BYTES_PER_CALL: usize = 4 << 10;

/// What a call does because of the rate limit of its keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// It begins after this time, which is zero below the limit.
    Begin(Duration),
    /// Too many calls are waiting. This one fails after this time, and does not count.
    Refuse(Duration),
}

/// See the module.
#[derive(Default)]
pub(crate) struct Rate {
    /// The earlier calls have used the limit up to this time.
    used_until: Duration,
}

impl Rate {
    fn admit(&mut self, now: Duration, limit: u32, bytes: usize) -> Admission {
        let wait = match self.used_until.saturating_sub(BURST) {
            at if at <= now => Duration::ZERO,
            at => next_step(at) - now,
        };
        if wait > WAIT_MAX {
            return Admission::Refuse(WAIT_MAX);
        }
        self.count(now, limit, 1 + bytes / BYTES_PER_CALL);
        Admission::Begin(wait)
    }

    fn count(&mut self, now: Duration, limit: u32, calls: usize) {
        assert!(limit > 0, "the keyspace has a limit");
        let cost = Duration::from_secs(calls as u64) / limit;
        self.used_until = (self.used_until.max(now) + cost).min(now + BURST + DEBT_MAX);
    }
}

/// Rounds up to a multiple of [`STEP`].
fn next_step(at: Duration) -> Duration {
    const _: () =
        assert!(1000_u32.is_multiple_of(STEP.subsec_millis()), "each second begins with a step");
    Duration::new(at.as_secs(), at.subsec_nanos().next_multiple_of(STEP.subsec_nanos()))
}

impl Handle {
    /// The calls per second that this member serves for the keyspace, if there is a limit.
    #[must_use]
    pub fn rate_limit(&self) -> Option<u32> {
        Some(self.served.rate_limit()).filter(|&limit| limit > 0)
    }

    /// Counts a call whose request has this size against the [rate limit](Handle::rate_limit).
    #[must_use]
    pub fn admit(&self, request_bytes: usize) -> Admission {
        let Some(limit) = self.rate_limit() else { return Admission::Begin(Duration::ZERO) };
        let mut rate = self.served.rate.lock().unwrap_or_else(PoisonError::into_inner);
        rate.admit(self.now(), limit, request_bytes)
    }

    /// Counts a response of this size against the [rate limit](Handle::rate_limit). A large one delays later calls.
    pub fn count_response(&self, bytes: usize) {
        if let Some(limit) = self.rate_limit().filter(|_| bytes >= BYTES_PER_CALL) {
            let mut rate = self.served.rate.lock().unwrap_or_else(PoisonError::into_inner);
            rate.count(self.now(), limit, bytes / BYTES_PER_CALL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT_ONCE: Admission = Admission::Begin(Duration::ZERO);
    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn calls_wait_after_a_burst_and_fail_if_too_many_wait() {
        let mut rate = Rate::default();
        let calls: Vec<_> = (0..1000).map(|_| rate.admit(HOUR, 100, 10)).collect();
        assert_eq!(calls[..=100], [AT_ONCE; 101], "an idle hour allows a burst of one second");
        assert_eq!(calls[149..=150], [Admission::Begin(Duration::from_millis(500)); 2]);
        assert_eq!(calls[400], Admission::Begin(WAIT_MAX));
        assert_eq!(calls[401..], [Admission::Refuse(WAIT_MAX); 599]);
        let later = HOUR + WAIT_MAX + Duration::from_millis(10);
        assert_eq!(rate.admit(later, 100, 10), AT_ONCE, "refused calls do not count");
    }

    #[test]
    fn large_messages_delay_later_calls_for_a_limited_time() {
        let mut rate = Rate::default();
        assert_eq!(rate.admit(HOUR, 100, 299 * BYTES_PER_CALL), AT_ONCE);
        assert_eq!(rate.admit(HOUR, 100, 0), Admission::Begin(Duration::from_secs(2)));
        rate.count(HOUR, 1, (1 << 30) / BYTES_PER_CALL);
        assert_eq!(rate.admit(HOUR, 100, 0), Admission::Refuse(WAIT_MAX));
        assert_eq!(rate.admit(HOUR + DEBT_MAX, 100, 0), AT_ONCE);
    }
}
