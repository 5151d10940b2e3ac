//! Gathers the pieces of one shard and archive into packs, and limits the segments of each interval.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use keyspace::split::RangeId;

use super::{PIECES_OF_PACK_MAX, Piece, encode};
use crate::format::hash_u64;
use crate::index::Tip;
use crate::names::{PackId, Packs};
use crate::stream::{SEGMENT_ATTEMPTS, next_multiple};
use crate::{ArchiveId, BackupError, Coroutine, Io, Limits, Target};

/// The first piece of a pack waits for others for this share of the interval, but at most for [`GATHER_MAX`].
const GATHER_DIVISOR: u32 = 20;
const GATHER_MAX: Duration = Duration::from_millis(150);

/// Further pieces are refused while this many full packs wait.
const WAITING_PACKS_MAX: usize = 16;

/// The result of the upload of a pack, for [`Streams::finish_pack`](crate::Streams::finish_pack).
pub struct PackUploaded {
    pub(crate) archive: ArchiveId,
    /// `None` if the upload has failed.
    pub(crate) id: Option<PackId>,
    pub(crate) tips: Vec<Tip>,
}

/// The segments that streams may still upload in the current interval, instead of pieces.
///
/// A shard is *crowded* if more streams had changes in the last interval than [`Limits::segments_of_interval`]. It then permits one segment.
#[derive(Default)]
struct Turns {
    ends_at: Duration,
    wanted: usize,
    /// For streams with changes, and for idle streams with an open segment.
    left: usize,
    left_for_idle: usize,
}

/// See the [module](self). It uploads one pack at a time.
pub(crate) struct Packer {
    limits: Limits,
    seed: u64,
    turns: Turns,
    /// `None` before the first piece.
    next: Option<PackId>,
    /// INVARIANT: `queue` has one piece for each range in `queued`.
    queue: VecDeque<Piece>,
    queued: BTreeSet<RangeId>,
    queued_bytes: usize,
    /// When the queued pieces are due, and the target of the last one.
    due: Option<(Duration, Arc<Target>)>,
    is_uploading: bool,
}

impl Packer {
    /// The random `seed` must differ for each process.
    pub(crate) fn new(seed: u64, limits: Limits) -> Self {
        Self {
            limits,
            seed,
            turns: Turns::default(),
            next: None,
            queue: VecDeque::new(),
            queued: BTreeSet::new(),
            queued_bytes: 0,
            due: None,
            is_uploading: false,
        }
    }

    fn turns(&mut self, now: Duration, interval: Duration) -> &mut Turns {
        if now >= self.turns.ends_at {
            let most = self.limits.segments_of_interval;
            let is_crowded = self.turns.wanted > most && now < self.turns.ends_at + interval;
            self.turns = Turns {
                ends_at: next_multiple(now, interval),
                wanted: 0,
                left: if is_crowded { most.min(1) } else { most },
                left_for_idle: if is_crowded { 0 } else { most.max(1) },
            };
        }
        &mut self.turns
    }

    /// Counts a stream that has changes, and returns whether it should upload a segment even if it could add a piece.
    pub(crate) fn take_turn(&mut self, now: Duration, interval: Duration) -> bool {
        let turns = self.turns(now, interval);
        turns.wanted += 1;
        take_one(&mut turns.left)
    }

    /// Returns whether an idle stream should close its open segment early.
    pub(crate) fn take_idle_turn(&mut self, now: Duration, interval: Duration) -> bool {
        take_one(&mut self.turns(now, interval).left_for_idle)
    }

    /// Queues a piece for the next pack. Returns `false` if too many wait.
    pub(crate) fn add(
        &mut self,
        now: Duration,
        range: RangeId,
        target: &Arc<Target>,
        piece: Piece,
    ) -> bool {
        if self.queued_bytes >= WAITING_PACKS_MAX * self.limits.pack_bytes {
            return false;
        }
        // The shards of a process have one seed, but different ranges.
        let writer = hash_u64(&[self.seed, range.0, piece.tip.complete_ms, piece.tip.chain.nonce]);
        self.next.get_or_insert(PackId { writer, number: 0 });
        self.queued_bytes += piece.changes.len();
        self.queue.push_back(piece);
        let is_first = self.queued.insert(range);
        assert!(is_first, "a stream waits for its piece, or withdraws it");
        let due = match &self.due {
            _ if self.queued_bytes >= self.limits.pack_bytes => now,
            Some((due, _)) => *due,
            None => now + GATHER_MAX.min(target.interval / GATHER_DIVISOR),
        };
        self.due = Some((due, Arc::clone(target)));
        true
    }

    /// Drops the piece of a stream that no longer waits for it, because an operator may erase its keyspace now.
    pub(crate) fn withdraw(&mut self, range: RangeId) {
        if self.queued.remove(&range) {
            self.queue.retain(|piece| piece.tip.chain.range != range.0);
            self.queued_bytes = self.queue.iter().map(|piece| piece.changes.len()).sum();
            self.due.take_if(|_| self.queue.is_empty());
        }
    }

    pub(crate) fn has_pieces(&self) -> bool {
        !self.queue.is_empty()
    }

    /// When [`Packer::begin`] must be called next.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        if self.is_uploading { None } else { self.due.as_ref().map(|(due, _)| *due) }
    }

    /// Returns the upload of a pack, if one is due. The caller must call [`Packer::end`] after it.
    pub(crate) fn begin(
        &mut self,
        now: Duration,
    ) -> Option<(Arc<Target>, Coroutine<PackUploaded>)> {
        if self.next_deadline()? > now {
            return None;
        }
        let target = Arc::clone(&self.due.as_ref()?.1);
        let id = self.next?;
        self.next = Some(PackId { number: id.number + 1, ..id });
        let mut pieces = Vec::new();
        let mut bytes = 0;
        while bytes < self.limits.pack_bytes
            && pieces.len() < PIECES_OF_PACK_MAX
            && let Some(mut piece) = self.queue.pop_front()
        {
            self.queued.remove(&RangeId(piece.tip.chain.range));
            bytes += piece.changes.len();
            piece.tip.open.as_mut().expect("a piece has an open segment").add_pack(id);
            pieces.push(piece);
        }
        self.queued_bytes -= bytes;
        self.due.take_if(|_| self.queue.is_empty());
        self.is_uploading = true;
        let archive = target.archive;
        let work = async move |io| {
            // After a failure, the streams upload segments. They report the error if the store keeps failing.
            let is_stored = create(&io, archive, id, &pieces).await == Ok(true);
            let tips = pieces.into_iter().map(|piece| piece.tip).collect();
            PackUploaded { archive, id: is_stored.then_some(id), tips }
        };
        Some((target, Coroutine::new(SEGMENT_ATTEMPTS, work)))
    }

    pub(crate) fn end(&mut self) {
        assert!(self.is_uploading, "each pack has one result");
        self.is_uploading = false;
    }
}

fn take_one(left: &mut usize) -> bool {
    std::mem::replace(left, left.saturating_sub(1)) > 0
}

/// Returns `false` if the store has another object under the name of the pack, which a clone of this process has written.
async fn create(
    io: &Io,
    archive: ArchiveId,
    id: PackId,
    pieces: &[Piece],
) -> Result<bool, BackupError> {
    let name = Packs::new(archive).name(id);
    let content = encode(pieces);
    Ok(io.create(&name, content.clone()).await? || io.get(&name).await? == content)
}
