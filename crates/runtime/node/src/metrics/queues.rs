//! The metrics of the work that follows each write.

use std::sync::atomic::AtomicU64;

use node_core::{Queue, QueueCounts};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::signed;

type ByQueue = Family<[(&'static str, &'static str); 1], Gauge<f64, AtomicU64>>;

/// See the [module](self).
#[derive(Default)]
pub(crate) struct Queues {
    lag_seconds: ByQueue,
    delay_seconds: ByQueue,
    uncollected_revisions: Gauge,
    pub(crate) memtable_bytes: Gauge,
    pub(crate) checks_pinned_bytes: Gauge,
    pub(crate) runs: Gauge,
    pub(crate) log_file_bytes: Gauge,
    pub(crate) log_live_bytes: Gauge,
}

impl Queues {
    pub(crate) fn observe(&self, counts: &QueueCounts) {
        for queue in Queue::ALL {
            let label = [("queue", queue.name())];
            self.lag_seconds.get_or_create(&label).set(counts.lags[queue as usize].as_secs_f64());
            self.delay_seconds
                .get_or_create(&label)
                .set(counts.delays[queue as usize].as_secs_f64());
        }
        self.uncollected_revisions.set(signed(counts.uncollected_revisions));
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        let help = "How far a queue is behind the writes, in the keyspace where that is most";
        registry.register("quorate_queue_lag_seconds", help, self.lag_seconds.clone());
        let help = "By how much this node delays writes because of a queue, in the keyspace where that is most";
        registry.register("quorate_write_delay_seconds", help, self.delay_seconds.clone());
        for (name, help, gauge) in [
            (
                "quorate_memtable_bytes",
                "Changes that wait for a memtable flush",
                &self.memtable_bytes,
            ),
            (
                "quorate_check_pinned_memtable_bytes",
                "Memtables that a flush has written, and that corruption checks keep in memory",
                &self.checks_pinned_bytes,
            ),
            (
                "quorate_uncollected_revisions",
                "Compacted revisions that wait for garbage collection, in the range that has most",
                &self.uncollected_revisions,
            ),
            (
                "quorate_state_runs",
                "Sorted runs that wait for an LSM compaction, in the table that has most",
                &self.runs,
            ),
            ("quorate_log_file_bytes", "Size of the files of the log", &self.log_file_bytes),
            (
                "quorate_log_live_bytes",
                "Entries that wait for a memtable flush, or remain for slow followers",
                &self.log_live_bytes,
            ),
        ] {
            registry.register(name, help, gauge.clone());
        }
    }
}
