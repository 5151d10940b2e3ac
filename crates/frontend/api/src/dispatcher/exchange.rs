//! The [protocol](crate::protocol) of a dispatcher: it passes messages in memory, on one thread.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::watch_request::RequestUnion;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use super::Dispatcher;
use crate::api::Drain;
use crate::budget::{Account, Charge, Held, lock};
use crate::dispatch::{PendingCall, Reply};
use crate::failure::Failure;
use crate::message::{
    DECODED_RESPONSE_BYTES_MAX, PREFIX_BYTES, check_request_size, copy_out, decode_within,
    first_len,
};
use crate::protocol::{CALL_BYTES, LocalFuture, Requests, Responder, ResponseStream};

/// A larger response is decoded in the pool, because it can have so many keys that other clients would have to wait.
const DECODE_HERE_BYTES_MAX: usize = 256 << 10;

/// The only request of a call.
pub(super) struct OneRequest {
    message: Option<Bytes>,
    bytes_max: usize,
    /// The memory of the call, and of the request until the API takes it and charges for it.
    charge: Charge,
}

impl OneRequest {
    pub(super) fn new(dispatcher: &Dispatcher, request: &impl Message) -> Self {
        let message = Bytes::from(request.encode_to_vec());
        let charge = dispatcher.client.account.charge(CALL_BYTES + message.len());
        Self {
            message: Some(message),
            bytes_max: dispatcher.api.config.message_bytes_max(),
            charge,
        }
    }
}

impl Requests for OneRequest {
    async fn next_size(&mut self) -> Result<Option<usize>, Failure> {
        Ok(self.message.as_ref().map(Bytes::len).filter(|&bytes| bytes <= self.bytes_max))
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        let Some(message) = self.message.take() else { return Ok(None) };
        self.charge.set(CALL_BYTES);
        check_request_size(message.len(), self.bytes_max)?;
        Ok(Some(message))
    }

    async fn only(&mut self) -> Result<Bytes, Failure> {
        self.next().await?.ok_or_else(|| Failure::internal("a call has no request"))
    }
}

/// The requests of a watch: first the create request, then one progress request each time `wants_progress` is notified.
pub(super) struct WatchRequests {
    pub(super) creation: OneRequest,
    pub(super) wants_progress: Rc<Notify>,
}

impl Requests for WatchRequests {
    async fn next_size(&mut self) -> Result<Option<usize>, Failure> {
        self.creation.next_size().await
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        if let Some(creation) = self.creation.next().await? {
            return Ok(Some(creation));
        }
        self.wants_progress.notified().await;
        let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        Ok(Some(pb::WatchRequest { request_union: Some(progress) }.encode_to_vec().into()))
    }

    async fn only(&mut self) -> Result<Bytes, Failure> {
        self.creation.only().await
    }
}

/// The unread responses of a stream, and then the reason for its end. It is only writable while it is empty, which limits its size.
struct Outbox {
    account: Arc<Account>,
    drain: Drain,
    queue: RefCell<VecDeque<Result<Bytes, Failure>>>,
    filled: Notify,
    writer: Cell<Option<Waker>>,
}

impl Outbox {
    fn new(dispatcher: &Dispatcher) -> Rc<Self> {
        Rc::new(Self {
            account: Arc::clone(&dispatcher.client.account),
            drain: dispatcher.api.drain.clone(),
            queue: RefCell::default(),
            filled: Notify::new(),
            writer: Cell::new(None),
        })
    }

    fn push(&self, item: Result<Bytes, Failure>) {
        self.queue.borrow_mut().push_back(item);
        self.filled.notify_one();
    }

    /// Waits for the oldest response, and leaves it in the queue.
    async fn first(&self) -> Result<Bytes, Failure> {
        loop {
            if let Some(item) = self.queue.borrow().front() {
                return item.clone();
            }
            self.filled.notified().await;
        }
    }

    fn pop(&self) {
        self.queue.borrow_mut().pop_front();
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
    }
}

impl ResponseStream for Outbox {
    fn poll_writable(&self, context: &mut Context<'_>) -> Poll<()> {
        if self.queue.borrow().is_empty() {
            return Poll::Ready(());
        }
        self.writer.set(Some(context.waker().clone()));
        Poll::Pending
    }

    fn put(&self, first: Bytes, second: Option<Bytes>) {
        match copy_out(&self.account, first, second) {
            Ok(mut responses) => {
                while let Some(len) = first_len(&responses) {
                    self.push(Ok(responses.split_to(len)));
                }
            }
            Err(failure) => self.push(Err(failure)),
        }
    }
}

impl Responder for Rc<Outbox> {
    fn open(&self) -> Rc<dyn ResponseStream> {
        Rc::<Outbox>::clone(self)
    }

    async fn interrupted(&self) {
        // An error means that the server was dropped, which ends the call, too.
        drop(self.drain.clone().wait_for(|drain| *drain).await);
    }
}

/// Runs a call with one response. The box keeps the futures of a frontend small.
pub(super) fn run_unary(
    dispatcher: &Dispatcher,
    call: PendingCall,
    request: OneRequest,
) -> LocalFuture<'static, Result<Reply, Failure>> {
    let outbox = Outbox::new(dispatcher);
    Box::pin(async move { call.run(request, &outbox).await })
}

/// Decodes a response that has its prefix, and charges the client for the result.
///
/// The result can be ten times as large as the message, and its size is only known afterwards. So a node decodes large responses one
/// after the other, and each may take at most half of the memory for clients.
pub(super) async fn decode_response<A: Message + Default + 'static>(
    dispatcher: &Dispatcher,
    message: Bytes,
) -> Result<A, Failure> {
    let Dispatcher { api, client, .. } = dispatcher;
    let is_small = message.len() <= DECODE_HERE_BYTES_MAX;
    let bytes_max = DECODED_RESPONSE_BYTES_MAX.min(api.config.client_memory_bytes / 2);
    let account = Arc::clone(&client.account);
    let decode = move || {
        // The charges of a closed account no longer count, so its results would pile up unnoticed.
        if account.is_closed() {
            return Err(keyspace::Error::TooManyRequests.into());
        }
        // The decoded keys point into the buffer of the message. Attaching the charge to that buffer keeps it for as long as any key exists.
        let charge = Arc::new(Mutex::new(account.charge(0)));
        let message = Bytes::from_owner(Held(message.slice(PREFIX_BYTES..), Arc::clone(&charge)));
        let (decoded, usage) = bounded::measure(|| decode_within(message, bytes_max));
        lock(&charge).set(usage.held_bytes);
        decoded
    };
    if is_small {
        return decode();
    }
    api.keyspaces.catalog().pools.decode(api.tenant_id_of(&client.account), decode).await?
}

/// A running call with a stream of responses. Dropping it cancels the call.
pub(super) struct Responses<A> {
    dispatcher: Dispatcher,
    outbox: Rc<Outbox>,
    task: AbortHandle,
    /// Decodes the oldest response of the outbox. It outlives a caller that stops waiting, because work in the pool cannot be cancelled.
    /// Otherwise each new wait would decode the response once more, while the earlier attempts still hold their memory.
    decoding: Option<LocalFuture<'static, Result<A, Failure>>>,
}

impl<A: Message + Default + 'static> Responses<A> {
    /// Starts the call in a task of its own. If the frontend polled it instead, a frontend that stops reading would block the queues for
    /// memory and for the rate limit.
    pub(super) fn start(
        dispatcher: &Dispatcher,
        call: PendingCall,
        request: impl Requests,
    ) -> Self {
        let outbox = Outbox::new(dispatcher);
        let responder = Rc::clone(&outbox);
        let task = tokio::task::spawn_local(async move {
            let end = match call.run(request, &responder).await {
                Ok(_) => Failure::internal("the stream has no further response"),
                Err(failure) => failure,
            };
            responder.push(Err(end));
        });
        Self { dispatcher: dispatcher.clone(), outbox, task: task.abort_handle(), decoding: None }
    }

    /// Waits for the next response. After the end of the call, it always returns the same failure.
    pub(super) async fn next(&mut self) -> Result<A, Failure> {
        let message = self.outbox.first().await?;
        let decoding = self.decoding.get_or_insert_with(|| {
            let dispatcher = self.dispatcher.clone();
            Box::pin(async move { decode_response(&dispatcher, message).await })
        });
        let decoded = decoding.await;
        self.decoding = None;
        // A response that cannot be decoded stays, so that no later one follows it.
        if decoded.is_ok() {
            self.outbox.pop();
        }
        decoded
    }
}

impl<A> Drop for Responses<A> {
    fn drop(&mut self) {
        self.task.abort();
    }
}
