//! Iterates over all versions that can still be read.
//!
//! If the compacted revision is C, these are all versions above C, including tombstones, and for each key the newest
//! version at or below C, unless it is a tombstone. The result only depends on the applied entries. It does not depend
//! on which level a version is on, or on which obsolete rows were already removed. So it is the same on all members.

use bytes::Bytes;

use crate::chain::Versions;
use crate::deletion::Deletions;
use crate::disk::{Cursor, Found};
use crate::engine::EngineError;
use crate::error::ReadError;
use crate::memtable::{Slot, record_of, stamp};
use crate::types::{KeySpan, Record, Revision};
use crate::view::{Levels, View};

/// A version or a tombstone of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyVersion {
    /// The key.
    pub key: Bytes,
    /// The revision of the change.
    pub revision: Revision,
    /// `None` is a tombstone.
    pub record: Option<Record>,
}

impl View {
    /// The versions and tombstones in `span` that a state at the revision `at` would keep after a compaction at `compacted`: in
    /// key order, and the newest version of a key first. Both revisions may be above that of the view.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] if `compacted` is below [`View::compacted`]. Those of the engine, also from the iterator; do not
    /// continue then.
    pub fn history(
        &self,
        span: &KeySpan,
        compacted: Revision,
        at: Revision,
    ) -> Result<impl Iterator<Item = Result<KeyVersion, ReadError>> + use<'_>, ReadError> {
        if compacted.min(at) < self.compacted() {
            return Err(ReadError::Compacted { compacted: self.compacted() });
        }
        let mut history =
            History::of_span(self.levels(), span, compacted, at.min(self.revision()))?;
        let all = std::iter::from_fn(move || history.next().map_err(ReadError::from).transpose());
        Ok(all.map(|found| {
            found.map(|Found { key, revision, record }| KeyVersion { key, revision, record })
        }))
    }
}

enum Source<'a> {
    Memtable(Versions<'a, Slot>),
    Disk(Cursor),
}

impl Source<'_> {
    fn place(&self) -> Option<(&[u8], Revision)> {
        match self {
            Self::Memtable(cursor) => cursor.head().map(|(key, version)| (key, version.revision())),
            Self::Disk(cursor) => cursor.head().map(|found| (&found.key[..], found.revision)),
        }
    }

    fn record(&self) -> Option<Record> {
        match self {
            Self::Memtable(cursor) => {
                cursor.head().and_then(|(_, version)| record_of(&version.value))
            }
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

/// The readable versions up to a revision: in key order, and the newest version of a key first.
pub(crate) struct History<'a> {
    sources: Vec<Source<'a>>,
    compacted: Revision,
    /// The last version that `step` returned.
    last: Option<(Bytes, Revision)>,
    deletions: Deletions<'a>,
    /// A version that follows the tombstone of its span deletion.
    deleted: Option<Found>,
}

impl<'a> History<'a> {
    pub(crate) fn new(
        levels: &'a Levels,
        compacted: Revision,
        at: Revision,
    ) -> Result<Self, EngineError> {
        Self::of_span(levels, &KeySpan::all(), compacted, at)
    }

    fn of_span(
        levels: &'a Levels,
        span: &KeySpan,
        compacted: Revision,
        at: Revision,
    ) -> Result<Self, EngineError> {
        let memtables =
            levels.memtables().map(|memtable| memtable.versions.versions(span, stamp(at)));
        let mut sources: Vec<_> = memtables.map(Source::Memtable).collect();
        sources.extend(levels.disk.history(span, at)?.into_iter().map(Source::Disk));
        Ok(Self {
            sources,
            compacted,
            last: None,
            deletions: Deletions::at(levels, at),
            deleted: None,
        })
    }

    /// The next version of any level, readable or not.
    fn step(&mut self) -> Result<Option<Found>, EngineError> {
        if self.deleted.is_some() {
            return Ok(self.deleted.take());
        }
        let Some(source) = self.first().map(|index| &mut self.sources[index]) else {
            return Ok(None);
        };
        let Some((key, revision)) = source.place() else { return Ok(None) };
        let record = source.record();
        let key = record.as_ref().map_or_else(|| Bytes::copy_from_slice(key), Record::key);
        let found = Found { key, revision, record };
        source.advance()?;
        let end = found.record.as_ref().and_then(|record| self.deletions.end_of(record));
        let is_replaced_by =
            |end| self.last.as_ref().is_some_and(|(key, newer)| *newer <= end && *key == found.key);
        let Some(revision) = end.filter(|&end| !is_replaced_by(end)) else {
            return Ok(Some(found));
        };
        let key = found.key.clone();
        self.deleted = Some(found);
        Ok(Some(Found { key, revision, record: None }))
    }

    /// The index of the source with the next version.
    fn first(&self) -> Option<usize> {
        let mut best: Option<(usize, (&[u8], Revision))> = None;
        for (index, source) in self.sources.iter().enumerate() {
            let Some((key, revision)) = source.place() else { continue };
            let sooner = best.is_none_or(|(_, (other, newer))| {
                key.cmp(other).then_with(|| newer.cmp(&revision)).is_lt()
            });
            if sooner {
                best = Some((index, (key, revision)));
            }
        }
        best.map(|(index, _)| index)
    }

    /// The next readable version; without a record it is a tombstone.
    pub(crate) fn next(&mut self) -> Result<Option<Found>, EngineError> {
        while let Some(found) = self.step()? {
            let newer = self.last.replace((found.key.clone(), found.revision));
            let newer = newer.filter(|(key, _)| *key == found.key).map(|(_, revision)| revision);
            // After a crash, two tables may contain the same version.
            if newer == Some(found.revision) {
                continue;
            }
            let covered = newer.is_some_and(|newer| newer <= self.compacted);
            let gone = found.record.is_none() && found.revision <= self.compacted;
            if !covered && !gone {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }
}
