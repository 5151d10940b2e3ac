//! What a node writes to its disks, and when.
//!
//! | part | decides |
//! |---|---|
//! | `log_queue` | what the log thread appends next |
//! | `backlog` | what is written to the state engine next |
//! | `checkpoints` | when a round of checkpoints begins |
//! | `budget` | how much of the time background work may take |
//! | `throttle` | when writes wait for checkpoints |
//! | `space` | whether a disk is full |
//! | `growth` | which keyspaces are refused before that |
//!
//! All parts but the backlog are closed types, which take facts and return decisions. This module collects the facts, and applies
//! the decisions to the ranges.

pub(super) mod backlog;
pub(super) mod budget;
pub(super) mod checkpoints;
pub(super) mod growth;
pub(super) mod latency;
pub(super) mod log_queue;
pub(super) mod space;
pub(super) mod throttle;

use std::time::Duration;

use catalog::{Catalog as _, KeyspaceId};
use multiraft::{NodeId, RangeId};
use mvcc::engine::Engine;
use placement::Health;
use raft::ReplicaId;
use raft::quorum::{Joint, Verdict};

use self::backlog::RANGES_AT_ONCE;
use self::checkpoints::{CheckpointFacts, turn_after};
use self::growth::{Growth, ReplicaSize};
use self::space::{DiskSpace, FullDisk, Space};
use crate::core::cluster::nodes::DiskUse;
use crate::core::range::replicas::node_of;
use crate::core::range::table::state_error;
use crate::core::range::{NodeState, Turn};
use crate::core::{Core, Fatal};

/// The maximum number of ranges that transfer their leadership at once when the disk is full.
const HAND_OVERS_AT_ONCE: usize = 256;

impl<E: Engine> NodeState<E> {
    /// Whether the disk of this member is full.
    pub(super) fn is_disk_full(&self) -> bool {
        self.space.full_disk().is_some()
    }

    /// Why another member would be a better leader, as a message for the operator.
    pub(super) fn cannot_write(&self, now: Duration) -> Option<&'static str> {
        if self.is_disk_full() {
            return Some("the disk is full");
        }
        self.throttle
            .is_full_for(now, self.config.request_timeout)
            .then_some("checkpoints do not keep up")
    }

    /// Whether this member would ignore the entries of a range if its memtable were large.
    fn ignores_some_entries(&self, range: RangeId) -> bool {
        self.throttle.is_far_above_limit(usize::MAX) && !self.lacks_quorum(range, None)
    }

    /// The ids of the keyspaces for which the disk of a node counts as full.
    pub(super) fn refused_by(&self, node: NodeId) -> &[u64] {
        if node == self.config.node { self.growth.refused() } else { self.space.refused_by(node) }
    }

    /// Whether some voters have no space, and the others that run do not form a quorum. With a `keyspace`, a voter that refuses it has
    /// no space either. [`catalog::Placed::state`] tells operators the same.
    fn lacks_quorum(&self, range: RangeId, keyspace: Option<KeyspaceId>) -> bool {
        let has_own_space = !self.is_disk_full() && self.growth.refused().is_empty();
        if has_own_space && self.space.have_all_peers_space() {
            return false;
        }
        let Some(own) = self.store.replica(range) else { return false };
        let membership = own.raft().membership();
        let has_space = |voter: ReplicaId| {
            let node = node_of(own, voter);
            let is_full = if node == self.config.node {
                self.is_disk_full()
            } else {
                !self.space.has_peer_space(node)
            };
            !is_full && keyspace.is_none_or(|id| !self.refused_by(node).contains(&id.0))
        };
        let is_down = |voter: ReplicaId| {
            self.nodes.get(node_of(own, voter)).is_some_and(|node| node.health >= Health::Down)
        };
        let mut voters = membership.voters.iter().chain(&membership.voters_outgoing);
        let quorums = Joint { incoming: &membership.voters, outgoing: &membership.voters_outgoing };
        !voters.all(|&voter| has_space(voter))
            && quorums.verdict(|voter| Some(has_space(voter) && !is_down(voter))) != Verdict::Won
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Whether full disks forbid requests that make the state grow.
    pub(super) fn is_short_of_space(&self) -> bool {
        self.shared.is_disk_full()
            || self.shared.lacks_quorum(self.group.range, Some(self.group.keyspace_id))
    }
}

impl<E: Engine> Core<E> {
    /// The share of the time that background work may take until the next flush. 100 means that there is no limit.
    #[must_use]
    pub fn background_percent(&self) -> u32 {
        self.budget.percent()
    }

    /// Decides what is written next, and how fast. The core calls this at the end of each turn.
    pub(super) fn plan_writes(&mut self, now: Duration) -> Result<(), Fatal> {
        self.schedule_writes(now)?;
        // The clients of the leader also wait for its followers.
        if !self.shared.output.published.is_empty() {
            self.budget.clients_active(now);
        }
        let facts = self.checkpoint_facts();
        let (bytes, bytes_max) = (facts.memtable_bytes, facts.config.memtable_bytes_max);
        let checkpoints = bytes / self.shared.checkpoints.due_bytes(&facts).max(1);
        self.budget.decide(
            now,
            checkpoints,
            facts.is_disk_full || !self.shared.resizing.applying.is_empty(),
            self.shared.config.background_percent,
        );
        assert!(
            bytes < bytes_max || self.budget.percent() == 100,
            "writes do not wait for a paced checkpoint"
        );
        self.shared.throttle.observe(now, self.backlog.changed_ranges(), bytes, bytes_max);
        self.answer_persists();
        self.shared.output.measure = self.shared.space.is_measurement_due(now, bytes);
        self.shared.checkpoints.progress = self.shared.checkpoints.progress_at(now, &facts);
        Ok(())
    }

    fn checkpoint_facts(&self) -> CheckpointFacts {
        CheckpointFacts {
            config: self.shared.config.checkpoints,
            memtable_bytes: self.memtable_bytes(),
            ranges_awake: self.groups.len(),
            is_disk_full: self.shared.is_disk_full(),
        }
    }

    fn is_checkpoint_due(&self, now: Duration) -> bool {
        let turn =
            |leader| (leader, turn_after(leader, self.shared.config.node, &self.shared.nodes.all));
        self.shared.checkpoints.is_due(
            now,
            &self.checkpoint_facts(),
            self.system_group().leader.map(turn),
        )
    }

    /// Continues the waiting requests if the pause for checkpoints has ended.
    pub(super) fn end_pause(&mut self, now: Duration) {
        while let Some(range) = self.shared.throttle.next_resumed(now) {
            self.turn(range).into_iter().for_each(|mut turn| turn.route_waiting(now));
        }
    }

    /// Why this member refuses writes, if it does. A follower with a full disk would refuse them as leader.
    #[must_use]
    pub fn full_disk(&self) -> Option<FullDisk> {
        let lacks_quorum =
            || self.shown_group().serving && self.shared.lacks_quorum(self.shown_range(), None);
        self.shared.space.full_disk().or_else(|| lacks_quorum().then_some(FullDisk::Peers))
    }

    /// The members whose disks are full, as far as this member knows.
    #[must_use]
    pub fn full_disks(&self) -> Vec<NodeId> {
        let peers = self.shared.space.full_peers();
        let own = self.shared.is_disk_full().then_some(self.shared.config.node);
        if own.is_none() && peers.is_empty() {
            return Vec::new();
        }
        let membership = self.raft().membership();
        let is_member = |node: &NodeId| {
            ReplicaId::new(node.0).is_some_and(|replica| membership.contains(replica))
        };
        own.into_iter().chain(peers.iter().copied().filter(is_member)).collect()
    }

    /// Whether this member ignores the entries that the leader of a range sends, until a checkpoint has ended.
    pub(super) fn ignores_entries(&self, range: RangeId) -> bool {
        // A sleeping range has no memtable.
        let own_bytes = || self.groups.get(range).map_or(0, |group| group.memtable_bytes);
        self.shared.ignores_some_entries(range)
            && self.shared.throttle.is_far_above_limit(own_bytes())
    }

    /// Whether clients should use other members, because this one cannot follow its leader.
    pub(super) fn turns_clients_away(&self) -> bool {
        let is_led =
            self.shown_group().leader.is_some_and(|leader| leader != self.shared.config.node);
        let (log_refuses, state_refuses) =
            (self.shared.space.log_refuses(), self.shared.space.state_refuses());
        let waits_for_state = state_refuses && self.shared.ignores_some_entries(self.shown_range());
        is_led && (log_refuses || waits_for_state)
    }

    /// The free space that this disk needs so that it is not full, in bytes.
    #[must_use]
    pub fn needed_bytes(&self, disk: FullDisk) -> u64 {
        self.shared.space.needed_bytes(
            disk,
            self.shared.config.disk_reserve_bytes,
            self.memtable_bytes(),
        )
    }

    /// The driver has measured the free space.
    pub(super) fn measured(&mut self, now: Duration, found: DiskSpace) -> Result<(), Fatal> {
        let (reserve_bytes, memtable_bytes) =
            (self.shared.config.disk_reserve_bytes, self.memtable_bytes());
        self.space_changes(now, |space| space.measured(found, reserve_bytes, memtable_bytes))?;
        self.observe_engine(now);
        let used_bytes = self.shared.checkpoints.state_bytes;
        let size_bytes = used_bytes.saturating_add(found.state_bytes);
        let percent = (100 * u128::from(used_bytes) / u128::from(size_bytes.max(1))).try_into();
        let disk = DiskUse {
            percent: percent.unwrap_or(100),
            size_mib: found.capacity_bytes.unwrap_or(size_bytes) >> 20,
        };
        self.shared.nodes.disks.insert(self.shared.config.node, disk);
        self.count_growth(found, size_bytes).map_err(state_error)?;
        self.shared.output.shrink_log = self.shared.is_disk_full();
        Ok(())
    }

    /// Decides which keyspaces this node refuses. The only keyspace of a cluster has no others to leave room for.
    fn count_growth(&mut self, found: DiskSpace, disk_bytes: u64) -> Result<(), etcd::Error> {
        let log_room = found.log_bytes.saturating_sub(self.needed_bytes(FullDisk::Log));
        let state_room = found.state_bytes.saturating_sub(self.needed_bytes(FullDisk::State));
        let reserve_bytes = self.shared.config.disk_reserve_bytes;
        self.jobs.loads.set_room(state_room);
        if !self.shared.growth.set_room(log_room.min(state_room), disk_bytes, reserve_bytes) {
            return Ok(());
        }
        if self.machine().view().counts()?.keyspaces <= 1 {
            self.shared.growth = Growth::default();
            return Ok(());
        }
        let NodeState { growth, store, .. } = &mut self.shared;
        for (range, group) in self.groups.iter_mut() {
            if group.keyspace_id != KeyspaceId::SYSTEM {
                let bytes = group.size_bytes_near(|bytes| growth.needs_exact_size(range, bytes))?;
                let size = ReplicaSize {
                    keyspace: group.keyspace_id,
                    span_version: group.machine.view().span_version(),
                    bytes: bytes - group.uncounted_bytes(),
                };
                growth.observe(range, size);
            }
        }
        growth.decide(|range| store.replica(range).is_some());
        Ok(())
    }

    /// The log has refused an entry because its disk is full, or has accepted one again.
    pub(super) fn log_refuses(&mut self, now: Duration, refuses: bool) -> Result<(), Fatal> {
        self.space_changes(now, |space| space.set_log_refuses(refuses))?;
        if refuses {
            self.answer_without_applying();
        }
        Ok(())
    }

    /// The state engine has no space for its task, or has completed it. A checkpoint of a deletion copies the deleted
    /// values, so it may need much more space than the size of its memtable suggests.
    pub(super) fn state_refuses(&mut self, now: Duration, refuses: bool) -> Result<(), Fatal> {
        if self.shared.space.state_refuses() == refuses {
            return Ok(());
        }
        self.space_changes(now, |space| space.set_state_refuses(refuses))
    }

    fn space_changes(
        &mut self,
        now: Duration,
        change: impl FnOnce(&mut Space),
    ) -> Result<(), Fatal> {
        let was_full = self.shared.is_disk_full();
        change(&mut self.shared.space);
        if self.shared.cannot_write(now).is_some() {
            self.hand_over_ranges(now)?;
        }
        if self.shared.is_disk_full() && !was_full {
            self.shared.pins.clear();
            // Slow followers receive a snapshot instead.
            for range in self.groups() {
                self.truncate_log(now, range)?;
            }
        }
        Ok(())
    }

    /// Transfers the leadership of some ranges because this member cannot write, first of those with a high priority.
    /// The next call continues with others.
    pub(super) fn hand_over_ranges(&mut self, now: Duration) -> Result<(), Fatal> {
        let awake = self.groups.iter_after(self.ranges.looked_at).map(|(range, _)| range);
        let next: Vec<RangeId> =
            self.shared.store.high_priority().chain(awake).take(RANGES_AT_ONCE).collect();
        self.ranges.looked_at = next.last().copied().filter(|_| next.len() == RANGES_AT_ONCE);
        let mut handed_over = 0;
        for range in next {
            let Some(mut turn) = self.turn(range) else { continue };
            handed_over += usize::from(turn.hand_over_if_full(now)?);
            if handed_over == HAND_OVERS_AT_ONCE {
                self.ranges.looked_at = Some(range);
                break;
            }
        }
        Ok(())
    }
}
