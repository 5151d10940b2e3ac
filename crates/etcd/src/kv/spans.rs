//! Shortens write batches that delete many keys.
//!
//! A request may delete millions of keys, whose names do not fit into a log entry. Such a write batch contains only the
//! first and the last key of each sequence of neighbouring keys, or of neighbours among the keys of a lease. Every member
//! finds the keys between them in its own state.
//!
//! INVARIANT: when a member applies the write batch, its state is the one in which the leader has evaluated the request.
//! This holds because the leader evaluates such a request while no other proposal is in flight, and evaluates nothing
//! else until it is applied (`long`).

use bytes::Bytes;
use mvcc::{KeySpan, LeaseId, ReadError, View};

use crate::error::Error;
use crate::kv::write_batch::{ChangeMessage, RowMessage, WriteBatchMessage};
use crate::meta;

/// All keys from `first` to `last`.
fn between(first: &Bytes, last: &Bytes) -> KeySpan {
    KeySpan::new(first.clone(), [last, &[0][..]].concat().into())
}

fn from(first: &Bytes) -> KeySpan {
    KeySpan { start: first.clone(), end: None }
}

/// Counts how many of the keys in `following` continue a sequence of neighbouring keys that begins with `first`.
/// `existing` are the keys of the state from `first` on.
fn neighbours<'a>(
    first: &'a Bytes,
    following: impl Iterator<Item = &'a Bytes>,
    existing: impl Iterator<Item = Result<Bytes, ReadError>>,
) -> Result<usize, ReadError> {
    let mut equal = 0_usize;
    for (key, other) in std::iter::once(first).chain(following).zip(existing) {
        if other? != *key {
            break;
        }
        equal += 1;
    }
    Ok(equal.saturating_sub(1))
}

/// Counts the deletions in `following` that continue a sequence that begins with `first`. Returns the lease if the
/// sequence consists of its keys.
fn longest_run(
    view: &View,
    first: &ChangeMessage,
    following: &[ChangeMessage],
) -> Result<(usize, Option<LeaseId>), Error> {
    let key = &first.deleted;
    let deleted = || following.iter().map(|change| &change.deleted);
    let live = view.scan(&from(key), view.revision())?;
    let run = neighbours(key, deleted(), live.map(|record| record.map(|record| record.key())))?;
    let lease = view.get(key, view.revision())?.and_then(|record| record.lease);
    let Some(lease) = lease else { return Ok((run, None)) };
    let end = KeySpan::prefix(&meta::attached_to(lease)).end;
    let rows = view.meta_span(&KeySpan { start: meta::attached(lease, key), end })?;
    let attached = rows.map(|row| row.map(|(row, _)| meta::attached_key(&row)));
    let run_of_lease = neighbours(key, deleted(), attached)?;
    Ok(if run_of_lease > run { (run_of_lease, Some(lease)) } else { (run, None) })
}

/// Replaces the deletions of neighbouring keys, and the removals of neighbouring rows, by their first and last key.
///
/// # Errors
/// [`Error::RequestTooLarge`] if more than `bytes_max` bytes remain, or an error of the state.
pub(crate) fn shorten(
    message: &mut WriteBatchMessage,
    view: &View,
    bytes_max: usize,
) -> Result<(), Error> {
    let mut bytes = 0;
    let mut count = |added: usize| {
        bytes += added;
        if bytes > bytes_max { Err(Error::RequestTooLarge) } else { Ok(()) }
    };
    let changes = std::mem::take(&mut message.changes);
    let mut rest = &changes[..];
    while let [first, following @ ..] = rest {
        let mut change = first.clone();
        rest = following;
        if !change.deleted.is_empty() {
            let (run, lease) = longest_run(view, first, following)?;
            change.last =
                following[..run].last().map(|last| last.deleted.clone()).unwrap_or_default();
            change.lease = lease.filter(|_| run > 0).map(|lease| lease.0);
            rest = &following[run..];
        }
        count(change.version.len() + change.deleted.len() + change.last.len())?;
        message.changes.push(change);
    }
    let rows = std::mem::take(&mut message.rows);
    let mut rest = &rows[..];
    while let [first, following @ ..] = rest {
        let mut row = first.clone();
        rest = following;
        if row.value.is_none() {
            let removed =
                following.iter().take_while(|row| row.value.is_none()).map(|row| &row.key);
            let existing = view.meta_span(&from(&row.key))?.map(|row| row.map(|(key, _)| key));
            let run = neighbours(&first.key, removed, existing)?;
            row.last = following[..run].last().map(|last| last.key.clone()).unwrap_or_default();
            rest = &following[run..];
        }
        count(row.key.len() + row.value.as_ref().map_or(0, Bytes::len) + row.last.len())?;
        message.rows.push(row);
    }
    Ok(())
}

/// Reverses [`shorten`].
///
/// # Errors
/// Those of the state.
pub(crate) fn expand(message: &mut WriteBatchMessage, view: &View) -> Result<(), ReadError> {
    for change in std::mem::take(&mut message.changes) {
        if change.last.is_empty() {
            message.changes.push(change);
            continue;
        }
        let deletion = |deleted| ChangeMessage { deleted, ..ChangeMessage::default() };
        if let Some(lease) = change.lease.map(LeaseId) {
            let place = |key| meta::attached(lease, key);
            for row in view.meta_span(&between(&place(&change.deleted), &place(&change.last)))? {
                message.changes.push(deletion(meta::attached_key(&row?.0)));
            }
            continue;
        }
        for record in view.scan(&between(&change.deleted, &change.last), view.revision())? {
            // A slice would keep the deleted value in memory.
            message.changes.push(deletion(Bytes::copy_from_slice(&record?.key())));
        }
    }
    for row in std::mem::take(&mut message.rows) {
        if row.last.is_empty() {
            message.rows.push(row);
            continue;
        }
        for removed in view.meta_span(&between(&row.key, &row.last))? {
            let (key, _) = removed?;
            message.rows.push(RowMessage { key, ..RowMessage::default() });
        }
    }
    Ok(())
}
