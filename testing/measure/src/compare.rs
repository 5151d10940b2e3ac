//! `compare`: runs the same workloads on a cluster of etcd and on a cluster of quorate.
//!
//! Absolute results of a small shared machine are not reliable, but ratios within one run are. So this task measures
//! both systems in several rounds, one after the other, and alternates their order. Each round yields one ratio for
//! each figure. The tables show the median of the ratios with the lowest and the highest. If these two are on different
//! sides of 1, the tables say "no clear difference". Without a real difference, all of six rounds are on the same side
//! in only 3 % of the cases.
//!
//! All three members of a system run on one core, and the load generator runs on another. CPU time and memory of the
//! servers are the values that Linux reports, summed over the three members: `utime + stime` of `/proc/PID/stat`,
//! divided by the number of requests, and `RssAnon`, which excludes the pages of files.
//!
//! # The committed results
//!
//! With `--write`, the task stores the results of all rounds in [`results::FILE`], and replaces the chart of README.md
//! and the tables of [`PAGE`]. These follow from the file alone, and `cargo xtask sources` checks that they do. So a
//! table that was edited by hand, or is older than the file, is an error.
//!
//! If other programs used much CPU time in most rounds, the summary only says that the measurement must be repeated.
//!
//! # Caveats
//!
//! - The load generator has only one core. If it needs all of it for Quorate, the tables say that the throughput is "at
//!   least" the measured one.
//! - All servers of a system share one core. This compares the CPU time that they need, but does not show how they
//!   scale to many cores.
//! - All members receive the same number of requests, so two thirds of them arrive at a follower.
//! - At the maximum throughput of many clients, the latency follows from the throughput, because each client always
//!   waits for one response. Only the workloads with a fixed rate compare latencies under the same load.

pub(crate) mod auth;
pub(crate) mod chart;
mod cluster;
pub(crate) mod footprint;
mod machine;
mod results;
pub(crate) mod stalls;

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use xtask::e2e::published_server;
use xtask::page;
use xtask::run::{self, installed};

use crate::given::Given;
use cluster::{Cluster, Shape};
use machine::Usage;
use results::{Results, SYSTEMS};

/// What `cargo xtask compare --help` prints.
const HELP: &str = "\
Usage: cargo xtask compare [--write] [OPTION VALUE]... | --render

Measures etcd and Quorate in turns, and prints a table with the ratios. With the default options this takes about
10 minutes on two cores, after the build. Stop all other programs that use the CPU or the disk.

  --write            also store the results, and replace the chart and the tables in docs/measurements
  --render           do not measure, but write these tables again from the stored results

  --ours PATH        the binary to measure [default: $QUORATE_BIN, or quorate, built now with the profile dist]
  --theirs PATH      the binary to compare it with [default: etcd in $QUORATE_ETCD_37_DIR, where .ci/install puts it,
                     or in $PATH]
  --load PATH        the quorate binary that generates the load [default: the value of --ours]
  --rounds N         number of rounds; each measures both systems [default: 6]
  --seconds N        duration of each measurement, after one second of warm-up [default: 3]
  --only A,B         names of the workloads to run [default: all]
  --server-core N    CPU core for all servers [default: 0]
  --load-core N      CPU core for the load generator [default: 1]
  --dir PATH         parent directory of the data, on the disk to measure [default: the build directory]

A binary named quorate is started as `quorate start`, any other without a subcommand. Both receive etcd's flags.
";

const PAGE: &str = "docs/measurements/comparison.md";
/// README.md shows it.
const CHART: &str = "docs/measurements/comparison.svg";
/// What `cargo xtask e2e scale::control` has printed, in the format of [`results::FILE`].
const CONTROL_PLANES: &str = "docs/measurements/control-planes.tsv";

/// The lowest number of rounds whose results may be stored.
const STORED_ROUNDS_MIN: usize = 5;

/// How fast the clients of a workload send requests. This decides which figures are meaningful.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pace {
    /// Many clients send as many requests as possible: the throughput is meaningful.
    Maximum,
    /// One client sends as many requests as possible: throughput and latency are meaningful.
    OneClient,
    /// All clients together send requests at a fixed rate: the latency is meaningful.
    Fixed,
}

/// A workload, and the arguments of `quorate bench` that create it.
struct Workload {
    name: &'static str,
    /// The name in the chart and in the summary.
    title: &'static str,
    pace: Pace,
    load: &'static str,
    data: &'static str,
    /// Whether the clients use TLS.
    tls: bool,
}

impl Workload {
    const fn new(
        name: &'static str,
        title: &'static str,
        pace: Pace,
        load: &'static str,
        data: &'static str,
    ) -> Self {
        Self { name, title, pace, load, data, tls: false }
    }

    const fn with_tls(self) -> Self {
        Self { tls: true, ..self }
    }
}

/// 10,000 keys with values of 256 bytes. Each new cluster contains them.
const SMALL: &str = "--value-size 256 --prefix small/ --key-space 10000";
/// 1,000 keys with values of 1 KiB. Each new cluster contains them.
const LARGE: &str = "--value-size 1024 --prefix large/ --key-space 1000";

#[rustfmt::skip]
const WORKLOADS: &[Workload] = &[
    Workload::new("put-1", "put, one client", Pace::OneClient,
        "put --clients 1 --connections 3", SMALL),
    Workload::new("put-64", "put, 64 clients", Pace::Maximum,
        "put --clients 64 --connections 6", SMALL),
    Workload::new("put-1000", "put, 1,000 clients", Pace::Maximum,
        "put --clients 1000 --connections 30", SMALL),
    Workload::new("put-rate", "put, 1,000 per second", Pace::Fixed,
        "put --clients 200 --connections 6 --rate 1000", SMALL),
    Workload::new("update-64", "update like Kubernetes, 64 clients", Pace::Maximum,
        "txn --clients 64 --connections 6", SMALL),
    Workload::new("get-linearizable", "get, linearizable, 256 clients", Pace::Maximum,
        "get --clients 256 --connections 15", SMALL),
    Workload::new("get-tls", "get, linearizable, 256 clients with TLS", Pace::Maximum,
        "get --clients 256 --connections 15", SMALL).with_tls(),
    Workload::new("get-serializable", "get, serializable, 256 clients", Pace::Maximum,
        "get --clients 256 --connections 15 --serializable", SMALL),
    Workload::new("get-rate", "get, linearizable, 4,000 per second", Pace::Fixed,
        "get --clients 200 --connections 6 --rate 4000", SMALL),
    Workload::new("list-1000x1KiB", "list of 1,000 values of 1 KiB, 6 clients", Pace::Maximum,
        "range --clients 6 --connections 6 --range-keys 1000", LARGE),
    Workload::new("watch-1000", "50 events per second for 1,000 watchers", Pace::Fixed,
        "watch --watchers 1000 --streams 30 --connections 6 --rate 50", "--value-size 256"),
];

/// The command line.
struct Options {
    write: bool,
    ours: Option<PathBuf>,
    theirs: Option<PathBuf>,
    load: Option<PathBuf>,
    rounds: usize,
    seconds: u64,
    only: Vec<String>,
    server_core: usize,
    load_core: usize,
    dir: PathBuf,
}

impl Options {
    fn parse(args: &[String]) -> Result<Self> {
        let write = args.iter().any(|arg| arg == "--write");
        let args: Vec<String> = args.iter().filter(|arg| *arg != "--write").cloned().collect();
        Self::of(Given::parse(&args, HELP)?, write, (6, 3))
    }

    /// Reads the remaining options, with these defaults for `--rounds` and `--seconds`.
    fn of(mut given: Given<'_>, write: bool, (rounds, seconds): (usize, u64)) -> Result<Self> {
        let names = |names: &str| names.split(',').map(ToOwned::to_owned).collect();
        let options = Self {
            write,
            ours: given.take("--ours").map(PathBuf::from),
            theirs: given.take("--theirs").map(PathBuf::from),
            load: given.take("--load").map(PathBuf::from),
            rounds: given.number("--rounds", rounds)?,
            seconds: given.number("--seconds", seconds)?,
            only: given.take("--only").map_or_else(Vec::new, names),
            server_core: given.number("--server-core", 0)?,
            load_core: given.number("--load-core", 1)?,
            dir: given.path("--dir", run::target_dir),
        };
        given.finish()?;
        let known = |name: &String| WORKLOADS.iter().any(|workload| workload.name == name);
        if let Some(unknown) = options.only.iter().find(|name| !known(name)) {
            let names: Vec<&str> = WORKLOADS.iter().map(|workload| workload.name).collect();
            bail!("unknown workload {unknown:?}: use {}", names.join(", "));
        }
        ensure!(options.rounds > 0 && options.seconds > 0, "rounds and seconds must not be 0");
        ensure!(options.server_core != options.load_core, "servers and load need different cores");
        if write {
            ensure!(options.only.is_empty(), "--write needs all workloads: omit --only");
            ensure!(
                options.rounds >= STORED_ROUNDS_MIN,
                "--write needs at least {STORED_ROUNDS_MIN} rounds"
            );
        }
        Ok(options)
    }

    fn workloads(&self) -> impl Iterator<Item = &'static Workload> {
        WORKLOADS.iter().filter(|workload| {
            self.only.is_empty() || self.only.iter().any(|name| name == workload.name)
        })
    }
}

/// The programs of a run.
struct Programs {
    /// In the order of [`SYSTEMS`].
    servers: [PathBuf; 2],
    load: PathBuf,
}

impl Programs {
    fn find(options: &Options) -> Result<Self> {
        let ours = options.ours.clone().map_or_else(published_server, Ok)?;
        let theirs = options.theirs.clone().unwrap_or_else(|| {
            let dir = std::env::var_os("QUORATE_ETCD_37_DIR").map(PathBuf::from);
            dir.or_else(|| installed("etcd")).map_or_else(|| "etcd".into(), |dir| dir.join("etcd"))
        });
        let load = options.load.clone().unwrap_or_else(|| ours.clone());
        Ok(Self { servers: [theirs, ours], load })
    }
}

/// Runs the task.
///
/// # Errors
/// If a tool is missing, a cluster does not start, or a measurement fails.
pub(crate) fn run(args: &[String]) -> Result<()> {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        print!("{HELP}");
        return Ok(());
    }
    if args == ["--render"] {
        return write_pages();
    }
    let options = Options::parse(args)?;
    let mut results = alternate(&options, measure)?;
    results.about("rounds", &format!("{} of {} s per workload", options.rounds, options.seconds));
    // The tables must not depend on digits that the file does not contain.
    let results = Results::parse(&results.text())?;
    print!("{}", results.all_figures());
    if options.write {
        std::fs::write(run::root().join(results::FILE), results.text()).context(results::FILE)?;
        write_pages()?;
    }
    Ok(())
}

/// Measures both systems in each round.
fn alternate(
    options: &Options,
    measure: impl Fn(usize, &Programs, &Options, &mut Results) -> Result<()>,
) -> Result<Results> {
    let programs = Programs::find(options)?;
    let mut results = Results::default();
    machine::describe(&programs, &options.dir, &mut results)?;
    for round in 0..options.rounds {
        // The order of the systems alternates between rounds.
        for turn in 0..2 {
            let system = (round + turn) % 2;
            eprintln!("round {} of {}: {}", round + 1, options.rounds, SYSTEMS[system]);
            let usage = Usage::now()?;
            measure(system, &programs, options, &mut results)?;
            let percent = 100.0 * usage.cores_of_others()?;
            let advice = if percent > results::OTHERS_PERCENT_MAX { ": stop them" } else { "" };
            eprintln!("  other programs used {percent:.0} % of a core{advice}");
            results.add(results::ALL, results::OTHERS, system, percent);
        }
    }
    Ok(results)
}

/// Starts a cluster and measures all workloads once.
fn measure(
    system: usize,
    programs: &Programs,
    options: &Options,
    results: &mut Results,
) -> Result<()> {
    let shape = Shape { members: 3, is_pinned: true, flags: &[] };
    let cluster = Cluster::start(&programs.servers[system], &programs.load, options, &shape)?;
    for data in [SMALL, LARGE] {
        cluster.fill(data)?;
    }
    for workload in options.workloads() {
        let figures = cluster.measure(workload, options.seconds)?;
        eprintln!("  {:<18} {:>10.0} /s", workload.name, figures[0].1);
        for (figure, value) in figures {
            results.add(workload.name, figure, system, value);
        }
    }
    results.add_cost_of_tls(system);
    results.add(results::ALL, results::MEMORY, system, cluster.memory_mib()?);
    Ok(())
}

fn stored(file: &str) -> Result<Results> {
    let text = std::fs::read_to_string(run::root().join(file)).with_context(|| file.to_owned())?;
    Results::parse(&text).with_context(|| file.to_owned())
}

/// The generated parts of [`PAGE`] with their names, and the chart.
fn parts() -> Result<([(&'static str, String); 2], String)> {
    let results = stored(results::FILE)?;
    let rounds = "[comparison.tsv](comparison.tsv) contains the values of all rounds.";
    let all = format!("{}\n{rounds}\n", results.all_figures());
    let chart = results.chart(&stored(CONTROL_PLANES)?);
    Ok(([("summary", results.summary()), ("results", all)], chart))
}

fn write_pages() -> Result<()> {
    let (parts, chart) = parts()?;
    parts.iter().try_for_each(|(name, text)| page::replace(PAGE, name, text))?;
    std::fs::write(run::root().join(CHART), chart).context(CHART)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Options> {
        let words: Vec<String> = text.split_whitespace().map(ToOwned::to_owned).collect();
        Options::parse(&words)
    }

    #[test]
    fn the_published_results_are_not_edited_by_hand() {
        let (parts, chart) = parts().unwrap();
        let advice = format!("differs from {}: run `cargo xtask compare --render`", results::FILE);
        for (name, text) in parts {
            assert!(page::part(PAGE, name).unwrap() == text, "{PAGE}: the part {name:?} {advice}");
        }
        let published = std::fs::read_to_string(run::root().join(CHART)).unwrap();
        assert!(published == chart, "{CHART} {advice}");
    }

    #[test]
    fn parses_and_validates_options() {
        let options = parse("--rounds 2 --only put-1,update-64 --ours /x").unwrap();
        assert_eq!((options.rounds, options.ours), (2, Some(PathBuf::from("/x"))));
        assert!(parse("--write").unwrap().write);
        for wrong in [
            "--rounds",
            "--nope 1",
            "--only nope",
            "--rounds 0",
            "--load-core 0",
            "--write --rounds 2",
            "--write --only put-1",
        ] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
