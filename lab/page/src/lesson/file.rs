//! The file of a lesson. `docs/lessons.md` explains its fields.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::control::{self, Control, ControlFile};
use super::facts::Moment;
use super::play::PlayFile;

/// The maximum size of a lesson's file.
pub const FILE_BYTES_MAX: usize = 32 << 10;
const RUNS_MAX: usize = 12;
pub(super) const CAPTIONS_MAX: usize = 100;
const ANSWERS_MAX: usize = 20;
const PANELS_MAX: usize = 3;
const PICTURES_MAX: usize = 3;
const PATTERN_BYTES_MAX: usize = 200;
const CLAIMS_MAX: usize = 20;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct File {
    pub(super) title: String,
    pub(super) summary: String,
    #[serde(default)]
    pub(super) systems: String,
    #[serde(default)]
    pub(super) sources: Vec<String>,
    #[serde(default)]
    pub(super) known: Vec<String>,
    /// [`File::parse`] moves them to `runs`.
    #[serde(default)]
    controls: BTreeMap<String, ControlFile>,
    #[serde(default)]
    pub(super) terms: BTreeMap<String, String>,
    pub(super) runs: BTreeMap<String, RunFile>,
    #[serde(default)]
    pub(super) captions: Vec<Caption>,
    #[serde(default)]
    pub(super) play: PlayFile,
}

impl File {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        at_most("bytes in the file", text.len(), FILE_BYTES_MAX)?;
        let mut file: Self = toml::from_str(text).map_err(|error| error.to_string())?;
        at_most("runs and controls", file.runs.len() + file.controls.len(), RUNS_MAX)?;
        control::derive(std::mem::take(&mut file.controls), &mut file.runs)?;
        file.runs
            .values()
            .try_for_each(|run| at_most("pictures of a run", run.pictures.len(), PICTURES_MAX))?;
        Ok(file)
    }
}

pub(super) fn at_most(what: &str, count: usize, max: usize) -> Result<(), String> {
    if count > max { Err(format!("there are more than {max} {what}")) } else { Ok(()) }
}

pub(super) fn check_claims(claims: &[String]) -> Result<(), String> {
    at_most("claims", claims.len(), CLAIMS_MAX)?;
    claims
        .iter()
        .try_for_each(|claim| at_most("bytes in a pattern", claim.len(), PATTERN_BYTES_MAX))
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct RunFile {
    pub(super) title: String,
    pub(super) protocol: String,
    pub(super) example: Option<String>,
    pub(super) n: Option<usize>,
    pub(super) seed: u64,
    pub(super) mistakes: BTreeSet<String>,
    pub(super) settings: BTreeMap<String, u64>,
    pub(super) delay_ms: Option<[f64; 2]>,
    pub(super) regions: Vec<Region>,
    pub(super) acts: Vec<String>,
    pub(super) end_ms: Option<f64>,
    pub(super) pictures: Vec<Picture>,
    pub(super) watch: BTreeSet<String>,
    #[serde(skip)]
    pub(super) control: Option<Control>,
}

/// The first places of [`lab::script::Map::Globe`].
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
pub(super) enum Region {
    Virginia,
    Ireland,
    Tokyo,
    Oregon,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Picture {
    Board,
    Logs,
    Heard,
    Promises,
    Clocks,
    Members,
    Clients,
    Writes,
    Account,
    Ranges,
    Regions,
    Revisions,
    Latencies,
    Keys,
    History,
    File,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Activity {
    Adversary,
    Failures,
    Placement,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Caption {
    pub(super) button: Option<String>,
    pub(super) ask: Option<Question>,
    pub(super) text: String,
    #[serde(default)]
    pub(super) show: Vec<Panel>,
    pub(super) activity: Option<Activity>,
    #[serde(skip_deserializing)]
    pub(super) terms: BTreeMap<String, String>,
}

impl Caption {
    pub(super) fn check(&self) -> Result<(), String> {
        if self.show.is_empty() == self.activity.is_none() {
            return Err("it needs either `show` or `activity`".to_owned());
        }
        if let Some(ask) = &self.ask {
            if ask.answers.len() < 2 || !ask.answers.contains(&ask.correct) {
                return Err(
                    "a question needs two or more answers, and `correct` must be one of them"
                        .to_owned(),
                );
            }
            at_most("answers", ask.answers.len(), ANSWERS_MAX)?;
        }
        at_most("runs in `show`", self.show.len(), PANELS_MAX)?;
        let mut patterns =
            self.show.iter().flat_map(|panel| panel.until.iter().chain(&panel.skip_to));
        patterns.try_for_each(|pattern| {
            at_most("bytes in a pattern", pattern.len(), PATTERN_BYTES_MAX)
        })?;
        self.show.iter().try_for_each(|panel| check_claims(&panel.claims))
    }
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Question {
    pub(super) question: String,
    pub(super) answers: Vec<String>,
    correct: String,
    #[serde(skip_deserializing)]
    pub(super) terms: BTreeMap<String, String>,
}

/// The part of a run that plays before a caption appears.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Panel {
    #[serde(default = "main_run")]
    pub(super) run: String,
    pub(super) skip_to: Option<String>,
    pub(super) until: Option<String>,
    #[serde(default)]
    pub(super) claims: Vec<String>,
    #[serde(skip_deserializing)]
    pub(super) start: Moment,
    #[serde(skip_deserializing)]
    pub(super) stop: Moment,
}

fn main_run() -> String {
    "main".to_owned()
}
