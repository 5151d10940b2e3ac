//! Generates watches that receive all events of a history, in messages of random size and over several connections.

use history::model::State;
use history::record::*;
use rand::RngExt;

use super::{MS, Run, Size, TestRng, key};

pub(super) fn watch(run: &Run, rng: &mut TestRng, size: Size) -> Watch {
    let span = match rng.random_range(0..4) {
        0 => Span::One(key(rng.random_range(0..size.keys))),
        1 => Span::From(key(rng.random_range(0..size.keys))),
        _ => Span::all(),
    };
    let filters = match rng.random_range(0..6) {
        0 => Filters { no_put: true, no_delete: false },
        1 => Filters { no_put: false, no_delete: true },
        _ => Filters::default(),
    };
    let mut watch = Watch {
        client: ClientId(99),
        span,
        filters,
        prev_kv: size.past && rng.random_range(0..3) > 0,
        progress_notify: true,
        ..Watch::default()
    };
    let commits = &run.history.commits;
    let last = commits.last();
    // The messages arrive long after all commits, which is allowed.
    let mut now = 1_000_000_000 * MS;
    let first = Revision(rng.random_range(1..=last.0));
    let mut due = None;
    for _ in 0..rng.random_range(1..4) {
        now += MS;
        let (start, created) = match due {
            Some(due) => (Some(due), last),
            None if rng.random_range(0..2) == 0 => (Some(first.next()), last),
            None => (None, first),
        };
        let mut connection = Connection {
            node: NodeId(0),
            incarnation: None,
            opened: Time(now),
            start,
            told: vec![WatchMessage {
                at: Time(now + 1),
                header: created,
                said: WatchContent::Created,
            }],
        };
        let begin = start.unwrap_or(created.next());
        let end = Revision(rng.random_range(begin.0.min(last.0)..=last.0));
        due = Some(send_events(run, &watch, rng, &mut connection, (begin, end), &mut now));
        watch.connections.push(connection);
    }
    watch
}

/// Sends the events from one revision to another. Returns the revision from which the next connection must resume.
fn send_events(
    run: &Run,
    watch: &Watch,
    rng: &mut TestRng,
    connection: &mut Connection,
    (begin, end): (Revision, Revision),
    now: &mut u64,
) -> Revision {
    let mut batch: Vec<WatchEvent> = Vec::new();
    let mut due = begin;
    for commit in &run.history.commits.list {
        if commit.revision < begin || commit.revision > end {
            continue;
        }
        let before = watch.prev_kv.then(|| run.state_at(commit.revision.before()));
        batch.extend(wanted(watch, commit, before));
        *now += MS;
        let at = Time(*now);
        if !batch.is_empty() && rng.random_range(0..3) > 0 {
            // The revision in the header may be higher than the last event if there are no events between them.
            let events = std::mem::take(&mut batch);
            let newest = events.last().unwrap().revision;
            let header = if rng.random_range(0..2) == 0 { commit.revision } else { newest };
            push_events(connection, rng, at, header, events);
            due = header.next();
        } else if batch.is_empty() && rng.random_range(0..4) == 0 {
            connection.told.push(WatchMessage {
                at,
                header: commit.revision,
                said: WatchContent::Progress,
            });
            due = commit.revision.next();
        }
    }
    due
}

fn wanted(watch: &Watch, commit: &Commit, before: Option<&State>) -> Vec<WatchEvent> {
    let wants =
        |event: &&Event| watch.span.contains(&event.key) && watch.filters.accepts(&event.change);
    let received = |event: &Event| WatchEvent {
        revision: commit.revision,
        key: event.key.clone(),
        change: event.change.clone(),
        prev: before.and_then(|state| state.get(&event.key).cloned()),
    };
    commit.events.iter().filter(wants).map(received).collect()
}

fn push_events(
    connection: &mut Connection,
    rng: &mut TestRng,
    at: Time,
    header: Revision,
    mut events: Vec<WatchEvent>,
) {
    if events.len() > 1 && rng.random_range(0..4) == 0 {
        let rest = events.split_off(events.len() / 2);
        let said = WatchContent::Events { events, fragment: true };
        connection.told.push(WatchMessage { at, header, said });
        events = rest;
    }
    connection.told.push(WatchMessage {
        at,
        header,
        said: WatchContent::Events { events, fragment: false },
    });
}
