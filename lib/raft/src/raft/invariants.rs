//! The invariants that connect the parts of a replica. They hold whenever it returns work to its driver.
//!
//! Each function also asserts what it relies on and what it establishes. No message can violate these invariants,
//! because messages are validated first. A violation is a bug of this crate or of its driver, so the replica panics
//! before it stores or sends anything that depends on it.

use super::leader::Leader;
use super::{Raft, Role};

impl Raft {
    /// Takes time in proportion to the number of peers.
    pub(super) fn assert_invariants(&self) {
        let log = &self.log;
        log.assert_invariants();
        assert!(log.last().term <= self.term, "no entry has a future term");
        assert!(
            self.membership_at <= log.delivered(),
            "a membership takes effect when it is delivered"
        );
        assert!(
            self.last_change_max <= log.last_index(),
            "the log contains the last membership change"
        );
        let written = self.writes.hard_state();
        assert_eq!(
            (written.term, written.vote),
            (self.term, self.vote),
            "the last write has the ballot"
        );
        assert!(written.commit <= log.committed(), "a stored commit index is never taken back");
        assert!(
            self.messages_after_write.is_empty(),
            "a write carries the messages that wait for it"
        );
        let supported = self.support.leader_support().map(|support| support.leader);
        assert!(
            supported.is_none() || supported == self.leader(),
            "a follower supports only its leader"
        );
        let is_written = log.handed_out() == log.last_index();
        assert!(
            is_written || self.is_leader(),
            "an acknowledgement waits for all accepted entries"
        );
        match &self.role {
            Role::Leader(leader) => self.assert_leader(leader),
            Role::Candidate(_) => {
                assert_eq!(self.vote, Some(self.config.id), "a candidate votes for itself")
            }
            Role::Follower(_) | Role::PreCandidate(_) => {}
        }
    }

    fn assert_leader(&self, leader: &Leader) {
        let last = self.log.last_index();
        assert_eq!(self.vote, Some(self.config.id), "a leader has voted for itself");
        assert!(leader.term_start <= last, "a leader never removes its own entries");
        assert!(leader.change_allowed_from <= last, "the log contains the pending change");
        for (id, peer) in leader.peers.iter() {
            assert_ne!(id, self.config.id, "a leader is not its own peer");
            peer.assert_invariants(last);
            assert!(
                peer.commit_sent <= self.log.committed(),
                "a peer is only told of committed entries"
            );
            assert!(
                peer.round <= leader.reads.last_round(),
                "a peer confirms only rounds that have begun"
            );
        }
    }
}
