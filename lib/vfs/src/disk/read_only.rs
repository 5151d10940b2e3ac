//! The file system of the operating system, for tools that must not change it.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

use super::{Disk, RealDisk};

/// Like [`RealDisk`], but every change fails. It needs no permission to write.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadOnlyDisk;

fn refused<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl Disk for ReadOnlyDisk {
    type File = File;
    type Lock = File;

    fn create(&self, _: &Path) -> io::Result<File> {
        refused()
    }

    /// The operating system refuses writes to the file.
    fn open(&self, path: &Path) -> io::Result<File> {
        File::open(path)
    }

    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        refused()
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        refused()
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        refused()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(dir)
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        refused()
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        RealDisk.free_bytes(dir)
    }

    /// The lock excludes that of [`RealDisk`], but not other readers. Returns `NotFound` if the file does not exist.
    fn lock(&self, path: &Path) -> io::Result<File> {
        let file = File::open(path)?;
        match file.try_lock_shared() {
            Ok(()) => Ok(file),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}
