//! The lowest level: a snapshot of the engine.
//!
//! Usually the tables contain exactly the versions up to the revision of their [`Mark`]. `Latest` has the newest
//! version of each live key, which is all that a read at the mark's revision or above needs. A read below it also needs
//! `Versions`, because the version that it should return may have been superseded.
//!
//! If a crash interrupted a flush with several writes, the tables also contain some versions of later revisions,
//! up to [`Disk::newest`]. No older version is missing: a flush removes a version from `Latest` in the same write
//! that adds it to `Versions`. So every read is limited to the revision of the mark, and while `newest` is above the
//! mark, all reads also look into `Versions`.

use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};

use crate::engine::{EngineError, Snapshot, Table};
use crate::layout::{self, Mark};
use crate::record::from_summary;
use crate::staging::Staged;
use crate::types::{KeySpan, Record, Revision};
use crate::view::Values;

/// The number of rows that a cursor prefetches at first, and the maximum.
const AHEAD_ROWS_MIN: usize = 16;
const AHEAD_ROWS_MAX: usize = 128;
/// A cursor stops prefetching when it has this many bytes.
const AHEAD_BYTES: usize = 256 * 1024;
/// The number of versions of one key that a cursor skips one by one before it seeks to the next row that it needs.
const WALK_MAX: usize = 32;
/// Records without values share allocations of this size.
pub(crate) const SUMMARIES_BYTES: usize = 4096;

/// A snapshot of the engine with its mark.
pub(crate) struct Disk {
    pub(crate) snapshot: Box<dyn Snapshot>,
    pub(crate) mark: Mark,
    /// The newest revision that the tables may contain versions of.
    pub(crate) newest: Revision,
    /// Each read of `Latest` must end before these keys.
    pub(crate) staged: Option<Staged>,
    sizes: OnceLock<Sizes>,
}

/// See [`State::row_bytes`](crate::State::row_bytes) and [`State::protected_row_bytes`](crate::State::protected_row_bytes).
#[derive(Clone, Copy)]
pub(crate) struct Sizes {
    pub(crate) row_bytes: u64,
    pub(crate) protected_bytes: u64,
}

/// A version that a cursor has found; without a record it is a tombstone.
#[derive(Clone, Debug)]
pub(crate) struct Found {
    pub(crate) key: Bytes,
    pub(crate) revision: Revision,
    pub(crate) record: Option<Record>,
}

impl Disk {
    /// Reads the mark of a snapshot.
    pub(crate) fn load(snapshot: Box<dyn Snapshot>) -> Result<Self, EngineError> {
        let mark = match snapshot.get(Table::Meta, layout::MARK)? {
            Some(row) => Mark::decode(&row)?,
            None => Mark::EMPTY,
        };
        let pending = match snapshot.get(Table::Meta, layout::PENDING)? {
            Some(row) => layout::read_revision(&row)?,
            None => mark.revision,
        };
        let staged = Staged::load(&*snapshot)?;
        Ok(Self {
            snapshot,
            mark,
            newest: pending.max(mark.revision),
            staged,
            sizes: OnceLock::new(),
        })
    }

    /// Only the first call reads the engine.
    pub(crate) fn sizes(&self) -> Result<Sizes, EngineError> {
        if let Some(&sizes) = self.sizes.get() {
            return Ok(sizes);
        }
        let tables = Table::ALL.into_iter().map(|table| self.snapshot.row_bytes(table, &[], None));
        let row_bytes = tables.sum::<Result<u64, _>>()?.saturating_sub(self.staged_bytes()?);
        let protected_bytes = self.protected_bytes()?;
        Ok(*self.sizes.get_or_init(|| Sizes { row_bytes, protected_bytes }))
    }

    /// Whether a read at `at` only needs `Latest`.
    pub(crate) fn latest_suffices(&self, at: Revision) -> bool {
        at >= self.newest && self.newest == self.mark.revision
    }

    /// The version of `key` that is live at `at`, or at the mark if `at` is later.
    pub(crate) fn get(
        &self,
        key: &[u8],
        at: Revision,
        values: Values,
    ) -> Result<Option<Record>, EngineError> {
        let suffices = self.latest_suffices(at);
        let at = at.min(self.mark.revision);
        if let Some(record) = self.latest(key, values)?
            && record.mod_revision <= at
        {
            return Ok(Some(record));
        }
        if suffices { Ok(None) } else { Ok(self.version_at(key, at)?.and_then(|v| v.record)) }
    }

    /// The version of `key` in `Latest`.
    fn latest(&self, key: &[u8], values: Values) -> Result<Option<Record>, EngineError> {
        if self.visible_end().is_some_and(|end| key >= end) {
            return Ok(None);
        }
        let row = match values {
            Values::Read => self.snapshot.get(Table::Latest, key)?,
            Values::ReadOnce => self.snapshot.get_once(Table::Latest, key)?,
            Values::Skip => self
                .snapshot
                .get_summary(key)?
                .map(|summary| from_summary(key, &summary, &mut BytesMut::new())),
        };
        row.map(|row| read_record(key, row)).transpose()
    }

    /// The newest version of `key` in `Versions` whose revision is at most `at`.
    fn version_at(&self, key: &[u8], at: Revision) -> Result<Option<Found>, EngineError> {
        let mut found = None;
        let (start, end) = (layout::version_row(key, at), layout::versions_end(key));
        self.snapshot.scan(Table::Versions, &start, Some(&end), &mut |row, value| {
            found = Some(read_version(row, Bytes::copy_from_slice(value)));
            ControlFlow::Break(())
        })?;
        found.transpose()
    }

    /// The version of `key` that was written at `revision`.
    pub(crate) fn version_of(&self, key: &[u8], revision: Revision) -> Result<Record, EngineError> {
        // `Versions` comes first, because the engine reads no value if it does not have the row.
        let record =
            match self.snapshot.get(Table::Versions, &layout::version_row(key, revision))? {
                Some(row) if !row.is_empty() => Some(read_record(key, row)?),
                _ => self.latest(key, Values::Read)?,
            };
        let record = record.filter(|record| record.mod_revision == revision);
        record.ok_or_else(|| {
            EngineError::Corrupted(format!("no version for the event at {revision}"))
        })
    }

    /// The cursors that a scan at `at` must merge, in the order of their priority.
    pub(crate) fn cursors(
        self: &Arc<Self>,
        span: &KeySpan,
        at: Revision,
        back: bool,
        values: Values,
    ) -> Result<Vec<Cursor>, EngineError> {
        let suffices = self.latest_suffices(at);
        let at = at.min(self.mark.revision);
        let open = |table| Cursor { back, values, ..Cursor::new(self, table, span, at) }.open();
        let mut cursors = vec![open(Table::Latest)?];
        if !suffices {
            cursors.push(open(Table::Versions)?);
        }
        Ok(cursors)
    }

    /// Cursors over all versions up to `at`. Both cursors may return the same version.
    pub(crate) fn history(
        self: &Arc<Self>,
        span: &KeySpan,
        at: Revision,
    ) -> Result<[Cursor; 2], EngineError> {
        let at = at.min(self.mark.revision);
        let open = |table, every| Cursor { every, ..Cursor::new(self, table, span, at) }.open();
        Ok([open(Table::Latest, false)?, open(Table::Versions, true)?])
    }
}

/// The lowest possible row after `row`.
fn after(row: &[u8]) -> Bytes {
    [row, &[0]].concat().into()
}

fn read_found(key: &[u8], row: Bytes) -> Result<Found, EngineError> {
    let record = read_record(key, row)?;
    Ok(Found { key: record.key(), revision: record.mod_revision, record: Some(record) })
}

pub(crate) fn read_record(key: &[u8], row: Bytes) -> Result<Record, EngineError> {
    let record = Record::decode(row)?;
    if crate::record::key_of(&record.encoded) != key {
        return Err(EngineError::Corrupted("version under another key".to_owned()));
    }
    Ok(record)
}

fn read_version(row: &[u8], value: Bytes) -> Result<Found, EngineError> {
    let (key, revision) = layout::read_version_row(row)?;
    let key = key.freeze();
    if value.is_empty() {
        return Ok(Found { key, revision, record: None });
    }
    let record = read_record(&key, value)?;
    if record.mod_revision != revision {
        return Err(EngineError::Corrupted("version under another revision".to_owned()));
    }
    Ok(Found { key, revision, record: Some(record) })
}

/// A cursor over one table. For each key of a span it returns the newest version whose revision is at most `at`, or all
/// such versions. It prefetches few rows at first and then more and more, so that short lists are cheap.
pub(crate) struct Cursor {
    disk: Arc<Disk>,
    table: Table,
    at: Revision,
    back: bool,
    values: Values,
    /// Whether to return all versions of a key instead of the newest.
    every: bool,
    /// The rows that were not read yet: from `start` to `end`.
    start: Bytes,
    end: Option<Bytes>,
    over: bool,
    ahead_rows: usize,
    /// Prefetched versions, in reverse order.
    ahead: Vec<Found>,
}

impl Cursor {
    fn new(disk: &Arc<Disk>, table: Table, span: &KeySpan, at: Revision) -> Self {
        let span = disk.visible(span);
        let (start, end) = match table {
            Table::Latest => (span.start.clone(), span.end.clone()),
            _ => (
                layout::versions_start(&span.start),
                span.end.as_ref().map(|end| layout::versions_start(end)),
            ),
        };
        Self {
            disk: Arc::clone(disk),
            table,
            at,
            back: false,
            values: Values::Read,
            every: false,
            start,
            end,
            over: span.is_empty(),
            ahead_rows: AHEAD_ROWS_MIN,
            ahead: Vec::new(),
        }
    }

    /// Moves a new cursor to its first version.
    fn open(mut self) -> Result<Self, EngineError> {
        self.fill().map(|()| self)
    }

    /// The current version; `None` at the end.
    pub(crate) fn head(&self) -> Option<&Found> {
        self.ahead.last()
    }

    pub(crate) fn advance(&mut self) -> Result<(), EngineError> {
        self.ahead.pop();
        self.fill()
    }

    fn fill(&mut self) -> Result<(), EngineError> {
        while self.ahead.is_empty() && !self.over {
            match (self.table, self.back) {
                (Table::Latest, _) => self.fill_latest()?,
                (_, false) => self.fill_versions()?,
                (_, true) => self.fill_versions_back()?,
            }
            self.ahead.reverse();
            self.ahead_rows = (self.ahead_rows * 2).min(AHEAD_ROWS_MAX);
        }
        Ok(())
    }

    /// Reads rows of `Latest`.
    fn fill_latest(&mut self) -> Result<(), EngineError> {
        let (mut bytes, mut failed) = (0, None);
        self.over = true;
        let mut visit = |row: &[u8], value: Bytes| {
            bytes += value.len();
            match read_found(row, value) {
                Ok(found) => self.ahead.push(found),
                Err(error) => failed = Some(error),
            }
            self.over = self.ahead.len() < self.ahead_rows && bytes < AHEAD_BYTES;
            if self.over && failed.is_none() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        let (snapshot, start, end) = (&self.disk.snapshot, &self.start, self.end.as_deref());
        if self.back {
            snapshot.scan_back(Table::Latest, start, end, &mut |row, value| {
                visit(row, Bytes::copy_from_slice(value))
            })?;
        } else if self.values == Values::Skip {
            let mut buffer = BytesMut::with_capacity(SUMMARIES_BYTES);
            snapshot.scan_summaries(start, end, &mut |row, summary| {
                visit(row, from_summary(row, summary, &mut buffer))
            })?;
        } else {
            snapshot.scan_until(self.at, start, end, &mut visit)?;
        }
        match self.ahead.last() {
            Some(last) if self.back => self.end = Some(last.key.clone()),
            Some(last) => self.start = after(&last.key),
            None => {}
        }
        self.ahead.retain(|found| found.revision <= self.at);
        failed.map_or(Ok(()), Err)
    }

    /// Reads rows of `Versions`: for each key, the first version whose revision is at most `at`. If a key has many
    /// other versions, the scan stops and continues with a seek.
    fn fill_versions(&mut self) -> Result<(), EngineError> {
        let mut walk = Walk::new(self.at, self.every);
        let mut found = Vec::new();
        let mut bytes = 0;
        let mut next = None;
        let rows_max = self.ahead_rows;
        let (start, end) = (&self.start, self.end.as_deref());
        let mut failed = None;
        self.disk.snapshot.scan(
            Table::Versions,
            start,
            end,
            &mut |row, value| match walk.meet(row) {
                Ok(Meet::Take) => {
                    found.push((Bytes::copy_from_slice(row), Bytes::copy_from_slice(value)));
                    bytes += row.len() + value.len();
                    if found.len() == rows_max || bytes >= AHEAD_BYTES {
                        next = Some(if walk.every { after(row) } else { walk.after_key() });
                        return ControlFlow::Break(());
                    }
                    ControlFlow::Continue(())
                }
                Ok(Meet::Skip) => ControlFlow::Continue(()),
                Ok(Meet::Search(from)) => {
                    next = Some(from);
                    ControlFlow::Break(())
                }
                Err(error) => {
                    failed = Some(error);
                    ControlFlow::Break(())
                }
            },
        )?;
        if let Some(error) = failed {
            return Err(error);
        }
        self.over = next.is_none();
        if let Some(next) = next {
            self.start = next;
        }
        for (row, value) in found {
            self.ahead.push(read_version(&row, value)?);
        }
        Ok(())
    }

    /// Reads one key of `Versions`, the last one in the span. The backward scan finds its oldest version first, which
    /// is enough to know the key.
    fn fill_versions_back(&mut self) -> Result<(), EngineError> {
        let mut oldest = None;
        let (start, end) = (&self.start, self.end.as_deref());
        self.disk.snapshot.scan_back(Table::Versions, start, end, &mut |row, _| {
            oldest = Some(layout::read_version_row(row));
            ControlFlow::Break(())
        })?;
        let Some((key, revision)) = oldest.transpose()? else {
            self.over = true;
            return Ok(());
        };
        self.end = Some(layout::versions_prefix(&key).freeze());
        if revision <= self.at {
            self.ahead.extend(self.disk.version_at(&key, self.at)?);
        }
        Ok(())
    }
}

/// Decides for each row of `Versions` whether the cursor needs it.
struct Walk {
    at: Revision,
    /// Whether to take all versions up to `at` instead of one for each key.
    every: bool,
    /// The current key, escaped.
    escaped: Vec<u8>,
    taken: bool,
    walked: usize,
}

enum Meet {
    Take,
    Skip,
    /// Continue with a seek to this row.
    Search(Bytes),
}

impl Walk {
    fn new(at: Revision, every: bool) -> Self {
        Self { at, every, escaped: Vec::new(), taken: false, walked: 0 }
    }

    fn meet(&mut self, row: &[u8]) -> Result<Meet, EngineError> {
        let (escaped, revision) = layout::split_version_row(row)?;
        if self.escaped != escaped {
            self.escaped.clear();
            self.escaped.extend_from_slice(escaped);
            self.taken = false;
            self.walked = 0;
        }
        if (self.every || !self.taken) && revision <= self.at {
            self.taken = true;
            self.walked = 0;
            return Ok(Meet::Take);
        }
        self.walked += 1;
        if self.walked < WALK_MAX {
            return Ok(Meet::Skip);
        }
        let wanted = if self.taken { self.after_key() } else { self.wanted() };
        Ok(Meet::Search(wanted))
    }

    fn wanted(&self) -> Bytes {
        let revision = (!self.at.0.cast_unsigned()).to_be_bytes();
        [&self.escaped[..], &[0, 0], &revision].concat().into()
    }

    fn after_key(&self) -> Bytes {
        [&self.escaped[..], &[0, 1]].concat().into()
    }
}
