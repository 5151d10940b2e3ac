//! All decisions of the driver, without threads, clocks or sockets. Use this module only to bring a runtime of your own.
//!
//! [`Replica`](crate::Replica) runs a [`Core`] on threads, and the test kit runs it in a simulation. In each turn, a runtime calls
//! [`Core::advance_to`], passes in any number of events, and executes the result of [`Core::flush`]. After an error of any method, it
//! must drop the core.

mod admission;
mod requests;
mod state;
mod transfers;
mod wire;
mod writes;

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use raft::{
    Body, Event, Input, LogIndex, LogPosition, Membership, Message, Raft, Ready, ReplicaId,
    Restored, SendSnapshot, SnapshotMeta, SnapshotOutcome,
};

use self::admission::Admission;
use self::requests::Requests;
use self::state::State;
use self::transfers::{Incoming, Outgoing};
use self::wire::{Action, Chunk, Frame, Learner, Packet, ReadIndex, Refusal, Ticket};
pub use self::writes::{Write, Written};
use crate::config::NAME_BYTES_MAX;
use crate::{Config, Error, Log, Reason, Snapshot, StateMachine};

/// The maximum number of members of a group.
const MEMBERS_MAX: usize = 64;
/// A leader whose disk is this many election timeouts behind passes its leadership on, because it keeps unwritten entries in memory.
const SLOW_DISK_TIMEOUTS: u32 = 5;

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
    /// The id of the leader.
    pub leader: Option<u64>,
    /// The current term.
    pub term: u64,
    /// The last entry that the state machine includes.
    pub applied: u64,
    /// The last entry that the latest snapshot includes. The log begins after it.
    pub snapshot: u64,
    /// The members by their ids. Empty until a joining replica has its first snapshot.
    pub members: BTreeMap<u64, Member>,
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
    /// The addresses that senders have named. They precede those of the log, so a replica can restart at another one.
    senders: BTreeMap<u64, String>,
    outgoing: BTreeMap<ReplicaId, Outgoing>,
    incoming: Incoming,
    /// The last entry that a write has contained.
    handed_out: LogIndex,
    /// Since when entries wait without a completed write.
    writing_since: Option<Duration>,
    /// The last two snapshots. Memory keeps the entries after the older one.
    snapshots: [LogPosition; 2],
    unwritten_snapshots: usize,
    bytes_until_snapshot: usize,
    writes: Vec<Write>,
    frames: Vec<(String, Bytes)>,
}

impl<M: StateMachine> Core<M> {
    /// Loads a replica from its log, or founds it. `seed` must be random, and differ for each start of each replica.
    ///
    /// # Errors
    /// If a setting is invalid, or the log or the state machine fails.
    pub fn open(config: Config, seed: u64, log: &mut impl Log, machine: M) -> io::Result<Self> {
        config.check()?;
        let mut state =
            State { machine, addresses: config.founders.clone(), applied: LogPosition::ORIGIN };
        let mut stored = log.load()?;
        if stored == crate::Stored::default() && !config.founders.is_empty() {
            state.applied = Restored::FOUNDED_AT;
            let voters =
                Membership::of_voters(config.founders.keys().copied().filter_map(ReplicaId::new));
            log.save_snapshot(stored.snapshot.insert(state.snapshot(&voters)?))?;
            log.sync()?;
        }
        let membership = stored
            .snapshot
            .as_ref()
            .map(|snapshot| state.restore(snapshot))
            .transpose()?
            .unwrap_or_default();
        let snapshot_bytes = stored.snapshot.as_ref().map_or(0, |snapshot| snapshot.data.len());
        let mut settings =
            raft::Config::new(ReplicaId::new(config.id).expect("the id was checked"), seed);
        (settings.election_timeout, settings.heartbeat_interval) =
            (config.election_timeout, config.election_timeout / 10);
        // Snapshots bound the log, so all of it stays in memory.
        settings.recent_bytes_max = usize::MAX;
        let mut raft = Raft::new(Duration::ZERO, settings, writes::restored(stored, membership))
            .map_err(io::Error::other)?;
        if raft.is_quorum(|id| id == raft.id()) {
            raft.step(Duration::ZERO, Input::Campaign).map_err(io::Error::other)?;
        }
        let (
            now,
            next_tick,
            stop_by,
            admission,
            reads,
            senders,
            outgoing,
            incoming,
            writing_since,
            writes,
            frames,
        ) = Default::default();
        Ok(Self {
            handed_out: raft.last().index,
            snapshots: [state.applied; 2],
            unwritten_snapshots: 0,
            bytes_until_snapshot: snapshot_interval(&config, snapshot_bytes),
            requests: Requests::new(seed),
            config,
            now,
            next_tick,
            stop_by,
            raft,
            state,
            admission,
            reads,
            senders,
            outgoing,
            incoming,
            writing_since,
            writes,
            frames,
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
        if self.stop_by.is_some() {
            return self.requests.answers.push((id, Err(Error::NoEffect(Reason::Stopped))));
        }
        let action = match request {
            Request::Read => None,
            Request::Propose(command) => Some(Action::Command(command)),
            Request::Change(Change::AddLearner(id, address)) => {
                Some(Action::AddLearner(Learner { id, address }))
            }
            Request::Change(Change::Promote(id)) => Some(Action::Promote(id)),
            Request::Change(Change::Remove(id)) => Some(Action::Remove(id)),
        };
        self.requests.add(id, self.now + self.config.request_timeout, action);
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
        let is_valid = group == self.config.group
            && to == self.config.id
            && from != to
            && address.len() <= NAME_BYTES_MAX;
        let Some(sender) = ReplicaId::new(from).filter(|_| is_valid) else {
            tracing::debug!(from, to, "ignored a frame for another group or replica");
            return Ok(());
        };
        if self.senders.len() > 2 * MEMBERS_MAX {
            self.senders.clear();
        }
        self.senders.insert(from, address);
        if self.raft.membership().contains(sender) {
            self.admission.heard.insert(sender, self.now);
        }
        self.handle(sender, packet)
    }

    /// Takes the result of [`Write::execute`].
    ///
    /// # Errors
    /// If safety is broken.
    pub fn written(&mut self, Written { token, messages, snapshots }: Written) -> io::Result<()> {
        (self.writing_since, self.unwritten_snapshots) =
            (None, self.unwritten_snapshots - snapshots);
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
        self.requests.tick(self.now);
        self.admission.tick(&self.raft);
        self.writing_since =
            (self.raft.durable() < self.handed_out).then(|| self.writing_since.unwrap_or(self.now));
        let is_slow = self.writing_since.is_some_and(|since| {
            self.now > since + SLOW_DISK_TIMEOUTS * self.config.election_timeout
        });
        let is_behind = self.raft.recent_bytes() > self.raft.config().uncommitted_bytes_max
            && self.handed_out < self.raft.committed();
        if is_slow || is_behind || self.admission.is_full() { self.resign() } else { Ok(()) }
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
        self.senders.get(&id.get()).or(self.state.addresses.get(&id.get()))
    }

    fn send(&mut self, to: ReplicaId, packet: Packet) {
        let Config { group, id, address, .. } = &self.config;
        let frame = Frame {
            group: group.clone(),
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
        self.step(Input::Applied(self.state.applied.index))?;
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
        for event in events {
            match event {
                Event::Role { role, term, leader } => {
                    tracing::info!(
                        id = self.config.id,
                        ?role,
                        term = term.0,
                        leader = leader.map(ReplicaId::get),
                        "new role"
                    );
                    self.outgoing.clear();
                }
                Event::EntriesLost { peer, .. } => {
                    tracing::error!(%peer, "a member has lost its log: remove it, and add one with a new id")
                }
                _ => {}
            }
        }
        snapshots.into_iter().try_for_each(|request| self.begin_transfer(request))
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
        if self.snapshots[0].index <= self.raft.durable() {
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
            tracing::error!(bytes = chunk.total, "refused a snapshot: raise snapshot_bytes_max");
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
        // The log on disk must be the one against which Raft judges the snapshot.
        while let Some(ready) = self.raft.ready() {
            self.process(ready, None)?;
        }
        self.step(Input::Receive(message))?;
        self.raft.ready().map_or(Ok(()), |ready| self.process(ready, Some(data)))
    }
}

/// The bytes of entries between two snapshots. They differ among the replicas, so that a majority is rarely busy with one.
fn snapshot_interval(config: &Config, snapshot_bytes: usize) -> usize {
    let least = config.snapshot_after_bytes.max(snapshot_bytes).max(1);
    least.saturating_add(least / 16 * (config.id % 7) as usize)
}
