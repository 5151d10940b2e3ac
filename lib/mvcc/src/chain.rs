//! An ordered map that keeps every version of its keys. It has one writer, and any number of readers that never wait.
//!
//! Each key has one node in the [index](crate::index), which finds it by its order or by its hash. The node
//! has a chain of versions, newest first, and each version has the stamp at which it was written. A reader has the
//! last published stamp and ignores newer versions. So the writer needs no lock: it adds a version at the head of the
//! chain, and readers ignore the version until its stamp is published. Nothing is removed from the map. Its memory is
//! freed when the last reader drops it.
//!
//! A key that is overwritten often has a long chain, but that does not slow down readers. A list visits one node for
//! the key and finds the newest version at its head. Jump pointers lead to an older version in a number of steps that
//! is logarithmic in the length of the chain (Myers, "An applicative random-access stack", 1983).
//!
//! The stamps are revisions for users' keys, and batch numbers for meta keys.

use bytes::Bytes;

use crate::arena::{Arena, Id};
use crate::engine::ReadLimit;
use crate::index::{Index, Node};
use crate::types::KeySpan;

/// What a skipped key costs for a [`ReadLimit`], in addition to its length.
const SKIPPED_KEY_BYTES: usize = 64;

/// One version of a key.
pub(crate) struct Version<V> {
    pub(crate) stamp: u64,
    pub(crate) value: V,
    /// The number of older versions.
    depth: u32,
    older: Option<Id>,
    /// An older version. The deeper the chain, the further it is away.
    jump: Option<Id>,
}

/// The map.
pub(crate) struct ChainMap<V> {
    index: Index,
    pub(crate) all: Arena<Version<V>>,
}

impl<V> ChainMap<V> {
    /// Creates an empty map. See [`Index::new`] for `root_bits`.
    pub(crate) fn new(root_bits: u32) -> Self {
        Self { index: Index::new(root_bits), all: Arena::new() }
    }

    pub(crate) fn key_count(&self) -> u32 {
        self.index.len()
    }

    /// Adds a version, or replaces the version with the same stamp. Only one thread may write, and stamps must not
    /// decrease. Returns the id of the version, and the number of bytes by which the map has grown.
    pub(crate) fn insert(&self, key: &Bytes, stamp: u64, value: V) -> (Id, usize) {
        let (node, is_new) = self.index.find_or_add(key);
        let older = node.newest.get().and_then(|id| {
            let newest = &self.all[id];
            assert!(newest.stamp <= stamp, "stamps never decrease");
            if newest.stamp == stamp { newest.older } else { Some(id) }
        });
        let depth = older.map_or(0, |id| self.all[id].depth + 1);
        let jump = older.and_then(|id| self.two_equal_jumps(id)).or(older);
        let id = self.all.push(Version { stamp, value, depth, older, jump });
        node.newest.set(Some(id));
        let key_bytes = if is_new { Arena::<Node>::ELEMENT_BYTES } else { 0 };
        (id, key_bytes + Arena::<Version<V>>::ELEMENT_BYTES)
    }

    /// The target of the next two jumps, if they have the same length. A newer version jumps over both.
    fn two_equal_jumps(&self, from: Id) -> Option<Id> {
        let from = &self.all[from];
        let one = &self.all[from.jump?];
        one.jump.filter(|&two| from.depth - one.depth == one.depth - self.all[two].depth)
    }

    /// The versions that a search for the stamp `at` visits.
    fn search(&self, node: &Node, at: u64) -> impl Iterator<Item = &Version<V>> + use<'_, V> {
        let version = |id: Option<Id>| id.map(|id| &self.all[id]);
        std::iter::successors(version(node.newest.get()), move |here| {
            (here.stamp > at).then(|| {
                version(here.jump).filter(|jump| jump.stamp > at).or_else(|| version(here.older))
            })?
        })
    }

    fn visible(&self, node: &Node, at: u64) -> Option<&Version<V>> {
        self.search(node, at).find(|version| version.stamp <= at)
    }

    /// The newest version of `key` whose stamp is at most `at`.
    pub(crate) fn get(&self, key: &[u8], at: u64) -> Option<&Version<V>> {
        self.visible(self.index.find(key)?, at)
    }

    /// Iterates over all versions of all keys whose stamps are at most `at`, in key order.
    pub(crate) fn versions(&self, span: &KeySpan, at: u64) -> Versions<'_, V> {
        Versions(Newest::new(self, span, at, false))
    }
}

/// A cursor over the keys of a span. For each key it shows the newest version whose stamp is at most `at`, and it skips
/// keys that have none.
pub(crate) struct Newest<'a, V> {
    map: &'a ChainMap<V>,
    /// The current key, and its visible version.
    here: Option<(&'a Node, &'a Version<V>)>,
    span: KeySpan,
    at: u64,
    back: bool,
}

impl<'a, V> Newest<'a, V> {
    pub(crate) fn new(map: &'a ChainMap<V>, span: &KeySpan, at: u64, back: bool) -> Self {
        let mut cursor = Self { map, here: None, span: span.clone(), at, back };
        cursor.settle(match back {
            true => map.index.last_before(span.end.as_deref()),
            false => map.index.first_from(&span.start),
        });
        cursor
    }

    /// The current key and its value; `None` at the end.
    #[inline]
    pub(crate) fn head(&self) -> Option<(&'a [u8], &'a V)> {
        self.here.map(|(node, version)| (node.key(), &version.value))
    }

    /// The visible version of the current key, and all older ones.
    pub(crate) fn chain(&self) -> impl Iterator<Item = &'a Version<V>> {
        let newest = self.here.map(|(_, version)| version);
        std::iter::successors(newest, |version| version.older.map(|id| &self.map.all[id]))
    }

    /// Moves to the next key.
    pub(crate) fn advance(&mut self) {
        if let Some((node, _)) = self.here.take() {
            self.settle(self.after(node));
        }
    }

    fn after(&self, node: &Node) -> Option<&'a Node> {
        let index = &self.map.index;
        if self.back { index.last_before(Some(node.key())) } else { index.next(node) }
    }

    /// Moves to the first key at or after `node` that has a visible version.
    fn settle(&mut self, mut node: Option<&'a Node>) {
        while let Some(here) = node.filter(|here| self.span.contains(here.key())) {
            if let Some(version) = self.map.visible(here, self.at) {
                self.here = Some((here, version));
                return;
            }
            // Nobody else sees this work. A cursor cannot fail, so it continues, and the owner of the limit notices the excess later.
            let _exceeded = ReadLimit::count(SKIPPED_KEY_BYTES + here.key().len());
            node = self.after(here);
        }
    }
}

/// A cursor over all versions of all keys whose stamps are at most a given one: in key order, and the newest version of
/// a key first.
pub(crate) struct Versions<'a, V>(Newest<'a, V>);

impl<V> Versions<'_, V> {
    /// The current version; `None` at the end.
    pub(crate) fn head(&self) -> Option<(&[u8], &Version<V>)> {
        self.0.here.map(|(node, version)| (node.key(), version))
    }

    /// Moves to the next older version of the key, or to the next key.
    pub(crate) fn advance(&mut self) {
        match self.0.here {
            Some((node, &Version { older: Some(older), .. })) => {
                self.0.here = Some((node, &self.0.map.all[older]))
            }
            _ => self.0.advance(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map() -> ChainMap<u64> {
        let map = ChainMap::new(3);
        for stamp in 1..=100 {
            map.insert(&Bytes::from_static(b"hot"), stamp, stamp);
        }
        map.insert(&Bytes::from_static(b"a"), 3, 3);
        map.insert(&Bytes::from_static(b"z"), 50, 50);
        map.insert(&Bytes::from_static(b"z"), 60, 60);
        map
    }

    fn newest(span: &KeySpan, at: u64, back: bool) -> Vec<(Bytes, u64)> {
        let map = map();
        let mut cursor = Newest::new(&map, span, at, back);
        let mut seen = Vec::new();
        while let Some((key, value)) = cursor.head() {
            seen.push((Bytes::copy_from_slice(key), *value));
            cursor.advance();
        }
        seen
    }

    #[test]
    fn skipped_keys_count_for_a_limit_but_do_not_end_the_scan() {
        let limit = ReadLimit::new(0);
        assert_eq!(newest(&KeySpan::all(), 100, false).len(), 3);
        assert!(!limit.is_exceeded());
        assert_eq!(newest(&KeySpan::all(), 1, false), [(Bytes::from("hot"), 1)]);
        assert_eq!(limit.used_bytes(), 2 * (SKIPPED_KEY_BYTES as u64 + 1));
    }

    #[test]
    fn a_scan_returns_the_newest_visible_version_of_each_key() {
        for (at, expected) in [
            (0, vec![]),
            (1, vec![("hot", 1)]),
            (49, vec![("a", 3), ("hot", 49)]),
            (50, vec![("a", 3), ("hot", 50), ("z", 50)]),
            (1000, vec![("a", 3), ("hot", 100), ("z", 60)]),
        ] {
            let mut expected: Vec<_> =
                expected.into_iter().map(|(key, value)| (Bytes::from(key), value)).collect();
            assert_eq!(newest(&KeySpan::all(), at, false), expected);
            expected.reverse();
            assert_eq!(newest(&KeySpan::all(), at, true), expected);
        }
        let inner = KeySpan::new(Bytes::from_static(b"b"), Bytes::from_static(b"z"));
        assert_eq!(newest(&inner, 70, false), [(Bytes::from_static(b"hot"), 70)]);
        assert_eq!(newest(&inner, 70, true), [(Bytes::from_static(b"hot"), 70)]);
        let none = KeySpan::new(Bytes::from_static(b"z"), Bytes::from_static(b"b"));
        assert_eq!(newest(&none, 70, false), []);
        assert_eq!(newest(&none, 70, true), []);
    }

    #[test]
    fn a_get_ignores_versions_newer_than_its_stamp() {
        let map = map();
        assert_eq!(map.get(b"z", 49).map(|version| version.value), None);
        assert_eq!(map.get(b"z", 55).map(|version| version.value), Some(50));
        assert_eq!(map.get(b"y", 1000).map(|version| version.value), None);
        for at in 1..=100 {
            assert_eq!(map.get(b"hot", at).map(|version| version.value), Some(at));
        }
    }

    #[test]
    fn versions_are_iterated_by_key_and_newest_first() {
        let map = map();
        let mut versions = map.versions(&KeySpan::all(), 55);
        let mut seen = Vec::new();
        while let Some((key, version)) = versions.head() {
            seen.push((Bytes::copy_from_slice(key), version.stamp));
            versions.advance();
        }
        let hot = (1..=55).rev().map(|stamp| ("hot", stamp));
        let expected = [("a", 3)].into_iter().chain(hot).chain([("z", 50)]);
        assert!(expected.map(|(key, stamp)| (Bytes::from(key), stamp)).eq(seen));
    }

    #[test]
    fn a_long_chain_is_searched_in_logarithmic_time() {
        let map = ChainMap::new(3);
        let key = Bytes::from_static(b"hot");
        for stamp in 1..=300_000 {
            map.insert(&key, stamp, stamp);
        }
        for at in [1, 2, 1000, 149_999, 150_000, 299_999] {
            let steps = map.search(map.index.find(&key).unwrap(), at).count();
            assert_eq!(map.get(&key, at).unwrap().stamp, at);
            assert!(steps <= 3 * 18, "{steps} steps to {at}");
        }
    }
}
