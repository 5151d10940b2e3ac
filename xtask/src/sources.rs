//! Two rules for source files.
//!
//! - A file has at most [`LINES_MAX`] lines. About 500 is the goal.
//! - Only some code may opt out of the lints for [determinism].

use anyhow::{Result, bail};

use crate::determinism;
use crate::run::{program, read, root};

const LINES_MAX: usize = 800;

pub(crate) fn check() -> Result<()> {
    let list = ["ls-files", "--cached", "--others", "--exclude-standard", "*.rs", "*.toml"];
    let listing = program("git", &list).output()?;
    let files: Vec<&str> = listing.lines().filter(|file| root().join(file).exists()).collect();
    let clippy_config = read("clippy.toml")?;
    let mut faults = Vec::new();
    for &file in &files {
        let text = read(file)?;
        faults.extend(determinism::fault(file, &text, &files, &clippy_config));
        let lines = text.lines().count();
        if file.ends_with(".rs") && !file.contains("/src/gen/") && lines > LINES_MAX {
            faults.push(format!("{file}: {lines} lines, more than {LINES_MAX}"));
        }
    }
    if !faults.is_empty() {
        bail!("{}", faults.join("\n"));
    }
    println!("{} files", files.len());
    Ok(())
}
