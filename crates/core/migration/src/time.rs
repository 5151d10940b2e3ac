//! Time, and futures that compete.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::select;

/// Monotonic time.
pub trait Clock {
    /// The time since any fixed moment.
    fn now(&self) -> Duration;

    /// Waits for at least this time.
    async fn sleep(&self, time: Duration);
}

/// The result of the future that ends first. `preferred` wins if both are ready.
pub(crate) async fn race<T>(
    preferred: impl Future<Output = T>,
    other: impl Future<Output = T>,
) -> T {
    select(pin!(preferred), pin!(other)).await.factor_first().0
}

/// The result of `work`, or `None` if `end` comes first.
pub(crate) async fn until<T>(end: impl Future, work: impl Future<Output = T>) -> Option<T> {
    let ended = async {
        end.await;
        None
    };
    race(async { Some(work.await) }, ended).await
}

/// Schedules a periodic task so that it takes at most a tenth of the time, however large the source is.
pub(crate) struct Schedule {
    pause_min: Duration,
    due: Duration,
}

impl Schedule {
    pub(crate) fn new(pause_min: Duration) -> Self {
        Self { pause_min, due: Duration::ZERO }
    }

    /// Runs the task if its time has come.
    pub(crate) async fn run<E>(
        &mut self,
        clock: &impl Clock,
        task: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        let began = clock.now();
        if began >= self.due {
            task.await?;
            self.due = clock.now() + self.pause_min.max(9 * (clock.now() - began));
        }
        Ok(())
    }
}
