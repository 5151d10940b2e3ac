//! Routes requests to the leader, and sends the responses.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use etcd::{Command, Error, Request, Response};
use multiraft::{NodeId, RangeId};
use mvcc::engine::Engine;
use prost::Message as _;
use raft::{LogIndex, LogPosition, Term};

use crate::core::range::forward::{
    Destination, FORWARDED_BYTES_MAX, Sent, answer_of, forwarded_bytes_max,
};
use crate::core::range::propose::InFlight;
use crate::core::range::reads::is_scan;
use crate::core::range::{NodeState, Turn};
use crate::core::{Origin, Waiting};
use crate::transport::frame;
use crate::wire::{self, pb};

/// A request that was forwarded to a leader. If that member answers that it is not the leader, it has not executed the
/// request, and this member forwards it again.
pub(in crate::core) struct Forwarded {
    pub(in crate::core) origin: Origin,
    leader: NodeId,
    sent: Sent,
    deadline: Duration,
    /// The deadline for sending the request again, if the leader has not executed it.
    pub(in crate::core) route_by: Duration,
    pub(in crate::core) command: Command,
}

/// A request that waits for a leader.
pub(in crate::core) enum Unrouted {
    Request(Origin, Command),
    ReadIndex(Origin),
}

/// The pending requests of a range.
#[derive(Default)]
pub(in crate::core) struct Routes {
    /// `INVARIANT:` Indices increase.
    pub(in crate::core) in_flight: VecDeque<InFlight>,
    /// Requests that were forwarded to a leader, by id.
    forwarded: BTreeMap<u64, Forwarded>,
    /// The leader that received the last forwarded request, and the size of all requests that it has not answered. This
    /// includes requests that have timed out, because they still occupy the link to the leader.
    forwarded_to: Option<NodeId>,
    forwarded_bytes: usize,
    /// The sizes of the requests to this leader that have timed out, by id.
    late_bytes: BTreeMap<u64, usize>,
    /// The term of the last applied entry.
    applied_term: Term,
    /// Requests to forward when fewer bytes are in flight.
    unsent: Waiting<(Origin, Command)>,
    pub(in crate::core) unrouted: Waiting<Unrouted>,
    /// Requests that wait for the next turn (`share`).
    pub(in crate::core) queued: Waiting<(Origin, Command)>,
    /// When to continue the changes of the catalog that wait in `unrouted` although this node leads.
    pub(in crate::core) change_at: Option<Duration>,
    /// Whether expired leases wait for a checkpoint (`throttle`).
    pub(in crate::core) expiry_waits: bool,
}

impl Routes {
    pub(in crate::core) fn assert_invariants(&self, applied: LogIndex) {
        assert!(
            self.in_flight.front().is_none_or(|first| first.index > applied),
            "applied proposals are answered"
        );
        assert!(
            self.forwarded.is_empty() || self.forwarded_to.is_some(),
            "forwarded requests have a leader"
        );
    }

    /// The number of proposals of the current term.
    pub(in crate::core) fn in_flight_of(&self, term: Term) -> usize {
        self.in_flight.len() - self.in_flight.partition_point(|proposal| proposal.term < term)
    }

    pub(in crate::core) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// The deadline of the first proposal after an index.
    pub(in crate::core) fn deadline_after(&self, index: LogIndex) -> Option<Duration> {
        self.in_flight
            .get(self.in_flight.partition_point(|proposal| proposal.index <= index))
            .map(|proposal| proposal.deadline)
    }

    pub(in crate::core) fn has_forwarded(&self) -> bool {
        !self.forwarded.is_empty()
    }

    /// The number of requests that wait for a leader, for another member or for their entry.
    pub(in crate::core) fn under_way(&self) -> usize {
        let waiting = self.unsent.len() + self.unrouted.len() + self.queued.len();
        self.in_flight.len() + self.forwarded.len() + waiting
    }

    /// Whether this member may forward another request, if up to `bytes_max` may be in flight.
    fn may_forward(&self, leader: Option<NodeId>, bytes_max: usize) -> bool {
        leader.is_none() || leader != self.forwarded_to || self.forwarded_bytes < bytes_max
    }

    fn forward(&mut self, forwarded: Forwarded) {
        let id = forwarded.sent.id;
        assert!(!matches!(forwarded.origin, Origin::Peer(..)), "a request is forwarded only once");
        assert!(self.forwarded.last_key_value().is_none_or(|(&last, _)| last < id), "ids increase");
        if self.forwarded_to.replace(forwarded.leader) != Some(forwarded.leader) {
            self.forwarded_bytes = 0;
            self.late_bytes.clear();
        }
        self.forwarded_bytes += forwarded.sent.bytes;
        self.forwarded.insert(id, forwarded);
    }

    /// The ids of the forwarded requests that can no longer be in the log, as this committed entry proves.
    fn overtaken_by(&self, entry: LogPosition) -> Vec<u64> {
        let sent = self.forwarded.values().map(|forwarded| forwarded.sent);
        sent.filter(|sent| sent.is_overtaken_by(entry)).map(|sent| sent.id).collect()
    }

    /// The ids of the requests that this process of a leader has neither answered nor received.
    pub(in crate::core) fn not_received_by(
        &self,
        missed: pb::Missed,
        leader: NodeId,
        process: u32,
    ) -> Vec<u64> {
        let sent = self.forwarded.values().filter(|one| one.leader == leader).map(|one| one.sent);
        sent.filter(|sent| sent.is_missed(process, missed)).map(|sent| sent.id).collect()
    }

    /// Removes a forwarded request that has ended.
    pub(in crate::core) fn take_forwarded(&mut self, id: u64) -> Option<Forwarded> {
        let forwarded = self.forwarded.remove(&id)?;
        if self.forwarded_to == Some(forwarded.leader) {
            self.forwarded_bytes = self.forwarded_bytes.saturating_sub(forwarded.sent.bytes);
        }
        Some(forwarded)
    }

    /// Removes a forwarded request that has timed out. The leader may still receive and answer it.
    fn take_late(&mut self, id: u64) -> Option<Forwarded> {
        let late = self.forwarded.remove(&id)?;
        if self.forwarded_to == Some(late.leader) {
            self.late_bytes.insert(id, late.sent.bytes);
        }
        Some(late)
    }

    /// This leader has answered a request that had timed out before.
    fn timed_out_is_answered(&mut self, id: u64) {
        let bytes = self.late_bytes.remove(&id).unwrap_or_default();
        self.forwarded_bytes = self.forwarded_bytes.saturating_sub(bytes);
    }

    /// The connection with a leader is lost, and with it all requests that have timed out.
    fn forget_timed_out(&mut self, leader: NodeId) {
        if self.forwarded_to == Some(leader) {
            let bytes: usize = std::mem::take(&mut self.late_bytes).into_values().sum();
            self.forwarded_bytes = self.forwarded_bytes.saturating_sub(bytes);
        }
    }

    /// The earliest deadline. All requests wait for the same duration, so each queue begins with the earliest one.
    /// Requests that have timed out do not count.
    pub(in crate::core) fn next_deadline(&self) -> Option<Duration> {
        let in_flight = self.in_flight.iter().find(|p| p.waiting.is_some()).map(|p| p.deadline);
        let forwarded = self.forwarded.first_key_value().map(|(_, f)| f.deadline);
        let unsent = self.unsent.front().map(|&(deadline, _)| deadline);
        let unrouted = self.unrouted.front().map(|&(deadline, _)| deadline);
        let queued = self.queued.front().map(|&(deadline, _)| deadline);
        [in_flight, forwarded, unsent, unrouted, queued, self.change_at].into_iter().flatten().min()
    }
}

/// Inserts an item into a queue that is ordered by deadline.
fn wait_in<T>(queue: &mut Waiting<T>, deadline: Duration, what: T) {
    let at = queue.partition_point(|&(other, _)| other <= deadline);
    queue.insert(at, (deadline, what));
}

impl<E: Engine> Turn<'_, E> {
    pub(in crate::core) fn fail_requests(&mut self, error: &Error) {
        let Routes { in_flight, forwarded, unsent, unrouted, queued, .. } =
            std::mem::take(&mut self.group.routes);
        let proposed = in_flight.into_iter().filter_map(|proposal| Some(proposal.waiting?.0));
        let forwarded = forwarded.into_values().map(|forwarded| forwarded.origin);
        let waiting = [unsent, queued].into_iter().flatten().map(|(_, (origin, _))| origin);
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
    pub(in crate::core) fn refuse_waiting_requests(&mut self) {
        let Routes { unsent, unrouted, queued, .. } = &mut self.group.routes;
        let requests = unsent.drain(..).chain(queued.drain(..));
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
    pub(in crate::core) fn request_until(
        &mut self,
        now: Duration,
        origin: Origin,
        command: Command,
        deadline: Duration,
    ) {
        if matches!(origin, Origin::Peer(.., term) if term < self.group.term) {
            // INVARIANT: The peer may repeat a request that was not committed in its term.
            return self.answer(origin, Err(Error::NotLeader));
        }
        let is_ready = self.group.serving
            && !self.group.is_damaged
            && self.group.transfers.is_empty()
            && self.has_time_for(&command.request);
        if is_ready
            && !self.is_paused(now, &command.request)
            && !self.waits_for_memory(&command.request)
            && !self.waits_for_root(now, &command.request)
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
                if self.shared.unreachable.contains(&leader) =>
            {
                self.wait_until(deadline, Unrouted::Request(origin, command));
            }
            (Origin::Local(_) | Origin::None, Some(leader))
                if leader != self.shared.config.node =>
            {
                let bytes_max = forwarded_bytes_max(&command.request);
                if !self.group.routes.may_forward(Some(leader), bytes_max) {
                    return wait_in(&mut self.group.routes.unsent, deadline, (origin, command));
                }
                let destination = Destination {
                    node: leader,
                    range: self.group.range,
                    generation: Some(self.group.generation),
                    after: self.shared.position_before(self.group.range, leader),
                };
                self.group.routes.forward(Forwarded {
                    origin,
                    leader,
                    sent: self.shared.forward(now, &destination, &command),
                    deadline: now + self.shared.config.request_timeout,
                    route_by: deadline,
                    command,
                });
                self.waits_for(leader);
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

    /// In a split keyspace, no single state can answer a read.
    pub(super) fn is_scan(&self, request: &Request) -> bool {
        is_scan(request) && !self.group.is_split()
    }

    /// Whether the request must wait because the memtables are too large (`throttle.rs`), or because the range has used its
    /// share (`share.rs`). With full disks, it is refused instead.
    fn is_paused(&mut self, now: Duration, request: &Request) -> bool {
        if self.group.growth_bytes(request) == 0 {
            return request.deletes() && self.holds_back_deletions();
        }
        !self.is_short_of_space()
            && (self.shared.throttle.holds_back(now, self.group.range, self.group.memtable_bytes)
                || self.holds_back_write(now))
    }

    /// Whether deletions must wait for a checkpoint. With full disks they do not, because it may depend on them.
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
    fn forward_unsent(&mut self, now: Duration) {
        while self.group.routes.may_forward(self.group.leader, FORWARDED_BYTES_MAX)
            && let Some((deadline, (origin, command))) = self.group.routes.unsent.pop_front()
        {
            self.request_until(now, origin, command, deadline);
        }
    }

    pub(in crate::core) fn request_waits(
        &mut self,
        origin: Origin,
        command: Command,
        deadline: Duration,
    ) {
        self.wait_until(deadline, Unrouted::Request(origin, command));
    }

    pub(in crate::core) fn read_index_waits(&mut self, origin: Origin, deadline: Duration) {
        self.wait_until(deadline, Unrouted::ReadIndex(origin));
    }

    /// Continues the reads that waited for a leader.
    pub(in crate::core) fn read_waiting(&mut self, now: Duration) {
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
    pub(in crate::core) fn route_waiting(&mut self, now: Duration) {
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

    /// Repeats the forwarded requests that an earlier leader cannot have committed, as this applied entry proves.
    pub(in crate::core) fn repeat_overtaken(&mut self, now: Duration, applied: LogPosition) {
        // A later entry of the same term proves nothing more.
        if std::mem::replace(&mut self.group.routes.applied_term, applied.term) == applied.term {
            return;
        }
        if self.group.is_data_range() {
            self.shared.writes.router.term_begins(now, self.group.range, applied);
        }
        let overtaken = self.group.routes.overtaken_by(applied);
        if !overtaken.is_empty() {
            overtaken.into_iter().for_each(|id| self.not_received(id));
            self.route_waiting(now);
        }
    }

    /// Sends a response.
    pub(in crate::core) fn answer(&mut self, origin: Origin, answer: Result<Response, Error>) {
        let (range, applied) = (self.group.range, self.group.machine.applied().index);
        self.shared.answer(range, applied, origin, answer);
    }

    /// Processes the leader's response to a forwarded request.
    pub(in crate::core) fn forward_answered(
        &mut self,
        now: Duration,
        from: NodeId,
        reply: pb::ForwardReply,
    ) {
        if self.group.routes.forwarded.get(&reply.id).is_none_or(|f| f.leader != from) {
            self.group.routes.timed_out_is_answered(reply.id);
            return self.forward_unsent(now);
        }
        let Some(Forwarded { origin, route_by, command, sent, .. }) =
            self.group.routes.take_forwarded(reply.id)
        else {
            return;
        };
        self.forward_unsent(now);
        let (applied, answer) = (LogIndex(reply.applied), answer_of(reply));
        if answer == Err(Error::NotLeader) {
            self.wait_until(route_by, Unrouted::Request(origin, command));
            // If there is a new leader or a new process of the leader already, no further event reports it.
            let is_new_process = self.shared.processes.get(&from) != Some(&sent.process);
            let is_new =
                is_new_process || sent.after.is_some_and(|after| after.term != self.group.term);
            if self.group.leader.is_some_and(|leader| leader != from || is_new) {
                self.route_waiting(now);
            }
            return;
        }
        self.answer_when_applied(now, origin, answer, applied);
    }

    /// Fails writes that were forwarded to `node` before `lost_at`, because their outcome is unknown. Other requests
    /// can be repeated at any time. They wait for the next leader, or for a way to this one.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(in crate::core) fn peer_lost(&mut self, now: Duration, node: NodeId, lost_at: Duration) {
        let forwarded = self.group.routes.forwarded.iter();
        let is_lost = |f: &Forwarded| f.sent.ends_with_connection(&f.command.request, lost_at);
        let lost = forwarded.filter(|(_, f)| f.leader == node && is_lost(f));
        for id in lost.map(|(&id, _)| id).collect::<Vec<_>>() {
            if let Some(lost) = self.group.routes.take_forwarded(id) {
                if lost.command.request.may_be_repeated() {
                    self.wait_until(lost.route_by, Unrouted::Request(lost.origin, lost.command));
                    continue;
                }
                // broken ResendsForwardedRequest: self.request(now, lost.origin, lost.command); continue;
                self.answer(lost.origin, Err(Error::TimeoutDueToConnectionLost));
            }
        }
        self.group.routes.forget_timed_out(node);
        // Later requests are affected by the next loss.
        if self.group.routes.has_forwarded() {
            self.waits_for(node);
        }
        self.route_waiting(now);
        self.read_indexes_lost(now, node);
    }

    pub(in crate::core) fn routes_timeout(&mut self, now: Duration) {
        if self.group.routes.change_at.take_if(|at| *at <= now).is_some() {
            self.route_waiting(now);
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
        while let Some((&id, first)) = self.group.routes.forwarded.first_key_value() {
            if first.deadline > now {
                break;
            }
            if let Some(late) = self.group.routes.take_late(id) {
                let is_replaced = self.group.leader.is_some_and(|leader| leader != late.leader);
                let error =
                    if is_replaced { Error::TimeoutDueToLeaderFail } else { Error::Timeout };
                self.answer(late.origin, Err(error));
            }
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

impl<E: Engine> NodeState<E> {
    /// Sends a response to a request for `range`. `applied` is the index that this member has applied there.
    pub(in crate::core) fn answer(
        &mut self,
        range: RangeId,
        applied: u64,
        origin: Origin,
        answer: Result<Response, Error>,
    ) {
        match origin {
            Origin::Router(call) => self.writes.answers.push((call, answer)),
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
                self.frames.bulk(node, bytes).forward_replies.push(reply);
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
const ANSWER_BYTES_MAX: usize = frame::PAYLOAD_BYTES_MAX - (1 << 20);

impl Origin {
    /// The size of the longest response that can reach this origin. A write is refused before its proposal if it would return more.
    pub(in crate::core) fn response_bytes_max(self) -> usize {
        match self {
            Origin::Peer(..) => ANSWER_BYTES_MAX,
            Origin::Local(_) | Origin::Router(_) | Origin::None => usize::MAX,
        }
    }
}
