//! The configuration of a node.
//!
//! This module finds all errors that can be detected before the node opens a file or a port. Its messages are those
//! of etcd, if etcd checks the same. Options of etcd that Quorate does not support are an error if it would be
//! dangerous to ignore them (proxy mode). All others only cause a warning, so that a Quorate node can replace an
//! etcd member with the same command line.

mod limits;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use etcd::parse_duration;
use net::Url;
use node::AutoCompaction;

use self::limits::{Limits, limits};
use super::auth::Auth;
use super::console::ConsoleSettings;
use super::discovery::Discovery;
use super::feature_gates::FeatureGates;
use super::flags::{Flags, go_bool};
use super::node_settings::NodeSettings;
use super::tls::Security;
use super::{advertise, ignored, log};
use crate::error::{DaemonError, Result};

/// The default client URL.
const DEFAULT_CLIENT_URL: &str = "http://localhost:2379";
/// The default peer URL.
const DEFAULT_PEER_URL: &str = "http://localhost:2380";
/// The election timeout must be at least this many heartbeat intervals.
const HEARTBEATS_PER_ELECTION_MIN: u32 = 5;
/// With a longer timeout, clients would see an outage after each failure of the leader.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(50);
/// The defaults of `--corrupt-check-time` and `--compact-hash-check-time`.
const CORRUPT_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
const COMPACT_HASH_CHECK_PAUSE: Duration = Duration::from_secs(60);
/// More frequent progress notifications would cost more than they help. The same limit as in etcd.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Whether the node creates a new cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClusterState {
    /// All nodes in `initial_cluster` start for the first time.
    New,
    /// The node was added to a running cluster.
    Existing,
}

/// When the nodes compare their data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CorruptCheck {
    /// Before this node serves clients.
    pub(crate) at_start: bool,
    /// This long after the last check.
    pub(crate) interval: Option<Duration>,
    /// After a compaction, but at least this long after the last check.
    pub(crate) after_compaction: Option<Duration>,
}

/// The minimum level of log messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogLevel {
    Debug,
    Info,
    Warn,
    Error,
}

/// Where to write log messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LogOutput {
    Stderr,
    Stdout,
    /// The journal of systemd.
    Journal,
    File(PathBuf),
}

/// The settings for log messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Logging {
    pub(crate) level: LogLevel,
    /// The outputs; at least one.
    pub(crate) outputs: Vec<LogOutput>,
    /// Whether to write each message as a JSON object instead of text.
    pub(crate) json: bool,
    /// How many messages of one kind are written before the limit for repeated messages applies; 0 for no limit.
    pub(crate) repeats_max: u32,
    /// How to rotate the file among the outputs; `None` to let it grow.
    pub(crate) rotation: Option<log::rotation::Settings>,
}

/// The checked configuration of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartConfig {
    /// The name of the node.
    pub name: String,
    /// The directory with its data.
    pub data_dir: PathBuf,
    /// The directory of the Raft log, if it is not in the data directory.
    pub(crate) wal_dir: Option<PathBuf>,
    /// The directory for snapshots that are sent to clients. The node deletes all files in it.
    pub(crate) snapshot_dir: PathBuf,
    pub(crate) listen_client_urls: Vec<Url>,
    pub(crate) advertise_client_urls: Vec<Url>,
    /// The URLs that serve HTTP without gRPC. If empty, the client URLs serve both.
    pub(crate) listen_client_http_urls: Vec<Url>,
    /// The certificates for clients.
    pub(crate) client_tls: Security,
    /// The certificates for other nodes.
    pub(crate) peer_tls: Security,
    pub(crate) listen_peer_urls: Vec<Url>,
    pub(crate) advertise_peer_urls: Vec<Url>,
    pub(crate) listen_metrics_urls: Vec<Url>,
    pub(crate) listen_keyspace_urls: Vec<(String, Url)>,
    pub(crate) keyspace_domain: Option<String>,
    /// How long before the expiry of a certificate the log begins to warn.
    pub(crate) cert_expiry_warning: Duration,
    /// All initial members with their peer URLs, including this one.
    pub(crate) initial_cluster: BTreeMap<String, Vec<Url>>,
    /// Why `--initial-cluster` is invalid, if it is. Only matters if the node has no data.
    pub(crate) invalid_cluster: Option<String>,
    /// Where a node of a new cluster finds the others, if they are not in `initial_cluster`.
    pub(crate) discovery: Option<Discovery>,
    pub(crate) node: NodeSettings,
    pub(crate) cluster_token: String,
    pub(crate) cluster_state: ClusterState,
    pub(crate) force_new_cluster: bool,
    pub(crate) strict_reconfig_check: bool,
    pub(crate) pre_vote: bool,
    pub(crate) corrupt_check: CorruptCheck,
    pub(crate) auth: Auth,
    pub(crate) audit_log: Option<PathBuf>,
    /// Whether the client URLs serve health checks and metrics.
    pub(crate) metrics_on_client_urls: bool,
    /// Whether `/version` never needs credentials.
    pub(crate) public_version: bool,
    pub(crate) console: ConsoleSettings,
    pub(crate) heartbeat_interval: Duration,
    pub(crate) election_timeout: Duration,
    pub(crate) auto_compaction: AutoCompaction,
    pub(crate) progress_notify_interval: Duration,
    pub(crate) limits: Limits,
    pub(crate) logging: Logging,
    /// Whether the metrics include histograms.
    pub(crate) extensive_metrics: bool,
    /// Whether to serve the API as JSON, too.
    pub(crate) json_gateway: bool,
    /// The hosts and origins that may use plain HTTP.
    pub(crate) access: server::Access,
    /// Warnings about ignored options, and about URLs that others cannot reach.
    pub(crate) warnings: Vec<String>,
}

/// Selects the default values that differ between `quorate start` and etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Defaults {
    /// The defaults of `quorate start`.
    Quorate,
    /// The defaults of etcd, if the binary has this name.
    Etcd,
}

impl StartConfig {
    /// The settings for a bug report. A new setting is missing until it is listed here, so no secret gets in by accident.
    pub(crate) fn shown(&self) -> Vec<String> {
        let urls =
            |urls: &[Url]| urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let mut shown = vec![
            format!("listen_client_urls: {}", urls(&self.listen_client_urls)),
            format!("advertise_client_urls: {}", urls(&self.advertise_client_urls)),
            format!("listen_peer_urls: {}", urls(&self.listen_peer_urls)),
            format!("advertise_peer_urls: {}", urls(&self.advertise_peer_urls)),
        ];
        macro_rules! show {
            ($($($field:ident).+),*) => {
                $(shown.push(format!("{}: {:?}", stringify!($($field).+), self.$($field).+));)*
            };
        }
        show!(
            name,
            data_dir,
            wal_dir,
            snapshot_dir,
            keyspace_domain,
            client_tls,
            peer_tls,
            cert_expiry_warning
        );
        show!(
            node.locality,
            node.dead_after,
            node.move_bytes_per_s,
            node.handshakes_max,
            strict_reconfig_check
        );
        show!(
            pre_vote,
            corrupt_check,
            heartbeat_interval,
            election_timeout,
            auto_compaction,
            progress_notify_interval
        );
        show!(limits, logging, audit_log, json_gateway, warnings);
        shown
    }

    /// Where the node is, from the widest tier to the narrowest.
    pub fn locality(&self) -> &[String] {
        &self.node.locality
    }

    /// Checks the options and creates the configuration.
    ///
    /// # Errors
    /// The first problem that it finds.
    pub fn new(flags: &Flags, defaults: Defaults) -> Result<Self> {
        Self::build(flags, defaults).map_err(DaemonError::failed)
    }

    fn build(flags: &Flags, defaults: Defaults) -> std::result::Result<Self, String> {
        let data_dir = flags.data_dir.clone().unwrap_or_else(|| match defaults {
            Defaults::Quorate => "quorate.data".into(),
            Defaults::Etcd => format!("{}.etcd", flags.name.as_deref().unwrap_or("default")),
        });
        let listen_client_urls =
            urls("listen-client-urls", &flags.listen_client_urls, DEFAULT_CLIENT_URL)?;
        let mut warnings = ignored::warnings(flags)?;
        let advertise_client_urls =
            advertised_client_urls(flags, &listen_client_urls, defaults, &mut warnings)?;
        let listen_peer_urls = urls("listen-peer-urls", &flags.listen_peer_urls, DEFAULT_PEER_URL)?;
        let advertise_peer_urls =
            advertised_peer_urls(flags, &listen_peer_urls, defaults, &mut warnings)?;
        let node = NodeSettings::read(flags, &advertise_peer_urls)?;
        let name = flags.name.clone().unwrap_or_else(|| node.default_name(&advertise_peer_urls));
        let initial_cluster = initial_cluster(flags, &name, &advertise_peer_urls);
        let invalid_cluster = initial_cluster.as_ref().err().cloned();
        let (heartbeat_interval, election_timeout) = timing(flags)?;
        let limits = limits(flags, &mut warnings)?;
        let client_tls = Security::for_clients(flags)?;
        let peer_tls = Security::for_peers(flags)?;
        warnings.extend(client_tls.unused("cert-file", &listen_client_urls));
        warnings.extend(peer_tls.unused("peer-cert-file", &listen_peer_urls));
        warnings.extend(super::tls::ignored_suites(flags));
        let gates = FeatureGates::parse(flags.feature_gates.as_deref().unwrap_or_default())?;
        warnings.extend(gates.warning());
        Ok(Self {
            snapshot_dir: snapshot_dir(flags, &data_dir),
            data_dir: data_dir.into(),
            wal_dir: flags.wal_dir.clone().filter(|dir| !dir.is_empty()).map(PathBuf::from),
            listen_client_urls,
            advertise_client_urls,
            listen_client_http_urls: optional_urls(
                "listen-client-http-urls",
                &flags.listen_client_http_urls,
            )?,
            client_tls,
            peer_tls,
            listen_peer_urls,
            advertise_peer_urls,
            listen_metrics_urls: optional_urls("listen-metrics-urls", &flags.listen_metrics_urls)?,
            listen_keyspace_urls: keyspace_urls(flags)?,
            keyspace_domain: keyspace_domain(flags)?,
            cert_expiry_warning: super::tls::expiry_warning(flags)?,
            initial_cluster: initial_cluster.unwrap_or_default(),
            invalid_cluster,
            node,
            discovery: Discovery::read(flags)?,
            cluster_token: flags
                .initial_cluster_token
                .clone()
                .unwrap_or_else(|| "etcd-cluster".into()),
            cluster_state: cluster_state(flags)?,
            force_new_cluster: flags.force_new_cluster.unwrap_or(false),
            strict_reconfig_check: flags.strict_reconfig_check.unwrap_or(true),
            pre_vote: flags.pre_vote.unwrap_or(true),
            corrupt_check: corrupt_check(flags, &gates)?,
            auth: Auth::read(flags, &mut warnings)?,
            audit_log: super::tls::file(&flags.audit_log),
            metrics_on_client_urls: metrics_on_client_urls(flags)?,
            public_version: flags.public_version.unwrap_or(false),
            heartbeat_interval,
            election_timeout,
            auto_compaction: auto_compaction(flags)?,
            progress_notify_interval: progress_interval(flags, &mut warnings)?,
            limits,
            logging: logging(flags)?,
            extensive_metrics: extensive_metrics(flags)?,
            json_gateway: flags.enable_grpc_gateway.unwrap_or(true),
            access: access(flags),
            console: ConsoleSettings::read(flags)?,
            warnings,
            name,
        })
    }
}

/// Adds a subdirectory to the configured directory, because the node deletes all files in it.
fn snapshot_dir(flags: &Flags, data_dir: &str) -> PathBuf {
    match flags.snapshot_dir.as_deref() {
        None | Some("") => PathBuf::from(data_dir).join("snapshots"),
        Some(dir) => PathBuf::from(dir).join("quorate-snapshots"),
    }
}

fn urls(
    flag: &str,
    given: &Option<String>,
    default: &str,
) -> std::result::Result<Vec<Url>, String> {
    let all = Url::list(given.as_deref().unwrap_or(default));
    let mut unique = Vec::new();
    for url in all.map_err(|e| format!("--{flag}: {e}"))? {
        if !unique.contains(&url) {
            unique.push(url);
        }
    }
    Ok(unique)
}

fn optional_urls(flag: &str, given: &Option<String>) -> std::result::Result<Vec<Url>, String> {
    match given.as_deref() {
        None | Some("") => Ok(Vec::new()),
        Some(_) => urls(flag, given, ""),
    }
}

fn keyspace_urls(flags: &Flags) -> std::result::Result<Vec<(String, Url)>, String> {
    const FLAG: &str = "listen-keyspace-urls";
    let given = flags.listen_keyspace_urls.as_deref().unwrap_or_default();
    let mut all = Vec::new();
    for part in given.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (name, url) =
            part.split_once('=').ok_or_else(|| format!("--{FLAG}: {part:?} is not NAME=URL"))?;
        catalog::check_keyspace_name(name)
            .map_err(|error| format!("--{FLAG}: {name:?}: {error}"))?;
        let urls = urls(FLAG, &Some(url.to_owned()), "")?;
        all.extend(urls.into_iter().map(|url| (name.to_owned(), url)));
    }
    Ok(all)
}

fn keyspace_domain(flags: &Flags) -> std::result::Result<Option<String>, String> {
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

fn advertised_client_urls(
    flags: &Flags,
    listen: &[Url],
    defaults: Defaults,
    warnings: &mut Vec<String>,
) -> std::result::Result<Vec<Url>, String> {
    const FLAG: &str = "advertise-client-urls";
    match (&flags.advertise_client_urls, &flags.listen_client_urls) {
        (given @ Some(_), _) => {
            let urls = urls(FLAG, given, "")?;
            advertise::check(FLAG, &urls, warnings);
            Ok(urls)
        }
        (None, Some(_)) if defaults == Defaults::Etcd => {
            Err("--advertise-client-urls is required when --listen-client-urls is set explicitly"
                .into())
        }
        (None, _) => Ok(advertise::reachable(FLAG, listen, warnings)),
    }
}

fn advertised_peer_urls(
    flags: &Flags,
    listen: &[Url],
    defaults: Defaults,
    warnings: &mut Vec<String>,
) -> std::result::Result<Vec<Url>, String> {
    const FLAG: &str = "initial-advertise-peer-urls";
    let given = &flags.initial_advertise_peer_urls;
    // Command lines that are written for etcd may rely on its default.
    let is_for_etcd = defaults == Defaults::Etcd || flags.initial_cluster.is_some();
    let follows_listen =
        !is_for_etcd || listen.iter().any(|url| advertise::unspecified(url).is_some());
    if given.is_none() && follows_listen {
        return Ok(advertise::reachable(FLAG, listen, warnings));
    }
    let urls = urls(FLAG, given, DEFAULT_PEER_URL)?;
    advertise::check(FLAG, &urls, warnings);
    Ok(urls)
}

fn cluster_state(flags: &Flags) -> std::result::Result<ClusterState, String> {
    match flags.initial_cluster_state.as_deref() {
        None | Some("new") => Ok(ClusterState::New),
        Some("existing") => Ok(ClusterState::Existing),
        Some(other) => Err(format!(
            "invalid value {other:?} for --initial-cluster-state: use new, or existing for a member that was \
             added to a running cluster"
        )),
    }
}

/// Parses the initial members. `node` checks them if the node starts for the first time, and ignores them later.
fn initial_cluster(
    flags: &Flags,
    name: &str,
    advertised: &[Url],
) -> std::result::Result<BTreeMap<String, Vec<Url>>, String> {
    match flags.initial_cluster.as_deref() {
        None | Some("") => Ok(BTreeMap::from([(name.to_owned(), advertised.to_vec())])),
        Some(text) => parse_cluster("--initial-cluster", text),
    }
}

/// Parses nodes of the form `NAME=URL,...`. A node may occur several times, with different URLs.
pub(crate) fn parse_cluster(
    flag: &str,
    text: &str,
) -> std::result::Result<BTreeMap<String, Vec<Url>>, String> {
    let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
    for part in text.split(',') {
        let (name, url) = part
            .split_once('=')
            .ok_or_else(|| format!("{flag}: {part:?} is not of the form NAME=URL"))?;
        let url = url.parse().map_err(|e| format!("{flag}: {e}"))?;
        members.entry(name.trim().to_owned()).or_default().push(url);
    }
    Ok(members)
}

fn timing(flags: &Flags) -> std::result::Result<(Duration, Duration), String> {
    let heartbeat = Duration::from_millis(flags.heartbeat_interval.unwrap_or(100));
    let election = Duration::from_millis(flags.election_timeout.unwrap_or(1000));
    if heartbeat.is_zero() {
        return Err("--heartbeat-interval must be >0 (set to 0ms)".into());
    }
    if heartbeat.saturating_mul(HEARTBEATS_PER_ELECTION_MIN) > election {
        return Err(format!(
            "--election-timeout[{}ms] should be at least as 5 times as --heartbeat-interval[{}ms]",
            election.as_millis(),
            heartbeat.as_millis()
        ));
    }
    if election > ELECTION_TIMEOUT_MAX {
        return Err(format!(
            "--election-timeout[{}ms] is too long, and should be set less than {}ms",
            election.as_millis(),
            ELECTION_TIMEOUT_MAX.as_millis()
        ));
    }
    Ok((heartbeat, election))
}

/// etcd has had three options for the check at the start. The feature gate is the newest one.
fn corrupt_check(flags: &Flags, gates: &FeatureGates) -> std::result::Result<CorruptCheck, String> {
    let old = || go_bool(flags.experimental_initial_corrupt_check.as_deref()?).ok();
    let interval =
        flags.corrupt_check_time.as_ref().or(flags.experimental_corrupt_check_time.as_ref());
    let interval = interval.map_or(Ok(CORRUPT_CHECK_INTERVAL), |time| parse_duration(time));
    let interval = interval.map_err(|e| format!("--corrupt-check-time: {e}"))?;
    let pause = flags.compact_hash_check_time.as_deref();
    let pause = time_or_default("compact-hash-check-time", pause, COMPACT_HASH_CHECK_PAUSE)?;
    Ok(CorruptCheck {
        at_start: flags.initial_corrupt_check.or_else(old).unwrap_or(gates.initial_corrupt_check),
        interval: Some(interval).filter(|interval| !interval.is_zero()),
        after_compaction: gates.compact_hash_check.then_some(pause),
    })
}

fn metrics_on_client_urls(flags: &Flags) -> std::result::Result<bool, String> {
    match (flags.metrics_on_client_urls, flags.listen_metrics_urls.as_deref()) {
        (Some(false), None | Some("")) => {
            Err("--metrics-on-client-urls=false requires --listen-metrics-urls".to_owned())
        }
        (given, _) => Ok(given.unwrap_or(true)),
    }
}

/// Parses a time. 0 means the default.
pub(crate) fn time_or_default(
    flag: &str,
    given: Option<&str>,
    default: Duration,
) -> std::result::Result<Duration, String> {
    let time = given.map_or(Ok(default), parse_duration).map_err(|e| format!("--{flag}: {e}"))?;
    Ok(if time.is_zero() { default } else { time })
}

fn auto_compaction(flags: &Flags) -> std::result::Result<AutoCompaction, String> {
    let retention = flags.auto_compaction_retention.as_deref().unwrap_or("0");
    let bad = || format!("error parsing CompactionRetention: {retention:?}");
    match flags.auto_compaction_mode.as_deref().unwrap_or("periodic") {
        _ if matches!(retention, "" | "0") => Ok(AutoCompaction::Off),
        "revision" => {
            let revisions: i64 = retention.parse().map_err(|_| bad())?;
            if revisions < 0 { Err(bad()) } else { Ok(AutoCompaction::Revision(revisions)) }
        }
        "periodic" => {
            // A number without a unit means hours.
            let time = match retention.parse::<u32>() {
                Ok(hours) => Duration::from_secs(3600) * hours,
                Err(_) => parse_duration(retention).map_err(|_| bad())?,
            };
            Ok(if time.is_zero() { AutoCompaction::Off } else { AutoCompaction::Periodic(time) })
        }
        other => Err(format!("unknown auto-compaction-mode {other:?}: use periodic or revision")),
    }
}

fn progress_interval(
    flags: &Flags,
    warnings: &mut Vec<String>,
) -> std::result::Result<Duration, String> {
    let flag = "watch-progress-notify-interval";
    let current = flags.watch_progress_notify_interval.as_deref();
    let given = current.or(flags.experimental_watch_progress_notify_interval.as_deref());
    let default = etcd::watch::Limits::default().progress_interval;
    let interval = time_or_default(flag, given, default)?;
    if interval < PROGRESS_INTERVAL_MIN {
        let min_ms = PROGRESS_INTERVAL_MIN.as_millis();
        warnings.push(format!("--{flag} is raised to the minimum of {min_ms}ms"));
    }
    Ok(interval.max(PROGRESS_INTERVAL_MIN))
}

fn logging(flags: &Flags) -> std::result::Result<Logging, String> {
    let level = flags.log_level.as_deref().unwrap_or("info");
    let level = match level.to_lowercase().as_str() {
        "debug" => LogLevel::Debug,
        "info" => LogLevel::Info,
        "warn" => LogLevel::Warn,
        "error" | "dpanic" | "panic" | "fatal" => LogLevel::Error,
        _ => return Err(format!("unknown log level {level:?}: use debug, info, warn or error")),
    };
    let outputs = match flags.log_outputs.as_deref() {
        None | Some("") => vec![LogOutput::Stderr],
        Some(text) => text
            .split(',')
            .map(|output| match output.trim() {
                "default" | "stderr" => LogOutput::Stderr,
                "stdout" => LogOutput::Stdout,
                "systemd/journal" => LogOutput::Journal,
                path => LogOutput::File(path.into()),
            })
            .collect(),
    };
    let json = match flags.log_format.as_deref().unwrap_or("json") {
        "json" | "" => true,
        "console" => false,
        other => return Err(format!("unknown log format {other:?}: use json or console")),
    };
    let repeats_max = flags.log_repeats_max.unwrap_or(log::REPEATS_MAX);
    let rotation = rotation(flags, &outputs)?;
    Ok(Logging { level, outputs, json, repeats_max, rotation })
}

fn rotation(
    flags: &Flags,
    outputs: &[LogOutput],
) -> std::result::Result<Option<log::rotation::Settings>, String> {
    if !flags.enable_log_rotation.unwrap_or(false) {
        return Ok(None);
    }
    if outputs.iter().filter(|output| matches!(output, LogOutput::File(_))).count() != 1 {
        return Err("--enable-log-rotation: --log-outputs must contain exactly one file".into());
    }
    let settings = flags.log_rotation_config_json.as_deref().unwrap_or("{}");
    serde_json::from_str(settings).map(Some).map_err(|e| format!("--log-rotation-config-json: {e}"))
}

fn access(flags: &Flags) -> server::Access {
    let list = |text: &str| {
        text.split(',').map(|part| part.trim().to_owned()).filter(|part| !part.is_empty()).collect()
    };
    let hosts = list(flags.host_whitelist.as_deref().unwrap_or(server::ANY));
    let origins = list(flags.cors.as_deref().unwrap_or_default());
    server::Access { hosts, origins, own_hosts: Vec::new() }
}

fn extensive_metrics(flags: &Flags) -> std::result::Result<bool, String> {
    match flags.metrics.as_deref().unwrap_or("basic") {
        "basic" | "" => Ok(false),
        "extensive" => Ok(true),
        other => Err(format!("--metrics={other}: use basic or extensive")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(change: impl FnOnce(&mut Flags)) -> std::result::Result<StartConfig, String> {
        let mut flags = Flags::default();
        change(&mut flags);
        StartConfig::build(&flags, Defaults::Quorate)
    }

    fn some(text: &str) -> Option<String> {
        Some(text.to_owned())
    }

    #[test]
    fn without_options_the_member_forms_a_cluster_on_localhost() {
        let config = start(|_| {}).unwrap();
        assert_eq!(config.name, "default");
        assert_eq!(config.data_dir, PathBuf::from("quorate.data"));
        assert_eq!(config.listen_client_urls[0].to_string(), "http://localhost:2379");
        assert_eq!(config.advertise_client_urls, config.listen_client_urls);
        assert_eq!(config.initial_cluster["default"], config.advertise_peer_urls);
        assert_eq!(config.limits.txn_ops_max, 128);
        assert_eq!(config.limits.request_bytes_max, 1_572_864);
        assert_eq!(config.limits.quota_bytes, None);
        assert_eq!(config.auto_compaction, AutoCompaction::Off);
        assert_eq!(config.warnings, [""; 0]);
        let etcd = StartConfig::build(&Flags::default(), Defaults::Etcd).unwrap();
        assert_eq!(etcd.data_dir, PathBuf::from("default.etcd"));
    }

    #[test]
    fn the_initial_cluster_must_contain_the_member_with_its_urls() {
        let three = some("a=http://h:1,b=http://h:2,c=http://h:3,c=http://i:3");
        let config = start(|flags| {
            flags.name = some("c");
            flags.initial_cluster = three.clone();
            flags.initial_advertise_peer_urls = some("http://i:3,http://h:3");
        })
        .unwrap();
        assert_eq!(config.initial_cluster.len(), 3);
        let error = |name: &str, urls: &str, cluster: Option<String>| {
            let config = start(|flags| {
                flags.name = some(name);
                flags.initial_advertise_peer_urls = some(urls);
                flags.initial_cluster = cluster;
            });
            let config = config.unwrap();
            let invalid = config.invalid_cluster.clone();
            invalid.unwrap_or_else(|| crate::node_config(&config).validate().unwrap_err())
        };
        assert!(error("d", "http://h:4", three.clone()).contains("couldn't find local name \"d\""));
        assert!(error("a", "http://h:9", three).contains("--initial-cluster has a="));
        let twice = some("a=http://h:1,b=http://h:1");
        assert!(error("a", "http://h:1", twice).contains("both"));
        assert!(error("a", "http://h:1", some("a")).contains("not of the form NAME=URL"));
    }

    #[test]
    fn the_timeouts_must_match() {
        let timing = |heartbeat, election| {
            start(|flags| {
                (flags.heartbeat_interval, flags.election_timeout) = (heartbeat, election)
            })
        };
        assert!(timing(Some(100), Some(500)).is_ok());
        assert!(timing(Some(100), Some(499)).unwrap_err().contains("at least as 5 times"));
        assert!(timing(Some(0), None).unwrap_err().contains("must be >0"));
        assert!(timing(None, Some(60_000)).unwrap_err().contains("too long"));
    }

    #[test]
    fn unsupported_security_options_are_rejected() {
        assert!(start(|flags| flags.cert_file = some("c.pem")).unwrap_err().contains("--key-file"));
        let suites = start(|flags| flags.cipher_suites = some("TLS_RSA_WITH_RC4_128_SHA"));
        assert!(suites.unwrap_err().contains("--cipher-suites"));
    }

    #[test]
    fn peers_learn_the_listen_address_unless_the_options_are_those_of_etcd() {
        let advertised = |initial_cluster: Option<&str>| {
            let config = start(|flags| {
                flags.listen_peer_urls = some("http://10.0.0.7:2390");
                flags.initial_cluster = initial_cluster.map(str::to_owned);
            });
            config.unwrap().advertise_peer_urls[0].to_string()
        };
        assert_eq!(advertised(None), "http://10.0.0.7:2390");
        assert_eq!(advertised(Some("default=http://localhost:2380")), DEFAULT_PEER_URL);
    }

    #[test]
    fn a_member_never_advertises_all_addresses_by_itself() {
        let config = start(|flags| {
            flags.listen_client_urls = some("http://0.0.0.0:2379");
            flags.listen_peer_urls = some("http://[::]:2390");
        })
        .unwrap();
        let [client, peer] = [&config.advertise_client_urls[0], &config.advertise_peer_urls[0]];
        assert!(client.to_string().ends_with(":2379") && peer.to_string().ends_with(":2390"));
        for url in [client, peer] {
            assert_eq!(advertise::unspecified(url), None, "{url}");
        }
        let warned = start(|flags| flags.advertise_client_urls = some("http://0.0.0.0:1")).unwrap();
        assert!(
            warned.warnings[0].contains("Set --advertise-client-urls"),
            "{:?}",
            warned.warnings
        );
    }

    #[test]
    fn etcd_requires_the_urls_to_advertise() {
        let mut flags =
            Flags { listen_client_urls: some("http://0.0.0.0:2379"), ..Flags::default() };
        assert!(StartConfig::build(&flags, Defaults::Quorate).is_ok());
        assert!(StartConfig::build(&flags, Defaults::Etcd).unwrap_err().contains("is required"));
        flags.advertise_client_urls = some("http://h:2379");
        assert!(StartConfig::build(&flags, Defaults::Etcd).is_ok());
    }

    #[test]
    fn compaction_accepts_durations_hours_and_revisions() {
        let compaction = |mode: &str, retention: &str| {
            start(|flags| {
                flags.auto_compaction_mode = some(mode);
                flags.auto_compaction_retention = some(retention);
            })
            .map(|config| config.auto_compaction)
        };
        let minutes = |minutes: u64| AutoCompaction::Periodic(Duration::from_secs(60 * minutes));
        assert_eq!(compaction("periodic", "5m"), Ok(minutes(5)));
        assert_eq!(compaction("periodic", "2"), Ok(minutes(120)));
        assert_eq!(compaction("revision", "1000"), Ok(AutoCompaction::Revision(1000)));
        assert_eq!(compaction("revision", "0"), Ok(AutoCompaction::Off));
        assert!(compaction("revision", "5m").is_err());
        assert!(compaction("weekly", "1").is_err());
    }

    #[test]
    fn a_time_of_zero_means_the_default() {
        let config = |time: &str| {
            start(|flags| {
                flags.watch_progress_notify_interval = some(time);
                flags.grpc_keepalive_min_time = some(time);
            })
            .unwrap()
        };
        let times = |config: &StartConfig| {
            (config.progress_notify_interval, config.limits.ping_interval_min)
        };
        let default = start(|_| {}).unwrap();
        assert_eq!(times(&config("0s")), times(&default));
        assert_eq!(times(&config("7s")), (Duration::from_secs(7), Duration::from_secs(7)));
        let raised = config("1ms");
        assert_eq!(raised.progress_notify_interval, PROGRESS_INTERVAL_MIN);
        assert_eq!(raised.warnings.len(), 1, "{:?}", raised.warnings);
    }

    #[test]
    fn limits_and_log_settings_are_parsed() {
        let config = start(|flags| {
            flags.quota_backend_bytes = Some(-1);
            flags.max_request_bytes = Some(15 << 20);
            flags.log_outputs = some("stdout,/tmp/x.log");
            flags.log_level = some("panic");
        })
        .unwrap();
        assert_eq!(config.limits.quota_bytes, None);
        assert_eq!(config.warnings.len(), 1);
        assert_eq!(
            config.logging.outputs,
            [LogOutput::Stdout, LogOutput::File("/tmp/x.log".into())]
        );
        assert_eq!(config.logging.level, LogLevel::Error);
        assert!(start(|flags| flags.max_txn_ops = Some(0)).is_err());
        let refused = start(|flags| flags.max_request_bytes = Some((15 << 20) + 1)).unwrap_err();
        assert!(refused.contains("--max-request-bytes=15728641"), "{refused}");
        assert!(refused.contains("at most 15728640"), "{refused}");
        assert!(start(|flags| flags.max_txn_ops = Some(0)).is_err());
        let warned = start(|flags| flags.snapshot_count = Some(9)).unwrap();
        assert!(warned.warnings[0].contains("--snapshot-count=9 is ignored"));
        assert_eq!(config.snapshot_dir, PathBuf::from("quorate.data/snapshots"));
        let elsewhere = start(|flags| flags.snapshot_dir = some("/big")).unwrap();
        assert_eq!(elsewhere.snapshot_dir, PathBuf::from("/big/quorate-snapshots"));
        assert!(start(|flags| flags.log_level = some("loud")).is_err());
        let rotated = |outputs: &str, settings: &str| {
            start(|flags| {
                flags.enable_log_rotation = Some(true);
                flags.log_outputs = some(outputs);
                flags.log_rotation_config_json = some(settings);
            })
        };
        assert!(rotated("stderr,a.log", r#"{"maxsize":5}"#).unwrap().logging.rotation.is_some());
        assert!(rotated("stderr", "{}").unwrap_err().contains("exactly one file"));
        assert!(rotated("a.log", "5MB").unwrap_err().contains("--log-rotation-config-json"));
        assert!(start(|flags| flags.metrics = some("none")).is_err());
    }
}
