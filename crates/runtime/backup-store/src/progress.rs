//! Tells a slow store from a silent one. A fixed timeout would either notice a failure late, or never let a large object pass.

use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use backup::store::StoreError;
use tokio::time::{Instant, timeout_at};

/// The time limit for a request that keeps making progress, but never finishes.
const DURATION_MAX: Duration = Duration::from_secs(15 * 60);
/// The time in which an upload fills the buffers of its connection.
const BUFFERING_MAX: Duration = Duration::from_secs(2);

tokio::task_local! {
    /// The progress of the request that this task executes. `object_store` cannot pass it to all of its HTTP requests.
    pub(crate) static CURRENT: Arc<Progress>;
}

/// When a request, or any request of a location, has last moved some bytes.
#[derive(Debug)]
pub(crate) struct Progress {
    last: Mutex<Instant>,
    parent: Option<Arc<Progress>>,
}

impl Progress {
    /// All progress also counts for `parent`.
    pub(crate) fn new(start: Instant, parent: Option<Arc<Self>>) -> Arc<Self> {
        Arc::new(Self { last: Mutex::new(start), parent })
    }

    pub(crate) fn record(&self) {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        if let Some(parent) = &self.parent {
            parent.record();
        }
    }

    /// Records that a connection has accepted bytes of an upload. At the start of an upload, the socket buffers accept bytes even if the
    /// store is silent. That does not count for the location, so that it does not keep the other requests waiting.
    pub(crate) fn record_sent(&self, upload_start: Instant) {
        if upload_start.elapsed() > BUFFERING_MAX {
            self.record();
        } else {
            *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        }
    }

    pub(crate) fn last(&self) -> Instant {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the work of a request that has begun at `start`, until it makes no progress for `silence_max`.
    pub(crate) async fn limit<T>(
        &self,
        start: Instant,
        silence_max: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, StoreError> {
        let mut work = pin!(work);
        loop {
            if start.elapsed() >= DURATION_MAX {
                return Err(StoreError::Failed(format!(
                    "the store needs more than {DURATION_MAX:?} for one request"
                )));
            }
            let deadline = self.last().max(start) + silence_max;
            if deadline <= Instant::now() {
                return Err(StoreError::Failed(format!(
                    "the store has not responded for {silence_max:?}"
                )));
            }
            if let Ok(result) = timeout_at(deadline, &mut work).await {
                return Ok(result);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_may_take_longer_than_the_silence_while_it_makes_progress() {
        let silence_max = Duration::from_millis(500);
        let start = Instant::now();
        let location = Progress::new(start, None);
        let request = Progress::new(start, Some(Arc::clone(&location)));
        let slow = async {
            while start.elapsed() < 2 * silence_max {
                request.record();
                tokio::time::sleep(silence_max / 10).await;
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(location.limit(start, silence_max, slow)).unwrap();
        runtime
            .block_on(location.limit(start, silence_max, std::future::pending::<()>()))
            .unwrap_err();
    }
}
