//! Writes a sorted file from its beginning to its end.

use std::cell::RefCell;
use std::sync::Arc;

use env::DiskFile;
use mvcc::engine::{Merging, Table};
use zstd::bulk::Compressor;

use super::block::{self, Address, Node, Sizes};
use super::bound::Bound;
use super::file::{FileResources, SortedFile};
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

thread_local! {
    static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::default();
}

/// A file that is being written.
pub(super) struct Builder<'a> {
    number: u64,
    file: Box<dyn DiskFile>,
    options: &'a EngineOptions,
    table: Table,
    value_block_bytes: usize,
    compression_level: i32,
    uncompressed_left: u32,
    /// Where the current value block begins in `piece`, and the number of the leaf's rows in earlier blocks.
    block_start: usize,
    placed: usize,
    /// The current node of each height.
    nodes: Vec<Node>,
    /// Blocks that are not written yet, and their offset in the file.
    piece: Vec<u8>,
    offset: usize,
    synced_bytes: usize,
    first: Option<Bound>,
    key_bytes_max: usize,
    pub sizes: Sizes,
}

impl<'a> Builder<'a> {
    pub(super) fn new(
        number: u64,
        file: Box<dyn DiskFile>,
        table: Table,
        merging: Merging,
        options: &'a EngineOptions,
    ) -> Self {
        // Versions of a key are similar and rarely read, so larger blocks are better for them.
        let is_thorough = matches!(merging, Merging::Balanced | Merging::SaveSpace);
        let factor = match table {
            Table::Versions if is_thorough => 4,
            Table::Versions => 2,
            _ => 1,
        };
        Builder {
            number,
            file,
            options,
            table,
            value_block_bytes: factor * options.block_bytes,
            compression_level: options.compression_levels[usize::from(is_thorough)],
            uncompressed_left: 0,
            block_start: 0,
            placed: 0,
            nodes: vec![Node::default()],
            piece: Vec::with_capacity(piece_bytes(options) + (factor + 1) * options.block_bytes),
            offset: 0,
            synced_bytes: 0,
            first: None,
            key_bytes_max: 0,
            sizes: Sizes::default(),
        }
    }

    /// Adds a row. A row without a value is a tombstone.
    ///
    /// # Panics
    /// If the key is not greater than the previous one.
    pub(super) fn add(&mut self, key: &[u8], value: Option<&[u8]>, sizes: Sizes) -> Result<()> {
        let leaf = &self.nodes[0];
        let previous = leaf.entries.len().checked_sub(1).map(|last| leaf.key(last));
        assert!(previous < Some(key), "rows are sorted, and no key occurs twice");
        assert_eq!(
            sizes.stored,
            Sizes::of_row(key, value, 0).stored,
            "readers find the value by it"
        );
        if self.is_full(0) {
            self.end_node(0)?;
        } else if self.piece.len() - self.block_start >= self.value_block_bytes {
            self.end_values()?;
        }
        self.first.get_or_insert_with(|| Bound::of(key));
        self.key_bytes_max = self.key_bytes_max.max(key.len());
        let value_at = value.map(|_| self.piece.len() - self.block_start);
        let summary = value.filter(|_| self.table == Table::Latest).map(mvcc::engine::summary);
        self.nodes[0].push_row(key, summary.unwrap_or_default(), value_at, sizes);
        self.piece.extend_from_slice(value.unwrap_or_default());
        self.sizes = self.sizes + sizes;
        Ok(())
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
        let Builder { number, file, sizes, first, key_bytes_max, .. } = self;
        let (stored_bytes, shared) = (sizes.stored, Arc::clone(shared));
        let file = Arc::new(SortedFile {
            number,
            root,
            stored_bytes,
            key_bytes_max,
            file: file.into(),
            shared,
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
        let expanded = self.compress()?;
        let block = self.seal(expanded)?;
        let rows = &mut self.nodes[0].entries;
        assert!(self.placed < rows.len(), "a row refers to each value block");
        rows[self.placed..].iter_mut().for_each(|row| row.block = block);
        self.placed = rows.len();
        Ok(())
    }

    /// Compresses the current block, and returns its former length. Returns 0 and keeps the block if compression is not
    /// worth its time, for example because the values are encrypted.
    fn compress(&mut self) -> Result<usize> {
        let len = self.piece.len() - self.block_start;
        if self.uncompressed_left > 0 || len == 0 {
            self.uncompressed_left = self.uncompressed_left.saturating_sub(1);
            return Ok(0);
        }
        let compressed = COMPRESSOR.with_borrow_mut(|zstd| {
            zstd.set_compression_level(self.compression_level)?;
            zstd.compress(&self.piece[self.block_start..])
        })?;
        if compressed.len() > len / 4 * 3 {
            // A short block says little about the next ones.
            let is_typical = len >= self.options.block_bytes / 2;
            self.uncompressed_left = if is_typical { UNCOMPRESSED_BLOCKS } else { 0 };
            return Ok(0);
        }
        self.piece.truncate(self.block_start);
        self.piece.extend_from_slice(&compressed);
        Ok(len)
    }

    fn write_node(&mut self, height: usize) -> Result<Address> {
        if height == 0 {
            self.end_values()?;
            self.placed = 0;
        }
        assert_eq!(self.block_start, self.piece.len(), "a key block contains no values");
        self.nodes[height].encode(&mut self.piece);
        self.seal(0)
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

    fn seal(&mut self, expanded: usize) -> Result<Address> {
        let start = self.block_start;
        let offset = self.offset + start;
        block::seal(&mut self.piece, start, expanded, self.number, offset);
        let len = self.piece.len() - start;
        if self.piece.len() >= piece_bytes(self.options) {
            self.write_piece()?;
        }
        if self.offset - self.synced_bytes >= PIECES_PER_SYNC * piece_bytes(self.options) {
            self.sync()?;
        }
        self.block_start = self.piece.len();
        self.options.pacer.pause();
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
