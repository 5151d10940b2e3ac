//! Prints a run as text.
//!
//! ```text
//!    12.345 ms  n2  from n1: Prepare 3.1   [writes]
//!                   -> n1  Promise 3.1
//!                   now: acceptor, promised 3.1
//!                   BREAKS keeps-promises (internal rule): n2 promises 3.1 though ...
//! ```
//!
//! `[writes]` means that the process wrote to its disk. The messages of a traitor are marked: `-> n1  [a lie] Promise
//! 3.1 (correct: 4.2)` if it changed the message, and `[repeated]` if it sent a correct message again.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use crate::engine::LossReason;
use crate::facade::Outcome;
use crate::process::NodeId;
use crate::protocol::{Broken, BrokenAt, RuleKind};
use crate::trace::{Event, Status, Trace};

/// The width of the text in columns. Only a single longer word exceeds it.
pub const COLUMNS: usize = 80;
/// The indentation of the lines that belong to an event.
const MARGIN: &str = "                   ";
/// The indentation of continued lines.
const FURTHER: usize = MARGIN.len() + 4;

/// The selection of events to print.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Events {
    /// Only events with an effect. The last line says how many were left out: see [`crate::idle`].
    Changes,
    /// All events.
    Everything,
}

/// Prints a run with its violations. The last line is the violation that ended the run.
#[must_use]
pub fn format_outcome(outcome: &Outcome, events: Events) -> String {
    let Some(trace) = &outcome.trace else { return String::new() };
    let mut story = format_trace(trace, &outcome.all_broken, events);
    if let Some(broken) = &outcome.broken {
        line(&mut story, &format!("BROKEN  {broken}"));
    }
    story
}

/// Prints a trace with these violations.
#[must_use]
pub fn format_trace(trace: &Trace, breaks: &[BrokenAt], events: Events) -> String {
    let mut story = String::new();
    let mut states = BTreeMap::new();
    let (mut left_out, mut end_us) = (0_u64, 0);
    for (number, event) in (0..).zip(&trace.events) {
        end_us = event.at_us;
        if event.idle && events == Events::Changes {
            left_out += 1;
            continue;
        }
        print_event(&mut story, trace, event, &mut states);
        for first in breaks.iter().filter(|first| first.event == number) {
            print_violation(&mut story, first);
        }
    }
    if left_out > 0 {
        let kinds = idle_kinds(trace).join(", ");
        let kinds = if kinds.is_empty() { kinds } else { format!(": {kinds}") };
        let (events, are) = if left_out == 1 { ("event", "is") } else { ("events", "are") };
        line(&mut story, &format!("({left_out} {events} without effect {are} not shown{kinds})"));
    }
    let after = |first: &&BrokenAt| first.event >= trace.events.len() as u64;
    let at_end: Vec<&BrokenAt> = breaks.iter().filter(after).collect();
    if let Some(first) = at_end.first() {
        let what = match first.kind {
            Some(_) => "the run ends: checks what must have happened by now",
            None => "the process fails an assertion of its own code",
        };
        line(&mut story, &format!("{} --  {what}", time(end_us)));
        at_end.iter().for_each(|first| print_violation(&mut story, first));
    }
    story
}

fn time(at_us: u64) -> String {
    format!("{:>6}.{:03} ms ", at_us / 1000, at_us % 1000)
}

/// Prints one event: what happened, its effects, and the state of the process if it has changed.
fn print_event(
    story: &mut String,
    trace: &Trace,
    event: &Event,
    states: &mut BTreeMap<NodeId, String>,
) {
    let who = event.node.map_or_else(|| "--".to_owned(), |node| node.to_string());
    let kept = if event.persisted { "   [writes]" } else { "" };
    let text = event.text.strip_prefix(&format!("{who} ")).unwrap_or(&event.text);
    line(story, &format!("{} {who:<3} {text}{kept}", time(event.at_us)));
    for text in &event.texts {
        line(story, &format!("{MARGIN}{text}"));
    }
    let message = |id: &u64| usize::try_from(*id).ok().and_then(|id| trace.messages.get(id));
    let sent = event.sent.iter().filter_map(message).map(|it| (it.to, it.words()));
    for (to, text) in join_receivers(sent) {
        line(story, &format!("{MARGIN}-> {to}  {text}"));
    }
    let kept_back = event.kept_back.iter().map(|(to, text)| (*to, text.clone()));
    for (to, text) in join_receivers(kept_back) {
        line(story, &format!("{MARGIN}-> {to}  [a lie] no message, instead of: {text}"));
    }
    // If a message did not arrive, the first line of the event says so.
    let lost = event.lost.iter().filter(|_| event.sort != "missed").filter_map(message).map(|it| {
        let why = it.end.and_then(|end| end.lost).unwrap_or(LossReason::Chance);
        (it.to, format!("({}): {}", why.describe(), it.text))
    });
    for (to, text) in join_receivers(lost) {
        line(story, &format!("{MARGIN}lost to {to} {text}"));
    }
    let (Some(node), Some(frame)) = (event.node, &event.now) else { return };
    let now = frame.view.line();
    if frame.status != Status::Up {
        states.remove(&node);
    } else if states.insert(node, now.clone()).as_ref() != Some(&now) && !now.is_empty() {
        line(story, &format!("{MARGIN}now: {now}"));
    }
}

/// Prints a violation.
fn print_violation(story: &mut String, first: &BrokenAt) {
    let Broken { rule, what } = &first.broken;
    let kind = if first.kind == Some(RuleKind::Mechanism) { " (internal rule)" } else { "" };
    line(story, &format!("{MARGIN}BREAKS {rule}{kind}: {what}"));
}

/// The types of the messages that arrived and had no effect.
fn idle_kinds(trace: &Trace) -> Vec<&str> {
    let idle = trace.events.iter().filter(|event| event.idle).filter_map(|event| event.message);
    let messages = idle.filter_map(|id| trace.messages.get(usize::try_from(id).ok()?));
    let kinds: BTreeSet<&str> = messages.map(|message| message.kind.as_str()).collect();
    kinds.into_iter().collect()
}

/// Prints a line, and breaks it if it is too long.
fn line(story: &mut String, text: &str) {
    let mut rest = text.trim_end();
    let mut indent = 0;
    while let Some(at) = cut_at(rest, COLUMNS - indent) {
        let _infallible = writeln!(story, "{:indent$}{}", "", rest[..at].trim_end());
        rest = rest[at..].trim_start();
        indent = FURTHER;
    }
    let _infallible = writeln!(story, "{:indent$}{rest}", "");
}

/// The last space within this number of columns, or else the first space. `None` if the text fits.
fn cut_at(text: &str, columns: usize) -> Option<usize> {
    let begun = text.len() - text.trim_start().len();
    let (end, _) = text.char_indices().nth(columns)?;
    let blanks = || text.match_indices(' ').map(|(at, _)| at).filter(|&at| at > begun);
    blanks().take_while(|&at| at <= end).last().or_else(|| blanks().next())
}

/// Joins messages with the same text: `n0 n1`, and `n2 (twice)` if a message is sent twice.
fn join_receivers(said: impl Iterator<Item = (NodeId, String)>) -> Vec<(String, String)> {
    let mut lines: Vec<(Vec<(NodeId, u32)>, String)> = Vec::new();
    for (to, text) in said {
        match lines.last_mut().filter(|(_, last)| *last == text) {
            Some((all, _)) => match all.iter_mut().find(|(known, _)| *known == to) {
                Some((_, times)) => *times += 1,
                None => all.push((to, 1)),
            },
            None => lines.push((vec![(to, 1)], text)),
        }
    }
    let name = |(to, times): &(NodeId, u32)| match times {
        1 => to.to_string(),
        2 => format!("{to} (twice)"),
        many => format!("{to} ({many} times)"),
    };
    let names = |all: &[(NodeId, u32)]| all.iter().map(name).collect::<Vec<_>>().join(" ");
    lines.into_iter().map(|(all, text)| (names(&all), text)).collect()
}
