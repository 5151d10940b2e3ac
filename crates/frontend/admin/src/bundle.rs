//! Monitor.Bundle: the material for a bug report, without keys, values or secrets.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use api::monitor::{history, unix_time};
use api::pool::run_blocking;
use api::{Call, Context, Failure};
use proto::quorate::peer as peer_pb;
use proto::quorate::v1 as pb;
use serde_json::{Map, Value};
use text::secrets;

use crate::keyspaces::administer_locally;
use crate::peer::{REPORT_TIMEOUT, ask, node_of};
use crate::state::Admin;
use crate::{jobs, nodes, overview, status, system};

/// The time that the charts cover, in seconds.
const CHART_WINDOW_S: u64 = 3600;

pub(crate) async fn bundle(
    admin: Arc<Admin>,
    context: Rc<Context>,
    _: pb::BundleRequest,
) -> Result<pb::BundleResponse, Failure> {
    let handle = administer_locally(&context, None).await?;
    let own = || Rc::clone(&context);
    let all = handle.nodes();
    let up = all.iter().filter(|node| node.is_up());
    let requests = up.clone().map(|node| (node.id, pb::NodeRequest { id: node.id }));
    let for_slow_calls = up.map(|node| (node.id, peer_pb::PeerSlowCallsRequest { keyspace: None }));
    let (status, census, mut dumps, slow_calls) = tokio::join!(
        nodes::list(own(), Default::default()),
        overview::census(admin, &context.api, &handle),
        ask(&context.api, (Call::PeerDump, REPORT_TIMEOUT), requests),
        ask(&context.api, (Call::PeerSlowCalls, REPORT_TIMEOUT), for_slow_calls),
    );
    let mut status = status?;
    let census = census?;
    let missing =
        |error: &str| pb::NodeDumpResponse { error: error.to_owned(), ..Default::default() };
    let dump = |node: &pb::Node| match dumps.remove(&node.id) {
        Some(dump) => dump.unwrap_or_else(|failure| missing(&failure.message)),
        None => missing("the node is down"),
    };
    let mut dumps: Vec<_> = status.nodes.iter().map(dump).collect();
    let chart = |node: &pb::Node| {
        let own: Vec<_> =
            census.reports.get(&node.id).map(|one| &one.history).into_iter().collect();
        let end_s = own.first().map_or(unix_time().as_secs(), |history| history.last_s());
        pb::NodeChart { points: history::chart(&own, end_s, CHART_WINDOW_S) }
    };
    let charts = status.nodes.iter().map(chart).collect();
    let mut events =
        status::events(own(), pb::EventListRequest { after: None, limit: u32::MAX }).await?.events;
    let describe = move || {
        let first = overview::select(&handle, &census, |one| one.range.sequencer().is_none());
        first.iter().map(|one| overview::describe(&handle, &census, one)).collect::<Vec<_>>()
    };
    let mut ranges = run_blocking(describe).await?;

    let problems =
        status.problems.iter_mut().chain(dumps.iter_mut().flat_map(|one| &mut one.problems));
    for one in problems {
        hide_keys(&mut one.text);
    }
    for one in &mut events {
        hide_keys(&mut one.text);
    }
    for range in &mut ranges {
        for text in &mut range.problems {
            hide_keys(text);
        }
        for rule in &mut range.prefix_rules {
            rule.prefix.clear();
        }
    }
    let placement = Some(nodes::placement(own(), Default::default()).await?);
    let mut jobs = jobs::list(own(), pb::JobListRequest { ended: true, id: 0 }).await?.jobs;
    for job in &mut jobs {
        hide_keys(&mut job.status);
    }
    let slow_calls = without_keys_and_users(slow_calls);
    let status = Some(status);
    Ok(pb::BundleResponse { status, events, placement, jobs, ranges, dumps, slow_calls, charts })
}

/// Merges the slow calls of the nodes that have responded.
fn without_keys_and_users(
    parts: BTreeMap<u64, Result<pb::SlowCallListResponse, Failure>>,
) -> Vec<pb::SlowCall> {
    let mut calls = Vec::new();
    for (node, part) in parts {
        for mut call in part.unwrap_or_default().calls {
            if let Some(requester) = &mut call.requester {
                requester.user.clear();
            }
            calls.push(pb::SlowCall { node, keys: Vec::new(), more_keys: 0, ..call });
        }
    }
    calls.sort_by_key(|call| Reverse(call.time_ms));
    calls
}

/// Hides the keys in each field of a line of the log.
fn log_line_without_keys(line: &str) -> Option<String> {
    let mut fields: Map<String, Value> = serde_json::from_str(line).ok()?;
    for value in fields.values_mut() {
        if let Value::String(text) = value {
            hide_keys(text);
        }
    }
    Some(Value::Object(fields).to_string())
}

/// Removes all text between double quotes, which is how messages show keys. Even the boundary of a range can be a client's key, if the
/// range was split automatically. Also hides secrets.
fn hide_keys(text: &mut String) {
    *text = secrets::hide(text).into_owned();
    let mut is_quoted = false;
    let mut is_escaped = false;
    text.retain(|one| {
        let is_quote = one == '"' && !is_escaped;
        is_quoted = is_quoted != is_quote;
        is_escaped = one == '\\' && !is_escaped;
        is_quote || !is_quoted
    });
}

pub(crate) async fn dump(
    context: Rc<Context>,
    _: pb::NodeRequest,
) -> Result<pb::NodeDumpResponse, Failure> {
    let problems = status::own_problems(node_of(&context)?);
    let default = context.api.keyspaces.get(catalog::DEFAULT_KEYSPACE);
    let metrics = api::metrics_page(default.as_ref().unwrap_or(&context.keyspace));
    let settings = context.api.config.shown_settings.iter();
    let settings = settings.map(|setting| secrets::hide(setting).into_owned()).collect();
    let process_log = context.api.config.log.clone();
    let (log, system) = run_blocking(move || {
        let lines = process_log.map(|log| log.recent_lines()).unwrap_or_default();
        (lines.iter().filter_map(|line| log_line_without_keys(line)).collect(), system::describe())
    })
    .await?;
    Ok(pb::NodeDumpResponse { metrics, settings, problems, log, system, error: String::new() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_stray_quote_in_one_field_does_not_reveal_the_key_in_the_next() {
        let line = json!({ "error": "a\" b", "lock": mvcc::shown_key(b"se\"cret"), "range": 7 });
        let hidden = json!({ "error": "a\"", "lock": "\"\"", "range": 7 });
        assert_eq!(log_line_without_keys(&line.to_string()), Some(hidden.to_string()));
    }
}
