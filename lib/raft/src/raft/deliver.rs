//! Passes committed entries to the application, in log order and once each.
//!
//! Two limits apply: the size of the entries in one [`Ready`](crate::Ready), and the size of all entries that the
//! application has received but not yet applied. Entries that are no longer in memory are first read from the stored
//! log.

use std::collections::VecDeque;

use crate::error::Stopped;
use crate::types::{Entry, FetchId, FetchRequest, LogIndex, Payload};

use super::{Raft, Role};

#[derive(Debug, Default)]
pub(super) struct Delivery {
    /// The batches that are delivered and not applied: the last entry and the size in bytes of each.
    applying: VecDeque<(LogIndex, usize)>,
    applying_bytes: usize,
    /// A read of the stored log that is in progress.
    fetch: Option<FetchId>,
    /// The entries that such a read returned.
    fetched: Vec<Entry>,
    /// Whether the next batch may exceed the limit.
    reads_ahead: bool,
    /// The entries that [`Raft::remove_by_force`] has committed: those after the first index, up to the second.
    forced: Option<(LogIndex, LogIndex)>,
}

impl Delivery {
    pub(super) fn is_waiting_for(&self, fetch: FetchId) -> bool {
        self.fetch == Some(fetch)
    }

    fn add(&mut self, last: LogIndex, bytes: usize) {
        self.applying.push_back((last, bytes));
        self.applying_bytes += bytes;
        self.reads_ahead = false;
    }

    fn applied_to(&mut self, index: LogIndex) {
        self.reads_ahead = false;
        while self.applying.front().is_some_and(|&(last, _)| last <= index) {
            self.applying_bytes -= self.applying.pop_front().map_or(0, |(_, bytes)| bytes);
        }
    }

    /// Frees unused memory.
    pub(super) fn shrink(&mut self) {
        self.applying.shrink_to_fit();
    }
}

impl Raft {
    /// See [`Hosted::read_ahead`](crate::multi::Hosted::read_ahead).
    pub(crate) fn read_ahead(&mut self) {
        (self.delivery.reads_ahead, self.is_changed) = (true, true);
    }

    /// Commits the whole log without a quorum.
    pub(super) fn commit_by_force(&mut self) {
        self.delivery.forced = Some((self.deliverable(), self.log.last_index()));
        self.log.commit_to(self.log.last_index());
    }

    /// The last entry that no crash can take back.
    ///
    /// A quorum has stored a committed entry, unless it was committed by force. Then only this replica's write makes it final: after a
    /// crash before that, the next attempt puts other entries at the same positions.
    fn deliverable(&self) -> LogIndex {
        match self.delivery.forced {
            Some((before, last)) if self.log.durable() < last => before,
            _ => self.log.committed(),
        }
    }

    /// Delivers the next committed entries, if the application can take more.
    pub(super) fn deliver(&mut self) {
        let applying_bytes =
            if self.delivery.reads_ahead { 0 } else { self.delivery.applying_bytes };
        let applying_max = self.config.applying_bytes_max;
        let is_full = applying_bytes >= applying_max && !self.delivery.applying.is_empty();
        if is_full || self.log.delivered() == self.deliverable() {
            return;
        }
        let free_bytes = applying_max.saturating_sub(applying_bytes);
        let Some(entries) = self.next_committed(self.config.committed_bytes_max.min(free_bytes))
        else {
            return;
        };
        let Some(last) = entries.last().map(|entry| entry.index) else { return };
        self.log.delivered_to(last);
        self.delivery.add(last, entries.iter().map(Entry::size_bytes).sum());
        for entry in &entries {
            if let Role::Leader(leader) = &mut self.role {
                leader.on_delivered(entry);
            }
            if let Payload::Membership(change) = &entry.payload {
                self.apply_change(entry.index, change);
            }
        }
        assert!(self.out.committed.is_empty(), "a `Ready` contains one batch of committed entries");
        self.out.committed = entries;
    }

    /// The committed entries after the last delivered one. Returns `None` if they must be read from the stored log
    /// first.
    fn next_committed(&mut self, bytes_max: usize) -> Option<Vec<Entry>> {
        let first = self.log.delivered().next();
        let entries = match self.log.recent(first, self.deliverable(), bytes_max) {
            Some(entries) => entries,
            None if !self.delivery.fetched.is_empty() => std::mem::take(&mut self.delivery.fetched),
            None => {
                self.fetch_for_delivery();
                return None;
            }
        };
        assert_eq!(Some(first), entries.first().map(|entry| entry.index), "there is no gap");
        Some(entries)
    }

    fn fetch_for_delivery(&mut self) {
        if self.delivery.fetch.is_some() {
            return;
        }
        assert!(
            self.log.delivered() < self.log.durable(),
            "only durable entries are read from the disk"
        );
        let id = self.next_fetch;
        self.next_fetch = FetchId(id.0 + 1);
        self.delivery.fetch = Some(id);
        let last = self.deliverable().min(self.log.last_before_recent());
        self.out.fetch.push(FetchRequest {
            id,
            peer: None,
            first: self.log.delivered().next(),
            last,
            bytes_max: self.config.committed_bytes_max,
        });
    }

    /// Checks the entries that the driver has read from the stored log.
    ///
    /// # Errors
    /// If entries are missing or different. The log is only truncated up to the applied index, so it must contain them.
    pub(super) fn on_fetched_for_delivery(&mut self, entries: Vec<Entry>) -> Result<(), Stopped> {
        self.delivery.fetch = None;
        let first = self.log.delivered().next();
        if entries.is_empty() {
            return Err(Stopped::LogCorrupt { index: first });
        }
        let mut expected = first;
        for entry in &entries {
            let is_committed = expected <= self.log.committed();
            if entry.index != expected || !is_committed || !self.log.holds(entry.position()) {
                return Err(Stopped::LogCorrupt { index: expected });
            }
            expected = expected.next();
        }
        self.delivery.fetched = entries;
        Ok(())
    }

    pub(super) fn on_applied(&mut self, index: LogIndex) {
        self.log.applied_to(index);
        self.delivery.applied_to(index);
    }
}
