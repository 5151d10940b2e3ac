//! How far the [tour](super::tour) has come, and its text for the screen and for a pipe.

use std::time::Duration;

use tokio::time::Instant;

use super::view::{Line, LineKind};

const TITLES: [&str; 3] = ["1. Many keyspaces", "2. A failure", "3. A deletion that is undone"];
/// The lines of the complete tour. The screen reserves them, so that the lines below do not move.
const HEIGHT: usize = 11;
/// The screen shows an error that has lasted this long. Shorter ones are normal during a start or an election.
const OBSTACLE_SHOWN_AFTER: Duration = Duration::from_secs(10);
const FAILED: &str = "FAILED: this result is wrong, unless you have changed these keys";

/// The state of the tour.
#[derive(Debug, Clone, Default)]
pub(crate) struct Progress {
    /// What each chapter has observed.
    facts: [Vec<String>; TITLES.len()],
    /// For each chapter that has ended, whether it has observed what Quorate promises.
    outcomes: Vec<bool>,
    /// What the tour does now. Empty during a pause.
    pub(crate) activity: String,
    pub(crate) obstacle: Option<Obstacle>,
}

/// Why the tour retries its present call.
#[derive(Debug, Clone)]
pub(crate) struct Obstacle {
    pub(crate) since: Instant,
    pub(crate) error: String,
}

impl Progress {
    /// Adds the result of the activity to the present chapter.
    pub(crate) fn add_fact(&mut self, fact: String) {
        self.facts[self.outcomes.len()].push(fact);
        self.activity.clear();
    }

    pub(crate) fn end_chapter(&mut self, holds: bool) {
        if !holds {
            self.add_fact(FAILED.into());
        }
        self.outcomes.push(holds);
    }

    /// The title of the first chapter with a wrong result.
    pub(crate) fn failed_chapter(&self) -> Option<&'static str> {
        self.outcomes.iter().position(|holds| !holds).map(|index| TITLES[index])
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.outcomes.len() == TITLES.len()
    }

    /// The error that has stopped the tour for at least this time.
    pub(crate) fn stuck_for(&self, time: Duration, now: Instant) -> Option<&str> {
        let obstacle = self.obstacle.as_ref()?;
        (now - obstacle.since >= time).then_some(&obstacle.error)
    }

    /// The lines for a pipe. A later state only appends to them.
    pub(crate) fn transcript(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (title, facts) in TITLES.iter().zip(&self.facts).take(self.outcomes.len() + 1) {
            lines.push((*title).to_owned());
            lines.extend(facts.iter().map(|fact| format!("   {fact}")));
        }
        lines
    }

    /// The lines for the screen, which also name the chapters that are still to come.
    pub(crate) fn lines(&self, now: Instant) -> Vec<Line> {
        let mut lines = Vec::new();
        for (index, (title, facts)) in TITLES.iter().zip(&self.facts).enumerate() {
            let is_present = index == self.outcomes.len();
            let (kind, mark) = match self.outcomes.get(index) {
                Some(true) => (LineKind::Good, '✓'),
                Some(false) => (LineKind::Problem, '✗'),
                None if is_present => (LineKind::Title, '>'),
                None => (LineKind::Dimmed, ' '),
            };
            lines.push((kind, format!(" {mark} {title}")));
            lines.extend(facts.iter().map(|fact| (LineKind::Plain, format!("      {fact}"))));
            if !is_present {
                continue;
            }
            if let Some(error) = self.stuck_for(OBSTACLE_SHOWN_AFTER, now) {
                lines.push((LineKind::Problem, format!("      Waiting: {error}")));
            } else if !self.activity.is_empty() {
                lines.push((LineKind::Dimmed, format!("      {} ...", self.activity)));
            }
        }
        lines.resize(lines.len().max(HEIGHT), (LineKind::Plain, String::new()));
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_transcript_only_grows_and_names_a_wrong_result() {
        let mut progress = Progress::default();
        for holds in [true, false, true] {
            assert!(!progress.has_ended());
            let before = progress.transcript();
            progress.add_fact("seen".into());
            progress.end_chapter(holds);
            assert!(progress.transcript().starts_with(&before));
        }
        assert!(progress.has_ended());
        assert_eq!(progress.failed_chapter(), Some(TITLES[1]));
        let failed = format!("   {FAILED}");
        let expected = [TITLES[0], "   seen", TITLES[1], "   seen", &failed, TITLES[2], "   seen"];
        assert_eq!(progress.transcript(), expected);
        assert_eq!(
            progress.lines(Instant::now())[2],
            (LineKind::Problem, " ✗ 2. A failure".into())
        );
    }

    #[test]
    fn a_lasting_error_replaces_the_activity() {
        let since = Instant::now();
        let progress = Progress {
            activity: "Writing".into(),
            obstacle: Some(Obstacle { since, error: "no leader".into() }),
            ..Progress::default()
        };
        assert_eq!(progress.lines(since)[1].1.trim(), "Writing ...");
        assert_eq!(progress.lines(since + OBSTACLE_SHOWN_AFTER)[1].1.trim(), "Waiting: no leader");
    }
}
