//! Three rules for source files.
//!
//! - A file has at most [`LINES_MAX`] lines. About 500 is the goal.
//! - The crates below `node` are deterministic: their code uses no clock, no thread, no randomness without a seed, and
//!   does not iterate over hash maps. This does not apply to tests. Exceptions are listed here with a reason.
//! - The code in [`PLAIN`] has no compressed [idioms]. This does not apply to tests, either.
//!
//! The scan works on tokens, not on types. It finds slips, not intent.

use anyhow::{Context, Result, bail};

use crate::run::{program, root};
use crate::{idioms, scan};

const LINES_MAX: usize = 800;

/// Crates whose behaviour must follow from their inputs alone.
const DETERMINISTIC: &[&str] = &[
    "lib/random",
    "lib/vfs",
    "crates/runtime/bolt",
    "lib/proto",
    "crates/frontend/http2",
    "lib/raft",
    "lib/mvcc",
    "lib/multiraft",
    "crates/core/keyspace",
    "crates/core/control",
    "crates/core/migration",
    "crates/core/discovery",
    "lib/storage",
    "lib/raft-testkit",
    "lib/lab-engine",
    "lab/protocols",
    "testing/history",
];

/// Paths whose code has no compressed idioms. Add each module that is new or rewritten.
const PLAIN: &[&str] = &[
    "crates/frontend/api/",
    "crates/core/bounded/",
    "crates/app/cli/src/commands/guard.rs",
    "crates/app/cli/src/commands/inherited.rs",
    "crates/app/cli/src/commands/lock.rs",
    "lib/client/src/ephemeral.rs",
    "lib/client/src/lock.rs",
    "crates/core/control/",
    "crates/app/daemon/src/unattended.rs",
    "crates/runtime/node/src/node_set.rs",
    "crates/runtime/node/src/runtime/admission.rs",
    "crates/runtime/node/src/runtime/start/bootstrap.rs",
    "crates/runtime/node/src/transport/bootstrap.rs",
    "crates/frontend/server/src/waiting.rs",
    "lib/raft-driver/",
    "lib/raft-testkit/",
    "crates/core/migration/",
    "crates/core/discovery/",
    "crates/frontend/consul/",
    "lib/multiraft/src/siblings.rs",
    "crates/core/node-core/src/peers/",
    "crates/core/node-core/src/shards/",
    "crates/core/node-core/src/timers.rs",
    "crates/core/keyspace/src/split/",
    "crates/core/keyspace/src/watch/ranges/",
    "crates/core/node-core/src/split/",
    "crates/runtime/node/src/handle/batches.rs",
    "crates/runtime/node/src/handle/queries.rs",
    "lab/page/src/lesson/play.rs",
    "lab/page/src/wasm.rs",
];

/// Exceptions: the file, what it may use, and why.
const EXCEPTIONS: &[(&str, &str, &str)] = &[
    (
        "lib/raft-testkit/src/replay.rs",
        "thread::",
        "lets the real time pass, to find a state machine that reads it",
    ),
    (
        "lib/mvcc/src/engine/conformance.rs",
        "thread::",
        "a test suite for every engine: readers run in parallel with a writer",
    ),
];

pub(crate) fn check() -> Result<()> {
    let listing =
        program("git", &["ls-files", "--cached", "--others", "--exclude-standard", "*.rs"])
            .output()?;
    let files: Vec<&str> = listing.lines().filter(|file| root().join(file).exists()).collect();
    let mut faults = Vec::new();
    let test_files = scan::test_files(&files, &root())?;
    let mut scanned = 0_usize;
    for file in &files {
        let text =
            std::fs::read_to_string(root().join(file)).with_context(|| (*file).to_owned())?;
        let lines = text.lines().count();
        if lines > LINES_MAX && !is_generated(file) {
            faults.push(format!("{file}: {lines} lines, more than {LINES_MAX}"));
        }
        if PLAIN.iter().any(|path| file.starts_with(path)) && !test_files.contains(*file) {
            for (line, advice) in idioms::find(&scan::production_code(&text)) {
                faults
                    .push(format!("{file}:{line}: write {advice}; see \"Plain code\" in STYLE.md"));
            }
        }
        if is_deterministic(file) && !is_generated(file) && !test_files.contains(*file) {
            scanned += 1;
            let code = scan::production_code(&text);
            for (line, token) in scan::forbidden(&code) {
                if !EXCEPTIONS
                    .iter()
                    .any(|(excepted, allowed, _)| excepted == file && token == *allowed)
                {
                    faults.push(format!("{file}:{line}: {token} below `node`"));
                }
            }
        }
    }
    if !faults.is_empty() {
        bail!("{}", faults.join("\n"));
    }
    println!("{} files, {scanned} of them of deterministic crates", files.len());
    Ok(())
}

fn is_generated(file: &str) -> bool {
    file.contains("/src/gen/")
}

/// Whether this is code (not a test, benchmark or example) of a deterministic crate.
fn is_deterministic(file: &str) -> bool {
    DETERMINISTIC
        .iter()
        .any(|directory| file.strip_prefix(directory).is_some_and(|rest| rest.starts_with("/src/")))
}

#[cfg(test)]
mod tests {
    use super::is_deterministic;

    #[test]
    fn only_sources_of_the_core_are_deterministic() {
        assert!(is_deterministic("lib/raft/src/lib.rs"));
        assert!(!is_deterministic("lib/raft/tests/paper.rs"));
        assert!(!is_deterministic("crates/runtime/node/src/lib.rs"));
        assert!(!is_deterministic("xtask/src/main.rs"));
    }
}
