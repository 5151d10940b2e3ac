//! A cache for the number of keys in a span.
//!
//! The response to a paginated list contains the total number of keys. For the next page, the client sends the same
//! revision and the same end of the span, and the total is the previous one minus the keys of the previous page. The
//! number of keys in a span at one revision never changes, so a cached count is valid for as long as the revision can
//! be read, in every view with the same span.
//!
//! The count at a later revision follows from a cached one and the changes since then.
//!
//! The cache drops its oldest entry when it is full, or when the caches of all states are. If another thread uses the cache, a reader does
//! not wait but counts again.

use std::collections::VecDeque;
use std::sync::atomic::AtomicUsize;
use std::sync::{Mutex, TryLockError};

use bytes::Bytes;

use crate::cache_limit::{CacheKind, CacheSize};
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

impl Known {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.span.start.len() + self.span.end.as_ref().map_or(0, Bytes::len)
    }
}

#[derive(Default)]
pub(crate) struct Counts {
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    /// The oldest first.
    known: VecDeque<Known>,
    size: CacheSize<Counts>,
}

impl CacheKind for Counts {
    const ALL_BYTES_MAX: usize = 16 << 20;
    const OWN_BYTES_MIN: usize = 4 << 10;

    fn all_bytes() -> &'static AtomicUsize {
        static BYTES: AtomicUsize = AtomicUsize::new(0);
        &BYTES
    }
}

impl Counts {
    pub(crate) fn get(&self, span_version: u64, span: &KeySpan, at: Revision) -> Option<u64> {
        self.with(|Cache { known, .. }| {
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
        self.with(|Cache { known, .. }| {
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
        let new = Known { span_version, at, span, count };
        self.with(|Cache { known, size }| {
            size.add(new.bytes());
            while (known.len() == KEPT_MAX || size.must_shrink())
                && let Some(oldest) = known.pop_front()
            {
                size.remove(oldest.bytes());
            }
            known.push_back(new);
        });
    }

    fn with<T>(&self, work: impl FnOnce(&mut Cache) -> T) -> Option<T> {
        match self.cache.try_lock() {
            Ok(mut cache) => Some(work(&mut cache)),
            Err(TryLockError::Poisoned(poisoned)) => Some(work(&mut poisoned.into_inner())),
            Err(TryLockError::WouldBlock) => None,
        }
    }
}
