//! The state engine: [`LsmEngine`] stores the tables of `mvcc` in sorted, compressed, immutable files.
//!
//! It is the lower half of a log-structured merge tree. It has no journal, no memtable and no threads, because a member
//! already has the first two, and its core decides when background work runs. `docs/design/storage.md#the-state-engine`
//! compares it with libraries.
//!
//! ```text
//! table ── run (newest) ── [ slice ]        [ slice ]
//!       ── run          ──    [ slice ][ slice ]            slice = consecutive rows of one file
//!       ── run (oldest) ── [  slice  ][  slice  ][  slice  ]
//! ```
//!
//! A batch adds one *run* to each table that it changes. A reader takes the row of the newest run that has the key.
//! *LSM compactions* combine runs in small steps, and drop replaced rows (`plan`, `edit`). Because runs consist of *slices*, the
//! engine can remove a span, or copy it to another partition, without writing rows. Short values are compressed together with
//! their neighbours, and long ones alone, so that LSM compactions only copy them (`packer`).
//!
//! # Durability
//!
//! The *manifest* lists all slices. Every change takes the same steps:
//!
//! 1. Write and sync the new files, and a new manifest under a temporary name. Sync the directory.
//! 2. Rename the manifest, and sync the directory again. Now the change is durable, and new snapshots show it.
//! 3. Delete the files that the manifest does not list. After a crash, the next start does this. Their space is
//!    freed in small steps, when no snapshot uses them any more.
//!
//! If the disk is full before the rename, the engine deletes the new files and returns [`EngineError::Full`]. After any
//! other failure it refuses all further writes.
//!
//! # Corruption
//!
//! Every block has a checksum, which is verified when the block is read from the disk. If it is wrong, the engine returns
//! [`EngineError::Corrupted`], and [`LsmEngine::corruption`] describes the corruption. A block or a manifest with a correct checksum
//! and impossible content causes the same error. Assertions only check what the engine has built or validated.
//!
//! # Caveats
//!
//! - A snapshot keeps the disk space of files that LSM compactions have replaced since. If [free space is low](Engine::set_low_free_space),
//!   they wait for it.
//! - All files are open: a few hundred, and about one more for each 100 MiB of rows.
//! - Each change rewrites the whole manifest, and takes at least three syncs. So batches should be large.
//!
//! # Sources
//!
//! - O'Neil et al., "The Log-Structured Merge-Tree" (1996)
//! - Size-tiered compaction: Jagadish et al., "Incremental Organization for Data Recording and Warehousing" (VLDB 1997)

mod block;
mod bound;
mod builder;
mod cursor;
mod edit;
mod file;
pub(crate) mod inspect;
mod manifest;
mod packer;
mod pins;
mod plan;
mod run;
mod snapshot;
mod unused;

#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mvcc::KeySpan;
use mvcc::engine::{Engine, EngineError, Fill, LsmCompactionMode, Replace, Table, Write};
use vfs::{Disk, DiskFile};

use crate::pacer::{Pacer, Unpaced};
use edit::Edit;
use file::FileResources;
use packer::Packer;
use pins::Pins;
use plan::{LsmCompaction, Policy, Usage};
use run::Tables;
pub use snapshot::LsmSnapshot;

type Result<T> = std::result::Result<T, EngineError>;

const MANIFEST: &str = "manifest";
const NEW_MANIFEST: &str = "manifest.new";

/// The options of the engine. All may change between starts. Sizes are those before compression.
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// The maximum size of the cached blocks.
    pub cache_bytes: usize,
    /// The size of the values that are compressed together. Larger blocks save space, and slow down reads of one key.
    pub block_bytes: usize,
    /// The levels of Zstandard for shared blocks of new rows and of LSM compactions that [save work](LsmCompactionMode::SaveWork), and for
    /// the rest. The builds of this workspace lack the algorithms of the levels above 4 (`.cargo/config.toml`).
    pub compression_levels: [i32; 2],
    /// The size of the long values between two samples. After 32 samples, the engine checks its dictionary or trains a new one.
    pub sample_gap_bytes: usize,
    /// The size at which a file of a small table ends, at least 1. A step of an LSM compaction writes one file.
    pub file_bytes_min: usize,
    /// The size at which a file of a large table ends, at least `file_bytes_min`.
    pub file_bytes_max: usize,
    /// Slows down all writes and LSM compactions.
    pub pacer: Arc<dyn Pacer>,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 128 << 20,
            block_bytes: 16 << 10,
            compression_levels: [1, 3],
            sample_gap_bytes: 240 << 10,
            file_bytes_min: 4 << 20,
            file_bytes_max: 128 << 20,
            pacer: Arc::new(Unpaced),
        }
    }
}

/// The state that only one writer at a time may use.
struct Writer {
    next_file: u64,
    next_run: u64,
    packer: Packer,
    /// The first error of a write.
    failed: Option<String>,
    /// The size of the last batch if it has found the disk full, and the free space at that time.
    refused: Option<(usize, u64)>,
}

/// The state engine. See the [module](self).
pub struct LsmEngine<D: Disk> {
    disk: D,
    dir: PathBuf,
    options: EngineOptions,
    shared: Arc<FileResources>,
    current: Mutex<LsmSnapshot>,
    /// The LSM compactions that have begun. Only the writer changes them.
    lsm_compactions: Mutex<Vec<LsmCompaction>>,
    pins: Mutex<Pins>,
    /// See [`Engine::set_low_free_space`].
    low_free_space_bytes: Mutex<Option<u64>>,
    /// Held while waiting for `writer`, so that a thread that writes in a loop cannot starve the others.
    queue: Mutex<()>,
    writer: Mutex<Writer>,
}

/// An engine that has not written yet.
struct Loaded<D: Disk> {
    engine: LsmEngine<D>,
    /// The numbers of all sorted files in the directory.
    found: Vec<u64>,
    has_manifest: bool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

fn boxed(file: impl DiskFile) -> Box<dyn DiskFile> {
    Box::new(file)
}

impl<D: Disk> LsmEngine<D> {
    /// Opens the engine in `dir`, or creates an empty one. No other engine may use the directory.
    ///
    /// # Errors
    /// `Io` or `Full` if the file system returns an error; `Corrupted` if the manifest is corrupt, or if a file is
    /// missing or too short.
    ///
    /// # Panics
    /// If the options are invalid.
    pub fn open(disk: D, dir: &Path, options: EngineOptions) -> Result<Self> {
        let file_bytes = 1..=options.file_bytes_max;
        assert!(
            file_bytes.contains(&options.file_bytes_min),
            "a step of an LSM compaction makes progress"
        );
        disk.create_dir_all(dir)?;
        // The last process may have ended directly after a rename. The old manifest must not return after this one has
        // deleted its files.
        disk.sync_dir(dir)?;
        let Loaded { engine, found, has_manifest } = Self::load(disk, dir, options)?;
        engine.delete_unused(found)?;
        if !has_manifest {
            engine.write(&[])?;
        }
        Ok(engine)
    }

    /// Reads the manifest and opens its files. Writes nothing.
    fn load(disk: D, dir: &Path, options: EngineOptions) -> Result<Loaded<D>> {
        let number = |name: &String| name.strip_suffix(".rows")?.parse::<u64>().ok();
        let found: Vec<u64> = disk.list(dir)?.iter().filter_map(number).collect();
        let shared = Arc::new(FileResources::new(options.cache_bytes));
        let open = |name: &str| if_found(disk.open(&dir.join(name)).map(boxed));
        let manifest = open(MANIFEST)?;
        let (tables, next_file) = match &manifest {
            Some(manifest) => manifest::read(&**manifest, &open, &shared)?,
            None if found.is_empty() => (Tables::default(), 1),
            None => return Err(EngineError::Corrupted("the manifest is missing".to_owned())),
        };
        let next_run = tables.iter().flatten().count() as u64;
        let engine = Self {
            disk,
            dir: dir.to_owned(),
            options,
            shared,
            current: Mutex::new(LsmSnapshot::new(tables, Arc::default())),
            lsm_compactions: Mutex::default(),
            pins: Mutex::default(),
            low_free_space_bytes: Mutex::default(),
            queue: Mutex::default(),
            writer: Mutex::new(Writer {
                next_file,
                next_run,
                packer: Packer::default(),
                failed: None,
                refused: None,
            }),
        };
        Ok(Loaded { engine, found, has_manifest: manifest.is_some() })
    }

    /// The first corruption that a read has found. The process should stop then: the corrupt data cannot be read, and more
    /// may be corrupt.
    #[must_use]
    pub fn corruption(&self) -> Option<String> {
        self.shared.corruption.get().cloned()
    }

    /// The size of the files with the rows, after compression.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.current().0.usage.iter().map(|usage| usage.disk_bytes as u64).sum()
    }

    /// The number of runs in the table that has most. A lookup asks each of them.
    #[must_use]
    pub fn runs(&self) -> usize {
        self.current().0.tables.iter().map(Vec::len).max().unwrap_or(0)
    }

    /// The number of bytes by which the files can still grow, so that enough space remains for LSM compactions.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn free_space_bytes(&self) -> Result<u64> {
        let for_lsm_compactions =
            self.current().0.usage.iter().map(|usage| usage.lsm_compaction_bytes as u64).max();
        Ok(self.disk.free_bytes(&self.dir)?.saturating_sub(for_lsm_compactions.unwrap_or(0)))
    }

    /// Does the work of [`Engine::shrink`], and calls `after_step` whenever it has rewritten a file. The caller should then replace its
    /// snapshots. They keep all old files, so the disk would need free space for a second copy of the state.
    ///
    /// # Errors
    /// [`EngineError::Full`], and those of the disk.
    pub fn shrink_in_steps(&self, after_step: &dyn Fn()) -> Result<()> {
        // The dictionaries may contain pieces of deleted values.
        let mut writer = self.writer()?;
        let next_file = writer.next_file;
        writer.packer.forget(next_file);
        drop(writer);
        for table in Table::ALL {
            let mut rest =
                LsmCompaction::of(table, &self.current().0.tables[table as usize], KeySpan::all());
            while let Some(lsm_compaction) = rest {
                rest =
                    self.step(&mut *self.writer()?, lsm_compaction, LsmCompactionMode::SaveSpace)?;
                after_step();
            }
        }
        self.shared.unused.free(&*self.options.pacer);
        Ok(())
    }

    fn current(&self) -> LsmSnapshot {
        lock(&self.current).clone()
    }

    fn policy(&self, mode: LsmCompactionMode) -> Policy<'_> {
        let low_free_space_bytes = *lock(&self.low_free_space_bytes);
        Policy::new(mode, &self.options, low_free_space_bytes, &lock(&self.pins))
    }

    fn writer(&self) -> Result<MutexGuard<'_, Writer>> {
        let _first_in_line = lock(&self.queue);
        let writer = lock(&self.writer);
        self.options.pacer.resume();
        match &writer.failed {
            None => Ok(writer),
            Some(reason) => {
                Err(io::Error::other(format!("an earlier write failed: {reason}")).into())
            }
        }
    }

    /// Changes the tables atomically and durably.
    fn change<T>(
        &self,
        writer: &mut Writer,
        work: impl FnOnce(&mut Edit<'_>) -> Result<T>,
    ) -> Result<T> {
        assert!(writer.failed.is_none(), "no change follows a failed one");
        self.shared.unused.free(&*self.options.pacer);
        let old = self.current().0;
        let mut edit = Edit {
            tables: old.tables.clone(),
            usage: &old.usage,
            options: &self.options,
            shared: &self.shared,
            packer: &mut writer.packer,
            next_file: writer.next_file,
            next_run: writer.next_run,
            mode: LsmCompactionMode::SaveWork,
            first_run: writer.next_run,
            create: &|number| self.disk.create(&self.dir.join(file::name(number))).map(boxed),
        };
        let renamed =
            work(&mut edit).and_then(|value| self.replace_manifest(&mut edit).map(|()| value));
        let created = writer.next_file..edit.next_file;
        (writer.next_file, writer.next_run) = (edit.next_file, edit.next_run);
        let complete = || match renamed {
            Ok(value) => {
                self.disk.sync_dir(&self.dir)?;
                assert!(Arc::ptr_eq(&self.current().0, &old), "only one writer changes the tables");
                let new = LsmSnapshot::new(edit.tables, Arc::clone(&old.deleted));
                lock(&self.pins).replaced(&old, &new.0, created.start);
                *lock(&self.current) = new;
                self.delete_unused(run::files(old.tables.iter().flatten()).into_keys().collect())?;
                Ok(value)
            }
            Err(EngineError::Io(error)) if is_full(&error) => {
                drop(edit.tables);
                self.delete_unused(created.collect())?;
                self.shared.unused.free(&*self.options.pacer);
                Err(EngineError::Full { free_bytes: self.disk.free_bytes(&self.dir)? })
            }
            Err(error) => Err(error),
        };
        complete().inspect_err(|error| match error {
            EngineError::Full { .. } => {}
            _ => writer.failed = Some(error.to_string()),
        })
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn replace_manifest(&self, edit: &mut Edit<'_>) -> Result<()> {
        for runs in &mut edit.tables {
            runs.retain(|run| !run.slices.is_empty());
        }
        let new = self.dir.join(NEW_MANIFEST);
        let file = self.disk.create(&new)?;
        file.write_at(&manifest::encode(&edit.tables, edit.next_file), 0)?;
        // broken RenamesUnsyncedManifest: return Ok(self.disk.rename(&new, &self.dir.join(MANIFEST))?);
        file.sync()?;
        self.disk.sync_dir(&self.dir)?;
        Ok(self.disk.rename(&new, &self.dir.join(MANIFEST))?)
    }

    /// Deletes an unfinished manifest, and those of these files that the current one does not list.
    fn delete_unused(&self, mut numbers: Vec<u64>) -> Result<()> {
        let current = self.current().0;
        let used = run::files(current.tables.iter().flatten());
        numbers.retain(|number| !used.contains_key(number));
        for name in numbers.into_iter().map(file::name).chain([NEW_MANIFEST.to_owned()]) {
            if_found(self.disk.remove(&self.dir.join(name)))?;
        }
        Ok(())
    }

    /// Does one step of the smallest LSM compaction of these tables.
    fn advance_lsm_compaction(&self, tables: &[Table], mode: LsmCompactionMode) -> Result<()> {
        let mut writer = self.writer()?;
        let version = self.current().0;
        let policy = self.policy(mode);
        let mut lsm_compactions = lock(&self.lsm_compactions).clone();
        for &table in tables {
            lsm_compactions.extend(plan::next(&version, table, &lsm_compactions, policy));
        }
        if let Some((table, span)) = lock(&version.deleted).take() {
            // A newer request replaces an older one, so that their number is limited.
            lsm_compactions.retain(|lsm_compaction| lsm_compaction.span.end.is_none());
            lsm_compactions.extend(LsmCompaction::of(table, &version.tables[table as usize], span));
        }
        lsm_compactions
            .sort_by_cached_key(|lsm_compaction| lsm_compaction.remaining_bytes(&version));
        let is_due = |lsm_compaction: &LsmCompaction| {
            tables.contains(&lsm_compaction.table) && !lsm_compaction.waits(&version, policy)
        };
        if let Some(at) = lsm_compactions.iter().position(is_due) {
            let lsm_compaction = lsm_compactions.remove(at);
            lsm_compactions.extend(self.step(&mut writer, lsm_compaction, mode)?);
        }
        *lock(&self.lsm_compactions) = lsm_compactions;
        Ok(())
    }

    /// Does one step of an LSM compaction, and returns the rest.
    fn step(
        &self,
        writer: &mut Writer,
        mut lsm_compaction: LsmCompaction,
        mode: LsmCompactionMode,
    ) -> Result<Option<LsmCompaction>> {
        let Some(next) =
            self.change(writer, |edit| edit.lsm_compaction_step(&lsm_compaction, mode))?
        else {
            return Ok(None);
        };
        lsm_compaction.span.start = next;
        Ok(Some(lsm_compaction))
    }

    /// Runs overdue steps of LSM compactions on the writer's thread. This limits the number of runs and the garbage under any load.
    fn run_overdue_lsm_compactions(&self) -> Result<()> {
        for table in Table::ALL {
            // Compute the steps for garbage only once. A full LSM compaction that paused at the limit would leave the newer garbage behind.
            let owed = self.current().0.usage[table as usize].steps_for_garbage(&self.options);
            let overdue = || owed + self.current().0.usage[table as usize].steps_for_runs();
            for _ in (0..).take_while(|&done| done < overdue()) {
                match self.advance_lsm_compaction(&[table], LsmCompactionMode::SaveWork) {
                    // Continue with the write, which may free space.
                    Err(EngineError::Full { .. }) => break,
                    other => other?,
                }
            }
        }
        Ok(())
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl<D: Disk> Engine for LsmEngine<D> {
    type Snapshot = LsmSnapshot;

    fn write(&self, batch: &[Write]) -> Result<()> {
        self.replace(&[], batch)
    }

    fn write_with(&self, spans: &[Replace], fill: Fill<'_>) -> Result<()> {
        self.run_overdue_lsm_compactions()?;
        self.shared.unused.free(&*self.options.pacer);
        let mut writer = self.writer()?;
        let bytes = || edit::value_bytes(&self.current().0.tables, fill);
        if let Some((refused, before)) = writer.refused
            && let free_bytes = self.disk.free_bytes(&self.dir)?
            && free_bytes <= before
            && free_bytes < refused as u64
            && bytes()? == refused
        {
            // Another attempt would only fill the disk again.
            return Err(EngineError::Full { free_bytes });
        }
        let result = self.change(&mut writer, |edit| {
            spans.iter().try_for_each(|span| edit.replace(span))?;
            edit.write(fill)
        });
        writer.refused = match result {
            Err(EngineError::Full { free_bytes }) => Some((bytes()?, free_bytes)),
            _ => None,
        };
        result
    }

    fn snapshot(&self) -> Result<LsmSnapshot> {
        Ok(self.current())
    }

    fn size_bytes(&self) -> Result<(u64, u64)> {
        let usage = &self.current().0.usage;
        let sum = |part: fn(&Usage) -> usize| usage.iter().map(part).sum::<usize>() as u64;
        Ok((sum(|usage| usage.live_bytes + usage.garbage_bytes), sum(|usage| usage.live_bytes)))
    }

    fn needs_lsm_compaction(&self, mode: LsmCompactionMode) -> bool {
        let version = self.current().0;
        let policy = self.policy(mode);
        let lsm_compactions = lock(&self.lsm_compactions).clone();
        let is_due = |table| plan::next(&version, table, &lsm_compactions, policy).is_some();
        lsm_compactions.iter().any(|lsm_compaction| !lsm_compaction.waits(&version, policy))
            || !self.shared.unused.is_empty()
            || lock(&version.deleted).is_some()
            || Table::ALL.into_iter().any(is_due)
    }

    fn run_lsm_compaction(&self, mode: LsmCompactionMode) -> Result<()> {
        self.shared.unused.free(&*self.options.pacer);
        self.advance_lsm_compaction(&Table::ALL, mode)
    }

    fn set_low_free_space(&self, free_space_bytes: Option<u64>) {
        *lock(&self.low_free_space_bytes) = free_space_bytes;
    }

    fn reclaimable_bytes(&self, mode: LsmCompactionMode) -> u64 {
        let version = self.current().0;
        let policy = self.policy(mode);
        let due = version.usage.iter().filter(|usage| usage.needs_full_lsm_compaction(policy));
        due.map(Usage::garbage_disk_bytes).sum::<u64>() + lock(&self.pins).bytes()
    }

    fn shrink(&self) -> Result<()> {
        self.shrink_in_steps(&|| {})
    }

    fn free_unused(&self) {
        self.shared.unused.free_unless_busy(&*self.options.pacer);
    }

    fn pause(&self) {
        self.options.pacer.pause();
    }
}
