//! Asks the other replicas before a recovery, to refuse one that would lose commands without need, or create a second group.
//!
//! Of two survivors that reach each other, at most one recovers. The one that finishes later has either got an answer from the other's
//! new group, or each has got the other's questions. Then the later log wins, or else the lower id.
//!
//! It cannot tell a lost replica from one behind a broken link. Only the operator can.

use std::collections::BTreeSet;

use raft::{LogPosition, Raft, ReplicaId};

use super::wire::LogStatus;

/// The majority may have failed just before the request. Its leader then steps down within two election timeouts, and a follower
/// counts it for one more. An election timeout has ten ticks.
const WAITING_TICKS: u32 = 32;
const ASKING_TICKS: u32 = 18;

#[derive(Default)]
pub(super) struct Recovery {
    /// The id of the request.
    pub(super) request: u64,
    /// Counts ticks instead of time. Otherwise a process that was paused would decide without having asked the other replicas.
    ticks: u32,
    answered: BTreeSet<ReplicaId>,
    leader: Option<u64>,
    /// A replica with a later log.
    better: Option<ReplicaId>,
    /// The replicas with an earlier log.
    behind: BTreeSet<ReplicaId>,
    /// The replicas that attempt a recovery, too.
    rivals: BTreeSet<ReplicaId>,
    /// A member that runs in another group.
    departed: Option<ReplicaId>,
}

impl Recovery {
    pub(super) fn new(request: u64) -> Self {
        Self { request, ..Self::default() }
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
        let theirs = LogPosition::new(status.last_index, status.last_term);
        if !raft.last().at_least_as_up_to_date_as(theirs) {
            self.better = Some(from);
        } else if raft.last() != theirs {
            self.behind.insert(from);
        }
    }

    /// Only a replica that attempts a recovery asks for the log status.
    pub(super) fn on_request(&mut self, from: ReplicaId) {
        self.rivals.insert(from);
    }

    pub(super) fn on_other_group(&mut self, member: ReplicaId) {
        self.departed = Some(member);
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
        } else if let Some(departed) = self.departed {
            Some(format!(
                "replica {departed} runs in another group, as it does after a recovery: join that group with a new id and no data, or stop \
                 that replica"
            ))
        } else if let Some(better) = self.better {
            Some(format!("replica {better} has a later log: recover that one"))
        } else {
            let first = self.rivals.difference(&self.behind).find(|&&rival| rival < raft.id())?;
            Some(format!("replica {first} attempts a recovery, too: use only that one"))
        }
    }
}
