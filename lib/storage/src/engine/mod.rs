//! The state engine: [`LsmEngine`] stores the tables of `mvcc` in sorted, compressed, immutable files.
//!
//! It is the lower half of a log-structured merge tree. It has no journal, no memtable and no threads, because a member
//! already has the first two, and its core decides when background work runs. `docs/decisions/0017-sorted-files.md`
//! compares it with libraries.
//!
//! ```text
//! table ── run (newest) ── [ slice ]        [ slice ]
//!       ── run          ──    [ slice ][ slice ]            slice = consecutive rows of one file
//!       ── run (oldest) ── [  slice  ][  slice  ][  slice  ]
//! ```
//!
//! A batch adds one *run* to each table that it changes. A reader takes the row of the newest run that has the key.
//! *Merges* combine runs in small steps, and drop replaced rows (`plan`, `edit`). Because runs consist of *slices*, the
//! engine can remove a span, or copy it to another partition, without writing rows. Short values are compressed together with
//! their neighbours, and long ones alone, so that merges only copy them (`packer`).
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
//! # Damage
//!
//! Every block has a checksum, which is verified when the block is read from the disk. If it is wrong, the engine returns
//! [`EngineError::Corrupted`], and [`LsmEngine::damage`] describes the damage. A block or a manifest with a correct checksum
//! and impossible content causes the same error. Assertions only check what the engine has built or validated.
//!
//! # Caveats
//!
//! - A snapshot keeps the disk space of files that merges have replaced since. If [room is short](Engine::set_short_room), merges wait for it.
//! - All files are open: a few hundred, and about one more for each 100 MiB of rows.
//! - Each change rewrites the whole manifest, and takes at least three syncs. So batches should be large.
//!
//! # Sources
//!
//! - O'Neil et al., "The Log-Structured Merge-Tree" (1996)
//! - Size-tiered merging: Jagadish et al., "Incremental Organization for Data Recording and Warehousing" (VLDB 1997)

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

#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mvcc::KeySpan;
use mvcc::engine::{Engine, EngineError, Fill, Merging, Replace, Table, Write};
use vfs::{Disk, DiskFile};

use crate::pacer::{Pacer, Unpaced};
use edit::Edit;
use file::FileResources;
use packer::Packer;
use pins::Pins;
use plan::{Merge, Policy, Usage};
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
    /// The levels of Zstandard for shared blocks of new rows and of merges that [save work](Merging::SaveWork), and for the rest. The
    /// builds of this workspace lack the algorithms of the levels above 4 (`.cargo/config.toml`).
    pub compression_levels: [i32; 2],
    /// The size of the long values between two samples. After 32 samples, the engine checks its dictionary or trains a new one.
    pub sample_gap_bytes: usize,
    /// The size at which a file of a small table ends, at least 1. A step of a merge writes one file.
    pub file_bytes_min: usize,
    /// The same for a large table, at least `file_bytes_min`.
    pub file_bytes_max: usize,
    /// Slows down all writes and merges.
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
    /// The merges that have begun. Only the writer changes them.
    merges: Mutex<Vec<Merge>>,
    pins: Mutex<Pins>,
    /// See [`Engine::set_short_room`].
    short_room_bytes: Mutex<Option<u64>>,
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
    /// `Io` or `Full` if the file system returns an error; `Corrupted` if the manifest is damaged, or if a file is
    /// missing or too short.
    ///
    /// # Panics
    /// If the options are invalid.
    pub fn open(disk: D, dir: &Path, options: EngineOptions) -> Result<Self> {
        let file_bytes = 1..=options.file_bytes_max;
        assert!(file_bytes.contains(&options.file_bytes_min), "a step of a merge makes progress");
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
            merges: Mutex::default(),
            pins: Mutex::default(),
            short_room_bytes: Mutex::default(),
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

    /// The first damage that a read has found. The process should stop then: the damaged data cannot be read, and more
    /// may be damaged.
    #[must_use]
    pub fn damage(&self) -> Option<String> {
        self.shared.damage.get().cloned()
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

    /// The number of bytes by which the files can still grow, so that enough space remains for merges.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn room_bytes(&self) -> Result<u64> {
        let for_merges = self.current().0.usage.iter().map(|usage| usage.merge_bytes as u64).max();
        Ok(self.disk.free_bytes(&self.dir)?.saturating_sub(for_merges.unwrap_or(0)))
    }

    /// Does the work of [`Engine::shrink`], and calls `after_step` whenever it has rewritten a file. The caller should then replace its
    /// snapshots. They keep all old files, so the disk would need room for a second copy of the state.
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
                Merge::of(table, &self.current().0.tables[table as usize], KeySpan::all());
            while let Some(merge) = rest {
                rest = self.step(&mut *self.writer()?, merge, Merging::SaveSpace)?;
                after_step();
            }
        }
        self.free_unused();
        Ok(())
    }

    fn current(&self) -> LsmSnapshot {
        lock(&self.current).clone()
    }

    fn policy(&self, merging: Merging) -> Policy<'_> {
        let short_room_bytes = *lock(&self.short_room_bytes);
        Policy::new(merging, &self.options, short_room_bytes, &lock(&self.pins))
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
        self.free_unused();
        let old = self.current().0;
        let mut edit = Edit {
            tables: old.tables.clone(),
            usage: &old.usage,
            options: &self.options,
            shared: &self.shared,
            packer: &mut writer.packer,
            next_file: writer.next_file,
            next_run: writer.next_run,
            merging: Merging::SaveWork,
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
                self.free_unused();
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

    /// Does one step of the smallest merge of these tables.
    fn merge_some(&self, tables: &[Table], merging: Merging) -> Result<()> {
        let mut writer = self.writer()?;
        let version = self.current().0;
        let policy = self.policy(merging);
        let mut merges = lock(&self.merges).clone();
        for &table in tables {
            merges.extend(plan::next(&version, table, &merges, policy));
        }
        if let Some((table, span)) = lock(&version.deleted).take() {
            // A newer request replaces an older one, so that their number is limited.
            merges.retain(|merge| merge.span.end.is_none());
            merges.extend(Merge::of(table, &version.tables[table as usize], span));
        }
        merges.sort_by_cached_key(|merge| merge.remaining_bytes(&version));
        let is_due =
            |merge: &Merge| tables.contains(&merge.table) && !merge.waits(&version, policy);
        if let Some(at) = merges.iter().position(is_due) {
            let merge = merges.remove(at);
            merges.extend(self.step(&mut writer, merge, merging)?);
        }
        *lock(&self.merges) = merges;
        Ok(())
    }

    /// Does one step of a merge, and returns the rest.
    fn step(
        &self,
        writer: &mut Writer,
        mut merge: Merge,
        merging: Merging,
    ) -> Result<Option<Merge>> {
        let Some(next) = self.change(writer, |edit| edit.merge(&merge, merging))? else {
            return Ok(None);
        };
        merge.span.start = next;
        Ok(Some(merge))
    }

    /// Makes a writer pay for merges that have fallen behind. This limits runs and garbage under any load.
    fn merge_overdue(&self) -> Result<()> {
        for table in Table::ALL {
            // This debt does not shrink with the first steps. A full merge that paused at the limit would leave the newer garbage behind.
            let owed = self.current().0.usage[table as usize].steps_for_garbage(&self.options);
            let overdue = || owed + self.current().0.usage[table as usize].steps_for_runs();
            for _ in (0..).take_while(|&done| done < overdue()) {
                match self.merge_some(&[table], Merging::SaveWork) {
                    // The write may free space.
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
        self.merge_overdue()?;
        self.free_unused();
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

    fn needs_merge(&self, merging: Merging) -> bool {
        let version = self.current().0;
        let policy = self.policy(merging);
        let merges = lock(&self.merges).clone();
        let is_due = |table| plan::next(&version, table, &merges, policy).is_some();
        merges.iter().any(|merge| !merge.waits(&version, policy))
            || !lock(&self.shared.unused).is_empty()
            || lock(&version.deleted).is_some()
            || Table::ALL.into_iter().any(is_due)
    }

    fn merge(&self, merging: Merging) -> Result<()> {
        self.free_unused();
        self.merge_some(&Table::ALL, merging)
    }

    fn set_short_room(&self, room_bytes: Option<u64>) {
        *lock(&self.short_room_bytes) = room_bytes;
    }

    fn reclaimable_bytes(&self, merging: Merging) -> u64 {
        let version = self.current().0;
        let policy = self.policy(merging);
        let due = version.usage.iter().filter(|usage| usage.needs_full_merge(policy));
        due.map(Usage::garbage_disk_bytes).sum::<u64>() + lock(&self.pins).bytes()
    }

    fn shrink(&self) -> Result<()> {
        self.shrink_in_steps(&|| {})
    }

    fn free_unused(&self) {
        for file in std::iter::from_fn(|| lock(&self.shared.unused).pop()) {
            crate::pacer::free_gradually(&*file, &*self.options.pacer);
        }
    }

    fn pause(&self) {
        self.options.pacer.pause();
    }
}
