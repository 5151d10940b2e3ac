//! Keeps the deletions of one keyspace from filling a disk that it shares with others.
//!
//! A deletion frees space only after a compaction. Until then it needs more, because its tombstone and its event both repeat the key. So a
//! leader counts the keys that it has deleted until garbage collection has removed their history, and refuses a deletion that does not fit.
//!
//! # Caveats
//!
//! - A small deletion of short keys is never refused, because it may release a lock.
//! - A lease whose keys do not fit expires late: when its keyspace has been compacted, or the disk has free space.
//! - A new leader begins with a count of zero.

use std::collections::VecDeque;
use std::time::Duration;

use mvcc::{Commit, Revision};

use super::delete::CHANGE_BYTES;
use crate::admission::Refusal;
use crate::error::Error;

/// A request may always delete short keys of this total length, such as those of an ordinary lease.
const ALWAYS_BYTES: u64 = 64 << 10;

/// The bytes of a key beyond this length count several times. The engine's index repeats them, and LSM compactions need more free space for
/// them.
const SHORT_KEY_BYTES: u64 = 1 << 10;
const LONG_KEY_FACTOR: u64 = 4;

/// The time until the leader tries a refused expiry again. Each attempt reads all keys of the lease.
pub(crate) const RETRY_EXPIRY_AFTER: Duration = Duration::from_secs(15);

/// The count has one entry for this number of bytes.
const ENTRY_BYTES: u64 = 1 << 20;

/// The length of the keys that a leader has deleted, and whose history is not collected.
pub(crate) struct Tombstones {
    /// Each entry has the revision before its last deletion.
    entries: VecDeque<(Revision, u64)>,
    bytes: u64,
    /// The revision of the state. A data range does not know that of a new write.
    applied: Revision,
    /// When the leader has last refused a deletion.
    pub(crate) refused_at: Option<Duration>,
}

impl Default for Tombstones {
    fn default() -> Self {
        Self { entries: VecDeque::new(), bytes: 0, applied: Revision(0), refused_at: None }
    }
}

/// The length with which this number of keys count, if they have `bytes` together.
pub(crate) fn counted_bytes(keys: u64, bytes: u64) -> u64 {
    let long_bytes = bytes.saturating_sub(keys.saturating_mul(SHORT_KEY_BYTES));
    bytes.saturating_add(long_bytes.saturating_mul(LONG_KEY_FACTOR - 1))
}

/// The number and the total length of the deleted keys, for each named key and for the others together.
fn deleted_keys(commit: &Commit) -> impl Iterator<Item = (u64, u64)> {
    let named = commit.changes.iter().filter(|change| change.record.is_none());
    let unnamed = commit.span_deletions.iter();
    let unnamed =
        unnamed.map(|all| (all.keys, all.bytes.saturating_sub(all.keys * CHANGE_BYTES as u64)));
    named.map(|change| (1, change.key.len() as u64)).chain(unnamed)
}

fn deleted_key_bytes(commit: &Commit) -> u64 {
    deleted_keys(commit).map(|(keys, bytes)| counted_bytes(keys, bytes)).sum()
}

impl Tombstones {
    pub(crate) fn add(&mut self, commit: &Commit) {
        let applied = self.applied;
        let bytes = deleted_key_bytes(commit);
        self.bytes += bytes;
        match self.entries.back_mut() {
            _ if bytes == 0 => {}
            Some(last) if last.1 < ENTRY_BYTES => *last = (applied, last.1 + bytes),
            _ => self.entries.push_back((applied, bytes)),
        }
    }

    /// Updates the count for these revisions of the state, and returns it.
    pub(crate) fn observe(&mut self, applied: Revision, collected: Revision) -> u64 {
        self.applied = applied;
        while let Some(&(_, bytes)) = self.entries.front().filter(|(before, _)| *before < collected)
        {
            self.bytes -= bytes;
            self.entries.pop_front();
        }
        self.bytes
    }
}

/// Refuses a commit that deletes keys of more than `bytes_max`.
pub(crate) fn check(commit: &Commit, bytes_max: u64) -> Result<(), Refusal> {
    let bytes = deleted_key_bytes(commit);
    let are_short =
        || deleted_keys(commit).all(|(keys, bytes)| counted_bytes(keys, bytes) == bytes);
    if bytes <= bytes_max || (bytes <= ALWAYS_BYTES && are_short()) {
        return Ok(());
    }
    let keys: u64 = deleted_keys(commit).map(|(keys, _)| keys).sum();
    let fitting = u128::from(keys) * u128::from(bytes_max) / u128::from(bytes);
    Err(Refusal::NoFreeSpaceForDeletion(Error::Unsafe(format!(
        "the disk has free space for the history of about {fitting} of these {keys} deleted keys: delete fewer at a time, and compact after each part. The free space returns some seconds after the compaction"
    ))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_counts_until_its_revision_is_compacted() {
        let change = mvcc::Change { key: vec![0; 1 << 20].into(), record: None, position: 0 };
        let mut count = Tombstones::default();
        for applied in [4, 6].map(Revision) {
            count.observe(applied, Revision(0));
            count.add(&Commit::new(applied.next(), vec![change.clone()]));
        }
        assert_eq!(
            [4, 5, 6, 7]
                .map(|compacted| count.observe(Revision(7), Revision(compacted)) / (3 << 20)),
            [2, 1, 1, 0]
        );
    }
}
