//! The ranges with their keys, and the ids of servers and replicas.

use std::fmt;
use std::ops::RangeInclusive;

use multiraft::RangeId;
use raft::{Membership, ReplicaId};

use crate::process::NodeId;

/// The number of ranges at the start. Each of them can split once.
const FIRST_RANGES: usize = 3;
/// More than the servers of any run.
const IDS_PER_GENERATION: u64 = 8;

/// A key that a client writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Key(pub(super) u64);

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {}", self.0)
    }
}

/// The ranges A, B and C exist from the start. D, E and F get their upper halves in a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Range(usize);

impl Range {
    pub(super) fn at_start() -> impl Iterator<Item = Self> {
        (0..FIRST_RANGES).map(Self)
    }

    /// The range that has this key at the start.
    pub(super) fn first_of(key: Key) -> Self {
        Self(usize::from(key.0 >= 10) + usize::from(key.0 >= 20))
    }

    pub(super) fn of(id: RangeId) -> Self {
        Self(place(id.0))
    }

    pub(super) fn id(self) -> RangeId {
        RangeId(self.0 as u64 + 1)
    }

    /// The range that a split of this one creates. `None` if it cannot split.
    pub(super) fn child(self) -> Option<Self> {
        (self.0 < FIRST_RANGES).then_some(Self(self.0 + FIRST_RANGES))
    }

    /// The range whose split creates this one.
    pub(super) fn parent(self) -> Option<Self> {
        self.0.checked_sub(FIRST_RANGES).map(Self)
    }

    /// Its keys, before or after its own split.
    pub(super) fn keys(self, is_split: bool) -> RangeInclusive<u64> {
        let column = self.0 % FIRST_RANGES;
        let first = 10 * column as u64;
        let last = if column + 1 == FIRST_RANGES { u64::MAX } else { first + 9 };
        match self.parent() {
            Some(_) => first + 5..=last,
            None if is_split => first..=first + 4,
            None => first..=last,
        }
    }

    pub(super) fn keys_in_words(self, is_split: bool) -> String {
        match self.keys(is_split).into_inner() {
            (first, u64::MAX) => format!("keys from {first}"),
            (first, last) => format!("keys {first} to {last}"),
        }
    }

    /// The servers of its replicas at the start. The first one campaigns.
    pub(super) fn first_nodes(self, n: usize) -> [NodeId; 3] {
        [0, 1, 2].map(|offset| NodeId((self.0 + offset) % n))
    }

    pub(super) fn title(self) -> &'static str {
        ["Range A", "Range B", "Range C", "Range D", "Range E", "Range F"][self.0]
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.title().trim_start_matches("Range "))
    }
}

/// The store counts from 1, the lab from 0.
pub(super) fn place(id: u64) -> usize {
    usize::try_from(id - 1).expect("the lab has chosen the id")
}

pub(super) fn store_id(node: NodeId) -> multiraft::NodeId {
    multiraft::NodeId(node.0 as u64 + 1)
}

/// The id of a replica has its server and a generation, which each move of its range raises.
///
/// So a server that gets a range back gets a new id. With its old id, it could vote twice in a term, because it has erased its vote.
pub(super) fn replica(node: NodeId, generation: u64) -> ReplicaId {
    ReplicaId::new(generation * IDS_PER_GENERATION + store_id(node).0).expect("a positive number")
}

pub(super) fn node_of(replica: ReplicaId) -> NodeId {
    NodeId(place(replica.get() % IDS_PER_GENERATION))
}

fn generation(replica: ReplicaId) -> u64 {
    replica.get() / IDS_PER_GENERATION
}

/// The generation of the next replica. A move removes only replicas that are older than its new one, so this never decreases.
pub(super) fn next_generation(membership: &Membership) -> u64 {
    membership.members().into_iter().map(|id| generation(id) + 1).max().unwrap_or(0)
}

/// Whether a replica has left the group before this membership, as opposed to joining it later.
pub(super) fn has_left(replica: ReplicaId, membership: &Membership) -> bool {
    !membership.contains(replica) && generation(replica) < next_generation(membership)
}
