//! Describes, lists and moves ranges. A description combines the records of the catalog with the reports of the replicas, and
//! wakes no range.

use std::rc::Rc;

use api::pool::run_blocking;
use api::{Api, Context, Failure, audit, with_name};
use catalog::{
    Catalog as _, KeyspaceAction, KeyspaceChange, KeyspacePhase, KeyspaceState, Placed,
    PrefixRules, RangeMove, SYSTEM_KEYSPACE, SYSTEM_RANGE,
};
use keyspace::{Command, Error};
use mvcc::View;
use node::{Handle, RangeId};
use placement::{Node, ReplicaState};
use proto::quorate::peer as peer_pb;
use proto::quorate::v1 as pb;
use serde_json::json;

use crate::keyspaces::{administer, administer_reading, find, marked};
use crate::peer::{self, RANGES_AT_ONCE};

/// The description of a keyspace has at most this many problems of its data ranges.
const DATA_PROBLEMS_MAX: usize = 5;
/// The description of a keyspace names at most this many failing data ranges.
const FAILING_RANGES_MAX: usize = 16;

pub(crate) async fn list(
    context: Rc<Context>,
    pb::RangeListRequest { name, key, skip, allow_outdated }: pb::RangeListRequest,
) -> Result<pb::RangeListResponse, Failure> {
    let (handle, outdated) = administer_reading(&context, None, allow_outdated).await?;
    if name == SYSTEM_KEYSPACE {
        let ranges =
            vec![pb::Keyspace { outdated, ..describe_catalog(&context.api, &handle).await }];
        return Ok(pb::RangeListResponse { ranges, next: 0 });
    }
    let view = handle.view();
    let keyspace = find(&handle, &name)?.keyspace;
    let keyspace = view.keyspace(keyspace.id())?.ok_or(Error::KeyspaceNotFound)?;
    let mut all = view.ranges_of(&keyspace)?;
    if !key.is_empty() {
        all = Vec::from_iter(all.into_iter().rfind(|range| range.start <= key));
    }
    let end = Some((skip as usize).saturating_add(RANGES_AT_ONCE)).filter(|&end| end < all.len());
    let page = all.into_iter().skip(skip as usize).take(RANGES_AT_ONCE);
    let page = page.map(|range| Placed { keyspace: keyspace.clone(), range }).collect();
    let next = end.and_then(|end| end.try_into().ok()).unwrap_or(0);
    let ranges = marked(describe(&context.api, &handle, page).await, outdated.as_ref());
    Ok(pb::RangeListResponse { ranges, next })
}

pub(crate) async fn begin_move(
    context: Rc<Context>,
    pb::RangeMoveRequest { range, from, to }: pb::RangeMoveRequest,
) -> Result<pb::Keyspace, Failure> {
    let arguments = json!({ "range": range, "from": audit::member(from), "to": audit::member(to) });
    let (handle, caller) = administer(&context, Some(arguments)).await?;
    handle.execute_as(Command::new(caller, RangeMove { range, from, to }.into())).await?;
    let placed = handle.view().placed(RangeId(range))?.ok_or(Error::KeyspaceNotFound)?;
    Ok(describe(&context.api, &handle, vec![placed]).await.remove(0))
}

/// Replaces a lost data range by an empty one.
pub(crate) async fn refill(
    context: Rc<Context>,
    pb::RangeRefillRequest { name, range }: pb::RangeRefillRequest,
) -> Result<pb::Keyspace, Failure> {
    let arguments = json!({ "keyspace": audit::short(&name), "range": range });
    let (handle, caller) = administer(&context, Some(arguments)).await?;
    let change = KeyspaceChange { range, ..KeyspaceChange::new(KeyspaceAction::Refill, &name) };
    handle.change_keyspace(caller, change).await.map_err(|error| with_name(error, &name))?;
    describe_boundaries(&context.api, &handle, &name).await
}

/// Queues a split or a merge.
pub(crate) async fn split_or_merge<const IS_MERGE: bool>(
    context: Rc<Context>,
    pb::BoundaryRequest { name, key }: pb::BoundaryRequest,
) -> Result<pb::Keyspace, Failure> {
    let arguments = json!({ "keyspace": audit::short(&name), "key": mvcc::shown_key(&key) });
    let (handle, caller) = administer(&context, Some(arguments)).await?;
    let keyspace = find(&handle, &name)?.keyspace.id().0;
    let request =
        catalog::SplitMergeRequest { keyspace, key, is_merge: IS_MERGE, ..Default::default() };
    handle.execute_as(Command::new(caller, request.into())).await?;
    describe_boundaries(&context.api, &handle, &name).await
}

/// Describes a keyspace with its present and its queued boundaries.
pub(crate) async fn describe_boundaries(
    api: &Rc<Api>,
    handle: &Handle,
    name: &str,
) -> Result<pb::Keyspace, Failure> {
    let found = find(handle, name)?;
    let view = handle.view();
    // A keyspace that waits for its data has no range.
    let found = view.placed_keyspace(found.keyspace.id())?.unwrap_or(found);
    let keyspace = &found.keyspace;
    let automatic =
        view.ranges_of(keyspace)?.into_iter().skip(2).filter(|range| range.is_automatic);
    Ok(pb::Keyspace {
        split_at: view.boundaries(keyspace)?,
        automatic_boundaries: automatic.map(|range| range.start).collect(),
        queued_boundaries: keyspace
            .splits_and_merges
            .queue
            .iter()
            .map(|request| request.key.clone())
            .collect(),
        refused_merge: keyspace.splits_and_merges.refused_merge.clone(),
        queue_waits_for: keyspace
            .split_or_merge_waits_for(&view, &handle.nodes())?
            .unwrap_or_default(),
        ..describe_keyspaces(api, handle, vec![found]).await?.remove(0)
    })
}

/// Describes the first ranges of keyspaces, together with the problems of their data ranges.
pub(crate) async fn describe_keyspaces(
    api: &Rc<Api>,
    handle: &Handle,
    keyspaces: Vec<Placed>,
) -> Result<Vec<pb::Keyspace>, Failure> {
    let mut all = describe(api, handle, keyspaces).await;
    let handle = handle.clone();
    run_blocking(move || {
        for one in &mut all {
            add_data_problems(&handle, one);
        }
        all
    })
    .await
}

/// Adds the problems and the states of the data ranges. This reads all their descriptors.
pub(crate) fn add_data_problems(handle: &Handle, first: &mut pb::Keyspace) {
    if first.data_ranges > 0 && add_data_ranges(&handle.view(), first, &handle.nodes()).is_err() {
        first.problems.push("the records of its ranges cannot be read".to_owned());
    }
}

fn add_data_ranges(view: &View, first: &mut pb::Keyspace, nodes: &[Node]) -> Result<(), Error> {
    let Some(sequencer) = view.placed(RangeId(first.range))? else { return Ok(()) };
    let mut ranges = Vec::new();
    for range in view.ranges_of(&sequencer.keyspace)?.into_iter().skip(1) {
        let placed = Placed { keyspace: sequencer.keyspace.clone(), range };
        let found = placed.problems(placed.range.placement.leader, nodes);
        ranges.push((placed.state(nodes), placed.range.id().0, found));
    }
    ranges.sort_by_key(|&(state, ..)| state);
    if let Some(&(worst, ..)) = ranges.first()
        && worst < sequencer.state(nodes)
    {
        first.set_state(shown_state(worst));
        let failing = ranges.iter().take_while(|&&(state, ..)| state == worst);
        first.failing_ranges = failing.take(FAILING_RANGES_MAX).map(|&(_, id, _)| id).collect();
    }
    let problems = ranges.iter().flat_map(|(_, id, found)| {
        found.iter().map(move |problem| format!("range {id}: {problem}"))
    });
    let mut problems: Vec<_> = problems.collect();
    if problems.len() > DATA_PROBLEMS_MAX {
        let more = problems.split_off(DATA_PROBLEMS_MAX).len();
        problems.push(format!("{more} more: see `quorate range list --unconverged`"));
    }
    first.problems.extend(problems);
    Ok(())
}

fn shown_state(state: KeyspaceState) -> pb::KeyspaceState {
    match state {
        KeyspaceState::Incomplete => pb::KeyspaceState::Incomplete,
        KeyspaceState::Lost => pb::KeyspaceState::Lost,
        KeyspaceState::Quarantined => pb::KeyspaceState::Quarantined,
        KeyspaceState::NoQuorum => pb::KeyspaceState::NoQuorum,
        KeyspaceState::Corrupt => pb::KeyspaceState::Corrupt,
        KeyspaceState::NoCommitTime => pb::KeyspaceState::NoCommitTime,
        KeyspaceState::NoSpace => pb::KeyspaceState::NoSpace,
        KeyspaceState::OverQuota => pb::KeyspaceState::OverQuota,
        KeyspaceState::Ready => pb::KeyspaceState::Ready,
    }
}

/// Describes a keyspace that was just created, from its record alone.
pub(crate) fn as_planned(handle: &Handle, keyspace: Placed) -> pb::Keyspace {
    let mut voters: Vec<u64> =
        keyspace.range.placement.wanted().map(|replica| replica.node).collect();
    voters.sort_unstable();
    let state = pb::Keyspace {
        leader: keyspace.range.placement.leader,
        voters,
        revision: 1,
        ..Default::default()
    };
    combine(keyspace, state, handle)
}

/// Combines the records of ranges with what their most recent replicas report.
pub(crate) async fn describe(
    api: &Rc<Api>,
    handle: &Handle,
    keyspaces: Vec<Placed>,
) -> Vec<pb::Keyspace> {
    let ranges_on =
        |node: &Node| if node.is_up() { peer::ranges_on(&keyspaces, node) } else { Vec::new() };
    let (mut reports, _) = peer::ask_for_replicas(api, handle, &ranges_on).await;
    let describe = |keyspace: Placed| {
        let state = most_recent(reports.remove(&keyspace.range.id().0).unwrap_or_default());
        combine(keyspace, state, handle)
    };
    keyspaces.into_iter().map(describe).collect()
}

/// Describes the system range from the reports of all running nodes, because the catalog has no record of itself.
pub(crate) async fn describe_catalog(api: &Rc<Api>, handle: &Handle) -> pb::Keyspace {
    let ranges_on = |node: &Node| Vec::from_iter(node.is_up().then_some(SYSTEM_RANGE.0));
    let (mut reports, _) = peer::ask_for_replicas(api, handle, &ranges_on).await;
    let state = most_recent(reports.remove(&SYSTEM_RANGE.0).unwrap_or_default());
    pb::Keyspace { name: SYSTEM_KEYSPACE.to_owned(), is_ready: true, ..state }
}

/// The state of the most recent replica of a range, with the load of all. Each report comes with its node.
fn most_recent(reports: Vec<(u64, peer_pb::ReplicaReport)>) -> pb::Keyspace {
    let states: Vec<_> = reports
        .into_iter()
        .map(|(node, one)| (node, one.last_term, one.keyspace.unwrap_or_default()))
        .collect();
    let calls_per_s = states.iter().map(|(.., state)| state.calls_per_s).sum();
    let is_rate_limited =
        states.iter().any(|(.., one)| one.state() == pb::KeyspaceState::RateLimited);
    let best = states
        .into_iter()
        .max_by_key(|(node, term, state)| (*term, state.leader == *node, state.revision));
    let mut combined = pb::Keyspace { calls_per_s, ..best.unwrap_or_default().2 };
    if is_rate_limited {
        combined.set_state(pb::KeyspaceState::RateLimited);
    }
    combined
}

/// Combines the backup configuration in the catalog with the status that the leader of the keyspace has reported.
fn backup_status(
    handle: &Handle,
    placed: &Placed,
    reported: Option<pb::BackupStatus>,
) -> Option<pb::BackupStatus> {
    if placed.range.sequencer().is_some() {
        return None;
    }
    let backups = catalog::Backups::of_keyspace(&handle.catalog().view(), &placed.keyspace).ok()?;
    Some(match backups.coverage(&placed.keyspace) {
        catalog::Coverage::Off => pb::BackupStatus::default(),
        catalog::Coverage::Constrained => pb::BackupStatus {
            coverage: pb::BackupCoverage::BackupConstrained.into(),
            ..Default::default()
        },
        catalog::Coverage::Target(target) => {
            // A leader reports its previous chain until it has applied the last change of the catalog.
            let wanted = target.epoch_of(&placed.keyspace);
            let reported =
                reported.filter(|status| status.epoch.is_none_or(|epoch| epoch == wanted));
            pb::BackupStatus {
                coverage: pb::BackupCoverage::BackupOn.into(),
                url: target.location.url.clone(),
                epoch: None,
                ..reported.unwrap_or_default()
            }
        }
    })
}

/// The source that a keyspace follows, with the status of its job.
fn followed_source(handle: &Handle, keyspace: &catalog::Keyspace) -> Option<String> {
    if keyspace.follow_job == 0 {
        return None;
    }
    let job = handle.catalog().view().job(keyspace.follow_job).ok()??;
    Some(format!("{} ({})", job.follow()?.record.shown_source(), job.status))
}

pub(crate) fn combine(placed: Placed, state: pb::Keyspace, handle: &Handle) -> pb::Keyspace {
    let problems = placed.problems(state.leader, &handle.nodes());
    let mut problems: Vec<_> = problems.iter().map(ToString::to_string).collect();
    // Show no problems for an incomplete keyspace, because its job already says what it waits for.
    if placed.state(&handle.nodes()) == KeyspaceState::Incomplete {
        problems.clear();
    }
    if placed.is_sequencer() && placed.keyspace.owes_bump() {
        problems.push(catalog::OWES_BUMP.to_owned());
    }
    let reported_state = state.state();
    let backup = backup_status(handle, &placed, state.backup);
    let follows = followed_source(handle, &placed.keyspace).unwrap_or_default();
    let own_state = match placed.state(&handle.nodes()) {
        // Only the replicas know whether the rate limit refuses calls.
        KeyspaceState::Ready if placed.range.sequencer().is_none() => reported_state,
        known => shown_state(known),
    };
    // A sequencer shows the moves of its learners only while its voters remain.
    let ruled = Some(placed.ruled().into_owned()).filter(placement::Placement::is_moving);
    let Placed { keyspace, range } = placed;
    let id = keyspace.id().0;
    let is_ready = keyspace.phase() == KeyspacePhase::Ready;
    let mut settings = keyspace.effective_settings(handle.limits());
    settings.quota_bytes = Some(handle.quota_of(&keyspace));
    let rules = keyspace.rules_of(&range).clone();
    let data_ranges = keyspace.data_ranges().len().try_into().unwrap_or(u32::MAX);
    let catalog::Keyspace { name, prefix_rules, origin, .. } = keyspace;
    let placement = ruled.as_ref().unwrap_or(&range.placement);
    let with = |state| placement.with(state).map(|replica| replica.node).collect();
    let of_prefix = |PrefixRules { prefix, rules }| pb::PrefixRules {
        prefix,
        rules: rules.map(catalog::shown_rules),
    };
    pb::Keyspace {
        id,
        range: range.id().0,
        name,
        settings: Some(settings),
        origin,
        is_ready,
        state: own_state.into(),
        quarantined: range
            .placement
            .replicas
            .iter()
            .map(|one| one.node)
            .filter(|&node| range.placement.is_quarantined_on(node))
            .collect(),
        rules: Some(catalog::shown_rules(rules)),
        data_ranges,
        is_manual: placement.is_manual,

        prefix_rules: if range.sequencer().is_none() {
            prefix_rules.into_iter().map(of_prefix).collect()
        } else {
            Vec::new()
        },
        span: range
            .sequencer()
            .map(|_| pb::Span { start: range.start.clone(), end: range.end.clone() }),
        problems,
        backup,
        follows,
        joining: with(ReplicaState::Joining),
        leaving: with(ReplicaState::Leaving),
        move_reason: placement.reason().to_string(),
        ..state
    }
}
