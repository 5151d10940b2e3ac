//! Corrupt files. The log must report the corruption or be unaffected by it, and must never treat it as a torn tail.

use std::path::Path;

use raft::multi::GroupId;
use raft::{HardState, LogIndex, LogPosition};
use random::SplitMix64;
use vfs::{Disk, DiskFile, SimDisk};

use super::super::format::{Frame, Position};
use super::super::{GroupWrite, Log, OpenError, ReadError};
use super::{DIR, Model, data, draw, observe, open, write};

/// A log of a few segments in which everything is synced. The process that wrote it has ended.
pub(super) fn synced_log(seed: u64) -> (SimDisk, Model) {
    let disk = SimDisk::new(seed);
    let mut random = SplitMix64::new(seed);
    let mut model = Model::default();
    let (mut log, _) = open(&disk).unwrap();
    for _ in 0..12 {
        let writes = draw(&mut random, &model);
        log.append(&writes).unwrap();
        model.apply(&writes);
        log.sync().unwrap();
    }
    disk.kill();
    (disk, model)
}

pub(super) fn files(disk: &SimDisk) -> Vec<(String, u64)> {
    let dir = Path::new(DIR);
    let names = disk.list(dir).unwrap();
    let length = |name: &String| disk.open(&dir.join(name)).unwrap().len().unwrap();
    names.into_iter().map(|name| (name.clone(), length(&name))).collect()
}

/// The file and the sector that hold the last frame of the log.
fn last_frame(disk: &SimDisk) -> (String, u64) {
    let mut last = None;
    for (name, _) in files(disk) {
        let mut bytes = vec![0; 4096];
        disk.open(&Path::new(DIR).join(&name)).unwrap().read_at(&mut bytes, 0).unwrap();
        for offset in (0_u32..4096).step_by(8) {
            let segment = u64::from_le_bytes(bytes[24..32].try_into().unwrap());
            let at = Position { segment, offset };
            if Frame::parse(super::small().log_id, at, &bytes).is_some() {
                last = last.max(Some((at, name.clone())));
            }
        }
    }
    let (at, name) = last.unwrap();
    (name, u64::from(at.offset / 512))
}

/// Opens a corrupt log, which must return the expected contents or a typed error. Returns whether it was an error.
pub(super) fn check_corrupt(disk: &SimDisk, model: &Model, what: &str) -> bool {
    match open(disk) {
        Ok((log, _)) => {
            assert_eq!(&observe(&log), model, "{what}");
            false
        }
        Err(
            OpenError::Corrupted { .. }
            | OpenError::MissingSegment { .. }
            | OpenError::Foreign { .. }
            | OpenError::Format { .. },
        ) => true,
        Err(other) => panic!("{what}: {other}"),
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn a_flipped_bit_is_reported_or_harmless() {
    let (disk, model) = synced_log(11);
    let (mut errors, mut harmless) = (0, 0);
    for (name, length) in files(&disk) {
        for offset in 0..length {
            let corrupt = disk.fork(offset);
            let mask = 1 << (offset % 8);
            assert!(corrupt.rot(&Path::new(DIR).join(&name), offset, mask));
            match check_corrupt(&corrupt, &model, &format!("{name} byte {offset}")) {
                true => errors += 1,
                false => harmless += 1,
            }
        }
    }
    assert!(errors > 3000 && harmless > 1000, "{errors} reported, {harmless} harmless");
}

/// Overwrites each sector with zeros, except the one with the last seal. That sector may also hold the end of the
/// last frame, and without both the log looks like one with a torn tail.
#[test]
fn lost_sectors_are_reported_or_harmless() {
    for seed in 20..30 {
        let (disk, model) = synced_log(seed);
        let last_seal = last_frame(&disk);
        let mut errors = 0;
        for (name, length) in files(&disk) {
            let path = Path::new(DIR).join(&name);
            for sector in 0..length / 512 {
                let corrupt = disk.fork(seed);
                let file = corrupt.open(&path).unwrap();
                file.write_at(&[0; 512], sector * 512).unwrap();
                if last_seal == (name.clone(), sector) {
                    continue;
                }
                let what = format!("seed {seed} {name} sector {sector}");
                // If the header reads as zeros, the file looks like one whose creation was interrupted.
                errors += u64::from(check_corrupt(&corrupt, &model, &what));
            }
        }
        assert!(errors > 5, "seed {seed}: {errors}");
    }
}

/// A write goes to the wrong place, so a frame in the middle is missing although later frames were synced.
#[test]
fn a_misdirected_write_is_reported() {
    let disk = SimDisk::new(31);
    let (mut log, _) = open(&disk).unwrap();
    log.append(&[write(1, vec![data(1, 1, 64)])]).unwrap();
    log.sync().unwrap();
    disk.misdirect_next_write(1024);
    log.append(&[write(1, vec![data(2, 1, 64)])]).unwrap();
    log.sync().unwrap();
    let read = log.reader().entries(GroupId(1), LogIndex(2), LogIndex(2), 1);
    assert!(matches!(read, Err(ReadError::Corrupted { index: LogIndex(2), .. })), "{read:?}");
    disk.kill();
    assert!(matches!(open(&disk), Err(OpenError::Corrupted { .. })));
    assert!(
        matches!(open(&disk), Err(OpenError::Corrupted { .. })),
        "the first attempt cut nothing"
    );
}

#[test]
fn a_read_of_rotten_bytes_is_an_error() {
    let disk = SimDisk::new(32);
    let (mut log, _) = open(&disk).unwrap();
    log.append(&[write(1, vec![data(1, 1, 64), data(2, 1, 64)])]).unwrap();
    log.sync().unwrap();
    let path = Path::new(DIR).join("00000001.log");
    let content = {
        let mut bytes = vec![0; 4096];
        disk.open(&path).unwrap().read_at(&mut bytes, 0).unwrap();
        bytes
    };
    let second = 2 * 31 + 7;
    let offset = content.windows(64).position(|window| window == [second; 64]).unwrap();
    assert!(disk.rot(&path, offset as u64 + 10, 4));
    let reader = log.reader();
    let read = |first, last| reader.entries(GroupId(1), LogIndex(first), LogIndex(last), 9999);
    assert_eq!(read(1, 1).unwrap(), [data(1, 1, 64)], "intact entries are readable");
    assert!(matches!(read(1, 2), Err(ReadError::Corrupted { index: LogIndex(2), .. })));
}

/// If an entry that cleaning copies forward is corrupt, the log closes instead of copying the corruption.
#[test]
fn cleaning_does_not_copy_corruption() {
    let disk = SimDisk::new(33);
    let (mut log, _) = open(&disk).unwrap();
    log.append(&[write(1, vec![data(1, 1, 64)])]).unwrap();
    log.sync().unwrap();
    assert!(disk.rot(&Path::new(DIR).join("00000001.log"), 512 + 64 + 64 + 64 + 50, 1));
    let mut failed = None;
    for index in 1..200 {
        let mut busy = write(2, vec![data(index, 1, 300)]);
        busy.truncate_to = Some(LogPosition::new(index - 1, u64::from(index > 1)));
        if log.append(&[busy]).is_err() {
            break;
        }
        if let Err(error) = log.sync() {
            failed = Some(error);
            break;
        }
    }
    let failed = failed.expect("cleaning had to copy the entry of the lagging group");
    assert!(failed.reason.contains("corrupted"), "{failed}");
}

/// After a crash cut the tail, new frames overwrite the place of old ones. Frames that remain behind the new tail
/// must not become part of the log again: the chain of checksums and the epoch exclude them.
#[test]
fn a_lost_tail_does_not_return() {
    let cut = (0..300).filter(|&seed| append_after_lost_tail(seed)).count();
    assert!(cut > 100, "{cut}");
}

/// Loses the tail of a log in a crash, appends its first entry again with equal contents, and restarts the process.
/// Returns whether the crash lost anything.
pub(super) fn append_after_lost_tail(seed: u64) -> bool {
    let disk = SimDisk::new(seed);
    let (mut log, _) = open(&disk).unwrap();
    log.append(&[write(1, vec![data(1, 1, 64)])]).unwrap();
    log.sync().unwrap();
    for index in 2..=6 {
        log.append(&[write(1, vec![data(index, 1, 600)])]).unwrap();
    }
    disk.crash();
    let (mut log, _) = open(&disk).unwrap();
    let last = observe(&log).0[&GroupId(1)].last().index;
    if last == LogIndex(6) {
        return false;
    }
    log.append(&[write(1, vec![data(last.0 + 1, 1, 600)])]).unwrap();
    log.sync().unwrap();
    disk.kill();
    let (log, _) = open(&disk).unwrap();
    assert_eq!(observe(&log).0[&GroupId(1)].last().index, last.next(), "seed {seed}");
    true
}

#[test]
fn a_missing_segment_is_reported() {
    let (disk, model) = synced_log(40);
    let mut missed = 0;
    for (name, _) in files(&disk) {
        let corrupt = disk.fork(1);
        corrupt.remove(&Path::new(DIR).join(&name)).unwrap();
        match Log::open(corrupt, Path::new(DIR), super::small()) {
            Err(OpenError::MissingSegment { .. } | OpenError::Corrupted { .. }) => missed += 1,
            // The log does not need the prepared segment behind the tail.
            Ok((log, _)) => assert_eq!(observe(&log), model, "{name}"),
            Err(other) => panic!("{other}"),
        }
    }
    assert!(missed > 0);
}

/// A forgotten group does not return, even if its forget record is the last record of the log.
#[test]
fn a_forgotten_group_stays_forgotten() {
    let disk = SimDisk::new(41);
    let (mut log, _) = open(&disk).unwrap();
    log.append(&[write(1, vec![data(1, 1, 64)]), write(2, vec![data(1, 1, 64)])]).unwrap();
    let mut forget = GroupWrite::new(GroupId(1));
    forget.forget = true;
    log.append(&[forget]).unwrap();
    log.sync().unwrap();
    disk.crash();
    let (log, recovered) = open(&disk).unwrap();
    assert_eq!(recovered.groups.keys().copied().collect::<Vec<_>>(), [GroupId(2)]);
    drop(log);
}

/// The bytes of a small log are those of version 1 in `docs/reference/storage-format.md`. If this checksum changes, so has the
/// format, and then its version and that page have to change, too.
#[test]
fn the_format_is_pinned() {
    let disk = SimDisk::new(50);
    let (mut log, _) = open(&disk).unwrap();
    log.append(&[write(1, vec![data(1, 1, 64)])]).unwrap();
    let mut state = write(2, vec![data(1, 3, 9)]);
    // Without leader support, the record is equal to those of logs that were written before leader support existed.
    let unbound = HardState { leader_support: None, ..super::hard_state(3, 2, 0) };
    state.hard_state = Some(unbound);
    let mut reset = GroupWrite::new(GroupId(1));
    reset.reset = Some(LogPosition::new(40, 7));
    let mut forget = GroupWrite::new(GroupId(3));
    forget.forget = true;
    log.append(&[state, reset, forget]).unwrap();
    log.close().unwrap();
    let mut bytes = vec![0; 4096];
    let file = disk.open(&Path::new(DIR).join("00000001.log")).unwrap();
    assert_eq!(file.read_at(&mut bytes, 0).unwrap(), 4096);
    assert_eq!(&bytes[..8], b"QuorLog1");
    assert_eq!(format!("{:08x}", crc32c::crc32c(&bytes)), "37dedc54");
}
