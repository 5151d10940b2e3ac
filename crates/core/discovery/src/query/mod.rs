//! The reads that can block, and their answers.
//!
//! A read has two steps. [`Query::read`] collects references to the data, which is fast. [`Selection::write`] filters and encodes them,
//! which can take long, and so may run on another thread.

mod filter;
mod views;

use std::sync::Arc;

use proto::etcdserverpb as pb;
use proto::mvccpb::KeyValue;

pub use self::filter::Filter;
use self::filter::Subject;
pub use self::views::{write_outcome, write_sessions};
use crate::ops::{self, Span};
use crate::records::{Meta, Record, Session};
use crate::{Consistency, Directory, Error, Host, Limits, State, Topic, kv, layout, listing};

/// The size of the names and numbers that an answer adds to each entry, session, node, instance or check.
const ITEM_BYTES: usize = 256;

/// A comparison examines bytes at least this many times as fast as an answer encodes them.
const FILTER_SPEEDUP: usize = 4;

/// All that determines an answer, apart from the data.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Query {
    /// The call.
    pub kind: QueryKind,
    /// The rest of its path: a key, a name, an id or a status. For a call of the agent, the node of the caller.
    pub subject: String,
    /// Only instances with all these tags.
    pub tags: Vec<String>,
    /// Only nodes with all these labels.
    pub node_meta: Meta,
    /// Only instances whose checks all pass.
    pub only_passing: bool,
    /// Only items that meet this condition.
    pub filter: Option<Filter>,
    /// Whether the JSON is indented.
    pub is_pretty: bool,
}

/// The calls that read, with their paths below `/v1/`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum QueryKind {
    /// `kv/KEY`
    Entry,
    /// `kv/KEY?raw`
    RawValue,
    /// `kv/PREFIX?recurse`
    Entries,
    /// `kv/PREFIX?keys`, with the separator after which keys are cut off.
    Keys(String),
    /// `session/info/ID`
    Session,
    /// `session/list`
    Sessions,
    /// `session/node/NODE`
    NodeSessions,
    /// `catalog/services`
    Services,
    /// `catalog/service/SERVICE`
    Service,
    /// `catalog/nodes`
    Nodes,
    /// `catalog/node/NODE`
    Node,
    /// `health/service/SERVICE`
    Health,
    /// `health/checks/SERVICE`
    ServiceChecks,
    /// `health/node/NODE`
    NodeChecks,
    /// `health/state/STATUS`
    Checks,
    /// `agent/services`
    AgentServices,
    /// `agent/service/ID`, with this id.
    AgentService(String),
    /// `agent/checks`
    AgentChecks,
}

impl QueryKind {
    /// What a filter selects from its answer. As in Consul, the other calls have no such option.
    pub(crate) fn filtered(&self) -> Option<Subject> {
        use QueryKind::*;
        match self {
            Nodes => Some(Subject::Node),
            Node | AgentServices => Some(Subject::Instance),
            Services | Service => Some(Subject::InstanceOnNode),
            Health => Some(Subject::Health),
            ServiceChecks | NodeChecks | Checks | AgentChecks => Some(Subject::Check),
            Entry | RawValue | Entries | Keys(_) => None,
            Session | Sessions | NodeSessions | AgentService(_) => None,
        }
    }
}

/// A record with that of its node. For a node, both are the same.
#[derive(Clone, Debug)]
struct Row {
    node: Arc<Record>,
    record: Arc<Record>,
}

/// The data for an answer.
#[derive(Debug)]
pub struct Selection {
    /// The data and the index have all changes up to this revision.
    pub revision: i64,
    /// A revision since which the answer has not changed.
    pub index: i64,
    query: Query,
    entries: Vec<KeyValue>,
    keys: Vec<String>,
    sessions: Vec<Arc<Session>>,
    rows: Vec<Row>,
}

impl Query {
    /// A query without options.
    pub fn new(kind: QueryKind, subject: impl Into<String>) -> Self {
        Self {
            kind,
            subject: subject.into(),
            tags: Vec::new(),
            node_meta: Meta::new(),
            only_passing: false,
            filter: None,
            is_pretty: false,
        }
    }

    /// The answer only changes together with this topic.
    #[must_use]
    pub fn topic(&self) -> Topic {
        use QueryKind::*;
        let name = || self.subject.to_ascii_lowercase();
        match self.kind {
            Entry | RawValue => Topic::Key(self.subject.clone()),
            Entries | Keys(_) => Topic::Prefix(self.subject.clone()),
            Session => Topic::Session(self.subject.clone()),
            Sessions | NodeSessions => Topic::Sessions,
            Services => Topic::Services,
            Service => Topic::Service(name()),
            Nodes => Topic::Nodes,
            Node | AgentServices | AgentService(_) => Topic::Node(name()),
            Health | ServiceChecks => Topic::Health(name()),
            NodeChecks | AgentChecks => Topic::NodeChecks(name()),
            Checks => Topic::Checks,
        }
    }

    /// The stored keys that the caller must be allowed to read.
    #[must_use]
    pub fn spans(&self) -> Vec<Span> {
        let with_nodes = |services| vec![Span::prefix(layout::NODES), services];
        match self.topic() {
            Topic::Key(key) => vec![Span::key(layout::entry(&key))],
            Topic::Prefix(prefix) => vec![Span::prefix(layout::entry(&prefix))],
            Topic::Entries => vec![Span::prefix(layout::KV)],
            Topic::Session(id) => vec![Span::key(layout::session(&id))],
            Topic::Sessions => vec![Span::prefix(layout::SESSIONS)],
            Topic::Nodes => vec![Span::prefix(layout::NODES)],
            Topic::Service(name) | Topic::Health(name) => {
                with_nodes(Span::prefix(layout::service(&name)))
            }
            Topic::Services | Topic::Checks | Topic::Node(_) | Topic::NodeChecks(_) => {
                with_nodes(Span::prefix(layout::SERVICES))
            }
        }
    }

    /// The approximate memory of the query, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let of_kind = match &self.kind {
            QueryKind::Keys(text) | QueryKind::AgentService(text) => Some(text),
            _ => None,
        };
        let labels = self.node_meta.iter().flat_map(|(name, value)| [name, value]);
        let texts = labels.chain(&self.tags).chain(of_kind).chain([&self.subject]);
        texts.map(|text| text.len() + 64).sum::<usize>()
            + self.filter.as_ref().map_or(0, Filter::bytes)
    }

    /// Collects the data. Only entries are read with the permissions of the host. For other queries, the caller must
    /// [authorize](crate::authorize) the [spans](Query::spans) and catch up before.
    ///
    /// # Errors
    /// If there are too many entries, the filter would take too long, or the host fails.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub async fn read(
        &self,
        host: &impl Host,
        consistency: Consistency,
    ) -> Result<Selection, Error> {
        let topic = self.topic();
        if !matches!(topic, Topic::Key(_) | Topic::Prefix(_)) {
            let selection = self.select(&host.state());
            let max = host.limits().filter_work_bytes_max;
            if selection.filter_work_bytes() > max {
                let what = "the work for the filter";
                return Err(Error::over_limit(what, "filter_work_bytes_max", max));
            }
            return Ok(selection);
        }
        let Selection { mut revision, mut index, query, entries, keys, sessions, rows } =
            self.read_entries(host, consistency).await?;
        // Only the state knows when an entry was deleted. It may be ahead of the read, whose result lacks the later deletions.
        if entries.is_empty() || matches!(topic, Topic::Prefix(_)) {
            let needed = revision;
            // broken IndexLacksRecentDeletion: let needed = 0;
            host.catch_up(needed).await?;
            index = index.max(host.state().index(&topic).min(revision));
            // A stale read does not wait for the state, so its index may lack a deletion.
            revision = revision.min(host.state().revision());
        } else if entries.iter().filter_map(kv::Entry::decode).any(|entry| entry.holder.is_some()) {
            // The client may wait for the release, which needs a node with the state.
            let _the_entry_is_valid_anyway = host.catch_up(0).await;
        }
        Ok(Selection { revision, index, query, entries, keys, sessions, rows })
    }

    /// Reads entries or their keys. The index of the result does not cover deletions yet.
    async fn read_entries(
        &self,
        host: &impl Host,
        consistency: Consistency,
    ) -> Result<Selection, Error> {
        if let QueryKind::Keys(separator) = &self.kind {
            let found = listing::list(host, &self.subject, separator, consistency).await?;
            return Ok(Selection {
                keys: found.names,
                ..self.empty(found.revision, found.last_change)
            });
        }
        let max = host.limits().listed_keys_max;
        let limit = i64::try_from(max + 1).unwrap_or(i64::MAX);
        let read = |span| ops::get(pb::RangeRequest { limit, ..consistency.range(span) });
        let reads = self.spans().into_iter().map(read).collect();
        let response = host.txn(ops::txn(Vec::new(), reads)).await?;
        let revision = ops::revision(&response);
        let entries = ops::found(response).next().unwrap_or_default();
        if entries.len() > max {
            return Err(listing::too_many_keys(max));
        }
        let index = entries.iter().map(|entry| entry.mod_revision).max().unwrap_or(0);
        Ok(Selection { entries, ..self.empty(revision, index) })
    }

    fn empty(&self, revision: i64, index: i64) -> Selection {
        Selection {
            revision,
            index,
            query: self.clone(),
            entries: Vec::new(),
            keys: Vec::new(),
            sessions: Vec::new(),
            rows: Vec::new(),
        }
    }

    /// Collects the data of a query that is not for entries.
    #[must_use]
    pub fn select(&self, state: &State) -> Selection {
        let topic = self.topic();
        let sessions = match &topic {
            Topic::Session(id) => state.sessions().get(id).into_iter().cloned().collect(),
            Topic::Sessions => state.sessions().values().cloned().collect(),
            _ => Vec::new(),
        };
        let rows = self.rows(&topic, state.directory());
        Selection { sessions, rows, ..self.empty(state.revision(), state.index(&topic)) }
    }

    fn rows(&self, topic: &Topic, directory: &Directory) -> Vec<Row> {
        let row = |node, record| Row { node: Arc::clone(node), record: Arc::clone(record) };
        let nodes = || directory.nodes().map(|node| row(node, node));
        let instances = |name| directory.instances(name).map(|one| row(one.node, one.record));
        match topic {
            Topic::Services => instances(None).collect(),
            Topic::Service(name) | Topic::Health(name) => instances(Some(name)).collect(),
            Topic::Nodes => nodes().collect(),
            Topic::Checks => nodes().chain(instances(None)).collect(),
            Topic::Node(name) | Topic::NodeChecks(name) => {
                let Some(node) = directory.node(name) else { return Vec::new() };
                if let QueryKind::AgentService(id) = &self.kind {
                    return directory.with_instance(name, id).map(|one| row(node, one)).collect();
                }
                directory.instances_on(name).chain([node]).map(|one| row(node, one)).collect()
            }
            Topic::Key(_) | Topic::Prefix(_) | Topic::Entries => Vec::new(),
            Topic::Sessions | Topic::Session(_) => Vec::new(),
        }
    }
}

impl Selection {
    /// Whether the answer is 404, with an index and without a body.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        match self.query.kind {
            QueryKind::Keys(_) => self.keys.is_empty() && !self.query.subject.is_empty(),
            QueryKind::Entry | QueryKind::RawValue | QueryKind::Entries => self.entries.is_empty(),
            QueryKind::AgentService(_) => self.rows.is_empty(),
            _ => false,
        }
    }

    /// Whether the answer has more than half of the keys that a list may have.
    #[must_use]
    pub fn is_crowded(&self, limits: &Limits) -> bool {
        self.entries.len() + self.keys.len() > limits.listed_keys_max / 2
    }

    /// An estimate of the time that [`Selection::write`] needs for the filter, as the bytes that it would encode in this time.
    #[must_use]
    pub fn filter_time_bytes(&self) -> usize {
        self.filter_work_bytes() / FILTER_SPEEDUP
    }

    /// A comparison may visit the node for each instance, and the tags for each check.
    fn filter_work_bytes(&self) -> usize {
        let Some(filter) = &self.query.filter else { return 0 };
        let of_row = |Row { node, record }: &Row| {
            let repeated = record.service.as_ref().map_or(0, |one| {
                one.id.len()
                    + one.name.len()
                    + one.tags.iter().map(|tag| 1 + tag.len()).sum::<usize>()
            });
            ITEM_BYTES + node.bytes + record.bytes + record.checks.len() * repeated
        };
        filter.terms().saturating_mul(self.rows.iter().map(of_row).sum())
    }

    /// An estimate of the bytes that [`Selection::write`] encodes. It repeats the node for each instance, and the tags for each check.
    #[must_use]
    pub fn data_bytes(&self) -> usize {
        let of_record = |record: &Record| (record.bytes + ITEM_BYTES) * record.checks.len().max(1);
        let of_session =
            |session: &Arc<Session>| session.vital_checks().map(String::len).sum::<usize>();
        let entries = self.entries.iter().map(|one| ITEM_BYTES + one.key.len() + one.value.len());
        let sessions =
            self.sessions.iter().map(|one| ITEM_BYTES + one.name.len() + of_session(one));
        let rows = self.rows.iter().map(|row| of_record(&row.node) + of_record(&row.record));
        let keys = self.keys.iter().map(|key| size_of_val(key) + key.len());
        entries.chain(keys).chain(sessions).chain(rows).sum()
    }
}
