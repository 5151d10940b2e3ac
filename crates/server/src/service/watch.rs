//! Watch.Watch: passes requests to the frontend's watch hub, and messages of the hub to the client.
//!
//! Both directions run concurrently, so a client can cancel a watch even if it does not read for a while.

use std::cell::Cell;
use std::rc::Rc;

use bytes::{BufMut as _, Bytes, BytesMut};
use etcd::watch::{Kind, Message};
use etcd::{Code, Error, Need};
use proto::etcdserverpb::WatchRequest;
use proto::etcdserverpb::watch_request::RequestUnion;

use crate::backend::Backend;
use crate::connection::ResponseStream;
use crate::grpc::status::code_name;
use crate::grpc::{Messages, Status};
use crate::metrics::Metrics;
use crate::route::Context;
use crate::watch::{HubReset, Stream, Watches};

/// Events of at least this size are sent without copying them, and share their memory with other watchers. For smaller
/// events, a copy is cheaper than an additional DATA frame.
const SHARED_BYTES_MIN: usize = 4096;

/// The size of the prefix of each message.
const PREFIX_BYTES: usize = 5;

impl From<HubReset> for Status {
    fn from(_: HubReset) -> Status {
        Error::Storage("the state cannot be read for watches".to_owned()).into()
    }
}

pub(crate) async fn run<B: Backend>(
    context: Rc<Context<B>>,
    responses: Rc<ResponseStream>,
    messages: Messages,
) -> Result<(), Status> {
    let stream = Watches::open(&context.keyspace, &context.client().account);
    tokio::select! {
        biased;
        outcome = send(&context, &stream, &responses) => outcome,
        outcome = receive(&context, &stream, messages) => outcome,
    }
}

async fn receive<B: Backend>(
    context: &Context<B>,
    stream: &Stream<B>,
    mut messages: Messages,
) -> Result<(), Status> {
    loop {
        match context.next::<WatchRequest>(&mut messages).await? {
            Some(request) => {
                let refusal = Box::pin(refusal(context, &request)).await?;
                // Events may have filled the stream since the last request.
                stream.accepts().await?;
                stream.request(refusal.map_or(Ok(request), Err))?;
            }
            // The client sends no more requests, but still receives events.
            None => std::future::pending().await,
        }
    }
}

/// Returns the reason if the request creates a watch, and the caller may not read its keys. As in etcd, a watch continues
/// when its permission is revoked.
async fn refusal<B: Backend>(
    context: &Context<B>,
    request: &WatchRequest,
) -> Result<Option<String>, Status> {
    let create = match &request.request_union {
        // etcd reports an invalid revision first.
        Some(RequestUnion::CreateRequest(create)) if create.start_revision >= 0 => create,
        _ => return Ok(None),
    };
    let key = if create.key.is_empty() { &[0][..] } else { &create.key };
    match context.require(Need::Read(key, &create.range_end)).await {
        Ok(()) => Ok(None),
        // The client should open its stream to another member.
        Err(status) if matches!(status.code, Code::Unavailable | Code::Internal) => Err(status),
        // The Go client compares this text, to decide whether it needs a new token.
        Err(Status { code, message, .. }) => {
            Ok(Some(format!("rpc error: code = {} desc = {message}", code_name(Some(code)))))
        }
    }
}

/// The number of watchers of one stream. Updates the metric for all watchers.
struct Watchers<'a> {
    metrics: &'a Metrics,
    count: Cell<i64>,
}

impl Watchers<'_> {
    fn add(&self, difference: i64) {
        self.count.set(self.count.get() + difference);
        self.metrics.watchers.inc_by(difference);
    }
}

impl Drop for Watchers<'_> {
    fn drop(&mut self) {
        self.metrics.watchers.dec_by(self.count.get());
    }
}

async fn send<B: Backend>(
    context: &Context<B>,
    stream: &Stream<B>,
    responses: &ResponseStream,
) -> Result<(), Status> {
    let watchers = Watchers { metrics: &context.keyspace.metrics, count: Cell::new(0) };
    loop {
        // A message counts against the memory budget while it is in the hub or in the connection.
        responses.writable().await;
        let message = stream.next().await?;
        match message.kind() {
            Kind::Created => watchers.add(1),
            Kind::Canceled | Kind::Compacted { .. } => watchers.add(-1),
            Kind::Refused { .. } | Kind::Events { .. } | Kind::Progress => {}
        }
        let length = message.encoded_len();
        let prefix = u32::try_from(length)
            .map_err(|_| Status::internal("a message is larger than gRPC allows"))?;
        context.keyspace.metrics.sent(context.call, PREFIX_BYTES + length);
        if length < SHARED_BYTES_MIN
            && responses
                .write_through(PREFIX_BYTES + length, |out| {
                    out.put_u8(0);
                    out.put_u32(prefix);
                    message.encode(out);
                })
                .is_some()
        {
            continue;
        }
        let (first, second) = pieces(message, prefix);
        responses.put(first, second);
    }
}

/// Encodes a message with its prefix, in one or two parts.
fn pieces(message: Message, prefix: u32) -> (Bytes, Option<Bytes>) {
    let (head, events) = message.into_parts();
    let is_shared = events.len() >= SHARED_BYTES_MIN;
    let tail = if is_shared { 0 } else { events.len() };
    let mut first = BytesMut::with_capacity(PREFIX_BYTES + head.len() + tail);
    first.put_u8(0);
    first.put_u32(prefix);
    first.put_slice(&head);
    if is_shared {
        return (first.freeze(), Some(events));
    }
    first.put_slice(&events);
    (first.freeze(), None)
}
