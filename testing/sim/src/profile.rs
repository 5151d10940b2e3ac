//! Fault profiles: the sizes, speeds and frequencies of faults in a simulation.
//!
//! Each seed draws its own profile, in which many kinds of fault never occur and the others are common (swarm testing;
//! Groce et al., ISSTA 2012). If every simulation had all kinds of fault, each kind would be too rare to cause the
//! situations that reveal bugs.

use std::time::Duration;

use random::SplitMix64;
use serde::{Deserialize, Serialize};

/// The share of one kind of event among all events of a plan.
pub type Weight = u32;

/// The parameters of a simulation. Times are in microseconds of simulated time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
// Otherwise a stored plan would silently lose a parameter that was renamed.
#[serde(deny_unknown_fields)]
pub struct Profile {
    /// The number of initial members.
    pub members: u64,
    /// The number of clients. Each has at most one pending request.
    pub clients: u64,
    /// The number of keys that the clients use.
    pub keys: u64,
    /// The duration of requests and faults in seconds.
    pub seconds: u64,
    /// The total number of requests.
    pub requests: u64,
    /// The number of faults.
    pub faults: u64,
    /// The frequencies of the kinds of request.
    pub request_weights: RequestWeights,
    /// The frequencies of the kinds of fault.
    pub fault_weights: FaultWeights,
    /// The minimum network delay, and the maximum of a random addition.
    pub delay_us: (u64, u64),
    /// One in this many messages is lost. 0 means none.
    pub loss_one_in: u64,
    /// One in this many messages is duplicated. 0 means none.
    pub duplicate_one_in: u64,
    /// One in this many messages arrives up to ten seconds late. 0 means none.
    pub late_one_in: u64,
    /// Whether messages between two members keep their order.
    pub in_order: bool,
    /// The minimum duration of a sync, and the maximum of a random addition.
    pub sync_us: (u64, u64),
    /// The maximum time between an event on a member and the next flush of its core.
    pub batch_us: u64,
    /// The maximum drift of monotonic clocks, in parts per million.
    pub drift_ppm: u64,
    /// The maximum error of wall clocks in seconds. They also jump.
    pub wall_error_s: u64,
    /// The average time between memtable flushes.
    pub memtable_flush_us: u64,
    /// The maximum duration of a memtable flush or of a garbage collection step.
    pub memtable_flush_takes_us: u64,
    /// The number of entries that remain in the log after a memtable flush.
    pub catchup_entries: u64,
    /// The size of a log segment.
    pub segment_bytes: u32,
    /// The approximate size of each write of a memtable flush.
    pub flush_write_bytes: usize,
    /// The number of changes that a garbage collection step examines.
    pub collect_changes: usize,
    /// The maximum time for sending a snapshot.
    pub snapshot_us: u64,
    /// Raft's election timeout.
    pub election_us: u64,
    /// Raft's heartbeat interval.
    pub heartbeat_us: u64,
    /// The maximum time that a request waits.
    pub request_timeout_us: u64,
    /// The maximum size of the entries in one append message.
    pub append_bytes_max: usize,
    /// The maximum size of a value.
    pub value_bytes_max: u64,
    /// The maximum size of a write batch, if it is lower than usual. Then larger requests are refused, and large leases
    /// are revoked in parts.
    #[serde(default)]
    pub write_batch_bytes_max: Option<usize>,
    /// The maximum size of what a write returns, if it is lower than usual. Then the limits for the memory of a keyspace are low, too.
    #[serde(default)]
    pub response_bytes_max: Option<usize>,
    /// The maximum size of uncommitted proposals. Further ones are refused.
    #[serde(default = "uncommitted_bytes_max")]
    pub uncommitted_bytes_max: usize,
    /// Long-running work on worker threads.
    #[serde(default)]
    pub workers: WorkerProfile,
    /// Watches, and the frontends that serve them.
    #[serde(default)]
    pub frontend: FrontendProfile,
    /// Faults at critical moments.
    #[serde(default)]
    pub targeted_faults: TargetedFaults,
    /// Whether late messages only arrive hours later, after all faults have ended.
    #[serde(default)]
    pub late_by_hours: bool,
    /// How followers support leaders, and how leaders confirm their leadership.
    #[serde(default)]
    pub support: Support,
    /// The versions of the initial members.
    #[serde(default)]
    pub versions: Versions,
    /// Whether the monotonic clock of a paused member stands still, as on a virtual machine that its host pauses or
    /// moves. Range leases do not tolerate this.
    #[serde(default)]
    pub clocks_stop_in_pauses: bool,
    /// The number of names under which clients create and delete keyspaces.
    #[serde(default)]
    pub ranges: u64,
    /// The maximum number of boundaries at which a created keyspace is split.
    #[serde(default)]
    pub boundaries: u64,
    /// Whether ranges split and merge.
    #[serde(default)]
    pub splits_and_merges: bool,
    /// Whether the operator splits `default`, which most clients then use. This needs `boundaries`.
    #[serde(default)]
    pub splits_default: bool,
    /// Whether clients lose guarded locks just before a disaster.
    #[serde(default)]
    pub has_former_holders: bool,
    /// The size of a step of a merge, unless it is the default.
    #[serde(default)]
    pub merge_step_bytes: Option<usize>,
    /// Each process draws its number of shards, up to this one. With 0, it has one.
    #[serde(default)]
    pub shards_max: usize,
    /// The size of the committed entries that a replica keeps in memory, if it is not the default.
    #[serde(default)]
    pub applying_bytes_max: Option<usize>,
    /// The free space below which a disk counts as full. With 0, it is only full when the log refuses entries.
    #[serde(default)]
    pub disk_reserve_bytes: u64,
    /// Continuous backups, if the operator enables them.
    #[serde(default)]
    pub backups: Option<BackupProfile>,
    /// Commit-wait, if the clocks have bounds and the operator uses it.
    #[serde(default)]
    pub commit_wait: Option<CommitWaitProfile>,
}

/// The clocks of a run with commit-wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitWaitProfile {
    /// The largest bound that a node claims for the error of its clock.
    pub error_us: u64,
    /// Whether all clocks keep their bounds.
    pub are_bounds_true: bool,
}

/// Parameters of backups, of their stores and of their operator. A frequency of 0 means never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupProfile {
    /// The time between two segments.
    pub interval_ms: u64,
    /// For how long a moment can be restored.
    pub retention_s: u64,
    /// What a keyspace keeps for its backup at most, if a simulation can reach that limit.
    pub wait_bytes: Option<u64>,
    /// Whether keyspaces with constraints may use the target of the cluster.
    pub allows_constrained: bool,
    /// Selects the [`backup::Limits`].
    pub limits_seed: u64,
    /// The maximum delay of a request to a store, and that of its result.
    pub delay_us: u64,
    /// One in this many requests fails.
    pub failure_one_in: u64,
    /// An outage of the stores begins at one in this many steps of the operator.
    pub outage_one_in: u64,
    /// One in this many of these steps disables or restarts backups, or changes a target.
    pub change_one_in: u64,
}

impl BackupProfile {
    pub(crate) fn draw(rng: &mut SplitMix64) -> Self {
        Self {
            interval_ms: one_of(rng, &[100, 100, 300, 1_000, 3_000]),
            retention_s: one_of(rng, &[2, 6, 1_000_000]),
            wait_bytes: one_of(rng, &[None, None, None, Some(100), Some(3_000)]),
            allows_constrained: rng.below(3) > 0,
            limits_seed: rng.below(1 << 32),
            delay_us: one_of(rng, &[1_000, 20_000, 200_000]),
            failure_one_in: one_of(rng, &[0, 4, 30]),
            outage_one_in: one_of(rng, &[0, 20, 60]),
            change_one_in: one_of(rng, &[0, 0, 8, 30]),
        }
    }

    /// Most are so small that parts, new bases and several passes of a restore are common.
    pub(crate) fn limits(&self) -> backup::Limits {
        let rng = &mut SplitMix64::new(self.limits_seed);
        backup::Limits {
            part_bytes: one_of(rng, &[200, 2_000, 1 << 20]),
            summary_bytes: one_of(rng, &[3_000, 1 << 20, 1 << 20]),
            base_after_bytes: one_of(rng, &[300, 5_000, 1 << 20]),
            sort_bytes: one_of(rng, &[1_000, 1 << 20]),
            uploads: one_of(rng, &[1, 16]),
            segments_of_interval: one_of(rng, &[0, 0, 1, 4]),
            pack_bytes: one_of(rng, &[3_000, 1 << 20]),
            ..backup::Limits::default()
        }
    }
}

/// The version of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Version {
    /// The version of this repository.
    #[default]
    Ours,
    /// The [next release](cluster_version::next).
    Later,
}

/// Members with different versions, as during an upgrade. Bit n represents the n-th initial member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Versions {
    /// Initial members that start with a future version.
    pub later: u64,
    /// The number of upgrades.
    pub upgrades: u64,
    /// Whether an operator upgrades all members, returns some, and finalizes.
    pub is_rolling: bool,
}

impl Versions {
    /// Uses separate random numbers, so that adding this feature did not change the other values of a seed.
    fn draw(seed: u64) -> Self {
        let rng = &mut SplitMix64::new(seed ^ 0x7e45_1045);
        match rng.below(4) {
            0 => {
                let later = rng.below(128);
                Self { later, upgrades: one_of(rng, &[0, 2, 6]), is_rolling: rng.below(3) > 0 }
            }
            _ => Self::default(),
        }
    }

    /// The initial version of an initial member.
    pub(crate) fn of_initial_member(self, place: u64) -> Version {
        if place < 64 && self.later >> place & 1 == 1 { Version::Later } else { Version::Ours }
    }
}

/// How followers support leaders, and how leaders confirm their leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Support {
    /// With the election timers of Raft only.
    #[default]
    Timers,
    /// With the liveness of stores. A quorum confirms reads.
    Fortified,
    /// With the liveness of stores. The range lease confirms reads. Monotonic clocks drift within their limit and never
    /// jump.
    Leased,
}

impl Support {
    fn draw(rng: &mut SplitMix64) -> Self {
        one_of(rng, &[Self::Timers, Self::Fortified, Self::Leased, Self::Leased, Self::Leased])
    }
}

/// Parameters of long-running work on worker threads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerProfile {
    /// The maximum number of rows that a short request reads, and of changes in a short entry.
    pub rows_at_once: usize,
    /// The maximum number of entries and changes that a member applies in one turn.
    pub apply_at_once: usize,
    /// The maximum duration of an item of work.
    pub takes_us: u64,
}

impl Default for WorkerProfile {
    fn default() -> Self {
        Self { rows_at_once: 256, apply_at_once: 4_096, takes_us: 1_000 }
    }
}

impl WorkerProfile {
    /// Uses separate random numbers, so that adding this feature did not change the other values of a seed.
    fn draw(seed: u64) -> Self {
        let rng = &mut SplitMix64::new(seed ^ 0xa51d_e4ed);
        match rng.below(3) {
            0 => Self {
                rows_at_once: one_of(rng, &[0, 0, 1, 3]),
                apply_at_once: one_of(rng, &[1, 5, 4_096]),
                takes_us: one_of(rng, &[100, 20_000, 300_000]),
            },
            _ => Self::default(),
        }
    }
}

/// Parameters of watches and of the frontends that serve them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FrontendProfile {
    /// The number of watches.
    pub watches: u64,
    /// The maximum size of events that wait for a client. A slower watch catches up from the history.
    pub stream_bytes: usize,
    /// The maximum number of commits that are read from the history at once.
    pub window_commits: usize,
    /// The approximate size of the fragments of a large response, for clients that accept fragments.
    pub fragment_bytes: usize,
    /// The interval of progress notifications.
    pub progress_us: u64,
    /// The maximum time that a client needs to receive a message.
    pub read_us: u64,
    /// The maximum delay between the application of a commit and its publication to the frontend.
    pub lag_us: u64,
}

impl Default for FrontendProfile {
    fn default() -> Self {
        Self {
            watches: 0,
            stream_bytes: 4 << 20,
            window_commits: 1_000,
            fragment_bytes: 2 << 20,
            progress_us: 600_000_000,
            read_us: 0,
            lag_us: 0,
        }
    }
}

impl FrontendProfile {
    fn draw(rng: &mut SplitMix64) -> Self {
        Self {
            watches: one_of(rng, &[0, 1, 4, 12]),
            stream_bytes: one_of(rng, &[300, 3_000, 4 << 20]),
            window_commits: one_of(rng, &[1, 3, 1_000]),
            fragment_bytes: one_of(rng, &[150, 1_000, 2 << 20]),
            progress_us: one_of(rng, &[100_000, 3_000_000, 600_000_000]),
            read_us: one_of(rng, &[0, 5_000, 300_000, 3_000_000]),
            lag_us: one_of(rng, &[0, 1_000, 200_000]),
        }
    }
}

/// Faults at critical moments. Each occurs once in so many opportunities, or never if the number is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TargetedFaults {
    /// A power failure after a member has voted.
    pub vote_one_in: u64,
    /// A power failure after a member has appended entries.
    pub append_one_in: u64,
    /// A leader is isolated after it has committed an entry.
    pub commit_one_in: u64,
    /// A leader is isolated after its election.
    pub election_one_in: u64,
    /// A leader receives no more messages after it has begun to transfer its leadership, so it considers itself the
    /// leader for as long as possible.
    pub transfer_one_in: u64,
}

impl TargetedFaults {
    fn draw(rng: &mut SplitMix64) -> Self {
        if rng.below(3) > 0 {
            return Self::default();
        }
        Self {
            vote_one_in: one_of(rng, &[0, 1, 2, 5]),
            append_one_in: one_of(rng, &[0, 20, 100]),
            commit_one_in: one_of(rng, &[0, 5, 30]),
            election_one_in: one_of(rng, &[0, 1, 2, 4]),
            transfer_one_in: one_of(rng, &[0, 1, 2]),
        }
    }
}

/// The frequencies of the kinds of request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each is the share of the request of its name")]
pub struct RequestWeights {
    pub put: Weight,
    pub get: Weight,
    pub get_old: Weight,
    pub list: Weight,
    pub delete: Weight,
    pub delete_range: Weight,
    pub cas: Weight,
    pub txn: Weight,
    pub compact: Weight,
    pub grant: Weight,
    pub revoke: Weight,
    pub keep_alive: Weight,
    pub time_to_live: Weight,
}

/// The frequencies of the kinds of fault, and of operations on the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_docs, reason = "each is the share of the fault of its name")]
pub struct FaultWeights {
    pub kill: Weight,
    pub power_cut: Weight,
    pub power_cut_all: Weight,
    pub pause: Weight,
    pub partition: Weight,
    pub one_way: Weight,
    pub bridge: Weight,
    pub isolate_leader: Weight,
    pub heal: Weight,
    pub slow_disk: Weight,
    pub full_disk: Weight,
    pub io_error: Weight,
    pub rot: Weight,
    pub clock_jump: Weight,
    pub move_leader: Weight,
    pub add_learner: Weight,
    pub promote: Weight,
    pub add_voter: Weight,
    pub remove: Weight,
    pub memtable_flush: Weight,
    pub wipe: Weight,
    pub cut_watches: Weight,
    pub misread: Weight,
}

/// Usually zero, sometimes low, and sometimes high.
fn weight(rng: &mut SplitMix64) -> Weight {
    match rng.below(10) {
        0..=4 => 0,
        5..=7 => 1 + draw32(rng, 4),
        _ => 10 + draw32(rng, 20),
    }
}

fn draw32(rng: &mut SplitMix64, below: u64) -> Weight {
    Weight::try_from(rng.below(below)).unwrap_or(0)
}

/// A weight above zero.
fn some(rng: &mut SplitMix64) -> Weight {
    1 + draw32(rng, 20)
}

pub(crate) fn one_of<T: Copy>(rng: &mut SplitMix64, choices: &[T]) -> T {
    let at = rng.below(choices.len() as u64);
    choices[usize::try_from(at).unwrap_or(0)]
}

/// A limit that simulated clients never reach.
fn uncommitted_bytes_max() -> usize {
    64 << 20
}

/// Uses separate random numbers, so that adding this feature did not change the other values of a seed.
fn draw_uncommitted_bytes_max(seed: u64) -> usize {
    let rng = &mut SplitMix64::new(seed ^ 0x0bac_7106);
    match rng.below(6) {
        0 => one_of(rng, &[400, 1_000, 3_000]),
        _ => uncommitted_bytes_max(),
    }
}

/// Uses separate random numbers, so that adding this feature did not change the other values of a seed.
fn write_batch_bytes_max(seed: u64) -> Option<usize> {
    let rng = &mut SplitMix64::new(seed ^ 0xeffe_c750);
    one_of(rng, &[None, None, None, None, None, Some(200), Some(400), Some(1_000)])
}

fn response_bytes_max(seed: u64) -> Option<usize> {
    let rng = &mut SplitMix64::new(seed ^ 0x5ba2_e500);
    one_of(rng, &[None, None, None, None, Some(300), Some(1_500)])
}

impl RequestWeights {
    fn draw(rng: &mut SplitMix64) -> Self {
        Self {
            put: 5 + some(rng),
            get: some(rng),
            get_old: weight(rng),
            list: weight(rng),
            delete: weight(rng),
            delete_range: weight(rng) / 4,
            cas: weight(rng),
            txn: weight(rng),
            compact: weight(rng) / 4,
            grant: weight(rng) / 3,
            revoke: weight(rng) / 6,
            keep_alive: weight(rng) / 2,
            time_to_live: weight(rng) / 4,
        }
    }
}

impl FaultWeights {
    fn draw(rng: &mut SplitMix64) -> Self {
        Self {
            kill: weight(rng),
            power_cut: weight(rng),
            power_cut_all: weight(rng) / 6,
            pause: weight(rng),
            partition: weight(rng),
            one_way: weight(rng),
            bridge: weight(rng) / 2,
            isolate_leader: weight(rng),
            heal: 2 + weight(rng),
            slow_disk: weight(rng),
            full_disk: weight(rng) / 2,
            io_error: weight(rng) / 2,
            rot: weight(rng) / 6,
            clock_jump: weight(rng),
            move_leader: weight(rng),
            add_learner: weight(rng) / 2,
            promote: weight(rng),
            add_voter: weight(rng) / 2,
            remove: weight(rng) / 2,
            memtable_flush: weight(rng),
            wipe: weight(rng) / 4,
            cut_watches: weight(rng) / 2,
            misread: weight(rng) / 2,
        }
    }
}

impl Profile {
    /// A quarter of the profiles compact on their own. The other settings select them.
    pub(crate) fn auto_compaction(&self) -> node_core::AutoCompaction {
        match (self.keys + self.members) % 4 {
            0 => node_core::AutoCompaction::Periodic(Duration::from_secs(5)),
            _ => node_core::AutoCompaction::Off,
        }
    }

    /// Two thirds of the profiles with several keyspaces run corruption checks.
    pub(crate) fn check_interval(&self) -> Option<Duration> {
        (self.ranges > 0 && !(self.keys + self.members).is_multiple_of(3))
            .then_some(Duration::from_secs(6))
    }

    /// The fault profile of a seed.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let rng = &mut SplitMix64::new(seed ^ 0xc11a_7e00);
        let rough = rng.below(4) > 0;
        let rarely =
            |rng: &mut SplitMix64, choices: &[u64]| if rough { one_of(rng, choices) } else { 0 };
        let election_us = one_of(rng, &[200_000, 500_000, 1_000_000]);
        let seconds = 10 + rng.below(30);
        let mut profile = Self {
            members: one_of(rng, &[3, 3, 3, 3, 5, 5, 7]),
            clients: one_of(rng, &[1, 2, 4, 8, 16, 32]),
            keys: one_of(rng, &[1, 2, 5, 20, 100]),
            seconds,
            requests: one_of(rng, &[50, 150, 300, 600]),
            faults: one_of(rng, &[0, 5, 15, 40]),
            request_weights: RequestWeights::draw(rng),
            fault_weights: FaultWeights::draw(rng),
            delay_us: one_of(rng, &[(50, 100), (200, 2_000), (1_000, 30_000), (20_000, 60_000)]),
            loss_one_in: rarely(rng, &[0, 0, 10, 100]),
            duplicate_one_in: rarely(rng, &[0, 0, 10, 100]),
            late_one_in: rarely(rng, &[0, 0, 100, 1_000]),
            in_order: rng.below(2) == 0,
            sync_us: one_of(rng, &[(0, 100), (200, 500), (1_000, 20_000), (5_000, 100_000)]),
            batch_us: one_of(rng, &[0, 50, 1_000, 10_000]),
            drift_ppm: one_of(rng, &[0, 200, 50_000]),
            wall_error_s: one_of(rng, &[0, 1, 100_000]),
            memtable_flush_us: one_of(rng, &[50_000, 500_000, 5_000_000]),
            memtable_flush_takes_us: one_of(rng, &[100, 20_000, 1_000_000]),
            catchup_entries: one_of(rng, &[0, 5, 50, 5_000]),
            segment_bytes: one_of(rng, &[8 << 10, 16 << 10, 64 << 10]),
            flush_write_bytes: one_of(rng, &[1_000, 64 << 20]),
            collect_changes: one_of(rng, &[1, 10, 8 << 10]),
            snapshot_us: one_of(rng, &[1_000, 100_000, 3_000_000]),
            election_us,
            heartbeat_us: election_us / 10,
            request_timeout_us: one_of(rng, &[1_000_000, 5_000_000, 7_000_000]),
            append_bytes_max: one_of(rng, &[1, 200, 1 << 20]),
            value_bytes_max: one_of(rng, &[8, 40, 400, 2_000]),
            write_batch_bytes_max: write_batch_bytes_max(seed),
            response_bytes_max: response_bytes_max(seed),
            uncommitted_bytes_max: draw_uncommitted_bytes_max(seed),
            workers: WorkerProfile::draw(seed),
            frontend: FrontendProfile::draw(rng),
            targeted_faults: TargetedFaults::draw(rng),
            late_by_hours: rng.below(4) == 0,
            support: Support::draw(rng),
            versions: Versions::draw(seed),
            clocks_stop_in_pauses: false,
            ranges: 0,
            boundaries: 0,
            splits_and_merges: false,
            splits_default: false,
            has_former_holders: true,
            merge_step_bytes: None,
            shards_max: 4,
            applying_bytes_max: None,
            backups: None,
            commit_wait: None,
            disk_reserve_bytes: one_of(&mut SplitMix64::new(seed ^ 0xd15c), &[0, 8_000]),
        };
        // Separate random numbers, so that adding this fault did not change the other values of a seed.
        let stops = SplitMix64::new(seed ^ 0x57_0bbe_d0cc).below(2) == 0;
        profile.clocks_stop_in_pauses = stops && profile.support != Support::Leased;
        if SplitMix64::new(seed ^ 0x4a_4e6e5).below(4) == 0 {
            profile.with_keyspaces(1 + seed % 4);
        }
        profile
    }

    /// Lets clients use this number of keyspaces. They need the liveness of stores, by which
    /// the leader of a keyspace learns that it can reach a new member. The shortest entries could not contain placements.
    pub fn with_keyspaces(&mut self, count: u64) {
        self.write_batch_bytes_max = None;
        self.ranges = count;
        if self.support == Support::Timers {
            self.support = Support::Fortified;
        }
    }

    /// The store settings of a member.
    pub(crate) fn store(&self) -> multiraft::Config {
        let support_duration = self.election() * 7 / 10;
        // Two clocks that drift by d in opposite directions differ by 2 d / (1 + d). Add one percent.
        let per_million = u32::try_from(2 * self.drift_ppm + 10_000).unwrap_or(u32::MAX);
        let liveness = multiraft::liveness::LivenessConfig {
            heartbeat_interval: Duration::from_micros(self.heartbeat_us),
            support_duration,
            drift_margin: support_duration * per_million / 1_000_000,
            ..multiraft::liveness::LivenessConfig::default()
        };
        let liveness = (self.support != Support::Timers).then_some(liveness);
        multiraft::Config { liveness, ..multiraft::Config::default() }
    }

    /// Raft's election timeout.
    #[must_use]
    pub fn election(&self) -> Duration {
        Duration::from_micros(self.election_us)
    }
}
