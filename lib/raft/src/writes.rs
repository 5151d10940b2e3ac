//! The writes in progress, and what is durable when they complete.
//!
//! Writes complete in order. But a later write can remove entries of an earlier one from the log. When the earlier
//! write completes, these entries are not durable, even if the log contains the same entries again:
//!
//! 1. Write 1 contains the entries 5 to 7 of term 2.
//! 2. A leader of term 3 replaces entry 6 (write 2). Entry 7 is removed.
//! 3. A leader of term 4, whose log still has the entries 6 and 7 of term 2, replaces entry 6 again (write 3).
//! 4. Write 1 completes. The log contains entry 7 of term 2, and so did write 1. But write 2 will remove it from the
//!    disk before write 3 restores it. A crash between the two would lose it.
//!
//! So it is not sufficient to compare terms when a write completes. Instead, each write stores the last of its entries
//! that was never removed from the log since.

use std::collections::VecDeque;
use std::time::Duration;

use crate::types::{HardState, LogIndex, ReplicaId, Term, WriteToken};

/// A write in progress.
#[derive(Debug)]
struct Write {
    token: WriteToken,
    begun_at: Duration,
    /// The log is durable up to this entry when the write completes. `None` if the write does not change the log.
    entries_to: Option<LogIndex>,
    /// The size of its entries, in bytes.
    bytes: usize,
    /// The term and vote on disk after this write.
    ballot: (Term, Option<ReplicaId>),
}

/// All writes in progress, and the hard state on disk.
#[derive(Debug)]
pub(crate) struct Writes {
    next: WriteToken,
    in_progress: VecDeque<Write>,
    /// The hard state after the latest write, whether it is complete or not.
    hard_state: HardState,
    /// The term and vote on disk.
    durable_ballot: (Term, Option<ReplicaId>),
}

impl Writes {
    pub(crate) fn new(hard_state: HardState) -> Self {
        Self {
            next: WriteToken(1),
            in_progress: VecDeque::new(),
            hard_state,
            durable_ballot: (hard_state.term, hard_state.vote),
        }
    }

    /// The hard state after the latest write, whether it is complete or not.
    pub(crate) fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// Whether this term and vote are on disk now.
    pub(crate) fn is_durable(&self, term: Term, vote: Option<ReplicaId>) -> bool {
        self.durable_ballot == (term, vote)
    }

    /// Whether this term or a later one is on disk.
    pub(crate) fn is_term_durable(&self, term: Term) -> bool {
        self.durable_ballot.0 >= term
    }

    /// The time at which the oldest write in progress began.
    pub(crate) fn oldest_begun_at(&self) -> Option<Duration> {
        self.in_progress.front().map(|write| write.begun_at)
    }

    /// The size of all entries in unfinished writes, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.in_progress.iter().map(|write| write.bytes).sum()
    }

    /// Adds a write, and returns its token.
    pub(crate) fn begin(
        &mut self,
        now: Duration,
        hard_state: Option<HardState>,
        entries_to: Option<LogIndex>,
        bytes: usize,
    ) -> WriteToken {
        let token = self.next;
        self.next = WriteToken(token.0 + 1);
        if let Some(new) = hard_state {
            let old = self.hard_state;
            assert!(new.term >= old.term, "the stored term never decreases");
            assert!(new.commit >= old.commit, "the stored commit index never decreases");
            let keeps_vote = old.vote.is_none() || new.vote == old.vote;
            assert!(keeps_vote || new.term > old.term, "a stored vote never changes in its term");
        }
        self.hard_state = hard_state.unwrap_or(self.hard_state);
        let ballot = (self.hard_state.term, self.hard_state.vote);
        self.in_progress.push_back(Write { token, begun_at: now, entries_to, bytes, ballot });
        token
    }

    /// The entries from `first` on were removed from the log.
    pub(crate) fn cut_from(&mut self, first: LogIndex) {
        let last = first.prev().unwrap_or_default();
        for write in &mut self.in_progress {
            write.entries_to = write.entries_to.map(|to| to.min(last));
        }
    }

    /// A snapshot replaced the whole log.
    pub(crate) fn reset(&mut self) {
        for write in &mut self.in_progress {
            write.entries_to = None;
        }
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.in_progress.shrink_to_fit();
    }

    /// This write and all earlier ones are complete. Returns the last entry that is durable because of them, if any.
    ///
    /// # Panics
    /// If there was no write with this token.
    pub(crate) fn complete(&mut self, token: WriteToken) -> Option<LogIndex> {
        assert!(token < self.next, "a write completed that was never begun");
        let mut durable_to = None;
        while self.in_progress.front().is_some_and(|write| write.token <= token) {
            if let Some(write) = self.in_progress.pop_front() {
                durable_to = durable_to.max(write.entries_to);
                assert!(write.ballot.0 >= self.durable_ballot.0, "writes complete in order");
                self.durable_ballot = write.ballot;
            }
        }
        durable_to
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn writes() -> Writes {
        Writes::new(HardState::default())
    }

    #[test]
    fn a_completion_includes_all_earlier_writes() {
        let mut writes = writes();
        let first = writes.begin(Duration::ZERO, None, Some(LogIndex(3)), 9);
        let barrier = writes.begin(Duration::ZERO, None, None, 0);
        let ballot = HardState { term: Term(2), ..HardState::default() };
        let last = writes.begin(Duration::ZERO, Some(ballot), Some(LogIndex(5)), 9);
        assert!(first < barrier && barrier < last);
        assert_eq!(Some(LogIndex(3)), writes.complete(barrier));
        assert!(!writes.is_durable(Term(2), None));
        assert_eq!(Some(LogIndex(5)), writes.complete(last));
        assert!(writes.is_durable(Term(2), None));
        assert_eq!(None, writes.complete(last), "a second completion has no effect");
    }

    #[test]
    fn an_earlier_write_does_not_make_removed_entries_durable() {
        let mut writes = writes();
        let before = writes.begin(Duration::ZERO, None, Some(LogIndex(7)), 9);
        writes.cut_from(LogIndex(6));
        let after = writes.begin(Duration::ZERO, None, Some(LogIndex(8)), 9);
        assert_eq!(Some(LogIndex(5)), writes.complete(before));
        assert_eq!(Some(LogIndex(8)), writes.complete(after));
    }

    #[test]
    #[should_panic(expected = "a write completed that was never begun")]
    fn an_unknown_write_cannot_complete() {
        writes().complete(WriteToken(1));
    }
}
