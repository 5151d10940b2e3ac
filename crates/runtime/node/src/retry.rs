//! Retries an operation that has failed, after a pause with jitter.
//!
//! A [`Backoff`] computes the pauses. This module adds what that type leaves out: a random seed, and tokio's clock. Most
//! loops of a server are [`forever`] or [`within`]. A loop that also waits for other events takes its [`pauses`] from here.
//!
//! The simulator must repeat its runs, so the code that it runs uses the exact pauses of a [`Backoff`] instead.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

pub use random::{Backoff, Pauses};
use tokio::time::{Instant, sleep};

/// The pauses after a listener has failed to accept a connection. Usually the process has too many open files, and must wait
/// until other connections are closed.
pub const ACCEPT: Backoff = Backoff::constant(Duration::from_millis(50));

/// The pauses of one loop, with a random seed.
#[must_use]
pub fn pauses(backoff: Backoff) -> Pauses {
    backoff.pauses(RandomState::new().hash_one(()))
}

/// Calls `attempt` until it succeeds. Passes each error to `report` before the pause.
pub async fn forever<T, E, F: Future<Output = Result<T, E>>>(
    backoff: Backoff,
    mut attempt: impl FnMut() -> F,
    mut report: impl FnMut(E),
) -> T {
    let mut pauses = pauses(backoff);
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => report(error),
        }
        sleep(pauses.after_failure()).await;
    }
}

/// Calls `attempt` until it succeeds, as long as `timeout` has not passed and `should_retry` accepts its errors. The timeout
/// does not interrupt an attempt or a pause.
///
/// # Errors
/// That of the last attempt.
pub async fn within<T, E, F: Future<Output = Result<T, E>>>(
    backoff: Backoff,
    timeout: Duration,
    mut attempt: impl FnMut() -> F,
    mut should_retry: impl FnMut(&E) -> bool,
) -> Result<T, E> {
    let began = Instant::now();
    let mut pauses = pauses(backoff);
    loop {
        match attempt().await {
            Err(error) if began.elapsed() < timeout && should_retry(&error) => {}
            outcome => return outcome,
        }
        sleep(pauses.after_failure()).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::{Ready, ready};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const BACKOFF: Backoff = Backoff::doubling(Duration::from_secs(4), Duration::from_secs(16));

    /// An operation that fails this often, each time with the number of the attempt.
    fn failing(failures: u32) -> impl FnMut() -> Ready<Result<(), u32>> {
        let mut attempts = 0;
        move || {
            attempts += 1;
            ready(if attempts <= failures { Err(attempts) } else { Ok(()) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_success_needs_no_pause() {
        let began = Instant::now();
        forever(BACKOFF, failing(0), drop).await;
        assert_eq!(within(BACKOFF, Duration::ZERO, failing(0), |_| true).await, Ok(()));
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn each_failure_is_reported_and_the_pauses_grow_up_to_their_limit() {
        let mut times = Vec::new();
        forever(BACKOFF, failing(4), |_| times.push(Instant::now())).await;
        times.push(Instant::now());
        let pauses_s: Vec<_> = times.windows(2).map(|two| (two[1] - two[0]).as_secs()).collect();
        assert!(matches!(pauses_s[..], [3..=5, 6..=10, 12..=16, 12..=16]), "{pauses_s:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_failure_after_the_timeout_is_returned() {
        let began = Instant::now();
        // The first pause ends within 5 s, and the second one after 9 s or more.
        assert_eq!(within(BACKOFF, 8 * SECOND, failing(9), |_| true).await, Err(3));
        assert!(began.elapsed() < 16 * SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn a_final_error_is_returned_without_another_pause() {
        let began = Instant::now();
        assert_eq!(within(BACKOFF, Duration::MAX, failing(9), |&error| error < 2).await, Err(2));
        assert!(began.elapsed() < 6 * SECOND);
    }

    #[test]
    fn loops_that_fail_together_retry_at_different_times() {
        let first_pauses = || {
            let mut pauses = pauses(BACKOFF);
            [pauses.after_failure(), pauses.after_failure()]
        };
        assert_ne!(first_pauses(), first_pauses());
    }
}
