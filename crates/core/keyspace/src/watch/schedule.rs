//! Moves watchers between their states: synced, behind and stalled.

use mvcc::Revision;

use super::hub::{Hub, StreamKey, WatcherKey, WatcherState};
use super::work::Work;

impl Hub {
    /// Whether the stream of a watcher has space for its events, and does not wait for anything else.
    pub(super) fn takes_events(&self, key: WatcherKey) -> bool {
        let stream = &self.streams[self.watchers[key].stream];
        stream.bytes() + stream.promised_bytes < self.config.limits.stream_bytes_max
            && stream.wanted_bytes.is_none()
            && stream.unfinished.as_ref().is_none_or(|unfinished| unfinished.watcher == key)
    }

    /// Reserves memory for a message with events of this size. If this fails, the watcher must stall.
    pub(super) fn admit(&mut self, key: WatcherKey, bytes: usize) -> bool {
        let stream = self.watchers[key].stream;
        if !self.takes_events(key) {
            return false;
        }
        self.announce(stream);
        self.streams[stream].reserve(bytes)
    }

    /// Lets the stalled watchers of a stream read history, if it has enough space.
    pub(super) fn wake_stalled(&mut self, key: StreamKey) {
        let stream = &mut self.streams[key];
        if stream.stalled.is_empty()
            || stream.bytes() + stream.promised_bytes > self.config.limits.stream_bytes_max / 2
            || stream.wanted_bytes.is_some()
        {
            return;
        }
        let woken = match &stream.unfinished {
            Some(unfinished) => stream.stalled.take(&unfinished.watcher).into_iter().collect(),
            None => std::mem::take(&mut stream.stalled),
        };
        self.work += woken.len() * Work::MESSAGE;
        for watcher in woken {
            let WatcherState::Stalled { next } = self.watchers[watcher].state else {
                panic!("only stalled watchers are in the list");
            };
            self.watchers[watcher].state = WatcherState::Behind { next };
            self.cohorts.entry(next).or_default().insert(watcher);
        }
    }

    /// Changes the next revision that a watcher needs.
    pub(super) fn reschedule(&mut self, key: WatcherKey, next: Revision) {
        self.unschedule(key);
        self.schedule(key, next);
    }

    pub(super) fn leave_cohort(&mut self, key: WatcherKey, next: Revision) {
        // A watcher that is reading a window has left already.
        if let Some(cohort) = self.cohorts.get_mut(&next) {
            cohort.remove(&key);
            if cohort.is_empty() {
                self.cohorts.remove(&next);
            }
        }
    }

    /// Adds a watcher to the list for its next revision: it is synced if the hub has not published that revision yet,
    /// otherwise behind.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn schedule(&mut self, key: WatcherKey, next: Revision) {
        let watcher = &mut self.watchers[key];
        let is_synced = next > self.revision;
        // broken SyncsWatcherBeforeLastCommit: let is_synced = next >= self.revision;
        if is_synced {
            let synced = &mut self.topics[watcher.topic].synced;
            watcher.state = WatcherState::Synced { slot: synced.len(), from: next };
            synced.push(key);
        } else {
            watcher.state = WatcherState::Behind { next };
            self.streams[watcher.stream].behind += 1;
            self.behind += 1;
            self.cohorts.entry(next).or_default().insert(key);
        }
    }

    /// Marks a watcher as behind because its stream takes no events.
    pub(super) fn stall(&mut self, key: WatcherKey, next: Revision) {
        self.unschedule(key);
        let watcher = &mut self.watchers[key];
        watcher.state = WatcherState::Stalled { next };
        let stream = &mut self.streams[watcher.stream];
        stream.behind += 1;
        self.behind += 1;
        stream.stalled.insert(key);
    }

    /// Removes a watcher from its current list.
    fn unschedule(&mut self, key: WatcherKey) {
        let watcher = &self.watchers[key];
        match watcher.state {
            WatcherState::Synced { slot, .. } => {
                let synced = &mut self.topics[watcher.topic].synced;
                assert!(synced.swap_remove(slot) == key, "a watcher stores its slot");
                if let Some(moved) = synced.get(slot).copied()
                    && let WatcherState::Synced { slot: moved_slot, .. } =
                        &mut self.watchers[moved].state
                {
                    *moved_slot = slot;
                }
            }
            WatcherState::Behind { next } => {
                self.streams[watcher.stream].behind -= 1;
                self.behind -= 1;
                self.leave_cohort(key, next);
            }
            WatcherState::Stalled { .. } => {
                let stream = &mut self.streams[watcher.stream];
                stream.behind -= 1;
                self.behind -= 1;
                stream.stalled.remove(&key);
            }
        }
    }

    /// Removes a watcher without a message.
    pub(super) fn remove(&mut self, key: WatcherKey) {
        self.unschedule(key);
        let watcher = self.watchers.remove(key).expect("the watcher exists");
        let stream = &mut self.streams[watcher.stream];
        stream.watchers.remove(&watcher.id);
        stream.watcher_bytes -= watcher.bytes;
        stream.unfinished.take_if(|unfinished| unfinished.watcher == key);
        stream.notify.remove(&key);
        stream.future.remove(&(watcher.start, key));
        if let Some(ranges) = &mut self.ranges {
            ranges.watcher_removed(key, watcher.stream);
        }
        let topic = &mut self.topics[watcher.topic];
        topic.watchers -= 1;
        if topic.watchers == 0 {
            let topic = self.topics.remove(watcher.topic).expect("the watcher exists");
            self.index.remove(&topic.keys, watcher.topic);
            if let Some(ranges) = &mut self.ranges {
                ranges.topic_removed(watcher.topic, &topic);
            }
        }
    }
}
