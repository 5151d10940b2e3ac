//! Translates between the ids of replicas, which consensus uses, and those of their nodes.
//!
//! A replica has an id of its own within its range. The store knows the node of each. The founders of a keyspace number
//! their replicas from [`FIRST_FOUNDER`]. All other replicas begin and end together with their member, so they take its id.
//!
//! INVARIANT: A range never uses an id for a second replica, because the new one could repeat a vote of the old one. The
//! ids of removed members stay in the state, and are refused for new members.

use std::collections::BTreeMap;

use etcd::Keyspace;
use mvcc::engine::Engine;
use raft::{Membership, ReplicaId};
use store::{NodeId, Replica};

use super::group::Turn;

/// The id of the first replica of a keyspace. It is short in messages, and differs from the ids of members, which are
/// hashes of 64 bits, or numbers from 1 in tests.
pub(crate) const FIRST_FOUNDER: u64 = 101;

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

/// The first replicas of a keyspace, with their nodes.
pub(crate) fn founders(keyspace: &Keyspace) -> BTreeMap<ReplicaId, NodeId> {
    let ids = (FIRST_FOUNDER..).filter_map(ReplicaId::new);
    ids.zip(keyspace.founders.iter().map(|&id| NodeId(id))).collect()
}

/// The id of the replica that a node has of a keyspace.
pub(crate) fn replica_of(keyspace: &Keyspace, node: NodeId) -> ReplicaId {
    let founder = founders(keyspace).into_iter().find_map(|(id, on)| (on == node).then_some(id));
    founder.or(ReplicaId::new(node.0)).expect("members have ids other than 0")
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

    /// Tells the store the nodes of a new membership. It keeps those that [`node_of`] cannot derive.
    pub(super) fn set_nodes(&mut self, membership: &Membership) {
        let known = self.shared.replica(self.group.range).nodes();
        let members = membership.members().into_iter().map(|id| (id, self.node_of(id)));
        let nodes = known.filter(|(id, node)| id.get() != node.0).chain(members).collect();
        self.shared.store.set_nodes(self.group.range, nodes);
    }
}
