//! The data of a member that is not running, for a repair.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use storage::{DataDirError, Identity, data_dir};
use vfs::{Disk, RealDisk};

use crate::config::Config;

/// The beginning of the names of directories with data that was set aside.
const ASIDE: &str = "before-repair-";

/// A locked data directory. It may be corrupt in any way.
pub struct Stopped {
    data_dir: PathBuf,
    log_dir: Option<PathBuf>,
    _lock: <RealDisk as Disk>::Lock,
}

impl Stopped {
    /// Locks the data directory.
    ///
    /// # Errors
    /// If a member is running with it, if it does not exist, or if it needs another release.
    pub fn open(config: &Config) -> Result<Self, DataDirError> {
        let lock = data_dir::lock(&RealDisk, &config.data_dir)?;
        // The new member would need that release, too.
        if let Err(error) = data_dir::read_owner(&RealDisk, &config.data_dir)
            && error.is_of_other_release()
        {
            return Err(error);
        }
        Ok(Self { data_dir: config.data_dir.clone(), log_dir: config.log_dir.clone(), _lock: lock })
    }

    /// The owner of the data, unless the file that names it is missing or corrupt.
    #[must_use]
    pub fn identity(&self) -> Option<Identity> {
        Some(data_dir::read_owner(&RealDisk, &self.data_dir).ok()??.0)
    }

    /// Moves the state and the log away, so that a new member can use the directory. Returns the directories that contain
    /// them now. Nothing is deleted, so the disk needs space for a second copy.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn set_aside(self) -> io::Result<Vec<PathBuf>> {
        let mut kept = Vec::new();
        // The identity moves first. Without it, the member cannot start with the remains of the others.
        let names = data_dir::CONTENT.into_iter().rev().chain(crate::side_files::OF_MEMBER);
        let own = names.map(|name| self.data_dir.join(name));
        kept.extend(move_into(&self.data_dir, own.filter(|path| path.exists()).collect())?);
        // A new member deletes the directory of its log with everything in it.
        if let Some(log) = self.log_dir.filter(|log| log.exists()) {
            let parent = log.parent().filter(|parent| !parent.as_os_str().is_empty());
            kept.extend(move_into(parent.unwrap_or(Path::new(".")), vec![log.clone()])?);
        }
        Ok(kept)
    }
}

/// Moves entries of `dir` into a new subdirectory, and returns it.
fn move_into(dir: &Path, entries: Vec<PathBuf>) -> io::Result<Option<PathBuf>> {
    if entries.is_empty() {
        return Ok(None);
    }
    let mut names = (1..).map(|number: u64| dir.join(format!("{ASIDE}{number}")));
    let aside = names.find(|path| !path.exists()).expect("there are more numbers than files");
    RealDisk.create_dir_all(&aside)?;
    for entry in entries {
        fs::rename(&entry, aside.join(entry.file_name().unwrap_or_default()))?;
        RealDisk.sync_dir(&aside)?;
        RealDisk.sync_dir(dir)?;
    }
    Ok(Some(aside))
}
