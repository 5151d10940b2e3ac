//! Metrics. Their names are those of etcd, because existing dashboards depend on them.
//!
//! The counters of all methods are created at the start, so a call only has to increment them. The page always has the
//! text format 0.0.4, like that of etcd. The newer OpenMetrics would change the names of some counters.

pub(crate) mod page;
mod status;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

pub(crate) use status::StateNumbers;

use self::status::StatusGauges;
use crate::call::Call;
use crate::failure::{Failure, code_name};
use crate::monitor::cause::Cause;
use crate::status::{RaftStatus, ReplicaStatus};
use crate::version::{API_VERSION, CLUSTER_VERSION};

/// The number of client versions with separate counters. Further versions are counted as `other`, because clients can
/// send any text.
const CLIENT_VERSIONS_MAX: usize = 64;

/// The names of all codes of gRPC except OK.
const ERROR_CODES: [&str; 16] = [
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

const HEALTH_SUCCESS: &str = "The total number of successful health checks";
const HEALTH_FAILURES: &str = "The total number of failed health checks";
const SLOW_REQUESTS: &str = "Calls that took longer than the limit for the log";
const OVERTAKEN_WATCHES: &str =
    "Running watches that a compaction has cancelled, because they were behind";
const DIRECT_QUERIES: &str =
    "Reads of data ranges that other nodes have answered without their core threads";
const FORWARDED_CALLS: &str =
    "Calls that this node has sent to other nodes, including retried ones";
const CONTINUED_STREAMS: &str =
    "Watch streams that have left their replica, to continue at another one";
const REFUSED_STREAMS: &str =
    "Streams and waiting calls that were refused by --max-keyspace-streams";
const REFUSED_WATCHES: &str = "Watches that were refused by --max-keyspace-watches";
const OVERSIZED_WATCHES: &str =
    "Watches that were cancelled because the events of one revision exceeded a response";
const RATE_LIMITED: &str = "Calls that the rate limit of their keyspace has delayed or refused";
const FENCED_WRITES: &str = "Writes that a guard has refused";
const SLOW_READ_INDEXES: &str = "Requests for a read index that took more than 500 ms";
const FAILED_READ_INDEXES: &str = "Requests for a read index that have failed";
const STALE_READS_LOCAL: &str = "Reads with quorate-max-staleness that did not wait for the leader";
const STALE_READS_WAITED: &str = "Reads with quorate-max-staleness that waited for the leader";

/// Counters that etcd defines without the suffix `_total`, which OpenMetrics requires.
const BARE_COUNTERS: &[&str] = &["etcd_server_health_success", "etcd_server_health_failures"];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Method {
    grpc_type: &'static str,
    grpc_service: &'static str,
    grpc_method: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Outcome {
    grpc_type: &'static str,
    grpc_service: &'static str,
    grpc_method: &'static str,
    grpc_code: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ClientVersion {
    r#type: &'static str,
    client_api_version: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Check {
    r#type: &'static str,
    name: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CheckOutcome {
    r#type: &'static str,
    name: &'static str,
    status: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ServerVersion {
    server_version: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ClusterVersion {
    cluster_version: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ServerId {
    server_id: String,
}

/// A feature gate of etcd. Clients look for it in the metric `etcd_server_feature_enabled`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct FeatureGate {
    /// The name in `--feature-gates`.
    pub name: &'static str,
    /// `ALPHA` or `BETA`.
    pub stage: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Build {
    version: &'static str,
    commit: &'static str,
}

/// The counters of one method.
struct CallCounters {
    started: Counter,
    succeeded: Counter,
    received: Counter,
    sent: Counter,
    seconds: Option<Histogram>,
}

/// A per-thread cache of the counters of client versions. Looking them up in [`Metrics`] takes two locks that all threads share.
#[derive(Default)]
pub(crate) struct ClientCounters(Vec<(ClientVersion, Counter)>);

/// All metrics of the frontend. All frontend threads of a member share them.
pub struct Metrics {
    registry: Registry,
    calls: Vec<CallCounters>,
    handled: Family<Outcome, Counter>,
    /// For each [`Cause`].
    errors: [Counter; Cause::NAMES.len()],
    client_versions: Family<ClientVersion, Counter>,
    versions_seen: std::sync::Mutex<Vec<String>>,
    pub(crate) received_bytes: Counter,
    pub(crate) sent_bytes: Counter,
    pub(crate) slow_requests: Counter,
    pub(crate) rate_limited_calls: Counter,
    pub(crate) fenced_writes: Counter,
    pub(crate) slow_read_indexes: Counter,
    pub(crate) failed_read_indexes: Counter,
    pub(crate) forwarded_calls: Counter,
    pub(crate) direct_queries: Counter,
    pub(crate) continued_streams: Counter,
    pub(crate) refused_streams: Counter,
    pub(crate) refused_watches: Counter,
    pub(crate) overtaken_watches: Counter,
    pub(crate) oversized_watches: Counter,
    pub(crate) stale_reads_local: Counter,
    pub(crate) stale_reads_waited: Counter,
    /// Requests for `/health` that have succeeded.
    pub health_success: Counter,
    /// Requests for `/health` that have failed.
    pub health_failures: Counter,
    checks: Family<Check, Gauge>,
    check_outcomes: Family<CheckOutcome, Counter>,
    pub(crate) watch_streams: Gauge,
    pub(crate) watchers: Gauge,
    /// Watchers that read old events, because they started in the past or their clients are slow.
    pub(crate) slow_watchers: Gauge,
    /// The open connections of clients.
    pub connections: Gauge,
    status: StatusGauges,
    process: ProcessGauges,
}

struct ProcessGauges {
    cpu_seconds: Counter<f64, AtomicU64>,
    resident_bytes: Gauge<u64, AtomicU64>,
    open_fds: Gauge<u64, AtomicU64>,
    max_fds: Gauge<u64, AtomicU64>,
}

/// Registers a metric and returns it.
fn register<M>(registry: &mut Registry, name: &str, help: &str, metric: M) -> M
where
    M: prometheus_client::registry::Metric + Clone,
{
    registry.register(name, help, metric.clone());
    metric
}

impl Metrics {
    pub(crate) fn new(mut registry: Registry, extensive: bool) -> Metrics {
        let r = &mut registry;
        let (calls, handled) = call_counters(r, extensive);
        r.register(
            "etcd_mvcc_range",
            "Range requests that this member has answered",
            calls[Call::Range as usize].succeeded.clone(),
        );
        let client_versions = register(
            r,
            "etcd_server_client_requests",
            "The total number of client requests per client version",
            Family::default(),
        );
        let counter = |r: &mut Registry, name, help| register(r, name, help, Counter::default());
        let gauge = |r: &mut Registry, name, help| register(r, name, help, Gauge::default());
        Metrics {
            calls,
            handled,
            errors: error_counters(r),
            client_versions,
            versions_seen: std::sync::Mutex::default(),
            received_bytes: counter(
                r,
                "etcd_network_client_grpc_received_bytes",
                "The total number of bytes received from grpc clients",
            ),
            sent_bytes: counter(
                r,
                "etcd_network_client_grpc_sent_bytes",
                "The total number of bytes sent to grpc clients",
            ),
            slow_requests: counter(r, "quorate_server_slow_requests", SLOW_REQUESTS),
            forwarded_calls: counter(r, "quorate_server_forwarded_calls", FORWARDED_CALLS),
            direct_queries: counter(r, "quorate_server_direct_queries", DIRECT_QUERIES),
            continued_streams: counter(r, "quorate_server_continued_streams", CONTINUED_STREAMS),
            refused_streams: counter(r, "quorate_server_refused_streams", REFUSED_STREAMS),
            refused_watches: counter(r, "quorate_server_refused_watches", REFUSED_WATCHES),
            overtaken_watches: counter(r, "quorate_server_overtaken_watches", OVERTAKEN_WATCHES),
            oversized_watches: counter(r, "quorate_server_oversized_watches", OVERSIZED_WATCHES),
            rate_limited_calls: counter(r, "quorate_server_rate_limited_calls", RATE_LIMITED),
            fenced_writes: counter(r, "quorate_server_fenced_writes", FENCED_WRITES),
            slow_read_indexes: counter(r, "etcd_server_slow_read_indexes", SLOW_READ_INDEXES),
            failed_read_indexes: counter(r, "etcd_server_read_indexes_failed", FAILED_READ_INDEXES),
            stale_reads_local: counter(r, "quorate_stale_reads_local", STALE_READS_LOCAL),
            stale_reads_waited: counter(r, "quorate_stale_reads_waited", STALE_READS_WAITED),
            health_success: counter(r, "etcd_server_health_success", HEALTH_SUCCESS),
            health_failures: counter(r, "etcd_server_health_failures", HEALTH_FAILURES),
            checks: register(
                r,
                "etcd_server_healthcheck",
                "The result of each kind of healthcheck",
                Family::default(),
            ),
            check_outcomes: register(
                r,
                "etcd_server_healthchecks",
                "The total number of each kind of healthcheck",
                Family::default(),
            ),
            watch_streams: gauge(
                r,
                "etcd_debugging_mvcc_watch_stream_total",
                "Total number of watch streams",
            ),
            watchers: gauge(r, "etcd_debugging_mvcc_watcher_total", "Total number of watchers"),
            slow_watchers: gauge(
                r,
                "etcd_debugging_mvcc_slow_watcher_total",
                "Number of watchers that have not received all events yet",
            ),
            connections: gauge(r, "quorate_server_connections", "Open client connections"),
            status: StatusGauges::new(r),
            process: ProcessGauges::new(r),
            registry,
        }
    }

    /// Registers the metrics that contain the version, the feature gates and the id of the member.
    pub(crate) fn describe(
        registry: &mut Registry,
        member_id: u64,
        feature_gates: &[(FeatureGate, bool)],
    ) {
        let gates: Family<FeatureGate, Gauge> = register(
            registry,
            "etcd_server_feature_enabled",
            "1 if the feature gate is in effect, otherwise 0",
            Family::default(),
        );
        for (gate, is_enabled) in feature_gates {
            gates.get_or_create(gate).set(i64::from(*is_enabled));
        }
        let builds: Family<Build, Gauge> = register(
            registry,
            "quorate_build_info",
            "Which version of Quorate is running: 1 for the version and the commit of the labels",
            Family::default(),
        );
        let commit = crate::COMMIT.unwrap_or("unknown");
        builds.get_or_create(&Build { version: crate::VERSION, commit }).set(1);
        let versions: Family<ServerVersion, Gauge> = register(
            registry,
            "etcd_server_version",
            "Which version is running: 1 for the version of the label",
            Family::default(),
        );
        versions.get_or_create(&ServerVersion { server_version: API_VERSION.to_owned() }).set(1);
        let cluster_versions: Family<ClusterVersion, Gauge> = register(
            registry,
            "etcd_cluster_version",
            "Which version all members support: 1 for the version of the label",
            Family::default(),
        );
        // Without the patch version, which differs between members during an upgrade.
        let minor = CLUSTER_VERSION.rsplit_once('.').map_or(CLUSTER_VERSION, |(minor, _)| minor);
        cluster_versions
            .get_or_create(&ClusterVersion { cluster_version: minor.to_owned() })
            .set(1);
        let ids: Family<ServerId, Gauge> = register(
            registry,
            "etcd_server_id",
            "Server or member id in hexadecimal: 1 for the id of the label",
            Family::default(),
        );
        ids.get_or_create(&ServerId { server_id: format!("{member_id:x}") }).set(1);
    }

    /// Counts the start of a call.
    pub(crate) fn started(&self, call: Call) {
        self.calls[call as usize].started.inc();
    }

    /// Counts a received message.
    pub(crate) fn received(&self, call: Call, bytes: usize) {
        self.calls[call as usize].received.inc();
        self.received_bytes.inc_by(bytes as u64);
    }

    /// Counts a sent message.
    pub fn sent(&self, call: Call, bytes: usize) {
        self.calls[call as usize].sent.inc();
        self.sent_bytes.inc_by(bytes as u64);
    }

    /// Counts the end of a call.
    pub(crate) fn handled(&self, call: Call, failed: Option<&Failure>, took: Duration) {
        let counters = &self.calls[call as usize];
        match failed {
            None => {
                counters.succeeded.inc();
            }
            Some(status) => {
                let outcome = outcome_of(call, code_name(Some(status.code)));
                self.handled.get_or_create(&outcome).inc();
            }
        }
        if let Some(seconds) = &counters.seconds {
            seconds.observe(took.as_secs_f64());
        }
    }

    /// Counts the cause of a unary call that has failed.
    pub(crate) fn failed(&self, cause: Cause) {
        self.errors[cause as usize].inc();
    }

    /// Counts a call by the version of its client.
    pub(crate) fn count_client(
        &self,
        known: &mut ClientCounters,
        call: Call,
        version: Option<&str>,
    ) {
        let kind = if call.kind() == crate::call::Kind::Unary { "unary" } else { "stream" };
        let version = version.unwrap_or("unknown");
        let is_wanted =
            |labels: &ClientVersion| labels.r#type == kind && labels.client_api_version == version;
        if let Some((_, counter)) = known.0.iter().find(|(labels, _)| is_wanted(labels)) {
            counter.inc();
            return;
        }
        let labels =
            ClientVersion { r#type: kind, client_api_version: self.bounded_version(version) };
        let counter = self.client_versions.get_or_create(&labels).clone();
        counter.inc();
        if is_wanted(&labels) {
            known.0.push((labels, counter));
        }
    }

    /// Returns `other` if the version has no counter yet and there are too many already.
    fn bounded_version(&self, version: &str) -> String {
        let mut seen = match self.versions_seen.lock() {
            Ok(seen) => seen,
            Err(poisoned) => poisoned.into_inner(),
        };
        if seen.iter().any(|known| known == version) {
            return version.to_owned();
        }
        if seen.len() >= CLIENT_VERSIONS_MAX || version.len() > CLIENT_VERSIONS_MAX {
            return "other".to_owned();
        }
        seen.push(version.to_owned());
        version.to_owned()
    }

    /// Counts a health check, and stores its result.
    pub fn count_check(&self, kind: &'static str, name: &'static str, good: bool) {
        self.checks.get_or_create(&Check { r#type: kind, name }).set(i64::from(good));
        let status = if good { "success" } else { "error" };
        self.check_outcomes.get_or_create(&CheckOutcome { r#type: kind, name, status }).inc();
    }

    /// Updates all gauges, and returns the page.
    pub(crate) fn render(
        &self,
        raft_status: RaftStatus,
        status: &ReplicaStatus,
        state: StateNumbers,
    ) -> String {
        self.status.set(raft_status, status, state);
        self.process.set();
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _strings_never_fail =
            prometheus_client::encoding::text::encode(&mut text, &self.registry);
        plain_text(&text)
    }
}

impl ProcessGauges {
    fn new(r: &mut Registry) -> ProcessGauges {
        let started: Gauge<f64, AtomicU64> = register(
            r,
            "process_start_time_seconds",
            "Start time of the process, in seconds since the epoch",
            Gauge::default(),
        );
        started.set(crate::process::started_s());
        ProcessGauges {
            cpu_seconds: register(
                r,
                "process_cpu_seconds",
                "CPU time of the process, user and system",
                Counter::default(),
            ),
            resident_bytes: register(
                r,
                "process_resident_memory_bytes",
                "Memory of the process",
                Gauge::default(),
            ),
            open_fds: register(
                r,
                "process_open_fds",
                "Number of open file descriptors",
                Gauge::default(),
            ),
            max_fds: register(
                r,
                "process_max_fds",
                "Maximum number of open file descriptors",
                Gauge::default(),
            ),
        }
    }

    fn set(&self) {
        let usage = crate::process::usage();
        self.cpu_seconds.inner().store(usage.cpu_s.to_bits(), Ordering::Relaxed);
        self.resident_bytes.set(usage.resident_bytes);
        self.open_fds.set(usage.open_fds);
        self.max_fds.set(usage.max_fds);
    }
}

/// Creates the counters of all methods. Those for the errors of etcd's methods begin at 0, as in etcd, because `rate()` misses the first
/// errors of a new series. Quorate's own methods get theirs with their first error, which saves more than a thousand series.
fn call_counters(
    r: &mut Registry,
    extensive: bool,
) -> (Vec<CallCounters>, Family<Outcome, Counter>) {
    let started: Family<Method, Counter> = register(
        r,
        "grpc_server_started",
        "Total number of RPCs started on the server",
        Family::default(),
    );
    let received: Family<Method, Counter> = register(
        r,
        "grpc_server_msg_received",
        "Total number of RPC stream messages received on the server",
        Family::default(),
    );
    let sent: Family<Method, Counter> = register(
        r,
        "grpc_server_msg_sent",
        "Total number of gRPC stream messages sent by the server",
        Family::default(),
    );
    let handled: Family<Outcome, Counter> = register(
        r,
        "grpc_server_handled",
        "Total number of RPCs completed on the server, regardless of success or failure",
        Family::default(),
    );
    let seconds = extensive.then(|| {
        let family: Family<Method, Histogram, fn() -> Histogram> =
            Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.000_1, 2.0, 18)));
        register(r, "grpc_server_handling_seconds", "Time calls took on the server", family)
    });
    for call in Call::ALL.iter().filter(|call| !call.is_extension()) {
        for code in ERROR_CODES {
            drop(handled.get_or_create(&outcome_of(*call, code)));
        }
    }
    let calls = Call::ALL
        .iter()
        .map(|call| {
            let method = method_of(*call);
            let ok = outcome_of(*call, "OK");
            CallCounters {
                started: started.get_or_create(&method).clone(),
                succeeded: handled.get_or_create(&ok).clone(),
                received: received.get_or_create(&method).clone(),
                sent: sent.get_or_create(&method).clone(),
                seconds: seconds.as_ref().map(|family| family.get_or_create(&method).clone()),
            }
        })
        .collect();
    (calls, handled)
}

fn error_counters(r: &mut Registry) -> [Counter; Cause::NAMES.len()] {
    let family: Family<[(&'static str, &'static str); 1], Counter> = register(
        r,
        "quorate_server_call_errors",
        "Unary calls that have failed, by cause",
        Family::default(),
    );
    Cause::NAMES.map(|name| family.get_or_create_owned(&[("cause", name)]))
}

fn method_of(call: Call) -> Method {
    let (grpc_service, grpc_method) = call.names();
    Method { grpc_type: call.kind().name(), grpc_service, grpc_method }
}

fn outcome_of(call: Call, grpc_code: &'static str) -> Outcome {
    let (grpc_service, grpc_method) = call.names();
    Outcome { grpc_type: call.kind().name(), grpc_service, grpc_method, grpc_code }
}

/// Converts OpenMetrics text to the text format 0.0.4. There, the name of a counter in its HELP and TYPE lines also has
/// the suffix `_total`, and there is no end marker.
///
/// Some names of etcd break the rule that counters, and only they, have this suffix. Their type is `untyped`, because
/// `promtool check metrics` refuses the page otherwise.
fn plain_text(open: &str) -> String {
    let mut text = String::with_capacity(open.len() + 1024);
    let mut counter = None;
    let mut help = None;
    for line in open.lines() {
        if line == "# EOF" || line.starts_with("# UNIT ") {
            continue;
        }
        if let Some(rest) = line.strip_prefix("# HELP ") {
            // The name depends on the type, which is in the next line.
            help = rest.split_once(' ');
            continue;
        }
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').unwrap_or((rest, "untyped"));
            counter = (kind == "counter").then_some(name);
            let is_bare = BARE_COUNTERS.contains(&name);
            let suffix = if kind == "counter" && !is_bare { "_total" } else { "" };
            let breaks_rule = is_bare || (kind == "gauge" && name.ends_with("_total"));
            let kind = if breaks_rule || kind == "unknown" { "untyped" } else { kind };
            if let Some((_, help)) = help.take() {
                text += &format!("# HELP {name}{suffix} {help}\n");
            }
            text += &format!("# TYPE {name}{suffix} {kind}\n");
            continue;
        }
        match counter.filter(|name| BARE_COUNTERS.contains(name)) {
            Some(_) => text += &line.replacen("_total", "", 1),
            None => text += line,
        }
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use keyspace::Error;

    use super::*;

    #[test]
    fn metrics_have_etcds_names() {
        let metrics = Metrics::new(Registry::default(), true);
        metrics.started(Call::Put);
        metrics.handled(Call::Put, None, Duration::from_millis(3));
        metrics.handled(Call::Put, Some(&Error::NoSpace.into()), Duration::from_millis(3));
        let known = &mut ClientCounters::default();
        for call in [Call::Put, Call::Watch, Call::Put] {
            metrics.count_client(known, call, Some("3.5.1"));
        }
        metrics.health_success.inc();
        metrics.count_check("readyz", "linearizable_read", true);
        let raft_status = RaftStatus {
            cluster_id: 1,
            member_id: 2,
            term: 3,
            leader: Some(2),
            is_learner: false,
            is_disk_full: false,
        };
        let status = ReplicaStatus {
            committed: 9,
            applied: 8,
            db_size_bytes: 100,
            db_in_use_bytes: 50,
            quota_bytes: None,
        };
        let state = StateNumbers { revision: 7, compacted: 5, keys: 3, ..StateNumbers::default() };
        let text = metrics.render(raft_status, &status, state);
        for line in [
            "# TYPE grpc_server_started_total counter",
            "grpc_server_started_total{grpc_type=\"unary\",grpc_service=\"etcdserverpb.KV\",grpc_method=\"Put\"} 1",
            "grpc_server_handled_total{grpc_type=\"unary\",grpc_service=\"etcdserverpb.KV\",grpc_method=\"Put\",grpc_code=\"ResourceExhausted\"} 1",
            "grpc_server_handled_total{grpc_type=\"bidi_stream\",grpc_service=\"etcdserverpb.Lease\",grpc_method=\"LeaseKeepAlive\",grpc_code=\"Unavailable\"} 0",
            "# TYPE grpc_server_handling_seconds histogram",
            "etcd_server_client_requests_total{type=\"unary\",client_api_version=\"3.5.1\"} 2",
            "# TYPE etcd_server_health_success untyped",
            "etcd_server_health_success 1",
            "etcd_server_healthcheck{type=\"readyz\",name=\"linearizable_read\"} 1",
            "etcd_server_has_leader 1",
            "etcd_server_is_leader 1",
            "etcd_server_proposals_committed_total 9",
            "# TYPE etcd_debugging_mvcc_keys_total untyped",
            "etcd_debugging_mvcc_keys_total 3",
            "etcd_mvcc_range_total 0",
            "etcd_debugging_mvcc_current_revision 7",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        assert!(!text.contains("# EOF"));
    }

    #[test]
    fn number_of_client_versions_is_limited() {
        let metrics = Metrics::new(Registry::default(), false);
        let known = &mut ClientCounters::default();
        for version in 0..1000 {
            metrics.count_client(known, Call::Put, Some(&format!("v{version}")));
        }
        metrics.count_client(known, Call::Put, Some(&"x".repeat(100_000)));
        let seen = metrics.versions_seen.lock().unwrap();
        assert_eq!(seen.len(), CLIENT_VERSIONS_MAX);
        assert_eq!(known.0.len(), CLIENT_VERSIONS_MAX);
        assert!(seen.iter().all(|version| version.len() < 10));
    }
}
