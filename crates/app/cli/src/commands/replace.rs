//! `node replace` and `node repair`: a new member takes the place of one that is dead or corrupt.
//!
//! A member that has lost its data has also lost its votes and promises, so it cannot continue under its old id. Both
//! commands therefore begin a job, in which the cluster takes these steps:
//!
//! 1. Remove the old member. This never reduces the number of failures that the cluster survives, because it is down anyway.
//! 2. Add the new member as a learner, so that the quorum does not depend on it yet.
//! 3. Promote it when it has the data.
//!
//! In a cluster that grows with tokens, the new node joins with a token instead, and the old one is decommissioned afterwards.
//!
//! After an interruption, both commands can be retried.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use ::node::{InitialState, Node, Stopped};
use client::{Client, Endpoint};
use daemon::{Defaults, Settings, StartConfig, full_node_config};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::MemberRemoveResponse;
use proto::quorate::v1 as quorate;

use super::member::{initial_cluster, start_hint};
use super::{Cluster, Global, job, node};
use crate::exit::{Exit, Result};
use crate::print::json::{self, Object};
use crate::print::print_outcome;

/// How long a command waits until the other nodes miss a member that was just stopped.
const NOTICED_WITHIN: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
The command prints the settings for the new node, and waits until that has the data.

If nodes have joined this cluster with a token, the new one gets a token, too, and needs another
address. The old one may still run. Otherwise, and with any of the options, it must be stopped: the
cluster removes it at once, adds a learner, and promotes the learner when you have started it.

Examples:
  quorate node replace c
  quorate node replace c --name c    the new machine has the name and the address of c
  quorate node replace c --name d --peer-urls http://10.0.0.4:2380")]
pub(crate) struct ReplaceArgs {
    /// Name of the old node, or its id in hexadecimal
    old: String,
    /// URLs at which the other nodes will reach the new one [default: those of the old node]
    #[arg(long, value_name = "URL,...", value_delimiter = ',')]
    peer_urls: Vec<String>,
    /// Name of the new node [default: that of the old node]
    #[arg(long)]
    name: Option<String>,
    /// Return after the learner was added; promote it later with `member promote`
    #[arg(long)]
    no_wait: bool,
}

impl ReplaceArgs {
    /// Runs the command. Only the settings for the new node go to stdout.
    ///
    /// # Errors
    /// If the arguments are invalid, or a request fails.
    pub(super) async fn run(self, cluster: &Cluster) -> Result<()> {
        let Cluster { client, style } = cluster;
        let members = client.members(true).await?.members;
        let named = |one: &&pb::Member| one.name == self.old || format!("{:x}", one.id) == self.old;
        let [old] = members.iter().filter(named).collect::<Vec<_>>()[..] else {
            return Err(Exit::bad_args(format!(
                "not exactly one node has the name or id {:?}: see `quorate node list`. If it was already removed, use \
                 `quorate node token` or `quorate member add --learner`",
                self.old
            )));
        };
        let nodes = match node::list(client).await {
            Err(error) if is_unimplemented(&error) => Vec::new(),
            list => list?.nodes,
        };
        let node = nodes.iter().find(|node| node.id == old.id);
        let has_options = self.name.is_some() || !self.peer_urls.is_empty() || self.no_wait;
        if let Some(old) = node.filter(|_| !has_options && nodes.iter().any(|node| node.has_joined))
        {
            return node::replace(cluster, old).await;
        }

        let name = self.name.unwrap_or_else(|| old.name.clone());
        if name.is_empty() {
            return Err(Exit::bad_args(
                "this member has never started, so it has no name: pass --name",
            ));
        }
        if members.iter().any(|member| member.name == name && member.id != old.id) {
            return Err(Exit::bad_args(format!("another member has the name {name:?}")));
        }
        let urls = if self.peer_urls.is_empty() { &old.peer_urls } else { &self.peer_urls };
        let Exchange { job, added } =
            exchange(client, &members, Some(old.id), urls, self.no_wait).await?;
        let id = added.member.as_ref().map_or(0, |member| member.id);
        eprintln!(
            "Added member {id:x} as a learner. Start it with an empty data directory and these settings. In a configuration file, ETCD_INITIAL_CLUSTER \
             is `initial-cluster`, and so on:"
        );
        let locality = node.map(|node| node.locality.join(",")).unwrap_or_default();
        let mut text = start_hint(&name, &added);
        if !locality.is_empty() {
            text += &format!("QUORATE_LOCALITY=\"{locality}\"\n");
        }
        let object = Object::default()
            .with("id", json::id(id))
            .with("initial_cluster", initial_cluster(&name, &added))
            .with("initial_advertise_peer_urls", urls.join(","))
            .with("initial_cluster_state", "existing")
            .with("name", name)
            .with("locality", locality);
        print_outcome(text, object, *style)?;
        if self.no_wait {
            eprintln!("When it is running, run `quorate member promote {id:x}`");
            return Ok(());
        }
        job::wait(client, job, |_| false).await?;
        eprintln!("Member {id:x} has caught up and votes now");
        Ok(())
    }
}

/// Restore a stopped node whose data is corrupt from the other nodes
#[derive(Debug, Clone, clap::Args)]
#[command(
    args_override_self = true,
    after_help = "\
Stop the member first. Run this command on its machine, as the user who owns its data, and with the
settings of `quorate start`. --endpoints are the other members; a majority must be running.

The command moves the old data into a subdirectory of --data-dir, gives the member a new id, and
copies the data of the cluster. Then start the member as before.

Example:
  quorate node repair --config-file /etc/quorate/quorate.yaml \\
    --endpoints 10.0.0.2:2379,10.0.0.3:2379"
)]
pub(crate) struct RepairArgs {
    #[command(flatten)]
    settings: Box<Settings>,
}

/// A replacement whose new member was added.
struct Exchange {
    job: u64,
    added: pb::MemberAddResponse,
}

/// Begins the job that replaces the member `old`, if any, and waits until it has added a learner with these URLs.
///
/// # Errors
/// If the cluster cannot accept the learner, or a request fails.
async fn exchange(
    client: &Client,
    members: &[pb::Member],
    old: Option<u64>,
    urls: &[String],
    stays_learner: bool,
) -> Result<Exchange> {
    let urls = keyspace::parse_urls(urls).map_err(Exit::bad_args)?;
    let mut others = members.iter().filter(|member| Some(member.id) != old);
    if let Some(other) = others.find(|other| other.peer_urls.iter().any(|url| urls.contains(url))) {
        let id = other.id;
        return Err(Exit::bad_args(format!("member {id:x} already uses one of these peer URLs")));
    }
    if let Some(id) = old {
        check_stopped(client, members, id).await?;
    }
    let request = quorate::ReplaceRequest { old: old.unwrap_or(0), peer_urls: urls, stays_learner };
    let job = match client.replace(&request).await {
        Err(error) if is_unimplemented(&error) => {
            return Err(Exit::failed(
                "this cluster has no jobs. Use `member remove`, `member add --learner` and `member promote`",
            ));
        }
        begun => begun?.id,
    };
    let new = job::wait(client, job, |job| job.node != 0).await?.node;
    if let Some(id) = old {
        eprintln!("Removed member {id:x}");
    }
    let pb::MemberListResponse { header, members } = client.members(true).await?;
    let member = members.iter().find(|member| member.id == new).cloned();
    if member.is_none() {
        return Err(Exit::failed(format!("the new member {new:x} was removed")));
    }
    Ok(Exchange { job, added: pb::MemberAddResponse { header, member, members } })
}

/// Fails if the member responds. A mistake in a name must not remove a healthy member.
async fn check_stopped(client: &Client, members: &[pb::Member], id: u64) -> Result<()> {
    let urls =
        members.iter().filter(|member| member.id == id).flat_map(|member| &member.client_urls);
    for endpoint in urls.filter_map(|url| Endpoint::parse(url).ok()) {
        let status = client.only(&endpoint).status().await;
        if status.is_ok_and(|status| status.header.is_some_and(|header| header.member_id == id)) {
            return Err(Exit::failed(format!(
                "member {id:x} is running at {endpoint}: stop it first"
            )));
        }
    }
    // Its client URLs may be unreachable from here, so its peers must miss it, too. They need a moment to notice a stop.
    let began = Instant::now();
    loop {
        let nodes = match node::list(client).await {
            Err(error) if is_unimplemented(&error) => return Ok(()),
            cluster => cluster?.nodes,
        };
        if !nodes.iter().any(|node| node.id == id && node.health == "up") {
            return Ok(());
        }
        if began.elapsed() > NOTICED_WITHIN {
            return Err(Exit::failed(format!(
                "the other nodes still hear member {id:x}: stop it first"
            )));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Removes a member. Moving its replicas away can take longer than a request may. Then the cluster completes the removal
/// by itself, and this function waits for that.
///
/// # Errors
/// If the cluster refuses the removal, or makes no progress.
pub(super) async fn remove(client: &Client, id: u64) -> Result<MemberRemoveResponse> {
    let error = match client.member_remove(id).await {
        Err(error @ client::Error::Unknown(_)) => error,
        outcome => return Ok(outcome?),
    };
    let stays = |node: &quorate::Node| node.id == id && node.duty != "leaving";
    if !node::list(client).await.is_ok_and(|cluster| !cluster.nodes.iter().any(stays)) {
        return Err(error.into());
    }
    node::wait_until_removed(client, id, &format!("member {id:x}")).await?;
    let list = client.members(true).await?;
    Ok(MemberRemoveResponse { header: list.header, members: list.members })
}

fn is_unimplemented(error: &client::Error) -> bool {
    error.status().is_some_and(|status| status.code == client::Code::Unimplemented)
}

/// Waits until all keyspaces have the replicas that a new voter makes possible. Before that, the loss of another member could
/// cost some of them their quorum.
///
/// # Errors
/// If the cluster makes no progress.
pub(super) async fn wait_for_keyspaces(client: &Client) -> Result<()> {
    match node::list(client).await {
        // A cluster of etcd has no keyspaces.
        Err(error) if is_unimplemented(&error) => Ok(()),
        _ => {
            node::wait_for(client, "Ranges that lack a replica", |cluster| cluster.under_replicated)
                .await
        }
    }
}

impl RepairArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If the member is running, does not belong to the cluster, or the cluster has no quorum. Nothing has changed then.
    pub(crate) fn run(self, global: &Global) -> Result<()> {
        let config = self.settings.check(Defaults::Quorate)?;
        check_owner(config.data_dir())?;
        let mut node_config = full_node_config(&config)?;
        let stopped = Stopped::open(&node_config).map_err(|error| {
            Exit::failed(format!("{error}. If the member is running, stop it before the repair"))
        })?;
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Exit::io)?;
        let client = Client::new(global.config()?);
        let list = runtime.block_on(client.members(true)).map_err(|error| {
            let error = Exit::from(error);
            Exit::failed(format!(
                "{error}. A majority of the other members must be running at --endpoints"
            ))
        })?;
        let cluster_id = runtime.block_on(super::node::list(&client))?.cluster_id;
        runtime.block_on(super::upgrade::require_own_release(&client))?;
        let old = identify(&node_config, &stopped, cluster_id, &list)?;
        let urls = &node_config.advertise_peer_urls;
        // A learner with a name was a learner before the repair. A learner without a name is left from an interrupted repair.
        let was_learner = old.is_some_and(|old| old.is_learner && !old.name.is_empty());
        let begun = exchange(&client, &list.members, old.map(|old| old.id), urls, was_learner);
        let Exchange { job, added } = runtime.block_on(begun)?;
        let id = added.member.map_or(0, |member| member.id);
        let kept = stopped.set_aside().map_err(Exit::failed)?;

        let name = |m: &pb::Member| {
            if m.id == id { config.name().to_owned() } else { format!("{:x}", m.id) }
        };
        node_config.initial_cluster =
            added.members.iter().map(|m| (name(m), m.peer_urls.clone())).collect();
        node_config.initial_cluster.insert(config.name().to_owned(), urls.clone());
        node_config.initial_state = InitialState::Existing;
        node_config.join_urls.clear();
        let node = Node::start(&node_config).map_err(Exit::failed)?;
        let copied = runtime.block_on(copy(&client, &node, &config, job));
        node.stop();
        copied?;
        let mut done = format!(
            "Repaired {}, which is now member {id:x}. Start it as before.\n",
            config.name()
        );
        let object = Object::default()
            .with("name", config.name())
            .with("id", json::id(id))
            .with("old_data", json::list(kept.iter().map(|dir| dir.display().to_string())));
        for dir in kept {
            done += &format!(
                "Its old data is in {}. Delete it when you no longer need it.\n",
                dir.display()
            );
        }
        print_outcome(done, object, global.style())
    }
}

/// Files of another user would prevent the next start.
pub(super) fn check_owner(dir: &Path) -> Result<()> {
    let metadata = std::fs::metadata(dir).map_err(|error| {
        Exit::failed(format!(
            "--data-dir {}: {error}. On a new disk, create it first",
            dir.display()
        ))
    })?;
    match metadata.uid() {
        owner if owner == rustix::process::geteuid().as_raw() => Ok(()),
        owner => Err(Exit::failed(format!(
            "{} belongs to another user: run this command with `sudo -u '#{owner}'`",
            dir.display()
        ))),
    }
}

/// Finds the member that these settings and this data belong to. `None` if it was already removed.
fn identify<'a>(
    config: &::node::Config,
    stopped: &Stopped,
    cluster_id: u64,
    list: &'a pb::MemberListResponse,
) -> Result<Option<&'a pb::Member>> {
    let owner = stopped.identity();
    if let Some(owner) = owner.filter(|owner| owner.cluster_id != cluster_id) {
        let own = owner.cluster_id;
        return Err(Exit::failed(format!(
            "the data belongs to cluster {own:x}, but --endpoints to {cluster_id:x}"
        )));
    }
    let urls = keyspace::parse_urls(&config.advertise_peer_urls).map_err(Exit::bad_args)?;
    let by_urls = list.members.iter().find(|member| member.peer_urls == urls);
    let by_id = list.members.iter().find(|m| owner.is_some_and(|owner| owner.member_id == m.id));
    match (by_urls, by_id) {
        (Some(member), Some(same)) if member.id == same.id => Ok(Some(member)),
        (Some(member), None) if member.name.is_empty() || member.name == config.name => {
            Ok(Some(member))
        }
        (None, None) if owner.is_some() => Ok(None),
        _ => Err(Exit::failed(format!(
            "no member of the cluster has the name {}, the peer URLs {} and this data. Pass the same settings as to \
             `quorate start`, and compare them with `quorate member list`",
            config.name,
            urls.join(",")
        ))),
    }
}

/// Runs the node until it has the data of the cluster, and the job has ended.
async fn copy(client: &Client, node: &Node, config: &StartConfig, job: u64) -> Result<()> {
    let handle = node.handle();
    let description = catalog::Publish {
        node: handle.member_id(),
        name: config.name().to_owned(),
        client_urls: Vec::new(),
        peer_urls: Vec::new(),
        versions: None,
        locality: config.locality().to_vec(),
    };
    let published = async { handle.publish(description).await.map_err(Exit::failed) };
    let received =
        async { tokio::try_join!(published, job::wait(client, job, |_| false)).map(drop) };
    tokio::select! {
        outcome = received => outcome,
        ended = node.ended() => Err(Exit::failed(format!("the repair has failed: {ended:?}"))),
    }
}
