//! Queues for locks and elections.
//!
//! A client that wants a lock creates a key under a common prefix. The name of the key contains its lease. The client
//! has the lock when there is no key with a smaller creation revision under the prefix. If the client crashes, its key
//! disappears with the lease, so it can block the lock at most for the lease's time to live.
//!
//! The client libraries of etcd implement locks in the same way. Because the server uses the same keys and the same
//! order, both kinds of clients can share a queue.
//!
//! A waiting request does not poll. It has a [`Watch`] in the hub of its frontend.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use keyspace::{Caller, Code, Command, Error, Request, Response};
use mvcc::{KeySpan, Record};
use node::retry::{self, Backoff};
use prost::Message as _;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::watch_create_request::FilterType;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::wire;
use tokio::sync::oneshot;

use super::requests::{self, wrong_response_type};
use crate::context::{Context, Permission};
use crate::failure::Failure;
use crate::watch::{Stream, Watches};

/// The position of a client in a queue.
pub(crate) struct QueueEntry {
    pub(crate) key: Bytes,
    /// The revision at which the key was created.
    pub(crate) revision: i64,
    /// Whether the key existed with another value. The entry does not keep that value, because it may wait for long.
    pub(crate) has_other_value: bool,
    /// The header of the response that contained the entry.
    pub(crate) header: Option<pb::ResponseHeader>,
    /// Whether the entry is the first in the queue.
    pub(crate) is_first: bool,
}

/// Returns the requested lease, or creates one if `requested` is 0.
pub(crate) async fn lease(context: &Context, requested: i64) -> Result<i64, Failure> {
    if requested != 0 {
        // The client's lease determines its key in the queue, so another node could find the key and resume the call.
        context.is_resumable.set(true);
        return Ok(requested);
    }
    let request = pb::LeaseGrantRequest { ttl: context.keyspace.config.session_ttl_s, id: 0 };
    match execute(context, Request::LeaseGrant(request)).await? {
        Response::LeaseGrant(granted) => Ok(granted.id),
        _ => Err(wrong_response_type()),
    }
}

/// The prefix of a queue's keys, and the end of this key range.
pub(crate) fn span(name: &[u8]) -> (Bytes, Bytes) {
    let prefix = Bytes::from([name, b"/"].concat());
    let end = KeySpan::prefix(&prefix).end.unwrap_or(Bytes::from_static(b"\0"));
    (prefix, end)
}

/// A request for the oldest key of a queue.
pub(crate) fn oldest(name: &[u8]) -> pb::RangeRequest {
    let (key, range_end) = span(name);
    pb::RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..Default::default()
    }
}

/// Adds an entry for `lease` to the queue `name`. If there is one already, returns the existing entry.
pub(crate) async fn enqueue(
    context: &Context,
    name: &[u8],
    lease: i64,
    value: Bytes,
) -> Result<QueueEntry, Failure> {
    let sign = if lease < 0 { "-" } else { "" };
    let lease_text = format!("{sign}{:x}", lease.unsigned_abs());
    let key = Bytes::from([name, b"/", lease_text.as_bytes()].concat());
    let put =
        pb::PutRequest { key: key.clone(), value: value.clone(), lease, ..Default::default() };
    let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
    let request = pb::TxnRequest {
        compare: vec![created_at(&key, 0)],
        success: vec![op(Op::RequestPut(put)), op(Op::RequestRange(oldest(name)))],
        failure: vec![op(Op::RequestRange(get)), op(Op::RequestRange(oldest(name)))],
    };
    let response = txn(context, request).await?;
    context.is_enqueued.set(true);
    let header = response.header;
    let mut found = response.responses.into_iter().map(|item| match item.response {
        Some(wire::Response::ResponseRange(range)) => range.kvs.into_iter().next(),
        _ => None,
    });
    let existing = found.next().flatten();
    let first = found.next().flatten();
    let decode = |kv: Bytes| {
        Record::decode(kv)
            .map_err(|error| Failure::internal(format!("invalid record in the store: {error}")))
    };
    let (revision, has_other_value) = if response.succeeded {
        (header.map_or(0, |header| header.revision), false)
    } else {
        let existing = decode(existing.ok_or_else(wrong_response_type)?)?;
        (existing.create_revision.0, existing.value() != value)
    };
    let first = first.map(decode).transpose()?;
    let is_first = first.is_none_or(|first| first.create_revision.0 == revision);
    Ok(QueueEntry { key, revision, has_other_value, header, is_first })
}

/// The permission to read the queue `name`.
pub(crate) fn permission_to_read(name: &[u8]) -> Permission {
    let (prefix, end) = span(name);
    Permission::Read(prefix, end)
}

/// Waits until the queue `name` has no entry that is older than `key`, which was created at `revision`.
pub(crate) async fn wait_for_turn(
    context: &Context,
    name: &[u8],
    key: &Bytes,
    revision: i64,
) -> Result<(), Failure> {
    context.hold(permission_to_read(name)).await?;
    context.hold(Permission::Write(key.clone())).await?;
    let before = pb::RangeRequest {
        sort_order: SortOrder::Descend.into(),
        max_create_revision: revision - 1,
        ..oldest(name)
    };
    loop {
        let found = range(context, before.clone()).await?;
        let Some(last) = found.kvs.into_iter().next() else { return Ok(()) };
        let deletion = pb::WatchCreateRequest {
            key: key_of(last)?,
            filters: vec![FilterType::Noput.into()],
            ..Default::default()
        };
        Watch::after(context, found.header, deletion)?.changed().await?;
    }
}

/// The key of an encoded record. It is a copy, so that it does not keep the value in memory.
pub(crate) fn key_of(kv: Bytes) -> Result<Bytes, Failure> {
    let record = Record::decode(kv)
        .map_err(|error| Failure::internal(format!("invalid record in the store: {error}")))?;
    Ok(Bytes::copy_from_slice(&record.key()))
}

/// A watch that a handler uses internally, to wait for changes of a queue.
pub(crate) struct Watch {
    stream: Stream,
    require_leader: bool,
}

impl Watch {
    /// Watches the changes after the response with this header.
    pub(crate) fn after(
        context: &Context,
        header: Option<pb::ResponseHeader>,
        request: pb::WatchCreateRequest,
    ) -> Result<Self, Failure> {
        let start_revision = header.map_or(0, |header| header.revision) + 1;
        let create =
            RequestUnion::CreateRequest(pb::WatchCreateRequest { start_revision, ..request });
        let stream = Watches::open(&context.keyspace, &context.client().account, None);
        stream.request(Ok(pb::WatchRequest { request_union: Some(create) }))?;
        Ok(Self { stream, require_leader: context.options.require_leader })
    }

    /// Waits until there are events, or the watch has ended, for example by a compaction.
    pub(crate) async fn changed(&self) -> Result<keyspace::watch::Message, Failure> {
        loop {
            let (message, _) = tokio::select! {
                biased;
                next = self.stream.next() => next?,
                () = self.stream.starved(), if self.require_leader => return Err(Error::NoLeader.into()),
            };
            if *message.kind() != keyspace::watch::Kind::Created {
                return Ok(message);
            }
        }
    }

    /// Waits for the next events. Returns none if the watch has ended.
    pub(crate) async fn next(&self) -> Result<Vec<proto::mvccpb::Event>, Failure> {
        let response = pb::WatchResponse::decode(self.changed().await?.into_parts().1);
        Ok(response.map_err(|error| Failure::internal(error.to_string()))?.events)
    }
}

/// Runs the work of a call in a queue until its caller loses a permission. The dispatcher does that for all other calls, but it would
/// send the error before the call has left the queue.
pub(crate) async fn while_permitted<T>(
    context: Rc<Context>,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        refusal = context.revoked() => Err(Failure { code: Code::Unknown, ..refusal }),
        outcome = work => outcome,
    }
}

/// Runs `work`. If it fails, or if the client disconnects before it has finished, runs `undo` to remove the client from
/// the queue, so that it does not block other clients.
///
/// - If `work` fails, the client gets the error only after `undo` has succeeded. Until then, `undo` is retried for
///   [`UNDO_TIMEOUT`]. So a client that gets an error is no longer in the queue.
/// - If the client has disconnected, `undo` runs only once. A retry could remove the entry after the client has come
///   back and continued to use it.
pub(crate) async fn run_or_undo<T: 'static, U: Future<Output = Result<(), Failure>>>(
    keyspace: String,
    work: impl Future<Output = Result<T, Failure>> + 'static,
    undo: impl Fn() -> U + 'static,
) -> Result<T, Failure> {
    let (mut sender, receiver) = oneshot::channel();
    tokio::task::spawn_local(async move {
        let outcome = tokio::select! {
            outcome = work => Some(outcome),
            () = sender.closed() => None,
        };
        let is_delivered = match outcome {
            Some(Ok(done)) => sender.send(Ok(done)).is_ok(),
            Some(Err(failure)) => {
                retry_undo(&keyspace, undo, &sender).await;
                let _if_still_wanted = sender.send(Err(failure));
                return;
            }
            None => false,
        };
        if !is_delivered && let Err(failure) = undo().await {
            // The key will disappear with its lease.
            tracing::debug!(keyspace, error = %failure.message, "removing an entry from a queue failed");
        }
    });
    receiver.await.unwrap_or_else(|_| Err(Error::Stopped.into()))
}

/// How long, and at which interval, to retry `undo`. After that, the key disappears with its lease.
const UNDO_TIMEOUT: Duration = Duration::from_secs(60);
const UNDO_BACKOFF: Backoff = Backoff::constant(Duration::from_millis(200));

/// Runs `undo` until it succeeds, the client disconnects, or the timeout is over.
async fn retry_undo<T, U: Future<Output = Result<(), Failure>>>(
    keyspace: &str,
    undo: impl Fn() -> U,
    sender: &oneshot::Sender<T>,
) {
    let undone = retry::within(UNDO_BACKOFF, UNDO_TIMEOUT, undo, |_| !sender.is_closed());
    if let Err(failure) = undone.await {
        tracing::warn!(keyspace, error = %failure.message, "removing an entry from a queue failed");
    }
}

/// Removes an entry from its queue: deletes the key if it is still the one that was created at `revision`.
pub(crate) async fn leave(
    context: &Context,
    key: Bytes,
    revision: i64,
) -> Result<Option<pb::ResponseHeader>, Failure> {
    Ok(txn(context, removal(key, revision)).await?.header)
}

/// Removes an entry that this call has added, unless another node continues the call. It uses the permissions of the node, because the
/// caller's token may have expired during the wait.
pub(crate) async fn withdraw(
    context: Rc<Context>,
    key: Bytes,
    revision: i64,
) -> Result<(), Failure> {
    if context.is_handed_over() {
        return Ok(());
    }
    let command = Command::new(Caller::Node, Request::Txn(removal(key, revision)));
    Ok(context.keyspace.node.execute_as(command).await.map(drop)?)
}

fn removal(key: Bytes, revision: i64) -> pb::TxnRequest {
    let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
    pb::TxnRequest {
        compare: vec![created_at(&key, revision)],
        success: vec![op(Op::RequestDeleteRange(delete))],
        failure: Vec::new(),
    }
}

/// A condition: the key was created at this revision. With revision 0: the key does not exist.
pub(crate) fn created_at(key: &Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        result: pb::compare::CompareResult::Equal.into(),
        target: pb::compare::CompareTarget::Create.into(),
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(pb::compare::TargetUnion::CreateRevision(revision)),
    }
}

pub(crate) fn op(request: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// Executes a request. etcd implements locks and elections with its own client, whose errors have no gRPC code.
async fn execute(context: &Context, request: Request) -> Result<Response, Failure> {
    requests::execute(context, request)
        .await
        .map_err(|failure| Failure { code: Code::Unknown, ..failure })
}

pub(crate) async fn txn(
    context: &Context,
    request: pb::TxnRequest,
) -> Result<wire::TxnResponse, Failure> {
    match execute(context, Request::Txn(request)).await? {
        Response::Txn(response) => Ok(response),
        _ => Err(wrong_response_type()),
    }
}

pub(crate) async fn range(
    context: &Context,
    request: pb::RangeRequest,
) -> Result<wire::RangeResponse, Failure> {
    match execute(context, Request::Range(request)).await? {
        Response::Range(response) => Ok(response),
        _ => Err(wrong_response_type()),
    }
}

pub(crate) async fn delete(
    context: &Context,
    key: Bytes,
) -> Result<Option<pb::ResponseHeader>, Failure> {
    let request = pb::DeleteRangeRequest { key, ..Default::default() };
    match execute(context, Request::DeleteRange(request)).await? {
        Response::DeleteRange(response) => Ok(response.header),
        _ => Err(wrong_response_type()),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_undo_is_retried_until_its_timeout_but_only_for_a_connected_client() {
        let undo = || std::future::ready(Err(Error::NoLeader.into()));
        let (sender, receiver) = oneshot::channel::<()>();
        let began = tokio::time::Instant::now();
        retry_undo("a", undo, &sender).await;
        let took = began.elapsed();
        assert!((UNDO_TIMEOUT..UNDO_TIMEOUT + 2 * UNDO_BACKOFF.max()).contains(&took));
        drop(receiver);
        retry_undo("a", undo, &sender).await;
        assert_eq!(began.elapsed(), took);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_gets_its_error_only_after_it_has_left_the_queue() {
        let attempts = Rc::new(Cell::new(0));
        let counted = Rc::clone(&attempts);
        let undo = move || {
            let is_first = counted.replace(counted.get() + 1) == 0;
            std::future::ready(if is_first { Err(Error::NoLeader.into()) } else { Ok(()) })
        };
        let work = async { Err::<(), _>(Error::Timeout.into()) };
        let outcome =
            tokio::task::LocalSet::new().run_until(run_or_undo("a".into(), work, undo)).await;
        assert_eq!(outcome, Err(Error::Timeout.into()));
        assert_eq!(attempts.get(), 2);
    }
}
