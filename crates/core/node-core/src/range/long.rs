//! Long-running work on worker threads, so that only its own range waits for it.
//!
//! A request may read a million keys, and its entry may name thousands. A shard has one thread for all its ranges,
//! and must send heartbeats in time. So the core returns such requests and entries as a [`Task`](crate::Task).
//!
//! - **Evaluation.** The range stops evaluating other requests. When none of its proposals is in flight, the worker
//!   evaluates the request against the current state, and the core proposes the result. The waiting requests continue
//!   when this proposal has been applied or refused. Reads continue all the time. If leadership is lost before the
//!   proposal, the request had no effect and is sent to the next leader.
//! - **Application.** The worker inserts an entry with many changes into the memtable, and the core publishes it. Later
//!   entries wait. The core applies entries with few changes itself, up to
//!   [`CoreSettings::apply_at_once`](crate::CoreSettings) in one turn.
//!
//! The view of an evaluation keeps its memtables in memory after their flush, when the limit for memtables no longer counts them. So
//! the core restarts evaluations that pin too much. The new view has the same content, but reads it from the
//! engine. The range evaluates no other write meanwhile, so an evaluation is restarted at most once for each memtable of its first view.
//!
//! INVARIANT: A range waits for at most one evaluation and one insertion. If it no longer waits for the result of a
//! worker thread, it ignores the result. It also cancels such an evaluation, because no limit would count its view.

use std::collections::VecDeque;
use std::time::Duration;

use keyspace::{Command, Error, Evaluated, InsertionDone, Long, LongDone, MalformedWriteBatch};
use mvcc::engine::Engine;
use raft::{Entry, LogPosition, Membership};

use crate::range::Turn;
use crate::range::commit_wait::HeldEntries;
use crate::range::evaluation::Evaluation;
use crate::{Fatal, Origin, Task, TaskKind};

/// The long evaluation in progress in a range.
pub(crate) struct Busy {
    /// The client that waits for the response, or `Origin::None` after its request has timed out.
    origin: Origin,
    deadline: Option<Duration>,
    /// Whether the request has timed out during its evaluation.
    is_abandoned: bool,
    stage: Stage,
}

enum Stage {
    /// Waits until no proposal is in flight.
    Waits(Long),
    /// A worker thread evaluates it as the task with this id.
    Out(u64, Long, Evaluation<LongDone>),
    /// Its proposal is in flight.
    Proposed,
}

impl Stage {
    /// The request, or `None` if a lease is being revoked or the result was proposed.
    fn command(&self) -> Option<&Command> {
        match self {
            Self::Waits(Long::Request(command)) | Self::Out(_, Long::Request(command), _) => {
                Some(command)
            }
            Self::Waits(Long::End(_)) | Self::Out(_, Long::End(_), _) | Self::Proposed => None,
        }
    }
}

impl Busy {
    pub(crate) fn origin(&self) -> Origin {
        self.origin
    }

    /// When the request times out.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.deadline
    }

    /// Whether it continues as soon as no proposal is in flight.
    pub(crate) fn waits_for_proposals(&self) -> bool {
        !matches!(self.stage, Stage::Out(..))
    }

    /// The size of the flushed memtables that the evaluation keeps in memory.
    pub(crate) fn pinned_bytes(&self) -> usize {
        match &self.stage {
            Stage::Out(.., evaluation) => evaluation.pinned_bytes(),
            Stage::Waits(_) | Stage::Proposed => 0,
        }
    }
}

/// Committed entries that are waiting to be applied, in order.
#[derive(Default)]
pub(crate) struct Applying {
    queue: VecDeque<(Entry, Option<Membership>)>,
    /// The entry that a worker thread inserts into the memtable: the id of the task, the entry's position, and whether
    /// it changes the membership.
    out: Option<(u64, LogPosition, bool)>,
    /// The entry that waits for the engine, because it changes the span.
    pub(crate) split_or_merge: Option<(LogPosition, Box<keyspace::split::SplitOrMerge>)>,
    /// In a data range: the first write that waits for its decision.
    pub(crate) undecided: Option<raft::LogIndex>,
    pub(crate) held: HeldEntries,
    /// The current turn of the core, and how much may still be applied in it.
    pub(crate) turn: u64,
    pub(crate) left: usize,
}

impl Applying {
    pub(crate) fn assert_invariants(&self, is_inserting: bool) {
        assert_eq!(
            self.out.is_some(),
            is_inserting,
            "the range waits for the insertion into its state"
        );
    }

    pub(crate) fn push(&mut self, entry: Entry, membership: Option<Membership>) {
        assert!(
            self.queue.back().is_none_or(|(last, _)| last.index.next() == entry.index),
            "consensus delivers entries in order"
        );
        self.queue.push_back((entry, membership));
    }

    /// The next entry, unless a worker thread is still inserting the one before it.
    pub(crate) fn next(&mut self) -> Option<(Entry, Option<Membership>)> {
        if self.can_continue() { self.queue.pop_front() } else { None }
    }

    /// Whether the next entry is a write without a decision.
    pub(crate) fn lacks_decision(&self) -> bool {
        self.queue.front().is_some_and(|(next, _)| Some(next.index) == self.undecided)
    }

    /// Whether commit-wait holds the next entry.
    pub(crate) fn waits_for_time(&self) -> bool {
        self.queue.front().is_some_and(|(next, _)| Some(next.index) == self.held.first())
    }

    /// The last entry that consensus has delivered, if it waits.
    pub(crate) fn last(&self) -> Option<raft::LogIndex> {
        self.queue.back().map(|(entry, _)| entry.index)
    }

    /// Applies nothing more in this turn of the core.
    fn rest(&mut self, turn: u64) {
        self.turn = turn;
        self.left = 0;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.out.is_none() && self.split_or_merge.is_none() && self.queue.is_empty()
    }

    /// Whether there is an entry that may be applied now.
    pub(crate) fn can_continue(&self) -> bool {
        self.out.is_none()
            && self.split_or_merge.is_none()
            && !self.queue.is_empty()
            && !self.lacks_decision()
            && !self.waits_for_time()
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Begins a long evaluation.
    pub(crate) fn begin_long(
        &mut self,
        now: Duration,
        origin: Origin,
        long: Long,
        deadline: Option<Duration>,
    ) {
        assert!(self.group.busy.is_none(), "a range has one long evaluation at a time");
        let stage = Stage::Waits(long);
        self.group.busy = Some(Busy { origin, deadline, is_abandoned: false, stage });
        self.continue_long(now);
    }

    /// Proposes a write batch, and evaluates nothing more until it is applied.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn propose_alone(&mut self, now: Duration, write_batch: bytes::Bytes) {
        self.propose(now, vec![raft::Payload::Data(write_batch)], None);
        // broken WritesDuringFirstSplit: return;
        self.group.busy = Some(Busy {
            origin: Origin::None,
            deadline: None,
            is_abandoned: false,
            stage: Stage::Proposed,
        });
    }

    /// Continues the long evaluation if no proposal is in flight any more.
    pub(crate) fn continue_long(&mut self, now: Duration) {
        let alone = self.group.machine.in_flight() == 0;
        let busy = if alone { self.group.busy.as_ref() } else { None };
        match busy.map(|busy| &busy.stage) {
            Some(Stage::Waits(long)) => {
                let long = long.clone();
                if let Long::Request(command) = &long
                    && let Err(error) = self.check_space(&command.request)
                {
                    let origin = self.group.busy.as_ref().map_or(Origin::None, Busy::origin);
                    self.answer(origin, Err(error));
                    return self.end_long(now);
                }
                let work = self.group.machine.begin_long(now, long.clone());
                let (evaluation, work) = Evaluation::new(&self.group.machine.view(), work);
                let id = self.shared.id();
                self.spawn(TaskKind::Evaluate, Origin::None, work, move |turn, now, done| {
                    done.map_or(Ok(()), |done| turn.long_evaluated(now, id, done))
                });
                if let Some(busy) = &mut self.group.busy {
                    busy.stage = Stage::Out(id, long, evaluation);
                }
                self.limit_abandoned();
            }
            Some(Stage::Proposed) => self.end_long(now),
            Some(Stage::Out(..)) | None => {}
        }
    }

    /// Begins the long evaluation again with a new view, and frees the old one. The core ignores the result of the old evaluation.
    pub(crate) fn restart_long(&mut self, now: Duration) {
        self.cancel_evaluation();
        self.continue_long(now);
    }

    /// Makes the evaluation release its view, whether it runs or still waits for a thread. The request then waits for a new one.
    fn cancel_evaluation(&mut self) {
        let Some(busy) = &mut self.group.busy else { return };
        let Stage::Out(_, long, evaluation) = &busy.stage else { return };
        self.shared.output.tasks.extend(evaluation.withdraw().map(Task::free));
        self.group.machine.interrupt_long();
        busy.stage = Stage::Waits(long.clone());
    }

    /// Stops the long evaluation, and returns it. The caller must answer its client.
    pub(crate) fn cancel_long(&mut self) -> Option<Busy> {
        self.cancel_evaluation();
        self.group.busy.take()
    }

    /// Limits how much the evaluation may read, if its client no longer waits.
    fn limit_abandoned(&mut self) {
        if self.group.busy.as_ref().is_some_and(|busy| busy.is_abandoned) {
            let state_bytes = self.group.size_bytes().unwrap_or_default();
            self.group.machine.abandon_long(state_bytes);
        }
    }

    /// Ends the long evaluation, and continues the requests that waited for it.
    fn end_long(&mut self, now: Duration) {
        assert!(self.group.busy.is_some(), "a long evaluation was running");
        self.group.busy = None;
        self.route_waiting(now);
    }

    /// Stops the long evaluation because leadership ends. Unless the result was already proposed, the request is sent
    /// to the next leader.
    pub(crate) fn postpone_long(&mut self) {
        let Some(busy) = self.cancel_long() else { return };
        if let (Stage::Waits(Long::Request(command)), Some(deadline)) = (busy.stage, busy.deadline)
        {
            self.request_waits(busy.origin, *command, deadline);
        }
    }

    /// Answers a long request that has reached its deadline. If its evaluation has begun, it may still take effect, as in
    /// etcd. Otherwise the timeout would limit the size of deletions. See [`keyspace::Machine::abandon_long`].
    pub(crate) fn long_timeout(&mut self, now: Duration) {
        let Some(busy) = &mut self.group.busy else { return };
        if busy.deadline.is_none_or(|deadline| deadline > now) {
            return;
        }
        busy.deadline = None;
        busy.is_abandoned = true;
        let origin = std::mem::replace(&mut busy.origin, Origin::None);
        let waits = matches!(busy.stage, Stage::Waits(_));
        self.answer(origin, Err(Error::Timeout));
        if waits {
            return self.end_long(now);
        }
        self.limit_abandoned();
    }

    fn long_evaluated(&mut self, now: Duration, id: u64, done: LongDone) -> Result<(), Fatal> {
        let is_it = |busy: &&mut Busy| matches!(busy.stage, Stage::Out(out, ..) if out == id);
        let is_short = self.is_short_of_space();
        let Some(busy) = self.group.busy.as_mut().filter(is_it) else { return Ok(()) };
        let ends_lease = done.ends_lease();
        if !self.group.transfers.is_empty() {
            self.postpone_long();
            return Ok(());
        }
        let origin = busy.origin;
        if is_short
            && busy.stage.command().is_some_and(|command| command.request.growth_bytes() > 0)
        {
            self.answer(origin, Err(Error::NoSpace));
            self.end_long(now);
            return Ok(());
        }
        match self.group.machine.end_long(now, done) {
            Evaluated::Propose { write_batch, outcome } => {
                let again = busy.deadline.take().zip(busy.stage.command().cloned());
                busy.stage = Stage::Proposed;
                // From now on the proposal answers. If the replica ends, the outcome is unknown, and the request must not be refused.
                busy.origin = Origin::None;
                let payload = raft::Payload::Data(write_batch);
                self.propose_request(now, payload, (origin, outcome), again);
            }
            // As with short evaluations, an unreadable state stops the member.
            Evaluated::Read(result) if ends_lease => match *result {
                Err(error @ Error::Storage(_)) => return Err(Fatal::State(error.to_string())),
                _ => self.end_long(now),
            },
            Evaluated::Read(result) => {
                self.answer_when_confirmed(origin, *result);
                self.end_long(now);
            }
            Evaluated::Refused(error) => {
                self.answer(origin, Err(error));
                self.end_long(now);
            }
            Evaluated::Long(_) => self.postpone_long(),
            Evaluated::Coordinate(work) => {
                let deadline = busy.deadline;
                self.coordinate(now, *work, origin, deadline);
                self.end_long(now);
            }
        }
        Ok(())
    }

    /// Inserts an entry with many changes into the memtable on a worker thread.
    pub(crate) fn insert(
        &mut self,
        entry: LogPosition,
        insertion: impl FnOnce() -> InsertionDone + Send + 'static,
        members: bool,
    ) {
        let id = self.shared.id();
        self.spawn(TaskKind::Apply, Origin::None, insertion, move |turn, now, done| {
            turn.inserted(now, id, done)
        });
        assert!(self.group.applying.out.is_none(), "a range has one insertion at a time");
        self.group.applying.out = Some((id, entry, members));
    }

    fn inserted(&mut self, now: Duration, id: u64, done: InsertionDone) -> Result<(), Fatal> {
        let Some((_, position, members)) = self.group.applying.out.take_if(|(out, ..)| *out == id)
        else {
            return Ok(());
        };
        let malformed =
            |error: MalformedWriteBatch| Fatal::State(format!("entry {}: {error}", position.index));
        let applied = self.group.machine.end_apply(now, done).map_err(malformed)?;
        // Installing a snapshot drops the insertion in progress.
        let lost = || Fatal::State(format!("the insertion of entry {} was lost", position.index));
        self.entry_applied(now, position, members, applied.ok_or_else(lost)?)?;
        // Apply the next entry in the next turn, even if consensus commits it in this one. The core can only begin a
        // memtable flush between two insertions.
        self.group.applying.rest(self.shared.turn);
        self.applied_up_to(now, position.index)
    }
}
