//! The options for [`ServerConfig`]: where and how a node serves clients.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use net::Url;
use server::ServerConfig;

use super::tuning::Tuning;
use super::{limits, set, set_time, time_or_default, urls};
use crate::flags::Flags;
use crate::list;

/// More frequent progress notifications would cost more than they help. The same limit as in etcd.
pub(super) const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

pub(super) fn read(
    flags: &Flags,
    tuning: &Tuning,
    data_dir: &Path,
    warnings: &mut Vec<String>,
) -> Result<ServerConfig, String> {
    let mut server = ServerConfig::default();
    if flags.listen_client_urls.is_some() {
        server.listen_client_urls = urls("listen-client-urls", &flags.listen_client_urls, "")?;
    }
    server.listen_http_urls =
        optional_urls("listen-client-http-urls", &flags.listen_client_http_urls)?;
    server.listen_metrics_urls = optional_urls("listen-metrics-urls", &flags.listen_metrics_urls)?;
    set(&mut server.metrics_on_client_urls, flags.metrics_on_client_urls);
    if !server.metrics_on_client_urls && server.listen_metrics_urls.is_empty() {
        return Err("--metrics-on-client-urls=false requires --listen-metrics-urls".to_owned());
    }
    set(&mut server.public_version, flags.public_version);
    set(&mut server.json_gateway, flags.enable_grpc_gateway);
    set_time(&mut server.cert_expiry_warning, "cert-expiry-warning", &flags.cert_expiry_warning)?;
    server.access = access(flags);

    // Serving clients needs about half as much CPU time as consensus and storage.
    let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    server.frontend_threads = NonZeroUsize::new(cores / 2).unwrap_or(NonZeroUsize::MIN);

    server.api.keyspace_domain = keyspace_domain(flags)?;
    server.api.snapshot_dir = snapshot_dir(flags, data_dir);
    server.api.extensive_metrics = extensive_metrics(flags)?;
    server.api.watch_limits.progress_interval = progress_interval(flags, warnings)?;
    limits::read_for_server(flags, tuning, &mut server)?;
    Ok(server)
}

/// Derives the settings that must agree with those of the node.
pub(super) fn follow_node(server: &mut ServerConfig, node: &node::Config) {
    server.process_bytes_max = node.memory.critical_bytes() as u64;
    let api = &mut server.api;
    api.limits = node.limits.clone();
    api.client_memory_bytes = node.memory.client_bytes;
    api.imports =
        node::ImportMemory { sort_bytes: node.core.backup.sort_bytes, ..node.memory.imports() };
    api.election_timeout = node.election_timeout;
    api.watch_limits.message_bytes_max = node.limits.response_bytes_max.min(i32::MAX as usize / 2);
    api.snapshot_reserve_bytes = 2 * node.core.control.disk_reserve_bytes;
}

/// Adds a subdirectory to the configured directory, because the node deletes all files in it.
fn snapshot_dir(flags: &Flags, data_dir: &Path) -> PathBuf {
    match flags.snapshot_dir.as_deref() {
        None | Some("") => data_dir.join("snapshots"),
        Some(dir) => PathBuf::from(dir).join("quorate-snapshots"),
    }
}

pub(super) fn optional_urls(flag: &str, given: &Option<String>) -> Result<Vec<Url>, String> {
    match list::items(given.as_deref()).next() {
        None => Ok(Vec::new()),
        Some(_) => urls(flag, given, ""),
    }
}

fn keyspace_domain(flags: &Flags) -> Result<Option<String>, String> {
    let Some(given) = flags.keyspace_domain.as_deref().filter(|given| !given.is_empty()) else {
        return Ok(None);
    };
    let domain = given.trim_matches('.').to_ascii_lowercase();
    // Without this check, a mistake would send all clients to the keyspace `default`.
    match domain.split('.').all(|label| catalog::check_keyspace_name(label).is_ok()) {
        true => Ok(Some(domain)),
        false => Err(format!("--keyspace-domain: {given:?} is not a domain like etcd.example")),
    }
}

fn progress_interval(flags: &Flags, warnings: &mut Vec<String>) -> Result<Duration, String> {
    let flag = "watch-progress-notify-interval";
    let given = flags.watch_progress_notify_interval.as_deref();
    let default = keyspace::watch::Limits::default().progress_interval;
    let interval = time_or_default(flag, given, default)?;
    if interval < PROGRESS_INTERVAL_MIN {
        let min_ms = PROGRESS_INTERVAL_MIN.as_millis();
        warnings.push(format!("--{flag} is raised to the minimum of {min_ms}ms"));
    }
    Ok(interval.max(PROGRESS_INTERVAL_MIN))
}

fn access(flags: &Flags) -> server::Access {
    let list = |text: &str| list::items(Some(text)).map(str::to_owned).collect();
    let hosts = list(flags.host_whitelist.as_deref().unwrap_or(server::ANY));
    let origins = list(flags.cors.as_deref().unwrap_or_default());
    server::Access { hosts, origins, own_hosts: Vec::new() }
}

fn extensive_metrics(flags: &Flags) -> Result<bool, String> {
    match flags.metrics.as_deref().unwrap_or("basic") {
        "basic" | "" => Ok(false),
        "extensive" => Ok(true),
        other => Err(format!("--metrics={other}: use basic or extensive")),
    }
}
