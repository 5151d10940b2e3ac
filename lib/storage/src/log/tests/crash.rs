//! Crashes at every operation of the disk. After each, the log must contain everything that was synced.

use random::SplitMix64;
use vfs::SimDisk;

use super::super::{GroupWrite, Log, OpenError};
use super::{Model, draw, observe, open};

/// The states in which a restart may find the log: the last synced one and all later ones.
pub(super) struct Allowed {
    states: Vec<Model>,
}

impl Allowed {
    pub(super) fn found(model: Model) -> Self {
        Self { states: vec![model] }
    }

    fn now(&self) -> &Model {
        self.states.last().expect("there is always a state")
    }

    fn synced(&mut self) {
        self.states.drain(..self.states.len() - 1);
    }
}

/// Appends and syncs random writes until an operation fails or `rounds` are done. After a failed append or sync, both
/// the state before it and the state after it are allowed.
pub(super) fn work(
    log: &mut Log<SimDisk>,
    random: &mut SplitMix64,
    rounds: u32,
    allowed: &mut Allowed,
) {
    for _ in 0..rounds {
        for _ in 0..=random.below(2) {
            let writes: Vec<GroupWrite> = draw(random, allowed.now());
            let mut next = allowed.now().clone();
            next.apply(&writes);
            let appended = log.append(&writes);
            allowed.states.push(next);
            if appended.is_err() {
                return;
            }
        }
        if log.sync().is_err() {
            return;
        }
        allowed.synced();
    }
}

/// Opens the log after a crash and checks that its contents are one of the allowed states.
pub(super) fn reopen(disk: &SimDisk, allowed: &Allowed, what: &str) -> (Log<SimDisk>, Model, bool) {
    let (log, recovered) = open(disk).unwrap_or_else(|error| panic!("{what}: {error}"));
    let model = observe(&log);
    assert!(
        allowed.states.contains(&model),
        "{what}: found {model:?}, which is none of {} allowed states, the oldest {:?}, the newest {:?}",
        allowed.states.len(),
        allowed.states[0],
        allowed.now()
    );
    (log, model, recovered.torn)
}

/// Runs the log three times on one disk.
///
/// 1. The first run crashes at operation `cut`.
/// 2. The second run begins with what the first left behind, and crashes at operation `second_cut`.
/// 3. The third run must find everything that the second one synced.
pub(super) fn crash_twice(seed: u64, cut: u64, second_cut: u64, torn: &mut u64) {
    let what = format!("seed {seed}, cut {cut}, second cut {second_cut}");
    let disk = SimDisk::new(seed ^ cut.wrapping_mul(0x9E37_79B9));
    let mut random = SplitMix64::new(seed);
    let mut allowed = Allowed::found(Model::default());
    disk.power_off_after(cut);
    if let Ok((mut log, _)) = open(&disk) {
        work(&mut log, &mut random, 12, &mut allowed);
    }
    // After a crash of the process alone, the next run reads data that is only in the page cache. It must sync that
    // data before it uses it.
    if cut.is_multiple_of(3) {
        disk.kill()
    } else {
        disk.crash()
    }
    disk.power_off_after(second_cut);
    match open(&disk) {
        Ok((mut log, recovered)) => {
            *torn += u64::from(recovered.torn);
            // `open` has synced and returned this state, so no later crash may undo it.
            let found = if let Some(found) = observe_powered(&disk, &log) {
                assert!(allowed.states.contains(&found), "{what}: {found:?}");
                found
            } else {
                return;
            };
            allowed = Allowed::found(found);
            work(&mut log, &mut random, 12, &mut allowed);
        }
        Err(OpenError::Io { .. }) => {}
        Err(other) => panic!("{what}: {other}"),
    }
    disk.crash();
    let (_, model, torn_again) = reopen(&disk, &allowed, &what);
    *torn += u64::from(torn_again);
    disk.kill();
    let (_, again, _) = reopen(&disk, &Allowed::found(model.clone()), &what);
    assert_eq!(again, model, "{what}: opening the log changed its contents");
}

/// The contents of the log, or `None` if the power failed right after the log was opened.
fn observe_powered(disk: &SimDisk, log: &Log<SimDisk>) -> Option<Model> {
    use vfs::Disk;
    disk.list(std::path::Path::new(super::DIR)).ok()?;
    Some(observe(log))
}

/// The number of disk operations in a run without a crash.
fn operations(seed: u64) -> u64 {
    let disk = SimDisk::new(seed);
    let mut random = SplitMix64::new(seed);
    let (mut log, _) = open(&disk).unwrap();
    work(&mut log, &mut random, 12, &mut Allowed::found(Model::default()));
    disk.changes()
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_crash_point_keeps_everything_that_was_synced() {
    let mut torn = 0;
    let mut points = 0;
    for seed in 0..12 {
        for cut in 0..=operations(seed) {
            let second_cut = SplitMix64::new(seed * 1000 + cut).below(90);
            crash_twice(seed, cut, second_cut, &mut torn);
            points += 1;
        }
    }
    assert!(points > 500, "{points} points");
    assert!(torn > 50, "{torn} torn tails in {points} points");
}

/// Crashes at every operation of the recovery from an earlier crash.
#[test]
fn recovery_may_crash_anywhere() {
    let mut torn = 0;
    for seed in 100..220 {
        for second_cut in 0..25 {
            crash_twice(seed, 40 + seed % 17, second_cut, &mut torn);
        }
    }
    assert!(torn > 50, "{torn}");
}
