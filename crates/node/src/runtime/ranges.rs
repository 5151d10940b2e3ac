//! The additional ranges on disk. They are created with the cluster, and opened at each start.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use env::RealDisk;
use raft::{GroupId, Raft};
use storage::log::{Log, RecoveredGroup};
use store::{NodeId, RangeId};

use super::start::StartError;
use crate::Engine;
use crate::boot;
use crate::config::Config;
use crate::core::RangeLimits;

/// The maximum number of additional ranges. This number of idle replicas uses about two gigabytes of memory.
pub(crate) const RANGES_MAX: u64 = 1_000_000;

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

/// Creates the additional ranges that the settings require.
pub(super) fn found(
    config: &Config,
    engine: &Arc<Engine>,
    members: &[etcd::FoundingMember],
) -> Result<(), StartError> {
    if config.ranges == 0 {
        return Ok(());
    }
    let nodes: BTreeSet<NodeId> = members.iter().map(|member| NodeId(member.id)).collect();
    Ok(boot::Ranges::new(config.ranges, nodes).found(engine)?)
}

/// Opens the additional ranges. A member that has joined later has none.
pub(super) fn restore(
    config: &Config,
    engine: &Arc<Engine>,
    log: &mut Log<RealDisk>,
    groups: &mut BTreeMap<GroupId, RecoveredGroup>,
    node: NodeId,
    raft_config: &raft::Config,
) -> Result<Vec<(RangeId, Raft)>, StartError> {
    let Some(ranges) = boot::Ranges::read(engine)? else {
        if config.ranges > 0 {
            tracing::warn!(
                "ignored the number of ranges: ranges can only be created together with the cluster"
            );
        }
        return Ok(Vec::new());
    };
    if config.ranges != 0 && config.ranges != ranges.count {
        tracing::warn!(
            count = ranges.count,
            "ignored the number of ranges: the cluster was created with another number"
        );
    }
    let restored = ranges.restore(log, groups, engine, normal_priority(config).state)?;
    let shared = Arc::new(raft::Config {
        id: ranges.replica_on(node)?,
        recent_bytes_max: RECENT_BYTES_MAX,
        // With a lower limit, the longest entries could only be proposed while no other proposal is in flight.
        uncommitted_bytes_max: UNCOMMITTED_BYTES_MAX.max(2 * config.limits.write_batch_bytes_max),
        inflight_bytes_max: INFLIGHT_BYTES_MAX.min(raft_config.inflight_bytes_max),
        ..raft_config.clone()
    });
    let mut rafts: Vec<(RangeId, Raft)> = Vec::with_capacity(restored.len() + 1);
    for (range, restored) in restored {
        let seed = raft_config.seed ^ range.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut raft =
            Raft::with_shared_config(Duration::ZERO, Arc::clone(&shared), seed, restored)
                .map_err(|error| StartError::Damaged(format!("range {}: {error}", range.0)))?;
        // All these ranges have the same members, so they share one copy of the membership.
        if let Some((_, first)) = rafts.first() {
            raft.share_membership(first);
        }
        rafts.push((range, raft));
    }
    tracing::info!(count = rafts.len(), "opened the additional ranges");
    Ok(rafts)
}
