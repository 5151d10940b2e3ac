//! The JSON bodies of requests.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;

use super::fields::{Fields, is_unused, malformed};
use super::{Call, check_key, check_value_size};
use crate::ErrorKind::{Invalid, Rejected, TooLarge};
use crate::kv::{Operation, Refusal, Verb};
use crate::records::{
    AGENT_CHECK, Behavior, Check, CheckKind, Endpoint, Locality, Meta, Node, Probe, Protocol,
    Service, Session, Status, Weights, check_name,
};
use crate::registry::{Action, Change, Registration};
use crate::{Error, Limits, sessions};

const INDEXES: &[&str] = &["createindex", "modifyindex"];

/// Consul's bounds for labels, on which clients such as Prometheus rely.
const META_PAIRS_MAX: usize = 64;
const META_KEY_BYTES_MAX: usize = 128;
const META_VALUE_BYTES_MAX: usize = 512;

/// A lock-delay below this number is in seconds, and others are in nanoseconds.
const LOCK_DELAY_SECONDS_END: u64 = 1000;

/// `session/create`. The session gets no id yet.
pub(super) fn session(mut fields: Fields, caller: String) -> Result<Session, Error> {
    let lock_delay = match fields.get("lockdelay").map(Value::as_u64) {
        None => sessions::LOCK_DELAY,
        Some(Some(..LOCK_DELAY_SECONDS_END)) => Duration::from_secs(fields.take("lockdelay")?),
        Some(_) => fields.duration("lockdelay")?,
    };
    let behavior = match fields.text("behavior")?.as_deref() {
        None | Some("release") => Behavior::Release,
        Some("delete") => Behavior::Delete,
        Some(other) => return Err(Rejected.because(format!("Invalid Behavior setting '{other}'"))),
    };
    let checks: Option<Vec<String>> = fields.take("checks")?;
    let wants_none = checks.as_ref().is_some_and(Vec::is_empty);
    let usual = if wants_none { Vec::new() } else { vec![AGENT_CHECK.to_owned()] };
    let service_checks = fields.objects("servicechecks")?.into_iter().map(|mut one| {
        let id = one.take("id")?;
        one.finish().map(|()| id)
    });
    let session = Session {
        name: fields.take("name")?,
        node: fields.text("node")?.unwrap_or(caller),
        lock_delay,
        behavior,
        ttl: fields.take("ttl")?,
        node_checks: fields.take::<Option<_>>("nodechecks")?.unwrap_or(usual),
        service_checks: service_checks.collect::<Result<_, _>>()?,
        checks: checks.filter(|checks| *checks != [AGENT_CHECK]).unwrap_or_default(),
        ..Session::default()
    };
    fields.ignore(INDEXES);
    fields.finish()?;
    Ok(session)
}

/// `txn`
pub(super) fn txn(body: &[u8], limits: &Limits) -> Result<Call, Error> {
    let items: Vec<Value> = serde_json::from_slice(body).map_err(malformed)?;
    if items.len() > limits.txn_ops_max {
        let counts = format!("{} > {}", items.len(), limits.txn_ops_max);
        return Err(
            TooLarge.because(format!("Transaction contains too many operations ({counts})"))
        );
    }
    let mut operations = Vec::new();
    let mut refusals = Vec::new();
    for (position, item) in items.into_iter().enumerate() {
        let mut outer = Fields::of(item)?;
        let mut fields = outer.object("kv")?.unwrap_or_default();
        if !outer.is_unused() {
            return Err(Error::unsupported("other operations than KV in a transaction"));
        }
        let name: String = fields.take("verb")?;
        let verb = serde_json::from_value(name.as_str().into()).ok();
        // The command `base64` breaks lines, and Consul ignores that.
        let mut value: String = fields.take("value")?;
        value.retain(|character| !matches!(character, '\r' | '\n'));
        let operation = Operation {
            verb: verb.unwrap_or_default(),
            key: fields.take("key")?,
            value: BASE64_STANDARD.decode(value).map_err(malformed)?.into(),
            flags: fields.take("flags")?,
            index: fields.take("index")?,
            session: fields.take("session")?,
        };
        fields.finish()?;
        check_key(&operation.key, limits)?;
        if operation.key.is_empty() && verb != Some(Verb::DeleteTree) {
            refusals.push((position, Refusal::Wrong("Must provide key".to_owned())));
        } else if verb.is_none() {
            refusals.push((position, Refusal::Wrong(format!("unknown KV verb {name:?}"))));
        }
        operations.push(operation);
    }
    check_value_size(operations.iter().map(|operation| operation.value.len()).sum(), limits)?;
    Ok(Call::Txn { operations, refusals })
}

fn check_meta(meta: &Meta) -> Result<(), Error> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_valid = |(key, value): (&String, &String)| {
        (1..=META_KEY_BYTES_MAX).contains(&key.len())
            && key.bytes().all(is_allowed)
            && value.len() <= META_VALUE_BYTES_MAX
    };
    if meta.len() <= META_PAIRS_MAX && meta.iter().all(is_valid) {
        return Ok(());
    }
    Err(Invalid.because(format!(
        "Invalid Service Meta: it may have {META_PAIRS_MAX} pairs. A key has up to {META_KEY_BYTES_MAX} \
         letters, digits, - and _, and a value up to {META_VALUE_BYTES_MAX} bytes"
    )))
}

fn weights(mut fields: Fields) -> Result<Weights, Error> {
    let weights = Weights { passing: fields.take("passing")?, warning: fields.take("warning")? };
    if weights.passing == 0 {
        return Err(Invalid.because("Invalid Weights: Passing must be greater than 0"));
    }
    fields.finish()?;
    Ok(weights)
}

fn locality(fields: &mut Fields) -> Result<Option<Box<Locality>>, Error> {
    let Some(mut given) = fields.object("locality")?.filter(|given| !given.is_unused()) else {
        return Ok(None);
    };
    let locality = Locality { region: given.take("region")?, zone: given.take("zone")? };
    given.finish()?;
    Ok(Some(Box::new(locality)))
}

fn endpoints(fields: &mut Fields) -> Result<BTreeMap<String, Endpoint>, Error> {
    let mut endpoints = BTreeMap::new();
    for (tag, mut given) in fields.named_objects("taggedaddresses")? {
        let endpoint = Endpoint { address: given.take("address")?, port: given.take("port")? };
        given.finish()?;
        endpoints.insert(tag, endpoint);
    }
    Ok(endpoints)
}

fn service(fields: &mut Fields, name: String) -> Result<Service, Error> {
    let weights = fields.object("weights")?.map(weights);
    let service = Service {
        id: fields.text("id")?.unwrap_or_else(|| name.clone()),
        name,
        address: fields.take("address")?,
        port: fields.take("port")?,
        tags: fields.take("tags")?,
        meta: fields.take("meta")?,
        tagged_addresses: endpoints(fields)?,
        locality: locality(fields)?,
        weights: weights.transpose()?.unwrap_or_default(),
        enable_tag_override: fields.take("enabletagoverride")?,
        ..Service::default()
    };
    let address = service.address.trim_matches(['[', ']']).parse::<IpAddr>();
    if address.is_ok_and(|address| address.is_unspecified()) {
        return Err(Invalid.because("Invalid service address"));
    }
    check_meta(&service.meta)?;
    Ok(service)
}

fn invalid_check(reason: &str) -> Error {
    Invalid.because(format!("Invalid check: {reason}"))
}

fn check_kind(fields: &mut Fields) -> Result<CheckKind, Error> {
    let ttl = fields.duration("ttl")?;
    let mut probe = Probe {
        interval: fields.duration("interval")?,
        timeout: fields.duration("timeout")?,
        method: fields.take("method")?,
        headers: fields.take("header")?,
        body: fields.take("body")?,
        refuses_redirects: fields.take("disableredirects")?,
        tls_skip_verify: fields.take("tlsskipverify")?,
        tls_server_name: fields.take("tlsservername")?,
        successes_before_passing: fields.take("successbeforepassing")?,
        failures_before_warning: fields.take("failuresbeforewarning")?,
        failures_before_critical: fields.take("failuresbeforecritical")?,
        ..Probe::default()
    };
    for (name, protocol) in
        [("http", Protocol::Http), ("tcp", Protocol::Tcp), ("grpc", Protocol::Grpc)]
    {
        let Some(target) = fields.text(name)? else { continue };
        if !probe.target.is_empty() {
            return Err(invalid_check("it may have only one of HTTP, TCP and GRPC"));
        }
        probe.protocol = protocol;
        probe.target = target;
    }
    let tcp_uses_tls = fields.take("tcpusetls")?;
    let grpc_uses_tls = fields.take("grpcusetls")?;
    probe.uses_tls = match probe.protocol {
        Protocol::Http => false,
        Protocol::Tcp => tcp_uses_tls,
        Protocol::Grpc => grpc_uses_tls,
    };
    // This only concerns a kind of check that is refused.
    fields.ignore(&["h2pingusetls"]);
    if probe.failures_before_warning > probe.failures_before_critical.max(1) {
        return Err(invalid_check("FailuresBeforeWarning must not exceed FailuresBeforeCritical"));
    }
    if !ttl.is_zero() && !probe.interval.is_zero() {
        return Err(invalid_check("Interval and TTL cannot both be specified"));
    }
    if probe.target.is_empty() {
        return Ok(if ttl.is_zero() { CheckKind::Manual } else { CheckKind::Ttl(ttl) });
    }
    if probe.interval.is_zero() {
        return Err(invalid_check("Interval must be > 0 for Script, HTTP, or TCP checks"));
    }
    Ok(CheckKind::Active(Box::new(probe)))
}

/// The fields that all forms of a check have.
fn described_check(fields: &mut Fields) -> Result<Check, Error> {
    let status = fields.text("status")?.map_or(Some(Status::Critical), |name| Status::named(&name));
    let wrong_status =
        || Invalid.because("Status for checks must 'passing', 'warning', 'critical'");
    Ok(Check {
        id: fields.text("id")?.or(fields.text("checkid")?).unwrap_or_default(),
        name: fields.take("name")?,
        notes: fields.take("notes")?,
        status: status.ok_or_else(wrong_status)?,
        ..Check::default()
    })
}

/// Adds the definition to a check. `fields` must contain nothing else.
fn defined_check(mut fields: Fields, check: Check) -> Result<Check, Error> {
    let kind = check_kind(&mut fields)?;
    let deregister_after = fields.duration("deregistercriticalserviceafter")?;
    let output_bytes_max = NonZeroUsize::new(fields.take("outputmaxsize")?);
    fields.finish()?;
    Ok(Check { kind, deregister_after, output_bytes_max, ..check })
}

fn check_of_agent(mut fields: Fields) -> Result<Check, Error> {
    let check = described_check(&mut fields)?;
    let check = defined_check(fields, check)?;
    if check.kind == CheckKind::Manual {
        return Err(invalid_check("TTL must be > 0 for TTL checks"));
    }
    Ok(check)
}

fn listed_checks(fields: &mut Fields, limits: &Limits) -> Result<Vec<Fields>, Error> {
    let single = fields.object("check")?.filter(|check| !check.is_unused());
    let all: Vec<_> = single.into_iter().chain(fields.objects("checks")?).collect();
    if all.len() > limits.checks_max {
        return Err(Error::over_limit("the number of checks", "checks_max", limits.checks_max));
    }
    Ok(all)
}

/// `agent/service/register`
pub(super) fn agent_service(mut fields: Fields, limits: &Limits) -> Result<Registration, Error> {
    let name = fields.text("name")?.ok_or_else(|| Invalid.because("Missing service name"))?;
    let mut service = service(&mut fields, name)?;
    if let Ok(address) = service.address.parse::<IpAddr>() {
        let version = if address.is_ipv4() { 4 } else { 6 };
        for network in ["lan", "wan"] {
            let own = Endpoint { address: service.address.clone(), port: service.port };
            service.tagged_addresses.entry(format!("{network}_ipv{version}")).or_insert(own);
        }
    }
    // Each check repeats both names.
    check_name(&service.name, limits)?;
    check_name(&service.id, limits)?;
    let listed = listed_checks(&mut fields, limits)?;
    let is_numbered = listed.len() > 1;
    let mut checks = Vec::new();
    for (number, given) in (1..).zip(listed) {
        let mut check = check_of_agent(given)?;
        if check.id.is_empty() {
            let suffix = if is_numbered { format!(":{number}") } else { String::new() };
            check.id = format!("service:{}{suffix}", service.id);
        }
        if check.name.is_empty() {
            check.name = format!("Service '{}' check", service.name);
        }
        checks.push((Some(service.id.clone()), check));
    }
    fields.ignore(&["token"]);
    fields.finish()?;
    Ok(Registration { service: Some(service), checks, ..Registration::default() })
}

/// `agent/check/register`
pub(super) fn agent_check(mut fields: Fields) -> Result<Registration, Error> {
    let name = fields.text("name")?.ok_or_else(|| Invalid.because("Missing check name"))?;
    let instance = fields.text("serviceid")?;
    fields.ignore(&["token"]);
    let check = with_id(Check { name, ..check_of_agent(fields)? });
    Ok(Registration { checks: vec![(instance, check)], ..Registration::default() })
}

fn with_id(check: Check) -> Check {
    if check.id.is_empty() { Check { id: check.name.clone(), ..check } } else { check }
}

/// `agent/check/update`
pub(super) fn heartbeat(mut fields: Fields, check: String) -> Result<Action, Error> {
    let name: String = fields.take("status")?;
    let invalid = || Invalid.because(format!("Invalid check status: '{name}'"));
    let status = Status::named(&name).ok_or_else(invalid)?;
    let output = fields.take("output")?;
    fields.finish()?;
    Ok(Action::Heartbeat { check, status, output })
}

fn node_name(fields: &mut Fields) -> Result<String, Error> {
    fields.text("node")?.ok_or_else(|| Rejected.because("Must provide node"))
}

/// `catalog/register`
pub(super) fn register(mut fields: Fields, limits: &Limits) -> Result<Change, Error> {
    let name = node_name(&mut fields)?;
    let node = Node {
        id: fields.take("id")?,
        address: fields.take("address")?,
        tagged_addresses: fields.take("taggedaddresses")?,
        meta: fields.take("nodemeta")?,
        locality: locality(&mut fields)?,
        ..Node::default()
    };
    let keeps_node: bool = fields.take("skipnodeupdate")?;
    if node.address.is_empty() && !keeps_node {
        return Err(Rejected.because("Must provide address if SkipNodeUpdate is not set"));
    }
    let mut registration = Registration {
        node: Some(node),
        keeps_node,
        sets_results: true,
        ..Registration::default()
    };
    if let Some(mut given) = fields.object("service")? {
        let unnamed = || Rejected.because("Must provide service name with ID");
        let name = given.text("service")?.ok_or_else(unnamed)?;
        // The Go client sends weights of zero in this call if it has none.
        if given.get("weights").is_some_and(is_unused) {
            given.ignore(&["weights"]);
        }
        registration.service = Some(service(&mut given, name)?);
        given.ignore(INDEXES);
        given.ignore(&["contenthash", "datacenter"]);
        given.finish()?;
    }
    for mut given in listed_checks(&mut fields, limits)? {
        if given.text("node")?.is_some_and(|own| !own.eq_ignore_ascii_case(&name)) {
            return Err(Rejected.because("a check names another node than its registration"));
        }
        let output = given.take("output")?;
        let check = with_id(Check { output, shows_probe: true, ..described_check(&mut given)? });
        let check = defined_check(given.object("definition")?.unwrap_or_default(), check)?;
        registration.checks.push((given.text("serviceid")?, check));
        given.ignore(INDEXES);
        given.ignore(&["servicename", "servicetags", "type"]);
        given.finish()?;
    }
    fields.finish()?;
    Ok(Change { node: name, action: Action::Register(Box::new(registration)) })
}

/// `catalog/deregister`
pub(super) fn deregister(mut fields: Fields) -> Result<Change, Error> {
    let node = node_name(&mut fields)?;
    let instance = fields.text("serviceid")?.map(Action::RemoveInstance);
    let check = fields.text("checkid")?.map(Action::RemoveCheck);
    fields.ignore(&["address"]);
    fields.finish()?;
    Ok(Change { node, action: instance.or(check).unwrap_or(Action::RemoveNode) })
}
