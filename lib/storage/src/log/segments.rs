//! The files of the log: created before they are needed, reused, and deleted.
//!
//! A segment is *prepared* before the log reaches it: it has its number, and its file has the full size on disk. So
//! the log can continue in the next segment without waiting, and writes to a prepared segment can neither change the
//! size of the file nor run out of disk space. When a segment is no longer needed, its file gets a new number instead
//! of being deleted, which writes and syncs only one sector.
//!
//! The disk space of a new file is allocated in one step. The file is then filled with zeros in several steps, and each
//! megabyte is synced, so that no sync has to wait for a whole segment.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use vfs::{Disk, DiskFile};

use super::Options;
use super::format::{FRAME_HEADER_BYTES, Position, SEGMENT_HEADER_BYTES, SegmentHeader};

static ZEROS: [u8; 64 * 1024] = [0; 64 * 1024];

/// A new file is synced whenever this many bytes were filled. Syncing 32 MiB at once takes 40 ms, and delays the next
/// write to the log.
const FILL_SYNC_BYTES: u32 = 1 << 20;

/// An open file of the log. When the file is reused, it becomes another segment.
#[derive(Debug)]
pub(super) struct SegmentFile<F> {
    pub name: String,
    pub file: F,
}

/// The segments that exist, by number. The writer shares them with the readers.
pub(super) type Files<F> = BTreeMap<u64, Arc<SegmentFile<F>>>;

/// A new file that is not yet filled with zeros up to its full size.
#[derive(Debug)]
struct Growing<F> {
    file: SegmentFile<F>,
    filled_bytes: u32,
}

impl<F: DiskFile> Growing<F> {
    fn fill(&mut self, goal_bytes: u32) -> io::Result<()> {
        while self.filled_bytes < goal_bytes {
            let step = (goal_bytes - self.filled_bytes).min(64 * 1024);
            let zeros = &ZEROS[..step as usize];
            self.file.file.write_at(zeros, u64::from(self.filled_bytes))?;
            self.filled_bytes += step;
            if self.filled_bytes.is_multiple_of(FILL_SYNC_BYTES) {
                self.file.file.sync()?;
            }
        }
        Ok(())
    }
}

/// Why the next segment could not be prepared.
#[derive(Debug)]
pub(super) enum PrepareError {
    /// The disk has no space for another file. Nothing is lost.
    Full,
    /// Any other error. The state of the files is unknown.
    Io(io::Error),
}

impl From<io::Error> for PrepareError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::Full,
            _ => Self::Io(error),
        }
    }
}

/// The segments from the oldest needed one to the last prepared one, and unused files.
#[derive(Debug)]
pub(super) struct Segments<D: Disk> {
    disk: D,
    dir: PathBuf,
    log_id: u64,
    segment_bytes: u32,
    pub files: Files<D::File>,
    free: Vec<Arc<SegmentFile<D::File>>>,
    growing: Option<Growing<D::File>>,
    next_name: u64,
}

impl<D: Disk> Segments<D> {
    pub(super) fn new(disk: D, dir: PathBuf, options: &Options) -> Self {
        Self {
            disk,
            dir,
            log_id: options.log_id,
            segment_bytes: options.segment_bytes,
            files: Files::new(),
            free: Vec::new(),
            growing: None,
            next_name: 1,
        }
    }

    /// The name of the file with this number.
    pub(super) fn name(number: u64) -> String {
        format!("{number:08}.log")
    }

    /// The number of the file with this name: the reverse of [`Segments::name`].
    pub(super) fn number(name: &str) -> Option<u64> {
        let number = name.strip_suffix(".log")?.parse().ok()?;
        (Self::name(number) == name).then_some(number)
    }

    /// Adds a file that was found on disk. Without a `segment`, it is kept for reuse.
    pub(super) fn adopt(&mut self, segment: Option<u64>, file: SegmentFile<D::File>) {
        if let Some(number) = Self::number(&file.name) {
            self.next_name = self.next_name.max(number + 1);
        }
        match segment {
            Some(segment) => {
                let before = self.files.insert(segment, Arc::new(file));
                assert!(before.is_none(), "a segment has one file");
            }
            None => self.free.push(Arc::new(file)),
        }
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The last prepared segment, or `None` if there is none.
    pub(super) fn last(&self) -> Option<u64> {
        self.files.keys().next_back().copied()
    }

    pub(super) fn file(&self, segment: u64) -> &D::File {
        &self.files.get(&segment).expect("the writer uses only prepared segments").file
    }

    /// The offset at which records must end in every segment. After it, there is space for a seal.
    pub(super) fn records_end(&self) -> u32 {
        self.segment_bytes - FRAME_HEADER_BYTES
    }

    /// The maximum size of all records in a segment.
    pub(super) fn records_bytes_max(&self) -> u32 {
        self.records_end() - SEGMENT_HEADER_BYTES - FRAME_HEADER_BYTES
    }

    /// The number of bytes that the log can write after `tail` without allocating disk space.
    pub(super) fn left_bytes(&self, tail: Position) -> u64 {
        let ahead = self.files.range(tail.segment + 1..).count() as u64;
        let growing = u64::from(self.growing.is_some());
        u64::from(self.records_end().saturating_sub(tail.offset))
            + (ahead + growing + self.free.len() as u64) * u64::from(self.records_bytes_max())
    }

    /// The size of all files.
    pub(super) fn total_bytes(&self) -> u64 {
        let files = self.files.len() + self.free.len() + usize::from(self.growing.is_some());
        files as u64 * u64::from(self.segment_bytes)
    }

    /// Prepares all segments up to and including `segment`.
    pub(super) fn prepare_through(&mut self, segment: u64) -> Result<(), PrepareError> {
        while self.last().is_none_or(|last| last < segment) {
            self.prepare(u32::MAX)?;
        }
        Ok(())
    }

    /// Does one step of preparing the next segment, which fills at most `fill_bytes`. `Ok` means that the step is
    /// done, not that the segment is ready.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn prepare(&mut self, fill_bytes: u32) -> Result<(), PrepareError> {
        if let Some(file) = self.free.pop() {
            return self.number_file(file);
        }
        let mut growing = match self.growing.take() {
            Some(growing) => growing,
            None => self.begin()?,
        };
        let goal = growing.filled_bytes.saturating_add(fill_bytes).min(self.segment_bytes);
        if let Err(error) = growing.fill(goal) {
            // Some file systems do not reserve the space that `allocate` asks for. Keep the file and continue later.
            self.growing = Some(growing);
            return Err(error.into());
        }
        if growing.filled_bytes < self.segment_bytes {
            self.growing = Some(growing);
            return Ok(());
        }
        // Sync the zeros before the header is written: a file with a header must have its full size after a crash.
        growing.file.file.sync()?;
        // broken SkipsDirectorySync: return self.number_file(Arc::new(growing.file));
        self.disk.sync_dir(&self.dir)?;
        self.number_file(Arc::new(growing.file))
    }

    fn begin(&mut self) -> io::Result<Growing<D::File>> {
        let (disk, bytes) = (&self.disk, u64::from(self.segment_bytes));
        let name = Self::name(self.next_name);
        let path = self.dir.join(&name);
        self.next_name += 1;
        let file = disk.create(&path)?;
        file.allocate(bytes).inspect_err(|_| {
            // If this fails too, the next opening of the log deletes the empty file.
            let _or_removed_at_next_start = disk.remove(&path);
        })?;
        Ok(Growing { file: SegmentFile { name, file }, filled_bytes: 0 })
    }

    /// Writes a header that makes the file the next segment.
    fn number_file(&mut self, file: Arc<SegmentFile<D::File>>) -> Result<(), PrepareError> {
        let segment = self.last().map_or(1, |last| last + 1);
        let header =
            SegmentHeader { log_id: self.log_id, segment, segment_bytes: self.segment_bytes };
        file.file.write_at(&header.encode(), 0)?;
        file.file.sync()?;
        self.files.insert(segment, file);
        Ok(())
    }

    /// Frees all segments before `first`. Keeps up to `spares_max` files for reuse and deletes the others. A frame
    /// that does not need these segments must be durable before this is called.
    pub(super) fn release_before(&mut self, first: u64, spares_max: usize) -> io::Result<()> {
        let kept = self.files.split_off(&first);
        for (_, file) in std::mem::replace(&mut self.files, kept) {
            if self.free.len() < spares_max {
                self.free.push(file);
            } else {
                self.disk.remove(&self.dir.join(&file.name))?;
            }
        }
        Ok(())
    }

    /// Deletes the files that are kept for reuse. An unfinished file remains only if it will be the segment after `tail`.
    pub(super) fn delete_free(&mut self, tail: Position) -> io::Result<()> {
        if self.last() > Some(tail.segment)
            && let Some(growing) = self.growing.take()
        {
            self.disk.remove(&self.dir.join(&growing.file.name))?;
        }
        while let Some(file) = self.free.last() {
            self.disk.remove(&self.dir.join(&file.name))?;
            self.free.pop();
        }
        Ok(())
    }
}
