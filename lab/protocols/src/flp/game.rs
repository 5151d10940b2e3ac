//! Lets a person be the adversary of Paxos, and choose the next step.
//!
//! n0 proposes v0, and n2 proposes v1. A message of a process to itself arrives at once, so that few choices remain.

use serde::Serialize;

use super::attack::show;
use super::{Configuration, Step, Subject, witnesses};
use crate::facade::{RunError, Subject as _, TypedSubject};
use crate::process::NodeId;
use crate::protocol::{Protocol, Setup};
use crate::protocols::paxos::{Paxos, Value};
use crate::trace::Trace;

/// The maximum number of moves in a game.
const MOVES_MAX: usize = 500;
/// Timers expire only while fewer messages are in transit. Otherwise the player would never have to deliver one.
const BACKLOG_MAX: usize = 8;

/// The state of a game.
#[derive(Debug, Serialize)]
pub struct Position {
    /// The steps so far.
    pub trace: Trace,
    /// What the player can do next. It is empty if a process has decided.
    pub moves: Vec<Move>,
}

/// A step that the player can choose.
#[derive(Debug, Serialize)]
pub struct Move {
    /// The step.
    pub step: Step,
    /// The message that it delivers, if any.
    pub message: Option<String>,
    /// Whether a search has shown that both decisions are still possible afterwards.
    pub is_bivalent: bool,
}

/// Returns the position after these moves.
///
/// # Errors
/// If a move is impossible, or there are more than 500.
pub fn play(moves: &[Step]) -> Result<Position, RunError> {
    if moves.len() > MOVES_MAX {
        return Err(RunError::TooMuch("moves"));
    }
    let paxos =
        Paxos::new(&TypedSubject::<Paxos>::new().setup(&Setup { n: 3, ..Setup::default() })?);
    let inputs = [Some(0), None, Some(1)].map(|bit| paxos.request("write", &[bit?]));
    let initial = Configuration::initial(&paxos, &inputs);
    let mut now = initial.clone();
    let mut steps: Vec<Step> =
        NodeId::all(3).flat_map(|node| advance(&mut now, Step::Begin { node })).collect();
    for &step in moves {
        if !choices(&now).iter().any(|(choice, _)| *choice == step) {
            return Err(RunError::InvalidScript("a move is impossible"));
        }
        steps.extend(advance(&mut now, step));
    }
    let judge = |(step, message)| {
        let mut next = now.clone();
        advance(&mut next, step);
        Move { step, message, is_bivalent: witnesses(&next, &|value: &Value| value.0).is_some() }
    };
    Ok(Position {
        trace: show(&paxos, initial, &steps),
        moves: choices(&now).into_iter().map(judge).collect(),
    })
}

/// Executes a step, and delivers the messages of its process to itself. Returns all of these steps.
fn advance<P: Subject>(now: &mut Configuration<P>, step: Step) -> Vec<Step> {
    let (mut next, mut steps) = (Some(step), Vec::new());
    while let Some(step) = next.filter(|&step| now.apply(step)) {
        steps.push(step);
        next = now
            .inbox(step.node())
            .find(|step| matches!(step, Step::Deliver { from, to, .. } if from == to));
    }
    steps
}

fn choices<P: Subject>(now: &Configuration<P>) -> Vec<(Step, Option<String>)> {
    let all = NodeId::all(now.len()).filter(|_| now.decided().is_empty());
    let messages = all.clone().flat_map(|from| {
        let sent = now.sent_by(from, 0).into_iter();
        sent.map(move |(to, nth, message)| {
            (Step::Deliver { to, from, nth }, Some(message.to_string()))
        })
    });
    let timers =
        all.filter(|_| now.undelivered() < BACKLOG_MAX).filter_map(|node| now.timers(node).next());
    messages.chain(timers.map(|step| (step, None))).collect()
}
