//! Commit times: when each revision of a keyspace was written, in milliseconds since 1970 (`docs/design/lineage.md#commit-times`).
//!
//! The leader of a keyspace's first range gives a time to each entry that assigns revisions, or that changes leases, users or roles.
//! Each replica adds it to a table in its meta rows when it applies the entry. The table has one *step* whenever the time changes:
//!
//! | from revision | time |
//! |---|---|
//! | 40 | 14:02:59.998 |
//! | 43 | 14:03:00.004 |
//!
//! Here a read at 14:03 uses revision 42. All functions of this module take a view of the first range: the sequencer, or the only one.
//!
//! INVARIANT: Times never decrease. If the clock of a leader is behind the latest time, it repeats that time.
//!
//! The leader rounds its clock up. So, by that clock, a read at a time contains no write that began later.
//!
//! # Caveats
//!
//! - An entry gets its time before it is committed. So the revision of a recent time can still increase, unless the keyspace
//!   has commit-wait (`wait.rs`).
//! - The catalog has no times, and neither have the revisions from a snapshot of etcd.
//! - No leader evaluates a forced [fork](crate::timelines::Fork). It changes no key, and has the time of the revision before it.

mod clock;
mod table;
#[cfg(test)]
mod tests;
mod wait;

use bytes::Bytes;
use mvcc::{Batch, Revision, View};

use crate::error::Error;
use crate::kv::draft::Draft;
use crate::kv::write_batch::{MalformedWriteBatch, WriteBatch};
use crate::{meta, protected_revision};
pub(crate) use clock::{CommitClock, Stamp, TimeSource, stamp};
pub(crate) use table::check;
use table::{Table, TimeStep};
pub use wait::{
    CLOCK_ERROR_MAX, ClockReading, CommitWaitSetting, DRIFT_PPM_MAX, Interval, WAIT_MAX, is_closed,
    wait_of_entry,
};

/// The end of the year 9999. No commit time is later.
pub const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// The commit time of a revision. `None` if it does not exist yet, or has no time. A compacted revision may still have one.
///
/// # Errors
/// If the state cannot be read.
pub fn time_of(view: &View, revision: Revision) -> Result<Option<u64>, Error> {
    let first = between(view, revision, revision)?.next().transpose()?;
    Ok(first.map(|(_, time_ms)| time_ms))
}

/// The newest revision of the view whose commit time is at most `time_ms`. It may be compacted.
///
/// # Errors
/// [`Error::Compacted`] or [`Error::TimeUnknown`] if the table begins later. Others if the state cannot be read.
pub fn revision_at(view: &View, time_ms: u64) -> Result<Revision, Error> {
    let table = Table::of(view)?;
    let mut revision = view.revision();
    let mut is_known = false;
    for step in table.steps_from_last(view, |step| step.time_ms <= time_ms)? {
        let step = step?;
        if step.time_ms > time_ms {
            revision = step.revision.previous();
            break;
        }
        is_known = true;
    }
    // The first revision is the empty keyspace, which precedes every time.
    if is_known || revision == Revision::FIRST {
        Ok(revision)
    } else if revision < view.compacted() {
        Err(Error::Compacted)
    } else {
        Err(Error::TimeUnknown)
    }
}

/// The times of the revisions from `first` to `last`, both included, in ascending order. Each item means: from this revision on, the
/// time is this. The first item has the revision `first`, if the time of that is known.
///
/// # Errors
/// If the state cannot be read. The iterator returns such errors, too.
pub fn between(
    view: &View,
    first: Revision,
    last: Revision,
) -> Result<impl Iterator<Item = Result<(Revision, u64), Error>> + '_, Error> {
    let last = last.min(view.revision());
    let steps = Table::of(view)?.steps_from_last(view, move |step| step.revision <= first)?;
    Ok(steps
        .map(move |step| step.map(|step| (step.revision.max(first), step.time_ms)))
        .take_while(move |step| !matches!(step, Ok((revision, _)) if *revision > last)))
}

/// The newest commit time, or 0 if there is none. It includes changes of leases, users and roles.
///
/// # Errors
/// If the state cannot be read.
pub fn latest(view: &View) -> Result<u64, Error> {
    Ok(Table::of(view)?.latest_ms())
}

/// The size of the stored times that only a backup can still need. It must not count for the quota.
///
/// # Errors
/// If the state cannot be read.
pub fn compacted_bytes(view: &View) -> Result<u64, Error> {
    Table::of(view)?.bytes_before(view, view.compacted())
}

/// The commit time in the payload of a log entry, if it has one.
#[must_use]
pub fn time_of_entry(write_batch: &Bytes) -> Option<u64> {
    Some(WriteBatch::decode(write_batch).ok()?.time_ms).filter(|&time_ms| time_ms > 0)
}

/// Maintains the table while a replica applies entries.
#[derive(Default)]
pub(crate) struct Recorder {
    /// The last recorded revision. Under load most entries have the time of their predecessor, and need not read the table.
    last: Option<TimeStep>,
}

impl Recorder {
    /// Adds the changes of the table to the batch of an entry with this time. `view` returns the state before the entry, which has the
    /// revision `newest`.
    pub(crate) fn record(
        &mut self,
        batch: &mut Batch,
        time_ms: u64,
        newest: Revision,
        view: impl FnOnce() -> View,
    ) -> Result<(), MalformedWriteBatch> {
        let is_new = time_ms > 0 && self.last != Some(TimeStep { revision: newest, time_ms });
        if is_new || batch.compact.is_some() {
            update(&view(), batch, time_ms)
                .map_err(|error| MalformedWriteBatch::Encoding(error.to_string()))?;
        }
        if let Some(commit) = &batch.commit {
            self.last = Some(TimeStep { revision: commit.revision, time_ms });
        }
        Ok(())
    }
}

fn update(view: &View, batch: &mut Batch, time_ms: u64) -> Result<(), Error> {
    let mut table = Table::of(view)?;
    let rows_before = batch.meta.len();
    let is_later = time_ms > 0 && table.advance(time_ms)?;
    let adds_step = time_ms > 0 && batch.commit.is_some() && table.lacks_step();

    // A compaction removes a bounded number of pages. Each new page continues that work.
    if batch.compact.is_some() || (adds_step && table.is_page_full()) {
        table.trim(view, oldest_needed(view, batch)?, &mut batch.meta)?;
    }
    if adds_step {
        table.add_step(view.revision().next(), &mut batch.meta);
    }
    if is_later || adds_step || batch.meta.len() > rows_before {
        table.write_head(&mut batch.meta);
    }
    Ok(())
}

/// The oldest revision whose time must remain after a batch, for clients or for a backup.
///
/// All replicas must get the same result. So this does not use [`View::compacted`], which can be ahead of the log after a full disk.
fn oldest_needed(view: &View, batch: &Batch) -> Result<Revision, Error> {
    let row = view.meta_get(meta::COMPACTED)?.unwrap_or_default();
    let compacted = Revision(row[..].try_into().map_or(0, i64::from_be_bytes));
    let (compacted, keep_from) = match batch.compact {
        Some(revision) => (revision, batch.keep_from),
        None => (compacted, protected_revision::keep_from(&Draft::new(view, None))?),
    };
    Ok(keep_from.map_or(compacted, |from| from.min(compacted)))
}
