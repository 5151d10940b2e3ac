//! Shares the core between ranges, so that a flood of requests to one of them does not delay the others.
//!
//! The output of a turn leaves the core at its end, so a request waits for all others of its turn. While several ranges
//! have clients, each of them therefore processes at most [`CoreConfig::requests_at_once`](super::CoreConfig) requests in a
//! turn. The others wait for the next turn, which begins immediately. A range that is alone has no limit, because large
//! turns are more efficient.
//!
//! All ranges also share the log and the connections to peers, where a small entry waits behind all earlier ones. So while
//! several ranges have clients, each leader also limits the size of its proposals in flight
//! ([`CoreConfig::bytes_at_once`](super::CoreConfig)). Further writes wait, in their order, until entries are applied.

use std::time::Duration;

use etcd::Command;
use mvcc::engine::Engine;
use store::RangeId;

use super::Origin;
use super::group::Turn;

/// A range has clients for this time after a request.
const ACTIVE_FOR: Duration = Duration::from_secs(1);

/// A write counts as one more request for each of these numbers of bytes.
const BYTES_PER_REQUEST: u64 = 4 << 10;

/// The last range that has received a request, and until when it and any other one have clients.
#[derive(Default)]
pub(super) struct Contention {
    last: Option<RangeId>,
    active_until: Duration,
    others_until: Duration,
}

impl Contention {
    pub(super) fn request_arrives(&mut self, now: Duration, range: RangeId) {
        if self.last.replace(range) != Some(range) {
            self.others_until = self.active_until;
        }
        self.active_until = now + ACTIVE_FOR;
    }
}

/// How many requests a range has processed in a turn, and whether writes wait for its proposals in flight.
#[derive(Default)]
pub(super) struct Share {
    turn: u64,
    used: u64,
    has_waiting_writes: bool,
}

impl<E: Engine> Turn<'_, E> {
    /// Processes a request of a local client, or one that a peer has forwarded, as soon as it is its turn.
    pub(super) fn request(&mut self, now: Duration, origin: Origin, command: Command) {
        let deadline = now + self.shared.config.request_timeout;
        if self.group.routes.queued.is_empty() && self.has_share(now) {
            self.admit(now, deadline, origin, command);
        } else {
            self.group.routes.queued.push_back((deadline, (origin, command)));
        }
    }

    /// Processes the requests that did not fit into earlier turns.
    pub(super) fn admit_queued(&mut self, now: Duration) {
        while self.has_share(now)
            && let Some((deadline, (origin, command))) = self.group.routes.queued.pop_front()
        {
            self.admit(now, deadline, origin, command);
        }
    }

    /// Whether a write must wait for proposals in flight. If so, [`Turn::admit_writes`] continues it.
    pub(super) fn holds_back_write(&mut self, now: Duration) -> bool {
        let waits = self.has_too_many_bytes(now);
        self.group.share.has_waiting_writes |= waits;
        waits
    }

    /// Continues the waiting writes, after entries were applied.
    pub(super) fn admit_writes(&mut self, now: Duration) {
        if self.group.share.has_waiting_writes && !self.has_too_many_bytes(now) {
            self.group.share.has_waiting_writes = false;
            self.route_waiting(now);
        }
    }

    fn has_too_many_bytes(&self, now: Duration) -> bool {
        now < self.shared.contention.others_until
            && self.raft().proposed_bytes() >= self.shared.config.bytes_at_once
    }

    fn has_share(&mut self, now: Duration) -> bool {
        if self.group.share.turn != self.shared.turn {
            (self.group.share.turn, self.group.share.used) = (self.shared.turn, 0);
        }
        now >= self.shared.contention.others_until
            || self.group.share.used < self.shared.config.requests_at_once
    }

    fn admit(&mut self, now: Duration, deadline: Duration, origin: Origin, command: Command) {
        self.group.share.used += 1 + self.group.growth_bytes(&command.request) / BYTES_PER_REQUEST;
        self.request_until(now, origin, command, deadline);
    }
}
