//! Which keys a lease may have (W3, T5).
//!
//! The sequencer has one row for each lease with keys. The row has spans instead of the ids of ranges, so that a split or a merge
//! need not change the row of each lease. The *ranges with leased keys* are those that overlap these spans.
//!
//! A row may cover more than is needed: the additional ranges take part in a revocation, and find no keys. So a row that becomes
//! too long joins its spans in pairs. For example, `[a, b) [c, d) [e, f)` becomes `[a, d) [e, f)`.
//!
//! INVARIANT: A row never loses a key, and has at most [`LEASED_RANGES_BYTES_MAX`] bytes or a single span.

use bytes::Bytes;
use mvcc::{KeySpan, LeaseId, SpanSet};
use prost::Message;

use super::{DataSpan, rows};
use crate::error::Error;
use crate::kv::draft::Draft;
use crate::restore::Row;

/// The maximum size of a row. The sequencer writes it again whenever a further range gets a key of the lease.
pub(crate) const LEASED_RANGES_BYTES_MAX: usize = 2 << 10;

/// A boundary between ranges has at most this length. So the rest of a longer key does not change its range.
const BOUNDARY_BYTES_MAX: usize = 512;

/// The spans that may have keys of one lease. They are in key order, and do not touch each other.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct LeasedRanges {
    #[prost(message, repeated, tag = "1")]
    spans: Vec<DataSpan>,
}

impl LeasedRanges {
    /// The row of a lease in a sequencer. It is empty if the lease has never had a key.
    pub(crate) fn of(sequencer: &Draft<'_>, lease: LeaseId) -> Result<Self, Error> {
        rows::read(sequencer, &rows::leased_ranges_key(lease))
    }

    /// The row for a lease whose keys all lie between `first` and `last`, both included.
    pub(crate) fn between(first: &[u8], last: &[u8]) -> Self {
        let around = |key: &[u8]| match key.get(..BOUNDARY_BYTES_MAX) {
            Some(prefix) => KeySpan::prefix(prefix),
            None => KeySpan::one(key),
        };
        Self::default().with([KeySpan { start: around(first).start, end: around(last).end }])
    }

    pub(crate) fn spans(&self) -> impl ExactSizeIterator<Item = KeySpan> {
        self.spans.iter().map(DataSpan::keys)
    }

    /// These spans together with more spans, in any order.
    pub(crate) fn with(&self, more: impl IntoIterator<Item = KeySpan>) -> Self {
        let mut all = SpanSet::default();
        for span in self.spans().chain(more) {
            all.insert(&span);
        }
        let span = |start: Bytes, end: Bytes| DataSpan { start, end, ..DataSpan::default() };
        let spans = all.spans().map(|keys| span(keys.start, keys.end.unwrap_or_default()));
        let mut leased_ranges = Self { spans: spans.collect() };
        while leased_ranges.spans.len() > 1 && leased_ranges.encoded_len() > LEASED_RANGES_BYTES_MAX
        {
            let join =
                |pair: &[DataSpan]| span(pair[0].start.clone(), pair[pair.len() - 1].end.clone());
            leased_ranges.spans = leased_ranges.spans.chunks(2).map(join).collect();
        }
        leased_ranges
    }

    /// Whether [`LeasedRanges::with`] could have returned this value.
    pub(crate) fn is_valid(&self) -> bool {
        self.encoded_len() <= LEASED_RANGES_BYTES_MAX && self.with([]) == *self
    }

    pub(crate) fn row(&self, lease: LeaseId) -> Row {
        (rows::leased_ranges_key(lease), self.encode_to_vec().into())
    }
}

/// The spans that may have keys of any of these leases, in key order.
pub(crate) fn spans_of<'a>(
    sequencer: &Draft<'_>,
    leases: impl IntoIterator<Item = &'a i64>,
) -> Result<Vec<KeySpan>, Error> {
    let mut all = SpanSet::default();
    for &id in leases {
        for span in LeasedRanges::of(sequencer, LeaseId(id))?.spans() {
            all.insert(&span);
        }
    }
    Ok(all.spans().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn boundary(number: usize, bytes: usize) -> Bytes {
        format!("{number:0bytes$}").into()
    }

    #[test]
    fn a_row_stays_short_and_loses_no_key() {
        for bytes in [4, 100, BOUNDARY_BYTES_MAX] {
            let range = |number| KeySpan::new(boundary(number, bytes), boundary(number + 1, bytes));
            let mut leased_ranges = LeasedRanges::default();
            let mut added = Vec::new();
            for step in 0..200 {
                added.push(range(step * 74 % 1000));
                leased_ranges = leased_ranges.with(added.last().cloned());
                assert!(leased_ranges.is_valid(), "{} bytes", leased_ranges.encoded_len());
            }
            for span in added {
                assert!(
                    leased_ranges
                        .spans
                        .iter()
                        .any(|one| one.covers(&span.start, span.end.as_deref()))
                );
            }
        }
    }

    #[test]
    fn a_few_ranges_are_recorded_exactly() {
        let ranges =
            [0, 2, 4].map(|number| KeySpan::new(boundary(number, 100), boundary(number + 1, 100)));
        assert!(LeasedRanges::default().with(ranges.clone()).spans().eq(ranges));
    }

    #[test]
    fn long_keys_make_a_short_row() {
        let first = boundary(1, 60_000);
        let last = [&[0xff; 600][..], b"z"].concat();
        let leased_ranges = LeasedRanges::between(&first, &last);
        assert!(leased_ranges.is_valid());
        assert!(leased_ranges.spans().all(|span| span.contains(&first) && span.contains(&last)));
    }
}
