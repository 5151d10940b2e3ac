//! All decisions of the driver, without threads, clocks or sockets. Use this module only to bring a runtime of your own.
//!
//! [`Replica`](crate::Replica) runs a [`Core`] on threads, and the test kit runs it in a simulation. In each turn, a runtime calls
//! [`Core::advance_to`], passes in any number of events, and executes the result of [`Core::flush`]. After an error of any method, it
//! must drop the core.

mod admission;
mod problems;
mod requests;
mod state;
mod transfers;
mod wire;
mod writes;

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use raft::{
    Body, Event, Input, LogIndex, LogPosition, Message, Raft, Ready, ReplicaId, SendSnapshot,
    SnapshotMeta, SnapshotOutcome,
};

use self::admission::Admission;
use self::problems::Problems;
use self::requests::Requests;
use self::state::State;
pub use self::state::first_snapshot;
use self::transfers::{Incoming, Outgoing};
use self::wire::{Action, Chunk, Frame, Learner, Packet, ReadIndex, Refusal, Ticket};
pub use self::writes::{Write, Written};
use crate::config::NAME_BYTES_MAX;
use crate::{Config, Error, Log, Reason, Snapshot, StateMachine, Stored};

/// The maximum number of members of a group.
pub(crate) const MEMBERS_MAX: usize = 64;

const WAITS_FOR_GROUP: &str = "the log of this replica is empty, so it waits for add_learner on a member, or for found. \
     If it has lost its log, replace it by a replica with a new id";
const HAS_LOST_LOG: &str = "it has lost its log: replace it by a replica with a new id";

/// The request of a client.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Request {
    /// See [`Replica::propose`](crate::Replica::propose).
    Propose(Bytes),
    /// After its answer, [`Core::machine`] is recent enough for a linearizable read.
    Read,
    /// Changes the members.
    Change(Change),
    /// See [`Replica::found`](crate::Replica::found).
    Found,
}

/// A change of the members.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Change {
    /// See [`Replica::add_learner`](crate::Replica::add_learner).
    AddLearner(u64, String),
    /// See [`Replica::promote`](crate::Replica::promote).
    Promote(u64),
    /// See [`Replica::remove`](crate::Replica::remove).
    Remove(u64),
}

/// The id of a request and its result. Only a command has an output.
pub type Answer<O> = (u64, Result<Option<O>, Error>);

/// What the runtime must do, in any order.
#[derive(Debug)]
pub struct Work<O> {
    /// Writes for [`Write::execute`].
    pub writes: Vec<Write>,
    /// Frames, each with the address of its receiver.
    pub frames: Vec<(String, Bytes)>,
    /// Answers for clients.
    pub answers: Vec<Answer<O>>,
    /// Whether [`Core::stop`] is complete.
    pub has_stopped: bool,
}

/// What a replica knows about its group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The random identity of the group. `None` until this replica has founded or joined one.
    pub group: Option<NonZeroU64>,
    /// The id of the leader.
    pub leader: Option<u64>,
    /// The current term.
    pub term: u64,
    /// The last entry that the state machine includes.
    pub applied: u64,
    /// The last entry that the latest snapshot includes. The log begins after it.
    pub snapshot: u64,
    /// The members by their ids. Empty until this replica has a group.
    pub members: BTreeMap<u64, Member>,
    /// What has gone wrong with other replicas in the last seconds, each after their address.
    pub problems: Vec<String>,
    /// Why the replica has stopped, if it has.
    pub stopped: Option<String>,
}

/// A member of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// Where it is reached.
    pub address: String,
    /// Whether it votes. Otherwise it is a learner.
    pub is_voter: bool,
    /// On the leader, the last entry that another member has on its disk.
    pub acknowledged: Option<u64>,
}

/// One replica. Its time begins at 0.
pub struct Core<M: StateMachine> {
    config: Config,
    now: Duration,
    next_tick: Duration,
    stop_by: Option<Duration>,
    raft: Raft,
    state: State<M>,
    requests: Requests<M::Output>,
    admission: Admission,
    /// The reads that Raft confirms, each with the replica that has asked.
    reads: BTreeMap<u64, (ReplicaId, Ticket)>,
    /// The addresses that senders have named. A replica that is behind needs them to answer a new member.
    senders: BTreeMap<u64, String>,
    outgoing: BTreeMap<ReplicaId, Outgoing>,
    incoming: Incoming,
    /// The last entry that a write has contained.
    handed_out: LogIndex,
    /// For each peer that catches up from a snapshot, the index of that snapshot. It needs all later entries.
    pins: BTreeMap<ReplicaId, LogIndex>,
    problems: Problems,
    /// The last two snapshots. Memory keeps the entries after the older one.
    snapshots: [LogPosition; 2],
    unwritten_snapshots: usize,
    bytes_until_snapshot: usize,
    writes: Vec<Write>,
    frames: Vec<(String, Bytes)>,
}

impl<M: StateMachine> Core<M> {
    /// Loads a replica from its log, which may be empty. `seed` must be random, and differ for each start of each replica.
    ///
    /// # Errors
    /// If a setting is invalid, or the log or the state machine fails.
    pub fn open(config: Config, seed: u64, log: &mut impl Log, machine: M) -> io::Result<Self> {
        config.check()?;
        let (state, membership, stored) = State::load(&config, log, machine)?;
        let snapshot_bytes = stored.snapshot.as_ref().map_or(0, |snapshot| snapshot.data.len());
        let mut settings =
            raft::Config::new(ReplicaId::new(config.id).expect("the id was checked"), seed);
        (settings.election_timeout, settings.heartbeat_interval) =
            (config.election_timeout, config.election_timeout / 10);
        // Snapshots bound the log, so all of it stays in memory.
        settings.recent_bytes_max = usize::MAX;
        settings.applying_bytes_max = config.apply_bytes_max;
        let raft = start_raft(Duration::ZERO, settings, writes::restored(stored, membership))?;

        Ok(Self {
            handed_out: raft.last().index,
            snapshots: [state.applied; 2],
            unwritten_snapshots: 0,
            bytes_until_snapshot: snapshot_interval(&config, snapshot_bytes),
            requests: Requests::new(seed),
            config,
            raft,
            state,
            now: Duration::ZERO,
            next_tick: Duration::ZERO,
            stop_by: None,
            admission: Admission::default(),
            reads: BTreeMap::new(),
            senders: BTreeMap::new(),
            outgoing: BTreeMap::new(),
            incoming: Incoming::default(),
            pins: BTreeMap::new(),
            problems: Problems::default(),
            writes: Vec::new(),
            frames: Vec::new(),
        })
    }

    /// The state machine.
    pub fn machine(&self) -> &M {
        &self.state.machine
    }

    /// What the replica knows about its group.
    pub fn status(&self) -> Status {
        let member = |id: ReplicaId| Member {
            address: self.address_of(id).cloned().unwrap_or_default(),
            is_voter: self.raft.membership().is_voter(id),
            acknowledged: self.raft.peers().find(|peer| peer.id == id).map(|peer| peer.matched.0),
        };
        Status {
            group: self.state.group,
            leader: self.raft.leader().map(ReplicaId::get),
            term: self.raft.term().0,
            applied: self.state.applied.index.0,
            snapshot: self.snapshots[1].index.0,
            members: self
                .raft
                .membership()
                .members()
                .into_iter()
                .map(|id| (id.get(), member(id)))
                .collect(),
            stopped: None,
            problems: self.problems.lines().collect(),
        }
    }

    /// The time of the next turn, unless an event comes first.
    pub fn next_deadline(&self) -> Duration {
        if self.state.applied.index < self.raft.committed() {
            return self.now;
        }
        self.raft.next_deadline().map_or(self.next_tick, |deadline| deadline.min(self.next_tick))
    }

    /// Begins a turn.
    pub fn advance_to(&mut self, now: Duration) {
        self.now = self.now.max(now);
    }

    /// Takes a request, which gets exactly one answer. Each `id` must be greater than the one before.
    ///
    /// # Errors
    /// If the state machine fails.
    pub fn request(&mut self, id: u64, request: Request) -> io::Result<()> {
        let refusal = match request {
            _ if self.stop_by.is_some() => Some(Reason::Stopped),
            // A replica without a group has a term if a leader has sent it a message.
            Request::Found if self.state.group.is_some() || self.raft.term().0 > 0 => {
                Some(Reason::Invalid(
                    "this replica has a group already, or a group has added it".to_owned(),
                ))
            }
            _ => None,
        };
        if let Some(reason) = refusal {
            self.requests.answers.push((id, Err(Error::NoEffect(reason))));
            return Ok(());
        }
        let action = match request {
            Request::Read => None,
            Request::Found => {
                self.found()?;
                // The log is written in order, so the snapshot is durable when this entry is committed.
                Some(Action::Promote(self.config.id))
            }
            Request::Propose(command) => Some(Action::Command(command)),
            Request::Change(Change::AddLearner(id, address)) => {
                Some(Action::AddLearner(Learner { id, address }))
            }
            Request::Change(Change::Promote(id)) => Some(Action::Promote(id)),
            Request::Change(Change::Remove(id)) => Some(Action::Remove(id)),
        };
        self.requests.add(id, self.now + self.config.request_timeout, action);
        Ok(())
    }

    /// Makes this replica the only member of a new group.
    fn found(&mut self) -> io::Result<()> {
        let settings = self.raft.config().clone();
        let group = NonZeroU64::new(settings.seed).unwrap_or(NonZeroU64::MIN);
        let voters = BTreeMap::from([(self.config.id, self.config.address.clone())]);
        let snapshot = first_snapshot(group, voters, &self.state.machine)?;
        let membership = self.state.restore(&snapshot)?;
        let stored = Stored { snapshot: Some(snapshot.clone()), ..Stored::default() };
        self.raft = start_raft(self.now, settings, writes::restored(stored, membership))?;
        self.handed_out = snapshot.position.index;
        self.snapshots = [snapshot.position; 2];
        self.write(Write { snapshot: Some(snapshot), persist: None });
        tracing::info!(id = self.config.id, group, "founded a group");
        Ok(())
    }

    /// Takes a frame of another replica. One that is invalid or misdirected is ignored.
    ///
    /// # Errors
    /// If it proves that safety is broken, or if the state machine fails.
    pub fn receive(&mut self, frame: Bytes) -> io::Result<()> {
        let Ok(Frame { group, from, to, address, packet: Some(packet) }) = Frame::decode(frame)
        else {
            return Ok(());
        };
        let Some(sender) = ReplicaId::new(from).filter(|_| address.len() <= NAME_BYTES_MAX) else {
            return Ok(());
        };
        let group = NonZeroU64::new(group);
        let is_foreign = group.zip(self.state.group).is_some_and(|(theirs, ours)| theirs != ours);
        let problems = [
            (
                is_foreign,
                "it belongs to another group: a new member needs an empty log and a new id",
            ),
            // Only a learner may have an empty log. The vote of this sender, and its answer to a heartbeat, must not count.
            (group.is_none() && self.raft.membership().is_voter(sender), HAS_LOST_LOG),
            (to != self.config.id || from == to, "it expects another id at this address"),
        ];
        if let Some((_, problem)) = problems.into_iter().find(|(applies, _)| *applies) {
            self.report(address, problem.to_owned());
            return Ok(());
        }
        if self.senders.len() > 2 * MEMBERS_MAX {
            self.senders.clear();
        }
        self.senders.insert(from, address);
        if group.is_none() {
            // This learner may have lost what it has acknowledged, so it must not be promoted.
            self.admission.heard.remove(&sender);
        } else if self.raft.membership().contains(sender) {
            self.admission.heard.insert(sender, self.now);
        }
        self.handle(sender, packet)
    }

    /// See [`Inbox::report`](crate::Inbox::report).
    pub fn report(&mut self, address: String, problem: String) {
        self.problems.report(self.now, address, problem);
    }

    /// Takes the result of [`Write::execute`].
    ///
    /// # Errors
    /// If safety is broken.
    pub fn written(&mut self, Written { token, messages, snapshots }: Written) -> io::Result<()> {
        self.unwritten_snapshots -= snapshots;
        messages
            .into_iter()
            .for_each(|message| self.send(message.to, Packet::Raft(message.into())));
        token.map_or(Ok(()), |token| self.step(Input::LogWritten(token)))
    }

    /// Begins to stop: refuses new requests, and passes the leadership on.
    ///
    /// # Errors
    /// If safety is broken.
    pub fn stop(&mut self) -> io::Result<()> {
        self.stop_by.get_or_insert(self.now + self.config.election_timeout);
        self.resign()
    }

    /// Ends a turn: applies committed entries, and returns the work.
    ///
    /// # Errors
    /// If safety is broken, or if the state machine fails.
    pub fn flush(&mut self) -> io::Result<Work<M::Output>> {
        // Raft delivers only `apply_bytes_max` beyond this, which bounds the turn.
        self.step(Input::Applied(self.state.applied.index))?;
        self.step(Input::Timeout)?;
        if self.now >= self.next_tick {
            self.tick()?;
        }
        loop {
            self.requests.on_applied(self.state.applied.index.0, self.state.applied.term.0);
            if self.state.addresses.contains_key(&self.config.id)
                && !self.raft.membership().contains(self.raft.id())
            {
                self.requests.fail_all(&Reason::Removed);
            }
            while let Some(leader) = self.raft.leader()
                && self.state.group.is_some()
                && let Some(packet) = self.requests.next_packet(self.raft.term().0)
            {
                self.deliver(leader, packet)?;
            }
            self.send_chunks()?;
            let Some(ready) = self.raft.ready() else { break };
            self.process(ready, None)?;
        }
        self.compact()?;
        let is_idle = self.requests.is_empty()
            && self.raft.transfer_target().is_none()
            && (self.raft.leader().is_some() || self.raft.vote().is_none());
        let has_stopped = self.stop_by.is_some_and(|by| is_idle || self.now >= by);
        if has_stopped {
            self.requests.fail_all(&Reason::Stopped);
        }
        let (writes, frames) = (std::mem::take(&mut self.writes), std::mem::take(&mut self.frames));
        Ok(Work {
            writes,
            frames,
            answers: std::mem::take(&mut self.requests.answers),
            has_stopped,
        })
    }

    fn step(&mut self, input: Input) -> io::Result<()> {
        self.raft.step(self.now, input).map_err(io::Error::other)
    }

    fn tick(&mut self) -> io::Result<()> {
        self.next_tick = self.now + self.raft.config().heartbeat_interval;
        self.problems.expire(self.now);
        self.incoming.tick();
        self.admission.tick(&self.raft);
        let cause = match self.raft.leader() {
            _ if self.state.group.is_none() => WAITS_FOR_GROUP,
            Some(_) => "the leader has no majority, or this replica does not catch up",
            None => "no leader is known",
        };
        self.requests.tick(self.now, |refusal| {
            self.problems.lines().fold(refusal.unwrap_or_else(|| cause.to_owned()), |text, line| {
                format!("{text}; {line}")
            })
        });
        // A leader whose disk is slower than the others would keep ever more entries in memory.
        let is_behind = self.raft.recent_bytes() > self.raft.config().uncommitted_bytes_max
            && self.handed_out < self.raft.committed();
        if is_behind || self.admission.is_full() { self.resign() } else { Ok(()) }
    }

    /// Passes the leadership to the voter with the most entries, if this replica leads.
    fn resign(&mut self) -> io::Result<()> {
        let voters = self.raft.peers().filter(|peer| {
            self.raft.membership().is_voter(peer.id) && self.raft.transfer_target().is_none()
        });
        let best = voters.max_by_key(|peer| (peer.matched, self.admission.heard.get(&peer.id)));
        best.map_or(Ok(()), |peer| self.step(Input::TransferLeadership { to: peer.id }))
    }

    fn address_of(&self, id: ReplicaId) -> Option<&String> {
        self.state.addresses.get(&id.get()).or(self.senders.get(&id.get()))
    }

    fn send(&mut self, to: ReplicaId, packet: Packet) {
        let Config { id, address, .. } = &self.config;
        let frame = Frame {
            group: self.state.group.map_or(0, NonZeroU64::get),
            from: *id,
            to: to.get(),
            address: address.clone(),
            packet: Some(packet),
        };
        self.frames.extend(
            self.address_of(to).cloned().map(|address| (address, frame.encode_to_vec().into())),
        );
    }

    /// Sends a packet to any replica. So the requests of the leader take the same way as those of the others.
    fn deliver(&mut self, to: ReplicaId, packet: Packet) -> io::Result<()> {
        if to == self.raft.id() {
            return self.handle(to, packet);
        }
        self.send(to, packet);
        Ok(())
    }

    fn handle(&mut self, from: ReplicaId, packet: Packet) -> io::Result<()> {
        match packet {
            Packet::Raft(message) => match Message::try_from(message) {
                Ok(Message { body: Body::InstallSnapshot { .. }, .. }) | Err(_) => {}
                // The leader sends the entries again.
                Ok(Message { body: Body::Append { .. }, .. })
                    if self.is_memory_full()
                        && self.state.applied.index < self.raft.committed() => {}
                Ok(message) => self.step(Input::Receive(message))?,
            },
            Packet::Propose(proposal) => {
                if self.raft.membership().contains(from)
                    && self.admission.is_new(&self.raft, &proposal)
                    && let Err(refusal) = self.admission.append(
                        self.now,
                        &mut self.raft,
                        &self.state.addresses,
                        &proposal,
                    )
                {
                    self.deliver(
                        from,
                        Packet::Refusal(Refusal { ticket: proposal.ticket, ..refusal }),
                    )?;
                }
            }
            Packet::Refusal(refusal) => self.requests.on_refusal(refusal),
            Packet::Read(ticket) => {
                let number = self.requests.next_ticket().number;
                self.reads.insert(number, (from, ticket));
                self.step(Input::ReadIndex(number))?;
            }
            Packet::ReadIndex(index) => self.requests.on_read_index(index),
            Packet::Chunk(chunk) => self.receive_chunk(from, chunk)?,
            Packet::Received(received) => self
                .outgoing
                .get_mut(&from)
                .into_iter()
                .for_each(|transfer| transfer.on_received(received)),
        }
        Ok(())
    }

    /// `arrived` is the data of the snapshot that Raft has just been offered.
    fn process(&mut self, ready: Ready, arrived: Option<Bytes>) -> io::Result<()> {
        let Ready { persist, messages, committed, reads, failed_reads, fetch, snapshots, events } =
            ready;
        assert!(fetch.is_empty(), "all entries are in memory");
        if let Some(persist) = persist {
            let snapshot = persist.snapshot.as_ref().map(|meta| Snapshot {
                position: meta.position,
                data: arrived.expect("a snapshot comes with its data"),
            });
            if let Some(snapshot) = &snapshot {
                self.state.restore(snapshot)?;
                self.requests.on_snapshot(snapshot.position.term.0);
                self.handed_out = snapshot.position.index;
            }
            self.handed_out = persist.entries.last().map_or(self.handed_out, |last| last.index);
            self.write(Write { snapshot, persist: Some(persist) });
        }
        for entry in committed {
            self.bytes_until_snapshot =
                self.bytes_until_snapshot.saturating_sub(entry.size_bytes());
            if let Some((ticket, output)) = self.state.apply(entry)? {
                self.requests.on_output(ticket, output);
            }
        }

        messages
            .into_iter()
            .for_each(|message| self.send(message.to, Packet::Raft(message.into())));
        for read in reads {
            let Some((to, ticket)) = self.reads.remove(&read.ctx) else { continue };
            self.deliver(to, Packet::ReadIndex(ReadIndex { ticket, index: read.index.0 }))?;
        }
        for read in failed_reads {
            self.reads.remove(&read.ctx);
        }
        events.into_iter().try_for_each(|event| self.on_event(&event))?;
        snapshots.into_iter().try_for_each(|request| self.begin_transfer(request))
    }

    fn on_event(&mut self, event: &Event) -> io::Result<()> {
        match *event {
            Event::Role { role, term, leader } => {
                let leader = leader.map(ReplicaId::get);
                tracing::info!(id = self.config.id, ?role, term = term.0, leader, "new role");
                self.outgoing.clear();
            }
            // Otherwise the replica would restart with the old members, and might wait for the votes of removed ones.
            Event::Membership { .. } => self.step(Input::WriteCommit)?,
            Event::EntriesLost { peer, .. } => {
                let address = self.address_of(peer).cloned().unwrap_or_default();
                self.report(address, HAS_LOST_LOG.to_owned());
            }
            _ => {}
        }
        Ok(())
    }

    fn is_memory_full(&self) -> bool {
        self.raft.recent_bytes() > self.config.catch_up_bytes_max
    }

    fn write(&mut self, write: Write) {
        if let Some(snapshot) = &write.snapshot {
            self.snapshots = [self.snapshots[1], snapshot.position];
            self.bytes_until_snapshot = snapshot_interval(&self.config, snapshot.data.len());
            self.unwritten_snapshots += 1;
        }
        self.writes.push(write);
    }

    /// Takes a snapshot if it is due. Earlier writes must contain its entries, so that the log keeps those after it.
    fn compact(&mut self) -> io::Result<()> {
        if self.bytes_until_snapshot == 0
            && self.unwritten_snapshots == 0
            && self.state.applied.index <= self.handed_out
        {
            self.write(Write {
                snapshot: Some(self.state.snapshot(self.raft.membership())?),
                persist: None,
            });
        }
        let (last, is_full) = (self.snapshots[0].index, self.is_memory_full());
        self.pins.retain(|&id, pin| {
            let caught_up = self.snapshots[1].index.max(*pin);
            !is_full && self.raft.peers().any(|peer| peer.id == id && peer.matched < caught_up)
        });
        if last <= self.raft.durable() && self.pins.values().all(|&pin| last <= pin) {
            self.step(Input::Truncate(self.snapshots[0]))
        } else {
            Ok(())
        }
    }

    fn begin_transfer(
        &mut self,
        SendSnapshot { to, term, session, .. }: SendSnapshot,
    ) -> io::Result<()> {
        let Snapshot { position, data } = self.state.snapshot(self.raft.membership())?;
        self.pins.insert(to, position.index);
        tracing::info!(%to, bytes = data.len(), "sending a snapshot");
        let snapshot =
            Box::new(SnapshotMeta { position, membership: self.raft.membership().clone() });
        let message = Message {
            from: self.raft.id(),
            to,
            term,
            body: Body::InstallSnapshot { session, snapshot },
        };
        self.outgoing
            .insert(to, Outgoing::new(self.requests.next_ticket(), message, position.index, data));
        Ok(())
    }

    fn send_chunks(&mut self) -> io::Result<()> {
        for (to, mut transfer) in std::mem::take(&mut self.outgoing) {
            if transfer.is_complete() || transfer.has_failed(self.now) {
                let outcome = if transfer.is_complete() {
                    SnapshotOutcome::Delivered(transfer.index)
                } else {
                    SnapshotOutcome::Failed
                };
                self.step(Input::SnapshotSent { to, outcome })?;
                continue;
            }
            if let Some(chunk) = transfer.next(
                self.now,
                self.config.election_timeout / 2,
                self.config.snapshot_chunk_bytes,
            ) {
                self.send(to, Packet::Chunk(chunk));
            }
            self.outgoing.insert(to, transfer);
        }
        Ok(())
    }

    fn receive_chunk(&mut self, from: ReplicaId, chunk: Chunk) -> io::Result<()> {
        if chunk.total > self.config.snapshot_bytes_max {
            let address = self.address_of(from).cloned().unwrap_or_default();
            self.report(
                address,
                format!("its snapshot has {} bytes: raise snapshot_bytes_max", chunk.total),
            );
            return Ok(());
        }
        // Otherwise a slow disk would collect snapshots in memory. The sender repeats the chunk.
        if self.unwritten_snapshots > 1 {
            return Ok(());
        }
        let (received, data) = self.incoming.add(&chunk);
        self.send(from, Packet::Received(received));
        let (Some(data), Ok(message)) = (data, Message::try_from(chunk.message)) else {
            return Ok(());
        };
        // A learner becomes a voter only after it has stored a snapshot. So a voter with an empty log has lost one, and with it
        // its promises.
        if let Body::InstallSnapshot { snapshot, .. } = &message.body
            && snapshot.membership.is_voter(self.raft.id())
            && self.state.group.is_none()
        {
            self.report(self.config.address.clone(), HAS_LOST_LOG.to_owned());
            return Ok(());
        }
        // The log on disk must be the one against which Raft judges the snapshot.
        while let Some(ready) = self.raft.ready() {
            self.process(ready, None)?;
        }
        self.step(Input::Receive(message))?;
        self.raft.ready().map_or(Ok(()), |ready| self.process(ready, Some(data)))
    }
}

/// Starts Raft. A single voter does not wait for its election timeout.
fn start_raft(now: Duration, settings: raft::Config, restored: raft::Restored) -> io::Result<Raft> {
    let mut raft = Raft::new(now, settings, restored).map_err(io::Error::other)?;
    if raft.is_quorum(|id| id == raft.id()) {
        raft.step(now, Input::Campaign).map_err(io::Error::other)?;
    }
    Ok(raft)
}

/// The bytes of entries between two snapshots. They differ among the replicas, so that a majority is rarely busy with one.
fn snapshot_interval(config: &Config, snapshot_bytes: usize) -> usize {
    let least = config.snapshot_after_bytes.max(snapshot_bytes).max(1);
    least.saturating_add(least / 16 * (config.id % 7) as usize)
}
