//! A watch stream: its watchers and its buffered messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use mvcc::Revision;

use super::fragments::Unfinished;
use super::hub::{StreamKey, WatcherKey};
use super::message::Message;
use super::slab::Key;

/// The approximate memory of a buffered message in addition to its events.
const MESSAGE_OVERHEAD: usize = 96;

/// An empty buffer keeps space for this many messages.
const IDLE_QUEUE_LEN: usize = 32;

/// The memory for the messages of one stream. The hub asks for it before it builds a message with events.
pub trait Memory {
    /// Tries to make sure that the stream may hold this many bytes in total. After a refusal, the stream receives no events
    /// until [`Hub::resume`](super::Hub::resume).
    fn reserve(&self, bytes: usize) -> bool;
}

/// What a stream holds and needs, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The approximate memory of its watchers.
    pub watcher_bytes: usize,
    /// Its buffered messages. Shared events count in full.
    pub buffered_bytes: usize,
    /// The messages that the hub is building for it.
    pub promised_bytes: usize,
    /// The size of the message for which its [`Memory`] was refused.
    pub wanted_bytes: Option<usize>,
    /// Whether it has watchers that are not synced.
    pub is_behind: bool,
}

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
    pub(super) next_id: i64,
    queue: VecDeque<Message>,
    bytes: usize,
    /// `None` if there is no limit.
    memory: Option<Rc<dyn Memory>>,
    /// See [`Usage`].
    pub(super) promised_bytes: usize,
    pub(super) wanted_bytes: Option<usize>,
    /// The response whose fragments the stream is receiving.
    pub(super) unfinished: Option<Box<Unfinished>>,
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
    pub(super) fn new(
        now: Duration,
        progress_every: Duration,
        memory: Option<Rc<dyn Memory>>,
    ) -> Self {
        Self {
            watchers: BTreeMap::new(),
            watcher_bytes: 0,
            next_id: 0,
            queue: VecDeque::new(),
            bytes: 0,
            memory,
            promised_bytes: 0,
            wanted_bytes: None,
            unfinished: None,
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

    /// Reserves memory for one more message with events of this size.
    pub(super) fn reserve(&mut self, events_bytes: usize) -> bool {
        let bytes = events_bytes + MESSAGE_OVERHEAD;
        let total = self.bytes + self.promised_bytes + bytes;
        let is_reserved = self.memory.as_ref().is_none_or(|memory| memory.reserve(total));
        self.wanted_bytes = (!is_reserved).then_some(bytes);
        is_reserved
    }

    pub(super) fn usage(&self) -> Usage {
        Usage {
            watcher_bytes: self.watcher_bytes,
            buffered_bytes: self.bytes,
            promised_bytes: self.promised_bytes,
            wanted_bytes: self.wanted_bytes,
            is_behind: self.behind > 0,
        }
    }

    pub(super) fn push(&mut self, message: Message) {
        self.bytes += cost(&message);
        self.queue.push_back(message);
    }

    pub(super) fn pop(&mut self) -> Option<Message> {
        let message = self.queue.pop_front()?;
        self.bytes -= cost(&message);
        if self.queue.is_empty() {
            self.queue.shrink_to(IDLE_QUEUE_LEN);
        }
        Some(message)
    }

    /// The revision at which the first buffered message was built, if that has events.
    pub(super) fn oldest_buffered(&self) -> Option<Revision> {
        let first = self.queue.front().filter(|message| !message.events.is_empty())?;
        Some(Revision(first.header.revision))
    }

    /// The approximate size of the buffered messages.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

fn cost(message: &Message) -> usize {
    message.events.len() + MESSAGE_OVERHEAD
}
