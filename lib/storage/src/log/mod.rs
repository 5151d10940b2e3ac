//! The write-ahead log of a node, shared by all its Raft groups.
//!
//! A node hosts many groups but has one disk, so all groups write to one log. [`Log::append`] takes the writes of
//! many groups, and [`Log::sync`] makes everything appended so far durable with one `fdatasync` per file. A put waits
//! for no other sync. One thread writes to the log. Any number of threads read entries through [`LogReader`]s.
//!
//! # Structure
//!
//! The log is a sequence of *segments*, files of equal size. A segment contains *frames*, and one `pwrite` writes one
//! frame. The checksum of a frame covers its position (segment and offset), the checksum of the frame before it, and
//! the *epoch*, which counts how often the log was opened.
//!
//! A frame contains *records*: entries, hard states, resets, and records that forget a group. A record of a hard
//! state also has the position before the first entry that the group keeps. Each record has its own checksum, which
//! covers its group, index, term and position. So a reader can verify a single record without reading the rest of the
//! frame. `docs/reference/storage-format.md` describes every byte.
//!
//! # How recovery distinguishes a torn tail from corruption
//!
//! In both cases, recovery finds a frame that it cannot read. If a crash interrupted the write of that frame,
//! recovery must cut the log there. If the frame was durable and was corrupted later, cutting would lose acknowledged
//! writes.
//!
//! So the log records how far it is durable. Every frame contains the position up to which everything was durable
//! when the frame was written. After every sync, the log appends a *seal*: an empty frame with the new durable
//! position. Recovery reads all frames that it can find, also those behind the unreadable one:
//!
//! 1. If any frame shows that the unreadable place was durable, the log is corrupted. [`Log::open`] returns
//!    [`OpenError::Corrupted`] and changes nothing.
//! 2. Otherwise the write was incomplete, and recovery cuts the log there.
//!
//! The seal itself is not synced, because that would double the cost of a sync. So a *power failure* may lose the
//! last seal. If the data of the last sync is corrupt as well, recovery treats it as a torn tail. A crash of the
//! process alone cannot lose the seal, and [`Log::close`] syncs it.
//!
//! # How recovery ignores overwritten data
//!
//! An append is one *unit*: after a crash, recovery finds all of it or nothing. Later records take precedence. An
//! entry removes all entries of its group from its index on, and a truncation removes the entries before its
//! position.
//!
//! After recovery has cut the log, old frames remain on disk behind the new end. They do not become valid when the
//! log grows over them, because they continue another chain of checksums and have an earlier epoch.
//!
//! # How space is reused
//!
//! The log frees its segments in order, the oldest first. A single group that lags behind would keep the oldest
//! segment forever. So when most records of the log are obsolete, the log *carries* the few live ones of the oldest
//! segment forward: it writes them again at its end. Then it reuses the segment.
//!
//! The log allocates each segment long before it needs it, so it notices early that the disk is full. Then it refuses
//! entries with [`AppendError::Full`], but still has space for hard states, truncations and carried records.
//! Truncating some groups frees space.
//!
//! # Caveats
//!
//! - One corrupt record stops the whole node, not only the group that it belongs to.
//! - Without [`Options::end_file`], a log that has lost its last segment looks as if it had ended earlier. So does an earlier copy
//!   of both the log and that file.
//! - The log assumes that the disk writes a sector of 512 bytes completely or not at all.
//!
//! # Sources
//!
//! - Torn writes and corruption: Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018)
//! - Failed fsyncs: Rebello et al. (ATC 2020)
//! - Cleaning: Rosenblum and Ousterhout, "The Design and Implementation of a Log-Structured File System" (1992)

mod clean;
mod end;
mod error;
mod format;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod index;
#[cfg(feature = "engine")]
pub(crate) mod inspect;
mod payload;
mod reader;
mod recover;
mod segments;
mod unit;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard};

use raft::multi::GroupId;
use raft::{Entry, HardState, LogIndex, LogPosition, Synced, Term};
use vfs::{Disk, DiskFile};

pub use error::{AppendError, Failed, OpenError, ReadError};
pub use reader::LogReader;

use crate::pacer::{Pacer, Unpaced};
use end::EndFile;
use format::{
    FRAME_HEADER_BYTES, Frame, FrameHeader, Position, RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES,
};
use index::Index;
use segments::{Files, PrepareError, Segments};
use unit::{Change, Unit};

/// The maximum number of cleaning steps in one sync when the disk is full.
const RELIEF_ROUNDS_MAX: u32 = 64;

/// The size of the smallest segment.
const SEGMENT_BYTES_MIN: u32 = 4096;

/// The options of a log. Those marked *fixed* cannot change after the log was created.
#[derive(Clone, Debug)]
pub struct Options {
    /// The identity of the log. Files of other logs are refused. *Fixed.*
    pub log_id: u64,
    /// The size of a segment, a multiple of 512 and at least 4096. It limits the size of an entry. *Fixed.*
    pub segment_bytes: u32,
    /// Space that entries leave free for hard states, truncations and carried records.
    pub headroom_bytes: u32,
    /// The log is cleaned only if it has at least this many full segments.
    pub segments_min: usize,
    /// The number of unused files that are kept for new segments. Others are deleted.
    pub spares_max: usize,
    /// The maximum number of bytes that one sync carries forward, and that it fills with zeros in a new segment.
    pub step_bytes: u32,
    /// Whether a missing log is an error. Otherwise a new one is created.
    pub must_exist: bool,
    /// A file in another directory, which records how far the log is durable. A shorter log is then refused. A caller that deletes the log
    /// on purpose must delete this file first.
    pub end_file: Option<PathBuf>,
    /// Postpones cleaning while other background work has used up the budget.
    pub pacer: Arc<dyn Pacer>,
}

impl Options {
    /// The defaults for a disk with this much free space. Obsolete and unused segments then take about a sixteenth of it. A log always
    /// has its last segment and the next one.
    #[must_use]
    pub fn for_free_space(free_bytes: u64) -> Self {
        let large = Self::default();
        let segments =
            usize::try_from(free_bytes / 16 / u64::from(large.segment_bytes)).unwrap_or(usize::MAX);
        Self {
            segments_min: (segments / 2).clamp(1, large.segments_min),
            spares_max: (segments / 3).clamp(1, large.spares_max),
            ..large
        }
    }

    /// The size of the longest payload that [`Log::append`] accepts. A record must fit into one segment.
    #[must_use]
    pub const fn entry_bytes_max(&self) -> usize {
        let around = SEGMENT_HEADER_BYTES + 2 * FRAME_HEADER_BYTES + RECORD_HEADER_BYTES;
        self.segment_bytes.saturating_sub(around) as usize
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            log_id: 0,
            segment_bytes: 32 << 20,
            headroom_bytes: 4 << 20,
            segments_min: 4,
            spares_max: 2,
            step_bytes: 256 << 10,
            must_exist: false,
            end_file: None,
            pacer: Arc::new(Unpaced),
        }
    }
}

/// The writes of one group. The log applies them in this order: `forget`, `reset`, `entries`, `hard_state`,
/// `truncate_to`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupWrite {
    /// The group. An unknown group begins with an empty log at [`LogPosition::ORIGIN`].
    pub group: GroupId,
    /// Remove the group and all its data.
    pub forget: bool,
    /// Remove all entries. The next entry follows this position.
    pub reset: Option<LogPosition>,
    /// Entries with consecutive indexes. They overwrite the log from the first one's index on, which is at most one
    /// after the last entry.
    pub entries: Vec<Entry>,
    /// The new hard state.
    pub hard_state: Option<HardState>,
    /// Remove the entries up to and including this position. Ignored if they were removed before. If the position is
    /// after the last entry, this is a reset.
    pub truncate_to: Option<LogPosition>,
}

impl GroupWrite {
    /// An empty write for `group`. The caller sets the fields.
    #[must_use]
    pub const fn new(group: GroupId) -> Self {
        Self {
            group,
            forget: false,
            reset: None,
            entries: Vec::new(),
            hard_state: None,
            truncate_to: None,
        }
    }
}

/// The state of one group when the log was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredGroup {
    /// The last hard state that was written, or the default if there is none.
    pub hard_state: HardState,
    /// The position before the first entry.
    pub truncated: LogPosition,
    /// The first index and the term of each run of entries of one term, ascending. Empty if there are no entries.
    pub terms: Vec<(LogIndex, Term)>,
    /// The index of the last entry, or `truncated.index` if there are no entries.
    pub last_index: LogIndex,
}

/// The contents of the log when it was opened. All of it is durable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// The groups.
    pub groups: BTreeMap<GroupId, RecoveredGroup>,
    /// Whether there was no log, so that a new one was created.
    pub created: bool,
    /// Whether recovery found incomplete writes and cut them off.
    pub torn: bool,
}

/// Statistics of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// The size of all files.
    pub file_bytes: u64,
    /// The size of the live records.
    pub live_bytes: u64,
    /// Bytes written since the log was opened, including padding and seals.
    pub written_bytes: u64,
    /// The part of `written_bytes` that was carried forward by cleaning.
    pub carried_bytes: u64,
    /// The number of syncs that made something durable.
    pub syncs: u64,
}

/// The state that the writer shares with the readers.
#[derive(Debug)]
struct SharedLog<F> {
    log_id: u64,
    state: RwLock<SharedState<F>>,
}

#[derive(Debug)]
struct SharedState<F> {
    index: Index,
    files: Files<F>,
}

impl<F> SharedLog<F> {
    // If the writer panicked under the lock, one of its assertions failed. The index was consistent before that, so
    // readers can still use it.
    fn write(&self) -> RwLockWriteGuard<'_, SharedState<F>> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The writer of the log. The lock on the data directory ensures that there is only one.
#[derive(Debug)]
pub struct Log<D: Disk> {
    options: Options,
    segments: Segments<D>,
    end_file: Option<EndFile<D>>,
    shared: Arc<SharedLog<D::File>>,
    /// The position of the next frame.
    tail: Position,
    /// The checksum of the last frame.
    previous_crc: u32,
    epoch: u32,
    /// Everything before this position is durable. The seal at this position may not be.
    durable: Position,
    /// Whether there is unsynced data other than a seal.
    dirty: bool,
    /// The oldest segment that is still needed, according to the last frame.
    first_written: u64,
    /// The oldest segment that is still needed, according to the last durable frame. Older segments can be reused.
    first_durable: u64,
    cleaning: clean::Cleaning,
    unit: Unit,
    failed: Option<Failed>,
    stats: LogStats,
}

impl<D: Disk> Log<D> {
    /// Opens the log in `dir`, or creates it if there is none. Syncs everything that it recovers before it returns.
    ///
    /// # Errors
    /// See [`OpenError`].
    ///
    /// # Panics
    /// If the options are invalid.
    pub fn open(disk: D, dir: &Path, options: Options) -> Result<(Self, Recovered), OpenError> {
        assert!(
            options.segment_bytes >= SEGMENT_BYTES_MIN,
            "a segment holds at least a few records"
        );
        assert_eq!(options.segment_bytes % SEGMENT_HEADER_BYTES, 0, "whole sectors");
        assert!(options.headroom_bytes <= options.segment_bytes / 2, "headroom is prepared");
        recover::open(disk, dir, options)
    }

    /// Appends the writes of any number of groups as one unit: after a crash, the log has all of them or none. They
    /// are readable immediately, and durable after [`Log::sync`].
    ///
    /// # Errors
    /// See [`AppendError`]. Its variants document whether the writes were applied.
    ///
    /// # Panics
    /// If entries have gaps, overwrite truncated entries, or have a lower term than an entry before them.
    pub fn append(&mut self, writes: &[GroupWrite]) -> Result<(), AppendError> {
        self.alive()?;
        let entries = writes.iter().any(|write| !write.entries.is_empty());
        self.begin_unit();
        {
            let state = self.shared.state.read().unwrap_or_else(PoisonError::into_inner);
            self.unit.add_writes(&state.index, writes)?;
        }
        self.prepare_space(entries)?;
        self.write_unit().map_err(Into::into)
    }

    fn begin_unit(&mut self) {
        let max = self.segments.records_bytes_max();
        self.unit.begin(self.options.log_id, self.tail, self.segments.records_end(), max);
    }

    /// Prepares enough segments for the unit, and for the headroom behind it if the unit has entries.
    fn prepare_space(&mut self, entries: bool) -> Result<(), AppendError> {
        let end = self.unit.end();
        let mut prepared = self.segments.prepare_through(end.segment);
        let headroom = u64::from(self.options.headroom_bytes);
        while prepared.is_ok() && entries && self.segments.left_bytes(end) < headroom {
            let last = self.segments.last().unwrap_or(0);
            prepared = self.segments.prepare_through(last + 1);
        }
        self.publish_files();
        match prepared {
            Ok(()) => Ok(()),
            Err(PrepareError::Full) => Err(AppendError::Full {
                needed_bytes: self.unit.bytes() + if entries { headroom } else { 0 },
                left_bytes: self.segments.left_bytes(self.tail),
            }),
            Err(PrepareError::Io(error)) => {
                Err(self.fail("no segment could be prepared", &error).into())
            }
        }
    }

    /// Writes the unit into the prepared segments, and then updates the index for readers.
    fn write_unit(&mut self) -> Result<(), Failed> {
        let header = self.frame_header();
        let Some((end, crc)) = self.unit.seal(header) else { return Ok(()) };
        self.dirty = true;
        let written = self.unit.frames().try_for_each(|(at, bytes)| {
            self.stats.written_bytes += bytes.len() as u64;
            self.segments.file(at.segment).write_at(bytes, u64::from(at.offset))
        });
        if let Err(error) = written {
            return Err(self.fail("a write failed", &error));
        }
        self.tail = end;
        self.previous_crc = crc;
        self.first_written = header.first_segment;
        let mut state = self.shared.write();
        for (change, place) in self.unit.changes() {
            match *change {
                Change::Entry(group, position) => state.index.put_entry(group, position, *place),
                Change::State(group, hard_state, truncated) => {
                    state.index.put_state(group, hard_state, truncated, *place);
                }
                Change::Reset(group, hard_state, truncated) => {
                    state.index.reset(group, hard_state, truncated, *place);
                }
                Change::Forget(group) => state.index.forget(group),
                Change::Carry(group, index) => state.index.carry(group, index, *place),
            }
        }
        Ok(())
    }

    fn frame_header(&self) -> FrameHeader {
        FrameHeader {
            epoch: self.epoch,
            continues: false,
            previous_crc: self.previous_crc,
            durable: self.durable,
            first_segment: self.first_needed(),
        }
    }

    /// The oldest segment with live records, or the last segment if there are none.
    fn first_needed(&self) -> u64 {
        let state = self.shared.state.read().unwrap_or_else(PoisonError::into_inner);
        state
            .index
            .oldest_live_segment()
            .map_or(self.tail.segment, |old| old.min(self.tail.segment))
    }

    /// Makes everything that was appended durable. The result releases the messages that waited for it.
    ///
    /// # Errors
    /// [`Failed`] closes the log. A restart may or may not find the writes since the last sync. The sync must not be
    /// retried, because the operating system may have dropped the data.
    pub fn sync(&mut self) -> Result<Synced, Failed> {
        Synced::by(self.make_durable())
    }

    fn make_durable(&mut self) -> Result<(), Failed> {
        self.alive()?;
        if !self.dirty {
            return Ok(());
        }
        self.clean_within_budget()?;
        self.sync_files()?;
        self.seal()?;
        self.after_sync()
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn sync_files(&mut self) -> Result<(), Failed> {
        for segment in self.durable.segment..=self.tail.segment {
            let synced = self.segments.file(segment).sync();
            // broken RetriesFailedSync: let synced = synced.or_else(|_| self.segments.file(segment).sync());
            if let Err(error) = synced {
                return Err(self.fail("a sync failed", &error));
            }
        }
        if let Some(file) = &mut self.end_file
            && let Err(error) = file.record(self.tail)
        {
            return Err(self.fail("the end could not be recorded for the log", &error));
        }
        self.durable = self.tail;
        self.dirty = false;
        self.first_durable = self.first_written;
        self.stats.syncs += 1;
        Ok(())
    }

    /// Appends a frame that records how far the log is durable.
    fn seal(&mut self) -> Result<(), Failed> {
        let header = self.frame_header();
        // After the last seal, a full segment may have no space for another one.
        if self.tail.offset > self.segments.records_end() {
            return Ok(());
        }
        let mut seal = [0; FRAME_HEADER_BYTES as usize];
        let crc = Frame::seal(self.options.log_id, self.tail, header, &mut seal);
        let file = self.segments.file(self.tail.segment);
        if let Err(error) = file.write_at(&seal, u64::from(self.tail.offset)) {
            return Err(self.fail("a seal failed", &error));
        }
        self.stats.written_bytes += u64::from(FRAME_HEADER_BYTES);
        self.tail.offset += FRAME_HEADER_BYTES;
        self.previous_crc = crc;
        self.first_written = header.first_segment;
        Ok(())
    }

    /// Frees segments that are durably not needed, and prepares the next one. If the disk is full, this cleans more.
    fn after_sync(&mut self) -> Result<(), Failed> {
        if self.release_and_prepare()? {
            return Ok(());
        }
        // The disk is full. There are two ways to get space: segments that the newest seal does not need can be
        // reused after that seal is durable, and the live records of the oldest segment may fit into the remaining
        // space.
        for _ in 0..RELIEF_ROUNDS_MAX {
            let before = self.tail;
            self.clean_step(true)?;
            if self.tail == before && self.first_written == self.first_durable {
                break;
            }
            self.sync_files()?;
            self.seal()?;
            if self.release_and_prepare()? {
                break;
            }
        }
        Ok(())
    }

    /// Frees segments and does one step of preparing the next one. Returns false if the disk is too full for it.
    fn release_and_prepare(&mut self) -> Result<bool, Failed> {
        let spares_max = self.options.spares_max;
        if let Err(error) = self.segments.release_before(self.first_durable, spares_max) {
            return Err(self.fail("a segment could not be freed", &error));
        }
        let prepared = if self.segments.last() == Some(self.tail.segment) {
            self.segments.prepare(self.options.step_bytes)
        } else {
            Ok(())
        };
        self.publish_files();
        match prepared {
            Ok(()) => Ok(true),
            Err(PrepareError::Full) => Ok(false),
            Err(PrepareError::Io(error)) => Err(self.fail("no segment could be prepared", &error)),
        }
    }

    /// Makes everything durable and the log as small as possible, because the disk is full. Copies live records out of
    /// old segments and deletes all unused ones, also those that are kept for reuse.
    ///
    /// # Errors
    /// As [`Log::sync`].
    pub fn free_space(&mut self) -> Result<Synced, Failed> {
        Synced::by(self.shrink())
    }

    fn shrink(&mut self) -> Result<(), Failed> {
        self.alive()?;
        for _ in 0..RELIEF_ROUNDS_MAX {
            let before = self.tail;
            self.clean_step(true)?;
            if self.tail == before && !self.dirty && self.first_written == self.first_durable {
                break;
            }
            // A segment can be deleted when a durable frame says that it is not needed.
            self.sync_files()?;
            self.seal()?;
        }
        let freed = self.segments.release_before(self.first_durable, 0);
        let deleted = freed.and_then(|()| self.segments.delete_free(self.tail));
        self.publish_files();
        deleted.map_err(|error| self.fail("a segment could not be deleted", &error))
    }

    /// Shares the current set of segment files with the readers.
    fn publish_files(&self) {
        let mut state = self.shared.write();
        if !state.files.keys().eq(self.segments.files.keys()) {
            state.files.clone_from(&self.segments.files);
        }
    }

    /// Syncs the log and its last seal.
    ///
    /// # Errors
    /// As [`Log::sync`].
    pub fn close(mut self) -> Result<(), Failed> {
        self.sync()?;
        if let Some(file) = &mut self.end_file {
            file.sync_next();
        }
        self.sync_files()
    }

    /// Returns a reader of entries, which may be used on any thread.
    #[must_use]
    pub fn reader(&self) -> LogReader<D> {
        LogReader::new(Arc::clone(&self.shared))
    }

    /// How far the log is durable. The number never falls, not even in a crash, unless the disk loses what it has synced.
    #[must_use]
    pub fn synced_position(&self) -> u64 {
        self.durable.segment.saturating_mul(1 << u32::BITS) | u64::from(self.durable.offset)
    }

    /// The current statistics.
    #[must_use]
    pub fn stats(&self) -> LogStats {
        let state = self.shared.state.read().unwrap_or_else(PoisonError::into_inner);
        LogStats {
            file_bytes: self.segments.total_bytes(),
            live_bytes: state.index.live_bytes(),
            ..self.stats
        }
    }

    fn alive(&self) -> Result<(), Failed> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    fn fail(&mut self, what: &str, error: &io::Error) -> Failed {
        let failed =
            Failed { reason: format!("{what} in {}: {error}", self.segments.dir().display()) };
        self.failed.get_or_insert(failed).clone()
    }
}
