//! The data directory of a member: its lock, and the identity of its owner.
//!
//! Only one process may use the directory, because two would overwrite each other's durable data. A process locks the
//! file `lock`, and the operating system releases the lock when the process ends for any reason. The
//! [side file](crate::side_files) `identity` stores which cluster and member own the data, and which releases may open it:
//!
//! ```text
//! quorate identity
//! version 1
//! release 0.1.0
//! cluster 00c0ffee00c0ffee
//! member 0000000000000001
//! confirmed 0
//! attempt 0
//! checksum 5d1f9a77
//! ```
//!
//! `version`, `confirmed` and `attempt` are the [`DirectoryVersion`]. A release that lacks one of the two versions refuses the directory
//! before it reads or changes anything else.

use std::io;
use std::path::{Path, PathBuf};

use cluster_version::{ClusterVersion, DirectoryVersion, Unsupported};
use vfs::Disk;

use crate::side_files::{Decoded, SideFiles};

/// The name of the file that is locked while the directory is in use.
pub const LOCK: &str = "lock";
pub(crate) const LOG: &str = "log";
/// See [`DataDir::log_end`].
pub const LOG_END: &str = "log-end";
pub(crate) const ENGINE: &str = "tables";
pub(crate) const IDENTITY: &str = "identity";
/// The entries of the directory in which this crate stores the data of a member. The identity is the last.
pub const CONTENT: [&str; 4] = [LOG_END, LOG, ENGINE, IDENTITY];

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
    /// This release does not support the cluster version of the directory.
    #[error("the data directory {} {source}. The directory is unchanged", .path.display())]
    Version {
        /// The directory.
        path: PathBuf,
        /// Its version.
        source: Unsupported,
    },
    /// The node has confirmed a cluster version that this release does not support.
    #[error(
        "an upgrade is being finalized, so the data directory {} {source}. To return to this release, start that one, and run \
         `quorate upgrade cancel` before the last node confirms: do not start the nodes that `quorate upgrade status` waits for. The \
         directory is unchanged",
        .path.display()
    )]
    Confirmed {
        /// The directory.
        path: PathBuf,
        /// The confirmed version.
        source: Unsupported,
    },
    /// The directory has the format of a build from before the first release.
    #[error(
        "a development build from before Quorate 0.1.0 has written the data directory {}, and no release reads its format. The directory \
         is unchanged. Start that build, run `quorate backup save DIR` with it, and then `quorate backup restore --all --from DIR \
         --accept-privileges` in a new cluster: see \"Development builds\" in docs/guides/backups.md",
        .path.display()
    )]
    DevelopmentBuild {
        /// The directory.
        path: PathBuf,
    },
    /// A side file is corrupt.
    #[error("{} is corrupt: {what}", .path.display())]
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

impl DataDirError {
    /// Whether the directory needs another release.
    #[must_use]
    pub fn is_of_other_release(&self) -> bool {
        matches!(
            self,
            Self::Version { .. } | Self::Confirmed { .. } | Self::DevelopmentBuild { .. }
        )
    }
}

/// A data directory, locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir<D: Disk> {
    disk: D,
    path: PathBuf,
    identity: Option<Identity>,
    version: DirectoryVersion,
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
        let (identity, version) = read_owner(&disk, path)?.unzip();
        let version = version.unwrap_or(DirectoryVersion::new(cluster_version::supported().oldest));
        Ok(Self { disk, path: path.to_path_buf(), identity, version, _lock: lock })
    }

    /// The version that the directory had when it was opened. A new one has the oldest that this release supports.
    pub fn version(&self) -> DirectoryVersion {
        self.version
    }

    /// Chooses the version that [`DataDir::claim`] gives a new directory: that of the cluster which its member joins.
    ///
    /// # Errors
    /// `Version` if this release does not support it.
    ///
    /// # Panics
    /// If the directory has an owner.
    pub fn adopt(&mut self, version: ClusterVersion) -> Result<(), DataDirError> {
        assert_eq!(self.identity, None, "the version of a member changes only with an upgrade");
        let refused = |source| DataDirError::Version { path: self.path.clone(), source };
        cluster_version::supported().check(version, "").map_err(refused)?;
        self.version = DirectoryVersion::new(version);
        Ok(())
    }

    /// The small files of the directory.
    pub fn side_files(&self) -> SideFiles<D> {
        SideFiles::new(self.disk.clone(), &self.path)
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
        write_owner(&self.side_files(), identity, self.version)?;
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

    /// The file that records how far the log is durable. It stays in this directory if the log is elsewhere.
    pub fn log_end(&self) -> PathBuf {
        self.path.join(LOG_END)
    }

    /// The directory of the state engine.
    pub fn engine_dir(&self) -> PathBuf {
        self.path.join(ENGINE)
    }
}

/// Stores the owner and the version of a directory, durably. The caller must hold its lock.
///
/// # Errors
/// `Io`. The directory then has the old values or the new ones.
pub fn write_owner<D: Disk>(
    files: &SideFiles<D>,
    Identity { cluster_id, member_id }: Identity,
    DirectoryVersion { stored, confirmed, attempt }: DirectoryVersion,
) -> Result<(), DataDirError> {
    let confirmed = confirmed.map_or(0, ClusterVersion::get);
    let text = format!(
        "cluster {cluster_id:016x}\nmember {member_id:016x}\nconfirmed {confirmed}\nattempt {attempt}\n"
    );
    files.write_as(IDENTITY, stored, text.as_bytes())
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

/// Reads the owner and the version of a data directory; `None` if it is new.
///
/// # Errors
/// `Version`, `Confirmed`, `DevelopmentBuild`, `Corrupted` or `Io`.
pub fn read_owner<D: Disk>(
    disk: &D,
    dir: &Path,
) -> Result<Option<(Identity, DirectoryVersion)>, DataDirError> {
    let Some(file) = SideFiles::new(disk.clone(), dir).decode(IDENTITY)? else { return Ok(None) };
    let path = || dir.to_path_buf();
    let check = |version| cluster_version::supported().check(version, &file.release);
    check(file.version).map_err(|source| DataDirError::Version { path: path(), source })?;
    let what = "it lacks a field";
    let (identity, version) =
        parse(&file).ok_or_else(|| DataDirError::Corrupted { path: dir.join(IDENTITY), what })?;
    if let Some(confirmed) = version.confirmed {
        check(confirmed).map_err(|source| DataDirError::Confirmed { path: path(), source })?;
    }
    Ok(Some((identity, version)))
}

fn parse(file: &Decoded) -> Option<(Identity, DirectoryVersion)> {
    let mut lines = str::from_utf8(&file.content).ok()?.lines();
    let mut field = |key, radix| u64::from_str_radix(lines.next()?.strip_prefix(key)?, radix).ok();
    let identity =
        Identity { cluster_id: field("cluster ", 16)?, member_id: field("member ", 16)? };
    let confirmed = u32::try_from(field("confirmed ", 10)?).ok()?;
    let confirmed = (confirmed > 0).then(|| ClusterVersion::new(confirmed));
    let attempt = field("attempt ", 10)?;
    Some((identity, DirectoryVersion { stored: file.version, confirmed, attempt }))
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
    fn a_later_version_is_refused_and_so_is_its_confirmation_until_it_is_withdrawn() {
        let disk = SimDisk::new(1);
        let files = open(&disk).unwrap().side_files();
        let later = ClusterVersion::new(99);
        let reopen = |version| {
            write_owner(&files, OURS, version).unwrap();
            open(&disk).map(|dir| dir.version())
        };
        let withdrawn = DirectoryVersion { attempt: 3, ..DirectoryVersion::default() };
        let confirmed = reopen(DirectoryVersion { confirmed: Some(later), ..withdrawn });
        assert!(matches!(confirmed, Err(DataDirError::Confirmed { .. })), "{confirmed:?}");
        assert_eq!(reopen(withdrawn).unwrap(), withdrawn);
        let stored = reopen(DirectoryVersion::new(later));
        assert!(matches!(stored, Err(DataDirError::Version { .. })), "{stored:?}");
    }
}
