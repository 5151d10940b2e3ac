//! The settings and limits of the API.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::audit::AuditLog;
use crate::auth::config::AuthConfig;
use crate::log::ProcessLog;
use crate::traces::Traces;

/// How much larger than `limits.max_request_bytes` an encoded request may be, in bytes. This allows for the encoding.
pub const OVERHEAD_BYTES: usize = 512 * 1024;

/// The settings and limits of the API. If etcd has the same setting, the default is the same.
#[derive(Clone, Debug)]
pub struct ApiConfig {
    /// A host name directly below this domain selects the keyspace that its first label names.
    pub keyspace_domain: Option<String>,
    /// The settings for tokens and passwords.
    pub auth: AuthConfig,
    /// Receives a record of each administrative call.
    pub audit: Option<Arc<dyn AuditLog>>,
    /// The log of the process. Without it, its level cannot be changed, and a bug report lacks it.
    pub log: Option<Arc<dyn ProcessLog>>,
    /// Receives the calls that have a span. Without it, tracing is off.
    pub traces: Option<Arc<Traces>>,
    /// Connects to the sources of keyspaces. Without it, no keyspace can follow one.
    pub dialer: Option<Arc<dyn migration::source::Dialer>>,
    /// The memory for all connections with their calls, watches, half-received requests and unread responses, in bytes.
    pub client_memory_bytes: usize,
    /// The memory for reading backups, and the snapshots of sources.
    pub imports: node::ImportMemory,
    /// The maximum number of watches of one keyspace.
    pub keyspace_watches_max: usize,
    /// The maximum number of streams of one keyspace, including calls that wait for a lock or an election.
    pub keyspace_streams_max: usize,
    /// How long a large request or response waits for memory before it fails.
    pub memory_wait_max: Duration,
    /// The limits of the API. An encoded request may be [`OVERHEAD_BYTES`] larger than the largest request.
    pub limits: keyspace::Limits,
    /// The cluster's election timeout. After three such periods without a leader, the server ends all streams that
    /// require a leader.
    pub election_timeout: Duration,
    /// The limits of watches, and the interval of progress notifications.
    pub watch_limits: keyspace::watch::Limits,
    /// Calls that take longer than this are logged.
    pub slow_request: Duration,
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
    /// which the node rejects writes. Otherwise a snapshot could use so much space that the node rejects writes.
    pub snapshot_reserve_bytes: u64,
    /// The settings of the node for a bug report, each as `name: value`. They must contain no secret.
    pub shown_settings: Vec<String>,
    /// The time to live of the lease that the server creates for a lock or election request without a lease, in
    /// seconds.
    pub session_ttl_s: i64,
    /// Whether to measure the duration of calls for each method (`--metrics extensive`).
    pub extensive_metrics: bool,
    /// For how long the node keeps the charts, the samples and the rankings of clients in memory.
    pub history_retention: Duration,
    /// The feature gates that the metrics report, and whether each is enabled.
    pub feature_gates: Vec<(crate::FeatureGate, bool)>,
}

impl Default for ApiConfig {
    fn default() -> Self {
        Self {
            keyspace_domain: None,
            auth: AuthConfig::default(),
            audit: None,
            log: None,
            traces: None,
            dialer: None,
            client_memory_bytes: 1 << 30,
            imports: node::ImportMemory::default(),
            keyspace_watches_max: 1_000_000,
            keyspace_streams_max: 250_000,
            memory_wait_max: Duration::from_secs(30),
            limits: keyspace::Limits::default(),
            election_timeout: Duration::from_secs(1),
            watch_limits: keyspace::watch::Limits::default(),
            slow_request: Duration::from_millis(300),
            stream_queue_len: 16,
            inline_range_keys: 1024,
            pools: crate::PoolLimits::default(),
            snapshot_chunk_bytes: 32 << 10,
            snapshot_dir: std::env::temp_dir().join("quorate-snapshots"),
            shown_settings: Vec::new(),
            snapshot_reserve_bytes: 128 << 20,
            session_ttl_s: 60,
            extensive_metrics: false,
            history_retention: Duration::from_secs(3600),
            feature_gates: Vec::new(),
        }
    }
}

impl ApiConfig {
    /// Returns the dialer that connects to the sources of keyspaces.
    ///
    /// # Errors
    /// If this node has no dialer.
    pub fn source_dialer(&self) -> Result<Arc<dyn migration::source::Dialer>, keyspace::Error> {
        self.dialer.clone().ok_or(keyspace::Error::NotCapable)
    }

    /// The limits of a call that reads a backup. Several such calls share the memory in which imports sort.
    pub fn backup_limits(&self) -> backup::Limits {
        let node::ImportMemory { at_once, sort_bytes, rows_bytes, .. } = self.imports;
        let sort_bytes = sort_bytes / crate::pool::ARCHIVE_CALLS * at_once;
        backup::Limits { sort_bytes, rows_bytes, ..backup::Limits::default() }
    }

    /// The maximum number of operations and comparisons in a transaction and all its inner ones.
    pub(crate) fn operations_max(&self) -> usize {
        self.limits.max_txn_ops.max(128).saturating_pow(2)
    }

    /// The maximum size of an encoded request.
    #[must_use]
    pub fn message_bytes_max(&self) -> usize {
        self.limits.max_request_bytes + OVERHEAD_BYTES
    }
}
