//! Formats nodes, ranges, and the overview of a cluster.

use proto::quorate::v1::{Keyspace, Node, NodeListResponse, RankedKey, Recovery};

use super::json::{self, Json, Object, list};
use super::{Show, Style, clocks, keyspace, shards, status, text};

const NODE_HEADINGS: &[&str] = &[
    "NAME", "ID", "STATE", "LOCALITY", "VOTER", "REPLICAS", "LEADERS", "CALLS/S", "LAG", "USED",
    "FREE", "VERSION",
];
const RANGE_HEADINGS: &[&str] = &[
    "RANGE", "KEYSPACE", "LEADER", "VOTERS", "SIZE", "CALLS/S", "LAG", "SPAN", "MOVE", "PROBLEMS",
];
const RECOVERY_HEADINGS: &[&str] = &["KEYSPACE", "MOST RECENT REPLICA", "REVISION", "KEYS"];

type Rows = Vec<Vec<String>>;

/// All nodes, one in each row.
pub(crate) struct NodeList(pub(crate) Vec<Node>);

/// The ranges of keyspaces, one in each row.
pub(crate) struct RangeList {
    pub(crate) keyspaces: Vec<Keyspace>,
    pub(crate) nodes: Vec<Node>,
}

/// The ranges without a quorum.
pub(crate) struct RecoveryList {
    pub(crate) ranges: Vec<Recovery>,
    pub(crate) nodes: Vec<Node>,
}

/// The output of `quorate top`.
pub(crate) struct Overview(pub(crate) NodeListResponse);

/// The name of a node, or its id if it has none or was removed.
pub(super) fn name_of(nodes: &[Node], id: u64) -> String {
    let node = nodes.iter().find(|node| node.id == id && !node.name.is_empty());
    node.map_or_else(|| format!("{id:x}"), |node| node.name.clone())
}

fn names_of(nodes: &[Node], ids: &[u64]) -> String {
    let mut names: Vec<String> = ids.iter().map(|&id| name_of(nodes, id)).collect();
    names.sort();
    names.join(",")
}

pub(super) fn or_dash(text: String) -> String {
    if text.is_empty() { "-".to_owned() } else { text }
}

fn node_rows(nodes: &[Node]) -> Rows {
    let row = |node: &Node| {
        let reported = |text: String| if node.version.is_empty() { String::new() } else { text };
        let state = if node.duty == "serving" {
            node.health.clone()
        } else {
            format!("{},{}", node.health, node.duty)
        };
        let cells = [
            node.name.clone(),
            format!("{:x}", node.id),
            state,
            node.locality.join(","),
            if node.is_voter { "yes" } else { "no" }.to_owned(),
            node.replicas.to_string(),
            reported(node.leaders.to_string()),
            reported(node.calls_per_s.to_string()),
            node.lag_entries.to_string(),
            reported(text::size(node.disk_used_bytes)),
            reported(text::size(node.disk_free_bytes)),
            node.version.clone(),
        ];
        cells.map(or_dash).to_vec()
    };
    nodes.iter().map(row).collect()
}

pub(super) fn node_object(node: &Node) -> Object {
    Object::default()
        .with("name", node.name.as_str())
        .with("id", json::id(node.id))
        .with("health", node.health.as_str())
        .with("duty", node.duty.as_str())
        .with("locality", list(node.locality.iter().map(String::as_str)))
        .with("peer_urls", list(node.peer_urls.iter().map(String::as_str)))
        .with("is_voter", node.is_voter)
        .with("replicas", node.replicas)
        .with("leaders", node.leaders)
        .with("calls_per_s", node.calls_per_s)
        .with("lag_entries", node.lag_entries)
        .with("disk_used_bytes", node.disk_used_bytes)
        .with("disk_free_bytes", node.disk_free_bytes)
        .with("version", node.version.as_str())
        .with("clock", clocks::json(node))
        .with("core_threads", shards::loads_json(node))
}

/// For example `a -> d (balance)`. If no replica moves: `manual` after `range move`, and otherwise empty.
pub(super) fn running_move(keyspace: &Keyspace, nodes: &[Node]) -> String {
    let [from, to] = [&keyspace.leaving, &keyspace.joining].map(|ids| names_of(nodes, ids));
    let what = match (from.is_empty(), to.is_empty()) {
        (true, true) => return if keyspace.is_manual { "manual" } else { "" }.to_owned(),
        (true, false) => format!("add {to}"),
        (false, true) => format!("remove {from}"),
        (false, false) => format!("{from} -> {to}"),
    };
    format!("{what} ({})", keyspace.move_reason)
}

/// For example `"g".."n"`, which excludes `n`.
pub(crate) fn span(range: &Keyspace) -> String {
    let bound = |key: &[u8]| if key.is_empty() { String::new() } else { text::quoted(key) };
    match &range.span {
        Some(span) => format!("{}..{}", bound(&span.start), bound(&span.end)),
        None => if range.data_ranges > 0 { "sequencer" } else { "all" }.to_owned(),
    }
}

/// What fails for clients, and then the other problems.
fn problems(range: &Keyspace) -> String {
    let effect = Some(super::keyspace::effect(range)).filter(|effect| !effect.is_empty());
    effect.into_iter().chain(range.problems.iter().cloned()).collect::<Vec<_>>().join("; ")
}

fn range_rows(keyspaces: &[Keyspace], nodes: &[Node]) -> Rows {
    let row = |keyspace: &Keyspace| {
        let cells = [
            keyspace.range.to_string(),
            keyspace.name.clone(),
            if keyspace.leader == 0 { String::new() } else { name_of(nodes, keyspace.leader) },
            names_of(nodes, &keyspace.voters),
            // Each replica that responds has some bytes.
            if keyspace.size_bytes == 0 { String::new() } else { text::size(keyspace.size_bytes) },
            // The sequencer counts the calls of its data ranges.
            if keyspace.span.is_some() { String::new() } else { keyspace.calls_per_s.to_string() },
            keyspace.lag_entries.to_string(),
            span(keyspace),
            running_move(keyspace, nodes),
            problems(keyspace),
        ];
        cells.map(or_dash).to_vec()
    };
    keyspaces.iter().map(row).collect()
}

pub(super) fn write_all(objects: impl Iterator<Item = Object>, out: &mut String) {
    for object in objects {
        object.write_fields(out);
        out.push('\n');
    }
}

impl Show for NodeList {
    fn simple(&self, _: Style, out: &mut String) {
        *out += &text::columns(NODE_HEADINGS, node_rows(&self.0));
    }

    fn fields(&self, _: Style, out: &mut String) {
        write_all(self.0.iter().map(node_object), out);
    }

    fn json(&self, _: Style) -> Json {
        Object::default().with("nodes", list(self.0.iter().map(node_object))).into()
    }

    fn table(&self) -> Option<(&'static [&'static str], Rows)> {
        Some((NODE_HEADINGS, node_rows(&self.0)))
    }
}

impl Show for RangeList {
    fn simple(&self, _: Style, out: &mut String) {
        *out += &text::columns(RANGE_HEADINGS, range_rows(&self.keyspaces, &self.nodes));
    }

    fn fields(&self, _: Style, out: &mut String) {
        write_all(self.keyspaces.iter().map(keyspace::object), out);
    }

    fn json(&self, _: Style) -> Json {
        Object::default().with("ranges", list(self.keyspaces.iter().map(keyspace::object))).into()
    }

    fn table(&self) -> Option<(&'static [&'static str], Rows)> {
        Some((RANGE_HEADINGS, range_rows(&self.keyspaces, &self.nodes)))
    }
}

impl RecoveryList {
    fn rows(&self) -> Rows {
        let name = |one: &Recovery| match one.range {
            0 => one.keyspace.clone(),
            id => format!("{} (range {id})", one.keyspace),
        };
        let row = |range: &Recovery| match range.node {
            0 => [&*name(range), "none is left", "-", "-"].map(str::to_owned).to_vec(),
            node => {
                let (revision, keys) = (range.revision.to_string(), range.keys.to_string());
                vec![name(range), name_of(&self.nodes, node), revision, keys]
            }
        };
        self.ranges.iter().map(row).collect()
    }

    fn objects(&self) -> impl Iterator<Item = Object> {
        self.ranges.iter().map(|range| {
            let object = Object::default()
                .with("keyspace", range.keyspace.as_str())
                .with_nonzero("range", range.range)
                .with("node", json::id(range.node));
            object.with("revision", range.revision).with("keys", range.keys)
        })
    }
}

impl Show for RecoveryList {
    fn simple(&self, _: Style, out: &mut String) {
        if !self.ranges.is_empty() {
            *out += &text::columns(RECOVERY_HEADINGS, self.rows());
        }
    }

    fn fields(&self, _: Style, out: &mut String) {
        write_all(self.objects(), out);
    }

    fn json(&self, _: Style) -> Json {
        Object::default().with("ranges", list(self.objects())).into()
    }

    fn table(&self) -> Option<(&'static [&'static str], Rows)> {
        Some((RECOVERY_HEADINGS, self.rows()))
    }
}

impl Overview {
    fn object(&self) -> Object {
        let cluster = &self.0;
        let keyspaces = |keyspaces: &[Keyspace]| list(keyspaces.iter().map(keyspace::object));
        let keys = |keys: &[RankedKey], amount| {
            let object = |one: &RankedKey| {
                let object = Object::default().with("keyspace", one.keyspace.as_str());
                // JSON has only text, so `key` is just a description of a key that is not UTF-8.
                let key = str::from_utf8(&one.key)
                    .map_or_else(|_| ::text::printable(&one.key), str::to_owned);
                object.with("key", key).with("key_base64", &one.key).with(amount, one.amount)
            };
            list(keys.iter().map(object))
        };
        Object::default()
            .with("nodes", list(cluster.nodes.iter().map(node_object)))
            .with("keyspaces", cluster.keyspaces)
            .with("moving", cluster.moving)
            .with("under_replicated", cluster.under_replicated)
            .with("troubled", cluster.troubled)
            .with("problems", list(cluster.problems.iter().map(status::problem_object)))
            .with("unconverged", keyspaces(&cluster.unconverged))
            .with("busiest", keyspaces(&cluster.busiest))
            .with("largest", keyspaces(&cluster.largest))
            .with("busiest_keys", keys(&cluster.busiest_keys, "calls_per_s"))
            .with("largest_keys", keys(&cluster.largest_keys, "value_bytes"))
    }
}

impl Show for Overview {
    fn simple(&self, _: Style, out: &mut String) {
        let NodeListResponse { nodes, keyspaces, moving, problems, .. } = &self.0;
        out.push_str(&format!(
            "nodes: {}  keyspaces: {keyspaces}  moving: {moving}  problems: {}\n\n",
            nodes.len(),
            problems.len()
        ));
        status::write_problems(&self.0, out);
        *out += &text::columns(NODE_HEADINGS, node_rows(nodes));
        let keys = |keys: &[RankedKey], amount: fn(u64) -> String| -> Rows {
            keys.iter()
                .map(|one| vec![one.keyspace.clone(), amount(one.amount), text::quoted(&one.key)])
                .collect()
        };
        let busiest_headings = [&RANGE_HEADINGS[..7], &["CORE THREAD"]].concat();
        let mut busiest = range_rows(&self.0.busiest, nodes);
        for (row, keyspace) in busiest.iter_mut().zip(&self.0.busiest) {
            row.truncate(7);
            row.push(shards::of_leader(keyspace, nodes));
        }
        let sections: [(&str, &[&str], Rows); 5] = [
            ("Moves and problems", RANGE_HEADINGS, range_rows(&self.0.unconverged, nodes)),
            ("Busiest keyspaces", &busiest_headings[..], busiest),
            ("Largest keyspaces", &RANGE_HEADINGS[..7], range_rows(&self.0.largest, nodes)),
            (
                "Busiest keys",
                &["KEYSPACE", "CALLS/S", "KEY"],
                keys(&self.0.busiest_keys, |rate| rate.to_string()),
            ),
            ("Largest keys", &["KEYSPACE", "SIZE", "KEY"], keys(&self.0.largest_keys, text::size)),
        ];
        for (title, headings, rows) in sections.into_iter().filter(|(.., rows)| !rows.is_empty()) {
            out.push_str(&format!("\n{title}\n{}", text::columns(headings, rows)));
        }
    }

    fn fields(&self, _: Style, out: &mut String) {
        self.object().write_fields(out);
    }

    fn json(&self, _: Style) -> Json {
        self.object().into()
    }
}
