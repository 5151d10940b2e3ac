//! The replica of one range on this store.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raft::{Raft, ReplicaId};

use crate::types::NodeId;

/// The number of different lists that [`NodeLists`] remembers.
const SHARED_LISTS_MAX: usize = 64;

/// The nodes of all members of a group, ordered by replica.
type NodeList = Arc<[(ReplicaId, NodeId)]>;

/// The latest different lists. Most ranges have one of a few, and every message needs one, so sharing them keeps them in the
/// cache of the processor.
#[derive(Default)]
pub(crate) struct NodeLists(VecDeque<NodeList>);

impl NodeLists {
    pub(crate) fn share(&mut self, nodes: BTreeMap<ReplicaId, NodeId>) -> NodeList {
        let new: NodeList = nodes.into_iter().collect();
        if let Some(known) = self.0.iter().find(|known| **known == new) {
            return Arc::clone(known);
        }
        self.0.push_front(Arc::clone(&new));
        self.0.truncate(SHARED_LISTS_MAX);
        new
    }
}

/// A member of a range's Raft group on this store.
pub struct Replica {
    pub(crate) raft: Raft,
    pub(crate) nodes: NodeList,
    /// The replica's deadline in the store's set of deadlines.
    pub(crate) deadline: Option<Duration>,
    /// The node that campaigns first, if it is available.
    pub(crate) preferred: Option<NodeId>,
}

impl Replica {
    pub(crate) fn new(raft: Raft, nodes: NodeList) -> Replica {
        Replica { raft, nodes, deadline: None, preferred: None }
    }

    /// The state of the consensus core.
    #[must_use]
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The node of a member of the group.
    #[must_use]
    pub fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        node_in(&self.nodes, replica)
    }

    /// All known members of the group with their nodes. They may include removed ones.
    pub fn nodes(&self) -> impl Iterator<Item = (ReplicaId, NodeId)> {
        self.nodes.iter().copied()
    }

    /// The replicas of the group on `node`. They may include removed ones that have sent a message.
    pub fn on(&self, node: NodeId) -> impl Iterator<Item = ReplicaId> {
        self.nodes.iter().filter(move |&&(_, on)| on == node).map(|&(replica, _)| replica)
    }

    /// Adds the node of a replica if it is not known yet.
    pub(crate) fn meet(&mut self, replica: ReplicaId, node: NodeId) {
        if let Err(at) = self.nodes.binary_search_by_key(&replica, |&(id, _)| id) {
            let mut nodes = self.nodes.to_vec();
            nodes.insert(at, (replica, node));
            self.nodes = nodes.into();
        }
    }
}

/// Finds the node of `replica` in an ordered list.
pub(crate) fn node_in(nodes: &[(ReplicaId, NodeId)], replica: ReplicaId) -> Option<NodeId> {
    let at = nodes.binary_search_by_key(&replica, |&(id, _)| id).ok()?;
    nodes.get(at).map(|&(_, node)| node)
}
