//! What the core does for keyspaces with many ranges. [`keyspace::split`] has the protocol, and these modules connect it with the replicas,
//! the peers and the catalog of a node.
//!
//! | module | subject |
//! |---|---|
//! | `write` | routes writes to data ranges, passes their reports to the sequencer, and proposes its decisions |
//! | `query` | sends reads to any replica of a data range, and answers those of other nodes |
//! | `split_or_merge` | splits and merges |
//! | `messages` | what the ranges on one node tell each other, in the same shard or not |

#![warn(clippy::needless_bitwise_bool, clippy::manual_let_else, clippy::match_bool)]

mod messages;
pub(super) mod query;
pub(super) mod split_or_merge;
pub(super) mod write;

use multiraft::RangeId;
use mvcc::engine::Engine;

pub(super) use self::messages::SplitMessage;
use self::write::{DataReplica, SequencerReplica};
use super::range::Group;

/// What a range is in its keyspace, with the state that the core keeps for that.
pub(super) enum RangeRole {
    /// The only range. An uninitialized replica of a sequencer also has this role, until it receives its state.
    Whole,
    Sequencer(Box<SequencerReplica>),
    Data(Box<DataReplica>),
}

impl RangeRole {
    pub(super) fn sequencer(&self) -> Option<&SequencerReplica> {
        if let Self::Sequencer(sequencer) = self { Some(sequencer) } else { None }
    }

    pub(super) fn sequencer_mut(&mut self) -> Option<&mut SequencerReplica> {
        if let Self::Sequencer(sequencer) = self { Some(sequencer) } else { None }
    }

    pub(super) fn data(&self) -> Option<&DataReplica> {
        if let Self::Data(data) = self { Some(data) } else { None }
    }

    pub(super) fn data_mut(&mut self) -> Option<&mut DataReplica> {
        if let Self::Data(data) = self { Some(data) } else { None }
    }
}

impl<E: Engine> Group<E> {
    pub(super) fn is_sequencer(&self) -> bool {
        matches!(self.range_role, RangeRole::Sequencer(_))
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
            Some(data) => writes.sequencer_view(data.sequencer).cloned(),
            None => Some(self.machine.view()),
        }
    }

    /// The sequencer for a data range, and otherwise the range itself. All ranges of a keyspace have the same.
    pub(super) fn first_range(&self) -> RangeId {
        self.range_role.data().map_or(self.range, |data| data.sequencer)
    }
}
