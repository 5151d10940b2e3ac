//! Parses the requests of Consul's HTTP API into calls. `docs/reference/consul-api.md` lists them.

mod bodies;
mod fields;
mod options;

use std::time::Duration;

use bytes::Bytes;
use percent_encoding::percent_decode_str;

use self::fields::Fields;
use self::options::Options;
pub(crate) use self::options::go_bool;
use crate::ErrorKind::{Invalid, NotFound, WrongMethod};
use crate::kv::{Operation, Refusal, Verb};
use crate::query::{Filter, Query, QueryKind};
use crate::records::{SHARED_NODE, Session, Status, check_name};
use crate::registry::{Action, Change, Registration};
use crate::{Consistency, Error, Limits, duration, json, sessions};

/// How long a blocking query waits if it names no time.
const WAIT: Duration = Duration::from_secs(300);

/// The parts of a request, as they have arrived.
#[derive(Clone, Copy, Debug)]
pub struct RawRequest<'a> {
    /// The method of HTTP.
    pub method: &'a str,
    /// The path, percent-encoded.
    pub path: &'a str,
    /// The query string, without `?`.
    pub query: &'a str,
    /// The body, with at most [`body_bytes_max`].
    pub body: &'a Bytes,
    /// The IP address of the client, which names its node.
    pub caller: &'a str,
    /// Whether its node is [`SHARED_NODE`] instead. This only matters if the request [acts for a node](acts_for_node).
    pub shares_node: bool,
}

/// A valid request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// What it asks for.
    pub call: Call,
    /// Who asks.
    pub sender: Sender,
    /// The options of a read.
    pub read: ReadOptions,
}

/// What a request says about its user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sender {
    /// The keyspace that it names.
    pub datacenter: Option<String>,
    /// Its credentials, unless they are in a header.
    pub token: Option<String>,
}

/// When a read answers, and with which data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// How recent the data must be.
    pub consistency: Consistency,
    /// A stale read becomes linearizable if the node has not reached a leader for this time.
    pub staleness_max: Option<Duration>,
    /// The read blocks until its index is greater than this one.
    pub index: Option<i64>,
    /// How long it blocks at most.
    pub wait: Duration,
}

/// What a request asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// A read that has an index.
    Query(Query),
    /// A write of an entry.
    Write(Operation),
    /// A transaction.
    Txn {
        /// Its operations.
        operations: Vec<Operation>,
        /// The positions of those that are invalid. If there are any, the transaction does not run.
        refusals: Vec<(usize, Refusal)>,
    },
    /// Creates this session, which has no id yet.
    CreateSession(Box<Session>),
    /// Renews the session with this id.
    RenewSession(String),
    /// Ends the session with this id.
    DestroySession(String),
    /// A change through `agent/`, whose answer is empty.
    AgentChange(Change),
    /// A change through `catalog/`, whose answer is `true`.
    CatalogChange(Change),
    /// `agent/self`, for the node with this name.
    Agent(String),
    /// `catalog/datacenters`
    Datacenters,
    /// `status/leader`
    Leader,
    /// `status/peers`
    Peers,
}

/// The largest body of any request: a transaction, whose values are in base64.
#[must_use]
pub fn body_bytes_max(limits: &Limits) -> usize {
    limits.value_bytes_max / 3 * 4 + limits.record_bytes_max
}

/// The memory that parsing a request with this body of JSON may need. The fuzzer compares it with the real memory.
#[must_use]
pub fn parsed_bytes(json: &[u8], limits: &Limits) -> usize {
    if json::check_structure(json, limits).is_err() {
        return 0;
    }
    // Each check of a registration gets three copies of a name.
    let names_bytes = 3 * limits.checks_max * limits.name_bytes_max.min(json.len());
    bounded::json::decoded_bytes(json) + names_bytes
}

/// Parses a request.
///
/// # Errors
/// If it is malformed, exceeds a limit, or asks for something that Quorate does not support.
pub fn parse(raw: RawRequest<'_>, limits: &Limits) -> Result<Request, Error> {
    let path = percent_decode_str(raw.path).decode_utf8();
    let path = path.map_err(|_| Invalid.because("the path is not UTF-8"))?;
    let outside = || {
        NotFound.because("This port of Quorate serves the API for Consul's clients below /v1/. The console is at /console/ on the port for clients of etcd")
    };
    let path = path.strip_prefix("/v1/").ok_or_else(outside)?;
    let mut parser = Parser::new(raw, limits)?;
    let call = parser.call(path)?;
    let read = parser.read_options()?;
    Ok(Request { call, sender: parser.sender, read })
}

/// Parses only who has sent a request, so that it can log in first. Only the calls of `catalog/` need their body for that.
///
/// # Errors
/// Some of those of [`parse`].
pub fn parse_sender(raw: RawRequest<'_>, limits: &Limits) -> Result<Sender, Error> {
    let mut parser = Parser::new(raw, limits)?;
    if raw.path.starts_with("/v1/catalog/") {
        json::check_structure(raw.body, limits)?;
        parser.catalog_fields()?;
    }
    Ok(parser.sender)
}

/// Whether a request with this path would act for the node of an agent. Its query string and its headers then select its keyspace.
#[must_use]
pub fn acts_for_node(path: &str) -> bool {
    let path = percent_decode_str(path).decode_utf8_lossy();
    path.starts_with("/v1/agent/") || path.starts_with("/v1/session/create")
}

/// Parses what a query string says about the sender.
///
/// # Errors
/// Some of those of [`parse`].
pub fn sender_in(query: &str, limits: &Limits) -> Result<Sender, Error> {
    Ok(Options::parse(query, limits)?.sender())
}

/// Checks the value of the header that names the namespace or the partition of a request.
///
/// # Errors
/// Unless it is empty or `default`. The request would otherwise read or change the data of all other clients.
pub fn check_scope(header: &str, value: &[u8]) -> Result<(), Error> {
    if matches!(value, b"" | b"default") {
        return Ok(());
    }
    Err(Error::unsupported(&format!("the header {header} unless it is default: use keyspaces")))
}

fn check_key(key: &str, limits: &Limits) -> Result<(), Error> {
    let max = limits.key_bytes_max;
    if key.len() > max {
        return Err(Error::over_limit("the length of the key", "key_bytes_max", max));
    }
    Ok(())
}

fn check_value_size(bytes: usize, limits: &Limits) -> Result<(), Error> {
    let max = limits.value_bytes_max;
    if bytes > max {
        return Err(too_large(max));
    }
    Ok(())
}

/// The error for a body or a value above `max` bytes. OpenTofu looks for "too large", and then stores its state in parts.
#[must_use]
pub fn too_large(max: usize) -> Error {
    Error::over_limit("Request body too large: its size", "value_bytes_max", max)
}

/// The first part of a path, and the rest.
fn split(path: &str) -> (&str, &str) {
    path.split_once('/').unwrap_or((path, ""))
}

struct Parser<'a> {
    raw: RawRequest<'a>,
    limits: &'a Limits,
    options: Options<'a>,
    sender: Sender,
}

impl<'a> Parser<'a> {
    fn new(raw: RawRequest<'a>, limits: &'a Limits) -> Result<Self, Error> {
        let options = Options::parse(raw.query, limits)?;
        let sender = options.sender();
        Ok(Self { raw, limits, options, sender })
    }

    fn call(&mut self, path: &str) -> Result<Call, Error> {
        let (group, rest) = split(path);
        if group == "kv" {
            return self.kv(rest);
        }
        json::check_structure(self.raw.body, self.limits)?;
        let (name, subject) = split(rest);
        let (method, call) = match self.read(group, name, subject).transpose() {
            Some(call) => ("GET", Some(call)),
            None => ("PUT", self.write(group, name, subject).transpose()),
        };
        let call = call.ok_or_else(|| self.unknown(group))?;
        if self.raw.method == method { call } else { Err(self.wrong_method()) }
    }

    fn wrong_method(&self) -> Error {
        WrongMethod.because(format!("method {} not allowed", self.raw.method))
    }

    fn unknown(&self, group: &str) -> Error {
        Error::unsupported(match group {
            "acl" => "the ACL API: a token is NAME:PASSWORD of a user of the keyspace",
            "connect" | "config" | "discovery-chain" => "the service mesh",
            "query" => "prepared queries",
            "event" => "events",
            "coordinate" => "gossip and its coordinates",
            "snapshot" => "Consul's snapshots: see `quorate backup`",
            "agent" | "catalog" | "health" | "internal" | "operator" => {
                return Error::unsupported(&format!("the call {}", self.raw.path));
            }
            _ => return NotFound.because(format!("there is no call {}", self.raw.path)),
        })
    }

    fn read_options(&self) -> Result<ReadOptions, Error> {
        let options = &self.options;
        let staleness_max = options.duration("max_stale")?.filter(|time| !time.is_zero());
        let is_stale = options.has("stale") || staleness_max.is_some();
        if is_stale && options.has("consistent") {
            return Err(
                Invalid.because("Cannot specify ?stale with ?consistent, conflicting semantics.")
            );
        }
        let index = options.text("index").map(|text| text.parse::<u64>()).transpose();
        let index = index.map_err(|_| Invalid.because("Invalid index"))?.filter(|index| *index > 0);
        let wait = options.duration("wait")?.filter(|time| !time.is_zero()).unwrap_or(WAIT);
        Ok(ReadOptions {
            consistency: if is_stale { Consistency::Stale } else { Consistency::Linearizable },
            staleness_max,
            index: index.map(|index| i64::try_from(index).unwrap_or(i64::MAX)),
            wait: wait.min(duration::of_seconds(self.limits.wait_s_max)),
        })
    }

    /// The node for which an agent would act.
    fn node(&self) -> Result<String, Error> {
        let usual = if self.raw.shares_node { SHARED_NODE } else { self.raw.caller };
        self.named(self.options.text("node").as_deref().unwrap_or(usual), "node name")
    }

    fn named(&self, subject: &str, what: &str) -> Result<String, Error> {
        if subject.is_empty() {
            return Err(Invalid.because(format!("Missing {what}")));
        }
        check_name(subject, self.limits)?;
        Ok(subject.to_owned())
    }

    fn session_id(&self, subject: &str) -> Result<String, Error> {
        let id = self.named(subject, "session")?;
        sessions::check_id(&id)?;
        Ok(id)
    }

    fn fields(&self) -> Result<Fields, Error> {
        Fields::parse(self.raw.body)
    }

    /// The body of a call of `catalog/`, which may also name the datacenter and the token.
    fn catalog_fields(&mut self) -> Result<Fields, Error> {
        let mut fields = self.fields()?;
        self.sender.datacenter = fields.text("datacenter")?.or(self.sender.datacenter.take());
        let inner = fields.object("writerequest")?.unwrap_or_default().text("token")?;
        self.sender.token = self.sender.token.take().or(fields.text("token")?).or(inner);
        Ok(fields)
    }

    fn kv(&self, key: &str) -> Result<Call, Error> {
        check_key(key, self.limits)?;
        let options = &self.options;
        let separator = options.text("separator").or_else(|| options.text("seperator"));
        let query = |kind| self.query(kind, key.to_owned());
        let verb = match self.raw.method {
            "GET" if options.has("keys") => {
                return query(QueryKind::Keys(separator.unwrap_or_default()));
            }
            "GET" if options.has("recurse") => return query(QueryKind::Entries),
            "DELETE" if options.has("recurse") => {
                options.at_most_one(&["cas", "recurse"])?;
                Verb::DeleteTree
            }
            "GET" | "PUT" | "DELETE" if key.is_empty() => {
                return Err(Invalid.because("Missing key name"));
            }
            "GET" if options.has("raw") => return query(QueryKind::RawValue),
            "GET" => return query(QueryKind::Entry),
            "PUT" if options.has("cas") => Verb::Cas,
            "PUT" if options.has("acquire") => Verb::Lock,
            "PUT" if options.has("release") => Verb::Unlock,
            "PUT" => Verb::Set,
            "DELETE" if options.has("cas") => Verb::DeleteCas,
            "DELETE" => Verb::Delete,
            _ => return Err(self.wrong_method()),
        };
        options.at_most_one(&["acquire", "cas", "release"])?;
        check_value_size(self.raw.body.len(), self.limits)?;
        Ok(Call::Write(Operation {
            verb,
            key: key.to_owned(),
            value: self.raw.body.clone(),
            flags: options.number("flags")?.unwrap_or(0),
            index: options.number("cas")?.unwrap_or(0),
            session: options
                .text("acquire")
                .or_else(|| options.text("release"))
                .unwrap_or_default(),
        }))
    }

    /// A query with those options that Consul applies to its kind.
    fn query(&self, kind: QueryKind, subject: String) -> Result<Call, Error> {
        use QueryKind::{Checks, Health, Nodes, Service, ServiceChecks, Services};
        let mut query = Query::new(kind, subject);
        query.is_pretty = self.options.has("pretty");
        if matches!(query.kind, Services | Service | Nodes | Health | ServiceChecks | Checks) {
            for label in self.options.all("node-meta") {
                let (name, value) = label.split_once(':').unwrap_or((label, ""));
                query.node_meta.insert(name.to_owned(), value.to_owned());
            }
        }
        if matches!(query.kind, Service | Health) {
            query.tags = self.options.all("tag").map(str::to_owned).collect();
        }
        query.only_passing = query.kind == Health && self.options.flag("passing")?.unwrap_or(false);
        if let (Some(text), Some(subject)) = (self.options.text("filter"), query.kind.filtered()) {
            query.filter = Some(Filter::parse(&text, subject, self.limits)?);
        }
        Ok(Call::Query(query))
    }

    /// The calls with the method GET.
    fn read(&self, group: &str, name: &str, subject: &str) -> Result<Option<Call>, Error> {
        let service = || self.named(subject, "service name");
        let node = || self.named(subject, "node name");
        let (kind, subject) = match (group, name, subject) {
            ("agent", "self", "") => return Ok(Some(Call::Agent(self.node()?))),
            ("catalog", "datacenters", "") => return Ok(Some(Call::Datacenters)),
            ("status", "leader", "") => return Ok(Some(Call::Leader)),
            ("status", "peers", "") => return Ok(Some(Call::Peers)),
            ("agent", "services", "") => (QueryKind::AgentServices, self.node()?),
            ("agent", "checks", "") => (QueryKind::AgentChecks, self.node()?),
            ("agent", "service", id)
                if !matches!(split(id).0, "register" | "deregister" | "maintenance") =>
            {
                (QueryKind::AgentService(self.named(id, "service ID")?), self.node()?)
            }
            ("catalog", "services", "") => (QueryKind::Services, String::new()),
            ("catalog", "nodes", "") => (QueryKind::Nodes, String::new()),
            ("catalog", "service", _) => (QueryKind::Service, service()?),
            ("catalog", "node", _) => (QueryKind::Node, node()?),
            ("health", "service", _) => (QueryKind::Health, service()?),
            ("health", "checks", _) => (QueryKind::ServiceChecks, service()?),
            ("health", "node", _) => (QueryKind::NodeChecks, node()?),
            ("health", "state", _) => (QueryKind::Checks, self.named(subject, "check state")?),
            ("session", "list", "") => (QueryKind::Sessions, String::new()),
            ("session", "info", _) => (QueryKind::Session, self.session_id(subject)?),
            ("session", "node", _) => (QueryKind::NodeSessions, node()?),
            _ => return Ok(None),
        };
        self.query(kind, subject).map(Some)
    }

    /// The calls with the method PUT.
    fn write(&mut self, group: &str, name: &str, subject: &str) -> Result<Option<Call>, Error> {
        Ok(Some(match (group, name, subject) {
            ("txn", "", "") => bodies::txn(self.raw.body, self.limits)?,
            ("session", "create", "") => {
                let fields =
                    if self.raw.body.is_empty() { Fields::default() } else { self.fields()? };
                Call::CreateSession(Box::new(bodies::session(fields, self.node()?)?))
            }
            ("session", "renew", _) => Call::RenewSession(self.session_id(subject)?),
            ("session", "destroy", _) => Call::DestroySession(self.session_id(subject)?),
            ("catalog", "register", "") => {
                Call::CatalogChange(bodies::register(self.catalog_fields()?, self.limits)?)
            }
            ("catalog", "deregister", "") => {
                Call::CatalogChange(bodies::deregister(self.catalog_fields()?)?)
            }
            ("agent", ..) => {
                let Some(action) = self.agent_action(name, subject)? else { return Ok(None) };
                Call::AgentChange(Change { node: self.node()?, action })
            }
            _ => return Ok(None),
        }))
    }

    fn agent_action(&self, object: &str, rest: &str) -> Result<Option<Action>, Error> {
        let (verb, id) = split(rest);
        let heartbeat = |status| {
            let output = self.options.text("note").unwrap_or_default();
            Action::Heartbeat { check: id.to_owned(), status, output }
        };
        Ok(Some(match (object, verb, id) {
            ("service", "register", "") => {
                let replaces_checks =
                    self.options.flag("replace-existing-checks")?.unwrap_or(false);
                let mut registration = bodies::agent_service(self.fields()?, self.limits)?;
                if let Some(service) = &mut registration.service
                    && service.address.is_empty()
                    && self.node()? == SHARED_NODE
                {
                    self.raw.caller.clone_into(&mut service.address);
                }
                Action::Register(Box::new(Registration { replaces_checks, ..registration }))
            }
            ("service", "deregister", _) => Action::RemoveInstance(self.named(id, "service ID")?),
            ("service", "maintenance", _) => {
                self.maintenance(Some(self.named(id, "service ID")?))?
            }
            ("maintenance", "", "") => self.maintenance(None)?,
            ("check", "register", "") => {
                Action::Register(Box::new(bodies::agent_check(self.fields()?)?))
            }
            ("check", "deregister", _) => Action::RemoveCheck(self.named(id, "check ID")?),
            ("check", "pass", _) => heartbeat(Status::Passing),
            ("check", "warn", _) => heartbeat(Status::Warning),
            ("check", "fail", _) => heartbeat(Status::Critical),
            ("check", "update", _) => bodies::heartbeat(self.fields()?, id.to_owned())?,
            _ => return Ok(None),
        }))
    }

    fn maintenance(&self, instance: Option<String>) -> Result<Action, Error> {
        let begins = self
            .options
            .flag("enable")?
            .ok_or_else(|| Invalid.because("Missing value for enable"))?;
        let reason = begins.then(|| self.options.text("reason").unwrap_or_default());
        Ok(Action::Maintenance { instance, reason })
    }
}
