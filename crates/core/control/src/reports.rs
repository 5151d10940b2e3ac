//! What control learns from the shards of its node, and from other nodes.

use std::time::Duration;

use catalog::KeyspaceId;
use multiraft::RangeId;

/// What a node tells its peers about itself.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct NodeReport {
    #[prost(bool, tag = "1")]
    pub(crate) is_disk_full: bool,
    /// The node's progress towards its next memtable flush, in thousandths.
    #[prost(uint32, tag = "2")]
    pub(crate) memtable_flush_progress: u32,
    /// Whether the node would be a bad leader now.
    #[prost(bool, tag = "3")]
    pub(crate) declines_leadership: bool,
    #[prost(uint32, tag = "4")]
    pub(crate) disk_percent: u32,
    #[prost(uint64, tag = "5")]
    pub(crate) disk_mib: u64,
    /// The number of keyspaces whose deletion the node has applied.
    #[prost(uint64, tag = "6")]
    pub(crate) deleted_keyspaces: u64,
    #[prost(bool, tag = "7")]
    pub(crate) has_slow_disk: bool,
    #[prost(bool, tag = "8")]
    pub(crate) has_stuck_disk: bool,
    #[prost(bool, tag = "9")]
    pub(crate) is_catching_up: bool,
    /// The ids of the keyspaces for which its disk counts as full.
    #[prost(uint64, repeated, tag = "10")]
    pub(crate) refused_keyspaces: Vec<u64>,
    #[prost(message, optional, tag = "11")]
    pub(crate) stalled_shards: Option<StalledShards>,
    /// Its own wall clock, in milliseconds since 1970.
    #[prost(uint64, optional, tag = "12")]
    pub(crate) unix_time_ms: Option<u64>,
    /// Absent if the node knows no bound for the error of that clock.
    #[prost(message, optional, tag = "13")]
    pub(crate) clock_bound: Option<crate::bounds::BoundReport>,
    /// The nodes whose voters do not keep up, in the ranges that this node leads.
    #[prost(fixed64, repeated, tag = "14")]
    pub(crate) lagging: Vec<u64>,
}

/// The shards of a node that have been stalled for a while.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct StalledShards {
    /// One bit for each.
    #[prost(uint64, tag = "1")]
    pub(crate) bits: u64,
    /// The number of all its shards.
    #[prost(uint64, tag = "2")]
    pub(crate) of: u64,
}

impl StalledShards {
    pub(crate) fn have(self, address: u64) -> bool {
        let shard = address.checked_rem(self.of);
        shard.is_some_and(|shard| shard < u64::BITS.into() && self.bits >> shard & 1 == 1)
    }
}

/// Returns the *address* of a range: the range lives in the shard with this number, modulo the number of shards of the node. Ids of
/// keyspaces and ranges are sequential, so this assigns them to the shards round-robin.
#[must_use]
pub fn shard_address(range: &catalog::RangeDescriptor) -> u64 {
    if range.sequencer().is_some() {
        data_range_address(range.id())
    } else {
        keyspace_address(range.keyspace())
    }
}

/// The [address](shard_address) of the only range or the sequencer of a keyspace. The catalog and `default` are in the first shard.
#[must_use]
#[inline]
pub fn keyspace_address(keyspace: KeyspaceId) -> u64 {
    keyspace.0.saturating_sub(KeyspaceId::DEFAULT.0)
}

/// The [address](shard_address) of a data range.
#[must_use]
#[inline]
pub fn data_range_address(range: RangeId) -> u64 {
    range.0
}

/// What a node tells its peers about its links. Both lists are usually empty.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct LinkReport {
    /// The peers from which no frame arrives directly.
    #[prost(fixed64, repeated, tag = "1")]
    pub(crate) unheard: Vec<u64>,
    /// The peers that this node hears, but that report that they do not hear this node.
    #[prost(fixed64, repeated, tag = "2")]
    pub(crate) unreached: Vec<u64>,
}

/// What the leader of a busy or large range tells the placement controller.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RangeLoad {
    #[prost(uint64, tag = "1")]
    pub(crate) range: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) requests_per_s: u32,
    /// The size of the range, if it is large.
    #[prost(uint64, tag = "3")]
    pub(crate) bytes: u64,
    /// Whether the shard of the leader is saturated.
    #[prost(bool, tag = "4")]
    pub(crate) is_saturated: bool,
    /// The version of the span that was measured. The figures are ignored after a split or a merge has changed the span.
    #[prost(uint64, tag = "5")]
    pub(crate) span_version: u64,
}

/// What a shard has measured of a range that it leads.
#[derive(Clone, Copy, Debug)]
pub struct Measured {
    /// The range.
    pub range: RangeId,
    /// Its requests per second.
    pub per_s: u64,
    /// Its size.
    pub bytes: u64,
    /// Whether it is a data range.
    pub is_data: bool,
    /// The version of its span, or 0 while it hibernates.
    pub span_version: u64,
}

/// What one or several shards use of the resources of their node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The approximate size of the memtables.
    pub memtable_bytes: usize,
    /// The number of ranges with applied entries that the engine does not contain.
    pub changed_ranges: usize,
    /// The number of ranges that are awake.
    pub ranges_awake: usize,
    /// The log that is kept for snapshots, as it counts for its limit.
    pub pinned_bytes: usize,
    /// The number of writes to the engine. After each, all ranges must replace their snapshots of it.
    pub engine_writes: u64,
    /// The requests to leaders in the last interval of the load measurement.
    pub requests: u64,
    /// When the last request has arrived.
    pub request_at: Option<Duration>,
    /// When a write was last applied.
    pub applied_at: Option<Duration>,
    /// Whether a range waits for the write of a split or a merge.
    pub is_splitting_or_merging: bool,
    /// Whether a range has many committed entries to apply.
    pub is_behind: bool,
    /// Whether a range lacks entries that were committed before the process started.
    pub is_catching_up: bool,
    /// The ranges that apply the entries which their logs had at the start.
    pub replay: Replay,
}

/// Which ranges replay their logs. If the node crashes meanwhile, it takes these ranges for the likely cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Replay {
    /// No range does.
    #[default]
    None,
    /// All are in one keyspace.
    OneKeyspace {
        /// Its first range.
        first: RangeId,
        /// The range to blame for a crash: the one that replays, or the sequencer if several do, because one transaction can have intents
        /// in several ranges.
        suspect: RangeId,
        /// When the earliest has begun.
        since: Duration,
    },
    /// They are in several keyspaces.
    Several,
}

impl Replay {
    /// Combines the replays of two sets of ranges.
    #[must_use]
    #[inline]
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::None, only) | (only, Self::None) => only,
            (
                Self::OneKeyspace { first, since, .. },
                Self::OneKeyspace { first: of, since: at, .. },
            ) if first == of => Self::OneKeyspace { first, suspect: first, since: since.min(at) },
            _ => Self::Several,
        }
    }
}

impl Usage {
    /// Adds the usage of other shards.
    #[inline]
    pub fn add(&mut self, other: &Self) {
        self.memtable_bytes += other.memtable_bytes;
        self.changed_ranges += other.changed_ranges;
        self.ranges_awake += other.ranges_awake;
        self.pinned_bytes += other.pinned_bytes;
        self.engine_writes += other.engine_writes;
        self.requests += other.requests;
        self.request_at = self.request_at.max(other.request_at);
        self.applied_at = self.applied_at.max(other.applied_at);
        self.is_splitting_or_merging |= other.is_splitting_or_merging;
        self.is_behind |= other.is_behind;
        self.is_catching_up |= other.is_catching_up;
        self.replay = self.replay.and(other.replay);
    }

    /// Whether the usage has changed so much since `earlier` that the other shards should be told before the next regular report. A change
    /// of the memtables by up to `tolerance_bytes` does not count.
    #[must_use]
    pub fn needs_update(&self, earlier: &Self, tolerance_bytes: usize) -> bool {
        self.memtable_bytes.abs_diff(earlier.memtable_bytes) > tolerance_bytes
            || self.engine_writes != earlier.engine_writes
            || self.is_splitting_or_merging != earlier.is_splitting_or_merging
            || self.replay != earlier.replay
    }
}
