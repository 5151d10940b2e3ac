//! Hashes for comparing the states of members.
//!
//! A hash covers the data that can be read ([`crate::history`]), not how it is stored. So the hashes of two members are
//! equal even if their flushes and collections differ. Each part is preceded by its length. The checksum is
//! CRC-32C: it detects accidental differences, but not forgeries.
//!
//! [`View::hash_kv`] covers only the newest version of each key at its revision, because a compaction may remove the
//! older ones. So a compaction does not change it, and members can be compared even if only one of them has compacted.
//! [`View::hash`] also covers older versions.

use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::error::ReadError;
use crate::events::Events;
use crate::history::History;
use crate::types::Revision;
use crate::view::View;
use crate::{KeySpan, KeyVersion, Record};

/// A hash of the keys at a revision: the response to etcd's `HashKV`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvHash {
    /// The hash. Only comparable with a hash of the same `revision`.
    pub hash: u32,
    /// The revision of the hashed state.
    pub revision: Revision,
}

#[derive(Default)]
struct Hasher {
    sum: u32,
}

impl Hasher {
    fn version(&mut self, key: &[u8], revision: Revision, record: Option<&Record>) {
        self.bytes(key);
        self.number(revision.0.cast_unsigned());
        self.bytes(record.map_or(&[], |record| &record.encoded));
    }

    fn number(&mut self, number: u64) {
        self.sum = crc32c::crc32c_append(self.sum, &number.to_be_bytes());
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.sum = crc32c::crc32c_append(self.sum, bytes);
    }
}

impl View {
    /// Hashes all keys with their values at the revision `at`. This reads all data, so it takes long, but it does not
    /// block other threads.
    ///
    /// # Errors
    /// See [`View::get`].
    pub fn hash_kv(&self, at: Revision) -> Result<KvHash, ReadError> {
        self.check(at)?;
        let mut hasher = Hasher::default();
        // After a compaction at `at`, only its state would remain of this history.
        self.hash_history(at, at, &mut hasher, &|| {})?;
        Ok(KvHash { hash: hasher.sum, revision: at })
    }

    /// Hashes everything that the view contains: versions, the order of changes, meta keys and revisions. Two members
    /// that have applied the same entries have the same hash.
    ///
    /// # Errors
    /// Those of the engine.
    pub fn hash(&self) -> Result<u32, ReadError> {
        self.hash_pausing(&|| {})
    }

    /// Like [`View::hash`]. Calls `pause` after each row, so that the caller can limit the speed.
    ///
    /// # Errors
    /// Those of the engine.
    pub fn hash_pausing(&self, pause: &dyn Fn()) -> Result<u32, ReadError> {
        let mut hasher = Hasher::default();
        hasher.number(self.revision().0.cast_unsigned());
        hasher.number(self.compacted().0.cast_unsigned());
        hasher.number(self.live_keys());
        self.hash_history(self.protected_from(), self.revision(), &mut hasher, pause)?;
        let mut events = Events::new(self.levels(), self.protected_from(), self.revision());
        while let Some(commit) = events.next_keys()? {
            if commit.offset == 0 {
                hasher.number(commit.revision.0.cast_unsigned());
            }
            for change in &commit.changes {
                hasher.bytes(&change.key);
                hasher.number(u64::from(change.position) * 2 + u64::from(change.deleted));
                self.visit(change.key.len())?;
            }
            pause();
        }
        for row in self.meta_scan(b"")? {
            let (key, value) = row?;
            hasher.bytes(&key);
            hasher.bytes(&value);
            pause();
        }
        Ok(hasher.sum)
    }

    /// Continues the checksum `sum` with the versions from the key `start` on that can be read at `revisions`. Ends after about
    /// `bytes_max`, and then also returns the next key. For one revision, all steps from 0 together give [`View::hash_kv`].
    ///
    /// # Errors
    /// See [`View::history`].
    pub fn continue_hash(
        &self,
        sum: u32,
        start: Bytes,
        revisions: RangeInclusive<Revision>,
        bytes_max: usize,
    ) -> Result<(u32, Option<Bytes>), ReadError> {
        let (mut hasher, mut bytes, mut last) = (Hasher { sum }, 0, Bytes::new());
        for version in
            self.history(&KeySpan { start, end: None }, *revisions.start(), *revisions.end())?
        {
            let KeyVersion { key, revision, record } = version?;
            if bytes > bytes_max && key != last {
                return Ok((hasher.sum, Some(key)));
            }
            self.visit(key.len())?;
            hasher.version(&key, revision, record.as_ref());
            bytes += record.map_or(key.len(), |record| record.encoded.len());
            last = key;
        }
        Ok((hasher.sum, None))
    }

    /// Hashes the revisions of the view, and the meta rows whose keys are `included`.
    ///
    /// # Errors
    /// Those of the engine.
    pub fn hash_meta(&self, included: &dyn Fn(&[u8]) -> bool) -> Result<u32, ReadError> {
        let mut hasher = Hasher::default();
        hasher.number(self.revision().0.cast_unsigned());
        hasher.number(self.compacted().0.cast_unsigned());
        for row in self.meta_scan(b"")? {
            let (key, value) = row?;
            if included(&key) {
                hasher.bytes(&key);
                hasher.bytes(&value);
            }
        }
        Ok(hasher.sum)
    }

    /// Hashes all versions that can be read at the revisions from `first` to `last`.
    fn hash_history(
        &self,
        first: Revision,
        last: Revision,
        hasher: &mut Hasher,
        pause: &dyn Fn(),
    ) -> Result<(), ReadError> {
        let mut history = History::new(self.levels(), first, last)?;
        while let Some(found) = history.next()? {
            self.visit(found.key.len())?;
            hasher.version(&found.key, found.revision, found.record.as_ref());
            pause();
        }
        Ok(())
    }
}
