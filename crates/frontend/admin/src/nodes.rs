//! quorate.v1.Nodes: shows and manages the nodes. All calls need a cluster administrator.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use api::pool::run_blocking;
use api::{Call, Context, Failure, audit};
use catalog::{Catalog as _, KeyspacePhase, NodeAction, NodeChange, Placed, SettingsChange};
use keyspace::{Caller, Code, Command, Error};
use mvcc::View;
use node::{Handle, RangeId};
use placement::{Disk, Duty, Health, Node, ReplicaState};
use proto::quorate::peer as peer_pb;
use proto::quorate::v1 as pb;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde_json::json;

use crate::keyspaces::{administer, administer_locally};
use crate::peer::{self, REPORT_TIMEOUT, keep_top};
use crate::{status, unscoped};

/// The maximum length of the rankings.
const TOP_MAX: u32 = 100;

/// How long the search for the largest keys may take.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3600);

/// The bounds for the timeouts of the placement controller. The minimum is two election timeouts, because a node counts as down only after
/// that time.
const PATIENCE_MIN_TIMEOUTS: u32 = 2;
const PATIENCE_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// The number of backups whose ages the status shows.
const OLDEST_BACKUPS: usize = 10;

/// A summary of the catalog records of all keyspaces.
#[derive(Default)]
struct Survey {
    counts: pb::NodeListResponse,
    replicas: BTreeMap<u64, u64>,
    unconverged: Vec<Placed>,
}

fn survey(view: &View, nodes: &[Node], top: usize) -> Result<Survey, Error> {
    let mut survey = Survey::default();
    let ranges = view.all_placed()?;
    survey.counts.margin = status::margin(&ranges, nodes);
    survey.counts.has_backup_target = !catalog::Backups::of(view)?.targets.is_empty();
    for placed in ranges {
        let placement = &placed.range.placement;
        for replica in placement.replicas.iter().filter(|one| one.state() != ReplicaState::Removed)
        {
            *survey.replicas.entry(replica.node).or_default() += 1;
        }
        let is_ready = placed.keyspace.phase() == KeyspacePhase::Ready;
        let is_troubled = !placed.problems(placement.leader, nodes).is_empty();
        let counts = &mut survey.counts;
        counts.keyspaces += u64::from(placed.range.sequencer().is_none());
        counts.has_commit_wait |= placed.keyspace.settings.commit_wait();
        counts.moving += u64::from(placement.is_moving());
        counts.troubled += u64::from(is_troubled);
        counts.under_replicated += u64::from(is_ready && placed.lacks_replicas(nodes));
        if placement.is_moving() || is_troubled {
            survey.unconverged.push(placed);
        }
    }
    keep_top(&mut survey.unconverged, top, |placed| placed.range.placement.is_moving().into());
    Ok(survey)
}

pub(crate) fn describe_node(node: &Node, own: pb::Node) -> pb::Node {
    let duty = match node.duty {
        Duty::Serving => "serving",
        Duty::Draining => "draining",
        Duty::Waiting => "waiting",
        Duty::Leaving => "leaving",
    };
    let health = match node.health {
        Health::Steady | Health::Suspect | Health::Returned => "up",
        Health::Silent | Health::Down => "down",
        Health::Overdue | Health::Dead => "dead",
    };
    let disk = match node.disk {
        Disk::Full => "full",
        Disk::AlmostFull => "low",
        _ if !node.refused_keyspaces.is_empty() => "low",
        Disk::Ample | Disk::Scarce => "ample",
    };
    let Node { id, name, locality, is_voter, .. } = node.clone();
    let duty = duty.into();
    let health = health.into();
    let has_joined = node.has_joined;
    pb::Node { id, name, locality, is_voter, duty, health, has_joined, disk: disk.into(), ..own }
}

/// Returns the keyspaces whose backups are the oldest. `ages_ms` has the age of each backup by range id.
fn oldest_backups(
    catalog: &View,
    ages_ms: BTreeMap<u64, u64>,
) -> Result<Vec<pb::BackupAge>, Error> {
    let mut ages_ms = Vec::from_iter(ages_ms);
    keep_top(&mut ages_ms, OLDEST_BACKUPS, |&(_, age_ms)| age_ms);
    let mut oldest = Vec::new();
    for (range, age_ms) in ages_ms {
        if let Some(placed) = catalog.placed(node::RangeId(range))? {
            oldest.push(pb::BackupAge { keyspace: placed.keyspace.name, age_ms });
        }
    }
    Ok(oldest)
}

pub(crate) async fn list(
    context: Rc<Context>,
    request: pb::NodeListRequest,
) -> Result<pb::NodeListResponse, Failure> {
    let handle = administer_locally(&context, None).await?;
    let request = pb::NodeListRequest { top: request.top.min(TOP_MAX), ..request };
    let nodes = handle.nodes();
    let top = request.top as usize;
    let timeout = if request.largest_keys { SEARCH_TIMEOUT } else { REPORT_TIMEOUT };
    let requests = nodes.iter().filter(|node| node.is_up()).map(|node| (node.id, request));
    let responses = peer::ask(&context.api, (Call::PeerReport, timeout), requests).await;
    let is_mute = |node: &&Node| {
        let has_timed_out = matches!(responses.get(&node.id), Some(Err(failure)) if failure.code == Code::DeadlineExceeded);
        has_timed_out && node.health == Health::Steady
    };
    let mute: Vec<_> = handle.nodes().iter().filter(is_mute).map(status::mute_node).collect();
    let reports: BTreeMap<u64, peer_pb::PeerReportResponse> =
        responses.into_iter().filter_map(|(node, report)| Some((node, report.ok()?))).collect();
    let view = handle.view();
    let all = handle.nodes();
    let members = view.members()?;
    let Survey { counts, replicas, unconverged } =
        run_blocking(move || survey(&view, &all, top)).await??;
    let describe = |node: &Node| pb::Node {
        replicas: replicas.get(&node.id).copied().unwrap_or(0),
        peer_urls: members
            .iter()
            .filter(|one| one.id == node.id)
            .flat_map(|one| one.peer_urls.clone())
            .collect(),
        lag_entries: reports.values().filter_map(|report| report.lag_entries.get(&node.id)).sum(),
        ..describe_node(
            node,
            reports.get(&node.id).and_then(|own| own.node.clone()).unwrap_or_default(),
        )
    };
    let mut nodes: Vec<pb::Node> = nodes.iter().map(describe).collect();
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    let sizes = reports.values().flat_map(|report| report.size_bytes.clone());
    let rates = reports.values().flat_map(|report| report.calls_per_s.clone());
    let problems = reports.values().flat_map(|report| &report.problems).chain(&mute);
    let mut own_problems = status::own_problems(&handle);
    own_problems
        .extend(unscoped::in_reports(&handle, &reports).as_ref().and_then(unscoped::problem));
    let ages_ms: BTreeMap<_, _> =
        reports.values().flat_map(|report| report.backup_ages_ms.clone()).collect();
    Ok(pb::NodeListResponse {
        cluster_id: handle.cluster_id(),
        backed_up: ages_ms.len() as u64,
        oldest_backups: oldest_backups(&handle.view(), ages_ms)?,
        nodes,
        problems: status::merge_problems(own_problems, problems),
        observer: Some(status::observer(&handle)),
        unconverged: crate::ranges::describe(&context.api, &handle, unconverged).await,
        largest: rank_keyspaces(&context, &handle, ranking(sizes, top)).await,
        busiest: rank_keyspaces(&context, &handle, ranking(rates, top)).await,
        busiest_keys: rank_keys(reports.values().flat_map(|report| &report.busiest_keys), top),
        largest_keys: rank_keys(reports.values().flat_map(|report| &report.largest_keys), top),
        ..counts
    })
}

/// Adds the amounts of equal items, and returns the highest sums.
fn ranking<T: Ord>(items: impl Iterator<Item = (T, u64)>, top: usize) -> Vec<(T, u64)> {
    let mut sums = BTreeMap::new();
    for (item, amount) in items {
        *sums.entry(item).or_default() += amount;
    }
    let mut sums: Vec<(T, u64)> = sums.into_iter().collect();
    keep_top(&mut sums, top, |&(_, amount)| amount);
    sums
}

fn rank_keys<'a>(keys: impl Iterator<Item = &'a pb::RankedKey>, top: usize) -> Vec<pb::RankedKey> {
    let keys = keys.map(|one| ((one.keyspace.clone(), one.key.clone()), one.amount));
    let ranked = |((keyspace, key), amount)| pb::RankedKey { keyspace, key, amount };
    ranking(keys, top).into_iter().map(ranked).collect()
}

async fn rank_keyspaces(
    context: &Context,
    handle: &Handle,
    ranges: Vec<(u64, u64)>,
) -> Vec<pb::Keyspace> {
    let find = |(range, _)| handle.view().placed(RangeId(range)).ok().flatten();
    crate::ranges::describe(&context.api, handle, ranges.into_iter().filter_map(find).collect())
        .await
}

pub(crate) fn drain_change(
    pb::NodeDrainRequest { id, resume, force }: pb::NodeDrainRequest,
) -> NodeChange {
    NodeChange {
        force,
        ..NodeChange::new(if resume { NodeAction::Resume } else { NodeAction::Drain }, id)
    }
}

pub(crate) async fn drain(
    context: Rc<Context>,
    request @ pb::NodeDrainRequest { id, resume, force }: pb::NodeDrainRequest,
) -> Result<pb::Done, Failure> {
    let arguments = json!({ "member": audit::member(id), "resume": resume, "force": force });
    let (handle, caller) = administer(&context, Some(arguments)).await?;
    change_node(&handle, caller, drain_change(request)).await
}

/// Executes a change whose checks must cover all that was acknowledged before. [`administer`] has brought the view up to date.
async fn change_node(
    handle: &Handle,
    caller: Caller,
    change: NodeChange,
) -> Result<pb::Done, Failure> {
    let change = NodeChange { seen_revision: handle.view().revision().0, ..change };
    handle.execute_as(Command::new(caller, change.into())).await?;
    Ok(pb::Done {})
}

pub(crate) async fn decommission(
    context: Rc<Context>,
    pb::NodeDecommissionRequest { id, force }: pb::NodeDecommissionRequest,
) -> Result<pb::Done, Failure> {
    let arguments = json!({ "member": audit::member(id), "force": force });
    let (handle, caller) = administer(&context, Some(arguments)).await?;
    let change = NodeChange { force, ..NodeChange::new(NodeAction::Decommission, id) };
    change_node(&handle, caller, change).await
}

pub(crate) async fn placement(
    context: Rc<Context>,
    request: pb::PlacementSettings,
) -> Result<pb::PlacementSettings, Failure> {
    let pb::PlacementSettings {
        is_paused,
        dead_after_ms,
        endangered_after_ms,
        stalled_after_ms,
        expected_nodes,
    } = request;
    if request != pb::PlacementSettings::default() {
        let arguments = json!({
            "is_paused": is_paused,
            "dead_after_ms": dead_after_ms,
            "endangered_after_ms": endangered_after_ms,
            "stalled_after_ms": stalled_after_ms,
            "expected_nodes": expected_nodes,
        });
        let (handle, caller) = administer(&context, Some(arguments)).await?;
        let shortest = PATIENCE_MIN_TIMEOUTS * handle.election_timeout();
        let is_invalid =
            |ms| ms != 0 && !(shortest..=PATIENCE_MAX).contains(&Duration::from_millis(ms));
        if [dead_after_ms, endangered_after_ms, stalled_after_ms]
            .into_iter()
            .flatten()
            .any(is_invalid)
        {
            let text = format!(
                "quorate: each time must be between {shortest:?} and a year, or 0 for its default"
            );
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        let change = SettingsChange {
            is_paused,
            dead_after_ms,
            endangered_after_ms,
            stalled_after_ms,
            expected_nodes,
            ..SettingsChange::default()
        };
        handle.execute_as(Command::new(caller, change.into())).await?;
    }
    let handle = administer_locally(&context, None).await?;
    let settings = handle.view().settings()?;
    let patience = settings.patience(handle.dead_after());
    let ms = |time: Duration| u64::try_from(time.as_millis()).ok();
    Ok(pb::PlacementSettings {
        is_paused: Some(settings.is_paused),
        dead_after_ms: ms(patience.dead_after),
        endangered_after_ms: ms(patience.endangered_after),
        stalled_after_ms: ms(patience.stalled_after),
        expected_nodes: handle.view().counts()?.expected_nodes.try_into().ok(),
    })
}

pub(crate) async fn token(
    context: Rc<Context>,
    pb::NodeTokenRequest { ttl_s, revoke }: pb::NodeTokenRequest,
) -> Result<pb::NodeTokenResponse, Failure> {
    let (handle, caller) =
        administer(&context, Some(json!({ "ttl_s": ttl_s, "revoke": revoke }))).await?;
    let mut secret = [0; 16];
    SystemRandom::new().fill(&mut secret).map_err(|_| Failure::internal("no random numbers"))?;
    let (action, token) = if revoke {
        (NodeAction::RevokeTokens, String::new())
    } else {
        (NodeAction::AddToken, format!("{:032x}", u128::from_le_bytes(secret)))
    };
    let change = NodeChange { token: token.clone(), ttl_s, ..NodeChange::new(action, 0) };
    handle.execute_as(Command::new(caller, change.into())).await?;
    Ok(pb::NodeTokenResponse { token })
}
