//! Upgrades from one release to the next, and the data that earlier releases have left.

mod certificates;
mod examples;
mod refusals;
mod rolling;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use e2e::server::{Program, Server};
use e2e::shell::TIMEOUT;
use e2e::tools::{quorate, use_test_build};

/// The release that supports only the present cluster version: the binary of the baseline if the night has built it.
fn old_release() -> Result<Program> {
    match std::env::var_os("QUORATE_BASELINE_BIN") {
        Some(path) => Ok(Program::for_tests(path, false)),
        None => quorate(),
    }
}

/// A release that has only cluster version 1: the binary of the baseline, or the server under test with that limit.
fn first_release() -> Result<Program> {
    let mut program = old_release()?;
    if std::env::var_os("QUORATE_BASELINE_BIN").is_none() {
        use_test_build(&mut program);
    }
    Ok(program.under(&["env", &format!("{}=1", cluster_version::next::PREVIOUS_VARIABLE)]))
}

/// The server under test, acting as a release with one more cluster version.
fn next_release() -> Result<Program> {
    quorate().map(as_next_release)
}

pub(crate) fn as_next_release(mut program: Program) -> Program {
    use_test_build(&mut program);
    program.under(&["env", &format!("{}=1", cluster_version::next::VARIABLE)])
}

/// The number of the cluster version that only [`next_release`] supports.
const NEXT: u32 = cluster_version::next::VERSION.get();

/// Replaces the binary of a stopped node, and keeps its options.
fn install(node: &mut Server, release: &Program) {
    let extra = std::mem::take(&mut node.settings.program.extra);
    node.settings.program = Program { extra, ..release.clone() };
}

/// The hash of each file below a directory.
fn fingerprint(directory: &Path) -> Result<BTreeMap<PathBuf, blake3::Hash>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            files.append(&mut fingerprint(&path)?);
        } else {
            let hash = blake3::hash(&std::fs::read(&path)?);
            files.insert(path, hash);
        }
    }
    Ok(files)
}

/// Starts a stopped node, which must end with this message and leave its directory as it is.
fn refuses_to_start(node: &mut Server, message: &str) -> Result<()> {
    let before = fingerprint(&node.settings.data_dir)?;
    std::fs::write(&node.log, "")?;
    node.restart()?;
    let status = node.wait_exit(TIMEOUT)?;
    let log = node.log_end();
    ensure!(!status.success() && log.contains(message), "expected {message:?}, {status}: {log}");
    ensure!(fingerprint(&node.settings.data_dir)? == before, "the directory has changed: {log}");
    Ok(())
}
