//! Runs a node: its core, and the server for clients.

use std::cell::Cell;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::pin::pin;

use catalog::Publish;
use net::Url;
use node::{Handle, Node, Outcome};
use server::{Server, ServerConfig, Sockets};

use super::log::audit::AuditFile;
use super::log::{self, Repeats};
use super::restore_wait::RestoreGate;
use super::signals::Signals;
use super::traces::Export;
use super::unattended::{self, Waiting};
use super::{StartConfig, console, corrupt_check, systemd};
use crate::error::{DaemonError, Result};

/// Runs a node until it receives a signal, fails, or is removed from the cluster.
pub(crate) fn run(config: &StartConfig) -> Result<()> {
    let (repeats, log) = log::start(&config.logging)?;
    tracing::info!(
        version = server::version(),
        etcd_api = server::API_VERSION,
        name = config.node.name,
        data_dir = %config.node.data_dir.display(),
        "starting Quorate"
    );
    if let Some(warning) = crate::QUICK_BUILD_WARNING {
        tracing::warn!("{warning}");
    }
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    if config.node.force_new_cluster {
        tracing::warn!("--force-new-cluster: {}", crate::SHARED_JWT_KEY_WARNING);
    }
    warn_about_open_directories(config);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(DaemonError::io)?;
    let signals = runtime.block_on(async { Signals::ignore() }).map_err(DaemonError::io)?;
    let mut config = config.clone();
    if !config.node.has_data() {
        if let Some(reason) = &config.invalid_cluster {
            return Err(DaemonError::failed(reason));
        }
        if !config.node.join_urls.is_empty() && config.node.join_token.is_empty() {
            return Err(DaemonError::failed(
                "--join needs --join-token: create one with `quorate node token`",
            ));
        }
        if let Some(discovery) = config.discovery.take() {
            runtime.block_on(discovery.find(&mut config))?;
        }
    }
    let config = &config;
    let audit = config.audit_log.as_deref().map(AuditFile::start).transpose()?;
    let mut server_config = server_config(config)?;
    server_config.api.audit = audit.clone().map(|audit| audit as _);
    server_config.api.log = Some(std::sync::Arc::new(log));
    let export =
        config.traces.as_ref().map(|traces| Export::start(traces, &runtime)).transpose()?;
    server_config.api.traces = export.as_ref().map(|export| export.traces.clone());
    let node_config = full_node_config(config)?;
    // Check this before the node starts, so that a directory that cannot be used does not leave a new cluster behind.
    let snapshot_dir = &server_config.api.snapshot_dir;
    if !snapshot_dir.starts_with(&config.node.data_dir) {
        let mut directory = std::fs::DirBuilder::new();
        directory.recursive(true).mode(0o700).create(snapshot_dir).map_err(|error| {
            DaemonError::failed(format!("--snapshot-dir {}: {error}", snapshot_dir.display()))
        })?;
    }
    let mut process = Process { config, runtime, signals, repeats };
    let result = process.run_node(&node_config, &server_config);
    audit.inspect(|audit| audit.finish());
    if let Some(export) = export {
        process.runtime.block_on(export.finish());
    }
    process.repeats.report();
    // A lookup in DNS may still run.
    process.runtime.shutdown_background();
    result
}

/// The parts of the process that outlive the node.
struct Process<'a> {
    config: &'a StartConfig,
    runtime: tokio::runtime::Runtime,
    signals: Signals,
    repeats: Repeats,
}

impl Process<'_> {
    fn run_node(&mut self, node_config: &node::Config, server_config: &ServerConfig) -> Result<()> {
        let config = self.config;
        let root_hash = unattended::root_hash(config)?;
        // Bind before the node starts, so that an address that is in use does not leave a new cluster behind.
        let sockets = Sockets::bind(server_config)?;
        let waiting = Waiting::start(config, &sockets)?;
        let restore_gate = &mut RestoreGate::new(config)?;
        let before = node_config.has_data().then(|| node_config.clone());
        self.runtime.spawn(self.repeats.clone().report_regularly());
        let bootstrap = Node::bootstrap(node_config, |reason| waiting.because(reason));
        let Some(result) = self.unless_stopped(bootstrap)? else { return Ok(()) };
        result?;
        waiting.because(unattended::STARTING);
        restore_gate.check_membership(node_config)?;
        let restore_gate = &*restore_gate;
        let node = Node::start(node_config)?;
        let was_member = Cell::new(false);
        let mut server = None;
        let outcome = {
            let mut end = pin!(wait_for_end(&node, &mut self.signals));
            let ready = wait_until_ready(config, &node, root_hash, restore_gate, waiting, &mut end);
            self.runtime.block_on(ready).unwrap_or_else(|| {
                let started = Server::serve(sockets, server_config.clone(), node.handle().clone());
                server = Some(started?);
                self.runtime.block_on(serve(config, &node, before, restore_gate, end, &was_member))
            })
        };
        if matches!(outcome, Ok(Outcome::Stopped)) {
            self.runtime.block_on(step_down(config, node.handle()));
        }
        if let Some(server) = server {
            server.shutdown();
        }
        node.stop();
        if node_config.set.is_some() && matches!(outcome, Ok(Outcome::Removed)) {
            node.mark_as_removed().map_err(DaemonError::failed)?;
            return self.leave_set(server_config, was_member.get());
        }
        result_of(outcome?)
    }

    /// Ends a node of a node set after its removal. A removed node joins again at its next start, and Kubernetes restarts each process that
    /// ends. So a node that was removed while it ran waits for a signal. A node that was removed before its start is wanted again, and
    /// exits at once.
    fn leave_set(&mut self, server_config: &ServerConfig, was_member: bool) -> Result<()> {
        if !was_member {
            return Err(DaemonError::failed(
                "this node was removed while it was down. Start it again, and it joins as a new member",
            ));
        }
        let sockets = Sockets::bind(server_config)?;
        let waiting = Waiting::start(self.config, &sockets)?;
        waiting.because("this node was removed from the cluster, and can be stopped. After a restart it joins as a new member");
        self.runtime.block_on(self.signals.stop()).map_err(DaemonError::io)
    }

    /// Runs `work` to its end. Returns `None` if a stop signal arrives first.
    fn unless_stopped<T>(&mut self, work: impl Future<Output = T>) -> Result<Option<T>> {
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                stopped = self.signals.stop() => stopped.map(|()| None).map_err(DaemonError::io),
                result = work => Ok(Some(result)),
            }
        })
    }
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
        Outcome::Corrupt(reason) => Err(DaemonError::corrupt(reason)),
    }
}

/// Waits until the node ends, or a signal stops it.
async fn wait_for_end(node: &Node, signals: &mut Signals) -> Result<Outcome> {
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
    root_hash: Option<String>,
    restore_gate: &RestoreGate,
    waiting: Waiting,
    end: impl Future<Output = Result<Outcome>>,
) -> Option<Result<Outcome>> {
    let prepared = async {
        node.separated().await;
        node.begin_restored_timeline(|reason| waiting.because(reason)).await?;
        node.caught_up().await;
        if config.checks_data_at_start {
            corrupt_check::before_serving(node.handle()).await?;
        }
        if let Some(hash) = &root_hash {
            unattended::enable_authentication(node.handle(), hash, &waiting).await;
        }
        restore_gate.prepare(node.handle());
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
    let transfer = tokio::time::timeout(2 * config.node.election_timeout, handle.step_down());
    if let Ok(Err(error)) = transfer.await {
        tracing::info!(%error, "no other member can take over the leadership");
    }
}

/// Like etcd, a node does not change the mode of an existing directory, which the operator may have chosen.
fn warn_about_open_directories(config: &StartConfig) {
    for dir in std::iter::once(&config.node.data_dir).chain(&config.node.log_dir) {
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

async fn serve(
    config: &StartConfig,
    node: &Node,
    before: Option<node::Config>,
    restore_gate: &RestoreGate,
    end: impl Future<Output = Result<Outcome>>,
    was_member: &Cell<bool>,
) -> Result<Outcome> {
    console::announce(config);
    let handle = node.handle();
    let backups = async {
        restore_gate.run(handle).await;
        if let Some(backups) = config.backups.clone() {
            backups.enable(handle.clone()).await;
        }
    };
    let publish = publish(config.clone(), before, handle.clone(), was_member);
    warn_about_open_peer_urls(config);
    let duties = async {
        tokio::join!(publish, backups);
        std::future::pending().await
    };
    tokio::select! {
        outcome = end => outcome,
        never = duties => never,
    }
}

/// Warns if anyone who reaches a peer URL can act as a node.
fn warn_about_open_peer_urls(config: &StartConfig) {
    let is_open =
        |url: &&Url| !(url.is_local() || url.tls && config.peer_tls.requires_certificates());
    if let Some(url) = config.listen_peer_urls.iter().find(is_open) {
        tracing::warn!(
            %url,
            "anyone who reaches this peer URL can read and change all data, without a password. Use https \
             with --peer-trusted-ca-file, or a firewall"
        );
    }
}

/// Publishes the node's name and client URLs to the cluster, as soon as there is a leader. `before` are the settings of a
/// node that has data, which ignores some of them. Sets `was_member` when a current catalog lists the node.
async fn publish(
    config: StartConfig,
    before: Option<node::Config>,
    handle: Handle,
    was_member: &Cell<bool>,
) {
    let member = Publish {
        node: handle.member_id(),
        name: config.node.name,
        client_urls: texts(&config.advertise_client_urls),
        peer_urls: config.node.advertise_peer_urls,
        versions: None,
        locality: config.locality,
    };
    if let Err(error) = handle.publish(member.clone()).await {
        tracing::debug!(%error, "cannot publish the member's name");
        return;
    }
    was_member.set(true);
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
}

/// The settings for TLS with clients. Creates a certificate if the operator has requested that.
fn client_tls(config: &StartConfig) -> Result<Option<net::tls::Settings>> {
    let dir = config.node.data_dir.join("fixtures/client");
    config.client_tls.settings(&dir, &config.server.listen_client_urls)
}

/// The configuration of the node, with the settings for TLS with other nodes.
pub fn full_node_config(config: &StartConfig) -> Result<node::Config> {
    let dir = config.node.data_dir.join("fixtures/peer");
    let peer_tls = config.peer_tls.settings(&dir, &config.listen_peer_urls)?;
    Ok(node::Config { peer_tls, ..node_config(config) })
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}

/// The configuration of the node.
pub fn node_config(config: &StartConfig) -> node::Config {
    let cluster = config.initial_cluster.iter();
    // The node must be able to read what it writes. A change has its key twice.
    let written_bytes =
        2 * (config.node.core.backup.part_bytes + config.node.limits.max_request_bytes);
    let object_bytes = config.node.memory.imports().object_bytes.max(written_bytes);
    node::Config {
        listen_peer_urls: texts(&config.listen_peer_urls),
        advertise_peer_urls: texts(&config.advertise_peer_urls),
        initial_cluster: cluster.map(|(name, urls)| (name.clone(), texts(urls))).collect(),
        stores: std::sync::Arc::new(
            backup_store::RealStores::new()
                .reading_within(object_bytes, config.node.memory.total_bytes / 4),
        ),
        ..config.node.clone()
    }
}

/// The configuration of the server, with its certificates and keys.
fn server_config(config: &StartConfig) -> Result<ServerConfig> {
    let mut server = config.server.clone();
    let urls = [
        &server.listen_client_urls,
        &server.listen_http_urls,
        &server.listen_metrics_urls,
        &server.consul.listen_urls,
    ];
    if urls.into_iter().flatten().any(|url| url.tls) {
        server.tls = client_tls(config)?;
    }
    if let Some(files) = &config.jwt {
        server.api.auth.jwt = Some(files.load()?);
        server.api.auth.accepted_jwt = files.load_accepted()?;
    }
    server.api.shown_settings = config.shown();
    server.api.dialer = Some(std::sync::Arc::new(crate::dialer::RealDialer));
    Ok(server)
}
