//! The writes that a replica of a data range has committed and not applied (W7).
//!
//! A replica learns a decision from the sequencer on its own node, or from a *resolution record* in its own log:
//!
//! ```text
//!     log:    7 put a     8 put b     9 put c, resolution record "7 and 8 follow revision 40"
//! ```
//!
//! A current replica finds the decision about write 7 in its sequencer, before entry 9 exists. When entry 9 is committed, the sequencer
//! forgets the decision. So a late replica waits at write 7, and reads ahead until it finds the resolution record.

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
    /// The last write that a committed resolution record has mentioned.
    pub(super) recorded: WriteId,
    /// The known decisions about the writes after `recorded`.
    pub(super) unrecorded: Decisions,
    /// The highest revision that a decision has given to a write.
    pub(super) revision: i64,
    /// The term and epoch of the last aborted write that changes keys.
    aborted: Option<(u64, u64)>,
    /// The writes that change the span.
    splits_and_merges: VecDeque<WriteId>,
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
        let Some(Preamble { write, resolution, split_or_merge }) = preamble else { return };
        if split_or_merge.is_some() {
            self.splits_and_merges.push_back(id);
        }
        // broken IgnoresResolutions: let resolution = Decisions::default();
        self.decide(&resolution);
        // The log has these decisions now, so no later resolution record needs to repeat them.
        if let Some(last) = resolution.last()
            && last > self.recorded
        {
            self.recorded = last;
            self.unrecorded = self.unrecorded.beyond(last);
        }
        if let Some(summary) = write {
            self.undecided.push_back((id, summary));
        }
    }

    /// Takes the decisions from a state of the sequencer.
    pub(super) fn learn(&mut self, row: &RangeRow) {
        let mut unrecorded = std::mem::take(&mut self.unrecorded);
        let known = unrecorded.last().unwrap_or(self.recorded);
        // A replica that receives no entries must not collect decisions for ever.
        if known < self.committed {
            unrecorded.append(row.unrecorded.beyond(known));
        }
        self.decide(&unrecorded);
        self.unrecorded = unrecorded;
    }

    /// Takes the decisions about the next undecided writes, up to the first one that the list lacks.
    pub(super) fn decide(&mut self, decisions: &Decisions) {
        while let Some((id, summary)) = self.undecided.front()
            && let Some(decision) = decisions.get(*id)
        {
            if summary.changes_keys {
                match decision {
                    Decision::After(base) => self.revision = base.0.saturating_add(1),
                    Decision::Aborted => self.aborted = Some((id.term, summary.epoch)),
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
    pub(super) fn is_split_or_merge(&self, id: WriteId) -> bool {
        self.splits_and_merges.front() == Some(&id)
            && self
                .decided
                .front()
                .is_some_and(|&(first, decision)| first == id && decision != Decision::Aborted)
    }

    /// The replica applies an entry. Returns its decision if it is a write.
    pub(super) fn apply(&mut self, id: WriteId) -> Option<Decision> {
        assert!(
            self.first_undecided().is_none_or(|first| id < first),
            "W7: a write waits for its decision"
        );
        self.committed = self.committed.max(id);
        self.splits_and_merges.retain(|&later| later > id);
        match self.decided.front() {
            Some(&(first, decision)) if first == id => {
                self.decided.pop_front();
                Some(decision)
            }
            _ => None,
        }
    }

    /// The first undecided write run after `sent`, for the sequencer.
    pub(super) fn write_run_after(&self, sent: WriteId) -> Option<ReportedWrite> {
        let first = self.undecided.partition_point(|(id, _)| *id <= sent);
        let (id, summary) = self.undecided.get(first)?.clone();
        let mut write_run = ReportedWrite {
            id,
            follows_aborted: self.aborted == Some((id.term, summary.epoch)),
            previous: first.checked_sub(1).map(|at| self.undecided[at].0),
            summary,
            more: 0,
        };
        for (id, summary) in self.undecided.range(first + 1..) {
            if !write_run.extend(*id, summary) {
                break;
            }
        }
        Some(write_run)
    }

    /// A resolution record that aborts all undecided writes.
    pub(super) fn abort_all(&self) -> Decisions {
        let mut resolution = self.unrecorded.before(self.first_undecided().unwrap_or_default());
        for (id, _) in &self.undecided {
            resolution.push(*id, Decision::Aborted);
        }
        resolution
    }
}
