//! quorate.v1.Clients: collects the [attribution](api::attribution) of all nodes. Tenants may ask about their own keyspace.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use api::attribution::{Scope, connections, ledger};
use api::budget::lock;
use api::pool::run_blocking;
use api::{Api, Call, Context, Failure};
use catalog::{DEFAULT_KEYSPACE, KeyspaceId};
use keyspace::{Code, Need};
use node::Handle;
use prost::Message;
use proto::quorate::peer as peer_pb;
use proto::quorate::v1 as pb;

use crate::keyspaces::{administer_locally, find};
use crate::peer::{self, REPORT_TIMEOUT};

/// The maximum length of a list in a request or a response, and the length for a request that names none.
const ENTRIES_MAX: u32 = 1000;
const ENTRIES_DEFAULT: u32 = 100;

/// The maximum length of the filter for issuers. Each node compares it with all its connections.
const ISSUER_BYTES_MAX: usize = 256;

fn limit_of(requested: u32) -> u32 {
    if requested == 0 { ENTRIES_DEFAULT } else { requested.min(ENTRIES_MAX) }
}

/// The requests of one call to all nodes, and the nodes that have not answered.
struct Survey<'a> {
    api: &'a Rc<Api>,
    catalog: Handle,
    /// The only node to ask, or 0.
    only: u64,
    missing: BTreeSet<u64>,
}

impl<'a> Survey<'a> {
    fn new(context: &'a Context) -> Result<Self, Failure> {
        let catalog = context.keyspace.node.catalog();
        Ok(Self { api: &context.api, catalog, only: 0, missing: BTreeSet::new() })
    }

    /// Checks the caller, and returns the keyspaces that it asks about.
    async fn admit(&self, context: &Context, named: &str) -> Result<Scope, Failure> {
        context.require(Need::Root).await?;
        let scope = match context.other_keyspace(named).await? {
            Some(name) => Scope::Only(find(&self.catalog, name)?.keyspace.id()),
            None if named.is_empty() && context.keyspace.is_catalog() => Scope::All,
            None => Scope::Only(context.keyspace.node.keyspace_id()),
        };
        context.wait_for_tenant_turn().await;
        Ok(scope)
    }

    /// Returns the responses by node. A node that is down or has failed in an earlier round is not asked.
    async fn ask<Q, A>(&mut self, call: Call, request: Q) -> BTreeMap<u64, A>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let mut requests = Vec::new();
        for node in self.catalog.nodes().iter() {
            if self.only != 0 && node.id != self.only {
                continue;
            }
            if node.is_up() && !self.missing.contains(&node.id) {
                requests.push((node.id, request.clone()));
            } else {
                self.missing.insert(node.id);
            }
        }
        let mut responses = BTreeMap::new();
        for (node, response) in peer::ask(self.api, (call, REPORT_TIMEOUT), requests).await {
            if let Ok(response) = response {
                responses.insert(node, response);
            } else {
                self.missing.insert(node);
            }
        }
        responses
    }

    /// Returns the ids of the nodes that have not answered, and the names of those and of the `mentioned` nodes.
    fn coverage(self, mentioned: impl Iterator<Item = u64>) -> pb::Coverage {
        let named: BTreeSet<_> = mentioned.chain(self.missing.iter().copied()).collect();
        let mut nodes = Vec::new();
        for node in self.catalog.nodes().iter().filter(|node| named.contains(&node.id)) {
            nodes.push(pb::Node { id: node.id, name: node.label(), ..Default::default() });
        }
        pb::Coverage { nodes, missing: self.missing.into_iter().collect() }
    }
}

/// Lists the connections of all nodes, in two rounds:
///
/// 1. Collect the lags of forwarded watches, which only the serving nodes know.
/// 2. Send these lags to each node, so that it can sort its own connections by them and return the first ones.
pub(crate) async fn list(
    context: Rc<Context>,
    request: pb::ClientListRequest,
) -> Result<pb::ClientListResponse, Failure> {
    let mut survey = Survey::new(&context)?;
    let keyspace = survey.admit(&context, &request.keyspace).await?.to_wire();
    if request.issuer.len() > ISSUER_BYTES_MAX {
        let text = format!("quorate: name at most {ISSUER_BYTES_MAX} bytes of an issuer");
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    let reports: BTreeMap<_, peer_pb::PeerLagsResponse> =
        survey.ask(Call::PeerLags, peer_pb::PeerLagsRequest { keyspace }).await;
    let mut lags: Vec<_> = reports.into_values().flat_map(|report| report.lags).collect();
    peer::keep_top(&mut lags, ENTRIES_MAX as usize, |lag| lag.revisions);

    survey.only = request.node;
    let order = request.order();
    let limit = limit_of(request.limit);
    let list = Some(pb::ClientListRequest { limit, ..request });
    let parts: BTreeMap<_, pb::ClientListResponse> = survey
        .ask(Call::PeerConnections, peer_pb::PeerConnectionsRequest { keyspace, list, lags })
        .await;
    let merge = move || {
        let mut all = pb::ClientListResponse::default();
        for (node, part) in parts {
            let own = part.connections.into_iter().map(|entry| pb::Connection { node, ..entry });
            all.connections.extend(own);
            all.total = all.total.saturating_add(part.total);
            all.ranking.extend(part.ranking);
        }
        all.connections.sort_by_key(|entry| connections::rank(entry, order));
        all.connections.truncate(limit as usize);
        all.ranking = ledger::merge(all.ranking, order, limit as usize);
        all
    };
    let mut all = context.keyspace.pools.run(context.keyspace.tenant_id(), merge).await?;
    all.coverage = Some(survey.coverage(all.connections.iter().map(|entry| entry.node)));
    Ok(all)
}

pub(crate) async fn close(
    context: Rc<Context>,
    request: pb::ClientCloseRequest,
) -> Result<pb::ClientCloseResponse, Failure> {
    let id = format!("{:x}", request.id);
    administer_locally(&context, Some(serde_json::json!({ "connection": id }))).await?;
    let mut survey = Survey::new(&context)?;
    let responses: BTreeMap<_, pb::ClientCloseResponse> =
        survey.ask(Call::PeerClose, request).await;
    if let Some(closed) = responses.into_values().find(|one| !one.address.is_empty()) {
        return Ok(closed);
    }
    let silent = survey.coverage(std::iter::empty()).nodes;
    let names: Vec<_> = silent.into_iter().map(|node| node.name).collect();
    let text = if names.is_empty() {
        format!("quorate: no node has connection {id}: see `quorate client list`")
    } else {
        format!(
            "quorate: no node that has answered has connection {id}. These have not: {}",
            names.join(", ")
        )
    };
    Err(Failure::new(Code::NotFound, text))
}

pub(crate) async fn slow_calls(
    context: Rc<Context>,
    request: pb::SlowCallListRequest,
) -> Result<pb::SlowCallListResponse, Failure> {
    let mut survey = Survey::new(&context)?;
    let keyspace = survey.admit(&context, &request.keyspace).await?.to_wire();
    let parts: BTreeMap<_, pb::SlowCallListResponse> =
        survey.ask(Call::PeerSlowCalls, peer_pb::PeerSlowCallsRequest { keyspace }).await;
    let mut calls = Vec::new();
    for (node, part) in parts {
        calls.extend(part.calls.into_iter().map(|call| pb::SlowCall { node, ..call }));
    }
    calls.sort_by_key(|call| Reverse(call.time_ms));
    calls.truncate(limit_of(request.limit) as usize);
    let coverage = Some(survey.coverage(calls.iter().map(|call| call.node)));
    Ok(pb::SlowCallListResponse { calls, coverage })
}

pub(crate) async fn renewals(
    context: Rc<Context>,
    request: pb::RenewalListRequest,
) -> Result<pb::RenewalListResponse, Failure> {
    let mut survey = Survey::new(&context)?;
    let keyspace = match survey.admit(&context, &request.keyspace).await? {
        Scope::Only(keyspace) => keyspace,
        // The catalog has no leases, so the call has come from `default`.
        Scope::All => find(&survey.catalog, DEFAULT_KEYSPACE)?.keyspace.id(),
    };
    if request.leases.len() > ENTRIES_MAX as usize {
        let text = format!("quorate: ask for at most {ENTRIES_MAX} leases at once");
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    let question = peer_pb::PeerRenewalsRequest { keyspace: keyspace.0, leases: request.leases };
    let parts: BTreeMap<_, pb::RenewalListResponse> =
        survey.ask(Call::PeerRenewals, question).await;
    let mut renewals: Vec<_> = parts.into_values().flat_map(|part| part.renewals).collect();
    // Keep the newest renewal of each lease. Comparing ages instead of times needs no synchronized clocks.
    renewals.sort_by_key(|renewal| (renewal.lease, renewal.age_ms));
    renewals.dedup_by_key(|renewal| renewal.lease);
    Ok(pb::RenewalListResponse { renewals, coverage: Some(survey.coverage(std::iter::empty())) })
}

pub(crate) async fn own_lags(
    context: Rc<Context>,
    request: peer_pb::PeerLagsRequest,
) -> Result<peer_pb::PeerLagsResponse, Failure> {
    peer::node_of(&context)?;
    let all = Arc::clone(&context.api.attribution.connections);
    let scope = Scope::of_wire(request.keyspace);
    let lags = run_blocking(move || all.forwarded_lags(scope, ENTRIES_MAX as usize)).await?;
    Ok(peer_pb::PeerLagsResponse { lags })
}

pub(crate) async fn own_connections(
    context: Rc<Context>,
    request: peer_pb::PeerConnectionsRequest,
) -> Result<pb::ClientListResponse, Failure> {
    peer::node_of(&context)?;
    let all = Arc::clone(&context.api.attribution.connections);
    let scope = Scope::of_wire(request.keyspace);
    run_blocking(move || all.list(scope, &request.list.unwrap_or_default(), &request.lags)).await
}

pub(crate) async fn close_own(
    context: Rc<Context>,
    request: pb::ClientCloseRequest,
) -> Result<pb::ClientCloseResponse, Failure> {
    peer::node_of(&context)?;
    let address = context.api.attribution.connections.close(request.id);
    if let Some(peer) = &address {
        tracing::info!(peer, "closed a connection, as an administrator has requested");
    }
    Ok(pb::ClientCloseResponse { address: address.unwrap_or_default() })
}

pub(crate) async fn own_slow_calls(
    context: Rc<Context>,
    request: peer_pb::PeerSlowCallsRequest,
) -> Result<pb::SlowCallListResponse, Failure> {
    peer::node_of(&context)?;
    let calls = lock(&context.api.attribution.slow_calls).of(Scope::of_wire(request.keyspace));
    Ok(pb::SlowCallListResponse { calls, coverage: None })
}

pub(crate) async fn own_renewals(
    context: Rc<Context>,
    request: peer_pb::PeerRenewalsRequest,
) -> Result<pb::RenewalListResponse, Failure> {
    peer::node_of(&context)?;
    let renewers = lock(&context.api.attribution.renewers);
    let keyspace = KeyspaceId(request.keyspace);
    let now = Instant::now();
    let renewals = request.leases.iter().filter_map(|&lease| renewers.of(keyspace, lease, now));
    Ok(pb::RenewalListResponse { renewals: renewals.collect(), coverage: None })
}
