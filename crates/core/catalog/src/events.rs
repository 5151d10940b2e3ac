//! The recent events of a cluster, as sentences for its operator.
//!
//! The transaction that changes a node, a placement or a job also records the event, so no crash separates the two. Nodes
//! report what they observe, such as a lost quorum. These reports may be lost.

use keyspace::Error;
use prost::Message;

use crate::change::Editor;
use crate::read::{count, store};
use crate::{Catalog as _, keys};

/// The maximum number of events in one report, and the maximum length of their texts.
pub const REPORTED_EVENTS_MAX: usize = 64;
const TEXT_CHARS_MAX: usize = 1000;

/// Several nodes may report the same text. It counts once within this many seconds.
const REPEATED_WITHIN_S: u64 = 10;

/// Something that has happened.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Event {
    /// Events have consecutive ids, from 1 on.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// When it has happened, in seconds since 1970.
    #[prost(uint64, tag = "2")]
    pub time_s: u64,
    /// One word for its subject: `node`, `keyspace`, `move`, `split`, `merge`, `job`, `settings`, `upgrade`, `admin`, `problem` or `resolved`.
    #[prost(string, tag = "3")]
    pub kind: String,
    /// What has happened, with the names of nodes and keyspaces.
    #[prost(string, tag = "4")]
    pub text: String,
    /// The name of the node that has observed it. Empty if the catalog itself has changed.
    #[prost(string, tag = "5")]
    pub observer: String,
}

/// Events that a node has observed. The catalog assigns their ids.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct EventReport {
    /// The events, in order. The catalog ignores all after the first [`REPORTED_EVENTS_MAX`].
    #[prost(message, repeated, tag = "1")]
    pub events: Vec<Event>,
}

/// Records a change that this transaction makes.
pub(crate) fn record(editor: &mut Editor<'_, '_>, kind: &str, text: String) -> Result<(), Error> {
    let time_s = editor.facts.unix_time_s;
    append(editor, Event { time_s, kind: kind.to_owned(), text, ..Event::default() })
}

fn append(editor: &mut Editor<'_, '_>, event: Event) -> Result<(), Error> {
    let id = count(editor.txn, |counts| {
        counts.last_event += 1;
        counts.last_event
    })?;
    let text = event.text.chars().take(TEXT_CHARS_MAX).collect();
    store(editor.txn, &keys::numbered(keys::EVENTS, id), &Event { id, text, ..event })?;
    // Delete up to two events for each new one, so that the list shrinks after its limit was lowered.
    for oldest in editor.txn.recent_events(0, 2)? {
        if oldest.id + editor.limits.events_max <= id {
            editor.txn.delete(&keys::numbered(keys::EVENTS, oldest.id))?;
        }
    }
    Ok(())
}

pub(crate) fn report(editor: &mut Editor<'_, '_>, report: EventReport) -> Result<(), Error> {
    let after = editor.txn.counts()?.last_event.saturating_sub(REPORTED_EVENTS_MAX as u64);
    let recent = editor.txn.recent_events(after, REPORTED_EVENTS_MAX)?;
    for event in report.events.into_iter().take(REPORTED_EVENTS_MAX) {
        let is_same = |other: &Event| {
            (&other.kind, &other.text) == (&event.kind, &event.text)
                && other.observer != event.observer
                && other.time_s.abs_diff(event.time_s) <= REPEATED_WITHIN_S
        };
        if !recent.iter().any(is_same) {
            append(editor, event)?;
        }
    }
    Ok(())
}
