//! Nodes.Recover: continues after so many nodes are lost for ever that ranges have no quorum.
//!
//! 1. If the system range has no quorum, its most recent replica removes the lost nodes by force.
//! 2. Otherwise the cluster removes them. From now on, all other nodes refuse their connections.
//! 3. In each range without a quorum, the most recent replica removes the lost replicas by force.
//!
//! The placement controller then adds new replicas. After an interruption, the call can be repeated.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use etcd::{Code, DEFAULT_KEYSPACE, KeyspacePhase, Keyspaces, NodeAction, NodeChange, Request};
use node::Handle;
use proto::quoratepb as pb;
use serde_json::json;

use super::keyspaces::{self, administer_locally};
use super::peer::{self, RANGES_AT_ONCE};
use crate::audit;
use crate::backend::Backend;
use crate::call::Call;
use crate::grpc::Status;
use crate::route::Context;

/// How long each step may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);

/// The ranges without a quorum, by id.
type Affected = BTreeMap<u64, pb::Recovery>;

pub(crate) async fn recover<B: Backend>(
    context: Rc<Context<B>>,
    pb::RecoverRequest { lost, dry_run }: pb::RecoverRequest,
) -> Result<pb::RecoverResponse, Status> {
    let ids: Vec<_> = lost.iter().take(100).map(|&id| audit::member(id)).collect();
    let member = administer_locally(&context, (!dry_run).then(|| json!({ "lost": ids }))).await?;
    if !dry_run {
        check_lost(&member, &lost)?;
    }
    // A remaining node must respond even if it is down by then, because it may have the most recent replica.
    let remains =
        |node: &placement::Node| if dry_run { node.is_up() } else { !lost.contains(&node.id) };
    let system = vec![keyspaces::find(&member, DEFAULT_KEYSPACE)?];
    let mut all = affected(&context, &member, system, &remains).await?;
    if !dry_run {
        force(&context, &all, &lost).await?;
        remove(&member, &lost).await?;
    }
    let mut keyspaces = Keyspaces(&member.view()).all()?;
    keyspaces.retain(|keyspace| keyspace.phase() != KeyspacePhase::Loading);
    let others = affected(&context, &member, keyspaces, &remains).await?;
    if !dry_run {
        force(&context, &others, &lost).await?;
    }
    all.extend(others);
    Ok(pb::RecoverResponse { ranges: all.into_values().collect() })
}

/// A node that is only down may have more recent replicas than the reachable ones.
fn check_lost(member: &Handle, lost: &[u64]) -> Result<(), Status> {
    let nodes = member.nodes();
    let problem = match nodes.iter().find(|node| node.is_up() == lost.contains(&node.id)) {
        None => return Ok(()),
        Some(node) if node.is_up() => {
            format!("node {} is not lost, because it still responds", node.name)
        }
        Some(node) => {
            format!("node {} ({:x}) is down, too: start it, or declare it lost", node.name, node.id)
        }
    };
    Err(Status::new(Code::FailedPrecondition, format!("quorate: {problem}")))
}

async fn affected<B: Backend>(
    context: &Context<B>,
    member: &Handle,
    keyspaces: Vec<etcd::Keyspace>,
    remains: &dyn Fn(&placement::Node) -> bool,
) -> Result<Affected, Status> {
    let mut affected = Affected::new();
    for some in keyspaces.chunks(RANGES_AT_ONCE) {
        let (mut reports, failure) =
            peer::replicas_of(&context.frontend, member, some, remains).await;
        failure.map_or(Ok(()), Err)?;
        for keyspace in some {
            let reports = reports.remove(&keyspace.id).unwrap_or_default().into_iter();
            let best = reports.max_by_key(|(_, report)| (report.last_term, report.last_index));
            let (node, report) = best.unwrap_or_default();
            if !report.has_quorum {
                let pb::Keyspace { revision, keys, .. } = report.keyspace.unwrap_or_default();
                affected.insert(
                    keyspace.id,
                    pb::Recovery { keyspace: keyspace.name.clone(), node, revision, keys },
                );
            }
        }
    }
    Ok(affected)
}

async fn force<B: Backend>(
    context: &Context<B>,
    affected: &Affected,
    lost: &[u64],
) -> Result<(), Status> {
    let mut requests = BTreeMap::new();
    for (&range, recovery) in affected.iter().filter(|(_, recovery)| recovery.node != 0) {
        let new = || pb::PeerRecoverRequest { ranges: Vec::new(), lost: lost.to_vec() };
        requests.entry(recovery.node).or_insert_with(new).ranges.push(range);
    }
    let responses = peer::ask(&context.frontend, (Call::PeerRecover, STEP_TIMEOUT), requests).await;
    responses.into_values().try_for_each(|response| response.map(|pb::Done {}| ()))
}

/// Waits until the system range has a leader, and no lost node is a member.
async fn remove(member: &Handle, lost: &[u64]) -> Result<(), Status> {
    let began = Instant::now();
    loop {
        let attempt = async {
            let members = etcd::members(&member.read_index().await?)?;
            for left in members.iter().filter(|member| lost.contains(&member.id)) {
                member.execute(Request::Node(NodeChange::new(NodeAction::Lose, left.id))).await?;
            }
            member
                .execute(Request::Node(NodeChange::new(NodeAction::SkipLostChanges, 0)))
                .await
                .map(drop)
        };
        match attempt.await {
            Err(error) if error.code() == Code::Unavailable && began.elapsed() < STEP_TIMEOUT => {
                tokio::time::sleep(POLL).await;
            }
            outcome => return Ok(outcome?),
        }
    }
}
