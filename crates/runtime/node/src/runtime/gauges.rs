//! What the thread of the first shard measures and publishes for the whole node.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mvcc::engine::Engine as _;
use node_core::{
    DiskSpace, ENGINE_BYTES_A_BYTE, Fatal, FirstShard, FullDisk, MemberStatus, NodeInput, Problem,
    ProblemKind, Shard,
};
use proto::quorate::v1::NodeClock;
use vfs::{Disk as _, RealDisk};

use super::Inbox;
use super::load::{LoadWindow, WINDOW};
use super::wall_clock::{ClockErrorSource, WallReading};
use crate::Engine;
use crate::handle::NodeResources;
use crate::metrics::signed;
use crate::state_engine::WHAT_TO_DO;

/// See the [module](self).
pub(super) struct Gauges {
    shared: Arc<NodeResources>,
    inbox: Inbox,
    log_dir: PathBuf,
    state_dir: PathBuf,
    clock_error: ClockErrorSource,
    /// Since when committed entries wait to be applied.
    unapplied_since: Option<Duration>,
    loads: LoadWindow,
}

impl Gauges {
    pub(super) fn new(
        shared: Arc<NodeResources>,
        inbox: Inbox,
        log_dir: PathBuf,
        state_dir: PathBuf,
        clock_error: ClockErrorSource,
    ) -> Self {
        Self {
            shared,
            inbox,
            log_dir,
            state_dir,
            clock_error,
            unapplied_since: None,
            loads: LoadWindow::default(),
        }
    }

    /// Publishes the status after a turn that began at `began`.
    pub(super) fn show_status(&mut self, shard: &Shard<Engine>, began: Duration) {
        self.shared.pacer.set_percent(first(shard).control().background_percent());
        let status: MemberStatus = first(shard).status();
        let before = self.shared.status.load();
        if status.applied > before.applied {
            // Usually this is the duration of one turn. A long entry takes several.
            let since = self.unapplied_since.take().unwrap_or(began);
            self.shared.metrics.visible_after(self.inbox.now().saturating_sub(since));
        }
        if status.committed > status.applied {
            self.unapplied_since.get_or_insert(began);
        }
        let full_disks = first(shard).full_disks();
        if full_disks != **self.shared.full_disks.load() {
            self.shared.full_disks.store(Arc::new(full_disks));
        }
        if status != **before {
            self.report_full_disk(shard, before.full_disk, status.full_disk);
            self.shared.metrics.observe(&status);
            self.shared.status.store(Arc::new(status));
        }
    }

    /// Reports the wall-clock time to the core, and returns the monotonic time of that report.
    pub(super) fn report_time(&self, shard: &mut Shard<Engine>) -> Result<Duration, Fatal> {
        let reading = WallReading::take(self.clock_error, || self.inbox.now());
        shard.step(reading.now, NodeInput::WallTime(reading.unix_time, reading.error()).into())?;
        let error_s = reading.bound.map_or(f64::INFINITY, |bound| bound.as_secs_f64());
        self.shared.metrics.clock_error_seconds.set(error_s);
        let version = first(shard).control().view().cluster_version;
        self.shared.metrics.cluster_version.set(version.get().into());
        // Idle peers report rarely, so their proofs expire. Their median still keeps a wrong clock unusable.
        let clock = first(shard).control().view().clock;
        let is_small = reading.error().is_some_and(|error| error <= control::CLOCK_ERROR_MAX);
        self.shared.wall_clock.store(Arc::new(NodeClock {
            error_us: reading.bound.and_then(|bound| bound.as_micros().try_into().ok()),
            is_declared: matches!(self.clock_error, ClockErrorSource::Declared(_)),
            exceeds_clock_offset: clock.exceeds_clock_offset()
                || (is_small && clock.usable().is_none()),
        }));
        Ok(reading.now)
    }

    /// Reports the time, the size of the state and the free disk space to the core.
    pub(super) fn measure(
        &mut self,
        shard: &mut Shard<Engine>,
        now: Duration,
    ) -> Result<(), Fatal> {
        for one in self.inbox.all() {
            one.queue().meter.set_stalled_since(first(shard).control().stalled_since(one.shard.0));
        }
        if let Some(loads) =
            self.loads.advance(now, WINDOW, self.inbox.all().map(|one| one.load(now)).collect())
        {
            self.shared.metrics.observe_shards(&loads);
            self.shared.shard_loads.store(Arc::new(loads));
        }
        let now = self.report_time(shard)?;
        let engine = &self.shared.engine;
        if let Some(corruption) = engine.corruption() {
            return Err(self.corrupt(&corruption));
        }
        // The metrics compare this size with the quota of the keyspace `default`. The engine also contains other keyspaces,
        // and snapshots that are being received.
        let state =
            shard.machine_of(first(shard).shown_range()).expect("the range is awake").state();
        let in_use = state.row_bytes();
        let in_use = in_use.map_err(|error| self.corrupt(&error.to_string()))?;
        let in_data_ranges = keyspace::split::Totals::of(&state.view());
        let in_data_ranges = in_data_ranges.map_err(|error| self.corrupt(&error.to_string()))?;
        let in_use = in_use.saturating_add(in_data_ranges.size_bytes);
        let total = in_use.saturating_add(state.memtable_bytes() as u64);
        let (_, all_ranges) =
            engine.size_bytes().map_err(|error| self.corrupt(&error.to_string()))?;
        shard.step(now, NodeInput::StateBytes(all_ranges).into())?;
        let queues = &self.shared.metrics.queues;
        let counts = first(shard).status().counts;
        queues.observe(&counts.queues);
        queues.checks_pinned_bytes.set(signed(counts.checks_pinned_bytes as u64));
        queues.memtable_bytes.set(signed(shard.memtable_bytes() as u64));
        queues.runs.set(signed(engine.runs() as u64));
        let size = &self.shared.metrics.size;
        size.file.set(signed(engine.disk_bytes()));
        size.in_use.set(signed(in_use));
        size.total.set(signed(total));
        let (found, unknown) = self.disk_space();
        let problems = Vec::from_iter(unknown.map(|error| self.unknown_space(&error)));
        shard.step(now, NodeInput::Problems(ProblemKind::FullDisk, problems).into())?;
        size.disk_free.set(signed(found.state_bytes.min(found.log_bytes)));
        shard.step(now, NodeInput::DiskSpace(found).into())?;
        let left =
            found.state_bytes.saturating_sub(first(shard).control().needed_bytes(FullDisk::State));
        self.show_size_max(shard, if first(shard).status().full_disk.is_some() { 0 } else { left });
        Ok(())
    }

    /// Returns the fatal error after a read has found corrupt data. This member must not continue, because it cannot serve this data.
    fn corrupt(&self, corruption: &str) -> Fatal {
        Fatal::State(format!("{}: {corruption}. {WHAT_TO_DO}", self.state_dir.display()))
    }

    /// Also returns the error for a disk that cannot be measured. Its space counts as unlimited, so writes go on until one fails.
    fn disk_space(&self) -> (DiskSpace, Option<String>) {
        let mut unknown = None;
        let mut or_unlimited = |dir: &Path, measured: Result<u64, String>| {
            measured.unwrap_or_else(|error| {
                unknown = Some(format!("{}: {error}", dir.display()));
                u64::MAX
            })
        };
        let log = RealDisk.free_bytes(&self.log_dir).map_err(|error| error.to_string());
        let state = self.shared.engine.free_space_bytes().map_err(|error| error.to_string());
        let found = DiskSpace {
            log_bytes: or_unlimited(&self.log_dir, log),
            log_live_bytes: self.shared.metrics.queues.log_live_bytes.get().unsigned_abs(),
            state_bytes: or_unlimited(&self.state_dir, state),
            capacity_bytes: rustix::fs::statvfs(&self.state_dir)
                .ok()
                .filter(|stat| stat.f_blocks > 0)
                .map(|stat| stat.f_blocks.saturating_mul(stat.f_frsize)),
        };
        (found, unknown)
    }

    fn unknown_space(&self, error: &str) -> Problem {
        let nodes = self.shared.nodes.load();
        let own = nodes.iter().find(|node| node.id == self.shared.node.0);
        let name = own.map(placement::Node::label).unwrap_or_default();
        let text = format!("node {name} cannot measure its free disk space: {error}");
        let remedy = "check that the directory exists and is still mounted. If its files are lost, replace the node";
        Problem::new(ProblemKind::FullDisk, &format!("{name}/unknown"), text, remedy)
    }

    /// Logs that a disk became full, or has free space again.
    fn report_full_disk(
        &self,
        shard: &Shard<Engine>,
        before: Option<FullDisk>,
        after: Option<FullDisk>,
    ) {
        if before.map(FullDisk::is_own) == after.map(FullDisk::is_own) {
            return;
        }
        let (found, _) = self.disk_space();
        let (dir, free_bytes) = match after.or(before) {
            Some(FullDisk::Log) => (&self.log_dir, found.log_bytes),
            _ => (&self.state_dir, found.state_bytes),
        };
        let path = dir.display();
        match after {
            Some(FullDisk::Peers) => tracing::error!(
                "the disks of other members are full: refusing writes until a quorum has free space"
            ),
            Some(disk) => tracing::error!(
                %path,
                free_bytes,
                needed_bytes = first(shard).control().needed_bytes(disk),
                "the disk is full: this member refuses writes while it leads"
            ),
            None => tracing::info!(%path, free_bytes, "there is free disk space again"),
        }
    }

    /// Updates the size at which this member refuses writes. `free_bytes` is the disk space for further growth.
    fn show_size_max(&self, shard: &Shard<Engine>, free_bytes: u64) {
        let size = &self.shared.metrics.size;
        let free_space = signed(free_bytes / ENGINE_BYTES_A_BYTE);
        let disk = size.total.get().saturating_add(free_space);
        let quota_bytes = shard
            .machine_of(first(shard).shown_range())
            .and_then(|own| own.config().limits.quota_bytes);
        size.total_max.set(quota_bytes.map_or(disk, signed));
    }
}

fn first(shard: &Shard<Engine>) -> FirstShard<'_, Engine> {
    shard.as_first().expect("only the thread of the first shard has gauges")
}
