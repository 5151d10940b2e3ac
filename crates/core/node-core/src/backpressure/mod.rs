//! Lets a node accept writes only as fast as it can finish what they cause (`docs/design/resources.md#backpressure`).
//!
//! Each [`Queue`] has a [`Lag`]. The core measures those of backups, expiries and splits, and frontends report the others. While a queue
//! of a range lags, this node delays each write that it receives for that range, from a client or from a peer. The leader of a sequencer does
//! not receive the writes of data ranges, so it pauses between its rounds of decisions.
//!
//! So the queues of a leader slow all writers of their keyspace, and those of a follower only its own clients. Reads, keep-alives,
//! revocations and compactions are never held.
//!
//! Memtable flushes, garbage collection and LSM compactions serve all keyspaces, and slow writers through the size of the memtables (`disk`).

mod delays;
mod lag;

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::{RangeRef, SYSTEM_RANGE};
use control::{Problem, ProblemKind};
use keyspace::{Command, Request};
use multiraft::RangeId;
use mvcc::engine::Engine;
use placement::Health;

pub(super) use self::delays::Delays;
pub use self::lag::LagMeter;
pub use self::lag::{Lag, Queue};
use super::{Fatal, Origin, Shard};

/// The queues to which a change of keys adds work.
pub(super) const QUEUES_OF_CHANGES: [Queue; 4] =
    [Queue::Watch, Queue::Mirror, Queue::Backup, Queue::Split];

/// From this delay on, operators see a problem.
const NOTICEABLE: Duration = Duration::from_millis(100);

/// A write that waits for the end of its delay.
pub(super) type Delayed = (RangeRef, Origin, Command);

/// What the metrics show of all queues, in one shard or in several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueCounts {
    /// The longest [total lag](Lag::total) in any range, in the order of [`Queue::ALL`].
    pub lags: [Duration; Queue::ALL.len()],
    /// The longest delay that each queue causes.
    pub delays: [Duration; Queue::ALL.len()],
    /// The compacted revisions whose versions still wait for garbage collection, in the range that has most.
    pub uncollected_revisions: u64,
}

impl QueueCounts {
    pub(super) fn add(&mut self, other: &Self) {
        self.lags = std::array::from_fn(|at| self.lags[at].max(other.lags[at]));
        self.delays = std::array::from_fn(|at| self.delays[at].max(other.delays[at]));
        self.uncollected_revisions = self.uncollected_revisions.max(other.uncollected_revisions);
    }
}

/// What a shard remembers between two measurements of its queues.
#[derive(Default)]
pub(super) struct Measured {
    pub(super) counts: QueueCounts,
    /// The backups that lack changes.
    pub(super) backups: BTreeMap<RangeId, LagMeter>,
    /// The deadline of the oldest expired lease, in the ranges that have one.
    expiries: BTreeMap<RangeId, (Duration, LagMeter)>,
    /// The ranges that have outgrown their limit.
    splits: BTreeMap<RangeId, LagMeter>,
}

impl<E: Engine> Shard<E> {
    /// Processes a request of a client, a router or a peer, now or after its delay.
    pub(super) fn request(
        &mut self,
        now: Duration,
        range: RangeRef,
        origin: Origin,
        command: Command,
    ) -> Result<(), Fatal> {
        let queues: &[Queue] = match &command.request {
            Request::Put(_) | Request::Txn(_) | Request::DeleteRange(_) => &QUEUES_OF_CHANGES,
            Request::LeaseGrant(_) => &[Queue::Expiry, Queue::Backup],
            _ => &[],
        };
        let delay = self.shared.delays.delay(range.id, queues);
        if delay.is_zero() || range.id == SYSTEM_RANGE {
            return self.request_now(now, range, origin, command);
        }
        self.shared.delays.hold(now + delay, (range, origin, command));
        Ok(())
    }

    /// Continues the writes whose delay ends by the time `until`.
    pub(super) fn release_delayed(&mut self, now: Duration, until: Duration) -> Result<(), Fatal> {
        while let Some((range, origin, command)) = self.shared.delays.release(until) {
            self.request_now(now, range, origin, command)?;
        }
        Ok(())
    }

    pub(super) fn measure_queues(&mut self, now: Duration) -> Result<(), Fatal> {
        self.measure_backups(now);
        // A split, and an expiry in a split keyspace, need other nodes.
        let are_nodes_well =
            self.shared.node.nodes.all.iter().all(|node| node.health == Health::Steady);
        self.measure_expiries(now, are_nodes_well);
        self.measure_splits(now, are_nodes_well)?;

        self.shared.delays.fade(now);
        let mut counts = QueueCounts::default();
        for (_, queue, lag, delay) in self.shared.delays.lags() {
            counts.lags[queue as usize] = counts.lags[queue as usize].max(lag.total);
            counts.delays[queue as usize] = counts.delays[queue as usize].max(delay);
        }
        for range in self.backlog.garbage() {
            let state = self.groups[range].machine.state();
            counts.uncollected_revisions =
                counts.uncollected_revisions.max(state.compacted().0.abs_diff(state.collected().0));
        }
        self.queues.counts = counts;
        Ok(())
    }

    fn measure_backups(&mut self, now: Duration) {
        let time_ms = self.shared.node.unix_time_ms(now);
        self.queues.backups.retain(|&range, meter| {
            let age_ms =
                self.backups.streams.status(range, time_ms).map_or(0, |status| status.age_ms);
            let lag = meter.measure(now, Duration::from_millis(age_ms));
            self.shared.delays.report(now, range, Queue::Backup, lag);
            age_ms > 0
        });
    }

    fn measure_expiries(&mut self, now: Duration, are_nodes_well: bool) {
        let mut before = std::mem::take(&mut self.queues.expiries);
        for (range, group) in self.groups.iter() {
            let Some(due) = group.machine.next_expiry().filter(|due| *due < now) else { continue };
            let (earlier, mut meter) = before.remove(&range).unwrap_or_default();
            let has_worked = earlier < due && (are_nodes_well || !group.is_sequencer());
            self.shared.delays.report(
                now,
                range,
                Queue::Expiry,
                meter.sample(now, now - due, has_worked),
            );
            self.queues.expiries.insert(range, (due, meter));
        }
    }

    fn measure_splits(&mut self, now: Duration, are_nodes_well: bool) -> Result<(), Fatal> {
        let leaders = self.groups.iter().filter(|(_, group)| group.serving);
        let outgrown: Vec<_> = leaders
            .filter_map(|(range, group)| Some((range, group.split_policy.outgrown_since()?)))
            .collect();
        let mut before = std::mem::take(&mut self.queues.splits);
        for (range, since) in outgrown {
            // Otherwise the split waits for something else, such as a move or a job.
            let is_running = self
                .placed(range)?
                .is_some_and(|placed| placed.keyspace.splits_and_merges.running.is_some());
            let mut meter = before.remove(&range).unwrap_or_default();
            let lag = meter.sample(now, now.saturating_sub(since), is_running && are_nodes_well);
            self.shared.delays.report(now, range, Queue::Split, lag);
            self.queues.splits.insert(range, meter);
        }
        Ok(())
    }

    /// Names the keyspace whose writes this shard delays most.
    pub(super) fn backpressure_problem(&self) -> Option<Problem> {
        let (range, queue, _, delay) =
            self.shared.delays.lags().max_by_key(|&(.., delay)| delay)?;
        let node = self.shared.node.nodes.get(self.shared.config.node)?.label();
        let keyspace = &self.groups.get(range)?.keyspace;
        (delay >= NOTICEABLE).then(|| {
            let delayed = if queue == Queue::Expiry { "new leases" } else { "writes" };
            let text = format!("node {node} delays the {delayed} of keyspace {keyspace}, so that the queue `{}` keeps up", queue.name());
            let remedy = "give the node more processor time, or less load: see \"Writes are delayed\" in docs/guides/runbooks.md";
            Problem::new(ProblemKind::Saturated, &format!("{node}/keyspace {keyspace}"), text, remedy).of([keyspace])
        })
    }
}
