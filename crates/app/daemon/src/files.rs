//! Writes files that others must not read.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use crate::error::{DaemonError, Result};

/// Creates a file that only its owner can read.
///
/// # Errors
/// If the file exists, or cannot be written.
pub fn create_secret(path: &Path, text: &str) -> Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    file.and_then(|mut file| file.write_all(text.as_bytes()))
        .map_err(|error| DaemonError::io(format!("{}: {error}", path.display())))
}
