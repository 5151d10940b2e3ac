//! Limits the calls per second that one node serves for a keyspace, with a token bucket.
//!
//! A call above the limit waits in a queue instead of failing, because most clients would repeat it at once, and so cause more
//! load. It takes its tokens only when it begins. So a call that gives up costs nothing, and waiting calls notice both large
//! responses and a new limit.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::Handle;

/// A keyspace that has not used its limit for this time can make up for it at once.
const BURST: Duration = Duration::from_secs(1);

/// Waiting calls begin together, at this interval. Otherwise each would need its own messages and its own sync.
const STEP: Duration = Duration::from_millis(20);

/// Large messages delay later calls by at most this time, so that one list cannot block its keyspace for minutes.
const DEBT_MAX: Duration = Duration::from_secs(10);

/// A request or response counts as one more call for each of these numbers of bytes.
const BYTES_PER_CALL: usize = 4 << 10;

/// See the module.
#[derive(Default)]
pub(super) struct Rate {
    bucket: Mutex<Bucket>,
    /// The first waiting call holds this lock, and the others receive it in the order of their arrival.
    queue: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Bucket {
    /// The number of calls that the limit had not made up for at the time `at`.
    used: f64,
    at: Duration,
    /// The limit at that time.
    limit: u32,
}

impl Bucket {
    /// Counts a call if the limit allows it now.
    fn admit(&mut self, now: Duration, limit: u32, bytes: usize) -> bool {
        self.count(now, limit, 0);
        let is_allowed = self.used + 1.0 <= f64::from(limit) * BURST.as_secs_f64();
        if is_allowed {
            self.count(now, limit, 1 + bytes / BYTES_PER_CALL);
        }
        is_allowed
    }

    fn count(&mut self, now: Duration, limit: u32, calls: usize) {
        // Calls that a higher limit has allowed must not block the keyspace for longer than they would have before.
        if limit < self.limit {
            self.used *= f64::from(limit) / f64::from(self.limit);
        }
        let calls_in = |time: Duration| f64::from(limit) * time.as_secs_f64();
        let used = (self.used - calls_in(now.saturating_sub(self.at))).max(0.0) + calls as f64;
        *self = Self { used: used.min(calls_in(BURST + DEBT_MAX)), at: self.at.max(now), limit };
    }
}

impl Handle {
    /// The calls per second that this member serves for the keyspace, if there is a limit.
    #[must_use]
    pub fn rate_limit(&self) -> Option<u32> {
        Some(self.served.rate_limit()).filter(|&limit| limit > 0)
    }

    /// Counts a call whose request has this size against the [rate limit](Handle::rate_limit), if it need not wait.
    #[must_use]
    pub fn try_admit(&self, request_bytes: usize) -> bool {
        self.served.rate.queue.try_lock().is_ok_and(|_first| self.admit_first(request_bytes))
    }

    /// Waits until the rate limit allows such a call, and counts it. If the future is dropped, the call does not count.
    pub async fn admit(&self, request_bytes: usize) {
        let _first = self.served.rate.queue.lock().await;
        while !self.admit_first(request_bytes) {
            tokio::time::sleep(STEP).await;
        }
    }

    /// Counts a response of this size against the rate limit. A large one delays later calls.
    pub fn count_response(&self, bytes: usize) {
        if let Some(limit) = self.rate_limit().filter(|_| bytes >= BYTES_PER_CALL) {
            self.bucket().count(self.now(), limit, bytes / BYTES_PER_CALL);
        }
    }

    fn admit_first(&self, bytes: usize) -> bool {
        self.rate_limit().is_none_or(|limit| self.bucket().admit(self.now(), limit, bytes))
    }

    fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.served.rate.bucket.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of a thousand small calls may begin at this second.
    fn admitted(bucket: &mut Bucket, second: f64, limit: u32) -> usize {
        (0..1000).filter(|_| bucket.admit(Duration::from_secs_f64(second), limit, 10)).count()
    }

    #[test]
    fn an_idle_keyspace_can_make_up_for_one_second() {
        let mut bucket = Bucket::default();
        assert_eq!(admitted(&mut bucket, 3600.0, 100), 100);
        assert_eq!(admitted(&mut bucket, 3600.5, 100), 50, "refused calls do not count");
    }

    #[test]
    fn large_messages_delay_later_calls_for_a_limited_time() {
        let mut bucket = Bucket::default();
        assert!(bucket.admit(Duration::ZERO, 100, 299 * BYTES_PER_CALL));
        assert_eq!([2.0, 2.5].map(|second| admitted(&mut bucket, second, 100)), [0, 50]);
        bucket.count(Duration::from_secs(3), 100, (1 << 30) / BYTES_PER_CALL);
        assert_eq!([13.0, 13.5].map(|second| admitted(&mut bucket, second, 100)), [0, 50]);
    }

    #[test]
    fn a_lower_limit_does_not_count_earlier_calls_as_debt() {
        let mut bucket = Bucket::default();
        assert_eq!(admitted(&mut bucket, 0.0, 800), 800);
        assert_eq!(admitted(&mut bucket, 0.5, 100), 50);
    }

    #[test]
    fn a_higher_limit_has_an_effect_at_once() {
        let mut bucket = Bucket::default();
        bucket.count(Duration::ZERO, 10, 1_000_000);
        assert_eq!(admitted(&mut bucket, 0.0, 500), 390);
    }
}
