//! Which data range has which keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::{KeySpan, View};
use prost::Message;

use super::RangeId;
use super::{LayoutChange, Totals, leased_ranges, rows};
use crate::error::Error;
use crate::kv::draft::Draft;

/// A data range and its keys.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DataSpan {
    /// The id of the range.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The first key. Empty in the first range.
    #[prost(bytes = "bytes", tag = "2")]
    pub start: Bytes,
    /// The first key after the span. Empty in the last range.
    #[prost(bytes = "bytes", tag = "3")]
    pub end: Bytes,
    /// The number of the last [change](LayoutChange) of the span, or 0.
    #[prost(uint64, tag = "4")]
    pub version: u64,
}

impl DataSpan {
    /// The span of the data range that a view shows. `None` for other ranges.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn of(view: &View) -> Result<Option<Self>, Error> {
        view.meta_get(rows::SPAN)?.map(rows::decode).transpose()
    }

    /// The id of the range.
    #[must_use]
    pub fn id(&self) -> RangeId {
        RangeId(self.id)
    }

    /// The keys.
    #[must_use]
    pub fn keys(&self) -> KeySpan {
        let end = Some(self.end.clone()).filter(|end| !end.is_empty());
        KeySpan { start: self.start.clone(), end }
    }

    /// Whether it has all keys from `start` to `end`. An empty span must begin in it.
    pub(super) fn covers(&self, start: &[u8], end: Option<&[u8]>) -> bool {
        self.start <= start
            && (self.end.is_empty() || (start < self.end && end.is_some_and(|end| end <= self.end)))
    }
}

/// The data ranges of a keyspace. They contain each key exactly once.
///
/// The *place* of a range is its index in [`Layout::ranges`]. Unlike an id, a place is valid only in one layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    ranges: Vec<DataSpan>,
    /// The position of each id in `ranges`.
    places: BTreeMap<RangeId, usize>,
    /// See [`Totals::layout_version`].
    pub(super) version: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct LayoutRow {
    #[prost(message, repeated, tag = "1")]
    pub(super) ranges: Vec<DataSpan>,
    #[prost(uint64, tag = "2")]
    pub(super) version: u64,
}

impl Layout {
    /// Checks the spans, which must be in key order.
    ///
    /// # Errors
    /// [`Error::Storage`] if they overlap, or leave out a key.
    pub fn new(ranges: Vec<DataSpan>) -> Result<Self, Error> {
        let is_valid = ranges.first().is_some_and(|first| first.start.is_empty())
            && ranges.last().is_some_and(|last| last.end.is_empty())
            && ranges.windows(2).all(|two| two[0].start < two[0].end && two[0].end == two[1].start);
        if !is_valid {
            return Err(Error::Storage("the ranges do not cover their keyspace".into()));
        }
        let places = ranges.iter().enumerate().map(|(place, range)| (range.id(), place)).collect();
        Ok(Self { ranges, places, version: 0 })
    }

    pub(crate) fn with_version(self, version: u64) -> Self {
        Self { version, ..self }
    }

    pub(crate) fn decode(row: Bytes) -> Result<Self, Error> {
        let LayoutRow { ranges, version } = rows::decode(row)?;
        Ok(Self::new(ranges)?.with_version(version))
    }

    /// The layout in the view of a sequencer. `None` for other ranges. This takes linear time, so keep the result.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn of(view: &View) -> Result<Option<Self>, Error> {
        view.meta_get(rows::LAYOUT)?.map(Self::decode).transpose()
    }

    /// The layout in another view of the same sequencer, if it differs from this one. Otherwise this takes constant time.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn replaced_in(&self, sequencer: &View) -> Result<Option<Self>, Error> {
        if Totals::of(sequencer)?.layout_version == self.version {
            Ok(None)
        } else {
            Self::of(sequencer)
        }
    }

    /// The layout after the proposals in flight.
    pub(super) fn latest(
        self: &Arc<Self>,
        sequencer: &Draft<'_>,
        totals: &Totals,
    ) -> Result<Arc<Self>, Error> {
        if totals.layout_version == self.version {
            return Ok(Arc::clone(self));
        }
        Self::decode(sequencer.meta_get(rows::LAYOUT)?.unwrap_or_default()).map(Arc::new)
    }

    /// The layout after a change. `None` if the change does not fit.
    #[must_use]
    pub fn after(&self, change: &LayoutChange) -> Option<Self> {
        let left = *self.places.get(&change.left())?;
        let mut ranges = self.ranges.clone();
        match self.places.get(&change.right()) {
            // A merge: the left range extends over its neighbour.
            Some(&right) if change.is_merge && right == left + 1 => {
                ranges[left].end = ranges.remove(right).end;
            }
            // A split: the right-hand range takes the keys from the boundary on.
            None if !change.is_merge => {
                let start = change.key.clone();
                let end = std::mem::replace(&mut ranges[left].end, start.clone());
                ranges.insert(
                    left + 1,
                    DataSpan { id: change.right, start, end, version: change.number },
                );
            }
            _ => return None,
        }
        ranges[left].version = change.number;
        // This fails if the boundary is not inside the left range.
        Self::new(ranges).ok()
    }

    /// The range with this id.
    #[must_use]
    pub fn range(&self, id: RangeId) -> Option<&DataSpan> {
        self.places.get(&id).map(|&place| &self.ranges[place])
    }

    /// The ids of the ranges that may have keys of any of these leases, in ascending order.
    pub(super) fn leased_ranges<'a>(
        &self,
        sequencer: &Draft<'_>,
        leases: impl IntoIterator<Item = &'a i64>,
    ) -> Result<Vec<RangeId>, Error> {
        let leased_spans = leased_ranges::spans_of(sequencer, leases)?;
        let mut ids: Vec<_> =
            leased_spans.iter().flat_map(|span| self.overlapping(span)).map(DataSpan::id).collect();
        ids.sort_unstable();
        ids.dedup();
        Ok(ids)
    }

    /// All data ranges, in key order. There is at least one.
    #[must_use]
    pub fn ranges(&self) -> &[DataSpan] {
        &self.ranges
    }

    /// The range that has a key.
    #[must_use]
    pub fn locate(&self, key: &[u8]) -> &DataSpan {
        &self.ranges[self.place(key)]
    }

    /// The ranges that have keys of a span, in key order. For an empty span, this is the range of its start.
    #[must_use]
    pub fn overlapping(&self, span: &KeySpan) -> &[DataSpan] {
        &self.ranges[self.places_up_to(&span.start, span.end.as_deref())]
    }

    /// The positions in [`Layout::ranges`] for the `key` and the `range_end` of a request.
    pub(super) fn places(&self, key: &[u8], range_end: &[u8]) -> std::ops::Range<usize> {
        self.places_up_to(key, Some(range_end).filter(|end| *end != [0]))
    }

    /// The positions of the [overlapping](Self::overlapping) ranges.
    #[must_use]
    pub fn places_of(&self, span: &KeySpan) -> std::ops::Range<usize> {
        self.places_up_to(&span.start, span.end.as_deref())
    }

    fn places_up_to(&self, start: &[u8], end: Option<&[u8]>) -> std::ops::Range<usize> {
        let first = self.place(start);
        let later = &self.ranges[first + 1..];
        first..first + 1 + later.partition_point(|range| end.is_none_or(|end| range.start < end))
    }

    fn place(&self, key: &[u8]) -> usize {
        self.ranges.partition_point(|range| range.start <= key) - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(spans: &[(&'static str, &'static str)]) -> Result<Layout, Error> {
        let span = |(id, &(start, end)): (u64, &(&'static str, &'static str))| DataSpan {
            id,
            start: start.into(),
            end: end.into(),
            version: 0,
        };
        Layout::new((0..).zip(spans).map(span).collect())
    }

    #[test]
    fn a_boundary_belongs_to_the_range_after_it() {
        let layout = layout(&[("", "g"), ("g", "n"), ("n", "")]).unwrap();
        assert_eq!(["", "f", "g", "n"].map(|key| layout.locate(key.as_bytes()).id), [0, 0, 1, 2]);
        assert_eq!(layout.places(b"a", b"g"), 0..1);
        assert_eq!(layout.places(b"a", b"g\0"), 0..2);
        assert_eq!(layout.places(b"g", b"\0"), 1..3);
        assert_eq!(layout.places(b"h", b""), 1..2);
        assert_eq!(layout.places(b"z", b"a"), 2..3);
    }

    #[test]
    fn spans_must_cover_each_key_once() {
        for spans in
            [&[][..], &[("a", "")], &[("", "a")], &[("", "a"), ("b", "")], &[("", ""), ("", "")]]
        {
            assert!(layout(spans).is_err(), "{spans:?}");
        }
    }
}
