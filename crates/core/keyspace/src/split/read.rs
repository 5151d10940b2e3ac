//! Reads a split keyspace at one revision (R1 to R4). Frontends and the simulator drive the same [`Read`].
//!
//! For example, a client lists `[a, z)`, with a boundary at `n`:
//!
//! 1. [`Read::begin`] looks at one state of the local sequencer. Its revision is 50. The first range has last changed at 41, and the
//!    second at 50.
//! 2. [`Read::advance`] finds a local replica of the first range, with the revision 41. That is enough, so it reads there.
//! 3. The local replica of the second range has only 47. So the result is [`ReadStep::Ask`], with a query that needs 50.
//! 4. A replica with the revision 53 answers with the keys that it had at 50. The driver passes them to [`Read::receive`].
//! 5. The next step is [`ReadStep::Done`]. The header has the revision 50, which the local sequencer has reached.
//!
//! If that replica had been compacted at 52, the step would be [`ReadStep::Outdated`]. So only a sequencer decides whether a client gets
//! [`Error::Compacted`] or [`Error::FutureRev`].
//!
//! Caveat: A stream pins no view, as in a keyspace with one range. A compaction of its revision ends it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use mvcc::{Revision, View};
use proto::{etcdserverpb as pb, wire};

use super::RangeId;
use super::partial_result::PartialResult;
use super::query::{Answer, AnswerKind, Query, QueryKind};
use super::{CachedSequencer, Layout, SequencerCache};
use crate::error::Error;
use crate::limits::Limits;
use crate::request::{Request, Response};

/// The maximum number of queries in one [`ReadStep::Ask`].
const QUERIES_AT_ONCE: usize = 16;

/// How often compactions, splits and merges may overtake a read before it fails.
const ATTEMPTS_MAX: u32 = 8;

/// Decides whether a read may keep a record of this size in memory: see [`read_within`](crate::read_within).
pub type Keep<'a> = &'a mut dyn FnMut(usize) -> bool;

/// What a read knows about one state of the sequencer.
pub(super) struct SequencerState {
    pub(super) layout: Arc<Layout>,
    pub(super) revision: Revision,
    /// The last revisions of the ranges that the read may need, by their positions in the layout.
    changed: BTreeMap<usize, i64>,
    /// The number of ranges, summed over all operations.
    visits: usize,
}

impl SequencerState {
    /// Looks up the ranges at these positions, and returns the positions.
    pub(super) fn include(
        &mut self,
        sequencer: &mut CachedSequencer<'_>,
        places: Range<usize>,
    ) -> Result<Range<usize>, Error> {
        assert_eq!(
            sequencer.view.revision(),
            self.revision,
            "R1: a read uses one state of the sequencer"
        );
        self.visits += places.len();
        for place in places.clone() {
            self.changed.insert(place, sequencer.last_change(place)?);
        }
        Ok(places)
    }

    /// The query that reads an included range at the revision `at`. `None` if the range has never had a key.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn query(&self, place: usize, at: i64, kind: QueryKind) -> Option<(RangeId, Query)> {
        assert!(
            at <= self.revision.0,
            "R2: a read is not ahead of its sequencer, which knows the changes only so far"
        );
        // The range has no change after this revision. So even a replica of an idle range with a low revision can answer.
        let changed = self.changed[&place];
        let needs = changed.min(at);
        // broken ReadsLaggingReplica: let needs = 0;
        let range = &self.layout.ranges()[place];
        (changed > 0).then(|| (range.id(), Query::new(range.version, Revision(needs), kind)))
    }
}

/// What a client wants to know.
#[derive(Clone, Copy, Debug)]
pub enum ReadKind<'a> {
    /// The response to a request that [reads keys](Request::reads_keys).
    Response(&'a Request),
    /// The response to a Range request in parts, like a [`RangeStream`](crate::RangeStream).
    Stream(&'a pb::RangeRequest),
    /// The rest of a stream that has begun before the first split.
    Rest(&'a crate::RangeStream),
    /// The [preview](Request::preview) of a request for the leader.
    Preview(&'a Request),
}

/// What the driver of a read does next.
#[derive(Debug, PartialEq)]
pub enum ReadStep {
    /// Sends these queries to the ranges with these ids, and passes all results to [`Read::receive`], in any order.
    Ask(Vec<(RangeId, Query)>),
    /// Waits for a read index of the sequencer, and calls [`Read::begin_again`].
    Outdated,
    /// Calls [`Read::advance`] again on a thread that has more time. The monitor of a local view has stopped a scan.
    Interrupted,
    /// Sends this part of a stream, and continues.
    Part(wire::RangeResponse),
    /// Sends the response, or the last part of a stream.
    Done(Response),
    /// Reserves this number of bytes for the response to the previewed request.
    Previewed(usize),
}

/// A read of a split keyspace, at one revision. It does no I/O: its driver executes each [`ReadStep`].
pub struct Read {
    sequencer: SequencerState,
    partial: PartialResult,
    /// Queries that do not depend on each other: those that may have a local replica, and those that have none.
    planned: VecDeque<(RangeId, Query)>,
    remote: Vec<(RangeId, Query)>,
    /// The number of queries whose results are missing.
    awaited: usize,
    failure: Option<Error>,
    has_sent_part: bool,
    attempts: u32,
    /// The number of records for the response so far. Large ones count several times.
    rows: usize,
}

impl Request {
    /// Whether a request that needs no leader reads keys. The sequencer of a split keyspace answers all others alone.
    #[must_use]
    pub fn reads_keys(&self) -> bool {
        matches!(self, Self::Range(_) | Self::Txn(_) | Self::Hash(_) | Self::HashKv(_))
    }
}

impl Read {
    /// Begins a read in a state of the sequencer. It checks no permissions.
    ///
    /// # Errors
    /// Those of the request that do not depend on keys.
    pub fn begin(
        mut sequencer: CachedSequencer<'_>,
        kind: ReadKind<'_>,
        limits: &Limits,
    ) -> Result<Self, Error> {
        let mut state = SequencerState {
            layout: Arc::clone(sequencer.layout()),
            revision: sequencer.view.revision(),
            changed: BTreeMap::new(),
            visits: 0,
        };
        let (partial, planned) = PartialResult::new(&mut sequencer, &mut state, kind, limits)?;
        Ok(Self {
            sequencer: state,
            partial,
            planned: planned.into(),
            remote: Vec::new(),
            awaited: 0,
            failure: None,
            has_sent_part: matches!(kind, ReadKind::Rest(_)),
            attempts: 1,
            rows: 0,
        })
    }

    /// Begins again after [`ReadStep::Outdated`], in a newer state of the sequencer. A stream continues after its last part.
    ///
    /// # Errors
    /// Those of [`Read::begin`]; [`Error::TimeoutWaitAppliedIndex`] after too many attempts.
    pub fn begin_again(
        &self,
        sequencer: &View,
        kind: ReadKind<'_>,
        limits: &Limits,
    ) -> Result<Self, Error> {
        let layout = match self.sequencer.layout.replaced_in(sequencer)? {
            Some(new) => Arc::new(new),
            None => Arc::clone(&self.sequencer.layout),
        };
        let rest =
            if self.has_sent_part { self.partial.rest(self.sequencer.revision) } else { None };
        let kind = rest.as_ref().map_or(kind, ReadKind::Rest);
        // Check the request first, because its error, such as a compacted revision, tells the client more than a timeout.
        let next =
            Self::begin(SequencerCache::default().of(sequencer, || Ok(layout))?, kind, limits)?;
        if self.attempts >= ATTEMPTS_MAX {
            return Err(Error::TimeoutWaitAppliedIndex);
        }
        Ok(Self { attempts: self.attempts + 1, ..next })
    }

    /// Whether the next step may take long even if it visits at most `rows_max` rows, for example because it sorts.
    #[must_use]
    pub fn is_large(&self, rows_max: usize) -> bool {
        self.partial.is_hash()
            || (self.sequencer.visits.max(self.rows) > rows_max && !self.partial.has_part())
    }

    /// The number of data ranges that the read concerns.
    #[must_use]
    pub fn ranges(&self) -> usize {
        self.sequencer.changed.len()
    }

    /// Whether results of the last [`ReadStep::Ask`] are missing.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.awaited > 0
    }

    /// Frees the records so far. The read can continue to measure its response, which the caller must then discard.
    pub fn drop_records(&mut self) {
        self.partial.drop_records();
    }

    /// Continues as far as local replicas allow. `local` returns the view of a data range, if this node has a sound one.
    ///
    /// # Errors
    /// Those of the request and of its queries.
    ///
    /// # Panics
    /// If the read [is waiting](Read::is_waiting).
    pub fn advance(
        &mut self,
        local: &dyn Fn(RangeId) -> Option<View>,
        limits: &Limits,
        keep: Keep<'_>,
    ) -> Result<ReadStep, Error> {
        assert!(!self.is_waiting(), "all queries have their results");
        loop {
            match &self.failure {
                // A replica is ahead of the local sequencer. A stream that has begun cannot change its revision, so it fails.
                Some(Error::Compacted) if !self.has_sent_part => return Ok(ReadStep::Outdated),
                // A range that was merged into another one no longer exists.
                Some(Error::RangeChanged | Error::KeyspaceNotFound) => {
                    return Ok(ReadStep::Outdated);
                }
                Some(error) => return Err(error.clone()),
                None => {}
            }
            if self.remote.len() < QUERIES_AT_ONCE
                && let Some((range, query)) = self.planned.pop_front()
            {
                // 1. A local replica answers the next query, if it has the revision (R2).
                let Some(view) = local(range).filter(|view| query.is_answerable_in(view)) else {
                    self.remote.push((range, query));
                    continue;
                };
                let result = query.evaluate(&view, limits);
                if let Err(Error::Canceled) = result {
                    self.planned.push_front((range, query));
                    return Ok(ReadStep::Interrupted);
                }
                self.take(result, keep);
            } else if !self.remote.is_empty() {
                // 2. The driver sends the other queries together.
                self.awaited = self.remote.len();
                return Ok(ReadStep::Ask(std::mem::take(&mut self.remote)));
            } else {
                // 3. All queries are answered. The result is complete, or it determines the next queries.
                match self.partial.next(&self.sequencer)? {
                    ReadStep::Ask(queries) => self.planned = queries.into(),
                    step => {
                        self.has_sent_part |= matches!(step, ReadStep::Part(_));
                        self.attempts = 1;
                        return Ok(step);
                    }
                }
            }
        }
    }

    /// Takes the result of a query.
    ///
    /// # Panics
    /// Unless the read [is waiting](Read::is_waiting).
    pub fn receive(&mut self, result: Result<Answer, Error>, keep: Keep<'_>) {
        self.awaited = self.awaited.checked_sub(1).expect("each query has one result");
        self.take(result.and_then(|answer| answer.kind.ok_or_else(Answer::mismatch)), keep);
    }

    fn take(&mut self, result: Result<AnswerKind, Error>, keep: Keep<'_>) {
        let mut keep = |bytes| {
            self.rows += 1 + bytes / (16 * super::ROW_BYTES);
            keep(bytes)
        };
        if let Err(error) = result.and_then(|answer| self.partial.receive(answer, &mut keep)) {
            self.failure.get_or_insert(error);
        }
    }
}
