//! Monitor.Activity: the ranges of one keyspace, and how its clients use it. Tenants may ask about their own keyspace.

use std::rc::Rc;
use std::sync::Arc;

use api::monitor::{history, keyspaces, unix_time};
use api::pool::run_blocking;
use api::{Call, Context, Failure};
use catalog::{KeyspaceId, Placed};
use keyspace::{Error, Need};
use node::Handle;
use proto::quorate::peer as peer_pb;
use proto::quorate::v1 as pb;

use crate::census::Census;
use crate::heat;
use crate::keyspaces::find;
use crate::overview::{self, PATIENCE};
use crate::peer::{self, RANGES_AT_ONCE};
use crate::state::Admin;

/// The length of the ranking.
const TOP: usize = 10;
/// The number of samples that a call collects from all nodes together.
const SAMPLES_MAX: u32 = 12_000;

/// The history ends this long ago, so that all nodes have its last point.
const HISTORY_DELAY_S: u64 = 1;

pub(crate) async fn activity(
    admin: Arc<Admin>,
    context: Rc<Context>,
    request: pb::ActivityRequest,
) -> Result<pb::ActivityResponse, Failure> {
    context.require(Need::Root).await?;
    let api = &context.api;
    let own = &context.keyspace;
    let handle = own.node.catalog();
    let other = context.other_keyspace(&request.keyspace).await?;
    let first = find(&handle, other.unwrap_or(own.node.keyspace_name()))?;
    if other.is_none() && first.keyspace.id() != own.node.keyspace_id() {
        return Err(Error::KeyspaceNotFound.into());
    }
    context.wait_for_tenant_turn().await;
    let now = unix_time();
    let nodes = handle.nodes();
    let columns = heat::Columns::new(now, request.window_s.into());
    let keyspace = first.keyspace.id().0;
    let start_s = columns.start_s;
    // Ask all running nodes, because a node that has lost its replica still has the samples of earlier calls.
    let limit =
        SAMPLES_MAX / u32::try_from(first.range.placement.replicas.len().max(1)).unwrap_or(1);
    let asked = nodes.iter().filter(|node| node.is_up());
    let window_s = u64::from(request.window_s).min(keyspaces::HISTORY_MAX_S);
    let step_s = history::keyspace_chart_step_s(window_s);
    let end_s = now.as_secs().saturating_sub(HISTORY_DELAY_S);
    let history_after_s = end_s.saturating_sub(window_s + step_s);
    let question = peer_pb::PeerSamplesRequest { keyspace, start_s, limit, history_after_s };
    let asked = asked.map(|node| (node.id, question));
    let (census, responses) = tokio::join!(
        overview::census(admin, api, &handle),
        peer::ask::<_, peer_pb::PeerSamplesResponse>(api, (Call::PeerSamples, PATIENCE), asked)
    );
    let census = census?;
    let is_administrator = own.is_catalog() || own.node.keyspace_id() == KeyspaceId::DEFAULT;
    let compute = move || {
        let serving = first.range.placement.serving().map(|replica| replica.node);
        let missing =
            serving.filter(|node| !responses.get(node).is_some_and(Result::is_ok)).collect();
        let mut samples = Vec::new();
        let mut points = Vec::new();
        for response in responses.into_values().flatten() {
            samples.extend(response.samples);
            points.extend(response.history);
        }
        let mut described = describe(&handle, &census, &first, request.skip as usize);
        if !is_administrator {
            for one in described.keyspace.iter_mut().chain(&mut described.ranges) {
                hide_from_tenant(one);
            }
        }
        pb::ActivityResponse {
            missing,
            busiest_keys: heat::rank(&samples, now, TOP),
            heat: columns.fill(&samples),
            history: history::keyspace_chart(&points, end_s, window_s),
            history_step_s: step_s.try_into().unwrap_or(u32::MAX),
            start_s,
            step_s: columns.step_s.try_into().unwrap_or(u32::MAX),
            ..described
        }
    };
    own.pools.run(own.tenant_id(), compute).await
}

/// Removes the addresses of the store and of the source, and the errors, which may name files of a node.
fn hide_from_tenant(keyspace: &mut pb::Keyspace) {
    if let Some(backup) = &mut keyspace.backup {
        let pb::BackupStatus { coverage, age_ms, revision, .. } = *backup;
        *backup = pb::BackupStatus { coverage, age_ms, revision, ..Default::default() };
    }
    if !keyspace.follows.is_empty() {
        "a source".clone_into(&mut keyspace.follows);
    }
}

fn describe(handle: &Handle, census: &Census, first: &Placed, skip: usize) -> pb::ActivityResponse {
    let all = overview::select(handle, census, |one| one.keyspace.id() == first.keyspace.id());
    let figures = all.first().map(|&(_, figures)| figures).unwrap_or_default();
    let page = all.iter().skip(1).skip(skip).take(RANGES_AT_ONCE);
    // The placement of the first range names all nodes of the keyspace, because each node of a data range has a replica of the sequencer.
    let nodes = handle.nodes();
    let nodes = nodes.iter().filter(|node| first.range.placement.on(node.id).is_some());
    pb::ActivityResponse {
        keyspace: Some(overview::describe(handle, census, &(first, figures))),
        ranges: page.map(|one| overview::describe(handle, census, one)).collect(),
        nodes: nodes
            .map(|node| pb::Node { id: node.id, name: node.label(), ..Default::default() })
            .collect(),
        ..Default::default()
    }
}

pub(crate) async fn own_samples(
    context: Rc<Context>,
    peer_pb::PeerSamplesRequest { keyspace, start_s, limit, history_after_s }: peer_pb::PeerSamplesRequest,
) -> Result<peer_pb::PeerSamplesResponse, Failure> {
    peer::node_of(&context)?;
    let samples = context.api.monitor.samples().of(keyspace, start_s, limit as usize);
    let calls = Arc::clone(&context.api.monitor.keyspaces);
    let history =
        run_blocking(move || calls.history(KeyspaceId(keyspace), history_after_s)).await?;
    Ok(peer_pb::PeerSamplesResponse { samples, history })
}
