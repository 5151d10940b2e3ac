//! A simulated machine and its process. The disks and the clock survive a restart of the process.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use env::{Disk as _, SimDisk};
use mvcc::engine::partition::Partition;
use node::boot::{self, LivenessLog};
use node::core::{
    CheckpointConfig, Core, CoreConfig, DiskSpace, ImportTarget, LogQueue, RangeLimits, Task, Token,
};
use raft::{HardState, LeaderSupport, LogIndex, LogPosition, Raft, ReplicaId, Term};
use storage::log::{GroupWrite, LogReader, OpenError, Options, Recovered, RecoveredGroup};
use storage::{EngineOptions, Log, Unpaced};
use store::liveness::Record;
use store::{NodeId, RangeId, Store};

use super::watchers::Frontend;
use crate::profile::{Profile, Support, Version};

/// The directory of the log.
const LOG_DIR: &str = "log";

/// The clocks of a machine, relative to the simulated time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// The drift of the monotonic clock in parts per million. Positive values are fast.
    ppm: i64,
    /// A simulated time, and the value of the monotonic clock at this time.
    base: (Duration, Duration),
    /// The error of the wall clock in seconds.
    pub(crate) wall_s: i64,
}

impl Clock {
    pub(crate) fn new(ppm: i64, wall_s: i64) -> Self {
        Self { ppm, base: (Duration::ZERO, Duration::ZERO), wall_s }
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

    /// The wall-clock time in seconds since 1970.
    pub(crate) fn unix_s(&self, now: Duration) -> u64 {
        (1_700_000_000_i64 + self.wall_s).saturating_add_unsigned(now.as_secs()).unsigned_abs()
    }
}

/// A simple model of a member's log, which the simulator updates with each write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mirror {
    pub(crate) hard_state: HardState,
    pub(crate) truncated: LogPosition,
    /// The terms of all entries after `truncated`, by index.
    pub(crate) terms: BTreeMap<u64, u64>,
    /// The last support for a leader that was stored, and its term. The member may have withdrawn it since.
    pub(crate) bound: Option<(Term, LeaderSupport)>,
}

impl Mirror {
    /// Updates the model with a write.
    pub(crate) fn apply(&mut self, write: &GroupWrite) {
        if let Some(reset) = write.reset {
            self.truncated = reset;
            self.terms.clear();
        }
        if let Some(first) = write.entries.first() {
            self.terms.split_off(&first.index.0);
        }
        self.terms.extend(write.entries.iter().map(|entry| (entry.index.0, entry.term.0)));
        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
            let bound =
                hard_state.leader_support.map(|leader_support| (hard_state.term, leader_support));
            self.bound = bound.or(self.bound);
        }
        if let Some(to) = write.truncate_to.filter(|to| to.index > self.truncated.index) {
            self.terms = self.terms.split_off(&(to.index.0 + 1));
            self.truncated = to;
        }
    }

    /// The last entry.
    pub(crate) fn last(&self) -> LogPosition {
        self.before(LogIndex(u64::MAX))
    }

    /// Whether the log contains this entry, or has contained it before it was truncated.
    pub(crate) fn holds(&self, at: LogPosition) -> bool {
        at.index <= self.truncated.index || self.terms.get(&at.index.0) == Some(&at.term.0)
    }

    /// The position of the entry before `index`.
    pub(crate) fn before(&self, index: LogIndex) -> LogPosition {
        match self.terms.range(..index.0).next_back() {
            Some((&index, &term)) => LogPosition::new(index, term),
            None => self.truncated,
        }
    }

    /// Whether a reopened log matches the model exactly.
    fn is(&self, found: &RecoveredGroup) -> bool {
        let last = self.terms.last_key_value().map_or(self.truncated.index.0, |(&index, _)| index);
        let mut runs: Vec<(u64, u64)> = Vec::new();
        for (&index, &term) in &self.terms {
            if runs.last().is_none_or(|&(_, run)| run != term) {
                runs.push((index, term));
            }
        }
        let found_runs: Vec<_> =
            found.terms.iter().map(|(index, term)| (index.0, term.0)).collect();
        (found.hard_state, found.truncated, found.last_index.0)
            == (self.hard_state, self.truncated, last)
            && runs == found_runs
    }
}

/// The state of the first range.
type State = mvcc::State<Partition<Engine>>;

/// A running process.
pub(crate) struct Process {
    pub(crate) core: Core<Engine>,
    pub(crate) log: Log<SimDisk>,
    pub(crate) reader: LogReader<SimDisk>,
    pub(crate) log_queue: LogQueue,
    pub(crate) syncing: bool,
    /// When to repeat a write that has failed because the disk was full.
    pub(crate) retry_at: Option<Duration>,
    /// The task that the checkpoint thread is running.
    pub(crate) job: Option<Task<Engine>>,
    /// The last entry in the state engine, and for how many flushes and since when newer ones have existed.
    pub(crate) last_written: (mvcc::AppliedMark, u32, Duration),
    pub(crate) tokens: u64,
    pub(crate) waiting: BTreeMap<Token, u64>,
    pub(crate) flush_at: Option<Duration>,
    pub(crate) tick_at: Option<Duration>,
    /// The answers of the core to offers of snapshots.
    pub(crate) imports: BTreeMap<Token, Option<ImportTarget<Engine>>>,
    /// Puts to keyspaces that were not answered yet.
    pub(crate) range_writes: BTreeMap<Token, super::ranges::Write>,
    pub(crate) frontend: Frontend,
    /// The applied index at which the state was last compared with other members.
    pub(crate) compared: u64,
}

/// A machine and its process.
pub(crate) struct Host {
    pub(crate) id: NodeId,
    pub(crate) disk: SimDisk,
    /// The state engine has a disk of its own.
    pub(crate) state_disk: SimDisk,
    engine: Arc<Engine>,
    pub(crate) clock: Clock,
    /// The version that the next process will run.
    pub(crate) version: Version,
    pub(crate) process: Option<Box<Process>>,
    /// The number of processes so far. Actions of an earlier process are ignored.
    pub(crate) incarnation: u64,
    pub(crate) paused_until: Duration,
    /// Until when syncs are slow, and the additional time of each one in microseconds.
    pub(crate) slow_disk: (Duration, u64),
    /// The durable part of the log.
    pub(crate) mirror: Mirror,
    /// The whole log, including writes that may not be durable.
    pub(crate) shadow: Mirror,
    /// The liveness record that is durable, and the latest one.
    pub(crate) record: Record,
    pub(crate) shadow_record: Record,
    /// The highest epoch for which an earlier process has requested support.
    pub(crate) asked_before: store::liveness::Epoch,
    /// Writes that may not be durable, starting with the oldest.
    pub(crate) units: VecDeque<Vec<GroupWrite>>,
    /// Whether the member is permanently lost, because its disk is lost or its log is corrupt.
    pub(crate) damaged: bool,
    /// Whether the member has published its name.
    pub(crate) named: bool,
    /// Whether another member has replaced this one.
    pub(crate) replaced: bool,
    /// Whether the member has stopped because it was removed.
    pub(crate) removed: bool,
    /// The index up to which its committed entries have been checked.
    pub(crate) commit_checked: u64,
    pub(crate) hard_state_seen: HardState,
}

/// The writes of the first range. The others belong to the liveness record.
pub(crate) fn of_data(mut groups: Vec<GroupWrite>) -> Vec<GroupWrite> {
    groups.retain(|write| write.group == RangeId::FIRST.group());
    groups
}

/// A reason why a process does not start.
#[derive(Debug)]
pub(crate) enum BootFailure {
    /// An injected disk fault. The start must be repeated later.
    Disk(String),
    /// The log is corrupt, and has detected this.
    Damaged(String),
    /// A violation of a rule.
    Violation(String),
}

fn limits(profile: &Profile) -> mvcc::Limits {
    mvcc::Limits {
        checkpoint_write_bytes: profile.checkpoint_write_bytes,
        collect_changes: profile.collect_changes,
        events_row_bytes: 2_000,
        import_write_bytes: 4_000,
        // There are few keys and many checkpoints, each with a new memtable.
        memtable_root_bits: 5,
        ..mvcc::Limits::default()
    }
}

pub(super) fn memtable_bytes_max(profile: &Profile) -> usize {
    4 * profile.checkpoint_write_bytes.max(5_000)
}

pub(crate) type Engine = storage::LsmEngine<SimDisk>;

/// Blocks and files are tiny, so that little data has trees with several levels, and merges with several steps.
fn open_engine(disk: &SimDisk) -> Result<Arc<Engine>, String> {
    let options = EngineOptions {
        cache_bytes: 1 << 20,
        block_bytes: 1024,
        file_bytes_min: 8 << 10,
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
            engine: open_engine(&SimDisk::new(0)).expect("the disk is empty"),
            clock,
            version,
            process: None,
            incarnation: 0,
            paused_until: Duration::ZERO,
            slow_disk: (Duration::ZERO, 0),
            mirror: Mirror::default(),
            shadow: Mirror::default(),
            record: Record::default(),
            shadow_record: Record::default(),
            asked_before: store::liveness::Epoch::default(),
            units: VecDeque::new(),
            damaged: false,
            replaced: false,
            named: false,
            removed: false,
            commit_checked: 0,
            hard_state_seen: HardState::default(),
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
            state_bytes: self.engine.room_bytes().unwrap_or(u64::MAX),
        }
    }

    pub(crate) fn is_up(&self) -> bool {
        self.process.is_some()
    }

    pub(crate) fn raft(&self) -> Option<&Raft> {
        Some(self.process.as_ref()?.core.store().replica(RangeId::FIRST)?.raft())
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
            pacer: Arc::new(Unpaced),
        }
    }

    fn open_log(&self, profile: &Profile) -> Result<(Log<SimDisk>, Recovered), OpenError> {
        Log::open(self.disk.clone(), Path::new(LOG_DIR), self.options(profile))
    }

    /// Prepares the first start of a member, with the initial state of the cluster or, for an added member, without a
    /// state.
    pub(crate) fn found(
        &mut self,
        profile: &Profile,
        founders: Option<&[etcd::FoundingMember]>,
    ) -> Result<(), String> {
        self.state_disk = SimDisk::new(0);
        self.engine = open_engine(&self.state_disk)?;
        if let Some(founders) = founders {
            boot::write_founding_state(&self.engine, founders)
                .map_err(|error| error.to_string())?;
        }
        let (log, _) = self.open_log(profile).map_err(|error| error.to_string())?;
        log.close().map_err(|error| error.to_string())
    }

    /// Opens the state of the first range.
    fn recover(&mut self, profile: &Profile, seed: u64) -> Result<State, String> {
        // A copy, because snapshots that the last process has sent may still be read.
        self.state_disk = self.state_disk.fork(seed);
        self.state_disk.crash();
        self.engine = open_engine(&self.state_disk)?;
        boot::open_range(&self.engine, RangeId::FIRST, limits(profile))
            .map_err(|error| error.to_string())
    }

    /// Checks that a reopened log contains all durable writes. Of the later writes, it may contain the oldest ones,
    /// each completely or not at all.
    fn check_recovered(&mut self, found: &RecoveredGroup) -> Result<(), String> {
        let mut mirror = self.mirror.clone();
        let mut survived = 0;
        let mut last_match = mirror.is(found).then_some((mirror.clone(), 0));
        for unit in &self.units {
            unit.iter().for_each(|write| mirror.apply(write));
            survived += 1;
            if mirror.is(found) {
                last_match = Some((mirror.clone(), survived));
            }
        }
        let Some((mirror, _)) = last_match else {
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
        let state = self.recover(profile, seed).map_err(BootFailure::Violation)?;
        let (mut log, mut recovered) = self.open_log(profile).map_err(|error| match error {
            OpenError::Io { .. } | OpenError::Full { .. } => BootFailure::Disk(error.to_string()),
            error => BootFailure::Damaged(error.to_string()),
        })?;
        let store = LivenessLog::open(&log, &mut recovered.groups)
            .map_err(|error| BootFailure::Damaged(error.to_string()))?;
        let group = RangeId::FIRST.group();
        let found = recovered.groups.remove(&group).unwrap_or_default();
        if recovered.created {
            return Err(BootFailure::Violation(format!("the log of {} is gone", self.id.0)));
        }
        self.check_recovered(&found).map_err(BootFailure::Violation)?;
        let failure = |error| match error {
            boot::BootError::Log(reason) | boot::BootError::DiskFull(reason) => {
                BootFailure::Disk(reason)
            }
            boot::BootError::Damaged(reason) => BootFailure::Violation(reason),
        };
        let restored = boot::reconcile(&mut log, group, found, &state).map_err(failure)?;
        if restored.truncated != self.mirror.truncated {
            // The log was restarted after the state.
            self.mirror = Mirror {
                hard_state: restored.hard_state,
                truncated: restored.truncated,
                terms: BTreeMap::new(),
                bound: self.mirror.bound,
            };
        }
        let (groups, view) = (recovered.groups, state.view());
        let ranges = boot::recover_keyspaces(
            &mut log,
            groups,
            &self.engine,
            (&view, self.id),
            limits(profile),
        );
        let ranges = ranges.map_err(failure)?;
        // No other member has received a promise that was not durable.
        self.hard_state_seen = self.mirror.hard_state;
        self.shadow = self.mirror.clone();
        self.record = store.1.clone().unwrap_or_default();
        self.shadow_record = self.record.clone();
        self.asked_before = self.record.asked;
        self.incarnation += 1;
        let seed = seed ^ self.incarnation.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ self.id.0;
        let process = self.process(now, profile, seed, (log, store, state, restored), ranges);
        self.process = Some(Box::new(process.map_err(BootFailure::Violation)?));
        Ok(())
    }

    fn core_config(
        &self,
        profile: &Profile,
        machine: etcd::Config,
        replica: raft::Config,
    ) -> CoreConfig {
        let range = RangeLimits {
            catchup_entries: profile.catchup_entries,
            requests_max: None,
            state: limits(profile),
        };
        CoreConfig {
            apply_at_once: profile.workers.apply_at_once,
            reads: match profile.support {
                Support::Leased => node::Reads::Lease,
                Support::Timers | Support::Fortified => node::Reads::Quorum,
            },
            node: self.id,
            request_timeout: Duration::from_micros(profile.request_timeout_us),
            system_range: RangeId::FIRST,
            machine,
            high_priority: range,
            normal_priority: RangeLimits { requests_max: Some(100), ..range },
            replica,
            dead_after: 15 * profile.election(),
            sleep_after: Duration::from_millis(200),
            requests_at_once: 2,
            bytes_at_once: 512,
            // With this limit some simulations give up pins and others do not.
            pinned_bytes_max: 2 * profile.segment_bytes as usize,
            process: u32::try_from(self.incarnation).unwrap_or(u32::MAX),
            entry_bytes_max: self.options(profile).entry_bytes_max(),
            disk_reserve_bytes: profile.disk_reserve_bytes,
            background_percent: 50,
            checkpoints: CheckpointConfig {
                bytes_min: profile.checkpoint_write_bytes.max(5_000),
                bytes_max: profile.checkpoint_write_bytes.max(5_000),
                memtable_bytes_max: memtable_bytes_max(profile),
                interval: Duration::from_micros(profile.checkpoint_us),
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
        let limits = etcd::Limits {
            lease_extension,
            healthy_after: profile.election(),
            ..etcd::Limits::default()
        };
        let write_batch_bytes_max =
            profile.write_batch_bytes_max.unwrap_or(limits.write_batch_bytes_max);
        let rows_at_once = profile.workers.rows_at_once;
        let bytes_at_once = if rows_at_once == 3 { 6_000 } else { limits.bytes_at_once };
        let limits = etcd::Limits { write_batch_bytes_max, rows_at_once, bytes_at_once, ..limits };
        let machine = etcd::Config { member_id: self.id.0, limits, seed };
        let replica = ReplicaId::new(self.id.0).ok_or("a member with id 0")?;
        let raft_config = raft::Config {
            election_timeout: profile.election(),
            heartbeat_interval: Duration::from_micros(profile.heartbeat_us),
            append_bytes_max: profile.append_bytes_max,
            fortify: profile.support != Support::Timers,
            uncommitted_bytes_max: profile.uncommitted_bytes_max,
            ..raft::Config::new(replica, seed)
        };
        let local = self.clock.monotonic(now);
        let of_keyspaces = raft::Config { caches_for_elections: false, ..raft_config.clone() };
        let config = self.core_config(profile, machine, of_keyspaces);
        let raft = Raft::new(local, raft_config, restored).map_err(|error| error.to_string())?;
        let revision = state.revision();
        let frontend = Frontend::new(&profile.frontend, self.id, seed, revision);
        let store = Store::open(local, self.id, profile.store(), record)?;
        let core = Core::new(local, config, store, Arc::clone(&self.engine), raft, keyspaces);
        let mut core = core.map_err(|error| error.to_string())?;
        core.begin(local).map_err(|error| error.to_string())?;
        Ok(Process {
            core,
            reader: log.reader(),
            log,
            log_queue: LogQueue::new(liveness),
            syncing: false,
            retry_at: None,
            job: None,
            last_written: (mvcc::AppliedMark::default(), 0, now),
            tokens: 0,
            waiting: BTreeMap::new(),
            flush_at: None,
            tick_at: None,
            imports: BTreeMap::new(),
            range_writes: BTreeMap::new(),
            frontend,
            compared: 0,
        })
    }
}
