//! The regular duties of a shard, each with its name and its interval.
//!
//! A deadline that belongs to one request, range or query is not here, but in the part that keeps this request.

use std::time::Duration;

/// The interval of the duties that are not urgent.
const REGULAR: Duration = Duration::from_millis(500);

/// The duties that depend on sizes also run after the memtables have grown by this much.
const GROWTH_BYTES: usize = 4 << 20;

/// A regular duty. Those that are due together run in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Timer {
    /// Asks the driver for the free space and the wall-clock time.
    MeasureDisks,
    /// Sends node state updates, and notices stalled shards.
    WatchShards,
    /// Judges the health of all nodes.
    WatchNodes,
    /// Gives up the leaderships of a shard whose first shard is stalled.
    WatchFirstShard,
    /// Tells control whose support the ranges need.
    ReportPartners,
    /// On the leader of the catalog: removes empty nodes, advances jobs, compacts, and chooses the voters.
    ReconcileCatalog,
    /// Keeps the description of the node and the administrators in the catalog, and ends abandoned restores.
    ReconcileJobs,
    /// Reports the busiest and the largest ranges, and splits hot ones.
    MeasureLoad,
    /// Checks quotas, and begins corruption checks and compactions.
    VisitRanges,
    /// Lets data ranges report their sizes, and apply the compactions of their sequencers.
    SettleWrites,
    /// Asks for the splits of large ranges, and the merges of idle ones.
    RequestSplitsAndMerges,
    /// Cancels the moves that make no progress.
    CancelStalledMoves,
    /// Reports the progress of backups, and writes their indexes.
    ReconcileIndexes,
    /// Measures the lags of backups, expiries and splits.
    MeasureQueues,
    /// Tells control what is wrong with the ranges.
    ReportProblems,
    /// Updates the problems of the node.
    FindProblems,
    /// Closes the states of idle ranges.
    Hibernate,
}

/// Which shards run a timer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    FirstShard,
    EachShard,
}

/// When a timer runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rhythm {
    Heartbeat,
    Every(Duration),
    /// Each [`REGULAR`] interval, and after [`GROWTH_BYTES`].
    WithGrowth,
}

const TABLE: [(Timer, Scope, Rhythm); 17] = [
    (Timer::MeasureDisks, Scope::FirstShard, Rhythm::WithGrowth),
    (Timer::WatchShards, Scope::FirstShard, Rhythm::Heartbeat),
    (Timer::WatchNodes, Scope::FirstShard, Rhythm::WithGrowth),
    (Timer::WatchFirstShard, Scope::EachShard, Rhythm::Every(REGULAR)),
    (Timer::ReportPartners, Scope::EachShard, Rhythm::Every(REGULAR)),
    (Timer::ReconcileCatalog, Scope::FirstShard, Rhythm::Every(REGULAR)),
    (Timer::ReconcileJobs, Scope::FirstShard, Rhythm::Every(REGULAR)),
    (Timer::MeasureLoad, Scope::EachShard, Rhythm::Every(control::LOAD_INTERVAL)),
    (Timer::VisitRanges, Scope::EachShard, Rhythm::WithGrowth),
    (Timer::SettleWrites, Scope::EachShard, Rhythm::WithGrowth),
    (Timer::RequestSplitsAndMerges, Scope::EachShard, Rhythm::WithGrowth),
    (Timer::CancelStalledMoves, Scope::EachShard, Rhythm::Every(REGULAR)),
    (Timer::ReconcileIndexes, Scope::EachShard, Rhythm::Every(REGULAR)),
    (Timer::MeasureQueues, Scope::EachShard, Rhythm::Every(REGULAR)),
    (Timer::ReportProblems, Scope::EachShard, Rhythm::Every(REGULAR)),
    (Timer::FindProblems, Scope::FirstShard, Rhythm::Every(REGULAR)),
    (Timer::Hibernate, Scope::EachShard, Rhythm::Every(REGULAR)),
];

/// When each timer of a shard is due.
pub(super) struct Timers {
    heartbeat_interval: Duration,
    /// In the order of [`TABLE`]. `None` for a timer that does not run.
    due: [Option<Duration>; TABLE.len()],
    earliest: Option<Duration>,
    /// The smallest size of the memtables since they have last made timers due.
    memtable_bytes: usize,
}

impl Timers {
    pub(super) fn new(heartbeat_interval: Duration) -> Self {
        Self { heartbeat_interval, due: [None; TABLE.len()], earliest: None, memtable_bytes: 0 }
    }

    /// Makes a timer due at this time.
    pub(super) fn set(&mut self, timer: Timer, at: Duration) {
        self.due[timer as usize] = Some(at);
        self.earliest = self.due.iter().flatten().copied().min();
    }

    /// Starts the timers of this shard that wait for the first measurement of the disks: all but the first two.
    pub(super) fn start_duties(&mut self, now: Duration, is_first: bool) {
        for &(timer, scope, _) in &TABLE[Timer::WatchNodes as usize..] {
            if is_first || scope == Scope::EachShard {
                self.set(timer, now);
            }
        }
    }

    /// Takes the size of the memtables of the node.
    pub(super) fn observe_memtables(&mut self, now: Duration, bytes: usize) {
        self.memtable_bytes = self.memtable_bytes.min(bytes);
        if bytes - self.memtable_bytes <= GROWTH_BYTES {
            return;
        }
        self.memtable_bytes = bytes;
        for (timer, _, rhythm) in TABLE {
            if rhythm == Rhythm::WithGrowth && self.due[timer as usize].is_some() {
                self.set(timer, now);
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.earliest
    }

    /// Returns a timer that is due, and begins its next interval.
    pub(super) fn pop(&mut self, now: Duration) -> Option<Timer> {
        if self.earliest? > now {
            return None;
        }
        let (timer, _, rhythm) =
            TABLE[self.due.iter().position(|due| due.is_some_and(|at| at <= now))?];
        let interval = match rhythm {
            Rhythm::Heartbeat => self.heartbeat_interval,
            Rhythm::Every(interval) => interval,
            Rhythm::WithGrowth => REGULAR,
        };
        self.set(timer, now + interval);
        Some(timer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_hastens_only_the_duties_that_depend_on_sizes() {
        assert!(TABLE.iter().map(|row| row.0 as usize).eq(0..TABLE.len()));
        let due = |timers: &mut Timers, now| Vec::from_iter(std::iter::from_fn(|| timers.pop(now)));
        let mut timers = Timers::new(REGULAR);
        timers.start_duties(Duration::ZERO, false);
        assert_eq!(due(&mut timers, Duration::ZERO).len(), 11);
        assert_eq!(due(&mut timers, REGULAR).len(), 10);
        timers.observe_memtables(REGULAR, GROWTH_BYTES);
        assert_eq!(timers.next_deadline(), Some(2 * REGULAR));
        timers.observe_memtables(REGULAR, GROWTH_BYTES + 1);
        assert_eq!(
            due(&mut timers, REGULAR),
            [Timer::VisitRanges, Timer::SettleWrites, Timer::RequestSplitsAndMerges]
        );
    }
}
