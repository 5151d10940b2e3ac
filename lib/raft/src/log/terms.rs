//! The terms of all entries in a log, stored as runs.
//!
//! The protocol often needs the term of an entry: to check whether two logs match, or to find the last entry where they
//! can match. Reading the entry from disk would be slow. Terms never decrease along a log, so a log of millions of
//! entries consists of a few runs with the same term, one for each leader. The runs of the whole log fit in memory.

use std::collections::VecDeque;

use crate::types::{LogIndex, LogPosition, Term};

/// The bounds of a log, and the terms of its entries.
///
/// INVARIANT: A run is the first index of a term, and the term. It ends before the next run, or with `last`. Both the
/// indexes and the terms of `runs` are strictly ascending. The first run begins at `truncated.index + 1`. There are no
/// runs if and only if the log is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TermRuns {
    truncated: LogPosition,
    runs: VecDeque<(LogIndex, Term)>,
    last: LogIndex,
}

impl TermRuns {
    /// An empty log that starts after `truncated`.
    pub(crate) fn starting_after(truncated: LogPosition) -> Self {
        Self { truncated, runs: VecDeque::new(), last: truncated.index }
    }

    /// The log after a restart.
    ///
    /// # Errors
    /// The index at which the runs violate the invariant.
    pub(crate) fn restore(
        truncated: LogPosition,
        runs: Vec<(LogIndex, Term)>,
        last: LogIndex,
    ) -> Result<Self, LogIndex> {
        if runs.is_empty() {
            if last != truncated.index {
                return Err(last);
            }
            return Ok(Self::starting_after(truncated));
        }
        if runs[0].0 != truncated.index.next() || runs[0].1 < truncated.term {
            return Err(runs[0].0);
        }
        if let Some(broken) = runs.windows(2).find(|w| w[0].0 >= w[1].0 || w[0].1 >= w[1].1) {
            return Err(broken[1].0);
        }
        match runs.last() {
            Some(&(first, _)) if first > last => Err(first),
            _ => Ok(Self { truncated, runs: runs.into(), last }),
        }
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.runs.shrink_to_fit();
    }

    pub(crate) fn truncated(&self) -> LogPosition {
        self.truncated
    }

    pub(crate) fn last_index(&self) -> LogIndex {
        self.last
    }

    pub(crate) fn last(&self) -> LogPosition {
        let term = self.runs.back().map_or(self.truncated.term, |&(_, term)| term);
        LogPosition { index: self.last, term }
    }

    /// The term of the entry at `index`, or `None` if the log does not contain it. The position before the first entry,
    /// `truncated`, counts as part of the log.
    pub(crate) fn term(&self, index: LogIndex) -> Option<Term> {
        if index > self.last || index < self.truncated.index {
            return None;
        }
        // Most calls are for an entry of the latest term.
        match self.runs.back() {
            Some(&(first, term)) if index >= first => return Some(term),
            _ => {}
        }
        if index == self.truncated.index {
            return Some(self.truncated.term);
        }
        let run = self.runs.partition_point(|&(first, _)| first <= index) - 1;
        Some(self.runs[run].1)
    }

    /// Whether the log contains this entry. If it does, it is identical up to there to every other log that contains it
    /// (Log Matching, Raft §5.3).
    pub(crate) fn holds(&self, position: LogPosition) -> bool {
        self.term(position.index) == Some(position.term)
    }

    /// The last position in this log whose index and term are both not after those of `bound`. Returns `None` if it was
    /// truncated.
    ///
    /// This is where two logs can still match after a rejected append. Suppose that the other log contains `bound` and
    /// this log does not. Then they differ from `bound` on, and before it the other log has no term after that of
    /// `bound`. So they cannot match after the returned position.
    pub(crate) fn latest_not_after(&self, bound: LogPosition) -> Option<LogPosition> {
        let index = bound.index.min(self.last);
        let term = self.term(index)?;
        if term <= bound.term {
            return Some(LogPosition { index, term });
        }
        if index == self.truncated.index {
            return None;
        }
        // The wanted position ends the run before the first run with a later term than the bound.
        let above = self.runs.partition_point(|&(_, term)| term <= bound.term);
        let end = self.runs[above].0.prev()?;
        let term = self.term(end)?;
        (term <= bound.term).then_some(LogPosition { index: end, term })
    }

    /// Appends an entry of `term`.
    pub(crate) fn push(&mut self, term: Term) {
        assert!(term >= self.last().term, "terms never decrease along a log");
        self.last = self.last.next();
        if self.runs.back().is_none_or(|&(_, latest)| latest < term) {
            self.runs.push_back((self.last, term));
        }
    }

    /// Removes the entries from `first` on.
    pub(crate) fn cut_from(&mut self, first: LogIndex) {
        assert!(first > self.truncated.index, "{first} is already truncated");
        while self.runs.back().is_some_and(|&(start, _)| start >= first) {
            self.runs.pop_back();
        }
        self.last = self.last.min(first.prev().unwrap_or_default());
    }

    /// Removes the entries up to and including `position`.
    ///
    /// # Panics
    /// If the log does not contain `position`.
    pub(crate) fn truncate_to(&mut self, position: LogPosition) {
        assert!(self.holds(position), "the log does not contain {position}");
        while self.runs.get(1).is_some_and(|&(start, _)| start <= position.index.next()) {
            self.runs.pop_front();
        }
        if position.index == self.last {
            self.runs.clear();
        } else if let Some(first) = self.runs.front_mut() {
            first.0 = position.index.next();
        }
        self.truncated = position;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The runs of a log whose entries, from index 1 on, have these terms.
    fn runs_of(terms: &[u64]) -> TermRuns {
        let mut runs = TermRuns::starting_after(LogPosition::ORIGIN);
        for &term in terms {
            runs.push(Term(term));
        }
        runs
    }

    /// Compares all results with those of a search through the terms of the single entries.
    fn check_against(runs: &TermRuns, truncated: usize, terms: &[u64]) {
        let last = terms.len();
        let at = |n: usize| if n == 0 { Term::ZERO } else { Term(terms[n - 1]) };
        for n in 0..last + 3 {
            let expected = (truncated..=last).contains(&n).then(|| at(n));
            assert_eq!(expected, runs.term(LogIndex(n as u64)), "term of {n} in {runs:?}");
        }
        assert_eq!(LogPosition { index: LogIndex(last as u64), term: at(last) }, runs.last());
        for index in 0..last + 2 {
            for term in 0..6 {
                let expected = (0..=index.min(last))
                    .rev()
                    .find(|&n| at(n) <= Term(term))
                    .filter(|&n| n >= truncated)
                    .map(|n| LogPosition { index: LogIndex(n as u64), term: at(n) });
                let bound = LogPosition::new(index as u64, term);
                assert_eq!(expected, runs.latest_not_after(bound), "{bound} in {runs:?}");
            }
        }
    }

    #[test]
    fn runs_give_the_same_results_as_single_entries_for_every_small_log() {
        for code in 0..4u32.pow(5) {
            let terms: Vec<u64> = (0..5).map(|n| u64::from(code / 4u32.pow(n) % 4) + 1).collect();
            if terms.windows(2).any(|w| w[0] > w[1]) {
                continue;
            }
            let runs = runs_of(&terms);
            check_against(&runs, 0, &terms);
            for cut in 0..=5usize {
                let position = LogPosition {
                    index: LogIndex(cut as u64),
                    term: runs.term(LogIndex(cut as u64)).unwrap(),
                };
                let mut shorter = runs.clone();
                shorter.truncate_to(position);
                check_against(&shorter, cut, &terms);
                for first in cut + 1..=5 {
                    let mut cut_off = shorter.clone();
                    cut_off.cut_from(LogIndex(first as u64));
                    check_against(&cut_off, cut, &terms[..first - 1]);
                    let again =
                        TermRuns::restore(position, cut_off.runs.clone().into(), cut_off.last);
                    assert_eq!(Ok(cut_off), again);
                }
            }
        }
    }

    #[test]
    fn inconsistent_runs_are_rejected() {
        let at = |index, term| (LogIndex(index), Term(term));
        let restore = |runs: &[_], last| {
            TermRuns::restore(LogPosition::new(4, 2), runs.to_vec(), LogIndex(last))
        };
        assert!(restore(&[at(5, 2), at(7, 3)], 9).is_ok());
        assert!(restore(&[], 4).is_ok());
        assert_eq!(Err(LogIndex(9)), restore(&[], 9), "entries without a term");
        assert_eq!(Err(LogIndex(6)), restore(&[at(6, 2)], 9), "a gap");
        assert_eq!(
            Err(LogIndex(5)),
            restore(&[at(5, 1)], 9),
            "a term before that of the truncated entry"
        );
        assert_eq!(Err(LogIndex(7)), restore(&[at(5, 3), at(7, 3)], 9), "terms do not ascend");
        assert_eq!(Err(LogIndex(5)), restore(&[at(5, 2), at(5, 3)], 9), "indexes do not ascend");
        assert_eq!(Err(LogIndex(7)), restore(&[at(5, 2), at(7, 3)], 6), "a run after the end");
    }
}
