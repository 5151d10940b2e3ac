//! The options of a member, with the names of etcd. [`super::config`] checks them.

use clap::builder::ValueParser;

use crate::units::{parse_milliseconds, parse_seconds, parse_signed_size, parse_size};

/// Parses a boolean like Go.
pub fn go_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(format!("expected true or false, not {text:?}")),
    }
}

/// The beginning of the former names.
pub(crate) const FORMER_PREFIX: &str = "experimental-";

/// The names that options had up to etcd 3.6. They still work on the command line, as variables and in the file.
const FORMER_NAMES: [&str; 21] = [
    "experimental-backend-bbolt-freelist-type",
    "experimental-bootstrap-defrag-threshold-megabytes",
    "experimental-compact-hash-check-time",
    "experimental-compaction-batch-limit",
    "experimental-compaction-sleep-interval",
    "experimental-corrupt-check-time",
    "experimental-distributed-tracing-address",
    "experimental-distributed-tracing-instance-id",
    "experimental-distributed-tracing-sampling-rate",
    "experimental-distributed-tracing-service-name",
    "experimental-downgrade-check-time",
    "experimental-enable-distributed-tracing",
    "experimental-initial-corrupt-check",
    "experimental-max-learners",
    "experimental-memory-mlock",
    "experimental-peer-skip-client-san-verification",
    "experimental-snapshot-catch-up-entries",
    "experimental-snapshot-catchup-entries",
    "experimental-warning-apply-duration",
    "experimental-warning-unary-request-duration",
    "experimental-watch-progress-notify-interval",
];

fn former_names(flag: &'static str) -> impl Iterator<Item = &'static str> {
    let letters = |name: &'static str| name.bytes().filter(|&byte| byte != b'-');
    FORMER_NAMES
        .into_iter()
        .filter(move |name| letters(&name[FORMER_PREFIX.len()..]).eq(letters(flag)))
}

/// The kinds of options. Each needs only one call in the derived code: without optimization, every call there has its own copy of an
/// argument on the stack, and a thread has only 2 MiB.
trait OptionKinds {
    fn text(self, flag: &'static str, variable: &'static str, value: &'static str) -> Self;
    fn number(self, flag: &'static str, variable: &'static str) -> Self;
    fn switch(self, flag: &'static str, variable: &'static str) -> Self;
    fn unused(self, flag: &'static str, variable: &'static str) -> Self;
}

impl OptionKinds for clap::Arg {
    fn text(self, flag: &'static str, variable: &'static str, value: &'static str) -> Self {
        self.long(flag).aliases(former_names(flag)).env(variable).value_name(value).hide_env(true)
    }

    fn number(self, flag: &'static str, variable: &'static str) -> Self {
        self.text(flag, variable, "N").allow_negative_numbers(true)
    }

    fn switch(self, flag: &'static str, variable: &'static str) -> Self {
        self.text(flag, variable, "BOOL")
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
    }

    fn unused(self, flag: &'static str, variable: &'static str) -> Self {
        self.text(flag, variable, "VALUE").hide(true).num_args(0..=1).default_missing_value("true")
    }
}

macro_rules! flags {
    ($(#[$struct_doc:meta])* $name:ident {
        texts { $($(#[$text_doc:meta])* $text:ident: $text_flag:literal $text_env:literal $value:literal;)* }
        numbers { $($(#[$number_doc:meta])* $number:ident: $number_flag:literal $number_env:literal $kind:ty;)* }
        amounts { $($(#[$amount_doc:meta])* $amount:ident: $amount_flag:literal $amount_env:literal $unit:literal $amount_kind:ty = $parse:path;)* }
        switches { $($(#[$switch_doc:meta])* $switch:ident: $switch_flag:literal $switch_env:literal;)* }
        unused { $($unused:ident: $unused_flag:literal $unused_env:literal;)* }
    }) => {
        $(#[$struct_doc])*
        #[derive(Debug, Clone, Default, PartialEq, clap::Args)]
        pub struct $name {
            $($(#[$text_doc])*
            #[arg(text($text_flag, $text_env, $value))]
            pub $text: Option<String>,)*
            $($(#[$number_doc])*
            #[arg(number($number_flag, $number_env))]
            pub $number: Option<$kind>,)*
            $($(#[$amount_doc])*
            #[arg(text($amount_flag, $amount_env, $unit), allow_negative_numbers = true, value_parser = ValueParser::new($parse))]
            pub $amount: Option<$amount_kind>,)*
            /// Internal limits, such as jobs_max=100,consul.checks_max=8. `--limit help` lists them. Can be repeated
            #[arg(text("limit", "QUORATE_LIMIT", "NAME=VALUE,..."), value_delimiter = ',')]
            pub limit: Vec<String>,
            $($(#[$switch_doc])*
            #[arg(switch($switch_flag, $switch_env), value_parser = ValueParser::new(go_bool))]
            pub $switch: Option<bool>,)*
            $(#[arg(unused($unused_flag, $unused_env))]
            #[doc(hidden)]
            pub $unused: Option<String>,)*
        }

        impl $name {
            /// The options that were given but have no effect, with their values.
            pub(crate) fn ignored_options(&self) -> Vec<(&'static str, &str)> {
                let all: Vec<(&'static str, &Option<String>)> =
                    vec![$(($unused_flag, &self.$unused),)*];
                all.into_iter()
                    .filter_map(|(flag, value)| value.as_deref().map(|value| (flag, value)))
                    .collect()
            }

            /// The options without an effect of their own.
            const UNUSED: &[&str] = &[$($unused_flag,)*];
        }
    };
}

impl Flags {
    /// Whether neither safety nor results depend on the value of an option.
    pub(crate) fn is_harmless(option: &str) -> bool {
        let may_be_refused = matches!(option, "proxy" | "discovery")
            || crate::feature_gates::of_former_option(option).is_some();
        (Self::UNUSED.contains(&option) && !may_be_refused)
            || option.starts_with("log-")
            || matches!(option, "enable-log-rotation" | "snapshot-count")
    }
}

flags! {
    /// The options of a member as text; `None` for the default.
    Flags {
        texts {
            /// Name of this member, as used in --initial-cluster [default: default]
            name: "name" "ETCD_NAME" "NAME";
            /// Directory for the data [default: ./quorate.data]
            data_dir: "data-dir" "ETCD_DATA_DIR" "DIR";
            /// Directory for the log [default: in the data directory]
            wal_dir: "wal-dir" "ETCD_WAL_DIR" "DIR";
            /// Directory for snapshots while they are sent to clients; needs as much space as the data [default: in the
            /// data directory]
            snapshot_dir: "snapshot-dir" "QUORATE_SNAPSHOT_DIR" "DIR";
            /// URLs at which to serve clients [default: http://localhost:2379]
            listen_client_urls: "listen-client-urls" "ETCD_LISTEN_CLIENT_URLS" "URL,...";
            /// URLs at which clients reach this member [default: the value of --listen-client-urls, with this machine's
            /// address instead of 0.0.0.0]
            advertise_client_urls: "advertise-client-urls" "ETCD_ADVERTISE_CLIENT_URLS" "URL,...";
            /// URLs at which to serve HTTP (health, metrics); the client URLs then serve only gRPC [default: the client
            /// URLs serve both]
            listen_client_http_urls: "listen-client-http-urls" "ETCD_LISTEN_CLIENT_HTTP_URLS" "URL,...";
            /// URLs at which to serve other members [default: http://localhost:2380]
            listen_peer_urls: "listen-peer-urls" "ETCD_LISTEN_PEER_URLS" "URL,...";
            /// URLs at which other members reach this member [default: those of --listen-peer-urls, with this
            /// machine's address instead of 0.0.0.0. With --initial-cluster and another address to listen at:
            /// http://localhost:2380]
            initial_advertise_peer_urls: "initial-advertise-peer-urls" "ETCD_INITIAL_ADVERTISE_PEER_URLS" "URL,...";
            /// Additional URLs for /metrics and /health
            listen_metrics_urls: "listen-metrics-urls" "ETCD_LISTEN_METRICS_URLS" "URL,...";
            /// Select keyspaces by host name: with etcd.example, clients of team-a.etcd.example use the keyspace team-a
            keyspace_domain: "keyspace-domain" "QUORATE_KEYSPACE_DOMAIN" "DOMAIN";
            /// URLs at which to serve clients of Consul, such as http://localhost:8500 [default: none]
            listen_consul_urls: "listen-consul-urls" "QUORATE_LISTEN_CONSUL_URLS" "URL,...";
            /// Addresses at which to answer DNS queries for .consul, such as 127.0.0.1:8600. Only for keyspaces with
            /// `quorate keyspace update NAME --publish-dns` [default: none]
            listen_dns: "listen-dns" "QUORATE_LISTEN_DNS" "ADDRESS:PORT,...";
            /// Keyspace for clients of Consul and names in DNS that select no datacenter [default: default]
            consul_keyspace: "consul-keyspace" "QUORATE_CONSUL_KEYSPACE" "NAME";
            /// All initial members with their peer URLs, such as a=http://host:2380,b=... [default: only this member]
            initial_cluster: "initial-cluster" "ETCD_INITIAL_CLUSTER" "NAME=URL,...";
            /// Peer address of a member of a running cluster, such as 10.0.0.1:2380. The first start joins that cluster
            join: "join" "QUORATE_JOIN" "ADDRESS,...";
            /// Secret that permits joining, from `quorate node token`. Prefer QUORATE_JOIN_TOKEN, which other users cannot see
            join_token: "join-token" "QUORATE_JOIN_TOKEN" "TOKEN";
            /// Peer URL of all nodes, with {} for the number at the end of their names, such as https://quorate-{}.example:2380.
            /// These nodes bootstrap a cluster, join it and replace lost volumes by themselves
            peers: "peers" "QUORATE_PEER_PATTERN" "URL";
            /// File with a secret of at least 16 random characters that all --peers share
            cluster_secret_file: "cluster-secret-file" "QUORATE_CLUSTER_SECRET_FILE" "FILE";
            /// File with the first password of the user root. The node enables authentication before it serves clients
            root_password_file: "root-password-file" "QUORATE_ROOT_PASSWORD_FILE" "FILE";
            /// Target of continuous backups, which each start sets like `quorate backup enable` [default: the present one]
            backup_url: "backup-url" "QUORATE_BACKUP_URL" "URL";
            /// File with the key that encrypts the objects at --backup-url: 64 hexadecimal digits
            backup_encryption_key: "backup-encryption-key" "QUORATE_BACKUP_ENCRYPTION_KEY" "FILE";
            /// File with the credentials for --backup-url [default: the environment, or the identity of the machine]
            backup_credentials: "backup-credentials" "QUORATE_BACKUP_CREDENTIALS" "FILE";
            /// Time between two uploads of a keyspace that has writes to --backup-url [default: the present one, or 3s]
            backup_interval: "backup-interval" "QUORATE_BACKUP_INTERVAL" "TIME";
            /// For how long a moment can be restored from --backup-url [default: the present one, or 7d]
            backup_retention: "backup-retention" "QUORATE_BACKUP_RETENTION" "TIME";
            /// Where this node is, the widest tier first, such as region=eu,zone=b
            locality: "locality" "QUORATE_LOCALITY" "KEY=VALUE,...";
            /// For how long this node keeps the data of the console's charts in memory, at most 24h [default: 1h]
            console_history: "console-history" "QUORATE_CONSOLE_HISTORY" "TIME";
            /// Time after which the cluster replaces the replicas of an unreachable node. Use the same value on all
            /// nodes, or `quorate cluster update` [default: 5m]
            dead_after: "dead-after" "QUORATE_DEAD_AFTER" "TIME";
            /// How far the clock of this node can be from the true time, below 500ms. A write with commit-wait takes twice
            /// as long as this. kernel uses the bound of a synchronized clock; none uses no bound [default: kernel]
            clock_error: "clock-error" "QUORATE_CLOCK_ERROR" "TIME";
            /// Domain whose SRV records contain the peer URLs of all initial members, instead of --initial-cluster
            discovery_srv: "discovery-srv" "ETCD_DISCOVERY_SRV" "DOMAIN";
            /// Text after a hyphen in the names of these records, such as _etcd-server-TEXT._tcp.example.com
            discovery_srv_name: "discovery-srv-name" "ETCD_DISCOVERY_SRV_NAME" "TEXT";
            /// Name of the new cluster in another one, in which the initial members register to find each other. There,
            /// the key /_etcd/registry/TOKEN/_config/size must contain their number
            discovery_token: "discovery-token" "ETCD_DISCOVERY_TOKEN" "TOKEN";
            /// Client URLs of that other cluster
            discovery_endpoints: "discovery-endpoints" "ETCD_DISCOVERY_ENDPOINTS" "URL,...";
            /// Time limit for connecting to it [default: 2s]
            discovery_dial_timeout: "discovery-dial-timeout" "ETCD_DISCOVERY_DIAL_TIMEOUT" "TIME";
            /// Time limit for a request to it [default: 5s]
            discovery_request_timeout: "discovery-request-timeout" "ETCD_DISCOVERY_REQUEST_TIMEOUT" "TIME";
            /// Time between two keepalive pings to it [default: 2s]
            discovery_keepalive_time: "discovery-keepalive-time" "ETCD_DISCOVERY_KEEPALIVE_TIME" "TIME";
            /// Time limit for the response to such a ping [default: 6s]
            discovery_keepalive_timeout: "discovery-keepalive-timeout" "ETCD_DISCOVERY_KEEPALIVE_TIMEOUT" "TIME";
            /// Certificate that this member presents to it
            discovery_cert: "discovery-cert" "ETCD_DISCOVERY_CERT" "FILE";
            /// Private key of --discovery-cert
            discovery_key: "discovery-key" "ETCD_DISCOVERY_KEY" "FILE";
            /// Authorities for its certificates [default: those of the operating system]
            discovery_cacert: "discovery-cacert" "ETCD_DISCOVERY_CACERT" "FILE";
            /// User in that cluster, if it has authentication: NAME or NAME:PASSWORD
            discovery_user: "discovery-user" "ETCD_DISCOVERY_USER" "NAME";
            /// Password of --discovery-user
            discovery_password: "discovery-password" "ETCD_DISCOVERY_PASSWORD" "TEXT";
            /// How a leader confirms its leadership before a linearizable read: quorum or lease. lease needs no round
            /// trip, but reads can be stale if a clock stops (paused virtual machines) or drifts by half a percent
            /// [default: quorum]
            linearizable_reads: "linearizable-reads" "QUORATE_LINEARIZABLE_READS" "HOW";
            /// Text that distinguishes this cluster from others with the same addresses [default: etcd-cluster]
            initial_cluster_token: "initial-cluster-token" "ETCD_INITIAL_CLUSTER_TOKEN" "TEXT";
            /// new for a new cluster; existing if this member was added to a running cluster [default: new]
            initial_cluster_state: "initial-cluster-state" "ETCD_INITIAL_CLUSTER_STATE" "STATE";
            /// How to select the history to compact: periodic or revision [default: periodic]
            auto_compaction_mode: "auto-compaction-mode" "ETCD_AUTO_COMPACTION_MODE" "MODE";
            /// History to keep: a time such as 5m (periodic), or a number of revisions; 0 keeps all of it [default: 0]
            auto_compaction_retention: "auto-compaction-retention" "ETCD_AUTO_COMPACTION_RETENTION" "AMOUNT";
            /// Time between two progress notifications of an idle watch; 0 for the default [default: 10m]
            watch_progress_notify_interval: "watch-progress-notify-interval" "ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL" "TIME";
            /// Minimum time between two keepalive pings of a client; the connection of a client that sends them more
            /// often is closed [default: no limit]
            grpc_keepalive_min_time: "grpc-keepalive-min-time" "ETCD_GRPC_KEEPALIVE_MIN_TIME" "TIME";
            /// Time without data from a client until the member sends a keepalive ping [default: 2h]
            grpc_keepalive_interval: "grpc-keepalive-interval" "ETCD_GRPC_KEEPALIVE_INTERVAL" "TIME";
            /// Time in which the client must respond to it. Otherwise its connection is closed [default: 20s]
            grpc_keepalive_timeout: "grpc-keepalive-timeout" "ETCD_GRPC_KEEPALIVE_TIMEOUT" "TIME";
            /// Duration from which a call is logged as slow [default: 300ms]
            warning_unary_request_duration: "warning-unary-request-duration" "ETCD_WARNING_UNARY_REQUEST_DURATION" "TIME";
            /// Origins of other web pages that may use this node; * for all, which is the default of etcd [default: none]
            cors: "cors" "ETCD_CORS" "ORIGIN,...";
            /// Hosts that may appear in the Host header of a request without TLS; * for all [default: *]
            host_whitelist: "host-whitelist" "ETCD_HOST_WHITELIST" "HOST,...";
            /// Features to switch on or off, with the names of etcd. Only InitialCorruptCheck and CompactHashCheck have
            /// an effect: see --initial-corrupt-check and --compact-hash-check-time. LeaseCheckpoint is refused
            feature_gates: "feature-gates" "ETCD_FEATURE_GATES" "NAME=BOOL,...";
            /// Minimum level of log messages: debug, info, warn or error [default: info]
            log_level: "log-level" "ETCD_LOG_LEVEL" "LEVEL";
            /// Outputs for log messages: stderr, stdout, systemd/journal or file names, separated by commas [default: stderr]
            log_outputs: "log-outputs" "ETCD_LOG_OUTPUTS" "WHERE,...";
            /// Format of log messages: json or console [default: json]
            log_format: "log-format" "ETCD_LOG_FORMAT" "FORMAT";
            /// Settings for --enable-log-rotation: maxsize (MiB), maxage (days), maxbackups (number of old files) and
            /// compress; 0 for no limit [default: {"maxsize": 100}]
            log_rotation_config_json: "log-rotation-config-json" "ETCD_LOG_ROTATION_CONFIG_JSON" "JSON";
            /// Collector that receives traces with OTLP over gRPC: HOST:PORT, or https://HOST:PORT [default: localhost:4317]
            distributed_tracing_address: "distributed-tracing-address" "ETCD_DISTRIBUTED_TRACING_ADDRESS" "ADDRESS";
            /// Name of the cluster in traces [default: quorate]
            distributed_tracing_service_name: "distributed-tracing-service-name" "ETCD_DISTRIBUTED_TRACING_SERVICE_NAME" "NAME";
            /// Name of this member in traces [default: the value of --name]
            distributed_tracing_instance_id: "distributed-tracing-instance-id" "ETCD_DISTRIBUTED_TRACING_INSTANCE_ID" "NAME";
            /// Metrics to export: basic, or extensive with histograms [default: basic]
            metrics: "metrics" "ETCD_METRICS" "DETAIL";
            /// Time between two comparisons of the members' data; 0 for none [default: 1h]
            corrupt_check_time: "corrupt-check-time" "ETCD_CORRUPT_CHECK_TIME" "TIME";
            /// Minimum time between the last comparison and the one that follows a compaction [default: 1m]
            compact_hash_check_time: "compact-hash-check-time" "ETCD_COMPACT_HASH_CHECK_TIME" "TIME";
            /// File that receives a line of JSON for each login and each administrative call [default: none]
            audit_log: "audit-log" "QUORATE_AUDIT_LOG" "FILE";
            /// Kind of tokens that users receive: simple, or jwt,sign-method=RS256,priv-key=FILE, optionally with ,pub-key=FILE and ,ttl=5m.
            /// With ,accept-key=FILE the tokens of a second key are valid, too. All members need the same setting [default: simple]
            auth_token: "auth-token" "ETCD_AUTH_TOKEN" "KIND";
            /// Certificate that this member presents to clients (PEM)
            cert_file: "cert-file" "ETCD_CERT_FILE" "FILE";
            /// Private key of --cert-file
            key_file: "key-file" "ETCD_KEY_FILE" "FILE";
            /// Certificate with which this member connects to client URLs [default: --cert-file]
            client_cert_file: "client-cert-file" "ETCD_CLIENT_CERT_FILE" "FILE";
            /// Private key of --client-cert-file
            client_key_file: "client-key-file" "ETCD_CLIENT_KEY_FILE" "FILE";
            /// Authorities for the certificates of clients. With this option, clients must present one
            trusted_ca_file: "trusted-ca-file" "ETCD_TRUSTED_CA_FILE" "FILE";
            /// Revoked certificates of clients (CRL)
            client_crl_file: "client-crl-file" "ETCD_CLIENT_CRL_FILE" "FILE";
            /// Accept only clients whose certificate has one of these common names
            client_cert_allowed_cn: "client-cert-allowed-cn" "QUORATE_CLIENT_CERT_ALLOWED_CN" "NAME,...";
            /// Accept only clients whose certificate is valid for one of these hosts
            client_cert_allowed_hostname: "client-cert-allowed-hostname" "ETCD_CLIENT_CERT_ALLOWED_HOSTNAME" "HOST,...";
            /// Certificate that this member presents to other members (PEM)
            peer_cert_file: "peer-cert-file" "ETCD_PEER_CERT_FILE" "FILE";
            /// Private key of --peer-cert-file
            peer_key_file: "peer-key-file" "ETCD_PEER_KEY_FILE" "FILE";
            /// Certificate with which this member connects to others [default: --peer-cert-file]
            peer_client_cert_file: "peer-client-cert-file" "ETCD_PEER_CLIENT_CERT_FILE" "FILE";
            /// Private key of --peer-client-cert-file
            peer_client_key_file: "peer-client-key-file" "ETCD_PEER_CLIENT_KEY_FILE" "FILE";
            /// Authorities for the certificates of other members. With this option, they must present one
            peer_trusted_ca_file: "peer-trusted-ca-file" "ETCD_PEER_TRUSTED_CA_FILE" "FILE";
            /// Revoked certificates of members (CRL)
            peer_crl_file: "peer-crl-file" "ETCD_PEER_CRL_FILE" "FILE";
            /// Accept only members whose certificate has one of these common names
            peer_cert_allowed_cn: "peer-cert-allowed-cn" "ETCD_PEER_CERT_ALLOWED_CN" "NAME,...";
            /// Accept only members whose certificate is valid for one of these hosts
            peer_cert_allowed_hostname: "peer-cert-allowed-hostname" "ETCD_PEER_CERT_ALLOWED_HOSTNAME" "HOST,...";
            /// Time before the expiry of a certificate from which the log warns about it every day [default: 30d]
            cert_expiry_warning: "cert-expiry-warning" "QUORATE_CERT_EXPIRY_WARNING" "TIME";
            /// Cipher suites for TLS 1.2 [default: all secure ones]
            cipher_suites: "cipher-suites" "ETCD_CIPHER_SUITES" "NAME,...";
            /// Lowest accepted version of TLS [default: TLS1.2]
            tls_min_version: "tls-min-version" "ETCD_TLS_MIN_VERSION" "VERSION";
            /// Highest accepted version of TLS [default: TLS1.3]
            tls_max_version: "tls-max-version" "ETCD_TLS_MAX_VERSION" "VERSION";
        }
        numbers {
            /// Number of calls in a million that begin a trace, of those whose callers send no trace context [default: 0]
            distributed_tracing_sampling_rate: "distributed-tracing-sampling-rate" "ETCD_DISTRIBUTED_TRACING_SAMPLING_RATE" u32;
            /// Ignored: Quorate flushes its memtables after a number of bytes or seconds
            snapshot_count: "snapshot-count" "ETCD_SNAPSHOT_COUNT" u64;
            /// Years for which the certificates of --auto-tls and --peer-auto-tls are valid [default: 1]
            self_signed_cert_validity: "self-signed-cert-validity" "ETCD_SELF_SIGNED_CERT_VALIDITY" u32;
            /// Number of log entries to keep for slow followers after a snapshot [default: 5000]
            snapshot_catchup_entries: "snapshot-catchup-entries" "ETCD_SNAPSHOT_CATCHUP_ENTRIES" u64;
            /// With --force-new-cluster: add this number to the revisions; 0 keeps them and the history [default: revisions from the clock]
            force_new_cluster_bump_amount: "force-new-cluster-bump-amount" "ETCD_FORCE_NEW_CLUSTER_BUMP_AMOUNT" u64;
            /// Maximum number of operations in a transaction [default: 128]
            max_txn_ops: "max-txn-ops" "ETCD_MAX_TXN_OPS" u64;
            /// Maximum number of concurrent calls on a client connection [default: 4294967295]
            max_concurrent_streams: "max-concurrent-streams" "ETCD_MAX_CONCURRENT_STREAMS" u32;
            /// Maximum number of learners in the cluster [default: 1]
            max_learners: "max-learners" "ETCD_MAX_LEARNERS" u32;
            /// Number of changes per step of a compaction [default: 8192]
            compaction_batch_limit: "compaction-batch-limit" "ETCD_COMPACTION_BATCH_LIMIT" u64;
            /// Maximum number of watches of one keyspace on this node [default: 1000000]
            max_keyspace_watches: "max-keyspace-watches" "QUORATE_MAX_KEYSPACE_WATCHES" u64;
            /// Maximum number of streams of one keyspace on this node, such as watch and keep-alive streams, including the calls
            /// that wait for a lock or an election [default: 250000]
            max_keyspace_streams: "max-keyspace-streams" "QUORATE_MAX_KEYSPACE_STREAMS" u64;
            /// Cost of the hashes of new passwords, from 4 to 31. Each step doubles the time of a login [default: 10]
            bcrypt_cost: "bcrypt-cost" "ETCD_BCRYPT_COST" u32;
            /// Highest cost of a password's hash that this node stores, imports or checks. Use the same value on all nodes
            /// [default: 14, or --bcrypt-cost if that is higher]
            bcrypt_cost_max: "bcrypt-cost-max" "QUORATE_BCRYPT_COST_MAX" u32;
            /// Number of --peers. They bootstrap a cluster only if all of them answer, and none has data
            expected_nodes: "expected-nodes" "QUORATE_EXPECTED_NODES" u16;
            /// Number of threads that evaluate and apply writes, from 1 to 16. Each range runs on one of these core threads.
            /// It may differ between nodes, and after a restart [default: 1 below 4 cores, else a quarter of them, from 2 to 8]
            core_threads: "core-threads" "QUORATE_CORE_THREADS" u16;
            /// Share of the time that memtable flushes, compaction and snapshots together may take while clients are active, from 1
            /// to 100 (no limit). A lower value disturbs requests less, and makes this work take longer [default: 50]
            background_percent: "background-percent" "QUORATE_BACKGROUND_PERCENT" u32;
            /// Maximum number of keyspaces, not counting the keyspace default [default: 100000]
            max_keyspaces: "max-keyspaces" "QUORATE_MAX_KEYSPACES" u64;
            /// Maximum number of leases in each keyspace [default: 250000]
            max_leases: "max-leases" "QUORATE_MAX_LEASES" u64;
            /// Maximum number of guarded prefixes in each keyspace, at most 1024 [default: 128]
            max_guards: "max-guards" "QUORATE_MAX_GUARDS" u64;
        }
        amounts {
            /// Time between two heartbeats of the leader. A number means milliseconds [default: 100ms]
            heartbeat_interval: "heartbeat-interval" "ETCD_HEARTBEAT_INTERVAL" "TIME" u64 = parse_milliseconds;
            /// Time without a leader until a member starts an election; at least 5 heartbeat intervals. A number means
            /// milliseconds [default: 1s]
            election_timeout: "election-timeout" "ETCD_ELECTION_TIMEOUT" "TIME" u64 = parse_milliseconds;
            /// Time after which an unused simple token expires. A number means seconds [default: 5m]
            auth_token_ttl: "auth-token-ttl" "ETCD_AUTH_TOKEN_TTL" "TIME" u64 = parse_seconds;
            /// Size of the keyspace default from which writes are rejected; 0 or less for no limit. The smallest limit of all nodes
            /// applies [default: 0]
            quota_backend_bytes: "quota-backend-bytes" "ETCD_QUOTA_BACKEND_BYTES" "SIZE" i64 = parse_signed_size;
            /// Maximum size of a request, up to 15MiB [default: 1.5MiB]
            max_request_bytes: "max-request-bytes" "ETCD_MAX_REQUEST_BYTES" "SIZE" u64 = parse_size;
            /// Memory for which caches and memtables are sized, at least 64MiB. Under load they use up to half of it
            /// [default: the memory of the machine, or the limit of the cgroup]
            memory_bytes: "memory-bytes" "QUORATE_MEMORY_BYTES" "SIZE" u64 = parse_size;
            /// Memory for all client connections with their requests, watches and unread responses, at least 16MiB. One
            /// response may have 3/8 of it [default: a quarter of --memory-bytes]
            client_memory_bytes: "client-memory-bytes" "QUORATE_CLIENT_MEMORY_BYTES" "SIZE" u64 = parse_size;
            /// Maximum length of the name of a user or a role, up to 32KiB [default: 4KiB]
            max_name_bytes: "max-name-bytes" "QUORATE_MAX_NAME_BYTES" "SIZE" u64 = parse_size;
            /// Maximum speed at which this node sends a replica of a keyspace to another one [default: 32MiB]
            move_bytes_per_second: "move-bytes-per-second" "QUORATE_MOVE_BYTES_PER_SECOND" "SIZE" u64 = parse_size;
            /// Maximum size of the users, roles and permissions of each keyspace. Each counts with its names and keys, and 32
            /// bytes more [default: 4MiB]
            max_user_bytes: "max-user-bytes" "QUORATE_MAX_USER_BYTES" "SIZE" u64 = parse_size;
        }
        switches {
            /// Reject membership changes that would lose the quorum [default: true]
            strict_reconfig_check: "strict-reconfig-check" "ETCD_STRICT_RECONFIG_CHECK";
            /// Check before an election whether this member could win it [default: true]
            pre_vote: "pre-vote" "ETCD_PRE_VOTE";
            /// Continue as a cluster with only this member, if the majority is lost permanently. This keeps the data,
            /// drops the history and removes all other members. It acts once, and not while other members have a leader
            force_new_cluster: "force-new-cluster" "ETCD_FORCE_NEW_CLUSTER";
            /// Set the flag TC in a DNS reply over UDP that lacks some instances, so that resolvers get all of them over TCP
            dns_truncate: "dns-truncate" "QUORATE_DNS_TRUNCATE";
            /// Serve the API as JSON under /v3/, too [default: true]
            enable_grpc_gateway: "enable-grpc-gateway" "ETCD_ENABLE_GRPC_GATEWAY";
            /// Serve /health, /livez, /readyz, /metrics and /version at the client URLs. With false, only --listen-metrics-urls
            /// serve them [default: true]
            metrics_on_client_urls: "metrics-on-client-urls" "QUORATE_METRICS_ON_CLIENT_URLS";
            /// Serve /version without credentials even while authentication is enabled, as etcd does [default: true]
            public_version: "public-version" "QUORATE_PUBLIC_VERSION";
            /// Serve the web console under /console/ of the client URLs [default: true if they are all on loopback]
            console: "console" "QUORATE_CONSOLE";
            /// Rename the log file when it is full, and start a new one
            enable_log_rotation: "enable-log-rotation" "ETCD_ENABLE_LOG_ROTATION";
            /// Send OpenTelemetry traces of calls to --distributed-tracing-address
            enable_distributed_tracing: "enable-distributed-tracing" "ETCD_ENABLE_DISTRIBUTED_TRACING";
            /// Compare the data with other members before serving clients, and exit if it differs
            initial_corrupt_check: "initial-corrupt-check" "ETCD_INITIAL_CORRUPT_CHECK";
            /// Whether to connect to --discovery-endpoints without TLS, if no other option requires it [default: true]
            discovery_insecure_transport: "discovery-insecure-transport" "ETCD_DISCOVERY_INSECURE_TRANSPORT";
            /// Accept any certificate from --discovery-endpoints. An attacker can then add members to the new cluster
            discovery_insecure_skip_tls_verify: "discovery-insecure-skip-tls-verify" "ETCD_DISCOVERY_INSECURE_SKIP_TLS_VERIFY";
            /// Require a certificate from clients. Its common name is the user of a client that sends no token
            client_cert_auth: "client-cert-auth" "ETCD_CLIENT_CERT_AUTH";
            /// Require a certificate from other members
            peer_client_cert_auth: "peer-client-cert-auth" "ETCD_PEER_CLIENT_CERT_AUTH";
            /// Create a certificate for clients, if there is none. They cannot verify it
            auto_tls: "auto-tls" "ETCD_AUTO_TLS";
            /// Create a certificate for other members, if there is none. They cannot verify it
            peer_auto_tls: "peer-auto-tls" "ETCD_PEER_AUTO_TLS";
            /// Accept a certificate from a member even if it is not valid for the member's peer URLs. Then each member
            /// can impersonate the others
            peer_skip_client_san_verification: "peer-skip-client-san-verification" "ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION";
        }
        unused {
            logger: "logger" "ETCD_LOGGER";
            discovery: "discovery" "ETCD_DISCOVERY";
            discovery_fallback: "discovery-fallback" "ETCD_DISCOVERY_FALLBACK";
            max_snapshots: "max-snapshots" "ETCD_MAX_SNAPSHOTS";
            max_wals: "max-wals" "ETCD_MAX_WALS";
            enable_v2: "enable-v2" "ETCD_ENABLE_V2";
            enable_pprof: "enable-pprof" "ETCD_ENABLE_PPROF";
            proxy: "proxy" "ETCD_PROXY";
            backend_batch_interval: "backend-batch-interval" "ETCD_BACKEND_BATCH_INTERVAL";
            backend_batch_limit: "backend-batch-limit" "ETCD_BACKEND_BATCH_LIMIT";
            backend_bbolt_freelist_type: "backend-bbolt-freelist-type" "ETCD_BACKEND_BBOLT_FREELIST_TYPE";
            bootstrap_defrag_threshold: "bootstrap-defrag-threshold-megabytes" "ETCD_BOOTSTRAP_DEFRAG_THRESHOLD_MEGABYTES";
            compaction_sleep_interval: "compaction-sleep-interval" "ETCD_COMPACTION_SLEEP_INTERVAL";
            downgrade_check_time: "downgrade-check-time" "ETCD_DOWNGRADE_CHECK_TIME";
            memory_mlock: "memory-mlock" "ETCD_MEMORY_MLOCK";
            raft_read_timeout: "raft-read-timeout" "ETCD_RAFT_READ_TIMEOUT";
            raft_write_timeout: "raft-write-timeout" "ETCD_RAFT_WRITE_TIMEOUT";
            v2_deprecation: "v2-deprecation" "ETCD_V2_DEPRECATION";
            warning_apply_duration: "warning-apply-duration" "ETCD_WARNING_APPLY_DURATION";
            socket_reuse_port: "socket-reuse-port" "ETCD_SOCKET_REUSE_PORT";
            socket_reuse_address: "socket-reuse-address" "ETCD_SOCKET_REUSE_ADDRESS";
            initial_election_tick_advance: "initial-election-tick-advance" "ETCD_INITIAL_ELECTION_TICK_ADVANCE";
            unsafe_no_fsync: "unsafe-no-fsync" "ETCD_UNSAFE_NO_FSYNC";
            compact_hash_check: "experimental-compact-hash-check-enabled" "ETCD_EXPERIMENTAL_COMPACT_HASH_CHECK_ENABLED";
            lease_checkpoint: "experimental-enable-lease-checkpoint" "ETCD_EXPERIMENTAL_ENABLE_LEASE_CHECKPOINT";
            lease_checkpoint_persist: "experimental-enable-lease-checkpoint-persist" "ETCD_EXPERIMENTAL_ENABLE_LEASE_CHECKPOINT_PERSIST";
            stop_grpc_on_defrag: "experimental-stop-grpc-service-on-defrag" "ETCD_EXPERIMENTAL_STOP_GRPC_SERVICE_ON_DEFRAG";
            txn_shared_buffer: "experimental-txn-mode-write-with-shared-buffer" "ETCD_EXPERIMENTAL_TXN_MODE_WRITE_WITH_SHARED_BUFFER";
            wait_cluster_ready_timeout: "experimental-wait-cluster-ready-timeout" "ETCD_EXPERIMENTAL_WAIT_CLUSTER_READY_TIMEOUT";
        }
    }
}
