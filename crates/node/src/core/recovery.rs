//! Gives a range a quorum again after most of its voters are lost for ever.
//!
//! The operator's command asks the remaining replicas for their logs, and sends [`Input::Recover`](super::Input::Recover)
//! to the most recent one. See [`raft::Raft::remove_by_force`] for what may be lost.

use std::time::Duration;

use bytes::Bytes;
use etcd::Error;
use mvcc::engine::Engine;
use raft::ReplicaId;
use store::{NodeId, RangeId};

use super::replicas::node_of;
use super::{Core, Fatal, Token};

impl<E: Engine> Core<E> {
    pub(super) fn recover(
        &mut self,
        now: Duration,
        range: RangeId,
        token: Token,
        lost: &[NodeId],
    ) -> Result<(), Fatal> {
        self.shared.observe_nodes(now);
        let result = self.prepare_recovery(range, lost);
        if let Ok(Some((replicas, context))) = &result {
            tracing::warn!(
                range = range.0,
                "removing the lost replicas of a range without a quorum"
            );
            let raft = self.shared.store.raft_mut(range).expect("this member has a replica");
            raft.remove_by_force(now, replicas, context.clone());
            raft.step(now, raft::Input::Campaign)?;
        }
        self.shared.output.ready.push((token, result.map(drop)));
        Ok(())
    }

    /// The replicas to remove, and the write batch for this change. `None` if the range does not need them.
    fn prepare_recovery(
        &self,
        range: RangeId,
        lost: &[NodeId],
    ) -> Result<Option<(Vec<ReplicaId>, Bytes)>, Error> {
        let nodes = &self.shared.nodes;
        if lost.iter().any(|&node| nodes.is_up(node)) {
            return Err(Error::NodeIsRunning);
        }
        let has_data = |own: &&store::Replica| !own.raft().membership().voters.is_empty();
        let replica = self.shared.store.replica(range).filter(|_| !self.erasures.is_running(range));
        let replica = replica.filter(has_data).ok_or(Error::NoReplica)?;
        let is_lost = |id: ReplicaId| {
            let node = node_of(replica, id);
            id != replica.raft().id() && (lost.contains(&node) || nodes.get(node).is_none())
        };
        if replica.raft().is_quorum(|id| !is_lost(id)) {
            return Ok(None);
        }
        // Entries that are not applied yet may add replicas.
        let known = replica.raft().membership().members().into_iter();
        let replicas = known.chain(replica.nodes().map(|(id, _)| id)).filter(|&id| is_lost(id));
        let mut replicas: Vec<ReplicaId> = replicas.collect();
        if range != self.shared.config.system_range {
            return Ok(Some((replicas, Bytes::new())));
        }
        replicas.extend(lost.iter().filter_map(|node| ReplicaId::new(node.0)));
        let members: Vec<u64> = replicas.iter().map(|id| id.get()).collect();
        Ok(Some((replicas, self.machine().without(&members, replica.raft().term().next().0)?)))
    }
}
