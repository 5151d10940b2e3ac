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

use etcd::{Error, PlacementStep};
use mvcc::engine::Engine;
use store::{RangeId, WriteId};

use super::{Core, LogChange};

/// See the module.
#[derive(Default)]
pub(super) struct Erasures {
    stages: BTreeMap<RangeId, Stage>,
    /// The last write that begins or ends logs, until it is durable.
    pub(super) unsynced: Option<WriteId>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The system range contains the removal at this index.
    Retired(u64),
    Erasing,
    Erased,
}

impl Erasures {
    pub(super) fn ranges(&self) -> impl Iterator<Item = RangeId> {
        self.stages.keys().copied()
    }

    /// Whether this member has a replica of the range that it is about to erase, or the remains of one.
    pub(super) fn is_running(&self, range: RangeId) -> bool {
        self.stages.get(&range).is_some_and(|&stage| stage != Stage::Erased)
    }

    pub(super) fn forget(&mut self, range: RangeId) {
        self.stages.remove(&range);
    }
}

impl<E: Engine> Core<E> {
    /// The placement of a keyspace wants no data on this node. It may list a `removed` replica here.
    pub(super) fn has_no_place(&mut self, range: RangeId, generation: u64, removed: Option<u64>) {
        let has_data = self.shared.store.replica(range).is_some()
            || self.lifecycle.recovered.contains_key(&range);
        match (self.erasures.stages.get(&range), removed) {
            (Some(Stage::Erased), Some(id)) => {
                self.moves.report(range, generation, PlacementStep::Erased(id));
            }
            (Some(Stage::Erased), None) => self.erasures.forget(range),
            (None, _) if has_data || removed.is_some() => {
                let at = self.machine().applied().index;
                self.erasures.stages.insert(range, Stage::Retired(at));
                self.lifecycle.needs_durable = at;
                self.turn(range).into_iter().for_each(|mut turn| turn.give_back());
            }
            _ => {}
        }
    }

    /// Takes the next steps. The core calls this in each turn.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn erase_replicas(&mut self) {
        let durable = self.machine().state().durable().index;
        // broken ErasesReplicaTooEarly: let durable = u64::MAX;
        let is_synced = self.lifecycle.log_changes.is_empty() && self.erasures.unsynced.is_none();
        for (range, stage) in self.erasures.stages.clone() {
            let waits = || self.groups.get(range).is_some_and(|group| group.routes.has_forwarded());
            let next = match stage {
                Stage::Retired(at) if at <= durable && !waits() && !self.is_written_to(range) => {
                    self.turn(range).into_iter().for_each(|mut turn| turn.give_back());
                    self.drop_replica(range, &Error::Timeout);
                    self.change_log(range, LogChange::Forget);
                    self.clear_partitions(range);
                    Stage::Erasing
                }
                Stage::Erasing if is_synced && !self.backlog.concerns(range) => {
                    self.shared.list_changes.ids.insert(range.0);
                    Stage::Erased
                }
                _ => continue,
            };
            self.erasures.stages.insert(range, next);
        }
    }
}
