//! The ranges of a member. There may be thousands, most of them inactive.
//!
//! Each range has its own keys, and its log assigns its revisions (*dense mode*). A request names its range, and takes
//! the same path in each: the leader of the range evaluates and proposes it, and all members write it to their shared
//! log and apply it. Ranges differ only in their priority, which selects their [`RangeLimits`] and the order of their
//! elections and snapshots. The *system range* also stores the members of the cluster.
//!
//! A range that has never received a request only has a replica in the store, and no [`Group`]. Its log contains only
//! the empty entries that new leaders append. They are applied without opening a state. The range *wakes* when it
//! receives its first request or its first entry with data. Then its state is opened.
//!
//! # Caveats
//!
//! - A change of the members only changes the replicas of the system range. A member that is replaced, or a restart
//!   with `--force-new-cluster`, leaves the others with fewer replicas.
//! - No revision, watch or lease covers more than one range.
//! - A range stays awake until the process ends.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etcd::Machine;
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use raft::{Entry, Event, Payload, Restored, RoleKind};
use store::{NodeId, RangeId};

use super::group::Group;
use super::{Core, Fatal, membership_row};
use crate::boot::{open_range, partitions_held, partitions_of, range_of};

/// The limits of one range.
#[derive(Clone, Copy, Debug)]
pub struct RangeLimits {
    /// The number of entries that remain in the log after a checkpoint, for slow followers.
    pub catchup_entries: u64,
    /// The maximum number of pending requests. Further ones fail with "too many requests", so that a blocked range does
    /// not use the whole capacity of the member. With `None`, it may.
    pub requests_max: Option<usize>,
    /// Limits for the memtable and the background work of its state.
    pub state: mvcc::Limits,
}

/// What the core knows about all ranges, including those that are not awake.
#[derive(Default)]
pub(super) struct Ranges {
    /// The ranges that this member leads.
    pub(super) led: BTreeSet<RangeId>,
    /// The last range that was checked for a transfer because of the full disk, if more ranges follow.
    pub(super) looked_at: Option<RangeId>,
}

impl Ranges {
    /// Records which ranges this member leads.
    pub(super) fn observe(&mut self, range: RangeId, events: &[Event]) {
        for event in events {
            match event {
                Event::Role { role: RoleKind::Leader, .. } => self.led.insert(range),
                Event::Role { .. } => self.led.remove(&range),
                _ => continue,
            };
        }
    }
}

impl<E: Engine> Core<E> {
    /// Wakes the system range and all ranges with data. Finds the snapshots that were not moved or cleared yet.
    pub(super) fn open_ranges(&mut self) -> Result<(), Fatal> {
        self.wake(Duration::ZERO, self.shared.config.system_range)?;
        for number in partitions_held(self.engine()).map_err(state_error)? {
            let range = range_of(number);
            self.wake(Duration::ZERO, range)?;
            let [own, _] = partitions_of(range);
            if number != own || self.partition_in_use(range) != Some(own) {
                self.empty_staging(range);
            }
        }
        Ok(())
    }

    /// The engine that stores all ranges.
    #[must_use]
    pub fn engine(&self) -> &Arc<E> {
        &self.engine
    }

    /// The number of ranges that are awake.
    #[must_use]
    pub fn ranges_awake(&self) -> usize {
        self.groups.len()
    }

    /// The state machine of a range, if it is awake.
    #[must_use]
    pub fn machine_of(&self, range: RangeId) -> Option<&Machine<Partition<E>>> {
        self.groups.get(&range).map(|group| &group.machine)
    }

    /// The node to which this member sends the requests of a range, if it knows the leader and the range is awake.
    #[must_use]
    pub fn leader_of(&self, range: RangeId) -> Option<NodeId> {
        self.groups.get(&range)?.leader
    }

    /// The partition that contains the state of a range. `None` if it is not awake.
    pub(super) fn partition_in_use(&self, range: RangeId) -> Option<u64> {
        Some(self.machine_of(range)?.state().engine().number())
    }

    /// Applies the committed entries of a range that is not awake, if all of them are empty. Otherwise wakes the range.
    /// Returns whether the entries have been applied.
    pub(super) fn asleep(
        &mut self,
        now: Duration,
        range: RangeId,
        entries: &[Entry],
    ) -> Result<bool, Fatal> {
        if self.groups.contains_key(&range) {
            return Ok(false);
        }
        let empty = |entry: &Entry| matches!(entry.payload, Payload::Empty);
        match entries.last() {
            Some(last) if entries.iter().all(empty) => {
                self.raft_input(range, now, raft::Input::Applied(last.index))?;
                Ok(true)
            }
            _ => {
                self.wake(now, range)?;
                Ok(false)
            }
        }
    }

    /// Opens the state of a range on this member, if it is not awake yet.
    pub(super) fn wake(&mut self, now: Duration, range: RangeId) -> Result<(), Fatal> {
        if self.groups.contains_key(&range) {
            return Ok(());
        }
        let Some(replica) = self.shared.store.replica(range) else { return Ok(()) };
        let state = open_range(self.engine(), range, self.shared.limits(range).state)
            .map_err(state_error)?;
        let mut machine = Machine::open(state, self.shared.config.machine.clone());
        let raft = replica.raft();
        let founded = Restored::FOUNDED_AT;
        // A replica that was added later has applied nothing, and receives its state as a snapshot.
        if machine.applied().index == 0 && raft.applied() >= founded.index {
            let row = Some(membership_row(raft.membership()));
            let (index, term) = (founded.index.0, founded.term.0);
            machine.apply_with(now, index, term, &Bytes::new(), row).map_err(state_error)?;
            machine.state_mut().publish();
        }
        let applied = raft.applied();
        if machine.applied().index < applied.0 {
            // Skip the empty entries that were applied before the range was awake.
            let term = raft.term_at(applied).unwrap_or(founded.term);
            machine.skip(applied.0, term.0);
        }
        assert_eq!(machine.applied().index, applied.0, "consensus continues after the state");
        let group = Group::new(range, machine, replica);
        self.backlog.range_wakes();
        self.groups.insert(range, group);
        self.turn(range).map_or(Ok(()), |mut turn| turn.serve_if_ready(now))
    }
}

pub(super) fn state_error(error: impl std::fmt::Display) -> Fatal {
    Fatal::State(error.to_string())
}
