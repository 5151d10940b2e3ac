//! The ranges of a member. There may be thousands, most of them inactive.
//!
//! A keyspace has one range, or a sequencer and data ranges (`writes`). A request names its range, and takes the
//! same path in each: the leader of the range evaluates and proposes it, and all members write it to their shared log and
//! apply it. Ranges differ only in their priority, which selects their [`RangeLimits`] and the order of their elections
//! and snapshots. The *system range* contains the catalog. It and the first range of `default` have a high priority, and never
//! hibernate.
//!
//! An idle range *hibernates*: it has a replica in the store, but no [`Group`]. The empty entries that new leaders append are
//! applied without opening its state. The range *wakes* when it receives a request, another entry or a snapshot.
//!
//! INVARIANT: The engine contains all data of a hibernating range, and the range has no leases, which could expire.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use catalog::{Catalog as _, SYSTEM_RANGE};
use keyspace::{Error, Machine};
use multiraft::{NodeId, RangeId};
use multiraft::{RangeMap, RangeSet};
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use raft::multi::Hosted as _;
use raft::{Entry, Event, Payload, Restored, RoleKind};

use crate::boot::{open_range, partitions_held, partitions_of, range_of};
use crate::disk::backlog::RANGES_AT_ONCE;
use crate::range::Group;
use crate::range::replicas::{initial_members, node_of};
use crate::{Address, SHARDS_MAX};
use crate::{Blame, Fatal, RangeReport, RangeStatus, Shard, membership_row};

/// The limits of one range.
#[derive(Clone, Copy, Debug)]
pub struct RangeLimits {
    /// The number of entries that remain in the log after a memtable flush, for slow followers.
    pub catchup_entries: u64,
    /// The maximum number of pending requests. Further ones fail with "too many requests", so that a blocked range does
    /// not use the whole capacity of the member. With `None`, it may.
    pub requests_max: Option<usize>,
    /// Limits for the memtable and the background work of its state.
    pub state: mvcc::Limits,
}

/// What the core knows about all ranges, including those that are not awake.
#[derive(Default)]
pub(crate) struct Ranges {
    /// The ranges that this member leads.
    pub(crate) led: BTreeSet<RangeId>,
    /// The last range that was checked for a transfer because of the full disk, if more ranges follow.
    pub(crate) looked_at: Option<RangeId>,
    /// The last range that was checked for idleness, if more ranges follow.
    checked_at: Option<RangeId>,
    /// The partitions that may contain data.
    pub(crate) partitions: BTreeSet<u64>,
    /// The replicas from an earlier process that no frontend has used yet. Their ranges may have removed them meanwhile, so
    /// they ask the leader before they serve anything.
    pub(crate) unconfirmed: BTreeSet<RangeId>,
    /// The contents of the hibernating ranges that were awake before.
    contents: BTreeMap<RangeId, Contents>,
    /// Where the messages of each replica go on the other nodes.
    pub(crate) addresses: RangeMap<Address>,
    /// The ranges with many committed entries to apply.
    pub(crate) behind: RangeSet,
    /// When the load was last measured.
    pub(crate) measured_at: Duration,
}

/// The fields of a [`RangeReport`] that describe a state.
#[derive(Clone, Copy)]
struct Contents {
    size_bytes: u64,
    revision: mvcc::Revision,
    keys: u64,
}

impl Contents {
    const EMPTY: Self = Self { size_bytes: 0, revision: mvcc::Revision::FIRST, keys: 0 };

    fn of<E: Engine>(group: &mut Group<E>) -> Result<Self, Error> {
        let own_bytes = group.size_bytes()?;
        let state = group.machine.state();
        let totals =
            group.range_role.sequencer().map(|_| keyspace::split::Totals::of(&state.view()));
        let totals = totals.transpose()?.unwrap_or_default();
        Ok(Self {
            size_bytes: (own_bytes - group.uncounted_bytes()).saturating_add(totals.size_bytes),
            revision: state.revision(),
            keys: state.live_keys().saturating_add(totals.keys),
        })
    }
}

impl Ranges {
    /// Records which ranges this member leads. Returns whether it has become the leader of this one.
    pub(crate) fn observe(&mut self, range: RangeId, events: &[Event]) -> bool {
        let mut is_elected = false;
        for event in events {
            let Event::Role { role, .. } = event else { continue };
            is_elected = *role == RoleKind::Leader;
            if is_elected {
                self.led.insert(range)
            } else {
                self.led.remove(&range)
            };
        }
        is_elected
    }

    /// The sizes of the hibernating ranges that this member leads.
    pub(crate) fn led_hibernating(&self) -> impl Iterator<Item = (RangeId, u64)> {
        let sizes = self.contents.iter().map(|(&range, contents)| (range, contents.size_bytes));
        sizes.filter(|(range, _)| self.led.contains(range))
    }

    /// The size of a range that hibernates, and was awake before.
    pub(crate) fn size_while_hibernating(&self, range: RangeId) -> Option<u64> {
        self.contents.get(&range).map(|contents| contents.size_bytes)
    }

    /// The ranges that may have data in the engine. A range can occur twice.
    pub(crate) fn on_disk(&self) -> impl Iterator<Item = RangeId> {
        self.partitions.iter().copied().map(range_of)
    }

    pub(crate) fn forget(&mut self, range: RangeId) {
        self.addresses.remove(range);
        self.behind.remove(range);
        self.led.remove(&range);
        self.unconfirmed.remove(&range);
        self.contents.remove(&range);
    }
}

impl<E: Engine> Shard<E> {
    /// Wakes the system range, and creates the replicas of the keyspaces that it lists.
    pub(crate) fn open_ranges(&mut self, now: Duration) -> Result<(), Fatal> {
        let system = SYSTEM_RANGE;
        self.ranges.addresses.insert(system, Address::of(catalog::KeyspaceId::SYSTEM));
        self.ranges.partitions = partitions_held(self.engine()).map_err(state_error)?;
        self.open_stored(now, system)?;
        self.keep_open(system, true);
        self.handle_catalog(now)
    }

    /// Wakes a range if it has data, because it may have leases or garbage. Finds a snapshot that was not moved or
    /// cleared yet.
    pub(crate) fn open_stored(&mut self, now: Duration, range: RangeId) -> Result<(), Fatal> {
        let [own, staging] = partitions_of(range).map(|n| self.ranges.partitions.contains(&n));
        let is_followed = self.shared.writes.audiences.contains(range);
        if own
            || staging
            || is_followed
            || self.shared.store.priority(range) == multiraft::RangePriority::High
        {
            self.wake(now, range)?;
        }
        if staging {
            self.empty_staging(range);
        }
        Ok(())
    }

    /// Keeps a range awake while frontends read its state, or allows it to hibernate again. Returns its status if it is awake,
    /// and if clients should use this replica. The output contains all later changes of both.
    pub fn keep_open(&mut self, range: RangeId, is_open: bool) -> Option<RangeStatus> {
        if is_open {
            // Only the system range has no descriptor.
            let descriptor = self.catalog().descriptor(range).ok()?;
            descriptor.is_none_or(|own| self.serves(&own.placement)).then_some(())?;
            self.ranges.unconfirmed.remove(&range);
        }
        let group = self.groups.get_mut(range).filter(|group| !(is_open && group.is_corrupt))?;
        group.is_open = is_open;
        group.is_watched &= is_open;
        Some(group.status(self.shared.replica(range)))
    }

    /// Reports on a replica without waking it. The report is empty if this member has none.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn describe(&mut self, range: RangeId) -> Result<RangeReport, Error> {
        if self.erasures.is_running(range) {
            return Ok(RangeReport::default());
        }
        let Some(replica) = self.shared.store.replica(range) else {
            return Ok(RangeReport::default());
        };
        let Contents { size_bytes, revision, keys } = match self.groups.get_mut(range) {
            Some(group) => Contents::of(group)?,
            None => self.ranges.contents.get(&range).copied().unwrap_or(Contents::EMPTY),
        };
        let raft = replica.raft();
        let node = |&id| node_of(replica, id);
        let lag = |peer: raft::PeerStatus| {
            (node_of(replica, peer.id), raft.committed().0.saturating_sub(peer.matched.0))
        };
        Ok(RangeReport {
            last: (!raft.membership().voters.is_empty()).then(|| raft.last()),
            has_quorum: raft.is_quorum(|id| self.shared.node.nodes.is_up(node_of(replica, id))),
            lags: raft.peers().map(lag).filter(|&(_, lag)| lag > 0).collect(),
            leader: raft.leader().as_ref().map(node),
            voters: raft.membership().voters.iter().map(node).collect(),
            learners: raft.membership().learners.iter().map(node).collect(),
            size_bytes,
            revision: revision.0,
            keys,
            ..RangeReport::default()
        })
    }

    /// The ranges that this member leads, in order.
    #[must_use]
    pub fn ranges_led(&self) -> Vec<RangeId> {
        self.ranges.led.iter().copied().collect()
    }

    /// Checks some of the awake ranges. The next call continues with others.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn hibernate_idle_ranges(&mut self, now: Duration) -> Result<(), Fatal> {
        let next: Vec<_> =
            self.groups.iter_after(self.ranges.checked_at).take(RANGES_AT_ONCE).collect();
        self.ranges.checked_at = next.get(RANGES_AT_ONCE - 1).map(|&(range, _)| range);
        let idle = next.into_iter().filter(|(_, group)| self.is_idle(now, group));
        for range in idle.map(|(range, _)| range).collect::<Vec<_>>() {
            let group = self.groups.get_mut(range).expect("the range is awake");
            group.used_at = now;
            let has_expiries = group.machine.has_expiries().map_err(state_error)?;
            // broken HibernatesWithLeases: let has_expiries = false;
            if !has_expiries {
                self.ranges.contents.insert(range, Contents::of(group).map_err(state_error)?);
                self.drop_group(range);
                if let Some(raft) = self.shared.store.raft_mut(range) {
                    raft.free_memory();
                }
            }
        }
        Ok(())
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn is_idle(&self, now: Duration, group: &Group<E>) -> bool {
        let range = group.range;
        let state = group.machine.state();
        let is_unused = !group.is_open
            && now >= group.used_at + self.shared.config.settings.range_hibernate_after;
        let is_uploaded = self.backups.streams.is_settled(range, state.applied().index);
        // broken HibernatesBeforeUpload: let is_uploaded = true;
        is_unused
            && self.shared.store.priority(range) == multiraft::RangePriority::Normal
            && !self.shared.checks.concerns(range)
            && state.durable() == state.applied()
            && !state.has_garbage()
            && is_uploaded
            && !group.refusal.depends_on_clock()
            && group.under_way() == 0
            && self.shared.writes.is_settled(group)
            && group.applying.is_empty()
            && group.transfers.is_empty()
            && !self.backlog.concerns(range)
            && !self.incoming.concerns(range)
            && !self.shared.pins.is_pinned(range)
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
        self.groups.get(range).map(|group| &group.machine)
    }

    /// The node to which this member sends the requests of a range, if it knows the leader and the range is awake.
    #[must_use]
    pub fn leader_of(&self, range: RangeId) -> Option<NodeId> {
        self.groups.get(range)?.leader
    }

    /// The partition that contains the state of a range. `None` if it is not awake.
    pub(crate) fn partition_in_use(&self, range: RangeId) -> Option<u64> {
        Some(self.machine_of(range)?.state().engine().number())
    }

    /// Applies the committed entries of a range that is not awake, if all of them are empty. Otherwise wakes the range.
    /// Returns whether the entries have been applied.
    pub(crate) fn apply_while_hibernating(
        &mut self,
        now: Duration,
        range: RangeId,
        entries: &[Entry],
    ) -> Result<bool, Fatal> {
        if self.groups.contains(range) {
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
    pub(crate) fn wake(&mut self, now: Duration, range: RangeId) -> Result<(), Fatal> {
        if self.groups.contains(range) {
            return Ok(());
        }
        if self.shared.store.replica(range).is_none() {
            return Ok(());
        }
        let _blame = Blame::on(range);
        let mut config = self.shared.config.machine.clone();
        // A leader that wakes again in the same term must choose other ids for leases.
        let wake = self.shared.wakes * SHARDS_MAX as u64 + self.shared.shard.0 as u64;
        config.seed ^= wake.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.shared.wakes += 1;
        let placed = self.placed(range)?;
        if placed.is_none() && range != SYSTEM_RANGE {
            // The catalog has just applied its deletion, so the replica ends in this turn.
            return Ok(());
        }
        // This is right for the system range, which has no record.
        config.limits.quota_bytes = None;
        let bootstrapped_with =
            placed.as_ref().map(|placed| initial_members(&placed.range.placement));
        let state = open_range(self.engine(), range, self.shared.limits(range).state)
            .map_err(state_error)?;
        let mut machine = Machine::open(state, config);
        let replica = self.shared.replica(range);
        let raft = replica.raft();
        let bootstrapped = Restored::BOOTSTRAPPED_AT;
        // A replica that was added later has applied nothing, and receives its state as a snapshot.
        if machine.applied().index == 0 && raft.applied() >= bootstrapped.index {
            let index = bootstrapped.index.0;
            let term = bootstrapped.term.0;
            let row = bootstrapped_with.as_ref().map(membership_row);
            let role = placed.as_ref().map(|placed| self.catalog().bootstrap_row(placed));
            let role = role
                .transpose()
                .map_err(state_error)?
                .flatten()
                .map(|(key, value)| (key, Some(value)));
            let meta = row.into_iter().chain(role).collect();
            machine.state_mut().apply(mvcc::Batch { index, term, meta, ..mvcc::Batch::default() });
        }
        let applied = raft.applied();
        if machine.applied().index < applied.0 {
            // Skip the empty entries that were applied before the range was awake.
            let term = raft.term_at(applied).unwrap_or(bootstrapped.term);
            machine.skip(applied.0, term.0);
        }
        assert_eq!(machine.applied().index, applied.0, "consensus continues after the state");
        let mut group = Group::new(now, range, machine, replica);
        let sequencer = placed.as_ref().and_then(|placed| placed.range.sequencer());
        if let Some(placed) = &placed {
            group.handle_records(placed, &self.catalog(), &self.shared.config)?;
        }
        self.ranges.partitions.insert(partitions_of(range)[0]);
        self.ranges.contents.remove(&range);
        self.backlog.range_wakes();
        self.groups.insert(range, group);
        self.connect_range(now, range, sequencer)?;
        self.turn(range).map_or(Ok(()), |mut turn| {
            turn.read_check(false).and_then(|()| turn.serve_if_ready(now))
        })
    }
}

pub(crate) fn state_error(error: impl std::fmt::Display) -> Fatal {
    Fatal::State(error.to_string())
}
