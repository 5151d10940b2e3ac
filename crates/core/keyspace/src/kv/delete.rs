//! Deletes any number of keys in bounded memory.
//!
//! A write batch names the keys that it deletes, up to [`Limits::named_deletion_bytes`](crate::Limits). Beyond that it
//! contains only their spans and their number ([`SpanDeletions`]), and each replica finds the keys in its own state.
//!
//! INVARIANT: When a replica applies such a write batch, its state is the one in which the leader has counted the keys.
//! Only a long-running operation creates span deletions, and it runs while no other proposal is in flight.

use bytes::Bytes;
use mvcc::Values;
use mvcc::{KeySpan, LeaseId, Record, SpanDeletions, SpanSet};

use crate::error::Error;
use crate::kv::draft::Draft;
use crate::kv::range::Target;
use crate::meta;

/// The memory that a replica needs for a named deletion, in addition to its key.
pub(super) const CHANGE_BYTES: usize = 128;

/// The deletions of one request.
#[derive(Default)]
pub(super) struct Deleted {
    /// The memory for the keys that were named.
    named_bytes: usize,
    /// The others. The place of a span refers to the order of the draft's changes.
    pub(super) unnamed: SpanDeletions,
    pub(super) spans: SpanSet,
}

/// The keys that one operation deletes.
struct Found {
    /// The keys to name, with their leases.
    named: Vec<(Bytes, Option<LeaseId>)>,
    count: u64,
    bytes: usize,
    /// Above this number of bytes, only the keys that the request has put are named.
    bytes_max: usize,
}

impl Found {
    fn new(draft: &Draft<'_>) -> Self {
        let bytes_max = draft.named_deletion_bytes.saturating_sub(draft.deleted.named_bytes);
        Self { named: Vec::new(), count: 0, bytes: 0, bytes_max }
    }

    fn add(&mut self, draft: &Draft<'_>, key: &[u8], lease: Option<LeaseId>) -> Result<(), Error> {
        let did_fit = self.fits();
        self.count += 1;
        self.bytes += (CHANGE_BYTES + key.len()) * (1 + usize::from(lease.is_some()));
        if did_fit && !self.fits() {
            draft.must_run_alone()?;
            self.named.retain(|(key, _)| draft.has_written(key));
        }
        if self.fits() || draft.has_written(key) {
            // A slice would keep the deleted value in memory.
            self.named.push((Bytes::copy_from_slice(key), lease));
        }
        Ok(())
    }

    fn fits(&self) -> bool {
        self.bytes <= self.bytes_max
    }

    fn delete(self, draft: &mut Draft<'_>, span: impl FnOnce() -> KeySpan) -> Result<u64, Error> {
        let unnamed = self.count - self.named.len() as u64;
        if unnamed > 0 {
            draft.delete_span(span(), unnamed, self.bytes as u64);
        }
        draft.deleted.named_bytes += if self.fits() { self.bytes } else { 0 };
        for (key, lease) in self.named {
            draft.delete(key, lease);
        }
        draft.check_size().map(|()| self.count)
    }
}

/// Deletes the keys of `target`, and returns their number. Calls `visit` with the record of each, in key order.
pub(crate) fn keys(
    draft: &mut Draft<'_>,
    target: &Target<'_>,
    mut visit: impl FnMut(&Draft<'_>, Record),
) -> Result<u64, Error> {
    let (mut found, at) = (Found::new(draft), draft.revision());
    let mut add = |record: Record| {
        found.add(draft, &record.key(), record.lease).map(|()| visit(draft, record))
    };
    match target {
        Target::One(key) => draft.get(key, at, Values::Read)?.map_or(Ok(()), add)?,
        Target::Span(span) => {
            draft.scan(span, at, Values::Read)?.try_for_each(|record| add(record?))?
        }
    }
    found.delete(draft, || target.span())
}

/// Deletes the keys of a lease, in key order. The request must change no other keys.
pub(crate) fn attached(draft: &mut Draft<'_>, lease: LeaseId) -> Result<(), Error> {
    let mut found = Found::new(draft);
    for row in draft.meta_rows(&meta::attached_to(lease))? {
        found.add(draft, &meta::attached_key(&row?.0), Some(lease))?;
    }
    for (key, _) in &found.named {
        if draft.latest(key, Values::Read)?.is_none_or(|record| record.lease != Some(lease)) {
            return Err(Error::Storage(format!("key {key:?} has another lease")));
        }
    }
    draft.deleted.unnamed.lease = Some(lease);
    found.delete(draft, KeySpan::all).map(drop)
}
