//! Receiving messages: validation, and the comparison of terms.
//!
//! Every message contains its sender's term. [`Raft::receive`] compares it with the replica's own term (Raft §5.1), so
//! that all other methods only process messages of the current term:
//!
//! - *Earlier term*: the message has no effect. If the sender leads or campaigns, it receives a response, so that it
//!   learns of the later term.
//! - *Later term*: the replica enters that term as a follower, and then processes the message.
//!
//! There are three exceptions:
//!
//! - Pre-votes and their responses concern a future term. They are processed in any term, and a request for a pre-vote
//!   never changes the receiver's term (thesis §9.6).
//! - A replica that receives messages from a leader ignores candidates of later terms (thesis §4.2.3).
//! - A follower that supports a leader ignores candidates of later terms as well, even if it has received nothing for a
//!   long time. See `fortify.rs`.

use crate::error::Stopped;
use crate::types::{Body, Entry, LogIndex, LogPosition, Message, ReplicaId, Term};

use super::follower::Follower;
use super::{Raft, Role};

/// All valid terms, indexes, epochs and rounds are less than this number. A counter that increases a million times per
/// second would reach it after 146,000 years.
const COUNTER_LIMIT: u64 = 1 << 62;

impl Raft {
    /// Processes a message from a peer.
    ///
    /// # Errors
    /// If the message proves that safety is broken.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn receive(&mut self, message: Message) -> Result<(), Stopped> {
        if message.to != self.config.id || message.from == self.config.id || !is_valid(&message) {
            return Ok(());
        }
        let Message { from, term, body, .. } = message;
        let now = self.now;
        if let Some(peer) = self.peer_mut(from) {
            peer.on_message(now);
        }
        match body {
            Body::PreVote { campaign_term, last } => {
                self.end_support_of_campaigning_leader(from, term);
                self.forget_support_of(from, term);
                self.on_pre_vote(from, campaign_term, last);
                return Ok(());
            }
            Body::PreVoteResponse { campaign_term, granted, commit } => {
                self.learn_commit(commit)?;
                self.on_pre_vote_response(from, term, campaign_term, granted);
                return Ok(());
            }
            _ => {}
        }
        if term < self.term {
            self.respond_to_earlier_term(from, &body);
            return Ok(());
        }
        if term > self.term {
            if self.ignores_later_term(from, &body) {
                return Ok(());
            }
            // broken KeepsLeadingInHigherTerm: if self.is_leader() {
            //     self.term = term;
            //     self.report_role();
            //     return Ok(());
            // }
            let leader = is_from_leader(&body).then_some(from);
            self.become_follower(term, leader);
        }
        if is_from_leader(&body) {
            self.follow_leader(from)?;
        }
        self.receive_in_term(from, body)
    }

    /// Processes a message of the current term.
    fn receive_in_term(&mut self, from: ReplicaId, body: Body) -> Result<(), Stopped> {
        match body {
            Body::Vote { last, .. } => self.on_vote(from, last),
            Body::VoteResponse { granted, commit } => {
                self.learn_commit(commit)?;
                self.on_vote_response(from, granted);
            }
            Body::Append { session, prev, entries, commit } => {
                return self.on_append(from, session, prev, entries, commit);
            }
            Body::AppendAccepted { session, matched } => self.on_accepted(from, session, matched),
            Body::AppendRejected { session, rejected, hint } => {
                self.on_rejected(from, session, rejected, hint);
            }
            Body::Heartbeat { commit, round } => {
                self.learn_commit(commit)?;
                let commit = self.log.committed();
                self.send(from, Body::HeartbeatResponse { round, commit });
            }
            Body::HeartbeatResponse { round, commit } => {
                self.on_heartbeat_response(from, round, commit);
            }
            Body::Commit { commit } => self.learn_commit(commit)?,
            Body::InstallSnapshot { session, snapshot } => {
                return self.on_install_snapshot(from, session, *snapshot);
            }
            Body::TimeoutNow => self.on_timeout_now(from),
            Body::Fortify => self.on_fortify(from),
            Body::Fortified { epoch } => self.on_fortified(from, epoch),
            Body::Counted { epoch, commit } => {
                self.learn_commit(commit)?;
                self.on_counted(from, epoch);
            }
            Body::Release => self.on_release(from),
            Body::Released => self.on_released(from),
            Body::StaleTerm | Body::PreVote { .. } | Body::PreVoteResponse { .. } => {}
        }
        Ok(())
    }

    /// Informs the sender of a message that its term is over, if the sender leads or campaigns in it, or supports a
    /// leader.
    fn respond_to_earlier_term(&mut self, from: ReplicaId, body: &Body) {
        match body {
            Body::Append { .. }
            | Body::Heartbeat { .. }
            | Body::InstallSnapshot { .. }
            | Body::Fortify
            | Body::Release => self.send(from, Body::StaleTerm),
            // The sender supports this replica in an earlier term, and may receive no messages from a later leader.
            Body::Fortified { .. } => self.send_release(from),
            Body::Vote { .. } => self.send(from, self.vote_response(false)),
            _ => {}
        }
    }

    /// Whether this replica ignores a message of a later term, and stays in its own term.
    fn ignores_later_term(&mut self, from: ReplicaId, body: &Body) -> bool {
        let is_vote = matches!(body, Body::Vote { .. });
        let is_transfer = matches!(body, Body::Vote { transfer: true, .. });
        if is_vote && !is_transfer && self.has_current_leader() {
            // The candidate has left this term, so it does not support the leader, whatever it promised before.
            self.forget_support_of(from, self.term);
            return true;
        }
        let is_ignored = self.support_forbids(from, body);
        if is_ignored && is_vote {
            self.check_leader();
        }
        is_ignored
    }

    /// Follows the sender, which leads the current term.
    ///
    /// # Errors
    /// If another replica leads this term, too.
    fn follow_leader(&mut self, from: ReplicaId) -> Result<(), Stopped> {
        if let Some(known) = self.leader().filter(|&known| known != from) {
            return Err(Stopped::TwoLeaders { term: self.term, known, other: from });
        }
        match &mut self.role {
            Role::PreCandidate(ballots) if self.support.is_withdrawn() => {
                // This replica's store no longer supports the leader's store, so the leader's disk may hang. Follow the
                // leader, but continue to count the pre-votes.
                let pre_votes = Some(Box::new(std::mem::take(ballots)));
                let deadline = self.election_deadline;
                self.become_follower(self.term, Some(from));
                self.election_deadline = deadline;
                if let Role::Follower(follower) = &mut self.role {
                    follower.pre_votes = pre_votes;
                }
            }
            Role::PreCandidate(_) | Role::Candidate(_) => {
                self.become_follower(self.term, Some(from));
            }
            Role::Follower(follower) if follower.leader.is_none() => {
                follower.leader = Some(from);
                self.report_role();
            }
            Role::Follower(_) | Role::Leader(_) => {}
        }
        if let Role::Follower(follower) = &mut self.role {
            follower.leader_contact = Some(self.now);
        }
        // A follower must not vote for another candidate in this term, not even after a restart.
        self.vote = self.vote.or(Some(from));
        self.releases = None;
        if !self.support.is_withdrawn() {
            self.reset_election_deadline();
        }
        Ok(())
    }

    /// Whether this replica leads, or has received a message from the leader of its term within the last election
    /// timeout. It then ignores candidates. A leader counts as current until it steps down.
    ///
    /// Messages of a leader do not count if this replica's store has withdrawn its support from the leader's store.
    pub(super) fn has_current_leader(&self) -> bool {
        let is_recent = |contact| self.now < contact + self.config.election_timeout;
        self.config.check_quorum
            && match &self.role {
                Role::Leader(_) => true,
                Role::Follower(Follower { leader: Some(_), leader_contact, .. }) => {
                    !self.support.is_withdrawn() && leader_contact.is_some_and(is_recent)
                }
                _ => false,
            }
    }
}

/// Whether only the leader of its term sends such a message.
///
/// `TimeoutNow` does not count, although only a leader sends it. It means that the leadership ends.
pub(super) fn is_from_leader(body: &Body) -> bool {
    matches!(
        body,
        Body::Append { .. }
            | Body::Heartbeat { .. }
            | Body::Commit { .. }
            | Body::InstallSnapshot { .. }
            | Body::Fortify
            | Body::Counted { .. }
    )
}

/// Whether the content of a message is consistent. Invalid messages are dropped: they come from a bug, or from a
/// program that is not a replica.
fn is_valid(message: &Message) -> bool {
    if message.term.0 >= COUNTER_LIMIT {
        return false;
    }
    let term_ok = |term: Term| term.0 < COUNTER_LIMIT;
    let index_ok = |index: LogIndex| index.0 < COUNTER_LIMIT;
    let position_ok = |at: LogPosition| at.term <= message.term && index_ok(at.index);
    match &message.body {
        Body::PreVote { campaign_term, last } => {
            *campaign_term == message.term.next() && position_ok(*last)
        }
        Body::PreVoteResponse { campaign_term, commit, .. } => {
            term_ok(*campaign_term) && position_ok(*commit)
        }
        Body::Vote { last, .. } => position_ok(*last),
        Body::Append { session, prev, entries, commit } => {
            index_ok(session.0)
                && position_ok(*prev)
                && index_ok(*commit)
                && are_consecutive(*prev, entries, message.term)
        }
        Body::AppendAccepted { session, matched } => index_ok(session.0) && index_ok(*matched),
        Body::AppendRejected { session, rejected, hint } => {
            index_ok(session.0) && index_ok(*rejected) && index_ok(hint.index)
        }
        Body::Heartbeat { commit, round } => position_ok(*commit) && *round < COUNTER_LIMIT,
        Body::Commit { commit } | Body::VoteResponse { commit, .. } => position_ok(*commit),
        Body::Fortified { epoch } => epoch.0 < COUNTER_LIMIT,
        Body::Counted { epoch, commit } => epoch.0 < COUNTER_LIMIT && position_ok(*commit),
        Body::InstallSnapshot { session, snapshot } => {
            index_ok(session.0)
                && position_ok(snapshot.position)
                && snapshot.membership.check().is_ok()
        }
        Body::HeartbeatResponse { commit, .. } => index_ok(*commit),
        Body::TimeoutNow | Body::StaleTerm | Body::Fortify | Body::Release | Body::Released => true,
    }
}

/// Whether the entries follow `prev` without gaps, and their terms never decrease and are at most the sender's term.
fn are_consecutive(prev: LogPosition, entries: &[Entry], term: Term) -> bool {
    let mut before = prev;
    for entry in entries {
        if entry.index != before.index.next() || entry.term < before.term || entry.term > term {
            return false;
        }
        before = entry.position();
    }
    true
}
