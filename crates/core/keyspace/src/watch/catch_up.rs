//! Watchers that are behind read the history, one window of commits at a time.
//!
//! A window contains whole revisions, so it can have any size. The hub reads it in steps of limited work, and up to twice:
//!
//! 1. The first pass finds the end of the window, and the size of the events of each topic. Usually they are small, so it
//!    keeps and sends them.
//! 2. Otherwise each stream reserves memory for its watchers, and the second pass collects only their events. The other
//!    watchers stall. A watcher that accepts [fragments](super::fragments) needs memory for only one of them.

use std::collections::BTreeMap;

use bytes::Bytes;
use mvcc::{ReadError, Revision, View};

use super::fragments::{Fragment, Unfinished};
use super::history::{History, Position, Stop};
use super::hub::{Hub, TopicKey, WatcherKey};
use super::message::Kind;
use super::window::{Pass, Window};
use super::work::Work;

/// The maximum number of watchers that read a window together. The rest of a cohort reads it later.
const READERS_MAX: usize = 4096;

/// What the hub reads history for.
pub(super) enum Reading {
    Window(Window),
    Fragment(Fragment),
}

impl Reading {
    /// Some of them may have ended meanwhile.
    pub(super) fn watchers(&self) -> Vec<WatcherKey> {
        match self {
            Self::Window(all) => all.shares.iter().flat_map(|one| &one.watchers).copied().collect(),
            Self::Fragment(fragment) => vec![fragment.watcher],
        }
    }
}

/// The read that the next step continues. Its watchers are behind at `from`, but in no cohort.
pub(super) struct Current {
    pub(super) from: Revision,
    pub(super) history: History,
    pub(super) reading: Reading,
}

impl Hub {
    /// Whether [`Hub::step`] has work. Watchers that wait for a data range do not count.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        match &self.ranges {
            Some(ranges) => ranges.is_due || (self.current.is_none() && !self.cohorts.is_empty()),
            None => !self.cohorts.is_empty() || self.current.is_some(),
        }
    }

    /// Reads about `commits` commits of history for watchers that are behind, or less if this is more than a step of work.
    /// Returns the number of commits, but at least 1 if it has done anything. Does nothing if the view is older than the hub,
    /// or if the keyspace is split.
    ///
    /// # Errors
    /// Those of the engine. Drop the hub then, because some watchers may have missed events.
    pub fn catch_up(&mut self, view: &View, commits: usize) -> Result<usize, ReadError> {
        if view.revision() < self.revision || self.ranges.is_some() {
            return Ok(0);
        }
        let (mut read, mut work) = (0, Work::new(self.config.limits.step_work_max));
        while read < commits && self.is_behind() && !work.is_used_up() {
            let current = match self.current.take() {
                Some(current) => Some(current),
                None => self.next_cohort(view, commits - read, &mut work)?,
            };
            read += match current {
                Some(current) => self.advance(current, view, &mut work)?.max(1),
                None => 1,
            };
        }
        self.work += work.done();
        Ok(read)
    }

    /// Begins to read for the cohort whose turn it is. `None` if its watchers cannot receive events.
    pub(super) fn next_cohort(
        &mut self,
        view: &View,
        commits: usize,
        work: &mut Work,
    ) -> Result<Option<Current>, ReadError> {
        let from_cursor = self.cohorts.range(self.cursor..).next();
        let Some((&from, _)) = from_cursor.or_else(|| self.cohorts.first_key_value()) else {
            return Ok(None);
        };
        assert!(from <= self.revision, "a cohort is behind the hub");
        self.cursor = from.next();
        let mut cohort: Vec<_> = self.cohorts[&from].iter().copied().take(READERS_MAX).collect();
        work.add(cohort.len() * Work::MESSAGE);
        if self.ranges.is_some() {
            cohort = self.able_to_read(cohort, from, view)?;
        } else if from < view.compacted() {
            self.end_compacted(cohort, from, view.compacted());
            return Ok(None);
        }
        let mut members: BTreeMap<TopicKey, Vec<WatcherKey>> = BTreeMap::new();
        let mut unfinished = None;
        for key in cohort {
            let watcher = &self.watchers[key];
            match &self.streams[watcher.stream].unfinished {
                _ if !self.takes_events(key) => self.stall(key, from),
                Some(own) => unfinished = Some(Unfinished::clone(own)),
                None => members.entry(watcher.topic).or_default().push(key),
            }
        }
        // The other watchers leave the cohort first, so a long response does not delay them.
        if members.is_empty() {
            let Some(unfinished) = unfinished else { return Ok(None) };
            self.leave_cohort(unfinished.watcher, from);
            let (history, reading) = self.read_fragment(unfinished);
            return Ok(Some(Current { from, history, reading }));
        }
        let mut window = Window::first(&self.config.limits, commits, self.config.seed);
        for (topic, watchers) in members {
            watchers.iter().for_each(|key| self.leave_cohort(*key, from));
            work.add(Work::READ);
            window.add(&self.topics[topic], watchers, 0);
        }
        // The window ends before the next cohort, and the two cohorts merge.
        let other = self.cohorts.range(from.next()..).next();
        let end = other.map_or(self.revision.next(), |(other, _)| *other);
        let end = self.barrier.filter(|barrier| *barrier > from).map_or(end, |at| at.min(end));
        let history = History::new(Position::first_of(from), end);
        Ok(Some(Current { from, history, reading: Reading::Window(window) }))
    }

    /// Continues a read. Returns the number of commits if it has ended.
    fn advance(
        &mut self,
        mut current: Current,
        view: &View,
        work: &mut Work,
    ) -> Result<usize, ReadError> {
        let Current { from, history, reading } = &mut current;
        if *from < view.compacted() {
            self.end_compacted(reading.watchers(), *from, view.compacted());
            return Ok(0);
        }
        let stop = match reading {
            Reading::Window(window) => history.step(view, work, window)?,
            Reading::Fragment(fragment) => history.step(view, work, fragment)?,
        };
        if stop == Stop::Pause {
            self.current = Some(current);
            return Ok(0);
        }
        Ok(self.finish(current, stop))
    }

    /// Sends the events of a read that has ended, or begins its second pass. Returns the number of commits.
    pub(super) fn finish(&mut self, current: Current, stop: Stop) -> usize {
        let Current { from, history, reading } = current;
        match reading {
            Reading::Fragment(fragment) => self.send_fragment(fragment, from, &history, stop),
            Reading::Window(window) => {
                let (end, commits) = (history.next.revision(), window.commits);
                assert!(end > from, "a window contains at least one revision");
                // The watchers will belong to the cohort at `end`. It reads again after all others had their turn.
                self.cursor = end.next();
                match window.pass {
                    Pass::Measure => self.reserve_for(window, from, end),
                    Pass::Keep | Pass::Fill => self.send_window(window, from, end),
                }
                return commits;
            }
        }
        0
    }

    /// Begins the second pass, for the watchers whose streams can reserve memory for their events.
    fn reserve_for(&mut self, measured: Window, from: Revision, end: Revision) {
        let limits = self.config.limits;
        let mut window = Window::second(&limits, self.config.seed);
        for share in measured.shares {
            let (mut admitted, bytes) = (Vec::new(), share.bytes);
            for key in share.watchers {
                let Some(watcher) = self.watchers.get(key) else { continue };
                let stream = watcher.stream;
                if bytes == 0 {
                    self.reschedule(key, end);
                } else if !self.takes_events(key) {
                    self.stall(key, from);
                } else if watcher.fragment && bytes > limits.stream_bytes_max {
                    if self.streams[stream].promised_bytes == 0 {
                        self.streams[stream].unfinished =
                            Some(Box::new(Unfinished::new(key, from, end)));
                    }
                    self.reschedule(key, from);
                } else if bytes > limits.message_bytes_max {
                    self.refuse_window(key, from, end);
                } else if self.admit(key, bytes) {
                    self.streams[stream].promised_bytes += bytes;
                    admitted.push(key);
                    self.promises.push(stream);
                } else {
                    self.stall(key, from);
                }
            }
            if let Some(first) = admitted.first() {
                window.add(&self.topics[self.watchers[*first].topic], admitted, bytes);
            }
        }
        if !window.shares.is_empty() {
            let history = History::new(Position::first_of(from), end);
            self.current = Some(Current { from, history, reading: Reading::Window(window) });
        }
    }

    /// Ends a watch whose events do not fit into one message. Only the last revision of a window can be that large.
    fn refuse_window(&mut self, key: WatcherKey, from: Revision, end: Revision) {
        if from < end.previous() {
            // The watcher first receives the earlier revisions.
            self.barrier = Some(end.previous());
            return self.reschedule(key, from);
        }
        let bytes_max = self.config.limits.message_bytes_max;
        self.end_watch(key, Kind::TooLarge { revision: from, bytes_max });
    }

    /// Sends the events that a pass has kept.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn send_window(&mut self, window: Window, from: Revision, end: Revision) {
        self.forget_promises();
        let revision = end.previous();
        // broken SendsNewestRevisionDuringCatchUp: let revision = self.revision;
        for mut share in window.shares {
            let events = share.take_events();
            for key in share.watchers {
                if self.watchers.get(key).is_none() {
                    continue;
                }
                if events.is_empty() {
                    self.reschedule(key, end);
                } else if window.pass == Pass::Fill || self.admit(key, events.len()) {
                    self.send_events(key, revision, &events, false);
                    self.reschedule(key, end);
                } else {
                    self.stall(key, from);
                }
            }
        }
    }

    pub(super) fn forget_promises(&mut self) {
        while let Some(key) = self.promises.pop() {
            if let Some(stream) = self.streams.get_mut(key) {
                stream.promised_bytes = 0;
                // The stream must return its memory and wake its watchers, even if it receives no message.
                self.announce(key);
            }
        }
    }

    pub(super) fn end_compacted(
        &mut self,
        watchers: Vec<WatcherKey>,
        from: Revision,
        compacted: Revision,
    ) {
        self.forget_promises();
        for key in watchers {
            let Some(watcher) = self.watchers.get(key) else { continue };
            match &self.streams[watcher.stream].unfinished {
                Some(other) if other.watcher != key => self.stall(key, from),
                _ => {
                    self.overtaken += u64::from(from > watcher.start);
                    self.end_watch(key, Kind::Compacted { compacted });
                }
            }
        }
    }

    pub(super) fn end_watch(&mut self, key: WatcherKey, kind: Kind) {
        let (stream, id) = (self.watchers[key].stream, self.watchers[key].id);
        self.remove(key);
        // The header contains no revision, like in etcd, because the client cannot resume.
        self.send(stream, self.message(Revision(0), id, kind, Bytes::new()));
    }
}
