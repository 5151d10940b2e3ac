//! Formats the shards of nodes.

use catalog::KeyspaceId;
use node::ShardCount;
use proto::quorate::v1::{CoreThreadLoad, Keyspace, Node};

use super::json::{Json, Object, list};
use super::text;

/// One row for each node that has reported, and one column for each shard. Empty if no node has.
pub(super) fn table(nodes: &[Node]) -> String {
    let count = nodes.iter().map(|node| node.core_threads.len()).max().unwrap_or(0);
    if count == 0 {
        return String::new();
    }
    let mut headings = vec!["NODE".to_owned(), "THREAD 0".to_owned()];
    headings.extend((1..count).map(|shard| shard.to_string()));
    let mut rows = Vec::new();
    for node in nodes.iter().filter(|node| !node.core_threads.is_empty()) {
        let mut row = vec![node.name.clone()];
        row.extend(node.core_threads.iter().map(cell));
        row.resize(headings.len(), String::new());
        rows.push(row);
    }
    let headings: Vec<&str> = headings.iter().map(String::as_str).collect();
    format!("Load of the core threads:\n{}", text::columns(&headings, rows))
}

fn cell(load: &CoreThreadLoad) -> String {
    if load.is_stalled { "STALLED".to_owned() } else { format!("{}%", load.busy_percent) }
}

pub(super) fn loads_json(node: &Node) -> Json {
    list((0_u32..).zip(&node.core_threads).map(|(shard, load)| {
        Object::default()
            .with("core_thread", shard)
            .with("busy_percent", load.busy_percent)
            .with("queued_events", load.queued_events)
            .with("replicas", load.replicas)
            .with("leaders", load.leaders)
            .with("is_stalled", load.is_stalled)
    }))
}

/// The name of each node that has a replica of the keyspace and has reported, and the shard with this replica.
fn homes<'a>(keyspace: &Keyspace, nodes: &'a [Node]) -> Vec<(&'a str, u64)> {
    let mut homes = Vec::new();
    for node in nodes {
        let has_replica =
            keyspace.voters.contains(&node.id) || keyspace.learners.contains(&node.id);
        if has_replica && let Some(count) = ShardCount::new(node.core_threads.len()) {
            homes.push((node.name.as_str(), count.of(KeyspaceId(keyspace.id)).0 as u64));
        }
    }
    homes
}

/// The shard of a keyspace on the node of its leader. Empty if that node has not reported.
pub(super) fn of_leader(keyspace: &Keyspace, nodes: &[Node]) -> String {
    let leader = nodes.iter().find(|node| node.id == keyspace.leader);
    let count = leader.and_then(|node| ShardCount::new(node.core_threads.len()));
    count.map(|count| count.of(KeyspaceId(keyspace.id)).0.to_string()).unwrap_or_default()
}

/// For example `0 on a, 3 on b`.
pub(super) fn homes_text(keyspace: &Keyspace, nodes: &[Node]) -> String {
    let homes = homes(keyspace, nodes).into_iter();
    let text =
        homes.map(|(node, shard)| format!("{shard} on {node}")).collect::<Vec<_>>().join(", ");
    if keyspace.data_ranges > 0 && !text.is_empty() {
        format!("{text} for the sequencer; the data ranges take all core threads in turn")
    } else {
        text
    }
}

pub(super) fn homes_json(keyspace: &Keyspace, nodes: &[Node]) -> Json {
    let homes = homes(keyspace, nodes).into_iter();
    list(homes.map(|(node, shard)| Object::default().with("node", node).with("core_thread", shard)))
}
