//! `split`: compares a keyspace of many ranges with a keyspace of one range.
//!
//! 1. The median latency of one client, on three nodes without limits. It calls the node that leads all ranges.
//! 2. The puts per second with one range on three nodes, and with as many data ranges as nodes on 3, 6 and 9 nodes. A
//!    control group limits the CPU time of each node, so that more nodes have more of it, although they share a machine.
//! 3. The puts per second of a keyspace that splits by itself, before and after six such nodes join three.
//!
//! The clusters take turns, and all figures are the medians of the rounds. The planner places all replicas and leaders.
//!
//! # Caveats
//!
//! - All nodes use loopback and one disk.
//! - A node that has used its CPU time stops until the next period. So latencies under the limit mean nothing.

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

  --only STEP         latency, throughput or growth [default: all]
  --rounds N          [default: 3]
  --seconds N         length of each load under the limit; loads for latency take a quarter [default: 12]
  --warm-seconds N    length of the first load, during which leaders spread [default: 20]
  --clients N         concurrent clients for each node [default: 256]
  --millicores N      the limit of each node [default: 100]
  --ours PATH         the binary to measure [default: quorate, built with the profile dist]
  --dir PATH          parent directory of the data [default: the system's temporary directory]
  --out FILE          also write the table to this file
  --chart FILE        write a chart of the throughput, as SVG

Needs root, for control groups of version 1 or 2.
";

/// The clusters with a split keyspace.
const SIZES: [(u64, &str); 3] = [(3, "3 nodes"), (6, "6 nodes"), (9, "9 nodes")];
const KEYS: u64 = 9000;
/// For how long the step `growth` runs its load with three nodes, and with nine, in seconds.
const GROWTH_SECONDS: [u64; 2] = [60, 120];

struct Options {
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
    let options = Options {
        rounds: given.number("--rounds", 3)?,
        seconds: given.number("--seconds", 12)?,
        warm_seconds: given.number("--warm-seconds", 20)?,
        clients: given.number("--clients", 256)?,
        millicores: given.number("--millicores", 100)?,
        ours: given.path("--ours", || xtask::run::target_dir().join("dist/quorate")),
        dir: given.path("--dir", std::env::temp_dir),
    };
    let files = [given.take("--out"), given.take("--chart")];
    let only = given.take("--only");
    given.finish()?;
    ensure!(
        matches!(only, None | Some("latency" | "throughput" | "growth")),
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
    let chart = runs("throughput").then(|| throughput(&options, &mut table)).transpose()?;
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
    // One fast client can make the node busy, and the leaders would then spread.
    for bed in &beds {
        let leader = &bed.leaders()?[0].settings.name;
        for range in bed.ranges()? {
            bed.administer(&format!("range move {} --leader {leader}", range["range"]))?;
        }
    }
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

/// Returns the chart.
fn throughput(options: &Options, table: &mut Table) -> Result<String> {
    let shapes = [(3, 1)].into_iter().chain(SIZES.map(|(nodes, _)| (nodes, nodes)));
    let mut beds = Vec::new();
    for (nodes, ranges) in shapes.clone() {
        let mut bed = Testbed::start(options, nodes, ranges)?;
        bed.limit_new_nodes()?;
        bed.puts(options.warm_seconds)?;
        // Otherwise the leaders would return to the root while the other clusters have their turns.
        bed.wait_settled()?;
        for (range, leader) in bed.ranges()?.iter().zip(bed.leaders()?) {
            let keep = format!("range move {} --leader {}", range["range"], leader.settings.name);
            bed.administer(&keep).map_or_else(|error| eprintln!("{error}"), drop);
        }
        eprintln!("{}", bed.administer("range list --keyspace bench")?);
        beds.push(bed);
    }
    let medians = alternate(&beds, |bed| bed.puts(options.seconds))?;
    let one = medians[0][0];
    for ((nodes, ranges), &[puts, root_us, all_us]) in shapes.zip(&medians) {
        let noun = if ranges == 1 { "range" } else { "ranges" };
        table.row(&format!("{ranges} {noun} on {nodes} nodes: puts/s"), &[puts], 0);
        table.row("  relative to one range", &[puts / one], 2);
        table.row(
            "  CPU time per put on the keyspace's leader, on all nodes, us",
            &[root_us, all_us],
            1,
        );
    }
    let bar = |puts: f64| (puts, format!("{puts:.0}"));
    let rows = SIZES.iter().zip(&medians[1..]);
    let rows =
        rows.map(|(&(_, name), figures)| Row { name, bars: [bar(one), bar(figures[0])] }).collect();
    let title = "Puts per second: one range on 3 nodes, or a range for each node";
    Ok(chart::draw(["one", "many"], &[Panel { title, rows }]))
}

/// Each figure is the median of the last rounds before the time is over. Only the joins need commands.
fn growth(options: &Options, table: &mut Table) -> Result<()> {
    let mut bed = Testbed::start(options, 3, 1)?;
    bed.administer("keyspace update bench --split always")?;
    let token = format!("--token={}", bed.administer("node token")?.trim());
    let mut rates = Vec::new();
    for (nodes, seconds) in [3, 9].into_iter().zip(GROWTH_SECONDS) {
        let began = Instant::now();
        for number in bed.cluster.servers.len()..nodes {
            let settings = bed.cluster.joining_node(&format!("new{number}"), &[&token])?;
            bed.cluster.join(settings)?.wait_ready()?;
        }
        bed.limit_new_nodes()?;
        let mut all = vec![bed.puts(options.seconds)?[0]];
        while began.elapsed().as_secs() + options.seconds <= seconds {
            all.insert(0, bed.puts(options.seconds)?[0]);
        }
        all.truncate(options.rounds);
        all.sort_by(f64::total_cmp);
        rates.push(all[all.len() / 2]);
        eprintln!("{}", bed.administer("range list --keyspace bench")?);
    }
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
        let flags = ["--log-level=warn", "--heartbeat-interval=300", "--election-timeout=3000"];
        let program = Program::new(&options.ours, false).with(&flags);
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
            let root = bed.ranges().ok()?.into_iter().next()?;
            let replicas = root["voters"].as_array()?.len() + root["learners"].as_array()?.len();
            (replicas as u64 == nodes).then_some(())
        };
        wait_for("a replica on each node", LEADERS_TIMEOUT, has_spread)?;
        bed.wait_settled().map(|()| bed)
    }

    fn limit_new_nodes(&mut self) -> Result<()> {
        for server in &self.cluster.servers[self.limits.len()..] {
            self.limits.push(CpuLimit::of_process(pid(server)?, self.options.millicores)?);
        }
        Ok(())
    }

    fn wait_settled(&self) -> Result<()> {
        let is_settled = || {
            std::thread::sleep(10 * super::LOOK_INTERVAL);
            let all = self.ranges().ok()?;
            all.iter().all(|range| range["leader"] != 0 && range["move_reason"] == "").then_some(())
        };
        wait_for("the end of all moves", LEADERS_TIMEOUT, is_settled)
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

    /// The leaders of all ranges, beginning with the root.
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

    /// The puts per second, and the microseconds of CPU time for each: on the leader of the root, and on all nodes.
    fn puts(&self, seconds: u64) -> Result<[f64; 3]> {
        let (servers, root) = (&self.cluster.servers, self.leaders()?[0]);
        let used = |server| cpu_seconds(pid(server)?);
        let cpu = || anyhow::Ok([used(root)?, servers.iter().map(used).sum::<Result<f64>>()?]);
        let (nodes, before) = (servers.len() as u64, cpu()?);
        let load = format!(
            "put --clients {} --connections {nodes} --duration {seconds}s",
            self.options.clients * nodes
        );
        let (report, after) = (self.bench(&self.cluster.endpoints(), &load)?, cpu()?);
        let (puts, per_s) = (number(&report, "/operations")?, number(&report, "/per_second")?);
        eprintln!("{nodes} nodes: {per_s:.0} puts/s");
        Ok([per_s, (after[0] - before[0]) * 1e6 / puts, (after[1] - before[1]) * 1e6 / puts])
    }
}
