//! Which data range has which keys.

use bytes::Bytes;
use mvcc::{KeySpan, View};
use prost::Message;

use super::rows;
use crate::error::Error;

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
}

impl DataSpan {
    /// The span of the data range that a view shows. `None` for other ranges.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn of(view: &View) -> Result<Option<Self>, Error> {
        view.meta_get(rows::SPAN)?.map(rows::decode).transpose()
    }

    /// The keys.
    #[must_use]
    pub fn keys(&self) -> KeySpan {
        let end = Some(self.end.clone()).filter(|end| !end.is_empty());
        KeySpan { start: self.start.clone(), end }
    }
}

/// The data ranges of a keyspace. They contain each key exactly once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    ranges: Vec<DataSpan>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct LayoutRow {
    #[prost(message, repeated, tag = "1")]
    pub(super) ranges: Vec<DataSpan>,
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
        let invalid = || Error::Storage("the ranges do not cover their keyspace".into());
        is_valid.then_some(Self { ranges }).ok_or_else(invalid)
    }

    /// The layout in the view of a root. `None` for other ranges. This takes linear time, so keep the result.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn of(view: &View) -> Result<Option<Self>, Error> {
        let decode = |row| Self::new(rows::decode::<LayoutRow>(row)?.ranges);
        view.meta_get(rows::LAYOUT)?.map(decode).transpose()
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
    pub(crate) fn places_of(&self, span: &KeySpan) -> std::ops::Range<usize> {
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
