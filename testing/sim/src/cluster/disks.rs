//! The log thread, the reader thread and the memtable flush thread of a member. Their work takes simulated time, and is
//! interrupted when the process ends.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft::{NodeId, RangeId};
use mvcc::engine::EngineError;
use node_core::NodeInput;
use node_core::ShardId;
use node_core::{Input, Task, TaskKind};
use raft::FetchRequest;
use storage::log::{GroupWrite, ReadError};

use super::catalog::Catalog;
use super::host::{Engine, Host};
use super::mirror::of_ranges;
use super::{Action, Cluster, ProcessAction};
use crate::check::{Finding, Rules, in_range};

/// The maximum duration of a load. It is long, so that faults hit it.
pub(super) const LOAD_TAKES_US: u64 = 2_000_000;
/// The maximum number of writes before a sync.
const GROUP_MAX: usize = 64;
/// The state engine must contain some new data after both of these numbers. Time alone does not count the pauses of a
/// process, and a busy core is flushed thousands of times between two memtable flushes.
const UNWRITTEN_FLUSHES_MAX: u32 = 10_000;
const UNWRITTEN_INTERVALS_MAX: u64 = 2;
/// More time than this between two flushes is a jump.
const JUMP: Duration = Duration::from_secs(600);

impl Cluster {
    /// Appends the waiting writes and begins a sync.
    pub(super) fn log_begins(&mut self, id: NodeId) -> Result<(), Finding> {
        let Some(host) = self.hosts.get_mut(&id) else { return Ok(()) };
        if host.process.as_ref().is_none_or(|process| process.syncing) {
            return Ok(());
        }
        let slow = host.slow_disk;
        if let Some(reason) = append_all(host, &mut self.rules)? {
            self.disk_failed(id, &reason);
            return Ok(());
        }
        let now = self.now;
        let Some(process) = self.process(id) else { return Ok(()) };
        let (report, needs_sync) = (process.log_queue.report(), process.log_queue.needs_sync());
        if let Some(pause) = process.log_queue.retry_after()
            && process.retry_at.is_none_or(|at| at <= now)
        {
            process.retry_at = Some(now + pause);
            self.post_within(id, now + pause, ProcessAction::LogBegins);
        }
        if let Some(is_full) = report {
            self.tally.count(if is_full { "log full" } else { "log has space again" });
            self.step(id, NodeInput::LogFull(is_full))?;
        }
        if needs_sync {
            let (least, more) = self.plan.profile.sync_us;
            let mut takes = Duration::from_micros(least) + self.draw_us(more);
            if slow.0 > self.now {
                takes += Duration::from_micros(slow.1);
            }
            self.process(id).into_iter().for_each(|process| process.syncing = true);
            self.post_within(id, self.now + takes, ProcessAction::LogEnds);
            let one_in = self.plan.profile.targeted_faults.append_one_in;
            self.maybe_target(one_in, id, "targeted: power failure after an append");
        }
        Ok(())
    }

    /// Completes a sync, and sends the frames that waited for it.
    pub(super) fn log_ends(&mut self, id: NodeId) -> Result<(), Finding> {
        let Some(host) = self.hosts.get_mut(&id) else { return Ok(()) };
        let Some(process) = &mut host.process else { return Ok(()) };
        process.syncing = false;
        let (released, written) = match process.log_queue.sync(&mut process.log) {
            Ok(synced) => synced,
            Err(error) => {
                let reason = error.to_string();
                self.disk_failed(id, &reason);
                return Ok(());
            }
        };
        self.tally.count("sync");
        host.units.drain(..).flatten().for_each(|write| host.mirror.apply(&write));
        host.record = host.shadow_record.clone();
        self.send(id, released)?;
        for (shard, write) in written {
            self.step_shard(id, shard, Input::LogWritten(write))?;
        }
        self.post_within(id, self.now, ProcessAction::LogBegins);
        Ok(())
    }

    /// Ends a process because its disk has failed.
    pub(super) fn disk_failed(&mut self, id: NodeId, reason: &str) {
        self.tally.count("i/o error");
        self.trace.story(self.now, format_args!("n{:x} stops: {reason}", id.0));
        self.crash(id, true, None);
        let takes = self.draw_us(2_000_000);
        self.post(self.now + takes, Action::Restart(id));
    }

    /// Returns entries that consensus has requested from the log.
    pub(super) fn fetched(
        &mut self,
        id: NodeId,
        shard: ShardId,
        range: RangeId,
        fetch: FetchRequest,
    ) -> Result<(), Finding> {
        let Some(process) = self.process(id) else { return Ok(()) };
        let FetchRequest { id: number, first, last, bytes_max, .. } = fetch;
        let entries = match process.reader.entries(range.group(), first, last, bytes_max) {
            Ok(entries) => entries,
            Err(ReadError::Truncated { .. }) => Vec::new(),
            Err(ReadError::UnknownGroup(_)) if range != Catalog::RANGE => Vec::new(),
            Err(error) => {
                let reason = error.to_string();
                self.disk_failed(id, &reason);
                return Ok(());
            }
        };
        self.tally.count("log read");
        self.step_shard(id, shard, Input::Fetched(range, number, entries))
    }

    /// Reports the wall-clock time and the free disk space to the core.
    pub(super) fn measure(&mut self, id: NodeId) -> Result<(), Finding> {
        let Some(host) = self.hosts.get(&id) else { return Ok(()) };
        let space = host.disk_space();
        self.report_time(id)?;
        self.step(id, NodeInput::DiskSpace(space))?;
        if self
            .process(id)
            .is_some_and(|process| process.core.as_first().status().full_disk.is_some())
        {
            self.tally.count("full disk noticed");
        }
        let compares = self.net.draw(4) == 0;
        self.compare_states(id, compares)
    }

    /// Starts a task of the core.
    pub(super) fn begin_task(
        &mut self,
        id: NodeId,
        shard: ShardId,
        mut task: Task<Engine>,
    ) -> Result<(), Finding> {
        match task.kind {
            TaskKind::MemtableFlush
            | TaskKind::Collect
            | TaskKind::Move
            | TaskKind::LsmCompaction
            | TaskKind::Reload => {
                return self.queue_job(id, shard, task);
            }
            TaskKind::SplitOrMerge => {
                self.target_split_or_merge(
                    id,
                    "targeted: power failure before the write of a split or merge",
                );
                self.maybe_stall_split_or_merge(id);
                return self.queue_job(id, shard, task);
            }
            TaskKind::Evaluate => self.tally.count("long evaluation"),
            TaskKind::Apply => self.tally.count("long application"),
            TaskKind::Scan
            | TaskKind::Plan
            | TaskKind::Free
            | TaskKind::Hash
            | TaskKind::Load { .. }
            | TaskKind::Urgent => {}
        }
        // The task runs immediately, but is reported later. So its effect on the memory is visible in the meantime.
        let release = self.hosts[&id].release();
        task.run().map_err(cannot_write)?;
        drop(release);
        // After all faults have ended, tasks are fast, so that the member can catch up.
        let slowest = if self.healed { 1_000 } else { u64::MAX };
        let usual = if matches!(task.kind, TaskKind::Load { .. }) {
            self.load_takes_us()
        } else {
            self.plan.profile.workers.takes_us
        };
        let takes = self.draw_us(usual.min(slowest));
        self.post_within(id, self.now + takes, ProcessAction::TaskDone(shard, Box::new(task)));
        Ok(())
    }

    /// Passes a task to the memtable flush thread. It writes at its end, so that a crash can interrupt it.
    fn queue_job(&mut self, id: NodeId, shard: ShardId, task: Task<Engine>) -> Result<(), Finding> {
        let Some(process) = self.process(id) else { return Ok(()) };
        for &(range, applied) in &task.needs_in_log {
            let durable = process.core.replica(range).map(|replica| replica.raft().durable());
            // The keyspace may have been deleted in the same turn.
            if durable.is_some_and(|durable| applied > durable) {
                let what =
                    format!("n{:x} writes entry {applied}, its log ends at {durable:?}", id.0);
                return Err(("a memtable flush in several parts waits for the log", what));
            }
        }
        if let Some(running) = process.jobs.iter().find(|(other, _)| *other == shard) {
            return Err((
                "one task at a time writes to the state engine",
                format!("n{:x}: {running:?}", id.0),
            ));
        }
        process.jobs.push_back((shard, task));
        if process.jobs.len() == 1 {
            self.begin_job(id);
        }
        Ok(())
    }

    fn begin_job(&mut self, id: NodeId) {
        let Some(process) = self.process(id).filter(|process| !process.jobs.is_empty()) else {
            return;
        };
        let percent = process.core.as_first().control().background_percent();
        // The shards divide the data, so their tasks together take as long as that of a single one.
        let shards = process.core.count().get() as u64;
        let takes = self.draw_us(self.plan.profile.memtable_flush_takes_us / shards) * 50 / percent;
        self.post_within(id, self.now + takes, ProcessAction::JobEnds);
    }

    /// Checks after each flush of a core that memtable flushes continue.
    pub(super) fn check_memtable_flushes(&mut self, id: NodeId) -> Result<(), Finding> {
        let slows_down_at = super::host::memtable_bytes_max(&self.plan.profile) / 2;
        let crate::Profile { memtable_flush_us, memtable_flush_takes_us, .. } = self.plan.profile;
        // A memtable flush may wait for another task, and then takes its own time.
        let patience = Duration::from_micros(
            UNWRITTEN_INTERVALS_MAX * memtable_flush_us + 2 * memtable_flush_takes_us,
        );
        let now = self.now;
        let Some(process) = self.process(id) else { return Ok(()) };
        let (bytes, percent) = (
            process.core.first().memtable_bytes(),
            process.core.as_first().control().background_percent(),
        );
        if bytes > slows_down_at && percent < 100 {
            let what = format!("n{:x}: {percent} % with {bytes} bytes in memtables", id.0);
            return Err(("writes do not wait for paced memtable flushes", what));
        }
        let shown = process.core.machine_of(process.core.as_first().shown_range());
        let state = shown.expect("the range is awake").state();
        let written = state.durable();
        let (last, flushes, since) = process.last_written;
        let is_same = written == last && written != state.applied();
        // A memtable flush may wait for the log, whose disk can hang.
        let counted = flushes + u32::from(!process.syncing);
        // When hours pass at once, the memtable flush becomes due only now.
        let is_after_jump = now > process.flushed_at + JUMP;
        let counted = if is_after_jump { counted.min(UNWRITTEN_FLUSHES_MAX / 2) } else { counted };
        process.flushed_at = now;
        process.last_written = if is_same { (last, counted, since) } else { (written, 0, now) };
        if is_same && counted > UNWRITTEN_FLUSHES_MAX && now > since + patience {
            let what = format!("n{:x}: {:?} of {:?}", id.0, state.durable(), state.applied());
            return Err(("applied entries are written to the state engine", what));
        }
        Ok(())
    }

    pub(super) fn job_ends(&mut self, id: NodeId) -> Result<(), Finding> {
        let Some((shard, mut task)) = self.process(id).and_then(|process| process.jobs.pop_front())
        else {
            return Ok(());
        };
        self.trace.detail(self.now, format_args!("n{:x}: {task:?}", id.0));
        self.begin_job(id);
        match task.run() {
            Err(error @ EngineError::Full { .. }) => {
                self.tally.count("state full");
                // The core has tried to write, so the time for its next attempt begins now.
                let now = self.now;
                if let Some(process) = self.process(id) {
                    process.last_written = (process.last_written.0, 0, now);
                }
                return self.step_shard(id, shard, Input::StateFull(task, error.to_string()));
            }
            result => result.map_err(cannot_write)?,
        }
        self.tally.count(match task.kind {
            TaskKind::MemtableFlush => "memtable flush",
            TaskKind::Collect => "collection",
            TaskKind::Move => "move of a snapshot",
            TaskKind::LsmCompaction => "LSM compaction",
            TaskKind::SplitOrMerge => "split or merge: written",
            _ => "reload",
        });
        let is_split_or_merge = task.kind == TaskKind::SplitOrMerge;
        self.step_shard(id, shard, Input::TaskDone(task))?;
        if is_split_or_merge {
            self.target_split_or_merge(
                id,
                "targeted: power failure after the write of a split or merge",
            );
            self.observe_split_or_merge(id)?;
        }
        Ok(())
    }
}

fn cannot_write(error: EngineError) -> Finding {
    ("the state can be written", error.to_string())
}

/// Appends what the queue of the log allows. Returns the error of the disk, if it has failed.
fn append_all(
    host: &mut Host,
    rules: &mut BTreeMap<RangeId, Rules>,
) -> Result<Option<String>, Finding> {
    for _ in 0..GROUP_MAX {
        let Some(process) = &mut host.process else { break };
        let Some(appended) = process.log_queue.append_next(&mut process.log) else { break };
        let groups = of_ranges(appended.groups);
        if let Err(error) = appended.result {
            // The write may have reached the disk completely despite the error.
            host.units.push_back(groups);
            return Ok(Some(error.to_string()));
        }
        if let Some(record) = appended.liveness {
            host.shadow_record = multiraft::liveness::Record::decode(&record)
                .map_err(|error| ("promises are durable", error.to_string()))?;
        }
        for group in &groups {
            let range = group.group.into();
            observe(host, rules.entry(range).or_default(), group)
                .map_err(in_range(host.id, range))?;
        }
        host.units.push_back(groups);
    }
    Ok(None)
}

/// Checks a write of a range, and adds it to the model of the log.
fn observe(host: &mut Host, rules: &mut Rules, group: &GroupWrite) -> Result<(), Finding> {
    let first = group.entries.first().map(|entry| entry.index);
    let log = host.shadow.current(group.group.into());
    let last = log.last();
    let over = first.filter(|first| *first <= last.index && group.reset.is_none());
    rules.overwritten += over.map_or(0, |first| last.index.0 + 1 - first.0);
    rules.truncated += u64::from(group.truncate_to.is_some());
    if let (Some(stored), None, None) = (group.hard_state, first, group.reset)
        && let Some(vote) = stored.vote
        // A later write repeats the vote, when the log may have entries of the winner.
        && (stored.term, stored.vote) != (log.hard_state.term, log.hard_state.vote)
    {
        rules.stores_vote(host.id, vote, stored.term, last);
    }
    if let Some(first) = first {
        let before = group.reset.unwrap_or_else(|| log.before(first));
        rules.appended(host.id, before, &group.entries)?;
    }
    host.shadow.apply(group);
    Ok(())
}
