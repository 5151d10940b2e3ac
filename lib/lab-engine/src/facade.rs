//! Runs any protocol by its name. The command line and the page use this module.

use std::any::Any;
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::cancel;
use crate::engine::{Ended, Simulation, Tally};
use crate::protocol::{About, Broken, BrokenAt, Clients, Protocol, RuleKind, Setup, TooLow};
use crate::rng::Rng;
use crate::script::{ACTS_MAX, Action, EVENTS_MAX, Map, Network, Script, When};
use crate::trace::{Recorder, Trace};

/// The maximum number of events in a run that is recorded.
pub const TRACED_EVENTS_MAX: u64 = 200_000;

/// Stands for the name of a rule if a process fails an assertion of its own code. This can happen in broken variants.
pub const ASSERTION: &str = "assertion";

/// The complete description of a run. Equal descriptions give runs with equal digests, on any machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The name of the protocol.
    pub protocol: String,
    /// The parameters.
    pub setup: Setup,
    /// The faults and requests.
    pub script: Script,
}

impl Run {
    /// A prepared run. If `n` is 0, and for all settings, the protocol's defaults apply.
    #[must_use]
    pub fn by_hand(protocol: &str, n: usize, script: Script) -> Self {
        let setup = Setup { n, ..Setup::default() };
        Self { protocol: protocol.to_owned(), setup, script }
    }

    /// Activates a broken variant.
    #[must_use]
    pub fn with_variant(mut self, variant: &str) -> Self {
        self.setup.variants.insert(variant.to_owned());
        self
    }

    /// Changes a setting.
    #[must_use]
    pub fn with(mut self, knob: &str, value: u64) -> Self {
        self.setup.knobs.insert(knob.to_owned(), value);
        self
    }

    /// Makes the run end only when this rule breaks, or another rule that was added in this way.
    #[must_use]
    pub fn watching(mut self, rule: &str) -> Self {
        self.setup.watched.insert(rule.to_owned());
        self
    }

    /// Changes the seed.
    #[must_use]
    pub fn seeded(mut self, seed: u64) -> Self {
        self.setup.seed = seed;
        self
    }
}

/// The amount of information that a run returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// Only how it ended.
    Outcome,
    /// Also a trace of all events.
    Trace,
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The number of events.
    pub events: u64,
    /// The simulated time at the end, in microseconds.
    pub at_us: u64,
    /// The digest of all events.
    pub digest: String,
    /// The reason for the end.
    pub ended: Ended,
    /// The violation that ended the run. The name of the rule is [`ASSERTION`] if a process failed an assertion.
    pub broken: Option<Broken>,
    /// The first violation of each rule, watched or not.
    #[serde(default)]
    pub all_broken: Vec<BrokenAt>,
    /// Statistics.
    pub tally: Tally,
    /// The number of acknowledged writes that are lost or contradicted at the end ([`Protocol::lost`]).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost: Option<u64>,
    /// The trace, if it was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<Trace>,
}

impl Outcome {
    /// The most important violation: the one that ended the run, or else the first broken promise, or else the first
    /// violation.
    #[must_use]
    pub fn harm(&self) -> Option<&Broken> {
        let promise = |first: &&BrokenAt| first.kind == Some(RuleKind::Promise);
        let first = self.all_broken.iter().find(promise).or(self.all_broken.first());
        self.broken.as_ref().or(first.map(|first| &first.broken))
    }
}

/// The reason why a run is invalid. It was not started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RunError {
    /// The run belongs to another protocol.
    #[error("this run belongs to the protocol {0:?}")]
    OtherProtocol(String),
    /// The protocol does not support this number of processes.
    #[error("{n} processes are too {}; this protocol takes {min} to {max}", if .n < .min { "few" } else { "many" })]
    Nodes {
        /// The requested number.
        n: usize,
        /// The minimum.
        min: usize,
        /// The maximum.
        max: usize,
    },
    /// There is no protocol, variant, rule, setting or example of this name.
    #[error("there is no {what} {name:?}; there {}", listed(.known))]
    Unknown {
        /// The kind of thing: "protocol", "mistake", "rule"...
        what: &'static str,
        /// The name that does not exist.
        name: String,
        /// The names that exist.
        known: Vec<&'static str>,
    },
    /// The value of a setting is out of range.
    #[error("{knob} is {value}, but it must be from {min} to {max}")]
    Knob {
        /// The name of the setting.
        knob: String,
        /// The value.
        value: u64,
        /// The minimum.
        min: u64,
        /// The maximum.
        max: u64,
    },
    /// The value of a setting is too low for the other settings.
    #[error("{knob} is {value}, but it must be at least {min}: {reason}")]
    TooLow {
        /// The name of the setting.
        knob: &'static str,
        /// The value.
        value: u64,
        /// The minimum with the other settings.
        min: u64,
        /// Where the minimum comes from.
        reason: &'static str,
    },
    /// An act concerns a process that does not exist. The number is its place in the script, from 0.
    #[error("act {0} concerns a process that does not exist")]
    NoNode(usize),
    /// An act requests an operation that does not exist, or has invalid arguments.
    #[error("act {0} requests an operation that does not exist, or has invalid arguments")]
    NoOperation(usize),
    /// A value in the script is out of range.
    #[error("invalid script: {0}")]
    InvalidScript(&'static str),
    /// A limit is exceeded.
    #[error("too many {0}")]
    TooMuch(&'static str),
    /// The caller does not need the result any more ([`crate::cancel`]).
    #[error("the computation was cancelled")]
    Cancelled,
}

/// The names that exist, for the end of a sentence.
fn listed(names: &[&'static str]) -> String {
    match names {
        [] => "is none".to_owned(),
        [one] => format!("is {one}"),
        many => format!("are {}", many.join(", ")),
    }
}

impl RunError {
    /// An error for a name that is not among the known ones.
    #[must_use]
    pub fn unknown(
        what: &'static str,
        name: &str,
        known: impl Iterator<Item = &'static str>,
    ) -> Self {
        Self::Unknown { what, name: name.to_owned(), known: known.collect() }
    }
}

/// Checks that all names are known.
fn all_known<'a>(
    what: &'static str,
    mut names: impl Iterator<Item = &'a String>,
    known: impl Iterator<Item = &'static str> + Clone,
) -> Result<(), RunError> {
    match names.find(|name| !known.clone().any(|one| one == name.as_str())) {
        Some(name) => Err(RunError::unknown(what, name, known)),
        None => Ok(()),
    }
}

/// A protocol whose type is not known at compile time.
pub trait Subject: Send + Sync {
    /// The description.
    fn about(&self) -> &'static About;

    /// Completes a setup: sets the number of processes if it is 0, and all missing settings.
    ///
    /// # Errors
    /// If the setup is invalid.
    fn setup(&self, setup: &Setup) -> Result<Setup, RunError>;

    /// The processes that take requests from clients. The setup must be complete.
    fn clients(&self, setup: &Setup) -> Clients;

    /// The number of all processes, including those in addition to `n`. The setup must be complete.
    fn processes(&self, setup: &Setup) -> usize;

    /// The time that the protocol needs to recover from the last fault. The setup must be complete.
    fn recovery(&self, setup: &Setup) -> Duration;

    /// Generates a run with random faults from the seed of a setup.
    ///
    /// # Errors
    /// If the setup is invalid.
    fn generate(&self, setup: &Setup) -> Result<Run, RunError>;

    /// Executes a run.
    ///
    /// # Errors
    /// If the run is invalid.
    fn run(&self, run: &Run, detail: Detail) -> Result<Outcome, RunError>;
}

/// Implements [`Subject`] for a [`Protocol`].
#[derive(Debug)]
pub struct TypedSubject<P>(PhantomData<fn() -> P>);

impl<P> TypedSubject<P> {
    /// The only value of this type.
    #[must_use]
    pub const fn new() -> Self {
        Self(PhantomData)
    }
}

impl<P> Default for TypedSubject<P> {
    fn default() -> Self {
        Self::new()
    }
}

impl<P: Protocol> TypedSubject<P> {
    /// Creates the simulated cluster of a run, but does not start it. For tests that inspect its state.
    ///
    /// # Errors
    /// If the run is invalid.
    pub fn simulation(&self, run: &Run, with_notes: bool) -> Result<Simulation<P>, RunError> {
        if run.protocol != P::ABOUT.name {
            return Err(RunError::OtherProtocol(run.protocol.clone()));
        }
        let setup = self.setup(&run.setup)?;
        check_script::<P>(&setup, &run.script)?;
        Ok(Simulation::new(setup, run.script.clone(), with_notes))
    }
}

impl<P: Protocol> Subject for TypedSubject<P> {
    fn about(&self) -> &'static About {
        const { &P::ABOUT }
    }

    fn setup(&self, setup: &Setup) -> Result<Setup, RunError> {
        let about = self.about();
        let n = if setup.n == 0 { about.nodes.default } else { setup.n };
        let (min, max) = (about.nodes.min, about.nodes.max);
        if !(min..=max).contains(&n) {
            return Err(RunError::Nodes { n, min, max });
        }
        all_known("mistake", setup.variants.iter(), about.variants.iter().map(|one| one.name))?;
        all_known("setting", setup.knobs.keys(), about.knobs.iter().map(|one| one.name))?;
        all_known("rule", setup.watched.iter(), about.rules.iter().map(|one| one.name))?;
        let mut knobs: BTreeMap<String, u64> = BTreeMap::new();
        for knob in about.knobs {
            let value = setup.knobs.get(knob.name).copied().unwrap_or(knob.default);
            let (min, max) = (knob.min, knob.max);
            if !(min..=max).contains(&value) {
                return Err(RunError::Knob { knob: knob.name.to_owned(), value, min, max });
            }
            knobs.insert(knob.name.to_owned(), value);
        }
        let setup = Setup { n, knobs, ..setup.clone() };
        if let Some(TooLow { knob, min, reason }) = P::too_low(&setup) {
            return Err(RunError::TooLow { knob, value: setup.knob(knob), min, reason });
        }
        Ok(setup)
    }

    fn clients(&self, setup: &Setup) -> Clients {
        P::clients(setup)
    }

    fn processes(&self, setup: &Setup) -> usize {
        setup.n + P::extra_processes(setup)
    }

    fn recovery(&self, setup: &Setup) -> Duration {
        P::recovery(setup)
    }

    fn generate(&self, setup: &Setup) -> Result<Run, RunError> {
        let setup = self.setup(setup)?;
        let mut script = P::script(&setup, &mut Rng::stream(setup.seed, &[0]));
        // Readers expect the acts in the order in which they happen.
        script.acts.sort_by_key(|act| match act.when {
            When::Us(us) => us,
            When::Event(_) => u64::MAX,
        });
        Ok(Run { protocol: P::ABOUT.name.to_owned(), setup, script })
    }

    fn run(&self, run: &Run, detail: Detail) -> Result<Outcome, RunError> {
        if detail == Detail::Trace && run.script.end.events > TRACED_EVENTS_MAX {
            return Err(RunError::TooMuch("events for a trace"));
        }
        let mut simulation = self.simulation(run, detail == Detail::Trace)?;
        let mut recorder = (detail == Detail::Trace).then(|| Recorder::new(&simulation));
        let mut tripped = None;
        let ended = loop {
            cancel::check()?;
            match catch_unwind(AssertUnwindSafe(|| simulation.step())) {
                Ok(Ok(())) => {
                    if let Some(recorder) = &mut recorder {
                        recorder.event(&simulation);
                    }
                }
                Ok(Err(ended)) => break simulation.finish(ended),
                Err(panic) => {
                    tripped = Some(Broken { rule: ASSERTION.to_owned(), what: said(&*panic) });
                    break Ended::Broken;
                }
            }
        };
        let mut all_broken = simulation.all_broken().to_vec();
        let tripped_at = |broken| BrokenAt { event: simulation.events(), broken, kind: None };
        all_broken.extend(tripped.clone().map(tripped_at));
        Ok(Outcome {
            events: simulation.events(),
            at_us: simulation.now_us(),
            digest: simulation.digest().to_string(),
            ended,
            broken: tripped.or_else(|| simulation.broken().cloned()),
            all_broken,
            tally: simulation.tally().clone(),
            lost: simulation.lost(),
            trace: recorder.map(Recorder::into_trace),
        })
    }
}

/// The message of a panic.
fn said(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or_default().to_owned()
}

/// Validates a script. It may come from a user.
fn check_script<P: Protocol>(setup: &Setup, script: &Script) -> Result<(), RunError> {
    if script.acts.len() > ACTS_MAX {
        return Err(RunError::TooMuch("acts"));
    }
    if script.end.events > EVENTS_MAX {
        return Err(RunError::TooMuch("events"));
    }
    check_network(&script.network)?;
    let all = setup.n + P::extra_processes(setup);
    let protocol = P::new(setup);
    for (place, act) in script.acts.iter().enumerate() {
        if act.what.nodes().iter().any(|node| node.0 >= all) {
            return Err(RunError::NoNode(place));
        }
        match &act.what {
            Action::Client { op, args, .. } if protocol.request(op, args).is_none() => {
                return Err(RunError::NoOperation(place));
            }
            Action::Network(network) => check_network(network)?,
            Action::Clock { drift_ppm, .. } if drift_ppm.abs() > 900_000 => {
                return Err(RunError::InvalidScript("a clock drifts by more than 900000 ppm"));
            }
            _ => {}
        }
    }
    Ok(())
}

fn check_network(network: &Network) -> Result<(), RunError> {
    if network.delay_us_min > network.delay_us_max {
        return Err(RunError::InvalidScript("the minimum delay is greater than the maximum"));
    }
    let rates = [network.slow_per_mille, network.drop_per_mille, network.duplicate_per_mille];
    if rates.iter().any(|&rate| rate > 1000) {
        return Err(RunError::InvalidScript("a rate is greater than 1000 per mille"));
    }
    if matches!(&network.map, Map::RoundTripsMs(rows) if rows.is_empty() || rows.len() > 100) {
        return Err(RunError::InvalidScript("the map must have from 1 to 100 places"));
    }
    Ok(())
}
