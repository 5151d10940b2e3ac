//! Reads the changes of a range of revisions one by one, in steps of limited work. Between two steps it holds no view, and
//! at most one part of one revision.

use std::ops::ControlFlow;

use mvcc::{Change, EventPosition, Part, ReadError, Revision, View};

use super::encode::Previous;
use super::ranges::Cursors;
use super::work::Work;

/// The position of a change. It is valid in later views, too, which may divide its revision into other parts.
#[derive(Clone, Debug)]
pub(super) struct Position {
    /// The beginning of a part, and the number of changes between it and the position.
    start: EventPosition,
    skipped: usize,
    /// The position within its revision, in a split keyspace.
    pub(super) cursors: Cursors,
}

impl Position {
    pub(super) fn first_of(revision: Revision) -> Self {
        Self { start: revision.into(), skipped: 0, cursors: Cursors::default() }
    }

    /// All changes of earlier revisions are before the position.
    pub(super) fn revision(&self) -> Revision {
        self.start.revision()
    }
}

/// Receives the changes.
pub(super) trait Visitor {
    /// After a break, this change is the next one again.
    fn change(
        &mut self,
        previous: Previous<'_>,
        change: &Change,
        revision: Revision,
        work: &mut Work,
    ) -> Result<ControlFlow<()>, ReadError>;

    /// All changes of a revision were visited.
    fn revision_ended(&mut self) -> ControlFlow<()>;
}

/// Why a step has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// There are no more changes.
    End,
    /// The visitor has asked for it.
    Break,
    /// The work is used up.
    Pause,
}

/// Reads earlier commits for watchers that are behind.
pub(super) struct History {
    pub(super) next: Position,
    /// The first revision that is not read.
    pub(super) end: Revision,
    /// The part at `next`, if a step has ended within it, and the position after it.
    part: Option<(Part, EventPosition)>,
}

impl History {
    pub(super) fn new(next: Position, end: Revision) -> Self {
        Self { next, end, part: None }
    }

    /// Visits at least one change, if there is one. The next revision must not be compacted.
    pub(super) fn step(
        &mut self,
        view: &View,
        work: &mut Work,
        visitor: &mut impl Visitor,
    ) -> Result<Stop, ReadError> {
        if let Some((part, after)) = self.part.take()
            && let Some(stop) = self.visit(part, after, view, work, visitor)?
        {
            return Ok(stop);
        }
        if self.next.revision() < self.end {
            let mut parts = view.events_from(self.next.start.clone(), self.end.previous())?;
            while let Some(part) = parts.next() {
                let after = parts.position().clone();
                if let Some(stop) = self.visit(part?, after, view, work, visitor)? {
                    return Ok(stop);
                }
            }
        }
        self.next = Position::first_of(self.end);
        Ok(Stop::End)
    }

    fn visit(
        &mut self,
        part: Part,
        after: EventPosition,
        view: &View,
        work: &mut Work,
        visitor: &mut impl Visitor,
    ) -> Result<Option<Stop>, ReadError> {
        while let Some(change) = part.changes.get(self.next.skipped) {
            work.add(Work::READ);
            work.copy(size(change));
            let stop =
                if visitor.change(Previous::In(view), change, part.revision, work)?.is_break() {
                    Stop::Break
                } else {
                    self.next.skipped += 1;
                    if !work.is_used_up() {
                        continue;
                    }
                    Stop::Pause
                };
            self.part = Some((part, after));
            return Ok(Some(stop));
        }
        self.next.start = after;
        self.next.skipped -= part.changes.len();
        Ok((!part.continues && visitor.revision_ended().is_break()).then_some(Stop::Break))
    }
}

/// The bytes that were read for a change.
pub(super) fn size(change: &Change) -> usize {
    change.key.len() + change.record.as_ref().map_or(0, |record| record.encoded.len())
}
