//! Splits and merges (P3 to P6). Both change the end of a range, and never its start.
//!
//! The catalog plans one [`LayoutChange`] at a time, and the coordinator of the sequencer runs it as a transaction. Take range A with the
//! keys `[a, z)`, and the change number 7, which splits it at `n`:
//!
//! 1. A commits an intent with a [`SplitOrMerge`] to `[a, n)`, and evaluates nothing more until it is applied.
//! 2. The sequencer accepts the intent. The same entry gives the layout the *right-hand range* B with `[n, z)`. Both spans have the version 7.
//! 3. Each replica of A applies the intent, which moves the keys to the uninitialized replica of B on the same node.
//!
//! A merge of B into A is a series of transactions with two intents, in which A commits the keys of B ([`merging`](super::merging)). With
//! the last transaction, the sequencer removes B. B never learns the decision about its intent, and so never writes again.
//!
//! The *first split* has no sequencer yet. The only range commits a [`SplitOrMerge`] that gives all keys to the right-hand range, and
//! becomes the sequencer.
//!
//! INVARIANT: Subrequests and queries name the version of a span. A replica with a later version refuses them, and one with an earlier
//! version waits.

use std::time::Duration;

use bytes::Bytes;
use mvcc::engine::partition::Partition;
use mvcc::engine::{Engine, EngineError};
use mvcc::{
    AppliedMark, Done, KeySpan, LeaseId, MovedKeys, ReadError, Retired, Revision, RightHand, View,
    WriteRow,
};
use prost::Message;

use super::RangeId;
use super::merging::Contents;
use super::{DataSpan, Layout, LeasedRanges, Preamble, RangeRow, Role, Totals, WriteId, rows};
use crate::error::Error;
use crate::kv::write_batch::{MalformedWriteBatch, WriteBatch};
use crate::machine::{Applied, Machine};

/// A layout must cover all keys. So a first split without a right-hand range writes a span with this id, which no range has.
const PLACEHOLDER: RangeId = RangeId(0);

/// A split or a merge.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LayoutChange {
    /// Increases with each change in the keyspace. It becomes the [version](DataSpan::version) of the changed spans.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The id of the range before the boundary. In the first split, this is the future sequencer.
    #[prost(uint64, tag = "2")]
    pub left: u64,
    /// The id of the range that begins at the boundary.
    #[prost(uint64, tag = "3")]
    pub right: u64,
    /// The boundary. It is empty in the first split.
    #[prost(bytes = "bytes", tag = "4")]
    pub key: Bytes,
    /// Whether the boundary is removed.
    #[prost(bool, tag = "5")]
    pub is_merge: bool,
}

impl LayoutChange {
    /// The range before the boundary.
    #[must_use]
    pub fn left(&self) -> RangeId {
        RangeId(self.left)
    }

    /// The range that begins at the boundary.
    #[must_use]
    pub fn right(&self) -> RangeId {
        RangeId(self.right)
    }
}

/// What a log entry does to the span of its range.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SplitOrMerge {
    /// The new span. In the first split, only its version counts.
    #[prost(message, required, tag = "1")]
    pub(super) span: DataSpan,
    /// The range that receives the keys after the new span.
    #[prost(message, optional, tag = "2")]
    pub right_hand: Option<DataSpan>,
    /// The keys of a step of a merge. They remain staged unless the span grows.
    #[prost(message, optional, tag = "3")]
    pub(super) merged: Option<Contents>,
    /// In the first split: the number of recoveries after which the keyspace has forked. The new sequencer need not fork for them again.
    #[prost(uint64, tag = "4")]
    pub(super) recoveries: u64,
}

impl SplitOrMerge {
    /// Gives the range a span, and no keys from another range.
    pub(super) fn to(span: DataSpan) -> Self {
        Self { span, ..Self::default() }
    }

    /// Drops the staged keys of the range with the span `own` and the state `view`, if it has any.
    pub(super) fn dropping_staged(own: &DataSpan, view: &View) -> Option<Self> {
        view.staged().map(|_| Self::to(own.clone()))
    }

    /// The range that receives the keys after the new span. Without one, they are dropped.
    #[must_use]
    pub fn right_hand_id(&self) -> Option<RangeId> {
        self.right_hand.as_ref().map(DataSpan::id).filter(|&id| id != PLACEHOLDER)
    }

    /// What happens to the keys of a data range with the span `old` and the state `view`. `None` if this is impossible.
    pub(super) fn moved_keys(
        &self,
        old: &DataSpan,
        view: &View,
        right_hand: Option<RightHand>,
    ) -> Option<MovedKeys> {
        let new = &self.span;
        if old.id != new.id || old.start != new.start || new.keys().is_empty() {
            return None;
        }
        let shrinks = !new.end.is_empty() && old.keys().contains(&new.end);
        if shrinks {
            return Some(MovedKeys::Out(new.end.clone(), right_hand));
        }
        if self.right_hand.is_some() {
            return None;
        }
        // The last range cannot gain keys.
        if old.end.is_empty() && self.merged.is_some() {
            return None;
        }
        // After a recovery, a span grows without a page. If the range has lost the end of a merge, it keeps the earlier steps.
        let grows = new.end != old.end;
        let change = self.merged.as_ref().map_or(new.version, |contents| contents.change);
        let is_step = grows || self.merged.is_some();
        let end = if grows { new.keys().end } else { None };
        let gained = KeySpan { start: old.end.clone(), end };
        let mut arrival = self.merged.as_ref().unwrap_or(&Contents::default()).decode(&gained)?;
        arrival.keeps_staged =
            is_step && view.staged().is_some_and(|staged| staged.span_version == change);
        arrival.staged_for = (is_step && !grows).then_some(change);
        Some(MovedKeys::In(arrival))
    }

    /// The changes to the state `view`.
    fn changes(
        &self,
        view: &View,
        applied: AppliedMark,
        right_hand: Option<RightHand>,
    ) -> Result<mvcc::SplitOrMerge, Error> {
        let impossible = || Error::Storage("an entry has an impossible span".into());
        let right_hand = right_hand.zip(self.right_hand.as_ref()).map(|(mut right_hand, span)| {
            right_hand.meta.push(rows::span_row(span));
            right_hand.meta.sort();
            right_hand
        });
        let (keys, meta) = match DataSpan::of(view)? {
            Some(old) => (
                self.moved_keys(&old, view, right_hand).ok_or_else(impossible)?,
                vec![rows::span_row(&self.span)],
            ),
            // The first split: all keys leave, and `write_first_sequencer` adds the rows.
            None if self.right_hand.is_some() => {
                (MovedKeys::Out(Bytes::new(), right_hand), Vec::new())
            }
            None => return Err(impossible()),
        };
        Ok(mvcc::SplitOrMerge { applied, span_version: self.span.version, meta, keys })
    }
}

/// Writes the rows that turn the only range of a keyspace into the sequencer of `right_hand`, in key order. It keeps only one lease in
/// memory at a time.
#[cfg_attr(feature = "broken", broken::variants)]
fn write_first_sequencer(
    view: &View,
    right_hand: &DataSpan,
    recoveries: u64,
    write: WriteRow<'_>,
) -> Result<(), EngineError> {
    let layout = Layout::new(vec![right_hand.clone()]).map_err(corrupted)?.with_version(1);
    write(rows::layout_row(&layout))?;
    let keys = view.live_keys();
    let mut totals = Totals {
        keys,
        layout_version: 1,
        last_change: right_hand.version,
        recoveries,
        ..Totals::default()
    };
    let mut write_leased_ranges = |(lease, first, last): (LeaseId, Bytes, Bytes)| {
        let leased_ranges = LeasedRanges::between(&first, &last);
        totals.count_leased_ranges(&LeasedRanges::default(), &leased_ranges);
        write(leased_ranges.row(lease))
    };
    // The rows are sorted by lease and key. This is the latest lease, with its first and its latest key.
    let mut current: Option<(LeaseId, Bytes, Bytes)> = None;
    for row in view.meta_scan(mvcc::attached::PREFIX).map_err(engine_error)? {
        // broken FirstSplitForgetsLeasedRanges: break;
        let (row, _) = row.map_err(engine_error)?;
        let Some((lease, key)) = mvcc::attached::parse(&row) else { continue };
        let key = row.slice_ref(key);
        if let Some((same, _, last)) = &mut current
            && *same == lease
        {
            *last = key;
        } else if let Some(complete) = current.replace((lease, key.clone(), key)) {
            write_leased_ranges(complete)?;
        }
    }
    if let Some(complete) = current {
        write_leased_ranges(complete)?;
    }
    // The first revision of a keyspace has no changes.
    let revision = if view.revision() > Revision::FIRST { view.revision().0 } else { 0 };
    let compacted = view.compacted().0;
    let row = RangeRow {
        revision,
        compacted,
        protected_revisions: compacted - view.protected_from().0,
        keys,
        span_version: right_hand.version,
        ..RangeRow::default()
    };
    write(rows::range_row(right_hand.id(), &row))?;
    write(rows::totals_row(&totals))
}

fn corrupted(error: Error) -> EngineError {
    EngineError::Corrupted(error.to_string())
}

fn engine_error(error: ReadError) -> EngineError {
    match error {
        ReadError::Engine(error) => error,
        other => corrupted(other.into()),
    }
}

impl<E: Engine> Machine<E> {
    /// On the leader of a keyspace's only range: the write batch of the first split, with the number of the change. Evaluate
    /// nothing more until it is applied. Returns `None` on any other replica.
    ///
    /// Without a `right_hand`, the range drops its keys. It does that if a recovery has lost its first split, and data ranges have the keys.
    /// The keyspace has forked for this number of `recoveries`.
    pub fn first_split(
        &mut self,
        number: u64,
        right_hand: Option<RangeId>,
        recoveries: u64,
    ) -> Option<Bytes> {
        let (Role::Whole, Some(leading)) = (&self.role, &mut self.leading) else { return None };
        let span = DataSpan {
            id: right_hand.unwrap_or(PLACEHOLDER).0,
            version: number,
            ..DataSpan::default()
        };
        let split_or_merge =
            SplitOrMerge { right_hand: Some(span.clone()), span, merged: None, recoveries };
        let preamble =
            Preamble { split_or_merge: Some(Box::new(split_or_merge)), ..Preamble::default() };
        Some(leading.propose(WriteBatch::of_resolution(leading.term, preamble)))
    }

    /// What the next entry does to the span. Such an entry needs [`Machine::begin_split_or_merge`] instead of [`Machine::apply`].
    ///
    /// # Errors
    /// If the entry is invalid. The node must stop.
    pub fn split_or_merge_in(
        &self,
        id: WriteId,
        write_batch: &Bytes,
    ) -> Result<Option<Box<SplitOrMerge>>, MalformedWriteBatch> {
        let is_possible = match &self.role {
            Role::Whole => true,
            Role::Sequencer(_) => false,
            Role::Data(data) => data.is_split_or_merged_by(id),
        };
        if !is_possible {
            return Ok(None);
        }
        Ok(WriteBatch::preamble_of(write_batch)?.and_then(|preamble| preamble.split_or_merge))
    }

    /// Completes [`Machine::begin_split_or_merge`]. Returns `None` if a snapshot has replaced the state meanwhile.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn end_split_or_merge(
        &mut self,
        now: Duration,
        done: Done,
    ) -> Result<Option<(Applied, Retired)>, Error> {
        let Some(retired) = self.state.split_or_merge_written(done) else { return Ok(None) };
        let id = WriteId::from(self.applied());
        let mut applied = Applied::default();
        match (DataSpan::of(&self.view())?, &mut self.role) {
            (Some(span), Role::Data(data)) => {
                data.span = span.into();
                applied.decision = data.take_decision(id);
            }
            _ => {
                self.read_role()?;
                assert!(
                    !matches!(self.role, Role::Whole),
                    "P1: the first split ends a whole range"
                );
            }
        }
        self.entry_applied(now, id.term, &applied);
        Ok(Some((applied, retired)))
    }
}

impl<E: Engine> Machine<Partition<E>> {
    /// Returns a function that applies the next entry on another thread. `right_hand` is where the keys go, if this node needs them.
    /// Returns `None` if the state has an engine job, or needs a memtable flush first.
    pub fn begin_split_or_merge(
        &mut self,
        id: WriteId,
        split_or_merge: SplitOrMerge,
        right_hand: Option<RightHand>,
    ) -> Option<impl Fn() -> Result<Done, EngineError> + use<E>> {
        let split_merge_writer = self.state.split_merge_writer()?;
        let applied = AppliedMark { index: id.index, term: id.term };
        Some(move || {
            let view = split_merge_writer.view();
            let changes =
                split_or_merge.changes(view, applied, right_hand.clone()).map_err(corrupted)?;
            match &split_or_merge.right_hand {
                Some(right_hand) if DataSpan::of(view).map_err(corrupted)?.is_none() => {
                    split_merge_writer.run_with(&changes, &|write| {
                        write_first_sequencer(view, right_hand, split_or_merge.recoveries, write)
                    })
                }
                _ => split_merge_writer.run(&changes),
            }
        })
    }
}
