//! The default log under power failures, with and without mistakes.

use std::io;

use driver::raft::{Entry, HardState};
use driver::{Checkpoint, FileLog, Log, Stored};
use quorate_raft_testkit::{SimDisk, check_log};

use crate::seeds;

struct Tested(FileLog<SimDisk>);

impl Tested {
    fn open(disk: SimDisk) -> io::Result<Self> {
        FileLog::open_on(disk, "/data".as_ref(), 1, 8_192).map(Self)
    }
}

impl Log for Tested {
    fn load(&mut self) -> io::Result<Stored> {
        self.0.load()
    }

    fn append(&mut self, hard_state: Option<HardState>, entries: &[Entry]) -> io::Result<()> {
        if broken::is_active("AppendsInTwoParts") {
            self.0.append(None, entries)?;
        }
        self.0.append(hard_state, entries)
    }

    fn save_checkpoint(&mut self, checkpoint: &Checkpoint) -> io::Result<()> {
        self.0.save_checkpoint(checkpoint)
    }

    fn sync(&mut self) -> io::Result<()> {
        if broken::is_active("ReturnsBeforeSync") { Ok(()) } else { self.0.sync() }
    }
}

#[test]
fn the_default_log_survives_power_failures() {
    check_log(seeds(), Tested::open).unwrap();
}

#[test]
fn mistakes_of_a_log_are_found() {
    for variant in ["ReturnsBeforeSync", "AppendsInTwoParts"] {
        let _active = broken::activate(Some(variant));
        assert_eq!(check_log(0..100, Tested::open).expect_err(variant).rule, "durable");
    }
    assert_eq!(
        check_log(0..1, |_| Err::<Tested, _>(io::Error::other("never opens"))).unwrap_err().rule,
        "no-error"
    );
}
