//! A cache for the number of keys in a span.
//!
//! The response to a paginated list contains the total number of keys. For the next page, the client sends the same
//! revision and the same end of the span, and the total is the previous one minus the keys of the previous page. The
//! number of keys in a span at one revision never changes, so a cached count is valid for as long as the revision can
//! be read, in every view with the same span.
//!
//! The count at a later revision follows from a cached one and the changes since then.
//!
//! The cache drops its oldest entry when it is full. If another thread uses the cache, a reader does not wait but
//! counts again.

use std::collections::VecDeque;
use std::sync::{Mutex, TryLockError};

use bytes::Bytes;

use crate::types::{KeySpan, Revision};

/// The number of cached counts. It limits how many paginated lists can run at the same time without counting again.
const KEPT_MAX: usize = 256;

/// The maximum size of the two keys of a cached span. So the cache of a state needs at most half a megabyte.
const SPAN_BYTES_MAX: usize = 2 << 10;

struct Known {
    span_version: u64,
    at: Revision,
    span: KeySpan,
    count: u64,
}

#[derive(Default)]
pub(crate) struct Counts {
    known: Mutex<VecDeque<Known>>,
}

impl Counts {
    pub(crate) fn get(&self, span_version: u64, span: &KeySpan, at: Revision) -> Option<u64> {
        self.with(|known| {
            let same = |known: &&Known| {
                known.at == at && known.span == *span && known.span_version == span_version
            };
            known.iter().rev().find(same).map(|known| known.count)
        })
        .flatten()
    }

    /// The count at the newest cached revision before `at`.
    pub(crate) fn newest_before(
        &self,
        span_version: u64,
        span: &KeySpan,
        at: Revision,
    ) -> Option<(Revision, u64)> {
        self.with(|known| {
            let earlier = known.iter().filter(|known| {
                known.at < at && known.span == *span && known.span_version == span_version
            });
            earlier.map(|known| (known.at, known.count)).max()
        })
        .flatten()
    }

    pub(crate) fn put(&self, span_version: u64, span: KeySpan, at: Revision, count: u64) {
        if span.start.len() + span.end.as_ref().map_or(0, Bytes::len) > SPAN_BYTES_MAX {
            return;
        }
        // The keys may be slices of a large request.
        let copy = |key: &Bytes| Bytes::copy_from_slice(key);
        let span = KeySpan { start: copy(&span.start), end: span.end.as_ref().map(copy) };
        self.with(|known| {
            if known.len() == KEPT_MAX {
                known.pop_front();
            }
            known.push_back(Known { span_version, at, span, count });
        });
    }

    fn with<T>(&self, work: impl FnOnce(&mut VecDeque<Known>) -> T) -> Option<T> {
        match self.known.try_lock() {
            Ok(mut known) => Some(work(&mut known)),
            Err(TryLockError::Poisoned(poisoned)) => Some(work(&mut poisoned.into_inner())),
            Err(TryLockError::WouldBlock) => None,
        }
    }
}
