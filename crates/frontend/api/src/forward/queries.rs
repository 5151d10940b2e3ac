//! Lets frontends answer each other's queries for data ranges, without the core threads of both nodes.
//!
//! This is only a fast path. The core chooses the replica ([`Handle::answerer`]). If that replica does not answer a query at once, for any
//! reason, the query falls back to the core, which waits for lagging replicas and tries others.
//!
//! A thread has at most one batch in flight for each keyspace and peer. Queries that arrive meanwhile go into the next batch.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use keyspace::Error;
use keyspace::split::{Answer, Query};
use node::{Batcher, Handle, NodeId, RangeId};
use prost::Message;
use tokio::sync::oneshot;
use tokio::task::{spawn_local, yield_now};

use super::streams::Arrived;
use super::wire::{DirectAnswer, DirectAnswers, DirectQuery, Head};
use crate::api::Api;

/// The limits of a batch. Further queries go to the core.
const BATCH_QUERIES_MAX: usize = 512;
const BATCH_BYTES_MAX: usize = 256 << 10;

/// A batch keeps waiting for further queries as long as at least this many arrive at a time. The number is low, because a burst is divided
/// among many peers.
const BURST_MIN: usize = 2;

/// A peer leaves the rest of a batch unanswered when its answers reach this size. A single answer may be at most twice as large.
const ANSWERS_BYTES_MAX: usize = 1 << 20;

/// While a thread answers a batch, it yields to other tasks at this interval.
const TURN: Duration = Duration::from_millis(1);

/// The timeout of a batch is the election timeout divided by this number, plus two round trips.
const PATIENCE_PER_TIMEOUT: u32 = 10;

/// Sends the answer to the caller of a query. Without an answer, the caller gets its query back, and passes it to the core.
type Caller = oneshot::Sender<Result<Answer, Query>>;

#[derive(Default)]
struct Batch {
    queries: Vec<DirectQuery>,
    callers: Vec<Caller>,
    bytes: usize,
}

#[derive(Default)]
struct Peer {
    next: Batch,
    is_sending: bool,
}

/// The queries of one keyspace on one frontend thread.
pub(crate) struct Queries {
    api: Weak<Api>,
    node: Handle,
    core: Rc<Batcher>,
    peers: RefCell<BTreeMap<NodeId, Peer>>,
}

/// Where a query waits.
enum Way<F> {
    Core(F),
    Peer(oneshot::Receiver<Result<Answer, Query>>),
}

impl Queries {
    pub(crate) fn new(api: Weak<Api>, node: Handle, core: Rc<Batcher>) -> Rc<Self> {
        Rc::new(Self { api, node, core, peers: RefCell::default() })
    }

    /// Like [`Batcher::query`].
    pub(crate) fn ask(
        self: &Rc<Self>,
        range: RangeId,
        query: Query,
    ) -> impl Future<Output = Result<Answer, Error>> {
        let way = match self.peer_for(range, &query) {
            Some(peer) => Way::Peer(self.add(peer, DirectQuery { range: range.0, query })),
            None => Way::Core(self.core.query(range, query)),
        };
        async move {
            match way {
                Way::Core(result) => result.await,
                Way::Peer(result) => match result.await.map_err(|_| Error::Stopped)? {
                    Ok(answer) => Ok(answer),
                    Err(query) => self.core.query(range, query).await,
                },
            }
        }
    }

    fn peer_for(&self, range: RangeId, query: &Query) -> Option<NodeId> {
        let node = self.node.answerer(range)?;
        let has_room = |peer: &Peer| {
            peer.next.queries.len() < BATCH_QUERIES_MAX && peer.next.bytes < BATCH_BYTES_MAX
        };
        (query.may_be_direct() && self.peers.borrow().get(&node).is_none_or(has_room))
            .then_some(node)
    }

    fn add(
        self: &Rc<Self>,
        node: NodeId,
        query: DirectQuery,
    ) -> oneshot::Receiver<Result<Answer, Query>> {
        let (caller, result) = oneshot::channel();
        let mut peers = self.peers.borrow_mut();
        let peer = peers.entry(node).or_default();
        peer.next.bytes += query.encoded_len();
        peer.next.queries.push(query);
        peer.next.callers.push(caller);
        if !std::mem::replace(&mut peer.is_sending, true) {
            spawn_local(Rc::clone(self).send_batches(node));
        }
        result
    }

    fn with_peer<T>(&self, node: NodeId, work: impl FnOnce(&mut Peer) -> T) -> T {
        work(self.peers.borrow_mut().get_mut(&node).expect("only its task removes a peer"))
    }

    /// Sends one batch after the other, until no query waits.
    async fn send_batches(self: Rc<Self>, node: NodeId) {
        let timeout = self.node.election_timeout();
        let patience =
            timeout / PATIENCE_PER_TIMEOUT + 2 * self.node.round_trip(node.0).unwrap_or_default();
        let take = || self.with_peer(node, |peer| std::mem::take(&mut peer.next));
        loop {
            node::end_of_burst(BURST_MIN, || self.with_peer(node, |peer| peer.next.queries.len()))
                .await;
            let Batch { queries, callers, .. } = take();
            if queries.is_empty() {
                break;
            }
            let head =
                Head { keyspace: self.node.keyspace_name().to_owned(), queries, ..Head::default() };
            if let Ok(Some(answers)) =
                tokio::time::timeout(patience, self.exchange(node, &head)).await
            {
                self.deliver(head.queries, callers, answers.all);
                continue;
            }
            self.deliver(head.queries, callers, Vec::new());
            let later = take();
            self.deliver(later.queries, later.callers, Vec::new());
            self.node.answerer_was_silent(node);
        }
        self.peers.borrow_mut().remove(&node);
    }

    async fn exchange(&self, node: NodeId, head: &Head) -> Option<DirectAnswers> {
        let api = self.api.upgrade()?;
        let streams = api.connection(&api.keyspaces.catalog().node, node.0, false).await.ok()?;
        let stream =
            streams.open(&head.keyspace, &api.own_client().account, head.encode_to_vec().into());
        let Arrived::End(answers) = poll_fn(|context| stream.poll_next(context, true)).await else {
            return None;
        };
        // Decoding from a slice copies each value, so that a slow client does not keep the whole batch in memory.
        DirectAnswers::decode(&answers[..]).ok()
    }

    fn deliver(&self, queries: Vec<DirectQuery>, callers: Vec<Caller>, answers: Vec<DirectAnswer>) {
        if let Some(api) = self.api.upgrade() {
            api.metrics
                .direct_queries
                .inc_by(answers.iter().filter(|one| one.answer.is_some()).count() as u64);
        }
        let mut answers = answers.into_iter();
        for (asked, caller) in queries.into_iter().zip(callers) {
            let _may_be_canceled =
                caller.send(answers.next().and_then(|one| one.answer).ok_or(asked.query));
        }
    }
}

/// Answers a batch of another node from the local replicas. That node has checked the permissions, and charges the rate limit.
pub(super) async fn answer(node: &Handle, queries: Vec<DirectQuery>) -> Bytes {
    let mut answers = DirectAnswers::default();
    let mut bytes = 0;
    let mut began = Instant::now();
    for DirectQuery { range, query } in queries.into_iter().take(BATCH_QUERIES_MAX) {
        let answer = node
            .data_view(RangeId(range))
            .and_then(|view| query.answer_directly(&view, node.limits()));
        let len = answer.as_ref().map_or(0, Message::encoded_len);
        if len > 2 * ANSWERS_BYTES_MAX {
            break;
        }
        answers.all.push(DirectAnswer { answer });
        bytes += len;
        if bytes >= ANSWERS_BYTES_MAX {
            break;
        }
        if began.elapsed() >= TURN {
            yield_now().await;
            began = Instant::now();
        }
    }
    answers.encode_to_vec().into()
}
