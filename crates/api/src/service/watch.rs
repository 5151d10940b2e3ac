//! Watch.Watch: passes requests to the frontend's watch hub, and messages of the hub to the client.
//!
//! Both directions run concurrently, so a client can cancel a watch even if it does not read for a while.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::{BufMut as _, Bytes, BytesMut};
use etcd::watch::{Kind, Message};
use etcd::{Code, Error, Need};
use node::Lane;
use proto::etcdserverpb::WatchRequest;
use proto::etcdserverpb::watch_request::RequestUnion;

use crate::backend::Backend;
use crate::budget::{Charge, Reservation};
use crate::context::Context;
use crate::failure::{Failure, code_name};
use crate::message::PREFIX_BYTES;
use crate::metrics::Metrics;
use crate::protocol::{RequestStream, ResponseStream};
use crate::watch::{HubReset, SHARED_BYTES_MIN, Stream, Watches};

impl From<HubReset> for Failure {
    fn from(_: HubReset) -> Failure {
        Error::Storage("the state cannot be read for watches".to_owned()).into()
    }
}

pub(crate) async fn run<B: Backend>(
    context: Rc<Context<B>>,
    responses: Rc<dyn ResponseStream>,
    messages: Box<dyn RequestStream>,
) -> Result<(), Failure> {
    let stream = Watches::open(&context.keyspace, &context.client().account);
    tokio::select! {
        biased;
        outcome = send(&context, &stream, &*responses) => outcome,
        outcome = receive(&context, &stream, messages) => outcome,
    }
}

async fn receive<B: Backend>(
    context: &Context<B>,
    stream: &Stream<B>,
    mut messages: Box<dyn RequestStream>,
) -> Result<(), Failure> {
    loop {
        match context.next::<WatchRequest>(&mut *messages).await? {
            Some(mut request) => {
                let (_charge, refusal) = Box::pin(admit(context, &mut request)).await?;
                // Events may have filled the stream since the last request.
                stream.accepts().await?;
                let refusal = refusal.or_else(|| above_limit(context, &request));
                stream.request(refusal.map_or(Ok(request), Err))?;
            }
            // The client sends no more requests, but still receives events.
            None => std::future::pending().await,
        }
    }
}

/// Charges for a request, waits for the rate limit, and checks the permissions.
async fn admit<B: Backend>(
    context: &Context<B>,
    request: &mut WatchRequest,
) -> Result<(Charge, Option<String>), Failure> {
    let bytes = prost::Message::encoded_len(request);
    if let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union {
        // A client can repeat a filter a million times, and each needs four bytes.
        create.filters = (0..2).filter(|known| create.filters.contains(known)).collect();
        // The keys would keep the whole message in memory.
        create.key = Bytes::copy_from_slice(&create.key);
        create.range_end = Bytes::copy_from_slice(&create.range_end);
    }
    let mut charge = context.client().account.charge(0);
    charge.set(bytes);
    if !matches!(request.request_union, Some(RequestUnion::CancelRequest(_))) {
        context.wait_on_stream(Lane::Calls, bytes).await;
    }
    Ok((charge, refusal(context, request).await?))
}

/// Returns the reason if the request creates a watch, and the keyspace has too many.
fn above_limit<B: Backend>(context: &Context<B>, request: &WatchRequest) -> Option<String> {
    let (tenant, max) = (&context.keyspace.tenant, context.api.config.keyspace_watches_max);
    let creates = matches!(request.request_union, Some(RequestUnion::CreateRequest(_)));
    (creates && tenant.watches.load(Relaxed) >= max).then(|| {
        context.api.metrics.refused_watches.inc();
        format!(
            "quorate: keyspace {} has {max} watches on this node: cancel some, or raise --max-keyspace-watches",
            tenant.name
        )
    })
}

/// Returns the reason if the request creates a watch, and the caller may not read its keys. As in etcd, a watch continues
/// when its permission is revoked.
async fn refusal<B: Backend>(
    context: &Context<B>,
    request: &WatchRequest,
) -> Result<Option<String>, Failure> {
    let create = match &request.request_union {
        // etcd reports an invalid revision first.
        Some(RequestUnion::CreateRequest(create)) if create.start_revision >= 0 => create,
        _ => return Ok(None),
    };
    let key = if create.key.is_empty() { &[0][..] } else { &create.key };
    match context.require(Need::Read(key, &create.range_end)).await {
        Ok(()) => Ok(None),
        // The client should open its stream to another node.
        Err(failure) if matches!(failure.code, Code::Unavailable | Code::Internal) => Err(failure),
        // The Go client compares this text, to decide whether it needs a new token.
        Err(Failure { code, message, .. }) => {
            Ok(Some(format!("rpc error: code = {} desc = {message}", code_name(Some(code)))))
        }
    }
}

/// The number of watchers of one stream. Updates the metrics for all watchers and streams.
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
        self.metrics.watch_streams.dec();
    }
}

async fn send<B: Backend>(
    context: &Context<B>,
    stream: &Stream<B>,
    responses: &dyn ResponseStream,
) -> Result<(), Failure> {
    let watchers = Watchers { metrics: &context.keyspace.metrics, count: Cell::new(0) };
    watchers.metrics.watch_streams.inc();
    loop {
        // A message counts against the memory budget while it is in the hub or in the connection.
        responses.writable().await;
        let (message, reservation) = stream.next().await?;
        match message.kind() {
            Kind::Created => watchers.add(1),
            Kind::Canceled | Kind::Compacted { .. } => watchers.add(-1),
            Kind::TooLarge { .. } => {
                watchers.add(-1);
                watchers.metrics.oversized_watches.inc();
            }
            Kind::Refused { .. } | Kind::Events { .. } | Kind::Progress => {}
        }
        let length = message.encoded_len();
        let prefix =
            u32::try_from(length).map_err(|_| Failure::internal("a message is too large"))?;
        context.keyspace.metrics.sent(context.call, PREFIX_BYTES + length);
        if length < SHARED_BYTES_MIN
            && responses
                .write_through(PREFIX_BYTES + length, &|out| {
                    out.put_u8(0);
                    out.put_u32(prefix);
                    message.encode(out);
                })
                .is_some()
        {
            continue;
        }
        let (first, second) = pieces(message, prefix, reservation);
        responses.put(first, second);
    }
}

/// Encodes a message with its prefix, in one or two parts.
fn pieces(
    message: Message,
    prefix: u32,
    reservation: Option<Reservation>,
) -> (Bytes, Option<Bytes>) {
    let (head, events) = message.into_parts();
    let is_shared = events.len() >= SHARED_BYTES_MIN;
    let tail = if is_shared { 0 } else { events.len() };
    let mut first = BytesMut::with_capacity(PREFIX_BYTES + head.len() + tail);
    first.put_u8(0);
    first.put_u32(prefix);
    first.put_slice(&head);
    if is_shared {
        let events = match reservation {
            Some(reservation) => reservation.hold(events),
            None => events,
        };
        return (first.freeze(), Some(events));
    }
    first.put_slice(&events);
    (first.freeze(), None)
}
