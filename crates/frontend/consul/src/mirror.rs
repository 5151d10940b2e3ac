//! A [`State`] that follows its keyspace through one watch.
//!
//! A read from a mirror is linearizable: it gets the current revision from the keyspace, and waits until the mirror has reached that.
//! If the last writes were to other keys, no event tells the mirror so. It then asks its watch for the progress. The watch cache of
//! Kubernetes works like this (KEP-2340).

use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use api::Dispatcher;
use discovery::ErrorKind::Unavailable;
use discovery::ops::{self, Span};
use discovery::{Consistency, Error, State, Topic, layout};
use node::retry::{self, Backoff};
use proto::etcdserverpb as pb;
use proto::mvccpb::Event;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::Consul;
use crate::caller::error_of;
use crate::pace::Pace;
use crate::subscriptions::{Subscription, Subscriptions};

/// A watch that is behind ignores a request for its progress. The mirror resends it, and doubles the delay each time.
const PROGRESS_BACKOFF: Backoff =
    Backoff::doubling(Duration::from_millis(2), Duration::from_millis(250));

pub(crate) struct Mirror {
    state: RefCell<State>,
    subscriptions: Subscriptions,
    /// The highest revision that a reader has waited for, and a notification when it rises.
    wanted: Cell<i64>,
    wants_more: Notify,
    /// Notified when the state changes, or the mirror ends.
    advanced: Notify,
    /// Why the mirror no longer follows.
    ended: OnceCell<Error>,
    /// The last time at which the mirror was known to be current.
    confirmed: Cell<Option<Instant>>,
    pace: Pace,
}

impl Mirror {
    /// An empty mirror of this revision.
    pub(crate) fn new(consul: &Consul, revision: i64) -> Rc<Self> {
        Rc::new(Self {
            state: RefCell::new(State::new(revision, consul.config.limits)),
            subscriptions: Subscriptions::default(),
            wanted: Cell::new(revision),
            wants_more: Notify::new(),
            advanced: Notify::new(),
            ended: OnceCell::new(),
            confirmed: Cell::new(None),
            pace: Pace::default(),
        })
    }

    /// The caller must not keep the result while it waits.
    pub(crate) fn state(&self) -> Ref<'_, State> {
        self.state.borrow()
    }

    pub(crate) fn revision(&self) -> i64 {
        self.state().revision()
    }

    pub(crate) fn subscribe(&self, topic: Topic) -> Rc<Subscription> {
        // Unlike for a key, the state knows the last change of all entries. A later revision would wake their readers without a write.
        let unchanged_since =
            if topic == Topic::Entries { self.state().index(&topic) } else { self.revision() };
        self.subscriptions.subscribe(topic, unchanged_since)
    }

    /// Ends the mirror, or tells its readers again that they should look for a new one.
    pub(crate) fn end(&self, reason: Error) {
        self.ended.get_or_init(|| reason);
        self.subscriptions.end();
        self.advanced.notify_waiters();
        self.wants_more.notify_one();
    }

    pub(crate) fn confirmed(&self) -> Option<Instant> {
        self.confirmed.get()
    }

    pub(crate) fn confirm(&self, time: Instant) {
        self.confirmed.set(Some(time));
        self.advanced.notify_waiters();
    }

    /// Fails if the mirror has ended.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.ended.get().cloned().map_or(Ok(()), Err)
    }

    /// Waits for the next change of the state.
    pub(crate) async fn changed(&self) {
        self.advanced.notified().await;
    }

    /// Waits until the state meets a condition.
    pub(crate) async fn until(
        &self,
        patience: Duration,
        is_met: impl Fn(&State) -> bool,
    ) -> Result<(), Error> {
        let mut deadline = None;
        while !is_met(&self.state()) {
            self.check()?;
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + patience);
            let late = |_| {
                Unavailable
                    .because("this node has not received a change in time: see `quorate status`")
            };
            tokio::time::timeout_at(deadline, self.changed()).await.map_err(late)?;
        }
        Ok(())
    }

    /// Waits until the mirror has all changes up to this revision.
    pub(crate) async fn catch_up(&self, revision: i64, patience: Duration) -> Result<(), Error> {
        if revision > self.wanted.get().max(self.revision()) {
            self.wanted.set(revision);
            self.wants_more.notify_one();
        }
        self.until(patience, |state| state.revision() >= revision).await
    }

    /// Reads the keys of its first revision. That needs no quorum.
    pub(crate) async fn load(&self, consul: &Consul, keyspace: &Dispatcher) -> Result<(), Error> {
        for prefix in layout::OF_STATE {
            let all = Consistency::Stale.range(Span::prefix(prefix));
            let mut request = pb::RangeRequest { revision: self.revision(), ..all };
            loop {
                // etcd's API can write values that are far larger than any record.
                let page =
                    keyspace.range_page(&request).await.map_err(|failure| error_of(&failure))?;
                for stored in &page.kvs {
                    self.pace
                        .run(|| self.state.borrow_mut().load(consul.node().now(), stored))
                        .await;
                    self.check_size(consul)?;
                }
                match page.kvs.last() {
                    Some(last) if page.more => request.key = ops::successor(&last.key),
                    _ => break,
                }
            }
        }
        Ok(())
    }

    /// Applies all later changes, until the watch fails or the mirror ends.
    pub(crate) async fn follow(
        &self,
        consul: &Consul,
        keyspace: &Dispatcher,
    ) -> Result<Infallible, Error> {
        let Span { key, end: range_end } = Span::prefix(layout::ROOT);
        let start_revision = self.revision() + 1;
        let mut watch = keyspace.watch(pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            ..Default::default()
        });
        let mut pauses = retry::pauses(PROGRESS_BACKOFF);
        let mut delay = pauses.after_failure();
        let mut lag = node::LagReporter::new(node::Queue::Mirror);
        loop {
            self.check()?;
            let is_behind = self.wanted.get() > self.revision();
            tokio::select! {
                biased;
                response = watch.next() => {
                    let began = Instant::now();
                    self.receive(consul, &response.map_err(|failure| error_of(&failure))?).await?;
                    // A new mirror first reads old changes, which must not slow the writers.
                    if self.confirmed().is_some() && let Some(local) = keyspace.local_keyspace() {
                        lag.worked(&local.node, self.revision(), began.elapsed());
                    }
                    continue;
                }
                () = self.wants_more.notified() => pauses.reset(),
                () = tokio::time::sleep(delay), if is_behind => {}
            }
            delay = pauses.after_failure();
            if self.wanted.get() > self.revision() {
                watch.request_progress();
            }
        }
    }

    async fn receive(&self, consul: &Consul, response: &pb::WatchResponse) -> Result<(), Error> {
        if response.canceled {
            let reason =
                if response.compact_revision > 0 { "compacted" } else { &response.cancel_reason };
            return Err(
                Unavailable.because(format!("the watch of the services has ended: {reason}"))
            );
        }
        if let Some(header) = &response.header
            && response.events.is_empty()
            && !response.created
        {
            self.state.borrow_mut().advance(header.revision);
        }
        let revision = |event: &Event| event.kv.as_ref().map(|stored| stored.mod_revision);
        for events in response.events.chunk_by(|a, b| revision(a) == revision(b)) {
            // No reader may run between the change and its publication, or it would take a cached answer for current.
            let apply = || {
                let topics = self.state.borrow_mut().apply(consul.node().now(), events);
                self.subscriptions.publish(&topics, self.revision());
            };
            self.pace.run(apply).await;
            self.check_size(consul)?;
        }
        self.advanced.notify_waiters();
        Ok(())
    }

    /// Registrations are refused at the limit. But outputs still grow, and etcd's API can write anything.
    fn check_size(&self, consul: &Consul) -> Result<(), Error> {
        let limits = &consul.config.limits;
        if self.state().bytes() > 2 * limits.state_bytes_max + limits.deletions_bytes_max {
            let what = "the memory for the keys below /consul/nodes/, services/ and sessions/";
            return Err(
                Error::over_limit(what, "state_bytes_max", limits.state_bytes_max).exhausted()
            );
        }
        self.check()
    }
}
