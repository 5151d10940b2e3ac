//! Shares the thread: after long work, its keyspace or connection pauses for as long.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

/// Work may run for this time without a pause.
const BURST: Duration = Duration::from_millis(5);

/// Limits some work to half of the thread's time.
#[derive(Default)]
pub(crate) struct Pace {
    /// When the work so far, and an equal pause, are over.
    busy_until: Cell<Option<Instant>>,
    queue: tokio::sync::Mutex<()>,
}

impl Pace {
    /// Runs `work` when the earlier work has had its pause.
    pub(crate) async fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        let _turn = self.queue.lock().await;
        if let Some(until) = self.busy_until.get().filter(|until| *until > Instant::now() + BURST) {
            tokio::time::sleep_until(until).await;
        }
        self.count(work)
    }

    /// Counts the time in which a future runs. The next call of [`Pace::run`] pauses for it.
    pub(crate) async fn measure<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = std::pin::pin!(future);
        std::future::poll_fn(|context| self.count(|| future.as_mut().poll(context))).await
    }

    fn count<T>(&self, work: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = work();
        let from = self.busy_until.get().map_or(began, |until| until.max(began));
        self.busy_until.set(Some(from + 2 * began.elapsed()));
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn long_work_is_followed_by_an_equal_pause() {
        let pace = Pace::default();
        let began = Instant::now();
        pace.run(|| while began.elapsed() < 4 * BURST {}).await;
        let busy_until = pace.busy_until.get().unwrap();
        assert!(pace.run(Instant::now).await + BURST >= busy_until);
        assert!(busy_until >= began + 4 * BURST);
    }
}
