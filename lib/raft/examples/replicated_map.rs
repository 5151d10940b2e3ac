//! A map that is replicated on five nodes in one process. It shows the duties of a driver.
//!
//! `Node::work` carries out the work that a replica returns. The disk is asynchronous: `Node::work` only starts its
//! operations, and `Node::complete_disk_operation` completes them. The disk is in memory, and the network is a queue
//! that loses no messages.
//!
//! Run it with `cargo run -p quorate-raft --example replicated_map`.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use quorate_raft::{
    Config, Entry, FetchRequest, HardState, Input, LogIndex, Membership, Message, Payload, Persist,
    Raft, ReadReady, ReplicaId, RestoreError, Restored, Synced,
};

type Map = BTreeMap<String, String>;

/// The data of a node that survives a restart. The map is not part of it: a node that restarts applies its log again.
struct Disk {
    owner: ReplicaId,
    initial_members: Membership,
    hard_state: HardState,
    log: Vec<Entry>,
}

impl Disk {
    fn new(owner: ReplicaId, initial_members: Membership) -> Self {
        let hard_state = Restored::bootstrap(initial_members.clone()).hard_state;
        Self { owner, initial_members, hard_state, log: Vec::new() }
    }

    /// Makes a write durable. A real driver writes to a file, and returns `Synced::by(file.sync_data())`.
    fn write(&mut self, persist: &Persist) -> Synced {
        self.hard_state = persist.hard_state.unwrap_or(self.hard_state);
        if let Some(first) = persist.entries.first() {
            self.log.retain(|entry| entry.index < first.index);
            self.log.extend_from_slice(&persist.entries);
        }
        Synced::in_memory()
    }

    fn read(&self, fetch: &FetchRequest) -> Vec<Entry> {
        let range = fetch.first..=fetch.last;
        self.log.iter().filter(|entry| range.contains(&entry.index)).cloned().collect()
    }

    fn restored(&self) -> Restored {
        let mut restored = Restored::bootstrap(self.initial_members.clone());
        restored.written_by = Some(self.owner);
        restored.hard_state = self.hard_state;
        for entry in &self.log {
            restored.last_index = entry.index;
            if restored.terms.last().is_none_or(|&(_, term)| term != entry.term) {
                restored.terms.push((entry.index, entry.term));
            }
        }
        restored
    }
}

struct Node {
    raft: Raft,
    disk: Disk,
    map: Map,
    /// The map contains all entries up to this one.
    applied: LogIndex,
    /// Writes that are not durable yet.
    writes: VecDeque<Persist>,
    /// Reads of the log that are not complete.
    fetches: VecDeque<FetchRequest>,
    /// Confirmed reads whose index is not applied yet.
    reads: Vec<ReadReady>,
    /// The results of reads, with their numbers.
    results: Vec<(u64, Map)>,
}

impl Node {
    /// Starts a node, for the first time or after a restart.
    fn start(now: Duration, disk: Disk) -> Result<Self, RestoreError> {
        let restored = disk.restored();
        let applied = restored.applied;
        let raft = Raft::new(now, Config::new(disk.owner, disk.owner.get()), restored)?;
        Ok(Self {
            raft,
            disk,
            map: Map::new(),
            applied,
            writes: VecDeque::new(),
            fetches: VecDeque::new(),
            reads: Vec::new(),
            results: Vec::new(),
        })
    }

    fn step(&mut self, now: Duration, input: Input) {
        self.raft.step(now, input).expect("the replica has not stopped");
    }

    /// Carries out all work that the replica returns.
    fn work(&mut self, now: Duration, network: &mut VecDeque<Message>) {
        while let Some(ready) = self.raft.ready() {
            network.extend(ready.messages);
            self.writes.extend(ready.persist);
            self.fetches.extend(ready.fetch);
            for entry in ready.committed {
                self.apply(now, entry);
            }
            self.reads.extend(ready.reads);
            // The replica confirms a read as soon as it knows the read index. The map may still lack entries up to this
            // index, for example because they are being read from the disk.
            for read in self.reads.extract_if(.., |read| read.index <= self.applied) {
                self.results.push((read.ctx, self.map.clone()));
            }
        }
    }

    fn apply(&mut self, now: Duration, entry: Entry) {
        if let Payload::Data(data) = entry.payload {
            let text = String::from_utf8_lossy(&data);
            let (key, value) = text.split_once('=').expect("the proposals have this format");
            self.map.insert(key.to_owned(), value.to_owned());
        }
        self.applied = entry.index;
        self.step(now, Input::Applied(entry.index));
    }

    /// Completes one operation of the disk. Returns false if none is in progress.
    fn complete_disk_operation(&mut self, now: Duration, network: &mut VecDeque<Message>) -> bool {
        if let Some(persist) = self.writes.pop_front() {
            let synced = self.disk.write(&persist);
            network.extend(persist.then.release(&synced));
            self.step(now, Input::LogWritten(persist.token));
        } else if let Some(fetch) = self.fetches.pop_front() {
            let entries = self.disk.read(&fetch);
            self.step(now, Input::Fetched { id: fetch.id, entries });
        } else {
            return false;
        }
        true
    }
}

type Nodes = BTreeMap<ReplicaId, Node>;

/// Delivers messages and completes disk operations until no replica has any work left.
fn settle(now: Duration, nodes: &mut Nodes) {
    let mut network = VecDeque::new();
    loop {
        let mut is_busy = false;
        for node in nodes.values_mut() {
            node.work(now, &mut network);
            is_busy |= node.complete_disk_operation(now, &mut network);
        }
        if let Some(message) = network.pop_front() {
            is_busy = true;
            if let Some(node) = nodes.get_mut(&message.to) {
                node.step(now, Input::Receive(message));
            }
        }
        if !is_busy {
            return;
        }
    }
}

/// Advances the time to the first election timeout. The replica that reaches it campaigns and wins.
fn elect(now: &mut Duration, nodes: &mut Nodes) -> Result<ReplicaId, &'static str> {
    // After a restart, a replica applies the entries that it knows to be committed before it campaigns.
    settle(*now, nodes);
    let deadline = nodes.values().filter_map(|node| node.raft.next_deadline()).min();
    *now = deadline.ok_or("no replica has a deadline")?;
    nodes.values_mut().for_each(|node| node.step(*now, Input::Timeout));
    settle(*now, nodes);
    let leader = nodes.values().find_map(|node| node.raft.leader()).ok_or("no leader")?;
    println!("{leader} leads");
    Ok(leader)
}

/// Reads the map through the leader.
fn read(now: Duration, nodes: &mut Nodes, leader: ReplicaId) -> Result<Map, &'static str> {
    let node = nodes.get_mut(&leader).ok_or("the leader has not failed")?;
    node.step(now, Input::ReadIndex(7));
    settle(now, nodes);
    let node = nodes.get_mut(&leader).ok_or("the leader has not failed")?;
    let (_, map) = node.results.pop().ok_or("the read was not confirmed")?;
    println!("{leader} reads {map:?}");
    Ok(map)
}

fn data(text: &str) -> Payload {
    Payload::Data(Bytes::copy_from_slice(text.as_bytes()))
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let ids: Vec<ReplicaId> = (1..=5).filter_map(ReplicaId::new).collect();
    let initial_members = Membership::of_voters(ids.clone());
    let mut now = Duration::ZERO;
    let mut nodes = Nodes::new();
    for &id in &ids {
        nodes.insert(id, Node::start(now, Disk::new(id, initial_members.clone()))?);
    }
    let leader = elect(&mut now, &mut nodes)?;

    // Two of the five replicas fail. The others are still a quorum.
    let lost: Vec<ReplicaId> = ids.into_iter().filter(|&id| id != leader).take(2).collect();
    nodes.retain(|id, _| !lost.contains(id));
    let node = nodes.get_mut(&leader).ok_or("the leader has not failed")?;
    let payloads = vec![data("colour=green"), data("shape=round"), data("colour=blue")];
    let proposed = node.raft.propose(now, payloads)?;
    settle(now, &mut nodes);
    // The last proposal is committed if its index is, in the term of the proposal.
    let last = proposed.first_index.plus(2);
    assert!(nodes.values().all(|node| node.applied >= last));
    assert!(nodes.values().all(|node| node.raft.term_at(last) == Some(proposed.term)));
    let before = read(now, &mut nodes, leader)?;
    assert_eq!(Some("blue"), before.get("colour").map(String::as_str));

    // All nodes restart. They have lost their maps, and apply their logs again.
    for (id, node) in std::mem::take(&mut nodes) {
        nodes.insert(id, Node::start(now, node.disk)?);
    }
    let leader = elect(&mut now, &mut nodes)?;
    assert_eq!(before, read(now, &mut nodes, leader)?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After a restart, the replica confirms a read while the committed entries are still being read from the disk. The
    /// first version of this driver then returned an empty map.
    #[test]
    fn a_read_waits_until_its_index_is_applied() {
        let (now, id) = (Duration::ZERO, ReplicaId::new(1).unwrap());
        let disk = Disk::new(id, Membership::of_voters([id]));
        let mut nodes = Nodes::from([(id, Node::start(now, disk).unwrap())]);
        nodes.get_mut(&id).unwrap().step(now, Input::Campaign);
        settle(now, &mut nodes);
        let payloads = (0..10).map(|n| data(&format!("key{n}=value"))).collect();
        let proposed = nodes.get_mut(&id).unwrap().raft.propose(now, payloads).unwrap();
        settle(now, &mut nodes);

        let mut node = Node::start(now, nodes.remove(&id).unwrap().disk).unwrap();
        let mut network = VecDeque::new();
        node.step(now, Input::Campaign);
        node.work(now, &mut network);
        while !node.raft.is_term_committed() {
            assert!(node.complete_disk_operation(now, &mut network));
            node.work(now, &mut network);
        }
        node.step(now, Input::ReadIndex(1));
        node.work(now, &mut network);
        assert!(node.raft.committed() >= proposed.first_index.plus(9));
        assert!(node.applied < proposed.first_index, "the entries are still on the disk");
        assert_eq!(node.results, [], "the read must wait");

        nodes.insert(id, node);
        settle(now, &mut nodes);
        let results = &nodes[&id].results;
        assert!(matches!(&results[..], [(1, map)] if map.len() == 10), "{results:?}");
    }
}
