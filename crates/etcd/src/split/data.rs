//! A replica of a data range: when it applies, when its leader evaluates, and what the leader tells the root.
//!
//! Take a put in epoch 3, while the root is at revision 40:
//!
//! 1. The leader evaluates it, and commits it at index 7. Later requests see it in the overlay.
//! 2. [`DataRange::report`] returns "write 7, epoch 3" for the leader of the root.
//! 3. The root commits "write 7 follows revision 40".
//! 4. [`DataRange::first_undecided`] finds this in the root on the same node, so each replica applies the put as revision 41.
//!    The leader answers.
//! 5. The next write, or else [`Machine::note`], copies the decision into the log. The next report lets the root forget it.
//!
//! # Rules for the caller
//!
//! - Pass each committed entry to [`DataRange::commit`], and apply only those before [`DataRange::first_undecided`].
//! - Evaluate a request only if [`Machine::must_wait`] is false.
//! - Pass the response to a write through [`DataRange::resolve`]. If the write is void, evaluate its request again (W9).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mvcc::engine::Engine;
use mvcc::{AppliedMark, Reader, Revision, View};
use prost::Message;

use super::messages::{AttemptId, Preamble, RangeState, Report};
use super::provisional::Provisional;
use super::unapplied::Unapplied;
use super::write::WriteContext;
use super::{DataSpan, Decision, RangeRow, Role, Totals, WriteId};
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
    root: Option<Reader>,
    /// The last state of the root that was read, and its rows.
    seen: AppliedMark,
    row: RangeRow,
    totals: Totals,
    unapplied: Unapplied,
    provisional: Provisional,
    leader: DataLeader,
    /// The last reported write, and the first undecided one at the last regular report.
    sent: WriteId,
    waited: Option<WriteId>,
}

/// What begins anew with each leadership.
#[derive(Default)]
struct DataLeader {
    term: u64,
    /// The epoch of the writes in flight.
    epoch: u64,
    /// The proposals contain the decisions up to this write.
    noted: WriteId,
    next_attempt: AttemptId,
    /// The attempt for which other writes wait, and until when.
    hold: Option<(AttemptId, Duration)>,
    /// The attempt of the last evaluation.
    evaluated: Option<AttemptId>,
    /// A compacted revision of the root, and when the range follows it.
    compaction: Option<(Revision, Duration)>,
    /// Whether a write in flight may change the span.
    is_resizing: bool,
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

impl DataRange {
    pub(crate) fn new(span: DataSpan, applied: AppliedMark) -> Self {
        let (root, seen, row, totals, provisional, leader, sent, waited) = Default::default();
        Self {
            span: span.into(),
            root,
            seen,
            row,
            totals,
            unapplied: Unapplied::after(applied.into()),
            provisional,
            leader,
            sent,
            waited,
        }
    }

    /// Connects the range to the state of its root on the same node. Without one, it applies only the writes that have a note.
    pub fn set_root(&mut self, root: Option<Reader>) {
        self.root = root;
    }

    /// Takes the newest state of the root, and its decisions.
    fn read_root(&mut self) -> Result<Option<View>, Error> {
        let Some(root) = self.root.as_ref().map(Reader::view) else { return Ok(None) };
        if root.applied() != self.seen {
            (self.row, self.totals) = (RangeRow::of(&root, self.span.id)?, Totals::of(&root)?);
            self.seen = root.applied();
        }
        self.unapplied.learn(&self.row);
        Ok(Some(root))
    }

    fn epoch(&self) -> u64 {
        self.row.epoch.wrapping_add(self.totals.epoch)
    }

    /// Adds the next committed entry, with its write batch or an empty one.
    ///
    /// # Errors
    /// If the entry is invalid. The node must stop.
    ///
    /// # Panics
    /// If it does not follow the previous entry.
    pub fn commit(&mut self, id: WriteId, write_batch: &Bytes) -> Result<(), MalformedWriteBatch> {
        WriteBatch::preamble_of(write_batch).map(|preamble| self.unapplied.commit(id, preamble))
    }

    /// The first committed write whose decision is neither in the root nor in a note.
    ///
    /// # Errors
    /// If the root cannot be read.
    pub fn first_undecided(&mut self) -> Result<Option<WriteId>, Error> {
        self.read_root().map(|_| self.unapplied.first_undecided())
    }

    pub(super) fn is_resized_by(&self, id: WriteId) -> bool {
        self.unapplied.is_resize(id)
    }

    pub(crate) fn take_decision(&mut self, id: WriteId) -> Option<Decision> {
        self.unapplied.apply(id)
    }

    /// An entry of this term has got a real revision.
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
        self.provisional.resolve(&mut response, base).map(|()| response).ok_or(Error::Timeout)
    }

    pub(crate) fn lead(&mut self, term: u64) {
        self.leader = DataLeader { term, ..DataLeader::default() };
    }

    /// Prepares the evaluation of a request in the state `view`.
    pub(crate) fn context(
        &mut self,
        view: &View,
        request: &Request,
        in_flight: usize,
        checks: &mut Checks,
    ) -> Result<WriteContext, Error> {
        let root = self.read_root()?.ok_or(Error::LeaderChanged)?;
        if in_flight == 0 {
            self.provisional.forget();
        }
        let epoch = self.epoch();
        if std::mem::replace(&mut self.leader.epoch, epoch) != epoch {
            *checks = Checks::default();
        }
        self.leader.evaluated = if let Request::Step(step) = request { step.attempt } else { None };
        let (reached, provisional) =
            (root.revision().max(view.revision()), self.provisional.issue());
        Ok(WriteContext {
            span: Arc::clone(&self.span),
            basis: Basis { root, reached, provisional, assumed: Default::default() },
            epoch,
            other_bytes: (self.totals.size_bytes.saturating_sub(self.row.size_bytes))
                .saturating_add(self.totals.holders_bytes),
            next_attempt: self.leader.next_attempt,
            note: self.unapplied.unnoted.beyond(self.leader.noted),
        })
    }

    /// An entry with this preamble is in flight from now on.
    pub(crate) fn proposed(&mut self, preamble: &Preamble) {
        self.leader.is_resizing |= preamble.resize.is_some();
        self.leader.noted = preamble.note.last().unwrap_or(self.leader.noted);
        if let Some(attempt) = preamble.write.as_ref().and_then(|write| write.attempt) {
            let next = AttemptId { number: attempt.number.saturating_add(1), ..attempt };
            self.leader.next_attempt = self.leader.next_attempt.max(next);
        }
    }

    /// Raft has rejected proposals, and their notes with them.
    pub(crate) fn retracted(&mut self) {
        self.leader.noted = WriteId::default();
    }

    fn state(&self, view: &View, facts: LeaderFacts) -> RangeState {
        RangeState {
            revision: view.revision().0.max(self.unapplied.revision),
            compacted: view.compacted().0,
            size_bytes: facts.size_bytes,
            keys: view.live_keys(),
            noted: self.unapplied.noted,
            is_unclear: facts.is_unclear,
        }
    }

    /// The next report on writes that the leader has not reported yet. `view` is the state of the range.
    pub fn report(&mut self, view: &View, facts: LeaderFacts) -> Option<Report> {
        // The rest of the log may have notes that the root has lost in a recovery.
        if self.unapplied.committed.term != facts.term {
            return None;
        }
        let mut bytes = 0;
        let fits = |write: &super::messages::ReportedWrite| {
            let before = bytes;
            bytes += write.encoded_len();
            before < REPORT_BYTES
        };
        let writes: Vec<_> = self.unapplied.report(self.sent).take_while(fits).collect();
        self.sent = writes.last()?.id;
        Some(Report {
            range: self.span.id,
            term: facts.term,
            writes,
            state: self.state(view, facts),
            attempts: Vec::new(),
        })
    }

    /// Lets [`DataRange::report`] begin with the first undecided write again, because the root has a new leader.
    pub fn report_again(&mut self) {
        self.sent = WriteId::default();
    }

    /// Whether all known writes are decided and noted. Only then may the replica sleep (W8).
    #[must_use]
    pub fn is_noted(&self) -> bool {
        self.unapplied.first_undecided().is_none() && self.unapplied.unnoted.last().is_none()
    }

    /// For a replica that continues without the others, after its last entry: makes all writes void that have no known decision.
    ///
    /// # Errors
    /// If the root cannot be read.
    pub fn void_undecided(&mut self) -> Result<(), Error> {
        self.read_root()?;
        self.unapplied.decide(&self.unapplied.void_all());
        Ok(())
    }

    /// For the leader of `term`: an entry that makes all undecided writes void, if the first of them can never get its
    /// decision. The root has forgotten it, and a recovery has lost its note.
    #[must_use]
    pub fn void_lost_writes(&self, term: u64) -> Option<Bytes> {
        let first = self.unapplied.first_undecided().filter(|first| first.term < term)?;
        (self.unapplied.committed.term == term && first <= self.row.decided).then(|| {
            WriteBatch::of_note(
                term,
                Preamble { write: None, resize: None, note: self.unapplied.void_all() },
            )
            .encode()
        })
    }
}

impl RangeRow {
    /// Whether the range has history that a compaction at this revision removes.
    #[must_use]
    pub fn needs_compaction(&self, compacted: Revision) -> bool {
        self.revision > 0 && self.compacted <= self.revision && self.compacted < compacted.0
    }
}

impl<E: Engine> Machine<E> {
    /// Whether the leader of a data range must not evaluate this request yet. Ask again after each change of the range or its
    /// root, and with each regular report. A [`Step`](super::Step) may begin to hold back other writes, for the time `hold`.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn must_wait(&mut self, now: Duration, request: &Request, hold: Duration) -> bool {
        let (Role::Data(data), Some(leading)) = (&mut self.role, &self.leading) else {
            return false;
        };
        if !request.concerns_keys() || data.span.refuses(request) {
            return false;
        }
        let (has_root, is_alone) =
            (matches!(data.read_root(), Ok(Some(_))), leading.overlay.len() == 0);
        data.leader.is_resizing &= !is_alone;
        let is_resizing = data.leader.is_resizing;
        // broken WritesDuringResize: let is_resizing = false;
        let own = data.span.version;
        let planned = if let Request::Step(step) = request { step.span_version } else { Some(own) };
        if is_resizing
            || planned.is_some_and(|planned| planned != own || data.row.span_version != own)
        {
            return true;
        }
        let is_behind = data.row.decided > self.state.applied().into();
        // broken EvaluatesBeforeApplying: let is_behind = false;
        let sees_void_writes = !is_alone && data.epoch() != data.leader.epoch;
        // broken BuildsOnVoidWrites: let sees_void_writes = false;
        let is_full = leading.overlay.bytes() >= self.config.limits.write_batch_bytes_max;
        let (waits, leader) =
            (!has_root || is_behind || sees_void_writes || is_full, &mut data.leader);
        leader.hold.take_if(|(_, until)| *until <= now);
        let Request::Step(step) = request else { return waits || leader.hold.is_some() };
        let waits = waits || data.totals.epoch < step.epoch;
        match step.attempt.filter(|&attempt| attempt >= leader.next_attempt) {
            Some(attempt) if !step.is_part() => {
                // broken HoldsNothingBack: return waits;
                (leader.next_attempt, leader.hold) = (attempt, Some((attempt, now + hold)));
                return waits || !is_alone;
            }
            Some(_) if !waits => leader.hold = None,
            _ => {}
        }
        waits
    }

    /// Whether the leader of a data range has anything for [`Machine::note`] or [`Machine::regular_report`].
    #[must_use]
    pub fn is_unsettled(&self, facts: LeaderFacts) -> bool {
        let Role::Data(data) = &self.role else { return false };
        let compacted = || data.root.as_ref().map_or(Revision(0), |root| root.view().compacted());
        self.in_flight() > 0
            || !data.is_noted()
            || data.leader.hold.is_some()
            || data.row.updated(&data.state(&self.view(), facts)) != data.row
            || data.row.needs_compaction(compacted())
    }

    /// The report that an unsettled leader sends several times in each election timeout. If no write was decided since the
    /// last one, [`DataRange::report`] repeats them all. `is_busy` says whether a long-running operation is under way.
    pub fn regular_report(
        &mut self,
        now: Duration,
        facts: LeaderFacts,
        is_busy: bool,
    ) -> Option<Report> {
        let Role::Data(data) = &mut self.role else { return None };
        let first = data.unapplied.first_undecided();
        if std::mem::replace(&mut data.waited, first) == first {
            data.report_again();
        }
        data.leader.hold.take_if(|(_, until)| *until <= now);
        let in_flight = self.leading.as_ref()?.overlay.write_batches();
        let parts = in_flight.filter_map(|batch| batch.preamble.as_ref()?.write.as_ref()?.attempt);
        let others = [
            data.leader.hold.map(|(attempt, _)| attempt),
            data.leader.evaluated.filter(|_| is_busy),
        ];
        let (attempts, state) = (
            parts.chain(others.into_iter().flatten()).collect(),
            data.state(&self.state.view(), facts),
        );
        Some(Report { range: data.span.id, term: facts.term, writes: Vec::new(), state, attempts })
    }

    /// A write batch for the leader of a data range to propose, if it has decisions to note or a compaction to follow. It follows
    /// a compaction after `delay`, so that watches can still fetch the last events.
    ///
    /// # Errors
    /// If the root cannot be read.
    pub fn note(&mut self, now: Duration, delay: Duration) -> Result<Option<Bytes>, Error> {
        let (Role::Data(data), Some(leading)) = (&mut self.role, &mut self.leading) else {
            return Ok(None);
        };
        let Some(root) = data.read_root()? else { return Ok(None) };
        let own = leading.overlay.compacted().unwrap_or(self.state.compacted());
        if own < root.compacted() && data.row.needs_compaction(root.compacted()) {
            data.leader.compaction.get_or_insert((root.compacted(), now + delay));
        }
        // INVARIANT: All writes up to the compacted revision are decided, so they precede this entry in the log.
        let compact =
            data.leader.compaction.take_if(|(_, at)| *at <= now).map(|(revision, _)| revision);
        let preamble = Preamble {
            write: None,
            resize: None,
            note: data.unapplied.unnoted.beyond(data.leader.noted),
        };
        if compact.is_none() && preamble.note.last().is_none() {
            return Ok(None);
        }
        data.proposed(&preamble);
        Ok(Some(
            leading.propose(WriteBatch { compact, ..WriteBatch::of_note(leading.term, preamble) }),
        ))
    }
}
