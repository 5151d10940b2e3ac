//! Builds the tests and programs of the workspace, and lists the tests.
//!
//! There are two builds. The quick tests come from one without optimization ([`Suite::quick`]). The programs and the slow tests
//! come from the profile `checked` ([`Suite::full`]). Cargo selects features for the packages that one command names, so
//! commands that name different packages compile the same crates several times. Therefore each build is always the same command.
//!
//! Each test says itself which task runs it:
//!
//! | attribute | task |
//! |---|---|
//! | none | `test` and `ci` |
//! | `#[ignore = "ci: searches for seeds"]` | `ci` and `night` |
//! | `#[ignore = "night: needs root"]` | `night` |
//! | `#[ignore = "night, alone: measures time"]` | `night`, while no other test runs |
//!
//! Any other reason is an error, so no test can be left out of all tasks.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::run::{Task, cargo, target_dir};

/// The packages of the build without optimization. The end-to-end tests take long to compile, and need the optimized programs anyway.
pub(crate) const QUICK: &[&str] = &[
    "--workspace",
    "--exclude=quorate-browser",
    "--exclude=quorate-e2e",
    "--exclude=quorate-lab-page-tests",
    "--exclude=quorate-measure",
];

/// The packages with end-to-end tests, without their prefix. Only the optimized build has them.
const END_TO_END: &[&str] = &["e2e", "lab-page-tests", "measure"];

/// The profile and the packages of the optimized build: those with the programs under test, and those whose tests are too slow
/// without optimization. The slow tests of other packages come from the quick build.
const OPTIMIZED: &[&str] = &[
    "--profile=checked",
    "--package=quorate",
    "--package=quorate-bolt",
    "--package=quorate-e2e",
    "--package=quorate-keyspace",
    "--package=quorate-fuzz",
    "--package=quorate-history",
    "--package=quorate-http2",
    "--package=quorate-lab",
    "--package=quorate-lab-page-tests",
    "--package=quorate-lab-protocols",
    "--package=quorate-measure",
    "--package=quorate-multiraft",
    "--package=quorate-mvcc",
    "--package=quorate-raft",
    "--package=quorate-raft-testkit",
    "--package=quorate-sim",
    "--package=quorate-storage",
];

fn cargo_for(build: &[&str], command: &[&str]) -> Task {
    cargo(&[command, build, &["--locked"]].concat())
}

/// The first task that runs a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    Test,
    Ci,
    Night,
    /// `cargo xtask qualify`
    Release,
}

/// A test executable.
#[derive(Clone, Debug)]
struct Executable {
    /// The package without its prefix: `raft`.
    package: String,
    path: PathBuf,
    /// The directory of the package, in which its tests run.
    directory: PathBuf,
}

/// One test function.
#[derive(Clone, Debug)]
pub(crate) struct Test {
    executable: Executable,
    /// The modules and the function: `paper::leaders_never_overwrite`.
    path: String,
    pub(crate) tier: Tier,
    /// Whether the test measures time or saturates the machine.
    pub(crate) is_alone: bool,
}

impl Test {
    /// The package without its prefix: `raft`.
    pub(crate) fn package(&self) -> &str {
        &self.executable.package
    }

    /// The name of its package's directory.
    pub(crate) fn directory(&self) -> &str {
        self.executable.directory.file_name().and_then(|name| name.to_str()).unwrap_or_default()
    }

    /// The package and the file of an end-to-end test: `e2e::faults::disk`, or `measure::scale`. The night has one job for each.
    pub(crate) fn module(&self) -> String {
        // Only `e2e` has a folder for each feature.
        let depth = if self.package() == "e2e" { 2 } else { 1 };
        let modules: Vec<&str> = self.path.split("::").take(depth).collect();
        format!("{}::{}", self.package(), modules.join("::"))
    }

    /// The package, the modules and the function: `raft::paper::leaders_never_overwrite`.
    pub(crate) fn name(&self) -> String {
        format!("{}::{}", self.package(), self.path)
    }

    /// Whether the test starts servers or a browser. Such tests mostly wait, and need software besides Rust.
    pub(crate) fn is_end_to_end(&self) -> bool {
        self.is_only_optimized() && self.tier > Tier::Test
    }

    /// Whether the build without optimization leaves out its package.
    pub(crate) fn is_only_optimized(&self) -> bool {
        END_TO_END.contains(&self.package())
    }

    /// The command that runs only this test.
    pub(crate) fn command(&self) -> Command {
        let mut command = self.executable.command();
        command.args(["--exact", &self.path, "--include-ignored", "--nocapture"]);
        command
    }

    /// A test that consists of a shell script.
    #[cfg(test)]
    pub(crate) fn of_script(script: &Path, path: &str, is_alone: bool) -> Self {
        let executable = Executable {
            package: "script".to_owned(),
            path: script.to_owned(),
            directory: script.parent().unwrap().to_owned(),
        };
        Self { executable, path: path.to_owned(), tier: Tier::Test, is_alone }
    }
}

impl Executable {
    /// Starts the executable in the way cargo does.
    fn command(&self) -> Command {
        let mut command = Command::new(&self.path);
        command.current_dir(&self.directory).env("CARGO_MANIFEST_DIR", &self.directory);
        command
    }

    fn output(&self, args: &[&str]) -> Result<String> {
        let name = self.path.display();
        let output = self.command().args(args).output().with_context(|| name.to_string())?;
        ensure!(output.status.success(), "{name} {}: {}", args.join(" "), output.status);
        Ok(String::from_utf8(output.stdout)?)
    }

    fn tests(&self) -> Result<Vec<Test>> {
        let all = self.output(&["--list", "--format=terse"])?;
        let ignored = self.output(&["--list", "--format=terse", "--ignored"])?;
        let ignored = listed(&ignored);
        // A list has no reasons. A run that selects only ignored tests prints them, and executes nothing.
        let report = if ignored.is_empty() {
            String::new()
        } else {
            self.output(&[&["--exact", "--format=pretty", "--color=never"], &ignored[..]].concat())?
        };
        let mut tests = Vec::new();
        for path in listed(&all) {
            let (tier, is_alone) = if ignored.contains(&path) {
                tier_of(&report, path).with_context(|| format!("{}::{path}", self.package))?
            } else {
                (Tier::Test, false)
            };
            tests.push(Test { executable: self.clone(), path: path.to_owned(), tier, is_alone });
        }
        Ok(tests)
    }
}

/// The names in the output of `--list`.
fn listed(output: &str) -> Vec<&str> {
    output.lines().filter_map(|line| line.strip_suffix(": test")).collect()
}

/// Returns the tier of an ignored test and whether it runs alone, from a line `test NAME ... ignored, REASON`.
fn tier_of(report: &str, path: &str) -> Result<(Tier, bool)> {
    let start = format!("test {path} ... ignored, ");
    let reason = report.lines().find_map(|line| line.strip_prefix(&start)).unwrap_or_default();
    match reason.split_once(": ") {
        Some(("ci", _)) => Ok((Tier::Ci, false)),
        Some(("ci, alone", _)) => Ok((Tier::Ci, true)),
        Some(("night", _)) => Ok((Tier::Night, false)),
        Some(("night, alone", _)) => Ok((Tier::Night, true)),
        Some(("release", _)) => Ok((Tier::Release, false)),
        _ => bail!(
            "no task runs this test: write #[ignore = \"ci: WHY\"] or #[ignore = \"night: WHY\"], not {reason:?}"
        ),
    }
}

/// What one build of the workspace made.
#[derive(Debug, Default)]
pub(crate) struct Suite {
    tests: Vec<Test>,
    programs: BTreeMap<String, PathBuf>,
}

impl Suite {
    /// Builds the tests and programs without optimization, except for the packages with end-to-end tests.
    pub(crate) fn quick() -> Result<Self> {
        Self::build(QUICK)
    }

    /// Builds only the optimized programs and their tests, which include the end-to-end tests.
    pub(crate) fn optimized() -> Result<Self> {
        Self::build(OPTIMIZED)
    }

    /// Like [`Suite::quick`], but the programs and the slow tests are optimized.
    pub(crate) fn full() -> Result<Self> {
        Self::quick()?.optimize()
    }

    /// Replaces the programs and the slow tests with optimized ones, and adds the packages with end-to-end tests.
    pub(crate) fn optimize(mut self) -> Result<Self> {
        let Self { tests, programs } = Self::optimized()?;
        self.programs.extend(programs);
        let mut optimized: BTreeMap<String, Test> =
            tests.into_iter().map(|test| (test.name(), test)).collect();
        for test in self.tests.iter_mut().filter(|test| test.tier > Tier::Test) {
            if let Some(faster) = optimized.remove(&test.name()) {
                *test = faster;
            }
        }
        self.tests.extend(optimized.into_values().filter(Test::is_only_optimized));
        self.tests.sort_by_cached_key(Test::name);
        Ok(self)
    }

    fn build(build: &[&str]) -> Result<Self> {
        let command = ["test", "--tests", "--no-run", "--message-format=json-render-diagnostics"];
        let messages = cargo_for(build, &command).output()?;
        let mut suite = Self::default();
        for line in messages.lines().filter(|line| line.starts_with('{')) {
            suite.add(&serde_json::from_str(line)?)?;
        }
        ensure!(!suite.tests.is_empty(), "cargo reported no tests");
        suite.tests.sort_by_cached_key(Test::name);
        if let Some(pair) = suite.tests.windows(2).find(|pair| pair[0].name() == pair[1].name()) {
            bail!("two tests have the name {}: rename one", pair[0].name());
        }
        Ok(suite)
    }

    /// Adds the executable that a message of cargo reports, if there is one.
    fn add(&mut self, message: &Value) -> Result<()> {
        let Some(path) = message["executable"].as_str().map(PathBuf::from) else { return Ok(()) };
        if message["profile"]["test"] != true {
            let name = message["target"]["name"].as_str().context("a program without a name")?;
            self.programs.insert(name.to_owned(), path);
            return Ok(());
        }
        let manifest = Path::new(message["manifest_path"].as_str().context("no manifest_path")?);
        let directory = manifest.parent().context("a manifest without a directory")?.to_owned();
        let package = package_of(message["package_id"].as_str().context("no package_id")?);
        self.tests.extend(Executable { package: package.to_owned(), path, directory }.tests()?);
        Ok(())
    }

    /// The tests that `wanted` accepts, ordered by name.
    pub(crate) fn select(&self, wanted: impl Fn(&Test) -> bool) -> Vec<&Test> {
        self.tests.iter().filter(|test| wanted(test)).collect()
    }

    /// The test with this full name.
    pub(crate) fn test(&self, name: &str) -> Result<&Test> {
        let found = self.tests.iter().find(|test| test.name() == name);
        found.with_context(|| format!("there is no test {name}"))
    }

    /// The executable of a program, such as `quorate`.
    pub(crate) fn program(&self, name: &str) -> Result<&Path> {
        let path = self.programs.get(name).map(PathBuf::as_path);
        path.with_context(|| format!("no program {name} was built"))
    }
}

/// Builds one optimized program with the crates of [`Suite::full`], but without the tests. Returns its path.
pub(crate) fn optimized_program(name: &str) -> Result<PathBuf> {
    // Cargo enables the features that tests need only if it builds a test or an example. This example is small.
    cargo_for(OPTIMIZED, &["build", "--bin", name, "--example", "replicated_map"]).run_quietly()?;
    Ok(target_dir().join("checked").join(name))
}

/// Builds the simulator for thousands of seeds, and returns its path. This takes minutes after every change.
pub(crate) fn fast_simulator() -> Result<PathBuf> {
    fast_simulator_build().run()?;
    Ok(target_dir().join("seeds/quorate-sim"))
}

/// The command that builds [`fast_simulator`].
pub(crate) fn fast_simulator_build() -> Task {
    cargo(&["build", "--locked", "--profile=seeds", "--package=quorate-sim"])
}

/// Runs the examples in the documentation.
pub(crate) fn documentation() -> Result<()> {
    cargo_for(QUICK, &["test", "--doc", "--quiet"]).run()
}

/// The package's name without its prefix: `raft` in `path+file:///.../lib/raft#quorate-raft@0.1.0`. Cargo leaves the
/// name out if it is that of the directory: `path+file:///.../xtask#0.1.0`.
fn package_of(id: &str) -> &str {
    let (path, package) = id.rsplit_once('#').unwrap_or(("", id));
    let name = package
        .split_once('@')
        .map_or_else(|| path.rsplit('/').next().unwrap_or(path), |(name, _)| name);
    name.strip_prefix("quorate-").unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packages_are_found_in_their_ids() {
        assert_eq!(package_of("path+file:///x/lib/raft#quorate-raft@0.1.0"), "raft");
        assert_eq!(package_of("path+file:///x/crates/app/cli#quorate@0.1.0"), "quorate");
        assert_eq!(package_of("path+file:///x/xtask#0.1.0"), "xtask");
    }

    #[test]
    fn the_module_of_a_test_is_its_file() {
        let module = |package: &str, path: &str| {
            let mut test = Test::of_script(Path::new("/script"), path, false);
            test.executable.package = package.to_owned();
            test.module()
        };
        assert_eq!(module("e2e", "faults::disk::fills"), "e2e::faults::disk");
        assert_eq!(module("e2e", "security::tls::chains::differ"), "e2e::security::tls");
        assert_eq!(module("lab-page-tests", "lessons::free_play::runs"), "lab-page-tests::lessons");
    }

    #[test]
    fn an_ignored_test_must_name_its_task() {
        let report = "test a ... ignored, ci: a search\n\
            test a::b ... ignored, night, alone: measures time\n\
            test c ... ignored, takes minutes: later\n\
            test d ... ignored\n";
        assert_eq!(tier_of(report, "a").unwrap(), (Tier::Ci, false));
        assert_eq!(tier_of(report, "a::b").unwrap(), (Tier::Night, true));
        assert!(tier_of(report, "c").is_err());
        assert!(tier_of(report, "d").is_err());
    }
}
