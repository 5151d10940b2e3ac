//! Records the changes that administrators make as events of the cluster, with the user and the arguments from the audit log.
//!
//! A call does not wait for its event, because some changes succeed without a quorum. So the event is lost if this node stops first.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use catalog::{Catalog as _, Event, EventReport, REPORTED_EVENTS_MAX};
use node::Handle;
use node::retry::{self, Backoff};
use serde_json::Value;
use tokio::sync::Notify;

use super::unix_time;
use crate::audit::AuditRecord;
use crate::budget::lock;

/// The maximum number of events that wait for the catalog. A new one displaces the oldest, as it would in the catalog.
const WAITING_MAX: usize = 1000;
/// The maximum length of a text. The catalog would cut a longer one.
const TEXT_CHARS_MAX: usize = 1000;
const BACKOFF: Backoff = Backoff::constant(Duration::from_secs(1));

/// The arguments that are keys. Like all messages, an event has keys and nothing else in double quotes, where a debug bundle hides them.
const KEYS: [&str; 4] = ["key", "range_end", "prefix", "lock"];

/// The arguments for which 0 means that the call has not given one.
const UNSET_IF_ZERO: [&str; 5] =
    ["interval_ms", "retention_s", "max_backlog_bytes", "replicas", "revision"];

/// The events that the catalog does not have yet.
#[derive(Default)]
pub(crate) struct Changes {
    waiting: Mutex<VecDeque<Event>>,
    added: Notify,
}

impl Changes {
    /// Adds the event for a call that has succeeded.
    pub(crate) fn add(&self, call: &AuditRecord) {
        let time_s = unix_time().as_secs();
        let event = Event { time_s, kind: "admin".into(), text: text(call), ..Event::default() };
        let mut waiting = lock(&self.waiting);
        if waiting.len() >= WAITING_MAX {
            waiting.pop_front();
        }
        waiting.push_back(event);
        self.added.notify_one();
    }

    /// Sends the events to the catalog. The future never ends.
    pub(super) async fn report(&self, catalog: Handle) {
        loop {
            let mut events = self.take();
            if events.is_empty() {
                self.added.notified().await;
                continue;
            }
            for event in &mut events {
                event.observer = catalog.label();
            }
            let mut pauses = retry::pauses(BACKOFF);
            while catalog.execute(EventReport { events: events.clone() }.into()).await.is_err() {
                tokio::time::sleep(pauses.after_failure()).await;
                // A request that has timed out may have had its effect.
                if is_recorded(&catalog, &events[0]).await {
                    break;
                }
            }
        }
    }

    fn take(&self) -> Vec<Event> {
        let mut waiting = lock(&self.waiting);
        let count = waiting.len().min(REPORTED_EVENTS_MAX);
        waiting.drain(..count).collect()
    }
}

/// Whether the catalog is known to have this event.
async fn is_recorded(catalog: &Handle, event: &Event) -> bool {
    let events = catalog.read_index().await.and_then(|view| view.recent_events(0, usize::MAX));
    events.is_ok_and(|all| all.into_iter().any(|one| Event { id: 0, ..one } == *event))
}

fn text(call: &AuditRecord) -> String {
    let mut arguments = described(&call.arguments);
    let names_keyspace = |argument: &String| argument.starts_with("keyspace ");
    arguments.sort_by_key(|argument| !names_keyspace(argument));
    let who = match &call.user {
        Some(user) => format!("user {}", without_quotes(user)),
        None => "a client".to_owned(),
    };
    let with = if arguments.is_empty() { "" } else { " with " };
    let text =
        format!("{who} at {} has called {}{with}{}", call.peer, call.method, arguments.join(", "));
    // A name must not begin a line of its own, or send commands to a terminal.
    text.chars().map(|one| if one.is_control() { ' ' } else { one }).take(TEXT_CHARS_MAX).collect()
}

/// The name and the value of each field of an object, except the empty ones.
fn described(object: &Value) -> Vec<String> {
    let mut fields = Vec::new();
    for (name, value) in object.as_object().into_iter().flatten() {
        let shown = match value.as_str() {
            // The key is escaped, so a quote at its beginning is not a part of it.
            Some(key) if KEYS.contains(&name.as_str()) && key.starts_with('"') => key.to_owned(),
            Some(key) if KEYS.contains(&name.as_str()) && !key.is_empty() => format!("\"{key}\""),
            _ if *value == 0 && UNSET_IF_ZERO.contains(&name.as_str()) => String::new(),
            _ => shown(value),
        };
        if !shown.is_empty() {
            fields.push(format!("{name} {shown}"));
        }
    }
    fields
}

fn shown(value: &Value) -> String {
    let parts = match value {
        Value::Null => Vec::new(),
        Value::String(text) => return without_quotes(text),
        Value::Bool(_) | Value::Number(_) => return value.to_string(),
        Value::Array(items) => items.iter().map(shown).collect(),
        Value::Object(_) => described(value),
    };
    if parts.is_empty() { String::new() } else { format!("({})", parts.join(", ")) }
}

fn without_quotes(text: &str) -> String {
    text.replace('"', "'")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_event_has_the_user_and_the_arguments_and_quotes_only_keys() {
        let call = AuditRecord {
            method: "KeyspaceUpdate",
            user: Some("ann\"\n".into()),
            peer: "10.0.0.1:5".into(),
            arguments: json!({
                "copy_of": "", "key": "secret", "keyspace": "shop", "port": null, "rate_limit": 0,
                "prefix_rules": [{ "prefix": mvcc::shown_key(b"eu/") }],
                "rules": { "constraints": [], "replicas": 3 },
            }),
            ..AuditRecord::default()
        };
        assert_eq!(
            text(&call),
            "user ann'  at 10.0.0.1:5 has called KeyspaceUpdate with keyspace shop, key \"secret\", prefix_rules ((prefix \"eu/\")), rate_limit 0, rules (replicas 3)"
        );
    }

    #[test]
    fn few_events_wait_for_the_catalog() {
        let changes = Changes::default();
        (0..2 * WAITING_MAX).for_each(|_| changes.add(&AuditRecord::default()));
        assert_eq!(changes.take().len(), REPORTED_EVENTS_MAX);
        assert_eq!(lock(&changes.waiting).len(), WAITING_MAX - REPORTED_EVENTS_MAX);
    }
}
