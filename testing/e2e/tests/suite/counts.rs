//! The allocations and instructions that three nodes together need for a get, a listed row, a put and a watch event.
//!
//! Unlike times, these counts hardly depend on the machine. What remains is the size of batches, and the work of timers during a slow run.
//! Both can only add to a count, so the limits apply to the lowest of several rounds.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::server::{Server, http_get, wait_for};
use e2e::shell::{TIMEOUT, check, json, output, run, settled};
use e2e::tools::{Program, quorate};

/// A count exceeds its limit only if it does in this many rounds.
const ROUNDS_MAX: usize = 8;
/// Under Valgrind, a node starts slowly.
const START_TIMEOUT: Duration = Duration::from_secs(300);

struct Workload {
    /// What one count is for.
    unit: &'static str,
    /// The arguments of `quorate bench`.
    load: &'static str,
    requests: u32,
    units_per_request: u32,
    /// A little above the present count. Lower it after an improvement.
    allocations_max: f64,
}

const WORKLOADS: [Workload; 4] = [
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
    fn cost<const N: usize>(
        &self,
        cluster: &Cluster,
        counters: impl Fn(&Server) -> Result<[f64; N]>,
    ) -> Result<[f64; N]> {
        // This writes a checkpoint. Otherwise a timer would decide whether rows come from the memtable or from files.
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

fn start(program: Program) -> Result<Cluster> {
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
    settled(&cluster.endpoints(), |_| true)?;
    bench(&cluster, "put --dist=sequential --key-space=10000 --total=10000")?;
    bench(&cluster, "put --dist=sequential --prefix=list/ --key-space=1000 --total=1000")?;
    Ok(cluster)
}

fn allocations(server: &Server) -> Result<f64> {
    let metrics = http_get(server.settings.client_port, "/metrics", TIMEOUT)?;
    let count = metrics.lines().find_map(|line| line.strip_prefix("quorate_allocations_total "));
    Ok(count.context("no count of allocations")?.parse()?)
}

/// Sends a command to the Callgrind of a node, and returns the id of its process.
fn control(server: &Server, command: &str) -> Result<u32> {
    let pid = server.pid().context("the node does not run")?;
    output(Command::new("callgrind_control").args([command, &pid.to_string()]))?;
    Ok(pid)
}

/// The instructions outside of the kernel. Each dump of Callgrind is a new file, which has those since the previous one.
fn instructions(server: &Server, dumps: &Path) -> Result<f64> {
    let pid = control(server, "--dump")?;
    let mut count = 0.0;
    for dump in
        (1..).map_while(|part| std::fs::read_to_string(dumps.join(format!("{pid}.{part}"))).ok())
    {
        let total = dump.lines().find_map(|line| line.strip_prefix("totals: "));
        count += total.context("the dump is incomplete")?.parse::<f64>()?;
    }
    ensure!(count > 0.0, "Callgrind has written no dump");
    Ok(count)
}

#[test]
#[ignore = "ci, alone: needs the server's binary"]
fn the_allocations_do_not_grow() {
    check((|| {
        let cluster = start(quorate()?)?;
        for workload @ Workload { unit, allocations_max, .. } in &WORKLOADS {
            let mut lowest = f64::INFINITY;
            for _ in 0..ROUNDS_MAX {
                let [count] = workload.cost(&cluster, |server| Ok([allocations(server)?]))?;
                println!("{unit}: {count:.2} allocations");
                lowest = lowest.min(count);
                if lowest <= *allocations_max {
                    break;
                }
            }
            ensure!(
                lowest <= *allocations_max,
                "a {unit} needs {lowest:.2} allocations, but the limit is {allocations_max}"
            );
        }
        Ok(())
    })());
}

/// Prints the table of docs/measurements/costs.md. With `QUORATE_DUMPS=DIR`, the profiles remain there, for `callgrind_annotate`.
#[test]
#[ignore = "night, alone: needs Valgrind"]
fn instructions_under_callgrind() {
    check((|| {
        let temporary = tempfile::tempdir()?;
        let dumps =
            std::env::var_os("QUORATE_DUMPS").map_or(temporary.path().to_owned(), Into::into);
        let file = format!("--callgrind-out-file={}/%p", dumps.display());
        let valgrind =
            ["valgrind", "--tool=callgrind", "--fair-sched=yes", "--instr-atstart=no", &file];
        let cluster = start(quorate()?.under(&valgrind))?;
        for server in &cluster.servers {
            control(server, "--instr=on")?;
        }
        println!("| for each | instructions | allocations |\n|---|---|---|");
        for workload in &WORKLOADS {
            let counters =
                |server: &Server| Ok([instructions(server, &dumps)?, allocations(server)?]);
            let [instructions, allocations] = workload.cost(&cluster, counters)?;
            println!("| {} | {instructions:.0} | {allocations:.2} |", workload.unit);
        }
        Ok(())
    })());
}
