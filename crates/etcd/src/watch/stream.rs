//! A watch stream: its watchers and its buffered messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mvcc::Revision;

use super::hub::{StreamKey, WatcherKey};
use super::message::Message;
use super::slab::Key;

/// The approximate memory of a buffered message in addition to its events.
const MESSAGE_OVERHEAD: usize = 96;

/// The ID of a stream of a [`Hub`](super::Hub). It is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(u64);

impl From<StreamKey> for StreamId {
    fn from(key: StreamKey) -> Self {
        Self(key.to_bits())
    }
}

impl From<StreamId> for StreamKey {
    fn from(id: StreamId) -> Self {
        Key::from_bits(id.0)
    }
}

pub(super) struct Stream {
    pub(super) watchers: BTreeMap<i64, WatcherKey>,
    /// The approximate memory of the watchers.
    pub(super) watcher_bytes: usize,
    next_id: i64,
    queue: VecDeque<Message>,
    bytes: usize,
    /// Whether the stream is in the hub's list of streams with new messages.
    pub(super) announced: bool,
    /// Watchers that are behind and wait for free space in the buffer.
    pub(super) stalled: BTreeSet<WatcherKey>,
    /// The number of watchers that are not synced.
    pub(super) behind: usize,
    /// Watchers whose requested start was in the future when they were created.
    pub(super) future: BTreeSet<(Revision, WatcherKey)>,
    /// Watchers that have requested progress notifications.
    pub(super) notify: BTreeSet<WatcherKey>,
    pub(super) progress_at: Duration,
    pub(super) progress_every: Duration,
}

impl Stream {
    pub(super) fn new(now: Duration, progress_every: Duration) -> Self {
        Self {
            watchers: BTreeMap::new(),
            watcher_bytes: 0,
            next_id: 0,
            queue: VecDeque::new(),
            bytes: 0,
            announced: false,
            stalled: BTreeSet::new(),
            behind: 0,
            future: BTreeSet::new(),
            notify: BTreeSet::new(),
            progress_at: now + progress_every,
            progress_every,
        }
    }

    /// Chooses the next ID that no watcher uses.
    pub(super) fn free_id(&mut self) -> i64 {
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    pub(super) fn push(&mut self, message: Message) {
        self.bytes += cost(&message);
        self.queue.push_back(message);
    }

    pub(super) fn pop(&mut self) -> Option<Message> {
        let message = self.queue.pop_front()?;
        self.bytes -= cost(&message);
        Some(message)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// The approximate size of the buffered messages.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

fn cost(message: &Message) -> usize {
    message.events.len() + MESSAGE_OVERHEAD
}
