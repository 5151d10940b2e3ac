//! Reads a sorted file: an immutable search tree of key blocks, whose leaves refer to value blocks.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use mvcc::engine::{EngineError, ReadLimit};
use vfs::{DiskFile, FileHeader, HeaderError};

use super::block::{self, Address, Entry, Node, Sizes, Stored, ValuePlace};
use super::packer::Dictionary;
use super::unused::UnusedFiles;
use super::{Result, lock};

/// The beginning of each sorted file.
pub(super) const HEADER: FileHeader = FileHeader { magic: *b"QuorRows", version: 1 };

/// The typical size of a decoded block, from which the cache estimates their number.
const TYPICAL_BLOCK_BYTES: usize = 16 << 10;

/// For a [`ReadLimit`], a block from the cache counts with this fraction of its size.
const CACHED_SPEEDUP: usize = 16;

/// A cursor does not hold an inner node that is larger than this, but reads it again.
const HELD_NODE_BYTES_MAX: usize = if cfg!(test) { 800 } else { 64 << 10 };

/// A file with fewer cached blocks removes them one by one when it is closed. Other files search the whole cache.
const LISTED_BLOCKS: usize = 512;

/// A file keeps its root outside of the cache, unless it needs more memory than this.
const HELD_ROOT_BYTES_MAX: usize = if cfg!(test) { 800 } else { 12 << 10 };

/// A cursor reads more and more packed values at once, up to this size.
const READ_AHEAD_BYTES_MAX: usize = 32 << 10;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum CacheKey {
    /// The number of a file, and an offset.
    Block(u64, usize),
    /// Many files have the dictionary with this id.
    Dictionary(u64),
}

#[derive(Clone)]
enum Block {
    Keys(Arc<Node>),
    Values(Bytes),
    Dictionary(Arc<Dictionary>),
}

impl Block {
    fn memory_bytes(&self) -> usize {
        match self {
            Block::Keys(node) => node.memory_bytes(),
            Block::Values(values) => values.len(),
            Block::Dictionary(one) => one.content.len() + one.decoder.sizeof(),
        }
    }
}

#[derive(Clone)]
struct ByMemory;

impl quick_cache::Weighter<CacheKey, Block> for ByMemory {
    fn weight(&self, _: &CacheKey, block: &Block) -> u64 {
        (block.memory_bytes() + size_of::<Node>()) as u64
    }
}

/// What all files of an engine share.
pub(super) struct FileResources {
    /// Decoded blocks.
    cache: quick_cache::sync::Cache<CacheKey, Block, ByMemory>,
    /// The first corruption that a read has found.
    pub corruption: OnceLock<String>,
    pub unused: UnusedFiles,
}

impl FileResources {
    pub(super) fn new(cache_bytes: usize) -> FileResources {
        let blocks = cache_bytes / TYPICAL_BLOCK_BYTES + 1;
        let cache = quick_cache::sync::Cache::with_weighter(blocks, cache_bytes as u64, ByMemory);
        FileResources { cache, corruption: OnceLock::new(), unused: UnusedFiles::default() }
    }
}

/// Whether a reader adds the blocks that it reads to the cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Caching {
    Fill,
    Bypass,
}

/// The copy of a [`Dictionary`] in a file.
#[derive(Clone, Copy)]
pub(super) struct DictionaryBlock {
    pub id: u64,
    pub at: Address,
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
    pub dictionaries: Vec<DictionaryBlock>,
    /// A lookup asks a file of each run, and mostly needs only its root.
    pub held_root: OnceLock<Arc<Node>>,
    /// The offsets of the first [`LISTED_BLOCKS`] that were added to the cache.
    pub cached: Mutex<Vec<usize>>,
}

impl Drop for SortedFile {
    fn drop(&mut self) {
        let (cache, cached) = (&self.shared.cache, lock(&self.cached));
        if cached.len() < LISTED_BLOCKS {
            for &offset in &*cached {
                cache.remove(&CacheKey::Block(self.number, offset));
            }
        } else {
            cache.retain(|key, _| !matches!(key, CacheKey::Block(file, _) if *file == self.number));
        }
        self.shared.unused.push(Arc::clone(&self.file));
    }
}

pub(super) fn name(number: u64) -> String {
    format!("{number:08}.rows")
}

/// Checks that a file begins with this header.
pub(super) fn check_header(header: FileHeader, file: &dyn DiskFile, name: &str) -> Result<()> {
    let mut bytes = [0; FileHeader::BYTES];
    file.read_at(&mut bytes, 0)?;
    match header.check(&bytes) {
        Ok(_) => Ok(()),
        Err(HeaderError::Invalid) => Err(EngineError::Corrupted(format!(
            "the header of {name} differs from what was written"
        ))),
        Err(later) => Err(EngineError::Later(format!("{name} {later}"))),
    }
}

impl SortedFile {
    pub(super) fn disk_bytes(&self) -> usize {
        self.root.offset + self.root.len
    }

    pub(super) fn corrupt(&self, at: Address) -> EngineError {
        let (offset, name) = (at.offset, name(self.number));
        let what = format!("the block at byte {offset} of {name} differs from what was written");
        let _first_cause_remains = self.shared.corruption.set(what.clone());
        EngineError::Corrupted(what)
    }

    fn read(&self, bytes: &mut [u8], offset: usize) -> Result<()> {
        self.file.read_at(bytes, offset as u64).map(drop).map_err(|error| {
            let _first_cause_remains = self
                .shared
                .corruption
                .set(format!("{} cannot be read: {error}", name(self.number)));
            error.into()
        })
    }

    /// Reads a block that needs no dictionary.
    fn content(&self, at: Address) -> Result<Vec<u8>> {
        let mut bytes = vec![0; at.len.min(self.disk_bytes())];
        self.read(&mut bytes, at.offset)?;
        block::open(bytes, self.number, at.offset).ok_or_else(|| self.corrupt(at))
    }

    /// Returns a block from the cache, or else from `load`. `load` returns `None` if the block is invalid.
    fn block(
        &self,
        at: Address,
        caching: Caching,
        load: impl FnOnce() -> Result<Option<Block>>,
    ) -> Result<Block> {
        let key = CacheKey::Block(self.number, at.offset);
        if let Some(block) = self.shared.cache.get(&key) {
            ReadLimit::count(block.memory_bytes() / CACHED_SPEEDUP)?;
            return Ok(block);
        }
        let block = load()?.ok_or_else(|| self.corrupt(at))?;
        if caching == Caching::Fill {
            self.shared.cache.insert(key, block.clone());
            let mut cached = lock(&self.cached);
            if cached.len() < LISTED_BLOCKS {
                cached.push(at.offset);
            }
        }
        ReadLimit::count(block.memory_bytes())?;
        Ok(block)
    }

    /// The dictionary of a row, if its value is packed.
    fn dictionary(&self, row: &Entry) -> Result<Option<Arc<Dictionary>>> {
        let ValuePlace::Packed(index) = row.place() else { return Ok(None) };
        let &DictionaryBlock { id, at } =
            self.dictionaries.get(index).ok_or_else(|| self.corrupt(row.block))?;
        let key = CacheKey::Dictionary(id);
        if let Some(Block::Dictionary(dictionary)) = self.shared.cache.get(&key) {
            return Ok(Some(dictionary));
        }
        let dictionary = Dictionary::new(id, self.content(at)?).ok_or_else(|| self.corrupt(at))?;
        self.shared.cache.insert(key, Block::Dictionary(Arc::clone(&dictionary)));
        ReadLimit::count(dictionary.content.len())?;
        Ok(Some(dictionary))
    }

    fn node(&self, at: Address, caching: Caching) -> Result<Arc<Node>> {
        let load = || Ok(Node::decode(&self.content(at)?).map(|node| Block::Keys(node.into())));
        match self.block(at, caching, load)? {
            Block::Keys(node) => Ok(node),
            _ => Err(self.corrupt(at)),
        }
    }

    fn root(&self, caching: Caching) -> Result<Cow<'_, Arc<Node>>> {
        if let Some(root) = self.held_root.get() {
            ReadLimit::count(root.memory_bytes() / CACHED_SPEEDUP)?;
            return Ok(Cow::Borrowed(root));
        }
        let root = self.node(self.root, caching)?;
        if root.memory_bytes() > HELD_ROOT_BYTES_MAX {
            return Ok(Cow::Owned(root));
        }
        Ok(Cow::Borrowed(self.held_root.get_or_init(|| root)))
    }

    /// The child of a node with this height. Heights decrease, so a search ends.
    fn child(&self, at: Address, height: usize, caching: Caching) -> Result<Arc<Node>> {
        let child = self.node(at, caching)?;
        if child.height == height - 1 { Ok(child) } else { Err(self.corrupt(at)) }
    }

    /// The value block of a row.
    fn values(&self, row: &Entry, caching: Caching, window: &mut Window) -> Result<Bytes> {
        let at = row.block;
        let load = || {
            let values = match self.dictionary(row)? {
                Some(dictionary) => window.block(self, at)?.decompress(Some(&dictionary)),
                None => Some(self.content(at)?),
            };
            Ok(values.map(|values| Block::Values(values.into())))
        };
        match self.block(at, caching, load)? {
            Block::Values(values) => Ok(values),
            _ => Err(self.corrupt(at)),
        }
    }

    /// The row with this key. The cursor cannot advance beyond its leaf.
    pub(super) fn find(&self, key: &[u8]) -> Result<Option<FileCursor<'_>>> {
        let mut at = self.root;
        let mut node = self.root(Caching::Fill)?;
        loop {
            let index = node.search(key);
            if index == node.entries.len() || !node.may_contain(index, key) {
                return Ok(None);
            }
            if node.height == 0 {
                let is_found = node.key(index) == key;
                return Ok(
                    is_found.then(|| self.cursor(node.into_owned(), at, index, Caching::Fill))
                );
            }
            at = node.entries[index].block;
            node = Cow::Owned(self.child(at, node.height, Caching::Fill)?);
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
        let root = self.root(caching)?.into_owned();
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
        FileCursor {
            file: self,
            caching,
            parents: Vec::new(),
            node,
            at,
            index,
            values: [None, None],
            window: Window::default(),
        }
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
    /// The last shared block and the last packed value. Their rows may alternate.
    values: [Option<(Address, Bytes)>; 2],
    window: Window,
}

/// The last bytes that a cursor has read for packed values.
#[derive(Default)]
struct Window {
    offset: usize,
    bytes: Vec<u8>,
}

impl Window {
    fn block(&mut self, file: &SortedFile, at: Address) -> Result<Stored<'_>> {
        let rest = file.disk_bytes().checked_sub(at.offset).filter(|&rest| at.len <= rest);
        let rest = rest.ok_or_else(|| file.corrupt(at))?;
        let end = self.offset + self.bytes.len();
        if at.offset < self.offset || end < at.offset + at.len {
            let is_sequential = (self.offset..end + self.bytes.len()).contains(&at.offset);
            let ahead = if is_sequential { 4 * self.bytes.len() } else { 0 };
            self.bytes.resize(ahead.min(READ_AHEAD_BYTES_MAX).clamp(at.len, rest), 0);
            self.offset = at.offset;
            file.read(&mut self.bytes, at.offset)?;
        }
        let bytes = &self.bytes[at.offset - self.offset..][..at.len];
        block::verify(bytes, file.number, at.offset).ok_or_else(|| file.corrupt(at))
    }
}

/// A value block, and the place of a value in it.
type Loaded<'a> = (&'a Bytes, Range<usize>);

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

    /// Whether `key` lies between this row and the previous one of its leaf, so that the file does not have it.
    pub(super) fn follows_gap_with(&self, key: &[u8]) -> bool {
        self.index > 0 && key < self.key() && self.node.key(self.index - 1) < key
    }

    /// The number of rows after this one in its leaf whose keys are less than `end`.
    pub(super) fn rows_before(&self, end: &[u8]) -> usize {
        self.node.search(end).saturating_sub(self.index + 1)
    }

    /// Moves to a later row, which must be in the same leaf.
    #[inline]
    pub(super) fn advance_in_leaf(&mut self, rows: usize) {
        self.index += rows;
    }

    #[inline]
    pub(super) fn key(&self) -> &[u8] {
        self.node.key(self.index)
    }

    #[inline]
    pub(super) fn summary(&self) -> &[u8] {
        self.node.note(self.index)
    }

    #[inline]
    pub(super) fn entry(&self) -> &Entry {
        &self.node.entries[self.index]
    }

    /// Reads the value block unless the row is a tombstone. Returns the key, too.
    #[inline]
    fn load(&mut self) -> Result<(&[u8], Option<Loaded<'_>>)> {
        let key = self.node.key(self.index);
        let entry = &self.node.entries[self.index];
        let Some(place) = entry.value() else { return Ok((key, None)) };
        let [shared, packed] = &mut self.values;
        let held = if matches!(entry.place(), ValuePlace::Packed(_)) { packed } else { shared };
        if held.as_ref().is_none_or(|(at, _)| *at != entry.block) {
            *held = Some((entry.block, self.file.values(entry, self.caching, &mut self.window)?));
        }
        match held {
            Some((_, block)) if place.end <= block.len() => Ok((key, Some((block, place)))),
            _ => Err(self.file.corrupt(entry.block)),
        }
    }

    /// The key, and the value unless the row is a tombstone.
    #[inline]
    pub(super) fn row(&mut self) -> Result<(&[u8], Option<&[u8]>)> {
        let (key, loaded) = self.load()?;
        Ok((key, loaded.map(|(block, place)| &block[place])))
    }

    /// The value without a copy. It keeps its whole block in memory.
    #[inline]
    pub(super) fn shared_value(&mut self) -> Result<Option<Bytes>> {
        Ok(self.load()?.1.map(|(block, place)| block.slice(place)))
    }

    /// The value in memory of its own, so that the caller does not keep other values in memory.
    pub(super) fn owned_value(&mut self) -> Result<Option<Bytes>> {
        let Some((block, place)) = self.load()?.1 else { return Ok(None) };
        let is_whole = place.len() == block.len();
        Ok(Some(if is_whole { block.clone() } else { Bytes::copy_from_slice(&block[place]) }))
    }

    /// The dictionary of the value, if it is packed.
    pub(super) fn dictionary(&self) -> Result<Option<Arc<Dictionary>>> {
        self.file.dictionary(self.entry())
    }

    /// The summary and the verified block of a packed value.
    pub(super) fn packed_row(&mut self) -> Result<(&[u8], Stored<'_>)> {
        let at = self.entry().block;
        Ok((self.node.note(self.index), self.window.block(self.file, at)?))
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
            let parent = self.parents.pop().ok_or_else(|| self.file.corrupt(self.file.root))?;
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
            let entry = entry.ok_or_else(|| self.file.corrupt(self.file.root))?;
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
