//! The fields that a filter can name. They have the names of the answer to which it applies.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use crate::records::{Check, Endpoint, Meta, Node, Record, Service};
use crate::{Error, ErrorKind};

/// What the items of an answer are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    Node,
    Instance,
    /// An instance with the fields of its node next to its own, as in `catalog/service`.
    InstanceOnNode,
    /// An instance as `Node`, `Service` and `Checks`.
    Health,
    Check,
}

/// What a filter accepts or rejects. The parts that its subject lacks are empty.
#[derive(Clone, Copy)]
pub(crate) struct Item<'a> {
    node: &'a Node,
    service: &'a Service,
    check: &'a Check,
    of_node: &'a [Check],
    of_instance: &'a [Check],
    datacenter: &'a str,
}

static NO_SERVICE: LazyLock<Service> = LazyLock::new(Service::default);
static NO_CHECK: LazyLock<Check> = LazyLock::new(Check::default);

impl<'a> Item<'a> {
    /// A record with that of its node.
    pub(crate) fn new(node: &'a Record, record: &'a Record, datacenter: &'a str) -> Self {
        Self {
            node: &node.node,
            service: record.service.as_ref().unwrap_or(&NO_SERVICE),
            check: &NO_CHECK,
            of_node: &node.checks,
            of_instance: &record.checks,
            datacenter,
        }
    }

    /// One of the checks of its record.
    pub(crate) fn with_check(self, check: &'a Check) -> Self {
        Self { check, ..self }
    }
}

#[derive(Clone, Copy)]
pub(super) enum Value<'a> {
    Text(&'a str),
    Number(u16),
    Flag(bool),
    Tags(&'a [String]),
    Labels(&'a Meta),
    Addresses(&'a BTreeMap<String, Endpoint>),
    /// The number of checks.
    Checks(usize),
    /// A map lacks the name.
    Missing,
}

type Field = for<'a> fn(Item<'a>) -> Value<'a>;

/// The path to a value.
#[derive(Debug)]
pub(super) struct Selector {
    field: Field,
    part: Part,
    /// Whether there is a value for each check of an instance and of its node.
    is_of_checks: bool,
}

/// The part of a map that a selector names.
#[derive(Debug)]
enum Part {
    Whole,
    Label(String),
    Address(String),
    Port(String),
}

use Value::{Addresses, Flag, Labels, Number, Tags, Text};

fn of_node(name: &str) -> Option<Field> {
    Some(match name {
        "ID" => |item| Text(&item.node.id),
        "Node" => |item| Text(&item.node.name),
        "Address" => |item| Text(&item.node.address),
        "Datacenter" => |item| Text(item.datacenter),
        "TaggedAddresses" => |item| Labels(&item.node.tagged_addresses),
        "Meta" => |item| Labels(&item.node.meta),
        _ => return None,
    })
}

fn of_check(name: &str) -> Option<Field> {
    Some(match name {
        "Node" => |item| Text(&item.node.name),
        "CheckID" => |item| Text(&item.check.id),
        "Name" => |item| Text(&item.check.name),
        "Status" => |item| Text(item.check.status.name()),
        "Notes" => |item| Text(&item.check.notes),
        "Output" => |item| Text(&item.check.output),
        "Type" => |item| Text(item.check.kind.name()),
        "ServiceID" => |item| Text(&item.service.id),
        "ServiceName" => |item| Text(&item.service.name),
        "ServiceTags" => |item| Tags(&item.service.tags),
        _ => return None,
    })
}

/// A field of an instance, and the rest of the path.
fn of_instance<'p>(name: &str, rest: &'p [&str]) -> Option<(Field, &'p [&'p str])> {
    let field: Field = match (name, rest) {
        ("ID", _) => |item| Text(&item.service.id),
        ("Service", _) => |item| Text(&item.service.name),
        ("Address", _) => |item| Text(&item.service.address),
        ("Port", _) => |item| Number(item.service.port),
        ("Tags", _) => |item| Tags(&item.service.tags),
        ("Meta", _) => |item| Labels(&item.service.meta),
        ("TaggedAddresses", _) => |item| Addresses(&item.service.tagged_addresses),
        ("EnableTagOverride", _) => |item| Flag(item.service.enable_tag_override),
        ("Weights", ["Passing"]) => {
            return Some((|item| Number(item.service.weights.passing), &[]));
        }
        ("Weights", ["Warning"]) => {
            return Some((|item| Number(item.service.weights.warning), &[]));
        }
        // Clients leave out the instances of the mesh with these two. There are none.
        ("Kind", _) => |_| Text(""),
        ("Connect", ["Native"]) => return Some((|_| Flag(false), &[])),
        _ => return None,
    };
    Some((field, rest))
}

/// The field at the start of a path, and the rest of the path.
fn find<'p>(subject: Subject, path: &'p [&str]) -> Option<(Field, &'p [&'p str])> {
    let (&name, rest) = path.split_first()?;
    match (subject, name) {
        (Subject::Node, _) => Some((of_node(name)?, rest)),
        (Subject::Check, _) => Some((of_check(name)?, rest)),
        (Subject::Instance, _) => of_instance(name, rest),
        (Subject::Health, "Node") => find(Subject::Node, rest),
        (Subject::Health, "Service") => find(Subject::Instance, rest),
        (Subject::Health, "Checks") if rest.is_empty() => {
            Some((|item| Value::Checks(item.of_node.len() + item.of_instance.len()), rest))
        }
        (Subject::Health, "Checks") => find(Subject::Check, rest),
        (Subject::InstanceOnNode, "NodeMeta") => Some((of_node("Meta")?, rest)),
        (Subject::InstanceOnNode, "ServiceName") => of_instance("Service", rest),
        (Subject::Health, _) | (Subject::InstanceOnNode, "Meta" | "ServiceService") => None,
        (Subject::InstanceOnNode, _) => match name.strip_prefix("Service") {
            Some(own) => of_instance(own, rest),
            None => find(Subject::Node, path),
        },
    }
}

impl Selector {
    /// Resolves a path. Also returns an example of its values, which shows their type.
    pub(super) fn new(subject: Subject, path: &[&str]) -> Result<(Self, Value<'static>), Error> {
        static NO_RECORD: LazyLock<Record> = LazyLock::new(Record::default);
        let invalid = || {
            if path.iter().take(2).any(|name| matches!(*name, "Proxy" | "ServiceProxy")) {
                return Error::unsupported("the service mesh");
            }
            ErrorKind::Rejected.because(format!(
                "Invalid filter: the answer of this call has no field {:?}",
                path.join(".")
            ))
        };
        let (field, rest) = find(subject, path).ok_or_else(invalid)?;
        let (part, example) = match (field(Item::new(&NO_RECORD, &NO_RECORD, "")), rest) {
            (whole, []) => (Part::Whole, whole),
            (Labels(_), &[name]) => (Part::Label(name.to_owned()), Text("")),
            (Addresses(_), &[name, "Address"]) => (Part::Address(name.to_owned()), Text("")),
            (Addresses(_), &[name, "Port"]) => (Part::Port(name.to_owned()), Number(0)),
            _ => return Err(invalid()),
        };
        let is_of_checks = subject == Subject::Health && matches!(path, ["Checks", _, ..]);
        Ok((Self { field, part, is_of_checks }, example))
    }

    /// Whether one of the values that it selects passes a test.
    pub(super) fn any(&self, item: Item<'_>, passes: impl Fn(Value<'_>) -> bool) -> bool {
        if !self.is_of_checks {
            return passes(self.value(item));
        }
        let without_instance = Item { service: &NO_SERVICE, ..item };
        let of_node = item.of_node.iter().map(|check| without_instance.with_check(check));
        let own = item.of_instance.iter().map(|check| item.with_check(check));
        of_node.chain(own).any(|item| passes(self.value(item)))
    }

    fn value<'a>(&self, item: Item<'a>) -> Value<'a> {
        let found = match ((self.field)(item), &self.part) {
            (Labels(all), Part::Label(name)) => all.get(name).map(|text| Text(text)),
            (Addresses(all), Part::Address(name)) => all.get(name).map(|one| Text(&one.address)),
            (Addresses(all), Part::Port(name)) => all.get(name).map(|one| Number(one.port)),
            (whole, _) => Some(whole),
        };
        found.unwrap_or(Value::Missing)
    }
}
