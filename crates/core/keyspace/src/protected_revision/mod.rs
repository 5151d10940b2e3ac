//! What a keyspace keeps so that its backup can read the changes later.
//!
//! The backup writes a [`ProtectedRevision`] into the first range of the keyspace. While that row exists without a gap:
//!
//! - A compaction removes nothing from [`ProtectedRevision::keep_from`] on, although clients see it at once. See [`mvcc::protected`].
//!   Data ranges follow both boundaries of their sequencer.
//! - The [journal](journal()) records each change of a lease, a user or a role, because these have no history.
//!
//! For example, the backup has read up to revision 40, and a client compacts at 90. Reads below 90 fail, but the history from 40
//! on remains. When the backup stores `keep_from = 70`, the same entry continues the compaction up to 70.
//!
//! INVARIANT: Without a gap, [`View::protected_from`] is at most `keep_from` in all ranges.
//!
//! Caveat: sizes are measured after memtable flushes. So the wait can exceed its limit by what clients write in between.

mod journal;

use bytes::Bytes;
use mvcc::{Revision, View};
use prost::Message;

pub use journal::{RowChange, is_journaled, journal, rows, rows_after};
pub(crate) use journal::{extend_batch, is_valid_row};

use crate::error::Error;
use crate::kv::draft::Draft;
use crate::meta;
use crate::request::Request;
use crate::split::{Layout, RangeRow};

/// The maximum size of [`ProtectedRevision::progress`].
pub const PROGRESS_BYTES_MAX: usize = 4 << 10;

/// A full disk does not end the wait for a journal of up to this size, because a backup that keeps up has one, too.
const SMALL_JOURNAL_BYTES: u64 = 1 << 20;

/// How far the backup of a keyspace has come.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ProtectedRevision {
    /// Increases with each change of the row. It begins at 1.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The state at this revision and all later events remain readable. In a request, 0 means "begin now": the leader stores its
    /// newest revision, and ends a gap.
    #[prost(int64, tag = "2")]
    pub keep_from: i64,
    /// The records of the journal up to this log index are no longer needed.
    #[prost(uint64, tag = "3")]
    pub journal_after: u64,
    /// The leader begins a gap if the protected history and the journal exceed this size.
    #[prost(uint64, tag = "4")]
    pub backlog_bytes_max: u64,
    /// Belongs to the backup. At most [`PROGRESS_BYTES_MAX`] long.
    #[prost(bytes = "bytes", tag = "5")]
    pub progress: Bytes,
    /// Whether changes may be lost. Nothing is protected or journaled until the next "begin now".
    #[prost(bool, tag = "6")]
    pub has_gap: bool,
}

/// Replaces the [`ProtectedRevision`], or fails with [`Error::ProtectedRevisionChanged`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ProtectRequest {
    /// The version of the row, including proposals in flight; 0 if there is no row.
    #[prost(uint64, tag = "1")]
    pub expected_version: u64,
    /// The new row, whose version is ignored. `None` removes the row.
    #[prost(message, optional, tag = "2")]
    pub protected_revision: Option<ProtectedRevision>,
}

impl ProtectedRevision {
    /// The row in the view of a keyspace's first range.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn of(view: &View) -> Result<Option<Self>, Error> {
        view.meta_get(meta::PROTECTED_REVISION)?.map(decode).transpose()
    }

    fn read(state: &Draft<'_>) -> Result<Option<Self>, Error> {
        state.meta_get(meta::PROTECTED_REVISION)?.map(decode).transpose()
    }

    fn with_gap(self) -> Self {
        Self { version: self.version.saturating_add(1), has_gap: true, ..self }
    }
}

fn decode<M: Message + Default>(row: Bytes) -> Result<M, Error> {
    M::decode(row).map_err(|error| Error::Storage(format!("invalid row of a backup: {error}")))
}

fn write(draft: &mut Draft<'_>, row: Option<ProtectedRevision>) {
    draft.set(meta::PROTECTED_REVISION.into(), row.map(|row| row.encode_to_vec().into()));
}

/// The revision at which a compaction must stop on disk.
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn keep_from(state: &Draft<'_>) -> Result<Option<Revision>, Error> {
    // broken CompactsDespiteProtectedRevision: return Ok(None);
    let row = ProtectedRevision::read(state)?.filter(|row| !row.has_gap);
    Ok(row.map(|row| Revision(row.keep_from)))
}

/// Evaluates [`Request::Protect`].
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn protect(draft: &mut Draft<'_>, request: &ProtectRequest) -> Result<(), Error> {
    let old = ProtectedRevision::read(draft)?.unwrap_or_default();
    if old.version != request.expected_version {
        return Err(Error::ProtectedRevisionChanged);
    }
    let mut new = request.protected_revision.clone();
    if let Some(new) = &mut new {
        if new.progress.len() > PROGRESS_BYTES_MAX {
            return Err(Error::RequestTooLarge);
        }
        if new.keep_from > draft.base().0 {
            return Err(Error::FutureRev);
        }
        new.version = old.version.saturating_add(1);
        if new.keep_from == 0 {
            new.keep_from = draft.base().0;
            new.has_gap = false;
        } else {
            let is_lost = new.keep_from < draft.protected_from().0;
            // broken ProtectsRemovedHistory: let is_lost = false;
            new.has_gap |= old.has_gap || is_lost;
        }
    }
    write(draft, new);

    // A compaction that has waited continues.
    let keep_from = keep_from(draft)?;
    if draft.protected_from() < draft.compacted() && keep_from != Some(draft.protected_from()) {
        draft.compact(draft.compacted(), keep_from);
    }
    Ok(())
}

/// Evaluates [`Request::TrimJournal`]. Each entry that writes the row removes some records, so this one writes it unchanged.
pub(crate) fn trim_journal(draft: &mut Draft<'_>) -> Result<(), Error> {
    let row = ProtectedRevision::read(draft)?;
    write(draft, row);
    Ok(())
}

/// Begins a gap in the entry of a fork.
pub(crate) fn begin_gap(draft: &mut Draft<'_>) -> Result<(), Error> {
    if let Some(row) = ProtectedRevision::read(draft)? {
        write(draft, Some(row.with_gap()));
    }
    Ok(())
}

/// The approximate size of the protected history in all ranges, and of the journal. `view` shows the first range.
///
/// # Errors
/// If the state cannot be read.
pub fn waiting_bytes(view: &View) -> Result<u64, Error> {
    let mut bytes = journal::needed_bytes(view)?.saturating_add(view.protected_history_bytes());
    if view.protected_from() < view.compacted()
        && let Some(layout) = Layout::of(view)?
    {
        for span in layout.ranges() {
            let row = RangeRow::of(view, span.id())?;
            // Otherwise the sequencer has released all that the range has reported.
            if row.compacted.min(row.revision) > view.protected_from().0 {
                bytes = bytes.saturating_add(row.protected_bytes);
            }
        }
    }
    Ok(bytes)
}

/// The request that the leader of a first range must make now: it ends a wait that costs too much, or trims the journal.
///
/// # Errors
/// If the state cannot be read.
pub fn due_request(view: &View, is_disk_full: bool) -> Result<Option<Request>, Error> {
    if let Some(row) = ProtectedRevision::of(view)?.filter(|row| !row.has_gap) {
        let bytes = waiting_bytes(view)?;
        // A full disk may not take the memtable flush after which the history would be counted.
        let frees_space = view.protected_from() < view.compacted() || bytes > SMALL_JOURNAL_BYTES;
        if bytes > row.backlog_bytes_max || (is_disk_full && frees_space) {
            return Ok(Some(Request::Protect(ProtectRequest {
                expected_version: row.version,
                protected_revision: Some(row.with_gap()),
            })));
        }
    }
    Ok(journal::has_obsolete_records(view)?.then_some(Request::TrimJournal))
}
