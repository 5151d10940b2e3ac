//! The watches of one keyspace on a frontend thread. They share one hub, which a task drives.
//!
//! The hub reports which streams have messages. The task of each stream takes them as fast as its client receives them.
//! The function [`drive`] does everything else, like reading old events for watchers that lag behind, and sending
//! progress notifications. It works in small steps, so that other tasks get their turn.
//!
//! A stream may buffer [`UNRESERVED_BYTES`] of messages, which are only charged to its connection. For more it needs a
//! reservation. If it gets none at once, its task waits for one, and its watchers read the missed events afterwards.
//!
//! In a split keyspace, the commits of the sequencer only wake the hub, which then queries the data ranges for their events. This thread
//! reads the events of local replicas itself. In a single-range keyspace, the hub takes the events directly from the commits, because a
//! query would add a read of the state to each event. Only the hub knows this difference: the feed, the streams and their limits are the
//! same.
//!
//! Caveat: old events are read on the frontend thread. If the disk is slow, this delays all clients of the thread.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use keyspace::split::{Answer, Query};
use keyspace::watch::{Bookmarks, Hub, Memory, Message, QueryId, RequestError, StreamId, Usage};
use mvcc::{Commit, ReadError, Revision};
use node::{Cost, LagReporter, Lane, Queue};
use prometheus_client::metrics::gauge::Gauge;
use proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use tokio::sync::{Notify, mpsc};

use crate::attribution::connections::Usage as ClientUsage;
use crate::budget::{Account, Charge, Reservation, Tenant, Use};
use crate::keyspace::Keyspace;

/// A stream may buffer this much without a reservation. Reservations grow in such steps, too.
const UNRESERVED_BYTES: usize = 64 << 10;

/// Events of at least this size are sent without copying them, and share their memory with other watchers. For smaller
/// events, a copy is cheaper than an additional DATA frame.
pub(crate) const SHARED_BYTES_MIN: usize = 4096;

/// The number of commits that are published in one step. The task then yields, so that connections can send the events before their queues
/// fill up.
const COMMITS_AT_ONCE: usize = 128;

/// If more commits wait for the hub, they are dropped, and the watchers read them from a view.
const BACKLOG_BYTES_MAX: usize = 8 << 20;

/// The memory of a change in addition to its key and record.
const CHANGE_BYTES: usize = 256;

/// This many units of the hub's work are charged like reading one row.
const WORK_PER_ROW: usize = 16;

/// The thread yields to other tasks after it has read pages of events for this time.
const READING_TURN: Duration = Duration::from_millis(2);

/// Commits, in the order in which this node applies them: see [`node::Handle::subscribe`].
pub(crate) type Feed = mpsc::Receiver<Arc<Commit>>;

/// The memory of a stream, and the signals that wake its task. A signal stays set until the task has waited for it.
struct Signals {
    account: Arc<Account>,
    /// The statistics of the connection, in which the lag of the stream is recorded.
    client: Option<Arc<ClientUsage>>,
    /// The memory of the stream's watchers, and of the messages that `reservation` does not cover.
    charge: RefCell<Charge>,
    reservation: RefCell<Reservation>,
    /// Whether the stream has waited for its reservation, and the hub has not used it yet.
    is_granted: Cell<bool>,
    /// The hub has a message for the stream.
    message: Signal,
    /// The hub may accept another request of the stream.
    capacity: Signal,
    /// See [`Hub::starved_streams`].
    starved: Signal,
}

impl Memory for Signals {
    fn reserve(&self, bytes: usize) -> bool {
        if bytes <= UNRESERVED_BYTES {
            return true;
        }
        let mut reservation = self.reservation.borrow_mut();
        let needed = bytes.min(self.account.reservation_bytes_max(Use::Responses));
        let missing = needed.saturating_sub(reservation.bytes());
        missing == 0 || reservation.try_grow(missing.next_multiple_of(UNRESERVED_BYTES))
    }
}

impl Signals {
    /// Releases the reserved memory that the stream no longer needs, and charges for the memory that no reservation covers.
    fn update(&self, usage: Usage) {
        let mut reservation = self.reservation.borrow_mut();
        let bytes = usage.buffered_bytes + usage.promised_bytes;
        if bytes > UNRESERVED_BYTES || !usage.is_behind || usage.wanted_bytes.is_some() {
            self.is_granted.set(false);
        }
        if !self.is_granted.get() {
            reservation.shrink_to(bytes.next_multiple_of(UNRESERVED_BYTES));
        }
        let reserved = reservation.bytes();
        reservation.set_in_transit(reserved > 0 && usage.buffered_bytes > 0);
        self.charge.borrow_mut().set(usage.watcher_bytes + bytes.saturating_sub(reserved));
    }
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
    config: keyspace::watch::WatchConfig,
    signals: RefCell<BTreeMap<StreamId, Rc<Signals>>>,
    /// Increases when the hub was replaced after an error. Streams of earlier generations have ended.
    generation: Cell<u64>,
    /// Wakes the task that drives the hub.
    wake: Notify,
    /// `slow` counts the slow watchers of all frontend threads, and `added` is this thread's share of it.
    slow: Gauge,
    added: Cell<i64>,
    /// The tenant counts the watches of all frontend threads, and `watches` is this thread's share of that count.
    tenant: Arc<Tenant>,
    watches: Cell<usize>,
    /// The clients whose lag is not zero.
    lagging: RefCell<Vec<Arc<ClientUsage>>>,
    lag: RefCell<LagReporter>,
    began: Instant,
}

/// The state could not be read, so all watch streams have ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HubReset;

impl Watches {
    /// Creates a hub. `slow` counts the watchers that have not received all events yet.
    pub(crate) fn new(
        config: keyspace::watch::WatchConfig,
        revision: Revision,
        term: u64,
        slow: Gauge,
        tenant: &Arc<Tenant>,
    ) -> Watches {
        Watches {
            hub: RefCell::new(Hub::new(config, revision, term)),
            config,
            signals: RefCell::default(),
            generation: Cell::new(0),
            wake: Notify::new(),
            slow,
            added: Cell::new(0),
            tenant: Arc::clone(tenant),
            watches: Cell::new(0),
            lagging: RefCell::default(),
            lag: RefCell::new(LagReporter::new(Queue::Watch)),
            began: Instant::now(),
        }
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Opens a stream. It is closed when the returned value is dropped.
    pub(crate) fn open(
        keyspace: &Rc<Keyspace>,
        account: &Arc<Account>,
        client: Option<&Arc<ClientUsage>>,
    ) -> Stream {
        keyspace.follow();
        let watches = &keyspace.watches;
        let signals = Rc::new(Signals {
            account: Arc::clone(account),
            client: client.cloned(),
            charge: RefCell::new(account.charge(0)),
            reservation: RefCell::new(Reservation::empty(account, Use::Responses)),
            is_granted: Cell::new(false),
            message: Signal::default(),
            capacity: Signal::default(),
            starved: Signal::default(),
        });
        let memory = Rc::<Signals>::clone(&signals);
        let id = watches.hub.borrow_mut().open_with(watches.now(), Some(memory));
        watches.signals.borrow_mut().insert(id, Rc::clone(&signals));
        watches.wake.notify_one();
        Stream {
            keyspace: Rc::clone(keyspace),
            id,
            signals,
            generation: watches.generation.get(),
            waiting: Cell::new(None),
        }
    }

    /// Passes the commits of a feed to all watches, until the feed ends. Each iteration moves the whole feed into a backlog with a size
    /// limit, because the feed itself has no limit in bytes.
    pub(crate) async fn publish_all(keyspace: &Keyspace, feed: &mut Feed) {
        let mut received = Vec::new();
        let mut backlog = VecDeque::new();
        while !backlog.is_empty() || feed.recv_many(&mut received, COMMITS_AT_ONCE).await > 0 {
            backlog.extend(received.drain(..));
            backlog.extend((0..feed.len()).map_while(|_| feed.try_recv().ok()));
            Self::publish(keyspace, &mut backlog);
            if backlog.iter().map(|commit| memory_of(commit)).sum::<usize>() > BACKLOG_BYTES_MAX {
                backlog.clear();
                Self::skip_to_current(keyspace);
            }
            if !backlog.is_empty() || !feed.is_empty() {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Passes the oldest commits to all watches, for one step of work.
    fn publish(keyspace: &Keyspace, commits: &mut VecDeque<Arc<Commit>>) {
        let view = keyspace.node.view();
        let newest = commits.back().map(|commit| commit.revision);
        assert!(newest <= Some(view.revision()), "a watcher can read what its event reports");
        let watches = &keyspace.watches;
        let mut hub = watches.hub.borrow_mut();
        let began = Instant::now();
        let mut work = 0;
        let mut published = hub.observe(&view);
        for _ in 0..COMMITS_AT_ONCE {
            let Some(commit) = commits.pop_front() else { break };
            published = published.and_then(|()| hub.publish(&commit, &view));
            work += hub.take_work();
            if published.is_err() || work >= hub.limits().step_work_max {
                break;
            }
        }
        drop(hub);
        charge_work(keyspace, work);
        watches.has_published(keyspace, began.elapsed());
        watches.notify(keyspace, published);
    }

    /// Reports the time that the hub has spent on new commits, so that the node can slow the writers if watches fall behind. The time is
    /// divided by the fan-out, so that many watchers of the same keys do not slow the writers.
    fn has_published(&self, keyspace: &Keyspace, took: Duration) {
        let mut hub = self.hub.borrow_mut();
        self.lag.borrow_mut().worked(&keyspace.node, hub.revision().0, took / hub.take_fan_out());
    }

    /// Must be called when some commits may be missing in the feed. Watchers read the missed changes from the state.
    pub(crate) fn skip_to_current(keyspace: &Keyspace) {
        let view = keyspace.node.view();
        let watches = &keyspace.watches;
        let observed = watches.hub.borrow_mut().observe(&view);
        watches.hub.borrow_mut().jump(view.revision());
        watches.notify(keyspace, observed);
    }

    /// Records the lag of each connection's slowest stream in the statistics of the connection.
    pub(crate) fn measure_lags(&self) {
        let mut lagging = self.lagging.borrow_mut();
        for client in lagging.drain(..) {
            client.clear_lag();
        }
        let hub = self.hub.borrow();
        let signals = self.signals.borrow();
        for (stream, revisions) in hub.lags() {
            if let Some(client) = signals.get(&stream).and_then(|one| one.client.as_ref()) {
                client.raise_lag(revisions);
                lagging.push(Arc::clone(client));
            }
        }
    }

    /// Signals the streams that have waited too long for a data range.
    pub(crate) fn signal_starved(&self) {
        let starved = self.hub.borrow().starved_streams(self.now());
        let signals = self.signals.borrow();
        for one in starved.iter().filter_map(|id| signals.get(id)) {
            one.starved.set();
        }
    }

    /// Signals the streams that have messages. If the state could not be read, replaces the hub and ends all streams.
    fn notify<T>(&self, keyspace: &Keyspace, outcome: Result<T, ReadError>) {
        // The new messages may have values that were written after a revocation.
        keyspace.notice_users();
        let crate::status::RaftStatus { term, cluster_id, .. } = keyspace.raft_status();
        if let Err(error) = outcome {
            tracing::error!(keyspace = keyspace.node.keyspace_name(), %error, "watches end because the state cannot be read");
            let revision = keyspace.node.view().revision();
            *self.hub.borrow_mut() = Hub::new(self.config, revision, term);
            self.generation.set(self.generation.get() + 1);
            for signals in std::mem::take(&mut *self.signals.borrow_mut()).into_values() {
                signals.message.set();
                signals.capacity.set();
            }
        }
        let mut hub = self.hub.borrow_mut();
        let watches = hub.take_overtaken();
        if watches > 0 {
            keyspace.metrics.overtaken_watches.inc_by(watches);
            tracing::warn!(
                keyspace = keyspace.node.keyspace_name(),
                watches,
                "a compaction has cancelled watches that were behind"
            );
        }
        hub.set_term(term);
        hub.set_cluster_id(cluster_id);
        self.notify_streams(&mut hub);
    }

    /// Signals the streams that have messages, and wakes the driver if watchers lag behind.
    fn notify_streams(&self, hub: &mut RefMut<'_, Hub>) {
        let signals = self.signals.borrow();
        while let Some(stream) = hub.next_ready() {
            if let Some(signals) = signals.get(&stream) {
                signals.update(hub.usage(stream));
                signals.message.set();
            }
        }
        if hub.is_behind() {
            self.wake.notify_one();
        }
        self.count(hub);
    }

    fn count(&self, hub: &Hub) {
        let slow = i64::try_from(hub.counts().behind).unwrap_or(i64::MAX);
        let before = self.added.replace(slow);
        if slow != before {
            self.slow.inc_by(slow - before);
        }
        let watches = hub.counts().watchers;
        let before = self.watches.replace(watches);
        if watches != before {
            self.tenant.watches.fetch_add(watches.wrapping_sub(before), Relaxed);
        }
    }
}

fn memory_of(commit: &Commit) -> usize {
    let record = |change: &mvcc::Change| change.record.as_ref().map_or(0, |one| one.encoded.len());
    commit.changes.iter().map(|change| CHANGE_BYTES + change.key.len() + record(change)).sum()
}

/// Counts work of the hub against the rate limit. Events never wait for it, but the calls that cause them do.
fn charge_work(keyspace: &Keyspace, work: usize) {
    keyspace.node.rate().charge(Lane::Calls, Cost::of_rows(work / WORK_PER_ROW));
}

/// A step that reads the history for this long, for example because of very long keys, is followed by an equal pause. A yield would give each
/// other task only one turn, and a call needs dozens of them, so it would wait for dozens of such steps.
///
/// Steps for new commits have no pause. They slow the writers instead, and a pause would look like spare time to that backpressure.
const LONG_STEP: Duration = Duration::from_millis(20);
const STEP_PAUSE_MAX: Duration = Duration::from_millis(250);

/// Drives the hub of a frontend: reads old events for watchers that lag behind, and handles deadlines.
pub(crate) async fn drive(keyspace: Rc<Keyspace>) {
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
        let mut pause = Duration::ZERO;
        let has_worked = behind && {
            let view = keyspace.node.view();
            let reads_history = watches.hub.borrow().counts().behind > 0;
            let began = watches.now();
            let read = watches.hub.borrow_mut().step(began, &view);
            let took = watches.now() - began;
            watches.has_published(&keyspace, if reads_history { Duration::ZERO } else { took });
            if reads_history && took >= LONG_STEP {
                pause = took.min(STEP_PAUSE_MAX);
            }
            charge_work(&keyspace, watches.hub.borrow_mut().take_work());
            let done = *read.as_ref().unwrap_or(&false);
            watches.notify(&keyspace, read);
            done
        };
        let has_asked = send_queries(&keyspace).await;
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
            continue;
        }
        if has_worked || has_asked || due {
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

/// Answers the queries of the hub from local replicas, or else passes them on. Returns whether there were any.
async fn send_queries(keyspace: &Rc<Keyspace>) -> bool {
    let Keyspace { node, watches, .. } = &**keyspace;
    let next = || watches.hub.borrow_mut().next_query();
    let mut has_asked = false;
    let mut turn = Duration::ZERO;
    while let Some((id, range, query)) = next() {
        has_asked = true;
        let generation = watches.generation.get();
        let is_live = query.is_live;
        let query = Query::from(query);
        let began = Instant::now();
        if let Some(answer) =
            node.data_view(range).and_then(|view| query.answer_directly(&view, node.limits()))
        {
            receive(keyspace, generation, id, Some(answer));
        } else {
            let keyspace = Rc::clone(keyspace);
            tokio::task::spawn_local(async move {
                // Ignore the error: the hub retries a failed query, and the core reports a range that keeps failing.
                let answer = keyspace.queries.ask(range, query).await.ok();
                receive(&keyspace, generation, id, answer);
            });
        }
        let took = began.elapsed();
        watches.has_published(keyspace, if is_live { took } else { Duration::ZERO });
        turn += took;
        if turn >= READING_TURN {
            turn = Duration::ZERO;
            tokio::task::yield_now().await;
        }
    }
    has_asked
}

/// Passes the result of a query to the hub.
fn receive(keyspace: &Keyspace, generation: u64, id: QueryId, answer: Option<Answer>) {
    let Keyspace { node, watches, .. } = keyspace;
    let rows = answer.as_ref().and_then(|answer| usize::try_from(answer.rows).ok());
    node.rate().charge(Lane::Calls, Cost::of_rows(rows.unwrap_or(0)));
    if generation == watches.generation.get() {
        watches.hub.borrow_mut().answer(watches.now(), id, answer.and_then(Answer::into_events));
        keyspace.notice_users();
        watches.wake.notify_one();
    }
}

/// A watch stream of a client.
pub(crate) struct Stream {
    keyspace: Rc<Keyspace>,
    id: StreamId,
    signals: Rc<Signals>,
    generation: u64,
    /// Keeps the stream's place in the queue for memory while it sends messages without events.
    waiting: Cell<Option<Pin<Box<dyn Future<Output = Reservation>>>>>,
}

impl Stream {
    /// Fails if the hub was replaced since the stream was opened.
    fn check(&self) -> Result<(), HubReset> {
        if self.generation == self.keyspace.watches.generation.get() {
            Ok(())
        } else {
            Err(HubReset)
        }
    }

    /// Passes the newest view to the hub, because the client may already have seen that revision in another response.
    fn observe(&self) -> Result<(), HubReset> {
        let Keyspace { watches, node, .. } = &*self.keyspace;
        let observed = watches.hub.borrow_mut().observe(&node.view());
        // This also sets the term, which can change without a commit.
        watches.notify(&self.keyspace, observed);
        self.check()
    }

    /// Waits until a data range has held up a watch of the stream for too long.
    pub(crate) async fn starved(&self) {
        self.signals.starved.wait().await;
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
        self.observe()?;
        let watches = &self.keyspace.watches;
        let mut hub = watches.hub.borrow_mut();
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

    /// See [`Hub::adopt`].
    pub(crate) fn adopt(
        &self,
        next_id: i64,
        watch: Option<&WatchCreateRequest>,
    ) -> Result<(), HubReset> {
        self.observe()?;
        let mut hub = self.keyspace.watches.hub.borrow_mut();
        hub.adopt(self.id, next_id, watch);
        self.signals.update(hub.usage(self.id));
        self.keyspace.watches.notify_streams(&mut hub);
        Ok(())
    }

    /// Queues a progress message for the node that forwards the stream. `told` is the last reported revision: nothing is sent while the hub
    /// is still at that revision.
    pub(crate) fn tell_progress(&self, told: &mut Revision) {
        let mut hub = self.keyspace.watches.hub.borrow_mut();
        if self.check().is_ok()
            && *told != hub.revision()
            && hub.progress_for_bookmarks(self.id).is_ok()
        {
            *told = if hub.usage(self.id).is_behind { *told } else { hub.revision() };
            self.keyspace.watches.notify_streams(&mut hub);
        }
    }

    /// Takes a message without waiting.
    pub(crate) fn take(&self) -> Option<Message> {
        self.check().ok().and_then(|()| self.keyspace.watches.hub.borrow_mut().take(self.id))
    }

    /// See [`Hub::bookmarks`].
    pub(crate) fn bookmarks(&self) -> Option<Bookmarks> {
        self.check().ok().and_then(|()| self.keyspace.watches.hub.borrow().bookmarks(self.id))
    }

    /// Waits for the next message of the stream. A large one comes with the memory that was reserved for it.
    pub(crate) async fn next(&self) -> Result<(Message, Option<Reservation>), HubReset> {
        let watches = &self.keyspace.watches;
        let signals = &self.signals;
        loop {
            self.check()?;
            let (message, usage) = {
                let mut hub = watches.hub.borrow_mut();
                let message = hub.take(self.id);
                // Taking a message may allow the stream's watchers to continue reading old events.
                if hub.is_behind() {
                    watches.wake.notify_one();
                }
                (message, hub.usage(self.id))
            };
            let bytes = message.as_ref().map_or(0, Message::events_len);
            let is_reserved = bytes >= SHARED_BYTES_MIN
                && !signals.is_granted.get()
                && signals.reservation.borrow().bytes() > 0;
            let own = is_reserved.then(|| signals.reservation.borrow_mut().split_off(bytes));
            signals.update(usage);
            match (message, usage.wanted_bytes) {
                (Some(message), _) => {
                    signals.capacity.set();
                    return Ok((message, own));
                }
                (None, Some(..=UNRESERVED_BYTES)) if usage.promised_bytes == 0 => {
                    watches.hub.borrow_mut().resume(self.id);
                }
                (None, Some(bytes)) if usage.promised_bytes == 0 => {
                    Box::pin(self.wait_for_memory(bytes)).await?;
                }
                (None, _) => signals.message.wait().await,
            }
        }
    }

    /// Waits for a reservation, or until the stream has a message without events, such as the answer to a request.
    async fn wait_for_memory(&self, bytes: usize) -> Result<(), HubReset> {
        let watches = &self.keyspace.watches;
        let signals = &self.signals;
        let has_message = async {
            while self.check().is_ok() && watches.hub.borrow().usage(self.id).buffered_bytes == 0 {
                signals.message.wait().await;
            }
        };
        let mut waiting = self.waiting.take().unwrap_or_else(|| {
            let account = Arc::clone(&signals.account);
            Box::pin(async move { account.reserve(Use::Responses, bytes + UNRESERVED_BYTES).await })
        });
        let granted = tokio::select! {
            biased;
            granted = &mut waiting => granted,
            () = has_message => {
                self.waiting.set(Some(waiting));
                return Ok(());
            }
        };
        self.check()?;
        signals.reservation.replace(granted);
        signals.is_granted.set(true);
        watches.hub.borrow_mut().resume(self.id);
        Ok(())
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let watches = &self.keyspace.watches;
        if self.check().is_ok() {
            let mut hub = watches.hub.borrow_mut();
            hub.close(self.id);
            watches.count(&hub);
            watches.signals.borrow_mut().remove(&self.id);
        }
    }
}
