//! Clusters of up to 50 nodes without faults: what they cost, and how long their clients wait.
//!
//! Times differ much between machines, but counts do not. So a test can fail if the frames, the Raft messages or the syncs for a
//! put grow. Three nodes bootstrap each cluster, and the others join it. The keyspace has one data range for each node.
//!
//! Caveat: simulated nodes need no processor time. A real node that is saturated forms larger batches than these do.

use std::time::Duration;

use catalog::{KeyspaceAction, KeyspaceChange, NodeAction, NodeChange};
use keyspace::Response;
use multiraft::NodeId;

use super::Cluster;
use super::catalog::Keyspace;
use super::clients::key;
use crate::check::Finding;
use crate::plan::{ClientRequest, WatchRequest};
use crate::profile::{FrontendProfile, Support, WorkerProfile};
use crate::{Detail, Plan, Profile};

/// The sizes of the clusters that `quorate-sim costs` reports.
pub const SIZES: [u64; 4] = [3, 9, 27, 50];
/// The events that [`Costs`] counts.
const COUNTED: [&str; 3] = ["frame sent", "raft message sent", "sync"];
/// The node that receives the requests of the operator.
const FIRST: NodeId = NodeId(1);
/// With this number, the profile has neither corruption checks nor compactions.
const KEYS: u64 = 999;
/// The clients of each node under load.
const CLIENTS_PER_NODE: u64 = 32;
/// A cluster without clients does nothing but its regular duties after this time.
const QUIET_AFTER: Duration = Duration::from_secs(15);
/// The longest time for which the cluster waits for a condition.
const PATIENCE: Duration = Duration::from_secs(300);
const SECOND: Duration = Duration::from_secs(1);

/// The work of all nodes together, for each second or for each put. The transport's own keep-alives are not simulated.
#[derive(Clone, Copy, Debug)]
pub struct Costs {
    /// Frames between nodes.
    pub frames: f64,
    /// The messages of Raft in these frames.
    pub raft_messages: f64,
    /// Syncs of the logs.
    pub syncs: f64,
}

/// The longest times that clients have waited.
#[derive(Clone, Copy, Debug, Default)]
pub struct Latencies {
    /// For the response to a put.
    pub put: Duration,
    /// For a linearizable get of the key that another node has just put.
    pub get: Duration,
    /// For the event of a put, after its response.
    pub event: Duration,
}

/// A cluster without faults, and its keyspace. Each method returns the rule that was violated, if there is one.
pub struct CalmCluster {
    cluster: Cluster,
    nodes: Vec<NodeId>,
    keyspace: Keyspace,
}

/// The defaults of the product, on a local network with fast disks.
fn profile() -> Profile {
    Profile {
        keys: KEYS,
        delay_us: (100, 100),
        sync_us: (300, 200),
        batch_us: 200,
        drift_ppm: 200,
        election_us: 1_000_000,
        heartbeat_us: 100_000,
        request_timeout_us: 7_000_000,
        append_bytes_max: 1 << 20,
        memtable_flush_us: 5_000_000,
        memtable_flush_takes_us: 1_000,
        flush_write_bytes: 64 << 20,
        catchup_entries: 5_000,
        segment_bytes: 1 << 20,
        snapshot_us: 1_000,
        response_bytes_max: None,
        uncommitted_bytes_max: 64 << 20,
        workers: WorkerProfile::default(),
        frontend: FrontendProfile::default(),
        support: Support::Fortified,
        ..super::showcase::calm()
    }
}

fn put(key: u64) -> ClientRequest {
    ClientRequest::Put { key, lease: None, prev: false, bytes: 0 }
}

impl CalmCluster {
    /// Starts at least three nodes, and waits until a keyspace with this number of data ranges is placed. With 1 it is not split.
    pub fn start(nodes: u64, ranges: u64) -> Result<Self, Finding> {
        let plan = Plan { seed: 0, profile: profile(), events: Vec::new() };
        let mut cluster = Cluster::new(plan, Detail::Nothing);
        // This keeps random clients and faults away.
        cluster.healed = true;
        cluster.start_initial_members()?;
        cluster.run_until(5 * SECOND)?;

        let change = |action| NodeChange {
            token: "t".into(),
            ttl_s: u64::MAX,
            ..NodeChange::new(action, FIRST.0)
        };
        cluster.change_catalog(FIRST, change(NodeAction::AddToken).into())?;
        cluster.repeat_until("the nodes join", SECOND / 20, |cluster| {
            cluster.start_added();
            let count = cluster.hosts.len() as u64;
            if count < nodes {
                let peer_urls = vec![format!("http://new{count}:1")];
                let join = NodeChange { peer_urls, ..change(NodeAction::Join) };
                cluster.change_catalog(FIRST, join.into())?;
            }
            Ok(count == nodes)
        })?;
        let nodes: Vec<NodeId> = cluster.hosts.keys().copied().collect();
        cluster.run_until(cluster.now + 5 * SECOND)?;

        let create = KeyspaceChange {
            split_at: (1..ranges).map(|nth| key(KEYS * nth / ranges)).collect(),
            ..KeyspaceChange::new(KeyspaceAction::Create, "bench")
        };
        cluster.change_catalog(FIRST, create.into())?;
        cluster.run_until(cluster.now + 2 * SECOND)?;
        cluster.repeat_until("all moves end", SECOND, |cluster| {
            cluster.have_ranges_converged(&nodes)
        })?;
        let found = cluster.catalog(FIRST).map(|one| one.by_name("bench")).transpose()?;
        let keyspace = found.flatten().ok_or(("liveness", "there is no keyspace".to_owned()))?;
        Ok(Self { cluster, nodes, keyspace })
    }

    /// The costs of one second without clients.
    pub fn idle(&mut self) -> Result<Costs, Finding> {
        const SECONDS: u32 = 4;
        self.pass(QUIET_AFTER)?;
        self.count(|this| this.pass(SECONDS * SECOND).map(|()| SECONDS.into()))
    }

    /// The costs of a put for one client, which calls three nodes one after the other.
    pub fn lone_put(&mut self) -> Result<Costs, Finding> {
        const PUTS_PER_NODE: u64 = 300;
        self.count(|this| {
            for nth in 0..3 * PUTS_PER_NODE {
                let node = this.node(nth / PUTS_PER_NODE * this.nodes.len() as u64 / 3);
                let key = this.cluster.net.draw(KEYS);
                this.call(node, put(key))?;
            }
            Ok(3 * PUTS_PER_NODE)
        })
    }

    /// The costs of a put while each node has 32 clients.
    pub fn busy_put(&mut self) -> Result<Costs, Finding> {
        let clients = CLIENTS_PER_NODE * self.nodes.len() as u64;
        // The first puts wake the ranges, and find their leaders.
        self.put_concurrently(clients, 2 * clients)?;
        self.count(|this| this.put_concurrently(clients, 8 * clients))
    }

    /// Lets one client put without a pause, and measures how long gets, puts and watches on each node wait.
    pub fn latencies(&mut self) -> Result<Latencies, Finding> {
        let rounds = 6 * self.nodes.len() as u64;
        let mut longest = Latencies::default();
        // Each node opens the keyspace, and finds the leaders.
        self.busy_put()?;

        // A node that waits receives its notices at once for a while. The pauses end that, so that no part helps the next one.
        self.pass(QUIET_AFTER)?;
        for nth in 0..rounds {
            let key = self.cluster.net.draw(KEYS);
            self.call(self.node(0), put(key))?;
            let get = ClientRequest::Get { key, serializable: false };
            longest.get = longest.get.max(self.call(self.node(nth), get)?.1);
        }
        for nth in 0..rounds {
            let key = self.cluster.net.draw(KEYS);
            longest.put = longest.put.max(self.call(self.node(nth), put(key))?.1);
        }
        self.pass(QUIET_AFTER)?;
        for &node in &self.nodes {
            self.cluster.watch_keyspace(node, self.keyspace, WatchRequest::default())?;
        }
        // The watches must stay prompt through long pauses, and through a long time with many puts.
        for (pause, puts) in [(QUIET_AFTER, rounds), (SECOND, 15), (SECOND / 10, 150)] {
            for nth in 0..puts {
                if nth < 3 || pause < QUIET_AFTER {
                    self.pass(pause)?;
                }
                for _ in 0..2 {
                    longest.event = longest.event.max(self.event_latency()?);
                }
            }
        }
        self.cluster.judge(self.keyspace)?;
        Ok(longest)
    }

    /// Cuts all links of a node without a vote in the catalog, as if its machine had failed. Returns the time until all other nodes know that.
    pub fn time_to_notice_a_failure(&mut self) -> Result<Duration, Finding> {
        self.pass(2 * QUIET_AFTER)?;
        let learners = self.nodes.iter().rev().filter(|&node| {
            self.cluster.hosts[node]
                .raft()
                .is_some_and(|raft| !raft.membership().is_voter(raft.id()))
        });
        let failed = learners.copied().next().unwrap_or(FIRST);
        let others: Vec<NodeId> =
            self.nodes.iter().copied().filter(|&node| node != failed).collect();
        let sees_it = |cluster: &Cluster, node| {
            cluster
                .core(node)
                .is_some_and(|core| core.as_first().control().view().nodes.is_up(failed))
        };
        if !others.iter().all(|&node| sees_it(&self.cluster, node)) {
            return Err(("a running node is up", format!("n{:x}", failed.0)));
        }
        for &other in &others {
            self.cluster.net.block(failed, other);
            self.cluster.net.block(other, failed);
        }
        let began = self.cluster.now;
        self.cluster.repeat_until("all nodes notice the failure", SECOND / 50, |cluster| {
            Ok(!others.iter().any(|&node| sees_it(cluster, node)))
        })?;
        Ok(self.cluster.now - began)
    }

    /// Gives all clocks this bound, and switches commit-wait on.
    pub fn use_commit_wait(&mut self, bound: Duration) -> Result<(), Finding> {
        for host in self.cluster.hosts.values_mut() {
            host.clock.bound = Some(bound);
        }
        let mut change = KeyspaceChange::new(KeyspaceAction::Update, "bench");
        change.settings.commit_wait = Some(true);
        self.cluster.change_catalog(FIRST, change.into())?;
        self.pass(2 * SECOND)
    }

    /// Makes the clock of the keyspace's leader wrong by this much, after all clocks have been right for a while.
    pub fn skew_clock_of_leader(&mut self, offset_us: i64) -> Result<(), Finding> {
        for host in self.cluster.hosts.values_mut() {
            host.clock.offset_us = 0;
        }
        self.pass(10 * SECOND)?;
        let leader = self.cluster.leader_of(self.keyspace.range).unwrap_or(FIRST);
        self.cluster.hosts.entry(leader).and_modify(|host| host.clock.offset_us = offset_us);
        self.pass(SECOND)?;
        if self.cluster.leader_of(self.keyspace.range) == Some(leader) {
            return Err(("a leader with a wrong clock hands over", format!("n{:x}", leader.0)));
        }
        Ok(())
    }

    /// The mean time of 200 puts that begin at this interval, on all nodes in turn.
    pub fn mean_put(&mut self, interval: Duration) -> Result<Duration, Finding> {
        const PUTS: u32 = 200;
        let mut ops = Vec::new();
        for client in 1..=PUTS.into() {
            let request = put(self.cluster.net.draw(KEYS));
            ops.extend(self.cluster.call(client, (self.node(client), self.keyspace), request)?);
            self.pass(interval)?;
        }
        self.pass(SECOND)?;
        let mut sum = Duration::ZERO;
        for op in ops {
            self.revision_of(op)?;
            let op = self.cluster.clients.op(op).expect("the put has succeeded");
            sum += op.outcome.as_ref().map_or(Duration::ZERO, |(at, _)| *at - op.invoked);
        }
        Ok(sum / PUTS)
    }

    fn event_latency(&mut self) -> Result<Duration, Finding> {
        let key = self.cluster.net.draw(KEYS);
        let (revision, _) = self.call(self.node(0), put(key))?;
        let began = self.cluster.now;
        self.cluster.repeat_until("the watches get an event", Duration::ZERO, |cluster| {
            Ok(cluster.watchers.have_received(revision))
        })?;
        Ok(self.cluster.now - began)
    }

    fn node(&self, nth: u64) -> NodeId {
        self.cluster.member_at(nth)
    }

    fn pass(&mut self, time: Duration) -> Result<(), Finding> {
        self.cluster.run_until(self.cluster.now + time)
    }

    /// Divides what `work` causes by the number that it returns.
    #[expect(clippy::cast_precision_loss, reason = "the counts are small")]
    fn count(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<u64, Finding>,
    ) -> Result<Costs, Finding> {
        let before = COUNTED.map(|name| self.cluster.tally.of(name));
        let divisor = work(self)? as f64;
        let each =
            |nth: usize| (self.cluster.tally.of(COUNTED[nth]) - before[nth]) as f64 / divisor;
        Ok(Costs { frames: each(0), raft_messages: each(1), syncs: each(2) })
    }

    /// Waits for the response to one request. Returns its revision, and how long it has taken.
    fn call(&mut self, node: NodeId, request: ClientRequest) -> Result<(i64, Duration), Finding> {
        let began = self.cluster.now;
        let op = self.cluster.call(0, (node, self.keyspace), request)?;
        let op = op.ok_or(("liveness", format!("n{:x} is down", node.0)))?;
        self.cluster.repeat_until("a response", Duration::ZERO, |cluster| {
            Ok(cluster.clients.is_over(op))
        })?;
        Ok((self.revision_of(op)?, self.cluster.now - began))
    }

    fn revision_of(&self, op: u64) -> Result<i64, Finding> {
        let outcome = self.cluster.clients.op(op).and_then(|op| op.outcome.clone());
        match outcome {
            Some((_, Some(Ok(mut response)))) => {
                Ok(Response::header_mut(&mut response).map_or(0, |header| header.revision))
            }
            other => Err(("requests succeed without faults", format!("#{op}: {other:?}"))),
        }
    }

    /// Each client sends its next put when it has a response. Returns the number of puts, which is at least `puts_min`.
    fn put_concurrently(&mut self, clients: u64, puts_min: u64) -> Result<u64, Finding> {
        let mut ops = Vec::new();
        while (ops.len() as u64) < puts_min {
            for client in 1..=clients {
                let request = put(self.cluster.net.draw(KEYS));
                let node = self.nodes[usize::try_from(client).unwrap_or(0) % self.nodes.len()];
                ops.extend(self.cluster.call(client, (node, self.keyspace), request)?);
            }
            self.pass(Duration::from_micros(100))?;
        }
        for &op in &ops {
            self.cluster.repeat_until("a response", Duration::ZERO, |cluster| {
                Ok(cluster.clients.is_over(op))
            })?;
            self.revision_of(op)?;
        }
        Ok(ops.len() as u64)
    }
}

impl Cluster {
    /// Calls `is_done` after each `pause`, or after each event if that is zero, until it returns true.
    fn repeat_until(
        &mut self,
        what: &str,
        pause: Duration,
        mut is_done: impl FnMut(&mut Self) -> Result<bool, Finding>,
    ) -> Result<(), Finding> {
        let deadline = self.now + PATIENCE;
        while !is_done(self)? {
            if self.now > deadline {
                return Err(("liveness", format!("waited {PATIENCE:?} in vain: {what}")));
            }
            let end = self.now + pause;
            self.next_event()?;
            self.run_until(end)?;
        }
        Ok(())
    }
}
