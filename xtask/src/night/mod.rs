//! `cargo xtask night`: everything that takes too long for every change.
//!
//! The night is a list of *jobs* with fixed sizes, which together must fit into 150 minutes on two cores. Each job notes that it
//! has passed for the present version of the code, and is skipped from then on. So a run continues where an earlier one
//! stopped. The file xtask/results/night.tsv keeps the latest result of each job.
//!
//! Tests with real processes often wait, and five long builds are needed besides. So these builds start at once, with the lowest
//! priority, and the jobs that need them run last.

mod qualification;
mod results;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use self::results::Results;
use crate::passed::{Checkout, Memory, RESULTS};
use crate::release::{AMD64, Bundle, STORE};
use crate::run::{Task, builder, cargo, cores, program, root};
use crate::runner::{self, Environment, Finished, Runner};
use crate::suite::{self, Suite, Test, Tier};
use crate::{ci, e2e, formats, fuzz, macos, package, readme, release, variants};

const HELP: &str = "\
Usage: cargo xtask night [--only TEXT,...] [--minutes N]

Runs what `cargo xtask ci` leaves out or skips: all broken variants, all searches, all end-to-end tests,
the packages, fuzzing, faults on real processes, and new seeds for the simulators. It writes the result of each
job into xtask/results/night.tsv. Commit first: results are recorded by commit.

A job that has passed is not repeated until the code changes, so several short runs do as well as a long one.

  --only TEXT,...   run only the jobs whose name contains one of these texts, for example after a fix
  --minutes N       begin no job after N minutes; all end-to-end tests count as one job here

The night needs root and other software: run `.ci/install night` first.
";

/// The seeds of the Raft core for each processor. Its test demands the rare events only from 2,000 seeds on.
const RAFT_SEEDS: u64 = 2_500;
/// A program of a job hangs if it takes longer, even on a machine that is ten times slower than ours.
const PROGRAM_TIME_MAX: Duration = Duration::from_secs(3 * 60 * 60);
/// A build in the background may get no CPU time for most of the night.
const BUILD_TIME_MAX: Duration = Duration::from_secs(24 * 60 * 60);
const FUZZ_SECONDS: &str = "10";
const FAULTS_MINUTES: &str = "3";
/// Many end-to-end tests of the night move much data, so fewer of them run together than in `cargo xtask ci`.
const END_TO_END_AT_ONCE: usize = 4;

/// The modules of end-to-end tests that also run against the binary in the packages. They compare it with etcd.
const FOR_PUBLISHED_BINARY: [&str; 4] = [
    "e2e::etcd_api::differential",
    "e2e::etcd_api::etcdctl",
    "e2e::etcd_api::gateway",
    "e2e::etcd_api::watch",
];

/// A list of jobs with its table of results: the night, or the [`qualification`] of a release.
struct Series {
    help: &'static str,
    results: Results,
    job_names: fn(&Suite) -> Vec<String>,
    run_jobs: fn(&mut Night<'_>) -> Result<()>,
}

const NIGHT: Series = Series {
    help: HELP,
    results: Results { file: "xtask/results/night.tsv", task: "night" },
    job_names,
    run_jobs: |night| night.run_jobs(),
};

/// The name of a job, and a function that does it and returns what it has covered.
type Job = (&'static str, fn(&Night<'_>) -> Result<String>);

/// The jobs that need no long build. The jobs that consist of tests are in [`test_jobs`].
const JOBS: [Job; 11] = [
    ("broken variants", |night| Ok(format!("{} caught", variants::run(night.suite, true)?))),
    ("seeds of the Raft core", |night| night.raft_seeds()),
    ("faults on real processes", |night| night.faults(&["--members", "3"], "3 members")),
    ("faults while nodes join and leave", |night| {
        night.faults(&["--members", "5", "--keyspace", "yes"], "5 nodes")
    }),
    ("faults in a split keyspace", |night| {
        night.faults(&["--members", "6", "--ranges", "12"], "12 ranges on 6 nodes")
    }),
    ("faults with everything at once", |night| {
        night.faults(&["--everything", "yes"], "all features on 3 nodes")
    }),
    ("plain cargo test", |_| {
        // Here the tests of a crate share one process, unlike in all other tasks.
        cargo(&["test", "--locked", "--quiet"]).supervised(PROGRAM_TIME_MAX).run()?;
        Ok("the store and the libraries".to_owned())
    }),
    ("macOS", |_| macos::check().map(|compiler| format!("cargo check with {compiler}"))),
    ("links in the documentation", |_| ci::documentation().map(|()| "all crates".to_owned())),
    ("generated code", |_| ci::generated_code().map(|()| "all messages".to_owned())),
    ("packaged libraries", |_| package::run().map(|()| "a store that is killed".to_owned())),
];

/// A build that takes minutes, and the jobs that need it.
///
/// Each job also runs the build itself, which reports the errors of the one in the background.
struct LongBuild {
    task: fn() -> Task,
    jobs: &'static [Job],
}

const LONG_BUILDS: [LongBuild; 5] = [
    LongBuild {
        task: suite::fast_simulator_build,
        jobs: &[
            // A run of this size must contain all kinds of events, except for rare ones.
            ("seeds of whole clusters", |_| seeds(&[], 1_000)),
            ("seeds with moves", |_| seeds(&["--moves"], 100)),
            ("seeds with split keyspaces", |_| seeds(&["--split"], 100)),
            ("seeds with splits and merges", |_| seeds(&["--split-merge"], 200)),
            ("seeds with backups", |_| seeds(&["--split-merge", "--backups"], 100)),
            ("seeds with upgrades", |_| seeds(&["--split-merge", "--upgrade"], 100)),
        ],
    },
    LongBuild {
        task: formats::baseline_build,
        jobs: &[("upgrade from the baseline", |night| night.upgrade_from_baseline())],
    },
    LongBuild {
        task: fuzz::build,
        jobs: &[("fuzzing", |_| {
            fuzz::run(&["--seconds", FUZZ_SECONDS].map(str::to_owned))?;
            Ok(format!("{FUZZ_SECONDS} s for each decoder"))
        })],
    },
    LongBuild {
        task: e2e::release_build,
        jobs: &[("the README and getting started", |_| {
            Ok(format!("{} commands", readme::run(readme::Extent::All)?))
        })],
    },
    LongBuild {
        task: || Bundle::compilation(STORE, AMD64),
        jobs: &[
            ("packages and runbooks", |_| {
                release::task(&["store", "deb", "image", "--arch", "amd64"].map(str::to_owned))?;
                test_packages()
            }),
            ("the published binary", |night| night.published_binary()),
        ],
    },
];

/// Tests the packages that `cargo xtask release` has built.
fn test_packages() -> Result<String> {
    builder(root().join("packaging/test"), &[]).supervised(PROGRAM_TIME_MAX).run()?;
    Ok("Debian package, install guide, runbooks, image".to_owned())
}

fn seeds(options: &[&str], count: u64) -> Result<String> {
    ci::simulation(&suite::fast_simulator()?, options, count)?
        .supervised(PROGRAM_TIME_MAX)
        .run()?;
    Ok(format!("{count} seeds"))
}

/// Runs one test several times at once, each with its own variables.
fn run_in_parts(
    test: &Test,
    name: &str,
    parts: u64,
    variables: impl Fn(u64) -> Result<Environment> + Sync,
) -> Result<()> {
    let run_part = &|part: u64| {
        let directory = Runner::default().directory.join(format!("{name}-{part}"));
        let runner = Runner { environment: variables(part)?, directory, ..Runner::default() };
        Runner { time_max: PROGRAM_TIME_MAX, ..runner }.check(vec![test]).map(drop)
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..parts).map(|part| scope.spawn(move || run_part(part))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().ok().context("a thread panicked")?)
    })
}

/// The tests that `cargo xtask ci` may skip, by job: one job for each crate, and for each module of end-to-end tests.
fn test_jobs(suite: &Suite) -> BTreeMap<String, Vec<&Test>> {
    let mut jobs = BTreeMap::<String, Vec<&Test>>::new();
    let is_slow = |test: &Test| matches!(test.tier, Tier::Ci | Tier::Night);
    for test in suite.select(|test| is_slow(test) && !variants::is_search(test)) {
        let name = if test.is_end_to_end() {
            test.module()
        } else {
            format!("slow tests of {}", test.package())
        };
        jobs.entry(name).or_default().push(test);
    }
    jobs
}

fn job_names(suite: &Suite) -> Vec<String> {
    let commands = JOBS.iter().chain(LONG_BUILDS.iter().flat_map(|build| build.jobs));
    commands.map(|(name, _)| (*name).to_owned()).chain(test_jobs(suite).into_keys()).collect()
}

/// Prints how many commits ago each job has run.
pub(crate) fn print_ages(suite: &Suite) -> Result<()> {
    print!("\n{}", NIGHT.results.ages(&job_names(suite))?);
    Ok(())
}

#[derive(Debug, Default)]
struct Options {
    /// Parts of the names of the jobs to run; all jobs if there are none.
    only: Vec<String>,
    /// No job begins later.
    deadline: Option<Instant>,
}

impl Options {
    fn parse(args: &[String], help: &str) -> Result<Self> {
        let mut options = Self::default();
        for option in args.chunks(2) {
            match option {
                [name, value] if name == "--minutes" => {
                    let minutes: u32 = value.parse().context("--minutes needs a number")?;
                    options.deadline = Some(Instant::now() + Duration::from_secs(60) * minutes);
                }
                [name, value] if name == "--only" => {
                    ensure!(
                        !value.split(',').any(str::is_empty),
                        "--only {value:?} has an empty text"
                    );
                    options.only.extend(value.split(',').map(str::to_owned));
                }
                _ => bail!("{} is not an option with a value\n\n{help}", option[0]),
            }
        }
        Ok(options)
    }

    fn selects(&self, job: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|text| job.contains(text))
    }
}

pub(crate) fn run(args: &[String]) -> Result<()> {
    run_series(&NIGHT, args)
}

/// `cargo xtask qualify`
pub(crate) fn qualify(args: &[String]) -> Result<()> {
    run_series(&qualification::SERIES, args)
}

fn run_series(series: &Series, args: &[String]) -> Result<()> {
    if crate::asks_for_help(args) {
        print!("{}", series.help);
        return Ok(());
    }
    let options = Options::parse(args, series.help)?;
    let checkout = Checkout::now()?;
    let Checkout { changes, variables, .. } = &checkout;
    ensure!(
        changes.is_empty(),
        "commit first: results are recorded by commit\n{}",
        changes.join("\n")
    );
    ensure!(variables.is_empty(), "unset {}: the jobs have fixed settings", variables.join(", "));
    // Otherwise a damaged file would be noticed only when the first job has ended.
    series.results.read()?;
    let begun = Instant::now();
    let suite = Suite::full()?;
    let jobs = (series.job_names)(&suite);
    let results = series.results;
    if let Some(text) = options.only.iter().find(|text| !jobs.iter().any(|job| job.contains(*text)))
    {
        bail!("no job has {text:?} in its name. The jobs are:\n  {}", jobs.join("\n  "));
    }
    let mut memories = BTreeMap::new();
    for job in jobs {
        let memory =
            checkout.memory(&format!("{} {}", results.task, job.replace("::", " ")), &[])?;
        memories.insert(job, memory);
    }
    let mut night =
        Night { suite: &suite, results, options, checkout, memories, begun, failed: Vec::new() };
    println!("{} of {} jobs must run.", night.open_jobs(), night.memories.len());
    (series.run_jobs)(&mut night)?;
    println!("\nThe jobs took {} minutes.", begun.elapsed().as_secs().div_ceil(60));
    night.verdict()
}

/// A run of a [`Series`].
struct Night<'a> {
    suite: &'a Suite,
    results: Results,
    options: Options,
    /// The code under test.
    checkout: Checkout,
    /// For each job, whether it has passed for this version of the code.
    memories: BTreeMap<String, Memory>,
    begun: Instant,
    failed: Vec<String>,
}

impl<'a> Night<'a> {
    fn run_jobs(&mut self) -> Result<()> {
        let (end_to_end, of_crates): (BTreeMap<_, _>, _) =
            test_jobs(self.suite).into_iter().partition(|(_, tests)| tests[0].is_end_to_end());
        let mut builds = Vec::new();
        for LongBuild { task, jobs } in LONG_BUILDS {
            // With a deadline, the run may end before the jobs begin.
            let is_needed =
                self.options.deadline.is_none() && jobs.iter().any(|(name, _)| self.is_open(name));
            builds.push((
                is_needed
                    .then(|| task().supervised(BUILD_TIME_MAX).start_when_idle())
                    .transpose()?,
                jobs,
            ));
        }
        for job in &JOBS {
            self.run_command(job)?;
        }
        self.run_tests("slow tests", of_crates, |_| {
            Ok(Runner { environment: e2e::tools()?, ..Runner::default() })
        })?;
        self.run_tests("end to end", end_to_end, |night| {
            night.end_to_end_runner(&e2e::server(night.suite)?)
        })?;
        for (build, jobs) in builds {
            if let Some(mut build) = build {
                println!("\nWaiting for the build of the job {:?}", jobs[0].0);
                let _the_job_reports_errors = build.wait()?;
            }
            jobs.iter().try_for_each(|job| self.run_command(job))?;
        }
        Ok(())
    }

    fn end_to_end_runner(&self, server: &Path) -> Result<Runner> {
        let mut runner = e2e::runner(self.suite, server)?;
        // The hostile tenant uses the seeds of this commit.
        runner.environment.push(("QUORATE_HOSTILE_SEED", ci::first_seed()?.to_string().into()));
        Ok(Runner { at_once: END_TO_END_AT_ONCE, ..runner })
    }

    /// Whether the user has selected a job that has not passed yet, or whose result is no longer in the table.
    fn is_open(&self, job: &str) -> bool {
        let commit = self.memories[job].commit();
        self.options.selects(job)
            && !commit.is_some_and(|commit| self.results.has_passed(job, &commit))
    }

    fn open_jobs(&self) -> usize {
        self.memories.keys().filter(|job| self.is_open(job)).count()
    }

    fn may_begin(&self, job: &str) -> bool {
        self.is_open(job) && self.options.deadline.is_none_or(|at| Instant::now() < at)
    }

    fn run_command(&mut self, (name, command): &Job) -> Result<()> {
        if !self.may_begin(name) {
            return Ok(());
        }
        println!("\n== {name} ==");
        let begun = Instant::now();
        let result = command(self);
        self.record(name, result, begun.elapsed())
    }

    /// Runs the tests of several jobs together, and records each job when its last test ends.
    fn run_tests(
        &mut self,
        title: &str,
        mut jobs: BTreeMap<String, Vec<&'a Test>>,
        runner: impl FnOnce(&Self) -> Result<Runner>,
    ) -> Result<()> {
        jobs.retain(|name, _| self.may_begin(name));
        if jobs.is_empty() {
            return Ok(());
        }
        println!("\n== {title} ==");
        let tests = jobs.values().flatten().copied().collect();
        // One job ends after the other, so an interrupted run has recorded most of its work.
        let runner = Runner { keeps_order: true, ..runner(self)? };
        runner.run(tests, |finished| {
            let Some(last) = finished.last() else { return Ok(()) };
            let job = jobs.iter().find(|(_, tests)| last.is_one_of(tests));
            let (name, tests) = job.context("a test without a job")?;
            let own: Vec<&Finished<'_>> =
                finished.iter().filter(|result| result.is_one_of(tests)).collect();
            if own.len() < tests.len() {
                return Ok(());
            }
            let took = own.iter().map(|result| result.took).sum();
            let plural = if tests.len() == 1 { "" } else { "s" };
            let covered = format!("{} test{plural}", tests.len());
            self.record(name, runner::all_passed(own).map(|()| covered), took)
        })?;
        Ok(())
    }

    /// Updates the table at once, so that an interrupted run keeps its results.
    fn record(&mut self, job: &str, result: Result<String>, took: Duration) -> Result<()> {
        // Several jobs compile from the work tree.
        ensure!(
            Checkout::now()? == self.checkout,
            "the code has changed: use another clone for the night"
        );
        let covered = match result {
            Ok(covered) => {
                self.memories[job].note()?;
                Some(covered)
            }
            Err(error) => {
                println!("FAILED {job}: {error:#}");
                self.memories[job].forget()?;
                self.failed.push(job.to_owned());
                None
            }
        };
        let row = results::Row {
            covered,
            commit: self.checkout.commit[..8].to_owned(),
            seconds: took.as_secs(),
        };
        self.results.record(job, row, |name| self.memories.contains_key(name))?;
        let (minutes, failed) = (self.begun.elapsed().as_secs() / 60, self.failed.len());
        let left = self.open_jobs() - failed;
        println!("minute {minutes}: {job} has ended; {left} jobs left, {failed} failed");
        Ok(())
    }

    fn verdict(&self) -> Result<()> {
        ensure!(self.failed.is_empty(), "these jobs have failed: {}", self.failed.join(", "));
        let open = self.open_jobs();
        ensure!(open == 0, "the time is over, and {open} jobs have not run: repeat the command");
        println!("All selected jobs have passed. Commit the results in {RESULTS}");
        Ok(())
    }

    /// All other jobs test a server with the profile `checked`. This one tests the static binary of the packages.
    fn published_binary(&self) -> Result<String> {
        let runner = e2e::runner(self.suite, &Bundle::build(STORE, AMD64)?.binary())?;
        let is_wanted = |test: &Test| {
            test.is_end_to_end() && FOR_PUBLISHED_BINARY.contains(&test.module().as_str())
        };
        let count = runner.check(self.suite.select(is_wanted))?;
        Ok(format!("{count} comparisons with etcd"))
    }

    /// The tests of upgrades otherwise use one binary as both releases. Here the previous release is a build of the baseline.
    fn upgrade_from_baseline(&self) -> Result<String> {
        let commit = formats::check_out_baseline()?;
        formats::baseline_build().supervised(PROGRAM_TIME_MAX).run()?;
        let mut runner = e2e::runner(self.suite, &e2e::server(self.suite)?)?;
        runner.environment.push(("QUORATE_BASELINE_BIN", formats::baseline_server().into()));
        let is_wanted =
            |test: &Test| test.module() == "e2e::upgrades::rolling" && test.tier == Tier::Night;
        let count = runner.check(self.suite.select(is_wanted))?;
        Ok(format!("{count} tests from {commit:.8}"))
    }

    /// The test of the Raft core runs its seeds one after the other, so each core gets a process with seeds of its own.
    fn raft_seeds(&self) -> Result<String> {
        let test = self.suite.test("raft::simulation::every_property_holds_in_every_seed")?;
        let first = ci::first_seed()?;
        let parts = cores() as u64;
        run_in_parts(test, "raft-seeds", parts, |part| {
            Ok(vec![
                ("RAFT_FIRST_SEED", (first + part * RAFT_SEEDS).to_string().into()),
                ("RAFT_SEEDS", RAFT_SEEDS.to_string().into()),
            ])
        })?;
        Ok(format!("{} seeds", parts * RAFT_SEEDS))
    }

    fn faults(&self, options: &[&str], cluster: &str) -> Result<String> {
        let blackbox = self.suite.program("blackbox")?.to_string_lossy();
        program(&blackbox, &[&["--minutes", FAULTS_MINUTES], options].concat())
            .env(e2e::SERVER, e2e::server(self.suite)?)
            .supervised(PROGRAM_TIME_MAX)
            .run()?;
        Ok(format!("{FAULTS_MINUTES} minutes with {cluster}"))
    }
}
