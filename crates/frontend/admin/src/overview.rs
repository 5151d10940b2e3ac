//! The calls of quorate.v1.Monitor that describe the whole cluster. They wait only briefly for other nodes, and wake no range.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::monitor::history;
use api::pool::run_blocking;
use api::{Api, Call, Context, Failure};
use catalog::{Catalog as _, Placed};
use keyspace::Error;
use node::{Handle, NodeId, RangeId, RangeReport};
use placement::{Node, ReplicaState};
use proto::quorate::peer as peer_pb;
use proto::quorate::v1 as pb;

use crate::census::{Census, RangeFigures};
use crate::keyspaces::administer_locally;
use crate::peer::{self, RANGES_AT_ONCE, REPORT_TIMEOUT};
use crate::state::Admin;
use crate::{nodes, ranges, status};

/// How long a call waits for the reports of other nodes. A report that arrives later is stored for the next call.
pub(crate) const PATIENCE: Duration = Duration::from_millis(600);
/// A chart ends with the last point that all nodes have reported, but no longer ago than this.
const CHART_DELAY_MAX_S: u64 = 10;

/// Returns the census, after a new round of reports if one is due. `handle` is that of the catalog.
pub(crate) async fn census(
    admin: Arc<Admin>,
    api: &Rc<Api>,
    handle: &Handle,
) -> Result<Census, Failure> {
    let api = Rc::clone(api);
    let handle = handle.clone();
    // The round runs in its own task, and holds the lock even if its call is cancelled. Otherwise cancelled calls could read the catalog
    // again and again.
    let turn = admin.census_turn.clone().lock_owned().await;
    let round = tokio::task::spawn_local(async move {
        let _turn = turn;
        if admin.census().is_due(Instant::now()) {
            renew(&admin, &api, &handle).await?;
        }
        Ok(admin.census().clone())
    });
    round.await.map_err(|_| Error::Stopped)?
}

async fn renew(admin: &Arc<Admin>, api: &Rc<Api>, handle: &Handle) -> Result<(), Failure> {
    let view = handle.view();
    let known = admin.census().clone();
    let revision = view.revision().0;
    let read = move || {
        let mut all = view.all_placed()?;
        all.retain(|one| one.keyspace.splits_and_merges.reserved() != Some(one.range.id()));
        all.sort_by_cached_key(|Placed { keyspace, range }| {
            (keyspace.name.clone(), range.sequencer(), range.start.clone())
        });
        Ok::<_, Error>(all.into())
    };
    let ranges =
        if known.revision == revision { known.ranges } else { run_blocking(read).await?? };
    let requests = {
        let mut census = admin.census();
        census.ranges = ranges;
        census.revision = revision;
        census.begin_round(Instant::now(), &handle.nodes())
    };
    let mut calls = tokio::task::JoinSet::new();
    for request in requests {
        let admin = Arc::clone(admin);
        let api = Rc::clone(api);
        calls.spawn_local(async move {
            for (node, report) in
                peer::ask(&api, (Call::PeerCensus, REPORT_TIMEOUT), [request]).await
            {
                admin.census().answered(Instant::now(), node, report.ok());
            }
        });
    }
    let _may_be_late =
        tokio::time::timeout(PATIENCE, tokio::task::spawn_local(calls.join_all())).await;
    Ok(())
}

pub(crate) async fn report(
    admin: Arc<Admin>,
    context: Rc<Context>,
    request: peer_pb::PeerCensusRequest,
) -> Result<peer_pb::PeerCensusResponse, Failure> {
    let handle = peer::node_of(&context)?;
    let own = handle.member_id();
    let nodes = handle.nodes();
    let figures = |(range, report): (RangeId, RangeReport)| {
        let RangeReport {
            size_bytes, revision, keys, calls_per_s, leader, last, lags, backup, ..
        } = report;
        let led_term = last?.term.0 * u64::from(leader == Some(NodeId(own)));
        let lag_entries = lags.iter().map(|&(_, lag)| lag).max().unwrap_or(0);
        let found = peer_pb::ReplicaFigures {
            range: range.0,
            led_term,
            revision,
            size_bytes,
            keys,
            calls_per_s,
            lag_entries,
            backup_age_ms: backup.as_ref().map(|status| status.age_ms),
            backup_revision: backup.and_then(|status| status.revision).unwrap_or(0),
        };
        (led_term > 0 || leader.is_none() || calls_per_s > 0).then_some(found)
    };
    let ranges: Vec<_> = request.ranges.into_iter().map(RangeId).collect();
    let replicas = peer::describe(handle, &ranges).await?.into_iter().filter_map(figures).collect();
    let link = |other: &Node| pb::Link {
        node: other.id,
        round_trip_us: handle
            .round_trip(other.id)
            .map_or(0, |time| time.as_micros().try_into().unwrap_or(u32::MAX)),
        is_broken: !other.is_up()
            || nodes.iter().any(|node| node.id == own && node.unheard.contains(&other.id)),
    };
    Ok(peer_pb::PeerCensusResponse {
        node: Some(peer::own_node(handle)),
        problems: status::own_problems(handle),
        links: nodes.iter().filter(|node| node.id != own).map(link).collect(),
        history: context.api.monitor.history().after(request.after_s).collect(),
        replicas,
        certificates: admin.certificates().clone(),
    })
}

pub(crate) async fn overview(
    admin: Arc<Admin>,
    context: Rc<Context>,
    request: pb::OverviewRequest,
) -> Result<pb::OverviewResponse, Failure> {
    let handle = administer_locally(&context, None).await?;
    let census = census(admin, &context.api, &handle).await?;
    run_blocking(move || summarize(&handle, &census, request)).await
}

fn summarize(
    handle: &Handle,
    census: &Census,
    request: pb::OverviewRequest,
) -> pb::OverviewResponse {
    let all = handle.nodes();
    let observer = status::observer(handle);
    let mut sums = pb::OverviewResponse::default();
    let mut counts = BTreeMap::<u64, (u64, u64)>::new();
    for (Placed { range, .. }, figures) in census.ranges.iter().zip(census.figures(&all)) {
        let replicas =
            range.placement.replicas.iter().filter(|one| one.state() != ReplicaState::Removed);
        for replica in replicas {
            counts.entry(replica.node).or_default().0 += 1;
        }
        counts.entry(figures.leader).or_default().1 += 1;
        sums.ranges += 1;
        sums.keyspaces += u32::from(range.sequencer().is_none());
        sums.moving += u32::from(range.placement.is_moving());
    }
    let describe = |node: &Node| {
        let report = census.reports.get(&node.id);
        let fresh = census.fresh(node);
        let own = report.and_then(|report| report.content.node.clone()).unwrap_or_default();
        let (replicas, leaders) = counts.get(&node.id).copied().unwrap_or_default();
        pb::NodeOverview {
            node: Some(nodes::describe_node(node, pb::Node { replicas, leaders, ..own })),
            age_s: report.and_then(|report| report.received_at.elapsed().as_secs().try_into().ok()),
            is_stale: fresh.is_none(),
            certificates: report.map(|one| one.content.certificates.clone()).unwrap_or_default(),
            links: match fresh {
                Some(report) if request.links => report.content.links.clone(),
                _ => Default::default(),
            },
        }
    };
    let mut nodes: Vec<_> = all.iter().collect();
    nodes.sort_by_key(|node| &node.name);
    let fresh = all.iter().filter_map(|node| census.fresh(node));
    let end_s = fresh.clone().map(|one| one.history.last_s()).fold(observer.time_s, u64::min);
    let end_s = end_s.max(observer.time_s.saturating_sub(CHART_DELAY_MAX_S));
    let charted = census.reports.iter().filter(|(id, _)| [0, **id].contains(&request.node));
    let histories: Vec<_> = charted.map(|(_, report)| &report.history).collect();
    let problems = fresh.flat_map(|report| &report.content.problems);
    pb::OverviewResponse {
        observer: Some(observer),
        margin: status::margin(&census.ranges, &all),
        problems: status::merge_problems(status::own_problems(handle), problems),
        nodes: nodes.into_iter().map(describe).collect(),
        history: history::chart(&histories, end_s, request.window_s.into()),
        step_s: history::chart_step_s(request.window_s.into()).try_into().unwrap_or(u32::MAX),
        ..sums
    }
}

pub(crate) async fn search(
    admin: Arc<Admin>,
    context: Rc<Context>,
    request: pb::RangeSearchRequest,
) -> Result<pb::RangeSearchResponse, Failure> {
    let handle = administer_locally(&context, None).await?;
    let census = census(admin, &context.api, &handle).await?;
    let search = move || {
        let mut all = select(&handle, &census, |Placed { keyspace, range }| {
            keyspace.name.contains(&request.text)
                && (request.data_ranges || range.sequencer().is_none())
        });
        match request.order() {
            pb::RangeOrder::Name => {}
            pb::RangeOrder::Size => {
                all.sort_by_key(|(_, figures)| Reverse(figures.newest.size_bytes))
            }
            pb::RangeOrder::Load => all.sort_by_key(|(_, figures)| Reverse(figures.calls_per_s)),
            pb::RangeOrder::BackupAge => {
                all.sort_by_cached_key(|one| Reverse(backup_lack_ms(&handle, one)));
            }
            pb::RangeOrder::Change => {
                all.sort_by_cached_key(|(Placed { keyspace, range }, figures)| {
                    (figures.leader != 0, !range.placement.is_moving(), !keyspace.is_split())
                })
            }
        }
        let limit =
            Some(request.limit as usize).filter(|limit| (1..RANGES_AT_ONCE).contains(limit));
        let page = all.iter().skip(request.skip as usize).take(limit.unwrap_or(RANGES_AT_ONCE));
        let mut ranges: Vec<_> = page.map(|one| describe(&handle, &census, one)).collect();
        if !request.data_ranges {
            for one in &mut ranges {
                ranges::add_data_problems(&handle, one);
            }
        }
        pb::RangeSearchResponse { ranges, total: all.len().try_into().unwrap_or(u32::MAX) }
    };
    run_blocking(search).await
}

/// For how long the backup of a keyspace has lacked a change. It is the maximum if the keyspace has a target, but no backup is known to
/// exist. `None` without a target.
fn backup_lack_ms(handle: &Handle, (placed, figures): &(&Placed, RangeFigures)) -> Option<u64> {
    let backups = catalog::Backups::of_keyspace(&handle.view(), &placed.keyspace).ok()?;
    match backups.coverage(&placed.keyspace) {
        catalog::Coverage::Off => None,
        catalog::Coverage::Target(_) if figures.newest.backup_revision > 0 => {
            Some(figures.newest.backup_age_ms.unwrap_or(u64::MAX))
        }
        catalog::Coverage::Target(_) | catalog::Coverage::Constrained => Some(u64::MAX),
    }
}

/// Some ranges of a census with their figures.
pub(crate) fn select<'a>(
    handle: &Handle,
    census: &'a Census,
    is_wanted: impl Fn(&Placed) -> bool,
) -> Vec<(&'a Placed, RangeFigures)> {
    let all = census.ranges.iter().zip(census.figures(&handle.nodes()));
    all.filter(|(placed, _)| is_wanted(placed)).collect()
}

pub(crate) fn describe(
    handle: &Handle,
    census: &Census,
    &(placed, figures): &(&Placed, RangeFigures),
) -> pb::Keyspace {
    let RangeFigures { leader, calls_per_s, newest, leaderless_ranges } = figures;
    let peer_pb::ReplicaFigures { revision, size_bytes, keys, lag_entries, .. } = newest;
    let mut state = pb::Keyspace {
        leader,
        calls_per_s,
        revision,
        size_bytes,
        keys,
        leaderless_ranges,
        lag_entries,
        backup: Some(pb::BackupStatus {
            age_ms: newest.backup_age_ms,
            revision: newest.backup_revision,
            ..Default::default()
        }),
        ..Default::default()
    };
    for replica in &placed.range.placement.replicas {
        match (replica.state(), replica.is_learner) {
            (ReplicaState::Removed, _) => {}
            (ReplicaState::Joining, _) | (_, true) => state.learners.push(replica.node),
            (_, false) => state.voters.push(replica.node),
        }
    }
    if census.is_rate_limited(&handle.nodes(), &placed.keyspace.name) {
        state.set_state(pb::KeyspaceState::RateLimited);
    }
    ranges::combine(placed.clone(), state, handle)
}
