#![doc = include_str!("../README.md")]

mod log;
mod process;
mod rules;

use std::fmt;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

pub use driver::StateMachine;
pub use env::{Disk, DiskFile, RealDisk, SimDisk};
use lab_engine::facade::{Subject as _, TypedSubject};
use lab_engine::protocol::Setup;
pub use lab_engine::rng::Rng;
use lab_engine::story::{Events, format_trace};
use lab_engine::trace::Recorder;
pub use log::check_log;

/// A state machine with what the simulation needs to test it. [`Default`] is its first state.
pub trait Workload: StateMachine<Output: fmt::Debug> + Default {
    /// Draws a command. Use few keys, so that commands affect each other.
    fn command(rng: &mut Rng) -> Vec<u8>;

    /// Everything that a read can see. Equal states must print the same text, so sort the contents of a `HashMap`.
    fn observe(&self) -> impl fmt::Debug;
}

/// A check has failed.
#[derive(Clone, thiserror::Error)]
#[error("seed {seed} breaks the rule {rule}: {what}")]
#[non_exhaustive]
pub struct Failure {
    /// The seed. It repeats the run, as far as the tested code is deterministic.
    pub seed: u64,
    /// The name of the rule, or `no-panic`.
    pub rule: String,
    /// What was observed.
    pub what: String,
    /// The events of the run, one in each line.
    pub story: String,
}

/// A test that returns or unwraps a failure prints a sentence.
impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}\n(the field `story` has all events)")
    }
}

/// What the runs have tested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The commands that were applied.
    pub commands: usize,
    /// The reads that have returned.
    pub reads: usize,
    /// How often a replica has restored a snapshot with at least one command.
    pub restores: usize,
    /// The changes of the membership that have succeeded.
    pub changes: usize,
}

/// The name of a rule, and what was observed.
type Finding = (String, String);

/// Runs a state machine on four replicas of the real driver, once for each seed. A run has about 50 commands.
///
/// Replicas crash, pause, join and leave. Links break, clocks drift, and messages are lost, repeated and reordered.
///
/// # Errors
/// The first seed that breaks a rule:
///
/// - `deterministic`: all replicas have the same output and the same state after each command.
/// - `restores`: a snapshot restores the state from which it was taken.
/// - `linearizable`: all outputs and reads fit one state machine without replication, in the order of real time.
/// - `no-error`: no replica stops.
/// - `applied-once`, `no-effect` and `recovers` concern the driver itself.
pub fn check_state_machine<M: Workload>(seeds: Range<u64>) -> Result<Report, Failure> {
    let (subject, mut report) = (TypedSubject::<rules::Rules<M>>::new(), Report::default());
    for seed in seeds {
        let run =
            subject.generate(&Setup { seed, ..Setup::default() }).expect("the setup is valid");
        let start = || subject.simulation(&run, false).expect("a generated run is valid");
        let result = without_panic(|| {
            let mut simulation = start();
            simulation.run();
            simulation
                .broken()
                .map_or(Ok(()), |broken| Err((broken.rule.clone(), broken.what.clone())))?;
            simulation.protocol().finish(&mut report)
        });
        let Err((rule, what)) = result else { continue };
        let mut simulation = start();
        let mut recorder = Recorder::new(&simulation);
        while without_panic(|| Ok(simulation.step())) == Ok(Ok(())) {
            recorder.event(&simulation);
        }
        return Err(Failure {
            seed,
            rule,
            what,
            story: format_trace(&recorder.into_trace(), simulation.all_broken(), Events::Changes),
        });
    }
    Ok(report)
}

fn without_panic<T>(check: impl FnOnce() -> Result<T, Finding>) -> Result<T, Finding> {
    catch_unwind(AssertUnwindSafe(check)).unwrap_or_else(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or(panic.downcast_ref::<&str>().copied());
        Err(("no-panic".to_owned(), text.unwrap_or_default().to_owned()))
    })
}
