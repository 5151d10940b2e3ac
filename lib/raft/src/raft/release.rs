//! Releases: a replica that no longer leads informs the followers that may still support it.
//!
//! A follower that supports its leader has no election timer. If the leadership ended without a release, the follower
//! would wait for a leader that no longer exists. So the former leader resends the release until every follower has
//! responded, or until there is a new leader. See `fortify.rs`.

use std::time::Duration;

use crate::types::{Body, ReplicaId};

use super::{Raft, Role};

/// The followers that have not responded to a release yet.
#[derive(Debug)]
pub(super) struct Releases {
    unanswered: Vec<ReplicaId>,
    /// When to resend the release.
    deadline: Duration,
    /// How often the release was resent. The interval doubles each time.
    resends: u8,
}

/// The interval between two releases grows up to 2^6 = 64 election timeouts.
const DOUBLINGS_MAX: u8 = 6;

impl Raft {
    /// The leadership of this replica has ended. Releases these followers.
    pub(super) fn release_followers(&mut self, followers: Vec<ReplicaId>) {
        if !self.config.fortify || followers.is_empty() {
            return;
        }
        for &to in &followers {
            self.send_release(to);
        }
        let deadline = self.now + self.config.election_timeout;
        self.releases = Some(Box::new(Releases { unanswered: followers, deadline, resends: 0 }));
    }

    /// See [`Hosted::release_deadline`](crate::multi::Hosted::release_deadline).
    pub(crate) fn release_deadline(&self) -> Option<Duration> {
        self.releases.as_ref().map(|releases| releases.deadline)
    }

    /// See [`Hosted::resend_releases`](crate::multi::Hosted::resend_releases).
    pub(crate) fn resend_releases(&mut self, now: Duration) {
        self.advance_to(now);
        let Some(releases) = &mut self.releases else { return };
        if self.now < releases.deadline {
            return;
        }
        releases.resends = (releases.resends + 1).min(DOUBLINGS_MAX);
        releases.deadline = self.now + self.config.election_timeout * (1 << releases.resends);
        for to in releases.unanswered.clone() {
            self.send_release(to);
        }
    }

    /// Sends a release, unless this replica could lead its current term.
    ///
    /// A release applies to all terms up to that of the message. So only a replica that will never lead its current
    /// term may send it. If a candidate sent one, this could happen:
    ///
    /// 1. A replica that led before is a candidate of term T. It sends B a release for the earlier leadership, with
    ///    term T.
    /// 2. It is elected in term T. B promises to support it in term T.
    /// 3. The release arrives. B ends its support, but the leader still relies on it.
    pub(super) fn send_release(&mut self, to: ReplicaId) {
        if matches!(self.role, Role::Follower(_) | Role::PreCandidate(_)) {
            self.send(to, Body::Release);
        }
    }

    pub(super) fn on_released(&mut self, from: ReplicaId) {
        let Some(releases) = &mut self.releases else { return };
        releases.unanswered.retain(|&id| id != from);
        if releases.unanswered.is_empty() {
            self.releases = None;
        }
    }
}
