//! Linearizable reads without a log write (thesis §6.4).
//!
//! A read must return all writes that completed before it began. The leader ensures that in these steps:
//!
//! 1. It waits until an entry of its own term is committed. Before that, its commit index may be lower than one that an
//!    earlier leader has reported to clients.
//! 2. It stores its commit index as the *read index*.
//! 3. It sends heartbeats, and waits until a quorum has responded. So no other leader was elected before step 2.
//! 4. The application serves the read when it has applied all entries up to the read index.
//!
//! A response only counts for heartbeats that were sent after step 2. Heartbeats therefore contain the number of a
//! *round*, which is never reused within a term. A response confirms its own round and all earlier ones. Reads that
//! arrive while `Config::read_rounds_max` rounds are in progress wait, and share the next round.
//!
//! A follower that asks the leader for a read index has not elected another leader before. With three voters, these two
//! are a quorum, so step 3 needs no heartbeats: see [`Raft::read_index_for`].
//!
//! With a range lease, a leader can serve reads without these steps: see `lease.rs`.

use std::collections::VecDeque;

use crate::error::Refused;
use crate::types::{LogIndex, ReadFailed, ReadReady, ReplicaId, Term};

use super::{Raft, Role};

#[derive(Debug)]
struct Round {
    number: u64,
    /// The read index.
    index: LogIndex,
    reads: Vec<u64>,
}

/// The reads that a leader has not confirmed yet.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Reads that do not belong to a round yet.
    waiting: Vec<u64>,
    /// The rounds in progress, by ascending number.
    rounds: VecDeque<Round>,
    last_round: u64,
    /// The number of reads in `waiting` and `rounds`.
    pending: usize,
}

impl Reads {
    /// Whether a round in progress is later than this one.
    pub(super) fn wait_for(&self, round: u64) -> bool {
        self.rounds.back().is_some_and(|latest| latest.number > round)
    }

    /// The number of the latest round in this term, or 0 before the first one.
    pub(super) fn last_round(&self) -> u64 {
        self.last_round
    }
}

impl Raft {
    pub(super) fn on_read_index(&mut self, ctx: u64) {
        let pending_max = self.config.reads_pending_max;
        let not_leader = self.not_leader();
        let reason = match &mut self.role {
            Role::Leader(leader) if leader.reads.pending < pending_max => {
                leader.reads.waiting.push(ctx);
                leader.reads.pending += 1;
                return;
            }
            Role::Leader(_) => Refused::TooManyReads,
            _ => not_leader,
        };
        self.out.failed_reads.push(ReadFailed { ctx, reason });
    }

    /// The read index for a read of a follower, if its request confirms this leader. Otherwise `None`: then use
    /// [`Input::ReadIndex`](crate::Input::ReadIndex).
    ///
    /// `term` is the term in which the follower was when it sent the request, after the read began. Until then, it has
    /// not voted in a later term, and neither has this leader until now. If they are a quorum, no later leader was
    /// elected before the read began. The request has the same effect as a response to a heartbeat.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn read_index_for(&self, follower: ReplicaId, term: Term) -> Option<LogIndex> {
        let index = self.read_index()?;
        let confirms = |id| id == self.config.id || (id == follower && term <= self.term());
        let quorum = self.quorums().reached(|id| confirms(id).then_some(())).value();
        // broken AssumesThatFollowerIsQuorum: let quorum = confirms(follower).then_some(());
        quorum.map(|()| index)
    }

    /// The commit index, unless an earlier leader may have reported a higher one to clients.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn read_index(&self) -> Option<LogIndex> {
        let too_early = !self.is_term_committed();
        // broken ReadsBeforeFirstCommit: let too_early = self.as_leader().is_none();
        (!too_early).then(|| self.log.committed())
    }

    /// Starts a round for the waiting reads, unless too many rounds are in progress.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn start_read_round(&mut self) {
        let Some(index) = self.read_index() else { return };
        let rounds_max = self.config.read_rounds_max;
        let Some(leader) = self.as_leader_mut() else { return };
        let reads = &mut leader.reads;
        if reads.waiting.is_empty() || reads.rounds.len() >= rounds_max {
            return;
        }
        reads.last_round += 1;
        // broken ReusesReadRound: reads.last_round = 1;
        assert!(
            reads.rounds.back().is_none_or(|last| last.index <= index),
            "read indexes never decrease"
        );
        let waiting = std::mem::take(&mut reads.waiting);
        reads.rounds.push_back(Round { number: reads.last_round, index, reads: waiting });
        // A sole voter does not need a response.
        let all_confirmed = self.confirm_reads();
        if !all_confirmed {
            let membership = self.membership.clone();
            self.send_heartbeats(|id| membership.is_voter(id));
        }
    }

    /// Confirms the reads of all rounds to which a quorum has responded. Returns whether no rounds remain.
    pub(super) fn confirm_reads(&mut self) -> bool {
        let Role::Leader(leader) = &self.role else { return true };
        let own_round = leader.reads.last_round;
        let round_of = |id| leader.peers.get(id).map_or(own_round, |peer| peer.round);
        let confirmed = self.quorums().reached(|id| Some(round_of(id))).value().unwrap_or(0);
        let Role::Leader(leader) = &mut self.role else { return true };
        let reads = &mut leader.reads;
        while reads.rounds.front().is_some_and(|round| round.number <= confirmed) {
            let Some(round) = reads.rounds.pop_front() else { break };
            assert!(round.index <= self.log.committed(), "a read index is committed");
            assert!(round.reads.len() <= reads.pending, "every read of a round is counted");
            reads.pending -= round.reads.len();
            let index = round.index;
            self.out.reads.extend(round.reads.into_iter().map(|ctx| ReadReady { ctx, index }));
        }
        reads.rounds.is_empty()
    }

    /// The leadership has ended, so the reads will not be confirmed.
    pub(super) fn fail_reads(&mut self, reads: Reads) {
        let reason = self.not_leader();
        let in_rounds = reads.rounds.into_iter().flat_map(|round| round.reads);
        let failed = in_rounds.chain(reads.waiting).map(|ctx| ReadFailed { ctx, reason });
        self.out.failed_reads.extend(failed);
    }
}
