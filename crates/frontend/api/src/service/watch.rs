//! Watch.Watch: passes requests to this frontend's watch hub, and messages of the hub to the client. `watch_route` decides
//! whether this hub serves a stream.
//!
//! Both directions run concurrently, so a client can cancel a watch even if it does not read for a while.
//!
//! If the caller loses the permission for a watch, the whole stream ends with `Unavailable`. etcd's clients then log in again and resume
//! each watch, so the permitted ones miss no event, and the others fail with their reason. etcd's Go client would not show the reason of a
//! single cancelled watch.

use std::cell::Cell;
use std::sync::atomic::Ordering::Relaxed;

use bytes::{BufMut as _, Bytes, BytesMut};
use keyspace::watch::{Kind, Message};
use keyspace::{Caller, Code, Error};
use mvcc::Revision;
use node::Lane;
use node::routing::Refusal;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{WatchCreateRequest, WatchRequest};

use super::watch_route::{Session, Stop};
use crate::attribution::connections::CountedWatches;
use crate::budget::Reservation;
use crate::context::{Context, Permission};
use crate::failure::{Failure, code_name};
use crate::message::PREFIX_BYTES;
use crate::metrics::Metrics;
use crate::watch::{HubReset, SHARED_BYTES_MIN, Stream, Watches};

impl From<HubReset> for Failure {
    fn from(_: HubReset) -> Failure {
        Error::Storage("the state cannot be read for watches".to_owned()).into()
    }
}

/// The failure that ends a stream whose permit has been refused.
fn revoked(refusal: Failure) -> Failure {
    if matches!(refusal.code, Code::Unavailable | Code::Internal) {
        return refusal;
    }
    let text = format!(
        "quorate: the stream has lost its permission ({}): log in, and resume the watches",
        refusal.message
    );
    Failure::new(Code::Unavailable, text)
}

/// How often a hub reports the progress of a forwarded stream to the forwarding node, in election timeouts. If the serving node fails, the
/// watches continue from the last reported revision.
const PROGRESS_EVERY_TIMEOUTS: u32 = 2;

/// A hub yields to other tasks each time it has adopted this number of watches.
const ADOPTED_AT_ONCE: usize = 256;

/// Serves a stream from the hub of this thread, and returns the failure that ends it. If the stream can continue elsewhere, the bookmarks
/// of the session then contain its watches.
pub(super) async fn serve(session: &Session<'_>, stop: Stop<'_>) -> Failure {
    let context = session.context;
    let keyspace = &context.keyspace;
    let is_forwarded = context.client().is_forwarded;
    let usage = context.record.usage();
    let stream = Watches::open(keyspace, &context.client().account, usage);
    let of_client = CountedWatches::new(usage);
    let watchers = Watchers { metrics: &keyspace.metrics, of_client, count: Cell::new(0) };
    watchers.metrics.watch_streams.inc();
    session.out();
    context.release_watches();
    if let Err(failure) = Box::pin(adopt(session, &stream, &watchers)).await {
        return failure;
    }
    let stranded = async {
        keyspace.stranded.notified().await;
        while !is_forwarded && !context.should_try_others() {
            keyspace.stranded.notified().await;
        }
    };
    let mut told = Revision(0);
    let tell_progress = async {
        loop {
            tokio::time::sleep(PROGRESS_EVERY_TIMEOUTS * keyspace.config.election_timeout).await;
            stream.tell_progress(&mut told);
        }
    };
    let failure = tokio::select! {
        biased;
        Err(failure) = send(session, &stream, &watchers) => return failure,
        Err(failure) = receive(session, &stream) => return failure,
        refusal = context.revoked() => return revoked(refusal),
        failure = keyspace.interrupted(context.options.require_leader) => failure,
        () = stream.starved(), if context.options.require_leader => Error::NoLeader.into(),
        () = stranded => Failure::of_refusal(Refusal::NoLeader),
        () = stop => context.stopped(),
        never = Box::pin(tell_progress), if is_forwarded => never,
    };
    // Send the remaining messages without waiting for the client. That is safe, because their memory is already accounted for.
    let flush = || {
        let mut messages = std::iter::from_fn(|| stream.take());
        messages.try_for_each(|message| put(session, &watchers, message, None))
    };
    let flushed = flush().and_then(|()| {
        if is_forwarded {
            stream.tell_progress(&mut told);
        }
        flush()
    });
    match (flushed, stream.bookmarks()) {
        (Ok(()), Some(bookmarks)) => *session.bookmarks.borrow_mut() = bookmarks,
        _ if failure.refusal().is_some() => return Error::TimeoutDueToConnectionLost.into(),
        _ => {}
    }
    failure
}

/// Continues the watches that another hub has served. Their permissions may have ended while the stream was moving.
async fn adopt(
    session: &Session<'_>,
    stream: &Stream,
    watchers: &Watchers<'_>,
) -> Result<(), Failure> {
    let bookmarks = session.bookmarks.take();
    let attempt = session.context.attempt;
    let next_id = bookmarks.next_id().max(attempt.next_watch_id);
    stream.adopt(next_id, None)?;
    let mut own = bookmarks.watches();
    let count = own.len() + usize::try_from(attempt.watches).unwrap_or(0);
    if count == 0 {
        return Ok(());
    }
    let caller = session.context.continued_caller().await?;
    for number in 0..count {
        let watch = match own.next() {
            Some(watch) => watch,
            None => match (session.inbox.first().await.request_union, session.inbox.pop()) {
                (Some(RequestUnion::CreateRequest(watch)), ()) => watch,
                _ => return Err(Failure::internal("a node has sent too few watches")),
            },
        };
        session
            .context
            .hold_watch(&caller, watch.watch_id, permission_for(&watch))
            .map_err(revoked)?;
        stream.adopt(next_id, Some(&watch))?;
        watchers.add(1);
        if number % ADOPTED_AT_ONCE == ADOPTED_AT_ONCE - 1 {
            tokio::task::yield_now().await;
        }
    }
    Ok(())
}

async fn receive(session: &Session<'_>, stream: &Stream) -> Result<(), Failure> {
    let context = &**session.context;
    loop {
        let request = session.inbox.first().await;
        let admitted = Box::pin(admit(context, &request)).await?;
        // Wait until the hub has space for a request, because events may have filled the stream's buffer since the last one.
        stream.accepts().await?;
        let refusal = admitted.as_ref().err().cloned().or_else(|| above_limit(context, &request));
        if matches!(request.request_union, Some(RequestUnion::CreateRequest(_))) {
            context.hold_request(admitted.ok().flatten()).map_err(revoked)?;
        }
        session.inbox.pop();
        stream.request(refusal.map_or(Ok(request), Err))?;
    }
}

/// The caller and the permission that a request has needed, if any, or the reason to refuse it.
type Admitted = Result<Option<(Caller, Permission)>, String>;

/// Waits for the rate limit, and checks the permissions.
async fn admit(context: &Context, request: &WatchRequest) -> Result<Admitted, Failure> {
    if !matches!(request.request_union, Some(RequestUnion::CancelRequest(_))) {
        context.wait_on_stream(Lane::Calls, prost::Message::encoded_len(request)).await;
    }
    authorize(context, request).await
}

/// Returns the reason if the request creates a watch, and the keyspace has too many.
fn above_limit(context: &Context, request: &WatchRequest) -> Option<String> {
    let creates = matches!(request.request_union, Some(RequestUnion::CreateRequest(_)));
    if creates { too_many(context, &context.keyspace.tenant) } else { None }
}

/// Returns the reason if a keyspace may not have another watch.
pub(super) fn too_many(context: &Context, tenant: &crate::budget::Tenant) -> Option<String> {
    let max = context.api.config.keyspace_watches_max;
    (tenant.watches.load(Relaxed) >= max).then(|| {
        context.api.metrics.refused_watches.inc();
        format!(
            "quorate: keyspace {} has {max} watches on this node: cancel some, or raise --max-keyspace-watches",
            tenant.name
        )
    })
}

fn permission_for(watch: &WatchCreateRequest) -> Permission {
    let key = if watch.key.is_empty() { Bytes::from_static(&[0]) } else { watch.key.clone() };
    Permission::Read(key, watch.range_end.clone())
}

/// If the request creates a watch, checks that the caller may read its keys.
async fn authorize(context: &Context, request: &WatchRequest) -> Result<Admitted, Failure> {
    let permission = match &request.request_union {
        // etcd reports an invalid revision first.
        Some(RequestUnion::CreateRequest(create)) if create.start_revision >= 0 => {
            permission_for(create)
        }
        _ => return Ok(Ok(None)),
    };
    let keyspace = &context.keyspace;
    let checked = context.caller().await.and_then(|caller| {
        keyspace.permissions.borrow_mut().check(
            &keyspace.node.view(),
            &caller,
            permission.need(),
        )?;
        Ok(caller)
    });
    match checked {
        Ok(caller) => Ok(Ok(Some((caller, permission)))),
        // The client should open its stream to another node.
        Err(failure) if matches!(failure.code, Code::Unavailable | Code::Internal) => Err(failure),
        // The Go client compares this text, to decide whether it needs a new token.
        Err(Failure { code, message, .. }) => {
            Ok(Err(format!("rpc error: code = {} desc = {message}", code_name(Some(code)))))
        }
    }
}

/// The number of watchers of one stream. Updates the metrics for all watchers and streams.
struct Watchers<'a> {
    metrics: &'a Metrics,
    of_client: CountedWatches,
    count: Cell<i64>,
}

impl Watchers<'_> {
    fn add(&self, difference: i64) {
        self.count.set(self.count.get() + difference);
        self.of_client.set(self.count.get());
        self.metrics.watchers.inc_by(difference);
    }
}

impl Drop for Watchers<'_> {
    fn drop(&mut self) {
        self.metrics.watchers.dec_by(self.count.get());
        self.metrics.watch_streams.dec();
    }
}

async fn send(
    session: &Session<'_>,
    stream: &Stream,
    watchers: &Watchers<'_>,
) -> Result<(), Failure> {
    loop {
        // A message counts against the memory budget while it is in the hub or in the connection.
        session.out().writable().await;
        let (message, reservation) = stream.next().await?;
        put(session, watchers, message, reservation)?;
    }
}

fn put(
    session: &Session<'_>,
    watchers: &Watchers<'_>,
    message: Message,
    reservation: Option<Reservation>,
) -> Result<(), Failure> {
    let context = session.context;
    context.confirm_permit().map_err(revoked)?;
    match message.kind() {
        Kind::Created => {
            watchers.add(1);
            context.answer_request(Some(message.watch_id()));
        }
        Kind::Refused { .. } => context.answer_request(None),
        Kind::Canceled | Kind::Compacted { .. } | Kind::TooLarge { .. } => {
            watchers.add(-1);
            context.release_watch(message.watch_id());
            if matches!(message.kind(), Kind::TooLarge { .. }) {
                watchers.metrics.oversized_watches.inc();
            }
        }
        Kind::Events { .. } | Kind::Progress => {}
    }
    let length = message.encoded_len();
    let responses = session.out();
    let prefix = u32::try_from(length).map_err(|_| Failure::internal("a message is too large"))?;
    context.count_sent(PREFIX_BYTES + length);
    let write = |out: &mut Vec<u8>| {
        out.put_u8(0);
        out.put_u32(prefix);
        message.encode(out);
    };
    if length >= SHARED_BYTES_MIN
        || responses.write_through(PREFIX_BYTES + length, &write).is_none()
    {
        let (first, second) = pieces(message, prefix, reservation);
        responses.put(first, second);
    }
    Ok(())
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
