//! Writes a sorted file from its beginning to its end.

use std::sync::Arc;

use mvcc::engine::{LsmCompactionMode, Table};
use vfs::DiskFile;

use super::block::{self, Address, DICTIONARIES_MAX, Node, Sizes, Stored, ValuePlace};
use super::bound::Bound;
use super::file::{DictionaryBlock, FileCursor, FileResources, SortedFile};
use super::packer::{Dictionary, Packer};
use super::run::Slice;
use super::{EngineOptions, Result};

/// The builder writes pieces of this size. They are small enough for the cache of the processor.
fn piece_bytes(options: &EngineOptions) -> usize {
    options.file_bytes_min / 32
}

/// A sync of the log waits for at most this many pieces of each table.
const PIECES_PER_SYNC: usize = 8;

/// After a block that compression has not shrunk by a quarter, the builder stores this many blocks uncompressed.
const UNCOMPRESSED_BLOCKS: u32 = 31;

/// A file that is being written.
pub(super) struct Builder<'a> {
    number: u64,
    file: Box<dyn DiskFile>,
    options: &'a EngineOptions,
    table: Table,
    value_block_bytes: usize,
    compression_level: i32,
    uncompressed_left: u32,
    /// The current shared block, and the indexes of its rows in the leaf.
    values: Vec<u8>,
    sharing: Vec<usize>,
    dictionaries: Vec<DictionaryBlock>,
    /// The current node of each height.
    nodes: Vec<Node>,
    /// Blocks that are not written yet, and their offset in the file.
    piece: Vec<u8>,
    offset: usize,
    synced_bytes: usize,
    unpaced_bytes: usize,
    first: Option<Bound>,
    key_bytes_max: usize,
    pub sizes: Sizes,
}

impl<'a> Builder<'a> {
    pub(super) fn new(
        number: u64,
        file: Box<dyn DiskFile>,
        table: Table,
        mode: LsmCompactionMode,
        options: &'a EngineOptions,
    ) -> Self {
        // Versions of a key are similar and rarely read, so larger blocks are better for them.
        let is_thorough =
            matches!(mode, LsmCompactionMode::Balanced | LsmCompactionMode::SaveSpace);
        let factor = match table {
            Table::Versions if is_thorough => 4,
            Table::Versions => 2,
            _ => 1,
        };
        let mut piece =
            Vec::with_capacity(piece_bytes(options) + (factor + 1) * options.block_bytes);
        piece.extend(super::file::HEADER.encode());
        Builder {
            number,
            file,
            options,
            table,
            value_block_bytes: factor * options.block_bytes,
            compression_level: options.compression_levels[usize::from(is_thorough)],
            uncompressed_left: 0,
            values: Vec::new(),
            sharing: Vec::new(),
            dictionaries: Vec::new(),
            nodes: vec![Node::default()],
            piece,
            offset: 0,
            synced_bytes: 0,
            unpaced_bytes: 0,
            first: None,
            key_bytes_max: 0,
            sizes: Sizes::default(),
        }
    }

    /// Adds a row. A row without a value is a tombstone.
    ///
    /// # Panics
    /// If the key is not greater than the previous one.
    pub(super) fn add(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        sizes: Sizes,
        packer: &mut Packer,
    ) -> Result<()> {
        assert_eq!(
            sizes.stored,
            Sizes::of_row(key, value, 0).stored,
            "readers find the value by it"
        );
        self.begin_row(key, sizes)?;
        let mut summary = Default::default();
        if let (Table::Latest, Some(value)) = (self.table, value) {
            summary = mvcc::engine::summary(value);
            if let Some(encoder) = packer.encoder_for(value, self.number, self.options)?
                && let Some(index) = self.include(&encoder.dictionary)?
            {
                let block = Stored { content: &encoder.pack(value)?, expanded: value.len() };
                return self.push_packed(key, summary, index, block, sizes);
            }
        }
        let place = value.map_or(ValuePlace::Absent, |_| ValuePlace::Shared(self.values.len()));
        self.sharing.push(self.nodes[0].entries.len());
        self.nodes[0].push_row(key, summary, place, sizes);
        self.values.extend_from_slice(value.unwrap_or_default());
        Ok(())
    }

    /// Like [`Builder::add`], with the value of `source`. If it is packed, it usually needs no decompression.
    pub(super) fn copy(
        &mut self,
        key: &[u8],
        source: &mut FileCursor<'_>,
        sizes: Sizes,
        packer: &mut Packer,
    ) -> Result<()> {
        if let Some(dictionary) = source.dictionary()?
            && !packer.is_forgotten(dictionary.id)
            && let Some(index) = self.include(&dictionary)?
        {
            self.begin_row(key, sizes)?;
            let (summary, block) = source.packed_row()?;
            let summary = if self.table == Table::Latest { summary } else { &[] };
            return self.push_packed(key, [summary, &[]], index, block, sizes);
        }
        self.add(key, source.row()?.1, sizes, packer)
    }

    /// Counts a row, and ends the blocks that are full.
    fn begin_row(&mut self, key: &[u8], sizes: Sizes) -> Result<()> {
        let leaf = &self.nodes[0];
        let previous = leaf.entries.len().checked_sub(1).map(|last| leaf.key(last));
        assert!(previous < Some(key), "rows are sorted, and no key occurs twice");
        if self.is_full(0) {
            self.end_node(0)?;
        } else if self.values.len() >= self.value_block_bytes {
            self.end_values()?;
        }
        self.first.get_or_insert_with(|| Bound::of(key));
        self.key_bytes_max = self.key_bytes_max.max(key.len());
        self.sizes = self.sizes + sizes;
        Ok(())
    }

    fn push_packed(
        &mut self,
        key: &[u8],
        summary: [&[u8]; 2],
        dictionary: usize,
        block: Stored<'_>,
        sizes: Sizes,
    ) -> Result<()> {
        let address = self.write_block(block)?;
        let leaf = &mut self.nodes[0];
        leaf.push_row(key, summary, ValuePlace::Packed(dictionary), sizes);
        leaf.entries.last_mut().expect("the leaf has a row").block = address;
        Ok(())
    }

    /// Writes a dictionary unless the file has it. Returns its index, or `None` if the file has too many others.
    fn include(&mut self, dictionary: &Dictionary) -> Result<Option<usize>> {
        let Dictionary { id, content, .. } = dictionary;
        let known = self.dictionaries.iter().position(|known| known.id == *id);
        if known.is_some() || self.dictionaries.len() == DICTIONARIES_MAX {
            return Ok(known);
        }
        let compressed = block::compress(content, self.compression_level)?;
        let at = self.write_block(Stored { content: &compressed, expanded: content.len() })?;
        self.dictionaries.push(DictionaryBlock { id: *id, at });
        Ok(Some(self.dictionaries.len() - 1))
    }

    /// Makes the content of the file durable. It must have at least one row.
    pub(super) fn finish(mut self, shared: &Arc<FileResources>) -> Result<Slice> {
        let leaf = &self.nodes[0];
        let last = Bound::of(leaf.key(leaf.entries.len() - 1));
        let mut height = 0;
        while height + 1 < self.nodes.len() {
            self.end_node(height)?;
            height += 1;
        }
        let root = &self.nodes[height];
        assert_eq!(root.sizes(root.entries.len()), self.sizes, "the root covers all rows");
        let root = self.write_node(height)?;
        self.write_piece()?;
        assert_eq!(root.offset + root.len, self.offset, "the root is the last block");
        self.sync()?;
        let Builder { number, file, sizes, first, key_bytes_max, dictionaries, .. } = self;
        let (stored_bytes, shared) = (sizes.stored, Arc::clone(shared));
        let file = Arc::new(SortedFile {
            number,
            root,
            stored_bytes,
            key_bytes_max,
            file: file.into(),
            shared,
            dictionaries,
            held_root: Default::default(),
            cached: Default::default(),
        });
        Ok(Slice {
            file,
            first: first.expect("the file has a row"),
            last,
            shift: 0,
            skipped_bytes: 0,
            sizes,
        })
    }

    /// A full node has at least two entries, so that the tree has a root even if keys are longer than blocks.
    fn is_full(&self, height: usize) -> bool {
        let node = &self.nodes[height];
        node.entries.len() >= 2 && node.data.len() >= self.options.block_bytes / 4
    }

    fn end_values(&mut self) -> Result<()> {
        assert!(!self.sharing.is_empty(), "a row refers to each value block");
        let compressed = self.compress()?;
        let start = self.piece.len();
        self.piece.extend_from_slice(compressed.as_ref().unwrap_or(&self.values));
        let block = self.seal(start, compressed.map_or(0, |_| self.values.len()))?;
        self.values.clear();
        for row in self.sharing.drain(..) {
            self.nodes[0].entries[row].block = block;
        }
        Ok(())
    }

    /// Compresses the shared block. Returns `None` if that is not worth its time, for example because the values are encrypted.
    fn compress(&mut self) -> Result<Option<Vec<u8>>> {
        let len = self.values.len();
        if self.uncompressed_left > 0 || len == 0 {
            self.uncompressed_left = self.uncompressed_left.saturating_sub(1);
            return Ok(None);
        }
        let compressed = block::compress(&self.values, self.compression_level)?;
        if !block::is_worth_compressing(len, compressed.len()) {
            // A short block says little about the next ones.
            let is_typical = len >= self.options.block_bytes / 2;
            self.uncompressed_left = if is_typical { UNCOMPRESSED_BLOCKS } else { 0 };
            return Ok(None);
        }
        Ok(Some(compressed))
    }

    fn write_node(&mut self, height: usize) -> Result<Address> {
        if !self.sharing.is_empty() {
            self.end_values()?;
        }
        let start = self.piece.len();
        self.nodes[height].encode(&mut self.piece);
        self.seal(start, 0)
    }

    /// Writes a node, and adds it to its parent.
    fn end_node(&mut self, height: usize) -> Result<()> {
        let block = self.write_node(height)?;
        if height + 1 == self.nodes.len() {
            self.nodes.push(Node::new(height + 1));
        } else if self.is_full(height + 1) {
            self.end_node(height + 1)?;
        }
        let [child, parent, ..] = &mut self.nodes[height..] else {
            unreachable!("it has a parent")
        };
        parent.push_child(child, block);
        child.entries.clear();
        child.data.clear();
        Ok(())
    }

    fn write_block(&mut self, block: Stored<'_>) -> Result<Address> {
        let start = self.piece.len();
        self.piece.extend_from_slice(block.content);
        self.seal(start, block.expanded)
    }

    /// Completes the block that begins at `piece[start]`.
    fn seal(&mut self, start: usize, expanded: usize) -> Result<Address> {
        let offset = self.offset + start;
        block::seal(&mut self.piece, start, expanded, self.number, offset);
        let len = self.piece.len() - start;
        if self.piece.len() >= piece_bytes(self.options) {
            self.write_piece()?;
        }
        if self.offset - self.synced_bytes >= PIECES_PER_SYNC * piece_bytes(self.options) {
            self.sync()?;
        }
        // A pause reads the clock, which takes as long as copying a packed value.
        self.unpaced_bytes += expanded.max(len);
        if self.unpaced_bytes >= self.options.block_bytes {
            self.unpaced_bytes = 0;
            self.options.pacer.pause();
        }
        Ok(Address { offset, len })
    }

    fn write_piece(&mut self) -> Result<()> {
        self.file.write_at(&self.piece, self.offset as u64)?;
        self.offset += self.piece.len();
        self.piece.clear();
        Ok(())
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn sync(&mut self) -> Result<()> {
        assert!(self.piece.is_empty(), "a sync covers all complete blocks");
        self.synced_bytes = self.offset;
        // broken SkipsSyncOfSortedFile: return Ok(());
        Ok(self.file.sync()?)
    }
}
