//! `cargo xtask ci`, which every change must pass, and `cargo xtask test`, its quick part.
//!
//! The cheapest checks come first. A slow check runs only if its code has changed since it last passed. Everything that takes
//! longer belongs to `cargo xtask night`. docs/internals/testing.md has the measured durations.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::passed::{Checkout, Memory};
use crate::run::{Steps, Task, cargo, program, tool};
use crate::runner::{self, Runner};
use crate::suite::{self, Suite, Test, Tier};
use crate::{
    crates, diary, e2e, features, formats, links, linters, metadata, night, readme, site, sources,
};

/// The options of the simulator, and the number of new seeds for each change.
const SEEDS: [(&[&str], u64); 2] = [(&[], 100), (&["--split-merge"], 30)];

/// The files that all code depends on.
const MANIFESTS: [&str; 3] = ["Cargo.toml", "Cargo.lock", ".cargo"];

/// A module of end-to-end tests that runs only after a change of its inputs. The other modules always run.
struct Inputs {
    module: &'static str,
    /// The crates under test. All crates that they use are inputs, too.
    crates: &'static [&'static str],
    /// The tests themselves, and other files that they read.
    paths: &'static [&'static str],
}

const END_TO_END_INPUTS: [Inputs; 3] = [
    Inputs {
        module: "e2e::monitoring::console",
        crates: &["daemon", "browser"],
        paths: &["testing/e2e/src", "testing/e2e/tests/suite/monitoring"],
    },
    Inputs {
        module: "lab-page-tests::lessons",
        crates: &["page-tests", "terminal"],
        paths: &["crates/frontend/server/console", "docs/lessons.md"],
    },
    Inputs {
        module: "e2e::limits::hostile",
        crates: &["daemon", "launch"],
        paths: &["testing/e2e/src", "testing/e2e/tests/suite/limits/hostile.rs"],
    },
];

impl Inputs {
    fn all_paths(&self, packages: &[metadata::Package]) -> Result<Vec<String>> {
        let mut paths = metadata::paths_of(packages, self.crates)?;
        paths.extend(self.paths.iter().map(|&path| path.to_owned()));
        Ok(paths)
    }
}

/// A workspace of its own.
const LIBFUZZER: &str = "testing/fuzz/libfuzzer/Cargo.toml";

/// `cargo xtask lint`: the checks that run no test.
pub(crate) fn lint() -> Result<()> {
    let mut steps = Steps::new();
    steps.run("format", format)?;
    steps.run("dependencies, formats, sources, pages", static_checks)?;
    if e2e::wanted() {
        steps.run("licenses", licenses)?;
        steps.run("JavaScript, shell and Go", linters::check)?;
    }
    steps.run("clippy", || {
        cargo(&["clippy", "--workspace", "--all-targets", "--locked", "--", "-D", "warnings"]).run()
    })?;
    steps.summary();
    Ok(())
}

/// What `cargo xtask ci` does after [`lint`] and [`test`].
pub(crate) fn after_test() -> Result<()> {
    let checkout = Checkout::now()?;
    let mut steps = Steps::new();
    let suite = steps.run("build", Suite::quick)?;
    steps.run("documentation tests", suite::documentation)?;
    let suite = steps.run("optimized build", || suite.optimize())?;
    let mut passed = steps.run("slow tests", || {
        // Only the optimized build has the unit tests of the packages with end-to-end tests.
        let is_due = |test: &Test| test.tier == Tier::Ci || test.is_only_optimized();
        let tests = suite.select(|test| is_due(test) && !test.is_end_to_end());
        run_changed(&checkout, &Runner::default(), tests)
    })?;
    // All other builds enable the features of the tests, so they would not notice code that depends on one of them.
    steps.run("the binary without features", || {
        cargo(&["check", "--locked", "--package=quorate"]).run()
    })?;
    steps.run("new simulator seeds", || new_seeds(&suite))?;
    if e2e::wanted() {
        steps.run("the README's commands", || readme::run(readme::Extent::Quick))?;
        passed += steps.run("end to end", || {
            let mut runner = e2e::runner(&suite, &e2e::server(&suite)?)?;
            // `.ci/install night` installs the older versions.
            runner.environment.push(("QUORATE_ETCDCTL", "3.7".into()));
            run_changed(
                &checkout,
                &runner,
                suite.select(|test| test.tier == Tier::Ci && test.is_end_to_end()),
            )
        })?;
    }
    steps.summary();
    night::print_ages(&suite)?;
    println!("\n{passed} passed, 0 failed");
    Ok(())
}

/// `cargo xtask test`: the quick tests of all crates, or all tests whose names contain one of the words.
pub(crate) fn test(words: &[String]) -> Result<()> {
    if !words.is_empty() {
        return named_tests(words);
    }
    let mut steps = Steps::new();
    let suite = steps.run("build", Suite::quick)?;
    let tests = suite.select(|test| test.tier == Tier::Test);
    let passed = steps.run("quick tests", || Runner::default().check(tests))?;
    steps.summary();
    println!("\nMore tests search for seeds or need other software: see `cargo xtask`.");
    println!("{passed} passed, 0 failed");
    Ok(())
}

/// Runs the tests that a developer has named, whichever task they belong to.
fn named_tests(words: &[String]) -> Result<()> {
    let is_named = |test: &Test| words.iter().any(|word| test.name().contains(word));
    let mut suite = Suite::quick()?;
    // A word that this build does not know may name an end-to-end test.
    let is_unknown = |word: &String| suite.select(|test| test.name().contains(word)).is_empty();
    if words.iter().any(is_unknown)
        || suite.select(is_named).iter().any(|test| test.tier > Tier::Test)
    {
        suite = suite.optimize()?;
    }
    let tests = suite.select(is_named);
    ensure!(!tests.is_empty(), "no test has such a name; names look like raft::paper::FUNCTION");
    let mut runner = e2e::runner(&suite, &e2e::server(&suite)?)?;
    if !tests.iter().all(|test| test.is_end_to_end()) {
        runner.at_once = runner.at_once.min(Runner::default().at_once);
    }
    runner.check(tests).map(drop)
}

/// Runs slow tests, except for groups whose code has not changed since they passed. Returns how many have run.
fn run_changed(checkout: &Checkout, runner: &Runner, tests: Vec<&Test>) -> Result<usize> {
    let packages = metadata::workspace()?;
    let mut selected = Vec::new();
    let mut groups = BTreeMap::<(String, Vec<String>), Vec<&Test>>::new();
    for test in tests {
        match group_of(test, &packages)? {
            Some(group) => groups.entry(group).or_default().push(test),
            None => selected.push(test),
        }
    }
    let mut changed = Vec::new();
    for ((name, inputs), tests) in groups {
        let memory = memory_of(checkout, &name, &inputs)?;
        if memory.has_passed() {
            println!("skipped: {} slow tests of {name}, whose code has not changed", tests.len());
        } else {
            selected.extend(&tests);
            changed.push((memory, tests));
        }
    }
    let finished = runner.run(selected, |_| Ok(()))?;
    for (memory, tests) in changed {
        if runner::all_passed(finished.iter().filter(|result| result.is_one_of(&tests))).is_ok() {
            memory.note()?;
        }
    }
    runner::all_passed(&finished)?;
    Ok(finished.len())
}

/// The name of a slow test's group, and the paths that this group depends on. `None` if the test always runs.
fn group_of(test: &Test, packages: &[metadata::Package]) -> Result<Option<(String, Vec<String>)>> {
    // Some quick tests read pages of the documentation, which are no inputs of any group.
    if test.tier == Tier::Test {
        return Ok(None);
    }
    if !test.is_end_to_end() {
        let inputs = metadata::paths_of(packages, &[test.directory()])?;
        return Ok(Some((test.package().to_owned(), inputs)));
    }
    let Some(inputs) = END_TO_END_INPUTS.iter().find(|one| one.module == test.module()) else {
        return Ok(None);
    };
    Ok(Some((inputs.module.replace("::", " "), inputs.all_paths(packages)?)))
}

fn memory_of(checkout: &Checkout, name: &str, inputs: &[String]) -> Result<Memory> {
    let inputs: Vec<&str> = inputs.iter().map(String::as_str).chain(MANIFESTS).collect();
    checkout.memory(name, &inputs)
}

fn format() -> Result<()> {
    cargo(&["fmt", "--all", "--check"]).run()?;
    cargo(&["fmt", "--manifest-path", LIBFUZZER, "--check"]).run()
}

fn static_checks() -> Result<()> {
    crates::check()?;
    features::check()?;
    formats::check()?;
    sources::check()?;
    pages()
}

/// Checks the Markdown pages.
pub(crate) fn pages() -> Result<()> {
    links::check()?;
    diary::check()?;
    site::check()
}

/// Checks all dependencies against deny.toml. Duplicate versions are only a warning, which would fill the output.
pub(crate) fn licenses() -> Result<()> {
    let deny = tool("cargo-deny", "change")?;
    ["Cargo.toml", LIBFUZZER].into_iter().try_for_each(|manifest| {
        let options = ["--log-level", "error", "--locked", "--manifest-path", manifest];
        let check = ["check", "--config", "deny.toml", "bans", "licenses", "sources"];
        program(&deny, &[&options[..], &check].concat()).run()
    })
}

/// Compares the code in the crate `proto` with its `.proto` files. The generator takes long to compile, so this is not part
/// of the tests that a new user runs.
pub(crate) fn generated_code() -> Result<()> {
    let test = ["test", "--locked", "--test", "generated"];
    cargo(&[&test[..], &["--package", "quorate-proto", "--features", "generate"]].concat()).run()
}

/// Builds the documentation of all crates, which fails for a broken link.
pub(crate) fn documentation() -> Result<()> {
    let doc = ["doc", "--workspace", "--no-deps", "--locked", "--quiet"];
    cargo(&doc).env("RUSTDOCFLAGS", "--deny warnings").run()
}

fn new_seeds(suite: &Suite) -> Result<()> {
    let simulator = suite.program("quorate-sim")?;
    SEEDS.into_iter().try_for_each(|(options, count)| simulation(simulator, options, count)?.run())
}

/// The command that simulates clusters with the seeds of this commit.
pub(crate) fn simulation(simulator: &Path, options: &[&str], count: u64) -> Result<Task> {
    let first = first_seed()?.to_string();
    let run = ["run", "--first", &first, "--seeds", &count.to_string()];
    Ok(program(&simulator.to_string_lossy(), &[&run, options].concat()))
}

/// The first of 20,000 seeds that no other commit uses. Another run of this commit repeats them.
pub(crate) fn first_seed() -> Result<u64> {
    first_seed_of(&program("git", &["rev-parse", "HEAD"]).output()?)
}

fn first_seed_of(commit: &str) -> Result<u64> {
    let digits = commit.get(..8).context("a commit has forty digits")?;
    Ok(u64::from_str_radix(digits, 16)? * 20_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_commit_has_its_own_seeds() {
        let one = first_seed_of("00000001d809a1f0c2b3d4e5f60718293a4b5c6d\n").unwrap();
        let other = first_seed_of("00000002d809a1f0c2b3d4e5f60718293a4b5c6d\n").unwrap();
        assert!(SEEDS.iter().all(|(_, count)| other - one >= *count));
        assert!(first_seed_of("").is_err() && first_seed_of("nonsense").is_err());
    }

    /// After a file has moved, a change of it would no longer start its tests.
    #[test]
    fn the_inputs_of_end_to_end_tests_exist() {
        let packages = metadata::workspace().unwrap();
        for inputs in END_TO_END_INPUTS {
            for path in inputs.all_paths(&packages).unwrap() {
                assert!(crate::run::root().join(&path).exists(), "{path}");
            }
        }
    }

    #[test]
    fn the_hostile_tenant_runs_after_a_change_of_any_part_of_a_node() {
        let hostile = END_TO_END_INPUTS.iter().find(|one| one.module.ends_with("hostile")).unwrap();
        let paths = hostile.all_paths(&metadata::workspace().unwrap()).unwrap();
        for part in ["consul", "discovery", "node-core", "keyspace", "api", "bounded"] {
            assert!(paths.iter().any(|path| path.ends_with(&format!("/{part}"))), "{part}");
        }
    }
}
