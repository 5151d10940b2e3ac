//! Keeps a watch stream running while replicas move, fail or lose their leader. The client notices nothing.
//!
//! The node to which the client is connected owns the stream. One hub at a time serves the stream, on this node (`watch`) or on another
//! one. While the stream moves between hubs, the [`Bookmarks`] hold each watch with the next revision that it needs, and the unanswered
//! requests.

use std::cell::{OnceCell, RefCell};
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;

use bytes::Bytes;
use keyspace::Error;
use keyspace::watch::Bookmarks;
use node::routing::Refusal;
use prost::Message as _;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use tokio::sync::Notify;

use super::{times, watch, watch_source};
use crate::attribution::connections::CountedWatches;
use crate::budget::Charge;
use crate::context::Context;
use crate::failure::Failure;
use crate::forward::{Attempt, Received, RemoteCall, Route};
use crate::message::{PREFIX_BYTES, encode};
use crate::protocol::OpenStream;
use crate::protocol::{RequestStream, ResponseStream};

/// The requests that no hub has taken yet.
pub(super) struct Inbox {
    requests: RefCell<VecDeque<WatchRequest>>,
    charge: RefCell<Charge>,
    filled: Notify,
    emptied: Notify,
}

impl Inbox {
    /// Waits for the next request. It remains here until [`Inbox::pop`], because the hub may end meanwhile.
    pub(super) async fn first(&self) -> WatchRequest {
        loop {
            if let Some(request) = self.requests.borrow().front() {
                return request.clone();
            }
            self.filled.notified().await;
        }
    }

    pub(super) fn pop(&self) {
        let mut requests = self.requests.borrow_mut();
        requests.pop_front();
        if requests.is_empty() {
            *requests = VecDeque::new();
            self.charge.borrow_mut().set(0);
            self.emptied.notify_one();
        }
    }

    fn put_back(&self, mut earlier: VecDeque<WatchRequest>) {
        earlier.append(&mut self.requests.borrow_mut());
        self.charge.borrow_mut().set(earlier.iter().map(WatchRequest::encoded_len).sum());
        *self.requests.borrow_mut() = earlier;
    }

    /// Reads the client's requests into the inbox, one at a time. Returns only on a failure, because a client that has closed its side of
    /// the stream still receives events.
    async fn fill(&self, context: &Rc<Context>, mut messages: Box<dyn RequestStream>) -> Failure {
        loop {
            while !self.requests.borrow().is_empty() {
                self.emptied.notified().await;
            }
            let mut request = match context.next::<WatchRequest>(&mut *messages).await {
                Ok(Some(request)) => request,
                Ok(None) => return std::future::pending().await,
                Err(failure) => return failure,
            };
            if let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union {
                // Remove duplicate and unknown filters. A client can repeat a filter a million times, and each needs four bytes.
                create.filters = (0..2).filter(|known| create.filters.contains(known)).collect();
                // Copy the keys, because they would otherwise keep the whole message in memory.
                create.key = Bytes::copy_from_slice(&create.key);
                create.range_end = Bytes::copy_from_slice(&create.range_end);
            }
            self.charge.borrow_mut().set(request.encoded_len());
            if let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union
                && let Err(failure) = times::resolve_watch(context, create).await
            {
                return failure;
            }
            self.requests.borrow_mut().push_back(request);
            self.filled.notify_one();
        }
    }
}

/// The state of a client's watch stream that outlives the hubs that serve it.
pub(super) struct Session<'a> {
    pub(super) context: &'a Rc<Context>,
    pub(super) inbox: Inbox,
    /// Empty while a hub of this node has the watches.
    pub(super) bookmarks: RefCell<Bookmarks>,
    open: OpenStream<'a>,
    out: OnceCell<Rc<dyn ResponseStream>>,
}

/// Ready when the client must use another connection.
pub(crate) type Stop<'a> = Pin<&'a mut dyn Future<Output = ()>>;

/// Serves a stream until it fails, or until `stop`.
pub(crate) async fn run(
    context: &Rc<Context>,
    open: OpenStream<'_>,
    messages: Box<dyn RequestStream>,
    stop: Stop<'_>,
) -> Failure {
    let charge = RefCell::new(context.client().account.charge(0));
    let inbox = Inbox {
        requests: RefCell::default(),
        charge,
        filled: Notify::new(),
        emptied: Notify::new(),
    };
    let session =
        Session { context, inbox, bookmarks: RefCell::default(), open, out: OnceCell::new() };
    let failure = tokio::select! {
        biased;
        failure = session.serve(stop) => failure,
        failure = session.inbox.fill(context, messages) => failure,
    };
    if !context.client().is_forwarded {
        let bookmarks = session.bookmarks.borrow();
        let responses = bookmarks.last_progress().filter_map(|response| encode(&response).ok());
        for response in responses {
            session.out().put(response, None);
        }
    }
    failure
}

impl Session<'_> {
    /// The responses to the client. They begin when a hub has accepted the stream.
    pub(super) fn out(&self) -> &dyn ResponseStream {
        &**self.out.get_or_init(self.open)
    }

    async fn serve(&self, mut stop: Stop<'_>) -> Failure {
        let context = self.context;
        if let Some(call) = context.at_source() {
            let outcome = tokio::select! {
                biased;
                outcome = Box::pin(watch_source::serve(self, call)) => outcome,
                () = &mut stop => Err(context.stopped()),
            };
            if let Err(failure) = outcome {
                // Discard the bookmarks, so that no final progress is sent from them. They may be behind the last progress that the source
                // has sent.
                self.bookmarks.take();
                return failure;
            }
        }
        let mut left = context.is_remote().then_some(Refusal::Absent);
        left = left.or(context.should_try_others().then_some(Refusal::NoLeader));
        loop {
            if let Some(why) = left {
                tokio::select! {
                    biased;
                    outcome = Box::pin(self.serve_elsewhere(why)) => if let Err(failure) = outcome {
                        return failure;
                    },
                    () = &mut stop => return context.stopped(),
                }
            }
            self.inbox.put_back(self.bookmarks.borrow_mut().take_unanswered());
            let failure = watch::serve(self, stop.as_mut()).await;
            left = failure.refusal();
            if left.is_none() || context.client().is_forwarded {
                return failure;
            }
            context.api.metrics.continued_streams.inc();
        }
    }

    /// Relays the stream to replicas on other nodes. `why` says whether the local replica is absent or has no leader.
    ///
    /// 1. Choose the next node. Return `Ok` if the search insists on the local replica, which must then serve the stream again.
    /// 2. Put the unanswered requests back into the inbox, because the previous hub will not answer them.
    /// 3. Open a stream to that node, send it the watches of the bookmarks, and relay messages in both directions.
    /// 4. When that node gives the stream up, start again at step 1. Fail instead if the bookmarks cannot continue the stream.
    async fn serve_elsewhere(&self, why: Refusal) -> Result<(), Failure> {
        let context = self.context;
        let outgoing = context.outgoing();
        let mut route = Route::new(&context.api, &outgoing);
        // Do not skip this node after a cutover, because it may have the only replica.
        if context.at_source().is_none() {
            route.refused(route.own_id(), why, false);
        }
        let mut charge = context.client().account.charge(self.bookmarks.borrow().bytes());
        loop {
            let Some((node, insists)) = route.next_node().await? else {
                // As in etcd, a stream waits through an outage.
                if context.options.require_leader || self.out.get().is_none() {
                    return Err(route.unreachable());
                }
                route.refused(0, Refusal::Absent, true);
                continue;
            };
            if node == route.own_id() && insists && context.has_replica() {
                return match self.out.get() {
                    None => context.require_leader().await,
                    Some(_) => Ok(()),
                };
            }
            self.inbox.put_back(self.bookmarks.borrow_mut().take_unanswered());
            let (watches, next_watch_id) = {
                let bookmarks = self.bookmarks.borrow();
                (bookmarks.watches().len() as u64, bookmarks.next_id())
            };
            let Ok(call) = route.open(node, Attempt { insists, watches, next_watch_id }).await
            else {
                route.refused(node, Refusal::Absent, false);
                continue;
            };
            if let Received::Refused(refusal) = call.receive().await? {
                route.refused(node, refusal, false);
                continue;
            }
            let refusal = self.relay(&call, &mut charge).await?;
            if !self.bookmarks.borrow().can_continue() {
                return Err(Error::TimeoutDueToConnectionLost.into());
            }
            context.api.metrics.continued_streams.inc();
            route.refused(node, refusal, true);
        }
    }

    /// Passes on the messages in both directions, until the other node gives up the stream.
    async fn relay(&self, call: &RemoteCall, charge: &mut Charge) -> Result<Refusal, Failure> {
        let out = self.out();
        let answered = Notify::new();
        let watches: Vec<WatchCreateRequest> = self.bookmarks.borrow().watches().collect();
        let of_client = CountedWatches::new(self.context.record.usage());
        of_client.set(watches.len());
        let requests = async {
            for watch in watches {
                call.writable().await;
                let request_union = Some(RequestUnion::CreateRequest(watch));
                call.send(WatchRequest { request_union }.encode_to_vec().into());
            }
            loop {
                let request = self.inbox.first().await;
                watch_source::check_token(self.context, &request)?;
                call.writable().await;
                while self.bookmarks.borrow().is_full() {
                    answered.notified().await;
                }
                self.inbox.pop();
                call.send(request.encode_to_vec().into());
                self.bookmarks.borrow_mut().sent(request);
                charge.set(self.bookmarks.borrow().bytes());
            }
        };
        let responses = async {
            loop {
                // Receive only when the client can take more. The serving node then gets credit at the client's pace, and notices a slow
                // client.
                out.writable().await;
                let message = match call.receive().await? {
                    Received::Message(message) => message,
                    Received::Refused(refusal) => return Ok(refusal),
                    Received::Accepted | Received::Done(_) => return Err(Error::Stopped.into()),
                };
                let mut bookmarks = self.bookmarks.borrow_mut();
                let was_full = bookmarks.is_full();
                let is_for_client = bookmarks.received(message.slice(PREFIX_BYTES..));
                of_client.set(bookmarks.watches().len());
                if is_for_client
                    .ok_or_else(|| Failure::internal("a node has sent an invalid response"))?
                {
                    self.context.count_sent(message.len());
                    out.put(message, None);
                }
                if was_full {
                    answered.notify_one();
                }
            }
        };
        tokio::select! {
            biased;
            outcome = responses => outcome,
            failed = requests => failed,
        }
    }
}
