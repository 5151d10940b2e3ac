//! The watches of one keyspace on a frontend thread. They share one hub, which a task drives.
//!
//! The hub reports which streams have messages. The task of each stream takes them as fast as its client receives them.
//! The function [`drive`] does everything else, like reading old events for watchers that lag behind, and sending
//! progress notifications. It works in small steps, so that other tasks get their turn.
//!
//! Caveat: old events are read on the frontend thread. If the disk is slow, this delays all clients of the thread.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use etcd::watch::{Hub, Message, RequestError, StreamId};
use mvcc::{Commit, ReadError, Revision};
use prometheus_client::metrics::gauge::Gauge;
use proto::etcdserverpb::WatchRequest;
use tokio::sync::Notify;

use crate::backend::Backend;
use crate::budget::{Account, Charge};
use crate::keyspace::Keyspace;

/// Wakes the task of a stream. A signal stays set until the task has waited for it.
struct Signals {
    /// The memory of the stream's watchers and messages.
    charge: RefCell<Charge>,
    /// The hub has a message for the stream.
    message: Signal,
    /// The hub may accept another request of the stream.
    capacity: Signal,
}

#[derive(Default)]
struct Signal {
    is_set: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl Signal {
    fn set(&self) {
        self.is_set.set(true);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Waits until the signal is set, and resets it.
    async fn wait(&self) {
        poll_fn(|context| {
            if self.is_set.take() {
                return Poll::Ready(());
            }
            let mut waker = self.waker.borrow_mut();
            if !waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
                *waker = Some(context.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }
}

/// The watch hub, and the signals for the streams that use it.
pub(crate) struct Watches {
    hub: RefCell<Hub>,
    config: etcd::watch::Config,
    signals: RefCell<BTreeMap<StreamId, Rc<Signals>>>,
    /// Increases when the hub was replaced after an error. Streams of earlier generations have ended.
    generation: Cell<u64>,
    /// Wakes the task that drives the hub.
    wake: Notify,
    /// The slow watchers of all frontends, and how many of them this one has added.
    slow: Gauge,
    added: Cell<i64>,
    began: Instant,
}

/// The state could not be read, so all watch streams have ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HubReset;

impl Watches {
    /// Creates a hub. `slow` counts the watchers that have not received all events yet.
    pub(crate) fn new(
        config: etcd::watch::Config,
        revision: Revision,
        term: u64,
        slow: Gauge,
    ) -> Watches {
        Watches {
            hub: RefCell::new(Hub::new(config, revision, term)),
            config,
            signals: RefCell::default(),
            generation: Cell::new(0),
            wake: Notify::new(),
            slow,
            added: Cell::new(0),
            began: Instant::now(),
        }
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Opens a stream. It is closed when the returned value is dropped.
    pub(crate) fn open<B: Backend>(
        keyspace: &Rc<Keyspace<B>>,
        account: &Arc<Account>,
    ) -> Stream<B> {
        keyspace.follow();
        let watches = &keyspace.watches;
        let id = watches.hub.borrow_mut().open(watches.now());
        let signals = Rc::new(Signals {
            charge: RefCell::new(account.charge(0)),
            message: Signal::default(),
            capacity: Signal::default(),
        });
        watches.signals.borrow_mut().insert(id, Rc::clone(&signals));
        keyspace.metrics.watch_streams.inc();
        watches.wake.notify_one();
        Stream { keyspace: Rc::clone(keyspace), id, signals, generation: watches.generation.get() }
    }

    /// Passes commits to all watches.
    pub(crate) fn publish<B: Backend>(keyspace: &Keyspace<B>, commits: &[Arc<Commit>]) {
        let view = keyspace.backend.view();
        let newest = commits.last().map(|commit| commit.revision);
        assert!(newest <= Some(view.revision()), "a watcher can read what its event reports");
        let watches = &keyspace.watches;
        let published =
            commits.iter().try_for_each(|commit| watches.hub.borrow_mut().publish(commit, &view));
        watches.notify(keyspace, published);
    }

    /// Must be called when some commits may be missing in the feed. Watchers read the missed changes from the state.
    pub(crate) fn skip_to_current<B: Backend>(keyspace: &Keyspace<B>) {
        let revision = keyspace.backend.view().revision();
        let watches = &keyspace.watches;
        watches.hub.borrow_mut().jump(revision);
        watches.notify(keyspace, Ok(()));
    }

    /// Signals the streams that have messages. If the state could not be read, replaces the hub and ends all streams.
    fn notify<B: Backend, T>(&self, keyspace: &Keyspace<B>, outcome: Result<T, ReadError>) {
        let term = keyspace.backend.raft_status().term;
        if let Err(error) = outcome {
            tracing::error!(%error, "watches end because the state cannot be read");
            let revision = keyspace.backend.view().revision();
            *self.hub.borrow_mut() = Hub::new(self.config, revision, term);
            self.generation.set(self.generation.get() + 1);
            for signals in std::mem::take(&mut *self.signals.borrow_mut()).into_values() {
                signals.message.set();
                signals.capacity.set();
            }
        }
        let mut hub = self.hub.borrow_mut();
        hub.set_term(term);
        self.notify_streams(&mut hub);
    }

    /// Signals the streams that have messages, and wakes the driver if watchers lag behind.
    fn notify_streams(&self, hub: &mut RefMut<'_, Hub>) {
        let signals = self.signals.borrow();
        while let Some(stream) = hub.next_ready() {
            if let Some(signals) = signals.get(&stream) {
                signals.charge.borrow_mut().set(hub.memory_bytes(stream));
                signals.message.set();
            }
        }
        if hub.is_behind() {
            self.wake.notify_one();
        }
        self.count_slow(hub);
    }

    fn count_slow(&self, hub: &Hub) {
        let slow = i64::try_from(hub.counts().behind).unwrap_or(i64::MAX);
        let before = self.added.replace(slow);
        if slow != before {
            self.slow.inc_by(slow - before);
        }
    }
}

/// Drives the hub of a frontend: reads old events for watchers that lag behind, and handles deadlines.
pub(crate) async fn drive<B: Backend>(keyspace: Rc<Keyspace<B>>) {
    let watches = &keyspace.watches;
    loop {
        let (deadline, behind) = {
            let hub = watches.hub.borrow();
            (hub.next_deadline(), hub.is_behind())
        };
        let due = deadline.is_some_and(|deadline| deadline <= watches.now());
        if due {
            watches.hub.borrow_mut().tick(watches.now());
            watches.notify(&keyspace, Ok(()));
        }
        let read = if behind {
            let view = keyspace.backend.view();
            let commits = watches.config.limits.window_commits_max;
            let read = watches.hub.borrow_mut().catch_up(&view, commits);
            let done = *read.as_ref().unwrap_or(&0);
            watches.notify(&keyspace, read);
            done
        } else {
            0
        };
        if read > 0 || due {
            tokio::task::yield_now().await;
            continue;
        }
        let deadline = watches.hub.borrow().next_deadline();
        let time = async {
            match deadline {
                Some(deadline) => {
                    tokio::time::sleep(deadline.saturating_sub(watches.now())).await;
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = watches.wake.notified() => {}
            () = time => {}
        }
    }
}

/// A watch stream of a client.
pub(crate) struct Stream<B: Backend> {
    keyspace: Rc<Keyspace<B>>,
    id: StreamId,
    signals: Rc<Signals>,
    generation: u64,
}

impl<B: Backend> Stream<B> {
    /// Fails if the hub was replaced since the stream was opened.
    fn check(&self) -> Result<(), HubReset> {
        if self.generation == self.keyspace.watches.generation.get() {
            Ok(())
        } else {
            Err(HubReset)
        }
    }

    /// Waits until the hub can accept a request.
    pub(crate) async fn accepts(&self) -> Result<(), HubReset> {
        loop {
            self.check()?;
            if self.keyspace.watches.hub.borrow().accepts(self.id) {
                return Ok(());
            }
            self.signals.capacity.wait().await;
        }
    }

    /// Passes a request to the hub, or the reason to refuse it. The caller must have waited for [`Stream::accepts`].
    pub(crate) fn request(&self, request: Result<WatchRequest, String>) -> Result<(), HubReset> {
        self.check()?;
        let watches = &self.keyspace.watches;
        let mut hub = watches.hub.borrow_mut();
        // The term can also change without a commit.
        hub.set_term(self.keyspace.backend.raft_status().term);
        let taken = match request {
            Ok(request) => hub.request(self.id, request),
            Err(reason) => hub.refuse(self.id, reason),
        };
        watches.notify_streams(&mut hub);
        match taken {
            Ok(()) => Ok(()),
            Err(RequestError::Full | RequestError::UnknownStream) => Err(HubReset),
        }
    }

    /// Waits for the next message of the stream.
    pub(crate) async fn next(&self) -> Result<Message, HubReset> {
        loop {
            self.check()?;
            let message = {
                let mut hub = self.keyspace.watches.hub.borrow_mut();
                let message = hub.take(self.id);
                self.signals.charge.borrow_mut().set(hub.memory_bytes(self.id));
                // Taking a message may allow the stream's watchers to continue reading old events.
                if message.is_some() && hub.is_behind() {
                    self.keyspace.watches.wake.notify_one();
                }
                message
            };
            match message {
                Some(message) => {
                    self.signals.capacity.set();
                    return Ok(message);
                }
                None => self.signals.message.wait().await,
            }
        }
    }
}

impl<B: Backend> Drop for Stream<B> {
    fn drop(&mut self) {
        let watches = &self.keyspace.watches;
        if self.check().is_ok() {
            let mut hub = watches.hub.borrow_mut();
            hub.close(self.id);
            watches.count_slow(&hub);
            watches.signals.borrow_mut().remove(&self.id);
        }
        self.keyspace.metrics.watch_streams.dec();
    }
}
