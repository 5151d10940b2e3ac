//! Watches: send the events of committed changes to clients.
//!
//! A [`Hub`] serves the watch streams of one thread. It is a state machine without I/O, clocks or threads. Its inputs
//! are requests and applied commits, its outputs are encoded messages.
//!
//! ```text
//!   requests ----> Hub ----> next_ready() the next stream with new messages
//!   commits  ----> Hub ----> take(stream) the next message, ready to be sent
//!   views    ----> Hub.step() reads history, in small steps
//!   time     ----> Hub.tick(), at next_deadline()
//! ```
//!
//! In a split keyspace, the hub gets its events from [queries](Hub::next_query) instead. `ranges/mod.rs` explains this.
//!
//! # Synced watchers and watchers that are behind
//!
//! A *synced* watcher has received all events up to [`Hub::revision`], and gets new ones when their commit is
//! published. A watcher that starts in the past, or whose stream is full, is *behind*. It stores the next revision that
//! it needs, and reads the history from there in [`Hub::catch_up`]. When it has reached the revision of the hub, it is
//! synced. The two states are separated by a single revision, so no event is lost or sent twice:
//!
//! INVARIANT: a synced watcher has received exactly the events of all commits up to `Hub::revision`. A watcher that is
//! behind at `n` has received exactly those of all commits before `n`.
//!
//! Each stream has a buffer of limited size. If it is full, new events are not added, and its watchers fall behind.
//! They are *stalled* until the client has received half of the buffer. So a slow client needs no more memory than its
//! buffer, and does not delay other clients.
//!
//! # Memory and time
//!
//! A client chooses the number of watchers and the size of a revision, so their product has no useful limit. The hub
//! therefore asks the [`Memory`] of a stream before it builds a message for it. After a refusal, the watchers of the stream
//! stall, too. Without a reservation the hub holds only the events of one step or one small window.
//!
//! Each call does about [`Limits::step_work_max`] of work, plus a few operations for each watcher. If a new commit needs
//! more, its watchers fall behind, and read it in as many steps as necessary.
//!
//! # Shared events
//!
//! Watchers with the same keys and the same filter share a *topic*. The hub finds the topics of a commit by an index
//! instead of scanning all of them. It encodes each event once, and combines the events of a commit once for each
//! topic. Every watcher of the topic gets a message with its own header and a reference to these bytes.
//!
//! Watchers that are behind at the same revision form a *cohort*, which reads the history together, in windows of
//! limited size. A window ends before the next cohort, and then the two cohorts merge. The cohorts take turns, one
//! window each. So neither a long history nor many new watchers delay the others for long.
//!
//! # The revision of a header
//!
//! A client resumes a watch at the revision of the last header plus one. So a header never contains a higher revision
//! than the watcher has received, neither when the watch is created nor while it reads history. etcd sends its newest
//! revision in both cases.
//!
//! # Other differences from etcd 3.5 to 3.7
//!
//! - When a compaction cancels a watch, its ID becomes free, and the stream answers progress requests again.
//! - A watch without `fragment` is cancelled at a revision whose events exceed [`Limits::message_bytes_max`].
//! - A stream has at most [`Limits::watchers_per_stream_max`] watchers.
//!
//! Sources: `server/etcdserver/api/v3rpc/watch.go`, `server/storage/mvcc/watchable_store.go`, `watcher.go` and
//! `watcher_group.go` of etcd-io/etcd (3.5.1, 3.7), and the responses of 3.5.1.
//!
//! # Caveats
//!
//! - The previous version of a key (`prev_kv`) is read when the event is sent. For a watcher that is behind, it may
//!   have been compacted meanwhile. Then the event does not contain it, like in etcd.
//! - A buffer can exceed its limit by one message.
//! - The hub reads one window at a time, so a huge revision delays the other watchers of its keyspace that are behind.

mod bookmarks;
mod catch_up;
mod encode;
mod fragments;
mod history;
mod hub;
mod index;
mod interval;
mod message;
mod publish;
mod ranges;
mod schedule;
mod slab;
mod stream;
#[cfg(test)]
mod tests;
mod window;
mod work;

use std::time::Duration;

pub use bookmarks::Bookmarks;
pub use hub::{Counts, Hub, RequestError};
pub use message::{Kind, Message};
pub use ranges::QueryId;
pub use stream::{Memory, StreamId, Usage};

/// The limits of a hub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The size of a stream's buffer. When it is full, the stream's watchers fall behind until the client has received
    /// half of it.
    pub stream_bytes_max: usize,
    /// The maximum number of watchers on a stream.
    pub watchers_per_stream_max: usize,
    /// The maximum number of commits in a window of history.
    pub window_commits_max: usize,
    /// A window ends with the commit at which it reaches this size. Both the data that was read and the events for all
    /// topics count.
    pub window_bytes_max: usize,
    /// The maximum size of the events in one message. It must be much larger than a window.
    pub message_bytes_max: usize,
    /// The work after which [`Hub::publish`] and [`Hub::catch_up`] return. A unit takes about 50 ns, or copies 128 bytes.
    pub step_work_max: usize,
    /// If a watcher accepts fragments, a message of this size is split.
    pub fragment_bytes: usize,
    /// The time between progress notifications while there are no events. Each stream adds a different delay of up to a
    /// tenth.
    pub progress_interval: Duration,
    /// How long the hub waits for a data range before it continues without the watchers of that range: half an election timeout.
    pub silence: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            stream_bytes_max: 4 << 20,
            watchers_per_stream_max: 1 << 20,
            window_commits_max: 1000,
            window_bytes_max: 1 << 20,
            message_bytes_max: 1 << 30,
            step_work_max: 50_000,
            fragment_bytes: 2 << 20,
            progress_interval: Duration::from_secs(600),
            silence: Duration::from_millis(500),
        }
    }
}

/// The configuration of a hub.
#[derive(Clone, Copy, Debug)]
pub struct WatchConfig {
    /// Part of every header.
    pub cluster_id: u64,
    /// Part of every header.
    pub member_id: u64,
    /// The limits.
    pub limits: Limits,
    /// The seed for the delays of progress notifications and for the balance of the trees.
    pub seed: u64,
}
