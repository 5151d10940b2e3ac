//! Reads segments, pieces and bases from a keyspace, with one range or many, and writes them to the store.
//!
//! The keyspace [protects](keyspace::protected_revision) the history that an upload needs. So each page can be read from a new view, and a
//! slow store pins no memtable.

use std::collections::VecDeque;

use keyspace::split::history::{HistoryPage, HistoryQuery, Reader, ReaderStep, Source};
use keyspace::split::{Layout, RangeId};
use keyspace::{Error, protected_revision, times};
use mvcc::{Record, Revision, View};

use crate::format::{Change, ChangeList, Head, Position, Writer};
use crate::{BackupError, Io};

/// The size of the rows that are read from one view.
const ROWS_BYTES: usize = if cfg!(test) { 20 } else { 256 << 10 };

/// The first range of a keyspace, on its leader.
pub(crate) struct Keyspace {
    pub(crate) range: RangeId,
    pub(crate) state: mvcc::Reader,
}

/// Reads the changes between two positions: those of rows, and then those of keys.
struct Between<'a> {
    keyspace: &'a Keyspace,
    /// The journal was read up to this index.
    index: u64,
    start: Position,
    end: Position,
    keys: Option<Reader>,
}

impl Between<'_> {
    /// Returns some changes, or `None` after the last one.
    #[cfg_attr(feature = "broken", broken::variants)]
    async fn next(&mut self, io: &Io) -> Result<Option<Vec<Change>>, Error> {
        let Self { keyspace, start, end, .. } = *self;
        // broken BacksUpOnlyKeys: self.index = end.index;
        if self.index < end.index {
            return keyspace.journal(&mut self.index, end.index).map(Some);
        }
        if self.keys.is_none() && start.revision < end.revision {
            self.keys = Some(Reader::changes(start.revision, end.revision, keyspace.sources()?));
        }
        let Some(reader) = &mut self.keys else { return Ok(None) };
        keyspace.next_page(io, reader).await?.map(|page| keyspace.with_times(page)).transpose()
    }
}

/// The changes for a piece.
pub(crate) struct PieceChanges {
    pub(crate) packed: bytes::Bytes,
    /// The number of changes of rows among them.
    pub(crate) rows: u64,
}

impl Keyspace {
    fn between(&self, start: Position, end: Position) -> Between<'_> {
        Between { keyspace: self, index: start.index, start, end, keys: None }
    }

    /// Writes the changes between two positions.
    pub(crate) async fn write_segment(
        &self,
        io: &Io,
        mut writer: Writer,
        start: Position,
        end: Position,
    ) -> Result<Head, BackupError> {
        let mut between = self.between(start, end);
        while let Some(changes) = between.next(io).await? {
            for change in &changes {
                writer.push(io, change).await?;
            }
        }
        self.check_protected()?;
        writer.finish(io).await
    }

    /// Reads the changes between two positions into an empty list. Returns `None` if they exceed `bytes_max`.
    pub(crate) async fn read_piece(
        &self,
        io: &Io,
        mut list: ChangeList,
        (start, end): (Position, Position),
        bytes_max: u64,
    ) -> Result<Option<PieceChanges>, Error> {
        let mut between = self.between(start, end);
        let mut rows = 0;
        while let Some(changes) = between.next(io).await? {
            for change in &changes {
                list.push(change);
                rows += u64::from(change.is_row);
                if list.packed.len() as u64 > bytes_max {
                    return Ok(None);
                }
            }
        }
        self.check_protected()?;
        Ok(Some(PieceChanges { packed: list.packed.freeze(), rows }))
    }

    /// Writes the state of a view: its rows, and then its keys in order. Rows have no history, so only they need the view itself.
    pub(crate) async fn write_base(
        &self,
        io: &Io,
        mut writer: Writer,
        view: View,
    ) -> Result<Head, BackupError> {
        let mut rows = rows_after(&view, b"")?;
        while let Some(last) = rows.last() {
            for change in &rows {
                writer.push(io, change).await?;
            }
            rows = rows_after(&view, &last.key)?;
        }
        let mut reader = Reader::keys(view.revision().0, self.sources()?);
        drop(view);
        while let Some(page) = self.next_page(io, &mut reader).await? {
            for version in page.versions {
                let record = Record::decode(version.content)
                    .map_err(|error| Error::Storage(error.to_string()))?;
                let change =
                    Change { key: record.key(), value: Some(record.encoded), ..Change::default() };
                writer.push(io, &change).await?;
            }
        }
        self.check_protected()?;
        writer.finish(io).await
    }

    /// Fails if the protected revision was removed or has a gap. After a gap, the data that was read is unreliable: the journal may have
    /// lacked changes, and a recovered range may have answered with other keys.
    fn check_protected(&self) -> Result<(), Error> {
        let row = protected_revision::ProtectedRevision::of(&self.state.view())?;
        if row.is_none_or(|row| row.has_gap) { Err(Error::Compacted) } else { Ok(()) }
    }

    /// Returns the next batch of row changes, from whole log entries after the index `read` and up to `last`. Advances `read` past them.
    fn journal(&self, read: &mut u64, last: u64) -> Result<Vec<Change>, Error> {
        let view = self.state.view();
        // The journal is already truncated if a later leader has uploaded this segment.
        if protected_revision::ProtectedRevision::of(&view)?
            .is_none_or(|row| row.journal_after > *read)
        {
            return Err(Error::Compacted);
        }
        let mut changes = Vec::new();
        let mut bytes = 0;
        for record in protected_revision::journal(&view, *read)? {
            let (index, protected_revision::RowChange { revision, time_ms, key, value }) = record?;
            if index > last {
                break;
            }
            if index > *read && bytes >= ROWS_BYTES {
                return Ok(changes);
            }
            *read = index;
            bytes += key.len() + value.as_ref().map_or(0, bytes::Bytes::len);
            changes.push(Change { revision, time_ms, is_row: true, key, value, version: 0 });
        }
        *read = last;
        Ok(changes)
    }

    fn with_times(&self, page: HistoryPage) -> Result<Vec<Change>, Error> {
        let Some((first, last)) = page.events.first().zip(page.events.last()) else {
            return Ok(Vec::new());
        };
        let view = self.state.view();
        let table = times::between(&view, Revision(first.revision), Revision(last.revision))?;
        let mut table = table.collect::<Result<VecDeque<_>, _>>()?;
        let mut time_ms = 0;
        let mut changes = Vec::with_capacity(page.events.len());
        for event in page.events {
            while let Some(&(_, later_ms)) =
                table.front().filter(|(from, _)| from.0 <= event.revision)
            {
                time_ms = later_ms;
                table.pop_front();
            }
            let value = if event.deleted { None } else { Some(event.record) };
            changes.push(Change {
                revision: event.revision,
                time_ms,
                is_row: false,
                key: event.key,
                value,
                version: 0,
            });
        }
        Ok(changes)
    }

    fn sources(&self) -> Result<Vec<Source>, Error> {
        Source::all(&self.state.view(), self.range)
    }

    async fn next_page(&self, io: &Io, reader: &mut Reader) -> Result<Option<HistoryPage>, Error> {
        loop {
            match reader.step() {
                ReaderStep::Ask(source, query) => {
                    let result = self.ask(io, &source, query).await;
                    reader.receive_or_follow(result, || self.sources().ok())?;
                }
                ReaderStep::Page(page) => return Ok(Some(page)),
                ReaderStep::End => return Ok(None),
            }
        }
    }

    async fn ask(
        &self,
        io: &Io,
        source: &Source,
        query: HistoryQuery,
    ) -> Result<HistoryPage, Error> {
        if source.span.id() != self.range {
            return io.query(source.span.id(), source.query(query)).await?.try_into();
        }
        let view = self.state.view();
        // P1: After its first split, this range has no keys.
        if Layout::of(&view)?.is_some() { Err(Error::RangeChanged) } else { query.answer(&view) }
    }
}

/// Returns the next batch of rows after the key `after`. It is empty at the end.
fn rows_after(view: &View, after: &[u8]) -> Result<Vec<Change>, Error> {
    let mut changes = Vec::new();
    let mut bytes = 0;
    for row in protected_revision::rows_after(view, after)? {
        let (key, value) = row?;
        bytes += key.len() + value.len();
        changes.push(Change { is_row: true, key, value: Some(value), ..Change::default() });
        if bytes >= ROWS_BYTES {
            break;
        }
    }
    Ok(changes)
}
