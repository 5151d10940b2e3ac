//! The calls of quorate.v1.Nodes that show, cancel and begin jobs. The core runs the jobs.

use std::rc::Rc;

use api::pool::run_blocking;
use api::{Context, Failure, audit};
use catalog::{Catalog as _, FollowJob, Job, JobAction, JobChange, JobState, Replacement, Work};
use keyspace::Command;
use proto::quorate::v1 as pb;
use serde_json::json;

use crate::keyspaces::{administer, administer_locally};

/// Lists the jobs from this node's copy of the catalog. It does not need a quorum, because an operator needs the list most when there is
/// none.
pub(crate) async fn list(
    context: Rc<Context>,
    pb::JobListRequest { ended, id }: pb::JobListRequest,
) -> Result<pb::JobListResponse, Failure> {
    let catalog = administer_locally(&context, None).await?.view();
    let read = move || {
        let mut jobs = match (id, ended) {
            (0, false) => catalog.running_jobs()?,
            (0, true) => [catalog.running_jobs()?, catalog.ended_jobs()?].concat(),
            _ => Vec::from_iter(catalog.job(id)?),
        };
        jobs.sort_by_key(|job| job.id);
        Ok(pb::JobListResponse {
            jobs: jobs.into_iter().map(|job| describe(&catalog, job)).collect(),
        })
    };
    run_blocking(read).await?
}

pub(crate) async fn cancel(
    context: Rc<Context>,
    pb::JobCancelRequest { id }: pb::JobCancelRequest,
) -> Result<pb::Done, Failure> {
    let (handle, caller) = administer(&context, Some(json!({ "job": id }))).await?;
    if let Some(job) = handle.view().job(id)?.filter(|job| job.state() == JobState::Running)
        && job.follow().is_some()
    {
        let text = format!(
            "that would delete what may be the last copy of a source: use `quorate keyspace unfollow {}`",
            job.keyspace
        );
        return Err(keyspace::Error::Unsafe(text).into());
    }
    let request = JobChange::new(JobAction::Cancel, id).into();
    handle.execute_as(Command::new(caller, request)).await?;
    Ok(pb::Done {})
}

pub(crate) async fn replace(
    context: Rc<Context>,
    pb::ReplaceRequest { old, peer_urls, stays_learner }: pb::ReplaceRequest,
) -> Result<pb::Job, Failure> {
    let urls: Vec<_> = peer_urls.iter().take(10).map(|url| audit::short(url)).collect();
    let arguments = json!({ "member": audit::member(old), "peer_urls": urls });
    let (handle, caller) = administer(&context, Some(arguments)).await?;
    let replacement = Some(Replacement { old, peer_urls, stays_learner, ..Default::default() });
    let change = JobChange { replacement, ..JobChange::new(JobAction::Replace, 0) };
    find(&handle, handle.begin_job(caller, change).await?)
}

/// Describes a job that has just begun or changed. A node with a full disk may not have its record.
pub(crate) fn find(handle: &node::Handle, id: u64) -> Result<pb::Job, Failure> {
    Ok(describe(&handle.view(), handle.view().job(id)?.unwrap_or(Job { id, ..Job::default() })))
}

fn describe(catalog: &mvcc::View, job: Job) -> pb::Job {
    let state = match job.state() {
        JobState::Running if job.pause().is_some() => "paused",
        JobState::Running => "running",
        JobState::Done => "done",
        JobState::Failed => "failed",
        JobState::Cancelled => "cancelled",
    };
    let node = match &job.work {
        Some(Work::Load(load)) => load.node,
        Some(Work::Replacement(replacement)) => replacement.new,
        Some(Work::Repair(repair)) => repair.node,
        Some(Work::Follow(follow)) => follow.record.node,
        Some(Work::Recovery(_) | Work::Separation(_)) | None => 0,
    };
    let differences = job.follow().and_then(|follow| {
        let own = catalog.keyspace(catalog::KeyspaceId(follow.keyspace)).ok()??;
        follow.inheritance().differences(&own.settings)
    });
    let follow = job.follow().map(|FollowJob { record, .. }| pb::FollowStatus {
        stage: record.stage().name().to_owned(),
        source: record.shown_source(),
        trouble: record.trouble.clone(),
        promotions: record.promotions,
        failure: record.failure.clone(),
        may_be_frozen: record.position.may_be_frozen,
        differences: differences.unwrap_or_default(),
        behind_since_s: record.behind_since_s,
    });
    let kind = job.kind().to_owned();
    let state = state.to_owned();
    let Job { id, keyspace, status, done, total, began_s, ended_s, .. } = job;
    pb::Job { id, kind, state, keyspace, status, done, total, began_s, ended_s, node, follow }
}
