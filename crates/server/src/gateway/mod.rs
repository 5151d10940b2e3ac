//! The JSON gateway: the gRPC API as JSON over HTTP, under `/v3/`.
//!
//! The gateway is a client of this server. It converts a request from JSON, makes a gRPC call on a connection within the
//! process, and converts the responses. So both APIs have the same checks, errors and metrics. etcd does the same with
//! the library grpc-gateway. Paths, status codes and the form of responses are those of etcd 3.7.
//!
//! - `json` and `large`: convert messages
//! - `client`: makes the gRPC calls
//! - `access`: refuses foreign hosts, and allows web pages of other origins (CORS)
//!
//! A call with a single response returns it as one JSON object. A stream returns one object per line: `{"result":...}`
//! for each response, and `{"error":...}` if it fails later. A client can send the requests of a stream one after the
//! other in the body.

pub(crate) mod access;
mod client;
mod json;
mod large;

use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use etcd::Code;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use percent_encoding::percent_decode;
use proto::etcdserverpb::AuthStatusResponse;
use proto::method::{auth, cluster, election, kv, lease, lock, maintenance, watch};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::backend::Backend;
use crate::budget::Meter;
use crate::call::{Call, Kind};
use crate::connection::Unconsumed;
use crate::forward::{Outgoing, Target};
use crate::frontend::{self, Frontend};
use crate::grpc::Status;
use crate::grpc::frame::Source;
use crate::grpc::metadata::{JSON_STALENESS, KEYSPACE, parse_timeout};
use crate::http::{Body, error_page};
use crate::pool::Party;
use json::{Types, Values};

pub(crate) use client::Client;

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
    ("keyspace/delete", proto::method::keyspaces::DELETE),
    ("node/list", proto::method::nodes::LIST),
    ("node/drain", proto::method::nodes::DRAIN),
    ("node/token", proto::method::nodes::TOKEN),
    ("lock/lock", lock::LOCK),
    ("lock/unlock", lock::UNLOCK),
    ("election/campaign", election::CAMPAIGN),
    ("election/proclaim", election::PROCLAIM),
    ("election/leader", election::LEADER),
    ("election/observe", election::OBSERVE),
    ("election/resign", election::RESIGN),
];

/// As in etcd, the common name of a certificate is no user for the gateway. Otherwise any web page could use the certificate
/// of a browser.
const COMMON_NAME_REFUSED: &str =
    "the JSON gateway needs a token, and a client certificate without a common name";

/// How many responses of a stream are queued for the client.
const QUEUE_LEN: usize = 4;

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
    async fn chunk(&mut self) -> Option<Result<Bytes, Status>> {
        Some(self.0.chunk().await?.inspect(|part| self.1.add(part.len())))
    }

    fn is_ended(&self) -> bool {
        self.0.is_ended()
    }

    fn consumed(&mut self, bytes: usize) {
        self.1.remove(bytes);
    }
}

/// A failed call, as grpc-gateway reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    code: u16,
    message: String,
}

/// Whether the gateway serves this path.
pub(crate) fn is_json(path: &str) -> bool {
    path.starts_with(PREFIX) || path.starts_with(BETA_PREFIX)
}

/// Serves a request.
pub(crate) async fn serve<B: Backend>(
    frontend: &Rc<Frontend<B>>,
    client: &frontend::Client,
    is_post: bool,
    path: &str,
    headers: &HeaderMap,
    body: impl Source + 'static,
) -> Response<Body> {
    let has_name = client.certificate.as_ref().is_some_and(|user| !user.name.is_empty());
    if has_name {
        match Box::pin(is_auth_enabled(frontend, client, headers)).await {
            Ok(false) => {}
            Ok(true) => {
                discard(body).await;
                return error_page(StatusCode::BAD_REQUEST, COMMON_NAME_REFUSED).map(Body::Whole);
            }
            Err(status) => return Failure::from(status).page().map(Body::Whole),
        }
    }
    let answer = answer(frontend, client, is_post, path, headers, body).await;
    answer.unwrap_or_else(|failure| failure.page().map(Body::Whole))
}

/// Receives a short body before a refusal. Otherwise the stream is reset, and curl may not show the reason.
async fn discard(mut body: impl Source) {
    let mut left: usize = 16 << 10;
    while left > 0
        && let Some(Ok(part)) = body.chunk().await
    {
        left = left.saturating_sub(part.len());
        body.consumed(part.len());
    }
}

/// Whether the keyspace of a request has authentication. A node without a replica asks another one.
async fn is_auth_enabled<B: Backend>(
    frontend: &Rc<Frontend<B>>,
    client: &frontend::Client,
    headers: &HeaderMap,
) -> Result<bool, Status> {
    let name = frontend.select(client, headers)?;
    match frontend.keyspaces.open(&name).await {
        Err(status) if status.is_no_replica() => {
            let own = frontend.own_client();
            let outgoing =
                Outgoing::of_member(frontend, &own, Target::Keyspace(&name), Call::AuthStatus);
            Ok(outgoing.ask::<AuthStatusResponse>(&()).await?.enabled)
        }
        opened => Ok(opened?.is_auth_enabled()?),
    }
}

async fn answer<B: Backend>(
    frontend: &Rc<Frontend<B>>,
    client: &frontend::Client,
    is_post: bool,
    path: &str,
    headers: &HeaderMap,
    body: impl Source + 'static,
) -> Result<Response<Body>, Failure> {
    let path = path.split('?').next().unwrap_or_default();
    let name = path.strip_prefix(PREFIX).or_else(|| path.strip_prefix(BETA_PREFIX));
    let method = name.and_then(|name| PATHS.iter().find(|(known, _)| *known == name));
    let call = method.and_then(|(_, method)| Call::of(method));
    let Some((call, types)) = call.and_then(|call| Some((call, Types::of(call)?))) else {
        return Err(Failure::new(Code::NotFound, "Not Found"));
    };
    if !is_post {
        return Err(Failure::new(Code::Unimplemented, "Method Not Allowed"));
    }
    let bytes_max = JSON_FACTOR * frontend.config.message_bytes_max();
    let account = Arc::clone(&client.account);
    let mut values =
        Values::new(Charged(body, Unconsumed::new(&account)), bytes_max, Arc::clone(&account));
    let metadata = metadata(headers)?;
    if call.kind() == Kind::Unary {
        let request = types.encode(values.next().await?.unwrap_or_else(|| json!({})))?;
        let request = account.hold(request);
        let (mut requests, responses) = Client::call(frontend, client, call, metadata).await?;
        requests.send(request)?;
        requests.end()?;
        let mut responses = responses.await?;
        let response = responses.next().await?.unwrap_or_default();
        // The status follows the message.
        responses.next().await?;
        let json = to_json(frontend, client, &types, response, ["", ""]).await?;
        let mut page = page(StatusCode::OK, json);
        let name = HeaderName::from_static(JSON_STALENESS);
        page.headers_mut().extend(responses.staleness.map(|value| (name, value)));
        return Ok(page.map(Body::Whole));
    }
    let (lines, mut later) = mpsc::channel(QUEUE_LEN);
    let frontend = Rc::clone(frontend);
    let client = client.forwarded(client.purpose);
    tokio::task::spawn_local(async move {
        let running = stream(&frontend, &client, call, metadata, &types, values, &lines);
        // If the client disconnects, the call is cancelled.
        let outcome = tokio::select! {
            outcome = running => outcome,
            () = lines.closed() => return,
        };
        if let Err(failure) = outcome {
            let _ = lines.send(Err(failure)).await;
        }
    });
    match later.recv().await {
        Some(Err(failure)) => Ok(page(failure.http(), failure.line()).map(Body::Whole)),
        first => {
            let lines = Lines { first: first.and_then(Result::ok), later };
            Ok(page(StatusCode::OK, Bytes::new()).map(|_| Body::Lines(lines)))
        }
    }
}

/// Converts a response, and puts it between two texts. For a large one, another thread first finds the size, and converts it
/// when there is memory.
async fn to_json<B: Backend>(
    frontend: &Frontend<B>,
    client: &frontend::Client,
    types: &Types,
    response: Bytes,
    around: [&'static str; 2],
) -> Result<Bytes, Failure> {
    if response.len() <= large::WHOLE_BYTES_MAX {
        return types.decode(response, around, Vec::new());
    }
    let (account, timeout) = (&client.account, frontend.config.memory_wait_max);
    let response = account.hold(response);
    let (measured, message, types) = (types.clone(), response.clone(), types.clone());
    // The keyspace of the call may have no replica here, so the connection decides whose turn it is.
    let open = account.tenant().and_then(|tenant| frontend.keyspaces.get(&tenant.name));
    let party = open.map_or(Party::Tenant(u64::MAX), |keyspace| keyspace.party());
    let pools = &frontend.keyspaces.default().pools;
    let bytes = pools.run(party, move || measured.size(message)).await?? + around.concat().len();
    let meter = Meter::reserved(account, bytes, timeout).await?;
    let convert =
        move || Ok(meter.hold(types.decode(response, around, Vec::with_capacity(bytes))?));
    pools.run(party, convert).await?
}

/// Runs a streaming call until it ends.
async fn stream<B: Backend>(
    frontend: &Rc<Frontend<B>>,
    client: &frontend::Client,
    call: Call,
    metadata: HeaderMap,
    types: &Types,
    mut values: Values<impl Source>,
    lines: &mpsc::Sender<Result<Bytes, Failure>>,
) -> Result<(), Failure> {
    let (mut requests, responses) = Client::call(frontend, client, call, metadata).await?;
    let sending = async {
        if call.kind() == Kind::BothStream {
            while let Some(value) = values.next().await? {
                let request = client.account.hold(types.encode(value)?);
                requests.ready().await;
                requests.send(request)?;
            }
        } else {
            let request = values.next().await?.unwrap_or_else(|| json!({}));
            requests.send(types.encode(request)?)?;
        }
        requests.end()?;
        // The responses decide when the call ends.
        std::future::pending().await
    };
    let receiving = async {
        let mut responses = responses.await?;
        while let Some(response) = responses.next().await? {
            let line = to_json(frontend, client, types, response, [r#"{"result":"#, "}\n"]).await?;
            if lines.send(Ok(client.account.hold(line))).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    tokio::select! {
        outcome = receiving => outcome,
        outcome = sending => outcome,
    }
}

/// The headers that the gateway forwards: the timeout, the authorization, and those with a prefix.
///
/// # Errors
/// If the timeout is malformed.
fn metadata(headers: &HeaderMap) -> Result<HeaderMap, Failure> {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = match name.as_str() {
            "grpc-timeout" if value.is_empty() => None,
            "grpc-timeout" if parse_timeout(value.as_bytes()).is_none() => {
                let text = String::from_utf8_lossy(value.as_bytes());
                return Err(Failure::invalid(format!("invalid grpc-timeout: {text}")));
            }
            "grpc-timeout" | "host" | KEYSPACE => Some(name.clone()),
            _ if name == AUTHORIZATION => Some(name.clone()),
            name => name.strip_prefix("grpc-metadata-").and_then(|name| name.parse().ok()),
        };
        if let Some(name) = name {
            metadata.append(name, value.clone());
        }
    }
    Ok(metadata)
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
        Poll::Ready(next.map(|next| next.unwrap_or_else(|failure| failure.line())))
    }
}

impl Failure {
    fn new(code: Code, message: impl ToString) -> Failure {
        Failure { code: code as u16, message: message.to_string() }
    }

    fn invalid(message: impl ToString) -> Failure {
        Self::new(Code::InvalidArgument, message)
    }

    fn internal(message: impl ToString) -> Failure {
        Self::new(Code::Internal, message)
    }

    fn unavailable(message: impl ToString) -> Failure {
        Self::new(Code::Unavailable, message)
    }

    fn too_large(bytes_max: usize) -> Failure {
        Self::new(Code::ResourceExhausted, format!("a JSON object exceeds {bytes_max} bytes"))
    }

    /// The failure that the headers at the end of a gRPC response report, if they do.
    fn from_trailers(trailers: &HeaderMap) -> Option<Failure> {
        let code = trailers.get("grpc-status")?.to_str().ok()?.parse().ok()?;
        let message = trailers.get("grpc-message").map_or(&b""[..], HeaderValue::as_bytes);
        let message = percent_decode(message).decode_utf8_lossy().into_owned();
        (code != 0).then_some(Failure { code, message })
    }

    fn json(&self) -> Value {
        json!({ "code": self.code, "message": self.message })
    }

    /// The last line of a stream.
    fn line(&self) -> Bytes {
        format!("{}\n", json!({ "error": self.json() })).into()
    }

    fn page(&self) -> Response<Bytes> {
        page(self.http(), self.json().to_string())
    }

    /// The HTTP status that grpc-gateway returns for the code.
    fn http(&self) -> StatusCode {
        let status = match self.code {
            1 => 499,
            3 | 9 | 11 => 400,
            4 => 504,
            5 => 404,
            6 | 10 => 409,
            7 => 403,
            8 => 429,
            12 => 501,
            14 => 503,
            16 => 401,
            _ => 500,
        };
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        Failure::new(status.code, status.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_has_a_method() {
        for (path, method) in PATHS {
            let call = Call::of(method).unwrap_or_else(|| panic!("{path}"));
            assert!(Types::of(call).is_some(), "{path}");
        }
    }
}
