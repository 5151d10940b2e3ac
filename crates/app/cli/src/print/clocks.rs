//! Formats what nodes know about their wall clocks.

use std::time::Duration;

use proto::quorate::v1::{Node, NodeClock};

use super::json::{Json, Object};
use super::text;

/// One row for each node that has reported, or one sentence if no node has a bound.
pub(super) fn table(nodes: &[Node]) -> String {
    let clocks = nodes.iter().filter_map(|node| Some((&node.name, node.clock?)));
    if clocks.clone().all(|(_, clock)| clock.error_us.is_none()) {
        return "No node knows the error of its clock. Only commit-wait needs that.\n\n".to_owned();
    }
    let rows = clocks.map(|(name, clock)| vec![name.clone(), cell(clock)]).collect();
    text::columns(&["NODE", "CLOCK ERROR"], rows) + "\n"
}

fn cell(clock: NodeClock) -> String {
    let Some(error_us) = clock.error_us else { return "unknown".to_owned() };
    let error = text::duration(Duration::from_micros(error_us));
    let source = if clock.is_declared { "declared" } else { "kernel" };
    let warning =
        if clock.exceeds_clock_offset { ", OFFSET EXCEEDED according to its peers" } else { "" };
    format!("{error} ({source}){warning}")
}

/// `null` if the node has not reported.
pub(super) fn json(node: &Node) -> Json {
    let Some(clock) = node.clock else { return Json::Null };
    Object::default()
        .with("error_us", clock.error_us)
        .with("is_declared", clock.is_declared)
        .with("exceeds_clock_offset", clock.exceeds_clock_offset)
        .into()
}
