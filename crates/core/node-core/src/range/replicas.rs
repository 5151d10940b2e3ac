//! Translates between the ids of replicas, which consensus uses, and those of their nodes.
//!
//! A replica of a keyspace has an id of its own within its range, and the placement names its node. A replica of the system
//! range begins and ends together with its member, so it takes the id of this member.
//!
//! INVARIANT: A range never uses an id for a second replica, because the new one could repeat a vote of the old one. The
//! ids of removed members stay in the state, and are refused for new members.

use std::collections::BTreeMap;

use catalog::SYSTEM_RANGE;
use multiraft::{NodeId, Replica};
use mvcc::engine::Engine;
use placement::Placement;
use raft::{Membership, ReplicaId};

use crate::range::Turn;

/// The node of a replica. If the store does not know a replica of a keyspace yet, the result is the id of no node.
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn node_of(own: &Replica, id: ReplicaId) -> NodeId {
    // broken ConfusesReplicaAndNode: return NodeId(id.get());
    own.node_of(id).unwrap_or(NodeId(id.get()))
}

/// The nodes of replicas that have the ids of their members.
pub(crate) fn of_members(membership: &Membership) -> BTreeMap<ReplicaId, NodeId> {
    membership.members().into_iter().map(|id| (id, NodeId(id.get()))).collect()
}

/// The membership with which the range of a keyspace has begun.
pub fn initial_members(placement: &Placement) -> Membership {
    Membership::of_voters(placement.initial_member_ids().filter_map(ReplicaId::new))
}

/// The nodes of the replicas in a placement. `own` adds those that the placement lacks, but that this replica still or
/// already deals with.
pub(crate) fn nodes_of(
    placement: &Placement,
    own: Option<&Replica>,
) -> BTreeMap<ReplicaId, NodeId> {
    let listed = placement.replicas.iter();
    let listed = listed.filter_map(|one| Some((ReplicaId::new(one.id)?, NodeId(one.node))));
    let known = own.into_iter().flat_map(|own| {
        let is_new = |id: ReplicaId| id.get() >= placement::FIRST_REPLICA_ID + placement.created;
        own.nodes().filter(move |&(id, _)| {
            is_new(id) || own.raft().membership().contains(id) || own.raft().leader() == Some(id)
        })
    });
    known.chain(listed).collect()
}

impl<E: Engine> Turn<'_, E> {
    pub(crate) fn node_of(&self, id: ReplicaId) -> NodeId {
        node_of(self.shared.replica(self.group.range), id)
    }

    /// The replica on a node that belongs to the current membership.
    pub(crate) fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        let own = self.shared.replica(self.group.range);
        own.on(node).find(|&id| own.raft().membership().contains(id))
    }

    /// Tells the store the nodes of a new membership of the system range.
    pub(crate) fn set_nodes(&mut self, membership: &Membership) {
        if self.group.range != SYSTEM_RANGE {
            return;
        }
        let nodes = of_members(membership);
        self.shared.store.set_nodes(self.group.range, nodes);
    }
}
