//! Decides which keyspaces a node refuses while its disk runs low, so that the others can keep writing.
//!
//! The *free space* of a disk is what it can take before it is full. While the free space is low, the node counts how much each
//! keyspace grows. A keyspace may take at most half of what it leaves to the others:
//!
//! ```text
//!     free space at the beginning   |------------------------------|
//!     one keyspace floods           |==== refused ====|------------------|   two thirds remain
//!     a second one follows                            |== refused ==|----|   and so on
//! ```
//!
//! So the keyspaces that have grown most are refused first, and one that writes little is refused last. Deletions and compactions lower
//! the count. A node reports the refused keyspaces to its peers. For these keyspaces it counts as full.
//!
//! Source: the dynamic threshold of Choudhury and Hahne, *Dynamic Queue Length Thresholds for Shared-Memory Packet Switches*, 1998.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use catalog::KeyspaceId;
use control::REFUSED_KEYSPACES_MAX;
use multiraft::RangeId;

/// A keyspace is refused when the free space is less than this many times its growth.
const FREE_SPACE_PER_GROWTH: u64 = 2;

/// The size of a replica at one moment.
#[derive(Clone, Copy)]
pub(crate) struct ReplicaSize {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) span_version: u64,
    pub(crate) bytes: u64,
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct Growth {
    is_counting: bool,
    free_space_bytes: u64,
    sizes: BTreeMap<RangeId, ReplicaSize>,
    grown_bytes: BTreeMap<KeyspaceId, u64>,
    /// The ids of the refused keyspaces, in order.
    refused: Vec<u64>,
}

impl Growth {
    /// Takes the free space of a disk with this size. Returns whether the caller must now [observe](Self::observe) all replicas that are
    /// awake, and then [decide](Self::decide).
    pub(crate) fn set_free_space(
        &mut self,
        free_space_bytes: u64,
        disk_bytes: u64,
        reserve_bytes: u64,
    ) -> bool {
        let begins_at = (disk_bytes / 10).max(2 * reserve_bytes).min(disk_bytes / 3);
        // Each memtable flush returns some free space, which must not end the count at once.
        let ends_at = begins_at + begins_at / 2;
        if free_space_bytes >= if self.is_counting { ends_at } else { begins_at } {
            *self = Self::default();
            return false;
        }
        self.is_counting = true;
        self.free_space_bytes = free_space_bytes;
        true
    }

    /// Whether a replica of this size would matter, so that an upper bound is not enough.
    pub(crate) fn needs_exact_size(&self, range: RangeId, bytes: u64) -> bool {
        let Some(last) = self.sizes.get(&range) else { return false };
        let grown = self.grown_bytes.get(&last.keyspace).copied().unwrap_or(0);
        grown + bytes.saturating_sub(last.bytes)
            > self.free_space_bytes / (8 * FREE_SPACE_PER_GROWTH)
    }

    pub(crate) fn observe(&mut self, range: RangeId, size: ReplicaSize) {
        // A split or a merge only moves keys between the ranges of a keyspace.
        if let Some(last) = self.sizes.insert(range, size)
            && last.span_version == size.span_version
            && last.bytes != size.bytes
        {
            let grown = self.grown_bytes.entry(size.keyspace).or_default();
            *grown = (*grown + size.bytes).saturating_sub(last.bytes);
        }
    }

    /// Chooses the refused keyspaces. A replica that has left the node takes its bytes with it.
    pub(crate) fn decide(&mut self, has_replica: impl Fn(RangeId) -> bool) {
        self.sizes.retain(|&range, size| {
            if has_replica(range) {
                return true;
            }
            let grown = self.grown_bytes.entry(size.keyspace).or_default();
            *grown = grown.saturating_sub(size.bytes);
            false
        });
        self.grown_bytes.retain(|_, bytes| *bytes > 0);
        let mut refused = Vec::new();
        for (&KeyspaceId(id), &bytes) in &self.grown_bytes {
            // A refused keyspace needs twice the free space to continue. Otherwise it would do so after each memtable flush.
            let factor = if self.refused.contains(&id) { 2 } else { 1 };
            if bytes.saturating_mul(factor * FREE_SPACE_PER_GROWTH) > self.free_space_bytes {
                refused.push((Reverse(bytes), id));
            }
        }
        refused.sort_unstable();
        self.refused = refused.iter().take(REFUSED_KEYSPACES_MAX).map(|&(_, id)| id).collect();
        self.refused.sort_unstable();
    }

    /// The ids of the keyspaces for which this node has no space.
    pub(crate) fn refused(&self) -> &[u64] {
        &self.refused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A disk of 10,000 bytes, on which each keyspace has one range with its own id.
    fn measure(growth: &mut Growth, sizes: [u64; 3]) -> Vec<u64> {
        if growth.set_free_space(10_000 - sizes.iter().sum::<u64>(), 10_000, 0) {
            for (id, bytes) in (1..).zip(sizes) {
                let size = ReplicaSize { keyspace: KeyspaceId(id), span_version: 0, bytes };
                growth.observe(RangeId(id), size);
            }
            growth.decide(|range| sizes[usize::try_from(range.0).unwrap() - 1] > 0);
        }
        growth.refused().to_vec()
    }

    #[test]
    fn the_keyspace_that_grows_is_refused_and_not_the_largest() {
        let growth = &mut Growth::default();
        assert_eq!(measure(growth, [8_000, 1_000, 10]), []);
        assert_eq!(measure(growth, [8_010, 1_300, 10]), []);
        assert_eq!(measure(growth, [8_020, 1_340, 10]), [2]);
        assert_eq!(measure(growth, [8_030, 1_340, 300]), [2, 3]);
        assert_eq!(
            measure(growth, [8_030, 1_340, 290]),
            [2, 3],
            "a memtable flush changes nothing"
        );
        assert_eq!(measure(growth, [8_030, 1_000, 290]), [3], "a compaction does");
        assert_eq!(measure(growth, [8_030, 1_000, 0]), [], "and so does a deletion");
    }

    #[test]
    fn a_larger_disk_ends_all_refusals() {
        let growth = &mut Growth::default();
        measure(growth, [8_000, 1_000, 10]);
        assert_eq!(measure(growth, [8_000, 1_900, 10]), [2]);
        assert!(!growth.set_free_space(10_000, 20_000, 0));
        assert_eq!(growth.refused(), []);
    }
}
