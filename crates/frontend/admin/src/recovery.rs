//! Nodes.Recover: continues after so many nodes are lost for ever that ranges have no quorum.
//!
//! 1. The call finds the ranges without a quorum, for its response.
//! 2. If the system range is one of them, its most recent replica removes the lost nodes by force. No job can do that, because
//!    a job is a record in this range.
//! 3. The call begins the [job](catalog::Recovery), and waits for its end.
//!
//! After an interruption, the call can be retried.

use std::rc::Rc;
use std::time::Duration;

use api::pool::run_blocking;
use api::{Call, Context, Failure, audit};
use catalog::{Catalog as _, JobAction, JobChange, SYSTEM_KEYSPACE, SYSTEM_RANGE};
use keyspace::{Caller, Code};
use node::Handle;
use node::retry::{self, Backoff};
use placement::Node;
use proto::quorate::peer as peer_pb;
use proto::quorate::v1 as pb;
use serde_json::json;

use crate::keyspaces::administer_locally;
use crate::peer::{self, RANGES_AT_ONCE};

/// How long each step may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const BACKOFF: Backoff = Backoff::constant(Duration::from_millis(100));

pub(crate) async fn recover(
    context: Rc<Context>,
    pb::RecoverRequest { lost, dry_run }: pb::RecoverRequest,
) -> Result<pb::RecoverResponse, Failure> {
    let ids: Vec<_> = lost.iter().take(100).map(|&id| audit::member(id)).collect();
    let handle = administer_locally(&context, (!dry_run).then(|| json!({ "lost": ids }))).await?;
    check_not_refused(&handle)?;
    if !dry_run {
        check_lost(&handle, &lost)?;
    }
    // Ask every node that is not declared lost, even if it is down by now. The call must fail without its answer, because it may have the
    // most recent replica.
    let remains = |node: &Node| if dry_run { node.is_up() } else { !lost.contains(&node.id) };
    let system = [(SYSTEM_RANGE.0, SYSTEM_KEYSPACE, false)];
    let on = |node: &Node| Vec::from_iter(remains(node).then_some(SYSTEM_RANGE.0));
    let mut ranges = without_quorum(&context, &handle, &system, &on).await?;
    let forcing = ranges.first().map(|system| system.node);
    let catalog = handle.view();
    let mut keyspaces = run_blocking(move || catalog.all_placed()).await??;
    keyspaces.retain(|placed| !placed.is_loading());
    for some in keyspaces.chunks(RANGES_AT_ONCE) {
        let names: Vec<_> = some
            .iter()
            .map(|one| (one.range.id().0, &*one.keyspace.name, one.keyspace.is_split()))
            .collect();
        let on = |node: &Node| if remains(node) { peer::ranges_on(some, node) } else { Vec::new() };
        ranges.extend(without_quorum(&context, &handle, &names, &on).await?);
    }
    if !dry_run {
        let requests =
            forcing.map(|node| (node, peer_pb::PeerRecoverRequest { lost: lost.clone() }));
        let responses = peer::ask(&context.api, (Call::PeerRecover, STEP_TIMEOUT), requests).await;
        responses.into_values().try_for_each(|response| response.map(|pb::Done {}| ()))?;
        handle.job_end(begin(&handle, lost).await?).await?;
    }
    Ok(pb::RecoverResponse { ranges })
}

/// Fails if other nodes refuse this node. They then only seem to be down: they are running, and have the correct data.
fn check_not_refused(handle: &Handle) -> Result<(), Failure> {
    match handle.problems().iter().find(|problem| problem.is_refusal_of(&handle.label())) {
        None => Ok(()),
        Some(node::Problem { text, remedy, .. }) => Err(Failure::new(
            Code::FailedPrecondition,
            format!("quorate: {text}. Do not recover here: {remedy}"),
        )),
    }
}

/// Fails unless `lost` names exactly the nodes that are down. A node that is down but not lost may have more recent replicas than the
/// reachable nodes.
fn check_lost(handle: &Handle, lost: &[u64]) -> Result<(), Failure> {
    let nodes = handle.nodes();
    let problem = match nodes.iter().find(|node| node.is_up() == lost.contains(&node.id)) {
        None => return Ok(()),
        Some(node) if node.is_up() => {
            format!("node {} is not lost, because it still responds", node.name)
        }
        Some(node) => {
            let name = if node.name.is_empty() { "without a name" } else { &node.name };
            format!("node {name} ({:x}) is down, too: start it, or declare it lost", node.id)
        }
    };
    Err(Failure::new(Code::FailedPrecondition, format!("quorate: {problem}")))
}

/// Returns those of `ranges` that have no quorum, each with its most recent replica. An item of `ranges` has the id of a range, the name of
/// its keyspace, and whether that keyspace is split.
async fn without_quorum(
    context: &Context,
    handle: &Handle,
    ranges: &[(u64, &str, bool)],
    ranges_on: &dyn Fn(&Node) -> Vec<u64>,
) -> Result<Vec<pb::Recovery>, Failure> {
    let (mut reports, failure) = peer::ask_for_replicas(&context.api, handle, ranges_on).await;
    failure.map_or(Ok(()), Err)?;
    let examine = |&(range, name, is_split): &(u64, &str, bool)| {
        let reports = reports.remove(&range).unwrap_or_default().into_iter();
        let best = reports.max_by_key(|(_, report)| (report.last_term, report.last_index));
        let (node, report) = best.unwrap_or_default();
        let pb::Keyspace { revision, keys, .. } = report.keyspace.unwrap_or_default();
        let keyspace = name.to_owned();
        let range = if is_split { range } else { 0 };
        (!report.has_quorum).then_some(pb::Recovery { keyspace, range, node, revision, keys })
    };
    Ok(ranges.iter().filter_map(examine).collect())
}

/// Begins the job as soon as the system range has a leader.
async fn begin(handle: &Handle, lost: Vec<u64>) -> Result<u64, Failure> {
    let change = JobChange { lost, ..JobChange::new(JobAction::Recover, 0) };
    let begin = || handle.begin_job(Caller::Node, change.clone());
    Ok(retry::within(BACKOFF, STEP_TIMEOUT, begin, |error| error.code() == Code::Unavailable)
        .await?)
}
