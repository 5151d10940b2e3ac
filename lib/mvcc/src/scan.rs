//! Reads spans of keys by merging the levels.
//!
//! Each level provides the newest visible version of each of its keys. Newer levels only contain newer revisions. So if
//! several levels have the same key, the scan takes the version of the newest level and skips the others.

use bytes::Bytes;

use crate::chain::Newest;
use crate::deletion::Deletions;
use crate::disk::Cursor;
use crate::engine::EngineError;
use crate::error::ReadError;
use crate::memtable::{Slot, record_of};
use crate::monitor::{self, Monitor};
use crate::types::Record;

/// The cursor of one level.
pub(crate) enum Source<'a> {
    Memtable(Newest<'a, Slot>),
    Disk(Cursor),
}

impl Source<'_> {
    fn key(&self) -> Option<&[u8]> {
        match self {
            Self::Memtable(cursor) => cursor.head().map(|(key, _)| key),
            Self::Disk(cursor) => cursor.head().map(|found| &found.key[..]),
        }
    }

    fn is_live(&self) -> bool {
        match self {
            Self::Memtable(cursor) => cursor.head().is_some_and(|(_, slot)| slot.is_some()),
            Self::Disk(cursor) => cursor.head().is_some_and(|found| found.record.is_some()),
        }
    }

    /// The current version; `None` is a tombstone.
    fn record(&self) -> Option<Record> {
        match self {
            Self::Memtable(cursor) => cursor.head().and_then(|(_, slot)| record_of(slot)),
            Self::Disk(cursor) => cursor.head().and_then(|found| found.record.clone()),
        }
    }

    fn advance(&mut self) -> Result<(), EngineError> {
        match self {
            Self::Memtable(cursor) => cursor.advance(),
            Self::Disk(cursor) => cursor.advance()?,
        }
        Ok(())
    }
}

/// Merges the cursors of several levels. The result includes tombstones.
pub(crate) struct Merge<'a> {
    sources: Vec<Source<'a>>,
    deletions: Deletions<'a>,
    back: bool,
    /// The source with the next key. If several have it, the newest of them. `None` at the end, and after an error.
    leader: Option<usize>,
}

impl<'a> Merge<'a> {
    /// `sources` must be sorted newest first, and all must have the direction `back`.
    pub(crate) fn new(mut sources: Vec<Source<'a>>, deletions: Deletions<'a>, back: bool) -> Self {
        sources.retain(|source| source.key().is_some());
        let mut merge = Self { sources, deletions, back, leader: None };
        merge.leader = merge.find_leader();
        merge
    }

    fn find_leader(&self) -> Option<usize> {
        let mut best: Option<(usize, &[u8])> = None;
        for (index, source) in self.sources.iter().enumerate() {
            let Some(key) = source.key() else { continue };
            let sooner = |other: &[u8]| if self.back { key > other } else { key < other };
            if best.is_none_or(|(_, other)| sooner(other)) {
                best = Some((index, key));
            }
        }
        best.map(|(index, _)| index)
    }

    /// The next key and whether it is live.
    pub(crate) fn head(&self) -> Option<(&[u8], bool)> {
        let leader = &self.sources[self.leader?];
        let is_live = match self.deletions.is_empty() {
            true => leader.is_live(),
            false => self.deletions.keep(leader.record()).is_some(),
        };
        leader.key().map(|key| (key, is_live))
    }

    /// The next key and its encoded record, or `None` for a tombstone. Only for a merge of memtables without span deletions.
    #[inline]
    pub(crate) fn encoded_head(&self) -> Option<(&'a [u8], Option<&'a Bytes>)> {
        let Source::Memtable(cursor) = &self.sources[self.leader?] else {
            unreachable!("all sources are memtables")
        };
        cursor.head().map(|(key, slot)| (key, slot.as_ref()))
    }

    /// Returns a copy of the next live key, and moves past it.
    pub(crate) fn next_live_key(&mut self) -> Result<Option<Bytes>, EngineError> {
        while let Some((key, is_live)) = self.head() {
            let key = is_live.then(|| Bytes::copy_from_slice(key));
            self.advance()?;
            if key.is_some() {
                return Ok(key);
            }
        }
        Ok(None)
    }

    /// Moves to the next key in all sources.
    pub(crate) fn advance(&mut self) -> Result<(), EngineError> {
        let Some(leader) = self.leader.take() else { return Ok(()) };
        let (until, after) = self.sources.split_at_mut(leader + 1);
        let leader = &mut until[leader];
        for source in after {
            if source.key().is_some() && source.key() == leader.key() {
                source.advance()?;
            }
        }
        leader.advance()?;
        self.leader = self.find_leader();
        Ok(())
    }
}

/// The live records of a span at one revision, in key order or in reverse.
///
/// The iterator ends after an error.
pub struct Scan<'a> {
    merge: Merge<'a>,
    /// The number of rows that the scan may still visit.
    left: usize,
    monitor: Option<&'a dyn Monitor>,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(merge: Merge<'a>, monitor: Option<&'a dyn Monitor>) -> Self {
        Self { merge, left: usize::MAX, monitor }
    }

    /// Limits the scan to `rows` more rows, including deleted ones. If there are more, the scan returns
    /// [`ReadError::TooLong`] and ends. There is no limit by default.
    pub fn look_at(&mut self, rows: usize) {
        self.left = rows;
    }

    /// The number of rows that the scan may still visit.
    #[must_use]
    pub fn left(&self) -> usize {
        self.left
    }
}

impl Iterator for Scan<'_> {
    type Item = Result<Record, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let source = &self.merge.sources[self.merge.leader?];
            let record = source.record();
            let key_bytes = || source.key().map_or(0, <[u8]>::len);
            let bytes = record.as_ref().map_or_else(key_bytes, |record| record.encoded.len());
            if let Err(error) = monitor::visit(self.monitor, bytes) {
                self.merge.leader = None;
                return Some(Err(error));
            }
            let Some(left) = self.left.checked_sub(1) else {
                self.merge.leader = None;
                return Some(Err(ReadError::TooLong));
            };
            self.left = left;
            if let Err(error) = self.merge.advance() {
                return Some(Err(error.into()));
            }
            if let Some(record) = self.merge.deletions.keep(record) {
                return Some(Ok(record));
            }
        }
    }
}
