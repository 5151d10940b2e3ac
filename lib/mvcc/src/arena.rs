//! A list with one writer that only appends, and readers that never wait. Elements refer to each other by their ids.
//!
//! A memtable consists of a few such lists. This needs half of the memory that one allocation for each element needs, and
//! dropping it is several times faster.

use std::num::NonZeroU32;
use std::ops::Index;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

/// The list grows by this many elements. Doubling would leave up to half of its memory unused.
const PAGE_LEN: usize = 16;

/// The number of an element, from 1 on.
pub(crate) type Id = NonZeroU32;

/// An id that may change. A reader that sees the id also sees the element.
#[derive(Default)]
pub(crate) struct Link(AtomicU32);

impl Link {
    #[inline]
    pub(crate) fn get(&self) -> Option<Id> {
        Id::new(self.0.load(Ordering::Acquire))
    }

    pub(crate) fn set(&self, id: Option<Id>) {
        self.0.store(id.map_or(0, Id::get), Ordering::Release);
    }

    /// Stores `id`, unless the link has a higher one.
    pub(crate) fn raise(&self, id: Option<Id>) {
        self.0.fetch_max(id.map_or(0, Id::get), Ordering::AcqRel);
    }
}

/// Values that are only appended, and never move.
pub(crate) struct Arena<T> {
    pages: boxcar::Vec<Box<[OnceLock<T>; PAGE_LEN]>>,
    last: Link,
}

impl<T> Arena<T> {
    /// The memory of one element.
    pub(crate) const ELEMENT_BYTES: usize = size_of::<OnceLock<T>>();

    pub(crate) fn new() -> Self {
        Self { pages: boxcar::Vec::new(), last: Link::default() }
    }

    pub(crate) fn len(&self) -> u32 {
        self.last.get().map_or(0, Id::get)
    }

    fn slot(&self, position: u32) -> &OnceLock<T> {
        &self.pages[position as usize / PAGE_LEN][position as usize % PAGE_LEN]
    }

    fn at(&self, position: u32) -> &T {
        self.slot(position).get().expect("the writer has added the element")
    }

    /// Only one thread may write at a time.
    pub(crate) fn push(&self, element: T) -> Id {
        let position = self.len();
        if (position as usize).is_multiple_of(PAGE_LEN) {
            self.pages.push(Box::new([const { OnceLock::new() }; PAGE_LEN]));
        }
        assert!(self.slot(position).set(element).is_ok(), "there is one writer");
        let id = Id::MIN.checked_add(position).expect("a memtable has far fewer elements");
        self.last.set(Some(id));
        id
    }

    /// Skips the elements for which `is_earlier` is true, with a binary search. They must be the first ones.
    pub(crate) fn skip_while(&self, is_earlier: impl Fn(&T) -> bool) -> impl Iterator<Item = &T> {
        let len = self.len();
        let (mut low, mut high) = (0, len);
        while low < high {
            let middle = low.midpoint(high);
            if is_earlier(self.at(middle)) { low = middle + 1 } else { high = middle }
        }
        (low..len).map(|position| self.at(position))
    }
}

impl<T> Index<Id> for Arena<T> {
    type Output = T;

    fn index(&self, id: Id) -> &T {
        self.at(id.get() - 1)
    }
}
