//! Encodes and decodes the bytes of the log: segment headers, frames and records.
//!
//! `docs/reference/storage-format.md` describes the same format in prose. A change here must also change that page and
//! [`VERSION`].
//!
//! All integers are little-endian. A segment is a header of one sector, followed by *frames* without gaps. One
//! `pwrite` writes one frame: a header and complete *records*. One or more frames form a *unit*, of which recovery
//! finds all or nothing. Everything is aligned to 8 bytes.

use raft::multi::{Epoch, GroupId, LeaderSupport};
use raft::{HardState, LogIndex, LogPosition, ReplicaId, Term};
use vfs::disk::SECTOR_BYTES;

/// The version of the format.
pub(super) const VERSION: u32 = 1;

/// The size of the header of a segment.
pub(super) const SEGMENT_HEADER_BYTES: u32 = 512;
const _: () = assert!(SEGMENT_HEADER_BYTES as usize == SECTOR_BYTES, "written atomically");

/// The size of the header of a frame. A frame without records is a *seal*.
pub(super) const FRAME_HEADER_BYTES: u32 = 64;

/// The size of a record without its data.
pub(super) const RECORD_HEADER_BYTES: u32 = 36;

/// Segments, frames and records begin at multiples of this.
pub(super) const ALIGNMENT: u32 = 8;

const SEGMENT_MAGIC: [u8; 8] = *b"QuorLog1";
const FRAME_MAGIC: u32 = 0x4652_5131;

/// A position in the log. Later positions compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    /// The number of the segment. Numbers begin at 1, increase, and are never reused.
    pub segment: u64,
    /// The offset in the segment, in bytes.
    pub offset: u32,
}

impl Position {
    /// The first position in a segment at which a frame can be.
    pub(super) const fn start_of(segment: u64) -> Self {
        Self { segment, offset: SEGMENT_HEADER_BYTES }
    }
}

/// The contents of the first sector of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub log_id: u64,
    pub segment: u64,
    pub segment_bytes: u32,
}

/// The result of decoding the first sector of a file.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HeaderFound {
    /// All zeros: the creation of the file was interrupted.
    Blank,
    /// A valid header.
    Valid(SegmentHeader),
    /// A header of a later version.
    Newer(u32),
    /// Any other contents.
    Corrupt,
}

impl SegmentHeader {
    pub(super) fn encode(self) -> [u8; SECTOR_BYTES] {
        let mut sector = [0; SECTOR_BYTES];
        sector[..8].copy_from_slice(&SEGMENT_MAGIC);
        sector[8..12].copy_from_slice(&VERSION.to_le_bytes());
        sector[16..24].copy_from_slice(&self.log_id.to_le_bytes());
        sector[24..32].copy_from_slice(&self.segment.to_le_bytes());
        sector[32..36].copy_from_slice(&self.segment_bytes.to_le_bytes());
        let crc = Self::checksum(&sector);
        sector[12..16].copy_from_slice(&crc.to_le_bytes());
        sector
    }

    fn checksum(sector: &[u8; SECTOR_BYTES]) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&sector[..12]), &sector[16..])
    }

    pub(super) fn decode(sector: &[u8; SECTOR_BYTES]) -> HeaderFound {
        if sector.iter().all(|byte| *byte == 0) {
            return HeaderFound::Blank;
        }
        if sector[..8] != SEGMENT_MAGIC || Self::checksum(sector) != u32_at(sector, 12) {
            return HeaderFound::Corrupt;
        }
        match u32_at(sector, 8) {
            VERSION => HeaderFound::Valid(Self {
                log_id: u64_at(sector, 16),
                segment: u64_at(sector, 24),
                segment_bytes: u32_at(sector, 32),
            }),
            newer if newer > VERSION => HeaderFound::Newer(newer),
            _ => HeaderFound::Corrupt,
        }
    }
}

/// The fields of a frame's header, except its own position and length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameHeader {
    /// Counts how often the log was opened. Old frames may remain on disk behind the end of the log. If the log
    /// appends the same bytes again over some of them, the new epoch still changes the checksum, so the remaining old
    /// frames do not continue the new chain.
    pub epoch: u32,
    /// Whether the unit continues with the next frame.
    pub continues: bool,
    /// The checksum of the frame before this one. It connects the frames to a chain.
    pub previous_crc: u32,
    /// Everything before this position was durable when the frame was written.
    pub durable: Position,
    /// The oldest segment that was still needed when the frame was written.
    pub first_segment: u64,
}

/// A frame whose checksum is correct.
#[derive(Clone, Copy, Debug)]
pub(super) struct Frame {
    pub header: FrameHeader,
    pub crc: u32,
    pub body_bytes: u32,
}

impl Frame {
    /// Writes the header in front of the records that `frame` already contains. Returns the checksum of the frame.
    pub(super) fn seal(log_id: u64, at: Position, header: FrameHeader, frame: &mut [u8]) -> u32 {
        assert!(frame.len() >= FRAME_HEADER_BYTES as usize, "a frame has a header");
        assert!(frame.len().is_multiple_of(ALIGNMENT as usize), "frames are aligned");
        let body = u32::try_from(frame.len()).expect("a frame fits a segment") - FRAME_HEADER_BYTES;
        frame[..4].copy_from_slice(&FRAME_MAGIC.to_le_bytes());
        frame[8..16].copy_from_slice(&at.segment.to_le_bytes());
        frame[16..20].copy_from_slice(&at.offset.to_le_bytes());
        frame[20..24].copy_from_slice(&body.to_le_bytes());
        frame[24..28].copy_from_slice(&header.epoch.to_le_bytes());
        frame[28..32].copy_from_slice(&u32::from(header.continues).to_le_bytes());
        frame[32..36].copy_from_slice(&header.previous_crc.to_le_bytes());
        frame[36..40].copy_from_slice(&header.durable.offset.to_le_bytes());
        frame[40..48].copy_from_slice(&header.durable.segment.to_le_bytes());
        frame[48..56].copy_from_slice(&header.first_segment.to_le_bytes());
        frame[56..64].fill(0);
        let crc = Self::checksum(log_id, frame);
        frame[4..8].copy_from_slice(&crc.to_le_bytes());
        crc
    }

    fn checksum(log_id: u64, frame: &[u8]) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&log_id.to_le_bytes()), &frame[8..])
    }

    /// Decodes the frame at `at`, or returns `None` if there is no valid frame. `segment` has the bytes of the
    /// segment.
    pub(super) fn parse(log_id: u64, at: Position, segment: &[u8]) -> Option<Self> {
        let bytes = segment.get(at.offset as usize..)?;
        if bytes.len() < FRAME_HEADER_BYTES as usize
            || u32_at(bytes, 0) != FRAME_MAGIC
            || u64_at(bytes, 8) != at.segment
            || u32_at(bytes, 16) != at.offset
        {
            return None;
        }
        let body_bytes = u32_at(bytes, 20);
        let end = (body_bytes as usize).checked_add(FRAME_HEADER_BYTES as usize)?;
        let frame = bytes.get(..end)?;
        let crc = u32_at(frame, 4);
        let flags = u32_at(frame, 28);
        if !body_bytes.is_multiple_of(ALIGNMENT)
            || flags > 1
            || crc != Self::checksum(log_id, frame)
        {
            return None;
        }
        let header = FrameHeader {
            epoch: u32_at(frame, 24),
            continues: flags == 1,
            previous_crc: u32_at(frame, 32),
            durable: Position { segment: u64_at(frame, 40), offset: u32_at(frame, 36) },
            first_segment: u64_at(frame, 48),
        };
        Some(Self { header, crc, body_bytes })
    }

    /// The size of the header and the records.
    pub(super) fn total_bytes(&self) -> u32 {
        FRAME_HEADER_BYTES + self.body_bytes
    }
}

/// An upper bound of all indexes. A group that appends a million entries per second needs 146,000 years to reach it.
pub(super) const INDEX_END: LogIndex = LogIndex(1 << 62);

/// The type of a record. The numbers are part of the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum RecordKind {
    /// An entry. It overwrites the entries of its group from its index on.
    Entry = 1,
    /// An entry that cleaning has carried forward. It replaces the older copy of the same entry, and no other entry.
    Carried = 2,
    /// The hard state, and the position before the first entry that the group keeps.
    State = 3,
    /// Like `State`, but also removes all entries before this record.
    Reset = 4,
    /// Removes the group.
    Forget = 5,
}

impl RecordKind {
    pub(super) fn decode(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Entry,
            2 => Self::Carried,
            3 => Self::State,
            4 => Self::Reset,
            5 => Self::Forget,
            _ => return None,
        })
    }
}

/// The header of a record. `position` is the position of the entry. For states, it is the position before the first
/// entry that the group keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHeader {
    pub kind: RecordKind,
    /// The type of an entry's payload; see [`super::payload`].
    pub payload_kind: u8,
    pub group: GroupId,
    pub position: LogPosition,
}

/// A record whose checksum is correct.
#[derive(Clone, Copy, Debug)]
pub(super) struct Record<'a> {
    pub header: RecordHeader,
    pub data: &'a [u8],
    /// The size on disk, including padding.
    pub total_bytes: u32,
}

/// The size of a record on disk, including padding, or `None` if no segment can hold so much data.
pub(super) fn record_bytes(data_bytes: usize) -> Option<u32> {
    let bytes = u32::try_from(data_bytes).ok()?.checked_add(RECORD_HEADER_BYTES)?;
    bytes.checked_next_multiple_of(ALIGNMENT)
}

impl<'a> Record<'a> {
    /// Appends a record to `frame`. The record will be at `at` in the log. `data` appends its data.
    pub(super) fn encode(
        log_id: u64,
        at: Position,
        header: RecordHeader,
        frame: &mut Vec<u8>,
        data: impl FnOnce(&mut Vec<u8>),
    ) -> u32 {
        let start = frame.len();
        frame.extend_from_slice(&[0, 0, 0, 0, header.kind as u8, header.payload_kind, 0, 0]);
        frame.extend_from_slice(&header.group.0.to_le_bytes());
        frame.extend_from_slice(&header.position.index.0.to_le_bytes());
        frame.extend_from_slice(&header.position.term.0.to_le_bytes());
        frame.extend_from_slice(&[0; 4]);
        data(frame);
        let data_bytes = frame.len() - start - RECORD_HEADER_BYTES as usize;
        let total = record_bytes(data_bytes).expect("the caller checked the size");
        let length = u32::try_from(data_bytes).expect("smaller than the total");
        frame[start + 32..start + 36].copy_from_slice(&length.to_le_bytes());
        let crc = Self::checksum(log_id, at, &frame[start..]);
        frame[start..start + 4].copy_from_slice(&crc.to_le_bytes());
        frame.resize(start + total as usize, 0);
        total
    }

    /// The checksum also covers the identity of the log and the position of the record, so a reader detects a record
    /// that was written to the wrong place.
    fn checksum(log_id: u64, at: Position, record: &[u8]) -> u32 {
        let mut place = [0; 20];
        place[..8].copy_from_slice(&log_id.to_le_bytes());
        place[8..16].copy_from_slice(&at.segment.to_le_bytes());
        place[16..].copy_from_slice(&at.offset.to_le_bytes());
        crc32c::crc32c_append(crc32c::crc32c(&place), &record[4..])
    }

    /// Decodes the record at the beginning of `bytes`, which are at `at` in the log. Returns `None` if it is not
    /// valid.
    pub(super) fn parse(log_id: u64, at: Position, bytes: &'a [u8]) -> Option<Self> {
        if bytes.len() < RECORD_HEADER_BYTES as usize {
            return None;
        }
        let data_bytes = u32_at(bytes, 32);
        let end = (data_bytes as usize).checked_add(RECORD_HEADER_BYTES as usize)?;
        let total_bytes = record_bytes(data_bytes as usize)?;
        let record = bytes.get(..end)?;
        if bytes.len() < total_bytes as usize
            || u32_at(record, 0) != Self::checksum(log_id, at, record)
        {
            return None;
        }
        let header = RecordHeader {
            kind: RecordKind::decode(record[4])?,
            payload_kind: record[5],
            group: GroupId(u64_at(record, 8)),
            position: LogPosition {
                index: LogIndex(u64_at(record, 16)),
                term: Term(u64_at(record, 24)),
            },
        };
        if header.position.index >= INDEX_END {
            return None;
        }
        Some(Self { header, data: &record[RECORD_HEADER_BYTES as usize..], total_bytes })
    }
}

/// The size of a hard state without leader support.
pub(super) const HARD_STATE_BYTES: usize = 24;
/// The size of a hard state with leader support.
const BOUND_HARD_STATE_BYTES: usize = 40;

/// Encodes term, vote (0 for none) and commit index. If the replica supports a leader, the leader and the epoch
/// follow.
pub(super) fn encode_hard_state(state: HardState) -> Vec<u8> {
    let vote = state.vote.map_or(0, ReplicaId::get);
    let mut bytes = Vec::with_capacity(BOUND_HARD_STATE_BYTES);
    for number in [state.term.0, vote, state.commit.0] {
        bytes.extend_from_slice(&number.to_le_bytes());
    }
    if let Some(LeaderSupport { leader, epoch }) = state.leader_support {
        for number in [leader.get(), epoch.0] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
    }
    bytes
}

/// The reverse of [`encode_hard_state`]. Returns `None` if the length is wrong or the leader is replica 0.
pub(super) fn decode_hard_state(bytes: &[u8]) -> Option<HardState> {
    let leader_support = match bytes.len() {
        HARD_STATE_BYTES => None,
        BOUND_HARD_STATE_BYTES => Some(LeaderSupport {
            leader: ReplicaId::new(u64_at(bytes, 24))?,
            epoch: Epoch(u64_at(bytes, 32)),
        }),
        _ => return None,
    };
    Some(HardState {
        term: Term(u64_at(bytes, 0)),
        vote: ReplicaId::new(u64_at(bytes, 8)),
        commit: LogIndex(u64_at(bytes, 16)),
        leader_support,
    })
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut four = [0; 4];
    four.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(four)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut eight = [0; 8];
    eight.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(eight)
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: Position = Position { segment: 7, offset: 1024 };

    fn record() -> (RecordHeader, Vec<u8>) {
        let header = RecordHeader {
            kind: RecordKind::Entry,
            payload_kind: 1,
            group: GroupId(3),
            position: LogPosition::new(11, 5),
        };
        let mut bytes = Vec::new();
        Record::encode(1, AT, header, &mut bytes, |into| into.extend_from_slice(b"payload"));
        (header, bytes)
    }

    #[test]
    fn a_record_is_valid_only_at_its_position() {
        let (header, bytes) = record();
        let parsed = Record::parse(1, AT, &bytes).unwrap();
        assert_eq!((parsed.header, parsed.data), (header, &b"payload"[..]));
        assert_eq!(parsed.total_bytes as usize, bytes.len());
        assert!(Record::parse(2, AT, &bytes).is_none(), "another log");
        assert!(Record::parse(1, Position { offset: 1032, ..AT }, &bytes).is_none());
        assert!(Record::parse(1, Position { segment: 8, ..AT }, &bytes).is_none());
    }

    #[test]
    fn a_flipped_bit_invalidates_a_record() {
        let (header, bytes) = record();
        let meaningful = bytes.len() / 8 * 8 - 5;
        assert_eq!(meaningful, RECORD_HEADER_BYTES as usize + b"payload".len());
        for bit in 0..meaningful * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(Record::parse(1, AT, &corrupt).is_none(), "bit {bit}");
        }
        for end in 0..bytes.len() {
            assert!(Record::parse(1, AT, &bytes[..end]).is_none(), "cut at {end}");
        }
        assert_eq!(header.group, GroupId(3));
    }

    #[test]
    fn hard_states_are_encoded_with_and_without_a_binding() {
        let free = HardState {
            term: Term(7),
            vote: ReplicaId::new(3),
            commit: LogIndex(11),
            leader_support: None,
        };
        let leader = ReplicaId::new(9).unwrap();
        let bound =
            HardState { leader_support: Some(LeaderSupport { leader, epoch: Epoch(5) }), ..free };
        // The format of hard states before leader support existed.
        let numbers: [u64; 3] = [7, 3, 11];
        let old: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
        assert_eq!(old, encode_hard_state(free));
        for state in [HardState::default(), free, bound] {
            let bytes = encode_hard_state(state);
            assert_eq!(Some(state), decode_hard_state(&bytes));
            let cuts = (0..bytes.len()).filter(|&end| end != HARD_STATE_BYTES);
            assert!(cuts.map(|end| decode_hard_state(&bytes[..end])).all(|cut| cut.is_none()));
        }
        let mut without_leader = encode_hard_state(bound);
        without_leader[24..32].fill(0);
        assert_eq!(None, decode_hard_state(&without_leader), "the leader is replica 0");
    }

    #[test]
    fn a_flipped_bit_invalidates_a_frame() {
        let (_, body) = record();
        let mut segment = vec![0; AT.offset as usize + FRAME_HEADER_BYTES as usize];
        segment.extend_from_slice(&body);
        let header = FrameHeader {
            epoch: 2,
            continues: true,
            previous_crc: 0xdead_beef,
            durable: Position { segment: 6, offset: 4000 },
            first_segment: 4,
        };
        let start = AT.offset as usize;
        let crc = Frame::seal(1, AT, header, &mut segment[start..]);
        let frame = Frame::parse(1, AT, &segment).unwrap();
        assert_eq!((frame.header, frame.crc), (header, crc));
        assert_eq!(frame.total_bytes() as usize, segment.len() - start);
        assert!(Frame::parse(2, AT, &segment).is_none(), "another log");
        for bit in start * 8..segment.len() * 8 {
            let mut corrupt = segment.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(Frame::parse(1, AT, &corrupt).is_none(), "bit {bit}");
        }
        for end in start..segment.len() {
            assert!(Frame::parse(1, AT, &segment[..end]).is_none(), "cut at {end}");
        }
    }

    #[test]
    fn a_flipped_bit_invalidates_a_segment_header() {
        let header = SegmentHeader { log_id: 1, segment: 2, segment_bytes: 4096 };
        let sector = header.encode();
        assert_eq!(SegmentHeader::decode(&sector), HeaderFound::Valid(header));
        assert_eq!(SegmentHeader::decode(&[0; SECTOR_BYTES]), HeaderFound::Blank);
        for bit in 0..sector.len() * 8 {
            let mut corrupt = sector;
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::decode(&corrupt), HeaderFound::Corrupt, "bit {bit}");
        }
        let mut newer = sector;
        newer[8] = 9;
        let crc = SegmentHeader::checksum(&newer);
        newer[12..16].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(SegmentHeader::decode(&newer), HeaderFound::Newer(9));
    }

    /// Decoding arbitrary bytes never panics and never reads behind their end, even if the checksum is correct.
    #[test]
    fn arbitrary_bytes_are_decoded_safely() {
        let mut random = random::SplitMix64::new(1);
        let (_, body) = record();
        let mut whole = vec![0; FRAME_HEADER_BYTES as usize];
        whole.extend_from_slice(&body);
        for _ in 0..200_000 {
            let mut bytes = whole.clone();
            for _ in 0..=random.below(4) {
                let at = usize::try_from(random.below(bytes.len() as u64)).unwrap();
                bytes[at] = random.next_u64().to_le_bytes()[0];
            }
            bytes.truncate(usize::try_from(random.below(bytes.len() as u64 + 1)).unwrap());
            let at = Position { segment: 7, offset: 0 };
            if bytes.len() >= 24 {
                bytes[..4].copy_from_slice(&FRAME_MAGIC.to_le_bytes());
                bytes[8..16].copy_from_slice(&at.segment.to_le_bytes());
                bytes[16..20].copy_from_slice(&at.offset.to_le_bytes());
                let crc = Frame::checksum(1, &bytes);
                bytes[4..8].copy_from_slice(&crc.to_le_bytes());
            }
            if let Some(frame) = Frame::parse(1, at, &bytes) {
                assert!(frame.total_bytes() as usize <= bytes.len());
            }
            let record = bytes.get(64..).unwrap_or(&bytes);
            if let Some(record) = Record::parse(1, AT, record) {
                assert!(record.data.len() < bytes.len());
            }
        }
    }
}
