//! The content of a log entry: the changes that a request causes, not the request itself.
//!
//! Only the leader that proposes an entry evaluates the request. The other members decode the entry and make the same
//! changes. The encoding is protobuf. There is no `.proto` file, because no other program reads it.
//!
//! A write batch that uses an addition must name the cluster version of that addition. An older release then stops at the entry,
//! instead of applying only a part of it.
//!
//! ```text
//! 1 term       the term in which the leader evaluated the request; must be that of the log entry
//! 2 revision   the revision of the commit; absent if no key changes
//! 3 changes    in order: 1 the encoded version, or 2 the deleted key; 3 the position, unless it is 0
//! 4 rows       of the meta table: 1 key, 2 value; no value removes the row
//! 5 compact    the new compacted revision
//! 6 version    the cluster version that a member must support; absent for the first
//! 7 spans      deletions that do not name their keys: 1 the spans, 2 a lease, 3 the number of keys, 4 their size
//! 8 preamble   only in a data range, and always first: what the sequencer must know, and its earlier decisions
//! 9 fork       alone, without a term: begins a timeline
//! 10 time      the commit time; absent if the entry has none
//! 11 keep_from the compaction keeps the history from this revision on, for a backup
//! 12 wait      only with commit-wait, and then first, followed by the time: after how many milliseconds that has passed
//! ```

use std::sync::Arc;

use bytes::Bytes;
use cluster_version::{ClusterVersion, Unsupported};
use mvcc::{Batch, Change, Commit, DeletedSpan, KeySpan, LeaseId, Record, Revision, SpanDeletions};
use prost::Message;
use prost::encoding::{
    DecodeContext, WireType, decode_key, encode_key, encode_varint, int64, skip_field, uint64,
};

use crate::kv::range::Target;
use crate::meta;
use crate::split::Preamble;
use crate::timelines::Fork;
use crate::times::Stamp;

/// Why a write batch cannot be applied. It is corrupt, or another program has proposed it. The member must stop, and a
/// retry fails, too.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MalformedWriteBatch {
    /// The bytes cannot be decoded.
    #[error("write batch: {0}")]
    Encoding(String),
    /// A later release has proposed it.
    #[error("a write batch {0}")]
    Later(#[from] Unsupported),
    /// A change is neither a version nor a deletion, or it has another revision than the commit.
    #[error("write batch: invalid change")]
    Change,
    /// The revision is not the next one.
    #[error("write batch: revision {found} does not follow {newest}")]
    Revision {
        /// The newest applied revision.
        newest: Revision,
        /// The revision in the write batch.
        found: Revision,
    },
    /// The compaction is at a future revision.
    #[error("write batch: compaction at {found}, but the newest revision is {newest}")]
    Compaction {
        /// The newest applied revision.
        newest: Revision,
        /// The revision in the write batch.
        found: Revision,
    },
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ChangeMessage {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) version: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) deleted: Bytes,
    #[prost(uint32, tag = "3")]
    pub(crate) position: u32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RowMessage {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) value: Option<Bytes>,
}

/// A span in the form of a request, so that a single key is not repeated.
#[derive(Clone, PartialEq, Message)]
struct SpanMessage {
    /// The number of changes before it.
    #[prost(uint32, tag = "1")]
    place: u32,
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    range_end: Bytes,
    #[prost(uint32, tag = "4")]
    position: u32,
}

#[derive(Clone, PartialEq, Message)]
struct SpanDeletionsMessage {
    #[prost(message, repeated, tag = "1")]
    spans: Vec<SpanMessage>,
    #[prost(int64, optional, tag = "2")]
    lease: Option<i64>,
    #[prost(uint64, tag = "3")]
    keys: u64,
    #[prost(uint64, tag = "4")]
    bytes: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct WriteBatchMessage {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(int64, optional, tag = "2")]
    revision: Option<i64>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) changes: Vec<ChangeMessage>,
    #[prost(message, repeated, tag = "4")]
    pub(crate) rows: Vec<RowMessage>,
    #[prost(int64, optional, tag = "5")]
    compact: Option<i64>,
    #[prost(uint32, tag = "6")]
    version: u32,
    #[prost(message, optional, tag = "7")]
    spans: Option<SpanDeletionsMessage>,
    #[prost(message, optional, boxed, tag = "8")]
    preamble: Option<Box<Preamble>>,
    #[prost(uint64, tag = "10")]
    time_ms: u64,
    #[prost(int64, optional, tag = "11")]
    keep_from: Option<i64>,
    #[prost(uint64, tag = "12")]
    wait_ms: u64,
}

const SPANS_TAG: u32 = 7;
const PREAMBLE_TAG: u32 = 8;
const FORK_TAG: u32 = 9;
const TIME_TAG: u32 = 10;
const KEEP_FROM_TAG: u32 = 11;
const WAIT_TAG: u32 = 12;

/// The maximum size of a write batch without its changes and rows: four numbers.
pub(crate) const NUMBERS_BYTES: usize = 4 * 11;

/// What a compaction adds if it keeps history.
pub(crate) const KEEP_FROM_BYTES: usize = 11;

/// The size of a change. `bytes` is the length of the version or of the deleted key.
pub(crate) fn change_bytes(bytes: usize) -> usize {
    field_bytes(field_bytes(bytes))
}

/// The most that a position adds to a change or a span: its field, and one byte for each of two enclosing lengths.
pub(crate) fn position_bytes(position: u32) -> usize {
    if position == 0 { 0 } else { 6 + 2 }
}

/// The maximum size of a span deletion, with the numbers that all of them share.
pub(crate) fn span_bytes(span: &KeySpan) -> usize {
    let end_bytes = range_end_of(span).len();
    field_bytes(3 * 11 + field_bytes(6 + field_bytes(span.start.len()) + field_bytes(end_bytes)))
}

/// The reverse of [`Target::new`].
fn range_end_of(span: &KeySpan) -> Bytes {
    match &span.end {
        Some(end) if end.strip_suffix(&[0]) == Some(&span.start) => Bytes::new(),
        Some(end) => end.clone(),
        None => Bytes::from_static(&[0]),
    }
}

/// The maximum size of a row.
pub(crate) fn row_bytes(key: &[u8], value: Option<&[u8]>) -> usize {
    field_bytes(field_bytes(key.len()) + value.map_or(0, |value| field_bytes(value.len())))
}

/// The size of a length-delimited field with `bytes` bytes.
fn field_bytes(bytes: usize) -> usize {
    1 + prost::length_delimiter_len(bytes) + bytes
}

/// Whether an encoded write batch contains more than `changes` changes and rows, or span deletions.
/// Stops counting there. The result is arbitrary if the bytes are malformed.
pub(crate) fn is_longer(write_batch: &Bytes, changes: usize) -> bool {
    let mut rest = &write_batch[..];
    let mut found = 0;
    while !rest.is_empty() && found <= changes {
        let Ok((tag, wire)) = decode_key(&mut rest) else { return false };
        if tag == SPANS_TAG {
            return true;
        }
        found += usize::from(wire == WireType::LengthDelimited);
        if skip_field(wire, tag, &mut rest, DecodeContext::default()).is_err() {
            return false;
        }
    }
    found > changes
}

/// The write batch of one request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WriteBatch {
    pub(crate) preamble: Option<Box<Preamble>>,
    pub(crate) term: u64,
    pub(crate) commit: Option<Arc<Commit>>,
    pub(crate) rows: Vec<(Bytes, Option<Bytes>)>,
    pub(crate) compact: Option<Revision>,
    /// The [commit time](crate::times), or 0 if the entry has none.
    pub(crate) time_ms: u64,
    /// See [`Stamp::wait_ms`].
    pub(crate) wait_ms: u64,
    pub(crate) keep_from: Option<Revision>,
}

impl WriteBatch {
    /// An entry of a data range that changes nothing.
    pub(crate) fn of_resolution(term: u64, preamble: Preamble) -> Self {
        Self { term, preamble: Some(Box::new(preamble)), ..Self::default() }
    }

    /// Whether this is the intent of a data range in a split or a merge.
    pub(crate) fn is_split_or_merge(&self) -> bool {
        self.preamble.as_ref().is_some_and(|preamble| preamble.split_or_merge.is_some())
    }

    /// Decodes only the preamble.
    pub(crate) fn preamble_of(mut bytes: &[u8]) -> Result<Option<Preamble>, MalformedWriteBatch> {
        let has_one =
            !bytes.is_empty() && decode_key(&mut bytes).is_ok_and(|(tag, _)| tag == PREAMBLE_TAG);
        let preamble = has_one.then(|| Preamble::decode_length_delimited(bytes)).transpose();
        preamble.map_err(|error| MalformedWriteBatch::Encoding(error.to_string()))
    }

    /// Decodes only the time, if the write batch has commit-wait.
    pub(crate) fn waiting_stamp_of(mut bytes: &[u8]) -> Option<Stamp> {
        let mut field = |wanted| {
            if bytes.is_empty() || decode_key(&mut bytes).ok()?.0 != wanted {
                return None;
            }
            prost::encoding::decode_varint(&mut bytes).ok()
        };
        let wait_ms = field(WAIT_TAG)?;
        Some(Stamp { time_ms: field(TIME_TAG)?, wait_ms })
    }

    pub(crate) fn encode_fork(fork: &Fork) -> Bytes {
        let mut out = Vec::new();
        prost::encoding::message::encode(FORK_TAG, fork, &mut out);
        out.into()
    }

    /// If `bytes` is a [`Fork`]: its changes to the state that `before` returns.
    pub(crate) fn of_fork(
        mut bytes: &[u8],
        before: impl FnOnce() -> mvcc::View,
    ) -> Result<Option<Self>, MalformedWriteBatch> {
        if !decode_key(&mut bytes).is_ok_and(|(tag, _)| tag == FORK_TAG) {
            return Ok(None);
        }
        let invalid = |error: &dyn ToString| MalformedWriteBatch::Encoding(error.to_string());
        let fork = Fork::decode_length_delimited(bytes).map_err(|error| invalid(&error))?;
        let view = before();
        let mut draft = super::draft::Draft::new(&view, None);
        fork.write(&mut draft).map_err(|error| invalid(&error))?;
        draft.finish(0).map(Some).map_err(|error| invalid(&error))
    }

    /// The changes of users' keys.
    pub(crate) fn changes(&self) -> &[Change] {
        self.commit.as_ref().map_or(&[], |commit| &commit.changes)
    }

    fn span_deletions(&self) -> Option<&SpanDeletions> {
        self.commit.as_ref()?.span_deletions.as_deref()
    }

    /// The revision of the commit.
    pub(crate) fn revision(&self) -> Option<Revision> {
        self.commit.as_ref().map(|commit| commit.revision)
    }

    /// The revision up to which the compaction removes history from the disk.
    pub(crate) fn protected_from(&self) -> Option<Revision> {
        self.compact.map(|to| self.keep_from.map_or(to, |from| from.min(to)))
    }

    /// Whether it changes the guards, or raises the token floor. Only a bump does that, which also compacts.
    pub(crate) fn changes_guards_or_floor(&self) -> bool {
        let is_raised_floor = |key| key == meta::TOKEN_FLOOR && self.compact.is_some();
        self.rows.iter().any(|(key, _)| key == meta::GUARDS || is_raised_floor(key))
    }

    /// The new [`AuthRow`](meta::AuthRow), if the write batch changes users or roles.
    pub(crate) fn auth_row(&self) -> Option<&Bytes> {
        // A transaction of the catalog changes keys and users together.
        self.rows.iter().find(|(key, _)| key == meta::AUTH)?.1.as_ref()
    }

    /// An upper bound for the length of [`WriteBatch::encode`].
    pub(crate) fn bytes_max(&self) -> usize {
        let changes = self
            .changes()
            .iter()
            .map(|change| change_bytes(field_of(change).1.len()) + position_bytes(change.position));
        let rows = self.rows.iter().map(|(key, value)| row_bytes(key, value.as_deref()));
        let spans = self.span_deletions().into_iter().flat_map(|deletions| &deletions.spans);
        let spans = spans.map(|one| span_bytes(&one.span) + position_bytes(one.position));
        NUMBERS_BYTES
            + if self.wait_ms > 0 { uint64::encoded_len(WAIT_TAG, &self.wait_ms) } else { 0 }
            + self.keep_from.map_or(0, |_| KEEP_FROM_BYTES)
            + self.preamble.as_ref().map_or(0, |preamble| field_bytes(preamble.encoded_len()))
            + changes.chain(rows).chain(spans).sum::<usize>()
    }

    /// Returns the encoding of a [`WriteBatchMessage`], without building the message.
    pub(crate) fn encode(&self) -> Bytes {
        let bytes_max = self.bytes_max();
        let mut out = Vec::with_capacity(bytes_max);
        if let Some(preamble) = &self.preamble {
            prost::encoding::message::encode(PREAMBLE_TAG, preamble, &mut out);
        }
        if self.wait_ms > 0 {
            uint64::encode(WAIT_TAG, &self.wait_ms, &mut out);
            uint64::encode(TIME_TAG, &self.time_ms, &mut out);
        }
        uint64::encode(1, &self.term, &mut out);
        if let Some(revision) = self.revision() {
            int64::encode(2, &revision.0, &mut out);
        }
        for change in self.changes() {
            match change.position {
                0 => put_message(&mut out, 3, &[field_of(change)]),
                _ => prost::encoding::message::encode(3, &ChangeMessage::from(change), &mut out),
            }
        }
        for (key, value) in &self.rows {
            match value {
                Some(value) => put_message(&mut out, 4, &[(1, key), (2, value)]),
                None => put_message(&mut out, 4, &[(1, key)]),
            }
        }
        if let Some(revision) = self.compact {
            int64::encode(5, &revision.0, &mut out);
        }
        if let Some(deletions) = self.span_deletions() {
            prost::encoding::message::encode(
                SPANS_TAG,
                &SpanDeletionsMessage::from(deletions),
                &mut out,
            );
        }
        if self.time_ms > 0 && self.wait_ms == 0 {
            uint64::encode(TIME_TAG, &self.time_ms, &mut out);
        }
        if let Some(revision) = self.keep_from {
            int64::encode(KEEP_FROM_TAG, &revision.0, &mut out);
        }
        assert!(out.len() <= bytes_max, "the size of a write batch was calculated correctly");
        out.into()
    }

    /// Decodes a write batch. Its keys and versions share the buffer.
    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, MalformedWriteBatch> {
        let message = WriteBatchMessage::decode(bytes.clone())
            .map_err(|error| MalformedWriteBatch::Encoding(error.to_string()))?;
        ClusterVersion::new(message.version).check()?;
        #[cfg(feature = "next-version")]
        crate::next::check_write_batch(message.version, bytes)?;
        let mut changes = Vec::with_capacity(message.changes.len());
        for change in message.changes {
            changes.push(Change::try_from(change)?);
        }
        let mut spans = message.spans.map(|spans| Box::new(spans.into()));
        let commit = message.revision.map(|revision| Commit {
            revision: Revision(revision),
            changes: std::mem::take(&mut changes),
            span_deletions: spans.take(),
        });
        if !changes.is_empty() || spans.is_some() {
            return Err(MalformedWriteBatch::Change);
        }
        Ok(Self {
            term: message.term,
            preamble: message.preamble,
            commit: commit.map(Arc::new),
            rows: message.rows.into_iter().map(|row| (row.key, row.value)).collect(),
            compact: message.compact.map(Revision),
            time_ms: message.time_ms,
            wait_ms: message.wait_ms,
            keep_from: message.keep_from.map(Revision),
        })
    }

    /// Checks that the write batch can follow the revision `newest`.
    /// Apart from a bump, only the ranges of a split keyspace `may_skip` revisions.
    pub(crate) fn check(
        &self,
        newest: Revision,
        may_skip: bool,
    ) -> Result<(), MalformedWriteBatch> {
        let mut reached = newest;
        if let Some(commit) = &self.commit {
            reached = commit.revision;
            let is_bump = commit.change_count() == 0 && self.compact == Some(reached);
            if reached <= newest || (reached != newest.next() && !may_skip && !is_bump) {
                return Err(MalformedWriteBatch::Revision { newest, found: reached });
            }
            let mut records = commit.changes.iter().filter_map(|change| change.record.as_ref());
            if records.any(|record| record.mod_revision != reached) {
                return Err(MalformedWriteBatch::Change);
            }
        }
        match self.compact {
            Some(found) if found > reached => {
                Err(MalformedWriteBatch::Compaction { newest, found })
            }
            _ => Ok(()),
        }
    }

    /// Converts the write batch to the batch of the log entry at `index`.
    pub(crate) fn into_batch(self, index: u64, term: u64) -> Batch {
        Batch {
            index,
            term,
            commit: self.commit,
            meta: self.rows,
            compact: self.compact,
            keep_from: self.keep_from,
        }
    }
}

/// The main field of a [`ChangeMessage`] for one key: its tag and its content.
fn field_of(change: &Change) -> (u32, &Bytes) {
    change.record.as_ref().map_or((2, &change.key), |record| (1, &record.encoded))
}

/// Appends a nested message that consists of byte strings.
fn put_message(out: &mut Vec<u8>, tag: u32, fields: &[(u32, &Bytes)]) {
    let length: usize = fields.iter().map(|(_, content)| field_bytes(content.len())).sum();
    encode_key(tag, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
    for &(tag, content) in fields {
        prost::encoding::bytes::encode(tag, content, out);
    }
}

impl From<&SpanDeletions> for SpanDeletionsMessage {
    fn from(deletions: &SpanDeletions) -> Self {
        let span = |DeletedSpan { place, position, span }: &DeletedSpan| SpanMessage {
            position: *position,
            place: u32::try_from(*place).expect("a write batch has far fewer changes"),
            key: span.start.clone(),
            range_end: range_end_of(span),
        };
        let SpanDeletions { spans, lease, keys, bytes } = deletions;
        let (spans, lease) = (spans.iter().map(span).collect(), lease.map(|lease| lease.0));
        Self { spans, lease, keys: *keys, bytes: *bytes }
    }
}

impl From<SpanDeletionsMessage> for SpanDeletions {
    fn from(SpanDeletionsMessage { spans, lease, keys, bytes }: SpanDeletionsMessage) -> Self {
        let span = |span: SpanMessage| DeletedSpan {
            place: span.place as usize,
            position: span.position,
            span: Target::new(&span.key, &span.range_end).span(),
        };
        Self {
            spans: spans.into_iter().map(span).collect(),
            lease: lease.map(LeaseId),
            keys,
            bytes,
        }
    }
}

impl From<&Change> for ChangeMessage {
    fn from(change: &Change) -> Self {
        let empty = Self { position: change.position, ..Self::default() };
        match &change.record {
            Some(record) => Self { version: record.encoded.clone(), ..empty },
            None => Self { deleted: change.key.clone(), ..empty },
        }
    }
}

impl TryFrom<ChangeMessage> for Change {
    type Error = MalformedWriteBatch;

    fn try_from(change: ChangeMessage) -> Result<Self, MalformedWriteBatch> {
        match (change.version.is_empty(), change.deleted.is_empty()) {
            (false, true) => {
                let record =
                    Record::decode(change.version).map_err(|_| MalformedWriteBatch::Change)?;
                Ok(Self { key: record.key(), record: Some(record), position: change.position })
            }
            (true, false) => {
                Ok(Self { key: change.deleted, record: None, position: change.position })
            }
            _ => Err(MalformedWriteBatch::Change),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_batch() -> WriteBatch {
        let record = Record::new(b"a", Revision(5), Revision(7), 3, b"value", Some(LeaseId(-1)));
        let changes = vec![
            Change { key: Bytes::from_static(b"a"), record: Some(record), position: 0 },
            Change { key: Bytes::from_static(b"b"), record: None, position: u32::MAX },
        ];
        let spans = [KeySpan::one(b"c"), KeySpan::prefix(b"d"), KeySpan::all()];
        let spans = spans.into_iter().zip([0, 1, u32::MAX]).enumerate();
        let spans =
            spans.map(|(place, (span, position))| DeletedSpan { place, position, span }).collect();
        let deletions = SpanDeletions { spans, lease: Some(LeaseId(-1)), keys: 3, bytes: 400 };
        let span_deletions = Some(Box::new(deletions));
        WriteBatch {
            preamble: None,
            term: 9,
            commit: Some(Arc::new(Commit { revision: Revision(7), changes, span_deletions })),
            rows: vec![
                (Bytes::from_static(b"x"), None),
                (Bytes::from_static(b"y"), Some(Bytes::new())),
            ],
            compact: Some(Revision(0)),
            time_ms: 1_700_000_000_000,
            wait_ms: 0,
            keep_from: Some(Revision(3)),
        }
    }

    #[test]
    fn decoding_reverses_encoding() {
        let write_batch = write_batch();
        let message = WriteBatchMessage::decode(write_batch.encode()).unwrap();
        assert_eq!(write_batch.encode(), message.encode_to_vec());
        assert_eq!(WriteBatch::decode(&write_batch.encode()).unwrap(), write_batch);
        let nothing = WriteBatch::default();
        assert_eq!(WriteBatch::decode(&nothing.encode()).unwrap(), nothing);
        let empty =
            WriteBatch { commit: Some(Arc::new(Commit::new(Revision(2), vec![]))), ..nothing };
        assert_eq!(WriteBatch::decode(&empty.encode()).unwrap(), empty);
    }

    #[test]
    fn a_later_version_is_refused_by_name() {
        let bytes = write_batch().encode();
        let mut message = WriteBatchMessage::decode(bytes).unwrap();
        message.version = 99;
        let found = WriteBatch::decode(&message.encode_to_vec().into());
        assert!(found.unwrap_err().to_string().starts_with("a write batch has cluster version 99"));
    }

    #[test]
    fn corruption_is_detected() {
        let bytes = write_batch().encode();
        for end in 0..bytes.len() {
            if let Ok(cut) = WriteBatch::decode(&bytes.slice(..end)) {
                assert_ne!(cut, write_batch());
            }
        }
        let neither = WriteBatchMessage {
            revision: Some(2),
            changes: vec![ChangeMessage::default()],
            ..Default::default()
        };
        let neither = Bytes::from(neither.encode_to_vec());
        assert_eq!(WriteBatch::decode(&neither), Err(MalformedWriteBatch::Change));
        let without_revision = WriteBatchMessage {
            changes: vec![ChangeMessage { deleted: "k".into(), ..Default::default() }],
            ..Default::default()
        };
        let without_revision = Bytes::from(without_revision.encode_to_vec());
        assert_eq!(WriteBatch::decode(&without_revision), Err(MalformedWriteBatch::Change));
    }

    #[test]
    fn corrupt_bytes_never_cause_a_panic() {
        let whole = write_batch().encode();
        let mut refused = 0;
        for position in 0..whole.len() {
            for value in 0..=u8::MAX {
                let mut bytes = whole.to_vec();
                bytes[position] = value;
                let decoded = WriteBatch::decode(&bytes.into());
                refused += usize::from(
                    decoded.and_then(|write_batch| write_batch.check(Revision(6), false)).is_err(),
                );
            }
        }
        assert!(refused > whole.len() * 100, "{refused}");
    }

    #[test]
    fn a_write_batch_only_fits_its_revision() {
        let newest = |revision| write_batch().check(Revision(revision), false);
        assert_eq!(newest(6), Ok(()));
        assert!(matches!(newest(5), Err(MalformedWriteBatch::Revision { .. })));
        assert!(matches!(newest(7), Err(MalformedWriteBatch::Revision { .. })));
        let early = WriteBatch { compact: Some(Revision(8)), ..write_batch() };
        assert!(matches!(
            early.check(Revision(6), false),
            Err(MalformedWriteBatch::Compaction { .. })
        ));
    }
}
