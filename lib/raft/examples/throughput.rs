//! Measures how many proposals a group commits per second of CPU time. Three replicas run in one thread, without disks
//! and a network, so the result only depends on this crate.
//!
//! `cargo run --release -p quorate-raft --example throughput [proposals in a batch] [proposals]`

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use quorate_raft::{
    Config, Input, Membership, Message, Payload, Raft, ReplicaId, Restored, Synced,
};

const PAYLOAD_BYTES: usize = 256;
const NOW: Duration = Duration::ZERO;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let batch: usize = std::env::args().nth(1).map_or(Ok(64), |text| text.parse())?;
    let total = if batch < 8 { 500_000 } else { 4_000_000 };
    let total = std::env::args().nth(2).map_or(Ok(total), |text| text.parse())?;
    let ids: Vec<ReplicaId> = (1..=3).filter_map(ReplicaId::new).collect();
    let founders = Restored::founding(Membership::of_voters(ids.clone()));
    let mut replicas = BTreeMap::new();
    for &id in &ids {
        let raft = Raft::new(NOW, Config::new(id, id.get()), founders.clone())?;
        replicas.insert(id, (raft, 0usize));
    }
    let leader = ids[0];
    let mut network = VecDeque::new();
    replicas.get_mut(&leader).ok_or("the leader exists")?.0.step(NOW, Input::Campaign)?;
    settle(&mut replicas, &mut network)?;

    let start = cpu_seconds()?;
    let mut proposed = 0;
    while proposed < total {
        let fresh = |_| Payload::Data(Bytes::from(vec![7; PAYLOAD_BYTES]));
        let payloads = (0..batch).map(fresh).collect();
        let (raft, _) = replicas.get_mut(&leader).ok_or("the leader exists")?;
        let _position = raft.propose(NOW, payloads)?;
        settle(&mut replicas, &mut network)?;
        proposed += batch;
    }
    let took = cpu_seconds()? - start;
    assert!(replicas.values().all(|&(_, applied)| applied == proposed));
    let tenths = |value: f64| (value * 10.0).round() / 10.0;
    let rate = f64::from(u32::try_from(proposed)?) / took;
    println!("batches of {batch}: {} thousand proposals per CPU second", tenths(rate / 1e3));
    Ok(())
}

/// Delivers messages until no replica has any work left.
fn settle(
    replicas: &mut BTreeMap<ReplicaId, (Raft, usize)>,
    network: &mut VecDeque<Message>,
) -> Result<(), quorate_raft::Stopped> {
    loop {
        for (raft, applied) in replicas.values_mut() {
            work(raft, applied, network)?;
        }
        if network.is_empty() {
            return Ok(());
        }
        while let Some(message) = network.pop_front() {
            if let Some((raft, _)) = replicas.get_mut(&message.to) {
                raft.step(NOW, Input::Receive(message))?;
            }
        }
    }
}

/// Carries out all work that a replica returns.
fn work(
    raft: &mut Raft,
    applied: &mut usize,
    network: &mut VecDeque<Message>,
) -> Result<(), quorate_raft::Stopped> {
    while let Some(ready) = raft.ready() {
        network.extend(ready.messages);
        if let Some(persist) = ready.persist {
            network.extend(persist.then.release(&Synced::in_memory()));
            raft.step(NOW, Input::LogWritten(persist.token))?;
        }
        if let Some(last) = ready.committed.last().map(|entry| entry.index) {
            let data = |entry: &&quorate_raft::Entry| matches!(entry.payload, Payload::Data(_));
            *applied += ready.committed.iter().filter(data).count();
            raft.step(NOW, Input::Applied(last))?;
        }
    }
    Ok(())
}

/// The CPU time that this thread has used, in seconds. Works on Linux only.
fn cpu_seconds() -> Result<f64, Box<dyn std::error::Error>> {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    let nanoseconds = stat.split_whitespace().next().ok_or("empty schedstat")?;
    Ok(nanoseconds.parse::<f64>()? / 1e9)
}
