//! What a node writes to its disks, and when.
//!
//! | part | decides |
//! |---|---|
//! | `log_queue` | what the log thread appends next |
//! | `backlog` | what is written to the state engine next |
//! | `collection` | how much garbage collection precedes the next memtable flush |
//! | `throttle` | when writes wait for memtable flushes |
//! | `growth` | which keyspaces are refused before a disk is full |
//!
//! [`control`] decides for all shards whether a disk is full, and when a round of memtable flushes begins.
//!
//! All parts but the backlog are closed types, which take facts and return decisions. This module collects the facts, and applies
//! the decisions to the ranges.

pub(super) mod backlog;

mod collection;

pub(super) mod growth;

pub(super) mod log_queue;

pub(super) mod throttle;

use std::time::Duration;

use catalog::{Catalog as _, KeyspaceId};
use multiraft::RangeId;
use mvcc::engine::Engine;
use placement::Health;
use raft::ReplicaId;
use raft::quorum::{Joint, Verdict};

use self::backlog::RANGES_AT_ONCE;
use self::growth::{Growth, ReplicaSize};
use crate::range::replicas::node_of;
use crate::range::table::state_error;
use crate::range::{ShardState, Turn};
use crate::{Fatal, Shard};

/// The maximum number of ranges that transfer their leadership at once when the disk is full, or when the first shard is stalled.
pub(crate) const HAND_OVERS_AT_ONCE: usize = 256;

/// A deleted key needs up to four times its length during its memtable flush, and must leave half of the free space to others.
const FREE_SPACE_PER_DELETED_BYTE: u64 = 8;

impl<E: Engine> ShardState<E> {
    /// Whether the disk of this member is full.
    pub(super) fn is_disk_full(&self) -> bool {
        self.node.marks.is_disk_full
    }

    /// Why another member would be a better leader, as a message for the operator.
    pub(super) fn cannot_write(&self, now: Duration) -> Option<&'static str> {
        if self.is_disk_full() {
            return Some("the disk is full");
        }
        self.throttle
            .is_full_for(now, self.config.settings.request_timeout)
            .then_some("memtable flushes do not keep up")
    }

    /// Whether this member would ignore the entries of a range if its memtable were large.
    pub(super) fn ignores_some_entries(&self, range: RangeId) -> bool {
        self.throttle.is_far_above_limit(usize::MAX) && !self.lacks_quorum(range, None)
    }

    /// Whether some voters have no space, and the others that run do not form a quorum. With a `keyspace`, a voter that refuses it has
    /// no space either. [`catalog::Placed::state`] tells operators the same.
    pub(super) fn lacks_quorum(&self, range: RangeId, keyspace: Option<KeyspaceId>) -> bool {
        if self.node.have_all_space() {
            return false;
        }
        let Some(own) = self.store.replica(range) else { return false };
        let membership = own.raft().membership();
        let has_space = |voter: ReplicaId| {
            let node = node_of(own, voter);
            self.node.has_space(node)
                && keyspace.is_none_or(|id| !self.node.refused_by(node).contains(&id.0))
        };
        let is_down = |voter: ReplicaId| {
            self.node.nodes.get(node_of(own, voter)).is_some_and(|node| node.health >= Health::Down)
        };
        let mut voters = membership.voters.iter().chain(&membership.voters_outgoing);
        let quorums = Joint { incoming: &membership.voters, outgoing: &membership.voters_outgoing };
        !voters.all(|&voter| has_space(voter))
            && quorums.verdict(|voter| Some(has_space(voter) && !is_down(voter))) != Verdict::Won
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Prepares the evaluation of a deletion or an expiry.
    pub(super) fn limit_deletions(&mut self) {
        let bytes_max = self.deleted_key_bytes_max();
        self.group.machine.limit_deletions(bytes_max);
    }

    /// The limit for the deleted keys that wait for a compaction.
    ///
    /// It also holds on a full disk. That may last only for a moment, but a memtable flush that never fits would stop all keyspaces for good.
    fn deleted_key_bytes_max(&self) -> Option<u64> {
        let shared = &*self.shared;
        if !shared.is_disk_shared || self.group.keyspace_id == KeyspaceId::SYSTEM {
            return None;
        }
        // The free space is only measured from time to time. Without this deduction, rounds of deletions and compactions could outrun the
        // LSM compactions.
        let free_space_bytes = shared.node.free_space_bytes;
        let Some(mut free_space_bytes) = free_space_bytes.checked_sub(2 * shared.reclaimable_bytes)
        else {
            return Some(0);
        };
        // Of its followers, a leader knows only that they refuse the keyspace.
        if self.is_short_of_space() {
            free_space_bytes = 0;
        }
        if shared.node.low_free_space_bytes().is_some() {
            free_space_bytes /= self.sibling_ranges();
        }
        // Once the space of its earlier deletions has returned, a client can delete any key. Otherwise it could never free its space.
        let longest_key = self.group.machine.config().limits.longest_deleted_key_bytes();
        Some((free_space_bytes / FREE_SPACE_PER_DELETED_BYTE).max(longest_key))
    }

    /// The number of ranges of this keyspace that may delete keys at the same time. At least one.
    fn sibling_ranges(&self) -> u64 {
        let layout = self.shared.writes.sequencer_layout(self.group.first_range());
        layout.map_or(1, |layout| layout.ranges().len().max(1) as u64)
    }

    /// Whether full disks forbid requests that make the state grow.
    pub(super) fn is_short_of_space(&self) -> bool {
        self.shared.is_disk_full()
            || self.shared.lacks_quorum(self.group.range, Some(self.group.keyspace_id))
    }
}

impl<E: Engine> Shard<E> {
    /// Decides what is written next, and how fast. The core calls this at the end of each turn.
    pub(super) fn plan_writes(&mut self, now: Duration) -> Result<(), Fatal> {
        if !self.shared.output.published.is_empty() {
            self.applied_at = Some(now);
            let commits = self.shared.output.published.iter();
            self.backlog.debt.applied(commits.map(|(_, commit)| commit.change_count()).sum());
        }
        let total = self.total_usage(now);
        if let Some(first) = self.shared.node.first_mut() {
            first.control.set_usage(now, &total);
        }
        self.schedule_writes(now)?;
        let bytes_max = self.shared.config.memtable_flushes.memtable_bytes_max;
        self.shared.throttle.observe(now, total.changed_ranges, total.memtable_bytes, bytes_max);
        self.timers.observe_memtables(now, total.memtable_bytes);
        self.answer_persists();
        Ok(())
    }

    /// Continues the waiting requests if the pause for memtable flushes has ended.
    pub(super) fn end_pause(&mut self, now: Duration) {
        while let Some(range) = self.shared.throttle.next_resumed(now) {
            if let Some(mut turn) = self.turn(range) {
                turn.route_waiting(now);
            }
        }
    }

    /// Whether this member ignores the entries that the leader of a range sends, until a memtable flush has ended.
    pub(super) fn ignores_entries(&self, range: RangeId) -> bool {
        // A hibernating range has no memtable.
        let own_bytes = || self.groups.get(range).map_or(0, |group| group.memtable_bytes);
        self.shared.ignores_some_entries(range)
            && self.shared.throttle.is_far_above_limit(own_bytes())
    }

    /// The driver has measured the free space.
    pub(super) fn disks_measured(&mut self, now: Duration) -> Result<(), Fatal> {
        if self.shared.cannot_write(now).is_some() {
            self.hand_over_ranges(now)?;
        }
        self.observe_engine();
        self.hasten_compactions();
        self.count_growth().map_err(state_error)?;
        self.collect_refusals(now)
    }

    /// Writes the compactions for which refused deletions wait. Garbage collection begins only after their memtable flush.
    fn hasten_compactions(&mut self) {
        let mut waiting = Vec::new();
        for (range, group) in self.groups.iter() {
            let state = group.machine.state();
            if group.machine.deletion_refused_at().is_some()
                && state.collected() < state.compacted()
                && !state.has_garbage()
            {
                waiting.push(range);
            }
        }
        for range in waiting {
            self.write_soon(range);
        }
    }

    /// Decides which keyspaces this node refuses. The only keyspace of a cluster has no others to leave free space for.
    fn count_growth(&mut self) -> Result<(), keyspace::Error> {
        self.shared.is_disk_shared = self.catalog().counts()?.keyspaces > 1;
        let view = &*self.shared.node;
        if !self.growth.set_free_space(
            view.free_space_bytes,
            view.disk_bytes,
            self.shared.config.settings.control.disk_reserve_bytes,
        ) {
            return Ok(());
        }
        if !self.shared.is_disk_shared {
            self.growth = Growth::default();
            return Ok(());
        }
        let growth = &mut self.growth;
        for (range, group) in self.groups.iter_mut() {
            if group.keyspace_id != KeyspaceId::SYSTEM {
                // A split keyspace grows in all shards, so each allows it an equal part.
                let weight = if group.is_data_range() {
                    self.shared.config.settings.shards.get() as u64
                } else {
                    1
                };
                let bytes = group
                    .size_bytes_near(|bytes| growth.needs_exact_size(range, weight * bytes))?;
                let size = ReplicaSize {
                    keyspace: group.keyspace_id,
                    span_version: group.machine.view().span_version(),
                    bytes: weight * (bytes - group.uncounted_bytes()),
                };
                growth.observe(range, size);
            }
        }
        growth.decide(|range| self.shared.store.replica(range).is_some());
        Ok(())
    }

    /// The state engine has no space for its task, or has completed it. A memtable flush of a deletion copies the deleted
    /// values, so it may need much more space than the size of its memtable suggests.
    pub(super) fn state_refuses(&mut self, now: Duration, refuses: bool) -> Result<(), Fatal> {
        self.backlog.lacks_space = refuses;
        self.collect_refusals(now)
    }

    /// A disk of this node has become full.
    pub(super) fn disk_fills(&mut self, now: Duration) -> Result<(), Fatal> {
        self.hand_over_ranges(now)?;
        self.shorten_log(now)
    }

    /// Drops the entries that the log keeps for slow followers. These receive a snapshot instead.
    pub(super) fn shorten_log(&mut self, now: Duration) -> Result<(), Fatal> {
        self.shared.pins.clear();
        for range in self.groups() {
            self.truncate_log(now, range)?;
        }
        Ok(())
    }

    /// Transfers the leadership of some ranges because this member cannot write, first of those with a high priority.
    /// The next call continues with others.
    pub(super) fn hand_over_ranges(&mut self, now: Duration) -> Result<(), Fatal> {
        let awake = self.groups.iter_after(self.ranges.looked_at).map(|(range, _)| range);
        let next: Vec<RangeId> =
            self.shared.store.high_priority().chain(awake).take(RANGES_AT_ONCE).collect();
        self.ranges.looked_at =
            if next.len() == RANGES_AT_ONCE { next.last().copied() } else { None };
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
