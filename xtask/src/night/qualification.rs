//! `cargo xtask qualify`: the long checks that a release must pass in addition to the night.
//!
//! The jobs with real processes use the binaries that `cargo xtask release` ships. The file
//! xtask/results/qualification.tsv keeps their results, and docs/trust.md describes them for users.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;

use super::results::Results;
use super::{Job, Night, PROGRAM_TIME_MAX, Series, run_in_parts, test_packages};
use crate::release::{self, AMD64, ARM64, Bundle, LAB, STORE};
use crate::run::program;
use crate::runner::Runner;
use crate::suite::{self, Suite, Test, Tier};
use crate::{ci, e2e, fuzz};

const HELP: &str = "\
Usage: cargo xtask qualify [--only TEXT,...] [--minutes N]

Runs the checks that a release must pass in addition to `cargo xtask night`: all end-to-end tests with the shipped
binaries, 10,000 seeds, 100 generated lives, six hours of faults on real processes, fuzzing, and a cluster with
arm64. It writes the result of each job into xtask/results/qualification.tsv. Commit first: results are
recorded by commit.

All jobs take about a day on two cores. A job that has passed is not repeated until the code changes. Runs with
different jobs can share one clone, if they start a minute apart. Give the seeds a low priority with `nice` then.

  --only TEXT,...   run only the jobs whose name contains one of these texts, for example after a fix
  --minutes N       begin no job after N minutes; all end-to-end tests count as one job here

It needs root and other software: run `.ci/install night` first.
";

pub(super) const SERIES: Series = Series {
    help: HELP,
    results: Results { file: "xtask/results/qualification.tsv", task: "qualify" },
    job_names: |suite| {
        let commands = JOBS.iter().map(|(name, _)| (*name).to_owned());
        commands.chain(test_jobs(suite).into_keys()).collect()
    },
    run_jobs: |night| {
        night.run_tests("the shipped binaries", test_jobs(night.suite), shipped_runner)?;
        JOBS.iter().try_for_each(|job| night.run_command(job))
    },
};

/// The night uses the seeds of a commit before this one.
const FIRST_OWN_SEED: u64 = 10_000;
/// The options of the simulator, and the number of seeds for each.
const SEEDS: [(&[&str], u64); 8] = [
    (&[], 3_000),
    (&["--moves"], 1_000),
    (&["--split"], 1_000),
    (&["--split-merge"], 1_000),
    (&["--split-merge", "--backups"], 1_000),
    (&["--split-merge", "--commit-wait"], 1_000),
    (&["--split-merge", "--upgrade"], 1_000),
    (&["--split-merge", "--backups", "--commit-wait", "--upgrade"], 1_000),
];
/// A life mostly waits, so several processes share them.
const LIVES_AT_ONCE: u64 = 4;
const LIVES_EACH: u64 = 25;

const JOBS: [Job; 18] = [
    ("the files of the release", |_| {
        release::task(&[])?;
        test_packages()
    }),
    ("arm64", arm64),
    ("generated lives", lives),
    ("seeds: default mix", |_| seeds(0)),
    ("seeds: moves", |_| seeds(1)),
    ("seeds: split keyspaces", |_| seeds(2)),
    ("seeds: splits and merges", |_| seeds(3)),
    ("seeds: backups", |_| seeds(4)),
    ("seeds: commit-wait", |_| seeds(5)),
    ("seeds: upgrades", |_| seeds(6)),
    ("seeds: all options", |_| seeds(7)),
    ("fuzzing: decoders", |_| {
        fuzz::run(&["--seconds", "300"].map(str::to_owned))?;
        Ok("5 minutes for each".to_owned())
    }),
    ("fuzzing: certificates", |_| {
        fuzz::run(&["certificate_chain", "--seconds", "3600"].map(str::to_owned))?;
        Ok("1 hour, compared with OpenSSL".to_owned())
    }),
    ("everything at once: long run", |night| everything(night, 120, 0)),
    ("everything at once: run 1", |night| everything(night, 60, 1)),
    ("everything at once: run 2", |night| everything(night, 60, 2)),
    ("everything at once: run 3", |night| everything(night, 60, 3)),
    ("everything at once: run 4", |night| everything(night, 60, 4)),
];

/// The end-to-end tests, by feature. The measurements are left out.
///
/// The tests that need the machine alone run last. They form a job of their own, or an interrupted run would record hardly any feature.
fn test_jobs(suite: &Suite) -> BTreeMap<String, Vec<&Test>> {
    let mut jobs = BTreeMap::<String, Vec<&Test>>::new();
    for test in suite.select(|test| test.is_end_to_end() && test.tier < Tier::Release) {
        let module = test.module();
        let feature = match test.package() {
            "measure" => continue,
            _ if test.is_alone => "alone on the machine",
            "e2e" => module.split("::").nth(1).unwrap_or_default(),
            _ => "lab",
        };
        jobs.entry(format!("end to end: {feature}")).or_default().push(test);
    }
    jobs
}

fn shipped_runner(night: &Night<'_>) -> Result<Runner> {
    let mut runner = night.end_to_end_runner(&Bundle::build(STORE, AMD64)?.binary())?;
    // A later variable replaces an earlier one.
    runner.environment.push((e2e::LAB, Bundle::build(LAB, AMD64)?.binary().into()));
    runner.environment.push(("QUORATE_TEST_BIN", e2e::server(night.suite)?.into()));
    Ok(runner)
}

fn arm64(night: &Night<'_>) -> Result<String> {
    let mut runner = e2e::runner(night.suite, &Bundle::build(STORE, AMD64)?.binary())?;
    runner.environment.push(("QUORATE_ARM64_BIN", Bundle::build(STORE, ARM64)?.binary().into()));
    runner.check(night.suite.select(|test| test.tier == Tier::Release))?;
    Ok("a mixed cluster under QEMU; data directories move both ways".to_owned())
}

fn lives(night: &Night<'_>) -> Result<String> {
    let test = night.suite.test("e2e::backup::lives::generated_lives_keep_the_rules")?;
    let environment = shipped_runner(night)?.environment;
    let first = ci::first_seed()?;
    run_in_parts(test, "lives", LIVES_AT_ONCE, |part| {
        let own = [
            ("QUORATE_LIVES_SEED", (first + part * LIVES_EACH).to_string().into()),
            ("QUORATE_LIVES", LIVES_EACH.to_string().into()),
        ];
        Ok([&environment[..], &own].concat())
    })?;
    Ok(format!("{} lives", LIVES_AT_ONCE * LIVES_EACH))
}

/// Runs one row of [`SEEDS`], and reports all seeds that fail.
fn seeds(row: usize) -> Result<String> {
    let (options, count) = SEEDS[row];
    let before: u64 = SEEDS[..row].iter().map(|(_, count)| count).sum();
    let first = ci::first_seed()? + FIRST_OWN_SEED + before;
    let run = ["run", "--keep-going", "--first", &first.to_string(), "--seeds", &count.to_string()];
    let simulator = suite::fast_simulator()?;
    program(&simulator.to_string_lossy(), &[&run, options].concat())
        .supervised(4 * PROGRAM_TIME_MAX)
        .run()?;
    Ok(format!("{count} seeds from {first}"))
}

fn everything(night: &Night<'_>, minutes: u64, number: u64) -> Result<String> {
    let seed = (ci::first_seed()? + number).to_string();
    let options = ["--everything", "yes", "--seed", &seed, "--minutes", &minutes.to_string()];
    program(&night.suite.program("blackbox")?.to_string_lossy(), &options)
        .env(e2e::SERVER, Bundle::build(STORE, AMD64)?.binary())
        .supervised(Duration::from_secs(60 * minutes) + PROGRAM_TIME_MAX)
        .run()?;
    Ok(format!("{minutes} minutes of faults, seed {seed}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_row_of_seeds_has_a_job() {
        assert_eq!(
            JOBS.iter().filter(|(name, _)| name.starts_with("seeds: ")).count(),
            SEEDS.len()
        );
        assert_eq!(SEEDS.iter().map(|(_, count)| count).sum::<u64>(), 10_000);
    }
}
