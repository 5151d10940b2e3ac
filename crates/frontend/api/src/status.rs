//! What a node reports about itself and about its replica of a keyspace.

use node::Handle;

/// The role of this node in the Raft group of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// The cluster id that the clients of the keyspace see.
    pub cluster_id: u64,
    /// The id of the member.
    pub member_id: u64,
    /// The node's current term.
    pub term: u64,
    /// The leader, if the node knows one.
    pub leader: Option<u64>,
    /// Whether the node is a learner, which does not vote.
    pub is_learner: bool,
    /// Whether the node refuses writes that make the state grow, because its disk is full or those of too many others
    /// are.
    pub is_disk_full: bool,
}

impl RaftStatus {
    pub(crate) fn of(node: &Handle) -> Self {
        let member = node.status();
        let range = node.range_status();
        Self {
            cluster_id: keyspace::timelines::client_cluster_id(node.cluster_id(), range.timeline),
            member_id: node.member_id(),
            term: range.term,
            leader: range.leader.map(|leader| leader.0),
            is_learner: member.is_learner,
            is_disk_full: member.full_disk.is_some(),
        }
    }
}

/// The progress and the size of a replica, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// The index of the last log entry that the node knows to be committed.
    pub committed: u64,
    /// The index of the last applied log entry.
    pub applied: u64,
    /// The size of the state on disk, in bytes.
    pub db_size_bytes: u64,
    /// How many of these bytes are in use.
    pub db_in_use_bytes: u64,
    /// The maximum size of the state, in bytes. `None` if there is no quota.
    pub quota_bytes: Option<u64>,
}

impl ReplicaStatus {
    pub(crate) fn of(node: &Handle) -> Self {
        let range = node.range_status();
        let (db_size_bytes, db_in_use_bytes) = node.state_bytes().unwrap_or_else(|error| {
            tracing::error!(%error, "cannot determine the size of the state");
            (0, 0)
        });
        Self {
            committed: range.committed,
            applied: range.applied,
            db_size_bytes,
            db_in_use_bytes,
            quota_bytes: node.limits().quota_bytes,
        }
    }
}
