//! Reads the history: which keys each revision changed.
//!
//! The engine's rows only contain keys; the values are looked up in the other tables. The memtables contain the newer
//! commits, and their values are returned without copying.
//!
//! One revision can delete more keys than fit into memory. So a reader receives it in [parts](Part).

use std::collections::VecDeque;
use std::ops::{ControlFlow, Deref};
use std::sync::Arc;

use bytes::Bytes;

use crate::deletion::{Changes, Deletion, Place};
use crate::disk::Disk;
use crate::engine::{EngineError, Table};
use crate::error::ReadError;
use crate::layout::{self, EventCommit};
use crate::types::{Change, Commit, Revision};
use crate::view::Levels;

/// A part that is not in memory already ends when its changes have this size. Tests split most commits.
const PART_BYTES: usize = if cfg!(test) { 2 * size_of::<Change>() } else { 1 << 20 };

/// Consecutive changes of one revision. Most revisions have one part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The revision and the changes. It is never [large](Commit::is_large).
    pub commit: Arc<Commit>,
    /// Whether the next part belongs to this revision, too.
    pub continues: bool,
}

impl Deref for Part {
    type Target = Commit;

    fn deref(&self) -> &Commit {
        &self.commit
    }
}

/// The place between two parts of the history. It is valid in every view of this state that can read its revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventPosition {
    revision: Revision,
    /// The number of changes of this revision in earlier parts.
    offset: u64,
    /// The same for a commit with span deletions, which would otherwise have to count its keys again.
    place: Option<Place>,
}

impl EventPosition {
    /// The position after `offset` changes of a revision. Prefer [`Events::position`], with which a large deletion continues faster.
    #[must_use]
    pub fn new(revision: Revision, offset: u64) -> Self {
        Self { revision, offset, place: None }
    }

    /// The position after `part`.
    pub(crate) fn after(part: &EventCommit) -> Self {
        if part.continues {
            Self::new(part.revision, part.end())
        } else {
            part.revision.next().into()
        }
    }

    /// The revision of the next part is at least this one.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The number of changes of this revision that are before the position.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.offset
    }
}

impl From<Revision> for EventPosition {
    /// The position before the first change of a revision.
    fn from(revision: Revision) -> Self {
        Self::new(revision, 0)
    }
}

/// The commits of a range of revisions, in order. See [`View::events`](crate::View::events).
///
/// The iterator ends after an error.
pub struct Events<'a> {
    levels: &'a Levels,
    next: EventPosition,
    to: Revision,
    /// What is left from the last row that was read from the engine.
    row: VecDeque<EventCommit>,
    /// What is left of a commit with span deletions, after one of its parts.
    unfolding: Option<Changes<'a>>,
}

impl<'a> Events<'a> {
    pub(crate) fn new(levels: &'a Levels, from: impl Into<EventPosition>, to: Revision) -> Self {
        Self { levels, next: from.into(), to, row: VecDeque::new(), unfolding: None }
    }

    /// The position of the next part, for [`View::events_from`](crate::View::events_from).
    #[must_use]
    pub fn position(&self) -> &EventPosition {
        &self.next
    }

    /// Tells the iterator the key of its next change. Then it need not count the earlier keys of a large deletion.
    #[must_use]
    pub fn at_key(mut self, key: &Bytes) -> Self {
        let deletion =
            self.levels.deletions().find(|one| one.commit.revision == self.next.revision);
        self.next.place = deletion.and_then(|deletion| deletion.place_of(key));
        self
    }

    /// The next part without the values.
    ///
    /// # Errors
    /// Those of the engine.
    pub fn next_keys(&mut self) -> Result<Option<EventCommit>, EngineError> {
        let offset = self.next.offset;
        let Some(part) = self.next_on_disk()? else {
            return Ok(self.next_in_memtables()?.map(|Part { commit, continues }| {
                let changes = commit.changes.iter().cloned().map(Into::into).collect();
                EventCommit { revision: commit.revision, offset, continues, changes }
            }));
        };
        self.next = EventPosition::after(&part);
        Ok(Some(part))
    }

    fn next_part(&mut self) -> Result<Option<Part>, EngineError> {
        let Some(mut part) = self.next_on_disk()? else { return self.next_in_memtables() };
        let (disk, revision) = (&self.levels.disk, part.revision);
        let (mut changes, mut bytes, mut taken) = (Vec::new(), 0, 0);
        while let Some(change) = part.changes.get(taken).filter(|_| bytes < PART_BYTES) {
            taken += 1;
            let record = (!change.deleted).then(|| disk.version_of(&change.key, revision));
            let change = Change {
                key: change.key.clone(),
                record: record.transpose()?,
                position: change.position,
            };
            bytes += memory_bytes(&change);
            changes.push(change);
        }
        if taken < part.changes.len() {
            self.row.push_front(part.split_off(taken));
        }
        self.next = EventPosition::after(&part);
        let commit = Arc::new(Commit::new(revision, changes));
        Ok(Some(Part { commit, continues: part.continues }))
    }

    /// Returns the next part from the engine, without moving the position past it.
    fn next_on_disk(&mut self) -> Result<Option<EventCommit>, EngineError> {
        if self.next.revision > self.to {
            return Ok(None);
        }
        let part = next_on_disk(&self.levels.disk, &mut self.row, &self.next)?;
        if part.as_ref().is_some_and(|part| part.revision > self.to) {
            self.next = self.to.next().into();
        }
        Ok(part.filter(|part| part.revision <= self.to))
    }

    fn next_in_memtables(&mut self) -> Result<Option<Part>, EngineError> {
        if self.next.revision > self.to {
            return Ok(None);
        }
        let (levels, from) = (self.levels, self.next.revision);
        let found = levels.oldest_first().find_map(|memtable| memtable.commit_from(from));
        let Some(commit) = found.filter(|commit| commit.revision <= self.to) else {
            self.next = self.to.next().into();
            return Ok(None);
        };
        let revision = commit.revision;
        if commit.is_large() {
            let deletion = levels.deletions().find(|other| other.commit.revision == revision);
            return self.unfold(deletion.expect("the memtable has the spans")).map(Some);
        }
        let skipped = usize::try_from(self.next.offset).unwrap_or(usize::MAX);
        let rest = || Commit::new(revision, commit.changes.iter().skip(skipped).cloned().collect());
        let commit = if skipped > 0 { Arc::new(rest()) } else { commit };
        self.next = revision.next().into();
        Ok(Some(Part { commit, continues: false }))
    }

    fn unfold(&mut self, deletion: &'a Deletion) -> Result<Part, EngineError> {
        let EventPosition { offset, place, .. } = self.next.clone();
        let mut rest = match (self.unfolding.take(), place) {
            (Some(rest), _) => rest,
            (None, Some(place)) => deletion.changes_from(self.levels, place)?,
            (None, None) => {
                let mut all = deletion.changes_from(self.levels, Place::default())?;
                let mut skipped = 0;
                while skipped < offset && all.next()?.is_some() {
                    skipped += 1;
                }
                all
            }
        };
        let mut changes = Vec::new();
        let mut bytes = 0;
        while bytes < PART_BYTES
            && let Some(change) = rest.next()?
        {
            bytes += memory_bytes(&change);
            changes.push(change);
        }
        let place = rest.place().cloned();
        self.unfolding = place.is_some().then_some(rest);
        let (revision, continues) = (deletion.commit.revision, place.is_some());
        self.next = match continues {
            true => EventPosition { revision, offset: offset + changes.len() as u64, place },
            false => revision.next().into(),
        };
        Ok(Part { commit: Arc::new(Commit::new(revision, changes)), continues })
    }
}

fn memory_bytes(change: &Change) -> usize {
    let content = change.record.as_ref().map_or(&change.key, |record| &record.encoded);
    size_of::<Change>() + content.len()
}

impl Iterator for Events<'_> {
    type Item = Result<Part, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        let part = self.next_part();
        if part.is_err() {
            self.next = self.to.next().into();
        }
        part.map_err(ReadError::from).transpose()
    }
}

/// The first part at or after `from` in the engine. `row` holds the rest of the last row that was read.
pub(crate) fn next_on_disk(
    disk: &Disk,
    row: &mut VecDeque<EventCommit>,
    from: &EventPosition,
) -> Result<Option<EventCommit>, EngineError> {
    let mut from = EventPosition::new(from.revision, from.offset);
    while row.is_empty() && from.revision <= disk.mark.revision {
        let mut found = None;
        // A row that ends at the offset has no change after it. With the offset 0, it has a commit without changes.
        let start = layout::events_row(from.revision, from.offset + u64::from(from.offset > 0));
        disk.snapshot.scan(Table::Events, &start, None, &mut |key, value| {
            found = Some(layout::read_events(key, &Bytes::copy_from_slice(value)));
            ControlFlow::Break(())
        })?;
        let Some(parts) = found.transpose()? else { break };
        let first = from.revision;
        for mut part in parts.into_iter().filter(|part| part.revision >= first) {
            let skipped = from.offset.checked_sub(part.offset).and_then(|n| n.try_into().ok());
            let part = match skipped.filter(|&skipped| skipped <= part.changes.len()) {
                Some(0) if from.offset == 0 => part,
                Some(skipped) if part.revision == from.revision => part.split_off(skipped),
                _ => return Err(EngineError::Corrupted("a row of events is missing".to_owned())),
            };
            from = EventPosition::after(&part);
            row.extend((part.revision <= disk.mark.revision).then_some(part));
        }
    }
    Ok(row.pop_front())
}
