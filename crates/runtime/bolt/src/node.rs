//! A page of a tree, after validation.
//!
//! When a page is loaded, it is checked completely: its type, that all elements are within the page, and that the keys
//! ascend and are within the range that the parent page defines.
//!
//! These checks also guarantee that every iteration ends. Each key range is disjoint from the ranges of its siblings. A
//! page that is reachable twice, or through a cycle, would have to contain a key in two disjoint ranges. This is
//! impossible, unless a page has no keys; therefore branch pages without children are rejected.
//!
//! The elements of a page must also fit into it together. Otherwise thousands of them could share one long value, and a small file
//! would cause any amount of work.

use bytes::Bytes;

use crate::page::{
    ELEMENT_BYTES, ELEMENT_IS_BUCKET, HEADER_BYTES, Header, Kind, PageId, u32_at, u64_at,
};
use crate::read::{Problem, ReadError};

/// The keys that a page may contain: from `low` (inclusive) to `high` (exclusive).
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyRange {
    low: Option<Bytes>,
    high: Option<Bytes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeKind {
    Branch,
    Leaf,
}

/// A valid page of a tree.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) id: PageId,
    pub(crate) kind: NodeKind,
    pub(crate) elements: Vec<Element>,
}

#[derive(Debug)]
pub(crate) struct Element {
    pub(crate) key: Bytes,
    /// Empty in a branch page.
    pub(crate) value: Bytes,
    pub(crate) is_bucket: bool,
    /// Only used in a branch page.
    pub(crate) child: PageId,
}

impl Node {
    pub(crate) fn parse(
        id: PageId,
        header: Header,
        bytes: Bytes,
        range: &KeyRange,
    ) -> Result<Self, ReadError> {
        let kind = match header.kind {
            Some(Kind::Branch) if header.count == 0 => return Err(Problem::EmptyBranch.at(id)),
            Some(Kind::Branch) => NodeKind::Branch,
            Some(Kind::Leaf) => NodeKind::Leaf,
            _ => return Err(Problem::WrongKind.at(id)),
        };
        let mut elements: Vec<Element> = Vec::with_capacity(header.count.into());
        let mut used_bytes = HEADER_BYTES;
        for index in 0..usize::from(header.count) {
            let element = parse_element(kind, &bytes, HEADER_BYTES + index * ELEMENT_BYTES)
                .ok_or(Problem::ElementOutOfBounds.at(id))?;
            let ascends = match elements.last() {
                Some(before) => before.key < element.key,
                None => range.low.as_ref().is_none_or(|low| *low <= element.key),
            };
            let below = range.high.as_ref().is_none_or(|high| element.key < *high);
            if element.key.is_empty() || !ascends || !below {
                return Err(Problem::KeyOrder.at(id));
            }
            used_bytes += ELEMENT_BYTES + element.key.len() + element.value.len();
            if used_bytes > bytes.len() {
                return Err(Problem::ElementsOverlap.at(id));
            }
            elements.push(element);
        }
        Ok(Self { id, kind, elements })
    }

    /// The key range of a child. `range` is the key range of this page.
    pub(crate) fn child_range(&self, index: usize, range: &KeyRange) -> KeyRange {
        let next = self.elements.get(index + 1).map(|next| next.key.clone());
        KeyRange {
            low: Some(self.elements[index].key.clone()),
            high: next.or_else(|| range.high.clone()),
        }
    }
}

/// Returns `None` if a part of the element is outside of `bytes`.
fn parse_element(kind: NodeKind, bytes: &Bytes, at: usize) -> Option<Element> {
    let part = |from: usize, length: usize| {
        let end = from.checked_add(length)?;
        (end <= bytes.len()).then(|| bytes.slice(from..end))
    };
    let word = |index: usize| u32_at(bytes, at + index * 4).map(|word| word as usize);
    match kind {
        NodeKind::Branch => {
            let (pos, key_bytes) = (word(0)?, word(1)?);
            Some(Element {
                key: part(at.checked_add(pos)?, key_bytes)?,
                value: Bytes::new(),
                is_bucket: false,
                child: PageId(u64_at(bytes, at + 8)?),
            })
        }
        NodeKind::Leaf => {
            let (flags, pos, key_bytes, value_bytes) = (word(0)?, word(1)?, word(2)?, word(3)?);
            let key_at = at.checked_add(pos)?;
            Some(Element {
                key: part(key_at, key_bytes)?,
                value: part(key_at.checked_add(key_bytes)?, value_bytes)?,
                is_bucket: flags & (ELEMENT_IS_BUCKET as usize) != 0,
                child: PageId(0),
            })
        }
    }
}
