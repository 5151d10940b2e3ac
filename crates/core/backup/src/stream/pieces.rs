//! Keeps the next segment of a stream open, and writes its changes to [packs](crate::packs) meanwhile (B12).
//!
//! A piece takes three steps: the stream commits its number, reads its changes, and gives them to the packer. If anything fails, the
//! stream closes the segment instead. So pieces need no retries, and no state but their number survives an election.
//!
//! INVARIANT: Only the stream that has planned a segment writes pieces for the next one. So that segment contains all of its pieces.

use std::time::Duration;

use keyspace::Error;

use super::{Purpose, SEGMENT_ATTEMPTS, Stream, Visit, Work, has_packs};
use crate::Coroutine;
use crate::format::{ChangeList, Position};
use crate::index::Tip;
use crate::packs::{OpenSegment, PIECES_OF_SEGMENT_MAX, Packer, Piece};
use crate::upload::{Keyspace, PieceChanges};

/// The last piece of each block of this many repeats the others. So a restore reads at most 18 packs, and a change is in at most two.
const BLOCK_PIECES: u64 = 8;

/// A segment stays open for at least half of this time, and at most all of it. The differences spread the uploads of segments.
const OPEN_MAX: Duration = Duration::from_secs(300);

/// After this many intervals without changes, a segment closes as soon as its shard has a turn left.
const IDLE_INTERVALS: u32 = 4;

/// What a stream may do with the changes of the next interval.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    /// It must plan a segment.
    #[default]
    Closing,
    /// It has planned a segment, which is not uploaded yet.
    Closed,
    /// It may plan a piece.
    Open,
    /// It has planned a piece with this end, and must read it.
    Planned(Position),
    /// It reads or uploads that piece.
    Uploading(Position),
}

/// See the [module](self).
#[derive(Default)]
pub(super) struct Pieces {
    stage: Stage,
    /// The stored pieces, and those up to the end of the last block.
    open: Option<OpenSegment>,
    blocks: Option<OpenSegment>,
    closes_at: Duration,
    stored_at: Duration,
    /// The size of the changes of the last interval that had any.
    interval_bytes: u64,
}

impl Pieces {
    pub(super) fn open(&self) -> Option<&OpenSegment> {
        self.open.as_ref()
    }

    pub(super) fn planned_end(&self) -> Option<Position> {
        match self.stage {
            Stage::Planned(end) | Stage::Uploading(end) => Some(end),
            Stage::Closing | Stage::Closed | Stage::Open => None,
        }
    }

    pub(super) fn must_close(&self) -> bool {
        self.stage == Stage::Closing
    }

    fn open_bytes(&self) -> u64 {
        self.open().map_or(0, |open| open.bytes)
    }

    /// Returns `true` once, when the open segment has become old or idle.
    pub(super) fn close_if_due(
        &mut self,
        now: Duration,
        interval: Duration,
        packer: &mut Packer,
    ) -> bool {
        let is_idle = now >= self.stored_at + IDLE_INTERVALS * interval;
        let is_due = self.stage == Stage::Open
            && self.open.is_some()
            && (now >= self.closes_at || (is_idle && packer.take_idle_turn(now, interval)));
        if is_due {
            self.stage = Stage::Closing;
        }
        is_due
    }

    pub(super) fn segment_planned(&mut self) {
        self.stage = Stage::Closed;
    }

    pub(super) fn segment_uploaded(&mut self, bytes: u64) {
        *self = Self {
            stage: if self.stage == Stage::Closed { Stage::Open } else { Stage::Closing },
            interval_bytes: bytes.saturating_sub(self.open_bytes()),
            ..Self::default()
        };
    }

    /// The pieces that remain before the one with this number.
    fn kept_before(&self, number: u64) -> Option<&OpenSegment> {
        if number.is_multiple_of(BLOCK_PIECES) { self.blocks.as_ref() } else { self.open() }
    }
}

impl Stream {
    pub(crate) fn waits_for_pack(&self) -> bool {
        matches!(self.pieces.stage, Stage::Uploading(_))
    }

    /// The size that an open segment must not exceed. The keyspace keeps its changes, so they count for the limit of the backlog.
    fn open_bytes_max(&self, visit: &Visit<'_>) -> u64 {
        (self.limits.pack_bytes as u64 / 2).min(visit.wanted.target.max_backlog_bytes / 8)
    }

    /// Plans a piece up to `end`. Returns `false` if these changes need a segment.
    pub(super) fn plan_piece(&mut self, visit: &Visit<'_>, end: Position) -> bool {
        let target = &visit.wanted.target;
        let longest = OPEN_MAX.min(target.retention / 2).min(target.interval * 100);
        let expected_bytes = self.pieces.open_bytes() + 2 * self.pieces.interval_bytes;
        if self.pieces.stage != Stage::Open
            || !has_packs(visit.wanted)
            // The previous release must find all moments up to the finalization in closed segments.
            || self.progress.uploaded.complete_ms < visit.wanted.version.since_ms
            || self.progress.chain.range != self.range.0
            || self.progress.base.is_none()
            || self.progress.pieces >= PIECES_OF_SEGMENT_MAX
            || longest < 4 * target.interval
            || expected_bytes > self.open_bytes_max(visit)
            || end.clock_step != self.progress.uploaded.clock_step
        {
            return false;
        }
        if self.pieces.open.is_none() {
            let jitter = self.next_nonce(end.seen_ms).to_le_bytes()[0];
            self.pieces.closes_at = visit.now + longest - longest * jitter.into() / 512;
        }
        self.progress.pieces += 1;
        self.pieces.stage = Stage::Planned(end);
        true
    }

    /// Begins to read the planned piece, as soon as the stream has a slot.
    pub(super) fn read_piece(&mut self, visit: &mut Visit<'_>) {
        assert!(
            self.proposal.is_none(),
            "B12: the number of a piece is committed before its upload"
        );
        let Stage::Planned(end) = self.pieces.stage else { return };
        if !visit.slots.segments.acquire(self.range) {
            return;
        }
        self.pieces.stage = Stage::Uploading(end);
        let kept = self.pieces.kept_before(self.progress.pieces);
        let start = kept.map_or(self.progress.uploaded, |kept| kept.end);
        let bytes_max =
            self.open_bytes_max(visit).saturating_sub(kept.map_or(0, |kept| kept.bytes));
        let list = ChangeList::new(visit.wanted.version, end);
        let keyspace = Keyspace { range: self.range, state: visit.state.clone() };
        let work = async move |io| {
            Work::Piece(keyspace.read_piece(&io, list, (start, end), bytes_max).await)
        };
        let coroutine = Coroutine::new(SEGMENT_ATTEMPTS, work);
        visit.actions.push(self.segment.start(Purpose::Segment, &visit.wanted.target, coroutine));
    }

    /// Gives the changes to the packer. If they could not be read, the upload of the segment meets that error again, and reports it.
    pub(super) fn piece_read(
        &mut self,
        now: Duration,
        result: Result<Option<PieceChanges>, Error>,
        packer: &mut Packer,
    ) {
        self.segment.end(now, None);
        let end = self.pieces.planned_end().expect("B1: a cancelled upload does not count");
        let (Ok(Some(changes)), Some(tip), Some(wanted)) = (result, self.tip(), &self.assignment)
        else {
            return self.give_up_piece();
        };
        let kept = self.pieces.kept_before(self.progress.pieces).cloned().unwrap_or_default();
        let open = OpenSegment {
            number: self.progress.segments,
            pieces: self.progress.pieces,
            first: self.pieces.open().map(|open| open.first).unwrap_or_default(),
            end,
            rows: kept.rows + changes.rows,
            bytes: kept.bytes + changes.packed.len() as u64,
            since_ms: self.progress.uploaded.complete_ms,
            ..kept
        };
        let piece = Piece {
            tip: Tip { open: Some(open), ..tip },
            previous: self.progress.hash.clone(),
            changes: changes.packed,
        };
        if !packer.add(now, self.range, &wanted.target, piece) {
            self.give_up_piece();
        }
    }

    /// Takes the result of a pack with a piece of this keyspace. Returns `false` if an earlier stream or chain has written that piece.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn piece_uploaded(&mut self, now: Duration, tip: &Tip, is_stored: bool) -> bool {
        let is_planned = |open: &&OpenSegment| {
            tip.chain == self.progress.chain && self.pieces.stage == Stage::Uploading(open.end)
        };
        let Some(open) = tip.open.as_ref().filter(is_planned) else { return false };
        // broken TakesFailedPackForStored: let is_stored = true;
        if !is_stored {
            self.give_up_piece();
            return true;
        }
        let pieces = &mut self.pieces;
        pieces.stage = Stage::Open;
        pieces.stored_at = now;
        pieces.interval_bytes = open.bytes.saturating_sub(pieces.open_bytes());
        pieces.open = Some(open.clone());
        if open.pieces.is_multiple_of(BLOCK_PIECES) {
            pieces.blocks = Some(open.clone());
        }
        self.reach(open.end);
        true
    }

    /// Lets the next visit plan a segment, without waiting for the next interval.
    fn give_up_piece(&mut self) {
        self.pieces.stage = Stage::Closing;
        self.plan_at = Duration::ZERO;
    }
}
