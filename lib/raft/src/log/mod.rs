//! A replica's view of its log.
//!
//! The driver stores the log. This module keeps what the protocol needs in memory: the terms of all entries
//! ([`TermRuns`]), the most recent entries, and these indexes, all inclusive:
//!
//! | index | meaning |
//! |---|---|
//! | `truncated` | the entry before the first one that the log still contains |
//! | `applied` | the application has applied the log up to here |
//! | `delivered` | the application has received the log up to here |
//! | `committed` | the log is committed up to here |
//! | `durable` | the log is on this replica's disk up to here |
//! | `handed_out` | the driver has received the entries up to here, to write them to disk |
//! | `last` | the last entry |
//!
//! ```text
//!   truncated <= applied <= delivered <= committed <= last
//!   durable <= handed_out <= last
//! ```
//!
//! `committed` can be greater than `durable`, because a quorum of other replicas is sufficient. After a snapshot was
//! accepted, `durable` is less than `truncated` until the snapshot is on disk.
//!
//! The entries in memory always end with `last`, and include all entries that are not durable or not committed. Older
//! entries are a cache, which is limited by `Config::recent_bytes_max`. Entries that are no longer in memory must be
//! fetched from the driver.

mod terms;

use std::collections::VecDeque;

use crate::error::RestoreError;
use crate::types::{Entry, LogIndex, LogPosition, Restored, Term};

pub(crate) use terms::TermRuns;

/// The log of one replica. The module's introduction explains the indexes.
#[derive(Debug)]
pub(crate) struct Log {
    terms: TermRuns,
    /// The most recent entries.
    tail: VecDeque<Entry>,
    tail_bytes: usize,
    handed_out: LogIndex,
    durable: LogIndex,
    committed: LogIndex,
    delivered: LogIndex,
    applied: LogIndex,
}

impl Log {
    /// The order of the indexes, and which entries are in memory.
    pub(crate) fn assert_invariants(&self) {
        let last = self.last_index();
        assert!(self.truncated().index <= self.applied, "only applied entries are truncated");
        assert!(self.applied <= self.delivered, "only delivered entries are applied");
        assert!(self.delivered <= self.committed, "only committed entries are delivered");
        assert!(self.committed <= last, "the log contains all committed entries");
        assert!(self.durable <= self.handed_out, "only written entries are durable");
        assert!(self.handed_out <= last, "removed entries do not count as written");
        let before_recent = self.last_before_recent();
        assert!(before_recent <= self.handed_out, "an entry is in memory until it is written");
        assert_eq!(offset(before_recent, last), self.tail.len(), "the last entries are in memory");
        assert!(
            self.tail_bytes == 0 || !self.tail.is_empty(),
            "only entries in memory are counted"
        );
    }

    /// The log after a restart. All of its entries are durable.
    ///
    /// # Errors
    /// If `restored` is inconsistent.
    pub(crate) fn restore(restored: Restored) -> Result<Self, RestoreError> {
        let Restored { hard_state, truncated, terms, last_index: last, applied, entries, .. } =
            restored;
        if truncated.index > applied || applied > last {
            return Err(RestoreError::Bounds { truncated: truncated.index, applied, last });
        }
        if hard_state.commit > last {
            return Err(RestoreError::CommittedLost { commit: hard_state.commit, last });
        }
        let terms = TermRuns::restore(truncated, terms, last).map_err(RestoreError::Terms)?;
        let last_term = terms.last().term;
        if last_term > hard_state.term {
            return Err(RestoreError::VoteLost { log: last_term, stored: hard_state.term });
        }
        let mut expected = last;
        for entry in entries.iter().rev() {
            let known = entry.index > truncated.index && terms.holds(entry.position());
            if entry.index != expected || !known {
                return Err(RestoreError::Entries(entry.index));
            }
            expected = expected.prev().unwrap_or_default();
        }
        let tail_bytes = entries.iter().map(Entry::size_bytes).sum();
        Ok(Self {
            terms,
            tail: entries.into(),
            tail_bytes,
            handed_out: last,
            durable: last,
            committed: hard_state.commit.max(applied),
            delivered: applied,
            applied,
        })
    }

    pub(crate) fn truncated(&self) -> LogPosition {
        self.terms.truncated()
    }

    pub(crate) fn last(&self) -> LogPosition {
        self.terms.last()
    }

    pub(crate) fn last_index(&self) -> LogIndex {
        self.terms.last_index()
    }

    pub(crate) fn term(&self, index: LogIndex) -> Option<Term> {
        self.terms.term(index)
    }

    pub(crate) fn holds(&self, position: LogPosition) -> bool {
        self.terms.holds(position)
    }

    pub(crate) fn latest_not_after(&self, bound: LogPosition) -> Option<LogPosition> {
        self.terms.latest_not_after(bound)
    }

    pub(crate) fn durable(&self) -> LogIndex {
        self.durable
    }

    pub(crate) fn committed(&self) -> LogIndex {
        self.committed
    }

    /// The last committed entry. Peers compare its term with their own logs.
    pub(crate) fn committed_position(&self) -> LogPosition {
        let term = self.terms.term(self.committed).expect("the log contains the commit index");
        LogPosition { index: self.committed, term }
    }

    pub(crate) fn delivered(&self) -> LogIndex {
        self.delivered
    }

    pub(crate) fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Appends entries, and shows each to `inspect`. Moving them all at once is much faster than one by one.
    pub(crate) fn append(
        &mut self,
        entries: impl IntoIterator<Item = Entry>,
        mut inspect: impl FnMut(&Entry),
    ) {
        let before = self.tail.len();
        self.tail.extend(entries);
        for entry in self.tail.range(before..) {
            assert_eq!(entry.index, self.terms.last_index().next(), "indexes are consecutive");
            self.terms.push(entry.term);
            self.tail_bytes += entry.size_bytes();
            inspect(entry);
        }
    }

    /// Removes the entries from `first` on, because they conflict with the leader's log.
    pub(crate) fn cut_from(&mut self, first: LogIndex) {
        assert!(first > self.committed, "committed entries are never removed");
        self.terms.cut_from(first);
        while self.tail.back().is_some_and(|entry| entry.index >= first) {
            self.tail_bytes -= self.tail.pop_back().map_or(0, |entry| entry.size_bytes());
        }
        let last = self.last_index();
        self.handed_out = self.handed_out.min(last);
        self.durable = self.durable.min(last);
    }

    /// Replaces the whole log by a snapshot that ends at `position`.
    pub(crate) fn reset(&mut self, position: LogPosition) {
        assert!(position.index > self.committed, "a snapshot includes more than the commit index");
        self.terms = TermRuns::starting_after(position);
        self.tail.clear();
        self.tail_bytes = 0;
        self.handed_out = position.index;
        // No part of the new log is durable before the snapshot is.
        self.durable = self.durable.min(self.committed);
        self.committed = position.index;
        self.delivered = position.index;
        self.applied = position.index;
    }

    /// Removes the entries up to and including `position`.
    pub(crate) fn truncate_to(&mut self, position: LogPosition) {
        if position.index <= self.truncated().index {
            return;
        }
        assert!(position.index <= self.applied, "{position} was truncated before it was applied");
        assert!(position.index <= self.durable, "{position} was truncated before it was durable");
        self.terms.truncate_to(position);
        while self.tail.front().is_some_and(|entry| entry.index <= position.index) {
            self.pop_front();
        }
    }

    pub(crate) fn commit_to(&mut self, index: LogIndex) {
        assert!(index <= self.last_index(), "the log contains all committed entries");
        assert!(index >= self.committed, "the commit index never decreases");
        self.committed = index;
    }

    pub(crate) fn durable_to(&mut self, index: LogIndex) {
        assert!(index <= self.handed_out, "{index} was durable before it was written");
        self.durable = self.durable.max(index);
    }

    pub(crate) fn delivered_to(&mut self, index: LogIndex) {
        assert!(
            self.delivered <= index && index <= self.committed,
            "{index} was delivered before it was committed"
        );
        self.delivered = index;
    }

    pub(crate) fn applied_to(&mut self, index: LogIndex) {
        assert!(index <= self.delivered, "{index} was applied before it was delivered");
        self.applied = self.applied.max(index);
    }

    /// Returns the next entries for the driver to write: as many as `bytes_max` allows, but at least one if there are
    /// any.
    pub(crate) fn hand_out(&mut self, bytes_max: usize) -> Vec<Entry> {
        let first = self.handed_out.next();
        let entries = self.recent(first, self.last_index(), bytes_max).unwrap_or_default();
        self.handed_out = entries.last().map_or(self.handed_out, |entry| entry.index);
        entries
    }

    /// The last entry that the driver has written or is writing.
    pub(crate) fn handed_out(&self) -> LogIndex {
        self.handed_out
    }

    /// The entries `first..=last`: as many as `bytes_max` allows, but at least one. Returns `None` if the first one is
    /// not in memory.
    pub(crate) fn recent(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Option<Vec<Entry>> {
        let start = self.tail.front()?.index;
        if first < start || first > last {
            return None;
        }
        let from = offset(start, first);
        let upto = offset(start, last.min(self.last_index())) + 1;
        let mut count = upto - from;
        if self.tail_bytes > bytes_max {
            let mut bytes = 0usize;
            let exceeds = |entry: &Entry| {
                bytes = bytes.saturating_add(entry.size_bytes());
                bytes > bytes_max
            };
            count = self.tail.range(from..upto).position(exceeds).map_or(count, |fit| fit.max(1));
        }
        Some(self.tail.range(from..from + count).cloned().collect())
    }

    /// The last entry that is not in memory.
    pub(crate) fn last_before_recent(&self) -> LogIndex {
        match self.tail.front() {
            Some(first) => first.index.prev().unwrap_or_default(),
            None => self.last_index(),
        }
    }

    /// Removes old entries from memory until at most `bytes_max` remain. Keeps entries that are not durable or not
    /// committed.
    pub(crate) fn evict(&mut self, bytes_max: usize) {
        let keep_after = self.durable.min(self.committed);
        while self.tail_bytes > bytes_max
            && self.tail.front().is_some_and(|entry| entry.index <= keep_after)
        {
            self.pop_front();
        }
    }

    /// Removes the entries up to `last` from memory, as far as they are applied and durable.
    pub(crate) fn evict_up_to(&mut self, last: LogIndex) {
        let last = last.min(self.applied).min(self.durable);
        while self.tail.front().is_some_and(|entry| entry.index <= last) {
            self.pop_front();
        }
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.tail.shrink_to_fit();
        self.terms.shrink();
    }

    fn pop_front(&mut self) {
        self.tail_bytes -= self.tail.pop_front().map_or(0, |entry| entry.size_bytes());
    }

    /// The size of the entries in memory, in bytes.
    pub(crate) fn tail_bytes(&self) -> usize {
        self.tail_bytes
    }
}

fn offset(start: LogIndex, index: LogIndex) -> usize {
    usize::try_from(index.0 - start.0).expect("the difference is a number of entries in memory")
}
