//! Enforces the budget for background work that the core has decided (`control/src/disk/budget.rs`).
//!
//! A piece of work that has taken the time t occupies the budget for t × 100 / percent. Its thread sleeps until the budget
//! is free again. All threads occupy the same budget, one after the other.

use std::cell::Cell;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use storage::Pacer;

/// A thread works at least this long between two pauses. A request that needs its processor waits about as long.
const PIECE_MIN: Duration = Duration::from_micros(500);

/// A longer piece counts as this long, because its thread was probably not running.
const PIECE_MAX: Duration = Duration::from_millis(10);

thread_local! {
    /// When the current piece of this thread began.
    static BEGAN: Cell<Instant> = Cell::new(Instant::now());
}

/// Limits the CPU time of background work by letting its threads sleep.
#[derive(Debug)]
pub(crate) struct SleepingPacer {
    percent: AtomicU32,
    free_at: Mutex<Instant>,
}

impl SleepingPacer {
    pub(crate) fn new() -> Self {
        Self { percent: AtomicU32::new(100), free_at: Mutex::new(Instant::now()) }
    }

    pub(crate) fn set_percent(&self, percent: u32) {
        self.percent.store(percent, Ordering::Relaxed);
    }

    /// Accounts for a piece of work. Returns how long it takes after `now` until the budget is free.
    fn occupy(&self, now: Instant, piece: Duration) -> Duration {
        let percent = self.percent.load(Ordering::Relaxed);
        let piece = piece.min(PIECE_MAX);
        if percent == 100 {
            return Duration::ZERO;
        }
        let mut free_at = self.free_at.lock().unwrap_or_else(PoisonError::into_inner);
        *free_at = (*free_at + piece).max(now) + piece * (100 - percent) / percent;
        *free_at - now
    }
}

impl Pacer for SleepingPacer {
    fn resume(&self) {
        BEGAN.set(Instant::now());
    }

    fn pause(&self) {
        let piece = BEGAN.get().elapsed();
        if piece >= PIECE_MIN {
            std::thread::sleep(self.occupy(Instant::now(), piece));
            self.resume();
        }
    }

    fn try_resume(&self) -> bool {
        self.resume();
        self.occupy(Instant::now(), Duration::ZERO).is_zero()
    }

    fn charge(&self) {
        // Only work within the budget counts. Otherwise a thread that never sleeps could occupy it without limit.
        if self.occupy(Instant::now(), Duration::ZERO).is_zero() {
            self.occupy(Instant::now(), BEGAN.get().elapsed());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_threads_together_get_the_share() {
        let piece = Duration::from_millis(1);
        for (percent, threads, expected_ms) in [(25, 1, 4000), (25, 4, 4000), (100, 4, 250)] {
            let pacer = SleepingPacer::new();
            pacer.set_percent(percent);
            let start = Instant::now();
            let mut times = vec![start; threads];
            for _ in 0..1000 {
                let time = times.iter_mut().min().unwrap();
                *time += piece + pacer.occupy(*time + piece, piece);
            }
            assert_eq!((*times.iter().max().unwrap() - start).as_millis(), expected_ms);
        }
    }
}
