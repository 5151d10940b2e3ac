//! Sends a window that is larger than the buffer of a stream to a watcher that accepts fragments, one fragment at a time.
//!
//! INVARIANT: A stream has no other message between the fragments of one response. The Go client would lose events.

use std::ops::ControlFlow;

use mvcc::{Change, ReadError, Revision};

use super::catch_up::Reading;
use super::encode::{Encoded, EventFilter, Previous};
use super::history::{History, Position, Stop, Visitor};
use super::hub::{Hub, WatcherKey};
use super::index::Keys;
use super::work::Work;

/// The maximum size of a response without its events.
const HEAD_BYTES_MAX: usize = 64;

/// A response of which a stream has not received all fragments.
#[derive(Clone)]
pub(super) struct Unfinished {
    pub(super) watcher: WatcherKey,
    /// The first change that was not sent, and the first revision after the response.
    next: Position,
    end: Revision,
    /// The first revision of the response, and the number of its events that were sent.
    from: Revision,
    sent: usize,
    /// How many of them follow `next`.
    repeated: usize,
}

impl Unfinished {
    pub(super) fn new(watcher: WatcherKey, from: Revision, end: Revision) -> Self {
        Self { watcher, next: Position::first_of(from), end, from, sent: 0, repeated: 0 }
    }

    /// A position is valid only in one layout of the ranges. The order of the events is the same in all.
    pub(super) fn read_again(&mut self) {
        (self.next, self.repeated) = (Position::first_of(self.from), self.sent);
    }
}

/// Collects the events of one fragment.
pub(super) struct Fragment {
    pub(super) watcher: WatcherKey,
    keys: Keys,
    filter: EventFilter,
    events: Vec<u8>,
    bytes_max: usize,
    /// As in [`Unfinished`], with the events of this fragment.
    sent: usize,
    repeated: usize,
}

impl Visitor for Fragment {
    fn change(
        &mut self,
        previous: Previous<'_>,
        change: &Change,
        revision: Revision,
        work: &mut Work,
    ) -> Result<ControlFlow<()>, ReadError> {
        if self.filter.matches(change) && self.keys.contains(&change.key) {
            if self.repeated > 0 {
                self.repeated -= 1;
                return Ok(ControlFlow::Continue(()));
            }
            let mut encoded = Encoded::default();
            let event = encoded.event(previous, change, revision, self.filter, work)?;
            if !self.events.is_empty() && self.events.len() + event.len() >= self.bytes_max {
                return Ok(ControlFlow::Break(()));
            }
            self.events.extend_from_slice(event);
            self.sent += 1;
        }
        Ok(ControlFlow::Continue(()))
    }

    fn revision_ended(&mut self) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }
}

impl Hub {
    /// Begins to read the next fragment of a response.
    pub(super) fn read_fragment(&self, unfinished: Unfinished) -> (History, Reading) {
        let Unfinished { watcher, next, end, sent, repeated, .. } = unfinished;
        let topic = &self.topics[self.watchers[watcher].topic];
        let fragment = Fragment {
            watcher,
            keys: topic.keys.clone(),
            filter: topic.filter,
            events: Vec::new(),
            sent,
            repeated,
            bytes_max: self.config.limits.fragment_bytes.saturating_sub(HEAD_BYTES_MAX),
        };
        (History::new(next, end), Reading::Fragment(fragment))
    }

    /// Sends a complete fragment, or lets its watcher wait and read it again. `from` is the start of the window.
    pub(super) fn send_fragment(
        &mut self,
        Fragment { watcher, mut events, sent, .. }: Fragment,
        from: Revision,
        history: &History,
        stop: Stop,
    ) {
        let Some(stream) = self.watchers.get(watcher).map(|watcher| watcher.stream) else { return };
        if !self.admit(watcher, events.len()) {
            return self.stall(watcher, from);
        }
        events.shrink_to_fit();
        let (continues, next, end) = (stop == Stop::Break, history.next.clone(), history.end);
        self.send_events(watcher, end.previous(), &events.into(), continues);
        if continues {
            self.streams[stream].unfinished =
                Some(Box::new(Unfinished { watcher, next, end, from, sent, repeated: 0 }));
            self.reschedule(watcher, from);
        } else {
            self.streams[stream].unfinished = None;
            self.reschedule(watcher, end);
        }
    }
}
