//! The decisions of the sequencer about the writes of one data range.
//!
//! Consecutive writes usually get consecutive revisions, so the list stores write runs. For example, "the 3 writes from index 7 of
//! term 2 on have the revisions from 41 on" is one write run.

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

/// The sequencer's result for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// It has no effect, and its response is invalid.
    Aborted,
    /// It takes effect directly after this revision. If it changes keys, it gets the next revision.
    After(Revision),
}

/// The value of [`WriteRun::after`] for aborted writes. No revision is that low.
const ABORTED: i64 = 0;

/// The decisions about consecutive entries of one term.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct WriteRun {
    #[prost(message, required, tag = "1")]
    first: WriteId,
    /// The number of writes after the first.
    #[prost(uint32, tag = "2")]
    more: u32,
    /// The revision before the first write, or [`ABORTED`].
    #[prost(int64, tag = "3")]
    after: i64,
    /// Whether the revision increases with each write.
    #[prost(bool, tag = "4")]
    increases: bool,
}

impl WriteRun {
    fn last(&self) -> WriteId {
        WriteId { index: self.first.index.saturating_add(self.more.into()), ..self.first }
    }

    /// The revision before the write with this index.
    fn after_at(&self, index: u64) -> i64 {
        self.after.saturating_add_unsigned((index - self.first.index) * u64::from(self.increases))
    }

    /// The part of this write run after the write `id`, or `None` if nothing follows that write.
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
    write_runs: Vec<WriteRun>,
}

impl Decisions {
    /// The last write in the list.
    #[must_use]
    pub fn last(&self) -> Option<WriteId> {
        self.write_runs.last().map(WriteRun::last)
    }

    /// The decision about a write, if the list has it.
    #[must_use]
    pub fn get(&self, id: WriteId) -> Option<Decision> {
        let write_run = self
            .write_runs
            .get(self.write_runs.partition_point(|write_run| write_run.last() < id))?;
        if !(write_run.first..=write_run.last()).contains(&id) {
            None
        } else if write_run.after <= ABORTED {
            Some(Decision::Aborted)
        } else {
            Some(Decision::After(Revision(write_run.after_at(id.index))))
        }
    }

    /// Adds the decision about a write that follows all others.
    pub fn push(&mut self, id: WriteId, decision: Decision) {
        let after = match decision {
            Decision::Aborted => ABORTED,
            Decision::After(revision) => revision.0,
        };
        if let Some(write_run) = self.write_runs.last_mut()
            && write_run.first.term == id.term
            && write_run.last().index.checked_add(1) == Some(id.index)
            && write_run.more < u32::MAX
        {
            // The second write of a write run determines whether its revisions increase.
            if write_run.more == 0 && write_run.after > ABORTED && after > write_run.after {
                write_run.increases = true;
            }
            if write_run.after_at(id.index) == after {
                write_run.more += 1;
                return;
            }
        }
        self.write_runs.push(WriteRun { first: id, more: 0, after, increases: false });
    }

    /// Adds the decisions about a write and `more` entries after it. If they `change_keys`, they get consecutive revisions.
    pub(super) fn push_write_run(
        &mut self,
        first: WriteId,
        more: u32,
        decision: Decision,
        change_keys: bool,
    ) {
        if more == 0 {
            return self.push(first, decision);
        }
        self.write_runs.push(match decision {
            Decision::Aborted => WriteRun { first, more, after: ABORTED, increases: false },
            Decision::After(base) => {
                WriteRun { first, more, after: base.0, increases: change_keys }
            }
        });
    }

    /// Adds decisions that follow all others.
    pub(super) fn append(&mut self, later: Self) {
        self.write_runs.extend(later.write_runs);
    }

    /// The decisions before a write that is not in the list.
    pub(super) fn before(&self, id: WriteId) -> Self {
        Self {
            write_runs: self
                .write_runs
                .iter()
                .copied()
                .filter(|write_run| write_run.last() < id)
                .collect(),
        }
    }

    /// The decisions about the writes after `id`.
    #[must_use]
    pub fn beyond(&self, id: WriteId) -> Self {
        let first = self.write_runs.partition_point(|write_run| write_run.last() <= id);
        Self {
            write_runs: self.write_runs[first..]
                .iter()
                .filter_map(|write_run| write_run.beyond(id))
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_runs_return_what_was_pushed() {
        let decision =
            |after| if after == 0 { Decision::Aborted } else { Decision::After(Revision(after)) };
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
    fn a_thousand_puts_are_one_write_run() {
        let mut list = Decisions::default();
        (1..1000).for_each(|index| {
            list.push(WriteId { term: 1, index }, Decision::After(Revision(index.cast_signed())))
        });
        assert_eq!(list.write_runs.len(), 1);
    }
}
