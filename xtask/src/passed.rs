//! Remembers which versions of the code passed which tests.
//!
//! A version is the hash of some tracked files without the Markdown pages, so that a commit that only changes docs does
//! not invalidate a long test. The notes are files in the build directory. Nothing is remembered while a file has
//! uncommitted changes.

use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::run::{program, target_dir};

/// The hash of the committed files below `paths` (of all files if there are no paths), or `None` if one has
/// uncommitted changes.
fn version(paths: &[&str]) -> Result<Option<String>> {
    let changed = program("git", &[&["status", "--porcelain", "--"], paths].concat()).output()?;
    if changed.lines().any(|line| !line.ends_with(".md")) {
        return Ok(None);
    }
    let files = program("git", &[&["ls-tree", "-r", "HEAD", "--"], paths].concat()).output()?;
    let code: String = files
        .lines()
        .filter(|line| !line.ends_with(".md"))
        .map(|line| format!("{line}\n"))
        .collect();
    program("git", &["hash-object", "--stdin"])
        .output_of(&code)
        .map(|hash| Some(hash.trim().to_owned()))
}

/// A test of some files that need not run again while they do not change.
pub(crate) struct Memory {
    file: Option<PathBuf>,
}

impl Memory {
    /// `test` names the test. `paths` are the files and directories that it depends on; all if there are none.
    pub(crate) fn of(test: &str, paths: &[&str]) -> Result<Self> {
        let file =
            version(paths)?.map(|version| target_dir().join("passed").join(test).join(version));
        Ok(Self { file })
    }

    /// Whether the test has passed with the files as they are now.
    pub(crate) fn has_passed(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.exists())
    }

    /// Notes that the test has passed.
    pub(crate) fn note(&self) -> Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let directory = file.parent().context("a file without a directory")?;
        std::fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
        std::fs::write(file, "").with_context(|| file.display().to_string())
    }
}
