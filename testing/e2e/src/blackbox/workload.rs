//! Starts the workers and the watchers of a run, and stops them so that the record is complete.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result};
use history::record::{Filters, Span};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::record::Record;
use super::watchers::Watcher;
use super::worker::{SharedState, Worker};

const CLIENTS: u32 = 14;
/// The time in which the watchers must receive the last events after all faults have ended.
const WATCHERS_TIMEOUT: Duration = Duration::from_secs(30);

/// The clients of a run.
#[derive(Debug)]
pub struct Workload {
    record: Arc<Record>,
    workers: Vec<JoinHandle<()>>,
    watchers: Vec<JoinHandle<()>>,
}

impl Workload {
    /// Starts all clients on the current runtime.
    pub fn start(shared: &SharedState, seed: u64) -> Result<Self> {
        Self::with_workers(shared, seed, CLIENTS)
    }

    /// Like [`Workload::start`], with this number of workers.
    pub fn with_workers(shared: &SharedState, seed: u64, workers: u32) -> Result<Self> {
        let collector = Watcher::collector(shared, 500)?;
        let mut watchers = vec![tokio::spawn(collector.work())];
        let none = Filters::default();
        let kinds = [
            (Span::all(), (true, true, none)),
            (Span::all(), (false, true, none)),
            (Span::prefix("g0"), (true, false, none)),
            (Span::prefix("g03."), (false, false, Filters { no_delete: true, ..none })),
            (Span::prefix("g04."), (true, false, Filters { no_put: true, ..none })),
            (Span::prefix("l/"), (true, false, none)),
            (Span::one("g01.0/1"), (false, true, none)),
        ];
        for (number, (span, options)) in (501..).zip(kinds) {
            watchers.push(tokio::spawn(Watcher::new(shared, number, span, options)?.work()));
        }
        let worker = |id| Ok(tokio::spawn(Worker::new(shared, id, seed)?.work()));
        let workers = (0..workers).map(worker).collect::<Result<Vec<_>>>()?;
        Ok(Self { record: Arc::clone(&shared.record), workers, watchers })
    }

    /// Stops the workers after their current calls.
    pub async fn stop_workers(&mut self) -> Result<()> {
        self.record.clients_stop.store(true, Ordering::SeqCst);
        for worker in self.workers.drain(..) {
            worker.await.context("a client")?;
        }
        Ok(())
    }

    /// Stops each watcher when it has received all events, or after a time limit.
    pub async fn stop_watchers(&mut self) -> Result<()> {
        let record = &self.record;
        // The watchers wait for the events of collected commits. So the collector must have received all of them
        // first.
        let end = Instant::now() + WATCHERS_TIMEOUT;
        while record.collected.load(Ordering::SeqCst) < record.highest_revision()
            && Instant::now() < end
        {
            sleep(Duration::from_millis(50)).await;
        }
        record.watchers_stop.store(true, Ordering::SeqCst);
        let end = Instant::now() + WATCHERS_TIMEOUT;
        while !self.watchers.iter().all(JoinHandle::is_finished) && Instant::now() < end {
            sleep(Duration::from_millis(50)).await;
        }
        record.watchers_abort.store(true, Ordering::SeqCst);
        for watcher in self.watchers.drain(..) {
            watcher.await.context("a watcher")?;
        }
        Ok(())
    }
}
