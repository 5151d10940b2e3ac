//! Reads the history: which keys each revision changed.
//!
//! The engine's rows only contain keys; the values are looked up in the other tables. The memtables contain the newer
//! commits completely, and their values are returned without copying.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use crate::disk::Disk;
use crate::engine::{EngineError, Table};
use crate::error::ReadError;
use crate::layout::{self, EventCommit};
use crate::types::{Change, Commit, Revision};
use crate::view::Levels;

/// The commits of a range of revisions, in order. See [`View::events`](crate::View::events).
///
/// The iterator ends after an error.
pub struct Events<'a> {
    levels: &'a Levels,
    next: Revision,
    to: Revision,
    /// Commits that are left from the last row that was read from the engine.
    row: VecDeque<EventCommit>,
}

impl<'a> Events<'a> {
    pub(crate) fn new(levels: &'a Levels, from: Revision, to: Revision) -> Self {
        Self { levels, next: from, to, row: VecDeque::new() }
    }

    fn step(&mut self) -> Result<Option<Step>, EngineError> {
        if self.next > self.to {
            return Ok(None);
        }
        let found = match next_on_disk(&self.levels.disk, &mut self.row, self.next)? {
            Some(commit) => Some(Step::Disk(commit)),
            None => self.next_in_memtables().map(Step::Memtable),
        };
        let found = found.filter(|step| step.revision() <= self.to);
        self.next = found.as_ref().map_or(self.to, Step::revision).next();
        Ok(found)
    }

    fn next_in_memtables(&self) -> Option<Arc<Commit>> {
        let oldest_first = [self.levels.frozen.as_ref(), Some(&self.levels.active)];
        oldest_first.into_iter().flatten().find_map(|memtable| memtable.commit_from(self.next))
    }

    /// The next commit without the values.
    ///
    /// # Errors
    /// Those of the engine.
    pub fn next_keys(&mut self) -> Result<Option<EventCommit>, EngineError> {
        Ok(self.step()?.map(|step| match step {
            Step::Disk(commit) => commit,
            Step::Memtable(commit) => EventCommit::of(&commit),
        }))
    }
}

/// A commit, depending on where it was found.
enum Step {
    /// Without values: they are in other tables.
    Disk(EventCommit),
    Memtable(Arc<Commit>),
}

impl Step {
    fn revision(&self) -> Revision {
        match self {
            Self::Disk(commit) => commit.revision,
            Self::Memtable(commit) => commit.revision,
        }
    }
}

impl Iterator for Events<'_> {
    type Item = Result<Arc<Commit>, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        let commit = self.step().and_then(|step| match step {
            None => Ok(None),
            Some(Step::Memtable(commit)) => Ok(Some(commit)),
            Some(Step::Disk(commit)) => {
                with_values(&self.levels.disk, commit).map(|commit| Some(Arc::new(commit)))
            }
        });
        if commit.is_err() {
            self.next = self.to.next();
        }
        commit.map_err(ReadError::from).transpose()
    }
}

/// The first commit at or after `from` in the engine. `row` holds the rest of the last row that was read.
pub(crate) fn next_on_disk(
    disk: &Disk,
    row: &mut VecDeque<EventCommit>,
    mut from: Revision,
) -> Result<Option<EventCommit>, EngineError> {
    if from > disk.mark.revision {
        return Ok(None);
    }
    while row.is_empty() && from <= disk.mark.revision {
        let mut found = None;
        let start = layout::events_row(from);
        disk.snapshot.scan(Table::Events, &start, None, &mut |key, value| {
            found = Some(layout::read_events(key, &Bytes::copy_from_slice(value)));
            ControlFlow::Break(())
        })?;
        let Some(commits) = found.transpose()? else { break };
        for mut commit in commits {
            let is_wanted = (from..=disk.mark.revision).contains(&commit.revision);
            from = from.max(commit.revision.next());
            let count = commit.changes.len();
            commit.changes.retain(|change| disk.span.contains(&change.key));
            let is_of_other_range = commit.changes.is_empty() && count > 0;
            row.extend((is_wanted && !is_of_other_range).then_some(commit));
        }
    }
    Ok(row.pop_front())
}

fn with_values(disk: &Disk, commit: EventCommit) -> Result<Commit, EngineError> {
    let EventCommit { revision, changes } = commit;
    let changes = changes.into_iter().map(|change| {
        let deleted = change.deleted;
        let record = if deleted { None } else { Some(disk.version_of(&change.key, revision)?) };
        Ok(Change { key: change.key, record })
    });
    Ok(Commit { revision, changes: changes.collect::<Result<_, EngineError>>()? })
}
