//! Imports a state that another member has exported.
//!
//! The first write empties the engine and stores a marker. The last write, which may be the same, replaces the marker by
//! the state's mark. If a crash comes between
//! them, the engine cannot be opened as a state ([`OpenError::ImportUnfinished`]). The import holds at most one write
//! and one row in memory ([`Limits::import_write_bytes`], [`Limits::import_row_bytes`]).
//!
//! The import validates everything that it receives: checksums, the encoding of all rows, the order of each table, and
//! the rules of [`crate::audit`].

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};

use crate::audit::Audit;
use crate::disk::Disk;
use crate::engine::{Engine, EngineError, Replace, Table, Write};
use crate::events::EventPosition;
use crate::export::{CHUNK_HEAD_BYTES, Kind, chunk_sum};
use crate::layout::{self, Mark};
use crate::protected::Tally;
use crate::record::{RecordError, get_varint};
use crate::state::{Limits, OpenError, State};
use crate::types::{KeySpan, Record, Revision};

/// Why an import failed. The engine contains no usable state afterwards; start a new import.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// A chunk is corrupt, missing, repeated, or belongs to another export.
    #[error("chunk {ordinal} of the snapshot is corrupt or missing")]
    Corrupt {
        /// The number of the expected chunk.
        ordinal: u64,
    },
    /// A row is invalid.
    #[error("invalid snapshot: {0}")]
    Malformed(&'static str),
    /// The rows are well-formed, but no writer could have created them, or could continue them.
    #[error("invalid snapshot: {0}")]
    Impossible(String),
    /// The state is incomplete.
    #[error("incomplete snapshot")]
    CutShort,
    /// The imported state cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
}

impl From<RecordError> for ImportError {
    fn from(_: RecordError) -> Self {
        Self::Malformed("invalid record or number")
    }
}

/// The import of one state.
pub struct Import<E: Engine> {
    engine: Arc<E>,
    limits: Limits,
    sum: u32,
    ordinal: u64,
    /// The beginning of an incomplete row.
    partial: BytesMut,
    mark: Option<Mark>,
    /// Where the last row of events has ended.
    events: EventPosition,
    audit: Audit,
    rows: u64,
    over: bool,
    /// For each table, the rows that were not written yet, and the last row that was received.
    tables: [Vec<Write>; 4],
    last: [Bytes; 4],
    bytes: usize,
    has_written: bool,
    has_staged: bool,
}

impl<E: Engine> Import<E> {
    /// Starts an import that replaces all rows of `engine`. No state may use the engine.
    pub fn begin(engine: Arc<E>, limits: Limits) -> Self {
        Self {
            engine,
            limits,
            sum: 0,
            ordinal: 0,
            partial: BytesMut::new(),
            mark: None,
            events: Revision(0).into(),
            audit: Audit::new(Revision::FIRST, Revision(0)),
            rows: 0,
            over: false,
            tables: Default::default(),
            last: Default::default(),
            bytes: 0,
            has_written: false,
            has_staged: false,
        }
    }

    /// Adds the next chunk. This may write to the engine.
    ///
    /// # Errors
    /// If the chunk is not the next one of this export, or if the engine fails. Discard the import then.
    pub fn push(&mut self, chunk: &[u8]) -> Result<(), ImportError> {
        let corrupt = ImportError::Corrupt { ordinal: self.ordinal };
        let Some((head, piece)) = chunk.split_at_checked(CHUNK_HEAD_BYTES) else {
            return Err(corrupt);
        };
        let (mut sum, mut rest) = head.split_at(4);
        self.sum = chunk_sum(self.sum, rest, piece);
        let len = piece.len() as u64;
        let expected = (self.sum, self.ordinal, len);
        if (sum.get_u32(), rest.get_u64(), u64::from(rest.get_u32())) != expected {
            return Err(corrupt);
        }
        self.ordinal += 1;
        self.partial.extend_from_slice(piece);
        while let Some((kind, key, value)) = self.next_row()? {
            self.take(kind, key, value)?;
        }
        if self.bytes >= self.limits.import_write_bytes { self.flush([marker()]) } else { Ok(()) }
    }

    /// Finishes the import after the last chunk, and opens the state.
    ///
    /// # Errors
    /// If chunks are missing, or if the engine fails.
    pub fn finish(mut self) -> Result<State<E>, ImportError> {
        let is_whole = self.over && self.partial.is_empty() && self.events.offset() == 0;
        let Some(mark) = self.mark.filter(|_| is_whole) else {
            return Err(ImportError::CutShort);
        };
        let tally = Tally::repeating(mark.collected, mark.compacted);
        let mark = Mark { collected_changes: 0, tally, ..mark };
        let staged_keys = self.staged_keys()?;
        self.audit
            .finish(&Mark { live_keys: mark.live_keys.saturating_add(staged_keys), ..mark })?;
        self.flush(last_rows(&mark))?;
        Ok(State::open_with(self.engine, self.limits)?)
    }

    /// The number of [staged](crate::staging) keys. Their description follows them, so only the engine can confirm it.
    fn staged_keys(&mut self) -> Result<u64, ImportError> {
        if !self.has_staged {
            return Ok(0);
        }
        self.flush([marker()])?;
        let disk = match Disk::load(Box::new(self.engine.snapshot()?)) {
            Err(EngineError::Corrupted(problem)) => return Err(ImportError::Impossible(problem)),
            result => result?,
        };
        match &disk.staged {
            Some(staged) if disk.count_rows(&staged.from, None)? == staged.keys => Ok(staged.keys),
            _ => Err(ImportError::Malformed("wrong number of staged keys")),
        }
    }

    /// The next row, if it is complete.
    fn next_row(&mut self) -> Result<Option<(Kind, Bytes, Bytes)>, ImportError> {
        let Some(&kind) = self.partial.first() else { return Ok(None) };
        let kind = Kind::from_byte(kind).ok_or(ImportError::Malformed("unknown kind of row"))?;
        let mut at = 1;
        let mut len = || match get_varint(&self.partial, &mut at) {
            Ok(len) => Ok(Some(usize::try_from(len).unwrap_or(usize::MAX))),
            Err(RecordError::CutShort) => Ok(None),
            Err(error) => Err(error),
        };
        let Some(key_len) = len()? else { return Ok(None) };
        let Some(value_len) = len()? else { return Ok(None) };
        if key_len.saturating_add(value_len) > self.limits.import_row_bytes {
            return Err(ImportError::Malformed("row too long"));
        }
        if self.partial.len() < at + key_len + value_len {
            return Ok(None);
        }
        self.partial.advance(at);
        let key = self.partial.split_to(key_len).freeze();
        let value = self.partial.split_to(value_len).freeze();
        Ok(Some((kind, key, value)))
    }

    fn take(&mut self, kind: Kind, key: Bytes, value: Bytes) -> Result<(), ImportError> {
        if self.over {
            return Err(ImportError::Malformed("row after the end"));
        }
        let newest = match (&self.mark, kind) {
            (None, Kind::Mark) => {
                let mark = self.mark.insert(Mark::decode(&value)?);
                self.audit = Audit::new(mark.revision, mark.protected_from);
                self.rows += 1;
                return Ok(());
            }
            (Some(mark), kind) if kind != Kind::Mark => mark.revision,
            _ => return Err(ImportError::Malformed("the mark is repeated or not the first row")),
        };
        let (table, row) = match kind {
            Kind::Latest => (Table::Latest, latest_row(key, &value, &mut self.audit)?),
            Kind::Versions => (Table::Versions, version_row(key, &value, &mut self.audit)?),
            Kind::Events => {
                (Table::Events, events_row(key, &value, newest, &mut self.events, &mut self.audit)?)
            }
            Kind::Meta => {
                self.has_staged |= key.starts_with(crate::staging::PREFIX);
                (Table::Meta, layout::meta_row(&key))
            }
            Kind::Mark | Kind::End => {
                self.over = value[..] == self.rows.to_be_bytes() && key.is_empty();
                let wrong = ImportError::Malformed("wrong number of rows");
                return if self.over { Ok(()) } else { Err(wrong) };
            }
        };
        self.rows += 1;
        let place = table as usize;
        if row <= self.last[place] {
            return Err(ImportError::Malformed("rows out of order"));
        }
        self.last[place] = row.clone();
        self.bytes += row.len() + value.len() + size_of::<Write>();
        self.tables[place].push(Write::Put(table, row, value));
        Ok(())
    }

    /// Writes the received rows, and rows of this crate in `Meta`.
    fn flush(&mut self, own: impl IntoIterator<Item = Write>) -> Result<(), ImportError> {
        self.bytes = 0;
        self.tables[Table::Meta as usize].splice(..0, own);
        let emptied =
            if std::mem::replace(&mut self.has_written, true) { &[][..] } else { &all_rows() };
        let batch = std::mem::take(&mut self.tables).concat();
        Ok(self.engine.replace(emptied, &batch)?)
    }
}

fn latest_row(key: Bytes, value: &Bytes, audit: &mut Audit) -> Result<Bytes, ImportError> {
    let record = Record::decode(value.clone())?;
    if record.key() != key {
        return Err(ImportError::Malformed("version under another key"));
    }
    match audit.version(&key, record.mod_revision, Some(&record))? {
        true => Ok(key),
        false => Err(ImportError::Malformed("a superseded version is among the newest")),
    }
}

fn version_row(row: Bytes, value: &Bytes, audit: &mut Audit) -> Result<Bytes, ImportError> {
    let (key, revision) = layout::read_version_row(&row)?;
    let record = (!value.is_empty()).then(|| checked(value.clone(), &key, revision)).transpose()?;
    match audit.version(&key.freeze(), revision, record.as_ref())? {
        true => Err(ImportError::Malformed("a newest version is among the superseded")),
        false => Ok(row),
    }
}

/// Decodes the record of a version of `key` at `revision`.
pub(crate) fn checked(
    encoded: Bytes,
    key: &[u8],
    revision: Revision,
) -> Result<Record, ImportError> {
    let record = Record::decode(encoded)?;
    if record.key() == key && record.mod_revision == revision {
        return Ok(record);
    }
    Err(ImportError::Malformed("version under another key or revision"))
}

/// `next` is the position after the previous row, and then after this one.
fn events_row(
    row: Bytes,
    value: &Bytes,
    newest: Revision,
    next: &mut EventPosition,
    audit: &mut Audit,
) -> Result<Bytes, ImportError> {
    for part in layout::read_events(&row, value)? {
        if part.revision > newest {
            return Err(ImportError::Malformed("events of a future revision"));
        }
        let follows =
            part.revision == next.revision() || part.revision > next.revision() && part.offset == 0;
        if !follows || part.offset != next.offset() {
            return Err(ImportError::Malformed("events are missing or out of order"));
        }
        *next = EventPosition::after(&part);
        for change in &part.changes {
            audit.event(&change.key, part.revision, change.deleted)?;
        }
    }
    Ok(row)
}

/// Removes all rows of an engine that is no longer needed. No state may use the engine.
///
/// # Errors
/// Those of the engine. The call may be retried.
pub fn clear<E: Engine>(engine: &E) -> Result<(), EngineError> {
    engine.replace(&all_rows(), &[])
}

fn all_rows() -> [Replace; 4] {
    Table::ALL.map(|table| Replace { table, span: KeySpan::all(), source: None })
}

/// Empties the engine, and stores the marker of an unfinished import.
pub(crate) fn begin<E: Engine>(engine: &E) -> Result<(), EngineError> {
    engine.replace(&all_rows(), &[marker()])
}

fn marker() -> Write {
    Write::Put(Table::Meta, layout::IMPORTING.into(), Bytes::from_static(&[1]))
}

/// The writes that replace the marker by the mark.
pub(crate) fn last_rows(mark: &Mark) -> [Write; 2] {
    [
        Write::Delete(Table::Meta, layout::IMPORTING.into()),
        Write::Put(Table::Meta, layout::MARK.into(), mark.encode()),
    ]
}
