//! The task of a free play: finds the event at which a run has solved it, or has made it impossible.
//!
//! A *condition* is a list of claims that are true together: about the lines of one event, and the states after it. A goal is
//! a list of conditions that must become true in their order. The same function judges the reader's moves and the author's solution.

use std::collections::BTreeSet;

use lab::process::NodeId;
use lab::trace::{NodeFrame, Status};
use serde::{Deserialize, Serialize};

use super::facts;
use super::file::{at_most, check_claims};
use super::runs::Recorded;

const CONDITIONS_MAX: usize = 8;

/// What the page sends with each run of a board.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Task {
    pub(super) goal: Vec<Vec<String>>,
    pub(super) dead_ends: Vec<DeadEnd>,
    /// Earlier events prepare the board, and do not count.
    pub(super) start_us: u64,
}

/// A condition after which the task cannot be solved.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DeadEnd {
    when: Vec<String>,
    /// The reason, for the reader.
    text: String,
}

/// The end of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct TaskResult {
    /// The number of events after which it is known.
    pub(super) k: usize,
    /// Why the task has become impossible. `None` if it is solved.
    pub(super) dead_end: Option<String>,
}

impl Task {
    /// Checks the limits.
    pub(crate) fn check(&self) -> Result<(), String> {
        at_most("conditions in `goal`", self.goal.len(), CONDITIONS_MAX)?;
        at_most("dead ends", self.dead_ends.len(), CONDITIONS_MAX)?;
        let mut conditions = self.goal.iter().chain(self.dead_ends.iter().map(|one| &one.when));
        if self.goal.is_empty() || conditions.clone().any(Vec::is_empty) {
            return Err("a goal needs a condition, and each condition needs a claim".to_owned());
        }
        conditions.try_for_each(|claims| check_claims(claims))
    }

    /// Returns `None` if the task is still open at the end of the run. If one event does both, it solves the task.
    pub(super) fn judge(&self, run: &Recorded) -> Option<TaskResult> {
        let mut servers = Servers::new(run.trace.nodes);
        let mut rest = &self.goal[..];
        for (place, event) in run.trace.events.iter().enumerate() {
            servers.update(event);
            if event.at_us < self.start_us || place < run.trace.nodes {
                continue;
            }
            let mut lines: Vec<String> = facts::lines(run, place).collect();
            lines.extend_from_slice(&servers.lines);
            let holds =
                |claims: &[String]| claims.iter().all(|claim| facts::is_true(claim, &lines));
            if holds(rest.first()?) {
                rest = &rest[1..];
            }
            let k = place + 1;
            if rest.is_empty() {
                return Some(TaskResult { k, dead_end: None });
            }
            if let Some(dead_end) = self.dead_ends.iter().find(|one| holds(&one.when)) {
                return Some(TaskResult { k, dead_end: Some(dead_end.text.clone()) });
            }
        }
        None
    }
}

/// The states of all servers, as lines.
struct Servers<'a> {
    frames: Vec<Option<(&'a NodeFrame, String)>>,
    cut: BTreeSet<(NodeId, NodeId)>,
    lines: Vec<String>,
}

impl<'a> Servers<'a> {
    fn new(count: usize) -> Self {
        Self { frames: vec![None; count], cut: BTreeSet::new(), lines: Vec::new() }
    }

    fn update(&mut self, event: &'a lab::trace::Event) {
        if event.now.is_none() && event.cut.is_none() {
            return;
        }
        if let Some(node) = event.node
            && event.now.is_some()
        {
            self.frames[node.0] = event.now.as_ref().zip(facts::state(event));
        }
        if let Some(cut) = &event.cut {
            self.cut = cut.iter().copied().collect();
        }
        self.lines.clear();
        for (node, known) in NodeId::all(self.frames.len()).zip(&self.frames) {
            let Some((frame, line)) = known else { continue };
            self.lines.push(line.clone());
            let mut others = NodeId::all(self.frames.len()).filter(|&other| other != node);
            if frame.status != Status::Up || others.all(|other| self.cut.contains(&(node, other))) {
                self.lines.push(format!("{node} is unavailable"));
            }
            if frame.traitor {
                self.lines.push(format!("{node} is a traitor"));
            }
        }
    }
}
