//! The index of keys by their lease: one empty meta row for each live key that has a lease.
//!
//! The caller writes these rows together with the changes that it names. A [span deletion](crate::SpanDeletions) removes
//! the rows of its keys by itself.

use bytes::Bytes;

use crate::types::{KeySpan, LeaseId};

/// The prefix of all rows. The lease follows (8 bytes, big endian, with the sign bit inverted), and then the key.
pub const PREFIX: &[u8] = b"attached/";

/// The meta key that attaches `key` to `lease`.
#[must_use]
pub fn row(lease: LeaseId, key: &[u8]) -> Bytes {
    [PREFIX, &(lease.0 ^ i64::MIN).to_be_bytes(), key].concat().into()
}

/// The rows of the keys in `span` that are attached to `lease`.
#[must_use]
pub fn rows(lease: LeaseId, span: &KeySpan) -> KeySpan {
    let after_lease = || KeySpan::prefix(&row(lease, b"")).end;
    let end = span.end.as_ref().map_or_else(after_lease, |end| Some(row(lease, end)));
    KeySpan { start: row(lease, &span.start), end }
}

/// The lease and the key of a row; `None` for other meta keys.
#[must_use]
pub fn parse(row: &[u8]) -> Option<(LeaseId, &[u8])> {
    let (lease, key) = row.strip_prefix(PREFIX)?.split_first_chunk()?;
    Some((LeaseId(i64::from_be_bytes(*lease) ^ i64::MIN), key))
}
