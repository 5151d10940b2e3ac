//! The safety properties, checked after every event of a simulation.
//!
//! The checks do not rely on the code under test. They read the simulated disks, count quorums themselves, and store
//! everything that was ever committed.
//!
//! From the paper (figure 3): Election Safety, Leader Append-Only, Log Matching, Leader Completeness, State Machine
//! Safety. In addition:
//!
//! - A committed entry is on the disks of a quorum.
//! - The term and the vote on a disk never go back.
//! - A log contains at most one uncommitted membership change.
//! - A message that promises something durable is sent only when it is durable.
//! - The read index is at least the highest commit index from when the read began.

use std::collections::{BTreeMap, BTreeSet};

use quorate_raft::multi::LeaderSupport;
use quorate_raft::{
    Body, Entry, HardState, LogIndex, LogPosition, Membership, Message, Payload, ReplicaId,
    RoleKind, Term,
};

use crate::simulator::Node;

/// The description of a violated property.
pub(crate) type Violation = String;

/// The history of all replicas, from the beginning of the run.
#[derive(Default)]
pub(crate) struct Checks {
    leaders: BTreeMap<Term, ReplicaId>,
    /// All entries that any replica has ever written: the payload and the previous position.
    written: BTreeMap<LogPosition, (Payload, LogPosition)>,
    /// The term of each committed entry.
    committed: BTreeMap<LogIndex, Term>,
    /// The term in which each entry was committed: that of the first replica whose commit index included it.
    committed_in: BTreeMap<LogIndex, Term>,
    campaigns: BTreeSet<(ReplicaId, Term)>,
}

impl Checks {
    pub(crate) fn max_committed(&self) -> LogIndex {
        self.committed.last_key_value().map_or(LogIndex::ZERO, |(&index, _)| index)
    }

    /// The latest term with a leader, and that leader.
    pub(crate) fn latest_leader(&self) -> Option<(Term, ReplicaId)> {
        self.leaders.last_key_value().map(|(&term, &id)| (term, id))
    }

    /// Log Matching: "if two logs contain an entry with the same index and term, then the logs are identical in all
    /// entries up through the given index". By induction, it is sufficient to check that entries with the same position
    /// have the same payload and the same previous position.
    pub(crate) fn entries_written(
        &mut self,
        node: &Node,
        prev: LogPosition,
        entries: &[Entry],
    ) -> Result<(), Violation> {
        let mut prev = prev;
        for entry in entries {
            let known = self
                .written
                .entry(entry.position())
                .or_insert_with(|| (entry.payload.clone(), prev));
            if *known != (entry.payload.clone(), prev) {
                return Err(format!(
                    "log matching: {} wrote {entry:?} after {prev}, another replica wrote {known:?}",
                    node.id
                ));
            }
            prev = entry.position();
        }
        if let (Some((term, start)), Some(first)) = (node.led_from, entries.first())
            && node.raft().is_leader()
            && node.raft().term() == term
            && first.index < start
        {
            return Err(format!("leader append-only: {} replaced entry {}", node.id, first.index));
        }
        Ok(())
    }

    /// The hard state on a disk changes.
    pub(crate) fn hard_state_written(
        id: ReplicaId,
        before: HardState,
        after: HardState,
    ) -> Result<(), Violation> {
        let vote_changed =
            after.term == before.term && before.vote.is_some() && after.vote != before.vote;
        if after.term < before.term || vote_changed {
            return Err(format!("the term or vote of {id} went back: {before:?} to {after:?}"));
        }
        Ok(())
    }

    /// A message is sent. If it promises something durable, it must be on the sender's disk.
    pub(crate) fn message_sent(node: &Node, message: &Message) -> Result<(), Violation> {
        let disk = &node.disk;
        let is_durable = match &message.body {
            Body::AppendAccepted { matched, .. } => {
                disk.hard_state.term >= message.term && disk.last() >= *matched
            }
            Body::VoteResponse { granted: true, .. } => {
                (disk.hard_state.term, disk.hard_state.vote) == (message.term, Some(message.to))
                    || disk.hard_state.term > message.term
            }
            Body::Vote { .. } => {
                (disk.hard_state.term, disk.hard_state.vote) == (message.term, Some(node.id))
                    || disk.hard_state.term > message.term
            }
            Body::Fortified { epoch } => {
                let leader_support = LeaderSupport { leader: message.to, epoch: *epoch };
                (disk.hard_state.term, disk.hard_state.leader_support)
                    == (message.term, Some(leader_support))
                    || disk.hard_state.term > message.term
                    || disk.hard_state.leader_support.is_some_and(|bound| bound.epoch > *epoch)
            }
            _ => true,
        };
        if is_durable {
            Ok(())
        } else {
            Err(format!("{message:?} was sent before it was durable: {:?}", disk.hard_state))
        }
    }

    /// State Machine Safety: "if a server has applied a log entry at a given index to its state machine, no other
    /// server will ever apply a different log entry for the same index".
    pub(crate) fn applied(&self, id: ReplicaId, position: LogPosition) -> Result<(), Violation> {
        match self.committed.get(&position.index) {
            Some(&term) if term == position.term => Ok(()),
            other => Err(format!(
                "state machine safety: {id} applies {position}, but the committed term is {other:?}"
            )),
        }
    }

    /// Checks a replica after it has processed an input or returned work.
    pub(crate) fn after_event(
        &mut self,
        nodes: &BTreeMap<ReplicaId, Node>,
        id: ReplicaId,
        membership_before: &Membership,
    ) -> Result<(), Violation> {
        let node = &nodes[&id];
        if !node.is_up() {
            return Ok(());
        }
        self.election(node)?;
        self.commit(nodes, node, membership_before)?;
        self.campaign(node)?;
        at_most_one_change(node)
    }

    /// When a candidate counts votes, its log contains at most one membership change that it has not delivered.
    /// Otherwise its quorum might not overlap with that of another candidate.
    fn campaign(&mut self, node: &Node) -> Result<(), Violation> {
        let raft = node.raft();
        let is_candidate = raft.role() == RoleKind::Candidate;
        if !is_candidate || !self.campaigns.insert((node.id, raft.term())) {
            return Ok(());
        }
        let undelivered = changes_after(node, raft.delivered());
        if undelivered.len() > 1 {
            let (id, term) = (node.id, raft.term());
            return Err(format!("{id} campaigns in {term} without the changes at {undelivered:?}"));
        }
        Ok(())
    }

    /// Election Safety: "at most one leader can be elected in a given term"; and Leader Completeness: "if a log entry
    /// is committed in a given term, then that entry will be present in the logs of the leaders for all higher-numbered
    /// terms".
    fn election(&mut self, node: &Node) -> Result<(), Violation> {
        let raft = node.raft();
        if !raft.is_leader() {
            return Ok(());
        }
        let term = raft.term();
        match self.leaders.get(&term) {
            Some(&leader) if leader == node.id => return Ok(()),
            Some(other) => {
                return Err(format!("election safety: {other} and {} lead term {term}", node.id));
            }
            None => {}
        }
        self.leaders.insert(term, node.id);
        for (&index, &committed) in self.committed.range(raft.truncated().index..) {
            // A leader of an earlier term can be elected later, because votes can arrive late.
            let was_before = self.committed_in.get(&index).is_some_and(|&within| within < term);
            if was_before && raft.term_at(index) != Some(committed) {
                return Err(format!(
                    "leader completeness: {} leads term {term} without {index}@{committed}",
                    node.id
                ));
            }
        }
        Ok(())
    }

    /// Committed entries never change, and a quorum has them on disk.
    fn commit(
        &mut self,
        nodes: &BTreeMap<ReplicaId, Node>,
        node: &Node,
        membership_before: &Membership,
    ) -> Result<(), Violation> {
        let raft = node.raft();
        let commit = raft.committed();
        let known = self.max_committed();
        for index in (node.commit_checked.0 + 1).max(raft.truncated().index.0)..=commit.0 {
            let index = LogIndex(index);
            let term =
                raft.term_at(index).ok_or_else(|| format!("the log does not contain {index}"))?;
            self.committed_in.entry(index).or_insert(raft.term());
            let first = *self.committed.entry(index).or_insert(term);
            if first != term {
                return Err(format!(
                    "a committed entry changed: {index}@{first}, and on {} {index}@{term}",
                    node.id
                ));
            }
        }
        if commit <= known || commit == raft.truncated().index {
            return Ok(());
        }
        let term = raft.term_at(commit).ok_or("the log does not contain the commit index")?;
        let at = LogPosition { index: commit, term };
        let holders: BTreeSet<ReplicaId> =
            nodes.values().filter(|node| node.disk.holds(at)).map(|node| node.id).collect();
        let is_quorum = |membership: &Membership| {
            [&membership.voters, &membership.voters_outgoing]
                .into_iter()
                .all(|set| set.is_empty() || set.intersection(&holders).count() * 2 > set.len())
        };
        if is_quorum(membership_before) || is_quorum(raft.membership()) {
            Ok(())
        } else {
            Err(format!(
                "{} committed {at} in term {}, but only {holders:?} of {} have it on disk",
                node.id,
                raft.term(),
                raft.membership(),
            ))
        }
    }
}

/// A log contains at most one membership change that is not known to be committed.
fn at_most_one_change(node: &Node) -> Result<(), Violation> {
    let uncommitted = changes_after(node, node.raft().committed());
    if uncommitted.len() > 1 {
        return Err(format!("{} has uncommitted changes at {uncommitted:?}", node.id));
    }
    Ok(())
}

/// The indexes of the membership changes in the log after this index.
fn changes_after(node: &Node, index: LogIndex) -> Vec<LogIndex> {
    let after = node.written.range(index.next()..);
    let changes = after.filter(|(_, entry)| matches!(entry.payload, Payload::Membership(_)));
    changes.map(|(&index, _)| index).collect()
}
