//! Creates and removes replicas, as the list of keyspaces in the system range changes.
//!
//! A member has a replica of each keyspace whose placement names it. The *founders* of a keyspace begin with the same log and
//! elect a leader. Later replicas begin blank, until the leader adds them (`moves`) and sends a snapshot. `erase` describes
//! how replicas end when they move.
//!
//! After a restart, the system range replays its log, so this member may see the same creation or deletion again:
//!
//! | the log of the keyspace | when the list has the keyspace |
//! |---|---|
//! | does not exist | The member creates the replica. |
//! | exists | The replica continues with this log. It does not run before, because its founders are unknown. |
//! | is a *tombstone* | The member creates no replica, because it has applied the deletion before. |
//!
//! INVARIANT: A member forgets the log of a keyspace only when the deletion is in its state engine. Until then, a replay
//! could create the replica again, without its votes and entries.
//!
//! INVARIANT: A member creates a blank replica only when its placement is in the state engine. Until then, a replay could
//! show an earlier replica of the same range as removed, and the member would erase the data of the new one.
//!
//! INVARIANT: The tombstone precedes all writes of later keyspaces in the shared log. So when a keyspace has a leader, a
//! deleted one with the same name has no quorum, even after restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use etcd::{Error, Keyspace, KeyspacePhase, Keyspaces};
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use placement::{Placement, ReplicaState};
use raft::{Body, LogPosition, Membership, Payload, ReplicaId, Restored};
use store::{Envelope, NodeId, RangeId};

use super::ranges::state_error;
use super::{Core, Fatal, ImportTarget, LogChange, Origin, Token, replicas};
use crate::boot::{self, Recovered, partitions_of};

/// The limits for messages that wait for the creation of their replica: the number of ranges, and of messages for each.
const EARLY_RANGES_MAX: usize = 1024;
const EARLY_MESSAGES_MAX: usize = 8;

/// The minimum time between two checkpoints for which replicas wait.
const CHECKPOINT_PAUSE: Duration = Duration::from_millis(100);

/// See the module.
#[derive(Default)]
pub(super) struct Lifecycle {
    /// What the start has found on disk for keyspaces that have no replica yet.
    pub(super) recovered: BTreeMap<RangeId, Recovered>,
    /// The id that the next keyspace will have.
    next: u64,
    /// Messages for later keyspaces. Their creation is committed, and will soon be applied here, too.
    early: BTreeMap<RangeId, Vec<(NodeId, Envelope)>>,
    /// Deleted keyspaces that still use disk space, each with an index of the system range that includes the deletion.
    deleted: BTreeMap<RangeId, u64>,
    /// Blank replicas to create, each with an index of the system range that includes its placement.
    blank: BTreeMap<RangeId, u64>,
    /// Replicas wait until the state engine has the system range up to this index.
    pub(super) needs_durable: u64,
    /// The index that the last such checkpoint included, and when the next one may begin.
    requested: (u64, Duration),
    /// The keyspaces whose data the driver is loading.
    loading: BTreeSet<RangeId>,
    /// Changes for the next write to the log, in order.
    pub(super) log_changes: Vec<(RangeId, LogChange)>,
    /// The settings for each id that a replica on this member has. The replicas share them to save memory.
    configs: BTreeMap<ReplicaId, Arc<raft::Config>>,
}

impl Lifecycle {
    pub(super) fn has_had_keyspaces(&self) -> bool {
        self.next > RangeId::FIRST.0 + 1
    }

    /// When to request the next checkpoint.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        (self.needs_durable > self.requested.0).then_some(self.requested.1)
    }
}

/// The changes of the list that the core has not followed yet.
#[derive(Default)]
pub(super) struct ListChanges {
    pub(super) ids: BTreeSet<u64>,
    /// Any keyspace may have changed, after a start or a snapshot.
    pub(super) is_replaced: bool,
}

impl<E: Engine> Core<E> {
    /// The record of a keyspace, as far as this member has applied the system range.
    pub(super) fn keyspace(&self, range: RangeId) -> Result<Option<Keyspace>, Fatal> {
        Keyspaces(&self.machine().view()).by_id(range.0).map_err(state_error)
    }

    /// Creates, changes and removes replicas according to the changes of the list.
    pub(super) fn follow_keyspaces(&mut self, now: Duration) -> Result<(), Fatal> {
        let ListChanges { mut ids, is_replaced } = std::mem::take(&mut self.shared.list_changes);
        if ids.is_empty() && !is_replaced {
            return Ok(());
        }
        let view = self.machine().view();
        let list = Keyspaces(&view);
        if is_replaced {
            let known = self.ranges_here().into_iter().chain(self.ranges.on_disk());
            let Lifecycle { recovered, blank, .. } = &self.lifecycle;
            let pending =
                recovered.keys().chain(blank.keys()).copied().chain(self.erasures.ranges());
            ids.extend(known.chain(pending).map(|range| range.0));
            for keyspace in list.all().map_err(state_error)? {
                ids.remove(&keyspace.id);
                self.keyspace_exists(now, &keyspace)?;
            }
        }
        for id in ids {
            match list.by_id(id).map_err(state_error)? {
                Some(keyspace) => self.keyspace_exists(now, &keyspace)?,
                None if list.was_deleted(id).map_err(state_error)? => self.delete(RangeId(id)),
                None => {}
            }
        }
        self.controller.is_outdated = true;
        self.lifecycle.next = list.next_id().map_err(state_error)?;
        let later = self.lifecycle.early.split_off(&RangeId(self.lifecycle.next));
        for (from, envelope) in
            std::mem::replace(&mut self.lifecycle.early, later).into_values().flatten()
        {
            self.shared.store.receive(now, from, envelope)?;
        }
        // The store may have output now.
        self.touched.insert(self.shared.config.system_range);
        Ok(())
    }

    fn keyspace_exists(&mut self, now: Duration, keyspace: &Keyspace) -> Result<(), Fatal> {
        let (range, placement) = (RangeId(keyspace.id), &keyspace.placement);
        self.moves.placement_changed(range);
        let serves = self.serves(placement);
        if let Some(turn) = self.turn(range) {
            turn.group.machine.set_quota(quota_of(keyspace));
            if !serves && std::mem::take(&mut turn.group.is_open) {
                turn.shared.output.moved.push(range);
            }
            if std::mem::replace(&mut turn.group.rate_limit, keyspace.rate_limit)
                != keyspace.rate_limit
            {
                self.touched.insert(range);
            }
        }
        let own = placement.on(self.shared.config.node.0);
        let Some(own) = own.filter(|own| own.state() != ReplicaState::Removed) else {
            self.lifecycle.blank.remove(&range);
            self.has_no_place(range, placement.generation, own.map(|own| own.id));
            return Ok(());
        };
        let has_none = keyspace.phase() == KeyspacePhase::Loading
            || matches!(self.lifecycle.recovered.get(&range), Some(Recovered::Deleted))
            || self.erasures.is_running(range);
        if has_none {
            return Ok(());
        }
        self.erasures.forget(range);
        let id = ReplicaId::new(own.id).ok_or_else(|| state_error("a replica has the id 0"))?;
        if let Some(replica) = self.shared.store.replica(range) {
            assert_eq!(replica.raft().id(), id, "a node has one replica of a range");
            self.moves.unsettled.extend(replica.raft().is_leader().then_some(range));
            self.shared.store.set_nodes(range, replicas::nodes_of(placement, Some(replica)));
            self.shared.store.prefer_leader(range, NodeId(placement.leader));
        } else if placement.founder_ids().contains(&own.id) || self.may_add_blank(range) {
            self.add_replica(now, keyspace, id)?;
            self.open_stored(now, range)?;
        }
        Ok(())
    }

    /// Whether the clients of this member should use its own replica.
    pub(super) fn serves(&self, placement: &Placement) -> bool {
        placement.serving().any(|replica| replica.node == self.shared.config.node.0)
    }

    /// Whether the placement that has added a replica is in the state engine. Otherwise requests a checkpoint.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn may_add_blank(&mut self, range: RangeId) -> bool {
        // broken AddsReplicaTooEarly: return true;
        let state = self.machine().state();
        let (applied, durable) = (state.applied().index, state.durable().index);
        let at = *self.lifecycle.blank.entry(range).or_insert(applied);
        if at <= durable {
            return self.lifecycle.blank.remove(&range).is_some();
        }
        self.lifecycle.needs_durable = self.lifecycle.needs_durable.max(at);
        false
    }

    /// Continues what waits for a checkpoint of the system range. The core calls this in each turn.
    pub(super) fn follow_checkpoints(&mut self, now: Duration) {
        self.free_deleted();
        self.erase_replicas();
        let durable = self.machine().state().durable().index;
        let ready = self.lifecycle.blank.iter().filter(|&(_, &at)| at <= durable);
        self.shared.list_changes.ids.extend(ready.map(|(range, _)| range.0));
        if self.lifecycle.next_deadline().is_some_and(|at| at <= now) {
            self.lifecycle.requested = (self.lifecycle.needs_durable, now + CHECKPOINT_PAUSE);
            self.write_soon(self.shared.config.system_range);
        }
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn add_replica(
        &mut self,
        now: Duration,
        keyspace: &Keyspace,
        id: ReplicaId,
    ) -> Result<(), Fatal> {
        let (range, placement) = (RangeId(keyspace.id), &keyspace.placement);
        let (nodes, founders) =
            (replicas::nodes_of(placement, None), replicas::founders(placement));
        let recovered = self.lifecycle.recovered.remove(&range);
        // broken FoundsReplicaAgain: let recovered = None;
        let is_founded = recovered.is_none() && founders.contains(id);
        self.ranges.unconfirmed.extend((!self.has_begun || recovered.is_some()).then_some(range));
        let mut restored = match recovered {
            Some(Recovered::Replica(restored)) => boot::with_founders(*restored, founders),
            Some(Recovered::Deleted) => unreachable!("a deleted keyspace has no replica"),
            None if is_founded => self.found(range, founders)?,
            None => Restored::blank(),
        };
        // The store could not end the support for a leader on an unknown node. Only range leases rely on this support, and
        // keyspaces have none.
        restored.hard_state.leader_support.take_if(|support| !nodes.contains_key(&support.leader));
        let template = &self.shared.config.replica;
        let config = self.lifecycle.configs.entry(id);
        let config = config.or_insert_with(|| Arc::new(raft::Config { id, ..template.clone() }));
        let seed = template.seed ^ range.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut raft = raft::Raft::with_shared_config(now, Arc::clone(config), seed, restored)
            .map_err(|error| state_error(format!("keyspace {}: {error}", keyspace.name)))?;
        if let Some(previous) = self.shared.store.replica(RangeId(range.0 - 1)) {
            raft.share_membership(previous.raft());
        }
        self.shared.store.add(range, raft, nodes);
        self.shared.store.prefer_leader(range, NodeId(placement.leader));
        if is_founded && self.has_begun {
            self.shared.store.begin_range(now, range);
        }
        Ok(())
    }

    /// Begins the log of a founder. The log of a copy begins after the data that this member has loaded.
    fn found(&mut self, range: RangeId, founders: Membership) -> Result<Restored, Fatal> {
        let mut position = Restored::FOUNDED_AT;
        if self.ranges.partitions.contains(&partitions_of(range)[0]) {
            let limits = self.shared.limits(range).state;
            let loaded = boot::open_range(&self.engine, range, limits).map_err(state_error)?;
            let loaded = LogPosition::new(loaded.applied().index, loaded.applied().term);
            position = if loaded.index > position.index { loaded } else { position };
        }
        self.change_log(range, LogChange::Begin(position));
        Ok(boot::beginning_at(position, founders))
    }

    pub(super) fn change_log(&mut self, range: RangeId, change: LogChange) {
        assert_ne!(range, self.shared.config.system_range, "the system range always exists");
        self.lifecycle.log_changes.push((range, change));
        self.shared.store.request_write();
    }

    /// Stops the replica of a range, if there is one. Its pending requests fail with `error`.
    pub(super) fn drop_replica(&mut self, range: RangeId, error: &Error) {
        if let Some(mut turn) = self.turn(range) {
            turn.fail_all(error);
        }
        self.drop_group(range);
        self.shared.store.remove(range);
        self.shared.pins.remove_range(range);
        self.shared.nodes.behind.remove(range);
        self.ranges.forget(range);
        self.lifecycle.recovered.remove(&range);
        self.shared.output.truncate.retain(|&(other, _)| other != range);
    }

    /// Whether the driver writes a snapshot or a copy into the partitions of a range.
    pub(super) fn is_written_to(&self, range: RangeId) -> bool {
        self.lifecycle.loading.contains(&range) || self.incoming.concerns(range)
    }

    /// The error for a request to a range of which this member has no usable replica.
    pub(super) fn absent(&self, range: RangeId, origin: Origin) -> Error {
        match (Keyspaces(&self.machine().view()).was_deleted(range.0), origin) {
            (Ok(true), _) => Error::KeyspaceNotFound,
            (_, Origin::Peer(..)) => Error::NotLeader,
            (_, Origin::Local(_) | Origin::None) => Error::NoReplica,
        }
    }

    fn delete(&mut self, range: RangeId) {
        self.drop_replica(range, &Error::KeyspaceNotFound);
        self.lifecycle.blank.remove(&range);
        self.erasures.forget(range);
        self.moves.placement_changed(range);
        self.shared.output.deleted.push(range);
        self.change_log(range, LogChange::Delete);
        self.lifecycle.deleted.insert(range, self.machine().applied().index);
        self.write_soon(self.shared.config.system_range);
    }

    /// Frees the disk space of the keyspaces whose deletion is in the state engine.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn free_deleted(&mut self) {
        let durable = self.machine().state().durable().index;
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
    pub(super) fn receive(
        &mut self,
        now: Duration,
        from: NodeId,
        envelope: Envelope,
    ) -> Result<(), Fatal> {
        let Lifecycle { next, early, .. } = &mut self.lifecycle;
        if envelope.range.0 < *next || has_data(&envelope) || early.len() >= EARLY_RANGES_MAX {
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
        let (range, store) = (envelope.range, &mut self.shared.store);
        let committed =
            |store: &store::Store| store.replica(range).map(|own| own.raft().committed());
        let before = committed(store);
        store.receive(now, from, envelope)?;
        if committed(store) != before || self.has_pin(range) {
            self.stepped.insert(range);
        }
        Ok(())
    }

    /// Allows the driver to load the data of a new keyspace, unless it was deleted meanwhile.
    pub(super) fn load_begins(&mut self, range: RangeId, token: Token) -> Result<(), Fatal> {
        let is_loading = |keyspace: Keyspace| keyspace.phase() == KeyspacePhase::Loading;
        let may_load =
            self.keyspace(range)?.is_some_and(is_loading) && self.lifecycle.loading.insert(range);
        let target = may_load.then(|| {
            let [number, _] = partitions_of(range);
            self.ranges.partitions.insert(number);
            let partition = Arc::new(Partition::new(Arc::clone(&self.engine), number));
            ImportTarget { partition, limits: self.shared.limits(range).state }
        });
        self.shared.output.imports.push((token, target));
        Ok(())
    }

    pub(super) fn load_ended(&mut self, range: RangeId) {
        let was_loading = self.lifecycle.loading.remove(&range);
        assert!(was_loading, "the core has permitted this load");
        self.engine_changes();
    }
}

pub(super) fn quota_of(keyspace: &Keyspace) -> Option<u64> {
    Some(keyspace.quota_bytes).filter(|&bytes| bytes > 0)
}

fn has_data(envelope: &Envelope) -> bool {
    let Body::Append { entries, .. } = &envelope.message.body else { return false };
    entries.iter().any(|entry| !matches!(entry.payload, Payload::Empty))
}
