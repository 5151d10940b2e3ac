//! Watchers that are behind read the history, one window of commits at a time.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use mvcc::{ReadError, Revision, View};

use super::encode::Encoder;
use super::hub::{Hub, TopicKey, WatcherKey};
use super::index::Index;
use super::message::Kind;

/// The events of a window, by topic.
struct Window {
    events: BTreeMap<TopicKey, BytesMut>,
    /// The first revision after the window.
    end: Revision,
    commits: usize,
}

impl Hub {
    /// Whether any watcher must read history with [`Hub::catch_up`].
    #[must_use]
    pub fn is_behind(&self) -> bool {
        !self.cohorts.is_empty()
    }

    /// Reads about `commits` commits of history for watchers that are behind. Returns the number of commits, but at
    /// least 1 if any watcher has changed its state. Does nothing if the view is older than the hub.
    ///
    /// # Errors
    /// Those of the engine. Drop the hub then, because some watchers may have missed events.
    pub fn catch_up(&mut self, view: &View, commits: usize) -> Result<usize, ReadError> {
        if view.revision() < self.revision {
            return Ok(0);
        }
        let mut read = 0;
        while read < commits {
            let from_cursor = self.cohorts.range(self.cursor..).next();
            let Some((next, _)) = from_cursor.or_else(|| self.cohorts.first_key_value()) else {
                break;
            };
            let next = *next;
            read += self.advance_cohort(view, next, commits - read)?.max(1);
        }
        Ok(read)
    }

    /// Reads one window for the cohort at `next`.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn advance_cohort(
        &mut self,
        view: &View,
        next: Revision,
        commits: usize,
    ) -> Result<usize, ReadError> {
        let cohort = self.cohorts.remove(&next).expect("it was just found");
        assert!(!cohort.is_empty() && next <= self.revision, "a cohort is behind the hub");
        if next < view.compacted() {
            self.end_compacted(cohort, view.compacted());
            return Ok(0);
        }
        let mut members: BTreeMap<TopicKey, Vec<WatcherKey>> = BTreeMap::new();
        for key in cohort {
            let watcher = &self.watchers[key];
            if self.is_full(&self.streams[watcher.stream]) {
                self.unschedule(key);
                self.stall(key, next);
            } else {
                members.entry(watcher.topic).or_default().push(key);
            }
        }
        if members.is_empty() {
            return Ok(0);
        }
        let window = self.read(view, next, commits, members.keys().copied())?;
        assert!(window.end > next, "a window contains at least one revision");
        let Window { mut events, end, commits } = window;
        for (topic, watchers) in members {
            let events = events.remove(&topic).map_or(Bytes::new(), BytesMut::freeze);
            let revision = end.previous();
            // broken SendsNewestRevisionDuringCatchUp: let revision = self.revision;
            for key in watchers {
                self.unschedule(key);
                if events.is_empty() || self.send_events(key, revision, &events) {
                    self.schedule(key, end);
                } else {
                    self.stall(key, next);
                }
            }
        }
        // The watchers now belong to the cohort at `end`. It reads its next window after all others had their turn.
        self.cursor = end.next();
        Ok(commits)
    }

    fn read(
        &self,
        view: &View,
        next: Revision,
        commits: usize,
        topics: impl Iterator<Item = TopicKey>,
    ) -> Result<Window, ReadError> {
        let limits = &self.config.limits;
        let mut index = Index::new(self.config.seed);
        for key in topics {
            index.insert(&self.topics[key].keys, key);
        }
        // The window ends before the next cohort, and the two cohorts merge.
        let end = match self.cohorts.range(next..).next() {
            Some((other, _)) => *other,
            None => self.revision.next(),
        };
        let mut window = Window { events: BTreeMap::new(), end, commits: 0 };
        let commits_max = limits.window_commits_max.min(commits).max(1);
        let mut bytes = 0;
        for commit in view.events(next..=end.previous())? {
            let commit = commit?;
            let mut encoder = Encoder::new(&commit, view);
            for (at, change) in commit.changes.iter().enumerate() {
                bytes += change.key.len();
                bytes += change.record.as_ref().map_or(0, |record| record.encoded.len());
                let mut outcome = Ok(());
                index.containing(&change.key, |key: TopicKey| {
                    let filter = self.topics[key].filter;
                    if outcome.is_ok() && filter.matches(change) {
                        outcome = encoder.event(at, filter).map(|event| {
                            bytes += event.len();
                            window.events.entry(key).or_default().extend_from_slice(&event);
                        });
                    }
                });
                outcome?;
            }
            if commit.continues {
                continue;
            }
            window.commits += 1;
            if window.commits == commits_max || bytes >= limits.window_bytes_max {
                window.end = commit.revision.next();
                break;
            }
        }
        Ok(window)
    }

    fn end_compacted(&mut self, cohort: BTreeSet<WatcherKey>, compacted: Revision) {
        for key in cohort {
            let (stream, id) = (self.watchers[key].stream, self.watchers[key].id);
            self.remove(key);
            let kind = Kind::Compacted { compacted };
            // The header contains no revision, like in etcd, because the client cannot resume.
            self.send(stream, self.message(Revision(0), id, kind, Bytes::new()));
        }
    }
}
