//! Keeps the deletions of one keyspace from filling a disk that it shares with others.
//!
//! A deletion frees space only after a compaction. Until then it needs more, because its tombstone and its event both repeat the key. So a
//! leader counts the keys that it has deleted since the compacted revision, and refuses a deletion that does not fit.
//!
//! INVARIANT: After a compaction, a client can always delete a further key. Otherwise it could never free its space.
//!
//! # Caveats
//!
//! - The expiry of a lease is never refused, and neither is a short deletion, which may release a lock.
//! - A new leader begins with a count of zero.

use std::collections::VecDeque;

use mvcc::{Commit, Revision};

use super::delete::CHANGE_BYTES;
use crate::error::Error;

/// A request may always delete keys of this total length.
const ALWAYS_BYTES: u64 = 1 << 10;

/// The count has one entry for this number of bytes.
const ENTRY_BYTES: u64 = 1 << 20;

/// The length of the keys that a leader has deleted, and whose history is not compacted.
pub(crate) struct Tombstones {
    /// Each entry has the revision before its last deletion.
    entries: VecDeque<(Revision, u64)>,
    bytes: u64,
    /// The revision of the state. A data range does not know that of a new write.
    applied: Revision,
}

impl Default for Tombstones {
    fn default() -> Self {
        Self { entries: VecDeque::new(), bytes: 0, applied: Revision(0) }
    }
}

fn deleted_key_bytes(commit: &Commit) -> u64 {
    let named = commit.changes.iter().filter(|change| change.record.is_none());
    let unnamed = commit
        .span_deletions
        .iter()
        .map(|all| all.bytes.saturating_sub(all.keys * CHANGE_BYTES as u64));
    named.map(|change| change.key.len() as u64).chain(unnamed).sum()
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

    /// Takes the revisions of the state, and returns the count.
    pub(crate) fn observe(&mut self, applied: Revision, compacted: Revision) -> u64 {
        self.applied = applied;
        while let Some(&(_, bytes)) = self.entries.front().filter(|(before, _)| *before < compacted)
        {
            self.bytes -= bytes;
            self.entries.pop_front();
        }
        self.bytes
    }
}

/// Refuses a commit that deletes keys of more than `bytes_max`.
pub(crate) fn check(commit: &Commit, bytes_max: u64) -> Result<(), Error> {
    let bytes = deleted_key_bytes(commit);
    if bytes <= bytes_max.max(ALWAYS_BYTES) {
        return Ok(());
    }
    Err(Error::Unsafe(format!(
        "the disk has room for the history of {bytes_max} bytes of deleted keys, not of {bytes}: delete fewer at a time, and compact after each part"
    )))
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
            [4, 5, 6, 7].map(|compacted| count.observe(Revision(7), Revision(compacted)) >> 20),
            [2, 1, 1, 0]
        );
    }
}
