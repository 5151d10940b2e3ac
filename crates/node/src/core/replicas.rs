//! Translates between the ids of replicas, which consensus uses, and those of their nodes.
//!
//! A replica has an id of its own within its range. The store knows the node of each. In the system range, a replica
//! begins and ends together with its member, so it has the id of that member, as in older versions.
//!
//! INVARIANT: A range never uses an id for a second replica, because the new one could repeat a vote of the old one. The
//! ids of removed members stay in the state, and are refused for new members. Other ranges do not add replicas yet.

use std::collections::BTreeMap;

use mvcc::engine::Engine;
use raft::{Membership, ReplicaId};
use store::{NodeId, Replica};

use super::group::Turn;

/// The node of a replica. A replica that the store does not know belongs to a new or removed member.
#[cfg_attr(feature = "broken", broken::variants)]
pub(super) fn node_of(own: &Replica, id: ReplicaId) -> NodeId {
    // broken ConfusesReplicaAndNode: return NodeId(id.get());
    own.node_of(id).unwrap_or(NodeId(id.get()))
}

/// The nodes of replicas that have the ids of their members.
pub(super) fn of_members(membership: &Membership) -> BTreeMap<ReplicaId, NodeId> {
    membership.members().into_iter().map(|id| (id, NodeId(id.get()))).collect()
}

impl<E: Engine> Turn<'_, E> {
    pub(super) fn node_of(&self, id: ReplicaId) -> NodeId {
        node_of(self.shared.replica(self.group.range), id)
    }

    /// The replica on a node that belongs to the current membership.
    pub(super) fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        let own = self.shared.replica(self.group.range);
        own.on(node).find(|&id| own.raft().membership().contains(id))
    }

    /// Tells the store the nodes of a new membership.
    pub(super) fn set_nodes(&mut self, membership: &Membership) {
        let nodes = membership.members().into_iter().map(|id| (id, self.node_of(id))).collect();
        self.shared.store.set_nodes(self.group.range, nodes);
    }
}
