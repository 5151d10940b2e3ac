//! Slices and runs: which rows of which files belong to a table.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::engine::partition::{number_of, shifted};

use super::Result;
use super::block::Sizes;
use super::bound::Bound;
use super::file::{Caching, FileCursor, SortedFile};

/// Consecutive rows of a file, at least one.
#[derive(Clone)]
pub(super) struct Slice {
    pub file: Arc<SortedFile>,
    /// The keys of the first and the last row, as readers see them.
    pub first: Bound,
    pub last: Bound,
    /// Readers see this added to the partition number of each key. Unless it is 0, all rows are in one partition.
    pub shift: u64,
    pub sizes: Sizes,
    /// The size of the rows of the file before this slice.
    pub skipped_bytes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    First,
    Last,
}

/// Like [`slice::partition_point`], with a test that can fail.
fn partition_point(slices: &[Slice], test: impl Fn(&Slice) -> Result<bool>) -> Result<usize> {
    let mut failed = Ok(());
    let point = slices
        .partition_point(|slice| test(slice).map_err(|error| failed = Err(error)) == Ok(true));
    failed.map(|()| point)
}

impl Slice {
    pub(super) fn is_whole_file(&self) -> bool {
        self.sizes.stored == self.file.stored_bytes
    }

    /// Whether the bounds are in order, and the rows fit into the file.
    fn is_valid(&self) -> bool {
        let end = self.skipped_bytes + self.sizes.stored;
        self.first <= self.last && self.sizes.stored > 0 && end <= self.file.stored_bytes
    }

    /// Whether all rows are before those of `next`, as far as the bounds show.
    pub(super) fn precedes(&self, next: &Slice) -> bool {
        self.last < next.first || self.last.is_cut && self.last == next.first
    }

    pub(super) fn key_in_file<'a>(&self, key: &'a [u8]) -> Cow<'a, [u8]> {
        shifted(key, self.shift.wrapping_neg())
    }

    fn bound(&self, side: Side) -> &Bound {
        if side == Side::First { &self.first } else { &self.last }
    }

    /// The first or the last row.
    fn row(&self, side: Side, caching: Caching) -> Result<FileCursor<'_>> {
        match (self.bound(side).whole(), side) {
            (Some(key), _) => self.file.seek(&self.key_in_file(key), caching),
            (None, Side::First) => self.file.seek_byte(self.skipped_bytes, caching),
            (None, Side::Last) => self
                .file
                .seek_byte(self.skipped_bytes + self.sizes.stored.saturating_sub(1), caching),
        }
    }

    /// Whether the cursor is at the first or the last row. `key` is its key as readers see it.
    pub(super) fn is_at(&self, side: Side, row: &FileCursor<'_>, key: &[u8]) -> bool {
        let before = || row.sizes_before().stored;
        match (self.bound(side).compare(key), side) {
            (Some(order), _) => order.is_eq(),
            (None, Side::First) => before() == self.skipped_bytes,
            (None, Side::Last) => {
                before() + row.entry().sizes.stored == self.skipped_bytes + self.sizes.stored
            }
        }
    }

    /// Compares the first or the last key with `key`. Reads the file only if both are long and begin alike.
    fn compare(&self, side: Side, key: &[u8]) -> Result<Ordering> {
        match self.bound(side).compare(key) {
            Some(order) => Ok(order),
            None => Ok((*shifted(self.row(side, Caching::Fill)?.key(), self.shift)).cmp(key)),
        }
    }

    fn begins_before(&self, end: Option<&[u8]>) -> Result<bool> {
        end.map_or(Ok(true), |end| self.compare(Side::First, end).map(Ordering::is_lt))
    }

    fn ends_before(&self, end: Option<&[u8]>) -> Result<bool> {
        end.map_or(Ok(true), |end| self.compare(Side::Last, end).map(Ordering::is_lt))
    }

    /// The first row at or after `start`, which must not be after the last row.
    pub(super) fn first_from(&self, start: &[u8], caching: Caching) -> Result<FileCursor<'_>> {
        match self.begins_before(Some(start))? {
            true => self.file.seek(&self.key_in_file(start), caching),
            false => self.row(Side::First, caching),
        }
    }

    /// The last row before `end`, which must be after the first row.
    pub(super) fn last_before(
        &self,
        end: Option<&[u8]>,
        caching: Caching,
    ) -> Result<FileCursor<'_>> {
        if self.ends_before(end)? {
            return self.row(Side::Last, caching);
        }
        let mut cursor = self.first_from(end.expect("every key is before no end"), caching)?;
        cursor.advance(true)?;
        Ok(cursor)
    }

    /// The rows with `start <= key < end`, if there are any. Reads the file only if a bound is inside the slice.
    fn cut(&self, start: &[u8], end: Option<&[u8]>) -> Result<Option<Slice>> {
        if self.ends_before(Some(start))? || !self.begins_before(end)? {
            return Ok(None);
        }
        if !self.begins_before(Some(start))? && self.ends_before(end)? {
            return Ok(Some(self.clone()));
        }
        let first = self.first_from(start, Caching::Fill)?;
        let last = self.last_before(end, Caching::Fill)?;
        let key = |cursor: &FileCursor<'_>| Bound::of(cursor.key()).shifted_by(self.shift);
        if first.key() > last.key() {
            return Ok(None);
        }
        let before = first.sizes_before();
        let sizes = (last.sizes_before() + last.entry().sizes).checked_sub(before);
        let part = sizes.map(|sizes| Slice {
            skipped_bytes: before.stored,
            first: key(&first),
            last: key(&last),
            sizes,
            ..self.clone()
        });
        // The keys and sizes come from the disk.
        let is_part = |part: &Slice| self.first <= part.first && part.last <= self.last;
        let part = part.filter(|part| part.is_valid() && is_part(part));
        part.map(Some).ok_or_else(|| self.file.corrupt(self.file.root))
    }

    /// The same rows in another partition.
    pub(super) fn shifted_by(self, shift: u64) -> Slice {
        let partitions = [&self.first, &self.last].map(|bound| number_of(&bound.prefix));
        assert_eq!(partitions[0], partitions[1], "a shifted slice lies in one partition");
        let (first, last) = (self.first.shifted_by(shift), self.last.shifted_by(shift));
        Slice { first, last, shift: self.shift.wrapping_add(shift), ..self }
    }
}

/// Slices that do not overlap, in the order of their keys.
#[derive(Clone)]
pub(super) struct Run {
    /// Newer runs have higher ids. They are not stored.
    pub id: u64,
    pub slices: Vec<Slice>,
}

impl Run {
    pub(super) fn sizes(&self) -> Sizes {
        self.slices.iter().map(|slice| slice.sizes).sum()
    }

    /// The slice whose bounds include the key.
    fn slice_of(&self, key: &[u8]) -> Result<Option<&Slice>> {
        let Some(slice) = self.overlapping(key, None)?.first() else { return Ok(None) };
        Ok(slice.compare(Side::First, key)?.is_le().then_some(slice))
    }

    /// The slices that may have rows with `start <= key < end`.
    pub(super) fn overlapping(&self, start: &[u8], end: Option<&[u8]>) -> Result<&[Slice]> {
        let rest =
            &self.slices[partition_point(&self.slices, |one| one.ends_before(Some(start)))?..];
        let count = if end.is_some() {
            partition_point(rest, |one| one.begins_before(end))?
        } else {
            rest.len()
        };
        Ok(&rest[..count])
    }

    /// Like [`Run::overlapping`], without reading files. The result may have more slices.
    pub(super) fn near(&self, start: &[u8], end: Option<&[u8]>) -> &[Slice] {
        let is_before = |slice: &Slice| slice.last.compare(start).is_some_and(Ordering::is_lt);
        let rest = &self.slices[self.slices.partition_point(is_before)..];
        let may_begin = |slice: &Slice| {
            end.is_none_or(|end| slice.first.compare(end).is_none_or(Ordering::is_lt))
        };
        &rest[..rest.partition_point(may_begin)]
    }

    /// The rows with `start <= key < end`.
    pub(super) fn cut(&self, start: &[u8], end: Option<&[u8]>) -> Result<Vec<Slice>> {
        let slices = self.overlapping(start, end)?.iter();
        slices.filter_map(|slice| slice.cut(start, end).transpose()).collect()
    }

    /// Removes the rows with `start <= key < end`. A slice that only surrounds them stays in one piece.
    pub(super) fn remove(&mut self, start: &[u8], end: Option<&[u8]>) -> Result<()> {
        if self.cut(start, end)?.is_empty() { Ok(()) } else { self.replace(start, end, None) }
    }

    /// Replaces the rows with `start <= key < end`.
    pub(super) fn replace(
        &mut self,
        start: &[u8],
        end: Option<&[u8]>,
        new: Option<Slice>,
    ) -> Result<()> {
        let mut slices = self.cut(&[], Some(start))?;
        slices.extend(new);
        if let Some(end) = end {
            slices.extend(self.cut(end, None)?);
        }
        self.slices = slices;
        assert!(self.is_sorted(), "the new rows lie in the span that they replace");
        Ok(())
    }

    pub(super) fn is_sorted(&self) -> bool {
        self.slices.is_sorted_by(Slice::precedes)
    }
}

/// The runs of each table, the oldest first. A row hides those with the same key in older runs.
pub(super) type Tables = [Vec<Run>; 4];

/// Returns the first invariant that the tables violate. The engine asserts them before it writes a manifest, and validates
/// them after it has read one.
pub(super) fn violation(tables: &Tables, next_file: u64) -> Option<&'static str> {
    let runs = || tables.iter().flatten();
    let slices = || runs().flat_map(|run| &run.slices);
    let dictionaries = || slices().flat_map(|slice| &slice.file.dictionaries);
    let invariants = [
        (tables.iter().all(|runs| is_by_age(runs)), "newer runs have higher ids"),
        (runs().all(|run| !run.slices.is_empty()), "a run has slices"),
        (runs().all(Run::is_sorted), "the slices of a run do not overlap"),
        (slices().all(Slice::is_valid), "a slice is a part of its file"),
        (slices().all(|slice| slice.file.number < next_file), "a new file gets an unused number"),
        (dictionaries().all(|one| one.id < next_file), "a new dictionary gets an unused id"),
    ];
    invariants.into_iter().find_map(|(holds, invariant)| (!holds).then_some(invariant))
}

/// Whether the oldest run is first.
pub(super) fn is_by_age(runs: &[Run]) -> bool {
    runs.is_sorted_by(|older, newer| older.id < newer.id)
}

/// The row with this key that readers see.
pub(super) fn find<'a>(runs: &'a [Run], key: &[u8]) -> Result<Option<FileCursor<'a>>> {
    for run in runs.iter().rev() {
        if let Some(slice) = run.slice_of(key)?
            && let Some(row) = slice.file.find(&slice.key_in_file(key))?
        {
            return Ok(row.entry().value().map(|_| row));
        }
    }
    Ok(None)
}

/// Like [`find`], for the rows that a write replaces. It keeps the last leaf of each run, so neighbouring keys are cheap.
pub(super) struct Finder<'a> {
    runs: &'a [Run],
    last: Vec<Option<(&'a Slice, FileCursor<'a>)>>,
}

impl<'a> Finder<'a> {
    pub(super) fn new(runs: &'a [Run]) -> Self {
        Finder { runs, last: runs.iter().map(|_| None).collect() }
    }

    /// The row with this key that readers see. Its value block will not be added to the cache.
    pub(super) fn find(&mut self, key: &[u8]) -> Result<Option<&mut FileCursor<'a>>> {
        for (run, last) in self.runs.iter().zip(&mut self.last).rev() {
            // Most keys of a write fall into the same gap of a small run as the previous key.
            if let Some((slice, row)) = last
                && slice.shift == 0
                && slice.is_whole_file()
                && row.follows_gap_with(key)
            {
                continue;
            }
            let Some(slice) = run.slice_of(key)? else { continue };
            let key = slice.key_in_file(key);
            if !last
                .as_mut()
                .is_some_and(|(other, row)| std::ptr::eq(*other, slice) && row.seek_in_leaf(&key))
            {
                *last = slice.file.find(&key)?.map(|row| (slice, row));
            }
            if let Some((_, row)) = last.as_mut().filter(|(_, row)| *row.key() == *key) {
                row.caching = Caching::Bypass;
                return Ok(row.entry().value().map(|_| row));
            }
        }
        Ok(None)
    }

    /// The size of the row that readers see; 0 if there is none.
    pub(super) fn live_bytes(&mut self, key: &[u8]) -> Result<usize> {
        Ok(self.find(key)?.map_or(0, |row| row.entry().sizes.stored))
    }
}

/// The files that these runs use, by their numbers.
pub(super) fn files<'a>(runs: impl IntoIterator<Item = &'a Run>) -> BTreeMap<u64, &'a SortedFile> {
    let slices = runs.into_iter().flat_map(|run| &run.slices);
    slices.map(|slice| (slice.file.number, &*slice.file)).collect()
}

/// The lowest key after `key`.
pub(super) fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
