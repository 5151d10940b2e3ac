//! `quorate node`: lists, adds, drains and removes nodes.

use std::time::{Duration, Instant};

use ::text::shell;
use client::Client;
use proto::quorate::v1 as pb;

use super::Cluster;
use super::relocate::RelocateArgs;
use super::replace::{RepairArgs, ReplaceArgs};
use crate::exit::{Exit, Result};
use crate::print::json::{self, Json, Object};
use crate::print::node::NodeList;
use crate::print::{print, print_outcome, text};

/// How often a command that waits checks the cluster, and how often it prints its progress.
const POLL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// How long a command looks for a name that the list of nodes lacks, unless a running node has no name yet.
const NEW_NAME_DELAY_MAX: Duration = Duration::from_secs(2);

/// A command that waits gives up if it has seen no progress, or no response, for this time.
const STALL_MAX: Duration = Duration::from_secs(60);

/// How often `decommission` pauses for [`POLL`] and retries its request. As in etcd, a voter only counts for the
/// remaining quorum after it has been connected for 5 s.
const REMOVAL_PAUSES: u32 = 40;

/// How long the token of `node replace` is valid.
const REPLACE_TTL: Duration = Duration::from_secs(3600);

/// Manage nodes: the machines that store the replicas of keyspaces
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
Replicas and leaders move to a new node without further commands.

Examples:
  quorate node token
  quorate start --name d --join 10.0.0.1:2380 --join-token TOKEN \\
    --listen-peer-urls http://10.0.0.4:2380 --locality region=eu,zone=b
  quorate node list
  quorate node can-stop d       exits with 7 if a keyspace would lose its quorum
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
        /// Continue even if keyspaces would have no quorum without the node
        #[arg(long)]
        force: bool,
    },
    /// Check whether all keyspaces would keep their quorum if a node stopped now
    CanStop {
        /// Its name or id
        node: String,
    },
    /// Allow leaders on a drained node again, or cancel a decommission that is not complete
    Resume {
        /// Its name or id
        node: String,
    },
    /// Move all replicas away from a node, running or dead, and remove it. Until then, `node resume` cancels this
    Decommission {
        /// Its name or id
        node: String,
        /// Continue even if keyspaces will have fewer replicas afterwards
        #[arg(long)]
        force: bool,
    },
    /// Let a new node take the place of one that is dead, or that you want to retire
    Replace(ReplaceArgs),
    Repair(RepairArgs),
    Relocate(RelocateArgs),
}

impl NodeCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If a request fails, or the cluster makes no progress.
    pub(crate) async fn run(self, cluster: &Cluster) -> Result<()> {
        let Cluster { client, style } = cluster;
        match self {
            Self::List => print(&NodeList(list(client).await?.nodes), *style),
            Self::Token { revoke: true, .. } => {
                client.node_token(None).await?;
                let object = Object::default().with("token", Json::Null);
                print_outcome("All tokens are deleted\n".to_owned(), object, *style)
            }
            Self::Token { ttl, .. } if ttl.as_secs() == 0 => {
                Err(Exit::bad_args("--ttl must be at least 1s"))
            }
            Self::Token { ttl, .. } => {
                let token = client.node_token(Some(ttl)).await?;
                let text = format!("{token}\n");
                let object = Object::default().with("token", token).with("ttl_s", ttl.as_secs());
                print_outcome(text, object, *style)
            }
            Self::Drain { node, force } => drain(cluster, &find(client, &node).await?, force).await,
            Self::CanStop { node } => can_stop(cluster, &find(client, &node).await?).await,
            Self::Resume { node } => {
                let node = find(client, &node).await?;
                client.node_resume(node.id).await?;
                let stays = if node.duty == "leaving" { "stays, and " } else { "" };
                let text = format!("Node {} {stays}receives leaders again\n", node.name);
                print_outcome(text, object_of(&node).with("duty", "serving"), *style)
            }
            Self::Decommission { node, force } => {
                decommission(cluster, &find(client, &node).await?, force).await
            }
            Self::Replace(args) => args.run(cluster).await,
            Self::Repair(_) | Self::Relocate(_) => {
                unreachable!("the commands for a stopped node run without a runtime")
            }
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

/// Looks up a node. A node that has just joined is healthy before the catalog has its name, and the list comes from a replica
/// that may be behind. So a script that has waited for `/health` must not fail at the first list without the name.
async fn find(client: &Client, name: &str) -> Result<pb::Node> {
    let began = Instant::now();
    loop {
        let nodes = list(client).await?.nodes;
        let is_starting = |node: &pb::Node| node.name.is_empty() && node.health == "up";
        let wait_max = if nodes.iter().any(is_starting) {
            NEW_NAME_DELAY_MAX + client.config().request_timeout
        } else {
            NEW_NAME_DELAY_MAX
        };
        match find_in(&nodes, name) {
            Err(_) if began.elapsed() < wait_max => tokio::time::sleep(POLL).await,
            found => return found.cloned(),
        }
    }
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
                "{what}: {count} remain. `quorate status` shows the reasons"
            )));
        }
        if let Some(count) = count.filter(|_| reported.elapsed() >= PROGRESS_INTERVAL) {
            eprintln!("{what}: {count}");
            reported = Instant::now();
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns `number` of the node with this id, or 0 if the node was removed.
pub(super) fn of_node(
    cluster: &pb::NodeListResponse,
    id: u64,
    number: fn(&pb::Node) -> u64,
) -> u64 {
    cluster.nodes.iter().find(|node| node.id == id).map_or(0, number)
}

/// The beginning of the JSON of a command for one node.
fn object_of(node: &pb::Node) -> Object {
    Object::default().with("name", node.name.as_str()).with("id", json::id(node.id))
}

async fn can_stop(Cluster { client, style }: &Cluster, node: &pb::Node) -> Result<()> {
    let pb::NodeCanStopResponse { can_stop, reason } = client.node_can_stop(node.id).await?;
    let name = &node.name;
    let text = if can_stop {
        format!("Node {name} can stop\n")
    } else {
        format!("Node {name} cannot stop: {reason}\n")
    };
    print_outcome(text, object_of(node).with("can_stop", can_stop).with("reason", reason), *style)?;
    if can_stop { Ok(()) } else { Err(Exit::negative_result()) }
}

async fn drain(Cluster { client, style }: &Cluster, node: &pb::Node, force: bool) -> Result<()> {
    let name = &node.name;
    client.node_drain(node.id, force).await?;
    // A node that is up but has not responded may have leaders.
    let leaders =
        |node: &pb::Node| node.leaders + u64::from(node.health == "up" && node.version.is_empty());
    wait_for(client, &format!("Leaders on {name}"), |cluster| of_node(cluster, node.id, leaders))
        .await?;
    let word = shell::word(name);
    let text =
        format!("Node {name} has no leaders. `quorate node resume {word}` allows them again\n");
    print_outcome(text, object_of(node).with("duty", "draining"), *style)
}

fn is_available(node: &pb::Node) -> bool {
    node.health == "up" && node.duty == "serving"
}

async fn begin_removal(client: &Client, node: &pb::Node, force: bool) -> Result<()> {
    let mut config = client.config().clone();
    (config.backoff_first, config.backoff_max) = (POLL, POLL);
    // The client only pauses after it has tried each endpoint.
    let endpoints = u32::try_from(config.endpoints.len()).unwrap_or(u32::MAX);
    config.attempts_max = endpoints.saturating_add(REMOVAL_PAUSES);
    config.request_timeout += REMOVAL_PAUSES * POLL;
    match Client::new(config).node_decommission(node.id, force).await {
        Err(error) if error.is_retryable() => Err(Exit::failed(format!(
            "{error}. A majority of the voters must be connected without {}. First bring back or remove the nodes that \
             are down: see `quorate node list`",
            node.name
        ))),
        outcome => Ok(outcome?),
    }
}

async fn decommission(
    Cluster { client, style }: &Cluster,
    node: &pb::Node,
    force: bool,
) -> Result<()> {
    super::waiting("waiting for the voters", begin_removal(client, node, force)).await?;
    // The node that answers may not have applied the request yet.
    client.members(true).await?;
    let settings = client.placement(&pb::PlacementSettings::default()).await;
    if settings.is_ok_and(|settings| settings.is_paused == Some(true)) {
        eprintln!(
            "Placement is paused, so the replicas only move after `quorate cluster update --placement running`"
        );
    }
    wait_until_removed(client, node.id, &node.name).await?;
    let text = format!("Node {} is removed\n", node.name);
    print_outcome(text, object_of(node).with("duty", "removed"), *style)
}

/// Waits for a removal that has begun.
///
/// # Errors
/// If it makes no progress, or is cancelled.
pub(super) async fn wait_until_removed(client: &Client, id: u64, name: &str) -> Result<()> {
    let replicas = |node: &pb::Node| if node.duty == "leaving" { node.replicas } else { 0 };
    wait_for(client, &format!("Replicas on {name}"), |cluster| of_node(cluster, id, replicas))
        .await?;
    let leaves = |cluster: &_| of_node(cluster, id, |node| (node.duty == "leaving").into());
    wait_for(client, "Nodes that are leaving", leaves).await?;
    match client.members(true).await {
        Ok(list) if list.members.iter().any(|one| one.id == id) => {
            return Err(Exit::failed(format!("the removal of {name} was cancelled")));
        }
        Ok(_) => {}
        // A removed node that was the only endpoint no longer answers.
        Err(error) => eprintln!(
            "Warning: no endpoint confirms the removal ({error}). Run `quorate member list` at another node"
        ),
    }
    Ok(())
}

/// Waits until a new node has joined with a token, and decommissions the old one.
///
/// # Errors
/// If no node joins, or the decommission fails.
pub(super) async fn replace(cluster: &Cluster, old: &pb::Node) -> Result<()> {
    let Cluster { client, style } = cluster;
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
    let words = member.peer_urls.iter().map(shell::word).collect::<Vec<_>>().join(",");
    let text = format!("--join {words} --join-token {token}{locality}\n");
    let object = Object::default()
        .with("join", urls)
        .with("join_token", token)
        .with("locality", old.locality.join(","));
    print_outcome(text, object, *style)?;
    let name = &old.name;
    let word = shell::word(name);
    eprintln!(
        "If it has the address of {name}, interrupt this command, and run `quorate node replace {word} --name {word}`"
    );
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
    if client.members(true).await?.members.iter().all(|member| member.id != old.id) {
        eprintln!("A new node has joined, and {name} was removed meanwhile");
        return Ok(());
    }
    eprintln!("A new node has joined. Moving the replicas of {name}");
    decommission(cluster, old, false).await
}
