//! The stored values, which are JSON, so that people can read them with `etcdctl`. Fields with their default are left out.
//!
//! An instance and its checks are one record. So one comparison protects a change, and no check can outlive its instance.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb as pb;
use proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};

use crate::json::{RESULT_BYTES, check_structure};
use crate::{Error, ErrorKind, Limits, duration, layout, ops};

/// Labels of a node or an instance.
pub type Meta = BTreeMap<String, String>;

/// Consul's check for the agent of a node. Sessions name it by default. There are no agents, so it never fails.
pub const AGENT_CHECK: &str = "serfHealth";

/// The node of all callers, in a keyspace that does not tell them apart. It has no address, so each of its instances has its own.
pub const SHARED_NODE: &str = "all-callers";

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

pub(crate) fn to_json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("all maps have texts as keys").into()
}

/// When a part of a record was created and last changed.
///
/// A write does not know its own revision. So it stores `None`, and [`Record::decode`] fills in the revision of the key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Indexes {
    /// The revision of the creation.
    #[serde(rename = "CreateIndex", skip_serializing_if = "Option::is_none")]
    pub create: Option<i64>,
    /// The revision of the last change.
    #[serde(rename = "ModifyIndex", skip_serializing_if = "Option::is_none")]
    pub modify: Option<i64>,
}

impl Indexes {
    pub(crate) fn of(stored: &KeyValue) -> Self {
        Self { create: Some(stored.create_revision), modify: Some(stored.mod_revision) }
    }

    /// A copy from another keyspace may contain later revisions, so this also lowers them.
    pub(crate) fn resolve(&mut self, revision: i64) {
        for index in [&mut self.create, &mut self.modify] {
            *index = Some(index.unwrap_or(revision).min(revision).max(1));
        }
    }
}

/// A node or an instance, with its checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Record {
    /// The node. The record of an instance has only its name.
    pub node: Node,
    /// The instance. `None` in the record of a node.
    #[serde(skip_serializing_if = "is_default")]
    pub service: Option<Service>,
    /// The checks, ordered by their ids.
    #[serde(skip_serializing_if = "is_default")]
    pub checks: Vec<Check>,
    /// The revision of the key. `None` if it is not stored.
    #[serde(skip)]
    pub revision: Option<i64>,
    /// A client of etcd's API may have given the key a lease. Changes keep it.
    #[serde(skip)]
    pub lease: Option<i64>,
    /// The size of the stored value.
    #[serde(skip)]
    pub bytes: usize,
}

/// A host on which instances run. It is not a node of Quorate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Node {
    /// Its name. Case is ignored.
    pub name: String,
    /// An optional UUID.
    #[serde(rename = "ID", skip_serializing_if = "is_default")]
    pub id: String,
    /// An IP address or a host name.
    #[serde(skip_serializing_if = "is_default")]
    pub address: String,
    /// Further addresses.
    #[serde(skip_serializing_if = "is_default")]
    pub tagged_addresses: Meta,
    /// Its labels.
    #[serde(skip_serializing_if = "is_default")]
    pub meta: Meta,
    /// Its region and zone.
    #[serde(skip_serializing_if = "is_default")]
    pub locality: Option<Box<Locality>>,
    /// When these fields were written.
    #[serde(skip_serializing_if = "is_default")]
    pub indexes: Indexes,
}

impl Node {
    /// A node that has no record. If its name is an IP address, that is its address.
    #[must_use]
    pub fn implied(name: &str) -> Self {
        let address = if is_address(name) { name } else { "" };
        let indexes = Indexes { create: Some(1), modify: Some(1) };
        Self { name: name.to_owned(), address: address.to_owned(), indexes, ..Self::default() }
    }
}

fn is_address(name: &str) -> bool {
    name.parse::<IpAddr>().is_ok()
}

/// Whether a node with this name exists without a registration.
#[must_use]
pub fn needs_no_record(node: &str) -> bool {
    is_address(node) || node == SHARED_NODE
}

/// Where a node or an instance is. Quorate only stores and returns it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Locality {
    /// The region.
    pub region: String,
    /// The zone in that region.
    pub zone: String,
}

/// One instance of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Service {
    /// Its id, which is unique on its node.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the service. Case is ignored.
    pub name: String,
    /// An IP address or a host name. Empty for the address of the node.
    #[serde(skip_serializing_if = "is_default")]
    pub address: String,
    /// Its port, or 0.
    pub port: u16,
    /// Tags by which queries select instances.
    #[serde(skip_serializing_if = "is_default")]
    pub tags: Vec<String>,
    /// Its labels.
    #[serde(skip_serializing_if = "is_default")]
    pub meta: Meta,
    /// Further addresses.
    #[serde(skip_serializing_if = "is_default")]
    pub tagged_addresses: BTreeMap<String, Endpoint>,
    /// Its region and zone.
    #[serde(skip_serializing_if = "is_default")]
    pub locality: Option<Box<Locality>>,
    /// Its weights in DNS.
    #[serde(skip_serializing_if = "is_default")]
    pub weights: Weights,
    /// Only stored and returned, because no agent would undo a change of the tags.
    #[serde(skip_serializing_if = "is_default")]
    pub enable_tag_override: bool,
    /// When these fields were written.
    #[serde(skip_serializing_if = "is_default")]
    pub indexes: Indexes,
}

impl Service {
    /// Whether it has this tag, in any case.
    #[must_use]
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))
    }
}

/// A further address of an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Endpoint {
    /// An IP address or a host name.
    #[serde(alias = "address")]
    pub address: String,
    /// The port.
    #[serde(alias = "port")]
    pub port: u16,
}

/// The weight of an instance in SRV records (RFC 2782).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Weights {
    /// While all checks pass.
    pub passing: u16,
    /// While a check warns.
    pub warning: u16,
}

impl Default for Weights {
    fn default() -> Self {
        Self { passing: 1, warning: 1 }
    }
}

/// The result of a check, from the best to the worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// The instance is healthy.
    Passing,
    /// The instance is in DNS, but not in the answers for `?passing`.
    Warning,
    /// The instance must get no traffic.
    #[default]
    Critical,
}

impl Status {
    /// All values.
    pub const ALL: [Self; 3] = [Self::Passing, Self::Warning, Self::Critical];

    /// Its name in the API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    /// The status with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|status| status.name() == name)
    }
}

/// A health check, with its last result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Check {
    /// Its id, which is unique on its node.
    #[serde(rename = "ID")]
    pub id: String,
    /// A name for people.
    pub name: String,
    /// Where its results come from.
    pub kind: CheckKind,
    /// The last result.
    pub status: Status,
    /// The reason for the last result.
    #[serde(skip_serializing_if = "is_default")]
    pub output: String,
    /// A description for people.
    #[serde(skip_serializing_if = "is_default")]
    pub notes: String,
    /// The instance is deregistered when the check has been critical for this time. Zero: never.
    #[serde(with = "duration", skip_serializing_if = "is_default")]
    pub deregister_after: Duration,
    /// The length at which its output is cut off, if that is less than the limit of the node.
    #[serde(skip_serializing_if = "is_default")]
    pub output_bytes_max: Option<NonZeroUsize>,
    /// Whether the result shows that the TTL has passed.
    #[serde(skip_serializing_if = "is_default")]
    pub is_expired: bool,
    /// Whether the keyspace may not run it. The status is then an earlier one, and removes nothing.
    #[serde(skip_serializing_if = "is_default")]
    pub is_suspended: bool,
    /// Whether answers contain the probe. As in Consul, they only do after `catalog/register`.
    #[serde(skip_serializing_if = "is_default")]
    pub shows_probe: bool,
    /// When these fields were written.
    #[serde(skip_serializing_if = "is_default")]
    pub indexes: Indexes,
}

/// Where the results of a check come from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckKind {
    /// Only a registration sets the status.
    #[default]
    Manual,
    /// It is critical until an operator removes it.
    Maintenance,
    /// The instance reports its status, at least once in this time.
    #[serde(rename = "TTL", with = "duration")]
    Ttl(Duration),
    /// A node of Quorate sends requests.
    Active(Box<Probe>),
}

impl CheckKind {
    /// Its name in the API.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Manual => "",
            Self::Maintenance => "maintenance",
            Self::Ttl(_) => "ttl",
            Self::Active(probe) => match probe.protocol {
                Protocol::Http => "http",
                Protocol::Tcp => "tcp",
                Protocol::Grpc => "grpc",
            },
        }
    }
}

/// The protocol of a probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// The target is a URL.
    #[default]
    Http,
    /// The target is `HOST:PORT`.
    Tcp,
    /// The target is `HOST:PORT` or `HOST:PORT/SERVICE`.
    Grpc,
}

/// The request of an active check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Probe {
    /// The protocol.
    pub protocol: Protocol,
    /// Where the request goes.
    pub target: String,
    /// The time between two requests.
    #[serde(with = "duration")]
    pub interval: Duration,
    /// The time for one request. Zero: the default.
    #[serde(with = "duration", skip_serializing_if = "is_default")]
    pub timeout: Duration,
    /// The method of HTTP. Empty: GET.
    #[serde(skip_serializing_if = "is_default")]
    pub method: String,
    /// The headers of HTTP.
    #[serde(skip_serializing_if = "is_default")]
    pub headers: BTreeMap<String, Vec<String>>,
    /// The body of HTTP.
    #[serde(skip_serializing_if = "is_default")]
    pub body: String,
    /// Whether a redirect of HTTP is the result, and so a failure.
    #[serde(skip_serializing_if = "is_default")]
    pub refuses_redirects: bool,
    /// Whether TCP or gRPC uses TLS.
    #[serde(skip_serializing_if = "is_default")]
    pub uses_tls: bool,
    /// Whether TLS accepts any certificate.
    #[serde(skip_serializing_if = "is_default")]
    pub tls_skip_verify: bool,
    /// The name that the certificate must have. Empty: the host of the target.
    #[serde(skip_serializing_if = "is_default")]
    pub tls_server_name: String,
    /// The successes in a row after which the check passes. 0 is like 1.
    #[serde(skip_serializing_if = "is_default")]
    pub successes_before_passing: u32,
    /// The failures in a row after which a passing check warns. 0: never.
    #[serde(skip_serializing_if = "is_default")]
    pub failures_before_warning: u32,
    /// The failures in a row after which the check is critical. 0 is like 1.
    #[serde(skip_serializing_if = "is_default")]
    pub failures_before_critical: u32,
}

impl Check {
    /// The request, if the check is active.
    #[must_use]
    pub fn probe(&self) -> Option<&Probe> {
        match &self.kind {
            CheckKind::Active(probe) => Some(probe),
            _ => None,
        }
    }

    /// The time within which a heartbeat is due, unless the check needs none or has expired.
    #[must_use]
    pub fn running_ttl(&self) -> Option<Duration> {
        match self.kind {
            CheckKind::Ttl(ttl) if !self.is_expired => Some(ttl),
            _ => None,
        }
    }

    /// The part of an output that this check keeps, which is at most `bytes_max`.
    #[must_use]
    pub fn kept_output<'a>(&self, output: &'a str, bytes_max: usize) -> &'a str {
        let own_max = self.output_bytes_max.map_or(bytes_max, NonZeroUsize::get);
        let mut end = output.len().min(bytes_max).min(own_max);
        while !output.is_char_boundary(end) {
            end -= 1;
        }
        &output[..end]
    }

    /// Sets a new result. It cuts off a long output.
    pub fn set_result(&mut self, status: Status, output: &str, bytes_max: usize) {
        let output = self.kept_output(output, bytes_max);
        if self.status != status || self.output != output {
            self.indexes.modify = None;
        }
        self.status = status;
        output.clone_into(&mut self.output);
        self.is_expired = false;
        self.is_suspended = false;
    }

    /// Sets the result for a missed heartbeat.
    pub fn expire(&mut self, limits: &Limits) {
        let output = match self.output.as_str() {
            "" => "TTL expired".to_owned(),
            last => format!("TTL expired (last output before timeout follows): {last}"),
        };
        self.set_result(Status::Critical, &output, limits.output_bytes_max);
        self.is_expired = true;
    }
}

impl Record {
    /// The key under which it is stored.
    #[must_use]
    pub fn key(&self) -> Bytes {
        match &self.service {
            Some(service) => layout::instance(&service.name, &self.node.name, &service.id),
            None => layout::node(&self.node.name),
        }
    }

    /// The check with this id.
    #[must_use]
    pub fn check(&self, id: &str) -> Option<&Check> {
        self.checks.iter().find(|check| check.id == id)
    }

    pub(crate) fn active_checks(&self) -> usize {
        self.checks.iter().filter_map(Check::probe).count()
    }

    /// The worst status of its checks.
    #[must_use]
    pub fn status(&self) -> Status {
        self.checks.iter().map(|check| check.status).max().unwrap_or(Status::Passing)
    }

    /// Holds while the stored record is the one from which this value was decoded.
    #[must_use]
    pub fn unchanged(&self) -> pb::Compare {
        ops::unchanged(self.key(), self.revision)
    }

    /// Stores the record.
    #[must_use]
    pub fn put(&self) -> pb::RequestOp {
        ops::put(self.key(), to_json(self), self.lease)
    }

    /// Deletes the record and its heartbeats.
    pub(crate) fn delete(&self) -> [pb::RequestOp; 2] {
        let key = self.key();
        [ops::Span::prefix(layout::heartbeat(&key, "")), ops::Span::key(key)].map(ops::delete)
    }

    /// Decodes a stored record.
    ///
    /// # Errors
    /// If it is malformed, exceeds a limit, or belongs under another key.
    pub fn decode(stored: &KeyValue, limits: &Limits) -> Result<Self, Error> {
        check_structure(&stored.value, limits)?;
        let mut record: Self = from_json(&stored.value)?;
        record.bytes = stored.value.len();
        record.check_limits(RESULT_BYTES * (record.checks.len() + 1), limits)?;
        // Otherwise a user with the permission for one service could add instances to another.
        if record.key() != stored.key {
            return Err(ErrorKind::Invalid.because("the names in the value differ from the key"));
        }
        record.revision = Some(stored.mod_revision);
        record.lease = ops::lease_of(stored);
        match &mut record.service {
            Some(service) => service.indexes.resolve(stored.mod_revision),
            None => record.node.indexes.resolve(stored.mod_revision),
        }
        record.checks.sort_by(|a, b| a.id.cmp(&b.id));
        for check in &mut record.checks {
            check.indexes.resolve(stored.mod_revision);
        }
        Ok(record)
    }

    /// Checks the record against the limits. Outputs do not count, and a stored record may be `slack_bytes` larger. So no result can make a
    /// registered record invalid.
    pub(crate) fn check_limits(&self, slack_bytes: usize, limits: &Limits) -> Result<(), Error> {
        if self.checks.len() > limits.checks_max {
            return Err(Error::over_limit("the number of checks", "checks_max", limits.checks_max));
        }
        check_name(&self.node.name, limits)?;
        if let Some(service) = &self.service {
            check_name(&service.name, limits)?;
            check_name(&service.id, limits)?;
        }
        let mut ids = BTreeSet::new();
        let mut uncounted_bytes = slack_bytes;
        for check in &self.checks {
            check_name(&check.id, limits)?;
            if !ids.insert(&check.id) {
                return Err(ErrorKind::Invalid.because("two checks have the same id"));
            }
            if check.output.len() <= limits.output_bytes_max {
                uncounted_bytes += to_json(&check.output).len();
            }
        }
        let max = limits.record_bytes_max;
        if self.bytes.saturating_sub(uncounted_bytes) > max {
            return Err(Error::over_limit("the size of the record", "record_bytes_max", max));
        }
        Ok(())
    }
}

pub(crate) fn check_name(name: &str, limits: &Limits) -> Result<(), Error> {
    let max = limits.name_bytes_max;
    match name.len() {
        0 => Err(ErrorKind::Invalid.because("a name or an id is empty")),
        len if len > max => Err(Error::over_limit("the length of a name", "name_bytes_max", max)),
        _ => Ok(()),
    }
}

/// The error quotes nothing from the value, because the administrator who reads it may not read the keyspace.
pub(crate) fn from_json<'a, T: Deserialize<'a>>(value: &'a [u8]) -> Result<T, Error> {
    serde_json::from_slice(value).map_err(|error| {
        ErrorKind::Invalid.because(format!("the JSON is wrong at column {}", error.column()))
    })
}

/// What the end of a session does with the entries that it has locked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Behavior {
    /// They keep their values.
    #[default]
    Release,
    /// They are deleted.
    Delete,
}

/// The owner of locks (Chubby, §2.8).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Session {
    /// A UUID. The key contains it.
    #[serde(skip)]
    pub id: String,
    /// A name for people.
    pub name: String,
    /// The session ends when this node is deregistered.
    pub node: String,
    /// For this time after the end of the session, its locks cannot be acquired (Chubby, §2.4).
    #[serde(with = "duration")]
    pub lock_delay: Duration,
    /// What its end does with its entries.
    pub behavior: Behavior,
    /// The TTL as the client has written it. Empty if there is none.
    #[serde(rename = "TTL")]
    pub ttl: String,
    /// The session ends when one of these checks of its node becomes critical, or is removed.
    pub node_checks: Vec<String>,
    /// Further such checks. Only the API tells the three lists apart.
    #[serde(skip_serializing_if = "is_default")]
    pub service_checks: Vec<String>,
    /// The list that older clients send.
    #[serde(skip_serializing_if = "is_default")]
    pub checks: Vec<String>,
    /// The key of the record that had each check at the creation. Another service may later claim the same id through etcd's API.
    #[serde(skip_serializing_if = "is_default")]
    pub check_records: BTreeMap<String, String>,
    /// The revisions of the key.
    #[serde(skip)]
    pub indexes: Indexes,
}

impl Session {
    pub(crate) fn decode(id: &str, stored: &KeyValue, limits: &Limits) -> Result<Self, Error> {
        crate::sessions::check_id(id)?;
        check_structure(&stored.value, limits)?;
        let mut session: Self = from_json(&stored.value)?;
        session.check_limits(limits)?;
        id.clone_into(&mut session.id);
        session.indexes = Indexes::of(stored);
        Ok(session)
    }

    pub(crate) fn check_limits(&self, limits: &Limits) -> Result<(), Error> {
        if self.all_checks().count() > limits.checks_max {
            return Err(Error::over_limit("the number of checks", "checks_max", limits.checks_max));
        }
        let optional = [&self.name, &self.ttl].into_iter().filter(|text| !text.is_empty());
        let mut names = self.all_checks().chain([&self.node]).chain(optional);
        names.try_for_each(|name| check_name(name, limits))
    }

    fn all_checks(&self) -> impl Iterator<Item = &String> {
        self.node_checks.iter().chain(&self.service_checks).chain(&self.checks)
    }

    /// The ids of the checks that can end the session.
    pub(crate) fn vital_checks(&self) -> impl Iterator<Item = &String> {
        self.all_checks().filter(|id| *id != AGENT_CHECK)
    }
}

/// The stored lock of an entry. It lets a node find the locked entries without reading all values. The entry itself decides which session
/// holds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lock {
    /// This session has acquired the entry.
    Session(String),
    /// The holder has ended. No session may acquire the entry for this time.
    #[serde(with = "duration")]
    Delay(Duration),
}
