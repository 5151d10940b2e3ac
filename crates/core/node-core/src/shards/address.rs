//! Which shard has a range, and which one gets a reply.
//!
//! Nodes can have different numbers of shards. So a sender names an [`Address`], and the receiver takes it modulo its own number.
//! Nothing on disk depends on that number.

use catalog::{Catalog as _, KeyspaceId, RangeDescriptor};
use multiraft::RangeId;

/// The maximum number of shards of a node. They share one log thread, which suffices for five to ten.
pub const SHARDS_MAX: usize = 16;

/// One of the shards of a node, counted from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardId(pub usize);

impl ShardId {
    /// The shard with the catalog, `default`, control and store liveness.
    pub const FIRST: Self = Self(0);

    /// The shard that has given a request this id.
    #[expect(clippy::cast_possible_truncation, reason = "the remainder is small")]
    pub(crate) fn of_request(id: u64) -> Self {
        Self((id % SHARDS_MAX as u64) as usize)
    }
}

/// Names a shard of any node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Address(pub(crate) u64);

impl Address {
    /// The address of the first range of a keyspace.
    pub(crate) fn of(keyspace: KeyspaceId) -> Self {
        Self(control::keyspace_address(keyspace))
    }

    pub(crate) fn of_data_range(range: RangeId) -> Self {
        Self(control::data_range_address(range))
    }

    pub(crate) fn of_descriptor(range: &RangeDescriptor) -> Self {
        Self(control::shard_address(range))
    }

    /// The address of a range in the catalog. Any other range belongs to the first shard.
    pub(crate) fn of_range(catalog: &mvcc::View, range: RangeId) -> Self {
        let descriptor = catalog.descriptor(range).ok().flatten();
        descriptor.as_ref().map_or(Self::of(KeyspaceId::SYSTEM), Self::of_descriptor)
    }

    /// Where the reply to the request with this id goes.
    pub(crate) fn of_reply(id: u64) -> Self {
        Self(ShardId::of_request(id).0 as u64)
    }
}

/// The number of shards of a node, from 1 to [`SHARDS_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardCount(usize);

impl ShardCount {
    /// A node whose first shard has all keyspaces.
    pub const ONE: Self = Self(1);

    /// `None` if the number is 0 or too large.
    #[must_use]
    pub fn new(count: usize) -> Option<Self> {
        (1..=SHARDS_MAX).contains(&count).then_some(Self(count))
    }

    /// The default for a machine: one shard below four cores, then two, and from 12 cores on one for every four, up to eight.
    /// The frontends need most of the other cores.
    #[must_use]
    pub fn for_cores(cores: usize) -> Self {
        if cores < 4 { Self::ONE } else { Self((cores / 4).clamp(2, 8)) }
    }

    /// The number of shards.
    #[must_use]
    pub fn get(self) -> usize {
        self.0
    }

    /// All shards, in order.
    pub fn all(self) -> impl Iterator<Item = ShardId> {
        (0..self.0).map(ShardId)
    }

    /// The shard with the only range or the sequencer of a keyspace.
    #[must_use]
    pub fn of(self, keyspace: KeyspaceId) -> ShardId {
        self.at(Address::of(keyspace))
    }

    /// The shard with a data range.
    #[must_use]
    pub fn of_data_range(self, range: RangeId) -> ShardId {
        self.at(Address::of_data_range(range))
    }

    /// The shard with the range that a descriptor describes.
    #[must_use]
    pub fn of_descriptor(self, range: &RangeDescriptor) -> ShardId {
        self.at(Address::of_descriptor(range))
    }

    /// The shard of a range, or the first shard if the catalog has no descriptor of it.
    #[must_use]
    pub fn of_range(self, catalog: &mvcc::View, range: RangeId) -> ShardId {
        if self == Self::ONE { ShardId::FIRST } else { self.at(Address::of_range(catalog, range)) }
    }

    #[expect(clippy::cast_possible_truncation, reason = "the remainder is small")]
    pub(crate) fn at(self, address: Address) -> ShardId {
        ShardId((address.0 % self.0 as u64) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspaces_take_the_shards_in_turn_and_replies_find_their_sender() {
        let three = ShardCount::new(3).unwrap();
        assert!((0..6).map(|id| three.of(KeyspaceId(id)).0).eq([0, 0, 1, 2, 0, 1]));
        assert_eq!(three.at(Address::of_reply((7 << 32) + 5 * SHARDS_MAX as u64 + 2)), ShardId(2));
        assert_eq!(
            [1, 3, 4, 16, 64].map(|cores| ShardCount::for_cores(cores).get()),
            [1, 1, 2, 4, 8]
        );
    }
}
