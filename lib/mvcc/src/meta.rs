//! Reads meta keys from all levels.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use crate::chain::Newest;
use crate::deletion::Deletions;
use crate::disk::Disk;
use crate::engine::{EngineError, Table};
use crate::error::ReadError;
use crate::layout;
use crate::monitor::{self, Monitor};
use crate::types::KeySpan;
use crate::view::Levels;

/// The maximum number of rows that a scan prefetches.
const AHEAD_ROWS: usize = 256;
/// A scan stops prefetching when it has this many bytes.
const AHEAD_BYTES: usize = 256 * 1024;

/// Meta keys and their values, in key order. See [`View::meta_scan`](crate::View::meta_scan).
///
/// The iterator ends after an error.
pub struct MetaScan<'a> {
    memtables: Vec<Newest<'a, Option<Bytes>>>,
    rows: Rows,
    deletions: Deletions<'a>,
    /// The number of rows that the scan may still visit.
    left: usize,
    monitor: Option<&'a dyn Monitor>,
}

impl<'a> MetaScan<'a> {
    pub(crate) fn new(
        levels: &'a Levels,
        span: &KeySpan,
        sequence: u64,
        monitor: Option<&'a dyn Monitor>,
    ) -> Result<Self, EngineError> {
        let memtables = levels.memtables();
        let memtables =
            memtables.map(|memtable| Newest::new(&memtable.meta, span, sequence, false));
        let rows = Rows::new(&levels.disk, span)?;
        let deletions = Deletions::up_to_batch(levels, sequence);
        Ok(Self { memtables: memtables.collect(), rows, deletions, left: usize::MAX, monitor })
    }

    /// What a flush must write in `span`: the rows of the memtables, and `None` for each row that they remove.
    pub(crate) fn changes(
        levels: &'a Levels,
        span: &KeySpan,
        mut visit: impl FnMut(&[u8], Option<&[u8]>) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let mut scan = Self::new(levels, span, u64::MAX, None)?;
        while let Some((key, value)) = scan.step()? {
            let is_new = levels.memtables().any(|all| all.meta.get(&key, u64::MAX).is_some());
            if is_new || value.is_none() {
                visit(&key, value.as_deref())?;
            }
        }
        Ok(())
    }

    /// Limits the scan to `rows` more rows, including removed ones. If there are more, the scan returns
    /// [`ReadError::TooLong`] and ends. There is no limit by default.
    pub fn look_at(&mut self, rows: usize) {
        self.left = rows;
    }

    /// The number of rows that the scan may still visit.
    #[must_use]
    pub fn left(&self) -> usize {
        self.left
    }

    /// The next key and its value; without a value the key was removed.
    fn step(&mut self) -> Result<Option<(Bytes, Option<Bytes>)>, EngineError> {
        let memtable = self.memtables.iter().filter_map(Newest::head).min_by_key(|(key, _)| *key);
        let row = self.rows.ahead.last();
        let (key, value) = match (memtable, row) {
            (None, None) => return Ok(None),
            (Some((key, value)), None) => (Bytes::copy_from_slice(key), value.clone()),
            (Some((key, value)), Some((other, _))) if key <= other => {
                (Bytes::copy_from_slice(key), value.clone())
            }
            (_, Some((key, value))) => (key.clone(), Some(value.clone())),
        };
        let mut written = 0;
        for memtable in &mut self.memtables {
            if memtable.head().is_some_and(|(other, _)| *other == key) {
                written = memtable.chain().take(1).fold(written, |max, one| max.max(one.stamp));
                memtable.advance();
            }
        }
        if self.rows.ahead.last().is_some_and(|(other, _)| *other == key) {
            self.rows.advance()?;
        }
        let value = value.filter(|_| !self.deletions.removes(&key, written));
        Ok(Some((key, value)))
    }

    /// The next key that was not removed.
    pub(crate) fn next_row(&mut self) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        while let Some((key, value)) = self.step()? {
            if let Some(value) = value {
                return Ok(Some((key, value)));
            }
        }
        Ok(None)
    }
}

impl MetaScan<'_> {
    fn next_within(&mut self) -> Result<Option<(Bytes, Bytes)>, ReadError> {
        while let Some((key, value)) = self.step()? {
            self.left = self.left.checked_sub(1).ok_or(ReadError::TooLong)?;
            monitor::visit(self.monitor, key.len() + value.as_ref().map_or(0, Bytes::len))?;
            if let Some(value) = value {
                return Ok(Some((key, value)));
            }
        }
        Ok(None)
    }
}

impl Iterator for MetaScan<'_> {
    type Item = Result<(Bytes, Bytes), ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        let row = self.next_within();
        if row.is_err() {
            self.memtables.clear();
            self.rows.ahead.clear();
            self.rows.over = true;
        }
        row.transpose()
    }
}

/// The rows of the engine.
struct Rows {
    disk: Arc<Disk>,
    start: Bytes,
    end: Bytes,
    over: bool,
    /// Prefetched rows, in reverse order.
    ahead: Vec<(Bytes, Bytes)>,
}

impl Rows {
    fn new(disk: &Arc<Disk>, span: &KeySpan) -> Result<Self, EngineError> {
        let start = layout::meta_row(&span.start);
        let end = span
            .end
            .as_ref()
            .map_or_else(|| Bytes::from_static(layout::META_END), |end| layout::meta_row(end));
        let mut rows = Self { disk: Arc::clone(disk), start, end, over: false, ahead: Vec::new() };
        rows.fill()?;
        Ok(rows)
    }

    fn advance(&mut self) -> Result<(), EngineError> {
        self.ahead.pop();
        self.fill()
    }

    fn fill(&mut self) -> Result<(), EngineError> {
        if !self.ahead.is_empty() || self.over {
            return Ok(());
        }
        let mut bytes = 0;
        let mut full = false;
        let (ahead, end) = (&mut self.ahead, Some(&self.end[..]));
        self.disk.snapshot.scan(Table::Meta, &self.start, end, &mut |row, value| {
            bytes += row.len() + value.len();
            ahead.push((Bytes::copy_from_slice(&row[1..]), Bytes::copy_from_slice(value)));
            full = ahead.len() == AHEAD_ROWS || bytes >= AHEAD_BYTES;
            if full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        self.over = !full;
        if let Some((last, _)) = ahead.last() {
            self.start = layout::meta_row(&[&last[..], &[0]].concat());
        }
        ahead.reverse();
        Ok(())
    }
}
