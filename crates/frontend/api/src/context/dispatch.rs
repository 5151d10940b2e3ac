//! Selects the handler of an admitted call, or forwards the call if this node cannot serve it.
//!
//! The compiler builds an `async fn` again in each crate that awaits it. So the functions for streams and rare calls return a
//! [`LocalFuture`], and only this crate builds their handlers.

use std::rc::Rc;

use bytes::Bytes;
use keyspace::Request as EtcdRequest;
use prost::Message;

use super::{Context, OpenStream};
use crate::call::{Call, unknown};
use crate::failure::Failure;
use crate::follow::service as sources;
use crate::message::{ReadRequest, decode, state_request_of};
use crate::protocol::{LocalFuture, RequestStream};
use crate::service::{
    activity, auth, backups, bundle, clients, election, guards, health, import, jobs, keyspaces,
    lease, lock, maintenance, members, nodes, overview, peer, prefixes, preview, range_stream,
    ranges, recovery, requests, status, times, watch_route,
};

/// Runs a call with one request message and one response message.
async fn unary<Q, A, F>(
    context: &Rc<Context>,
    message: Bytes,
    handler: impl FnOnce(Rc<Context>, Q) -> F,
) -> Result<Bytes, Failure>
where
    Q: Message + Default,
    A: Message,
    F: Future<Output = Result<A, Failure>>,
{
    let request = decode(message)?;
    let response = if context.may_wait() {
        tokio::select! {
            biased;
            response = handler(Rc::clone(context), request) => response?,
            failure = context.keyspace.interrupted(false) => {
                context.is_handed_over.set(failure.is_no_replica() && context.is_resumable.get());
                return Err(failure);
            }
        }
    } else {
        handler(Rc::clone(context), request).await?
    };
    context.encode(&response)
}

/// Runs a call whose message is a request to the state machine.
async fn state_request(
    context: &Rc<Context>,
    message: Bytes,
    read: ReadRequest,
) -> Result<Bytes, Failure> {
    loop {
        let request = read(message.clone())?;
        let needs_leader = || {
            let is_local =
                request.route() == keyspace::Route::Here || context.options.staleness_max.is_some();
            context.options.require_leader || !is_local
        };
        if context.should_try_others() && needs_leader() {
            return Box::pin(context.forward_unary(message)).await;
        }
        let failure = match requests::execute_encoded(context, request).await {
            Ok(bytes) => {
                context.count_response(bytes.len());
                return Ok(bytes);
            }
            Err(failure) => failure,
        };
        if context.may_forward(&failure) {
            // The replica has moved meanwhile.
            return Box::pin(context.forward_unary(message)).await;
        }
        if !context.pause_before_repeat(&failure).await {
            return Err(failure);
        }
    }
}

pub(super) async fn dispatch(cx: &Rc<Context>, message: Bytes) -> Result<Bytes, Failure> {
    if cx.remote.is_some() {
        if cx.call == Call::Range && cx.keyspace.node.status().is_learner && !cx.client.is_node {
            requests::route(cx, &EtcdRequest::Range(decode(message.clone())?))?;
        }
        return Box::pin(cx.forward_unary(message)).await;
    }
    match state_request_of(cx.call) {
        Some(read) => state_request(cx, message, read).await,
        None => boxed_rare_request(cx, message).await,
    }
}

/// The box keeps the future small that every call needs.
fn boxed_rare_request(cx: &Rc<Context>, message: Bytes) -> LocalFuture<'_, Result<Bytes, Failure>> {
    Box::pin(rare_request(cx, message))
}

/// Runs a call that has a handler of its own. If its replica moves meanwhile, another node may begin it again.
async fn rare_request(cx: &Rc<Context>, message: Bytes) -> Result<Bytes, Failure> {
    let failure = match dispatch_rare(cx, message.clone()).await {
        Err(failure) => failure,
        response => return response,
    };
    let has_one_step =
        matches!(cx.call, Call::Unlock | Call::Resign | Call::Proclaim | Call::Alarm);
    if !failure.is_no_replica()
        || !(has_one_step || cx.call.is_repeatable() || cx.is_resumable.get())
    {
        return Err(failure.after_other_steps());
    }
    if cx.may_forward(&failure) { cx.forward_unary(message).await } else { Err(failure) }
}

async fn dispatch_rare(cx: &Rc<Context>, message: Bytes) -> Result<Bytes, Failure> {
    match cx.call {
        Call::Alarm => unary(cx, message, maintenance::alarm).await,
        Call::Status => unary(cx, message, maintenance::status).await,
        Call::Defragment => unary(cx, message, maintenance::defragment).await,
        Call::MoveLeader => unary(cx, message, maintenance::move_leader).await,
        Call::Downgrade => unary(cx, message, maintenance::downgrade).await,
        Call::LeaseKeepAlive => unary(cx, message, lease::renew).await,
        Call::Lock => unary(cx, message, lock::lock).await,
        Call::Unlock => unary(cx, message, lock::unlock).await,
        Call::Campaign => unary(cx, message, election::campaign).await,
        Call::Proclaim => unary(cx, message, election::proclaim).await,
        Call::Leader => unary(cx, message, election::leader).await,
        Call::Resign => unary(cx, message, election::resign).await,
        Call::MemberList => unary(cx, message, members::list).await,
        Call::KeyspaceCreate => unary(cx, message, keyspaces::create).await,
        Call::KeyspaceGet => unary(cx, message, keyspaces::get).await,
        Call::KeyspaceList => unary(cx, message, keyspaces::list).await,
        Call::KeyspaceUpdate => unary(cx, message, keyspaces::update).await,
        Call::KeyspaceRetry => unary(cx, message, keyspaces::retry).await,
        Call::KeyspaceDelete => unary(cx, message, keyspaces::delete).await,
        Call::RangeList => unary(cx, message, ranges::list).await,
        Call::RangeSplit => unary(cx, message, ranges::resize::<false>).await,
        Call::RangeMerge => unary(cx, message, ranges::resize::<true>).await,
        Call::RangeMove => unary(cx, message, ranges::begin_move).await,
        Call::RangeRefill => unary(cx, message, ranges::refill).await,
        Call::KeyspaceDefaults => unary(cx, message, keyspaces::defaults).await,
        Call::BackupConfigure => Box::pin(unary(cx, message, backups::configure)).await,
        Call::BackupTargetList => unary(cx, message, backups::targets).await,
        Call::NodeList => unary(cx, message, nodes::list).await,
        Call::NodeDrain => unary(cx, message, nodes::drain).await,
        Call::NodeToken => unary(cx, message, nodes::token).await,
        Call::Recover => unary(cx, message, recovery::recover).await,
        Call::UpgradeFinalize => unary(cx, message, nodes::finalize).await,
        Call::JobList => unary(cx, message, jobs::list).await,
        Call::JobCancel => unary(cx, message, jobs::cancel).await,
        Call::Replace => unary(cx, message, jobs::replace).await,
        Call::NodeDecommission => unary(cx, message, nodes::decommission).await,
        Call::NodeCanStop => unary(cx, message, status::can_stop).await,

        Call::EventList => unary(cx, message, status::events).await,
        Call::Placement => unary(cx, message, nodes::placement).await,
        Call::Overview => unary(cx, message, overview::overview).await,
        Call::RangeSearch => unary(cx, message, overview::search).await,
        Call::Preview => Box::pin(unary(cx, message, preview::preview)).await,
        Call::Bundle => Box::pin(unary(cx, message, bundle::bundle)).await,
        Call::Activity => Box::pin(unary(cx, message, activity::activity)).await,
        Call::PrefixList => Box::pin(unary(cx, message, prefixes::list)).await,
        Call::PeerCensus => unary(cx, message, overview::report).await,
        Call::PeerSamples => unary(cx, message, activity::own_samples).await,
        Call::PeerDump => unary(cx, message, bundle::dump).await,
        Call::PeerReplicas => unary(cx, message, peer::replicas).await,
        Call::PeerReport => unary(cx, message, peer::report).await,
        Call::PeerRecover => unary(cx, message, peer::recover).await,
        Call::PeerPort => unary(cx, message, crate::ports::report).await,
        Call::PeerClock => unary(cx, message, crate::service::clocks::report).await,
        Call::PeerCommitWait => unary(cx, message, times::store_commit_wait).await,
        Call::PeerFinalize => unary(cx, message, peer::finalize).await,
        Call::RevisionAt => unary(cx, message, times::revision_at).await,
        Call::FencingTokenCheck => unary(cx, message, guards::check_token).await,
        Call::CommitTimes => unary(cx, message, times::commit_times).await,
        Call::Timelines => unary(cx, message, times::timelines).await,
        Call::HealthCheck => unary(cx, message, health::check).await,
        Call::Authenticate => unary(cx, message, auth::authenticate).await,
        Call::UserAdd => unary(cx, message, auth::user_add).await,
        Call::UserChangePassword => unary(cx, message, auth::user_change_password).await,
        Call::Follow | Call::Promote | Call::Unfollow | Call::PeerProbe => {
            Box::pin(dispatch_sources(cx, message)).await
        }
        _ => Box::pin(dispatch_clients(cx, message)).await,
    }
}

async fn dispatch_sources(cx: &Rc<Context>, message: Bytes) -> Result<Bytes, Failure> {
    match cx.call {
        Call::Follow => unary(cx, message, sources::follow).await,
        Call::Promote => unary(cx, message, sources::promote).await,
        Call::Unfollow => unary(cx, message, sources::unfollow).await,
        _ => unary(cx, message, sources::probe_for_peer).await,
    }
}

async fn dispatch_clients(cx: &Rc<Context>, message: Bytes) -> Result<Bytes, Failure> {
    match cx.call {
        Call::ClientList => unary(cx, message, clients::list).await,
        Call::ClientClose => unary(cx, message, clients::close).await,
        Call::SlowCallList => unary(cx, message, clients::slow_calls).await,
        Call::RenewalList => unary(cx, message, clients::renewals).await,
        Call::PeerLags => unary(cx, message, clients::own_lags).await,
        Call::PeerConnections => unary(cx, message, clients::own_connections).await,
        Call::PeerClose => unary(cx, message, clients::close_own).await,
        Call::PeerSlowCalls => unary(cx, message, clients::own_slow_calls).await,
        Call::PeerRenewals => unary(cx, message, clients::own_renewals).await,
        other => Err(Failure::unimplemented(unknown(other.path()))),
    }
}

pub(super) fn dispatch_watch<'a>(
    cx: &'a Rc<Context>,
    messages: Box<dyn RequestStream>,
    open: OpenStream<'a>,
    stop: watch_route::Stop<'a>,
) -> LocalFuture<'a, Failure> {
    Box::pin(watch_route::run(cx, open, messages, stop))
}

pub(super) fn dispatch_server_stream<'a>(
    cx: &'a Rc<Context>,
    message: Bytes,
    open: OpenStream<'a>,
) -> LocalFuture<'a, Result<(), Failure>> {
    Box::pin(async move {
        if cx.remote.is_none() {
            // If the replica moves, another node begins the call again. A list or a snapshot forbids that before its first response.
            cx.is_resumable.set(cx.call.is_repeatable());
            match serve_server_stream(cx, message.clone(), open).await {
                Err(failure) if cx.is_resumable.get() && cx.may_forward(&failure) => {}
                outcome => return outcome,
            }
        }
        Box::pin(cx.forward_stream(message, open)).await
    })
}

async fn serve_server_stream(
    cx: &Rc<Context>,
    message: Bytes,
    open: OpenStream<'_>,
) -> Result<(), Failure> {
    match cx.call {
        Call::RangeStream => {
            let request = decode(message)?;
            keyspace::RangeStream::check(&request)?;
            cx.stream(open, |cx, responses| range_stream::run(cx, responses, request)).await
        }
        Call::KeyspaceSnapshot => {
            let request = decode(message)?;
            cx.stream(open, |cx, responses| keyspaces::snapshot(cx, responses, request)).await
        }
        Call::BackupList
        | Call::BackupVerify
        | Call::BackupForget
        | Call::BackupRestore
        | Call::BackupWriteBack => {
            cx.stream(open, |cx, responses| backups::stream(cx, responses, message)).await
        }
        Call::Snapshot => {
            let request = decode(message)?;
            cx.stream(open, |cx, responses| maintenance::snapshot(cx, responses, request)).await
        }
        Call::Observe => {
            let request = decode(message)?;
            cx.stream(open, |cx, responses| election::observe(cx, responses, request)).await
        }
        Call::HealthWatch => {
            let request = decode(message)?;
            cx.stream(open, |cx, responses| health::watch(cx, responses, request)).await
        }
        other => Err(Failure::unimplemented(unknown(other.path()))),
    }
}

pub(super) fn dispatch_both_stream<'a>(
    cx: &'a Rc<Context>,
    messages: Box<dyn RequestStream>,
    open: OpenStream<'a>,
) -> LocalFuture<'a, Result<(), Failure>> {
    Box::pin(serve_both_stream(cx, messages, open))
}

async fn serve_both_stream(
    cx: &Rc<Context>,
    messages: Box<dyn RequestStream>,
    open: OpenStream<'_>,
) -> Result<(), Failure> {
    match cx.call {
        Call::LeaseKeepAlive => {
            // The stream outlives the replica.
            let interrupted = async {
                let failure = match cx.remote {
                    None => Some(cx.keyspace.interrupted(cx.options.require_leader).await),
                    Some(_) => None,
                };
                match failure.filter(|failure| !failure.is_no_replica()) {
                    Some(failure) => failure,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                outcome = Box::pin(lease::keep_alive(Rc::clone(cx), open(), messages)) => outcome,
                failure = interrupted => Err(failure),
            }
        }
        Call::KeyspaceImport => cx.stream(open, |cx, out| import::import(cx, out, messages)).await,
        other => Err(Failure::unimplemented(unknown(other.path()))),
    }
}
