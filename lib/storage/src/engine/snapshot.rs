//! Snapshots: the runs of all tables after one write.

use std::ops::{ControlFlow, Range};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mvcc::engine::{Snapshot, Table, Visit, revision_of_summary};
use mvcc::{KeySpan, Revision};

use super::block::{Sizes, ValuePlace};
use super::cursor::{Cursor, Query};
use super::file::Caching;
use super::plan::Usage;
use super::run::{self, Tables, after};
use super::{Result, lock};

/// A scan requests an LSM compaction if it skips this many tombstones in a row.
const TOMBSTONES_MAX: usize = 1024;

/// A span that only contains tombstones, and has slowed down a scan.
pub(super) type Deleted = Arc<Mutex<Option<(Table, KeySpan)>>>;

pub(super) struct Version {
    pub tables: Tables,
    pub usage: [Usage; 4],
    pub deleted: Deleted,
}

/// An immutable snapshot of an [`LsmEngine`](super::LsmEngine). It keeps its files open.
#[derive(Clone)]
pub struct LsmSnapshot(pub(super) Arc<Version>);

impl LsmSnapshot {
    pub(super) fn new(tables: Tables, deleted: Deleted) -> Self {
        let usage = tables.each_ref().map(|runs| Usage::of(runs));
        Self(Arc::new(Version { tables, usage, deleted }))
    }

    /// Calls `visit` for each row that is not a tombstone.
    fn each(
        &self,
        table: Table,
        (start, end): (&[u8], Option<&[u8]>),
        back: bool,
        mut visit: impl FnMut(&mut Cursor<'_>) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let query = Query { start, end, back, caching: Caching::Fill };
        let mut cursor = Cursor::open(&self.0.tables[table as usize], query)?;
        while cursor.key().is_some() {
            if cursor.is_tombstone() {
                self.skip_tombstones(table, &mut cursor, None)?;
            } else if visit(&mut cursor)?.is_break() {
                break;
            } else {
                cursor.advance()?;
            }
        }
        Ok(())
    }

    /// A cursor that moves forward can stop earlier than its query, at `end`.
    fn skip_tombstones(
        &self,
        table: Table,
        cursor: &mut Cursor<'_>,
        end: Option<&[u8]>,
    ) -> Result<()> {
        let (mut count, mut ends) = (0, [Vec::new(), Vec::new()]);
        while let Some(key) = cursor.key()
            && cursor.is_tombstone()
            && end.is_none_or(|end| key < end)
        {
            key.clone_into(&mut ends[usize::from(count > 0)]);
            count += 1;
            cursor.advance()?;
        }
        if count >= TOMBSTONES_MAX {
            ends.sort();
            let [first, last] = ends;
            *lock(&self.0.deleted) = Some((table, KeySpan::new(first.into(), after(&last))));
        }
        Ok(())
    }
}

fn visit_row(cursor: &mut Cursor<'_>, visit: Visit<'_>) -> Result<ControlFlow<()>> {
    let (key, value) = cursor.row()?;
    Ok(visit(key, value.expect("scans skip tombstones")))
}

impl Snapshot for LsmSnapshot {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        run::find(&self.0.tables[table as usize], key)?
            .map_or(Ok(None), |mut row| row.owned_value())
    }

    fn get_once(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        let Some(mut row) = run::find(&self.0.tables[table as usize], key)? else {
            return Ok(None);
        };
        // The other values of a shared block may still be needed.
        if matches!(row.entry().place(), ValuePlace::Packed(_)) {
            row.caching = Caching::Bypass;
        }
        row.owned_value()
    }

    fn scan_spans(
        &self,
        table: Table,
        spans: &[Range<Bytes>],
        visit: &mut dyn FnMut(&[u8], usize),
    ) -> Result<()> {
        let Some((first, last)) = spans.first().zip(spans.last()) else { return Ok(()) };
        let query = Query {
            start: &first.start,
            end: Some(&last.end),
            back: false,
            caching: Caching::Fill,
        };
        let mut cursor = Cursor::open(&self.0.tables[table as usize], query)?;
        for span in spans {
            cursor.skip_to(&span.start)?;
            while let Some(key) = cursor.key().filter(|key| *key < span.end) {
                if let Some(value_bytes) = cursor.value_bytes() {
                    visit(key, value_bytes);
                    cursor.advance()?;
                } else {
                    self.skip_tombstones(table, &mut cursor, Some(&span.end))?;
                }
            }
        }
        Ok(())
    }

    fn scan(&self, table: Table, start: &[u8], end: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        self.each(table, (start, end), false, |cursor| visit_row(cursor, visit))
    }

    fn scan_back(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<()> {
        self.each(table, (start, end), true, |cursor| visit_row(cursor, visit))
    }

    fn scan_shared(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], Bytes) -> ControlFlow<()>,
    ) -> Result<()> {
        self.each(table, (start, end), false, |cursor| {
            let value = cursor.shared_value()?.expect("scans skip tombstones");
            Ok(visit(cursor.key().unwrap_or_default(), value))
        })
    }

    fn scan_until(
        &self,
        revision: Revision,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], Bytes) -> ControlFlow<()>,
    ) -> Result<()> {
        self.each(Table::Latest, (start, end), false, |cursor| {
            if revision_of_summary(cursor.summary())? > revision {
                return Ok(ControlFlow::Continue(()));
            }
            let value = cursor.shared_value()?.expect("scans skip tombstones");
            Ok(visit(cursor.key().unwrap_or_default(), value))
        })
    }

    fn scan_keys(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
    ) -> Result<()> {
        self.each(table, (start, end), false, |cursor| Ok(visit(cursor.key().unwrap_or_default())))
    }

    fn get_summary(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let row = run::find(&self.0.tables[Table::Latest as usize], key)?;
        Ok(row.map(|row| row.summary().to_vec()))
    }

    fn scan_summaries(&self, start: &[u8], end: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        self.each(Table::Latest, (start, end), false, |cursor| {
            Ok(visit(cursor.key().unwrap_or_default(), cursor.summary()))
        })
    }

    fn row_bytes(&self, table: Table, start: &[u8], end: Option<&[u8]>) -> Result<u64> {
        let mut sizes = Sizes::default();
        for run in &self.0.tables[table as usize] {
            sizes = sizes + run.cut(start, end)?.iter().map(|slice| slice.sizes).sum();
        }
        Ok(sizes.live() as u64)
    }
}
