//! Reads the log for [`crate::inspect`].
//!
//! Recovery decides whether the log is intact. [`walk`] visits the frames that are still readable: where the chain of
//! frames breaks, it continues with the next valid frame.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use raft::multi::GroupId;
use raft::{HardState, LogPosition};
use vfs::disk::SECTOR_BYTES;
use vfs::{Disk, DiskFile, ReadOnlyDisk};

use super::format::{
    ALIGNMENT, FRAME_HEADER_BYTES, Frame, HeaderFound, Position, Record, RecordKind, SegmentHeader,
    decode_hard_state,
};
use super::segments::Segments;
use super::{OpenError, Options, RecoveredGroup, SEGMENT_BYTES_MIN, payload, recover};
use crate::inspect::{Corruption, Verified};

/// What recovery finds in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSummary {
    /// The number of files, including those that are prepared or kept for reuse.
    pub files: u64,
    /// The size of these files.
    pub file_bytes: u64,
    /// The size of the records that are still needed.
    pub live_bytes: u64,
    /// Whether the log ends with an incomplete write, which the next start cuts off.
    pub is_torn: bool,
    /// The Raft state of each group.
    pub groups: BTreeMap<GroupId, RecoveredGroup>,
}

/// A record of the log. `docs/reference/storage-format.md` describes the kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRecord<'a> {
    /// The name of its file.
    pub file: &'a str,
    /// Its first byte in that file.
    pub offset: u32,
    /// `entry`, `carried`, `state`, `reset` or `forget`.
    pub kind: &'static str,
    /// The Raft group.
    pub group: GroupId,
    /// The position of an entry. For a state or a reset, the position before the first entry that the group keeps.
    pub position: LogPosition,
    /// The type of an entry's payload: `empty`, `data` or `membership`.
    pub payload: Option<&'static str>,
    /// The content of a state or a reset.
    pub hard_state: Option<HardState>,
    /// The encoded payload or hard state.
    pub data: &'a [u8],
}

impl<'a> LogRecord<'a> {
    fn new(file: &'a str, offset: u32, Record { header, data, .. }: Record<'a>) -> Self {
        let entry = (Some(payload::name(header.payload_kind)), None);
        let (kind, (payload, hard_state)) = match header.kind {
            RecordKind::Entry => ("entry", entry),
            RecordKind::Carried => ("carried", entry),
            RecordKind::State => ("state", (None, decode_hard_state(data))),
            RecordKind::Reset => ("reset", (None, decode_hard_state(data))),
            RecordKind::Forget => ("forget", (None, None)),
        };
        let (group, position) = (header.group, header.position);
        Self { file, offset, kind, group, position, payload, hard_state, data }
    }
}

fn corruption_of(error: OpenError) -> Corruption {
    match error {
        OpenError::Corrupted { path, offset, what } => Corruption::at(&path, offset, what),
        OpenError::Io { path, source } => Corruption::of(&path, source),
        OpenError::Foreign { path, what } => Corruption::at(&path, 0, what),
        OpenError::Missing { dir } => Corruption::of(&dir, "the log is missing"),
        OpenError::MissingSegment { dir, segment } => {
            Corruption::of(&dir, format!("segment {segment} is missing"))
        }
        OpenError::Shortened { dir, segment, offset, .. } => Corruption::of(
            &dir,
            format!(
                "the log has reached segment {segment}, byte {offset}, but ends earlier: a file is missing, or is an earlier copy"
            ),
        ),
        OpenError::Format { path, found, .. } => {
            Corruption::at(&path, 0, format!("the file has the unknown format {found}"))
        }
        OpenError::Full { path } => Corruption::of(&path, "the disk is full"),
    }
}

/// The names of the log's files. Recovery reports a directory that cannot be listed.
fn names(dir: &Path) -> Vec<String> {
    let mut names = ReadOnlyDisk.list(dir).unwrap_or_default();
    names.retain(|name| Segments::<ReadOnlyDisk>::number(name).is_some());
    names
}

fn file_bytes(dir: &Path, names: &[String]) -> u64 {
    names.iter().filter_map(|name| ReadOnlyDisk.open(&dir.join(name)).ok()?.len().ok()).sum()
}

/// The options with which the log was created, according to its first valid header.
fn options(dir: &Path) -> Options {
    let of_file = |name: &String| {
        let mut sector = [0; SECTOR_BYTES];
        ReadOnlyDisk.open(&dir.join(name)).ok()?.read_at(&mut sector, 0).ok()?;
        match SegmentHeader::decode(&sector) {
            HeaderFound::Valid(SegmentHeader { log_id, segment_bytes, .. })
                if segment_bytes >= SEGMENT_BYTES_MIN =>
            {
                Some(Options { log_id, segment_bytes, ..Options::default() })
            }
            _ => None,
        }
    };
    Options { must_exist: true, ..names(dir).iter().find_map(of_file).unwrap_or_default() }
}

fn read(dir: &Path, end_file: &Path) -> Result<recover::Contents<File>, OpenError> {
    let options = Options { end_file: Some(end_file.to_owned()), ..options(dir) };
    recover::read(&ReadOnlyDisk, dir, &options)
}

pub(crate) fn summary(dir: &Path, end_file: &Path) -> Result<LogSummary, Corruption> {
    let read = read(dir, end_file).map_err(corruption_of)?;
    let names = names(dir);
    Ok(LogSummary {
        files: names.len() as u64,
        file_bytes: file_bytes(dir, &names),
        live_bytes: read.index.live_bytes(),
        is_torn: read.torn,
        groups: recover::recovered_groups(&read.index),
    })
}

pub(crate) fn verify(dir: &Path, end_file: &Path, verified: &mut Verified) {
    let names = names(dir);
    verified.files += names.len() as u64;
    verified.bytes += file_bytes(dir, &names);
    let Err(error) = read(dir, end_file) else { return };
    let is_missing =
        matches!(error, OpenError::MissingSegment { .. } | OpenError::Shortened { .. });
    let mut found = walk(dir, &mut |_| true);
    if found.is_empty() || is_missing {
        found.push(corruption_of(error));
    }
    verified.corruption.extend(found);
}

/// Calls `visit` for all records until it returns false. Returns the corrupt headers, and the breaks in the durable part
/// of the chain.
pub(crate) fn walk(dir: &Path, visit: &mut dyn FnMut(&LogRecord<'_>) -> bool) -> Vec<Corruption> {
    let options = options(dir);
    let (mut corruption, mut segments) = (Vec::new(), BTreeMap::new());
    for name in names(dir) {
        let path = dir.join(&name);
        let open = || -> Result<(Option<u64>, File), Corruption> {
            let file = ReadOnlyDisk.open(&path).map_err(|error| Corruption::of(&path, error))?;
            Ok((recover::read_header(&path, &file, &options).map_err(corruption_of)?, file))
        };
        match open() {
            Ok((segment, file)) => segments.extend(segment.map(|segment| (segment, (name, file)))),
            Err(found) => corruption.push(found),
        }
    }
    let mut chain = Chain::default();
    for (&segment, (name, file)) in &segments {
        let mut bytes = vec![0; options.segment_bytes as usize];
        if let Err(error) = file.read_at(&mut bytes, 0) {
            corruption.push(Corruption::of(&dir.join(name), error));
            chain.last = None;
            continue;
        }
        chain.begin(segment);
        let mut at = Position::start_of(segment);
        while at.offset <= options.segment_bytes - FRAME_HEADER_BYTES {
            let frame = Frame::parse(options.log_id, at, &bytes);
            let end = at.offset + frame.as_ref().map_or(ALIGNMENT, Frame::total_bytes);
            if frame.is_some_and(|frame| chain.add(at, frame)) {
                at.offset += FRAME_HEADER_BYTES;
                let record = |at: Position| {
                    Record::parse(options.log_id, at, &bytes[at.offset as usize..end as usize])
                };
                while let Some(record) = record(at) {
                    if !visit(&LogRecord::new(name, at.offset, record)) {
                        return corruption;
                    }
                    at.offset += record.total_bytes;
                }
            }
            at.offset = end;
        }
    }
    for at in chain.breaks.iter().filter(|&&at| Some(at) < chain.durable) {
        let path: PathBuf = dir.join(&segments[&at.segment].0);
        corruption.push(Corruption::at(
            &path,
            at.offset.into(),
            "the frame differs from what was written",
        ));
    }
    corruption
}

/// Finds the places where valid frames do not follow each other.
#[derive(Default)]
struct Chain {
    /// The last frame, and its end. At the start of a chain, only the position is known.
    last: Option<(Position, Option<Frame>)>,
    segment: u64,
    breaks: Vec<Position>,
    /// The highest durable position of all frames.
    durable: Option<Position>,
}

impl Chain {
    /// Begins a segment. A new chain begins if the segment before it is missing.
    fn begin(&mut self, segment: u64) {
        if self.last.is_none() || self.segment + 1 != segment {
            self.last = Some((Position::start_of(segment), None));
        }
        self.segment = segment;
    }

    /// Returns false if an earlier recovery has cut the frame off.
    fn add(&mut self, at: Position, frame: Frame) -> bool {
        self.durable = self.durable.max(Some(frame.header.durable));
        let (end, last) = self.last.expect("a segment has begun");
        if last.is_some_and(|last| frame.header.epoch < last.header.epoch) {
            return false;
        }
        if !last.map_or(at == end, |last| last.crc == frame.header.previous_crc) {
            // Frames begin at the start of a segment. Otherwise the missing frame follows the last one.
            let start = Position::start_of(at.segment);
            self.breaks.push(if at > start { end.max(start) } else { end });
        }
        self.last = Some((Position { offset: at.offset + frame.total_bytes(), ..at }, Some(frame)));
        true
    }
}
