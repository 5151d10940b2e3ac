//! `cargo xtask night`: everything that takes too long for every change.
//!
//! Each job notes that it has passed for the present version of the code, and is skipped from then on. So a run continues
//! where an earlier one stopped. When all jobs have passed, the rest of the time goes to new seeds for the simulators. The
//! table in docs/internals/verification.md keeps the latest result of each job.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::ci::{self, LAB};
use crate::passed::Memory;
use crate::run::program;
use crate::runner::{self, Built, Run, TestBinary};
use crate::{e2e, fuzz, page, variants};

const HELP: &str = "\
Usage: cargo xtask night [--minutes N] [--only TEXT]

Runs for about N minutes (default: 60) what `cargo xtask ci` leaves out: all broken variants, the lab, all end-to-end tests
on the published binary, fuzzing, faults on real processes, and as many new simulator seeds as there is time for.

A job that has passed is not repeated until the code changes, so several short runs do as well as a long one. With
--only, this runs only the jobs whose name contains the text, for example after a failure was fixed. Commit
first: results are recorded by commit. The end-to-end tests need root and other software: see .ci/install.
";

const PAGE: &str = "docs/internals/verification.md";
/// Seeds in one batch, and how many to reach for one version of the code.
const CORE_SEEDS: (u64, u64) = (5_000, 100_000);
const CLUSTER_SEEDS: (u64, u64) = (500, 10_000);
const FUZZ_SECONDS: &str = "20";
const FAULTS_MINUTES: &str = "10";

/// What the jobs work with.
struct Night {
    built: Built,
    server: PathBuf,
    commit: String,
    deadline: Instant,
    /// Run only jobs whose name contains this text.
    only: String,
    failed: Vec<String>,
    /// Rows of the page by their first column.
    results: BTreeMap<String, String>,
}

pub(crate) fn run(args: &[String]) -> Result<()> {
    let (mut minutes, mut only) = (60, String::new());
    for option in args.chunks(2) {
        match option {
            [name, value] if name == "--minutes" => {
                minutes = value.parse().context("--minutes needs a number")?;
            }
            [name, value] if name == "--only" => only.clone_from(value),
            _ => {
                print!("{HELP}");
                return Ok(());
            }
        }
    }
    let changes = program("git", &["status", "--porcelain"]).output()?;
    ensure!(
        changes.lines().all(|line| line.ends_with(".md")),
        "commit first: results are recorded by commit\n{changes}"
    );
    let commit = program("git", &["rev-parse", "HEAD"]).output()?.trim().to_owned();
    let deadline = Instant::now() + Duration::from_secs(60 * minutes);
    let built = runner::build()?;
    let server = e2e::published_server()?;
    let results = page::rows(PAGE, "night")?;
    let mut night = Night { built, server, commit, deadline, only, failed: Vec::new(), results };
    night.fixed_jobs()?;
    night.seeds()?;
    ensure!(night.failed.is_empty(), "failed: {}", night.failed.join(", "));
    println!("\nevery job that ran has passed; {PAGE} has the results");
    Ok(())
}

impl Night {
    fn fixed_jobs(&mut self) -> Result<()> {
        self.job("broken variants", |night| {
            Ok(format!("{} caught", variants::run(&night.built, true)?))
        })?;
        self.job("lab", |night| {
            let selected = runner::select(&night.built.tests, LAB)?;
            let count = Run { parallel: ci::parallel(), ..Run::default() }.all(selected)?;
            Ok(format!("{} tests", count.passed))
        })?;
        // A program and a test of the same package can have the same name.
        let mut tests = BTreeMap::<String, Vec<TestBinary>>::new();
        for test in self.built.tests.clone() {
            tests.entry(format!("{}::{}", test.package, test.target)).or_default().push(test);
        }
        for (name, tests) in tests {
            self.job(&name, |night| night.with_other_software(tests))?;
        }
        self.job("packages and runbooks", |_| {
            let script = crate::run::root().join("packaging/test");
            program(&script.to_string_lossy(), &[]).run()?;
            Ok("Debian package, image, runbooks".to_owned())
        })?;
        self.job("fuzzing", |_| {
            fuzz::run(&["--seconds", FUZZ_SECONDS].map(str::to_owned))?;
            Ok(format!("{FUZZ_SECONDS} s for each decoder"))
        })?;
        self.job("faults on real processes", |night| {
            let args = ["--minutes", FAULTS_MINUTES, "--members", "3"].map(str::to_owned);
            e2e::program_with("blackbox", &args, &night.server)?;
            Ok(format!("{FAULTS_MINUTES} minutes with 3 members"))
        })?;
        self.job("faults while nodes join and leave", |night| {
            let args = ["--minutes", FAULTS_MINUTES, "--members", "5", "--keyspace", "yes"];
            e2e::program_with("blackbox", &args.map(str::to_owned), &night.server)?;
            Ok(format!("{FAULTS_MINUTES} minutes with 5 nodes"))
        })?;
        self.job("faults in a split keyspace", |night| {
            let args = ["--minutes", FAULTS_MINUTES, "--members", "6", "--ranges", "12"];
            e2e::program_with("blackbox", &args.map(str::to_owned), &night.server)?;
            Ok(format!("{FAULTS_MINUTES} minutes with 12 ranges on 6 nodes"))
        })
    }

    /// The ignored tests of these executables, with the published server.
    fn with_other_software(&self, tests: Vec<TestBinary>) -> Result<String> {
        let simulator = self.built.program("quorate-sim")?.into();
        let programs = vec![(e2e::SERVER, self.server.clone().into()), (e2e::SIMULATOR, simulator)];
        let count = e2e::run(tests, &[], programs, 1)?;
        Ok(format!("{} tests", count.passed))
    }

    /// Runs a job that has not passed for this version of the code, if there is time left.
    fn job(&mut self, name: &str, job: impl FnOnce(&Self) -> Result<String>) -> Result<()> {
        let memory = Memory::of(&format!("night {}", name.replace("::", " ")), &[])?;
        if !name.contains(&self.only) {
            return Ok(());
        }
        if memory.recall().is_some() || Instant::now() >= self.deadline {
            return Ok(());
        }
        println!("\n== {name} ==");
        let begun = Instant::now();
        match job(self) {
            // Most test executables need no other software.
            Ok(covered) if covered == "0 tests" => memory.note("")?,
            Ok(covered) => {
                memory.note(&covered)?;
                self.record(name, &covered, begun.elapsed())?;
            }
            Err(error) => {
                println!("FAILED: {error:#}");
                self.failed.push(name.to_owned());
                self.record(name, "**failed**", begun.elapsed())?;
            }
        }
        Ok(())
    }

    /// Updates the table, so that an interrupted run keeps its results.
    fn record(&mut self, name: &str, covered: &str, took: Duration) -> Result<()> {
        let row = format!(
            "| {name} | {covered} | {} | {} |",
            &self.commit[..7],
            took.as_secs().div_ceil(60)
        );
        self.results.insert(name.to_owned(), row);
        page::replace(PAGE, "night", &self.table())
    }

    /// Alternates between the seeds of the Raft core and those of whole clusters until the time is over.
    fn seeds(&mut self) -> Result<()> {
        let core_test = self.built.test("raft", "suite")?;
        let simulator = self.built.program("quorate-sim")?.to_string_lossy().into_owned();
        // One process runs its seeds one after the other, so each processor gets a part.
        let core = |first: u64, count: u64| {
            let parts = ci::parallel() as u64;
            let one = |part: u64| {
                let first = first + part * (count / parts);
                let environment = vec![
                    ("RAFT_FIRST_SEED", first.to_string().into()),
                    ("RAFT_SEEDS", (count / parts).to_string().into()),
                ];
                let arguments = vec!["every_property".to_owned()];
                let count =
                    Run { arguments, environment, parallel: 1 }.all(vec![core_test.clone()])?;
                ensure!(count.passed == 1, "{} tests instead of one ran the seeds", count.passed);
                Ok(())
            };
            std::thread::scope(|scope| {
                let running: Vec<_> =
                    (0..parts).map(|part| scope.spawn(move || one(part))).collect();
                let panicked = |_| anyhow::anyhow!("a thread panicked");
                running.into_iter().try_for_each(|part| part.join().map_err(panicked)?)
            })
        };
        let clusters = |options: &[&str], first: u64, count: u64| {
            let (first, count) = (first.to_string(), count.to_string());
            program(&simulator, &[&["run", "--first", &first, "--seeds", &count], options].concat())
                .run()
        };
        loop {
            let more = self.batch("seeds of the Raft core", CORE_SEEDS, core)?;
            let more = self.batch("seeds of whole clusters", CLUSTER_SEEDS, |first, count| {
                clusters(&[], first, count)
            })? || more;
            let split = |first, count| clusters(&["--split"], first, count);
            let more = self.batch("seeds with split keyspaces", CLUSTER_SEEDS, split)? || more;
            let resized = |first, count| clusters(&["--resize"], first, count);
            let more = self.batch("seeds with splits and merges", CLUSTER_SEEDS, resized)? || more;
            if !more {
                return Ok(());
            }
        }
    }

    /// Runs the next seeds; returns whether it did.
    fn batch(
        &mut self,
        name: &str,
        (size, goal): (u64, u64),
        run: impl FnOnce(u64, u64) -> Result<()>,
    ) -> Result<bool> {
        let memory = Memory::of(&format!("night {name}"), &[])?;
        let done: u64 = memory.recall().and_then(|text| text.parse().ok()).unwrap_or(0);
        let over = done >= goal
            || !name.contains(&self.only)
            || Instant::now() >= self.deadline
            || self.failed.iter().any(|job| job == name);
        if over {
            return Ok(false);
        }
        println!("\n== {name}: {done} of {goal} ==");
        let begun = Instant::now();
        // Other seeds for other commits.
        let first = ci::first_seed(&self.commit)? + done;
        match run(first, size) {
            Ok(()) => {
                memory.note(&(done + size).to_string())?;
                self.record(name, &format!("{} seeds", done + size), begun.elapsed())?;
            }
            Err(error) => {
                println!("FAILED: {error:#}");
                self.failed.push(name.to_owned());
                self.record(name, "**failed**", begun.elapsed())?;
            }
        }
        Ok(true)
    }

    fn table(&self) -> String {
        let mut table = String::from("| job | covered | commit | minutes |\n|---|---|---|---|\n");
        for row in self.results.values() {
            let _infallible = writeln!(table, "{row}");
        }
        table
    }
}
