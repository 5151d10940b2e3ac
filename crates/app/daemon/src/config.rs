//! The configuration of a node.
//!
//! This module finds all errors that can be detected before the node opens a file or a port. Its messages are those
//! of etcd, if etcd checks the same. Options of etcd that Quorate does not support are an error if it would be
//! dangerous to ignore them (proxy mode). All others only cause a warning, so that a Quorate node can replace an
//! etcd member with the same command line.
//!
//! A setting is declared in the configuration of the crate that uses it, together with its default. The modules here begin with
//! these defaults, and overwrite the settings whose options are given.

mod consul_options;
mod limits;
mod node_options;
mod server_options;
pub(crate) mod tuning;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use net::Url;
use server::ServerConfig;

use self::tuning::Tuning;
use super::auth::{self, JwtFiles};
use super::discovery::Discovery;
use super::feature_gates::FeatureGates;
use super::flags::Flags;
use super::tls::Security;
use super::traces::TraceOptions;
use super::unattended::{self, BackupOptions};
use super::units::parse_duration;
use super::{advertise, console, feature_gates, ignored, list, log};
use crate::error::{DaemonError, Result};

/// The default peer URL.
const DEFAULT_PEER_URL: &str = "http://localhost:2380";
/// The defaults of `--corrupt-check-time` and `--compact-hash-check-time`.
const CORRUPT_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
const COMPACT_HASH_CHECK_PAUSE: Duration = Duration::from_secs(60);

/// When the nodes compare their data.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CorruptCheck {
    /// Before this node serves clients.
    pub(crate) at_start: bool,
    /// While this node runs.
    pub(crate) schedule: node::CheckSchedule,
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
#[derive(Debug, Clone)]
pub struct StartConfig {
    /// The settings of the node. [`node_config`](crate::node_config) adds the peer URLs, which discovery can still change.
    pub(crate) node: node::Config,
    /// The settings of the server and the API, without those that need a file: certificates, keys and the audit log.
    pub(crate) server: ServerConfig,
    pub(crate) advertise_client_urls: Vec<Url>,
    pub(crate) listen_peer_urls: Vec<Url>,
    pub(crate) advertise_peer_urls: Vec<Url>,
    /// All initial members with their peer URLs, including this one.
    pub(crate) initial_cluster: BTreeMap<String, Vec<Url>>,
    /// Why `--initial-cluster` is invalid, if it is. Only matters if the node has no data.
    pub(crate) invalid_cluster: Option<String>,
    /// Where a node of a new cluster finds the others, if they are not in `initial_cluster`.
    pub(crate) discovery: Option<Discovery>,
    pub(crate) locality: Vec<String>,
    /// The certificates for clients.
    pub(crate) client_tls: Security,
    /// The certificates for other nodes.
    pub(crate) peer_tls: Security,
    /// The keys for JSON Web Tokens.
    pub(crate) jwt: Option<JwtFiles>,
    pub(crate) root_password_file: Option<PathBuf>,
    pub(crate) backups: Option<BackupOptions>,
    pub(crate) audit_log: Option<PathBuf>,
    /// Whether the node compares its data with that of the others before it serves clients.
    pub(crate) checks_data_at_start: bool,
    pub(crate) logging: Logging,
    /// `None` if tracing is off.
    pub(crate) traces: Option<TraceOptions>,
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
            format!("listen_client_urls: {}", urls(&self.server.listen_client_urls)),
            format!("advertise_client_urls: {}", urls(&self.advertise_client_urls)),
            format!("listen_peer_urls: {}", urls(&self.listen_peer_urls)),
            format!("advertise_peer_urls: {}", urls(&self.advertise_peer_urls)),
        ];
        macro_rules! show {
            ($config:expr => $($field:ident),*) => {
                $(shown.push(format!("{}: {:?}", stringify!($field), $config.$field));)*
            };
        }
        show!(self.node => name, data_dir, log_dir, peer_handshakes_max);
        show!(self.node => pre_vote, heartbeat_interval, election_timeout, core);
        show!(self.node => limits, memory, requests_in_flight_max);
        show!(self.node => snapshot_catchup_entries, compaction_batch);
        show!(self.server => cert_expiry_warning, json_gateway, read_bytes_per_s_min);
        show!(self.server.http2 => streams_max, ping_interval_min, keepalive_interval, keepalive_timeout);
        show!(self.server.api => snapshot_dir, keyspace_domain, watch_limits, pools, slow_request);
        show!(self.server.api => keyspace_watches_max, keyspace_streams_max, memory_wait_max);
        show!(self.server.api.auth => bcrypt_threads);
        show!(self => locality, client_tls, peer_tls, checks_data_at_start, logging, audit_log, warnings);
        show!(self => traces);
        shown
    }

    /// The name of the node.
    pub fn name(&self) -> &str {
        &self.node.name
    }

    /// The directory with its data.
    pub fn data_dir(&self) -> &Path {
        &self.node.data_dir
    }

    /// Where the node is, from the widest tier to the narrowest.
    pub fn locality(&self) -> &[String] {
        &self.locality
    }

    /// Checks the options and creates the configuration.
    ///
    /// # Errors
    /// The first problem that it finds.
    pub fn new(flags: &Flags, defaults: Defaults) -> Result<Self> {
        Self::build(flags, defaults).map_err(DaemonError::failed)
    }

    fn build(flags: &Flags, defaults: Defaults) -> std::result::Result<Self, String> {
        let data_dir = data_dir(flags, defaults);
        if data_dir.is_empty() {
            return Err(
                "--data-dir is empty: omit it for the default, or use . for the current directory"
                    .into(),
            );
        }
        let mut warnings = ignored::warnings(flags)?;
        let tuning = &Tuning::read(&flags.limit)?;
        let listen_peer_urls = urls("listen-peer-urls", &flags.listen_peer_urls, DEFAULT_PEER_URL)?;
        let node_set = unattended::node_set(flags)?;
        let advertise_peer_urls = match &node_set {
            Some(node_set) => urls("peers", &None, &node_set.own_url())?,
            None => advertised_peer_urls(flags, &listen_peer_urls, defaults, &mut warnings)?,
        };

        let mut node = node_options::read(
            flags,
            tuning,
            data_dir.into(),
            &advertise_peer_urls,
            &mut warnings,
        )?;
        node.set = node_set;
        let mut server = server_options::read(flags, tuning, &node.data_dir, &mut warnings)?;
        server.consul =
            consul_options::read(flags, tuning, node.memory.client_bytes, &mut warnings)?;
        let advertise_client_urls =
            advertised_client_urls(flags, &server.listen_client_urls, defaults, &mut warnings)?;
        console::read(flags, &advertise_client_urls, &mut server)?;
        let jwt = auth::read(flags, &mut server.api.auth, &mut node.limits, &mut warnings)?;

        let gates = FeatureGates::read(flags)?;
        warnings.extend(gates.warning());
        let checks = corrupt_check(flags, &gates)?;
        node.core.checks = checks.schedule;
        server.api.feature_gates = feature_gates::effective(checks);
        server_options::follow_node(&mut server, &node);

        let client_tls = Security::for_clients(flags)?;
        let peer_tls = Security::for_peers(flags)?;
        let served = [&server.listen_client_urls[..], &server.consul.listen_urls].concat();
        super::tls::check_restrictions(flags, &server)?;
        warnings.extend(client_tls.unused("cert-file", &served));
        warnings.extend(peer_tls.unused("peer-cert-file", &listen_peer_urls));
        warnings.extend(super::tls::ignored_suites(flags));
        let initial_cluster = initial_cluster(flags, &node.name, &advertise_peer_urls);
        let traces = TraceOptions::read(flags, defaults, &node.name)?;
        Ok(Self {
            node,
            server,
            advertise_client_urls,
            listen_peer_urls,
            advertise_peer_urls,
            invalid_cluster: initial_cluster.as_ref().err().cloned(),
            initial_cluster: initial_cluster.unwrap_or_default(),
            discovery: Discovery::read(flags)?,
            locality: node_options::locality(flags)?,
            client_tls,
            peer_tls,
            jwt,
            root_password_file: unattended::root_password_file(flags)?,
            backups: BackupOptions::read(flags)?,
            audit_log: super::tls::file(&flags.audit_log),
            checks_data_at_start: checks.at_start,
            logging: logging(flags, tuning)?,
            traces,
            warnings,
        })
    }
}

pub(crate) fn data_dir(flags: &Flags, defaults: Defaults) -> String {
    flags.data_dir.clone().unwrap_or_else(|| match defaults {
        Defaults::Quorate => "quorate.data".into(),
        Defaults::Etcd => format!("{}.etcd", flags.name.as_deref().unwrap_or("default")),
    })
}

/// Overwrites a setting if its option is given.
pub(crate) fn set<T>(setting: &mut T, given: Option<T>) {
    if let Some(value) = given {
        *setting = value;
    }
}

/// Overwrites a time if its option is given, and is not 0.
fn set_time(
    setting: &mut Duration,
    flag: &str,
    given: &Option<String>,
) -> std::result::Result<(), String> {
    *setting = time_or_default(flag, given.as_deref(), *setting)?;
    Ok(())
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
    for part in list::items(Some(text)) {
        let (name, url) = part
            .split_once('=')
            .ok_or_else(|| format!("{flag}: {part:?} is not of the form NAME=URL"))?;
        let url = url.parse().map_err(|e| format!("{flag}: {e}"))?;
        members.entry(name.trim().to_owned()).or_default().push(url);
    }
    if members.is_empty() {
        return Err(format!("{flag}: {text:?} is not of the form NAME=URL"));
    }
    Ok(members)
}

/// The option for the check at the start has priority over its feature gate.
fn corrupt_check(flags: &Flags, gates: &FeatureGates) -> std::result::Result<CorruptCheck, String> {
    let interval =
        flags.corrupt_check_time.as_deref().map_or(Ok(CORRUPT_CHECK_INTERVAL), parse_duration);
    let interval = interval.map_err(|e| format!("--corrupt-check-time: {e}"))?;
    let pause = flags.compact_hash_check_time.as_deref();
    let pause = time_or_default("compact-hash-check-time", pause, COMPACT_HASH_CHECK_PAUSE)?;
    Ok(CorruptCheck {
        at_start: flags.initial_corrupt_check.unwrap_or(gates.initial_corrupt_check),
        schedule: node::CheckSchedule {
            interval: Some(interval).filter(|interval| !interval.is_zero()),
            after_compaction: gates.compact_hash_check.then_some(pause),
        },
    })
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

fn logging(flags: &Flags, tuning: &Tuning) -> std::result::Result<Logging, String> {
    let level = flags.log_level.as_deref().unwrap_or("info");
    let level = match level.to_lowercase().as_str() {
        "debug" => LogLevel::Debug,
        "info" | "" => LogLevel::Info,
        "warn" | "warning" => LogLevel::Warn,
        "error" | "dpanic" | "panic" | "fatal" => LogLevel::Error,
        _ => return Err(format!("unknown log level {level:?}: use debug, info, warn or error")),
    };
    let output = |name| match name {
        "default" | "stderr" => LogOutput::Stderr,
        "stdout" => LogOutput::Stdout,
        "systemd/journal" => LogOutput::Journal,
        path => LogOutput::File(PathBuf::from(path)),
    };
    let mut outputs: Vec<_> = list::items(flags.log_outputs.as_deref()).map(output).collect();
    if outputs.is_empty() {
        outputs.push(LogOutput::Stderr);
    }
    let json = match flags.log_format.as_deref().unwrap_or("json") {
        "json" | "" => true,
        "console" => false,
        other => return Err(format!("unknown log format {other:?}: use json or console")),
    };
    let repeats_max = tuning.log_repeats_max.unwrap_or(log::REPEATS_MAX);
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

#[cfg(test)]
mod tests {
    use node::AutoCompaction;

    use super::server_options::PROGRESS_INTERVAL_MIN;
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
        assert_eq!(config.node.name, "default");
        assert_eq!(config.node.data_dir, PathBuf::from("quorate.data"));
        assert_eq!(config.server.listen_client_urls[0].to_string(), "http://localhost:2379");
        assert_eq!(config.advertise_client_urls, config.server.listen_client_urls);
        assert_eq!(config.initial_cluster["default"], config.advertise_peer_urls);
        assert_eq!(config.node.limits.max_txn_ops, 128);
        assert_eq!(config.node.limits.max_request_bytes, 1_572_864);
        assert_eq!(config.node.limits.quota_bytes, None);
        assert_eq!(config.node.core.auto_compaction, AutoCompaction::Off);
        assert_eq!(config.warnings, [""; 0]);
        let etcd = StartConfig::build(&Flags::default(), Defaults::Etcd).unwrap();
        assert_eq!(etcd.node.data_dir, PathBuf::from("default.etcd"));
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
    fn spaces_and_empty_items_do_not_count_in_any_list() {
        let config = |form: fn(&str) -> String| {
            let list = |items: &str| Some(form(items));
            let flags = Flags {
                listen_client_urls: list("https://127.0.0.1:1,http://127.0.0.1:2"),
                advertise_client_urls: list("https://h:1"),
                listen_client_http_urls: list("http://127.0.0.1:3"),
                listen_peer_urls: list("https://127.0.0.1:4"),
                initial_advertise_peer_urls: list("https://h:4"),
                listen_metrics_urls: list("http://127.0.0.1:5"),
                listen_consul_urls: list("http://127.0.0.1:6"),
                listen_dns: list("127.0.0.1:7"),
                initial_cluster: list("default=https://h:4,b=https://i:4"),
                locality: list("region=eu,zone=b"),
                cors: list("http://a,http://b"),
                host_whitelist: list("a,b"),
                feature_gates: list("InitialCorruptCheck=true"),
                log_outputs: list("stderr,stdout"),
                auth_token: list("jwt,sign-method=RS256,priv-key=k"),
                cipher_suites: list("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"),
                client_cert_allowed_hostname: list("a,b"),
                peer_cert_allowed_cn: list("a,b"),
                auto_tls: Some(true),
                peer_auto_tls: Some(true),
                trusted_ca_file: some("ca"),
                peer_trusted_ca_file: some("ca"),
                memory_bytes: Some(1 << 30),
                ..Flags::default()
            };
            format!("{:?}", StartConfig::build(&flags, Defaults::Quorate).unwrap())
        };
        assert_eq!(
            config(|list| format!(" {}, ", list.replace(',', " ,, "))),
            config(str::to_owned)
        );
    }

    #[test]
    fn an_option_that_would_not_protect_the_node_is_refused() {
        let refusal = |change: fn(&mut Flags)| start(change).unwrap_err();
        assert!(refusal(|flags| flags.client_cert_auth = Some(true)).contains("https"));
        assert!(refusal(|flags| flags.root_password_file = some("")).contains("empty"));
        assert!(refusal(|flags| flags.data_dir = some("")).contains("empty"));
        assert!(refusal(|flags| flags.auth_token = some("jwt,tll=1m")).contains("tll"));
        assert!(refusal(|flags| flags.auth_token = some("simple,ttl=1m")).contains("ttl"));
        assert!(refusal(|flags| flags.bcrypt_cost = Some(32)).contains("--bcrypt-cost"));
        assert!(refusal(|flags| flags.dead_after = some("300ns")).contains("--dead-after"));
        assert!(refusal(|flags| flags.peer_cert_allowed_cn = some(",")).contains("names nothing"));
        let unchecked = refusal(|flags| {
            flags.listen_client_urls = some("https://127.0.0.1:1");
            flags.auto_tls = Some(true);
            flags.client_crl_file = some("crl");
        });
        assert!(unchecked.contains("--client-crl-file") && unchecked.contains("--trusted-ca-file"));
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
            .map(|config| config.node.core.auto_compaction)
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
            (
                config.server.api.watch_limits.progress_interval,
                config.server.http2.ping_interval_min,
            )
        };
        let default = start(|_| {}).unwrap();
        assert_eq!(times(&config("0s")), times(&default));
        assert_eq!(times(&config("7s")), (Duration::from_secs(7), Duration::from_secs(7)));
        let raised = config("1ms");
        assert_eq!(raised.server.api.watch_limits.progress_interval, PROGRESS_INTERVAL_MIN);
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
        assert_eq!(config.node.limits.quota_bytes, None);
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
        assert_eq!(config.server.api.snapshot_dir, PathBuf::from("quorate.data/snapshots"));
        let elsewhere = start(|flags| flags.snapshot_dir = some("/big")).unwrap();
        assert_eq!(elsewhere.server.api.snapshot_dir, PathBuf::from("/big/quorate-snapshots"));
        let warning = start(|flags| flags.log_level = some("warning")).unwrap();
        assert_eq!(warning.logging.level, LogLevel::Warn);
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
