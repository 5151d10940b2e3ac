//! A server: runs a [`Store`] in the lab. Its writes take no time, and it never truncates a log.
//!
//! A split is one entry. Each replica that applies it creates its replica of the new range.
//!
//! A move has three entries: the leader adds a learner, which receives a snapshot. Then it exchanges the learner for a follower
//! in a joint configuration, and Raft leaves that. The membership shows the next step, so any later leader continues a move.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use multiraft::{Envelope, Outbox, Store};
use raft::{
    Body, Entry, Event, LogIndex, Membership, MembershipChange, MembershipStep, Message, Payload,
    Raft, RoleKind, SendSnapshot, SnapshotMeta, SnapshotOutcome, Stopped, Synced, Term,
};

use super::disk::{Disk, ReplicaDisk, State, is_moving};
use super::ids::{Range, has_left, next_generation, node_of, place, replica, store_id};
use super::message::{
    Command, Content, Output, Packet, Request, Stored, split_payload, write_payload,
};
use crate::process::{Input, InputOf, NodeId, Now, Out, Process, RequestId};

pub(super) const ELECTION_TIMEOUT: Duration = Duration::from_millis(150);
/// The maximum number of requests that a server keeps while their ranges have no leader.
const PARKED_MAX: usize = 64;
/// No server knows the places of all ranges, so a request may search for its range.
const HOPS_MAX: u8 = 16;

#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    /// The number of servers without the spare ones.
    pub(super) n: usize,
    pub(super) answers_early: bool,
    pub(super) writes_after_split: bool,
}

pub(crate) struct Server {
    id: NodeId,
    settings: Settings,
    store: Store,
    /// Requests whose entry is not applied yet. If another entry replaces it, the client gets no response.
    waiting: BTreeMap<(Range, LogIndex), (Term, Request)>,
    /// The requests of moves that have begun.
    moves: BTreeMap<Range, RequestId>,
    parked: Vec<Request>,
    /// The state of the snapshot that has arrived in this step.
    received: Option<State>,
    /// Whether a replica has seen evidence that safety was violated.
    is_stopped: bool,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Process for Server {
    type Message = Packet;
    type Timer = ();
    type Request = Command;
    type Output = Output;
    type Disk = Disk;

    fn step(&mut self, now: Now, input: InputOf<Self>, out: &mut Out<'_, Self>) {
        if !self.is_stopped
            && let Err(stopped) = self.handle(now.local, input, out)
        {
            self.is_stopped = true;
            out.note(|| format!("stops: {stopped}"));
        }
    }

    fn timer((): &()) -> String {
        "the next deadline of any range".to_owned()
    }

    fn decides(output: &Output) -> String {
        format!("applies {output}")
    }

    fn is_done(_: &Command, output: &Output) -> bool {
        !matches!(output, Output::Refused(_))
    }

    fn kind(packet: &Packet) -> &'static str {
        packet.kind()
    }
}

impl Server {
    pub(super) fn new(id: NodeId, settings: Settings) -> Self {
        Self {
            id,
            settings,
            store: Store::new(store_id(id)),
            waiting: BTreeMap::new(),
            moves: BTreeMap::new(),
            parked: Vec::new(),
            received: None,
            is_stopped: false,
        }
    }

    pub(super) fn leads(&self, range: Range) -> bool {
        !self.is_stopped && self.store.replica(range.id()).is_some_and(|own| own.raft().is_leader())
    }

    fn handle(
        &mut self,
        now: Duration,
        input: InputOf<Self>,
        out: &mut Out<'_, Self>,
    ) -> Result<(), Stopped> {
        self.received = None;
        match input {
            Input::Start | Input::Restart => {
                for range in ranges(out.disk()) {
                    self.open(now, range, out);
                    if input == Input::Start && range.first_nodes(self.settings.n)[0] == self.id {
                        self.step_replica(now, range, raft::Input::Campaign)?;
                    }
                }
            }
            Input::Timer(()) => self.store.timeout(now)?,
            Input::Message { from, message: Packet::Batch(batch) } => {
                for envelope in batch {
                    self.receive(now, from, envelope, out)?;
                }
            }
            Input::Message { from, message: Packet::Snapshot(envelope, state) } => {
                self.received = Some(state);
                self.receive(now, from, *envelope, out)?;
            }
            Input::Message { message: Packet::Removed(range, id), .. } => {
                if out.disk().replicas.get(&range).is_some_and(|own| own.id == id) {
                    self.erase(range, out);
                }
            }
            Input::Message { message: Packet::Forwarded(request), .. } => self.parked.push(request),
            Input::Request { id, request } => self.accept(id, request, out),
        }
        self.flush_all(now, out)?;
        // An applied entry can give a request another range, or allow the next step of a move.
        for range in ranges(out.disk()) {
            self.promote_learner(now, range);
        }
        self.flush_all(now, out)?;
        if let Some(deadline) = self.store.next_deadline() {
            out.set((), deadline.saturating_sub(now));
        }
        Ok(())
    }

    /// Starts the replica that the disk has for a range.
    fn open(&mut self, now: Duration, range: Range, out: &mut Out<'_, Self>) {
        let seed = out.rng().draw();
        let own = &out.disk().replicas[&range];
        let mut config = raft::Config::new(own.id, seed);
        config.election_timeout = ELECTION_TIMEOUT;
        config.heartbeat_interval = ELECTION_TIMEOUT / 5;
        let raft =
            Raft::new(now, config, own.restored()).expect("the replica has written this log");
        self.store.remove(range.id());
        self.store.add(range.id(), raft, BTreeMap::new());
        self.add_addresses(range, &own.log.membership);
    }

    fn add_addresses(&mut self, range: Range, membership: &Membership) {
        let Some(own) = self.store.replica(range.id()) else { return };
        let members = membership.members().into_iter().map(|id| (id, store_id(node_of(id))));
        let nodes = own.nodes().chain(members).collect();
        self.store.set_nodes(range.id(), nodes);
    }

    fn erase(&mut self, range: Range, out: &mut Out<'_, Self>) {
        self.store.remove(range.id());
        self.moves.remove(&range);
        self.waiting.retain(|&(of, _), _| of != range);
        out.persist(|disk| disk.erase(range));
        out.note(|| format!("erases its replica of range {range}"));
    }

    fn step_replica(
        &mut self,
        now: Duration,
        range: Range,
        input: raft::Input,
    ) -> Result<(), Stopped> {
        self.store.raft_mut(range.id()).map_or(Ok(()), |raft| raft.step(now, input))
    }

    /// Passes on a message. The first message to a new replica creates it.
    fn receive(
        &mut self,
        now: Duration,
        from: NodeId,
        envelope: Envelope,
        out: &mut Out<'_, Self>,
    ) -> Result<(), Stopped> {
        let range = Range::of(envelope.range);
        let Message { from: sender, to, .. } = envelope.message;
        // A traitor may repeat the message of another server, or send it to another one.
        if node_of(sender) != from || node_of(to) != self.id {
            return Ok(());
        }
        if out.disk().is_new(range, to) {
            // A group gives a server a new replica only after the old one has left.
            if out.disk().replicas.contains_key(&range) {
                self.erase(range, out);
            }
            out.persist(|disk| {
                disk.replicas.insert(range, ReplicaDisk::empty(to));
            });
            self.open(now, range, out);
        }
        if out.disk().replicas.get(&range).is_some_and(|own| has_left(sender, &own.log.membership))
        {
            out.send(from, Packet::Removed(range, sender));
            return Ok(());
        }
        self.store.receive(now, store_id(from), envelope)
    }

    fn accept(&mut self, id: RequestId, command: Command, out: &mut Out<'_, Self>) {
        match (command, out.disk().is_spare) {
            (Command::Join, true) => {
                out.persist(|disk| disk.is_spare = false);
                out.reply(id, Output::Joined);
            }
            (Command::Join, false) => {
                out.reply(id, Output::Refused("the server has joined before"))
            }
            (_, true) => out.reply(id, Output::Refused("the server has not joined")),
            (_, false) => self.parked.push(Request { id, command, origin: self.id, hops: 0 }),
        }
    }

    /// Proposes a request, forwards it, or keeps it until its range has a leader.
    fn route(&mut self, now: Duration, request: Request, out: &mut Out<'_, Self>) {
        let range = match request.command {
            Command::Write(key) | Command::Move(key) => out.disk().range_of(key),
            Command::Split(key) => Range::first_of(key),
            Command::Join => return,
        };
        let Some(raft) = self.store.replica(range.id()).map(multiraft::Replica::raft) else {
            // Each range has a replica on a server that was not spare, because it has more replicas than there are spare servers.
            let to = match request.hops {
                0 => {
                    range.parent().unwrap_or(range).first_nodes(self.settings.n)[out.rng().index(3)]
                }
                _ => NodeId(out.rng().index(self.settings.n)),
            };
            return forward(to, request, out);
        };
        match raft.leader() {
            None => return self.parked.push(request),
            Some(leader) if !raft.is_leader() => return forward(node_of(leader), request, out),
            Some(_) => {}
        }
        let payload = match payload(request, &out.disk().replicas[&range]) {
            Ok(payload) => payload,
            Err(why) => return out.reply(request.id, Output::Refused(why)),
        };
        let raft = self.store.raft_mut(range.id()).expect("the store has this replica");
        let Ok(proposed) = raft.propose(now, vec![payload]) else {
            return self.parked.push(request);
        };
        let index = proposed.first_index;
        if let (Command::Write(key), true) = (request.command, self.settings.answers_early) {
            let stored = Stored { range, index: index.0, content: Content::Key(key) };
            out.reply(request.id, Output::Stored(stored));
        } else {
            self.waiting.insert((range, index), (proposed.term, request));
        }
    }

    /// Exchanges a learner that has caught up for the follower that lags most.
    fn promote_learner(&mut self, now: Duration, range: Range) {
        let Some(raft) = self.store.replica(range.id()).map(multiraft::Replica::raft) else {
            return;
        };
        let membership = raft.membership();
        let learner = raft.peers().find(|peer| membership.learners.contains(&peer.id));
        let Some(new) = learner.filter(|peer| peer.matched >= raft.committed()) else { return };
        let followers =
            raft.peers().filter(|peer| membership.is_voter(peer.id) && peer.id != raft.id());
        let Some(old) = followers.min_by_key(|peer| peer.matched) else { return };
        let steps = [MembershipStep::AddVoter(new.id), MembershipStep::Remove(old.id)];
        let raft = self.store.raft_mut(range.id()).expect("the store has this replica");
        // Raft refuses while an earlier change is not applied, which may be this one. The next step of the server tries again.
        let _may_be_refused =
            raft.propose(now, vec![Payload::membership(MembershipChange::of(steps))]);
    }

    fn flush_all(&mut self, now: Duration, out: &mut Out<'_, Self>) -> Result<(), Stopped> {
        for request in std::mem::take(&mut self.parked) {
            self.route(now, request, out);
        }
        self.parked.truncate(PARKED_MAX);
        while self.store.has_touched_replicas() {
            self.flush(now, out)?;
        }
        Ok(())
    }

    fn flush(&mut self, now: Duration, out: &mut Out<'_, Self>) -> Result<(), Stopped> {
        let output = self.store.flush();
        send(output.messages, out);
        if let Some(write) = output.write {
            out.persist(|disk| {
                for group in &write.groups {
                    if let Some(own) = disk.replicas.get_mut(&Range::of(group.range)) {
                        own.write(group, self.received.as_ref());
                    }
                }
            });
            for group in write.groups.iter().filter(|group| group.snapshot.is_some()) {
                out.note(|| format!("installs a snapshot of range {}", Range::of(group.range)));
            }
            send(write.then.release(&Synced::in_memory()), out);
            self.store.log_written(now, write.id)?;
        }
        let mut memberships = BTreeMap::new();
        for (range, event) in output.events {
            let range = Range::of(range);
            match event {
                Event::Role { role: RoleKind::Leader, term, .. } => {
                    out.note(|| format!("leads range {range} in term {term}"));
                }
                Event::Membership { index, membership } => {
                    self.add_addresses(range, &membership);
                    memberships.insert((range, index), membership);
                }
                _ => {}
            }
        }
        for (range, request) in output.fetch {
            let range = Range::of(range);
            let log = out.disk().replicas[&range].log.entries.iter();
            let entries = log
                .filter(|entry| (request.first..=request.last).contains(&entry.index))
                .cloned()
                .collect();
            self.step_replica(now, range, raft::Input::Fetched { id: request.id, entries })?;
        }
        for (range, entries) in output.committed {
            let range = Range::of(range);
            for entry in entries {
                self.apply(now, range, &entry, memberships.remove(&(range, entry.index)), out)?;
            }
        }
        for (range, request) in output.snapshots {
            self.send_snapshot(now, Range::of(range), &request, out)?;
        }
        for range in ranges(out.disk()) {
            let own = &out.disk().replicas[&range];
            if has_left(own.id, &own.log.membership) {
                self.erase(range, out);
            }
        }
        Ok(())
    }

    /// `membership` is the result of the entry, if it is a change of the members.
    fn apply(
        &mut self,
        now: Duration,
        range: Range,
        entry: &Entry,
        membership: Option<Membership>,
        out: &mut Out<'_, Self>,
    ) -> Result<(), Stopped> {
        let content = match Content::of(&entry.payload) {
            write @ Content::Key(_) if self.settings.writes_after_split => write,
            _ => out.disk().content(range, entry),
        };
        let mut child = None;
        out.persist(|disk| {
            let own = disk.replicas.get_mut(&range).expect("the replica has delivered the entry");
            own.log.applied = entry.index;
            if let Some(membership) = membership {
                own.log.membership = membership;
            }
            match content {
                Content::Key(key) => {
                    own.state.keys.insert(key);
                }
                Content::Split => child = disk.split(range),
                _ => {}
            }
        });
        let output = Output::Stored(Stored { range, index: entry.index.0, content });
        out.decide(output);
        match (self.waiting.remove(&(range, entry.index)), content) {
            (Some((term, _)), _) if term != entry.term => {}
            (Some((_, request)), Content::Skipped) => self.parked.push(request),
            (Some((_, request)), Content::Learner(_)) => {
                self.moves.insert(range, request.id);
            }
            (Some((_, request)), _) => out.reply(request.id, output),
            (None, _) => {}
        }
        if content == Content::Moved
            && let Some(id) = self.moves.remove(&range)
        {
            out.reply(id, output);
        }
        if let Some(child) = child {
            self.open(now, child, out);
            out.note(|| format!("creates range {child} with {}", child.keys_in_words(false)));
            if self.leads(range) {
                self.step_replica(now, child, raft::Input::Campaign)?;
            }
        }
        self.step_replica(now, range, raft::Input::Applied(entry.index))
    }

    fn send_snapshot(
        &mut self,
        now: Duration,
        range: Range,
        request: &SendSnapshot,
        out: &mut Out<'_, Self>,
    ) -> Result<(), Stopped> {
        let ReplicaDisk { id, log, state } = &out.disk().replicas[&range];
        let applied = log.entries.iter().find(|entry| entry.index == log.applied);
        let position = applied.map_or(log.truncated, Entry::position);
        let snapshot = Box::new(SnapshotMeta { position, membership: log.membership.clone() });
        let body = Body::InstallSnapshot { session: request.session, snapshot };
        let message = Message { from: *id, to: request.to, term: request.term, body };
        let packet =
            Packet::Snapshot(Box::new(Envelope { range: range.id(), message }), state.clone());
        out.send(node_of(request.to), packet);
        // The server cannot know whether the snapshot arrives. After a failure, Raft tries again unless the receiver responds.
        let outcome = SnapshotOutcome::Failed;
        self.step_replica(now, range, raft::Input::SnapshotSent { to: request.to, outcome })
    }
}

fn ranges(disk: &Disk) -> Vec<Range> {
    disk.replicas.keys().copied().collect()
}

/// The first entry for a request, or the reason to refuse it.
fn payload(request: Request, leader: &ReplicaDisk) -> Result<Payload, &'static str> {
    let membership = &leader.log.membership;
    match request.command {
        Command::Write(key) => Ok(write_payload(key)),
        Command::Split(_) if leader.state.is_split => Err("a range of the lab splits only once"),
        _ if is_moving(membership) => Err("the range is moving"),
        Command::Split(_) => Ok(split_payload()),
        _ if membership.members().into_iter().any(|id| node_of(id) == request.origin) => {
            Err("the server has a replica of this range")
        }
        _ => {
            let new = replica(request.origin, next_generation(membership));
            Ok(Payload::membership(MembershipChange::of([MembershipStep::AddLearner(new)])))
        }
    }
}

fn forward(to: NodeId, request: Request, out: &mut Out<'_, Server>) {
    if request.hops < HOPS_MAX {
        out.send(to, Packet::Forwarded(Request { hops: request.hops + 1, ..request }));
    } else {
        out.note(|| format!("finds no leader for request {}, and drops it", request.id));
    }
}

fn send(outbox: Outbox, out: &mut Out<'_, Server>) {
    for (to, batch) in outbox {
        out.send(NodeId(place(to.0)), Packet::Batch(batch));
    }
}
