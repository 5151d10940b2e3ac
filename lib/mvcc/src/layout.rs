//! The format of the engine's rows.
//!
//! | table | key | value |
//! |---|---|---|
//! | `Latest` | the key | the encoded record |
//! | `Versions` | escaped key, `00 00`, complement of the revision (8 bytes, big endian) | the encoded record, or nothing for a tombstone |
//! | `Events` | the last revision of the row, and the number of its changes up to the end of the row (8 bytes each, big endian) | see below |
//! | `Meta` | `01`, the caller's key | the caller's value |
//! | `Meta` | `00`, a name | data of this crate: see [`MARK`], [`PENDING`], [`IMPORTING`] |
//!
//! Escaping replaces each `00` byte of a key by `00 ff`, so that `00 00` marks the end, and escaped keys have the same
//! order as the keys. The complement sorts the newest version of a key first.
//!
//! A row of `Events` has consecutive changes. It ends when it has a certain size, even within a commit. It consists of
//! varints and keys:
//!
//! 1. Twice the number of changes of its first commit in earlier rows, plus 1 if its last commit continues.
//! 2. The revision of its first commit.
//! 3. For each change, twice the length of the key plus 1 for a put or 2 for a deletion, and the key.
//! 4. Between two commits, 0 and the difference of their revisions.
//! 5. Before a change with another [position](crate::Change::position) than the previous one, 0, 0 and the position. Each row
//!    and each commit begins with the position 0.
//!
//! The values of the changes are in `Latest` or `Versions`, under the key and the revision.

use bytes::{BufMut, Bytes, BytesMut};

use crate::engine::EngineError;
use crate::protected::Tally;
use crate::record::{get_varint, put_len, put_varint};
use crate::state::AppliedMark;
use crate::types::Revision;

/// The row with the state's [`Mark`].
pub(crate) const MARK: &[u8] = b"\0mark";
/// A row that exists while a flush with several writes is incomplete. It contains the newest revision that the
/// tables may have versions of (8 bytes, big endian).
pub(crate) const PENDING: &[u8] = b"\0pending";
/// A row that exists while an import is incomplete.
pub(crate) const IMPORTING: &[u8] = b"\0importing";
/// The first byte of the callers' keys in `Meta`.
const CALLERS: u8 = 1;
/// The version of this format. The mark begins with it, and so does each [export](crate::export).
const FORMAT: u8 = 1;
/// Precedes a position in a row of `Events`.
const NEW_POSITION: [u8; 2] = [0, 0];

fn corrupted(what: &str) -> EngineError {
    EngineError::Corrupted(what.to_owned())
}

/// The row for a caller's key in `Meta`.
pub(crate) fn meta_row(key: &[u8]) -> Bytes {
    let mut row = BytesMut::with_capacity(1 + key.len());
    row.put_u8(CALLERS);
    row.put_slice(key);
    row.freeze()
}

/// The end of the callers' rows in `Meta`.
pub(crate) const META_END: &[u8] = &[CALLERS + 1];

/// The prefix of all versions of `key` in `Versions`: the escaped key and its end.
pub(crate) fn versions_prefix(key: &[u8]) -> BytesMut {
    let mut row = BytesMut::with_capacity(key.len() + 2 + 8 + 8);
    put_versions_prefix(&mut row, key);
    row
}

fn put_versions_prefix(row: &mut BytesMut, key: &[u8]) {
    // Few keys have a zero, and `contains` is much faster than a loop.
    if key.contains(&0) {
        // A key may consist of a million zeros, so the loop neither branches nor appends. It skips the byte after each zero.
        let start = row.len();
        let zeros: usize = key.iter().map(|&byte| usize::from(byte == 0)).sum();
        row.resize(start + key.len() + zeros, 0xff);
        let escaped = &mut row[start..];
        let mut at = 0;
        for &byte in key {
            escaped[at] = byte;
            at += 1 + usize::from(byte == 0);
        }
    } else {
        row.put_slice(key);
    }
    row.put_slice(&[0, 0]);
}

fn version_suffix(revision: Revision) -> [u8; 8] {
    (!revision.0).to_be_bytes()
}

/// The row of a version of `key` in `Versions`.
pub(crate) fn version_row(key: &[u8], revision: Revision) -> Bytes {
    let mut row = versions_prefix(key);
    row.put_slice(&version_suffix(revision));
    row.freeze()
}

/// Like [`version_row`], for many rows with one allocation.
#[derive(Default)]
pub(crate) struct VersionRow(BytesMut);

impl VersionRow {
    pub(crate) fn set_key(&mut self, key: &[u8]) {
        self.0.clear();
        put_versions_prefix(&mut self.0, key);
        self.0.put_u64(0);
    }

    pub(crate) fn at(&mut self, revision: Revision) -> &[u8] {
        *self.0.last_chunk_mut().expect("a revision is last") = version_suffix(revision);
        &self.0
    }

    pub(crate) fn superseded_at(&self, revision: Revision) -> Superseded<'_> {
        let (prefix, _) = self.0.split_last_chunk::<8>().expect("a revision is last");
        Superseded { prefix, revision }
    }
}

/// Where a record of `Latest` belongs in `Versions`, when a flush replaces it.
#[derive(Clone, Copy, Debug)]
pub struct Superseded<'a> {
    pub(crate) prefix: &'a [u8],
    /// The oldest version of the key in the flush.
    pub(crate) revision: Revision,
}

impl Superseded<'_> {
    /// The key for the record with this [summary](crate::engine::summary). Returns `None` if the record is not older than the
    /// flush: then an interrupted flush has written it, and has moved the previous one.
    ///
    /// # Errors
    /// If the summary is not that of a record.
    pub fn key<'b>(
        &self,
        summary: &[u8],
        buffer: &'b mut Vec<u8>,
    ) -> Result<Option<&'b [u8]>, EngineError> {
        let revision = crate::record::revision_of_summary(summary)?;
        self.prefix.clone_into(buffer);
        buffer.extend_from_slice(&version_suffix(revision));
        Ok((revision < self.revision).then_some(buffer))
    }
}

/// A row after all versions of `key` in `Versions`.
pub(crate) fn versions_end(key: &[u8]) -> Bytes {
    let mut row = versions_prefix(key);
    *row.last_mut().expect("the key has an end") = 1;
    row.freeze()
}

/// The first possible row in `Versions` for the keys at or after `start`.
pub(crate) fn versions_start(start: &[u8]) -> Bytes {
    // Without the end of the key: `start` and all keys after it are at or after this row.
    let mut row = versions_prefix(start);
    row.truncate(row.len() - 2);
    row.freeze()
}

/// Decodes the key and the revision of a row of `Versions`.
pub(crate) fn read_version_row(row: &[u8]) -> Result<(BytesMut, Revision), EngineError> {
    let (escaped, revision) = split_version_row(row)?;
    let mut key = BytesMut::with_capacity(escaped.len());
    let mut bytes = escaped.iter();
    while let Some(&byte) = bytes.next() {
        key.put_u8(byte);
        if byte == 0 && bytes.next() != Some(&0xff) {
            return Err(corrupted("key of a version is not escaped"));
        }
    }
    Ok((key, revision))
}

/// Splits a row of `Versions` into the escaped key and the revision.
pub(crate) fn split_version_row(row: &[u8]) -> Result<(&[u8], Revision), EngineError> {
    let (rest, revision) =
        row.split_last_chunk::<8>().ok_or_else(|| corrupted("key of a version is too short"))?;
    let escaped =
        rest.strip_suffix(&[0, 0]).ok_or_else(|| corrupted("key of a version has no end"))?;
    let revision = (!u64::from_be_bytes(*revision)).cast_signed();
    if revision <= 0 {
        return Err(corrupted("revision of a version is out of range"));
    }
    Ok((escaped, Revision(revision)))
}

/// The row of `Events` that ends after this number of changes of the revision `last`.
pub(crate) fn events_row(last: Revision, changes: u64) -> Bytes {
    [last.0.to_be_bytes(), changes.to_be_bytes()].concat().into()
}

/// Decodes a revision from 8 bytes.
pub(crate) fn read_revision(bytes: &[u8]) -> Result<Revision, EngineError> {
    match bytes.try_into().map(i64::from_be_bytes) {
        Ok(revision) if revision >= 0 => Ok(Revision(revision)),
        _ => Err(corrupted("invalid revision")),
    }
}

/// Encodes commits into rows of `Events`.
pub(crate) struct EventsWriter {
    row_bytes: usize,
    /// The current row without its first number, and the changes of its first commit in earlier rows.
    value: BytesMut,
    offset: u64,
    /// The last revision, and the number of its changes so far.
    last: Revision,
    changes: u64,
    /// The position that a reader of the current row assumes for the next change.
    position: u32,
    complete: Vec<(Bytes, Bytes)>,
}

impl EventsWriter {
    /// A row ends with the change at which it reaches `row_bytes`.
    pub(crate) fn new(row_bytes: usize) -> Self {
        let (value, complete) = Default::default();
        Self { row_bytes, value, offset: 0, last: Revision(0), changes: 0, position: 0, complete }
    }

    /// Adds keys, whether each was deleted, and their positions. With the revision of the last call, they continue its commit.
    pub(crate) fn push<'a>(
        &mut self,
        revision: Revision,
        changes: impl IntoIterator<Item = (&'a [u8], bool, u32)>,
    ) {
        assert!(revision >= self.last && revision.0 > 0, "commits are in ascending order");
        if revision > self.last {
            if self.value.len() >= self.row_bytes {
                self.end_row(false);
            }
            let mut step = revision.0;
            if !self.value.is_empty() {
                self.value.put_u8(0);
                step -= self.last.0;
            }
            put_varint(&mut self.value, step.cast_unsigned());
            (self.last, self.changes, self.position) = (revision, 0, 0);
        }
        for (key, deleted, position) in changes {
            if self.value.len() >= self.row_bytes && self.changes > 0 {
                self.end_row(true);
                put_varint(&mut self.value, revision.0.cast_unsigned());
            }
            if std::mem::replace(&mut self.position, position) != position {
                self.value.put_slice(&NEW_POSITION);
                put_varint(&mut self.value, position.into());
            }
            put_len(&mut self.value, key.len() * 2 + 1 + usize::from(deleted));
            self.value.put_slice(key);
            self.changes += 1;
        }
    }

    pub(crate) fn push_part(&mut self, part: &EventCommit) {
        self.push(part.revision, part.changes.iter().map(EventKey::fields));
    }

    /// Completes the last row, after the last commit.
    pub(crate) fn finish(&mut self) {
        if !self.value.is_empty() {
            self.end_row(false);
        }
    }

    /// Removes the complete rows.
    pub(crate) fn take(&mut self) -> Vec<(Bytes, Bytes)> {
        std::mem::take(&mut self.complete)
    }

    fn end_row(&mut self, continues: bool) {
        let mut row = BytesMut::with_capacity(10 + self.value.len());
        put_varint(&mut row, self.offset * 2 + u64::from(continues));
        row.put_slice(&self.value);
        self.value.clear();
        self.position = 0;
        self.offset = if continues { self.changes } else { 0 };
        self.complete.push((events_row(self.last, self.changes), row.freeze()));
    }
}

/// A change without values, as it is stored in `Events`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventKey {
    /// The key.
    pub key: Bytes,
    /// Whether the change is a deletion.
    pub deleted: bool,
    /// See [`Change::position`](crate::Change::position).
    pub position: u32,
}

impl EventKey {
    pub(crate) fn fields(&self) -> (&[u8], bool, u32) {
        (&self.key, self.deleted, self.position)
    }
}

/// A commit without values, or a part of one, as it is stored in `Events`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventCommit {
    /// The revision.
    pub revision: Revision,
    /// The number of changes of this revision in earlier parts.
    pub offset: u64,
    /// Whether the next part belongs to this revision, too.
    pub continues: bool,
    /// The changes, in the order of the transaction.
    pub changes: Vec<EventKey>,
}

impl EventCommit {
    /// The offset after its last change.
    pub(crate) fn end(&self) -> u64 {
        self.offset + self.changes.len() as u64
    }

    /// Keeps the first `count` changes, and returns the others as the next part.
    pub(crate) fn split_off(&mut self, count: usize) -> Self {
        let changes = self.changes.split_off(count);
        let continues = std::mem::replace(&mut self.continues, true);
        Self { revision: self.revision, offset: self.end(), continues, changes }
    }
}

/// Decodes a row of `Events`. The result is not empty, and only its first and its last part may be incomplete.
pub(crate) fn read_events(key: &[u8], value: &Bytes) -> Result<Vec<EventCommit>, EngineError> {
    let out_of_order = || corrupted("row of events is out of order");
    let next_part = |at: &mut usize, before: Revision, offset| {
        let step = get_varint(value, at)?;
        let revision = before.0.checked_add_unsigned(step).filter(|_| step > 0).map(Revision);
        let revision = revision.ok_or_else(out_of_order)?;
        Ok::<_, EngineError>(EventCommit {
            revision,
            offset,
            continues: false,
            changes: Vec::new(),
        })
    };
    let (mut parts, mut at) = (Vec::new(), 0);
    let first = get_varint(value, &mut at)?;
    let mut part = next_part(&mut at, Revision(0), first / 2)?;
    while at < value.len() {
        let mut position = part.changes.last().map_or(0, |last| last.position);
        if value[at..].starts_with(&NEW_POSITION) {
            at += NEW_POSITION.len();
            let new = u32::try_from(get_varint(value, &mut at)?).ok();
            let has_change = value.get(at).is_some_and(|&byte| byte != 0);
            position = new
                .filter(|&new| new != position && has_change)
                .ok_or_else(|| corrupted("row of events has an invalid position"))?;
        }
        let Some(word) = get_varint(value, &mut at)?.checked_sub(1) else {
            let next = next_part(&mut at, part.revision, 0)?;
            parts.push(std::mem::replace(&mut part, next));
            continue;
        };
        let len = usize::try_from(word / 2).unwrap_or(usize::MAX);
        let end = at.checked_add(len).filter(|&end| end <= value.len());
        let end = end.ok_or_else(|| corrupted("row of events is cut off"))?;
        part.changes.push(EventKey { key: value.slice(at..end), deleted: word % 2 == 1, position });
        at = end;
    }
    part.continues = first % 2 == 1;
    let is_last = key == events_row(part.revision, part.end());
    parts.push(part);
    let is_empty_piece =
        |part: &EventCommit| part.changes.is_empty() && (part.continues || part.offset > 0);
    if is_last && !parts.iter().any(is_empty_piece) { Ok(parts) } else { Err(out_of_order()) }
}

/// Describes what the tables contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    /// The last log entry whose changes the tables contain.
    pub(crate) applied: AppliedMark,
    /// The newest revision in the tables.
    pub(crate) revision: Revision,
    /// The oldest revision that can be read.
    pub(crate) compacted: Revision,
    /// The oldest revision of the [protected history](crate::protected).
    pub(crate) protected_from: Revision,
    pub(crate) tally: Tally,
    /// The obsolete versions of all commits up to this revision were removed.
    pub(crate) collected: Revision,
    /// The obsolete versions of this many changes of the next revision were removed, too.
    pub(crate) collected_changes: u64,
    /// The number of live keys at `revision`.
    pub(crate) live_keys: u64,
    /// See [`View::span_version`](crate::View::span_version).
    pub(crate) span_version: u64,
}

impl Mark {
    /// The mark of empty tables.
    pub(crate) const EMPTY: Self = Self {
        applied: AppliedMark { index: 0, term: 0 },
        revision: Revision::FIRST,
        compacted: Revision(0),
        protected_from: Revision(0),
        tally: Tally::at(Revision(0)),
        collected: Revision(0),
        collected_changes: 0,
        live_keys: 0,
        span_version: 0,
    };

    pub(crate) fn encode(&self) -> Bytes {
        self.check().expect("an applied state has a valid mark");
        let mut row = BytesMut::with_capacity(1 + 13 * 8);
        row.put_u8(FORMAT);
        row.put_u64(self.applied.index);
        row.put_u64(self.applied.term);
        for revision in [self.revision, self.compacted, self.collected] {
            row.put_i64(revision.0);
        }
        row.put_u64(self.collected_changes);
        row.put_u64(self.live_keys);
        row.put_u64(self.span_version);
        if self.has_protected_history() {
            row.put_i64(self.protected_from.0);
            row.put_i64(self.tally.revision.0);
            row.put_u64(self.tally.changes);
            row.put_u64(self.tally.bytes);
            row.put_i64(self.tally.repeats_until.0);
        }
        row.freeze()
    }

    pub(crate) fn decode(row: &[u8]) -> Result<Self, EngineError> {
        let rest = match row.split_first() {
            Some((&FORMAT, rest)) => rest,
            Some((&found, _)) if found > FORMAT => {
                return Err(EngineError::Later(format!(
                    "the state has format {found}, but this release reads only formats up to {FORMAT}"
                )));
            }
            _ => return Err(corrupted("the mark has no format")),
        };
        let (words, []) = rest.as_chunks::<8>() else {
            return Err(corrupted("the mark has an unknown length"));
        };
        let &[
            index,
            term,
            revision,
            compacted,
            collected,
            collected_changes,
            live_keys,
            span_version,
            ref of_protected_history @ ..,
        ] = words
        else {
            return Err(corrupted("the mark has an unknown length"));
        };
        let [protected_from, counted, counted_changes, counted_bytes, repeats_until] =
            match of_protected_history {
                [] => [compacted, collected, [0; 8], [0; 8], [0; 8]],
                words => {
                    words.try_into().map_err(|_| corrupted("the mark has an unknown length"))?
                }
            };
        let mark = Self {
            applied: AppliedMark {
                index: u64::from_be_bytes(index),
                term: u64::from_be_bytes(term),
            },
            revision: Revision(i64::from_be_bytes(revision)),
            compacted: Revision(i64::from_be_bytes(compacted)),
            protected_from: Revision(i64::from_be_bytes(protected_from)),
            tally: Tally {
                revision: Revision(i64::from_be_bytes(counted)),
                changes: u64::from_be_bytes(counted_changes),
                bytes: u64::from_be_bytes(counted_bytes),
                repeats_until: Revision(i64::from_be_bytes(repeats_until)),
            },
            collected: Revision(i64::from_be_bytes(collected)),
            collected_changes: u64::from_be_bytes(collected_changes),
            live_keys: u64::from_be_bytes(live_keys),
            span_version: u64::from_be_bytes(span_version),
        };
        mark.check()?;
        if !of_protected_history.is_empty() && !mark.has_protected_history() {
            return Err(corrupted("the mark describes a protected history that is empty"));
        }
        Ok(mark)
    }

    /// Whether the row needs the fields of the protected history.
    fn has_protected_history(&self) -> bool {
        self.protected_from < self.compacted || self.tally != Tally::at(self.collected)
    }

    fn check(&self) -> Result<(), EngineError> {
        let ordered = Revision(0) <= self.collected
            && (self.collected..=self.compacted).contains(&self.protected_from)
            && (self.collected..=self.compacted).contains(&self.tally.revision)
            && self.compacted <= self.revision
            && Revision::FIRST <= self.revision;
        if ordered { Ok(()) } else { Err(corrupted("the revisions of the mark are out of order")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_sort_by_key_and_newest_first() {
        let keys: [&[u8]; 7] = [b"", b"\0", b"\0\0", b"\0\x01", b"a", b"a\0", b"ab"];
        let mut rows = Vec::new();
        for key in keys {
            assert!(versions_start(key) <= version_row(key, Revision(i64::MAX)));
            for revision in [Revision(i64::MAX), Revision(300), Revision(2), Revision(1)] {
                rows.push(version_row(key, revision));
                assert!(*rows.last().unwrap() < versions_end(key));
                let (read, at) = read_version_row(rows.last().unwrap()).unwrap();
                assert_eq!((&read[..], at), (key, revision));
            }
            rows.push(versions_end(key));
        }
        assert!(rows.is_sorted(), "{rows:?}");
        for pair in keys.windows(2) {
            assert!(versions_end(pair[0]) <= versions_start(pair[1]), "{pair:?}");
        }
    }

    #[test]
    fn invalid_version_rows_are_rejected() {
        for bad in [&b"short"[..], b"key\0\x01\0\0\0\0\0\0\0\0", b"\0\x01\0\0\xff\0\0\0\0\0\0\0"] {
            assert!(read_version_row(bad).is_err(), "{bad:?}");
        }
    }

    fn rows(row_bytes: usize) -> Vec<(Bytes, Bytes)> {
        let mut writer = EventsWriter::new(row_bytes);
        for revision in [5, 6, 400] {
            writer.push(Revision(revision), [(&b"a"[..], true, 0), (b"", false, 300)]);
            writer.push(Revision(revision), [(&[7; 200][..], true, 300)]);
        }
        writer.finish();
        writer.take()
    }

    #[test]
    fn a_row_of_events_ends_within_a_commit() {
        let parts = rows(1).into_iter().flat_map(|(key, value)| read_events(&key, &value).unwrap());
        let parts: Vec<_> = parts.map(|part| (part.offset, part.continues)).collect();
        assert_eq!(parts, [(0, true), (1, true), (2, false)].repeat(3));
        assert!(rows(1).is_sorted());
    }

    #[test]
    fn events_survive_encoding_and_corruption_is_detected() {
        let [(key, value)] = rows(1000).try_into().unwrap();
        let commits = read_events(&key, &value).unwrap();
        assert_eq!(commits.iter().map(|c| c.revision.0).collect::<Vec<_>>(), [5, 6, 400]);
        assert!(commits.iter().all(|c| c.changes.len() == 3 && c.changes[0].deleted));
        for end in 0..value.len() {
            assert!(read_events(&key, &value.slice(..end)).is_err(), "{end}");
        }
        assert!(read_events(&events_row(Revision(401), 3), &value).is_err());
        let zero = Bytes::from_static(&[0, 0]);
        assert!(
            read_events(&events_row(Revision(0), 0), &zero).is_err(),
            "no commit has revision 0"
        );
    }

    #[test]
    fn a_mark_survives_encoding_and_corruption_is_detected() {
        let mark = Mark {
            span_version: 7,
            applied: AppliedMark { index: 9, term: 3 },
            revision: Revision(7),
            compacted: Revision(5),
            protected_from: Revision(5),
            tally: Tally::at(Revision(4)),
            collected: Revision(4),
            collected_changes: 1,
            live_keys: 2,
        };
        let row = mark.encode();
        assert_eq!(Mark::decode(&row).unwrap(), mark);
        for end in 0..row.len() {
            assert!(Mark::decode(&row[..end]).is_err());
        }
        let tally =
            Tally { revision: Revision(6), changes: 8, bytes: 90, repeats_until: Revision(7) };
        let keeping = Mark { compacted: Revision(7), tally, ..mark };
        assert_eq!(Mark::decode(&keeping.encode()).unwrap(), keeping);
        let mut other = row.to_vec();
        other[0] = FORMAT + 1;
        assert!(Mark::decode(&other).is_err());
    }
}
