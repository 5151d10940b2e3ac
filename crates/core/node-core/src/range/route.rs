//! Routes requests to the leader, and sends the responses.

use std::collections::VecDeque;
use std::time::Duration;

use keyspace::{Command, Error, Request, Response};
use multiraft::{NodeId, RangeId};
use mvcc::engine::Engine;
use prost::Message as _;
use raft::{LogIndex, LogPosition, Term};

use crate::Address;
use crate::peers::forwarder::{Destination, Forward, Outcome};
use crate::range::propose::InFlight;
use crate::range::reads::is_scan;
use crate::range::{ShardState, Turn};
use crate::split::SplitMessage;
use crate::wire::{self, pb};
use crate::{Origin, Waiting};

/// A request that waits for a leader.
pub(crate) enum Unrouted {
    Request(Origin, Command),
    ReadIndex(Origin),
}

/// The pending requests of a range.
#[derive(Default)]
pub(crate) struct Routes {
    /// `INVARIANT:` Indices increase.
    pub(crate) in_flight: VecDeque<InFlight>,
    /// The number of requests that the forwarder has sent to a leader.
    forwarded: usize,
    /// The term of the last applied entry.
    applied_term: Term,
    /// Requests to forward when fewer bytes are in flight.
    unsent: Waiting<(Origin, Command)>,
    pub(crate) unrouted: Waiting<Unrouted>,
    /// Requests that wait for the next turn (`share`).
    pub(crate) queued: Waiting<(Origin, Command)>,
    /// Requests that wait for a time (`commit_wait`), each with the moment at which it begins again.
    early: Waiting<(Origin, Command)>,
    /// When to continue the changes of the catalog that wait in `unrouted` although this node leads.
    pub(crate) change_at: Option<Duration>,
    /// Whether expired leases wait for a memtable flush (`throttle`).
    pub(crate) expiry_waits: bool,
}

impl Routes {
    pub(crate) fn assert_invariants(&self, applied: LogIndex) {
        assert!(
            self.in_flight.front().is_none_or(|first| first.index > applied),
            "applied proposals are answered"
        );
    }

    /// The number of proposals of the current term.
    pub(crate) fn in_flight_of(&self, term: Term) -> usize {
        self.in_flight.len() - self.in_flight.partition_point(|proposal| proposal.term < term)
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// The deadline of the first proposal after an index.
    pub(crate) fn deadline_after(&self, index: LogIndex) -> Option<Duration> {
        self.in_flight
            .get(self.in_flight.partition_point(|proposal| proposal.index <= index))
            .map(|proposal| proposal.deadline)
    }

    pub(crate) fn has_forwarded(&self) -> bool {
        self.forwarded > 0
    }

    /// The number of requests that wait for a leader, for another member or for their entry.
    pub(crate) fn under_way(&self) -> usize {
        let waiting =
            self.unsent.len() + self.unrouted.len() + self.queued.len() + self.early.len();
        self.in_flight.len() + self.forwarded + waiting
    }

    /// The earliest deadline. All requests wait for the same duration, so each queue begins with the earliest one.
    /// Requests that have timed out do not count.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        let in_flight = self.in_flight.iter().find(|p| p.waiting.is_some()).map(|p| p.deadline);

        let unsent = self.unsent.front().map(|&(deadline, _)| deadline);
        let unrouted = self.unrouted.front().map(|&(deadline, _)| deadline);
        let queued = self.queued.front().map(|&(deadline, _)| deadline);
        let early = self.early.front().map(|&(at, _)| at);
        [in_flight, unsent, unrouted, queued, early, self.change_at].into_iter().flatten().min()
    }
}

/// Inserts an item into a queue that is ordered by deadline.
fn wait_in<T>(queue: &mut Waiting<T>, deadline: Duration, what: T) {
    let at = queue.partition_point(|&(other, _)| other <= deadline);
    queue.insert(at, (deadline, what));
}

impl<E: Engine> Turn<'_, E> {
    pub(crate) fn fail_requests(&mut self, error: &Error) {
        let Routes { in_flight, forwarded, unsent, unrouted, queued, early, .. } =
            std::mem::take(&mut self.group.routes);
        let proposed = in_flight.into_iter().filter_map(|proposal| Some(proposal.waiting?.0));
        let abandoned = if forwarded > 0 {
            self.shared.forwarder.abandon(self.group.range)
        } else {
            Vec::new()
        };
        assert_eq!(abandoned.len(), forwarded, "the range counts its forwarded requests");
        let forwarded = abandoned.into_iter().map(|(forward, _)| forward.origin);
        let waiting = [unsent, queued, early].into_iter().flatten().map(|(_, (origin, _))| origin);
        // Other replicas may have applied these requests, so their outcome is unknown.
        for origin in proposed.chain(forwarded) {
            self.answer(origin, Err(Error::Timeout));
        }
        for origin in waiting {
            self.answer(origin, Err(error.clone()));
        }
        for (_, what) in unrouted {
            self.fail_unrouted(what, error.clone());
        }
    }

    /// Fails the requests that were neither proposed nor forwarded.
    pub(crate) fn refuse_waiting_requests(&mut self) {
        let Routes { unsent, unrouted, queued, early, .. } = &mut self.group.routes;
        let requests = unsent.drain(..).chain(queued.drain(..)).chain(early.drain(..));
        let requests = requests.map(|(_, (origin, command))| Unrouted::Request(origin, command));
        for what in requests.chain(unrouted.drain(..).map(|(_, what)| what)).collect::<Vec<_>>() {
            let is_forwarded = matches!(what, Unrouted::Request(Origin::Peer(..), _));
            self.fail_unrouted(
                what,
                if is_forwarded { Error::NotLeader } else { Error::NoReplica },
            );
        }
    }

    fn fail_unrouted(&mut self, what: Unrouted, error: Error) {
        match what {
            Unrouted::Request(origin, _) => self.answer(origin, Err(error)),
            Unrouted::ReadIndex(origin) => self.answer_read(origin, Err(error)),
        }
    }

    /// Processes a request that may have waited before. It must be evaluated or forwarded by `deadline`. The time for
    /// its execution starts then.
    pub(crate) fn request_until(
        &mut self,
        now: Duration,
        origin: Origin,
        command: Command,
        deadline: Duration,
    ) {
        if matches!(origin, Origin::Peer(.., term) if term < self.group.term) {
            // INVARIANT: The peer may retry a request that was not committed in its term.
            return self.answer(origin, Err(Error::NotLeader));
        }
        let is_ready = self.group.serving
            && !self.group.is_corrupt
            && self.group.transfers.is_empty()
            && self.has_time_for(&command.request);
        if is_ready
            && !self.is_paused(now, &command.request)
            && !self.waits_for_memory(&command.request)
            && !self.waits_for_sequencer(now, &command.request)
        {
            if !self.may_evaluate() {
                return wait_in(&mut self.group.routes.queued, deadline, (origin, command));
            }
            return self.evaluate(now, origin, command, deadline);
        }
        match (origin, self.group.leader) {
            // The router chooses the next node itself.
            (Origin::Router(_), Some(leader)) if leader != self.shared.config.node => {
                self.answer(origin, Err(Error::NotLeader));
            }
            (Origin::Local(_) | Origin::None, Some(leader))
                if self.shared.contacts.is_unreachable(leader) =>
            {
                self.wait_until(deadline, Unrouted::Request(origin, command));
            }
            (Origin::Local(_) | Origin::None, Some(leader))
                if leader != self.shared.config.node =>
            {
                let to = self.destination(leader);
                if !self.shared.forwarder.has_room(to, &command.request) {
                    return wait_in(&mut self.group.routes.unsent, deadline, (origin, command));
                }
                let forward = Forward {
                    origin,
                    command,
                    to,
                    process: self.shared.contacts.process(leader),
                    generation: Some(self.group.generation),
                    after: self.shared.position_before(to.range, leader),
                    route_by: deadline,
                };
                self.shared.forward(now, forward);
                self.group.routes.forwarded += 1;
            }
            // A request is forwarded only once. The peer that received it from the client chooses the next leader.
            (Origin::Peer(..), Some(leader)) if leader != self.shared.config.node => {
                self.answer(origin, Err(Error::NotLeader));
            }
            _ => self.wait_until(deadline, Unrouted::Request(origin, command)),
        }
    }

    /// Whether the request may be evaluated now. During a long evaluation (`long.rs`), only scans are.
    fn has_time_for(&self, request: &Request) -> bool {
        self.group.busy.is_none() || self.is_scan(request)
    }

    /// Whether a worker thread may evaluate this read against the state. In a split keyspace, no single state can answer a read.
    pub(super) fn is_scan(&self, request: &Request) -> bool {
        is_scan(request) && !self.group.is_split()
    }

    /// Whether the request must wait because the memtables are too large (`throttle.rs`), or because the range has used its
    /// share (`share.rs`). With full disks, it is refused instead.
    fn is_paused(&mut self, now: Duration, request: &Request) -> bool {
        if request.growth_bytes() == 0 {
            return request.deletes() && self.holds_back_deletions();
        }
        !self.is_short_of_space()
            && (self.shared.throttle.holds_back(now, self.group.range, self.group.memtable_bytes)
                || self.holds_back_write(now))
    }

    /// Whether deletions must wait for a memtable flush. With full disks they do not, because the flush may depend on them.
    pub(super) fn holds_back_deletions(&mut self) -> bool {
        self.shared.throttle.is_far_above_limit(self.group.memtable_bytes)
            && !self.is_short_of_space()
            && self
                .shared
                .throttle
                .holds_back_deletions(self.group.range, self.group.memtable_bytes)
    }

    /// Adds a request to the queue for the next leader.
    fn wait_until(&mut self, deadline: Duration, what: Unrouted) {
        wait_in(&mut self.group.routes.unrouted, deadline, what);
    }

    /// Forwards postponed requests as far as the limit allows.
    pub(crate) fn forward_unsent(&mut self, now: Duration) {
        while let Some((_, (_, next))) = self.group.routes.unsent.front()
            && self.group.leader.is_none_or(|leader| {
                self.shared.forwarder.has_room(self.destination(leader), &next.request)
            })
            && let Some((deadline, (origin, command))) = self.group.routes.unsent.pop_front()
        {
            self.request_until(now, origin, command, deadline);
        }
    }

    fn destination(&self, peer: NodeId) -> Destination {
        Destination {
            peer,
            range: self.group.range,
            sequencer: None,
            address: self.group.address(),
            has_commit_wait: self.group.commit_wait.is_on,
        }
    }

    pub(crate) fn request_waits(&mut self, origin: Origin, command: Command, deadline: Duration) {
        self.wait_until(deadline, Unrouted::Request(origin, command));
    }

    pub(super) fn request_is_early(&mut self, origin: Origin, command: Command, until: Duration) {
        wait_in(&mut self.group.routes.early, until, (origin, command));
    }

    pub(crate) fn read_index_waits(&mut self, origin: Origin, deadline: Duration) {
        self.wait_until(deadline, Unrouted::ReadIndex(origin));
    }

    /// Continues the reads that waited for a leader.
    pub(crate) fn read_waiting(&mut self, now: Duration) {
        let waiting = std::mem::take(&mut self.group.routes.unrouted);
        let reads = |what: &Unrouted| match what {
            Unrouted::ReadIndex(_) => true,
            Unrouted::Request(_, command) => is_scan(&command.request),
        };
        let (reads, others) = waiting.into_iter().partition(|(_, what)| reads(what));
        self.group.routes.unrouted = others;
        self.route(now, reads);
    }

    /// Continues all requests that waited for a leader.
    pub(crate) fn route_waiting(&mut self, now: Duration) {
        self.group.routes.expiry_waits = false;
        let waiting = std::mem::take(&mut self.group.routes.unrouted);
        self.route(now, waiting);
        self.forward_unsent(now);
    }

    fn route(&mut self, now: Duration, waiting: Waiting<Unrouted>) {
        for (deadline, what) in waiting {
            match what {
                Unrouted::Request(origin, command) => {
                    self.request_until(now, origin, command, deadline);
                }
                Unrouted::ReadIndex(origin) => self.read_index_until(origin, deadline),
            }
        }
    }

    /// Retries the forwarded requests that an earlier leader cannot have committed, as this applied entry proves.
    pub(crate) fn retry_overtaken(&mut self, now: Duration, applied: LogPosition) {
        // A later entry of the same term proves nothing more.
        if std::mem::replace(&mut self.group.routes.applied_term, applied.term) == applied.term {
            return;
        }
        self.shared.writes.router.term_begins(self.group.range);
        // The coordinator uses the router in the shard of the sequencer, which may not see this replica.
        if let Some((data, leader)) = self.group.range_role.data().zip(self.group.leader) {
            self.shared.writes.tell_sequencer(
                data.sequencer,
                SplitMessage::Leader {
                    sequencer: data.sequencer,
                    range: self.group.range,
                    node: leader,
                },
            );
        }
        for (forward, outcome) in self.shared.forwarder.overtaken(self.group.range, applied) {
            match forward.origin {
                Origin::Router(call) => self.shared.writes.router.forward_ended(now, call, outcome),
                _ => self.forward_ended(now, forward, outcome),
            }
        }
    }

    /// Sends a response.
    pub(crate) fn answer(&mut self, origin: Origin, answer: Result<Response, Error>) {
        let range = self.group.range;
        let applied = self.group.machine.applied().index;
        self.shared.answer(range, applied, origin, answer);
    }

    /// Answers or retries a request that this replica has forwarded.
    pub(crate) fn forward_ended(&mut self, now: Duration, forward: Forward, outcome: Outcome) {
        let Forward { origin, command, to, route_by, .. } = forward;
        self.group.routes.forwarded -= 1;
        let is_replaced = self.group.leader.is_some_and(|leader| leader != to.peer);
        match outcome {
            Outcome::MayRetry => self.request_until(now, origin, command, route_by),
            Outcome::Answered(Err(Error::NotLeader), _) => {
                self.request_waits(origin, command, route_by);
                // If there is a new leader or a new process of the leader already, no further event reports it.
                let is_new_process = self.shared.contacts.process(to.peer) != forward.process;
                let is_new_term = forward.after.is_some_and(|after| after.term != self.group.term);
                if is_replaced || (self.group.leader.is_some() && (is_new_process || is_new_term)) {
                    self.route_waiting(now);
                }
            }
            Outcome::Answered(answer, applied) => {
                self.answer_when_applied(now, origin, answer, applied)
            }
            Outcome::Unknown(Error::Timeout) if is_replaced => {
                self.answer(origin, Err(Error::TimeoutDueToLeaderFail))
            }
            Outcome::Unknown(error) => self.answer(origin, Err(error)),
        }
        self.forward_unsent(now);
    }

    pub(crate) fn routes_timeout(&mut self, now: Duration) {
        if self.group.routes.change_at.take_if(|at| *at <= now).is_some() {
            self.route_waiting(now);
        }
        while self.group.routes.early.front().is_some_and(|&(at, _)| at <= now)
            && let Some((_, (origin, command))) = self.group.routes.early.pop_front()
        {
            self.request_until(
                now,
                origin,
                command,
                now + self.shared.config.settings.request_timeout,
            );
        }
        let unsent = &mut self.group.routes.unsent;
        let late = unsent.partition_point(|&(deadline, _)| deadline <= now);
        for (_, (origin, _)) in unsent.drain(..late).collect::<Vec<_>>() {
            self.answer(origin, Err(Error::Timeout));
        }
        while self.group.routes.unrouted.front().is_some_and(|&(deadline, _)| deadline <= now)
            && let Some((_, what)) = self.group.routes.unrouted.pop_front()
        {
            self.fail_unrouted(what, Error::Timeout);
        }
        self.forward_unsent(now);
        let mut late = Vec::new();
        for proposal in self.group.routes.in_flight.iter_mut().take_while(|p| p.deadline <= now) {
            late.extend(proposal.waiting.take());
        }
        for (origin, _) in late {
            self.answer(origin, Err(Error::Timeout));
        }
    }
}

impl<E: Engine> ShardState<E> {
    /// Sends a response to a request for `range`. `applied` is the index that this member has applied there.
    pub(crate) fn answer(
        &mut self,
        range: RangeId,
        applied: u64,
        origin: Origin,
        answer: Result<Response, Error>,
    ) {
        match origin {
            Origin::Router(call) => {
                self.writes.exchange.send(call.shard(), SplitMessage::Answer(call, answer))
            }
            Origin::Local(token) => {
                self.proposals_failed += u64::from(answer.as_ref().is_err_and(is_failure));
                self.output.replies.push((token, answer));
            }
            Origin::Peer(node, id, _) => {
                let (kind, response, error) = match answer {
                    // Only a read gets here with such a response.
                    Ok(response) if wire::request::response_len(&response) > ANSWER_BYTES_MAX => {
                        (0, None, Some(wire::request::encode_error(&Error::ResponseTooLong)))
                    }
                    Ok(response) => {
                        let (kind, bytes) = wire::request::encode_response(&response);
                        (kind, Some(bytes), None)
                    }
                    Err(error) => (0, None, Some(wire::request::encode_error(&error))),
                };
                let range = range.0;
                let reply = pb::ForwardReply { id, kind, response, error, applied, range };
                let bytes = reply.encoded_len();
                self.frames.bulk(node, Address::of_reply(id), bytes).forward_replies.push(reply);
            }
            Origin::None => {
                if let Err(error) = answer {
                    tracing::debug!(%error, "the member's own proposal was not applied");
                }
            }
        }
    }
}

/// Whether the cluster has failed to execute a request, in contrast to a request that it refuses.
fn is_failure(error: &Error) -> bool {
    matches!(
        error,
        Error::NoLeader
            | Error::NotLeader
            | Error::LeaderChanged
            | Error::Timeout
            | Error::TimeoutDueToLeaderFail
            | Error::TimeoutDueToConnectionLost
    )
}

/// The maximum size of a response that is sent to another member. A frame has space for it and for its other fields.
const ANSWER_BYTES_MAX: usize = crate::wire::PAYLOAD_BYTES_MAX - (1 << 20);

impl Origin {
    /// The size of the longest response that can reach this origin. A write is refused before its proposal if it would return more.
    pub(crate) fn response_bytes_max(self) -> usize {
        match self {
            Origin::Peer(..) => ANSWER_BYTES_MAX,
            Origin::Local(_) | Origin::Router(_) | Origin::None => usize::MAX,
        }
    }
}
