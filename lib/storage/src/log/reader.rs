//! Reads entries while another thread writes to the log.

use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use raft::multi::GroupId;
use raft::{Entry, LogIndex, Payload, Term};
use vfs::{Disk, DiskFile};

use super::SharedLog;
use super::error::ReadError;
use super::format::{Record, RecordKind};
use super::index::Place;
use super::payload;
use super::segments::SegmentFile;

/// The maximum size of one read from a file. Only a single larger entry may exceed it.
const CHUNK_BYTES: u32 = 1 << 20;

/// How often a reader looks up an entry that cleaning keeps moving. Between two attempts, the writer has reused a
/// whole segment.
const ATTEMPTS_MAX: u32 = 16;

/// Reads entries of the log on any thread. Cloning it is cheap.
///
/// A reader holds no lock while it reads a file. Meanwhile, the writer may carry the entry forward and reuse its
/// segment. The reader notices this because the checksum of a record covers its position. Then it looks up the new
/// position of the entry and reads again.
#[derive(Debug)]
pub struct LogReader<D: Disk> {
    shared: Arc<SharedLog<D::File>>,
}

impl<D: Disk> Clone for LogReader<D> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }
}

/// Adjacent records in one segment, with the index, term and size that each must have.
#[derive(Debug)]
struct Stretch<F> {
    file: Arc<SegmentFile<F>>,
    start: Place,
    bytes: u32,
    expected: Vec<(LogIndex, Term, u32)>,
}

impl<D: Disk> LogReader<D> {
    pub(super) fn new(shared: Arc<SharedLog<D::File>>) -> Self {
        Self { shared }
    }

    /// Returns the entries of `group` from `first` up to and including `last`, or up to the end of the log. Their
    /// sizes ([`Entry::size_bytes`]) add up to at most `bytes_max`, but there is at least one entry. Entries may be
    /// included before they are synced.
    ///
    /// # Errors
    /// See [`ReadError`].
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn entries(
        &self,
        group: GroupId,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, ReadError> {
        let mut entries = Vec::new();
        let mut budget = Some(bytes_max);
        let mut next = first;
        let mut attempt = 0;
        while let Some(left) = budget.filter(|_| next <= last) {
            let Some(stretch) = self.locate(group, next, last, left, entries.is_empty())? else {
                break;
            };
            let read = read_stretch(self.shared.log_id, group, &stretch);
            // broken TreatsReadErrorAsEndOfLog: if read.is_err() { break; }
            match read? {
                Ok(read) => {
                    attempt = 0;
                    let size: usize = read.iter().map(Entry::size_bytes).sum();
                    next = next.plus(read.len() as u64);
                    budget = left.checked_sub(size);
                    entries.extend(read);
                }
                Err(corrupt) => {
                    // Either the writer has reused this segment, or the entry is corrupt.
                    attempt += 1;
                    let now = self.place(group, corrupt.0);
                    if now == Some(corrupt.1) || attempt == ATTEMPTS_MAX {
                        let at = corrupt.1.at;
                        let (segment, offset) = (at.segment, at.offset);
                        return Err(ReadError::Corrupted {
                            group,
                            index: corrupt.0,
                            segment,
                            offset,
                        });
                    }
                }
            }
        }
        Ok(entries)
    }

    fn place(&self, group: GroupId, index: LogIndex) -> Option<Place> {
        let state = self.shared.state.read().unwrap_or_else(PoisonError::into_inner);
        state.index.groups.get(&group)?.place(index)
    }

    /// Finds the next adjacent records to read. Returns `None` if the budget is too small for the first of them.
    fn locate(
        &self,
        group_id: GroupId,
        first: LogIndex,
        last: LogIndex,
        budget: usize,
        at_least_one: bool,
    ) -> Result<Option<Stretch<D::File>>, ReadError> {
        let state = self.shared.state.read().unwrap_or_else(PoisonError::into_inner);
        let group = state.index.groups.get(&group_id).ok_or(ReadError::UnknownGroup(group_id))?;
        if first <= group.truncated.index {
            return Err(ReadError::Truncated { through: group.truncated.index });
        }
        let Some(start) = group.place(first) else {
            // The log may have become shorter since the last read. The entries that were read before are still valid.
            return if at_least_one {
                Err(ReadError::Beyond { last: group.last_index() })
            } else {
                Ok(None)
            };
        };
        let file = state.files.get(&start.at.segment).expect("a live segment has a file");
        let mut stretch = Stretch { file: Arc::clone(file), start, bytes: 0, expected: Vec::new() };
        let mut left = budget;
        let mut index = first;
        while let Some(place) = group.place(index).filter(|_| index <= last) {
            let contiguous = place.at.segment == start.at.segment
                && place.at.offset == start.at.offset + stretch.bytes;
            let must = at_least_one && index == first;
            let size = size_bytes(place);
            let fits = size <= left && stretch.bytes.saturating_add(place.bytes) <= CHUNK_BYTES;
            if !(must || contiguous && (fits || stretch.bytes == 0 && size <= left)) {
                break;
            }
            left = left.saturating_sub(size);
            stretch.bytes += place.bytes;
            let term = group.term(index).expect("a retained entry has a term");
            stretch.expected.push((index, term, place.bytes));
            index = index.next();
        }
        Ok((!stretch.expected.is_empty()).then_some(stretch))
    }
}

/// The size that the entry at `place` counts for. It is estimated without reading the entry, so it may include up to
/// seven bytes of padding.
fn size_bytes(place: Place) -> usize {
    place.bytes as usize - super::format::RECORD_HEADER_BYTES as usize + Payload::OVERHEAD_BYTES
}

/// Reads adjacent records and checks them. The inner error is the first record that is corrupt or was replaced.
fn read_stretch<F: DiskFile>(
    log_id: u64,
    group: GroupId,
    stretch: &Stretch<F>,
) -> Result<Result<Vec<Entry>, (LogIndex, Place)>, ReadError> {
    let mut buffer = vec![0; stretch.bytes as usize];
    let start = stretch.start.at;
    let filled = stretch.file.file.read_at(&mut buffer, u64::from(start.offset))?;
    buffer.truncate(filled);
    let buffer = Bytes::from(buffer);
    let mut entries = Vec::with_capacity(stretch.expected.len());
    let mut offset = 0_u32;
    for &(index, term, bytes) in &stretch.expected {
        let mut at = start;
        at.offset += offset;
        let place = Place { at, bytes };
        let Some(entry) = parse_entry(log_id, place, &buffer, offset as usize)
            .filter(|(found, entry)| *found == group && entry.index == index && entry.term == term)
            .map(|(_, entry)| entry)
        else {
            return Ok(Err((index, place)));
        };
        entries.push(entry);
        offset += bytes;
    }
    Ok(Ok(entries))
}

fn parse_entry(
    log_id: u64,
    place: Place,
    buffer: &Bytes,
    offset: usize,
) -> Option<(GroupId, Entry)> {
    let bytes = buffer.get(offset..offset + place.bytes as usize)?;
    let record = Record::parse(log_id, place.at, bytes)?;
    if !matches!(record.header.kind, RecordKind::Entry | RecordKind::Carried)
        || record.total_bytes != place.bytes
    {
        return None;
    }
    let payload = payload::decode(record.header.payload_kind, buffer.slice_ref(record.data))?;
    let raft::LogPosition { index, term } = record.header.position;
    Some((record.header.group, Entry { index, term, payload }))
}
