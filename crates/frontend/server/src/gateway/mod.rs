//! The JSON gateway: the gRPC API as JSON over HTTP, under `/v3/`.
//!
//! The gateway converts a request from JSON, calls the API as gRPC does, and converts the responses. So both protocols have
//! the same checks, limits, errors and metrics. Paths, status codes and the form of responses are those of etcd 3.7, which
//! uses the library grpc-gateway.
//!
//! - `json` and `large`: convert messages
//! - `repeats`: refuses a request that has a field twice
//! - `call`: the requests and responses of a call, as the API needs them
//!
//! A call with a single response returns it as one JSON object. A stream returns one object per line: `{"result":...}`
//! for each response, and `{"error":...}` if it fails later. A client can send the requests of a stream one after the
//! other in the body.

mod call;
mod json;
mod large;
mod repeats;

use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use api::message::copy_out;
use api::{Call, CallHead, Client, Failure, Kind};
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use keyspace::Code;
use proto::method::{auth, cluster, election, kv, lease, lock, maintenance, watch};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::connection::Unconsumed;
use crate::frontend::Frontend;
use crate::grpc::frame::Source;
use crate::grpc::metadata::{self, JSON_STALENESS, KEYSPACE, KNOWN_HEADERS, parse_timeout};
use crate::http::{Body, error_page};
use call::{JsonRequests, JsonResponder};
use json::{Types, Values};

const PREFIX: &str = "/v3/";
/// Older clients use this prefix.
const BETA_PREFIX: &str = "/v3beta/";

/// The paths after the prefix, and the gRPC methods that they call.
const PATHS: &[(&str, &str)] = &[
    ("kv/range", kv::RANGE),
    ("kv/put", kv::PUT),
    ("kv/deleterange", kv::DELETE_RANGE),
    ("kv/txn", kv::TXN),
    ("kv/compaction", kv::COMPACT),
    ("times/revision", proto::method::times::REVISION_AT),
    ("times/commits", proto::method::times::COMMIT_TIMES),
    ("times/timelines", proto::method::times::TIMELINES),
    ("guard/add", proto::method::guards::ADD),
    ("guard/remove", proto::method::guards::REMOVE),
    ("guard/list", proto::method::guards::LIST),
    ("guard/check", proto::method::guards::CHECK),
    ("watch", watch::WATCH),
    ("lease/grant", lease::GRANT),
    ("lease/revoke", lease::REVOKE),
    ("kv/lease/revoke", lease::REVOKE),
    ("lease/keepalive", lease::KEEP_ALIVE),
    ("lease/timetolive", lease::TIME_TO_LIVE),
    ("kv/lease/timetolive", lease::TIME_TO_LIVE),
    ("lease/leases", lease::LEASES),
    ("kv/lease/leases", lease::LEASES),
    ("cluster/member/add", cluster::ADD),
    ("cluster/member/remove", cluster::REMOVE),
    ("cluster/member/update", cluster::UPDATE),
    ("cluster/member/list", cluster::LIST),
    ("cluster/member/promote", cluster::PROMOTE),
    ("maintenance/alarm", maintenance::ALARM),
    ("maintenance/status", maintenance::STATUS),
    ("maintenance/defragment", maintenance::DEFRAGMENT),
    ("maintenance/hash", maintenance::HASH),
    ("maintenance/hashkv", maintenance::HASH_KV),
    ("maintenance/snapshot", maintenance::SNAPSHOT),
    ("maintenance/transfer-leadership", maintenance::MOVE_LEADER),
    ("maintenance/downgrade", maintenance::DOWNGRADE),
    ("auth/enable", auth::ENABLE),
    ("auth/disable", auth::DISABLE),
    ("auth/status", auth::STATUS),
    ("auth/authenticate", auth::AUTHENTICATE),
    ("auth/user/add", auth::USER_ADD),
    ("auth/user/get", auth::USER_GET),
    ("auth/user/list", auth::USER_LIST),
    ("auth/user/delete", auth::USER_DELETE),
    ("auth/user/changepw", auth::USER_CHANGE_PASSWORD),
    ("auth/user/grant", auth::USER_GRANT_ROLE),
    ("auth/user/revoke", auth::USER_REVOKE_ROLE),
    ("auth/role/add", auth::ROLE_ADD),
    ("auth/role/get", auth::ROLE_GET),
    ("auth/role/list", auth::ROLE_LIST),
    ("auth/role/delete", auth::ROLE_DELETE),
    ("auth/role/grant", auth::ROLE_GRANT_PERMISSION),
    ("auth/role/revoke", auth::ROLE_REVOKE_PERMISSION),
    ("keyspace/create", proto::method::keyspaces::CREATE),
    ("keyspace/get", proto::method::keyspaces::GET),
    ("keyspace/list", proto::method::keyspaces::LIST),
    ("keyspace/update", proto::method::keyspaces::UPDATE),
    ("keyspace/retry", proto::method::keyspaces::RETRY),
    ("keyspace/delete", proto::method::keyspaces::DELETE),
    ("keyspace/defaults", proto::method::keyspaces::DEFAULTS),
    ("keyspace/compact", proto::method::keyspaces::COMPACT),
    ("keyspace/disarm", proto::method::keyspaces::DISARM),
    ("keyspace/locks", proto::method::keyspaces::LOCKS),
    ("keyspace/reset-root", proto::method::keyspaces::RESET_ROOT),
    ("keyspace/rotate-token-key", proto::method::keyspaces::ROTATE_TOKEN_KEY),
    ("range/refill", proto::method::keyspaces::RANGE_REFILL),
    ("range/list", proto::method::keyspaces::RANGE_LIST),
    ("range/move", proto::method::keyspaces::RANGE_MOVE),
    ("range/split", proto::method::keyspaces::RANGE_SPLIT),
    ("range/merge", proto::method::keyspaces::RANGE_MERGE),
    ("backup/targets", proto::method::backups::TARGET_LIST),
    ("node/list", proto::method::nodes::LIST),
    ("node/drain", proto::method::nodes::DRAIN),
    ("node/token", proto::method::nodes::TOKEN),
    ("event/list", proto::method::nodes::EVENT_LIST),
    ("job/list", proto::method::nodes::JOB_LIST),
    ("monitor/overview", proto::method::monitor::OVERVIEW),
    ("monitor/ranges", proto::method::monitor::RANGE_SEARCH),
    ("monitor/preview", proto::method::monitor::PREVIEW),
    ("monitor/bundle", proto::method::monitor::BUNDLE),
    ("debug/log-level", proto::method::debug::LOG_LEVEL),
    ("debug/profile", proto::method::debug::PROFILE),
    ("monitor/activity", proto::method::monitor::ACTIVITY),
    ("monitor/prefixes", proto::method::monitor::PREFIX_LIST),
    ("client/list", proto::method::clients::LIST),
    ("client/close", proto::method::clients::CLOSE),
    ("client/slow", proto::method::clients::SLOW_CALLS),
    ("client/renewals", proto::method::clients::RENEWALS),
    ("lock/lock", lock::LOCK),
    ("lock/unlock", lock::UNLOCK),
    ("election/campaign", election::CAMPAIGN),
    ("election/proclaim", election::PROCLAIM),
    ("election/leader", election::LEADER),
    ("election/observe", election::OBSERVE),
    ("election/resign", election::RESIGN),
];

/// As in etcd, the common name of a certificate is no user for the gateway.
const COMMON_NAME_REFUSED: &str =
    "the JSON gateway needs a token, and a client certificate without a common name";

/// How many responses of a stream are queued for the client.
const QUEUE_LEN: usize = 4;

/// The memory of a running call without its messages.
const CALL_BYTES: usize = 16 << 10;

/// In JSON, a request can be this much larger than as a protobuf message: `bytes` fields are encoded as base64, and
/// there are names.
const JSON_FACTOR: usize = 2;

/// The lines of a stream. The first has already arrived.
pub(crate) struct Lines {
    first: Option<Bytes>,
    later: mpsc::Receiver<Result<Bytes, Failure>>,
}

/// A body whose received bytes count against the memory budget.
struct Charged<S>(S, Unconsumed);

impl<S: Source> Source for Charged<S> {
    async fn chunk(&mut self) -> Option<Result<Bytes, Failure>> {
        Some(self.0.chunk().await?.inspect(|part| self.1.add(part.len())))
    }

    fn is_ended(&self) -> bool {
        self.0.is_ended()
    }

    fn consumed(&mut self, bytes: usize) {
        self.1.remove(bytes);
    }
}

/// The part of a path after the prefix of the gateway.
pub(crate) fn name_of(path: &str) -> Option<&str> {
    path.strip_prefix(PREFIX).or_else(|| path.strip_prefix(BETA_PREFIX))
}

fn call_named(name: &str) -> Option<Call> {
    Call::of(PATHS.iter().find(|(known, _)| *known == name)?.1)
}

/// Serves a request under `/v3/`.
pub(crate) async fn serve(
    frontend: &Rc<Frontend>,
    client: &Rc<Client>,
    name: &str,
    request: &Parts,
    body: impl Source + 'static,
) -> Response<Body> {
    let headers = &request.headers;
    let has_name = client.certificate.as_ref().is_some_and(|user| !user.name.is_empty());
    if has_name {
        let is_enabled =
            async { frontend.api.is_auth_enabled(&frontend.select(client, headers)?).await };
        match Box::pin(is_enabled).await {
            Ok(false) => {}
            Ok(true) => {
                return error_page(StatusCode::BAD_REQUEST, COMMON_NAME_REFUSED).map(Body::Whole);
            }
            Err(failure) => return failure_page(&failure),
        }
    }
    let client = if client.certificate.is_some() { client.without_certificate() } else { client };
    call(frontend, client, name, request, body).await
}

/// Serves a request for which the certificate of the client may name the user.
pub(crate) async fn call(
    frontend: &Rc<Frontend>,
    client: &Rc<Client>,
    name: &str,
    request: &Parts,
    body: impl Source + 'static,
) -> Response<Body> {
    let answer = answer(frontend, client, name, request, body).await;
    answer.unwrap_or_else(|failure| failure_page(&failure))
}

async fn answer(
    frontend: &Rc<Frontend>,
    client: &Rc<Client>,
    name: &str,
    Parts { method, headers, .. }: &Parts,
    body: impl Source + 'static,
) -> Result<Response<Body>, Failure> {
    let Some((call, types)) = call_named(name).and_then(|call| Some((call, Types::of(call)?)))
    else {
        return Err(Failure::new(Code::NotFound, "Not Found"));
    };
    if method != http::Method::POST {
        return Err(Failure::new(Code::Unimplemented, "Method Not Allowed"));
    }
    check_timeout(headers)?;
    let (account, bytes_max) = (&client.account, frontend.config.api.message_bytes_max());
    let body = Charged(body, Unconsumed::new(account));
    let values = Values::new(body, JSON_FACTOR * bytes_max, Arc::clone(account));
    let mut requests = JsonRequests::new(values, types.clone(), bytes_max, account);
    let charge = account.charge(CALL_BYTES);
    let accepted = async {
        if call.kind() != Kind::BothStream {
            requests.receive_only().await?;
        }
        // Calls to the catalog are still served, so that an administrator can see why the node turns clients away.
        let is_for_catalog =
            || headers.get(KEYSPACE).is_some_and(|name| name == catalog::SYSTEM_KEYSPACE);
        if frontend.turns_clients_away() && !is_for_catalog() {
            return Err(Failure::new(
                Code::Unavailable,
                "quorate: this node falls behind: use another one",
            ));
        }
        Ok(frontend.calls.begin(client, head(call, headers)))
    };
    let pending = match accepted.await {
        Err(failure) if call.kind() != Kind::Unary => return Ok(failure_line_page(&failure)),
        accepted => accepted?,
    };
    let (responder, responses) = JsonResponder::new(frontend, client);
    if call.kind() == Kind::Unary {
        let reply = Box::pin(pending.run(requests, &responder)).await?;
        let response = copy_out(account, reply.message.unwrap_or_default(), None)?;
        let json = to_json(frontend, client, &types, response, ["", ""]).await?;
        let mut page = page(StatusCode::OK, json);
        let staleness = reply.staleness.map(metadata::staleness_value);
        let staleness = staleness.and_then(|value| HeaderValue::from_maybe_shared(value).ok());
        page.headers_mut()
            .extend(staleness.map(|value| (HeaderName::from_static(JSON_STALENESS), value)));
        return Ok(page.map(Body::Whole));
    }
    let (lines, mut later) = mpsc::channel(QUEUE_LEN);
    tokio::task::spawn_local(async move {
        let _charge = charge;
        let running = responder.run_stream(pending, requests, responses, &types, &lines);
        // If the client disconnects, the call is cancelled.
        let outcome = tokio::select! {
            outcome = running => outcome,
            () = lines.closed() => return,
        };
        if let Err(failure) = outcome {
            let _if_still_wanted = lines.send(Err(failure)).await;
        }
    });
    match later.recv().await {
        Some(Err(failure)) => Ok(failure_line_page(&failure)),
        first => {
            let lines = Lines { first: first.and_then(Result::ok), later };
            Ok(page(StatusCode::OK, Bytes::new()).map(|_| Body::Lines(lines)))
        }
    }
}

/// Converts a response with its prefix, and puts it between two texts.
async fn to_json(
    frontend: &Frontend,
    client: &Client,
    types: &Types,
    response: Bytes,
    around: [&'static str; 2],
) -> Result<Bytes, Failure> {
    let response = response.slice(api::message::PREFIX_BYTES..);
    if response.len() <= large::WHOLE_BYTES_MAX {
        return types.decode(response, around, Vec::new());
    }
    let (measured, message, types) = (types.clone(), response.clone(), types.clone());
    let measure = move || Ok(measured.size(message)? + around.concat().len());
    let convert = move |bytes| types.decode(response, around, Vec::with_capacity(bytes));
    frontend.api.convert_large(&client.account, measure, convert).await
}

/// A malformed timeout has another error than in gRPC.
fn check_timeout(headers: &HeaderMap) -> Result<(), Failure> {
    match headers.get("grpc-timeout").map(HeaderValue::as_bytes) {
        Some(value) if !value.is_empty() && parse_timeout(value).is_none() => {
            Err(invalid(format!("invalid grpc-timeout: {}", String::from_utf8_lossy(value))))
        }
        _ => Ok(()),
    }
}

/// Reads the headers of gRPC. They have a prefix, which is optional for the timeout, both kinds of tokens, the keyspace and the time.
fn head(call: Call, headers: &HeaderMap) -> CallHead<'_> {
    let header = |index: usize| {
        let name = KNOWN_HEADERS[index];
        let plain = match name {
            "grpc-timeout" => headers.get(name).filter(|value| !value.is_empty()),
            "authorization" | "token" | KEYSPACE | metadata::FENCING_TOKEN | metadata::TIME => {
                headers.get(name)
            }
            metadata::TRACE_PARENT => headers.get(name),
            _ => None,
        };
        let has_name = |(other, _): &(&HeaderName, _)| {
            other.as_str().strip_prefix("grpc-metadata-") == Some(name)
        };
        plain.or_else(|| Some(headers.iter().find(has_name)?.1)).map(HeaderValue::as_bytes)
    };
    let host = headers.get(HOST).map(HeaderValue::as_bytes);
    let host = host.filter(|host| Authority::try_from(*host).is_ok()).unwrap_or(b"localhost");
    metadata::read(call, Some(host), header).0
}

fn page(status: StatusCode, json: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(json.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    if status == StatusCode::OK {
        response.headers_mut().insert(GRPC_CONTENT_TYPE.0, GRPC_CONTENT_TYPE.1);
    }
    response
}

const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// grpc-gateway copies the headers of the gRPC response with a prefix.
const GRPC_CONTENT_TYPE: (HeaderName, HeaderValue) = (
    HeaderName::from_static("grpc-metadata-content-type"),
    HeaderValue::from_static("application/grpc"),
);

impl Lines {
    /// Returns the next line, or `None` at the end.
    pub(crate) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(first));
        }
        let next = ready!(self.later.poll_recv(context));
        Poll::Ready(next.map(|next| next.unwrap_or_else(|failure| failure_line(&failure))))
    }
}

fn invalid(message: impl ToString) -> Failure {
    Failure::new(Code::InvalidArgument, message.to_string())
}

fn failure_json(failure: &Failure) -> Value {
    json!({ "code": failure.code as u8, "message": failure.message })
}

/// The last line of a stream.
fn failure_line(failure: &Failure) -> Bytes {
    format!("{}\n", json!({ "error": failure_json(failure) })).into()
}

fn failure_page(failure: &Failure) -> Response<Body> {
    page(http_status(failure.code), failure_json(failure).to_string()).map(Body::Whole)
}

/// The response of a stream that fails before its first message.
fn failure_line_page(failure: &Failure) -> Response<Body> {
    page(http_status(failure.code), failure_line(failure)).map(Body::Whole)
}

/// The HTTP status that grpc-gateway returns for a code.
fn http_status(code: Code) -> StatusCode {
    let status = match code {
        Code::Canceled => 499,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::DeadlineExceeded => 504,
        Code::NotFound => 404,
        Code::PermissionDenied => 403,
        Code::ResourceExhausted => 429,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::Unauthenticated => 401,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
    };
    StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_of_access_has_each_path() {
        let table = include_str!("../../../../../docs/reference/access.md");
        for (path, _) in PATHS {
            assert!(table.contains(&format!("`{path}`")), "{path}");
        }
    }

    #[test]
    fn every_path_has_a_method() {
        for (path, method) in PATHS {
            let call = Call::of(method).unwrap_or_else(|| panic!("{path}"));
            assert!(Types::of(call).is_some(), "{path}");
        }
    }
}
