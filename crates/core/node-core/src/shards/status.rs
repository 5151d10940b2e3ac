//! What the driver can read about the whole node. Only the first shard knows it.

use catalog::SYSTEM_RANGE;
use control::{Control, FullDisk};
use keyspace::Machine;
use multiraft::{NodeId, RangeId};
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use raft::LogIndex;

use super::role::First;
use crate::range::Group;
use crate::{MemberStatus, Shard};

/// A shard that is known to be the first of its node: see [`Shard::as_first`].
pub struct FirstShard<'a, E: Engine> {
    shard: &'a Shard<E>,
    first: &'a First,
}

impl<E: Engine> Shard<E> {
    /// What this shard knows about the whole node, or `None` unless it is the first shard.
    #[must_use]
    pub fn as_first(&self) -> Option<FirstShard<'_, E>> {
        Some(FirstShard { shard: self, first: self.shared.node.first()? })
    }
}

impl<'a, E: Engine> FirstShard<'a, E> {
    /// The decisions of the node apart from its ranges.
    #[must_use]
    pub fn control(&self) -> &'a Control {
        &self.first.control
    }

    /// The state machine of the system range.
    #[must_use]
    pub fn machine(&self) -> &'a Machine<Partition<E>> {
        &self.shard.groups[SYSTEM_RANGE].machine
    }

    /// The range that etcd's status and metrics describe: the first one of `default`, or without its replica the system range.
    #[must_use]
    pub fn shown_range(&self) -> RangeId {
        self.shard
            .lifecycle
            .default_range
            .filter(|&range| self.shard.groups.contains(range))
            .unwrap_or(SYSTEM_RANGE)
    }

    /// The status of this node. Leader, term and indexes are those of [`FirstShard::shown_range`].
    #[must_use]
    pub fn status(&self) -> MemberStatus {
        let shown = &self.shard.groups[self.shown_range()];
        let raft = self.shard.raft_of(shown.range);
        let nodes = &self.shard.shared.node.nodes;
        MemberStatus {
            leader: shown.leader,
            term: shown.term,
            committed: raft.committed(),
            last: raft.last().index,
            applied: LogIndex(shown.machine.applied().index),
            // A node that the catalog lacks is joining or leaving. Its clients must get errors that they retry.
            is_learner: nodes.get(self.shard.shared.config.node).is_some_and(|own| own.is_learner),
            serving: shown.serving,
            full_disk: self.full_disk(shown),
            smallest_disk_bytes: nodes.smallest_disk_bytes,
            turns_clients_away: self.turns_clients_away(shown),
            has_hung_disk: nodes.has_hung_disk,
            is_catching_up: !self.shard.catch_up.is_over()
                || self.shard.shared.others.is_catching_up,
            catalog_lost_at: self.control().catalog_lost_at(),
            leader_changes: shown.leader_changes,
            proposals_in_flight: shown.routes.in_flight(),
            ranges_awake: self.shard.groups.len() + self.shard.shared.others.ranges_awake,
            late_heartbeats: self.shard.shared.store.late_heartbeats(),
            counts: self.first.siblings.add_counts(self.shard.counts()),
        }
    }

    /// Why this member refuses writes, if it does. A follower with a full disk would refuse them as leader.
    fn full_disk(&self, shown: &Group<E>) -> Option<FullDisk> {
        let lacks_quorum = || shown.serving && self.shard.shared.lacks_quorum(shown.range, None);
        self.shard
            .shared
            .node
            .space
            .full_disk()
            .or_else(|| lacks_quorum().then_some(FullDisk::Peers))
    }

    /// Whether clients should use other members, because this one cannot follow its leader.
    fn turns_clients_away(&self, shown: &Group<E>) -> bool {
        let is_led = shown.leader.is_some_and(|leader| leader != self.shard.shared.config.node);
        let waits_for_state = self.shard.shared.node.space.state_refuses()
            && self.shard.shared.ignores_some_entries(shown.range);
        is_led && (self.shard.marks.log_refuses || waits_for_state)
    }

    /// The members whose disks are full, as far as this member knows.
    #[must_use]
    pub fn full_disks(&self) -> Vec<NodeId> {
        let view = &*self.shard.shared.node;
        let mut full = Vec::new();
        if view.marks.is_disk_full {
            full.push(self.shard.shared.config.node);
        }
        full.extend(view.space.full_peers().iter().filter(|&&peer| view.nodes.get(peer).is_some()));
        full
    }
}
