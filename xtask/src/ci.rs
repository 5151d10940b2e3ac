//! `cargo xtask ci`: what every change must pass, in 20 minutes on two cores.
//!
//! The cheapest checks come first. Everything that takes longer belongs to `cargo xtask night`.

use anyhow::{Context, Result};

use crate::passed::Memory;
use crate::run::{Steps, cargo, program};
use crate::runner::{self, Built, Count, Run, TestBinary};
use crate::{crates, e2e, links, sources};

/// New simulator seeds for each change.
const SEEDS: u64 = 300;
/// New seeds with keyspaces whose ranges split and merge.
const SPLIT_SEEDS: u64 = 40;

/// Packages whose tests only run when the lab, or the Raft core that it shows, has changed.
pub(crate) const LAB: &[&str] = &["lab", "lab-page"];
const LAB_PATHS: &[&str] = &[
    "lab",
    "crates/raft",
    "crates/multiraft",
    "testing/broken",
    "testing/broken-macros",
    "Cargo.lock",
];

/// Tests of the crate `e2e` that every change must pass. They mostly wait, and none measures time, so they run in parallel.
/// The others run at night.
const END_TO_END: &[&str] = &[
    "etcdctl",
    "differential",
    "watch",
    "tls",
    "gateway",
    "keyspaces",
    "nodes",
    "ranges",
    "catalog",
    "status",
    "corrupt_check",
    "split_reads",
    "resizes",
    "pools",
    "backups",
    "console",
    "lessons",
];

/// There are eight blocks of ports.
const END_TO_END_AT_ONCE: usize = 6;

/// A workspace of its own.
const LIBFUZZER: &str = "testing/fuzz/libfuzzer/Cargo.toml";

pub(crate) fn run() -> Result<()> {
    let mut steps = Steps::new();
    steps.run("format", format)?;
    steps.run("dependencies, sources, links", static_checks)?;
    steps.run("clippy", || {
        cargo(&["clippy", "--workspace", "--all-targets", "--locked", "--", "-D", "warnings"]).run()
    })?;
    let (built, mut count) = build_and_test(&mut steps)?;
    steps.run("new simulator seeds", || new_seeds(&built))?;
    if e2e::wanted() {
        steps.run("licenses", licenses)?;
        steps.run("links in the documentation", || {
            let doc = ["doc", "--workspace", "--no-deps", "--locked", "--quiet"];
            cargo(&doc).env("RUSTDOCFLAGS", "--deny warnings").run()
        })?;
        steps.run("generated code", generated_code)?;
        steps.run("packaged libraries", crate::package::run)?;
        let briefly = ["--skip", "at_night"].map(str::to_owned);
        steps.run("end to end", || {
            let selected = runner::select(&built.tests, END_TO_END)?;
            let mut environment = e2e::programs(&built)?;
            // `.ci/install night` installs the older versions.
            environment.push(("QUORATE_ETCDCTL", "3.7".into()));
            count.add(e2e::run(selected, &briefly, environment, END_TO_END_AT_ONCE)?);
            Ok(())
        })?;
        // It saturates the machine, so it runs alone.
        steps.run("a hostile tenant", || {
            let selected = runner::select(&built.tests, &["hostile"])?;
            count.add(e2e::run(selected, &briefly, e2e::programs(&built)?, 1)?);
            Ok(())
        })?;
    }
    summary(&steps, count);
    Ok(())
}

/// `cargo xtask test`: all tests that need only Rust, without the checks that concern only a change.
pub(crate) fn test() -> Result<()> {
    let mut steps = Steps::new();
    let (_, count) = build_and_test(&mut steps)?;
    summary(&steps, count);
    Ok(())
}

fn build_and_test(steps: &mut Steps) -> Result<(Built, Count)> {
    let built = steps.run("build", runner::build)?;
    let mut count = steps.run("crate tests", || crate_tests(&built))?;
    steps.run("documentation tests", runner::documentation)?;
    steps.run("lab tests", || lab_tests(&built, &mut count))?;
    Ok((built, count))
}

fn summary(steps: &Steps, count: Count) {
    steps.summary();
    println!(
        "\nSkipped tests take long or need more than Rust (a real etcd, a browser, root): `cargo xtask e2e` runs them."
    );
    println!("{} passed, {} failed, {} skipped", count.passed, count.failed, count.ignored);
}

fn format() -> Result<()> {
    cargo(&["fmt", "--all", "--check"]).run()?;
    cargo(&["fmt", "--manifest-path", LIBFUZZER, "--check"]).run()
}

fn static_checks() -> Result<()> {
    crates::check()?;
    sources::check()?;
    links::check()
}

/// Checks all dependencies against deny.toml. Duplicate versions are only a warning, which would fill the output.
pub(crate) fn licenses() -> Result<()> {
    let found =
        e2e::installed("bin/cargo-deny").context("cargo-deny is missing: run .ci/install")?;
    let deny = found.join("bin/cargo-deny").to_string_lossy().into_owned();
    ["Cargo.toml", LIBFUZZER].into_iter().try_for_each(|manifest| {
        let options = ["--log-level", "error", "--locked", "--manifest-path", manifest];
        let check = ["check", "--config", "deny.toml", "bans", "licenses", "sources"];
        program(&deny, &[&options[..], &check].concat()).run()
    })
}

/// As many test executables as processors.
pub(crate) fn parallel() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn is_lab(test: &TestBinary) -> bool {
    LAB.contains(&test.package.as_str())
}

fn crate_tests(built: &Built) -> Result<Count> {
    let mut selected: Vec<_> = built.tests.iter().filter(|test| !is_lab(test)).cloned().collect();
    // The simulator's tests take longest. They start first, so that tests which mostly wait run at the same time.
    selected.sort_by_key(|test| test.target != "seeds");
    Run { parallel: parallel(), ..Run::default() }.all(selected)
}

/// The lab's tests take minutes. A commit that does not touch the lab cannot break them.
fn lab_tests(built: &Built, count: &mut Count) -> Result<()> {
    let memory = Memory::of("lab", LAB_PATHS)?;
    if let Some(before) = memory.recall() {
        println!(
            "skipped: nothing in {} has changed since these tests passed: {before}",
            LAB_PATHS.join(", ")
        );
        return Ok(());
    }
    let selected = built.tests.iter().filter(|test| is_lab(test)).cloned().collect();
    let passed = Run { parallel: parallel(), ..Run::default() }.all(selected)?;
    count.add(passed);
    memory.note(&format!("{} passed", passed.passed))
}

/// Compares the code in the crate `proto` with its `.proto` files, if one of them has changed. The generator takes a minute
/// to compile, so this is not part of the tests that a new user runs.
fn generated_code() -> Result<()> {
    let memory = Memory::of("generated code", &["crates/proto", "Cargo.lock"])?;
    if memory.recall().is_none() {
        cargo(&["test", "--locked", "--package", "quorate-proto", "--features", "generate"])
            .run()?;
        memory.note("passed")?;
    }
    Ok(())
}

/// Simulates clusters with seeds that no run has used before. They follow from the commit, so that another run of the
/// commit repeats them.
fn new_seeds(built: &Built) -> Result<()> {
    let commit = program("git", &["rev-parse", "HEAD"]).output()?;
    let first = first_seed(&commit)?.to_string();
    let simulator = built.program("quorate-sim")?.to_string_lossy().into_owned();
    program(&simulator, &["run", "--first", &first, "--seeds", &SEEDS.to_string()]).run()?;
    program(
        &simulator,
        &["run", "--resize", "--first", &first, "--seeds", &SPLIT_SEEDS.to_string()],
    )
    .run()
}

/// The first of the seeds that belong to a commit.
pub(crate) fn first_seed(commit: &str) -> Result<u64> {
    let digits = commit.get(..8).context("a commit has forty digits")?;
    Ok(u64::from_str_radix(digits, 16)? * 10_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_commit_has_its_own_seeds() {
        let one = first_seed("00000001d809a1f0c2b3d4e5f60718293a4b5c6d\n").unwrap();
        let other = first_seed("00000002d809a1f0c2b3d4e5f60718293a4b5c6d\n").unwrap();
        assert!(other - one >= SEEDS);
        assert!(first_seed("").is_err() && first_seed("nonsense").is_err());
    }
}
