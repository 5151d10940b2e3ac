//! Temporary files for snapshots.
//!
//! The files have no names, so they disappear when they are closed, even if the process crashes. On a file system that
//! does not support this, a file has a name for a short time, and a crash can leave it behind. Therefore the server
//! deletes all files in the directory when it starts.
//!
//! A snapshot must not use the disk space that the log and the state need. So the free space is checked before each
//! part of the file is written. If it is below the reserve, the snapshot fails with an error, while there is still
//! enough space for everything else. The same check also stops the snapshot when the client has disconnected.

use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use bolt::ReadAt;
use node::DiskFile as _;

/// How many bytes to write between two checks. The file is synced at each of them. Otherwise the operating system would
/// write much of it at once, and syncs of the log would wait for that.
const CHECK_INTERVAL_BYTES: u64 = 1 << 20;

/// The beginning of the names of the temporary directories. A node deletes them when it starts.
pub const DIRECTORY_PREFIX: &str = "quorate-follow-";

/// Creates the directory if necessary, and deletes all files in it.
pub fn clear(dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            fs::remove_file(entry.path())?;
        } else if entry.file_name().to_string_lossy().starts_with(DIRECTORY_PREFIX) {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

/// Why a snapshot file could not be completed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScratchError {
    /// There is not enough free disk space above the reserve. Tenants get this text, so it has no path.
    #[error(
        "not enough free space for a snapshot on the node: {free_bytes} bytes are free, {wanted_bytes} are needed \
         (use --snapshot-dir to choose another directory)"
    )]
    Space {
        /// The free space.
        free_bytes: u64,
        /// The space that is needed, including the reserve.
        wanted_bytes: u64,
    },
    /// The log and the state need the remaining file descriptors.
    #[error("too many files are open for a snapshot: raise `ulimit -n` of the node")]
    Descriptors,
    /// The client has disconnected.
    #[error("the client has disconnected")]
    Disconnected,
}

/// Creates the files of one snapshot.
#[derive(Clone, Copy)]
pub struct Scratch<'a> {
    /// The directory for the files.
    pub dir: &'a Path,
    /// The space that must remain free there.
    pub reserve_bytes: u64,
    /// Whether the client has gone, so that the work must stop.
    pub is_disconnected: &'a dyn Fn() -> bool,
    /// Limits the processor time of the work.
    pub pacer: &'a dyn node::Pacer,
}

impl<'a> Scratch<'a> {
    /// Creates an empty file for the snapshot. Fails if there is no space for `bytes`, the estimated size.
    pub(crate) fn file(self, bytes: u64) -> io::Result<ScratchFile<'a>> {
        self.check(bytes)?;
        let file = tempfile::tempfile_in(self.dir)?;
        if u64::from(file.as_raw_fd().unsigned_abs()) >= node::scratch_descriptors_max() {
            return Err(io::Error::other(ScratchError::Descriptors));
        }
        Ok(ScratchFile { file, scratch: self, unchecked_bytes: 0 })
    }

    /// Checks that the client is connected, and that there is enough space for `bytes`.
    fn check(&self, bytes: u64) -> io::Result<()> {
        if (self.is_disconnected)() {
            return Err(io::Error::other(ScratchError::Disconnected));
        }
        require_space(self.dir, self.reserve_bytes.saturating_add(bytes))
    }
}

/// Fails unless this much space is free in a directory.
pub fn require_space(dir: &Path, wanted_bytes: u64) -> io::Result<()> {
    let free_bytes = node::free_bytes(dir)?;
    if free_bytes >= wanted_bytes {
        return Ok(());
    }
    let error = ScratchError::Space { free_bytes, wanted_bytes };
    Err(io::Error::new(io::ErrorKind::StorageFull, error))
}

/// A temporary file that regularly checks the free space while it is written.
pub struct ScratchFile<'a> {
    file: File,
    scratch: Scratch<'a>,
    /// The number of bytes that were written since the last check.
    unchecked_bytes: u64,
}

impl ScratchFile<'_> {
    /// Regularly evicts what was read from the page cache. The file is read only once, so it should not displace other data there.
    fn has_read(&self, offset: u64, bytes: usize) {
        let end = offset + bytes as u64;
        if offset / CHECK_INTERVAL_BYTES < end / CHECK_INTERVAL_BYTES {
            self.file.uncache(end);
        }
    }
}

impl Drop for ScratchFile<'_> {
    fn drop(&mut self) {
        node::free_gradually(&self.file, self.scratch.pacer);
    }
}

impl ReadAt for ScratchFile<'_> {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset).map(|()| self.has_read(offset, buffer.len()))
    }

    fn length(&self) -> io::Result<u64> {
        self.file.len()
    }
}

impl Write for ScratchFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unchecked_bytes >= CHECK_INTERVAL_BYTES {
            self.scratch.check(CHECK_INTERVAL_BYTES)?;
            self.file.sync_data()?;
            self.file.uncache(self.file.len()?);
            self.unchecked_bytes = 0;
        }
        self.scratch.pacer.pause();
        let written = self.file.write(bytes)?;
        self.unchecked_bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl io::Read for ScratchFile<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let offset = self.file.stream_position()?;
        let read = self.file.read(bytes)?;
        self.has_read(offset, read);
        Ok(read)
    }
}

impl Seek for ScratchFile<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn scratch<'a>(
        dir: &'a Path,
        reserve_bytes: u64,
        is_disconnected: &'a dyn Fn() -> bool,
    ) -> Scratch<'a> {
        Scratch { dir, reserve_bytes, is_disconnected, pacer: &node::Unpaced }
    }

    #[test]
    fn files_are_deleted_at_the_start_but_directories_are_not() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("a/b");
        clear(&dir).unwrap();
        fs::write(dir.join("left"), b"x").unwrap();
        fs::create_dir(dir.join("strange")).unwrap();
        clear(&dir).unwrap();
        assert!(!dir.join("left").exists() && dir.join("strange").exists());
    }

    #[test]
    fn files_have_no_names_and_respect_the_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let connected = || false;
        let free = node::free_bytes(dir.path()).unwrap();
        let refused = scratch(dir.path(), 0, &connected).file(free * 2).err().unwrap();
        assert_eq!(refused.kind(), io::ErrorKind::StorageFull);
        assert!(refused.to_string().contains("--snapshot-dir"), "{refused}");
        assert!(scratch(dir.path(), u64::MAX, &connected).file(0).is_err());
        let mut file = scratch(dir.path(), 0, &connected).file(1).unwrap();
        file.write_all(b"x").unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        // Less than the reserve is free now.
        file.scratch.reserve_bytes = u64::MAX;
        let piece = vec![0; 1 << 20];
        let failed = (0..16).find_map(|_| file.write_all(&piece).err());
        assert_eq!(failed.unwrap().kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn writing_fails_after_the_client_has_disconnected() {
        let dir = tempfile::tempdir().unwrap();
        let disconnected = Cell::new(false);
        let is_disconnected = || disconnected.get();
        let mut file = scratch(dir.path(), 0, &is_disconnected).file(1).unwrap();
        disconnected.set(true);
        let piece = vec![0; 1 << 20];
        let failed = (0..16).find_map(|_| file.write_all(&piece).err()).unwrap();
        assert!(failed.to_string().contains("disconnected"), "{failed}");
    }
}
