//! Shares the core between ranges, so that a flood of requests to one of them does not delay the others.
//!
//! The output of a turn leaves the core at its end, so a request waits for all others of its turn. While several ranges
//! have clients, each of them therefore processes at most [`CoreSettings::requests_at_once`](crate::CoreSettings) requests in a
//! turn. The others wait for the next turn, which begins immediately. A range that is alone has no limit, because large
//! turns are more efficient.
//!
//! A request can be much more work than its size shows. So a range also stops for this turn when its evaluations have read
//! as many bytes as one request may ([`keyspace::Limits::bytes_at_once`]), even if it is alone. Heartbeats leave in time.
//!
//! The data ranges of a split keyspace have one share together, but each may process one request in a turn. Their small
//! queries may read as many bytes again in a turn. Further ones go to the worker threads.
//!
//! A response can be much larger than its request, too, and waits in the core until it is confirmed. While a range holds
//! [`HELD_BYTES_MAX`] of them, it evaluates nothing. The limits for the keyspace and for the node are in [`flight`](super::flight).
//!
//! All ranges also share the log and the connections to peers, where a small entry waits behind all earlier ones. So while
//! several ranges have clients, each leader also limits the size of its proposals in flight
//! ([`CoreSettings::bytes_at_once`](crate::CoreSettings)). Further writes wait, in their order, until entries are applied.

use std::time::Duration;

use keyspace::{Command, Error, Request, Response};
use multiraft::{RangeId, RangePriority};
use mvcc::engine::Engine;
use raft::multi::Hosted as _;

use crate::Origin;
use crate::range::Turn;
use crate::range::flight::{Charge, Class, InFlightBytes, Total};
use crate::split::write::TurnUsage;
use crate::wire;

/// A range has clients for this time after a request.
const ACTIVE_FOR: Duration = Duration::from_secs(1);

/// A write counts as one more request for each of these numbers of bytes.
const BYTES_PER_REQUEST: u64 = 4 << 10;

/// The limit for the responses that a range holds. Responses below `HELD_BYTES_MIN` do not count, because the number of requests is
/// limited.
const HELD_BYTES_MAX: usize = 16 << 20;
const HELD_BYTES_MIN: usize = 1 << 10;

/// The last range that has received a request, and until when it and any other one have clients.
#[derive(Default)]
pub(crate) struct Contention {
    last: Option<RangeId>,
    active_until: Duration,
    others_until: Duration,
    other_shards_until: Duration,
}

impl Contention {
    /// When the last request of this shard has arrived.
    pub(crate) fn request_at(&self) -> Option<Duration> {
        self.active_until.checked_sub(ACTIVE_FOR)
    }

    /// Records a request in another shard. It counts here, because all shards share the log and the connections.
    pub(crate) fn other_shard_had_request(&mut self, at: Duration) {
        self.other_shards_until = at + ACTIVE_FOR;
    }

    pub(crate) fn request_arrives(&mut self, now: Duration, range: RangeId) {
        if self.last.replace(range) != Some(range) {
            self.others_until = self.active_until;
        }
        self.active_until = now + ACTIVE_FOR;
    }
}

/// How many requests a range has processed in a turn, and whether writes wait for its proposals in flight.
#[derive(Default)]
pub(crate) struct Share {
    turn: u64,
    used: u64,
    work_bytes: u64,
    has_waiting_writes: bool,
    /// The size of the responses that wait. Most ranges never have a long one.
    held_bytes: Option<Total>,
}

impl Share {
    pub(crate) fn holds_too_much(&self) -> bool {
        self.held_bytes.as_ref().is_some_and(|total| total.bytes() >= HELD_BYTES_MAX)
    }
}

/// A response that cannot be sent yet.
pub(crate) struct Held {
    answer: Box<Result<Response, Error>>,
    _in_range: Option<Charge>,
    _in_flight: InFlightBytes,
}

impl Held {
    pub(crate) fn release(self) -> Result<Response, Error> {
        *self.answer
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Counts a response until it is released or dropped, together with the entry for which it waits.
    pub(crate) fn hold(
        &mut self,
        answer: Box<Result<Response, Error>>,
        entry_bytes: usize,
    ) -> Held {
        let bytes = (*answer).as_ref().map_or(0, wire::request::response_len);
        let in_range = (bytes >= HELD_BYTES_MIN)
            .then(|| self.group.share.held_bytes.get_or_insert_default().charge(bytes));
        let in_flight = self.shared.flight.charge(self.group.first_range(), bytes + entry_bytes);
        Held { answer, _in_range: in_range, _in_flight: in_flight }
    }

    /// Whether a request must wait because its keyspace or the node has too much in flight.
    pub(crate) fn waits_for_memory(&mut self, request: &Request) -> bool {
        let class = Class {
            keyspace: self.group.first_range(),
            are_subrequests: matches!(request, Request::Subrequest(_)),
            is_split: self.group.is_split(),
        };
        request.concerns_keys() && self.shared.flight.holds_back(self.group.range, class)
    }

    /// Frees the cached entries of this range if they exceed its share of the node's limit.
    pub(crate) fn limit_log_cache(&mut self) {
        let share = self.shared.config.log_caches_bytes_max / self.shared.ranges_awake.max(1);
        let is_ordinary = self.shared.store.priority(self.group.range) == RangePriority::Normal;
        let is_crowded = share < self.shared.config.replica.recent_bytes_max;
        if is_crowded && is_ordinary && self.raft().recent_bytes() > share {
            self.raft_mut().free_memory();
        }
    }

    /// Processes a request of a local client, or one that a peer has forwarded, as soon as it is its turn.
    pub(crate) fn request(&mut self, now: Duration, origin: Origin, command: Command) {
        let deadline = now + self.shared.config.settings.request_timeout;
        if self.group.routes.queued.is_empty() && self.has_share(now) {
            self.admit(now, deadline, origin, command);
        } else {
            self.group.routes.queued.push_back((deadline, (origin, command)));
        }
    }

    /// Processes the requests that did not fit into earlier turns.
    pub(crate) fn admit_queued(&mut self, now: Duration) {
        while self.group.routes.queued.front().is_some_and(|(deadline, _)| *deadline <= now)
            && let Some((_, (origin, _))) = self.group.routes.queued.pop_front()
        {
            self.answer(origin, Err(Error::Timeout));
        }
        while self.has_share(now)
            && let Some((deadline, (origin, command))) = self.group.routes.queued.pop_front()
        {
            self.admit(now, deadline, origin, command);
        }
    }

    /// Whether a write must wait for proposals in flight. If so, [`Turn::admit_writes`] continues it.
    pub(crate) fn holds_back_write(&mut self, now: Duration) -> bool {
        let waits = self.has_too_many_bytes(now);
        self.group.share.has_waiting_writes |= waits;
        waits
    }

    /// Continues the waiting writes, after entries were applied.
    pub(crate) fn admit_writes(&mut self, now: Duration) {
        if self.group.share.has_waiting_writes && !self.has_too_many_bytes(now) {
            self.group.share.has_waiting_writes = false;
            self.route_waiting(now);
        }
    }

    fn has_too_many_bytes(&self, now: Duration) -> bool {
        let Contention { others_until, other_shards_until, .. } = self.shared.contention;
        now < others_until.max(other_shards_until)
            && self.raft().proposed_bytes() >= self.shared.config.settings.bytes_at_once
    }

    /// Whether the range may evaluate another request in this turn.
    pub(crate) fn may_evaluate(&mut self) -> bool {
        let work_bytes = self.share_of_keyspace().map_or(0, |all| all.work_bytes);
        let share = &mut self.group.share;
        if share.turn != self.shared.turn {
            share.turn = self.shared.turn;
            share.used = 0;
            share.work_bytes = 0;
        }
        share.work_bytes.max(work_bytes) <= self.group.machine.config().limits.bytes_at_once as u64
            && !share.holds_too_much()
    }

    /// Counts the last evaluation for this turn.
    pub(crate) fn count_work(&mut self) {
        let bytes = self.group.machine.take_work_bytes();
        self.group.share.work_bytes += bytes;
        if let Some(all) = self.share_of_keyspace() {
            all.work_bytes += bytes;
        }
    }

    /// For a data range: the requests and the work of all data ranges of its keyspace in this turn.
    fn share_of_keyspace(&mut self) -> Option<&mut TurnUsage> {
        Some(self.shared.writes.shares.entry(self.group.range_role.data()?.sequencer).or_default())
    }

    fn has_share(&mut self, now: Duration) -> bool {
        let used = self.share_of_keyspace().map_or(0, |all| all.requests);
        self.may_evaluate()
            && (now >= self.shared.contention.others_until
                || self.group.share.used == 0
                || self.group.share.used.max(used) < self.shared.config.settings.requests_at_once)
    }

    fn admit(&mut self, now: Duration, deadline: Duration, origin: Origin, command: Command) {
        let requests = 1 + command.request.growth_bytes() / BYTES_PER_REQUEST;
        self.group.share.used += requests;
        if let Some(all) = self.share_of_keyspace() {
            all.requests += requests;
        }
        self.request_until(now, origin, command, deadline);
    }
}
