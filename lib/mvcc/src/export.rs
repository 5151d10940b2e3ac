//! Exports a state as a stream of chunks, to copy it to another member.
//!
//! The stream contains all versions that can be read from the view ([`crate::history`]) as rows of [`crate::layout`]:
//! first the mark, then keys and versions, [staged](crate::staging) keys, events, meta keys, and finally the number of rows.
//! The rows of each table are in ascending order. The export reads the data while it is being sent, so it holds only one chunk and the current
//! row in memory.
//!
//! A row consists of its kind (1 byte), the lengths of its key and its value (varints), the key and the value. The
//! stream of rows is cut into chunks of equal size; a row may continue in the next chunk:
//!
//! | bytes | content (big endian) |
//! |---|---|
//! | 4 | CRC-32C of all previous chunks and of the rest of this one |
//! | 8 | number of the chunk, from 0 |
//! | 4 | length of the rest |
//! | to the end | a part of the rows |
//!
//! Each checksum covers all previous chunks. So the importer detects corrupt, missing and repeated chunks, and chunks
//! of another export, immediately.

use bytes::{BufMut, Bytes, BytesMut};

use crate::engine::EngineError;
use crate::error::ReadError;
use crate::events::Events;
use crate::history::History;
use crate::layout::{self, EventsWriter, Mark};
use crate::meta::MetaScan;
use crate::protected::{self, Tally};
use crate::record::put_len;
use crate::types::{KeySpan, Revision};
use crate::view::View;

/// The maximum length of a chunk.
pub const CHUNK_BYTES_MAX: usize = 256 * 1024;
/// The length of a chunk's header.
pub(crate) const CHUNK_HEAD_BYTES: usize = 4 + 8 + 4;
/// A row of events ends when it has this many bytes.
const EVENTS_ROW_BYTES: usize = 64 * 1024;

/// The kinds of rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    /// The mark: the first row.
    Mark = 1,
    Latest = 2,
    Versions = 3,
    Events = 4,
    Meta = 5,
    /// The number of rows before it: the last row.
    End = 6,
}

impl Kind {
    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        let kinds = [Self::Mark, Self::Latest, Self::Versions, Self::Events, Self::Meta, Self::End];
        kinds.into_iter().find(|&kind| kind as u8 == byte)
    }
}

/// The part of the state that is being exported.
#[expect(clippy::large_enum_variant, reason = "an export has only one")]
enum Stage<'a> {
    Mark,
    Versions(History<'a>),
    /// The staged keys from this one on.
    Staged(Bytes),
    Events(Events<'a>, EventsWriter),
    Meta(MetaScan<'a>),
    End,
    Over,
}

/// The chunks of a state, each at most [`CHUNK_BYTES_MAX`] long.
///
/// The iterator ends after an error. The receiver must then discard what it has received.
pub struct Export<'a> {
    view: &'a View,
    /// Whether the export omits all that is [protected](crate::protected) for a backup.
    is_copy: bool,
    stage: Stage<'a>,
    /// The key whose newest version was exported last.
    key: Option<Bytes>,
    rows: u64,
    buffer: BytesMut,
    sum: u32,
    ordinal: u64,
}

impl View {
    /// Exports everything that this view shows, for [`Import`](crate::Import) on another member. The export keeps the
    /// view alive, and with it disk space.
    #[must_use]
    pub fn export(&self) -> Export<'_> {
        Export {
            view: self,
            is_copy: false,
            stage: Stage::Mark,
            key: None,
            rows: 0,
            buffer: BytesMut::new(),
            sum: 0,
            ordinal: 0,
        }
    }

    /// Like [`View::export`], for another keyspace: without all that is [protected](crate::protected) for a backup.
    #[must_use]
    pub fn export_copy(&self) -> Export<'_> {
        Export { is_copy: true, ..self.export() }
    }
}

impl Export<'_> {
    /// The oldest revision of the exported history.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn protected_from(&self) -> Revision {
        // broken ExportsNoProtectedHistory: return self.view.compacted();
        if self.is_copy { self.view.compacted() } else { self.view.protected_from() }
    }

    fn row(&mut self, kind: Kind, key: &[u8], value: &[u8]) {
        self.buffer.put_u8(kind as u8);
        put_len(&mut self.buffer, key.len());
        put_len(&mut self.buffer, value.len());
        self.buffer.put_slice(key);
        self.buffer.put_slice(value);
        self.rows += 1;
    }

    /// Adds the next rows to the buffer, or moves to the next stage.
    fn step(&mut self) -> Result<(), EngineError> {
        match &mut self.stage {
            Stage::Mark => {
                let mark = self.mark();
                self.row(Kind::Mark, &[], &mark.encode());
                let history = History::new(self.view.levels(), mark.protected_from, mark.revision)?;
                self.stage = Stage::Versions(history);
            }
            Stage::Versions(history) => match history.next()? {
                Some(found) => {
                    let encoded = found.record.map_or_else(Bytes::new, |record| record.encoded);
                    let superseded = self.key.as_ref() == Some(&found.key);
                    if superseded || encoded.is_empty() {
                        let row = layout::version_row(&found.key, found.revision);
                        self.row(Kind::Versions, &row, &encoded);
                    } else {
                        self.row(Kind::Latest, &found.key, &encoded);
                    }
                    self.key = Some(found.key);
                }
                None => match self.view.staged() {
                    Some(staged) => self.stage = Stage::Staged(staged.from.clone()),
                    None => self.begin_events(),
                },
            },
            Stage::Staged(start) => {
                let records = self.view.levels().disk.staged_records(start, CHUNK_BYTES_MAX)?;
                match records.last() {
                    Some(last) => *start = [&last.key()[..], &[0]].concat().into(),
                    None => self.begin_events(),
                }
                for record in records {
                    self.row(Kind::Latest, &record.key(), &record.encoded);
                }
            }
            Stage::Events(events, writer) => {
                let part = events.next_keys()?;
                match &part {
                    Some(part) => writer.push_part(part),
                    None => writer.finish(),
                }
                for (key, value) in writer.take() {
                    self.row(Kind::Events, &key, &value);
                }
                if part.is_none() {
                    self.stage = Stage::Meta(self.view.meta_rows(&KeySpan::all())?);
                }
            }
            Stage::Meta(rows) => match rows.next_row()? {
                Some((key, _)) if self.is_copy && key.starts_with(protected::PREFIX) => {}
                Some((key, value)) => self.row(Kind::Meta, &key, &value),
                None => self.stage = Stage::End,
            },
            Stage::End => {
                let rows = self.rows;
                self.row(Kind::End, &[], &rows.to_be_bytes());
                self.stage = Stage::Over;
            }
            Stage::Over => {}
        }
        Ok(())
    }

    fn begin_events(&mut self) {
        let events = Events::new(self.view.levels(), self.protected_from(), self.view.revision());
        self.stage = Stage::Events(events, EventsWriter::new(EVENTS_ROW_BYTES));
    }

    /// The mark of the imported state. Obsolete rows are not exported, so the importer has nothing to collect.
    fn mark(&self) -> Mark {
        Mark {
            applied: self.view.applied(),
            revision: self.view.revision(),
            compacted: self.view.compacted(),
            protected_from: self.protected_from(),
            tally: Tally::at(self.protected_from()),
            collected: self.protected_from(),
            collected_changes: 0,
            live_keys: self.view.live_keys(),
            span_version: self.view.span_version(),
        }
    }

    fn chunk(&mut self) -> Bytes {
        let len = self.buffer.len().min(CHUNK_BYTES_MAX - CHUNK_HEAD_BYTES);
        let piece = self.buffer.split_to(len);
        let mut rest = BytesMut::with_capacity(CHUNK_HEAD_BYTES - 4);
        rest.put_u64(self.ordinal);
        rest.put_u32(u32::try_from(len).expect("a chunk is short"));
        self.sum = chunk_sum(self.sum, &rest, &piece);
        self.ordinal += 1;
        let mut chunk = BytesMut::with_capacity(CHUNK_HEAD_BYTES + len);
        chunk.put_u32(self.sum);
        chunk.put_slice(&rest);
        chunk.put_slice(&piece);
        chunk.freeze()
    }
}

/// The checksum of a chunk, given the checksum of the previous one.
pub(crate) fn chunk_sum(before: u32, head: &[u8], piece: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(before, head), piece)
}

impl Iterator for Export<'_> {
    type Item = Result<Bytes, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.buffer.len() < CHUNK_BYTES_MAX && !matches!(self.stage, Stage::Over) {
            if let Err(error) = self.step() {
                self.stage = Stage::Over;
                self.buffer.clear();
                return Some(Err(error.into()));
            }
        }
        (!self.buffer.is_empty()).then(|| Ok(self.chunk()))
    }
}
