//! `compare`: runs the same workloads on a cluster of etcd and on a cluster of quorate.
//!
//! Absolute results of a small shared machine are not reliable, but ratios within one run are. So this task measures
//! both systems in several rounds, one after the other, and alternates their order. Each round yields one ratio for
//! each figure. The tables show the median of the ratios with the lowest and the highest. If these two are on different
//! sides of 1, the tables say "no clear difference". Without a real difference, all of five rounds are on the same side
//! in only 6 % of the cases.
//!
//! All three members of a system run on one core, and the load generator runs on another. CPU time and memory of the
//! servers are the values that Linux reports, summed over the three members: `utime + stime` of `/proc/PID/stat`,
//! divided by the number of requests, and `RssAnon`, which excludes the pages of files.
//!
//! # The committed results
//!
//! With `--write`, the task stores the results of all rounds in a file for each [`Part`], in `testing/measure/results`. It replaces
//! the chart of README.md and the tables of [`PAGE`], which show only the main figures. These follow from the files alone, and a test
//! checks that they do. So a table that was edited by hand, or is older than the file, is an error.
//!
//! If other programs used much CPU time in most rounds, the tables only say that the measurement must be repeated.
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
pub(crate) mod lasting;
mod machine;
mod results;
mod runs;
pub(crate) mod stalls;
mod systems;
mod workloads;

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use xtask::page;
use xtask::run;

use crate::given::Given;
use cluster::Cluster;
use machine::Usage;
use results::{Column, LATENCY, MEDIAN_LATENCY, MEMORY, Results, SERVER, THROUGHPUT};
use runs::Runs;
use systems::{Programs, System};
use workloads::{BENCHMARK, KEYSPACES, OBJECTS, PARTS, Part, REQUESTS, Workload};

/// What `cargo xtask compare --help` prints.
const HELP: &str = "\
Usage: cargo xtask compare [--write] [OPTION VALUE]... | --render

Measures etcd and Quorate in turns, and prints a table with the ratios. With the default options this takes about
20 minutes on two cores, after `.ci/install compare` and the builds. Stop all other programs that use the CPU or the disk.
After each round, the build directory has a file with the results so far. If a part fails, the others still run.

  --write            also store the results, and replace the chart and the tables in docs/performance
  --render           do not measure, but write these tables again from the stored results

  --parts A,B        requests, objects, benchmark, keyspaces [default: all]
  --systems A,B      etcd, tuned, Quorate [default: all]
  --ours PATH        the binary to measure [default: $QUORATE_BIN, or quorate, built now with --release]
  --commit HASH      the commit of this binary [default: HEAD, if it is built now]
  --tuning WORDS     flags and NAME=VALUE for the tuned etcd [default: those in docs/performance/etcd.md]
  --theirs PATH      the binary to compare it with [default: etcd in $QUORATE_ETCD_37_DIR, where .ci/install puts it,
                     or in $PATH]
  --load PATH        the quorate binary that generates the load [default: the value of --ours]
  --rounds N         number of rounds of each system [default: 1 to 5, by part and system]
  --seconds N        duration of each measurement, after half a second of warm-up [default: 2]
  --objects N        number of objects in the part objects [default: 100000]
  --only A,B         names of the workloads to run [default: all]
  --server-core N    CPU core for all servers [default: 0]
  --load-core N      CPU core for the load generator [default: 1]
  --dir PATH         parent directory of the data, on the disk to measure [default: the build directory]

If the file of --theirs is named quorate, it is started as `quorate start`. All servers receive etcd's flags.
";

const PAGE: &str = "docs/performance/etcd.md";
const SIZING_PAGE: &str = "docs/performance/sizing.md";
/// README.md shows it.
const CHART: &str = "docs/performance/comparison.svg";
/// What `cargo xtask e2e scale::control` has printed, in the format of [`Results::text`].
const CONTROL_PLANES: &str = "testing/measure/results/control-planes.tsv";

/// The command line.
struct Options {
    write: bool,
    ours: Option<PathBuf>,
    theirs: Option<PathBuf>,
    load: Option<PathBuf>,
    commit: Option<String>,
    tuning: String,
    rounds: Option<usize>,
    seconds: u64,
    objects: u64,
    parts: Vec<String>,
    systems: Vec<String>,
    only: Vec<String>,
    server_core: usize,
    load_core: usize,
    dir: PathBuf,
}

impl Options {
    fn parse(args: &[String]) -> Result<Self> {
        let write = args.iter().any(|arg| arg == "--write");
        let args: Vec<String> = args.iter().filter(|arg| *arg != "--write").cloned().collect();
        Self::of(Given::parse(&args, HELP)?, write, (None, 2))
    }

    /// Reads the remaining options, with these defaults for `--rounds` and `--seconds`.
    fn of(
        mut given: Given<'_>,
        write: bool,
        (rounds, seconds): (Option<usize>, u64),
    ) -> Result<Self> {
        let names = |names: &str| names.split(',').map(ToOwned::to_owned).collect();
        let options = Self {
            write,
            ours: given.take("--ours").map(PathBuf::from),
            theirs: given.take("--theirs").map(PathBuf::from),
            load: given.take("--load").map(PathBuf::from),
            commit: given.take("--commit").map(ToOwned::to_owned),
            tuning: given.take("--tuning").unwrap_or(systems::TUNING).to_owned(),
            rounds: given
                .take("--rounds")
                .map(str::parse)
                .transpose()
                .context("--rounds")?
                .or(rounds),
            seconds: given.number("--seconds", seconds)?,
            objects: given.number("--objects", 100_000)?,
            parts: given.take("--parts").map_or_else(Vec::new, names),
            systems: given.take("--systems").map_or_else(Vec::new, names),
            only: given.take("--only").map_or_else(Vec::new, names),
            server_core: given.number("--server-core", 0)?,
            load_core: given.number("--load-core", 1)?,
            dir: given.path("--dir", run::target_dir),
        };
        given.finish()?;
        options.validate()?;
        Ok(options)
    }

    fn validate(&self) -> Result<()> {
        let workloads = PARTS.iter().flat_map(|part| part.workloads);
        for (given, known) in [
            (&self.only, workloads.map(|workload| workload.name).collect()),
            (&self.parts, PARTS.map(|part| part.name).to_vec()),
            (&self.systems, System::ALL.map(System::name).to_vec()),
        ] {
            for name in given {
                ensure!(
                    known.contains(&name.as_str()),
                    "unknown name {name:?}: use {}",
                    known.join(", ")
                );
            }
        }
        ensure!(self.rounds != Some(0) && self.seconds > 0, "rounds and seconds must not be 0");
        ensure!(self.server_core != self.load_core, "servers and load need different cores");
        if self.write {
            ensure!(
                self.only.is_empty() && self.systems.is_empty(),
                "--write needs whole parts: omit --only and --systems"
            );
            ensure!(
                self.ours.is_none() || self.commit.is_some(),
                "--write with --ours needs --commit"
            );
            for (_, least) in self.parts().flat_map(|part| part.rounds) {
                ensure!(
                    self.rounds.is_none_or(|rounds| rounds >= *least),
                    "--write needs at least {least} rounds"
                );
            }
        }
        Ok(())
    }

    fn parts(&self) -> impl Iterator<Item = &'static Part> {
        PARTS
            .iter()
            .filter(|part| selects(&self.parts, part.name) && self.workloads(part).next().is_some())
    }

    fn workloads(&self, part: &Part) -> impl Iterator<Item = &'static Workload> {
        part.workloads.iter().filter(|workload| selects(&self.only, workload.name))
    }

    /// The systems of a round. Their order alternates between rounds.
    fn turns(&self, defaults: &[(System, usize)], round: usize) -> Vec<System> {
        let mut turns = Vec::new();
        for (system, rounds) in defaults {
            if selects(&self.systems, system.name()) && round < self.rounds.unwrap_or(*rounds) {
                turns.push(*system);
            }
        }
        if round % 2 == 1 {
            turns.reverse();
        }
        turns
    }
}

/// An empty list selects all names.
fn selects(list: &[String], name: &str) -> bool {
    list.is_empty() || list.iter().any(|listed| listed == name)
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
    systems::go_programs()?;
    let programs = Programs::find(&options)?;
    let description = machine::describe(&programs, &options)?;
    let mut failed = Vec::new();
    for part in options.parts() {
        if let Err(error) = run_part(part, &programs, &options, description.clone()) {
            eprintln!("the part {} has failed: {error:#}", part.name);
            failed.push(part.name);
        }
    }
    ensure!(failed.is_empty(), "repeat with --parts {}", failed.join(","));
    Ok(())
}

fn run_part(
    part: &Part,
    programs: &Programs,
    options: &Options,
    mut results: Results,
) -> Result<()> {
    if options.turns(part.rounds, 0).contains(&System::TunedEtcd) {
        results.about("tuned", &format!("`{} --listen-client-http-urls`", options.tuning));
    }
    results.about(
        "options",
        &format!("`--seconds {} --objects {}`", options.seconds, options.objects),
    );
    let so_far = run::target_dir().join(part.file.rsplit('/').next().unwrap_or(part.file));
    for round in 0.. {
        let turns = options.turns(part.rounds, round);
        if turns.is_empty() {
            break;
        }
        for system in turns {
            turn(round, system, &mut results, |results| {
                measure(part, system, programs, options, results)
            })?;
        }
        std::fs::write(&so_far, results.text())?;
    }
    // The tables must not depend on digits that the file does not contain.
    println!("{}", Results::parse(&results.text())?.all_figures(part));
    if options.write {
        std::fs::write(run::root().join(part.file), results.text()).context(part.file)?;
        write_pages()?;
    }
    Ok(())
}

/// Measures etcd and Quorate in each round.
fn alternate(
    options: &Options,
    measure: impl Fn(System, &Programs, &Options, &mut Results) -> Result<()>,
) -> Result<Results> {
    let programs = Programs::find(options)?;
    let mut results = machine::describe(&programs, options)?;
    for round in 0..options.rounds.unwrap_or(1) {
        for system in options.turns(&[(System::Etcd, 1), (System::Quorate, 1)], round) {
            turn(round, system, &mut results, |results| {
                measure(system, &programs, options, results)
            })?;
        }
    }
    Ok(results)
}

/// Measures one system, and records the CPU time that other programs used meanwhile.
fn turn(
    round: usize,
    system: System,
    results: &mut Results,
    measure: impl FnOnce(&mut Results) -> Result<()>,
) -> Result<()> {
    eprintln!("round {}: {}", round + 1, system.name());
    let usage = Usage::now()?;
    measure(results)?;
    let percent = 100.0 * usage.cores_of_others()?;
    let advice = if percent > results::OTHERS_PERCENT_MAX { ": stop them" } else { "" };
    eprintln!("  other programs used {percent:.0} % of a core{advice}");
    results.add(results::ALL, results::OTHERS, system, percent);
    Ok(())
}

/// Starts a cluster and measures all workloads of a part once.
fn measure(
    part: &Part,
    system: System,
    programs: &Programs,
    options: &Options,
    results: &mut Results,
) -> Result<()> {
    let cluster = Cluster::start(system, programs, options, &part.shape)?;
    for data in part.data {
        cluster.fill(data)?;
    }
    if part.keyspaces > 0 {
        cluster.create_keyspaces(part.keyspaces)?;
    }
    for workload in options.workloads(part).filter(|workload| !workload.omitted.contains(&system)) {
        for (figure, value) in cluster.measure(workload, options)? {
            match figure {
                THROUGHPUT => eprint!("  {:<18} {value:>10.0} /s", workload.name),
                SERVER => eprintln!(" {value:>10.1} us"),
                _ => {}
            }
            results.add(workload.name, figure, system, value);
        }
    }
    results.add_cost_of_tls(system);
    results.add(results::ALL, MEMORY, system, cluster.memory_mib()?);
    Ok(())
}

fn stored(file: &str) -> Result<Results> {
    let text = std::fs::read_to_string(run::root().join(file)).with_context(|| file.to_owned())?;
    Results::parse(&text).with_context(|| file.to_owned())
}

/// The generated sections of the documentation: the page, the name of the section, and its text.
fn sections() -> Result<[(&'static str, &'static str, String); 5]> {
    let speed = [
        Column::value("Quorate, requests/s", THROUGHPUT),
        Column::ratio("against etcd", THROUGHPUT, System::Etcd),
        Column::ratio("against tuned", THROUGHPUT, System::TunedEtcd),
    ];
    let cost = [
        Column::ratio("CPU time", SERVER, System::Etcd),
        Column::ratio("p99 latency", LATENCY, System::Etcd),
    ];
    let objects = [
        Column::ratio("CPU time against etcd", SERVER, System::Etcd),
        Column::ratio("against tuned", SERVER, System::TunedEtcd),
    ];
    let active = [
        Column::value("median, ms", MEDIAN_LATENCY),
        Column::value("p99, ms", LATENCY),
        Column::value("CPU time, µs", SERVER),
        Column::value("memory of all nodes, MiB", MEMORY),
    ];
    let requests = stored(REQUESTS.file)?;
    let bursts = requests.overview(&REQUESTS, &[&speed[..], &cost].concat());
    let keyspaces = stored(KEYSPACES.file)?;
    Ok([
        (PAGE, "lasting", stored(lasting::FILE)?.lasting(&Runs::stored()?)),
        (PAGE, "bursts", bursts + &requests.final_memory()),
        (PAGE, "benchmark", stored(BENCHMARK.file)?.overview(&BENCHMARK, &speed)),
        (PAGE, "objects", stored(OBJECTS.file)?.overview(&OBJECTS, &objects)),
        (SIZING_PAGE, "active", keyspaces.overview(&KEYSPACES, &active) + &keyspaces.origin()),
    ])
}

fn chart() -> Result<String> {
    Ok(stored(REQUESTS.file)?.chart(&Runs::stored()?, &stored(CONTROL_PLANES)?))
}

fn write_pages() -> Result<()> {
    for (page, name, text) in sections()? {
        page::replace(page, name, &text)?;
    }
    std::fs::write(run::root().join(CHART), chart()?).context(CHART)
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
        let advice = "differs from the stored results: run `cargo xtask compare --render`";
        for (page, name, text) in sections().unwrap() {
            assert!(page::part(page, name).unwrap() == text, "{page}: the part {name:?} {advice}");
        }
        let published = std::fs::read_to_string(run::root().join(CHART)).unwrap();
        assert!(published == chart().unwrap(), "{CHART} {advice}");
    }

    #[test]
    fn the_readme_states_the_ratios_of_all_runs() {
        let readme = std::fs::read_to_string(run::root().join("README.md")).unwrap();
        let runs = Runs::stored().unwrap();
        for (setup, words) in [("plain", "with one range"), ("split", "in a split keyspace")] {
            let claim = format!("{} {words}", runs.text(setup).unwrap());
            assert!(readme.contains(&claim), "README.md must say {claim:?}");
        }
    }

    #[test]
    fn the_comparison_describes_one_commit() {
        let lasting = stored(lasting::FILE).unwrap();
        for part in [&REQUESTS, &OBJECTS, &BENCHMARK] {
            assert_eq!(stored(part.file).unwrap().commit(), lasting.commit(), "{}", part.file);
        }
    }

    #[test]
    fn the_order_alternates_and_variants_have_fewer_rounds() {
        let turns =
            |round| parse("--systems etcd,Quorate,tuned").unwrap().turns(OBJECTS.rounds, round);
        assert_eq!(turns(0), [System::TunedEtcd, System::Etcd, System::Quorate]);
        assert_eq!(turns(1), [System::Quorate, System::Etcd]);
        assert_eq!(turns(3), []);
    }

    #[test]
    fn parses_and_validates_options() {
        let options = parse("--rounds 2 --only put-1,update-64 --ours /x").unwrap();
        assert_eq!((options.rounds, options.ours), (Some(2), Some(PathBuf::from("/x"))));
        assert!(parse("--write").unwrap().write);
        for wrong in [
            "--rounds",
            "--nope 1",
            "--only nope",
            "--rounds 0",
            "--load-core 0",
            "--write --rounds 2",
            "--write --only put-1",
            "--write --systems etcd",
            "--write --ours /x",
            "--parts nope",
        ] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
