//! What the core does for keyspaces with many ranges. [`keyspace::split`] has the protocol, and these modules connect it with the replicas,
//! the peers and the catalog of a node.
//!
//! | module | subject |
//! |---|---|
//! | `write` | routes writes to data ranges, passes their reports to the root, and proposes its decisions |
//! | `query` | sends reads to any replica of a data range, and answers those of other nodes |
//! | `resize` | splits and merges |
//! | `messages` | what the ranges on one node tell each other, in the same shard or not |

#![warn(clippy::needless_bitwise_bool, clippy::manual_let_else, clippy::match_bool)]

mod messages;
pub(super) mod query;
pub(super) mod resize;
pub(super) mod write;

use multiraft::RangeId;
use mvcc::engine::Engine;

pub(super) use self::messages::SplitMessage;
use self::write::{DataReplica, RootReplica};
use super::range::Group;

/// What a range is in its keyspace, with the state that the core keeps for that.
pub(super) enum RangeRole {
    /// The only range. A blank replica of a root also has this role, until it receives its state.
    Whole,
    Root(Box<RootReplica>),
    Data(Box<DataReplica>),
}

impl RangeRole {
    pub(super) fn root(&self) -> Option<&RootReplica> {
        if let Self::Root(root) = self { Some(root) } else { None }
    }

    pub(super) fn root_mut(&mut self) -> Option<&mut RootReplica> {
        if let Self::Root(root) = self { Some(root) } else { None }
    }

    pub(super) fn data(&self) -> Option<&DataReplica> {
        if let Self::Data(data) = self { Some(data) } else { None }
    }

    pub(super) fn data_mut(&mut self) -> Option<&mut DataReplica> {
        if let Self::Data(data) = self { Some(data) } else { None }
    }
}

impl<E: Engine> Group<E> {
    pub(super) fn is_root(&self) -> bool {
        matches!(self.range_role, RangeRole::Root(_))
    }

    pub(super) fn is_data_range(&self) -> bool {
        matches!(self.range_role, RangeRole::Data(_))
    }

    pub(super) fn is_split(&self) -> bool {
        !matches!(self.range_role, RangeRole::Whole)
    }

    /// The state of the [first range](Self::first_range), as far as this shard knows it.
    pub(super) fn first_view(&self, writes: &write::Writes) -> Option<mvcc::View> {
        match self.range_role.data() {
            Some(data) => writes.root_view(data.root).cloned(),
            None => Some(self.machine.view()),
        }
    }

    /// The root for a data range, and otherwise the range itself. All ranges of a keyspace have the same.
    pub(super) fn first_range(&self) -> RangeId {
        self.range_role.data().map_or(self.range, |data| data.root)
    }
}
