//! Values that are read from files, and read again when the files change.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use super::TlsError;

/// What identifies the contents of a file: the time of its last change, and its size.
type Stamp = Option<(SystemTime, u64)>;

/// Reads the value from the files.
type Load<T> = Box<dyn Fn() -> Result<T, TlsError> + Send + Sync>;

pub(super) struct Reloaded<T> {
    files: Vec<PathBuf>,
    load: Load<T>,
    current: Mutex<Current<T>>,
}

struct Current<T> {
    value: Arc<T>,
    /// The files from which the value was read.
    stamps: Vec<Stamp>,
    /// The last files that could not be used. They are reported once.
    invalid: Option<Vec<Stamp>>,
}

impl<T> Reloaded<T> {
    pub(super) fn new(
        files: Vec<PathBuf>,
        load: impl Fn() -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        let stamps = stamps(&files);
        let current = Current { value: Arc::new(load()?), stamps, invalid: None };
        Ok(Self { files, load: Box::new(load), current: Mutex::new(current) })
    }

    /// The value for the present files. If they are invalid, this is the last valid one.
    pub(super) fn get(&self) -> Arc<T> {
        let now = stamps(&self.files);
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if current.stamps != now {
            match (self.load)() {
                Ok(value) => {
                    tracing::info!(files = ?self.files, "read the changed TLS files");
                    *current = Current { value: Arc::new(value), stamps: now, invalid: None };
                }
                // Every connection tries again, because a change of the owner or of the permissions has no stamp.
                Err(error) if current.invalid.as_ref() != Some(&now) => {
                    tracing::warn!(
                        %error,
                        "cannot use the changed TLS files: new connections use the previous ones"
                    );
                    current.invalid = Some(now);
                }
                Err(_) => {}
            }
        }
        Arc::clone(&current.value)
    }
}

fn stamps(files: &[PathBuf]) -> Vec<Stamp> {
    let stamp = |file: &PathBuf| {
        let metadata = std::fs::metadata(file).ok()?;
        Some((metadata.modified().ok()?, metadata.len()))
    };
    files.iter().map(stamp).collect()
}

impl<T> fmt::Debug for Reloaded<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloaded").field("files", &self.files).finish_non_exhaustive()
    }
}
