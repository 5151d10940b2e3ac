//! Executes requests to the state machine.
//!
//! Requests that only read are served by this frontend from a view. Serializable reads do not need the member at all,
//! and linearizable reads need only a ReadIndex request.
//!
//! Reading many keys takes long: a hundred thousand keys take tens of milliseconds, and encoding the response takes as
//! long again. This must not block the other clients of the frontend thread. So the number of keys is estimated first,
//! and large reads run on a separate thread.

use std::ops::ControlFlow;
use std::rc::Rc;

use bytes::Bytes;
use etcd::{Error, Request, Response, Route};
use mvcc::{KeySpan, Revision, View};
use node::RangeId;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;

use crate::backend::Backend;
use crate::frontend::Frontend;
use crate::grpc::{Status, encode};
use crate::read_index::linearizable_view;

/// The frontend thread encodes lists up to this size itself. It frees the buffer later, and the allocator is slow to reuse
/// memory that another thread has allocated.
const ENCODE_HERE_BYTES_MAX: usize = 2 << 20;

/// Executes a request.
pub(crate) async fn execute<B: Backend>(
    frontend: &Rc<Frontend<B>>,
    request: Request,
) -> Result<Response, Status> {
    let view = match route(frontend, &request)? {
        Route::Leader => {
            return Ok(with_header(frontend, frontend.backend.execute(request).await?));
        }
        Route::Here => frontend.backend.view(),
        Route::ReadIndex => linearizable_view(frontend).await?,
    };
    if !is_large(&view, &request, frontend.config.inline_range_keys) {
        return Ok(with_header(frontend, etcd::read(&view, &request, &frontend.config.limits)?));
    }
    let limits = frontend.config.limits.clone();
    let response = run_blocking(move || etcd::read(&view, &request, &limits)).await??;
    Ok(with_header(frontend, response))
}

/// Executes a request, and returns the encoded response.
pub(crate) async fn execute_encoded<B: Backend>(
    frontend: &Rc<Frontend<B>>,
    request: Request,
) -> Result<Bytes, Status> {
    let view = match route(frontend, &request)? {
        Route::Leader => {
            return encode_response(&with_header(
                frontend,
                frontend.backend.execute(request).await?,
            ));
        }
        Route::Here => frontend.backend.view(),
        Route::ReadIndex => linearizable_view(frontend).await?,
    };
    if !is_large(&view, &request, frontend.config.inline_range_keys) {
        let response = etcd::read(&view, &request, &frontend.config.limits)?;
        return encode_response(&with_header(frontend, response));
    }
    let limits = frontend.config.limits.clone();
    let mut own = pb::ResponseHeader::default();
    frontend.fill_header(&mut own);
    let work = move || {
        let mut response = etcd::read(&view, &request, &limits)?;
        if let Some(header) = response.header_mut() {
            *header = pb::ResponseHeader { revision: header.revision, ..own };
        }
        match &response {
            Response::Range(range)
                if prost::Message::encoded_len(range) <= ENCODE_HERE_BYTES_MAX =>
            {
                Ok(ControlFlow::Continue(response))
            }
            _ => encode_response(&response).map(ControlFlow::Break),
        }
    };
    match run_blocking(work).await?? {
        ControlFlow::Continue(response) => encode_response(&response),
        ControlFlow::Break(encoded) => Ok(encoded),
    }
}

/// Executes a request in an additional range, and returns the encoded response.
pub(crate) async fn execute_in_range<B: Backend>(
    frontend: &Rc<Frontend<B>>,
    range: RangeId,
    request: Request,
) -> Result<Bytes, Status> {
    encode_response(&with_header(frontend, frontend.backend.execute_in(range, request).await?))
}

/// Determines where to execute a request. A learner only serves serializable reads.
fn route<B: Backend>(frontend: &Frontend<B>, request: &Request) -> Result<Route, Status> {
    let route = request.route();
    if route != Route::Here && frontend.backend.raft_status().is_learner {
        return Err(Error::NotSupportedForLearner.into());
    }
    Ok(route)
}

/// Runs `work` on a separate thread that may block.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Status::internal(format!("a worker thread failed: {error}")))
}

/// Completes the header of a response.
fn with_header<B: Backend>(frontend: &Frontend<B>, mut response: Response) -> Response {
    if let Some(header) = response.header_mut() {
        frontend.fill_header(header);
    }
    response
}

/// Whether a request has to read at least `keys_max` keys.
fn is_large(view: &View, request: &Request, keys_max: usize) -> bool {
    match request {
        Request::Range(range) => keys_seen(view, range, keys_max) >= keys_max,
        Request::Txn(txn) => txn_is_large(view, txn, keys_max),
        Request::Hash(_) | Request::HashKv(_) => true,
        _ => false,
    }
}

/// Whether the reads of a transaction together have to read at least `keys_max` keys. Comparisons of whole ranges
/// always count as large.
fn txn_is_large(view: &View, txn: &pb::TxnRequest, keys_max: usize) -> bool {
    let mut left = keys_max;
    let mut inner = vec![txn];
    while let Some(txn) = inner.pop() {
        if txn.compare.iter().any(|compare| !compare.range_end.is_empty()) {
            return true;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Op::RequestRange(range)) => {
                    left = left.saturating_sub(keys_seen(view, range, left));
                }
                Some(Op::RequestTxn(txn)) => inner.push(txn),
                _ => {}
            }
        }
        if left == 0 {
            return true;
        }
    }
    false
}

/// The number of keys that a read has to visit, but at most `keys_max`. API servers of Kubernetes read one key of many to
/// learn the current revision, and must not wait for large lists. This visits few keys if their number is known.
fn keys_seen(view: &View, range: &pb::RangeRequest, keys_max: usize) -> usize {
    let span = match &range.range_end[..] {
        [] => return 1,
        [0] => KeySpan { start: range.key.clone(), end: None },
        _ => KeySpan { start: range.key.clone(), end: Some(range.range_end.clone()) },
    };
    let at = if range.revision > 0 { Revision(range.revision) } else { view.revision() };
    let read_max = etcd::keys_read_max(range);
    if read_max < keys_max && view.counts_fast(&span, at) {
        return read_max;
    }
    // An invalid request is rejected later, when it is executed.
    view.scan(&span, at).map_or(0, |records| records.take(keys_max).count())
}

macro_rules! encode_kinds {
    ($response:expr, $($kind:ident),*) => {
        match $response {
            $(Response::$kind(message) => encode(message),)*
            Response::Published => Err(Status::internal("an internal response for a client")),
        }
    };
}

fn encode_response(response: &Response) -> Result<Bytes, Status> {
    encode_kinds!(
        response,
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
        AuthStatus
    )
}

/// The state machine has returned a wrong type of response. This is a bug.
pub(crate) fn wrong_response_type() -> Status {
    Status::internal("wrong type of response")
}
