//! A server: runs a [`Store`] in the lab. Its writes take no time, and it never truncates a log.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::time::Duration;

use bytes::Bytes;
use multiraft::{Envelope, LogWrite, Outbox, RangeId, Store};
use raft::{
    Body, Entry, Event, Membership, Payload, Raft, ReplicaId, Restored, RoleKind, Stopped, Synced,
};

use crate::process::{Input, InputOf, NodeId, Now, Out, Process, RequestId};

pub(super) const ELECTION_TIMEOUT: Duration = Duration::from_millis(150);
/// The maximum number of requests that a server keeps while their ranges have no leader.
const PARKED_MAX: usize = 64;

/// One of the three ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Range(usize);

impl Range {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        (0..3).map(Self)
    }

    fn of(id: RangeId) -> Self {
        Self(place(id.0))
    }

    fn id(self) -> RangeId {
        RangeId(self.0 as u64 + 1)
    }

    pub(super) fn keys(self) -> &'static str {
        ["keys 0 to 9", "keys 10 to 19", "keys from 20"][self.0]
    }

    /// The servers of its replicas. The first one campaigns at the start.
    pub(super) fn nodes(self, n: usize) -> [NodeId; 3] {
        [0, 1, 2].map(|offset| NodeId((self.0 + offset) % n))
    }

    pub(super) fn bootstrap(self, n: usize) -> Restored {
        Restored::bootstrap(Membership::of_voters(self.nodes(n).map(replica)))
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["A", "B", "C"][self.0])
    }
}

/// The store counts from 1, the lab from 0.
fn place(id: u64) -> usize {
    usize::try_from(id - 1).expect("the lab has chosen the id")
}

fn store_id(node: NodeId) -> multiraft::NodeId {
    multiraft::NodeId(node.0 as u64 + 1)
}

fn replica(node: NodeId) -> ReplicaId {
    ReplicaId::new(store_id(node).0).expect("a positive number")
}

/// A key that a client writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Key(pub(super) u64);

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {}", self.0)
    }
}

/// An entry that a server has applied, which is also the response to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Stored {
    pub(super) range: Range,
    pub(super) index: u64,
    key: Option<Key>,
}

impl Stored {
    pub(super) fn of(range: Range, entry: &Entry) -> Self {
        let data = if let Payload::Data(data) = &entry.payload {
            data.as_ref().try_into().ok()
        } else {
            None
        };
        Self { range, index: entry.index.0, key: data.map(u64::from_be_bytes).map(Key) }
    }
}

impl fmt::Display for Stored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = self.key.map_or_else(|| "no key".to_owned(), |key| key.to_string());
        write!(f, "{key} in entry {} of range {}", self.index, self.range)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Packet {
    Batch(Vec<Envelope>),
    Forwarded(RequestId, Key),
}

impl Hash for Packet {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.to_string().hash(state);
    }
}

impl fmt::Display for Packet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |Envelope { range, message }: &Envelope| {
            let what = match message.body {
                Body::PreVote { .. } => "PreVote",
                Body::Vote { .. } => "RequestVote",
                Body::Append { .. } => "AppendEntries",
                Body::Heartbeat { .. } => "Heartbeat",
                Body::Commit { .. } => "Commit",
                Body::PreVoteResponse { granted: true, .. }
                | Body::VoteResponse { granted: true, .. } => "granted",
                Body::AppendAccepted { .. } | Body::HeartbeatResponse { .. } => "success",
                _ => "refused",
            };
            format!("{}: {what}, term {}", Range::of(*range), message.term)
        };
        match self {
            Self::Batch(batch) => {
                f.write_str(&batch.iter().map(describe).collect::<Vec<_>>().join("; "))
            }
            Self::Forwarded(id, key) => write!(f, "request {id}: {key}"),
        }
    }
}

/// The log of each replica.
pub(super) type Disk = BTreeMap<Range, Restored>;

pub(crate) struct Server {
    id: NodeId,
    n: usize,
    answers_early: bool,
    store: Store,
    /// Requests whose entry is not applied yet. If another entry replaces it, the client gets no response.
    waiting: BTreeMap<Stored, RequestId>,
    parked: Vec<(RequestId, Key)>,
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
    type Request = Key;
    type Output = Stored;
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

    fn decides(stored: &Stored) -> String {
        format!("applies {stored}")
    }

    fn kind(packet: &Packet) -> &'static str {
        let Packet::Batch(batch) = packet else { return "Forwarded request" };
        let only = Range::all().find(|range| batch.iter().all(|one| one.range == range.id()));
        only.map_or("Several ranges", |range| ["Range A", "Range B", "Range C"][range.0])
    }
}

impl Server {
    pub(super) fn new(id: NodeId, n: usize, answers_early: bool) -> Self {
        let store = Store::new(store_id(id));
        Self {
            id,
            n,
            answers_early,
            store,
            waiting: BTreeMap::new(),
            parked: Vec::new(),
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
        match input {
            Input::Start | Input::Restart => self.open(now, input == Input::Start, out)?,
            Input::Timer(()) => self.store.timeout(now)?,
            Input::Message { from, message: Packet::Batch(batch) } => {
                batch
                    .into_iter()
                    .try_for_each(|one| self.store.receive(now, store_id(from), one))?;
            }
            Input::Message { message: Packet::Forwarded(id, key), .. }
            | Input::Request { id, request: key } => self.parked.push((id, key)),
        }
        for (id, key) in std::mem::take(&mut self.parked) {
            self.route(now, id, key, out);
        }
        self.parked.truncate(PARKED_MAX);
        while self.store.has_touched_replicas() {
            self.flush(now, out)?;
        }
        if let Some(deadline) = self.store.next_deadline() {
            out.set((), deadline.saturating_sub(now));
        }
        Ok(())
    }

    fn open(
        &mut self,
        now: Duration,
        is_first: bool,
        out: &mut Out<'_, Self>,
    ) -> Result<(), Stopped> {
        for (range, mut log) in out.disk().clone() {
            log.terms = log.entries.iter().map(|entry| (entry.index, entry.term)).collect();
            log.terms.dedup_by_key(|(_, term)| *term);
            log.last_index = log.entries.last().map_or(log.last_index, |last| last.index);
            let mut config = raft::Config::new(replica(self.id), out.rng().draw());
            (config.election_timeout, config.heartbeat_interval) =
                (ELECTION_TIMEOUT, ELECTION_TIMEOUT / 5);
            let mut raft = Raft::new(now, config, log).expect("the replica has written this log");
            let nodes = range.nodes(self.n);
            if is_first && nodes[0] == self.id {
                raft.step(now, raft::Input::Campaign)?;
            }
            self.store.add(
                range.id(),
                raft,
                nodes.map(|node| (replica(node), store_id(node))).into(),
            );
        }
        Ok(())
    }

    /// Proposes a write, forwards it, or keeps it until its range has a leader.
    fn route(&mut self, now: Duration, id: RequestId, key: Key, out: &mut Out<'_, Self>) {
        let range = Range(usize::from(key.0 >= 10) + usize::from(key.0 >= 20));
        let Some(raft) = self.store.raft_mut(range.id()) else {
            let to = range.nodes(self.n)[out.rng().index(3)];
            return out.send(to, Packet::Forwarded(id, key));
        };
        if let Some(leader) = raft.leader().filter(|_| !raft.is_leader()) {
            return out.send(NodeId(place(leader.get())), Packet::Forwarded(id, key));
        }
        let payload = Payload::Data(Bytes::copy_from_slice(&key.0.to_be_bytes()));
        let Ok(proposed) = raft.propose(now, vec![payload]) else {
            return self.parked.push((id, key));
        };
        let stored = Stored { range, index: proposed.first_index.0, key: Some(key) };
        if self.answers_early {
            out.reply(id, stored);
        } else {
            self.waiting.insert(stored, id);
        }
    }

    fn flush(&mut self, now: Duration, out: &mut Out<'_, Self>) -> Result<(), Stopped> {
        let output = self.store.flush();
        send(output.messages, out);
        if let Some(write) = output.write {
            out.persist(|disk| append(disk, &write));
            send(write.then.release(&Synced::in_memory()), out);
            self.store.log_written(now, write.id)?;
        }
        for (range, event) in output.events {
            if let Event::Role { role: RoleKind::Leader, term, .. } = event {
                out.note(|| format!("leads range {} in term {term}", Range::of(range)));
            }
        }
        let mut step =
            |range, input| self.store.raft_mut(range).map_or(Ok(()), |raft| raft.step(now, input));
        for (range, request) in output.fetch {
            let log = out.disk()[&Range::of(range)].entries.iter();
            let entries = log
                .filter(|entry| (request.first..=request.last).contains(&entry.index))
                .cloned()
                .collect();
            step(range, raft::Input::Fetched { id: request.id, entries })?;
        }
        for (range, entries) in output.committed {
            for entry in entries {
                let stored = Stored::of(Range::of(range), &entry);
                out.decide(stored);
                if let Some(id) = self.waiting.remove(&stored) {
                    out.reply(id, stored);
                }
                step(range, raft::Input::Applied(entry.index))?;
            }
        }
        Ok(())
    }
}

fn send(outbox: Outbox, out: &mut Out<'_, Server>) {
    for (to, batch) in outbox {
        out.send(NodeId(place(to.0)), Packet::Batch(batch));
    }
}

fn append(disk: &mut Disk, write: &LogWrite) {
    for group in &write.groups {
        let Some(log) = disk.get_mut(&Range::of(group.range)) else { continue };
        log.hard_state = group.hard_state.unwrap_or(log.hard_state);
        log.entries
            .retain(|entry| group.entries.first().is_none_or(|first| entry.index < first.index));
        log.entries.extend_from_slice(&group.entries);
    }
}
