//! Reads a span of several runs in the order of the keys.

use std::cmp::Ordering;

use bytes::Bytes;
use mvcc::engine::partition::shift_in_place;

use super::Result;
use super::block::Sizes;
use super::file::{Caching, FileCursor};
use super::run::{self, Run, Side, Slice};

/// The rows with `start <= key < end`, and how to read them.
#[derive(Clone, Copy)]
pub(super) struct Query<'a> {
    pub start: &'a [u8],
    pub end: Option<&'a [u8]>,
    pub back: bool,
    pub caching: Caching,
}

impl Query<'_> {
    /// Whether a cursor at this key has not left the span yet.
    fn reaches(&self, key: &[u8]) -> bool {
        if self.back { self.start <= key } else { self.end.is_none_or(|end| key < end) }
    }
}

/// The position in one run.
struct RunCursor<'a> {
    run: &'a Run,
    slice: &'a Slice,
    /// The slices that the cursor has not reached yet.
    rest: &'a [Slice],
    row: FileCursor<'a>,
    /// The current key, if it differs from the one in the file.
    shifted: Option<Vec<u8>>,
    /// This many next rows are known to be in the same leaf, in the slice and in the span. So they need no comparison with the ends.
    rows_inside: usize,
}

impl<'a> RunCursor<'a> {
    fn open(run: &'a Run, query: &Query<'_>) -> Result<Option<Self>> {
        Self::open_slices(run, run.overlapping(query.start, query.end)?, query)
    }

    fn open_slices(run: &'a Run, slices: &'a [Slice], query: &Query<'_>) -> Result<Option<Self>> {
        let next = if query.back { slices.split_last() } else { slices.split_first() };
        let Some((slice, rest)) = next else { return Ok(None) };
        let is_in_order = match query.back {
            true => rest.last().is_none_or(|before| before.precedes(slice)),
            false => rest.first().is_none_or(|after| slice.precedes(after)),
        };
        assert!(is_in_order, "the slices of a run do not overlap");
        let row = match query.back {
            true => slice.last_before(query.end, query.caching)?,
            false => slice.first_from(query.start, query.caching)?,
        };
        let mut cursor = RunCursor { run, slice, rest, row, shifted: None, rows_inside: 0 };
        cursor.shift_key();
        Ok(query.reaches(cursor.key()).then_some(cursor))
    }

    #[inline]
    fn shift_key(&mut self) {
        if self.slice.shift != 0 {
            let key = self.shifted.get_or_insert_default();
            self.row.key().clone_into(key);
            shift_in_place(key, self.slice.shift);
        }
    }

    #[inline]
    fn key(&self) -> &[u8] {
        self.shifted.as_deref().unwrap_or_else(|| self.row.key())
    }

    /// Returns false at the end of the slices or of the span.
    #[inline]
    fn advance(&mut self, query: &Query<'_>) -> Result<bool> {
        if self.rows_inside == 0 {
            return self.advance_near_end(query);
        }
        self.rows_inside -= 1;
        self.row.advance_in_leaf(1);
        self.shift_key();
        Ok(true)
    }

    /// Moves forward to the first row at or after `key`, which follows the current row. Returns false if there is none.
    fn skip_to(&mut self, key: &[u8], query: &Query<'_>) -> Result<bool> {
        if !self.advance(query)? {
            return Ok(false);
        }
        if self.key() >= key {
            return Ok(true);
        }
        let within = key.min(&self.slice.last.prefix);
        let rows = 1 + self.row.rows_before(&self.slice.key_in_file(within));
        if rows <= self.rows_inside {
            self.rows_inside -= rows;
            self.row.advance_in_leaf(rows);
            self.shift_key();
            return Ok(true);
        }
        let next = RunCursor::open(self.run, &Query { start: key, ..*query })?;
        Ok(next.map(|next| *self = next).is_some())
    }

    fn advance_near_end(&mut self, query: &Query<'_>) -> Result<bool> {
        let end = if query.back { Side::First } else { Side::Last };
        if self.slice.is_at(end, &self.row, self.key()) {
            let next = RunCursor::open_slices(self.run, self.rest, query)?;
            return Ok(next.map(|next| *self = next).is_some());
        }
        self.row.advance(query.back)?;
        self.shift_key();
        if !query.reaches(self.key()) {
            return Ok(false);
        }
        if !query.back {
            let last = &self.slice.last.prefix[..];
            let end = query.end.map_or(last, |end| end.min(last));
            self.rows_inside = self.row.rows_before(&self.slice.key_in_file(end));
        }
        Ok(true)
    }
}

/// Visits the newest row of each key, including tombstones.
pub(super) struct Cursor<'a> {
    query: Query<'a>,
    runs: Vec<RunCursor<'a>>,
    /// The indexes of the runs that have more rows. The last one has the current row.
    order: Vec<usize>,
    /// False if only one run has the current key.
    may_hide: bool,
}

impl<'a> Cursor<'a> {
    pub(super) fn open(runs: &'a [Run], query: Query<'a>) -> Result<Self> {
        assert!(run::is_by_age(runs), "the row of a later run hides the others");
        let mut cursor = Cursor {
            query,
            runs: Vec::with_capacity(runs.len()),
            order: Vec::with_capacity(runs.len()),
            may_hide: true,
        };
        for run in runs {
            if let Some(opened) = RunCursor::open(run, &query)? {
                cursor.runs.push(opened);
                cursor.enqueue(cursor.runs.len() - 1);
            }
        }
        Ok(cursor)
    }

    /// Adds a run to the order.
    fn enqueue(&mut self, index: usize) {
        let is_later = |&other: &usize| self.compare(other, index).then(index.cmp(&other)).is_gt();
        self.order.insert(self.order.partition_point(is_later), index);
    }

    /// Compares the keys of two runs in the direction of the query.
    #[inline]
    fn compare(&self, run: usize, other: usize) -> Ordering {
        let order = self.runs[run].key().cmp(self.runs[other].key());
        if self.query.back { order.reverse() } else { order }
    }

    /// The current key; `None` at the end. The other functions must not be called then.
    #[inline]
    pub(super) fn key(&self) -> Option<&[u8]> {
        self.order.last().map(|&index| self.runs[index].key())
    }

    #[inline]
    fn current(&self) -> usize {
        *self.order.last().expect("the cursor is at a row")
    }

    #[inline]
    pub(super) fn summary(&self) -> &[u8] {
        self.runs[self.current()].row.summary()
    }

    #[inline]
    pub(super) fn is_tombstone(&self) -> bool {
        self.value_bytes().is_none()
    }

    /// `None` for a tombstone.
    #[inline]
    pub(super) fn value_bytes(&self) -> Option<usize> {
        self.runs[self.current()].row.entry().value().map(|place| place.len())
    }

    /// The current key, and its value unless the row is a tombstone.
    #[inline]
    pub(super) fn row(&mut self) -> Result<(&[u8], Option<&[u8]>)> {
        let index = self.current();
        let run = &mut self.runs[index];
        let (key, value) = run.row.row()?;
        Ok((run.shifted.as_deref().unwrap_or(key), value))
    }

    /// The current row in its file, where its key may be in another partition.
    pub(super) fn source(&mut self) -> &mut FileCursor<'a> {
        let index = self.current();
        &mut self.runs[index].row
    }

    /// See [`FileCursor::shared_value`].
    #[inline]
    pub(super) fn shared_value(&mut self) -> Result<Option<Bytes>> {
        let index = self.current();
        self.runs[index].row.shared_value()
    }

    /// The older runs that have the current key, too.
    fn hidden(&self) -> impl Iterator<Item = &RunCursor<'a>> {
        let others = self.order.iter().rev().skip(1).map(|&index| &self.runs[index]);
        others.take_while(|run| self.may_hide && Some(run.key()) == self.key())
    }

    /// The sizes of a row that takes the place of the current one and of those that it hides.
    pub(super) fn merged_sizes(&self) -> Sizes {
        let own = self.runs[self.current()].row.entry().sizes;
        let hidden: Sizes = self.hidden().map(|run| run.row.entry().sizes).sum();
        Sizes { obsolete: (own.obsolete + hidden.obsolete).saturating_sub(hidden.stored), ..own }
    }

    /// Skips all rows before `key`. Only the runs that have such rows cost time.
    pub(super) fn skip_to(&mut self, key: &[u8]) -> Result<()> {
        assert!(!self.query.back, "a cursor skips forward");
        while let Some(index) = self.order.pop_if(|index| self.runs[*index].key() < key) {
            self.may_hide = true;
            if self.runs[index].skip_to(key, &self.query)? {
                self.enqueue(index);
            }
        }
        Ok(())
    }

    pub(super) fn advance(&mut self) -> Result<()> {
        for _ in 0..=self.hidden().count() {
            let index = self.order.pop().expect("the cursor is at a row");
            self.may_hide = true;
            if !self.runs[index].advance(&self.query)? {
                continue;
            }
            // The largest run usually has the next row, too.
            if self.order.last().is_none_or(|&next| self.compare(index, next).is_lt()) {
                self.order.push(index);
                self.may_hide = false;
            } else {
                self.enqueue(index);
            }
        }
        Ok(())
    }
}
