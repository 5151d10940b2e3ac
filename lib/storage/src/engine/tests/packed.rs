//! Tests of packed values.

use std::collections::BTreeSet;

use super::*;
use crate::engine::block::{DICTIONARIES_MAX, ValuePlace};
use crate::engine::{file, inspect};
use crate::inspect::Verified;

/// The ids of the dictionaries in the files of a table.
pub(super) fn dictionaries(engine: &LsmEngine<impl Disk>, table: Table) -> BTreeSet<u64> {
    let version = engine.current().0;
    let files = run::files(&version.tables[table as usize]).into_values();
    files.flat_map(|file| &file.dictionaries).map(|one| one.id).collect()
}

/// Each write and each LSM compaction of these tests creates one file.
fn open_large<D: Disk>(disk: D, dir: &Path) -> LsmEngine<D> {
    let options =
        EngineOptions { block_bytes: 512, sample_gap_bytes: 0, ..EngineOptions::default() };
    LsmEngine::open(disk, dir, options).unwrap()
}

/// The keys of different kinds alternate.
fn objects(kind: u64) -> Vec<Write> {
    let put = |number| Write::Put(Table::Latest, key(number, kind), object(kind, number).into());
    (0..50).map(put).collect()
}

#[test]
fn history_stays_packed_until_a_thorough_lsm_compaction() {
    let engine = Arc::new(open_large(SimDisk::new(1), Path::new(DIR)));
    let range = || State::open(Arc::new(Partition::new(Arc::clone(&engine), 2))).unwrap();
    let records = |at: i64| {
        let record = |number| {
            let value = object(0, 100 * at.cast_unsigned() + number);
            Record::new(&key(0, number), Revision(2), Revision(at), at - 1, &value, None)
        };
        (0..50).map(record).collect::<Vec<_>>()
    };
    for at in 2..5 {
        let change =
            |record: Record| Change { key: record.key(), record: Some(record), position: 0 };
        let changes = records(at).into_iter().map(change).collect();
        let commit = Some(Arc::new(Commit::new(Revision(at), changes)));
        let mut state = range();
        state.apply(Batch {
            index: state.applied().index + 1,
            term: 1,
            commit,
            ..Batch::default()
        });
        state.freeze().unwrap().run().unwrap();
    }
    let check = || {
        for at in 2..5 {
            let page = range().view().page(&KeySpan::all(), Revision(at), 100).unwrap();
            assert_eq!(page.records, records(at));
        }
    };
    assert!(!dictionaries(&engine, Table::Versions).is_empty());
    check();
    settle(&engine, LsmCompactionMode::Balanced);
    assert!(dictionaries(&engine, Table::Versions).is_empty());
    assert!(!dictionaries(&engine, Table::Latest).is_empty());
    check();
}

#[test]
fn an_lsm_compaction_keeps_the_values_whose_dictionaries_do_not_fit() {
    let disk = SimDisk::new(2);
    let model = MemEngine::new();
    for kind in 0..=DICTIONARIES_MAX as u64 {
        open_large(disk.clone(), Path::new(DIR)).write(&objects(kind)).unwrap();
        model.write(&objects(kind)).unwrap();
    }
    let engine = open_large(disk, Path::new(DIR));
    assert!(dictionaries(&engine, Table::Latest).len() > DICTIONARIES_MAX);
    settle(&engine, LsmCompactionMode::SaveWork);
    assert_eq!(dictionaries(&engine, Table::Latest).len(), DICTIONARIES_MAX);
    assert!(content(&engine).unwrap() == content(&model).unwrap());
}

#[test]
fn a_shrink_replaces_all_dictionaries() {
    let engine = open(&SimDisk::new(3)).unwrap();
    engine.write(&objects(0)).unwrap();
    let rows = content(&engine).unwrap();
    let before = dictionaries(&engine, Table::Latest);
    engine.shrink().unwrap();
    assert!(!before.is_empty() && before.is_disjoint(&dictionaries(&engine, Table::Latest)));
    assert!(content(&engine).unwrap() == rows);
}

#[test]
fn lsm_compactions_and_inspections_notice_corruption_of_packed_values_and_dictionaries() {
    let root = tempfile::tempdir().unwrap();
    let engine = open_large(RealDisk, root.path());
    engine.write(&objects(0)).unwrap();
    engine.write(&[Write::Put(Table::Latest, key(0, 1), "short".into())]).unwrap();
    let version = engine.current().0;
    drop(engine);
    let runs = &version.tables[Table::Latest as usize];
    let file = &runs[0].slices[0].file;
    let row = run::find(runs, &key(49, 0)).unwrap().unwrap();
    assert!(row.entry().place() == ValuePlace::Packed(0));
    let corruption = || {
        let mut verified = Verified::default();
        inspect::verify(root.path(), &mut verified);
        verified.corruption.iter().map(|corruption| corruption.offset).collect::<Vec<_>>()
    };
    assert_eq!(corruption(), []);

    let path = root.path().join(file::name(file.number));
    let intact = std::fs::read(&path).unwrap();
    for at in [row.entry().block, file.dictionaries[0].at] {
        let mut bytes = intact.clone();
        bytes[at.offset + at.len / 2] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(corruption(), [Some(at.offset as u64)]);
        let compacted =
            open_large(RealDisk, root.path()).run_lsm_compaction(LsmCompactionMode::Balanced);
        assert!(matches!(compacted, Err(EngineError::Corrupted(_))), "{compacted:?}");
    }
}
