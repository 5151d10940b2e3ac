//! Sends new commits to the synced watchers.

use mvcc::{Commit, ReadError, Revision, View};

use super::encode::{Encoder, Previous};
use super::hub::{Hub, TopicKey, WatcherState};
use super::work::Work;

impl Hub {
    /// Sends a commit to the synced watchers. Commits must be published in the order of their revisions. A commit that
    /// was published before is ignored. If commits are missing, or if this one is large or needs more than a step of work,
    /// watchers fall behind and read them from a view later. `view` must contain the commit; previous versions are read from it.
    ///
    /// # Errors
    /// Those of the engine. Drop the hub then, because some watchers may have missed events.
    pub fn publish(&mut self, commit: &Commit, view: &View) -> Result<(), ReadError> {
        if commit.revision <= self.revision || self.ranges.is_some() {
            return Ok(());
        }
        let mut work = Work::new(self.config.limits.step_work_max);
        let is_next = commit.revision == self.revision.next() && !commit.is_large();
        let Some(topics) = is_next.then(|| self.matching_topics(commit, &mut work)).flatten()
        else {
            self.work += work.done();
            self.jump(commit.revision);
            return Ok(());
        };
        self.revision = commit.revision;
        self.send_commit(commit, topics, |_| Previous::In(view), &mut work)?;
        self.work += work.done();
        Ok(())
    }

    /// Sends the commit with the revision of the hub to the synced watchers of its topics.
    pub(super) fn send_commit<'a>(
        &mut self,
        commit: &'a Commit,
        topics: Vec<(TopicKey, Vec<usize>)>,
        previous: impl Fn(usize) -> Previous<'a>,
        work: &mut Work,
    ) -> Result<(), ReadError> {
        let mut encoder = Encoder::new(commit);
        let messages = topics.iter().map(|(topic, _)| self.topics[*topic].synced.len()).sum();
        self.fan_out = self.fan_out.max(messages);
        for (topic, changes) in topics {
            let filter = self.topics[topic].filter;
            let bytes = encoder.measure(&changes, &previous, filter, work)?;
            let mut events = None;
            let mut slot = 0;
            // A watcher that falls behind is removed from the list, and the last one moves to its slot.
            while let Some(watcher) = self.topics[topic].synced.get(slot).copied() {
                let WatcherState::Synced { from, .. } = self.watchers[watcher].state else {
                    panic!("only synced watchers are in the list");
                };
                self.work += Work::MESSAGE;
                match bytes {
                    _ if from > commit.revision => slot += 1,
                    Some(bytes) if self.admit(watcher, bytes) => {
                        let events = events.get_or_insert_with(|| encoder.join(&changes, filter));
                        self.send_events(watcher, commit.revision, events, false);
                        slot += 1;
                    }
                    Some(_) => self.stall(watcher, commit.revision),
                    None => self.reschedule(watcher, commit.revision),
                }
            }
        }
        Ok(())
    }

    /// The topics with synced watchers that want events of the commit, with the positions of these changes. `None` if
    /// finding them is too much work.
    pub(super) fn matching_topics(
        &mut self,
        commit: &Commit,
        work: &mut Work,
    ) -> Option<Vec<(TopicKey, Vec<usize>)>> {
        let mut pairs = Vec::new();
        for (at, change) in commit.changes.iter().enumerate() {
            if work.is_used_up() {
                return None;
            }
            work.compare(&change.key);
            // A topic takes time even if it wants no event.
            let mut visited = 0;
            self.index.containing(&change.key, |key| {
                visited += 1;
                work.compare(&change.key);
                let topic = &self.topics[key];
                if topic.filter.matches(change) && !topic.synced.is_empty() {
                    pairs.push((key, at));
                }
            });
            self.fan_out = self.fan_out.max(visited);
        }
        pairs.sort_unstable();
        let mut topics: Vec<(TopicKey, Vec<usize>)> = Vec::new();
        for (topic, at) in pairs {
            match topics.last_mut() {
                Some((last, changes)) if *last == topic => changes.push(at),
                _ => topics.push((topic, vec![at])),
            }
        }
        Some(topics)
    }

    /// Moves the hub to `revision` without the commits in between, for example after the state was replaced by a
    /// snapshot. All watchers that should have received them fall behind. Does nothing if the hub is already at
    /// `revision` or later.
    pub fn jump(&mut self, revision: Revision) {
        if self.ranges.is_none() {
            self.skip_to(revision);
        }
    }

    pub(super) fn skip_to(&mut self, revision: Revision) {
        if revision <= self.revision {
            return;
        }
        let missed = self.revision.next();
        self.revision = revision;
        if self.counts().behind == self.watchers.len() {
            return;
        }
        let watchers: Vec<_> = self.watchers.iter().map(|(key, _)| key).collect();
        self.work += watchers.len() * Work::MESSAGE;
        self.fan_out = self.fan_out.max(watchers.len());
        for key in watchers {
            if let WatcherState::Synced { from, .. } = self.watchers[key].state
                && from <= revision
            {
                self.reschedule(key, from.max(missed));
            }
        }
    }
}
