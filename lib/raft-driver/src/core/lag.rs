//! Notices a leader whose state machine hangs while another one continues.
//!
//! Such a leader still replicates, but it cannot change the members or take a snapshot, and it refuses proposals when its memory is
//! full. A command that is slow on all replicas is no reason for another leader.

use std::collections::BTreeMap;

use raft::{LogIndex, Raft, ReplicaId};

use super::backlog::STALLED_TICKS;

#[derive(Default)]
pub(super) struct Lag {
    /// This replica's applied index at the last tick (`own`), and the applied indexes that members have reported since (`reported`).
    own: LogIndex,
    reported: BTreeMap<ReplicaId, LogIndex>,
    /// The number of ticks in which this replica applied nothing while a voter was ahead.
    ticks: u64,
}

impl Lag {
    pub(super) fn on_frame(&mut self, member: ReplicaId, applied: LogIndex) {
        self.reported.insert(member, applied);
    }

    /// Returns the voter to which this replica should transfer its leadership, if any.
    pub(super) fn tick(&mut self, raft: &Raft, applied: LogIndex) -> Option<ReplicaId> {
        if applied != self.own || !raft.is_leader() {
            self.own = applied;
            self.ticks = 0;
        }
        let reported = std::mem::take(&mut self.reported).into_iter();
        let ahead =
            reported.filter(|&(id, theirs)| theirs > applied && raft.membership().is_voter(id));
        let (best, _) = ahead.max_by_key(|&(_, theirs)| theirs)?;
        self.ticks += 1;
        self.ticks.is_multiple_of(STALLED_TICKS).then_some(best)
    }
}
