//! What operators learn about a cluster: problems, events, and whether a node can stop. All of it works without a quorum.

use std::collections::BTreeMap;
use std::rc::Rc;

use api::pool::run_blocking;
use api::{Context, Failure};
use catalog::{Catalog as _, Dependents, Placed};
use keyspace::Error;
use node::{Handle, ProblemKind};
use placement::{Health, Node};
use proto::quorate::v1 as pb;

use crate::keyspaces::administer_locally;

/// The maximum number of events in one response.
const EVENTS_MAX: u32 = 1000;

/// The maximum number of keyspaces in one problem of a response.
const KEYSPACES_MAX: usize = 100;

/// The problems that a node knows.
pub(crate) fn own_problems(handle: &Handle) -> Vec<pb::Problem> {
    let convert = |problem: &node::Problem| pb::Problem {
        kind: problem.kind.name().to_owned(),
        subject: problem.subject.clone(),
        text: problem.text.clone(),
        remedy: problem.remedy.clone(),
        since_s: problem.since_s,
        is_critical: problem.kind.is_critical(),
        keyspaces: problem.keyspaces.iter().take(KEYSPACES_MAX).cloned().collect(),
    };
    handle.problems().iter().map(convert).collect()
}

/// Returns the problem for a node that sends heartbeats, but no report. The node cannot report this itself, because the thread that would
/// do so may be the stalled one.
pub(crate) fn mute_node(node: &placement::Node) -> pb::Problem {
    pb::Problem {
        kind: ProblemKind::StuckThread.name().to_owned(),
        subject: node.label(),
        text: format!("node {} runs, but does not answer calls", node.label()),
        remedy: "read its log, and restart it if this lasts. See \"A thread is stuck\" in docs/guides/runbooks.md".to_owned(),
        since_s: api::monitor::unix_time().as_secs(),
        ..pb::Problem::default()
    }
}

/// Adds the problems that only other nodes can know to those of this node. A problem began when the first node noticed it.
pub(crate) fn merge_problems<'a>(
    own: Vec<pb::Problem>,
    others: impl Iterator<Item = &'a pb::Problem>,
) -> Vec<pb::Problem> {
    let kind =
        |problem: &pb::Problem| ProblemKind::ALL.iter().find(|kind| kind.name() == problem.kind);
    let key = |problem: &pb::Problem| (kind(problem), problem.subject.clone());
    let mut all: BTreeMap<_, _> = own.into_iter().map(|problem| (key(&problem), problem)).collect();
    for problem in others {
        if let Some(known) = all.get_mut(&key(problem)) {
            known.since_s = known.since_s.min(problem.since_s);
        } else if kind(problem).is_none_or(|kind| !kind.is_seen_by_all()) {
            all.insert(key(problem), problem.clone());
        }
    }
    all.into_values().collect()
}

/// Describes the node that answers: its name, its time, and for how long its catalog has been out of date.
pub(crate) fn observer(handle: &Handle) -> pb::Observer {
    let lost_at = handle.status().catalog_lost_at;
    pb::Observer {
        name: handle.label(),
        time_s: api::monitor::unix_time().as_secs(),
        catalog_age_s: lost_at.map(|at| handle.now().saturating_sub(at).as_secs()),
    }
}

/// What a cluster with these ranges survives.
pub(crate) fn margin(ranges: &[Placed], nodes: &[Node]) -> Option<pb::Margin> {
    let margin = Dependents::of(ranges).margin(nodes)?;
    let text = margin.to_string();
    Some(pb::Margin {
        nodes: margin.nodes.try_into().unwrap_or(u32::MAX),
        tiers: margin.tiers,
        text,
    })
}

pub(crate) async fn events(
    context: Rc<Context>,
    request: pb::EventListRequest,
) -> Result<pb::EventListResponse, Failure> {
    let handle = administer_locally(&context, None).await?;
    let catalog = handle.view();
    let limit = request.limit.min(EVENTS_MAX);
    let after = request.after.unwrap_or(catalog.counts()?.last_event.saturating_sub(limit.into()));
    let convert = |catalog::Event { id, time_s, kind, text, observer }| pb::Event {
        id,
        time_s,
        kind,
        text,
        observer,
    };
    let events = catalog.recent_events(after, limit as usize)?.into_iter().map(convert).collect();
    Ok(pb::EventListResponse { events, observer: Some(observer(&handle)) })
}

/// Why the node `id` must not stop now, if any keyspace would lose its quorum, or if a certificate would keep nodes apart afterwards. A
/// node that is drained or does not keep up does not count for a quorum.
///
/// # Errors
/// If the node does not exist, or the catalog cannot be read.
pub async fn why_not_stop(handle: &Handle, id: u64) -> Result<Option<String>, Failure> {
    let catalog = handle.catalog().view();
    let nodes = handle.nodes();
    let name = nodes.iter().find(|node| node.id == id).ok_or(Error::MemberNotFound)?.label();
    let problems = handle.problems();
    if let Some(one) = problems.iter().find(|one| one.kind == ProblemKind::RefusedCertificate) {
        return Ok(Some(one.text.clone()));
    }
    let describe = |node: &Node| match node.health {
        _ if node.id == id => None,
        _ if node.will_run() => {
            let is_up = |other: &u64| nodes.iter().any(|one| one.id == *other && one.is_up());
            node.unheard.iter().any(is_up).then(|| format!(", {} has a broken link", node.label()))
        }
        _ if node.name.is_empty() => Some(format!(", {} has not started yet", node.label())),
        Health::Steady | Health::Suspect if node.is_lagging => {
            Some(format!(", {} does not keep up", node.label()))
        }
        Health::Steady | Health::Suspect => Some(format!(", {} is drained", node.label())),
        Health::Returned => Some(format!(", {} is catching up", node.label())),
        _ => Some(format!(", {} is down", node.label())),
    };
    let others: String = nodes.iter().filter_map(describe).collect();
    let losing = run_blocking(move || {
        Ok::<_, Error>(Dependents::of(&catalog.all_placed()?).needing(&nodes, id))
    });
    let losing = losing.await??;
    let others = others.replacen(',', ":", 1);
    Ok((!losing.is_empty())
        .then(|| format!("without {name}, {losing} would have no quorum{others}")))
}

pub(crate) async fn can_stop(
    context: Rc<Context>,
    pb::NodeRequest { id }: pb::NodeRequest,
) -> Result<pb::NodeCanStopResponse, Failure> {
    let reason = why_not_stop(&administer_locally(&context, None).await?, id).await?;
    Ok(pb::NodeCanStopResponse { can_stop: reason.is_none(), reason: reason.unwrap_or_default() })
}
