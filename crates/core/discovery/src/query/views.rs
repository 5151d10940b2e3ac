//! The JSON of answers, with the fields of Consul 1.7. Some calls write an empty map as `null`, and others as `{}`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::ser::{Serialize, SerializeMap, Serializer};

use super::filter::{Item, Subject};
use super::{QueryKind, Row, Selection};
use crate::duration;
use crate::kv::{Entry, Outcome, Refusal};
use crate::records::{Check, CheckKind, Indexes, Node, Protocol, Service, Session, Status};

/// Writes fields of an object. A field with `?` is left out if it is `None`.
macro_rules! fields {
    ($map:ident, $name:literal ? $value:expr, $($rest:tt)*) => {
        if let Some(value) = $value {
            $map.serialize_entry($name, &value)?;
        }
        fields!($map, $($rest)*);
    };
    ($map:ident, $name:literal : $value:expr, $($rest:tt)*) => {
        $map.serialize_entry($name, &$value)?;
        fields!($map, $($rest)*);
    };
    ($map:ident,) => {};
}

/// An object of an answer. The texts are the name of the datacenter.
enum View<'a> {
    Empty,
    /// The settings for the mesh, which clients expect even if they are empty.
    Proxy,
    Entry(Entry),
    Session(&'a Session),
    Node(&'a Node, &'a str),
    NodeWithServices(&'a Node, &'a str, BTreeMap<&'a str, View<'a>>),
    Service(&'a Service),
    AgentService(&'a Service),
    ServiceOnNode(&'a Node, &'a Service, &'a str),
    Health(&'a Row, &'a Service, &'a str),
    Check(&'a Node, Option<&'a Service>, &'a Check),
    Definition(&'a Check),
    /// The outcome of a transaction, and whether that could only read.
    Outcome(&'a Outcome, bool),
}

/// A list whose items are created while it is written.
struct List<I>(I);

impl<I: Iterator<Item: Serialize> + Clone> Serialize for List<I> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(self.0.clone())
    }
}

fn non_empty<T: Default + PartialEq>(value: &T) -> Option<&T> {
    (*value != T::default()).then_some(value)
}

impl Serialize for View<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut object = to.serialize_map(None)?;
        let map = &mut object;
        match self {
            Self::Empty => {}
            Self::Proxy => {
                fields! { map, "MeshGateway": View::Empty, "Expose": View::Empty, }
            }
            Self::Entry(one) => entry(map, one)?,
            Self::Session(one) => session(map, one)?,
            Self::Node(one, datacenter) => {
                node(map, one, datacenter)?;
                fields! { map, "Meta": non_empty(&one.meta), "Locality"? &one.locality, }
                indexes(map, one.indexes)?;
            }
            Self::NodeWithServices(one, datacenter, services) => {
                fields! { map, "Node": View::Node(one, datacenter), "Services": services, }
            }
            Self::Service(one) => {
                service(map, one)?;
                fields! { map, "Meta": non_empty(&one.meta), "Proxy": View::Proxy, "Connect": View::Empty, }
                indexes(map, one.indexes)?;
            }
            Self::AgentService(one) => {
                service(map, one)?;
                fields! { map, "Meta": one.meta, }
            }
            Self::ServiceOnNode(on, one, datacenter) => {
                node(map, on, datacenter)?;
                fields! { map, "NodeMeta": non_empty(&on.meta), }
                prefixed_service(map, one)?;
            }
            Self::Health(row, one, datacenter) => {
                let on = &row.node.node;
                let of_node = row.node.checks.iter().map(|check| View::Check(on, None, check));
                let own = row.record.checks.iter().map(|check| View::Check(on, Some(one), check));
                fields! { map,
                    "Node": View::Node(on, datacenter),
                    "Service": View::Service(one),
                    "Checks": List(of_node.chain(own)),
                }
            }
            Self::Check(on, of, one) => check(map, on, *of, one)?,
            Self::Definition(one) => definition(map, one)?,
            Self::Outcome(one, is_read) => outcome(map, one, *is_read)?,
        }
        object.end()
    }
}

fn indexes<M: SerializeMap>(map: &mut M, indexes: Indexes) -> Result<(), M::Error> {
    fields! { map, "CreateIndex": indexes.create, "ModifyIndex": indexes.modify, }
    Ok(())
}

fn entry<M: SerializeMap>(map: &mut M, entry: &Entry) -> Result<(), M::Error> {
    fields! { map,
        "LockIndex": entry.lock_index,
        "Key": entry.key,
        "Flags": entry.flags,
        "Value": non_empty(&entry.value).map(|value| BASE64_STANDARD.encode(value)),
        "Session"? entry.session(),
    }
    indexes(map, entry.indexes)
}

fn session<M: SerializeMap>(map: &mut M, session: &Session) -> Result<(), M::Error> {
    let service_check = |id| BTreeMap::from([("ID", id), ("Namespace", "")]);
    let service_checks = non_empty(&session.service_checks);
    fields! { map,
        "ID": session.id,
        "Name": session.name,
        "Node": session.node,
        "LockDelay": session.lock_delay.as_nanos(),
        "Behavior": session.behavior,
        "TTL": session.ttl,
        "NodeChecks": session.node_checks,
        "ServiceChecks": service_checks.map(|ids| List(ids.iter().map(String::as_str).map(service_check))),
        "Checks"? non_empty(&session.checks),
    }
    indexes(map, session.indexes)
}

fn node<M: SerializeMap>(map: &mut M, node: &Node, datacenter: &str) -> Result<(), M::Error> {
    fields! { map,
        "ID": node.id,
        "Node": node.name,
        "Address": node.address,
        "Datacenter": datacenter,
        "TaggedAddresses": non_empty(&node.tagged_addresses),
    }
    Ok(())
}

fn service<M: SerializeMap>(map: &mut M, service: &Service) -> Result<(), M::Error> {
    fields! { map,
        "ID": service.id,
        "Service": service.name,
        "Tags": service.tags,
        "Address": service.address,
        "TaggedAddresses"? non_empty(&service.tagged_addresses),
        "Port": service.port,
        "Weights": service.weights,
        "EnableTagOverride": service.enable_tag_override,
        "Locality"? &service.locality,
    }
    Ok(())
}

fn prefixed_service<M: SerializeMap>(map: &mut M, service: &Service) -> Result<(), M::Error> {
    fields! { map,
        "ServiceKind": "",
        "ServiceID": service.id,
        "ServiceName": service.name,
        "ServiceTags": service.tags,
        "ServiceAddress": service.address,
        "ServiceTaggedAddresses"? non_empty(&service.tagged_addresses),
        "ServiceWeights": service.weights,
        "ServiceMeta": service.meta,
        "ServicePort": service.port,
        "ServiceEnableTagOverride": service.enable_tag_override,
        "ServiceLocality"? &service.locality,
        "ServiceProxy": View::Proxy,
        "ServiceConnect": View::Empty,
    }
    indexes(map, service.indexes)
}

fn check<M: SerializeMap>(
    map: &mut M,
    node: &Node,
    service: Option<&Service>,
    check: &Check,
) -> Result<(), M::Error> {
    fields! { map,
        "Node": node.name,
        "CheckID": check.id,
        "Name": check.name,
        "Status": check.status,
        "Notes": check.notes,
        "Output": check.output,
        "ServiceID": service.map_or("", |service| &service.id),
        "ServiceName": service.map_or("", |service| &service.name),
        "ServiceTags": service.map_or(&[][..], |service| &service.tags),
        "Type": check.kind.name(),
        "Definition": if check.shows_probe { View::Definition(check) } else { View::Empty },
    }
    indexes(map, check.indexes)
}

fn definition<M: SerializeMap>(map: &mut M, check: &Check) -> Result<(), M::Error> {
    let text = |time: &Duration| non_empty(time).copied().map(duration::format);
    fields! { map,
        "DeregisterCriticalServiceAfter"? text(&check.deregister_after),
        "OutputMaxSize"? check.output_bytes_max,
    }
    let CheckKind::Active(probe) = &check.kind else { return Ok(()) };
    map.serialize_entry(&check.kind.name().to_uppercase(), &probe.target)?;
    fields! { map,
        "Interval"? text(&probe.interval),
        "Timeout"? text(&probe.timeout),
        "Method"? non_empty(&probe.method),
        "Header"? non_empty(&probe.headers),
        "Body"? non_empty(&probe.body),
        "TLSSkipVerify"? non_empty(&probe.tls_skip_verify),
        "DisableRedirects"? non_empty(&probe.refuses_redirects),
        "TCPUseTLS"? (probe.uses_tls && probe.protocol == Protocol::Tcp).then_some(true),
        "GRPCUseTLS"? (probe.uses_tls && probe.protocol == Protocol::Grpc).then_some(true),
    }
    Ok(())
}

fn outcome<M: SerializeMap>(map: &mut M, outcome: &Outcome, is_read: bool) -> Result<(), M::Error> {
    let result = |entry: &Entry| BTreeMap::from([("KV", View::Entry(entry.clone()))]);
    let error = |(position, refusal): &(usize, Refusal)| {
        let (Refusal::Unmet(reason) | Refusal::Wrong(reason)) = refusal;
        serde_json::json!({ "OpIndex": position, "What": reason })
    };
    fields! { map,
        "Results": outcome.as_ref().ok().map(|entries| List(entries.iter().map(result))),
        "Errors": outcome.as_ref().err().map(|refusals| List(refusals.iter().map(error))),
    }
    if is_read {
        fields! { map, "Index": 0, "LastContact": 0, "KnownLeader": true, "ConsistencyLevel": "", }
    }
    Ok(())
}

/// Writes the answer to a transaction.
///
/// # Errors
/// Those of `out`.
pub fn write_outcome(outcome: &Outcome, is_read: bool, out: &mut dyn Write) -> io::Result<()> {
    json(&View::Outcome(outcome, is_read), false, out)
}

/// Writes a list of sessions.
///
/// # Errors
/// Those of `out`.
pub fn write_sessions(sessions: &[Session], out: &mut dyn Write) -> io::Result<()> {
    json(&List(sessions.iter().map(View::Session)), false, out)
}

fn json(value: &impl Serialize, is_pretty: bool, out: &mut dyn Write) -> io::Result<()> {
    // The buffer saves a dynamic call for each token.
    let mut out = io::BufWriter::with_capacity(1024, out);
    if is_pretty {
        serde_json::to_writer_pretty(&mut out, value)?;
        out.write_all(b"\n")?;
    } else {
        serde_json::to_writer(&mut out, value)?;
    }
    out.flush()
}

impl Selection {
    /// Writes the answer, unless it [is missing](Selection::is_missing).
    ///
    /// # Errors
    /// Those of `out`.
    pub fn write(&self, datacenter: &str, out: &mut dyn Write) -> io::Result<()> {
        use QueryKind::*;
        let subject = &self.query.subject;
        let pretty = self.query.is_pretty;
        let mut entries = self.entries.iter().filter_map(crate::kv::Entry::decode);
        let sessions = self.sessions.iter().map(|session| &**session);
        let by_id = |view: fn(_) -> _| {
            self.instances(datacenter).map(move |(_, one)| (one.id.as_str(), view(one)))
        };
        let items: Vec<View<'_>> = match &self.query.kind {
            RawValue => return out.write_all(&entries.next().unwrap_or_default().value),
            Entry | Entries => return json(&List(entries.map(View::Entry)), pretty, out),
            Keys(_) => return json(&self.keys, pretty, out),
            Services => return json(&self.tags_by_service(datacenter), pretty, out),
            Node => {
                let services = by_id(View::Service).collect();
                let node = self.rows.first().map(|row| &row.node.node);
                let view = node.map(|node| View::NodeWithServices(node, datacenter, services));
                return json(&view, pretty, out);
            }
            AgentServices => {
                return json(&BTreeMap::from_iter(by_id(View::AgentService)), pretty, out);
            }
            AgentService(_) => {
                return json(&by_id(View::AgentService).next().map(|one| one.1), pretty, out);
            }
            AgentChecks => {
                let checks = self.checks(datacenter).map(|(check, view)| (check.id.as_str(), view));
                return json(&BTreeMap::from_iter(checks), pretty, out);
            }
            Session | Sessions => sessions.map(View::Session).collect(),
            NodeSessions => sessions
                .filter(|one| one.node.eq_ignore_ascii_case(subject))
                .map(View::Session)
                .collect(),
            Nodes => self
                .matching(datacenter)
                .map(|row| View::Node(&row.node.node, datacenter))
                .collect(),
            Service => self
                .instances(datacenter)
                .map(|(row, one)| View::ServiceOnNode(&row.node.node, one, datacenter))
                .collect(),
            Health => self
                .instances(datacenter)
                .map(|(row, one)| View::Health(row, one, datacenter))
                .collect(),
            ServiceChecks | NodeChecks => self.checks(datacenter).map(|(_, view)| view).collect(),
            Checks => {
                let is_wanted = |check: &Check| subject == "any" || subject == check.status.name();
                self.checks(datacenter)
                    .filter(|(check, _)| is_wanted(check))
                    .map(|(_, view)| view)
                    .collect()
            }
        };
        json(&items, pretty, out)
    }

    fn matching(&self, datacenter: &str) -> impl Iterator<Item = &Row> {
        let query = &self.query;
        let filter = query.filter.as_ref().filter(|filter| filter.subject() != Subject::Check);
        self.rows.iter().filter(move |Row { node, record }| {
            let has_label = |(name, value)| node.node.meta.get::<String>(name) == Some(value);
            let has_tag =
                |tag: &String| record.service.as_ref().is_some_and(|one| one.has_tag(tag));
            let is_passing = || node.status().max(record.status()) == Status::Passing;
            query.node_meta.iter().all(has_label)
                && query.tags.iter().all(has_tag)
                && (!query.only_passing || is_passing())
                && filter.is_none_or(|filter| filter.accepts(Item::new(node, record, datacenter)))
        })
    }

    /// Ordered by node and id.
    fn instances(&self, datacenter: &str) -> impl Iterator<Item = (&Row, &Service)> {
        let mut all: Vec<_> = self
            .matching(datacenter)
            .filter_map(|row| Some((row, row.record.service.as_ref()?)))
            .collect();
        all.sort_by_key(|(row, service)| (&row.node.node.name, &service.id));
        all.into_iter()
    }

    /// Ordered by node and id.
    fn checks(&self, datacenter: &str) -> impl Iterator<Item = (&Check, View<'_>)> {
        let rows = self.matching(datacenter);
        let mut all: Vec<_> =
            rows.flat_map(|row| row.record.checks.iter().map(move |check| (row, check))).collect();
        if let Some(filter) = &self.query.filter {
            all.retain(|(row, check)| {
                filter.accepts(Item::new(&row.node, &row.record, datacenter).with_check(check))
            });
        }
        all.sort_by_key(|(row, check)| (&row.node.node.name, &check.id));
        let all = all.into_iter();
        all.map(|(row, check)| {
            (check, View::Check(&row.node.node, row.record.service.as_ref(), check))
        })
    }

    fn tags_by_service(&self, datacenter: &str) -> BTreeMap<&String, BTreeSet<&String>> {
        let mut services = BTreeMap::<_, BTreeSet<_>>::new();
        for service in self.matching(datacenter).filter_map(|row| row.record.service.as_ref()) {
            services.entry(&service.name).or_default().extend(&service.tags);
        }
        services
    }
}
