//! Decides which runs an LSM compaction combines.
//!
//! | reason | what is combined |
//! |---|---|
//! | The files of a table contain too much garbage, or are cut into too many slices. | all its runs |
//! | The runs after a run are several times as large as it is (*size-tiered* LSM compaction). | this run and all newer ones |
//! | A scan has skipped many tombstones. | their span in all runs |
//!
//! So the number of runs, and how often a row is rewritten, grow with the logarithm of the table's size. A large LSM compaction
//! takes many steps. LSM compactions of newer runs may begin meanwhile, and the smallest goes first.
//!
//! Size-tiered LSM compactions of history are not urgent, because requests rarely read it. While clients are active, they wait
//! until the table has many runs. So a burst of writes does not pay for them, and a lasting load combines more runs at once.
//!
//! If the disk is low on free space, a table tolerates less garbage. And once old snapshots [pin](super::pins) a part of that free space,
//! LSM compactions of the files that they use wait for them.

use std::ops::{Range, RangeInclusive};

use mvcc::KeySpan;
use mvcc::engine::{LsmCompactionMode, Table};

use super::EngineOptions;
use super::block::Sizes;
use super::pins::Pins;
use super::run::{self, Run, Slice};
use super::snapshot::Version;

/// An LSM compaction of similar runs combines at least this many, and its result is this many times as large as the oldest one.
/// History is rarely read, so it has more runs while there are many writes. Fewer runs need less space, because the versions
/// of a key are then compressed together.
fn fan_in(table: Table, usage: &Usage, mode: LsmCompactionMode) -> usize {
    match (table, mode) {
        _ if usage.has_long_keys() => 2,
        (_, LsmCompactionMode::Balanced) => 2,
        (Table::Latest, _) => 6,
        _ => 12,
    }
}

/// Whether an LSM compaction moves [packed](super::packer) values into shared blocks. Versions of one key need much less space there. That is
/// worth its time if there are few writes, or if keys have many versions.
pub(super) fn unpacks(table: Table, usage: &[Usage; 4], mode: LsmCompactionMode) -> bool {
    let bytes = |table: Table| usage[table as usize].live_bytes;
    let is_thorough = matches!(mode, LsmCompactionMode::Balanced | LsmCompactionMode::SaveSpace);
    table == Table::Versions && (is_thorough || bytes(Table::Versions) > 2 * bytes(Table::Latest))
}

/// With more runs in a table, LSM compactions have fallen behind.
const RUNS_MAX: usize = 32;

/// LSM compactions of history may be postponed until a table has this many runs.
const POSTPONED_RUNS_MAX: usize = RUNS_MAX * 3 / 4;

/// A cursor holds a few keys of each run. If the longest keys of all runs have this size together, the table has fewer runs.
/// At four times the size, LSM compactions have fallen behind.
const LONG_KEYS_BYTES: usize = 8 << 20;

/// A table may have this many partial slices, and one more for each of its files.
const FRAGMENTS_MAX: usize = 512;

/// A file has about this fraction of the size of its table, within the limits of the options.
const FILES_PER_TABLE: usize = 64;

/// One write waits for at most about half of a full LSM compaction.
const OWED_STEPS_MAX: usize = FILES_PER_TABLE / 2;

/// A full LSM compaction rewrites three bytes for each byte of garbage that it removes. If it is postponed until half of the table is
/// garbage, it rewrites one. A table may use this much space for that.
fn postponed_garbage_bytes(options: &EngineOptions) -> usize {
    options.file_bytes_max.saturating_mul(4)
}

/// If free space is low, the garbage of each table may take this fraction of it.
const FREE_SPACE_PER_GARBAGE_BYTE: u64 = 8;

/// If free space is low, replaced files that old snapshots pin may take this fraction of it.
const FREE_SPACE_PER_PINNED_BYTE: u64 = 4;

/// What the choice of LSM compactions depends on, apart from the tables.
#[derive(Clone, Copy)]
pub(super) struct Policy<'a> {
    mode: LsmCompactionMode,
    options: &'a EngineOptions,
    low_free_space_bytes: Option<u64>,
    /// LSM compactions of files with lower numbers wait.
    first_compactable_file: u64,
}

impl<'a> Policy<'a> {
    pub(super) fn new(
        mode: LsmCompactionMode,
        options: &'a EngineOptions,
        low_free_space_bytes: Option<u64>,
        pins: &Pins,
    ) -> Self {
        let first_compactable_file = match low_free_space_bytes {
            Some(free_space) if pins.bytes() > free_space / FREE_SPACE_PER_PINNED_BYTE => {
                pins.first_unpinned_file()
            }
            _ => 0,
        };
        Self { mode, options, low_free_space_bytes, first_compactable_file }
    }
}

/// The sizes of one table.
pub(super) struct Usage {
    pub disk_bytes: usize,
    /// The uncompressed size of the rows that readers see, and of all other rows in the files.
    pub live_bytes: usize,
    pub garbage_bytes: usize,
    /// The disk space that an LSM compaction needs before it can delete files: one file of each run.
    pub lsm_compaction_bytes: usize,
    runs: usize,
    /// The sum of the longest key of each run.
    key_bytes: usize,
    is_fragmented: bool,
}

impl Usage {
    pub(super) fn of(runs: &[Run]) -> Usage {
        let files = run::files(runs);
        let live_bytes = runs.iter().map(Run::sizes).sum::<Sizes>().live();
        let stored_bytes: usize = files.values().map(|file| file.stored_bytes).sum();
        let largest = |run: &Run| run.slices.iter().map(|slice| slice.file.disk_bytes()).max();
        let longest_key = |run: &Run| run.slices.iter().map(|slice| slice.file.key_bytes_max).max();
        let fragments =
            runs.iter().flat_map(|run| &run.slices).filter(|slice| !slice.is_whole_file());
        Usage {
            disk_bytes: files.values().map(|file| file.disk_bytes()).sum(),
            live_bytes,
            garbage_bytes: stored_bytes.saturating_sub(live_bytes),
            lsm_compaction_bytes: runs.iter().filter_map(largest).sum(),
            runs: runs.len(),
            key_bytes: runs.iter().filter_map(longest_key).sum(),
            is_fragmented: fragments.count() > files.len() + FRAGMENTS_MAX,
        }
    }

    /// The uncompressed size at which a new file ends.
    pub(super) fn file_bytes(&self, options: &EngineOptions) -> usize {
        (self.live_bytes / FILES_PER_TABLE).clamp(options.file_bytes_min, options.file_bytes_max)
    }

    /// The number of steps of LSM compactions that a write owes because the table has too many runs.
    pub(super) fn steps_for_runs(&self) -> usize {
        let keys = (self.key_bytes / LONG_KEYS_BYTES).saturating_sub(3);
        self.runs.saturating_sub(RUNS_MAX) + keys
    }

    /// The number of steps that a write owes because the table has too much garbage.
    ///
    /// For each multiple of the tolerated garbage, a write compacts as many bytes as the largest files have. The steps of a small table
    /// are much smaller than a flush, so a fixed number of them would remove less garbage than each flush adds.
    pub(super) fn steps_for_garbage(&self, options: &EngineOptions) -> usize {
        let postponed = self.live_bytes.min(postponed_garbage_bytes(options));
        let tolerated = self.live_bytes.max(postponed / 2 * 3).max(options.file_bytes_max);
        let steps = (options.file_bytes_max / self.file_bytes(options)).min(OWED_STEPS_MAX);
        (self.garbage_bytes / tolerated * steps).min(OWED_STEPS_MAX)
    }

    fn has_long_keys(&self) -> bool {
        self.key_bytes >= LONG_KEYS_BYTES
    }

    /// The part of the files that is garbage, if all rows are compressed equally well.
    pub(super) fn garbage_disk_bytes(&self) -> u64 {
        let stored_bytes = (self.live_bytes + self.garbage_bytes).max(1);
        let bytes = self.disk_bytes as u128 * self.garbage_bytes as u128 / stored_bytes as u128;
        bytes.try_into().unwrap_or(u64::MAX)
    }

    pub(super) fn needs_full_lsm_compaction(&self, policy: Policy<'_>) -> bool {
        let options = policy.options;
        let mode = match policy.low_free_space_bytes {
            Some(free_space)
                if self.garbage_disk_bytes() > free_space / FREE_SPACE_PER_GARBAGE_BYTE =>
            {
                LsmCompactionMode::SaveSpace
            }
            _ => policy.mode,
        };
        let usual = (self.live_bytes / 3).max(2 * options.file_bytes_min);
        let garbage_max = match mode {
            LsmCompactionMode::Postpone => {
                usual.max(self.live_bytes.min(postponed_garbage_bytes(options)))
            }
            LsmCompactionMode::SaveWork => usual,
            LsmCompactionMode::Balanced => (self.live_bytes / 8).max(options.file_bytes_min),
            LsmCompactionMode::SaveSpace => (self.live_bytes / 64).max(options.file_bytes_min / 4),
        };
        self.garbage_bytes > garbage_max || self.is_fragmented
    }
}

/// What remains of an LSM compaction. Each step leaves a valid table, so a restart may forget this.
#[derive(Clone, PartialEq)]
pub(super) struct LsmCompaction {
    pub table: Table,
    run_ids: RangeInclusive<u64>,
    pub span: KeySpan,
}

impl LsmCompaction {
    pub(super) fn of(table: Table, runs: &[Run], span: KeySpan) -> Option<LsmCompaction> {
        Some(LsmCompaction { table, run_ids: runs.first()?.id..=runs.last()?.id, span })
    }

    /// The places of the inputs among the runs of the table.
    pub(super) fn inputs(&self, runs: &[Run]) -> Range<usize> {
        assert!(run::is_by_age(runs), "the inputs of an LSM compaction are consecutive runs");
        runs.partition_point(|run| run.id < *self.run_ids.start())
            ..runs.partition_point(|run| run.id <= *self.run_ids.end())
    }

    /// Whether this LSM compaction should neither begin nor continue for now.
    pub(super) fn waits(&self, version: &Version, policy: Policy<'_>) -> bool {
        self.is_postponed(version, policy) || self.waits_for_readers(version, policy)
    }

    /// Whether this LSM compaction must wait because old snapshots pin its files. It does not wait if the table has too many runs, because
    /// each run costs all reads time and memory.
    fn waits_for_readers(&self, version: &Version, policy: Policy<'_>) -> bool {
        policy.first_compactable_file > 0
            && version.usage[self.table as usize].steps_for_runs() == 0
            && self
                .remaining(version)
                .any(|slice| slice.file.number < policy.first_compactable_file)
    }

    fn is_postponed(&self, version: &Version, policy: Policy<'_>) -> bool {
        let usage = &version.usage[self.table as usize];
        let removes_tombstones = self.span.end.is_some();
        policy.mode == LsmCompactionMode::Postpone
            && matches!(self.table, Table::Versions | Table::Events)
            && usage.runs < POSTPONED_RUNS_MAX
            && !usage.has_long_keys()
            && !removes_tombstones
            && !usage.needs_full_lsm_compaction(policy)
    }

    fn remaining<'a>(&'a self, version: &'a Version) -> impl Iterator<Item = &'a Slice> {
        let runs = &version.tables[self.table as usize];
        let KeySpan { start, end } = &self.span;
        runs[self.inputs(runs)].iter().flat_map(move |run| run.near(start, end.as_deref()))
    }

    pub(super) fn remaining_bytes(&self, version: &Version) -> usize {
        self.remaining(version).map(|slice| slice.sizes.stored).sum()
    }
}

/// The LSM compaction of a table that should begin in addition to the running ones.
pub(super) fn next(
    version: &Version,
    table: Table,
    running: &[LsmCompaction],
    policy: Policy<'_>,
) -> Option<LsmCompaction> {
    let Policy { mode, options, .. } = policy;
    let runs = &version.tables[table as usize];
    let of_table = running.iter().filter(|lsm_compaction| lsm_compaction.table == table);
    let taken = of_table.map(|lsm_compaction| lsm_compaction.inputs(runs).end).max();
    if taken.is_none() && version.usage[table as usize].needs_full_lsm_compaction(policy) {
        return LsmCompaction::of(table, runs, KeySpan::all());
    }
    let free = &runs[taken.unwrap_or(0)..];
    // Tiny runs count as equal, because the cost of their LSM compaction does not depend on their size.
    let size = |run: &Run| run.sizes().stored.max(options.file_bytes_min / 16);
    let sizes: Vec<usize> = free.iter().map(size).collect();
    let fan_in = fan_in(table, &version.usage[table as usize], mode);
    let is_outgrown = |&at: &usize| sizes[at..].iter().sum::<usize>() >= fan_in * sizes[at];
    let oldest = (0..free.len().saturating_sub(fan_in - 1)).find(is_outgrown)?;
    LsmCompaction::of(table, &free[oldest..], KeySpan::all())
        .filter(|lsm_compaction| !lsm_compaction.is_postponed(version, policy))
}
