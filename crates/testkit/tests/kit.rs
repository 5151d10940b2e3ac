//! The driver and its log pass, and each deliberate mistake is found. `QUORATE_SEEDS` raises the number of seeds.

use std::collections::HashSet;
use std::io;

use driver::raft::{Entry, HardState};
use driver::{FileLog, Log, Snapshot, Stored};
use quorate_raft_testkit::{Rng, SimDisk, StateMachine, Workload, check_log, check_state_machine};

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("QUORATE_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(200)
}

/// A set of jobs. A command adds one, or takes one. Its snapshots differ between the replicas, which is allowed.
#[derive(Default)]
struct Jobs(HashSet<u8>);

impl StateMachine for Jobs {
    type Output = Option<u8>;

    fn apply(&mut self, command: &[u8]) -> Option<u8> {
        if let [job] = command {
            return self.0.replace(*job);
        }
        let job = *if broken::is_active("TakesAnyJob") {
            self.0.iter().next()
        } else {
            self.0.iter().min()
        }?;
        self.0.take(&job)
    }

    fn snapshot(&self) -> io::Result<Vec<u8>> {
        Ok(self.0.iter().copied().collect())
    }

    fn restore(&mut self, snapshot: &[u8]) -> io::Result<()> {
        self.0.retain(|_| broken::is_active("KeepsOldJobs"));
        self.0.extend(snapshot);
        Ok(())
    }
}

impl Workload for Jobs {
    fn command(rng: &mut Rng) -> Vec<u8> {
        if rng.chance(300) { Vec::new() } else { vec![rng.draw().to_le_bytes()[0]] }
    }

    fn observe(&self) -> impl std::fmt::Debug {
        self.0.iter().collect::<std::collections::BTreeSet<_>>()
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn the_driver_keeps_its_promises() {
    let report = check_state_machine::<Jobs>(seeds()).unwrap();
    println!("{report:?}");
    assert!(
        [report.commands, report.reads, report.restores, report.changes]
            .iter()
            .all(|&count| count > 100)
    );
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    let mut search = broken::Search::new("driver");
    for (variant, rule) in [
        ("TakesAnyJob", "deterministic"),
        ("KeepsOldJobs", "restores"),
        ("ReadsWithoutWaiting", "linearizable"),
        ("RepeatsAfterSnapshot", "applied-once"),
        ("AppendsDuplicates", "applied-once"),
        ("AppendsInAnyTerm", "applied-once"),
        ("DeniesUnknownEffect", "no-effect"),
    ] {
        search.variant(variant, None, 0..5_000, |seed| {
            let Err(failure) = check_state_machine::<Jobs>(seed..seed + 1) else { return Ok(()) };
            // Only the rule for this mistake counts, with a story that shows the commands.
            let is_explained = failure.rule == rule && failure.story.contains("applies");
            if is_explained { Err(failure.to_string()) } else { Ok(()) }
        });
    }
    search.end();
}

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

    fn save_snapshot(&mut self, snapshot: &Snapshot) -> io::Result<()> {
        self.0.save_snapshot(snapshot)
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
