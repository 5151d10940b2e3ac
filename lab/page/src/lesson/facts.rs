//! What has happened in a run, as lines of text: `n2 leads term 3`, or `n2 now: leader, term 3` for a state.
//!
//! A pattern matches the beginning of a line, and `*` in it stands for any text. It never ends within a word or a number.

use std::collections::BTreeMap;

use lab::trace::{Event, Status};
use serde::Serialize;

use super::runs::{Recorded, micros};

/// A moment of a run: after `k` events, and `us` microseconds.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Moment {
    pub(super) k: usize,
    pub(super) us: u64,
}

pub(super) fn ms(us: u64) -> String {
    format!("{}.{:03} ms", us / 1000, us % 1000).replace(".000", "")
}

pub(super) fn span(us_min: u64, us_max: u64) -> String {
    if us_min == us_max { ms(us_min) } else { format!("{} to {}", ms(us_min), ms(us_max)) }
}

pub(super) fn matches(pattern: &str, line: &str) -> bool {
    let is_whole = |part: &str, rest: &str| {
        !(part.ends_with(char::is_alphanumeric) && rest.starts_with(char::is_alphanumeric))
    };
    let mut parts = pattern.split('*');
    let first = parts.next().unwrap_or_default();
    let Some(rest) = line.strip_prefix(first).filter(|rest| is_whole(first, rest)) else {
        return false;
    };
    parts
        .try_fold(rest, |rest, part| {
            rest.match_indices(part)
                .map(|(at, _)| &rest[at + part.len()..])
                .find(|rest| is_whole(part, rest))
        })
        .is_some()
}

pub(super) fn lines(run: &Recorded, k: usize) -> impl Iterator<Item = String> {
    let event = &run.trace.events[k];
    let who = event.node.map(|node| format!("{node} ")).unwrap_or_default();
    let first =
        if event.sort == "act" { event.text.clone() } else { format!("{who}{}", event.text) };
    let broken = run.all_broken.iter().filter(move |first| first.event == k as u64);
    let said = event.texts.iter().map(move |text| format!("{who}{text}"));
    std::iter::once(first)
        .chain(said)
        .chain(broken.map(|first| format!("breaks {}", first.broken.rule)))
}

pub(super) fn state(event: &Event) -> Option<String> {
    let (node, frame) = event.node.zip(event.now.as_ref())?;
    let status = if frame.status == Status::Down { "down, " } else { "" };
    Some(format!("{node} now: {status}{}", frame.view.line()))
}

pub(super) fn listing(run: &Recorded) -> Vec<String> {
    let events = run.trace.events.iter().enumerate();
    events
        .flat_map(|(k, event)| {
            lines(run, k).chain(state(event)).map(|line| format!("{:>12}  {line}", ms(event.at_us)))
        })
        .collect()
}

/// The moment after the next event that matches a pattern, or that of a time such as `12 ms`.
pub(super) fn find(run: &Recorded, after: Moment, wanted: &str) -> Result<Moment, String> {
    let events = &run.trace.events;
    let found = if let Some(time) =
        wanted.strip_suffix("ms").and_then(|number| number.trim().parse().ok())
    {
        let us = micros(time)?;
        (after.us..=run.end_us)
            .contains(&us)
            .then(|| Moment { k: events.partition_point(|event| event.at_us <= us), us })
    } else {
        let is_it =
            |&k: &usize| lines(run, k).chain(state(&events[k])).any(|line| matches(wanted, &line));
        (after.k..events.len()).find(is_it).map(|k| Moment { k: k + 1, us: events[k].at_us })
    };
    found.ok_or_else(|| {
        format!(
            "{wanted:?} does not happen between {} and the end at {}",
            ms(after.us),
            ms(run.end_us)
        )
    })
}

/// The events between two moments, and the states at the second one.
pub(super) fn between(run: &Recorded, start: Moment, stop: Moment) -> Vec<String> {
    let states: BTreeMap<_, _> = run.trace.events[..stop.k]
        .iter()
        .filter_map(|event| event.node.zip(state(event)))
        .collect();
    (start.k..stop.k).flat_map(|k| lines(run, k)).chain(states.into_values()).collect()
}

/// The number and the pattern of a claim such as `2 times * crashes`.
pub(super) fn counted(claim: &str) -> Option<(usize, &str)> {
    let (count, pattern) = claim.split_once(" times ")?;
    Some((count.parse().ok()?, pattern))
}

fn matching(claim: &str, lines: &[String]) -> usize {
    let pattern = counted(claim).map_or(claim, |(_, pattern)| pattern);
    lines.iter().filter(|line| matches(pattern, line)).count()
}

pub(super) fn is_true(claim: &str, lines: &[String]) -> bool {
    let found = matching(claim, lines);
    counted(claim).map_or(found > 0, |(count, _)| found == count)
}

/// Checks claims about the lines [`between`] two moments.
pub(super) fn check(
    run: &Recorded,
    start: Moment,
    stop: Moment,
    claims: &[String],
) -> Result<(), String> {
    let lines = between(run, start, stop);
    let Some(claim) = claims.iter().find(|claim| !is_true(claim, &lines)) else { return Ok(()) };
    Err(format!(
        "the claim {claim:?} is false: {} lines match between {} and {}",
        matching(claim, &lines),
        ms(start.us),
        ms(stop.us)
    ))
}

/// Whether a link is cut between `start` and `stop` that was not cut when the reader last saw the run, at `seen`.
pub(super) fn shows_new_cut(run: &Recorded, seen: Moment, start: Moment, stop: Moment) -> bool {
    let events = &run.trace.events;
    let cut_at = |at: Moment| events[..at.k].iter().rev().find_map(|event| event.cut.as_deref());
    let old = cut_at(seen).unwrap_or_default();
    let later = events[start.k..stop.k].iter().filter_map(|event| event.cut.as_deref());
    later.chain(cut_at(start)).flatten().any(|link| !old.contains(link))
}
