//! The settings of the core.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft::{NodeId, RangeId};

use super::{AutoCompaction, CheckSchedule, CheckpointConfig, Crashes, RangeLimits};

/// The settings of a core.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// The id of this node.
    pub node: NodeId,
    /// The ranges that have crashed earlier processes of this node.
    pub crashes: BTreeMap<RangeId, Crashes>,
    /// How long a request may wait for a leader and for its entry to be applied.
    pub request_timeout: Duration,
    /// The limits of the cluster, which apply while this node leads the catalog.
    pub catalog: catalog::Limits,
    /// When the leader of a keyspace compacts its history.
    pub auto_compaction: AutoCompaction,
    /// When the leader of a range begins a corruption check.
    pub checks: CheckSchedule,
    /// The settings of the state machines. Their quota applies to `default`, unless the catalog has one.
    pub machine: etcd::Config,
    /// The limits of each range with a high priority: the system range, and that of `default`.
    pub high_priority: RangeLimits,
    /// The limits of each other range. They should be lower, because there may be many such ranges.
    pub normal_priority: RangeLimits,
    /// The settings for the replicas of keyspaces. The core replaces the id, and derives their seeds from the seed.
    pub replica: raft::Config,
    /// The same for a keyspace with a high priority.
    pub high_replica: raft::Config,
    /// The time after which the placement controller replaces all replicas of an unreachable node, unless the catalog has one.
    pub dead_after: Duration,
    /// A range closes its state when it has not been used for this time, and its data is in the state engine.
    pub sleep_after: Duration,
    /// The maximum number of requests that a range processes in one turn while others have clients, at least 1.
    pub requests_at_once: u64,
    /// The size of the proposals in flight from which the writes of a range wait while others have clients, at least 1.
    pub bytes_at_once: usize,
    /// The memory of a keyspace's entries, responses and transactions in flight, from which its requests wait. All keyspaces together
    /// get four times as much.
    pub flight_bytes_max: usize,
    /// The size of the entries that the ranges with a normal priority cache together.
    pub log_caches_bytes_max: usize,
    /// The amount of log that is kept in addition while snapshots are being sent.
    pub pinned_bytes_max: usize,
    /// The rate at which the driver sends the snapshot of a move.
    pub move_bytes_per_s: u64,
    /// A number that no earlier process of this member has used. Ids of requests to peers start from it, so a response
    /// to an earlier process matches no request.
    pub process: u32,
    /// The size of the longest payload that the log accepts, as returned by [`raft::Payload::size_bytes`]. The core
    /// never proposes a longer one.
    pub entry_bytes_max: usize,
    /// The maximum number of entries and changes that a range applies in one turn, at least 1. The next turn continues
    /// with the rest, so that other ranges do not wait.
    pub apply_at_once: usize,
    /// The free space that must remain on the disks, in addition to what the next checkpoint needs. With less, this
    /// member refuses writes that make the state grow.
    pub disk_reserve_bytes: u64,
    /// How a leader confirms its leadership for reads.
    pub reads: Reads,
    /// When checkpoints are due.
    pub checkpoints: CheckpointConfig,
    /// The share of the time that background work may take while clients are active, from 1 to 100.
    pub background_percent: u32,
}

/// How a leader confirms its leadership for linearizable reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reads {
    /// The leader asks a quorum, once for all waiting reads. This does not depend on clocks.
    #[default]
    Quorum,
    /// The leader uses its range lease and sends no messages. Without a lease it does the same as with
    /// [`Reads::Quorum`]. This is only correct if all clocks run at the same speed, within the drift that the store's
    /// settings allow, and continue while a machine sleeps or its host pauses it.
    Lease,
}
