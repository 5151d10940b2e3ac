//! Runs a node: its core, and the server for clients.

use std::num::NonZeroUsize;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::pin::pin;
use std::thread;
use std::time::Duration;

use catalog::Publish;
use net::Url;
use node::{Handle, InitialState, Node, Outcome};
use server::{Server, Sockets};

use super::config::ClusterState;
use super::console::{self, is_local};
use super::log::audit::AuditFile;
use super::log::{self, Repeats};
use super::signals::Signals;
use super::{StartConfig, corrupt_check, feature_gates, systemd};
use crate::error::{DaemonError, Result};

/// How often the node checks whether its feature level has risen.
const REPUBLISH_INTERVAL: Duration = Duration::from_millis(500);

/// How often a node with unprotected peer URLs checks whether authentication was enabled.
const AUTH_POLL: Duration = Duration::from_secs(5);

/// Runs a node until it receives a signal, fails, or is removed from the cluster.
pub(crate) fn run(config: &StartConfig) -> Result<()> {
    let repeats = log::start(&config.logging)?;
    tracing::info!(
        version = server::version(),
        etcd_api = server::API_VERSION,
        name = config.name,
        data_dir = %config.data_dir.display(),
        "starting Quorate"
    );
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    warn_about_open_directories(config);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(DaemonError::io)?;
    let signals = runtime.block_on(async { Signals::ignore() }).map_err(DaemonError::io)?;
    let mut config = config.clone();
    if !node_config(&config).has_data() {
        if let Some(reason) = &config.invalid_cluster {
            return Err(DaemonError::failed(reason));
        }
        if !config.node.join_urls.is_empty() && config.node.token.is_empty() {
            return Err(DaemonError::failed(
                "--join needs --token: create one with `quorate node token`",
            ));
        }
        if let Some(discovery) = config.discovery.take() {
            runtime.block_on(discovery.find(&mut config))?;
        }
    }
    let config = &config;
    // An address that is in use must not leave a new cluster behind.
    let audit = config.audit_log.as_deref().map(AuditFile::start).transpose()?;
    let mut server_config = server_config(config)?;
    server_config.api.audit = audit.clone().map(|audit| audit as _);
    let node_config = full_node_config(config)?;
    // Neither must a directory that cannot be used.
    if !config.snapshot_dir.starts_with(&config.data_dir) {
        let mut directory = std::fs::DirBuilder::new();
        directory.recursive(true).mode(0o700).create(&config.snapshot_dir).map_err(|error| {
            DaemonError::failed(format!(
                "--snapshot-dir {}: {error}",
                config.snapshot_dir.display()
            ))
        })?;
    }
    let sockets = Sockets::bind(&server_config).map_err(|error| with_advice(&error))?;
    let before = node_config.has_data().then(|| node_config.clone());
    let node = Node::start(&node_config).map_err(|error| with_advice(&error))?;
    let (mut end, mut server) = (pin!(wait_for_end(&node, signals)), None);
    let outcome =
        runtime.block_on(wait_until_ready(config, &node, &mut end)).unwrap_or_else(|| {
            let started = Server::serve(sockets, server_config, node.handle().clone());
            server = Some(started.map_err(|error| with_advice(&error))?);
            runtime.block_on(serve(config, &node, before, end, &repeats))
        });
    if matches!(outcome, Ok(Outcome::Stopped)) {
        runtime.block_on(step_down(config, node.handle()));
    }
    if let Some(server) = server {
        server.shutdown();
    }
    node.stop();
    audit.inspect(|audit| audit.finish());
    repeats.report();
    result_of(outcome?)
}

fn result_of(outcome: Outcome) -> Result<()> {
    match outcome {
        Outcome::Stopped => Ok(()),
        // Not a failure, so that systemd does not start the node again.
        Outcome::Removed => {
            tracing::warn!(
                "this member was removed from the cluster. To add it again, start it with an empty --data-dir, and \
                 with --join or after `quorate member add`"
            );
            Ok(())
        }
        Outcome::Failed(reason) => Err(DaemonError::failed(reason)),
        Outcome::Damaged(reason) => Err(DaemonError::damaged(reason)),
    }
}

/// Waits until the node ends, or a signal stops it.
async fn wait_for_end(node: &Node, mut signals: Signals) -> Result<Outcome> {
    let outcome = tokio::select! {
        outcome = node.ended() => outcome,
        stopped = signals.stop() => stopped.map(|()| Outcome::Stopped).map_err(DaemonError::io)?,
    };
    tracing::info!(?outcome, "stopping");
    Ok(outcome)
}

/// Waits until clients may see the state, and returns `None`. If the node ends before, returns the reason.
async fn wait_until_ready(
    config: &StartConfig,
    node: &Node,
    end: impl Future<Output = Result<Outcome>>,
) -> Option<Result<Outcome>> {
    let prepared = async {
        node.caught_up().await;
        if config.corrupt_check.at_start {
            corrupt_check::before_serving(node.handle()).await?;
        }
        Ok(())
    };
    tokio::select! {
        biased;
        outcome = end => Some(outcome),
        prepared = prepared => prepared.err().map(Err),
    }
}

/// Transfers the leadership before the node stops. Meanwhile, the server forwards requests to the new leader.
async fn step_down(config: &StartConfig, handle: &Handle) {
    let transfer = tokio::time::timeout(2 * config.election_timeout, handle.step_down());
    if let Ok(Err(error)) = transfer.await {
        tracing::info!(%error, "no other member can take over the leadership");
    }
}

/// Like etcd, a node does not change the mode of an existing directory, which the operator may have chosen.
fn warn_about_open_directories(config: &StartConfig) {
    for dir in std::iter::once(&config.data_dir).chain(&config.wal_dir) {
        let mode = dir.metadata().map_or(0, |found| found.permissions().mode() & 0o777);
        if mode & 0o077 != 0 {
            tracing::warn!(
                dir = %dir.display(),
                mode = format_args!("{mode:o}"),
                "other users have access to this directory of the member: run `chmod 700` on it"
            );
        }
    }
}

/// Adds advice to frequent errors.
fn with_advice(error: &dyn std::fmt::Display) -> DaemonError {
    let text = error.to_string();
    let advice = if text.contains("Address already in use") {
        ". Another process, perhaps another member, already uses this address: stop it, or select \
         other addresses with --listen-client-urls and --listen-peer-urls. Each URL needs its own port"
    } else if text.contains("Cannot assign requested address") {
        ". This machine does not have this address: listen on one of its addresses or on 0.0.0.0, and \
         set the addresses that others use with --advertise-client-urls and \
         --initial-advertise-peer-urls"
    } else if text.contains("in use by another process") {
        ". Another member already uses this directory: stop it, or select another --data-dir"
    } else {
        ""
    };
    DaemonError::failed(format!("{text}{advice}"))
}

async fn serve(
    config: &StartConfig,
    node: &Node,
    before: Option<node::Config>,
    end: impl Future<Output = Result<Outcome>>,
    repeats: &Repeats,
) -> Result<Outcome> {
    console::announce(config);
    tokio::spawn(repeats.clone().report_regularly());
    let publish = tokio::spawn(publish(config.clone(), before, node.handle().clone()));
    let outcome = tokio::select! {
        outcome = end => outcome,
        () = warn_about_open_peer_urls(config, node.handle()) => unreachable!("it never returns"),
    };
    publish.abort();
    outcome
}

/// Warns once if authentication is enabled, but anyone who reaches a peer URL can act as a node. Never returns.
async fn warn_about_open_peer_urls(config: &StartConfig, handle: &Handle) {
    let is_open =
        |url: &&Url| !(is_local(url) || url.tls && config.peer_tls.requires_certificates());
    if let Some(url) = config.listen_peer_urls.iter().find(is_open) {
        let mut permissions = etcd::Permissions::default();
        while !permissions.is_enabled(&handle.view()).unwrap_or(false) {
            tokio::time::sleep(AUTH_POLL).await;
        }
        tracing::warn!(
            %url,
            "authentication is enabled, but anyone who reaches this peer URL can read and change all data. Use https \
             with --peer-trusted-ca-file, or a firewall"
        );
    }
    std::future::pending().await
}

/// Publishes the node's name and client URLs to the cluster, as soon as there is a leader. `before` are the settings of a
/// node that has data, which ignores some of them.
async fn publish(config: StartConfig, before: Option<node::Config>, handle: Handle) {
    let mut member = Publish {
        node: handle.member_id(),
        name: config.name,
        client_urls: texts(&config.advertise_client_urls),
        feature_level: handle.feature_level(),
        locality: config.node.locality,
    };
    if let Err(error) = handle.publish(member.clone()).await {
        tracing::debug!(%error, "cannot publish the member's name");
        return;
    }
    tracing::info!(
        member = format_args!("{:x}", handle.member_id()),
        cluster = format_args!("{:x}", handle.cluster_id()),
        clients = member.client_urls.join(","),
        "ready to serve client requests"
    );
    for difference in before.iter().flat_map(|config| handle.ignored_settings(config)) {
        tracing::warn!(
            difference,
            "ignored settings for the first start, because this member has data"
        );
    }
    if let Err(error) = systemd::ready() {
        tracing::warn!(%error, "cannot tell systemd that this member is ready");
    }
    // The feature level rises when the upgrade is finalized.
    while member.feature_level < catalog::FEATURE_LEVEL {
        tokio::time::sleep(REPUBLISH_INTERVAL).await;
        if member.feature_level != handle.feature_level() {
            member.feature_level = handle.feature_level();
            let _core_keeps_trying = handle.publish(member.clone()).await;
        }
    }
}

/// The settings for TLS with clients. Creates a certificate if the operator has requested that.
fn client_tls(config: &StartConfig) -> Result<Option<net::tls::Settings>> {
    let dir = config.data_dir.join("fixtures/client");
    config.client_tls.settings(&dir, &config.listen_client_urls)
}

/// The configuration of the node, with the settings for TLS with other nodes.
pub fn full_node_config(config: &StartConfig) -> Result<node::Config> {
    let dir = config.data_dir.join("fixtures/peer");
    let peer_tls = config.peer_tls.settings(&dir, &config.listen_peer_urls)?;
    Ok(node::Config { peer_tls, ..node_config(config) })
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}

fn limits(config: &StartConfig) -> etcd::Limits {
    let default = etcd::Limits::default();
    etcd::Limits {
        name_bytes_max: config.limits.name_bytes_max.unwrap_or(default.name_bytes_max),
        bcrypt_cost_max: config.auth.bcrypt_cost_max,
        // The same as for a read.
        response_bytes_max: config.limits.memory.client_bytes / 8 * 3,
        max_txn_ops: config.limits.txn_ops_max,
        rows_at_once: config.limits.short_write_rows,
        bytes_at_once: config.limits.short_write_bytes,
        leases_max: config.limits.leases_max,
        accounts_bytes_max: config.limits.accounts_bytes_max,
        max_request_bytes: config.limits.request_bytes_max,
        quota_bytes: config.limits.quota_bytes,
        lease_extension: config.election_timeout,
        ..default
    }
}

/// The configuration of the node.
pub fn node_config(config: &StartConfig) -> node::Config {
    let cluster = config.initial_cluster.iter();
    let defaults = node::Config::single(config.data_dir.clone());
    node::Config {
        name: config.name.clone(),
        log_dir: config.wal_dir.clone(),
        listen_peer_urls: texts(&config.listen_peer_urls),
        advertise_peer_urls: texts(&config.advertise_peer_urls),
        initial_cluster: cluster.map(|(name, urls)| (name.clone(), texts(urls))).collect(),
        initial_cluster_token: config.cluster_token.clone(),
        initial_state: match config.cluster_state {
            ClusterState::New => InitialState::New,
            ClusterState::Existing => InitialState::Existing,
        },
        memory: config.limits.memory,
        reads: config.limits.reads,
        requests_in_flight_max: (config.limits.pending_requests_max)
            .unwrap_or(defaults.requests_in_flight_max),
        join_urls: texts(&config.node.join_urls),
        join_token: config.node.token.clone(),
        dead_after: config.node.dead_after.unwrap_or(defaults.dead_after),
        move_bytes_per_s: config.node.move_bytes_per_s.unwrap_or(defaults.move_bytes_per_s),
        peer_handshakes_max: config.node.handshakes_max.unwrap_or(defaults.peer_handshakes_max),
        force_new_cluster: config.force_new_cluster,
        heartbeat_interval: config.heartbeat_interval,
        election_timeout: config.election_timeout,
        pre_vote: config.pre_vote,
        request_timeout: Duration::from_secs(5) + 2 * config.election_timeout,
        snapshot_catchup_entries: config.limits.snapshot_catchup_entries,
        compaction_batch: config.limits.compaction_batch.unwrap_or(defaults.compaction_batch),
        background_percent: config.limits.background_percent.unwrap_or(defaults.background_percent),
        limits: limits(config),
        catalog_limits: catalog::Limits {
            learners_max: config.limits.learners_max,
            keyspaces_max: config.limits.keyspaces_max,
            jobs_max: config.limits.jobs_max,
            strict_reconfig_check: config.strict_reconfig_check,
            ..defaults.catalog_limits
        },
        auto_compaction: config.auto_compaction,
        checks: node::CheckSchedule {
            interval: config.corrupt_check.interval,
            after_compaction: config.corrupt_check.after_compaction,
        },
        ..defaults
    }
}

fn server_config(config: &StartConfig) -> Result<server::ServerConfig> {
    // Serving clients needs about half as much CPU time as consensus and storage.
    let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let threads = NonZeroUsize::new(cores / 2).unwrap_or(NonZeroUsize::MIN);
    let urls =
        [&config.listen_client_urls, &config.listen_client_http_urls, &config.listen_metrics_urls];
    let of_keyspaces = config.listen_keyspace_urls.iter().map(|(_, url)| url);
    let tls = urls
        .into_iter()
        .flatten()
        .chain(of_keyspaces)
        .any(|url| url.tls)
        .then(|| client_tls(config));
    Ok(server::ServerConfig {
        tls: tls.transpose()?.flatten(),
        metrics_on_client_urls: config.metrics_on_client_urls,
        public_version: config.public_version,
        process_bytes_max: config.limits.memory.critical_bytes() as u64,
        read_bytes_per_s_min: config.limits.read_bytes_per_s_min,
        listen_client_urls: config.listen_client_urls.clone(),
        listen_http_urls: config.listen_client_http_urls.clone(),
        listen_metrics_urls: config.listen_metrics_urls.clone(),
        listen_keyspace_urls: config.listen_keyspace_urls.clone(),
        cert_expiry_warning: config.cert_expiry_warning,
        frontend_threads: threads,
        max_concurrent_streams: config.limits.concurrent_streams_max,
        keepalive_min_time: config.limits.ping_interval_min,
        keepalive_interval: config.limits.ping_after,
        keepalive_timeout: config.limits.ping_timeout,
        json_gateway: config.json_gateway,
        console: console::is_on(config),
        access: server::Access { own_hosts: console::own_hosts(config), ..config.access.clone() },
        api: server::ApiConfig {
            auth: config.auth.load(config.limits.bcrypt_threads.unwrap_or(threads))?,
            client_memory_bytes: config.limits.memory.client_bytes,
            keyspace_watches_max: config.limits.keyspace_watches_max,
            keyspace_streams_max: config.limits.keyspace_streams_max,
            memory_wait_max: config.limits.memory_wait_max,
            keyspace_domain: config.keyspace_domain.clone(),
            pools: config.limits.pools,
            limits: limits(config),
            slow_request: config.limits.slow_request,
            election_timeout: config.election_timeout,
            watch_limits: etcd::watch::Limits {
                progress_interval: config.progress_notify_interval,
                message_bytes_max: limits(config).response_bytes_max.min(i32::MAX as usize / 2),
                ..etcd::watch::Limits::default()
            },
            extensive_metrics: config.extensive_metrics,
            history_retention: config.console.history,
            feature_gates: feature_gates::effective(config.corrupt_check),
            snapshot_dir: config.snapshot_dir.clone(),
            snapshot_reserve_bytes: 2 * node_config(config).disk_reserve_bytes,
            shown_settings: config.shown(),
            ..server::ApiConfig::default()
        },
        ..server::ServerConfig::default()
    })
}
