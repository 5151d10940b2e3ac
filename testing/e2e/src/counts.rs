//! Counts what three nodes together need for a get, a listed row, a put and a watch event.
//!
//! Unlike times, the numbers of allocations and instructions hardly depend on the machine. What remains is the size of batches,
//! and the work of timers during a slow run. Both can only add to a count.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::cluster::Cluster;
use crate::server::{Server, http_get, wait_for};
use crate::shell::{TIMEOUT, converged, json, run};
use crate::tools::Program;

/// Under Valgrind, a node starts slowly.
const START_TIMEOUT: Duration = Duration::from_secs(300);

/// A load, and the limit of its allocations.
pub struct Workload {
    /// What one count is for.
    pub unit: &'static str,
    /// The arguments of `quorate bench`.
    load: &'static str,
    requests: u32,
    units_per_request: u32,
    /// A little above the present count. Lower it after an improvement.
    pub allocations_max: f64,
}

/// A get, a listed row, a put and a watch event.
pub const WORKLOADS: [Workload; 4] = [
    Workload {
        unit: "get",
        load: "get --clients=768 --no-fill --key-space=10000",
        requests: 30_000,
        units_per_request: 1,
        allocations_max: 11.8,
    },
    Workload {
        unit: "listed row",
        load: "range --clients=3 --no-fill --prefix=list/ --key-space=1000 --range-keys=1000",
        requests: 300,
        units_per_request: 1000,
        allocations_max: 0.13,
    },
    Workload {
        unit: "put",
        load: "put --clients=768 --no-fill --key-space=10000",
        requests: 20_000,
        units_per_request: 1,
        allocations_max: 41.0,
    },
    Workload {
        unit: "watch event",
        load: "watch --watchers=1000 --streams=30",
        requests: 200,
        units_per_request: 1000,
        allocations_max: 0.5,
    },
];

impl Workload {
    /// Runs one round, and returns by how much each unit has increased the counters of all nodes.
    pub fn cost<const N: usize>(
        &self,
        cluster: &Cluster,
        counters: impl Fn(&Server) -> Result<[f64; N]>,
    ) -> Result<[f64; N]> {
        // This flushes the memtable. Otherwise a timer would decide whether rows come from the memtable or from files.
        run(&cluster.endpoints(), "defrag --command-timeout=5m")?;
        let read = || cluster.servers.iter().map(&counters).collect::<Result<Vec<_>>>();
        let before = read()?;
        bench(cluster, &format!("{} --total={}", self.load, self.requests))?;
        let after = read()?;

        let units = f64::from(self.requests * self.units_per_request);
        Ok(std::array::from_fn(|nth| {
            after
                .iter()
                .zip(&before)
                .map(|(after, before)| (after[nth] - before[nth]) / units)
                .sum()
        }))
    }
}

fn bench(cluster: &Cluster, load: &str) -> Result<()> {
    let line = format!(
        "bench {load} --value-size=256 --connections=3 --warm-up=0 --command-timeout=5m --quiet -w json"
    );
    let report = json(run(&cluster.endpoints(), &line))?;
    ensure!(report["failures"] == 0, "{load}: {report}");
    Ok(())
}

/// Starts three nodes, and writes the keys that the workloads read.
pub fn start(program: Program) -> Result<Cluster> {
    // The number of shards must not depend on the machine, and a slow one must cause no election and no warning.
    let flags = [
        "--core-threads=1",
        "--heartbeat-interval=500",
        "--election-timeout=5000",
        "--warning-unary-request-duration=10m",
    ];
    let cluster = Cluster::spawn(&program.with(&flags), 3)?;
    wait_for("the nodes are ready", START_TIMEOUT, || {
        cluster.servers.iter().all(Server::is_healthy).then_some(())
    })?;
    converged(&cluster.endpoints(), |_| true)?;
    bench(&cluster, "put --dist=sequential --key-space=10000 --total=10000")?;
    bench(&cluster, "put --dist=sequential --prefix=list/ --key-space=1000 --total=1000")?;
    Ok(cluster)
}

/// Returns how often a node has allocated memory so far.
pub fn allocations(server: &Server) -> Result<f64> {
    let metrics = http_get(server.settings.client_port, "/metrics", TIMEOUT)?;
    let count = metrics.lines().find_map(|line| line.strip_prefix("quorate_allocations_total "));
    Ok(count.context("no count of allocations")?.parse()?)
}
