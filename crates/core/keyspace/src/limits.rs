//! All limits with their defaults.

use std::time::Duration;

use cluster_version::ClusterVersion;

/// Limits for requests and for the resources that they use. The defaults are those of etcd if etcd has the limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of operations of a transaction. Only the longest of its compares, its success branch and its
    /// failure branch counts. Inner transactions share the limit with the outer ones.
    pub max_txn_ops: usize,
    /// The maximum size of a proposed request, as etcd would encode it in its log.
    pub max_request_bytes: usize,
    /// The maximum size of a write batch. Requests that put more are rejected. A request may delete any number of keys: see
    /// [`Limits::named_deletion_bytes`]. The log must accept entries of this size: the default is half of a segment, and a
    /// range can have two such entries in flight.
    pub write_batch_bytes_max: usize,
    /// The maximum number of rows that a request may scan, and of changes that an entry may contain, on a thread that
    /// other requests wait for. Larger ones are processed on another thread ([`crate::Long`], [`crate::Machine::begin_apply`]).
    pub rows_at_once: usize,
    /// The maximum number of bytes that a request may read on such a thread, from memory and from the disk.
    pub bytes_at_once: usize,
    /// The maximum number of leases in a keyspace. Its leader keeps all of them in memory, and reads them when it is elected.
    pub leases_max: usize,
    /// The maximum size of all users, roles and permissions of a keyspace. Each counts with its names and keys, and about
    /// 32 bytes more.
    pub accounts_bytes_max: u64,
    /// The maximum number of [guards](crate::guards) in a keyspace.
    pub guards_max: usize,
    /// The minimum TTL of a lease. Shorter ones are increased.
    pub min_lease_ttl_s: i64,
    /// The maximum TTL of a lease. Longer ones are rejected.
    pub max_lease_ttl_s: i64,
    /// The maximum number of expired leases that one call of [`Machine::expire`](crate::Machine::expire) revokes.
    pub max_expiries_at_once: usize,
    /// A new leader adds this to the TTL of every lease, because clients could not renew their leases without a leader.
    /// Usually one election timeout.
    pub lease_extension: Duration,
    /// The size of the state above which writes that add data are rejected; `None` disables the quota.
    pub quota_bytes: Option<u64>,
    /// The total length of the keys that the next request may delete. [`Machine::limit_deletions`](crate::Machine::limit_deletions) sets it.
    pub deleted_key_bytes_max: Option<u64>,
    /// The maximum number of proposals that were evaluated but not applied yet.
    pub max_proposals_in_flight: usize,
    /// The maximum length of the name of a user or a role. Tokens contain the name, and must fit into a header.
    pub name_bytes_max: usize,
    /// The highest cost of the bcrypt hash of a password. Each step doubles the time of a login.
    pub bcrypt_cost_max: u32,
    /// The maximum size of the keys and values that a write returns. A write that would return more has no effect.
    pub response_bytes_max: usize,
    /// A part of a streamed range ends when its keys and values have this size.
    pub stream_chunk_bytes: usize,
    /// The maximum size of the keys and values that one step of a merge moves. A larger record gets a step of its own.
    pub merge_step_bytes: usize,
    /// The active version of the cluster. A leader writes nothing that needs a later one.
    pub cluster_version: ClusterVersion,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_txn_ops: 128,
            max_request_bytes: 3 << 19,
            write_batch_bytes_max: 16 << 20,
            rows_at_once: 256,
            bytes_at_once: 8 << 20,
            leases_max: 250_000,
            accounts_bytes_max: 4 << 20,
            guards_max: 128,
            min_lease_ttl_s: 2,
            max_lease_ttl_s: 9_000_000_000,
            max_expiries_at_once: 500,
            lease_extension: Duration::from_secs(1),
            quota_bytes: None,
            deleted_key_bytes_max: None,
            max_proposals_in_flight: 1 << 14,
            name_bytes_max: 4096,
            bcrypt_cost_max: 14,
            response_bytes_max: 1 << 30,
            stream_chunk_bytes: 1 << 20,
            merge_step_bytes: 1 << 20,
            cluster_version: ClusterVersion::FIRST,
        }
    }
}

impl Limits {
    /// The memory up to which a write batch names the keys that it deletes. Beyond that, it contains their spans.
    #[must_use]
    pub const fn named_deletion_bytes(&self) -> usize {
        self.write_batch_bytes_max / 4
    }

    /// The length with which the longest possible key counts for [`Limits::deleted_key_bytes_max`].
    #[must_use]
    pub fn longest_deleted_key_bytes(&self) -> u64 {
        crate::kv::tombstones::counted_bytes(1, self.max_request_bytes as u64)
    }

    /// The greatest valid value for [`Limits::max_request_bytes`]. The write batch of a request is a little longer than
    /// the request.
    #[must_use]
    pub const fn request_bytes_max(&self) -> usize {
        self.write_batch_bytes_max - self.write_batch_bytes_max / 16
    }
}
