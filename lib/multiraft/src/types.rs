//! Identifiers, and the message that nodes send to each other.

use raft::Message;
use raft::multi::GroupId;

/// A node: one process with one store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

/// A range: a span of keys with its replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RangeId(pub u64);

impl RangeId {
    /// The range with which a cluster begins. The store treats it like any other.
    pub const FIRST: RangeId = RangeId(1);

    /// The Raft group of the range.
    #[must_use]
    pub fn group(self) -> GroupId {
        GroupId(self.0)
    }
}

/// How urgently a range needs a leader. See [`Store::set_priority`](crate::Store::set_priority).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RangePriority {
    /// The replica waits for its turn before it campaigns.
    Normal,
    /// The replica campaigns before all others, even if the maximum number of elections is running.
    High,
}

impl From<GroupId> for RangeId {
    fn from(group: GroupId) -> RangeId {
        RangeId(group.0)
    }
}

/// The number of a write to the log. Later writes have higher numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(pub u64);

/// A message and the range it belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The range.
    pub range: RangeId,
    /// The message.
    pub message: Message,
}
