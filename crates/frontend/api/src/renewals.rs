//! Distinguishes the keep-alives that a lease needs to survive from those that a rate limit may delay.
//!
//! The first renewal of a lease in each sixth of its time to live is *due*, and never waits. etcd's clients renew a lease after
//! a third. So a tenant above its limit keeps all its leases, but cannot flood the leader with renewals.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// The number of renewals in each time to live that are due.
const DUE_PER_TTL: u32 = 6;

/// The leases of one keyspace that a frontend thread has renewed recently.
#[derive(Default)]
pub(crate) struct Renewals {
    next_due: HashMap<i64, Instant>,
    /// The number of entries after old ones were last removed.
    kept: usize,
}

impl Renewals {
    /// Records a renewal of an existing lease. Returns `None` if this renewal is due, and otherwise the time at which the next one will be.
    pub(crate) fn count(&mut self, lease: i64, ttl: Duration, now: Instant) -> Option<Instant> {
        if let Some(due) = self.next_due.get(&lease).filter(|due| **due > now) {
            return Some(*due);
        }
        if self.next_due.len() > 2 * self.kept {
            self.next_due.retain(|_, due| *due > now);
            self.kept = self.next_due.len();
        }
        // At most a minute, so that the entry of a revoked lease is removed soon.
        self.next_due.insert(lease, now + (ttl / DUE_PER_TTL).min(Duration::from_secs(60)));
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_lease_is_due_six_times_in_its_time_to_live() {
        let (mut renewals, start) = (Renewals::default(), Instant::now());
        let mut is_due = |lease, ms| {
            let now = start + Duration::from_millis(ms);
            renewals.count(lease, Duration::from_secs(6), now).is_none()
        };
        assert_eq!((0..6000).filter(|ms| is_due(1, *ms)).count(), 6);
        assert!((2..100_000).all(|lease| is_due(lease, 10 * lease.unsigned_abs())));
        assert!(renewals.next_due.len() < 300, "old entries are removed");
    }
}
