//! Limits the calls per second that one node serves for a keyspace, with a token bucket.
//!
//! A call above the limit waits in a queue instead of failing, because most clients would retry it at once, and so cause more
//! load. It takes its tokens only when it begins. So a call that gives up costs nothing, and waiting calls notice both large
//! responses and a new limit.
//!
//! The [`Cost`] of a call is known only afterwards, so a bucket can be in debt. Each [`Lane`] has a bucket with the whole limit,
//! so that the debt of ordinary calls does not delay those that keep leases and release locks.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::Handle;

/// A keyspace can save up its unused limit for this time, and spend it in one burst.
const BURST: Duration = Duration::from_secs(1);

/// Waiting calls begin together, at this interval. Otherwise each would need its own messages and its own sync.
const STEP: Duration = Duration::from_millis(20);

/// Large messages delay later calls by at most this time, so that one list cannot block its keyspace for minutes.
const DEBT_MAX: Duration = Duration::from_secs(10);

/// Work, in calls.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Cost(f64);

impl Cost {
    /// No work.
    pub const NONE: Self = Self(0.0);
    /// A small call.
    pub const CALL: Self = Self(1.0);

    /// The cost of sending, receiving or reading bytes: one call for each 4 KiB. Less is part of the call.
    #[must_use]
    pub fn of_bytes(bytes: usize) -> Self {
        Self((bytes / (4 << 10)) as f64)
    }

    /// The cost of reading, comparing or writing rows: one call for 64.
    #[must_use]
    pub fn of_rows(rows: usize) -> Self {
        Self(rows as f64 / 64.0)
    }

    /// This cost divided by `parts`.
    #[must_use]
    pub fn shared_by(self, parts: usize) -> Self {
        Self(self.0 / parts.max(1) as f64)
    }

    /// The cost of visiting data ranges: one call for four. The first one is part of the call.
    #[must_use]
    pub fn of_ranges(ranges: usize) -> Self {
        Self(ranges.saturating_sub(1) as f64 / 4.0)
    }
}

impl std::ops::Add for Cost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self(self.0 + other.0)
    }
}

/// A class of calls with its own bucket and queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// All calls that belong to no other lane. The rows and bytes of all lanes count here.
    Calls,
    /// Keep-alives, revocations and releases of locks. Only unnecessary ones count against the limit.
    Leases,
    /// Logins. Only successful ones count against the limit.
    Logins,
}

/// The right to run a large read, until it is dropped.
pub type ReadTurn = tokio::sync::OwnedMutexGuard<()>;

/// The rate limit of a keyspace, and how much of it the keyspace has used on this node.
pub struct Rate {
    limit: AtomicU32,
    began: Instant,
    lanes: [Queue; 3],
    reading: Arc<tokio::sync::Mutex<()>>,
}

impl Default for Rate {
    fn default() -> Self {
        Self {
            limit: AtomicU32::new(0),
            began: Instant::now(),
            lanes: Default::default(),
            reading: Arc::default(),
        }
    }
}

#[derive(Default)]
struct Queue {
    bucket: Mutex<Bucket>,
    /// The first waiting call holds this lock, and the others receive it in the order of their arrival.
    first: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Bucket {
    /// The number of tokens that were taken and not yet refilled at the time `at`.
    used: f64,
    at: Duration,
    /// The limit at that time.
    limit: u32,
}

impl Bucket {
    /// Counts a call if the limit allows it now.
    fn admit(&mut self, now: Duration, limit: u32, cost: Cost) -> bool {
        self.count(now, limit, Cost::NONE);
        let is_allowed = self.used + cost.0.min(1.0) <= f64::from(limit) * BURST.as_secs_f64();
        if is_allowed {
            self.count(now, limit, cost);
        }
        is_allowed
    }

    fn count(&mut self, now: Duration, limit: u32, cost: Cost) {
        // Calls that a higher limit has allowed must not block the keyspace for longer than they would have before.
        if limit < self.limit {
            self.used *= f64::from(limit) / f64::from(self.limit);
        }
        let calls_in = |time: Duration| f64::from(limit) * time.as_secs_f64();
        let used = (self.used - calls_in(now.saturating_sub(self.at))).max(0.0);
        let used = (used + cost.0).max(0.0);
        *self = Self { used: used.min(calls_in(BURST + DEBT_MAX)), at: self.at.max(now), limit };
    }
}

impl Handle {
    /// The rate limit of the keyspace.
    #[must_use]
    pub fn rate(&self) -> &Rate {
        &self.served.rate
    }
}

impl Rate {
    /// The calls per second that this node serves for the keyspace, if there is a limit.
    #[must_use]
    pub fn limit(&self) -> Option<u32> {
        Some(self.limit.load(Relaxed)).filter(|&limit| limit > 0)
    }

    /// Sets the limit. 0 removes it.
    pub fn set_limit(&self, calls_per_s: u32) {
        self.limit.store(calls_per_s, Relaxed);
    }

    /// Counts a call against the rate limit, if it need not wait.
    #[must_use]
    pub fn try_admit(&self, lane: Lane, cost: Cost) -> bool {
        self.lane(lane).first.try_lock().is_ok_and(|_first| self.admit_first(lane, cost))
    }

    /// Waits until the rate limit allows a call, and counts it. If the future is dropped, the call does not count.
    pub async fn admit(&self, lane: Lane, cost: Cost) {
        let _first = self.lane(lane).first.lock().await;
        while !self.admit_first(lane, cost) {
            tokio::time::sleep(STEP).await;
        }
    }

    /// Counts work that is done against the rate limit. It delays later calls.
    pub fn charge(&self, lane: Lane, cost: Cost) {
        if let Some(limit) = self.limit()
            && cost != Cost::NONE
        {
            self.bucket(lane).count(self.began.elapsed(), limit, cost);
        }
    }

    /// Returns the token of a call that should not have counted.
    pub fn refund(&self, lane: Lane) {
        self.charge(lane, Cost(-1.0));
    }

    /// Waits until no other large read of the keyspace has the turn.
    pub async fn turn_to_read(&self) -> ReadTurn {
        Arc::clone(&self.reading).lock_owned().await
    }

    /// Waits until the bucket is out of debt. The caller does not queue behind calls that have not begun.
    pub async fn without_debt(&self) {
        while !self.admit_first(Lane::Calls, Cost::NONE) {
            tokio::time::sleep(STEP).await;
        }
    }

    fn admit_first(&self, lane: Lane, cost: Cost) -> bool {
        self.limit().is_none_or(|limit| self.bucket(lane).admit(self.began.elapsed(), limit, cost))
    }

    fn lane(&self, lane: Lane) -> &Queue {
        &self.lanes[lane as usize]
    }

    fn bucket(&self, lane: Lane) -> MutexGuard<'_, Bucket> {
        self.lane(lane).bucket.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of a thousand small calls may begin at this second.
    fn admitted(bucket: &mut Bucket, second: f64, limit: u32) -> usize {
        (0..1000)
            .filter(|_| bucket.admit(Duration::from_secs_f64(second), limit, Cost::CALL))
            .count()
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
        assert!(bucket.admit(Duration::ZERO, 100, Cost(300.0)));
        assert_eq!([2.0, 2.5].map(|second| admitted(&mut bucket, second, 100)), [0, 50]);
        bucket.count(Duration::from_secs(3), 100, Cost::of_bytes(1 << 30));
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
        bucket.count(Duration::ZERO, 10, Cost(1e6));
        assert_eq!(admitted(&mut bucket, 0.0, 500), 390);
    }
}
