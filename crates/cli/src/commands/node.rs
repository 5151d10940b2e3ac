//! `quorate node`: lists, adds, drains and removes nodes.

use std::time::{Duration, Instant};

use client::Client;
use proto::quoratepb as pb;

use super::Cluster;
use crate::exit::{Exit, Result};
use crate::print::node::NodeList;
use crate::print::{print, print_text, text};

/// How often a command that waits checks the cluster, and how often it prints its progress.
const POLL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// A command that waits gives up if it has seen no progress, or no response, for this time.
const STALL_MAX: Duration = Duration::from_secs(60);

/// How long the token of `node replace` is valid.
const REPLACE_TTL: Duration = Duration::from_secs(3600);

/// Manage nodes: the machines that store the replicas of keyspaces
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
Replicas and leaders move to a new node without further commands.

Examples:
  quorate node token
  quorate start --name d --join 10.0.0.1:2380 --token TOKEN \\
    --listen-peer-urls http://10.0.0.4:2380 --locality region=eu,zone=b
  quorate node list
  quorate node drain d          before a restart; afterwards: quorate node resume d
  quorate node decommission d")]
pub(crate) enum NodeCommand {
    /// List all nodes with their replicas, leaders and load
    List,
    /// Create a token with which nodes can join
    Token {
        /// How long the token is valid
        #[arg(long, value_name = "TIME", default_value = "24h", value_parser = text::parse_duration)]
        ttl: Duration,
        /// Delete all tokens instead
        #[arg(long, conflicts_with = "ttl")]
        revoke: bool,
    },
    /// Move all leaders away from a node, so that stopping it disturbs no client of other nodes
    Drain {
        /// Its name or id
        node: String,
    },
    /// Allow leaders on a drained node again
    Resume {
        /// Its name or id
        node: String,
    },
    /// Move all replicas away from a node, running or dead, and remove it. This cannot be undone
    Decommission {
        /// Its name or id
        node: String,
        /// Continue even if keyspaces will have fewer replicas afterwards
        #[arg(long)]
        force: bool,
    },
    /// Wait until a new node has joined, and then decommission an old one
    Replace {
        /// The name or id of the old node
        node: String,
    },
}

impl NodeCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If a request fails, or the cluster makes no progress.
    pub(crate) async fn run(self, Cluster { client, style }: &Cluster) -> Result<()> {
        match self {
            Self::List => print(&NodeList(list(client).await?.nodes), *style),
            Self::Token { revoke: true, .. } => {
                client.node_token(None).await?;
                print_text("All tokens are deleted\n")
            }
            Self::Token { ttl, .. } if ttl.as_secs() == 0 => {
                Err(Exit::bad_args("--ttl must be at least 1s"))
            }
            Self::Token { ttl, .. } => {
                print_text(&format!("{}\n", client.node_token(Some(ttl)).await?))
            }
            Self::Drain { node } => drain(client, &find(client, &node).await?).await,
            Self::Resume { node } => {
                let node = find(client, &node).await?;
                if node.duty == "leaving" {
                    return Err(Exit::failed(format!(
                        "node {} is being removed, which cannot be undone",
                        node.name
                    )));
                }
                client.node_drain(node.id, true).await?;
                print_text(&format!("Node {} receives leaders again\n", node.name))
            }
            Self::Decommission { node, force } => {
                decommission(client, &find(client, &node).await?, force).await
            }
            Self::Replace { node } => replace(client, &find(client, &node).await?).await,
        }
    }
}

pub(super) async fn list(client: &Client) -> client::Result<pb::NodeListResponse> {
    client.nodes(pb::NodeListRequest::default()).await
}

pub(super) fn find_in<'a>(nodes: &'a [pb::Node], name: &str) -> Result<&'a pb::Node> {
    let is_named = |node: &&pb::Node| node.name == name || format!("{:x}", node.id) == name;
    match nodes.iter().filter(is_named).collect::<Vec<_>>()[..] {
        [node] => Ok(node),
        [] => Err(Exit::bad_args(format!(
            "no node has the name or id {name:?}: see `quorate node list`"
        ))),
        _ => Err(Exit::bad_args(format!("several nodes have the name {name:?}: use the id"))),
    }
}

async fn find(client: &Client, name: &str) -> Result<pb::Node> {
    find_in(&list(client).await?.nodes, name).cloned()
}

/// Waits until `left` returns 0, and prints its progress. `what` names the things that it counts.
///
/// # Errors
/// If the count stays the same for long, while no replica moves.
pub(super) async fn wait_for(
    client: &Client,
    what: &str,
    left: impl Fn(&pb::NodeListResponse) -> u64,
) -> Result<()> {
    let (mut reported, mut progressed, mut before) = (Instant::now(), Instant::now(), None);
    loop {
        let cluster = list(client).await;
        let count = cluster.as_ref().ok().map(&left);
        if count == Some(0) {
            return Ok(());
        }
        if count.is_some_and(|count| before.replace(count) != Some(count))
            || cluster.as_ref().is_ok_and(|cluster| cluster.moving > 0)
        {
            progressed = Instant::now();
        }
        if progressed.elapsed() >= STALL_MAX {
            let count = left(&cluster?);
            return Err(Exit::failed(format!(
                "{what}: {count} remain. `quorate top` shows the reasons"
            )));
        }
        if let Some(count) = count.filter(|_| reported.elapsed() >= PROGRESS_INTERVAL) {
            eprintln!("{what}: {count}");
            reported = Instant::now();
        }
        tokio::time::sleep(POLL).await;
    }
}

/// A number of one node, or 0 if it was removed.
pub(super) fn of_node(
    cluster: &pb::NodeListResponse,
    id: u64,
    number: fn(&pb::Node) -> u64,
) -> u64 {
    cluster.nodes.iter().find(|node| node.id == id).map_or(0, number)
}

async fn drain(client: &Client, node: &pb::Node) -> Result<()> {
    let (name, cluster) = (&node.name, list(client).await?);
    if !cluster.nodes.iter().any(|other| other.id != node.id && is_available(other)) {
        return Err(Exit::failed(format!("no other node could take the leaders of {name}")));
    }
    if let Some(keyspace) =
        client.keyspaces().await?.iter().find(|keyspace| keyspace.voters == [node.id])
    {
        return Err(Exit::failed(format!(
            "{name} has the only replica of keyspace {}: give it more with `quorate keyspace update`",
            keyspace.name
        )));
    }
    client.node_drain(node.id, false).await?;
    // A node that is up but has not responded may have leaders.
    let leaders =
        |node: &pb::Node| node.leaders + u64::from(node.health == "up" && node.version.is_empty());
    wait_for(client, &format!("Leaders on {name}"), |cluster| of_node(cluster, node.id, leaders))
        .await?;
    print_text(&format!(
        "Node {name} has no leaders. `quorate node resume {name}` allows them again\n"
    ))
}

fn is_available(node: &pb::Node) -> bool {
    node.health == "up" && node.duty == "serving"
}

async fn decommission(client: &Client, node: &pb::Node, force: bool) -> Result<()> {
    let nodes = list(client).await?.nodes;
    // The number of other nodes that could have a replica, and the number that the keyspace needs.
    let places = |keyspace: &pb::Keyspace| {
        let pb::Rules { replicas, constraints, .. } = keyspace.rules.clone().unwrap_or_default();
        let rules = placement::Rules { replicas, constraints, ..placement::Rules::default() };
        let others = nodes.iter().filter(|other| other.id != node.id && is_available(other));
        (
            others.filter(|other| rules.allow(&other.locality)).count(),
            rules.target().min(keyspace.voters.len()),
        )
    };
    let mut keyspaces = client.keyspaces().await?;
    keyspaces.retain(|keyspace| keyspace.voters.contains(&node.id));
    if let Some(last) = keyspaces.iter().find(|one| one.voters.len() == 1 && places(one).0 == 0) {
        return Err(Exit::failed(format!(
            "no node can take the last replica of keyspace {}: add a node, or change the constraints",
            last.name
        )));
    }
    let lacks_successor =
        |keyspace: &&pb::Keyspace| matches!(places(keyspace), (found, needed) if found < needed);
    let short: Vec<&pb::Keyspace> = keyspaces.iter().filter(lacks_successor).collect();
    if let Some(first) = short.first().filter(|_| !force && node.duty != "leaving") {
        return Err(Exit::failed(format!(
            "no node can take the replicas of {} keyspaces, such as {}. Add a node first (`quorate node replace`), or \
             accept fewer replicas with --force",
            short.len(),
            first.name
        )));
    }
    super::replace::remove(client, node.id).await?;
    print_text(&format!("Node {} is removed\n", node.name))
}

async fn replace(client: &Client, old: &pb::Node) -> Result<()> {
    let before = list(client).await?.nodes;
    let member = before.iter().find(|node| node.id != old.id && node.health == "up").unwrap_or(old);
    let (token, urls) = (client.node_token(Some(REPLACE_TTL)).await?, member.peer_urls.join(","));
    let locality = if old.locality.is_empty() {
        String::new()
    } else {
        format!(" --locality {}", old.locality.join(","))
    };
    eprintln!(
        "Start the new node with its own name and URLs, an empty data directory, and these options:"
    );
    print_text(&format!("--join {urls} --token {token}{locality}\n"))?;
    let (began, is_new) =
        (Instant::now(), |node: &pb::Node| before.iter().all(|known| known.id != node.id));
    while !list(client)
        .await
        .is_ok_and(|cluster| cluster.nodes.iter().any(|node| is_new(node) && is_available(node)))
    {
        if began.elapsed() >= REPLACE_TTL {
            return Err(Exit::failed("no node has joined, and the token has expired"));
        }
        tokio::time::sleep(POLL).await;
    }
    eprintln!("A new node has joined. Moving the replicas of {}", old.name);
    decommission(client, old, false).await
}
