//! Files, and what remains of them after a crash.
//!
//! All calls block. A thread that must not block should call them on another thread.
//!
//! # Guarantees after a crash
//!
//! Code that uses a [`Disk`] may rely on the following guarantees only. The simulated disk violates everything else.
//!
//! - [`DiskFile::write_at`] guarantees nothing. Any subset of the sectors ([`SECTOR_BYTES`]) that were written since
//!   the last successful `sync` can survive, in any order. A single sector has either its old or its new content.
//! - [`DiskFile::sync`] guarantees all earlier writes to the file and its length, if it returns `Ok`. If it returns an
//!   error, the data may be lost. A second sync can return `Ok` although the data was not written (Rebello et al., *Can
//!   Applications Recover from fsync Failures?*, ATC 2020). So the process must stop after a failed sync.
//! - [`Disk::create`], [`Disk::rename`] and [`Disk::remove`] change a directory. The change is guaranteed only after
//!   [`Disk::sync_dir`]. A rename is atomic: the file has either its old or its new name.
//! - [`DiskFile::allocate`] guarantees space, if it returns `Ok`. Later writes within the allocated length do not fail
//!   because the disk is full.
//!
//! # Caveats
//!
//! ZFS does not keep the guarantee of `allocate`, and neither does btrfs after a snapshot of the file. Some virtual disks do not keep that
//! of `sync`. This module cannot detect either.

mod read_only;
mod real;
mod sim;
#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;

pub use read_only::ReadOnlyDisk;
pub use real::RealDisk;
pub use sim::{FaultCounts, Misread, SimDisk};

/// The size of a sector, in bytes. A crash never leaves a part of a sector with new content and another part with old
/// content.
pub const SECTOR_BYTES: usize = 512;

/// A file system. Clones refer to the same one.
pub trait Disk: Clone + Send + Sync + 'static {
    /// An open file.
    type File: DiskFile;
    /// A lock on a file. It ends when it is dropped, or when the process ends.
    type Lock: Send + Sync + 'static;

    /// Creates a file, and opens it for reading and writing.
    ///
    /// # Errors
    /// `AlreadyExists` if the file exists, `StorageFull`, or any other error of the file system.
    fn create(&self, path: &Path) -> io::Result<Self::File>;

    /// Opens an existing file for reading and writing.
    ///
    /// # Errors
    /// `NotFound` if the file does not exist, or any other error of the file system.
    fn open(&self, path: &Path) -> io::Result<Self::File>;

    /// Creates a directory and all missing parent directories, durably.
    ///
    /// # Errors
    /// Any error of the file system.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Renames a file within its directory. If `to` exists, it is replaced.
    ///
    /// # Errors
    /// `NotFound` if `from` does not exist, or any other error of the file system.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file. If it is open, its content can still be read.
    ///
    /// # Errors
    /// `NotFound` if the file does not exist, or any other error of the file system.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Returns the names of the files in a directory, sorted by bytes. Names that are not UTF-8 are omitted.
    ///
    /// # Errors
    /// `NotFound` if the directory does not exist, or any other error of the file system.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Makes all created, renamed and removed files in `dir` durable.
    ///
    /// # Errors
    /// Any error of the file system. The state of the directory after a crash is then unknown.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns the free space on the file system of `dir` for unprivileged users, in bytes. `u64::MAX` if it has no limit.
    ///
    /// # Errors
    /// Any error of the file system.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;

    /// Locks the file `path` exclusively, without waiting. Creates the file if it does not exist.
    ///
    /// # Errors
    /// `WouldBlock` if the file is already locked, by this process or another one, or any other error of the file
    /// system.
    fn lock(&self, path: &Path) -> io::Result<Self::Lock>;
}

/// An open file. Several threads can use it at the same time, because reads and writes specify their offset.
pub trait DiskFile: Send + Sync + 'static {
    /// Reads from `offset` into `buffer`. Returns the number of bytes read, which is less than the size of `buffer`
    /// only if the file ends there.
    ///
    /// # Errors
    /// Any error of the file system. The end of the file is not an error.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `data` at `offset`, and extends the file if necessary. The data is not durable before the next
    /// `sync`.
    ///
    /// # Errors
    /// `StorageFull`, or any other error of the file system. A part of the data may have been written.
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()>;

    /// Makes all earlier writes and the length durable.
    ///
    /// # Errors
    /// Any error of the file system. Do not retry, because a second sync can return `Ok` although the data is lost.
    fn sync(&self) -> io::Result<()>;

    /// Reserves disk space for the first `bytes` bytes of the file. A shorter file is extended to this length with
    /// zeros.
    ///
    /// # Errors
    /// `StorageFull`, or any other error of the file system.
    fn allocate(&self, bytes: u64) -> io::Result<()>;

    /// Sets the length of the file in bytes. The file is truncated, or extended with zeros.
    ///
    /// # Errors
    /// `StorageFull`, or any other error of the file system.
    fn set_len(&self, bytes: u64) -> io::Result<()>;

    /// Returns the disk space that the file uses, in bytes. It is less than the length if parts of the file were never
    /// written.
    ///
    /// # Errors
    /// Any error of the file system.
    fn allocated_bytes(&self) -> io::Result<u64>;

    /// Whether the file is known to have no name any more.
    fn is_deleted(&self) -> bool {
        false
    }

    /// Advises the operating system not to keep the synced data before `end` in its cache.
    fn uncache(&self, _end: u64) {}

    /// Returns the length in bytes.
    ///
    /// # Errors
    /// Any error of the file system.
    fn len(&self) -> io::Result<u64>;

    /// Returns whether the length is 0.
    ///
    /// # Errors
    /// Any error of the file system.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}
