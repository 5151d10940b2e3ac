//! The rows of the meta table that only split keyspaces have.
//!
//! | key | in | value |
//! |---|---|---|
//! | `split/leased/` lease | sequencer | the spans that may have keys of the lease |
//! | `split/layout` | sequencer | the [`Layout`] |
//! | `split/range/` id | sequencer | a [`RangeRow`]; absent before the first report of the range |
//! | `split/span` | data range | its [`DataSpan`] |
//! | `split/totals` | sequencer | the [`Totals`] |

use bytes::Bytes;
use mvcc::{LeaseId, Revision, View};
use prost::Message;

use super::RangeId;
use super::layout::LayoutRow;
use super::messages::RangeState;
use super::{DataSpan, Decisions, Layout, LeasedRanges, WriteId};
use crate::error::Error;
use crate::kv::draft::Draft;
use crate::restore::Row;

/// The prefix of all these rows.
pub const PREFIX: &[u8] = b"split/";
pub(crate) const LEASED_RANGES: &[u8] = b"split/leased/";
pub(crate) const LAYOUT: &[u8] = b"split/layout";
pub(crate) const RANGES: &[u8] = b"split/range/";
pub(crate) const SPAN: &[u8] = b"split/span";
pub(crate) const TOTALS: &[u8] = b"split/totals";

/// What the sequencer knows about a data range.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RangeRow {
    /// The last revision that has changed keys of the range, or 0. A replica with this revision has all its changes.
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// The size that the leader of the range has last reported, in bytes.
    #[prost(uint64, tag = "2")]
    pub size_bytes: u64,
    /// The number of keys in that report.
    #[prost(uint64, tag = "3")]
    pub keys: u64,
    /// The compacted revision in that report.
    #[prost(int64, tag = "4")]
    pub compacted: i64,
    /// The epoch of the range is the sum of this number and [`Totals::epoch`].
    #[prost(uint64, tag = "5")]
    pub epoch: u64,
    /// All writes up to this one are decided.
    #[prost(message, required, tag = "6")]
    pub decided: WriteId,
    /// The decisions that are not known to be in the log of the range.
    #[prost(message, required, tag = "7")]
    pub unrecorded: Decisions,
    /// Whether the replicas of the range differ, and no majority has the same data.
    #[prost(bool, tag = "8")]
    pub is_unclear: bool,
    /// The [version](DataSpan::version) of its span in the layout.
    #[prost(uint64, tag = "9")]
    pub span_version: u64,
    /// The number of revisions before `compacted` that the range [keeps](mvcc::protected) for a backup.
    #[prost(int64, tag = "10")]
    pub protected_revisions: i64,
    /// Their size, which is not part of `size_bytes`.
    #[prost(uint64, tag = "11")]
    pub protected_bytes: u64,
}

/// What the sequencer knows about all data ranges together.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Totals {
    /// The sum of [`RangeRow::size_bytes`].
    #[prost(uint64, tag = "1")]
    pub size_bytes: u64,
    /// The sum of [`RangeRow::keys`].
    #[prost(uint64, tag = "2")]
    pub keys: u64,
    /// Increases when users or alarms change.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// The number of recoveries of the keyspace after which the sequencer has brought the ranges to one revision.
    #[prost(uint64, tag = "4")]
    pub recoveries: u64,
    /// Increases when the [`Layout`] changes.
    #[prost(uint64, tag = "5")]
    pub layout_version: u64,
    /// The number of the last [change](super::LayoutChange) that the sequencer has accepted or refused.
    #[prost(uint64, tag = "6")]
    pub last_change: u64,
    /// The size of the rows that list the ranges with leased keys, in bytes. Writes to data ranges add these rows, so they count for the
    /// quota.
    #[prost(uint64, tag = "7")]
    pub leased_ranges_bytes: u64,
    /// The number of recoveries after which the sequencer has bumped the revision alone, because a range could not take part.
    #[prost(uint64, tag = "8")]
    pub announced_recoveries: u64,
}

impl RangeRow {
    /// The row of a data range in the view of its sequencer.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn of(sequencer: &View, range: RangeId) -> Result<Self, Error> {
        decode(sequencer.meta_get(&range_key(range))?.unwrap_or_default())
    }

    /// The current epoch of the range. It has two summands, so that a change of users need not write the row of each range.
    pub(super) fn epoch_with(&self, totals: &Totals) -> u64 {
        self.epoch.wrapping_add(totals.epoch)
    }

    /// The oldest revision that the range has on disk.
    #[must_use]
    pub fn protected_from(&self) -> i64 {
        self.compacted.saturating_sub(self.protected_revisions)
    }

    /// Whether the range has history that the compaction of its sequencer hides or removes.
    #[must_use]
    pub fn needs_compaction(&self, sequencer: &View) -> bool {
        let lags = |own: i64, goal: Revision| own <= self.revision && own < goal.0;
        self.revision > 0
            && (lags(self.compacted, sequencer.compacted())
                || lags(self.protected_from(), sequencer.protected_from()))
    }

    /// This row after a report.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn updated(&self, state: &RangeState) -> Self {
        let RangeState { revision, compacted, size_bytes, keys, recorded, is_unclear, .. } = *state;
        // The sequencer may forget only the decisions that the log of the range has (W7).

        // broken ForgetsUnrecordedDecisions: let recorded = self.decided;
        let unrecorded = self.unrecorded.beyond(recorded);
        // The range knows a later change than the sequencer only after a recovery. A compaction increases its revision without a change.
        let is_of_change = revision > compacted.max(Revision::FIRST.0);
        let revision = if is_of_change { self.revision.max(revision) } else { self.revision };
        Self {
            revision,
            compacted,
            size_bytes,
            keys,
            unrecorded,
            is_unclear,
            protected_revisions: state.protected_revisions,
            protected_bytes: state.protected_bytes,
            ..*self
        }
    }
}

impl Totals {
    /// The number of recoveries after which the sequencer has bumped its revision, alone or with all ranges.
    #[must_use]
    pub fn bumped_recoveries(&self) -> u64 {
        self.recoveries.max(self.announced_recoveries)
    }

    /// The totals in the view of a sequencer. All are 0 in other ranges.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn of(sequencer: &View) -> Result<Self, Error> {
        read(&Draft::new(sequencer, None), TOTALS)
    }

    /// A number that changes with each bump after a recovery.
    pub(crate) fn bumps(&self) -> u64 {
        self.recoveries.wrapping_add(self.announced_recoveries)
    }

    /// Updates `leased_ranges_bytes` after the row of a lease has changed.
    pub(super) fn count_leased_ranges(&mut self, before: &LeasedRanges, after: &LeasedRanges) {
        let others = self.leased_ranges_bytes.saturating_sub(before.encoded_len() as u64);
        self.leased_ranges_bytes = others.saturating_add(after.encoded_len() as u64);
    }
}

pub(crate) fn decode<M: Message + Default>(row: Bytes) -> Result<M, Error> {
    M::decode(row)
        .map_err(|error| Error::Storage(format!("invalid row of a split keyspace: {error}")))
}

/// Reads and decodes a row. A missing row has the default values.
pub(crate) fn read<M: Message + Default>(state: &Draft<'_>, key: &[u8]) -> Result<M, Error> {
    decode(state.meta_get(key)?.unwrap_or_default())
}

/// The reverse of [`range_key`].
pub(crate) fn range_of(key: &[u8]) -> Option<RangeId> {
    let id = key.strip_prefix(RANGES)?.try_into().ok()?;
    Some(RangeId(u64::from_be_bytes(id)))
}

pub(crate) fn range_key(range: RangeId) -> Bytes {
    [RANGES, &range.0.to_be_bytes()].concat().into()
}

/// The reverse of [`leased_ranges_key`].
pub(crate) fn lease_of_leased_ranges(key: &[u8]) -> Option<LeaseId> {
    key.strip_prefix(LEASED_RANGES)?.try_into().ok().map(|id| LeaseId(i64::from_be_bytes(id)))
}

pub(crate) fn leased_ranges_key(lease: LeaseId) -> Bytes {
    [LEASED_RANGES, &lease.0.to_be_bytes()].concat().into()
}

/// The row that makes a state a sequencer.
#[must_use]
pub fn layout_row(layout: &Layout) -> Row {
    let row = LayoutRow { ranges: layout.ranges().to_vec(), version: layout.version };
    (LAYOUT.into(), row.encode_to_vec().into())
}

/// The row that makes a state a data range.
#[must_use]
pub fn span_row(span: &DataSpan) -> Row {
    (SPAN.into(), span.encode_to_vec().into())
}

/// The sequencer's row for a data range.
#[must_use]
pub fn range_row(range: RangeId, row: &RangeRow) -> Row {
    (range_key(range), row.encode_to_vec().into())
}

/// The sequencer's row with the sums of all [`range_row`]s.
#[must_use]
pub fn totals_row(totals: &Totals) -> Row {
    (TOTALS.into(), totals.encode_to_vec().into())
}
