//! Control runs: the evidence for a cause that a lesson names.
//!
//! A file does not describe a control, but only one change to another run. So the two cannot differ in anything else. Each
//! effect must be present in that run and absent in the control, both in what the reader sees and at the end.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::facts::{self, Moment};
use super::file::{Region, RunFile, check_claims};
use super::no_run;
use super::runs::{Recorded, micros};

/// A control, as the file describes it.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ControlFile {
    /// A run, or another control.
    of: String,
    #[serde(default)]
    title: String,
    change: Change,
    effects: Vec<String>,
}

/// The only difference between a run and its control.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Change {
    Without(String),
    With(String),
    Replace(String, String),
    /// Removes this mistake if the run has it, and adds it otherwise.
    Mistake(String),
    Setting(String, u64),
    N(usize),
    Protocol(String),
    DelayMs([f64; 2]),
    Regions(Vec<Region>),
}

/// What makes a run a control.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Control {
    pub(super) of: String,
    /// The change in words. The author cannot choose them.
    pub(super) difference: String,
    effects: Vec<String>,
}

/// Adds a run for each control.
pub(super) fn derive(
    mut controls: BTreeMap<String, ControlFile>,
    runs: &mut BTreeMap<String, RunFile>,
) -> Result<(), String> {
    // A control of a control waits until that one exists.
    while let Some(name) =
        controls.keys().min_by_key(|name| !runs.contains_key(&controls[*name].of)).cloned()
    {
        let control = controls.remove(&name).expect("the name is a key");
        let run = control.into_run(runs).map_err(|error| format!("control {name}: {error}"))?;
        if runs.insert(name.clone(), run).is_some() {
            return Err(format!("control {name}: a run has the same name"));
        }
    }
    Ok(())
}

impl ControlFile {
    fn into_run(self, runs: &BTreeMap<String, RunFile>) -> Result<RunFile, String> {
        let Self { of, title, change, effects } = self;
        check_claims(&effects)?;
        // If "3 times" is false, the effect may still happen twice.
        let is_counted = |effect: &String| matches!(facts::counted(effect), Some((1.., _)));
        if effects.is_empty() || effects.iter().any(is_counted) {
            return Err(
                "it needs `effects`: patterns, with no count other than \"0 times\"".to_owned()
            );
        }
        let mut run = runs.get(&of).ok_or_else(|| no_run(&of, runs))?.clone();
        let difference = change.apply(&mut run)?;
        Ok(RunFile { title, control: Some(Control { of, difference, effects }), ..run })
    }
}

impl Change {
    /// Changes a run, and returns the difference in words.
    fn apply(self, run: &mut RunFile) -> Result<String, String> {
        let place = |act: &String| {
            let found = run.acts.iter().position(|other| other == act);
            found.ok_or_else(|| format!("its run has no act {act:?}"))
        };
        Ok(match self {
            Self::Without(act) => {
                run.acts.remove(place(&act)?);
                format!("without {}", quoted(&act))
            }
            Self::With(act) => {
                run.acts.push(act.clone());
                format!("with {}", quoted(&act))
            }
            Self::Replace(old, new) => {
                let at = place(&old)?;
                run.acts[at].clone_from(&new);
                format!("with {} instead of {}", quoted(&new), quoted(&old))
            }
            Self::Mistake(name) if run.mistakes.contains(&name) => {
                run.mistakes.remove(&name);
                format!("without the mistake “{name}”")
            }
            Self::Mistake(name) => {
                run.mistakes.insert(name.clone());
                format!("with the mistake “{name}”")
            }
            Self::Setting(name, value) => {
                run.settings.insert(name.clone(), value);
                format!("with {name} = {value}")
            }
            Self::N(n) => {
                run.n = Some(n);
                format!("with {n} servers")
            }
            Self::Protocol(_) if run.example.is_some() => {
                return Err("an example belongs to one protocol: use `acts` instead".to_owned());
            }
            Self::Protocol(name) => {
                run.protocol = name;
                format!("with the protocol “{}”", run.protocol)
            }
            Self::DelayMs([min, max]) => {
                run.delay_ms = Some([min, max]);
                format!("with delays of {}", facts::span(micros(min)?, micros(max)?))
            }
            Self::Regions(regions) => {
                let names: Vec<_> = regions.iter().map(|region| format!("{region:?}")).collect();
                run.regions = regions;
                format!("in {}", names.join(", "))
            }
        })
    }
}

fn quoted(act: &str) -> String {
    let (time, what) = act.split_once(' ').unwrap_or_default();
    // Captions speak of a cut, because ranges and votes split, too.
    let is_cut = what.split(' ').skip(1).all(|word| word.starts_with('n'));
    let what = if is_cut { what.replace("split", "cut off") } else { what.to_owned() };
    format!("“{what}” at {time} ms")
}

impl Control {
    /// Checks the effects of the control `name`. `reached` has the last moment of each run that a caption shows.
    pub(super) fn check(
        &self,
        name: &str,
        runs: &BTreeMap<String, Recorded>,
        reached: &BTreeMap<String, Moment>,
        warnings: &mut Vec<String>,
    ) -> Result<(), String> {
        let control = name;
        for (name, is_expected) in [(&*self.of, true), (name, false)] {
            let run = &runs[name];
            let shown = reached.get(name).copied().filter(|shown| shown.k > 0);
            if shown.is_none() {
                warnings.push(format!("control {control}: no caption shows {name}"));
            }
            // The end counts, too, so that a caption cannot hide an effect by stopping early.
            for stop in
                shown.into_iter().chain([Moment { k: run.trace.events.len(), us: run.end_us }])
            {
                let lines = facts::between(run, Moment::default(), stop);
                let is_wrong = |effect: &&String| facts::is_true(effect, &lines) != is_expected;
                if let Some(effect) = self.effects.iter().find(is_wrong) {
                    let found = if is_expected { "is missing" } else { "is also present" };
                    let time = facts::ms(stop.us);
                    return Err(format!("the effect {effect:?} {found} in {name} at {time}"));
                }
            }
        }
        for effect in &self.effects {
            match facts::counted(effect) {
                Some((_, pattern)) => check_absence(pattern, &runs[name], &runs[&self.of])?,
                None => check_absence(effect, &runs[&self.of], &runs[name])?,
            }
        }
        Ok(())
    }
}

/// Checks that a pattern is not absent from one of two runs for a trivial reason.
fn check_absence(pattern: &str, present: &Recorded, absent: &Recorded) -> Result<(), String> {
    let due = facts::find(present, Moment::default(), pattern)?;
    if absent.end_us < due.us {
        return Err(format!(
            "a run ends before {pattern:?} is due: after a broken promise, it needs `watch`"
        ));
    }
    let mut acts = present.trace.events.iter().filter(|event| event.sort == "act");
    if acts.any(|act| facts::matches(pattern, &act.text)) {
        return Err(format!("{pattern:?} is an act, not an effect"));
    }
    Ok(())
}
