//! Tests of the engine. The main one compares it with the engine in memory, under crashes, full disks and corruption.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use broken::Search;
use bytes::Bytes;
use mvcc::engine::mem::MemEngine;
use mvcc::engine::partition::Partition;
use mvcc::engine::{
    Engine, EngineError, LsmCompactionMode, Replace, Snapshot, Table, Write, conformance,
};
use mvcc::{AppliedMark, Batch, Change, Commit, Import, KeySpan, Limits, Record, Revision, State};
use random::SplitMix64;
use vfs::{Disk, DiskFile, RealDisk, SimDisk};

use super::packer::tests::object;
use super::{EngineOptions, LsmEngine, Result, run};

mod packed;

const DIR: &str = "/state";

type Tested = LsmEngine<SimDisk>;
type Rows = Vec<(Vec<u8>, Vec<u8>)>;

fn open(disk: &SimDisk) -> Result<Tested> {
    open_with_cache(disk, 64 << 10)
}

fn open_with_cache(disk: &SimDisk, cache_bytes: usize) -> Result<Tested> {
    let options = EngineOptions {
        cache_bytes,
        block_bytes: 256,
        file_bytes_min: 2048,
        sample_gap_bytes: 0,
        ..EngineOptions::default()
    };
    LsmEngine::open(disk.clone(), Path::new(DIR), options)
}

#[test]
#[ignore = "ci: slow without optimization"]
fn the_engine_conforms() {
    let root = tempfile::tempdir().unwrap();
    let real = |dir: &Path| LsmEngine::open(RealDisk, dir, EngineOptions::default()).unwrap();
    let mut dirs = (0..).map(|number: u32| root.path().join(number.to_string()));
    conformance::run(|| real(&dirs.next().unwrap()), |engine| real(&engine.dir));
    conformance::run(|| open(&SimDisk::new(1)).unwrap(), |engine| open(&engine.disk).unwrap());
}

/// Some keys are too long for a bound, and the first bytes of some of these are equal.
fn key(partition: u64, number: u64) -> Bytes {
    let text = match number {
        120..160 => format!("00120{number:0300}"),
        _ if number % 13 == 1 => format!("{number:05}{}", "\0".repeat(300)),
        _ => format!("{number:05}"),
    };
    [&partition.to_be_bytes()[..], text.as_bytes()].concat().into()
}

fn rows(snapshot: &impl Snapshot, table: Table, span: &KeySpan, back: bool) -> Result<Rows> {
    let mut rows = Rows::new();
    let scan = if back { Snapshot::scan_back } else { Snapshot::scan };
    scan(snapshot, table, &span.start, span.end.as_deref(), &mut |key, value| {
        rows.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    })?;
    Ok(rows)
}

fn content(engine: &impl Engine) -> Result<Vec<Rows>> {
    Table::ALL
        .into_iter()
        .map(|table| rows(&engine.snapshot()?, table, &KeySpan::all(), false))
        .collect()
}

fn settle(engine: &Tested, mode: LsmCompactionMode) {
    let steps = (0..10_000).take_while(|_| engine.needs_lsm_compaction(mode));
    steps.for_each(|_| engine.run_lsm_compaction(mode).unwrap());
    assert!(!engine.needs_lsm_compaction(mode), "LSM compactions end");
}

/// Random operations on the engine and on a model.
struct Comparison {
    random: SplitMix64,
    engine: Tested,
    model: MemEngine,
}

impl Comparison {
    fn table(&mut self) -> Table {
        if self.random.chance(3, 4) { Table::Latest } else { Table::Versions }
    }

    fn span(&mut self) -> KeySpan {
        let (partition, start) = (self.random.below(3), self.random.below(200));
        match self.random.chance(1, 4) {
            true => KeySpan::prefix(&partition.to_be_bytes()),
            false => {
                KeySpan::new(key(partition, start), key(partition, start + self.random.below(100)))
            }
        }
    }

    /// Some batches have neighbouring keys, so that their files overlap few others.
    fn batch(&mut self) -> Vec<Write> {
        let (first, width) = (self.random.below(600), 20 << self.random.below(6));
        let mut writes = BTreeMap::new();
        let has_objects = self.random.chance(1, 3);
        for _ in 0..self.random.below(60) {
            let number = (first + self.random.below(width)) % 600;
            let (table, key) = (self.table(), key(number / 200, number % 200));
            let value = self
                .random
                .next_u64()
                .to_le_bytes()
                .repeat(self.random.below(24).try_into().unwrap());
            let value = if has_objects && self.random.chance(3, 4) {
                [object(0, number), value].concat()
            } else {
                value
            };
            let write = match self.random.chance(3, 4) {
                true => Write::Put(table, key.clone(), value.into()),
                false => Write::Delete(table, key.clone()),
            };
            writes.insert((table, key), write);
        }
        writes.into_values().collect()
    }

    fn step(&mut self) {
        let disk = self.engine.disk.clone();
        let fault = self.random.below(16);
        match fault {
            0 | 1 => disk.power_off_after(self.random.below(20)),
            2 => disk.fail_after(self.random.below(20)),
            3 => disk.set_capacity_bytes(Some(disk.used_bytes() + self.random.below(4000))),
            _ => {}
        }
        let (mut spans, mut batch) = (Vec::new(), Vec::new());
        let result = match self.random.below(50) {
            0 => self.engine.shrink(),
            1..5 => self.engine.run_lsm_compaction(LsmCompactionMode::SaveSpace),
            5..12 => self.engine.run_lsm_compaction(LsmCompactionMode::Balanced),
            12..22 => self.engine.run_lsm_compaction(LsmCompactionMode::SaveWork),
            22..28 => self.engine.run_lsm_compaction(LsmCompactionMode::Postpone),
            kind => {
                let source = self.random.chance(2, 3).then(|| self.random.below(3));
                spans.extend((kind < 33).then(|| Replace {
                    table: self.table(),
                    span: self.span(),
                    source,
                }));
                batch = self.batch();
                self.engine.replace(&spans, &batch)
            }
        };
        disk.set_capacity_bytes(None);
        let is_unknown = !matches!(result, Ok(()) | Err(EngineError::Full { .. }));
        assert!(!is_unknown || (fault < 3 && self.engine.write(&[]).is_err()), "{result:?}");
        if fault < 3 {
            if self.random.chance(1, 4) {
                disk.kill()
            } else {
                disk.crash()
            }
            self.engine = open(&disk).unwrap();
        }
        if result.is_ok()
            || (is_unknown && content(&self.engine).unwrap() != content(&self.model).unwrap())
        {
            self.model.replace(&spans, &batch).unwrap();
        }
    }

    fn check(&mut self) {
        assert!(content(&self.engine).unwrap() == content(&self.model).unwrap(), "the rows differ");
        let (ours, model) = (self.engine.current(), self.model.snapshot().unwrap());
        let (table, span, back) = (self.table(), self.span(), self.random.chance(1, 2));
        let expected = rows(&model, table, &span, back).unwrap();
        assert_eq!(rows(&ours, table, &span, back).unwrap(), expected);
        let (mut finder, first) =
            (run::Finder::new(&ours.0.tables[table as usize]), self.random.below(600));
        for key in (first..first + 20).map(|number| key(number / 200, number % 200)) {
            let expected = model.get(table, &key).unwrap();
            assert_eq!(ours.get(table, &key).unwrap(), expected);
            assert_eq!(ours.get_once(table, &key).unwrap(), expected);
            assert_eq!(
                finder.find(&key).unwrap().and_then(|row| row.owned_value().unwrap()),
                expected
            );
        }
        let gap = 1 + usize::try_from(first).unwrap() % 23;
        let bounds: Vec<_> =
            (first / 2..600).step_by(gap).map(|number| key(number / 200, number % 200)).collect();
        let spans: Vec<_> =
            bounds.as_chunks().0.iter().map(|[start, end]| start.clone()..end.clone()).collect();
        let in_spans = |snapshot: &dyn Snapshot| {
            let mut found = Vec::new();
            snapshot
                .scan_spans(table, &spans, &mut |key, len| found.push((key.to_vec(), len)))
                .unwrap();
            found
        };
        assert_eq!(in_spans(&ours), in_spans(&model));
        let exact: u64 =
            expected.iter().map(|(key, value)| (key.len() + value.len() + 8) as u64).sum();
        let bytes = ours.row_bytes(table, &span.start, span.end.as_deref()).unwrap();
        assert!(bytes == exact || (table == Table::Versions && bytes > exact), "{bytes} {exact}");
        let names = self.engine.disk.list(Path::new(DIR)).unwrap();
        assert_eq!(
            names.len(),
            run::files(ours.0.tables.iter().flatten()).len() + 1,
            "no file is left over"
        );
    }

    /// Without garbage, every byte of every file is read, so all corruption must be noticed.
    fn corrupt(&mut self) {
        let disk = self.engine.disk.fork(0);
        let names = disk.list(Path::new(DIR)).unwrap();
        let path = Path::new(DIR)
            .join(&names[usize::try_from(self.random.below(names.len() as u64)).unwrap()]);
        let file = disk.open(&path).unwrap();
        let offset = self.random.below(file.len().unwrap());
        match self.random.below(8) {
            0 => disk.remove(&path).unwrap(),
            1 => file.set_len(offset).unwrap(),
            _ => assert!(disk.rot(&path, offset, 1 << self.random.below(8))),
        }
        // With a cache, only one copy of each dictionary would be read.
        let read = open_with_cache(&disk, 0).and_then(|engine| {
            content(&engine).inspect_err(|_| assert!(engine.corruption().is_some()))
        });
        assert!(matches!(read, Err(EngineError::Corrupted(_))), "corruption is not noticed");
    }
}

/// Returns the number of steps after which the engine had packed values.
fn compare(seed: u64) -> usize {
    let engine = open(&SimDisk::new(seed)).unwrap();
    let mut comparison =
        Comparison { random: SplitMix64::new(seed), engine, model: MemEngine::new() };
    let mut packed_steps = 0;
    for _ in 0..200 {
        comparison.step();
        packed_steps +=
            usize::from(!packed::dictionaries(&comparison.engine, Table::Latest).is_empty());
        comparison.check();
    }
    settle(&comparison.engine, LsmCompactionMode::SaveSpace);
    comparison.engine.shrink().unwrap();
    comparison.check();
    let (total, used) = comparison.engine.size_bytes().unwrap();
    assert_eq!(total, used, "a shrink leaves no garbage");
    (0..10).for_each(|_| comparison.corrupt());
    packed_steps
}

#[test]
#[ignore = "ci: slow without optimization"]
fn the_engine_matches_its_model_under_faults() {
    assert!((0..20).map(compare).sum::<usize>() > 1000, "many steps have packed values");
}

#[test]
#[ignore = "night: takes minutes"]
fn the_engine_matches_its_model_with_many_seeds() {
    for seed in 20..200 {
        compare(seed);
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    let mut search = Search::new("storage");
    for name in [
        "SkipsSyncOfSortedFile",
        "RenamesUnsyncedManifest",
        "DropsTombstonesTooEarly",
        "IgnoresBlockChecksum",
    ] {
        search.variant(name, None, 0..40, |seed| {
            compare(seed);
            Ok(())
        });
    }
    search.end();
}

#[test]
fn keys_of_any_length_keep_their_order() {
    let engine = open(&SimDisk::new(4)).unwrap();
    let keys = [0, 1, 511, 4096, 65_535, 65_536, 1_000_000, 1_572_864]
        .map(|length| Bytes::from(vec![b'k'; length]));
    engine.write(&keys.clone().map(|key| Write::Put(Table::Latest, key, "v".into()))).unwrap();
    assert!(content(&engine).unwrap()[0].iter().map(|(key, _)| key).eq(&keys));
    for key in &keys {
        assert_eq!(engine.current().get(Table::Latest, key).unwrap(), Some("v".into()));
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn a_writer_without_lsm_compactions_cannot_pile_up_runs() {
    let engine = open(&SimDisk::new(5)).unwrap();
    for batch in 0..500 {
        let put =
            |row: u64| Write::Put(Table::Latest, key(0, row * 500 + batch), vec![7; 1000].into());
        engine.write(&(0..20).map(put).collect::<Vec<_>>()).unwrap();
        assert!(engine.current().0.tables[0].len() < 48);
    }
    assert!(engine.disk_bytes() < engine.size_bytes().unwrap().0 * 3 / 4, "values are compressed");
}

/// The sizes are a thousandth of those of a saturated node: each flush adds history, and garbage collection removes older history.
#[test]
#[ignore = "ci: slow without optimization"]
fn a_writer_without_lsm_compactions_cannot_pile_up_garbage() {
    let options = EngineOptions {
        file_bytes_min: 4 << 10,
        file_bytes_max: 128 << 10,
        ..EngineOptions::default()
    };
    let engine = LsmEngine::open(SimDisk::new(5), Path::new(DIR), options).unwrap();
    let keys = |round: u64| (0..64).map(move |row| Bytes::from(format!("{row:02}/{round:03}")));
    let mut bytes_max = 0;
    for round in 4..80 {
        let put = |key| Write::Put(Table::Versions, key, vec![7; 1000].into());
        let delete = |key| Write::Delete(Table::Versions, key);
        engine.write(&keys(round).map(put).collect::<Vec<_>>()).unwrap();
        engine.write(&keys(round - 4).map(delete).collect::<Vec<_>>()).unwrap();
        bytes_max = bytes_max.max(engine.size_bytes().unwrap().0);
    }
    let (_, live_bytes) = engine.size_bytes().unwrap();
    assert!(bytes_max < live_bytes * 7 / 2, "{bytes_max} bytes for {live_bytes}");
}

#[test]
fn a_table_with_long_keys_has_few_runs_and_short_bounds() {
    let engine =
        LsmEngine::open(SimDisk::new(1), Path::new(DIR), EngineOptions::default()).unwrap();
    for number in 0..20 {
        let key = [vec![0; 1 << 20], vec![number]].concat();
        engine.write(&[Write::Put(Table::Versions, key.into(), Bytes::new())]).unwrap();
        settle(&engine, LsmCompactionMode::Postpone);
        assert!(engine.current().0.tables[Table::Versions as usize].len() < 8);
    }
    let manifest = super::manifest::encode(&engine.current().0.tables, u64::MAX);
    assert!(manifest.len() < 10_000, "{}", manifest.len());
}

/// A read returns nothing, but it has to skip all tombstones.
#[test]
fn a_read_limit_counts_what_a_scan_skips() {
    let engine = open(&SimDisk::new(1)).unwrap();
    let keys = || (0..1000).map(|number| key(0, number));
    engine
        .write(&Vec::from_iter(keys().map(|key| Write::Put(Table::Latest, key, "v".into()))))
        .unwrap();
    engine.write(&Vec::from_iter(keys().map(|key| Write::Delete(Table::Latest, key)))).unwrap();
    let scan = || rows(&engine.snapshot().unwrap(), Table::Latest, &KeySpan::all(), false);
    let limit = mvcc::engine::ReadLimit::new(10_000);
    assert!(matches!(scan(), Err(EngineError::ReadLimit)));
    drop(limit);
    assert_eq!((scan().unwrap(), engine.corruption()), (vec![], None));
}

#[test]
fn a_scan_over_many_tombstones_has_them_removed() {
    let engine = open(&SimDisk::new(6)).unwrap();
    let put = |row| Write::Put(Table::Latest, key(0, row), "v".into());
    engine.write(&(0..20_000).map(put).collect::<Vec<_>>()).unwrap();
    engine
        .write(
            &(5000..7000).map(|row| Write::Delete(Table::Latest, key(0, row))).collect::<Vec<_>>(),
        )
        .unwrap();
    assert!(!engine.needs_lsm_compaction(LsmCompactionMode::SaveWork));
    let before = content(&engine).unwrap();
    settle(&engine, LsmCompactionMode::SaveWork);
    assert_eq!(engine.current().0.tables[0].len(), 1);
    assert!(content(&engine).unwrap() == before);
}

#[test]
fn lsm_compactions_of_history_are_postponed_until_there_are_many_runs() {
    let engine = open(&SimDisk::new(9)).unwrap();
    let runs = || engine.current().0.tables[Table::Versions as usize].len();
    let write =
        |row| engine.write(&[Write::Put(Table::Versions, key(0, row), "v".into())]).unwrap();
    (0..23).for_each(write);
    settle(&engine, LsmCompactionMode::Postpone);
    assert_eq!(runs(), 23);
    assert!(engine.needs_lsm_compaction(LsmCompactionMode::SaveWork));
    write(23);
    settle(&engine, LsmCompactionMode::Postpone);
    assert_eq!(runs(), 1);
}

/// Writes every `step`th of 2,000 rows, with values that compression cannot shrink.
fn write_noise(engine: &Tested, step: usize) {
    let mut random = SplitMix64::new(step as u64);
    let put = |row| {
        let value: Vec<u8> = (0..12).flat_map(|_| random.next_u64().to_le_bytes()).collect();
        Write::Put(Table::Latest, key(0, row), value.into())
    };
    engine.write(&(1000..3000).step_by(step).map(put).collect::<Vec<_>>()).unwrap();
}

#[test]
fn lsm_compactions_wait_for_a_slow_reader_only_if_free_space_is_low() {
    for free_space_bytes in [None, Some(80_000)] {
        let engine = open(&SimDisk::new(10)).unwrap();
        engine.set_low_free_space(free_space_bytes);
        write_noise(&engine, 1);
        write_noise(&engine, 2);
        let reader = engine.snapshot().unwrap();
        settle(&engine, LsmCompactionMode::SaveWork);
        let pinned_bytes = super::lock(&engine.pins).bytes();
        assert_eq!(pinned_bytes < 80_000, free_space_bytes.is_some(), "{pinned_bytes}");
        assert!(engine.reclaimable_bytes(LsmCompactionMode::SaveWork) >= pinned_bytes);

        // Newer runs are compacted meanwhile.
        for _ in 0..20 {
            write_noise(&engine, 2000);
            settle(&engine, LsmCompactionMode::SaveWork);
        }
        assert!(engine.runs() < 10);

        drop(reader);
        settle(&engine, LsmCompactionMode::SaveWork);
        let (all_bytes, live_bytes) = engine.size_bytes().unwrap();
        assert!(all_bytes < live_bytes + live_bytes / 20);
        assert_eq!(engine.reclaimable_bytes(LsmCompactionMode::SaveWork), 0);
    }
}

#[test]
fn garbage_is_removed_before_it_takes_the_last_free_space() {
    let engine = open(&SimDisk::new(11)).unwrap();
    write_noise(&engine, 1);
    write_noise(&engine, 10);
    for (free_space_bytes, is_due) in
        [(None, false), (Some(1_000_000), false), (Some(80_000), true)]
    {
        engine.set_low_free_space(free_space_bytes);
        assert_eq!(engine.needs_lsm_compaction(LsmCompactionMode::SaveWork), is_due);
        assert_eq!(engine.reclaimable_bytes(LsmCompactionMode::SaveWork) > 10_000, is_due);
    }
}

type Range = State<Partition<Tested>>;

/// Puts the keys at one revision, and flushes them.
fn put(state: &mut Range, keys: std::ops::Range<u64>, compact: Option<Revision>) {
    let (index, revision, view) =
        (state.applied().index + 1, state.revision().next(), state.view());
    let change = |number| {
        let key = key(0, number);
        let old = view.get(&key, view.revision()).unwrap();
        let (created, version) =
            old.map_or((revision, 1), |old| (old.create_revision, old.version + 1));
        Change {
            record: Some(Record::new(&key, created, revision, version, b"value", None)),
            key,
            position: 0,
        }
    };
    let commit = Some(Arc::new(Commit::new(revision, keys.map(change).collect())));
    state.apply(Batch { index, term: 1, commit, compact, ..Batch::default() });
    while let Some(job) = state.freeze().or_else(|| state.collect()) {
        drop(state.finish(job.run().unwrap()));
    }
}

/// The revisions that a watch can receive, with their numbers of changes.
fn events(state: &Range) -> Vec<(i64, usize)> {
    let view = state.view();
    let commits =
        view.events(view.compacted()..=view.revision()).unwrap().map(|commit| commit.unwrap());
    commits.map(|commit| (commit.revision.0, commit.changes.len())).collect()
}

#[test]
fn a_split_and_the_move_of_a_snapshot_copy_no_rows() {
    let engine = Arc::new(open(&SimDisk::new(7)).unwrap());
    let partition = |number| Partition::new(Arc::clone(&engine), number);
    let range = |number| State::open(Arc::new(partition(number))).unwrap();
    // The tables with values.
    let newest_file =
        || run::files(engine.current().0.tables[..2].iter().flatten()).into_keys().max();
    let mut parent = range(2);
    [0..1000, 0..10, 390..420, 900..905].into_iter().for_each(|keys| put(&mut parent, keys, None));

    let before = newest_file();
    let (middle, _) = parent.view().middle_key(100).unwrap().unwrap();
    assert!((key(0, 330)..key(0, 430)).contains(&middle));
    let applied = AppliedMark { index: parent.applied().index + 1, term: 1 };
    let right_hand = mvcc::RightHand { partition: 4, applied, meta: Vec::new() };
    let keys = mvcc::MovedKeys::Out(key(0, 400), Some(right_hand));
    let split = mvcc::SplitOrMerge { applied, span_version: 1, meta: Vec::new(), keys };
    parent.split_merge_writer().unwrap().run(&split).unwrap();
    assert_eq!(newest_file(), before);
    let (mut lower, mut upper) = (range(2), range(4));
    assert_eq!((lower.live_keys(), upper.live_keys()), (400, 600));
    assert_eq!(lower.view().count(&KeySpan::all(), Revision(2)).unwrap(), 400);
    assert_eq!(lower.view().get(&key(0, 400), Revision(2)).unwrap(), None);
    assert_eq!(events(&lower), [(2, 400), (3, 10), (4, 10)]);

    put(&mut lower, 0..1, Some(Revision(6)));
    engine.shrink().unwrap();
    assert_eq!(events(&range(2)), [(6, 1)]);
    assert_eq!(
        events(&range(4)),
        [(2, 600), (4, 20), (5, 5)],
        "each half compacts its own history"
    );

    let snapshot = upper.view();
    put(&mut upper, 990..1010, Some(Revision(6)));
    let mut import = Import::begin(Arc::new(partition(5)), Limits::default());
    snapshot.export().for_each(|chunk| import.push(&chunk.unwrap()).unwrap());
    let mut imported = import.finish().unwrap();
    let before = newest_file();
    mvcc::run_together(&[imported.move_to(partition(4)).unwrap()]).unwrap();
    assert_eq!(newest_file(), before);
    assert_eq!(range(4).view().hash().unwrap(), snapshot.hash().unwrap());
    assert_eq!(range(2).view().hash().unwrap(), lower.view().hash().unwrap());
    assert_eq!(Partition::numbers(&*engine).unwrap(), [2, 4]);
}

/// Compacts all history, and returns the size that counts for a quota afterwards.
fn compact_all(state: &mut Range, keep_from: Option<Revision>) -> u64 {
    let index = state.applied().index + 1;
    let compact = Some(state.revision());
    state.apply(Batch { index, term: 1, compact, keep_from, ..Batch::default() });
    while let Some(job) = state.freeze().or_else(|| state.collect()) {
        drop(state.finish(job.run().unwrap()));
    }
    state.row_bytes().unwrap() - state.protected_row_bytes().unwrap()
}

#[test]
fn protected_history_counts_exactly_like_removed_history() {
    let engine = Arc::new(open(&SimDisk::new(8)).unwrap());
    let partition = |number| Arc::new(Partition::new(Arc::clone(&engine), number));
    let limits = Limits { collect_changes: 7, events_row_bytes: 100, ..Limits::default() };
    let range = |number| State::open_with(partition(number), limits).unwrap();
    let mut whole = range(1);
    for _ in 0..3 {
        put(&mut whole, 0..30, None);
        put(&mut whole, 10..30, None);
        let deletions =
            (5..25).map(|number| Change { key: key(0, number), record: None, position: 0 });
        let commit = Some(Arc::new(Commit::new(whole.revision().next(), deletions.collect())));
        whole.apply(Batch {
            index: whole.applied().index + 1,
            term: 1,
            commit,
            ..Batch::default()
        });
    }
    compact_all(&mut whole, Some(Revision(2)));
    let mut import = Import::begin(partition(2), limits);
    for chunk in whole.view().export() {
        import.push(&chunk.unwrap()).unwrap();
    }
    let applied = whole.applied();
    let right_hand = mvcc::RightHand { partition: 3, applied, meta: Vec::new() };
    let keys = mvcc::MovedKeys::Out(key(0, 15), Some(right_hand));
    let split = mvcc::SplitOrMerge { applied, span_version: 1, meta: Vec::new(), keys };
    whole.split_merge_writer().unwrap().run(&split).unwrap();

    for mut state in [range(1), import.finish().unwrap(), range(3)] {
        let before_count = state.row_bytes().unwrap() - state.protected_row_bytes().unwrap();
        let counted = compact_all(&mut state, Some(Revision(2)));
        assert!(before_count <= counted && state.view().protected_history_bytes() > 1000);
        assert_eq!(compact_all(&mut state, Some(Revision(6))), counted);
        // Only the five numbers in the mark are missing then.
        assert_eq!(compact_all(&mut state, None), counted - 5 * 8);
    }
}

#[test]
fn a_deletion_fits_on_a_full_disk_when_it_is_compacted() {
    let disk = SimDisk::new(8);
    let engine = Arc::new(open(&disk).unwrap());
    let mut state = State::open(Arc::clone(&engine)).unwrap();
    let mut random = SplitMix64::new(8);
    let value: Vec<u8> = (0..20_000).flat_map(|_| random.next_u64().to_le_bytes()).collect();
    let commit = |revision, record| {
        Some(Arc::new(Commit::new(revision, vec![Change { key: "k".into(), record, position: 0 }])))
    };
    let record = Record::new(b"k", Revision(2), Revision(2), 1, &value, None);
    state.apply(Batch {
        index: 1,
        term: 1,
        commit: commit(Revision(2), Some(record)),
        ..Batch::default()
    });
    let done = state.freeze().unwrap().run().unwrap();
    drop(state.finish(done));
    disk.set_capacity_bytes(Some(disk.used_bytes() + 10_000));

    state.apply(Batch { index: 2, term: 1, commit: commit(Revision(3), None), ..Batch::default() });
    let mut job = state.freeze().unwrap();
    assert!(matches!(job.run(), Err(EngineError::Full { .. })) && !job.omit_compacted());
    let compaction = Batch { index: 3, term: 1, compact: Some(Revision(3)), ..Batch::default() };
    state.apply(compaction.clone());
    assert!(job.omit_compacted());
    drop(state.finish(job.run().unwrap()));
    settle(&engine, LsmCompactionMode::SaveSpace);
    assert!(disk.used_bytes() < 10_000);

    let mut restarted = State::open(engine).unwrap();
    restarted.apply(compaction);
    assert_eq!(restarted.view().hash().unwrap(), state.view().hash().unwrap());
}

/// The interrupted flush leaves tombstones in `Latest`, which each new cursor must skip.
#[test]
#[ignore = "ci: slow without optimization"]
fn the_flush_of_a_large_deletion_stays_linear_after_an_interruption() {
    const KEYS: u8 = 64;
    // Each key fills one part of the deletion's events.
    const KEY_BYTES: u64 = 1 << 20;
    let disk = SimDisk::new(9);
    let options = EngineOptions { cache_bytes: 1 << 20, ..EngineOptions::default() };
    let engine = Arc::new(LsmEngine::open(disk.clone(), Path::new(DIR), options).unwrap());
    let batch = |index, commit| Batch {
        index,
        term: 1,
        commit: Some(Arc::new(commit)),
        ..Batch::default()
    };
    let mut random = SplitMix64::new(9);
    let put = |_| {
        let key: Bytes = (0..KEY_BYTES / 8).flat_map(|_| random.next_u64().to_le_bytes()).collect();
        let record = Record::new(&key, Revision(2), Revision(2), 1, b"", None);
        Change { key, record: Some(record), position: 0 }
    };
    let limits = Limits { flush_write_bytes: 2 << 20, ..Limits::default() };
    let mut state = State::open_with(Arc::clone(&engine), limits).unwrap();
    state.apply(batch(1, Commit::new(Revision(2), (0..KEYS).map(put).collect())));
    let done = state.freeze().unwrap().in_one_write().run().unwrap();
    drop(state.finish(done));

    let all_bytes = u64::from(KEYS) * KEY_BYTES;
    let spans = vec![mvcc::DeletedSpan { place: 0, position: 0, span: KeySpan::all() }];
    let all = mvcc::SpanDeletions { spans, lease: None, keys: KEYS.into(), bytes: all_bytes };
    let deletion =
        Commit { span_deletions: Some(Box::new(all)), ..Commit::new(Revision(3), Vec::new()) };
    state.apply(batch(2, deletion.clone()));
    disk.set_capacity_bytes(Some(disk.used_bytes() + 7 * all_bytes / 2));
    assert!(matches!(state.freeze().unwrap().run(), Err(EngineError::Full { .. })));
    disk.set_capacity_bytes(None);
    let left = rows(&engine.snapshot().unwrap(), Table::Latest, &KeySpan::all(), false).unwrap();
    assert!(left.len() < usize::from(KEYS / 2), "{} keys have no tombstone", left.len());

    let mut restarted = State::open(engine).unwrap();
    restarted.apply(batch(2, deletion));
    let limit = mvcc::engine::ReadLimit::new(usize::MAX);
    restarted.freeze().unwrap().run().unwrap();
    let factor = limit.used_bytes() / all_bytes;
    // Each of these rows needs a seek, so the factor is 59. With a cursor for each part it was 153, and grew with the keys.
    assert!(factor < 100, "the flush has read the keys {factor} times");
}

#[test]
fn after_a_measuring_job_the_size_costs_no_read() {
    let engine = LsmEngine::open(SimDisk::new(9), Path::new(DIR), EngineOptions::default());
    let engine = Arc::new(engine.unwrap());
    let open = |number| State::open(Partition::new(Arc::clone(&engine), number).into()).unwrap();
    // The states share their files, so the engine must search for the end of a partition.
    let mut states = [1, 2].map(open);
    let jobs = states.each_mut().map(|state| {
        let key = Bytes::from_static(b"key");
        let record = Some(Record::new(&key, Revision(2), Revision(2), 1, b"", None));
        let commit = Commit::new(Revision(2), vec![Change { key, record, position: 0 }]);
        state.apply(Batch { index: 1, term: 1, commit: Some(commit.into()), ..Batch::default() });
        state.freeze().unwrap()
    });
    let [plain, measuring] = jobs;
    let done = mvcc::run_together(&[plain, measuring.measuring()]).unwrap();
    let measure = |(mut state, done): (State<_>, _)| {
        drop(state.finish(done));
        let limit = mvcc::engine::ReadLimit::new(usize::MAX);
        (state.row_bytes().unwrap() - state.protected_row_bytes().unwrap(), limit.used_bytes() > 0)
    };
    let sizes: Vec<_> = states.into_iter().zip(done).map(measure).collect();
    assert_eq!(sizes, [(sizes[1].0, true), (sizes[0].0, false)]);
}

#[test]
fn a_write_that_is_much_larger_than_its_table_has_few_files() {
    let dir = tempfile::tempdir().unwrap();
    let options = EngineOptions { file_bytes_min: 4 << 10, ..EngineOptions::default() };
    let engine = LsmEngine::open(vfs::RealDisk, dir.path(), options).unwrap();
    let row = |number| Write::Put(Table::Versions, key(0, number), vec![0; 4 << 10].into());
    engine.write(&(0..600).map(row).collect::<Vec<_>>()).unwrap();
    assert!(std::fs::read_dir(dir.path()).unwrap().count() < 100);
}
