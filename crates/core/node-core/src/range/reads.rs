//! Linearizable reads. Leadership is confirmed once for all reads of a turn.

use std::collections::BTreeMap;
use std::time::Duration;

use keyspace::{Command, Error, Permissions, Request, Response, Route};
use multiraft::NodeId;
use mvcc::engine::Engine;
use prost::Message as _;
use raft::{LogIndex, ReadReady, Term};

use crate::Address;
use crate::range::Turn;
use crate::range::share::Held;
use crate::wire::pb;
use crate::{Fatal, Origin, TaskKind, Token};

/// How long a follower waits before it requests a read index again, if the leader has not answered or could not confirm
/// it.
const ASK_AGAIN: Duration = Duration::from_millis(500);

/// A read that waits until leadership is confirmed.
enum Read {
    /// The client may read the state.
    Point {
        origin: Origin,
        /// Stays the same when the request for a read index is resent.
        deadline: Duration,
    },
    /// A read-only request that may take long. A worker thread evaluates it against the state.
    Scan { origin: Origin, command: Box<Command>, deadline: Duration },
    /// A response that is sent when `index` has been applied.
    Answer {
        origin: Origin,
        answer: Held,
        index: LogIndex,
        /// The current term if this member computed the response from proposals in flight, of which `index` is the
        /// last. If it loses its leadership, these proposals may be lost, and the response must not be sent.
        speculative: Option<Term>,
    },
}

/// Whether a request is read-only and may read many keys.
pub(crate) fn is_scan(request: &Request) -> bool {
    match request {
        Request::Range(range) => !range.range_end.is_empty(),
        Request::Txn(_) => request.route() != Route::Leader,
        _ => false,
    }
}

/// A confirmed read that waits until its index is applied.
struct Confirmed {
    deadline: Duration,
    read: Read,
}

/// Reads that share one confirmation of leadership.
struct Round {
    deadline: Duration,
    reads: Vec<Read>,
}

/// The pending reads of a range.
#[derive(Default)]
pub(crate) struct Reads {
    /// Reads that arrived since the last flush.
    gathered: Vec<Read>,
    /// Reads that wait for a confirmation, by the id of the request for it.
    rounds: BTreeMap<u64, Round>,
    /// A lower bound for the deadlines of all rounds.
    rounds_deadline: Option<Duration>,
    /// The leaders to which this member has sent requests for a read index, by id.
    asked: BTreeMap<u64, NodeId>,
    /// Confirmed reads by the index that must be applied.
    confirmed: BTreeMap<LogIndex, Vec<Confirmed>>,
    /// A lower bound for the deadlines of confirmed reads.
    confirmed_deadline: Option<Duration>,
    /// The number of scans on worker threads.
    scans: usize,
    /// When to retry reads that have failed although the leader has not changed.
    again: Option<Duration>,
}

impl Reads {
    pub(crate) fn assert_invariants(&self, applied: LogIndex) {
        assert!(
            self.asked.len() <= self.rounds.len(),
            "a request for a read index belongs to a round"
        );
        assert!(
            self.rounds.is_empty() || self.rounds_deadline.is_some(),
            "every round has a deadline"
        );
        if let Some((&index, _)) = self.confirmed.first_key_value() {
            assert!(index > applied, "a read does not wait for an applied entry");
            assert!(self.confirmed_deadline.is_some(), "every confirmed read has a deadline");
        }
    }

    /// The number of pending reads. Takes linear time in the number of rounds and of different indices.
    pub(crate) fn under_way(&self) -> usize {
        let rounds: usize = self.rounds.values().map(|round| round.reads.len()).sum();
        let confirmed: usize = self.confirmed.values().map(Vec::len).sum();
        self.gathered.len() + rounds + confirmed + self.scans
    }

    /// Whether a response waits that would fail with the leadership.
    pub(crate) fn has_speculative(&self) -> bool {
        let rounds = self.rounds.values().flat_map(|round| &round.reads);
        let confirmed = self.confirmed.values().flatten().map(|confirmed| &confirmed.read);
        let mut all = self.gathered.iter().chain(rounds).chain(confirmed);
        all.any(|read| matches!(read, Read::Answer { speculative: Some(_), .. }))
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        [self.rounds_deadline, self.confirmed_deadline, self.again].into_iter().flatten().min()
    }

    /// Starts a round that ends at `latest`, or earlier if one of its reads was retried and has an earlier deadline.
    fn begin(&mut self, ctx: u64, latest: Duration, reads: Vec<Read>) {
        let deadlines = reads.iter().filter_map(|read| match read {
            Read::Point { deadline, .. } | Read::Scan { deadline, .. } => Some(*deadline),
            Read::Answer { .. } => None,
        });
        let deadline = deadlines.fold(latest, Duration::min);
        self.rounds_deadline = Some(self.rounds_deadline.map_or(deadline, |d| d.min(deadline)));
        let other = self.rounds.insert(ctx, Round { deadline, reads });
        assert!(other.is_none(), "a confirmation counts only for reads that began before it");
    }

    fn confirm(&mut self, index: LogIndex, confirmed: Confirmed) {
        let deadline = self.confirmed_deadline.get_or_insert(confirmed.deadline);
        *deadline = confirmed.deadline.min(*deadline);
        self.confirmed.entry(index).or_default().push(confirmed);
    }

    /// Removes and returns all confirmed reads for which `wanted` returns true.
    fn extract(&mut self, wanted: impl Fn(&Confirmed) -> bool) -> Vec<Read> {
        let mut taken = Vec::new();
        self.confirmed.retain(|_, waiting| {
            taken.extend(waiting.extract_if(.., |confirmed| wanted(confirmed)).map(|c| c.read));
            !waiting.is_empty()
        });
        taken
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Begins a linearizable read.
    pub(crate) fn read_index(&mut self, now: Duration, origin: Origin) {
        self.read_index_until(origin, now + self.shared.config.settings.request_timeout);
    }

    /// Reports when a frontend may read the state. An uninitialized replica would look like an empty keyspace, and one that is not
    /// confirmed may have been replaced long ago.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn open(&mut self, now: Duration, token: Token, is_confirmed: bool) {
        // broken ServesReplacedReplica: let is_confirmed = true;
        if is_confirmed && self.group.machine.applied().index > 0 {
            self.answer_read(Origin::Local(token), Ok(()));
        } else {
            self.read_index(now, Origin::Local(token));
        }
    }

    /// Processes a peer's request for a read index.
    pub(crate) fn read_index_of_peer(&mut self, now: Duration, from: NodeId, point: pb::ReadIndex) {
        let origin = Origin::Peer(from, point.id, self.group.term);
        if self.replica_on(from).is_none() {
            return self.answer_read(origin, Err(Error::NoReplica));
        }
        let confirmed = || {
            let replica = self.replica_on(from)?;
            self.raft().read_index_for(replica, Term(point.term?))
        };
        let Some(index) = confirmed() else { return self.read_index(now, origin) };
        self.shared.confirmed_by_quorum += 1;
        let deadline = now + self.shared.config.settings.request_timeout;
        let read = Read::Point { origin, deadline };
        self.group.reads.confirm(index, Confirmed { deadline, read });
        self.complete_confirmed_reads();
    }

    /// Begins or retries a linearizable read that must end by `deadline`.
    pub(crate) fn read_index_until(&mut self, origin: Origin, deadline: Duration) {
        match (origin, self.group.leader) {
            (_, Some(leader)) if leader == self.shared.config.node && self.group.serving => {
                self.group.reads.gathered.push(Read::Point { origin, deadline });
            }
            (Origin::Local(_), Some(leader)) if leader != self.shared.config.node => {
                self.group.reads.gathered.push(Read::Point { origin, deadline });
            }
            (Origin::Peer(..), Some(leader)) if leader != self.shared.config.node => {
                self.answer_read(origin, Err(Error::NotLeader));
            }
            _ => self.read_index_waits(origin, deadline),
        }
    }

    /// Sends a response to a read-only request that was evaluated against the newest state and the proposals in flight.
    /// It is correct if this member still is the leader and these proposals are applied.
    pub(crate) fn answer_when_confirmed(
        &mut self,
        origin: Origin,
        answer: Result<Response, Error>,
    ) {
        assert!(self.group.serving, "only a leader that serves has evaluated requests");
        if let Ok(Response::Subrequest(_)) = answer {
            // A prepare result needs no confirmation, because the intent checks it again.
            return self.answer(origin, answer);
        }
        let index = self.raft().last().index;
        let answer = self.hold(Box::new(answer), 0);
        self.group.reads.gathered.push(Read::Answer {
            origin,
            answer,
            index,
            speculative: Some(self.group.term),
        });
    }

    /// Fails all responses that depend on proposals in flight, because leadership was lost.
    pub(crate) fn abort_speculative(&mut self) {
        let is_answer = |read: &mut Read| matches!(read, Read::Answer { .. });
        let mut aborted: Vec<_> = self.group.reads.gathered.extract_if(.., is_answer).collect();
        let is_aborted =
            |c: &Confirmed| matches!(c.read, Read::Answer { speculative: Some(_), .. });
        aborted.extend(self.group.reads.extract(is_aborted));
        for read in aborted {
            self.fail_read(read, &Error::LeaderChanged);
        }
    }

    pub(crate) fn fail_reads(&mut self, error: &Error) {
        let Reads { gathered, rounds, confirmed, scans, .. } =
            std::mem::take(&mut self.group.reads);
        self.group.reads.scans = scans;
        let rounds = rounds.into_values().flat_map(|round| round.reads);
        let confirmed = confirmed.into_values().flatten().map(|confirmed| confirmed.read);
        for read in gathered.into_iter().chain(rounds).chain(confirmed) {
            self.fail_read(read, error);
        }
    }

    fn fail_read(&mut self, read: Read, error: &Error) {
        match read {
            Read::Point { origin, .. } => self.answer_read(origin, Err(error.clone())),
            Read::Scan { origin, .. } | Read::Answer { origin, .. } => {
                self.answer(origin, Err(error.clone()));
            }
        }
    }

    /// Begins a read-only request that may take long. It does not wait for proposals in flight.
    pub(crate) fn scan(&mut self, now: Duration, origin: Origin, command: Command) {
        let deadline = now + self.shared.config.settings.request_timeout;
        let command = Box::new(command);
        self.group.reads.gathered.push(Read::Scan { origin, command, deadline });
    }

    /// Sends the leader's response to a local client when this member has applied `index`, so that the client can read
    /// its own write here. If the log of this member has no space, the client would wait too long.
    pub(crate) fn answer_when_applied(
        &mut self,
        now: Duration,
        origin: Origin,
        answer: Result<Response, Error>,
        index: LogIndex,
    ) {
        let is_applied = index.0 <= self.group.machine.applied().index;
        let is_removed = self.group.is_removed || self.shared.node.marks.is_removed;
        let is_late = self.shared.node.marks.log_refuses || self.group.share.holds_too_much();
        if is_applied || is_late || is_removed {
            return self.answer(origin, answer);
        }
        let answer = self.hold(Box::new(answer), 0);
        let read = Read::Answer { origin, answer, index, speculative: None };
        let deadline = now + self.shared.config.settings.request_timeout;
        self.group.reads.confirm(index, Confirmed { deadline, read });
    }

    /// Sends all responses that only wait until this member has applied them.
    pub(crate) fn answer_without_applying(&mut self) {
        let is_known = |c: &Confirmed| matches!(c.read, Read::Answer { speculative: None, .. });
        for read in self.group.reads.extract(is_known) {
            if let Read::Answer { origin, answer, .. } = read {
                self.answer(origin, answer.release());
            }
        }
    }

    /// Asks for one confirmation of leadership for all reads since the last flush.
    pub(crate) fn begin_reads(&mut self, now: Duration) -> Result<(), Fatal> {
        if self.group.reads.gathered.is_empty() {
            return Ok(());
        }
        let reads = std::mem::take(&mut self.group.reads.gathered);
        let ctx = self.shared.id();
        self.group.reads.begin(ctx, now + self.shared.config.settings.request_timeout, reads);
        let leader = self.group.leader;
        match leader {
            Some(leader) if leader != self.shared.config.node => {
                self.group.reads.asked.insert(ctx, leader);
                self.waits_for(leader);
                let term = Some(self.raft().term().0);
                let range = self.group.range.0;
                let point = pb::ReadIndex { id: ctx, term, range };
                let bytes = point.encoded_len();
                self.shared
                    .frames
                    .first(leader, self.group.address(), bytes)
                    .read_indexes
                    .push(point);
            }
            _ if self.holds_lease(now) => {
                assert!(
                    self.raft().is_term_committed(),
                    "the commit index covers all acknowledged writes"
                );
                self.shared.confirmed_by_lease += 1;
                let index = self.raft().committed();
                self.read_confirmed(now, ReadReady { ctx, index });
            }
            _ => {
                self.shared.confirmed_by_quorum += 1;
                self.raft_mut().step(now, raft::Input::ReadIndex(ctx))?;
            }
        }
        Ok(())
    }

    /// Whether this member holds the range lease, so that no other member can be the leader at `now`. The waiting reads
    /// began before `now`. So every write that was acknowledged before they began is committed on this member.
    ///
    /// Stores support each other, not single ranges. So a lease would outlast the deletion of its keyspace on the other
    /// nodes. Their support arrives together with their number of deletions, and this node uses no lease while it has fewer.
    fn holds_lease(&mut self, now: Duration) -> bool {
        self.shared.config.settings.reads == crate::Reads::Lease
            && !self.shared.node.nodes.misses_deletion(self.shared.deleted_keyspaces)
            && self.shared.store.lease(self.group.range, now).is_some()
    }

    /// Processes a confirmation of leadership.
    pub(crate) fn read_confirmed(&mut self, now: Duration, ready: ReadReady) {
        let Some(round) = self.group.reads.rounds.remove(&ready.ctx) else { return };
        self.group.reads.asked.remove(&ready.ctx);
        for read in round.reads {
            let latest = now + self.shared.config.settings.request_timeout;
            let (index, deadline) = match &read {
                Read::Point { deadline, .. } | Read::Scan { deadline, .. } => {
                    (ready.index, *deadline)
                }
                // Leadership was confirmed, but has been lost since. The proposals may be lost, too.
                Read::Answer { speculative: Some(term), .. }
                    if !(self.group.serving && self.group.term == *term) =>
                {
                    self.fail_read(read, &Error::LeaderChanged);
                    continue;
                }
                Read::Answer { index, .. } => (ready.index.max(*index), latest),
            };
            self.group.reads.confirm(index, Confirmed { deadline, read });
        }
        self.complete_confirmed_reads();
    }

    /// Processes a failed confirmation of leadership. Reads wait for the next leader. Responses that were already
    /// computed fail.
    pub(crate) fn read_failed(&mut self, now: Duration, ctx: u64) {
        let Some(round) = self.group.reads.rounds.remove(&ctx) else { return };
        let asked = self.group.reads.asked.remove(&ctx).unwrap_or(self.shared.config.node);
        for read in round.reads {
            match read {
                Read::Point { origin: origin @ Origin::Local(_), deadline } => {
                    self.read_index_waits(origin, deadline);
                }
                Read::Point { origin, .. } => self.answer_read(origin, Err(Error::NotLeader)),
                Read::Scan { origin: origin @ Origin::Local(_), command, deadline } => {
                    self.request_waits(origin, *command, deadline);
                }
                Read::Scan { origin, .. } => self.answer(origin, Err(Error::NotLeader)),
                Read::Answer { origin, .. } => self.answer(origin, Err(Error::LeaderChanged)),
            }
        }
        // If there is a new leader already, no further event reports it, so retry now. If the leader is the same, retry
        // later, because its connection or leadership may recover.
        match self.group.leader {
            Some(leader) if leader != asked => self.read_waiting(now),
            Some(_) => {
                self.group.reads.again.get_or_insert(now + ASK_AGAIN);
            }
            None => {}
        }
    }

    /// Processes the leader's response to a request for a read index.
    pub(crate) fn read_index_answered(
        &mut self,
        now: Duration,
        from: NodeId,
        reply: pb::ReadIndexReply,
    ) {
        if self.group.reads.asked.get(&reply.id) != Some(&from) {
            return;
        }
        match reply.index {
            Some(index) => {
                let ready = ReadReady { ctx: reply.id, index: LogIndex(index) };
                self.read_confirmed(now, ready);
            }
            None => self.read_failed(now, reply.id),
        }
    }

    /// Fails the requests for a read index that were sent to `node`.
    pub(crate) fn read_indexes_lost(&mut self, now: Duration, node: NodeId) {
        let lost: Vec<u64> = self
            .group
            .reads
            .asked
            .iter()
            .filter(|&(_, &asked)| asked == node)
            .map(|(&id, _)| id)
            .collect();
        for id in lost {
            self.read_failed(now, id);
        }
    }

    /// Completes the reads whose index has been applied.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn complete_confirmed_reads(&mut self) {
        let applied = self.group.machine.applied().index;
        // broken ReadsBeforeApplying: let applied = u64::MAX;
        while let Some(first) = self.group.reads.confirmed.first_entry() {
            if first.key().0 > applied {
                break;
            }
            for Confirmed { read, .. } in first.remove() {
                match read {
                    Read::Point { origin, .. } => {
                        self.answer_read(origin, self.check_membership(origin))
                    }
                    Read::Scan { origin, command, .. } => self.start_scan(origin, command),
                    Read::Answer { origin, answer, .. } => self.answer(origin, answer.release()),
                }
            }
        }
    }

    /// Fails if a local client would use a replica that its keyspace has removed. A new leader may have accepted the request
    /// for the read index before it has applied the removal. But that index includes the removal, so this replica knows it.
    fn check_membership(&self, origin: Origin) -> Result<(), Error> {
        let is_member = || self.raft().membership().contains(self.raft().id());
        match origin {
            Origin::Local(_) | Origin::Router(_) if self.group.is_corrupt || !is_member() => {
                Err(Error::NoReplica)
            }
            _ => Ok(()),
        }
    }

    fn start_scan(&mut self, origin: Origin, command: Box<Command>) {
        self.group.reads.scans += 1;
        let limits = self.group.machine.config().limits.clone();
        let view = self.group.machine.view();
        let read = move || {
            Permissions::default().authorize(&view, &command, &limits)?;
            keyspace::read(&view, &command.request, &limits)
        };
        self.spawn(TaskKind::Scan, origin, read, move |turn, _, answer| {
            assert!(turn.group.reads.scans > 0, "every running scan is counted");
            turn.group.reads.scans -= 1;
            turn.answer(origin, answer);
            Ok(())
        });
    }

    /// Moves unconfirmed scans to the next leader, because leadership was lost.
    pub(crate) fn scans_wait(&mut self) {
        let gathered = std::mem::take(&mut self.group.reads.gathered);
        for read in gathered {
            match read {
                Read::Scan { origin: origin @ Origin::Local(_), command, deadline } => {
                    self.request_waits(origin, *command, deadline);
                }
                Read::Scan { origin, .. } => self.answer(origin, Err(Error::NotLeader)),
                other => self.group.reads.gathered.push(other),
            }
        }
    }

    /// Reports whether the client or peer may read the state.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn answer_read(&mut self, origin: Origin, result: Result<(), Error>) {
        match origin {
            Origin::Local(token) => self.shared.output.ready.push((token, result)),
            Origin::Peer(node, id, _) => {
                let index = result.is_ok().then(|| self.group.machine.applied().index);
                let reply = pb::ReadIndexReply { id, index, range: self.group.range.0 };
                let bytes = reply.encoded_len();
                self.shared
                    .frames
                    .first(node, Address::of_reply(id), bytes)
                    .read_index_replies
                    .push(reply);
                // The peer must apply this index before it reads.
                // broken ReadWaitsForNotice: return;
                self.shared.outbox.hurry(node);
            }
            // The router sends only requests, and asks for no read index.
            Origin::Router(_) | Origin::None => {}
        }
    }

    pub(crate) fn reads_timeout(&mut self, now: Duration) {
        if self.group.reads.again.is_some_and(|again| again <= now) {
            self.group.reads.again = None;
            if self.group.leader.is_some() {
                self.read_waiting(now);
            }
        }
        if self.group.reads.rounds_deadline.is_some_and(|deadline| deadline <= now) {
            self.rounds_timeout(now);
        }
        if self.group.reads.confirmed_deadline.is_some_and(|deadline| deadline <= now) {
            for read in self.group.reads.extract(|confirmed| confirmed.deadline <= now) {
                // A forwarded request may have been executed. Only for read-only requests can the error say that there
                // was no effect.
                let error = match read {
                    Read::Answer { speculative: None, .. } => Error::Timeout,
                    _ => Error::TimeoutWaitAppliedIndex,
                };
                self.fail_read(read, &error);
            }
            let left = self.group.reads.confirmed.values().flatten();
            self.group.reads.confirmed_deadline = left.map(|confirmed| confirmed.deadline).min();
        }
    }

    fn rounds_timeout(&mut self, now: Duration) {
        let reads = &mut self.group.reads;
        let (late, left) = std::mem::take(&mut reads.rounds)
            .into_iter()
            .partition::<BTreeMap<_, _>, _>(|(_, round)| round.deadline <= now);
        reads.rounds_deadline = left.values().map(|round| round.deadline).min();
        reads.rounds = left;
        for (ctx, round) in late {
            self.group.reads.asked.remove(&ctx);
            for read in round.reads {
                self.fail_read(read, &Error::Timeout);
            }
        }
    }
}
