//! A replica: runs the store's Raft core in the lab.
//!
//! The core does no I/O. It returns what has to be sent, written and applied, and the replica does it. In the store,
//! the crate `node` has this task. Here, a timer stands for the time that a write to disk takes.

use std::collections::BTreeSet;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use raft::{
    Body, Config, Entry, Event, HardState, Input as CoreInput, LogIndex, LogPosition, Membership,
    MembershipChange, MembershipStep, Message, Payload, Persist, Raft as Core, Ready, ReplicaId,
    Restored, SnapshotMeta, SnapshotOutcome, Synced, Term,
};

use super::words;
use crate::process::{Input, InputOf, NodeId, Now, Out, Process, RequestId};
use crate::protocol::Setup;
use crate::view::{Cell, CellState, View};

/// The maximum number of requests that a replica keeps while it does not know a leader.
const PARKED_MAX: usize = 64;
/// The number of log entries that the page shows: the last ones.
const CELLS_MAX: usize = 40;

/// The core numbers replicas from 1, the lab numbers processes from 0.
pub(super) fn replica(node: NodeId) -> ReplicaId {
    ReplicaId::new(node.0 as u64 + 1).expect("a positive number")
}

pub(super) fn node(replica: ReplicaId) -> NodeId {
    NodeId(usize::try_from(replica.get() - 1).expect("the replica was numbered by `replica`"))
}

/// A client's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Command {
    /// Append a value to the log.
    Write(u64),
    /// A linearizable read.
    Read,
    /// Add a voter.
    Add(NodeId),
    /// Remove a voter.
    Remove(NodeId),
    /// Transfer leadership to this process.
    Transfer(NodeId),
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Write(value) => write!(f, "write({value})"),
            Self::Read => f.write_str("read()"),
            Self::Add(node) => write!(f, "add({node})"),
            Self::Remove(node) => write!(f, "remove({node})"),
            Self::Transfer(node) => write!(f, "transfer({node})"),
        }
    }
}

/// An entry that a replica applied, or the response to a client.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Output {
    Applied {
        index: u64,
        term: u64,
        /// The payload in short form: see [`words::text`].
        what: String,
    },
    /// The request was executed by the entry at this index.
    Done(u64),
    /// A read returned the state after the entry at this index, and the last value in it.
    Read(u64, Option<u64>),
    /// The request was refused, for this reason. It had no effect.
    Refused(String),
    /// Another leader's entry replaced the entry of the request, at this index.
    Overwritten(u64),
}

/// The state machine: a list of all values that were written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StateMachine {
    /// The last entry that was applied.
    pub(super) applied: LogPosition,
    /// The membership after that entry.
    pub(super) membership: Membership,
    pub(super) values: Vec<u64>,
}

impl StateMachine {
    fn read(&self) -> Output {
        Output::Read(self.applied.index.0, self.values.last().copied())
    }
}

/// What replicas send to each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Packet {
    /// A message of the core. If it installs a snapshot, the snapshot's state travels with it.
    Raft(Box<Message>, Option<Rc<StateMachine>>),
    /// A client's request that a follower forwards to the leader.
    Forwarded(RequestId, Command),
}

/// Whether a write changes the disk.
fn has_data(write: &Persist) -> bool {
    write.hard_state.is_some() || write.snapshot.is_some() || !write.entries.is_empty()
}

impl Hash for Packet {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // The core's messages do not implement `Hash`. Their debug text contains all of their fields.
        format!("{self:?}").hash(state);
    }
}

/// The contents of a replica's disk.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    pub(super) hard_state: HardState,
    /// The snapshot. The log begins after its last entry.
    pub(super) base: StateMachine,
    pub(super) entries: BTreeMap<LogIndex, Entry>,
}

impl Disk {
    pub(super) fn new(restored: Restored) -> Self {
        let Restored { hard_state, membership, truncated, .. } = restored;
        let base = StateMachine { applied: truncated, membership, values: Vec::new() };
        Self { hard_state, base, entries: BTreeMap::new() }
    }

    /// The position of the last entry, or of the snapshot if the log is empty.
    pub(super) fn last(&self) -> LogPosition {
        let last = self.entries.last_key_value().map(|(_, entry)| entry.position());
        last.unwrap_or(self.base.applied)
    }

    fn restored(&self) -> Restored {
        let mut terms: Vec<(LogIndex, Term)> = Vec::new();
        for entry in self.entries.values() {
            if terms.last().is_none_or(|&(_, term)| term != entry.term) {
                terms.push((entry.index, entry.term));
            }
        }
        Restored {
            written_by: None,
            hard_state: self.hard_state,
            membership: self.base.membership.clone(),
            truncated: self.base.applied,
            terms,
            last_index: self.last().index,
            applied: self.base.applied.index,
            entries: self.entries.values().cloned().collect(),
        }
    }

    fn write(&mut self, persist: &Persist, snapshot: Option<&StateMachine>) {
        self.hard_state = persist.hard_state.unwrap_or(self.hard_state);
        if let Some(snapshot) = snapshot {
            self.base = snapshot.clone();
            self.entries.clear();
        }
        if let Some(first) = persist.entries.first() {
            self.entries.split_off(&first.index);
        }
        self.entries.extend(persist.entries.iter().map(|entry| (entry.index, entry.clone())));
    }
}

/// The settings of all replicas of a run.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "one switch per setting")]
pub(crate) struct Settings {
    /// The number of servers that the cluster begins with.
    pub(super) initial_members: usize,
    write_us: u64,
    election_ms: u64,
    random_timers: bool,
    pre_vote: bool,
    check_quorum: bool,
    one_by_one: bool,
    reads_locally: bool,
    reads_unconfirmed: bool,
}

impl Settings {
    pub(super) fn new(setup: &Setup) -> Self {
        let initial_members =
            usize::try_from(setup.knob("initial_members")).unwrap_or(0).min(setup.n);
        Self {
            initial_members: if initial_members == 0 { setup.n } else { initial_members },
            write_us: setup.knob("write_us"),
            election_ms: setup.knob("election_ms"),
            random_timers: setup.knob("random_timers") == 1,
            pre_vote: setup.knob("pre_vote") == 1,
            check_quorum: setup.knob("check_quorum") == 1,
            one_by_one: setup.knob("one_by_one") == 1,
            reads_locally: setup.has_variant("local-reads"),
            reads_unconfirmed: setup.has_variant("unconfirmed-reads"),
        }
    }

    /// Whether an election ends eventually, and its winner stays in office when a server returns that was removed or
    /// disconnected.
    pub(super) fn is_stable(&self) -> bool {
        self.random_timers && self.pre_vote && self.check_quorum
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Timer {
    /// The core's next deadline while it does not lead.
    Election,
    /// The core's next deadline while it leads.
    Heartbeat,
    /// The oldest pending write completes.
    Written,
}

#[derive(Debug)]
pub(crate) struct Replica {
    settings: Rc<Settings>,
    id: NodeId,
    /// `None` before the first step.
    core: Option<Core>,
    state: StateMachine,
    /// Pending writes, the oldest first. A write that installs a snapshot has the snapshot's state.
    writing: VecDeque<(Persist, Option<Rc<StateMachine>>)>,
    /// The state of a snapshot that arrived and that the core has not yet written.
    staged: Option<Rc<StateMachine>>,
    /// Requests whose entry is not applied yet, with the term in which it was proposed.
    waiting: BTreeMap<LogIndex, (Term, RequestId)>,
    /// Reads that wait until the entry at this index is applied.
    reading: Vec<(LogIndex, RequestId)>,
    /// Requests that wait until there is a leader.
    parked: Vec<(RequestId, Command)>,
    /// The reason why the replica has stopped for good.
    halted: Option<String>,
    /// The votes that it has received from others, for display.
    votes: BTreeSet<(Term, ReplicaId)>,
    /// Without random timers: the core's deadline that the running election timer replaces.
    replaced_deadline: Option<Duration>,
}

impl Process for Replica {
    type Message = Packet;
    type Timer = Timer;
    type Request = Command;
    type Output = Output;
    type Disk = Disk;

    fn step(&mut self, now: Now, input: InputOf<Self>, out: &mut Out<'_, Self>) {
        if self.halted.is_some() {
            return;
        }
        match input {
            Input::Start | Input::Restart => self.begin(now.local, out),
            Input::Message { message: Packet::Raft(message, state), .. } => {
                self.staged = state.or_else(|| self.staged.take());
                if let Body::VoteResponse { granted: true, .. } = message.body {
                    self.votes.retain(|&(term, _)| term >= message.term);
                    self.votes.insert((message.term, message.from));
                }
                self.step_core(now.local, CoreInput::Receive(*message));
            }
            Input::Message { message: Packet::Forwarded(id, command), .. }
            | Input::Request { id, request: command } => {
                self.execute(now.local, id, command, out);
            }
            Input::Timer(Timer::Election | Timer::Heartbeat) => {
                self.replaced_deadline = None;
                self.step_core(now.local, self.timeout(now.local));
            }
            Input::Timer(Timer::Written) => self.complete_write(now.local, out),
        }
        self.process_ready(now.local, out);
    }

    fn timer(timer: &Timer) -> String {
        let name = match timer {
            Timer::Election => "election timeout",
            Timer::Heartbeat => "heartbeat",
            Timer::Written => "a write to disk completes",
        };
        name.to_owned()
    }

    fn decides(output: &Output) -> String {
        words::decides(output)
    }

    fn is_done(_command: &Command, response: &Output) -> bool {
        !matches!(response, Output::Refused(_) | Output::Overwritten(_))
    }

    fn kind(packet: &Packet) -> &'static str {
        let Packet::Raft(message, _) = packet else { return "Forwarded request" };
        match message.body {
            Body::PreVote { .. } => "PreVote",
            Body::PreVoteResponse { .. } => "PreVote response",
            Body::Vote { .. } => "RequestVote",
            Body::VoteResponse { .. } => "RequestVote response",
            Body::Append { .. } => "AppendEntries",
            Body::AppendAccepted { .. } | Body::AppendRejected { .. } => "AppendEntries response",
            Body::Heartbeat { .. } => "Heartbeat",
            Body::HeartbeatResponse { .. } => "Heartbeat response",
            Body::Commit { .. } => "Commit",
            Body::InstallSnapshot { .. } => "InstallSnapshot",
            _ => "Other",
        }
    }
}

impl Replica {
    pub(super) fn new(settings: Rc<Settings>, id: NodeId, disk: &Disk) -> Self {
        Self {
            settings,
            id,
            core: None,
            state: disk.base.clone(),
            writing: VecDeque::new(),
            staged: None,
            waiting: BTreeMap::new(),
            reading: Vec::new(),
            parked: Vec::new(),
            halted: None,
            votes: BTreeSet::new(),
            replaced_deadline: None,
        }
    }

    /// `None` before the first step.
    pub(super) fn core(&self) -> Option<&Core> {
        self.core.as_ref()
    }

    /// The reason why the replica has stopped for good: it has seen evidence that safety was violated.
    pub(super) fn halted(&self) -> Option<&str> {
        self.halted.as_deref()
    }

    fn begin(&mut self, now: Duration, out: &mut Out<'_, Self>) {
        let settings = &self.settings;
        let mut config = Config::new(replica(self.id), out.rng().draw());
        config.election_timeout = Duration::from_millis(settings.election_ms);
        config.heartbeat_interval = Duration::from_millis(settings.election_ms / 5);
        config.pre_vote = settings.pre_vote;
        config.check_quorum = settings.check_quorum;
        if settings.one_by_one {
            config.append_bytes_max = 1;
            config.inflight_messages_max = 1;
        }
        match Core::new(now, config, out.disk().restored()) {
            Ok(core) => self.core = Some(core),
            Err(error) => self.halted = Some(error.to_string()),
        }
    }

    /// The core's input when its timer expires. A script can make a timer expire early (`Action::Expire`). Then the
    /// core would ignore a plain timeout, so a replica that does not lead campaigns instead.
    fn timeout(&self, now: Duration) -> CoreInput {
        let early = |core: &Core| core.next_deadline().is_some_and(|deadline| deadline > now);
        let early = self.core.as_ref().is_some_and(|core| !core.is_leader() && early(core));
        if early { CoreInput::Campaign } else { CoreInput::Timeout }
    }

    fn step_core(&mut self, now: Duration, input: CoreInput) {
        let Some(core) = &mut self.core else { return };
        if let Err(stopped) = core.step(now, input) {
            self.halted = Some(words::stopped(&stopped));
        }
    }

    /// Executes a client's request. A follower forwards it to the leader, or keeps it until there is one.
    fn execute(&mut self, now: Duration, id: RequestId, command: Command, out: &mut Out<'_, Self>) {
        let Some(core) = &mut self.core else { return };
        let trusts_own_state =
            self.settings.reads_locally || (self.settings.reads_unconfirmed && core.is_leader());
        if command == Command::Read && trusts_own_state {
            return out.reply(id, self.state.read());
        }
        if !core.is_leader() {
            match core.leader() {
                Some(leader) => out.send(node(leader), Packet::Forwarded(id, command)),
                None if self.parked.len() < PARKED_MAX => self.parked.push((id, command)),
                None => out.reply(id, Output::Refused("there is no leader".to_owned())),
            }
            return;
        }
        let change = |step| Payload::membership(MembershipChange::of([step]));
        let payload = match command {
            Command::Write(value) => data(value),
            Command::Add(node) => change(MembershipStep::AddVoter(replica(node))),
            Command::Remove(node) => change(MembershipStep::Remove(replica(node))),
            Command::Read => return self.step_core(now, CoreInput::ReadIndex(id.0)),
            Command::Transfer(node) => {
                return self.step_core(now, CoreInput::TransferLeadership { to: replica(node) });
            }
        };
        match core.propose(now, vec![payload]) {
            Ok(proposed) => {
                self.waiting.insert(proposed.first_index, (proposed.term, id));
            }
            Err(refused) => out.reply(id, Output::Refused(words::refused(&refused))),
        }
    }

    /// Does everything that the core requests, and sets the timer to the core's next deadline.
    fn process_ready(&mut self, now: Duration, out: &mut Out<'_, Self>) {
        while let Some(ready) = self.core.as_mut().and_then(Core::ready) {
            self.process(now, ready, out);
        }
        let Some(core) = &self.core else { return };
        match core.next_deadline() {
            // The core always draws a random deadline. Whenever it does, a fixed timer starts instead, which ends earlier.
            Some(deadline) if !self.settings.random_timers && !core.is_leader() => {
                out.cancel(Timer::Heartbeat);
                if self.replaced_deadline.replace(deadline) != Some(deadline) {
                    out.set(Timer::Election, Duration::from_millis(self.settings.election_ms));
                }
            }
            Some(deadline) => {
                let (timer, other) = if core.is_leader() {
                    (Timer::Heartbeat, Timer::Election)
                } else {
                    (Timer::Election, Timer::Heartbeat)
                };
                out.cancel(other);
                out.set(timer, deadline.saturating_sub(now));
            }
            None => {
                out.cancel(Timer::Election);
                out.cancel(Timer::Heartbeat);
            }
        }
        if core.leader().is_some() && !self.parked.is_empty() {
            for (id, command) in std::mem::take(&mut self.parked) {
                self.execute(now, id, command, out);
            }
            self.process_ready(now, out);
        }
    }

    fn process(&mut self, now: Duration, ready: Ready, out: &mut Out<'_, Self>) {
        for message in ready.messages {
            out.send(node(message.to), Packet::Raft(Box::new(message), None));
        }
        if let Some(persist) = ready.persist {
            self.begin_write(now, persist, out);
        }
        for event in ready.events {
            match event {
                Event::Membership { membership, .. } => self.state.membership = membership,
                Event::Role { role, term, leader } => {
                    out.note(|| words::takes_role(role, term, leader));
                }
                _ => {}
            }
        }
        for entry in ready.committed {
            self.apply(now, &entry, out);
        }
        for read in ready.reads {
            self.reading.push((read.index, RequestId(read.ctx)));
        }
        for failed in ready.failed_reads {
            out.reply(RequestId(failed.ctx), Output::Refused(failed.reason.to_string()));
        }
        let applied = self.state.applied.index;
        for (_, id) in self.reading.extract_if(.., |(index, _)| *index <= applied) {
            out.reply(id, self.state.read());
        }
        for request in ready.fetch {
            let entries = self.log(out.disk());
            let entries = entries.range(request.first..=request.last);
            let entries = entries.map(|(_, entry)| entry.clone()).collect();
            self.step_core(now, CoreInput::Fetched { id: request.id, entries });
        }
        for request in ready.snapshots {
            let snapshot = SnapshotMeta {
                position: self.state.applied,
                membership: self.state.membership.clone(),
            };
            let body =
                Body::InstallSnapshot { session: request.session, snapshot: Box::new(snapshot) };
            let from = replica(self.id);
            let message = Message { from, to: request.to, term: request.term, body };
            let state = Rc::new(self.state.clone());
            out.send(node(request.to), Packet::Raft(Box::new(message), Some(state)));
            // The replica cannot know whether the snapshot arrives. It reports a failure, so that the core tries
            // again unless the receiver acknowledges the snapshot.
            let outcome = SnapshotOutcome::Failed;
            self.step_core(now, CoreInput::SnapshotSent { to: request.to, outcome });
        }
    }

    fn begin_write(&mut self, now: Duration, persist: Persist, out: &mut Out<'_, Self>) {
        let snapshot = persist.snapshot.as_ref().and_then(|_| self.staged.take());
        if let Some(snapshot) = &snapshot {
            self.state = StateMachine::clone(snapshot);
        }
        let idle = self.writing.is_empty();
        self.writing.push_back((persist, snapshot));
        if self.settings.write_us == 0 {
            self.complete_write(now, out);
        } else if idle {
            out.set(Timer::Written, Duration::from_micros(self.settings.write_us));
        }
    }

    /// Makes the oldest pending write durable, then sends the messages that waited for it. Pending writes without data
    /// only wait for earlier ones, so they are complete, too.
    fn complete_write(&mut self, now: Duration, out: &mut Out<'_, Self>) {
        while let Some((persist, snapshot)) = self.writing.pop_front() {
            out.persist(|disk| disk.write(&persist, snapshot.as_deref()));
            for message in persist.then.release(&Synced::in_memory()) {
                out.send(node(message.to), Packet::Raft(Box::new(message), None));
            }
            self.step_core(now, CoreInput::LogWritten(persist.token));
            if self.writing.front().is_some_and(|(next, _)| has_data(next)) {
                out.set(Timer::Written, Duration::from_micros(self.settings.write_us));
                break;
            }
        }
    }

    fn apply(&mut self, now: Duration, entry: &Entry, out: &mut Out<'_, Self>) {
        if let Some(value) = value(entry) {
            self.state.values.push(value);
        }
        self.state.applied = entry.position();
        let (index, term) = (entry.index.0, entry.term.0);
        out.decide(Output::Applied { index, term, what: words::text(&entry.payload) });
        if let Some((proposed_in, id)) = self.waiting.remove(&entry.index) {
            let own = proposed_in == entry.term;
            out.reply(id, if own { Output::Done(index) } else { Output::Overwritten(index) });
        }
        self.step_core(now, CoreInput::Applied(entry.index));
    }

    /// The log as it will be when all pending writes are complete.
    fn log(&self, disk: &Disk) -> BTreeMap<LogIndex, Entry> {
        let mut disk = disk.clone();
        for (persist, snapshot) in &self.writing {
            disk.write(persist, snapshot.as_deref());
        }
        disk.entries
    }

    pub(super) fn view(&self, disk: &Disk) -> View {
        let Some(core) = &self.core else { return disk_view(disk) };
        let role = match &self.halted {
            Some(why) => format!("stopped: {why}"),
            None => words::role_name(core.role()).to_owned(),
        };
        let log = self.log(disk);
        let cell = |entry: &Entry| Cell {
            at: entry.index.0,
            text: format!("{} (term {})", words::text(&entry.payload), entry.term),
            state: match entry.index {
                index if index <= core.committed() => CellState::Committed,
                index if disk.entries.get(&index) == Some(entry) => CellState::Durable,
                _ => CellState::Tentative,
            },
        };
        let skip = log.len().saturating_sub(CELLS_MAX);
        let mut view = View {
            role,
            term: format!("term {}", core.term()),
            log: log.values().skip(skip).map(cell).collect(),
            ..View::default()
        };
        if matches!(core.role(), raft::RoleKind::Candidate | raft::RoleKind::Leader) {
            let votes = 1 + self.votes.iter().filter(|(term, _)| *term == core.term()).count();
            view = view
                .with("votes", format!("{votes} of {}", core.membership().voters.len().max(votes)));
        }
        let vote = core.vote().map_or_else(|| "none".to_owned(), |vote| node(vote).to_string());
        view.with("voted for", vote)
            .with("committed up to", core.committed())
            .with("members", words::members(core.membership()))
    }
}

/// The view of a replica that is down.
pub(super) fn disk_view(disk: &Disk) -> View {
    let cell = |entry: &Entry| Cell {
        at: entry.index.0,
        text: format!("{} (term {})", words::text(&entry.payload), entry.term),
        state: CellState::Durable,
    };
    let skip = disk.entries.len().saturating_sub(CELLS_MAX);
    View {
        term: format!("term {}", disk.hard_state.term),
        log: disk.entries.values().skip(skip).map(cell).collect(),
        ..View::default()
    }
}

/// Encodes a client's value as a payload.
pub(super) fn data(value: u64) -> Payload {
    Payload::Data(Bytes::copy_from_slice(&value.to_be_bytes()))
}

/// The client's value in an entry. `None` if it is an empty entry or a membership change.
pub(super) fn value(entry: &Entry) -> Option<u64> {
    value_in(&entry.payload)
}

pub(super) fn value_in(payload: &Payload) -> Option<u64> {
    match payload {
        Payload::Data(data) => data.as_ref().try_into().ok().map(u64::from_be_bytes),
        _ => None,
    }
}
