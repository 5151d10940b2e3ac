//! `split`: compares a keyspace of many ranges with a keyspace of one range.
//!
//! 1. The median latency of one client, on three nodes without limits. It calls the node that leads all ranges.
//! 2. The puts and gets per second with one range on three nodes, and with as many data ranges as nodes on 3, 6 and 9 nodes. A
//!    control group limits the CPU time of each node, so that more nodes have more of it, although they share a machine.
//! 3. The puts per second of a keyspace that splits by itself, before and after six such nodes join three.
//! 4. The frames, Raft messages, syncs and allocations of all nodes. These counts depend little on the machine.
//!
//! The clusters take turns, and all figures are the medians of the rounds. The planner places all replicas and leaders.
//!
//! # Caveats
//!
//! - All nodes use loopback and one disk.
//! - A node that has used its CPU time stops until the next period. So latencies under the limit mean nothing.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use launch::cluster::Cluster;
use launch::server::{Program, Server, wait_for};
use serde_json::Value;

use super::{LEADERS_TIMEOUT, Table, pid, to_f64};
use crate::compare::chart::{self, Panel, Row};
use crate::cpu_limit::CpuLimit;
use crate::given::Given;
use crate::process::cpu_seconds;

const HELP: &str = "\
Usage: cargo xtask split [OPTION VALUE]...

  --only STEP         latency, counts, puts, gets, throughput (puts and gets) or growth [default: all]
  --sizes N,..        the nodes of the clusters with a split keyspace [default: 3,6,9]
  --rounds N          [default: 3]
  --seconds N         length of each load under the limit; loads for latency take a quarter [default: 12]
  --warm-seconds N    length of the first load, during which leaders spread [default: 30]
  --clients N         concurrent clients for each node [default: 256]
  --millicores N      the limit of each node [default: 100]
  --ours PATH         the binary to measure [default: quorate, built with --release]
  --dir PATH          parent directory of the data [default: the system's temporary directory]
  --out FILE          also write the table to this file
  --chart FILE        write a chart of the throughput, as SVG

Needs root, for control groups of version 1 or 2.
";

/// The kinds of load: the step, the name in the table, and the arguments of `quorate bench`.
const LOADS: [(&str, &str, &str); 3] = [
    ("puts", "puts", "put"),
    ("gets", "serializable gets", "get --no-fill --serializable"),
    ("gets", "linearizable gets", "get --no-fill"),
];
/// The metrics whose growth the task divides by the number of requests.
const COUNTED: [&str; 4] = [
    "quorate_peer_sent_frames_total",
    "quorate_peer_sent_raft_messages_total",
    "etcd_disk_wal_fsync_duration_seconds_count",
    "quorate_allocations_total",
];
const COUNTS: &str = "frames, Raft messages, syncs, allocations";
/// Nodes under a limit stop for a part of each period, so they need longer timeouts.
const PATIENT: &[&str] = &["--heartbeat-interval=300", "--election-timeout=3000"];
const KEYS: u64 = 9000;
/// For how long the step `growth` runs its load with three nodes, and with nine, in seconds.
const GROWTH_SECONDS: [u64; 2] = [60, 120];

struct Options {
    sizes: Vec<u64>,
    rounds: usize,
    seconds: u64,
    warm_seconds: u64,
    clients: u64,
    millicores: u64,
    ours: PathBuf,
    dir: PathBuf,
}

/// Runs the task.
///
/// # Errors
/// If a node does not start or cannot be limited, or a request fails.
pub(crate) fn run(args: &[String]) -> Result<()> {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        print!("{HELP}");
        return Ok(());
    }
    let mut given = Given::parse(args, HELP)?;
    let sizes = given.take("--sizes").unwrap_or("3,6,9").split(',').map(str::parse);
    let options = Options {
        sizes: sizes.collect::<Result<_, _>>().context("--sizes")?,
        rounds: given.number("--rounds", 3)?,
        seconds: given.number("--seconds", 12)?,
        warm_seconds: given.number("--warm-seconds", 30)?,
        clients: given.number("--clients", 256)?,
        millicores: given.number("--millicores", 100)?,
        ours: given.path("--ours", || xtask::run::target_dir().join("release/quorate")),
        dir: given.path("--dir", std::env::temp_dir),
    };
    let files = [given.take("--out"), given.take("--chart")];
    let only = given.take("--only");
    given.finish()?;
    ensure!(
        matches!(
            only,
            None | Some("latency" | "counts" | "puts" | "gets" | "throughput" | "growth")
        ),
        "no such step\n{HELP}"
    );
    let runs = |step| only.is_none_or(|only| only == step);
    ensure!(options.rounds > 0, "--rounds must be 1 or more");
    let mut table = Table(String::new());
    let cores = to_f64(options.millicores) / 1e3;
    table.title(&format!(
        "Medians of {} rounds; for puts/s, each node has {cores} cores",
        options.rounds
    ));
    if runs("latency") {
        latencies(&options, &mut table)?;
    }
    if runs("counts") {
        counts(&options, &mut table)?;
    }
    let loads: Vec<_> =
        LOADS.into_iter().filter(|(step, ..)| runs(step) || runs("throughput")).collect();
    let chart =
        if loads.is_empty() { None } else { Some(throughput(&options, &loads, &mut table)?) };
    if runs("growth") {
        growth(&options, &mut table)?;
    }
    print!("{}", table.0);
    for (file, text) in files.into_iter().zip([table.0].into_iter().chain(chart)) {
        file.map(|file| std::fs::write(file, text).with_context(|| file.to_owned())).transpose()?;
    }
    Ok(())
}

/// Measures the clusters in turns. Returns the median of each figure, by cluster.
fn alternate<const N: usize>(
    beds: &[Testbed<'_>],
    measure: impl Fn(&Testbed<'_>) -> Result<[f64; N]>,
) -> Result<Vec<[f64; N]>> {
    let round = |_| beds.iter().map(&measure).collect::<Result<Vec<_>>>();
    let rounds = (0..beds[0].options.rounds).map(round).collect::<Result<Vec<_>>>()?;
    let median = |bed: usize, figure: usize| {
        let mut all: Vec<f64> = rounds.iter().map(|round| round[bed][figure]).collect();
        all.sort_by(f64::total_cmp);
        all[all.len() / 2]
    };
    Ok((0..beds.len()).map(|bed| std::array::from_fn(|figure| median(bed, figure))).collect())
}

fn latencies(options: &Options, table: &mut Table) -> Result<()> {
    let beds = [Testbed::start(options, 3, 1)?, Testbed::start(options, 3, 3)?];
    for (kind, name) in [("put", "put"), ("get", "linearizable get")] {
        let medians = alternate(&beds, |bed| {
            let load = format!(
                "{kind} --clients 1 --connections 1 --duration {}ms",
                options.seconds * 250
            );
            Ok([number(
                &bed.bench(&bed.leaders()?[0].settings.endpoint(), &load)?,
                "/latency_us/p50",
            )? / 1e3])
        })?;
        let ([one], [split]) = (medians[0], medians[1]);
        table.row(&format!("median {name}: one range, three ranges, ms"), &[one, split], 3);
        table.row("  relative to one range", &[split / one], 2);
    }
    Ok(())
}

/// Counts the work of idle nodes, of a lone client, and of many keyspaces. The nodes have no limit, and the default timeouts.
fn counts(options: &Options, table: &mut Table) -> Result<()> {
    for (nodes, ranges) in [(3, 1), (9, 9)] {
        let bed = Testbed::start_with(options, nodes, ranges, &[])?;
        let before = bed.counted()?;
        std::thread::sleep(std::time::Duration::from_secs(options.seconds));
        let idle = bed.counted_since(before, to_f64(options.seconds))?;
        table.row(&format!("{nodes} idle nodes, per second: {COUNTS}"), &idle, 0);
        // The client calls each node in turn.
        let before = bed.counted()?;
        for server in &bed.cluster.servers {
            bed.bench(&server.settings.endpoint(), "put --clients 1 --connections 1 --total 300")?;
        }
        table.row("  a lone put", &bed.counted_since(before, to_f64(300 * nodes))?, 1);
    }
    let mut bed = Testbed::start(options, 3, 1)?;
    let names: Vec<_> = (1..=1000).map(|number| format!("bench-{number}")).collect();
    bed.administer(&format!("keyspace create {}", names.join(" ")))?;
    bed.limit_new_nodes()?;
    bed.saturate("put --keyspaces 1000", options.warm_seconds)?;
    let [per_s, _, all_us, counts @ ..] = bed.saturate("put --keyspaces 1000", options.seconds)?;
    table.row(
        "1,000 busy keyspaces on 3 nodes: puts/s, CPU time for each in us",
        &[per_s, all_us],
        0,
    );
    table.row(&format!("  {COUNTS}"), &counts, 3);
    Ok(())
}

/// Returns the chart.
fn throughput(
    options: &Options,
    loads: &[(&str, &str, &str)],
    table: &mut Table,
) -> Result<String> {
    let shapes = [(3, 1)].into_iter().chain(options.sizes.iter().map(|&nodes| (nodes, nodes)));
    let mut beds = Vec::new();
    for (nodes, ranges) in shapes.clone() {
        let mut bed = Testbed::start(options, nodes, ranges)?;
        // This writes all keys. The puts choose theirs at random, and may miss some that the gets need.
        bed.bench(&bed.cluster.endpoints(), "get --total 1")?;
        bed.limit_new_nodes()?;
        bed.puts(options.warm_seconds)?;
        // Otherwise the leaders would return to the sequencer while the other clusters have their turns.
        bed.wait_converged()?;
        for (range, leader) in bed.ranges()?.iter().zip(bed.leaders()?) {
            let keep = format!("range move {} --leader {}", range["range"], leader.settings.name);
            bed.administer(&keep).map_or_else(|error| eprintln!("{error}"), drop);
        }
        eprintln!("{}", bed.administer("range list --keyspace bench")?);
        beds.push(bed);
    }
    let names: Vec<_> = options.sizes.iter().map(|nodes| format!("{nodes} nodes")).collect();
    let titles: Vec<_> = loads
        .iter()
        .map(|(_, name, _)| {
            format!("{name} per second: one range on 3 nodes, or a range for each node")
        })
        .collect();
    let mut panels = Vec::new();
    for ((_, name, load), title) in loads.iter().zip(&titles) {
        let medians = alternate(&beds, |bed| bed.saturate(load, options.seconds))?;
        let one = medians[0][0];
        for ((nodes, ranges), &[per_s, sequencer_us, all_us, ref counts @ ..]) in
            shapes.clone().zip(&medians)
        {
            let noun = if ranges == 1 { "range" } else { "ranges" };
            table.row(&format!("{ranges} {noun} on {nodes} nodes: {name}/s"), &[per_s], 0);
            table.row("  relative to one range", &[per_s / one], 2);
            table.row(
                "  CPU time for each on the keyspace's leader, on all nodes, us",
                &[sequencer_us, all_us],
                1,
            );
            table.row(&format!("  {COUNTS}"), counts, 3);
        }
        let bar = |per_s: f64| (per_s, format!("{per_s:.0}"));
        let rows = names.iter().zip(&medians[1..]);
        let rows =
            rows.map(|(name, figures)| Row { name, bars: [bar(one), bar(figures[0])] }).collect();
        panels.push(Panel { title, rows });
    }
    Ok(chart::draw(["one", "many"], &panels))
}

/// Each figure is the median of the last rounds before the time is over. Only the joins need commands.
fn growth(options: &Options, table: &mut Table) -> Result<()> {
    let mut bed = Testbed::start(options, 3, 1)?;
    let token = format!("--join-token={}", bed.administer("node token")?.trim());
    let mut rates = Vec::new();
    for (nodes, seconds) in [3, 9].into_iter().zip(GROWTH_SECONDS) {
        let began = Instant::now();
        for number in bed.cluster.servers.len()..nodes {
            let settings = bed.cluster.joining_node(&format!("new{number}"), &[&token])?;
            bed.cluster.join(settings)?.wait_ready()?;
        }
        bed.limit_new_nodes()?;
        let mut all = Vec::new();
        while all.is_empty() || began.elapsed().as_secs() + options.seconds <= seconds {
            let [per_s, _, all_us, ..] = bed.puts(options.seconds)?;
            all.insert(0, per_s);
            let at_s = began.elapsed().as_secs();
            eprintln!("  after {at_s} s: {all_us:.0} us for each; {}", bed.layout()?);
        }
        all.truncate(options.rounds);
        all.sort_by(f64::total_cmp);
        rates.push(all[all.len() / 2]);
        eprintln!("{}", bed.administer("range list --keyspace bench")?);
        eprintln!("{}", bed.administer("status")?);
    }
    eprintln!("{}", bed.administer("events")?);
    table.row("automatic splits: puts/s on 3 nodes, after 6 more have joined", &rates, 0);
    table.row("  relative to 3 nodes", &[rates[1] / rates[0]], 2);
    Ok(())
}

fn number(report: &Value, pointer: &str) -> Result<f64> {
    report.pointer(pointer).and_then(Value::as_f64).with_context(|| format!("no {pointer}"))
}

/// A cluster with the keyspace `bench`.
struct Testbed<'a> {
    options: &'a Options,
    /// It is dropped first, because only empty control groups can be removed.
    cluster: Cluster,
    limits: Vec<CpuLimit>,
}

impl<'a> Testbed<'a> {
    fn start(options: &'a Options, nodes: u64, ranges: u64) -> Result<Self> {
        Self::start_with(options, nodes, ranges, PATIENT)
    }

    fn start_with(options: &'a Options, nodes: u64, ranges: u64, flags: &[&str]) -> Result<Self> {
        let program =
            Program::new(&options.ours, false).with(&[&["--log-level=warn"], flags].concat());
        let mut cluster =
            Cluster::spawn_in(&options.dir, &program, nodes.try_into()?, |_| {}, |_| Ok(()))?;
        cluster.wait_ready()?;
        let bed = Self { options, cluster, limits: Vec::new() };
        let boundary = |nth| format!(" --split-at k/{:014}", KEYS * nth / ranges);
        let create =
            format!("keyspace create bench{}", (1..ranges).map(boundary).collect::<String>());
        bed.administer(&create)?;
        let has_spread = || {
            std::thread::sleep(10 * super::LOOK_INTERVAL);
            let sequencer = bed.ranges().ok()?.into_iter().next()?;
            let replicas =
                sequencer["voters"].as_array()?.len() + sequencer["learners"].as_array()?.len();
            (replicas as u64 == nodes).then_some(())
        };
        wait_for("a replica on each node", LEADERS_TIMEOUT, has_spread)?;
        bed.wait_converged().map(|()| bed)
    }

    fn limit_new_nodes(&mut self) -> Result<()> {
        for server in &self.cluster.servers[self.limits.len()..] {
            self.limits.push(CpuLimit::of_process(pid(server)?, self.options.millicores)?);
        }
        Ok(())
    }

    fn wait_converged(&self) -> Result<()> {
        let is_converged = || {
            std::thread::sleep(10 * super::LOOK_INTERVAL);
            let all = self.ranges().ok()?;
            all.iter()
                .all(|range| range["leader"].is_string() && range["move_reason"] == "")
                .then_some(())
        };
        wait_for("the end of all moves", LEADERS_TIMEOUT, is_converged)
    }

    fn call(&self, endpoints: &str, line: &str) -> Result<String> {
        let mut command = Command::new(&self.options.ours);
        let output = command
            .args(line.split(' '))
            .args(["--command-timeout=30s", "--endpoints", endpoints])
            .output()?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    fn administer(&self, line: &str) -> Result<String> {
        self.call(&self.cluster.endpoints(), line)
    }

    fn list(&self, line: &str, field: &str) -> Result<Vec<Value>> {
        let all: Value = serde_json::from_str(&self.administer(&format!("{line} -w json"))?)?;
        all[field].as_array().cloned().with_context(|| format!("no {field}"))
    }

    fn ranges(&self) -> Result<Vec<Value>> {
        self.list("range list --keyspace bench", "ranges")
    }

    /// How many ranges with keys each node has and leads, and how many of them move.
    fn layout(&self) -> Result<String> {
        let mut ranges = self.ranges()?;
        if ranges.len() > 1 {
            ranges.remove(0);
        }
        let count = |is_it: &dyn Fn(&Value) -> bool| ranges.iter().filter(|one| is_it(one)).count();
        let mut text = format!("{} moving; voters/leaders", count(&|one| one["move_reason"] != ""));
        for node in self.list("node list", "nodes")? {
            let votes =
                |one: &Value| one["voters"].as_array().is_some_and(|all| all.contains(&node["id"]));
            write!(text, " {}/{}", count(&votes), count(&|one| one["leader"] == node["id"]))?;
        }
        Ok(text)
    }

    /// The leaders of all ranges, beginning with the sequencer.
    fn leaders(&self) -> Result<Vec<&Server>> {
        let nodes = self.list("node list", "nodes")?;
        let leader = |range: &Value| {
            let node = nodes.iter().find(|node| node["id"] == range["leader"])?;
            self.cluster.servers.iter().find(|server| node["name"] == *server.settings.name)
        };
        wait_for("leaders", LEADERS_TIMEOUT, || self.ranges().ok()?.iter().map(leader).collect())
    }

    fn bench(&self, endpoints: &str, load: &str) -> Result<Value> {
        let line = format!(
            "bench {load} --keyspace bench --prefix k/ --key-size 16 --key-space {KEYS} --warm-up 0s --quiet -w json"
        );
        let report = serde_json::from_str(&self.call(endpoints, &line)?)?;
        ensure!(number(&report, "/failures")? < 1.0, "requests have failed: {report}");
        Ok(report)
    }

    /// The sums of [`COUNTED`] over all nodes. A count is not a number if the binary lacks its metric.
    fn counted(&self) -> Result<[f64; 4]> {
        let all = self.cluster.servers.iter().map(super::metrics).collect::<Result<Vec<_>>>()?;
        Ok(COUNTED.map(|name| all.iter().map(|node| node.get(name).unwrap_or(&f64::NAN)).sum()))
    }

    fn counted_since(&self, before: [f64; 4], divisor: f64) -> Result<[f64; 4]> {
        let after = self.counted()?;
        Ok(std::array::from_fn(|nth| (after[nth] - before[nth]) / divisor))
    }

    fn puts(&self, seconds: u64) -> Result<[f64; 7]> {
        self.saturate("put", seconds)
    }

    /// Returns the requests per second; the microseconds of CPU time for each, on the leader of the sequencer and on all nodes; and
    /// the [`COUNTS`] for each.
    fn saturate(&self, load: &str, seconds: u64) -> Result<[f64; 7]> {
        let servers = &self.cluster.servers;
        let sequencer = self.leaders()?[0];
        let used = |server| cpu_seconds(pid(server)?);
        let cpu = || anyhow::Ok([used(sequencer)?, servers.iter().map(used).sum::<Result<f64>>()?]);
        let nodes = servers.len() as u64;
        let clients = self.options.clients * nodes;
        let line =
            format!("{load} --clients {clients} --connections {nodes} --duration {seconds}s");

        let counted = self.counted()?;
        let before = cpu()?;
        let report = self.bench(&self.cluster.endpoints(), &line)?;
        let after = cpu()?;
        let requests = number(&report, "/operations")?;
        let per_s = number(&report, "/per_second")?;
        let [frames, messages, syncs, allocations] = self.counted_since(counted, requests)?;
        let [sequencer_us, all_us] = [0, 1].map(|nth| (after[nth] - before[nth]) * 1e6 / requests);
        eprintln!("{nodes} nodes, {load}: {per_s:.0}/s");
        Ok([per_s, sequencer_us, all_us, frames, messages, syncs, allocations])
    }
}
