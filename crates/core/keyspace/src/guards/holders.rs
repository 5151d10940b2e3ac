//! Finds the oldest key of a lock in one range (G1).
//!
//! A search reads the keys of all waiters, and skips those of all former holders since the last compaction. So the leader remembers its
//! result. A later key has a later create revision, so the oldest key remains the oldest for as long as it exists. One get confirms that.
//!
//! Caveat: a search also sees the writes in flight. The leader must drop this cache if one of them is retracted or aborted, and if its span
//! changes. It drops all its [`Checks`](crate::keyspace::Checks) then.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use mvcc::{Record, Revision, Values};

use super::{Claim, ClaimResults, GUARD_NAME_BYTES_MAX, GUARDS_MAX, lock_keys};
use crate::error::Error;
use crate::kv::basis::REAL_MAX;
use crate::kv::draft::Draft;

/// The leader does not remember a longer key. Clients of etcd add at most 18 bytes to the name of a lock.
const KEY_BYTES_MAX: usize = 2 * GUARD_NAME_BYTES_MAX;

#[derive(Clone)]
struct Holder {
    key: Bytes,
    created: Revision,
}

/// The oldest keys that the leader has found, by the names of their locks.
#[derive(Clone, Default)]
pub(crate) struct LockHolders(BTreeMap<Bytes, Holder>);

impl LockHolders {
    /// Compares claims with the keys of this range, before the writes of their request.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn examine<'a>(
        &mut self,
        state: &Draft<'_>,
        claims: impl IntoIterator<Item = (u32, &'a Claim)>,
    ) -> Result<ClaimResults, Error> {
        assert!(state.is_clean(), "G1: a token counts as it was before the request");
        let mut results = ClaimResults::default();
        // The cache has neither free locks nor long keys. The number of tokens must not multiply their searches.
        let mut previous = None;
        for (position, Claim { lock, token }) in claims {
            let oldest = match previous {
                Some((known, oldest)) if known == lock => oldest,
                _ => self.oldest(state, lock)?,
            };
            previous = Some((lock, oldest));
            let Some(oldest) = oldest else { continue };
            // The key may be in flight. The sequencer then confirms this comparison (W6).
            let order = state.compare_revision(oldest, *token);
            // broken AcceptsTokenOfWaiter: let order = order.max(Ordering::Equal);
            // A newer key decides nothing, because another range may have the holder.
            if order != Ordering::Greater {
                results.add(position, order == Ordering::Equal);
            }
        }
        Ok(results)
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn oldest(&mut self, state: &Draft<'_>, lock: &[u8]) -> Result<Option<Revision>, Error> {
        if let Some(Holder { key, created }) = self.0.get(lock) {
            let record = state.latest(key, Values::Skip)?;
            let exists = record.is_some_and(|record| record.create_revision == *created);
            // broken TrustsFormerHolder: let exists = true;
            if exists {
                return Ok(Some(*created));
            }
            self.0.remove(lock);
        }
        let mut oldest: Option<Record> = None;
        for record in state.scan(&lock_keys(lock), state.revision(), Values::Skip)? {
            let record = record?;
            if oldest.as_ref().is_none_or(|known| record.create_revision < known.create_revision) {
                oldest = Some(record);
            }
        }
        let Some(oldest) = oldest else { return Ok(None) };
        let key = oldest.key();
        let created = oldest.create_revision;
        // A provisional revision will be replaced.
        if created <= REAL_MAX && key.len() <= KEY_BYTES_MAX && self.0.len() < GUARDS_MAX {
            // Slices would keep a request and a block of the state in memory.
            let key = Bytes::copy_from_slice(&key);
            self.0.insert(Bytes::copy_from_slice(lock), Holder { key, created });
        }
        Ok(Some(created))
    }
}
