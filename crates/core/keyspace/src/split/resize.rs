//! Splits and merges (P3 to P6). Both *resize* a range: its end changes, and its start never does.
//!
//! The catalog plans one [`LayoutChange`] at a time, and the coordinator of the root runs it as a transaction. Take range A with the
//! keys `[a, z)`, and the change number 7, which splits it at `n`:
//!
//! 1. A commits a part with a [`Resize`] to `[a, n)`, and evaluates nothing more until it is applied.
//! 2. The root accepts the part. The same entry gives the layout the *heir* B with `[n, z)`. Both spans have the version 7.
//! 3. Each replica of A applies the part, which gives the blank replica of B on its node the keys.
//!
//! A merge of B into A is a series of transactions with two parts, in which A commits the keys of B ([`merging`](super::merging)). With
//! the last one, the root removes B, which never learns the decision about its part, and so never writes again.
//!
//! The *first split* has no root yet. The only range commits a [`Resize`] that gives all keys to the heir, and becomes the root.
//!
//! INVARIANT: Subrequests and queries name the version of a span. A replica with a later version refuses them, and one with an earlier
//! version waits.

use std::time::Duration;

use bytes::Bytes;
use mvcc::engine::partition::Partition;
use mvcc::engine::{Engine, EngineError};
use mvcc::{
    AppliedMark, Done, Heir, KeySpan, LeaseId, MovedKeys, ReadError, Retired, Revision, View,
    WriteRow,
};
use prost::Message;

use super::RangeId;
use super::merging::Contents;
use super::{DataSpan, Holders, Layout, Preamble, RangeRow, Role, Totals, WriteId, rows};
use crate::error::Error;
use crate::kv::write_batch::{MalformedWriteBatch, WriteBatch};
use crate::machine::{Applied, Machine};

/// A layout must cover all keys. So a first split without an heir writes a span with this id, which no range has.
const PLACEHOLDER: RangeId = RangeId(0);

/// A split or a merge.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LayoutChange {
    /// Increases with each change in the keyspace. It becomes the [version](DataSpan::version) of the resized spans.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The id of the range before the boundary. In the first split, this is the future root.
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
pub struct Resize {
    /// The new span. In the first split, only its version counts.
    #[prost(message, required, tag = "1")]
    pub(super) span: DataSpan,
    /// The range that receives the keys after the new span.
    #[prost(message, optional, tag = "2")]
    pub heir: Option<DataSpan>,
    /// The keys of a step of a merge. They remain staged unless the span grows.
    #[prost(message, optional, tag = "3")]
    pub(super) merged: Option<Contents>,
    /// In the first split: the recoveries after which the keyspace has forked. Its new root owes nothing for them.
    #[prost(uint64, tag = "4")]
    pub(super) recoveries: u64,
}

impl Resize {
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
    pub fn heir_id(&self) -> Option<RangeId> {
        self.heir.as_ref().map(DataSpan::id).filter(|&id| id != PLACEHOLDER)
    }

    /// What happens to the keys of a data range with the span `old` and the state `view`. `None` if this is impossible.
    pub(super) fn moved_keys(
        &self,
        old: &DataSpan,
        view: &View,
        heir: Option<Heir>,
    ) -> Option<MovedKeys> {
        let new = &self.span;
        if old.id != new.id || old.start != new.start || new.keys().is_empty() {
            return None;
        }
        let shrinks = !new.end.is_empty() && old.keys().contains(&new.end);
        if shrinks {
            return Some(MovedKeys::Out(new.end.clone(), heir));
        }
        if self.heir.is_some() {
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
        heir: Option<Heir>,
    ) -> Result<mvcc::Resize, Error> {
        let impossible = || Error::Storage("an entry has an impossible span".into());
        let heir = heir.zip(self.heir.as_ref()).map(|(mut heir, span)| {
            heir.meta.push(rows::span_row(span));
            heir.meta.sort();
            heir
        });
        let (keys, meta) = match DataSpan::of(view)? {
            Some(old) => (
                self.moved_keys(&old, view, heir).ok_or_else(impossible)?,
                vec![rows::span_row(&self.span)],
            ),
            // The first split: all keys leave, and `write_first_root` adds the rows.
            None if self.heir.is_some() => (MovedKeys::Out(Bytes::new(), heir), Vec::new()),
            None => return Err(impossible()),
        };
        Ok(mvcc::Resize { applied, span_version: self.span.version, meta, keys })
    }
}

/// Writes the rows that turn the only range of a keyspace into the root of `heir`, in key order. It keeps one lease in memory.
#[cfg_attr(feature = "broken", broken::variants)]
fn write_first_root(
    view: &View,
    heir: &DataSpan,
    recoveries: u64,
    write: WriteRow<'_>,
) -> Result<(), EngineError> {
    let keys = view.live_keys();
    let mut totals = Totals {
        keys,
        layout_version: 1,
        last_change: heir.version,
        recoveries,
        ..Totals::default()
    };
    let mut write_holders = |(lease, first, last): (LeaseId, Bytes, Bytes)| {
        let holders = Holders::between(&first, &last);
        totals.count_holders(&Holders::default(), &holders);
        write(holders.row(lease))
    };
    // The rows are sorted by lease and key. This is the latest lease, with its first and its latest key.
    let mut current: Option<(LeaseId, Bytes, Bytes)> = None;
    for row in view.meta_scan(mvcc::attached::PREFIX).map_err(engine_error)? {
        // broken FirstSplitForgetsHolders: break;
        let (row, _) = row.map_err(engine_error)?;
        let Some((lease, key)) = mvcc::attached::parse(&row) else { continue };
        let key = row.slice_ref(key);
        if let Some((same, _, last)) = &mut current
            && *same == lease
        {
            *last = key;
        } else if let Some(complete) = current.replace((lease, key.clone(), key)) {
            write_holders(complete)?;
        }
    }
    if let Some(complete) = current {
        write_holders(complete)?;
    }
    // The first revision of a keyspace has no changes.
    let revision = if view.revision() > Revision::FIRST { view.revision().0 } else { 0 };
    let compacted = view.compacted().0;
    let row = RangeRow {
        revision,
        compacted,
        kept_revisions: compacted - view.kept().0,
        keys,
        span_version: heir.version,
        ..RangeRow::default()
    };
    let layout = Layout::new(vec![heir.clone()]).map_err(corrupted)?.with_version(1);
    write(rows::layout_row(&layout))?;
    write(rows::range_row(heir.id(), &row))?;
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
    /// Without an `heir`, the range drops its keys. It does that if a recovery has lost its first split, and data ranges have the keys.
    /// The keyspace has forked for this number of `recoveries`.
    pub fn first_split(
        &mut self,
        number: u64,
        heir: Option<RangeId>,
        recoveries: u64,
    ) -> Option<Bytes> {
        let (Role::Whole, Some(leading)) = (&self.role, &mut self.leading) else { return None };
        let span =
            DataSpan { id: heir.unwrap_or(PLACEHOLDER).0, version: number, ..DataSpan::default() };
        let resize = Resize { heir: Some(span.clone()), span, merged: None, recoveries };
        let preamble = Preamble { resize: Some(Box::new(resize)), ..Preamble::default() };
        Some(leading.propose(WriteBatch::of_note(leading.term, preamble)))
    }

    /// What the next entry does to the span. Such an entry needs [`Machine::begin_resize`] instead of [`Machine::apply`].
    ///
    /// # Errors
    /// If the entry is invalid. The node must stop.
    pub fn resize_in(
        &self,
        id: WriteId,
        write_batch: &Bytes,
    ) -> Result<Option<Box<Resize>>, MalformedWriteBatch> {
        let is_possible = match &self.role {
            Role::Whole => true,
            Role::Root(_) => false,
            Role::Data(data) => data.is_resized_by(id),
        };
        if !is_possible {
            return Ok(None);
        }
        Ok(WriteBatch::preamble_of(write_batch)?.and_then(|preamble| preamble.resize))
    }

    /// Completes [`Machine::begin_resize`]. Returns `None` if a snapshot has replaced the state meanwhile.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn end_resize(
        &mut self,
        now: Duration,
        done: Done,
    ) -> Result<Option<(Applied, Retired)>, Error> {
        let Some(retired) = self.state.resized(done) else { return Ok(None) };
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
    /// The work for another thread that applies the next entry. `heir` is where the keys go, if this node needs them. Returns `None`
    /// if the state has a job, or needs a checkpoint first.
    pub fn begin_resize(
        &mut self,
        id: WriteId,
        resize: Resize,
        heir: Option<Heir>,
    ) -> Option<impl Fn() -> Result<Done, EngineError> + use<E>> {
        let resizer = self.state.resizer()?;
        let applied = AppliedMark { index: id.index, term: id.term };
        Some(move || {
            let view = resizer.view();
            let changes = resize.changes(view, applied, heir.clone()).map_err(corrupted)?;
            match &resize.heir {
                Some(heir) if DataSpan::of(view).map_err(corrupted)?.is_none() => resizer
                    .run_with(&changes, &|write| {
                        write_first_root(view, heir, resize.recoveries, write)
                    }),
                _ => resizer.run(&changes),
            }
        })
    }
}
