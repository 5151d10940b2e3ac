//! The options that limit requests, memory and background work.

use std::num::NonZeroUsize;
use std::time::Duration;

use super::time_or_default;
use crate::flags::Flags;

/// Larger requests would delay the requests of other clients.
const REQUEST_BYTES_RECOMMENDED_MAX: u64 = 10 << 20;
/// Less memory for clients would not suffice for a few large requests.
const CLIENT_BYTES_MIN: usize = 16 << 20;
/// The longest key in a snapshot of etcd.
const NAME_BYTES_MAX: u16 = 1 << 15;

/// The limits of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limits {
    /// The number of log entries that are kept for slow followers after a snapshot.
    pub(crate) snapshot_catchup_entries: u64,
    pub(crate) keyspaces_max: u64,
    pub(crate) jobs_max: u64,
    /// The limits of each keyspace for its leases, and for its users and roles.
    pub(crate) leases_max: usize,
    pub(crate) accounts_bytes_max: u64,
    /// The maximum numbers of watches and of streams that one keyspace has on this node.
    pub(crate) keyspace_watches_max: usize,
    pub(crate) keyspace_streams_max: usize,
    /// The number of passwords of one keyspace that are hashed at the same time; `None` for the default.
    pub(crate) bcrypt_threads: Option<NonZeroUsize>,
    /// The number of requests that may wait for the core; `None` for the default.
    pub(crate) pending_requests_max: Option<usize>,
    /// The rows and bytes that a write may read on the core thread.
    pub(crate) short_write_rows: usize,
    pub(crate) short_write_bytes: usize,
    /// The sizes of caches and memtables.
    pub(crate) memory: node::Memory,
    /// How long a large read may wait for memory.
    pub(crate) memory_wait_max: Duration,
    /// How fast a client must read while others wait for memory.
    pub(crate) read_bytes_per_s_min: u64,
    /// The maximum length of the name of a user or a role; `None` for the default.
    pub(crate) name_bytes_max: Option<usize>,
    /// The limits of large reads and snapshots.
    pub(crate) pools: server::PoolLimits,
    /// How a leader confirms its leadership before a linearizable read.
    pub(crate) reads: node::Reads,
    /// The database size from which the node rejects writes, in bytes.
    pub(crate) quota_bytes: Option<u64>,
    /// The maximum number of operations in a transaction.
    pub(crate) txn_ops_max: usize,
    /// The maximum size of a request in bytes.
    pub(crate) request_bytes_max: usize,
    /// The maximum number of concurrent calls on one client connection.
    pub(crate) concurrent_streams_max: u32,
    /// The minimum time between two keepalive pings of a client.
    pub(crate) ping_interval_min: Duration,
    /// How long a client connection can be silent until the node sends a keepalive ping.
    pub(crate) ping_after: Duration,
    /// How long the node waits for the response to it.
    pub(crate) ping_timeout: Duration,
    /// The duration from which a call is logged as slow.
    pub(crate) slow_request: Duration,
    /// The maximum number of learners in the cluster.
    pub(crate) learners_max: usize,
    /// The number of changes per step of a compaction; `None` for the default.
    pub(crate) compaction_batch: Option<usize>,
    /// The budget for background work; `None` for the default.
    pub(crate) background_percent: Option<u32>,
}

pub(super) fn limits(flags: &Flags, warnings: &mut Vec<String>) -> Result<Limits, String> {
    let request_bytes = request_bytes(flags, warnings)?;
    if let Some(entries) = flags.snapshot_count {
        warnings.push(format!(
            "--snapshot-count={entries} is ignored: Quorate writes a checkpoint after a number of \
             bytes or seconds, not after a number of entries"
        ));
    }
    let server = server::ServerConfig::default();
    let (etcd, batch) =
        (&server.api.limits, flags.compaction_batch_limit.filter(|&changes| changes > 0));
    Ok(Limits {
        snapshot_catchup_entries: catchup_entries(flags)?,
        keyspaces_max: flags.max_keyspaces.unwrap_or(catalog::Limits::default().keyspaces_max),
        jobs_max: flags.max_jobs.unwrap_or(catalog::Limits::default().jobs_max),
        leases_max: size("max-leases", flags.max_leases)?.unwrap_or(etcd.leases_max),
        accounts_bytes_max: accounts_bytes(
            flags.max_user_bytes.unwrap_or(etcd.accounts_bytes_max),
        )?,
        keyspace_watches_max: size("max-keyspace-watches", flags.max_keyspace_watches)?
            .unwrap_or(server.api.keyspace_watches_max),
        keyspace_streams_max: size("max-keyspace-streams", flags.max_keyspace_streams)?
            .unwrap_or(server.api.keyspace_streams_max),
        bcrypt_threads: size("bcrypt-threads", flags.bcrypt_threads.map(u64::from))?
            .and_then(NonZeroUsize::new),
        pending_requests_max: size("max-pending-requests", flags.max_pending_requests)?,
        short_write_rows: size("short-write-rows", flags.short_write_rows)?
            .unwrap_or(etcd.rows_at_once),
        short_write_bytes: size("short-write-bytes", flags.short_write_bytes)?
            .unwrap_or(etcd.bytes_at_once),
        memory: memory(flags)?,
        memory_wait_max: time_or_default(
            "client-memory-wait",
            flags.client_memory_wait.as_deref(),
            server.api.memory_wait_max,
        )?,
        read_bytes_per_s_min: flags.client_read_rate_min.unwrap_or(server.read_bytes_per_s_min),
        name_bytes_max: name_bytes_max(flags)?,
        background_percent: flags.background_percent,
        pools: pools(flags)?,
        reads: reads(flags)?,
        quota_bytes: flags
            .quota_backend_bytes
            .and_then(|bytes| u64::try_from(bytes).ok())
            .filter(|bytes| *bytes > 0),
        txn_ops_max: size("max-txn-ops", flags.max_txn_ops)?.unwrap_or(etcd.max_txn_ops),
        request_bytes_max: size("max-request-bytes", Some(request_bytes))?.unwrap_or_default(),
        concurrent_streams_max: flags.max_concurrent_streams.unwrap_or(u32::MAX),
        ping_interval_min: time_or_default(
            "grpc-keepalive-min-time",
            flags.grpc_keepalive_min_time.as_deref(),
            server.keepalive_min_time,
        )?,
        ping_after: time_or_default(
            "grpc-keepalive-interval",
            flags.grpc_keepalive_interval.as_deref(),
            server.keepalive_interval,
        )?,
        ping_timeout: time_or_default(
            "grpc-keepalive-timeout",
            flags.grpc_keepalive_timeout.as_deref(),
            server.keepalive_timeout,
        )?,
        slow_request: time_or_default(
            "warning-unary-request-duration",
            flags.warning_unary_request_duration.as_deref(),
            server.api.slow_request,
        )?,
        learners_max: flags.max_learners.unwrap_or(1) as usize,
        compaction_batch: size("compaction-batch-limit", batch)?,
    })
}

/// Checks a number that must not be 0, if it is given.
fn size(flag: &str, value: Option<u64>) -> Result<Option<usize>, String> {
    match value.map(usize::try_from).transpose() {
        Ok(Some(0)) => Err(format!("--{flag} must be greater than 0")),
        result => result.map_err(|_| format!("--{flag} is too large")),
    }
}

/// The deletion of a role rewrites all its users in one log entry.
fn accounts_bytes(bytes: u64) -> Result<u64, String> {
    let bytes_max = etcd::Limits::default().write_batch_bytes_max as u64 / 2;
    if (1..=bytes_max).contains(&bytes) {
        Ok(bytes)
    } else {
        Err(format!("--max-user-bytes must be between 1 and {bytes_max}"))
    }
}

fn request_bytes(flags: &Flags, warnings: &mut Vec<String>) -> Result<u64, String> {
    let request_bytes = flags.max_request_bytes.unwrap_or(3 << 19);
    let request_bytes_max = etcd::Limits::default().request_bytes_max() as u64;
    if request_bytes > request_bytes_max {
        return Err(format!(
            "--max-request-bytes={request_bytes} exceeds the maximum size of a log entry: use at \
             most {request_bytes_max}"
        ));
    }
    if request_bytes > REQUEST_BYTES_RECOMMENDED_MAX {
        warnings.push(format!(
            "--max-request-bytes={request_bytes} exceeds the recommended {REQUEST_BYTES_RECOMMENDED_MAX}"
        ));
    }
    Ok(request_bytes)
}

fn name_bytes_max(flags: &Flags) -> Result<Option<usize>, String> {
    match flags.max_name_bytes {
        Some(bytes) if !(4..=NAME_BYTES_MAX).contains(&bytes) => {
            Err(format!("--max-name-bytes must be between 4 and {NAME_BYTES_MAX}"))
        }
        bytes => Ok(bytes.map(usize::from)),
    }
}

fn pools(flags: &Flags) -> Result<server::PoolLimits, String> {
    let default = server::PoolLimits::default();
    let count = |flag: &str, given: Option<u16>, default: NonZeroUsize| {
        NonZeroUsize::new(given.map_or(default.get(), usize::from))
            .ok_or_else(|| format!("--{flag} must be greater than 0"))
    };
    let (snapshots, stall) = (flags.client_snapshots_max, flags.snapshot_stall_timeout.as_deref());
    Ok(server::PoolLimits {
        reads_max: count("large-reads-max", flags.large_reads_max, default.reads_max)?,
        snapshots_max: count("client-snapshots-max", snapshots, default.snapshots_max)?,
        snapshot_stall_max: time_or_default(
            "snapshot-stall-timeout",
            stall,
            default.snapshot_stall_max,
        )?,
    })
}

fn reads(flags: &Flags) -> Result<node::Reads, String> {
    match flags.linearizable_reads.as_deref() {
        None => Ok(node::Reads::default()),
        Some("lease") => Ok(node::Reads::Lease),
        Some("quorum") => Ok(node::Reads::Quorum),
        Some(other) => Err(format!("--linearizable-reads={other}: use lease or quorum")),
    }
}

fn memory(flags: &Flags) -> Result<node::Memory, String> {
    let at_least = |flag: &str, bytes: u64, min: usize| match usize::try_from(bytes) {
        Ok(bytes) if bytes < min => {
            Err(format!("--{flag}={bytes} is too low: the minimum is {min} ({} MiB)", min >> 20))
        }
        bytes => Ok(bytes.unwrap_or(usize::MAX)),
    };
    let mut memory = match flags.memory_bytes {
        Some(bytes) => node::Memory::of(at_least("memory-bytes", bytes, node::Memory::BYTES_MIN)?),
        None => node::Memory::of_this_process(),
    };
    if let Some(bytes) = flags.client_memory_bytes {
        memory.client_bytes = at_least("client-memory-bytes", bytes, CLIENT_BYTES_MIN)?;
    }
    Ok(memory)
}

fn catchup_entries(flags: &Flags) -> Result<u64, String> {
    match (flags.snapshot_catchup_entries, &flags.experimental_snapshot_catchup_entries) {
        (Some(entries), _) => Ok(entries),
        (None, Some(text)) => text.parse().map_err(|_| {
            format!("--experimental-snapshot-catchup-entries: {text:?} is not a number")
        }),
        (None, None) => Ok(5_000),
    }
}
