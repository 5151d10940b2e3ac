//! Elections (Raft §5.2 and §5.4.1), with pre-votes (thesis §9.6).
//!
//! A replica campaigns in two steps:
//!
//! 1. *Pre-vote*: it requests pre-votes. A voter responds whether it would vote for this replica. This changes no term.
//!    A replica that cannot win, for example because it was disconnected and its log is old, goes no further and does
//!    not disturb the group.
//! 2. *Vote*: it increments its term, votes for itself, and requests votes. With a quorum of votes it leads the term.
//!
//! A voter grants its vote if it has not voted for another replica in this term, and the candidate's log is at least as
//! up-to-date as its own. So the leader's log contains all committed entries.
//!
//! # Votes must be durable
//!
//! A replica must not vote twice in a term, even if it crashes in between. So a vote is sent when it is on disk. The
//! same applies to a request for votes, because it contains the candidate's vote for itself and the end of its log. If
//! the candidate sent the request earlier, it could lead without a committed entry:
//!
//! 1. A requests votes in term T. Its log ends with entry e, which is not on its disk yet.
//! 2. B grants its vote. The other replicas have e on their disks, and it is committed.
//! 3. A crashes, and forgets term T, its vote and e. After the restart it campaigns in term T again, with a log without
//!    e.
//! 4. B's response to the first request arrives. A leads term T without e.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::quorum::{Joint, Verdict};
use crate::types::{Body, LogPosition, Membership, ReplicaId, Term};

use super::follower::Follower;
use super::{Raft, Role};

/// The responses to the requests of a candidate. Only the first response of each voter counts.
#[derive(Debug, Default)]
pub(super) struct Ballots(BTreeMap<ReplicaId, bool>);

impl Ballots {
    fn record(&mut self, from: ReplicaId, granted: bool) {
        self.0.entry(from).or_insert(granted);
    }

    pub(super) fn has_refusal(&self) -> bool {
        self.0.values().any(|granted| !granted)
    }

    fn verdict(&self, quorums: Joint<'_, ReplicaId>) -> Verdict {
        quorums.verdict(|voter| self.0.get(&voter).copied())
    }
}

/// A campaign that was requested, and starts as soon as the replica may campaign.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestedCampaign {
    /// The term of the request. If the term changes first, the campaign does not start.
    term: Term,
    /// Whether the leader requested it, to transfer its leadership.
    transfer: bool,
}

/// The quorums of a membership.
pub(super) fn quorums(membership: &Membership) -> Joint<'_, ReplicaId> {
    Joint { incoming: &membership.voters, outgoing: &membership.voters_outgoing }
}

/// The time between refused campaigns grows up to 2^5 = 32 times the election timeout.
const REFUSED_CAMPAIGNS_MAX: u8 = 6;

/// Starting a campaign.
impl Raft {
    /// Sets the election deadline to a random time between one and two election timeouts from now (Raft §5.2).
    pub(super) fn reset_election_deadline(&mut self) {
        let timeout = self.config.election_timeout;
        self.election_deadline = self.now + timeout + self.random_below(timeout);
    }

    fn random_below(&mut self, duration: Duration) -> Duration {
        let micros = u32::try_from(duration.as_micros()).unwrap_or(u32::MAX);
        Duration::from_micros(u64::from(self.pcg.below(micros)))
    }

    /// See [`Hosted::campaign_after`](crate::multi::Hosted::campaign_after).
    pub(crate) fn campaign_after(&mut self, now: Duration, after: Duration) {
        self.advance_to(now);
        let is_follower = matches!(self.role, Role::Follower(_));
        if is_follower && self.leader().is_none() {
            let jitter = self.random_below(self.config.election_timeout / 4);
            self.election_deadline = self.now + after + jitter;
        }
    }

    pub(super) fn on_election_timeout(&mut self) {
        self.reset_election_deadline();
        if self.config.fortify && std::mem::take(&mut self.pre_vote_refused) {
            self.delay_next_campaign();
        }
        self.start_campaign();
    }

    /// Doubles the time to the next campaign after each refused one.
    ///
    /// If voters repeatedly refuse this replica, they support a leader that cannot reach it, or their logs are more
    /// up-to-date. If that leader fails, its supporters campaign themselves. So this replica can wait. Each of its
    /// attempts makes the voters write to disk, because they resend their promises of support to find out whether their
    /// leader still leads.
    fn delay_next_campaign(&mut self) {
        self.refused_campaigns = (self.refused_campaigns + 1).min(REFUSED_CAMPAIGNS_MAX);
        let wait = self.election_deadline.saturating_sub(self.now);
        self.election_deadline = self.now + wait * (1 << (self.refused_campaigns - 1));
    }

    /// [`Input::Campaign`](crate::Input::Campaign): campaigns as soon as possible.
    pub(super) fn on_campaign_input(&mut self) {
        let is_voter = self.membership.is_voter(self.config.id);
        if is_voter && !self.is_leader() && !self.supports_leader() {
            let requested = RequestedCampaign { term: self.term, transfer: false };
            self.requested_campaign.get_or_insert(requested);
        }
    }

    /// The leader requests that this replica takes over its leadership (thesis §3.10).
    ///
    /// There is no pre-vote. The leader has checked that this replica's log is complete, and the other replicas would
    /// refuse a pre-vote while they have a leader.
    pub(super) fn on_timeout_now(&mut self, from: ReplicaId) {
        if self.leader().is_none_or(|leader| leader == from) {
            self.end_support();
            self.requested_campaign = Some(RequestedCampaign { term: self.term, transfer: true });
        }
    }

    /// Starts the requested campaign, if this replica may campaign now. Drops the request if its term is over.
    pub(super) fn start_requested_campaign(&mut self) {
        let Some(requested) = self.requested_campaign else { return };
        if requested.term != self.term || self.is_leader() {
            self.requested_campaign = None;
        } else if self.may_campaign() {
            self.requested_campaign = None;
            if requested.transfer { self.request_votes(true) } else { self.start_campaign() }
        }
    }

    fn start_campaign(&mut self) {
        if self.is_leader() || !self.may_campaign() {
            return;
        }
        if self.config.pre_vote { self.request_pre_votes() } else { self.request_votes(false) }
    }

    /// Only a voter may campaign, and only if it does not support a leader.
    ///
    /// It must also have delivered all membership changes that are known to be committed. Otherwise it would count
    /// votes by an old membership.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn may_campaign(&self) -> bool {
        let change_pending = self.has_undelivered_change();
        // broken CampaignsBeforeApplyingChange: let change_pending = false;
        self.membership.is_voter(self.config.id) && !self.supports_leader() && !change_pending
    }

    /// Whether there may be a membership change that is known to be committed, but is not delivered yet.
    pub(super) fn has_undelivered_change(&self) -> bool {
        self.log.delivered() < self.log.committed() && self.log.delivered() < self.last_change_max
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn become_follower(&mut self, term: Term, leader: Option<ReplicaId>) {
        // A replica that steps down keeps its vote in this term.
        let vote = self.vote.filter(|_| term == self.term);
        // broken ClearsVoteOnStepDown: let vote = None;
        self.enter(term, vote, Role::Follower(Follower::of(leader)));
        self.reset_election_deadline();
    }

    /// Ends a campaign. The election deadline remains the same.
    fn end_campaign(&mut self) {
        self.enter(self.term, self.vote, Role::Follower(Follower::of(None)));
    }

    fn other_voters(&self) -> Vec<ReplicaId> {
        let voters = self.membership.voters.union(&self.membership.voters_outgoing);
        voters.copied().filter(|&id| id != self.config.id).collect()
    }

    /// The quorums of the current membership.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn quorums(&self) -> Joint<'_, ReplicaId> {
        let quorums = quorums(&self.membership);
        // broken IgnoresHalfOfJoint: let quorums = Joint {
        //     outgoing: const { &std::collections::BTreeSet::new() },
        //     ..quorums
        // };
        quorums
    }
}

/// Pre-votes.
impl Raft {
    fn request_pre_votes(&mut self) {
        assert!(self.may_campaign(), "only a voter without a promise campaigns");
        self.pre_vote_refused = false;
        let mut ballots = Ballots::default();
        ballots.record(self.config.id, true);
        self.enter(self.term, self.vote, Role::PreCandidate(ballots));
        let body = Body::PreVote { campaign_term: self.term.next(), last: self.log.last() };
        for to in self.other_voters() {
            self.send(to, body.clone());
        }
        self.count_pre_votes();
    }

    pub(super) fn on_pre_vote(&mut self, from: ReplicaId, campaign_term: Term, last: LogPosition) {
        let granted = campaign_term > self.term
            && last.at_least_as_up_to_date_as(self.log.last())
            && !self.has_current_leader()
            && !self.supports_leader();
        self.check_leader();
        let commit = self.log.committed_position();
        self.send(from, Body::PreVoteResponse { campaign_term, granted, commit });
    }

    pub(super) fn on_pre_vote_response(
        &mut self,
        from: ReplicaId,
        term: Term,
        campaign_term: Term,
        granted: bool,
    ) {
        if !granted && term > self.term && !self.supports_leader() {
            // This replica can only win an election after the voter's term.
            self.become_follower(term, None);
            return;
        }
        let ballots = match &mut self.role {
            Role::PreCandidate(ballots) => ballots,
            Role::Follower(Follower { pre_votes: Some(ballots), .. }) => ballots,
            _ => return,
        };
        if campaign_term == self.term.next() {
            ballots.record(from, granted);
            self.pre_vote_refused |= !granted;
            self.count_pre_votes();
        }
    }

    fn count_pre_votes(&mut self) {
        let ballots = match &self.role {
            Role::PreCandidate(ballots) => ballots,
            Role::Follower(Follower { pre_votes: Some(ballots), .. }) if self.may_campaign() => {
                ballots
            }
            _ => return,
        };
        match ballots.verdict(self.quorums()) {
            Verdict::Won => self.request_votes(false),
            Verdict::Lost => match &mut self.role {
                Role::Follower(follower) => follower.pre_votes = None,
                _ => self.end_campaign(),
            },
            Verdict::Open => {}
        }
    }
}

/// Votes.
impl Raft {
    /// Increments the term, and requests votes in it (Raft §5.2).
    fn request_votes(&mut self, transfer: bool) {
        assert!(!self.is_leader(), "a leader does not campaign");
        assert!(!self.supports_leader(), "a follower keeps its promise to the leader");
        let role = Role::Candidate(Ballots::default());
        self.enter(self.term.next(), Some(self.config.id), role);
        self.reset_election_deadline();
        let body = Body::Vote { last: self.log.last(), transfer };
        for to in self.other_voters() {
            self.send_when_durable(to, body.clone());
        }
    }

    /// A candidate's vote for itself counts when it is on disk, like any other vote.
    pub(super) fn count_own_vote(&mut self) {
        let own = self.config.id;
        let is_candidate = matches!(self.role, Role::Candidate(_));
        if is_candidate && self.writes.is_durable(self.term, Some(own)) {
            self.on_vote_response(own, true);
        }
    }

    /// Responds to a request for a vote in the current term (Raft §5.2 and §5.4.1).
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn on_vote(&mut self, from: ReplicaId, last: LogPosition) {
        let has_voted = self.vote.is_some() || self.leader().is_some();
        let up_to_date = last.at_least_as_up_to_date_as(self.log.last());
        // broken ComparesLogLengthOnly: let up_to_date = last.index >= self.log.last_index();
        let may_vote = !has_voted || self.vote == Some(from);
        if !up_to_date || !may_vote || self.supports_leader() {
            self.send(from, self.vote_response(false));
            return;
        }
        assert!(
            matches!(self.role, Role::Follower(_) | Role::PreCandidate(_)),
            "candidates and leaders have voted for themselves"
        );
        self.vote = Some(from);
        if matches!(self.role, Role::PreCandidate(_)) {
            self.end_campaign();
        }
        self.reset_election_deadline();
        let response = self.vote_response(true);
        if self.writes.is_durable(self.term, self.vote) {
            // The candidate has resent its request.
            self.send(from, response);
        } else {
            self.send_when_durable(from, response);
        }
    }

    pub(super) fn vote_response(&self, granted: bool) -> Body {
        Body::VoteResponse { granted, commit: self.log.committed_position() }
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn on_vote_response(&mut self, from: ReplicaId, granted: bool) {
        // broken CountsRefusalAsVote: let granted = true;
        let Role::Candidate(ballots) = &mut self.role else { return };
        ballots.record(from, granted);
        let Role::Candidate(ballots) = &self.role else { return };
        match ballots.verdict(self.quorums()) {
            Verdict::Won => self.become_leader(),
            Verdict::Lost => self.end_campaign(),
            Verdict::Open => {}
        }
    }
}
