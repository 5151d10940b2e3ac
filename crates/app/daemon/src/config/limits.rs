//! The options that limit requests, memory and background work.

use std::num::NonZeroUsize;

use super::tuning::Tuning;
use super::{set, set_time};
use crate::flags::Flags;

/// Larger requests would delay the requests of other clients.
const REQUEST_BYTES_RECOMMENDED_MAX: u64 = 10 << 20;
/// Less memory for clients would not suffice for a few large requests.
const CLIENT_BYTES_MIN: usize = 16 << 20;
/// The longest key in a snapshot of etcd.
const NAME_BYTES_MAX: u64 = 1 << 15;

/// Overwrites the limits of the node and of the catalog whose options are given.
pub(super) fn read_for_node(
    flags: &Flags,
    tuning: &Tuning,
    node: &mut node::Config,
    warnings: &mut Vec<String>,
) -> Result<(), String> {
    read_for_requests(flags, tuning, &mut node.limits, warnings)?;
    if let Some(entries) = flags.snapshot_count {
        warnings.push(format!(
            "--snapshot-count={entries} is ignored: Quorate flushes its memtables after a number of \
             bytes or seconds, not after a number of entries"
        ));
    }
    node.memory = memory(flags)?;
    let imports = node.memory.imports();
    node.core.control.imports_at_once = imports.at_once;
    node.core.backup.sort_bytes = imports.sort_bytes;
    node.core.backup.rows_bytes = imports.rows_bytes;
    // The same as for a read.
    node.limits.response_bytes_max = node.memory.client_bytes / 8 * 3;
    node.core.reads = reads(flags)?;
    set(&mut node.snapshot_catchup_entries, flags.snapshot_catchup_entries);
    set(&mut node.requests_in_flight_max, tuning.pending_requests_max);
    set(&mut node.core.control.background_percent, flags.background_percent);
    set(&mut node.core.move_bytes_per_s, flags.move_bytes_per_second);
    set(&mut node.peer_handshakes_max, tuning.peer_handshakes_max.map(usize::from));
    let batch = flags.compaction_batch_limit.filter(|&changes| changes > 0);
    set(&mut node.compaction_batch, size("compaction-batch-limit", batch)?);

    if tuning.restore_sort_bytes.is_some_and(|bytes| bytes < 1 << 20) {
        return Err("--limit restore_sort_bytes must be at least 1MiB".to_owned());
    }
    set(&mut node.core.backup.uploads, tuning.backup_uploads);
    set(&mut node.core.backup.sort_bytes, tuning.restore_sort_bytes);

    let catalog = &mut node.core.catalog_limits;
    set(&mut catalog.keyspaces_max, flags.max_keyspaces);
    set(&mut catalog.jobs_max, tuning.jobs_max);
    set(&mut catalog.learners_max, flags.max_learners.map(|count| count as usize));
    set(&mut catalog.strict_reconfig_check, flags.strict_reconfig_check);
    Ok(())
}

fn read_for_requests(
    flags: &Flags,
    tuning: &Tuning,
    limits: &mut keyspace::Limits,
    warnings: &mut Vec<String>,
) -> Result<(), String> {
    set(&mut limits.max_request_bytes, request_bytes(flags, warnings)?);
    set(&mut limits.max_txn_ops, size("max-txn-ops", flags.max_txn_ops)?);
    set(&mut limits.leases_max, size("max-leases", flags.max_leases)?);
    set(&mut limits.accounts_bytes_max, flags.max_user_bytes.map(accounts_bytes).transpose()?);
    set(&mut limits.guards_max, size("max-guards", flags.max_guards)?);
    if limits.guards_max > keyspace::guards::GUARDS_MAX {
        return Err(format!("--max-guards must be at most {}", keyspace::guards::GUARDS_MAX));
    }
    set(&mut limits.name_bytes_max, name_bytes_max(flags)?);
    set(&mut limits.rows_at_once, tuning.short_write_rows);
    set(&mut limits.bytes_at_once, tuning.short_write_bytes);
    if let Some(bytes) = flags.quota_backend_bytes {
        limits.quota_bytes = u64::try_from(bytes).ok().filter(|&bytes| bytes > 0);
    }
    Ok(())
}

/// Overwrites the limits of connections and of the API whose options are given.
pub(super) fn read_for_server(
    flags: &Flags,
    tuning: &Tuning,
    server: &mut server::ServerConfig,
) -> Result<(), String> {
    set(&mut server.read_bytes_per_s_min, tuning.client_read_rate_min);

    let http2 = &mut server.http2;
    set(&mut http2.streams_max, flags.max_concurrent_streams);
    set_time(
        &mut http2.ping_interval_min,
        "grpc-keepalive-min-time",
        &flags.grpc_keepalive_min_time,
    )?;
    set_time(
        &mut http2.keepalive_interval,
        "grpc-keepalive-interval",
        &flags.grpc_keepalive_interval,
    )?;
    set_time(
        &mut http2.keepalive_timeout,
        "grpc-keepalive-timeout",
        &flags.grpc_keepalive_timeout,
    )?;

    let api = &mut server.api;
    set(&mut api.keyspace_watches_max, size("max-keyspace-watches", flags.max_keyspace_watches)?);
    set(&mut api.keyspace_streams_max, size("max-keyspace-streams", flags.max_keyspace_streams)?);
    set(&mut api.memory_wait_max, tuning.client_memory_wait);
    set_time(
        &mut api.slow_request,
        "warning-unary-request-duration",
        &flags.warning_unary_request_duration,
    )?;
    let count = |given: Option<u16>| NonZeroUsize::new(given?.into());
    set(&mut api.pools.reads_max, count(tuning.large_reads_max));
    set(&mut api.pools.snapshots_max, count(tuning.client_snapshots_max));
    set(&mut api.pools.snapshot_stall_max, tuning.snapshot_stall_timeout);
    set(&mut api.auth.token_cache_bytes, tuning.token_cache_bytes.map(u64::from));
    api.auth.bcrypt_threads = count(tuning.bcrypt_threads).unwrap_or(server.frontend_threads);
    Ok(())
}

/// Checks a number that must not be 0, if it is given.
fn size(flag: &str, value: Option<u64>) -> Result<Option<usize>, String> {
    match value.map(usize::try_from).transpose() {
        Ok(Some(0)) => Err(format!("--{flag} must be greater than 0")),
        result => result.map_err(|_| format!("--{flag} is too large")),
    }
}

/// Checks `--max-user-bytes`. The value must fit into half a log entry, because the deletion of a role rewrites all its users in one entry.
fn accounts_bytes(bytes: u64) -> Result<u64, String> {
    let bytes_max = keyspace::Limits::default().write_batch_bytes_max as u64 / 2;
    if (1..=bytes_max).contains(&bytes) {
        Ok(bytes)
    } else {
        Err(format!("--max-user-bytes must be between 1 and {bytes_max}"))
    }
}

fn request_bytes(flags: &Flags, warnings: &mut Vec<String>) -> Result<Option<usize>, String> {
    let Some(request_bytes) = flags.max_request_bytes else { return Ok(None) };
    let request_bytes_max = keyspace::Limits::default().request_bytes_max() as u64;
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
    size("max-request-bytes", Some(request_bytes))
}

fn name_bytes_max(flags: &Flags) -> Result<Option<usize>, String> {
    match flags.max_name_bytes {
        Some(bytes) if !(4..=NAME_BYTES_MAX).contains(&bytes) => {
            Err(format!("--max-name-bytes must be between 4 and {NAME_BYTES_MAX}"))
        }
        bytes => size("max-name-bytes", bytes),
    }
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
            Err(format!("--{flag}={bytes} is too low: the minimum is {}MiB", min >> 20))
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
