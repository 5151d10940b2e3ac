//! What a node asks any replica of a range, and what the replica answers (R2).
//!
//! A [`Query`] changes nothing, so it may be retried at any replica that has reached the revision [`Query::needs`]. Each
//! [`Answer`] is a page of about [`Limits::stream_chunk_bytes`] at most, and says where the next query continues.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use mvcc::{Monitor, Revision, View};
use prost::{Message, Oneof};
use proto::etcdserverpb as pb;

use super::CheckResults;
use super::events::{EventPage, EventsQuery};
use super::history::{HistoryPage, HistoryQuery, HoldQuery};
use super::pages::{self, CompareQuery, HashPage, HashQuery, KeysPage, PreviewQuery};
use crate::error::Error;
use crate::kv::budget::Budget;
use crate::limits::Limits;

/// The maximum size of a small query, and of its answer.
pub const SMALL_QUERY_BYTES: usize = 32 << 10;

/// The changes that a frontend reads for one page of events: a few milliseconds of work.
const DIRECT_PAGE_BYTES: u64 = 512 << 10;

/// A frontend passes queries for more keys than this to the core.
const DIRECT_KEYS_MAX: i64 = 128;

/// A row counts as one more row for each `ROW_BYTES` of its size.
pub const ROW_BYTES: usize = 1 << 10;

/// A question to any replica of a range.
#[derive(Clone, PartialEq, Message)]
pub struct Query {
    /// The revision that the replica must have reached.
    #[prost(int64, tag = "1")]
    pub needs: i64,
    /// The [version](super::DataSpan::version) of the span that the sender expects.
    #[prost(uint64, tag = "6")]
    pub span_version: u64,
    /// Whether the sender must keep up with the writes, like a backup. Such a query must not yield its processor to them.
    #[prost(bool, tag = "7")]
    pub is_urgent: bool,
    /// The question. `None` if only a later version knows it.
    #[prost(oneof = "QueryKind", tags = "2, 3, 4, 5, 10, 20, 21")]
    pub kind: Option<QueryKind>,
}

/// The kinds of queries.
#[derive(Clone, PartialEq, Oneof)]
pub enum QueryKind {
    /// The first page of a [partial](super::merge::partial) request that names its revision.
    #[prost(message, tag = "2")]
    Keys(pb::RangeRequest),
    /// The compares of a transaction that only reads.
    #[prost(message, tag = "3")]
    Compares(CompareQuery),
    /// The next step of a hash.
    #[prost(message, tag = "4")]
    Hash(HashQuery),
    /// The approximate size of the response to a write, in bytes.
    #[prost(message, tag = "5")]
    Preview(PreviewQuery),
    /// A page for a snapshot or a copy.
    #[prost(message, tag = "20")]
    History(HistoryQuery),
    /// Keeps such pages readable. The node of the replica does this.
    #[prost(message, tag = "21")]
    Hold(HoldQuery),
    /// A page of events for watches.
    #[prost(message, tag = "10")]
    Events(EventsQuery),
}

/// The answer to a [`Query`].
#[derive(Clone, PartialEq, Message)]
pub struct Answer {
    /// The rows that the replica has visited, for the rate limit of the keyspace.
    #[prost(uint64, tag = "1")]
    pub rows: u64,
    /// The result.
    #[prost(oneof = "AnswerKind", tags = "2, 3, 4, 5, 10, 20")]
    pub kind: Option<AnswerKind>,
}

/// The result for each [`QueryKind`].
#[derive(Clone, PartialEq, Oneof)]
pub enum AnswerKind {
    /// See [`QueryKind::Keys`].
    #[prost(message, tag = "2")]
    Keys(KeysPage),
    /// See [`QueryKind::Compares`].
    #[prost(message, tag = "3")]
    Compares(CheckResults),
    /// See [`QueryKind::Hash`].
    #[prost(message, tag = "4")]
    Hash(HashPage),
    /// See [`QueryKind::Preview`].
    #[prost(uint64, tag = "5")]
    Preview(u64),
    /// See [`QueryKind::History`].
    #[prost(message, tag = "20")]
    History(HistoryPage),
    /// See [`QueryKind::Events`].
    #[prost(message, tag = "10")]
    Events(EventPage),
}

impl QueryKind {
    fn evaluate(&self, view: &View, limits: &Limits) -> Result<AnswerKind, Error> {
        Ok(match self {
            Self::Events(query) => AnswerKind::Events(query.answer(view)?),
            Self::Keys(request) => AnswerKind::Keys(pages::keys(view, request, limits)?),
            Self::Compares(query) => AnswerKind::Compares(query.answer(view)?),
            Self::Hash(query) => AnswerKind::Hash(query.answer(view, limits)?),
            Self::Preview(query) => AnswerKind::Preview(query.answer(view)?),
            Self::History(query) => AnswerKind::History(query.answer(view)?),
            Self::Hold(_) => AnswerKind::History(HistoryPage::default()),
        })
    }

    /// Whether it is not worth trying [`Query::answer_if_small`].
    fn is_large(&self) -> bool {
        matches!(self, Self::History(_))
            || self.encoded_len() > SMALL_QUERY_BYTES
            || matches!(self, Self::Events(query) if query.from.offset > 0)
    }
}

impl Query {
    /// A query for replicas that have this version of their span, and have reached the revision `needs`.
    #[must_use]
    pub fn new(span_version: u64, needs: Revision, kind: QueryKind) -> Self {
        Self { needs: needs.0, span_version, is_urgent: false, kind: Some(kind) }
    }

    /// Whether a replica with this state can respond at once: it has all changes that the answer depends on, or a later span version.
    #[must_use]
    pub fn is_answerable_in(&self, view: &View) -> bool {
        (view.span_version(), view.revision().0) >= (self.span_version, self.needs)
    }

    /// Whether the query is known to need a worker thread, or a large frame.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.kind.as_ref().is_some_and(QueryKind::is_large)
    }

    /// Answers from the view of a replica. This may take long.
    ///
    /// # Errors
    /// [`Error::Compacted`]; [`Error::TimeoutWaitAppliedIndex`] if the view is too old; [`Error::RangeChanged`] after a split or
    /// a merge; errors of the view.
    pub fn answer(&self, view: &View, limits: &Limits) -> Result<Answer, Error> {
        self.answer_counted(view, limits, &RowCounter::new(usize::MAX))
    }

    /// Like [`Query::answer`], for a thread that others wait for. Returns `None` if that takes too long, or if the answer exceeds
    /// [`SMALL_QUERY_BYTES`].
    ///
    /// `work_bytes` is the work for earlier queries that have kept the thread busy without a break. This query adds the bytes that it
    /// reads, even if it returns `None`. Above [`Limits::bytes_at_once`] it does not begin.
    #[must_use]
    pub fn answer_if_small(
        &self,
        view: &View,
        limits: &Limits,
        work_bytes: &mut u64,
    ) -> Option<Result<Answer, Error>> {
        if *work_bytes > limits.bytes_at_once as u64 {
            return None;
        }
        // A hash reads megabytes of values for an answer of a few bytes, and the counter sees only their keys.
        if matches!(self.kind, Some(QueryKind::Hash(_))) {
            return None;
        }
        let budget = Budget::new(limits);
        let counter = RowCounter::new(limits.rows_at_once);
        let result = self.answer_counted(view, limits, &counter);
        // The budget sees only the reads of the engine, and the counter also those of the memtables.
        *work_bytes += budget.used_bytes() + counter.bytes.load(Relaxed) as u64;
        if budget.is_exhausted() {
            return None;
        }
        match result {
            // The counter has stopped the scan.
            Err(Error::Canceled) => None,
            Ok(answer) if answer.encoded_len() > SMALL_QUERY_BYTES => None,
            result => Some(result),
        }
    }

    /// Whether [`Query::answer_directly`] is worth an attempt.
    #[must_use]
    pub fn may_be_direct(&self) -> bool {
        let is_suitable = match &self.kind {
            Some(QueryKind::Keys(request)) => request.limit <= DIRECT_KEYS_MAX,
            // This includes old events. On a worker with a low priority, a watch that has fallen behind would never catch up with busy
            // writers.
            Some(QueryKind::Compares(_) | QueryKind::Events(_)) => true,
            _ => false,
        };
        is_suitable && !self.is_large()
    }

    /// Answers on a frontend thread, without the core. Returns `None` if the replica lags, if the answer needs a worker thread, or after
    /// any error. The sender must then ask through its core.
    #[must_use]
    pub fn answer_directly(&self, view: &View, limits: &Limits) -> Option<Answer> {
        if !self.may_be_direct() {
            return None;
        }
        let Some(QueryKind::Events(query)) = &self.kind else {
            return self.answer_if_small(view, limits, &mut 0)?.ok();
        };
        self.check(view).ok()?;
        let budget = Budget::new(limits);
        // A short value may cost a whole block. The page ends before that exhausts the budget.
        let is_enough = |read_bytes| {
            read_bytes > DIRECT_PAGE_BYTES || budget.used_bytes() > limits.bytes_at_once as u64 / 2
        };
        let counter = RowCounter::new(usize::MAX);
        let page = query.answer_until(&view.monitored(counter.clone()), is_enough).ok()?;
        Some(Answer {
            rows: counter.rows.load(Relaxed) as u64,
            kind: Some(AnswerKind::Events(page)),
        })
    }

    fn answer_counted(
        &self,
        view: &View,
        limits: &Limits,
        counter: &Arc<RowCounter>,
    ) -> Result<Answer, Error> {
        let kind = self.evaluate(&view.monitored(counter.clone()), limits)?;
        Ok(Answer { rows: counter.rows.load(Relaxed) as u64, kind: Some(kind) })
    }

    pub(super) fn evaluate(&self, view: &View, limits: &Limits) -> Result<AnswerKind, Error> {
        self.check(view)?;
        self.kind.as_ref().ok_or(Error::NotCapable)?.evaluate(view, limits)
    }

    /// Fails unless a replica with this state may answer (R2, P3).
    #[cfg_attr(feature = "broken", broken::variants)]
    fn check(&self, view: &View) -> Result<(), Error> {
        let was_split_or_merged = view.span_version() > self.span_version;
        // broken AnswersForOldSpan: let was_split_or_merged = false;
        if was_split_or_merged {
            return Err(Error::RangeChanged);
        }
        if !self.is_answerable_in(view) {
            return Err(Error::TimeoutWaitAppliedIndex);
        }
        Ok(())
    }
}

impl Answer {
    /// The error for an answer of the wrong kind.
    #[must_use]
    pub fn mismatch() -> Error {
        Error::Storage("the answer of a range does not match its query".into())
    }
}

/// Counts the rows that a view visits and their size, and stops its scans at a limit.
struct RowCounter {
    rows: AtomicUsize,
    bytes: AtomicUsize,
    rows_max: usize,
}

impl RowCounter {
    fn new(rows_max: usize) -> Arc<Self> {
        Arc::new(Self { rows: 0.into(), bytes: 0.into(), rows_max })
    }
}

impl Monitor for RowCounter {
    fn visit(&self, bytes: usize) -> bool {
        self.bytes.fetch_add(bytes, Relaxed);
        self.rows.fetch_add(1 + bytes / ROW_BYTES, Relaxed) < self.rows_max
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use mvcc::engine::mem::MemEngine;
    use mvcc::{Batch, Change, Commit, Record, State};

    use super::*;

    /// Each of these answers is too large, but the replica knows that only after it has read the event.
    #[test]
    fn queries_that_were_not_small_count_for_the_next_ones() {
        let key = Bytes::from(vec![0; 1 << 20]);
        let revision = Revision(2);
        let record = Some(Record::new(&key, revision, revision, 1, b"", None));
        let commit = Commit::new(revision, vec![Change { key, record, position: 0 }]);
        let mut state = State::open(MemEngine::new().into()).unwrap();
        state.apply(Batch { index: 1, commit: Some(commit.into()), ..Batch::default() });
        let events = |from: Revision| {
            let query =
                EventsQuery { from: from.into(), to: 2, must_advance: true, ..Default::default() };
            Query::from(query)
        };
        let limits = Limits::default();
        let mut work_bytes = 0;
        let mut is_small =
            |from| events(from).answer_if_small(&state.view(), &limits, &mut work_bytes).is_some();

        assert!(!is_small(revision) && is_small(revision.next()));
        assert!((0..100).all(|_| !is_small(revision)));
        assert!(!is_small(revision.next()), "even a query without events must go to a worker");
        assert!(work_bytes < 2 * limits.bytes_at_once as u64, "{work_bytes} bytes were read");
    }
}
