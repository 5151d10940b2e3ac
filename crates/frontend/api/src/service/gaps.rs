//! Finds the data ranges of a span that cannot be read, so that a list can leave them out.
//!
//! A range without a quorum is not necessarily unavailable: one of its replicas may still serve serializable reads. So each such range is
//! probed with a short read.

use std::rc::Rc;

use bytes::Bytes;
use catalog::Catalog as _;
use keyspace::Request;
use mvcc::KeySpan;
use proto::etcdserverpb::RangeRequest;
use proto::quorate::v1::UnavailableSpan;
use tokio::task::JoinSet;

use super::requests;
use crate::context::Context;
use crate::failure::Failure;

/// The number of suspect ranges that one call tries. All further ones count as unavailable.
const PROBES_MAX: usize = 64;

/// The unavailable parts of a span, in order.
#[derive(Default)]
pub(super) struct Gaps(Vec<(u64, KeySpan)>);

impl Gaps {
    pub(super) async fn find(context: &Rc<Context>, span: &KeySpan) -> Result<Self, Failure> {
        let mut gaps = Vec::new();
        let mut probes = JoinSet::new();
        for (range, part) in suspects(context, span)? {
            if probes.len() == PROBES_MAX {
                gaps.push((range, part));
                continue;
            }
            let context = Rc::clone(context);
            probes.spawn_local(async move {
                let is_readable = is_readable(&context, &part).await;
                (!is_readable).then_some((range, part))
            });
        }
        gaps.extend(probes.join_all().await.into_iter().flatten());
        gaps.sort_by(|one, other| one.1.start.cmp(&other.1.start));
        Ok(Self(gaps))
    }

    /// The parts of a span that are in no gap, in order.
    pub(super) fn remove_from(&self, span: &KeySpan) -> Vec<KeySpan> {
        let mut parts = Vec::new();
        let mut start = Bytes::new();
        for (_, gap) in &self.0 {
            parts.extend(overlap(span, &KeySpan { start, end: Some(gap.start.clone()) }));
            let Some(end) = gap.end.clone() else { return parts };
            start = end;
        }
        parts.extend(overlap(span, &KeySpan { start, end: None }));
        parts
    }

    pub(super) fn describe(self) -> Vec<UnavailableSpan> {
        let describe = |(range, KeySpan { start, end })| UnavailableSpan {
            range,
            start,
            end: end.unwrap_or_default(),
        };
        self.0.into_iter().map(describe).collect()
    }
}

fn overlap(one: &KeySpan, other: &KeySpan) -> Option<KeySpan> {
    let start = one.start.clone().max(other.start.clone());
    let end = one.end.iter().chain(&other.end).min().cloned();
    end.as_ref().is_none_or(|end| start < *end).then_some(KeySpan { start, end })
}

/// The data ranges without a quorum, each with its part of the span.
fn suspects(context: &Context, span: &KeySpan) -> Result<Vec<(u64, KeySpan)>, Failure> {
    let node = &context.keyspace.node;
    let catalog = node.catalog().view();
    let nodes = node.nodes();
    let keyspace = catalog.keyspace(context.keyspace.node.keyspace_id())?;
    let Some(keyspace) = keyspace.filter(catalog::Keyspace::is_split) else {
        return Ok(Vec::new());
    };
    let mut suspects = Vec::new();
    for range in catalog.ranges_of(&keyspace)? {
        let is_suspect = range.is_refilling || !range.placement.has_quorum(&nodes);
        if range.sequencer().is_some() && is_suspect {
            let end = Some(range.end.clone()).filter(|end| !end.is_empty());
            let part = overlap(span, &KeySpan { start: range.start.clone(), end });
            suspects.extend(part.map(|part| (range.id().0, part)));
        }
    }
    Ok(suspects)
}

async fn is_readable(context: &Context, span: &KeySpan) -> bool {
    let request = RangeRequest { count_only: true, ..read(span) };
    let counted = requests::execute(context, Request::Range(request));
    let patience = 2 * context.api.config.election_timeout;
    matches!(tokio::time::timeout(patience, counted).await, Ok(Ok(_)))
}

/// A serializable read of a span.
pub(super) fn read(span: &KeySpan) -> RangeRequest {
    RangeRequest {
        key: span.start.clone(),
        range_end: span.end.clone().unwrap_or("\0".into()),
        serializable: true,
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &'static str, end: &'static str) -> KeySpan {
        KeySpan { start: start.into(), end: (!end.is_empty()).then(|| end.into()) }
    }

    #[test]
    fn a_span_without_its_gaps() {
        let gaps = Gaps(vec![(1, span("b", "c")), (2, span("c", "d")), (3, span("f", ""))]);
        assert_eq!(gaps.remove_from(&span("a", "")), [span("a", "b"), span("d", "f")]);
        assert_eq!(gaps.remove_from(&span("bb", "e")), [span("d", "e")]);
        assert_eq!(gaps.remove_from(&span("g", "")), []);
        assert_eq!(Gaps::default().remove_from(&span("a", "")), [span("a", "")]);
    }
}
