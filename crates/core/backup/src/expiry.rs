//! Deletes the objects that no moment within the retention time needs (B5).
//!
//! Restoring a moment needs the last base before it, and the segments in between. So a chain keeps the last base *before* the retention
//! period, however old it is. Bases are deleted before segments, so an interrupted step never leaves a base whose segments are missing.

use std::collections::BTreeSet;

use crate::index::{Entry, Index};
use crate::names::{Directory, number_of};
use crate::store::NAMES_MAX;
use crate::{ArchiveId, BackupError, Io};

/// The maximum number of chains that one step handles. It is small, because the next write of the index waits for the step.
const CHAINS_AT_ONCE: usize = 4;

/// Deletes some of the objects that only the moments before `oldest_ms` need, except in the `spared` keyspaces.
pub(crate) async fn step(
    io: &Io,
    archive: ArchiveId,
    index: &mut Index,
    oldest_ms: u64,
    spared: &BTreeSet<String>,
) -> Result<(), BackupError> {
    assert!(!index.is_unsaved(), "B5: the store knows which chains have ended");
    assert!(oldest_ms <= index.clock.time_ms, "B11: expiry follows the clock of the archive");
    let is_over = |entry: &Entry| entry.ended_ms.is_some_and(|ms| ms < oldest_ms);
    let is_due = |entry: &&Entry| {
        !spared.contains(&entry.tip.keyspace)
            && (is_over(entry) || entry.second_base_ms.is_some_and(|ms| ms <= oldest_ms))
    };
    let due: Vec<Entry> =
        index.entries().values().filter(is_due).take(CHAINS_AT_ONCE).cloned().collect();
    // Readers report a missing chain as an error. So the stored index must announce the expiry first, and a later step deletes the objects.
    if due.iter().any(|entry| is_over(entry) && !index.has_expired(entry)) {
        index.expire_up_to(oldest_ms);
        return Ok(());
    }
    for entry in due {
        let is_announced = !is_over(&entry) || index.has_expired(&entry);
        assert!(is_announced, "B5: the index announces that a chain will be erased");
        let directory = Directory::new(archive, &entry.tip.keyspace, entry.tip.chain);
        if !is_over(&entry) {
            let second_base_ms = shorten(io, &directory, oldest_ms).await?;
            index.put(Entry { second_base_ms, ..entry });
        } else if delete_before(io, &directory, u64::MAX).await? {
            index.remove(entry.tip.chain);
        }
    }
    Ok(())
}

/// Deletes some objects that precede the last base up to `oldest_ms`. Returns the new value of [`Entry::second_base_ms`], which is
/// `oldest_ms` if objects remain, so that the next step continues.
#[cfg_attr(feature = "broken", broken::variants)]
async fn shorten(
    io: &Io,
    directory: &Directory,
    oldest_ms: u64,
) -> Result<Option<u64>, BackupError> {
    let bases = directory.list_bases(io).await?;
    let first_kept = bases.partition_point(|base| base.time_ms <= oldest_ms).saturating_sub(1);
    // broken ExpiresBaseOfKeptMoment: let first_kept = bases.len().saturating_sub(1).min(first_kept + 1);
    let Some(first) = bases.get(first_kept) else { return Ok(None) };
    if delete_before(io, directory, first.number).await? {
        Ok(bases.get(first_kept + 1).map(|second| second.time_ms))
    } else {
        Ok(Some(oldest_ms))
    }
}

/// Deletes a batch of the objects that belong to the segments before `number`. Returns `true` if none of them remain.
pub(crate) async fn delete_before(
    io: &Io,
    directory: &Directory,
    number: u64,
) -> Result<bool, BackupError> {
    for path in [directory.bases(), directory.data()] {
        let mut names = io.list(&path, None).await?;
        names.retain(|name| number_of(name).is_some_and(|own| own < number));
        let has_more = names.len() == NAMES_MAX;
        io.delete(names).await?;
        if has_more {
            return Ok(false);
        }
    }
    Ok(true)
}
