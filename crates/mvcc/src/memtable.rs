//! Applied data that was not written to the engine yet.
//!
//! A memtable contains a range of commits, ordered by revision. Each version of a key is a pointer to a change of a
//! commit, so it is stored only once. The memtable also contains meta keys; their stamp is the number of the batch that
//! wrote them. The writer inserts data first and publishes it afterwards. See [`crate::chain`] for why this needs no
//! lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use crate::chain::ChainMap;
use crate::commits::Commits;
use crate::types::{Commit, Record, Revision};

/// The memory that a change needs in addition to its key and its encoding: the commit, its entry in the list of
/// commits, the change, the version in its chain, and the overhead of the allocator. Measured, for
/// [`Memtable::bytes`].
const CHANGE_OVERHEAD_BYTES: usize = 400;

/// The additional memory for the first version of a key: its entries in the ordered map and in the index.
const KEY_OVERHEAD_BYTES: usize = 272;

/// The additional memory for a version of a meta key.
const META_OVERHEAD_BYTES: usize = 160;

/// The initial size of the index of meta keys, as a power of 2. There are only a few.
const META_ROOT_BITS: u32 = 6;

/// A version of a key: a pointer to a change of a commit.
pub(crate) struct Slot {
    commit: Arc<Commit>,
    position: u32,
}

impl Slot {
    pub(crate) fn revision(&self) -> Revision {
        self.commit.revision
    }

    /// The version; `None` is a tombstone.
    pub(crate) fn record(&self) -> Option<&Record> {
        self.commit.changes[self.position as usize].record.as_ref()
    }

    /// Whether the same commit deleted the key before it wrote this version. Then the key existed before, although this
    /// is version 1.
    pub(crate) fn follows_deletion(&self) -> bool {
        let changes = &self.commit.changes[..=self.position as usize];
        matches!(changes, [.., before, this] if before.record.is_none() && before.key == this.key)
    }
}

/// The memtable. See the module.
pub(crate) struct Memtable {
    pub(crate) versions: ChainMap<Slot>,
    pub(crate) meta: ChainMap<Option<Bytes>>,
    pub(crate) commits: Commits,
    bytes: AtomicUsize,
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
            commits: Commits::default(),
            bytes: AtomicUsize::new(0),
        }
    }

    /// Inserts a commit, and returns the change in the number of live keys.
    pub(crate) fn insert(&self, commit: &Arc<Commit>) -> i64 {
        let stamp = stamp(commit.revision);
        let mut grown = 0;
        let mut bytes = 0;
        for (position, change) in commit.changes.iter().enumerate() {
            let position = u32::try_from(position).expect("a commit has far fewer changes");
            bytes += CHANGE_OVERHEAD_BYTES;
            match &change.record {
                Some(record) => {
                    assert_eq!(
                        record.mod_revision, commit.revision,
                        "the change belongs to another commit"
                    );
                    grown += i64::from(record.version == 1);
                    bytes += record.encoded.len();
                }
                None if self.has_version(&change.key, stamp) => continue,
                None => {
                    grown -= 1;
                    bytes += change.key.len();
                }
            }
            let slot = Slot { commit: Arc::clone(commit), position };
            if self.versions.insert(&change.key, stamp, slot) {
                bytes += KEY_OVERHEAD_BYTES;
            }
        }
        self.commits.push(Arc::clone(commit));
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        grown
    }

    fn has_version(&self, key: &[u8], at: u64) -> bool {
        self.versions.get(key, at, |slot| stamp(slot.revision()) == at) == Some(true)
    }

    pub(crate) fn insert_meta(&self, key: Bytes, sequence: u64, value: Option<Bytes>) {
        let len = key.len() + value.as_ref().map_or(0, Bytes::len);
        let new = self.meta.insert(&key, sequence, value);
        let key_bytes = if new { KEY_OVERHEAD_BYTES } else { 0 };
        self.bytes.fetch_add(len + META_OVERHEAD_BYTES + key_bytes, Ordering::Relaxed);
    }

    /// The first commit at or after `from`.
    pub(crate) fn commit_from(&self, from: Revision) -> Option<Arc<Commit>> {
        self.commits.first_from(from).cloned()
    }

    /// The approximate memory that the memtable uses.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }
}
