//! Reads databases that may be corrupt or malicious.
//!
//! Each page is validated when it is loaded (see [`crate::node`]). The code after that can trust its contents.

use std::fs::File;
use std::io;

use bytes::Bytes;

use crate::node::{KeyRange, Node, NodeKind};
use crate::page::{BUCKET_BYTES, HEADER_BYTES, Header, Kind, META_BYTES, Meta, PageId, u64_at};

/// The maximum depth of a tree. Branch pages have at least two children, so no valid tree can be deeper.
const DEPTH_MAX: usize = 64;

/// The maximum nesting of buckets. etcd uses one level.
const NESTING_MAX: usize = 32;

/// The page sizes at which the second meta page is searched for if the first one is corrupt, as powers of two.
const PAGE_SIZE_LOG2: std::ops::RangeInclusive<u32> = 10..=24;

/// A file, or another source that can be read at any offset, also concurrently.
pub trait ReadAt {
    /// Reads bytes at `offset` until `buffer` is full.
    ///
    /// # Errors
    /// Any I/O error. `UnexpectedEof` if the source ends before.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// The length in bytes.
    ///
    /// # Errors
    /// Any I/O error.
    fn length(&self) -> io::Result<u64>;
}

impl ReadAt for File {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::read_exact_at(self, buffer, offset)
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }
}

impl ReadAt for Vec<u8> {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let part = usize::try_from(offset)
            .ok()
            .and_then(|from| self.get(from..from.checked_add(buffer.len())?))
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(part);
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }
}

impl<R: ReadAt + ?Sized> ReadAt for &R {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        (**self).read_exact_at(buffer, offset)
    }

    fn length(&self) -> io::Result<u64> {
        (**self).length()
    }
}

/// Limits for reading.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The maximum size of a page including its overflow pages, in bytes. This limits the size of values, because a
    /// large value gets a page with many overflow pages.
    pub node_bytes_max: u64,
}

impl Default for Limits {
    /// 64 MiB. This is about forty times the size of etcd's largest requests with default settings.
    fn default() -> Self {
        Self { node_bytes_max: 64 << 20 }
    }
}

/// Why a database cannot be read. Only some errors of the variant `Io` may disappear after a retry.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file could not be read.
    #[error("reading the database failed: {0}")]
    Io(#[from] io::Error),
    /// Both meta pages are invalid.
    #[error("not a bbolt database of version 2, or both of its meta pages are corrupt")]
    NoValidMeta,
    /// The file is shorter than its meta page requires.
    #[error("the database is cut short: {bytes} bytes of {expected}")]
    Truncated {
        /// The length of the file.
        bytes: u64,
        /// The length according to the meta page.
        expected: u64,
    },
    /// A page is corrupt.
    #[error("page {} of the database is corrupt: {problem}", page.0)]
    Page {
        /// The page. 0 for an inline bucket, which has no page of its own.
        page: PageId,
        /// The problem.
        problem: Problem,
    },
}

/// A problem of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// The page, or a part of its overflow, is a meta page or above the high water mark.
    #[error("outside of the file")]
    OutOfBounds,
    /// The header contains a different page id.
    #[error("its header contains a different page id")]
    WrongId,
    /// The page has an unknown type, or a type that is not allowed here.
    #[error("it has the wrong type")]
    WrongKind,
    /// The page is larger than [`Limits::node_bytes_max`].
    #[error("larger than the limit of {limit} bytes")]
    TooLarge {
        /// The limit.
        limit: u64,
    },
    /// An element is not completely within the page.
    #[error("an element is outside of the page")]
    ElementOutOfBounds,
    /// The elements together are larger than their page.
    #[error("its elements overlap")]
    ElementsOverlap,
    /// A key is empty, not greater than the key before it, or outside of the range that the parent page defines.
    #[error("keys are out of order")]
    KeyOrder,
    /// A branch page has no children.
    #[error("a branch page without children")]
    EmptyBranch,
    /// The tree, or the nesting of buckets, is too deep.
    #[error("nested too deeply")]
    TooDeep,
    /// The value of a bucket element is too short.
    #[error("a corrupt bucket element")]
    BucketHeader,
    /// The page is reachable twice, or it is reachable and also in the freelist.
    #[error("in use twice")]
    UsedTwice,
    /// The page is not reachable, and it is not in the freelist.
    #[error("neither reachable nor free")]
    Lost,
}

impl Problem {
    pub(crate) fn at(self, page: PageId) -> ReadError {
        ReadError::Page { page, problem: self }
    }
}

/// An open database.
#[derive(Debug)]
pub struct Reader<R> {
    pub(crate) source: R,
    pub(crate) meta: Meta,
    limits: Limits,
}

impl<R: ReadAt> Reader<R> {
    /// Opens a database and validates its meta pages. Ignores any bytes after the last page.
    ///
    /// # Errors
    /// [`ReadError::NoValidMeta`], [`ReadError::Truncated`], [`ReadError::Io`].
    pub fn open(source: R, limits: Limits) -> Result<Self, ReadError> {
        let bytes = source.length()?;
        let first = meta_at(&source, 0, bytes)?;
        let sizes = match first {
            Some(meta) => vec![u64::from(meta.page_size)],
            None => PAGE_SIZE_LOG2.map(|log2| 1 << log2).collect(),
        };
        let mut second = None;
        for size in sizes {
            let found = meta_at(&source, size, bytes)?;
            second = second.or(found.filter(|meta| u64::from(meta.page_size) == size));
        }
        let newest = [first, second].into_iter().flatten().max_by_key(|meta| meta.transaction);
        let meta = newest.filter(is_plausible).ok_or(ReadError::NoValidMeta)?;
        let expected = meta.high_water.saturating_mul(u64::from(meta.page_size));
        if bytes < expected {
            return Err(ReadError::Truncated { bytes, expected });
        }
        Ok(Self { source, meta, limits })
    }

    /// The root bucket, which contains the top-level buckets.
    #[must_use]
    pub fn root(&self) -> Bucket<'_, R> {
        Bucket { reader: self, root: Root::Page(self.meta.root), nesting: 0 }
    }

    /// Returns a top-level bucket, or `None` if it does not exist.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Bucket<'_, R>>, ReadError> {
        self.root().bucket(name)
    }

    /// The length of the database in bytes, without anything that follows it in the file.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.meta.high_water * u64::from(self.meta.page_size)
    }

    /// Reads a page with its overflow pages. Validates the header, but not the elements.
    pub(crate) fn load(&self, id: PageId) -> Result<(Header, Bytes), ReadError> {
        if id.0 < 2 || id.0 >= self.meta.high_water {
            return Err(Problem::OutOfBounds.at(id));
        }
        let page_size = u64::from(self.meta.page_size);
        let mut header = [0; HEADER_BYTES];
        self.source.read_exact_at(&mut header, id.0 * page_size)?;
        let header = Header::decode(&header).ok_or(Problem::WrongKind.at(id))?;
        if header.id != id {
            return Err(Problem::WrongId.at(id));
        }
        let spanned = u64::from(header.overflow) + 1;
        if id.0 + spanned > self.meta.high_water {
            return Err(Problem::OutOfBounds.at(id));
        }
        let limit = self.limits.node_bytes_max;
        let length = usize::try_from(spanned * page_size).ok();
        let length = length.filter(|length| *length as u64 <= limit);
        let mut bytes = vec![0; length.ok_or(Problem::TooLarge { limit }.at(id))?];
        self.source.read_exact_at(&mut bytes, id.0 * page_size)?;
        Ok((header, Bytes::from(bytes)))
    }

    pub(crate) fn load_node(&self, id: PageId, range: &KeyRange) -> Result<Node, ReadError> {
        let (header, bytes) = self.load(id)?;
        Node::parse(id, header, bytes, range)
    }
}

fn meta_at(source: &impl ReadAt, page: u64, bytes: u64) -> Result<Option<Meta>, ReadError> {
    let at = page + HEADER_BYTES as u64;
    if at + META_BYTES as u64 > bytes {
        return Ok(None);
    }
    let mut buffer = [0; META_BYTES];
    source.read_exact_at(&mut buffer, at)?;
    Ok(Meta::decode(&buffer))
}

fn is_plausible(meta: &Meta) -> bool {
    let size = meta.page_size;
    size.is_power_of_two()
        && PAGE_SIZE_LOG2.contains(&size.ilog2())
        && meta.high_water.checked_mul(u64::from(size)).is_some()
}

/// A bucket of a database.
///
/// In a corrupt file, a bucket may be reachable several times. Call [`Reader::check`] before you read all buckets
/// recursively.
#[derive(Debug)]
pub struct Bucket<'a, R> {
    pub(crate) reader: &'a Reader<R>,
    pub(crate) root: Root,
    nesting: usize,
}

impl<R> Clone for Bucket<'_, R> {
    fn clone(&self) -> Self {
        Self { reader: self.reader, root: self.root.clone(), nesting: self.nesting }
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Root {
    Page(PageId),
    /// The only page of an inline bucket.
    Inline(Bytes),
}

impl<'a, R: ReadAt> Bucket<'a, R> {
    /// Iterates over all entries in ascending order of their keys. The iterator ends after an error.
    #[must_use]
    pub fn entries(&self) -> Entries<'a, R> {
        self.entries_from(&[])
    }

    /// Iterates over the entries with keys greater than or equal to `from`.
    #[must_use]
    pub fn entries_from(&self, from: &[u8]) -> Entries<'a, R> {
        let from = Bytes::copy_from_slice(from);
        Entries { bucket: self.clone(), start: Some(from), stack: Vec::new() }
    }

    /// Returns the value of a key. Returns `None` if the key does not exist or is the name of a bucket.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        match self.entries_from(key).next().transpose()? {
            Some(Entry::Value { key: found, value }) if found == key => Ok(Some(value)),
            _ => Ok(None),
        }
    }

    /// Returns a nested bucket. Returns `None` if the name does not exist or is the key of a value.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Bucket<'a, R>>, ReadError> {
        match self.entries_from(name).next().transpose()? {
            Some(Entry::Bucket { name: found, bucket }) if found == name => Ok(Some(bucket)),
            _ => Ok(None),
        }
    }

    /// Returns the entry with the greatest key.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn last(&self) -> Result<Option<Entry<'a, R>>, ReadError> {
        let mut range = KeyRange::default();
        let mut node = self.root_node()?;
        for _ in 0..DEPTH_MAX {
            let Some(last) = node.elements.len().checked_sub(1) else { return Ok(None) };
            match node.kind {
                NodeKind::Leaf => return self.entry(&node, last).map(Some),
                NodeKind::Branch => {
                    range = node.child_range(last, &range);
                    node = self.reader.load_node(node.elements[last].child, &range)?;
                }
            }
        }
        Err(Problem::TooDeep.at(node.id))
    }

    pub(crate) fn root_node(&self) -> Result<Node, ReadError> {
        match &self.root {
            Root::Page(id) => self.reader.load_node(*id, &KeyRange::default()),
            Root::Inline(bytes) => {
                let id = PageId(0);
                let header = Header::decode(bytes).ok_or(Problem::BucketHeader.at(id))?;
                if header.kind != Some(Kind::Leaf) {
                    return Err(Problem::WrongKind.at(id));
                }
                Node::parse(id, header, bytes.clone(), &KeyRange::default())
            }
        }
    }

    pub(crate) fn entry(&self, node: &Node, index: usize) -> Result<Entry<'a, R>, ReadError> {
        let element = &node.elements[index];
        let (key, value) = (element.key.clone(), element.value.clone());
        if !element.is_bucket {
            return Ok(Entry::Value { key, value });
        }
        let root = u64_at(&value, 0).ok_or(Problem::BucketHeader.at(node.id))?;
        if value.len() < BUCKET_BYTES {
            return Err(Problem::BucketHeader.at(node.id));
        }
        let root = match root {
            0 => Root::Inline(value.slice(BUCKET_BYTES..)),
            root => Root::Page(PageId(root)),
        };
        if self.nesting == NESTING_MAX {
            return Err(Problem::TooDeep.at(node.id));
        }
        let bucket = Bucket { reader: self.reader, root, nesting: self.nesting + 1 };
        Ok(Entry::Bucket { name: key, bucket })
    }
}

/// An entry of a bucket.
#[derive(Debug)]
pub enum Entry<'a, R> {
    /// A key with its value. Both refer to the memory of the page, which is freed when they are dropped.
    Value {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
    },
    /// A nested bucket.
    Bucket {
        /// The name.
        name: Bytes,
        /// The bucket.
        bucket: Bucket<'a, R>,
    },
}

/// Iterates over the entries of a bucket. Keeps one page per level of the tree in memory.
#[derive(Debug)]
pub struct Entries<'a, R> {
    bucket: Bucket<'a, R>,
    /// The first key, until the iteration has begun.
    start: Option<Bytes>,
    stack: Vec<Frame>,
}

#[derive(Debug)]
struct Frame {
    node: Node,
    range: KeyRange,
    next: usize,
}

impl<'a, R: ReadAt> Entries<'a, R> {
    fn step(&mut self) -> Result<Option<Entry<'a, R>>, ReadError> {
        if let Some(from) = self.start.take() {
            let node = self.bucket.root_node()?;
            self.push(node, KeyRange::default(), &from);
            self.seek(&from)?;
        }
        loop {
            let Some(frame) = self.stack.last_mut() else { return Ok(None) };
            let index = frame.next;
            if index == frame.node.elements.len() {
                self.stack.pop();
                continue;
            }
            frame.next += 1;
            match frame.node.kind {
                NodeKind::Leaf => return self.bucket.entry(&frame.node, index).map(Some),
                NodeKind::Branch => self.descend(index, &[])?,
            }
        }
    }

    /// Descends to the leaf page that contains `from`, or would contain it.
    fn seek(&mut self, from: &[u8]) -> Result<(), ReadError> {
        while let Some(frame) = self.stack.last_mut() {
            if frame.node.kind == NodeKind::Leaf {
                break;
            }
            let index = frame.next;
            frame.next += 1;
            self.descend(index, from)?;
        }
        Ok(())
    }

    fn descend(&mut self, index: usize, from: &[u8]) -> Result<(), ReadError> {
        let frame = self.stack.last().expect("the stack contains the parent");
        let child = frame.node.elements[index].child;
        if self.stack.len() == DEPTH_MAX {
            return Err(Problem::TooDeep.at(child));
        }
        let range = frame.node.child_range(index, &frame.range);
        let node = self.bucket.reader.load_node(child, &range)?;
        self.push(node, range, from);
        Ok(())
    }

    fn push(&mut self, node: Node, range: KeyRange, from: &[u8]) {
        let below = node.elements.partition_point(|element| match node.kind {
            NodeKind::Leaf => element.key < from,
            NodeKind::Branch => element.key <= from,
        });
        let next = match node.kind {
            NodeKind::Leaf => below,
            // The last child that begins at or before `from`, or the first child.
            NodeKind::Branch => below.saturating_sub(1),
        };
        self.stack.push(Frame { node, range, next });
    }
}

impl<'a, R: ReadAt> Iterator for Entries<'a, R> {
    type Item = Result<Entry<'a, R>, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        let item = self.step().transpose();
        if matches!(item, Some(Err(_))) {
            self.stack.clear();
        }
        item
    }
}
