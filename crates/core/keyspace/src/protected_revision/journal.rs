//! The journal: the changes of leases, users, roles, guards and the lineage, by the index of their log entry.
//!
//! Each replica derives the record of an entry when it applies the entry, so the log does not grow. It removes obsolete records in
//! the same way: up to [`TRIM_RECORDS_MAX`] with each entry that writes the [`ProtectedRevision`], and with one of [`TRIM_EVERY`] entries.
//! An entry adds at most one record, and a large record causes a step of its own. So the removal keeps up at any rate.
//!
//! INVARIANT: A change of these rows is the last thing that its entry does. An entry of a sequencer ends with its revocation (T5). So the
//! revision after the entry is also the one directly after the change.

use bytes::Bytes;
use mvcc::{Batch, KeySpan, ReadError, View};
use prost::Message;

use super::{ProtectedRevision, decode};
use crate::error::Error;
use crate::machine::Applied;
use crate::meta::{self, AuthRow};

/// The prefixes of the journaled rows, in key order.
const PREFIXES: [&[u8]; 4] = [b"auth/", meta::GUARDS, meta::LEASES, meta::LINEAGE];

const TRIM_EVERY: u64 = 128;
const TRIM_RECORDS_MAX: usize = 1024;
/// A step also ends with the record at which it has read this much.
const TRIM_BYTES_MAX: usize = 4 << 20;

/// A change of a lease, a user, a role, the guards or the state of authentication.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RowChange {
    /// The revision of the keyspace directly after this change.
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// The commit time of its entry, in milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub time_ms: u64,
    /// The key of the meta row.
    #[prost(bytes = "bytes", tag = "3")]
    pub key: Bytes,
    /// `None` removes the row.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub value: Option<Bytes>,
}

/// The changes of one entry.
#[derive(Clone, PartialEq, Eq, Message)]
struct JournalRecord {
    #[prost(message, repeated, tag = "1")]
    changes: Vec<RowChange>,
}

/// How far the journal is trimmed. Scans begin here, because a removed row costs time until the next memtable flush.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Trimmed {
    /// The records up to this index are removed.
    #[prost(uint64, tag = "1")]
    removed: u64,
    /// The records up to this index are no longer needed.
    #[prost(uint64, tag = "2")]
    obsolete: u64,
}

impl Trimmed {
    /// The row exists while the journal has records, or may get some.
    fn of(view: &View) -> Result<Option<Self>, Error> {
        view.meta_get(meta::TRIMMED)?.map(decode).transpose()
    }

    /// Adds the removal of the next obsolete records to a batch.
    fn step(&mut self, view: &View, batch: &mut Batch) -> Result<(), Error> {
        if self.removed >= self.obsolete {
            return Ok(());
        }
        let span = KeySpan::new(after_record(self.removed), after_record(self.obsolete));
        let mut bytes = 0;
        for (count, row) in (1..).zip(view.meta_span(&span)?) {
            let (key, value) = row?;
            self.removed = index_of(&key)?;
            batch.meta.push((key, None));
            bytes += value.len();
            if count == TRIM_RECORDS_MAX || bytes >= TRIM_BYTES_MAX {
                return Ok(());
            }
        }
        self.removed = self.obsolete;
        Ok(())
    }
}

fn record_key(index: u64) -> Bytes {
    [meta::JOURNAL, &index.to_be_bytes()].concat().into()
}

fn after_record(index: u64) -> Bytes {
    [meta::JOURNAL, &index.to_be_bytes(), &[0]].concat().into()
}

fn index_of(key: &[u8]) -> Result<u64, Error> {
    let index = key.strip_prefix(meta::JOURNAL).and_then(|rest| rest.try_into().ok());
    index.map(u64::from_be_bytes).ok_or_else(|| Error::Storage("invalid key in a journal".into()))
}

/// The keys of the records after an index that are still needed.
fn needed_span(view: &View, after: u64) -> Result<KeySpan, Error> {
    let obsolete = Trimmed::of(view)?.map_or(u64::MAX, |trimmed| trimmed.obsolete);
    Ok(KeySpan { start: after_record(after.max(obsolete)), ..KeySpan::prefix(meta::JOURNAL) })
}

/// The size of the needed records that a memtable flush has written.
pub(super) fn needed_bytes(view: &View) -> Result<u64, Error> {
    Ok(view.stored_meta_bytes(&needed_span(view, 0)?).map_err(ReadError::from)?)
}

pub(super) fn has_obsolete_records(view: &View) -> Result<bool, Error> {
    Ok(Trimmed::of(view)?.is_some_and(|trimmed| trimmed.removed < trimmed.obsolete))
}

/// Whether the journal records the changes of the meta row with this key.
#[must_use]
pub fn is_journaled(key: &[u8]) -> bool {
    PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// The changes of the entries after the index `after`, in order, each with its index. It has none up to the highest
/// [`ProtectedRevision::journal_after`] so far, and none from before a gap.
///
/// # Errors
/// If the state cannot be read. The iterator returns such errors, too.
pub fn journal(
    view: &View,
    after: u64,
) -> Result<impl Iterator<Item = Result<(u64, RowChange), Error>> + '_, Error> {
    let records = view.meta_span(&needed_span(view, after)?)?.map(|row| {
        let (key, value) = row?;
        Ok((index_of(&key)?, decode::<JournalRecord>(value)?))
    });
    Ok(records.flat_map(|record| match record {
        Ok((index, record)) => record.changes.into_iter().map(|one| Ok((index, one))).collect(),
        Err(error) => vec![Err(error)],
    }))
}

/// The current [journaled](is_journaled) rows in key order, without the secret that signs tokens.
///
/// # Errors
/// If the state cannot be read. The iterator returns such errors, too.
pub fn rows(
    view: &View,
) -> Result<impl Iterator<Item = Result<(Bytes, Bytes), Error>> + '_, Error> {
    rows_after(view, &[])
}

/// The [`rows`] whose keys follow `key`.
///
/// # Errors
/// See [`rows`].
pub fn rows_after<'a>(
    view: &'a View,
    key: &[u8],
) -> Result<impl Iterator<Item = Result<(Bytes, Bytes), Error>> + use<'a>, Error> {
    let first = Bytes::from([key, &[0]].concat());
    let mut scans = Vec::new();
    for prefix in PREFIXES {
        let mut span = KeySpan::prefix(prefix);
        span.start = span.start.max(first.clone());
        if !span.is_empty() {
            scans.push(view.meta_span(&span)?);
        }
    }
    Ok(scans.into_iter().flatten().map(|row| {
        let (key, value) = row?;
        let value = without_secret(&key, value)?;
        Ok((key, value))
    }))
}

fn without_secret(key: &[u8], value: Bytes) -> Result<Bytes, Error> {
    if key != meta::AUTH {
        return Ok(value);
    }
    Ok(AuthRow { token_key: Bytes::new(), ..decode(value)? }.encode_to_vec().into())
}

/// Whether a replica can use this row of a snapshot. Its key has the prefix of [`mvcc::protected`].
pub(crate) fn is_valid_row(key: &[u8], value: Bytes) -> bool {
    match key {
        meta::PROTECTED_REVISION => ProtectedRevision::decode(value).is_ok(),
        meta::TRIMMED => Trimmed::decode(value).is_ok(),
        _ => index_of(key).is_ok() && JournalRecord::decode(value).is_ok(),
    }
}

/// Adds to the batch of an entry what the entry does to the journal. `before` returns the state before the entry.
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn extend_batch(
    batch: &mut Batch,
    applied: &Applied,
    before: impl FnOnce() -> View,
) -> Result<(), Error> {
    let has_changes = batch.meta.iter().any(|(key, _)| is_journaled(key));
    let written = batch.meta.iter().find(|(key, _)| key == meta::PROTECTED_REVISION);
    let mut trims = written.is_some() || batch.index.is_multiple_of(TRIM_EVERY);
    if !has_changes && !trims {
        return Ok(());
    }

    // 1. Find the protected revision after the entry.
    let view = before();
    let protected_revision = match written {
        Some((_, row)) => row.clone().map(decode).transpose()?,
        None => ProtectedRevision::of(&view)?,
    };
    let protected_revision = protected_revision.filter(|row| !row.has_gap);

    // 2. Record the changes.
    if has_changes && protected_revision.is_some() {
        let revision = batch.commit.as_ref().map_or(view.revision(), |commit| commit.revision).0;
        // broken JournalsEarlierRevision: let revision = view.revision().0;
        let mut record = JournalRecord::default();
        for (key, value) in batch.meta.iter().filter(|(key, _)| is_journaled(key)) {
            let value = value.clone().map(|value| without_secret(key, value)).transpose()?;
            record.changes.push(RowChange {
                revision,
                time_ms: applied.time_ms,
                key: key.clone(),
                value,
            });
        }
        trims |= record.encoded_len() as u64 > TRIM_BYTES_MAX as u64 / TRIM_EVERY / 2;
        batch.meta.push((record_key(batch.index), Some(record.encode_to_vec().into())));
    }
    if trims { trim(&view, protected_revision.as_ref(), batch) } else { Ok(()) }
}

/// Removes some obsolete records. Without a `protected_revision`, all are obsolete.
fn trim(
    view: &View,
    protected_revision: Option<&ProtectedRevision>,
    batch: &mut Batch,
) -> Result<(), Error> {
    let last = view.applied().index;
    let before = Trimmed::of(view)?;
    let mut trimmed = before.unwrap_or(Trimmed { removed: last, obsolete: last });
    let obsolete = protected_revision.map_or(last, |row| row.journal_after.min(last));
    trimmed.obsolete = trimmed.obsolete.max(obsolete);
    trimmed.step(view, batch)?;
    let after =
        (protected_revision.is_some() || trimmed.removed < trimmed.obsolete).then_some(trimmed);
    if after != before {
        batch.meta.push((meta::TRIMMED.into(), after.map(|row| row.encode_to_vec().into())));
    }
    Ok(())
}
