//! A simulated machine and its process. The disks and the clock survive a restart of the process.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cluster_version::{DirectoryVersion, next};
use multiraft::liveness::Record;
use multiraft::{NodeId, RangeId, Store};
use mvcc::engine::partition::Partition;
use node_core::boot::{self, LivenessLog};
use node_core::{
    CoreConfig, DiskSpace, ImportTarget, LogQueue, MemtableFlushConfig, RangeLimits, Shard, Task,
    Token,
};
use node_core::{ShardCount, ShardId, ShardMessage};
use raft::multi::GroupId;
use raft::{Raft, ReplicaId};
use storage::log::{GroupWrite, LogReader, OpenError, Options, Recovered, RecoveredGroup};
use storage::{DataDir, DataDirError, EngineOptions, Identity, Log, SideFiles, Unpaced};
use vfs::{Disk as _, SimDisk};

use super::catalog::Catalog;
use super::frontends::Opener;
use super::mirror::Mirrors;
use super::shards::Core;
use super::watchers::Frontend;
use crate::profile::{Profile, Support, Version};

/// The record of the log's end.
const LOG_END: &str = "log-end";
/// The directory of the log.
const LOG_DIR: &str = "log";

/// The directory of the side files.
pub(super) const DATA_DIR: &str = "/data";

/// What a perfect wall clock shows at a simulated time.
pub(crate) fn true_time(now: Duration) -> Duration {
    Clock::new(0, 0).unix_time(now)
}

/// The clocks of a machine, relative to the simulated time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// The drift of the monotonic clock in parts per million. Positive values are fast.
    ppm: i64,
    /// A simulated time, and the value of the monotonic clock at this time.
    base: (Duration, Duration),
    /// The error of the wall clock in seconds.
    pub(crate) wall_s: i64,
    /// A further error, in runs with commit-wait.
    pub(crate) offset_us: i64,
    /// What the machine claims about the sum of both.
    pub(crate) bound: Option<Duration>,
}

impl Clock {
    pub(crate) fn new(ppm: i64, wall_s: i64) -> Self {
        Self { ppm, base: (Duration::ZERO, Duration::ZERO), wall_s, offset_us: 0, bound: None }
    }

    fn scale(elapsed: Duration, numerator: i128, denominator: i128) -> Duration {
        let nanos = i128::try_from(elapsed.as_nanos()).unwrap_or(i128::MAX / 2_000_000);
        let scaled = nanos * numerator / denominator;
        Duration::from_nanos(u64::try_from(scaled).unwrap_or(0))
    }

    /// The value of the monotonic clock at a simulated time.
    pub(crate) fn monotonic(&self, now: Duration) -> Duration {
        let rate = 1_000_000 + i128::from(self.ppm);
        self.base.1 + Self::scale(now.saturating_sub(self.base.0), rate, 1_000_000)
    }

    /// The simulated time at which the monotonic clock reaches a value, or slightly later.
    pub(crate) fn when(&self, value: Duration) -> Duration {
        let rate = 1_000_000 + i128::from(self.ppm);
        let left = Self::scale(value.saturating_sub(self.base.1), 1_000_000, rate);
        self.base.0 + left + Duration::from_nanos(1)
    }

    /// Simulates a suspended machine: the monotonic clock jumps forward.
    pub(crate) fn jump(&mut self, now: Duration, by: Duration) {
        self.base = (now, self.monotonic(now) + by);
    }

    /// Simulates a paused virtual machine: the monotonic clock stands still until `until`.
    pub(crate) fn stop(&mut self, now: Duration, until: Duration) {
        self.base = (until, self.monotonic(now));
    }

    /// The virtual machine continues now, which may be earlier than planned.
    pub(crate) fn continue_at(&mut self, now: Duration) {
        self.base.0 = self.base.0.min(now);
    }

    /// The wall-clock time since 1970.
    pub(crate) fn unix_time(&self, now: Duration) -> Duration {
        let time = Duration::new(self.unix_s(now), now.subsec_nanos());
        let offset = Duration::from_micros(self.offset_us.unsigned_abs());
        if self.offset_us < 0 { time - offset } else { time + offset }
    }

    /// The wall-clock time in seconds since 1970.
    pub(crate) fn unix_s(&self, now: Duration) -> u64 {
        (1_800_000_000_i64 + self.wall_s).saturating_add_unsigned(now.as_secs()).unsigned_abs()
    }
}

/// The state of the catalog's range.
type State = mvcc::State<Partition<Engine>>;

/// A running process.
pub(crate) struct Process {
    pub(crate) core: Core,
    pub(crate) log: Log<SimDisk>,
    pub(crate) reader: LogReader<SimDisk>,
    pub(crate) log_queue: LogQueue,
    pub(crate) syncing: bool,
    /// When to retry a write that has failed because the disk was full.
    pub(crate) retry_at: Option<Duration>,
    /// The tasks of the memtable flush thread. It is running the first one.
    pub(crate) jobs: VecDeque<(ShardId, Task<Engine>)>,
    /// The messages on their way from one shard to another.
    pub(crate) messages: BTreeMap<(ShardId, ShardId), VecDeque<ShardMessage>>,
    /// The last entry in the state engine, and for how many flushes and since when newer ones have existed.
    pub(crate) last_written: (mvcc::AppliedMark, u32, Duration),
    pub(crate) flushed_at: Duration,
    tokens: u64,
    pub(crate) waiting: BTreeMap<Token, u64>,
    pub(crate) split_reads: super::split_reads::SplitReads,
    /// By the ids of the sequencers.
    pub(crate) sequencer_caches: BTreeMap<RangeId, keyspace::split::SequencerCache>,
    /// The peers that the frontends ask directly.
    pub(crate) answerers: BTreeMap<RangeId, NodeId>,
    pub(crate) queries: BTreeMap<Token, super::queries::Continuation>,

    /// The restores that wait for the id of their job, or for their loader, each with its data.
    pub(crate) restores: BTreeMap<Token, mvcc::View>,
    /// The answers of the core to offers of snapshots.
    pub(crate) imports: BTreeMap<Token, Option<ImportTarget<Engine>>>,
    /// The frontends of the open ranges.
    pub(crate) frontends: BTreeMap<RangeId, Frontend>,
    /// The requests to open a range that the core has not answered yet.
    pub(crate) opening: BTreeMap<Token, (RangeId, Opener)>,
    /// For each range, the applied index at which its state was last compared with other replicas.
    pub(crate) compared: BTreeMap<RangeId, u64>,
}

impl Process {
    pub(crate) fn next_token(&mut self) -> Token {
        self.tokens += 1;
        Token(self.tokens)
    }
}

/// A machine and its process.
pub(crate) struct Host {
    pub(crate) id: NodeId,
    pub(crate) disk: SimDisk,
    /// The state engine has a disk of its own.
    pub(crate) state_disk: SimDisk,
    /// So have the side files.
    pub(crate) side_disk: SimDisk,
    /// What they said about the version when the last process started.
    directory_version: DirectoryVersion,
    /// Whether a process has ended after that disk had refused a write for lack of space.
    pub(crate) has_crashed_after_full_state: bool,
    /// The ranges that have crashed earlier processes.
    pub(crate) crashes: BTreeMap<RangeId, node_core::Crashes>,
    engine: Arc<Engine>,
    pub(crate) clock: Clock,
    /// The version that the next process will run.
    pub(crate) version: Version,
    /// The number of shards of the last process.
    pub(crate) shards: ShardCount,
    pub(crate) process: Option<Box<Process>>,
    /// The number of processes so far. Actions of an earlier process are ignored.
    pub(crate) incarnation: u64,
    pub(crate) paused_until: Duration,
    /// Until when syncs are slow, and the additional time of each one in microseconds.
    pub(crate) slow_disk: (Duration, u64),
    /// The durable part of the log.
    pub(crate) mirror: Mirrors,
    /// The whole log, including writes that may not be durable.
    pub(crate) shadow: Mirrors,
    /// The liveness record that is durable, and the latest one.
    pub(crate) record: Record,
    pub(crate) shadow_record: Record,
    /// The highest epoch for which an earlier process has requested support.
    pub(crate) asked_before: multiraft::liveness::Epoch,
    /// Writes that may not be durable, starting with the oldest.
    pub(crate) units: VecDeque<Vec<GroupWrite>>,
    /// Whether the member is permanently lost, because its disk is lost or its log is corrupt.
    pub(crate) corrupt: bool,
    /// Whether another member has replaced this one.
    pub(crate) replaced: bool,
    /// What the last process has found in the data directory.
    pub(crate) relocation: catalog::Relocation,
    /// Whether the member has stopped because it was removed.
    pub(crate) removed: bool,
    /// Whether the last start has failed while it made the logs consistent with the states.
    is_half_started: bool,
}

/// A reason why a process does not start.
#[derive(Debug)]
pub(crate) enum BootFailure {
    /// An injected disk fault. The start must be retried later.
    Disk(String),
    /// The log is corrupt, and has detected this.
    Corrupt(String),
    /// The data directory needs another release, and is unchanged.
    OtherRelease(String),
    /// A violation of a rule.
    Violation(String),
}

fn limits(profile: &Profile) -> mvcc::Limits {
    mvcc::Limits {
        flush_write_bytes: profile.flush_write_bytes,
        collect_changes: profile.collect_changes,
        events_row_bytes: 2_000,
        import_write_bytes: 4_000,
        // There are few keys and many flushes, each with a new memtable.
        memtable_root_bits: 5,
        ..mvcc::Limits::default()
    }
}

pub(super) fn memtable_bytes_max(profile: &Profile) -> usize {
    4 * profile.flush_write_bytes.max(5_000)
}

pub(crate) type Engine = storage::LsmEngine<SimDisk>;

/// Blocks and files are tiny, so that little data has trees with several levels, and LSM compactions with several steps.
fn open_engine(disk: &SimDisk) -> Result<Arc<Engine>, String> {
    let options = EngineOptions {
        cache_bytes: 1 << 20,
        block_bytes: 1024,
        file_bytes_min: 8 << 10,
        sample_gap_bytes: 0,
        ..EngineOptions::default()
    };
    Engine::open(disk.clone(), Path::new("/tables"), options)
        .map(Arc::new)
        .map_err(|error| error.to_string())
}

impl Host {
    /// Pauses the process, and with `clock_stops` the whole machine.
    pub(crate) fn pause(&mut self, now: Duration, until: Duration, clock_stops: bool) {
        self.paused_until = until;
        if clock_stops {
            self.clock.stop(now, until);
        }
    }

    /// Ends a pause earlier than planned.
    pub(crate) fn end_pause(&mut self, now: Duration) {
        self.paused_until = self.paused_until.min(now);
        self.clock.continue_at(now);
    }

    pub(crate) fn new(id: NodeId, seed: u64, clock: Clock, version: Version) -> Self {
        Self {
            id,
            disk: SimDisk::new(seed),
            state_disk: SimDisk::new(0),
            side_disk: SimDisk::new(seed),
            directory_version: DirectoryVersion::default(),
            has_crashed_after_full_state: false,
            crashes: BTreeMap::new(),
            engine: open_engine(&SimDisk::new(0)).expect("the disk is empty"),
            clock,
            version,
            shards: ShardCount::ONE,
            process: None,
            incarnation: 0,
            paused_until: Duration::ZERO,
            slow_disk: (Duration::ZERO, 0),
            mirror: Mirrors::default(),
            shadow: Mirrors::default(),
            record: Record::default(),
            shadow_record: Record::default(),
            asked_before: multiraft::liveness::Epoch::default(),
            units: VecDeque::new(),
            corrupt: false,
            replaced: false,
            relocation: catalog::Relocation::default(),
            removed: false,
            is_half_started: false,
        }
    }

    pub(crate) fn free_disks(&self) {
        self.disk.set_capacity_bytes(None);
        self.state_disk.set_capacity_bytes(None);
    }

    /// The free space as the real process measures it.
    pub(crate) fn disk_space(&self) -> DiskSpace {
        DiskSpace {
            log_bytes: self.disk.free_bytes(Path::new("/")).unwrap_or(u64::MAX),
            log_live_bytes: self
                .process
                .as_ref()
                .map_or(0, |process| process.log.stats().live_bytes),
            state_bytes: self.engine.free_space_bytes().unwrap_or(u64::MAX),
            capacity_bytes: None,
        }
    }

    /// What the node publishes about itself.
    pub(crate) fn description(&self) -> catalog::Publish {
        let node = self.id.0;
        let (name, client_urls) = (format!("n{node:x}"), vec![format!("http://c{node:x}:1")]);
        catalog::Publish { node, name, client_urls, ..Default::default() }
    }

    /// Lets this thread run as the release of this machine, until the guard is dropped.
    pub(crate) fn release(&self) -> next::Running {
        next::run_as(self.version == Version::Later)
    }

    pub(crate) fn side_files(&self) -> SideFiles<SimDisk> {
        SideFiles::new(self.side_disk.clone(), Path::new(DATA_DIR))
    }

    pub(crate) fn write_version(&self, version: DirectoryVersion) -> Result<(), DataDirError> {
        let owner = Identity { cluster_id: 1, member_id: self.id.0 };
        storage::data_dir::write_owner(&self.side_files(), owner, version)
    }

    /// Reads the side files, as the first step of a start.
    fn open_directory(&mut self) -> Result<(), BootFailure> {
        self.side_disk.crash();
        let failure = |error: DataDirError| {
            if error.is_of_other_release() {
                BootFailure::OtherRelease(error.to_string())
            } else {
                BootFailure::Violation(error.to_string())
            }
        };
        let directory =
            DataDir::open(self.side_disk.clone(), Path::new(DATA_DIR)).map_err(failure)?;
        self.directory_version = directory.version();
        self.relocation = boot::read_relocation(&directory.side_files()).map_err(failure)?;
        Ok(())
    }

    pub(crate) fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// The replica of the catalog's range. Its membership is that of the cluster.
    pub(crate) fn raft(&self) -> Option<&Raft> {
        self.raft_of(Catalog::RANGE)
    }

    pub(crate) fn raft_of(&self, range: RangeId) -> Option<&Raft> {
        Some(self.process.as_ref()?.core.replica(range)?.raft())
    }

    /// When the range lease of this node ends according to its own clock, if it has one.
    pub(crate) fn lease(&mut self, range: RangeId, now: Duration) -> Option<Duration> {
        self.process.as_mut()?.core.with_mut(range).lease(range, self.clock.monotonic(now))
    }

    fn options(&self, profile: &Profile) -> Options {
        Options {
            log_id: self.id.0,
            segment_bytes: profile.segment_bytes,
            headroom_bytes: profile.segment_bytes / 4,
            segments_min: 2,
            spares_max: 1,
            step_bytes: profile.segment_bytes / 4,
            must_exist: false,
            end_file: Some(LOG_END.into()),
            pacer: Arc::new(Unpaced),
        }
    }

    fn open_log(&self, profile: &Profile) -> Result<(Log<SimDisk>, Recovered), OpenError> {
        Log::open(self.disk.clone(), Path::new(LOG_DIR), self.options(profile))
    }

    /// Prepares the first start of a member, with the initial state of the cluster or, for an added member, without a
    /// state.
    pub(crate) fn format_disks(
        &mut self,
        profile: &Profile,
        initial_members: Option<&[catalog::InitialMember]>,
    ) -> Result<(), String> {
        self.side_disk.create_dir_all(Path::new(DATA_DIR)).map_err(|error| error.to_string())?;
        self.state_disk = SimDisk::new(0);
        self.engine = open_engine(&self.state_disk)?;
        if let Some(initial_members) = initial_members {
            boot::write_bootstrap_state(&self.engine, initial_members, None)
                .map_err(|error| error.to_string())?;
        }
        let (log, _) = self.open_log(profile).map_err(|error| error.to_string())?;
        log.close().map_err(|error| error.to_string())
    }

    /// Opens the state of the catalog's range.
    fn recover(&mut self, profile: &Profile, seed: u64) -> Result<State, String> {
        self.has_crashed_after_full_state |= self.state_disk.faults().full > 0;
        // A copy, because snapshots that the last process has sent may still be read.
        self.state_disk = self.state_disk.fork(seed);
        self.state_disk.crash();
        self.engine = open_engine(&self.state_disk)?;
        boot::open_range(&self.engine, Catalog::RANGE, limits(profile))
            .map_err(|error| error.to_string())
    }

    /// Checks that a reopened log contains all durable writes. Of the later writes, it may contain the oldest ones,
    /// each completely or not at all.
    fn check_recovered(&mut self, found: &BTreeMap<GroupId, RecoveredGroup>) -> Result<(), String> {
        let mut mirror = self.mirror.clone();
        if self.is_half_started {
            for (&group, log) in found.iter().filter(|(_, log)| log.terms.is_empty()) {
                mirror.restart(group.into(), log.truncated, log.hard_state);
            }
        }
        let mut last_match = mirror.are(found).then(|| mirror.clone());
        for unit in &self.units {
            unit.iter().for_each(|write| mirror.apply(write));
            if mirror.are(found) {
                last_match = Some(mirror.clone());
            }
        }
        let Some(mirror) = last_match else {
            return Err(format!(
                "the log of {} has other contents than its durable and some later writes: {found:?}; durable were \
                 {:?}, and {} writes were under way",
                self.id.0,
                self.mirror,
                self.units.len()
            ));
        };
        self.mirror = mirror;
        self.units.clear();
        Ok(())
    }

    /// Starts a process.
    pub(crate) fn boot(
        &mut self,
        now: Duration,
        profile: &Profile,
        seed: u64,
    ) -> Result<(), BootFailure> {
        self.open_directory()?;
        let state = self.recover(profile, seed).map_err(BootFailure::Violation)?;
        let (mut log, mut recovered) = self.open_log(profile).map_err(|error| match error {
            OpenError::Io { .. } | OpenError::Full { .. } => BootFailure::Disk(error.to_string()),
            error => BootFailure::Corrupt(error.to_string()),
        })?;
        let store = LivenessLog::open(&log, &mut recovered.groups)
            .map_err(|error| BootFailure::Corrupt(error.to_string()))?;
        if recovered.created {
            return Err(BootFailure::Violation(format!("the log of {} is gone", self.id.0)));
        }
        self.check_recovered(&recovered.groups).map_err(BootFailure::Violation)?;
        self.is_half_started = true;
        let group = Catalog::RANGE.group();
        let found = recovered.groups.remove(&group).unwrap_or_default();
        let failure = |error| match error {
            boot::BootError::Log(reason) | boot::BootError::DiskFull(reason) => {
                BootFailure::Disk(reason)
            }
            boot::BootError::Corrupt(reason) => BootFailure::Violation(reason),
        };
        let restored = boot::reconcile(&mut log, group, found, &state).map_err(failure)?;
        self.mirror.restart(Catalog::RANGE, restored.truncated, restored.hard_state);
        let (groups, view) = (recovered.groups, state.view());
        let ranges = boot::recover_keyspaces(
            &mut log,
            groups,
            &self.engine,
            (&view, self.id),
            limits(profile),
        );
        let ranges = ranges.map_err(failure)?;
        for (&range, recovered) in &ranges {
            if let boot::Recovered::Replica(restored) = recovered {
                self.mirror.restart(range, restored.truncated, restored.hard_state);
            }
        }
        self.is_half_started = false;
        self.shadow = self.mirror.clone();
        self.record = store.1.clone().unwrap_or_default();
        self.shadow_record = self.record.clone();
        self.asked_before = self.record.asked;
        self.incarnation += 1;
        let seed = seed ^ self.incarnation.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ self.id.0;
        self.shards = self.draw_shards(profile, seed);
        let process = self.process(now, profile, seed, (log, store, state, restored), ranges);
        self.process = Some(Box::new(process.map_err(BootFailure::Violation)?));
        Ok(())
    }

    /// Each process has another number of shards than the one before.
    fn draw_shards(&self, profile: &Profile, seed: u64) -> ShardCount {
        let all = (1..=profile.shards_max).filter_map(ShardCount::new);
        let others: Vec<_> =
            all.filter(|&count| self.incarnation == 1 || count != self.shards).collect();
        if others.is_empty() {
            ShardCount::ONE
        } else {
            crate::profile::one_of(&mut random::SplitMix64::new(seed), &others)
        }
    }

    fn core_config(
        &self,
        profile: &Profile,
        machine: keyspace::Config,
        replica: raft::Config,
    ) -> CoreConfig {
        let range = RangeLimits {
            catchup_entries: profile.catchup_entries,
            requests_max: None,
            state: limits(profile),
        };
        CoreConfig {
            relocation: self.relocation.clone(),
            directory_version: self.directory_version,
            node: self.id,
            settings: node_core::CoreSettings {
                shards: self.shards,
                request_timeout: Duration::from_micros(profile.request_timeout_us),
                reads: match profile.support {
                    Support::Leased => node_core::Reads::Lease,
                    Support::Timers | Support::Fortified => node_core::Reads::Quorum,
                },
                catalog_limits: catalog::Limits {
                    healthy_after: profile.election(),
                    jobs_max: 8,
                    ..Default::default()
                },
                auto_compaction: profile.auto_compaction(),
                checks: node_core::CheckSchedule {
                    interval: profile.check_interval(),
                    after_compaction: None,
                },
                range_hibernate_after: Duration::from_millis(200),
                requests_at_once: 2,
                bytes_at_once: 512,
                paced_from: 3,
                apply_at_once: profile.workers.apply_at_once,
                snapshot_pinned_bytes_max: 2 * profile.segment_bytes as usize,
                // With this limit some simulations give up pins and others do not.
                move_bytes_per_s: profile.segment_bytes.into(),
                backup: profile.backups.map(|backups| backups.limits()).unwrap_or_default(),
                control: control::Settings {
                    dead_after: 15 * profile.election(),
                    disk_reserve_bytes: profile.disk_reserve_bytes,
                    background_percent: 50,
                    imports_at_once: 4,
                },
            },
            crashes: self.crashes.clone(),
            machine,
            high_priority: range,
            normal_priority: RangeLimits { requests_max: Some(100), ..range },
            replica: {
                let mut config = replica.clone();
                config.caches_for_elections = false;
                config
            },
            high_replica: replica,
            flight_bytes_max: if profile.response_bytes_max.is_some() { 2_000 } else { 32 << 20 },
            log_caches_bytes_max: if profile.response_bytes_max.is_some() {
                1_000
            } else {
                usize::MAX
            },
            process: u32::try_from(self.incarnation).unwrap_or(u32::MAX),
            entry_bytes_max: self.options(profile).entry_bytes_max(),
            memtable_flushes: MemtableFlushConfig {
                bytes_min: profile.flush_write_bytes.max(5_000),
                bytes_max: profile.flush_write_bytes.max(5_000),
                memtable_bytes_max: memtable_bytes_max(profile),
                interval: Duration::from_micros(profile.memtable_flush_us),
            },
        }
    }

    fn process(
        &self,
        now: Duration,
        profile: &Profile,
        seed: u64,
        (log, (liveness, record), state, restored): (
            Log<SimDisk>,
            (LivenessLog, Option<Record>),
            State,
            raft::Restored,
        ),
        keyspaces: BTreeMap<RangeId, boot::Recovered>,
    ) -> Result<Process, String> {
        let lease_extension = profile.election();
        let limits = keyspace::Limits { lease_extension, ..keyspace::Limits::default() };
        let write_batch_bytes_max =
            profile.write_batch_bytes_max.unwrap_or(limits.write_batch_bytes_max);
        let rows_at_once = profile.workers.rows_at_once;
        let bytes_at_once = if rows_at_once == 3 { 6_000 } else { limits.bytes_at_once };
        let stream_chunk_bytes = if rows_at_once == 1 { 100 } else { limits.stream_chunk_bytes };
        let limits = keyspace::Limits {
            stream_chunk_bytes,
            merge_step_bytes: profile.merge_step_bytes.unwrap_or(limits.merge_step_bytes),
            response_bytes_max: profile.response_bytes_max.unwrap_or(limits.response_bytes_max),
            write_batch_bytes_max,
            rows_at_once,
            bytes_at_once,
            ..limits
        };
        let machine = keyspace::Config { member_id: self.id.0, limits, seed };
        let replica = ReplicaId::new(self.id.0).ok_or("a member with id 0")?;
        let mut raft_config = raft::Config::new(replica, seed);
        raft_config.election_timeout = profile.election();
        raft_config.heartbeat_interval = Duration::from_micros(profile.heartbeat_us);
        raft_config.append_bytes_max = profile.append_bytes_max;
        raft_config.fortify = profile.support != Support::Timers;
        raft_config.uncommitted_bytes_max = profile.uncommitted_bytes_max;
        if let Some(bytes) = profile.applying_bytes_max {
            (raft_config.applying_bytes_max, raft_config.committed_bytes_max) = (bytes, bytes);
        }
        let local = self.clock.monotonic(now);
        let config = self.core_config(profile, machine, raft_config.clone());
        let raft = Raft::new(local, raft_config, restored).map_err(|error| error.to_string())?;
        let revision = state.revision();
        let frontend = Frontend::new(profile, self.id, seed, revision);
        let store = Store::open(local, self.id, profile.store(), record)?;
        let shards = Shard::open_all(local, &config, store, &self.engine, raft, keyspaces);
        let mut shards = shards.map_err(|error| error.to_string())?;
        for shard in &mut shards {
            shard.begin(local).map_err(|error| error.to_string())?;
        }
        Ok(Process {
            core: Core::new(shards),
            reader: log.reader(),
            log,
            log_queue: LogQueue::new(liveness),
            syncing: false,
            retry_at: None,
            jobs: VecDeque::new(),
            messages: BTreeMap::new(),
            last_written: (mvcc::AppliedMark::default(), 0, now),
            flushed_at: now,
            tokens: 0,
            waiting: BTreeMap::new(),
            split_reads: BTreeMap::new(),
            answerers: BTreeMap::new(),
            sequencer_caches: BTreeMap::new(),
            queries: BTreeMap::new(),

            restores: BTreeMap::new(),
            imports: BTreeMap::new(),
            frontends: BTreeMap::from([(Catalog::RANGE, frontend)]),
            opening: BTreeMap::new(),
            compared: BTreeMap::new(),
        })
    }
}
