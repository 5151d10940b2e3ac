//! Reads a sorted file: an immutable search tree of key blocks, whose leaves refer to value blocks.

use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use env::DiskFile;
use mvcc::engine::{EngineError, ReadLimit};

use super::block::{self, Address, Entry, Node, Sizes};
use super::{Result, lock};

/// The typical size of a decoded block, from which the cache estimates their number.
const TYPICAL_BLOCK_BYTES: usize = 16 << 10;

/// For a [`ReadLimit`], a block from the cache counts with this fraction of its size.
const CACHED_SPEEDUP: usize = 16;

/// A cursor does not hold an inner node that is larger than this, but reads it again.
const HELD_NODE_BYTES_MAX: usize = if cfg!(test) { 800 } else { 64 << 10 };

/// A file with fewer cached blocks removes them one by one when it is closed. Other files search the whole cache.
const LISTED_BLOCKS: usize = 64;

#[derive(Clone)]
enum Block {
    Keys(Arc<Node>),
    Values(Bytes),
}

impl Block {
    fn memory_bytes(&self) -> usize {
        match self {
            Block::Keys(node) => node.memory_bytes(),
            Block::Values(values) => values.len(),
        }
    }
}

#[derive(Clone)]
struct ByMemory;

impl quick_cache::Weighter<(u64, usize), Block> for ByMemory {
    fn weight(&self, _: &(u64, usize), block: &Block) -> u64 {
        (block.memory_bytes() + size_of::<Node>()) as u64
    }
}

/// What all files of an engine share.
pub(super) struct FileResources {
    /// Decoded blocks, by file and offset.
    cache: quick_cache::sync::Cache<(u64, usize), Block, ByMemory>,
    /// The first damage that a read has found.
    pub damage: OnceLock<String>,
    /// Files that no snapshot uses any more. Closing a deleted file takes long, so readers leave it to the writer.
    pub unused: Mutex<Vec<Arc<dyn DiskFile>>>,
}

impl FileResources {
    pub(super) fn new(cache_bytes: usize) -> FileResources {
        let blocks = cache_bytes / TYPICAL_BLOCK_BYTES + 1;
        let cache = quick_cache::sync::Cache::with_weighter(blocks, cache_bytes as u64, ByMemory);
        FileResources { cache, damage: OnceLock::new(), unused: Mutex::default() }
    }
}

/// Whether a reader adds the blocks that it reads to the cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Caching {
    Fill,
    Bypass,
}

/// An open file.
pub(super) struct SortedFile {
    pub number: u64,
    /// The last block of the file.
    pub root: Address,
    /// The uncompressed size of all rows.
    pub stored_bytes: usize,
    /// The length of the longest key.
    pub key_bytes_max: usize,
    pub file: Arc<dyn DiskFile>,
    pub shared: Arc<FileResources>,
    /// The offsets of the first [`LISTED_BLOCKS`] that were added to the cache.
    pub cached: Mutex<Vec<usize>>,
}

impl Drop for SortedFile {
    fn drop(&mut self) {
        let (cache, cached) = (&self.shared.cache, lock(&self.cached));
        match cached.len() < LISTED_BLOCKS {
            true => cached.iter().for_each(|&offset| drop(cache.remove(&(self.number, offset)))),
            false => cache.retain(|&(file, _), _| file != self.number),
        }
        lock(&self.shared.unused).push(Arc::clone(&self.file));
    }
}

pub(super) fn name(number: u64) -> String {
    format!("{number:08}.rows")
}

impl SortedFile {
    pub(super) fn disk_bytes(&self) -> usize {
        self.root.offset + self.root.len
    }

    pub(super) fn damaged(&self, at: Address) -> EngineError {
        let (offset, name) = (at.offset, name(self.number));
        let what = format!("the block at byte {offset} of {name} differs from what was written");
        let _ = self.shared.damage.set(what.clone());
        EngineError::Corrupted(what)
    }

    fn block(
        &self,
        at: Address,
        caching: Caching,
        decode: fn(Vec<u8>) -> Option<Block>,
    ) -> Result<Block> {
        if let Some(block) = self.shared.cache.get(&(self.number, at.offset)) {
            ReadLimit::count(block.memory_bytes() / CACHED_SPEEDUP)?;
            return Ok(block);
        }
        let mut bytes = vec![0; at.len.min(self.disk_bytes())];
        self.file.read_at(&mut bytes, at.offset as u64).inspect_err(|error| {
            let _ =
                self.shared.damage.set(format!("{} cannot be read: {error}", name(self.number)));
        })?;
        let block = block::open(bytes, self.number, at.offset).and_then(decode);
        let block = block.ok_or_else(|| self.damaged(at))?;
        if caching == Caching::Fill {
            self.shared.cache.insert((self.number, at.offset), block.clone());
            let mut cached = lock(&self.cached);
            if cached.len() < LISTED_BLOCKS {
                cached.push(at.offset);
            }
        }
        ReadLimit::count(block.memory_bytes())?;
        Ok(block)
    }

    fn node(&self, at: Address, caching: Caching) -> Result<Arc<Node>> {
        match self.block(at, caching, |bytes| Some(Block::Keys(Node::decode(&bytes)?.into())))? {
            Block::Keys(node) => Ok(node),
            Block::Values(_) => Err(self.damaged(at)),
        }
    }

    /// The child of a node with this height. Heights decrease, so a search ends.
    fn child(&self, at: Address, height: usize, caching: Caching) -> Result<Arc<Node>> {
        let child = self.node(at, caching)?;
        if child.height == height - 1 { Ok(child) } else { Err(self.damaged(at)) }
    }

    fn values(&self, at: Address, caching: Caching) -> Result<Bytes> {
        match self.block(at, caching, |bytes| Some(Block::Values(bytes.into())))? {
            Block::Values(values) => Ok(values),
            Block::Keys(_) => Err(self.damaged(at)),
        }
    }

    /// The row with this key. The cursor cannot advance beyond its leaf.
    pub(super) fn find(&self, key: &[u8]) -> Result<Option<FileCursor<'_>>> {
        let (mut at, mut node) = (self.root, self.node(self.root, Caching::Fill)?);
        loop {
            let index = node.search(key);
            if index == node.entries.len() || !node.may_contain(index, key) {
                return Ok(None);
            }
            if node.height == 0 {
                let is_found = node.key(index) == key;
                return Ok(is_found.then(|| self.cursor(node, at, index, Caching::Fill)));
            }
            at = node.entries[index].block;
            node = self.child(at, node.height, Caching::Fill)?;
        }
    }

    /// The first row at or after `key`, which must not be after the last row of the file.
    pub(super) fn seek(&self, key: &[u8], caching: Caching) -> Result<FileCursor<'_>> {
        self.descend(caching, |node| node.search(key))
    }

    /// The row that contains this byte, counted over the sizes of all rows.
    pub(super) fn seek_byte(&self, mut byte: usize, caching: Caching) -> Result<FileCursor<'_>> {
        self.descend(caching, |node| {
            let mut skip =
                |entry: &&Entry| byte.checked_sub(entry.sizes.stored).map(|rest| byte = rest);
            node.entries.iter().take_while(|entry| skip(entry).is_some()).count()
        })
    }

    /// Goes from the root to a row. `choose` returns the index of an entry in each node.
    fn descend(
        &self,
        caching: Caching,
        mut choose: impl FnMut(&Node) -> usize,
    ) -> Result<FileCursor<'_>> {
        let root = self.node(self.root, caching)?;
        let index = choose(&root);
        let mut cursor = self.cursor(root, self.root, index, caching);
        cursor.descend(choose).map(|()| cursor)
    }

    fn cursor(
        &self,
        node: Arc<Node>,
        at: Address,
        index: usize,
        caching: Caching,
    ) -> FileCursor<'_> {
        FileCursor { file: self, caching, parents: Vec::new(), node, at, index, values: None }
    }
}

/// The position of a row in a file. The cursor reads a value block only if the caller asks for a value.
pub(super) struct FileCursor<'a> {
    file: &'a SortedFile,
    pub caching: Caching,
    parents: Vec<Parent>,
    node: Arc<Node>,
    at: Address,
    index: usize,
    values: Option<(Address, Bytes)>,
}

/// An inner node above a cursor.
struct Parent {
    node: Held,
    at: Address,
    index: usize,
}

enum Held {
    Node(Arc<Node>),
    /// The sizes of its entries before the index.
    Sizes(Sizes),
}

impl FileCursor<'_> {
    /// Moves to the first row at or after `key`, if the current leaf covers the key.
    pub(super) fn seek_in_leaf(&mut self, key: &[u8]) -> bool {
        assert_eq!(self.node.height, 0, "a cursor rests in a leaf");
        let index = self.node.search(key);
        let is_covered = 0 < index && index < self.node.entries.len();
        self.index = if is_covered { index } else { self.index };
        is_covered
    }

    pub(super) fn key(&self) -> &[u8] {
        self.node.key(self.index)
    }

    pub(super) fn summary(&self) -> &[u8] {
        self.node.note(self.index)
    }

    pub(super) fn entry(&self) -> &Entry {
        &self.node.entries[self.index]
    }

    /// The key, and the value unless the row is a tombstone.
    pub(super) fn row(&mut self) -> Result<(&[u8], Option<&[u8]>)> {
        let (key, entry) = (self.node.key(self.index), &self.node.entries[self.index]);
        let Some(place) = entry.value() else { return Ok((key, None)) };
        if self.values.as_ref().is_none_or(|(at, _)| *at != entry.block) {
            self.values = Some((entry.block, self.file.values(entry.block, self.caching)?));
        }
        let value = self.values.as_ref().and_then(|(_, values)| values.get(place));
        Ok((key, Some(value.ok_or_else(|| self.file.damaged(entry.block))?)))
    }

    /// The value without a copy. It keeps its whole block in memory.
    pub(super) fn shared_value(&mut self) -> Result<Option<Bytes>> {
        self.row()?;
        Ok(self
            .entry()
            .value()
            .zip(self.values.as_ref())
            .map(|(place, (_, values))| values.slice(place)))
    }

    /// The sizes of all rows before this one.
    pub(super) fn sizes_before(&self) -> Sizes {
        let before = |parent: &Parent| match &parent.node {
            Held::Node(node) => node.sizes(parent.index),
            Held::Sizes(sizes) => *sizes,
        };
        let others: Sizes = self.parents.iter().map(before).sum();
        others + self.node.sizes(self.index)
    }

    /// Moves to the next row, or to the previous one. That row must exist.
    pub(super) fn advance(&mut self, back: bool) -> Result<()> {
        while self.index == if back { 0 } else { self.node.entries.len() - 1 } {
            let parent = self.parents.pop().ok_or_else(|| self.file.damaged(self.file.root))?;
            self.node = match parent.node {
                Held::Node(node) => node,
                Held::Sizes(_) => self.file.node(parent.at, self.caching)?,
            };
            (self.at, self.index) = (parent.at, parent.index);
        }
        self.index = if back { self.index - 1 } else { self.index + 1 };
        self.descend(|node| if back { node.entries.len() - 1 } else { 0 })
    }

    fn descend(&mut self, mut choose: impl FnMut(&Node) -> usize) -> Result<()> {
        loop {
            let entry = self.node.entries.get(self.index);
            let entry = entry.ok_or_else(|| self.file.damaged(self.file.root))?;
            if self.node.height == 0 {
                return Ok(());
            }
            let (at, index) = (std::mem::replace(&mut self.at, entry.block), self.index);
            let child = self.file.child(self.at, self.node.height, self.caching)?;
            let node = std::mem::replace(&mut self.node, child);
            let is_large = node.data.len() > HELD_NODE_BYTES_MAX;
            let node = if is_large { Held::Sizes(node.sizes(index)) } else { Held::Node(node) };
            self.parents.push(Parent { node, at, index });
            self.index = choose(&self.node);
        }
    }
}
