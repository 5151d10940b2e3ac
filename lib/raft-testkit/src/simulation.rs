//! Runs a state machine with many seeds, and shrinks the first run that fails.

use std::ops::Range;
use std::time::Duration;

use lab_engine::check::Found;
use lab_engine::facade::{ASSERTION, Detail, Run, Subject, TypedSubject};
use lab_engine::protocol::Setup;
use lab_engine::shrink::shrink;
use lab_engine::story::{Events, format_outcome};

use crate::clients::{REQUESTS, USES_SESSIONS, with_command};
use crate::failure::{NO_PANIC, quietly, without_panic};
use crate::replay::Replay;
use crate::rules::Rules;
use crate::{Failure, Workload};

/// A state machine that is not deterministic may pass the run that it has failed. The story gets this many attempts.
const STORY_ATTEMPTS: usize = 10;
/// The start of a run takes about as long as this many events.
const START_EVENTS: u64 = 200;

/// Runs a state machine on four replicas of the real driver, `n0` to `n3`.
///
/// Replicas crash, pause, join and leave, and their disks and state machines are slow. Links break, clocks drift, and messages are
/// lost, repeated and reordered. Clients send some commands again, as they would after a lost response.
#[derive(Clone, Debug)]
#[must_use]
pub struct Simulation {
    seeds: Range<u64>,
    requests: u64,
    retries: Retries,
    shrink_events: u64,
    replay_after: Duration,
}

/// How the clients of a program send a command again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retries {
    /// With `propose_once`, or not at all. This is the default.
    InSession,
    /// With `propose`. The state machine must then recognize the copy, for example by an id that [`Workload::command`] draws.
    WithoutSession,
}

/// What the runs have tested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The commands that were applied.
    pub commands: usize,
    /// The most commands of one run.
    pub longest_run: usize,
    /// The retries of an applied command that have returned an output.
    pub retries: usize,
    /// The reads that have returned.
    pub reads: usize,
    /// How often a replica has restored a snapshot with at least one command.
    pub restores: usize,
    /// The changes of the members or of the leader that have succeeded.
    pub changes: usize,
}

impl Simulation {
    /// One run for each seed.
    pub fn new(seeds: Range<u64>) -> Self {
        Self {
            seeds,
            requests: REQUESTS.default,
            retries: Retries::InSession,
            shrink_events: 1_000_000,
            replay_after: Duration::from_secs(1),
        }
    }

    /// The length of a run, rounded up to hundreds. About half of its requests become applied commands. Default: 300.
    ///
    /// # Panics
    /// Unless it is from 1 to 3,000.
    pub fn requests(self, requests: u64) -> Self {
        assert!((REQUESTS.min..=REQUESTS.max).contains(&requests), "a run has 1 to 3,000 requests");
        Self { requests, ..self }
    }

    /// See [`Retries`].
    pub fn retries(self, retries: Retries) -> Self {
        Self { retries, ..self }
    }

    /// About how many simulated events the search for a smaller failure may take. 0 keeps the original run. Default: a million.
    pub fn shrink_events(self, shrink_events: u64) -> Self {
        Self { shrink_events, ..self }
    }

    /// All replicas apply a command within milliseconds of real time. So the commands of the longest run are applied once more
    /// after this pause, to find a state machine that reads a coarser clock. Default: 1 s.
    pub fn replay_after(self, replay_after: Duration) -> Self {
        Self { replay_after, ..self }
    }

    /// Runs all seeds.
    ///
    /// # Errors
    /// The first seed that breaks a rule:
    ///
    /// - `invariants`: [`Workload::invariants`] holds after each command.
    /// - `deterministic`: all replicas have the same output and the same state after each command.
    /// - `restores`: a snapshot restores the state from which it was taken.
    /// - `applied-once`: a retry changes nothing, and a state machine on disk restarts with the state of the index that it reports.
    /// - `no-error`: no replica stops.
    /// - `same-log`, `linearizable`, `no-effect` and `recovers` concern the driver itself.
    pub fn check<M: Workload>(&self) -> Result<Report, Failure> {
        let subject = TypedSubject::<Rules<M>>::new();
        let mut report = Report::default();
        let mut longest = Replay::default();
        for seed in self.seeds.clone() {
            let run = subject.generate(&self.setup(seed)).expect("the settings were checked");
            let mut simulation = without_panic(|| Ok(subject.simulation(&run, false)))
                .map_err(|broken| Failure::new(seed, broken, Vec::new()))?
                .expect("a generated run is valid");
            let result = without_panic(|| {
                simulation.run();
                simulation.broken().cloned().map_or(Ok(()), Err)
            });
            if let Err(broken) = result {
                let found = Found { run, broken, events: simulation.events(), beyond: None };
                return Err(quietly(|| self.explain::<M>(&subject, found)));
            }
            let rules = simulation.protocol();
            if rules.log().len() > report.longest_run {
                longest = Replay { seed, log: rules.log().clone() };
            }
            rules.add_to(&mut report);
        }
        longest.check::<M>(self.replay_after).map(|()| report)
    }

    fn setup(&self, seed: u64) -> Setup {
        let knobs = [
            (REQUESTS.name.to_owned(), self.requests),
            (USES_SESSIONS.name.to_owned(), u64::from(self.retries == Retries::InSession)),
        ];
        Setup { seed, knobs: knobs.into(), ..Setup::default() }
    }

    fn explain<M: Workload>(&self, subject: &dyn Subject, mut found: Found) -> Failure {
        let mut failure = Failure::new(found.run.setup.seed, found.broken.clone(), Vec::new());
        if found.broken.rule == NO_PANIC {
            ASSERTION.clone_into(&mut found.broken.rule);
        }
        // Without the steps that end the faults, a correct driver would not recover either.
        let can_shrink = self.shrink_events > 0 && !subject.about().is_eventual(&found.broken.rule);
        let runs_max = self.shrink_events / (found.events + START_EVENTS);
        let small = if can_shrink { shrink(subject, &found, runs_max).ok() } else { None };
        for Found { run, broken, .. } in small.iter().chain([&found]) {
            if (0..STORY_ATTEMPTS).any(|_| tell::<M>(subject, run, &broken.rule, &mut failure)) {
                return failure;
            }
        }
        "The run does not fail again, so the state machine is not deterministic."
            .clone_into(&mut failure.story);
        failure
    }
}

/// Fills in the story of a run, and returns whether it has broken the rule.
fn tell<M: Workload>(subject: &dyn Subject, run: &Run, rule: &str, failure: &mut Failure) -> bool {
    let Ok(mut outcome) = subject.run(run, Detail::Trace) else { return false };
    let Some(broken) = outcome.broken.as_ref().filter(|broken| broken.rule == rule) else {
        return false;
    };
    failure.what.clone_from(&broken.what);
    for event in outcome.trace.iter_mut().flat_map(|trace| &mut trace.events) {
        if let Some(text) = with_command::<M>(&event.text) {
            event.text = text;
        }
        if event.sort == "act" {
            failure.steps.push(format!("{} ms: {}", event.at_us / 1000, event.text));
        }
    }
    failure.story = format_outcome(&outcome, Events::Changes);
    true
}
