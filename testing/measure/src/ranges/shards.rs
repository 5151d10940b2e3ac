//! `shards`: compares the puts of a node that has several shards with those of a node that has one.
//!
//! Each core thread has its own control group with a small share of a core. So these threads alone limit the rate, and a machine
//! with two cores behaves like one with many slow cores. Both clusters take turns, so that noise affects them alike.
//!
//! # Caveats
//!
//! - The threads rarely run at the same time, so the result does not show contention for cache lines or locks.
//! - A thread that has used its share waits for up to 100 ms. The latencies only compare the two clusters with each other.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use launch::cluster::Cluster;
use launch::server::Program;
use serde_json::Value;

use super::{Table, pid};
use crate::cpu_limit::CpuLimit;
use crate::given::Given;
use crate::process::{cpu_seconds, thread_cpu_seconds};

const HELP: &str = "\
Usage: cargo xtask shards [OPTION VALUE]...

Needs root, and control groups of version 1. Measures QUORATE_BIN, or builds the server with --release.

  --shards N       the number of shards to compare with one [default: 4]
  --nodes N        nodes of each cluster [default: 1]
  --keyspaces N    keyspaces that receive puts [default: 32]
  --ranges N       data ranges of each keyspace; with 1, it is not split [default: 1]
  --millicores N   CPU time of each core thread, in thousandths of a core [default: 30]
  --clients N      concurrent clients, for any number of shards [default: 256]
  --rounds N       loads of each cluster; the table has their medians [default: 3]
  --seconds N      length of each load [default: 8]
  --dir PATH       parent directory of the data [default: the system's temporary directory]
";

/// The length of an unmeasured load before each measured one. It wakes the ranges.
const WARM_SECONDS: u64 = 1;

/// The number of keys in all keyspaces together.
const KEYS: u64 = 10_000;

struct Options {
    shards: usize,
    nodes: usize,
    keyspaces: u64,
    ranges: u64,
    millicores: u64,
    clients: u64,
    rounds: usize,
    seconds: u64,
    dir: PathBuf,
}

impl Options {
    fn parse(args: &[String]) -> Result<Self> {
        let mut given = Given::parse(args, HELP)?;
        let options = Self {
            shards: given.number("--shards", 4)?,
            nodes: given.number("--nodes", 1)?,
            keyspaces: given.number("--keyspaces", 32)?,
            ranges: given.number("--ranges", 1)?,
            millicores: given.number("--millicores", 30)?,
            clients: given.number("--clients", 256)?,
            rounds: given.number("--rounds", 3)?,
            seconds: given.number("--seconds", 8)?,
            dir: given.path("--dir", std::env::temp_dir),
        };
        given.finish()?;
        ensure!(options.rounds > 0, "--rounds must be 1 or more");
        Ok(options)
    }
}

/// The result of one load. CPU times are for one put, on all nodes together.
struct Figures {
    puts_per_s: f64,
    p99_ms: f64,
    core_cpu_us: f64,
    process_cpu_us: f64,
}

/// Runs the task.
///
/// # Errors
/// If a node does not start, a control group cannot be created, or a put fails.
pub(crate) fn run(args: &[String]) -> Result<()> {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        print!("{HELP}");
        return Ok(());
    }
    let options = Options::parse(args)?;
    let program = Program::new(xtask::e2e::published_server()?, false);
    let one = Testbed::start(&options, &program, 1)?;
    let many = Testbed::start(&options, &program, options.shards)?;
    let mut of_one = Vec::new();
    let mut of_many = Vec::new();
    for _ in 0..options.rounds {
        of_one.push(one.measure()?);
        of_many.push(many.measure()?);
    }

    let Options { shards, keyspaces, ranges, millicores, .. } = options;
    let mut table = Table(String::new());
    table.title(&format!(
        "1 and {shards} shards, {keyspaces} keyspaces of {ranges} ranges, {millicores} millicores for each core thread"
    ));
    let mut compare = |what: &str, figure: fn(&Figures) -> f64, digits| {
        let medians = [median(&of_one, figure), median(&of_many, figure)];
        table.row(what, &medians, digits);
        table.row("  relative to one shard", &[medians[1] / medians[0]], 2);
    };
    compare("puts/s", |load| load.puts_per_s, 0);
    compare("p99, ms", |load| load.p99_ms, 0);
    compare("CPU time per put in the core threads, us", |load| load.core_cpu_us, 1);
    compare("CPU time per put in all threads, us", |load| load.process_cpu_us, 1);
    print!("{}", table.0);
    Ok(())
}

fn median(loads: &[Figures], figure: fn(&Figures) -> f64) -> f64 {
    let mut all: Vec<f64> = loads.iter().map(figure).collect();
    all.sort_by(f64::total_cmp);
    all[all.len() / 2]
}

/// A cluster with the keyspaces `bench-1` and so on.
struct Testbed<'a> {
    options: &'a Options,
    /// It is dropped first, because only empty control groups can be removed.
    cluster: Cluster,
    core_threads: Vec<u32>,
    limits: Vec<CpuLimit>,
}

impl<'a> Testbed<'a> {
    fn start(options: &'a Options, program: &Program, shards: usize) -> Result<Self> {
        // A limited thread must not count as stalled.
        let flags = ["--log-level=warn", "--heartbeat-interval=300", "--election-timeout=3000"];
        let program = program.clone().with(&flags).with(&[&format!("--core-threads={shards}")]);
        let mut cluster =
            Cluster::spawn_in(&options.dir, &program, options.nodes, |_| {}, |_| Ok(()))?;
        cluster.wait_ready()?;
        let mut bed = Self { options, cluster, core_threads: Vec::new(), limits: Vec::new() };
        let names: Vec<_> = (1..=options.keyspaces).map(|nth| format!("bench-{nth}")).collect();
        let boundary = |nth| format!(" --split-at bench/{:026}", KEYS * nth / options.ranges);
        let boundaries: String = (1..options.ranges).map(boundary).collect();
        bed.call(&format!("keyspace create {}{boundaries}", names.join(" ")))?;
        for server in &bed.cluster.servers {
            for shard in 0..shards {
                let thread = server.core_thread(shard)?;
                bed.core_threads.push(thread);
                bed.limits.push(CpuLimit::of_thread(thread, options.millicores)?);
            }
        }
        Ok(bed)
    }

    fn call(&self, line: &str) -> Result<String> {
        let output = Command::new(&self.cluster.servers[0].settings.program.path)
            .args(line.split(' '))
            .args(["--command-timeout=30s", "--endpoints", &self.cluster.endpoints()])
            .output()?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    fn put_for(&self, seconds: u64) -> Result<Value> {
        let Options { keyspaces, clients, .. } = self.options;
        let line = format!(
            "bench put --keyspaces {keyspaces} --key-space {KEYS} --clients {clients} --duration {seconds}s --warm-up 0s --quiet -w json"
        );
        Ok(serde_json::from_str(&self.call(&line)?)?)
    }

    fn core_seconds(&self) -> Result<f64> {
        self.core_threads.iter().copied().map(thread_cpu_seconds).sum()
    }

    fn process_seconds(&self) -> Result<f64> {
        self.cluster.servers.iter().map(|server| cpu_seconds(pid(server)?)).sum()
    }

    fn measure(&self) -> Result<Figures> {
        self.put_for(WARM_SECONDS)?;
        let core_before = self.core_seconds()?;
        let process_before = self.process_seconds()?;
        let report = self.put_for(self.options.seconds)?;
        let number = |pointer: &str| {
            report.pointer(pointer).and_then(Value::as_f64).with_context(|| format!("no {pointer}"))
        };
        ensure!(number("/failures")? < 1.0, "puts have failed: {report}");
        let puts = number("/operations")?;
        Ok(Figures {
            puts_per_s: number("/per_second")?,
            p99_ms: number("/latency_us/p99")? / 1e3,
            core_cpu_us: (self.core_seconds()? - core_before) * 1e6 / puts,
            process_cpu_us: (self.process_seconds()? - process_before) * 1e6 / puts,
        })
    }
}
