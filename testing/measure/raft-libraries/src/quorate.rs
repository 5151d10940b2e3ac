//! The driver for our core.

use std::time::Duration;

use anyhow::Result;
use quorate_raft::{
    Config, Entry, HardState, Input, Membership, Message, Payload, Raft, ReplicaId, Restored,
    Synced,
};

use crate::workload::{Log, Machine, Round};

const NOW: Duration = Duration::ZERO;

pub fn run(in_flight: usize) -> Result<f64> {
    let mut replicas = ids().map(|id| Replica::new(id, in_flight)).collect::<Result<Vec<_>>>()?;
    let mut network = Vec::new();
    replicas[0].raft.step(NOW, Input::Campaign)?;
    settle(&mut replicas, &mut network)?;

    let round = Round::start(in_flight);
    for batch in round.batches() {
        let _position = replicas[0].raft.propose(NOW, batch.map(Payload::Data).collect())?;
        settle(&mut replicas, &mut network)?;
    }
    // Without commit notices, the followers learn of the last commit from a heartbeat.
    replicas[0].raft.step(Duration::from_millis(100), Input::Timeout)?;
    settle(&mut replicas, &mut network)?;
    replicas.iter().try_for_each(|replica| round.verify(&replica.machine, &replica.log))?;
    Ok(round.finish())
}

fn ids() -> impl Iterator<Item = ReplicaId> {
    (1..=3).filter_map(ReplicaId::new)
}

/// Delivers messages until no replica has any work left.
fn settle(replicas: &mut [Replica], network: &mut Vec<Message>) -> Result<()> {
    loop {
        replicas.iter_mut().try_for_each(|replica| replica.work(network))?;
        if network.is_empty() {
            return Ok(());
        }
        for message in network.drain(..) {
            replicas[message.to.get() as usize - 1].raft.step(NOW, Input::Receive(message))?;
        }
    }
}

struct Replica {
    raft: Raft,
    hard_state: HardState,
    log: Log<Entry>,
    machine: Machine,
}

impl Replica {
    fn new(id: ReplicaId, in_flight: usize) -> Result<Self> {
        let mut config = Config::new(id, id.get());
        config.append_bytes_max = usize::MAX;
        config.caches_for_elections = false;
        config.commit_notices = in_flight > 1;
        let restored = Restored::bootstrap(Membership::of_voters(ids()));
        Ok(Self {
            hard_state: restored.hard_state,
            log: Log::starting_at(restored.last_index.0 + 1),
            machine: Machine::default(),
            raft: Raft::new(NOW, config, restored)?,
        })
    }

    fn work(&mut self, network: &mut Vec<Message>) -> Result<()> {
        while let Some(ready) = self.raft.ready() {
            network.extend(ready.messages);
            if let Some(persist) = ready.persist {
                self.hard_state = persist.hard_state.unwrap_or(self.hard_state);
                self.log.entries.extend(persist.entries);
                network.extend(persist.then.release(&Synced::in_memory()));
                self.raft.step(NOW, Input::LogWritten(persist.token))?;
            }
            self.apply(ready.committed)?;
        }
        Ok(())
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<()> {
        let Some(last) = entries.last().map(Entry::position) else { return Ok(()) };
        for entry in &entries {
            if let Payload::Data(data) = &entry.payload {
                self.machine.apply(data);
            }
        }
        self.raft.step(NOW, Input::Applied(last.index))?;
        if self.log.is_truncation_due(last.index.0) {
            self.log.truncate_to(last.index.0);
            self.raft.step(NOW, Input::Truncate(last))?;
        }
        Ok(())
    }
}
