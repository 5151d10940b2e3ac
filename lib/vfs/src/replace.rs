//! Replaces a file atomically and durably.
//!
//! 1. The new content is written to another name in the same directory.
//! 2. That file is synced. Otherwise a crash could keep the rename, but lose the content.
//! 3. The file is renamed, and the directory is synced.
//!
//! So a reader, or a process after a crash, finds the whole old content or the whole new one. The file need not exist before.
//!
//! # Caveats
//!
//! A crash can leave the unfinished file behind. The next replacement of the same file removes it.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::{Disk, DiskFile as _, RealDisk};

/// Replaces the file at `path` by one with this content.
///
/// # Errors
/// Those of [`Replacement`].
pub fn replace_file<D: Disk>(disk: &D, path: &Path, content: &[u8]) -> io::Result<()> {
    let mut replacement = Replacement::begin(disk, path)?;
    replacement.append(content)?;
    replacement.commit()
}

/// The new content of a file, while it is written. Readers see it only after [`commit`](Self::commit). Writes have no buffer.
pub struct Replacement<D: Disk> {
    disk: D,
    file: D::File,
    written_bytes: u64,
    unfinished: PathBuf,
    path: PathBuf,
    /// Whether this process does not own the directory.
    is_export: bool,
    /// Whether the replacement looks for a second writer. Some file systems report each file as deleted.
    detects_removal: bool,
}

impl Replacement<RealDisk> {
    /// Begins to replace a file that a user has named, such as a snapshot. The unfinished file is `PATH.part`, as with etcdctl.
    ///
    /// Only the owner may read the file, because it can contain secrets. A replacement that is dropped removes its unfinished
    /// file. If a second export to the same path begins meanwhile, the first one fails.
    ///
    /// # Errors
    /// Any error of the file system.
    pub fn begin_export(path: &Path) -> io::Result<Self> {
        let unfinished = with_suffix(path, ".part");
        remove_if_present(&RealDisk, &unfinished)?;
        let file = File::options().write(true).create_new(true).mode(0o600).open(&unfinished)?;
        let path = path.to_owned();
        let detects_removal = !file.is_deleted();
        Ok(Self {
            disk: RealDisk,
            file,
            written_bytes: 0,
            unfinished,
            path,
            is_export: true,
            detects_removal,
        })
    }
}

impl<D: Disk> Replacement<D> {
    /// Begins to replace a file that has only one writer. The unfinished file is `PATH.new`, and has the default mode.
    ///
    /// # Errors
    /// Any error of the file system.
    pub fn begin(disk: &D, path: &Path) -> io::Result<Self> {
        let unfinished = with_suffix(path, ".new");
        remove_if_present(disk, &unfinished)?;
        let file = disk.create(&unfinished)?;
        let path = path.to_owned();
        Ok(Self {
            disk: disk.clone(),
            file,
            written_bytes: 0,
            unfinished,
            path,
            is_export: false,
            detects_removal: false,
        })
    }

    /// Adds `data` to the new content, with one write.
    ///
    /// # Errors
    /// `StorageFull`, or any other error of the file system.
    pub fn append(&mut self, data: &[u8]) -> io::Result<()> {
        self.file.write_at(data, self.written_bytes)?;
        self.written_bytes += data.len() as u64;
        Ok(())
    }

    /// Gives the file its new content, durably.
    ///
    /// # Errors
    /// Any error of the file system. The file then has its old content or the new one.
    pub fn commit(mut self) -> io::Result<()> {
        self.file.sync()?;
        if self.was_removed() {
            return Err(io::Error::other("another writer has removed the unfinished file"));
        }
        self.disk.rename(&self.unfinished, &self.path)?;
        // The name of the unfinished file may belong to the next writer now.
        self.is_export = false;
        self.disk.sync_dir(self.path.parent().unwrap_or(Path::new("")))
    }

    fn was_removed(&self) -> bool {
        self.detects_removal && self.file.is_deleted()
    }
}

impl<D: Disk> Write for Replacement<D> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.append(data)?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<D: Disk> Drop for Replacement<D> {
    fn drop(&mut self) {
        if self.is_export && !self.was_removed() {
            let _or_the_next_export_removes_it = self.disk.remove(&self.unfinished);
        }
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn remove_if_present(disk: &impl Disk, path: &Path) -> io::Result<()> {
    match disk.remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::SimDisk;

    fn content(disk: &SimDisk, path: &Path) -> Vec<u8> {
        let mut buffer = vec![0; 4096];
        let len = disk.open(path).unwrap().read_at(&mut buffer, 0).unwrap();
        buffer.truncate(len);
        buffer
    }

    #[test]
    fn a_crash_at_any_step_leaves_the_old_or_the_new_content() {
        let path = Path::new("/d/f");
        let old = [1; 1500];
        let new = [2; 2000];
        for seed in 0..50 {
            for steps in 0.. {
                let disk = SimDisk::new(seed);
                disk.create_dir_all(Path::new("/d")).unwrap();
                replace_file(&disk, path, &old).unwrap();
                disk.power_off_after(steps);
                let is_replaced = replace_file(&disk, path, &new).is_ok();
                disk.crash();
                let found = content(&disk, path);
                assert!(found == new || (found == old && !is_replaced), "{seed}, {steps}");
                if is_replaced {
                    break;
                }
                replace_file(&disk, path, b"next").unwrap();
                assert_eq!(content(&disk, path), b"next");
                assert_eq!(disk.list(Path::new("/d")).unwrap(), ["f"]);
            }
        }
    }

    #[test]
    fn only_the_owner_may_read_an_export() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        fs::write(&path, "old").unwrap();
        fs::write(dir.path().join("a.db.part"), "left by a crash").unwrap();
        let mut export = Replacement::begin_export(&path).unwrap();
        export.write_all(b"ne").unwrap();
        export.write_all(b"w").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"old");
        export.commit().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_dropped_export_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        drop(Replacement::begin_export(&dir.path().join("a.db")).unwrap());
        assert!(RealDisk.list(dir.path()).unwrap().is_empty());
    }

    #[test]
    fn an_export_neither_commits_nor_removes_the_file_of_a_later_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        let earlier = Replacement::begin_export(&path).unwrap();
        let mut later = Replacement::begin_export(&path).unwrap();
        assert!(earlier.commit().is_err());
        assert!(!path.exists());
        later.append(b"later").unwrap();
        later.commit().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"later");
    }
}
