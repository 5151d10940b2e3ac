//! Asks the other replicas before a recovery, to refuse one that would lose commands without need.
//!
//! It cannot tell a lost replica from one behind a broken link. Only the operator can.

use std::collections::BTreeSet;

use raft::{LogPosition, Raft, ReplicaId};

use super::wire::LogStatus;

/// The majority may have failed just before the request. Its leader then steps down within two election timeouts, and a follower
/// counts it for one more. An election timeout has ten ticks.
const WAITING_TICKS: u32 = 32;
const ASKING_TICKS: u32 = 18;

pub(super) struct Recovery {
    /// The id of the request.
    pub(super) request: u64,
    /// Counts ticks instead of time. Otherwise a process that was paused would decide without having asked the other replicas.
    ticks: u32,
    answered: BTreeSet<ReplicaId>,
    leader: Option<u64>,
    /// A replica with a later log.
    better: Option<ReplicaId>,
}

impl Recovery {
    pub(super) fn new(request: u64) -> Self {
        Self { request, ticks: 0, answered: BTreeSet::new(), leader: None, better: None }
    }

    /// Returns whether to ask all members now.
    pub(super) fn tick(&mut self) -> bool {
        self.ticks += 1;
        self.ticks > WAITING_TICKS
    }

    /// Records the log status of a replica, which may be this one.
    pub(super) fn on_status(&mut self, raft: &Raft, from: ReplicaId, status: LogStatus) {
        if raft.membership().contains(from) {
            self.answered.insert(from);
        }
        self.leader = status.leader.or(self.leader);
        if !raft
            .last()
            .at_least_as_up_to_date_as(LogPosition::new(status.last_index, status.last_term))
        {
            self.better = Some(from);
        }
    }

    pub(super) fn is_due(&self) -> bool {
        self.ticks >= WAITING_TICKS + ASKING_TICKS
    }

    /// Returns the reason to refuse the recovery, or `None` if it may proceed.
    pub(super) fn objection(self, raft: &Raft) -> Option<String> {
        if let Some(leader) = self.leader {
            Some(format!("replica {leader} leads, so the group needs no recovery"))
        } else if raft.is_quorum(|id| self.answered.contains(&id)) {
            Some("a majority is running, so the group needs no recovery".to_owned())
        } else {
            self.better.map(|better| format!("replica {better} has a later log: recover that one"))
        }
    }
}
