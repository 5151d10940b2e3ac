//! Checks that every page is in use exactly once, or free.

use crate::node::{KeyRange, Node, NodeKind};
use crate::page::{HEADER_BYTES, Kind, NO_FREELIST, PageId, u64_at};
use crate::read::{Bucket, Entry, Problem, ReadAt, ReadError, Reader, Root};

/// If the header of a freelist contains this count, the first word of the list contains the number of pages.
const COUNT_IN_BODY: u16 = 0xFFFF;

/// The most memory for the ancestors of a page, which a reader holds while it reads that page. In etcd's files they need kilobytes.
const ABOVE_BYTES_MAX: u64 = 16 << 20;
/// The memory for a parsed element, and for its place in the check.
const ELEMENT_BYTES: u64 = 256;

impl<R: ReadAt> Reader<R> {
    /// Reads the whole database, and checks that every page below the high water mark is either reachable exactly once
    /// or in the freelist. Needs one bit of memory per page.
    ///
    /// # Errors
    /// The first problem that was found.
    pub fn check(&self) -> Result<(), ReadError> {
        // `open` has checked that the file contains `high_water` pages, so the vector cannot be larger than the file.
        let words = usize::try_from(self.meta.high_water.div_ceil(64)).unwrap_or(usize::MAX);
        let mut pages = Pages { seen: vec![0; words] };
        pages.mark(PageId(0), 2)?;
        self.check_bucket(&self.root(), 0, &mut pages)?;
        // A file without a freelist does not list its free pages, so every page that is not reachable is free.
        if self.meta.freelist != NO_FREELIST {
            self.check_freelist(&mut pages)?;
            if let Some(unused) = (0..self.meta.high_water).find(|page| !pages.has(*page)) {
                return Err(Problem::Lost.at(PageId(unused)));
            }
        }
        Ok(())
    }

    fn check_bucket(
        &self,
        bucket: &Bucket<'_, R>,
        above_bytes: u64,
        pages: &mut Pages,
    ) -> Result<(), ReadError> {
        let mut stack = Vec::new();
        match &bucket.root {
            Root::Page(id) => stack.push((*id, KeyRange::default(), above_bytes)),
            Root::Inline(_) => {
                let node = bucket.root_node()?;
                let above_bytes = above_bytes + node.elements.len() as u64 * ELEMENT_BYTES;
                for index in 0..node.elements.len() {
                    self.check_entry(bucket, &node, index, above_bytes, pages)?;
                }
            }
        }
        while let Some((id, range, above_bytes)) = stack.pop() {
            if above_bytes > ABOVE_BYTES_MAX {
                return Err(Problem::TooDeep.at(id));
            }
            let (header, bytes) = self.load(id)?;
            let above_bytes =
                above_bytes + bytes.len() as u64 + u64::from(header.count) * ELEMENT_BYTES;
            pages.mark(id, u64::from(header.overflow) + 1)?;
            let node = Node::parse(id, header, bytes, &range)?;
            for index in 0..node.elements.len() {
                match node.kind {
                    NodeKind::Leaf => self.check_entry(bucket, &node, index, above_bytes, pages)?,
                    NodeKind::Branch => {
                        stack.push((
                            node.elements[index].child,
                            node.child_range(index, &range),
                            above_bytes,
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    fn check_entry(
        &self,
        bucket: &Bucket<'_, R>,
        node: &Node,
        index: usize,
        above_bytes: u64,
        pages: &mut Pages,
    ) -> Result<(), ReadError> {
        match bucket.entry(node, index)? {
            Entry::Value { .. } => Ok(()),
            Entry::Bucket { bucket, .. } => self.check_bucket(&bucket, above_bytes, pages),
        }
    }

    fn check_freelist(&self, pages: &mut Pages) -> Result<(), ReadError> {
        let id = self.meta.freelist;
        let (header, bytes) = self.load(id)?;
        if header.kind != Some(Kind::Freelist) {
            return Err(Problem::WrongKind.at(id));
        }
        pages.mark(id, u64::from(header.overflow) + 1)?;
        let word = |index: usize| {
            u64_at(&bytes, HEADER_BYTES + index * 8).ok_or(Problem::ElementOutOfBounds.at(id))
        };
        let (first, count) = match header.count {
            COUNT_IN_BODY => (1, word(0)?),
            count => (0, u64::from(count)),
        };
        for index in 0..count {
            let index = usize::try_from(index).map_err(|_| Problem::ElementOutOfBounds.at(id))?;
            pages.mark(PageId(word(first + index)?), 1)?;
        }
        Ok(())
    }
}

/// One bit per page: whether it is in use or free.
struct Pages {
    seen: Vec<u64>,
}

impl Pages {
    fn mark(&mut self, id: PageId, count: u64) -> Result<(), ReadError> {
        for page in id.0..id.0.saturating_add(count) {
            let word = usize::try_from(page / 64).ok().and_then(|word| self.seen.get_mut(word));
            let word = word.ok_or(Problem::OutOfBounds.at(PageId(page)))?;
            let bit = 1 << (page % 64);
            if *word & bit != 0 {
                return Err(Problem::UsedTwice.at(PageId(page)));
            }
            *word |= bit;
        }
        Ok(())
    }

    fn has(&self, page: u64) -> bool {
        let word = usize::try_from(page / 64).ok().and_then(|word| self.seen.get(word));
        word.is_some_and(|word| word & (1 << (page % 64)) != 0)
    }
}
