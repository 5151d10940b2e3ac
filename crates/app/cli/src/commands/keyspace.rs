//! `quorate keyspace`: creates, lists, changes, copies, imports and deletes keyspaces.

use std::path::Path;
use std::time::{Duration, Instant};

use client::Client;
use client::keyspaces::Freshness;
use proto::quorate::v1 as pb;
use tokio::task::JoinSet;

use super::confirm::Confirmation;
use super::rules::{RuleArgs, RuleCommand};
use super::{Cluster, job, restore, waiting};
use crate::exit::{Exit, Result};
use crate::print::json::{Object, list};
use crate::print::keyspace::{KeyspaceDetails, KeyspaceList};
use crate::print::status::warn_if_outdated;
use crate::print::text::parse_size;
use crate::print::{Format, Style, print, print_outcome, print_text, text};

const ROOT_PASSWORD_VARIABLE: &str = "QUORATE_ROOT_PASSWORD";

/// The number of keyspaces that one command creates or deletes at the same time.
const CALLS_AT_ONCE: usize = 128;

/// How often a long command prints its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// How long, and how often, `retry` checks whether the replicas work.
const RETRY_PATIENCE: Duration = Duration::from_secs(120);
const RETRY_POLL: Duration = Duration::from_millis(500);
/// A follower has caught up if it lacks at most this many entries.
const RETRY_LAG_MAX: u64 = 100;

/// The number of chunks of an import that wait for the connection. Each has up to 256 KiB.
const CHUNKS_QUEUE_LEN: usize = 8;

/// Manage keyspaces: many isolated etcds in one cluster
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
Each keyspace has its own keys, revisions, leases, watches, users and quota. The keyspace default
always exists. If it has authentication, these commands need its role root.

Examples:
  quorate keyspace create team-a --quota 2GiB --rate-limit 1000
  quorate --keyspace team-a put colour red
  quorate keyspace create bank --replicas 5 --survive region --prefer-leader region=eu
  quorate keyspace create big --split-at g,n,t
  quorate keyspace create growing --split always --range-bytes 64MiB
  quorate keyspace list

Other clients select a keyspace by its --port, or by a host name: see --keyspace-domain in
`quorate start --help`. `quorate backup restore` creates a keyspace from a snapshot of any etcd.")]
pub(crate) enum KeyspaceCommand {
    /// Create empty keyspaces
    Create {
        /// 1 to 63 lowercase letters, digits and inner hyphens
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        args: CreateArgs,
    },
    /// List all keyspaces
    List,
    /// Show a keyspace with its replicas
    Show {
        /// The name of the keyspace
        name: String,
    },
    /// Change the limits of a keyspace, or where its replicas are. Other settings remain; an empty value removes a rule
    Update {
        /// The name of the keyspace
        name: String,
        #[command(flatten)]
        settings: SettingArgs,
        #[command(flatten)]
        rules: RuleArgs,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    #[command(subcommand)]
    Rule(RuleCommand),
    /// Create a keyspace with the keys, history, leases, users, roles and rules of another one
    Copy {
        /// The existing keyspace. Writes to it during the copy are not copied
        from: String,
        /// The new keyspace
        to: String,
        #[command(flatten)]
        args: CreateArgs,
    },
    #[command(flatten)]
    Follow(super::follow::FollowCommand),
    #[command(flatten)]
    Tenant(super::tenant::TenantCommand),
    /// Start again what the cluster has paused: quarantined replicas, a job, or service discovery
    ///
    /// They have crashed or stalled nodes twice, or a restore has exceeded its quota. Remove the cause first, for example with more memory,
    /// a newer version or a higher quota. Otherwise the same happens again.
    Retry {
        /// The name of the keyspace
        name: String,
    },
    /// Delete keyspaces with all their data. Using their names again needs --reuse-name
    Delete {
        /// The names of the keyspaces
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

/// The options for a new keyspace.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    pub(super) design: DesignArgs,
    /// Allow a keyspace without authentication, although default has it. Anyone who can connect can use it
    #[arg(long, conflicts_with = "root_password")]
    pub(super) anonymous: bool,
    /// Allow the name of a deleted keyspace. Its certificates and ports give access to the new one, so revoke them first
    /// if the owner changes. Its clients must connect again
    #[arg(long)]
    pub(super) reuse_name: bool,
    /// Raise the revision by this number and compact the history, so that the clients of an earlier keyspace list again and miss no
    /// write [default: a revision from the clock if this cluster has had a keyspace with the name; otherwise 0]
    #[arg(long, value_name = "N", hide_short_help = true)]
    pub(super) bump_revision: Option<u64>,
}

/// What a backup says about its keyspaces, and a user must say about any other new keyspace.
#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
pub(crate) struct DesignArgs {
    #[command(flatten)]
    settings: SettingArgs,
    /// Begin with authentication enabled, and with this password for the keyspace's user root
    #[arg(long, value_name = "TEXT", env = ROOT_PASSWORD_VARIABLE, hide_env_values = true)]
    root_password: Option<String>,
    /// Divide the keys into ranges that can be on different nodes. Each of these keys begins a range. Write a comma as
    /// \x2c, a backslash as \x5c, and any other byte in the same way [default: one range]
    #[arg(long, value_name = "KEY,...", value_delimiter = ',', value_parser = parse_boundary)]
    split_at: Vec<bytes::Bytes>,
    #[command(flatten)]
    rules: RuleArgs,
}

impl DesignArgs {
    /// Whether the command line has one of these options.
    pub(super) fn is_given(&self) -> bool {
        let root_password =
            std::env::var(ROOT_PASSWORD_VARIABLE).ok().filter(|text| !text.is_empty());
        *self != Self { root_password, ..Self::default() }
    }
}

/// The options for the settings of a new or an existing keyspace.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args)]
pub(crate) struct SettingArgs {
    /// The size from which writes are refused, such as 2GiB, or none [default for a new keyspace: that of `quorate cluster
    /// show`, and at least twice the size of a copy or a restore]
    #[arg(long, value_name = "SIZE", value_parser = parse_quota)]
    quota: Option<u64>,
    /// The calls per second that each replica serves; 0 removes the limit. Further calls wait. Each 4 KiB count as one more call
    /// [default for a new keyspace: no limit]
    #[arg(long, value_name = "N")]
    rate_limit: Option<u32>,
    /// A port on which every node serves only this keyspace, on the hosts of its --listen-client-urls; 0 closes it, but open
    /// connections continue [default for a new keyspace: none]
    #[arg(long, value_name = "N")]
    port: Option<u16>,
    /// The URLs that `member list` shows to clients that use its port or host name, such as that of a load balancer; an empty value
    /// shows the address of each node [default for a new keyspace: empty]
    #[arg(long, value_name = "URL,...", value_parser = parse_client_urls, hide_short_help = true)]
    advertise_client_urls: Option<String>,
    /// Accept client certificates that name no keyspace. The common name of any such certificate is then a user here, even if it was
    /// issued for another tenant [default for a new keyspace: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_short_help = true)]
    accept_unscoped_certificates: Option<bool>,
    /// When ranges split and merge by themselves [default for a new keyspace: on-demand]
    #[arg(long, value_name = "WHEN")]
    split: Option<SplitMode>,
    /// The size from which a range splits, with its history; at least 64KiB [default for a new keyspace: 512MiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    range_bytes: Option<u64>,
    /// Let the nodes with --listen-dns tell everyone the addresses of its services; DNS has no login [default for a new keyspace: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    publish_dns: Option<bool>,
    /// The networks or addresses that the nodes may contact for the health checks of its services, such as 10.0.0.0/8; an empty
    /// value allows none [default for a new keyspace: none]
    #[arg(long, value_name = "CIDR,...", hide_short_help = true)]
    check_networks: Option<String>,
    /// Let all clients of Consul act for one node, as if they shared an agent. An instance then keeps its identity when its address
    /// changes [default for a new keyspace: false, or as in the original of a copy or a backup]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_short_help = true)]
    shared_consul_node: Option<bool>,
    /// Make reads and restores at one time consistent across all keyspaces with this option. Each write then takes at least twice
    /// the clock error in `quorate status --all` [default for a new keyspace: false, or as in the original of a copy or a backup]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_short_help = true)]
    commit_wait: Option<bool>,
    /// The history that it keeps: a time such as 1h; a number of revisions such as 1000rev; off, which keeps all; or default, which
    /// follows the cluster [default for a new keyspace: default, or as in the original of a copy or a backup]
    #[arg(long, value_name = "KEEP", value_parser = parse_auto_compaction)]
    auto_compaction: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum SplitMode {
    /// Only `quorate range split` and the rules for prefixes add boundaries
    Never = pb::SplitMode::Never as isize,
    /// Keep one range until it saturates its node or fills a quarter of a disk, and there are twice as many nodes as replicas.
    /// The keyspace default also keeps it while it has a replica on each member
    OnDemand = pb::SplitMode::OnDemand as isize,
    /// Split by size and by load. Each write then needs a second commit. The keyspace default no longer gets a replica on each member
    Always = pb::SplitMode::Always as isize,
}

impl SettingArgs {
    fn message(&self) -> pb::KeyspaceSettings {
        pb::KeyspaceSettings {
            quota_bytes: self.quota,
            rate_limit: self.rate_limit,
            port: self.port.map(u32::from),
            split: self.split.map(|mode| mode as i32),
            range_bytes: self.range_bytes,
            has_high_priority: None,
            publish_dns: self.publish_dns,
            check_networks: self.check_networks.clone(),
            commit_wait: self.commit_wait,
            shared_consul_node: self.shared_consul_node,
            auto_compaction: self.auto_compaction.clone(),
            accept_unscoped_certificates: self.accept_unscoped_certificates,
            advertise_client_urls: self.advertise_client_urls.clone(),
        }
    }
}

impl CreateArgs {
    pub(super) async fn request(
        &self,
        client: &Client,
        name: String,
        copy_of: Option<String>,
    ) -> Result<pb::KeyspaceCreateRequest> {
        let DesignArgs { settings, root_password, split_at, rules } = &self.design;
        // An empty option comes from a script that has lost its password.
        if root_password.as_deref() == Some("") {
            return Err(Exit::bad_args(
                "--root-password is empty: give a password, or leave the option out",
            ));
        }
        let root_password = root_password.clone().unwrap_or_default();
        let rules = rules.apply(client, copy_of.as_deref()).await?;
        let copy_of = copy_of.unwrap_or_default();
        Ok(pb::KeyspaceCreateRequest {
            origin: 0,
            settings: Some(settings.message()),
            automatic_boundaries: Vec::new(),
            split_at: split_at.clone(),
            prefix_rules: Vec::new(),
            name,
            bump_revision: self.bump_revision,
            had_clients: false,
            copy_of,
            root_password,
            anonymous: self.anonymous,
            rules,
            reuse_name: self.reuse_name,
        })
    }
}

impl KeyspaceCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If a request fails. With several names, the keyspaces of some may have changed.
    pub(crate) async fn run(self, cluster: &Cluster) -> Result<()> {
        let Cluster { client, style } = cluster;
        let (verb, keyspaces) = match self {
            Self::Follow(command) => return command.run(cluster).await,
            Self::Tenant(command) => return command.run(cluster).await,
            Self::List => {
                let keyspaces = known(client, *style).await?;
                // JSON has ids, so scripts do not wait for the nodes.
                let nodes = match style.format {
                    Format::Simple | Format::Table => super::node::list(client).await?.nodes,
                    _ => Vec::new(),
                };
                return print(&KeyspaceList { keyspaces, nodes }, *style);
            }
            Self::Show { name } => {
                let keyspace = client.keyspace_with(&name, Freshness::MayBeOutdated).await?;
                warn_if_outdated(std::slice::from_ref(&keyspace), *style);
                let nodes = super::node::list(client).await?.nodes;
                return print(&KeyspaceDetails { keyspace, nodes }, *style);
            }
            Self::Delete { names, confirmation } => {
                return delete(cluster, names, confirmation).await;
            }
            Self::Rule(command) => ("updated", vec![command.run(client).await?]),
            Self::Retry { name } => ("retried", vec![retry(client, &name).await?]),
            Self::Create { names, args } => {
                let request = args.request(client, String::new(), None).await?;
                let create = |name| {
                    let (client, request) =
                        (client.clone(), pb::KeyspaceCreateRequest { name, ..request.clone() });
                    async move { client.keyspace_create(&request).await }
                };
                ("created", for_each(names, CALLS_AT_ONCE, create).await?)
            }
            Self::Update { settings, rules, .. }
                if rules == RuleArgs::default() && settings == SettingArgs::default() =>
            {
                return Err(Exit::bad_args(
                    "nothing to change: see `quorate keyspace update --help`",
                ));
            }
            Self::Update { name, settings, rules, confirmation } => {
                if let Some(new) = &settings.auto_compaction {
                    let present = client.keyspace(&name).await?.effective_auto_compaction;
                    let new = match new.as_str() {
                        "default" => {
                            client.keyspace_defaults(&Default::default()).await?.auto_compaction
                        }
                        _ => new.clone(),
                    };
                    confirm_compaction(confirmation, &format!("keyspace {name}"), &present, &new)?;
                }
                let rules = rules.apply(client, Some(&name)).await?;
                let settings = Some(settings.message());
                let request =
                    pb::KeyspaceUpdateRequest { name, settings, rules, prefix_rules: Vec::new() };
                let updated = update(client, &request).await?;
                warn_if_above_quota(&updated, request.settings.and_then(|given| given.quota_bytes));
                ("updated", vec![updated])
            }
            Self::Copy { from, to, args } => {
                let original = client.keyspace(&from).await?.settings();
                let mut request = args.request(client, to, Some(from)).await?;
                let settings = request.settings.get_or_insert_default();
                settings.split = settings.split.or(original.split);
                settings.range_bytes = settings.range_bytes.or(original.range_bytes);
                let copy = client.keyspace_create(&request);
                ("created", vec![job::with_progress(client, &request.name, copy).await?])
            }
        };
        print_changed(keyspaces, verb, *style)
    }
}

/// A quota of 0 is no limit.
fn warn_if_above_quota(keyspace: &pb::Keyspace, new_quota_bytes: Option<u64>) {
    if let Some(bytes) = new_quota_bytes.filter(|bytes| (1..keyspace.size_bytes).contains(bytes)) {
        eprintln!(
            "Warning: the keyspace already has {}, so it refuses puts with a quota of {}",
            text::size(keyspace.size_bytes),
            text::exact_size(bytes)
        );
    }
}

/// All keyspaces, for a command that only shows them. Without a quorum, it warns and returns those that the node knows.
pub(super) async fn known(client: &Client, style: Style) -> Result<Vec<pb::Keyspace>> {
    let keyspaces = client.keyspaces_with(Freshness::MayBeOutdated).await?;
    warn_if_outdated(&keyspaces, style);
    Ok(keyspaces)
}

/// Prints the result of a command that has created or changed keyspaces.
fn print_changed(keyspaces: Vec<pb::Keyspace>, verb: &str, style: Style) -> Result<()> {
    if let Some(troubled) = keyspaces.iter().find(|keyspace| !keyspace.problems.is_empty()) {
        let (name, problems) = (&troubled.name, troubled.problems.join("; "));
        eprintln!(
            "Warning: {name}: {problems}. Replicas move if they can: see `quorate keyspace show {name}`"
        );
    }
    match (style.format, &keyspaces[..]) {
        (Format::Simple, [one]) => print_text(&format!("Keyspace {} {verb}\n", one.name)),
        (Format::Simple, many) => print_text(&format!("{} keyspaces {verb}\n", many.len())),
        _ => print(&KeyspaceList { keyspaces, nodes: Vec::new() }, style),
    }
}

/// How often `update` asks whether the alarm has ended.
const ALARM_POLL: std::time::Duration = std::time::Duration::from_millis(100);

/// Also waits for the end of the alarm that a new quota causes, and for the boundaries that new rules need.
pub(super) async fn update(
    client: &Client,
    request: &pb::KeyspaceUpdateRequest,
) -> Result<pb::Keyspace> {
    let mut updated = client.keyspace_update(request).await?;
    let alarm_ends = |keyspace: &pb::Keyspace| {
        let quota_bytes = keyspace.settings().quota_bytes();
        keyspace.state() == pb::KeyspaceState::OverQuota
            && (quota_bytes == 0 || keyspace.size_bytes < quota_bytes)
    };
    let began = std::time::Instant::now();
    while request.settings().quota_bytes.is_some()
        && alarm_ends(&updated)
        && began.elapsed() < client.config().request_timeout
    {
        tokio::time::sleep(ALARM_POLL).await;
        updated = client.keyspace(&request.name).await?;
    }
    let keys = Vec::from_iter(boundaries_of(&request.prefix_rules));
    // A copy splits only after its promotion.
    if keys.is_empty() || !updated.follows.is_empty() {
        return Ok(updated);
    }
    let queued = client.keyspace(&request.name).await?;
    super::waiting("splitting", super::range::add_boundaries(client, queued, &keys)).await
}

fn boundaries_of(rules: &[pb::PrefixRules]) -> impl Iterator<Item = bytes::Bytes> {
    let added = rules.iter().filter(|one| one.rules.is_some());
    added.flat_map(|one| {
        catalog::PrefixRules { prefix: one.prefix.clone(), rules: None }.boundaries()
    })
}

/// Makes one call for each name, several at the same time. After an error, it begins no further ones.
pub(super) async fn for_each<T, F>(
    names: Vec<String>,
    at_once: usize,
    call: impl Fn(String) -> F,
) -> Result<Vec<T>>
where
    T: Send + 'static,
    F: Future<Output = client::Result<T>> + Send + 'static,
{
    for name in &names {
        catalog::check_keyspace_name(name)
            .map_err(|error| Exit::bad_args(format!("{name:?}: {error}")))?;
    }
    let (count, mut names) = (names.len(), names.into_iter());
    let (mut running, mut done, mut failure) = (JoinSet::new(), Vec::new(), None);
    let mut reported = Instant::now();
    loop {
        let room = if failure.is_none() { at_once - running.len() } else { 0 };
        names.by_ref().take(room).for_each(|name| drop(running.spawn(call(name))));
        let Some(result) = running.join_next().await else { break };
        match result.map_err(Exit::failed)? {
            Ok(value) => done.push(value),
            Err(error) => failure = failure.or(Some(error)),
        }
        if reported.elapsed() >= PROGRESS_INTERVAL {
            eprintln!("{} of {count}", done.len());
            reported = Instant::now();
        }
    }
    if failure.is_some() && count > 1 {
        eprintln!("{} of {count} have succeeded: see `quorate keyspace list`", done.len());
    }
    failure.map_or(Ok(done), |error| Err(error.into()))
}

async fn delete(
    Cluster { client, style }: &Cluster,
    names: Vec<String>,
    confirmation: Confirmation,
) -> Result<()> {
    let what = match &names[..] {
        [name] => format!("keyspace {name}"),
        _ => format!("{} keyspaces", names.len()),
    };
    if !confirmation.is_given() {
        let mut doomed = client.keyspaces().await?;
        doomed.retain(|keyspace| names.contains(&keyspace.name));
        let keys = if doomed.iter().any(|keyspace| keyspace.is_ready && keyspace.revision == 0) {
            "unknown, because no replica answers".to_owned()
        } else {
            doomed.iter().map(|keyspace| keyspace.keys).sum::<u64>().to_string()
        };
        confirmation
            .ask(&format!("This deletes {what} with all history and users. Keys: {keys}"))?;
    }
    let object = Object::default().with("deleted", list(names.iter().map(String::as_str)));
    let delete = |name: String| {
        let client = client.clone();
        async move {
            super::backup::wait_for_upload(&client, &name).await;
            client.keyspace_delete(&name).await
        }
    };
    for_each(names, CALLS_AT_ONCE, delete).await?;
    print_outcome(format!("Deleted {what}\n"), object, *style)
}

async fn retry(client: &Client, name: &str) -> Result<pb::Keyspace> {
    let keyspace = client.keyspace_retry(name).await?;
    if !keyspace.is_ready {
        eprintln!("The job that loads keyspace {name} continues: see `quorate job list`");
        return Ok(keyspace);
    }
    waiting("starting", wait_for_replicas(client, name)).await
}

/// Waits until all ranges have a leader whose followers have caught up, in two checks in a row.
async fn wait_for_replicas(client: &Client, name: &str) -> Result<pb::Keyspace> {
    let began = Instant::now();
    let mut good_checks = 0;
    while good_checks < 2 {
        tokio::time::sleep(RETRY_POLL).await;
        // The call fails while the nodes crash again.
        let ranges = client.ranges(name, None).await.unwrap_or_default();
        if let Some(range) = ranges.iter().find(|range| !range.quarantined.is_empty()) {
            let problems = range.problems.join("; ");
            return Err(Exit::failed(format!("{problems} again: see the log of this node")));
        }
        let works = |range: &pb::Keyspace| range.leader != 0 && range.lag_entries <= RETRY_LAG_MAX;
        good_checks =
            if !ranges.is_empty() && ranges.iter().all(works) { good_checks + 1 } else { 0 };
        if began.elapsed() >= RETRY_PATIENCE {
            return Err(Exit::failed(format!(
                "the replicas of keyspace {name} have not caught up yet: see `quorate keyspace show {name}` and `quorate status`"
            )));
        }
    }
    Ok(client.keyspace(name).await?)
}

/// A client that uses only nodes which pass the constraints, because the node that receives a snapshot stores it.
///
/// # Errors
/// If no such node is running.
pub(super) async fn allowed_endpoints(
    client: &Client,
    request: &pb::KeyspaceCreateRequest,
) -> Result<Client> {
    let constraints_of = |rules: &Option<pb::Rules>| placement::Rules {
        constraints: rules.clone().unwrap_or_default().constraints,
        ..placement::Rules::default()
    };
    let rules = constraints_of(&request.rules);
    let of_prefixes = request.prefix_rules.iter().map(|one| constraints_of(&one.rules));
    let mut all = of_prefixes.chain([rules.clone()]);
    if all.clone().all(|rules| rules.constraints.is_empty()) {
        return Ok(client.clone());
    }
    let nodes = super::node::list(client).await?.nodes;
    let is_allowed = |node: &pb::Node| rules.allow(&node.locality);
    let is_met = |rules: &placement::Rules| {
        nodes.iter().any(|node| node.health == "up" && rules.allow(&node.locality))
    };
    if let Some(rules) = all.find(|rules| !is_met(rules)) {
        return Err(Exit::failed(format!(
            "no running node passes the constraints {}. Add such a node, or do without them: `backup restore` has --drop-constraints, and \
             before --lost-ranges, `quorate keyspace rule remove NAME PREFIX` removes the rules of a prefix",
            rules.constraints.join(",")
        )));
    }
    if rules.constraints.is_empty() {
        return Ok(client.clone());
    }
    let mut endpoints = Vec::new();
    // `default` may be the keyspace that is lost.
    for member in client.in_keyspace(catalog::SYSTEM_KEYSPACE).members(false).await?.members {
        if nodes.iter().any(|node| node.id == member.id && node.health == "up" && is_allowed(node))
        {
            endpoints.extend(
                member.client_urls.iter().filter_map(|url| client::Endpoint::parse(url).ok()),
            );
        }
    }
    // The given endpoints may be the only ones that this machine can reach.
    if endpoints.is_empty() || nodes.iter().all(is_allowed) {
        return Ok(client.clone());
    }
    Ok(Client::new(client::Config { endpoints, ..client.config().clone() }))
}

/// Creates a keyspace from a snapshot of a keyspace or of any etcd.
///
/// # Errors
/// If the file is invalid, or the cluster refuses the keyspace.
pub(super) async fn restore_file(
    Cluster { client, style }: &Cluster,
    name: &str,
    mut args: CreateArgs,
    file: &Path,
    skip_hash_check: bool,
) -> Result<()> {
    args.design.settings.commit_wait.get_or_insert_with(|| super::backup::had_commit_wait(file));
    let request = args.request(client, name.to_owned(), None).await?;
    let client = &allowed_endpoints(client, &request).await?;
    print_changed(vec![import(client, request, file, skip_hash_check).await?], "restored", *style)
}

/// Converts a snapshot to a state in a temporary directory, and sends this state.
async fn import(
    client: &Client,
    mut request: pb::KeyspaceCreateRequest,
    file: &Path,
    skip_hash_check: bool,
) -> Result<pb::Keyspace> {
    catalog::check_keyspace_name(&request.name).map_err(Exit::bad_args)?;
    let dir = tempfile::tempdir().map_err(Exit::io)?;
    request.had_clients = restore::needs_bump(file, request.bump_revision)?;
    let view = restore::temporarily(file, skip_hash_check, dir.path())?;
    send(client, pb::KeyspaceImportRequest { create: Some(request), ..Default::default() }, &view)
        .await
}

/// The boundaries that the cluster gives a new keyspace.
fn boundaries(request: &pb::KeyspaceCreateRequest) -> Vec<bytes::Bytes> {
    let added = boundaries_of(&request.prefix_rules);
    let all: std::collections::BTreeSet<_> =
        request.split_at.iter().cloned().chain(added).collect();
    all.into_iter().collect()
}

/// Imports a state. `first` is the first message without its chunk.
pub(super) async fn send(
    client: &Client,
    mut first: pb::KeyspaceImportRequest,
    view: &mvcc::View,
) -> Result<pb::Keyspace> {
    let client = Client::new(client::Config {
        stream_queue_max: CHUNKS_QUEUE_LEN,
        ..client.config().clone()
    });
    let split_at = first.create.as_ref().map(boundaries).unwrap_or_default();
    let (sender, mut chunks) = tokio::sync::mpsc::channel(CHUNKS_QUEUE_LEN);
    // Dividing the state takes long, and the connection must stay alive meanwhile.
    let view = view.clone();
    let export = tokio::task::spawn_blocking(move || {
        restore::export(&view, &split_at, &|chunk| sender.blocking_send(chunk).is_ok())
    });
    let (mut import, mut sent, mut reported) = (None, 0, Instant::now());
    while let Some(chunk) = chunks.recv().await {
        sent += chunk.len() as u64;
        match &import {
            None => {
                first.chunk = chunk;
                import = Some(client.keyspace_import(&first).await?);
            }
            Some(import) if import.send(chunk.clone()).await => {}
            Some(_) => break,
        }
        if reported.elapsed() >= PROGRESS_INTERVAL {
            eprintln!("sent: {}", text::size(sent));
            reported = Instant::now();
        }
    }
    drop(chunks);
    export.await.map_err(Exit::failed)??;
    let import = import.expect("an export has a chunk");
    let name = first.create.map(|create| create.name).unwrap_or_default();
    Ok(job::with_progress(&client, &name, import.finish()).await?)
}

/// Parses a key in which `\xNN` stands for one byte.
pub(super) fn parse_boundary(text: &str) -> std::result::Result<bytes::Bytes, String> {
    let mut parts = text.split('\\');
    let mut key = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let escape = part.strip_prefix('x').and_then(|rest| rest.split_at_checked(2));
        let escape = escape.filter(|(digits, _)| digits.bytes().all(|one| one.is_ascii_hexdigit()));
        let byte =
            escape.and_then(|(digits, rest)| Some((u8::from_str_radix(digits, 16).ok()?, rest)));
        let (byte, rest) = byte.ok_or("a backslash must begin a byte such as \\x2c")?;
        key.push(byte);
        key.extend_from_slice(rest.as_bytes());
    }
    Ok(key.into())
}

/// Parses the name of a keyspace in a list, which may have spaces after its commas.
pub(super) fn parse_name(text: &str) -> std::result::Result<String, keyspace::Error> {
    catalog::check_keyspace_name(text.trim()).map(|()| text.trim().to_owned())
}

fn parse_client_urls(text: &str) -> std::result::Result<String, catalog::ClientUrlsError> {
    catalog::parse_client_urls(text).map(|urls| urls.join(","))
}

/// Parses a size. `none` is 0.
pub(super) fn parse_quota(text: &str) -> std::result::Result<u64, String> {
    if text == "none" {
        Ok(0)
    } else {
        parse_size(text).map_err(|error| format!("{error}, or none"))
    }
}

/// Asks before a change of the automatic compaction, unless the `new` one is sure to keep all that the `present` one keeps.
pub(super) fn confirm_compaction(
    confirmation: Confirmation,
    whose: &str,
    present: &str,
    new: &str,
) -> Result<()> {
    let mode = |text| catalog::AutoCompaction::parse(text).ok().flatten();
    if mode(new).zip(mode(present)).is_some_and(|(new, present)| new.keeps_all_of(present)) {
        return Ok(());
    }
    confirmation.ask(&format!(
        "The automatic compaction of {whose} changes from {present} to {new}, which discards any older history"
    ))
}

pub(super) fn parse_auto_compaction(
    text: &str,
) -> std::result::Result<String, catalog::InvalidAutoCompaction> {
    catalog::AutoCompaction::parse(text).map(|_| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundaries_can_have_any_byte() {
        assert_eq!(parse_boundary(r"a\x2cb\xff\x5cx").unwrap(), b"a,b\xff\\x"[..]);
        assert!(
            [r"a\", r"\n", r"\x2", r"\x+2", r"\xä0"]
                .iter()
                .all(|text| parse_boundary(text).is_err())
        );
    }
}
