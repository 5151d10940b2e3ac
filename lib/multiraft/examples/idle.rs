//! Measures the cost of idle ranges. Three stores in one process have N ranges, each with a replica on every store.
//! The program waits until all ranges have leaders and are idle. Then it prints the memory per replica and the
//! remaining messages. Finally it removes a store, and prints how long it takes until every range has a leader again.
//!
//! `cargo run --release -p quorate-multiraft --example idle -- 100000`

#![expect(clippy::disallowed_methods, reason = "this program measures real time")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use quorate_multiraft::{Config, Envelope, NodeId, Output, RangeId, Store, WriteId, liveness};
use raft::multi::Hosted as _;
use raft::{Input, Membership, Raft, ReplicaId, Restored, Synced};

/// An allocator that counts the allocated bytes.
struct Counting;

static LIVE_BYTES: AtomicUsize = AtomicUsize::new(0);

#[expect(unsafe_code, reason = "only an allocator can count the allocated bytes")]
// SAFETY: all calls are passed to the system's allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        LIVE_BYTES.fetch_add(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller of this function guarantees the same.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        LIVE_BYTES.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller of this function guarantees the same.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

enum Delivery {
    Raft(NodeId, Vec<Envelope>),
    Liveness(NodeId, liveness::Message),
    Written(WriteId),
}

struct Cluster {
    now: Duration,
    stores: BTreeMap<NodeId, Store>,
    /// Messages and completed writes. They take a millisecond.
    queue: VecDeque<(Duration, NodeId, Delivery)>,
    raft_messages: usize,
    liveness_messages: u64,
}

impl Cluster {
    fn new(ranges: u64) -> Cluster {
        let ids: Vec<NodeId> = (1..=3).map(NodeId).collect();
        let config =
            Config { liveness: Some(liveness::LivenessConfig::default()), ..Config::default() };
        let members: BTreeMap<ReplicaId, NodeId> = ids
            .iter()
            .map(|&node| (ReplicaId::new(node.0).expect("the id is not zero"), node))
            .collect();
        let mut stores = BTreeMap::new();
        for &node in &ids {
            let store = Store::open(Duration::ZERO, node, config.clone(), None);
            let mut store = store.expect("the settings are valid");
            let own = ReplicaId::new(node.0).expect("the id is not zero");
            for range in (1..=ranges).map(RangeId) {
                let mut config = raft::Config::new(own, range.0 * 3 + node.0);
                config.fortify = true;
                let initial_state =
                    Restored::bootstrap(Membership::of_voters(members.keys().copied()));
                let raft = Raft::new(Duration::ZERO, config, initial_state)
                    .expect("the initial state is valid");
                store.add(range, raft, members.clone());
            }
            let peers: BTreeSet<NodeId> = ids.iter().copied().filter(|&id| id != node).collect();
            store.set_peers(Duration::ZERO, peers);
            stores.insert(node, store);
        }
        let (raft_messages, liveness_messages) = (0, 0);
        let queue = VecDeque::new();
        let mut cluster =
            Cluster { now: Duration::ZERO, stores, queue, raft_messages, liveness_messages };
        for node in ids {
            cluster.flush(node);
        }
        cluster
    }

    fn run_until(&mut self, end: Duration) {
        loop {
            let delivery = self.queue.front().map(|&(at, ..)| at);
            let timers = self.stores.iter().filter_map(|(&id, s)| Some((s.next_deadline()?, id)));
            let timer = timers.min();
            let next = delivery.into_iter().chain(timer.map(|(at, _)| at)).min();
            let Some(next) = next.filter(|&next| next < end) else {
                self.now = end;
                return;
            };
            self.now = self.now.max(next);
            if delivery == Some(next) {
                let (_, to, delivery) = self.queue.pop_front().expect("it exists");
                self.deliver(to, delivery);
            } else if let Some((_, id)) = timer {
                let store = self.stores.get_mut(&id).expect("it exists");
                store.timeout(self.now).expect("safety is not broken");
                self.flush(id);
            }
        }
    }

    fn deliver(&mut self, to: NodeId, delivery: Delivery) {
        let Some(store) = self.stores.get_mut(&to) else { return };
        match delivery {
            Delivery::Raft(from, envelopes) => {
                for envelope in envelopes {
                    store.receive(self.now, from, envelope).expect("safety is not broken");
                }
            }
            Delivery::Liveness(from, message) => store.receive_liveness(self.now, from, message),
            Delivery::Written(write) => {
                store.log_written(self.now, write).expect("safety is not broken")
            }
        }
        self.flush(to);
    }

    fn flush(&mut self, id: NodeId) {
        let at = self.now + Duration::from_millis(1);
        loop {
            let store = self.stores.get_mut(&id).expect("it exists");
            let output = store.flush();
            if output == Output::default() {
                return;
            }
            for (range, entries) in &output.committed {
                let last = entries.last().expect("there is an entry").index;
                let raft = store.raft_mut(*range).expect("the replica exists");
                raft.step(self.now, Input::Applied(last)).expect("safety is not broken");
                raft.free_memory();
            }
            let mut outbox = vec![output.messages];
            let mut support = output.support;
            if let Some(write) = output.write {
                let synced = Synced::in_memory();
                outbox.push(write.then.release(&synced));
                support.extend(write.support.release(&synced));
                self.queue.push_back((at, id, Delivery::Written(write.id)));
            }
            for (to, message) in support {
                self.liveness_messages += 1;
                self.queue.push_back((at, to, Delivery::Liveness(id, message)));
            }
            for (to, envelopes) in outbox.into_iter().flatten() {
                self.raft_messages += envelopes.len();
                self.queue.push_back((at, to, Delivery::Raft(id, envelopes)));
            }
        }
    }

    /// The number of ranges for which each store has the lease.
    fn leases(&mut self) -> Vec<usize> {
        let now = self.now;
        let count = |store: &mut Store| {
            let leads = store.replicas().filter(|(_, replica)| replica.raft().is_leader());
            let ranges: Vec<RangeId> = leads.map(|(range, _)| range).collect();
            ranges.into_iter().filter(|&range| store.lease(range, now).is_some()).count()
        };
        self.stores.values_mut().map(count).collect()
    }
}

fn main() {
    let ranges: usize = std::env::args().nth(1).and_then(|n| n.parse().ok()).unwrap_or(10_000);
    let before = LIVE_BYTES.load(Ordering::Relaxed);
    let start = Instant::now();
    let mut cluster = Cluster::new(u64::try_from(ranges).expect("a number of ranges"));
    let built = LIVE_BYTES.load(Ordering::Relaxed) - before;
    println!("{ranges} new ranges: {} B per replica", built / (3 * ranges));

    cluster.run_until(Duration::from_secs(60));
    println!("leases after 60 s: {:?}, CPU time {:?}", cluster.leases(), start.elapsed());
    let idle = LIVE_BYTES.load(Ordering::Relaxed) - before;
    println!("idle: {} B per replica", idle / (3 * ranges));

    let (raft, liveness, cpu) = (cluster.raft_messages, cluster.liveness_messages, Instant::now());
    cluster.run_until(Duration::from_secs(160));
    println!(
        "100 s idle: {} messages of groups, {} of store liveness, CPU time {:?} for three stores",
        cluster.raft_messages - raft,
        cluster.liveness_messages - liveness,
        cpu.elapsed()
    );

    cluster.stores.remove(&NodeId(3));
    let (lost_at, cpu) = (cluster.now, Instant::now());
    for round in 1..=200 {
        cluster.run_until(lost_at + round * Duration::from_millis(50));
        let leases = cluster.leases();
        if leases.iter().sum::<usize>() == ranges {
            let took = cluster.now - lost_at;
            println!("one store failed: all ranges have a lease after {took:?}: {leases:?}");
            println!("CPU time for the elections: {:?}", cpu.elapsed());
            return;
        }
    }
    println!("one store failed: some ranges have no lease after 10 s: {:?}", cluster.leases());
}
