//! The small files of a data directory, beside its log and its engine.
//!
//! They are text, so that operators can read them, but the content of some is binary:
//!
//! ```text
//! quorate incarnations
//! version 1
//! release 0.1.0
//! 0000000000000001 5d1f9a775d1f9a77
//! checksum 5d1f9a77
//! ```
//!
//! The first line is the magic number. The version is the [cluster version](ClusterVersion) of the directory, and the release has
//! written the file. These three lines and the last one never change their form, so that every release can refuse a later file by name.
//! The checksum is the CRC-32C of everything before its line. A file is written under another name, synced and then renamed, so a
//! crash never leaves half of it.
//!
//! A *mark* is a file that says something by its existence. A node never reads its content, so it can set one on a full disk.

use std::io;
use std::path::{Path, PathBuf};

use cluster_version::ClusterVersion;
use vfs::{Disk, DiskFile};

use crate::data_dir::{self, DataDirError};

/// The maximum size of a side file. The largest has a line for each member that the cluster has ever had.
const BYTES_MAX: usize = 64 << 20;

/// How the identity begins that builds before the first release wrote.
const DEVELOPMENT_TITLE: &[u8] = b"quorate data directory\nformat ";

/// The length of the last line.
const CHECKSUM_BYTES: usize = "checksum 00000000\n".len();

/// The side files in one directory. The caller must hold the lock of that directory, and must not write one file on two threads.
#[derive(Clone, Debug)]
pub struct SideFiles<D> {
    disk: D,
    dir: PathBuf,
}

/// A side file whose checksum is correct, and whose version this release can read.
pub(crate) struct Decoded {
    pub(crate) version: ClusterVersion,
    pub(crate) release: String,
    pub(crate) content: Vec<u8>,
}

impl<D: Disk> SideFiles<D> {
    /// Does not access the disk.
    pub fn new(disk: D, dir: &Path) -> Self {
        Self { disk, dir: dir.to_owned() }
    }

    /// The path of a file.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The content of a file, or `None` if it does not exist.
    ///
    /// # Errors
    /// `Version`, `Corrupted` or `Io`.
    pub fn read(&self, name: &str) -> Result<Option<Vec<u8>>, DataDirError> {
        Ok(self.decode(name)?.map(|file| file.content))
    }

    pub(crate) fn decode(&self, name: &str) -> Result<Option<Decoded>, DataDirError> {
        let Some(file) = self.open(name)? else { return Ok(None) };
        let corrupted = |what| DataDirError::Corrupted { path: self.path(name), what };
        let len = file.len().map_err(self.failed(name))?;
        let len = usize::try_from(len).ok().filter(|&len| len <= BYTES_MAX);
        let mut bytes = vec![0; len.ok_or_else(|| corrupted("it is too large"))?];
        file.read_at(&mut bytes, 0).map_err(self.failed(name))?;
        if name == data_dir::IDENTITY && bytes.starts_with(DEVELOPMENT_TITLE) {
            return Err(DataDirError::DevelopmentBuild { path: self.dir.clone() });
        }
        let (version, release, content) = split(name, &bytes).map_err(corrupted)?;
        let supported = cluster_version::supported();
        if version > supported.newest {
            let refused = |source| DataDirError::Version { path: self.dir.clone(), source };
            supported.check(version, release).map_err(refused)?;
        }
        #[cfg(feature = "next-version")]
        let content = next::content(version, content).ok_or_else(|| corrupted("wrong length"))?;
        Ok(Some(Decoded { version, release: release.to_owned(), content: content.to_vec() }))
    }

    /// Replaces a file atomically and durably. It gets the version of the directory.
    ///
    /// # Errors
    /// `Io`, and those of [`data_dir::read_owner`]. The file then has its old content or the new one.
    pub fn write(&self, name: &str, content: &[u8]) -> Result<(), DataDirError> {
        self.write_as(name, self.version()?, content)
    }

    pub(crate) fn write_as(
        &self,
        name: &str,
        version: ClusterVersion,
        content: &[u8],
    ) -> Result<(), DataDirError> {
        vfs::replace_file(&self.disk, &self.path(name), &encode(name, version, content))
            .map_err(self.failed(name))
    }

    fn version(&self) -> Result<ClusterVersion, DataDirError> {
        let owner = data_dir::read_owner(&self.disk, &self.dir)?;
        Ok(owner.map_or(cluster_version::supported().oldest, |(_, version)| version.stored))
    }

    /// Sets a mark durably.
    ///
    /// # Errors
    /// `Io`, and those of [`data_dir::read_owner`].
    pub fn mark(&self, name: &str) -> Result<(), DataDirError> {
        let header = encode(name, self.version()?, b"");
        let file = self.open_or_create(name)?;
        let _only_the_name_counts = file.write_at(&header, 0).and_then(|()| file.sync());
        self.disk.sync_dir(&self.dir).map_err(self.failed(name))
    }

    /// Whether a file exists.
    ///
    /// # Errors
    /// `Io`.
    pub fn has(&self, name: &str) -> Result<bool, DataDirError> {
        Ok(self.open(name)?.is_some())
    }

    /// Removes a file durably, if it exists.
    ///
    /// # Errors
    /// `Io`.
    pub fn remove(&self, name: &str) -> Result<(), DataDirError> {
        match self.disk.remove(&self.path(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => {
                removed.and_then(|()| self.disk.sync_dir(&self.dir)).map_err(self.failed(name))
            }
        }
    }

    /// Opens a file whose owner changes it in place, and writes its header itself. A new file is not durable.
    ///
    /// # Errors
    /// `Io`.
    pub fn open_or_create(&self, name: &str) -> Result<D::File, DataDirError> {
        match self.open(name)? {
            Some(file) => Ok(file),
            None => self.disk.create(&self.path(name)).map_err(self.failed(name)),
        }
    }

    fn open(&self, name: &str) -> Result<Option<D::File>, DataDirError> {
        match self.disk.open(&self.path(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            file => file.map(Some).map_err(self.failed(name)),
        }
    }

    fn failed(&self, name: &str) -> impl FnOnce(io::Error) -> DataDirError + use<D> {
        let path = self.path(name);
        move |source| DataDirError::Io { path, source }
    }
}

fn checksum_line(summed: &[u8]) -> String {
    format!("checksum {:08x}\n", crc32c::crc32c(summed))
}

fn encode(name: &str, version: ClusterVersion, content: &[u8]) -> Vec<u8> {
    let release = cluster_version::release();
    let mut bytes = format!("quorate {name}\nversion {version}\nrelease {release}\n").into_bytes();
    #[cfg(feature = "next-version")]
    bytes.extend(next::length_line(version, content).bytes());
    bytes.extend(content);
    bytes.extend(checksum_line(&bytes).bytes());
    bytes
}

/// Returns the version, the release and the content of a file.
fn split<'a>(
    name: &str,
    bytes: &'a [u8],
) -> Result<(ClusterVersion, &'a str, &'a [u8]), &'static str> {
    let (summed, checksum) = bytes.split_at(bytes.len().saturating_sub(CHECKSUM_BYTES));
    if checksum != checksum_line(summed).as_bytes() {
        return Err("its checksum is wrong");
    }
    let mut lines = summed.splitn(4, |&byte| byte == b'\n');
    let mut field = |key: &str| str::from_utf8(lines.next()?).ok()?.strip_prefix(key);
    if field("quorate ") != Some(name) {
        return Err("it has another title");
    }
    let number = field("version ").and_then(|number| number.parse().ok());
    let version = ClusterVersion::new(number.ok_or("it has no version")?);
    let release = field("release ").ok_or("it has no release")?;
    Ok((version, release, lines.next().ok_or("it has no content")?))
}

/// See [`cluster_version::next`].
#[cfg(feature = "next-version")]
mod next {
    use cluster_version::{ClusterVersion, next};

    pub(super) fn length_line(version: ClusterVersion, content: &[u8]) -> String {
        if version < next::VERSION { String::new() } else { format!("length {}\n", content.len()) }
    }

    pub(super) fn content(version: ClusterVersion, rest: &[u8]) -> Option<&[u8]> {
        if version < next::VERSION {
            return Some(rest);
        }
        let (line, content) = rest.split_at(rest.iter().position(|&byte| byte == b'\n')? + 1);
        (line == length_line(version, content).as_bytes()).then_some(content)
    }
}

#[cfg(test)]
mod tests {
    use vfs::SimDisk;

    use super::*;

    fn files(disk: &SimDisk) -> SideFiles<SimDisk> {
        disk.create_dir_all(Path::new("/data")).unwrap();
        SideFiles::new(disk.clone(), Path::new("/data"))
    }

    #[test]
    fn a_crash_leaves_the_old_content_or_the_new_one() {
        for cut in 0..8 {
            let disk = SimDisk::new(cut);
            let files = files(&disk);
            files.write("ids", b"old\n").unwrap();
            disk.power_off_after(cut);
            let is_written = files.write("ids", b"\0new").is_ok();
            disk.crash();
            let found = files.read("ids").unwrap().unwrap();
            assert!(found == b"\0new" || !is_written && found == b"old\n", "{found:?}");
        }
    }

    #[test]
    fn marks_and_removals_survive_a_crash() {
        for seed in 0..20 {
            let disk = SimDisk::new(seed);
            let files = files(&disk);
            files.mark("set").unwrap();
            files.mark("removed").unwrap();
            files.remove("removed").unwrap();
            disk.crash();
            assert_eq!(["set", "removed"].map(|name| files.has(name).unwrap()), [true, false]);
        }
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_detected() {
        let bytes = encode("ids", ClusterVersion::FIRST, b"1\n2\n");
        assert_eq!(split("ids", &bytes).unwrap().2, b"1\n2\n");
        assert_eq!(split("other", &bytes), Err("it has another title"));
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(split("ids", &corrupt).is_err(), "bit {bit}");
            assert!(split("ids", &bytes[..bit / 8]).is_err(), "cut at {}", bit / 8);
        }
    }

    #[test]
    fn a_later_version_is_refused_by_name() {
        let files = files(&SimDisk::new(1));
        files.write_as("ids", ClusterVersion::new(99), b"anything").unwrap();
        let error = files.read("ids").unwrap_err().to_string();
        assert!(
            error.contains("has cluster version 99") && error.contains("use Quorate"),
            "{error}"
        );
    }
}
