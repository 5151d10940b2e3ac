//! Tests the driver with a state machine in memory and one on disk, and with its known mistakes.

#![expect(
    clippy::disallowed_types,
    reason = "the kit must find a machine that depends on a random order"
)]

use std::collections::{BTreeSet, HashSet};
use std::io::{self, Read};
use std::time::Duration;

use driver::{Json, Snapshot};
use quorate_raft_testkit::{Failure, Report, Rng, Simulation, StateMachine, Workload};

/// A set of jobs. A command adds one, or takes one. Its snapshots differ between the replicas, which is allowed.
#[derive(Clone, Default)]
struct Jobs(HashSet<u8>);

impl StateMachine for Jobs {
    type Command = Option<u8>;
    type Output = Option<u8>;
    type Encoding = Json;

    fn apply(&mut self, _: u64, added: Option<u8>) -> io::Result<Option<u8>> {
        if let Some(job) = added {
            return Ok(self.0.replace(job));
        }
        let mut jobs = self.0.iter().copied();
        let job = if broken::is_active("TakesAnyJob") { jobs.next() } else { jobs.min() };
        Ok(job.and_then(|job| self.0.take(&job)))
    }

    fn snapshot(&self) -> io::Result<Snapshot> {
        Ok(Vec::from_iter(self.0.iter().copied()).into())
    }

    fn restore(&mut self, _: u64, snapshot: &mut dyn Read) -> io::Result<()> {
        let mut jobs = Vec::new();
        snapshot.read_to_end(&mut jobs)?;
        self.0.retain(|_| broken::is_active("KeepsOldJobs"));
        self.0.extend(jobs);
        Ok(())
    }
}

impl Workload for Jobs {
    fn command(rng: &mut Rng) -> Option<u8> {
        rng.chance(600).then(|| rng.draw().to_le_bytes()[0])
    }

    fn observe(&self) -> impl std::fmt::Debug {
        self.0.iter().collect::<BTreeSet<_>>()
    }
}

/// The model of a database, which a crash can take back to any state since its last sync.
#[derive(Default)]
struct OnDisk {
    jobs: Jobs,
    index: u64,
    earlier: Vec<(Jobs, u64)>,
}

impl StateMachine for OnDisk {
    type Command = Option<u8>;
    type Output = Option<u8>;
    type Encoding = Json;

    fn apply(&mut self, index: u64, command: Option<u8>) -> io::Result<Option<u8>> {
        self.earlier.push((self.jobs.clone(), self.index));
        let output = self.jobs.apply(index, command)?;
        if broken::is_active("StoresIndexSeparately") {
            self.earlier.push((self.jobs.clone(), self.index));
        }
        self.index = index;
        Ok(output)
    }

    fn snapshot(&self) -> io::Result<Snapshot> {
        self.jobs.snapshot()
    }

    fn restore(&mut self, index: u64, snapshot: &mut dyn Read) -> io::Result<()> {
        // A restore need not be atomic.
        self.earlier.extend([(self.jobs.clone(), self.index), (Jobs::default(), index)]);
        self.index = index;
        self.jobs.restore(index, snapshot)
    }

    fn sync(&mut self) -> io::Result<Option<u64>> {
        if !broken::is_active("ReportsIndexWithoutSync") {
            self.earlier.clear();
        }
        Ok(Some(self.index))
    }
}

impl Workload for OnDisk {
    fn command(rng: &mut Rng) -> Option<u8> {
        Jobs::command(rng)
    }

    fn observe(&self) -> impl std::fmt::Debug {
        self.jobs.observe()
    }

    fn crash(mut self, rng: &mut Rng) -> Self {
        self.earlier.push((self.jobs, self.index));
        let (jobs, index) = rng.pick(&self.earlier).unwrap().clone();
        Self { jobs, index, earlier: Vec::new() }
    }
}

type Check = fn(&Simulation) -> Result<Report, Failure>;
const IN_MEMORY: Check = Simulation::check::<Jobs>;
const ON_DISK: Check = Simulation::check::<OnDisk>;

#[test]
#[ignore = "ci: slow without optimization"]
fn the_driver_keeps_its_promises() {
    for check in [IN_MEMORY, ON_DISK] {
        let report = check(&Simulation::new(crate::seeds()).requests(200))
            .unwrap_or_else(|failure| panic!("{}\n{failure:?}", failure.story));
        println!("{report:?}");
        let counts =
            [report.commands, report.retries, report.reads, report.restores, report.changes];
        assert!(counts.iter().all(|&count| count > 100));
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn the_longest_run_has_more_than_a_thousand_commands() {
    let report = ON_DISK(&Simulation::new(0..2).requests(3_000)).unwrap();
    assert!(report.longest_run > 1_000, "{report:?}");
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    let mut search = broken::Search::new("driver");
    for (variant, check, rule) in [
        ("TakesAnyJob", IN_MEMORY, "deterministic"),
        ("KeepsOldJobs", IN_MEMORY, "restores"),
        ("ReadsWithoutWaiting", IN_MEMORY, "linearizable"),
        ("RetriesAfterSnapshot", IN_MEMORY, "applied-once"),
        ("AppendsDuplicates", IN_MEMORY, "applied-once"),
        ("AppendsInAnyTerm", IN_MEMORY, "applied-once"),
        ("DeniesUnknownEffect", IN_MEMORY, "no-effect"),
        ("AppliesInExpiredSession", IN_MEMORY, "applied-once"),
        ("ForgetsSerialNumbers", IN_MEMORY, "same-log"),
        ("SavesSnapshotWithoutSync", IN_MEMORY, "no-error"),
        ("StoresIndexSeparately", ON_DISK, "applied-once"),
        ("ReportsIndexWithoutSync", ON_DISK, "no-error"),
        ("ReappliesStoredCommands", ON_DISK, "applied-once"),
        ("AppliesBeforeOwnSync", ON_DISK, "no-error"),
    ] {
        search.variant(variant, None, 0..5_000, |seed| {
            let simulation =
                Simulation::new(seed..seed + 1).shrink_events(0).replay_after(Duration::ZERO);
            let Err(failure) = check(&simulation) else { return Ok(()) };
            // Only the rule for this mistake counts, with a story that shows the commands.
            let is_explained = failure.rule == rule && failure.story.contains("applies");
            if is_explained { Err(failure.to_string()) } else { Ok(()) }
        });
    }
    search.end();
}
