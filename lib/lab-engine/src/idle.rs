//! Finds the events of a run that a reader can skip.
//!
//! Processes send many messages that have no effect, such as pings, heartbeats and the responses to them. An event is
//! *idle* if all of these hold:
//!
//! - A timer expired, or a message arrived or was lost.
//! - The process did not write, decide, respond or explain anything, and its displayed state did not change.
//! - All messages that it sent are without effect, too.
//! - The process had already received the same message from the same sender. The first one is never idle: for example,
//!   a vote matters even if it does not yet complete a majority.
//!
//! # Caveats
//!
//! - Only the displayed state is compared. A ping may postpone a timeout, and is idle nevertheless.
//! - A lost message is idle if the same text was sent before, or if it had no effect on another process.

use std::collections::BTreeSet;

use crate::trace::{Event, Message, Trace};

/// Marks the idle events of a trace. `broke` has the events in which a rule broke: they are never idle.
pub(crate) fn mark(trace: &mut Trace, broke: &BTreeSet<u64>) {
    let mut sent: BTreeSet<(usize, usize, &str)> = BTreeSet::new();
    let repeated = trace.messages.iter().map(|it| !sent.insert((it.from.0, it.to.0, &it.text)));
    let mut idle: Vec<bool> = repeated.collect();
    let first_time = first_time(trace);
    // A lost message is idle if the same text had no effect elsewhere. That is only known after the first pass.
    for again in [false, true] {
        if again {
            let messages = || trace.messages.iter().zip(idle.clone());
            let in_vain: BTreeSet<&str> = messages()
                .filter(|(message, idle)| *idle && arrived(message))
                .map(|(message, _)| message.text.as_str())
                .collect();
            idle = messages()
                .map(|(message, idle)| idle || in_vain.contains(message.text.as_str()))
                .collect();
        }
        for (message, idle) in trace.messages.iter().zip(&mut idle) {
            *idle |= message.end.is_none();
        }
        for (number, event) in trace.events.iter_mut().enumerate().rev() {
            let of = |id: &u64| usize::try_from(*id).ok().and_then(|id| idle.get(id).copied());
            let in_vain = |id: &u64| of(id).unwrap_or(true);
            event.idle =
                is_quiet(event) && event.sent.iter().all(in_vain) && event.lost.iter().all(in_vain);
            event.idle &= !first_time[number] && !broke.contains(&(number as u64));
            if let Some(place) = event.message.and_then(|id| usize::try_from(id).ok())
                && let Some(idle) = idle.get_mut(place)
            {
                *idle = event.idle;
            }
        }
    }
}

/// For each event, whether a process received a message for the first time from that sender.
fn first_time(trace: &Trace) -> Vec<bool> {
    let mut received: BTreeSet<(usize, usize, &str)> = BTreeSet::new();
    let message = |event: &Event| trace.messages.get(usize::try_from(event.message?).ok()?);
    let events = trace.events.iter();
    events
        .map(|event| {
            message(event).is_some_and(|it| received.insert((it.from.0, it.to.0, &it.text)))
        })
        .collect()
}

fn arrived(message: &Message) -> bool {
    message.end.is_some_and(|end| end.lost.is_none())
}

/// Whether the event had no visible effect, except that messages were sent.
fn is_quiet(event: &Event) -> bool {
    let by_itself = ["expired", "arrived", "missed", "waits"].contains(&event.sort.as_str());
    by_itself
        && !event.persisted
        && event.texts.is_empty()
        && event.now.is_none()
        && event.cut.is_none()
}
