//! Tracks which files old snapshots *pin*.
//!
//! An LSM compaction of pinned files frees no space, but needs space for its output. So with one slow reader, LSM compactions could double
//! the size of the state.

use std::sync::{Arc, Weak};

use super::file::SortedFile;
use super::run;
use super::snapshot::Version;

/// A version that the engine has replaced.
struct OldVersion {
    version: Weak<Version>,
    /// All files of this version have numbers below this one. The files of later changes do not.
    next_file: u64,
}

/// A file that the manifest no longer lists.
struct ReplacedFile {
    file: Weak<SortedFile>,
    disk_bytes: u64,
}

/// See the [module](self). It pins nothing itself.
#[derive(Default)]
pub(super) struct Pins {
    versions: Vec<OldVersion>,
    files: Vec<ReplacedFile>,
}

impl Pins {
    /// Records that a change has replaced `old` by `new`. The numbers of its new files begin with `next_file`.
    pub(super) fn replaced(&mut self, old: &Arc<Version>, new: &Version, next_file: u64) {
        self.versions.retain(|old| old.version.strong_count() > 0);
        self.files.retain(|replaced| replaced.file.strong_count() > 0);
        self.versions.push(OldVersion { version: Arc::downgrade(old), next_file });
        let mut seen = run::files(new.tables.iter().flatten());
        for slice in old.tables.iter().flatten().flat_map(|run| &run.slices) {
            if seen.insert(slice.file.number, &slice.file).is_none() {
                let disk_bytes = slice.file.disk_bytes() as u64;
                self.files.push(ReplacedFile { file: Arc::downgrade(&slice.file), disk_bytes });
            }
        }
    }

    /// The disk space that only old snapshots use.
    pub(super) fn bytes(&self) -> u64 {
        let pinned = self.files.iter().filter(|replaced| replaced.file.strong_count() > 0);
        pinned.map(|replaced| replaced.disk_bytes).sum()
    }

    /// An old snapshot pins a current file exactly if the file's number is lower than this.
    pub(super) fn first_unpinned_file(&self) -> u64 {
        let newest = self.versions.iter().rfind(|old| old.version.strong_count() > 0);
        newest.map_or(0, |old| old.next_file)
    }
}
