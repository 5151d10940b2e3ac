//! Reads a JSON object as Consul does: the case of a name does not matter, and `null` is like a missing field.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt::Display;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{Error, ErrorKind, duration};

pub(super) fn malformed(reason: impl Display) -> Error {
    let reason: String = reason.to_string().chars().take(300).collect();
    ErrorKind::Invalid.because(format!("Request decode failed: {reason}"))
}

/// This object asks for a proxy of the service mesh even if it is empty. Clients omit it unless they want one.
const SIDECAR: &str = "sidecarservice";

fn normal_name(name: &str) -> String {
    name.to_lowercase().replace('_', "")
}

fn is_unused_field(name: &str, value: &Value) -> bool {
    let is_request = value.is_object() && normal_name(name) == SIDECAR;
    !is_request && is_unused(value)
}

/// Whether a value is null, false, zero or empty. Clients send such values for the fields that they do not use, also for those of later
/// versions of Consul.
pub(super) fn is_unused(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty() || text == "0s",
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.iter().all(|(name, value)| is_unused_field(name, value)),
    }
}

/// The fields of an object that were not taken yet. Their names are in lower case, and without underscores.
#[derive(Default)]
pub(super) struct Fields(BTreeMap<String, Value>);

impl Fields {
    pub(super) fn parse(body: &[u8]) -> Result<Self, Error> {
        Self::of(serde_json::from_slice(body).map_err(malformed)?)
    }

    pub(super) fn of(value: Value) -> Result<Self, Error> {
        let fields = match value {
            Value::Object(fields) => fields,
            Value::Null => return Ok(Self::default()),
            _ => return Err(malformed("expected an object")),
        };
        let present = fields.into_iter().filter(|(_, value)| !value.is_null());
        let mut named = BTreeMap::new();
        for (name, value) in present {
            // Of two spellings of a field, only one may be in use.
            match named.entry(normal_name(&name)) {
                Entry::Vacant(free) => {
                    free.insert(value);
                }
                Entry::Occupied(other) if is_unused(&value) || *other.get() == value => {}
                Entry::Occupied(mut other) if is_unused(other.get()) => {
                    other.insert(value);
                }
                Entry::Occupied(_) => {
                    return Err(malformed(format_args!("the field {name:?} has two values")));
                }
            }
        }
        Ok(Self(named))
    }

    pub(super) fn is_unused(&self) -> bool {
        self.0.iter().all(|(name, value)| is_unused_field(name, value))
    }

    /// Takes a field. A missing one has the default.
    pub(super) fn take<T: DeserializeOwned + Default>(&mut self, name: &str) -> Result<T, Error> {
        let Some(value) = self.0.remove(name) else { return Ok(T::default()) };
        serde_json::from_value(value).map_err(|error| malformed(format_args!("{name}: {error}")))
    }

    /// Takes a text, unless it is missing or empty.
    pub(super) fn text(&mut self, name: &str) -> Result<Option<String>, Error> {
        Ok(Some(self.take::<String>(name)?).filter(|text| !text.is_empty()))
    }

    pub(super) fn object(&mut self, name: &str) -> Result<Option<Self>, Error> {
        self.0.remove(name).map(Self::of).transpose()
    }

    pub(super) fn objects(&mut self, name: &str) -> Result<Vec<Self>, Error> {
        self.take::<Vec<Value>>(name)?.into_iter().map(Self::of).collect()
    }

    /// Takes an object of objects, whose names are data and keep their case.
    pub(super) fn named_objects(&mut self, name: &str) -> Result<Vec<(String, Self)>, Error> {
        let all = self.take::<BTreeMap<String, Value>>(name)?.into_iter();
        all.map(|(name, value)| Ok((name, Self::of(value)?))).collect()
    }

    pub(super) fn get(&self, name: &str) -> Option<&Value> {
        self.0.get(name)
    }

    /// Takes a text such as `10s`, or a number of nanoseconds.
    pub(super) fn duration(&mut self, name: &str) -> Result<Duration, Error> {
        let parsed = match self.0.remove(name).filter(|value| !is_unused(value)) {
            None => Some(Duration::ZERO),
            Some(Value::String(text)) => duration::parse(&text),
            Some(other) => other.as_u64().map(Duration::from_nanos),
        };
        let invalid = || malformed(format_args!("{name}: expected a duration such as \"10s\""));
        parsed.filter(|time| *time <= duration::MAX).ok_or_else(invalid)
    }

    /// Drops fields that have no meaning in a request. Clients send them when they pass on a part of an answer.
    pub(super) fn ignore(&mut self, names: &[&str]) {
        self.0.retain(|name, _| !names.contains(&name.as_str()));
    }

    /// Fails if a remaining field is in use, because Quorate would silently ignore it.
    pub(super) fn finish(self) -> Result<(), Error> {
        let is_neutral = |name: &str, value: &Value| {
            is_unused_field(name, value)
                || (matches!(name, "namespace" | "partition") && value == "default")
        };
        let Some((name, _)) = self.0.iter().find(|(name, value)| !is_neutral(name, value)) else {
            return Ok(());
        };
        Err(match name.as_str() {
            "args" | "script" | "scriptargs" | "shell" | "dockercontainerid" => {
                Error::unsupported("checks that run scripts: use a TTL check")
            }
            "aliasnode" | "aliasservice" => Error::unsupported("alias checks"),
            "udp" | "h2ping" | "osservice" => Error::unsupported(
                "checks with UDP, H2PING or OSService: use HTTP, TCP, GRPC or TTL",
            ),
            "sessionname" => Error::unsupported("checks that follow a session"),
            "kind" | "proxy" | "connect" | SIDECAR | "ai" | "exposedport" => {
                Error::unsupported(&format!("the service mesh: remove the field {name:?}"))
            }
            "socketpath" => Error::unsupported("instances with a SocketPath"),
            "ports" => Error::unsupported("instances with several Ports: register one for each"),
            "peername" => Error::unsupported("peering"),
            "namespace" | "partition" => {
                Error::unsupported("other namespaces or partitions than default: use keyspaces")
            }
            _ => malformed(format_args!("json: unknown field {name:?}")),
        })
    }
}
