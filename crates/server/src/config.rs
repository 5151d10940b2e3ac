//! The configuration of the frontend.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use net::{Host, Url};

use crate::audit::AuditLog;
use crate::auth::AuthConfig;
use crate::connection::INDEXED_FIELDS;
use crate::gateway::access::Access;
use crate::grpc::metadata::KNOWN_HEADERS;

/// How much larger than `limits.max_request_bytes` a gRPC message may be, in bytes. This allows for the encoding.
pub const OVERHEAD_BYTES: usize = 512 * 1024;

/// The flow-control window with which a stream begins.
const FIRST_WINDOW_BYTES: u32 = 64 << 10;

/// The configuration of the frontend. If etcd has the same setting, the default is the same.
#[derive(Clone, Debug)]
pub struct Config {
    /// The URLs on which to serve clients, such as `http://host:port`.
    pub listen_client_urls: Vec<Url>,
    /// The URLs on which to serve only plain HTTP (health, version, metrics). If there are any, `listen_client_urls`
    /// serve only gRPC.
    pub listen_http_urls: Vec<Url>,
    /// Additional URLs for clients, each of which serves only the keyspace with this name.
    pub listen_keyspace_urls: Vec<(String, Url)>,
    /// A host name directly below this domain selects the keyspace that its first label names.
    pub keyspace_domain: Option<String>,
    /// Additional URLs that serve only metrics and health checks.
    pub listen_metrics_urls: Vec<Url>,
    /// Whether the URLs for clients serve metrics and health checks over plain HTTP, too.
    pub metrics_on_client_urls: bool,
    /// Whether `/version` needs no credentials even while authentication is enabled, as in etcd.
    pub public_version: bool,
    /// The settings for tokens and passwords.
    pub auth: AuthConfig,
    /// Receives a record of each administrative call.
    pub audit: Option<Arc<dyn AuditLog>>,
    /// The memory for all connections with their calls, watches, half-received requests and unread responses, in bytes.
    pub client_memory_bytes: usize,
    /// While the process has allocated more than this, the keyspace whose clients hold the most loses connections. Only on Linux.
    pub process_bytes_max: u64,
    /// The maximum number of watches of one keyspace.
    pub keyspace_watches_max: usize,
    /// The maximum number of streams of one keyspace, including calls that wait for a lock or an election.
    pub keyspace_streams_max: usize,
    /// How long a large request or response waits for memory before it fails.
    pub memory_wait_max: Duration,
    /// While reads wait for memory, the server closes connections that receive their large responses more slowly than this.
    pub read_bytes_per_s_min: u64,
    /// The certificates for all URLs that use TLS.
    pub tls: Option<net::tls::Settings>,
    /// The log warns about certificates that expire within this time, also about those for peers.
    pub cert_expiry_warning: Duration,
    /// Whether to serve the API as JSON, too.
    pub json_gateway: bool,
    /// The hosts and origins that may use plain HTTP.
    pub access: Access,
    /// The number of frontend threads. Each serves a part of the connections.
    pub frontend_threads: NonZeroUsize,
    /// The limits of the API. A gRPC message may be [`OVERHEAD_BYTES`] larger than the largest request.
    pub limits: etcd::Limits,
    /// The number of concurrent calls on a connection.
    pub max_concurrent_streams: u32,
    /// How many bytes of responses to queue for a stream before the call must wait for the client.
    pub send_buffer_bytes: usize,
    /// The server sends a PING to a client from which it has received nothing for this time.
    pub keepalive_interval: Duration,
    /// The connection is closed if the client does not respond to that PING within this time.
    pub keepalive_timeout: Duration,
    /// The minimum time between two PINGs of a client. If a client sends them more often, its connection is closed.
    pub keepalive_min_time: Duration,
    /// The timeout for the first bytes of a connection, and for the rest of the headers of an HTTP/2 request.
    pub header_timeout: Duration,
    /// The cluster's election timeout. After three such periods without a leader, the server ends all streams that
    /// require a leader.
    pub election_timeout: Duration,
    /// The limits of watches, and the interval of progress notifications.
    pub watch_limits: etcd::watch::Limits,
    /// Calls that take longer than this are logged.
    pub slow_request: Duration,
    /// How long to wait for running calls when the server stops.
    pub drain_timeout: Duration,
    /// How many responses of a stream to queue between a worker thread and the client.
    pub stream_queue_len: usize,
    /// A read that visits more than this many rows runs on a separate thread, so that it does not block the frontend thread.
    pub inline_range_keys: usize,
    /// The limits of large reads and snapshots.
    pub pools: crate::PoolLimits,
    /// The size of the chunks of a snapshot, in bytes.
    pub snapshot_chunk_bytes: usize,
    /// The directory for temporary snapshot files. It must not contain anything else: the server creates it if
    /// necessary, and deletes all files in it when it starts.
    pub snapshot_dir: PathBuf,
    /// How much disk space to keep free when writing a snapshot, in bytes. This must be more than the reserve below
    /// which the member rejects writes. Otherwise a snapshot could use so much space that the member rejects writes.
    pub snapshot_reserve_bytes: u64,
    /// The time to live of the lease that the server creates for a lock or election request without a lease, in
    /// seconds.
    pub session_ttl_s: i64,
    /// Whether to measure the duration of calls for each method (`--metrics extensive`).
    pub extensive_metrics: bool,
    /// The feature gates that the metrics report, and whether each is enabled.
    pub feature_gates: Vec<(crate::FeatureGate, bool)>,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            listen_client_urls: vec![Url {
                tls: false,
                host: Host::Tcp { name: "localhost".to_owned(), port: 2379 },
            }],
            listen_http_urls: Vec::new(),
            listen_keyspace_urls: Vec::new(),
            keyspace_domain: None,
            cert_expiry_warning: Duration::from_secs(30 * 24 * 60 * 60),
            listen_metrics_urls: Vec::new(),
            metrics_on_client_urls: true,
            public_version: false,
            auth: AuthConfig::default(),
            audit: None,
            client_memory_bytes: 1 << 30,
            process_bytes_max: u64::MAX,
            keyspace_watches_max: 1_000_000,
            keyspace_streams_max: 250_000,
            memory_wait_max: Duration::from_secs(30),
            read_bytes_per_s_min: 512 << 10,
            tls: None,
            json_gateway: true,
            access: Access::default(),
            frontend_threads: NonZeroUsize::MIN,
            limits: etcd::Limits::default(),
            max_concurrent_streams: u32::MAX,
            send_buffer_bytes: 1 << 20,
            keepalive_interval: Duration::from_secs(2 * 60 * 60),
            keepalive_timeout: Duration::from_secs(20),
            keepalive_min_time: Duration::from_secs(5),
            header_timeout: Duration::from_secs(30),
            election_timeout: Duration::from_secs(1),
            watch_limits: etcd::watch::Limits::default(),
            slow_request: Duration::from_millis(300),
            drain_timeout: Duration::from_secs(5),
            stream_queue_len: 16,
            inline_range_keys: 256,
            pools: crate::PoolLimits::default(),
            snapshot_chunk_bytes: 32 << 10,
            snapshot_dir: std::env::temp_dir().join("quorate-snapshots"),
            snapshot_reserve_bytes: 128 << 20,
            session_ttl_s: 60,
            extensive_metrics: false,
            feature_gates: Vec::new(),
        }
    }
}

impl Config {
    /// The maximum number of operations and comparisons in a transaction and all its inner ones.
    pub(crate) fn operations_max(&self) -> usize {
        self.limits.max_txn_ops.max(128).saturating_pow(2)
    }

    /// The maximum size of a gRPC message.
    #[must_use]
    pub fn message_bytes_max(&self) -> usize {
        self.limits.max_request_bytes + OVERHEAD_BYTES
    }

    /// The configuration of HTTP/2 connections.
    pub(crate) fn http2(&self) -> http2::Config {
        http2::Config {
            // A request that waits for memory must neither hold much, nor block the other streams of its connection.
            stream_window_bytes: FIRST_WINDOW_BYTES,
            connection_window_bytes: 1 << 30,
            streams_max: self.max_concurrent_streams,
            header_timeout: self.header_timeout,
            ping_interval_min: self.keepalive_min_time,
            keepalive_interval: self.keepalive_interval,
            keepalive_timeout: self.keepalive_timeout,
            stream_queue_bytes_max: self.send_buffer_bytes,
            known_headers: KNOWN_HEADERS,
            keep_other_headers: false,
            indexed_fields: INDEXED_FIELDS,
            ..http2::Config::default()
        }
    }
}
