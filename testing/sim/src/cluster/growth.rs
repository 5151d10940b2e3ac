//! Six nodes join three whose processors are too slow for their clients. No operator splits or moves anything.
//!
//! In all other runs, work takes no time, so no node is ever saturated. Here each write stops the process of each of its replicas for a
//! while, and that of its leader for twice as long. The shards learn these times as they do from a real driver.

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::{KeyspaceAction, KeyspaceChange, NodeAction, NodeChange, Placed, SplitMode};
use multiraft::{NodeId, RangeId};
use node_core::{Input, ProblemKind, READING_INTERVAL};

use super::Cluster;
use super::catalog::{Catalog, Keyspace};
use crate::check::Finding;
use crate::plan::ClientRequest;
use crate::{Detail, Plan, Profile};

/// The node that receives the requests of the operator.
const FIRST: NodeId = NodeId(1);
const NODES: u64 = 9;
/// A client begins at most one put in this time. So nine nodes have room, and nothing but the policy keeps the ranges apart.
const CLIENT_INTERVAL: Duration = Duration::from_millis(150);
/// Rates are measured over this time.
const PERIOD: Duration = Duration::from_secs(20);

/// The keyspace, its clients and the machines.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// Determines the keys, the delays, the shards and the faults.
    pub seed: u64,
    /// The setting `--split`.
    pub split: SplitMode,
    /// The number of clients. Each waits for its response.
    pub clients: u64,
    /// They put random keys below this number, at most 1,000.
    pub keys: u64,
    /// The time that a write takes on each replica.
    pub write_us: u64,
    /// The time that a sync takes.
    pub sync_us: u64,
    /// Other programs make each shard seem at least this busy.
    pub noise_percent: u32,
    /// Whether the power fails at the steps of splits.
    pub has_faults: bool,
}

/// The time that the processes have worked.
#[derive(Default)]
pub(super) struct Processors {
    write_cost: Duration,
    unreported: BTreeMap<NodeId, Duration>,
}

impl Cluster {
    /// A node has applied a commit.
    pub(super) fn charge_writes(&mut self, id: NodeId, range: RangeId, commit: &mvcc::Commit) {
        if self.processors.write_cost.is_zero() || range == Catalog::RANGE {
            return;
        }
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let factor = if host.raft_of(range).is_some_and(raft::Raft::is_leader) { 2 } else { 1 };
        let writes = u32::try_from(commit.changes.len()).unwrap_or(0);
        let cost = self.processors.write_cost * writes * factor;
        host.paused_until = host.paused_until.max(self.now) + cost;
        *self.processors.unreported.entry(id).or_default() += cost;
    }
}

/// A cluster that runs a [`Scenario`]. Its methods return the rule that was violated, and what was observed.
pub struct Growth {
    cluster: Cluster,
    scenario: Scenario,
    keyspace: Keyspace,
    /// When each client may begin its next put.
    clients: Vec<Duration>,
    reading_at: Duration,
}

#[expect(clippy::missing_errors_doc, reason = "see the type")]
impl Growth {
    /// Starts three nodes with one keyspace.
    pub fn start(scenario: Scenario) -> Result<Self, Finding> {
        let profile = Profile {
            keys: scenario.keys,
            sync_us: (scenario.sync_us, 500),
            batch_us: 2_000,
            election_us: 3_000_000,
            heartbeat_us: 300_000,
            request_timeout_us: 7_000_000,
            memtable_flush_us: 5_000_000,
            memtable_flush_takes_us: 20_000,
            flush_write_bytes: 64 << 20,
            segment_bytes: 64 << 10,
            catchup_entries: 5_000,
            snapshot_us: 1_000_000,
            append_bytes_max: 1 << 20,
            uncommitted_bytes_max: 64 << 20,
            response_bytes_max: None,
            workers: crate::profile::WorkerProfile::default(),
            shards_max: 2,
            ..super::showcase::calm()
        };
        let plan = Plan { seed: scenario.seed, profile, events: Vec::new() };
        let mut cluster = Cluster::new(plan, Detail::Nothing);
        cluster.processors.write_cost = Duration::from_micros(scenario.write_us);
        // This keeps random clients and faults away.
        cluster.healed = true;
        cluster.start_initial_members()?;
        cluster.run_until(PERIOD)?;
        let mut create = KeyspaceChange::new(KeyspaceAction::Create, "shop");
        create.settings.set_split(scenario.split);
        cluster.change_catalog(FIRST, create.into())?;
        cluster.run_until(2 * PERIOD)?;
        let found = cluster.catalog(FIRST).map(|catalog| catalog.by_name("shop")).transpose()?;
        let keyspace = found.flatten().ok_or(("liveness", "no keyspace".to_owned()))?;
        let clients = (0..scenario.clients).map(|_| Duration::ZERO).collect();
        Ok(Self { reading_at: cluster.now, cluster, scenario, keyspace, clients })
    }

    /// Lets six nodes join, while the clients continue.
    pub fn add_nodes(&mut self) -> Result<(), Finding> {
        let change = |action| NodeChange {
            token: "t".into(),
            ttl_s: u64::MAX,
            ..NodeChange::new(action, FIRST.0)
        };
        self.cluster.change_catalog(FIRST, change(NodeAction::AddToken).into())?;
        let deadline = self.cluster.now + 3 * PERIOD;
        while (self.cluster.hosts.len() as u64) < NODES {
            if self.cluster.now > deadline {
                return Err(("liveness", "the nodes do not join".to_owned()));
            }
            let peer_urls = vec![format!("http://j{}:1", self.cluster.hosts.len())];
            let join = NodeChange { peer_urls, ..change(NodeAction::Join) };
            self.cluster.change_catalog(FIRST, join.into())?;
            self.run(Duration::from_secs(1))?;
            self.cluster.start_added();
        }
        self.cluster.healed = !self.scenario.has_faults;
        Ok(())
    }

    /// Runs the clients for this number of seconds, and returns the successful puts per second at the end.
    pub fn put(&mut self, seconds: u64) -> Result<u64, Finding> {
        self.run(Duration::from_secs(seconds).saturating_sub(PERIOD))?;
        let first = self.cluster.clients.count();
        self.run(PERIOD)?;
        let clients = &self.cluster.clients;
        let puts = (first..clients.count()).filter(|&op| clients.succeeded(op)).count();
        Ok(puts as u64 / PERIOD.as_secs())
    }

    /// Stops all clients but this number.
    pub fn keep_clients(&mut self, count: usize) {
        self.clients.truncate(count);
    }

    fn run(&mut self, time: Duration) -> Result<(), Finding> {
        let cluster = &mut self.cluster;
        let end = cluster.now + time;
        while cluster.now < end {
            cluster.run_until(cluster.now + Duration::from_millis(10))?;
            for (client, begins_at) in (0..).zip(&mut self.clients) {
                if *begins_at > cluster.now {
                    continue;
                }
                let key = cluster.net.draw(self.scenario.keys);
                let put = ClientRequest::Put { key, lease: None, prev: false, bytes: 0 };
                if cluster.call(client, (cluster.member_at(client), self.keyspace), put)?.is_some()
                {
                    *begins_at = cluster.now + CLIENT_INTERVAL;
                }
            }
            if self.reading_at > cluster.now {
                continue;
            }
            self.reading_at += READING_INTERVAL;
            for id in cluster.hosts.keys().copied().collect::<Vec<_>>() {
                let unreported = cluster.processors.unreported.entry(id).or_default();
                let busy = READING_INTERVAL.min(*unreported);
                *unreported -= busy;
                let percent = 100 * busy.subsec_millis() / READING_INTERVAL.subsec_millis();
                let percent = percent.max(self.scenario.noise_percent);
                cluster.step_all(id, || Input::Busy { percent })?;
            }
        }
        Ok(())
    }

    /// The placements of the ranges of the keyspace. A sequencer is the first.
    pub fn placements(&self) -> Result<Vec<placement::Placement>, Finding> {
        let catalog = self.cluster.leader().and_then(|id| self.cluster.catalog(id));
        let mut all = catalog.ok_or(("liveness", "no leader".to_owned()))?.placed()?;
        all.retain(|placed| placed.keyspace.id().0 == self.keyspace.id);
        all.sort_by_key(|placed| placed.range.id());
        Ok(all.into_iter().map(|Placed { range, .. }| range.placement).collect())
    }

    /// What the nodes tell the operator about their saturation.
    #[must_use]
    pub fn saturation(&self) -> String {
        let cores = self.cluster.hosts.keys().filter_map(|&id| self.cluster.core(id));
        let problems = cores.flat_map(|core| core.as_first().control().problems());
        let saturated = problems.filter(|problem| problem.kind == ProblemKind::Saturated);
        saturated.map(|problem| problem.text.as_str()).collect()
    }

    /// Restarts the leader of the catalog, so that another controller continues.
    pub fn restart_controller(&mut self) -> Result<(), Finding> {
        let Some(id) = self.cluster.leader() else { return Ok(()) };
        self.cluster.crash(id, false, None);
        self.cluster.restart(id)
    }

    /// Ends all faults, waits until the replicas agree, and judges the history of the clients.
    pub fn finish(mut self) -> Result<(), Finding> {
        self.cluster.heal_all();
        self.cluster.converge()?;
        self.cluster.judge(self.keyspace)
    }
}
