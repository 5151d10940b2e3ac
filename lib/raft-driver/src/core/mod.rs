//! All decisions of the driver, without threads, clocks or sockets. Use this module only to bring a runtime of your own.
//!
//! [`Replica`](crate::Replica) runs a [`Core`] on threads, and the test kit runs it in a simulation. In each turn, a runtime calls
//! [`Core::advance_to`], passes in any number of events, and executes the result of [`Core::flush`]. After an error of any method, it
//! must drop the core. The core never blocks, because others do the slow work:
//!
//! | work | executed by | reported with |
//! |---|---|---|
//! | [`Write`] | the [`Log`] | [`Core::on_written`] |
//! | [`Task`] | the [`Applier`], which owns the state machine | [`Core::on_task`] |
//! | [`Job`] | the [`Files`] of snapshots | [`Core::on_job`] |

mod admission;
mod applier;
mod backlog;
mod checkpoints;
mod describe;
mod files;
mod incoming;
mod interface;
mod lag;
mod outgoing;
mod peers;
mod problems;
mod recovery;
mod requests;
mod roster;
mod sessions;
mod snapshots;
mod wire;
mod writes;

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroU64;
use std::time::Duration;

use prost::Message as _;
use raft::{
    Entry, Event, Input, LogIndex, LogPosition, Membership, Raft, Ready, ReplicaId, Restored,
};
use vfs::Disk;

use self::admission::Admission;
pub use self::applier::{Applier, Task, TaskResult};
use self::applier::{Capture, Purpose, TaskKind, TaskOutcome};
use self::backlog::Backlog;
use self::checkpoints::Checkpoints;
pub use self::checkpoints::first_checkpoint;
pub use self::describe::describe;
use self::files::JobKind;
pub use self::files::{Files, Job, JobResult};
use self::incoming::Incoming;
pub use self::interface::{Answer, Reply, Request, Work};
use self::lag::Lag;
use self::outgoing::Outgoing;
use self::problems::Problems;
use self::recovery::Recovery;
use self::requests::Requests;
use self::roster::Roster;
pub use self::sessions::CommandId;
use self::wire::{Action, CheckpointData, Command, Learner, Packet, Proposal, ReadIndex, Ticket};
pub use self::writes::{Write, Written};
use crate::{Config, Log, Member, Reason, StateMachine, Status};

/// The maximum number of members of a group.
pub(crate) const MEMBERS_MAX: usize = 64;

/// The log of a new group begins at one of this many indexes. A double-precision number can still represent all indexes.
const FIRST_INDEXES: u64 = 1 << 48;

const WAITS_FOR_GROUP: &str = "the log of this replica is empty, so it waits for add_learner on a member, or for bootstrap. \
     If it has lost its log, replace it by a replica with a new id";
const HAS_LOST_LOG: &str = "it has lost its log: replace it by a replica with a new id";

/// One replica, whose commands have the output `O`. Its time begins at 0.
pub struct Core<O> {
    config: Config,
    now: Duration,
    next_tick: Duration,
    stop_by: Option<Duration>,
    leader_heard: Duration,
    raft: Raft,
    /// What was known to be committed at the start. Local reads and snapshots for others wait until it is replayed.
    committed_at_start: LogIndex,
    roster: Roster,
    requests: Requests<O>,
    admission: Admission,
    /// The reads that Raft confirms, each with the replica that has asked.
    reads: BTreeMap<u64, (ReplicaId, Ticket)>,
    backlog: Backlog,
    lag: Lag,
    checkpoints: Checkpoints,
    outgoing: Outgoing,
    incoming: Incoming,
    recovery: Option<Recovery>,
    problems: Problems,
    work: Work<O>,
}

impl<O> Core<O> {
    /// Loads a replica from its log, which may be empty. `seed` must be random, and differ for each start of each replica.
    ///
    /// # Errors
    /// If a setting is invalid, or the log, a snapshot or the state machine fails.
    pub fn open<M: StateMachine<Output = O>, D: Disk>(
        config: Config,
        seed: u64,
        log: &mut impl Log,
        files: &Files<D>,
        machine: M,
    ) -> io::Result<(Self, Applier<M, D>)> {
        config.check()?;
        let (mut restored, checkpoint) = writes::restored(log.load()?)?;
        let position = restored.truncated;
        let mut roster = Roster::default();
        roster.restore(&checkpoint.header);
        roster.on_logged(&restored.entries)?;
        if let Some(known) = roster.addresses.get(&config.id)
            && *known != config.address
        {
            return Err(io::Error::other(format!(
                "the group knows this replica at {known}: keep that address, or replace the replica"
            )));
        }
        let applier = Applier::open(
            &config,
            machine,
            files.clone(),
            position,
            &checkpoint,
            restored.last_index,
        )?;
        files.remove_all_but(checkpoint.file)?;
        let on_disk = applier.index_on_disk();
        // The commit index in the log can lag behind what the state machine has applied.
        restored.hard_state.commit = restored.hard_state.commit.max(on_disk.unwrap_or_default());
        let raft = start_raft(Duration::ZERO, &config, seed, restored)?;
        let core = Self {
            config,
            now: Duration::ZERO,
            next_tick: Duration::ZERO,
            stop_by: None,
            leader_heard: Duration::ZERO,
            committed_at_start: raft.committed(),
            raft,
            roster,
            requests: Requests::new(seed),
            admission: Admission::default(),
            reads: BTreeMap::new(),
            backlog: Backlog::new(position),
            lag: Lag::default(),
            checkpoints: Checkpoints::new(position, checkpoint.file, on_disk.is_some()),
            outgoing: Outgoing::default(),
            incoming: Incoming::default(),
            recovery: None,
            problems: Problems::default(),
            work: Work::default(),
        };
        Ok((core, applier))
    }

    /// What the replica knows about its group.
    pub fn status(&self) -> Status {
        let membership = self.raft.membership();
        let member = |id: ReplicaId| Member {
            address: self.roster.address_of(id).unwrap_or_default(),
            is_voter: membership.is_voter(id),
            acknowledged: self.raft.peers().find(|peer| peer.id == id).map(|peer| peer.matched.0),
            snapshot: self.outgoing.progress(id),
        };
        Status {
            group: self.roster.group,
            leader: self.raft.leader().map(ReplicaId::get),
            term: self.raft.term().0,
            last: self.raft.last(),
            committed: self.raft.committed().0,
            applied: self.backlog.applied().index.0,
            checkpoint: self.checkpoints.latest().index.0,
            is_restoring: self.backlog.is_restoring(),
            members: membership.members().into_iter().map(|id| (id.get(), member(id))).collect(),
            problems: self.problems.lines().collect(),
            stopped: None,
        }
    }

    /// The time of the next turn, unless an event comes first.
    pub fn next_deadline(&self) -> Duration {
        self.raft.next_deadline().map_or(self.next_tick, |deadline| deadline.min(self.next_tick))
    }

    /// Begins a turn.
    pub fn advance_to(&mut self, now: Duration) {
        self.now = self.now.max(now);
    }

    /// Takes a request, which gets exactly one answer. Each `id` must be greater than the one before.
    pub fn request(&mut self, id: u64, request: Request) {
        if let Some(reason) = self.refusal(&request) {
            return self.requests.refuse(id, reason);
        }
        let deadline = self.now + self.config.request_timeout;
        let action = match request {
            Request::Read => return self.requests.add_read(id, deadline, None),
            Request::ReadLocal => {
                let index = self.committed_at_start.max(Restored::BOOTSTRAPPED_AT.index);
                return self.requests.add_read(id, deadline, Some(index.0));
            }
            Request::Bootstrap => {
                self.bootstrap();
                return self.requests.add_confirmation(id, deadline, self.config.id);
            }
            Request::Recover => {
                self.recovery = Some(Recovery::new(id));
                return;
            }
            Request::Propose(data) => Action::Command(Command { data, session: None, serial: 0 }),
            Request::ProposeOnce(CommandId { session, serial }, data) => {
                Action::Command(Command { data, session: Some(session), serial })
            }
            Request::OpenSession => Action::OpenSession(self.config.sessions_max),
            Request::AddLearner(id, address) => Action::AddLearner(Learner { id, address }),
            Request::Promote(id) => Action::Promote(id),
            Request::Remove(id) => Action::Remove(id),
            Request::TransferLeadership(id) => Action::Lead(id),
        };
        self.requests.add_proposal(id, deadline, action);
    }

    fn refusal(&self, request: &Request) -> Option<Reason> {
        let rule = match request {
            _ if self.stop_by.is_some() => return Some(Reason::Stopped),
            _ if self.is_removed() => return Some(Reason::Removed),
            // A replica without a group has a term if a leader has sent it a message.
            Request::Bootstrap if self.roster.group.is_some() || self.raft.term().0 > 0 => {
                "this replica has a group already, or a group has added it"
            }
            Request::Recover if self.raft.last().index == LogIndex::ZERO => {
                "this replica has no data: recover one that has"
            }
            Request::Recover if self.recovery.is_some() => "a recovery is under way",
            _ => return None,
        };
        Some(Reason::Invalid(rule.to_owned()))
    }

    /// Whether this replica has applied its own removal. Later entries can only come from a recovery, which adds it again.
    fn is_removed(&self) -> bool {
        self.raft.last().index > LogIndex::ZERO
            && !self.raft.membership().contains(self.raft.id())
            && self.backlog.applied().index == self.raft.committed()
    }

    /// A random identity for a group, which differs for each call.
    fn new_group(&mut self) -> NonZeroU64 {
        let Ticket { process, number } = self.requests.next_ticket();
        NonZeroU64::new(process ^ number.reverse_bits()).unwrap_or(NonZeroU64::MIN)
    }

    /// Makes this replica the only member of a new group. Raft starts when the first checkpoint is captured.
    fn bootstrap(&mut self) {
        let group = self.new_group();
        tracing::info!(id = self.config.id, group, "bootstrapping a group");
        self.roster.group = Some(group);
        self.roster.addresses.insert(self.config.id, self.config.address.clone());
        // A state machine on disk stores only its index. Since each group has its own indexes, that also shows which group it belongs to.
        let index = LogIndex(Restored::BOOTSTRAPPED_AT.index.0 + group.get() % FIRST_INDEXES);
        self.backlog.on_bootstrap(index);
        self.checkpoints.begin_capture();
        self.backlog.push(TaskKind::Capture(Capture {
            purpose: Purpose::Bootstrap,
            position: LogPosition { index, ..Restored::BOOTSTRAPPED_AT },
            header: self.roster.header(&Membership::of_voters([self.raft.id()])),
        }));
    }

    /// Commits the whole log, and removes all other members. One write does this and gives the group a new identity, so the former
    /// members are ignored if they return.
    fn recover(&mut self, recovery: Recovery) -> io::Result<()> {
        let id = recovery.request;
        if let Some(objection) = recovery.objection(&self.raft) {
            self.requests.refuse(id, Reason::Invalid(objection));
            return Ok(());
        }
        // The roster must know all entries.
        self.process_all()?;
        let mut lost = self.roster.possible_members(self.raft.membership());
        lost.remove(&self.raft.id());
        let group = self.new_group();
        tracing::warn!(id = self.config.id, group, ?lost, "recovering without a majority");
        let context =
            Proposal { action: Some(Action::Recover(group.get())), ..Proposal::default() };
        self.raft.remove_by_force(self.now, &Vec::from_iter(lost), context.encode_to_vec().into());
        self.requests.add_confirmation(id, self.now + self.config.request_timeout, self.config.id);
        self.process_all()?;
        assert_eq!(self.roster.group, Some(group), "no further frame has the old identity");
        self.step(Input::Campaign)
    }

    /// Takes the result of [`Write::execute`].
    ///
    /// # Errors
    /// If safety is broken.
    pub fn on_written(&mut self, written: Written) -> io::Result<()> {
        for name in self.checkpoints.on_written(written.checkpoints) {
            self.run(JobKind::Remove(name));
        }
        for message in written.messages {
            self.send(message.to, Packet::Raft(message.into()));
        }
        written.token.map_or(Ok(()), |token| self.step(Input::LogWritten(token)))
    }

    /// Takes the result of [`Applier::execute`].
    ///
    /// # Errors
    /// If safety is broken.
    pub fn on_task(&mut self, TaskResult(outcome): TaskResult<O>) -> io::Result<()> {
        match outcome {
            TaskOutcome::Applied { position, reply } => {
                if let Some((ticket, reply)) = reply {
                    self.requests.on_reply(ticket, reply);
                }
                self.backlog.on_applied(position);
            }
            TaskOutcome::Restored(position) => {
                tracing::info!(id = self.config.id, %position, "restored a snapshot");
                self.backlog.on_applied(position);
            }
            TaskOutcome::Synced(Capture { position, header, .. }, synced) => {
                self.write_checkpoint(position, &CheckpointData { header, file: None, synced })?;
            }
            TaskOutcome::Captured(capture, snapshot) => {
                let name = self.requests.next_ticket();
                self.run(JobKind::Save { name, capture, snapshot });
            }
        }
        self.requests.on_applied(self.backlog.applied().term.0);
        Ok(())
    }

    /// The runtime has served a request of [`Work::reads`].
    pub fn on_read(&mut self, id: u64) {
        self.requests.on_read(id);
    }

    /// Begins to stop: refuses new requests, and passes the leadership on.
    ///
    /// # Errors
    /// If safety is broken.
    pub fn stop(&mut self) -> io::Result<()> {
        self.stop_by.get_or_insert(self.now + self.config.election_timeout);
        if let Some(recovery) = self.recovery.take() {
            self.requests.refuse(recovery.request, Reason::Stopped);
        }
        self.resign()
    }

    /// Ends a turn, and returns its work.
    ///
    /// # Errors
    /// If safety is broken, or if an entry is invalid.
    pub fn flush(&mut self) -> io::Result<Work<O>> {
        // 1. Raft delivers only `apply_bytes_max` beyond the applied entries. After a snapshot it is ahead of the state machine.
        let applied = self.backlog.applied().index;
        if applied > self.raft.applied() && !self.checkpoints.is_overdue(&self.config) {
            self.step(Input::Applied(applied))?;
        }
        self.step(Input::Timeout)?;
        if self.now >= self.next_tick {
            self.tick()?;
        }
        if self.is_removed() {
            self.requests.fail_all(&Reason::Removed);
        }

        // 2. Requests and snapshots give Raft new work, and its work can name a leader or ask for a snapshot.
        self.advance_incoming()?;
        loop {
            while let Some(leader) = self.raft.leader()
                && self.roster.group.is_some()
                && let Some(packet) = self.requests.next_packet(self.raft.term().0)
            {
                self.deliver(leader, packet)?;
            }
            self.advance_outgoing()?;
            let Some(ready) = self.raft.ready() else { break };
            self.process(ready)?;
        }
        self.compact()?;

        // 3. A replica that stops waits for its requests, and for the election of its successor.
        let is_idle = self.requests.is_empty()
            && self.raft.transfer_target().is_none()
            && (self.raft.leader().is_some() || self.raft.vote().is_none());
        self.work.has_stopped = self.stop_by.is_some_and(|by| is_idle || self.now >= by);
        if self.work.has_stopped {
            self.requests.fail_all(&Reason::Stopped);
        }
        self.work.tasks = self.backlog.release(self.raft.durable());
        self.work.reads = self.requests.take_reads(applied.0);
        self.work.answers = self.requests.take_answers();
        Ok(std::mem::take(&mut self.work))
    }

    fn step(&mut self, input: Input) -> io::Result<()> {
        self.raft.step(self.now, input).map_err(io::Error::other)
    }

    fn tick(&mut self) -> io::Result<()> {
        self.next_tick = self.now + self.raft.config().heartbeat_interval;
        self.problems.expire(self.now);
        self.admission.tick(self.now, &self.raft);
        let cause = self.cause_of_delay();
        self.requests.tick(self.now, |refusal| {
            let mut lines = vec![refusal.unwrap_or_else(|| cause.to_owned())];
            lines.extend(self.problems.lines());
            lines.join("; ")
        });
        if let Some(recovery) = self.recovery.take_if(|recovery| recovery.is_due()) {
            self.recover(recovery)?;
        }
        if self.recovery.as_mut().is_some_and(Recovery::tick) {
            for member in self.roster.possible_members(self.raft.membership()) {
                self.deliver(member, Packet::StatusRequest(()))?;
            }
        }
        for (member, problem) in self.outgoing.problems() {
            self.report_member(member, problem);
        }
        if self.backlog.tick() {
            self.report_own("its state machine or its disk makes no progress".to_owned());
        }
        if let Some(to) = self.lag.tick(&self.raft, self.backlog.applied().index) {
            self.step(Input::TransferLeadership { to })?;
        }
        if self.admission.is_full() { self.resign() } else { Ok(()) }
    }

    fn cause_of_delay(&self) -> &'static str {
        if self.roster.group.is_none() && self.raft.leader().is_none() {
            WAITS_FOR_GROUP
        } else if self.roster.group.is_none() {
            "the log of this replica is empty, and it waits for a snapshot. If it has lost its log, replace it"
        } else if self.backlog.is_restoring() {
            "the state machine restores a snapshot"
        } else if self.checkpoints.is_overdue(&self.config) {
            "commands wait for a slow checkpoint"
        } else if self.backlog.applied().index < self.raft.committed() {
            "the state machine or the disk of this replica is behind"
        } else if self.raft.leader().is_none() {
            "no leader is known"
        } else {
            "the leader has no majority, this replica does not catch up, or a slow read occupies its state machine"
        }
    }

    /// Passes the leadership to the voter with the most entries, if this replica leads.
    fn resign(&mut self) -> io::Result<()> {
        if self.raft.transfer_target().is_some() {
            return Ok(());
        }
        let voters = self.raft.peers().filter(|peer| self.raft.membership().is_voter(peer.id));
        let best = voters.max_by_key(|peer| (peer.matched, self.admission.heard.get(&peer.id)));
        best.map_or(Ok(()), |peer| self.step(Input::TransferLeadership { to: peer.id }))
    }

    fn process_all(&mut self) -> io::Result<()> {
        while let Some(ready) = self.raft.ready() {
            self.process(ready)?;
        }
        Ok(())
    }

    fn process(&mut self, ready: Ready) -> io::Result<()> {
        let Ready { persist, messages, committed, reads, failed_reads, fetch, snapshots, events } =
            ready;
        assert!(fetch.is_empty(), "all entries are in memory");
        if let Some(persist) = persist {
            assert!(persist.snapshot.is_none(), "`install` has written the snapshot");
            self.roster.on_logged(&persist.entries)?;
            self.requests.on_logged(&persist.entries);
            self.work.writes.push(Write::entries(persist));
        }
        self.on_committed(&committed)?;
        for message in messages {
            self.send(message.to, Packet::Raft(message.into()));
        }
        for read in reads {
            let Some((to, ticket)) = self.reads.remove(&read.ctx) else { continue };
            self.deliver(to, Packet::ReadIndex(ReadIndex { ticket, index: read.index.0 }))?;
        }
        for read in failed_reads {
            self.reads.remove(&read.ctx);
        }
        for request in snapshots {
            self.outgoing.add(request);
        }
        for event in events {
            self.on_event(&event)?;
        }
        Ok(())
    }

    fn on_committed(&mut self, entries: &[Entry]) -> io::Result<()> {
        for entry in entries {
            self.checkpoints.on_delivered(entry.size_bytes());
            let proposal = Proposal::of(entry)?;
            if let Some(proposal) = &proposal {
                self.roster.on_delivered(proposal);
            }
            self.backlog.push(TaskKind::Apply { position: entry.position(), proposal });
        }
        Ok(())
    }

    fn on_event(&mut self, event: &Event) -> io::Result<()> {
        match *event {
            Event::Role { role, term, leader } => {
                let leader = leader.map(ReplicaId::get);
                tracing::info!(id = self.config.id, ?role, term = term.0, leader, "new role");
            }
            // Otherwise the replica would restart with the old members, and might wait for the votes of removed ones.
            Event::Membership { .. } => self.step(Input::WriteCommit)?,
            Event::EntriesLost { peer, .. } => self.report_member(peer, HAS_LOST_LOG.to_owned()),
            _ => {}
        }
        Ok(())
    }

    /// Whether the entries in memory exceed `catch_up_bytes_max`. The entries of two checkpoint intervals are normal, and do not count.
    fn is_memory_full(&self) -> bool {
        let usual = self.checkpoints.interval_bytes(&self.config).saturating_mul(2);
        (self.raft.recent_bytes() as u64).saturating_sub(usual)
            > self.config.catch_up_bytes_max as u64
    }
}

/// Starts Raft. A single voter does not wait for its election timeout.
fn start_raft(now: Duration, config: &Config, seed: u64, restored: Restored) -> io::Result<Raft> {
    let id = ReplicaId::new(config.id).expect("the id was checked");
    let mut settings = raft::Config::new(id, seed);
    settings.election_timeout = config.election_timeout;
    settings.heartbeat_interval = config.election_timeout / 10;
    // Checkpoints bound the log, so all of it stays in memory.
    settings.recent_bytes_max = usize::MAX;
    settings.applying_bytes_max = config.apply_bytes_max;
    let mut raft = Raft::new(now, settings, restored).map_err(io::Error::other)?;
    if raft.is_quorum(|voter| voter == id) {
        raft.step(now, Input::Campaign).map_err(io::Error::other)?;
    }
    Ok(raft)
}
