//! The settings of the core.

use std::collections::BTreeMap;
use std::time::Duration;

use control::LeaderOptions;
use multiraft::{NodeId, RangeId};

use super::ShardCount;
use super::{AutoCompaction, CheckSchedule, Crashes, MemtableFlushConfig, RangeLimits};

/// What an operator can choose for the core.
#[derive(Clone, Copy, Debug)]
pub struct CoreSettings {
    /// The number of shards, each with a thread of its own.
    pub shards: ShardCount,
    /// How long a request may wait for a leader and for its entry to be applied.
    pub request_timeout: Duration,
    /// How a leader confirms its leadership for linearizable reads.
    pub reads: Reads,
    /// Limits of the cluster. Those of the node that leads the catalog apply.
    pub catalog_limits: catalog::Limits,
    /// Which history the leaders of keyspaces compact on their own.
    pub auto_compaction: AutoCompaction,
    /// When the leaders of ranges begin corruption checks.
    pub checks: CheckSchedule,
    /// A keyspace frees most of its memory when it has not been used for this time, and has had a memtable flush.
    pub range_hibernate_after: Duration,
    /// The maximum number of requests of one keyspace that the member processes before it continues with others.
    pub requests_at_once: u64,
    /// While other keyspaces have clients, the writes of a keyspace wait if it has this many bytes in flight.
    pub bytes_at_once: usize,
    /// The maximum number of entries and changes that a range applies before other ranges continue.
    pub apply_at_once: usize,
    /// While a range has this many writes in flight, or a shard has forwarded that many, further ones wait to share a frame. With
    /// fewer, the node has time to spare, and waiting would only delay them.
    pub paced_from: usize,
    /// The amount of log that is kept in addition while snapshots are being sent, for all ranges together. A follower
    /// needs these entries after it has installed the snapshot. If they exceed this limit, it may need another
    /// snapshot.
    pub snapshot_pinned_bytes_max: usize,
    /// The maximum speed at which this member sends a replica of a keyspace to another node, at least 1. A node receives
    /// one replica at a time.
    pub move_bytes_per_s: u64,
    /// The limits for backups and restores.
    pub backup: backup::Limits,
    /// The settings of control.
    pub control: control::Settings,
}

impl Default for CoreSettings {
    fn default() -> Self {
        Self {
            shards: ShardCount::ONE,
            request_timeout: Duration::from_secs(7),
            reads: Reads::default(),
            catalog_limits: catalog::Limits::default(),
            auto_compaction: AutoCompaction::Off,
            checks: CheckSchedule::default(),
            range_hibernate_after: Duration::from_secs(10),
            requests_at_once: 32,
            bytes_at_once: 1 << 20,
            apply_at_once: 4096,
            paced_from: 64,
            snapshot_pinned_bytes_max: 512 << 20,
            move_bytes_per_s: 32 << 20,
            backup: backup::Limits::default(),
            control: control::Settings::default(),
        }
    }
}

/// The [`CoreSettings`], and what the start derives from the memory, the disks and the other settings of a node.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// The choices of the operator.
    pub settings: CoreSettings,
    /// The id of this node.
    pub node: NodeId,
    /// The ranges that have crashed earlier processes of this node.
    pub crashes: BTreeMap<RangeId, Crashes>,
    /// The settings of the state machines. Their quota applies to `default`, unless the catalog has one.
    pub machine: keyspace::Config,
    /// The limits of each range with a high priority: the system range, and the first range of `default`.
    pub high_priority: RangeLimits,
    /// The limits of each other range. They should be lower, because there may be many such ranges.
    pub normal_priority: RangeLimits,
    /// The settings for the replicas of keyspaces. The core replaces the id, and derives their seeds from the seed.
    pub replica: raft::Config,
    /// Like `replica`, for a keyspace with a high priority.
    pub high_replica: raft::Config,
    /// The memory of a keyspace's entries, responses and transactions in flight, from which its requests wait. All keyspaces together
    /// get four times as much.
    pub flight_bytes_max: usize,
    /// The size of the entries that the ranges with a normal priority cache together.
    pub log_caches_bytes_max: usize,
    /// A number that no earlier process of this member has used. Ids of requests to peers start from it, so a response
    /// to an earlier process matches no request.
    pub process: u32,
    /// The size of the longest payload that the log accepts, as returned by [`raft::Payload::size_bytes`]. The core
    /// never proposes a longer one.
    pub entry_bytes_max: usize,
    /// When memtable flushes are due.
    pub memtable_flushes: MemtableFlushConfig,
    /// What an operator has told this node while it was stopped.
    pub relocation: catalog::Relocation,
    /// What the data directory says about its version.
    pub directory_version: cluster_version::DirectoryVersion,
}

impl CoreConfig {
    pub(super) fn for_control(&self) -> control::Config {
        control::Config {
            settings: self.settings.control,
            node: self.node,
            process: self.process,
            shards: self.settings.shards.get(),
            heartbeat_interval: self.replica.fortify.then_some(self.replica.heartbeat_interval),
            election_timeout: self.replica.election_timeout,
            request_timeout: self.settings.request_timeout,
            memtable_flushes: self.memtable_flushes,
            directory_version: self.directory_version,
        }
    }

    /// The options that should be the same on all nodes. Each release must write a value in the same way, or the nodes seem to differ.
    pub(super) fn leader_options(&self) -> LeaderOptions {
        let limits = &self.machine.limits;
        let CoreSettings { catalog_limits, auto_compaction, checks, control, reads, .. } =
            self.settings;
        let time = |time: Duration| format!("{}s", time.as_secs_f64());
        let or_none = |value: Option<String>| value.unwrap_or_else(|| "none".to_owned());
        let reads = match reads {
            Reads::Quorum => "quorum",
            Reads::Lease => "lease",
        };
        let values = [
            (LeaderOptions::QUOTA, or_none(limits.quota_bytes.map(|bytes| bytes.to_string()))),
            (LeaderOptions::AUTO_COMPACTION, auto_compaction.to_string()),
            (LeaderOptions::DEAD_AFTER, time(control.dead_after)),
            ("bcrypt-cost-max", limits.bcrypt_cost_max.to_string()),
            ("compact-hash-check-time", or_none(checks.after_compaction.map(time))),
            ("corrupt-check-time", or_none(checks.interval.map(time))),
            ("linearizable-reads", reads.to_owned()),
            ("max-guards", limits.guards_max.to_string()),
            ("max-keyspaces", catalog_limits.keyspaces_max.to_string()),
            ("max-learners", catalog_limits.learners_max.to_string()),
            ("max-leases", limits.leases_max.to_string()),
            ("max-name-bytes", limits.name_bytes_max.to_string()),
            ("max-request-bytes", limits.max_request_bytes.to_string()),
            ("max-txn-ops", limits.max_txn_ops.to_string()),
            ("max-user-bytes", limits.accounts_bytes_max.to_string()),
            ("strict-reconfig-check", catalog_limits.strict_reconfig_check.to_string()),
        ];
        let values = values.map(|(name, value)| (name.to_owned(), value)).into();
        LeaderOptions { quota_bytes: limits.quota_bytes, values }
    }

    /// For how long a message is held if nothing waits for it: 20 ms by default. A leader notices a missing answer only with its
    /// next heartbeat.
    pub(super) fn message_delay(&self) -> Duration {
        self.replica.heartbeat_interval / 5
    }

    /// By how much the memtables of a shard may change before it tells the others. All shards together then hide at most a small flush.
    pub(super) fn memtable_tolerance_bytes(&self) -> usize {
        self.memtable_flushes.bytes_min / (2 * self.settings.shards.get())
    }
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
