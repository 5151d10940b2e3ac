//! Blocks: the parts of a file that are read, verified and cached as a whole.
//!
//! A *value block* has several values, or a [packed](super::packer) one. A *key block* is a node of the file's search tree.
//! `docs/reference/storage-format.md` describes every byte.

use std::cell::RefCell;
use std::io;
use std::iter::Sum;
use std::ops::{Add, Range};

use prost::{decode_length_delimiter, encode_length_delimiter};
use zstd::bulk::Compressor;
use zstd::zstd_safe::DCtx;

use super::packer::Dictionary;

/// The maximum number of dictionaries in a file.
pub(super) const DICTIONARIES_MAX: usize = 8;

/// The size of a row in addition to its key and its value.
const ROW_OVERHEAD_BYTES: usize = 8;

/// An upper bound of all sizes on disk: 256 TiB. Sums of such sizes do not overflow.
pub(super) const BYTES_END: u64 = 1 << 48;

/// With these two, a Bloom filter accepts about 1 % of the keys that it does not contain.
const FILTER_BITS_PER_KEY: usize = 10;
const FILTER_PROBES: u64 = 5;

/// The place of a block in its file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Address {
    pub offset: usize,
    pub len: usize,
}

/// The uncompressed size of rows, in bytes.
///
/// Summed over all runs, `stored - obsolete` is the size of the rows that readers see. This holds for each key, and
/// therefore for each span.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sizes {
    pub stored: usize,
    /// The size of the tombstones among these rows, and of the rows in older runs that these rows replace.
    pub obsolete: usize,
}

impl Sizes {
    /// The sizes of a row that replaces one of `replaced` bytes. A row without a value is a tombstone.
    pub(super) fn of_row(key: &[u8], value: Option<&[u8]>, replaced: usize) -> Sizes {
        let stored = key.len() + value.map_or(0, <[u8]>::len) + ROW_OVERHEAD_BYTES;
        Sizes { stored, obsolete: replaced + if value.is_none() { stored } else { 0 } }
    }

    /// `None` if `other` is not a part of these sizes.
    pub(super) fn checked_sub(self, other: Sizes) -> Option<Sizes> {
        let stored = self.stored.checked_sub(other.stored)?;
        Some(Sizes { stored, obsolete: self.obsolete.checked_sub(other.obsolete)? })
    }

    pub(super) fn live(self) -> usize {
        self.stored.saturating_sub(self.obsolete)
    }
}

impl Add for Sizes {
    type Output = Sizes;

    fn add(self, other: Sizes) -> Sizes {
        Sizes { stored: self.stored + other.stored, obsolete: self.obsolete + other.obsolete }
    }
}

impl Sum for Sizes {
    fn sum<I: Iterator<Item = Sizes>>(parts: I) -> Sizes {
        parts.fold(Sizes::default(), Add::add)
    }
}

/// Where the value of an entry is in its block.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ValuePlace {
    /// The entry is a tombstone or a child.
    Absent,
    /// The value is the whole block, which needs the dictionary of the file with this index.
    Packed(usize),
    /// The value begins at this offset.
    Shared(usize),
}

impl ValuePlace {
    fn encode(self) -> usize {
        match self {
            ValuePlace::Absent => 0,
            ValuePlace::Packed(dictionary) => 1 + dictionary,
            ValuePlace::Shared(offset) => 1 + DICTIONARIES_MAX + offset,
        }
    }
}

/// A row in a leaf, or a child in an inner node. The key of a child is its last one.
pub(super) struct Entry {
    key: Range<usize>,
    /// The *note* follows the key: the filter of a child that is a leaf, or the [summary](mvcc::engine::summary) of a row.
    note_end: usize,
    /// The value block of a row, or the key block of a child.
    pub block: Address,
    /// An encoded [`ValuePlace`].
    value_at: usize,
    pub sizes: Sizes,
}

impl Entry {
    #[inline]
    pub(super) fn place(&self) -> ValuePlace {
        match self.value_at {
            0 => ValuePlace::Absent,
            at @ 1..=DICTIONARIES_MAX => ValuePlace::Packed(at - 1),
            at => ValuePlace::Shared(at - 1 - DICTIONARIES_MAX),
        }
    }

    /// The place of the value in its block; `None` for a tombstone.
    #[inline]
    pub(super) fn value(&self) -> Option<Range<usize>> {
        let start = match self.place() {
            ValuePlace::Absent => return None,
            ValuePlace::Packed(_) => 0,
            ValuePlace::Shared(offset) => offset,
        };
        Some(start..start + self.sizes.stored - self.key.len() - ROW_OVERHEAD_BYTES)
    }
}

/// A decoded key block.
#[derive(Default)]
pub(super) struct Node {
    /// 0 for a leaf.
    pub height: usize,
    pub entries: Vec<Entry>,
    /// The keys and notes of the entries.
    pub data: Vec<u8>,
    /// The length of the prefix that all keys share, and the [`head`] of the rest of each. So a search mostly compares
    /// numbers that are next to each other in memory.
    prefix_len: usize,
    heads: Vec<u64>,
}

impl Node {
    pub(super) fn new(height: usize) -> Node {
        Node { height, ..Node::default() }
    }

    #[inline]
    pub(super) fn key(&self, index: usize) -> &[u8] {
        &self.data[self.entries[index].key.clone()]
    }

    /// The index of the first entry whose key is at least `key`. The node must have been decoded.
    pub(super) fn search(&self, key: &[u8]) -> usize {
        assert_eq!(self.heads.len(), self.entries.len(), "only a decoded node is searched");
        let prefix = &self.data[..self.prefix_len];
        let Some(rest) = key.strip_prefix(prefix) else {
            return if key < prefix { 0 } else { self.entries.len() };
        };
        let head = head(rest);
        let first = self.heads.partition_point(|&other| other < head);
        let ties = self.heads[first..].iter().take_while(|&&other| other == head).count();
        first
            + self.entries[first..][..ties]
                .partition_point(|entry| self.data[entry.key.clone()] < *key)
    }

    /// The sizes of the first `count` entries.
    pub(super) fn sizes(&self, count: usize) -> Sizes {
        self.entries[..count].iter().map(|entry| entry.sizes).sum()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.data.capacity() + self.entries.capacity() * size_of::<(Entry, u64)>()
    }

    /// Adds a row. The caller sets its block when that is written.
    pub(super) fn push_row(
        &mut self,
        key: &[u8],
        summary: [&[u8]; 2],
        place: ValuePlace,
        sizes: Sizes,
    ) {
        assert_eq!(self.height, 0, "only a leaf has rows");
        let key = self.push_key(key);
        let block = Address::default();
        let value_at = place.encode();
        summary.iter().for_each(|piece| self.data.extend_from_slice(piece));
        self.entries.push(Entry { note_end: self.data.len(), key, block, value_at, sizes });
    }

    pub(super) fn push_child(&mut self, child: &Node, block: Address) {
        let count = child.entries.len();
        assert_eq!(self.height, child.height + 1, "all leaves have the same depth");
        assert!(count > 0, "a child has entries");
        let previous = self.entries.len().checked_sub(1).map(|last| self.key(last));
        assert!(previous < Some(child.key(0)), "the children of a node do not overlap");
        let key = self.push_key(child.key(count - 1));
        if child.height == 0 {
            let len = (count * FILTER_BITS_PER_KEY).div_ceil(8);
            self.data.resize(key.end + len, 0);
            for (byte, mask) in (0..count).flat_map(|index| probes(child.key(index), len)) {
                self.data[key.end + byte] |= mask;
            }
        }
        let (note_end, sizes) = (self.data.len(), child.sizes(count));
        self.entries.push(Entry { key, note_end, block, value_at: 0, sizes });
    }

    fn push_key(&mut self, key: &[u8]) -> Range<usize> {
        self.data.extend_from_slice(key);
        self.data.len() - key.len()..self.data.len()
    }

    #[inline]
    pub(super) fn note(&self, index: usize) -> &[u8] {
        let entry = &self.entries[index];
        &self.data[entry.key.end..entry.note_end]
    }

    /// Returns false only if the child at `index` does not contain the key.
    pub(super) fn may_contain(&self, index: usize, key: &[u8]) -> bool {
        let filter = if self.height == 0 { &[] } else { self.note(index) };
        filter.is_empty() || probes(key, filter.len()).all(|(byte, mask)| filter[byte] & mask != 0)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        assert!(!self.entries.is_empty(), "a node has entries");
        put_numbers(out, [self.height, self.entries.len(), self.data.len()]);
        let (mut previous, mut block) = (&[][..], Address::default());
        for entry in &self.entries {
            assert!(entry.block.len > 0, "a block is written before the node that refers to it");
            let key = &self.data[entry.key.clone()];
            let shared = shared_len(key, previous);
            put_numbers(out, [shared, key.len() - shared, entry.note_end - entry.key.end]);
            out.extend_from_slice(&self.data[entry.key.start + shared..entry.note_end]);
            put_numbers(out, [entry.value_at, entry.sizes.stored, entry.sizes.obsolete]);
            match entry.block == block {
                true => put_numbers(out, [0]),
                false => put_numbers(out, [entry.block.len, entry.block.offset]),
            }
            (previous, block) = (key, entry.block);
        }
    }

    /// Decodes a block whose checksum is correct. Returns `None` unless its keys are sorted and its sizes are possible.
    pub(super) fn decode(mut input: &[u8]) -> Option<Node> {
        let [height, count, data_len] = numbers(&mut input)?;
        let mut node = Node::new(height);
        // The sizes may be impossible. A failed allocation must not look like corruption, so they are limited instead.
        node.entries.reserve_exact(count.min(input.len()));
        node.data.reserve_exact(data_len.min(input.len().saturating_mul(RESERVED_PER_BYTE)));
        let (mut previous, mut block) = (0..0, Address::default());
        for _ in 0..count {
            let [shared, rest, note] = numbers(&mut input)?;
            let own = input.split_off(..rest.checked_add(note)?)?;
            let [value_at, stored, obsolete, len] = numbers(&mut input)?;
            if len > 0 {
                block = Address { offset: numbers::<1>(&mut input)?[0], len };
            }
            // The shared prefix is the longest one, so the byte after it decides the order.
            let is_sorted = own[..rest].first() > node.data[previous.clone()].get(shared);
            if shared > previous.len()
                || !(is_sorted || node.entries.is_empty())
                || stored < shared + rest + ROW_OVERHEAD_BYTES
                || (value_at | stored | obsolete) as u64 >= BYTES_END
            {
                return None;
            }
            let key = node.data.len()..node.data.len() + shared + rest;
            node.data.extend_from_within(previous.start..previous.start + shared);
            node.data.extend_from_slice(own);
            previous = key.clone();
            let (note_end, sizes) = (node.data.len(), Sizes { stored, obsolete });
            node.entries.push(Entry { key, note_end, block, value_at, sizes });
        }
        node.data.shrink_to_fit();
        node.prefix_len = shared_len(node.key(count.checked_sub(1)?), node.key(0));
        let rest = |index| node.key(index).get(node.prefix_len..).unwrap_or_default();
        node.heads = (0..count).map(rest).map(head).collect();
        input.is_empty().then_some(node)
    }
}

/// A decoded node gets at most this much memory in advance, for each byte of its block. It grows if its keys share more.
const RESERVED_PER_BYTE: usize = 64;

/// The first 8 bytes, padded with zeros. If the heads of two keys differ, they have the order of the keys.
fn head(key: &[u8]) -> u64 {
    let padded = || std::array::from_fn(|at| key.get(at).copied().unwrap_or(0));
    u64::from_be_bytes(key.first_chunk().copied().unwrap_or_else(padded))
}

fn shared_len(a: &[u8], b: &[u8]) -> usize {
    let words = a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0);
    let len = 8 * words.take_while(|(a, b)| a == b).count();
    len + a[len..].iter().zip(&b[len..]).take_while(|(a, b)| a == b).count()
}

fn put_numbers<const N: usize>(out: &mut Vec<u8>, numbers: [usize; N]) {
    for number in numbers {
        match u8::try_from(number) {
            Ok(byte @ ..0x80) => out.push(byte),
            _ => encode_length_delimiter(number, out).expect("a vector grows"),
        }
    }
}

fn numbers<const N: usize>(input: &mut &[u8]) -> Option<[usize; N]> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = decode_length_delimiter(&mut *input).ok()?;
    }
    Some(numbers)
}

/// The bits of a key in a filter of `len` bytes, as the index of a byte and a mask. Source: Kirsch and Mitzenmacher,
/// "Less Hashing, Same Performance" (ESA 2006).
fn probes(key: &[u8], len: usize) -> impl Iterator<Item = (usize, u8)> + use<> {
    let hash = xxhash_rust::xxh3::xxh3_64(key);
    (0..FILTER_PROBES).map(move |probe| {
        let fraction = hash.wrapping_add(probe.wrapping_mul(hash << 32)) >> 32;
        let bit = ((fraction * 8 * len as u64) >> 32) as usize;
        (bit / 8, 1 << (bit % 8))
    })
}

/// The checksum covers the place of a block, so that a correct block at a wrong place is noticed.
fn checksum(file: u64, offset: usize, content: &[u8]) -> [u8; 8] {
    xxhash_rust::xxh3::xxh3_64_with_seed(content, file.rotate_left(32) ^ offset as u64)
        .to_le_bytes()
}

/// Completes the block that begins at `out[start]`, and at `offset` in its file. `expanded` is the length of the
/// content after decompression, or 0 if it is not compressed.
pub(super) fn seal(out: &mut Vec<u8>, start: usize, expanded: usize, file: u64, offset: usize) {
    let expanded = u32::try_from(expanded).expect("a value is shorter than 4 GiB");
    out.extend(expanded.to_le_bytes());
    out.extend(checksum(file, offset, &out[start..]));
}

/// Compresses the content of a block without a dictionary.
pub(super) fn compress(content: &[u8], level: i32) -> io::Result<Vec<u8>> {
    thread_local! {
        static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::default();
    }
    COMPRESSOR.with_borrow_mut(|zstd| {
        zstd.set_compression_level(level)?;
        zstd.compress(content)
    })
}

/// Compression must save a quarter to be worth its time.
pub(super) fn is_worth_compressing(bytes: usize, compressed_bytes: usize) -> bool {
    compressed_bytes <= bytes / 4 * 3
}

/// The content of a block as it is stored. See [`seal`].
#[derive(Clone, Copy)]
pub(super) struct Stored<'a> {
    pub content: &'a [u8],
    pub expanded: usize,
}

impl Stored<'_> {
    /// Returns `None` if the content is invalid.
    pub(super) fn decompress(self, dictionary: Option<&Dictionary>) -> Option<Vec<u8>> {
        thread_local! {
            static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::default();
        }
        let mut out = Vec::with_capacity(self.expanded);
        let len = DECOMPRESSOR.with_borrow_mut(|zstd| match dictionary {
            Some(one) => zstd.decompress_using_ddict(&mut out, self.content, &one.decoder),
            None => zstd.decompress(&mut out, self.content),
        });
        (len == Ok(self.expanded)).then_some(out)
    }
}

/// Returns `None` if the block is corrupt.
#[cfg_attr(feature = "broken", broken::variants)]
pub(super) fn verify(block: &[u8], file: u64, offset: usize) -> Option<Stored<'_>> {
    let (covered, sum) = block.split_last_chunk()?;
    let is_intact = *sum == checksum(file, offset, covered);
    // broken IgnoresBlockChecksum: let is_intact = true;
    let (content, expanded) = covered.split_last_chunk()?;
    is_intact.then_some(Stored { content, expanded: u32::from_le_bytes(*expanded) as usize })
}

/// Verifies and decompresses a block that needs no dictionary. Returns `None` if it is corrupt.
pub(super) fn open(mut block: Vec<u8>, file: u64, offset: usize) -> Option<Vec<u8>> {
    let stored = verify(&block, file, offset)?;
    if stored.expanded > 0 {
        return stored.decompress(None);
    }
    block.truncate(stored.content.len());
    Some(block)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaf(keys: &[&str]) -> Node {
        let mut node = Node::new(0);
        for key in keys.iter().map(|key| key.as_bytes()) {
            node.push_row(key, [b"", b""], ValuePlace::Shared(0), Sizes::of_row(key, Some(b""), 0));
        }
        node.entries.iter_mut().for_each(|row| row.block = Address { offset: 0, len: 12 });
        node
    }

    fn is_valid(node: &Node) -> bool {
        let mut bytes = Vec::new();
        node.encode(&mut bytes);
        Node::decode(&bytes).is_some()
    }

    #[test]
    fn a_block_with_unsorted_keys_or_impossible_sizes_is_refused() {
        let keys = ["", "a", "a\0", "aa", "ab", "b"];
        for (first, second) in keys.iter().flat_map(|&first| keys.map(|second| (first, second))) {
            assert_eq!(is_valid(&leaf(&[first, second])), first < second, "{first:?} {second:?}");
        }
        let mut huge = leaf(&["a"]);
        huge.entries[0].sizes.stored = usize::MAX;
        assert!(!is_valid(&huge));
    }

    #[test]
    #[should_panic(expected = "the children of a node do not overlap")]
    fn overlapping_children_panic() {
        let mut parent = Node::new(1);
        parent.push_child(&leaf(&["a", "c"]), Address::default());
        parent.push_child(&leaf(&["b", "d"]), Address::default());
    }
}
