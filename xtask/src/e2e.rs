//! Tests with real servers, which need more than Rust: a real etcd, a browser, root.
//!
//! `.ci/install` installs what they need; a missing tool fails them. They test the server `QUORATE_BIN`, or the `quorate`
//! binary of this workspace.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

use crate::run::{self, Task, cargo, installed, target_dir};
use crate::runner::{Environment, Runner};
use crate::suite::{self, Suite, Tier};

/// Asks `cargo xtask ci` to include a part of these tests.
const WANTED: &str = "QUORATE_PEERS";
pub(crate) const SERVER: &str = "QUORATE_BIN";
const SIMULATOR: &str = "QUORATE_SIM_BIN";
pub(crate) const LAB: &str = "QUORATE_LAB_BIN";
const PORCUPINE: &str = "QUORATE_PORCUPINE_DIR";

/// These tests mostly wait, so many can run together. Each needs one of eight blocks of ports.
const AT_ONCE: usize = 6;

/// Whether `cargo xtask ci` has to run a part of these tests.
pub(crate) fn wanted() -> bool {
    std::env::var_os(WANTED).is_some_and(|value| value == "1")
}

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// The variables with which tests find the software that `.ci/install` has installed.
pub(crate) fn tools() -> Result<Environment> {
    let mut environment = Environment::new();
    if variable(PORCUPINE).is_none() {
        environment.extend(installed("test_data").map(|path| (PORCUPINE, path.into())));
    }
    if let Some(go) = installed("bin/go") {
        // The machine's own Go comes first, if there is one.
        let path = variable("PATH").unwrap_or_default();
        let directories = std::env::split_paths(&path).chain([go.join("bin")]);
        environment.push(("PATH", std::env::join_paths(directories)?));
    }
    Ok(environment)
}

/// A runner for the end-to-end tests of this server.
pub(crate) fn runner(suite: &Suite, server: &Path) -> Result<Runner> {
    let mut environment = tools()?;
    environment.push((SERVER, server.into()));
    for (name, program) in [(SIMULATOR, "quorate-sim"), (LAB, "quorate-lab")] {
        if variable(name).is_none() {
            environment.push((name, suite.program(program)?.into()));
        }
    }
    Ok(Runner { at_once: AT_ONCE, environment, ..Runner::default() })
}

/// The server that was built with the tests, unless `QUORATE_BIN` names another.
pub(crate) fn server(suite: &Suite) -> Result<PathBuf> {
    match variable(SERVER) {
        Some(path) => Ok(path.into()),
        None => suite.program("quorate").map(Path::to_owned),
    }
}

/// `cargo xtask e2e [WORD...]`: the end-to-end tests whose names contain one of the words.
pub(crate) fn task(words: &[String]) -> Result<()> {
    let suite = Suite::optimized()?;
    let tests = suite.select(|test| {
        let is_named = match words {
            [] => test.tier < Tier::Release,
            words => words.iter().any(|word| test.name().contains(word)),
        };
        test.is_end_to_end() && is_named
    });
    ensure!(
        !tests.is_empty(),
        "no test has such a name; names look like e2e::etcd_api::etcdctl::FUNCTION"
    );
    runner(&suite, &server(&suite)?)?.check(tests).map(drop)
}

/// The command that builds what `cargo install` installs.
pub(crate) fn release_build() -> Task {
    // The test of the README also puts the commit into the version, so both use the same compiled crates.
    cargo(&["build", "--release", "--locked", "--package=quorate"]).env("QUORATE_COMMIT", commit())
}

/// The commit for the version of a binary. It is empty outside a clone.
pub(crate) fn commit() -> String {
    let commit = run::program("git", &["rev-parse", "--short", "HEAD"]).output();
    commit.unwrap_or_default().trim().to_owned()
}

/// A release of the server, built now unless `QUORATE_BIN` names another.
///
/// # Errors
/// If the build fails.
pub fn published_server() -> Result<PathBuf> {
    if let Some(path) = variable(SERVER) {
        return Ok(path.into());
    }
    release_build().run()?;
    Ok(target_dir().join("release/quorate"))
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
    one("measure::failover::the_leader_is_killed", &options(args, &known)?)
}

pub(crate) fn differential(args: &[String]) -> Result<()> {
    let options = options(args, &["requests", "seed", "replay", "users", "ranges", "split"])?;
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
    if let Some((_, keyspace)) = options.iter().find(|(name, _)| name == "split") {
        ensure!(keyspace == "default", "--split {keyspace}: use default");
        ensure!(prefix != "random_requests", "--split needs --ranges many or --ranges changing");
    }
    one(&format!("e2e::etcd_api::differential::{prefix}_{test}"), &options)
}

/// `cargo xtask blackbox`: real processes under real faults.
pub(crate) fn blackbox(args: &[String]) -> Result<()> {
    let path = suite::optimized_program("blackbox")?;
    let task = run::program(&path.to_string_lossy(), &[]).args(args);
    match args.first().map(String::as_str) {
        Some("judge" | "help" | "--help" | "-h") => task.run(),
        _ => task.env(SERVER, published_server()?).run(),
    }
}

/// Runs one test with its output, and passes it options as `QUORATE_<OPTION>`.
fn one(test: &str, options: &[(String, String)]) -> Result<()> {
    let suite = Suite::optimized()?;
    let mut command = suite.test(test)?.command();
    command.env(SERVER, published_server()?);
    for (name, value) in options {
        command.env(format!("QUORATE_{}", name.to_uppercase().replace('-', "_")), value);
    }
    let status = command.status()?;
    ensure!(status.success(), "{test}: {status}");
    Ok(())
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
