//! Serves a request of the HTTP API: finds its keyspace and its user, runs its call, and builds the response.

use std::io::Write;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use api::budget::Charge;
use api::{Client, Dispatcher, LocalFuture};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use catalog::Catalog as _;
use discovery::kv::{self, Operation, Refusal};
use discovery::query::{self, Query, QueryKind};
use discovery::records::{Node, Session};
use discovery::registry::{self, Change};
use discovery::wire::{self, Call, RawRequest, ReadOptions};
use discovery::{Consistency, Error, ErrorKind, Host as _, Limits, Topic, authorize, sessions};
use http::header::{
    AUTHORIZATION, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, X_CONTENT_TYPE_OPTIONS,
};
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode};
use net::Remote;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde_json::{Value, json};

use crate::caller::{Caller, PATIENCE, error_of, no_path};
use crate::datacenters::keyspace_named;
use crate::{Consul, answers, encoding};

/// The header with the credentials of a request.
pub const REQUEST_HEADER: &str = "x-consul-token";

/// The headers that select a namespace and a partition.
pub const SCOPE_HEADERS: [&str; 2] = ["x-consul-namespace", "x-consul-partition"];

/// The headers of Consul's own that responses have.
pub const RESPONSE_HEADERS: [&str; 4] = [
    "x-consul-index",
    "x-consul-knownleader",
    "x-consul-lastcontact",
    "x-consul-effective-consistency",
];

/// Clients choose their calls by this version of Consul. The frontend behaves like 1.7.3, but Nomad places no service on a node with that.
const CONSUL_VERSION: &str = "1.8.0";

/// Larger bodies are parsed in the pool, and only after the login of their sender.
const PARSE_HERE_BYTES_MAX: usize = 16 << 10;

/// After this time without a confirmation, a stale answer says that no leader is known.
const LEADER_KNOWN_MAX: Duration = Duration::from_secs(5);

/// How long a change waits for the end of the sessions that it has caused.
const SESSION_END_MAX: Duration = Duration::from_secs(2);

fn response(content_type: &'static str, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn json_response(body: impl Into<Bytes>) -> Response<Bytes> {
    response("application/json", body)
}

/// A client has chosen parts of the text, so a browser must never run it.
fn text_response(body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = response("text/plain; charset=utf-8", body);
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    response
}

fn with_status(mut response: Response<Bytes>, status: StatusCode) -> Response<Bytes> {
    *response.status_mut() = status;
    response
}

impl Consul {
    /// The size of the largest body that a request may have, in bytes.
    #[must_use]
    pub fn body_bytes_max(&self) -> usize {
        wire::body_bytes_max(&self.config.limits)
    }

    /// Serves a request whose origin was checked. `body` is `None` if it has exceeded [`Consul::body_bytes_max`]. The caller charges
    /// the client for both bodies.
    pub fn serve<'a>(
        self: &'a Rc<Self>,
        client: &'a Rc<Client>,
        head: &'a Parts,
        body: Option<Bytes>,
    ) -> LocalFuture<'a, Response<Bytes>> {
        Box::pin(async move {
            let response = self.respond(client, head, body).await.unwrap_or_else(|error| {
                let status = StatusCode::from_u16(error.kind.status())
                    .expect("each kind has a valid status");
                with_status(text_response(error.message), status)
            });
            self.metrics.requests.get_or_create(&[("code", response.status().as_u16())]).inc();
            response
        })
    }

    async fn respond(
        self: &Rc<Self>,
        client: &Rc<Client>,
        head: &Parts,
        body: Option<Bytes>,
    ) -> Result<Response<Bytes>, Error> {
        let body = body.ok_or_else(|| wire::too_large(self.config.limits.value_bytes_max))?;
        for name in SCOPE_HEADERS {
            for value in head.headers.get_all(name) {
                wire::check_scope(name, value.as_bytes())?;
            }
        }
        if json_in(head, &body).len() > PARSE_HERE_BYTES_MAX {
            let (sender, _charge) =
                self.parse(client, head, &body, false, wire::parse_sender).await?;
            let (keyspace, secret) = self.identify(client, head, sender)?;
            Box::pin(Caller::of_client(self, &keyspace, client, secret.as_deref()).authenticate())
                .await?;
        }
        let shares_node = self.shares_node(client, head);
        let (request, _charge) = self.parse(client, head, &body, shares_node, wire::parse).await?;
        drop(body);
        let (keyspace, secret) = self.identify(client, head, request.sender)?;
        let mut caller = Caller::of_client(self, &keyspace, client, secret.as_deref());
        let needs = needed_permission(&request.call);
        self.run(&mut caller, client, request.call, request.read).await.map_err(|error| match error
            .kind
        {
            ErrorKind::Denied => error
                .kind
                .because(format!("{error}. In keyspace {keyspace}, this call needs {needs}")),
            _ => error,
        })
    }

    async fn run(
        &self,
        caller: &mut Caller<'_>,
        client: &Client,
        call: Call,
        options: ReadOptions,
    ) -> Result<Response<Bytes>, Error> {
        let keyspace = caller.keyspace;
        match call {
            Call::Query(query) => Box::pin(read(caller, client, &query, options)).await,
            Call::Write(operation) => {
                let is_written = Box::pin(kv::write(caller, operation)).await?;
                Ok(json_response(if is_written { "true" } else { "false" }))
            }
            Call::Txn { operations, refusals } => {
                Box::pin(transact(caller, client, &operations, refusals, options)).await
            }
            Call::CreateSession(session) => Box::pin(create_session(caller, *session)).await,
            Call::RenewSession(id) => Box::pin(renew_session(caller, client, &id)).await,
            Call::DestroySession(id) => Box::pin(destroy_session(caller, &id)).await,
            Call::AgentChange(one) => {
                Box::pin(change(caller, &one)).await.map(|()| Response::default())
            }
            Call::CatalogChange(one) => {
                Box::pin(change(caller, &one)).await.map(|()| json_response("true"))
            }
            Call::Agent(node) => describe(caller, &agent(keyspace, &node)),
            // The names of other keyspaces are those of other tenants.
            Call::Datacenters => describe(caller, &json!([keyspace])),
            Call::Leader => {
                describe(caller, &json!(Box::pin(self.leader(keyspace)).await.unwrap_or_default()))
            }
            Call::Peers => {
                describe(caller, &self.addresses().map(|(_, address)| address).collect())
            }
        }
    }

    /// The keyspace and the secret of a request.
    fn identify(
        &self,
        client: &Client,
        head: &Parts,
        sender: wire::Sender,
    ) -> Result<(String, Option<String>), Error> {
        let host = head.headers.get(HOST).map(HeaderValue::as_bytes);
        let named = sender.datacenter.as_deref().map(str::as_bytes);
        let keyspace = self.api.select_or(client, host, named, &self.config.keyspace);
        let keyspace = keyspace.map_err(|failure| error_of(&failure))?;
        if keyspace == catalog::SYSTEM_KEYSPACE {
            return Err(no_path("the keyspace system has no services"));
        }
        Ok((keyspace, sender.token.or_else(|| secret_in(head))))
    }

    /// Whether the request acts for a node, in a keyspace whose callers are all one node. If it is invalid, its parser reports that.
    fn shares_node(&self, client: &Client, head: &Parts) -> bool {
        let query = head.uri.query().unwrap_or_default();
        let setting = || {
            let sender = wire::sender_in(query, &self.config.limits).ok()?;
            let (keyspace, _) = self.identify(client, head, sender).ok()?;
            keyspace_named(self, &keyspace).ok()?.settings.shared_consul_node
        };
        wire::acts_for_node(head.uri.path()) && setting() == Some(true)
    }

    /// Runs a parser, and charges the client for its result.
    async fn parse<T: Send + 'static>(
        &self,
        client: &Client,
        head: &Parts,
        body: &Bytes,
        shares_node: bool,
        parser: fn(RawRequest<'_>, &Limits) -> Result<T, Error>,
    ) -> Result<(T, Charge), Error> {
        let caller = match client.peer {
            Remote::Tcp(address) => address.ip().to_canonical(),
            Remote::Unix => std::net::Ipv4Addr::LOCALHOST.into(),
        };
        let method = head.method.clone();
        let uri = head.uri.clone();
        let limits = self.config.limits;
        let account = Arc::clone(&client.account);
        let json = json_in(head, body);
        let is_small = json.len() <= PARSE_HERE_BYTES_MAX;
        let body = body.clone();
        let work = move || {
            let raw = RawRequest {
                method: method.as_str(),
                path: uri.path(),
                query: uri.query().unwrap_or_default(),
                body: &body,
                caller: &caller.to_string(),
                shares_node,
            };
            let expanded =
                account.expand(wire::parsed_bytes(&json, &limits), || parser(raw, &limits));
            let (parsed, charge) = expanded.map_err(|failure| error_of(&failure))?;
            Ok((parsed?, charge))
        };
        if is_small {
            return work();
        }
        Box::pin(self.api.run_large(&client.account, work))
            .await
            .map_err(|failure| error_of(&failure))?
    }

    /// The ids of the members, with the host and port of their client URLs. Their peer URLs are not for tenants.
    fn addresses(&self) -> impl Iterator<Item = (u64, String)> {
        let members = self.node().view().members().unwrap_or_default().into_iter();
        members.filter_map(|one| {
            Some((one.id, one.client_urls.first()?.split_once("://")?.1.to_owned()))
        })
    }

    async fn leader(&self, keyspace: &str) -> Option<String> {
        let leader = Dispatcher::of_node(&self.api, keyspace).status().await.ok()?.leader;
        self.addresses().find(|(id, _)| *id == leader).map(|(_, address)| address)
    }
}

/// Returns the body if it should be JSON. Returns no bytes for `/v1/kv/`, where the body is the value of an entry.
fn json_in(head: &Parts, body: &Bytes) -> Bytes {
    if head.uri.path().starts_with("/v1/kv/") { Bytes::new() } else { body.clone() }
}

fn needed_permission(call: &Call) -> &'static str {
    match call {
        Call::Query(query) => match query.topic() {
            Topic::Key(_) | Topic::Prefix(_) => "read on /consul/kv/KEY",
            Topic::Session(_) | Topic::Sessions => "read on /consul/sessions/",
            Topic::Nodes => "read on /consul/nodes/",
            Topic::Service(_) | Topic::Health(_) => {
                "read on /consul/nodes/ and /consul/services/SERVICE/"
            }
            _ => "read on /consul/nodes/ and /consul/services/",
        },
        Call::Write(_) | Call::Txn { .. } => {
            "readwrite on /consul/kv/KEY, and for a lock on /consul/sessions/"
        }
        Call::CreateSession(_) | Call::RenewSession(_) | Call::DestroySession(_) => {
            "readwrite on /consul/sessions/"
        }
        Call::AgentChange(_) | Call::CatalogChange(_) => {
            "read on /consul/nodes/, and readwrite on /consul/services/SERVICE/ or /consul/nodes/NODE"
        }
        Call::Agent(_) | Call::Datacenters | Call::Leader | Call::Peers => "no permission",
    }
}

/// `NAME:PASSWORD` from the headers. Some clients can only send it as basic authentication.
fn secret_in(head: &Parts) -> Option<String> {
    let text = |name| {
        str::from_utf8(head.headers.get(name)?.as_bytes()).ok().filter(|text| !text.is_empty())
    };
    if let Some(token) = text(REQUEST_HEADER) {
        return Some(token.to_owned());
    }
    let (scheme, value) = text(AUTHORIZATION.as_str())?.split_once(' ')?;
    match scheme.to_ascii_lowercase().as_str() {
        "bearer" => Some(value.to_owned()),
        "basic" => String::from_utf8(BASE64_STANDARD.decode(value).ok()?).ok(),
        _ => None,
    }
}

/// Answers a call that shows no data of the keyspace, and so needs no user.
fn describe(caller: &Caller<'_>, value: &Value) -> Result<Response<Bytes>, Error> {
    keyspace_named(caller.consul, caller.keyspace)?;
    Ok(json_response(value.to_string()))
}

fn agent(datacenter: &str, node: &str) -> Value {
    json!({
        "Config": {
            "Datacenter": datacenter, "NodeName": node, "NodeID": "", "Revision": "quorate",
            "Server": false, "Version": CONSUL_VERSION,
        },
        "DebugConfig": {},
        "Stats": { "build": { "quorate": api::VERSION } },
        "Member": { "Name": node, "Addr": Node::implied(node).address, "Status": 1, "Tags": { "dc": datacenter } },
        "Meta": {},
    })
}

/// The time since this node has last known the keyspace to be current.
fn staleness(caller: &Caller<'_>) -> Option<Duration> {
    Some(caller.consul.datacenters.get(caller.keyspace)?.last_known()?.confirmed()?.elapsed())
}

fn choose_consistency(caller: &mut Caller<'_>, options: ReadOptions) {
    if options.staleness_max.is_none_or(|max| staleness(caller).is_some_and(|time| time <= max)) {
        caller.consistency = options.consistency;
    }
}

/// The Go client fails without these headers.
async fn add_read_headers(response: &mut Response<Bytes>, caller: &Caller<'_>, index: i64) {
    let (staleness, level) = match caller.consistency {
        Consistency::Linearizable => (Duration::ZERO, "consistent"),
        Consistency::Stale => {
            // Only a mirror knows. Without a confirmation, the data may be as old as the start of the node.
            let _or_is_unknown = caller.mirror().await;
            (staleness(caller).unwrap_or_else(|| caller.consul.node().now()), "stale")
        }
    };
    let values = [
        HeaderValue::from(index),
        HeaderValue::from_static(if staleness < LEADER_KNOWN_MAX { "true" } else { "false" }),
        HeaderValue::from(u64::try_from(staleness.as_millis()).unwrap_or(u64::MAX)),
        HeaderValue::from_static(level),
    ];
    for (name, value) in RESPONSE_HEADERS.into_iter().zip(values) {
        response.headers_mut().insert(name, value);
    }
}

async fn read(
    caller: &mut Caller<'_>,
    client: &Client,
    query: &Query,
    options: ReadOptions,
) -> Result<Response<Bytes>, Error> {
    choose_consistency(caller, options);
    let answer = caller.consul.answers.read(caller, client, query, options).await?;
    let mut response = match (answer.body, &query.kind) {
        (None, QueryKind::AgentService(id)) => {
            with_status(text_response(format!("unknown service ID: {id}")), StatusCode::NOT_FOUND)
        }
        (None, _) => with_status(Response::default(), StatusCode::NOT_FOUND),
        (Some(value), QueryKind::RawValue) => text_response(value),
        (Some(json), _) => json_response(json),
    };
    add_read_headers(&mut response, caller, answer.index).await;
    Ok(response)
}

async fn transact(
    caller: &mut Caller<'_>,
    client: &Client,
    operations: &[Operation],
    refusals: Vec<(usize, Refusal)>,
    options: ReadOptions,
) -> Result<Response<Bytes>, Error> {
    let is_read = operations.iter().all(|operation| !operation.verb.is_write());
    let mut _turn = None;
    let outcome = if refusals.is_empty() {
        if is_read && !operations.is_empty() {
            choose_consistency(caller, options);
        }
        if let Some(span) = kv::large_read(operations) {
            // An unauthenticated client must neither open the keyspace nor take its turns.
            authorize(&*caller, vec![span], caller.consistency).await?;
            _turn = Some(caller.datacenter()?.large_reads.acquire().await);
        }
        kv::transact(&*caller, operations, caller.consistency).await?
    } else {
        Err(refusals)
    };
    let status = if outcome.is_ok() { StatusCode::OK } else { StatusCode::CONFLICT };
    let entries = || outcome.iter().flatten();
    let index = entries().filter_map(|entry| entry.indexes.modify).fold(1, i64::max);
    let data_bytes: usize =
        entries().map(|entry| size_of_val(entry) + entry.key.len() + entry.value.len()).sum();
    let body = async {
        let write = move |out: &mut dyn Write| query::write_outcome(&outcome, is_read, out);
        let size = encoding::Size { data_bytes, filter_time_bytes: 0 };
        let body = encoding::encode(caller, client, size, write).await?;
        if body.len() <= answers::UNRESERVED_BYTES_MAX {
            return Ok(body);
        }
        let _charge = client.account.charge(body.len());
        caller
            .consul
            .api
            .reserve_response(&client.account, body)
            .await
            .map_err(|failure| error_of(&failure))
    };
    let is_committed = !is_read && status == StatusCode::OK;
    let body = body.await.map_err(|error| {
        if is_committed { error.after("the transaction has committed") } else { error }
    })?;
    let mut response = with_status(json_response(body), status);
    if is_read {
        add_read_headers(&mut response, caller, index).await;
    }
    Ok(response)
}

async fn create_session(caller: &Caller<'_>, session: Session) -> Result<Response<Bytes>, Error> {
    let mut random = [0; 16];
    SystemRandom::new()
        .fill(&mut random)
        .map_err(|_| ErrorKind::Unavailable.because("no random numbers"))?;
    let session = Session { id: sessions::uuid(u128::from_le_bytes(random)), ..session };
    sessions::create(caller, &session).await?;
    Ok(json_response(json!({ "ID": session.id }).to_string()))
}

async fn renew_session(
    caller: &Caller<'_>,
    client: &Client,
    id: &str,
) -> Result<Response<Bytes>, Error> {
    let session = sessions::renew(caller, id).await?;
    // The node that has created the session may be gone, and some node must release its locks.
    caller.datacenter()?;
    let body = encoding::encode(caller, client, encoding::Size::default(), move |out| {
        query::write_sessions(std::slice::from_ref(&session), out)
    });
    Ok(json_response(body.await?))
}

async fn destroy_session(caller: &Caller<'_>, id: &str) -> Result<Response<Bytes>, Error> {
    sessions::destroy(caller, id).await?;
    let released = caller.mirror().await?.until(PATIENCE, |state| !state.has_locks_of(id)).await;
    released.map_err(|_| {
        ErrorKind::Unavailable.because(
            "the session has ended, but its locks are not released yet: see `quorate status`",
        )
    })?;
    Ok(json_response("true"))
}

async fn change(caller: &Caller<'_>, change: &Change) -> Result<(), Error> {
    crate::checks::admit(caller, change).await?;
    registry::change(caller, change).await?;
    // In Consul, a failing check ends its sessions at once. So the client should find them gone, and their locks released.
    let mirror = caller.mirror().await?;

    let _the_reconciliation_goes_on =
        mirror.until(SESSION_END_MAX, |state| !state.is_ending_sessions(caller.now())).await;
    Ok(())
}
