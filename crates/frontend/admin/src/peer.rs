//! quorate.peer.Peer: what a node tells others about itself, and how it asks them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;
use std::time::Duration;

use api::forward::{Outgoing, Target};
use api::monitor::{Monitor, unix_time};
use api::pool::run_blocking;
use api::{Api, Call, Context, Failure};
use bytes::Bytes;
use catalog::{Catalog as _, Placed, SYSTEM_RANGE};
use keyspace::{Code, Error};
use mvcc::{KeySpan, View};
use node::{Handle, NodeId, RangeId, RangeReport, ShardId};
use prost::Message;
use proto::quorate::peer as peer_pb;
use proto::quorate::v1 as pb;

use crate::archives::refusal;
use crate::heat;

/// The number of replicas that the core describes in one request, so that it is not blocked for long.
pub(crate) const RANGES_AT_ONCE: usize = 256;

/// How long a node may take to report.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The length at which a ranking cuts its keys.
const KEY_BYTES_MAX: usize = 256;

/// Makes one call to each of these nodes at the same time, which may include this one.
pub(crate) async fn ask<Q, A>(
    api: &Rc<Api>,
    (call, timeout): (Call, Duration),
    requests: impl IntoIterator<Item = (u64, Q)>,
) -> BTreeMap<u64, Result<A, Failure>>
where
    Q: Message + 'static,
    A: Message + Default + 'static,
{
    let mut calls = tokio::task::JoinSet::new();
    for (node, request) in requests {
        let api = Rc::clone(api);
        calls.spawn_local(async move {
            let client = api.own_client();
            let outgoing = Outgoing::new(&client, Target::Node(node), call);
            let response = tokio::time::timeout(timeout, api.ask(&outgoing, &request)).await;
            (node, response.unwrap_or_else(|_| Err(Failure::deadline_exceeded())))
        });
    }
    calls.join_all().await.into_iter().collect()
}

/// Asks all other running nodes whether they can use something that every node needs. Returns the first refusal, with the name of its node.
/// Ignores a node that is unreachable or goes down, so that one failed node blocks no command. But a node that stays up and does not answer in
/// time counts as a refusal: its test probably hangs.
pub(crate) async fn ask_for_consent<Q: Message + Clone + 'static>(
    context: &Context,
    call: (Call, Duration),
    request: &Q,
    needed: &str,
) -> Result<(), Failure> {
    let handle = &context.keyspace.node;
    let nodes = handle.nodes();
    let others = nodes.iter().filter(|node| node.is_up() && node.id != handle.member_id());
    let requests = others.map(|node| (node.id, request.clone()));
    let answers = ask::<_, pb::Done>(&context.api, call, requests).await;
    for node in handle.nodes().iter() {
        let failure = match answers.get(&node.id) {
            Some(Err(failure)) if failure.code == Code::FailedPrecondition => failure,
            Some(Err(failure)) if failure.code == Code::DeadlineExceeded && node.is_up() => {
                &refusal(format!("the test has not ended within {} s", call.1.as_secs()))
            }
            _ => continue,
        };
        let name = node.label();
        let message = format!("{} (on node {name}; every node needs {needed})", failure.message);
        return Err(Failure { message: message.into(), ..*failure });
    }
    Ok(())
}

/// Returns the ids of those of these ranges that are placed on `node`.
pub(crate) fn ranges_on(keyspaces: &[Placed], node: &placement::Node) -> Vec<u64> {
    let ranges = keyspaces.iter().map(|placed| &placed.range);
    ranges.filter(|range| range.placement.on(node.id).is_some()).map(|range| range.id().0).collect()
}

/// Asks each node about its replicas of some ranges. Returns for each range the nodes that have data of it, with their
/// reports. Also returns an error if a node has not responded.
pub(crate) async fn ask_for_replicas(
    api: &Rc<Api>,
    handle: &Handle,
    ranges_on: &dyn Fn(&placement::Node) -> Vec<u64>,
) -> (BTreeMap<u64, Vec<(u64, peer_pb::ReplicaReport)>>, Option<Failure>) {
    let nodes = handle.nodes();
    let requests = nodes
        .iter()
        .map(|node| (node.id, peer_pb::PeerReplicasRequest { ranges: ranges_on(node) }));
    let requests = requests.filter(|(_, request)| !request.ranges.is_empty());
    let mut reports = BTreeMap::<_, Vec<_>>::new();
    let mut failure = None;
    for (node, response) in ask(api, (Call::PeerReplicas, REPORT_TIMEOUT), requests).await {
        let response: peer_pb::PeerReplicasResponse =
            response.map_err(|status| failure = Some(status)).unwrap_or_default();
        for report in response.replicas.into_iter().filter(|report| report.last_term > 0) {
            let range = report.keyspace.as_ref().map_or(0, |keyspace| keyspace.range);
            reports.entry(range).or_default().push((node, report));
        }
    }
    (reports, failure)
}

/// Returns the name of a range's keyspace. `None` if the range no longer exists, and for the catalog, which rankings leave out.
fn name_of(handle: &Handle, range: u64) -> Option<String> {
    Some(handle.view().placed(RangeId(range)).ok()??.keyspace.name)
}

pub(crate) fn node_of(context: &Context) -> Result<&Handle, Failure> {
    if !context.client().is_node {
        return Err(Failure::new(Code::PermissionDenied, "quorate: only nodes can make this call"));
    }
    Ok(&context.keyspace.node)
}

/// Reports on replicas of this node, without blocking its core for long. The report is empty for a range in a stalled shard.
pub(crate) async fn describe(
    handle: &Handle,
    ranges: &[RangeId],
) -> Result<Vec<(RangeId, RangeReport)>, Error> {
    let mut reports = Vec::new();
    for some in ranges.chunks(RANGES_AT_ONCE) {
        for (&range, report) in some.iter().zip(handle.describe_unless_stalled(some).await?) {
            reports.push((range, report.unwrap_or_default()));
        }
    }
    Ok(reports)
}

/// The first ranges of the keyspaces whose rate limits keep refusing calls on this node.
fn rate_limited_ranges(handle: &Handle) -> Vec<RangeId> {
    let catalog = handle.view();
    let problems = handle.problems();
    let of_kind = problems.iter().filter(|one| one.kind == node::ProblemKind::RateLimited);
    let names = of_kind.flat_map(|problem| &problem.keyspaces);
    names.filter_map(|name| catalog.keyspace_named(name).ok()??.ranges().next()).collect()
}

pub(crate) async fn replicas(
    context: Rc<Context>,
    request: peer_pb::PeerReplicasRequest,
) -> Result<peer_pb::PeerReplicasResponse, Failure> {
    let ranges: Vec<RangeId> = request.ranges.into_iter().map(RangeId).collect();
    let ids = |nodes: Vec<NodeId>| {
        let mut ids: Vec<u64> = nodes.into_iter().map(|node| node.0).collect();
        ids.sort_unstable();
        ids
    };
    let rate_limited = rate_limited_ranges(&context.keyspace.node);
    let convert = |(range, report): (RangeId, RangeReport)| {
        let RangeReport { size_bytes, revision, keys, calls_per_s, has_quorum, last, .. } = report;
        let state = if rate_limited.contains(&range) {
            pb::KeyspaceState::RateLimited
        } else {
            pb::KeyspaceState::Ready
        };
        let keyspace = pb::Keyspace {
            state: state.into(),
            range: range.0,
            leader: report.leader.map_or(0, |node| node.0),
            voters: ids(report.voters),
            learners: ids(report.learners),
            lag_entries: report.lags.iter().map(|&(_, lag)| lag).max().unwrap_or(0),
            size_bytes,
            revision,
            keys,
            calls_per_s,
            backup: report.backup.map(|status| pb::BackupStatus {
                epoch: status.epoch,
                age_ms: Some(status.age_ms),
                revision: status.revision.unwrap_or(0),
                error: status.error.unwrap_or_default(),
                checked_ms: status.checked_ms.unwrap_or(0),
                ..Default::default()
            }),
            ..pb::Keyspace::default()
        };
        let (last_term, last_index) = last.map_or((0, 0), |last| (last.term.0, last.index.0));
        peer_pb::ReplicaReport { keyspace: Some(keyspace), last_term, last_index, has_quorum }
    };
    // A stalled shard makes this call fail, instead of giving an empty report. From that, a recovery would conclude that this node has no
    // data.
    let handle = node_of(&context)?;
    let mut replicas = Vec::new();
    for some in ranges.chunks(RANGES_AT_ONCE) {
        let reports = handle.describe(some.to_vec()).await?;
        replicas.extend(some.iter().copied().zip(reports).map(convert));
    }
    Ok(peer_pb::PeerReplicasResponse { replicas })
}

/// Keeps the `count` items with the highest amounts, in order.
pub(crate) fn keep_top<T>(items: &mut Vec<T>, count: usize, amount: impl Fn(&T) -> u64) {
    items.sort_by_key(|item| Reverse(amount(item)));
    items.truncate(count);
}

pub(crate) async fn report(
    context: Rc<Context>,
    request: pb::NodeListRequest,
) -> Result<peer_pb::PeerReportResponse, Failure> {
    let handle = node_of(&context)?;
    let top = request.top as usize;
    let mut led = describe(handle, &handle.ranges_led().await?).await?;
    let mut lag_entries = HashMap::new();
    for (node, lag) in led.iter().flat_map(|(_, report)| &report.lags) {
        *lag_entries.entry(node.0).or_default() += lag;
    }
    // The leadership of the catalog is counted only on a node that is not serving, because an operator then waits for the count to reach 0.
    let must_hand_over = |node: &placement::Node| {
        node.id == handle.member_id() && node.duty != placement::Duty::Serving
    };
    let all = led.len();
    led.retain(|(range, _)| *range != SYSTEM_RANGE);
    let leaders = if handle.nodes().iter().any(must_hand_over) { all } else { led.len() } as u64;
    let mut sizes: Vec<_> =
        led.iter().map(|(range, report)| (range.0, report.size_bytes)).collect();
    sizes.sort_by_key(|&(_, bytes)| Reverse(bytes));
    let mut rates: Vec<_> =
        handle.busy_ranges().iter().map(|&(range, rate)| (range.0, rate)).collect();

    keep_top(&mut rates, top, |&(_, rate)| rate);

    // Rank only the first range of each keyspace, because the size of a sequencer includes its data ranges.
    let is_first = |&(range, _): &(u64, u64)| matches!(handle.view().descriptor(RangeId(range)), Ok(Some(found)) if found.sequencer().is_none());
    let searched = if request.largest_keys { &sizes[..] } else { &[] };
    let backup_age = |(range, report): &(RangeId, RangeReport)| {
        let status = report.backup.as_ref().filter(|status| status.revision.is_some())?;
        Some((range.0, status.age_ms))
    };
    Ok(peer_pb::PeerReportResponse {
        backup_ages_ms: led.iter().filter_map(backup_age).collect(),
        node: Some(pb::Node { leaders, ..own_node(handle) }),
        problems: crate::status::own_problems(handle),
        unscoped: Some(crate::unscoped::own(&context).await?),
        lag_entries,
        calls_per_s: rates.into_iter().collect(),
        busiest_keys: busiest_keys(handle, &context.api.monitor, top),
        largest_keys: largest_keys(handle, searched, top).await?,
        size_bytes: sizes.into_iter().filter(is_first).take(top).collect(),
    })
}

/// The fields of this node that only it knows.
pub(crate) fn own_node(handle: &Handle) -> pb::Node {
    let (disk_used_bytes, disk_free_bytes) = handle.disk_bytes();
    pb::Node {
        version: api::VERSION.to_owned(),
        calls_per_s: handle.busy_ranges().iter().map(|&(_, rate)| rate).sum(),
        disk_used_bytes,
        disk_free_bytes,
        core_threads: shard_loads(handle),
        clock: Some(handle.wall_clock()),
        ..pb::Node::default()
    }
}

fn shard_loads(handle: &Handle) -> Vec<pb::CoreThreadLoad> {
    let convert = |(shard, load): (usize, node::ShardLoad)| pb::CoreThreadLoad {
        busy_percent: load.busy_percent,
        queued_events: load.queued as u64,
        replicas: load.ranges as u64,
        leaders: load.ranges_led as u64,
        is_stalled: handle.is_stalled(ShardId(shard)),
    };
    handle.shard_loads().into_iter().enumerate().map(convert).collect()
}

#[expect(clippy::cast_possible_truncation, reason = "the ranking has whole numbers")]
fn busiest_keys(handle: &Handle, monitor: &Monitor, top: usize) -> Vec<pb::RankedKey> {
    let now = unix_time();
    let mut all = Vec::new();
    let samples = monitor.samples().since(heat::recent_s(now));
    for (id, samples) in samples {
        let rates = heat::rank(&samples, now, top).into_iter();
        all.extend(rates.map(|rate| (id, rate.name, rate.calls_per_s as u64)));
    }
    keep_top(&mut all, top, |&(.., amount)| amount);
    let ranked = |(id, key, amount)| {
        let keyspace = handle.view().keyspace(catalog::KeyspaceId(id)).ok()??.name;
        (amount > 1).then_some(pb::RankedKey { keyspace, key, amount })
    };
    all.into_iter().filter_map(ranked).collect()
}

/// Returns the `top` keys with the largest values. Scans the ranges, the largest first, and stops at one that is too small to contain a key
/// for the ranking.
async fn largest_keys(
    handle: &Handle,
    sizes: &[(u64, u64)],
    top: usize,
) -> Result<Vec<pb::RankedKey>, Failure> {
    let mut ranking: Vec<pb::RankedKey> = Vec::new();
    for &(range, bytes) in sizes {
        if bytes <= threshold(&ranking, top) {
            break;
        }
        let Some(name) = name_of(handle, range) else { continue };
        // The keyspace may have moved meanwhile.
        let Ok(keyspace) = handle.keyspace(&name).await else { continue };
        let Some(view) = view_of(&keyspace, range).await else { continue };
        let pacer = handle.pacer();
        let search = move || rank_keys(&view, &name, (ranking, top), &*pacer);
        ranking =
            run_blocking(search).await?.map_err(|error| Failure::internal(error.to_string()))?;
    }
    Ok(ranking)
}

/// Returns a view of the local replica of a data range, or of the only range of a keyspace.
async fn view_of(keyspace: &Handle, range: u64) -> Option<View> {
    let view = keyspace.view();
    let Ok(layout) = keyspace.layout(&view) else { return Some(view) };
    // Read one key, to wake the replica if it hibernates. The key must not be empty.
    let key = layout.range(RangeId(range))?.start.clone().max("\0".into());
    let read = proto::etcdserverpb::RangeRequest {
        key,
        serializable: true,
        keys_only: true,
        ..Default::default()
    };
    keyspace.execute(keyspace::Request::Range(read)).await.ok()?;
    keyspace.data_view(RangeId(range))
}

/// The amount that a key must exceed to enter a ranking.
fn threshold(ranking: &[pb::RankedKey], top: usize) -> u64 {
    ranking.get(top.saturating_sub(1)).map_or(0, |last| last.amount)
}

fn rank_keys(
    view: &View,
    keyspace: &str,
    (mut ranking, top): (Vec<pb::RankedKey>, usize),
    pacer: &dyn node::Pacer,
) -> Result<Vec<pb::RankedKey>, mvcc::ReadError> {
    pacer.resume();
    for record in view.scan(&KeySpan { start: Bytes::new(), end: None }, view.revision())? {
        let record = record?;
        let amount = record.value().len() as u64;
        if amount > threshold(&ranking, top) {
            let key = record.key().iter().copied().take(KEY_BYTES_MAX).collect();
            ranking.push(pb::RankedKey { keyspace: keyspace.to_owned(), key, amount });
            keep_top(&mut ranking, top, |key| key.amount);
        }
        pacer.pause();
    }
    Ok(ranking)
}

pub(crate) async fn recover(
    context: Rc<Context>,
    request: peer_pb::PeerRecoverRequest,
) -> Result<pb::Done, Failure> {
    node_of(&context)?.recover_catalog(request.lost.into_iter().map(NodeId).collect()).await?;
    Ok(pb::Done {})
}
