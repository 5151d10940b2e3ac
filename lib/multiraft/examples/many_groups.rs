//! A thousand counters, each a Raft group on the same three nodes. Their logs and their network are in memory.
//!
//! `cargo run -p quorate-multiraft --example many_groups`

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use quorate_multiraft::{NodeId, Outbox, RangeId, Store};
use raft::{Config, Input, Membership, Payload, Raft, ReplicaId, Restored, Synced};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const GROUPS: u64 = 1_000;
/// Nothing fails here, so no time needs to pass. A real driver calls `Store::timeout` at `Store::next_deadline`.
const NOW: Duration = Duration::ZERO;

struct Node {
    store: Store,
    counters: BTreeMap<RangeId, u64>,
    syncs: u64,
}

impl Node {
    fn start(number: u64) -> Result<Self> {
        let places: BTreeMap<_, _> =
            (1..=3).filter_map(ReplicaId::new).map(|id| (id, NodeId(id.get()))).collect();
        let (id, mut store) =
            (ReplicaId::new(number).ok_or("an id is not 0")?, Store::new(NodeId(number)));
        for group in 1..=GROUPS {
            let initial_state = Restored::bootstrap(Membership::of_voters(places.keys().copied()));
            let mut raft = Raft::new(NOW, Config::new(id, 3 * group + number), initial_state)?;
            if leader_of(group) == store.node() {
                raft.step(NOW, Input::Campaign)?;
            }
            store.add(RangeId(group), raft, places.clone());
        }
        Ok(Self { store, counters: BTreeMap::new(), syncs: 0 })
    }

    /// Does the work of all groups, and returns their messages.
    fn work(&mut self) -> Result<Vec<Outbox>> {
        let output = self.store.flush();
        let mut messages = vec![output.messages];
        if let Some(write) = output.write {
            // A real driver appends all of `write.groups` to one file, and syncs it once.
            self.syncs += 1;
            messages.push(write.then.release(&Synced::in_memory()));
            self.store.log_written(NOW, write.id)?;
        }
        for (range, entries) in output.committed {
            let raft = self.store.raft_mut(range).ok_or("no such group")?;
            for entry in entries {
                *self.counters.entry(range).or_default() +=
                    u64::from(matches!(entry.payload, Payload::Data(_)));
                raft.step(NOW, Input::Applied(entry.index))?;
            }
        }
        Ok(messages)
    }
}

fn leader_of(group: u64) -> NodeId {
    NodeId(1 + group % 3)
}

/// Delivers messages until no node has work.
fn settle(nodes: &mut BTreeMap<NodeId, Node>) -> Result<()> {
    while let Some((&from, node)) =
        nodes.iter_mut().find(|(_, node)| node.store.has_touched_replicas())
    {
        for (to, batch) in node.work()?.into_iter().flatten() {
            let store = &mut nodes.get_mut(&to).ok_or("no such node")?.store;
            batch.into_iter().try_for_each(|envelope| store.receive(NOW, from, envelope))?;
        }
    }
    Ok(())
}

#[cfg_attr(test, test)]
fn main() -> Result<()> {
    let mut nodes =
        (1..=3).map(|number| Ok((NodeId(number), Node::start(number)?))).collect::<Result<_>>()?;
    settle(&mut nodes)?;
    for group in 1..=GROUPS {
        let raft =
            nodes.get_mut(&leader_of(group)).and_then(|node| node.store.raft_mut(RangeId(group)));
        let _position =
            raft.ok_or("no such group")?.propose(NOW, vec![Payload::Data("+1".into())])?;
    }
    settle(&mut nodes)?;
    for (id, node) in nodes {
        assert_eq!(node.counters.values().sum::<u64>(), GROUPS);
        println!("node {}: {GROUPS} elections and {GROUPS} writes with {} syncs", id.0, node.syncs);
    }
    Ok(())
}
