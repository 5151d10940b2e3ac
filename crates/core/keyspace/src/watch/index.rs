//! Finds the topics that want events of a key.

use std::collections::BTreeMap;

use bytes::Bytes;
use mvcc::KeySpan;

use super::interval::IntervalMap;

/// The keys of a watch. Single keys are stored separately, because most watches have one, and looking them up in a map
/// is faster than searching the tree of spans.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Keys {
    One(Bytes),
    Span(KeySpan),
}

impl Keys {
    /// Converts the keys of a request. Without `range_end` it is one key. The `range_end` `\0` means all keys from
    /// `key` on. An empty `key` means the lowest possible key. Returns `None` for a span that cannot contain keys.
    pub(super) fn parse(key: &Bytes, range_end: &Bytes) -> Option<Self> {
        // The bytes of a request would keep the whole buffer of its connection in memory.
        let key = Bytes::copy_from_slice(if key.is_empty() { &[0] } else { key });
        match &range_end[..] {
            [] => Some(Self::One(key)),
            [0] => Some(Self::Span(KeySpan { start: key, end: None })),
            end if *end <= key[..] => None,
            end => Some(Self::Span(KeySpan { start: key, end: Some(Bytes::copy_from_slice(end)) })),
        }
    }

    pub(super) fn span(&self) -> KeySpan {
        match self {
            Self::One(key) => KeySpan::one(key),
            Self::Span(span) => span.clone(),
        }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(one) => one == key,
            Self::Span(span) => span.contains(key),
        }
    }
}

/// A map from [`Keys`] to values. One entry may have several values.
pub(super) struct Index<V> {
    one: BTreeMap<Bytes, Vec<V>>,
    spans: IntervalMap<Vec<V>>,
}

impl<V: Copy + PartialEq> Index<V> {
    pub(super) fn new(seed: u64) -> Self {
        Self { one: BTreeMap::new(), spans: IntervalMap::new(seed) }
    }

    /// The values of an entry.
    pub(super) fn at(&mut self, keys: &Keys) -> &[V] {
        let found = match keys {
            Keys::One(key) => self.one.get(key),
            Keys::Span(span) => self.spans.get_mut(span).map(|values| &*values),
        };
        found.map_or(&[], |values| values)
    }

    pub(super) fn insert(&mut self, keys: &Keys, value: V) {
        match keys {
            Keys::One(key) => self.one.entry(key.clone()).or_default().push(value),
            Keys::Span(span) => match self.spans.get_mut(span) {
                Some(values) => values.push(value),
                None => self.spans.insert(span.clone(), vec![value]),
            },
        }
    }

    /// # Panics
    /// If the entry does not contain the value.
    pub(super) fn remove(&mut self, keys: &Keys, value: V) {
        let values = match keys {
            Keys::One(key) => self.one.get_mut(key),
            Keys::Span(span) => self.spans.get_mut(span),
        };
        let values = values.expect("the entry contains the value");
        let at = values.iter().position(|there| *there == value);
        values.swap_remove(at.expect("the entry contains the value"));
        if values.is_empty() {
            match keys {
                Keys::One(key) => drop(self.one.remove(key)),
                Keys::Span(span) => drop(self.spans.remove(span)),
            }
        }
    }

    /// Calls `found` for the values of all entries that contain `key`.
    pub(super) fn containing(&self, key: &[u8], mut found: impl FnMut(V)) {
        if let Some(values) = self.one.get(key) {
            values.iter().copied().for_each(&mut found);
        }
        if !self.spans.is_empty() {
            self.spans.containing(key, &mut |values: &Vec<V>| {
                values.iter().copied().for_each(&mut found);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_interpreted_like_in_etcd() {
        let parse = |key: &'static [u8], end: &'static [u8]| {
            Keys::parse(&Bytes::from_static(key), &Bytes::from_static(end))
        };
        let span = |start: &'static [u8], end: Option<&'static [u8]>| {
            let (start, end) = (Bytes::from_static(start), end.map(Bytes::from_static));
            Some(Keys::Span(KeySpan { start, end }))
        };
        assert_eq!(parse(b"a", b""), Some(Keys::One(Bytes::from_static(b"a"))));
        assert_eq!(parse(b"", b""), Some(Keys::One(Bytes::from_static(b"\0"))));
        assert_eq!(parse(b"", b"\0"), span(b"\0", None));
        assert_eq!(parse(b"a", b"\0"), span(b"a", None));
        assert_eq!(parse(b"a", b"c"), span(b"a", Some(b"c")));
        assert_eq!(parse(b"", b"c"), span(b"\0", Some(b"c")));
        assert_eq!((parse(b"b", b"b"), parse(b"b", b"a")), (None, None));
    }
}
