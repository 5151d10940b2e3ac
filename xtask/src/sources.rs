//! Three rules for source files.
//!
//! - A file has at most [`LINES_MAX`] lines. About 500 is the goal.
//! - Code has no compressed [idioms]. This does not apply to tests, and not yet to the paths in [`COMPRESSED`].
//! - Only some code may opt out of the lints for [determinism].
//!
//! The scan works on tokens, not on types. It finds slips, not intent.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail};

use crate::run::{program, root};
use crate::{determinism, idioms, scan};

const LINES_MAX: usize = 800;

/// Paths that still have compressed idioms. Add none. The check says when one can be removed.
const COMPRESSED: &[&str] = &[
    "crates/app/bench/",
    "crates/app/cli/",
    "crates/app/daemon/",
    "crates/core/catalog/",
    "crates/core/keyspace/",
    "crates/core/placement/",
    "crates/frontend/http2/",
    "crates/frontend/server/",
    "crates/runtime/bolt/",
    "lab/page/",
    "lab/protocols/",
    "lab/terminal/",
    "lib/client/",
    "lib/lab-engine/",
    "lib/multiraft/",
    "lib/mvcc/",
    "lib/net/",
    "lib/raft/",
    "lib/storage/",
    "lib/vfs/",
    "testing/e2e/",
    "testing/fuzz/",
    "testing/history/",
    "testing/launch/",
    "testing/measure/",
    "testing/sim/",
    "xtask/",
];

/// The parts of these paths that are already plain, and must remain so.
const REWRITTEN: &[&str] = &[
    "crates/app/cli/src/commands/guard.rs",
    "crates/app/cli/src/commands/inherited.rs",
    "crates/app/cli/src/commands/lock.rs",
    "lib/client/src/ephemeral.rs",
    "lib/client/src/lock.rs",
    "crates/app/daemon/src/unattended.rs",
    "crates/frontend/server/src/waiting.rs",
    "lib/multiraft/src/siblings.rs",
    "crates/core/keyspace/src/split/",
    "crates/core/keyspace/src/watch/ranges/",
    "lab/page/src/lesson/play.rs",
    "lab/page/src/wasm.rs",
];

pub(crate) fn check() -> Result<()> {
    let list = ["ls-files", "--cached", "--others", "--exclude-standard", "*.rs", "*.toml"];
    let listing = program("git", &list).output()?;
    let files: Vec<&str> = listing.lines().filter(|file| root().join(file).exists()).collect();
    let read =
        |file: &str| std::fs::read_to_string(root().join(file)).with_context(|| file.to_owned());
    let clippy_config = read("clippy.toml")?;
    let sources: Vec<&str> = files.iter().copied().filter(|file| file.ends_with(".rs")).collect();
    let test_files = scan::test_files(&sources, &root())?;
    let mut faults = Vec::new();
    let mut unused: BTreeSet<&str> = COMPRESSED.iter().copied().collect();
    for &file in &files {
        let text = read(file)?;
        faults.extend(determinism::fault(file, &text, &files, &clippy_config));
        if !file.ends_with(".rs") || is_generated(file) {
            continue;
        }
        let lines = text.lines().count();
        if lines > LINES_MAX {
            faults.push(format!("{file}: {lines} lines, more than {LINES_MAX}"));
        }
        if test_files.contains(file) || file.contains("/tests/") {
            continue;
        }
        for (line, advice) in idioms::find(&scan::production_code(&text)) {
            if let Some(path) = exception_for(file) {
                unused.remove(path);
            } else {
                faults
                    .push(format!("{file}:{line}: write {advice}; see \"Plain code\" in STYLE.md"));
            }
        }
    }
    for path in unused {
        faults.push(format!("{path} is plain now: remove it from COMPRESSED in {}", file!()));
    }
    if !faults.is_empty() {
        bail!("{}", faults.join("\n"));
    }
    println!("{} files; {} paths still have compressed idioms", sources.len(), COMPRESSED.len());
    Ok(())
}

fn is_generated(file: &str) -> bool {
    file.contains("/src/gen/")
}

/// The path in [`COMPRESSED`] that allows idioms in a file.
fn exception_for(file: &str) -> Option<&'static str> {
    if REWRITTEN.iter().any(|path| file.starts_with(path)) {
        return None;
    }
    COMPRESSED.iter().copied().find(|path| file.starts_with(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_and_rewritten_code_must_be_plain() {
        assert_eq!(exception_for("crates/core/new/src/lib.rs"), None);
        for path in REWRITTEN {
            assert_eq!(exception_for(path), None);
            assert!(COMPRESSED.iter().any(|outer| path.starts_with(outer)), "{path} is not needed");
        }
        for path in COMPRESSED {
            assert_eq!(exception_for(&format!("{path}src/lib.rs")), Some(*path));
        }
    }
}
