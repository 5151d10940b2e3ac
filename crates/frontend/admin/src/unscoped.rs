//! Finds the clients that a finalization would lock out, because their [certificates name no keyspace](UnscopedAccess).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use api::attribution::unscoped::merge;
use api::budget::lock;
use api::pool::run_blocking;
use api::{Call, Context, Failure};
use catalog::UnscopedAccess;
use cluster_version::ClusterVersion;
use node::{Handle, ProblemKind};
use proto::quorate::peer as peer_pb;
use proto::quorate::v1 as pb;

use crate::peer::{self, REPORT_TIMEOUT};

/// The number of keyspaces that a text names.
const NAMED_MAX: usize = 20;

/// The clients of this node.
pub(crate) async fn own(context: &Context) -> Result<pb::UnscopedClients, Failure> {
    let needed = context.keyspace.node.needed_version();
    if needed >= ClusterVersion::SECOND {
        return Ok(pb::UnscopedClients::default());
    }
    let catalog = context.keyspace.node.view();
    let attribution = Arc::clone(&context.api.attribution);
    run_blocking(move || {
        let is_tolerated = |name: &str| UnscopedAccess::of(&catalog, name, needed) != Ok(None);
        lock(&attribution.unscoped).list(Instant::now(), is_tolerated)
    })
    .await
}

/// The clients in the reports of the nodes. `None` if version 2 is final.
pub(crate) fn in_reports(
    handle: &Handle,
    reports: &BTreeMap<u64, peer_pb::PeerReportResponse>,
) -> Option<pb::UnscopedClients> {
    if handle.needed_version() >= ClusterVersion::SECOND {
        return None;
    }
    let mut parts = Vec::new();
    let mut unknown_nodes = Vec::new();
    for node in handle.nodes().iter() {
        match reports.get(&node.id).and_then(|report| report.unscoped.clone()) {
            Some(part) => parts.push(part),
            None => unknown_nodes.push(node.label()),
        }
    }
    unknown_nodes.sort();
    Some(pb::UnscopedClients { unknown_nodes, ..merge(parts) })
}

/// Asks all nodes for their clients. `None` if version 2 is final.
pub(crate) async fn of_cluster(context: &Context, handle: &Handle) -> Option<pb::UnscopedClients> {
    if handle.needed_version() >= ClusterVersion::SECOND {
        return None;
    }
    let nodes = handle.nodes();
    let running = nodes.iter().filter(|node| node.is_up());
    let requests = running.map(|node| (node.id, pb::NodeListRequest::default()));
    let responses = peer::ask(&context.api, (Call::PeerReport, REPORT_TIMEOUT), requests).await;
    let reports = responses.into_iter().filter_map(|(node, report)| Some((node, report.ok()?)));
    in_reports(handle, &reports.collect())
}

fn keyspaces(found: &pb::UnscopedClients) -> BTreeSet<&str> {
    found.clients.iter().map(|client| client.keyspace.as_str()).collect()
}

fn listed(names: &BTreeSet<&str>) -> String {
    let first = Vec::from_iter(names.iter().copied().take(NAMED_MAX)).join(", ");
    match names.len().saturating_sub(NAMED_MAX) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// The problem for `quorate status`, if there are such clients.
pub(crate) fn problem(found: &pb::UnscopedClients) -> Option<pb::Problem> {
    let names = keyspaces(found);
    (!names.is_empty()).then(|| pb::Problem {
        kind: ProblemKind::Upgrade.name().to_owned(),
        subject: "unscoped certificates".to_owned(),
        text: format!(
            "certificates that name no keyspace reach all keyspaces until the upgrade is finalized, and clients use them in {}",
            listed(&names)
        ),
        remedy: "see these clients with `quorate upgrade status`, which also shows how they keep their access".to_owned(),
        since_s: api::monitor::unix_time().as_secs().saturating_sub(found.observed_s),
        keyspaces: names.iter().take(NAMED_MAX).map(|&name| name.to_owned()).collect(),
        is_critical: false,
    })
}

/// Why a finalization must not begin, if clients of other keyspaces than the `accepting` ones may lose their access.
pub(crate) fn objection(found: &pb::UnscopedClients, accepting: &[String]) -> Option<String> {
    let accepting = BTreeSet::from_iter(accepting.iter().map(String::as_str));
    let locked_out = &keyspaces(found) - &accepting;
    let cause = if !locked_out.is_empty() {
        format!("clients of {} would lose their access", listed(&locked_out))
    } else if !found.unknown_nodes.is_empty() {
        let nodes = found.unknown_nodes.join(", ");
        format!("no list of clients has come from {nodes}, and some may lose their access")
    } else if found.has_more_keyspaces {
        "more keyspaces than can be listed have clients that may lose their access".to_owned()
    } else {
        return None;
    };
    Some(format!(
        "{cause}, because their certificates name no keyspace: see `quorate upgrade status`. Name the keyspaces that accept such \
         certificates with --accept-unscoped-certificates-in, or add --refuse-other-unscoped-certificates"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_list_of_accepted_clients_raises_no_objection() {
        let client =
            |name: &str| pb::UnscopedClient { keyspace: name.into(), ..Default::default() };
        let found =
            pb::UnscopedClients { clients: vec![client("a"), client("b")], ..Default::default() };
        let both = ["a".to_owned(), "b".to_owned()];
        assert!(objection(&found, &both[..1]).unwrap().starts_with("clients of b would"));
        assert_eq!(objection(&found, &both), None);
        let silent = pb::UnscopedClients { unknown_nodes: vec!["m2".into()], ..found.clone() };
        assert!(objection(&silent, &both).unwrap().contains("from m2"));
        assert!(
            objection(&pb::UnscopedClients { has_more_keyspaces: true, ..found }, &both).is_some()
        );
    }
}
