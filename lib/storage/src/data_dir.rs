//! The data directory of a member: its lock, and the identity of its owner.
//!
//! Only one process may use the directory, because two would overwrite each other's durable data. A process locks the
//! file `lock`, and the operating system releases the lock when the process ends for any reason. The file `identity`
//! stores which cluster and member own the data, and the format of the directory. It is text, so that operators can
//! read it:
//!
//! ```text
//! quorate data directory
//! format 8
//! cluster 00c0ffee00c0ffee
//! member 0000000000000001
//! checksum 5d1f9a77
//! ```
//!
//! The file is written before any other data. It is written under another name, synced and then renamed, so a crash
//! never leaves half of it. The checksum is the CRC-32C of everything before its line.

use std::io;
use std::path::{Path, PathBuf};

use vfs::{Disk, DiskFile};

/// The format of the directory that this program reads and writes.
pub const FORMAT: u32 = 8;

/// The name of the file that is locked while the directory is in use.
pub const LOCK: &str = "lock";
pub(crate) const LOG: &str = "log";
pub(crate) const ENGINE: &str = "tables";
pub(crate) const IDENTITY: &str = "identity";
/// The entries of the directory in which this crate stores the data of a member.
pub const CONTENT: [&str; 3] = [LOG, ENGINE, IDENTITY];
const TITLE: &str = "quorate data directory";

/// The maximum size of the identity file, in bytes.
const IDENTITY_BYTES_MAX: usize = 4096;

/// The owner of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster.
    pub cluster_id: u64,
    /// The member of that cluster.
    pub member_id: u64,
}

/// Whether the directory belongs to a member, so it may contain data. Does not open it.
#[must_use]
pub fn has_owner(dir: &Path) -> bool {
    dir.join(IDENTITY).exists()
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataDirError {
    /// Another process, or this one, uses the directory. The caller may retry.
    #[error("the data directory {} is in use by another process", .path.display())]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// The directory belongs to another member or cluster.
    #[error(
        "the data directory {} belongs to member {:x} of cluster {:x}, not to member {:x} of \
         cluster {:x}",
        .path.display(), .found.member_id, .found.cluster_id,
        .expected.member_id, .expected.cluster_id
    )]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// The owner according to the identity file.
        found: Identity,
        /// The owner that the caller expected.
        expected: Identity,
    },
    /// Another version of this program wrote the directory.
    #[error(
        "the data directory {} has format {found}, but this program reads format {FORMAT}: start the version that wrote \
         it, save snapshots with `quorate backup save`, and restore them with this version",
        .path.display()
    )]
    Format {
        /// The directory.
        path: PathBuf,
        /// Its format.
        found: u32,
    },
    /// The identity file is corrupt.
    #[error("{}: not the identity of a data directory: {what}", .path.display())]
    Corrupted {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        what: &'static str,
    },
    /// The file system returned an error.
    #[error("data directory {}: {source}", .path.display())]
    Io {
        /// The file or directory concerned.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
}

/// A data directory, locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir<D: Disk> {
    disk: D,
    path: PathBuf,
    identity: Option<Identity>,
    _lock: D::Lock,
}

impl<D: Disk> DataDir<D> {
    /// Creates the directory if it does not exist, locks it and reads its identity.
    ///
    /// # Errors
    /// See [`DataDirError`].
    pub fn open(disk: D, path: &Path) -> Result<Self, DataDirError> {
        let io = |source| DataDirError::Io { path: path.to_path_buf(), source };
        disk.create_dir_all(path).map_err(io)?;
        let lock = lock(&disk, path)?;
        let identity = read_identity(&disk, path)?;
        Ok(Self { disk, path: path.to_path_buf(), identity, _lock: lock })
    }

    /// The owner of the directory, or `None` if the directory is new.
    pub fn identity(&self) -> Option<Identity> {
        self.identity
    }

    /// Makes `identity` the owner of a new directory, durably. For an existing directory, checks its owner.
    ///
    /// # Errors
    /// `Foreign` if another member or cluster owns the directory; `Io`.
    pub fn claim(&mut self, identity: Identity) -> Result<(), DataDirError> {
        match self.identity {
            Some(found) if found == identity => Ok(()),
            Some(found) => {
                Err(DataDirError::Foreign { path: self.path.clone(), found, expected: identity })
            }
            None => self.change_owner(identity),
        }
    }

    /// Makes `identity` the owner, durably, in place of any earlier owner.
    ///
    /// # Errors
    /// `Io`.
    pub fn change_owner(&mut self, identity: Identity) -> Result<(), DataDirError> {
        write_identity(&self.disk, &self.path, identity, FORMAT)
            .map_err(|source| DataDirError::Io { path: self.path.clone(), source })?;
        self.identity = Some(identity);
        Ok(())
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The directory of the log.
    pub fn log_dir(&self) -> PathBuf {
        self.path.join(LOG)
    }

    /// The directory of the state engine.
    pub fn engine_dir(&self) -> PathBuf {
        self.path.join(ENGINE)
    }
}

/// The format of a directory. A new one gets [`FORMAT`].
///
/// # Errors
/// Those of [`read_identity`].
pub fn format<D: Disk>(disk: &D, dir: &Path) -> Result<u32, DataDirError> {
    Ok(read_owner(disk, dir)?.map_or(FORMAT, |(_, format)| format))
}

/// Marks a directory with a format, unless it has this or a later one. Versions that do not know the format then refuse it.
/// The caller must hold its lock.
///
/// # Errors
/// Those of [`read_identity`].
pub fn raise_format<D: Disk>(disk: &D, dir: &Path, format: u32) -> Result<(), DataDirError> {
    match read_owner(disk, dir)? {
        Some((identity, found)) if found < format => write_identity(disk, dir, identity, format)
            .map_err(|source| DataDirError::Io { path: dir.to_path_buf(), source }),
        _ => Ok(()),
    }
}

fn write_identity<D: Disk>(
    disk: &D,
    dir: &Path,
    identity: Identity,
    format: u32,
) -> io::Result<()> {
    vfs::replace_file(disk, &dir.join(IDENTITY), encode(identity, format).as_bytes())
}

fn encode(identity: Identity, format: u32) -> String {
    let Identity { cluster_id, member_id } = identity;
    let text =
        format!("{TITLE}\nformat {format}\ncluster {cluster_id:016x}\nmember {member_id:016x}\n");
    let checksum = crc32c::crc32c(text.as_bytes());
    format!("{text}checksum {checksum:08x}\n")
}

/// Locks an existing data directory without reading it.
///
/// # Errors
/// `InUse` or `Io`.
pub fn lock<D: Disk>(disk: &D, dir: &Path) -> Result<D::Lock, DataDirError> {
    disk.lock(&dir.join(LOCK)).map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => DataDirError::InUse { path: dir.to_path_buf() },
        _ => DataDirError::Io { path: dir.to_path_buf(), source },
    })
}

/// Reads the owner of a data directory; `None` if it is new.
///
/// # Errors
/// `Format`, `Corrupted` or `Io`.
pub fn read_identity<D: Disk>(disk: &D, dir: &Path) -> Result<Option<Identity>, DataDirError> {
    Ok(read_owner(disk, dir)?.map(|(identity, _)| identity))
}

fn read_owner<D: Disk>(disk: &D, dir: &Path) -> Result<Option<(Identity, u32)>, DataDirError> {
    let path = dir.join(IDENTITY);
    let io = |source| DataDirError::Io { path: path.clone(), source };
    let bytes = match read(disk, &path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other.map_err(io)?,
    };
    decode(&bytes).map(Some).map_err(|wrong| match wrong {
        Wrong::Format(found) => DataDirError::Format { path: dir.to_path_buf(), found },
        Wrong::Corrupt(what) => DataDirError::Corrupted { path: path.clone(), what },
    })
}

fn read<D: Disk>(disk: &D, path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; IDENTITY_BYTES_MAX];
    let filled = disk.open(path)?.read_at(&mut bytes, 0)?;
    bytes.truncate(filled);
    Ok(bytes)
}

#[derive(Debug, PartialEq, Eq)]
enum Wrong {
    Format(u32),
    Corrupt(&'static str),
}

fn decode(bytes: &[u8]) -> Result<(Identity, u32), Wrong> {
    let text = str::from_utf8(bytes).map_err(|_| Wrong::Corrupt("it is not text"))?;
    let (summed, checksum) = text
        .rsplit_once("checksum ")
        .filter(|(_, sum)| sum.len() == 9 && sum.ends_with('\n'))
        .ok_or(Wrong::Corrupt("it has no checksum"))?;
    let expected = format!("{:08x}\n", crc32c::crc32c(summed.as_bytes()));
    if checksum != expected {
        return Err(Wrong::Corrupt("its checksum is wrong"));
    }
    let mut lines = summed.lines();
    if lines.next() != Some(TITLE) {
        return Err(Wrong::Corrupt("it has another title"));
    }
    let mut field = |name: &str, radix: u32, missing: &'static str| {
        lines
            .next()
            .and_then(|line| line.strip_prefix(name)?.strip_prefix(' '))
            .and_then(|value| u64::from_str_radix(value, radix).ok())
            .ok_or(Wrong::Corrupt(missing))
    };
    let format = field("format", 10, "it has no format")?;
    let format = u32::try_from(format).map_err(|_| Wrong::Corrupt("it has no format"))?;
    if format != FORMAT {
        return Err(Wrong::Format(format));
    }
    let identity = Identity {
        cluster_id: field("cluster", 16, "it has no cluster")?,
        member_id: field("member", 16, "it has no member")?,
    };
    Ok((identity, format))
}

#[cfg(test)]
mod tests {
    use vfs::{RealDisk, SimDisk};

    use super::*;

    const OURS: Identity = Identity { cluster_id: 0xc0ff_ee00_c0ff_ee00, member_id: 1 };
    const DIR: &str = "/data";

    fn open(disk: &SimDisk) -> Result<DataDir<SimDisk>, DataDirError> {
        DataDir::open(disk.clone(), Path::new(DIR))
    }

    #[test]
    fn only_one_process_may_open_a_directory() {
        let root = tempfile::tempdir().unwrap();
        let first = DataDir::open(RealDisk, root.path()).unwrap();
        let second = DataDir::open(RealDisk, root.path());
        let Err(error @ DataDirError::InUse { .. }) = second else { panic!("{second:?}") };
        assert!(error.to_string().contains("in use"), "{error}");
        drop(first);
        DataDir::open(RealDisk, root.path()).unwrap();
    }

    #[test]
    fn a_directory_keeps_its_owner() {
        let disk = SimDisk::new(1);
        let mut dir = open(&disk).unwrap();
        assert_eq!(dir.identity(), None);
        dir.claim(OURS).unwrap();
        disk.crash();
        let mut dir = open(&disk).unwrap();
        assert_eq!(dir.identity(), Some(OURS));
        dir.claim(OURS).unwrap();
        let other = Identity { member_id: 2, ..OURS };
        assert!(matches!(dir.claim(other), Err(DataDirError::Foreign { found: OURS, .. })));
    }

    #[test]
    fn a_crash_leaves_the_whole_identity_or_none() {
        for cut in 0..8 {
            let disk = SimDisk::new(cut);
            let mut dir = open(&disk).unwrap();
            disk.power_off_after(cut);
            let claimed = dir.claim(OURS).is_ok();
            disk.crash();
            let mut dir = open(&disk).unwrap();
            assert!(dir.identity() == Some(OURS) || !claimed && dir.identity().is_none());
            dir.claim(OURS).unwrap();
        }
    }

    #[test]
    fn every_flipped_bit_of_the_identity_is_detected() {
        let text = encode(OURS, FORMAT);
        assert_eq!(decode(text.as_bytes()), Ok((OURS, FORMAT)));
        for bit in 0..text.len() * 8 {
            let mut corrupt = text.clone().into_bytes();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(decode(&corrupt), Err(Wrong::Corrupt(_))), "bit {bit}");
        }
        for end in 0..text.len() {
            assert!(decode(&text.as_bytes()[..end]).is_err(), "cut at {end}");
        }
    }

    #[test]
    fn another_format_is_refused() {
        let text = format!("{TITLE}\nformat 99\nsomething new\n");
        let text = format!("{text}checksum {:08x}\n", crc32c::crc32c(text.as_bytes()));
        assert_eq!(decode(text.as_bytes()), Err(Wrong::Format(99)));
        assert_eq!(decode(encode(OURS, 4).as_bytes()), Err(Wrong::Format(4)));
    }
}
