//! A log that is valid, but shorter than it was.

use std::path::Path;

use vfs::{Disk, DiskFile, SimDisk};

use super::super::{Log, OpenError, Options};
use super::corruption::files;
use super::{DIR, END, data, observe, open, small, write};

fn append(log: &mut Log<SimDisk>, indexes: std::ops::RangeInclusive<u64>) {
    for index in indexes {
        log.append(&[write(1, vec![data(index, 1, 500)])]).unwrap();
        log.sync().unwrap();
    }
}

fn remove_log(disk: &SimDisk) {
    for (name, _) in files(disk) {
        disk.remove(&Path::new(DIR).join(name)).unwrap();
    }
}

#[test]
fn the_loss_of_the_last_files_is_noticed_after_a_power_failure() {
    for entries in 1..30 {
        let disk = SimDisk::new(entries);
        let (mut log, _) = open(&disk).unwrap();
        append(&mut log, 1..=entries);
        let expected = observe(&log);
        disk.crash();
        let mut refusals = 0;
        for (name, _) in files(&disk).into_iter().rev() {
            disk.remove(&Path::new(DIR).join(&name)).unwrap();
            match open(&disk.fork(1)) {
                Ok((log, _)) => assert_eq!(observe(&log), expected, "without {name}"),
                Err(OpenError::Shortened { .. } | OpenError::Missing { .. }) => refusals += 1,
                Err(other) => panic!("without {name}: {other}"),
            }
        }
        assert!(refusals > 0);
    }
}

#[test]
fn an_earlier_copy_is_refused_until_the_record_is_removed() {
    let disk = SimDisk::new(1);
    let (mut log, _) = open(&disk).unwrap();
    append(&mut log, 1..=2);
    let earlier = disk.fork(1);
    append(&mut log, 3..=3);
    disk.kill();
    remove_log(&disk);
    for (name, length) in files(&earlier) {
        let path = Path::new(DIR).join(name);
        let mut bytes = vec![0; length.try_into().unwrap()];
        earlier.open(&path).unwrap().read_at(&mut bytes, 0).unwrap();
        disk.create(&path).unwrap().write_at(&bytes, 0).unwrap();
    }
    assert!(matches!(open(&disk), Err(OpenError::Shortened { .. })));
    disk.remove(Path::new(END)).unwrap();
    open(&disk).unwrap();
}

#[test]
fn a_program_without_the_record_can_use_and_replace_the_log() {
    let without_record = |log_id| Options { log_id, end_file: None, ..small() };
    let disk = SimDisk::new(1);
    append(&mut open(&disk).unwrap().0, 1..=10);
    let same = without_record(small().log_id);
    append(&mut Log::open(disk.clone(), Path::new(DIR), same).unwrap().0, 11..=20);
    open(&disk).unwrap();

    remove_log(&disk);
    Log::open(disk.clone(), Path::new(DIR), without_record(2)).unwrap();
    Log::open(disk, Path::new(DIR), Options { log_id: 2, ..small() }).unwrap();
}

#[test]
fn each_flipped_bit_of_the_record_is_reported() {
    let disk = SimDisk::new(1);
    open(&disk).unwrap().0.close().unwrap();
    for offset in 0..disk.open(Path::new(END)).unwrap().len().unwrap() {
        let corrupt = disk.fork(offset);
        assert!(corrupt.rot(Path::new(END), offset, 1 << (offset % 8)));
        assert!(matches!(open(&corrupt), Err(OpenError::Corrupted { .. })), "byte {offset}");
    }
}
