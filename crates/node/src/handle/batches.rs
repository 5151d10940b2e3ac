//! Passes queries to their shard in batches, and their results back in groups.
//!
//! Waking a thread costs more than answering a get, and so does sending a frame. If each query woke the shard, each would get a turn
//! and a frame of its own. If each result woke the frontend, each response would get its own write to the client's socket. So:
//!
//! 1. The calls of a frontend thread add their queries to a [`QueryBatcher`], and wait.
//! 2. When the thread has started all calls that have arrived, a task queues the batch, and wakes the shard once. The shard takes
//!    the batch in one turn, so it sends one frame to each peer.
//! 3. After each turn, the core thread sends the new results as one group, which wakes the frontend once.
//! 4. A task of the frontend passes each result to its call.
//!
//! No query waits for a timer, or for the result of another one. So a silent range delays only its own readers (R6).

use std::cell::RefCell;
use std::rc::Rc;

use etcd::Error;
use etcd::split::{Answer, Query};
use multiraft::RangeId;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{spawn_local, yield_now};

use super::Handle;
use crate::core::Input;
use crate::runtime::Reply;

/// A batch waits for further queries as long as this many arrive at a time. A connection starts only some of its calls in each turn.
const BURST_MIN: usize = 16;

/// A batch with this many queries waits no longer. One keyspace cannot have more small queries at a peer.
const BATCH_FULL: usize = 256;

type QueryResult = Result<Answer, Error>;

/// The results of one turn of a shard for one thread, each with the way to its caller.
type Group = Vec<(oneshot::Sender<QueryResult>, QueryResult)>;

/// A query that its shard has not received yet.
struct Unsent {
    range: RangeId,
    query: Query,
    caller: oneshot::Sender<QueryResult>,
}

impl Unsent {
    /// Also returns the result.
    fn new(range: RangeId, query: Query) -> (Self, impl Future<Output = QueryResult>) {
        let (caller, result) = oneshot::channel();
        (Self { range, query, caller }, async { result.await.unwrap_or(Err(Error::Stopped)) })
    }
}

/// Where the result of a query goes.
pub(crate) struct Recipient {
    /// It holds at most one result for each pending query. It closes with its last recipient.
    thread: mpsc::UnboundedSender<Group>,
    caller: oneshot::Sender<QueryResult>,
}

/// The results of one turn of a shard.
#[derive(Default)]
pub(crate) struct Results(Vec<(mpsc::UnboundedSender<Group>, Group)>);

impl Results {
    /// Consecutive results for one thread share a group. Replies keep the order of their batch, so there are few groups.
    pub(crate) fn add(&mut self, Recipient { thread, caller }: Recipient, result: QueryResult) {
        match self.0.last_mut() {
            Some((last, group)) if last.same_channel(&thread) => group.push((caller, result)),
            _ => self.0.push((thread, vec![(caller, result)])),
        }
    }

    /// Wakes the threads that still wait.
    pub(crate) fn send(self) {
        for (thread, group) in self.0 {
            let _ = thread.send(group);
        }
    }
}

/// Passes results to their callers, until no query is pending.
async fn deliver(mut groups: mpsc::UnboundedReceiver<Group>) {
    while let Some(group) = groups.recv().await {
        for (caller, result) in group {
            // The call may have been canceled.
            let _ = caller.send(result);
        }
    }
}

/// Collects the queries of one thread for one keyspace, so that they share the wake-ups of threads and the frames to peers.
pub struct QueryBatcher {
    node: Handle,
    unsent: RefCell<Vec<Unsent>>,
    /// The channel for the results of the pending queries. All batches share it, so that their results share groups.
    results: RefCell<Option<mpsc::WeakUnboundedSender<Group>>>,
}

impl QueryBatcher {
    /// A batcher for the keyspace of `node`.
    #[must_use]
    pub fn new(node: Handle) -> Rc<Self> {
        Rc::new(Self { node, unsent: RefCell::default(), results: RefCell::default() })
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
        let (query, result) = Unsent::new(range, query);
        let mut unsent = self.unsent.borrow_mut();
        if unsent.is_empty() {
            spawn_local(Rc::clone(self).send_batch());
        }
        unsent.push(query);
        result
    }

    /// This task begins after all tasks that were ready when the first query of the batch arrived.
    async fn send_batch(self: Rc<Self>) {
        let mut seen = 0;
        while (seen + BURST_MIN..BATCH_FULL).contains(&self.unsent_len()) {
            seen = self.unsent_len();
            // Tasks that yield continue in any order. So only after two rounds have all connections had another turn.
            yield_now().await;
            yield_now().await;
        }
        let batch = self.unsent.take();
        let open = self.results.borrow().as_ref().and_then(mpsc::WeakUnboundedSender::upgrade);
        if let Some(thread) = open {
            return self.node.send_queries(batch, &thread);
        }
        let (thread, groups) = mpsc::unbounded_channel();
        self.results.replace(Some(thread.downgrade()));
        self.node.send_queries(batch, &thread);
        drop(thread);
        deliver(groups).await;
    }

    fn unsent_len(&self) -> usize {
        self.unsent.borrow().len()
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
        let (batch, pending): (Vec<_>, Vec<_>) =
            queries.into_iter().map(|(range, query)| Unsent::new(range, query)).unzip();
        let (thread, groups) = mpsc::unbounded_channel();
        self.send_queries(batch, &thread);
        drop(thread);
        deliver(groups).await;
        let mut results = Vec::new();
        for result in pending {
            results.push(result.await);
        }
        results
    }

    /// Each query counts as a pending request until the shard has its result.
    fn send_queries(&self, batch: Vec<Unsent>, thread: &mpsc::UnboundedSender<Group>) {
        let mut events = Vec::with_capacity(batch.len());
        for Unsent { range, query, caller } in batch {
            match self.permits(1) {
                Ok(permits) => {
                    let recipient = Recipient { thread: thread.clone(), caller };
                    let reply = Reply::Answer { root: self.range(), range, recipient };
                    let input = |token| Input::Query(range, token, query);
                    events.push(self.inbox.question(Some(permits), reply, input));
                }
                Err(error) => drop(caller.send(Err(error))),
            }
        }
        self.inbox.send_all(events);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};
    use std::time::Duration;

    use etcd::split::QueryKind;
    use mvcc::Revision;
    use proto::etcdserverpb::RangeRequest;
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
            let batch = (0..100).map(|_| Unsent::new(handle.range(), get(1)).0).collect();
            let (thread, mut groups) = mpsc::unbounded_channel();
            handle.send_queries(batch, &thread);
            drop(thread);
            let group = groups.recv().await.unwrap();
            assert_eq!(group.iter().filter(|(_, result)| result.is_ok()).count(), 100);
            assert!(groups.recv().await.is_none(), "the channel closes with its last query");
            stop(node).await;
        })
        .await;
    }

    #[tokio::test]
    async fn a_batch_waits_only_while_bursts_arrive() {
        with_node(async |node, handle| {
            let batcher = QueryBatcher::new(handle.clone());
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
            let batcher = QueryBatcher::new(handle.clone());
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
