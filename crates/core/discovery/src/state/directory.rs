//! The nodes and instances of a keyspace, with indexes for the lookups of the API. Consul calls this its catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::Topic;
use super::pairs::Pairs;
use crate::layout;
use crate::ops::Span;
use crate::records::{Node, Record, Service, Status, needs_no_record};

/// An instance together with its node.
#[derive(Clone, Copy, Debug)]
pub struct Instance<'a> {
    /// The record of its node.
    pub node: &'a Arc<Record>,
    /// Its own record.
    pub record: &'a Arc<Record>,
    /// The service in that record.
    pub service: &'a Service,
}

impl<'a> Instance<'a> {
    /// The worst status of its checks and those of its node.
    #[must_use]
    pub fn status(&self) -> Status {
        self.record.status().max(self.node.status())
    }

    /// Its own address, or else that of its node.
    #[must_use]
    pub fn address(&self) -> &'a str {
        if self.service.address.is_empty() {
            &self.node.node.address
        } else {
            &self.service.address
        }
    }
}

#[derive(Debug)]
struct NodeIndex {
    /// The stored record, or an [implied](Node::implied) one.
    record: Arc<Record>,
    /// The keys of records, by the ids of their instances and checks. Concurrent registrations can leave two for an id.
    instances: Pairs<Bytes>,
    checks: Pairs<Bytes>,
}

/// The nodes and instances of a keyspace. A node exists while it has a record or an instance.
#[derive(Debug, Default)]
pub struct Directory {
    records: BTreeMap<Bytes, Arc<Record>>,
    /// By their names in lower case.
    nodes: BTreeMap<String, NodeIndex>,
    active_checks: usize,
}

impl Directory {
    /// The stored record with this key.
    #[must_use]
    pub fn record(&self, key: &[u8]) -> Option<&Arc<Record>> {
        self.records.get(key)
    }

    /// All stored records, by their keys.
    #[must_use]
    pub fn records(&self) -> &BTreeMap<Bytes, Arc<Record>> {
        &self.records
    }

    /// The number of checks with HTTP, TCP or gRPC.
    #[must_use]
    pub fn active_checks(&self) -> usize {
        self.active_checks
    }

    /// The record of a node, which may be implied.
    #[must_use]
    pub fn node(&self, name: &str) -> Option<&Arc<Record>> {
        Some(&self.index_of(name)?.record)
    }

    /// The records of all nodes, ordered by name.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.nodes.values().map(|index| &index.record)
    }

    /// Whether instances and sessions may name this node.
    #[must_use]
    pub fn accepts_node(&self, name: &str) -> bool {
        needs_no_record(name) || self.node(name).is_some_and(|record| record.revision.is_some())
    }

    /// The instances of one service, or of all.
    pub fn instances<'a>(
        &'a self,
        service: Option<&str>,
    ) -> impl Iterator<Item = Instance<'a>> + use<'a> {
        let span = Span::prefix(service.map_or(layout::SERVICES.to_owned(), layout::service));
        self.records.range(span.key..span.end).filter_map(|(_, record)| {
            let node = self.node(&record.node.name)?;
            Some(Instance { node, record, service: record.service.as_ref()? })
        })
    }

    /// The records of all instances on a node, ordered by id.
    pub fn instances_on<'a>(
        &'a self,
        node: &str,
    ) -> impl Iterator<Item = &'a Arc<Record>> + use<'a> {
        let keys = self.index_of(node).into_iter().flat_map(|index| index.instances.values());
        keys.map(|key| &self.records[key])
    }

    /// The records of the instances on a node that have this id. There is usually at most one.
    pub fn with_instance<'a>(
        &'a self,
        node: &str,
        id: &str,
    ) -> impl Iterator<Item = &'a Arc<Record>> + use<'a> {
        let keys = self.index_of(node).map(|index| index.instances.get(id));
        keys.into_iter().flatten().map(|key| &self.records[key])
    }

    /// The records on a node that have a check with this id. There is usually at most one.
    pub fn with_check<'a>(
        &'a self,
        node: &str,
        id: &str,
    ) -> impl Iterator<Item = &'a Arc<Record>> + use<'a> {
        let keys = self.index_of(node).map(|index| index.checks.get(id));
        keys.into_iter().flatten().map(|key| &self.records[key])
    }

    fn index_of(&self, node: &str) -> Option<&NodeIndex> {
        self.nodes.get(node).or_else(|| self.nodes.get(&node.to_ascii_lowercase()))
    }

    /// Replaces or removes a record, and returns the old one. It adds the topics that have changed to `topics`.
    pub(super) fn replace(
        &mut self,
        key: &Bytes,
        new: Option<Arc<Record>>,
        topics: &mut BTreeSet<Topic>,
    ) -> Option<Arc<Record>> {
        let old = match &new {
            Some(new) => self.records.insert(key.clone(), Arc::clone(new)),
            None => self.records.remove(key),
        };
        self.active_checks += new.as_deref().map_or(0, Record::active_checks);
        self.active_checks -= old.as_deref().map_or(0, Record::active_checks);
        let any = new.as_ref().or(old.as_ref())?;
        let name = any.node.name.to_ascii_lowercase();
        let implied = || Arc::new(Record { node: Node::implied(&name), ..Record::default() });
        let index = self.nodes.entry(name.clone()).or_insert_with(|| {
            topics.insert(Topic::Nodes);
            NodeIndex { record: implied(), instances: Pairs::default(), checks: Pairs::default() }
        });
        for (record, is_present) in [(&old, false), (&new, true)] {
            for check in record.iter().flat_map(|record| &record.checks) {
                index.checks.set(&check.id, key, is_present);
            }
        }
        match &any.service {
            Some(service) => index.instances.set(&service.id, key, new.is_some()),
            None => index.record = new.clone().unwrap_or_else(implied),
        }
        if index.record.revision.is_none() && index.instances.values().next().is_none() {
            self.nodes.remove(&name);
            topics.insert(Topic::Nodes);
        }
        self.add_topics(any, [old.as_deref(), new.as_deref()], topics);
        old
    }

    fn add_topics(
        &self,
        any: &Record,
        versions: [Option<&Record>; 2],
        topics: &mut BTreeSet<Topic>,
    ) {
        let [before, after] = versions.map(|one| one.map(|one| (&one.node, &one.service)));
        let is_redefined = before != after;
        let [before, after] = versions.map(|one| one.map_or(&[][..], |one| &one.checks));
        if !is_redefined && before == after {
            return;
        }
        let node = any.node.name.to_ascii_lowercase();
        let is_node = any.service.is_none();
        // An answer shows each check with the tags of its instance, and may select it by the labels of its node.
        if is_node || !before.is_empty() || !after.is_empty() {
            topics.extend([Topic::Checks, Topic::NodeChecks(node.clone())]);
        }
        let services: Vec<&Service> = match &any.service {
            Some(service) => vec![service],
            None => self.instances_on(&node).filter_map(|one| one.service.as_ref()).collect(),
        };
        for service in services {
            let name = service.name.to_ascii_lowercase();
            if is_redefined {
                topics.extend([Topic::Services, Topic::Service(name.clone())]);
            }
            topics.insert(Topic::Health(name));
        }
        if is_redefined {
            topics.insert(Topic::Node(node));
        }
        if is_redefined && is_node {
            topics.insert(Topic::Nodes);
        }
    }
}
