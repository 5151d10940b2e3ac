//! The free play at the end of a lesson: where it begins, which requests the reader can send, and the solution of its task.
//!
//! A board is a run of the lesson without its faults and requests. The page appends the reader's acts to the script, and
//! executes it again with the method `play` of the API.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

use lab::facade::{Detail, Run};
use lab::protocol::{About, Traitors};
use lab::registry;
use lab::script::{Act, Action, End, Script, When};
use serde::{Deserialize, Serialize};

use super::facts::{Moment, ms};
use super::file::{Caption, at_most};
use super::no_run;
use super::runs::{self, ACTS_MAX, EVENTS_MAX, Recorded};
use super::task::{DeadEnd, Task, TaskResult};

const BOARDS_MAX: usize = 4;
const DEFAULT_TEXT: &str = "Your turn. What does it take to stop these servers?";
/// A solution must have its effect within this time after its last move.
const EFFECT_US_MAX: u64 = 1_000_000;

/// The table `[play]` of a lesson's file.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct PlayFile {
    text: Option<String>,
    boards: Vec<BoardFile>,
    goal: Vec<Vec<String>>,
    dead_ends: Vec<DeadEnd>,
    solution: Vec<String>,
    explanation: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct BoardFile {
    run: String,
    label: Option<String>,
    /// Replaces the solution of the table `[play]`.
    solution: Option<Vec<String>>,
    /// Why no moves solve the task on this board.
    impossible: Option<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct FreePlay {
    text: String,
    /// Why the solution works.
    explanation: String,
    pub(super) boards: Vec<Board>,
}

#[derive(Debug, Serialize)]
pub(super) struct Board {
    /// The run of the lesson, which has the pictures.
    pub(super) name: String,
    label: String,
    pub(super) run: Run,
    pub(super) start_us: u64,
    pub(super) requests: Vec<RequestButton>,
    has_traitors: bool,
    /// Whether the protocol tolerates timers that expire early.
    has_timeouts: bool,
    pub(super) task: Option<Task>,
    pub(super) impossible: Option<String>,
    pub(super) solution: Option<Solution>,
}

/// Moves that solve a task. If the task is impossible on their board, they show how the protocol withstands them.
#[derive(Debug, Serialize)]
pub(super) struct Solution {
    pub(super) moves: Vec<Move>,
    /// The moment at which the task is solved, or else the last event with an effect.
    end: Moment,
}

#[derive(Debug, Serialize)]
pub(super) struct Move {
    pub(super) act: Act,
    /// The number of events before it.
    k: usize,
}

#[derive(Debug, Serialize)]
pub(super) struct RequestButton {
    label: &'static str,
    pub(super) op: &'static str,
    /// Consecutive requests use these arguments in turn. `None` if the operation has no argument.
    pub(super) values: Option<RangeInclusive<u64>>,
}

impl PlayFile {
    fn solution_for(&self, board: &str) -> &[String] {
        let board = self.boards.iter().find(|one| one.run == board);
        board.and_then(|board| board.solution.as_ref()).unwrap_or(&self.solution)
    }

    /// Executes the board of a run with the moves of its solution, even if they do not solve the task.
    pub(super) fn run_solution(&self, name: &str, recorded: &Recorded) -> Result<Recorded, String> {
        let board =
            Board::of(&BoardFile { run: name.to_owned(), ..BoardFile::default() }, recorded)?;
        board.execute(&board.parse(self.solution_for(name))?)
    }
}

impl FreePlay {
    /// Without boards in the file, the reader gets the first run that the captions show and the lab can execute. Returns
    /// `None` if there is no such run, and the file asks for nothing.
    pub(super) fn of(
        mut file: PlayFile,
        runs: &BTreeMap<String, Recorded>,
        captions: &[Caption],
    ) -> Result<Option<Self>, String> {
        at_most("boards", file.boards.len(), BOARDS_MAX)?;
        if file.boards.is_empty() {
            let mut panels = captions.iter().flat_map(|caption| &caption.show);
            match panels.find(|panel| runs[&panel.run].run.is_some()) {
                Some(panel) => {
                    file.boards.push(BoardFile { run: panel.run.clone(), ..BoardFile::default() })
                }
                None if file.text.is_none() && file.goal.is_empty() => return Ok(None),
                None => return Err("it needs `boards`, because a recording cannot change".into()),
            }
        }
        let mut boards = Vec::new();
        for one in &file.boards {
            let mut board =
                Board::of(one, runs.get(&one.run).ok_or_else(|| no_run(&one.run, runs))?)?;
            board.add_task(&file).map_err(|error| format!("board {}: {error}", one.run))?;
            boards.push(board);
        }
        let text = file.text.unwrap_or_else(|| DEFAULT_TEXT.to_owned());
        Ok(Some(Self { text, explanation: file.explanation, boards }))
    }
}

impl fmt::Display for FreePlay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Board { name, solution, impossible, .. } in &self.boards {
            match (solution, impossible) {
                (None, _) => {}
                (Some(_), Some(_)) => {
                    writeln!(f, "On the board {name}, the solution fails, as it should.")?
                }
                (Some(Solution { end, .. }), None) => {
                    writeln!(
                        f,
                        "On the board {name}, the solution reaches the goal at {}.",
                        ms(end.us)
                    )?;
                }
            }
        }
        Ok(())
    }
}

impl Board {
    fn of(file: &BoardFile, recorded: &Recorded) -> Result<Self, String> {
        let name = file.run.clone();
        let Some(mut run) = recorded.run.clone() else {
            return Err(format!("the run {name:?} is a recording, which cannot change"));
        };
        let about = registry::find(&run.protocol).map_err(|error| error.to_string())?.about();
        // A lesson may continue after a broken promise, but the reader must learn of it.
        run.setup.watched = about.promises().map(str::to_owned).collect();
        let start_us = keep_preparation(&mut run.script);
        Ok(Self {
            label: file.label.clone().unwrap_or_else(|| name.clone()),
            name,
            run,
            start_us,
            requests: request_buttons(about),
            has_traitors: about.fault_model.traitors != Traitors::None,
            has_timeouts: about.fault_model.early_timers,
            task: None,
            impossible: file.impossible.clone(),
            solution: None,
        })
    }

    /// Adds the task of the file, if it has one, and checks the solution.
    fn add_task(&mut self, file: &PlayFile) -> Result<(), String> {
        let solution = file.solution_for(&self.name);
        let is_free =
            file.goal.is_empty() && file.dead_ends.is_empty() && self.impossible.is_none();
        if is_free && solution.is_empty() {
            return Ok(());
        }
        if file.goal.is_empty() || solution.is_empty() || file.text.is_none() {
            return Err("a task needs `text`, `goal` and `solution`".to_owned());
        }
        let task = Task {
            goal: file.goal.clone(),
            dead_ends: file.dead_ends.clone(),
            start_us: self.start_us,
        };
        task.check()?;
        if task.judge(&self.execute(&[])?).is_some_and(|result| result.dead_end.is_none()) {
            return Err("the run reaches the goal without any move".to_owned());
        }
        let acts = self.parse(solution)?;
        let run = self.execute(&acts)?;
        let events = &run.trace.events;
        let hint =
            format!("To see what happens: quorate-lab lesson FILE --events solution:{}", self.name);
        let k = match (task.judge(&run), self.impossible.is_some()) {
            (Some(TaskResult { k, dead_end: None }), false) => k,
            (Some(TaskResult { dead_end: None, .. }), true) => {
                return Err(format!("it is called impossible, but the solution works. {hint}"));
            }
            (Some(TaskResult { dead_end: Some(text), .. }), false) => {
                return Err(format!("the solution reaches the dead end {text:?}. {hint}"));
            }
            (None, false) => return Err(format!("the solution does not reach the goal. {hint}")),
            (_, true) => events.iter().rposition(|event| !event.idle).map_or(0, |last| last + 1),
        };
        let places = (0..events.len())
            .filter(|&k| events[k].sort == "act" && events[k].at_us > self.start_us);
        let moves = places.zip(acts).map(|(k, act)| Move { act, k }).collect();
        self.solution = Some(Solution { moves, end: Moment { k, us: events[k - 1].at_us } });
        self.task = Some(task);
        Ok(())
    }

    /// Parses the acts of a solution. The reader must be able to make each of them.
    fn parse(&self, solution: &[String]) -> Result<Vec<Act>, String> {
        at_most("acts in the solution", solution.len(), ACTS_MAX)?;
        let mut acts = Vec::new();
        let mut earliest_us = self.start_us + 1;
        for text in solution {
            let act = runs::act(text, &self.run.script.network);
            match act {
                Some(Act { when: When::Us(us), ref what })
                    if self.offers(what) && us >= earliest_us =>
                {
                    earliest_us = us
                }
                _ => {
                    return Err(format!(
                        "the solution's act {text:?} is not a move of the reader, or is too early: acts are in order, and after {}",
                        ms(self.start_us)
                    ));
                }
            }
            if let Some(act) = act {
                acts.push(act);
            }
        }
        Ok(acts)
    }

    /// Whether the page has buttons for an action. It cuts a link only in both directions.
    pub(super) fn offers(&self, action: &Action) -> bool {
        match action {
            Action::Client { op, .. } => self.requests.iter().any(|button| button.op == op),
            Action::Traitor { .. } => self.has_traitors,
            Action::Expire(_) => self.has_timeouts && !self.has_traitors,
            Action::Split(_) | Action::Join(_) | Action::Heal => true,
            Action::Crash(_) | Action::Restart(_) | Action::Pause(_) | Action::Resume(_) => true,
            _ => false,
        }
    }

    /// Executes the board with these moves, which have ascending times.
    pub(super) fn execute(&self, moves: &[Act]) -> Result<Recorded, String> {
        let mut run = self.run.clone();
        run.script.acts.extend_from_slice(moves);
        let last_us = match moves.last() {
            Some(Act { when: When::Us(us), .. }) => *us,
            _ => self.start_us,
        };
        run.script.end = End { events: EVENTS_MAX, at_us: last_us + EFFECT_US_MAX };
        let subject = registry::find(&run.protocol).map_err(|error| error.to_string())?;
        let outcome = subject.run(&run, Detail::Trace).map_err(|error| error.to_string())?;
        Ok(Recorded::of_outcome(outcome))
    }
}

/// Keeps only the acts that choose the first leader and set clocks and delays. Returns the time of the first other act, or 0.
fn keep_preparation(script: &mut Script) -> u64 {
    let prepares = |what: &Action| {
        matches!(what, Action::Expire(_) | Action::Clock { .. } | Action::Network(_))
    };
    let others = script.acts.iter().filter_map(|act| match act.when {
        When::Us(us) if !prepares(&act.what) => Some(us),
        _ => None,
    });
    let start_us = others.min().unwrap_or(0);
    script
        .acts
        .retain(|act| prepares(&act.what) && matches!(act.when, When::Us(us) if us <= start_us));
    start_us
}

fn request_buttons(about: &About) -> Vec<RequestButton> {
    let mut buttons = Vec::new();
    for operation in about.operations {
        let choices: &[_] = match (operation.name, operation.args) {
            // The page replaces these arguments by keys of the selected range.
            ("split", ["key"]) => &[("Split", Some(0..=0))],
            ("move", ["key"]) => &[("Move here", Some(0..=0))],
            ("join", []) => &[("Add a server", None)],
            ("write", _) if about.name == "lock" => &[("Add 1", Some(1..=1))],
            ("write", ["bit"]) => &[("Vote 0", Some(0..=0)), ("Vote 1", Some(1..=1))],
            ("write", _) => &[("Write", Some(1..=999))],
            ("read", []) => &[("Read", None)],
            ("order", _) => &[("Attack", Some(1..=1)), ("Retreat", Some(0..=0))],
            ("withdraw", _) => &[("Withdraw 10", Some(10..=10)), ("Withdraw 80", Some(80..=80))],
            // The page with all controls offers the others, such as changes of the members.
            _ => &[],
        };
        for (label, values) in choices {
            buttons.push(RequestButton { label, op: operation.name, values: values.clone() });
        }
    }
    buttons
}

#[cfg(test)]
mod tests {
    use lab::process::NodeId;
    use lab::script::Network;

    use super::*;
    use crate::lesson::Lesson;

    const LESSON: &str = r#"
        title = "A crash"
        summary = "It happens."
        known = ["term"]
        runs.main = { protocol = "raft", end_ms = 50, acts = ["1 timeout n0", "20 crash n0", "30 timeout n1"] }
        runs.whole = { protocol = "store" }
        captions = [
          { text = "One.", show = [{ run = "whole" }] },
          { text = "Two.", show = [{ until = "10 ms" }] },
          { text = "Three.", show = [{ until = "40 ms" }] },
        ]
    "#;

    #[test]
    fn the_reader_begins_before_the_first_fault_of_the_first_run_that_can_change() {
        let board = &Lesson::record(LESSON).unwrap().play.unwrap().boards[0];
        assert_eq!(board.name, "main");
        assert_eq!(board.start_us, 20_000);
        assert_eq!(board.run.script.acts, [Act::at_ms(1, Action::Expire(NodeId(0)))]);
    }

    #[test]
    fn an_invalid_board_is_named() {
        for (boards, error) in [
            ("{ run = 'other' }", "play: there is no run \"other\""),
            ("{ run = 'whole' }", "play: the run \"whole\" is a recording"),
            (&"{ run = 'main' },".repeat(5), "more than 4 boards"),
        ] {
            let text = format!("{LESSON}play.boards = [{boards}]");
            let found = Lesson::record(&text).map(drop).unwrap_err();
            assert!(found.contains(error), "{found}");
        }
    }

    #[test]
    fn every_protocol_accepts_the_requests_of_its_buttons() {
        for subject in registry::PROTOCOLS {
            let name = subject.about().name;
            let mut acts = Vec::new();
            for RequestButton { op, values, .. } in request_buttons(subject.about()) {
                let args = values.iter().map(|values| *values.end()).collect();
                acts.push(Act::at_ms(1, Action::Client { node: NodeId(0), op: op.into(), args }));
            }
            assert!(!acts.is_empty(), "{name} has no button");
            let end = End { events: 50, at_us: 2_000 };
            let script = Script { network: Network::lockstep(), acts, end, calm_from_us: None };
            subject.run(&Run::by_hand(name, 0, script), Detail::Trace).expect(name);
        }
    }
}
