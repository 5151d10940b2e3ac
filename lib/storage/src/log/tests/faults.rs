//! One fault of the disk at a time: a failed operation, a rotten byte, a failed read, a read that returns wrong
//! bytes.

use std::path::Path;

use raft::LogIndex;
use random::SplitMix64;
use vfs::{Misread, SimDisk};

use super::super::{OpenError, ReadError};
use super::corruption::{append_after_lost_tail, check_corrupt, files, synced_log};
use super::crash::{Allowed, crash_twice, reopen, work};
use super::{DIR, Model, observe, open};

/// One write, sync or other change fails. Then the power fails.
fn failed_operation(seed: u64) {
    let disk = SimDisk::new(seed);
    let mut random = SplitMix64::new(seed);
    let mut allowed = Allowed::found(Model::default());
    let Ok((mut log, _)) = open(&disk) else { panic!("nothing fails yet") };
    disk.fail_after(random.below(60));
    work(&mut log, &mut random, 12, &mut allowed);
    disk.crash();
    reopen(&disk, &allowed, &format!("seed {seed}"));
}

/// One byte rots while the log is open. Reads return the correct entry or an error, and so does opening the log
/// again.
fn rotten_byte(seed: u64) {
    let (disk, model) = synced_log(seed % 8);
    let mut random = SplitMix64::new(seed);
    let (open_log, _) = open(&disk).unwrap();
    let files = files(&disk);
    let pick = usize::try_from(random.below(files.len() as u64)).unwrap();
    let (name, length) = &files[pick];
    let (offset, mask) = (random.below(*length), 1 << random.below(8));
    let what = format!("seed {seed}: {name} byte {offset}");
    assert!(disk.rot(&Path::new(DIR).join(name), offset, mask));
    for (id, group) in &model.0 {
        for entry in &group.entries {
            match open_log.reader().entries(*id, entry.index, entry.index, usize::MAX) {
                Ok(read) => assert_eq!(read, std::slice::from_ref(entry), "{what}: {id:?}"),
                Err(ReadError::Corrupted { .. }) => {}
                Err(other) => panic!("{what}: {other}"),
            }
        }
    }
    drop(open_log);
    disk.kill();
    check_corrupt(&disk, &model, &what);
}

/// One read fails. The log returns an error instead of fewer entries, and the next attempt succeeds.
fn failed_read(seed: u64) {
    let (disk, model) = synced_log(seed % 8);
    let mut random = SplitMix64::new(seed);
    disk.fail_read_after(random.below(16));
    match open(&disk) {
        Ok((log, _)) => {
            // The log opened with fewer reads, so the planned failure is still ahead.
            disk.fail_read_after(u64::MAX);
            assert_eq!(observe(&log), model, "seed {seed}");
        }
        Err(OpenError::Io { .. }) => disk.kill(),
        Err(other) => panic!("seed {seed}: {other}"),
    }
    disk.kill();
    let (log, _) = open(&disk).unwrap();
    for (id, group) in model.0.iter().filter(|(_, group)| !group.entries.is_empty()) {
        let first = group.truncated.index.next();
        disk.fail_read_after(random.below(2));
        match log.reader().entries(*id, first, LogIndex(u64::MAX), usize::MAX) {
            Ok(read) => assert_eq!(read, group.entries, "seed {seed}: {id:?}"),
            Err(ReadError::Io(_)) => {}
            Err(other) => panic!("seed {seed}: {other}"),
        }
    }
}

/// One read succeeds but returns stale bytes, or bytes from another place. The log either returns an error or is not
/// affected, and loses no data.
fn misread(seed: u64) {
    let (disk, model) = synced_log(seed % 8);
    let mut random = SplitMix64::new(seed);
    let how = |random: &mut SplitMix64| match random.below(2) {
        0 => Misread::Stale,
        _ => Misread::Elsewhere(random.below(8) * 64),
    };
    disk.misread_after(random.below(16), how(&mut random));
    match open(&disk) {
        Ok((log, _)) => {
            disk.misread_after(u64::MAX, Misread::Stale);
            assert_eq!(observe(&log), model, "seed {seed}");
        }
        Err(_) => disk.kill(),
    }
    disk.misread_after(u64::MAX, Misread::Stale);
    disk.kill();
    let (log, _) =
        open(&disk).unwrap_or_else(|error| panic!("seed {seed}, without a fault: {error}"));
    assert_eq!(observe(&log), model, "seed {seed}");
    for (id, group) in model.0.iter().filter(|(_, group)| !group.entries.is_empty()) {
        let first = group.truncated.index.next();
        disk.misread_after(random.below(2), how(&mut random));
        match log.reader().entries(*id, first, LogIndex(u64::MAX), usize::MAX) {
            Ok(read) => assert_eq!(read, group.entries, "seed {seed}: {id:?}"),
            Err(ReadError::Corrupted { .. }) => {}
            Err(other) => panic!("seed {seed}: {other}"),
        }
    }
}

/// Runs every kind of crash, corruption and fault once.
pub(super) fn run(seed: u64) {
    let mut random = SplitMix64::new(seed);
    let (cut, second_cut) = (random.below(120), random.below(90));
    crash_twice(seed, cut, second_cut, &mut 0);
    failed_operation(seed);
    rotten_byte(seed);
    failed_read(seed);
    misread(seed);
    append_after_lost_tail(seed);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn a_single_fault_loses_no_data() {
    (1000..1400).for_each(run);
}
