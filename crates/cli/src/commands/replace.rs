//! `member replace` and `repair`: a new member takes the place of one that is dead or damaged.
//!
//! A member that has lost its data has also lost its votes and promises, so it cannot continue under its old id. Both
//! commands therefore take these steps:
//!
//! 1. Remove the old member. This never reduces the number of failures that the cluster survives, because it is down anyway.
//! 2. Add the new member as a learner, so that the quorum does not depend on it yet.
//! 3. Promote it when it has the data.
//!
//! After an interruption, both commands can be repeated.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use ::node::{InitialState, Node, Stopped};
use client::{Client, Endpoint};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::MemberRemoveResponse;
use proto::quoratepb as quorate;

use super::{Global, node};
use crate::exit::{Exit, Result};
use crate::print::{print_text, text};
use crate::start::config::Defaults;
use crate::start::{Settings, StartConfig, full_node_config};

/// How long to repeat a change that the cluster refuses for now, for example because a member has only just connected.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Restore a damaged member from the other members
#[derive(Debug, Clone, clap::Args)]
#[command(
    args_override_self = true,
    after_help = "\
Stop the member first. Run this command on its machine, as the user who owns its data, and with the
settings of `quorate start`. --endpoints are the other members; a majority must be running.

The command moves the old data into a subdirectory of --data-dir, gives the member a new id, and
copies the data of the cluster. Then start the member as before.

Example:
  quorate repair --config-file /etc/quorate/quorate.yaml --endpoints 10.0.0.2:2379,10.0.0.3:2379"
)]
pub(crate) struct RepairArgs {
    #[command(flatten, next_help_heading = "Settings of the member")]
    settings: Box<Settings>,
}

/// Removes the member `old`, if any, and adds a learner with these URLs.
///
/// # Errors
/// If the cluster cannot accept the learner, or a request fails.
pub(super) async fn exchange(
    client: &Client,
    members: &[pb::Member],
    old: Option<u64>,
    urls: &[String],
) -> Result<pb::MemberAddResponse> {
    let urls = etcd::parse_urls(urls).map_err(Exit::bad_args)?;
    let mut others = members.iter().filter(|member| Some(member.id) != old);
    if let Some(other) = others.find(|other| other.peer_urls.iter().any(|url| urls.contains(url))) {
        let id = other.id;
        return Err(Exit::bad_args(format!("member {id:x} already uses one of these peer URLs")));
    }
    if let Some(id) = old {
        check_stopped(client, members, id).await?;
        let removed = patiently(async || remove(client, id).await).await;
        removed.map_err(|error| Exit::failed(format!("cannot remove member {id:x}: {error}")))?;
        eprintln!("Removed member {id:x}");
    }
    let added = patiently(async || client.member_add(urls.clone(), true).await).await;
    added.map_err(|error| {
        Exit::failed(format!(
            "cannot add the new member: {}. The cluster continues without it. Repeat this command when the cause \
             is fixed",
            Exit::from(error)
        ))
    })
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
    Ok(())
}

/// Repeats a membership change while the cluster is not ready for it.
async fn patiently<T, E: ToString>(
    change: impl AsyncFn() -> std::result::Result<T, E>,
) -> std::result::Result<T, E> {
    let began = Instant::now();
    loop {
        match change().await {
            Err(error) if is_early(&error) && began.elapsed() < CHANGE_TIMEOUT => {
                tokio::time::sleep(POLL).await;
            }
            outcome => return outcome,
        }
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
    let replicas = |cluster: &_| node::of_node(cluster, id, |node| node.replicas);
    node::wait_for(client, &format!("Replicas on member {id:x}"), replicas).await?;
    let list = client.members(true).await?;
    Ok(MemberRemoveResponse { header: list.header, members: list.members })
}

fn is_early(error: &impl ToString) -> bool {
    use etcd::Error::{KeyspaceWithoutQuorum, LearnerNotReady, MemberNotEnoughStarted, Unhealthy};
    let text = error.to_string();
    [KeyspaceWithoutQuorum, LearnerNotReady, MemberNotEnoughStarted, Unhealthy]
        .iter()
        .any(|early| text.contains(&early.to_string()))
}

/// Waits until a learner has started and caught up, and promotes it.
///
/// # Errors
/// If the member was removed meanwhile, or the user may not promote it.
pub(super) async fn promote(client: &Client, id: u64, progress: impl Fn() -> String) -> Result<()> {
    let mut reported = Instant::now();
    loop {
        let attempt = async {
            let members = client.members(true).await?.members;
            match members.iter().find(|member| member.id == id) {
                Some(member) if !member.is_learner => Ok(true),
                Some(member) if member.name.is_empty() => Ok(false),
                _ => client.member_promote(id).await.map(|_| true),
            }
        };
        match attempt.await {
            Ok(true) => return wait_for_keyspaces(client).await,
            Err(error @ client::Error::Rejected(_)) if !is_early(&error) => {
                return Err(error.into());
            }
            Ok(false) | Err(_) => tokio::time::sleep(POLL).await,
        }
        if reported.elapsed() >= PROGRESS_INTERVAL {
            eprintln!("{}", progress());
            reported = Instant::now();
        }
    }
}

/// Waits until all keyspaces have the replicas that a new voter makes possible. Before that, the loss of another member could
/// cost some of them their quorum.
///
/// # Errors
/// If the cluster makes no progress.
pub(super) async fn wait_for_keyspaces(client: &Client) -> Result<()> {
    match node::list(client).await {
        // A cluster of etcd, or of an earlier version, has no keyspaces.
        Err(error)
            if error.status().is_some_and(|status| status.code == client::Code::Unimplemented) =>
        {
            Ok(())
        }
        _ => {
            node::wait_for(client, "Keyspaces that lack a replica", |cluster| {
                cluster.under_replicated
            })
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
        check_owner(&config.data_dir)?;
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
        let old = identify(&node_config, &stopped, &list)?;
        let urls = &node_config.advertise_peer_urls;
        let added =
            runtime.block_on(exchange(&client, &list.members, old.map(|old| old.id), urls))?;
        let id = added.member.map_or(0, |member| member.id);
        let kept = stopped.set_aside().map_err(Exit::failed)?;

        let name =
            |m: &pb::Member| if m.id == id { config.name.clone() } else { format!("{:x}", m.id) };
        node_config.initial_cluster =
            added.members.iter().map(|m| (name(m), m.peer_urls.clone())).collect();
        node_config.initial_cluster.insert(config.name.clone(), urls.clone());
        (node_config.initial_state, node_config.force_new_cluster) =
            (InitialState::Existing, false);
        node_config.join_urls.clear();
        let node = Node::start(&node_config).map_err(Exit::failed)?;
        // A learner that has a name was one before. One without a name is left from an interrupted repair.
        let was_learner = old.is_some_and(|old| old.is_learner && !old.name.is_empty());
        let copied = runtime.block_on(copy(&client, &node, &config, was_learner));
        node.stop();
        copied?;
        let mut done =
            format!("Repaired {}, which is now member {id:x}. Start it as before.\n", config.name);
        for dir in kept {
            done += &format!(
                "Its old data is in {}. Delete it when you no longer need it.\n",
                dir.display()
            );
        }
        print_text(&done)
    }
}

/// Files of another user would prevent the next start.
fn check_owner(dir: &Path) -> Result<()> {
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
    list: &'a pb::MemberListResponse,
) -> Result<Option<&'a pb::Member>> {
    let cluster_id = list.header.unwrap_or_default().cluster_id;
    let owner = stopped.identity();
    if let Some(owner) = owner.filter(|owner| owner.cluster_id != cluster_id) {
        let own = owner.cluster_id;
        return Err(Exit::failed(format!(
            "the data belongs to cluster {own:x}, but --endpoints to {cluster_id:x}"
        )));
    }
    let urls = etcd::parse_urls(&config.advertise_peer_urls).map_err(Exit::bad_args)?;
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

/// Waits until the node has the data of the cluster, and gives it the vote back.
async fn copy(
    client: &Client,
    node: &Node,
    config: &StartConfig,
    stays_learner: bool,
) -> Result<()> {
    let handle = node.handle();
    let progress = || {
        let bytes = handle.state_bytes().map_or(0, |(bytes, _)| bytes);
        format!("Receiving the data: {} so far", text::size(bytes))
    };
    let received = async {
        let mut reported = Instant::now();
        let name = etcd::Publish {
            member_id: handle.member_id(),
            name: config.name.clone(),
            client_urls: Vec::new(),
            feature_level: etcd::FEATURE_LEVEL,
            locality: config.node.locality.clone(),
        };
        while handle.read_index().await.is_err() {
            if reported.elapsed() >= PROGRESS_INTERVAL {
                eprintln!("{}", progress());
                reported = Instant::now();
            }
            tokio::time::sleep(POLL).await;
        }
        while handle.execute(etcd::Request::Publish(name.clone())).await.is_err() {
            tokio::time::sleep(POLL).await;
        }
        if stays_learner { Ok(()) } else { promote(client, handle.member_id(), progress).await }
    };
    tokio::select! {
        outcome = received => outcome,
        ended = node.ended() => Err(Exit::failed(format!("the repair has failed: {ended:?}"))),
    }
}
