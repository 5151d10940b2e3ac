//! Remembers which versions of the code have passed which tests.
//!
//! A version is the hash of the compiler's version and of some tracked files. It leaves out the Markdown pages that no test
//! executes, and the recorded results. So a commit that changes only these does not invalidate a long test. The notes are files in the
//! build directory.
//!
//! A note must never claim more than was tested. So there is none while a file has uncommitted changes, while a variable changes
//! what tests do, or if the code has changed since the task began.

use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::run::{program, target_dir};

/// The pages that a test reads or executes.
const TESTED_PAGES: [&str; 7] = [
    "README.md",
    "docs/getting-started.md",
    "docs/guides/install.md",
    "docs/guides/runbooks.md",
    "docs/internals/invariants.md",
    "docs/lessons.md",
    "docs/tutorial.md",
];

/// The directory into which the night and the qualification write their results while they run.
pub(crate) const RESULTS: &str = "xtask/results/";

/// The directories whose pages are part of their crates.
const CRATES: [&str; 3] = ["crates/", "lab/", "lib/"];

/// How the names of the variables begin that change what the compiler produces.
const BUILD_PREFIXES: [&str; 3] = ["RUSTFLAGS", "CARGO_ENCODED_RUSTFLAGS", "CARGO_PROFILE_"];

/// How the names of the variables begin that our tests read.
const VARIABLE_PREFIXES: [&str; 4] = ["QUORATE_", "RAFT_", "LIVENESS_", "GROUPS_"];

/// Whether a line of git's output ends with a file that can affect a test.
fn is_code(line: &&str) -> bool {
    let path = line.rsplit([' ', '\t']).next().unwrap_or(line);
    if path.starts_with(RESULTS) {
        return false;
    }
    !line.ends_with(".md")
        || TESTED_PAGES.contains(&path)
        || CRATES.iter().any(|directory| path.starts_with(directory))
}

/// Whether a variable selects another server, or other sizes or seeds. The others only say where things are.
fn changes_tests(name: &str) -> bool {
    let is_place = name.ends_with("_DIR")
        || ["QUORATE_PEERS", "QUORATE_PICTURES", "QUORATE_PORTS"].contains(&name);
    !is_place && VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// The state of the work tree and of the environment at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Checkout {
    pub(crate) commit: String,
    /// The files with uncommitted changes, as `git status` lists them.
    pub(crate) changes: Vec<String>,
    /// The names of the variables that change what tests do.
    pub(crate) variables: Vec<String>,
    /// Its version and its settings.
    compiler: String,
}

impl Checkout {
    /// A task calls this before it builds anything.
    pub(crate) fn now() -> Result<Self> {
        let commit = program("git", &["rev-parse", "HEAD"]).output()?.trim().to_owned();
        let status =
            program("git", &["status", "--porcelain", "--untracked-files=all", "--no-renames"])
                .output()?;
        let changes = status.lines().filter(is_code).map(str::to_owned).collect();
        let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
        let variables = names.filter(|name| changes_tests(name)).collect();
        let mut compiler = vec![program("rustc", &["--version"]).output()?];
        for (name, value) in std::env::vars_os() {
            let setting = format!("{}={}", name.display(), value.display());
            if BUILD_PREFIXES.iter().any(|prefix| setting.starts_with(prefix)) {
                compiler.push(setting);
            }
        }
        compiler.sort();
        let compiler = compiler.join("\n");
        Ok(Self { commit, changes, variables, compiler })
    }

    /// The memory of the test with this name. `paths` are the files and directories that it depends on; all if there are none.
    pub(crate) fn memory(&self, test: &str, paths: &[&str]) -> Result<Memory> {
        let is_input = |line: &String| paths.is_empty() || paths.iter().any(|p| line.contains(p));
        if self.changes.iter().any(is_input) || !self.variables.is_empty() {
            return Ok(Memory { checkout: self.clone(), file: None });
        }
        let list = [&["ls-tree", "-r", &self.commit, "--"], paths].concat();
        let files = program("git", &list).output()?;
        let inputs: Vec<&str> = files.lines().filter(is_code).chain([&*self.compiler]).collect();
        let version = program("git", &["hash-object", "--stdin"]).output_of(&inputs.join("\n"))?;
        let file = target_dir().join("passed").join(test).join(version.trim());
        Ok(Memory { checkout: self.clone(), file: Some(file) })
    }
}

/// A test of some files that need not run again while they do not change.
pub(crate) struct Memory {
    checkout: Checkout,
    /// The note, or `None` if the tested code is no committed version.
    file: Option<PathBuf>,
}

impl Memory {
    /// Whether the test has passed with these files.
    pub(crate) fn has_passed(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.exists())
    }

    /// The commit at which the test has passed with these files.
    pub(crate) fn commit(&self) -> Option<String> {
        std::fs::read_to_string(self.file.as_ref()?).ok()
    }

    /// Removes the note, because the test has failed with the same files.
    pub(crate) fn forget(&self) -> Result<()> {
        let Some(file) = self.file.as_ref().filter(|file| file.exists()) else { return Ok(()) };
        std::fs::remove_file(file).with_context(|| file.display().to_string())
    }

    /// Notes that the test has passed.
    pub(crate) fn note(&self) -> Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        if Checkout::now()? != self.checkout {
            return Ok(());
        }
        let directory = file.parent().context("a file without a directory")?;
        std::fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
        std::fs::write(file, &self.checkout.commit).with_context(|| file.display().to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tested_pages_count_as_code() {
        assert!(is_code(&" M lib/raft/src/lib.rs") && is_code(&" M docs/guides/runbooks.md"));
        assert!(is_code(&"100644 blob 12ab\tlab/protocols/src/flp/essay.md"));
        assert!(!is_code(&" M docs/internals/verification.md") && !is_code(&" M STYLE.md"));
        assert!(TESTED_PAGES.iter().all(|page| crate::run::root().join(page).exists()));
    }

    #[test]
    fn recording_a_result_does_not_change_the_code() {
        assert!(!is_code(&" M xtask/results/night.tsv"));
        assert!(!is_code(&"100644 blob 12ab\txtask/results/variants.tsv"));
        assert!(is_code(&" M xtask/src/night/results.rs"));
    }

    #[test]
    fn changed_inputs_and_other_settings_have_no_memory() {
        assert!(changes_tests("QUORATE_BIN") && changes_tests("RAFT_SEEDS"));
        assert!(!changes_tests("QUORATE_PEERS") && !changes_tests("QUORATE_ETCD_37_DIR"));
        let dirty = Checkout {
            commit: "HEAD".to_owned(),
            changes: vec![" M lib/raft/src/lib.rs".to_owned()],
            variables: Vec::new(),
            compiler: String::new(),
        };
        assert!(dirty.memory("test", &["lib/raft"]).unwrap().file.is_none());
        assert!(dirty.memory("test", &[]).unwrap().file.is_none());
        let variables = vec!["QUORATE_BIN".to_owned()];
        let other = Checkout { changes: Vec::new(), variables, ..dirty };
        assert!(other.memory("test", &["lib/raft"]).unwrap().file.is_none());
    }
}
