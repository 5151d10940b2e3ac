//! Tests that need more than Rust: a real etcd, a browser, root.
//!
//! They are all tests of the workspace that are marked `#[ignore = "needs ..."]`. `.ci/install` installs what they
//! need; a missing tool fails them. They test the server `QUORATE_BIN`, or the `quorate` binary of this workspace.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

use crate::ci;
use crate::run::{cache, cargo, target_dir};
use crate::runner::{self, Built, Count, FEATURES, Run, TestBinary};

const PACKAGE: &str = "quorate-e2e";
/// Asks `cargo xtask ci` to include a part of these tests.
const WANTED: &str = "QUORATE_PEERS";
pub(crate) const SERVER: &str = "QUORATE_BIN";
pub(crate) const SIMULATOR: &str = "QUORATE_SIM_BIN";
const PORCUPINE: &str = "QUORATE_PORCUPINE_DIR";
/// Variables of the tests.
pub(crate) type Environment = Vec<(&'static str, OsString)>;

/// Whether `cargo xtask ci` has to run a part of these tests.
pub(crate) fn wanted() -> bool {
    std::env::var_os(WANTED).is_some_and(|value| value == "1")
}

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Runs the ignored tests of the selected executables whose names contain one of `filters`. `environment` must name the
/// programs to test.
///
/// Each executable runs one test at a time. `parallel` is the number of executables that run at the same time; it must
/// be 1 if tests measure time, and at most 4, because the tests have ports for so many.
pub(crate) fn run(
    selected: Vec<TestBinary>,
    filters: &[String],
    mut environment: Environment,
    parallel: usize,
) -> Result<Count> {
    // The members of end-to-end tests need the whole machine.
    let is_alone = selected.iter().any(|test| test.package == "e2e");
    let threads = if is_alone { 1 } else { ci::parallel() };
    let mut arguments = vec!["--ignored".to_owned(), format!("--test-threads={threads}")];
    arguments.extend_from_slice(filters);
    if variable(PORCUPINE).is_none() {
        environment.extend(installed("test_data").map(|path| (PORCUPINE, path.into())));
    }
    if let Some(go) = installed("bin/go") {
        // The machine's own Go comes first, if there is one.
        let path = variable("PATH").unwrap_or_default();
        let directories = std::env::split_paths(&path).chain([go.join("bin")]);
        environment.push(("PATH", std::env::join_paths(directories)?));
    }
    Run { arguments, environment, parallel }.all(selected)
}

/// The directory that `.ci/install` has created and that contains this file.
pub(crate) fn installed(file: &str) -> Option<PathBuf> {
    let entries = std::fs::read_dir(cache()).ok()?;
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    paths.filter(|path| path.join(file).exists()).max()
}

/// The names of the programs to test: those of this workspace, unless the environment names others.
pub(crate) fn programs(built: &Built) -> Result<Environment> {
    let path = |name, ours| match variable(name) {
        Some(path) => Ok(path),
        None => built.program(ours).map(Into::into),
    };
    Ok(vec![(SERVER, path(SERVER, "quorate")?), (SIMULATOR, path(SIMULATOR, "quorate-sim")?)])
}

/// `cargo xtask e2e [NAME...]`: the names of test files, then of tests in them.
pub(crate) fn task(names: &[String]) -> Result<()> {
    let built = runner::build()?;
    let (files, filters): (Vec<&String>, Vec<&String>) =
        names.iter().partition(|name| built.tests.iter().any(|test| test.target == **name));
    let files: Vec<&str> = files.into_iter().map(String::as_str).collect();
    let filters: Vec<String> = filters.into_iter().cloned().collect();
    let selected = runner::select(&built.tests, &files)?;
    let count = run(selected, &filters, programs(&built)?, 1)?;
    ensure!(count.passed > 0, "no test has one of these names: {}", names.join(", "));
    println!("\n{} passed, {} failed", count.passed, count.failed);
    Ok(())
}

/// The server as we publish it, built now unless `QUORATE_BIN` names another.
pub(crate) fn published_server() -> Result<PathBuf> {
    if let Some(path) = variable(SERVER) {
        return Ok(path.into());
    }
    cargo(&[
        "build",
        "--profile",
        "dist",
        "--locked",
        "--package",
        "quorate",
        "--features",
        FEATURES,
    ])
    .run()?;
    Ok(target_dir().join("dist/quorate"))
}

const FAILOVER_HELP: &str = "\
Usage: cargo xtask failover [--rounds N] [--server ours|etcd] [--election-ms N] [--heartbeat-ms N]
                            [--interval-ms N] [--format text|json]

Measures how long clients wait for a new leader. Three members run on loopback; one client that has all endpoints sends a
put and a get every --interval-ms (5). The test kills the leader with SIGKILL, --rounds (3) times. An outage lasts from
the kill to the first response to a request sent after it. The result shows the median, the 99th percentile and the
maximum, and where the time went: detecting the failure, electing a leader, answering the put.

  --server etcd   measures a real etcd 3.4 instead
";

pub(crate) fn failover(args: &[String]) -> Result<()> {
    if args.iter().any(|arg| matches!(arg.as_str(), "--help" | "-h")) {
        print!("{FAILOVER_HELP}");
        return Ok(());
    }
    let known = ["rounds", "server", "election-ms", "heartbeat-ms", "interval-ms", "format"];
    one("failover", "the_leader_is_killed", &options(args, &known)?)
}

pub(crate) fn differential(args: &[String]) -> Result<()> {
    let options = options(args, &["requests", "seed", "replay", "users", "ranges"])?;
    let users = options.iter().find(|(name, _)| name == "users");
    let test = match users.map(|(_, kind)| kind.as_str()) {
        None => "without_users",
        Some("simple") => "with_simple_tokens",
        Some("jwt") => "with_jwt_tokens",
        Some(other) => bail!("--users {other}: use simple or jwt"),
    };
    let ranges = options.iter().find(|(name, _)| name == "ranges");
    let prefix = match ranges.map(|(_, count)| count.as_str()) {
        None | Some("one") => "random_requests",
        Some("many") => "split_keyspace",
        Some("changing") => "changing_ranges",
        Some(other) => bail!("--ranges {other}: use one, many or changing"),
    };
    one("differential", &format!("{prefix}_{test}"), &options)
}

/// Runs a program of the package `e2e` that measures or judges instead of testing.
pub(crate) fn program(name: &str, args: &[String]) -> Result<()> {
    let needs_server =
        !matches!(args.first().map(String::as_str), Some("judge" | "help" | "--help" | "-h"));
    let server = if needs_server { published_server()? } else { PathBuf::new() };
    program_with(name, args, &server)
}

pub(crate) fn program_with(name: &str, args: &[String], server: &Path) -> Result<()> {
    let command = ["run", "--locked", "--package", PACKAGE, "--bin", name, "--"];
    cargo(&command).args(args).env(SERVER, server).run()
}

/// Runs one test with its output, and passes it options as `QUORATE_<OPTION>`.
fn one(file: &str, test: &str, options: &[(String, String)]) -> Result<()> {
    let command = ["test", "--locked", "--package", PACKAGE, "--test", file, "--", test];
    let mut task =
        cargo(&[&command[..], &["--ignored", "--nocapture", "--test-threads=1"]].concat());
    task = task.env(SERVER, published_server()?);
    for (name, value) in options {
        task = task.env(&format!("QUORATE_{}", name.to_uppercase().replace('-', "_")), value);
    }
    task.run()
}

/// Parses `--name value` and `--name=value`.
fn options(args: &[String], known: &[&str]) -> Result<Vec<(String, String)>> {
    let mut found = Vec::new();
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let Some(name) = arg.strip_prefix("--") else { bail!("{arg:?} is not an option") };
        let (name, value) = match name.split_once('=') {
            Some((name, value)) => (name, value.to_owned()),
            None => (name, args.next().with_context(|| format!("--{name} needs a value"))?.clone()),
        };
        ensure!(known.contains(&name), "there is no option --{name}, only --{}", known.join(" --"));
        found.push((name.to_owned(), value));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::options;

    #[test]
    fn options_in_both_forms() {
        let args = ["--seed", "7", "--requests=100"].map(str::to_owned);
        let found = options(&args, &["seed", "requests"]).unwrap();
        assert_eq!(found, [("seed".into(), "7".into()), ("requests".into(), "100".into())]);
        assert!(options(&["--no".to_owned(), "1".to_owned()], &["seed"]).is_err());
        assert!(options(&["--seed".to_owned()], &["seed"]).is_err());
        assert!(options(&["seed".to_owned()], &["seed"]).is_err());
    }
}
