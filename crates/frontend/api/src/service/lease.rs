//! Lease.LeaseKeepAlive: a stream of requests that each renew a lease.
//!
//! One client can have tens of thousands of leases on one stream. If the server executed one request after the other,
//! each would wait for the leader, and leases would expire. So the server executes all requests that have arrived, and
//! answers them in their order.
//!
//! Each renewal is routed separately, like any request. So the stream continues even if the replica with which it began moves away.

use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use keyspace::{Request, Response};
use mvcc::LeaseId;
use node::Lane;
use prost::Message as _;
use proto::etcdserverpb as pb;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::requests;
use crate::budget::Charge;
use crate::context::Context;
use crate::failure::Failure;
use crate::protocol::{RequestStream, ResponseStream};

/// The maximum number of requests on one stream that are executed at the same time.
const IN_PROGRESS_MAX: usize = 1024;

/// A renewal in progress. Its task is aborted when the stream ends.
struct Renewal(JoinHandle<Result<Bytes, Failure>>);

impl Drop for Renewal {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The memory of the task that executes a request.
const RENEWAL_BYTES: usize = 2048;

/// Serves a stream until its keyspace is deleted, or the leader that the client requires has been missing for too long.
pub(crate) async fn keep_alive(
    context: &Rc<Context>,
    responses: Rc<dyn ResponseStream>,
    messages: Box<dyn RequestStream>,
) -> Result<(), Failure> {
    let interrupted = async {
        if !context.is_remote() {
            let failure = context.keyspace.interrupted(context.options.require_leader).await;
            // Keep the stream open if the replica has only moved away, because renewals can be forwarded.
            if !failure.is_no_replica() {
                return failure;
            }
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        outcome = renew_all(Rc::clone(context), responses, messages) => outcome,
        failure = interrupted => Err(failure),
    }
}

async fn renew_all(
    context: Rc<Context>,
    responses: Rc<dyn ResponseStream>,
    mut messages: Box<dyn RequestStream>,
) -> Result<(), Failure> {
    let (sender, mut in_progress) = mpsc::channel::<(Renewal, Charge)>(IN_PROGRESS_MAX);
    let receive = async {
        let sender = sender;
        while let Some(request) = context.next(&mut *messages).await? {
            let renewal =
                Renewal(tokio::task::spawn_local(renew_anywhere(Rc::clone(&context), request)));
            // The receiver exists as long as this future.
            let _if_still_wanted =
                sender.send((renewal, context.client().account.charge(RENEWAL_BYTES))).await;
        }
        Ok(())
    };
    let respond = async {
        while let Some((mut renewal, _charge)) = in_progress.recv().await {
            let response =
                (&mut renewal.0).await.map_err(|error| Failure::internal(error.to_string()))??;
            responses.send(response).await;
        }
        Ok(())
    };
    tokio::try_join!(receive, respond).map(|((), ())| ())
}

/// Renews a lease through the local replica, or else through another node. Returns the encoded response.
async fn renew_anywhere(
    context: Rc<Context>,
    request: pb::LeaseKeepAliveRequest,
) -> Result<Bytes, Failure> {
    if context.has_replica() && !context.should_try_others() {
        match renew(Rc::clone(&context), request).await {
            Err(failure) if context.may_forward(&failure) => {}
            renewed => return context.encode(&renewed?),
        }
    }
    let mut outgoing = context.outgoing();
    // Both options apply to the stream as a whole. A single renewal should wait through an election.
    outgoing.options.timeout = None;
    outgoing.options.require_leader = false;
    Box::pin(context.forward(&outgoing, request.encode_to_vec().into())).await
}

/// Renews a lease through the replica of this node.
pub(crate) async fn renew(
    context: Rc<Context>,
    request: pb::LeaseKeepAliveRequest,
) -> Result<pb::LeaseKeepAliveResponse, Failure> {
    if context.rate_limit().is_some() {
        Box::pin(wait_for_rate_limit(&context, request.id)).await?;
    }
    // Take the revision before renewing the lease. If the lease expires at a later revision, the client must not
    // receive a successful response with a revision that includes the expiry.
    let revision = context.keyspace.node.view().revision();
    let response = requests::execute(&context, Request::LeaseKeepAlive(request)).await?;
    let Response::LeaseKeepAlive(mut response) = response else {
        return Err(requests::wrong_response_type());
    };
    response.header.get_or_insert_default().revision = revision.0;
    Ok(response)
}

/// Waits until the rate limit allows a renewal, but not beyond the time at which it is [due](crate::renewals).
async fn wait_for_rate_limit(context: &Context, lease: i64) -> Result<(), Failure> {
    if !context.is_tenant().await {
        return Ok(());
    }
    let keyspace = &context.keyspace;
    let ttl = keyspace::lease_ttl(&keyspace.node.view(), LeaseId(lease))?;
    let admitted = context.wait_on_stream(Lane::Leases, 0);
    match ttl.map(|ttl| keyspace.renewals.borrow_mut().count(lease, ttl, Instant::now())) {
        Some(None) => {}
        Some(Some(due)) => drop(tokio::time::timeout_at(due.into(), admitted).await),
        None => admitted.await,
    }
    Ok(())
}
