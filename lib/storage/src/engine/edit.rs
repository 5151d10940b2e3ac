//! Prepares the next version of the tables: writes batches, replaces spans, and compacts runs.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::KeySpan;
use mvcc::engine::{Fill, LsmCompactionMode, Replace, Sink, Superseded, Table};
use vfs::DiskFile;

use super::block::Sizes;
use super::builder::Builder;
use super::cursor::{Cursor, Query};
use super::file::{Caching, FileResources};
use super::packer::Packer;
use super::plan::{self, LsmCompaction, Usage};
use super::run::{Finder, Run, Slice, Tables, after};
use super::{EngineOptions, Result};

/// Work without a written block offers a pause after this many rows.
const ROWS_PER_PAUSE: usize = 64;

/// A write may be much larger than its table. Each of its files has at least this fraction of the size of the earlier ones.
const FILES_PER_WRITE: usize = 16;

/// A change of the tables. Readers see nothing of it before the engine has stored the new manifest.
pub(super) struct Edit<'a> {
    pub tables: Tables,
    pub usage: &'a [Usage; 4],
    pub options: &'a EngineOptions,
    pub shared: &'a Arc<FileResources>,
    pub packer: &'a mut Packer,
    /// The next number of a file, and the next id of a run.
    pub next_file: u64,
    pub next_run: u64,
    /// The id of the first run that this edit creates.
    pub first_run: u64,
    /// Decides how well new files are compressed.
    pub mode: LsmCompactionMode,
    pub create: &'a dyn Fn(u64) -> io::Result<Box<dyn DiskFile>>,
}

impl<'a> Edit<'a> {
    fn file_bytes(&self, table: Table) -> usize {
        self.usage[table as usize].file_bytes(self.options)
    }

    /// Creates a file unless `current` has one.
    fn builder<'b>(
        &mut self,
        table: Table,
        current: &'b mut Option<Builder<'a>>,
    ) -> Result<&'b mut Builder<'a>> {
        if let Some(builder) = current {
            return Ok(builder);
        }
        let number = self.next_file;
        self.next_file += 1;
        Ok(current.insert(Builder::new(
            number,
            (self.create)(number)?,
            table,
            self.mode,
            self.options,
        )))
    }

    fn finish(&self, builder: Option<Builder<'_>>) -> Result<Option<Slice>> {
        builder.map(|builder| builder.finish(self.shared)).transpose()
    }

    /// Adds rows that hide all others. They join the newest run if this edit has created it, and they follow its rows.
    fn add_run(&mut self, table: Table, slices: Vec<Slice>) {
        let Some(first) = slices.first().map(|slice| &slice.first) else { return };
        assert!(slices.is_sorted_by(Slice::precedes), "the keys of a write increase");
        let runs = &mut self.tables[table as usize];
        assert!(runs.last().is_none_or(|run| run.id < self.next_run), "a new run is the newest");
        match runs.last_mut() {
            Some(run)
                if run.id >= self.first_run
                    && run.slices.last().is_none_or(|last| last.last < *first) =>
            {
                run.slices.extend(slices)
            }
            _ => {
                runs.push(Run { id: self.next_run, slices });
                self.next_run += 1;
            }
        }
    }

    /// Adds the rows of `fill` to each table as its newest run.
    pub(super) fn write(&mut self, fill: Fill<'_>) -> Result<()> {
        let tables = self.tables.clone();
        let old = tables.each_ref().map(|runs| Finder::new(runs));
        let mut sink =
            NewRuns { edit: self, old, runs: Default::default(), version_key: Vec::new() };
        fill(&mut sink)?;
        for (table, NewRun { file, mut slices, .. }) in Table::ALL.into_iter().zip(sink.runs) {
            slices.extend(sink.edit.finish(file)?);
            sink.edit.add_run(table, slices);
        }
        Ok(())
    }

    /// Replaces a span without reading or writing values. The new rows share their files with the source.
    pub(super) fn replace(&mut self, replace: &Replace) -> Result<()> {
        let runs = &mut self.tables[replace.table as usize];
        let mut copies = Vec::new();
        if let Some((KeySpan { start, end }, shift)) = replace.source_span() {
            for run in runs.iter() {
                let slices = run.cut(&start, end.as_deref())?.into_iter();
                copies.push(slices.map(|slice| slice.shifted_by(shift)).collect());
            }
        }
        for run in runs {
            run.remove(&replace.span.start, replace.span.end.as_deref())?;
        }
        for slices in copies {
            self.add_run(replace.table, slices);
        }
        Ok(())
    }

    /// Does one step of an LSM compaction, which writes at most one file. Returns the key at which the next step begins, or
    /// `None` after the last step.
    ///
    /// INVARIANT: The inputs are consecutive runs, and a step moves all their rows of a key into the oldest of them. So
    /// each key keeps its newest row. Tombstones are dropped only if there is no older run.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn lsm_compaction_step(
        &mut self,
        lsm_compaction: &LsmCompaction,
        mode: LsmCompactionMode,
    ) -> Result<Option<Bytes>> {
        self.mode = mode;
        let (table, KeySpan { start, end }) = (lsm_compaction.table, &lsm_compaction.span);
        let places = lsm_compaction.inputs(&self.tables[table as usize]);
        let has_older = places.start > 0;
        // broken DropsTombstonesTooEarly: let has_older = false;
        let mut inputs = self.tables[table as usize][places.clone()].to_vec();
        let kept = take_unchanged(&mut inputs, self.file_bytes(table) / 2, has_older, self.packer);
        let query = Query { start, end: end.as_deref(), back: false, caching: Caching::Bypass };
        let mut cursor = Cursor::open(&inputs, query)?;
        let mut next = None;
        if let Some(first) = cursor.key().map(Bytes::copy_from_slice) {
            // The new file must not overlap one that is kept.
            let stop =
                kept.iter().map(|slice| &slice.first.prefix).filter(|key| **key > first).min();
            let output = self.rewrite(table, &mut cursor, stop, has_older)?;
            next = cursor.key().map(Bytes::copy_from_slice);
            let end = next.as_deref().or(end.as_deref());
            inputs[0].replace(&first, end, output)?;
            inputs[1..].iter_mut().try_for_each(|run| run.remove(&first, end))?;
        }
        if let Some(oldest) = inputs.first_mut() {
            oldest.slices.extend(kept);
            oldest.slices.sort_by(|a, b| a.first.cmp(&b.first));
            assert!(oldest.is_sorted(), "a kept file overlaps no other rows");
        }
        assert_eq!(inputs.len(), places.len(), "an LSM compaction keeps the places of all runs");
        self.tables[table as usize].splice(places, inputs);
        Ok(next)
    }

    /// Copies rows before `stop` into a new file, until it is full.
    fn rewrite(
        &mut self,
        table: Table,
        cursor: &mut Cursor<'_>,
        stop: Option<&Bytes>,
        has_older: bool,
    ) -> Result<Option<Slice>> {
        let (mut current, mut left, mut rows) = (None, self.file_bytes(table), 0_usize);
        let unpacks = plan::unpacks(table, self.usage, self.mode);
        let mut key = Vec::new();
        while left > 0 && cursor.key().is_some_and(|key| stop.is_none_or(|stop| key < stop)) {
            let sizes = cursor.merged_sizes();
            if has_older || !cursor.is_tombstone() {
                let sizes = if has_older { sizes } else { Sizes { obsolete: 0, ..sizes } };
                let builder = self.builder(table, &mut current)?;
                cursor.key().unwrap_or_default().clone_into(&mut key);
                if unpacks {
                    builder.add(&key, cursor.row()?.1, sizes, self.packer)?;
                } else {
                    builder.copy(&key, cursor.source(), sizes, self.packer)?;
                }
            }
            left = left.saturating_sub(sizes.stored);
            cursor.advance()?;
            rows += 1;
            if rows.is_multiple_of(ROWS_PER_PAUSE) {
                self.options.pacer.pause();
            }
        }
        self.finish(current)
    }
}

/// The rows that a write adds to one table.
#[derive(Default)]
struct NewRun<'a> {
    file: Option<Builder<'a>>,
    slices: Vec<Slice>,
    /// The size of the rows in `slices`.
    bytes: usize,
}

struct NewRuns<'a, 'b> {
    edit: &'b mut Edit<'a>,
    old: [Finder<'b>; 4],
    runs: [NewRun<'a>; 4],
    version_key: Vec<u8>,
}

impl NewRuns<'_, '_> {
    /// Adds a row that replaces one of `replaced` bytes.
    fn add(
        &mut self,
        table: Table,
        key: &[u8],
        value: Option<&[u8]>,
        replaced: usize,
    ) -> Result<()> {
        if value.is_none() && replaced == 0 {
            return Ok(());
        }
        let builder = self.edit.builder(table, &mut self.runs[table as usize].file)?;
        builder.add(key, value, Sizes::of_row(key, value, replaced), self.edit.packer)?;
        self.end_full_file(table)
    }

    fn end_full_file(&mut self, table: Table) -> Result<()> {
        let run = &mut self.runs[table as usize];
        let bytes = run.file.as_ref().map_or(0, |builder| builder.sizes.stored);
        let of_run = (run.bytes / FILES_PER_WRITE).min(self.edit.options.file_bytes_max);
        if bytes >= self.edit.file_bytes(table).max(of_run) {
            run.bytes += bytes;
            run.slices.extend(self.edit.finish(run.file.take())?);
        }
        Ok(())
    }
}

impl Sink for NewRuns<'_, '_> {
    fn set(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        // Versions never change. If one is written again after a crash, it counts twice until its runs are compacted.
        let is_new = table == Table::Versions && value.is_some();
        let replaced = if is_new { 0 } else { self.old[table as usize].live_bytes(key)? };
        self.add(table, key, value, replaced)
    }

    fn supersede(&mut self, key: &[u8], value: Option<&[u8]>, old: Superseded<'_>) -> Result<()> {
        let Some(row) = self.old[Table::Latest as usize].find(key)? else {
            return self.add(Table::Latest, key, value, 0);
        };
        let replaced = row.entry().sizes.stored;
        if let Some(version_key) = old.key(row.summary(), &mut self.version_key)? {
            let sizes = Sizes { stored: replaced - key.len() + version_key.len(), obsolete: 0 };
            let file = &mut self.runs[Table::Versions as usize].file;
            let builder = self.edit.builder(Table::Versions, file)?;
            builder.copy(version_key, row, sizes, self.edit.packer)?;
            self.end_full_file(Table::Versions)?;
        }
        self.add(Table::Latest, key, value, replaced)
    }
}

/// The size of the values that `fill` would add to the tables.
pub(super) fn value_bytes(tables: &Tables, fill: Fill<'_>) -> Result<usize> {
    struct Counter<'a> {
        latest: Finder<'a>,
        bytes: usize,
    }

    impl Sink for Counter<'_> {
        fn set(&mut self, _: Table, _: &[u8], value: Option<&[u8]>) -> Result<()> {
            self.bytes += value.map_or(0, <[u8]>::len);
            Ok(())
        }

        fn supersede(&mut self, key: &[u8], value: Option<&[u8]>, _: Superseded<'_>) -> Result<()> {
            self.bytes += self.latest.live_bytes(key)?;
            self.set(Table::Latest, key, value)
        }
    }

    let mut counter = Counter { latest: Finder::new(&tables[Table::Latest as usize]), bytes: 0 };
    fill(&mut counter).map(|()| counter.bytes)
}

/// Removes the files from `inputs` that an LSM compaction would only copy: large ones with short bounds that overlap no other input. So
/// rows that arrive in the order of their keys, like those of a snapshot, are rarely written again.
fn take_unchanged(
    inputs: &mut [Run],
    bytes_min: usize,
    has_older: bool,
    packer: &Packer,
) -> Vec<Slice> {
    let mut kept = Vec::new();
    for index in 0..inputs.len() {
        let mut slices = std::mem::take(&mut inputs[index].slices);
        kept.extend(slices.extract_if(.., |slice| {
            let Some((first, last)) = slice.first.whole().zip(slice.last.whole()) else {
                return false;
            };
            let end = after(last);
            slice.is_whole_file()
                && slice.sizes.stored >= bytes_min
                && !slice.file.dictionaries.iter().any(|one| packer.is_forgotten(one.id))
                && (has_older || slice.sizes.obsolete == 0)
                && inputs.iter().all(|run| run.near(first, Some(&end)).is_empty())
        }));
        inputs[index].slices = slices;
    }
    kept
}
