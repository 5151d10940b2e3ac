//! Applied data that was not written to the engine yet.
//!
//! A memtable contains a range of commits, ordered by revision, and the versions of their keys. It also contains meta
//! keys; their stamp is the number of the batch that wrote them. The writer inserts data first and publishes it
//! afterwards. See [`crate::chain`] for why this needs no lock.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::{Bytes, BytesMut};

use crate::arena::{Arena, Id};
use crate::chain::{ChainMap, Version};
use crate::deletion::Deletion;
use crate::record;
use crate::types::{Change, Commit, Record, Revision};

/// The approximate memory that a buffer needs in addition to its content: its reference count and its rounded size, or
/// the rest of the log entry of which it is a part.
const BUFFER_OVERHEAD_BYTES: usize = 48;

/// Records up to the first size are copied into chunks of up to the second.
const COPIED_BYTES_MAX: usize = 2 << 10;
const CHUNK_BYTES_MAX: usize = 32 << 10;

/// The initial size of the index of meta keys, as a power of 2. There are only a few.
const META_ROOT_BITS: u32 = 6;

/// The size up to which the index of users' keys adapts to the previous memtable, as a power of 2.
const ROOT_BITS_MAX: u32 = 14;

/// An encoded version of a key; `None` is a tombstone.
pub(crate) type Slot = Option<Bytes>;

pub(crate) fn record_of(slot: &Slot) -> Option<Record> {
    slot.clone().map(|encoded| Record::decode(encoded).expect("a record is valid"))
}

impl Version<Slot> {
    pub(crate) fn revision(&self) -> Revision {
        Revision(self.stamp.cast_signed())
    }
}

/// A commit in a memtable.
enum Stored {
    /// Most commits write one key. Its version contains all their data.
    Put(Id),
    Other(Arc<Commit>),
}

/// A commit as a flush reads it: of a single put, it needs only the key.
pub(crate) enum Listed<'a> {
    Put(Revision, &'a [u8]),
    Other(&'a Commit),
}

/// The memtable.
pub(crate) struct Memtable {
    pub(crate) versions: ChainMap<Slot>,
    pub(crate) meta: ChainMap<Option<Bytes>>,
    commits: Arena<Stored>,
    /// Few memtables have any.
    deletions: OnceLock<Box<Arena<Deletion>>>,
    /// The free part of the last chunk. Only the writer uses it.
    chunk: Mutex<BytesMut>,
    bytes: AtomicUsize,
    /// The part of `bytes` in meta rows that exist only for a backup.
    protected_bytes: AtomicUsize,
}

/// The stamp of a revision in a chain.
pub(crate) fn stamp(revision: Revision) -> u64 {
    assert!(revision.0 >= 0, "revisions are never negative");
    revision.0.cast_unsigned()
}

impl Memtable {
    /// Creates an empty memtable, whose index of users' keys starts with `2^root_bits` slots.
    pub(crate) fn new(root_bits: u32) -> Self {
        Self {
            versions: ChainMap::new(root_bits),
            meta: ChainMap::new(root_bits.min(META_ROOT_BITS)),
            commits: Arena::new(),
            deletions: OnceLock::new(),
            chunk: Mutex::default(),
            bytes: AtomicUsize::new(0),
            protected_bytes: AtomicUsize::new(0),
        }
    }

    /// Creates the next memtable. Its index starts with about one slot for each key of this one, and at least with
    /// `2^root_bits`. Fewer slots make each search visit more nodes.
    pub(crate) fn successor(&self, root_bits: u32) -> Self {
        let expected = self.versions.key_count().next_power_of_two().ilog2().min(ROOT_BITS_MAX);
        Self {
            versions: ChainMap::new(root_bits.max(expected)),
            ..Self::new(root_bits.min(META_ROOT_BITS))
        }
    }

    /// Inserts the commit of the batch with the number `sequence`, and returns the change in the number of live keys.
    pub(crate) fn insert(&self, commit: &Arc<Commit>, sequence: u64) -> i64 {
        let stamp = stamp(commit.revision);
        let mut grown = 0;
        for record in commit.changes.iter().filter_map(|change| change.record.as_ref()) {
            assert_eq!(
                record.mod_revision, commit.revision,
                "the change belongs to another commit"
            );
            grown += i64::from(record.version == 1);
        }
        let (stored, bytes) = match &commit.changes[..] {
            [Change { record: Some(record), position: 0, .. }] if !commit.is_large() => {
                let encoded = self.keep(&record.encoded);
                let key = encoded.slice_ref(record::key_of(&encoded));
                let (id, added) = self.versions.insert(&key, stamp, Some(encoded));
                (Stored::Put(id), added + record.encoded.len())
            }
            changes => {
                let mut bytes = BUFFER_OVERHEAD_BYTES + size_of_val(changes);
                for Change { key, record, .. } in changes {
                    let slot = record.as_ref().map(|record| record.encoded.clone());
                    bytes += slot.as_ref().unwrap_or(key).len() + BUFFER_OVERHEAD_BYTES;
                    if slot.is_some()
                        || self.versions.get(key, stamp).is_none_or(|last| last.stamp < stamp)
                    {
                        grown -= i64::from(slot.is_none());
                        bytes += self.versions.insert(key, stamp, slot).1;
                    }
                }
                if let Some(deletion) = Deletion::of(commit, sequence) {
                    bytes += deletion.bytes();
                    grown =
                        grown.saturating_sub_unsigned(commit.change_count() - changes.len() as u64);
                    self.deletions.get_or_init(|| Box::new(Arena::new())).push(deletion);
                }
                (Stored::Other(Arc::clone(commit)), bytes)
            }
        };
        self.commits.push(stored);
        self.bytes.fetch_add(bytes + Arena::<Stored>::ELEMENT_BYTES, Ordering::Relaxed);
        grown
    }

    /// Copies a small record. So the next request can reuse its buffer, which is still in the cache of the processor.
    fn keep(&self, encoded: &Bytes) -> Bytes {
        if encoded.len() > COPIED_BYTES_MAX {
            return encoded.clone();
        }
        let mut chunk = self.chunk.lock().unwrap_or_else(PoisonError::into_inner);
        if chunk.capacity() < encoded.len() {
            *chunk =
                BytesMut::with_capacity((self.bytes() / 8).clamp(encoded.len(), CHUNK_BYTES_MAX));
        }
        chunk.extend_from_slice(encoded);
        chunk.split().freeze()
    }

    pub(crate) fn insert_meta(&self, key: Bytes, sequence: u64, value: Option<Bytes>) {
        let len = key.len() + value.as_ref().map_or(0, Bytes::len);
        let (_, added) = self.meta.insert(&key, sequence, value);
        let bytes = len + added + BUFFER_OVERHEAD_BYTES;
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if key.starts_with(crate::protected::PREFIX) {
            self.protected_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    pub(crate) fn protected_bytes(&self) -> usize {
        self.protected_bytes.load(Ordering::Relaxed)
    }

    fn commits_from(&self, from: Revision) -> impl Iterator<Item = &Stored> {
        self.commits.skip_while(move |stored| match stored {
            Stored::Put(id) => self.versions.all[*id].revision() < from,
            Stored::Other(commit) => commit.revision < from,
        })
    }

    /// The first commit at or after `from`.
    pub(crate) fn commit_from(&self, from: Revision) -> Option<Arc<Commit>> {
        Some(match self.commits_from(from).next()? {
            Stored::Put(id) => {
                let record = record_of(&self.versions.all[*id].value).expect("a put has a record");
                let (revision, key) = (record.mod_revision, record.key());
                Arc::new(Commit::new(
                    revision,
                    vec![Change { key, record: Some(record), position: 0 }],
                ))
            }
            Stored::Other(commit) => Arc::clone(commit),
        })
    }

    /// All commits in order.
    pub(crate) fn commits(&self) -> impl Iterator<Item = Listed<'_>> {
        self.commits_from(Revision(0)).map(|stored| match stored {
            Stored::Put(id) => {
                let version = &self.versions.all[*id];
                let encoded = version.value.as_ref().expect("a put has a record");
                Listed::Put(version.revision(), record::key_of(encoded))
            }
            Stored::Other(commit) => Listed::Other(commit),
        })
    }

    /// The span deletions, the oldest first.
    pub(crate) fn deletions(&self) -> impl Iterator<Item = &Deletion> {
        self.deletions.get().into_iter().flat_map(|all| all.skip_while(|_| false))
    }

    /// The approximate memory that the memtable uses.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }
}
