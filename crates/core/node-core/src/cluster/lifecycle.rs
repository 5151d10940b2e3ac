//! Creates and removes replicas, as the range descriptors in the catalog change.
//!
//! A member has a replica of each keyspace whose placement names it. The *initial members* of a keyspace begin with the same log and
//! elect a leader. Later replicas begin uninitialized, until the leader adds them (`moves`) and sends a snapshot. `erase` describes
//! how replicas end when they move.
//!
//! After a restart, the system range replays its log, so this member may see the same creation or deletion again:
//!
//! | the log of the keyspace | when the list has the keyspace |
//! |---|---|
//! | does not exist | The member creates the replica. |
//! | exists | The replica continues with this log. It does not run before, because its initial members are unknown. |
//! | is a *tombstone* | The member creates no replica, because it has applied the deletion before. |
//!
//! INVARIANT: A member forgets the log of a keyspace only when the deletion is in its state engine. Until then, a replay
//! could create the replica again, without its votes and entries.
//!
//! INVARIANT: A member creates an uninitialized replica only when its placement is in the state engine. Until then, a replay could
//! show an earlier replica of the same range as removed, and the member would erase the data of the new one.
//!
//! INVARIANT: The tombstone precedes all writes of later keyspaces in the shared log. So when a keyspace has a leader, a
//! deleted one with the same name has no quorum, even after restarts. The two may be in different shards, so the later keyspace
//! waits for the reports of all.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use catalog::{Catalog as _, KeyspaceId, Placed, RangeStep, Refusal, SYSTEM_RANGE, Subject};
use keyspace::Error;
use multiraft::{Envelope, NodeId, RangeId, RangePriority};
use mvcc::engine::Engine;
use placement::{Placement, ReplicaState};
use raft::multi::Hosted as _;
use raft::{Body, LogPosition, Membership, Payload, ReplicaId, Restored};

use crate::boot::{self, Recovered, partitions_of};
use crate::cluster::erase::Stage;
use crate::cluster::quarantine::Verdict;
use crate::problems::is_near_quota;
use crate::range::Group;
use crate::range::replicas;
use crate::range::table::state_error;
use crate::split::SplitMessage;
use crate::{Address, ShardCount};
use crate::{CoreConfig, Fatal, LogChange, Origin, Reads, Shard};

/// The limits for messages that wait for the creation of their replica: the number of ranges, and of messages for each.
const EARLY_RANGES_MAX: usize = 1024;
const EARLY_MESSAGES_MAX: usize = 8;

/// The minimum time between two memtable flushes for which replicas wait.
const MEMTABLE_FLUSH_PAUSE: Duration = Duration::from_millis(100);

/// The replicas that wait for their creation or their end.
#[derive(Default)]
pub(crate) struct Lifecycle {
    /// What the start has found on disk for keyspaces that have no replica yet.
    pub(crate) recovered: BTreeMap<RangeId, Recovered>,
    /// The id that the next keyspace will have.
    next: u64,
    /// Messages for later keyspaces. Their creation is committed, and will soon be applied here, too.
    early: BTreeMap<RangeId, Vec<(NodeId, Envelope)>>,
    /// Deleted keyspaces that still use disk space, each with an index of the system range that includes the deletion.
    deleted: BTreeMap<RangeId, u64>,
    /// Uninitialized replicas to create, each with an index of the system range that includes its placement.
    uninitialized: BTreeMap<RangeId, u64>,
    /// Replicas wait until the state engine has the system range up to this index.
    pub(crate) needs_durable: u64,
    /// The index that the last such memtable flush included, and when the next one may begin.
    requested: (u64, Duration),
    /// The only range or the sequencer of `default`, if this node has had a replica of it.
    pub(crate) default_range: Option<RangeId>,
    /// Until this time, a keyspace whose deletion this node has applied may still have a range lease.
    old_leases_until: Duration,
    /// The ranges whose keyspace has the name of a deleted one, and that wait for that time.
    postponed: BTreeSet<RangeId>,
    /// The number of deletions that all other shards have written to the log, and the ranges that wait for more.
    deleted_by_others: u64,
    waiting_for_others: BTreeSet<RangeId>,
    /// Changes for the next write to the log, in order.
    pub(crate) log_changes: Vec<(RangeId, LogChange)>,
    /// The settings for each id and priority that a replica on this member has. The replicas share them to save memory.
    configs: BTreeMap<(ReplicaId, RangePriority), Arc<raft::Config>>,
}

impl Lifecycle {
    /// Returns the ranges that may have waited for this number of deletions.
    pub(crate) fn others_have_deleted(&mut self, count: u64) -> BTreeSet<RangeId> {
        if count <= self.deleted_by_others {
            return BTreeSet::new();
        }
        self.deleted_by_others = count;
        std::mem::take(&mut self.waiting_for_others)
    }

    /// When to request the next memtable flush.
    fn memtable_flush_at(&self) -> Option<Duration> {
        (self.needs_durable > self.requested.0).then_some(self.requested.1)
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        let postponed = (!self.postponed.is_empty()).then_some(self.old_leases_until);
        self.memtable_flush_at().into_iter().chain(postponed).min()
    }
}

/// The changes of the catalog that the core has not handled yet.
#[derive(Default)]
pub(crate) struct CatalogChanges {
    pub(crate) ranges: BTreeSet<RangeId>,
    pub(crate) keyspaces: BTreeSet<KeyspaceId>,
    /// The sequencers of changed data ranges that are in a recovery, which pauses their backups.
    pub(crate) recovering: BTreeSet<RangeId>,
    jobs: BTreeSet<u64>,
    pub(crate) nodes: bool,
    pub(crate) events: bool,
    /// Whether anything else has changed, such as the ranges of another shard.
    others: bool,
    /// Any record may have changed, after a start or a snapshot.
    pub(crate) is_replaced: bool,
}

impl CatalogChanges {
    pub(crate) const ALL: Self = Self {
        ranges: BTreeSet::new(),
        keyspaces: BTreeSet::new(),
        recovering: BTreeSet::new(),
        jobs: BTreeSet::new(),
        nodes: true,
        events: true,
        others: true,
        is_replaced: true,
    };

    fn is_empty(&self) -> bool {
        let has_flag = self.nodes || self.events || self.others || self.is_replaced;
        !has_flag && self.ranges.is_empty() && self.keyspaces.is_empty() && self.jobs.is_empty()
    }

    /// The changed jobs, or `None` if any may have changed.
    pub(crate) fn jobs(&self) -> Option<&BTreeSet<u64>> {
        (!self.is_replaced).then_some(&self.jobs)
    }

    /// The part of the changes that every shard must handle.
    pub(crate) fn without_ranges(&self) -> Self {
        Self {
            recovering: self.recovering.clone(),
            jobs: self.jobs.clone(),
            others: true,
            is_replaced: self.is_replaced,
            ..Self::default()
        }
    }

    /// Adds changes that the first shard has passed on.
    pub(crate) fn merge(&mut self, later: Self) {
        self.ranges.extend(later.ranges);
        self.recovering.extend(later.recovering);
        self.jobs.extend(later.jobs);
        self.others |= later.others;
        self.is_replaced |= later.is_replaced;
    }

    pub(crate) fn add(&mut self, commit: &mvcc::Commit, changes_votes: bool) {
        self.nodes |= changes_votes;
        for subject in commit.changes.iter().filter_map(|change| Subject::of(&change.key)) {
            match subject {
                Subject::Node => self.nodes = true,
                Subject::Event => self.events = true,
                Subject::Keyspace(id) => drop(self.keyspaces.insert(id)),
                Subject::Range(id) => drop(self.ranges.insert(id)),
                Subject::Job(id) => drop(self.jobs.insert(id)),
            }
        }
    }
}

impl<E: Engine> Group<E> {
    /// Takes over the settings in the catalog.
    pub(crate) fn handle_records(
        &mut self,
        placed: &Placed,
        catalog: &mvcc::View,
        config: &CoreConfig,
    ) -> Result<(), Fatal> {
        let quota_bytes =
            placed.keyspace.quota_in(catalog, &config.machine.limits).map_err(state_error)?;
        self.machine.set_quota(Some(quota_bytes).filter(|&bytes| bytes > 0));
        self.machine.set_recoveries(placed.keyspace.recoveries_with(&placed.range));
        self.planned_span = crate::split::split_or_merge::PlannedSpan::of(placed);
        self.split_policy.handle_records(placed);
        self.keyspace.clone_from(&placed.keyspace.name);
        self.keyspace_id = placed.keyspace.id();
        self.refusal = placed.range.refusal();
        self.ends_space_alarm = placed.range.ends_space_alarm;
        self.auto_compaction = placed.keyspace.auto_compaction();
        self.origin = placed.keyspace.origin;
        self.rate_limit = placed.keyspace.settings.rate_limit();
        self.commit_wait = placed.commit_wait(catalog.revision());
        self.generation = placed.range.generation;
        self.is_corrupt |=
            placed.range.placement.on(config.node.0).is_some_and(|own| own.is_corrupt);
        Ok(())
    }
}

impl<E: Engine> Shard<E> {
    /// The records of a range, as far as this node has applied the catalog.
    pub(crate) fn placed(&self, range: RangeId) -> Result<Option<Placed>, Fatal> {
        if range == SYSTEM_RANGE {
            Ok(None)
        } else {
            self.catalog().placed(range).map_err(state_error)
        }
    }

    /// Handles the changes of the catalog: above all, creates, changes and removes replicas.
    pub(crate) fn handle_catalog(&mut self, now: Duration) -> Result<(), Fatal> {
        if self.shared.catalog_changes.is_empty() { Ok(()) } else { self.handle_changes(now) }
    }

    fn handle_changes(&mut self, now: Duration) -> Result<(), Fatal> {
        let mut changes = std::mem::take(&mut self.shared.catalog_changes);
        let view = self.catalog();
        let counts = view.counts().map_err(state_error)?;
        if self.shared.deleted_keyspaces != counts.deleted_keyspaces() {
            self.shared.deleted_keyspaces = counts.deleted_keyspaces();
            self.lifecycle.old_leases_until = now + self.shared.config.replica.election_timeout;
        }
        // No shard starts a replica of a keyspace that was deleted before the start.
        if !self.has_begun || self.shared.config.settings.shards == ShardCount::ONE {
            self.lifecycle.deleted_by_others = counts.deleted_keyspaces();
        }
        self.distribute(now, &view, &mut changes)?;
        let mut ranges = std::mem::take(&mut changes.ranges);
        if changes.is_replaced {
            let known = self.ranges_here().into_iter().chain(self.ranges.on_disk());
            let Lifecycle { recovered, uninitialized, .. } = &self.lifecycle;
            ranges.extend(
                known
                    .chain(recovered.keys().chain(uninitialized.keys()).copied())
                    .chain(self.erasures.ranges()),
            );
            for placed in view.all_placed().map_err(state_error)? {
                ranges.remove(&placed.range.id());
                if self.owns(&placed) {
                    self.range_exists(now, &placed)?;
                }
            }
        }
        // N3: A copy must neither write nor expire the archives of its original.
        if !self.shared.config.relocation.is_of_original(&view).map_err(state_error)? {
            self.backups
                .handle_catalog(&view, changes.is_replaced, &self.ranges.led)
                .map_err(state_error)?;
        }
        for &sequencer in &changes.recovering {
            self.backups.range_changed(sequencer);
        }
        for range in ranges {
            self.backups.range_changed(range);
            match view.placed(range).map_err(state_error)? {
                Some(placed) => self.range_exists(now, &placed)?,
                None if view.was_deleted(range).map_err(state_error)? => self.delete(range),
                None => {}
            }
        }
        crate::jobs::handle_holds(&mut self.shared.holds, &view, changes.jobs())
            .map_err(state_error)?;
        self.lifecycle.next = counts.last_range + 1;
        let later =
            self.lifecycle.early.split_off(&RangeId(self.lifecycle.next.max(SYSTEM_RANGE.0 + 1)));
        for (from, envelope) in
            std::mem::replace(&mut self.lifecycle.early, later).into_values().flatten()
        {
            self.shared.store.receive(now, from, envelope)?;
        }

        Ok(())
    }

    fn owns(&self, placed: &Placed) -> bool {
        self.shared.config.settings.shards.of_descriptor(&placed.range) == self.shared.shard
    }

    fn range_exists(&mut self, now: Duration, placed: &Placed) -> Result<(), Fatal> {
        assert!(self.owns(placed), "a range lives in one shard");
        let range = placed.range.id();
        let placement = &placed.range.placement;
        self.moves.placement_changed(range);
        self.jobs.compactor.set_own(now, range, placed.keyspace.auto_compaction());
        let serves = self.serves(placement);
        let catalog = self.catalog();
        if let Some(turn) = self.turn(range) {
            turn.group.handle_records(placed, &catalog, &turn.shared.config)?;
            if (!serves || turn.group.is_corrupt) && std::mem::take(&mut turn.group.is_open) {
                turn.shared.output.moved.push(range);
            }
        }
        let own = placement.on(self.shared.config.node.0);
        let Some(own) = own.filter(|own| own.state() != ReplicaState::Removed) else {
            self.lifecycle.uninitialized.remove(&range);
            self.retire_replica(range, placement.generation, own.map(|own| own.id));
            return Ok(());
        };
        self.moves.unconverged.extend(placed.range.recovery.is_some().then_some(range));
        let has_none = placed.is_loading()
            || matches!(self.lifecycle.recovered.get(&range), Some(Recovered::Deleted))
            || self.erasures.is_running(range);
        if has_none || self.is_held_back(placed, own)? {
            return Ok(());
        }
        self.handle_splits_and_merges(now, placed);
        self.wake_for_new_limits(now, placed)?;
        self.erasures.forget(range);
        let id = ReplicaId::new(own.id).ok_or_else(|| state_error("a replica has the id 0"))?;
        let is_initial_member = placement.initial_member_ids().contains(&own.id);
        if let Some(replica) = self.shared.store.replica(range) {
            assert_eq!(replica.raft().id(), id, "a node has one replica of a range");
            self.moves.unconverged.extend(replica.raft().is_leader().then_some(range));
            self.shared.store.set_nodes(range, replicas::nodes_of(placement, Some(replica)));
            self.shared.store.prefer_leader(range, NodeId(placement.leader));
        } else if self.supports_unknown_leader(range, placement) {
            tracing::debug!(range = range.0, "a replica waits until the catalog names its leader");
        } else if self.waits_for_other_shards(placed)? {
            self.lifecycle.waiting_for_others.insert(range);
        } else if is_initial_member && self.waits_for_old_leases(now, placed)? {
            self.lifecycle.postponed.insert(range);
        } else if is_initial_member || self.may_add_uninitialized(range) {
            self.add_replica(now, placed, id)?;
            self.open_stored(now, range)?;
        }
        Ok(())
    }

    /// Wakes a range that this node leads, if its size may mean something else under the limits in its records.
    fn wake_for_new_limits(&mut self, now: Duration, placed: &Placed) -> Result<(), Fatal> {
        let range = placed.range.id();
        let Some(bytes) = self.ranges.size_while_hibernating(range) else { return Ok(()) };
        let limits = &self.shared.config.machine.limits;
        let quota_bytes = placed.keyspace.quota_in(&self.catalog(), limits).map_err(state_error)?;
        let matters = bytes > placed.keyspace.effective_range_bytes()
            || is_near_quota(bytes, quota_bytes)
            || placed.range.ends_space_alarm
            || placed.range.refusal() != Refusal::None;
        if matters && self.ranges.led.contains(&range) { self.wake(now, range) } else { Ok(()) }
    }

    /// Whether a replica must not start now, because it or its sequencer has crashed this node. Reports a quarantined one to the catalog.
    fn is_held_back(&mut self, placed: &Placed, own: &placement::Replica) -> Result<bool, Fatal> {
        let range = placed.range.id();
        let mut causes = vec![(range, own.retries)];
        if let Some(sequencer) =
            placed.range.sequencer().filter(|&sequencer| self.quarantine.has_crashed(sequencer))
        {
            let of_sequencer = self
                .placed(sequencer)?
                .and_then(|sequencer| sequencer.range.placement.on(own.node).copied());
            causes.push((sequencer, of_sequencer.map_or(0, |own| own.retries)));
        }
        let verdict = self.quarantine.verdict(range, &causes);
        if verdict == Verdict::Quarantine && !own.is_quarantined {
            let keyspace = &placed.keyspace.name;
            let generation = placed.range.placement.generation;
            tracing::error!(
                keyspace,
                range = range.0,
                "a replica is quarantined, because its keyspace has crashed this node twice"
            );
            self.moves.report(range, generation, RangeStep::Quarantined(own.id));
        }
        Ok(verdict != Verdict::Start && self.shared.store.replica(range).is_none())
    }

    /// Whether a replica on disk has promised its support to one that is newer than this placement. It must keep the promise,
    /// but the store could never end it without knowing the node.
    fn supports_unknown_leader(&self, range: RangeId, placement: &Placement) -> bool {
        let Some(Recovered::Replica(restored)) = self.lifecycle.recovered.get(&range) else {
            return false;
        };
        let support = restored.hard_state.leader_support;
        support.is_some_and(|support| {
            support.leader.get() >= placement::FIRST_REPLICA_ID + placement.created
        })
    }

    /// Whether another shard could still run a replica of a deleted keyspace with the same name.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn waits_for_other_shards(&self, placed: &Placed) -> Result<bool, Fatal> {
        // broken ReusesNameBeforeOtherShard: return Ok(false);
        let lags = self.lifecycle.deleted_by_others < self.shared.deleted_keyspaces;
        Ok(lags && self.catalog().was_used(&placed.keyspace.name).map_err(state_error)?)
    }

    /// Whether a deleted keyspace with the same name could still serve reads, with support that this node has promised.
    fn waits_for_old_leases(&self, now: Duration, placed: &Placed) -> Result<bool, Fatal> {
        let is_possible = self.shared.config.settings.reads == Reads::Lease
            && now < self.lifecycle.old_leases_until
            && !self.lifecycle.recovered.contains_key(&placed.range.id());
        Ok(is_possible && self.catalog().was_used(&placed.keyspace.name).map_err(state_error)?)
    }

    /// Whether the clients of this member should use its own replica.
    pub(crate) fn serves(&self, placement: &Placement) -> bool {
        placement.serving().any(|replica| replica.node == self.shared.config.node.0)
    }

    /// Whether the placement that has added a replica is in the state engine. Otherwise requests a memtable flush.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn may_add_uninitialized(&mut self, range: RangeId) -> bool {
        // broken AddsReplicaTooEarly: return true;
        let applied = self.catalog().applied().index;
        let durable = self.catalog_durable();
        let at = *self.lifecycle.uninitialized.entry(range).or_insert(applied);
        if at <= durable {
            return self.lifecycle.uninitialized.remove(&range).is_some();
        }
        self.lifecycle.needs_durable = self.lifecycle.needs_durable.max(at);
        false
    }

    /// Continues what waits for a memtable flush of the system range. The core calls this in each turn.
    pub(crate) fn handle_memtable_flushes(&mut self, now: Duration) {
        if !self.lifecycle.deleted.is_empty() {
            self.free_deleted();
        }
        if self.erasures.ranges().next().is_some() {
            self.erase_replicas();
        }
        for (&range, &at) in &self.lifecycle.uninitialized {
            if at <= self.catalog_durable() {
                self.shared.catalog_changes.ranges.insert(range);
            }
        }
        self.shared.catalog_changes.ranges.extend(self.quarantine.take_released());
        if self.lifecycle.old_leases_until <= now {
            self.shared.catalog_changes.ranges.append(&mut self.lifecycle.postponed);
        }
        if self.lifecycle.memtable_flush_at().is_some_and(|at| at <= now) {
            self.lifecycle.requested = (self.lifecycle.needs_durable, now + MEMTABLE_FLUSH_PAUSE);
            // The other shards ask with their reports.
            if self.shared.node.is_first() {
                self.write_soon(SYSTEM_RANGE);
            }
        }
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn add_replica(&mut self, now: Duration, placed: &Placed, id: ReplicaId) -> Result<(), Fatal> {
        let range = placed.range.id();
        let placement = &placed.range.placement;
        let priority = placed.priority();
        self.shared.store.set_priority(range, priority);
        if placed.keyspace.id() == KeyspaceId::DEFAULT && placed.range.sequencer().is_none() {
            self.lifecycle.default_range = Some(range);
        }
        let nodes = replicas::nodes_of(placement, None);
        let initial_members = replicas::initial_members(placement);
        let recovered = self.lifecycle.recovered.remove(&range);
        // broken BootstrapsReplicaAgain: let recovered = None;
        let is_bootstrapped = recovered.is_none() && initial_members.contains(id);
        // As in etcd, a member serves its old data without a quorum, because its replica ends only together with it.
        let may_have_moved = (!self.has_begun || recovered.is_some())
            && !placed.keyspace.rules.replicated_on_all_members;
        self.ranges.unconfirmed.extend(may_have_moved.then_some(range));
        let mut restored = match recovered {
            Some(Recovered::Replica(restored)) => {
                boot::with_initial_members(*restored, initial_members)
            }
            Some(Recovered::Deleted) => unreachable!("a deleted keyspace has no replica"),
            None if is_bootstrapped => self.begin_initial_member(range, initial_members)?,
            None => Restored::uninitialized(),
        };
        if restored.applied < restored.last_index {
            self.quarantine.replay_begins(range, restored.last_index);
        }
        if restored.applied.0 == 0 && placed.range.right_hand_replica_ids().contains(&id.get()) {
            self.shared.split_merge.right_hand_ranges.add(range);
        }
        // A leader that the placement no longer lists was erased, so it has no lease.
        restored.hard_state.leader_support.take_if(|support| !nodes.contains_key(&support.leader));
        let template = match priority {
            RangePriority::High => &self.shared.config.high_replica,
            RangePriority::Normal => &self.shared.config.replica,
        };
        let config = self.lifecycle.configs.entry((id, priority));
        let config = config.or_insert_with(|| {
            let mut own = template.clone();
            own.id = id;
            Arc::new(own)
        });
        let seed = template.seed ^ range.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut raft = raft::Raft::with_shared_config(now, Arc::clone(config), seed, restored)
            .map_err(|error| state_error(format!("keyspace {}: {error}", placed.keyspace.name)))?;
        let previous =
            RangeId(range.0.saturating_sub(self.shared.config.settings.shards.get() as u64));
        if let Some(previous) = self.shared.store.replica(previous) {
            raft.share_membership(previous.raft());
        }
        self.shared.store.add(range, raft, nodes);
        self.ranges.addresses.insert(range, Address::of_descriptor(&placed.range));
        self.shared.store.prefer_leader(range, NodeId(placement.leader));
        if is_bootstrapped && self.has_begun {
            self.shared.store.begin_range(now, range);
        }
        Ok(())
    }

    /// Begins the log of an initial member. The log of a copy begins after the data that this member has loaded.
    fn begin_initial_member(
        &mut self,
        range: RangeId,
        initial_members: Membership,
    ) -> Result<Restored, Fatal> {
        let mut position = Restored::BOOTSTRAPPED_AT;
        if self.ranges.partitions.contains(&partitions_of(range)[0]) {
            let limits = self.shared.limits(range).state;
            let loaded = boot::open_range(&self.engine, range, limits).map_err(state_error)?;
            let loaded = LogPosition::new(loaded.applied().index, loaded.applied().term);
            position = if loaded.index > position.index { loaded } else { position };
        }
        self.change_log(range, LogChange::Begin(position));
        Ok(boot::beginning_at(position, initial_members))
    }

    pub(crate) fn change_log(&mut self, range: RangeId, change: LogChange) {
        assert_ne!(range, SYSTEM_RANGE, "the system range always exists");
        self.lifecycle.log_changes.push((range, change));
        self.shared.store.request_write();
    }

    /// Stops the replica of a range, if there is one. Its pending requests fail with `error`.
    pub(crate) fn drop_replica(&mut self, range: RangeId, error: &Error) {
        if let Some(mut turn) = self.turn(range) {
            turn.fail_all(error);
        }
        self.drop_group(range);
        self.shared.store.remove(range);
        self.shared.pins.remove_range(range);
        self.shared.subscriptions.forget(range);

        self.ranges.forget(range);
        if self.quarantine.has_crashed(range) {
            for shard in
                self.shared.config.settings.shards.all().filter(|&shard| shard != self.shared.shard)
            {
                self.shared.writes.exchange.send(shard, SplitMessage::CrashesForgotten(range));
            }
        }
        self.quarantine.forget(range);
        self.shared.checks.forget(range);
        self.shared.holds.forget(range);
        self.shared.split_merge.right_hand_ranges.release(range);
        self.jobs.compactor.forget(range);
        self.lifecycle.recovered.remove(&range);
        self.shared.output.truncate.retain(|&(other, _)| other != range);
    }

    /// Whether the driver writes a snapshot, a copy or a split into the partitions of a range.
    pub(crate) fn is_written_to(&self, range: RangeId) -> bool {
        self.is_loading(range) || self.incoming.concerns(range) || self.backlog.is_lent(range)
    }

    /// The error for a request to a range of which this member has no usable replica.
    pub(crate) fn absent(&self, range: RangeId, origin: Origin) -> Error {
        match (self.catalog().was_deleted(range), origin) {
            (Ok(true), _) => Error::KeyspaceNotFound,
            (_, Origin::Peer(..)) => Error::NotLeader,
            (_, Origin::Local(_) | Origin::Router(_) | Origin::None) => Error::NoReplica,
        }
    }

    /// The placement of a range wants no data on this node. It may list a `removed` replica here.
    fn retire_replica(&mut self, range: RangeId, generation: u64, removed: Option<u64>) {
        let has_data = self.shared.store.replica(range).is_some()
            || self.lifecycle.recovered.contains_key(&range);
        match (self.erasures.stage(range), removed) {
            (Some(Stage::Erased), Some(id)) => {
                self.moves.report(range, generation, RangeStep::Erased(id))
            }
            (Some(Stage::Erased), None) => self.erasures.forget(range),
            (None, _) if has_data || removed.is_some() => {
                self.lifecycle.needs_durable = self.catalog().applied().index;
                self.erasures.begin(range, self.lifecycle.needs_durable);
                if let Some(mut turn) = self.turn(range) {
                    turn.hand_back_clients();
                }
            }
            _ => {}
        }
    }

    fn erase_replicas(&mut self) {
        let durable = self.catalog_durable();
        let mut erasures = std::mem::take(&mut self.erasures);
        let is_free = |range, stage| match stage {
            Stage::Erasing => {
                self.lifecycle.log_changes.is_empty() && !self.backlog.concerns(range)
            }
            _ => {
                let waits =
                    self.groups.get(range).is_some_and(|group| group.routes.has_forwarded());
                !waits && !self.is_written_to(range)
            }
        };
        let advanced = erasures.advance(durable, is_free);
        self.erasures = erasures;
        for (range, stage) in advanced {
            if stage == Stage::Erased {
                self.shared.catalog_changes.ranges.insert(range);
                continue;
            }
            if let Some(mut turn) = self.turn(range) {
                turn.hand_back_clients();
            }
            self.drop_replica(range, &Error::Timeout);
            self.change_log(range, LogChange::Forget);
            self.clear_partitions(range);
        }
    }

    fn delete(&mut self, range: RangeId) {
        self.drop_replica(range, &Error::KeyspaceNotFound);
        self.lifecycle.uninitialized.remove(&range);
        self.erasures.forget(range);
        self.moves.placement_changed(range);
        self.shared.output.deleted.push(range);
        self.shared.writes.router.forget(range);
        self.change_log(range, LogChange::Delete);
        self.lifecycle.needs_durable = self.catalog().applied().index;
        self.lifecycle.deleted.insert(range, self.lifecycle.needs_durable);
    }

    /// Frees the disk space of the keyspaces whose deletion is in the state engine.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn free_deleted(&mut self) {
        let durable = self.catalog_durable();
        // broken ForgetsReplicaTooEarly: let durable = u64::MAX;
        let is_free =
            |&(range, &at): &(&RangeId, &u64)| at <= durable && !self.is_written_to(*range);
        let free: Vec<_> =
            self.lifecycle.deleted.iter().filter(is_free).map(|(&id, _)| id).collect();
        for range in free {
            self.lifecycle.deleted.remove(&range);
            assert!(
                self.shared.store.replica(range).is_none(),
                "a deleted keyspace has no replica"
            );
            self.change_log(range, LogChange::Forget);
            self.clear_partitions(range);
        }
    }

    /// Passes a message to its replica. A message for a keyspace that this member does not know yet waits, because
    /// otherwise the first election would often need a second attempt.
    pub(crate) fn receive(
        &mut self,
        now: Duration,
        from: NodeId,
        envelope: Envelope,
    ) -> Result<(), Fatal> {
        let Lifecycle { next, early, .. } = &mut self.lifecycle;
        if envelope.range.0 < (*next).max(SYSTEM_RANGE.0 + 1)
            || has_data(&envelope)
            || early.len() >= EARLY_RANGES_MAX
        {
            return self.pass_to_replica(now, from, envelope);
        }
        let waiting = early.entry(envelope.range).or_default();
        if waiting.len() < EARLY_MESSAGES_MAX {
            waiting.push((from, envelope));
        }
        Ok(())
    }

    /// Most messages concern only consensus. The group needs a check if the commit index has changed, or if an
    /// acknowledgement may have ended a pin.
    fn pass_to_replica(
        &mut self,
        now: Duration,
        from: NodeId,
        envelope: Envelope,
    ) -> Result<(), Fatal> {
        let is_splitting = self.is_inheriting(envelope.range);
        let right_hand_ranges = &mut self.shared.split_merge.right_hand_ranges;
        let timeout = self.shared.config.replica.election_timeout;
        let Some(envelope) =
            right_hand_ranges.intercept(now, (from, envelope), is_splitting, timeout)
        else {
            return Ok(());
        };
        let range = envelope.range;
        let store = &mut self.shared.store;
        let committed =
            |store: &multiraft::Store| store.replica(range).map(|own| own.raft().committed());
        let before = committed(store);
        store.receive(now, from, envelope)?;
        if committed(store) != before || self.shared.pins.is_pinned(range) {
            self.stepped.insert(range);
        }
        Ok(())
    }
}

fn has_data(envelope: &Envelope) -> bool {
    let Body::Append { entries, .. } = &envelope.message.body else { return false };
    entries.iter().any(|entry| !matches!(entry.payload, Payload::Empty))
}
