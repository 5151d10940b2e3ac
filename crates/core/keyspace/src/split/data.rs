//! A replica of a data range: when it applies entries, when its leader evaluates requests, and what the leader reports to the sequencer.
//!
//! Take a put in epoch 3, while the sequencer is at revision 40:
//!
//! 1. The leader evaluates it, and commits it at index 7. Later requests see it in the overlay.
//! 2. [`DataRange::report`] returns "write 7, epoch 3" for the leader of the sequencer.
//! 3. The sequencer commits "write 7 follows revision 40".
//! 4. [`DataRange::first_undecided`] finds this in the sequencer on the same node, so each replica applies the put as revision 41.
//!    The leader answers.
//! 5. The next write, or else [`Machine::resolution`], copies the decision into the log. The next report lets the sequencer forget it.
//!
//! # Rules for the caller
//!
//! - Pass each committed entry to [`DataRange::commit`], and apply only those before [`DataRange::first_undecided`].
//! - Evaluate a request only if [`Machine::must_wait`] is false.
//! - Pass the response to a write through [`DataRange::resolve`]. If the write is aborted, evaluate its request again (W9).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mvcc::engine::Engine;
use mvcc::{AppliedMark, Reader, Revision, View};
use prost::Message;

use super::messages::{AttemptId, Preamble, RangeState, Report, Subrequest};
use super::provisional::Provisional;
use super::unapplied::Unapplied;
use super::write::WriteContext;
use super::{DataSpan, Decision, Decisions, RangeRow, Role, Totals, WriteId};
use crate::error::Error;
use crate::keyspace::Checks;
use crate::kv::basis::Basis;
use crate::kv::write_batch::{MalformedWriteBatch, WriteBatch};
use crate::machine::Machine;
use crate::request::{Request, Response};

/// A report ends with the write at which it reaches this size.
const REPORT_BYTES: usize = 64 << 10;

/// What a replica of a data range keeps in addition to its state.
pub struct DataRange {
    pub(super) span: Arc<DataSpan>,
    /// The replica of the sequencer on this node.
    sequencer: Option<Reader>,
    /// The last state of the sequencer that this replica has read. `row` and `totals` are from this state.
    sequencer_applied: AppliedMark,
    row: RangeRow,
    totals: Totals,

    unapplied: Unapplied,
    provisional: Provisional,
    leader: DataLeader,
    /// The leader has reported all undecided writes up to this one.
    last_reported: WriteId,
    /// The first undecided write at the time of the last regular report.
    undecided_at_last_report: Option<WriteId>,
}

/// A leader holds back all other writes for an exclusive attempt (T3).
#[derive(Clone, Copy)]
struct Hold {
    attempt: AttemptId,
    /// The hold times out at this time, because the coordinator may have failed (T4).
    until: Duration,
}

/// A compaction of the sequencer, and the time at which this range proposes the same compaction.
#[derive(Clone, Copy)]
struct DueCompaction {
    compacted: Revision,
    protected_from: Revision,
    at: Duration,
}

/// The state of a leader. It is reset with each new leadership.
#[derive(Default)]
struct DataLeader {
    term: u64,
    /// The epoch of the writes in flight.
    epoch: u64,
    /// The proposals contain the decisions up to this write.
    recorded: WriteId,
    /// The leader refuses the intents of earlier attempts (T2).
    next_attempt: AttemptId,
    hold: Option<Hold>,
    /// The attempt of the last evaluation.
    evaluated: Option<AttemptId>,
    compaction: Option<DueCompaction>,
    /// Whether a write in flight may change the span.
    is_splitting_or_merging: bool,
}

/// What the caller knows about the leader of a data range.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaderFacts {
    /// Its term.
    pub term: u64,
    /// The size of its state.
    pub size_bytes: u64,
    /// See [`Check::is_unclear`](crate::Check::is_unclear).
    pub is_unclear: bool,
}

impl DataLeader {
    fn expire_hold(&mut self, now: Duration) {
        if self.hold.is_some_and(|hold| hold.until <= now) {
            self.hold = None;
        }
    }

    /// Begins or ends the hold for a subrequest (T3). Returns whether the leader can evaluate the subrequest now. `is_ready` says whether
    /// it could if there were no holds.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn admits(
        &mut self,
        subrequest: &Subrequest,
        is_ready: bool,
        in_flight: usize,
        until: Duration,
    ) -> bool {
        // A subrequest without an attempt, or with an outdated one, writes nothing. So a hold does not block it.
        let Some(attempt) = subrequest.attempt.filter(|&attempt| attempt >= self.next_attempt)
        else {
            return is_ready;
        };
        if subrequest.is_intent() {
            // The waiting writes follow the intent in the log, so they can no longer change its prepare result.
            if is_ready {
                self.hold = None;
            }
            return is_ready;
        }
        // broken HoldsNothingBack: return is_ready;
        self.next_attempt = attempt;
        self.hold = Some(Hold { attempt, until });
        // A write in flight could still be aborted, and change the prepare result.
        is_ready && in_flight == 0
    }
}

impl DataRange {
    pub(crate) fn new(span: DataSpan, applied: AppliedMark) -> Self {
        Self {
            span: span.into(),
            sequencer: None,
            sequencer_applied: AppliedMark::default(),
            row: RangeRow::default(),
            totals: Totals::default(),

            unapplied: Unapplied::after(applied.into()),
            provisional: Provisional::default(),
            leader: DataLeader::default(),
            last_reported: WriteId::default(),
            undecided_at_last_report: None,
        }
    }

    /// Connects the range to the state of its sequencer on the same node. Without a sequencer, the range applies only the writes that have
    /// a resolution record.
    pub fn set_sequencer(&mut self, sequencer: Option<Reader>) {
        self.sequencer = sequencer;
    }

    /// Reads the newest state of the local sequencer, and learns its decisions. Returns that state, or `None` without a sequencer.
    fn read_sequencer(&mut self) -> Result<Option<View>, Error> {
        let Some(sequencer) = self.sequencer.as_ref().map(Reader::view) else { return Ok(None) };
        if sequencer.applied() != self.sequencer_applied {
            self.row = RangeRow::of(&sequencer, self.span.id())?;
            self.totals = Totals::of(&sequencer)?;
            self.sequencer_applied = sequencer.applied();
        }
        self.unapplied.learn(&self.row);
        Ok(Some(sequencer))
    }

    /// The epoch of this range in the local sequencer.
    fn epoch(&self) -> u64 {
        self.row.epoch_with(&self.totals)
    }

    /// Whether the state and the writes in flight fit the local sequencer, so that an evaluation may combine them (W1).
    #[cfg_attr(feature = "broken", broken::variants)]
    fn agrees_with_sequencer(&self, applied: AppliedMark, in_flight: usize) -> bool {
        // Otherwise a read at the sequencer's revision would miss a write of this range.
        let is_behind = self.row.decided > applied.into();
        // broken EvaluatesBeforeApplying: let is_behind = false;

        // The writes of an earlier epoch will be aborted. A write of the new epoch must not see their changes.
        let sees_aborted_writes = in_flight > 0 && self.epoch() != self.leader.epoch;
        // broken BuildsOnAbortedWrites: let sees_aborted_writes = false;
        !is_behind && !sees_aborted_writes
    }

    /// Whether this range, the local sequencer and the request agree on the span, and no write in flight changes it (P3).
    #[cfg_attr(feature = "broken", broken::variants)]
    fn has_stable_span(&self, request: &Request) -> bool {
        let is_splitting_or_merging = self.leader.is_splitting_or_merging;
        // broken WritesDuringSplitOrMerge: let is_splitting_or_merging = false;
        let own = self.span.version;
        let planned = match request {
            Request::Subrequest(subrequest) => subrequest.span_version,
            _ => Some(own),
        };
        // The transaction after a recovery names no span version, because its purpose is to repair spans that differ from the layout.
        !is_splitting_or_merging
            && planned.is_none_or(|planned| planned == own && self.row.span_version == own)
    }

    /// The decisions that neither the log nor a proposal contains.
    fn next_resolution(&self) -> Decisions {
        self.unapplied.unrecorded.beyond(self.leader.recorded)
    }

    /// Adds the next committed entry, with its write batch or an empty one.
    ///
    /// # Errors
    /// If the entry is invalid. The node must stop.
    ///
    /// # Panics
    /// If it does not follow the previous entry.
    pub fn commit(&mut self, id: WriteId, write_batch: &Bytes) -> Result<(), MalformedWriteBatch> {
        self.unapplied.commit(id, WriteBatch::preamble_of(write_batch)?);
        Ok(())
    }

    /// The first committed write whose decision is neither in the sequencer nor in a resolution record.
    ///
    /// # Errors
    /// If the sequencer cannot be read.
    pub fn first_undecided(&mut self) -> Result<Option<WriteId>, Error> {
        self.read_sequencer()?;
        Ok(self.unapplied.first_undecided())
    }

    /// The last write that the sequencer has decided, as of the last call of [`DataRange::first_undecided`].
    #[must_use]
    pub fn last_decided(&self) -> WriteId {
        self.row.decided
    }

    pub(super) fn is_split_or_merged_by(&self, id: WriteId) -> bool {
        self.unapplied.is_split_or_merge(id)
    }

    pub(crate) fn take_decision(&mut self, id: WriteId) -> Option<Decision> {
        self.unapplied.apply(id)
    }

    /// Records the real revision of an applied write, if this replica has proposed it in its current leadership.
    pub(crate) fn numbered(
        &mut self,
        term: u64,
        provisional: Revision,
        real: Revision,
        in_flight_max: usize,
    ) {
        if term == self.leader.term {
            self.provisional.accepted(provisional, real, in_flight_max);
        }
    }

    /// Fills the real revisions into the response to a write that has taken effect after `base`.
    ///
    /// # Errors
    /// [`Error::Timeout`] if a snapshot has replaced a write that the response mentions.
    pub fn resolve(&self, mut response: Response, base: Revision) -> Result<Response, Error> {
        self.provisional.resolve(&mut response, base).ok_or(Error::Timeout)?;
        Ok(response)
    }

    pub(crate) fn lead(&mut self, term: u64) {
        assert!(
            self.unapplied.first_undecided().is_none_or(|first| first.term >= term),
            "W5: a leader begins when all writes of earlier terms are decided"
        );
        self.leader = DataLeader { term, ..DataLeader::default() };
    }

    /// Prepares the evaluation of a request in the state `view`.
    pub(crate) fn context(
        &mut self,
        view: &View,
        request: &Request,
        in_flight: usize,
        checks: &mut Checks,
        recoveries: u64,
    ) -> Result<WriteContext, Error> {
        let sequencer = self.read_sequencer()?.ok_or(Error::LeaderChanged)?;
        if in_flight == 0 {
            self.provisional.forget();
        }
        let epoch = self.epoch();
        if self.leader.epoch != epoch {
            // The cached permissions, guards and alarms may be the reason for the new epoch (W2).
            self.leader.epoch = epoch;
            *checks = Checks::default();
        }
        self.leader.evaluated = match request {
            Request::Subrequest(subrequest) => subrequest.attempt,
            _ => None,
        };
        // The range is ahead of its local sequencer if it has learned a decision from a resolution record.
        let reached = sequencer.revision().max(view.revision());
        let provisional = self.provisional.issue();
        Ok(WriteContext {
            span: Arc::clone(&self.span),
            basis: Basis { sequencer, reached, provisional, assumed: Default::default() },
            epoch,
            other_bytes: (self.totals.size_bytes.saturating_sub(self.row.size_bytes))
                .saturating_add(self.totals.leased_ranges_bytes),
            next_attempt: self.leader.next_attempt,
            resolution: self.next_resolution(),
            awaits_bump: self.totals.bumped_recoveries() < recoveries,
        })
    }

    /// Updates the leader's state, because it has proposed an entry with this preamble.
    pub(crate) fn proposed(&mut self, preamble: &Preamble) {
        self.leader.is_splitting_or_merging |= preamble.split_or_merge.is_some();
        self.leader.recorded = preamble.resolution.last().unwrap_or(self.leader.recorded);
        if let Some(attempt) = preamble.write.as_ref().and_then(|write| write.attempt) {
            let next = AttemptId { number: attempt.number.saturating_add(1), ..attempt };
            self.leader.next_attempt = self.leader.next_attempt.max(next);
        }
    }

    /// Raft has rejected proposals, so the next proposal must contain their resolution records again.
    pub(crate) fn retracted(&mut self) {
        self.leader.recorded = WriteId::default();
    }

    fn state(&self, view: &View, facts: LeaderFacts) -> RangeState {
        RangeState {
            revision: view.revision().0.max(self.unapplied.revision),
            compacted: view.compacted().0,
            protected_revisions: view.compacted().0 - view.protected_from().0,
            protected_bytes: view.protected_history_bytes(),
            size_bytes: facts.size_bytes,
            keys: view.live_keys(),
            recorded: self.unapplied.recorded,
            is_unclear: facts.is_unclear,
        }
    }

    /// The next report on writes that the leader has not reported yet. `view` is the state of the range.
    pub fn report(&mut self, view: &View, facts: LeaderFacts) -> Option<Report> {
        // The rest of the log may have resolution records that the sequencer has lost in a recovery.
        if self.unapplied.committed.term != facts.term {
            return None;
        }
        let mut writes = Vec::new();
        let mut bytes = 0;
        while bytes < REPORT_BYTES
            && let Some(write_run) = self.unapplied.write_run_after(self.last_reported)
        {
            self.last_reported = write_run.last();
            assert!(
                self.last_reported <= self.unapplied.committed,
                "W8: a leader reports only committed writes"
            );
            bytes += write_run.encoded_len();
            writes.push(write_run);
        }
        if writes.is_empty() {
            return None;
        }
        Some(Report {
            range: self.span.id,
            term: facts.term,
            writes,
            state: self.state(view, facts),
            attempts: Vec::new(),
        })
    }

    /// Makes [`DataRange::report`] begin with the first undecided write again. Call this when the sequencer has a new leader.
    pub fn report_again(&mut self) {
        self.last_reported = WriteId::default();
    }

    /// Whether all known writes are decided and recorded. Only then may the replica hibernate (W8).
    #[must_use]
    pub fn is_recorded(&self) -> bool {
        self.unapplied.first_undecided().is_none() && self.unapplied.unrecorded.last().is_none()
    }

    /// Aborts all writes that have no known decision. Call this after the last entry of a replica that continues without the others.
    ///
    /// # Errors
    /// If the sequencer cannot be read.
    pub fn abort_undecided(&mut self) -> Result<(), Error> {
        self.read_sequencer()?;
        self.unapplied.decide(&self.unapplied.abort_all());
        Ok(())
    }

    /// Returns an entry for the leader of `term` that aborts all undecided writes, if the first of them can never get its decision. That
    /// happens if the sequencer has forgotten the decision, and a recovery has lost its resolution record.
    #[must_use]
    pub fn abort_lost_writes(&self, term: u64) -> Option<Bytes> {
        let first = self.unapplied.first_undecided()?;
        // With an entry of its own term, the leader has seen all resolution records of earlier leaders.
        let has_all_resolutions = first.term < term && self.unapplied.committed.term == term;
        let is_forgotten = first <= self.row.decided;
        if !has_all_resolutions || !is_forgotten {
            return None;
        }
        let preamble = Preamble { resolution: self.unapplied.abort_all(), ..Preamble::default() };
        Some(WriteBatch::of_resolution(term, preamble).encode())
    }
}

impl<E: Engine> Machine<E> {
    /// Whether the leader of a data range must not evaluate this request yet. Ask again after each change of the range or its
    /// sequencer, and with each regular report. A [`Subrequest`] may begin to hold back other writes, for the time `hold`.
    pub fn must_wait(&mut self, now: Duration, request: &Request, hold: Duration) -> bool {
        let (Role::Data(data), Some(leading)) = (&mut self.role, &self.leading) else {
            return false;
        };
        // Such a request needs no sequencer, or fails at once.
        if !request.concerns_keys() || data.span.refuses(request) {
            return false;
        }
        let has_sequencer = matches!(data.read_sequencer(), Ok(Some(_)));
        let in_flight = leading.overlay.len();
        if in_flight == 0 {
            data.leader.is_splitting_or_merging = false;
        }
        if !data.has_stable_span(request) {
            return true;
        }
        let has_room = leading.overlay.bytes() < self.config.limits.write_batch_bytes_max;
        let is_ready = has_sequencer
            && has_room
            && data.agrees_with_sequencer(self.state.applied(), in_flight);
        data.leader.expire_hold(now);
        match request {
            Request::Subrequest(subrequest) => {
                // The range checks permissions, so it needs users that are as new as those of the coordinator.
                let has_users = data.totals.epoch >= subrequest.epoch;
                !data.leader.admits(subrequest, is_ready && has_users, in_flight, now + hold)
            }
            _ => !is_ready || data.leader.hold.is_some(),
        }
    }

    /// Checks that the caller has respected [`Machine::must_wait`].
    pub(crate) fn assert_has_waited(&self, request: &Request) {
        if let (Role::Data(data), Some(leading)) = (&self.role, &self.leading)
            && request.concerns_keys()
            && !data.span.refuses(request)
        {
            let agrees = data.agrees_with_sequencer(self.state.applied(), leading.overlay.len());
            assert!(agrees, "W1: a leader evaluates in a state that fits its local sequencer");
            assert!(
                data.has_stable_span(request),
                "P3: a leader evaluates nothing while its span changes"
            );
        }
    }

    /// Whether the leader of a data range has anything for [`Machine::resolution`] or [`Machine::regular_report`].
    #[must_use]
    pub fn is_unsettled(&self, facts: LeaderFacts) -> bool {
        let Role::Data(data) = &self.role else { return false };
        self.in_flight() > 0
            || !data.is_recorded()
            || data.leader.hold.is_some()
            || data.row.updated(&data.state(&self.view(), facts)) != data.row
            || data
                .sequencer
                .as_ref()
                .is_some_and(|sequencer| data.row.needs_compaction(&sequencer.view()))
    }

    /// The report that a leader sends several times in each election timeout while it has unfinished work. If no write was decided since
    /// the last such report, [`DataRange::report`] resends all undecided writes. `is_busy` says whether a long-running operation is under
    /// way.
    pub fn regular_report(
        &mut self,
        now: Duration,
        facts: LeaderFacts,
        is_busy: bool,
    ) -> Option<Report> {
        let Role::Data(data) = &mut self.role else { return None };
        let first = data.unapplied.first_undecided();
        if data.undecided_at_last_report == first {
            // A report may have been lost (W8).
            data.report_again();
        }
        data.undecided_at_last_report = first;
        data.leader.expire_hold(now);

        // The coordinator gives up an attempt unless this leader shows that it still works on it (T4).
        let in_flight = self.leading.as_ref()?.overlay.write_batches();
        let mut attempts: Vec<_> = in_flight
            .filter_map(|batch| batch.preamble.as_ref()?.write.as_ref()?.attempt)
            .collect();
        if let Some(hold) = data.leader.hold {
            attempts.push(hold.attempt);
        }
        if is_busy && let Some(attempt) = data.leader.evaluated {
            attempts.push(attempt);
        }
        let state = data.state(&self.state.view(), facts);
        Some(Report { range: data.span.id, term: facts.term, writes: Vec::new(), state, attempts })
    }

    /// Returns a write batch for the leader of a data range to propose, if it has decisions to record or must apply a compaction of the
    /// sequencer. The compaction waits for `delay`, so that watches can still fetch the last events.
    ///
    /// # Errors
    /// If the sequencer cannot be read.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn resolution(&mut self, now: Duration, delay: Duration) -> Result<Option<Bytes>, Error> {
        let (Role::Data(data), Some(leading)) = (&mut self.role, &mut self.leading) else {
            return Ok(None);
        };
        let Some(sequencer) = data.read_sequencer()? else { return Ok(None) };
        let own = leading.overlay.compacted().unwrap_or(self.state.compacted());
        let own_protected_from =
            leading.overlay.protected_from().unwrap_or_else(|| self.state.view().protected_from());
        if (own < sequencer.compacted() || own_protected_from < sequencer.protected_from())
            && data.row.needs_compaction(&sequencer)
        {
            let due = DueCompaction {
                compacted: own.max(sequencer.compacted()),
                protected_from: sequencer.protected_from(),
                at: now + delay,
            };
            data.leader.compaction.get_or_insert(due);
        }
        // INVARIANT: All writes up to the compacted revision are decided, so they precede this entry in the log.
        let due = data.leader.compaction.take_if(|due| due.at <= now);
        let compact = due.map(|due| due.compacted);
        let keep_from = due.map(|due| due.protected_from);
        // broken DataRangeKeepsNothing: let keep_from = None;
        let preamble = Preamble { resolution: data.next_resolution(), ..Preamble::default() };
        if compact.is_none() && preamble.resolution.last().is_none() {
            return Ok(None);
        }
        data.proposed(&preamble);
        Ok(Some(leading.propose(WriteBatch {
            compact,
            keep_from,
            ..WriteBatch::of_resolution(leading.term, preamble)
        })))
    }
}
