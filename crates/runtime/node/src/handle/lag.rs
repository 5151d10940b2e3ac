//! Tells the core how far a reader of new commits is behind, so that it can [slow the writers](node_core::Lag).

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use node_core::{Input, Lag, LagMeter, Queue};

use super::Handle;

/// The time between two reports, and so the precision of a lag.
const INTERVAL: Duration = Duration::from_millis(100);

/// A lag of more intervals is measured less precisely.
const MARKS_MAX: usize = 600;

/// Measures the lag of one reader in a frontend.
pub struct LagReporter {
    queue: Queue,
    meter: LagMeter,
    /// Revisions that the reader lacks, and times at which the replica had them.
    marks: VecDeque<(i64, Duration)>,
    reports_at: Duration,
}

impl LagReporter {
    /// A reporter for a reader that has all commits.
    #[must_use]
    pub fn new(queue: Queue) -> Self {
        Self {
            queue,
            meter: LagMeter::default(),
            marks: VecDeque::new(),
            reports_at: Duration::ZERO,
        }
    }

    /// Records that the reader has `reached` a revision, and reports its lag at most once per interval. `took` is the time for work that
    /// the reader does once for each write.
    pub fn worked(&mut self, keyspace: &Handle, reached: i64, took: Duration) {
        self.meter.add_work(took);
        let now = keyspace.now();
        if now < self.reports_at {
            return;
        }
        self.reports_at = now + INTERVAL;
        if self.marks.len() < MARKS_MAX {
            self.marks.push_back((keyspace.view().revision().0, now));
        }
        self.marks.retain(|&(revision, _)| revision > reached);
        let lag = self
            .meter
            .measure(now, self.marks.front().map_or(Duration::ZERO, |&(_, since)| now - since));
        if lag.total.is_zero() || keyspace.inbox.stalled_since().is_some() {
            return;
        }
        if lag.own > self.queue.tolerance() {
            keyspace.served.lags_until_ms.store(millis(now + Lag::VALID_FOR), Relaxed);
        }
        keyspace.inbox.input(Input::Lag(keyspace.range(), self.queue, lag));
    }
}

impl Handle {
    /// Whether a reader lags too far. Then all writes must pass the shard of the first range, which delays them.
    pub(super) fn has_lagging_queue(&self) -> bool {
        let until_ms = self.served.lags_until_ms.load(Relaxed);
        until_ms > 0 && millis(self.now()) < until_ms
    }
}

fn millis(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX)
}
