//! Searches many seeds for a broken rule.
//!
//! - [`check`] stops at the first rule that breaks. Tests use it.
//! - [`search`] looks for a run that shows what a mistake does. A mistake usually breaks a rule of the mechanism first,
//!   and that rule only describes the mistake again. So the search continues until a promise breaks
//!   ([`RuleKind::Promise`]). If that does not happen within a limit, it returns the violation of the mechanism.
//!
//! Among the promises, [`search`] prefers safety to liveness. For example, it is more instructive that a committed
//! entry was lost than that there is no leader in the end. So after a violation of a liveness promise
//! ([`crate::protocol::Rule::eventual`]), it searches a little longer for a violation of safety.

use serde::{Deserialize, Serialize};

use crate::facade::{Detail, Outcome, Run, RunError, Subject};
use crate::protocol::{About, Broken, RuleKind, Setup};

/// After a violation of a mechanism rule, [`search`] tries at most this many seeds...
pub const BEYOND_SEEDS_MAX: u64 = 10_000;
/// ...and at most this many events, until a promise breaks.
pub const BEYOND_EVENTS_MAX: u64 = 10_000_000;
/// After a violation of a liveness promise, [`search`] tries at most this many seeds...
pub const WORSE_SEEDS_MAX: u64 = 500;
/// ...and at most this many events, until a safety promise breaks.
pub const WORSE_EVENTS_MAX: u64 = 1_000_000;

/// The result of a search.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The number of seeds that were run.
    pub seeds: u64,
    /// The number of events in all of these runs.
    pub events: u64,
    /// The counterexample, if a rule broke.
    pub found: Option<Found>,
}

/// A counterexample: a run in which a rule breaks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// The run.
    pub run: Run,
    /// The violation.
    pub broken: Broken,
    /// The number of events until the violation.
    pub events: u64,
    /// The violation of a mechanism rule that the search found first, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub beyond: Option<Beyond>,
}

/// The progress of a search after it has found a violation of a mechanism rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Beyond {
    /// The mechanism rule that broke first.
    pub mechanism: String,
    /// The seed of that run.
    pub seed: u64,
    /// The number of seeds that were run since then, including that one.
    pub seeds: u64,
    /// The number of events in these runs.
    pub events: u64,
}

/// The progress of a search after it has found a violation of a liveness promise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Worse {
    /// The counterexample that the search returns if it does not find a violation of safety.
    pub found: Found,
    /// The number of seeds that were run since then.
    pub seeds: u64,
    /// The number of events in these runs.
    pub events: u64,
}

impl Found {
    /// Whether the search did not find a broken promise within its limit. Then [`Found::broken`] is the violation of
    /// the mechanism rule.
    #[must_use]
    pub fn fell_back(&self) -> bool {
        self.beyond.as_ref().is_some_and(|beyond| beyond.mechanism == self.broken.rule)
    }
}

/// Runs the seeds `setup.seed..setup.seed + seeds`, and stops at the first violation of a rule.
///
/// # Errors
/// If the setup is invalid.
pub fn check(subject: &dyn Subject, setup: &Setup, seeds: u64) -> Result<Report, RunError> {
    let mut report = Report { seeds: 0, events: 0, found: None };
    for seed in (0..seeds).map_while(|nth| setup.seed.checked_add(nth)) {
        let run = subject.generate(&Setup { seed, ..setup.clone() })?;
        let outcome = subject.run(&run, Detail::Outcome)?;
        report.seeds += 1;
        report.events += outcome.events;
        if let Some(broken) = outcome.broken {
            report.found = Some(Found { run, broken, events: outcome.events, beyond: None });
            break;
        }
    }
    Ok(report)
}

/// Runs seeds like [`check`], but continues after a violation of a mechanism rule until a promise breaks.
///
/// After the first violation it runs at most [`BEYOND_SEEDS_MAX`] seeds and [`BEYOND_EVENTS_MAX`] events, even if this
/// exceeds `seeds`. If no promise breaks, it returns the violation of the mechanism rule ([`Found::fell_back`]). If the
/// setup names rules, the search stops when one of them breaks.
///
/// # Errors
/// If the setup is invalid.
pub fn search(subject: &dyn Subject, setup: &Setup, seeds: u64) -> Result<Report, RunError> {
    let mut search = Search::new(setup.clone(), seeds);
    while !search.over {
        search.go_on(subject, seeds.max(1))?;
    }
    Ok(search.report)
}

/// A [`search`] that runs in parts, so that the caller can show its progress and stop it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Search {
    /// The setup. The search begins with its seed.
    pub setup: Setup,
    /// The number of seeds to run while no rule breaks.
    pub seeds: u64,
    /// The progress so far, and the result when the search is over.
    #[serde(default)]
    pub report: Report,
    /// Set after a violation of a mechanism rule.
    #[serde(default)]
    pub beyond: Option<Beyond>,
    /// Set after a violation of a liveness promise.
    #[serde(default)]
    pub worse: Option<Worse>,
    /// Whether the search is over.
    #[serde(default)]
    pub over: bool,
}

impl Search {
    /// Creates a search that starts with the seed of the setup.
    #[must_use]
    pub fn new(setup: Setup, seeds: u64) -> Self {
        Self { setup, seeds, report: Report::default(), beyond: None, worse: None, over: false }
    }

    /// Runs at most this many seeds.
    ///
    /// # Errors
    /// If the setup is invalid.
    pub fn go_on(&mut self, subject: &dyn Subject, seeds: u64) -> Result<(), RunError> {
        let named = !self.setup.watched.is_empty();
        let about = subject.about();
        let promises = self.setup.clone().until_promise_breaks(about);
        for _ in 0..seeds {
            let seed = self.setup.seed.checked_add(self.report.seeds);
            let Some(seed) = seed.filter(|_| !self.is_enough()) else {
                return self.fall_back(subject);
            };
            let mut run = subject.generate(&Setup { seed, ..promises.clone() })?;
            let outcome = subject.run(&run, Detail::Outcome)?;
            self.report.seeds += 1;
            self.report.events += outcome.events;
            if self.beyond.is_none() && !named {
                let mechanism = broken_mechanism(about, &outcome);
                self.beyond =
                    mechanism.map(|mechanism| Beyond { mechanism, seed, seeds: 0, events: 0 });
            }
            if let Some(beyond) = &mut self.beyond {
                beyond.seeds += 1;
                beyond.events += outcome.events;
            }
            if let Some(worse) = &mut self.worse {
                worse.seeds += 1;
                worse.events += outcome.events;
            }
            let wanted =
                |broken: &Broken| named || about.kind_of(&broken.rule) == Some(RuleKind::Promise);
            if let Some(broken) = outcome.broken.filter(wanted) {
                if !named {
                    // If the run is changed later, for example by shrinking, it must still break this rule.
                    run.setup.watched = [broken.rule.clone()].into();
                }
                let worst = named || about.is_safety(&broken.rule);
                let (events, beyond) = (outcome.events, self.beyond.clone());
                let found = Found { run, broken, events, beyond };
                if worst {
                    self.report.found = Some(found);
                    self.over = true;
                    return Ok(());
                }
                self.worse.get_or_insert(Worse { found, seeds: 0, events: 0 });
            }
        }
        Ok(())
    }

    fn is_enough(&self) -> bool {
        if let Some(worse) = &self.worse {
            return worse.seeds >= WORSE_SEEDS_MAX || worse.events >= WORSE_EVENTS_MAX;
        }
        match &self.beyond {
            Some(beyond) => beyond.seeds >= BEYOND_SEEDS_MAX || beyond.events >= BEYOND_EVENTS_MAX,
            None => self.report.seeds >= self.seeds,
        }
    }

    /// Ends the search with the best counterexample so far. For a mechanism rule, runs its seed again up to the
    /// violation.
    fn fall_back(&mut self, subject: &dyn Subject) -> Result<(), RunError> {
        self.over = true;
        if let Some(worse) = self.worse.take() {
            self.report.found = Some(worse.found);
        } else if let Some(beyond) = &self.beyond {
            let again = check(subject, &Setup { seed: beyond.seed, ..self.setup.clone() }, 1)?;
            let beyond = Some(beyond.clone());
            self.report.found = again.found.map(|found| Found { beyond, ..found });
        }
        Ok(())
    }
}

/// The first violation of a run, if it is not a promise: a mechanism rule, or an assertion of a process.
fn broken_mechanism(about: &About, outcome: &Outcome) -> Option<String> {
    let first = outcome.all_broken.first()?;
    let promise = about.kind_of(&first.broken.rule) == Some(RuleKind::Promise);
    (!promise).then(|| first.broken.rule.clone())
}

/// The setup that reveals the mistake of a variant.
///
/// # Errors
/// If the protocol has no such variant.
pub fn setup_of(subject: &dyn Subject, variant: &str) -> Result<Setup, RunError> {
    let variants = subject.about().variants;
    let known = variants.iter().find(|known| known.name == variant);
    let known = known.ok_or_else(|| {
        RunError::unknown("mistake", variant, variants.iter().map(|known| known.name))
    })?;
    let mut setup = Setup { n: known.n.unwrap_or(0), ..Setup::default() };
    setup.variants.insert(variant.to_owned());
    setup.knobs.extend(known.with.iter().map(|&(knob, value)| (knob.to_owned(), value)));
    subject.setup(&setup)
}
