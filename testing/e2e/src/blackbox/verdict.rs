//! Checks a recorded history with the crate `history`, and stores histories in files.

use std::fs::File;
use std::io::{BufReader, BufWriter, Write};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use history::linear::keys::{self, Passed};
use history::record::History;
use history::replay::{self, Report};

/// The number of violations that are printed. The file contains the whole history.
const VIOLATIONS_MAX: usize = 8;

/// What was checked in a history without violations.
#[derive(Debug, Clone)]
pub struct Verdict {
    /// The result of the replay along the revisions.
    pub replay: Report,
    /// The result of the linearizability search.
    pub linear: Passed,
}

/// Checks a history. Also fails if the search gives up before it has a result, or if the history contains nothing to
/// check.
pub fn check(history: &History) -> Result<Verdict> {
    check_with(history, replay::Settings::default())
}

/// Like [`check`], for a store with other guarantees than Quorate's.
pub fn check_with(history: &History, settings: replay::Settings) -> Result<Verdict> {
    let settings = replay::Settings { violations_max: VIOLATIONS_MAX, ..settings };
    let replay = replay::check(history, &settings);
    if !replay.is_clean() {
        bail!("verdict: VIOLATION\n{replay}");
    }
    let linear = match keys::check(&history.operations, &keys::Settings::default()) {
        Ok(passed) => passed,
        Err(fault @ keys::Fault::NotLinearizable { .. }) => bail!("verdict: VIOLATION\n{fault}"),
        Err(fault @ keys::Fault::Unknown { .. }) => bail!("verdict: UNKNOWN\n{fault}"),
    };
    let seen = &replay.seen;
    ensure!(
        seen.writes_acknowledged > 0 && seen.answers > 0 && seen.watch_events > 0,
        "verdict: NOTHING TO CHECK, {seen:?}"
    );
    ensure!(linear.operations > 0, "verdict: NOTHING TO CHECK, {linear:?}");
    Ok(Verdict { replay, linear })
}

/// Writes a history to a file.
pub fn write(history: &History, path: &Path) -> Result<()> {
    let file = File::create(path).with_context(|| path.display().to_string())?;
    let mut file = BufWriter::new(file);
    serde_json::to_writer(&mut file, history)?;
    Ok(file.flush()?)
}

/// Reads a history from a file.
pub fn read(path: &Path) -> Result<History> {
    let file = File::open(path).with_context(|| path.display().to_string())?;
    serde_json::from_reader(BufReader::new(file)).with_context(|| path.display().to_string())
}
