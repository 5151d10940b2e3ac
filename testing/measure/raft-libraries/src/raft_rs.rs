//! The driver for raft-rs.

use anyhow::Result;
use raft::prelude::{ConfState, Entry, HardState, Message, MessageType, Snapshot};
use raft::{Config, GetEntriesContext, NO_LIMIT, RaftState, RawNode, Storage, StorageError};

use crate::workload::{Log, Machine, Round};

pub fn run(in_flight: usize) -> Result<f64> {
    let mut replicas = (1..=3).map(|id| Replica::new(id, in_flight)).collect::<Result<Vec<_>>>()?;
    let mut network = Vec::new();
    replicas[0].node.campaign()?;
    settle(&mut replicas, &mut network)?;

    let round = Round::start(in_flight);
    for batch in round.batches() {
        // `RawNode::propose` takes only one entry.
        let entries = batch.map(|data| Entry { data, ..Entry::default() }).collect();
        let msg_type = MessageType::MsgPropose;
        replicas[0].node.raft.step(Message { msg_type, from: 1, entries, ..Message::default() })?;
        settle(&mut replicas, &mut network)?;
    }
    // With `skip_bcast_commit`, the followers learn of the last commit from a heartbeat.
    replicas[0].node.ping();
    settle(&mut replicas, &mut network)?;
    for replica in &replicas {
        round.verify(&replica.machine, &replica.node.store().log)?;
    }
    Ok(round.finish())
}

/// Delivers messages until no replica has any work left.
fn settle(replicas: &mut [Replica], network: &mut Vec<Message>) -> Result<()> {
    loop {
        replicas.iter_mut().for_each(|replica| replica.work(network));
        if network.is_empty() {
            return Ok(());
        }
        for message in network.drain(..) {
            replicas[message.to as usize - 1].node.step(message)?;
        }
    }
}

struct Replica {
    node: RawNode<Store>,
    machine: Machine,
}

impl Replica {
    fn new(id: u64, in_flight: usize) -> Result<Self> {
        let config = Config {
            // Without a limit, it does not compute the sizes of the entries.
            max_size_per_msg: NO_LIMIT,
            batch_append: true,
            // This saves messages, but with large batches it is slightly slower.
            skip_bcast_commit: in_flight < 64,
            ..Config::new(id)
        };
        let store =
            Store { hard_state: HardState::default(), log: Log::starting_at(1), truncated_term: 0 };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        Ok(Self { node: RawNode::new(&config, store, &logger)?, machine: Machine::default() })
    }

    fn work(&mut self, network: &mut Vec<Message>) {
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            network.extend(ready.take_messages());
            let store = self.node.mut_store();
            if let Some(hard_state) = ready.hs() {
                store.hard_state.clone_from(hard_state);
            }
            store.log.entries.extend(ready.take_entries());
            network.extend(ready.take_persisted_messages());
            let (number, committed) = (ready.number(), ready.take_committed_entries());
            self.node.advance_append_async(ready);
            self.node.on_persist_ready(number);
            self.apply(committed);
        }
    }

    fn apply(&mut self, entries: Vec<Entry>) {
        let Some(last) = entries.last() else { return };
        for entry in entries.iter().filter(|entry| !entry.data.is_empty()) {
            self.machine.apply(&entry.data);
        }
        self.node.advance_apply_to(last.index);
        let store = self.node.mut_store();
        if store.log.is_truncation_due(last.index) {
            store.log.truncate_to(last.index);
            store.truncated_term = last.term;
        }
    }
}

/// Unlike `MemStorage`, this has no lock, and takes entries without cloning them.
struct Store {
    hard_state: HardState,
    log: Log<Entry>,
    truncated_term: u64,
}

impl Storage for Store {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), ConfState::from((1..=3, []))))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.log.first {
            return Err(StorageError::Compacted.into());
        }
        let mut entries = self.log.read(low..high).cloned().collect();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.log.get(index) {
            Some(entry) => Ok(entry.term),
            None if index + 1 == self.log.first => Ok(self.truncated_term),
            None if index < self.log.first => Err(StorageError::Compacted.into()),
            None => Err(StorageError::Unavailable.into()),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log.first)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.end() - 1)
    }

    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        unreachable!("no follower falls behind")
    }
}
