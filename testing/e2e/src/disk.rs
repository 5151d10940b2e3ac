//! Faults of disks: a small file system that tests can fill, slow syncs, and wrong data.
//!
//! Mounting a file system needs root.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use tempfile::TempDir;

use crate::blackbox::host::Helpers;
use crate::server::{Settings, wait_for};
use crate::shell::output;

/// The smallest part of the disk that a file can use.
const PAGE_BYTES: u64 = 4096;

/// A mounted file system. Dropping it unmounts the file system, so drop the processes that use it first.
#[derive(Debug)]
pub struct SmallDisk {
    at: PathBuf,
    /// The directory of the mount point. The logs of servers are stored here, outside of the small file system.
    _parent: TempDir,
}

impl SmallDisk {
    /// Mounts a tmpfs of this size. With 0, it has no limit.
    pub fn mount(mebibytes: u64) -> Result<Self> {
        let options = format!("size={mebibytes}m,mode=700");
        Self::mount_with(tempfile::tempdir()?, &["-t", "tmpfs", "-o", &options, "quorate-e2e"])
    }

    /// Creates a file system such as `xfs` in a file, and mounts it.
    pub fn format(kind: &str, mebibytes: u64) -> Result<Self> {
        let parent = tempfile::tempdir()?;
        let image = parent.path().join("image");
        File::create(&image)?.set_len(mebibytes << 20)?;
        output(Command::new(format!("mkfs.{kind}")).arg("-q").arg(&image))?;
        Self::mount_with(parent, &["-o", "loop", &image.display().to_string()])
    }

    fn mount_with(parent: TempDir, arguments: &[&str]) -> Result<Self> {
        let at = parent.path().join("disk");
        std::fs::create_dir(&at)?;
        output(Command::new("mount").args(arguments).arg(&at))
            .context("this test mounts a file system, which needs root")?;
        Ok(Self { at, _parent: parent })
    }

    /// Returns the mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.at
    }

    /// Returns the free space in bytes.
    pub fn free_bytes(&self) -> Result<u64> {
        let stat = rustix::fs::statvfs(&self.at)?;
        Ok(stat.f_bavail * stat.f_frsize)
    }

    /// Fills the file system until at most `left_bytes` are free. Others may write at the same time.
    pub fn fill(&self, left_bytes: u64) -> Result<()> {
        let mut file = File::options().create(true).append(true).open(self.ballast())?;
        let zeros = vec![0; 256 << 10];
        while self.free_bytes()? > left_bytes {
            file.write_all(&zeros)?;
        }
        Ok(())
    }

    /// Takes all free space within milliseconds. A process that has just checked the free space cannot react.
    pub fn take_all(&self) -> Result<()> {
        let file = File::create(self.ballast())?;
        let (mut taken, mut part) = (0, self.free_bytes()?);
        while part >= PAGE_BYTES {
            match rustix::fs::fallocate(&file, FallocateFlags::empty(), taken, part) {
                Ok(()) => taken += part,
                Err(Errno::NOSPC) => part /= 2,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Frees the space that [`SmallDisk::fill`] or [`SmallDisk::take_all`] has used.
    pub fn free(&self) -> Result<()> {
        Ok(std::fs::remove_file(self.ballast())?)
    }

    fn ballast(&self) -> PathBuf {
        self.at.join("ballast")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let unmount = |lazily: &[&str]| {
            let status = Command::new("umount").args(lazily).arg(&self.at).status();
            status.is_ok_and(|status| status.success()).then_some(())
        };
        // A killed process may keep a file open for a moment. A lazy unmount takes effect when the last file is
        // closed.
        if wait_for("umount", Duration::from_secs(5), || unmount(&[])).is_err() {
            let _best_effort = unmount(&["--lazy"]);
        }
    }
}

/// Makes the syncs of a node slow, with the library of the [black-box test](crate::blackbox).
pub struct SlowSyncs(File, TempDir);

impl SlowSyncs {
    /// Lets the node load the library from its next start on. Its syncs are still fast.
    pub fn prepare(node: &mut Settings) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let (helpers, path) = (Helpers::build(directory.path())?, directory.path().join("page"));
        std::fs::write(&path, [0; 4096])?;
        let (library, page) = (helpers.shim.display(), path.display());
        crate::tools::use_test_build(&mut node.program);
        node.program.wrapper.extend([
            "env".into(),
            format!("LD_PRELOAD={library}"),
            format!("QUORATE_SHIM={page}"),
        ]);
        Ok(Self(File::options().write(true).open(path)?, directory))
    }

    /// Whether each sync takes 400 ms longer.
    pub fn set(&self, is_slow: bool) -> Result<()> {
        self.set_mode(if is_slow { 3 } else { 0 })
    }

    /// Lets all syncs wait until the next [`SlowSyncs::set`].
    pub fn hang(&self) -> Result<()> {
        self.set_mode(4)
    }

    /// The same library can put the wall clock of the node ahead.
    pub fn set_clock_ahead(&self, by: Duration) -> Result<()> {
        Ok(self.0.write_all_at(&i64::try_from(by.as_nanos())?.to_ne_bytes(), 0)?)
    }

    fn set_mode(&self, mode: u64) -> Result<()> {
        let context = || self.1.path().display().to_string();
        self.0.write_all_at(&mode.to_ne_bytes(), 8).with_context(context)
    }
}

/// The value that [`corrupt`] changes.
pub const PATTERN: &[u8] = b"The quick brown fox";

/// So many random bytes that the engine does not compress the first block, which then contains the pattern.
#[must_use]
pub fn noise() -> Vec<u8> {
    let word = |number: u64| xxhash_rust::xxh3::xxh3_64(&number.to_le_bytes()).to_le_bytes();
    (0..1000).flat_map(word).collect()
}

/// Flips a bit in every copy of the pattern in a directory. Returns the number of copies. `is_valid`: corrects the
/// checksums, so that the member finds valid but wrong data.
pub fn corrupt(directory: &Path, is_valid: bool) -> Result<usize> {
    let mut found = 0;
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        let mut bytes = std::fs::read(&path)?;
        let copies: Vec<usize> =
            (0..bytes.len()).filter(|at| bytes[*at..].starts_with(PATTERN)).collect();
        for at in &copies {
            let number =
                path.file_stem().and_then(|name| name.to_str()).unwrap_or_default().parse()?;
            let is_end = |&end: &usize| {
                bytes[end..].starts_with(&checksum(number, &bytes[HEADER_BYTES..end]))
            };
            let end =
                (*at..bytes.len()).find(is_end).context("the value is not in the first block")?;
            bytes[*at] ^= 1;
            if is_valid {
                let sum = checksum(number, &bytes[HEADER_BYTES..end]);
                bytes[end..][..8].copy_from_slice(&sum);
            }
        }
        if !copies.is_empty() {
            std::fs::write(&path, bytes)?;
        }
        found += copies.len();
    }
    Ok(found)
}

/// The offset of the first block in a file of the state.
const HEADER_BYTES: usize = 12;

/// The checksum of the first block in a file of the state (`docs/reference/storage-format.md`).
fn checksum(file: u64, content: &[u8]) -> [u8; 8] {
    xxhash_rust::xxh3::xxh3_64_with_seed(content, file.rotate_left(32) ^ HEADER_BYTES as u64)
        .to_le_bytes()
}
