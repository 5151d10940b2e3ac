//! Inspects small data directories, intact and with corrupt files.

use std::convert::Infallible;
use std::fs;

use mvcc::{Batch, Change, Commit, Record};
use raft::{Entry, HardState, LogPosition, Payload, ReplicaId, Term};
use random::SplitMix64;
use tempfile::TempDir;
use vfs::RealDisk;

use super::*;
use crate::{DataDir, EngineOptions, GroupWrite, Log};

const OWNER: Identity = Identity { cluster_id: 7, member_id: 8 };
const RANGE: u64 = 3;
const ENTRIES: u64 = 60;
const APPLIED: u64 = 50;

fn open_log(dir: &Path) -> Log<RealDisk> {
    let options = log::Options {
        log_id: OWNER.member_id,
        segment_bytes: 4096,
        headroom_bytes: 1024,
        ..log::Options::default()
    };
    Log::open(RealDisk, &dir.join("log"), options).unwrap().0
}

fn write(index: u64) -> GroupWrite {
    let (term, payload) = (Term(2), Payload::Data(vec![b'x'; 50].into()));
    let (vote, commit) = (ReplicaId::new(8), LogIndex(index - 1));
    GroupWrite {
        entries: vec![Entry { index: LogIndex(index), term, payload }],
        hard_state: Some(HardState { term, vote, commit, leader_support: None }),
        ..GroupWrite::new(GroupId(RANGE))
    }
}

/// One range, with a log of several segments, and a flushed state whose files have several blocks.
fn directory() -> TempDir {
    let root = tempfile::tempdir().unwrap();
    let mut data = DataDir::open(RealDisk, root.path()).unwrap();
    data.claim(OWNER).unwrap();
    let mut log = open_log(root.path());
    for index in 1..=ENTRIES {
        log.append(&[write(index)]).unwrap();
        if index % 4 == 0 {
            log.sync().unwrap();
        }
    }
    log.close().unwrap();
    let options = EngineOptions { block_bytes: 256, ..EngineOptions::default() };
    let engine = Arc::new(LsmEngine::open(RealDisk, &data.engine_dir(), options).unwrap());
    let mut state = State::open(Arc::new(Partition::new(engine, 2 * RANGE))).unwrap();
    for index in 1..=APPLIED {
        let (key, at) = (format!("key-{index:03}"), Revision(index.cast_signed() + 1));
        let record = Record::new(key.as_bytes(), at, at, 1, &[b'v'; 40], None);
        let changes = vec![Change { key: record.key(), record: Some(record), position: 0 }];
        let commit = Some(Arc::new(Commit::new(at, changes)));
        state.apply(Batch { index, term: 2, commit, ..Batch::default() });
    }
    state.freeze().unwrap().run().unwrap();
    root
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        match path.is_dir() {
            true => all.extend(contents(&path)),
            false => drop(all.insert(path.clone(), fs::read(path).unwrap())),
        }
    }
    all
}

fn flip(path: &Path, offset: u64) {
    let mut bytes = fs::read(path).unwrap();
    bytes[usize::try_from(offset).unwrap()] ^= 4;
    fs::write(path, bytes).unwrap();
}

/// The file and the offset of each entry, by index.
fn entries(dir: &Path) -> BTreeMap<u64, (PathBuf, u64)> {
    let mut entries = BTreeMap::new();
    let Ok(()) = Inspector::open(dir, None).unwrap().records(|record| {
        if record.kind == "entry" {
            let place = (dir.join("log").join(record.file), record.offset.into());
            entries.insert(record.position.index.0, place);
        }
        Ok::<_, Infallible>(())
    });
    entries
}

/// Calls all functions, and returns the corruption.
fn inspect(dir: &Path) -> Vec<Corruption> {
    let inspector = Inspector::open(dir, None).unwrap();
    let replicas = inspector.log().and_then(|log| inspector.replicas(&log));
    let is_readable = replicas.is_ok() && inspector.files().is_ok();
    entries(dir);
    let corruption = inspector.verify().corruption;
    assert!(is_readable || !corruption.is_empty(), "{replicas:?}");
    corruption
}

fn places(corruption: Vec<Corruption>) -> Vec<(PathBuf, u64)> {
    corruption.into_iter().map(|corruption| (corruption.path, corruption.offset.unwrap())).collect()
}

#[test]
fn an_intact_directory_is_described_and_not_changed() {
    let root = directory();
    // A starting node would delete these files, and create the lock.
    for name in ["tables/manifest.new", "tables/00000099.rows", "log/00000099.log"] {
        fs::write(root.path().join(name), "").unwrap();
    }
    fs::remove_file(root.path().join("lock")).unwrap();
    let before = contents(root.path());
    let inspector = Inspector::open(root.path(), None).unwrap();
    assert_eq!(inspector.identity(), Ok(OWNER));
    let replicas = inspector.replicas(&inspector.log().unwrap()).unwrap();
    assert_eq!(replicas.keys().collect::<Vec<_>>(), [&RANGE]);
    let Replica { raft: Some(raft), flushed_state: Some(state) } = &replicas[&RANGE] else {
        panic!()
    };
    assert_eq!((raft.last_index.0, Some(raft.hard_state)), (ENTRIES, write(ENTRIES).hard_state));
    assert_eq!((state.applied.index, state.revision, state.keys), (APPLIED, Revision(51), APPLIED));
    let files = inspector.files().unwrap();
    assert_eq!(files.iter().map(|file| file.used_bytes).sum::<u64>(), state.row_bytes);
    assert!(entries(root.path()).into_keys().eq(1..=ENTRIES));
    assert_eq!(inspect(root.path()), []);
    assert!(contents(root.path()) == before);
}

#[test]
fn a_node_and_an_inspector_exclude_each_other() {
    let root = directory();
    let node = DataDir::open(RealDisk, root.path()).unwrap();
    let refused = Inspector::open(root.path(), None);
    assert!(matches!(refused, Err(InspectError::DataDir(DataDirError::InUse { .. }))));
    drop(node);
    let _two = [(); 2].map(|()| Inspector::open(root.path(), None).unwrap());
    assert!(matches!(DataDir::open(RealDisk, root.path()), Err(DataDirError::InUse { .. })));
    let absent = root.path().join("absent");
    assert!(matches!(Inspector::open(&absent, None), Err(InspectError::NoData(_))));
    assert!(!absent.exists());
}

#[test]
fn a_deleted_replica_is_marked() {
    let root = directory();
    let reset = Some(LogPosition::new(DELETED_AT.0, DELETED_AT.0));
    let mut log = open_log(root.path());
    let liveness = GroupWrite { group: LIVENESS, ..write(1) };
    log.append(&[liveness, GroupWrite { reset, ..GroupWrite::new(GroupId(9)) }]).unwrap();
    log.close().unwrap();
    let inspector = Inspector::open(root.path(), None).unwrap();
    let replicas = inspector.replicas(&inspector.log().unwrap()).unwrap();
    let found: Vec<_> = replicas.iter().map(|(&id, one)| (id, one.is_deleted())).collect();
    assert_eq!(found, [(RANGE, false), (9, true)]);
}

#[test]
fn each_corrupt_frame_is_named_and_the_others_are_listed() {
    let root = directory();
    let entries_before = entries(root.path());
    for first in 1..ENTRIES - 30 {
        let corrupt = [first, first + 30].map(|index| entries_before[&index].clone());
        corrupt.iter().for_each(|(path, offset)| flip(path, offset + 40));
        let frames = corrupt.clone().map(|(path, offset)| (path, offset - 64));
        assert_eq!(places(inspect(root.path())), frames);
        assert_eq!(entries(root.path()).len() as u64, ENTRIES - 2);
        corrupt.iter().for_each(|(path, offset)| flip(path, offset + 40));
    }
}

#[test]
fn an_incomplete_write_is_not_corruption() {
    let root = directory();
    let mut log = open_log(root.path());
    (1..=3).for_each(|nth| log.append(&[write(ENTRIES + nth)]).unwrap());
    drop(log);
    let (path, offset) = &entries(root.path())[&(ENTRIES + 1)];
    flip(path, *offset);
    assert!(Inspector::open(root.path(), None).unwrap().log().unwrap().is_torn);
    assert_eq!(inspect(root.path()), []);
    open_log(root.path()).close().unwrap();
    assert!(entries(root.path()).into_keys().eq(1..=ENTRIES), "recovery has cut the frames off");
}

#[test]
fn every_corrupt_byte_of_the_engine_is_found() {
    let root = directory();
    for (path, bytes) in contents(&root.path().join("tables")) {
        for offset in (0..bytes.len() as u64).step_by(7) {
            flip(&path, offset);
            let mut verified = Verified::default();
            engine::inspect::verify(&root.path().join("tables"), &mut verified);
            let [(found, block)] = &places(verified.corruption)[..] else {
                panic!("{path:?} {offset}")
            };
            assert!(
                *found == path && (*block..block + 1024).contains(&offset),
                "{path:?} {offset}"
            );
            flip(&path, offset);
        }
    }
}

#[test]
fn corruption_in_several_files_is_reported_together() {
    let root = directory();
    let names = ["identity", "log/00000002.log", "tables/00000001.rows", "tables/00000002.rows"];
    let paths = names.map(|name| root.path().join(name));
    paths.iter().for_each(|path| flip(path, 10));
    assert_eq!(places(inspect(root.path())), paths.map(|path| (path, 0)));
}

#[test]
fn missing_short_and_overwritten_files_cause_no_panic() {
    let (root, mut random) = (directory(), SplitMix64::new(1));
    let last_segment = entries(root.path())[&ENTRIES].0.clone();
    let groups = || Inspector::open(root.path(), None).unwrap().log().map(|log| log.groups);
    let intact = groups().unwrap();
    for (path, bytes) in contents(root.path()).into_iter().filter(|(_, bytes)| !bytes.is_empty()) {
        // Without its last segments, a log looks as if it had ended earlier.
        let is_log = path.starts_with(root.path().join("log"));
        let is_last = path >= last_segment;
        fs::remove_file(&path).unwrap();
        // The log no longer needs a segment whose live records it has carried to its end.
        let may_be_lost = is_log && (is_last || groups().as_ref() == Ok(&intact));
        assert!(!inspect(root.path()).is_empty() || may_be_lost, "{path:?} is missing");
        for _ in 0..20 {
            let at = usize::try_from(1 + random.below(bytes.len() as u64 - 1)).unwrap();
            fs::write(&path, &bytes[..at]).unwrap();
            assert!(
                inspect(root.path()).iter().any(|corruption| corruption.path == path),
                "{path:?} {at}"
            );
            let mut noise = bytes.clone();
            noise[at..]
                .iter_mut()
                .take(600)
                .for_each(|byte| *byte = random.next_u64().to_le_bytes()[0]);
            fs::write(&path, noise).unwrap();
            inspect(root.path());
        }
        fs::write(&path, bytes).unwrap();
    }
}
