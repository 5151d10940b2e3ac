//! *Packs*: short-lived objects with the newest changes of many keyspaces (B12).
//!
//! A shard with many active keyspaces uploads few segments in each interval. The other keyspaces keep their next segment *open* for some
//! minutes, and put each interval's changes into a shared pack, as a *piece*. The segment later has all these changes again, so the packs
//! can be deleted.
//!
//! ```text
//!     chain of "shop"     segment 6 <--------------------------------------- segment 7
//!                                  '- piece 1 <- piece 2 <- piece 3
//!                                        |          |          |
//!     packs of one shard              pack 41    pack 42    pack 44
//! ```
//!
//! | module | work |
//! |---|---|
//! | this one | the format, and how an [`OpenSegment`] is read |
//! | `packer` | decides which keyspaces upload segments, and writes the packs |
//! | `set` | remembers which packs the index covers |
//! | `unindexed` | reads the other packs for a restore |
//! | `sweep` | on the leader of the catalog: deletes packs |
//! | `erase` | removes the pieces of forgotten chains |

mod erase;
mod packer;
mod set;
mod sweep;
mod unindexed;

use bytes::{Bytes, BytesMut};
use prost::Message;

pub(crate) use self::erase::erase_forgotten;
pub use self::packer::PackUploaded;
pub(crate) use self::packer::Packer;
pub(crate) use self::set::PackSet;
pub(crate) use self::sweep::Sweep;
pub(crate) use self::unindexed::Unindexed;
use crate::format::{Changes, Head, Position, pack, unpack};
use crate::index::Tip;
use crate::names::{Directory, PackId, Packs};
use crate::store::OBJECT_BYTES_MAX;
use crate::{BackupError, Io};

/// The maximum number of pieces in a pack, so that one [`Report`](crate::Report) can name them all.
pub(crate) const PIECES_OF_PACK_MAX: usize = 512;

/// A segment closes after this many pieces.
pub(crate) const PIECES_OF_SEGMENT_MAX: u64 = 100;

/// The advice for a pack whose keyspaces are unknown.
const CORRUPT_PACK: &str = "It may have the newest changes of any keyspace. To do without them, remove this object from the store";

/// The part of a segment that is in packs. One stream writes all of its pieces, and the segment will contain them.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct OpenSegment {
    /// The number of the segment.
    #[prost(uint64, tag = "1")]
    pub(crate) number: u64,
    /// The number of pieces that were written for it.
    #[prost(uint64, tag = "2")]
    pub(crate) pieces: u64,
    /// The pack with its first piece.
    #[prost(message, required, tag = "3")]
    pub(crate) first: PackId,
    /// The numbers of the packs that a reader needs, with eight bytes for each. A piece may repeat and replace earlier ones.
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) packs: Vec<u8>,
    #[prost(message, required, tag = "5")]
    pub(crate) end: Position,
    /// The number of its changes of rows, which have no revisions of their own.
    #[prost(uint64, tag = "6")]
    pub(crate) rows: u64,
    /// The size of its changes.
    #[prost(uint64, tag = "7")]
    pub(crate) bytes: u64,
    /// The time up to which the earlier segments are complete.
    #[prost(uint64, tag = "8")]
    pub(crate) since_ms: u64,
    /// Whether its chain has ended, and the indexer has copied the pieces into the directory of the chain.
    #[prost(bool, tag = "9")]
    pub(crate) is_copied: bool,
}

/// The changes of one keyspace in a pack. A pack is a packed list of pieces.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Piece {
    /// How far the chain reaches with this piece. It has an open segment.
    #[prost(message, required, tag = "1")]
    pub(crate) tip: Tip,
    /// The hash of the segment before the open one.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) previous: Bytes,
    /// Packed changes.
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) changes: Bytes,
}

/// A pack that was read.
struct Pack {
    name: String,
    pieces: Vec<Piece>,
}

impl Pack {
    /// Returns `None` if the object does not exist.
    async fn find(io: &Io, name: String) -> Result<Option<Self>, BackupError> {
        let Some(mut content) = io.find(&name).await? else { return Ok(None) };
        let mut pieces = Vec::new();
        while let Some(piece) = unpack::<Piece>(&mut content, &name)? {
            if pieces.len() == PIECES_OF_PACK_MAX || !piece.tip.is_possible() {
                return Err(BackupError::invalid(&name, "it has an impossible piece"));
            }
            pieces.push(piece);
        }
        if pieces.is_empty() {
            return Err(BackupError::invalid(&name, "it is empty"));
        }
        Ok(Some(Self { name, pieces }))
    }

    /// Reads a pack, or the object that has replaced it when a keyspace was [erased](erase_forgotten).
    async fn get(io: &Io, packs: &Packs, id: PackId) -> Result<Self, BackupError> {
        let name = packs.name(id);
        if let Some(found) = Self::find(io, name.clone()).await? {
            return Ok(found);
        }
        let later = io.list(packs.path(), Some(name.clone())).await?;
        for replacement in later.into_iter().take_while(|other| PackId::of(other) == Some(id)) {
            if let Some(found) = Self::find(io, replacement).await? {
                return Ok(found);
            }
        }
        Err(BackupError::missing(&name))
    }

    /// Returns the tips in the object with this name. There are none if it was deleted, because segments then have its changes.
    async fn tips(io: &Io, name: String) -> Result<Vec<Tip>, BackupError> {
        let pieces = Self::find(io, name).await?.into_iter().flat_map(|found| found.pieces);
        Ok(pieces.map(|piece| piece.tip).collect())
    }
}

fn encode(pieces: &[Piece]) -> Bytes {
    let mut content = BytesMut::new();
    for piece in pieces {
        pack(&mut content, piece);
    }
    content.freeze()
}

impl OpenSegment {
    /// Orders the open segments of a chain.
    pub(crate) fn reach(&self) -> (u64, u64) {
        (self.number, self.pieces)
    }

    /// Returns the one that reaches further. A copied segment gets no more pieces, because its packs are deleted.
    pub(crate) fn later(known: Option<Self>, new: Option<Self>) -> Option<Self> {
        let Some(known) = known else { return new };
        let is_later = |new: &Self| {
            new.number > known.number || (new.reach() > known.reach() && !known.is_copied)
        };
        Some(new.filter(is_later).unwrap_or(known))
    }

    /// Whether the segment with its number has these pieces. One that a cluster has uploaded after its disks have gone back does not.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn is_in(&self, segment: &Head) -> bool {
        // broken PrefersSegmentOfOtherHistory: return true;
        self.pieces <= segment.pieces
    }

    /// Describes the copy with this head, for a reader whose index has lost it.
    pub(crate) fn of_copy(head: &Head) -> Self {
        let Head { number, pieces, end, bytes, .. } = *head;
        Self { number, pieces, end, bytes, rows: u64::MAX, is_copied: true, ..Self::default() }
    }

    /// Whether a stored one may be used (B8).
    pub(crate) fn is_possible(&self) -> bool {
        (1..mvcc::NUMBER_MAX).contains(&self.end.revision)
            && self.pieces <= PIECES_OF_SEGMENT_MAX
            && self.packs.len() as u64 <= self.pieces * size_of::<u64>() as u64
    }

    /// The packs that a reader needs, in order.
    fn needed(&self) -> impl DoubleEndedIterator<Item = PackId> {
        let numbers = self.packs.as_chunks().0.iter().map(|number| u64::from_be_bytes(*number));
        numbers.map(|number| PackId { number, ..self.first })
    }

    /// Records that the newest piece is in this pack.
    fn add_pack(&mut self, id: PackId) {
        if self.pieces == 1 {
            self.first = id;
        }
        assert_eq!(self.first.writer, id.writer, "B12: an open segment has one writer");
        self.packs.extend(id.number.to_be_bytes());
    }

    /// Returns these changes as a head. The result stays the same after the packs were deleted.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) async fn read(&self, io: &Io, directory: &Directory) -> Result<Head, BackupError> {
        let error = if self.is_copied {
            BackupError::missing(&directory.copied_pieces(self.number, self.pieces))
        } else {
            match self.read_pieces(io, directory).await {
                Err(error) if error.is_corruption() => error,
                result => return result,
            }
        };
        // broken ReadsOnlyPacks: if !self.is_copied { return Err(error); }
        match self.find_covering(io, directory).await? {
            Some(head) => self.read_start_of(io, directory, head).await,
            None => Err(error),
        }
    }

    async fn read_pieces(&self, io: &Io, directory: &Directory) -> Result<Head, BackupError> {
        let mut tail = BytesMut::new();
        let mut last: Option<(String, Bytes)> = None;
        for (earlier, id) in self.needed().enumerate() {
            let Pack { name, pieces } = Pack::get(io, &directory.packs(), id).await?;
            let packs = &self.packs[..(earlier + 1) * size_of::<u64>()];
            let is_wanted = |Piece { tip, previous, .. }: &&Piece| {
                directory.is_of(&tip.keyspace, tip.chain)
                    && tip
                        .open
                        .as_ref()
                        .is_some_and(|open| open.number == self.number && open.packs == packs)
                    && last.as_ref().is_none_or(|(_, hash)| hash == previous)
            };
            let Some(piece) = pieces.iter().find(is_wanted) else {
                return Err(BackupError::invalid(&name, "it lacks the changes of this keyspace"));
            };
            tail.extend_from_slice(&piece.changes);
            self.check_size(&tail, &name)?;
            last = Some((name, Bytes::copy_from_slice(&piece.previous)));
        }
        let (name, previous) =
            last.ok_or_else(|| BackupError::missing(&directory.segment(self.number)))?;
        self.head(name, previous, tail)
    }

    /// Returns the closed segment, or else a copy of these pieces or of more.
    async fn find_covering(
        &self,
        io: &Io,
        directory: &Directory,
    ) -> Result<Option<Head>, BackupError> {
        let segment = directory.segment(self.number);
        if let Some(head) = Head::find(io, &segment).await?.filter(|head| self.is_in(head)) {
            return Ok(Some(head));
        }
        let shortest = directory.copied_pieces(self.number, self.pieces);
        let longest = directory.copied_pieces(self.number, PIECES_OF_SEGMENT_MAX);
        let later = io.list(&directory.data(), Some(segment)).await?;
        match later.into_iter().find(|name| (&shortest..=&longest).contains(&name)) {
            Some(name) => Head::find(io, &name).await,
            None => Ok(None),
        }
    }

    /// Returns those changes of a longer head that the pieces have had.
    #[cfg_attr(feature = "broken", broken::variants)]
    async fn read_start_of(
        &self,
        io: &Io,
        directory: &Directory,
        longer: Head,
    ) -> Result<Head, BackupError> {
        let mut changes = Changes::new(directory, &longer);
        let mut tail = BytesMut::new();
        let mut rows = 0;
        while let Some(change) = changes.next_unchecked(io).await? {
            rows += u64::from(change.is_row);
            // broken RestoresLaterRows: let rows = 0;
            if change.revision <= self.end.revision && (!change.is_row || rows <= self.rows) {
                pack(&mut tail, &change);
                self.check_size(&tail, &longer.name)?;
            }
        }
        self.head(longer.name, longer.previous, tail)
    }

    fn check_size(&self, changes: &[u8], name: &str) -> Result<(), BackupError> {
        if changes.len() as u64 > self.bytes.min(OBJECT_BYTES_MAX as u64) {
            return Err(BackupError::invalid(name, "it has more changes than the index says"));
        }
        Ok(())
    }

    fn head(&self, name: String, previous: Bytes, tail: BytesMut) -> Result<Head, BackupError> {
        if (tail.len() as u64) < self.bytes {
            return Err(BackupError::invalid(&name, "it has fewer changes than the index says"));
        }
        let Self { number, pieces, end, bytes, .. } = *self;
        Ok(Head {
            name,
            number,
            previous,
            pieces,
            end,
            bytes,
            tail: tail.freeze(),
            ..Head::default()
        })
    }
}
