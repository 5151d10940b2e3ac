//! What the core thread publishes about a range whose keyspace frontends use.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;
use mvcc::{Commit, Reader, View};
use store::{NodeId, RangeId};
use tokio::sync::mpsc;

use super::FEED_COMMITS_MAX;
use crate::core::RangeStatus;

/// See the module.
pub(crate) struct Served {
    pub(crate) range: RangeId,
    reader: ArcSwap<Reader>,
    feeds: Mutex<Vec<mpsc::Sender<Arc<Commit>>>>,
    /// The fields of [`RangeStatus`]. They change in every turn, and frontends read them for every call.
    term: AtomicU64,
    leader: AtomicU64,
    committed: AtomicU64,
    applied: AtomicU64,
    is_deleted: AtomicBool,
}

impl Served {
    pub(crate) fn new(range: RangeId, reader: Reader, status: RangeStatus) -> Arc<Self> {
        let served = Self {
            range,
            reader: ArcSwap::from_pointee(reader),
            feeds: Mutex::default(),
            term: AtomicU64::default(),
            leader: AtomicU64::default(),
            committed: AtomicU64::default(),
            applied: AtomicU64::default(),
            is_deleted: AtomicBool::default(),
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
        }
    }

    pub(crate) fn set_status(&self, status: RangeStatus) {
        self.term.store(status.term, Ordering::Relaxed);
        self.leader.store(status.leader.map_or(0, |node| node.0), Ordering::Relaxed);
        self.committed.store(status.committed, Ordering::Relaxed);
        self.applied.store(status.applied, Ordering::Relaxed);
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.is_deleted.load(Ordering::Relaxed)
    }

    /// The feed of a deleted keyspace ends immediately.
    pub(crate) fn subscribe(&self) -> mpsc::Receiver<Arc<Commit>> {
        let (sender, receiver) = mpsc::channel(FEED_COMMITS_MAX);
        let mut feeds = self.feeds.lock().unwrap_or_else(PoisonError::into_inner);
        feeds.retain(|feed| !feed.is_closed());
        feeds.extend(Some(sender).filter(|_| !self.is_deleted()));
        receiver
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

    pub(crate) fn delete(&self) {
        self.is_deleted.store(true, Ordering::Relaxed);
        self.end_feeds();
    }

    fn end_feeds(&self) {
        self.feeds.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }
}
