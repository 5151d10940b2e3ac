//! Recovery: opens a log, replays its frames, and decides whether its end is a torn tail or corrupted.
//!
//! 1. Read the header of every file to find its segment. The segments in use are the longest sequence without a gap
//!    that ends with the highest number. Files with lower numbers are free.
//! 2. Follow the chain of frames from the first of these segments, and replay all complete units. The log ends after
//!    the last complete unit.
//! 3. Search for frames behind that end, of any epoch. If any frame shows that more was durable than the chain
//!    contains, the log is corrupted. If the record of its end shows that, it is shortened.
//! 4. Sync all files before returning their contents. After a crash of the process alone, some data may be only in
//!    the page cache, but the replicas will acknowledge everything that their log contains.
//!
//! Recovery writes nothing before step 3 has succeeded.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock};

use raft::multi::GroupId;
use raft::{HardState, LogIndex, LogPosition, Term};
use vfs::disk::SECTOR_BYTES;
use vfs::{Disk, DiskFile};

use super::end::{self, EndFile};
use super::error::OpenError;
use super::format::{
    ALIGNMENT, FRAME_HEADER_BYTES, Frame, HeaderFound, Position, Record, RecordKind,
    SEGMENT_HEADER_BYTES, SegmentHeader, VERSION, decode_hard_state,
};
use super::index::{Group, Index, Place};
use super::segments::{PrepareError, SegmentFile, Segments};
use super::unit::Unit;
use super::{Log, LogStats, Options, Recovered, RecoveredGroup, SharedLog, SharedState};

/// An upper bound of all epochs. A log that is opened every second needs 68 years to reach it.
const EPOCH_END: u32 = 1 << 31;

/// Implements [`Log::open`].
pub(super) fn open<D: Disk>(
    disk: D,
    dir: &Path,
    options: Options,
) -> Result<(Log<D>, Recovered), OpenError> {
    disk.create_dir_all(dir).map_err(|source| io_error(dir, source))?;
    let Contents { found, position, index, torn } = read(&disk, dir, &options)?;
    let created = found.run.is_empty();
    let log = resume(disk, dir, options, found, position, index)?;
    let recovered = Recovered { groups: log.recovered_groups(), created, torn };
    Ok((log, recovered))
}

/// What recovery has read.
pub(super) struct Contents<F> {
    found: Found<F>,
    position: Resumption,
    pub index: Index,
    pub torn: bool,
}

/// Does the steps 1 to 3, which write nothing.
pub(super) fn read<D: Disk>(
    disk: &D,
    dir: &Path,
    options: &Options,
) -> Result<Contents<D::File>, OpenError> {
    let found = Found::scan(disk, dir, options)?;
    let mut recorded = None;
    if let Some(path) = &options.end_file {
        recorded = end::read(disk, path, options.log_id)?.map(|end| (path, end));
    }
    if found.run.is_empty() && (options.must_exist || recorded.is_some()) {
        return Err(OpenError::Missing { dir: dir.to_path_buf() });
    }
    let mut replay = Replay::new(dir, options);
    replay.follow(&found)?;
    replay.judge(&found)?;
    if let Some((path, end)) = recorded
        && end > replay.tail
    {
        let Position { segment, offset } = end;
        let end_file = path.clone();
        return Err(OpenError::Shortened { dir: dir.to_path_buf(), end_file, segment, offset });
    }
    let index = replay.finish_groups()?;
    replay.judge_first(&index)?;
    let position = Resumption {
        tail: replay.tail,
        previous_crc: replay.tail_crc,
        epoch: replay.next_epoch()?,
        first: replay.first,
    };
    Ok(Contents { found, position, index, torn: replay.torn })
}

fn io_error(path: &Path, source: io::Error) -> OpenError {
    OpenError::Io { path: path.to_path_buf(), source }
}

fn two_answers(path: &Path) -> OpenError {
    io_error(path, io::Error::other("two reads of the same data returned different bytes"))
}

/// The files of the log.
struct Found<F> {
    /// The segments that are in use or prepared, oldest first.
    run: Vec<(u64, SegmentFile<F>)>,
    /// Files of freed segments.
    free: Vec<SegmentFile<F>>,
    /// Files whose creation was interrupted.
    blank: Vec<SegmentFile<F>>,
}

impl<F: DiskFile> Found<F> {
    fn scan<D: Disk<File = F>>(disk: &D, dir: &Path, options: &Options) -> Result<Self, OpenError> {
        let mut segments: BTreeMap<u64, SegmentFile<F>> = BTreeMap::new();
        let mut blank = Vec::new();
        for name in disk.list(dir).map_err(|source| io_error(dir, source))? {
            if Segments::<D>::number(&name).is_none() {
                continue;
            }
            let path = dir.join(&name);
            let file = disk.open(&path).map_err(|source| io_error(&path, source))?;
            match read_header(&path, &file, options)? {
                None => blank.push(SegmentFile { name, file }),
                Some(segment) => {
                    if let Some(twin) = segments.insert(segment, SegmentFile { name, file }) {
                        let what = format!("{} is segment {segment}, too", twin.name);
                        return Err(OpenError::Corrupted { path, offset: 0, what });
                    }
                }
            }
        }
        let mut run = Vec::new();
        while let Some((segment, file)) = segments.pop_last() {
            if run.last().is_some_and(|(above, _)| *above != segment + 1) {
                segments.insert(segment, file);
                break;
            }
            run.push((segment, file));
        }
        run.reverse();
        Ok(Self { run, free: segments.into_values().collect(), blank })
    }
}

/// Returns the number of the segment in `file`, or `None` if the creation of the file was interrupted.
pub(super) fn read_header<F: DiskFile>(
    path: &Path,
    file: &F,
    options: &Options,
) -> Result<Option<u64>, OpenError> {
    let (mut sector, mut again) = ([0; SECTOR_BYTES], [0; SECTOR_BYTES]);
    file.read_at(&mut sector, 0).map_err(|source| io_error(path, source))?;
    // The file may have been another segment before, so a stale read could return a valid but wrong header.
    file.read_at(&mut again, 0).map_err(|source| io_error(path, source))?;
    if sector != again {
        return Err(two_answers(path));
    }
    let foreign = |what: String| OpenError::Foreign { path: path.to_path_buf(), what };
    let corrupt = |what: &str| OpenError::Corrupted {
        path: path.to_path_buf(),
        offset: 0,
        what: what.into(),
    };
    let header = match SegmentHeader::decode(&sector) {
        HeaderFound::Blank if is_blank(path, file)? => return Ok(None),
        HeaderFound::Blank => return Err(corrupt("the segment's header is missing")),
        HeaderFound::Corrupt => return Err(corrupt("the segment's header is corrupt")),
        HeaderFound::Newer(found) => {
            return Err(OpenError::Format { path: path.to_path_buf(), found, known: VERSION });
        }
        HeaderFound::Valid(header) => header,
    };
    if header.log_id != options.log_id {
        let what = format!("it belongs to log {:x}, not {:x}", header.log_id, options.log_id);
        return Err(foreign(what));
    }
    if header.segment_bytes != options.segment_bytes {
        let (is, asked) = (header.segment_bytes, options.segment_bytes);
        return Err(foreign(format!("its segments have {is} bytes, not {asked}")));
    }
    let bytes = file.len().map_err(|source| io_error(path, source))?;
    if bytes < u64::from(header.segment_bytes) {
        return Err(corrupt(&format!("the file has {bytes} of {} bytes", header.segment_bytes)));
    }
    Ok(Some(header.segment))
}

/// Whether the file contains only zeros.
fn is_blank<F: DiskFile>(path: &Path, file: &F) -> Result<bool, OpenError> {
    let mut buffer = vec![0; 64 * 1024];
    let mut at = 0;
    loop {
        match file.read_at(&mut buffer, at).map_err(|source| io_error(path, source))? {
            0 => return Ok(true),
            filled if buffer[..filled].iter().any(|byte| *byte != 0) => return Ok(false),
            filled => at += filled as u64,
        }
    }
}

/// How much of a segment is read again at a time.
const AGAIN_BYTES: usize = 256 << 10;

/// A group during the replay. Its entries may come in any order, because cleaning writes old entries again at the end
/// of the log.
#[derive(Default)]
struct ReplayGroup {
    hard_state: HardState,
    truncated: LogPosition,
    state: Option<Place>,
    entries: BTreeMap<LogIndex, (Term, Place)>,
}

/// The parts of a record that the replay needs.
struct Replayed {
    kind: RecordKind,
    group: GroupId,
    position: LogPosition,
    hard_state: HardState,
    place: Place,
}

struct Replay<'a> {
    dir: &'a Path,
    log_id: u64,
    segment_bytes: u32,
    groups: BTreeMap<GroupId, ReplayGroup>,
    /// The records of a unit whose last frame was not found yet.
    pending: Vec<Replayed>,
    /// The end of the last complete unit.
    tail: Position,
    tail_crc: u32,
    /// The end of the chain of frames, which may be inside a unit.
    chain_end: Position,
    first: u64,
    epoch: u32,
    /// The highest epoch of all frames, inside and outside the chain.
    epoch_max: u32,
    /// The highest epoch of the frames behind the end of the chain.
    epoch_behind: u32,
    durable_max: Option<Position>,
    torn: bool,
}

impl<'a> Replay<'a> {
    fn new(dir: &'a Path, options: &Options) -> Self {
        let start = Position::start_of(1);
        Self {
            dir,
            log_id: options.log_id,
            segment_bytes: options.segment_bytes,
            groups: BTreeMap::new(),
            pending: Vec::new(),
            tail: start,
            tail_crc: 0,
            chain_end: start,
            first: 1,
            epoch: 0,
            epoch_max: 0,
            epoch_behind: 0,
            durable_max: None,
            torn: false,
        }
    }

    /// The epoch of this opening, which is higher than those of all frames.
    fn next_epoch(&self) -> Result<u32, OpenError> {
        let next = self.epoch_max.checked_add(1).filter(|next| *next < EPOCH_END);
        next.ok_or_else(|| OpenError::Corrupted {
            path: self.dir.to_path_buf(),
            offset: 0,
            what: format!("a frame has the impossible epoch {}", self.epoch_max),
        })
    }

    fn read<F: DiskFile>(&self, file: &SegmentFile<F>) -> Result<memmap2::MmapMut, OpenError> {
        let path = self.dir.join(&file.name);
        // Not from the allocator, which would keep this memory after the start. It is more than a small member needs.
        let mut bytes = memmap2::MmapMut::map_anon(self.segment_bytes as usize)
            .map_err(|source| io_error(&path, source))?;
        file.file.read_at(&mut bytes, 0).map_err(|source| io_error(&path, source))?;
        Ok(bytes)
    }

    /// Reads a segment again and compares it with the first read.
    ///
    /// A read that returns wrong bytes could look like the end of the log. The log would continue there and overwrite
    /// valid data. So recovery reads the segment with the end of the chain twice, and also the next one, which does
    /// not continue the chain.
    fn read_again<F: DiskFile>(&self, file: &SegmentFile<F>, crc: u32) -> Result<(), OpenError> {
        let path = self.dir.join(&file.name);
        // In parts, because a second copy of the segment would need much memory.
        let mut buffer = vec![0; AGAIN_BYTES];
        let (mut sum, mut at) = (0, 0);
        while at < self.segment_bytes as usize {
            let part = &mut buffer[..AGAIN_BYTES.min(self.segment_bytes as usize - at)];
            part.fill(0);
            file.file.read_at(part, at as u64).map_err(|source| io_error(&path, source))?;
            sum = crc32c::crc32c_append(sum, part);
            at += part.len();
        }
        if sum == crc { Ok(()) } else { Err(two_answers(&path)) }
    }

    /// Takes the epoch and the durable position from any frame.
    fn hear(&mut self, frame: &Frame) {
        self.epoch_max = self.epoch_max.max(frame.header.epoch);
        self.durable_max = self.durable_max.max(Some(frame.header.durable));
    }

    /// Follows the chain of frames, replays complete units, and searches for frames behind the end of the chain.
    fn follow<F: DiskFile>(&mut self, found: &Found<F>) -> Result<(), OpenError> {
        let Some((start, _)) = found.run.first() else { return Ok(()) };
        self.tail = Position::start_of(*start);
        self.chain_end = self.tail;
        self.first = *start;
        let mut crc: Option<u32> = None;
        let mut ended = false;
        let mut reached = None;
        for (segment, file) in &found.run {
            let bytes = self.read(file)?;
            let mut at = Position::start_of(*segment);
            let continuing = |replay: &Self, at, crc: Option<u32>| {
                Frame::parse(replay.log_id, at, &bytes).filter(|frame| {
                    !ended && crc.is_none_or(|crc| crc == frame.header.previous_crc)
                })
            };
            while let Some(frame) = continuing(self, at, crc) {
                self.replay_frame(file, at, &frame, &bytes)?;
                crc = Some(frame.crc);
                at.offset += frame.total_bytes();
                self.chain_end = at;
                if !frame.header.continues {
                    self.tail = at;
                    self.tail_crc = frame.crc;
                    self.first = frame.header.first_segment;
                }
            }
            if !ended && self.chain_end.segment == *segment {
                reached = Some((file, crc32c::crc32c(&bytes)));
            } else if !ended {
                self.read_again(file, crc32c::crc32c(&bytes))?;
            }
            // The chain can continue in the next segment only if it has a frame in this one.
            ended |= self.chain_end.segment < *segment || crc.is_none();
            self.search(at, &bytes);
        }
        if let Some((file, crc)) = reached {
            self.read_again(file, crc)?;
        }
        // An earlier recovery has already cut off frames of older epochs. They do not count as a torn tail.
        self.torn = self.chain_end != self.tail || self.epoch_behind >= self.epoch.max(1);
        self.pending.clear();
        Ok(())
    }

    /// Searches for valid frames at every aligned offset from `at` on.
    fn search(&mut self, mut at: Position, bytes: &[u8]) {
        while at.offset <= self.segment_bytes - FRAME_HEADER_BYTES {
            match Frame::parse(self.log_id, at, bytes) {
                Some(frame) => {
                    self.hear(&frame);
                    self.epoch_behind = self.epoch_behind.max(frame.header.epoch);
                    at.offset += frame.total_bytes();
                }
                None => at.offset += ALIGNMENT,
            }
        }
    }

    fn replay_frame<F>(
        &mut self,
        file: &SegmentFile<F>,
        at: Position,
        frame: &Frame,
        bytes: &[u8],
    ) -> Result<(), OpenError> {
        self.hear(frame);
        self.epoch = frame.header.epoch;
        let end = at.offset + frame.total_bytes();
        let mut at = Position { offset: at.offset + FRAME_HEADER_BYTES, ..at };
        while at.offset < end {
            let rest = &bytes[at.offset as usize..end as usize];
            let replayed = Record::parse(self.log_id, at, rest).and_then(|record| {
                let place = Place { at, bytes: record.total_bytes };
                let hard_state = match record.header.kind {
                    RecordKind::State | RecordKind::Reset => decode_hard_state(record.data)?,
                    _ => HardState::default(),
                };
                let header = record.header;
                let (kind, group, position) = (header.kind, header.group, header.position);
                Some(Replayed { kind, group, position, hard_state, place })
            });
            let Some(replayed) = replayed else {
                let what = "a valid frame contains an invalid record".into();
                let (path, offset) = (self.dir.join(&file.name), u64::from(at.offset));
                return Err(OpenError::Corrupted { path, offset, what });
            };
            at.offset += replayed.place.bytes;
            self.pending.push(replayed);
        }
        if !frame.header.continues {
            for replayed in std::mem::take(&mut self.pending) {
                self.apply(&replayed);
            }
        }
        Ok(())
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn apply(&mut self, record: &Replayed) {
        let index = record.position.index;
        if record.kind == RecordKind::Forget {
            self.groups.remove(&record.group);
            return;
        }
        let group = self.groups.entry(record.group).or_default();
        match record.kind {
            RecordKind::Entry | RecordKind::Carried => {
                let overwrites = record.kind == RecordKind::Entry;
                // broken ReplaysOverwrittenEntries: let overwrites = false;
                if overwrites {
                    group.entries.split_off(&index);
                }
                group.entries.insert(index, (record.position.term, record.place));
            }
            RecordKind::State | RecordKind::Reset => {
                group.hard_state = record.hard_state;
                group.state = Some(record.place);
                group.truncated = record.position;
                group.entries = match record.kind {
                    RecordKind::Reset => BTreeMap::new(),
                    _ => group.entries.split_off(&index.next()),
                };
            }
            RecordKind::Forget => unreachable!("handled above"),
        }
    }

    /// Returns an error if the end of the chain is not a torn tail: if durable data is corrupt or missing.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn judge<F>(&self, found: &Found<F>) -> Result<(), OpenError> {
        let corrupt = self.durable_max.filter(|durable| *durable > self.tail);
        // broken TreatsCorruptionAsTornWrite: let corrupt = None;
        if let Some(durable) = corrupt {
            let file = found.run.iter().find(|(segment, _)| *segment == self.chain_end.segment);
            let path = self.dir.join(file.map_or("", |(_, file)| &file.name));
            let what = format!(
                "the chain of frames breaks here, in segment {}; it was durable up to segment {} \
                 byte {}",
                self.chain_end.segment, durable.segment, durable.offset
            );
            let offset = u64::from(self.chain_end.offset);
            return Err(OpenError::Corrupted { path, offset, what });
        }
        let Some((oldest, _)) = found.run.first() else { return Ok(()) };
        let missing = |segment| OpenError::MissingSegment { dir: self.dir.to_path_buf(), segment };
        if self.first < *oldest {
            return Err(missing(self.first));
        }
        // Only segment 1 can be prepared without any frame before it.
        if self.epoch == 0 && *oldest > 1 {
            return Err(missing(oldest - 1));
        }
        Ok(())
    }

    /// Checks that no live record is in a segment that the last frame declares as not needed. The log would delete
    /// that segment.
    fn judge_first(&self, groups: &Index) -> Result<(), OpenError> {
        let needed = groups
            .oldest_live_segment()
            .map_or(self.tail.segment, |oldest| oldest.min(self.tail.segment));
        if self.first <= needed {
            return Ok(());
        }
        Err(OpenError::Corrupted {
            path: self.dir.to_path_buf(),
            offset: 0,
            what: format!(
                "the last frame needs no segment before {}, but segment {needed} has live records",
                self.first
            ),
        })
    }

    /// Builds the index, and checks that the entries of each group have no gaps and no decreasing terms.
    fn finish_groups(&mut self) -> Result<Index, OpenError> {
        let mut index = Index::default();
        for (id, group) in std::mem::take(&mut self.groups) {
            match group.state {
                Some(place) => index.reset(id, group.hard_state, group.truncated, place),
                None => *index.group(id) = Group::new(),
            }
            let mut before = group.truncated;
            for (nth, (term, place)) in group.entries {
                if nth != before.index.next() || term < before.term {
                    let what = format!(
                        "{id:?} has entry {nth} of term {term} after entry {} of term {}",
                        before.index, before.term
                    );
                    let (path, offset) = (self.dir.to_path_buf(), u64::from(place.at.offset));
                    return Err(OpenError::Corrupted { path, offset, what });
                }
                before = LogPosition { index: nth, term };
                index.put_entry(id, before, place);
            }
        }
        Ok(index)
    }
}

/// The state with which the log continues after recovery.
struct Resumption {
    tail: Position,
    previous_crc: u32,
    epoch: u32,
    first: u64,
}

/// Creates the log from the recovered state, and makes everything durable that was recovered.
fn resume<D: Disk>(
    disk: D,
    dir: &Path,
    options: Options,
    found: Found<D::File>,
    at: Resumption,
    index: Index,
) -> Result<Log<D>, OpenError> {
    for file in &found.blank {
        let path = dir.join(&file.name);
        disk.remove(&path).map_err(|source| io_error(&path, source))?;
    }
    let (log_id, segment_bytes) = (options.log_id, options.segment_bytes);
    let mut segments = Segments::new(disk.clone(), dir.to_path_buf(), &options);
    for (segment, file) in found.run {
        let path = dir.join(&file.name);
        // After a crash, the file system may have lost the allocation of disk space.
        let ready = file.file.allocate(u64::from(segment_bytes)).and_then(|()| file.file.sync());
        ready.map_err(|source| io_error(&path, source))?;
        segments.adopt(Some(segment), file);
    }
    for file in found.free {
        segments.adopt(None, file);
    }
    disk.sync_dir(dir).map_err(|source| io_error(dir, source))?;
    segments.prepare_through(at.tail.segment).map_err(|error| prepare_error(dir, error))?;
    let state = SharedState { index, files: segments.files.clone() };
    let end_file = options.end_file.clone().map(|path| EndFile::new(disk, path, log_id));
    let mut log = Log {
        options,
        segments,
        end_file,
        shared: Arc::new(SharedLog { log_id, state: RwLock::new(state) }),
        tail: at.tail,
        previous_crc: at.previous_crc,
        epoch: at.epoch,
        durable: at.tail,
        dirty: false,
        first_written: at.first,
        first_durable: at.first,
        cleaning: super::clean::Cleaning::default(),
        unit: Unit::default(),
        failed: None,
        stats: LogStats::default(),
    };
    log.begin_epoch().map_err(|error| match error {
        PrepareError::Full => OpenError::Full { path: dir.to_path_buf() },
        PrepareError::Io(source) => io_error(dir, source),
    })?;
    Ok(log)
}

fn prepare_error(dir: &Path, error: PrepareError) -> OpenError {
    let path: PathBuf = dir.to_path_buf();
    match error {
        PrepareError::Full => OpenError::Full { path },
        PrepareError::Io(source) => OpenError::Io { path, source },
    }
}

impl<D: Disk> Log<D> {
    /// Writes and syncs the first frame of the new epoch. From then on, all frames behind the end of the log have an
    /// older epoch than the frames that follow it.
    fn begin_epoch(&mut self) -> Result<(), PrepareError> {
        if self.tail.offset > self.segments.records_end() {
            self.tail = Position::start_of(self.tail.segment + 1);
        }
        // The log must open even if the disk is full, because truncating it may be the only way to free space.
        self.segments.release_before(self.first_durable, self.options.spares_max)?;
        self.segments.prepare_through(self.tail.segment)?;
        match self.segments.prepare_through(self.tail.segment + 1) {
            Ok(()) | Err(PrepareError::Full) => {}
            Err(error) => return Err(error),
        }
        self.publish_files();
        let failed = |failed: super::Failed| PrepareError::Io(io::Error::other(failed));
        self.seal().map_err(failed)?;
        self.sync_files().map_err(failed)?;
        self.seal().map_err(failed)?;
        self.stats = LogStats::default();
        Ok(())
    }

    /// The current state of all groups.
    pub(super) fn recovered_groups(&self) -> BTreeMap<GroupId, RecoveredGroup> {
        let state = self.shared.state.read().unwrap_or_else(std::sync::PoisonError::into_inner);
        recovered_groups(&state.index)
    }
}

pub(super) fn recovered_groups(index: &Index) -> BTreeMap<GroupId, RecoveredGroup> {
    let groups = index.groups.iter().map(|(id, group)| {
        let recovered = RecoveredGroup {
            hard_state: group.hard_state,
            truncated: group.truncated,
            terms: group.terms.iter().copied().collect(),
            last_index: group.last_index(),
        };
        (*id, recovered)
    });
    groups.collect()
}

const _: () =
    assert!(SEGMENT_HEADER_BYTES.is_multiple_of(ALIGNMENT), "the search finds every frame");
