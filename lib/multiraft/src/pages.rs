//! An ordered map and an ordered set for the ids of ranges.
//!
//! A request looks up its range many times. With thousands of active ranges, the nodes of a B-tree are no longer in the
//! cache of the processor, and each level costs an access to memory. But ids are assigned in sequence. So these collections
//! combine neighbouring ids into a *page*, and only the few pages are in a B-tree.
//!
//! If the ids are far apart, each one needs its own page: 256 bytes in a map, and 8 in a set.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Index;

use crate::types::RangeId;

const MAP_PAGE_LEN: usize = 32;
const SET_PAGE_LEN: u64 = u64::BITS as u64;

/// A map from ranges to values. It iterates in the order of the ids.
#[derive(Debug)]
pub struct RangeMap<V> {
    /// INVARIANT: No page is empty.
    pages: BTreeMap<u64, Box<[Option<Box<V>>; MAP_PAGE_LEN]>>,
    len: usize,
}

impl<V> Default for RangeMap<V> {
    fn default() -> Self {
        Self { pages: BTreeMap::new(), len: 0 }
    }
}

/// The first id of the page, and the position in it.
#[expect(clippy::cast_possible_truncation, reason = "a page is short")]
fn place(range: RangeId) -> (u64, usize) {
    let at = range.0 % MAP_PAGE_LEN as u64;
    (range.0 - at, at as usize)
}

impl<V> RangeMap<V> {
    /// The number of ranges.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the map has no range.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether the map has a value for the range.
    #[must_use]
    pub fn contains(&self, range: RangeId) -> bool {
        self.get(range).is_some()
    }

    /// The value of a range.
    #[must_use]
    pub fn get(&self, range: RangeId) -> Option<&V> {
        let (page, at) = place(range);
        self.pages.get(&page)?[at].as_deref()
    }

    /// The value of a range, for a change.
    pub fn get_mut(&mut self, range: RangeId) -> Option<&mut V> {
        let (page, at) = place(range);
        self.pages.get_mut(&page)?[at].as_deref_mut()
    }

    /// Sets the value of a range, and returns the previous one.
    pub fn insert(&mut self, range: RangeId, value: V) -> Option<V> {
        let (page, at) = place(range);
        let before = self.pages.entry(page).or_default()[at].replace(Box::new(value));
        self.len += usize::from(before.is_none());
        before.map(|value| *value)
    }

    /// Removes a range, and returns its value.
    pub fn remove(&mut self, range: RangeId) -> Option<V> {
        let (page, at) = place(range);
        let Entry::Occupied(mut page) = self.pages.entry(page) else { return None };
        let value = page.get_mut()[at].take()?;
        if page.get().iter().all(Option::is_none) {
            page.remove();
        }
        self.len -= 1;
        Some(*value)
    }

    /// All ranges with their values.
    pub fn iter(&self) -> impl Iterator<Item = (RangeId, &V)> {
        self.iter_from(RangeId(0))
    }

    /// Like `iter`, but begins at the range `first`.
    pub fn iter_from(&self, first: RangeId) -> impl Iterator<Item = (RangeId, &V)> {
        let pages = self.pages.range(place(first).0..);
        let slots = pages.flat_map(|(&start, page)| page.iter().zip(start..=u64::MAX));
        let filled = slots.filter_map(|(slot, id)| Some((RangeId(id), slot.as_deref()?)));
        filled.skip_while(move |&(range, _)| range < first)
    }

    /// The ranges after `last` with their values, or all ranges if `last` is `None`.
    pub fn iter_after(&self, last: Option<RangeId>) -> impl Iterator<Item = (RangeId, &V)> {
        self.iter_from(last.unwrap_or(RangeId(0)))
            .skip_while(move |&(range, _)| Some(range) == last)
    }

    /// All ranges with their values, for changes.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (RangeId, &mut V)> {
        let pages = self.pages.iter_mut();
        let slots = pages.flat_map(|(&start, page)| page.iter_mut().zip(start..=u64::MAX));
        slots.filter_map(|(slot, id)| Some((RangeId(id), slot.as_deref_mut()?)))
    }

    /// All ranges.
    pub fn keys(&self) -> impl Iterator<Item = RangeId> {
        self.iter().map(|(range, _)| range)
    }

    /// All values.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

impl<V> Index<RangeId> for RangeMap<V> {
    type Output = V;

    /// Panics if the map does not have the range.
    fn index(&self, range: RangeId) -> &V {
        self.get(range).expect("the map has the range")
    }
}

/// A set of ranges. It iterates in the order of the ids.
#[derive(Clone, Debug, Default)]
pub struct RangeSet {
    /// One bit for each id. INVARIANT: No page is zero.
    pages: BTreeMap<u64, u64>,
}

/// The first id of the page, and the bit in it.
fn bit(range: RangeId) -> (u64, u64) {
    let at = range.0 % SET_PAGE_LEN;
    (range.0 - at, 1 << at)
}

impl RangeSet {
    /// The number of ranges. Takes time linear in the number of pages.
    #[must_use]
    pub fn len(&self) -> usize {
        self.pages.values().map(|bits| bits.count_ones() as usize).sum()
    }

    /// Whether the set has no range.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// Whether the set has the range.
    #[must_use]
    pub fn contains(&self, range: RangeId) -> bool {
        let (page, bit) = bit(range);
        self.pages.get(&page).is_some_and(|bits| bits & bit != 0)
    }

    /// Adds a range, unless the set has it.
    pub fn insert(&mut self, range: RangeId) {
        let (page, bit) = bit(range);
        *self.pages.entry(page).or_default() |= bit;
    }

    /// Removes a range, if the set has it.
    pub fn remove(&mut self, range: RangeId) {
        let (page, bit) = bit(range);
        if let Entry::Occupied(mut page) = self.pages.entry(page) {
            *page.get_mut() &= !bit;
            if *page.get() == 0 {
                page.remove();
            }
        }
    }

    /// Adds the range if it `belongs` to the set, and removes it otherwise.
    pub fn set(&mut self, range: RangeId, belongs: bool) {
        if belongs { self.insert(range) } else { self.remove(range) }
    }

    /// Removes the range with the lowest id, and returns it.
    pub fn pop_first(&mut self) -> Option<RangeId> {
        let (start, bits) = self.pages.first_key_value()?;
        let range = RangeId(start + u64::from(bits.trailing_zeros()));
        self.remove(range);
        Some(range)
    }

    /// All ranges.
    pub fn iter(&self) -> impl Iterator<Item = RangeId> {
        self.iter_after(None)
    }

    /// The ranges after `last`, or all ranges if `last` is `None`.
    pub fn iter_after(&self, last: Option<RangeId>) -> impl Iterator<Item = RangeId> {
        let pages = self.pages.range(last.map_or(0, |last| bit(last).0)..);
        let all = pages.flat_map(|(&start, &bits)| {
            (0..SET_PAGE_LEN)
                .filter(move |at| bits >> at & 1 == 1)
                .map(move |at| RangeId(start + at))
        });
        all.skip_while(move |&range| Some(range) <= last)
    }
}

impl Extend<RangeId> for RangeSet {
    fn extend<I: IntoIterator<Item = RangeId>>(&mut self, ranges: I) {
        ranges.into_iter().for_each(|range| self.insert(range));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::waves::mixed;

    #[test]
    fn both_collections_behave_like_a_b_tree() {
        let (mut map, mut set, mut model) =
            (RangeMap::default(), RangeSet::default(), BTreeMap::new());
        for step in 0..3000 {
            let near = mixed(step, 1) % 100;
            let range = RangeId(
                [near, u64::MAX - near, near << 20][usize::from(step.to_le_bytes()[0] % 3)],
            );
            // The collections grow first, and then become empty.
            if mixed(step, 2) % 2500 > step {
                assert_eq!(map.insert(range, step), model.insert(range, step));
                set.insert(range);
            } else if step % 2 == 0 {
                assert_eq!(map.remove(range), model.remove(&range));
                set.remove(range);
            } else {
                let first = set.pop_first().map(|first| (first, map.remove(first).unwrap()));
                assert_eq!(first, model.pop_first());
            }
            assert_eq!(
                (map.get(range), set.contains(range)),
                (model.get(&range), model.contains_key(&range))
            );
            assert_eq!((map.len(), set.len()), (model.len(), model.len()));
            let later = || model.keys().copied().filter(|&other| other > range);
            assert!(map.iter_after(Some(range)).map(|(range, _)| range).eq(later()));
            assert!(set.iter_after(Some(range)).eq(later()));
            assert!(map.iter_mut().map(|(range, value)| (range, *value)).eq(model.clone()));
            assert!(set.iter().eq(map.keys()));
        }
        assert!(map.pages.is_empty() && set.is_empty());
    }
}
