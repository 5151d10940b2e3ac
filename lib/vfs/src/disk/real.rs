//! The file system of the operating system.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use super::{Disk, DiskFile};

/// The file system of the operating system. Relative paths begin at the working directory.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

/// The result of [`RealDisk::lock`]: an advisory lock of the operating system.
#[derive(Debug)]
pub struct RealLock {
    // The operating system releases the lock when the file is closed.
    _file: File,
}

impl Disk for RealDisk {
    type File = File;
    type Lock = RealLock;

    fn create(&self, path: &Path) -> io::Result<File> {
        // The directory may be one that an operator has created for all users, such as a mount point.
        OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path)
    }

    fn open(&self, path: &Path) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).open(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        if path.as_os_str().is_empty() || path.is_dir() {
            return Ok(());
        }
        let parent = path.parent().unwrap_or(Path::new(""));
        self.create_dir_all(parent)?;
        // The data can contain secrets. Like etcd, only the owner may read it.
        match fs::DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
            other => other?,
        }
        self.sync_dir(parent)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if !entry.file_type()?.is_file() {
                continue;
            }
            if let Ok(name) = entry.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        File::open(dir)?.sync_all()
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(dir)?;
        // A file system without a size, such as a tmpfs with `size=0`, reports no blocks at all.
        if stat.f_blocks == 0 {
            return Ok(u64::MAX);
        }
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn lock(&self, path: &Path) -> io::Result<RealLock> {
        // Do not truncate the file: another process may have locked it and written to it.
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(RealLock { _file: file }),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

impl DiskFile for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match FileExt::read_at(self, &mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(bytes) => filled += bytes,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(data, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let length = DiskFile::len(self)?;
        // A full XFS refuses to allocate even what is allocated already.
        if length >= bytes && self.allocated_bytes()? >= length {
            return Ok(());
        }
        #[cfg(target_os = "linux")]
        if length == 0 {
            overwrite_in_place(self);
        }
        allocate(self, bytes)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        File::set_len(self, bytes)
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        // The unit is always 512 bytes, and does not depend on the file system.
        Ok(self.metadata()?.blocks() * 512)
    }

    fn is_deleted(&self) -> bool {
        self.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }

    #[cfg(target_os = "linux")]
    fn uncache(&self, end: u64) {
        if let Some(len) = std::num::NonZeroU64::new(end) {
            let _only_advice =
                rustix::fs::fadvise(self, 0, Some(len), rustix::fs::Advice::DontNeed);
        }
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }
}

/// Tells btrfs not to copy the blocks of an empty file on write, which would need free space for each write. The file then has no
/// checksums and no compression from the file system. Other file systems refuse the flag, and have no use for it.
#[cfg(target_os = "linux")]
fn overwrite_in_place(file: &File) {
    use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
    let _only_btrfs_accepts_it = ioctl_getflags(file).and_then(|flags| {
        ioctl_setflags(file, flags.difference(IFlags::COMPRESSED) | IFlags::NOCOW)
    });
}

#[cfg(any(target_os = "linux", target_os = "android", target_os = "freebsd"))]
fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};
    use rustix::io::Errno;
    match fallocate(file, FallocateFlags::empty(), 0, bytes) {
        Ok(()) => Ok(()),
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => fill(file, bytes),
        Err(errno) => Err(errno.into()),
    }
}

#[cfg(not(any(target_os = "linux", target_os = "android", target_os = "freebsd")))]
fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    fill(file, bytes)
}

/// Reserves disk space by writing zeros, if the file system has no better method.
fn fill(file: &File, bytes: u64) -> io::Result<()> {
    const CHUNK_BYTES: usize = 64 * 1024;
    let zeros = [0_u8; CHUNK_BYTES];
    let mut at = file.metadata()?.len();
    while at < bytes {
        let step = usize::try_from(bytes - at).map_or(CHUNK_BYTES, |left| left.min(CHUNK_BYTES));
        file.write_all_at(&zeros[..step], at)?;
        at += step as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_owner_can_read_a_new_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.create(&dir.path().join("log")).unwrap();
        assert_eq!(file.metadata().unwrap().mode() & 0o077, 0);
    }
}
