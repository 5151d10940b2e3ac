//! The index of an archive: how far each chain reaches, and up to which time all keyspaces are complete (B3).
//!
//! Without the index, a restore could not tell an idle keyspace from one whose last segments are lost. An index with thousands of keyspaces
//! is large. So most versions of it store only the entries that have changed since the last *full* object, and a reader loads two objects.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use prost::Message;

use crate::clock::{ArchiveClock, is_future};
use crate::format::{pack, unpack};
use crate::names::{PackId, last_component};
use crate::packs::{OpenSegment, PackSet};
use crate::{ArchiveId, BackupError, BaseName, ChainId, Io};

/// The number of objects from one full object to the next.
const FULL_EVERY: u64 = 64;

/// While the index has at most this many entries, every object is full. The next object then makes up for a lost one.
const ALWAYS_FULL_MAX: usize = if cfg!(test) { 0 } else { 64 };

/// An index with more entries is refused.
pub(crate) const ENTRIES_MAX: usize = 1 << 20;

/// No keyspace has a longer name.
const NAME_BYTES_MAX: usize = 255;

/// The leader of the catalog that writes an index. A cluster has at most one leader for each recovery epoch and term.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Author {
    /// See [`ChainId::recovery_epoch`]. A recovery of the catalog can lower the term.
    #[prost(uint64, tag = "3")]
    pub recovery_epoch: u64,
    /// Its term.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// A random number of its process.
    #[prost(fixed64, tag = "2")]
    pub process: u64,
}

/// How far a chain reaches.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Tip {
    #[prost(string, tag = "1")]
    pub(crate) keyspace: String,
    #[prost(message, required, tag = "2")]
    pub(crate) chain: ChainId,
    /// The number of segments that were uploaded.
    #[prost(uint64, tag = "3")]
    pub(crate) segments: u64,
    /// The newest base. Without one, nothing can be restored.
    #[prost(message, optional, tag = "4")]
    pub(crate) base: Option<BaseName>,
    /// These segments and the open one have all changes up to this time.
    #[prost(uint64, tag = "5")]
    pub(crate) complete_ms: u64,
    #[prost(bool, tag = "6")]
    pub(crate) has_commit_wait: bool,
    #[prost(message, optional, tag = "7")]
    pub(crate) open: Option<OpenSegment>,
    /// Not in the index: what the stream has found in its keyspace when it began.
    #[prost(message, optional, tag = "8")]
    pub(crate) inherited: Option<PlannedPieces>,
}

/// The number of pieces that earlier leaders have planned for a segment. A later leader adds none, so an archive with more pieces has
/// another history (B12).
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct PlannedPieces {
    #[prost(uint64, tag = "1")]
    pub(crate) segment: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) pieces: u64,
}

impl Tip {
    /// Returns a number that increases with each segment and each base of the chain.
    pub(crate) fn progress(&self) -> u64 {
        self.segments.saturating_add(self.base.map_or(0, |base| base.number.saturating_add(1)))
    }

    /// Returns a number that identifies this tip, apart from `complete_ms`. Reports send it instead of an unchanged tip.
    pub(crate) fn fingerprint(&self) -> u64 {
        let pieces = self.open.as_ref().map_or(0, |open| open.pieces);
        self.chain.nonce.wrapping_add(self.progress()).wrapping_add(pieces << 48)
    }

    /// Whether a stored tip may be used. Expiry deletes the directory with its name, so the name must not be able to point elsewhere.
    pub(crate) fn is_possible(&self) -> bool {
        self.keyspace.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            && self.keyspace.len() <= NAME_BYTES_MAX
            && self.open.as_ref().is_none_or(OpenSegment::is_possible)
    }
}

/// What the index knows of a chain.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Entry {
    #[prost(message, required, tag = "1")]
    pub(crate) tip: Tip,
    /// Whether its keyspace still writes to this chain. If so, the chain is also complete up to [`Index::complete_ms`].
    #[prost(bool, tag = "2")]
    pub(crate) is_current: bool,
    /// When its keyspace was deleted, or got a base in a later chain. The chain expires a retention time later.
    #[prost(uint64, optional, tag = "3")]
    pub(crate) ended_ms: Option<u64>,
    /// Whether its keyspace was deleted.
    #[prost(bool, tag = "4")]
    pub(crate) is_deleted: bool,
    /// A lower bound for the time of the chain's second base. All objects before this base expire one retention time later.
    #[prost(uint64, optional, tag = "5")]
    pub(crate) second_base_ms: Option<u64>,
    /// Whether its keyspace exists, but is now backed up elsewhere or not at all.
    #[prost(bool, tag = "6")]
    pub(crate) is_abandoned: bool,
    /// Only in the store: the complete time of a tip with an open segment. The tip itself has that of its closed segments there, because
    /// cluster version 1 reads no packs.
    #[prost(uint64, tag = "7")]
    pub(crate) packed_ms: u64,
}

impl Entry {
    fn to_stored(&self) -> Self {
        let mut stored = self.clone();
        if let Some(open) = &self.tip.open {
            stored.packed_ms = self.tip.complete_ms;
            stored.tip.complete_ms = self.tip.complete_ms.min(open.since_ms);
        }
        stored
    }
}

#[derive(Clone, PartialEq, Eq, Message)]
struct Object {
    /// The number of the last full object, which may be this one.
    #[prost(uint64, tag = "1")]
    full: u64,
    /// The time up to which the closed segments of all keyspaces are complete.
    #[prost(uint64, tag = "2")]
    complete_ms: u64,
    #[prost(uint64, tag = "3")]
    others: u64,
    /// A packed list of entries.
    #[prost(bytes = "bytes", tag = "4")]
    entries: Bytes,
    #[prost(uint64, tag = "5")]
    expired_ms: u64,
    #[prost(message, required, tag = "6")]
    author: Author,
    #[prost(message, required, tag = "7")]
    clock: ArchiveClock,
    /// The complete time with the open segments, or 0 if they add nothing.
    #[prost(uint64, tag = "8")]
    packed_ms: u64,
    /// An encoded [`PackSet`].
    #[prost(bytes = "bytes", tag = "9")]
    packs: Bytes,
}

/// See the [module](self).
#[derive(Clone, Default)]
pub(crate) struct Index {
    /// The number of the newest object. Objects are numbered from 1.
    number: u64,
    /// The number of the last full object. `None` if the next one must be full.
    full: Option<u64>,
    changed: BTreeSet<ChainId>,
    is_unsaved: bool,
    entries: BTreeMap<ChainId, Entry>,
    /// The packs whose tips the entries include. Readers must read the others.
    packs: PackSet,
    /// All keyspaces of the archive are complete up to this time.
    pub(crate) complete_ms: u64,
    /// The number of keyspaces that the cluster does not back up here.
    pub(crate) others: u64,
    /// The chains that have ended up to this time may be erased. The index does not know which keyspaces existed before then.
    pub(crate) expired_ms: u64,
    /// The leader that wrote the newest object, or that will write the next one.
    pub(crate) author: Author,
    pub(crate) clock: ArchiveClock,
}

fn directory(archive: ArchiveId) -> String {
    format!("{archive}/index")
}

pub(crate) fn name(archive: ArchiveId, number: u64) -> String {
    format!("{}/{:016x}", directory(archive), !number)
}

impl Index {
    /// Reads the newest version of the index. Returns an empty index if the archive has none.
    pub(crate) async fn load(io: &Io, archive: ArchiveId) -> Result<Self, BackupError> {
        let mut index = Self::empty_after_newest(io, archive).await?;
        if index.number == 0 {
            return Ok(index);
        }
        let newest = index.add(io, &name(archive, index.number)).await?;
        if newest.full != index.number {
            index.add(io, &name(archive, newest.full)).await?;
        }
        Ok(Self {
            complete_ms: newest.complete_ms.max(newest.packed_ms),
            packs: PackSet::decode(newest.packs, &name(archive, index.number))?,
            others: newest.others,
            author: newest.author,
            clock: newest.clock,
            expired_ms: newest.expired_ms,
            ..index
        })
    }

    /// An empty index, whose first object will follow all existing ones.
    pub(crate) async fn empty_after_newest(
        io: &Io,
        archive: ArchiveId,
    ) -> Result<Self, BackupError> {
        let parse = |listed: &String| {
            let number = !u64::from_str_radix(last_component(listed), 16).ok()?;
            (name(archive, number) == *listed && number < u64::MAX / 2).then_some(number)
        };
        let number = io.list(&directory(archive), None).await?.iter().find_map(parse).unwrap_or(0);
        Ok(Self { number, ..Self::default() })
    }

    /// Reads an object, and adds the entries that this index lacks.
    async fn add(&mut self, io: &Io, name: &str) -> Result<Object, BackupError> {
        let mut object = Object::decode(io.get(name).await?)
            .map_err(|error| BackupError::invalid(name, error))?;
        while let Some(mut entry) = unpack::<Entry>(&mut object.entries, name)? {
            entry.tip.complete_ms = entry.tip.complete_ms.max(std::mem::take(&mut entry.packed_ms));
            if !entry.tip.is_possible() || self.entries.len() >= ENTRIES_MAX {
                return Err(BackupError::invalid(name, "it has an impossible entry"));
            }
            self.entries.entry(entry.tip.chain).or_insert(entry);
        }
        Ok(object)
    }

    pub(crate) fn entries(&self) -> &BTreeMap<ChainId, Entry> {
        &self.entries
    }

    pub(crate) fn packs(&self) -> &PackSet {
        &self.packs
    }

    /// Records that the entries include all tips of a pack.
    pub(crate) fn add_pack(&mut self, id: PackId) {
        if !self.packs.contains(id) {
            self.packs.insert(id, id.number);
            self.is_unsaved = true;
        }
    }

    /// Forgets the packs of other writers. If one of them still exists, it is read again.
    pub(crate) fn retain_writers(&mut self, is_kept: impl Fn(u64) -> bool) {
        self.packs.retain_writers(is_kept);
    }

    /// The time up to which the chain of an entry has all changes.
    pub(crate) fn complete_ms_of(&self, entry: &Entry) -> u64 {
        entry.tip.complete_ms.max(if entry.is_current { self.complete_ms } else { 0 })
    }

    pub(crate) fn put(&mut self, entry: Entry) {
        let id = entry.tip.chain;
        if self.entries.get(&id) != Some(&entry) {
            // A new chain forces a full object. An operator begins a new chain after objects were lost, and the last full object may be
            // among them.
            if self.entries.insert(id, entry).is_none() {
                self.full = None;
            }
            self.changed.insert(id);
            self.is_unsaved = true;
        }
    }

    /// Records that a chain was idle up to this time. This alone does not make the index unsaved.
    pub(crate) fn confirm(&mut self, id: ChainId, complete_ms: u64) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.tip.complete_ms = entry.tip.complete_ms.max(complete_ms);
        }
    }

    /// Resets the complete times that came from a clock that was far ahead. Otherwise the index would claim that the chains are complete
    /// even if later uploads are lost.
    pub(crate) fn withdraw_future_times(&mut self, wall_ms: u64) {
        let of_entries = self.entries.values_mut().map(|entry| &mut entry.tip.complete_ms);
        for complete_ms in of_entries.chain([&mut self.complete_ms]) {
            if is_future(*complete_ms, wall_ms) {
                *complete_ms = 0;
                self.full = None;
                self.is_unsaved = true;
            }
        }
    }

    /// Whether any object will expire even if nothing changes.
    pub(crate) fn awaits_expiry(&self) -> bool {
        self.entries.values().any(|entry| entry.ended_ms.or(entry.second_base_ms).is_some())
    }

    /// Announces that the chains which have ended up to this time will be erased.
    pub(crate) fn expire_up_to(&mut self, time_ms: u64) {
        self.expired_ms = time_ms;
        self.is_unsaved = true;
    }

    /// Whether the expiry of a chain was announced, so that its objects may be missing.
    pub(crate) fn has_expired(&self, entry: &Entry) -> bool {
        entry.ended_ms.is_some_and(|ended_ms| ended_ms <= self.expired_ms)
    }

    pub(crate) fn remove(&mut self, id: ChainId) {
        self.entries.remove(&id);
        self.full = None;
        self.is_unsaved = true;
    }

    pub(crate) fn is_unsaved(&self) -> bool {
        self.is_unsaved
    }

    /// Stores the index as its next object. Returns `false` if another leader has already created that object. The caller must then load
    /// the index again.
    pub(crate) async fn save(&mut self, io: &Io, archive: ArchiveId) -> Result<bool, BackupError> {
        let number = self.number + 1;
        let full = self
            .full
            .filter(|full| number - full < FULL_EVERY && self.entries.len() > ALWAYS_FULL_MAX)
            .unwrap_or(number);
        let mut entries = BytesMut::new();
        for (id, entry) in &self.entries {
            if full == number || self.changed.contains(id) {
                pack(&mut entries, &entry.to_stored());
            }
        }
        let current = self.entries.values().filter(|entry| entry.is_current);
        let open = current.filter_map(|entry| entry.tip.open.as_ref());
        let closed_ms = open.map(|open| open.since_ms).fold(self.complete_ms, u64::min);
        let object = Object {
            full,
            complete_ms: closed_ms,
            packed_ms: if closed_ms < self.complete_ms { self.complete_ms } else { 0 },
            packs: self.packs.encode(),
            others: self.others,
            author: self.author,
            clock: self.clock,
            expired_ms: self.expired_ms,
            entries: entries.freeze(),
        };
        if !io.create(&name(archive, number), object.encode_to_vec().into()).await? {
            return Ok(false);
        }
        self.number = number;
        self.full = Some(full);
        self.is_unsaved = false;
        if full == number {
            self.changed.clear();
        }
        // Delete old objects of the index. Keep the recent ones, because a reader may have read the newest object but not yet its full one.
        if number.is_multiple_of(FULL_EVERY)
            && let Some(kept) = number.checked_sub(2 * FULL_EVERY)
        {
            io.delete(io.list(&directory(archive), Some(name(archive, kept))).await?).await?;
        }
        Ok(true)
    }
}
