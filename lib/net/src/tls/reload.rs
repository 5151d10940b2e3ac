//! Values that are read from files, and read again when the files change.

use std::fmt;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use super::TlsError;

/// What identifies the contents of a file. Its time of modification alone would not, because `cp -p` and some package managers set that.
#[derive(PartialEq, Eq)]
struct Stamp {
    inode: u64,
    bytes: u64,
    modified: SystemTime,
    changed_s: i64,
    changed_ns: i64,
}

/// A file has changed and cannot be used, so its previous content still counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReloadFailure {
    /// The file.
    pub file: PathBuf,
    /// What is wrong with it.
    pub reason: String,
}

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
    stamps: Vec<Option<Stamp>>,
    /// Why the present files cannot be used.
    failure: Option<ReloadFailure>,
}

impl<T> Reloaded<T> {
    pub(super) fn new(
        files: Vec<PathBuf>,
        load: impl Fn() -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        let stamps = stamps(&files);
        let current = Current { value: Arc::new(load()?), stamps, failure: None };
        Ok(Self { files, load: Box::new(load), current: Mutex::new(current) })
    }

    /// The value for the present files. If they are invalid, this is the last valid one.
    pub(super) fn get(&self) -> Arc<T> {
        Arc::clone(&self.refreshed().value)
    }

    /// Why the present files are invalid, if they are.
    pub(super) fn failure(&self) -> Option<ReloadFailure> {
        self.refreshed().failure.clone()
    }

    fn refreshed(&self) -> MutexGuard<'_, Current<T>> {
        let now = stamps(&self.files);
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        // After a failure every call tries again, because the cause may not show in a stamp, such as a lack of file descriptors.
        if current.stamps == now && current.failure.is_none() {
            return current;
        }
        match (self.load)() {
            Ok(value) => {
                tracing::info!(files = ?self.files, "read the changed TLS files");
                *current = Current { value: Arc::new(value), stamps: now, failure: None };
            }
            Err(error) => {
                let failure = Some(self.failure_of(&error));
                if current.failure != failure {
                    tracing::warn!(
                        %error,
                        "cannot use the changed TLS files: new connections use the previous ones"
                    );
                    current.failure = failure;
                }
            }
        }
        current
    }

    fn failure_of(&self, error: &TlsError) -> ReloadFailure {
        match error {
            TlsError::File { path, reason } => {
                ReloadFailure { file: path.clone(), reason: reason.clone() }
            }
            _ => ReloadFailure {
                file: self.files.first().cloned().unwrap_or_default(),
                reason: error.to_string(),
            },
        }
    }
}

fn stamps(files: &[PathBuf]) -> Vec<Option<Stamp>> {
    let stamp = |file: &PathBuf| {
        let found = std::fs::metadata(file).ok()?;
        Some(Stamp {
            inode: found.ino(),
            bytes: found.len(),
            modified: found.modified().ok()?,
            changed_s: found.ctime(),
            changed_ns: found.ctime_nsec(),
        })
    };
    files.iter().map(stamp).collect()
}

impl<T> fmt::Debug for Reloaded<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloaded").field("files", &self.files).finish_non_exhaustive()
    }
}
