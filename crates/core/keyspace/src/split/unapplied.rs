//! The writes that a replica of a data range has committed and not applied (W7).
//!
//! A replica learns a decision from the root on its own node, or from a *note* in its own log:
//!
//! ```text
//!     log:    7 put a     8 put b     9 put c, note "7 and 8 follow revision 40"
//! ```
//!
//! A current replica finds the decision about write 7 in its root, before entry 9 exists. When entry 9 is committed, the root
//! forgets the decision. So a late replica waits at write 7, and reads ahead until it finds the note.

use std::collections::VecDeque;

use super::messages::{Preamble, ReportedWrite, Summary};
use super::{Decision, Decisions, RangeRow, WriteId};

/// The unapplied writes of one replica, and the decisions that its log lacks.
#[derive(Default)]
pub(super) struct Unapplied {
    /// All of these precede the undecided ones.
    decided: VecDeque<(WriteId, Decision)>,
    undecided: VecDeque<(WriteId, Summary)>,
    /// The last committed entry that the replica has seen.
    pub(super) committed: WriteId,
    /// The last write that a committed note has mentioned.
    pub(super) noted: WriteId,
    /// The decisions about later writes.
    pub(super) unnoted: Decisions,
    /// The highest revision that a decision has given to a write.
    pub(super) revision: i64,
    /// The term and epoch of the last void write that changes keys.
    voided: Option<(u64, u64)>,
    /// The writes that change the span.
    resizes: VecDeque<WriteId>,
}

impl Unapplied {
    pub(super) fn after(applied: WriteId) -> Self {
        Self { committed: applied, ..Self::default() }
    }

    /// Adds the next committed entry.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn commit(&mut self, id: WriteId, preamble: Option<Preamble>) {
        assert!(id > self.committed, "entries are committed in order");
        self.committed = id;
        let Some(Preamble { write, note, resize }) = preamble else { return };
        if resize.is_some() {
            self.resizes.push_back(id);
        }
        // broken IgnoresNotes: let note = Decisions::default();
        self.decide(&note);
        // The log has these decisions now, so no later note needs to repeat them.
        if let Some(last) = note.last()
            && last > self.noted
        {
            self.noted = last;
            self.unnoted = self.unnoted.beyond(last);
        }
        if let Some(summary) = write {
            self.undecided.push_back((id, summary));
        }
    }

    /// Takes the decisions from a state of the root.
    pub(super) fn learn(&mut self, row: &RangeRow) {
        let mut unnoted = std::mem::take(&mut self.unnoted);
        let known = unnoted.last().unwrap_or(self.noted);
        // A replica that receives no entries must not collect decisions for ever.
        if known < self.committed {
            unnoted.append(row.unnoted.beyond(known));
        }
        self.decide(&unnoted);
        self.unnoted = unnoted;
    }

    /// Takes the decisions about the next undecided writes, up to the first one that the list lacks.
    pub(super) fn decide(&mut self, decisions: &Decisions) {
        while let Some((id, summary)) = self.undecided.front()
            && let Some(decision) = decisions.get(*id)
        {
            if summary.changes_keys {
                match decision {
                    Decision::After(base) => self.revision = base.0.saturating_add(1),
                    Decision::Void => self.voided = Some((id.term, summary.epoch)),
                }
            }
            self.decided.push_back((*id, decision));
            self.undecided.pop_front();
        }
    }

    /// The entries before this write can be applied.
    pub(super) fn first_undecided(&self) -> Option<WriteId> {
        self.undecided.front().map(|(id, _)| *id)
    }

    /// Whether the next entry is an accepted write that changes the span.
    pub(super) fn is_resize(&self, id: WriteId) -> bool {
        self.resizes.front() == Some(&id)
            && self
                .decided
                .front()
                .is_some_and(|&(first, decision)| first == id && decision != Decision::Void)
    }

    /// The replica applies an entry. Returns its decision if it is a write.
    pub(super) fn apply(&mut self, id: WriteId) -> Option<Decision> {
        assert!(
            self.first_undecided().is_none_or(|first| id < first),
            "W7: a write waits for its decision"
        );
        self.committed = self.committed.max(id);
        self.resizes.retain(|&later| later > id);
        match self.decided.front() {
            Some(&(first, decision)) if first == id => {
                self.decided.pop_front();
                Some(decision)
            }
            _ => None,
        }
    }

    /// The first run of undecided writes after `sent`, for the root.
    pub(super) fn run_after(&self, sent: WriteId) -> Option<ReportedWrite> {
        let first = self.undecided.partition_point(|(id, _)| *id <= sent);
        let (id, summary) = self.undecided.get(first)?.clone();
        let mut run = ReportedWrite {
            id,
            follows_void: self.voided == Some((id.term, summary.epoch)),
            previous: first.checked_sub(1).map(|at| self.undecided[at].0),
            summary,
            more: 0,
        };
        for (id, summary) in self.undecided.range(first + 1..) {
            if !run.extend(*id, summary) {
                break;
            }
        }
        Some(run)
    }

    /// A note that makes all undecided writes void.
    pub(super) fn void_all(&self) -> Decisions {
        let mut note = self.unnoted.before(self.first_undecided().unwrap_or_default());
        for (id, _) in &self.undecided {
            note.push(*id, Decision::Void);
        }
        note
    }
}
