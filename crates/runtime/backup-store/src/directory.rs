//! Objects as files below a directory, which several machines may share. All functions block.
//!
//! The local store of `object_store` does not sort its listings, and creates a missing root. This module never creates the root,
//! because backups would go to a local disk while a share is not mounted. For the same reason, it adds nothing of an archive to a root
//! with neither [`TARGET_MARK`] nor an archive. That may be a mount point, even if it has other files.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use backup::store::{NAMES_MAX, StoreError, StoreReply, StoreRequest, StoreResult};
use backup::{ArchiveId, TARGET_MARK};

use crate::address::{is_name, prefix_of};
use crate::envelope;
use crate::error::LocationError;
use crate::progress::Progress;

/// The directory for incomplete files. It is not a valid name, so listings skip it.
const INCOMPLETE: &str = ".incomplete";
/// The age at which an incomplete file is considered the remainder of a crash.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);
/// How much is read, or written and synced, between two records of progress.
const CHUNK_BYTES: usize = 2 << 20;
const LINK_ATTEMPTS_MAX: usize = 16;

pub(crate) fn check_root(root: &Path) -> Result<(), LocationError> {
    let cause = match fs::metadata(root) {
        Ok(metadata) if metadata.is_dir() => return Ok(()),
        Ok(_) => ErrorKind::NotADirectory.into(),
        Err(error) => error,
    };
    Err(LocationError::NoDirectory { root: root.to_owned(), cause })
}

fn is_of_archive(name: &str) -> bool {
    name.split_once('/').is_some_and(|(id, _)| id.parse::<ArchiveId>().is_ok())
}

/// Executes one request.
pub(crate) struct Directory<'a> {
    root: &'a Path,
    progress: &'a Progress,
}

impl<'a> Directory<'a> {
    pub(crate) fn new(root: &'a Path, progress: &'a Progress) -> Self {
        Self { root, progress }
    }

    pub(crate) fn execute(&self, request: StoreRequest, object_bytes_max: usize) -> StoreResult {
        check_root(self.root)?;
        let result = self.dispatch(request, object_bytes_max);
        // Check again. If the share was unmounted during the request, files that seemed to be missing may exist.
        check_root(self.root)?;
        self.progress.record();
        result.map_err(|error| {
            let advice = match error.kind() {
                ErrorKind::ReadOnlyFilesystem => {
                    ". Under systemd, each node needs ReadWritePaths for it, and then a restart"
                }
                _ => "",
            };
            StoreError::Failed(format!("in the directory {:?}: {error}{advice}", self.root))
        })?
    }

    fn dispatch(&self, request: StoreRequest, object_bytes_max: usize) -> io::Result<StoreResult> {
        let reply = match request {
            StoreRequest::Create(name, object) => return self.create(&name, &object),
            StoreRequest::Get(name) => return self.get(&name, object_bytes_max),
            StoreRequest::Peek(name) => return self.peek(&name),
            StoreRequest::List { directory, after, skips_empty } => {
                let after = after.unwrap_or_default();
                StoreReply::Names(self.list(
                    &prefix_of(&directory),
                    &after,
                    NAMES_MAX,
                    skips_empty,
                )?)
            }
            StoreRequest::Directories(directory) => {
                StoreReply::Names(self.directories(&directory)?)
            }
            StoreRequest::Delete(names) => {
                self.delete(&names)?;
                StoreReply::Done
            }
        };
        Ok(Ok(reply))
    }

    fn is_target(&self) -> io::Result<bool> {
        Ok(self.root.join(TARGET_MARK).try_exists()?
            || self.entries("")?.iter().any(|name| is_of_archive(name)))
    }

    fn create(&self, name: &str, object: &[u8]) -> io::Result<StoreResult> {
        if is_of_archive(name) && !self.is_target()? {
            return Err(io::Error::other(format!(
                "it has no backups on this node, so it is not the one that all nodes share: mount that. If it was emptied on purpose, create the \
                 file {TARGET_MARK} in it"
            )));
        }
        let incomplete = self.root.join(INCOMPLETE);
        create_directory(&incomplete)?;
        let _next_time = remove_abandoned(&incomplete);
        let temporary =
            incomplete.join(format!("{:032x}", u128::from_be_bytes(envelope::random()?)));
        let linked = self.write(&temporary, object).and_then(|()| self.link(&temporary, name));
        let _removed_later = fs::remove_file(&temporary);
        let result = match linked {
            Ok(()) => Ok(StoreReply::Done),
            Err(error)
                if error.kind() == ErrorKind::AlreadyExists && self.root.join(name).is_file() =>
            {
                Err(StoreError::Exists)
            }
            Err(error) => return Err(error),
        };
        // Sync all parent directories, even if they or the file existed before, because their creator may have crashed before its own sync.
        for parent in parents(name).rev().chain([""]) {
            self.sync(parent)?;
        }
        Ok(result)
    }

    fn write(&self, path: &Path, object: &[u8]) -> io::Result<()> {
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        for chunk in object.chunks(CHUNK_BYTES) {
            file.write_all(chunk)?;
            file.sync_all()?;
            self.progress.record();
        }
        Ok(())
    }

    /// Gives the temporary file its final name with a hard link. Unlike a rename, a link fails if the name exists.
    fn link(&self, temporary: &Path, name: &str) -> io::Result<()> {
        let attempt = || {
            for parent in parents(name) {
                create_directory(&self.root.join(parent))?;
            }
            fs::hard_link(temporary, self.root.join(name))
        };
        // Retry, because a concurrent deletion can remove a new directory while it is still empty.
        for _ in 1..LINK_ATTEMPTS_MAX {
            if if_present(attempt())?.is_some() {
                return Ok(());
            }
        }
        attempt()
    }

    fn sync(&self, directory: &str) -> io::Result<()> {
        if let Some(file) = if_present(File::open(self.root.join(directory)))? {
            file.sync_all()?;
        }
        self.progress.record();
        Ok(())
    }

    fn get(&self, name: &str, bytes_max: usize) -> io::Result<StoreResult> {
        let Some(bytes) = self.bytes_of(name)? else { return Ok(Err(StoreError::NotFound)) };
        if bytes > bytes_max as u64 {
            return Ok(Err(envelope::too_large(bytes_max)));
        }
        let Some(file) = if_present(File::open(self.root.join(name)))? else {
            return Ok(Err(StoreError::NotFound));
        };
        let mut file = file.take(bytes);
        let mut object = Vec::new();
        while file.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut object)? > 0 {
            self.progress.record();
        }
        Ok(Ok(StoreReply::Object(object.into())))
    }

    fn peek(&self, name: &str) -> io::Result<StoreResult> {
        // Opening a pipe would block.
        if self.bytes_of(name)?.is_none() {
            return Ok(Err(StoreError::NotFound));
        }
        File::open(self.root.join(name))?.read_exact(&mut [0])?;
        Ok(Ok(StoreReply::Done))
    }

    /// The size of an object, or `None` if it does not exist.
    fn bytes_of(&self, name: &str) -> io::Result<Option<u64>> {
        let metadata = if_present(fs::symlink_metadata(self.root.join(name)))?;
        self.progress.record();
        Ok(metadata.filter(fs::Metadata::is_file).map(|metadata| metadata.len()))
    }

    /// Returns the whole names in one directory. Those of directories end with `/`, so they sort like the names below them.
    fn entries(&self, prefix: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in if_present(fs::read_dir(self.root.join(prefix)))?.into_iter().flatten() {
            let entry = entry?;
            self.progress.record();
            let name = [prefix, &entry.file_name().to_string_lossy()].concat();
            if !is_name(&name) {
                continue;
            }
            match if_present(entry.file_type())? {
                Some(kind) if kind.is_dir() => names.push(name + "/"),
                Some(kind) if kind.is_file() => names.push(name),
                _ => {}
            }
        }
        Ok(names)
    }

    /// Returns the first `count_max` names after `after`, in order. It reads only the directories that this page needs, and sorts only the
    /// page.
    fn list(
        &self,
        prefix: &str,
        after: &str,
        count_max: usize,
        skips_empty: bool,
    ) -> io::Result<Vec<String>> {
        let is_needed = |name: &String| {
            name.as_str() > after || (name.ends_with('/') && after.starts_with(name))
        };
        let mut pending = BinaryHeap::from([Reverse(prefix.to_owned())]);
        let mut names = Vec::new();
        while names.len() < count_max
            && let Some(Reverse(name)) = pending.pop()
        {
            if name.is_empty() || name.ends_with('/') {
                pending.extend(self.entries(&name)?.into_iter().filter(is_needed).map(Reverse));
            } else if !skips_empty || self.bytes_of(&name)? > Some(0) {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn directories(&self, directory: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in self.entries(&prefix_of(directory))? {
            // A crash can leave an empty directory.
            if let Some(name) = entry.strip_suffix('/')
                && !self.list(&entry, "", 1, false)?.is_empty()
            {
                names.push(name.to_owned());
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        let mut directories = BTreeSet::new();
        for name in names {
            if_present(fs::remove_file(self.root.join(name)))?;
            directories.extend(parents(name));
            self.progress.record();
        }
        // Each directory comes before its parent.
        for directory in directories.into_iter().rev() {
            if fs::remove_dir(self.root.join(directory)).is_err() {
                self.sync(directory)?;
            }
        }
        self.sync("")
    }
}

/// The directories above a name, from the top, without the root.
fn parents(name: &str) -> impl DoubleEndedIterator<Item = &str> {
    name.match_indices('/').map(|(index, _)| &name[..index])
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        other => other.map(Some),
    }
}

fn create_directory(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

fn remove_abandoned(incomplete: &Path) -> io::Result<()> {
    // A symbolic link could lead to files that are not ours.
    if fs::symlink_metadata(incomplete)?.is_symlink() {
        return Ok(());
    }
    for entry in fs::read_dir(incomplete)? {
        let entry = entry?;
        if entry.metadata()?.modified()?.elapsed().is_ok_and(|age| age > ABANDONED_AFTER) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
