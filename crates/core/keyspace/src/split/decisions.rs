//! The decisions of the root about the writes of one data range.
//!
//! Consecutive writes usually get consecutive revisions, so the list stores runs. For example, "the 3 writes from index 7 of
//! term 2 on have the revisions from 41 on" is one run.

use mvcc::Revision;
use prost::Message;

/// The log entry of a write. Term and index together identify its content (Raft §5.3). Later writes have greater ids.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct WriteId {
    /// The term of the entry.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The index of the entry.
    #[prost(uint64, tag = "2")]
    pub index: u64,
}

impl From<mvcc::AppliedMark> for WriteId {
    fn from(mark: mvcc::AppliedMark) -> Self {
        Self { term: mark.term, index: mark.index }
    }
}

/// What becomes of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// It has no effect, and its response is invalid.
    Void,
    /// It takes effect directly after this revision. If it changes keys, it has the next one.
    After(Revision),
}

/// The value of [`Run::after`] for void writes. No revision is that low.
const VOID: i64 = 0;

/// The decisions about consecutive entries of one term.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Run {
    #[prost(message, required, tag = "1")]
    first: WriteId,
    /// The number of writes after the first.
    #[prost(uint32, tag = "2")]
    more: u32,
    /// The revision before the first write, or [`VOID`].
    #[prost(int64, tag = "3")]
    after: i64,
    /// Whether the revision increases with each write.
    #[prost(bool, tag = "4")]
    increases: bool,
}

impl Run {
    fn last(&self) -> WriteId {
        WriteId { index: self.first.index.saturating_add(self.more.into()), ..self.first }
    }

    /// The revision before the write with this index.
    fn after_at(&self, index: u64) -> i64 {
        self.after.saturating_add_unsigned((index - self.first.index) * u64::from(self.increases))
    }

    /// The rest after the write `id`.
    fn beyond(self, id: WriteId) -> Option<Self> {
        if id < self.first {
            return Some(self);
        }
        if id >= self.last() {
            return None;
        }
        let first = WriteId { index: id.index + 1, ..id };
        let more = u32::try_from(self.last().index - first.index).ok()?;
        Some(Self { first, more, after: self.after_at(first.index), ..self })
    }
}

/// Decisions in the order of their writes.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Decisions {
    #[prost(message, repeated, tag = "1")]
    runs: Vec<Run>,
}

impl Decisions {
    /// The last write in the list.
    #[must_use]
    pub fn last(&self) -> Option<WriteId> {
        self.runs.last().map(Run::last)
    }

    /// The decision about a write, if the list has it.
    #[must_use]
    pub fn get(&self, id: WriteId) -> Option<Decision> {
        let run = self.runs.get(self.runs.partition_point(|run| run.last() < id))?;
        if !(run.first..=run.last()).contains(&id) {
            None
        } else if run.after <= VOID {
            Some(Decision::Void)
        } else {
            Some(Decision::After(Revision(run.after_at(id.index))))
        }
    }

    /// Adds the decision about a write that follows all others.
    pub fn push(&mut self, id: WriteId, decision: Decision) {
        let after = match decision {
            Decision::Void => VOID,
            Decision::After(revision) => revision.0,
        };
        if let Some(run) = self.runs.last_mut()
            && run.first.term == id.term
            && run.last().index.checked_add(1) == Some(id.index)
            && run.more < u32::MAX
        {
            // The second write of a run determines whether its revisions increase.
            if run.more == 0 && run.after > VOID && after > run.after {
                run.increases = true;
            }
            if run.after_at(id.index) == after {
                run.more += 1;
                return;
            }
        }
        self.runs.push(Run { first: id, more: 0, after, increases: false });
    }

    /// Adds the decisions about a write and `more` entries after it. If they `change_keys`, each follows the revision of the previous one.
    pub(super) fn push_run(
        &mut self,
        first: WriteId,
        more: u32,
        decision: Decision,
        change_keys: bool,
    ) {
        if more == 0 {
            return self.push(first, decision);
        }
        self.runs.push(match decision {
            Decision::Void => Run { first, more, after: VOID, increases: false },
            Decision::After(base) => Run { first, more, after: base.0, increases: change_keys },
        });
    }

    /// Adds decisions that follow all others.
    pub(super) fn append(&mut self, later: Self) {
        self.runs.extend(later.runs);
    }

    /// The decisions before a write that is not in the list.
    pub(super) fn before(&self, id: WriteId) -> Self {
        Self { runs: self.runs.iter().copied().filter(|run| run.last() < id).collect() }
    }

    /// The decisions about the writes after `id`.
    #[must_use]
    pub fn beyond(&self, id: WriteId) -> Self {
        let first = self.runs.partition_point(|run| run.last() <= id);
        Self { runs: self.runs[first..].iter().filter_map(|run| run.beyond(id)).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_return_what_was_pushed() {
        let decision =
            |after| if after == 0 { Decision::Void } else { Decision::After(Revision(after)) };
        let ids = [(1, 3), (1, 4), (1, 5), (1, 6), (2, 7), (2, 9)]
            .map(|(term, index)| WriteId { term, index });
        for digits in 0..4_i64.pow(6) {
            let all: Vec<_> = (0..6).map(|at| decision(digits >> (2 * at) & 3)).collect();
            let mut list = Decisions::default();
            ids.iter().zip(&all).for_each(|(&id, &one)| list.push(id, one));
            for cut in [WriteId::default()].into_iter().chain(ids) {
                let rest = list.beyond(cut);
                assert!(
                    ids.iter()
                        .zip(&all)
                        .all(|(&id, &one)| rest.get(id) == (id > cut).then_some(one))
                );
            }
            assert_eq!(list.get(WriteId { term: 1, index: 7 }), None);
        }
    }

    #[test]
    fn a_thousand_puts_are_one_run() {
        let mut list = Decisions::default();
        (1..1000).for_each(|index| {
            list.push(WriteId { term: 1, index }, Decision::After(Revision(index.cast_signed())))
        });
        assert_eq!(list.runs.len(), 1);
    }
}
