//! The log thread, the reader thread and the checkpoint thread of a member. Their work takes simulated time, and is
//! interrupted when the process ends.

use std::path::Path;
use std::time::Duration;

use env::Disk as _;
use node::core::{DiskSpace, DurableWrite, Frames, Input, Task, TaskKind};
use raft::FetchRequest;
use storage::log::{AppendError, GroupWrite, ReadError};
use store::{NodeId, RangeId};

use super::host::Engine;
use super::host::{Host, LogCommand, of_data};
use super::{Action, Cluster, ProcessAction};
use crate::check::{Finding, Rules};

/// The maximum number of writes before a sync.
const GROUP_MAX: usize = 64;
/// The number of flushes after which the state engine must contain some new data. The core is flushed at least every 500
/// ms, and the longest interval between checkpoints is 5 s.
const UNWRITTEN_FLUSHES_MAX: u32 = 10_000;
/// The pause before a write is repeated because the disk is full.
const FULL_PAUSE: Duration = Duration::from_millis(200);

/// The result of appending all waiting writes.
enum Appended {
    Nothing,
    Something,
    /// The disk has returned this error.
    Failed(String),
}

impl Cluster {
    /// Appends the waiting writes and begins a sync.
    pub(super) fn log_begins(&mut self, id: NodeId) -> Result<(), Finding> {
        let Some(host) = self.hosts.get_mut(&id) else { return Ok(()) };
        if host.process.as_ref().is_none_or(|process| process.syncing) {
            return Ok(());
        }
        let was_full = host.process.as_ref().is_some_and(|process| process.log_full);
        let appended = append_all(host, &mut self.rules)?;
        let is_full = host.process.as_ref().is_some_and(|process| process.log_full);
        let slow = host.slow_disk;
        if let Appended::Failed(reason) = appended {
            self.disk_failed(id, &reason);
            return Ok(());
        }
        let retry_at = host.process.as_ref().and_then(|process| process.retry_at);
        if is_full && retry_at.is_none_or(|at| at <= self.now) {
            let retry_at = self.now + FULL_PAUSE;
            self.process(id).into_iter().for_each(|process| process.retry_at = Some(retry_at));
            self.post_within(id, retry_at, ProcessAction::LogBegins);
        }
        if is_full != was_full {
            self.tally.count(if is_full { "log full" } else { "log has space again" });
            self.step(id, Input::LogFull(is_full))?;
        }
        let shrinks = self.process(id).is_some_and(|process| process.shrinks_log);
        if shrinks || matches!(appended, Appended::Something) {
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
        let shrinks = std::mem::take(&mut process.shrinks_log);
        let synced = if shrinks { process.log.free_space() } else { process.log.sync() };
        let synced = match synced {
            Ok(synced) => synced,
            Err(error) => {
                let reason = error.to_string();
                self.disk_failed(id, &reason);
                return Ok(());
            }
        };
        self.tally.count("sync");
        let released = std::mem::take(&mut process.after_sync).release(&synced);
        let written = std::mem::take(&mut process.written);
        host.mirror = host.shadow.clone();
        host.record = host.shadow_record.clone();
        host.units.clear();
        self.send(id, released)?;
        for write in written {
            self.step(id, Input::LogWritten(write))?;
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
        range: RangeId,
        fetch: FetchRequest,
    ) -> Result<(), Finding> {
        let Some(process) = self.process(id) else { return Ok(()) };
        let FetchRequest { id: number, first, last, bytes_max, .. } = fetch;
        let entries = match process.reader.entries(range.group(), first, last, bytes_max) {
            Ok(entries) => entries,
            Err(ReadError::Truncated { .. }) => Vec::new(),
            Err(error) => {
                let reason = error.to_string();
                self.disk_failed(id, &reason);
                return Ok(());
            }
        };
        self.tally.count("log read");
        self.step(id, Input::Fetched(range, number, entries))
    }

    /// Reports the wall-clock time and the free disk space to the core.
    pub(super) fn measure(&mut self, id: NodeId) -> Result<(), Finding> {
        let Some(host) = self.hosts.get(&id) else { return Ok(()) };
        let unix = host.clock.unix_s(self.now);
        let log_bytes = host.disk.free_bytes(Path::new("/")).unwrap_or(u64::MAX);
        self.step(id, Input::WallTime(unix))?;
        self.step(id, Input::DiskSpace(DiskSpace { log_bytes, state_bytes: u64::MAX }))?;
        if self.process(id).is_some_and(|process| process.core.full_disk().is_some()) {
            self.tally.count("full disk noticed");
        }
        let compares = self.net.draw(4) == 0;
        self.compare_state(id, compares)
    }

    /// Starts a task of the core.
    pub(super) fn begin_task(&mut self, id: NodeId, mut task: Task<Engine>) -> Result<(), Finding> {
        match task.kind {
            TaskKind::Checkpoint
            | TaskKind::Collect
            | TaskKind::Move
            | TaskKind::Merge
            | TaskKind::Reload => {
                return self.queue_job(id, task);
            }
            TaskKind::Evaluate => self.tally.count("long evaluation"),
            TaskKind::Apply => self.tally.count("long application"),
            TaskKind::Scan | TaskKind::Free => {}
        }
        // The task runs immediately, but is reported later. So its effect on the memory is visible in the meantime.
        run(&mut task)?;
        // After all faults have ended, tasks are fast, so that the member can catch up.
        let slowest = if self.healed { 1_000 } else { u64::MAX };
        let takes = self.draw_us(self.plan.profile.workers.takes_us.min(slowest));
        self.post_within(id, self.now + takes, ProcessAction::TaskDone(Box::new(task)));
        Ok(())
    }

    /// Passes a task to the checkpoint thread. It writes at its end, so that a crash can interrupt it.
    fn queue_job(&mut self, id: NodeId, task: Task<Engine>) -> Result<(), Finding> {
        let Some(process) = self.process(id) else { return Ok(()) };
        for &(range, applied) in &task.needs_in_log {
            let durable =
                process.core.store().replica(range).map(|replica| replica.raft().durable());
            if Some(applied) > durable {
                let what =
                    format!("n{:x} writes entry {applied}, its log ends at {durable:?}", id.0);
                return Err(("a checkpoint in several parts waits for the log", what));
            }
        }
        if let Some(running) = process.job.replace(task) {
            return Err((
                "one task at a time writes to the state engine",
                format!("n{:x}: {running:?}", id.0),
            ));
        }
        let percent = process.core.background_percent();
        let takes = self.draw_us(self.plan.profile.checkpoint_takes_us) * 50 / percent;
        self.post_within(id, self.now + takes, ProcessAction::JobEnds);
        Ok(())
    }

    /// Checks after a flush that checkpoints continue.
    pub(super) fn check_checkpoints(&mut self, id: NodeId) -> Result<(), Finding> {
        let slows_down_at = super::host::memtable_bytes_max(&self.plan.profile) / 2;
        let Some(process) = self.process(id) else { return Ok(()) };
        let (bytes, percent) = (process.core.memtable_bytes(), process.core.background_percent());
        if bytes > slows_down_at && percent < 100 {
            let what = format!("n{:x}: {percent} % with {bytes} bytes in memtables", id.0);
            return Err(("writes do not wait for paced checkpoints", what));
        }
        let state = process.core.machine().state();
        let written = state.durable();
        let (last, flushes) = process.last_written;
        let is_same = written == last && written != state.applied();
        process.last_written = (written, if is_same { flushes + 1 } else { 0 });
        if flushes > UNWRITTEN_FLUSHES_MAX {
            let what = format!("n{:x}: {:?} of {:?}", id.0, state.durable(), state.applied());
            return Err(("applied entries are written to the state engine", what));
        }
        Ok(())
    }

    pub(super) fn job_ends(&mut self, id: NodeId) -> Result<(), Finding> {
        let Some(mut task) = self.process(id).and_then(|process| process.job.take()) else {
            return Ok(());
        };
        run(&mut task)?;
        self.tally.count(match task.kind {
            TaskKind::Checkpoint => "checkpoint",
            TaskKind::Collect => "collection",
            TaskKind::Move => "move of a snapshot",
            TaskKind::Merge => "merge",
            _ => "reload",
        });
        self.step(id, Input::TaskDone(task))
    }
}

fn run(task: &mut Task<Engine>) -> Result<(), Finding> {
    task.run().map_err(|error| ("the state can be written", error.to_string()))
}

/// Appends the waiting writes as far as there is disk space. Truncations can free some, so they are executed even if
/// the disk is full.
fn append_all(host: &mut Host, rules: &mut Rules) -> Result<Appended, Finding> {
    let Some(process) = &mut host.process else { return Ok(Appended::Nothing) };
    let mut appended = Appended::Nothing;
    let mut is_full = false;
    let mut waiting = std::mem::take(&mut process.log_queue);
    let mut taken = 0;
    while let Some(command) = waiting.pop_front() {
        if taken == GROUP_MAX || (is_full && matches!(command, LogCommand::Write(_))) {
            process.log_queue.push_back(command);
            continue;
        }
        taken += 1;
        // If the log refuses the write, the liveness record must be encoded again.
        let mut liveness = process.liveness.clone();
        let groups = match &command {
            LogCommand::Write(write) => {
                let (groups, record) = (write.groups.clone(), write.liveness.clone());
                DurableWrite::log_writes(groups, record, &mut liveness)
            }
            LogCommand::Truncate(range, to) => {
                vec![GroupWrite { truncate_to: Some(*to), ..GroupWrite::new(range.group()) }]
            }
        };
        if !groups.is_empty() {
            match process.log.append(&groups) {
                Ok(()) => {
                    process.liveness = liveness;
                    if let LogCommand::Write(DurableWrite { liveness: Some(record), .. }) = &command
                    {
                        host.shadow_record = store::liveness::Record::decode(record)
                            .map_err(|error| ("promises are durable", error.to_string()))?;
                    }
                    let groups = of_data(groups);
                    for group in &groups {
                        let first = group.entries.first().map(|entry| entry.index);
                        let last = host.shadow.last().index;
                        let over = first.filter(|first| *first <= last && group.reset.is_none());
                        rules.overwritten += over.map_or(0, |first| last.0 + 1 - first.0);
                        rules.truncated += u64::from(group.truncate_to.is_some());
                        if let (Some(stored), None, None) = (group.hard_state, first, group.reset)
                            && let Some(vote) = stored.vote
                            // A vote that is stored together with leader support was already recorded earlier.
                            && stored.leader_support.is_none()
                        {
                            let (to, last) = (NodeId(vote.get()), host.shadow.last());
                            rules.stores_vote(host.id, to, stored.term, last);
                        }
                        if let Some(first) = group.entries.first() {
                            let before = match group.reset {
                                Some(reset) => reset,
                                None => host.shadow.before(first.index),
                            };
                            rules.appended(host.id, before, &group.entries)?;
                        }
                        host.shadow.apply(group);
                    }
                    host.units.push_back(groups);
                }
                Err(AppendError::Full { .. }) => {
                    is_full = true;
                    process.log_queue.push_back(command);
                    continue;
                }
                Err(error) => {
                    // The write may have reached the disk completely despite the error.
                    host.units.push_back(of_data(groups));
                    return Ok(Appended::Failed(error.to_string()));
                }
            }
        }
        appended = Appended::Something;
        if let LogCommand::Write(write) = command {
            process.after_sync.add(write.then, Frames::extend);
            process.written.push(write.id);
        }
    }
    process.log_full = is_full;
    Ok(appended)
}
