//! Creates and removes replicas, as the list of keyspaces in the system range changes.
//!
//! Every member has a replica of each keyspace. The *founders* of a keyspace begin with the same log and elect a leader.
//! Other members begin with a blank replica, until the leader adds it (`placement`) and sends a snapshot.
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
//! INVARIANT: The tombstone precedes all writes of later keyspaces in the shared log. So when a keyspace has a leader, a
//! deleted one with the same name has no quorum, even after restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use etcd::{Error, Keyspace, KeyspacePhase, Keyspaces};
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use raft::{Body, LogPosition, Membership, Payload, ReplicaId, Restored};
use store::{Envelope, NodeId, RangeId};

use super::ranges::state_error;
use super::{Core, Fatal, ImportTarget, LogChange, Token, replicas};
use crate::boot::{self, Recovered, partitions_of};

/// The limits for messages that wait for the creation of their replica: the number of ranges, and of messages for each.
const EARLY_RANGES_MAX: usize = 1024;
const EARLY_MESSAGES_MAX: usize = 8;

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
    /// The keyspaces whose data the driver is loading.
    loading: BTreeSet<RangeId>,
    /// Changes for the next write to the log, in order.
    pub(super) log_changes: Vec<(RangeId, LogChange)>,
    /// The settings for each id that a replica on this member has. The replicas share them to save memory.
    configs: BTreeMap<ReplicaId, Arc<raft::Config>>,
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
            ids.extend(known.chain(self.lifecycle.recovered.keys().copied()).map(|range| range.0));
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
        let range = RangeId(keyspace.id);
        if let Some(turn) = self.turn(range) {
            turn.group.machine.set_quota(quota_of(keyspace));
        }
        let has_none = keyspace.phase() == KeyspacePhase::Loading
            || matches!(self.lifecycle.recovered.get(&range), Some(Recovered::Deleted));
        if has_none || self.shared.store.replica(range).is_some() {
            return Ok(());
        }
        self.add_replica(now, keyspace)?;
        self.open_stored(now, range)
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn add_replica(&mut self, now: Duration, keyspace: &Keyspace) -> Result<(), Fatal> {
        let (range, node) = (RangeId(keyspace.id), self.shared.config.node);
        let mut nodes = replicas::founders(keyspace);
        let founders = Membership::of_voters(nodes.keys().copied());
        let id = replicas::replica_of(keyspace, node);
        let recovered = self.lifecycle.recovered.remove(&range);
        // broken FoundsReplicaAgain: let recovered = None;
        let is_founded = recovered.is_none() && founders.contains(id);
        let restored = match recovered {
            Some(Recovered::Replica(restored)) => boot::with_founders(*restored, founders),
            Some(Recovered::Deleted) => unreachable!("a deleted keyspace has no replica"),
            None if is_founded => self.found(keyspace, founders)?,
            None => Restored::blank(),
        };
        for (id, node) in replicas::of_members(&restored.membership) {
            nodes.entry(id).or_insert(node);
        }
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
        if is_founded && self.has_begun {
            self.shared.store.begin_range(now, range);
        }
        Ok(())
    }

    /// Begins the log of a founder. The log of a copy begins after the data that this member has loaded.
    fn found(&mut self, keyspace: &Keyspace, founders: Membership) -> Result<Restored, Fatal> {
        let range = RangeId(keyspace.id);
        let mut position = Restored::FOUNDED_AT;
        if keyspace.phase() == KeyspacePhase::Replicating {
            let limits = self.shared.limits(range).state;
            let loaded = boot::open_range(&self.engine, range, limits).map_err(state_error)?;
            position = LogPosition::new(loaded.applied().index, loaded.applied().term);
        }
        self.change_log(range, LogChange::Begin(position));
        Ok(boot::beginning_at(position, founders))
    }

    fn change_log(&mut self, range: RangeId, change: LogChange) {
        assert_ne!(range, self.shared.config.system_range, "the system range always exists");
        self.lifecycle.log_changes.push((range, change));
        self.shared.store.request_write();
    }

    /// Stops the replica of a deleted keyspace, if there is one.
    fn delete(&mut self, range: RangeId) {
        if let Some(mut turn) = self.turn(range) {
            turn.fail_all(&Error::KeyspaceNotFound);
        }
        self.drop_group(range);
        self.shared.store.remove(range);
        self.shared.pins.remove_range(range);
        self.ranges.forget(range);
        self.lifecycle.recovered.remove(&range);
        self.shared.output.truncate.retain(|&(other, _)| other != range);
        self.shared.output.deleted.push(range);
        self.change_log(range, LogChange::Delete);
        self.lifecycle.deleted.insert(range, self.machine().applied().index);
        self.write_soon(self.shared.config.system_range);
    }

    /// Frees the disk space of the keyspaces whose deletion is in the state engine.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn free_deleted(&mut self) {
        let durable = self.machine().state().durable().index;
        // broken ForgetsReplicaTooEarly: let durable = u64::MAX;
        let Lifecycle { deleted, loading, .. } = &self.lifecycle;
        let is_free = |&(range, &at): &(&RangeId, &u64)| {
            at <= durable && !loading.contains(range) && !self.incoming.concerns(*range)
        };
        let free: Vec<RangeId> = deleted.iter().filter(is_free).map(|(&range, _)| range).collect();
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
            // An acknowledgement can end a pin.
            self.stepped.insert(envelope.range);
            return Ok(self.shared.store.receive(now, from, envelope)?);
        }
        let waiting = early.entry(envelope.range).or_default();
        if waiting.len() < EARLY_MESSAGES_MAX {
            waiting.push((from, envelope));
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
