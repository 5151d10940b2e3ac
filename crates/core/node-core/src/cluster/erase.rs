//! Erases the replicas that have moved to other nodes.
//!
//! 1. The placement says that the range has removed the replica. The member refuses new requests for it, but still
//!    waits for the responses to those that it has forwarded.
//! 2. This placement reaches the state engine. The member drops the replica, its log and its data.
//! 3. When all that is durable, the member reports it. Then the range may get a new replica on this node.
//!
//! INVARIANT: A member erases a replica only when its removal is in the state engine. After a restart, the system range
//! replays its log. With an earlier placement, the member would run the replica again, without its votes and entries.

use std::collections::BTreeMap;

use multiraft::{RangeId, WriteId};

/// The replicas that this node is erasing.
#[derive(Default)]
pub(crate) struct Erasures {
    stages: BTreeMap<RangeId, Stage>,
    /// The last write that begins or ends logs, until it is durable.
    pub(crate) unsynced: Option<WriteId>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The system range contains the removal at this index.
    Retired(u64),
    Erasing,
    Erased,
}

impl Erasures {
    pub(crate) fn ranges(&self) -> impl Iterator<Item = RangeId> {
        self.stages.keys().copied()
    }

    /// Whether this member has a replica of the range that it is about to erase, or the remains of one.
    pub(crate) fn is_running(&self, range: RangeId) -> bool {
        self.stages.get(&range).is_some_and(|&stage| stage != Stage::Erased)
    }

    pub(crate) fn stage(&self, range: RangeId) -> Option<Stage> {
        self.stages.get(&range).copied()
    }

    /// The catalog contains the removal of a replica at this index.
    pub(crate) fn begin(&mut self, range: RangeId, index: u64) {
        self.stages.insert(range, Stage::Retired(index));
    }

    /// Advances the replicas to their next stages. Returns those that have advanced, each with its new stage. The catalog is `durable` up
    /// to an index. `is_free` says whether a range in a given stage is no longer in use.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn advance(
        &mut self,
        durable: u64,
        is_free: impl Fn(RangeId, Stage) -> bool,
    ) -> Vec<(RangeId, Stage)> {
        // broken ErasesReplicaTooEarly: let durable = u64::MAX;
        let advance = |(&range, stage): (&RangeId, &mut Stage)| {
            *stage = match *stage {
                Stage::Retired(at) if at <= durable && is_free(range, *stage) => Stage::Erasing,
                Stage::Erasing if self.unsynced.is_none() && is_free(range, *stage) => {
                    Stage::Erased
                }
                _ => return None,
            };
            Some((range, *stage))
        };
        self.stages.iter_mut().filter_map(advance).collect()
    }

    pub(crate) fn forget(&mut self, range: RangeId) {
        self.stages.remove(&range);
    }
}
