//! The thread that runs the core.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use env::{Disk as _, RealDisk};
use etcd::Error;
use multiraft::RangeId;
use mvcc::engine::Engine as _;

use super::clock::Clock;
use super::log_thread::{LogCommand, LogThreads};
use super::queue::{Nothing, Receiver};
use super::snapshots::Snapshots;
use super::workers::Workers;
use super::{Asked, Event, Inbox, Reply, guard};
use crate::Engine;
use crate::core::{
    Core, DiskSpace, ENGINE_BYTES_A_BYTE, Fatal, FullDisk, Input, MemberStatus, Output,
    RangeReport, Token,
};
use crate::handle::{Calls, NodeResources, Served};
use crate::metrics::signed;
use crate::state_engine::WHAT_TO_DO;
use crate::transport::Transport;

/// The maximum number of events between two flushes of the core.
const BATCH_MAX: usize = 4096;
/// The maximum size of frames and requests between two flushes. The output, including heartbeats, is only sent with the
/// flush.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// How long a member that stops waits for the outcome of its proposals.
const STOP_MAX: Duration = Duration::from_secs(1);

/// The state of the core thread.
pub(super) struct CoreThread {
    pub(super) core: Core<Engine>,
    pub(super) clock: Clock,
    pub(super) events: Receiver<Event>,
    pub(super) inbox: Inbox,
    pub(super) shared: Arc<NodeResources>,
    pub(super) transport: Arc<Transport>,
    pub(super) log: LogThreads,
    pub(super) workers: Workers,
    pub(super) snapshots: Snapshots,
    /// The recipients of the answers that the core has not given yet.
    pub(super) waiting: BTreeMap<Token, Asked>,
    /// The ranges that frontends use.
    pub(super) served: HashMap<RangeId, Arc<Served>>,
    /// Since when committed entries wait to be applied.
    pub(super) unapplied_since: Option<Duration>,
    /// Whether the core has received measurements after its last flush.
    pub(super) measured: bool,
    pub(super) log_dir: PathBuf,
    pub(super) state_dir: PathBuf,
    /// The time at which this thread ends, even if proposals are still in flight.
    pub(super) stop_by: Option<Duration>,
}

/// The reason why a core thread has ended.
#[derive(Debug)]
pub(super) enum Ended {
    /// The node was stopped.
    Stopped,
    /// The member was removed from the cluster.
    Removed,
    /// An error that requires a restart.
    Fatal(String),
    /// The catalog on this node has wrong data.
    Damaged(String),
}

impl CoreThread {
    pub(super) fn spawn(
        mut self,
        ended: impl FnOnce(Ended) + Send + 'static,
    ) -> std::io::Result<JoinHandle<()>> {
        thread::Builder::new().name("core".to_owned()).spawn(move || {
            self.shared.crash_file.watch_this_thread();
            let end = guard::caught(|| {
                let end = self.run();
                if matches!(end, Ended::Stopped | Ended::Removed) {
                    for frame in self.core.close() {
                        self.transport.send(frame);
                    }
                }
                self.transport.close();
                end
            });
            let end =
                end.unwrap_or_else(|panic| Ended::Fatal(format!("the core panicked: {panic}")));
            // The process was not killed, so a replay is not the cause.
            self.shared.crash_file.set_replayed(None);
            let _ = self.log.commands.send(LogCommand::Stop);
            ended(end);
        })
    }

    fn now(&self) -> Duration {
        self.clock.now()
    }

    fn run(&mut self) -> Ended {
        if let Err(fatal) = self.core.begin(self.now()) {
            return Ended::Fatal(fatal.to_string());
        }
        loop {
            match self.turn() {
                Ok(None) => {}
                Ok(Some(ended)) => return ended,
                Err(fatal @ Fatal::Damaged) => return Ended::Damaged(fatal.to_string()),
                Err(fatal) => return Ended::Fatal(fatal.to_string()),
            }
        }
    }

    /// Waits for events, passes them to the core, and executes its output.
    fn turn(&mut self) -> Result<Option<Ended>, Fatal> {
        let deadline = self.next_deadline();
        let wait = deadline.saturating_sub(self.now());
        let first = match self.events.recv_timeout(wait) {
            Ok(event) => Some(event),
            Err(Nothing::Timeout) => None,
            Err(Nothing::Disconnected) => return Ok(Some(Ended::Stopped)),
        };
        let began = self.now();
        let mut next = first;
        let mut bytes = 0;
        for taken in 1.. {
            let Some(event) = next else { break };
            bytes += event.bytes();
            // INVARIANT: An event is never processed with a time before its arrival. When this store receives a
            // heartbeat, it promises support from the time of processing. The sender relies on the promise from the
            // time at which it sent the heartbeat. With the time at which this turn began, the promise could end before
            // the lease that depends on it.
            if let Some(ended) = self.take(self.now(), event)? {
                return Ok(Some(ended));
            }
            let full = taken >= BATCH_MAX || bytes >= BATCH_BYTES_MAX;
            next = if full { None } else { self.events.try_recv() };
        }
        let now = self.now();
        if self.core.next_deadline().is_some_and(|deadline| deadline <= now) {
            self.core.step(now, Input::Tick)?;
        }
        self.measured = false;
        // This time is later than all processed events, as reads require.
        let output = self.core.flush(self.now())?;
        let (removed, measure) = (output.removed, output.measure);
        self.shared.pacer.set_percent(self.core.background_percent());
        if !output.published.is_empty() {
            self.shared.metrics.apply_seconds.observe((self.now() - began).as_secs_f64());
        }
        self.carry_out(output);
        self.show_status(began);
        while let Some((out, view)) = self.core.next_snapshot(now)? {
            self.shared.metrics.snapshots_sent.inc();
            self.snapshots.send(out, view, Arc::clone(&self.transport));
        }
        if measure {
            self.measure(now)?;
        }
        let stops =
            self.stop_by.is_some_and(|by| now >= by || !self.core.has_proposals_in_flight());
        Ok(if removed { Some(Ended::Removed) } else { stops.then_some(Ended::Stopped) })
    }

    fn next_deadline(&self) -> Duration {
        if self.measured {
            return Duration::ZERO;
        }
        let deadlines = [self.core.next_deadline(), self.stop_by];
        deadlines.into_iter().flatten().min().unwrap_or_default()
    }

    fn take(&mut self, now: Duration, event: Event) -> Result<Option<Ended>, Fatal> {
        let input = match event {
            Event::Input(input, reply) => {
                self.waiting.extend(reply);
                input
            }
            Event::Frame(from, bytes, arrived) => {
                assert!(
                    now >= arrived,
                    "a frame must not be processed with a time before its arrival"
                );
                self.inbox.took(bytes.len());
                Input::Frame(from, bytes)
            }
            Event::Describe(ranges, reply, _permits) => {
                let _ = reply.send(ranges.into_iter().map(|range| self.describe(range)).collect());
                return Ok(None);
            }
            Event::RangesLed(reply) => {
                let _ = reply.send(self.core.ranges_led());
                return Ok(None);
            }
            Event::Fatal(reason) => return Ok(Some(Ended::Fatal(reason))),
            Event::Stop => {
                self.stop_by = Some(now + STOP_MAX);
                return Ok(None);
            }
        };
        self.core.step(now, input)?;
        Ok(None)
    }

    fn describe(&mut self, range: RangeId) -> Result<RangeReport, Error> {
        let (calls, calls_per_s) = self.calls().of(range);
        Ok(RangeReport { calls, calls_per_s, ..self.core.describe(range)? })
    }

    fn calls(&self) -> MutexGuard<'_, Calls> {
        self.shared.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn carry_out(&mut self, mut output: Output<Engine>) {
        // This precedes the tasks, which may crash the process.
        self.shared.crash_file.set_replayed(output.replayed_alone);
        if let Some(crashes) = output.crashes.take() {
            self.shared.crash_file.store(crashes);
        }
        for write in output.writes.drain(..) {
            let _ = self.log.commands.send(LogCommand::Write(write));
        }
        if let Some(peers) = output.peers.take() {
            self.transport.set_peers(&peers);
            self.shared.metrics.know_peers(self.shared.node, peers.into_keys());
        }
        for frame in output.send.drain(..) {
            self.transport.send(frame);
        }
        // Publish commits to watchers before the responses, so that a client that sees its response also sees its
        // event.
        self.publish(&mut output);
        // If a client has disconnected, its response is dropped.
        for (token, answer) in output.replies {
            if let Some(Reply::Response(reply)) =
                self.waiting.remove(&token).map(|asked| asked.reply)
            {
                let _ = reply.send(answer);
            }
        }
        for (token, answer) in output.ready {
            match self.waiting.remove(&token).map(|asked| asked.reply) {
                Some(Reply::Ready(reply)) => drop(reply.send(answer)),
                Some(Reply::Open(range, reply)) => {
                    drop(reply.send(answer.and_then(|()| self.open(range))))
                }
                _ => {}
            }
        }
        for (token, answer) in output.answers {
            self.answer_query(token, answer);
        }
        for (token, answer) in output.imports {
            if let Some(Reply::Import(reply)) = self.waiting.remove(&token).map(|asked| asked.reply)
            {
                let _ = reply.send(answer);
            }
        }
        for (token, loader) in output.loaders {
            let reply = self.waiting.remove(&token).map(|asked| asked.reply);
            let unused = match reply {
                Some(Reply::Loader(reply)) => reply.send(loader).err().flatten(),
                _ => loader,
            };
            unused.inspect(|one| {
                self.inbox.input(Input::LoadEnded(one.range(), Err(Error::LoadInterrupted.into())))
            });
        }
        for task in output.tasks {
            self.workers.send(task);
        }
        for fetch in output.fetch {
            let _ = self.log.fetches.send(fetch);
        }
        if !output.truncate.is_empty() {
            let _ = self.log.commands.send(LogCommand::Truncate(output.truncate));
        }
        if output.shrink_log {
            let _ = self.log.commands.send(LogCommand::FreeSpace);
        }
        if let Some(report) = output.quorum {
            report.log();
        }
    }

    /// Publishes the status after a turn that began at `began`.
    fn show_status(&mut self, began: Duration) {
        let status: MemberStatus = self.core.status();
        let before = self.shared.status.load();
        if status.applied > before.applied {
            // Usually this is the duration of one turn. A long entry takes several.
            let since = self.unapplied_since.take().unwrap_or(began);
            self.shared.metrics.visible_after(self.now().saturating_sub(since));
        }
        if status.committed > status.applied {
            self.unapplied_since.get_or_insert(began);
        }
        let full_disks = self.core.full_disks();
        if full_disks != **self.shared.full_disks.load() {
            self.shared.full_disks.store(Arc::new(full_disks));
        }
        if status != **before {
            self.report_full_disk(before.full_disk, status.full_disk);
            self.shared.metrics.observe(&status);
            self.shared.status.store(Arc::new(status));
        }
    }

    /// Passes the changes of ranges to the frontends that use them.
    fn publish(&mut self, output: &mut Output<Engine>) {
        for range in &output.deleted {
            self.served.remove(range).inspect(|served| served.end(Error::KeyspaceNotFound));
            self.calls().forget(*range);
        }
        for range in &output.moved {
            self.served.remove(range).inspect(|served| served.end(Error::NoReplica));
        }
        if let Some(nodes) = output.nodes.take() {
            self.shared.peers.0.set_relays(&nodes);
            self.shared.nodes.store(Arc::new(nodes));
        }
        if let Some(problems) = output.problems.take() {
            self.shared.metrics.set_problems(&problems);
            self.shared.problems.store(Arc::new(problems));
        }
        for &range in &output.replaced {
            if let Some((served, machine)) =
                self.served.get(&range).zip(self.core.machine_of(range))
            {
                served.replace(machine.state().reader());
            }
        }
        for (range, status) in &output.statuses {
            self.served.get(range).inspect(|served| served.set_status(*status));
        }
        let of_clients =
            output.published.iter().filter(|(range, _)| *range != catalog::SYSTEM_RANGE);
        self.shared.metrics.applied(of_clients.map(|(_, commit)| &**commit));
        for commits in output.published.chunk_by(|one, next| one.0 == next.0) {
            self.served.get(&commits[0].0).inspect(|served| served.publish(commits));
        }
    }

    /// Returns the result of a query. From now on, the frontends read a local replica of its range themselves.
    fn answer_query(&mut self, token: Token, answer: Result<etcd::split::Answer, Error>) {
        let Some(Reply::Answer { root, range, sender }) =
            self.waiting.remove(&token).map(|asked| asked.reply)
        else {
            return;
        };
        if let Some(root) =
            self.served.get(&root).filter(|root| root.layout.load().is_some()).cloned()
            && root.range != range
            && root.attached.view(range).is_none()
            && self.core.sound_view(range).is_some()
            && let Ok(served) = self.open(range)
        {
            root.attached.attach(served);
        }
        let _ = sender.send(answer);
    }

    /// Lets a frontend use a range that the core has woken.
    fn open(&mut self, range: RangeId) -> Result<Arc<Served>, Error> {
        let status = self.core.keep_open(range, true).ok_or(Error::NoReplica)?;
        let machine = self.core.machine_of(range).expect("the range is awake");
        let new = || Served::new(range, machine.state().reader(), status);
        let served = self.served.entry(range).or_insert_with(new);
        served.layout.store(machine.layout().cloned());
        Ok(Arc::clone(served))
    }

    /// Lets the ranges sleep that no frontend uses any more.
    fn close_unused(&mut self) {
        self.served.retain(|&range, served| {
            served.attached.detach_unused();
            let is_used = Arc::strong_count(served) > 1;
            if !is_used {
                self.core.keep_open(range, false);
            }
            is_used
        });
    }

    /// Reports the time, the size of the state and the free disk space to the core.
    fn measure(&mut self, now: Duration) -> Result<(), Fatal> {
        self.measured = true;
        let mut calls = self.calls();
        self.served.iter().for_each(|(&range, served)| calls.add(range, served.take_calls()));
        calls.update_rates(now);
        drop(calls);
        self.close_unused();
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.core.step(now, Input::WallTime(unix.as_secs()))?;
        let engine = &self.shared.engine;
        if let Some(damage) = engine.damage() {
            return Err(self.damaged(&damage));
        }
        // The metrics compare this size with the quota of the keyspace `default`. The engine also contains other keyspaces,
        // and snapshots that are being received.
        let state =
            self.core.machine_of(self.core.shown_range()).expect("the range is awake").state();
        let in_use = state.row_bytes();
        let in_use = in_use.map_err(|error| self.damaged(&error.to_string()))?;
        let total = in_use + state.memtable_bytes() as u64;
        let (_, all_ranges) =
            engine.size_bytes().map_err(|error| self.damaged(&error.to_string()))?;
        self.core.step(now, Input::StateBytes(all_ranges))?;
        let size = &self.shared.metrics.size;
        size.file.set(signed(engine.disk_bytes()));
        size.in_use.set(signed(in_use));
        size.total.set(signed(total));
        let found = self.disk_space();
        size.disk_free.set(signed(found.state_bytes.min(found.log_bytes)));
        self.core.step(now, Input::DiskSpace(found))?;
        let left = found.state_bytes.saturating_sub(self.core.needed_bytes(FullDisk::State));
        self.show_size_max(if self.core.full_disk().is_some() { 0 } else { left });
        Ok(())
    }

    /// A read has found damaged data. This member must not continue, because it cannot serve this data.
    fn damaged(&self, damage: &str) -> Fatal {
        Fatal::State(format!("{}: {damage}. {WHAT_TO_DO}", self.state_dir.display()))
    }

    fn disk_space(&self) -> DiskSpace {
        DiskSpace {
            log_bytes: RealDisk.free_bytes(&self.log_dir).unwrap_or(u64::MAX),
            state_bytes: self.shared.engine.room_bytes().unwrap_or(u64::MAX),
            capacity_bytes: rustix::fs::statvfs(&self.state_dir)
                .ok()
                .map(|stat| stat.f_blocks.saturating_mul(stat.f_frsize)),
        }
    }

    /// Logs that a disk became full, or has free space again.
    fn report_full_disk(&self, before: Option<FullDisk>, after: Option<FullDisk>) {
        if before.map(FullDisk::is_own) == after.map(FullDisk::is_own) {
            return;
        }
        let found = self.disk_space();
        let (dir, free_bytes) = match after.or(before) {
            Some(FullDisk::Log) => (&self.log_dir, found.log_bytes),
            _ => (&self.state_dir, found.state_bytes),
        };
        let path = dir.display();
        match after {
            Some(FullDisk::Peers) => tracing::error!(
                "the disks of other members are full: refusing writes until a quorum has free space"
            ),
            Some(disk) => tracing::error!(
                %path,
                free_bytes,
                needed_bytes = self.core.needed_bytes(disk),
                "the disk is full: this member refuses writes while it leads"
            ),
            None => tracing::info!(%path, free_bytes, "there is free disk space again"),
        }
    }

    /// Updates the size at which this member refuses writes. `free_bytes` is the disk space for further growth.
    fn show_size_max(&self, free_bytes: u64) {
        let size = &self.shared.metrics.size;
        let room = signed(free_bytes / ENGINE_BYTES_A_BYTE);
        let disk = size.total.get().saturating_add(room);
        let quota_bytes = self
            .core
            .machine_of(self.core.shown_range())
            .and_then(|own| own.config().limits.quota_bytes);
        size.total_max.set(quota_bytes.map_or(disk, signed));
    }
}
