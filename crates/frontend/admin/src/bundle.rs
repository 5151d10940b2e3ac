//! Monitor.Bundle: the material for a bug report, without keys, values or secrets.

use std::rc::Rc;
use std::sync::Arc;

use api::pool::run_blocking;
use api::{Call, Context, Failure};
use proto::quoratepb as pb;

use crate::keyspaces::administer_locally;
use crate::peer::{REPORT_TIMEOUT, ask, node_of};
use crate::state::Admin;
use crate::{jobs, nodes, overview, status};

pub(crate) async fn bundle(
    admin: Arc<Admin>,
    context: Rc<Context>,
    _: pb::BundleRequest,
) -> Result<pb::BundleResponse, Failure> {
    let handle = administer_locally(&context, None).await?;
    let own = || Rc::clone(&context);
    let all = handle.nodes();
    let requests = all
        .iter()
        .filter(|node| node.is_up())
        .map(|node| (node.id, pb::NodeRequest { id: node.id }));
    let (status, census, mut dumps) = tokio::join!(
        nodes::list(own(), Default::default()),
        overview::census(admin, &context.api, &handle),
        ask(&context.api, (Call::PeerDump, REPORT_TIMEOUT), requests),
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
    for text in ranges.iter_mut().flat_map(|one| &mut one.problems) {
        hide_keys(text);
    }
    let placement = Some(nodes::placement(own(), Default::default()).await?);
    let jobs = jobs::list(own(), pb::JobListRequest { ended: true, id: 0 }).await?.jobs;
    Ok(pb::BundleResponse { status: Some(status), events, placement, jobs, ranges, dumps })
}

/// Removes all text between double quotes, which is how messages show keys. Even the boundary of a range can be a client's key, if the
/// range was split automatically.
fn hide_keys(text: &mut String) {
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
    let settings = context.api.config.shown_settings.clone();
    Ok(pb::NodeDumpResponse { metrics, settings, problems, error: String::new() })
}
