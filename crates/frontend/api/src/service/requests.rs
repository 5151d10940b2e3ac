//! Executes requests to the state machine.
//!
//! Requests that only read are served by this frontend from a view. Serializable reads do not need the node at all,
//! and linearizable reads need only a ReadIndex request. A [`Reading`] executes them.

use std::rc::Rc;

use bytes::Bytes;
use keyspace::split::ReadKind;
use keyspace::{Caller, Command, Error, Request, Response, Route};
use mvcc::View;
use node::Handle;

use super::cost;
use super::reading::{Finish, Reading, is_get};
use crate::attribution::phases::Phase;
use crate::budget::Meter;
use crate::context::Context;
use crate::failure::Failure;
use crate::keyspace::{Keyspace, fill_header};
use crate::message::encode;
use crate::read_index::linearizable_view;

/// The frontend thread encodes lists up to this size itself. It frees the buffer later, and the allocator is slow to reuse
/// memory that another thread has allocated.
const ENCODE_HERE_BYTES_MAX: usize = 2 << 20;

/// Returns the response to a handler.
const TYPED: Finish<Response> =
    Finish { convert: |response, _| Ok(response), takes_long: |_| false };

/// Encodes the response for the client.
const ENCODED: Finish<Bytes> = Finish {
    convert: |response, meter| Ok(meter.hold(encode_response(response)?)),
    takes_long: |response| match response {
        Response::Range(range) => prost::Message::encoded_len(range) > ENCODE_HERE_BYTES_MAX,
        _ => true,
    },
};

/// Executes a request with the permissions of the caller.
pub(crate) async fn execute(context: &Context, request: Request) -> Result<Response, Failure> {
    loop {
        match run(context, request.clone(), &TYPED).await {
            Err(failure) if context.pause_before_retry(&failure).await => {}
            result => return result,
        }
    }
}

/// Executes a request, and returns the encoded response.
pub(crate) fn execute_encoded(
    context: &Context,
    request: Request,
) -> impl Future<Output = Result<Bytes, Failure>> {
    run(context, request, &ENCODED)
}

async fn run<T: Send + 'static>(
    context: &Context,
    request: Request,
    finish: &'static Finish<T>,
) -> Result<T, Failure> {
    let keyspace = &context.keyspace;
    let route = route(context, &request)?;
    keyspace.node.count_call();
    let caller = caller_of(context, &request).await?;
    let mut command =
        Command { caller, request, fencing_tokens: context.options.fencing_tokens.clone() };
    super::sampling::count(context, &command.caller, &command.request);
    let view = match route {
        Route::Leader => {
            if command.caller == Caller::Anonymous && keyspace.is_auth_enabled()? {
                Box::pin(screen(keyspace, &command)).await?;
            }
            cost::charge_write(context, &command)?;
            let meter = if cost::needs_preview(context, &command.request) {
                Box::pin(cost::preview(context, &command.request)).await?
            } else {
                Meter::default()
            };
            context.enter(Phase::Commit);
            let asks_about_lease =
                matches!(command.request, Request::LeaseKeepAlive(_) | Request::LeaseTimeToLive(_));
            let response = match keyspace.batcher.execute(command).await {
                Ok(response) => response,
                // As in etcd. A write keeps its timeout, because "no leader" tells clients that they may repeat a request.
                Err(Error::Timeout) if asks_about_lease && !keyspace.has_leader() => {
                    return Err(Error::NoLeader.into());
                }
                Err(error) => return Err(super::guards::count_refusal(context, error)),
            };
            context.record.note_lease(&context.api.attribution, &response);
            cost::refund_release(context, &response);
            if matches!(response, Response::AuthEnable(_)) {
                Box::pin(crate::auth::prepare_logins(keyspace)).await;
            }
            if context.client().account.is_closed() {
                return Err(Error::Canceled.into());
            }
            return (finish.convert)(with_header(&keyspace.node, response), meter);
        }
        Route::Here | Route::ReadIndex => match &mut command.request {
            Request::Range(range) if context.options.time_ms.is_some() => {
                Box::pin(super::times::resolve_read(context, &command.caller, range)).await?
            }
            _ => context.view(route == Route::ReadIndex).await?,
        },
    };
    context.enter(Phase::Read);
    let account = &context.client().account;
    if account.is_closed() {
        return Err(Error::TooManyRequests.into());
    }
    // Fast path for the most frequent call: a get in a single-range keyspace. It needs neither a limit on its work nor other nodes. So it
    // avoids the allocation, the copy of the request and the additional views of a `Reading`.
    if is_get(&command.request) && !keyspace.node.is_split(&view) {
        let limits = &keyspace.config.limits;
        keyspace.permissions.borrow_mut().authorize(&view, &command, limits)?;
        let view = cost::metered(context, view);
        let mut meter = Meter::default();
        let response = keyspace::read_within(&view, &command.request, limits, &mut |bytes| {
            meter.keep(account, bytes)
        })?;
        if !meter.is_refused() {
            return (finish.convert)(with_header(&keyspace.node, response), meter);
        }
    } else {
        // A waiting read must pin no view.
        drop(view);
    }
    Box::pin(read(context, &command, finish)).await
}

async fn read<T: Send + 'static>(
    context: &Context,
    command: &Command,
    finish: &'static Finish<T>,
) -> Result<T, Failure> {
    let keyspace = &context.keyspace;
    let authorize = |view: &View| {
        keyspace.permissions.borrow_mut().authorize(view, command, &keyspace.config.limits)
    };
    Reading::new(context, ReadKind::Response(&command.request), &authorize).respond(finish).await
}

/// Refuses the request of an unauthenticated client on this node, so that it never reaches the leader. Such requests are cheap to send,
/// because a few compressed bytes can expand to a large request.
async fn screen(keyspace: &Rc<Keyspace>, command: &Command) -> Result<(), Failure> {
    let view = linearizable_view(keyspace).await?;
    Ok(keyspace.permissions.borrow_mut().screen(&view, command, &keyspace.config.limits)?)
}

/// Identifies who has sent a request. As in etcd, an invalid request is reported before an invalid token.
async fn caller_of(context: &Context, request: &Request) -> Result<Caller, Failure> {
    context.audit(|| crate::audit::arguments(request));
    let caller = context.caller().await;
    if caller.is_err() {
        request.check_syntax(&context.keyspace.config.limits)?;
    }
    caller
}

/// Determines where to execute a request. A learner only serves serializable and stale reads.
pub(crate) fn route(context: &Context, request: &Request) -> Result<Route, Failure> {
    let route = request.route();
    let is_local = route == Route::Here
        || (route == Route::ReadIndex && context.options.staleness_max.is_some());
    if !is_local && context.keyspace.node.status().is_learner {
        return Err(Error::NotSupportedForLearner.into());
    }
    Ok(route)
}

/// Completes the header of a response.
#[inline]
pub(super) fn with_header(node: &Handle, mut response: Response) -> Response {
    if let Some(header) = response.header_mut() {
        fill_header(node, header);
    }
    response
}

macro_rules! encode_kinds {
    ($response:expr, $($kind:ident),*) => {
        match $response {
            $(Response::$kind(message) => encode(message),)*
            Response::Stored | Response::Created(_) | Response::Subrequest(_) => Err(Failure::internal("an internal response for a client")),
        }
    };
}

fn encode_response(response: Response) -> Result<Bytes, Failure> {
    encode_kinds!(
        &response,
        Range,
        Put,
        DeleteRange,
        Txn,
        Compact,
        LeaseGrant,
        LeaseRevoke,
        LeaseKeepAlive,
        LeaseTimeToLive,
        LeaseLeases,
        MemberAdd,
        MemberRemove,
        MemberUpdate,
        MemberList,
        MemberPromote,
        Alarm,
        Hash,
        HashKv,
        AuthStatus,
        AuthEnable,
        AuthDisable,
        UserAdd,
        UserGet,
        UserList,
        UserDelete,
        UserChangePassword,
        UserGrantRole,
        UserRevokeRole,
        RoleAdd,
        RoleGet,
        RoleList,
        RoleDelete,
        RoleGrantPermission,
        RoleRevokePermission,
        GuardAdd,
        GuardRemove,
        GuardList
    )
}

/// The state machine has returned a wrong type of response. This is a bug.
pub(crate) fn wrong_response_type() -> Failure {
    Failure::internal("wrong type of response")
}
