//! The part of each node in a [recovery](catalog::Recovery). See [`raft::Raft::remove_by_force`] for what may be lost.
//!
//! INVARIANT: A replica acts only if its log ends where the catalog says. After a restart, a node sees the records of
//! earlier recoveries again.

use catalog::{LogEnd, RangeRecovery};
use multiraft::{NodeId, Replica};
use raft::ReplicaId;

use crate::range::replicas::node_of;
use control::Nodes;

/// The ids of writes and attempts in a split keyspace begin with a term. A recovered range skips more terms than the lost replicas
/// can have used without it.
pub const SKIPPED_TERMS: std::num::NonZeroU32 =
    std::num::NonZeroU32::new(1 << 20).expect("it is not 0");

/// The replicas on lost nodes, or `None` if the others are a quorum.
pub(crate) fn must_remove(
    replica: &Replica,
    is_lost: impl Fn(NodeId) -> bool,
) -> Option<Vec<ReplicaId>> {
    let is_lost = |id: ReplicaId| id != replica.raft().id() && is_lost(node_of(replica, id));
    // Entries that are not applied yet may add replicas.
    let known =
        replica.raft().membership().members().into_iter().chain(replica.nodes().map(|(id, _)| id));
    (!replica.raft().is_quorum(|id| !is_lost(id)))
        .then(|| known.filter(|&id| is_lost(id)).collect())
}

/// What a node does for the recovery of a range.
pub(crate) enum RecoveryStep {
    /// Nothing, until the descriptor changes.
    Rest,
    /// Waits until its log no longer changes.
    Wait,
    Report(LogEnd),
    RemoveByForce(Vec<ReplicaId>),
}

/// `replica` is that of the node `own`, if it has data. If it waits for a decision, it has `delivered` more entries than it has applied.
pub(crate) fn next_step(
    recovery: &RangeRecovery,
    own: NodeId,
    replica: Option<&Replica>,
    delivered: Option<raft::LogIndex>,
    nodes: &Nodes,
) -> RecoveryStep {
    let mut log = LogEnd { node: own.0, ..LogEnd::default() };
    let mut lost = None;
    if let Some(replica) = replica {
        let raft = replica.raft();
        let applied = delivered.unwrap_or(raft.applied());
        lost = must_remove(replica, |node| nodes.get(node).is_none());
        // A leader without a quorum still appends entries. A crash would undo a removal that is not durable.
        if (lost.is_some() && raft.is_leader()) || raft.durable().min(applied) < raft.committed() {
            return RecoveryStep::Wait;
        }
        let is_lost = |node| nodes.get(node).is_none();
        let has_leader = raft.leader().is_some_and(|id| !is_lost(node_of(replica, id)))
            && raft.term_at(applied) == Some(raft.term());
        // Only a voter can get its last entries committed.
        let may_commit = applied < raft.last().index && raft.membership().is_voter(raft.id());
        let has_lost = replica.nodes().any(|(_, node)| is_lost(node));
        log = LogEnd {
            is_provisional: lost.is_none() && has_lost && may_commit && !has_leader,
            term: raft.last().term.0,
            index: raft.last().index.0,
            has_quorum: lost.is_none(),
            ..log
        };
    }
    let is_known = recovery.logs.get(&own.0).is_some_and(|known| {
        *known == log
            || known.has_quorum && log.has_quorum && known.is_provisional == log.is_provisional
    });
    match lost {
        _ if !is_known => RecoveryStep::Report(log),
        _ if log.is_provisional => RecoveryStep::Wait,
        Some(lost) if recovery.chosen == own.0 => RecoveryStep::RemoveByForce(lost),
        _ => RecoveryStep::Rest,
    }
}
