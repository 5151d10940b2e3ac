//! Executes requests to the state machine.
//!
//! Requests that only read are served by this frontend from a view. Serializable reads do not need the node at all,
//! and linearizable reads need only a ReadIndex request.
//!
//! Reading many keys takes long: a hundred thousand keys take tens of milliseconds, and encoding the response takes as
//! long again. This must not block the other clients of the frontend thread. So a read has a small allowance there.
//! If it needs more, it begins again in the [pool](crate::pool).

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use etcd::split::{ReadKind, ReadStep};
use etcd::{Caller, Command, Error, Request, Response, Route};
use mvcc::{KeySpan, Revision, View};
use proto::etcdserverpb as pb;

use super::cost;
use super::split_reads::{Reading, split_of};
use crate::attribution::phases::Phase;
use crate::budget::Meter;
use crate::context::Context;
use crate::failure::Failure;
use crate::keyspace::Keyspace;
use crate::message::encode;
use crate::pool::Allowance;
use crate::read_index::linearizable_view;

/// The frontend thread encodes lists up to this size itself. It frees the buffer later, and the allocator is slow to reuse
/// memory that another thread has allocated.
const ENCODE_HERE_BYTES_MAX: usize = 2 << 20;

/// The rows for deriving a count from an earlier one: up to a thousand commits, and the previous version of each key.
pub(super) const KNOWN_COUNT_ROWS: usize = 2000;

/// Executes a request with the permissions of the caller.
pub(crate) async fn execute(context: &Context, request: Request) -> Result<Response, Failure> {
    loop {
        match run(context, request.clone(), |response, _| Ok(response), |_| false).await {
            Err(failure) if context.pause_before_repeat(&failure).await => {}
            result => return result,
        }
    }
}

/// Executes a request, and returns the encoded response.
pub(crate) fn execute_encoded(
    context: &Context,
    request: Request,
) -> impl Future<Output = Result<Bytes, Failure>> {
    let takes_long = |response: &Response| match response {
        Response::Range(range) => prost::Message::encoded_len(range) > ENCODE_HERE_BYTES_MAX,
        _ => true,
    };
    run(context, request, |response, meter| Ok(meter.hold(encode_response(response)?)), takes_long)
}

/// Converts a response to the result of a call. It receives the memory that a read has reserved.
type Finish<T> = fn(Response, Meter) -> Result<T, Failure>;

/// Executes a request. After a large read, `finish` runs on the same thread if it `takes_long`.
async fn run<T: Send + 'static>(
    context: &Context,
    request: Request,
    finish: Finish<T>,
    takes_long: fn(&Response) -> bool,
) -> Result<T, Failure> {
    let keyspace = &context.keyspace;
    let route = route(context, &request)?;
    keyspace.node.count_call();
    let command = command(context, request).await?;
    super::activity::count(context, &command.caller, &command.request);
    let view = match route {
        Route::Leader => {
            if command.caller == Caller::Anonymous && keyspace.is_auth_enabled()? {
                Box::pin(screen(keyspace, &command)).await?;
            }
            cost::charge_ranges(context, &command)?;
            let meter = match cost::needs_preview(context, &command.request) {
                true => Box::pin(cost::preview(context, &command.request)).await?,
                false => Meter::default(),
            };
            context.enter(Phase::Commit);
            let response = keyspace.node.execute_as(command).await?;
            context.record.note_lease(&context.api.attribution, &response);
            cost::refund_release(context, &response);
            if matches!(response, Response::AuthEnable(_)) {
                Box::pin(crate::auth::prepare_logins(keyspace)).await;
            }
            if context.client().account.is_closed() {
                return Err(Error::Canceled.into());
            }
            return finish(with_header(keyspace, response), meter);
        }
        Route::Here | Route::ReadIndex => context.view(route == Route::ReadIndex).await?,
    };
    context.enter(Phase::Read);
    let (config, account) = (&keyspace.config, &context.client().account);
    keyspace.permissions.borrow_mut().authorize(&view, &command, &config.limits)?;
    if account.is_closed() {
        return Err(Error::TooManyRequests.into());
    }
    if let Some(split) = split_of(context, &view).filter(|_| command.request.reads_keys()) {
        drop(view);
        return Box::pin(read_split(context, split, &command, finish, takes_long)).await;
    }
    let view = cost::metered(context, view);
    let is_one_key = matches!(&command.request, Request::Range(get) if get.range_end.is_empty());
    let here = match is_one_key {
        true => Some(view),
        false => with_allowance(view, &command.request, config.inline_range_keys),
    };
    if let Some(view) = here {
        let mut meter = Meter::default();
        let mut keep = |bytes| meter.keep(account, bytes);
        match etcd::read_within(&view, &command.request, &config.limits, &mut keep) {
            Err(Error::Canceled) => {}
            Ok(_) if meter.is_refused() => {}
            response => return finish(with_header(keyspace, response?), meter),
        }
    }
    Box::pin(read_large(context, Arc::new(command), finish, takes_long)).await
}

/// Keeps the requests of strangers away from the leader. A few compressed bytes can be a large request.
async fn screen(keyspace: &Rc<Keyspace>, command: &Command) -> Result<(), Failure> {
    let view = linearizable_view(keyspace).await?;
    Ok(keyspace.permissions.borrow_mut().screen(&view, command, &keyspace.config.limits)?)
}

/// Reads in the pool. If there is no memory for the response, waits for it and reads again. Each attempt reads the newest
/// view, so that a waiting read pins none.
async fn read_large<T: Send + 'static>(
    context: &Context,
    command: Arc<Command>,
    finish: Finish<T>,
    takes_long: fn(&Response) -> bool,
) -> Result<T, Failure> {
    let keyspace = &context.keyspace;
    let (turn, mut meter) = (context.turn_to_read().await?, Meter::default());
    loop {
        let (config, account) =
            (Arc::clone(&keyspace.config), Arc::clone(&context.client().account));
        let (asked, own) = (Arc::clone(&command), keyspace.header(Revision(0)).unwrap_or_default());
        let work = move |view: View| {
            let mut keep = |bytes| meter.keep(&account, bytes);
            let mut response =
                match etcd::read_within(&view, &asked.request, &config.limits, &mut keep) {
                    Err(Error::RangeChanged) => return Ok(Read::Split),
                    response => response?,
                };
            if let Some(header) = response.header_mut() {
                *header = pb::ResponseHeader { revision: header.revision, ..own };
            }
            Ok::<_, Failure>(match response {
                _ if meter.is_refused() => Read::Refused(meter),
                response if takes_long(&response) => Read::Finished(finish(response, meter)?),
                response => Read::Complete(response, meter),
            })
        };
        let view = || {
            let (view, limits) = (keyspace.node.view(), &keyspace.config.limits);
            keyspace.permissions.borrow_mut().authorize(&view, &command, limits)?;
            Ok(cost::metered(context, view))
        };
        context.enter(Phase::Read);
        meter = match keyspace.pools.read(keyspace.party(), view, work).await?? {
            Read::Finished(result) => return Ok(result),
            Read::Split => {
                drop(turn);
                let node = &keyspace.node;
                return Box::pin(read_split(context, node, &command, finish, takes_long)).await;
            }
            Read::Complete(response, meter) => return finish(response, meter),
            Read::Refused(meter) => context.wait_for_memory(meter).await?,
        };
    }
}

/// Reads the data ranges of a split keyspace.
async fn read_split<T: Send + 'static>(
    context: &Context,
    split: &node::Handle,
    command: &Command,
    finish: Finish<T>,
    takes_long: fn(&Response) -> bool,
) -> Result<T, Failure> {
    let keyspace = &context.keyspace;
    let authorize = |root: &View| {
        keyspace.permissions.borrow_mut().authorize(root, command, &keyspace.config.limits)
    };
    let mut reading =
        Reading::new(context, split, ReadKind::Response(&command.request), &authorize);
    let (ReadStep::Done(response), meter) = reading.next().await? else {
        return Err(wrong_response_type());
    };
    let response = with_header(keyspace, response);
    if meter.is_large() && takes_long(&response) {
        return keyspace.pools.run(keyspace.party(), move || finish(response, meter)).await?;
    }
    finish(response, meter)
}

/// The result of a large read.
enum Read<T> {
    Finished(T),
    Complete(Response, Meter),
    Refused(Meter),
    /// The first split has taken the keys meanwhile.
    Split,
}

/// Adds the caller to a request. As in etcd, an invalid request is reported before an invalid token.
async fn command(context: &Context, request: Request) -> Result<Command, Failure> {
    context.audit(|| crate::audit::arguments(&request));
    match context.caller().await {
        Ok(caller) => Ok(Command { caller, request }),
        Err(failure) => Err(request
            .check_syntax(&context.keyspace.config.limits)
            .map_or_else(Failure::from, |()| failure)),
    }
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
fn with_header(keyspace: &Keyspace, mut response: Response) -> Response {
    if let Some(header) = response.header_mut() {
        keyspace.fill_header(header);
    }
    response
}

/// The view for an attempt to read on the frontend thread. It interrupts a large read. `None` if the read is always large.
fn with_allowance(view: View, request: &Request, rows_max: usize) -> Option<View> {
    let rows_max = match request {
        Request::Hash(_) | Request::HashKv(_) => return None,
        Request::Range(range) if has_known_count(&view, range, rows_max) => {
            rows_max + KNOWN_COUNT_ROWS
        }
        _ => rows_max,
    };
    Some(view.monitored(Arc::new(Allowance::new(rows_max))))
}

/// Whether a read returns few keys of many, and their number follows from an earlier one. API servers of Kubernetes read
/// one key to learn the current revision, and must not wait for large lists.
fn has_known_count(view: &View, range: &pb::RangeRequest, keys_max: usize) -> bool {
    let end = Some(range.range_end.clone()).filter(|end| end[..] != [0]);
    let at = if range.revision > 0 { Revision(range.revision) } else { view.revision() };
    etcd::keys_read_max(range) < keys_max
        && view.counts_fast(&KeySpan { start: range.key.clone(), end }, at)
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
        RoleRevokePermission
    )
}

/// The state machine has returned a wrong type of response. This is a bug.
pub(crate) fn wrong_response_type() -> Failure {
    Failure::internal("wrong type of response")
}
