//! Tests of the engine: the conformance suite, crashes and damage.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use env::{Disk, DiskFile, RealDisk, SimDisk, SplitMix64};
use mvcc::engine::partition::Partition;
use mvcc::engine::{Engine, EngineError, Snapshot, Table, Write, conformance};

use super::{EngineOptions, FILE, NEW_FILE, RedbEngine};

const DIR: &str = "/state";

fn options() -> EngineOptions {
    EngineOptions { cache_bytes: 16 << 20, ..EngineOptions::default() }
}

fn open(disk: &SimDisk) -> Result<RedbEngine<SimDisk>, EngineError> {
    RedbEngine::open(disk.clone(), Path::new(DIR), options())
}

#[test]
fn the_engine_conforms_on_a_real_disk() {
    let root = tempfile::tempdir().unwrap();
    let mut count = 0;
    conformance::run(
        || {
            count += 1;
            let dir = root.path().join(count.to_string());
            RedbEngine::open(RealDisk, &dir, options()).unwrap()
        },
        |engine: RedbEngine<RealDisk>| {
            let dir = engine.dir.clone();
            drop(engine);
            RedbEngine::open(RealDisk, &dir, options()).unwrap()
        },
    );
}

#[test]
fn the_engine_conforms_on_a_simulated_disk() {
    conformance::run(
        || open(&SimDisk::new(1)).unwrap(),
        |engine: RedbEngine<SimDisk>| {
            let disk = engine.disk.clone();
            drop(engine);
            open(&disk).unwrap()
        },
    );
}

type Rows = BTreeMap<Bytes, Bytes>;

fn rows(engine: &RedbEngine<impl Disk>) -> Rows {
    let snapshot = engine.snapshot().unwrap();
    let mut rows = Rows::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        ControlFlow::Continue(())
    };
    snapshot.scan(Table::Latest, b"", None, &mut visit).unwrap();
    rows
}

fn batch(random: &mut SplitMix64, rows: &mut Rows) -> Vec<Write> {
    let mut batch = BTreeMap::new();
    for _ in 0..random.below(40) {
        let key = Bytes::from(format!("key {:03}", random.below(100)));
        let length = usize::try_from(random.below(600)).unwrap();
        let value = random.chance(3, 4).then(|| Bytes::from(vec![b'v'; length]));
        batch.insert(key, value);
    }
    for (key, value) in &batch {
        match value {
            Some(value) => rows.insert(key.clone(), value.clone()),
            None => rows.remove(key),
        };
    }
    let writes = batch.into_iter().map(|(key, value)| match value {
        Some(value) => Write::Put(Table::Latest, key, value),
        None => Write::Delete(Table::Latest, key),
    });
    writes.collect()
}

/// Writes batches until the power fails. Returns the states that the engine may have after a restart: the last
/// acknowledged one, and the one that was being written.
fn work(disk: &SimDisk, seed: u64) -> Vec<Rows> {
    let mut random = SplitMix64::new(seed);
    let mut states = vec![Rows::new()];
    let Ok(engine) = open(disk) else { return states };
    for round in 0..6 {
        let mut next = states[states.len() - 1].clone();
        let writes = batch(&mut random, &mut next);
        states.push(next);
        if engine.write(&writes).is_err() {
            return states;
        }
        states.remove(0);
        if round == 3 && engine.shrink().is_err() {
            return states;
        }
    }
    states
}

#[test]
fn every_crash_point_keeps_acknowledged_batches() {
    let mut points = 0;
    for seed in 0..3 {
        let disk = SimDisk::new(seed);
        work(&disk, seed);
        let changes = disk.changes();
        for cut in 0..changes {
            let disk = SimDisk::new(seed * 7919 + cut);
            disk.power_off_after(cut);
            let allowed = work(&disk, seed);
            disk.crash();
            let engine = open(&disk).unwrap_or_else(|error| panic!("{seed} {cut}: {error}"));
            let found = rows(&engine);
            assert!(allowed.contains(&found), "seed {seed}, cut {cut}");
            let names = disk.list(Path::new(DIR)).unwrap();
            assert!(
                !names.contains(&NEW_FILE.to_owned()),
                "the file of an interrupted shrink remains"
            );
            points += 1;
        }
    }
    assert!(points > 300, "{points}");
}

#[test]
fn a_failed_write_stops_the_engine() {
    let disk = SimDisk::new(1);
    let engine = open(&disk).unwrap();
    let put = [Write::Put(Table::Latest, "k".into(), "v".into())];
    engine.write(&put).unwrap();
    disk.fail_after(0);
    engine.write(&put).unwrap_err();
    engine.write(&put).unwrap_err();
    engine.shrink().unwrap_err();
    let snapshot = engine.snapshot();
    assert!(snapshot.is_err() || snapshot.unwrap().get(Table::Latest, b"k").is_ok());
}

#[test]
fn a_full_disk_is_an_error_without_data_loss() {
    let disk = SimDisk::new(2);
    let engine = open(&disk).unwrap();
    engine.write(&[Write::Put(Table::Latest, "k".into(), "v".into())]).unwrap();
    let (total, _) = engine.size_bytes().unwrap();
    disk.set_capacity_bytes(Some(total + 100));
    let big = Bytes::from(vec![7; 1 << 20]);
    let mut full = None;
    for key in 0..200_u8 {
        let write = Write::Put(Table::Latest, Bytes::from(vec![key]), big.clone());
        if let Err(error) = engine.write(&[write]) {
            full = Some(error);
            break;
        }
    }
    let Some(EngineError::Full { needed_bytes, free_bytes }) = full else { panic!("{full:?}") };
    assert!(free_bytes < needed_bytes && needed_bytes > 4 << 20);
    // The engine refused the batch before it began to write. So reads continue, and with more space the batch
    // succeeds.
    assert_eq!(rows(&engine).get(&b"k"[..]), Some(&Bytes::from("v")));
    disk.set_capacity_bytes(None);
    engine.write(&[Write::Put(Table::Latest, "big".into(), big.clone())]).unwrap();
    assert_eq!(rows(&engine).get(&b"big"[..]), Some(&big));
    drop(engine);
    assert_eq!(rows(&open(&disk).unwrap()).len(), 2);
}

/// Another program uses up the disk after the engine has reserved space and while it writes. The write waits for space,
/// and readers do not wait for the write.
#[test]
fn a_write_whose_space_disappears_waits() {
    let disk = SimDisk::new(2);
    let engine = Arc::new(open(&disk).unwrap());
    let big = Bytes::from(vec![7; 4 << 20]);
    engine.write(&[Write::Put(Table::Latest, "k".into(), "v".into())]).unwrap();
    let (read, reads) = mpsc::channel();
    let waits = {
        let (engine, disk) = (Arc::downgrade(&engine), disk.clone());
        move || {
            let (engine, read) = (engine.upgrade().unwrap(), read.clone());
            let reader = thread::spawn(move || read.send((rows(&engine), engine.size_bytes())));
            let end = Instant::now() + Duration::from_secs(60);
            while !reader.is_finished() {
                assert!(Instant::now() < end, "the write blocks readers");
                thread::yield_now();
            }
            disk.refuse_writes(false);
            true
        }
    };
    // This is what `write` does after it has reserved the space.
    let current = engine.current();
    current.patience.set(Some(Arc::new(waits)));
    disk.refuse_writes(true);
    current.write([(Table::Latest, &b"big"[..], Some(&big[..]))].into_iter()).unwrap();
    let (seen, size) = reads.try_recv().expect("the write has found the disk full");
    assert_eq!(seen, Rows::from([("k".into(), "v".into())]));
    size.unwrap();
    assert_eq!(rows(&engine).len(), 2);
    drop((current, engine));
    assert_eq!(rows(&open(&disk).unwrap()).len(), 2);
}

/// A shrink without enough disk space fails, and the engine continues with the old file.
#[test]
fn a_shrink_without_disk_space_changes_nothing() {
    let disk = SimDisk::new(3);
    let engine = open(&disk).unwrap();
    let value = Bytes::from(vec![7; 100_000]);
    let puts: Vec<_> =
        (0..50_u8).map(|k| Write::Put(Table::Latest, vec![k].into(), value.clone())).collect();
    engine.write(&puts).unwrap();
    let (total, _) = engine.size_bytes().unwrap();
    disk.set_capacity_bytes(Some(total + 1000));
    engine.shrink().unwrap_err();
    disk.set_capacity_bytes(None);
    engine.write(&[Write::Delete(Table::Latest, vec![0].into())]).unwrap();
    assert_eq!(rows(&engine).len(), 49);
    assert_eq!(disk.list(Path::new(DIR)).unwrap(), [FILE]);
}

#[test]
fn shrinking_frees_space_during_writes() {
    let root = tempfile::tempdir().unwrap();
    let engine = RedbEngine::open(RealDisk, root.path(), options()).unwrap();
    let key = |key: u32| Bytes::copy_from_slice(&key.to_be_bytes());
    let value = Bytes::from(vec![7; 1000]);
    let puts: Vec<_> =
        (0..20_000).map(|k| Write::Put(Table::Latest, key(k), value.clone())).collect();
    engine.write(&puts).unwrap();
    let deletes: Vec<_> = (500..20_000).map(|k| Write::Delete(Table::Latest, key(k))).collect();
    engine.write(&deletes).unwrap();
    let (before, used) = engine.size_bytes().unwrap();
    assert_eq!(used, 500 * (4 + 1000 + 8));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 0..200_u32 {
                let value = Bytes::copy_from_slice(&round.to_be_bytes());
                engine.write(&[Write::Put(Table::Latest, key(round % 50), value)]).unwrap();
            }
        });
        engine.shrink().unwrap();
    });
    let (after, _) = engine.size_bytes().unwrap();
    assert!(after < before / 4, "{before} bytes before, {after} after");
    let rows = rows(&engine);
    assert_eq!(rows.len(), 500);
    for k in 0..50 {
        assert_eq!(
            rows[&key(k)][..],
            (150 + k).to_be_bytes(),
            "a write during the shrink was lost"
        );
    }
}

/// A thread writes without a break while the engine is shrunk several times. Its batches are so large that each
/// shrink needs several rounds.
#[test]
fn nothing_written_during_a_shrink_is_lost() {
    const KEYS: u32 = 8000;
    const WIDTH: u32 = 500;
    let engine = open(&SimDisk::new(7)).unwrap();
    let key = |key: u32| Bytes::copy_from_slice(&key.to_be_bytes());
    let ballast = Bytes::from(vec![7; 500]);
    let puts: Vec<_> =
        (0..KEYS).map(|k| Write::Put(Table::Latest, key(k), ballast.clone())).collect();
    engine.write(&puts).unwrap();
    let over = AtomicBool::new(false);
    let (written, shrinks) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut written = BTreeMap::new();
            let mut round = 0_u32;
            while !over.load(Ordering::Relaxed) {
                let first = round * WIDTH % KEYS;
                let value = (!round.is_multiple_of(7)).then(|| key(round));
                let batch: Vec<_> = (first..first + WIDTH)
                    .map(|k| match &value {
                        Some(value) => Write::Put(Table::Latest, key(k), value.clone()),
                        None => Write::Delete(Table::Latest, key(k)),
                    })
                    .collect();
                engine.write(&batch).unwrap();
                written.extend((first..first + WIDTH).map(|k| (key(k), value.clone())));
                round += 1;
            }
            written
        });
        let mut shrinks = 0;
        while shrinks < 5 {
            engine.shrink().unwrap();
            shrinks += 1;
        }
        over.store(true, Ordering::Relaxed);
        (writer.join().unwrap(), shrinks)
    });
    assert_eq!(shrinks, 5);
    assert!(written.len() >= WIDTH as usize, "the shrinks blocked the writer");
    let rows = rows(&engine);
    for (key, value) in &written {
        assert_eq!(rows.get(key), value.as_ref(), "{key:?}");
    }
    let untouched = (0..KEYS).filter(|k| !written.contains_key(&key(*k)));
    for k in untouched {
        assert_eq!(rows.get(&key(k)), Some(&ballast));
    }
}

#[test]
fn each_partition_has_its_own_size() {
    let disk = SimDisk::new(8);
    let engine = Arc::new(open(&disk).unwrap());
    let (mut random, mut expected) = (SplitMix64::new(8), [Rows::new(), Rows::new()]);
    for _ in 0..5 {
        for (number, rows) in (0..).zip(&mut expected) {
            Partition::new(Arc::clone(&engine), number).write(&batch(&mut random, rows)).unwrap();
        }
    }
    let row_bytes = |(key, value): (&Bytes, &Bytes)| (8 + key.len() + value.len() + 8) as u64;
    let [first, second] = expected.map(|rows| rows.iter().map(row_bytes).sum::<u64>());
    let sizes = |engine: &RedbEngine<_>| [0, 1, 2].map(|number| engine.partition_bytes(number));
    assert_eq!(sizes(&engine), [first, second, 0]);
    drop(engine);
    let engine = open(&disk).unwrap();
    assert_eq!(sizes(&engine), [first, second, 0]);
    engine.shrink().unwrap();
    assert_eq!(sizes(&engine), [first, second, 0]);
}

#[test]
fn keys_of_any_length_keep_their_order() {
    let engine = open(&SimDisk::new(4)).unwrap();
    let lengths = [1, 511, 512, 4096, 65_535, 65_536, 1_000_000, 1_572_864];
    let keys = lengths.map(|length| Bytes::from(vec![b'k'; length]));
    let puts = keys.iter().map(|key| Write::Put(Table::Latest, key.clone(), "v".into()));
    engine.write(&puts.collect::<Vec<_>>()).unwrap();
    assert!(rows(&engine).keys().eq(keys.iter()));
    let snapshot = engine.snapshot().unwrap();
    for key in &keys {
        assert_eq!(snapshot.get(Table::Latest, key).unwrap(), Some("v".into()));
    }
}

/// The file is damaged while the engine is closed. Afterwards, reads return the correct rows or an error. They never
/// return damaged data, and do not panic.
#[test]
fn damage_is_an_error_or_harmless() {
    let disk = SimDisk::new(5);
    let path = Path::new(DIR).join(FILE);
    // If the newest transaction is damaged, redb opens the one before. The caller notices that it is older than the log.
    let mut states = vec![Rows::new()];
    {
        let engine = open(&disk).unwrap();
        let mut random = SplitMix64::new(5);
        for _ in 0..20 {
            let mut next = states[states.len() - 1].clone();
            let writes = batch(&mut random, &mut next);
            engine.write(&writes).unwrap();
            states.push(next);
        }
    }
    disk.kill();
    let length = disk.open(&path).unwrap().len().unwrap();
    let mut errors = 0;
    for cut in [0, 1, 100, 4096, length / 2, length - 1] {
        let damaged = disk.fork(cut);
        damaged.open(&path).unwrap().set_len(cut).unwrap();
        match readable(&damaged) {
            Err(_) => errors += 1,
            // An empty file opens as an empty engine. The caller has to notice that its data is missing.
            Ok(rows) => assert!(states.contains(&rows), "cut at {cut}"),
        }
    }
    assert!(errors >= 3, "only {errors} of the truncated files returned an error");
    let mut random = SplitMix64::new(6);
    for _ in 0..300 {
        let damaged = disk.fork(random.next_u64());
        let file = damaged.open(&path).unwrap();
        let page = random.below(length / 4096) * 4096;
        let noise: Vec<u8> = (0..512).map(|_| random.next_u64().to_le_bytes()[0]).collect();
        file.write_at(&noise, page + random.below(8) * 512).unwrap();
        match readable(&damaged) {
            Err(_) => errors += 1,
            Ok(rows) => assert!(states.contains(&rows), "damaged data was returned"),
        }
    }
    assert!(errors > 10, "{errors}");
}

fn readable(disk: &SimDisk) -> Result<Rows, EngineError> {
    let engine = open(disk)?;
    let snapshot = engine.snapshot()?;
    let mut rows = Rows::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        ControlFlow::Continue(())
    };
    snapshot.scan(Table::Latest, b"", None, &mut visit)?;
    Ok(rows)
}

/// Older versions used redb's file format as it is.
#[test]
fn a_shrink_adds_checksums_to_an_older_file() {
    let root = tempfile::tempdir().unwrap();
    drop(redb::Database::create(root.path().join(FILE)).unwrap());
    let engine = RedbEngine::open(RealDisk, root.path(), options()).unwrap();
    let mut expected = Rows::new();
    engine.write(&batch(&mut SplitMix64::new(1), &mut expected)).unwrap();
    assert!(!engine.has_checksums() && !expected.is_empty());
    drop(engine);
    let engine = RedbEngine::open(RealDisk, root.path(), options()).unwrap();
    assert_eq!(rows(&engine), expected);
    engine.shrink().unwrap();
    assert!(engine.has_checksums());
    drop(engine);
    let engine = RedbEngine::open(RealDisk, root.path(), options()).unwrap();
    assert!(engine.has_checksums());
    assert_eq!(rows(&engine), expected);
}
