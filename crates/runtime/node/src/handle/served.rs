//! What the core thread publishes about a range whose keyspace frontends use.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use arc_swap::ArcSwap;
use keyspace::Error;
use multiraft::{NodeId, RangeId};
use mvcc::{Commit, Reader, View};
use node_core::RangeStatus;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::FEED_COMMITS_MAX;
use super::rate::Rate;
use crate::runtime::Limit;

/// A keyspace can have this many pending requests even while others use up their share of the node.
const IN_FLIGHT_MODEST: usize = 128;

/// The view, the status and the feeds of a range that frontends use.
pub(crate) struct Served {
    pub(crate) range: RangeId,
    reader: ArcSwap<Reader>,
    /// If the range is a sequencer: the last layout that was read.
    pub(crate) layout: arc_swap::ArcSwapOption<keyspace::split::Layout>,
    feeds: Mutex<Vec<mpsc::Sender<Arc<Commit>>>>,
    /// The fields of [`RangeStatus`]. They change in every turn, and frontends read them for every call.
    term: AtomicU64,
    leader: AtomicU64,
    committed: AtomicU64,
    applied: AtomicU64,
    generation: AtomicU64,
    timeline: AtomicU64,
    /// Until when the first range [delays](node_core::Lag) the writes of this node, in milliseconds on its clock; 0 if it never has.
    pub(super) lags_until_ms: AtomicU64,
    /// How much of the rate limit the clients have used.
    pub(super) rate: Rate,
    /// The pending requests of this keyspace.
    pub(super) in_flight: Arc<Limit>,
    /// The earliest time at which a client may store another leader for this keyspace in the catalog.
    pub(super) next_leader_at: tokio::sync::Mutex<Instant>,
    /// Why this member no longer serves the keyspace.
    end: OnceLock<Error>,
    /// The number of calls, and how many of them the core thread has counted.
    pub(crate) calls: AtomicU64,
    counted: AtomicU64,
}

impl Served {
    pub(crate) fn new(range: RangeId, reader: Reader, status: RangeStatus) -> Arc<Self> {
        let served = Self {
            range,
            reader: ArcSwap::from_pointee(reader),
            layout: None.into(),
            feeds: Mutex::default(),
            term: AtomicU64::default(),
            leader: AtomicU64::default(),
            committed: AtomicU64::default(),
            applied: AtomicU64::default(),
            generation: AtomicU64::default(),
            timeline: AtomicU64::default(),
            lags_until_ms: AtomicU64::default(),
            rate: Rate::default(),
            in_flight: Limit::new(IN_FLIGHT_MODEST),
            next_leader_at: Instant::now().into(),
            end: OnceLock::new(),
            calls: AtomicU64::default(),
            counted: AtomicU64::default(),
        };
        served.set_status(status);
        Arc::new(served)
    }

    pub(crate) fn view(&self) -> View {
        self.reader.load().view()
    }

    pub(crate) fn status(&self) -> RangeStatus {
        let read = |number: &AtomicU64| number.load(Ordering::Relaxed);
        RangeStatus {
            term: read(&self.term),
            leader: Some(NodeId(read(&self.leader))).filter(|node| node.0 != 0),
            applied: read(&self.applied),
            committed: read(&self.committed),
            rate_limit: self.rate.limit().unwrap_or(0),
            generation: read(&self.generation),
            timeline: read(&self.timeline),
        }
    }

    pub(super) fn reference(&self) -> catalog::RangeRef {
        catalog::RangeRef { id: self.range, generation: Some(self.generation()) }
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Relaxed)
    }

    pub(crate) fn set_status(&self, status: RangeStatus) {
        self.term.store(status.term, Ordering::Relaxed);
        self.leader.store(status.leader.map_or(0, |node| node.0), Ordering::Relaxed);
        self.committed.store(status.committed, Ordering::Relaxed);
        self.applied.store(status.applied, Ordering::Relaxed);
        self.rate.set_limit(status.rate_limit);
        self.generation.store(status.generation, Ordering::Relaxed);
        self.timeline.store(status.timeline, Ordering::Relaxed);
    }

    pub(crate) fn ended(&self) -> Option<Error> {
        self.end.get().cloned()
    }

    /// The number of calls since the last use of this function.
    pub(crate) fn take_calls(&self) -> u64 {
        let calls = self.calls.load(Ordering::Relaxed);
        calls - self.counted.swap(calls, Ordering::Relaxed)
    }

    /// After [`Served::end`], a feed ends immediately.
    pub(crate) fn subscribe(&self) -> mpsc::Receiver<Arc<Commit>> {
        let (sender, receiver) = mpsc::channel(FEED_COMMITS_MAX);
        let mut feeds = self.feeds.lock().unwrap_or_else(PoisonError::into_inner);
        feeds.retain(|feed| !feed.is_closed());
        if self.end.get().is_none() {
            feeds.push(sender);
        }
        receiver
    }

    pub(crate) fn has_feeds(&self) -> bool {
        let feeds = self.feeds.lock().unwrap_or_else(PoisonError::into_inner);
        feeds.iter().any(|feed| !feed.is_closed())
    }

    /// Sends applied commits to the subscribers. Removes those that are too slow.
    pub(crate) fn publish(&self, commits: &[(RangeId, Arc<Commit>)]) {
        let mut feeds = self.feeds.lock().unwrap_or_else(PoisonError::into_inner);
        feeds.retain(|feed| commits.iter().all(|(_, new)| feed.try_send(Arc::clone(new)).is_ok()));
    }

    /// A snapshot has replaced the state. All feeds end, because they lack its commits.
    pub(crate) fn replace(&self, reader: Reader) {
        self.reader.store(Arc::new(reader));
        self.end_feeds();
    }

    pub(crate) fn end(&self, reason: Error) {
        self.end.get_or_init(|| reason);
        self.end_feeds();
    }

    fn end_feeds(&self) {
        self.feeds.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }
}
