//! Methods of revisions and spans of keys, and sets of spans.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use crate::types::{KeySpan, Revision};

impl Revision {
    /// The revision of an empty store.
    pub const FIRST: Self = Self(1);

    /// The revision after this one.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// The revision before this one.
    #[must_use]
    pub fn previous(self) -> Self {
        Self(self.0 - 1)
    }
}

impl std::fmt::Display for Revision {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl KeySpan {
    /// All keys.
    #[must_use]
    pub fn all() -> Self {
        Self { start: Bytes::new(), end: None }
    }

    /// `start <= key < end`.
    #[must_use]
    pub fn new(start: Bytes, end: Bytes) -> Self {
        Self { start, end: Some(end) }
    }

    /// Exactly one key.
    #[must_use]
    pub fn one(key: &[u8]) -> Self {
        let end = [key, &[0]].concat();
        Self { start: Bytes::copy_from_slice(key), end: Some(end.into()) }
    }

    /// Every key that begins with `prefix`.
    #[must_use]
    pub fn prefix(prefix: &[u8]) -> Self {
        let end = prefix.iter().rposition(|&byte| byte != 0xff).map(|last| {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            Bytes::from(end)
        });
        Self { start: Bytes::copy_from_slice(prefix), end }
    }

    /// Whether `key` lies in the span.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.start <= key && self.is_before_end(key)
    }

    /// Whether no key can lie in the span.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    pub(crate) fn is_before_end(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_none_or(|end| key < end)
    }

    /// The part from `start` on. It may be empty.
    pub(crate) fn from(&self, start: &Bytes) -> Self {
        Self { start: start.max(&self.start).clone(), end: self.end.clone() }
    }
}

/// A union of spans. An insertion and a lookup take logarithmic time.
#[derive(Clone, Debug, Default)]
pub struct SpanSet {
    /// The start and the end of each span. They are not empty, and do not touch each other.
    spans: BTreeMap<Bytes, Option<Bytes>>,
}

impl SpanSet {
    /// Adds a span. Returns the parts of it that were not in the set, in key order.
    pub fn insert(&mut self, span: &KeySpan) -> Vec<KeySpan> {
        let mut added = Vec::new();
        if span.is_empty() {
            return added;
        }
        let reaches = |end: &Option<Bytes>, key: &Bytes| end.as_ref().is_none_or(|end| end >= key);
        let before = self.last_up_to(&span.start).filter(|(_, end)| reaches(end, &span.start));
        let first = before.map_or(&span.start, |(start, _)| start).clone();
        let (mut from, mut last) = (Some(span.start.clone()), span.end.clone());
        while let Some((start, _)) = self.spans.range::<Bytes, _>(&first..).next()
            && reaches(&span.end, start)
            && let Some((start, end)) = self.spans.remove_entry(&start.clone())
        {
            added.extend(from.map(|from| KeySpan::new(from, start)));
            last = last.zip(end.clone()).map(|(one, other)| one.max(other));
            from = end;
        }
        added.extend(from.map(|start| KeySpan { start, end: span.end.clone() }));
        added.retain(|span| !span.is_empty());
        self.spans.insert(first, last);
        added
    }

    /// Whether one of the spans contains `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.last_up_to(key).is_some_and(|(_, end)| end.as_ref().is_none_or(|end| key < end))
    }

    /// The union as spans that do not touch each other, in key order.
    pub fn spans(&self) -> impl Iterator<Item = KeySpan> {
        self.spans.iter().map(|(start, end)| KeySpan { start: start.clone(), end: end.clone() })
    }

    fn last_up_to(&self, key: &[u8]) -> Option<(&Bytes, &Option<Bytes>)> {
        self.spans.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_prefix_span_follows_its_last_key() {
        assert_eq!(KeySpan::prefix(b"ab").end, Some(Bytes::from_static(b"ac")));
        assert_eq!(KeySpan::prefix(b"a\xff\xff").end, Some(Bytes::from_static(b"b")));
        assert_eq!(KeySpan::prefix(b"\xff").end, None);
        assert_eq!(KeySpan::prefix(b""), KeySpan::all());
    }

    #[test]
    fn the_span_of_one_key_contains_only_that_key() {
        let span = KeySpan::one(b"k");
        assert!(span.contains(b"k") && !span.contains(b"k\0") && !span.contains(b"j\xff"));
        assert!(!span.is_empty());
        assert!(KeySpan::new(Bytes::from_static(b"b"), Bytes::from_static(b"b")).is_empty());
    }
}
