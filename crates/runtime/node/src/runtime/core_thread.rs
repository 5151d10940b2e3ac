//! The thread that runs one shard.

use std::collections::HashMap;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use keyspace::Error;
use multiraft::RangeId;
use node_core::{Fatal, Input, Output, RangeReport, Shard, Token};
use node_core::{NodeInput, READING_INTERVAL, ShardId};

use super::gauges::Gauges;
use super::load::{LoadWindow, STOP_PROBE};
use super::log_thread::{LogCommand, LogThreads};
use super::queue::{Nothing, Receiver};
use super::snapshots::Snapshots;
use super::workers::Workers;
use super::{Asked, Event, Inbox, Reply, guard};
use crate::Engine;
use crate::handle::{Calls, NodeResources, Results, Served};
use crate::transport::Transport;

/// The maximum number of events between two flushes of the core.
const BATCH_MAX: usize = 4096;
/// The maximum size of frames and requests between two flushes. The output, including heartbeats, is only sent with the
/// flush.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// How long a member that stops waits for the outcome of its proposals.
const STOP_MAX: Duration = Duration::from_secs(1);

/// How long the first shard waits for the end of the others.
const SIBLINGS_END_MAX: Duration = Duration::from_secs(10);

/// The threads that all shards use. They end after the last shard.
pub(super) struct Services {
    pub(super) transport: Arc<Transport>,
    pub(super) log: LogThreads,
    pub(super) workers: Workers,
    pub(super) snapshots: Snapshots,
}

/// The state of a core thread.
struct CoreThread {
    shard: Shard<Engine>,
    events: Receiver<Event>,
    inbox: Inbox,
    shared: Arc<NodeResources>,
    services: Arc<Services>,
    /// Only the first shard has them.
    gauges: Option<Gauges>,
    /// The recipients of the answers that the shard has not given yet.
    waiting: HashMap<Token, Asked, foldhash::fast::FixedState>,
    /// The ranges that frontends use.
    served: HashMap<RangeId, Arc<Served>>,
    /// The range that this thread has named in the crash file, because it replays its log.
    replayed: Option<RangeId>,
    /// The time by which the next turn begins, even if the shard has no deadline.
    turn_by: Duration,
    tidies_at: Duration,
    load: LoadWindow,
    /// The time at which this thread ends, even if proposals are still in flight.
    stop_by: Option<Duration>,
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
    Corrupt(String),
}

/// Starts a thread for each shard. When one ends, all do. Returns the first shard's thread, which waits for the others, closes the
/// connections and the log, and calls `ended`. That thread returns false if another shard has not ended in time.
pub(super) fn spawn_all(
    shards: impl Iterator<Item = (Shard<Engine>, Receiver<Event>)>,
    inbox: Inbox,
    shared: &Arc<NodeResources>,
    services: Services,
    gauges: Gauges,
    ended: impl FnOnce(Ended) + Send + 'static,
) -> std::io::Result<JoinHandle<bool>> {
    let services = Arc::new(services);
    let mut threads: Vec<_> = shards
        .zip(inbox.all())
        .map(|((shard, events), inbox)| CoreThread {
            shard,
            events,
            inbox,
            shared: Arc::clone(shared),
            services: Arc::clone(&services),
            gauges: None,
            waiting: HashMap::default(),
            served: HashMap::new(),
            replayed: None,
            turn_by: Duration::ZERO,
            tidies_at: Duration::ZERO,
            load: LoadWindow::default(),
            stop_by: None,
        })
        .collect();
    let named = |shard: ShardId| thread::Builder::new().name(format!("core-{}", shard.0));
    let mut first = threads.remove(0);
    first.gauges = Some(gauges);
    first.served.insert(catalog::SYSTEM_RANGE, Arc::clone(&shared.catalog));

    // Nothing is sent on this channel. It closes when all other threads have ended.
    let (running, all_ended) = crossbeam_channel::bounded::<()>(0);
    for thread in threads {
        let running = running.clone();
        let first = inbox.clone();
        named(thread.inbox.shard).spawn(move || {
            if let Ended::Fatal(reason) = thread.run_guarded() {
                first.send(Event::Fatal(reason));
            }
            drop(running);
        })?;
    }
    named(ShardId::FIRST).spawn(move || {
        let end = first.run_guarded();
        for other in inbox.all().skip(1) {
            other.send(match &end {
                Ended::Stopped | Ended::Removed => Event::Stop,
                Ended::Fatal(reason) | Ended::Corrupt(reason) => Event::Fatal(reason.clone()),
            });
        }
        let have_ended =
            all_ended.recv_timeout(SIBLINGS_END_MAX).is_err_and(|error| error.is_disconnected());
        services.transport.close();
        let _unless_stopping = services.log.commands.send(LogCommand::Stop);
        ended(end);
        have_ended
    })
}

impl CoreThread {
    /// Runs the shard to its end, and sends its last frames.
    fn run_guarded(mut self) -> Ended {
        self.shared.crash_file.watch_this_thread();
        let end = guard::caught(|| {
            let end = self.run();
            if matches!(end, Ended::Stopped | Ended::Removed) {
                for frame in self.shard.close() {
                    self.services.transport.send(frame);
                }
            }
            end
        });
        // The process was not killed, so a replay is not the cause.
        self.shared.crash_file.set_replayed(None);
        end.unwrap_or_else(|panic| Ended::Fatal(format!("the core panicked: {panic}")))
    }

    fn now(&self) -> Duration {
        self.inbox.now()
    }

    fn run(&mut self) -> Ended {
        if let Err(fatal) = self.shard.begin(self.now()) {
            return Ended::Fatal(fatal.to_string());
        }
        // The first write already needs a commit time.
        if let Some(gauges) = &self.gauges
            && let Err(fatal) = gauges.report_time(&mut self.shard)
        {
            return Ended::Fatal(fatal.to_string());
        }
        let probe = self.shared.watchdog.watch(super::watchdog::ThreadRole::Core);
        loop {
            probe.begin_step();
            match self.turn() {
                Ok(None) => {}
                Ok(Some(ended)) => return ended,
                Err(fatal @ (Fatal::Corrupt | Fatal::RolledBack)) => {
                    return Ended::Corrupt(fatal.to_string());
                }
                Err(fatal) => return Ended::Fatal(fatal.to_string()),
            }
        }
    }

    /// Waits for events, passes them to the core, and executes its output.
    fn turn(&mut self) -> Result<Option<Ended>, Fatal> {
        let deadline = self.next_deadline();
        let idle_from = self.now();
        self.inbox.queue().meter.turn_ends(idle_from);
        let wait = deadline.saturating_sub(idle_from);
        let first = match self.events.recv_timeout(wait) {
            Ok(event) => Some(event),
            Err(Nothing::Timeout) => None,
            Err(Nothing::Disconnected) => return Ok(Some(Ended::Stopped)),
        };
        let began = self.now();
        // The turn was due when its first event arrived, or at the deadline.
        let due = began.saturating_sub(self.events.take_wake_delay()).min(deadline);
        self.inbox.queue().meter.turn_begins(due.max(idle_from));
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
        if self.shard.next_deadline().is_some_and(|deadline| deadline <= now) {
            self.shard.step(now, Input::Tick)?;
        }
        if now >= self.tidies_at {
            self.tidy(now)?;
            self.report_load(now)?;
        }
        let probes = self.shard.watches_for_stops();
        self.turn_by = if probes { self.tidies_at.min(now + STOP_PROBE) } else { self.tidies_at };
        // This time is later than all processed events, as reads require.
        let output = self.shard.flush(self.now())?;
        let Output { removed, measure, .. } = output;
        if !output.published.is_empty() {
            self.shared.metrics.apply_seconds.observe((self.now() - began).as_secs_f64());
        }
        self.carry_out(output);

        while let Some((out, view)) = self.shard.next_snapshot(now)? {
            self.shared.metrics.snapshots_sent.inc();
            self.services.snapshots.send(
                &self.inbox,
                self.shared.keyspace_name(out.range),
                out,
                view,
                Arc::clone(&self.services.transport),
            );
        }
        if let Some(gauges) = &mut self.gauges {
            gauges.show_status(&self.shard, began);
            if measure {
                gauges.measure(&mut self.shard, now)?;
                self.turn_by = now;
            }
        }
        let stops =
            self.stop_by.is_some_and(|by| now >= by || !self.shard.has_proposals_in_flight());
        Ok(if removed { Some(Ended::Removed) } else { stops.then_some(Ended::Stopped) })
    }

    fn next_deadline(&self) -> Duration {
        [self.shard.next_deadline(), self.stop_by]
            .into_iter()
            .flatten()
            .fold(self.turn_by, Duration::min)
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
                let _if_still_wanted =
                    reply.send(ranges.into_iter().map(|range| self.describe(now, range)).collect());
                return Ok(None);
            }
            Event::RangesLed(reply) => {
                let _if_still_wanted = reply.send(self.shard.ranges_led());
                return Ok(None);
            }
            Event::Fatal(reason) => return Ok(Some(Ended::Fatal(reason))),
            Event::Stop => {
                self.stop_by.get_or_insert(now + STOP_MAX);
                return Ok(None);
            }
        };
        self.shard.step(now, input)?;
        Ok(None)
    }

    fn describe(&mut self, now: Duration, range: RangeId) -> Result<RangeReport, Error> {
        let (calls, calls_per_s) = self.calls().of(range);
        let backup = self.shard.backup_status(now, range);
        Ok(RangeReport { calls, calls_per_s, backup, ..self.shard.describe(range)? })
    }

    fn calls(&self) -> MutexGuard<'_, Calls> {
        self.shared.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn carry_out(&mut self, mut output: Output<Engine>) {
        // This precedes the tasks, which may crash the process.
        if self.replayed != output.replayed_alone {
            self.replayed = output.replayed_alone;
            self.shared.crash_file.set_replayed(self.replayed);
        }
        if !output.crashes.is_empty() {
            self.shared.crash_file.store(&output.crashes);
        }
        if let Some(version) = output.store_version {
            self.store_version(version);
        }
        for write in output.writes.drain(..) {
            let _unless_stopping = self.services.log.commands.send(LogCommand::Write(write));
        }
        if let Some(peers) = output.peers.take() {
            self.shared
                .metrics
                .know_peers(self.shared.node, peers.iter().map(|peer| crate::NodeId(peer.node)));
            self.services.transport.set_peers(peers);
        }
        for (peer, range) in output.rolled_back.drain(..) {
            tracing::error!(
                peer = format_args!("{:x}", peer.0),
                keyspace = self.shared.keyspace_name(range),
                range = range.0,
                "a member has lost entries that it had acknowledged"
            );
            self.services.transport.lacks_entries(peer);
        }
        for frame in output.send.drain(..) {
            self.services.transport.send(frame);
        }
        // Publish commits to watchers before the responses, so that a client that sees its response also sees its
        // event.
        self.publish(&mut output);
        // The messages follow the writes, as the shards require. They precede the responses, so that a client that has changed
        // the catalog finds this change in every shard.
        for (to, message) in output.messages.drain(..) {
            self.inbox.input_for(to, Input::Message(self.inbox.shard, message));
        }
        self.answer(&mut output);
        for task in output.tasks {
            self.services.workers.send(self.inbox.shard, task);
        }
        for node_core::StoreCall { token, location, request } in output.store_calls {
            let inbox = self.inbox.clone();
            let done = move |result| inbox.input(Input::StoreAnswered(token, result));
            self.shared.stores.begin(&location, request, Box::new(done));
        }
        for (range, fetch) in output.fetch {
            let _unless_stopping = self.services.log.fetches.send((self.inbox.shard, range, fetch));
        }
        if !output.truncate.is_empty() {
            let _unless_stopping =
                self.services.log.commands.send(LogCommand::Truncate(output.truncate));
        }
        if output.shrink_log {
            let _unless_stopping = self.services.log.commands.send(LogCommand::FreeSpace);
        }
        if let Some(report) = output.quorum {
            report.log();
        }
    }

    /// Writes the version of the data directory on another thread. The node waits for that thread before it unlocks the directory.
    fn store_version(&self, version: cluster_version::DirectoryVersion) {
        let shared = Arc::clone(&self.shared);
        let inbox = self.inbox.clone();
        self.services.snapshots.runtime.spawn_blocking(move || {
            let owner = storage::Identity { cluster_id: shared.cluster_id, member_id: shared.node.0 };
            let written = storage::data_dir::write_owner(&shared.side_files, owner, version);
            match &written {
                Ok(()) => tracing::info!(
                    version = version.stored.get(),
                    confirmed = version.confirmed.map(|confirmed| confirmed.get()),
                    "stored the cluster version in the data directory"
                ),
                Err(error) => tracing::warn!(%error, "cannot store the cluster version, so the finalization of an upgrade waits"),
            }
            inbox.node_input(NodeInput::VersionStored(written.is_ok()));
        });
    }

    /// Sends the answers in the output to their recipients. If a client has disconnected, its response is dropped.
    fn answer(&mut self, output: &mut Output<Engine>) {
        let mut results = Results::default();
        for (token, answer) in output.replies.drain(..) {
            match self.waiting.remove(&token).map(|asked| asked.reply) {
                Some(Reply::Batched(recipient)) => results.add_response(recipient, answer),
                Some(Reply::Response(reply)) => drop(reply.send(answer)),
                _ => {}
            }
        }
        for (shard, token, redirect) in output.redirects.drain(..) {
            if let Some(Asked { reply, permits }) = self.waiting.remove(&token) {
                let other = self.inbox.of(shard);
                other.send(
                    other.question(permits, reply, |token| Input::Redirected(token, redirect)),
                );
            }
        }
        for (token, answer) in output.ready.drain(..) {
            match self.waiting.remove(&token).map(|asked| asked.reply) {
                Some(Reply::Ready(reply)) => drop(reply.send(answer)),
                Some(Reply::Open(range, reply)) => {
                    drop(reply.send(answer.and_then(|()| self.open(range))))
                }
                _ => {}
            }
        }

        for &range in &output.queried {
            self.attach(range);
        }
        self.shared.attached.set_answerers(&output.answerers);
        for (token, answer) in output.answers.drain(..) {
            if let Some(Reply::Answer(recipient)) =
                self.waiting.remove(&token).map(|asked| asked.reply)
            {
                results.add_answer(recipient, answer);
            }
        }
        results.send();
        for (token, answer) in output.imports.drain(..) {
            if let Some(Reply::Import(reply)) = self.waiting.remove(&token).map(|asked| asked.reply)
            {
                let _if_still_wanted = reply.send(answer);
            }
        }
        for (token, loader) in output.loaders.drain(..) {
            let reply = self.waiting.remove(&token).map(|asked| asked.reply);
            let unused = match reply {
                Some(Reply::Loader(reply)) => reply.send(loader).err().flatten(),
                _ => loader,
            };
            if let Some(unused) = unused {
                self.inbox.node_input(NodeInput::LoadEnded(
                    unused.range(),
                    Err(Error::LoadInterrupted.into()),
                ));
            }
        }
    }

    /// Passes the changes of ranges to the frontends that use them.
    fn publish(&mut self, output: &mut Output<Engine>) {
        for range in &output.deleted {
            if let Some(served) = self.served.remove(range) {
                served.end(Error::KeyspaceNotFound);
            }
            self.calls().forget(*range);
        }
        for range in &output.moved {
            if let Some(served) = self.served.remove(range) {
                served.end(Error::NoReplica);
            }
        }
        if let Some(nodes) = output.nodes.take() {
            self.shared.member.links.set_relays(&nodes);
            self.shared.nodes.store(Arc::new(nodes));
        }
        if let Some(problems) = output.problems.take() {
            self.shared.metrics.set_problems(&problems);
            self.shared.problems.store(Arc::new(problems));
        }
        for &range in &output.replaced {
            if let Some((served, machine)) =
                self.served.get(&range).zip(self.shard.machine_of(range))
            {
                served.replace(machine.state().reader());
            }
        }
        for (range, status) in &output.statuses {
            let Some(served) = self.served.get(range) else { continue };
            served.set_status(*status);
            // The frontends choose the shard of each write with it.
            if let Some(layout) = self.shard.machine_of(*range).and_then(keyspace::Machine::layout)
                && served.layout.load().as_ref().is_none_or(|known| !Arc::ptr_eq(known, layout))
            {
                served.layout.store(Some(Arc::clone(layout)));
            }
        }
        let of_clients =
            output.published.iter().filter(|(range, _)| *range != catalog::SYSTEM_RANGE);
        self.shared.metrics.applied(of_clients.map(|(_, commit)| &**commit));
        for commits in output.published.chunk_by(|one, next| one.0 == next.0) {
            if let Some(served) = self.served.get(&commits[0].0) {
                served.publish(commits);
            }
        }
    }

    /// Lets the frontends read the local replica of a data range themselves.
    fn attach(&mut self, range: RangeId) {
        if self.shared.attached.view(range).is_none()
            && self.shard.is_served_locally(range)
            && self.shard.sound_view(range).is_some()
            && let Ok(served) = self.open(range)
        {
            self.shared.attached.attach(served);
        }
    }

    /// Lets a frontend use a range that the core has woken.
    fn open(&mut self, range: RangeId) -> Result<Arc<Served>, Error> {
        let status = self.shard.keep_open(range, true).ok_or(Error::NoReplica)?;
        let machine = self.shard.machine_of(range).expect("the range is awake");
        let new = || Served::new(range, machine.state().reader(), status);
        let served = self.served.entry(range).or_insert_with(new);
        served.layout.store(machine.layout().cloned());
        Ok(Arc::clone(served))
    }

    /// Tells the shard how busy it has been.
    fn report_load(&mut self, now: Duration) -> Result<(), Fatal> {
        let Some(loads) = self.load.advance(now, READING_INTERVAL, vec![self.inbox.load(now)])
        else {
            return Ok(());
        };
        self.shard.step(now, Input::Busy { percent: loads[0].busy_percent })
    }

    /// Counts the calls and the ranges, and lets the ranges hibernate that no frontend uses any more.
    fn tidy(&mut self, now: Duration) -> Result<(), Fatal> {
        self.tidies_at = now + READING_INTERVAL;
        let counts = self.shard.counts();
        self.inbox.queue().meter.set_ranges(counts.ranges, counts.ranges_led);
        let mut calls = self.calls();
        for (&range, served) in &self.served {
            calls.add(range, served.take_calls());
        }
        calls.update_rates(now);
        drop(calls);
        if self.inbox.shard == ShardId::FIRST {
            self.shared.attached.expire();
        }
        self.served.retain(|&range, served| {
            let is_used = Arc::strong_count(served) > 1;
            if !is_used {
                self.shard.keep_open(range, false);
            }
            is_used
        });
        for (&range, served) in &self.served {
            self.shard.step(now, Input::Watched(range, served.has_feeds()))?;
        }
        Ok(())
    }
}
