//! The threads, files and sockets around the [core](node_core). They make no decisions.
//!
//! | thread | task |
//! |---|---|
//! | core, one for each shard | passes events to its shard and executes its output |
//! | log | appends and syncs, with one `fdatasync` for all waiting writes; then sends the frames that waited |
//! | log reader | reads entries for slow followers |
//! | memtable-flush | writes to the state engine |
//! | free, several | frees memtables after their flush, and the files that only they have used |
//! | peers | a tokio runtime with the connections to and from peers; core and log write short frames themselves |
//! | scan, evaluate and apply, several each | long-running reads, evaluations and applications |
//! | snapshot, one for each snapshot | sends the state to a peer, or receives it |
//! | load and hash, one for each task | writes the data of a new keyspace, or hashes a state |
//!
//! The threads for tasks and snapshots have a lower [`Priority`], and so do the server's threads for large reads.
//!
//! All threads send events to a shard through its [`Inbox`]. The core sends responses directly to the waiting clients.
//! A panic or an unrecoverable error of a thread reaches the core as [`Event::Fatal`], which stops the node.

mod admission;
mod clock;
mod core_thread;
mod crash_file;
mod force;
mod gauges;
pub(crate) mod guard;
mod load;
mod log_thread;
pub(crate) mod pacer;
mod peers;
mod queue;
mod ranges;
mod restore;
mod snapshots;
mod start;
mod stopped;
mod wall_clock;
mod watchdog;
mod workers;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use keyspace::{Error, Request, Response};
use multiraft::{NodeId, RangeId};
use node_core::{ImportTarget, Input, Loader, RangeReport, Token};
use node_core::{NodeInput, ShardCount, ShardId};
use prost::Message as _;
use tokio::sync::oneshot;

pub(crate) use crash_file::CrashFile;
pub use crash_file::record_crash;
pub use guard::Priority;
pub use load::ShardLoad;
pub use restore::{
    FirstStart, Restore, RestoreError, RestoredRevisions, divide_temporarily, refill_temporarily,
    restore, restore_temporarily,
};
pub use start::founding::{init, init_set};
pub use start::relocation::{Relocated, relocate};
pub use start::{Node, Outcome, StartError};
pub use stopped::Stopped;
pub use wall_clock::ClockErrorSource;
pub use watchdog::Watchdog;

use crate::Engine;
use crate::handle::{Recipient, Served};
use clock::Clock;
use queue::{Receiver, Sender, queue};

/// Frames of peers are not accepted while more events than this are waiting. They wait in their sockets.
const INBOX_PEERS_MAX: usize = 1 << 14;

/// Like `INBOX_PEERS_MAX`, for the total size of the waiting frames. Each shard has an equal part of it.
const INBOX_PEERS_BYTES_MAX: usize = 256 << 20;

/// Receives the answer of the core to an input.
pub(crate) enum Reply {
    Response(oneshot::Sender<Result<Response, Error>>),
    Batched(Recipient<Response>),
    Ready(oneshot::Sender<Result<(), Error>>),
    Answer(Recipient<keyspace::split::Answer>),
    Open(RangeId, oneshot::Sender<Result<Arc<Served>, Error>>),
    Import(oneshot::Sender<Option<ImportTarget<Engine>>>),
    Loader(oneshot::Sender<Option<Loader<Engine>>>),
}

/// A request that the core has not answered yet.
pub(crate) struct Asked {
    pub(crate) reply: Reply,
    /// A request counts as long as the core holds it, even if its client has gone.
    permits: Option<[Permit; 2]>,
}

/// An event for a core thread.
#[expect(clippy::large_enum_variant, reason = "a box would cost each request an allocation")]
pub(crate) enum Event {
    /// An input for the core, and the recipient of the answer with this token.
    Input(Input<Engine>, Option<(Token, Asked)>),
    /// A frame of a peer, and its time of arrival.
    Frame(NodeId, Bytes, Duration),
    /// A request for reports on replicas.
    Describe(Vec<RangeId>, oneshot::Sender<Result<Vec<RangeReport>, Error>>, [Permit; 2]),
    /// A request for the ranges that this member leads.
    RangesLed(oneshot::Sender<Vec<RangeId>>),
    Fatal(String),
    Stop,
}

impl Event {
    /// The approximate size of frames and of requests that may be large.
    fn bytes(&self) -> usize {
        match self {
            Event::Frame(_, frame, _) => frame.len(),
            Event::Input(Input::Client(.., command) | Input::Write(.., command), _) => {
                match &command.request {
                    Request::Put(put) => put.encoded_len(),
                    Request::Txn(txn) => txn.encoded_len(),
                    _ => 0,
                }
            }
            _ => 0,
        }
    }
}

/// The queue of one shard, and the way to those of the others. The queue itself is unbounded, but each sender has a limit:
/// [`Config::requests_in_flight_max`](crate::Config) for clients, and [`INBOX_PEERS_MAX`] and [`INBOX_PEERS_BYTES_MAX`]
/// for peers. The threads of the node send one event for each item of work that they receive.
#[derive(Clone)]
pub(crate) struct Inbox {
    queues: Arc<[ShardQueue]>,
    shard: ShardId,
    /// The clock of all shards.
    clock: Clock,
}

/// Different threads write to different queues, so no two share a cache line.
#[repr(align(128))]
struct ShardQueue {
    sender: Sender<Event>,
    /// The total size of the frames in the queue.
    frame_bytes: AtomicUsize,
    next_token: AtomicU64,
    meter: load::Meter,
}

impl Inbox {
    /// The inbox of the first shard, and the receivers of all.
    fn new(clock: Clock, shards: ShardCount) -> (Inbox, Vec<Receiver<Event>>) {
        let (senders, receivers): (Vec<_>, _) = shards.all().map(|_| queue()).unzip();
        let new = |sender| ShardQueue {
            sender,
            frame_bytes: 0.into(),
            next_token: 0.into(),
            meter: load::Meter::default(),
        };
        (
            Inbox { queues: senders.into_iter().map(new).collect(), shard: ShardId::FIRST, clock },
            receivers,
        )
    }

    fn queue(&self) -> &ShardQueue {
        &self.queues[self.shard.0]
    }

    pub(crate) fn shard(&self) -> ShardId {
        self.shard
    }

    pub(crate) fn shards(&self) -> ShardCount {
        ShardCount::new(self.queues.len()).expect("each shard has a queue")
    }

    /// The inbox of another shard.
    pub(crate) fn of(&self, shard: ShardId) -> Inbox {
        Inbox { shard, ..self.clone() }
    }

    /// The inboxes of all shards.
    pub(crate) fn all(&self) -> impl Iterator<Item = Inbox> {
        self.shards().all().map(|shard| self.of(shard))
    }

    /// Sends an input that has no answer to any shard.
    fn input_for(&self, shard: ShardId, input: Input<Engine>) {
        let _unless_stopping = self.queues[shard.0].sender.send(Event::Input(input, None));
    }

    /// Sends an input that concerns the whole node, and has no answer.
    pub(crate) fn node_input(&self, input: NodeInput) {
        self.input_for(ShardId::FIRST, input.into());
    }

    /// Since when this shard has not answered the first one, if it is stalled.
    pub(crate) fn stalled_since(&self) -> Option<Duration> {
        self.queue().meter.stalled_since()
    }

    fn load(&self, now: Duration) -> ShardLoad {
        self.queue().meter.read(now, self.queue().sender.len())
    }

    /// Sends an event of a thread of this node, or of a client within its limit. The event is dropped if the core has
    /// stopped.
    pub(crate) fn send(&self, event: Event) {
        let _unless_stopping = self.queue().sender.send(event);
    }

    /// Like [`Inbox::send`], and wakes the core only once.
    pub(crate) fn send_all(&self, events: Vec<Event>) {
        let _unless_stopping = self.queue().sender.send_all(events);
    }

    /// Sends an input that has no answer.
    pub(crate) fn input(&self, input: Input<Engine>) {
        self.send(Event::Input(input, None));
    }

    /// Sends an input with a new token. Receiving the answer fails if the core has stopped.
    pub(crate) fn ask<T>(
        &self,
        reply: impl FnOnce(oneshot::Sender<T>) -> Reply,
        input: impl FnOnce(Token) -> Input<Engine>,
    ) -> oneshot::Receiver<T> {
        self.ask_with(None, reply, input)
    }

    /// Like [`Inbox::ask`]. The permits are released with the answer.
    pub(crate) fn ask_with<T>(
        &self,
        permits: Option<[Permit; 2]>,
        reply: impl FnOnce(oneshot::Sender<T>) -> Reply,
        input: impl FnOnce(Token) -> Input<Engine>,
    ) -> oneshot::Receiver<T> {
        let (sender, answer) = oneshot::channel();
        self.send(self.question(permits, reply(sender), input));
        answer
    }

    /// The event for an input with a new token.
    pub(crate) fn question(
        &self,
        permits: Option<[Permit; 2]>,
        reply: Reply,
        input: impl FnOnce(Token) -> Input<Engine>,
    ) -> Event {
        let token = Token(self.queue().next_token.fetch_add(1, Ordering::Relaxed));
        Event::Input(input(token), Some((token, Asked { reply, permits })))
    }

    /// The current time of the core.
    pub(crate) fn now(&self) -> Duration {
        self.clock.now()
    }

    /// Whether the core has stopped.
    pub(crate) fn is_closed(&self) -> bool {
        self.queue().sender.is_closed()
    }

    /// Records that the core has taken a frame from the queue.
    fn took(&self, bytes: usize) {
        self.queue().frame_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Sends a frame of a peer to the shards that it concerns, or returns it if too many are waiting.
    pub(crate) fn offer(&self, from: NodeId, frame: Bytes) -> Result<(), Bytes> {
        let now = self.clock.now();
        let bytes_max = INBOX_PEERS_BYTES_MAX / self.queues.len();
        let recipients = self.shards().recipients(&frame);
        let mut skipped = Vec::new();
        for shard in recipients.clone() {
            let queue = &self.queues[shard.0];
            if queue.sender.len() >= INBOX_PEERS_MAX
                || queue.frame_bytes.load(Ordering::Relaxed) >= bytes_max
            {
                // A stalled shard loses its frames instead. They would block the connections of all shards.
                if queue.meter.stalled_since().is_none() {
                    return Err(frame);
                }
                skipped.push(shard);
            }
        }
        for shard in recipients.filter(|shard| !skipped.contains(shard)) {
            let queue = &self.queues[shard.0];
            queue.frame_bytes.fetch_add(frame.len(), Ordering::Relaxed);
            let _unless_stopping = queue.sender.send(Event::Frame(from, frame.clone(), now));
        }
        Ok(())
    }
}

/// Limits the number of pending requests.
pub(crate) struct Limit {
    used: AtomicUsize,
    max: usize,
}

impl Limit {
    pub(crate) fn new(max: usize) -> Arc<Limit> {
        Arc::new(Limit { used: AtomicUsize::new(0), max })
    }

    /// Returns a permit, which counts until it is dropped, or `None` if the limit is reached.
    pub(crate) fn acquire(self: &Arc<Limit>) -> Option<Permit> {
        let before = self.used.fetch_add(1, Ordering::Relaxed);
        let permit = Permit { limit: Arc::clone(self), count: 1 };
        (before < self.max).then_some(permit)
    }

    /// Like [`Limit::acquire`], for a request that counts `count` times. Several users share this limit, and `own` is the limit of the
    /// request's user. Returns a permit of each. The last quarter of the shared limit is reserved for users within their own limit, so that
    /// one user cannot take all of it.
    pub(crate) fn acquire_shared(
        self: &Arc<Limit>,
        own: &Arc<Limit>,
        count: usize,
    ) -> Option<[Permit; 2]> {
        let is_modest = own.used.fetch_add(count, Ordering::Relaxed) < own.max;
        let before = self.used.fetch_add(count, Ordering::Relaxed);
        let permits = [self, own].map(|limit| Permit { limit: Arc::clone(limit), count });
        (before < if is_modest { self.max } else { self.max - self.max / 4 }).then_some(permits)
    }
}

/// Permission for one request. See [`Limit`].
pub(crate) struct Permit {
    limit: Arc<Limit>,
    count: usize,
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.limit.used.fetch_sub(self.count, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_cannot_take_all_permits() {
        let (all, greedy, modest) = (Limit::new(100), Limit::new(5), Limit::new(5));
        let take = |own| std::iter::from_fn(|| all.acquire_shared(own, 1)).collect::<Vec<_>>();
        let taken = [take(&greedy), take(&modest)];
        assert_eq!(taken.each_ref().map(Vec::len), [75, 5]);
        drop(taken);
        assert_eq!(take(&modest).len(), 75);
    }
}
