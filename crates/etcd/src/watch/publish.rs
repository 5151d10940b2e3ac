//! Sends new commits to the synced watchers.

use mvcc::{Commit, ReadError, Revision, View};

use super::encode::Encoder;
use super::hub::{Hub, TopicKey, WatcherState};

impl Hub {
    /// Sends a commit to the synced watchers. Commits must be published in the order of their revisions. A commit that
    /// was published before is ignored. If commits are missing or large, all watchers fall behind and read them from a view
    /// later. `view` must contain the commit; previous versions are read from it.
    ///
    /// # Errors
    /// Those of the engine. Drop the hub then, because some watchers may have missed events.
    pub fn publish(&mut self, commit: &Commit, view: &View) -> Result<(), ReadError> {
        if commit.revision <= self.revision {
            return Ok(());
        }
        if commit.revision > self.revision.next() || commit.is_large() {
            self.jump(commit.revision);
            return Ok(());
        }
        let mut encoder = Encoder::new(commit, view);
        for (topic, changes) in self.matching_topics(commit) {
            let filter = self.topics[topic].filter;
            let events = encoder.events(&changes, filter)?;
            let mut slot = 0;
            // A watcher whose stream is full is removed from the list, and the last one moves to its slot.
            while let Some(watcher) = self.topics[topic].synced.get(slot).copied() {
                let WatcherState::Synced { from, .. } = self.watchers[watcher].state else {
                    panic!("only synced watchers are in the list");
                };
                if from > commit.revision || self.send_events(watcher, commit.revision, &events) {
                    slot += 1;
                } else {
                    self.unschedule(watcher);
                    self.stall(watcher, commit.revision);
                }
            }
        }
        self.revision = commit.revision;
        Ok(())
    }

    /// The topics with synced watchers that want events of the commit, with the positions of these changes.
    fn matching_topics(&self, commit: &Commit) -> Vec<(TopicKey, Vec<usize>)> {
        let mut pairs = Vec::new();
        for (at, change) in commit.changes.iter().enumerate() {
            self.index.containing(&change.key, |key| {
                let topic = &self.topics[key];
                if topic.filter.matches(change) && !topic.synced.is_empty() {
                    pairs.push((key, at));
                }
            });
        }
        pairs.sort_unstable();
        let mut topics: Vec<(TopicKey, Vec<usize>)> = Vec::new();
        for (topic, at) in pairs {
            match topics.last_mut() {
                Some((last, changes)) if *last == topic => changes.push(at),
                _ => topics.push((topic, vec![at])),
            }
        }
        topics
    }

    /// Moves the hub to `revision` without the commits in between, for example after the state was replaced by a
    /// snapshot. All watchers that should have received them fall behind. Does nothing if the hub is already at
    /// `revision` or later.
    pub fn jump(&mut self, revision: Revision) {
        if revision <= self.revision {
            return;
        }
        let missed = self.revision.next();
        self.revision = revision;
        let watchers: Vec<_> = self.watchers.iter().map(|(key, _)| key).collect();
        for key in watchers {
            if let WatcherState::Synced { from, .. } = self.watchers[key].state
                && from <= revision
            {
                self.unschedule(key);
                self.schedule(key, from.max(missed));
            }
        }
    }
}
