//! Monitor.Activity: the ranges of one keyspace, and how its clients use it. Tenants may ask about their own keyspace.

use std::rc::Rc;
use std::time::Duration;

use catalog::Placed;
use keyspace::{Caller, Error, Need, Request};
use node::Handle;
use proto::etcdserverpb::request_op::Request as Operation;
use proto::quoratepb as pb;

use super::keyspaces::find;
use super::overview::{self, PATIENCE};
use super::peer::{self, RANGES_AT_ONCE};
use crate::call::Call;
use crate::context::Context;
use crate::failure::Failure;
use crate::monitor::census::Census;
use crate::monitor::{heat, samples, unix_time};

/// The length of the ranking.
const TOP: usize = 10;
/// The number of samples that a call collects from all nodes together.
const SAMPLES_MAX: u32 = 12_000;
/// The calls of all tenants take turns, with this pause between them.
const TENANT_PAUSE: Duration = Duration::from_millis(50);

/// Counts a request for the samples.
pub(super) fn count(context: &Context, caller: &Caller, request: &Request) {
    let is_own = context.client().is_node || context.call == Call::PrefixList;
    if is_own {
        return;
    }
    let Some(key) = first_key(request) else { return };
    context.keyspace.next_sample.count(|weight| {
        // Strangers must not place their text on the page of a tenant.
        let view = context.keyspace.node.view();
        if context.keyspace.permissions.borrow_mut().check(&view, caller, Need::User).is_err() {
            return 1;
        }
        let sample = samples::sample(unix_time().as_secs(), key, weight);
        context.api.monitor.samples().add(context.keyspace.node.keyspace_id().0, sample)
    });
}

/// The key by which operators recognize a request.
fn first_key(request: &Request) -> Option<&[u8]> {
    let key = match request {
        Request::Range(range) => &range.key,
        Request::Put(put) => &put.key,
        Request::DeleteRange(delete) => &delete.key,
        Request::Txn(txn) if !txn.compare.is_empty() => &txn.compare[0].key,
        Request::Txn(txn) => match txn.success.first()?.request.as_ref()? {
            Operation::RequestRange(range) => &range.key,
            Operation::RequestPut(put) => &put.key,
            Operation::RequestDeleteRange(delete) => &delete.key,
            Operation::RequestTxn(_) => return None,
        },
        _ => return None,
    };
    Some(key)
}

/// The keyspace that a request names instead of that of its call, if it does. Only a cluster administrator may do that.
pub(super) async fn other_keyspace<'a>(
    context: &Context,
    named: &'a str,
) -> Result<Option<&'a str>, Failure> {
    if named.is_empty() || named == context.keyspace.node.keyspace_name() {
        return Ok(None);
    }
    if !context.keyspace.is_catalog() {
        return Err(Error::ConcernsCluster.into());
    }
    context.require(Need::Root).await.map(|()| Some(named))
}

/// Limits how often tenants can make this node ask all others.
pub(super) async fn wait_for_turn(context: &Context) {
    if !context.keyspace.is_catalog() {
        // One call of each keyspace waits for the turn, so that a flood delays no other tenant for long.
        let _of_keyspace = context.keyspace.activity_turn.lock().await;
        let _of_node = context.api.monitor.tenant_turn.lock().await;
        tokio::time::sleep(TENANT_PAUSE).await;
    }
}

pub(crate) async fn activity(
    context: Rc<Context>,
    request: pb::ActivityRequest,
) -> Result<pb::ActivityResponse, Failure> {
    context.require(Need::Root).await?;
    let api = &context.api;
    let own = &context.keyspace;
    let handle = own.node.catalog();
    let other = other_keyspace(&context, &request.keyspace).await?;
    let first = find(&handle, other.unwrap_or(own.node.keyspace_name()))?;
    if other.is_none() && first.keyspace.id() != own.node.keyspace_id() {
        return Err(Error::KeyspaceNotFound.into());
    }
    wait_for_turn(&context).await;
    let now = unix_time();
    let nodes = handle.nodes();
    let columns = heat::Columns::new(now, request.window_s.into());
    let keyspace = first.keyspace.id().0;
    let start_s = columns.start_s;
    // A node that has lost its replica still has the samples of earlier calls.
    let limit =
        SAMPLES_MAX / u32::try_from(first.range.placement.replicas.len().max(1)).unwrap_or(1);
    let asked = nodes.iter().filter(|node| node.is_up());
    let asked = asked.map(|node| (node.id, pb::PeerSamplesRequest { keyspace, start_s, limit }));
    let (census, responses) = tokio::join!(
        overview::census(api, &handle),
        peer::ask::<_, pb::PeerSamplesResponse>(api, (Call::PeerSamples, PATIENCE), asked)
    );
    let census = census?;
    let compute = move || {
        let serving = first.range.placement.serving().map(|replica| replica.node);
        let missing =
            serving.filter(|node| !responses.get(node).is_some_and(Result::is_ok)).collect();
        let samples: Vec<_> =
            responses.into_values().flatten().flat_map(|one| one.samples).collect();
        pb::ActivityResponse {
            missing,
            busiest_keys: heat::rank(&samples, now, TOP),
            heat: columns.fill(&samples),
            start_s,
            step_s: columns.step_s.try_into().unwrap_or(u32::MAX),
            ..describe(&handle, &census, &first, request.skip as usize)
        }
    };
    own.pools.run(own.party(), compute).await
}

fn describe(handle: &Handle, census: &Census, first: &Placed, skip: usize) -> pb::ActivityResponse {
    let all = overview::select(handle, census, |one| one.keyspace.id() == first.keyspace.id());
    let figures = all.first().map(|&(_, figures)| figures).unwrap_or_default();
    let page = all.iter().skip(1).skip(skip).take(RANGES_AT_ONCE);
    // Each node of a data range has a replica of the root.
    let nodes = handle.nodes();
    let nodes = nodes.iter().filter(|node| first.range.placement.on(node.id).is_some());
    pb::ActivityResponse {
        keyspace: Some(overview::describe(handle, &(first, figures))),
        ranges: page.map(|one| overview::describe(handle, one)).collect(),
        nodes: nodes
            .map(|node| pb::Node { id: node.id, name: node.label(), ..Default::default() })
            .collect(),
        ..Default::default()
    }
}

pub(crate) async fn own_samples(
    context: Rc<Context>,
    pb::PeerSamplesRequest { keyspace, start_s, limit }: pb::PeerSamplesRequest,
) -> Result<pb::PeerSamplesResponse, Failure> {
    peer::node_of(&context)?;
    let samples = context.api.monitor.samples().of(keyspace, start_s, limit as usize);
    Ok(pb::PeerSamplesResponse { samples })
}
