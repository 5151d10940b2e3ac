//! Relays a watch stream to the source of its keyspace until the cutover. The bookmarks then contain its watches, so that a replica can
//! continue them.
//!
//! If the member of the source fails, the stream ends, and the client resumes its watches as it does with etcd.

use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;

use keyspace::{Code, Error};
use migration::handover::Handover;
use migration::source::{self, CallError, Connection, Requests, Responses};
use migration::{CallKind, Clock as _};
use prost::Message as _;
use proto::etcdserverpb::{WatchRequest, watch_request::RequestUnion};
use tokio::sync::Notify;

use super::watch_route::Session;
use crate::attribution::connections::CountedWatches;
use crate::context::Context;
use crate::failure::Failure;
use crate::follow::calls::SourceCall;

/// Relays the stream to the source. Returns `Ok` after the cutover, when a replica must continue the stream.
pub(super) async fn serve(session: &Session<'_>, call: SourceCall<'_>) -> Result<(), Failure> {
    let context = session.context;
    let gate = call.gate;
    let open = async |connection: &Rc<dyn Connection>, credentials| {
        Ok((Rc::clone(connection), connection.stream(call.head(credentials))))
    };
    let name = context.keyspace_name();
    let opened = gate.pass(CallKind::Lasting, call.token(), open).await;
    let Some((connection, (requests, mut responses))) =
        opened.map_err(|error| Failure::of_source(name, error))?
    else {
        return Ok(());
    };
    let relay =
        Relay { session, call: &call, handover: Handover::default(), answered: Notify::new() };
    let mut to_client = pin!(relay.pass_responses(&mut *responses));
    let position = tokio::select! {
        biased;
        position = gate.cutover() => position?,
        Err(error) = &mut to_client => {
            gate.failed(&connection, &error);
            return Err(failure_of(name, error));
        }
        never = relay.pass_requests(&*requests) => never,
        // End the stream if the catalog has no leader, because this node would then not learn of the cutover.
        _ = context.keyspace.interrupted(true) => return Err(failure_of(name, Error::NoLeader.into())),
    };
    if let Some(last) = position.last_revision {
        tokio::select! {
            biased;
            _source_has_stopped = to_client => {}
            () = relay.handover.run(&gate.observer, &*requests, &session.bookmarks, last) => {}
        }
    }
    if !session.bookmarks.borrow().can_continue() {
        return Err(Error::TimeoutDueToConnectionLost.into());
    }
    context.api.metrics.continued_streams.inc();
    Ok(gate.served().await?)
}

/// Ends a stream from before the cutover when it creates a new watch, so that its client logs in again.
///
/// The source's token is invalid after the cutover. Existing watches continue, but etcd's clients would get a refusal for each new watch,
/// because they only log in when they open a stream.
pub(super) fn check_token(context: &Context, request: &WatchRequest) -> Result<(), Failure> {
    let has_old_token = context.at_source().is_some_and(|call| call.token().is_some());
    if has_old_token && matches!(request.request_union, Some(RequestUnion::CreateRequest(_))) {
        return Err(Failure::new(
            Code::Unavailable,
            "quorate: the keyspace has taken over from its source: log in again",
        ));
    }
    Ok(())
}

/// Converts an error of the source, and replaces the text of `Unavailable` errors. etcd's clients give up a watch after "no leader",
/// although a retry may reach a member or a node that has a leader.
fn failure_of(keyspace: &str, error: CallError) -> Failure {
    match Failure::of_source(keyspace, error) {
        failure if failure.code == Code::Unavailable => Failure::new(
            Code::Unavailable,
            "quorate: the watch has lost the source of its keyspace: try again",
        ),
        failure => failure,
    }
}

/// The watches that the source has accepted on one stream. They count for the limit of the keyspace.
struct TenantWatches<'a> {
    call: &'a SourceCall<'a>,
    count: usize,
}

impl TenantWatches<'_> {
    /// Sets the number of watches. Fails above the limit of the keyspace. That ends the whole stream, because only the source can refuse a
    /// single watch.
    fn set(&mut self, count: usize) -> Result<(), CallError> {
        let tenant = self.call.tenant();
        let before = std::mem::replace(&mut self.count, count);
        if count <= before {
            tenant.watches.fetch_sub(before - count, Relaxed);
            return Ok(());
        }
        self.call.context.client().account.belongs_to(tenant);
        let refusal = super::watch::too_many(self.call.context, tenant);
        tenant.watches.fetch_add(count - before, Relaxed);
        refusal.map_or(Ok(()), |message| {
            Err(CallError::Status {
                code: Code::ResourceExhausted,
                message,
                is_without_effect: true,
            })
        })
    }
}

impl Drop for TenantWatches<'_> {
    fn drop(&mut self) {
        self.call.tenant().watches.fetch_sub(self.count, Relaxed);
    }
}

struct Relay<'a> {
    session: &'a Session<'a>,
    call: &'a SourceCall<'a>,
    handover: Handover,
    answered: Notify,
}

impl Relay<'_> {
    async fn pass_requests<T>(&self, requests: &dyn Requests) -> T {
        let Session { context, inbox, bookmarks, .. } = self.session;
        let mut charge = context.client().account.charge(0);
        loop {
            let request = inbox.first().await;
            while bookmarks.borrow().is_full() {
                self.answered.notified().await;
            }
            requests.send(request.encode_to_vec().into()).await;
            inbox.pop();
            bookmarks.borrow_mut().sent(request);
            charge.set(bookmarks.borrow().bytes());
        }
    }

    async fn pass_responses(&self, responses: &mut dyn Responses) -> Result<(), CallError> {
        let Session { context, bookmarks, .. } = self.session;
        let out = self.session.out();
        let of_client = CountedWatches::new(context.record.usage());
        let mut of_tenant = TenantWatches { call: self.call, count: 0 };
        loop {
            responses.next_len().await?.ok_or_else(source::ended)?;
            self.handover.arriving();
            self.call.writable(out).await;
            let message = self.call.receive(responses).await?.ok_or_else(source::ended)?;
            self.call.gate.check_response(&message)?;
            let response = source::decode_with_last_event(&message)?;
            if self.handover.received(self.call.gate.observer.now(), &response) {
                let mut bookmarks = bookmarks.borrow_mut();
                bookmarks.received_from_etcd(&response).ok_or_else(source::ended)?;
                of_tenant.set(bookmarks.watches().len())?;
                of_client.set(bookmarks.watches().len());
                context.count_sent(message.len());
                out.put(message, None);
                self.answered.notify_one();
            }
        }
    }
}
