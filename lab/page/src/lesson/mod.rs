//! Lessons: a few captions, each tied to an event of a run.
//!
//! [`Lesson::record`] reads the file of a lesson, executes its runs, finds the event of each caption, and checks what the
//! caption claims. The result contains everything that the page needs, so any file server can deliver it. `docs/lessons.md`
//! describes the format.
//!
//! A lesson that is false or cannot be played is an error. One that only breaks a rule of our style has [`Lesson::warnings`].
//!
//! ```text
//!   file          the format, and its limits
//!   runs          executes the runs of a file
//!   facts         what has happened, as lines that patterns match
//!   control       runs that differ from another one only in a cause
//!   terms         where each term is explained
//!   activities    the results of all choices that a reader can make
//!   play          the boards of the free play, and their solutions
//!   task          when the reader has solved the task of a free play
//!   library       the lessons in the binary
//! ```

mod activities;
mod control;
mod facts;
mod file;
pub(crate) mod library;
mod play;
mod runs;
mod task;
mod terms;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;

use lab::facade::Outcome;
use serde::Serialize;

use self::facts::Moment;
pub use self::file::FILE_BYTES_MAX;
use self::file::{CAPTIONS_MAX, Caption, File, Panel};
use self::play::FreePlay;
use self::runs::Recorded;
pub(crate) use self::task::{Task, TaskResult};
use self::terms::Vocabulary;

/// A lesson is easier to follow with this many captions.
const CAPTIONS_ADVISED: std::ops::RangeInclusive<usize> = 3..=16;
const ANSWERS_ADVISED_MAX: usize = 4;

/// A lesson with the recordings of its runs. The page plays its JSON form.
#[derive(Debug, Serialize)]
pub struct Lesson {
    pub(crate) title: String,
    summary: String,
    /// The real systems that use the idea.
    systems: String,
    sources: Vec<String>,
    /// The meaning of each term, also of those from earlier lessons.
    glossary: BTreeMap<String, String>,
    runs: BTreeMap<String, Recorded>,
    captions: Vec<Caption>,
    /// For each activity, the result of each choice.
    results: BTreeMap<file::Activity, BTreeMap<String, activities::Write>>,
    play: Option<FreePlay>,
    warnings: Vec<String>,
}

impl Lesson {
    /// Records the lesson that this TOML text describes.
    ///
    /// # Errors
    /// A sentence for the author, if the text is invalid, an event does not happen, a claim is false, a control does not
    /// support its effect, or a solution does not solve its task.
    pub fn record(text: &str) -> Result<Self, String> {
        let File {
            title, summary, systems, sources, known, terms, runs, mut captions, play, ..
        } = File::parse(text)?;
        file::at_most("captions", captions.len(), CAPTIONS_MAX)?;
        let mut warnings = Vec::new();
        if !CAPTIONS_ADVISED.contains(&captions.len()) {
            let (min, max) = CAPTIONS_ADVISED.into_inner();
            let count = captions.len();
            warnings.push(format!(
                "a lesson should have {min} to {max} captions, but this one has {count}"
            ));
        }
        if captions.first().is_none_or(|first| first.show.is_empty()) {
            return Err("the first caption needs `show`".to_owned());
        }
        let execute = |(name, run): (String, file::RunFile)| match Recorded::of(run) {
            Ok(recorded) => Ok((name, recorded)),
            Err(error) => Err(format!("run {name}: {error}")),
        };
        let runs = runs.into_iter().map(execute).collect::<Result<BTreeMap<_, _>, _>>()?;
        let (mut reached, mut results) = (BTreeMap::new(), BTreeMap::new());
        for (number, caption) in (1..).zip(&mut captions) {
            let numbered = |text| format!("caption {number}: {text}");
            let found = resolve_caption(caption, &runs, &mut reached).map_err(numbered)?;
            warnings.extend(found.into_iter().map(numbered));
            if let Some(activity) = caption.activity {
                results.insert(activity, activities::results(activity)?);
            }
        }
        for (name, run) in &runs {
            if let Some(control) = &run.control {
                control
                    .check(name, &runs, &reached, &mut warnings)
                    .map_err(|error| format!("control {name}: {error}"))?;
            }
        }
        let play =
            FreePlay::of(play, &runs, &captions).map_err(|error| format!("play: {error}"))?;
        let meanings = library::terms().into_iter().chain(terms).collect();
        let vocabulary = Vocabulary::new(meanings, &known, &mut warnings);
        let glossary = BTreeMap::new();
        let mut lesson = Self {
            title,
            summary,
            systems,
            sources,
            glossary,
            runs,
            captions,
            results,
            play,
            warnings,
        };
        explain(&mut lesson, vocabulary);
        Ok(lesson)
    }

    /// The rules of our style that the lesson breaks, as sentences for its author. The lessons in the binary break none.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Leaves out the adversary and the free play, which must execute new runs.
    pub(crate) fn without_game(mut self) -> Self {
        self.captions.retain(|caption| caption.activity != Some(file::Activity::Adversary));
        self.play = None;
        self
    }

    /// The lines that `until` and `claims` can match in a run, each after its time. `solution:RUN` names the board of a
    /// run with the moves of its solution.
    ///
    /// # Errors
    /// A sentence for the author, if the text or the run is invalid.
    pub fn events(text: &str, run: &str) -> Result<Vec<String>, String> {
        let File { mut runs, play, .. } = File::parse(text)?;
        let board = run.strip_prefix("solution:");
        let name = board.unwrap_or(run);
        let mut recorded = Recorded::of(runs.remove(name).ok_or_else(|| no_run(name, &runs))?)?;
        if board.is_some() {
            recorded = play.run_solution(name, &recorded)?;
        }
        Ok(facts::listing(&recorded))
    }
}

/// Finds the end of a task in a run of the reader.
pub(crate) fn judge(task: &Task, outcome: Outcome) -> Option<TaskResult> {
    task.judge(&Recorded::of_outcome(outcome))
}

fn no_run<T>(name: &str, runs: &BTreeMap<String, T>) -> String {
    format!("there is no run {name:?}; the file has {:?}", runs.keys())
}

/// Finds the part of its run that a panel plays, and checks its claims. Each run continues where it has stopped before.
fn resolve(
    panel: &mut Panel,
    runs: &BTreeMap<String, Recorded>,
    reached: &mut BTreeMap<String, Moment>,
) -> Result<(), String> {
    let run = runs.get(&panel.run).ok_or_else(|| no_run(&panel.run, runs))?;
    let at = reached.entry(panel.run.clone()).or_default();
    let hint = |error| {
        format!("{error}. To see what happens: quorate-lab lesson FILE --events {}", panel.run)
    };
    let find = |after, text: &Option<String>| {
        text.as_ref().map_or(Ok(after), |text| facts::find(run, after, text).map_err(hint))
    };
    panel.start = find(*at, &panel.skip_to)?;
    panel.stop = find(panel.start, &panel.until)?;
    *at = panel.stop;
    facts::check(run, panel.start, panel.stop, &panel.claims).map_err(hint)
}

/// Resolves the panels of a caption, and returns its warnings.
fn resolve_caption(
    caption: &mut Caption,
    runs: &BTreeMap<String, Recorded>,
    reached: &mut BTreeMap<String, Moment>,
) -> Result<Vec<String>, String> {
    caption.check()?;
    let mut warnings = Vec::new();
    if caption.ask.as_ref().is_some_and(|ask| ask.answers.len() > ANSWERS_ADVISED_MAX) {
        warnings.push(format!("its question has more than {ANSWERS_ADVISED_MAX} answers"));
    }
    let names_cut = terms::uses(&caption.text.to_lowercase(), "cut");
    for panel in &mut caption.show {
        let seen = reached.get(&panel.run).copied().unwrap_or_default();
        resolve(panel, runs, reached)?;
        // A reader must not wonder why a link is drawn as cut.
        if !names_cut && facts::shows_new_cut(&runs[&panel.run], seen, panel.start, panel.stop) {
            warnings.push(format!(
                "a link is cut in {}, so the text needs the word \"cut\"",
                panel.run
            ));
        }
    }
    Ok(warnings)
}

/// Explains each term in the first caption that has it on its screen.
fn explain(lesson: &mut Lesson, mut vocabulary: Vocabulary) {
    let Lesson { title, summary, runs, captions, warnings, .. } = lesson;
    for at in 0..captions.len() {
        // The button of the next caption appears below this one.
        let next = captions
            .get(at + 1)
            .map_or(summary.clone(), |next| next.button.clone().unwrap_or_default());
        let caption = &mut captions[at];
        let drawn: Vec<_> =
            caption.show.iter().flat_map(|panel| runs[&panel.run].labels(panel.stop.k)).collect();
        if let Some(warning) =
            vocabulary.explain(caption, &format!("{title} {next} {}", drawn.join(" ")))
        {
            warnings.push(format!("caption {}: {warning}", at + 1));
        }
    }
    lesson.glossary = vocabulary.into_glossary();
}

impl fmt::Display for Lesson {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.title)?;
        for (number, caption) in (1..).zip(&self.captions) {
            writeln!(f, "{number}. {}", caption.text)?;
            for Panel { run, stop, claims, .. } in &caption.show {
                writeln!(
                    f,
                    "   {run} stops at {}, after event {}. True claims: {}",
                    facts::ms(stop.us),
                    stop.k,
                    claims.len()
                )?;
            }
        }
        for (name, run) in &self.runs {
            if let Some(control) = &run.control {
                writeln!(f, "The control {name} is {} {}.", control.of, control.difference)?;
            }
        }
        if let Some(play) = &self.play {
            play.fmt(f)?;
        }
        writeln!(f, "{}", self.summary)
    }
}
