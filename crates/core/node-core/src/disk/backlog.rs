//! Decides what is written to the state engine next.
//!
//! All ranges share one engine. So one task combines the jobs of many ranges, and only one such task runs at a time.
//! A split or a merge precedes them all, because its range waits. These are the jobs, the most urgent first:
//!
//! 1. Memtable flushes. When they are due (see [`control`]), or a client waits for them, a *round*
//!    begins, in which every range with new data writes it.
//! 2. Maintenance. *Moves* replace the span of a range by a received snapshot. *Garbage collection* removes what
//!    compaction has made obsolete, and clears unfinished snapshots; the ranges take turns. It alternates with *LSM compactions*
//!    of the engine's files. One task of maintenance may run between two rounds, so that a high load cannot starve it,
//!    and after it the steps that the last round [owes](super::collection).
//! 3. Reloads. After a write, the other ranges read from an old snapshot of the engine, which keeps the disk space of
//!    everything that has changed since. The tasks of the first two kinds reload some ranges, too.
//!
//! If the disk is full, a memtable flush is retried until there is free space. Meanwhile its data is still in the memtable,
//! where readers find it, and in the log.
//!
//! Each shard has its own backlog. The driver runs the tasks of all shards on one thread, in the order of their arrival.
//!
//! No decision visits all ranges, because there may be a hundred thousand.
//!
//! INVARIANT: At most one of these uses a partition: the state of a range with its job, an import, its clearing, or the split
//! to which it is lent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use keyspace::Error;
use multiraft::{RangeId, RangeSet};
use mvcc::engine::partition::Partition;
use mvcc::engine::{Engine, EngineError, LsmCompactionMode};
use mvcc::{Done, Job, Revision};
use raft::LogIndex;

use super::collection::CollectionDebt;
use crate::boot::{partitions_of, range_of};
use crate::range::Group;
use crate::task::Then;
use crate::{Fatal, Shard, Task, TaskKind, Token};
use control::INTERVAL_IF_FULL;

/// The maximum number of memtable flushes in one task, and that of reloads.
pub(crate) const RANGES_AT_ONCE: usize = 4096;

/// The maximum number of steps of garbage collection, and of partitions to clear in one task.
const COLLECTS_AT_ONCE: usize = 16;

/// The maximum number of moves, and of reloads, in a task of maintenance.
const RANGES_IN_MAINTENANCE: usize = 256;

/// The minimum time between two moves, so that many small snapshots share one write.
const MOVE_INTERVAL: Duration = Duration::from_millis(250);

/// A task that has found the disk full may have read much data. So the pause before its retry is this many times as long as the attempt,
/// within these bounds.
const PAUSE_PER_ATTEMPT: u32 = 20;
const FULL_PAUSE_MIN: Duration = Duration::from_millis(200);
const FULL_PAUSE_MAX: Duration = Duration::from_secs(5);

type State<E> = mvcc::State<Partition<E>>;

/// The jobs of one task, and their ranges.
type Jobs<E> = Vec<(RangeId, Job<Partition<E>>)>;

/// A request to write everything that was applied when the request arrived. It is complete when garbage collection has
/// also finished for all earlier compactions.
struct Persist {
    token: Token,
    /// The ranges that it waits for, each with its applied index and its compacted revision.
    ranges: Vec<(RangeId, u64, Revision)>,
}

/// What has to be written to the engine.
#[derive(Default)]
pub(crate) struct Backlog {
    /// The approximate size of all memtables at the end of the last turn.
    memtable_bytes: usize,
    /// Ranges that have applied entries which the engine does not contain.
    changed: RangeSet,
    /// Ranges whose memtable flush of the current round has not begun.
    round: RangeSet,
    /// Whether some ranges in `round` may have been there since the round began.
    is_round_open: bool,
    /// Ranges with obsolete rows, and the last one that had its turn.
    garbage: RangeSet,
    collected_last: Option<RangeId>,
    pub(super) debt: CollectionDebt,
    /// Partitions that no range uses any more.
    superseded: BTreeSet<u64>,
    /// Ranges whose state is in their staging partition.
    staged: RangeSet,
    moves_from: Duration,
    lsm_compaction_mode: LsmCompactionMode,
    needs_lsm_compaction: bool,
    /// Whether the last LSM compaction came after the last garbage collection.
    was_lsm_compaction_last: bool,
    last_task: Option<TaskKind>,
    /// Maintenance has found the disk full, and waits until this time.
    maintains_from: Duration,
    /// This number of ranges after `reloaded_last` may have an old snapshot. The first range follows the last one.
    stale: usize,
    reloaded_last: Option<RangeId>,
    /// The partitions that the current task uses. Empty if there is no task.
    busy: BTreeSet<u64>,
    /// The uninitialized right-hand ranges whose partitions a split may be writing, from any shard.
    lent: BTreeSet<RangeId>,
    /// A token for each range of the current task. The task sees it vanish when its range is closed.
    open: BTreeMap<RangeId, Arc<()>>,
    /// The end of the last turn that found no task running. So the current one began then.
    idle_at: Duration,
    persists: Vec<Persist>,
    /// The last of the [rounds of the node](control::Marks::rounds) that this shard has begun, and the last that it has completed.
    rounds_begun: u64,
    rounds_done: u64,
    /// Whether the current task changes the engine.
    is_writing: bool,
    /// Whether the current task waits for free space.
    pub(crate) lacks_space: bool,
    tasks_done: u64,
    writes_done: u64,
}

impl Backlog {
    pub(crate) fn memtable_bytes(&self) -> usize {
        self.memtable_bytes
    }

    /// The ranges with versions that a compaction has made obsolete.
    pub(crate) fn garbage(&self) -> impl Iterator<Item = RangeId> {
        self.garbage.iter()
    }

    pub(crate) fn rounds_done(&self) -> u64 {
        self.rounds_done
    }

    pub(crate) fn tasks_done(&self) -> u64 {
        self.tasks_done
    }

    pub(crate) fn writes_done(&self) -> u64 {
        self.writes_done
    }

    /// A range that inserts a large entry begins its memtable flush directly afterwards, so a round keeps the engine busy.
    fn is_free(&self) -> bool {
        self.busy.is_empty() && self.round.is_empty()
    }

    /// Ranges that have joined during the last task of a round do not prolong it. Otherwise it might never end.
    fn is_round_over(&self) -> bool {
        !self.is_round_open || self.round.is_empty()
    }

    /// Records what a range has to write. The core calls this after each turn of the range.
    pub(crate) fn observe<E: Engine>(&mut self, group: &mut Group<E>) {
        let state = group.machine.state();
        assert!(state.durable() <= state.applied(), "the engine contains only applied entries");
        let counted = std::mem::replace(&mut group.memtable_bytes, state.memtable_bytes());
        assert!(counted <= self.memtable_bytes, "the total contains every memtable");
        self.memtable_bytes = self.memtable_bytes - counted + group.memtable_bytes;
        self.changed.set(group.range, state.durable() != state.applied());
        self.garbage.set(group.range, state.has_garbage());
    }

    /// The number of ranges that have applied entries which the engine does not contain.
    pub(crate) fn changed_ranges(&self) -> usize {
        self.changed.len()
    }

    /// Whether a task uses a partition of this range, or is about to.
    pub(crate) fn concerns(&self, range: RangeId) -> bool {
        partitions_of(range).into_iter().any(|number| self.uses(number))
            || self.staged.contains(range)
            || self.is_lent(range)
    }

    /// Whether a task uses this partition, or is about to.
    pub(crate) fn uses(&self, partition: u64) -> bool {
        self.busy.contains(&partition) || self.superseded.contains(&partition)
    }

    pub(crate) fn is_lent(&self, right_hand: RangeId) -> bool {
        self.lent.contains(&right_hand)
    }

    /// Leaves the partition of an uninitialized right-hand range to a split, until [`Shard::end_loan`].
    pub(crate) fn lend(&mut self, right_hand: RangeId) {
        let is_new = self.lent.insert(right_hand);
        assert!(is_new, "a partition has one loan at a time");
    }

    /// A range has woken. It may take the turn of a range with an old snapshot, so one more reload is needed.
    pub(crate) fn range_wakes(&mut self) {
        self.stale += usize::from(self.stale > 0);
    }

    /// Reserves a partition for a snapshot, if no task uses it and the import `may_begin`. The import clears the partition itself.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn reserve(&mut self, partition: u64, may_begin: impl FnOnce() -> bool) -> bool {
        let is_lent = self.is_lent(range_of(partition));
        // broken ImportsIntoLentRightHand: let is_lent = false;
        let is_free = !self.busy.contains(&partition) && !is_lent && may_begin();
        if is_free {
            self.superseded.remove(&partition);
        }
        is_free
    }
}

/// Memtable flushes that wait until this member's own log contains all their entries.
///
/// An entry is applied when a quorum has it on disk, which may be before this member does. If a memtable flush is
/// interrupted by a crash, the engine contains some of its rows. Usually the log contains the same entries and completes
/// them. But with `--force-new-cluster` this member would continue alone. If its log ended earlier, it would write other
/// changes with the same revisions, and readers would see both.
pub(crate) struct Held<E: Engine> {
    jobs: Jobs<E>,
    /// The entries of this number of jobs are durable.
    durable: usize,
}

impl<E: Engine> Shard<E> {
    /// Adds the next task to the output, if there is work and no task is running.
    pub(crate) fn schedule_writes(&mut self, now: Duration) -> Result<(), Fatal> {
        if self.backlog.busy.is_empty() || self.held.is_some() || self.refused.is_some() {
            self.backlog.idle_at = now;
        }
        let retried = self.refused.take_if(|(at, _)| *at <= now);
        self.shared.output.tasks.extend(retried.map(|(_, task)| task));
        if self.backlog.busy.is_empty() {
            // A split adds its range to the round. With one split after the other, `freeze` would never find the round complete.
            if self.backlog.is_round_over() && self.has_split_or_merge_to_apply() {
                self.next_round(now);
            }
            self.schedule_split_or_merge();
        }
        let has_time =
            self.memtable_bytes() < self.shared.config.memtable_flushes.memtable_bytes_max / 2;
        if self.backlog.last_task == Some(TaskKind::MemtableFlush) && has_time {
            self.maintain(now)?;
        }
        if self.backlog.is_free()
            && !self.backlog.garbage.is_empty()
            && now >= self.backlog.maintains_from
            && !self.shared.throttle.is_full_for(now, Duration::ZERO)
            && self.backlog.debt.take_step(now)
        {
            self.backlog.was_lsm_compaction_last = false;
            self.collect();
        }
        if self.backlog.busy.is_empty() {
            self.freeze(now);
        }
        self.release_memtable_flushes();
        self.maintain(now)?;
        if self.backlog.is_free() && self.backlog.stale > 0 {
            self.start(TaskKind::Reload, Vec::new(), Vec::new());
        }
        Ok(())
    }

    /// Starts a task of maintenance, if the engine is free and there is work.
    fn maintain(&mut self, now: Duration) -> Result<(), Fatal> {
        let backlog = &mut self.backlog;
        if !backlog.is_free() {
            return Ok(());
        }
        // A task needs a partition. The first shard always has one, and runs the LSM compactions instead.
        backlog.needs_lsm_compaction &= !self.groups.is_empty();
        if !backlog.staged.is_empty() && now >= backlog.moves_from {
            backlog.moves_from = now + MOVE_INTERVAL;
            return self.move_snapshots();
        }
        if now < backlog.maintains_from {
            return Ok(());
        }
        let has_garbage = !backlog.garbage.is_empty() || !backlog.superseded.is_empty();
        if has_garbage && (backlog.was_lsm_compaction_last || !backlog.needs_lsm_compaction) {
            backlog.was_lsm_compaction_last = false;
            self.collect();
        } else if backlog.needs_lsm_compaction {
            backlog.was_lsm_compaction_last = true;
            self.start(TaskKind::LsmCompaction, Vec::new(), Vec::new());
        }
        Ok(())
    }

    /// Starts to move installed snapshots out of their staging partitions.
    fn move_snapshots(&mut self) -> Result<(), Fatal> {
        let mut jobs = Vec::new();
        while jobs.len() < RANGES_IN_MAINTENANCE
            && let Some(range) = self.backlog.staged.pop_first()
        {
            let [own, staging] = partitions_of(range);
            assert_eq!(self.partition_in_use(range), Some(staging), "only a move ends the staging");
            let target = Partition::new(Arc::clone(&self.engine), own);
            jobs.push(
                self.job_of(range, |state| state.move_to(target)).expect("no job is running"),
            );
        }
        self.start(TaskKind::Move, jobs, Vec::new());
        Ok(())
    }

    /// Asks the engine whether it needs an LSM compaction. Tasks change the answer, but also imports and reads.
    pub(crate) fn observe_engine(&mut self) {
        self.backlog.lsm_compaction_mode = self.shared.node.lsm_compaction_mode;
        let low_free_space_bytes = self.shared.node.low_free_space_bytes();
        self.engine.set_low_free_space(low_free_space_bytes);
        self.backlog.needs_lsm_compaction =
            self.engine.needs_lsm_compaction(self.backlog.lsm_compaction_mode);
        self.shared.reclaimable_bytes = match low_free_space_bytes {
            Some(_) => self.engine.reclaimable_bytes(self.backlog.lsm_compaction_mode),
            None => 0,
        };
    }

    /// Creates a job of a range, and marks its partition as busy.
    fn job_of(
        &mut self,
        range: RangeId,
        create: impl FnOnce(&mut State<E>) -> Option<Job<Partition<E>>>,
    ) -> Option<(RangeId, Job<Partition<E>>)> {
        let group = self.groups.get_mut(range).expect("the range is awake");
        let reports_size = group.reports_size();
        let state = group.machine.state_mut();
        let partition = state.engine().number();
        let job = create(state).map(|job| if reports_size { job.measuring() } else { job })?;
        assert!(!self.backlog.superseded.contains(&partition), "a partition in use is not cleared");
        let is_only_job = self.backlog.busy.insert(partition);
        assert!(is_only_job, "a partition has one job at a time");
        Some((range, job))
    }

    /// Freezes the next memtables of the round. Begins a round if one is due.
    fn freeze(&mut self, now: Duration) {
        assert!(self.held.is_none(), "the partitions of waiting memtable flushes are busy");
        if self.backlog.is_round_over() {
            self.next_round(now);
        }
        let mut jobs = Vec::new();
        let mut inserting = Vec::new();
        while jobs.len() < RANGES_AT_ONCE
            && let Some(range) = self.backlog.round.pop_first()
        {
            match self.groups[range].machine.state().is_inserting() {
                true => inserting.push(range),
                false => jobs.extend(self.job_of(range, State::freeze)),
            }
        }
        self.backlog.round.extend(inserting);
        self.backlog.is_round_open &= !self.backlog.round.is_empty();
        self.held = (!jobs.is_empty()).then_some(Held { jobs, durable: 0 });
    }

    /// Completes the current round, and begins the next if control has asked for it.
    fn next_round(&mut self, now: Duration) {
        self.backlog.rounds_done = self.backlog.rounds_begun;
        // Until all shards have written their memtables, the size of those would make another round due.
        if let Some(first) = self.shared.node.first_mut()
            && first.siblings.have_written(self.backlog.rounds_done)
        {
            first.control.begin_round_if_due(now);
        }
        let backlog = &mut self.backlog;
        if backlog.rounds_begun < self.shared.node.marks.rounds {
            backlog.rounds_begun = self.shared.node.marks.rounds;
            backlog.round.extend(backlog.changed.iter());
            backlog.is_round_open = !backlog.round.is_empty();
            let config = &self.shared.config;
            backlog.debt.round_begins(
                config.normal_priority.state.collect_changes,
                now.saturating_add(config.memtable_flushes.interval),
            );
            if backlog.round.is_empty() {
                backlog.rounds_done = backlog.rounds_begun;
            }
        }
    }

    /// Starts the waiting memtable flushes if the log is durable up to their last entries.
    ///
    /// If the log is full, they must not wait, because only a memtable flush allows the log to be truncated. Then each is one
    /// atomic write. So the engine contains only complete changes that a quorum has committed, wherever the log ends.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn release_memtable_flushes(&mut self) {
        let Some(Held { mut jobs, durable }) = self.held.take() else { return };
        let in_log = jobs[durable..]
            .iter()
            .take_while(|(range, job)| job.applied().index <= self.raft_of(*range).durable().0);
        let durable = durable + in_log.count();
        // broken WritesMemtableFlushBeforeLog: let durable = jobs.len();
        if durable < jobs.len() && !self.shared.node.marks.log_refuses {
            self.held = Some(Held { jobs, durable });
            return;
        }
        let ahead_of_log = jobs.split_off(durable);
        jobs.extend(ahead_of_log.into_iter().map(|(range, job)| (range, job.in_one_write())));
        self.assert_in_log(&jobs);
        self.start(TaskKind::MemtableFlush, jobs, Vec::new());
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn assert_in_log(&self, memtable_flushes: &Jobs<E>) {
        // broken WritesMemtableFlushBeforeLog: return;
        for (range, job) in memtable_flushes.iter().filter(|(_, job)| !job.is_one_write()) {
            let durable = self.raft_of(*range).durable().0;
            assert!(job.applied().index <= durable, "a memtable flush in parts waits for the log");
        }
    }

    /// Drops the waiting memtable flush of a range, because a snapshot is about to replace its state.
    pub(crate) fn drop_held(&mut self, range: RangeId) {
        let Some(Held { mut jobs, .. }) = self.held.take() else { return };
        if let Some(at) = jobs.iter().position(|&(other, _)| other == range) {
            self.shared.output.tasks.push(Task::free(jobs.remove(at)));
            self.backlog.busy.retain(|&partition| range_of(partition) != range);
        }
        self.held = (!jobs.is_empty()).then_some(Held { jobs, durable: 0 });
    }

    /// Starts a step of garbage collection.
    fn collect(&mut self) {
        let Backlog { garbage, collected_last, superseded, .. } = &self.backlog;
        let later = garbage.iter_after(*collected_last);
        // The steps share one write. A full disk may only have space for a single one.
        let count =
            garbage.len().min(if self.shared.is_disk_full() { 1 } else { COLLECTS_AT_ONCE });
        let ranges: Vec<RangeId> = later.chain(garbage.iter()).take(count).collect();
        let clears: Vec<u64> = superseded.iter().copied().take(COLLECTS_AT_ONCE).collect();
        self.backlog.collected_last = ranges.last().copied();
        let jobs = ranges
            .into_iter()
            .map(|range| {
                self.job_of(range, State::collect).expect("the range has garbage and no job")
            })
            .collect();
        for &partition in &clears {
            assert_ne!(
                self.partition_in_use(range_of(partition)),
                Some(partition),
                "a state is not cleared"
            );
            assert!(!self.incoming.uses(partition), "an import is not cleared");
            self.backlog.busy.insert(partition);
        }
        self.start(TaskKind::Collect, jobs, clears);
    }

    /// Adds jobs for up to `count_max` ranges that may have an old snapshot. A range that has a job needs no second one.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn add_reloads(&mut self, jobs: &mut Jobs<E>, count_max: usize) {
        assert!(self.backlog.stale <= self.groups.len(), "only awake ranges have a snapshot");
        let count = self.backlog.stale.min(count_max);
        let later = self.groups.iter_after(self.backlog.reloaded_last);
        let ranges: Vec<RangeId> =
            later.chain(self.groups.iter()).map(|(range, _)| range).take(count).collect();
        self.backlog.stale -= count;
        self.backlog.reloaded_last = ranges.last().copied();
        for range in ranges {
            let is_lent = self.backlog.is_lent(range);
            // broken ReloadsLentRightHand: let is_lent = false;
            if !is_lent {
                jobs.extend(self.job_of(range, State::reload));
            }
        }
    }

    /// Adds a task to the output that removes rows from the partitions `clears`, and runs the jobs.
    fn start(&mut self, kind: TaskKind, mut jobs: Jobs<E>, clears: Vec<u64>) {
        self.backlog.last_task = Some(kind);
        self.backlog.is_writing = kind != TaskKind::Reload;
        if self.backlog.is_writing {
            self.engine_changes();
        }
        self.add_reloads(
            &mut jobs,
            if matches!(kind, TaskKind::MemtableFlush | TaskKind::Reload) {
                RANGES_AT_ONCE
            } else {
                RANGES_IN_MAINTENANCE
            },
        );
        if self.backlog.busy.is_empty() {
            assert!(
                !self.backlog.lent.is_empty(),
                "a task uses a partition, unless its ranges are lent"
            );
            return;
        }
        assert_eq!(self.backlog.busy.len(), jobs.len() + clears.len(), "one task runs at a time");
        let in_parts = jobs.iter().filter(|(_, job)| !job.is_one_write());
        let needs_in_log =
            in_parts.map(|(range, job)| (*range, LogIndex(job.applied().index))).collect();
        let (mut ranges, mut jobs): (Vec<_>, Vec<_>) = jobs.into_iter().unzip();
        self.backlog.open = ranges.iter().map(|&range| (range, Arc::default())).collect();
        let open = self.backlog.open.iter().map(|(&range, token)| (range, Arc::downgrade(token)));
        let open = open.collect();
        let engine = Arc::clone(&self.engine);
        let lsm_compaction_mode = self.backlog.lsm_compaction_mode;
        let mut task = Task::new(kind, move || {
            let result = run(kind, lsm_compaction_mode, &engine, &clears, &ranges, &mut jobs);
            result.inspect_err(|_| drop_closed(&open, &mut ranges, &mut jobs))
        });
        task.needs_in_log = needs_in_log;
        self.shared.output.tasks.push(task);
    }

    /// Publishes the results of a task, and truncates the logs. The partitions `cleared` are empty now.
    pub(crate) fn jobs_done(
        &mut self,
        now: Duration,
        done: Vec<(RangeId, Done)>,
        cleared: &[u64],
    ) -> Result<(), Fatal> {
        assert!(!self.backlog.busy.is_empty() && self.held.is_none(), "a task was running");
        assert!(self.refused.is_none(), "one task runs at a time");
        self.backlog.busy.clear();
        self.backlog.tasks_done += 1;
        self.backlog.writes_done += u64::from(self.backlog.is_writing);
        self.state_refuses(now, false)?;
        self.observe_engine();
        for partition in cleared {
            let was_superseded = self.backlog.superseded.remove(partition);
            assert!(was_superseded, "no import has begun while the partition was cleared");
        }
        let mut retired = Vec::with_capacity(done.len());
        for (range, done) in done {
            // The keyspace may have been deleted meanwhile.
            let Some(mut turn) = self.turn(range) else { continue };
            let state = turn.group.machine.state_mut();
            turn.group.row_bytes.add(state);
            retired.push(state.finish(done));
            turn.truncate_log(now)?;
        }
        self.free_with_files(retired);
        // The flushed memtables have just stopped counting as new data, but a check may still keep them.
        self.limit_pinned_by_checks();
        Ok(())
    }

    /// Drops a value on another thread, and then deletes the files of the engine that only its snapshots have used.
    pub(crate) fn free_with_files(&mut self, value: impl Send + 'static) {
        let engine = Arc::clone(&self.engine);
        self.shared.output.tasks.push(Task::once(TaskKind::Free, move || {
            drop(value);
            engine.free_unused();
            Box::new(|core, _| {
                // LSM compactions and deletions may have waited for these files.
                if core.shared.reclaimable_bytes > 0 {
                    core.observe_engine();
                }
                Ok(())
            })
        }));
    }

    /// Empties the staging partition of a range later: by a move if it contains the state, otherwise by clearing it.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn empty_staging(&mut self, range: RangeId) {
        let [_, staging] = partitions_of(range);
        if self.partition_in_use(range) == Some(staging) {
            // broken LeavesSnapshotInStaging: return;
            self.backlog.staged.insert(range);
        } else {
            self.backlog.superseded.insert(staging);
        }
    }

    /// Clears the partitions of a deleted keyspace later.
    pub(crate) fn clear_partitions(&mut self, range: RangeId) {
        let held = partitions_of(range).into_iter().filter(|n| self.ranges.partitions.remove(n));
        self.backlog.superseded.extend(held);
    }

    /// Flushes the memtable of a range as soon as possible, if it has new entries.
    pub(crate) fn write_soon(&mut self, range: RangeId) {
        self.backlog.round.insert(range);
    }

    /// Begins a memtable flush of one range, ahead of the round. The engine must be free.
    pub(crate) fn write_now(&mut self, range: RangeId) {
        self.held =
            self.job_of(range, State::freeze).map(|job| Held { jobs: vec![job], durable: 0 });
    }

    /// Starts a task that writes this partition, and ends with [`Shard::jobs_done`].
    pub(crate) fn start_write(&mut self, task: Task<E>, partition: u64) {
        assert!(self.backlog.busy.is_empty(), "one task runs at a time");
        self.backlog.busy.insert(partition);
        self.backlog.is_writing = true;
        self.engine_changes();
        self.shared.output.tasks.push(task);
    }

    /// A split has returned the partition of a right-hand range, which has missed its reloads meanwhile.
    pub(crate) fn end_loan(&mut self, right_hand: RangeId) {
        let was_lent = self.backlog.lent.remove(&right_hand);
        assert!(was_lent, "a loan ends once");
        self.engine_changes();
    }

    /// Closes the state of a range, if it is awake. A running task ends without it.
    pub(crate) fn drop_group(&mut self, range: RangeId) {
        let Some(group) = self.groups.remove(range) else { return };
        self.disconnect_range(&group);
        self.drop_held(range);
        let backlog = &mut self.backlog;
        for set in
            [&mut backlog.changed, &mut backlog.round, &mut backlog.garbage, &mut backlog.staged]
        {
            set.remove(range);
        }
        for persist in &mut backlog.persists {
            persist.ranges.retain(|goal| goal.0 != range);
        }
        backlog.open.remove(&range);
        backlog.memtable_bytes -= group.memtable_bytes;
        backlog.stale = backlog.stale.min(self.groups.len());
        if let Some(deadline) = group.deadline {
            self.deadlines.remove(&(deadline, range));
        }
        self.shared.output.tasks.push(Task::free(group.machine));
    }

    /// All ranges must replace their snapshots, because the engine is written.
    pub(crate) fn engine_changes(&mut self) {
        self.backlog.stale = self.groups.len();
    }

    /// Another thread has written to the engine, without a task of the backlog.
    pub(crate) fn engine_was_written(&mut self) {
        self.backlog.writes_done += 1;
        self.engine_changes();
    }

    pub(crate) fn persist(&mut self, token: Token) {
        let Backlog { changed, garbage, round, persists, .. } = &mut self.backlog;
        let goal = |range| {
            let state = self.groups[range].machine.state();
            (range, state.applied().index, state.compacted())
        };
        let mut ranges = changed.clone();
        ranges.extend(garbage.iter());
        round.extend(ranges.iter());
        persists.push(Persist { token, ranges: ranges.iter().map(goal).collect() });
    }

    /// The engine had no space for a task that cannot be omitted.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn task_refused(
        &mut self,
        now: Duration,
        task: Task<E>,
        reason: &str,
    ) -> Result<(), Fatal> {
        assert!(!self.backlog.busy.is_empty() && self.refused.is_none(), "one task was running");
        let attempt = now.saturating_sub(self.backlog.idle_at);
        let pause = (attempt * PAUSE_PER_ATTEMPT).clamp(FULL_PAUSE_MIN, FULL_PAUSE_MAX);
        // broken NeverRetriesMemtableFlush: let pause = Duration::from_secs(1 << 20);
        self.refused = Some((now + pause, task));
        self.state_full(reason);
        self.state_refuses(now, true)
    }

    /// The engine has no space for a task. Clients that wait for it receive an error.
    fn state_full(&mut self, reason: &str) {
        for persist in self.backlog.persists.drain(..) {
            let answer = Err(Error::Storage(reason.to_owned()));
            self.shared.output.ready.push((persist.token, answer));
        }
    }

    /// Answers the clients whose data is written now.
    pub(crate) fn answer_persists(&mut self) {
        let is_written = |&mut (range, applied, compacted): &mut (RangeId, u64, Revision)| {
            let state = self.groups[range].machine.state();
            applied <= state.durable().index && compacted <= state.collected()
        };
        let done = self.backlog.persists.extract_if(.., |persist| {
            while persist.ranges.pop_if(is_written).is_some() {}
            persist.ranges.is_empty()
        });
        self.shared.output.ready.extend(done.map(|persist| (persist.token, Ok(()))));
    }

    /// The approximate size of the memtables of all shards, in bytes, as far as this one knows.
    #[must_use]
    pub fn memtable_bytes(&self) -> usize {
        self.backlog.memtable_bytes + self.shared.others.memtable_bytes
    }
}

/// Removes the jobs of closed ranges from a task that will be retried. So the deletion of a keyspace whose memtable flush never fits
/// lets the others continue.
fn drop_closed<J>(
    open: &BTreeMap<RangeId, Weak<()>>,
    ranges: &mut Vec<RangeId>,
    jobs: &mut Vec<J>,
) {
    let is_open = |range: &RangeId| open[range].strong_count() > 0;
    let (kept_ranges, kept_jobs) =
        ranges.drain(..).zip(jobs.drain(..)).filter(|(range, _)| is_open(range)).unzip();
    *ranges = kept_ranges;
    *jobs = kept_jobs;
}

/// The work of a task. If the disk is full, garbage collection and LSM compactions give up for now, so that memtable flushes can run.
fn run<E: Engine>(
    kind: TaskKind,
    lsm_compaction_mode: LsmCompactionMode,
    engine: &Arc<E>,
    clears: &[u64],
    ranges: &[RangeId],
    jobs: &mut [Job<Partition<E>>],
) -> Result<Then<E>, EngineError> {
    let mut cleared = Vec::new();
    let mut full = None;
    for &number in clears {
        match mvcc::clear(&Partition::new(Arc::clone(engine), number)) {
            Err(error @ EngineError::Full { .. }) => full = Some(error),
            result => result.map(|()| cleared.push(number))?,
        }
    }
    if kind == TaskKind::LsmCompaction {
        match engine.run_lsm_compaction(lsm_compaction_mode) {
            Err(error @ EngineError::Full { .. }) => full = Some(error),
            result => result?,
        }
    }
    let done = match mvcc::run_together(jobs) {
        Err(error @ EngineError::Full { .. }) if kind == TaskKind::Collect => {
            full = Some(error);
            for job in jobs.iter_mut() {
                job.skip();
            }
            mvcc::run_together(jobs)?
        }
        Err(error @ EngineError::Full { .. }) => {
            match jobs.iter_mut().map(Job::omit_compacted).max() {
                Some(true) => mvcc::run_together(jobs)?,
                _ => return Err(error),
            }
        }
        done => done?,
    };
    let done = ranges.iter().copied().zip(done).collect();
    Ok(Box::new(move |core, now| {
        if let Some(error) = full {
            core.backlog.maintains_from = now + INTERVAL_IF_FULL;
            core.state_full(&error.to_string());
        }
        core.jobs_done(now, done, &cleared)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lent_right_hand_stays_awake_and_imports_no_snapshot() {
        let mut backlog = Backlog::default();
        backlog.lend(RangeId(7));
        assert!(backlog.concerns(RangeId(7)));
        let may_import = |id| backlog.reserve(partitions_of(RangeId(id))[1], || true);
        assert_eq!([7, 8].map(may_import), [false, true]);
    }

    #[test]
    fn every_variant_is_caught() {
        let mut search = broken::Search::new("backlog");
        search.variant("ImportsIntoLentRightHand", None, [0], |_| {
            a_lent_right_hand_stays_awake_and_imports_no_snapshot();
            Ok(())
        });
        search.end();
    }
}
