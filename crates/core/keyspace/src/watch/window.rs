//! Collects the events of a window of history for several topics.

use std::ops::ControlFlow;

use bytes::Bytes;
use mvcc::{Change, ReadError, Revision};

use super::Limits;
use super::encode::{Encoded, EventFilter, Previous};
use super::history::{Visitor, size};
use super::hub::{Topic, WatcherKey};
use super::index::Index;
use super::work::Work;

/// The first pass keeps the events until they have this many times the size of a window.
const KEPT_WINDOWS_MAX: usize = 2;

/// The watchers of one topic, and their events.
pub(super) struct Share {
    pub(super) watchers: Vec<WatcherKey>,
    filter: EventFilter,
    /// The size of the events, even if they were not kept.
    pub(super) bytes: usize,
    pub(super) events: Vec<u8>,
}

/// What a window does with events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pass {
    /// The first pass keeps them as long as they are small.
    Keep,
    /// Then it only adds up their sizes, until the end of the revision.
    Measure,
    /// The second pass keeps them in memory that was reserved.
    Fill,
}

/// The most recent commits, in memory.
pub(super) struct Window {
    index: Index<usize>,
    pub(super) shares: Vec<Share>,
    pub(super) pass: Pass,
    pub(super) commits: usize,
    commits_max: usize,
    /// The size of the changes and of the events for all topics.
    bytes: usize,
    bytes_max: usize,
}

impl Window {
    /// The first pass, which finds the end of the window.
    pub(super) fn first(limits: &Limits, commits: usize, seed: u64) -> Self {
        Self {
            index: Index::new(seed),
            shares: Vec::new(),
            pass: Pass::Keep,
            commits: 0,
            commits_max: limits.window_commits_max.min(commits).max(1),
            bytes: 0,
            bytes_max: limits.window_bytes_max,
        }
    }

    /// The second pass, which reads up to a known end.
    pub(super) fn second(limits: &Limits, seed: u64) -> Self {
        Self { pass: Pass::Fill, ..Self::first(limits, 0, seed) }
    }

    /// Adds a topic, with space for `bytes` of events.
    pub(super) fn add(&mut self, topic: &Topic, watchers: Vec<WatcherKey>, bytes: usize) {
        self.index.insert(&topic.keys, self.shares.len());
        let events = Vec::with_capacity(bytes);
        self.shares.push(Share { watchers, filter: topic.filter, bytes: 0, events });
    }
}

impl Share {
    pub(super) fn take_events(&mut self) -> Bytes {
        let mut events = std::mem::take(&mut self.events);
        events.shrink_to_fit();
        events.into()
    }
}

impl Visitor for Window {
    fn change(
        &mut self,
        previous: Previous<'_>,
        change: &Change,
        revision: Revision,
        work: &mut Work,
    ) -> Result<ControlFlow<()>, ReadError> {
        self.bytes += size(change);
        let (mut encoded, mut outcome, before) = (Encoded::default(), Ok(()), self.pass);
        self.index.containing(&change.key, |number| {
            work.compare(&change.key);
            let share = &mut self.shares[number];
            if outcome.is_err() || !share.filter.matches(change) {
                return;
            }
            outcome = encoded.event(previous, change, revision, share.filter, work).map(|event| {
                share.bytes += event.len();
                self.bytes += event.len();
                if self.pass == Pass::Keep && self.bytes > KEPT_WINDOWS_MAX * self.bytes_max {
                    self.pass = Pass::Measure;
                }
                if self.pass != Pass::Measure {
                    work.copy(event.len());
                    share.events.extend_from_slice(event);
                }
            });
        });
        if self.pass != before {
            self.shares.iter_mut().for_each(|share| share.events = Vec::new());
        }
        outcome.map(ControlFlow::Continue)
    }

    fn revision_ended(&mut self) -> ControlFlow<()> {
        self.commits += 1;
        let is_full = self.commits >= self.commits_max || self.bytes >= self.bytes_max;
        match is_full && self.pass != Pass::Fill {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    }
}
