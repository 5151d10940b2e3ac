//! Plain HTTP: health checks, version and metrics, and the JSON gateway. They use the same port as gRPC.
//!
//! Paths, parameters, texts and status codes are those of etcd, because existing probes and dashboards depend on them.
//! All requests for pages are GET requests.

use std::convert::Infallible;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use api::{Client, Dispatcher, Failure, Keyspace};
use bytes::Bytes;
use catalog::{Catalog as _, KeyspaceId};
use http::header::{ALLOW, AUTHORIZATION, CONTENT_TYPE, HOST, ORIGIN};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, Method, Response, StatusCode};
use hyper::body::{Frame, SizeHint};
use keyspace::{Error, Need};
use node::{Handle, ProblemKind};
use proto::etcdserverpb as pb;

use crate::access::Provenance;
use crate::frontend::{Frontend, Purpose};
use crate::grpc::frame::Source;
use crate::grpc::metadata::KNOWN_HEADERS;
use crate::{console, gateway, unread};

pub(crate) const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";
const METRICS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The pages other than probes.
const PAGES: [&str; 6] =
    ["/can-stop", "/health", "/version", "/metrics", "/metrics/keyspaces", "/debug/vars"];

/// A condition that a probe checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    /// The replicas of the node have caught up with the entries that were committed before its start.
    CaughtUp,
    /// The node reaches another one, to which it can forward calls.
    Forwarding,
    /// No access to the disk hangs. Reads can succeed from memory for a long time.
    Disk,
}

impl Check {
    const LIVEZ: &[Check] = &[Check::SerializableRead];
    const READYZ: &[Check] = &[
        Check::DataCorruption,
        Check::SerializableRead,
        Check::LinearizableRead,
        Check::NonLearner,
        Check::CaughtUp,
        Check::Forwarding,
        Check::Disk,
    ];
    /// The checks of a node whose keyspaces may be unavailable through no fault of its own.
    const NODE_READYZ: &[Check] = &[
        Check::SerializableRead,
        Check::NonLearner,
        Check::CaughtUp,
        Check::Forwarding,
        Check::Disk,
    ];

    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
            Check::CaughtUp => "caught_up",
            Check::Forwarding => "forwarding",
            Check::Disk => "disk",
        }
    }

    /// Returns the problem if the check fails.
    async fn run(self, keyspace: &Rc<Keyspace>) -> Result<(), String> {
        match self {
            Check::DataCorruption => {
                let alarms = api::alarms(keyspace).map_err(|error| error.to_string())?;
                match alarms.iter().any(|alarm| alarm.alarm() == pb::AlarmType::Corrupt) {
                    true => Err("alarm activated: CORRUPT".to_owned()),
                    false => Ok(()),
                }
            }
            Check::SerializableRead => {
                read_one(keyspace, true).await.map_err(|error| format!("range error: {error}"))
            }
            Check::LinearizableRead => {
                read_one(keyspace, false).await.map_err(|error| format!("range error: {error}"))
            }
            Check::NonLearner => match keyspace.node.status().is_learner {
                true => Err("not supported for learner".to_owned()),
                false => Ok(()),
            },
            Check::CaughtUp => match keyspace.node.status() {
                _ if keyspace.node.awaits_restore() => Err(api::AWAITS_RESTORE.to_owned()),
                status if status.is_catching_up => Err("replicas are catching up".to_owned()),
                _ if keyspace.node.awaits_replicas() => {
                    Err("this new node awaits its replicas".to_owned())
                }
                status if status.turns_clients_away => Err("replicas fall behind".to_owned()),
                _ => Ok(()),
            },
            Check::Disk => check_disk(&keyspace.node).await,
            Check::Forwarding => {
                let nodes = keyspace.node.nodes();
                let own = keyspace.raft_status().member_id;
                let mut others = nodes.iter().filter(|node| node.id != own);
                let reaches =
                    others.clone().all(|node| !node.is_voter) || others.any(|node| node.is_up());
                if reaches { Ok(()) } else { Err("no other node can be reached".to_owned()) }
            }
        }
    }

    /// Whether etcd has this check. Others appear in a report only if they fail, or for a node with several keyspaces.
    fn is_of_etcd(self) -> bool {
        !matches!(self, Check::CaughtUp | Check::Forwarding | Check::Disk)
    }
}

/// Fails if an access to the disk hangs. A shard that is blocked on the disk cannot report that, so each shard must also answer a ping in
/// time.
async fn check_disk(node: &Handle) -> Result<(), String> {
    const PATIENCE_TIMEOUTS: u32 = 3;
    let answer =
        tokio::time::timeout(PATIENCE_TIMEOUTS * node.election_timeout(), node.ping_shards());
    if matches!(answer.await, Err(_) | Ok(Err(keyspace::Error::Timeout))) {
        return Err("the node does not answer, probably because it waits for its disk".to_owned());
    }
    // A write that waits for space does not hang. The check for replicas that fall behind reports it.
    let status = node.status();
    if status.has_hung_disk && !status.turns_clients_away {
        Err("a write to the log hangs".to_owned())
    } else {
        Ok(())
    }
}

/// Whether the readiness of this node is independent of the keyspace `default`. While `default` is replicated on all members, readiness
/// depends on it, as in etcd.
fn has_own_readiness(frontend: &Frontend) -> bool {
    let default = frontend.api.keyspaces.catalog().node.view().keyspace(KeyspaceId::DEFAULT);
    default.is_ok_and(|found| found.is_some_and(|one| !one.rules.replicated_on_all_members))
}

fn is_default_split(frontend: &Frontend) -> bool {
    let default = frontend.api.keyspaces.catalog().node.view().keyspace(KeyspaceId::DEFAULT);
    default.is_ok_and(|found| found.is_some_and(|one| one.is_split()))
}

/// Why `/health` fails according to the [state](catalog::KeyspaceState) of a keyspace. The reason names no other keyspace.
///
/// The state shows an alarm or an election only after about a second. A single-range `default` must behave exactly like etcd, so the direct
/// checks of `/health` decide on those. The direct checks would not notice a problem of a data range.
fn refusal(frontend: &Frontend, name: &str, query: &Query<'_>) -> Option<String> {
    let node = &frontend.api.keyspaces.catalog().node;
    if name == catalog::DEFAULT_KEYSPACE && node.awaits_restore() {
        return Some(api::AWAITS_RESTORE.to_owned());
    }
    let problems = node.problems();
    let counts_space = query.all("exclude").all(|excluded| excluded != "NOSPACE");
    let counts_quorum = query.all("serializable").next() != Some("true");
    let mut own = problems.iter().filter(|problem| problem.keyspaces.contains(name));
    own.find_map(|problem| {
        let reason = match problem.kind {
            ProblemKind::NoSpace if counts_space => "ALARM NOSPACE",
            ProblemKind::NoCommitTime if counts_quorum => "NO COMMIT TIME",
            _ if name == catalog::DEFAULT_KEYSPACE && !is_default_split(frontend) => return None,
            ProblemKind::OverQuota if counts_space => "ALARM NOSPACE",
            ProblemKind::NoQuorum if counts_quorum => "RAFT NO LEADER",
            ProblemKind::LostRange => "RANGE ERROR:all replicas of a range are lost",
            _ => return None,
        };
        Some(reason.to_owned())
    })
}

/// `/can-stop`: whether all keyspaces would keep their quorum without this node. Tenants can reach the client URLs, and must not
/// learn each other's names there.
async fn can_stop(frontend: &Frontend, purpose: Purpose) -> Response<Bytes> {
    // The answer needs all descriptors, and anyone may ask.
    let _turn = frontend.can_stop_turn.lock().await;
    let node = &frontend.api.keyspaces.catalog().node;
    let text = match admin::why_not_stop(node, node.member_id()).await {
        Ok(None) => return page(TEXT, "ok\n"),
        Ok(Some(reason)) if purpose == Purpose::Metrics => reason,
        Ok(Some(_)) => "a keyspace would have no quorum: see `quorate node can-stop`".to_owned(),
        Err(failure) => failure.message.into_owned(),
    };
    error_page(StatusCode::SERVICE_UNAVAILABLE, &text)
}

/// Reads a key. It does not need to exist.
async fn read_one(keyspace: &Rc<Keyspace>, serializable: bool) -> Result<(), Error> {
    let view =
        if serializable { keyspace.node.view() } else { api::confirmed_view(keyspace).await? };
    Ok(view.get(b"health", view.revision()).map(drop)?)
}

/// The body of a response.
pub(crate) enum Body {
    Whole(Bytes),
    /// A stream of JSON objects.
    Lines(gateway::Lines),
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let part = match &mut *self {
            Body::Whole(bytes) if bytes.is_empty() => None,
            Body::Whole(bytes) => Some(std::mem::take(bytes)),
            Body::Lines(lines) => ready!(lines.poll_next(context)),
        };
        Poll::Ready(part.map(|part| Ok(Frame::data(part))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Body::Whole(bytes) if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Body::Lines(_) => SizeHint::default(),
        }
    }
}

/// Converts the head of an HTTP/2 request.
pub(crate) fn head_of(head: &http2::Head) -> Result<Parts, http::Error> {
    let method = match &head.method {
        http2::Method::Get => Method::GET,
        http2::Method::Post => Method::POST,
        http2::Method::Other(name) => Method::from_bytes(name)?,
    };
    let mut request = http::Request::builder().method(method).uri(head.path());
    let known = KNOWN_HEADERS.iter().enumerate();
    let known = known.filter_map(|(index, name)| Some((*name, head.known_header(index)?)));
    for (name, value) in known.chain(head.authority().map(|host| ("host", host))) {
        request = request.header(name, value);
    }
    Ok(request.body(())?.into_parts().0)
}

/// Checks and serves a request of an HTTP/1 connection.
pub(crate) async fn serve_http1(
    frontend: &Rc<Frontend>,
    client: &Rc<Client>,
    purpose: Purpose,
    head: Parts,
    body: impl Source + 'static,
) -> Response<Body> {
    match frontend.config.access.check(&Provenance::of_http1(client.tls, &head)) {
        Ok(sender) => serve(frontend, sender.client(client), purpose, head, body).await,
        Err(refusal) => {
            unread::discard(body).await;
            refusal.map(Body::Whole)
        }
    }
}

/// Serves a request that is not a gRPC call, and whose origin was checked.
pub(crate) async fn serve(
    frontend: &Rc<Frontend>,
    client: &Rc<Client>,
    purpose: Purpose,
    head: Parts,
    body: impl Source + 'static,
) -> Response<Body> {
    unread::discard_after(body, async |body| route(frontend, client, purpose, head, body).await)
        .await
}

async fn route(
    frontend: &Rc<Frontend>,
    client: &Rc<Client>,
    purpose: Purpose,
    head: Parts,
    mut body: impl Source + 'static,
) -> Response<Body> {
    let target = head.uri.path_and_query().map_or("", PathAndQuery::as_str);
    if purpose == Purpose::Grpc {
        let text = "only gRPC is served here: see --listen-client-http-urls";
        return error_page(StatusCode::NOT_FOUND, text).map(Body::Whole);
    }
    let access = &frontend.config.access;
    let header = |name| head.headers.get(name);
    let host = header(HOST).and_then(|host| host.to_str().ok());
    if purpose != Purpose::Metrics
        && !client.tls
        && let Some(refused) = access.refuse(host)
    {
        return refused.map(Body::Whole);
    }
    if let (Purpose::Consul, Some(consul)) = (purpose, &frontend.consul) {
        let mut response = match head.method {
            Method::OPTIONS => Response::default(),
            _ => crate::discovery::serve(consul, client, &head, body).await,
        };
        access.allow(header(ORIGIN), response.headers_mut());
        return response.map(Body::Whole);
    }
    let leads_to_console = head.uri.path() == "/" && frontend.config.console;
    if purpose != Purpose::Metrics && (leads_to_console || console::is_under(target.as_bytes())) {
        return Box::pin(console::serve(frontend, client, head, body)).await;
    }
    let json_name = gateway::name_of(head.uri.path()).filter(|_| frontend.config.json_gateway);
    let mut response = if purpose == Purpose::Metrics {
        page_or_error(frontend, client, purpose, &head, target).await.map(Body::Whole)
    } else if head.method == Method::OPTIONS {
        Response::new(Body::Whole(Bytes::new()))
    } else if let Some(name) = json_name {
        gateway::serve(frontend, client, name, &head, body).await
    } else {
        // Read the whole request first, because an error may occur at its end.
        while body.chunk().await.is_some() {}
        page_or_error(frontend, client, purpose, &head, target).await.map(Body::Whole)
    };
    if purpose != Purpose::Metrics {
        access.allow(header(ORIGIN), response.headers_mut());
    }
    response
}

/// For `/livez` and `/readyz`: the kind of the probe, its checks, and the only check that the path selects.
fn probe_of(path: &str) -> Option<(&'static str, &'static [Check], Option<&str>)> {
    let path = path.strip_prefix('/')?;
    match path.split_once('/').map_or((path, None), |(kind, name)| (kind, Some(name))) {
        ("livez", name) => Some(("livez", Check::LIVEZ, name)),
        ("readyz", name) => Some(("readyz", Check::READYZ, name)),
        _ => None,
    }
}

/// Returns the page with this path and query.
async fn page_or_error(
    frontend: &Rc<Frontend>,
    client: &Rc<Client>,
    purpose: Purpose,
    head: &Parts,
    target: &str,
) -> Response<Bytes> {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let probe = probe_of(path);
    if !PAGES.contains(&path) && probe.is_none() {
        return error_page(StatusCode::NOT_FOUND, "404 page not found");
    }
    if purpose != Purpose::Metrics && !frontend.config.metrics_on_client_urls {
        return error_page(StatusCode::NOT_FOUND, "this page is served at --listen-metrics-urls");
    }
    if head.method != Method::GET {
        let mut response = error_page(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
        return response;
    }
    let name = match purpose {
        Purpose::Metrics => Ok(catalog::DEFAULT_KEYSPACE.to_owned()),
        _ => frontend.select(client, &head.headers),
    };
    if name.as_ref().is_ok_and(|name| name == catalog::DEFAULT_KEYSPACE) {
        if path == "/can-stop" {
            return Box::pin(can_stop(frontend, purpose)).await;
        }
        if let Some(("readyz", _, check)) = probe
            && client.fixed_keyspace().is_none()
            && has_own_readiness(frontend)
        {
            let catalog = frontend.api.keyspaces.catalog();
            return probe_page(catalog, "readyz", Check::NODE_READYZ, check, &Query(query)).await;
        }
    }
    if path == "/health"
        && let Ok(name) = &name
        && let Some(reason) = refusal(frontend, name, &Query(query))
    {
        return health_page(frontend.api.keyspaces.catalog(), name, Some(reason));
    }
    let opened = match name {
        Ok(name) => keyspace_of_page(frontend, client, head, (&name, path)).await,
        Err(failure) => Err(error_page(StatusCode::SERVICE_UNAVAILABLE, &failure.message)),
    };
    let (query, keyspace) = match opened {
        Ok(ref keyspace) => (Query(query), keyspace),
        Err(response) => return response,
    };
    match (probe, path) {
        (Some((kind, checks, name)), _) => {
            // The address of a tenant describes only its keyspace.
            let is_shown = |check: &Check| check.is_of_etcd() || keyspace.is_reserved();
            let checks: Vec<_> = checks.iter().copied().filter(is_shown).collect();
            probe_page(keyspace, kind, &checks, name, &query).await
        }
        (None, "/health") => health(keyspace, &query).await,
        (None, "/version") if frontend.config.public_version => version(),
        (None, "/version") => match require(keyspace, client, head, Need::User).await {
            Ok(()) => version(),
            Err(failure) => {
                let hint = "send a token, or start the member without --public-version=false";
                error_page(StatusCode::UNAUTHORIZED, &format!("{}; {hint}", failure.message))
            }
        },
        _ if !keyspace.is_reserved() || path == "/can-stop" => {
            error_page(StatusCode::FORBIDDEN, &keyspace::Error::ConcernsCluster.to_string())
        }
        (None, "/debug/vars") => match require(keyspace, client, head, Need::Root).await {
            Ok(()) => variables(keyspace),
            Err(failure) => error_page(StatusCode::UNAUTHORIZED, &failure.message),
        },
        (None, "/metrics/keyspaces") => {
            Box::pin(keyspace_metrics(frontend, keyspace, client, purpose, head)).await
        }
        (None, _) => Box::pin(metrics(keyspace, client, purpose, head)).await,
    }
}

/// The keyspace that a page shows, or the response if this node cannot open it.
///
/// A request for `default` also asks about the node itself. If the node has no replica of `default`, this function returns the catalog
/// instead.
async fn keyspace_of_page(
    frontend: &Rc<Frontend>,
    client: &Rc<Client>,
    head: &Parts,
    (name, path): (&str, &str),
) -> Result<Rc<Keyspace>, Response<Bytes>> {
    let passes_on = frontend.api.passes_on(name);
    if passes_on && path == "/version" {
        // Only the source knows the token.
        return Err(Box::pin(remote_page(frontend, client, head, (name, path))).await);
    }
    let failure = match frontend.api.keyspaces.open(name).await {
        Ok(keyspace) => return Ok(keyspace),
        // While the copy is being replaced, calls need only the catalog. So load balancers must keep the node.
        Err(_) if passes_on && (path == "/health" || probe_of(path).is_some()) => {
            return Ok(Rc::clone(frontend.api.keyspaces.catalog()));
        }
        Err(failure) => failure,
    };
    let is_about_node =
        name == catalog::DEFAULT_KEYSPACE && !matches!(path, "/version" | "/health");
    if path.starts_with("/readyz") || !is_about_node {
        let response = match failure.is_no_replica() {
            true => Box::pin(remote_page(frontend, client, head, (name, path))).await,
            false => error_page(StatusCode::SERVICE_UNAVAILABLE, &failure.message),
        };
        if !is_about_node || response.status() != StatusCode::OK {
            return Err(response);
        }
    }
    Ok(Rc::clone(frontend.api.keyspaces.catalog()))
}

/// A page of a keyspace that other nodes serve. It is healthy if one of them can read it.
async fn remote_page(
    frontend: &Rc<Frontend>,
    client: &Rc<Client>,
    head: &Parts,
    (name, path): (&str, &str),
) -> Response<Bytes> {
    let own = Dispatcher::of_node(&frontend.api, name);
    let read = async {
        let range = pb::RangeRequest { key: Bytes::from_static(b"health"), ..Default::default() };
        own.range(&range).await.map(drop)
    };
    let (checked, page) = match path {
        "/version" if frontend.config.public_version => (Ok(()), version()),
        "/version" => {
            let caller = Dispatcher::new(&frontend.api, client, Some(name)).with_token(token(head));
            (caller.status().await.map(drop), version())
        }
        "/health" => {
            let status = own.status().await;
            let query = Query(head.uri.query().unwrap_or_default());
            let mut alarms = status
                .iter()
                .flat_map(|status| &status.errors)
                .filter_map(|error| Some(error.split_once("alarm:")?.1.trim()));
            let alarm = alarms.find(|&name| query.all("exclude").all(|excluded| excluded != name));
            let reason = match (alarm, &status) {
                (Some(name), _) => Some(format!("ALARM {name}")),
                (None, Err(failure)) => Some(format!("RANGE ERROR:{}", failure.message)),
                (None, Ok(_)) => {
                    read.await.err().map(|failure| format!("RANGE ERROR:{}", failure.message))
                }
            };
            return health_page(frontend.api.keyspaces.catalog(), name, reason);
        }
        _ if path.starts_with("/livez") => (Ok(()), page(TEXT, "ok\n")),
        _ if path.starts_with("/readyz") => (read.await, page(TEXT, "ok\n")),
        _ => return error_page(StatusCode::FORBIDDEN, &Error::ConcernsCluster.to_string()),
    };
    match checked {
        Ok(()) => page,
        Err(failure) if path == "/version" && failure.code != keyspace::Code::Unavailable => {
            error_page(StatusCode::UNAUTHORIZED, &failure.message)
        }
        Err(failure) => error_page(StatusCode::SERVICE_UNAVAILABLE, &failure.message),
    }
}

/// `/metrics`. It names the keyspaces with problems only to those who may read `/metrics/keyspaces`.
async fn metrics(
    cluster: &Rc<Keyspace>,
    client: &Client,
    purpose: Purpose,
    head: &Parts,
) -> Response<Bytes> {
    let mut text = api::metrics_page(cluster);
    if purpose == Purpose::Metrics || require(cluster, client, head, Need::Root).await.is_ok() {
        text.insert_str(0, &admin::metrics::problems(&cluster.node));
        text.insert_str(0, &admin::metrics::source_lags(&cluster.node));
    }
    page(METRICS_TEXT, text)
}

/// `/metrics/keyspaces`. Tenants can reach the client URLs, and must not learn each other's names there.
async fn keyspace_metrics(
    frontend: &Frontend,
    cluster: &Rc<Keyspace>,
    client: &Client,
    purpose: Purpose,
    head: &Parts,
) -> Response<Bytes> {
    if purpose != Purpose::Metrics
        && let Err(failure) = require(cluster, client, head, Need::Root).await
    {
        let text = format!("{}; send a token, or use --listen-metrics-urls", failure.message);
        return error_page(StatusCode::UNAUTHORIZED, &text);
    }
    let calls = std::sync::Arc::clone(&frontend.api.monitor.keyspaces);
    match admin::metrics::text(&cluster.node, client.account.budget(), calls).await {
        Ok(text) => page(OPEN_METRICS, text),
        Err(error) => error_page(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
    }
}

/// Checks the credentials for a page. They are only needed while authentication is enabled.
async fn require(
    keyspace: &Rc<Keyspace>,
    client: &Client,
    head: &Parts,
    need: Need<'_>,
) -> Result<(), Failure> {
    let caller = client.identify(keyspace, token(head)).await?;
    Ok(keyspace.permissions.borrow_mut().check(&keyspace.node.view(), &caller, need)?)
}

fn token(head: &Parts) -> Option<&[u8]> {
    head.headers.get(AUTHORIZATION).map(HeaderValue::as_bytes)
}

/// `/health`: whether the keyspace serves its clients through this node.
async fn health(keyspace: &Rc<Keyspace>, query: &Query<'_>) -> Response<Bytes> {
    health_page(keyspace, keyspace.node.keyspace_name(), unhealthy(keyspace, query).await)
}

/// `name` is that of the checked keyspace, which this node may not have.
fn health_page(keyspace: &Keyspace, name: &str, reason: Option<String>) -> Response<Bytes> {
    let reason = match reason {
        None => {
            keyspace.metrics.health_success.inc();
            return page(JSON, "{\"health\":\"true\",\"reason\":\"\"}");
        }
        Some(reason) => reason,
    };
    keyspace.metrics.health_failures.inc();
    tracing::warn!(keyspace = name, reason, "the health check failed");
    let text = serde_json::json!({ "health": "false", "reason": reason }).to_string();
    error_page(StatusCode::SERVICE_UNAVAILABLE, &text)
}

/// Returns the reason if the node is not healthy.
async fn unhealthy(keyspace: &Rc<Keyspace>, query: &Query<'_>) -> Option<String> {
    let alarms = match api::alarms(keyspace) {
        Ok(alarms) => alarms,
        Err(error) => return Some(format!("RANGE ERROR:{error}")),
    };
    for alarm in alarms {
        let name = alarm.alarm().as_str_name();
        if !query.all("exclude").any(|excluded| excluded == name) {
            return Some(format!("ALARM {name}"));
        }
    }
    let serializable = query.all("serializable").next() == Some("true");
    if !serializable && !keyspace.has_leader() {
        return Some("RAFT NO LEADER".to_owned());
    }
    let read = read_one(keyspace, serializable).await;
    read.err().map(|error| format!("RANGE ERROR:{error}"))
}

/// `/livez` and `/readyz`. The path can also contain the name of a single check.
async fn probe_page(
    keyspace: &Rc<Keyspace>,
    kind: &'static str,
    checks: &[Check],
    name: Option<&str>,
    query: &Query<'_>,
) -> Response<Bytes> {
    let selected: Vec<Check> = match name {
        Some(name) => checks.iter().copied().filter(|check| check.name() == name).collect(),
        None => {
            let excluded = |check: &Check| query.all("exclude").any(|name| name == check.name());
            checks.iter().copied().filter(|check| !excluded(check)).collect()
        }
    };
    if name.is_some() && selected.is_empty() {
        return error_page(StatusCode::NOT_FOUND, "404 page not found");
    }
    let (mut report, mut good) = (String::new(), true);
    for check in selected {
        let result = check.run(keyspace).await;
        keyspace.metrics.count_check(kind, check.name(), result.is_ok());
        match &result {
            Ok(()) if !check.is_of_etcd() && checks != Check::NODE_READYZ && name.is_none() => {}
            Ok(()) => report.push_str(&format!("[+]{} ok\n", check.name())),
            Err(error) => report.push_str(&format!("[-]{} failed: {error}\n", check.name())),
        }
        good &= result.is_ok();
    }
    if !good {
        tracing::error!(
            keyspace = keyspace.node.keyspace_name(),
            kind,
            report,
            "health check failed"
        );
        return error_page(StatusCode::SERVICE_UNAVAILABLE, &report);
    }
    if !query.has("verbose") {
        report.clear();
    }
    report += "ok\n";
    let mut response = page(TEXT, report);
    response.headers_mut().insert(NOSNIFF.0, NOSNIFF.1);
    response
}

fn version() -> Response<Bytes> {
    let versions = serde_json::json!({
        "etcdserver": api::API_VERSION,
        "etcdcluster": api::CLUSTER_VERSION,
        "storage": api::CLUSTER_VERSION,
        // Clients of etcd ignore this field.
        "quorate": api::version(),
    });
    page(JSON, versions.to_string())
}

/// `/debug/vars`: a part of the variables that etcd, like other Go programs, publishes there.
fn variables(keyspace: &Rc<Keyspace>) -> Response<Bytes> {
    let (raft_status, status) = (keyspace.raft_status(), keyspace.status());
    let leads = raft_status.leader == Some(raft_status.member_id);
    let arguments: Vec<String> = std::env::args().collect();
    let variables = serde_json::json!({
        "cmdline": arguments,
        "raft.status": {
            "id": format!("{:x}", raft_status.member_id),
            "term": raft_status.term,
            "lead": format!("{:x}", raft_status.leader.unwrap_or(0)),
            "raftState": match (leads, raft_status.is_learner) {
                (true, _) => "StateLeader",
                (false, true) => "StateLearner",
                (false, false) => "StateFollower",
            },
            "commit": status.committed,
            "applied": status.applied,
        },
        "file_descriptor_limit": api::process::usage().max_fds,
    });
    page("application/json; charset=utf-8", variables.to_string())
}

const NOSNIFF: (HeaderName, HeaderValue) =
    (HeaderName::from_static("x-content-type-options"), HeaderValue::from_static("nosniff"));

pub(crate) fn page(content: &'static str, text: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(text.into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content));
    response
}

pub(crate) fn error_page(status: StatusCode, text: &str) -> Response<Bytes> {
    let mut response = page(TEXT, format!("{text}\n"));
    *response.status_mut() = status;
    response.headers_mut().insert(NOSNIFF.0, NOSNIFF.1);
    response
}

/// The query part of a URL. Values are not unescaped, because all names and values that the server uses are plain
/// words.
struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    fn pairs(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let pairs = self.0.split('&').filter(|pair| !pair.is_empty());
        pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
    }

    fn all(&self, wanted: &'a str) -> impl Iterator<Item = &'a str> {
        self.pairs().filter(move |(name, _)| *name == wanted).map(|(_, value)| value)
    }

    fn has(&self, wanted: &str) -> bool {
        self.pairs().any(|(name, _)| name == wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_of_access_has_each_path() {
        let table = include_str!("../../../../docs/reference/access.md");
        for path in PAGES {
            assert!(table.contains(&format!("`{path}`")), "{path}");
        }
    }

    #[test]
    fn query_parameters_are_parsed() {
        let query = Query("exclude=NOSPACE&exclude=CORRUPT&verbose&serializable=true");
        assert_eq!(query.all("exclude").collect::<Vec<_>>(), ["NOSPACE", "CORRUPT"]);
        assert!(query.has("verbose"));
        assert!(!query.has("exclud"));
        assert_eq!(query.all("serializable").next(), Some("true"));
        assert!(!Query("").has(""));
    }
}
