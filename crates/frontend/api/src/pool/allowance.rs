//! Limits a read that runs on a frontend thread, because it blocks all other clients of that thread.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use mvcc::Monitor;

/// The size of the rows that a read may visit.
const BYTES_MAX: usize = 4 << 20;

/// The time limit. Even a few small rows can take long, if the engine has to read large blocks for them.
const TIME_MAX: Duration = Duration::from_millis(10);

/// The clock is read once for this number of rows.
const ROWS_PER_CLOCK: usize = 8;

/// Interrupts a read that takes too many rows, bytes or milliseconds. It then begins again in the pool.
pub(crate) struct Allowance {
    rows_max: usize,
    rows: AtomicUsize,
    bytes: AtomicUsize,
    began: Instant,
}

impl Allowance {
    pub(crate) fn new(rows_max: usize) -> Self {
        Self { rows_max, rows: 0.into(), bytes: 0.into(), began: Instant::now() }
    }
}

impl Monitor for Allowance {
    fn visit(&self, bytes: usize) -> bool {
        // Only one thread reads, so it needs no atomic additions.
        let rows = self.rows.load(Relaxed) + 1;
        let bytes = self.bytes.load(Relaxed) + bytes;
        self.rows.store(rows, Relaxed);
        self.bytes.store(bytes, Relaxed);
        let is_late = rows.is_multiple_of(ROWS_PER_CLOCK) && self.began.elapsed() > TIME_MAX;
        rows <= self.rows_max && bytes <= BYTES_MAX && !is_late
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_bytes_and_time_each_end_a_read() {
        let allowed =
            |allowance: Allowance, bytes| (0..100).take_while(|_| allowance.visit(bytes)).count();
        assert_eq!(allowed(Allowance::new(5), 1), 5);
        assert_eq!(allowed(Allowance::new(100), BYTES_MAX / 2), 2);
        let began = Instant::now().checked_sub(2 * TIME_MAX).unwrap();
        assert!(allowed(Allowance { began, ..Allowance::new(100) }, 1) < ROWS_PER_CLOCK);
    }
}
