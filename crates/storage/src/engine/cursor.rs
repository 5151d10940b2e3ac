//! Reads a span of several runs in the order of the keys.

use bytes::Bytes;
use mvcc::engine::partition::shifted;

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

/// The position in one run.
struct RunCursor<'a> {
    slice: &'a Slice,
    /// The slices that the cursor has not reached yet.
    rest: &'a [Slice],
    row: FileCursor<'a>,
    /// The current key, if it differs from the one in the file.
    shifted: Option<Vec<u8>>,
}

impl<'a> RunCursor<'a> {
    fn open(slices: &'a [Slice], query: &Query<'_>) -> Result<Option<Self>> {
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
        let mut cursor = RunCursor { slice, rest, row, shifted: None };
        cursor.shift_key();
        Ok(Some(cursor))
    }

    fn shift_key(&mut self) {
        if self.slice.shift != 0 {
            self.shifted = Some(shifted(self.row.key(), self.slice.shift).into_owned());
        }
    }

    fn key(&self) -> &[u8] {
        self.shifted.as_deref().unwrap_or_else(|| self.row.key())
    }

    /// Returns false at the end of the slices.
    fn advance(&mut self, query: &Query<'_>) -> Result<bool> {
        let end = if query.back { Side::First } else { Side::Last };
        if self.slice.is_at(end, &self.row, self.key()) {
            let next = RunCursor::open(self.rest, query)?;
            return Ok(next.map(|next| *self = next).is_some());
        }
        self.row.advance(query.back)?;
        self.shift_key();
        Ok(true)
    }
}

/// Visits the newest row of each key, including tombstones.
pub(super) struct Cursor<'a> {
    query: Query<'a>,
    runs: Vec<RunCursor<'a>>,
    /// The indexes of the runs that have more rows. The last one has the current row.
    order: Vec<usize>,
}

impl<'a> Cursor<'a> {
    pub(super) fn open(runs: &'a [Run], query: Query<'a>) -> Result<Self> {
        assert!(run::is_by_age(runs), "the row of a later run hides the others");
        let mut cursor = Cursor { query, runs: Vec::with_capacity(runs.len()), order: Vec::new() };
        for run in runs {
            let slices = run.overlapping(query.start, query.end)?;
            if let Some(opened) = RunCursor::open(slices, &query)? {
                cursor.runs.push(opened);
                cursor.enqueue(cursor.runs.len() - 1);
            }
        }
        Ok(cursor)
    }

    /// Adds a run to the order, unless it has left the span. The search is linear, because the largest run usually has
    /// the next row, too.
    fn enqueue(&mut self, index: usize) {
        let Query { start, end, back, .. } = self.query;
        let key = self.runs[index].key();
        if if back { key < start } else { end.is_some_and(|end| end <= key) } {
            return;
        }
        let is_later = |&other: &usize| {
            let by_key = self.runs[other].key().cmp(key);
            if back { by_key.reverse() } else { by_key }.then(index.cmp(&other)).is_gt()
        };
        let place = self.order.iter().rposition(is_later).map_or(0, |later| later + 1);
        self.order.insert(place, index);
    }

    /// The current key; `None` at the end. The other functions must not be called then.
    pub(super) fn key(&self) -> Option<&[u8]> {
        self.order.last().map(|&index| self.runs[index].key())
    }

    fn current(&self) -> usize {
        *self.order.last().expect("the cursor is at a row")
    }

    pub(super) fn summary(&self) -> &[u8] {
        self.runs[self.current()].row.summary()
    }

    pub(super) fn is_tombstone(&self) -> bool {
        self.runs[self.current()].row.entry().value().is_none()
    }

    /// The current key, and its value unless the row is a tombstone.
    pub(super) fn row(&mut self) -> Result<(&[u8], Option<&[u8]>)> {
        let index = self.current();
        let run = &mut self.runs[index];
        let (key, value) = run.row.row()?;
        Ok((run.shifted.as_deref().unwrap_or(key), value))
    }

    /// See [`FileCursor::shared_value`].
    pub(super) fn shared_value(&mut self) -> Result<Option<Bytes>> {
        let index = self.current();
        self.runs[index].row.shared_value()
    }

    /// The older runs that have the current key, too.
    fn hidden(&self) -> impl Iterator<Item = &RunCursor<'a>> {
        let others = self.order.iter().rev().skip(1).map(|&index| &self.runs[index]);
        others.take_while(|run| Some(run.key()) == self.key())
    }

    /// The sizes of a row that takes the place of the current one and of those that it hides.
    pub(super) fn merged_sizes(&self) -> Sizes {
        let own = self.runs[self.current()].row.entry().sizes;
        let hidden: Sizes = self.hidden().map(|run| run.row.entry().sizes).sum();
        Sizes { obsolete: (own.obsolete + hidden.obsolete).saturating_sub(hidden.stored), ..own }
    }

    pub(super) fn advance(&mut self) -> Result<()> {
        for _ in 0..=self.hidden().count() {
            let index = self.order.pop().expect("the cursor is at a row");
            if self.runs[index].advance(&self.query)? {
                self.enqueue(index);
            }
        }
        Ok(())
    }
}
