//! Rotation of a log file by its size, with the settings and file names of etcd.
//!
//! When the file would become too large, it is renamed, and a new file is created. A separate thread then compresses
//! and deletes old files, because any thread of the member may write a log message, and must not wait for that. This is
//! also the reason for not using a library: those that we found compress while they write.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::json;

/// The value of `--log-rotation-config-json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    /// The maximum size of the file, in MiB; 0 for 100.
    maxsize: u64,
    /// How long to keep old files, in days; 0 for ever.
    maxage: u64,
    /// How many old files to keep; 0 for all.
    maxbackups: usize,
    /// Whether to compress old files.
    compress: bool,
}

/// A log file that is rotated.
#[derive(Clone)]
pub(super) struct Rotation {
    settings: Settings,
    /// Held while a thread writes a line, and while another thread deletes old files.
    locks: Arc<(Mutex<()>, Mutex<()>)>,
}

impl Rotation {
    pub(super) fn new(settings: Settings) -> Self {
        Self { settings, locks: Arc::default() }
    }

    /// Appends a line to the file. Before that, renames the file if it would become too large.
    pub(super) fn append(&self, path: &Path, line: &[u8]) -> io::Result<()> {
        let _one_writer = self.locks.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut file = open(path)?;
        let size = file.metadata()?.len();
        if size > 0 && size + line.len() as u64 > self.settings.bytes_max() {
            fs::rename(path, renamed(path, &json::now()))?;
            file = open(path)?;
            let (rotation, path) = (self.clone(), path.to_owned());
            let tidy = move || {
                let _one_at_a_time =
                    rotation.locks.1.lock().unwrap_or_else(PoisonError::into_inner);
                if let Err(error) = rotation.settings.tidy(&path) {
                    tracing::warn!(%error, "cannot compress or delete old log files");
                }
            };
            std::thread::Builder::new().name("log-rotation".to_owned()).spawn(tidy)?;
        }
        file.write_all(line)
    }
}

impl Settings {
    fn bytes_max(&self) -> u64 {
        let mib = if self.maxsize == 0 { 100 } else { self.maxsize };
        mib.saturating_mul(1 << 20)
    }

    /// Deletes old files that exceed the limits, and compresses the others.
    fn tidy(&self, path: &Path) -> io::Result<()> {
        let mut old = old_files(path)?;
        // The names contain the time, so the newest file is now the first one.
        old.sort_by(|left, right| right.cmp(left));
        let max = if self.maxbackups == 0 { usize::MAX } else { self.maxbackups };
        let max_age = Duration::from_secs(self.maxage.saturating_mul(24 * 60 * 60));
        for (number, file) in old.iter().enumerate() {
            let age = fs::metadata(file)?.modified()?.elapsed().unwrap_or_default();
            if number >= max || (self.maxage > 0 && age > max_age) {
                fs::remove_file(file)?;
            } else if self.compress && file.extension().is_none_or(|extension| extension != "gz") {
                compress(file)?;
            }
        }
        Ok(())
    }
}

/// Opens a log file to append to it, and creates it if it does not exist.
pub(super) fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).open(path)
}

/// The name of an old file, for example `member-2026-01-31T12-30-00.123456.log` for `member.log`.
fn renamed(path: &Path, now: &str) -> PathBuf {
    let (stem, extension) = parts(path);
    let mut name = stem;
    name.push(now.trim_end_matches('Z').replace(':', "-"));
    name.push(extension);
    path.with_file_name(name)
}

/// Returns the prefix and the suffix of the names of old files.
fn parts(path: &Path) -> (OsString, OsString) {
    let mut stem = path.file_stem().unwrap_or_default().to_owned();
    stem.push("-");
    let mut extension = OsString::new();
    if let Some(given) = path.extension() {
        extension.push(".");
        extension.push(given);
    }
    (stem, extension)
}

fn old_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    let (stem, extension) = parts(path);
    let (stem, extension) = (stem.to_string_lossy(), extension.to_string_lossy());
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let time = name.trim_end_matches(".gz").strip_prefix(&*stem);
        let time = time.and_then(|rest| rest.strip_suffix(&*extension));
        // Other files may have similar names.
        if time.is_some_and(|time| time.len() > 19 && time.as_bytes()[10] == b'T') {
            found.push(entry.path());
        }
    }
    Ok(found)
}

/// Replaces a file by its compressed form.
fn compress(path: &Path) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(".gz");
    let compressed = vfs::Replacement::begin(&vfs::RealDisk, Path::new(&name))?;
    let mut encoder = flate2::write::GzEncoder::new(compressed, flate2::Compression::default());
    io::copy(&mut File::open(path)?, &mut encoder)?;
    encoder.finish()?.commit()?;
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).unwrap();
        let mut names: Vec<String> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn a_size_of_zero_means_the_default() {
        let settings: Settings = serde_json::from_str(r#"{"maxsize":0}"#).unwrap();
        assert_eq!(settings.bytes_max(), 100 << 20);
    }

    #[test]
    fn a_large_file_is_renamed_and_the_oldest_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("member.log");
        let settings =
            Settings { maxsize: 1, maxbackups: 2, compress: true, ..Settings::default() };
        fs::write(dir.path().join("member-a.log"), "of another program").unwrap();
        for day in ["01", "02", "03"] {
            let old = renamed(&path, &format!("2026-01-{day}T00:00:00.000000Z"));
            fs::write(old, format!("from day {day}")).unwrap();
        }
        let rotation = Rotation::new(settings.clone());
        let line = [b'x'; 600 << 10];
        rotation.append(&path, &line).unwrap();
        assert_eq!(names(dir.path()).len(), 5, "the first line fits");
        rotation.append(&path, &line).unwrap();
        // Runs again what the thread may not have finished yet.
        let _one_at_a_time = rotation.locks.1.lock().unwrap();
        settings.tidy(&path).unwrap();
        let names = names(dir.path());
        assert_eq!(names.len(), 4, "{names:?}");
        assert_eq!(names[0], "member-2026-01-03T00-00-00.000000.log.gz");
        assert!(names[1].ends_with(".log.gz"), "{names:?}");
        assert_eq!(names[2..], ["member-a.log", "member.log"]);
        let mut text = String::new();
        let compressed = File::open(dir.path().join(&names[0])).unwrap();
        flate2::read::GzDecoder::new(compressed).read_to_string(&mut text).unwrap();
        assert_eq!(text, "from day 03");
        assert_eq!(fs::metadata(&path).unwrap().len(), 600 << 10);
    }
}
