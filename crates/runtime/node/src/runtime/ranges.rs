//! The limits of ranges.

use node_core::RangeLimits;

use crate::config::Config;

/// The maximum size of a range's entries that stay in memory. It is low because there may be many ranges.
const RECENT_BYTES_MAX: usize = 256 << 10;
/// The maximum size of a range's uncommitted proposals. It is increased if two of the longest entries need more.
const UNCOMMITTED_BYTES_MAX: usize = 4 << 20;
/// The maximum size of entries in flight to a follower. A member that returns after an outage receives entries of many
/// ranges at the same time.
const INFLIGHT_BYTES_MAX: usize = 1 << 20;
/// The memtable of a range initially has space for 2 to the power of this number of keys.
const MEMTABLE_ROOT_BITS: u32 = 4;

/// The limits of a range with a high priority.
pub(super) fn high_priority(config: &Config) -> RangeLimits {
    let state =
        mvcc::Limits { collect_changes: config.compaction_batch, ..mvcc::Limits::default() };
    RangeLimits { catchup_entries: config.snapshot_catchup_entries, requests_max: None, state }
}

/// The limits of a range with a normal priority.
pub(super) fn normal_priority(config: &Config) -> RangeLimits {
    let high = high_priority(config);
    RangeLimits {
        catchup_entries: config.range_catchup_entries.min(high.catchup_entries),
        requests_max: Some(config.range_requests_max),
        state: mvcc::Limits { memtable_root_bits: MEMTABLE_ROOT_BITS, ..high.state },
    }
}

/// The settings for the replicas of keyspaces. `system` are those of the system range.
pub(super) fn replica(config: &Config, system: &raft::Config) -> raft::Config {
    let mut replica = system.clone();
    replica.recent_bytes_max = RECENT_BYTES_MAX;
    replica.caches_for_elections = false;
    // With a lower limit, the longest entries could only be proposed while no other proposal is in flight.
    replica.uncommitted_bytes_max =
        UNCOMMITTED_BYTES_MAX.max(2 * config.limits.write_batch_bytes_max);
    replica.inflight_bytes_max = INFLIGHT_BYTES_MAX.min(system.inflight_bytes_max);
    replica
}
