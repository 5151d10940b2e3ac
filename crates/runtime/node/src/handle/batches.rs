//! Passes the writes and queries of clients to their shard in batches, and their results back in groups.
//!
//! Waking a thread costs more than a put or a get, and so does sending a frame. If each request woke the shard, each would get a turn
//! and a frame of its own. If each result woke the frontend, each response would get its own write to the client's socket. So:
//!
//! 1. The calls of a frontend thread add their requests to a [`Batcher`], and wait.
//! 2. When the thread has started all calls that have arrived, a task queues the batch, and wakes the shard once. The shard takes
//!    the batch in one turn, so it sends one frame to each peer, and one write to the log.
//! 3. After each turn, the core thread sends the new results as one group, which wakes the frontend once.
//! 4. A task of the frontend passes each result to its call.
//!
//! No request waits for a timer, or for the result of another one. So a silent range delays only its own readers (R6). Each keyspace
//! has its own batches, so a burst of one delays no other.

use std::cell::RefCell;
use std::rc::Rc;

use keyspace::split::{Answer, Query};
use keyspace::{Command, Error, Response};
use multiraft::RangeId;
use node_core::{Input, ShardId};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{spawn_local, yield_now};

use super::Handle;
use crate::runtime::{Event, Reply};

/// A batch waits for further requests as long as this many arrive at a time. A connection starts only some of its calls in each turn.
const BURST_MIN: usize = 16;

/// A batch with this many requests waits no longer. One keyspace cannot have more small queries at a peer.
const BATCH_FULL: usize = 256;

/// The channel to a call that waits for a result.
type Caller<T> = oneshot::Sender<Result<T, Error>>;

/// A result on its way to the thread of its call.
pub(crate) enum Delivery {
    Answer(Caller<Answer>, Result<Answer, Error>),
    Response(Caller<Response>, Result<Response, Error>),
}

/// The channel to a frontend thread. Each item has the results of one turn of a shard. The channel holds at most one result for each
/// pending request, and closes with its last recipient.
type Thread = mpsc::UnboundedSender<Vec<Delivery>>;

/// Where the result of a request goes.
pub(crate) struct Recipient<T> {
    thread: Thread,
    caller: Caller<T>,
}

impl<T> Recipient<T> {
    /// Returns a recipient, and the future that resolves to its result.
    fn new(thread: Thread) -> (Self, impl Future<Output = Result<T, Error>>) {
        let (caller, result) = oneshot::channel();
        (Self { thread, caller }, async { result.await.unwrap_or(Err(Error::Stopped)) })
    }

    /// Fails a request that was not sent to a shard.
    fn refuse(self, error: Error) {
        let _if_still_wanted = self.caller.send(Err(error));
    }
}

/// The results of one turn of a shard.
#[derive(Default)]
pub(crate) struct Results(Vec<(Thread, Vec<Delivery>)>);

impl Results {
    pub(crate) fn add_answer(&mut self, to: Recipient<Answer>, answer: Result<Answer, Error>) {
        self.group(to.thread).push(Delivery::Answer(to.caller, answer));
    }

    pub(crate) fn add_response(
        &mut self,
        to: Recipient<Response>,
        response: Result<Response, Error>,
    ) {
        self.group(to.thread).push(Delivery::Response(to.caller, response));
    }

    /// Consecutive results for one thread share a group. Replies keep the order of their batch, so there are few groups.
    fn group(&mut self, thread: Thread) -> &mut Vec<Delivery> {
        if !self.0.last().is_some_and(|(last, _)| last.same_channel(&thread)) {
            self.0.push((thread, Vec::new()));
        }
        &mut self.0.last_mut().expect("there is one").1
    }

    /// Wakes the threads that still wait.
    pub(crate) fn send(self) {
        for (thread, group) in self.0 {
            let _unless_stopping = thread.send(group);
        }
    }
}

/// Passes results to their callers, until no request is pending.
async fn deliver(mut groups: mpsc::UnboundedReceiver<Vec<Delivery>>) {
    while let Some(group) = groups.recv().await {
        for delivery in group {
            // The call may have been canceled.
            match delivery {
                Delivery::Answer(caller, answer) => drop(caller.send(answer)),
                Delivery::Response(caller, response) => drop(caller.send(response)),
            }
        }
    }
}

/// Lets the other tasks of this thread add to a batch with `len` items, as long as `growth_min` arrive at a time.
pub async fn end_of_burst(growth_min: usize, len: impl Fn() -> usize) {
    let mut seen = 0;
    for _ in 0..BATCH_FULL / BURST_MIN {
        if !(seen + growth_min..BATCH_FULL).contains(&len()) {
            return;
        }
        seen = len();
        // Tasks that yield continue in any order. So only after two rounds have all connections had another turn.
        yield_now().await;
        yield_now().await;
    }
}

/// Collects the requests of one thread for one keyspace, so that they share the wake-ups of threads and the frames to peers.
pub struct Batcher {
    node: Handle,
    /// The unsent requests for each shard. They already count as pending requests, so their number is limited.
    unsent: RefCell<Vec<Vec<Event>>>,
    /// The channel for the results of the pending requests. All batches share it, so that their results share groups.
    results: RefCell<Option<mpsc::WeakUnboundedSender<Vec<Delivery>>>>,
}

impl Batcher {
    /// A batcher for the keyspace of `node`.
    #[must_use]
    pub fn new(node: Handle) -> Rc<Self> {
        let unsent = RefCell::new(node.inbox.shards().all().map(|_| Vec::new()).collect());
        Rc::new(Self { node, unsent, results: RefCell::default() })
    }

    /// Like [`Handle::query`]. The query joins the next batch at once, even if the caller never waits for its result.
    ///
    /// # Panics
    /// If the runtime cannot spawn local tasks.
    pub fn query(
        self: &Rc<Self>,
        range: RangeId,
        query: Query,
    ) -> impl Future<Output = Result<Answer, Error>> + use<> {
        let (recipient, result) = Recipient::new(self.thread());
        if let Some(event) = self.node.query_event(range, query, recipient) {
            self.add(self.node.inbox.shard(), event);
        }
        result
    }

    /// Like [`Handle::execute_as`].
    ///
    /// # Errors
    /// See there.
    ///
    /// # Panics
    /// If the runtime cannot spawn local tasks.
    pub async fn execute(self: &Rc<Self>, command: Command) -> Result<Response, Error> {
        if self.node.involves_catalog(&command.request) {
            return Box::pin(self.node.execute_as(command)).await;
        }
        self.submit(command)?.await
    }

    fn submit(
        self: &Rc<Self>,
        command: Command,
    ) -> Result<impl Future<Output = Result<Response, Error>> + use<>, Error> {
        let (recipient, result) = Recipient::new(self.thread());
        let (shard, event) = self.node.command_event(command, Reply::Batched(recipient))?;
        self.add(shard, event);
        Ok(result)
    }

    fn thread(&self) -> Thread {
        let open = self.results.borrow().as_ref().and_then(mpsc::WeakUnboundedSender::upgrade);
        open.unwrap_or_else(|| {
            let (thread, groups) = mpsc::unbounded_channel();
            self.results.replace(Some(thread.downgrade()));
            spawn_local(deliver(groups));
            thread
        })
    }

    fn add(self: &Rc<Self>, shard: ShardId, event: Event) {
        if self.unsent_len() == 0 {
            spawn_local(Rc::clone(self).send_batch());
        }
        self.unsent.borrow_mut()[shard.0].push(event);
    }

    /// This task begins after all tasks that were ready when the first request of the batch arrived.
    async fn send_batch(self: Rc<Self>) {
        end_of_burst(BURST_MIN, || self.unsent_len()).await;
        for (shard, events) in self.unsent.borrow_mut().iter_mut().enumerate() {
            if !events.is_empty() {
                self.node.inbox.of(ShardId(shard)).send_all(std::mem::take(events));
            }
        }
    }

    fn unsent_len(&self) -> usize {
        self.unsent.borrow().iter().map(Vec::len).sum()
    }
}

impl Handle {
    /// Asks any replica of a range, on any node.
    ///
    /// # Errors
    /// Those of [`Query::answer`]. [`Error::TimeoutWaitAppliedIndex`] if no replica with the needed revision has answered in time;
    /// [`Error::TooManyRequests`]; [`Error::KeyspaceNotFound`].
    pub async fn query(&self, range: RangeId, query: Query) -> Result<Answer, Error> {
        self.query_all(vec![(range, query)]).await.pop().expect("each query has a result")
    }

    /// Asks several ranges in one batch. Returns the results in the order of the queries.
    pub async fn query_all(&self, queries: Vec<(RangeId, Query)>) -> Vec<Result<Answer, Error>> {
        let (thread, groups) = mpsc::unbounded_channel();
        let pending = self.send_queries(queries, thread);
        deliver(groups).await;
        let mut results = Vec::new();
        for result in pending {
            results.push(result.await);
        }
        results
    }

    fn send_queries(
        &self,
        queries: Vec<(RangeId, Query)>,
        thread: Thread,
    ) -> Vec<impl Future<Output = Result<Answer, Error>> + use<>> {
        let mut events = Vec::with_capacity(queries.len());
        let mut pending = Vec::with_capacity(queries.len());
        for (range, query) in queries {
            let (recipient, result) = Recipient::new(thread.clone());
            events.extend(self.query_event(range, query, recipient));
            pending.push(result);
        }
        self.inbox.send_all(events);
        pending
    }

    /// Returns the event for a query, which counts as a pending request until the shard has its result. If the query gets no permits, sends
    /// the error to the recipient and returns `None`.
    fn query_event(
        &self,
        range: RangeId,
        query: Query,
        recipient: Recipient<Answer>,
    ) -> Option<Event> {
        let permits = match self.permits(1) {
            Ok(permits) => permits,
            Err(error) => {
                recipient.refuse(error);
                return None;
            }
        };
        let reply = Reply::Answer(recipient);
        Some(self.inbox.question(Some(permits), reply, |token| Input::Query(range, token, query)))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};
    use std::time::Duration;

    use keyspace::split::QueryKind;
    use mvcc::Revision;
    use proto::etcdserverpb::{PutRequest, RangeRequest};
    use tokio::task::LocalSet;

    use super::*;
    use crate::{Config, Node};

    /// Runs a test with a node, and with its keyspace `default`. Any range answers queries.
    async fn with_node(test: impl AsyncFnOnce(Node, Handle)) {
        let dir = tempfile::tempdir().unwrap();
        let config =
            Config { listen_peer_urls: Vec::new(), ..Config::single(dir.path().join("node")) };
        let node =
            tokio::task::spawn_blocking(move || Node::start(&config)).await.unwrap().unwrap();
        let run = async {
            let handle = loop {
                match node.handle().keyspace("default").await {
                    Ok(handle) if handle.read_index().await.is_ok() => break handle,
                    _ => yield_now().await,
                }
            };
            test(node, handle).await;
        };
        tokio::time::timeout(Duration::from_secs(120), LocalSet::new().run_until(run))
            .await
            .unwrap();
    }

    async fn stop(node: Node) {
        tokio::task::spawn_blocking(move || node.stop()).await.unwrap();
    }

    fn get(needs: i64) -> Query {
        let request = RangeRequest { key: "k".into(), revision: 1, ..Default::default() };
        Query::new(0, Revision(needs), QueryKind::Keys(request))
    }

    #[tokio::test]
    async fn the_results_of_a_batch_wake_their_thread_once() {
        with_node(async |node, handle| {
            let batch = (0..100).map(|_| (handle.range(), get(1))).collect();
            let (thread, mut groups) = mpsc::unbounded_channel();
            handle.send_queries(batch, thread);
            let group = groups.recv().await.unwrap();
            assert_eq!(
                group.iter().filter(|one| matches!(one, Delivery::Answer(_, Ok(_)))).count(),
                100
            );
            assert!(groups.recv().await.is_none(), "the channel closes with its last query");
            stop(node).await;
        })
        .await;
    }

    #[tokio::test]
    async fn the_writes_of_a_batch_keep_their_order_and_end_with_their_node() {
        with_node(async |node, handle| {
            let batcher = Batcher::new(handle);
            let put = || {
                Command::from(keyspace::Request::Put(PutRequest {
                    key: "k".into(),
                    ..Default::default()
                }))
            };
            let pending: Vec<_> = (0..10).map(|_| batcher.submit(put()).unwrap()).collect();
            assert_eq!(batcher.unsent_len(), 10);
            for (revision, response) in (2..).zip(pending) {
                assert_eq!(response.await.unwrap().header_mut().unwrap().revision, revision);
            }
            stop(node).await;
            assert_eq!(batcher.execute(put()).await, Err(Error::Stopped));
        })
        .await;
    }

    #[tokio::test]
    async fn a_batch_waits_only_while_bursts_arrive() {
        with_node(async |node, handle| {
            let batcher = Batcher::new(handle.clone());
            // The size of the largest batch, if a connection starts this many calls in each of its turns.
            let largest_batch = async |calls: usize| {
                let mut largest = 0;
                let mut pending = Vec::new();
                for _ in 0..10 {
                    pending.extend((0..calls).map(|_| batcher.query(handle.range(), get(1))));
                    largest = largest.max(batcher.unsent_len());
                    yield_now().await;
                }
                for result in pending {
                    result.await.unwrap();
                }
                largest
            };
            assert_eq!(largest_batch(1).await, 1);
            assert_eq!(largest_batch(BURST_MIN).await, 10 * BURST_MIN);
            assert!((BATCH_FULL..2 * BATCH_FULL).contains(&largest_batch(BATCH_FULL / 4).await));
            stop(node).await;
        })
        .await;
    }

    #[tokio::test]
    async fn a_query_that_waits_delays_no_other_and_ends_with_its_node() {
        with_node(async |node, handle| {
            let batcher = Batcher::new(handle.clone());
            let mut waiting = pin!(batcher.query(handle.range(), get(1000)));
            for _ in 0..3 {
                batcher.query(handle.range(), get(1)).await.unwrap();
            }
            assert!(waiting.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            stop(node).await;
            assert_eq!(waiting.await, Err(Error::Stopped));
            assert_eq!(batcher.query(handle.range(), get(1)).await, Err(Error::Stopped));
        })
        .await;
    }
}
